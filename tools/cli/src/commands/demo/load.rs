//! Runs the demo under an open-loop load: sends records at a fixed rate without waiting for responses, kills and
//! restarts a leader, and then checks every replica against the ledger (the clients' own record of each request and its
//! outcome).

use super::check::DemoLog;
use super::disk_hang::{self, DiskHang};
use super::ledger::{Findings, Ledger, Outcome as RequestOutcome, payload, request_number};
use super::report::{Kill, Outcome, ReplicaCopy};
use super::writers::Writers;
use super::{Args, ProgressPrinter};
use crate::failure::Failure;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tidelog_launcher::LocalCluster;
use tidelog_runner::TimelineMark;
use tidelog_runner::clock::{self, Moment};
use tidelog_runner::load::Measurements;

/// The maximum number of records in flight. Further records are not sent, and count as rejected.
const IN_FLIGHT_MAX: usize = 1 << 16;
/// How long the killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(2);

/// The load generator, with its records in flight and the outcomes so far.
struct Load {
    started_at: Moment,
    /// The time between two records.
    interval: Duration,
    writers: Writers,
    payload_bytes: usize,
    /// The number of records offered so far, which is also the number of the next record.
    next_number: u64,
    /// The scheduled send time of each record in flight, measured from `started_at`, by record number.
    in_flight: BTreeMap<u64, Duration>,
    ledger: Ledger,
    measurements: Measurements,
    /// The events to show on the report's timeline.
    marks: Vec<TimelineMark>,
    current_second: SecondCounts,
}

/// The counters for the progress line of one second.
#[derive(Default)]
struct SecondCounts {
    second: u64,
    acked: u64,
    unknown: u64,
    rejected: u64,
    latencies_us: Vec<u64>,
    /// An event in this second, which is printed at the end of the line.
    note: Option<String>,
}

/// Runs the load with one failover, and then checks each node's copy, first through the running node and then in its
/// WAL files.
pub(super) fn run(
    args: &Args,
    demo_log: &DemoLog,
    cluster: &mut LocalCluster,
    progress: &ProgressPrinter,
) -> Result<Outcome, Failure> {
    let partition_count = demo_log.partition_count();
    let leaders = demo_log.leaders(cluster)?;
    progress.println(format!("leaders by partition: {leaders:?}"));
    progress.println(format!(
        "load: {} records/s of {} bytes for {} s, open loop\n",
        args.rate,
        args.payload.max(super::ledger::PAYLOAD_BYTES_MIN as u64),
        args.seconds
    ));

    let duration = Duration::from_secs(args.seconds);
    let mut load = Load::begin(args.rate, Writers::open(&demo_log.log)?, args.payload as usize, duration);
    let mut hang = None;
    if args.hang_disk {
        load.run_until(duration / 4, progress);
        let (node, partitions) = first_leader(demo_log, cluster)?;
        hang = Some((node, partitions, load.run_with_hung_disk(cluster, node, duration / 8, progress)?));
    }
    let mut kill = None;
    // With fewer than three nodes, no quorum would survive the kill.
    if !args.no_kill && args.nodes >= 3 {
        load.run_until(duration / 2, progress);
        let (node, partitions) = first_leader(demo_log, cluster)?;
        kill = Some(load.run_with_kill(cluster, node, partitions, duration, progress)?);
    }
    load.run_until(duration, progress);
    load.end(progress);

    let mut failover_start = Duration::MAX;
    let mut failover_end = Duration::MAX;
    if let Some(kill) = &mut kill {
        let killed_at = Duration::from_millis(kill.at_ms);
        let first_acks: Option<Vec<Duration>> = kill
            .partitions
            .iter()
            .map(|partition| load.ledger.first_ack_after(*partition, killed_at))
            .collect();
        // The failover ends when each partition that the killed node led has acknowledged a new record.
        let recovered_at = first_acks.and_then(|times| times.into_iter().max());
        kill.failover_ms = recovered_at.map(|recovered_at| millis(recovered_at.saturating_sub(killed_at)));
        // Records that were in flight at the time of the kill also count towards the failover.
        (failover_start, failover_end) =
            (killed_at.saturating_sub(Duration::from_millis(100)), recovered_at.unwrap_or(Duration::MAX));
    }
    let (sent, acked) = load.ledger.count_outside(failover_start, failover_end);

    progress.println("\nreading the records back from every node");
    let ledger = &load.ledger;
    let mut copies = Vec::new();
    let all_partitions = Vec::from_iter(0..partition_count);
    for node in cluster.nodes() {
        copies.push(read_back(demo_log, cluster, node, &all_partitions, ledger)?);
    }
    cluster.stop().map_err(Failure::failed)?;
    for node in cluster.nodes() {
        let mut findings = Findings::default();
        let mut logs = demo_log.read_files(cluster, node, progress, request_number)?;
        for partition in 0..partition_count {
            findings.add(&ledger.compare(partition, logs.remove(&partition).into_iter().flatten()));
        }
        copies.push(ReplicaCopy { node, source: "files", findings });
    }
    Ok(Outcome {
        acked_outside_failover_percent: 100.0 * acked as f64 / sent.max(1) as f64,
        kill,
        disk_hang: hang.map(|(node, partitions, period)| DiskHang::new(node, partitions, &period, ledger)),
        copies,
        measurements: load.measurements,
        marks: load.marks,
    })
}

