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
//! one. The log restarts after it ([`crate::Input::Snapshot`]), in the same durable step that commits the snapshot.
//!
//! **With both.** A log that has settings keeps its records from the log start on, whatever a snapshot covers. So its
//! peer gets a base even if it has a state machine, also for damage. The shard marks a fetched snapshot once the log has
//! reached it.
//!
//! Everything up to a base is committed. An entry at or below the own high-water mark is never replaced by
//! another one: a base that contradicts it is refused.

use super::pending_marks::ReplacedLog;
use super::{Marks, Replica, RoleState};
use crate::PartitionState;
use crate::effects::{Effects, LogOpKind};
use crate::membership::Member;
use crate::message::{Append, Entries, FreeMessage};
use crate::state::base::{self, Base};
use crate::state::snapshot_meta::SnapshotMeta;
use tidelog_types::{Clock, Generation, Index, NodeId, Position};

impl Replica {
    /// Whether this replica can supply a base in place of the entries that it has removed.
    pub(super) fn can_supply_base(&self) -> bool {
        let start = self.base_index();
        !self.restarts_at_snapshot(self.log.committed_state())
            && start > Index::ZERO
            && start >= self.log.base().index
    }

    /// Returns the entry before the log start. A restart may have lost the commit of the log start, and a new commit
    /// may need the peer. Removed entries that no snapshot covers prove that it lies behind them (invariant 10).
    fn base_index(&self) -> Index {
        let (known, removed) = (self.log.starts().committed().prev(), self.log.base().index);
        if removed > self.log.snapshot().index { known.max(removed) } else { known }
    }

    /// Whether a log with this state is caught up by a snapshot alone, without the records that the snapshot covers.
    fn restarts_at_snapshot(&self, state: &PartitionState) -> bool {
        self.environment.has_state_machine && !state.keeps_entries()
    }

    /// Returns the base of this log, or `None` if there is none now. The base is at the
    /// entry before the log start, or at `removed`, the last entry that the requester has removed, if that is higher.
    pub fn base(&self, removed: Index) -> Option<Base> {
        let (mut start, covered) = (self.base_index(), self.log.snapshot().index);
        if self.environment.has_state_machine && covered >= self.log.base().index {
            // The peer can then use the snapshot that exists.
            start = start.min(covered);
        } else if self.environment.is_plain {
            start = start.min(self.log.base().index);
        }
        let start = start.max(removed);
        // The requester knows that its removed entries were committed. This replica may not know that yet.
        let end = self.log.high_water().max(removed).min(self.counted());
        if self.restarts_at_snapshot(self.log.committed_state())
            || start == Index::ZERO
            || start > end
            || self.pending.has_base()
        {
            return None;
        }
        let start = Position::new(start, self.log.generation_at(start)?);
        let configuration = self.configuration_at(start.index)?;
        let told = self.log.meta_at(end, self.membership.initial())?;
        let log_start = self.log.starts().committed().min(start.index.next());
        // Only the entries of a faulty leader can exceed the bound.
        Some(Base::new(start, log_start, configuration, told))
            .filter(|it| it.encode().len() <= base::BYTES_MAX)
    }

