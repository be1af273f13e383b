//! The repair of damaged entries: which peer a replica asks for which entries, and when.
//!
//! **Fetching.** A replica asks for one damaged range at a time, one peer after the other. If a peer does not answer or
//! lacks the entries, the next peer is asked. A range that no peer has supplied goes to the back of the queue, so that
//! entries which no peer holds do not delay the rest. An elected replica that must settle its damage before it leads
//! asks all peers at once for the first range. Records that arrive are verified one by one and written again at the end
//! of the WAL. The range is repaired when that write is durable.
//!
//! **Serving.** Requests of peers are served like lagging followers: from the tail cache or by a read, as far as there
//! is room.
//!
//! **Bases.** A replica that lost entries which no replica keeps asks for the base of a peer's log instead.
//!
//! - **Promises.** No damaged entry is given to anyone. Of a peer's answer, only verified records count.
//! - **Not known here.** The leader: repair does not need one.

use super::Context;
use super::replicator::base_record;
use crate::model::transport::PeerBody;
use crate::request::{DamageStatus, RequestError, UnavailableReason};
use crate::services::{ReadFor, ReadScheduler};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{Base, DamagedRange, Effects, Entries, Input, Member, RepairMessage, Replica};
use tidelog_io::Pieces;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Clock, EntryMeta, Generation, Index, Monotonic, NodeId, PartitionId, Position, filled};
use tidelog_wal::RecordRun;

/// The timeout of a fetch request.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);
/// The delay before the next request, after a denial or a request that could not be sent.
const PAUSE: Duration = Duration::from_millis(100);
/// The delay after all peers were asked in vain, if [that is expected to last](is_lasting). A power cut can leave thousands
/// of partitions in this state, and their requests must not keep the nodes from answering the operator.
const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// The time for which a peer's lost entries are retained after it has asked for them.
const LACKING_FOR: Duration = Duration::from_secs(10);
/// Time between two requests for a base, each to another peer.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// A peer gets no more than one base in this time.
const GIVE_EVERY: Duration = Duration::from_millis(100);

/// The means of a repair that changes the log. The caller carries out the effects afterwards.
pub(super) struct RepairContext<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
    clock: Clock,
    effects: &'a mut Effects,
    reads: &'a mut ReadScheduler,
}

impl<'a> RepairContext<'a> {
    pub(super) fn of(replica: &'a mut Replica, cx: &'a mut Context<'_>) -> RepairContext<'a> {
        let id = replica.status().partition;
        RepairContext { id, replica, clock: cx.clock, effects: &mut cx.scratch.effects, reads: cx.reads }
    }
}

/// The repair state of a partition.
#[derive(Debug, Default)]
pub(super) struct Repairer {
    /// The requested range, and the deadline for the answer.
    asked: Option<(DamagedRange, Monotonic)>,
    /// The current range begins at or after this index.
    at: Index,
    /// The number of peers that were asked for the current range.
    in_vain: usize,
    /// Selects the next peer to ask.
    turn: usize,
    not_before: Monotonic,
    /// Whether [`ROUND_PAUSE`] follows if the outstanding request fails.
    ends_round: bool,
    /// The last generation in which all peers were asked at once.
    decided_in: Generation,
    /// A description of the first damage found, for messages.
    place: String,
    /// The number of damaged entries at the last check.
    known: u64,
    /// The first wanted index, and the peers that have said that they cannot supply it.
    denied: (Index, BTreeSet<NodeId>),
    /// For each peer that asked for lost entries, the first index and the time of the request.
    lacking: BTreeMap<NodeId, (Index, Monotonic)>,
    /// The earliest time of the next request for a base. `base_turn` selects the peer to ask.
    base_at: Monotonic,
    base_turn: usize,
    /// The time at which each requesting peer last got a base.
    bases_given: BTreeMap<NodeId, Monotonic>,
}

impl ConstDefault for Repairer {
    const UNUSED: &Repairer = &Repairer {
        asked: None,
        at: Index::ZERO,
        in_vain: 0,
        turn: 0,
        not_before: Monotonic(0),
        ends_round: false,
        decided_in: Generation::ZERO,
        place: String::new(),
        known: 0,
        denied: (Index::ZERO, BTreeSet::new()),
        lacking: BTreeMap::new(),
        base_at: Monotonic(0),
        base_turn: 0,
        bases_given: BTreeMap::new(),
    };
}

impl Repairer {
    /// Records a description of where damage was found, unless there already is one.
    pub(super) fn note_damage(&mut self, place: &str) {
        if self.place.is_empty() {
            place.clone_into(&mut self.place);
        }
    }

