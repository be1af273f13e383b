//! The committer appends the writes of a local log to the WAL.
//!
//! The committer first appends the chunks of the writes as they arrive, each to the partition of its group. It then
//! appends one commit for all those writes to the journal. A write takes effect only with its commit. Chunks that are
//! no longer needed are *released*, which lets the WAL reclaim their space.
//!
//! If a crash tears a WAL batch, recovery discards the batch's chunks and commits, but keeps its control records, such
//! as releases and truncations. The committer therefore follows three rules:
//! - Chunks are released only after the commit that made them obsolete is durable.
//! - After recovery, everything past the last valid commit is truncated before anything else is written. The journal is
//!   truncated first. Otherwise a second crash could remove the torn chunks but keep their commit, which would then
//!   look valid.
//! - A checkpoint is taken only between two commits.

use crate::Error;
use crate::frontend::MergedWrites;
use crate::journal::{self, CommittedState, JOURNAL};
use crate::table::{Effect, Release};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::{
    Generation, Index, Offset, PartitionId, Position, RecordHeader, RecordKind, Ticket, checksum,
};
use tidelog_wal::{Busy, Wal};

/// If no other release is due, the journal's own records are released only once this many have accumulated, because a
/// release is itself a WAL record.
const JOURNAL_RELEASE_INTERVAL: u64 = 16;

/// A commit that has been appended to the WAL but is not durable yet.
struct Commit {
    /// The number of the WAL batch that contains the commit's last record.
    wal_batch: u64,
    /// The number of the last write that the commit covers. Writes are numbered from 1 after each open.
    last_write: u64,
    /// The index of the commit's last record in the journal.
    last_record: u64,
    /// The releases that become due once the commit is durable.
    releases: Vec<(PartitionId, Release)>,
}

pub(crate) struct Committer {
    /// The groups after all started writes, and the last record of the journal. A write is *started* once it has been
    /// applied to this state and split into chunks.
    state: CommittedState,
    /// The maximum size of a chunk.
    chunk_bytes: usize,
    /// The truncations that recovery still has to write: each partition with the index of its last valid record.
    pending_truncations: VecDeque<(PartitionId, Index)>,
    /// The writes that have not been started yet.
    queue: VecDeque<MergedWrites>,
    /// The chunks of the most recently started write that the WAL has not accepted yet, each with its partition and
    /// index.
    chunks: VecDeque<(PartitionId, u64, Bytes)>,
    /// The checksum of the first of these chunks, cached while the WAL rejects that chunk as busy.
    chunk_crc: Option<u32>,
    /// The numbers of the last write that was accepted, the last write that was started, and the last write whose
    /// commit is in the WAL.
    last_accepted_write: u64,
    last_started_write: u64,
    last_committed_write: u64,
    /// The encoded changes of the writes that are started but not committed, the number of those bytes that the WAL has
    /// accepted, and the releases that the changes cause.
    changes: Vec<u8>,
    changes_appended_bytes: usize,
    releases: Vec<(PartitionId, Release)>,
    /// The commits that are in the WAL but not durable yet, oldest first.
    in_flight: VecDeque<Commit>,
    /// The releases of durable commits, which can now be written.
    due_releases: BTreeMap<PartitionId, Release>,
    /// The last durable record of the journal, and the last journal record whose release has been added to
    /// `due_releases`.
    last_durable_record: u64,
    last_releasable_record: u64,
    tickets: Tickets,
    /// A scratch buffer, kept to reuse its allocation.
    record_buffer: Vec<u8>,
}

impl Committer {
    /// Continues from the `state` that recovery has found.
    pub(crate) fn new(state: CommittedState, wal: &Wal, chunk_bytes: usize) -> Result<Committer, Error> {
        let mut last_valid_indexes = BTreeMap::from([(JOURNAL, state.last_record)]);
        // The previous run may have stopped before it wrote its releases.
        let mut due_releases = BTreeMap::from([(JOURNAL, Release::Below(state.last_record + 1))]);
        for (id, group) in state.table.groups() {
            let partition = group.partition();
            if wal.last(partition).index.0 < group.last_chunk()
                || wal.low_water(partition).0 > group.first_chunk()
            {
                return Err(Error::corrupt(format!(
                    "committed entries of group {id} are missing from the WAL"
                )));
            }
            last_valid_indexes.insert(partition, group.last_chunk());
            due_releases.insert(partition, Release::Below(group.first_chunk()));
        }
        let mut pending_truncations = VecDeque::new();
        // Compare each partition of the WAL with the last of its records that a valid commit covers, if there is one.
        for partition in wal.partitions() {
            match last_valid_indexes.get(&partition).copied() {
                // The partition's group was dropped.
                None if state.table.was_assigned(partition) => {
                    _ = due_releases.insert(partition, Release::All)
                }
                // The partition has no records beyond the valid ones.
                last_valid_index if wal.last(partition).index.0 <= last_valid_index.unwrap_or(0) => {}
                // Records beyond the valid ones were released, which happens only after a durable commit.
                last_valid_index if wal.low_water(partition).0 > last_valid_index.unwrap_or(0) + 1 => {
                    return Err(Error::corrupt("a durable commit is missing from the WAL"));
                }
                // The remaining records belong to a write that did not complete.
                last_valid_index => {
                    pending_truncations.push_back((partition, Index(last_valid_index.unwrap_or(0))))
                }
            }
        }
        Ok(Committer {
            last_durable_record: state.last_record,
            last_releasable_record: state.last_record,
            state,
            chunk_bytes,
            pending_truncations,
            queue: VecDeque::new(),
            chunks: VecDeque::new(),
            chunk_crc: None,
            last_accepted_write: 0,
            last_started_write: 0,
            last_committed_write: 0,
            changes: Vec::new(),
            changes_appended_bytes: 0,
            releases: Vec::new(),
            in_flight: VecDeque::new(),
            due_releases,
            tickets: Tickets::default(),
            record_buffer: Vec::new(),
        })
    }

