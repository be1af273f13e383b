//! Pins: holds on a node's log for state machines that are detached and may come back.
//!
//! While a pin is active, the low-water mark does not rise above it. The shard takes a pin, and the program ends it on
//! any thread by dropping the state machine. A pin is bounded in bytes and in time, so a forgotten one cannot fill the
//! disk (R21). It does not change the log start that the replicas agreed on (R22), and it ends with the process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tidelog_types::{Index, Monotonic};

/// The maximum number of pins of a partition.
const PINS_MAX: usize = 64;

/// A hold on a partition's log on this node. Dropping it releases the hold.
#[derive(Debug)]
pub(crate) struct Pin {
    /// The first pinned index, or 0 once the shard has ended the pin.
    at: Arc<AtomicU64>,
}

impl Pin {
    /// Returns the first pinned index, or `None` if the pin has ended. Its entries may then be gone.
    pub(crate) fn first(&self) -> Option<Index> {
        Some(Index(self.at.load(Ordering::Acquire))).filter(|at| *at > Index::ZERO)
    }
}

/// All pins of one partition. They outlast its replica, because the WAL may be opened again.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    held: Mutex<Vec<Held>>,
}

#[derive(Debug)]
struct Held {
    pin: Weak<AtomicU64>,
    at: Index,
    /// The time since which the pin has kept released entries at this index.
    since: Option<Monotonic>,
}

impl Held {
    fn show(&self, at: Index) {
        self.pin.upgrade().inspect(|pin| pin.store(at.0, Ordering::Release));
    }
}

impl Pins {
    /// Returns the pins that are not dropped.
    fn lock(&self) -> MutexGuard<'_, Vec<Held>> {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.retain(|held| held.pin.strong_count() > 0);
        held
    }

    /// Takes a pin at an entry that the log has. Returns `None` if there are too many.
    pub(crate) fn take(&self, first: Index) -> Option<Pin> {
        let (mut held, pin) = (self.lock(), Pin { at: Arc::new(AtomicU64::new(first.0)) });
        (held.len() < PINS_MAX).then(|| {
            held.push(Held { pin: Arc::downgrade(&pin.at), at: first, since: None });
            pin
        })
    }

    /// Returns the lowest pin.
    pub(crate) fn first(&self) -> Option<Index> {
        self.lock().iter().map(|held| held.at).min()
    }

    /// Raises the pins to `low_water`, the first entry of the log. Returns whether there are any.
    pub(crate) fn carry_machines(&self, low_water: Index) -> bool {
        let mut held = self.lock();
        for held in held.iter_mut().filter(|held| held.at < low_water) {
            (held.at, held.since) = (low_water, None);
            held.show(low_water);
        }
        !held.is_empty()
    }

    /// Ends the pins that have not moved for longer than `age`, or for which `too_much` is true. Returns their number.
    pub(crate) fn expire(&self, now: Monotonic, age: Duration, too_much: impl Fn(Index) -> bool) -> usize {
        let ends = |held: &mut Held| now.since(*held.since.get_or_insert(now)) > age || too_much(held.at);
        self.lock().extract_if(.., ends).inspect(|held| held.show(Index::ZERO)).count()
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
        let (high, low) = (pins.take(Index(5)), pins.take(Index(3)));
        assert_eq!(pins.first(), Some(Index(3)));
        drop(low);
        assert_eq!(pins.first(), Some(Index(5)));
        drop(high);
        assert_eq!(pins.first(), None);
    }

    #[test]
    fn one_that_stands_still_or_holds_too_much_ends() {
        let pins = Pins::default();
        let old = pins.take(Index(1)).unwrap();
        assert_eq!(pins.expire(at(1), 10 * SECOND, |_| false), 0);
        let young = pins.take(Index(3)).unwrap();
        assert_eq!(pins.expire(at(8), 10 * SECOND, |_| false), 0);
        assert_eq!(pins.expire(at(12), 10 * SECOND, |_| false), 1, "eleven seconds at one place");
        assert_eq!((old.first(), young.first()), (None, Some(Index(3))));
        assert_eq!(pins.expire(at(12), 10 * SECOND, |first| first < Index(4)), 1);
        assert_eq!((young.first(), pins.first()), (None, None));
    }

    #[test]
    fn a_pin_moves_behind_the_snapshot_that_replaces_its_entries() {
        let pins = Pins::default();
        let pin = pins.take(Index(3)).unwrap();
        assert_eq!((pins.carry_machines(Index(10)), pin.first()), (true, Some(Index(10))));
        drop(pin);
        assert!(!pins.carry_machines(Index(20)));
    }

    #[test]
    fn there_are_only_so_many() {
        let pins = Pins::default();
        let held: Vec<_> = std::iter::from_fn(|| pins.take(Index(1))).collect();
        assert_eq!(held.len(), PINS_MAX);
        drop(held);
        assert!(pins.take(Index(1)).is_some());
    }
}
