//! Random runs of a tiered log: appends, reads, trims and retention, under faults of the nodes and of the bucket.
//!
//! `TIDELOG_TIERING_SEEDS=A..B` selects the seeds. Each run checks the invariants of
//! `docs/internals/design/tiering.md`:
//!
//! 1. Every record from the start of the log on can be read in the end, from every replica.
//! 2. No object is deleted until its records have been removed for the deletion delay.
//! 3. No read skips a record or reports it as trimmed, unless a trim or the retention has removed it.

use crate::bucket::{Fault, end_of};
use crate::harness::*;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::BTreeSet;
use tidelog::{ConsistencyLevel, Error, LogOptions, NodeId, Offset, RequestError};
use tidelog_protocol::Start;
use tidelog_types::Monotonic;

const FAULTS: [Fault; 8] = [
    Fault::None,
    Fault::Flaky,
    Fault::Flaky,
    Fault::Down,
    Fault::Slow(300),
    Fault::Full,
    Fault::CorruptsUploads,
    Fault::LosesUploads,
];
const RETENTION_SECONDS: u32 = 15;
const RETENTION_BYTES: u64 = 100 << 10;

struct Run {
    harness: Harness,
    random: Xoshiro256PlusPlus,
    node_count: u64,
    retains_by_age: bool,
    retains_by_size: bool,
    /// The highest offset to which a trim was requested.
    trimmed_to: u64,
    /// Times before which no record from an offset on was sent.
    appended_after: Vec<(u64, Monotonic)>,
    /// Times at which the log still had the record with an offset.
    starts: Vec<(Monotonic, u64)>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut one_in = |odds| random.next_u64().is_multiple_of(odds);
        let (node_count, retains_by_age, retains_by_size) =
            (if one_in(4) { 1 } else { 3 }, one_in(4), one_in(4));
        let mut options = match one_in(3) {
            true => LogOptions::until_trimmed().local_retention_age(SECOND),
            false => LogOptions::until_trimmed().local_retention_bytes(if one_in(2) { 0 } else { 8 << 10 }),
        };
        if retains_by_age {
            options = options.retention_age(RETENTION_SECONDS * SECOND);
        }
        if retains_by_size {
            options = options.retention_bytes(RETENTION_BYTES);
        }
        let harness = Harness::new(seed, node_count, options);
        let (trimmed_to, appended_after, starts) = Default::default();
        Run {
            harness,
            random,
            node_count,
            retains_by_age,
            retains_by_size,
            trimmed_to,
            appended_after,
            starts,
        }
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random.next_u64() % limit.max(1)
    }

    /// An attempt with an unknown outcome may have stored the next records, so only the first attempt counts.
    fn note_append(&mut self) {
        if self.appended_after.last().is_none_or(|(offset, _)| *offset < self.harness.end) {
            self.appended_after.push((self.harness.end, self.harness.now()));
        }
    }

    /// Asserts that a trim or the retention may have removed all records before `start`.
    #[track_caller]
    fn check_removed(&self, start: u64) {
        if start <= self.trimmed_to {
            return;
        }
        let sent_after =
            self.appended_after.iter().rfind(|(offset, _)| *offset < start).map(|(_, time)| *time);
        let is_old =
            sent_after.is_some_and(|time| self.harness.now().since(time) >= (RETENTION_SECONDS - 1) * SECOND);
        // An entry has a header and padding, and an append with an unknown outcome may have added a batch.
        let later_bytes =
            (start..self.harness.end + 8).map(|offset| payload(offset).len() as u64 + 80).sum::<u64>();
        let has_expired =
            self.retains_by_age && is_old || self.retains_by_size && later_bytes >= RETENTION_BYTES * 7 / 8;
        assert!(has_expired, "invariant 3: the records before {start} count as removed");
    }

    fn read(&mut self, node: u64) {
        let from = self.below(self.harness.end);
        let replica = self.harness.replica(node).within(3 * SECOND);
        let read = match self.below(3) {
            0 => replica.read_page(.., ConsistencyLevel::Local),
            _ => replica.read_page(Offset(from).., ConsistencyLevel::Local),
        };
        match self.harness.nodes.run(read) {
            Ok(page) => {
                let Some(first) = page.records.first() else { return };
                check(&page.records, first.offset.0);
                if first.offset.0 != from {
                    self.check_removed(first.offset.0);
                }
                let mut search =
                    replica.read_from(Start::Time(first.timestamp)).consistency(ConsistencyLevel::Local);
                if let Some(Ok(found)) = self.harness.nodes.run(search.next()) {
                    check(std::slice::from_ref(&found), found.offset.0);
                    assert!(found.timestamp >= first.timestamp);
                    if found.offset > first.offset {
                        self.check_removed(found.offset.0);
                    }
                }
            }
            Err(Error::Rejected(RequestError::Truncated { first })) => self.check_removed(first.0),
            Err(_) => {}
        }
    }

    fn observe_start(&mut self) -> Option<u64> {
        let now = self.harness.now();
        let start = self.harness.nodes.run(self.harness.log.within(SECOND).describe()).ok()?.bounds.start.0;
        self.check_removed(start);
        self.starts.push((now, start));
        Some(start)
    }

    fn step(&mut self) {
        let node = 1 + self.below(self.node_count);
        let is_up = self.harness.nodes.is_up(NodeId(node));
        let log = self.harness.log.within(SECOND);
        match self.below(40) {
            0..12 => {
                for _ in 0..self.below(30) {
                    let count = 1 + self.below(8);
                    self.note_append();
                    if self.harness.try_append(count).is_err() {
                        break;
                    }
                }
            }
            12..22 if is_up => self.read(node),
            12..26 => self.harness.start(node),
            26..29 => {
                self.harness.bucket.state().fault = FAULTS[self.random.next_u32() as usize % FAULTS.len()]
            }
            29..31 => {
                self.harness.bucket.state().fault = Fault::None;
                self.harness.bucket.apply_late_puts();
                self.harness.nodes.heal();
            }
            31 => self.harness.cut_power(node),
            32 => {
                (1..=self.node_count).for_each(|node| self.harness.cut_power(node));
                (node..=self.node_count).for_each(|node| self.harness.start(node));
                self.read(node);
            }
            33 => self.harness.nodes.isolate(NodeId(node)),
            34 => drop(self.harness.nodes.run(log.transfer_leadership(None))),
            35 => {
                let before = self.trimmed_to + self.below((self.harness.end - self.trimmed_to) / 2);
                self.trimmed_to = before;
                drop(self.harness.nodes.run(log.trim(Offset(before))));
            }
            36 if self.node_count > 1 && self.below(3) == 0 => {
                self.heal();
                self.harness.replace(node);
            }
            _ => _ = self.observe_start(),
        }
        let pause_ms = if self.below(10) == 0 { 4000 } else { 300 };
        let pause = std::time::Duration::from_millis(self.below(pause_ms));
        self.harness.nodes.run_for(pause);
    }

    fn heal(&mut self) {
        self.harness.nodes.heal();
        (1..=self.node_count).for_each(|node| self.harness.start(node));
        self.harness.wait(5);
    }

    fn finish(&mut self) {
        self.harness.bucket.state().fault = Fault::None;
        self.harness.bucket.apply_late_puts();
        self.heal();
        self.note_append();
        self.harness.append(20);
        self.harness.wait(25);
        let start = self.observe_start().expect("the log has a leader");
        let description = self.harness.describe();
        assert!(description.bytes < 30 << 10, "the uploads have not caught up: {description:?}");
        for node in 1..=self.node_count {
            self.harness.check_log(node, start);
            assert_eq!(self.harness.alarm(node), None);
        }
        self.harness.wait(2 * OPTIONS.deletion_delay.as_secs() as u32 + 5);
        self.observe_start();
        assert_eq!(self.harness.bucket.chunks().iter().find(|path| end_of(path) <= Some(start)), None);
        for (path, deleted_at) in &self.harness.bucket.state().deletions {
            let needed_at =
                self.starts.iter().rfind(|(_, start)| end_of(path) > Some(*start)).map(|(time, _)| *time);
            let is_late =
                needed_at.is_none_or(|time| deleted_at.since(time) >= OPTIONS.deletion_delay - SECOND);
            assert!(
                is_late,
                "invariant 2: {path} was needed at {needed_at:?}, and was deleted at {deleted_at:?}"
            );
        }
    }
}

#[test]
fn tiered_log_keeps_its_records_through_random_faults() {
    let range = std::env::var("TIDELOG_TIERING_SEEDS").unwrap_or("0..3".into());
    let (first, end) = range.split_once("..").expect("the seeds are given as A..B");
    let mut seen = BTreeSet::new();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        eprintln!("seed {seed}");
        let mut run = Run::new(seed);
        (0..120).for_each(|_| run.step());
        run.finish();
        seen.extend(run.harness.describe().archived.map(|_| "archived records"));
        seen.extend(run.harness.bucket.state().deletions.first().map(|_| "deletions"));
    }
    assert_eq!(seen.len(), 2, "the seeds have only {seen:?}");
}
