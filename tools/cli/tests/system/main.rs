//! The system tests, which run real node processes on the real kernel. They kill the nodes, corrupt or copy their data,
//! and fill their disks.
//!
//! These tests need root and some minutes. `cargo xtask system` runs them; `cargo test` alone does not.

#[path = "../processes/mod.rs"]
mod processes;

mod bench;
mod bench_compare;
mod browser;
mod commands;
mod consistent_core;
mod corruption;
mod corruption_targets;
mod crash;
mod directory;
mod disk;
mod docs;
mod doctor;
mod faulty_disk;
mod flips;
mod full_disk;
mod host;
mod hostile;
mod hung_nodes;
mod identity;
mod joining_nodes;
mod kernel;
mod keys;
mod lagging_replicas;
mod leases;
mod logging;
mod lost_quorum;
mod members;
mod power_loss;
mod reads;
mod restarts;
mod shards;
mod stalled_disk;
mod states;
mod storage;
mod transfer;
mod unreachable_addresses;

use processes::{clock, cluster, command, history, node};
