//! [`Clock`]: time, timers and random numbers for the handles, from the operating system or from a simulator.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;
use tidelog_types::Monotonic;

/// The source of time and of random numbers. The default is the operating system's; it runs a thread only while a
/// timer is set.
#[derive(Clone, Debug, Default)]
pub struct Clock(Arc<ClockState>);

#[derive(Debug, Default)]
struct ClockState {
    driven: Option<ManualTime>,
    timers: Mutex<Timers>,
    changed: Condvar,
}

#[derive(Debug)]
struct ManualTime {
    now: AtomicU64,
    seed: u64,
    drawn: AtomicU64,
}

#[derive(Debug, Default)]
struct Timers {
    set: BTreeMap<(Monotonic, u64), Waker>,
    last: u64,
    has_thread: bool,
}

/// A timer that is set. Dropping it cancels it.
#[derive(Debug)]
pub(crate) struct Timer {
    clock: Clock,
    key: (Monotonic, u64),
}

impl Clock {
    /// A clock that moves only by [`Self::advance`], with numbers that follow from `seed`.
    pub fn driven(now: Monotonic, seed: u64) -> Clock {
        let driven = ManualTime { now: AtomicU64::new(now.0), seed, drawn: AtomicU64::new(0) };
        Clock(Arc::new(ClockState { driven: Some(driven), ..ClockState::default() }))
    }

    /// The current time.
    pub fn now(&self) -> Monotonic {
        match &self.0.driven {
            None => tidelog_io::monotonic(),
            Some(driven) => Monotonic(driven.now.load(Ordering::Relaxed)),
        }
    }

    /// A number that no other program draws.
    pub fn unique(&self) -> u128 {
        let (high, low) = match &self.0.driven {
            None => (tidelog_io::random(), tidelog_io::random()),
            Some(driven) => (driven.seed, driven.drawn.fetch_add(1, Ordering::Relaxed)),
        };
        u128::from(high) << 64 | u128::from(low)
    }

    /// Moves a driven clock on, and fires the timers that are due. Returns the time of the next one.
    pub fn advance(&self, now: Monotonic) -> Option<Monotonic> {
        if let Some(driven) = &self.0.driven {
            driven.now.fetch_max(now.0, Ordering::Relaxed);
        }
        // A waker may set a timer, so the lock is not held while it runs.
        while let Some(waker) = self.take_due() {
            waker.wake();
        }
        self.next_timer()
    }

    /// The time of the next timer.
    pub fn next_timer(&self) -> Option<Monotonic> {
        self.timers().set.first_key_value().map(|((at, _), _)| *at)
    }

    /// Wakes `waker` at the time `at`.
    pub(crate) fn wake_at(&self, at: Monotonic, waker: Waker) -> Timer {
        let mut timers = self.timers();
        timers.last += 1;
        let key = (at, timers.last);
        timers.set.insert(key, waker);
        if timers.has_thread {
            self.0.changed.notify_one();
        } else if self.0.driven.is_none() {
            let clock = self.clone();
            // If no thread can be started, the next timer tries again.
            let thread = std::thread::Builder::new().name("tidelog-timers".into());
            timers.has_thread = thread.spawn(move || clock.run()).is_ok();
        }
        Timer { clock: self.clone(), key }
    }

    /// Waits for this long.
    pub async fn sleep(&self, time: Duration) {
        let (until, mut timer) = (self.now().after(time), None);
        std::future::poll_fn(|cx| {
            if self.now() >= until {
                return Poll::Ready(());
            }
            timer = Some(self.wake_at(until, cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    fn timers(&self) -> MutexGuard<'_, Timers> {
        self.0.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_due(&self) -> Option<Waker> {
        let now = self.now();
        self.timers().set.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }

    /// Fires timers until none is set.
    fn run(&self) {
        loop {
            self.advance(self.now());
            let mut timers = self.timers();
            let Some((&(at, _), _)) = timers.set.first_key_value() else {
                timers.has_thread = false;
                return;
            };
            drop(self.0.changed.wait_timeout(timers, at.since(self.now())));
        }
    }
}

impl Timer {
    pub(crate) fn at(&self) -> Monotonic {
        self.key.0
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let waker = self.clock.timers().set.remove(&self.key);
        if waker.is_some() {
            self.clock.0.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pending;

    #[test]
    fn a_sleep_ends_by_the_systems_clock() {
        let clock = Clock::default();
        for _ in 0..3 {
            let (own, until) = (clock.clone(), clock.now().after(Duration::from_millis(1)));
            let sleep = async move {
                own.sleep(Duration::from_millis(1)).await;
                Ok(())
            };
            assert_eq!(Pending::from_future(sleep).wait(), Ok(()));
            assert!(clock.now() >= until);
        }
    }

    #[test]
    fn a_driven_clock_names_its_next_timer_and_forgets_a_dropped_one() {
        let clock = Clock::driven(Monotonic(0), 1);
        let [_first, second, _third] =
            [5, 7, 9].map(|at| clock.wake_at(Monotonic(at), Waker::noop().clone()));
        assert_eq!(clock.advance(Monotonic(4)), Some(Monotonic(5)));
        drop(second);
        assert_eq!(clock.advance(Monotonic(5)), Some(Monotonic(9)));
    }
}
