//! The state of a replica, rebuilt from its log, record by record, in the log's order.
//!
//! Everything that must survive is a record of the log, so nothing else is read. The records have passed
//! their checksums, but they are still bytes from a disk: one that contradicts those before it is kept as a
//! [`RestoreFault`] and ends the rebuilding, and no replica is made of it. This module does not know where
//! the records came from.

use crate::membership::{Configuration, Reconfiguration};
use crate::state::configurations::Configurations;
use crate::state::damage::{Damage, DamagedRange};
use crate::state::log::Log;
use crate::state::log_size::LogSize;
use crate::state::log_start::LogStarts;
use crate::state::sessions::{Fault, Sessions};
use crate::state::snapshot_meta::SnapshotMeta;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, Position, RecordKind, ReplicatedMs, Ticket};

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
    /// The entry's generation was not promised before it.
    #[error("{found:?} was written under a generation above the promised {promised}")]
    Unpromised {
        /// The promise in force.
        promised: Generation,
        /// The entry.
        found: Position,
    },
    /// The entry does not fit its session.
    #[error("entry {index}: {fault}")]
    Session {
        /// The entry.
        index: Index,
        /// In which way.
        fault: Fault,
    },
    /// A promise of a lower generation, or another vote in the same one.
    #[error("promise ({found}, {vote:?}) after generation {promised}")]
    Promise {
        /// The promise in force.
        promised: Generation,
        /// The one found.
        found: Generation,
        /// Its vote.
        vote: Option<NodeId>,
    },
    /// A cut of what is not there or is committed.
    #[error("cut to {keep:?} of a log that ends at {last:?} with high-water mark {high_water}")]
    Cut {
        /// The last entry to keep.
        keep: Position,
        /// The log's end.
        last: Position,
        /// The mark.
        high_water: Index,
    },
    /// A log start that lets go more than what was committed with it.
    #[error("entry {index} lets the log begin at {first}, behind itself")]
    LogStart {
        /// The entry.
        index: Index,
        /// The log start that it asks for.
        first: Index,
    },
    /// A configuration that does not follow the one before it, or an entry of that kind without its content.
    #[error("entry {index} changes the members from what they were not")]
    Configuration {
        /// The entry.
        index: Index,
    },
    /// A replica begins that was added before the one that was here.
    #[error("the replica that {found:?} added begins after the one that {before:?} added")]
    Replica {
        /// The one before.
        before: Position,
        /// The one found.
        found: Position,
    },
    /// A snapshot's mark that names no entry of the log, or goes back.
    #[error("a snapshot covers {found:?}, after one that covers {before:?}, of a log that ends at {last:?}")]
    Snapshot {
        /// The mark before.
        before: Position,
        /// The one found.
        found: Position,
        /// The log's end.
        last: Position,
    },
    /// A base that does not fit the log before it, or is none.
    #[error("the log is to begin behind {start:?}, after one that ends at {last:?}")]
    Base {
        /// The entry behind which it is to begin.
        start: Position,
        /// The log's end before.
        last: Position,
    },
    /// A low-water mark that goes back, beyond the log's end, or over what nothing covers.
    #[error("low-water mark {found} after {before}: a snapshot covers {covered}, the log ends at {last:?}")]
    LowWater {
        /// The mark before.
        before: Index,
        /// The one found.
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
pub struct Restored {
    pub(crate) log: Log,
    pub(crate) sessions: Sessions,
    pub(crate) damage: Damage,
    pub(crate) stamp: ReplicatedMs,
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    pub(crate) high_water: Index,
    pub(crate) log_starts: LogStarts,
    pub(crate) log_size: LogSize,
    pub(crate) snapshot: Position,
    pub(crate) configurations: Configurations,
    /// The entry that added this replica ([`crate::Member::added`]).
    pub(crate) added: Position,
    /// The partition does not have this replica any more: nothing of it is kept but its promise.
    pub(crate) removed: bool,
    /// The log step with which the replica began, if that was in this life of the log; its own steps follow.
    pub(crate) ticket: Ticket,
    /// The highest mark found. It may lie in front of its entries within one batch, so it is only believed as
    /// far as the log reaches.
    pub(crate) hint: Index,
    pub(crate) fault: Option<RestoreFault>,
}

impl Restored {
    /// Of an empty log.
    pub fn new() -> Restored {
        Restored::default()
    }

    /// Of the log of replica `added` that begins behind a snapshot: everything up to there is committed and
    /// applied.
    pub fn behind(meta: SnapshotMeta, added: Position) -> Restored {
        let SnapshotMeta { position, stamp, log_start, configuration, runs, sessions } = meta;
        let mut log = Log::at(position, runs);
        log.begin_behind(position.index);
        Restored {
            log,
            sessions,
            damage: Damage::default(),
            stamp,
            generation: position.generation,
            vote: None,
            high_water: position.index,
            log_starts: LogStarts::at(log_start),
            log_size: LogSize::begin(position.index, stamp),
            snapshot: position,
            configurations: Configurations::from(configuration),
            added,
            removed: false,
            ticket: Ticket(0),
            hint: position.index,
            fault: None,
        }
    }

    /// A replica begins that this entry added. What came before is of an earlier one, which left the
    /// partition: only its promise still holds.
    pub fn begin(&mut self, added: Position) {
        if self.fault.is_some() {
            return;
        }
        if added <= self.added {
            self.fault = Some(RestoreFault::Replica { before: self.added, found: added });
            return;
        }
        let (generation, vote) = (self.generation, self.vote);
        *self = Restored { generation, vote, added, ..Restored::default() };
    }

    /// Of a replica that begins now, with the log step `ticket`, for the member that the entry `added` makes
    /// of this node. `generation` and `vote` are what this node has promised in the partition before.
    pub fn joining(
        added: Position,
        ticket: Ticket,
        (generation, vote): (Generation, Option<NodeId>),
    ) -> Restored {
        Restored { generation, vote, added, ticket, ..Restored::default() }
    }

    /// The replica left its partition. Its promise stays, the entry that had added it, and the last
    /// configuration that it knew, which says where the partition went.
    pub fn remove(&mut self) {
        if self.fault.is_none() {
            let Restored { generation, vote, added, .. } = *self;
            let configurations = self.configurations.newest_only();
            *self =
                Restored { generation, vote, added, configurations, removed: true, ..Restored::default() };
        }
    }

    /// Takes over the last configuration of a replica that runs.
    pub fn learn_members(&mut self, replica: &crate::Replica) {
        self.configurations = replica.known_configurations().newest_only();
    }

    /// The last configuration that is known; none if that is the one of formation.
    pub fn last_configuration(&self) -> Option<&Configuration> {
        self.configurations.newest().map(|(_, configuration)| &**configuration)
    }

    /// The entry that added the replica; [`Position::ZERO`] if the partition was formed with it.
    pub fn added(&self) -> Position {
        self.added
    }

    /// Whether the replica has left its partition.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// Whether nothing was ever written for the partition, but perhaps a promise.
    pub fn is_empty(&self) -> bool {
        self.log.last() == Position::ZERO && self.fault.is_none()
    }

    /// The next entry, which is no configuration.
    pub fn entry(&mut self, entry: &EntryMeta) {
        self.next(entry, None);
    }

    /// The next entry, which is a configuration, with its payload. `node` is the one whose log this is.
    pub fn configuration(&mut self, node: NodeId, entry: &EntryMeta, payload: &[u8]) {
        let content = Reconfiguration::decode(payload).ok();
        let goes_on = content.as_ref().is_some_and(|next| next.recovers && next.configuration.is_voter(node));
        self.next(entry, content);
        if goes_on && self.fault.is_none() {
            // It is a new member from this entry on, unless it was added later.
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
        } else if let Some(first) = entry.log_start.filter(|first| *first > found.index) {
            Err(RestoreFault::LogStart { index: found.index, first })
        } else if (entry.kind == RecordKind::Configuration) != content.is_some()
            || content.as_ref().is_some_and(|content| !self.configurations.fits(content, None))
        {
            Err(RestoreFault::Configuration { index: found.index })
        } else {
            let applied = self.sessions.apply(entry, self.high_water);
            applied.map_err(|fault| RestoreFault::Session { index: found.index, fault })
        };
        match verdict {
            Ok(()) => {
                self.log.push(found);
                self.log_starts.push(entry);
                self.log_size.push(entry);
                self.stamp = self.stamp.max(entry.timestamp);
                if let Some(content) = content {
                    self.configurations.push(found, content.configuration);
                }
                self.raise();
            }
            Err(fault) => self.fault = Some(fault),
        }
    }

    /// Damaged entries. Either they are the next ones, and only their positions are known, or they are in the
    /// log already, and their newest copies are damaged.
    pub fn damaged(&mut self, range: DamagedRange) {
        if self.place_damaged(range) {
            self.damage.insert(range.first, range.last);
        }
    }

    /// The same of suspect entries: their write was under way when the last process ended, and it cannot be
    /// told whether it had completed.
    pub fn suspect(&mut self, range: DamagedRange) {
        if self.place_damaged(range) {
            self.damage.insert_suspect(range.first, range.last);
        }
    }

    /// Says which entries were in a write that this opening of the log has found interrupted. Other suspect entries are of earlier
    /// openings, and later writes may rest on them.
    pub fn interrupted(&mut self, was_written: impl Fn(Index) -> bool) {
        self.damage.torn =
            self.damage.suspect_from(self.high_water.next()).filter(|first| was_written(*first));
    }

    /// The entry at `index`, which was said to be damaged, is a configuration: nobody can tell which.
    pub fn lost_configuration(&mut self, index: Index) {
        if self.fault.is_none() && self.damage.contains(index) {
            self.configurations.lose(index);
        }
    }

    /// Puts entries without their bytes into the log, unless they are in it. False if they do not fit.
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
            self.log.push_run(found, end);
            self.sessions.append_unknown(first, end);
            self.high_water = self.hint.min(end).max(self.high_water);
        }
        self.fault.is_none()
    }

    /// A good copy of an entry that came before was written again, further on. If it was damaged, it is whole
    /// now. `payload` is looked at if it is a configuration.
    pub fn moved(&mut self, entry: &EntryMeta, payload: &[u8]) {
        let index = entry.position.index;
        if self.fault.is_some() || !self.damage.contains(index) {
            return;
        }
        let there = self.log.generation_at(index) == Some(entry.position.generation)
            && self.log.generation_at(index.prev()) == Some(entry.prev_generation);
        if !there {
            let (last, found) = (self.log.last(), entry.position);
            self.fault = Some(RestoreFault::Entry { last, found });
            return;
        }
        match self.sessions.patch(entry, self.high_water) {
            Ok(()) => {
                self.damage.remove(index, index);
                self.stamp = self.stamp.max(entry.timestamp);
                self.log_starts.push(entry);
                self.log_starts.commit(self.high_water);
                if entry.kind == RecordKind::Configuration {
                    match Reconfiguration::decode(payload) {
                        Ok(content) => self.configurations.find(entry.position, content.configuration),
                        Err(_) => self.fault = Some(RestoreFault::Configuration { index }),
                    }
                }
            }
            Err(fault) => self.fault = Some(RestoreFault::Session { index, fault }),
        }
    }

    /// Everything above `keep` was removed.
    pub fn cut(&mut self, keep: Position) {
        if self.fault.is_some() {
            return;
        }
        let there = self.log.generation_at(keep.index) == Some(keep.generation);
        if !there || keep.index < self.high_water {
            let (last, high_water) = (self.log.last(), self.high_water);
            self.fault = Some(RestoreFault::Cut { keep, last, high_water });
            return;
        }
        self.log.cut(keep.index);
        self.sessions.cut(keep.index);
        self.log_starts.cut(keep.index);
        self.log_size.cut(keep.index);
        self.damage.cut(keep.index);
        self.configurations.cut(keep.index);
    }

    /// A generation was promised, and a vote given in it or not.
    pub fn promise(&mut self, generation: Generation, vote: Option<NodeId>) {
        if self.fault.is_some() {
            return;
        }
        let kept = generation > self.generation
            || (generation == self.generation && (self.vote.is_none() || self.vote == vote));
        if kept {
            (self.generation, self.vote) = (generation, vote);
        } else {
            self.fault = Some(RestoreFault::Promise { promised: self.generation, found: generation, vote });
        }
    }

    /// A hint: everything up to `mark` was committed.
    pub fn high_water(&mut self, mark: Index) {
        if self.fault.is_some() {
            return;
        }
        self.hint = self.hint.max(mark);
        self.raise();
    }

    /// The mark is believed as far as the log reaches.
    fn raise(&mut self) {
        self.high_water = self.hint.min(self.log.last().index).max(self.high_water);
        self.log_starts.commit(self.high_water);
    }

    /// A durable snapshot covers everything up to `covered`: that was committed.
    pub fn snapshot_mark(&mut self, covered: Position) {
        if self.fault.is_some() {
            return;
        }
        if covered == self.snapshot {
            return; // told again
        }
        // Earlier versions marked a snapshot behind a low-water mark that was higher.
        let gone = covered.index < self.log.base().index;
        let there = gone || self.log.generation_at(covered.index) == Some(covered.generation);
        if !there || covered < self.snapshot {
            let (before, last) = (self.snapshot, self.log.last());
            self.fault = Some(RestoreFault::Snapshot { before, found: covered, last });
            return;
        }
        self.snapshot = covered;
        self.high_water(covered.index);
    }

    /// Entries below `first` are not kept any more: what lies below was committed and is covered.
    pub fn low_water(&mut self, first: Index) {
        if self.fault.is_some() {
            return;
        }
        // The entries below were committed then, also if no hint of that was written.
        self.high_water(first.prev().min(self.log.last().index));
        let before = self.log.base().index.next();
        let covered = self.snapshot.index.next().max(self.log_starts.furthest());
        // The log start that covers them may be an unknown entry.
        let covers = first <= covered || self.sessions.has_unknown();
        if first < before || !covers || first.prev() > self.log.last().index {
            let last = self.log.last();
            self.fault = Some(RestoreFault::LowWater { before, found: first, covered, last });
            return;
        }
        self.let_go(first);
    }

    /// The log begins at `first`, whatever covers the entries below.
    pub(crate) fn let_go(&mut self, first: Index) {
        self.log.begin_behind(first.prev());
        self.log_size.begin_at(first);
        self.damage.let_go(first);
        self.configurations.forget(first.prev(), self.high_water);
    }

    /// The last entry that a durable snapshot covers.
    pub fn snapshot(&self) -> Position {
        self.snapshot
    }

    /// Whether the records were those of one log.
    ///
    /// # Errors
    /// The first record that contradicts those before it.
    pub fn check(&self) -> Result<(), RestoreFault> {
        match self.fault {
            Some(fault) => Err(fault),
            None if self.hint > self.high_water => {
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
