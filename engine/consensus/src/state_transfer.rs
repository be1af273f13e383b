//! Decides when a replica's state machine needs a peer's snapshot, and what the installation of that snapshot changes.
//!
//! A state machine needs a peer's snapshot if it cannot get its next entries from the local log, because they were
//! removed or are corrupt on every replica. A replica is *missing its state* while neither its log nor its own snapshot
//! can restore the state machine ([`crate::Environment::missing_state`]).
//!
//! This module performs no I/O, and knows of the state machine only its [`MachineProgress`]. The shard transfers the
//! snapshot's file, and restores the state machine from it.

use crate::{Append, Effects, Input, Member, RepairPlanner, Replica, SnapshotMeta};
use tidelog_types::{Clock, EntryMeta, Index, NodeId, Position};

/// How far a replica's state machine has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MachineProgress {
    /// The last entry that the state machine has applied, or that it will get from a snapshot.
    pub applied: Index,
    /// Whether the state machine stores its state on disk by itself, so that it needs no snapshot after a restart.
    pub is_on_disk: bool,
    /// Whether the state is being opened, or restored from a snapshot that the node already has.
    pub is_loading: bool,
    /// The entry that the state machine has failed to apply, if a snapshot that covers the entry would get it past.
    pub failed_at: Option<Index>,
}

impl MachineProgress {
    /// Returns an upper bound on the entries that a replica's state machine has applied. A state that is still being
    /// loaded may turn out to include any entry.
    pub fn applied_at_most(machine: Option<MachineProgress>) -> Index {
        machine
            .map_or(Index::ZERO, |machine| if machine.is_loading { Index(u64::MAX) } else { machine.applied })
    }
}

/// The result of installing a peer's snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Installation {
    /// The snapshot was not installed, because the replica does not need it or cannot use it now.
    Obsolete,
    /// The snapshot mark is unchanged, so the state machine can load the snapshot immediately.
    StateOnly,
    /// The effects contain the log operation that writes the snapshot mark. The state machine loads the snapshot once
    /// that operation is durable.
    MarkPending,
}

/// The facts, besides the replica itself, on which the transfer of a state depends.
#[derive(Clone, Copy, Debug)]
pub struct StateTransfer<'a> {
    /// The replica's state machine, if it has one on this node.
    pub machine: Option<MachineProgress>,
    /// The replica's repairs.
    pub repairs: &'a RepairPlanner,
}

impl StateTransfer<'_> {
    /// If the replica needs a peer's snapshot, returns the lowest index that the snapshot must cover.
    pub fn required_index(self, replica: &Replica) -> Option<Index> {
        let machine = self.machine.filter(|machine| !machine.is_loading)?;
        if replica.is_sole_member() || replica.is_leader() {
            return None;
        }
        let first_unreachable = if replica.status().needs_snapshot {
            replica.watermarks().high_water.next()
        } else if replica.environment().missing_state {
            machine.applied.max(Index(1))
        } else {
            machine.failed_at.or_else(|| self.first_lost_entry(replica, machine))?
        };
        // An in-memory state survives a restart only through a snapshot with a snapshot mark, and that mark never moves
        // back.
        let snapshot_mark = if machine.is_on_disk { Index::ZERO } else { replica.log().snapshot().index };
        Some(first_unreachable.max(snapshot_mark))
    }

    /// If the state machine needs corrupt entries that no peer has supplied, returns the first of them.
    #[inline]
    fn first_lost_entry(self, replica: &Replica, machine: MachineProgress) -> Option<Index> {
        let lost_range = replica.log().is_corrupt().then(|| self.repairs.unavailable(replica))??;
        (machine.applied < lost_range.last).then(|| lost_range.first.max(machine.applied.next()))
    }

    /// Whether a fetched snapshot must wait because the entries that it covers are still being replicated to this log.
    pub fn awaits_entries(replica: &Replica, covered: Position) -> bool {
        // Every partition except the consistent core has settings, and only those partitions retain their entries.
        replica.expects_settings()
            && covered.index > replica.watermarks().high_water
            && !replica.durability().accepts_snapshot(covered)
    }

    /// Installs a snapshot that was fetched from the peer `from` and is complete on disk. Only the consistent core
    /// restarts its log after the snapshot. Every other log stays as it is, because its readers need the entries.
    pub fn install(
        self,
        replica: &mut Replica,
        clock: Clock,
        meta: &SnapshotMeta,
        from: NodeId,
        effects: &mut Effects,
    ) -> Installation {
        let covered = meta.position();
        if self.required_index(replica).is_none_or(|required_index| covered.index < required_index) {
            return Installation::Obsolete;
        }
        let snapshot_mark = replica.log().snapshot();
        if covered.index <= snapshot_mark.index {
            let is_useful = covered == snapshot_mark || replica.environment().missing_state;
            let is_usable = is_useful && replica.durability().accepts_snapshot(covered);
            return if is_usable { Installation::StateOnly } else { Installation::Obsolete };
        }
        if !replica.handle(clock, Input::Snapshot(from, meta), effects) {
            return Installation::Obsolete;
        }
        // Later entries are written to the WAL after the snapshot mark, so none of them is acknowledged before the mark
        // is durable.
        replica.environment_mut().missing_state = false;
        Installation::MarkPending
    }

    /// Returns the committed entry that a request for a snapshot names. A peer that has forgotten the commit in a
    /// restart [learns it again](Input::Committed) from this, and can then apply the entries up to `required_index`. A
    /// later entry would not do, because the peer may have no entry of its generation.
    pub fn committed_entry(replica: &Replica, required_index: Index) -> Position {
        let index = required_index.min(replica.watermarks().high_water);
        replica
            .log()
            .generation_at(index)
            .map_or(Position::ZERO, |generation| Position::new(index, generation))
    }

    /// Returns the replicas from which to request a snapshot, with the leader first.
    pub fn sources(replica: &Replica) -> Vec<Member> {
        let mut sources = replica.repair_sources();
        sources.sort_by_key(|member| Some(member.node) != replica.leader());
        sources
    }

    /// Returns how many leading entries of an append a replica accepts while it is missing its state. The commit of a
    /// new append must not depend on such a replica, so it accepts only committed entries, and the leader resends the
    /// others.
    ///
    /// It also accepts the entries up to the leader's first entry of its generation. Until that entry is committed, a
    /// leader that has restarted may know of too few commits to provide a snapshot. Finally, it accepts another
    /// copy of a corrupt entry, because the leader keeps resending that entry until it is repaired.
    pub fn accepted_count(replica: &Replica, append: &Append, entries: &[EntryMeta]) -> usize {
        let is_accepted = |entry: &&EntryMeta| {
            entry.position.index <= append.high_water
                || entry.prev_generation < append.generation
                || replica.log().contains(entry.position)
                    && replica.log().corrupt_from(entry.position.index).is_some()
        };
        entries.iter().take_while(is_accepted).count()
    }
}

#[cfg(test)]
mod tests;
