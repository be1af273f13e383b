//! Decides which peer a replica asks for which corrupt entries, and when.
//!
//! **Fetching.** A replica requests one corrupt range at a time, from one peer after another. If a peer does not
//! respond or is missing the entries, the next peer is asked. A range that no peer has supplied goes to the back of the
//! queue, so that entries which no peer has do not delay the rest. An elected replica that must resolve its corruption
//! before it can lead asks all peers at once for the first range. The replicas that can be asked are the *sources*, and
//! a *round* asks each source once.
//!
//! **Snapshot points.** A replica that has lost entries which no replica retains requests a peer's snapshot point
//! instead.
//!
//! The planner performs no I/O. Its caller sends the requests, verifies the records of the responses, and executes the
//! replica's [`Effects`].

use crate::{
    CorruptRange, Effects, Entries, Input, MachineProgress, Member, MissingReport, RepairMessage, Replica,
};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Clock, EntryMeta, Generation, Index, Monotonic, NodeId, PartitionId, Position};

/// The maximum number of outstanding requests for corrupt entries on one shard.
const FETCHES_MAX: usize = 4;
/// The timeout of a fetch request.
const FETCH_TIMEOUT: Duration = Duration::from_millis(1000);
/// The delay before the next request, after a peer could not supply the entries or a request could not be sent.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay after all peers were asked without success, if [that is expected to last](likely_needs_operator). A power
/// loss can leave thousands of partitions in this state, and their requests must not keep the nodes from responding to
/// the operator.
const ROUND_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The interval between two requests for a snapshot point, each to a different peer.
const SNAPSHOT_POINT_FETCH_INTERVAL: Duration = Duration::from_millis(200);

/// Limits the outstanding requests for corrupt entries among all replicas of a shard.
#[derive(Clone, Debug, Default)]
pub struct FetchBudget {
    /// The deadline of each outstanding request. It frees the share of a replica that was closed in the meantime.
    deadlines: BTreeMap<PartitionId, Monotonic>,
}

impl FetchBudget {
    /// Counts a partition's new request. Returns false if too many requests are outstanding.
    fn acquire(&mut self, partition: PartitionId, now: Monotonic) -> bool {
        self.deadlines.retain(|_, deadline| now < *deadline);
        let has_room = self.deadlines.len() < FETCHES_MAX;
        if has_room {
            self.deadlines.insert(partition, now.after(FETCH_TIMEOUT));
        }
        has_room
    }

    fn release(&mut self, partition: PartitionId) {
        self.deadlines.remove(&partition);
    }
}

/// The replica and the context in which the planner changes the log. The caller executes the effects afterwards.
#[derive(Debug)]
pub struct RepairStep<'a> {
    /// The replica that is being repaired.
    pub replica: &'a mut Replica,
    /// The replica's state machine, if it has one on this node.
    pub machine: Option<MachineProgress>,
    /// The current time.
    pub clock: Clock,
    /// Receives the replica's effects.
    pub effects: &'a mut Effects,
    /// The budget of the replica's shard.
    pub budget: &'a mut FetchBudget,
}

/// The peers' responses about the [most urgent](crate::LogDurability::most_urgent_repair) corrupt range.
#[derive(Clone, Debug, Default)]
struct RangeResponses {
    /// The first index of the range.
    first: Index,
    /// The peers that cannot supply that entry.
    missing_on: BTreeSet<NodeId>,
    /// The number of requests for the range since the first of these responses.
    requests: usize,
}

impl RangeResponses {
    const fn new(first: Index) -> RangeResponses {
        RangeResponses { first, missing_on: BTreeSet::new(), requests: 0 }
    }
}

/// The repair requests of one replica.
#[derive(Clone, Debug, Default)]
pub struct RepairPlanner {
    /// The range of the outstanding request, and the deadline for its response.
    outstanding_fetch: Option<(CorruptRange, Monotonic)>,
    /// The current range begins at or after this index.
    current_range_from: Index,
    /// The number of peers that were asked for the current range.
    attempts: usize,
    /// Selects the next peer to ask, round-robin.
    next_peer: usize,
    /// The earliest time of the next request for entries.
    next_fetch_at: Monotonic,
    /// Whether [`ROUND_RETRY_DELAY`] applies if the outstanding request fails.
    ends_round: bool,
    /// The last generation in which all peers were asked at once.
    broadcast_generation: Generation,
    responses: RangeResponses,
    /// The earliest time of the next request for a snapshot point.
    next_snapshot_point_fetch_at: Monotonic,
    /// Selects the next peer to ask for a snapshot point, round-robin.
    next_snapshot_point_peer: usize,
}

