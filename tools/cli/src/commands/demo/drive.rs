//! The demo under open-loop load.

use super::check::DemoLog;
use super::ledger::{Findings, Ledger, Outcome as Ending, number_of, payload};
use super::report::{Kill, Outcome, ReplicaCopy};
use super::writers::Writers;
use super::{Args, ProgressPrinter};
use crate::failure::Failure;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_launcher::LocalCluster;
use tidelog_runner::Mark;
use tidelog_runner::clock::{self, Moment};
use tidelog_runner::load::Measurements;

/// The most records in flight. Records beyond that are not sent, and count as refused.
const IN_FLIGHT_MAX: usize = 1 << 16;
/// How long the killed node stays down.
const DOWN: Duration = Duration::from_secs(2);

/// The load generator, with its records in flight and the outcomes so far.
pub(super) struct Load {
    begun: Moment,
    interval: Duration,
    writers: Writers,
    payload_bytes: usize,
    /// Records offered so far.
    next: u64,
    /// When each record in flight was due.
    due: BTreeMap<u64, Duration>,
    pub(super) ledger: Ledger,
    pub(super) measured: Measurements,
    pub(super) marks: Vec<Mark>,
    second: SecondCounts,
}

/// The counts for one second's progress line.
#[derive(Default)]
struct SecondCounts {
    number: u64,
    acked: u64,
    unknown: u64,
    refused: u64,
    micros: Vec<u64>,
    note: Option<String>,
}

pub(super) fn run(
    args: &Args,
    rate: u64,
    subject: &DemoLog,
    cluster: &mut LocalCluster,
    talk: &ProgressPrinter,
) -> Result<Outcome, Failure> {
    let partitions = subject.partitions();
    let leaders = subject.leaders(cluster)?;
    talk.say(format!("leaders by partition: {leaders:?}"));
    talk.say(format!(
        "load: {rate} records/s of {} bytes for {} s, open loop\n",
        args.payload.max(super::ledger::PAYLOAD_BYTES_MIN as u64),
        args.seconds
    ));

    let run = Duration::from_secs(args.seconds);
    let mut load = Load::begin(rate, Writers::open(&subject.log)?, args.payload as usize, run);
    let begun = load.begun;
    let mut kill = None;
    if !args.no_kill && args.nodes >= 3 {
        load.until(run / 2, talk);
        // Leadership may have moved since the start.
        let leaders = subject.leaders(cluster)?;
        let node = leaders.get(&0).copied().ok_or_else(|| Failure::failed("partition 0 has no leader"))?;
        let at = clock::now().since(begun);
        cluster.take(node).kill();
        load.second.note = Some(format!("node {node}, the leader of partition 0, killed"));
        let led = leaders.iter().filter(|(_, n)| **n == node).map(|(p, _)| *p).collect();
        load.until((at + DOWN).min(run), talk);
        let restarted = clock::now();
        cluster.spawn(node).map_err(Failure::failed)?;
        load.second.note = Some(format!("node {node} started again"));
        load.mark(format!("node {node} started again"));
        let mut restart_ms = None;
        while clock::now().since(begun) < run || restart_ms.is_none() {
            if restart_ms.is_none() && cluster.is_ready(node, Duration::ZERO).map_err(Failure::failed)? {
                restart_ms = Some(millis(clock::now().since(restarted)));
            }
            let step = clock::now().since(begun) + Duration::from_millis(20);
            if step < run {
                load.until(step, talk);
            } else {
                load.until(run, talk);
                super::pause(Duration::from_millis(5));
            }
            if clock::now().since(restarted) > Duration::from_secs(120) {
                break;
            }
        }
        kill = Some(Kill { node, partitions: led, at_ms: millis(at), fail_over_ms: None, restart_ms });
    }
    load.until(run, talk);
    load.end(talk);

    let (mut from, mut to) = (Duration::MAX, Duration::MAX);
    if let Some(kill) = &mut kill {
        let at = Duration::from_millis(kill.at_ms);
        let back: Option<Vec<Duration>> =
            kill.partitions.iter().map(|p| load.ledger.first_ack_after(*p, at)).collect();
        let end = back.and_then(|times| times.into_iter().max());
        kill.fail_over_ms = end.map(|end| millis(end.saturating_sub(at)));
        // Records in flight at the kill belong to the fail-over, too.
        (from, to) = (at.saturating_sub(Duration::from_millis(100)), end.unwrap_or(Duration::MAX));
    }
    let (sent, acked) = load.ledger.outside(from, to);

    talk.say("\nreading every node back");
    let ledger = &load.ledger;
    let (mut copies, all) = (Vec::new(), Vec::from_iter(0..partitions));
    for node in cluster.nodes() {
        copies.push(read_back(subject, cluster, node, &all, ledger)?);
    }
    cluster.stop().map_err(Failure::failed)?;
    for node in cluster.nodes() {
        let mut findings = Findings::default();
        let mut logs = subject.read_files(cluster, node, talk, number_of)?;
        for partition in 0..partitions {
            findings.add(&ledger.compare(partition, logs.remove(&partition).into_iter().flatten()));
        }
        copies.push(ReplicaCopy { node, source: "files", findings, sha256: None });
    }
    Ok(Outcome {
        acked_outside_fail_over_percent: 100.0 * acked as f64 / sent.max(1) as f64,
        kill,
        copies,
        input_sha256: None,
        measured: load.measured,
        marks: load.marks,
    })
}

