//! The handles of Tidelog. The same types serve a program that embeds a node and one that connects over the network.
//!
//! Programs get a [`Cluster`] from the crate `tidelog` or from `tidelog-client`. Both export everything in here.
//!
//! | To | Use |
//! |---|---|
//! | create, open, alter, delete and list logs | [`Cluster`], [`Log`] |
//! | own a partition, and write in order through fail-overs | [`Writer`] |
//! | append, trim, seal, and keep cursors | [`Partition`], [`RequestQueue`] |
//! | read a range, or follow the log | [`Reader`], [`Tail`] |
//! | store a place in a log | [`LogPosition`] |
//!
//! - **Guarantees.** [`Error::outcome`] says for every error whether the call took effect. Every call returns a
//!   [`Pending`] result or a stream, which any executor can run, and which a thread can wait for without one.
//! - **Not known here.** Connections, leaders and disks. A back-end carries the requests.
//!
//! # Examples
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
//! use tidelog::{Batch, LogOptions};
//! let cluster = engine.cluster(); // or tidelog_client::connect(["db1:7101"])?
//! let wal = cluster.create_log("region-7", LogOptions::until_trimmed()).wait()?.partition(0);
//! let mut writer = wal.take_over().wait()?; // a task: .await
//! let done = writer.send(Batch::from_iter(["put a 1", "put b 2"])).wait()?;
//! let offsets = done.wait()?; // durable on a majority
//! assert_eq!(wal.read(offsets).wait()?[1].payload, "put b 2");
//! writer.trim(offsets.end).wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod answer;
#[doc(hidden)]
pub mod backend;
mod clock;
mod cluster;
mod error;
mod log;
mod log_options;
mod open_logs;
mod own_thread;
mod partition;
mod pending;
mod position;
mod reader;
mod request_queue;
mod tail;
mod target;
mod waiting;
mod writer;

/// Everything that the crates of the back-ends export again.
#[doc(hidden)]
pub mod public {
    pub use crate::cluster::Cluster;
    pub use crate::error::Error;
    pub use crate::log::{Log, PerPartition};
    pub use crate::log_options::{LogChange, LogOptions};
    pub use crate::partition::Partition;
    pub use crate::pending::Pending;
    pub use crate::position::{InvalidLogPosition, LogPosition};
    pub use crate::reader::{Blocking, Reader};
    pub use crate::request_queue::{Completed, RequestQueue};
    pub use crate::tail::{Tail, TailError, TailEvent};
    pub use crate::target::Target;
    pub use crate::writer::{Sending, Writer, WriterOptions};
    pub use futures_core::Stream;
    pub use tidelog_metadata::{LogInfo, LogRefusal, LogState};
    pub use tidelog_protocol::{
        Appended, Batch, BoundStatus, Bounds, BusyReason, Cursor, DamageStatus, Description, FollowerStatus,
        Histogram, InvalidReadToken, InvalidReason, Level, Metrics, NodeStatus, Outcome, Page,
        PartitionStatus, PeerReport, ReadToken, Record, ReplicaCounts, ReplicaRole, RequestError,
        ScrubStatus, SessionScope, ShardReport, SlowStatus, SnapshotProgress, Start, Storage, Symptom,
        SymptomKind, Traffic, TransferReason, UnavailableReason, WaitStatus,
    };
    pub use tidelog_types::{
        Address, AppendOptions, At, Authority, CursorName, Era, Fence, Generation, Index, InvalidName, LogId,
        LogName, LogSettings, NodeId, Offset, Offsets, PartitionId, Position, ReplicatedMs, ResourceId,
        Sequence, SessionId, SessionKey, SessionRef, Suspended,
    };
}

#[doc(inline)]
pub use public::*;
