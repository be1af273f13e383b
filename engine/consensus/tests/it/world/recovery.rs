//! Simulates the operator's part in a recovery from a lost quorum, and in a restore from a backup.

use super::disk::StoredEntry;
use super::{ELECTION_TIMEOUT, World};
use tidelog_consensus::Proposal;
use tidelog_types::{
    BatchHead, Carried, Compaction, Control, Cycle, EntryMeta, Index, LogSettings, NodeId, Offsets,
    PartitionId, Position, RecordHeader, RecordKind, RecoveryEpoch, Suspended,
};

impl World {
    /// Destroys all nodes except `survivors`, and recovers the partition on one of those, as `tidelog recover` does.
    /// Returns false if no recovery has begun, because there is a leader or no survivor can be chosen.
    pub fn recover(&mut self, survivors: &[u64]) -> bool {
        for id in self.node_ids() {
            if !survivors.contains(&id) {
                self.crash(id, 0);
                self.node_mut(id).is_destroyed = true;
            } else if !self.node(id).is_running() {
                self.start(id);
            }
        }
        self.wire.retain(|packet| survivors.contains(&packet.from));
        self.end_all_shard_heartbeats();
        for silence in [ELECTION_TIMEOUT * 3, ELECTION_TIMEOUT * 3, ELECTION_TIMEOUT * 10] {
            self.advance_time(silence);
            survivors.iter().for_each(|id| self.tick(*id));
            self.settle(survivors);
        }
        let survivors = Vec::from_iter(survivors.iter().copied().filter(|id| self.is_up(*id)));
        let Some((end, chosen)) = self.choose_survivor(&survivors).filter(|_| self.leader().is_none()) else {
            return false;
        };
        let highest = survivors.iter().map(|id| self.replica(*id).generation()).max().unwrap_or_default();
        let prepared = highest.plus_recovery_epochs(2);
        // The guarantees exclude a recovery whose survivors are so outdated that it repeats a destroyed node's epoch.
        if self.nodes.values().any(|node| node.disk.hard_state.0.recovery_epoch() > prepared.recovery_epoch())
        {
            return false;
        }
        for id in core::iter::once(chosen).chain(survivors.iter().copied()) {
            if !matches!(self.prepare_recovery(id, prepared.0, chosen), Some(Ok(_))) {
                return false;
            }
            self.make_durable(id, usize::MAX);
        }
        let is_not_newer = |id: &u64| {
            *id != chosen && self.replica(*id).log().last().max(self.node(*id).disk.added_at) <= end
        };
        let learners = Vec::from_iter(survivors.iter().copied().filter(is_not_newer));
        let retained = self.node(chosen).disk.log()[..usize::try_from(end.index.0).unwrap()].to_vec();
        self.give_up_all_but(&retained);
        matches!(self.recover_alone(chosen, prepared.0, &learners), Some(Ok(_)))
    }

    /// Returns the survivor with the newest log among those that have the state and everything that any survivor knows
    /// to be committed, and the last entry that it would retain.
    fn choose_survivor(&self, survivors: &[u64]) -> Option<(Position, u64)> {
        let known_committed = survivors.iter().map(|id| self.known_committed(*id)).max()?;
        let committed = self.checker.committed_entry(known_committed);
        let candidate = |id: &u64| {
            let end = self
                .replica(*id)
                .durability()
                .recoverable_end(self.replica(*id).environment())
                .filter(|end| end.index >= known_committed)?;
            let has_state = !self.kind.has_state_machine() || self.has_state(*id);
            let is_member = self.replica(*id).configuration().contains(self.replica(*id).member());
            (has_state && is_member && self.node(*id).disk.entry(known_committed) == committed)
                .then_some((end, *id))
        };
        // Among equal logs, the planner prefers a voter of the newest log's configuration.
        let newest =
            survivors.iter().map(|id| self.replica(*id)).max_by_key(|replica| replica.log().last())?;
        let rank = |(end, id): &(Position, u64)| (*end, newest.configuration().is_voter(NodeId(*id)), *id);
        survivors.iter().filter_map(candidate).max_by_key(rank)
    }

    /// The last entry that a running node knows to be committed.
    fn known_committed(&self, id: u64) -> Index {
        let applied = self.node(id).machine.as_ref().map_or(Index::ZERO, |machine| machine.applied);
        self.replica(id).watermarks().high_water.max(applied).max(self.node(id).disk.covered_to)
    }

