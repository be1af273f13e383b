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

use crate::request::{DamageStatus, RequestError, UnavailableReason};
use crate::services::ReadScheduler;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{DamagedRange, Member, Replica};
use tidelog_types::memory::Unused;
use tidelog_types::{Generation, Index, Monotonic, NodeId, PartitionId, filled};

/// The timeout of a fetch request.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);
/// The delay before the next request, after a denial or a request that could not be sent.
const PAUSE: Duration = Duration::from_millis(100);
/// The time for which a peer's lost entries are retained after it has asked for them.
const LACKING_FOR: Duration = Duration::from_secs(10);
/// Time between two requests for a base, each to another peer.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// A peer gets no more than one base in this time.
const GIVE_EVERY: Duration = Duration::from_millis(100);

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

impl Unused for Repairer {
    const UNUSED: &Repairer = &Repairer {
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

    /// Forgets the peers' denials after further damage was found, because they may have covered a smaller range.
    pub(super) fn forget_denials(&mut self) {
        self.denied = Default::default();
    }

    /// Lets the repair of damage that the opening of the WAL has found start at once.
    pub(super) fn start_at(&mut self, now: Monotonic) {
        self.not_before = now;
    }

    /// Returns the error for a request that needs the damaged entry at `index`.
    pub(super) fn damage_error(&self, id: PartitionId, replica: &Replica, index: Index) -> RequestError {
        let more = match replica.log().damaged_entries() {
            0 | 1 => String::new(),
            n => format!(" (and {} more)", n - 1),
        };
        let place = &self.place;
        let what = if replica.is_alone() {
            "there is no other replica to fetch it from; restart the node, and restore the directory if the damage stays"
        } else {
            "it is being fetched from the other replicas"
        };
        RequestError::unavailable(
            UnavailableReason::Unreadable,
            format!("partition {} index {index}{more} is damaged on this node: {what}. {place}", id),
        )
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(super) fn damage_status(&self, replica: &Replica) -> Option<DamageStatus> {
        let (first, (denied, by)) = (replica.log().first_unusable()?, &self.denied);
        Some(filled!(DamageStatus {
            index: first,
            generation: replica.log().generation_at(first).unwrap_or_default(),
            generation_before: replica.log().recoverable_end().map(|end| end.generation),
            lacked_by: by.iter().filter(|_| *denied == first).copied().collect(),
        }))
    }

    /// The time of the next request for entries or for a base, if one is needed.
    #[inline]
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

    /// Returns the damaged range to ask for now, and the replicas to ask. The request counts in `reads` until it ends.
    pub(super) fn next_fetch(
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
        let mut helpers = replica.helpers();
        let turn = self.turn % helpers.len().max(1);
        helpers.rotate_left(turn);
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
        let first = replica.repair_wanted(Index(1))?;
        if deciding {
            return Some(first);
        }
        let from = |at| replica.repair_wanted(at).unwrap_or(first);
        let mut range = from(self.at);
        let over = range.first == self.at && self.in_vain >= replica.helpers().len();
        if over {
            range = from(range.last.next());
        }
        if over || range.first != self.at {
            (self.at, self.in_vain) = (range.first, 0);
        }
        Some(range)
    }

    /// The range of the outstanding request.
    pub(super) fn asked(&self) -> Option<DamagedRange> {
        self.asked.map(|(range, _)| range)
    }

    /// Ends the outstanding request. The next one follows at once after `progress`, and otherwise after a pause.
    pub(super) fn end_fetch(&mut self, reads: &mut ReadScheduler, now: Monotonic, progress: bool) {
        self.stop_asking(reads, if progress { now } else { now.after(PAUSE) });
    }

    fn stop_asking(&mut self, reads: &mut ReadScheduler, not_before: Monotonic) {
        if self.asked.take().is_some() {
            reads.end_fetch();
        }
        self.not_before = not_before;
    }

    /// Shortens the wait for the outstanding request, because a peer will have a better answer in a moment.
    pub(super) fn ask_again_soon(&mut self, now: Monotonic) {
        self.asked = self.asked.map(|(asked, until)| (asked, until.min(now.after(PAUSE))));
    }

    /// Records that a peer cannot supply the entry at `first`, if that is the first damaged one. Later damage is asked
    /// for again when it becomes the first.
    pub(super) fn note_lacked(&mut self, replica: &Replica, by: NodeId, first: Index) {
        if replica.repair_wanted(Index(1)).is_none_or(|lost| lost.first != first) {
            return;
        }
        if self.denied.0 != first {
            self.denied = (first, BTreeSet::new());
        }
        self.denied.1.insert(by);
    }

    /// The first damaged range, if every peer has answered that it lacks the first entry of it. That entry is
    /// unrecoverable, unless a reply with it is in flight.
    pub(super) fn hopeless(&self, replica: &Replica) -> Option<DamagedRange> {
        let (first, by) = &self.denied;
        let lost = replica.repair_wanted(Index(1))?;
        (lost.first == *first && replica.peers().iter().all(|peer| by.contains(peer))).then_some(lost)
    }

    /// Records a peer's request for lost entries. `from` is the first one that this replica can supply.
    pub(super) fn note_request(&mut self, peer: NodeId, from: Option<Index>, now: Monotonic) {
        match from {
            Some(from) => self.lacking.insert(peer, (from, now)),
            None => self.lacking.remove(&peer),
        };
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
        wanted && (!replica.log().is_damaged() || self.hopeless(replica).is_some())
    }

    /// Whether it is time to ask for a base.
    pub(super) fn is_base_due(&self, replica: &Replica, now: Monotonic) -> bool {
        now >= self.base_at && self.wants_base(replica)
    }

    /// Returns the replica to ask for a base now, and schedules the next request.
    pub(super) fn next_base_source(&mut self, replica: &Replica, now: Monotonic) -> Option<Member> {
        self.base_at = now.after(ASK_EVERY);
        let helpers = replica.helpers();
        let turn = self.base_turn.checked_rem(helpers.len()).unwrap_or(0);
        self.base_turn = self.base_turn.wrapping_add(1);
        helpers.get(turn).copied()
    }

    /// Returns whether a peer may get a base now. If so, records that it does.
    pub(super) fn allow_base(&mut self, peer: NodeId, now: Monotonic) -> bool {
        let allowed = self.bases_given.get(&peer).is_none_or(|at| now.since(*at) >= GIVE_EVERY);
        if allowed {
            self.bases_given.insert(peer, now);
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, ID, follower};
    use tidelog_consensus::Effects;

    /// A follower of ten entries, of which those at the given indexes are damaged.
    fn damaged(indexes: &[u64]) -> Replica {
        let mut replica = follower(|_| {});
        for &index in indexes {
            let range = DamagedRange { first: Index(index), last: Index(index), generation: Generation(1) };
            replica.damaged(CLOCK, range, &mut Effects::default());
        }
        replica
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

    #[test]
    fn an_entry_is_hopeless_only_when_every_peer_lacks_it() {
        let (replica, mut repairer) = (damaged(&[3, 7]), Repairer::default());
        repairer.note_lacked(&replica, NodeId(2), Index(3));
        repairer.note_lacked(&replica, NodeId(3), Index(7));
        assert!(repairer.hopeless(&replica).is_none());
        repairer.note_lacked(&replica, NodeId(3), Index(3));
        assert_eq!(repairer.hopeless(&replica).map(|lost| lost.first), Some(Index(3)));
        repairer.forget_denials();
        assert!(repairer.hopeless(&replica).is_none());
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
