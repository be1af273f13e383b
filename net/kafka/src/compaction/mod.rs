//! Compaction by key, for the partitions that this node leads. `docs/internals/design/compaction.md` explains it.
//!
//! A compaction cycle replaces the first records of a partition with a carried set, which has only the newest record of
//! each key. The records after the set are *dirty*. The engine guarantees that a set takes effect entirely or not at
//! all, so a cycle may fail at any point, and is then simply repeated.
//!
//! The decisions are made by [`Policy`], [`Schedule`] and [`Survivors`], which do no I/O. This module passes them what
//! it reads, and runs one [`Cycle`] at a time.

mod cycle;
mod leader;
mod policy;
mod schedule;
mod survivors;
#[cfg(test)]
mod tests;

use crate::node::LocalNode;
use cycle::Cycle;
use leader::{Failure, Leader};
use policy::{Backlog, Policy};
use schedule::{Observation, Schedule, Throttle};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use survivors::Survivors;
use tidelog_metadata::PartitionMap;
use tidelog_protocol::{Description, Start};
use tidelog_types::{Compaction, Index, NodeId, OffsetAndEpoch, Offsets, PartitionId, ReplicatedMs};

/// The interval at which a node looks for partitions that have changed.
const TICK: Duration = Duration::from_secs(1);
/// The keys of a cycle may take `kafka.memory` divided by this number, in addition to that memory.
const KEYS_MEMORY_DIVISOR: usize = 4;

/// Compacts the partitions that this node leads whenever they need it. Never returns.
pub(crate) async fn run(node: &LocalNode) {
    let mut schedules = BTreeMap::new();
    let mut throttle = Throttle::new(node.options.compaction_rate);
    loop {
        node.time.sleep(TICK).await;
        let partitions = compacted_partitions(&node.catalog().map, node.id);
        // A schedule outlasts the leadership, so that elections do not reset its backoff.
        schedules.retain(|id, _| partitions.contains(id));
        for id in partitions {
            visit(node, id, schedules.entry(id).or_default(), &mut throttle).await;
        }
    }
}

/// Returns the partitions of compacted logs that have a replica on `node`, and no state machine.
fn compacted_partitions(map: &PartitionMap, node: NodeId) -> BTreeSet<PartitionId> {
    let is_eligible = |id: &PartitionId| {
        map.entry(*id)
            .is_some_and(|entry| entry.members.contains(node) && !entry.state_machines.has_state_machine)
    };
    map.logs()
        .filter(|log| log.is_compacted())
        .flat_map(|log| log.partitions.iter())
        .filter(is_eligible)
        .collect()
}

/// Runs a cycle on a partition if this node leads it, and a cycle is due.
async fn visit(node: &LocalNode, id: PartitionId, schedule: &mut Schedule, throttle: &mut Throttle) {
    let map = node.catalog().map;
    let replica = node.handles.replica(id);
    let Some(log) = map.entry(id).and_then(|entry| map.log(entry.log)) else { return };
    let Some(policy) = Policy::of(log).filter(|_| node.leader_generation(&replica).is_some()) else { return };
    let high_water = replica.watermarks().high_water;
    if !schedule.needs_inspection((&policy, log.version), high_water, node.now()) {
        return;
    }
    let leader = Leader { node, replica: &replica, throttle };
    match compact_if_due(leader, schedule, (policy, log.version), high_water).await {
        Ok(None) => {}
        Ok(Some(offsets)) => {
            schedule.on_compacted(node.now());
            tracing::debug!(log = log.name, partition = %id, %offsets, "compacted");
        }
        // One failure is normal, for example after an election.
        Err(error) => match schedule.on_failed(node.now()) {
            1 => tracing::debug!(log = log.name, partition = %id, %error, "a compaction cycle has failed"),
            failures => {
                tracing::warn!(log = log.name, partition = %id, failures, %error, "compaction keeps failing");
            }
        },
    }
}

