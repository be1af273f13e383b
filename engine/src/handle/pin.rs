//! Pins: holds on a node's log, for readers that need many calls, such as a long scan or a backup.
//!
//! While a pin holds, the low-water mark does not rise above it, so the entries from there on can be read on
//! this node. A pin is taken on any thread without asking the shard. One lock decides the order: the pin is
//! either below entries that were already given up, and is refused, or the shard sees it before it gives up
//! more.
//!
//! A pin is bounded in bytes and in the time since it last moved, so a forgotten pin cannot fill the disk
//! (R21). It does not change the log start that the replicas agreed on: reads below that are refused, pinned
//! or not (R22). It ends with the process.

use crate::request::RequestError;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tidelog_types::{Index, Monotonic};

/// Most pins of a partition at a time.
const PINS_MAX: usize = 64;
/// In place of an index: its owner let go.
const LET_GO: u64 = u64::MAX;
/// In place of an index: it held more, or for longer, than it may.
const EXPIRED: u64 = u64::MAX - 1;

/// The purpose of a pin, which [`PartitionStatus::low_water_held_by`](crate::PartitionStatus) names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum PinFor {
    /// Somebody reads on and on.
    Reader,
    /// A backup.
    Backup,
    /// A state machine that was detached and may be attached again. If the log begins anew behind another
    /// replica's snapshot, such a pin moves to the entry behind the snapshot.
    StateMachine,
}

/// A hold on a partition's log on this node, from [`crate::Partition::pin`]; dropping it lets go.
#[derive(Debug)]
#[must_use = "dropping it lets go of the log"]
pub struct Pin {
    at: Arc<AtomicU64>,
}

impl Pin {
    /// The first index that it holds; none if it held more bytes, or stood still for longer, than it may
    /// (`retention.pin_bytes`, `retention.pin_age`): what it was for may be gone.
    pub fn first(&self) -> Option<Index> {
        Some(self.at.load(Ordering::Acquire)).filter(|at| *at < EXPIRED).map(Index)
    }

    /// Entries below `first` are not needed any more. False if it does not hold any
    /// more. A pin never goes back.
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
    /// Entries below were given up.
    floor: Index,
    held: Vec<Held>,
}

#[derive(Debug)]
struct Held {
    at: Arc<AtomicU64>,
    purpose: PinFor,
    /// Where the shard saw it last, and since when.
    seen: Option<(u64, Monotonic)>,
}

impl Inner {
    /// None if there are too many.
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

    /// Takes one.
    pub(crate) fn take(&self, first: Index, purpose: PinFor) -> Result<Pin, RequestError> {
        let mut inner = self.lock();
        if first < inner.floor {
            return Err(RequestError::Truncated { first: inner.floor });
        }
        inner.hold(first, purpose).ok_or_else(|| RequestError::busy(Duration::from_secs(1)))
    }

    /// Takes one for a state machine that is detached. The shard knows that its log has `first`. It may have given
    /// that entry up all the same: in an earlier replica, or by a step that was lost when the log failed.
    pub(crate) fn take_for_machine(&self, first: Index) -> Option<Pin> {
        self.lock().hold(first, PinFor::StateMachine)
    }

    /// The lowest one, and what it is for.
    pub(crate) fn first(&self) -> Option<(Index, PinFor)> {
        let inner = self.lock();
        let each = inner.held.iter().map(|held| (held.at.load(Ordering::Acquire), held.purpose));
        each.filter(|(at, _)| *at < EXPIRED).map(|(at, purpose)| (Index(at), purpose)).min()
    }

    /// Moves those of state machines up to `low_water`, the first entry of the log. Whether there are any.
    pub(crate) fn carry_machines(&self, low_water: Index) -> bool {
        let inner = self.lock();
        let machines = inner.held.iter().filter(|held| held.purpose == PinFor::StateMachine);
        // An ended pin is above every index, and stays ended.
        machines.filter(|held| held.at.fetch_max(low_water.0, Ordering::AcqRel) < EXPIRED).count() > 0
    }

    /// Gives up everything below `first`, pinned or not, and returns how many pins end by that. If a `snapshot`
    /// replaces these entries, the pins of state machines stay: see [`Self::carry_machines`].
    pub(crate) fn begin_at(&self, first: Index, snapshot: bool) -> usize {
        let mut inner = self.lock();
        inner.floor = inner.floor.max(first);
        let end = |at: u64| (at < first.0).then_some(EXPIRED);
        let others = inner.held.iter().filter(|held| !snapshot || held.purpose != PinFor::StateMachine);
        others.filter(|held| held.at.fetch_update(Ordering::AcqRel, Ordering::Acquire, end).is_ok()).count()
    }

    /// Ends those that stand still for longer than `age`, or hold what `too_much` says.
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
            // If it moved in this very moment it is looked at again.
            let ended = held.at.compare_exchange(at, EXPIRED, Ordering::AcqRel, Ordering::Acquire).is_ok();
            expired += usize::from(ended);
            !ended
        });
        expired
    }

    /// Gives up everything below `first`, as far as nobody has pinned it meanwhile. Returns how far.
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
