//! Repairs corrupt entries from peers: decides which peer a replica asks for which entries, and when.
//!
//! **Fetching.** A replica requests one corrupt range at a time, from one peer after another. If a peer does not
//! respond or is missing the entries, the next peer is asked. A range that no peer has supplied goes to the back of the
//! queue, so that entries which no peer has do not delay the rest. An elected replica that must resolve its corruption
//! before it can lead asks all peers at once for the first range. Incoming records are verified one by one and
//! rewritten at the end of the WAL. The range is repaired when that write is durable.
//!
//! The replicas that can be asked are the *sources*, and a *round* asks each source once. A *torn* write is the last
//! write before a power loss, which reached the disk only in part.
//!
//! **Snapshot points.** A replica that has lost entries which no replica retains requests a peer's snapshot point
//! instead: the last entry before that peer's retained log, with the log's state at that entry.

use super::peer_requests::PeerRequests;
use crate::request::{CorruptionStatus, RequestError, UnavailableReason};
use crate::services::ReadScheduler;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_consensus::{CorruptRange, Effects, Entries, Input, Member, Replica};
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Clock, EntryMeta, Generation, Index, Monotonic, NodeId, PartitionId, Position, filled};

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

/// What a repair needs in order to change the log. The caller executes the protocol's effects afterwards.
pub(super) struct RepairStep<'a> {
    pub(super) id: PartitionId,
    pub(super) replica: &'a mut Replica,
    pub(super) clock: Clock,
    pub(super) effects: &'a mut Effects,
    pub(super) reads: &'a mut ReadScheduler,
}

/// What the peers have said about the [most urgent](Replica::most_urgent_repair) corrupt range.
#[derive(Debug, Default)]
struct Inquiry {
    /// The first index of the range.
    first: Index,
    /// The peers that cannot supply that entry. Their responses do not say whether it is corrupt there or was removed.
    missing_on: BTreeSet<NodeId>,
    /// The number of requests for a snapshot point since then.
    snapshot_point_requests: usize,
    /// The highest committed log start in the responses to these requests.
    log_start: Index,
}

impl Inquiry {
    const fn new(first: Index) -> Inquiry {
        Inquiry { first, missing_on: BTreeSet::new(), snapshot_point_requests: 0, log_start: Index::ZERO }
    }
}

/// The repair state of a partition.
#[derive(Debug, Default)]
pub(crate) struct Repairer {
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
    /// Where the first corruption was found, for error messages.
    location: String,
    /// The number of corrupt entries at the last check.
    corrupt_count: u64,
    inquiry: Inquiry,
    /// The earliest time of the next request for a snapshot point.
    next_snapshot_point_fetch_at: Monotonic,
    /// Selects the next peer to ask for a snapshot point, round-robin.
    next_snapshot_point_peer: usize,
    /// What the peers have recently requested from this replica.
    pub(crate) peer_requests: PeerRequests,
}

impl ConstDefault for Repairer {
    const DEFAULT: &Repairer = &Repairer {
        outstanding_fetch: None,
        current_range_from: Index::ZERO,
        attempts: 0,
        next_peer: 0,
        next_fetch_at: Monotonic(0),
        ends_round: false,
        broadcast_generation: Generation::ZERO,
        location: String::new(),
        corrupt_count: 0,
        inquiry: Inquiry::new(Index::ZERO),
        next_snapshot_point_fetch_at: Monotonic(0),
        next_snapshot_point_peer: 0,
        peer_requests: PeerRequests::NONE,
    };
}

impl Repairer {
    /// Records where corruption was found, unless a location is already recorded.
    pub(crate) fn record_location(&mut self, location: &str) {
        if self.location.is_empty() {
            location.clone_into(&mut self.location);
        }
    }

