//! Drives a WAL on a real disk without a node around it. `Driver` takes the place of the shard (the thread that owns
//! the WAL), and runs the ticks of its event loop.

use core::time::Duration;
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_runner::BenchError;
use tidelog_types::{
    EntryMeta, Generation, Index, NodeId, Offset, PartitionId, Position, RecordHeader, RecordKind,
    ReplicatedMs, Ticket,
};
use tidelog_wal::{Busy, LostEntries, Options, ReadError, ReadId, RecordRange, Replay, Stats, Wal, WalEvent};

/// The generation (Raft term) of all entries.
const GENERATION: Generation = Generation(1);
/// The maximum bytes of one read, the same as for one read request of a client.
const READ_BYTES: usize = 1 << 20;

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

fn wal_error(error: impl std::fmt::Display) -> BenchError {
    BenchError::Target(format!("the WAL: {error}"))
}

/// A WAL with its I/O backend, and blocking operations on it.
pub(super) struct Driver {
    io: Box<dyn Io>,
    options: Options,
    pub(super) wal: Wal,
    /// The most recent ticket. A ticket is the sequence number of a write, by which the WAL reports it as durable.
    last_ticket: u64,
    /// The most recent payload and its checksum, cached for reuse.
    payload: Vec<u8>,
    payload_crc: u32,
    /// The result of the current read, once it has completed.
    read_result: Option<Result<RecordRange, ReadError>>,
    /// The number of entries appended.
    pub(super) appended_entries: u64,
    /// The bytes of those entries, including their headers.
    pub(super) appended_bytes: u64,
}

