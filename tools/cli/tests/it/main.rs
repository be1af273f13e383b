//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

#[allow(dead_code, reason = "the system tests use the rest")]
#[path = "../processes/mod.rs"]
mod processes;

mod architecture;
mod cli;
mod frozen;
mod hosts;

mod logs;
mod monitoring;
mod pages;
mod replication;
mod trust;
mod wal;

use processes::{clock, cluster, command, history, node};
