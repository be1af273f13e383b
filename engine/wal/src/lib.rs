//! The write-ahead log (WAL) of one shard, shared by all of the shard's partitions.
//!
//! **This crate is an internal part of Tidelog. Applications use `LocalLog` of the crate `tidelog-local`.** [`Wal`]
//! trusts its caller. The caller must hold the directory lock ([`tidelog_io::lock_directory`]), because opening a WAL
//! twice at once loses data. A call that breaks a rule of Tidelog's replication protocol is a bug in the caller, and
//! panics.
//!
//! Replicas submit entries, hard state and truncations, each with a ticket. The WAL collects them in a growing batch,
//! makes the batches durable in order with one aligned write each, and then reports the tickets. It finds entries by
//! partition and by index, offset or time, serves recent entries from memory and older ones from disk, and replays its
//! contents when it is opened.
//!
//! # Guarantees
//!
//! - A ticket is reported durable only when its batch and all earlier batches are on stable storage.
//! - A payload is copied at most once, and the same record bytes are written to disk and sent to peers.
//! - After recovery, the WAL has the state as of some batch, which includes everything that was reported durable.
//! - A corrupt batch that is known to have been durable is never mistaken for a torn tail.
//! - After a clean close, the loss of the last batches is never mistaken for the end of the WAL.
//! - After a failed write or fsync, nothing more is reported ([`WalEvent::Failed`]).
//!
//! The WAL knows nothing about elections, quorums, peers, clients or state machines. It performs I/O only through the
//! [`tidelog_io::Io`] that it is given, and gives its operations their own class of [`tidelog_io::IoTag`] to
//! distinguish them from other operations on the same io_uring.
//!
//! # Start reading here
//!
//! [`Wal`] (`wal/mod.rs`) has the public API and the order of the steps in a tick. The table lists the modules from the
//! lowest layer to the highest, and each module imports only those listed before it:
//!
//! | Module | Content |
//! |---|---|
//! | [`mod@format`] | the on-disk format, as `docs/internals/formats` specifies it |
//! | [`error`], [`event`], [`options`] | the types that callers see |
//! | [`commit_delay`] | decides whether a caller should delay a batch for more writers |
//! | [`index`] | the location of each partition's entries |
//! | [`batch`], [`segment`] | the contents of one write; the segment files |
//! | [`scan`] | reading files and classifying invalid batches |
//! | [`state`] | the replayed state, and its encoding in a checkpoint |
//! | [`wal`] | the running WAL |
//! | [`recovery`] | opening a WAL |
//! | [`inspect`] | read-only access to a WAL, for tools |
//!
//! **Appending**
//! 1. [`wal::append`] checks that the entry follows the partition's last entry.
//! 2. [`wal::shared_state`] finds space, in the current batch or in the next segment.
//! 3. [`batch::builder`] copies the record, and [`index::partition`] records its location.
//! 4. [`Wal::flush`] finishes the batch and submits one durable write.
//! 5. [`Wal::complete`] reports the tickets once all earlier batches are durable too ([`wal::writes`]).
//!
//! **Reading**
//! 1. [`wal::read::reader`] consults the index, and serves the read from the tail cache if it can.
//! 2. For an old segment or a sorted segment, it looks up the spans in the file's summary ([`index::summary_cache`]).
//! 3. [`wal::read::job`] chooses the bytes to read, and verifies each record in them.
//!
//! **Rewriting segments** (garbage collection)
//! 1. [`wal::background::rewrite`] chooses the source files by their live bytes, which [`segment::table`] counts.
//! 2. It copies their live entries into sorted segments ([`segment::file_writer`]), and points the index at the copies.
//! 3. [`wal::background::reclaim`] frees the source files after two checkpoints.
//!
//! **Recovery**
//! 1. [`recovery::open`] coordinates recovery, and [`scan::directory`] lists the files.
//! 2. [`recovery::find_checkpoint`] finds where to start, and [`scan::epochs`] finds the segments that belong to the
//!    WAL.
//! 3. [`recovery::epoch_replay`] takes the batches from [`scan::scanner`], and [`state::log_state`] replays them.
//! 4. [`scan::classify`] classifies invalid batches, and [`scan::salvage`] recovers what is left of them.
//! 5. [`recovery::epoch_tail`] decides which batches stay in place.
//! 6. [`recovery::new_epoch`] rewrites the tail that is not known to be durable, through
//!    [`recovery::epoch_writer`]. This begins a new WAL epoch, which writes to new segments only.
//!
//! **Scrubbing and repair**
//! 1. [`wal::scrub`] reads old segments, and [`wal::scrub::verifier`] finds corrupt ranges.
//! 2. [`wal::scrub::live_entries`] reads the live entries in those ranges. It rewrites the readable entries and reports
//!    the others ([`WalEvent::Corrupt`]).
//! 3. The replica fetches the reported entries from its peers and passes them to [`Wal::append_repair`].
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *LSN* (log sequence number): a byte position in the WAL, counted across all of its files. The *base* of a file is
//!   the LSN of its first byte.
//! - *Ticket*: an increasing number that identifies a write, and by which the WAL reports that write as durable.
//! - *Batch*: the entries and control records of one durable write (group commit). New records go into the *growing
//!   batch*. The footer of a batch lists its contents, and the next footer repeats that list as its *echo*.
//! - *Control record*: a record that is not an entry, such as a hard state, a truncation or a watermark.
//! - *Sync marker*: a batch without entries, which an idle WAL writes to prove that the previous batch was durable.
//! - *WAL epoch*: the part of the WAL that is written between one opening and the next.
//! - *Checkpoint*: a copy of the index and of the replicas' state, written into the WAL as records called *chunks*.
//!   Recovery starts from it.
//! - *Span*: the exact location of consecutive entries of one partition. For an old file, only a *ref* stays in memory,
//!   which names the file. Its spans are in the file's *summary*, its on-disk index.
//! - *Extent*: a contiguous range of pages that one disk operation reads.
//! - *Tail cache*: the most recent batches, which stay in memory for readers and peers.
//! - *Segment rewrite*: the background work that copies the live entries of old files into *sorted segments*, in which
//!   the entries of each partition are contiguous.
//! - *Scrubbing*: reading the files in the background to find corruption early.
//! - *Spare*: a segment file that is kept ready for future use. The next segment and the spares together are the
//!   *prepared* segments. On a full disk, the last of them are the *reserve* for work that frees space.
//! - *Tight*: said of disk space when less is free than a full set of prepared segments takes.
//! - *Known durable*: a later batch records that the batch was fsynced.
//! - *Corrupt*: bytes that were durable and are no longer intact. Some public names say *lost* or *bad* instead
//!   ([`LostEntries`], [`BatchDefect`]).
//! - *Torn*: a write that never completed.
//! - *Suspect*: bytes for which it is impossible to tell whether they were ever durable.
//! - *Invalid*: a batch that fails its checks and has not been classified yet.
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
//! struct IgnoreReplay;
//! impl Replay for IgnoreReplay {
//!     fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
//!     fn truncate(&mut self, _: PartitionId, _: Position) {}
//!     fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
//!     fn high_water(&mut self, _: PartitionId, _: Index) {}
//!     fn corrupt(&mut self, _: PartitionId, lost: LostEntries) { panic!("{lost:?}") }
//!     fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
//!     fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
//! }
//!
//! let world = tidelog_sim::World::new(1); // or a real back-end
//! let mut io = world.boot(1);
//! let options = Options::new("/data/wal", NodeId(1), ShardId(0), Incarnation(7));
//! let (mut wal, report, _other_completions) = Wal::open(&mut io, options, &mut IgnoreReplay)?;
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
//! let mut completions = Vec::new();
//! let mut events = Vec::new();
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

// The overview above links to private modules, for readers of the source.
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
pub use error::{BatchDefect, Busy, Classification, Finding, OpenError, ReadError, WalBusyReason, WalError};
pub use event::{CloseOutcome, ReadId, ReadLocality, RecordRange, Stats, WalEvent};
pub use index::seek::Seek;
pub use options::{BATCH_BYTES_MIN, CHECKPOINT_SHARE, IN_FLIGHT_LIMIT, Options, SPARES_LIMIT};
pub use recovery::report::RecoveryReport;
pub use scan::salvage::LostEntries;
pub use segment::allocator::RESERVED_SEGMENTS;
pub use state::replay::Replay;
pub use wal::{BadFile, ScrubStats, SlowBatchStats, SlowCause, Wal};