    /// Queues writes that the log has already validated and made visible to readers.
    pub(crate) fn accept(&mut self, writes: impl Iterator<Item = MergedWrites>) {
        self.queue.extend(writes.inspect(|writes| self.last_accepted_write += writes.count));
    }

    /// The number of the last write that was accepted.
    pub(crate) fn accepted(&self) -> u64 {
        self.last_accepted_write
    }

    /// Whether all accepted writes, including their commits, have been appended to the WAL.
    pub(crate) fn is_all_appended(&self) -> bool {
        self.queue.is_empty() && self.checkpoint_state().is_some()
    }

    /// Whether everything that was accepted is durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_all_appended() && self.in_flight.is_empty()
    }

    /// Whether any release is waiting to be appended.
    pub(crate) fn has_releases(&self) -> bool {
        !self.due_releases.is_empty() || self.last_releasable_record < self.last_durable_record
    }

    /// Whether enough releases are due to justify adding them to the WAL batch of a commit.
    pub(crate) fn should_release(&self) -> bool {
        !self.due_releases.is_empty()
            || self.last_durable_record - self.last_releasable_record >= JOURNAL_RELEASE_INTERVAL
    }

    /// The state for a checkpoint, or `None` unless that state matches exactly what has been appended to the WAL.
    pub(crate) fn checkpoint_state(&self) -> Option<&CommittedState> {
        (self.pending_truncations.is_empty() && self.last_started_write == self.last_committed_write)
            .then_some(&self.state)
    }

    /// Appends any pending truncations, and then the chunks of the writes that belong to the next commit.
    pub(crate) fn append_chunks(&mut self, wal: &mut Wal) -> Result<(), Busy> {
        while let Some(&(partition, index)) = self.pending_truncations.front() {
            let generation =
                wal.generation_at(partition, index).expect("the truncation point lies within the partition");
            wal.append_truncation(self.tickets.next(), partition, Position::new(index, generation))?;
            self.pending_truncations.pop_front();
        }
        loop {
            while let Some((partition, index, chunk)) = self.chunks.front() {
                let crc = *self.chunk_crc.get_or_insert_with(|| checksum(chunk));
                self.tickets.append(wal, RecordKind::Data, *partition, *index, chunk, crc)?;
                self.chunk_crc = None;
                self.chunks.pop_front();
            }
            // A commit includes no more writes than fit into its WAL batch. The next batch then begins between two
            // commits, where a checkpoint is possible.
            let fits_into_commit = |next_writes: &mut MergedWrites| {
                self.last_started_write == self.last_committed_write
                    || self.changes_appended_bytes == 0 && next_writes.batch.bytes <= wal.room()
            };
            let Some(writes) = self.queue.pop_front_if(fits_into_commit) else { return Ok(()) };
            self.start_writes(writes);
        }
    }

    /// Applies the writes to `state`, encodes their changes for the next commit, and queues their chunks.
    fn start_writes(&mut self, MergedWrites { batch, count }: MergedWrites) {
        self.last_started_write += count;
        let mut entries = batch.entries.into_iter();
        for group_and_change @ (group, change) in &batch.changes {
            journal::encode(group_and_change, &mut self.changes);
            match self.state.table.apply(*group, change) {
                Effect::None => {}
                Effect::Released(partition, release) => self.releases.push((partition, release)),
                Effect::Appended(partition, extent) => {
                    let mut index = extent.first_chunk;
                    for mut entry in entries.by_ref().take(extent.count as usize) {
                        while entry.len() > self.chunk_bytes {
                            self.chunks.push_back((partition, index, entry.split_to(self.chunk_bytes)));
                            index += 1;
                        }
                        self.chunks.push_back((partition, index, entry));
                        index += 1;
                    }
                    assert_eq!(
                        index,
                        extent.end_chunk(),
                        "the entries have the number of chunks that their change specifies"
                    );
                }
            }
        }
    }

    /// Appends the commit of the started writes, after [`Self::append_chunks`] has succeeded. Returns whether there
    /// were any such writes.
    pub(crate) fn append_commit(&mut self, wal: &mut Wal) -> Result<bool, Busy> {
        assert!(self.pending_truncations.is_empty() && self.chunks.is_empty(), "a commit follows its chunks");
        if self.last_started_write == self.last_committed_write {
            return Ok(false);
        }
        loop {
            let consumed_bytes =
                journal::encode_record(&self.changes[self.changes_appended_bytes..], &mut self.record_buffer);
            let crc = checksum(&self.record_buffer);
            self.tickets.append(
                wal,
                journal::KIND,
                JOURNAL,
                self.state.last_record + 1,
                &self.record_buffer,
                crc,
            )?;
            self.state.last_record += 1;
            self.changes_appended_bytes += consumed_bytes;
            if self.changes_appended_bytes == self.changes.len() {
                break;
            }
        }
        self.changes.clear();
        self.changes.shrink_to(self.chunk_bytes);
        (self.last_committed_write, self.changes_appended_bytes) = (self.last_started_write, 0);
        let releases = std::mem::take(&mut self.releases);
        self.in_flight.push_back(Commit {
            wal_batch: wal.growing_batch(),
            last_write: self.last_started_write,
            last_record: self.state.last_record,
            releases,
        });
        Ok(true)
    }

    /// Appends as many of the due releases as the WAL accepts. `pinned_chunks` holds the first chunk of each partition
    /// that a read still needs.
    pub(crate) fn append_releases(&mut self, wal: &mut Wal, pinned_chunks: &BTreeMap<PartitionId, u64>) {
        if !self.pending_truncations.is_empty() {
            return;
        }
        // All durable records of the journal can be released, because only recovery reads them, and it replays every
        // record since the checkpoint, whether it was released or not.
        if self.last_releasable_record < self.last_durable_record {
            self.last_releasable_record = self.last_durable_record;
            self.due_releases.insert(JOURNAL, Release::Below(self.last_releasable_record + 1));
        }
        // Keep a release for later if a read still needs its chunks, or if the WAL is busy. A release is written as a
        // low-water mark, so it is unnecessary if the mark is already that high (indexes begin at 1).
        self.due_releases.retain(|&partition, release| match *release {
            _ if pinned_chunks.get(&partition).is_some_and(|chunk| Release::Below(*chunk) < *release) => true,
            Release::Below(chunk) if chunk <= wal.low_water(partition).0.max(1) => false,
            Release::Below(chunk) => {
                wal.append_low_water(self.tickets.next(), partition, Index(chunk)).is_err()
            }
            Release::All => wal.append_forget(partition).is_err(),
        });
    }

    /// Retires the commits that have become durable, which makes their releases due. Returns the number of the last
    /// durable write, if it has advanced.
    pub(crate) fn take_durable(&mut self, wal: &Wal) -> Option<u64> {
        let mut last_durable_write = None;
        while let Some(commit) = self.in_flight.pop_front_if(|commit| commit.wal_batch <= wal.durable_batch())
        {
            // A later release of a partition includes an earlier one, so it can overwrite it.
            self.due_releases.extend(commit.releases);
            self.last_durable_record = commit.last_record;
            last_durable_write = Some(commit.last_write);
        }
        last_durable_write
    }
}

