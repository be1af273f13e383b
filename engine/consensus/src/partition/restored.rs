//! The state of a replica, rebuilt by replaying its WAL records in order.
//!
//! Everything that must survive a restart is a record of the log, so nothing else is read. The records have passed
//! their checksums, but they still come from a disk. A record that contradicts the records before it is stored as a
//! [`RestoreFault`] and ends the replay, and no replica is created from that state. This module does not know where the
//! records came from.
//!
//! Besides entries, the WAL holds the hard state and three *marks*: the high-water mark, the low-water mark and the
//! snapshot mark.

use crate::partition::log::Log;
use crate::partition::log::sessions::SessionFault;
use crate::partition::log::snapshot::{SnapshotMeta, SnapshotPoint};
use crate::raft::DerivedState;
use crate::raft::log::corruption::CorruptRange;
use crate::raft::log::index_set::IndexSet;
use crate::raft::membership::{Configuration, Reconfiguration};
use tidelog_types::{Control, EntryMeta, Generation, Index, NodeId, Position, RecordKind, Ticket};

/// A record that contradicts the log before it. The replica must not run, because its log is not what it wrote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RestoreFault {
    /// The entry does not directly follow the last entry of the log.
    #[error("entry {found:?} does not follow the last entry {last:?}")]
    Entry {
        /// The log's end.
        last: Position,
        /// The entry.
        found: Position,
    },
    /// The entry's generation is higher than that of the hard state that precedes it.
    #[error(
        "entry {found:?} has a higher generation than the preceding hard state ({hard_state_generation})"
    )]
    AboveHardState {
        /// The generation of the hard state.
        hard_state_generation: Generation,
        /// The entry.
        found: Position,
    },
    /// The entry does not fit its session, or the offsets around it.
    #[error("entry {index}: {fault}")]
    Session {
        /// The entry.
        index: Index,
        /// The kind of mismatch.
        fault: SessionFault,
    },
    /// A hard state with a lower generation, or with another vote in the same generation.
    #[error(
        "hard state (generation {found}, vote {vote:?}) conflicts with the previous one of generation \
         {hard_state_generation}"
    )]
    HardState {
        /// The generation of the previous hard state.
        hard_state_generation: Generation,
        /// The generation found.
        found: Generation,
        /// The vote found.
        vote: Option<NodeId>,
    },
    /// A truncation at an entry that is not in the log, or of committed entries.
    #[error(
        "invalid truncation to {keep:?}: the log ends at {last:?}, and its high-water mark is {high_water}"
    )]
    Truncate {
        /// The last entry to keep.
        keep: Position,
        /// The log's end.
        last: Position,
        /// The high-water mark.
        high_water: Index,
    },
    /// A log start that lies after its own entry.
    #[error("entry {index} moves the log start to {first}, which is after the entry itself")]
    LogStart {
        /// The entry.
        index: Index,
        /// The log start that the entry sets.
        first: Index,
    },
    /// A configuration that does not follow the previous one, or a configuration entry without valid content.
    #[error(
        "the membership change in entry {index} is invalid or does not follow the previous configuration"
    )]
    Configuration {
        /// The entry.
        index: Index,
    },
    /// A new replica that was not added later than the previous replica on this node.
    #[error(
        "the replica added by entry {found:?} is not newer than the previous replica, added by entry {previous:?}"
    )]
    Replica {
        /// The entry that added the previous replica.
        previous: Position,
        /// The entry that added the new replica.
        found: Position,
    },
    /// A snapshot mark that names no entry of the log, or is lower than the previous one.
    #[error(
        "invalid snapshot at {found:?}: the previous snapshot is at {previous:?}, and the log ends at {last:?}"
    )]
    Snapshot {
        /// The previous snapshot mark.
        previous: Position,
        /// The mark found.
        found: Position,
        /// The log's end.
        last: Position,
    },
    /// A snapshot point that is invalid, or does not fit the preceding log.
    #[error("invalid snapshot point {start:?}: the preceding log ends at {last:?}")]
    SnapshotPoint {
        /// The entry after which the log should begin.
        start: Position,
        /// The end of the preceding log.
        last: Position,
    },
    /// A low-water mark that decreases, passes the log's end, or removes entries that nothing covers.
    #[error(
        "invalid low-water mark {found}: the previous mark is {previous}, a snapshot covers {covered}, and the log \
         ends at {last:?}"
    )]
    LowWater {
        /// The previous low-water mark.
        previous: Index,
        /// The mark found.
        found: Index,
        /// A snapshot or a log start covers everything below this.
        covered: Index,
        /// The log's end.
        last: Position,
    },
    /// A high-water mark past the log's end, which means that committed entries are missing.
    #[error("committed entries are missing: high-water mark {found} is past the end of the log at {last:?}")]
    HighWater {
        /// The log's end.
        last: Position,
        /// The mark.
        found: Index,
    },
}

