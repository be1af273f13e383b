//! Reads in a closed loop: of one record at a level of freshness, or scans from the disk.

use super::{check_size, fill, payloads, record_bytes};
use crate::error::{BenchError, cannot};
use crate::load::{LoadDriver, Pace};
use crate::payload::{STAMP_BYTES, Stamp};
use crate::report::{Report, Workload};
use crate::rounds::{Run, shape};
use crate::site::{LogRequirements, SystemUnderTest};
use crate::target::{Reads, ReadsTarget};
use core::time::Duration;
use tidelog::config::Switch;
use tidelog::config::unit::{duration_text, size_text};
use tidelog::reads::Target;
use tidelog::{Level, NodeId};

/// The size of one read of a scan.
const PAGE_BYTES: u64 = 1 << 20;

/// How fresh the reads are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// Everything that was acknowledged before the read.
    Linearizable,
    /// Like `Linearizable`, but relying on the leader's lease.
    Lease,
    /// Everything that was acknowledged longer ago than this.
    Stale(Duration),
    /// At least the record that is read, by its token.
    Session,
}

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// How fresh the reads are.
    pub freshness: Freshness,
    /// The node that is asked, or `None` for the leader.
    pub node: Option<NodeId>,
    /// Reads in flight.
    pub readers: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The payload bytes that each reader scans, in reads of 1 MiB. With `None` all read the same record, so the
    /// answers come from memory and the figures show the cost of the level.
    pub scan_bytes: Option<u64>,
}

impl Read {
    /// Measures. A latency is that of one read, and the rate counts records.
    ///
    /// # Errors
    /// If the options are out of bounds, the directory lacks space, or the log cannot be filled or read.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.check()?;
        let mut driver = self.driver()?;
        let subject =
            run.site.open(LogRequirements { partitions: 1, bytes: self.log_bytes(run), trims: false })?;
        let (mut target, records_each) = self.target(run, &subject)?;
        let level = match self.freshness {
            Freshness::Stale(most) => format!("stale {}", duration_text(most)),
            other => format!("{other:?}").to_lowercase(),
        };
        let mut parameters = vec![("level", level)];
        parameters.extend(self.scan_bytes.map(|bytes| ("scan", size_text(bytes))));
        parameters.extend(self.node.map(|node| ("node", node.get().to_string())));
        let shape = shape(Pace::Closed { writers: self.readers }, self.payload_bytes, &parameters);
        let mut report = run.measure((Workload::Read, "tidelog", shape), Some(&subject), |span| {
            span.drive(&mut driver, &mut target)?;
            span.measured.acked *= records_each;
            // The device's writes and the batches belong to no read.
            (span.measured.usage.disk, span.measured.batches) = (None, None);
            Ok(())
        })?;
        // The timeline has counted reads.
        report.timeline.iter_mut().for_each(|point| point.records_per_s *= records_each as f64);
        report.notes.extend(self.cache_note(run));
        let has_leases = run.site.config().is_some_and(|config| config.replication.lease_reads == Switch::On);
        if self.freshness == Freshness::Lease && !has_leases {
            report.notes.push("unless replication.lease_reads is on, these reads were linearizable".into());
        }
        subject.close().map(|()| report)
    }

    /// Checks the options, and returns the driver of the readers.
    pub(super) fn driver(&self) -> Result<LoadDriver, BenchError> {
        payloads(self.payload_bytes)?;
        self.scan_bytes.map_or(Ok(()), check_size)?;
        LoadDriver::new(Pace::Closed { writers: self.readers }, STAMP_BYTES)
    }

    /// Returns the payload bytes of the log: those that are scanned, and later ones that push them out of the cache.
    fn fill_bytes(&self, run: &Run<'_>) -> u64 {
        let cache = run.site.config().map(|config| config.wal.cache as u64);
        self.scan_bytes.map_or(0, |bytes| bytes + cache.unwrap_or(bytes))
    }

    /// Returns the bytes that the log takes in the WAL.
    pub(super) fn log_bytes(&self, run: &Run<'_>) -> u64 {
        (self.fill_bytes(run) / self.payload_bytes as u64 + 1) * record_bytes(self.payload_bytes)
    }

    pub(super) fn cache_note(&self, run: &Run<'_>) -> Option<String> {
        let bytes = self.scan_bytes.filter(|_| run.site.config().is_none())?;
        Some(format!(
            "the scans come from the disk only if the nodes' wal.cache is at most {}",
            size_text(bytes)
        ))
    }

    /// Fills the log. Returns the readers, and the records of one read.
    pub(super) fn target(
        &self,
        run: &Run<'_>,
        subject: &SystemUnderTest,
    ) -> Result<(ReadsTarget, u64), BenchError> {
        let (partition, mut payloads) = (&subject.partitions[0], payloads(self.payload_bytes)?);
        if self.scan_bytes.is_some() {
            fill(partition, &mut payloads, self.fill_bytes(run), run.progress)?;
        }
        let last = partition.append(payloads.make(Stamp { writer: 0, sequence: 0 })).wait();
        let last = last.map_err(cannot("append the record that is read"))?;
        let level = match self.freshness {
            Freshness::Linearizable => Level::Linearizable,
            Freshness::Lease => Level::Lease,
            Freshness::Stale(most) => Level::Stale(most),
            Freshness::Session => partition.token(&last).level(),
        };
        let node = self.node.map_or(Target::Leader, Target::Node);
        // This read waits until the node has all records, and fails if there is no such node.
        let read = partition.at(node.clone()).read_page(last.offsets, Level::Linearizable).wait();
        read.map_err(cannot("read at the chosen node"))?;
        let record_bytes = record_bytes(self.payload_bytes);
        let records = self.scan_bytes.map_or(1, |bytes| bytes.div_ceil(self.payload_bytes as u64));
        let records_each = (PAGE_BYTES / record_bytes).clamp(1, records);
        let answer_bytes = (2 * records_each * record_bytes).min(PAGE_BYTES) as u32;
        let places = records / records_each;
        let reads = Reads { partition: partition.id(), node, level, records_each, places, answer_bytes };
        Ok((ReadsTarget::new(&subject.cluster, reads, self.readers), records_each))
    }
}
