//! [`Clock`]: time, timers and random numbers for the handles, from the operating system or from a simulator.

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
    manual: Option<ManualTime>,
    timers: Mutex<Timers>,
    changed: Condvar,
}

#[derive(Debug)]
struct ManualTime {
    now: AtomicU64,
    seed: u64,
    draw_count: AtomicU64,
}

#[derive(Debug, Default)]
struct Timers {
    pending: BTreeMap<(Monotonic, u64), Waker>,
    last_id: u64,
    has_thread: bool,
}

/// A timer that is set. Dropping it cancels it.
#[derive(Debug)]
pub(crate) struct Timer {
    clock: Clock,
    key: (Monotonic, u64),
}

impl Clock {
    /// Creates a clock that moves only through [`Self::advance`], and whose random numbers are derived from `seed`.
    pub fn manual(now: Monotonic, seed: u64) -> Clock {
        let manual = ManualTime { now: AtomicU64::new(now.0), seed, draw_count: AtomicU64::new(0) };
        Clock(Arc::new(ClockState { manual: Some(manual), ..ClockState::default() }))
    }

    /// The current time.
    pub fn now(&self) -> Monotonic {
        match &self.0.manual {
            None => tidelog_io::monotonic(),
            Some(manual) => Monotonic(manual.now.load(Ordering::Relaxed)),
        }
    }

    /// Returns a random number that is unique across all processes.
    pub fn unique_id(&self) -> u128 {
        let (high, low) = match &self.0.manual {
            None => (tidelog_io::random(), tidelog_io::random()),
            Some(manual) => (manual.seed, manual.draw_count.fetch_add(1, Ordering::Relaxed)),
        };
        u128::from(high) << 64 | u128::from(low)
    }

    /// Advances a manual clock to `now`, and fires the timers that are due. Returns the deadline of the next timer.
    pub fn advance(&self, now: Monotonic) -> Option<Monotonic> {
        if let Some(manual) = &self.0.manual {
            manual.now.fetch_max(now.0, Ordering::Relaxed);
        }
        // A waker may set a timer, so the lock is not held while it runs.
        while let Some(waker) = self.take_due() {
            waker.wake();
        }
        self.next_timer()
    }

    /// The deadline of the next timer.
    pub fn next_timer(&self) -> Option<Monotonic> {
        self.timers().pending.first_key_value().map(|((at, _), _)| *at)
    }

    /// Wakes `waker` at `deadline`.
    pub(crate) fn wake_at(&self, deadline: Monotonic, waker: Waker) -> Timer {
        let mut timers = self.timers();
        timers.last_id += 1;
        let key = (deadline, timers.last_id);
        timers.pending.insert(key, waker);
        if timers.has_thread {
            self.0.changed.notify_one();
        } else if self.0.manual.is_none() {
            let clock = self.clone();
            // If no thread can be started, the next timer tries again.
            let thread = std::thread::Builder::new().name("tidelog-timers".into());
            timers.has_thread = thread.spawn(move || clock.run()).is_ok();
        }
        Timer { clock: self.clone(), key }
    }

    /// Waits for the given duration.
    pub async fn sleep(&self, duration: Duration) {
        let (deadline, mut timer) = (self.now().after(duration), None);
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

    fn take_due(&self) -> Option<Waker> {
        let now = self.now();
        self.timers().pending.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }

    /// Fires timers until none is set.
    fn run(&self) {
        loop {
            self.advance(self.now());
            let mut timers = self.timers();
            let Some((&(at, _), _)) = timers.pending.first_key_value() else {
                timers.has_thread = false;
                return;
            };
            drop(self.0.changed.wait_timeout(timers, at.since(self.now())));
        }
    }
}

impl Timer {
    pub(crate) fn deadline(&self) -> Monotonic {
        self.key.0
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let waker = self.clock.timers().pending.remove(&self.key);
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
    fn sleep_completes_on_system_clock() {
        let clock = Clock::default();
        for _ in 0..3 {
            let (task_clock, deadline) = (clock.clone(), clock.now().after(Duration::from_millis(1)));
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
        let clock = Clock::manual(Monotonic(0), 1);
        let [_first, second, _third] =
            [5, 7, 9].map(|at| clock.wake_at(Monotonic(at), Waker::noop().clone()));
        assert_eq!(clock.advance(Monotonic(4)), Some(Monotonic(5)));
        drop(second);
        assert_eq!(clock.advance(Monotonic(5)), Some(Monotonic(9)));
    }
}