/// Returns the node that leads partition 0 now, and all partitions that it leads.
fn first_leader(demo_log: &DemoLog, cluster: &LocalCluster) -> Result<(u64, Vec<u64>), Failure> {
    let leaders = demo_log.leaders(cluster)?;
    let node = leaders.get(&0).copied().ok_or_else(|| Failure::failed("partition 0 has no leader"))?;
    Ok((
        node,
        leaders.iter().filter(|(_, leader)| **leader == node).map(|(partition, _)| *partition).collect(),
    ))
}

/// Reads the replicas of a node, and compares them with the acknowledged records.
fn read_back(
    demo_log: &DemoLog,
    cluster: &LocalCluster,
    node: u64,
    partitions: &[u64],
    ledger: &Ledger,
) -> Result<ReplicaCopy, Failure> {
    demo_log.wait_for(cluster, (node, partitions), "acknowledged records", |number, replica| {
        replica.end.get() >= ledger.acked_end(number)
    })?;
    let mut findings = Findings::default();
    for &partition in partitions {
        let mut log = Vec::new();
        demo_log.read_node(node, partition, |record| {
            log.push((record.offset.get(), request_number(&record.payload)))
        })?;
        findings.add(&ledger.compare(partition, log.into_iter()));
    }
    Ok(ReplicaCopy { node, source: "node", findings })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Load {
    /// Starts a load of `rate` records per second. `duration` is how long the load is expected to run.
    fn begin(rate: u64, writers: Writers, payload_bytes: usize, duration: Duration) -> Load {
        let started_at = clock::now();
        let mut measurements = Measurements::new(duration);
        measurements.latencies.begin(started_at, clock::wall());
        Load {
            started_at,
            interval: Duration::from_secs(1) / u32::try_from(rate).unwrap_or(u32::MAX),
            writers,
            payload_bytes,
            next_number: 0,
            in_flight: BTreeMap::new(),
            ledger: Ledger::default(),
            measurements,
            marks: Vec::new(),
            current_second: SecondCounts::default(),
        }
    }

    /// Runs the load for a further `duration`.
    fn run_for(&mut self, duration: Duration, progress: &ProgressPrinter) {
        self.run_until(clock::now().since(self.started_at) + duration, progress);
    }

    /// Runs the load for a further `duration`, while the disk of `node` hangs. Returns the period of the hang.
    fn run_with_hung_disk(
        &mut self,
        cluster: &mut LocalCluster,
        node: u64,
        duration: Duration,
        progress: &ProgressPrinter,
    ) -> Result<Range<Duration>, Failure> {
        let mut set_hung = |load: &mut Load, is_hung, event: &str| {
            disk_hang::set_hung(cluster, node, is_hung)?;
            let label = format!("disk of node {node} {event}");
            load.current_second.note = Some(label.clone());
            load.mark(label);
            Ok::<_, Failure>(load.elapsed())
        };
        let hung_at = set_hung(self, true, "(leader) hangs, simulated")?;
        self.run_for(duration, progress);
        Ok(hung_at..set_hung(self, false, "works again")?)
    }

    /// Kills `node`, which leads `partitions`, restarts it after [`DOWNTIME`], and runs the load until `duration` after
    /// its start. The failover time of the result is not set yet.
    fn run_with_kill(
        &mut self,
        cluster: &mut LocalCluster,
        node: u64,
        partitions: Vec<u64>,
        duration: Duration,
        progress: &ProgressPrinter,
    ) -> Result<Kill, Failure> {
        let killed_at = self.elapsed();
        cluster.take(node).kill();
        self.current_second.note = Some(format!("node {node}, the leader of partition 0, killed"));
        self.run_until((killed_at + DOWNTIME).min(duration), progress);
        let restarted_at = clock::now();
        cluster.spawn(node).map_err(Failure::failed)?;
        self.current_second.note = Some(format!("node {node} restarted"));
        self.mark(format!("node {node} restarted"));
        let mut restart_ms = None;
        // Continue the load in short steps, to notice when the restarted node becomes ready. If the load ends first,
        // keep waiting for the node, for up to two minutes after its restart.
        while self.elapsed() < duration || restart_ms.is_none() {
            if restart_ms.is_none() && cluster.is_ready(node, Duration::ZERO).map_err(Failure::failed)? {
                restart_ms = Some(millis(clock::now().since(restarted_at)));
            }
            let step_end = self.elapsed() + Duration::from_millis(20);
            if step_end < duration {
                self.run_until(step_end, progress);
            } else {
                self.run_until(duration, progress);
                super::pause(Duration::from_millis(5));
            }
            if clock::now().since(restarted_at) > Duration::from_secs(120) {
                break;
            }
        }
        Ok(Kill { node, partitions, at_ms: millis(killed_at), failover_ms: None, restart_ms })
    }

    /// Returns the time since the load started.
    fn elapsed(&self) -> Duration {
        clock::now().since(self.started_at)
    }

    /// Adds a labelled marker to the timeline at the current time.
    fn mark(&mut self, label: String) {
        self.marks.push(TimelineMark { at_s: self.elapsed().as_secs_f64(), label });
    }

    /// Waits for the records in flight, and completes the measurements.
    fn end(&mut self, progress: &ProgressPrinter) {
        while self.writers.in_flight() > 0 {
            self.collect_results(Duration::from_millis(100));
            self.print_progress(progress);
        }
        let now = clock::now();
        let measurements = &mut self.measurements;
        measurements.latencies.end(now);
        measurements.usage.elapsed = now.since(self.started_at);
        (measurements.due, measurements.acked) = (self.next_number, self.ledger.acked());
        measurements.errors.unknown = self.ledger.count(|outcome| *outcome == RequestOutcome::Unknown);
        measurements.errors.rejected = self.ledger.count(|outcome| *outcome == RequestOutcome::Rejected);
    }

    /// Sends records at their scheduled times and collects their results, until the elapsed time reaches `end`.
    fn run_until(&mut self, end: Duration, progress: &ProgressPrinter) {
        loop {
            let now = clock::now().since(self.started_at);
            loop {
                let scheduled_at = self.interval * u32::try_from(self.next_number).unwrap_or(u32::MAX);
                if scheduled_at > now || scheduled_at >= end {
                    break;
                }
                self.offer(scheduled_at);
            }
            if now >= end {
                return;
            }
            let next_scheduled_at = self.interval * u32::try_from(self.next_number).unwrap_or(u32::MAX);
            let wait = next_scheduled_at.min(end).saturating_sub(now).max(Duration::from_micros(200));
            self.collect_results(wait);
            self.print_progress(progress);
        }
    }

    /// Sends the next record, whose latency counts from `scheduled_at`. Records go to the partitions round-robin.
    fn offer(&mut self, scheduled_at: Duration) {
        let number = self.next_number;
        self.next_number += 1;
        let partition = number % self.writers.partition_count();
        let payload = payload(number, self.payload_bytes);
        if self.in_flight.len() < IN_FLIGHT_MAX
            && self.writers.send(partition, number, payload.into()).is_ok()
        {
            self.in_flight.insert(number, scheduled_at);
        } else {
            self.current_second.rejected += 1;
            self.ledger.record(number, partition, scheduled_at, RequestOutcome::Rejected);
        }
    }

    /// Collects the results of completed appends, waiting up to `timeout` for the first one.
    fn collect_results(&mut self, timeout: Duration) {
        let completed = self.writers.wait(timeout);
        let now = clock::now();
        let elapsed = now.since(self.started_at);
        for (number, result) in completed {
            let Some(scheduled_at) = self.in_flight.remove(&number) else { continue };
            let outcome = match result {
                Ok(offset) => {
                    self.current_second.acked += 1;
                    let latency = elapsed.saturating_sub(scheduled_at);
                    self.current_second
                        .latencies_us
                        .push(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
                    self.measurements.latencies.record(
                        now,
                        u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX),
                        /* count */ 1,
                    );
                    RequestOutcome::Acked { offset: offset.get(), acked_at: elapsed }
                }
                Err(error) if error.outcome() == tidelog::Outcome::Unknown => {
                    self.current_second.unknown += 1;
                    RequestOutcome::Unknown
                }
                Err(_) => {
                    self.current_second.rejected += 1;
                    RequestOutcome::Rejected
                }
            };
            self.ledger.record(number, number % self.writers.partition_count(), scheduled_at, outcome);
        }
    }

    /// Prints a progress line at the end of each second.
    fn print_progress(&mut self, progress: &ProgressPrinter) {
        let in_flight = self.in_flight.len();
        let second = clock::now().since(self.started_at).as_secs();
        if second <= self.current_second.second {
            return;
        }
        let mut counts = std::mem::take(&mut self.current_second);
        self.current_second.second = second;
        counts.latencies_us.sort_unstable();
        let percentile_ms = |percent: usize| {
            counts
                .latencies_us
                .get(counts.latencies_us.len() * percent / 100)
                .map_or(0.0, |us| *us as f64 / 1000.0)
        };
        progress.println(format!(
            "{second:>4} s  acknowledged {:>6}  unknown {:>5}  rejected {:>5}  in flight {in_flight:>5}  \
             p50 {:>8.2} ms  p99 {:>8.2} ms{}",
            counts.acked,
            counts.unknown,
            counts.rejected,
            percentile_ms(50),
            percentile_ms(99),
            counts.note.map(|note| format!("  <- {note}")).unwrap_or_default()
        ));
    }
}
