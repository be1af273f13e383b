//! Pins: holds on a node's log, for readers that need many calls, such as a long scan or a backup.
//!
//! While a pin is active, the low-water mark does not rise above it, so the entries from there on can be read on this
//! node. A pin is taken on any thread without asking the shard. One lock decides the order: either the pinned entries
//! were already released and the pin is refused, or the shard sees the pin before it releases more.
//!
//! A pin is bounded in bytes and in the time since it last moved, so a forgotten pin cannot fill the disk
//! (R21). It does not change the log start that the replicas agreed on: reads below that are refused, pinned
//! or not (R22). It ends with the process.

use crate::request::RequestError;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_types::{Index, Monotonic};

/// The maximum number of pins of a partition.
const PINS_MAX: usize = 64;
/// Sentinel index of a pin that its owner dropped.
const LET_GO: u64 = u64::MAX;
/// Sentinel index of a pin that exceeded its byte or age limit.
const EXPIRED: u64 = u64::MAX - 1;

/// The purpose of a pin, which [`PartitionStatus::low_water_held_by`](crate::PartitionStatus) names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum PinFor {
    /// A long-running reader.
    Reader,
    /// A backup.
    Backup,
    /// A state machine that was detached and may be attached again. If the log is replaced by another replica's
    /// snapshot, such a pin moves to the first entry after the snapshot.
    StateMachine,
}

/// A hold on a partition's log on this node, from [`crate::Partition::pin`]. Dropping it releases the hold.
#[derive(Debug)]
#[must_use = "dropping it lets go of the log"]
pub struct Pin {
    at: Arc<AtomicU64>,
}

impl Pin {
    /// Returns the first pinned index. Returns `None` if the pin exceeded `retention.pin_bytes`, or did not move for
    /// `retention.pin_age`. Its entries may then be gone.
    pub fn first(&self) -> Option<Index> {
        Some(self.at.load(Ordering::Acquire)).filter(|at| *at < EXPIRED).map(Index)
    }

    /// Releases the entries below `first`. A pin never moves back. Returns `false` if the pin has expired.
    pub fn advance(&self, first: Index) -> bool {
        let to = |at: u64| (at < EXPIRED).then(|| at.max(first.0.min(EXPIRED - 1)));
        self.at.fetch_update(Ordering::AcqRel, Ordering::Acquire, to).is_ok()
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.at.store(LET_GO, Ordering::Release);
    }
}

/// All pins of one partition: shared by its handles and its shard.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Entries below this index were released.
    floor: Index,
    held: Vec<Held>,
}

#[derive(Debug)]
struct Held {
    at: Arc<AtomicU64>,
    purpose: PinFor,
    /// The index at which the shard last saw the pin, and when it first saw it there.
    seen: Option<(u64, Monotonic)>,
}

impl Inner {
    /// Adds a pin. Returns `None` if there are too many.
    fn hold(&mut self, first: Index, purpose: PinFor) -> Option<Pin> {
        self.held.retain(|held| held.at.load(Ordering::Acquire) < EXPIRED);
        if self.held.len() >= PINS_MAX {
            return None;
        }
        let at = Arc::new(AtomicU64::new(first.0));
        self.held.push(Held { at: Arc::clone(&at), purpose, seen: None });
        Some(Pin { at })
    }
}

impl Pins {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a pin, unless `first` was already released.
    pub(crate) fn take(&self, first: Index, purpose: PinFor) -> Result<Pin, RequestError> {
        let mut inner = self.lock();
        if first < inner.floor {
            return Err(RequestError::Truncated { first: inner.floor });
        }
        inner.hold(first, purpose).ok_or_else(|| RequestError::busy(Duration::from_secs(1)))
    }

    /// Takes a pin for a detached state machine, ignoring the floor. The shard knows that its log has `first`, although
    /// that entry may have been released by an earlier replica, or by a step that was lost when the WAL failed.
    pub(crate) fn take_for_machine(&self, first: Index) -> Option<Pin> {
        self.lock().hold(first, PinFor::StateMachine)
    }

    /// Returns the lowest pin and its purpose.
    pub(crate) fn first(&self) -> Option<(Index, PinFor)> {
        let inner = self.lock();
        let each = inner.held.iter().map(|held| (held.at.load(Ordering::Acquire), held.purpose));
        each.filter(|(at, _)| *at < EXPIRED).map(|(at, purpose)| (Index(at), purpose)).min()
    }

    /// Raises the pins of state machines to `low_water`, the first entry of the log. Returns whether there are any.
    pub(crate) fn carry_machines(&self, low_water: Index) -> bool {
        let inner = self.lock();
        let machines = inner.held.iter().filter(|held| held.purpose == PinFor::StateMachine);
        // An ended pin is above every index, and stays ended.
        machines.filter(|held| held.at.fetch_max(low_water.0, Ordering::AcqRel) < EXPIRED).count() > 0
    }

    /// Releases everything below `first`, pinned or not, and returns the number of pins that this ends. If a `snapshot`
    /// replaces these entries, the pins of state machines stay: see [`Self::carry_machines`].
    pub(crate) fn begin_at(&self, first: Index, snapshot: bool) -> usize {
        let mut inner = self.lock();
        inner.floor = inner.floor.max(first);
        let end = |at: u64| (at < first.0).then_some(EXPIRED);
        let others = inner.held.iter().filter(|held| !snapshot || held.purpose != PinFor::StateMachine);
        others.filter(|held| held.at.fetch_update(Ordering::AcqRel, Ordering::Acquire, end).is_ok()).count()
    }

