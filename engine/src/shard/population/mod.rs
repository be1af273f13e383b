//! Replicas that begin and end while the WAL is open: by the catalog ([`self::catalog`]), and by the members of their
//! partitions ([`super::replicas::members`]).

pub(super) mod catalog;
pub(super) mod machines;
pub(super) mod origins;
pub(super) mod starter;

use super::Shard;
use super::lifecycle::open_wal::OpenWal;
use crate::model::error::Error;
use crate::replica::PartitionReplica;
use catalog::{CatalogStep, Presence};
use origins::PartitionOrigin;
use starter::Starter;
use tidelog_consensus::{Observation, Restored};
use tidelog_io::Io;
use tidelog_metadata::PartitionLifecycle;
use tidelog_types::{Generation, PartitionId, Position};

/// The maximum number of the catalog's steps in one turn.
const STEPS_PER_TURN: usize = 256;

impl Shard {
    /// Begins the replicas of created partitions, and drops deleted partitions.
    ///
    /// # Errors
    /// If a dormant replica cannot be started.
    pub(super) fn follow_catalog(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.has_steps_left = false;
        let Some(open) = self.state.open_mut() else { return Ok(()) };
        while let Some((_, id, machine)) =
            open.dropped.pop_front_if(|(batch, ..)| *batch <= open.wal.durable_batch())
        {
            // Until now a restart would have needed the snapshot and the state.
            machine.into_iter().for_each(crate::replica::Machine::remove);
            open.snapshots.forget(id);
            self.inbox.life_cycle.events.publish(crate::Event::Deleted { partition: id });
        }
        if open.catalog.has_followed(self.node.map.as_ref()) || self.stop.refuses_work() {
            return Ok(());
        }
        for _ in 0..STEPS_PER_TURN {
            let Some(open) = self.state.open_mut() else { return Ok(()) };

            if let Some(map) = &self.node.map {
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
                Some(CatalogStep::Begin(id)) => self.begin_initial(io, id).is_some(),
                Some(CatalogStep::Wake(id)) => self.wake(io, id)?,
                Some(CatalogStep::Mark(mark)) => open.wal.append_catalog_mark(mark.into()).is_ok(),
                Some(CatalogStep::Drop(id)) => self.drop_partition(io, id).is_some(),
            };
            // A step for which the WAL has no room is tried again when a write has ended.
            match self.state.open_mut() {
                Some(open) if is_done => open.catalog.done(),
                _ => return Ok(()),
            }
        }
        self.has_steps_left = true;
        Ok(())
    }

