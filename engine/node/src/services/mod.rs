//! The services that all replicas on a shard share.
//!
//! Each service owns its state, and none does I/O except for the apply threads. A service takes the current time and a
//! few inputs, and returns decisions and a deadline. The shard then acts on those decisions.
//!
//! | Service | Subject |
//! |---|---|
//! | [`ApplyThreads`] | the threads that call state machines |
//! | [`Liveness`] | the heartbeats between shards, and the promises on which leader leases rest |
//! | [`ReadScheduler`] | the order, the number and the rate of reads |
//! | [`PendingRead`] | a client's read, from its arrival until its response |
//! | `sweeps` | the order in which partitions read for a lagging peer |
//! | [`BatchDelay`] | group commit: how long a WAL batch waits for more writers |
//! | `padding_delay` | how long a batch that would be mostly padding waits for more records |
//! | [`DiskMonitor`] | disks that lag, hang or fail |
//! | [`SpaceMonitor`] | disks that are full |
//! | [`FullDiskBudget`] | the rate of operations on a full disk |
//! | [`WalLoad`] | the write rate of the WAL, to which background work yields |

mod apply_threads;
mod archived_reads;
mod batch_delay;
mod disk_monitor;
mod full_disk_budget;
mod liveness;
mod padding_delay;
mod pending_read;
mod read_scheduler;
mod result_cache;
mod space_monitor;
mod sweeps;
mod wal_load;

pub(crate) use apply_threads::{
    ApplyThreads, CALL_STUCK_AFTER, CallHandle, CallingThread, Lane, RunningCall,
};
pub(crate) use archived_reads::{ArchivedRead, NO_ARCHIVE};
pub(crate) use batch_delay::BatchDelay;
pub(crate) use disk_monitor::{DiskChange, DiskMonitor, RemoteCommit};
pub(crate) use full_disk_budget::FullDiskBudget;
pub(crate) use liveness::{LeaseSettings, Liveness};
pub(crate) use pending_read::{PendingRead, SearchRange};
#[cfg(test)]
pub(crate) use read_scheduler::TICK_BYTES_MAX;
pub(crate) use read_scheduler::{ReadPurpose, ReadScheduler};
pub(crate) use space_monitor::SpaceMonitor;
pub(crate) use wal_load::WalLoad;
