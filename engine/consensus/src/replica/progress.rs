//! The progress of one peer, as its leader sees it, and the next message that it may get.
//!
//! A peer is *probed* with an empty append until it confirms where its log agrees with the leader's, then
//! *pipelined*: many appends in flight, bounded by count and bytes. A channel does not retransmit, so every
//! sign that a message was lost (a refusal, a broken channel, silence) leads back to probing, and sending
//! goes on behind the last entry that the peer has confirmed. `matched` only grows; a message that arrives
//! late or twice at worst causes something to be sent again. This module does not know the log's contents.

use super::AnsweredHeartbeat;
use super::replicated_time::ClockReport;
use crate::disk::{DiskHealth, DiskState};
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
    /// Searching for the last index at which the logs agree. `sent` is the time of the unanswered probe.
    Probe { sent: Option<Monotonic> },
    /// The peer's log agrees below `next`, provided that it received what was sent.
    Pipeline,
    /// The leader's log no longer has the entries that the peer needs next. `told` is set once the peer was told so.
    /// The peer confirms a base, but may also catch up in another way, so it is probed periodically at the leader's own
    /// base.
    Short { since: Monotonic, told: bool },
}

/// The message that may be sent now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextSend {
    /// Nothing.
    Wait,
    /// An empty append after the entry before [`Progress::next`].
    Probe,
    /// Entries from [`Progress::next`] on, up to so many bytes.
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
    /// First index to send next; `matched < next`.
    next: Index,
    mode: ProgressMode,
    flights: VecDeque<InFlightAppend>,
    flight_bytes: u64,
    /// When the peer last confirmed something, or sending to it began.
    moved: Monotonic,
    /// The number of resends since the peer last made progress. Each one doubles the wait for the next.
    repeats: u32,
    /// Whether the peer is known to need entries that the leader has removed.
    short: bool,
    /// Whether the channel is down, so that sending is pointless.
    down: bool,
    /// The leader's newest round when `matched` rose last.
    pub(super) confirmed_in: u64,
    /// The last committed index that the peer confirmed to an earlier leadership of this process.
    pub(super) floor: Index,
    /// The last entry that the peer confirmed, if it has since lost confirmed entries. Such a peer is not counted, and
    /// gets only probes.
    pub(super) lost: Option<Position>,
    /// The highest round that the peer has answered.
    pub(super) round: u64,
    /// Sending time of the newest answered round known: the peer followed this leader then.
    pub(super) evidence: Monotonic,
    /// Whether the peer has answered a message of this leadership on the current channel.
    pub(super) follows: bool,
    /// The first shard heartbeat that was sent after the peer began to follow.
    follows_from: u64,
    /// The end of the lease promise that the peer's shard gave for a shard heartbeat from `follows_from` on.
    lease_promised_until: Monotonic,
    /// Whether the peer's shard answers shard heartbeats.
    pub(super) has_shard_heartbeats: bool,
    /// The high-water mark last sent to the peer with a shard heartbeat, on the current channel.
    told: Index,
    /// The index that the peer was last told to be on all replicas, since it began to follow.
    told_replicated: Index,
    /// The earliest time of the next partition heartbeat, while the peer's shard answers shard heartbeats.
    greeted: Monotonic,
    /// The newest shard heartbeat that the peer answered while following this leader.
    pub(super) shard_heartbeat: u64,
    /// The peer's wall clock.
    pub(super) witness: Option<ClockReport>,
    /// The state of the peer's disk, as last reported.
    pub(super) disk: Option<DiskState>,
    catch_up: CatchUp,
}

/// A measure of how fast the peer catches up. A catch-up round ends when the peer has everything that the leader had at
/// the round's start. After a round shorter than an election time-out, the partition can afford to wait for the rest
/// (Ongaro's thesis, 4.2.1).
#[derive(Clone, Copy, Debug, Default)]
struct CatchUp {
    /// The round ends when this is confirmed.
    until: Index,
    since: Monotonic,
    /// Whether the previous round took less than an election time-out.
    short: bool,
}

