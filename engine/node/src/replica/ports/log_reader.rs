//! Read access to the shard's WAL.

use crate::services::{PendingRead, ReadPurpose, ReadScheduler, WalLoad};
use tidelog_io::Io;
use tidelog_types::{Index, Lsn, Monotonic, NodeId, PartitionId};
use tidelog_wal::{Seek, Wal};

/// Reads the WAL. Every disk read is registered with the shard's [`ReadScheduler`], which limits the reads in flight
/// and later routes the completion back to the replica.
pub(crate) struct LogReader<'a> {
    io: &'a mut dyn Io,
    wal: &'a mut Wal,
    load: &'a WalLoad,
    pub(crate) scheduler: &'a mut ReadScheduler,
}

impl<'a> LogReader<'a> {
    #[inline]
    pub(crate) fn new(
        io: &'a mut dyn Io,
        wal: &'a mut Wal,
        load: &'a WalLoad,
        scheduler: &'a mut ReadScheduler,
    ) -> Self {
        LogReader { io, wal, load, scheduler }
    }

    /// The WAL, for its state and its cache of the most recent entries.
    #[inline]
    pub(crate) fn wal(&self) -> &Wal {
        self.wal
    }

    /// The current time. Unlike the shard's cached clock, it advances within an event-loop iteration.
    pub(crate) fn precise_now(&self) -> Monotonic {
        self.io.precise_now()
    }

    /// Starts a disk read of the entries `first ..= last`. Returns `false` if too many reads are in flight.
    pub(crate) fn read(
        &mut self,
        purpose: ReadPurpose,
        (first, last): (Index, Index),
        bytes_max: usize,
    ) -> bool {
        let id = purpose.partition();
        let Some(read_id) = self.scheduler.start(purpose) else { return false };
        self.wal.read(self.io, read_id, id, first, last, bytes_max);
        true
    }

    /// Starts a client's disk read, or returns the request if it must wait for other reads to complete.
    #[allow(clippy::result_large_err)] // the error hands the read back
    pub(crate) fn read_for_client(
        &mut self,
        id: PartitionId,
        request: PendingRead,
        (seek, last): (Seek, Index),
        bytes_max: usize,
    ) -> Result<(), PendingRead> {
        let read_id = self.scheduler.start_for_client(id, request)?;
        self.wal.read_at(self.io, read_id, id, seek, last, bytes_max);
        Ok(())
    }

    /// Like [`Self::read_for_client`], for the single entry at `index`.
    #[allow(clippy::result_large_err)] // the error hands the read back
    pub(crate) fn read_entry_for_client(
        &mut self,
        id: PartitionId,
        request: PendingRead,
        index: Index,
    ) -> Result<(), PendingRead> {
        let read_id = self.scheduler.start_for_client(id, request)?;
        let bytes_max = 1;
        self.wal.read(self.io, read_id, id, index, index, bytes_max);
        Ok(())
    }

    /// Starts a disk read for a lagging peer. Returns `false` if the scheduler has queued the partition for a later
    /// read instead. An `urgent` read bypasses the rate limit for catch-up reads.
    pub(crate) fn read_for_peer(
        &mut self,
        now: Monotonic,
        (id, peer): (PartitionId, NodeId),
        (first, last): (Index, Index),
        bytes_max: usize,
        urgent: bool,
    ) -> bool {
        let wal_position = || self.wal.position_of(id, first).unwrap_or(Lsn(0));
        let started =
            self.scheduler.start_for_peer(self.load, now, (id, peer), bytes_max, urgent, wal_position);
        let Some((read_id, bytes, locality)) = started else { return false };
        self.wal.read_with_locality(self.io, read_id, id, first, last, bytes, locality);
        true
    }
}