impl RepairPlanner {
    /// A planner that has requested nothing yet.
    pub const NEW: RepairPlanner = RepairPlanner {
        outstanding_fetch: None,
        current_range_from: Index::ZERO,
        attempts: 0,
        next_peer: 0,
        next_fetch_at: Monotonic(0),
        ends_round: false,
        broadcast_generation: Generation::ZERO,
        responses: RangeResponses::new(Index::ZERO),
        next_snapshot_point_fetch_at: Monotonic(0),
        next_snapshot_point_peer: 0,
    };

    /// Marks a range of entries as corrupt. Returns whether some of them were not known to be corrupt.
    pub fn mark_corrupt(&mut self, step: RepairStep<'_>, range: CorruptRange) -> bool {
        let RepairStep { replica, clock, effects, .. } = step;
        let corrupt_before = replica.log().corrupt_entries();
        replica.handle(clock, Input::Corrupt(range), effects);
        let is_new = replica.log().corrupt_entries() > corrupt_before;
        if is_new {
            // The peers' earlier negative responses may have covered a smaller range.
            self.responses = RangeResponses::default();
        }
        is_new
    }

    /// The time of the next request for entries or for a snapshot point, if one is needed.
    pub fn deadline(&self, replica: &Replica) -> Option<Monotonic> {
        let snapshot_point_at =
            self.needs_snapshot_point(replica).then_some(self.next_snapshot_point_fetch_at);
        if !replica.log().is_corrupt() || replica.is_sole_member() {
            return snapshot_point_at;
        }
        let entries_at = self.outstanding_fetch.map_or(self.next_fetch_at, |(_, deadline)| deadline);
        Some(snapshot_point_at.map_or(entries_at, |snapshot_point_at| snapshot_point_at.min(entries_at)))
    }

    /// Takes the next step towards giving up a tail that a crash has torn, if no member has an intact copy: it begins a
    /// new recovery epoch, or truncates the log. Returns whether it did. Call this before [`Self::next_fetch`].
    pub fn give_up_torn_tail(&mut self, step: RepairStep<'_>) -> bool {
        let applied = MachineProgress::applied_at_most(step.machine);
        let has_changed = step.replica.handle(step.clock, Input::GiveUpTornTail(applied), step.effects);
        if has_changed {
            self.end_fetch(step, has_changed);
        }
        has_changed
    }

    /// Returns the request for corrupt entries that is due now, and the replicas to send it to. Call this after every
    /// input while the log is corrupt, and once more afterwards.
    pub fn next_fetch(&mut self, step: RepairStep<'_>) -> Option<(RepairMessage, Vec<Member>)> {
        let RepairStep { replica, clock: Clock { now, .. }, budget, .. } = step;
        if !replica.log().is_corrupt() || replica.is_sole_member() {
            self.clear_outstanding(replica, budget, now);
            return None;
        }
        let is_resolving = replica.status().resolving_corruption;
        if is_resolving && self.broadcast_generation < replica.generation() {
            // A response to a request from before the election cannot resolve the corruption.
            self.broadcast_generation = replica.generation();
            self.clear_outstanding(replica, budget, now);
        }
        match self.outstanding_fetch {
            Some((_, deadline)) if now < deadline => return None,
            Some(_) => self.clear_outstanding(replica, budget, now),
            None => {}
        }
        if now < self.next_fetch_at {
            return None;
        }
        // There is no range to request while all repairs are being written.
        let range = self.next_range(replica, is_resolving);
        let Some(range) = range.filter(|_| budget.acquire(replica.partition(), now)) else {
            self.next_fetch_at = now.after(RETRY_DELAY);
            return None;
        };
        self.outstanding_fetch = Some((range, now.after(FETCH_TIMEOUT)));
        let mut sources = replica.repair_sources();
        let first_source = self.next_peer % sources.len().max(1);
        sources.rotate_left(first_source);
        self.ends_round = self.attempts + 1 >= sources.len()
            && replica.durability().next_range_to_repair(range.last.next()).is_none()
            && likely_needs_operator(replica, now);
        if !is_resolving {
            sources.truncate(1);
        }
        self.next_peer = self.next_peer.wrapping_add(1);
        self.responses.requests += usize::from(range.first == self.responses.first);
        self.attempts += 1; // counts as failed until a response supplies the entries
        let CorruptRange { first, last, generation } = range;
        Some((RepairMessage::Fetch { generation, first, last }, sources))
    }

