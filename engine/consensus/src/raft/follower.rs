//! The follower role: a replica accepts entries from a leader, and acknowledges them once they are durable.
//!
//! An append matches if this log has the preceding entry. The log is then known to equal the leader's up to the end of
//! the append (`verified`). Conflicting entries are truncated, and missing entries are written. Only verified entries
//! may be committed here, regardless of the high-water mark that the leader sends. An acknowledgement waits for the
//! ticket of the WAL write that makes its entries durable. Nothing at or below the high-water mark is ever truncated.
//! This code never sees the entries' bytes, which the shard has already checked.
//!
//! Ticket 0 is always durable, so a reply with that ticket waits only for the newest hard state. Numbered invariants
//! are listed in `docs/internals/invariants.md`.

use super::{DerivedState, Raft, RoleState};
use crate::codec::NUMBER_MAX;
use crate::raft::effects::{Anomaly, Effects, LogOpKind, Outgoing};
use crate::raft::membership::Member;
use crate::raft::message::{Append, AssertingMessage, Entries, ImmediateMessage};
use crate::raft::settings::Settings;
use crate::raft::unavailable::Unavailable;
use tidelog_types::{Clock, EntryMeta, Generation, Index, Monotonic, NodeId, Position, ReplicatedMs, Ticket};

/// The highest accepted timestamp: the end of the year 9999. No majority of clocks can show a later time, and
/// replicated time could never recover from such a value because it never decreases.
const TIMESTAMP_MAX: ReplicatedMs = ReplicatedMs(253_402_300_799_999);

impl<S: DerivedState> Raft<S> {
    pub(super) fn on_append(
        &mut self,
        clock: Clock,
        from: Member,
        append: &Append,
        received: Entries<'_, S::Snapshot>,
        effects: &mut Effects,
    ) {
        let entries = received.metas;
        let Append { generation, prev, round, .. } = *append;
        if !is_well_formed::<S>(append, entries) {
            self.incidents.record_malformed("an append whose entries are inconsistent");
            return;
        }
        if self.excluded {
            return;
        }
        if generation < self.generation {
            // The rejection carries the newer generation, which deposes the sender.
            let message = AssertingMessage::AppendRejected {
                generation: self.generation,
                prev: prev.index,
                hint: Position::ZERO,
                round: 0,
                corrupt: false,
            };
            return self.send_after_ticket(from, Ticket(0), message, effects);
        }
        let snapshot_point = self.log().snapshot_point();
        let suffix = after_snapshot_point(prev, entries, snapshot_point);
        let conflict_index = match &suffix {
            Some((prev, entries)) => self.log().contradicted_by_append(*prev, entries),
            // The append contradicts the snapshot point, which is committed here.
            None => Some(snapshot_point.index),
        };
        if let Some(index) = conflict_index {
            return self.report_contradiction(from.node, generation, index, effects);
        }
        let Some((prev, entries)) = suffix else { return };
        if !self.accept_leader(clock, from.node, generation, effects) {
            return;
        }
        if !self.log().contains(prev) {
            let hint = self.log().generations().last_within(prev).unwrap_or(snapshot_point);
            let message = AssertingMessage::AppendRejected {
                generation,
                prev: prev.index,
                hint,
                round,
                corrupt: false,
            };
            return self.send_after_ticket(from, Ticket(0), message, effects);
        }
        let awaited_entry = self.log().derived().awaited_entry();
        if !self.append_entries(clock, Entries { metas: entries, ..received }, effects) {
            self.incidents.record_malformed("an append that contradicts this leader's earlier appends");
            return;
        }
        let end = append.prev.index.plus(append.count).max(snapshot_point.index);
        self.clear_needs_snapshot();
        self.verified = self.verified.max(end);
        self.has_caught_up |= append.high_water <= self.verified;
        self.commit(append.high_water.min(self.verified).max(self.log().arrived(awaited_entry)), effects);
        self.notify_former_members(effects);
        // Acknowledge only up to the end of this append, so that the reply does not wait for later writes.
        let (matched, ticket) = self.durability.confirmable(end);
        let message = if matched < prev.index {
            // An earlier entry is corrupt, and uncommitted entries after it cannot be acknowledged. The leader must
            // resend from there, which also repairs the corruption.
            let hint = self
                .log()
                .generations()
                .last_within(Position::new(matched, generation))
                .unwrap_or(snapshot_point);
            tidelog_types::Branch::AppendAfterCorruption.mark();
            AssertingMessage::AppendRejected { generation, prev: prev.index, hint, round, corrupt: true }
        } else {
            AssertingMessage::AppendReply { generation, matched, round }
        };
        self.send_after_ticket(from, ticket, message, effects);
    }

