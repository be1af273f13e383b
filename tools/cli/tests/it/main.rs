//! The integration tests of this crate. They form a single binary, because each test binary is compiled and linked
//! separately.

#[allow(dead_code, reason = "the system tests use the rest")]
#[path = "../processes/mod.rs"]
mod processes;

mod architecture;
mod cli;
mod confirmation;
mod connecting;
mod hosts;

mod docs;
mod frozen;
mod kafka_work;
mod logs;
mod mistakes;
mod monitoring;
mod old_backup;
mod old_version;
mod replacement;
mod replication;
mod security;
mod transcripts;
mod wal;
mod whole_log;

use processes::{clock, cluster, command, history, node};
