//! [`Clock`]: time, timers and random numbers for the API's handles, from the operating system or from a simulator.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;
use tidelog_types::Monotonic;

/// The source of time and of random numbers. The default clock uses the operating system, and runs a timer thread only
/// while a timer is set.
#[derive(Clone, Debug, Default)]
pub struct Clock(Arc<ClockState>);

#[derive(Debug, Default)]
struct ClockState {
    /// The time of a manual clock, or `None` if the clock uses the operating system.
    manual: Option<ManualTime>,
    timers: Mutex<Timers>,
    /// Notifies the timer thread when a timer is set or cancelled.
    timers_changed: Condvar,
}

#[derive(Debug)]
struct ManualTime {
    now: AtomicU64,
    seed: u64,
    /// The number of ids that `unique_id` has returned.
    id_count: AtomicU64,
}

#[derive(Debug, Default)]
struct Timers {
    /// The waker of each timer, by deadline and timer id. The id distinguishes timers with the same deadline.
    pending: BTreeMap<(Monotonic, u64), Waker>,
    last_id: u64,
    /// Whether the timer thread is running.
    has_thread: bool,
}

/// A timer that is set. Dropping it cancels it.
#[derive(Debug)]
pub(crate) struct Timer {
    clock: Clock,
    deadline: Monotonic,
    id: u64,
}

impl Clock {
    /// Creates a clock that moves only through [`Self::advance`], and whose random numbers are derived from `seed`.
    pub fn manual(now: Monotonic, seed: u64) -> Clock {
        let manual = ManualTime { now: AtomicU64::new(now.0), seed, id_count: AtomicU64::new(0) };
        Clock(Arc::new(ClockState { manual: Some(manual), ..ClockState::default() }))
    }

    /// The current time.
    pub fn now(&self) -> Monotonic {
        match &self.0.manual {
            None => tidelog_io::monotonic(),
            Some(manual) => Monotonic(manual.now.load(Ordering::Relaxed)),
        }
    }

    /// Returns a random 128-bit id, which is unique across all processes. A manual clock combines its seed with a
    /// counter instead.
    pub fn unique_id(&self) -> u128 {
        let (high, low) = match &self.0.manual {
            None => (tidelog_io::random(), tidelog_io::random()),
            Some(manual) => (manual.seed, manual.id_count.fetch_add(1, Ordering::Relaxed)),
        };
        u128::from(high) << 64 | u128::from(low)
    }

    /// Advances a manual clock to `now`, and fires the timers that are due. Returns the deadline of the next timer.
    pub fn advance(&self, now: Monotonic) -> Option<Monotonic> {
        if let Some(manual) = &self.0.manual {
            manual.now.fetch_max(now.0, Ordering::Relaxed);
        }
        // A waker may set a timer, so the lock is not held while it runs.
        while let Some(waker) = self.pop_expired_timer() {
            waker.wake();
        }
        self.next_timer()
    }

    /// The deadline of the next timer.
    pub fn next_timer(&self) -> Option<Monotonic> {
        self.timers().pending.first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Wakes `waker` at `deadline`.
    pub(crate) fn wake_at(&self, deadline: Monotonic, waker: Waker) -> Timer {
        let mut timers = self.timers();
        timers.last_id += 1;
        let id = timers.last_id;
        timers.pending.insert((deadline, id), waker);
        if timers.has_thread {
            self.0.timers_changed.notify_one();
        } else if self.0.manual.is_none() {
            let clock = self.clone();
            // If no thread can be started, the next timer tries again.
            let builder = std::thread::Builder::new().name("tidelog-timers".into());
            timers.has_thread = builder.spawn(move || clock.run_timer_thread()).is_ok();
        }
        Timer { clock: self.clone(), deadline, id }
    }

    /// Waits for the given duration.
    pub async fn sleep(&self, duration: Duration) {
        let deadline = self.now().after(duration);
        let mut timer = None;
        std::future::poll_fn(|cx| {
            if self.now() >= deadline {
                return Poll::Ready(());
            }
            timer = Some(self.wake_at(deadline, cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    fn timers(&self) -> MutexGuard<'_, Timers> {
        self.0.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the earliest timer if its deadline has passed, and returns its waker.
    fn pop_expired_timer(&self) -> Option<Waker> {
        let now = self.now();
        let has_expired = |&(deadline, _): &(Monotonic, u64)| deadline <= now;
        self.timers()
            .pending
            .first_entry()
            .filter(|timer| has_expired(timer.key()))
            .map(|timer| timer.remove())
    }

    /// Fires timers until none is set.
    fn run_timer_thread(&self) {
        loop {
            self.advance(self.now());
            let mut timers = self.timers();
            let Some((&(deadline, _), _)) = timers.pending.first_key_value() else {
                timers.has_thread = false;
                return;
            };
            drop(self.0.timers_changed.wait_timeout(timers, deadline.since(self.now())));
        }
    }
}

impl Timer {
    pub(crate) fn deadline(&self) -> Monotonic {
        self.deadline
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let waker = self.clock.timers().pending.remove(&(self.deadline, self.id));
        if waker.is_some() {
            self.clock.0.timers_changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pending;

    #[test]
    fn sleep_completes_on_system_clock() {
        let clock = Clock::default();
        // The timer thread exits whenever no timer is set, so the later sleeps may have to start it again.
        for _ in 0..3 {
            let task_clock = clock.clone();
            let deadline = clock.now().after(Duration::from_millis(1));
            let sleep = async move {
                task_clock.sleep(Duration::from_millis(1)).await;
                Ok(())
            };
            assert_eq!(Pending::from_future(sleep).wait(), Ok(()));
            assert!(clock.now() >= deadline);
        }
    }

    #[test]
    fn manual_clock_reports_next_timer_and_skips_dropped_timer() {
        let seed = 1;
        let clock = Clock::manual(Monotonic(0), seed);
        let [_first, second, _third] =
            [5, 7, 9].map(|deadline| clock.wake_at(Monotonic(deadline), Waker::noop().clone()));
        assert_eq!(clock.advance(Monotonic(4)), Some(Monotonic(5)));
        drop(second);
        assert_eq!(clock.advance(Monotonic(5)), Some(Monotonic(9)));
    }
}
