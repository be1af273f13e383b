//! Integration tests of the Kafka gateway on a simulated cluster.

mod faults;
mod groups;
mod harness;
mod hostile;
mod records;
mod topics;
