//! The leader's view of one peer's replication progress, and the next message that the peer may be sent.
//!
//! A peer is *probed* with an empty append until it confirms where its log matches the leader's. It is then
//! *pipelined*: many appends are in flight, bounded by count and bytes. A channel does not retransmit, so every sign of
//! a lost message (a rejection, a broken channel, a timeout) leads back to probing, and sending resumes after the last
//! entry that the peer has confirmed. `matched` only grows, so a late or duplicated message at worst causes a resend.
//! This module does not know the log's contents.

use super::AckedHeartbeat;
use super::replicated_time::ClockReport;
use crate::raft::disk::{DiskHealth, DiskState};
use crate::raft::fitness::Fitness;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::{Index, Monotonic, Position};

/// An append in flight.
#[derive(Clone, Copy, Debug)]
struct InFlightAppend {
    last: Index,
    bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProgressMode {
    /// Searching for the last index at which the logs match. `sent_at` is the send time of the outstanding probe.
    Probe { sent_at: Option<Monotonic> },
    /// The peer's log matches below `next`, provided that it received everything that was sent.
    Pipeline,
    /// The leader's log no longer has the entries that the peer needs next. `notified` is set once the leader has tried
    /// to send a snapshot point. The peer confirms a snapshot point, but it may also catch up in another way, so it is
    /// probed periodically at the leader's own snapshot point.
    NeedsSnapshotPoint { since: Monotonic, notified: bool },
}

/// The message that may be sent to a peer now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextSend {
    /// Nothing may be sent.
    Wait,
    /// An empty append after the entry before [`Progress::next`].
    Probe,
    /// Entries from [`Progress::next`] on, up to `budget` bytes.
    Entries {
        /// Bytes that may still be put in flight.
        budget: u64,
    },
}

/// Limits on the messages in flight to one peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlightLimits {
    pub(super) messages_max: usize,
    pub(super) bytes_max: u64,
}

/// One peer, as the leader sees it.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    /// The last index that the peer has confirmed as durable and matching the leader's log.
    matched: Index,
    /// The next index to send; `matched < next`.
    next: Index,
    mode: ProgressMode,
    in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: u64,
    /// The time at which the peer last confirmed new entries, or at which sending to it began.
    last_progress_at: Monotonic,
    /// The last time at which entries in flight were still waiting in the channel.
    pub(super) queued_at: Monotonic,
    /// The last time at which bytes arrived from the peer's node while bulk data delayed its responses. Unlike
    /// `last_contact`, this does not prove that the peer followed this leader.
    pub(super) link_alive_at: Monotonic,
    /// The number of resends since the peer last made progress. Each resend doubles the wait for the next.
    resends: u32,
    /// Whether the peer is known to need entries that the leader has removed.
    needs_removed_entries: bool,
    /// Whether the channel is down, so that sending is pointless.
    is_down: bool,
    /// The leader's latest round at the time when `matched` last advanced.
    pub(super) matched_in_round: u64,
    /// The last committed index that the peer confirmed to an earlier leadership of this process.
    pub(super) previously_confirmed: Index,
    /// The last entry that the peer confirmed, if it has since lost confirmed entries. Such a peer is not counted
    /// towards quorums, and is sent only probes.
    pub(super) lost_entry: Option<Position>,
    /// The highest round to which the peer has responded.
    pub(super) round: u64,
    /// The send time of the latest round or shard heartbeat to which the peer responded. The peer still followed this
    /// leader at that time.
    pub(super) last_contact: Monotonic,
    /// Whether the peer has responded to a message of this leadership on the current channel.
    pub(super) is_following: bool,
    /// The number of the first shard heartbeat that was sent after the peer began to follow.
    following_since_heartbeat: u64,
    /// The end of the lease promise that the peer's shard gave for a shard heartbeat numbered
    /// `following_since_heartbeat` or higher.
    lease_promised_until: Monotonic,
    /// Whether the peer's shard responds to shard heartbeats.
    pub(super) has_shard_heartbeats: bool,
    /// The high-water mark last sent to the idle peer with a shard heartbeat. It is reset when the channel changes or
    /// the responses stop, so that the mark is sent again. It ignores `announced_commit`, because the shard heartbeat
    /// also makes up for a commit notice that was lost, or that overtook its entry.
    heartbeat_high_water: Index,
    /// The commit index last announced to the peer by an append or a commit notice. It only suppresses redundant commit
    /// notices. Unlike `heartbeat_high_water`, it may cover unacknowledged entries, and survives a change of channel.
    pub(super) announced_commit: Index,
    /// The index that was last reported to the peer as present on all replicas, since the peer began to follow.
    sent_replicated: Index,
    /// The earliest time of the next partition heartbeat, while the peer's shard responds to shard heartbeats.
    next_heartbeat_at: Monotonic,
    /// The latest shard heartbeat to which the peer responded while following this leader.
    pub(super) shard_heartbeat: u64,
    /// The last report of the peer's wall clock.
    pub(super) clock_report: Option<ClockReport>,
    /// The state of the peer's disk, as last reported.
    pub(super) disk: Option<DiskState>,
    /// The fitness that the peer has reported for its log and its state machine, and the time at which that expires.
    pub(super) reported_fitness: Fitness,
    pub(super) fitness_expires_at: Monotonic,
    catch_up: CatchUpAttempt,
}