/// The state of a replica during and after the replay of its log. It starts empty.
#[derive(Clone, Debug, Default)]
pub struct RestoredState {
    pub(crate) log: Log,
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    /// The entry that added this replica ([`crate::Member::added_at`]).
    pub(crate) added: Position,
    /// Whether the replica was removed from the partition. Its hard state is retained, but not its log.
    pub(crate) removed: bool,
    /// The ticket of the log operation that created the replica, if that happened since the WAL was opened. The
    /// replica's own tickets follow it.
    pub(crate) ticket: Ticket,
    /// The highest high-water mark found. Within a WAL batch, the mark may precede its entries, so it counts only up to
    /// the end of the log.
    pub(crate) high_water_hint: Index,
    /// The entries that this replica has skipped in a recovery, according to the replayed [`Control::Skip`] entries.
    pub(crate) skipped: IndexSet,
    pub(crate) fault: Option<RestoreFault>,
}

impl RestoredState {
    /// Returns the state of an empty log.
    pub fn new() -> RestoredState {
        RestoredState::default()
    }

    /// Returns the state of a replica whose log begins after a snapshot. Everything up to the snapshot is committed and
    /// applied. `added` is the configuration entry that added the replica to the partition.
    pub fn after_snapshot(meta: SnapshotMeta, added: Position) -> RestoredState {
        let Position { index: high_water_hint, generation } = meta.position();
        RestoredState {
            log: Log::from_snapshot(meta),
            generation,
            added,
            high_water_hint,
            ..RestoredState::default()
        }
    }

    /// Replays the creation of a replica. `added` is the configuration entry that added it to the partition. Earlier
    /// records belong to a replica that left the partition, of which only the hard state is retained.
    pub fn begin_replica(&mut self, added: Position) {
        if self.fault.is_some() {
            return;
        }
        if added <= self.added {
            self.fault = Some(RestoreFault::Replica { previous: self.added, found: added });
            return;
        }
        let generation = self.generation;
        let vote = self.vote;
        *self = RestoredState { generation, vote, added, ..RestoredState::default() };
    }

    /// Returns the state of a new replica. `added` is the configuration entry that added it to the partition, and
    /// `ticket` belongs to the log operation that creates it.
    /// `generation` and `vote` are this node's earlier hard state in the partition.
    pub fn joining(
        added: Position,
        ticket: Ticket,
        (generation, vote): (Generation, Option<NodeId>),
    ) -> RestoredState {
        RestoredState { generation, vote, added, ticket, ..RestoredState::default() }
    }

    /// Replays the replica's removal. Three things are retained: its hard state, the entry that added it, and its last
    /// known configuration, which says which nodes have the partition now.
    pub fn remove(&mut self) {
        if self.fault.is_none() {
            let RestoredState { generation, vote, added, .. } = *self;
            let mut log = Log::default();
            log.copy_newest_configuration(&self.log);
            *self = RestoredState { generation, vote, added, log, removed: true, ..RestoredState::default() };
        }
    }

    /// Copies the last configuration of a running replica.
    pub fn copy_configuration(&mut self, replica: &crate::Replica) {
        self.log.copy_newest_configuration(replica.log());
    }

    /// The last known configuration, or `None` if that is the initial one.
    pub fn last_configuration(&self) -> Option<&Configuration> {
        self.log.configurations().newest().map(|(_, configuration)| &**configuration)
    }

    /// The entry that added the replica, or [`Position::ZERO`] for an initial member.
    pub fn added(&self) -> Position {
        self.added
    }

    /// Whether the replica has left its partition.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// Whether nothing but a hard state was ever written for the partition.
    pub fn is_empty(&self) -> bool {
        self.log.last() == Position::ZERO && self.fault.is_none()
    }