    /// Records that the committed entries outside `retained` are lost.
    pub(super) fn give_up_all_but(&mut self, retained: &[StoredEntry]) {
        let last_retained = self.checker.give_up_all_but(retained);
        // A node does not start with a state that has applied a lost entry, so the operator empties that state.
        for machine in self.nodes.values_mut().filter_map(|node| node.machine.as_mut()) {
            if machine.applied > last_retained {
                machine.applied = Index::ZERO;
            }
        }
        self.reads.values_mut().for_each(|(min_index, _)| *min_index = last_retained.min(*min_index));
    }

    /// Proposes settings on node `id` with which the log is, or is no longer, being restored.
    pub fn set_restoring(&mut self, id: u64, is_restoring: bool) {
        let Some(replica) = &self.node(id).replica else { return };
        let state = replica.log().newest_state();
        let suspended = if is_restoring { Suspended::Everything } else { Suspended::Nothing };
        let settings = LogSettings { suspended, ..state.settings() };
        let version = state.settings_version().map_or(1, |version| version + 1);
        self.submit(id, "settings", "", Proposal::Settings { version, settings });
    }

    /// Asks node `id` to move to the next recovery epoch, as a restore does.
    pub fn begin_recovery_epoch(&mut self, id: u64) {
        let Some(replica) = &self.node(id).replica else { return };
        let next_epoch = RecoveryEpoch(replica.generation().recovery_epoch().0 + 1);
        if replica.is_leader() {
            self.checker.allow_recovery_epoch(next_epoch);
        }
        self.input(id, &[], |replica, clock, effects| {
            replica.begin_recovery_epoch(clock, next_epoch, effects)
        });
    }

    /// Imports the next record of a backup on node `id`.
    pub fn import_record(&mut self, id: u64) {
        self.import(id, |last| EntryMeta {
            offset: last.offsets().end,
            batch: BatchHead::framed(1),
            timestamp: last.timestamp,
            ..RecordHeader::new(RecordKind::Data, PartitionId(0)).meta()
        });
    }

    /// Begins a compaction cycle on node `id` with one carried entry, which holds the survivors of all records.
    pub fn carry(&mut self, id: u64) {
        let Some(replica) = &self.node(id).replica else { return };
        let start = replica.log().newest_state().start();
        self.import(id, |last| {
            let offsets = Offsets { start, end: last.offsets().end };
            let control = Control::Carried(Carried {
                record_time: Default::default(),
                offsets,
                cycle: Cycle { number: last.position.index.0, end: offsets.end, ..Cycle::default() },
                newest: last.timestamp,
                batch_bytes: 40,
            });
            let kind = control.kind().expect("a carried entry has a kind");
            EntryMeta { control, batch: BatchHead::NONE, ..RecordHeader::new(kind, PartitionId(0)).meta() }
        });
    }

    /// Ends the newest compaction cycle in the log of node `id`.
    pub fn compact(&mut self, id: u64) {
        let node = self.node(id);
        let carried = node.disk.log().iter().rev().find_map(|entry| match entry.meta.control {
            Control::Carried(carried) => Some(carried),
            _ => None,
        });
        let (Some(carried), Some(replica)) = (carried, &node.replica) else { return };
        let state = replica.log().newest_state();
        if state.is_restoring() && state.cursors(Default::default()).next().is_some() {
            return; // a backup has its cursors after its carried set
        }
        let request = Compaction {
            cycle: carried.cycle.number,
            end: carried.offsets.end.into(),
            replaces: state.carried().map_or(Index::ZERO, |set| set.last),
            settings_version: state.settings_version().unwrap_or(0),
            start: state.start(),
            ..Compaction::default()
        };
        self.submit(id, "compact", "", Proposal::Compact { request, hint: Index::ZERO });
    }

    /// Imports the entry that `entry_after` builds from the last entry of the log.
    pub fn import(&mut self, id: u64, entry_after: impl FnOnce(&EntryMeta) -> EntryMeta) {
        let clock = self.clock(id);
        let node = self.node_mut(id);
        let (Some(replica), Some(last)) = (&mut node.replica, node.disk.log().last()) else { return };
        let mut effects = Default::default();
        let mut entry = entry_after(&last.meta);
        // The generation of a carried entry says in which recovery epoch its records were read.
        entry.position.generation = replica.generation();
        if entry.kind == RecordKind::Data && replica.log().newest_state().writer().is_some() {
            return; // a backup has the writer's token after its records
        }
        let imported = replica.import(clock, &entry, 64, &mut effects);
        self.check_import(id, &entry, imported);
        let entries = Vec::from_iter(imported.ok().flatten().map(|meta| StoredEntry::new(meta, "imported")));
        self.apply_effects(id, &entries, effects);
    }
}
