//! The second tier of the tests: nodes that are killed, damaged, copied and filled, on the real kernel.
//!
//! These tests need root and some minutes. `cargo xtask system` runs them; `cargo test` alone does not.

#[path = "../processes/mod.rs"]
mod processes;

mod aim;
mod behind;
mod bench;
mod browser;
mod commands;
mod consistent_core;
mod crash;
mod damage;
mod directory;
mod disk;
mod doctor;
mod flips;
mod full;
mod host;
mod hostile;
mod identity;
mod kernel;
mod keys;
mod leases;
mod logging;
mod lost_quorum;
mod members;
mod newcomers;
mod pages;
mod power_cut;
mod reads;
mod restarts;
mod rig;
mod shards;
mod silence;
mod slow;
mod stalled;
mod states;
mod storage;
mod transfer;
mod tune;

use processes::{clock, cluster, command, history, node};
