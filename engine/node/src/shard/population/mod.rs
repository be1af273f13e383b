//! [`Population`] begins and ends replicas: when the WAL is opened, by the catalog ([`self::catalog`]), and by the members
//! of their partitions ([`super::replicas::members`]).

pub(super) mod catalog;
pub(crate) mod dry_run;
pub(super) mod machines;
pub(super) mod origins;
pub(super) mod starter;

use super::lifecycle::OpenedWal;
use super::lifecycle::open_wal::OpenWal;
use super::network::Network;
use super::replicas::Replicas;
use crate::mailbox::life_cycle::LifeCycle;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::replica::PartitionReplica;
use catalog::{CatalogFollower, CatalogStep, Mark, Presence};
use machines::Machines;
use origins::PartitionOrigin;
use starter::Starter;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_consensus::{Observation, RestoredState};
use tidelog_io::{Completion, Foreground, Io, Op, Output};
use tidelog_metadata::{PartitionLifecycle, PartitionMap};
use tidelog_types::{Clock, Generation, PartitionId, Position};
use tidelog_wal::RecoveryReport;

/// The maximum number of the catalog's steps in one turn.
const STEPS_PER_TURN: usize = 256;

/// The source of a shard's replicas. It outlives each opening of the WAL.
pub(super) struct Population {
    options: Options,
    life_cycle: Arc<LifeCycle>,
    pub(super) machines: Machines,
    /// The recovery report of the last opening.
    pub(super) report: Option<RecoveryReport>,
    /// Whether the limit of a turn left steps of the catalog undone.
    pub(super) has_steps_left: bool,
}

impl Population {
    pub(super) fn new(options: &Options, machines: Machines, life_cycle: Arc<LifeCycle>) -> Population {
        Population { options: options.clone(), life_cycle, machines, report: None, has_steps_left: false }
    }

    /// Starts a replica, as a follower, for each partition that has an initial replica here or one in the WAL. `others`
    /// receives the completions that arrive meanwhile.
    pub(super) fn start(
        &mut self,
        io: &mut dyn Io,
        clock: Clock,
        opened: OpenedWal,
        excluded: bool,
        others: &mut Vec<Completion>,
    ) -> Result<OpenWal, Error> {
        let OpenedWal { wal, mut recovering, initial_placement, cluster, directory, .. } = opened;
        let (options, mark, origins) =
            (&self.options, Mark::from(wal.catalog_mark()), recovering.take_origins());
        let own = (options.node, directory);
        let core = PartitionOrigin::of_core(&initial_placement, PartitionId::CORE);
        let has_core = core.is_some_and(|core| core.begins_on(own)) && options.is_here(PartitionId::CORE);
        let found: BTreeSet<PartitionId> = has_core
            .then_some(PartitionId::CORE)
            .into_iter()
            .chain(wal.partitions())
            .chain(recovering.partitions())
            .chain(origins.keys().copied())
            .collect();
        let catalog = CatalogFollower::new(own, mark, found.clone());
        let mut replicas = Replicas::new(directory, options.limits.peer_bytes, origins);
        let mut starter = Starter {
            options,
            machines: &mut self.machines,
            table: &self.life_cycle.replicas,
            report: self.report.as_ref(),
            cluster,
            excluded,
            clock,
        };
        for &id in &found {
            let restored = recovering.take(id)?;
            if restored.is_removed() {
                let kept_until = clock.now.after(self.options.keep.removed_age);
                replicas.insert_former(id, &restored, (wal.last(id) != Position::ZERO).then_some(kept_until));
                continue;
            }
            let stored = replicas.origins.get(&id).cloned();
            match stored.or_else(|| PartitionOrigin::of_core(&initial_placement, id)) {
                Some(origin) if origin.begins_on(own) || restored.added() != Position::ZERO => {
                    replicas.partitions.insert(id, starter.resume(io, (id, &origin), restored, others)?);
                }
                Some(_) => {} // there was never a replica here
                None => {
                    tracing::warn!(partition = %id, "the WAL has lost the partition's origin. Its replica starts when the consistent core has supplied it");
                    replicas.dormant.insert(id, restored);
                }
            }
        }
        let mut open = OpenWal::new(options, cluster, (initial_placement, catalog), wal, replicas);
        if mark != Mark::default() {
            // The last process may have ended between the drop of a partition and the removal of its snapshots.
            let mut fg = Foreground::new(io);
            let left = with_snapshots(&mut fg, &options.data_dir).into_iter();
            left.filter(|id| options.is_here(*id) && !found.contains(id))
                .for_each(|id| open.snapshots.forget(id));
            others.extend(fg.finish());
        }
        open.is_excluded = excluded;
        Ok(open)
    }