    /// Replays the next entry, which must not be a configuration.
    pub fn entry(&mut self, entry: &EntryMeta) {
        self.replay_entry(entry, None);
    }

    /// Replays the next entry, a configuration with its `payload`. `node` is the node that stores this log.
    pub fn configuration(&mut self, node: NodeId, entry: &EntryMeta, payload: &[u8]) {
        let reconfiguration = Reconfiguration::decode(payload).ok();
        let is_recovered_here = reconfiguration
            .as_ref()
            .is_some_and(|next| next.is_forced_recovery && next.configuration.is_voter(node));
        self.replay_entry(entry, reconfiguration);
        if is_recovered_here && self.fault.is_none() {
            // After a recovery from a lost quorum, the replica is a new member from this entry on, unless it was added
            // later.
            self.added = self.added.max(entry.position);
        }
    }

    fn replay_entry(&mut self, entry: &EntryMeta, reconfiguration: Option<Reconfiguration>) {
        let last = self.log.last();
        let found = entry.position;
        let awaited_entry = self.log.derived().awaited_entry();
        let is_next = last.index.0.checked_add(1) == Some(found.index.0)
            && found.generation >= last.generation
            && found.generation > Generation::ZERO
            && entry.prev_generation == last.generation;
        let result = if self.fault.is_some() {
            return;
        } else if !is_next {
            Err(RestoreFault::Entry { last, found })
        } else if found.generation > self.generation {
            Err(RestoreFault::AboveHardState { hard_state_generation: self.generation, found })
        } else if let Control::LogStart { index: first, .. } = entry.control
            && first > found.index
        {
            Err(RestoreFault::LogStart { index: found.index, first })
        } else if (entry.kind == RecordKind::Configuration) != reconfiguration.is_some()
            || reconfiguration
                .as_ref()
                .is_some_and(|reconfiguration| !self.log.configurations().accepts(reconfiguration, None))
        {
            Err(RestoreFault::Configuration { index: found.index })
        } else {
            let applied = self.log.append(entry);
            applied.map_err(|fault| RestoreFault::Session { index: found.index, fault })
        };
        match result {
            Ok(()) => {
                if let Some(reconfiguration) = reconfiguration {
                    self.log.configure(found, reconfiguration.configuration);
                }
                self.high_water(self.log.arrived(awaited_entry));
                // A recovery makes the replica that it chooses a new member, in the generation of its skips.
                if let Control::Skip { first, last } = entry.control
                    && found.generation == self.added.generation
                    && last < self.added.index
                {
                    self.skipped.insert(first, last);
                }
            }
            Err(fault) => self.fault = Some(fault),
        }
    }

    /// Ends the replay by skipping the unknown entries again, if a recovery has skipped all of them. If another entry
    /// is unknown too, the replica waits for a repair or for an operator, because nobody has accepted that loss.
    pub(crate) fn repeat_skips(&mut self) {
        let unknown = self.log.sessions().unknown();
        let Some((_, last_unknown)) = unknown.iter().last() else { return };
        let is_skipped =
            |(first, last): (Index, Index)| self.skipped.count_within(first, last) > last.0 - first.0;
        if unknown.iter().all(is_skipped) {
            self.high_water(last_unknown); // a recovery skips only committed entries
            self.log.skip_unknown();
        }
    }

    /// Replays corrupt entries. They are either the next entries, of which only the positions are known, or entries
    /// already in the log whose newest copies are corrupt.
    pub fn corrupt_range(&mut self, range: CorruptRange) {
        if self.ensure_range_in_log(range) {
            self.log.mark_corrupt(range.first, range.last);
        }
    }

    /// Like `corrupt_range`, for suspect entries: their write was in flight when the last process ended, and may not
    /// have completed (a torn write).
    pub fn suspect_range(&mut self, range: CorruptRange) {
        if self.ensure_range_in_log(range) {
            self.log.mark_suspect(range.first, range.last);
        }
    }

    /// Treats the corrupt entries of a checkpoint as intact again if they are committed and their effects are known,
    /// because their file may have become readable. If it has not, the next read detects the corruption again.
    pub fn retry_corrupt(&mut self) {
        self.log.clear_known_corruption();
    }