    /// Marks a range of entries as corrupt.
    pub(super) fn mark_corrupt(
        &mut self,
        RepairStep { id, replica, clock, effects, .. }: RepairStep<'_>,
        range: CorruptRange,
    ) {
        let corrupt_before = replica.log().corrupt_entries();
        replica.handle(clock, Input::Corrupt(range), effects);
        let corrupt = replica.log().corrupt_entries();
        if corrupt > corrupt_before {
            // The peers' earlier negative responses may have covered a smaller range.
            self.inquiry = Inquiry::default();
            tracing::error!(
                partition = %id, first = %range.first, last = %range.last, generation = %range.generation, corrupt,
                "corruption found; the corrupt entries are not served{}",
                if replica.is_sole_member() { ", and there is no other replica to fetch them from" } else { ", and will be fetched from the other replicas" }
            );
        }
    }

    /// Logs the corruption that was found when the WAL was opened, and lets its repair start immediately.
    pub(crate) fn start(&mut self, replica: &Replica, now: Monotonic, location: &str) {
        self.record_location(location);
        self.next_fetch_at = now;
        tracing::error!(
            partition = %replica.partition(),
            corrupt = replica.log().corrupt_entries(),
            suspect = replica.log().suspect_entries(),
            first = ?replica.log().corrupt_from(Index(1)),
            location,
            "the log has corrupt entries"
        );
    }

    /// Returns the error for a request that needs the corrupt entry at `index`.
    pub(crate) fn corruption_error(&self, id: PartitionId, replica: &Replica, index: Index) -> RequestError {
        let more_suffix = match replica.log().corrupt_entries() {
            0 | 1 => String::new(),
            n => format!(" (and {} more)", n - 1),
        };
        let location = &self.location;
        let is_lost = replica.is_sole_member()
            || self.unrepairable(replica).is_some_and(|lost_range| lost_range.first == index);
        let advice = if is_lost && replica.first_blocking_entry().is_none() {
            let last = replica.next_range_to_repair(index).map_or(index, |range| range.last);
            let resume_position = replica
                .log()
                .end_after(last)
                .map_or("after this record".into(), |offset| format!("at offset {offset}"));
            &format!(
                "no replica has an intact copy; continue {resume_position}, or trim the log up to that point"
            )
        } else if replica.is_sole_member() {
            "there is no other replica to fetch it from; run `tidelog recover plan` to see the options"
        } else {
            "it is being fetched from the other replicas"
        };
        RequestError::unavailable(
            UnavailableReason::Unreadable,
            format!(
                "partition {} index {index}{more_suffix} is corrupt on this node: {advice}. {location}",
                id
            ),
        )
    }

    /// Returns the error for appends if this replica is the only voter and corruption keeps it from leading.
    pub(crate) fn rejection(&self, replica: &Replica) -> Option<RequestError> {
        let first = replica
            .first_blocking_entry()
            .filter(|_| replica.is_sole_member() && replica.log().is_corrupt())?;
        Some(self.corruption_error(replica.partition(), replica, first))
    }

    /// The first entry that keeps this replica from leading, for the status.
    pub(crate) fn corruption_status(&self, replica: &Replica) -> Option<CorruptionStatus> {
        let (first, inquiry) = (replica.first_blocking_entry()?, &self.inquiry);
        Some(filled!(CorruptionStatus {
            index: first,
            generation: replica.log().generation_at(first).unwrap_or_default(),
            generation_before: replica.recoverable_end().map(|end| end.generation),
            missing_on: inquiry.missing_on.iter().filter(|_| inquiry.first == first).copied().collect(),
        }))
    }

    /// The time of the next request for entries or for a snapshot point, if one is needed.
    pub(crate) fn deadline(&self, replica: &Replica) -> Option<Monotonic> {
        let snapshot_point_at =
            self.needs_snapshot_point(replica).then_some(self.next_snapshot_point_fetch_at);
        if !replica.log().is_corrupt() || replica.is_sole_member() {
            return snapshot_point_at;
        }
        let entries_at = self.outstanding_fetch.map_or(self.next_fetch_at, |(_, deadline)| deadline);
        Some(snapshot_point_at.map_or(entries_at, |snapshot_point_at| snapshot_point_at.min(entries_at)))
    }

    /// Whether the log is intact, and already was at the last call to [`Self::next_fetch`].
    pub(crate) fn is_idle(&self, replica: &Replica) -> bool {
        self.corrupt_count == 0 && !replica.log().is_corrupt()
    }