    /// Begins the replicas of created partitions, and drops deleted partitions.
    /// The start of a dormant replica waits for the disk. It ends the call, which returns the completions of that time.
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
        self.has_steps_left = false;
        while let Some((_, id, machine)) =
            open.dropped.pop_front_if(|(batch, ..)| *batch <= open.wal.durable_batch())
        {
            // Until now a restart would have needed the snapshot and the state.
            machine.into_iter().for_each(crate::replica::Machine::remove);
            open.snapshots.forget(id);
            self.life_cycle.events.publish(crate::mailbox::events::Event::Deleted { partition: id });
        }
        if open.catalog.has_followed(map) || is_stopping {
            return Ok(None);
        }
        let mut others = None;
        for _ in 0..STEPS_PER_TURN {
            if let Some(map) = map {
                let is_outdated = |id| {
                    let stored = open.replicas.origins.get(&id).map(|origin| origin.fed);
                    stored.zip(map.held(id)).is_some_and(|(fed, held)| fed != held.machines.fed)
                };
                open.catalog.follow(map, |id| match self.options.is_here(id) {
                    false => Presence::OtherShard,
                    true if is_outdated(id) => Presence::Dormant,
                    true if id == PartitionId::CORE => Presence::Present,
                    true => open.replicas.presence(id),
                });
            }
            let is_done = match open.catalog.next() {
                None => false,
                Some(CatalogStep::Begin(id)) => self.begin_initial(io, open, network, clock, id).is_some(),
                Some(CatalogStep::Wake(id)) => self.wake(io, open, network, clock, id, &mut others)?,
                Some(CatalogStep::Mark(mark)) => open.wal.append_catalog_mark(mark.into()).is_ok(),
                Some(CatalogStep::Drop(id)) => self.drop_partition(io, open, network, clock, id).is_some(),
            };
            // A step for which the WAL has no room is tried again when a write has ended.
            if !is_done {
                return Ok(None);
            }
            open.catalog.done();
            if others.is_some() {
                break;
            }
        }
        self.has_steps_left = true;
        Ok(others)
    }

    fn starter(&mut self, open: &OpenWal, clock: Clock) -> Starter<'_> {
        Starter {
            options: &self.options,
            machines: &mut self.machines,
            table: &self.life_cycle.replicas,
            report: self.report.as_ref(),
            cluster: open.cluster,
            excluded: open.is_excluded,
            clock,
        }
    }

    /// Begins an initial replica. Its origin precedes its first vote in the WAL. Returns `None` if there is no room.
    fn begin_initial(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
    ) -> Option<()> {
        let Some(origin) = PartitionOrigin::listed(open.catalog.map()?, id) else { return Some(()) };
        let ticket = open.wal.append_created(id, &origin.to_bytes()).ok()?;
        tracing::debug!(partition = %id, log = %origin.log, number = origin.number, "a replica of a new partition begins");
        let restored = RestoredState::joining(Position::ZERO, ticket, (Generation::ZERO, None));
        let partition = self.starter(open, clock).begin(io, id, &origin, restored);
        open.insert(network, clock, partition);
        let (campaigns, until) = (origin.prefers(self.options.node), open.end_of_wait(clock.now));
        let (replicas, _, mut cx) = open.split(io, network, clock);
        replicas.origins.insert(id, origin);
        replicas.writes.expect_leader(id, until);
        if campaigns {
            replicas.campaign(&mut cx, id);
        }
        Some(())
    }

    /// Stores the origin from the catalog, and starts a dormant replica. Returns `false` if the WAL has no room.
    fn wake(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
        others: &mut Option<Vec<Completion>>,
    ) -> Result<bool, Error> {
        let Some(origin) = open.catalog.map().and_then(|map| PartitionOrigin::listed(map, id)) else {
            return Ok(true);
        };
        if open.wal.append_origin(id, &origin.to_bytes()).is_err() {
            return Ok(false);
        }
        open.replicas.origins.insert(id, origin.clone());
        if let Some(replica) = open.replicas.touch(id) {
            replica.set_fed(origin.fed);
        }
        let own = (self.options.node, open.replicas.directory());
        let restored = open.replicas.dormant.remove(&id);
        let restored =
            restored.filter(|restored| origin.begins_on(own) || restored.added() != Position::ZERO);
        if let Some(restored) = restored {
            let partition =
                self.starter(open, clock).resume(io, (id, &origin), restored, others.insert(Vec::new()))?;
            open.insert(network, clock, partition);
        }
        Ok(true)
    }

    /// Drops everything of a deleted partition. Returns `None` if the WAL has no room.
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
        if let (true, machine) = replicas.forget(&mut cx, id) {
            tracing::debug!(%id, "the partition of a deleted log is dropped");
            open.dropped.push_back((open.wal.growing_batch(), id, machine));
        }
        self.life_cycle.replicas.forget(id);
        Some(())
    }

    /// Ends the replicas that have left their partitions, and begins those that leaders send to.
    pub(super) fn follow_members(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
    ) {
        if !open.outbox.has_news() {
            return;
        }
        let (removed, mut joining) = (open.outbox.take_removed(), open.outbox.take_added());
        for id in removed {
            let (replicas, _, mut cx) = open.split(io, network, clock);
            replicas.end_replica(&mut cx, id, self.options.keep.removed_age);
        }
        joining.sort_unstable();
        joining.dedup();
        for (id, added) in joining {
            self.begin_added(io, open, network, clock, id, added);
        }
    }

    /// Begins the replica that the entry `added` has added. Returns `None` if that is not possible now. The leader then
    /// sends again.
    fn begin_added(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        network: &mut Network,
        clock: Clock,
        id: PartitionId,
        added: Position,
    ) -> Option<()> {
        let origin = open.admit(id)?;
        let (replicas, _, mut cx) = open.split(io, network, clock);
        let restored = replicas.begin_replica(&mut cx, id, added)?;
        let mut partition = self.starter(open, clock).begin(io, id, &origin, restored);
        partition.observe(clock.now, Observation::EarlierLeasePromises);
        open.insert(network, clock, partition);
        Some(())
    }
}