    /// Undoes [`Self::retry_corrupt`] for entries that the WAL cannot try to read, because it knows no copy of them.
    pub fn still_corrupt(&mut self, range: CorruptRange) {
        for index in (range.first.0..=range.last.0).map(Index) {
            // An entry that has stayed corrupt keeps its details, such as being suspect.
            if self.log.generation_at(index) == Some(range.generation)
                && !self.log.corruption().contains(index)
            {
                self.log.mark_corrupt(index, index);
            }
        }
    }

    /// Replays the WAL's evidence that a crash has torn these suspect entries. It follows all entries that reached the
    /// disk in that crash, and holds until another entry is appended.
    pub fn torn_range(&mut self, range: CorruptRange) {
        if self.fault.is_none() {
            self.log.mark_torn(range);
        }
    }

    /// Records that the corrupt entry at `index` is a configuration with unknown content.
    pub fn mark_unknown_configuration(&mut self, index: Index) {
        if self.fault.is_none() {
            self.log.mark_unknown_configuration(index);
        }
    }

    /// Records that the corrupt entry at `index` removes records, that is, it is a log start or a deletion.
    pub fn mark_corrupt_trim(&mut self, index: Index) {
        self.log.mark_corrupt_trim(index);
    }

    /// Appends the entries of `range` as unknown entries, unless the log already has them. Returns false if they do not
    /// fit the log.
    fn ensure_range_in_log(&mut self, range: CorruptRange) -> bool {
        if self.fault.is_some() {
            return false;
        }
        let CorruptRange { first, last: end, generation } = range;
        let last = self.log.last();
        let found = Position::new(first, generation);
        let is_in_log = |index| self.log.generation_at(index) == Some(generation);
        if Index::ZERO < first && first <= end && is_in_log(first) && is_in_log(end) {
            self.log.unmark_torn(first, end); // a later copy is corrupt, and may have been acknowledged
            return true;
        }
        let is_next = last.index.0.checked_add(1) == Some(first.0)
            && first <= end
            && generation >= last.generation
            && generation > Generation::ZERO;
        if !is_next {
            self.fault = Some(RestoreFault::Entry { last, found });
        } else if generation > self.generation {
            self.fault = Some(RestoreFault::AboveHardState { hard_state_generation: self.generation, found });
        } else {
            let awaited_entry = self.log.derived().awaited_entry();
            self.log.append_unknown(found, end);
            self.high_water(self.log.arrived(awaited_entry));
        }
        self.fault.is_none()
    }

    /// Replays an intact copy of an earlier entry that was rewritten later in the WAL. The copy repairs the entry if
    /// that was corrupt. `payload` is used only for a configuration.
    pub fn rewritten_entry(&mut self, entry: &EntryMeta, payload: &[u8]) {
        let index = entry.position.index;
        if self.fault.is_some() || !self.log.corruption().contains(index) {
            return;
        }
        let matches_log = self.log.generation_at(index) == Some(entry.position.generation)
            && self.log.generation_at(index.prev()) == Some(entry.prev_generation)
            && !matches!(entry.control, Control::LogStart { index: first, .. } if first > index);
        if !matches_log {
            let last = self.log.last();
            let found = entry.position;
            self.fault = Some(RestoreFault::Entry { last, found });
            return;
        }
        match self.log.patch(entry) {
            Ok(()) => {
                self.log.mark_repaired(index);
                if entry.kind == RecordKind::Configuration {
                    match Reconfiguration::decode(payload) {
                        Ok(reconfiguration) => {
                            self.log.patch_configuration(entry.position, reconfiguration.configuration)
                        }
                        Err(_) => self.fault = Some(RestoreFault::Configuration { index }),
                    }
                }
            }
            Err(fault) => self.fault = Some(RestoreFault::Session { index, fault }),
        }
    }

    /// Replays a truncation of everything above `keep`.
    pub fn truncate(&mut self, keep: Position) {
        if self.fault.is_some() {
            return;
        }
        let is_in_log = self.log.contains(keep);
        if !is_in_log || keep.index < self.log.high_water() {
            let last = self.log.last();
            let high_water = self.log.high_water();
            self.fault = Some(RestoreFault::Truncate { keep, last, high_water });
            return;
        }
        self.log.truncate(keep.index);
    }

