//! The basic types of Tidelog: ids, log positions, clocks, the WAL record format and size limits.
//!
//! All other crates depend on this one, and it depends on none of them. It does no I/O. `docs/reference/glossary.md`
//! defines the terms that its comments use.
//!
//! - **Guarantees.** Numbers with different meanings have different types, so they cannot be mixed up. A record has
//!   exactly one encoding. Decoders accept arbitrary bytes and return a typed error for invalid input.

mod address;
mod archived;
mod batch;
mod carried;
mod checksum;
mod clock;
mod conditions;
mod coverage;
pub mod envelope;
mod filled;
mod hash;
mod ids;
mod import;
pub mod limits;
mod lineage;
mod little_endian;
mod log;
pub mod memory;
mod offset;
mod position;
mod possible_loss;
mod principal;
pub mod record;
mod record_time;
mod schema_tag;
mod session_terms;
mod slots;

pub use address::{Address, InvalidAddress};
pub use archived::{Archived, Expire, Offload, Prefix};
pub use batch::{BatchError, BatchHead, BatchRecords, frame_record, frame_records, framed_bytes};
pub use carried::{Carried, CarriedSet, Compaction, CompactionState, Cycle};
pub use checksum::{CHECKSUM_NEUTRAL, checksum};
pub use clock::{Clock, Monotonic, ReplicatedMs, SLEW_DIVISOR, WallMs};
pub use conditions::{AppendOptions, Authority, Fence, ResourceId};
pub use coverage::Branch;
pub use hash::{FixedMap, FixedSet};
pub use ids::{
    ClusterId, Incarnation, NodeId, PartitionId, Sequence, SessionId, SessionKey, ShardId, Ticket,
};
pub use import::Import;
pub use lineage::{Lineage, RecoveryEpochs};
pub use little_endian::{u32_at, u64_at};
pub use log::{CursorName, InvalidName, LogId, LogName, LogSettings, PackedName, Suspended};
pub use offset::{Offset, OffsetAndEpoch, Offsets, RecoveryEpoch};
pub use position::{Generation, Index, Lsn, Position, is_before_recovery};
pub use possible_loss::PossibleLoss;
pub use principal::{DirectoryKey, Principal, PrincipalId};
pub use record::{Control, EntryMeta, RecordError, RecordHeader, RecordKind, SessionRef};
pub use record_time::RecordMs;
pub use schema_tag::{SchemaMismatch, SchemaTag};
pub use session_terms::{KeyKind, ProducerSequence, SessionTerms};
pub use slots::PartitionSlots;