    /// Ends the pins that have not moved for longer than `age`, or for which `too_much` is true. Returns their number.
    pub(crate) fn expire(&self, now: Monotonic, age: Duration, too_much: impl Fn(Index) -> bool) -> usize {
        let mut inner = self.lock();
        let before = inner.held.len();
        if before == 0 {
            return 0;
        }
        let mut expired = 0;
        inner.held.retain_mut(|held| {
            let at = held.at.load(Ordering::Acquire);
            if at >= EXPIRED {
                return false;
            }
            let since = held.seen.filter(|(seen, _)| *seen == at).map_or(now, |(_, since)| since);
            held.seen = Some((at, since));
            if now.since(since) <= age && !too_much(Index(at)) {
                return true;
            }
            // A pin that has just moved is kept and checked again later.
            let ended = held.at.compare_exchange(at, EXPIRED, Ordering::AcqRel, Ordering::Acquire).is_ok();
            expired += usize::from(ended);
            !ended
        });
        expired
    }

    /// Releases the entries below `first`, up to the lowest pin. Returns the index below which they are released.
    pub(crate) fn give_up(&self, first: Index) -> Index {
        let mut inner = self.lock();
        let pinned = inner.held.iter().map(|held| held.at.load(Ordering::Acquire)).filter(|at| *at < EXPIRED);
        let first = pinned.min().map_or(first, |at| first.min(Index(at)));
        inner.floor = inner.floor.max(first);
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Monotonic {
        Monotonic::default().after(Duration::from_secs(seconds))
    }

    #[test]
    fn the_lowest_holds_and_a_dropped_one_lets_go() {
        let pins = Pins::default();
        assert_eq!(pins.first(), None);
        let reader = pins.take(Index(5), PinFor::Reader).unwrap();
        let backup = pins.take(Index(3), PinFor::Backup).unwrap();
        assert_eq!(pins.first(), Some((Index(3), PinFor::Backup)));
        assert_eq!(pins.give_up(Index(10)), Index(3));
        assert!(backup.advance(Index(8)));
        assert!(backup.advance(Index(2)), "a pin never goes back");
        assert_eq!((backup.first(), pins.first()), (Some(Index(8)), Some((Index(5), PinFor::Reader))));
        drop(reader);
        assert_eq!(pins.give_up(Index(10)), Index(8));
        drop(backup);
        assert_eq!((pins.first(), pins.give_up(Index(10))), (None, Index(10)));
        let gone = pins.take(Index(9), PinFor::Reader).unwrap_err();
        assert_eq!(gone, RequestError::Truncated { first: Index(10) });
        assert!(pins.take(Index(10), PinFor::Reader).is_ok());
    }

    #[test]
    fn one_that_stands_still_or_holds_too_much_ends() {
        let pins = Pins::default();
        let (still, moving) = (pins.take(Index(1), PinFor::Reader), pins.take(Index(2), PinFor::Backup));
        let (still, moving) = (still.unwrap(), moving.unwrap());
        assert_eq!(pins.expire(at(1), 10 * SECOND, |_| false), 0);
        assert!(moving.advance(Index(3)));
        assert_eq!(pins.expire(at(8), 10 * SECOND, |_| false), 0);
        assert_eq!(pins.expire(at(12), 10 * SECOND, |_| false), 1, "eleven seconds at one place");
        assert_eq!((still.first(), still.advance(Index(9))), (None, false));
        assert_eq!(moving.first(), Some(Index(3)));
        assert_eq!(pins.expire(at(12), 10 * SECOND, |first| first < Index(4)), 1);
        assert_eq!((moving.first(), pins.first()), (None, None));
    }

    #[test]
    fn only_that_of_a_state_machine_outlasts_a_snapshot_and_none_a_base() {
        let pins = Pins::default();
        let held = [(3, PinFor::StateMachine), (4, PinFor::Reader), (10, PinFor::Backup)]
            .map(|(first, purpose)| pins.take(Index(first), purpose).unwrap());
        let firsts = || held.each_ref().map(|pin| pin.first().map(|first| first.0));
        assert_eq!((pins.begin_at(Index(10), true), firsts()), (1, [Some(3), None, Some(10)]));
        assert!(pins.take(Index(9), PinFor::Reader).is_err());
        assert_eq!((pins.carry_machines(Index(10)), firsts()), (true, [Some(10), None, Some(10)]));
        assert_eq!((pins.begin_at(Index(20), false), firsts()), (2, [None; 3]));
        assert_eq!((pins.carry_machines(Index(20)), firsts()), (false, [None; 3]));
    }

    #[test]
    fn there_are_only_so_many() {
        let pins = Pins::default();
        let held: Vec<_> = (0..PINS_MAX).map(|_| pins.take(Index(1), PinFor::Reader).unwrap()).collect();
        let refused = pins.take(Index(1), PinFor::Reader).unwrap_err();
        assert!(matches!(refused, RequestError::Busy { .. }));
        drop(held);
        assert!(pins.take(Index(1), PinFor::Reader).is_ok());
    }
}
