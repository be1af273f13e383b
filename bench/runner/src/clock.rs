//! The clocks used for measurements. Each call reads the real time.
//!
//! This is the only module of the crate that reads clocks. Elsewhere in Tidelog, time comes from the I/O interface and
//! is constant within an event-loop iteration, so that simulations are deterministic. A benchmark, however, measures
//! real time, its threads have no I/O interface of their own, and its clock must be independent of the system under
//! test.

use core::time::Duration;
use nix::time::{ClockId, clock_gettime};

/// An instant on the monotonic clock, in nanoseconds. It is only meaningful within this process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Moment(u64);

impl Moment {
    /// Adds `duration`, saturating.
    #[must_use]
    pub fn after(self, duration: Duration) -> Moment {
        self.after_nanos(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Adds `nanos` nanoseconds, saturating.
    #[must_use]
    pub const fn after_nanos(self, nanos: u64) -> Moment {
        Moment(self.0.saturating_add(nanos))
    }

    /// Nanoseconds from `earlier` to this moment; zero if `earlier` is later.
    pub const fn nanos_since(self, earlier: Moment) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Time from `earlier` to this moment; zero if `earlier` is later.
    pub const fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.nanos_since(earlier))
    }
}

/// Returns the current moment.
pub fn now() -> Moment {
    Moment(read_nanos(ClockId::CLOCK_MONOTONIC))
}

/// Blocks this thread for `duration`, even if the thread is unparked in the meantime.
pub(crate) fn sleep(duration: Duration) {
    let end = now().after(duration);
    while now() < end {
        std::thread::park_timeout(end.since(now()));
    }
}

/// Returns the wall-clock time since the Unix epoch.
pub fn wall() -> Duration {
    Duration::from_nanos(read_nanos(ClockId::CLOCK_REALTIME))
}

/// Returns the CPU time that this process has used, including all its threads and the kernel workers that run on its
/// behalf.
pub fn process_cpu() -> Duration {
    Duration::from_nanos(read_nanos(ClockId::CLOCK_PROCESS_CPUTIME_ID))
}

/// Returns the CPU time that this thread has used.
pub fn thread_cpu() -> Duration {
    Duration::from_nanos(read_nanos(ClockId::CLOCK_THREAD_CPUTIME_ID))
}

fn read_nanos(clock: ClockId) -> u64 {
    let time = clock_gettime(clock).expect("every Linux kernel provides these clocks");
    let unsigned = |value: i64| u64::try_from(value).unwrap_or(0);
    unsigned(time.tv_sec()).saturating_mul(1_000_000_000).saturating_add(unsigned(time.tv_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_ordered_and_differences_saturate() {
        let first = now();
        let later = first.after(Duration::from_micros(3));
        assert!(later > first && now() >= first);
        assert_eq!(later.nanos_since(first), 3_000);
        assert_eq!(first.since(later), Duration::ZERO);
        assert_eq!(first.after(Duration::MAX), Moment(u64::MAX));
    }

    #[test]
    fn thread_cpu_time_does_not_exceed_process_cpu_time() {
        let thread_time = thread_cpu();
        // The wall clock only has to be plausible: 1,500,000,000 s after the epoch is in 2017.
        assert!(thread_time <= process_cpu() && wall() > Duration::from_secs(1_500_000_000));
    }
}
