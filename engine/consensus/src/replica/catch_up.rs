//! Catching up: a replica that needs entries which no peer keeps restarts its log after a base.
//!
//! **From its leader.** If the leader's log no longer has the entries that a peer needs, the peer gets the base of that
//! log ([`crate::Base`]): the position before the log start, and the state there. The peer restarts its log after that
//! entry in one durable step, and answers as it would answer an append. So the answer is sent only when the step is
//! durable, a late or duplicate base is answered and changes nothing, and ordinary appends follow. The leader repeats
//! an unanswered base with growing pauses ([`super::progress`]).
//!
//! **From any peer.** A replica that lost entries which no peer keeps also asks for a base. It accepts one from a
//! non-leader only if its own log contains the base's entry. Then only the start of its log changes.
//!
//! **After a snapshot.** A state machine would miss the entries before a base. A leader with a state machine therefore
//! only reports that the peer is too far behind. The peer's shard then fetches a snapshot from any replica that has
//! one. The log restarts after it ([`Replica::install`]), in the same durable step that commits the snapshot.
//!
//! Everything up to a base is committed. An entry at or below the own high-water mark is never replaced by
//! another one: a base that contradicts it is refused.

use super::{Marks, Replica, State};
use crate::effects::{Effects, LogOpKind};
use crate::membership::Member;
use crate::message::{Append, Entries, Free};
use crate::state::base::{Base, Begun, Known};
use crate::state::snapshot_meta::SnapshotMeta;
use tidelog_types::{Clock, Generation, Index, NodeId, Position, Ticket};

/// A restart of the log after a base that is not durable yet. Until it is, the replica reports the marks of the
/// previous log, which a crash would bring back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Beginning {
    ticket: Ticket,
    marks: Marks,
    log_start: Index,
}

impl Beginning {
    /// Returns the marks of the previous log, given that the log now ends at `last`.
    pub(super) fn shown(&self, last: Index) -> Marks {
        Marks { last, whole: self.marks.whole.min(last), ..self.marks }
    }

    /// Returns the log start of the previous log.
    pub(super) fn log_start(&self) -> Index {
        self.log_start
    }
}

impl Replica {
    /// Records whether the partition has a state machine on this node.
    pub fn note_state_machine(&mut self, applies: bool) {
        self.applies = applies;
    }

    /// Whether this replica can supply a base in place of the entries that it has removed.
    pub(super) fn gives_base(&self) -> bool {
        let start = self.log_starts.committed().prev();
        !self.applies && start > Index::ZERO && start >= self.log.base().index
    }

    /// Returns the base of this log in at most `bytes_max` bytes, or `None` if there is none now. The base is at the
    /// entry before the log start, or at `removed`, the last entry that the requester has removed, if that is higher.
    pub fn base(&self, removed: Index, bytes_max: usize) -> Option<Base> {
        let start = self.log_starts.committed().prev().max(removed);
        // The requester knows that its removed entries were committed. This replica may not know that yet.
        let end = self.high_water.max(removed).min(self.counted());
        if self.applies || start == Index::ZERO || start > end || self.beginning.is_some() {
            return None;
        }
        let start = Position::new(start, self.log.generation_at(start)?);
        let configuration = self.configurations.at(start.index, &self.formed)?;
        let told = self.meta_at(end)?;
        let mut base = Base { start, log_start: start.index.next(), configuration, told };
        base.fit(bytes_max).then_some(base)
    }

    /// Returns the message for a `peer` that needs removed entries, unless one was sent recently. Call this before
    /// [`Self::take_append`]. If there is no base, the peer needs a snapshot.
    pub fn take_base(
        &mut self,
        clock: Clock,
        peer: NodeId,
        bytes_max: usize,
    ) -> Option<(Free, Option<Base>)> {
        let begin = self.log.base().index;
        let State::Leader(leader) = &mut self.state else { return None };
        let round = leader.round;
        let progress = leader.progress.get_mut(peer)?;
        progress.stay_above(begin, clock.now);
        if !progress.wants_base() {
            return None;
        }
        progress.told_base(clock.now);
        Some((Free::Base { generation: self.generation, round }, self.base(Index::ZERO, bytes_max)))
    }

