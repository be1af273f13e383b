//! The state of a replica, rebuilt from its log, record by record, in the log's order.
//!
//! Everything that must survive is a record of the log, so nothing else is read. The records have passed
//! their checksums, but they are still bytes from a disk: one that contradicts those before it is kept as a
//! [`RestoreFault`] and ends the rebuilding, and no replica is made of it. This module does not know where
//! the records came from.

use crate::membership::{Configuration, Reconfiguration};
use crate::state::base::Base;
use crate::state::damage::DamagedRange;
use crate::state::log::Log;
use crate::state::sessions::SessionFault;
use crate::state::snapshot_meta::SnapshotMeta;
use tidelog_types::{Control, EntryMeta, Generation, Index, NodeId, Position, RecordKind, Ticket};

/// A record that contradicts the log before it. The replica must not run: its log is not what it wrote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RestoreFault {
    /// The entry is not the next one of a log.
    #[error("{found:?} does not follow {last:?}")]
    Entry {
        /// The log's end.
        last: Position,
        /// The entry.
        found: Position,
    },
    /// The entry's generation is above the hard state that precedes it.
    #[error("{found:?} was written under a generation above the promised {promised}")]
    Unpromised {
        /// The generation of the hard state.
        promised: Generation,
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
    #[error("hard state ({found}, {vote:?}) after generation {promised}")]
    HardState {
        /// The generation of the previous hard state.
        promised: Generation,
        /// The generation found.
        found: Generation,
        /// Its vote.
        vote: Option<NodeId>,
    },
    /// A truncation at an entry that is not in the log, or of committed entries.
    #[error("truncation to {keep:?} of a log that ends at {last:?} with high-water mark {high_water}")]
    Truncate {
        /// The last entry to keep.
        keep: Position,
        /// The log's end.
        last: Position,
        /// The high-water mark.
        high_water: Index,
    },
    /// A log start that lies after its own entry.
    #[error("entry {index} lets the log begin at {first}, behind itself")]
    LogStart {
        /// The entry.
        index: Index,
        /// The log start that it asks for.
        first: Index,
    },
    /// A configuration that does not follow the previous one, or a configuration entry without valid content.
    #[error("entry {index} changes the members from what they were not")]
    Configuration {
        /// The entry.
        index: Index,
    },
    /// A new replica that was not added later than the previous replica on this node.
    #[error("the replica that {found:?} added begins after the one that {before:?} added")]
    Replica {
        /// The entry that added the previous replica.
        before: Position,
        /// The entry that added the new replica.
        found: Position,
    },
    /// A snapshot's mark that names no entry of the log, or goes back.
    #[error("a snapshot covers {found:?}, after one that covers {before:?}, of a log that ends at {last:?}")]
    Snapshot {
        /// The previous snapshot mark.
        before: Position,
        /// The mark found.
        found: Position,
        /// The log's end.
        last: Position,
    },
    /// A base that is invalid, or does not fit the preceding log.
    #[error("the log is to begin behind {start:?}, after one that ends at {last:?}")]
    Base {
        /// The entry after which the log should begin.
        start: Position,
        /// The log's end before.
        last: Position,
    },
    /// A low-water mark that goes back, passes the log's end, or removes entries that nothing covers.
    #[error("low-water mark {found} after {before}: a snapshot covers {covered}, the log ends at {last:?}")]
    LowWater {
        /// The previous low-water mark.
        before: Index,
        /// The mark found.
        found: Index,
        /// A snapshot or a log start covers everything below this.
        covered: Index,
        /// The log's end.
        last: Position,
    },
    /// A high-water mark beyond the log's end: entries are missing that were committed.
    #[error("high-water mark {found} behind {last:?}")]
    HighWater {
        /// The log's end.
        last: Position,
        /// The mark.
        found: Index,
    },
}

/// State found in a log. Starts empty.
#[derive(Clone, Debug, Default)]
pub struct RestoredState {
    pub(crate) log: Log,
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    /// The entry that added this replica ([`crate::Member::added`]).
    pub(crate) added: Position,
    /// Whether the replica was removed from the partition. Its hard state is kept, but not its log.
    pub(crate) removed: bool,
    /// The log step that created the replica, if that happened since the WAL was opened. Its own steps follow.
    pub(crate) ticket: Ticket,
    /// The highest high-water mark found. Within a batch it may precede its entries, so it counts only as far as the
    /// log reaches.
    pub(crate) hint: Index,
    pub(crate) fault: Option<RestoreFault>,
}

impl RestoredState {
    /// Returns the state of an empty log.
    pub fn new() -> RestoredState {
        RestoredState::default()
    }

    /// Returns the state of replica `added` whose log begins after a snapshot. Everything up to there is committed and
    /// applied.
    pub fn behind(meta: SnapshotMeta, added: Position) -> RestoredState {
        let Position { index: hint, generation } = meta.position();
        RestoredState { log: Log::after_snapshot(meta), generation, added, hint, ..RestoredState::default() }
    }

