//! The rules that one node must keep by itself, while a member sends false messages.
//!
//! Such a member can vote twice, acknowledge entries that it does not have, and lead without being elected. So no rule
//! that compares nodes can be checked: neither one leader for each generation, nor one history, nor the permanence of
//! answers to clients. These rules still hold for each node: its entries at or below its own commit index do not change
//! (invariant 8), its marks are in order and do not go back (2), and it applies entries in order (5). The durable facts
//! behind its messages, the entries that it keeps, and its bounds are checked elsewhere, as in any run.
//!
//! A reopened WAL starts from its durable hint of the commit index. Entries above the hint may then be replaced.

use super::disk::DiskChecker;
use super::durable_log::DurableLog;
use super::kept::whole;
use super::violation::{Verdict, broken, ensure};
use std::collections::BTreeMap;
use tidelog_consensus::Replica;
use tidelog_sim::World;
use tidelog_types::{Index, Position};

/// The hash for bytes that are lost on this node and were never known to be durable.
const LOST: u64 = 0;

/// The last observed state of one replica.
#[derive(Debug, Default)]
struct ObservedState {
    run_id: (u64, u64),
    /// The entry that has added the replica.
    added: Position,
    high_water: u64,
    low_water: u64,
    snapshot: Position,
    log_start: Index,
    /// The high-water mark, last batch and epoch at the last check.
    looked: (u64, u64, u64),
    /// The generation and hash of each durable entry at or below the high-water mark, from index 1 on.
    fixed: Vec<(u64, u64)>,
}

/// Checks each honest node in isolation.
#[derive(Debug, Default)]
pub(crate) struct SingleNodeChecker {
    own: BTreeMap<(u64, u64), ObservedState>,
    /// The number of comparisons of an entry at or below a node's high-water mark with its earlier value.
    pub(crate) compared: u64,
}

fn entry(log: &DurableLog, index: u64) -> Option<(u64, u64)> {
    log.entry(index).map(|entry| (entry.generation, entry.hash))
}

impl SingleNodeChecker {
    /// Checks a replica's state after a turn, and compares it with its disk.
    pub(crate) fn observe(
        &mut self,
        world: &World,
        (node, run_id): (u64, (u64, u64)),
        partition: u64,
        replica: &Replica,
        disk: &DiskChecker,
    ) -> Verdict {
        let here = || format!("node {node} partition {partition}, beside a member that lies");
        let (marks, log) = (replica.marks(), disk.log(partition));
        let own = self.own.entry((node, partition)).or_default();
        // A node that a recovery has given up gets a new replica, with an empty log.
        let added = replica.member().added;
        if std::mem::replace(&mut own.added, added).generation.era() < added.generation.era()
            && marks.last == Index::ZERO
        {
            *own = ObservedState { added, ..ObservedState::default() };
        }
        let in_order = marks.low_water.0 <= marks.high_water.0 + 1
            && marks.high_water <= marks.last
            && marks.durable <= marks.last;
        ensure(2, in_order, || format!("{}: marks {marks:?}", here()))?;
        ensure(2, marks.low_water.0 >= own.low_water, || {
            format!("{}: low-water mark went from {} to {}", here(), own.low_water, marks.low_water)
        })?;
        let snapshot = replica.log().snapshot();
        ensure(10, snapshot >= own.snapshot, || {
            format!("{}: its snapshot went from {:?} to {snapshot:?}", here(), own.snapshot)
        })?;
        if snapshot > own.snapshot {
            whole(world, node, partition, snapshot)
                .or_else(|why| broken(10, format!("{}: its snapshot of {snapshot:?}: {why}", here())))?;
        }
        own.log_start = own.log_start.max(replica.status().log_start);
        let covered = snapshot.index.next().max(own.log_start);
        ensure(10, marks.low_water <= covered, || {
            format!("{}: it keeps entries from {} on, {covered} is covered", here(), marks.low_water)
        })?;
        (own.low_water, own.snapshot) = (marks.low_water.0, snapshot);
        let mark = marks.high_water.0;
        if own.run_id != run_id {
            // The high-water mark restarts from the value on disk.
            own.run_id = run_id;
            own.fixed.truncate(usize::try_from(mark).unwrap_or(usize::MAX));
            own.high_water = 0;
        }
        ensure(2, mark >= own.high_water, || {
            format!("{}: high-water mark went from {} to {mark}", here(), own.high_water)
        })?;
        own.high_water = mark;
        // Entries cannot have changed if nothing was written.
        let looked = (mark, disk.last_batch(), disk.epoch());
        if std::mem::replace(&mut own.looked, looked) == looked {
            return Ok(());
        }
        let mut changed = None;
        for (index, was) in (1..).zip(&mut own.fixed).filter(|(index, _)| *index > log.base) {
            let now = entry(log, index);
            let same =
                now.is_some_and(|now| now.0 == was.0 && (now.1 == was.1 || now.1 == LOST || was.1 == LOST));
            if !same {
                changed = Some((index, *was, now));
                break;
            }
            if let Some((_, hash)) = now.filter(|_| was.1 == LOST) {
                was.1 = hash;
            }
        }
        self.compared += own.fixed.len() as u64;
        if let Some((index, was, now)) = changed {
            return broken(
                8,
                format!(
                    "{}: entry {index} lies at or below its own high-water mark, and changed: (generation, hash) {was:?} became {now:?}",
                    here()
                ),
            );
        }
        let mut next = own.fixed.len() as u64 + 1;
        // Only entries that the replica considers durable are on its disk. An entry still being written may replace
        // another one there.
        let known = mark.min(marks.durable.0);
        while next <= known
            && let Some(found) = entry(log, next)
        {
            let believed =
                replica.log().generation_at(Index(next)).map_or(found.0, |generation| generation.0);
            ensure(5, believed == found.0, || {
                format!(
                    "{}: it takes entry {next} of generation {believed} for committed, its disk has one of {}",
                    here(),
                    found.0
                )
            })?;
            own.fixed.push(found);
            next += 1;
        }
        Ok(())
    }
}

/// Whether `log` holds the entries of `of` up to `mark`, compared by index and generation.
pub(crate) fn holds(log: &DurableLog, of: &DurableLog, mark: u64) -> bool {
    mark <= log.last() && (1..=mark).all(|index| log.generation_at(index) == of.generation_at(index))
}
