//! The committer puts writes into the WAL: their chunks as they come, and then one commit for all of them.
//!
//! It keeps three rules, because a torn batch loses its entries but keeps its control records:
//! - Chunks are released only when the commit that made them needless is durable.
//! - After an opening, whatever did not count is cut off before anything else is written. The journal is cut first, so
//!   that no commit can outlive the record of its torn chunks.
//! - A checkpoint is taken only between two commits.

use crate::Error;
use crate::front::MergedWrites;
use crate::journal::{self, CommittedState, JOURNAL};
use crate::table::{Effect, Release};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_types::{
    Generation, Index, Offset, PartitionId, Position, RecordHeader, RecordKind, Ticket, checksum,
};
use tidelog_wal::{Busy, Wal};

/// Without another reason, the journal is released after this many records. A release is a record of the WAL too.
const JOURNAL_RELEASED_EVERY: u64 = 16;

/// A commit that is in the WAL and not durable yet.
struct Commit {
    /// The number of the WAL's batch with its last record.
    batch: u64,
    last_write: u64,
    last_record: u64,
    releases: Vec<(PartitionId, Release)>,
}

pub(crate) struct Committer {
    /// The groups after the writes that were begun, and the last record of the journal.
    state: CommittedState,
    chunk_bytes: usize,
    /// The remains of the last opening: each partition with the last record that counts.
    cuts: VecDeque<(PartitionId, Index)>,
    /// The writes that are not begun yet.
    queue: VecDeque<MergedWrites>,
    /// The chunks of the write that was begun last which the WAL has not taken yet, each with its place.
    chunks: VecDeque<(PartitionId, u64, Bytes)>,
    /// The checksum of the first of them, while the WAL refuses it.
    chunk_crc: Option<u32>,
    /// The numbers of the last write that was accepted, of the last one that was begun, and of the last one whose commit is
    /// in the WAL.
    accepted: u64,
    begun: u64,
    committed: u64,
    /// The changes of the writes between those two, the bytes of them that the WAL has taken, and their releases.
    changes: Vec<u8>,
    changes_put: usize,
    releases: Vec<(PartitionId, Release)>,
    in_flight: VecDeque<Commit>,
    /// The releases of durable commits.
    due: BTreeMap<PartitionId, Release>,
    /// The last durable record of the journal, and the last one whose release has become due.
    journal_durable: u64,
    journal_due: u64,
    tickets: Tickets,
    /// This is kept for its memory.
    record: Vec<u8>,
}

impl Committer {
    /// Continues after an opening that has found `state`.
    pub(crate) fn new(state: CommittedState, wal: &Wal, chunk_bytes: usize) -> Result<Committer, Error> {
        let mut ends = BTreeMap::from([(JOURNAL, state.record)]);
        // The last run may have ended before it wrote its releases.
        let mut due = BTreeMap::from([(JOURNAL, Release::Below(state.record + 1))]);
        for (id, group) in state.table.groups() {
            let partition = group.partition();
            if wal.last(partition).index.0 < group.last_chunk()
                || wal.low_water(partition).0 > group.first_chunk()
            {
                return Err(Error::damaged(format!("the WAL lacks committed entries of group {id}")));
            }
            ends.insert(partition, group.last_chunk());
            due.insert(partition, Release::Below(group.first_chunk()));
        }
        let mut cuts = VecDeque::new();
        for partition in wal.partitions() {
            match ends.get(&partition).copied() {
                None if state.table.was_assigned(partition) => _ = due.insert(partition, Release::All),
                end if wal.last(partition).index.0 <= end.unwrap_or(0) => {}
                end if wal.low_water(partition).0 > end.unwrap_or(0) + 1 => {
                    return Err(Error::damaged("the WAL lacks a commit that was durable"));
                }
                end => cuts.push_back((partition, Index(end.unwrap_or(0)))),
            }
        }
        Ok(Committer {
            journal_durable: state.record,
            journal_due: state.record,
            state,
            chunk_bytes,
            cuts,
            queue: VecDeque::new(),
            chunks: VecDeque::new(),
            chunk_crc: None,
            accepted: 0,
            begun: 0,
            committed: 0,
            changes: Vec::new(),
            changes_put: 0,
            releases: Vec::new(),
            in_flight: VecDeque::new(),
            due,
            tickets: Tickets::default(),
            record: Vec::new(),
        })
    }

    pub(crate) fn accept(&mut self, writes: impl Iterator<Item = MergedWrites>) {
        self.queue.extend(writes.inspect(|writes| self.accepted += writes.count));
    }

    /// The number of the last write that was accepted.
    pub(crate) fn accepted(&self) -> u64 {
        self.accepted
    }

    /// Whether the WAL has everything that was accepted, with its commit.
    pub(crate) fn is_fed(&self) -> bool {
        self.queue.is_empty() && self.between_commits().is_some()
    }

