//! [`ReplicaManager`] starts and removes a shard's replicas: when the WAL is opened, when the catalog of logs changes
//! ([`super::catalog`]), and when the membership of a partition changes ([`super::replicas::members`]).
//!
//! A replica can only start if the shard has the partition's origin. A replica whose origin the WAL has lost is
//! *dormant* until the catalog supplies the origin again.
//!
//! The WAL has no *room* while the batch that it is filling is full. A step that finds no room is retried later.

pub(crate) mod dry_run;
pub(super) mod replica_builder;
pub(super) mod state_machines;

use super::catalog::{CatalogFollower, CatalogMark, CatalogStep, Presence};
use super::network::Network;
use super::open_wal::OpenWal;
use super::recovery::OpenedWal;
use super::recovery::origins::PartitionOrigin;
use super::replicas::Replicas;
use crate::mailbox::lifecycle::Lifecycle;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::replica::PartitionReplica;
use replica_builder::ReplicaBuilder;
use state_machines::StateMachines;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Observation, RestoredState};
use tidelog_io::{Completion, Foreground, Io, Op, Output};
use tidelog_metadata::{PartitionLifecycle, PartitionMap};
use tidelog_types::{Clock, Generation, PartitionId, Position};
use tidelog_wal::RecoveryReport;

/// The maximum number of catalog steps in one tick.
const STEPS_PER_TICK: usize = 256;
/// How long requests wait for the first leader of a partition with one replica. Its election waits only for the local
/// disk, and a rejected request would have no other node to turn to.
const SINGLE_REPLICA_LEADER_WAIT: Duration = Duration::from_secs(30);

/// Starts and removes a shard's replicas. It persists when the WAL is reopened.
pub(super) struct ReplicaManager {
    options: Options,
    lifecycle: Arc<Lifecycle>,
    pub(super) state_machines: StateMachines,
    /// The report of the last WAL recovery.
    pub(super) recovery_report: Option<RecoveryReport>,
    /// Whether the per-tick limit has left catalog steps undone.
    pub(super) has_pending_steps: bool,
}

impl ReplicaManager {
    pub(super) fn new(
        options: &Options,
        state_machines: StateMachines,
        lifecycle: Arc<Lifecycle>,
    ) -> ReplicaManager {
        ReplicaManager {
            options: options.clone(),
            lifecycle,
            state_machines,
            recovery_report: None,
            has_pending_steps: false,
        }
    }

    /// Starts a follower for each partition that has an initial replica on this shard or a replica in the WAL.
    /// Unrelated I/O completions that arrive meanwhile are added to `other_completions`.
    pub(super) fn start(
        &mut self,
        io: &mut dyn Io,
        clock: Clock,
        opened: OpenedWal,
        is_excluded: bool,
        other_completions: &mut Vec<Completion>,
    ) -> Result<OpenWal, Error> {
        let OpenedWal { wal, mut replayed, initial_placement, cluster_tag, incarnation, .. } = opened;
        let options = &self.options;
        let mark = CatalogMark::from(wal.catalog_mark());
        let origins = replayed.take_origins();
        let local_node = (options.node, incarnation);
        let core_origin = PartitionOrigin::for_core(&initial_placement, PartitionId::CORE);
        let has_core = core_origin.is_some_and(|core_origin| core_origin.starts_on(local_node))
            && options.owns_partition(PartitionId::CORE);
        let found_partitions: BTreeSet<PartitionId> = has_core
            .then_some(PartitionId::CORE)
            .into_iter()
            .chain(wal.partitions())
            .chain(replayed.partitions())
            .chain(origins.keys().copied())
            .collect();
        let catalog = CatalogFollower::new(local_node, mark, found_partitions.clone());
        let mut replicas = Replicas::new(incarnation, options, origins);
        let mut builder = ReplicaBuilder {
            options,
            state_machines: &mut self.state_machines,
            replica_table: &self.lifecycle.replicas,
            recovery_report: self.recovery_report.as_ref(),
            cluster_tag,
            is_excluded,
            clock,
        };
        for &id in &found_partitions {
            let restored = replayed.take(id)?;
            if restored.is_removed() {
                let retained_until = clock.now.after(self.options.retention.removed_age);
                replicas.absent.insert_former(
                    id,
                    &restored,
                    (wal.last(id) != Position::ZERO).then_some(retained_until),
                );
                continue;
            }
            let stored_origin = replicas.absent.origin(id).cloned();
            match stored_origin.or_else(|| PartitionOrigin::for_core(&initial_placement, id)) {
                // This node has either an initial replica, or a replica that a membership change has added.
                Some(origin) if origin.starts_on(local_node) || restored.added() != Position::ZERO => {
                    let partition = builder.recover(io, (id, &origin), restored, other_completions)?;
                    // All replicas are touched when the shard registers its channels.
                    replicas.running.all_without_touch().insert(id, partition);
                }
                Some(_) => {} // there was never a replica here
                None => {
                    tracing::warn!(partition = %id, "the partition's creation metadata is missing from the WAL. The \
                         replica will start once the consistent core has supplied it");
                    replicas.absent.insert_dormant(id, restored);
                    tidelog_types::Branch::ReplicaDormant.mark();
                }
            }
        }
        let mut open = OpenWal::new(options, cluster_tag, (initial_placement, catalog), wal, replicas);
        if mark != CatalogMark::default() {
            // The previous process may have exited between dropping a partition and removing its snapshots.
            let mut foreground = Foreground::new(io);
            let snapshot_partitions =
                partitions_with_snapshots(&mut foreground, &options.data_dir).into_iter();
            snapshot_partitions
                .filter(|id| options.owns_partition(*id) && !found_partitions.contains(id))
                .for_each(|id| open.snapshots.forget(id));
            other_completions.extend(foreground.finish());
        }
        open.is_excluded = is_excluded;
        Ok(open)
    }

