//! The committer appends writes to the WAL: first the chunks of their entries as they arrive, and then one commit for
//! all of them in the journal (partition 0 of the WAL). Chunks that are no longer needed are *released*, which lets the
//! WAL reclaim their space.
//!
//! A torn WAL batch loses its entries but keeps its control records, so the committer follows three rules:
//! - Chunks are released only after the commit that made them obsolete is durable.
//! - After recovery, everything past the last valid commit is truncated before anything else is written. The journal is
//!   truncated first, so that no commit can outlive the evidence that its chunks were torn.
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

/// If no other release is due, the journal is released only after this many records, because a release is itself a WAL
/// record.
const JOURNAL_RELEASE_INTERVAL: u64 = 16;

/// A commit that has been appended to the WAL but is not durable yet.
struct Commit {
    /// The number of the WAL batch that contains the commit's last record.
    wal_batch: u64,
    last_write: u64,
    last_record: u64,
    releases: Vec<(PartitionId, Release)>,
}

pub(crate) struct Committer {
    /// The groups after all started writes, and the last record of the journal.
    state: CommittedState,
    chunk_bytes: usize,
    /// The truncations that recovery still has to write: each partition with the index of its last valid record.
    truncations: VecDeque<(PartitionId, Index)>,
    /// The writes that have not been started yet.
    queue: VecDeque<MergedWrites>,
    /// The chunks of the most recently started write that the WAL has not accepted yet, each with its partition and
    /// index.
    chunks: VecDeque<(PartitionId, u64, Bytes)>,
    /// The checksum of the first of these chunks, cached while the WAL rejects that chunk as busy.
    chunk_crc: Option<u32>,
    /// The numbers of the last write that was accepted, the last write that was started, and the last write whose
    /// commit is in the WAL.
    accepted: u64,
    started: u64,
    committed: u64,
    /// The encoded changes of the writes that are started but not committed, the number of those bytes that the WAL has
    /// accepted, and the releases that the changes cause.
    changes: Vec<u8>,
    changes_appended: usize,
    releases: Vec<(PartitionId, Release)>,
    in_flight: VecDeque<Commit>,
    /// The releases of durable commits, which can now be written.
    due_releases: BTreeMap<PartitionId, Release>,
    /// The last durable record of the journal, and the last record whose release has become due.
    journal_durable: u64,
    journal_release_due: u64,
    tickets: Tickets,
    /// A scratch buffer, kept to reuse its allocation.
    record_buffer: Vec<u8>,
}

impl Committer {
    /// Continues from the `state` that recovery has found.
    pub(crate) fn new(state: CommittedState, wal: &Wal, chunk_bytes: usize) -> Result<Committer, Error> {
        let mut last_valid = BTreeMap::from([(JOURNAL, state.last_record)]);
        // The previous run may have stopped before it wrote its releases.
        let mut due_releases = BTreeMap::from([(JOURNAL, Release::Below(state.last_record + 1))]);
        for (id, group) in state.table.groups() {
            let partition = group.partition();
            if wal.last(partition).index.0 < group.last_chunk()
                || wal.low_water(partition).0 > group.first_chunk()
            {
                return Err(Error::corrupt(format!("the WAL lacks committed entries of group {id}")));
            }
            last_valid.insert(partition, group.last_chunk());
            due_releases.insert(partition, Release::Below(group.first_chunk()));
        }
        let mut truncations = VecDeque::new();
        for partition in wal.partitions() {
            match last_valid.get(&partition).copied() {
                None if state.table.was_assigned(partition) => {
                    _ = due_releases.insert(partition, Release::All)
                }
                end if wal.last(partition).index.0 <= end.unwrap_or(0) => {}
                end if wal.low_water(partition).0 > end.unwrap_or(0) + 1 => {
                    return Err(Error::corrupt("the WAL lacks a commit that was durable"));
                }
                end => truncations.push_back((partition, Index(end.unwrap_or(0)))),
            }
        }
        Ok(Committer {
            journal_durable: state.last_record,
            journal_release_due: state.last_record,
            state,
            chunk_bytes,
            truncations,
            queue: VecDeque::new(),
            chunks: VecDeque::new(),
            chunk_crc: None,
            accepted: 0,
            started: 0,
            committed: 0,
            changes: Vec::new(),
            changes_appended: 0,
            releases: Vec::new(),
            in_flight: VecDeque::new(),
            due_releases,
            tickets: Tickets::default(),
            record_buffer: Vec::new(),
        })
    }

    pub(crate) fn accept(&mut self, writes: impl Iterator<Item = MergedWrites>) {
        self.queue.extend(writes.inspect(|writes| self.accepted += writes.count));
    }

    /// The number of the last write that was accepted.
    pub(crate) fn accepted(&self) -> u64 {
        self.accepted
    }

    /// Whether all accepted writes, including their commits, have been appended to the WAL.
    pub(crate) fn is_all_appended(&self) -> bool {
        self.queue.is_empty() && self.checkpoint_state().is_some()
    }

