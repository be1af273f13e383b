//! Repair of damaged entries: this replica fetches them from its peers, and serves its own entries to them.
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
//! - **Promises.** No damaged entry is given to anyone. Of a peer's answer, only verified records count.
//! - **Not known here.** The leader: repair does not need one.

use super::log_writes::{Source, fitting};
use super::{Context, PartitionReplica};
use crate::model::transport::{PeerBody, PeerMessage};
use crate::request::{DamageStatus, RequestError, UnavailableReason};
use crate::services::ReadFor;
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{DamagedRange, Entries, Member, Repair};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::memory::Unused;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, Position, filled};
use tidelog_wal::{ReadError, Run};

/// The timeout of a fetch request.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);
/// The delay after the WAL refused a read. The WAL reads only one segment without a summary at a time, and an entry
/// that is being moved cannot be read until its batch is written.
const READ_AGAIN: Duration = Duration::from_millis(2);
/// The delay before the next request, after a denial or a request that could not be sent.
const PAUSE: Duration = Duration::from_millis(100);

/// The time for which a peer's lost entries are retained after it has asked for them.
const LACKING_FOR: Duration = Duration::from_secs(10);

/// The repair state of a partition.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The requested range, and the deadline for the answer.
    asked: Option<(DamagedRange, Monotonic)>,
    /// The current range begins at or after this index.
    at: Index,
    /// The number of peers that were asked for the current range.
    in_vain: usize,
    /// Selects the next peer to ask.
    turn: usize,
    not_before: Monotonic,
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
}

impl Unused for Repairs {
    const UNUSED: &Repairs = &Repairs {
        asked: None,
        at: Index::ZERO,
        in_vain: 0,
        turn: 0,
        not_before: Monotonic(0),
        decided_in: Generation::ZERO,
        place: String::new(),
        known: 0,
        denied: (Index::ZERO, BTreeSet::new()),
        lacking: BTreeMap::new(),
    };
}

impl PartitionReplica {
    /// Records a description of where damage was found, unless there already is one.
    pub(crate) fn note_damage(&mut self, place: &str) {
        if self.repairs.place.is_empty() {
            place.clone_into(&mut self.repairs.place);
        }
    }

    /// Handles a failed read: it found damage, or the WAL could not take it now.
    pub(crate) fn read_failed(&mut self, cx: &mut Context<'_>, error: &ReadError) {
        // Without a delay, entries that a peer needs and that are not readable now would be requested in every turn.
        if matches!(error, ReadError::Busy | ReadError::NotHere { .. }) {
            self.read_again_at = Some(cx.clock.now.after(READ_AGAIN));
        }
        let ReadError::Damaged { index, through, .. } = error else { return };
        self.note_damage(&error.to_string());
        if let Some(generation) = self.replica.generation_at(*index) {
            self.found_damaged(cx, DamagedRange { first: *index, last: *through, generation });
        }
    }

    /// Marks a range of entries as damaged.
    pub(crate) fn found_damaged(&mut self, cx: &mut Context<'_>, range: DamagedRange) {
        let before = self.replica.damaged_entries();
        self.replica.damaged(cx.clock, range, &mut cx.scratch.effects);
        let damaged = self.replica.damaged_entries();
        if damaged > 0 {
            cx.outbox.damaged(self.id);
        }
        if damaged > before {
            // Earlier denials may have covered a smaller range.
            self.repairs.denied = Default::default();
            tracing::error!(
                partition = %self.id, first = %range.first, last = %range.last, generation = %range.generation, damaged,
                "damage found; it is not served{}",
                if self.is_alone() { ", and there is no other replica to fetch it from" } else { ", and fetched from the other replicas" }
            );
        }
        self.settle(cx, Source::None);
    }