    /// Handles a base from a leader.
    pub(super) fn on_base(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        round: u64,
        base: Option<&Base>,
        effects: &mut Effects,
    ) {
        let Some(base) = base else { return self.on_snapshot_needed(clock, from, generation, effects) };
        if base.told.position.generation > generation {
            return self.note_malformed("a base of a later generation than its sender's");
        }
        let start = base.start;
        let has = start.index <= self.log.base().index
            || self.log.generation_at(start.index) == Some(start.generation);
        if !has && generation >= self.generation && !self.barred {
            if self.applies {
                return self.on_snapshot_needed(clock, from, generation, effects);
            }
            if let Some(index) = self.contradicted_by(base) {
                return self.contradict(from.node, generation, index, effects);
            }
            if !self.heed(clock, from.node, generation, effects) {
                return;
            }
            self.begin_behind(clock, base, false, effects);
            tidelog_types::Branch::BaseInstalled.mark();
        }
        // The rest is handled like an empty append after the base.
        let append = Append { generation, prev: start, count: 0, high_water: start.index, round };
        self.on_append(clock, from, &append, Entries::plain(&[]), effects);
    }

    /// Handles a leader's report that it has removed the entries needed next, and that a base is not enough.
    fn on_snapshot_needed(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        effects: &mut Effects,
    ) {
        if !self.barred && generation >= self.generation && self.heed(clock, from.node, generation, effects) {
            self.incidents.needs_snapshot = Some(from);
        }
    }

    /// Whether the leader has removed the entries that this replica needs next, and a base is not enough.
    pub fn needs_snapshot(&self) -> bool {
        self.incidents.needs_snapshot.is_some()
    }

    /// Restarts the log after a snapshot from `from`, which must be complete and durable on this node's disk. Returns
    /// true if the snapshot is accepted; it is valid once that step is durable. Otherwise it is of no use here.
    pub fn install(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta,
        from: NodeId,
        effects: &mut Effects,
    ) -> bool {
        let covered = meta.position();
        let of_use = covered.index > self.snapshot.index.max(self.log.base().index);
        if !of_use || self.is_leader() || self.barred || self.is_raising() || self.is_marking() {
            return false;
        }
        let base = Base::of_snapshot(meta);
        if self.contradicted_by(&base).is_some() {
            return false;
        }
        if self.log.generation_at(covered.index) == Some(covered.generation) {
            return self.keep_behind(clock, &base, true, effects);
        }
        if covered.index <= self.high_water {
            return false;
        }
        // A log holds no entry of a generation above its hard state.
        if covered.generation > self.generation {
            self.promise(clock, covered.generation, None, effects);
        }
        // The leader's snapshot matches the leader's log. Another replica's snapshot was not compared with that log.
        let verified = if self.leader == Some(from) { covered.index } else { self.verified };
        self.begin_behind(clock, &base, true, effects);
        self.verified = verified;
        tidelog_types::Branch::SnapshotInstalled.mark();
        true
    }

    /// Returns the first locally committed entry that is found to contradict `base`.
    fn contradicted_by(&self, base: &Base) -> Option<Index> {
        let differs = |at: &Index| match (self.log.generation_at(*at), base.generation_at(*at)) {
            (Some(own), Some(other)) => own != other,
            _ => false,
        };
        [base.start.index, self.high_water].into_iter().filter(|at| *at <= self.high_water).find(differs)
    }