    /// Truncates the torn last write of the only voter, if no other replica has it. Returns whether it did.
    pub(super) fn truncate_torn_write(
        &self,
        RepairStep { id, replica, clock, effects, .. }: RepairStep<'_>,
    ) -> bool {
        if replica.log().is_corrupt()
            && (replica.peers().is_empty() || self.unrepairable(replica).is_some())
            && replica.handle(clock, Input::Unrepairable, effects)
        {
            let first = replica.log().last().index.next();
            tracing::warn!(partition = %id, %first, "the last write of the only voter was interrupted, and no other replica has it: the log is truncated before it");
            return true;
        }
        false
    }

    /// Returns the corrupt range to request now, and the replicas to ask. The request counts against the limit in
    /// `reads` until it ends.
    pub(super) fn next_fetch(
        &mut self,
        id: PartitionId,
        replica: &Replica,
        now: Monotonic,
        reads: &mut ReadScheduler,
    ) -> Option<(CorruptRange, Vec<Member>)> {
        let corrupt_count = replica.log().corrupt_entries();
        if corrupt_count != self.corrupt_count {
            if corrupt_count == 0 {
                tracing::info!(partition = %id, "the log is intact again");
                self.location.clear();
                self.clear_outstanding(reads, now);
            }
            self.corrupt_count = corrupt_count;
        }
        if corrupt_count == 0 || replica.is_sole_member() {
            return None;
        }
        let is_resolving = replica.status().resolving_corruption;
        if is_resolving && self.broadcast_generation < replica.generation() {
            // A response to a request from before the election cannot resolve the corruption.
            self.broadcast_generation = replica.generation();
            self.clear_outstanding(reads, now);
        }
        match self.outstanding_fetch {
            Some((_, deadline)) if now < deadline => return None,
            Some(_) => self.clear_outstanding(reads, now),
            None => {}
        }
        if now < self.next_fetch_at {
            return None;
        }
        let Some(range) = self.next_range(replica, is_resolving) else {
            self.next_fetch_at = now.after(RETRY_DELAY); // the repairs are being written
            return None;
        };
        if !reads.begin_fetch() {
            self.next_fetch_at = now.after(RETRY_DELAY);
            return None;
        }
        self.outstanding_fetch = Some((range, now.after(FETCH_TIMEOUT)));
        let mut sources = replica.repair_sources();
        let first_source = self.next_peer % sources.len().max(1);
        sources.rotate_left(first_source);
        self.ends_round = self.attempts + 1 >= sources.len()
            && replica.next_range_to_repair(range.last.next()).is_none()
            && likely_needs_operator(replica, now);
        if !is_resolving {
            sources.truncate(1);
        }
        self.next_peer = self.next_peer.wrapping_add(1);
        self.attempts += 1; // counts as failed until a response supplies the entries
        Some((range, sources))
    }