    /// Marks a range of entries as damaged.
    pub(super) fn found(
        &mut self,
        RepairContext { id, replica, clock, effects, .. }: RepairContext<'_>,
        range: DamagedRange,
    ) {
        let before = replica.log().damaged_entries();
        replica.handle(clock, Input::Damaged(range), effects);
        let damaged = replica.log().damaged_entries();
        if damaged > before {
            // The peers' denials may have covered a smaller range.
            self.denied = Default::default();
            tracing::error!(
                partition = %id, first = %range.first, last = %range.last, generation = %range.generation, damaged,
                "damage found; it is not served{}",
                if replica.is_alone() { ", and there is no other replica to fetch it from" } else { ", and fetched from the other replicas" }
            );
        }
    }

    /// Reports the damage found when the WAL was opened, and lets its repair start at once.
    pub(super) fn start(&mut self, replica: &Replica, now: Monotonic, place: &str) {
        self.note_damage(place);
        self.not_before = now;
        tracing::error!(
            partition = %replica.status().partition,
            damaged = replica.log().damaged_entries(),
            suspect = replica.log().suspect_entries(),
            first = ?replica.log().damaged_from(Index(1)),
            place,
            "the log has damage"
        );
    }

    /// Returns the error for a request that needs the damaged entry at `index`.
    pub(super) fn damage_error(&self, id: PartitionId, replica: &Replica, index: Index) -> RequestError {
        let more = match replica.log().damaged_entries() {
            0 | 1 => String::new(),
            n => format!(" (and {} more)", n - 1),
        };
        let place = &self.place;
        let is_lost =
            replica.is_alone() || self.unrepairable(replica).is_some_and(|lost| lost.first == index);
        let what = if is_lost && replica.first_blocking_entry().is_none() {
            let last = replica.repair_wanted(index).map_or(index, |range| range.last);
            let next = replica
                .log()
                .end_after(last)
                .map_or("after this record".into(), |it| format!("at offset {it}"));
            &format!("no replica has an intact copy; continue {next}, or trim the log up to there")
        } else if replica.is_alone() {
            "there is no other replica to fetch it from; `tidelog recover plan` shows what can be done"
        } else {
            "it is being fetched from the other replicas"
        };
        RequestError::unavailable(
            UnavailableReason::Unreadable,
            format!("partition {} index {index}{more} is damaged on this node: {what}. {place}", id),
        )
    }

