//! The rules for what a replica concludes about its log, from `corruption.md`, `snapshots.md` and `space.md` in
//! `docs/internals/design`.

use crate::world::World;
use crate::world::disk::{Disk, StoredEntry};
use tidelog_consensus::{Append, Configuration, MissingReason, MissingReport, Replica, SnapshotPoint};
use tidelog_types::{Control, EntryMeta, Index, NodeId, Position, RecordKind};

/// A leader only estimates the sizes in a longer log than this.
const EXACT_ENTRIES_MAX: usize = 16;

/// Returns the entries of a log from `first` on.
fn entries_from(disk: &Disk, first: Index) -> &[StoredEntry] {
    disk.log().get(first.0.saturating_sub(1) as usize..).unwrap_or_default()
}

fn has_configuration_from(disk: &Disk, first: Index) -> bool {
    entries_from(disk, first).iter().any(|entry| entry.meta.kind == RecordKind::Configuration)
}

/// Checks that a follower with a full disk is asked to accept entries that lead to a log start, if that releases at
/// least twice their bytes. The check applies only where the leader knows the sizes exactly.
pub(super) fn check_space_hint(append: &Append, replica: &Replica, disk: &Disk, event: &str) {
    let are_sizes_exact =
        disk.log().len() <= EXACT_ENTRIES_MAX && disk.low_water <= Index(1) && !disk.was_ever_corrupt();
    if append.count == 0 || append.frees_space || !are_sizes_exact {
        return;
    }
    let uncommitted = entries_from(disk, append.prev.index.max(append.high_water).next()).iter();
    let Some((trim, new_start)) = uncommitted.rev().find_map(|entry| match entry.meta.control {
        Control::LogStart { index, .. } => Some((entry.meta.position.index, index)),
        _ => None,
    }) else {
        return;
    };
    let bytes = |first: Index, end: Index| -> u64 {
        let entries = entries_from(disk, first).iter().take_while(|entry| entry.meta.position.index < end);
        entries.map(|entry| u64::from(entry.meta.record_bytes)).sum()
    };
    let released = bytes(replica.durability().log_start(), new_start);
    assert!(
        released < 2 * bytes(append.prev.index.next(), trim.next()),
        "invariant 25, {event}: a full follower would decline an append that releases {released} bytes"
    );
}

impl World {
    /// Returns the configuration that is in force at `index` in the log of node `id`.
    pub(in crate::world) fn configuration_at(&self, id: u64, index: Index) -> Configuration {
        let entries = self.node(id).disk.log().iter().take(index.0 as usize);
        let newest = entries.rev().find_map(StoredEntry::reconfiguration);
        newest.map_or_else(|| self.initial_configuration.clone(), |change| change.configuration)
    }

    pub(super) fn witness_log_replacement(&mut self, id: u64, encoded: &[u8]) {
        let point = SnapshotPoint::decode(encoded).expect("the snapshot point is valid");
        self.node_mut(id).witness.awaited_entry = Some(point.covered_to());
    }

    /// Checks a truncation that neither a leader nor an operator has asked for. Either enough voters have denied the
    /// first entry, or the entries are a torn tail.
    pub(super) fn check_own_truncation(&self, id: u64, keep: Position) {
        let node = self.node(id);
        let generation = node.replica().generation();
        if node.replica().leader().is_some_and(|leader| leader.0 != id)
            || node.witness.recovery_generation == Some(generation)
        {
            return;
        }
        let dropped = entries_from(&node.disk, keep.index.next());
        let (entry, last) = (dropped[0].meta.position, dropped[dropped.len() - 1].meta.position);
        let configuration = self.configuration_at(id, entry.index);
        let has_denied = |voter: &&NodeId| {
            let voter = configuration.member(**voter).expect("a voter is a member");
            node.witness.denials.contains(&(voter, entry, generation))
        };
        let is_recovered = dropped[1..]
            .iter()
            .filter_map(StoredEntry::reconfiguration)
            .any(|change| change.is_forced_recovery);
        let voters = configuration.voters();
        let is_denied = !is_recovered && 2 * voters.iter().filter(has_denied).count() >= voters.len();
        let is_torn_tail = generation.recovery_epoch() > last.generation.recovery_epoch()
            && !has_configuration_from(&node.disk, entry.index);
        assert!(
            is_denied || is_torn_tail,
            "invariant 8, {}: node {id} truncates an entry that is neither denied nor a torn tail: {entry:?}",
            self.event
        );
    }

    /// Checks that node `id` reports an entry as torn only if no membership change depends on it.
    pub(in crate::world) fn check_report(&self, id: u64, report: &MissingReport) {
        assert!(
            report.reason != MissingReason::Torn
                || !has_configuration_from(&self.node(id).disk, report.entry.index),
            "invariant 8, {}: node {id} offers to give up an entry that a configuration follows",
            self.event
        );
    }

    /// Checks that a replica without its state accepts a new leader's first entry, and the entries before it.
    pub(in crate::world) fn check_declined(&self, id: u64, append: &Append, declined: &[EntryMeta]) {
        assert!(
            declined.first().is_none_or(|entry| entry.prev_generation == append.generation),
            "invariant 18, {}: node {id} declines an entry that its new leader needs for a first commit",
            self.event
        );
    }

    /// Checks what node `id` says about its members, its commits and its corrupt entries.
    pub(super) fn check_log_knowledge(&self, id: u64) {
        let event = &self.event;
        let node = self.node(id);
        let replica = node.replica();
        let marks = replica.watermarks();
        if replica.is_sole_member() && (replica.log().is_corrupt() || !replica.is_leader()) {
            assert!(
                self.configuration_at(id, marks.last).members() == [NodeId(id)],
                "invariant 6, {event}: node {id} takes itself for the only member, but its log names others"
            );
        }
        if let Some(awaited) = node.witness.awaited_entry
            && node.disk.entry(awaited.index).is_some_and(|entry| entry.meta.position == awaited)
        {
            assert!(
                marks.high_water >= awaited.index || replica.status().low_water_pending,
                "invariant 10, {event}: node {id} has not committed the entry whose state it has installed"
            );
        }
        if let Some(blocking) = replica.first_blocking_entry().filter(|_| node.witness.started_intact) {
            let is_applied = node.machine.as_ref().is_none_or(|machine| machine.applied >= blocking);
            assert!(
                !(is_applied && blocking <= marks.high_water && node.disk.is_corrupt(blocking)),
                "invariant 18, {event}: node {id} is blocked by an entry that is committed, known and applied"
            );
        }
    }
}