    /// Returns the range to request. A range stays current until it is repaired or every source has been asked for it.
    /// The later ranges follow, and then the first one again. While this replica is resolving its corruption after an
    /// election, only the first range matters.
    ///
    /// There can be more sources than peers, because a node that left and rejoined has two replicas. With fewer
    /// requests than sources, every round for a range could go to the same sources.
    fn next_range(&mut self, replica: &Replica, is_resolving: bool) -> Option<CorruptRange> {
        if is_resolving {
            return replica.most_urgent_repair();
        }
        let first_range = replica.next_range_to_repair(Index(1))?;
        let range_from = |index| replica.next_range_to_repair(index).unwrap_or(first_range);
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

    /// Handles the response that `from` cannot supply `entry`. If the peer's log does not have the entry at all,
    /// the response is a *denial*, and `denied_in_generation` is the peer's durable generation. If the peer's copy is
    /// corrupt too, `denied_in_generation` is `None`.
    pub(super) fn on_missing(
        &mut self,
        repair: RepairStep<'_>,
        from: Member,
        entry: Position,
        denied_in_generation: Option<Generation>,
    ) {
        let RepairStep { id, replica, clock, effects, reads } = repair;
        let Position { index: first, generation } = entry;
        tracing::debug!(partition = %id, %from, %first, corrupt = denied_in_generation.is_none(), "a peer cannot supply a corrupt entry");
        self.record_missing_on(replica, from.node, first);
        let corrupt_before = replica.log().corrupt_entries();
        if let Some(durable_generation) = denied_in_generation {
            if replica.status().resolving_corruption && durable_generation < replica.generation() {
                // The denial counts only once the peer has made this replica's generation durable. That write is still
                // in progress, so ask again soon.
                self.outstanding_fetch = self
                    .outstanding_fetch
                    .map(|(requested, deadline)| (requested, deadline.min(clock.now.after(RETRY_DELAY))));
            }
            replica.handle(clock, Input::Denied(from, entry, durable_generation), effects);
        }
        if replica.log().corrupt_entries() < corrupt_before {
            tracing::warn!(
                partition = %id, %first, %generation,
                "no quorum can ever have had this corrupt entry, so it was never committed: the log is truncated before it"
            );
            let made_progress = true;
            self.end_fetch(reads, clock.now, made_progress);
        } else if self.outstanding_fetch.is_some_and(|(requested, _)| requested.first == first)
            && !replica.status().resolving_corruption
        {
            let made_progress = false;
            self.end_fetch(reads, clock.now, made_progress);
        }
    }

    /// Whether a response carries the `count` entries from `first` on that it claims, and may be useful.
    pub(super) fn accepts(
        &self,
        replica: &Replica,
        first: Position,
        count: u64,
        metas: &[EntryMeta],
    ) -> bool {
        let is_well_formed = metas.first().is_some_and(|meta| meta.position.index == first.index)
            && metas.len() as u64 == count
            && metas.iter().all(|meta| meta.position.generation == first.generation);
        // A late response is still valid, because only the entries that need repair are used.
        is_well_formed && (self.requested_range(first).is_some() || replica.log().is_corrupt())
    }

    /// Repairs the log with the entries of an [accepted](Self::accepts) response.
    pub(super) fn on_fetched(
        &mut self,
        repair: RepairStep<'_>,
        from: Member,
        first: Position,
        entries: Entries<'_>,
    ) {
        let RepairStep { id, replica, clock, effects, reads } = repair;
        let requested = self.requested_range(first);
        if let Some(requested) = requested.filter(|requested| requested.first < first.index) {
            self.record_missing_on(replica, from.node, requested.first);
        }
        let accepted = replica.handle(clock, Input::Repair(entries), effects);
        if accepted {
            tracing::info!(partition = %id, %from, first = %first.index, entries = entries.metas.len(), "received intact copies of corrupt entries");
        }
        if requested.is_some() {
            self.end_fetch(reads, clock.now, accepted);
        }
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
    pub(super) fn end_fetch(&mut self, reads: &mut ReadScheduler, now: Monotonic, made_progress: bool) {
        let delay = if self.ends_round { ROUND_RETRY_DELAY } else { RETRY_DELAY };
        self.clear_outstanding(reads, if made_progress { now } else { now.after(delay) });
    }

    fn clear_outstanding(&mut self, reads: &mut ReadScheduler, next_fetch_at: Monotonic) {
        if self.outstanding_fetch.take().is_some() {
            reads.end_fetch();
        }
        self.next_fetch_at = next_fetch_at;
    }

    /// Records that a peer cannot supply the entry at `first`, if that is the most urgent one. Other corrupt ranges are
    /// requested again when they become the most urgent.
    pub(crate) fn record_missing_on(&mut self, replica: &Replica, peer: NodeId, first: Index) {
        if replica.most_urgent_repair().is_none_or(|lost_range| lost_range.first != first) {
            return;
        }
        if self.inquiry.first != first {
            self.inquiry = Inquiry::new(first);
        }
        self.inquiry.missing_on.insert(peer);
    }

    /// The most urgent corrupt range, if every peer has responded that it cannot supply its first entry. That entry is
    /// unrecoverable, unless a response with it is still in flight.
    pub(crate) fn unrepairable(&self, replica: &Replica) -> Option<CorruptRange> {
        let Inquiry { first, missing_on, .. } = &self.inquiry;
        let lost_range = replica.most_urgent_repair()?;
        (lost_range.first == *first && replica.peers().iter().all(|peer| missing_on.contains(peer)))
            .then_some(lost_range)
    }

    /// Records the committed log start in a peer's snapshot point, whether or not this log can use the snapshot point.
    pub(crate) fn record_peer_log_start(&mut self, log_start: Index) {
        self.inquiry.log_start = self.inquiry.log_start.max(log_start);
    }

    /// Whether the peers may have removed an [unrepairable](Self::unrepairable) range on purpose, because the log
    /// starts after it. This is assumed until every source has been asked for a snapshot point and has had time to
    /// respond.
    pub(crate) fn may_precede_log_start(&self, replica: &Replica, lost_range: CorruptRange) -> bool {
        lost_range.last < self.inquiry.log_start
            || self.inquiry.snapshot_point_requests <= replica.repair_sources().len()
    }

    /// Whether only a snapshot point can repair this replica, because it no longer knows the effect of removed entries,
    /// or because no replica has intact copies of its corrupt entries.
    #[inline]
    fn needs_snapshot_point(&self, replica: &Replica) -> bool {
        let would_help = replica.needed_snapshot_point().is_some() && !replica.is_sole_member();
        would_help && (!replica.log().is_corrupt() || self.unrepairable(replica).is_some())
    }

    /// Whether it is time to request a snapshot point.
    pub(crate) fn is_snapshot_point_fetch_due(&self, replica: &Replica, now: Monotonic) -> bool {
        now >= self.next_snapshot_point_fetch_at && self.needs_snapshot_point(replica)
    }

    /// Returns the next peer to ask for a snapshot point, and schedules the request after that.
    pub(crate) fn next_snapshot_point_source(&mut self, replica: &Replica, now: Monotonic) -> Option<Member> {
        let sources = replica.repair_sources();
        let slot = self.next_snapshot_point_peer.checked_rem(sources.len()).unwrap_or(0);
        let ends_round = slot + 1 == sources.len() && likely_needs_operator(replica, now);
        self.next_snapshot_point_fetch_at =
            now.after(if ends_round { ROUND_RETRY_DELAY } else { SNAPSHOT_POINT_FETCH_INTERVAL });
        self.next_snapshot_point_peer = self.next_snapshot_point_peer.wrapping_add(1);
        self.inquiry.snapshot_point_requests += 1;
        sources.get(slot).copied()
    }
}

/// Whether a replica has been leaderless for a long time because of a torn tail, so that it is probably waiting for an
/// operator. It still asks all peers at once whenever it wins an election.
fn likely_needs_operator(replica: &Replica, now: Monotonic) -> bool {
    let is_torn = replica.first_blocking_entry().is_some_and(|first| first > replica.watermarks().high_water);
    is_torn && replica.status().is_long_leaderless(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, ID, follower, header};
    use tidelog_consensus::LogOpKind;

    /// A follower with ten entries, of which those at the given indexes are corrupt.
    fn corrupt_follower(indexes: &[u64]) -> Replica {
        let mut replica = follower(|_| {});
        for &index in indexes {
            let range = CorruptRange { first: Index(index), last: Index(index), generation: Generation(1) };
            replica.handle(CLOCK, Input::Corrupt(range), &mut Effects::default());
        }
        replica
    }

    /// Runs `repair`, and returns the log writes that it emitted.
    fn step(
        replica: &mut Replica,
        reads: &mut ReadScheduler,
        repair: impl FnOnce(RepairStep<'_>),
    ) -> Vec<LogOpKind> {
        let mut effects = Effects::default();
        repair(RepairStep { id: ID, replica, clock: CLOCK, effects: &mut effects, reads });
        effects.log_ops.into_iter().map(|op| op.kind).collect()
    }

    #[test]
    fn next_fetch_is_delayed_after_miss_but_not_after_repair() {
        let (mut replica, mut repairer, mut reads) =
            (corrupt_follower(&[3, 7]), Repairer::default(), ReadScheduler::new(0));
        let (lost_entry, retry_at) = (header(3).position(), CLOCK.now.after(RETRY_DELAY));
        let (_, sources) = repairer.next_fetch(ID, &replica, CLOCK.now, &mut reads).unwrap();
        step(&mut replica, &mut reads, |step| repairer.on_missing(step, sources[0], lost_entry, None));
        assert_eq!(repairer.deadline(&replica), Some(retry_at));

        let (_, sources) = repairer.next_fetch(ID, &replica, retry_at, &mut reads).unwrap();
        let entries = Entries { metas: &[header(3).meta()], changes: &[], snapshot_point: None };
        assert_eq!(
            [1, 2].map(|count| repairer.accepts(&replica, lost_entry, count, entries.metas)),
            [true, false]
        );
        let written =
            step(&mut replica, &mut reads, |step| repairer.on_fetched(step, sources[0], lost_entry, entries));
        assert!(matches!(written[..], [LogOpKind::Repair { first: Index(3), last: Index(3) }]));
        assert_eq!(repairer.next_fetch(ID, &replica, CLOCK.now, &mut reads).unwrap().0.first, Index(7));
    }

    #[test]
    fn unavailable_range_does_not_delay_next_range() {
        let (replica, mut repairer, mut reads) =
            (corrupt_follower(&[3, 7]), Repairer::default(), ReadScheduler::new(0));
        let (mut now, mut requests) = (CLOCK.now, Vec::new());
        for _ in 0..5 {
            let (range, sources) =
                repairer.next_fetch(ID, &replica, now, &mut reads).expect("a fetch is due");
            requests.extend(sources.iter().map(|source| (range.first.0, source.node.0)));
            assert!(repairer.next_fetch(ID, &replica, now, &mut reads).is_none(), "one request at a time");
            now = now.after(FETCH_TIMEOUT);
        }
        // Each request is shown as the first index of its range and the node that was asked.
        assert_eq!(requests, [(3, 2), (3, 3), (7, 2), (7, 3), (3, 2)]);
    }

    /// Regression: a thousand torn partitions kept their nodes too busy to respond to `tidelog recover plan`.
    #[test]
    fn torn_tail_that_no_peer_supplies_is_requested_less_often() {
        let torn_range = CorruptRange { first: Index(11), last: Index(11), generation: Generation(1) };
        let (mut replica, mut repairer, mut reads) =
            (follower(|log| log.suspect_range(torn_range)), Repairer::default(), ReadScheduler::new(0));
        // Asks both peers in turn, and returns the delay after each of the two failed requests.
        let mut delays = |now: Monotonic| {
            [(); 2].map(|()| {
                repairer.next_fetch_at = now;
                let (_, sources) = repairer.next_fetch(ID, &replica, now, &mut reads).unwrap();
                let lost_entry = header(11).position();
                step(&mut replica, &mut reads, |step| {
                    repairer.on_missing(step, sources[0], lost_entry, None)
                });
                repairer.next_fetch_at.since(CLOCK.now)
            })
        };
        assert_eq!(delays(CLOCK.now), [RETRY_DELAY, RETRY_DELAY]);
        assert_eq!(delays(CLOCK.now.after(Duration::from_secs(3600))), [RETRY_DELAY, ROUND_RETRY_DELAY]);
    }

    #[test]
    fn entry_is_unrepairable_only_when_missing_on_every_peer() {
        let (mut replica, mut repairer) = (corrupt_follower(&[3, 7]), Repairer::default());
        repairer.record_missing_on(&replica, NodeId(2), Index(3));
        repairer.record_missing_on(&replica, NodeId(3), Index(7));
        assert!(repairer.unrepairable(&replica).is_none());
        repairer.record_missing_on(&replica, NodeId(3), Index(3));
        assert_eq!(repairer.unrepairable(&replica).map(|lost| lost.first), Some(Index(3)));
        let new_corruption = CorruptRange { first: Index(9), last: Index(9), generation: Generation(1) };
        step(&mut replica, &mut ReadScheduler::new(0), |step| repairer.mark_corrupt(step, new_corruption));
        assert!(repairer.unrepairable(&replica).is_none());
    }
}