/// The most doublings of the resend interval.
const DOUBLINGS_MAX: u32 = 5;
/// The number of resends in vain after which a peer counts as stuck. They take fifteen election time-outs.
const STUCK_AFTER: u32 = 4;

impl Progress {
    /// Creates the progress of a peer for a new leader whose log ends at `last`.
    pub(super) fn new(last: Index, now: Monotonic, witness: Option<ClockReport>) -> Progress {
        Progress {
            matched: Index::ZERO,
            next: last.next(),
            mode: ProgressMode::Probe { sent: None },
            flights: VecDeque::new(),
            flight_bytes: 0,
            moved: now,
            repeats: 0,
            short: false,
            down: false,
            confirmed_in: 0,
            floor: Index::ZERO,
            lost: None,
            round: 0,
            evidence: now,
            follows: false,
            follows_from: 0,
            lease_promised_until: Monotonic(0),
            has_shard_heartbeats: false,
            shard_heartbeat: 0,
            greeted: Monotonic(0),
            told: Index::ZERO,
            told_replicated: Index::ZERO,
            witness,
            disk: None,
            catch_up: CatchUp { until: last, since: now, short: false },
        }
    }

    /// Starts the next catch-up round, up to the leader's `last` entry, if the current one is complete. Called on a
    /// confirmation and when a heartbeat is due.
    pub(super) fn pace(&mut self, last: Index, now: Monotonic, timeout: Duration) {
        if self.matched >= self.catch_up.until {
            let short = now < self.catch_up.since.after(timeout);
            self.catch_up = CatchUp { until: last, since: now, short };
        }
    }

    /// Like `pace`, for a peer that is heard only through shard heartbeats. A peer with all entries counts as caught
    /// up.
    pub(super) fn pace_quietly(&mut self, last: Index, now: Monotonic, timeout: Duration) {
        if self.matched >= last {
            self.catch_up = CatchUp { until: last, since: now, short: true };
        } else {
            self.pace(last, now, timeout);
        }
    }

    /// Whether the peer has confirmed everything up to `last`, and nothing is in flight to it.
    pub(super) fn has_all(&self, last: Index) -> bool {
        self.mode == ProgressMode::Pipeline && self.flights.is_empty() && self.matched >= last
    }

    /// Whether the peer has nearly all that the leader has, and was heard within `timeout`.
    pub(super) fn is_close(&self, now: Monotonic, timeout: Duration) -> bool {
        self.lost.is_none()
            && self.round > 0
            && now.since(self.evidence) < timeout
            && self.catch_up.short
            && now.since(self.catch_up.since) < timeout
    }

    /// Last index confirmed.
    pub(super) fn matched(&self) -> Index {
        self.matched
    }

    /// Returns the index that counts towards a quorum, which is 0 if the peer lost confirmed entries.
    pub(super) fn counted(&self) -> Index {
        if self.lost.is_some() { Index::ZERO } else { self.matched }
    }

    /// Returns the round that counts towards a quorum.
    pub(super) fn counted_round(&self) -> u64 {
        if self.lost.is_some() { 0 } else { self.round }
    }

    /// Returns the last time at which the peer is known to have followed, or 0 if it lost confirmed entries.
    pub(super) fn counted_evidence(&self) -> Monotonic {
        if self.lost.is_some() { Monotonic(0) } else { self.evidence }
    }

    /// Whether the peer needs entries that the leader's log does not have any more.
    pub(super) fn needs_removed_entries(&self) -> bool {
        self.short
    }

    /// Whether a base is due: the peer needs removed entries, and was not told since its last probe.
    #[inline]
    pub(super) fn wants_base(&self) -> bool {
        matches!(self.mode, ProgressMode::Short { told: false, .. }) && !self.down && self.lost.is_none()
    }

    /// Records that a base was sent, or that there is none now. The peer is probed if it does not answer.
    pub(super) fn note_base_sent(&mut self, now: Monotonic) {
        (self.mode, self.moved) = (ProgressMode::Short { since: now, told: true }, now);
    }

    /// Whether the peer answers probes, but has long taken no entries.
    pub(super) fn is_stuck(&self) -> bool {
        self.mode == ProgressMode::Pipeline && self.repeats >= STUCK_AFTER
    }