/// A measure of how fast the peer catches up. A catch-up attempt ends when the peer has everything that the leader had
/// at the start of the attempt. After an attempt that took less than an election timeout, the partition can afford to
/// wait for the remaining entries (Ongaro's thesis, 4.2.1).
#[derive(Clone, Copy, Debug, Default)]
struct CatchUpAttempt {
    /// The attempt ends when the peer confirms this index.
    target: Index,
    started_at: Monotonic,
    /// Whether the previous attempt took less than an election timeout.
    previous_was_fast: bool,
}

/// The maximum number of times that the resend interval is doubled.
const DOUBLINGS_MAX: u32 = 5;
/// The number of resends without progress after which a peer counts as stuck. Because the wait doubles, they take
/// fifteen election timeouts (1 + 2 + 4 + 8).
const STUCK_AFTER_RESENDS: u32 = 4;

impl Progress {
    /// Creates the progress of a peer for a new leader whose log ends at `last`.
    pub(super) fn new(last: Index, now: Monotonic, clock_report: Option<ClockReport>) -> Progress {
        Progress {
            matched: Index::ZERO,
            next: last.next(),
            mode: ProgressMode::Probe { sent_at: None },
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_progress_at: now,
            queued_at: Monotonic(0),
            link_alive_at: Monotonic(0),
            resends: 0,
            needs_removed_entries: false,
            is_down: false,
            matched_in_round: 0,
            previously_confirmed: Index::ZERO,
            lost_entry: None,
            round: 0,
            last_contact: now,
            is_following: false,
            following_since_heartbeat: 0,
            lease_promised_until: Monotonic(0),
            has_shard_heartbeats: false,
            shard_heartbeat: 0,
            next_heartbeat_at: Monotonic(0),
            heartbeat_high_water: Index::ZERO,
            announced_commit: Index::ZERO,
            sent_replicated: Index::ZERO,
            clock_report,
            disk: None,
            reported_fitness: Fitness::Fit,
            fitness_expires_at: Monotonic(0),
            catch_up: CatchUpAttempt { target: last, started_at: now, previous_was_fast: false },
        }
    }

    /// Starts the next catch-up attempt, up to the leader's `last` entry, if the current one is complete. Called on a
    /// confirmation and when a heartbeat is due.
    pub(super) fn update_catch_up(&mut self, last: Index, now: Monotonic, timeout: Duration) {
        if self.matched >= self.catch_up.target {
            let previous_was_fast = now < self.catch_up.started_at.after(timeout);
            self.catch_up = CatchUpAttempt { target: last, started_at: now, previous_was_fast };
        }
    }

