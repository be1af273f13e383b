//! The integration tests of the local log (`LocalLog`), which is the WAL as a library, without replication.

mod api;
mod faults;
mod harness;
mod inline_writes;
mod power_loss;
mod real_disk;
mod salvage;
mod space;
mod usage;