    pub(super) fn is_down(&self) -> bool {
        self.down
    }

    /// When the peer last confirmed something new, or sending to it began.
    pub(super) fn moved(&self) -> Monotonic {
        self.moved
    }

    pub(super) fn next(&self) -> Index {
        self.next
    }

    /// The message that may be sent, with the log ending at `last`.
    #[inline]
    pub(super) fn turn(&self, last: Index, bounds: InFlightLimits) -> NextSend {
        match self.mode {
            _ if self.down => NextSend::Wait,
            ProgressMode::Probe { sent: None } => NextSend::Probe,
            _ if self.lost.is_some() => NextSend::Wait,
            ProgressMode::Probe { sent: Some(_) } | ProgressMode::Short { .. } => NextSend::Wait,
            ProgressMode::Pipeline => {
                let budget = bounds.bytes_max.saturating_sub(self.flight_bytes);
                // After a resend, only one message is in flight until the peer makes progress.
                let messages_max = if self.repeats > 0 { 1 } else { bounds.messages_max };
                if self.next > last || self.flights.len() >= messages_max || budget == 0 {
                    NextSend::Wait
                } else {
                    NextSend::Entries { budget }
                }
            }
        }
    }

    /// Records that the probe was sent.
    pub(super) fn probed(&mut self, now: Monotonic) {
        self.mode = ProgressMode::Probe { sent: Some(now) };
    }

    /// Records that the entries from `next` to `last`, of size `bytes`, were sent.
    #[inline]
    pub(super) fn sent(&mut self, last: Index, bytes: u64, now: Monotonic) {
        if self.flights.is_empty() {
            self.moved = now;
        }
        self.flights.push_back(InFlightAppend { last, bytes });
        self.flight_bytes = self.flight_bytes.saturating_add(bytes);
        self.next = last.next();
    }

    /// Records that the peer confirmed everything up to `matched`. Returns whether that is progress.
    #[inline(always)]
    pub(super) fn confirm(&mut self, matched: Index, now: Monotonic) -> bool {
        self.down = false;
        let news = matched > self.matched;
        if news {
            self.matched = matched;
            self.moved = now;
            self.repeats = 0;
        }
        while let Some(flight) = self.flights.pop_front_if(|flight| flight.last <= self.matched) {
            self.flight_bytes = self.flight_bytes.saturating_sub(flight.bytes);
        }
        match self.mode {
            // A confirmation below the probed index says nothing about that index.
            ProgressMode::Probe { .. } | ProgressMode::Short { .. } if matched >= self.next.prev() => {
                self.mode = ProgressMode::Pipeline;
                self.short = false;
                self.next = self.matched.next();
                self.moved = now;
            }
            _ => self.next = self.next.max(self.matched.next()),
        }
        news
    }

    /// Handles the refusal of an append after `prev`. `agree` is the highest index at which the logs may agree, or
    /// `None` if that is below `base`, the leader's base.
    #[cold]
    pub(super) fn refuse(&mut self, prev: Index, agree: Option<Index>, base: Index, now: Monotonic) {
        self.down = false;
        let stale = match self.mode {
            // Confirmed entries cannot be absent: the refusal is older than the confirmation.
            _ if prev <= self.matched => true,
            // Only the answer to the probe that is under way counts.
            ProgressMode::Probe { .. } => prev != self.next.prev(),
            ProgressMode::Pipeline => prev >= self.next,
            ProgressMode::Short { .. } => true,
        };
        if !stale {
            let searched = !matches!(self.mode, ProgressMode::Pipeline);
            let agree = agree.unwrap_or(Index::ZERO).min(prev.prev()).max(self.matched);
            self.probe_from(agree.next());
            self.clamp_next_above(base, now);
            // Reset the back-off while the search continues. A peer that needs removed entries keeps its growing
            // pauses.
            if searched && !matches!(self.mode, ProgressMode::Short { .. }) {
                self.repeats = 0;
            }
        }
    }

