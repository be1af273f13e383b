//! The kernel features that an I/O backend uses, and the features that it had to disable.

use crate::{BackEnd, SyncMode, TaskWork};

/// The features with which an io_uring instance was set up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RingFeatures {
    /// How the kernel runs task work (the processing of completions). Deferred task work requires a ring with a single
    /// submitting thread.
    pub task_work: TaskWork,
    /// Whether large sends use zero-copy (`SENDMSG_ZC`) on connections whose route supports it.
    pub zero_copy_sends: bool,
    /// Whether durable writes go through a second ring that polls the device instead of waiting for interrupts
    /// (`IORING_SETUP_IOPOLL`).
    pub polled: bool,
}

/// A feature that was requested but is unavailable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DisabledFeature {
    /// The name of the feature.
    pub name: &'static str,
    /// The reason, as the system reported it.
    pub reason: String,
}

impl DisabledFeature {
    /// The feature name for io_uring as a whole.
    pub const URING: &'static str = "io_uring";
    /// The feature name for [`crate::IoOptions::polled`].
    pub const POLLED: &'static str = "polled I/O";
}

/// The kernel features that a backend uses, and those that are unavailable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Capabilities {
    /// The kind of backend.
    pub back_end: BackEnd,
    /// The features of the ring, if the backend has one.
    pub ring: Option<RingFeatures>,
    /// The method that makes writes durable. It is never `Auto`.
    pub sync: SyncMode,
    /// The unavailable features. They affect only performance, never the guarantees.
    pub disabled_features: Vec<DisabledFeature>,
}
