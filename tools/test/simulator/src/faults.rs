//! The faults that need knowledge of the cluster, and which the simulated world therefore cannot inject by itself.
//!
//! A fault acts on a [`Testbed`](crate::testbed::Testbed), and never lets time pass. If it has several steps, it
//! schedules the next as a [`ScheduledEvent`](crate::scheduled_event::ScheduledEvent), which the driver hands back to
//! it. So any number of faults can be in progress at once, beside any workload or trial. A fault that has state is a
//! type that owns this state, and the others are functions. No fault knows the driver or another fault.

pub(crate) mod basic;
pub(crate) mod directories;
pub(crate) mod gray;
pub(crate) mod hostile_takeover;
pub(crate) mod lone_tail;
pub(crate) mod marked;
pub(crate) mod member_changes;
pub(crate) mod segment_loss;
pub(crate) mod snapshot_corruption;
pub(crate) mod triggered;