    /// Restarts the log after a base. Each dropped entry is either covered by the base or will never be committed.
    fn begin_behind(&mut self, clock: Clock, base: &Base, snapshot: bool, effects: &mut Effects) {
        let start = base.start;
        // Invariant 8: the base was compared with the committed entries before.
        assert!(start.index > self.high_water, "a base replaces nothing that is committed here: {start:?}");
        let before = self.marks();
        let marks = Marks { durable: before.durable.min(before.high_water), ..before };
        let log_start = self.log_start();
        let Begun { log, sessions, log_starts, log_size, configurations, stamp } = base.begin();
        (self.log, self.sessions, self.log_starts) = (log, sessions, log_starts);
        (self.log_size, self.configurations) = (log_size, configurations);
        self.damage = Default::default();
        self.stamp = self.stamp.max(stamp);
        (self.high_water, self.verified) = (start.index, start.index);
        self.tickets.cut(Index::ZERO);
        self.ordered.low_water = None;
        self.follow_configuration(clock.now);
        self.need_no_snapshot();
        let ticket =
            self.order(LogOpKind::Base { start, keeps: false, snapshot, base: base.encode() }, effects);
        self.ordered.snapshot = snapshot.then_some((ticket, start));
        self.beginning = Some(Box::new(Beginning { ticket, marks, log_start }));
    }

    /// Completes the installation of a base once its ticket is durable.
    pub(super) fn settle_base(&mut self, effects: &mut Effects) {
        if self.beginning.as_ref().is_some_and(|beginning| self.tickets.is_durable(beginning.ticket)) {
            self.beginning = None;
            effects.committed = Some(self.high_water);
            self.serve_follower_reads(effects);
        }
    }

    /// Returns the last removed index if a base would restore lost state or allow damaged entries to be dropped.
    /// Otherwise returns `None`.
    pub fn base_wanted(&self) -> Option<Index> {
        let removed = self.log.base().index;
        let wanted = self.has_forgotten() || !self.damage.is_empty();
        (wanted && !self.applies && !self.barred).then_some(removed)
    }

    /// Whether entries were removed before this replica knew their effects.
    fn has_forgotten(&self) -> bool {
        let unknown = [self.unknown_from(Index(1)), self.configurations.unknown_from(Index(1))];
        unknown.into_iter().flatten().any(|lost| lost <= self.log.base().index)
    }

    /// Handles a requested base from a peer. Returns true if it is accepted: it is at an entry of this log, and it
    /// restores lost state or allows damaged entries to be dropped.
    pub fn recover(&mut self, clock: Clock, base: &Base, effects: &mut Effects) -> bool {
        let (start, removed) = (base.start, self.log.base().index);
        let there = self.log.generation_at(start.index) == Some(start.generation);
        // No entry that readers may see is dropped.
        let allowed = start.index <= removed || start.index < base.told.log_start;
        let helps =
            self.has_forgotten() || self.damage.first_from(Index(1)).is_some_and(|at| at <= start.index);
        let wanted = self.base_wanted().is_some() && helps && !self.is_raising();
        if !there || !allowed || !wanted || self.contradicted_by(base).is_some() {
            return false;
        }
        self.keep_behind(clock, base, false, effects)
    }

    /// Drops all entries up to a base whose entry is in this log, and takes their effects from the base. Returns false
    /// if the base contradicts the log.
    fn keep_behind(&mut self, clock: Clock, base: &Base, snapshot: bool, effects: &mut Effects) -> bool {
        let start = base.start;
        let committed = base.committed_in(&self.log);
        let high_water = self.high_water.max(committed);
        let Replica { log, sessions, configurations, log_starts, .. } = self;
        if !base.teach(Known { log, sessions, configurations, log_starts }, high_water) {
            return false;
        }
        self.commit(committed, effects);
        self.stamp = self.stamp.max(base.told.stamp);
        self.follow_configuration(clock.now);
        let first = start.index.next();
        self.need_no_snapshot();
        let ticket =
            self.order(LogOpKind::Base { start, keeps: true, snapshot, base: base.encode() }, effects);
        if snapshot {
            self.ordered.snapshot = Some((ticket, start));
        }
        self.ordered.low_water = Some((ticket, first));
        tidelog_types::Branch::LogKeptBehindBase.mark();
        true
    }
}
