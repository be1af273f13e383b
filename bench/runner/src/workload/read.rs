//! The read workload: a closed loop that either reads one record at a given consistency level or scans from disk.

use super::{check_size, fill_log, payload_generator, record_bytes};
use crate::deployment::{LogRequirements, SystemUnderTest};
use crate::error::{BenchError, cannot};
use crate::load::{self, LoadDriver, Pace};
use crate::payload::{STAMP_BYTES, Stamp};
use crate::report::{Report, Workload};
use crate::rounds::{RoundContext, Run, load_shape};
use crate::statistics::{ratio, rounded};
use crate::target::{ReadOptions, ReadsTarget, StreamsTarget};
use core::time::Duration;
use tidelog::config::Switch;
use tidelog::config::unit::{format_duration, format_size};
use tidelog::reads::Target;
use tidelog::{ConsistencyLevel, NodeId};

/// The size of one read of a scan.
const SCAN_READ_BYTES: u64 = 1 << 20;

/// The consistency level of the reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadConsistency {
    /// A read reflects every record that was acknowledged before it began.
    Linearizable,
    /// Like `Linearizable`, but relying on the leader's lease.
    Lease,
    /// A read reflects every record that was acknowledged longer ago than this duration.
    Stale(Duration),
    /// A read reflects at least the record being read, whose position token it carries.
    Session,
}

/// The options of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The consistency level of the reads.
    pub consistency: ReadConsistency,
    /// The node that serves the reads, or `None` for the leader.
    pub node: Option<NodeId>,
    /// The number of readers, each with one read in flight.
    pub readers: u32,
    /// Length of each payload.
    pub payload_bytes: usize,
    /// The payload bytes that each reader scans, in reads of 1 MiB. With `None`, all readers read the same record, so
    /// the responses come from memory and the results show the cost of the consistency level.
    pub scan_bytes: Option<u64>,
    /// Whether each reader of a scan is a [`Reader`](tidelog::reads::Reader), which reads ahead. All readers then
    /// start at the first record together, and a "read" is the consumption of 1 MiB.
    pub stream: bool,
}

impl Read {
    /// Runs the workload. Latency is measured per read, whereas the rate counts records. A scan also has the metrics
    /// `mib_per_s` (of payload) and, if the nodes' device is known, `disk_read_bytes_per_payload_byte`.
    ///
    /// # Errors
    /// If the options are out of range, the directory has too little space, or the log cannot be filled or read.
    pub fn run(&self, run: &Run<'_>) -> Result<Report, BenchError> {
        run.validate()?;
        let mut driver = self.driver()?;
        let system = run.deployment.open(LogRequirements {
            partitions: 1,
            bytes: self.log_bytes(run),
            uses_retention: false,
            has_state_machine: false,
        })?;
        let options = self.prepare_log(run, &system)?;
        let records_per_read = options.records_per_read;
        let mut target: Box<dyn load::Target> = if self.stream {
            Box::new(StreamsTarget::new(&system.cluster, options, self.readers))
        } else {
            Box::new(ReadsTarget::new(&system.cluster, options, self.readers))
        };
        let level = match self.consistency {
            ReadConsistency::Stale(max_staleness) => format!("stale {}", format_duration(max_staleness)),
            other => format!("{other:?}").to_lowercase(),
        };
        let mut parameters = vec![("consistency", level)];
        parameters.extend(self.scan_bytes.map(|bytes| ("scan", format_size(bytes))));
        parameters.extend(self.stream.then(|| ("mode", "stream".to_owned())));
        parameters.extend(self.node.map(|node| ("node", node.get().to_string())));
        let shape = load_shape(Pace::Closed { writers: self.readers }, self.payload_bytes, &parameters);
        let mut disk_read_bytes: Option<u64> = None;
        let mut report = run.measure((Workload::Read, "tidelog", shape), Some(&system), |context| {
            context.drive(&mut driver, &mut *target)?;
            // The driver counted reads, but the report counts records.
            context.measurements.acked *= records_per_read;
            if self.scan_bytes.is_some() {
                self.record_scan_metrics(context);
                if let Some(disk) = context.measurements.usage.disk {
                    *disk_read_bytes.get_or_insert(0) += disk.bytes_read;
                }
            }
            // Device writes and WAL batches are unrelated to reads, so omit them from the report.
            (context.measurements.usage.disk, context.measurements.batches) = (None, None);
            Ok(())
        })?;
        let payload_bytes = report.records as f64 * self.payload_bytes as f64;
        report.disk_read_bytes_per_payload_byte =
            disk_read_bytes.map(|bytes| rounded(ratio(bytes as f64, payload_bytes), 3));
        // The timeline counted reads, so convert it to records.
        report.timeline.iter_mut().for_each(|point| point.records_per_s *= records_per_read as f64);
        report.notes.extend(self.cache_note(run));
        let has_leases =
            run.deployment.config().is_some_and(|config| config.replication.lease_reads == Switch::On);
        if self.consistency == ReadConsistency::Lease && !has_leases {
            report.notes.push("unless replication.lease_reads is on, these reads were linearizable".into());
        }
        system.close().map(|()| report)
    }

