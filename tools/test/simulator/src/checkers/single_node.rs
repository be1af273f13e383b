//! The invariants that each honest node must maintain by itself while a hostile (Byzantine) member sends false
//! messages.
//!
//! A hostile member can vote twice, acknowledge entries that it does not have, and lead without being elected. So no
//! invariant that compares nodes can be checked: not one leader per generation, not a single history, and not the
//! durability of acknowledged appends. These invariants still hold for each node: its entries at or below its own
//! commit index do not change (invariant 8), its watermarks are ordered and never decrease (2), and it applies entries
//! in order (5). Other checkers still verify, as in any run, that its messages are backed by durable state, which
//! entries it retains, and its resource bounds.
//!
//! A reopened WAL starts from its durable hint of the commit index, so entries above the hint may then be replaced.

use super::commit::Commits;
use super::disk::DiskChecker;
use super::durable_log::DurableLog;
use super::retention::verify_snapshot;
use super::violation::{CheckResult, ensure, violated};
use std::collections::BTreeMap;
use tidelog_consensus::Replica;
use tidelog_sim::World;
use tidelog_types::{Index, Position};

/// The hash of an entry whose bytes are lost on this node and were never known to be durable.
const LOST_HASH: u64 = 0;

/// The last observed state of one replica.
#[derive(Debug, Default)]
struct ObservedState {
    /// The node's boot count and the WAL epoch, which advances whenever the WAL is opened.
    run_id: (u64, u64),
    /// The position of the entry that added the replica.
    added_at: Position,
    high_water: u64,
    low_water: u64,
    snapshot: Position,
    log_start: Index,
    /// The high-water mark, last batch and WAL epoch at the last check.
    last_checked: (u64, u64, u64),
    /// The generation and hash of each durable entry at or below the high-water mark, from index 1 on.
    committed: Vec<(u64, u64)>,
}

impl ObservedState {
    /// Checks that the watermarks are in order, and that the replica removes only entries that it may remove.
    fn check_retention(
        &mut self,
        world: &World,
        node: u64,
        partition: u64,
        replica: &Replica,
        context: &dyn Fn() -> String,
    ) -> CheckResult {
        let watermarks = replica.watermarks();
        let in_order = watermarks.low_water.0 <= watermarks.high_water.0 + 1
            && watermarks.high_water <= watermarks.last
            && watermarks.durable <= watermarks.last;
        ensure(2, in_order, || format!("{}: watermarks out of order: {watermarks:?}", context()))?;
        ensure(2, watermarks.low_water.0 >= self.low_water, || {
            format!("{}: low-water mark went from {} to {}", context(), self.low_water, watermarks.low_water)
        })?;
        let snapshot = replica.log().snapshot();
        ensure(10, snapshot >= self.snapshot, || {
            format!("{}: its snapshot went from {:?} to {snapshot:?}", context(), self.snapshot)
        })?;
        if snapshot > self.snapshot {
            verify_snapshot(world, node, partition, snapshot).or_else(|reason| {
                violated(10, format!("{}: its snapshot of {snapshot:?}: {reason}", context()))
            })?;
        }
        self.log_start = self.log_start.max(replica.durability().log_start());
        let first_uncovered_index = snapshot.index.next().max(self.log_start);
        ensure(10, watermarks.low_water <= first_uncovered_index, || {
            format!(
                "{}: it retains entries from {} on, but only those below {first_uncovered_index} are covered",
                context(),
                watermarks.low_water
            )
        })?;
        (self.low_water, self.snapshot) = (watermarks.low_water.0, snapshot);
        Ok(())
    }
}

/// Checks each honest node in isolation.
#[derive(Debug, Default)]
pub(crate) struct SingleNodeChecker {
    /// The observed states, by node and partition.
    replicas: BTreeMap<(u64, u64), ObservedState>,
    /// The number of comparisons of an entry at or below a node's high-water mark with its earlier value.
    pub(crate) comparisons: u64,
}

fn generation_and_hash(log: &DurableLog, index: u64) -> Option<(u64, u64)> {
    log.entry(index).map(|entry| (entry.generation, entry.hash))
}