    /// Replays the start of the replica that the entry `added` added. Earlier records belong to a replica that left the
    /// partition; only its hard state is kept.
    pub fn begin(&mut self, added: Position) {
        if self.fault.is_some() {
            return;
        }
        if added <= self.added {
            self.fault = Some(RestoreFault::Replica { before: self.added, found: added });
            return;
        }
        let (generation, vote) = (self.generation, self.vote);
        *self = RestoredState { generation, vote, added, ..RestoredState::default() };
    }

    /// Returns the state of a new replica, which the entry `added` added and the log step `ticket` creates.
    /// `generation` and `vote` are this node's earlier hard state in the partition.
    pub fn joining(
        added: Position,
        ticket: Ticket,
        (generation, vote): (Generation, Option<NodeId>),
    ) -> RestoredState {
        RestoredState { generation, vote, added, ticket, ..RestoredState::default() }
    }

    /// Replays the replica's removal. Three things are kept: its hard state, the entry that added it, and its last
    /// known configuration, which says where the partition went.
    pub fn remove(&mut self) {
        if self.fault.is_none() {
            let RestoredState { generation, vote, added, .. } = *self;
            let mut log = Log::default();
            log.copy_newest_configuration(&self.log);
            *self = RestoredState { generation, vote, added, log, removed: true, ..RestoredState::default() };
        }
    }

    /// Copies the last configuration of a running replica.
    pub fn learn_members(&mut self, replica: &crate::Replica) {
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
        self.next(entry, None);
    }

    /// Replays the next entry, a configuration with its `payload`. `node` is the owner of this log.
    pub fn configuration(&mut self, node: NodeId, entry: &EntryMeta, payload: &[u8]) {
        let content = Reconfiguration::decode(payload).ok();
        let goes_on = content.as_ref().is_some_and(|next| next.recovers && next.configuration.is_voter(node));
        self.next(entry, content);
        if goes_on && self.fault.is_none() {
            // The replica is a new member from this entry on, unless it was added later.
            self.added = self.added.max(entry.position);
        }
    }

    fn next(&mut self, entry: &EntryMeta, content: Option<Reconfiguration>) {
        let (last, found) = (self.log.last(), entry.position);
        let follows = last.index.0.checked_add(1) == Some(found.index.0)
            && found.generation >= last.generation
            && found.generation > Generation::ZERO
            && entry.prev_generation == last.generation;
        let verdict = if self.fault.is_some() {
            return;
        } else if !follows {
            Err(RestoreFault::Entry { last, found })
        } else if found.generation > self.generation {
            Err(RestoreFault::Unpromised { promised: self.generation, found })
        } else if let Control::LogStart { index: first, .. } = entry.control
            && first > found.index
        {
            Err(RestoreFault::LogStart { index: found.index, first })
        } else if (entry.kind == RecordKind::Configuration) != content.is_some()
            || content.as_ref().is_some_and(|content| !self.log.configurations().fits(content, None))
        {
            Err(RestoreFault::Configuration { index: found.index })
        } else {
            let applied = self.log.append(entry);
            applied.map_err(|fault| RestoreFault::Session { index: found.index, fault })
        };
        match verdict {
            Ok(()) => {
                if let Some(content) = content {
                    self.log.configure(found, content.configuration);
                }
                self.raise();
            }
            Err(fault) => self.fault = Some(fault),
        }
    }

    /// Replays damaged entries. They are either the next entries, of which only the positions are known, or entries
    /// already in the log whose newest copies are damaged.
    pub fn damaged(&mut self, range: DamagedRange) {
        if self.place_damaged(range) {
            self.log.mark_damaged(range.first, range.last);
        }
    }

    /// Like `damaged`, for suspect entries: their write was in flight when the last process ended, and may not have
    /// completed.
    pub fn suspect(&mut self, range: DamagedRange) {
        if self.place_damaged(range) {
            self.log.mark_suspect(range.first, range.last);
        }
    }

    /// Gives the damaged entries of a checkpoint another chance, if they are committed and their effects are known. Their
    /// file may be readable again. If it is not, the next read finds the damage anew.
    pub fn retry_damaged(&mut self) {
        self.log.forget_known_damage();
    }

    /// Marks the entries of the write that this opening of the WAL found torn. Other suspect entries stem from earlier
    /// openings, and later writes may depend on them.
    pub fn interrupted(&mut self, was_written: impl Fn(Index) -> bool) {
        self.log.mark_torn(was_written);
    }

    /// Records that the damaged entry at `index` is a configuration with unknown content.
    pub fn lost_configuration(&mut self, index: Index) {
        if self.fault.is_none() {
            self.log.lose_configuration(index);
        }
    }

    /// Records that the damaged entry at `index` removes records: it is a log start or a deletion.
    pub fn lost_trim(&mut self, index: Index) {
        self.log.lose_trim(index);
    }