    /// Whether everything that was accepted is durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_fed() && self.in_flight.is_empty()
    }

    pub(crate) fn has_releases(&self) -> bool {
        !self.due.is_empty() || self.journal_due < self.journal_durable
    }

    /// Whether the releases are worth a place in the batch of a commit.
    pub(crate) fn has_much_to_release(&self) -> bool {
        !self.due.is_empty() || self.journal_durable - self.journal_due >= JOURNAL_RELEASED_EVERY
    }

    /// The state for a checkpoint, if it describes exactly what the WAL was given.
    pub(crate) fn between_commits(&self) -> Option<&CommittedState> {
        (self.cuts.is_empty() && self.begun == self.committed).then_some(&self.state)
    }

    /// Puts the chunks of the writes that belong to the next commit.
    pub(crate) fn put_chunks(&mut self, wal: &mut Wal) -> Result<(), Busy> {
        while let Some(&(partition, index)) = self.cuts.front() {
            let generation = wal.generation_at(partition, index).expect("a cut lies within the partition");
            wal.append_truncation(self.tickets.next(), partition, Position::new(index, generation))?;
            self.cuts.pop_front();
        }
        loop {
            while let Some((partition, index, chunk)) = self.chunks.front() {
                let crc = *self.chunk_crc.get_or_insert_with(|| checksum(chunk));
                self.tickets.append(wal, RecordKind::Data, *partition, *index, chunk, crc)?;
                self.chunk_crc = None;
                self.chunks.pop_front();
            }
            // A commit takes no more than its batch holds. The next batch then begins between two commits, where a
            // checkpoint is possible.
            let joins = |next: &mut MergedWrites| {
                self.begun == self.committed || self.changes_put == 0 && next.batch.bytes <= wal.room()
            };
            let Some(writes) = self.queue.pop_front_if(joins) else { return Ok(()) };
            self.begin(writes);
        }
    }

    fn begin(&mut self, MergedWrites { batch, count }: MergedWrites) {
        self.begun += count;
        let mut entries = batch.entries.into_iter();
        for change in &batch.changes {
            journal::encode(change, &mut self.changes);
            match self.state.table.apply(change.0, &change.1) {
                Effect::None => {}
                Effect::Released(partition, release) => self.releases.push((partition, release)),
                Effect::Placed(partition, extent) => {
                    let mut index = extent.chunk;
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
                        "the entries have the chunks that their change names"
                    );
                }
            }
        }
    }

    /// Puts the commit of the writes that were begun, after [`Self::put_chunks`] has succeeded. Returns whether there
    /// were any.
    pub(crate) fn put_commit(&mut self, wal: &mut Wal) -> Result<bool, Busy> {
        assert!(self.cuts.is_empty() && self.chunks.is_empty(), "a commit follows its chunks");
        if self.begun == self.committed {
            return Ok(false);
        }
        loop {
            let taken = journal::record(&self.changes[self.changes_put..], &mut self.record);
            let crc = checksum(&self.record);
            self.tickets.append(wal, journal::KIND, JOURNAL, self.state.record + 1, &self.record, crc)?;
            self.state.record += 1;
            self.changes_put += taken;
            if self.changes_put == self.changes.len() {
                break;
            }
        }
        self.changes.clear();
        self.changes.shrink_to(self.chunk_bytes);
        (self.committed, self.changes_put) = (self.begun, 0);
        let releases = std::mem::take(&mut self.releases);
        self.in_flight.push_back(Commit {
            batch: wal.growing_batch(),
            last_write: self.begun,
            last_record: self.state.record,
            releases,
        });
        Ok(true)
    }

    /// Puts the releases that are due, as far as the WAL takes them. `needed` has the first chunk of each partition that
    /// a read still needs.
    pub(crate) fn put_releases(&mut self, wal: &mut Wal, needed: &BTreeMap<PartitionId, u64>) {
        if !self.cuts.is_empty() {
            return;
        }
        // An opening replays the journal from the checkpoint on, released or not. Nothing else reads it.
        if self.journal_due < self.journal_durable {
            self.journal_due = self.journal_durable;
            self.due.insert(JOURNAL, Release::Below(self.journal_due + 1));
        }
        self.due.retain(|&partition, release| match *release {
            _ if needed.get(&partition).is_some_and(|chunk| Release::Below(*chunk) < *release) => true,
            Release::Below(chunk) if chunk <= wal.low_water(partition).0.max(1) => false,
            Release::Below(chunk) => {
                wal.append_low_water(self.tickets.next(), partition, Index(chunk)).is_err()
            }
            Release::All => wal.append_forget(partition).is_err(),
        });
    }

    /// Returns the number of the last durable write, if it has risen.
    pub(crate) fn take_durable(&mut self, wal: &Wal) -> Option<u64> {
        let mut last = None;
        while let Some(commit) = self.in_flight.pop_front_if(|commit| commit.batch <= wal.durable_batch()) {
            // Of two releases of one partition, the later one is the greater.
            self.due.extend(commit.releases);
            self.journal_durable = commit.last_record;
            last = Some(commit.last_write);
        }
        last
    }
}

/// The rising tickets that the WAL asks for. Durability is told by its batches instead.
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
        // The WAL knows a record by index and generation. An opening may cut an index off, and gives it again in a new
        // epoch.
        let (generation, prev_generation) = (Generation(wal.epoch()), wal.last(partition).generation);
        if prev_generation < generation && wal.hard_state(partition).0 < generation {
            wal.append_hard_state(self.next(), partition, generation, None)?;
        }
        let header = RecordHeader {
            index: Index(index),
            generation,
            prev_generation,
            offset: Offset(if kind == RecordKind::Data { index - 1 } else { 0 }),
            payload_len: payload.len() as u32, // at most a chunk
            payload_crc,
            ..RecordHeader::new(kind, partition)
        };
        wal.append_entry(self.next(), &header, payload)
    }
}