/// Returns the offsets that a cycle has compacted, or `None` if no cycle was due.
async fn compact_if_due(
    mut leader: Leader<'_>,
    schedule: &mut Schedule,
    (policy, settings_version): (Policy, u64),
    high_water: Index,
) -> Result<Option<Offsets>, Failure> {
    let node = leader.node;
    let id = leader.replica.id();
    let description = leader.describe().await?;
    if description.settings_version != settings_version {
        return Err("the partition and this node's catalog have different settings".into());
    }
    let observation = observe(&mut leader, schedule, &description, high_water).await?;
    let Observation { time: now, mut backlog, .. } = observation;
    if !policy.is_due(&backlog, now) {
        schedule.on_idle(observation, node.now());
        return Ok(None);
    }
    let first_young = Start::Time(ReplicatedMs(now.0.saturating_sub(policy.lag_ms()).saturating_add(1)));
    let first_young = leader.read(first_young, 1).await?.offsets.start;
    backlog.limit = backlog.limit.min(first_young.max(backlog.dirty.start));
    if !policy.is_due(&backlog, now) {
        schedule.on_too_young(observation, &policy, node.now());
        return Ok(None);
    }

    let survivors = Survivors::new(
        policy,
        now,
        backlog.dirty.end,
        node.random(),
        node.options.memory / KEYS_MEMORY_DIVISOR,
    );
    let mut cycle = Cycle { leader, survivors, backlog };
    let end = cycle.scan().await?;
    // The limit is a cursor within the first dirty batch.
    if end == backlog.dirty.start && !policy.are_tombstones_due(&backlog, now) {
        schedule.on_idle(observation, node.now());
        return Ok(None);
    }
    let set_bytes = backlog.set_bytes() + cycle.survivors.surviving_bytes(backlog.dirty_bytes_below(end));
    if !has_disk_space(&node.catalog().map, id, node.id, set_bytes.saturating_mul(2)) {
        return Err(format!("the disks have too little space for a copy of {set_bytes} bytes").into());
    }
    let offsets = Offsets { start: description.bounds.start, end };
    let random = node.random();
    let number = (random ^ random >> 64) as u64;
    cycle.carry(number, offsets).await?;
    let compaction = Compaction {
        cycle: number,
        start: offsets.start,
        end: OffsetAndEpoch::new(end, description.bounds.recovery_epoch),
        replaces: backlog.set.map_or(Index::ZERO, |set| set.last),
        settings_version,
        oldest_tombstone: cycle.survivors.oldest_tombstone(),
    };
    cycle.leader.end_cycle(compaction).await?;
    schedule.end_at_last_cycle = backlog.dirty.end;
    Ok(Some(offsets))
}

async fn observe(
    leader: &mut Leader<'_>,
    schedule: &Schedule,
    description: &Description,
    high_water: Index,
) -> Result<Observation, Failure> {
    let Description { bounds, bytes, carried: set, time, ref cursors, .. } = *description;
    let at = leader.node.now();
    let dirty = Offsets { start: set.map_or(bounds.start, |set| set.end), end: bounds.end };
    let mut oldest_dirty = schedule.oldest_dirty(dirty.start);
    if oldest_dirty.is_none() && !dirty.is_empty() {
        let page = leader.read(dirty.start.into(), 1).await?;
        oldest_dirty = page.entries.first().map(|(header, _)| header.timestamp);
    }
    let limit = cursors.iter().map(|cursor| cursor.offset).fold(bounds.end, Ord::min);
    let dirty_bytes = bytes.saturating_sub(set.map_or(0, |set| set.bytes.get()));
    Ok(Observation {
        at,
        time: time.ok_or("the replica has not reported its time")?,
        high_water,
        valid_for: cursors.iter().filter_map(|cursor| cursor.expires_in).min(),
        backlog: Backlog {
            set,
            dirty,
            dirty_bytes,
            oldest_dirty,
            limit,
            end_at_last_cycle: schedule.end_at_last_cycle,
        },
    })
}

/// Whether the leader and a majority of the voters have `bytes` free, as far as they have reported it. A cycle that
/// filled their disks could not end, and would leave them full. Any other replica catches up from the new log start.
fn has_disk_space(map: &PartitionMap, id: PartitionId, leader: NodeId, bytes: u64) -> bool {
    let has_space = |node: NodeId| {
        map.nodes().disk(node).map(|disk| disk.report.usage).is_none_or(|usage| {
            let free_percent = 100u64.saturating_sub(usage.used_percent.into());
            !usage.is_full && usage.size_bytes / 100 * free_percent >= bytes
        })
    };
    let voters = map.entry(id).map_or(&[][..], |entry| &entry.members.voters);
    has_space(leader) && 2 * voters.iter().filter(|node| has_space(**node)).count() > voters.len()
}
