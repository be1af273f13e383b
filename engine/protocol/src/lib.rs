//! The client protocol of Tidelog: requests, replies and errors, and the frames that carry them over a
//! connection.
//!
//! A program that embeds the engine and a program that reaches a cluster over the network use the same types.
//! [`frame`] encodes and decodes them as `docs/formats/wire.md` describes.
//!
//! - **Guarantees.** Decoders accept any bytes: they return an error, never panic, and never allocate more than the
//!   bytes at hand justify. [`RequestError::outcome`] says for every error whether the request took effect.
//! - **Not known here.** Connections, time, retries, the log, and the messages between nodes.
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
mod batch;
mod error;
pub mod frame;
mod histogram;
pub mod kafka;
mod operation;
mod profile;
mod read_token;
mod reason;
mod reply;
mod report;
mod request;
mod routes;
mod run;
mod status;

pub use admin::{Admin, AdminReply};
pub use batch::Batch;
pub use error::{Outcome, RequestError, SessionScope};
pub use histogram::Histogram;
pub use operation::{Bounds, Cursor, Description, Expiry, Operation, TakenOver};
pub use profile::{AuditPolicy, Cost, Permission, Place, RequestProfile, STATUS_CHARGE};
pub use read_token::{InvalidReadToken, ReadToken};
pub use reason::{BusyReason, InvalidReason, TransferReason, UnavailableReason};
pub use reply::{Appended, DamagedAnswer, NoResult, Page, Record, Records, Reply, Response};
pub use report::{Metrics, PeerReport, ReplicaCounts, ShardReport, Storage, Symptom, SymptomKind, Traffic};
pub use request::{Conditions, Export, Level, Read, Request, Start, Until, WaitPolicy, Write, read_bounds};
pub use routes::{Host, PartitionRoute, Routes};
pub use run::{RUN_APPENDS_MAX, RUN_BYTES_MAX, RUN_RECORD_BYTES_MAX};
pub use status::{
    BoundStatus, DamageStatus, FollowerStatus, NodeStatus, PartitionStatus, ReplicaRole, ScrubStatus,
    SlowStatus, SnapshotProgress, WaitStatus,
};