    /// Keeps `next` above the leader's `base`. A peer that needs earlier entries gets a base, or nothing for now.
    #[inline]
    pub(super) fn clamp_next_above(&mut self, base: Index, now: Monotonic) {
        if self.next > base {
            return;
        }
        // A peer that was already sent a base may still confirm it.
        let mode = match self.mode {
            ProgressMode::Short { .. } => self.mode,
            _ => ProgressMode::Short { since: now, told: false },
        };
        self.probe_from(base.next());
        self.mode = mode;
        self.short = true;
    }

    #[cold]
    fn probe_from(&mut self, next: Index) {
        self.mode = ProgressMode::Probe { sent: None };
        self.next = next;
        self.flights.clear();
        self.flight_bytes = 0;
    }

    /// Restarts probing from the confirmed index.
    fn restart(&mut self) {
        // A peer that has confirmed nothing yet is probed where it was: its log may be long and unknown.
        let next = if self.mode == ProgressMode::Pipeline { self.matched.next() } else { self.next };
        self.probe_from(next);
    }

    /// Records that the channel broke, and that all messages in flight are lost.
    pub(super) fn channel_down(&mut self) {
        self.restart();
        self.forget_shard_heartbeats();
        self.repeats = 0;
        self.down = true;
    }

    /// Records that the channel is up.
    pub(super) fn channel_up(&mut self) {
        self.restart();
        self.forget_shard_heartbeats();
        self.repeats = 0;
        self.down = false;
    }

    /// Treats messages that stay unanswered for too long as lost. The wait doubles with each resend until the peer
    /// makes progress, so that a peer with a hung or full disk is not flooded with entries that it already has.
    pub(super) fn retry(&mut self, now: Monotonic, probe_after: Duration, resend_after: Duration) {
        let over = |since: Monotonic, wait: Duration| {
            now.since(since) >= wait.saturating_mul(1 << self.repeats.min(DOUBLINGS_MAX))
        };
        match self.mode {
            ProgressMode::Probe { sent: Some(sent) } if over(sent, probe_after) => {
                self.mode = ProgressMode::Probe { sent: None };
            }
            ProgressMode::Short { since, .. } if over(since, resend_after) => {
                self.mode = ProgressMode::Probe { sent: None }
            }
            ProgressMode::Pipeline if !self.flights.is_empty() && over(self.moved, resend_after) => {
                self.restart()
            }
            _ => return,
        }
        self.repeats = self.repeats.saturating_add(1);
    }

    /// Ends the wait for the next resend, because the peer may now take entries that it has dropped.
    pub(super) fn resend_now(&mut self) {
        if self.mode == ProgressMode::Pipeline && self.repeats > 0 {
            self.restart();
        }
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.flights.shrink_to_fit();
    }

    /// Records that the peer answered a shard heartbeat.
    pub(super) fn note_shard_heartbeat(
        &mut self,
        heartbeat: &AnsweredHeartbeat,
        last: Index,
        timeout: Duration,
    ) {
        self.has_shard_heartbeats = true;
        if self.follows && self.lost.is_none() {
            self.evidence = self.evidence.max(heartbeat.sent);
            self.shard_heartbeat = self.shard_heartbeat.max(heartbeat.number);
            self.witness = Some(ClockReport::new(heartbeat.wall, heartbeat.answered));
            self.disk = Some(heartbeat.disk);
            if heartbeat.number >= self.follows_from {
                self.lease_promised_until = self.lease_promised_until.max(heartbeat.lease_promised_until);
            }
            self.pace_quietly(last, heartbeat.answered, timeout);
        }
    }

    /// Forgets the state learned from shard heartbeats, after the channel changed or the answers stopped.
    pub(super) fn forget_shard_heartbeats(&mut self) {
        (self.follows, self.has_shard_heartbeats, self.told) = (false, false, Index::ZERO);
        self.greeted = Monotonic(0);
    }

    /// Returns whether the peer is due a partition heartbeat, and records it as sent. A peer whose shard answers shard
    /// heartbeats is alive. It gets one only when there is news for it, and repeats are rare.
    pub(super) fn wants_heartbeat(&mut self, last: Index, now: Monotonic, timeout: Duration) -> bool {
        if self.lost.is_some() || !self.has_shard_heartbeats {
            return true;
        }
        let due = !self.is_settled(last) && now >= self.greeted;
        if due {
            self.greeted = now.after(timeout / 2);
        }
        due
    }

