//! The client protocol of Tidelog: requests, replies and errors, and the frames that carry them over a
//! connection.
//!
//! Applications use the same types whether they embed the engine or connect to a cluster over the network. [`frame`]
//! encodes and decodes them as `docs/internals/formats/wire.md` describes. `docs/reference/glossary.md` defines the
//! terms that they use, such as session, fence, cursor and recovery epoch.
//!
//! - **Guarantees.** Decoders accept arbitrary bytes: they return an error for invalid input, never panic, and never
//!   allocate more memory than the received bytes justify. For every error, [`RequestError::outcome`] says whether the
//!   request took effect.
//! - **Out of scope.** Connections, time, retries, the log, and the messages between nodes.
//!
//! # Examples
//! ```
//! use tidelog_protocol::{Outcome, RequestError};
//! use tidelog_types::Offset;
//! let error = RequestError::Truncated { first: Offset(500) };
//! assert_eq!(error.outcome(), Outcome::NotDone);
//! assert_eq!(RequestError::Unknown.outcome(), Outcome::Unknown);
//! ```

mod admin;
mod archive_report;
mod batch;
pub mod carried;
mod coalesced;
mod error;
pub mod frame;
mod histogram;
pub mod kafka;
mod kafka_report;
pub mod keyed;
mod operation;
mod profile;
mod query_body;
mod read_token;
mod reason;
mod reply;
mod report;
mod request;
mod request_counts;
mod results;
mod routes;
mod status;

pub use admin::{Admin, AdminReply, AdmissionId};
pub use archive_report::ArchiveReport;
pub use batch::Batch;
pub use coalesced::{COALESCED_APPENDS_MAX, COALESCED_BYTES_MAX, COALESCED_RECORD_BYTES_MAX};
pub use error::{Outcome, RequestError, SessionScope};
pub use histogram::Histogram;
pub use kafka_report::{
    ApiReport, CompactionFailure, CompactionReport, GroupReport, GroupStall, GroupsReport, KafkaReport,
    TopicLag,
};
pub use operation::{Bounds, Cursor, Description, Expiry, Operation, ProducerSession, WriterAcquired};
pub use profile::{AdmissionPool, AuditPolicy, Cost, Permission, RequestProfile, STATUS_RESPONSE_BYTES};
pub use query_body::{QueryBody, StateReader};
pub use read_token::{InvalidReadToken, ReadToken};
pub use reason::{BusyReason, InvalidReason, TransferReason, UnavailableReason};
pub use reply::{Appended, CorruptResponse, Page, Record, Records, Reply, Response};
pub use report::{Alarm, AlarmKind, Metrics, PeerReport, ReplicaCounts, ShardReport, Storage, Traffic};
pub use request::{
    Conditions, ConsistencyLevel, Export, Read, Request, Start, Until, WaitPolicy, Write, read_bounds,
};
pub use request_counts::{ErrorKind, RequestCounts, RequestKind, RequestReport, Via};
pub use results::{IndexedResults, NoResult, NoResultReason, RecordResults, ResultBuffer};
pub use routes::{Host, PartitionRoute, Routes};
pub use status::{
    CorruptionStatus, FollowerStatus, NodeStatus, PartitionStatus, QueueStatus, ReplicaRole, ScrubStatus,
    SlowBatchStatus, SnapshotProgress, WaitStatus,
};