    /// Whether everything that was accepted is durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_all_appended() && self.in_flight.is_empty()
    }

    pub(crate) fn has_releases(&self) -> bool {
        !self.due_releases.is_empty() || self.journal_release_due < self.journal_durable
    }

    /// Whether enough releases are due to justify adding them to the WAL batch of a commit.
    pub(crate) fn should_release(&self) -> bool {
        !self.due_releases.is_empty()
            || self.journal_durable - self.journal_release_due >= JOURNAL_RELEASE_INTERVAL
    }

    /// The state for a checkpoint, or `None` unless that state matches exactly what has been appended to the WAL.
    pub(crate) fn checkpoint_state(&self) -> Option<&CommittedState> {
        (self.truncations.is_empty() && self.started == self.committed).then_some(&self.state)
    }

    /// Appends any pending truncations, and then the chunks of the writes that belong to the next commit.
    pub(crate) fn append_chunks(&mut self, wal: &mut Wal) -> Result<(), Busy> {
        while let Some(&(partition, index)) = self.truncations.front() {
            let generation =
                wal.generation_at(partition, index).expect("the truncation point lies within the partition");
            wal.append_truncation(self.tickets.next(), partition, Position::new(index, generation))?;
            self.truncations.pop_front();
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
            let fits_commit = |next: &mut MergedWrites| {
                self.started == self.committed || self.changes_appended == 0 && next.batch.bytes <= wal.room()
            };
            let Some(writes) = self.queue.pop_front_if(fits_commit) else { return Ok(()) };
            self.start_writes(writes);
        }
    }

    fn start_writes(&mut self, MergedWrites { batch, count }: MergedWrites) {
        self.started += count;
        let mut entries = batch.entries.into_iter();
        for change in &batch.changes {
            journal::encode(change, &mut self.changes);
            match self.state.table.apply(change.0, &change.1) {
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
        assert!(self.truncations.is_empty() && self.chunks.is_empty(), "a commit follows its chunks");
        if self.started == self.committed {
            return Ok(false);
        }
        loop {
            let consumed =
                journal::encode_record(&self.changes[self.changes_appended..], &mut self.record_buffer);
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
            self.changes_appended += consumed;
            if self.changes_appended == self.changes.len() {
                break;
            }
        }
        self.changes.clear();
        self.changes.shrink_to(self.chunk_bytes);
        (self.committed, self.changes_appended) = (self.started, 0);
        let releases = std::mem::take(&mut self.releases);
        self.in_flight.push_back(Commit {
            wal_batch: wal.growing_batch(),
            last_write: self.started,
            last_record: self.state.last_record,
            releases,
        });
        Ok(true)
    }

    /// Appends as many of the due releases as the WAL accepts. `pinned` holds the first chunk of each partition that a
    /// read still needs.
    pub(crate) fn append_releases(&mut self, wal: &mut Wal, pinned: &BTreeMap<PartitionId, u64>) {
        if !self.truncations.is_empty() {
            return;
        }
        // Recovery replays the journal from the checkpoint on, whether it was released or not, and nothing else reads
        // the journal.
        if self.journal_release_due < self.journal_durable {
            self.journal_release_due = self.journal_durable;
            self.due_releases.insert(JOURNAL, Release::Below(self.journal_release_due + 1));
        }
        self.due_releases.retain(|&partition, release| match *release {
            _ if pinned.get(&partition).is_some_and(|chunk| Release::Below(*chunk) < *release) => true,
            Release::Below(chunk) if chunk <= wal.low_water(partition).0.max(1) => false,
            Release::Below(chunk) => {
                wal.append_low_water(self.tickets.next(), partition, Index(chunk)).is_err()
            }
            Release::All => wal.append_forget(partition).is_err(),
        });
    }

    /// Returns the number of the last durable write, if it has advanced.
    pub(crate) fn take_durable(&mut self, wal: &Wal) -> Option<u64> {
        let mut last = None;
        while let Some(commit) = self.in_flight.pop_front_if(|commit| commit.wal_batch <= wal.durable_batch())
        {
            // A later release of a partition includes an earlier one, so it can overwrite it.
            self.due_releases.extend(commit.releases);
            self.journal_durable = commit.last_record;
            last = Some(commit.last_write);
        }
        last
    }
}

/// Issues the increasing tickets (sequence numbers of writes) that the WAL requires. They are otherwise unused, because
/// the committer tracks durability by WAL batch.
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
        let (generation, prev_generation) = (Generation(wal.epoch()), wal.last(partition).generation);
        if prev_generation < generation && wal.hard_state(partition).0 < generation {
            wal.append_hard_state(self.next(), partition, generation, None)?;
        }
        let header = RecordHeader {
            index: Index(index),
            generation,
            prev_generation,
            offset: Offset(if kind == RecordKind::Data { index - 1 } else { 0 }),
            payload_len: payload.len() as u32, // A payload is at most one chunk, so it fits.
            payload_crc,
            ..RecordHeader::new(kind, partition)
        };
        wal.append_entry(self.next(), &header, payload)
    }
}
