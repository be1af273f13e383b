//! Removal of old entries: when a snapshot is due, and how far the low-water mark may rise.
//!
//! The mark may rise over entries that a durable snapshot covers or that lie below the committed log start.
//! Some of these are still held for a while: for the state machine, for reads in progress, for pins, and for
//! replicas that are behind. Pins and replicas hold entries only up to a bound in bytes and time, so a
//! replica that never returns cannot fill the disk; it needs a snapshot then. Readers see the log start at
//! once, even if entries below it are still held.
//!
//! When the disk has little space, entries held for other replicas are released. A follower does not know whether any
//! peer is behind, so it releases them as soon as space is short. Entries that a peer is known to need are released on
//! a full disk, once the peer has confirmed nothing for [`PATIENCE`].

use super::log_writes::Source;
use super::{Beginning, Begun, Context, PartitionReplica};
use crate::mailbox::pin::PinFor;
use crate::model::keep::HeldBy;
use std::time::Duration;
use tidelog_consensus::Replica;
use tidelog_types::{Clock, Index, Monotonic, Position};
use tidelog_wal::Wal;

/// The interval between two checks of a log's age and size. It is `RETAIN_SOON` once `RETAIN_BYTES` have been appended
/// since the last check, so that segments are not freed in bursts.
const RETAIN_EVERY: Duration = Duration::from_secs(1);
const RETAIN_SOON: Duration = Duration::from_millis(250);
const RETAIN_BYTES: u64 = 4 << 20;
/// The interval between two rises of the low-water mark that stop short of all removable entries.
const RAISE_EVERY: Duration = Duration::from_secs(1);

/// Longest time for which a log on a full disk waits for a replica that is behind and does not move.
const PATIENCE: Duration = Duration::from_secs(10);

/// The interval between two checks while there are removable entries.
const UPKEEP_EVERY: Duration = Duration::from_millis(100);

/// The times at which the periodic tasks last ran.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Done {
    /// The last check for entries to apply or to remove.
    pub(super) upkeep: Monotonic,
    snapshot: Monotonic,
    retain: Monotonic,
    /// The last entry of the log at the time `retain`.
    retained: Index,
    raise: Monotonic,
    shortage: Shortage,
}

/// The lack of disk space as of the last check.
#[derive(Clone, Copy, Debug, Default)]
struct Shortage {
    /// There is less space than the next segments take.
    short: bool,
    /// The time since which the WAL has been full and no follower has confirmed anything new.
    full: Option<Monotonic>,
    /// Sum of the indexes that followers had confirmed.
    confirmed: u64,
}

impl Shortage {
    fn look(&mut self, wal: &Wal, replica: &Replica, now: Monotonic) {
        let confirmed = replica.followers().fold(0, |sum: u64, peer| sum.wrapping_add(peer.matched.0));
        if std::mem::replace(&mut self.confirmed, confirmed) != confirmed {
            self.full = None;
        }
        self.short = wal.is_short_of_space();
        self.full = wal.is_full().then(|| self.full.unwrap_or(now));
    }

    /// Whether a full disk no longer waits for a peer that last moved at `moved`. A peer that is
    /// up but refuses entries seems to move each time they are sent again, so the time without
    /// any progress counts as well.
    fn outlasts(&self, moved: Monotonic, now: Monotonic) -> bool {
        self.full.is_some_and(|since| now.since(moved.min(since)) >= PATIENCE)
    }
}

impl Done {
    /// Returns the initial state at `now`.
    pub(super) fn since(now: Monotonic) -> Done {
        Done { snapshot: now, ..Done::default() }
    }
}

impl PartitionReplica {
    /// The time of the next check for retention or for the state machine, even if nothing else happens. Most replicas
    /// need none.
    pub(super) fn upkeep_deadline(&self) -> Option<Monotonic> {
        let soon = self.done.upkeep.after(UPKEEP_EVERY);
        let low_water = self.replica.marks().low_water;
        if self.may_go() > low_water {
            return Some(soon);
        }
        let Some(machine) = &self.machine else {
            let expires =
                self.keep.retention.is_bounded() && self.replica.is_leader() && self.replica.may_expire();
            return expires.then(|| self.done.retain.after(self.retain_every()).max(soon));
        };
        if machine.applied < self.replica.applicable_behind(machine.applied) {
            return Some(soon);
        }
        // The state machine's own durable index must be polled, and a periodic snapshot is due at its time.
        let lets_go = self.keep.retention.is_bounded() || self.replica.log_start() > low_water;
        let interval =
            self.keep.snapshot_interval.filter(|_| machine.applied > self.replica.snapshot().index);
        [
            lets_go.then(|| self.done.upkeep.after(RAISE_EVERY)),
            interval.map(|max| self.done.snapshot.after(max)),
        ]
        .into_iter()
        .flatten()
        .min()
        .map(|at| at.max(soon))
    }

