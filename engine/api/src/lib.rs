//! The handle types that make up Tidelog's API. The same types serve an application that embeds a node and one that
//! connects over the network.
//!
//! An application gets a [`Cluster`] from the crate `tidelog` or from `tidelog-client`. Both re-export everything in
//! this crate.
//!
//! | To | Use |
//! |---|---|
//! | create, open, alter, delete and list logs | [`Cluster`], [`Log`] |
//! | propose commands to a typed state machine, and query it | [`typed`] |
//! | write to a whole log by key, in order and without duplicates | [`LogWriter`] |
//! | own a partition, and write in order across failovers | [`Writer`] |
//! | append, trim, seal, and manage cursors | [`Partition`], [`writes`] |
//! | read a range, or follow the log with a tail | [`reads`] |
//! | store a position in a log | [`Token`] |
//!
//! - **Guarantees.** For every error, [`Error::outcome`] says whether the call took effect. Every call returns a
//!   [`Pending`] result or a stream, which any async executor can poll, and which a thread can also block on without an
//!   executor.
//! - **Not handled here.** Connections, leaders and disks. A backend, either an embedded node or a network client,
//!   carries out the requests.
//!
//! # Terminology
//! The glossary (`docs/reference/glossary.md`) defines cursors, fences, sessions, recovery epochs and the other terms
//! that all crates share. This crate owns the following ones.
//!
//! - *Position*: an offset together with its recovery epoch. Unlike a plain offset, it detects that a disaster recovery
//!   has discarded the records before it.
//! - *Tail*: a read that follows the log as new records commit.
//! - *Page*: the response to one read request.
//! - *Send*: one batch of records that the application has passed to a [`Writer`].
//!
//! # Examples
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
//! use tidelog::{Batch, LogOptions};
//! let cluster = engine.cluster(); // or tidelog_client::connect(["db1:7101"])?
//! let wal = cluster.create_log("region-7", LogOptions::until_trimmed()).wait()?.partition(0);
//! let writer = wal.acquire_writer().wait()?; // in async code, use .await instead of .wait()
//! let acknowledgement = writer.send(Batch::from_iter(["put a 1", "put b 2"])).wait()?;
//! let offsets = acknowledgement.wait()?.offsets; // durable on a majority
//! assert_eq!(wal.read(offsets).wait()?[1].payload, "put b 2");
//! writer.trim(offsets.end).wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod append_group;
#[doc(hidden)]
pub mod backend;
mod blocking_wait;
mod cached_catalog;
mod clock;
mod cluster;
mod error;
mod log;
mod log_options;
mod open_logs;
mod pages;
mod partition;
mod pending;
mod reader;
mod request_queue;
mod response;
mod shard_thread;
mod tail;
mod target;
mod token;
mod typed_layer;
mod waiting;
mod window;
mod writer;

/// The parts of readers and writers that Tidelog's own tools reuse. They are unstable, and may change or disappear in
/// any version.
#[doc(hidden)]
pub mod internal {
    pub use crate::pages::{PageFetcher, PageRead};
    pub use crate::typed_layer::{ReplyCode, read_record, tag_of};
    pub use crate::window::{Departure, Window};
}

/// Everything that the backend crates (`tidelog` and `tidelog-client`) re-export.
#[doc(hidden)]
pub mod public {
    pub use crate::cluster::Cluster;
    pub use crate::error::{Error, Retry};
    pub use crate::log::Log;
    pub use crate::log_options::LogOptions;
    pub use crate::partition::Partition;
    pub use crate::pending::Pending;
    pub use crate::token::Token;
    pub use crate::waiting::Waiting;
    pub use crate::writer::{LogWriter, Writer};
    pub use bytes::Bytes;
    pub use tidelog_protocol::{Appended, Batch, ConsistencyLevel, NoResult, Outcome, Record, RequestError};
    pub use tidelog_types::{Fence, NodeId, Offset, Offsets, PartitionId};

    /// The settings, names and descriptions of logs.
    pub mod logs {
        pub use crate::log::PerPartition;
        pub use crate::log_options::LogChange;
        pub use tidelog_metadata::{LogInfo, LogState};
        pub use tidelog_protocol::{Bounds, Cursor, Description};
        pub use tidelog_types::{CursorName, LogId, LogName, LogSettings, Suspended};
    }

    /// The schema of a typed state machine, and the handles that propose its commands and send its queries.
    pub mod typed {
        pub use crate::typed_layer::{Codec, Postcard, Schema, TypedLog, TypedPartition};
    }

    /// Writer options, conditional appends, sessions and bulk appends.
    pub mod writes {
        pub use crate::request_queue::RequestQueue;
        pub use crate::response::Completed;
        pub use crate::writer::{Sending, WriterOptions};
        pub use tidelog_types::{
            AppendOptions, Authority, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
        };
    }

    /// Streams of records, and the choice of which node serves a read.
    pub mod reads {
        pub use crate::reader::{Blocking, Reader};
        pub use crate::tail::{Tail, TailError, TailEvent};
        pub use crate::target::Target;
        pub use futures_core::Stream;
        pub use tidelog_protocol::kafka::KafkaRecord;
        pub use tidelog_protocol::{Page, Start};
        pub use tidelog_types::{Address, ReplicatedMs};
    }

    /// The detailed reasons that errors carry, and the parse errors.
    pub mod errors {
        pub use crate::token::InvalidToken;
        pub use tidelog_metadata::LogRejection;
        pub use tidelog_protocol::{
            BusyReason, InvalidReadToken, InvalidReason, SessionScope, TransferReason, UnavailableReason,
        };
        pub use tidelog_types::InvalidName;
    }

    /// The state of nodes and replicas, for monitoring.
    pub mod status {
        pub use tidelog_protocol::{
            Alarm, AlarmKind, ApiReport, ArchiveReport, CompactionFailure, CompactionReport,
            CorruptionStatus, FollowerStatus, GroupReport, GroupStall, GroupsReport, Histogram, KafkaReport,
            Metrics, NodeStatus, PartitionStatus, PeerReport, QueueStatus, ReplicaCounts, ReplicaRole,
            RequestReport, ScrubStatus, ShardReport, SlowBatchStatus, SnapshotProgress, Storage, TopicLag,
            Traffic, WaitStatus,
        };
        pub use tidelog_types::PossibleLoss;
    }

    /// The parts of a [`Token`], and replication-level numbers such as generations and log indexes. Tools need these
    /// types; an application uses offsets and tokens.
    pub mod positions {
        pub use crate::token::TokenSource;
        pub use tidelog_protocol::ReadToken;
        pub use tidelog_types::{Generation, Index, OffsetAndEpoch, Position, RecoveryEpoch};
    }
}

#[doc(inline)]
pub use public::*;
