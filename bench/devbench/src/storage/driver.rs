//! Drives a WAL on a real disk with the event-loop ticks that a shard would give it.

use core::time::Duration;
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_runner::BenchError;
use tidelog_types::{
    EntryMeta, Generation, Index, NodeId, Offset, PartitionId, Position, RecordHeader, RecordKind,
    ReplicatedMs, Ticket,
};
use tidelog_wal::{Busy, LostEntries, Options, ReadError, ReadId, RecordRange, Replay, Stats, Wal, WalEvent};

const GENERATION: Generation = Generation(1);
/// Maximum bytes of one read, the same as the page size of a client's read.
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

pub(super) struct Driver {
    io: Box<dyn Io>,
    options: Options,
    pub(super) wal: Wal,
    ticket: u64,
    /// The most recent payload and its checksum, cached for reuse.
    payload: (Vec<u8>, u32),
    read_result: Option<Result<RecordRange, ReadError>>,
    /// The number of entries appended, and their bytes including headers.
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

impl Driver {
    pub(super) fn open(options: Options) -> Result<Driver, BenchError> {
        let open = |kind| open_back_end(kind, &IoOptions::default());
        let mut io = open(BackEnd::Uring).or_else(|_| open(BackEnd::Blocking))?;
        let (wal, ..) = Wal::open(&mut *io, options.clone(), &mut DiscardedReplay).map_err(wal_error)?;
        let (payload, read_result) = Default::default();
        Ok(Driver { io, options, wal, ticket: 0, payload, read_result, entries: 0, bytes: 0 })
    }

    pub(super) const fn budget(&self) -> u64 {
        self.options.interleaved_budget
    }

    fn tick(&mut self) -> Result<(), BenchError> {
        let (io, wal) = (&mut *self.io, &mut self.wal);
        wal.flush_with_checkpoint(io, &mut |_, _| {});
        let (mut completions, mut events) = (Vec::new(), Vec::new());
        let deadline_max = io.clock().now.after(Duration::from_millis(100));
        io.poll(
            Wait::Until(wal.deadline().map_or(deadline_max, |at| at.min(deadline_max))),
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

    /// Retries `call` until the WAL accepts it.
    fn retry_while_busy(
        &mut self,
        call: impl Fn(&mut Wal, Ticket, &[u8]) -> Result<(), Busy>,
    ) -> Result<(), BenchError> {
        self.ticket += 1;
        while call(&mut self.wal, Ticket(self.ticket), &self.payload.0).is_err() {
            self.tick()?;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, partition: u64, bytes: usize) -> Result<(), BenchError> {
        let (id, last) = (PartitionId(partition), self.wal.last(PartitionId(partition)));
        if last == Position::ZERO {
            self.retry_while_busy(|wal, ticket, _| wal.append_hard_state(ticket, id, GENERATION, None))?;
        }
        if self.payload.0.len() != bytes {
            self.payload.0 = vec![b'x'; bytes];
            self.payload.1 = crc32c::crc32c(&self.payload.0);
        }
        let header = RecordHeader {
            index: last.index.next(),
            generation: GENERATION,
            prev_generation: last.generation,
            offset: Offset(last.index.0),
            timestamp: ReplicatedMs(self.io.clock().wall.get()),
            payload_len: bytes as u32,
            payload_crc: self.payload.1,
            ..RecordHeader::new(RecordKind::Data, id)
        };
        (self.entries, self.bytes) = (self.entries + 1, self.bytes + header.record_bytes() as u64);
        self.retry_while_busy(|wal, ticket, payload| wal.append_entry(ticket, &header, payload))
    }

    pub(super) fn trim(&mut self, partition: u64, first: u64) -> Result<(), BenchError> {
        self.retry_while_busy(|wal, ticket, _| {
            wal.append_low_water(ticket, PartitionId(partition), Index(first))
        })
    }

    /// Waits until everything appended so far is durable.
    pub(super) fn sync(&mut self) -> Result<(), BenchError> {
        let batch = self.wal.growing_batch() - u64::from(self.wal.growing_bytes() == 0);
        while self.wal.durable_batch() < batch {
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
        let foreground_read_bytes = |stats: Stats| stats.disk_read_bytes - stats.rewrite_read_bytes;
        let (before, mut next, mut payload_bytes) =
            (foreground_read_bytes(self.wal.stats()), Index(first), 0);
        while next.0 <= last {
            self.wal.read(&mut *self.io, ReadId(0), PartitionId(partition), next, Index(last), READ_BYTES);
            while self.read_result.is_none() {
                self.tick()?;
            }
            if let Some(range) = self.read_result.take().transpose().map_err(wal_error)? {
                let records = tidelog_types::record::records_in_buffers(&range.buffers).map_while(Result::ok);
                payload_bytes += records.map(|(header, ..)| u64::from(header.payload_len)).sum::<u64>();
                next = range.last.next();
            }
        }
        Ok((foreground_read_bytes(self.wal.stats()) - before) as f64 / payload_bytes as f64)
    }

    pub(super) fn close(mut self) {
        self.wal.close(&mut *self.io);
    }
}