    /// Like `update_catch_up`, for a peer that responds only to shard heartbeats. A peer that has all entries counts as
    /// caught up.
    pub(super) fn update_idle_catch_up(&mut self, last: Index, now: Monotonic, timeout: Duration) {
        if self.matched >= last {
            self.catch_up = CatchUpAttempt { target: last, started_at: now, previous_was_fast: true };
        } else {
            self.update_catch_up(last, now, timeout);
        }
    }

    /// Whether the peer has confirmed everything up to `last`, and nothing is in flight to it.
    pub(super) fn is_up_to_date(&self, last: Index) -> bool {
        self.mode == ProgressMode::Pipeline && self.in_flight.is_empty() && self.matched >= last
    }

    /// Whether the peer has nearly all of the leader's log, and was heard from within `timeout`.
    pub(super) fn is_nearly_caught_up(&self, now: Monotonic, timeout: Duration) -> bool {
        self.lost_entry.is_none()
            && self.round > 0
            && now.since(self.last_contact) < timeout
            && self.catch_up.previous_was_fast
            && now.since(self.catch_up.started_at) < timeout
    }

    /// The last index that the peer has confirmed.
    pub(super) fn matched(&self) -> Index {
        self.matched
    }

    /// Returns the index that counts towards a quorum, which is 0 if the peer lost confirmed entries.
    pub(super) fn counted_index(&self) -> Index {
        if self.lost_entry.is_some() { Index::ZERO } else { self.matched }
    }

    /// Returns the round that counts towards a quorum.
    pub(super) fn counted_round(&self) -> u64 {
        if self.lost_entry.is_some() { 0 } else { self.round }
    }

    /// Returns the last time at which the peer is known to have followed this leader, or 0 if it lost confirmed
    /// entries.
    pub(super) fn counted_contact(&self) -> Monotonic {
        if self.lost_entry.is_some() { Monotonic(0) } else { self.last_contact }
    }

    /// Returns the time from which check-quorum measures the peer's silence.
    pub(super) fn silent_since(&self) -> Monotonic {
        if self.lost_entry.is_some() { Monotonic(0) } else { self.last_contact.max(self.link_alive_at) }
    }

    /// Whether the peer needs entries that the leader's log no longer has.
    pub(super) fn needs_removed_entries(&self) -> bool {
        self.needs_removed_entries
    }

    /// Whether a snapshot point is due: the peer needs removed entries, and was not notified since its last probe.
    #[inline]
    pub(super) fn needs_snapshot_point(&self) -> bool {
        matches!(self.mode, ProgressMode::NeedsSnapshotPoint { notified: false, .. })
            && !self.is_down
            && self.lost_entry.is_none()
    }

    /// Records that a snapshot point was sent, or that the peer was notified that it needs a snapshot. The peer is
    /// probed if it does not respond.
    pub(super) fn on_snapshot_point_sent(&mut self, now: Monotonic) {
        (self.mode, self.last_progress_at) =
            (ProgressMode::NeedsSnapshotPoint { since: now, notified: true }, now);
    }

    /// Whether the peer responds to probes, but has accepted no entries for a long time.
    pub(super) fn is_stuck(&self) -> bool {
        self.mode == ProgressMode::Pipeline && self.resends >= STUCK_AFTER_RESENDS
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down
    }

    /// The time at which the peer last confirmed new entries, or at which sending to it began.
    pub(super) fn last_progress_at(&self) -> Monotonic {
        self.last_progress_at
    }

    pub(super) fn next(&self) -> Index {
        self.next
    }