    /// First index that readers may see.
    pub(super) fn first_readable(&self) -> Index {
        self.replica.log_start().max(self.replica.marks().low_water)
    }

    /// Whether a snapshot is due, by bytes or by time.
    pub(crate) fn wants_snapshot(&self, now: Monotonic) -> bool {
        let Some(machine) = &self.machine else { return false };
        let news = machine.applied > self.replica.snapshot().index;
        // A snapshot replaces damaged entries that are applied and that no replica has.
        if self.is_damaged() && self.hopeless().is_some_and(|lost| lost.last <= machine.applied) {
            return news;
        }
        let old = self.keep.snapshot_interval.is_some_and(|max| now.since(self.done.snapshot) >= max);
        news && (machine.bytes >= self.keep.snapshot_every || old)
    }

    /// Begins a snapshot of what is applied now.
    pub(crate) fn begin_snapshot(&mut self, now: Monotonic) -> Beginning {
        let Some(machine) = &self.machine else { return Beginning::Never };
        let (covered, last) = (machine.applied, self.replica.snapshot());
        let applicable = self.replica.applicable_behind(covered);
        if covered <= last.index {
            return Beginning::Same(last);
        }
        // A state machine from before the WAL was reopened may be ahead of the mark for a moment. Also, the current
        // snapshot stays while a peer fetches it.
        let fetched = self.is_fetched(now) || self.lacks_snapshot().is_some();
        if covered > applicable || fetched || self.replica.is_marking() {
            return Beginning::Later;
        }
        let Some(base) = self.replica.snapshot_meta_at(covered) else { return Beginning::Later };
        let Some(machine) = &mut self.machine else { return Beginning::Never };
        match machine.view() {
            Ok(view) => {
                machine.bytes = 0;
                self.done.snapshot = now;
                Beginning::From(Begun { covered: base.position(), base: base.encode(), view })
            }
            Err(error) => Beginning::Failed(format!("the state machine gives none: {error}")),
        }
    }

