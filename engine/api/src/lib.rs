//! The handles of Tidelog. The same types serve a program that embeds a node and one that connects over the network.
//!
//! Programs get a [`Cluster`] from the crate `tidelog` or from `tidelog-client`. Both export everything in here.
//!
//! | To | Use |
//! |---|---|
//! | create, open, alter, delete and list logs | [`Cluster`], [`Log`] |
//! | own a partition, and write in order through fail-overs | [`Writer`] |
//! | append, trim, seal, and keep cursors | [`Partition`], [`writes`] |
//! | read a range, or follow the log | [`reads`] |
//! | store a place in a log | [`Token`] |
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
//! let offsets = done.wait()?.offsets; // durable on a majority
//! assert_eq!(wal.read(offsets).wait()?[1].payload, "put b 2");
//! writer.trim(offsets.end).wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod answer;
#[doc(hidden)]
pub mod backend;
mod cached_catalog;
mod clock;
mod cluster;
mod error;
mod log;
mod log_options;
mod open_logs;
mod own_thread;
mod partition;
mod pending;
mod reader;
mod request_queue;
mod tail;
mod target;
mod token;
mod waiting;
mod writer;

/// Everything that the crates of the back-ends export again.
#[doc(hidden)]
pub mod public {
    pub use crate::cluster::Cluster;
    pub use crate::error::{Error, Retry};
    pub use crate::log::Log;
    pub use crate::log_options::LogOptions;
    pub use crate::partition::Partition;
    pub use crate::pending::Pending;
    pub use crate::token::Token;
    pub use crate::writer::Writer;
    pub use bytes::Bytes;
    pub use tidelog_protocol::{Appended, Batch, Level, NoResult, Outcome, Record, RequestError};
    pub use tidelog_types::{Fence, NodeId, Offset, Offsets, PartitionId};

    /// The settings, names and descriptions of logs.
    pub mod logs {
        pub use crate::log::PerPartition;
        pub use crate::log_options::LogChange;
        pub use tidelog_metadata::{LogInfo, LogState};
        pub use tidelog_protocol::{Bounds, Cursor, Description};
        pub use tidelog_types::{CursorName, LogId, LogName, LogSettings, Suspended};
    }

    /// Options of writers, conditions, sessions, and appends in bulk.
    pub mod writes {
        pub use crate::request_queue::{Completed, RequestQueue};
        pub use crate::writer::{Sending, WriterOptions};
        pub use tidelog_types::{
            AppendOptions, Authority, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
        };
    }

    /// Streams of records, and the choice of the node that answers.
    pub mod reads {
        pub use crate::reader::{Blocking, Reader};
        pub use crate::tail::{Tail, TailError, TailEvent};
        pub use crate::target::Target;
        pub use futures_core::Stream;
        pub use tidelog_protocol::kafka::KafkaRecord;
        pub use tidelog_protocol::{Page, Start};
        pub use tidelog_types::{Address, ReplicatedMs};
    }

    /// The reasons within errors, and the errors of parsing.
    pub mod errors {
        pub use crate::token::InvalidToken;
        pub use tidelog_metadata::LogRefusal;
        pub use tidelog_protocol::{
            BusyReason, InvalidReadToken, InvalidReason, SessionScope, TransferReason, UnavailableReason,
        };
        pub use tidelog_types::InvalidName;
    }

    /// The state of nodes and replicas, for monitoring.
    pub mod status {
        pub use tidelog_protocol::{
            BoundStatus, DamageStatus, FollowerStatus, Histogram, Metrics, NodeStatus, PartitionStatus,
            PeerReport, ReplicaCounts, ReplicaRole, ScrubStatus, ShardReport, SlowStatus, SnapshotProgress,
            Storage, Symptom, SymptomKind, Traffic, WaitStatus,
        };
    }

    /// The parts of a [`Token`], and the numbers of replication. Tools need them; a program uses offsets and tokens.
    pub mod positions {
        pub use crate::token::Place;
        pub use tidelog_protocol::ReadToken;
        pub use tidelog_types::{At, Era, Generation, Index, Position};
    }
}

#[doc(inline)]
pub use public::*;