    /// Whether the peer needs no messages: it has all entries up to `last`, and shard heartbeats carry the rest.
    pub(super) fn is_settled(&self, last: Index) -> bool {
        self.has_shard_heartbeats && self.follows && self.lost.is_none() && self.has_all(last)
    }

    /// Records that the peer answered a message of this leadership. Shard heartbeats from `next_shard_heartbeat` on are sent after
    /// that.
    pub(super) fn follow(&mut self, next_shard_heartbeat: u64) {
        if !core::mem::replace(&mut self.follows, true) {
            self.follows_from = next_shard_heartbeat;
            self.told_replicated = Index::ZERO;
        }
    }

    /// Returns the end of the peer's lease promise.
    pub(super) fn lease_promised_until(&self) -> Monotonic {
        if self.follows && self.lost.is_none() { self.lease_promised_until } else { Monotonic(0) }
    }

    /// Whether the peer answered something sent within `timeout`, and its disk takes writes.
    pub(super) fn is_steady(&self, now: Monotonic, timeout: Duration, oldest_max: Duration) -> bool {
        self.lost.is_none()
            && self.round > 0
            && now.since(self.evidence) < timeout
            && self.disk.is_some_and(|disk| {
                disk.health != DiskHealth::Stalled && Duration::from_millis(disk.oldest_ms) < oldest_max
            })
    }

    /// Records that `mark` is sent with a shard heartbeat. Returns false if the peer was sent that mark before.
    pub(super) fn note_mark_sent(&mut self, mark: Index) -> bool {
        core::mem::replace(&mut self.told, mark) < mark
    }