impl SingleNodeChecker {
    /// Checks a replica's state after a tick, and compares it with its disk.
    pub(crate) fn observe(
        &mut self,
        world: &World,
        (node, run_id): (u64, (u64, u64)),
        partition: u64,
        replica: &Replica,
        disk: &DiskChecker,
        commits: &Commits,
    ) -> CheckResult {
        let context = || format!("node {node} partition {partition}, with a hostile member in the cluster");
        let watermarks = replica.watermarks();
        let log = disk.log(partition);
        // Seed 40292: a snapshot from before these checks was verified when it was taken, and a fault may have hit it since.
        let first_seen = || ObservedState { snapshot: replica.log().snapshot(), ..ObservedState::default() };
        let observed = self.replicas.entry((node, partition)).or_insert_with(first_seen);
        // A node that was removed from the partition and added again gets a new replica with an empty log.
        let added_at = replica.member().added_at;
        if std::mem::replace(&mut observed.added_at, added_at) < added_at && watermarks.last == Index::ZERO {
            *observed = ObservedState { added_at, ..ObservedState::default() };
        }
        // Seed 16938: the replica may have forgotten a log start that was committed before these checks began.
        observed.log_start = observed.log_start.max(Index(commits.log_start(partition, u64::MAX)));
        observed.check_retention(world, node, partition, replica, &context)?;
        let high_water = watermarks.high_water.0;
        if observed.run_id != run_id {
            // The high-water mark restarts from the value on disk.
            observed.run_id = run_id;
            observed.committed.truncate(usize::try_from(high_water).unwrap_or(usize::MAX));
            observed.high_water = 0;
        }
        ensure(2, high_water >= observed.high_water, || {
            format!("{}: high-water mark went from {} to {high_water}", context(), observed.high_water)
        })?;
        observed.high_water = high_water;
        // Entries cannot have changed if nothing was written.
        let disk_state = (high_water, disk.last_batch(), disk.epoch());
        if std::mem::replace(&mut observed.last_checked, disk_state) == disk_state {
            return Ok(());
        }
        // Compare each committed entry's (generation, hash) with the recorded pair. A lost entry's hash is unknown, so
        // it matches any hash, and is filled in once the entry is repaired.
        let mut changed_entry = None;
        for (index, recorded) in
            (1..).zip(&mut observed.committed).filter(|(index, _)| *index > log.snapshot_index)
        {
            let current = generation_and_hash(log, index);
            let is_unchanged = current.is_some_and(|current| {
                current.0 == recorded.0
                    && (current.1 == recorded.1 || current.1 == LOST_HASH || recorded.1 == LOST_HASH)
            });
            if !is_unchanged {
                changed_entry = Some((index, *recorded, current));
                break;
            }
            if let Some((_, hash)) = current.filter(|_| recorded.1 == LOST_HASH) {
                recorded.1 = hash;
            }
        }
        self.comparisons += observed.committed.len() as u64;
        if let Some((index, recorded, current)) = changed_entry {
            return violated(
                8,
                format!(
                    "{}: entry {index} lies at or below its own high-water mark, and changed: (generation, hash) {recorded:?} became {current:?}",
                    context()
                ),
            );
        }
        let mut next = observed.committed.len() as u64 + 1;
        // Only entries that the replica considers durable are on its disk. An entry still being written may replace
        // another one there.
        let durable_commit = high_water.min(watermarks.durable.0);
        while next <= durable_commit
            && let Some(on_disk) = generation_and_hash(log, next)
        {
            let generation_in_memory =
                replica.log().generation_at(Index(next)).map_or(on_disk.0, |generation| generation.0);
            ensure(5, generation_in_memory == on_disk.0, || {
                format!(
                    "{}: it considers entry {next} of generation {generation_in_memory} committed, but the entry on its disk has generation {}",
                    context(),
                    on_disk.0
                )
            })?;
            observed.committed.push(on_disk);
            next += 1;
        }
        Ok(())
    }
}

/// Whether `log` has the same entries as `reference` up to index `last`, compared by index and generation.
pub(crate) fn has_same_prefix(log: &DurableLog, reference: &DurableLog, last: u64) -> bool {
    last <= log.last() && (1..=last).all(|index| log.generation_at(index) == reference.generation_at(index))
}
