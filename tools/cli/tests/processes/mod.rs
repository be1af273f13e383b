//! Helpers that run the real `tidelog` binary, shared by the integration tests (`tests/it`) and the system tests
//! (`tests/system`): nodes, clusters, commands, and histories of appends (the outcomes that clients were given).
//!
//! No test sleeps for a guessed time. A test polls for the condition that it needs, and fails after a timeout that is
//! long enough for a busy machine.

pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod history;
pub(crate) mod node;