    /// Records that the peer is told that all replicas have `index`. Returns false if that is no news, or if the peer
    /// does not follow.
    pub(super) fn note_replicated_sent(&mut self, index: Index) -> bool {
        let is_news = self.follows && index > self.told_replicated;
        if is_news {
            self.told_replicated = index;
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: InFlightLimits = InFlightLimits { messages_max: 2, bytes_max: 100 };
    const T0: Monotonic = Monotonic(0);
    const LAST: Index = Index(20);

    fn pipelined(matched: u64) -> Progress {
        let mut p = Progress::new(Index(matched), T0, None);
        p.probed(T0);
        p.confirm(Index(matched), T0);
        p
    }

    #[test]
    fn a_new_peer_is_probed_once_at_a_time() {
        let mut p = Progress::new(LAST, T0, None);
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(21)));
        p.probed(T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait);
        p.retry(Monotonic(5), Duration::from_nanos(10), Duration::MAX);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait);
        p.retry(Monotonic(10), Duration::from_nanos(10), Duration::MAX);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Probe, "a lost probe is sent again");
        p.refuse(Index(20), Some(Index(9)), Index::ZERO, T0);
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(10)));
        p.probed(T0);
        assert!(p.confirm(Index(9), T0));
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Entries { budget: 100 }, Index(10)));
    }

    #[test]
    fn flights_are_bounded_by_count_and_bytes() {
        let mut p = pipelined(4);
        p.sent(Index(5), 60, T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Entries { budget: 40 });
        p.sent(Index(6), 10, T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait, "two messages");
        p.confirm(Index(5), T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Entries { budget: 90 });
        p.sent(Index(7), 200, T0);
        p.confirm(Index(6), T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait, "one message of more than the bytes");
        p.confirm(Index(7), T0);
        assert_eq!(p.turn(Index(7), BOUNDS), NextSend::Wait, "nothing to send");
    }

    #[test]
    fn late_and_doubled_answers_are_harmless() {
        let mut p = pipelined(4);
        p.sent(Index(8), 10, T0);
        assert!(p.confirm(Index(8), T0));
        assert!(!p.confirm(Index(8), T0));
        assert!(!p.confirm(Index(6), T0));
        p.refuse(Index(4), Some(Index(2)), Index::ZERO, T0);
        p.refuse(Index(8), Some(Index(2)), Index::ZERO, T0);
        assert_eq!((p.matched(), p.next()), (Index(8), Index(9)));
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Entries { budget: 100 });
    }

    #[test]
    fn a_refusal_in_the_pipeline_leads_back_to_probing() {
        let mut p = pipelined(4);
        p.sent(Index(8), 10, T0);
        p.sent(Index(12), 10, T0);
        p.refuse(Index(8), Some(Index(4)), Index::ZERO, T0); // the first one was lost
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(5)));
        p.probed(T0);
        p.refuse(Index(12), Some(Index(4)), Index::ZERO, T0); // a later append is refused too; that does not answer this probe
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait);
        p.confirm(Index(4), T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Entries { budget: 100 });
    }

    #[test]
    fn a_hint_never_leads_below_what_is_confirmed_nor_upwards() {
        let mut p = pipelined(4);
        p.sent(Index(8), 10, T0);
        p.refuse(Index(6), Some(Index(1)), Index::ZERO, T0);
        assert_eq!(p.next(), Index(5));
        let mut p = Progress::new(LAST, T0, None);
        p.probed(T0);
        p.refuse(Index(20), Some(Index(77)), Index::ZERO, T0);
        assert_eq!(p.next(), Index(20));
    }

    #[test]
    fn an_old_confirmation_does_not_answer_a_probe_further_on() {
        let mut p = Progress::new(LAST, T0, None);
        p.probed(T0);
        p.confirm(Index(0), T0); // from a heartbeat: nothing is verified yet
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Wait, Index(21)));
    }

    #[test]
    fn silence_and_a_broken_channel_begin_again_from_what_is_confirmed() {
        let mut p = pipelined(4);
        p.sent(Index(8), 10, T0);
        p.retry(Monotonic(9), Duration::MAX, Duration::from_nanos(10));
        assert_eq!(p.next(), Index(9));
        p.retry(Monotonic(10), Duration::MAX, Duration::from_nanos(10));
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(5)));
        p.channel_down();
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait);
        p.channel_up();
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(5)));
        p.channel_down();
        p.confirm(Index(4), T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Entries { budget: 100 }, "who answers is not down");
    }

    #[test]
    fn who_lacks_what_is_gone_is_probed_at_the_base_now_and_then() {
        let (base, ms) = (Index(10), Duration::from_nanos(10));
        let mut p = Progress::new(LAST, T0, None);
        p.probed(T0);
        p.refuse(Index(20), None, base, T0);
        assert_eq!(
            (p.turn(LAST, BOUNDS), p.next(), p.needs_removed_entries()),
            (NextSend::Wait, Index(11), true)
        );
        p.retry(Monotonic(9), ms, ms);
        p.refuse(Index(20), Some(Index(3)), base, T0);
        assert_eq!(p.turn(LAST, BOUNDS), NextSend::Wait, "an answer that came twice");
        p.retry(Monotonic(10), ms, ms);
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(11)));
        p.probed(Monotonic(10));
        p.refuse(Index(10), Some(Index(3)), base, Monotonic(10));
        assert_eq!((p.turn(LAST, BOUNDS), p.needs_removed_entries()), (NextSend::Wait, true));
        p.retry(Monotonic(20), ms, ms);
        p.probed(Monotonic(20));
        p.confirm(Index(12), Monotonic(20));
        assert_eq!((p.next(), p.needs_removed_entries()), (Index(13), false), "a snapshot has brought it on");
    }

    #[test]
    fn a_base_that_rises_over_a_peer_stops_it() {
        let mut p = pipelined(4);
        p.clamp_next_above(Index(4), T0);
        assert_eq!(
            (p.next(), p.needs_removed_entries()),
            (Index(5), false),
            "the base itself can be compared with"
        );
        p.clamp_next_above(Index(5), T0);
        assert_eq!((p.turn(LAST, BOUNDS), p.needs_removed_entries()), (NextSend::Wait, true));
        p.channel_down();
        p.channel_up();
        assert_eq!((p.turn(LAST, BOUNDS), p.next()), (NextSend::Probe, Index(6)));
        assert!(p.needs_removed_entries());
    }
}
