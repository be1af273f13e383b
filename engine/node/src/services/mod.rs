//! The services of a shard, which all of its replicas share.
//!
//! Each service owns its state, and only the apply threads do I/O. A service takes the time and a few values, and returns decisions and a
//! deadline. The shard carries the decisions out.
//!
//! | Service | Subject |
//! |---|---|
//! | [`ApplyThreads`] | the threads that call state machines |
//! | [`Liveness`] | shard heartbeats and lease promises |
//! | [`ReadScheduler`] | the order, the number and the rate of reads |
//! | [`PendingRead`] | a client's read, from its arrival to its answer |
//! | `sweeps` | the order in which partitions read for a lagging peer |
//! | [`BatchDelay`] | batches that wait for writers |
//! | [`DiskMonitor`] | disks that hang or fail |
//! | [`SpaceMonitor`] | disks that are full |
//! | [`FullDiskBudget`] | the rate of operations on a full disk |
//! | [`WalLoad`] | the write rate of the WAL, to which background work yields |

mod apply_threads;
mod batch_delay;
mod disk_monitor;
mod kept_results;
mod liveness;
mod pending_read;
mod ration;
mod read_scheduler;
mod space_monitor;
mod sweeps;
mod wal_load;

pub(crate) use apply_threads::{ApplyThreads, CallHandle, CallingThread, Lane, RunningCall, STALLS_AFTER};
pub(crate) use batch_delay::BatchDelay;
pub(crate) use disk_monitor::{DiskChange, DiskMonitor};
pub(crate) use liveness::{LeaseSettings, Liveness};
pub(crate) use pending_read::{PendingRead, SearchRange};
pub(crate) use ration::FullDiskBudget;
#[cfg(test)]
pub(crate) use read_scheduler::TURN_BYTES_MAX;
pub(crate) use read_scheduler::{ReadFor, ReadScheduler};
pub(crate) use space_monitor::SpaceMonitor;
pub(crate) use wal_load::WalLoad;