    /// Returns the range to request. A range stays current until it is repaired or every source has been asked for it.
    /// The later ranges follow, and then the first one again. While this replica is resolving its corruption after an
    /// election, only the first range matters.
    ///
    /// There can be more sources than peers, because a node that left and rejoined has two replicas. With fewer
    /// requests than sources, every round for a range could go to the same sources.
    fn next_range(&mut self, replica: &Replica, is_resolving: bool) -> Option<CorruptRange> {
        if is_resolving {
            return replica.durability().most_urgent_repair(replica.environment());
        }
        let first_range = replica.durability().next_range_to_repair(Index(1))?;
        // The most urgent entry gets requests of its own, because a response is about the first requested entry.
        let most_urgent = replica.durability().most_urgent_repair(replica.environment())?.first;
        let range_from = |index| {
            let range = replica.durability().next_range_to_repair(index).unwrap_or(first_range);
            let last =
                if range.first < most_urgent { range.last.min(most_urgent.prev()) } else { range.last };
            CorruptRange { last, ..range }
        };
        let mut range = range_from(self.current_range_from);
        let all_sources_asked =
            range.first == self.current_range_from && self.attempts >= replica.repair_sources().len();
        if all_sources_asked {
            range = range_from(range.last.next());
        }
        if all_sources_asked || range.first != self.current_range_from {
            (self.current_range_from, self.attempts) = (range.first, 0);
        }
        Some(range)
    }

    /// Ends the outstanding request, because it could not be sent to any source.
    pub fn on_send_failed(&mut self, step: RepairStep<'_>) {
        let made_progress = false;
        self.end_fetch(step, made_progress);
    }

    /// Handles the report that `from` cannot supply an entry. Returns whether the log was truncated before the entry.
    pub fn on_missing(&mut self, step: RepairStep<'_>, from: Member, report: MissingReport) -> bool {
        self.record_missing_on(step.replica, from.node, report.entry.index);
        let is_resolving = step.replica.status().resolving_corruption;
        let is_early =
            report.durable_generation < step.replica.generation() && report.reason.is_absent_or_torn();
        if let Some((_, deadline)) = self.outstanding_fetch.as_mut().filter(|_| is_resolving && is_early) {
            // The report counts only once the peer has made this replica's generation durable, so ask again soon.
            *deadline = step.clock.now.after(RETRY_DELAY).min(*deadline);
        }
        let is_truncated = step.replica.handle(step.clock, Input::Missing(from, report), step.effects);
        let is_requested =
            self.outstanding_fetch.is_some_and(|(requested, _)| requested.first == report.entry.index);
        if is_truncated || (is_requested && !is_resolving) {
            self.end_fetch(step, is_truncated);
        }
        is_truncated
    }

    /// Whether a response carries the `count` entries from `first` on that it claims, and may be useful.
    pub fn accepts(&self, replica: &Replica, first: Position, count: u64, metas: &[EntryMeta]) -> bool {
        let is_well_formed = metas.first().is_some_and(|meta| meta.position.index == first.index)
            && metas.len() as u64 == count
            && metas.iter().all(|meta| meta.position.generation == first.generation);
        // A late response is still valid, because only the entries that need repair are used.
        is_well_formed && (self.requested_range(first).is_some() || replica.log().is_corrupt())
    }

    /// Repairs the log with the entries of an [accepted](Self::accepts) response. Returns whether any of them was
    /// needed.
    pub fn on_fetched(
        &mut self,
        step: RepairStep<'_>,
        from: Member,
        first: Position,
        entries: Entries<'_>,
    ) -> bool {
        let requested = self.requested_range(first);
        if let Some(requested) = requested.filter(|requested| requested.first < first.index) {
            self.record_missing_on(step.replica, from.node, requested.first);
        }
        let was_needed = step.replica.handle(step.clock, Input::Repair(entries), step.effects);
        if requested.is_some() {
            self.end_fetch(step, was_needed);
        }
        was_needed
    }

    /// The range of the outstanding request, if it contains this entry.
    fn requested_range(&self, entry: Position) -> Option<CorruptRange> {
        let (requested, _) = self.outstanding_fetch?;
        (requested.generation == entry.generation
            && (requested.first..=requested.last).contains(&entry.index))
        .then_some(requested)
    }

    /// Ends the outstanding request. The next request follows immediately if `made_progress` is set, and otherwise
    /// after a delay.
    fn end_fetch(&mut self, RepairStep { replica, clock, budget, .. }: RepairStep<'_>, made_progress: bool) {
        let delay = if self.ends_round { ROUND_RETRY_DELAY } else { RETRY_DELAY };
        self.clear_outstanding(
            replica,
            budget,
            if made_progress { clock.now } else { clock.now.after(delay) },
        );
    }