    /// Returns the message for a `peer` that needs removed entries, unless one was sent recently. Call this before
    /// [`Self::take_append`]. If there is no base, the peer needs a snapshot.
    /// `has_room` says whether the channel takes a message now.
    #[inline]
    pub fn take_base(
        &mut self,
        clock: Clock,
        peer: NodeId,
        has_room: impl FnOnce() -> bool,
    ) -> Option<(FreeMessage, Option<Base>)> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let progress = leader.progress.get(peer)?;
        let needs_removed_entries = progress.next() <= self.log.base().index || progress.wants_base();
        if needs_removed_entries && has_room() { self.offer_base(clock, peer) } else { None }
    }

    #[cold]
    fn offer_base(&mut self, clock: Clock, peer: NodeId) -> Option<(FreeMessage, Option<Base>)> {
        let begin = self.log.base().index;
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let round = leader.round;
        let progress = leader.progress.get_mut(peer)?;
        progress.clamp_next_above(begin, clock.now);
        if !progress.wants_base() {
            return None;
        }
        let base = self.base(Index::ZERO);
        // A snapshot would drop records that the peer is to keep, and there is a base when the own disk has caught up.
        if base.is_none() && self.can_supply_base() && self.counted() < self.log.high_water() {
            return None;
        }
        let RoleState::Leader(leader) = &mut self.state else { return None };
        leader.progress.get_mut(peer)?.note_base_sent(clock.now);
        Some((FreeMessage::Base { generation: self.generation, round }, base))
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
            return self.incidents.note_malformed("a base of a later generation than its sender's");
        }
        let start = base.start;
        let has = start.index <= self.log.base().index || self.log.contains(start);
        if !has && generation >= self.generation && !self.excluded {
            if self.restarts_at_snapshot(base.told.state()) {
                return self.on_snapshot_needed(clock, from, generation, effects);
            }
            if let Some(index) = self.log.contradicted_by_base(base) {
                return self.report_contradiction(from.node, generation, index, effects);
            }
            if !self.accept_leader(clock, from.node, generation, effects) {
                return;
            }
            self.restart_after(clock, base, false, effects);
            tidelog_types::Branch::BaseInstalled.mark();
        }
        // The rest is handled like an empty append after the base.
        let append =
            Append { generation, prev: start, count: 0, high_water: start.index, round, frees: false };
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
        if !self.excluded
            && generation >= self.generation
            && self.accept_leader(clock, from.node, generation, effects)
        {
            self.incidents.needs_snapshot = Some(from);
        }
    }

    /// Handles the word of `from` that `entry` is committed. One leader has made all entries of that generation, so those up
    /// to `entry` are committed here too, with all before them (invariant 3).
    ///
    /// A restart may lower the high-water mark, and a snapshot covers no entry above it. Peers without a state may need that
    /// snapshot before a leader can be elected. A leader commits only by counting (R15).
    pub(super) fn learn_commit(&mut self, from: Member, entry: Position, effects: &mut Effects) {
        // A candidate may be about to truncate entries that it has lost.
        let is_whole = self.log.first_unusable().is_none();
        let shared = self.log.generations().last_within(entry).filter(|it| it.generation == entry.generation);
        if let Some(shared) =
            shared.filter(|_| is_whole && !self.is_leader() && self.repair_sources().contains(&from))
        {
            self.commit(shared.index, effects);
        }
    }

    /// Restarts the log after a snapshot from `from`, which must be complete and durable on this node's disk.
    /// A snapshot that is of no use here is ignored.
    pub(super) fn install(&mut self, clock: Clock, meta: &SnapshotMeta, from: NodeId, effects: &mut Effects) {
        let covered = meta.position();
        let of_use = covered.index > self.log.snapshot().index.max(self.log.base().index);
        if !of_use || self.is_leader() || self.excluded || self.status().raising || self.status().marking {
            return;
        }
        let base = Base::of_snapshot(meta);
        if self.log.contradicted_by_base(&base).is_some() {
            return;
        }
        if self.log.contains(covered) {
            return self.compact_to_base(clock, &base, true, effects);
        }
        if covered.index <= self.log.high_water() {
            return;
        }
        // A log holds no entry of a generation above its hard state.
        if covered.generation > self.generation {
            self.save_hard_state(clock, covered.generation, None, effects);
        }
        // The leader's snapshot matches the leader's log. Another replica's snapshot was not compared with that log.
        let verified = if self.contact.leader() == Some(from) { covered.index } else { self.verified };
        self.restart_after(clock, &base, true, effects);
        self.verified = verified;
        tidelog_types::Branch::SnapshotInstalled.mark();
    }

    /// Restarts the log after a base. Each dropped entry is either covered by the base or will never be committed.
    fn restart_after(&mut self, clock: Clock, base: &Base, snapshot: bool, effects: &mut Effects) {
        let start = base.start;
        // Invariant 8: the base was compared with the committed entries before.
        assert!(
            start.index > self.log.high_water(),
            "a base replaces nothing that is committed here: {start:?}"
        );
        let before = self.marks();
        let marks = Marks { durable: before.durable.min(before.high_water), ..before };
        let log_start = self.log_start();
        self.log.restart(base);
        self.verified = start.index;
        self.tickets.truncate(Index::ZERO);

        self.follow_configuration(clock.now);
        self.clear_snapshot_need();
        let ticket =
            self.order(LogOpKind::Base { start, keeps: false, snapshot, base: base.encode() }, effects);
        self.pending.set_base(ticket, snapshot.then_some(start), ReplacedLog { marks, log_start });
    }

    /// Returns the last removed index if a base would restore lost state or allow damaged entries to be dropped.
    /// Otherwise returns `None`. Damage may hide the log's settings, so a replica with a state machine asks too.
    #[inline(always)]
    pub fn base_wanted(&self) -> Option<Index> {
        let removed = self.log.base().index;
        let wanted = self.log.has_forgotten() && !self.environment.has_state_machine || self.log.is_damaged();
        (wanted && !self.excluded).then_some(removed)
    }

    /// Handles a requested base from a peer. It is accepted if it is at an entry of this log, and it
    /// restores lost state or allows damaged entries to be dropped.
    pub(super) fn recover(&mut self, clock: Clock, base: &Base, effects: &mut Effects) {
        let (start, removed) = (base.start, self.log.base().index);
        let there = self.log.contains(start);
        // No entry that readers may see is dropped.
        let allowed = (start.index <= removed || start.index < base.told.log_start)
            && !self.restarts_at_snapshot(base.told.state());
        let helps =
            self.log.has_forgotten() || self.log.damaged_from(Index(1)).is_some_and(|at| at <= start.index);
        let wanted = self.base_wanted().is_some() && helps && !self.status().raising;
        if !there || !allowed || !wanted || self.log.contradicted_by_base(base).is_some() {
            return;
        }
        self.compact_to_base(clock, base, false, effects);
    }

    /// Drops all entries up to a base whose entry is in this log, and takes their effects from the base. Does nothing
    /// if the base contradicts the log.
    fn compact_to_base(&mut self, clock: Clock, base: &Base, snapshot: bool, effects: &mut Effects) {
        let start = base.start;
        if !self.log.recall_base(base) {
            return;
        }
        self.commit(self.log.committed_by(base), effects);
        self.follow_configuration(clock.now);
        let first = start.index.next();
        self.clear_snapshot_need();
        let ticket =
            self.order(LogOpKind::Base { start, keeps: true, snapshot, base: base.encode() }, effects);
        if snapshot {
            self.pending.set_snapshot(ticket, start);
        }
        self.pending.set_low_water(ticket, first);
        tidelog_types::Branch::LogKeptBehindBase.mark();
    }

    /// Records that the log can continue without a peer's snapshot.
    pub(super) fn clear_snapshot_need(&mut self) {
        if let Some(incidents) = self.incidents.used() {
            incidents.needs_snapshot = None;
        }
    }
}
