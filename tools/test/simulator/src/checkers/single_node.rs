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
    run_id: (u64, u64),
    /// The position of the entry that added the replica.
    added_at: Position,
    high_water: u64,
    low_water: u64,
    snapshot: Position,
    log_start: Index,
    /// The high-water mark, last batch and epoch at the last check.
    last_checked: (u64, u64, u64),
    /// The generation and hash of each durable entry at or below the high-water mark, from index 1 on.
    committed: Vec<(u64, u64)>,
}

/// Checks each honest node in isolation.
#[derive(Debug, Default)]
pub(crate) struct SingleNodeChecker {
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
    ) -> CheckResult {
        let context = || format!("node {node} partition {partition}, with a hostile member in the cluster");
        let (watermarks, log) = (replica.watermarks(), disk.log(partition));
        let observed = self.replicas.entry((node, partition)).or_default();
        // A node that was dropped by a lost-quorum recovery gets a new replica with an empty log.
        let added_at = replica.member().added_at;
        if std::mem::replace(&mut observed.added_at, added_at).generation.recovery_epoch()
            < added_at.generation.recovery_epoch()
            && watermarks.last == Index::ZERO
        {
            *observed = ObservedState { added_at, ..ObservedState::default() };
        }
        let in_order = watermarks.low_water.0 <= watermarks.high_water.0 + 1
            && watermarks.high_water <= watermarks.last
            && watermarks.durable <= watermarks.last;
        ensure(2, in_order, || format!("{}: watermarks out of order: {watermarks:?}", context()))?;
        ensure(2, watermarks.low_water.0 >= observed.low_water, || {
            format!(
                "{}: low-water mark went from {} to {}",
                context(),
                observed.low_water,
                watermarks.low_water
            )
        })?;
        let snapshot = replica.log().snapshot();
        ensure(10, snapshot >= observed.snapshot, || {
            format!("{}: its snapshot went from {:?} to {snapshot:?}", context(), observed.snapshot)
        })?;
        if snapshot > observed.snapshot {
            verify_snapshot(world, node, partition, snapshot).or_else(|reason| {
                violated(10, format!("{}: its snapshot of {snapshot:?}: {reason}", context()))
            })?;
        }
        observed.log_start = observed.log_start.max(replica.log_start());
        let covered = snapshot.index.next().max(observed.log_start);
        ensure(10, watermarks.low_water <= covered, || {
            format!(
                "{}: it retains entries from {} on, but only those below {covered} are covered",
                context(),
                watermarks.low_water
            )
        })?;
        (observed.low_water, observed.snapshot) = (watermarks.low_water.0, snapshot);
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
        let mut changed = None;
        for (index, before) in
            (1..).zip(&mut observed.committed).filter(|(index, _)| *index > log.snapshot_index)
        {
            let current = generation_and_hash(log, index);
            let same = current.is_some_and(|current| {
                current.0 == before.0
                    && (current.1 == before.1 || current.1 == LOST_HASH || before.1 == LOST_HASH)
            });
            if !same {
                changed = Some((index, *before, current));
                break;
            }
            if let Some((_, hash)) = current.filter(|_| before.1 == LOST_HASH) {
                before.1 = hash;
            }
        }
        self.comparisons += observed.committed.len() as u64;
        if let Some((index, before, current)) = changed {
            return violated(
                8,
                format!(
                    "{}: entry {index} lies at or below its own high-water mark, and changed: (generation, hash) {before:?} became {current:?}",
                    context()
                ),
            );
        }
        let mut next = observed.committed.len() as u64 + 1;
        // Only entries that the replica considers durable are on its disk. An entry still being written may replace
        // another one there.
        let durable_commit = high_water.min(watermarks.durable.0);
        while next <= durable_commit
            && let Some(found) = generation_and_hash(log, next)
        {
            let in_memory =
                replica.log().generation_at(Index(next)).map_or(found.0, |generation| generation.0);
            ensure(5, in_memory == found.0, || {
                format!(
                    "{}: it considers entry {next} of generation {in_memory} committed, but the entry on its disk has generation {}",
                    context(),
                    found.0
                )
            })?;
            observed.committed.push(found);
            next += 1;
        }
        Ok(())
    }
}

/// Whether `log` has the same entries as `reference` up to index `last`, compared by index and generation.
pub(crate) fn has_same_prefix(log: &DurableLog, reference: &DurableLog, last: u64) -> bool {
    last <= log.last() && (1..=last).all(|index| log.generation_at(index) == reference.generation_at(index))
}
