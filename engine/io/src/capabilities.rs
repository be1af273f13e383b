//! The features of the host that a back-end uses, and those that it had to do without.

use crate::{BackEnd, SyncMode, TaskWork};

/// How a ring was set up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RingFeatures {
    /// The mode of completion task work. Deferred task work needs a ring with a single submitting thread.
    pub task_work: TaskWork,
    /// Whether files are addressed by their index in a registered table.
    pub registered_files: bool,
    /// Bytes of registered buffer memory.
    pub registered_bytes: usize,
    /// Whether large sends leave without a copy (`SENDMSG_ZC`), on connections whose route allows that.
    pub zero_copy_sends: bool,
    /// Whether durable writes go through a ring that polls the device.
    pub polled: bool,
}

/// A feature that was requested but is unavailable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SwitchedOff {
    /// The name of the feature.
    pub what: &'static str,
    /// The reason, as the system reported it.
    pub why: String,
}

impl SwitchedOff {
    /// The name of io_uring as a whole.
    pub const URING: &'static str = "io_uring";
    /// The name of [`crate::IoOptions::polled`].
    pub const POLLED: &'static str = "polled I/O";
}

/// The host features that a back-end uses, and those that are unavailable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Capabilities {
    /// The kind of back-end.
    pub back_end: BackEnd,
    /// The features of the ring, if the back-end has one.
    pub ring: Option<RingFeatures>,
    /// The method that makes writes durable. It is never `Auto`.
    pub sync: SyncMode,
    /// The unavailable features. They affect only speed, never the guarantees.
    pub switched_off: Vec<SwitchedOff>,
}