    /// Starts the replicas of created partitions, and drops deleted partitions. Starting a dormant replica blocks on
    /// the disk, so the call ends after that step and returns the completions that arrived meanwhile.
    ///
    /// # Errors
    /// If a dormant replica cannot be started.
    pub(super) fn follow_catalog(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        map: Option<&Arc<PartitionMap>>,
        is_stopping: bool,
    ) -> Result<Option<Vec<Completion>>, Error> {
        self.has_pending_steps = false;
        while let Some((_, id, machine)) =
            open.pending_drops.pop_front_if(|(batch, ..)| *batch <= open.wal.durable_batch())
        {
            // Until the drop was durable, a restart would have needed the snapshot and the state.
            machine.into_iter().for_each(crate::replica::Machine::remove);
            open.snapshots.forget(id);
            self.lifecycle.events.publish(crate::mailbox::events::Event::Deleted { partition: id });
        }
        if open.catalog.is_caught_up(map) || is_stopping {
            return Ok(None);
        }
        let mut other_completions = None;
        for _ in 0..STEPS_PER_TICK {
            if let Some(map) = map {
                let is_origin_outdated = |id| {
                    let stored_has_state_machine =
                        open.replicas.absent.origin(id).map(|origin| origin.has_state_machine);
                    stored_has_state_machine.zip(map.entry(id)).is_some_and(|(has_state_machine, entry)| {
                        has_state_machine != entry.state_machines.has_state_machine
                    })
                };
                open.catalog.follow(map, |id| match self.options.owns_partition(id) {
                    false => Presence::OtherShard,
                    true if is_origin_outdated(id) => Presence::Dormant,
                    true if id == PartitionId::CORE => Presence::Present,
                    true => open.replicas.absent.presence(id),
                });
            }
            let is_step_done = match open.catalog.next_step() {
                None => false,
                Some(CatalogStep::Start(id)) => {
                    self.start_initial_replica(io, open, network, clock, id).is_some()
                }
                Some(CatalogStep::UpdateOrigin(id)) => {
                    self.update_origin(io, open, network, clock, id, &mut other_completions)?
                }
                Some(CatalogStep::WriteMark(mark)) => open.wal.append_catalog_mark(mark.into()).is_ok(),
                Some(CatalogStep::Drop(id)) => self.drop_partition(io, open, network, clock, id).is_some(),
            };
            // A step for which the WAL has no room is retried when a write has completed.
            if !is_step_done {
                return Ok(None);
            }
            open.catalog.complete_step();
            if other_completions.is_some() {
                break;
            }
        }
        self.has_pending_steps = true;
        Ok(other_completions)
    }

