//! Compaction by key, for the partitions that this node leads. `docs/internals/design/compaction.md` explains it.
//!
//! A compaction cycle replaces the first records of a partition with a carried set, which has only the newest record of
//! each key. The records after the set are *dirty*. The engine guarantees that a set takes effect entirely or not at
//! all, and that a cycle stays within the disks and the quota. So a cycle may fail at any point, and is then continued
//! by whichever node leads the partition.
//!
//! The decisions are made by [`Policy`], [`Schedule`] and the module `survivors`. This module passes them what it reads,
//! and runs one [`Cycle`] at a time in each [`Lane`].

mod codecs;
mod cycle;
mod leader;
mod policy;
mod progress;
mod schedule;
mod sorter;
mod survivors;
#[cfg(test)]
mod tests;

pub(crate) use progress::Progress;
pub use sorter::{CreateScratchFile, ScratchFile};

use crate::lock;
use crate::node::LocalNode;
use crate::signal::Signal;
use cycle::Cycle;
use futures_util::future::{join, join_all};
use leader::{Failure, Leader, Shared};
use policy::{Backlog, Policy};
use schedule::{Lane, Observation, Schedule};
use sorter::Budget;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;
use survivors::Expiry;
use tidelog_metadata::PartitionMap;
use tidelog_node::LocalReplica;
use tidelog_protocol::{Description, Start};
use tidelog_types::{CompactionState, Generation, Index, NodeId, Offsets, PartitionId, ReplicatedMs};

/// The interval at which a node looks for partitions that have changed.
const TICK: Duration = Duration::from_secs(1);
/// The keys of all running cycles may take `kafka.memory` divided by this number, in addition to that memory.
const KEYS_MEMORY_DIVISOR: usize = 4;

/// Compacts the partitions that this node leads whenever they need it. Never returns.
pub(crate) async fn run(node: &LocalNode, progress: &Mutex<Progress>, create_file: CreateScratchFile) {
    let shared = Shared::new(node.options.compaction_rate);
    let compactor = Compactor {
        node,
        progress,
        create_file,
        shared,
        schedules: RefCell::default(),
        queued: Signal::default(),
    };
    join(compactor.find_due_partitions(), join_all(Lane::ALL.map(|lane| compactor.run_lane(lane)))).await;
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

/// A compacted partition that this node leads, as the catalog describes it.
struct Partition {
    replica: LocalReplica,
    log_name: String,
    policy: Policy,
    settings_version: u64,
    generation: Generation,
    high_water: Index,
}

impl Partition {
    fn look_up(node: &LocalNode, id: PartitionId) -> Option<Partition> {
        let map = node.catalog().map;
        let log = map.log(map.entry(id)?.log)?;
        let replica = node.handles.replica(id);
        Some(Partition {
            generation: node.leader_generation(&replica)?,
            policy: Policy::of(log)?,
            log_name: log.name.clone(),
            settings_version: log.version,
            high_water: replica.watermarks().high_water,
            replica,
        })
    }
}

struct Compactor<'a> {
    node: &'a LocalNode,
    progress: &'a Mutex<Progress>,
    create_file: CreateScratchFile,
    shared: Shared,
    schedules: RefCell<BTreeMap<PartitionId, Schedule>>,
    /// Raised when a partition gets a turn in a lane.
    queued: Signal,
}