    /// Writes the mark of a snapshot whose file is durable and verified. Returns `false` if the snapshot is obsolete.
    pub(crate) fn snapshot_taken(&mut self, cx: &mut Context<'_>, covered: Position) -> bool {
        if !self.replica.takes_snapshot(covered) {
            return false;
        }
        self.replica.snapshot_taken(covered, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
        true
    }

    /// Proposes a later log start if the log is too old or too long, and releases entries that are no longer needed.
    pub(crate) fn shorten(&mut self, cx: &mut Context<'_>) {
        let (now, retention) = (cx.clock.now, self.keep.retention);
        self.done.shortage.look(cx.wal, &self.replica, now);
        self.forget_fetchers(now);
        if retention.is_bounded()
            && self.replica.is_leader()
            && now.since(self.done.retain) >= self.retain_every()
            && self.unwritten.is_empty()
            // A full disk is no reason to wait: this is what makes room.
            && (cx.wal.room() > 0 || cx.wal.is_full())
        {
            (self.done.retain, self.done.retained) = (now, self.replica.marks().last);
            if let Some(entry) = self.replica.retain(cx.clock, retention, &mut cx.scratch.effects) {
                tracing::info!(partition = %self.id, first = ?entry.log_start, "a later log start is proposed");
                self.settle(cx, Source::None);
            }
        }
        if self.replica.is_raising() {
            return;
        }
        let low = self.replica.marks().low_water;
        let may = self.may_go();
        if may <= low {
            return;
        }
        let expired = self
            .marks
            .pins
            .expire(now, self.keep.pin_age, |at| self.replica.bytes_from(at) > self.keep.pin_bytes);
        if expired > 0 {
            tracing::warn!(partition = %self.id, expired, "pins held more of the log, or for a longer time, than retention.pin_bytes and retention.pin_age allow: they were released");
        }
        let reader = cx.reads.first_for_clients(self.id);
        let (needed, _) = self.needed(cx.clock, reader);
        let first = needed.max(self.given_up(may, reader));
        let whole = first == may;
        if first > low && (whole || now.since(self.done.raise) >= RAISE_EVERY) {
            self.done.raise = now;
            let first = self.marks.pins.give_up(first);
            if first <= low {
                return; // a pin was just taken
            }
            self.replica.raise_low_water(first, &mut cx.scratch.effects);
            self.settle(cx, Source::None);
        }
    }

    /// Whether the disk had little space at the last check.
    pub(super) fn is_short_of_space(&self) -> bool {
        self.done.shortage.short
    }

    fn retain_every(&self) -> Duration {
        let come = self.replica.bytes_from(self.done.retained.next());
        if come >= RETAIN_BYTES { RETAIN_SOON } else { RETAIN_EVERY }
    }

    /// Returns the first entry after damaged entries that may be removed and that no replica has any more. They are
    /// removed with everything before them, since no replica could catch up across them from this log anyway.
    fn given_up(&self, may: Index, reader: Option<Index>) -> Index {
        let Some(lost) = self.hopeless().filter(|lost| lost.first < may && self.replica.knows(lost.first))
        else {
            return Index::ZERO;
        };
        let unknown = self.replica.unknown_from(lost.first).unwrap_or(may);
        // A plain log applies nothing and skips removed entries. A state machine needs each entry that it has not
        // applied.
        let applied = if self.machine.is_some() { self.marks().applied.next() } else { may };
        lost.last.next().min(may).min(unknown).min(applied).min(reader.unwrap_or(applied))
    }

    /// Returns the index below which the durable snapshot or the committed log start allows entries to be removed.
    fn may_go(&self) -> Index {
        self.may_go_with(self.replica.log_start())
    }

    /// Returns the index below which entries could be removed if the log start were `log_start`.
    pub(super) fn may_go_with(&self, log_start: Index) -> Index {
        let snapshot = self.replica.snapshot().index.next();
        match &self.machine {
            // After a restart, the state machine needs the entries after the snapshot or after its own durable index.
            Some(machine) => {
                let has = machine.durable().next().max(snapshot);
                snapshot.max(log_start.min(has))
            }
            None => snapshot.max(log_start),
        }
    }

    /// Returns the first index that is needed here, and why. `reader` is the first index of a read in progress.
    pub(crate) fn needed(&self, clock: Clock, reader: Option<Index>) -> (Index, HeldBy) {
        let may = self.may_go();
        let mut first = match self.replica.snapshot().index.next() {
            _ if may <= Index(1) => (may, HeldBy::Nothing),
            covered if covered >= may => (may, HeldBy::Snapshot),
            _ => (may, HeldBy::LogStart),
        };
        let mut hold = |at: Index, by: HeldBy| {
            if at < first.0 {
                first = (at, by);
            }
        };
        hold(self.marks().applied.next(), HeldBy::Apply);
        if let Some(at) = reader {
            hold(at, HeldBy::Reader);
        }
        if let Some((at, purpose)) = self.marks.pins.first() {
            hold(
                at,
                match purpose {
                    PinFor::Reader => HeldBy::Reader,
                    PinFor::Backup => HeldBy::Backup,
                    PinFor::StateMachine => HeldBy::Detached,
                },
            );
        }
        if self.is_alone() {
            return first;
        }
        // If an entry with an unknown effect were removed, the effect would never be known, and this replica could not
        // lead again, even after a restart.
        let kept = self.replica.marks().low_water.max(Index(1));
        // Entries that no replica has are skipped; later ones may still be repaired.
        let hopeless = self.hopeless().filter(|lost| self.replica.unknown_from(kept) == Some(lost.first));
        let kept = hopeless.map_or(kept, |lost| lost.last.next());
        if let Some(at) = self.replica.unknown_from(kept) {
            hold(at, HeldBy::Repair);
        }
        self.hold_for_peers(clock.now, &mut hold);
        first
    }

    /// Calls `hold` with the entries that peers need or may need, as far as the settings and the disk allow.
    fn hold_for_peers(&self, now: Monotonic, hold: &mut impl FnMut(Index, HeldBy)) {
        let (keep, shortage) = (&self.keep, self.done.shortage);
        // A peer that asks again and again is not waited for longer than others are.
        if !shortage.outlasts(now, now) {
            self.kept_for_fetchers(now).for_each(|(peer, next)| hold(next, HeldBy::Follower(peer)));
            for (peer, at) in self.lacking(now) {
                if self.replica.bytes_from(at) <= keep.follower_bytes {
                    hold(at, HeldBy::Follower(peer));
                }
            }
        }
        let unknown = || {
            let young = self.replica.first_younger_than(keep.follower_age);
            self.replica.first_within_bytes(keep.follower_bytes).max(young)
        };
        if !self.replica.is_leader() {
            if !shortage.short {
                hold(unknown(), HeldBy::Followers);
            }
            return;
        }
        for peer in self.replica.followers().filter(|peer| !peer.needs_snapshot) {
            let next = peer.matched.next();
            if peer.matched == Index::ZERO {
                // The peer has confirmed nothing yet.
                if !shortage.short || now.since(peer.moved) < PATIENCE {
                    hold(unknown(), HeldBy::Follower(peer.node));
                }
            } else if now.since(peer.moved) <= keep.follower_age
                && self.replica.bytes_from(next) <= keep.follower_bytes
                && !shortage.outlasts(peer.moved, now)
            {
                hold(next, HeldBy::Follower(peer.node));
            }
        }
    }
}