    fn builder(&mut self, open: &OpenWal, clock: Clock) -> ReplicaBuilder<'_> {
        ReplicaBuilder {
            options: &self.options,
            state_machines: &mut self.state_machines,
            replica_table: &self.lifecycle.replicas,
            recovery_report: self.recovery_report.as_ref(),
            cluster_tag: open.cluster_tag,
            is_excluded: open.is_excluded,
            clock,
        }
    }

    /// Starts an initial replica. Its origin is written to the WAL before its first vote. Returns `None` if the WAL has
    /// no room.
    fn start_initial_replica(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
    ) -> Option<()> {
        let Some(origin) = PartitionOrigin::from_catalog(open.catalog.map()?, id) else { return Some(()) };
        let ticket = open.wal.append_created(id, &origin.to_bytes()).ok()?;
        tracing::debug!(partition = %id, log = %origin.log, number = origin.number, "starting a replica of a new partition");
        let restored = RestoredState::joining(Position::ZERO, ticket, (Generation::ZERO, None));
        let partition = self.builder(open, clock).create(io, id, &origin, restored);
        open.insert_replica(network, clock, partition);
        let should_campaign = origin.is_preferred_leader(self.options.node);
        let deadline = match origin.nodes().count() {
            1 => clock.now.after(SINGLE_REPLICA_LEADER_WAIT),
            _ => open.new_partition_deadline(clock.now),
        };
        let (replicas, _, mut cx) = open.split(io, network, clock);
        replicas.absent.set_origin(id, origin);
        replicas.writes.expect_leader(id, deadline);
        if should_campaign {
            replicas.running.campaign(&mut cx, id);
        }
        Some(())
    }

    /// Stores the origin from the catalog, and starts a dormant replica. Returns `false` if the WAL has no room.
    fn update_origin(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
        other_completions: &mut Option<Vec<Completion>>,
    ) -> Result<bool, Error> {
        let Some(origin) = open.catalog.map().and_then(|map| PartitionOrigin::from_catalog(map, id)) else {
            return Ok(true);
        };
        if open.wal.append_creation_metadata(id, &origin.to_bytes()).is_err() {
            return Ok(false);
        }
        open.replicas.absent.set_origin(id, origin.clone());
        if let Some(replica) = open.replicas.running.touch(id) {
            replica.set_partition_has_state_machine(origin.has_state_machine);
        }
        let local_node = (self.options.node, open.replicas.absent.directory());
        let restored = open.replicas.absent.take_dormant(id);
        let restored =
            restored.filter(|restored| origin.starts_on(local_node) || restored.added() != Position::ZERO);
        if let Some(restored) = restored {
            let partition = self.builder(open, clock).recover(
                io,
                (id, &origin),
                restored,
                other_completions.insert(Vec::new()),
            )?;
            open.insert_replica(network, clock, partition);
        }
        Ok(true)
    }

    /// Drops all state of a deleted partition. Returns `None` if the WAL has no room.
    fn drop_partition(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
    ) -> Option<()> {
        open.wal.append_forget(id).ok()?;
        let (replicas, _, mut cx) = open.split(io, network, clock);
        let (had_state, machine) = replicas.forget(&mut cx, id);
        if had_state {
            tracing::debug!(%id, "dropping the partition of a deleted log");
            tidelog_types::Branch::PartitionDropped.mark();
            open.pending_drops.push_back((open.wal.growing_batch(), id, machine));
        }
        self.lifecycle.replicas.remove(id);
        Some(())
    }

    /// Removes the replicas that have left their partitions, and starts newly added replicas to which a leader has sent
    /// messages.
    pub(super) fn apply_membership_changes(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
    ) {
        if !open.outbox.has_pending_events() {
            return;
        }
        let removed_partitions = open.outbox.take_removed();
        let mut added_replicas = open.outbox.take_added();
        for id in removed_partitions {
            let (replicas, _, mut cx) = open.split(io, network, clock);
            replicas.remove_replica(&mut cx, id, self.options.retention.removed_age);
        }
        added_replicas.sort_unstable();
        added_replicas.dedup();
        for (id, added_at) in added_replicas {
            self.start_added_replica(io, open, network, clock, id, added_at);
        }
    }

    /// Starts the replica that was added by the configuration entry at `added_at`. Returns `None` if that is not
    /// possible now, in which case the leader resends its message.
    fn start_added_replica(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
        added_at: Position,
    ) -> Option<()> {
        let origin = open.origin_for_new_replica(id)?;
        let (replicas, _, mut cx) = open.split(io, network, clock);
        let restored = replicas.create_replica(&mut cx, id, added_at)?;
        let mut partition = self.builder(open, clock).create(io, id, &origin, restored);
        // An earlier replica on this node may have promised not to vote during a leader's lease, which still binds the
        // node.
        partition.observe(clock.now, Observation::EarlierLeasePromises);
        open.insert_replica(network, clock, partition);
        Some(())
    }
}