    pub(super) fn on_heartbeat(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        high_water: Index,
        round: u64,
        effects: &mut Effects,
    ) {
        if self.excluded {
            return;
        }
        let wall = clock.wall;
        let disk = self.environment.disk;
        let message = if generation < self.generation {
            let generation = self.generation;
            AssertingMessage::HeartbeatReply { generation, round: 0, matched: Index::ZERO, wall, disk }
        } else {
            if !self.accept_leader(clock, from.node, generation, effects) {
                return;
            }
            self.has_caught_up |= high_water <= self.verified;
            self.commit(high_water.min(self.verified), effects);
            self.notify_former_members(effects);
            let matched = self.verified.min(self.durability.counted_index());
            AssertingMessage::HeartbeatReply { generation, round, matched, wall, disk }
        };
        self.send_after_ticket(from, Ticket(0), message, effects);
    }

    /// Accepts `from` as the leader of `generation`, which must not be below the local generation. Returns false if
    /// that generation already has a different leader, which a correct peer never claims.
    #[inline]
    pub(super) fn accept_leader(
        &mut self,
        clock: Clock,
        from: NodeId,
        generation: Generation,
        effects: &mut Effects,
    ) -> bool {
        if generation > self.generation {
            self.save_hard_state(clock, generation, None, effects);
        }
        if self.contact.leader().is_some_and(|leader| leader != from) {
            self.incidents.record_malformed("a second leader in the same generation");
            return false;
        }
        self.timer.end_expediting();
        if !matches!(self.state, RoleState::Follower) {
            self.step_down(clock, effects);
        }
        if self.contact.on_leader_message(from, clock.now) {
            effects.role_changed = true;
            self.reset_election_timer(clock);
        }
        self.timer.restart_from(clock.now);
        if let Some(notices) = self.removal_notices.allocated_mut() {
            notices.clear_reports();
        }
        true
    }

    /// Reconciles the log with the entries of a matching append: skips known entries, truncates conflicting ones, and
    /// appends the rest. Returns false, and appends nothing, if no correct leader would send them.
    #[inline]
    fn append_entries(
        &mut self,
        clock: Clock,
        received: Entries<'_, S::Snapshot>,
        effects: &mut Effects,
    ) -> bool {
        let entries = received.metas;
        let is_in_log = |entry: &&EntryMeta| self.log().contains(entry.position);
        let (existing_entries, new_entries) = entries.split_at(entries.iter().take_while(is_in_log).count());
        if self.log().is_corrupt() {
            self.repair(clock, Entries { metas: existing_entries, ..received }, effects);
        }
        let Some(first) = new_entries.first().map(|entry| entry.position.index) else { return true };
        if first <= self.verified {
            return false; // within one generation a leader only appends (invariant 3)
        }
        if new_entries.first().map(|entry| entry.timestamp) < self.log().derived().timestamp_at(first.prev())
        {
            return false; // replicated time must not go back between messages either
        }
        if first <= self.log().last().index {
            self.truncate(clock, first.prev(), effects);
        }
        if !self.durability.log_mut().append_all(
            new_entries,
            |index| received.change_at(index),
            self.membership.initial(),
        ) {
            return false;
        }
        let last = self.log().last().index;
        self.durability.emit_log_op(LogOpKind::Append { first, last }, self.generation, effects);
        self.refresh_configuration(clock.now);
        true
    }

    /// Reports a leader that is missing committed entries, which means that some replica has violated invariant 8. The
    /// local entries are left untouched.
    pub(super) fn report_contradiction(
        &mut self,
        leader: NodeId,
        generation: Generation,
        index: Index,
        effects: &mut Effects,
    ) {
        if self.incidents.contradicted != Some(generation) {
            self.incidents.contradicted = Some(generation);
            let high_water = self.log().high_water();
            effects.anomalies.push(Anomaly::Contradicted { leader, generation, index, high_water });
        }
    }

    pub(super) fn truncate(&mut self, clock: Clock, keep: Index, effects: &mut Effects) {
        // Invariant 8. The caller has already compared the append with the committed entries.
        assert!(
            keep >= self.log().high_water(),
            "partition {}: in generation {}, cannot truncate the log from index {}, which is at or below the high-water mark {}",
            self.partition,
            self.generation,
            keep.next(),
            self.log().high_water(),
        );
        tidelog_types::Branch::LogTruncated.mark();
        tidelog_types::Branch::ConfigurationTruncated.mark_if(self.log().configured_at().index > keep);
        self.durability.truncate(keep, self.generation, effects);
        self.refresh_configuration(clock.now);
    }

