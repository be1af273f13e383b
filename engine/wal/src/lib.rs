//! One shard's write-ahead log, for many partitions.
//!
//! **This crate is an internal part of Tidelog. Programs use `LocalLog` of the crate `tidelog-local`.** [`Wal`] trusts
//! its caller. The caller must hold the lock of the directory ([`tidelog_io::lock_directory`]): two openings at once
//! lose data. A call that breaks a rule of Tidelog's replication protocol is a bug of the caller, and panics.
//!
//! Replicas submit entries, hard state and truncations with tickets. The WAL puts them into a growing batch, makes the
//! batches durable in order with one aligned write each, and reports the tickets. It finds entries by partition and
//! by index, offset or time, serves recent ones from memory and older ones from the disk, and replays itself when it is opened.
//!
//! # Guarantees
//!
//! - A ticket is reported durable only when its batch and all batches before it are on stable storage.
//! - A payload is copied once, and the bytes of its record are those that travel to peers.
//! - An opened WAL has the state after some batch that includes everything reported durable.
//! - A damaged batch that was proven durable is never taken for a torn tail.
//! - After a failed write or sync nothing more is reported ([`WalEvent::Failed`]).
//!
//! The WAL does not know elections, quorums, peers, clients or state machines. It does I/O only through the
//! [`tidelog_io::Io`] that it is given. Its token class separates its operations from others on that ring.
//!
//! # Start reading here
//!
//! [`Wal`] (`wal/mod.rs`) has the public calls and the order of a turn. The modules, from the bottom up; each
//! imports only those above it:
//!
//! | Module | Content |
//! |---|---|
//! | [`mod@format`] | the bytes on disk, as `docs/formats` describes them |
//! | [`error`], [`event`], [`options`] | what callers see |
//! | [`commit_delay`] | the rule by which a caller lets a batch wait for its writers |
//! | [`index`] | where the entries of a partition lie |
//! | [`batch`], [`segment`] | one write; the files |
//! | [`scan`] | reading files and judging invalid batches |
//! | [`state`] | the replayed state, and its bytes in a checkpoint |
//! | [`wal`] | the running WAL |
//! | [`recovery`] | opening a WAL |
//! | [`inspect`] | reading a WAL without changing it, for tools |
//!
//! **An append**
//! 1. [`wal::append`] checks that the entry follows the last one.
//! 2. [`wal::wal_core`] finds a place, in this batch or in the next segment.
//! 3. [`batch::builder`] copies the record; [`index::partition`] notes its place.
//! 4. [`Wal::flush`] finishes the batch and submits one durable write.
//! 5. [`Wal::complete`] reports the tickets, once all batches before are durable ([`wal::writes`]).
//!
//! **A read**
//! 1. [`wal::read::reader`] asks the index, and answers from the tail cache if it can.
//! 2. For an old segment or a sorted file it looks up the spans in the file's summary ([`index::summary_cache`]).
//! 3. [`wal::read::job`] chooses the bytes to read, and verifies each record in them.
//!
//! **A pass**
//! 1. [`wal::background::sort`] chooses the sources, by the live bytes that [`segment::table`] counts.
//! 2. It copies their live entries into sorted files ([`segment::file_writer`]), and switches the refs.
//! 3. [`wal::background::reclaim`] frees the sources after two checkpoints.
//!
//! **An opening**
//! 1. [`recovery::open`] directs it. [`scan::directory`] lists the files.
//! 2. [`recovery::find_checkpoint`] finds where to begin; [`scan::epochs`] finds which segments belong to the WAL.
//! 3. [`scan::scanner`] walks over the batches; [`state::log_state`] replays them.
//! 4. [`scan::verdict`] judges invalid batches; [`scan::salvage`] finds what is left of them.
//! 5. [`recovery::new_epoch`] writes the unproven end again, through [`wal::epoch`].
//!
//! **A repair**
//! 1. [`wal::scrub`] reads old segments; [`wal::scrub::verifier`] finds damaged ranges.
//! 2. [`wal::scrub::live_entries`] reads the live entries there. It writes readable ones again
//!    and reports the others ([`WalEvent::Damaged`]).
//! 3. The replica fetches those from its peers and hands them to [`Wal::append_repair`].
//!
//! # Words
//!
//! *Damaged*: bytes that were durable and are not whole any more. *Suspect*: it cannot be told
//! whether the bytes were ever durable. *Torn*: a write that never completed. *Invalid*: a batch that
//! fails its checks and is not judged yet. Some public names are older and say *lost* or *bad* for
//! damaged ([`LostEntries`], [`BatchDefect`]).
//!
//! # Example
//!
//! ```
//! use tidelog_wal::{LostEntries, Options, Replay, Wal, WalEvent};
//! use tidelog_io::{Io, Wait};
//! use tidelog_types::{
//!     EntryMeta, Generation, Incarnation, Index, NodeId, PartitionId, Position, RecordHeader, RecordKind,
//!     ShardId, Ticket,
//! };
//!
//! struct Nothing;
//! impl Replay for Nothing {
//!     fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
//!     fn truncate(&mut self, _: PartitionId, _: Position) {}
//!     fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
//!     fn high_water(&mut self, _: PartitionId, _: Index) {}
//!     fn damaged(&mut self, _: PartitionId, lost: LostEntries) { panic!("{lost:?}") }
//!     fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
//!     fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
//! }
//!
//! let world = tidelog_sim::World::new(1); // or a real back-end
//! let mut io = world.node(1);
//! let options = Options::new("/data/wal", NodeId(1), ShardId(0), Incarnation(7));
//! let (mut wal, report, _others) = Wal::open(&mut io, options, &mut Nothing)?;
//! assert!(report.fresh);
//!
//! let partition = PartitionId(0);
//! wal.append_hard_state(Ticket(1), partition, Generation(1), None)?;
//! let header = RecordHeader {
//!     index: Index(1),
//!     generation: Generation(1),
//!     payload_len: 5,
//!     payload_crc: crc32c::crc32c(b"hello"),
//!     ..RecordHeader::new(RecordKind::Data, partition)
//! };
//! wal.append_entry(Ticket(2), &header, b"hello")?;
//! wal.flush(&mut io);
//!
//! let (mut completions, mut events) = (Vec::new(), Vec::new());
//! while events.is_empty() {
//!     io.poll(Wait::Forever, &mut completions);
//!     for completion in completions.drain(..) {
//!         wal.complete(&mut io, completion, &mut events);
//!     }
//! }
//! assert!(matches!(events[0], WalEvent::Durable { ticket: Ticket(2), .. }));
//! wal.close(&mut io);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// The map above leads through the private modules, for readers of the source.
#![allow(rustdoc::private_intra_doc_links)]

mod batch;
mod commit_delay;
mod error;
mod event;
pub mod format;
mod index;
pub mod inspect;
mod options;
mod recovery;
mod scan;
mod segment;
mod state;
mod wal;
#[cfg(test)]
#[path = "../tests/it/worked/mod.rs"]
mod worked;

pub use commit_delay::CommitDelay;
pub use error::{BatchDefect, Busy, Finding, OpenError, ReadError, Verdict, WalBusyReason, WalError};
pub use event::{CloseOutcome, ReadId, RecordRun, Stats, Sweep, WalEvent};
pub use index::seek::Seek;
pub use options::{BATCH_BYTES_MIN, CHECKPOINT_SHARE, IN_FLIGHT_LIMIT, Options, SPARES_LIMIT};
pub use recovery::open::RecoveryReport;
pub use scan::salvage::LostEntries;
pub use segment::allocator::RESERVED_SEGMENTS;
pub use state::replay::Replay;
pub use wal::{BadFile, ScrubStats, SlowBatchStats, SlowCause, Wal};