    /// Returns the message that may be sent now, given that the log ends at `last`.
    #[inline]
    pub(super) fn next_send(&self, last: Index, limits: InFlightLimits) -> NextSend {
        match self.mode {
            _ if self.is_down => NextSend::Wait,
            ProgressMode::Probe { sent_at: None } => NextSend::Probe,
            _ if self.lost_entry.is_some() => NextSend::Wait,
            ProgressMode::Probe { sent_at: Some(_) } | ProgressMode::NeedsSnapshotPoint { .. } => {
                NextSend::Wait
            }
            ProgressMode::Pipeline => {
                let budget = limits.bytes_max.saturating_sub(self.in_flight_bytes);
                // After a resend, only one message is in flight until the peer makes progress.
                let messages_max = if self.resends > 0 { 1 } else { limits.messages_max };
                if self.next > last || self.in_flight.len() >= messages_max || budget == 0 {
                    NextSend::Wait
                } else {
                    NextSend::Entries { budget }
                }
            }
        }
    }

    /// Records that the probe was sent.
    pub(super) fn on_probe_sent(&mut self, now: Monotonic) {
        self.mode = ProgressMode::Probe { sent_at: Some(now) };
    }

    /// Records that the entries from `next` to `last`, of size `bytes`, were sent.
    #[inline]
    pub(super) fn on_entries_sent(&mut self, last: Index, bytes: u64, now: Monotonic) {
        if self.in_flight.is_empty() {
            self.last_progress_at = now;
        }
        self.in_flight.push_back(InFlightAppend { last, bytes });
        self.in_flight_bytes = self.in_flight_bytes.saturating_add(bytes);
        self.next = last.next();
    }

    /// Records that the peer confirmed everything up to `matched`. Returns whether that is progress.
    #[inline]
    pub(super) fn confirm(&mut self, matched: Index, now: Monotonic) -> bool {
        self.is_down = false;
        let made_progress = matched > self.matched;
        if made_progress {
            self.matched = matched;
            self.last_progress_at = now;
            self.resends = 0;
        }
        while let Some(append) = self.in_flight.pop_front_if(|append| append.last <= self.matched) {
            self.in_flight_bytes = self.in_flight_bytes.saturating_sub(append.bytes);
        }
        match self.mode {
            // A confirmation below the probed index says nothing about that index.
            ProgressMode::Probe { .. } | ProgressMode::NeedsSnapshotPoint { .. }
                if matched >= self.next.prev() =>
            {
                self.mode = ProgressMode::Pipeline;
                self.needs_removed_entries = false;
                self.next = self.matched.next();
                self.last_progress_at = now;
            }
            _ => self.next = self.next.max(self.matched.next()),
        }
        made_progress
    }

    /// Handles the rejection of an append after `prev`. `match_hint` is the highest index at which the logs may match,
    /// or `None` if that is below the leader's `snapshot_point`.
    pub(super) fn on_rejected(
        &mut self,
        prev: Index,
        match_hint: Option<Index>,
        snapshot_point: Index,
        now: Monotonic,
    ) {
        self.is_down = false;
        let is_stale = match self.mode {
            // Confirmed entries cannot be missing, so the rejection is older than the confirmation.
            _ if prev <= self.matched => true,
            // Only the response to the outstanding probe counts.
            ProgressMode::Probe { .. } => prev != self.next.prev(),
            ProgressMode::Pipeline => prev >= self.next,
            ProgressMode::NeedsSnapshotPoint { .. } => true,
        };
        if !is_stale {
            let was_probing = !matches!(self.mode, ProgressMode::Pipeline);
            let match_hint = match_hint.unwrap_or(Index::ZERO).min(prev.prev()).max(self.matched);
            self.probe_from(match_hint.next());
            self.clamp_next_above(snapshot_point, now);
            // Reset the backoff while the search for a match continues. A peer that needs removed entries keeps its
            // growing backoff.
            if was_probing && !matches!(self.mode, ProgressMode::NeedsSnapshotPoint { .. }) {
                self.resends = 0;
            } else if !was_probing && match_hint == self.matched {
                // The peer has accepted none of the entries. If it keeps declining them, as it does while it is missing
                // its state, then a second message would be rejected again, and would restart this cycle at once.
                self.resends = self.resends.max(1);
            }
        }
    }

