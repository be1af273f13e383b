//! Compares the bucket of a cluster with the committed state of its tiered logs (invariant 70). Like the
//! [ledger](super::ledger), it is written from the documentation: `docs/internals/formats/archive.md`.
//!
//! Every archived record must be in an intact object, and an object may be deleted only some time after its records
//! have left the log. The checkers of reads compare the records themselves, and reject a false report of a trim.

use super::commit::Commits;
use super::{CheckResult, Checkers, ensure};
use crate::bucket::Bucket;
use crate::time::{MILLISECOND, nanos};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_sim::World;

const OFFLOADED: &str = "tiering: the local start advances";
const REMOVED: &str = "tiering: archived records are removed";
const DELETED: &str = "tiering: a chunk is deleted";
const RECOVERED: &str = "tiering: a recovery loses entries of a tiered log";

/// A chunk in the bucket, as its object name describes it.
struct Chunk {
    partition: u64,
    start: u64,
    end: u64,
    recovery_epoch: u64,
}

impl Chunk {
    fn parse(path: &str) -> Option<Chunk> {
        let mut numbers = path.split(['/', '-']).map_while(|number| number.parse().ok());
        let [partition, end, start, recovery_epoch] = [(); 4].map(|()| numbers.next());
        Some(Chunk { partition: partition?, start: start?, end: end?, recovery_epoch: recovery_epoch? })
    }

    /// Whether the chunk's last entry is in the committed log, and so all its entries.
    fn is_committed(&self, commits: &Commits) -> bool {
        let last_entry = commits.record(self.partition, self.end - 1).map(|(_, entry, _)| entry);
        last_entry.is_some_and(|entry| (entry.end, entry.generation >> 16) == (self.end, self.recovery_epoch))
    }
}

#[derive(Default)]
struct ObservedPartition {
    /// Each start that the log has had, in ascending order, with the time at which it was committed.
    starts: Vec<(u64, u64)>,
    /// The local start, and the number of losses in recoveries.
    local_start: Option<u64>,
    losses: usize,
}

/// The checker of one bucket.
pub(crate) struct ArchiveChecker {
    deletion_delay_ns: u64,
    partitions: BTreeMap<u64, ObservedPartition>,
    /// The lowest and the highest difference between a node's wall clock and the true time, in milliseconds.
    clock_offsets: (u64, u64),
    events: Vec<&'static str>,
}

impl ArchiveChecker {
    pub(crate) const INVARIANT: u8 = 70;
    /// The names in reports of the events that every campaign must show.
    pub(crate) const EVENTS: [&str; 3] = [OFFLOADED, REMOVED, DELETED];

    pub(crate) fn new(deletion_delay: Duration) -> ArchiveChecker {
        let (partitions, events) = Default::default();
        let deletion_delay_ns = nanos(deletion_delay);
        ArchiveChecker { deletion_delay_ns, partitions, clock_offsets: (u64::MAX, 0), events }
    }

    pub(crate) fn observe_clock(&mut self, world: &World, node: u64) {
        let offset = world.clock(node).wall.0.saturating_sub(world.now() / MILLISECOND);
        self.clock_offsets = (self.clock_offsets.0.min(offset), self.clock_offsets.1.max(offset));
    }

    pub(crate) fn take_events(&mut self) -> Vec<&'static str> {
        std::mem::take(&mut self.events)
    }

    /// Checks the changes of the logs and of the bucket since the last call.
    pub(crate) fn check(&mut self, bucket: &Bucket, checkers: &Checkers, now_ns: u64) -> CheckResult {
        let commits = &checkers.commits;
        let may_be_deleted = |partition| checkers.catalog.check_deletion_requested(partition, "").is_ok();
        for &partition in checkers.partitions() {
            if self.observe(partition, commits, now_ns) && !may_be_deleted(partition) {
                check_coverage(partition, bucket, commits)?;
            }
        }
        for path in bucket.take_deletions() {
            let Some(chunk) = Chunk::parse(&path) else { continue };
            self.events.push(DELETED);
            ensure(Self::INVARIANT, may_be_deleted(chunk.partition) || self.is_due(&chunk, now_ns), || {
                let starts = self.partitions.get(&chunk.partition).map(|observed| &observed.starts);
                format!("{path} is deleted too early; the starts of its log and their times are {starts:?}")
            })?;
        }
        Ok(())
    }

    /// Returns whether the partition has other archived records than before.
    fn observe(&mut self, partition: u64, commits: &Commits, now_ns: u64) -> bool {
        let Some(state) = commits.state(partition) else { return false };
        let observed = self.partitions.entry(partition).or_default();
        let was_tiered = observed.local_start.is_some();
        if observed.starts.last().map_or(0, |(start, _)| *start) < state.start {
            observed.starts.push((state.start, now_ns));
            self.events.extend(was_tiered.then_some(REMOVED));
        }
        let has_lost = std::mem::replace(&mut observed.losses, commits.losses(partition)) < observed.losses;
        self.events.extend((has_lost && was_tiered).then_some(RECOVERED));
        let has_advanced =
            std::mem::replace(&mut observed.local_start, state.local_start) < state.local_start;
        self.events.extend(has_advanced.then_some(OFFLOADED));
        has_advanced || has_lost
    }

    /// Whether the records of a chunk have left the log for the deletion delay. That delay is measured in replicated
    /// time, which follows the nodes' clocks: they drift by up to a tenth, and may jump.
    fn is_due(&self, chunk: &Chunk, now_ns: u64) -> bool {
        let mut starts = self.partitions.get(&chunk.partition).into_iter().flat_map(|it| &it.starts);
        let skew_ns = (self.clock_offsets.1 - self.clock_offsets.0 + 2).saturating_mul(MILLISECOND);
        starts.find(|(start, _)| *start >= chunk.end).is_some_and(|(_, removed_at_ns)| {
            ((now_ns - removed_at_ns) / 10 * 11).saturating_add(skew_ns) >= self.deletion_delay_ns
        })
    }
}

/// Checks that intact chunks have all archived records of a partition. The first records may be missing if a recovery
/// has lost their trim.
fn check_coverage(partition: u64, bucket: &Bucket, commits: &Commits) -> CheckResult {
    let Some(mut covered_from) = commits.state(partition).and_then(|state| state.local_start) else {
        return Ok(());
    };
    let paths = bucket.intact_paths(&format!("{partition}/"));
    for chunk in paths.iter().rev().filter_map(|path| Chunk::parse(path)) {
        if chunk.end >= covered_from && chunk.is_committed(commits) {
            covered_from = covered_from.min(chunk.start);
        }
    }
    ensure(ArchiveChecker::INVARIANT, commits.is_trimmed_to(partition, covered_from), || {
        let state = commits.state(partition);
        format!(
            "partition {partition}: no intact chunk has the record before {covered_from}: {state:?}, {paths:?}"
        )
    })
}