    /// Adds entries without their bytes to the log, unless it has them. Returns false if they do not fit.
    fn place_damaged(&mut self, range: DamagedRange) -> bool {
        if self.fault.is_some() {
            return false;
        }
        let DamagedRange { first, last: end, generation } = range;
        let (last, found) = (self.log.last(), Position::new(first, generation));
        let known = |index| self.log.generation_at(index) == Some(generation);
        if Index::ZERO < first && first <= end && known(first) && known(end) {
            return true;
        }
        let follows = last.index.0.checked_add(1) == Some(first.0)
            && first <= end
            && generation >= last.generation
            && generation > Generation::ZERO;
        if !follows {
            self.fault = Some(RestoreFault::Entry { last, found });
        } else if generation > self.generation {
            self.fault = Some(RestoreFault::Unpromised { promised: self.generation, found });
        } else {
            self.log.append_unknown(found, end);
            self.log.commit(self.hint.min(end));
        }
        self.fault.is_none()
    }

    /// Replays a good copy of an earlier entry that was rewritten later in the WAL. It repairs the entry if that was
    /// damaged. `payload` is used only for a configuration.
    pub fn moved(&mut self, entry: &EntryMeta, payload: &[u8]) {
        let index = entry.position.index;
        if self.fault.is_some() || !self.log.damage().contains(index) {
            return;
        }
        let there = self.log.generation_at(index) == Some(entry.position.generation)
            && self.log.generation_at(index.prev()) == Some(entry.prev_generation)
            && !matches!(entry.control, Control::LogStart { index: first, .. } if first > index);
        if !there {
            let (last, found) = (self.log.last(), entry.position);
            self.fault = Some(RestoreFault::Entry { last, found });
            return;
        }
        match self.log.patch(entry) {
            Ok(()) => {
                self.log.mark_repaired(index);
                if entry.kind == RecordKind::Configuration {
                    match Reconfiguration::decode(payload) {
                        Ok(content) => self.log.patch_configuration(entry.position, content.configuration),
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
        let there = self.log.contains(keep);
        if !there || keep.index < self.log.high_water() {
            let (last, high_water) = (self.log.last(), self.log.high_water());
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
        let kept = generation > self.generation
            || (generation == self.generation && (self.vote.is_none() || self.vote == vote));
        if kept {
            (self.generation, self.vote) = (generation, vote);
        } else {
            self.fault = Some(RestoreFault::HardState { promised: self.generation, found: generation, vote });
        }
    }

    /// Replays a hint that everything up to `mark` was committed.
    pub fn high_water(&mut self, mark: Index) {
        if self.fault.is_some() {
            return;
        }
        self.hint = self.hint.max(mark);
        self.raise();
    }

    /// Raises the high-water mark to the hint, as far as the log reaches.
    fn raise(&mut self) {
        self.log.commit(self.hint.min(self.log.last().index));
    }

    /// Replays the mark of a durable snapshot up to `covered`, which implies that `covered` was committed.
    pub fn snapshot_mark(&mut self, covered: Position) {
        if self.fault.is_some() {
            return;
        }
        if covered == self.log.snapshot() {
            return; // a repeated mark
        }
        // Earlier versions could mark a snapshot after a higher low-water mark.
        let gone = covered.index < self.log.base().index;
        let there = gone || self.log.contains(covered);
        if !there || covered < self.log.snapshot() {
            let (before, last) = (self.log.snapshot(), self.log.last());
            self.fault = Some(RestoreFault::Snapshot { before, found: covered, last });
            return;
        }
        self.log.mark_snapshot(covered);
        self.high_water(covered.index);
    }

    /// Replays a low-water mark. The entries below `first` are committed, covered and no longer kept.
    pub fn low_water(&mut self, first: Index) {
        if self.fault.is_some() {
            return;
        }
        // The entries below were committed then, also if no hint of that was written.
        self.high_water(first.prev().min(self.log.last().index));
        let before = self.log.base().index.next();
        let covered = self.log.snapshot().index.next().max(self.log.starts().furthest());
        // The log start that covers them may be an unknown entry.
        let covers = first <= covered || self.log.sessions().has_unknown();
        if first < before || !covers || first.prev() > self.log.last().index {
            let last = self.log.last();
            self.fault = Some(RestoreFault::LowWater { before, found: first, covered, last });
            return;
        }
        self.log.drop_below(first);
    }

    /// Replays a base record: the log begins after `start`. With `keeps`, the log contains `start` and keeps the later
    /// entries; otherwise all entries are dropped. `bytes` is the encoded [`Base`], or `None` if it is lost.
    pub fn base(&mut self, start: Position, keeps: bool, bytes: Option<&[u8]>) {
        if self.fault.is_some() {
            return;
        }
        let last = self.log.last();
        let base = bytes.map(Base::decode).transpose();
        let fits = if keeps { self.log.contains(start) } else { start.index > self.log.high_water() };
        let Some(base) = base.ok().filter(|base| fits && base.as_ref().is_none_or(|b| b.start == start))
        else {
            self.fault = Some(RestoreFault::Base { start, last });
            return;
        };
        match (keeps, base) {
            (true, Some(base)) => {
                self.high_water(self.log.committed_by(&base));
                if !self.log.recall_base(&base) {
                    self.fault = Some(RestoreFault::Base { start, last });
                }
            }
            (true, None) => {}
            (false, Some(base)) => self.log.restart(&base),
            (false, None) => self.log.restart_unknown(start),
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
            None if self.hint > self.log.high_water() => {
                Err(RestoreFault::HighWater { last: self.log.last(), found: self.hint })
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