/// Issues the increasing tickets that the WAL requires. They are otherwise unused, because the committer tracks
/// durability by WAL batch.
#[derive(Default)]
struct Tickets(u64);

impl Tickets {
    fn next(&mut self) -> Ticket {
        self.0 += 1;
        Ticket(self.0)
    }

    /// Appends one record under the next ticket.
    fn append(
        &mut self,
        wal: &mut Wal,
        kind: RecordKind,
        partition: PartitionId,
        index: u64,
        payload: &[u8],
        payload_crc: u32,
    ) -> Result<(), Busy> {
        // The WAL identifies a record by index and generation. Recovery may truncate an index and reuse it, so the WAL
        // epoch, which advances at every open, serves as the generation.
        let generation = Generation(wal.epoch());
        let prev_generation = wal.last(partition).generation;
        // As in Raft, the hard state must have a generation before an entry has it. A local log never votes.
        if prev_generation < generation
            && let (stored_generation, _vote) = wal.hard_state(partition)
            && stored_generation < generation
        {
            wal.append_hard_state(self.next(), partition, generation, None)?;
        }
        let header = RecordHeader {
            index: Index(index),
            generation,
            prev_generation,
            // Offsets count a partition's data records from 0. Every chunk is a data record, and no journal record is.
            offset: Offset(if kind == RecordKind::Data { index - 1 } else { 0 }),
            payload_len: payload.len() as u32, // A payload is at most one chunk, so it fits.
            payload_crc,
            ..RecordHeader::new(kind, partition)
        };
        wal.append_entry(self.next(), &header, payload)
    }
}