    fn starter(&mut self) -> Option<Starter<'_>> {
        let open = self.state.open()?;
        Some(Starter {
            options: &self.options,
            machines: &mut self.machines,
            table: &self.inbox.life_cycle.replicas,
            report: self.report.as_ref(),
            cluster: open.cluster,
            excluded: open.is_excluded,
            clock: self.clock,
        })
    }

    /// Adds a replica, and tells it of the channels.
    fn insert(&mut self, mut partition: PartitionReplica) {
        let (id, Some(open)) = (partition.id(), self.state.open_mut()) else { return };
        for peer in self.connected.iter().filter(|peer| peer.holds(id)) {
            partition.observe(self.clock.now, Observation::ChannelUp(peer.node));
        }
        if partition.is_damaged() {
            open.outbox.damaged(id);
        }
        open.replicas.insert(id, partition);
    }

    /// Begins an initial replica. Its origin precedes its first vote in the WAL. Returns `None` if there is no room.
    fn begin_initial(&mut self, io: &mut dyn Io, id: PartitionId) -> Option<()> {
        let open = self.state.open_mut()?;
        let Some(origin) = PartitionOrigin::listed(open.catalog.map()?, id) else { return Some(()) };
        let ticket = open.wal.append_created(id, &origin.to_bytes()).ok()?;
        tracing::debug!(partition = %id, log = %origin.log, number = origin.number, "a replica of a new partition begins");
        let restored = Restored::joining(Position::ZERO, ticket, (Generation::ZERO, None));
        let partition = self.starter()?.begin(io, id, &origin, restored);
        self.insert(partition);
        let (campaigns, until) = (origin.prefers(self.options.node), self.end_of_wait());
        self.with_replicas(io, |replicas, cx| {
            replicas.origins.insert(id, origin);
            replicas.writes.expect_leader(id, until);
            if campaigns {
                replicas.campaign(cx, id);
            }
        });
        Some(())
    }

    /// Stores the origin from the catalog, and starts a dormant replica. Returns `false` if the WAL has no room.
    fn wake(&mut self, io: &mut dyn Io, id: PartitionId) -> Result<bool, Error> {
        let Some(open) = self.state.open_mut() else { return Ok(false) };
        let Some(origin) = open.catalog.map().and_then(|map| PartitionOrigin::listed(map, id)) else {
            return Ok(true);
        };
        if open.wal.append_origin(id, &origin.to_bytes()).is_err() {
            return Ok(false);
        }
        open.replicas.origins.insert(id, origin.clone());
        if let Some(replica) = open.replicas.partitions.get_mut(id) {
            replica.set_fed(origin.fed);
            open.replicas.touched.insert(id);
        }
        let own = (self.options.node, open.replicas.directory());
        let restored = open.replicas.dormant.remove(&id);
        let restored =
            restored.filter(|restored| origin.begins_on(own) || restored.added() != Position::ZERO);
        if let (Some(restored), Some(mut starter)) = (restored, self.starter()) {
            let mut others = Vec::new();
            let partition = starter.resume(io, (id, &origin), restored, &mut others)?;
            self.insert(partition);
            self.complete_all(io, others);
        }
        Ok(true)
    }

    /// Drops everything of a deleted partition. Returns `None` if the WAL has no room.
    fn drop_partition(&mut self, io: &mut dyn Io, id: PartitionId) -> Option<()> {
        let open = self.state.open_mut()?;
        open.wal.append_forget(id).ok()?;
        let (replicas, _, mut cx) = open.split(io, &mut *self.transport, self.clock, &self.addresses);
        if let (true, machine) = replicas.forget(&mut cx, id) {
            tracing::debug!(%id, "the partition of a deleted log is dropped");
            open.dropped.push_back((open.wal.growing_batch(), id, machine));
        }
        self.inbox.life_cycle.replicas.forget(id);
        Some(())
    }

    /// Ends the replicas that have left their partitions, and begins those that leaders send to.
    pub(super) fn follow_members(&mut self, io: &mut dyn Io) {
        let Some(open) = self.state.open_mut() else { return };
        open.replicas.release_logs(&mut open.wal, self.clock.now);
        if !open.outbox.has_news() {
            return;
        }
        let (removed, mut joining) = (open.outbox.take_removed(), open.outbox.take_added());
        for id in removed {
            let (replicas, _, mut cx) = open.split(io, &mut *self.transport, self.clock, &self.addresses);
            replicas.end_replica(&mut cx, id, self.options.keep.removed_age);
        }
        joining.sort_unstable();
        joining.dedup();
        for (id, added) in joining {
            self.begin_added(io, id, added);
        }
    }

    /// Begins the replica that the entry `added` has added. Returns `None` if that is not possible now. The leader then
    /// sends again.
    fn begin_added(&mut self, io: &mut dyn Io, id: PartitionId, added: Position) -> Option<()> {
        let open = self.state.open_mut()?;
        let origin = open.admit(id)?;
        let (replicas, _, mut cx) = open.split(io, &mut *self.transport, self.clock, &self.addresses);
        let restored = replicas.begin_replica(&mut cx, id, added)?;
        let mut partition = self.starter()?.begin(io, id, &origin, restored);
        partition.observe(self.clock.now, Observation::EarlierLeasePromises);
        self.insert(partition);
        Some(())
    }
}

impl OpenWal {
    /// Whether the shard knows that a partition was deleted.
    pub(super) fn is_deleted(&self, id: PartitionId) -> bool {
        self.catalog.map().is_some_and(|map| map.fate(id) == PartitionLifecycle::Deleted)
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
