//! Real processes of the program, for the tests of both tiers: nodes, clusters, commands and their histories.
//!
//! No test sleeps for a guessed time. It waits for what it needs, and gives up after a deadline that a busy machine
//! keeps too.

pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod history;
pub(crate) mod node;