impl Compactor<'_> {
    fn with_schedule<T>(&self, id: PartitionId, f: impl FnOnce(&mut Schedule) -> T) -> T {
        f(self.schedules.borrow_mut().entry(id).or_default())
    }

    async fn find_due_partitions(&self) {
        let node = self.node;
        loop {
            node.time.sleep(TICK).await;
            let ids = compacted_partitions(&node.catalog().map, node.id);
            self.schedules.borrow_mut().retain(|id, schedule| ids.contains(id) || schedule.turn().is_some());
            let mut led_partitions = BTreeSet::new();
            for id in ids {
                let Some(partition) = Partition::look_up(node, id) else { continue };
                led_partitions.insert(id);
                let Partition { policy, settings_version, generation, high_water, .. } = partition;
                let key = (settings_version, generation);
                if !self.with_schedule(id, |schedule| {
                    schedule.needs_inspection(&policy, key, high_water, node.now())
                }) {
                    continue;
                }
                match self
                    .inspect(&partition, &Leader::new(node, &partition.replica, &self.shared, u64::MAX))
                    .await
                {
                    Ok(None) => lock(self.progress).on_idle(id),
                    Ok(Some((description, Observation { time, backlog, .. }))) => {
                        let deadline = node.now().after(policy.time_left(&backlog, time));
                        self.with_schedule(id, |schedule| schedule.on_due(description.bytes, deadline));
                        self.queued.raise();
                    }
                    Err(error) => self.on_failed(&partition, &error),
                }
            }
            let due_partitions = self.schedules.borrow().values().filter_map(Schedule::turn).count();
            lock(self.progress).on_scan(&led_partitions, due_partitions);
        }
    }

    /// Returns the partition's state if a cycle is due, and otherwise tells its schedule why not.
    async fn inspect(
        &self,
        partition: &Partition,
        leader: &Leader<'_>,
    ) -> Result<Option<(Description, Observation)>, Failure> {
        let id = partition.replica.id();
        let policy = &partition.policy;
        let description = leader.describe().await?;
        if description.settings_version != partition.settings_version {
            return Err("the partition and this node's catalog have different settings".into());
        }
        let observation = self.observe(partition, leader, &description).await?;
        let Observation { time: now, mut backlog, .. } = observation;
        lock(self.progress).on_inspected(id, backlog.dirty_bytes);
        if !policy.is_due(&backlog, now) {
            self.with_schedule(id, |schedule| schedule.on_idle(observation, self.node.now()));
            return Ok(None);
        }
        if backlog.open_end.is_none() {
            let first_young =
                Start::Time(ReplicatedMs(now.0.saturating_sub(policy.lag_ms()).saturating_add(1)));
            let first_young = leader.read(first_young, 1).await?.offsets.start;
            backlog.limit = backlog.limit.min(first_young.max(backlog.dirty.start));
        }
        if !policy.is_due(&backlog, now) {
            self.with_schedule(id, |schedule| schedule.on_too_young(observation, policy, self.node.now()));
            return Ok(None);
        }
        Ok(Some((description, Observation { backlog, ..observation })))
    }

    async fn observe(
        &self,
        partition: &Partition,
        leader: &Leader<'_>,
        description: &Description,
    ) -> Result<Observation, Failure> {
        let Description { bounds, bytes, time, ref cursors, .. } = *description;
        let CompactionState { set, open, end_min, .. } = description.compaction;
        let at = self.node.now();
        let dirty = Offsets { start: set.map_or(bounds.start, |set| set.end), end: bounds.end };
        let mut oldest_dirty =
            self.with_schedule(partition.replica.id(), |schedule| schedule.oldest_dirty(dirty.start));
        if oldest_dirty.is_none() && !dirty.is_empty() {
            let page = leader.read(dirty.start.into(), 1).await?;
            oldest_dirty = page.entries.first().map(|(header, _)| header.timestamp);
        }
        let limit = cursors.iter().map(|cursor| cursor.offset).fold(bounds.end, Ord::min);
        let dirty_bytes = bytes.saturating_sub(set.map_or(0, |set| set.bytes.get()));
        let open_end = open.map(|last| last.cycle.end);
        Ok(Observation {
            at,
            time: time.ok_or("the replica has not reported its time")?,
            high_water: partition.high_water,
            valid_for: cursors.iter().filter_map(|cursor| cursor.expires_in).min(),
            backlog: Backlog { set, dirty, dirty_bytes, oldest_dirty, limit, end_min, open_end },
        })
    }

    /// Runs the cycles of a lane, earliest deadline first.
    async fn run_lane(&self, lane: Lane) {
        loop {
            let deadline_of = |(id, schedule): (&PartitionId, &Schedule)| {
                schedule.turn().filter(|turn| turn.lane == lane).map(|turn| (turn.deadline, *id))
            };
            let next = self.schedules.borrow().iter().filter_map(deadline_of).min();
            match next {
                Some((_, id)) => self.take_turn(id, lane).await,
                None => _ = self.queued.subscribe().await,
            }
        }
    }

    async fn take_turn(&self, id: PartitionId, lane: Lane) {
        let Some(partition) = Partition::look_up(self.node, id) else {
            self.with_schedule(id, |schedule| schedule.end_turn(0));
            return;
        };
        let leader = Leader::new(self.node, &partition.replica, &self.shared, lane.work_bytes_max());
        let outcome = self.compact(&partition, &leader).await;
        if !self.with_schedule(id, |schedule| schedule.end_turn(leader.work_bytes())) {
            return self.queued.raise();
        }
        match outcome {
            Ok(None) => lock(self.progress).on_idle(id),
            Ok(Some(offsets)) => {
                lock(self.progress).on_compacted(id);
                self.with_schedule(id, |schedule| schedule.on_compacted(self.node.now()));
                tracing::debug!(log = partition.log_name, partition = %id, %offsets, "compacted");
            }
            Err(error) => self.on_failed(&partition, &error),
        }
    }

    /// Returns the offsets that a cycle has compacted, or `None` if no cycle is due any more.
    async fn compact(&self, partition: &Partition, leader: &Leader<'_>) -> Result<Option<Offsets>, Failure> {
        let Some((description, observation)) = self.inspect(partition, leader).await? else {
            return Ok(None);
        };
        let Observation { time: now, backlog, .. } = observation;
        let policy = partition.policy;
        let expiry = Expiry {
            policy,
            now,
            log_end: backlog.dirty.end,
            compacted_at: description.compaction.compacted_at,
        };
        let budget = Budget {
            memory_bytes: self.node.options.memory / KEYS_MEMORY_DIVISOR / Lane::ALL.len(),
            reserve: &|bytes| leader.reserve(bytes, description.cycle_room_bytes),
            create_file: &self.create_file,
        };
        // A cursor within a batch makes the cycle end before that batch.
        let is_worthwhile = |limit| {
            let makes_progress = limit > backlog.dirty.start && limit >= backlog.end_min;
            makes_progress || policy.is_due(&Backlog { limit, ..backlog }, now)
        };
        let cycle = Cycle { leader, description: &description };
        let offsets = cycle.run(expiry, budget, (backlog.limit, is_worthwhile)).await?;
        if offsets.is_none() {
            self.with_schedule(partition.replica.id(), |schedule| {
                schedule.on_idle(observation, self.node.now())
            });
        }
        Ok(offsets)
    }

    fn on_failed(&self, partition: &Partition, error: &Failure) {
        let log = &partition.log_name;
        let id = partition.replica.id();
        lock(self.progress).on_failed(id, log, error.to_string());
        // One failure is normal, for example after an election.
        match self.with_schedule(id, |schedule| schedule.on_failed(self.node.now())) {
            1 => tracing::debug!(log, partition = %id, %error, "a compaction cycle has failed"),
            failures => tracing::warn!(log, partition = %id, failures, %error, "compaction keeps failing"),
        }
    }
}