/// Returns the partitions that have a directory of snapshots.
fn with_snapshots(fg: &mut Foreground<'_>, data_dir: &DataDir) -> Vec<PartitionId> {
    let Ok(Output::Names(names)) = fg.run(Op::List { path: data_dir.snapshot_root() }) else {
        return Vec::new();
    };
    names.iter().filter_map(|name| name.parse().ok()).map(PartitionId).collect()
}

impl OpenWal {
    /// Adds a replica, and tells it of the channels.
    fn insert(&mut self, network: &Network, clock: Clock, mut partition: PartitionReplica) {
        let id = partition.id();
        for peer in network.connected.iter().filter(|peer| peer.holds(id)) {
            partition.observe(clock.now, Observation::ChannelUp(peer.node));
        }
        if partition.is_damaged() {
            self.outbox.damaged_at_opening(id);
        }
        self.replicas.insert(id, partition);
    }

    /// Whether the shard knows that a partition was deleted.
    pub(super) fn is_deleted(&self, id: PartitionId) -> bool {
        self.catalog.map().is_some_and(|map| map.lifecycle(id) == PartitionLifecycle::Deleted)
    }

    /// Returns the origin of a partition for which a leader's message may begin a replica, and stores it if it is new.
    fn admit(&mut self, id: PartitionId) -> Option<PartitionOrigin> {
        if self.is_deleted(id) || self.replicas.dormant.contains_key(&id) {
            return None;
        }
        let known = self.replicas.origins.get(&id).cloned();
        let origin = match known.or_else(|| PartitionOrigin::of_core(&self.initial_placement, id)) {
            Some(origin) => origin,
            None => {
                let origin = PartitionOrigin::listed(self.catalog.trusted()?, id)?;
                self.wal.append_origin(id, &origin.to_bytes()).ok()?;
                self.replicas.origins.insert(id, origin.clone());
                origin
            }
        };
        self.catalog.note_joined(id);
        Some(origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::NoTransport;
    use crate::services::ApplyThreads;

    #[test]
    fn a_replica_begins_and_ends_with_its_log_unless_the_shard_stops() {
        let (world, mut io, options) = crate::shard::testing::site();
        world.make_directory(1, options.data_dir.wal(options.shard));
        let machines = Machines::new(Box::new(|_| None), ApplyThreads::new(None, Default::default()));
        let mut population = Population::new(&options, machines, Arc::default());
        let mut identity = crate::model::identity::tests::sample();
        identity.wal_epoch = 0;
        let (opened, _) = OpenedWal::open(&mut io, &options, &identity, &mut Vec::new()).unwrap();
        let (clock, mut network) = (io.clock(), Network::new(&options, Box::new(NoTransport)));
        let mut open = population.start(&mut io, clock, opened, false, &mut Vec::new()).unwrap();
        assert!(open.replicas.partitions.get(PartitionId::CORE).is_some());
        let (id, [_, live, after]) = catalog::tests::history();
        for (map, stops, is_here) in [(&live, true, false), (&live, false, true), (&after, false, false)] {
            population.follow_catalog(&mut io, &mut open, &mut network, clock, Some(map), stops).unwrap();
            assert_eq!(open.replicas.partitions.get(id).is_some(), is_here);
        }
        population.follow_catalog(&mut io, &mut open, &mut network, clock, Some(&after), false).unwrap();
        assert_eq!(open.dropped.len(), 1, "the files stay until the drop is durable");
    }
}