    fn record_scan_metrics(&self, context: &mut RoundContext) {
        let usage = context.measurements.usage;
        let payload_bytes = context.measurements.acked as f64 * self.payload_bytes as f64;
        let payload_mib = payload_bytes / f64::from(1u32 << 20);
        context.record_metric("mib_per_s", ratio(payload_mib, usage.elapsed.as_secs_f64()));
        if let Some(disk) = usage.disk {
            let read_amplification = ratio(disk.bytes_read as f64, payload_bytes);
            context.record_metric("disk_read_bytes_per_payload_byte", read_amplification);
        }
    }

    /// Checks the options, and returns the load driver. Each of its "writers" is one reader here.
    pub(super) fn driver(&self) -> Result<LoadDriver, BenchError> {
        payload_generator(self.payload_bytes)?;
        self.scan_bytes.map_or(Ok(()), check_size)?;
        if self.stream && self.scan_bytes.is_none() {
            return Err(BenchError::Options("--stream requires --scan".into()));
        }
        LoadDriver::new(Pace::Closed { writers: self.readers }, STAMP_BYTES)
    }

    /// Returns the payload bytes with which to fill the log: the records to scan, followed by enough records to evict
    /// them from the cache. If the cache size is not known, it is assumed to be the size of the scan.
    fn fill_bytes(&self, run: &Run<'_>) -> u64 {
        let cache_bytes = run.deployment.config().map(|config| config.wal.cache as u64);
        self.scan_bytes.map_or(0, |bytes| bytes + cache_bytes.unwrap_or(bytes))
    }

    /// Returns the bytes that the log takes in the WAL.
    pub(super) fn log_bytes(&self, run: &Run<'_>) -> u64 {
        (self.fill_bytes(run) / self.payload_bytes as u64 + 1) * record_bytes(self.payload_bytes)
    }

    /// Returns a caveat for scans on a running cluster, whose cache size is not known.
    pub(super) fn cache_note(&self, run: &Run<'_>) -> Option<String> {
        let bytes = self.scan_bytes.filter(|_| run.deployment.config().is_none())?;
        Some(format!(
            "the scans come from the disk only if the nodes' wal.cache is at most {}",
            format_size(bytes)
        ))
    }

    /// Fills the log, and returns the parameters of the reads.
    pub(super) fn prepare_log(
        &self,
        run: &Run<'_>,
        system: &SystemUnderTest,
    ) -> Result<ReadOptions, BenchError> {
        let partition = &system.partitions[0];
        let mut payloads = payload_generator(self.payload_bytes)?;
        if self.scan_bytes.is_some() {
            fill_log(partition, &mut payloads, self.fill_bytes(run), run.progress)?;
        }
        let last_append = partition.append(payloads.generate(Stamp { writer: 0, sequence: 0 })).wait();
        let last_append = last_append.map_err(cannot("append the record for the read benchmark"))?;
        let consistency = match self.consistency {
            ReadConsistency::Linearizable => ConsistencyLevel::Linearizable,
            ReadConsistency::Lease => ConsistencyLevel::Lease,
            ReadConsistency::Stale(max_staleness) => ConsistencyLevel::Stale(max_staleness),
            ReadConsistency::Session => partition.token(&last_append).consistency(),
        };
        let node = self.node.map_or(Target::Leader, Target::Node);
        // This read waits until the node has all records, and fails if there is no such node.
        let read =
            partition.at(node.clone()).read_page(last_append.offsets, ConsistencyLevel::Linearizable).wait();
        read.map_err(cannot("read from the chosen node"))?;
        let record_bytes = record_bytes(self.payload_bytes);
        let record_count = self.scan_bytes.map_or(1, |bytes| bytes.div_ceil(self.payload_bytes as u64));
        let records_per_read = (SCAN_READ_BYTES / record_bytes).clamp(1, record_count);
        let response_bytes_max = (2 * records_per_read * record_bytes).min(SCAN_READ_BYTES) as u32;
        let range_count = record_count / records_per_read;
        Ok(ReadOptions {
            partition: partition.id(),
            node,
            consistency,
            records_per_read,
            range_count,
            response_bytes_max,
        })
    }
}