    /// Replays a hard state.
    pub fn hard_state(&mut self, generation: Generation, vote: Option<NodeId>) {
        if self.fault.is_some() {
            return;
        }
        let is_valid = generation > self.generation
            || (generation == self.generation && (self.vote.is_none() || self.vote == vote));
        if is_valid {
            (self.generation, self.vote) = (generation, vote);
        } else {
            self.fault = Some(RestoreFault::HardState {
                hard_state_generation: self.generation,
                found: generation,
                vote,
            });
        }
    }

    /// Replays a hint that everything up to `mark` was committed.
    pub fn high_water(&mut self, mark: Index) {
        if self.fault.is_some() {
            return;
        }
        self.high_water_hint = self.high_water_hint.max(mark);
        self.log.commit(self.high_water_hint.min(self.log.last().index));
    }

    /// Replays the mark of a durable snapshot up to `covered`, which implies that `covered` was committed.
    pub fn snapshot_mark(&mut self, covered: Position) {
        if self.fault.is_some() {
            return;
        }
        if covered == self.log.snapshot() {
            return; // a repeated mark
        }
        if !self.log.contains(covered) || covered < self.log.snapshot() {
            let previous = self.log.snapshot();
            let last = self.log.last();
            self.fault = Some(RestoreFault::Snapshot { previous, found: covered, last });
            return;
        }
        self.log.mark_snapshot(covered);
        self.high_water(covered.index);
    }

    /// Replays a low-water mark. The entries below `first` are committed, covered by a snapshot or a log start, and no
    /// longer retained.
    pub fn low_water(&mut self, first: Index) {
        if self.fault.is_some() {
            return;
        }
        // The entries below the mark were committed by then, even if no high-water hint was written for them.
        self.high_water(first.prev().min(self.log.last().index));
        let previous = self.log.snapshot_point().index.next();
        let covered = self.log.snapshot().index.next().max(self.log.log_starts().highest());
        // The log start that covers them may be an unknown entry.
        let is_covered = first <= covered || self.log.sessions().has_unknown();
        if first < previous || !is_covered || first.prev() > self.log.last().index {
            let last = self.log.last();
            self.fault = Some(RestoreFault::LowWater { previous, found: first, covered, last });
            return;
        }
        self.log.drop_below(first);
    }

    /// Replays the record of a snapshot point at `start`. If `retains_entries` is set, the log contains `start` and
    /// retains the later entries; otherwise all entries are dropped. `bytes` is the encoded [`SnapshotPoint`], or
    /// `None` if it is corrupt.
    pub fn snapshot_point(&mut self, start: Position, retains_entries: bool, bytes: Option<&[u8]>) {
        if self.fault.is_some() {
            return;
        }
        let last = self.log.last();
        let point = bytes.map(SnapshotPoint::decode).transpose();
        let fits_log =
            if retains_entries { self.log.contains(start) } else { start.index > self.log.high_water() };
        let Some(point) = point
            .ok()
            .filter(|point| fits_log && point.as_ref().is_none_or(|decoded| decoded.start == start))
        else {
            self.fault = Some(RestoreFault::SnapshotPoint { start, last });
            return;
        };
        match (retains_entries, point) {
            (true, Some(point)) => {
                self.high_water(self.log.committed_by(&point));
                if !self.log.resolve_from_snapshot_point(&point) {
                    self.fault = Some(RestoreFault::SnapshotPoint { start, last });
                }
            }
            (true, None) => {}
            (false, Some(point)) => self.log.reset_to(&point),
            (false, None) => self.log.reset_to_unknown(start),
        }
        self.high_water(start.index);
        self.log.drop_below(start.index.next());
    }

    /// The last entry that a durable snapshot covers.
    pub fn snapshot(&self) -> Position {
        self.log.snapshot()
    }

    /// Checks that the records formed a consistent log.
    ///
    /// # Errors
    /// The first record that contradicts those before it.
    pub fn check(&self) -> Result<(), RestoreFault> {
        match self.fault {
            Some(fault) => Err(fault),
            None if self.high_water_hint > self.log.high_water() => {
                Err(RestoreFault::HighWater { last: self.log.last(), found: self.high_water_hint })
            }
            None => Ok(()),
        }
    }

    /// The log's end.
    pub fn last(&self) -> Position {
        self.log.last()
    }
}

#[cfg(test)]
mod tests;