    /// Keeps `next` above the leader's `snapshot_point`. A peer that needs earlier entries is sent a snapshot point, or
    /// nothing for now.
    #[inline]
    pub(super) fn clamp_next_above(&mut self, snapshot_point: Index, now: Monotonic) {
        if self.next > snapshot_point {
            return;
        }
        // A peer that was already sent a snapshot point may still confirm it.
        let mode = match self.mode {
            ProgressMode::NeedsSnapshotPoint { .. } => self.mode,
            _ => ProgressMode::NeedsSnapshotPoint { since: now, notified: false },
        };
        self.probe_from(snapshot_point.next());
        self.mode = mode;
        self.needs_removed_entries = true;
    }

    fn probe_from(&mut self, next: Index) {
        self.mode = ProgressMode::Probe { sent_at: None };
        self.next = next;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    /// Restarts probing from the confirmed index.
    fn restart_probing(&mut self) {
        // A peer that has confirmed nothing yet is probed at the same index again, because its log may be long and its
        // end is unknown.
        let next = if self.mode == ProgressMode::Pipeline { self.matched.next() } else { self.next };
        self.probe_from(next);
    }

    /// Probes a peer that has all entries up to `last`, but reports only `verified` of them. A restarted replica has
    /// forgotten how far its log matches the leader's, and commits nothing until an append tells it again.
    pub(super) fn probe_if_unverified(&mut self, verified: Index, last: Index) {
        if verified < last && self.is_up_to_date(last) {
            self.restart_probing();
        }
    }

    /// Records that the channel broke, and that all messages in flight are lost.
    pub(super) fn on_channel_down(&mut self) {
        self.restart_probing();
        self.forget_shard_heartbeats();
        self.resends = 0;
        self.is_down = true;
    }

    /// Records that the channel is up.
    pub(super) fn on_channel_up(&mut self) {
        self.restart_probing();
        self.forget_shard_heartbeats();
        self.resends = 0;
        self.is_down = false;
    }

    /// Treats messages that get no response for too long as lost. The wait doubles with each resend until the peer
    /// makes progress, so that a peer with a hung or full disk is not flooded with entries that it already has.
    pub(super) fn retry_if_timed_out(
        &mut self,
        now: Monotonic,
        probe_after: Duration,
        resend_after: Duration,
    ) {
        let timed_out = |since: Monotonic, wait: Duration| {
            now.since(since) >= wait.saturating_mul(1 << self.resends.min(DOUBLINGS_MAX))
        };
        match self.mode {
            ProgressMode::Probe { sent_at: Some(sent_at) } if timed_out(sent_at, probe_after) => {
                self.mode = ProgressMode::Probe { sent_at: None };
            }
            ProgressMode::NeedsSnapshotPoint { since, .. } if timed_out(since, resend_after) => {
                self.mode = ProgressMode::Probe { sent_at: None }
            }
            ProgressMode::Pipeline
                if !self.in_flight.is_empty()
                    && timed_out(self.last_progress_at.max(self.queued_at), resend_after) =>
            {
                self.restart_probing()
            }
            _ => return,
        }
        self.resends = self.resends.saturating_add(1);
    }

    /// Ends the wait for the next resend, because the peer may now accept entries that it dropped earlier.
    pub(super) fn resend_now(&mut self) {
        if self.mode == ProgressMode::Pipeline && self.resends > 0 {
            self.restart_probing();
        }
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.in_flight.shrink_to_fit();
    }

    /// Records that the peer responded to a shard heartbeat.
    pub(super) fn on_shard_heartbeat_acked(
        &mut self,
        heartbeat: &AckedHeartbeat,
        last: Index,
        timeout: Duration,
    ) {
        self.has_shard_heartbeats = true;
        if self.is_following && self.lost_entry.is_none() {
            self.last_contact = self.last_contact.max(heartbeat.sent_at);
            self.shard_heartbeat = self.shard_heartbeat.max(heartbeat.number);
            self.clock_report = Some(ClockReport::new(heartbeat.wall, heartbeat.acked_at));
            self.disk = Some(heartbeat.disk);
            if heartbeat.number >= self.following_since_heartbeat {
                self.lease_promised_until = self.lease_promised_until.max(heartbeat.lease_promised_until);
            }
            self.update_idle_catch_up(last, heartbeat.acked_at, timeout);
        }
    }

    /// Forgets the state learned from shard heartbeats, after the channel changed or the responses stopped.
    pub(super) fn forget_shard_heartbeats(&mut self) {
        (self.is_following, self.has_shard_heartbeats, self.heartbeat_high_water) =
            (false, false, Index::ZERO);
        self.next_heartbeat_at = Monotonic(0);
    }

    /// Returns whether a partition heartbeat to the peer is due, and records it as sent. A peer whose shard responds to
    /// shard heartbeats is known to be alive, so it is sent a partition heartbeat only while it is not idle, and at
    /// most twice per `timeout`.
    pub(super) fn take_heartbeat_due(&mut self, last: Index, now: Monotonic, timeout: Duration) -> bool {
        if self.lost_entry.is_some() || !self.has_shard_heartbeats {
            return true;
        }
        let is_due = !self.is_idle(last) && now >= self.next_heartbeat_at;
        if is_due {
            self.next_heartbeat_at = now.after(timeout / 2);
        }
        is_due
    }

    /// Whether the peer needs no messages: it has all entries up to `last`, and shard heartbeats carry everything else.
    pub(super) fn is_idle(&self, last: Index) -> bool {
        self.has_shard_heartbeats
            && self.is_following
            && self.lost_entry.is_none()
            && self.is_up_to_date(last)
    }

    /// Records that the peer responded to a message of this leadership. Shard heartbeats numbered
    /// `next_shard_heartbeat` or higher are sent after that response.
    pub(super) fn mark_following(&mut self, next_shard_heartbeat: u64) {
        if !core::mem::replace(&mut self.is_following, true) {
            self.following_since_heartbeat = next_shard_heartbeat;
            self.sent_replicated = Index::ZERO;
        }
    }

    /// Returns the end of the peer's lease promise.
    pub(super) fn lease_promised_until(&self) -> Monotonic {
        if self.is_following && self.lost_entry.is_none() { self.lease_promised_until } else { Monotonic(0) }
    }

    /// Returns the peer's fitness to lead. A peer that has reported nothing about its disk is not preferred.
    pub(super) fn fitness(&self, now: Monotonic) -> Fitness {
        let disk_fitness = self.disk.map_or(Fitness::Deprioritized, |disk| Fitness::of_disk(disk.health));
        if now < self.fitness_expires_at { disk_fitness.max(self.reported_fitness) } else { disk_fitness }
    }

    /// Whether the peer responded to something sent within `timeout`, and its disk completes writes: it is not stalled,
    /// and its oldest pending write is younger than `write_age_max`.
    pub(super) fn is_healthy(&self, now: Monotonic, timeout: Duration, write_age_max: Duration) -> bool {
        self.lost_entry.is_none()
            && self.round > 0
            && now.since(self.last_contact) < timeout
            && self.disk.is_some_and(|disk| {
                disk.health != DiskHealth::Stalled
                    && Duration::from_millis(disk.oldest_write_age_ms) < write_age_max
            })
    }

    /// Records that `high_water` is sent with a shard heartbeat. Returns false if the peer was already sent that mark.
    pub(super) fn record_heartbeat_high_water(&mut self, high_water: Index) -> bool {
        core::mem::replace(&mut self.heartbeat_high_water, high_water) < high_water
    }

    /// Records that the peer is being notified that all replicas have `index`. Returns false if the peer was already
    /// notified of it, or is not following.
    pub(super) fn record_replicated_sent(&mut self, index: Index) -> bool {
        let is_new = self.is_following && index > self.sent_replicated;
        if is_new {
            self.sent_replicated = index;
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: InFlightLimits = InFlightLimits { messages_max: 2, bytes_max: 100 };
    const T0: Monotonic = Monotonic(0);
    const LAST: Index = Index(20);

    /// Returns a peer that has confirmed a probe at the index `matched`, and can now be sent entries.
    fn pipelined(matched: u64) -> Progress {
        let mut progress = Progress::new(Index(matched), T0, None);
        progress.on_probe_sent(T0);
        progress.confirm(Index(matched), T0);
        progress
    }

    #[test]
    fn resend_timer_starts_when_entries_leave_the_channel() {
        let mut progress = pipelined(10);
        let wait = Duration::from_nanos(10);
        progress.on_entries_sent(LAST, 50, T0);
        progress.queued_at = Monotonic(100);
        progress.retry_if_timed_out(Monotonic(109), wait, wait);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait);
        progress.retry_if_timed_out(Monotonic(110), wait, wait);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Probe);
    }

    #[test]
    fn live_link_postpones_check_quorum_but_proves_no_leadership() {
        let mut progress = pipelined(10);
        progress.link_alive_at = Monotonic(100);
        assert_eq!(progress.silent_since(), Monotonic(100));
        assert_eq!((progress.counted_contact(), progress.lease_promised_until()), (T0, T0));
    }

    #[test]
    fn new_peer_has_one_probe_outstanding() {
        let mut progress = Progress::new(LAST, T0, None);
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(21)));
        progress.on_probe_sent(T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait);
        progress.retry_if_timed_out(Monotonic(5), Duration::from_nanos(10), Duration::MAX);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait);
        progress.retry_if_timed_out(Monotonic(10), Duration::from_nanos(10), Duration::MAX);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Probe, "a lost probe is sent again");
        progress.on_rejected(Index(20), Some(Index(9)), Index::ZERO, T0);
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(10)));
        progress.on_probe_sent(T0);
        assert!(progress.confirm(Index(9), T0));
        assert_eq!(
            (progress.next_send(LAST, LIMITS), progress.next()),
            (NextSend::Entries { budget: 100 }, Index(10))
        );
    }

    #[test]
    fn in_flight_appends_are_bounded_by_count_and_bytes() {
        let mut progress = pipelined(4);
        progress.on_entries_sent(Index(5), 60, T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Entries { budget: 40 });
        progress.on_entries_sent(Index(6), 10, T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait, "the message limit is reached");
        progress.confirm(Index(5), T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Entries { budget: 90 });
        progress.on_entries_sent(Index(7), 200, T0);
        progress.confirm(Index(6), T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait, "one message exceeds the byte limit");
        progress.confirm(Index(7), T0);
        assert_eq!(progress.next_send(Index(7), LIMITS), NextSend::Wait, "nothing to send");
    }

    #[test]
    fn late_and_duplicated_responses_are_harmless() {
        let mut progress = pipelined(4);
        progress.on_entries_sent(Index(8), 10, T0);
        assert!(progress.confirm(Index(8), T0));
        assert!(!progress.confirm(Index(8), T0));
        assert!(!progress.confirm(Index(6), T0));
        progress.on_rejected(Index(4), Some(Index(2)), Index::ZERO, T0);
        progress.on_rejected(Index(8), Some(Index(2)), Index::ZERO, T0);
        assert_eq!((progress.matched(), progress.next()), (Index(8), Index(9)));
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Entries { budget: 100 });
    }

    #[test]
    fn rejection_while_pipelining_restarts_probing() {
        let mut progress = pipelined(4);
        progress.on_entries_sent(Index(8), 10, T0);
        progress.on_entries_sent(Index(12), 10, T0);
        progress.on_rejected(Index(8), Some(Index(4)), Index::ZERO, T0); // the first append was lost
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(5)));
        progress.on_probe_sent(T0);
        // A later append is rejected too, which is not the response to this probe.
        progress.on_rejected(Index(12), Some(Index(4)), Index::ZERO, T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait);
        progress.confirm(Index(4), T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Entries { budget: 100 });
    }

    #[test]
    fn rejection_hint_is_clamped_between_matched_and_prev() {
        let mut progress = pipelined(4);
        progress.on_entries_sent(Index(8), 10, T0);
        // The hint 1 is below the confirmed index 4, so probing resumes after 4.
        progress.on_rejected(Index(6), Some(Index(1)), Index::ZERO, T0);
        assert_eq!(progress.next(), Index(5));
        let mut progress = Progress::new(LAST, T0, None);
        progress.on_probe_sent(T0);
        // The hint 77 is above the rejected index 20, so probing resumes after 19.
        progress.on_rejected(Index(20), Some(Index(77)), Index::ZERO, T0);
        assert_eq!(progress.next(), Index(20));
    }

    #[test]
    fn confirmation_below_probed_index_does_not_end_probing() {
        let mut progress = Progress::new(LAST, T0, None);
        progress.on_probe_sent(T0);
        progress.confirm(Index(0), T0); // from a heartbeat: nothing is verified yet
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Wait, Index(21)));
    }

    #[test]
    fn timeout_and_broken_channel_restart_from_matched_index() {
        let mut progress = pipelined(4);
        progress.on_entries_sent(Index(8), 10, T0);
        progress.retry_if_timed_out(Monotonic(9), Duration::MAX, Duration::from_nanos(10));
        assert_eq!(progress.next(), Index(9));
        progress.retry_if_timed_out(Monotonic(10), Duration::MAX, Duration::from_nanos(10));
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(5)));
        progress.on_channel_down();
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait);
        progress.on_channel_up();
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(5)));
        progress.on_channel_down();
        progress.confirm(Index(4), T0);
        assert_eq!(
            progress.next_send(LAST, LIMITS),
            NextSend::Entries { budget: 100 },
            "a peer that responds is not down"
        );
    }

    #[test]
    fn peer_needing_removed_entries_is_probed_periodically() {
        let snapshot_point = Index(10);
        let timeout = Duration::from_nanos(10);
        let mut progress = Progress::new(LAST, T0, None);
        progress.on_probe_sent(T0);
        progress.on_rejected(Index(20), None, snapshot_point, T0);
        assert_eq!(
            (progress.next_send(LAST, LIMITS), progress.next(), progress.needs_removed_entries()),
            (NextSend::Wait, Index(11), true)
        );
        progress.retry_if_timed_out(Monotonic(9), timeout, timeout);
        progress.on_rejected(Index(20), Some(Index(3)), snapshot_point, T0);
        assert_eq!(progress.next_send(LAST, LIMITS), NextSend::Wait, "a duplicated rejection is ignored");
        progress.retry_if_timed_out(Monotonic(10), timeout, timeout);
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(11)));
        progress.on_probe_sent(Monotonic(10));
        progress.on_rejected(Index(10), Some(Index(3)), snapshot_point, Monotonic(10));
        assert_eq!(
            (progress.next_send(LAST, LIMITS), progress.needs_removed_entries()),
            (NextSend::Wait, true)
        );
        progress.retry_if_timed_out(Monotonic(20), timeout, timeout);
        progress.on_probe_sent(Monotonic(20));
        progress.confirm(Index(12), Monotonic(20));
        assert_eq!(
            (progress.next(), progress.needs_removed_entries()),
            (Index(13), false),
            "the peer caught up from a snapshot"
        );
    }

    #[test]
    fn snapshot_point_passing_peer_pauses_replication() {
        let mut progress = pipelined(4);
        progress.clamp_next_above(Index(4), T0);
        assert_eq!(
            (progress.next(), progress.needs_removed_entries()),
            (Index(5), false),
            "the snapshot point itself can still be matched"
        );
        progress.clamp_next_above(Index(5), T0);
        assert_eq!(
            (progress.next_send(LAST, LIMITS), progress.needs_removed_entries()),
            (NextSend::Wait, true)
        );
        progress.on_channel_down();
        progress.on_channel_up();
        assert_eq!((progress.next_send(LAST, LIMITS), progress.next()), (NextSend::Probe, Index(6)));
        assert!(progress.needs_removed_entries());
    }
}
