//! Gateways on a simulated cluster.

mod faults;
mod groups;
mod hostile;
mod records;
mod rig;
mod topics;