    /// Returns the error for appends if this replica is a single voter that corruption keeps from leading.
    pub(super) fn refusal(&self, replica: &Replica) -> Option<RequestError> {
        let first =
            replica.first_blocking_entry().filter(|_| replica.is_alone() && replica.log().is_damaged())?;
        Some(self.damage_error(replica.status().partition, replica, first))
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(super) fn damage_status(&self, replica: &Replica) -> Option<DamageStatus> {
        let (first, (denied, by)) = (replica.first_blocking_entry()?, &self.denied);
        Some(filled!(DamageStatus {
            index: first,
            generation: replica.log().generation_at(first).unwrap_or_default(),
            generation_before: replica.recoverable_end().map(|end| end.generation),
            lacked_by: by.iter().filter(|_| *denied == first).copied().collect(),
        }))
    }

    /// The time of the next request for entries or for a base, if one is needed.
    #[cold]
    pub(super) fn deadline(&self, replica: &Replica) -> Option<Monotonic> {
        let base = self.wants_base(replica).then_some(self.base_at);
        if !replica.log().is_damaged() || replica.is_alone() {
            return base;
        }
        let entries = self.asked.map_or(self.not_before, |(_, until)| until);
        Some(base.map_or(entries, |base| base.min(entries)))
    }

    /// Whether the log is whole, and was so at the last call of [`Self::next_fetch`].
    pub(super) fn is_idle(&self, replica: &Replica) -> bool {
        self.known == 0 && !replica.log().is_damaged()
    }

    /// Truncates the torn last write of the only voter, if no other replica has it. Returns whether it did.
    #[cold]
    pub(super) fn truncate_torn_write(
        &self,
        RepairContext { id, replica, clock, effects, .. }: RepairContext<'_>,
    ) -> bool {
        if replica.log().is_damaged()
            && (replica.peers().is_empty() || self.unrepairable(replica).is_some())
            && replica.handle(clock, Input::Unrepairable, effects)
        {
            let first = replica.log().last().index.next();
            tracing::warn!(partition = %id, %first, "the last write of the only voter was interrupted, and no other replica has it: the log is truncated before it");
            return true;
        }
        false
    }

    /// Asks for the current damaged range, unless a request is outstanding.
    #[cold]
    pub(super) fn fetch(&mut self, cx: &mut Context<'_>, replica: &Replica) {
        let id = replica.status().partition;
        let now = cx.clock.now;
        let Some((range, helpers)) = self.next_fetch(id, replica, now, cx.reads) else {
            return;
        };
        let DamagedRange { first, last, generation } = range;
        let mut sent = false;
        for helper in helpers {
            sent |= cx.send(
                replica,
                helper,
                PeerBody::Repair(RepairMessage::Fetch { generation, first, last }),
                Pieces::new(),
            );
        }
        if !sent {
            self.end_fetch(cx.reads, now, false);
        }
    }

    /// Returns the damaged range to ask for now, and the replicas to ask. The request counts in `reads` until it ends.
    fn next_fetch(
        &mut self,
        id: PartitionId,
        replica: &Replica,
        now: Monotonic,
        reads: &mut ReadScheduler,
    ) -> Option<(DamagedRange, Vec<Member>)> {
        let damaged = replica.log().damaged_entries();
        if damaged != self.known {
            if damaged == 0 {
                tracing::info!(partition = %id, "the log is whole again");
                self.place.clear();
                self.stop_asking(reads, now);
            }
            self.known = damaged;
        }
        if damaged == 0 || replica.is_alone() {
            return None;
        }
        let deciding = replica.status().deciding;
        if deciding && self.decided_in < replica.generation() {
            // An answer to a request from before the election decides nothing.
            self.decided_in = replica.generation();
            self.stop_asking(reads, now);
        }
        match self.asked {
            Some((_, until)) if now < until => return None,
            Some(_) => self.stop_asking(reads, now),
            None => {}
        }
        if now < self.not_before {
            return None;
        }
        let Some(range) = self.next_wanted(replica, deciding) else {
            self.not_before = now.after(PAUSE); // the repairs are being written
            return None;
        };
        if !reads.begin_fetch() {
            self.not_before = now.after(PAUSE);
            return None;
        }
        self.asked = Some((range, now.after(ANSWER_TIMEOUT)));
        let mut helpers = replica.repair_sources();
        let turn = self.turn % helpers.len().max(1);
        helpers.rotate_left(turn);
        self.ends_round = self.in_vain + 1 >= helpers.len()
            && replica.repair_wanted(range.last.next()).is_none()
            && is_lasting(replica, now);
        if !deciding {
            helpers.truncate(1);
        }
        self.turn = self.turn.wrapping_add(1);
        self.in_vain += 1; // until it is answered
        Some((range, helpers))
    }

    /// Returns the range to ask for. A range stays current until it is repaired or every helper was asked for it. The
    /// later ranges follow, and then the first one again. While this replica is deciding after an election, only the
    /// first range is of use.
    ///
    /// There can be more helpers than peers, because a node that left and came back has two replicas. With fewer
    /// requests than helpers, every round for a range could go to the same ones.
    fn next_wanted(&mut self, replica: &Replica, deciding: bool) -> Option<DamagedRange> {
        if deciding {
            return replica.most_wanted_repair();
        }
        let first = replica.repair_wanted(Index(1))?;
        let from = |at| replica.repair_wanted(at).unwrap_or(first);
        let mut range = from(self.at);
        let over = range.first == self.at && self.in_vain >= replica.repair_sources().len();
        if over {
            range = from(range.last.next());
        }
        if over || range.first != self.at {
            (self.at, self.in_vain) = (range.first, 0);
        }
        Some(range)
    }

    /// Handles the answer that `from` cannot supply `entry`. If its log does not have the entry, `denial` is its durable
    /// generation.
    pub(super) fn take_missing(
        &mut self,
        step: RepairContext<'_>,
        from: Member,
        entry: Position,
        denial: Option<Generation>,
    ) {
        let RepairContext { id, replica, clock, effects, reads } = step;
        let Position { index: first, generation } = entry;
        tracing::debug!(partition = %id, %from, %first, damaged = denial.is_none(), "a peer cannot give a damaged entry back");
        self.note_peer_lacks(replica, from.node, first);
        let before = replica.log().damaged_entries();
        if let Some(promised) = denial {
            if replica.status().deciding && promised < replica.generation() {
                // The peer's hard state is still being written, so its denial will count in a moment.
                self.asked = self.asked.map(|(asked, until)| (asked, until.min(clock.now.after(PAUSE))));
            }
            replica.handle(clock, Input::Denied(from, entry, promised), effects);
        }
        if replica.log().damaged_entries() < before {
            tracing::warn!(
                partition = %id, %first, %generation,
                "no majority can ever have had this damaged entry, so it was never committed: the log is truncated before it"
            );
            self.end_fetch(reads, clock.now, true);
        } else if self.asked.is_some_and(|(asked, _)| asked.first == first) && !replica.status().deciding {
            self.end_fetch(reads, clock.now, false);
        }
    }

    /// Whether an answer has the `count` entries from `first` on that it names, and may be of use.
    pub(super) fn accepts(
        &self,
        replica: &Replica,
        first: Position,
        count: u64,
        metas: &[EntryMeta],
    ) -> bool {
        let known = metas.first().is_some_and(|meta| meta.position.index == first.index)
            && metas.len() as u64 == count
            && metas.iter().all(|meta| meta.position.generation == first.generation);
        // A late answer is still valid, because only the wanted entries are taken.
        known && (self.asked_for(first).is_some() || replica.log().is_damaged())
    }

    /// Repairs the log with the entries of an [accepted](Self::accepts) answer.
    pub(super) fn take_entries(
        &mut self,
        step: RepairContext<'_>,
        from: Member,
        first: Position,
        came: Entries<'_>,
    ) {
        let RepairContext { id, replica, clock, effects, reads } = step;
        let asked = self.asked_for(first);
        if let Some(asked) = asked.filter(|asked| asked.first < first.index) {
            self.note_peer_lacks(replica, from.node, asked.first);
        }
        let taken = replica.handle(clock, Input::Repair(came), effects);
        if taken {
            tracing::info!(partition = %id, %from, first = %first.index, entries = came.metas.len(), "damaged entries came back");
        }
        if asked.is_some() {
            self.end_fetch(reads, clock.now, taken);
        }
    }

    /// The range of the outstanding request, if it has this entry.
    fn asked_for(&self, entry: Position) -> Option<DamagedRange> {
        let (asked, _) = self.asked?;
        (asked.generation == entry.generation && (asked.first..=asked.last).contains(&entry.index))
            .then_some(asked)
    }

    /// Ends the outstanding request. The next one follows at once after `progress`, and otherwise after a pause.
    fn end_fetch(&mut self, reads: &mut ReadScheduler, now: Monotonic, progress: bool) {
        let pause = if self.ends_round { ROUND_PAUSE } else { PAUSE };
        self.stop_asking(reads, if progress { now } else { now.after(pause) });
    }

    fn stop_asking(&mut self, reads: &mut ReadScheduler, not_before: Monotonic) {
        if self.asked.take().is_some() {
            reads.end_fetch();
        }
        self.not_before = not_before;
    }

    /// Records that a peer cannot supply the entry at `first`, if that is the most wanted one. Other damage is asked
    /// for again when it takes that place.
    pub(super) fn note_peer_lacks(&mut self, replica: &Replica, by: NodeId, first: Index) {
        if replica.most_wanted_repair().is_none_or(|lost| lost.first != first) {
            return;
        }
        if self.denied.0 != first {
            self.denied = (first, BTreeSet::new());
        }
        self.denied.1.insert(by);
    }

    /// The most wanted damaged range, if every peer has answered that it lacks the first entry of it. That entry is
    /// unrecoverable, unless a reply with it is in flight.
    pub(super) fn unrepairable(&self, replica: &Replica) -> Option<DamagedRange> {
        let (first, by) = &self.denied;
        let lost = replica.most_wanted_repair()?;
        (lost.first == *first && replica.peers().iter().all(|peer| by.contains(peer))).then_some(lost)
    }

    /// Sends a peer the entries that it lost, as far as they are intact here.
    pub(super) fn give(&mut self, cx: &mut Context<'_>, replica: &Replica, to: Member, lost: DamagedRange) {
        let (id, DamagedRange { first, last, generation }) = (replica.status().partition, lost);
        let Some((from, last)) = replica.intact_run(first, last, generation) else {
            self.lacking.remove(&to.node);
            let damaged = !replica.log().denies(Position::new(first, generation));
            let promised = replica.status().durable_generation;
            cx.send(
                replica,
                to,
                PeerBody::Repair(RepairMessage::Missing { generation, first, damaged, promised }),
                Pieces::new(),
            );
            return;
        };
        // Retain the entries, because the peer may not take all of them at once, or may need more.
        self.lacking.insert(to.node, (from, cx.clock.now));
        // If there is no room now, the peer asks again, here or elsewhere.
        let bytes_max = APPEND_BYTES_MAX.min(cx.transport.room(to.node, id));
        if bytes_max == 0 {
            return;
        }
        match cx.wal.cached(id, from, last, bytes_max) {
            Some(run) => serve_run(cx, replica, to, run),
            None => {
                if let Some(read) = cx.reads.start(ReadFor::Repair { partition: id, peer: to }) {
                    cx.wal.read(cx.io, read, id, from, last, bytes_max);
                }
            }
        }
    }

    /// Returns the peers that recently asked for lost entries, each with the first such index.
    pub(super) fn lacking(&self, now: Monotonic) -> impl Iterator<Item = (NodeId, Index)> {
        let fresh = self.lacking.iter().filter(move |(_, (_, at))| now.since(*at) <= LACKING_FOR);
        fresh.map(|(peer, (first, _))| (*peer, *first))
    }

    /// Whether only a base can repair this replica: it no longer knows the effect of removed entries, or no replica has
    /// its damaged entries.
    #[inline]
    fn wants_base(&self, replica: &Replica) -> bool {
        let wanted = replica.base_wanted().is_some() && !replica.is_alone();
        wanted && (!replica.log().is_damaged() || self.unrepairable(replica).is_some())
    }

    /// Whether it is time to ask for a base.
    pub(super) fn is_base_due(&self, replica: &Replica, now: Monotonic) -> bool {
        now >= self.base_at && self.wants_base(replica)
    }

    /// Asks the next peer for a base, and schedules the next request.
    #[cold]
    pub(super) fn fetch_base(&mut self, cx: &mut Context<'_>, replica: &Replica) {
        let helpers = replica.repair_sources();
        let turn = self.base_turn.checked_rem(helpers.len()).unwrap_or(0);
        let ends_round = turn + 1 == helpers.len() && is_lasting(replica, cx.clock.now);
        self.base_at = cx.clock.now.after(if ends_round { ROUND_PAUSE } else { ASK_EVERY });
        self.base_turn = self.base_turn.wrapping_add(1);
        if let Some(&helper) = helpers.get(turn) {
            let removed = replica.base_wanted().unwrap_or(Index::ZERO);
            cx.send(replica, helper, PeerBody::Repair(RepairMessage::FetchBase { removed }), Pieces::new());
        }
    }

    /// Answers a peer's request for a base. A peer that gets none asks again.
    pub(super) fn serve_base(&mut self, cx: &mut Context<'_>, replica: &Replica, to: Member, removed: Index) {
        let id = replica.status().partition;

        if cx.transport.room(to.node, id) == 0 || !self.allow_base(to.node, cx.clock.now) {
            return;
        }
        if let Some(base) = replica.base(removed) {
            let record = base_record(cx.cluster, id, &base);
            cx.send(replica, to, PeerBody::Repair(RepairMessage::Base), [record].into());
        }
    }

    /// Returns whether a peer may get a base now. If so, records that it does.
    fn allow_base(&mut self, peer: NodeId, now: Monotonic) -> bool {
        let allowed = self.bases_given.get(&peer).is_none_or(|at| now.since(*at) >= GIVE_EVERY);
        if allowed {
            self.bases_given.insert(peer, now);
        }
        allowed
    }
}

/// Whether a replica has long had no leader because of a torn end, so that it probably waits for an operator. It still asks
/// all peers at once whenever it wins an election.
fn is_lasting(replica: &Replica, now: Monotonic) -> bool {
    let is_torn = replica.first_blocking_entry().is_some_and(|first| first > replica.marks().high_water);
    is_torn && replica.status().is_long_leaderless(now)
}

/// Sends a run of entries to a peer that lost them.
pub(crate) fn serve_run(cx: &mut Context<'_>, replica: &Replica, to: Member, run: RecordRun) {
    if let Some(generation) = replica.log().generation_at(run.first) {
        // The receiver checks that these are the right entries by comparing each one.
        let count = run.last.0 - run.first.0 + 1;
        cx.send(
            replica,
            to,
            PeerBody::Repair(RepairMessage::Fetched { generation, first: run.first, count }),
            run.pieces,
        );
    }
}

/// Handles a base from a peer.
pub(super) fn take_base(
    RepairContext { id, replica, clock, effects, .. }: RepairContext<'_>,
    from: Member,
    base: &Base,
) {
    let damaged = replica.log().damaged_entries();
    if replica.handle(clock, Input::Base(base), effects) {
        tracing::warn!(
            partition = %id, from = %from.node, first = %base.start().index.next(), damaged,
            "the log begins later: no replica has the damaged entries before that any more, and readers do not see them"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, ID, follower, header};
    use tidelog_consensus::LogOpKind;

    /// A follower of ten entries, of which those at the given indexes are damaged.
    fn damaged(indexes: &[u64]) -> Replica {
        let mut replica = follower(|_| {});
        for &index in indexes {
            let range = DamagedRange { first: Index(index), last: Index(index), generation: Generation(1) };
            replica.handle(CLOCK, Input::Damaged(range), &mut Effects::default());
        }
        replica
    }

    /// Returns the log steps that `repair` has ordered.
    fn step(
        replica: &mut Replica,
        reads: &mut ReadScheduler,
        repair: impl FnOnce(RepairContext<'_>),
    ) -> Vec<LogOpKind> {
        let mut effects = Effects::default();
        repair(RepairContext { id: ID, replica, clock: CLOCK, effects: &mut effects, reads });
        effects.append.into_iter().map(|op| op.kind).collect()
    }

    #[test]
    fn the_next_request_follows_a_refusal_after_a_pause_and_a_repair_at_once() {
        let (mut replica, mut repairer, mut reads) =
            (damaged(&[3, 7]), Repairer::default(), ReadScheduler::new(0));
        let (lost, later) = (header(3).position(), CLOCK.now.after(PAUSE));
        let (_, asked) = repairer.next_fetch(ID, &replica, CLOCK.now, &mut reads).unwrap();
        step(&mut replica, &mut reads, |step| repairer.take_missing(step, asked[0], lost, None));
        assert_eq!(repairer.deadline(&replica), Some(later));

        let (_, asked) = repairer.next_fetch(ID, &replica, later, &mut reads).unwrap();
        let came = Entries { metas: &[header(3).meta()], changes: &[], base: None };
        assert_eq!([1, 2].map(|count| repairer.accepts(&replica, lost, count, came.metas)), [true, false]);
        let written =
            step(&mut replica, &mut reads, |step| repairer.take_entries(step, asked[0], lost, came));
        assert!(matches!(written[..], [LogOpKind::Repair { first: Index(3), last: Index(3) }]));
        assert_eq!(repairer.next_fetch(ID, &replica, CLOCK.now, &mut reads).unwrap().0.first, Index(7));
    }

    #[test]
    fn a_range_that_no_peer_supplies_does_not_delay_the_next() {
        let (replica, mut repairer, mut reads) =
            (damaged(&[3, 7]), Repairer::default(), ReadScheduler::new(0));
        let (mut now, mut asked) = (CLOCK.now, Vec::new());
        for _ in 0..5 {
            let (range, helpers) = repairer.next_fetch(ID, &replica, now, &mut reads).expect("it is time");
            asked.extend(helpers.iter().map(|helper| (range.first.0, helper.node.0)));
            assert!(repairer.next_fetch(ID, &replica, now, &mut reads).is_none(), "one request at a time");
            now = now.after(ANSWER_TIMEOUT);
        }
        assert_eq!(asked, [(3, 2), (3, 3), (7, 2), (7, 3), (3, 2)]);
    }

    /// Regression: a thousand torn partitions kept their nodes too busy to answer `tidelog recover plan`.
    #[test]
    fn torn_end_that_no_peer_supplies_is_requested_less_often() {
        let torn = DamagedRange { first: Index(11), last: Index(11), generation: Generation(1) };
        let (mut replica, mut repairer, mut reads) =
            (follower(|log| log.suspect(torn)), Repairer::default(), ReadScheduler::new(0));
        let mut pauses = |now: Monotonic| {
            [(); 2].map(|()| {
                repairer.not_before = now;
                let (_, asked) = repairer.next_fetch(ID, &replica, now, &mut reads).unwrap();
                let lost = header(11).position();
                step(&mut replica, &mut reads, |step| repairer.take_missing(step, asked[0], lost, None));
                repairer.not_before.since(CLOCK.now)
            })
        };
        assert_eq!(pauses(CLOCK.now), [PAUSE, PAUSE]);
        assert_eq!(pauses(CLOCK.now.after(Duration::from_secs(3600))), [PAUSE, ROUND_PAUSE]);
    }

    #[test]
    fn an_entry_is_hopeless_only_when_every_peer_lacks_it() {
        let (mut replica, mut repairer) = (damaged(&[3, 7]), Repairer::default());
        repairer.note_peer_lacks(&replica, NodeId(2), Index(3));
        repairer.note_peer_lacks(&replica, NodeId(3), Index(7));
        assert!(repairer.unrepairable(&replica).is_none());
        repairer.note_peer_lacks(&replica, NodeId(3), Index(3));
        assert_eq!(repairer.unrepairable(&replica).map(|lost| lost.first), Some(Index(3)));
        let further = DamagedRange { first: Index(9), last: Index(9), generation: Generation(1) };
        step(&mut replica, &mut ReadScheduler::new(0), |step| repairer.found(step, further));
        assert!(repairer.unrepairable(&replica).is_none());
    }

    #[test]
    fn bases_are_rationed_for_each_peer() {
        let (mut repairer, now) = (Repairer::default(), CLOCK.now);
        assert!(repairer.allow_base(NodeId(2), now) && repairer.allow_base(NodeId(3), now));
        assert!(
            !repairer.allow_base(NodeId(2), now) && repairer.allow_base(NodeId(2), now.after(GIVE_EVERY))
        );
    }
}