    /// Handles the leader's report that this replica has lost an entry that it had acknowledged.
    pub(super) fn on_entries_lost(
        &mut self,
        from: NodeId,
        generation: Generation,
        confirmed: Position,
        effects: &mut Effects,
    ) {
        // Believe only the current leader, and only if the entry is really missing here.
        let is_from_leader = generation == self.generation && self.contact.leader() == Some(from);
        if !is_from_leader
            || self.excluded
            || confirmed.generation > generation
            || !self.log().denies(confirmed)
        {
            return;
        }
        self.excluded = true;
        effects.anomalies.push(Anomaly::Excluded { confirmed });
        tidelog_types::Branch::ReplicaExcluded.mark();
    }

    /// Starts a linearizable read on a non-leader.
    pub(super) fn start_follower_read(&mut self, request_id: u64) -> Result<(), Unavailable> {
        assert!(!self.is_leader(), "a leader does not serve follower reads");
        self.follower_reads.push(request_id)
    }

    /// Returns the leader to request a read index from, if reads are waiting and the leader is known.
    #[inline]
    fn read_index_target(&self) -> Option<Member> {
        let needs_index =
            self.follower_reads.allocated()?.needs_index() && matches!(self.state, RoleState::Follower);
        self.contact
            .leader()
            .filter(|_| needs_index && !self.excluded)
            .and_then(|leader| self.configuration().member(leader))
    }

    /// Returns the time at which the next read-index request is due.
    #[inline]
    pub(super) fn read_index_deadline(&self) -> Monotonic {
        self.read_index_target().map_or(Monotonic(u64::MAX), |_| self.follower_reads.deadline())
    }

    /// Returns the read-index request that is due now, if any. Call this at the end of an event-loop tick, so that one
    /// request serves all reads of that tick.
    #[inline]
    pub fn take_read_index_request(&mut self, clock: Clock) -> Option<Outgoing<ImmediateMessage>> {
        let to = self.read_index_target()?;
        let Settings { heartbeat, election_timeout, .. } = *self.settings;
        let number = self.follower_reads.next_request(
            clock.now,
            to.node,
            self.generation,
            heartbeat,
            election_timeout,
        )?;
        Some(Outgoing { to, message: ImmediateMessage::ReadIndex { run_id: self.run_id, number } })
    }

    /// Handles the response to a read-index request.
    pub(super) fn on_read_index_reply(
        &mut self,
        clock: Clock,
        from: Member,
        (run_id, number): (u64, u64),
        (generation, index): (Generation, Index),
        effects: &mut Effects,
    ) {
        if run_id != self.run_id
            || !self.follower_reads.on_response(clock.now, from.node, number, index, self.settings.heartbeat)
        {
            return;
        }
        // The leader has committed everything up to `index`, so the verified entries up to it are committed.
        let is_from_leader =
            matches!(self.state, RoleState::Follower) && self.contact.leader() == Some(from.node);
        if is_from_leader && generation == self.generation && !self.excluded {
            self.commit(index.min(self.verified), effects);
        }
        self.serve_follower_reads(effects);
    }

    /// Completes the reads whose read index is committed here.
    #[inline]
    pub(super) fn serve_follower_reads(&mut self, effects: &mut Effects) {
        if let Some(reads) = self.follower_reads.allocated_mut()
            && !self.durability.is_snapshot_point_pending()
            && !reads.is_empty()
        {
            reads.complete_up_to(self.durability.log().high_water(), effects);
        }
    }

    /// Returns a time such that the entries committed here cover everything acknowledged before it, or `None` if no
    /// such time is known. A follower relies only on responses to its own requests, because an unsolicited message may
    /// come from a deposed leader.
    pub fn fresh_since(&self, clock: Clock) -> Option<Monotonic> {
        match self.leading_view() {
            Some(leading) => leading.fresh_since(clock),
            None => self.follower_reads.fresh_since(),
        }
    }
}

/// Returns the part of an append after `snapshot_point`, and the position before that part. Entries up to the snapshot
/// point are committed, so they are the same on every leader (invariant 4). Returns `None` if the append contradicts
/// the snapshot point.
fn after_snapshot_point(
    prev: Position,
    entries: &[EntryMeta],
    snapshot_point: Position,
) -> Option<(Position, &[EntryMeta])> {
    if prev.index > snapshot_point.index {
        return Some((prev, entries));
    }
    let prefix_len = entries.partition_point(|entry| entry.position.index <= snapshot_point.index);
    let (prefix, suffix) = entries.split_at_checked(prefix_len)?;
    let prefix_end = prefix.last().map_or(prev, |entry| entry.position);
    (prefix_end == snapshot_point || prefix_end.index < snapshot_point.index)
        .then_some((snapshot_point, suffix))
}