    /// Returns the error for a request that needs the damaged entry at `index`.
    pub(super) fn damage_error(&self, index: Index) -> RequestError {
        let more = match self.replica.damaged_entries() {
            0 | 1 => String::new(),
            n => format!(" (and {} more)", n - 1),
        };
        let place = &self.repairs.place;
        let what = if self.is_alone() {
            "there is no other replica to fetch it from; restart the node, and restore the directory if the damage stays"
        } else {
            "it is being fetched from the other replicas"
        };
        RequestError::unavailable(
            UnavailableReason::Unreadable,
            format!("partition {} index {index}{more} is damaged on this node: {what}. {place}", self.id),
        )
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.replica.damaged_entries() > 0
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(crate) fn damage_status(&self) -> Option<DamageStatus> {
        let (first, (denied, by)) = (self.replica.first_unusable()?, &self.repairs.denied);
        Some(filled!(DamageStatus {
            index: first.get(),
            generation: self.replica.generation_at(first).unwrap_or_default().get(),
            generation_before: self.replica.recoverable_end().map(|end| end.generation.get()),
            lacked_by: by.iter().filter(|_| *denied == first).map(|node| node.get()).collect(),
        }))
    }

    pub(super) fn is_alone(&self) -> bool {
        self.replica.is_alone()
    }

    /// Returns the error for appends if this replica is a single voter with damage, which takes none.
    pub(super) fn refused_for_damage(&self) -> Option<RequestError> {
        let first = self.replica.damaged_from(Index(1)).filter(|_| self.is_alone())?;
        Some(self.damage_error(first))
    }

    /// The time at which repair next needs a turn.
    pub(super) fn repair_deadline(&self) -> Option<Monotonic> {
        let wanted = !self.is_alone() && self.replica.damaged_entries() > 0;
        wanted.then(|| self.repairs.asked.map_or(self.repairs.not_before, |(_, until)| until))
    }

    /// Returns the range to ask for. A range stays current until it is repaired or every helper was asked for it. The
    /// later ranges follow, and then the first one again. While this replica is deciding after an election, only the
    /// first range is of use.
    ///
    /// There can be more helpers than peers, because a node that left and came back has two replicas. With fewer
    /// requests than helpers, every round for a range could go to the same ones.
    fn next_wanted(&mut self, deciding: bool) -> Option<DamagedRange> {
        let first = self.replica.repair_wanted()?;
        if deciding {
            return Some(first);
        }
        let from = |at| self.replica.repair_wanted_from(at).unwrap_or(first);
        let mut range = from(self.repairs.at);
        let over = range.first == self.repairs.at && self.repairs.in_vain >= self.replica.helpers().len();
        if over {
            range = from(range.last.next());
        }
        if over || range.first != self.repairs.at {
            (self.repairs.at, self.repairs.in_vain) = (range.first, 0);
        }
        Some(range)
    }

    /// Asks a peer for the current damaged range, unless a request is outstanding.
    pub(crate) fn seek_repair(&mut self, cx: &mut Context<'_>) {
        if self.is_damaged()
            && (self.is_alone() || self.hopeless().is_some())
            && let Some(first) = self.replica.cut_torn_write(cx.clock, &mut cx.scratch.effects)
        {
            tracing::warn!(partition = %self.id, %first, "the last write of the only voter was interrupted, and no other replica has it: the log is cut before it");
            self.settle(cx, Source::None);
        }
        let (now, damaged) = (cx.clock.now, self.replica.damaged_entries());
        if damaged != self.repairs.known {
            if damaged == 0 {
                tracing::info!(partition = %self.id, "the log is whole again");
                self.repairs.place.clear();
                self.stop_asking(cx, now);
            }
            self.repairs.known = damaged;
        }
        if damaged == 0 || self.is_alone() {
            return;
        }
        let deciding = self.replica.is_deciding();
        if deciding && self.repairs.decided_in < self.replica.generation() {
            // An answer to a request from before the election decides nothing.
            self.repairs.decided_in = self.replica.generation();
            self.stop_asking(cx, now);
        }
        match self.repairs.asked {
            Some((_, until)) if now < until => return,
            Some(_) => self.stop_asking(cx, now),
            None => {}
        }
        if now < self.repairs.not_before {
            return;
        }
        let Some(range) = self.next_wanted(deciding) else {
            self.repairs.not_before = now.after(PAUSE); // the repairs are being written
            return;
        };
        if !cx.reads.begin_fetch() {
            self.repairs.not_before = now.after(PAUSE);
            return;
        }
        let DamagedRange { first, last, generation } = range;
        self.repairs.asked = Some((range, now.after(ANSWER_TIMEOUT)));
        let helpers = self.replica.helpers();
        let turn = self.repairs.turn % helpers.len().max(1);
        let in_turn = helpers.iter().cycle().skip(turn).take(if deciding { helpers.len() } else { 1 });
        let mut asked = false;
        for helper in in_turn {
            asked |= self.say(cx, *helper, Repair::Fetch { generation, first, last }, Vec::new());
        }
        self.repairs.turn = self.repairs.turn.wrapping_add(1);
        self.repairs.in_vain += 1; // until it is answered
        if !asked {
            self.stop_asking(cx, now.after(PAUSE));
        }
    }

    /// The first damaged range, if every peer has answered that it lacks the first entry of it. That entry is
    /// unrecoverable, unless a reply with it is in flight.
    pub(super) fn hopeless(&self) -> Option<DamagedRange> {
        let (first, by) = &self.repairs.denied;
        let lost = self.replica.repair_wanted()?;
        (lost.first == *first && self.replica.peers().iter().all(|peer| by.contains(peer))).then_some(lost)
    }

    /// Records that a peer cannot supply the entry at `first`, if that is the first damaged one. Later damage is asked
    /// for again when it becomes the first.
    fn note_lacked(&mut self, by: NodeId, first: Index) {
        if self.replica.repair_wanted().is_none_or(|lost| lost.first != first) {
            return;
        }
        if self.repairs.denied.0 != first {
            self.repairs.denied = (first, BTreeSet::new());
        }
        self.repairs.denied.1.insert(by);
    }

    /// Returns the peers that recently asked for lost entries, each with the first such index.
    pub(super) fn lacking(&self, now: Monotonic) -> impl Iterator<Item = (NodeId, Index)> {
        let fresh = self.repairs.lacking.iter().filter(move |(_, (_, at))| now.since(*at) <= LACKING_FOR);
        fresh.map(|(peer, (first, _))| (*peer, *first))
    }

    fn stop_asking(&mut self, cx: &mut Context<'_>, not_before: Monotonic) {
        if self.repairs.asked.take().is_some() {
            cx.reads.end_fetch();
        }
        self.repairs.not_before = not_before;
    }

    fn say(&self, cx: &mut Context<'_>, to: Member, repair: Repair, records: Vec<Bytes>) -> bool {
        self.send(cx, to, PeerBody::Repair(repair), records)
    }

    /// Handles a peer's repair request or answer. `came` describes the verified records of the message. Returns the
    /// message if the growing batch has no room for it, to be passed in again later.
    pub(super) fn on_repair(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        mut message: PeerMessage,
        records: Bytes,
        came: Entries<'_>,
    ) -> Option<PeerMessage> {
        let metas = came.metas;
        let PeerBody::Repair(repair) = &message.message else { return None };
        match *repair {
            Repair::Fetch { generation, first, last } => self.give(cx, from, first, last, generation),
            Repair::FetchBase { removed } => self.give_base(cx, from, removed),
            Repair::Base => self.take_base(cx, from, came),
            Repair::Missing { generation, first, damaged, promised } => {
                tracing::debug!(partition = %self.id, %from, %first, damaged, "a peer cannot give a damaged entry back");
                self.note_lacked(from.node, first);
                let before = self.replica.damaged_entries();
                if !damaged && self.replica.is_deciding() && promised < self.replica.generation() {
                    // The peer's hard state is still being written, so its denial will count in a moment.
                    let soon = cx.clock.now.after(PAUSE);
                    self.repairs.asked = self.repairs.asked.map(|(asked, until)| (asked, until.min(soon)));
                }
                if !damaged {
                    let entry = Position::new(first, generation);
                    self.replica.denied(cx.clock, from, entry, promised, &mut cx.scratch.effects);
                    self.settle(cx, Source::None);
                }
                if self.replica.damaged_entries() < before {
                    tracing::warn!(
                        partition = %self.id, %first, %generation,
                        "no majority can ever have had this damaged entry, so it was never committed: the log is cut before it"
                    );
                    self.stop_asking(cx, cx.clock.now);
                } else if self.repairs.asked.is_some_and(|(asked, _)| asked.first == first)
                    && !self.replica.is_deciding()
                {
                    self.stop_asking(cx, cx.clock.now.after(PAUSE));
                }
            }
            Repair::Fetched { generation, first, count } => {
                let known = metas.first().is_some_and(|meta| meta.position.index == first)
                    && metas.len() as u64 == count
                    && metas.iter().all(|meta| meta.position.generation == generation);
                let asked = self.repairs.asked.map(|(asked, _)| asked);
                let asked = asked.filter(|asked| {
                    asked.generation == generation && asked.first <= first && first <= asked.last
                });
                // A late answer is still valid, because only the wanted entries are taken.
                if !known || (asked.is_none() && self.replica.damaged_entries() == 0) {
                    return None;
                }
                let (fits, bytes) =
                    if self.unwritten.is_empty() { fitting(metas, cx.wal.room()) } else { (0, 0) };
                let Some(part) = metas.get(..fits).filter(|part| !part.is_empty()) else {
                    message.records = vec![records];
                    return Some(message);
                };
                // Entries that do not fit are requested again.
                if let Some(asked) = asked.filter(|asked| asked.first < first) {
                    self.note_lacked(from.node, asked.first);
                }
                let now = records.slice(..bytes);
                let part = Entries { metas: part, ..came };
                let taken = self.replica.repair(cx.clock, part, &mut cx.scratch.effects);
                self.settle(cx, Source::Message { records: &now, metas: part.metas });
                if taken > 0 {
                    tracing::info!(partition = %self.id, %from, %first, taken, "damaged entries came back");
                }
                if asked.is_some() {
                    self.stop_asking(cx, if taken > 0 { cx.clock.now } else { cx.clock.now.after(PAUSE) });
                }
            }
        }
        None
    }

    /// Sends a peer the entries that it lost, as far as they are intact here.
    fn give(&mut self, cx: &mut Context<'_>, to: Member, first: Index, last: Index, generation: Generation) {
        let Some((from, last)) = self.replica.can_give_of(first, last, generation) else {
            self.repairs.lacking.remove(&to.node);
            let damaged = !self.replica.denies(Position::new(first, generation));
            let promised = self.replica.generation_promised();
            self.say(cx, to, Repair::Missing { generation, first, damaged, promised }, Vec::new());
            return;
        };
        // Retain the entries, because the peer may not take all of them at once, or may need more.
        self.repairs.lacking.insert(to.node, (from, cx.clock.now));
        // If there is no room now, the peer asks again, here or elsewhere.
        let bytes_max = APPEND_BYTES_MAX.min(cx.transport.room(to.node, self.id));
        if bytes_max == 0 {
            return;
        }
        match cx.wal.cached(self.id, from, last, bytes_max) {
            Some(run) => self.give_run(cx, to, run),
            None => {
                if let Some(read) = cx.reads.start(ReadFor::Repair { partition: self.id, peer: to }) {
                    cx.wal.read(cx.io, read, self.id, from, last, bytes_max);
                }
            }
        }
    }

    /// Sends a run of entries to a peer that lost them.
    pub(crate) fn give_run(&self, cx: &mut Context<'_>, to: Member, run: Run) {
        if let Some(generation) = self.replica.generation_at(run.first) {
            // The receiver checks that these are the right entries by comparing each one.
            let count = run.last.0 - run.first.0 + 1;
            self.say(cx, to, Repair::Fetched { generation, first: run.first, count }, run.pieces);
        }
    }

    /// Returns the last index up to which entries from `from` on can be read here, or `None` if `from` is damaged.
    pub(super) fn readable(&self, from: Index, last: Index) -> Option<Index> {
        match self.replica.damaged_from(from) {
            Some(lost) if lost == from => None,
            Some(lost) => Some(last.min(lost.prev())),
            None => Some(last),
        }
    }

    /// Reports the damage found when the WAL was opened, and lets repair start at once.
    pub(crate) fn damage_at_opening(&mut self, clock: Clock, place: &str) {
        if self.replica.damaged_entries() > 0 {
            self.note_damage(place);
            self.repairs.not_before = clock.now;
            tracing::error!(
                partition = %self.id,
                damaged = self.replica.damaged_entries(),
                suspect = self.replica.suspect_entries(),
                first = ?self.replica.damaged_from(Index(1)),
                place,
                "the log has damage"
            );
        }
    }
}
