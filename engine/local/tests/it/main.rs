//! The integration tests of the local log.

mod api;
mod faults;
mod harness;
mod inline_writes;
mod power_loss;
mod real_disk;
mod salvage;
mod space;
mod usage;