/// Reads the replicas of a node, and compares them with the acknowledged records.
pub(super) fn read_back(
    subject: &DemoLog,
    cluster: &LocalCluster,
    node: u64,
    partitions: &[u64],
    ledger: &Ledger,
) -> Result<ReplicaCopy, Failure> {
    subject.wait_for(cluster, (node, partitions), "acknowledged records", |number, p| {
        p.end.get() >= ledger.acked_end(number)
    })?;
    let mut findings = Findings::default();
    for &partition in partitions {
        let mut log = Vec::new();
        subject.read_node(node, partition, |record| {
            log.push((record.offset.get(), number_of(&record.payload)))
        })?;
        findings.add(&ledger.compare(partition, log.into_iter()));
    }
    Ok(ReplicaCopy { node, source: "node", findings, sha256: None })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl Load {
    /// Starts a load of `rate` records a second. `run` is its expected duration.
    pub(super) fn begin(rate: u64, writers: Writers, payload_bytes: usize, run: Duration) -> Load {
        let begun = clock::now();
        let mut measured = Measurements::new(run);
        measured.latencies.begin(begun, clock::wall());
        Load {
            begun,
            interval: Duration::from_secs(1) / u32::try_from(rate).unwrap_or(u32::MAX),
            writers,
            payload_bytes,
            next: 0,
            due: BTreeMap::new(),
            ledger: Ledger::default(),
            measured,
            marks: Vec::new(),
            second: SecondCounts::default(),
        }
    }

    /// Runs the load for a further `time`.
    pub(super) fn go_on(&mut self, time: Duration, talk: &ProgressPrinter) {
        self.until(clock::now().since(self.begun) + time, talk);
    }

    /// Returns the time since the load began.
    pub(super) fn time(&self) -> Duration {
        clock::now().since(self.begun)
    }

    /// Marks this moment on the timeline.
    pub(super) fn mark(&mut self, label: String) {
        self.marks.push(Mark { at_s: self.time().as_secs_f64(), label });
    }

    /// Waits for the records in flight, and completes the measurements.
    pub(super) fn end(&mut self, talk: &ProgressPrinter) {
        while self.writers.in_flight() > 0 {
            self.take(Duration::from_millis(100));
            self.tell(talk);
        }
        let (now, measured) = (clock::now(), &mut self.measured);
        measured.latencies.end(now);
        measured.usage.elapsed = now.since(self.begun);
        (measured.due, measured.acked) = (self.next, self.ledger.acked());
        measured.errors.unknown = self.ledger.count(|ending| *ending == Ending::Unknown);
        measured.errors.refused = self.ledger.count(|ending| *ending == Ending::Refused);
    }

    /// Offers due records and takes results, until the load's time reaches `end`.
    fn until(&mut self, end: Duration, talk: &ProgressPrinter) {
        loop {
            let now = clock::now().since(self.begun);
            loop {
                let due = self.interval * u32::try_from(self.next).unwrap_or(u32::MAX);
                if due > now || due >= end {
                    break;
                }
                self.offer(due);
            }
            if now >= end {
                return;
            }
            let next_due = self.interval * u32::try_from(self.next).unwrap_or(u32::MAX);
            let wait = next_due.min(end).saturating_sub(now).max(Duration::from_micros(200));
            self.take(wait);
            self.tell(talk);
        }
    }

    fn offer(&mut self, due: Duration) {
        let number = self.next;
        self.next += 1;
        let partition = number % self.writers.partitions();
        let payload = payload(number, self.payload_bytes);
        if self.due.len() < IN_FLIGHT_MAX && self.writers.send(partition, number, payload.into()).is_ok() {
            self.due.insert(number, due);
        } else {
            self.second.refused += 1;
            self.ledger.record(number, partition, due, Ending::Refused);
        }
    }

    /// Takes results. Waits up to `wait` for the first one.
    fn take(&mut self, wait: Duration) {
        let ended = self.writers.wait(wait);
        let now = clock::now();
        let at = now.since(self.begun);
        for (number, outcome) in ended {
            let Some(due) = self.due.remove(&number) else { continue };
            let ending = match outcome {
                Ok(offset) => {
                    self.second.acked += 1;
                    let took = at.saturating_sub(due);
                    self.second.micros.push(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
                    self.measured.latencies.record(
                        now,
                        u64::try_from(took.as_nanos()).unwrap_or(u64::MAX),
                        1,
                    );
                    Ending::Acked { offset: offset.get(), at }
                }
                Err(error) if error.outcome() == tidelog::Outcome::Unknown => {
                    self.second.unknown += 1;
                    Ending::Unknown
                }
                Err(_) => {
                    self.second.refused += 1;
                    Ending::Refused
                }
            };
            self.ledger.record(number, number % self.writers.partitions(), due, ending);
        }
    }

    /// Prints a progress line at the end of each second.
    fn tell(&mut self, talk: &ProgressPrinter) {
        let in_flight = self.due.len();
        let second = clock::now().since(self.begun).as_secs();
        if second <= self.second.number {
            return;
        }
        let mut done = std::mem::take(&mut self.second);
        self.second.number = second;
        done.micros.sort_unstable();
        let at = |part: usize| {
            done.micros.get(done.micros.len() * part / 100).map_or(0.0, |us| *us as f64 / 1000.0)
        };
        talk.say(format!(
            "{second:>4} s  acknowledged {:>6}  unknown {:>5}  refused {:>5}  in flight {in_flight:>5}  p50 {:>8.2} ms  p99 {:>8.2} ms{}",
            done.acked,
            done.unknown,
            done.refused,
            at(50),
            at(99),
            done.note.map(|n| format!("  <- {n}")).unwrap_or_default()
        ));
    }
}