/// Returns the partitions that have a snapshot directory.
fn partitions_with_snapshots(foreground: &mut Foreground<'_>, data_dir: &DataDir) -> Vec<PartitionId> {
    let Ok(Output::Names(names)) = foreground.run(Op::List { path: data_dir.snapshot_root() }) else {
        return Vec::new();
    };
    names.iter().filter_map(|name| name.parse().ok()).map(PartitionId).collect()
}

impl OpenWal {
    /// Adds a replica, and notifies it of the established channels.
    fn insert_replica(&mut self, network: &Network, clock: Clock, mut partition: PartitionReplica) {
        let id = partition.id();
        for peer in network.connected.iter().filter(|peer| peer.owns_partition(id)) {
            partition.observe(clock.now, Observation::ChannelUp(peer.node));
        }
        if partition.is_corrupt() {
            self.outbox.report_corrupt_at_open(id);
        }
        self.replicas.insert(id, partition);
    }

    /// Whether the shard knows that a partition was deleted.
    pub(super) fn is_deleted(&self, id: PartitionId) -> bool {
        self.catalog.map().is_some_and(|map| map.lifecycle(id) == PartitionLifecycle::Deleted)
    }

    /// If a leader's message may start a replica of this partition, returns the partition's origin, and stores the
    /// origin if it is new.
    fn origin_for_new_replica(&mut self, id: PartitionId) -> Option<PartitionOrigin> {
        if self.is_deleted(id) || self.replicas.absent.presence(id) == Presence::Dormant {
            return None;
        }
        let stored_origin = self.replicas.absent.origin(id).cloned();
        let origin = match stored_origin.or_else(|| PartitionOrigin::for_core(&self.initial_placement, id)) {
            Some(origin) => origin,
            None => {
                let origin = PartitionOrigin::from_catalog(self.catalog.trusted_map()?, id)?;
                self.wal.append_creation_metadata(id, &origin.to_bytes()).ok()?;
                self.replicas.absent.set_origin(id, origin.clone());
                origin
            }
        };
        self.catalog.record_joined(id);
        Some(origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::NoTransport;
    use crate::services::ApplyThreads;

    #[test]
    fn replica_follows_log_creation_and_deletion_unless_stopping() {
        let (world, mut io, options) = crate::shard::testing::sim_node();
        world.make_directory(1, options.data_dir.wal(options.shard));
        let state_machines =
            StateMachines::new(Box::new(|_| None), ApplyThreads::new(None, Default::default(), 0));
        let mut manager = ReplicaManager::new(&options, state_machines, Arc::default());
        let mut identity = crate::model::identity::tests::sample();
        identity.wal_epoch = 0;
        let (opened, _) = OpenedWal::open(&mut io, &options, &identity, &mut Vec::new()).unwrap();
        let clock = io.clock();
        let mut network = Network::new(&options, Box::new(NoTransport));
        let mut open = manager.start(&mut io, clock, opened, false, &mut Vec::new()).unwrap();
        assert!(open.replicas.running.get(PartitionId::CORE).is_some());
        let (id, [_, map_with_log, map_after_delete]) = crate::shard::catalog::tests::history();
        for (map, is_stopping, has_replica) in
            [(&map_with_log, true, false), (&map_with_log, false, true), (&map_after_delete, false, false)]
        {
            manager.follow_catalog(&mut io, &mut open, &mut network, clock, Some(map), is_stopping).unwrap();
            assert_eq!(open.replicas.running.get(id).is_some(), has_replica);
        }
        manager
            .follow_catalog(&mut io, &mut open, &mut network, clock, Some(&map_after_delete), false)
            .unwrap();
        assert_eq!(open.pending_drops.len(), 1, "the files stay until the drop is durable");
    }
}