    fn clear_outstanding(&mut self, replica: &Replica, budget: &mut FetchBudget, next_fetch_at: Monotonic) {
        if self.outstanding_fetch.take().is_some() {
            budget.release(replica.partition());
        }
        self.next_fetch_at = next_fetch_at;
    }

    /// Records that a peer cannot supply the entry at `first`, if that is the most urgent one. Other corrupt ranges are
    /// requested again when they become the most urgent.
    pub fn record_missing_on(&mut self, replica: &Replica, peer: NodeId, first: Index) {
        let most_urgent = replica.durability().most_urgent_repair(replica.environment());
        if most_urgent.is_none_or(|lost_range| lost_range.first != first) {
            return;
        }
        if self.responses.first != first {
            self.responses = RangeResponses::new(first);
        }
        self.responses.missing_on.insert(peer);
    }

    /// Returns the peers that are known to be unable to supply the entry at `index`.
    pub fn missing_on(&self, index: Index) -> impl Iterator<Item = NodeId> {
        self.responses.missing_on.iter().filter(move |_| self.responses.first == index).copied()
    }

    /// The most urgent corrupt range, if every peer has responded that it cannot supply its first entry. That entry is
    /// unrecoverable, unless a response with it is still in flight.
    pub fn unrepairable(&self, replica: &Replica) -> Option<CorruptRange> {
        let RangeResponses { first, missing_on, .. } = &self.responses;
        let lost_range = replica.durability().most_urgent_repair(replica.environment())?;
        (lost_range.first == *first && replica.peers().iter().all(|peer| missing_on.contains(peer)))
            .then_some(lost_range)
    }

    /// The most urgent corrupt range, if it is [unrepairable](Self::unrepairable), or if the peers that might still
    /// have it do not respond. The replica then looks for another way past it, so that it depends on no single peer.
    pub(crate) fn unavailable(&self, replica: &Replica) -> Option<CorruptRange> {
        let has_asked_all = |range: &CorruptRange| {
            range.first == self.responses.first && self.responses.requests > replica.repair_sources().len()
        };
        self.unrepairable(replica)
            .or_else(|| replica.durability().most_urgent_repair(replica.environment()).filter(has_asked_all))
    }

    /// Whether only a snapshot point can repair this replica, because it no longer knows the effect of removed entries,
    /// or because no replica supplies its corrupt entries.
    #[inline]
    fn needs_snapshot_point(&self, replica: &Replica) -> bool {
        let would_help = replica.needed_snapshot_point().is_some() && !replica.is_sole_member();
        would_help && (replica.log().has_removed_unknown_entries() || self.unavailable(replica).is_some())
    }

    /// Whether it is time to request a snapshot point.
    #[inline]
    pub fn is_snapshot_point_fetch_due(&self, replica: &Replica, now: Monotonic) -> bool {
        now >= self.next_snapshot_point_fetch_at && self.needs_snapshot_point(replica)
    }

    /// Returns the request for a snapshot point that is [due](Self::is_snapshot_point_fetch_due), and the replica to
    /// send it to.
    pub fn next_snapshot_point_fetch(
        &mut self,
        replica: &Replica,
        now: Monotonic,
    ) -> Option<(RepairMessage, Member)> {
        let sources = replica.repair_sources();
        let slot = self.next_snapshot_point_peer.checked_rem(sources.len()).unwrap_or(0);
        let ends_round = slot + 1 == sources.len() && likely_needs_operator(replica, now);
        self.next_snapshot_point_fetch_at =
            now.after(if ends_round { ROUND_RETRY_DELAY } else { SNAPSHOT_POINT_FETCH_INTERVAL });
        self.next_snapshot_point_peer = self.next_snapshot_point_peer.wrapping_add(1);
        let removed = replica.needed_snapshot_point()?;
        Some((RepairMessage::FetchSnapshotPoint { removed }, *sources.get(slot)?))
    }
}

/// Whether a replica has been leaderless for a long time because of a torn tail, so that it is probably waiting for an
/// operator. It still asks all peers at once whenever it wins an election.
fn likely_needs_operator(replica: &Replica, now: Monotonic) -> bool {
    let is_torn = replica.first_blocking_entry().is_some_and(|first| first > replica.watermarks().high_water);
    is_torn && replica.status().is_long_leaderless(now)
}

#[cfg(test)]
mod tests;