impl Driver {
    pub(super) fn open(options: Options) -> Result<Driver, BenchError> {
        let open = |kind| open_back_end(kind, &IoOptions::default());
        let mut io = open(BackEnd::Uring).or_else(|_| open(BackEnd::Blocking))?;
        let (wal, ..) = Wal::open(&mut *io, options.clone(), &mut DiscardedReplay).map_err(wal_error)?;
        let (payload, payload_crc, read_result) = Default::default();
        Ok(Driver {
            io,
            options,
            wal,
            last_ticket: 0,
            payload,
            payload_crc,
            read_result,
            appended_entries: 0,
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
    fn tick(&mut self) -> Result<(), BenchError> {
        let (io, wal) = (&mut *self.io, &mut self.wal);
        // There are no replicas, so the callback has no state to save in a checkpoint.
        wal.flush_with_checkpoint(io, &mut |_, _| {});
        let (mut completions, mut events) = (Vec::new(), Vec::new());
        let deadline_max = io.clock().now.after(Duration::from_millis(100));
        io.poll(
            Wait::Until(wal.deadline().map_or(deadline_max, |deadline| deadline.min(deadline_max))),
            &mut completions,
        );
        completions.into_iter().for_each(|completion| wal.complete(io, completion, &mut events));
        wal.tick(io, &mut events);
        for event in events {
            match event {
                WalEvent::Read { result, .. } => self.read_result = Some(result),
                WalEvent::Failed { error } => return Err(wal_error(error)),
                WalEvent::Corrupt { error, .. } => return Err(wal_error(error)),
                WalEvent::Full => return Err(BenchError::Full(self.options.dir.clone())),
                WalEvent::Durable { .. } | WalEvent::SpaceAvailable => {}
            }
        }
        Ok(())
    }

    /// Retries `call`, which gets a new ticket and the cached payload, until the WAL accepts it.
    fn retry_while_busy(
        &mut self,
        call: impl Fn(&mut Wal, Ticket, &[u8]) -> Result<(), Busy>,
    ) -> Result<(), BenchError> {
        self.last_ticket += 1;
        while call(&mut self.wal, Ticket(self.last_ticket), &self.payload).is_err() {
            self.tick()?;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, partition: u64, payload_bytes: usize) -> Result<(), BenchError> {
        let (id, last_position) = (PartitionId(partition), self.wal.last(PartitionId(partition)));
        // Before its first entry, a partition needs a hard state with the entry's generation. `None` is the vote.
        if last_position == Position::ZERO {
            self.retry_while_busy(|wal, ticket, _| wal.append_hard_state(ticket, id, GENERATION, None))?;
        }
        if self.payload.len() != payload_bytes {
            self.payload = vec![b'x'; payload_bytes];
            self.payload_crc = crc32c::crc32c(&self.payload);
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
        self.appended_entries += 1;
        self.appended_bytes += header.record_bytes() as u64;
        self.retry_while_busy(|wal, ticket, payload| wal.append_entry(ticket, &header, payload))
    }

    /// Removes the entries below `first_retained`, by raising the partition's low-water mark.
    pub(super) fn trim(&mut self, partition: u64, first_retained: u64) -> Result<(), BenchError> {
        self.retry_while_busy(|wal, ticket, _| {
            wal.append_low_water(ticket, PartitionId(partition), Index(first_retained))
        })
    }

    /// Waits until everything appended so far is durable.
    pub(super) fn sync(&mut self) -> Result<(), BenchError> {
        // The growing batch is the batch that is still being filled. If it is empty, wait for its predecessor.
        let last_batch = self.wal.growing_batch() - u64::from(self.wal.growing_bytes() == 0);
        while self.wal.durable_batch() < last_batch {
            self.tick()?;
        }
        Ok(())
    }

    /// Waits until the WAL has no more work.
    pub(super) fn run_until_idle(&mut self) -> Result<(), BenchError> {
        self.tick()?;
        while self.wal.is_ready() || self.wal.deadline().is_some() || !self.wal.is_drained() {
            self.tick()?;
        }
        Ok(())
    }

    /// Reopens the WAL, as after a crash just before its next checkpoint. Returns the bytes that recovery reads: the
    /// checkpoint, the batches after it, and one segment that is searched for the checkpoint.
    pub(super) fn reopen(&mut self) -> Result<u64, BenchError> {
        let stats = self.wal.stats();
        // Write to an otherwise unused partition until the next checkpoint has been written.
        while self.wal.stats().checkpoint_written_bytes == stats.checkpoint_written_bytes {
            self.append(u64::MAX - 1, self.wal.message_bytes_max() / 2)?;
        }
        self.wal.close(&mut *self.io);
        let (wal, report, _) =
            Wal::open(&mut *self.io, self.options.clone(), &mut DiscardedReplay).map_err(wal_error)?;
        self.wal = wal;
        Ok(stats.checkpoint_bytes + report.bytes + self.options.segment_bytes)
    }

    /// Reads the entries `first ..= last`. Returns the read amplification: bytes read from disk per payload byte.
    pub(super) fn read_amplification(
        &mut self,
        partition: u64,
        first: u64,
        last: u64,
    ) -> Result<f64, BenchError> {
        // The reads of background segment rewrites do not count.
        let foreground_read_bytes = |stats: Stats| stats.disk_read_bytes - stats.rewrite_read_bytes;
        let (read_bytes_before, mut next_index, mut payload_bytes) =
            (foreground_read_bytes(self.wal.stats()), Index(first), 0);
        while next_index.0 <= last {
            self.wal.read(
                &mut *self.io,
                ReadId(0),
                PartitionId(partition),
                next_index,
                Index(last),
                READ_BYTES,
            );
            while self.read_result.is_none() {
                self.tick()?;
            }
            if let Some(range) = self.read_result.take().transpose().map_err(wal_error)? {
                let records = tidelog_types::record::records_in_buffers(&range.buffers).map_while(Result::ok);
                payload_bytes += records.map(|(header, ..)| u64::from(header.payload_len)).sum::<u64>();
                next_index = range.last.next();
            }
        }
        Ok((foreground_read_bytes(self.wal.stats()) - read_bytes_before) as f64 / payload_bytes as f64)
    }

    pub(super) fn close(mut self) {
        self.wal.close(&mut *self.io);
    }
}
