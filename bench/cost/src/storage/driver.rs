//! Drives a WAL on a real disk without a node around it. `Driver` takes the place of the shard, and runs the ticks of
//! its event loop.

use crate::Result;
use core::time::Duration;
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_types::{
    EntryMeta, Generation, Index, NodeId, Offset, PartitionId, Position, RecordHeader, RecordKind,
    ReplicatedMs, Ticket,
};
use tidelog_wal::{Busy, LostEntries, Options, Replay, Wal, WalEvent};

/// The generation of all entries.
const GENERATION: Generation = Generation(1);

/// Ignores all replayed records, because the measurements do not need them.
struct DiscardedReplay;

impl Replay for DiscardedReplay {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, _: PartitionId, _: Position) {}
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn corrupt(&mut self, _: PartitionId, _: LostEntries) {}
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

/// A WAL with its I/O backend, and blocking operations on it.
pub(super) struct Driver {
    io: Box<dyn Io>,
    options: Options,
    pub(super) wal: Wal,
    /// The most recent ticket.
    last_ticket: u64,
    /// The most recent payload and its checksum, cached for reuse.
    payload: Vec<u8>,
    payload_crc: u32,
    /// The bytes of the appended entries, including their headers.
    pub(super) appended_bytes: u64,
}

impl Driver {
    pub(super) fn open(options: Options) -> Result<Driver> {
        let open = |kind| open_back_end(kind, &IoOptions::default());
        let mut io = open(BackEnd::Uring).or_else(|_| open(BackEnd::Blocking))?;
        let (wal, ..) = Wal::open(&mut *io, options.clone(), &mut DiscardedReplay)?;
        Ok(Driver {
            io,
            options,
            wal,
            last_ticket: 0,
            payload: Vec::new(),
            payload_crc: 0,
            appended_bytes: 0,
        })
    }

    /// Returns the bytes of segments with interleaved partitions that the WAL keeps before it rewrites them, sorted by
    /// partition.
    pub(super) const fn budget(&self) -> u64 {
        self.options.interleaved_budget
    }

    /// Runs one event-loop iteration: submits the pending batch, waits for I/O for at most 100 ms, and handles the
    /// WAL's events.
    fn tick(&mut self) -> Result<()> {
        let io = &mut *self.io;
        let wal = &mut self.wal;
        // There are no replicas, so the callback has no state to save in a checkpoint.
        wal.flush_with_checkpoint(io, &mut |_, _| {});
        let mut completions = Vec::new();
        let mut events = Vec::new();
        let deadline_max = io.clock().now.after(Duration::from_millis(100));
        io.poll(
            Wait::Until(wal.deadline().map_or(deadline_max, |deadline| deadline.min(deadline_max))),
            &mut completions,
        );
        completions.into_iter().for_each(|completion| wal.complete(io, completion, &mut events));
        wal.tick(io, &mut events);
        for event in events {
            match event {
                WalEvent::Failed { error } => return Err(format!("the WAL has failed: {error}").into()),
                WalEvent::Corrupt { error, .. } => return Err(format!("the WAL is corrupt: {error}").into()),
                WalEvent::Full => {
                    return Err(format!("the disk of {} is full", self.options.dir.display()).into());
                }
                WalEvent::Read { .. } | WalEvent::Durable { .. } | WalEvent::SpaceAvailable => {}
            }
        }
        Ok(())
    }

    /// Retries `call`, which gets a new ticket and the cached payload, until the WAL accepts it.
    fn retry_while_busy(
        &mut self,
        call: impl Fn(&mut Wal, Ticket, &[u8]) -> core::result::Result<(), Busy>,
    ) -> Result<()> {
        self.last_ticket += 1;
        while call(&mut self.wal, Ticket(self.last_ticket), &self.payload).is_err() {
            self.tick()?;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, partition: u64, payload_bytes: usize) -> Result<()> {
        let id = PartitionId(partition);
        let last_position = self.wal.last(PartitionId(partition));
        // Before its first entry, a partition needs a hard state with the entry's generation. `None` is the vote.
        if last_position == Position::ZERO {
            self.retry_while_busy(|wal, ticket, _| wal.append_hard_state(ticket, id, GENERATION, None))?;
        }
        if self.payload.len() != payload_bytes {
            self.payload = vec![b'x'; payload_bytes];
            self.payload_crc = tidelog_types::checksum(&self.payload);
        }
        let header = RecordHeader {
            index: last_position.index.next(),
            generation: GENERATION,
            prev_generation: last_position.generation,
            offset: Offset(last_position.index.0),
            timestamp: ReplicatedMs(self.io.clock().wall.get()),
            payload_len: payload_bytes as u32,
            payload_crc: self.payload_crc,
            ..RecordHeader::new(RecordKind::Data, id)
        };
        self.appended_bytes += header.record_bytes() as u64;
        self.retry_while_busy(|wal, ticket, payload| wal.append_entry(ticket, &header, payload))
    }

    /// Removes the entries below `first_retained`, by raising the partition's low-water mark.
    pub(super) fn trim(&mut self, partition: u64, first_retained: u64) -> Result<()> {
        self.retry_while_busy(|wal, ticket, _| {
            wal.append_low_water(ticket, PartitionId(partition), Index(first_retained))
        })
    }

    /// Waits until everything appended so far is durable.
    pub(super) fn sync(&mut self) -> Result<()> {
        // If the growing batch is empty, wait for its predecessor.
        let last_batch = self.wal.growing_batch() - u64::from(self.wal.growing_bytes() == 0);
        while self.wal.durable_batch() < last_batch {
            self.tick()?;
        }
        Ok(())
    }

    /// Waits until the WAL has no more work.
    pub(super) fn run_until_idle(&mut self) -> Result<()> {
        self.tick()?;
        while self.wal.is_ready() || self.wal.deadline().is_some() || !self.wal.is_drained() {
            self.tick()?;
        }
        Ok(())
    }

    pub(super) fn close(mut self) {
        self.wal.close(&mut *self.io);
    }
}
