//! The program as its users meet it: real node processes, real directories, the real kernel.
//!
//! Every test runs processes of this very binary and judges what they print and how they end. Nothing in here
//! sleeps for a guessed time: a test waits for what it needs, and gives up after a deadline that a busy
//! machine keeps too.

mod aim;
mod behind;
mod clock;
mod cluster;
mod command;
mod commands;
mod consistent_core;
mod crash;
mod damage;
mod directory;
mod disk;
mod flips;
mod full;
mod history;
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
mod node;
mod reads;
mod replication;
mod restarts;
mod rig;
mod shards;
mod silence;
mod slow;
mod stalled;
mod transfer;