/// Whether a correct leader could send this append. Its entries must follow `prev` without gaps, each must carry its
/// predecessor's generation, generations must not decrease or exceed the leader's, and timestamps must not decrease.
fn is_well_formed<S: DerivedState>(append: &Append, entries: &[EntryMeta]) -> bool {
    let count = u64::try_from(entries.len()).unwrap_or(u64::MAX);
    let is_header_valid = append.count == count
        && append.prev.index.0 <= NUMBER_MAX
        && append.prev.generation <= append.generation
        && (append.prev.index == Index::ZERO) == (append.prev.generation == Generation::ZERO)
        && append.generation > Generation::ZERO;
    let mut previous = append.prev;
    let mut previous_timestamp = None;
    is_header_valid
        && entries.iter().all(|entry| {
            let position = entry.position;
            let follows_previous = position.index == previous.index.next()
                && entry.prev_generation == previous.generation
                && position.generation >= previous.generation
                && position.generation > Generation::ZERO
                && position.generation <= append.generation
                && Some(entry.timestamp) >= previous_timestamp
                && entry.timestamp <= TIMESTAMP_MAX;
            previous = position;
            previous_timestamp = Some(entry.timestamp);
            follows_previous && S::is_valid_entry(entry)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures::{EntryList, entry, position};
    use tidelog_types::RecordKind;

    /// Returns the header of an append from the leader of generation 3.
    fn append(prev: Position, count: u64) -> Append {
        Append {
            generation: Generation(3),
            prev,
            count,
            high_water: Index(u64::MAX),
            round: 1,
            frees_space: false,
        }
    }

    #[test]
    fn entries_before_snapshot_point_are_skipped_unless_conflicting() {
        let entries = [entry(5, 2, 1), entry(6, 2, 2), entry(7, 3, 2)];
        // Given the append's `prev` and the snapshot point, each as (index, generation), returns the position before
        // the remaining entries and their number.
        let suffix = |prev, point| {
            after_snapshot_point(prev, &entries, point).map(|(prev, remaining)| (prev, remaining.len()))
        };
        assert_eq!(suffix(position(4, 1), position(3, 1)), Some((position(4, 1), 3)));
        assert_eq!(suffix(position(4, 1), position(4, 1)), Some((position(4, 1), 3)));
        assert_eq!(suffix(position(4, 1), position(6, 2)), Some((position(6, 2), 1)));
        assert_eq!(suffix(position(4, 1), position(7, 3)), Some((position(7, 3), 0)));
        assert_eq!(suffix(position(4, 1), position(50, 3)), Some((position(50, 3), 0)));
        assert_eq!(suffix(position(4, 1), position(6, 1)), None);
        assert_eq!(suffix(position(4, 1), position(4, 2)), None);
    }

    #[test]
    fn malformed_appends_are_detected() {
        let valid_entries = [entry(5, 2, 1), entry(6, 2, 2), entry(7, 3, 2)];
        assert!(is_well_formed::<EntryList>(&append(position(4, 1), 3), &valid_entries));
        assert!(is_well_formed::<EntryList>(&append(Position::ZERO, 0), &[]));
        for prev in [position(4, 2), position(5, 1), position(u64::MAX, 1), position(4, 9), position(4, 0)] {
            assert!(!is_well_formed::<EntryList>(&append(prev, 3), &valid_entries), "{prev:?}");
        }
        assert!(!is_well_formed::<EntryList>(&append(position(4, 1), 2), &valid_entries), "wrong count");
        assert!(!is_well_formed::<EntryList>(&append(position(4, 1), u64::MAX), &valid_entries));
        let is_valid_with_second_entry = |modify: &dyn Fn(&mut EntryMeta)| {
            let mut entries = valid_entries;
            modify(&mut entries[1]);
            is_well_formed::<EntryList>(&append(position(4, 1), 3), &entries)
        };
        assert!(is_valid_with_second_entry(&|_| {}));
        assert!(!is_valid_with_second_entry(&|entry| entry.position.index = Index(8)));
        assert!(!is_valid_with_second_entry(&|entry| entry.position.generation = Generation(1)));
        assert!(!is_valid_with_second_entry(&|entry| entry.position.generation = Generation(4)));
        assert!(!is_valid_with_second_entry(&|entry| entry.prev_generation = Generation(1)));
        assert!(!is_valid_with_second_entry(&|entry| entry.timestamp = ReplicatedMs(3)));
        let valid_at_time = |timestamp| {
            let entry = EntryMeta { timestamp: ReplicatedMs(timestamp), ..entry(5, 2, 1) };
            is_well_formed::<EntryList>(&append(position(4, 1), 1), &[entry])
        };
        assert!(
            valid_at_time(TIMESTAMP_MAX.0) && !valid_at_time(TIMESTAMP_MAX.0 + 1) && !valid_at_time(u64::MAX),
            "timestamp out of range"
        );
        assert!(
            !is_valid_with_second_entry(&|entry| entry.kind = RecordKind::Truncate),
            "the layer above rejects this entry"
        );
    }
}
