//! Disk pressure: the policy that decides how much reclaimable data a WAL may keep on its disk.
//!
//! Garbage saves copying, and trimmed entries save a lagging replica a snapshot, so both are worth keeping while the disk
//! has room. Every such allowance is bounded by the free space here, so that it shrinks as the disk fills and is gone
//! before appends are rejected. This type only computes limits; [`super::space`] gathers the facts.

/// The bytes that a pass may copy to free one byte: on a disk with room, and on a full one.
const COPIES_MIN: u64 = 4;
const COPIES_MAX: u64 = 31;
/// When space is short, trimmed entries that are kept for other replicas may take one part in this many of the free space.
const LAG_PART: u64 = 4;

/// How close a disk is to being full. Each level includes the measures of the levels before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PressureLevel {
    Low,
    /// The garbage that builds up under load could make the disk tight, so the reserve is prepared, and passes no longer
    /// wait for young entries to be trimmed.
    Short,
    /// A full set of prepared segments would not fit, so files are reclaimed at once, and only passes that free space run.
    Tight,
    /// No further segment can be created, so any pass that gains a segment is worth its cost.
    Exhausted,
}

/// The pressure on a WAL's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DiskPressure {
    pub(crate) level: PressureLevel,
    /// The free bytes of the file system, or `u64::MAX` before its first report.
    pub(crate) free: u64,
}

impl DiskPressure {
    /// `needed` is the size of a full set of prepared segments, and `growth` the bytes by which the WAL may grow without
    /// keeping more entries.
    #[inline]
    pub(crate) const fn new(free: u64, is_exhausted: bool, needed: u64, growth: u64) -> DiskPressure {
        let level = match () {
            () if is_exhausted => PressureLevel::Exhausted,
            () if free < needed => PressureLevel::Tight,
            () if free < 2 * needed + growth => PressureLevel::Short,
            () => PressureLevel::Low,
        };
        DiskPressure { level, free }
    }

    pub(crate) fn is_short(self) -> bool {
        self.level >= PressureLevel::Short
    }

    #[inline]
    pub(crate) fn is_tight(self) -> bool {
        self.level >= PressureLevel::Tight
    }

    /// The free bytes that the WAL can count on. A quota may exhaust a disk that reports free space.
    fn usable(self) -> u64 {
        if self.level == PressureLevel::Exhausted { 0 } else { self.free }
    }

    /// The garbage that is tolerated beside `live` bytes: a quarter of them plus `slack`, but no more than is still free.
    pub(crate) fn garbage_max(self, live: u64, slack: u64) -> u64 {
        (live / COPIES_MIN + slack).min(self.usable())
    }

    /// The bytes that a pass may copy to free one byte, in a WAL with `live` bytes. It rises as [`Self::garbage_max`]
    /// falls, so that garbage above that limit is reclaimed even if it is spread evenly over all files.
    pub(crate) fn copies_max(self, live: u64) -> u64 {
        live.div_ceil(self.usable().max(1)).clamp(COPIES_MIN, COPIES_MAX)
    }

    /// Whether a pass may have to rewrite files that are over four fifths live.
    pub(crate) fn rewrites_dense_files(self, live: u64, garbage: u64) -> bool {
        garbage > self.usable() && self.copies_max(live) > COPIES_MIN
    }

    /// The bytes of trimmed entries that each of `partitions` may keep for other replicas, or `None` if the disk sets no
    /// limit.
    pub(crate) fn lag_bytes_max(self, partitions: usize) -> Option<u64> {
        self.is_short().then(|| self.usable() / LAG_PART / partitions.max(1) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowances_shrink_with_the_free_space() {
        let limits = |free, is_exhausted| {
            let pressure = DiskPressure::new(free, is_exhausted, 30, 100);
            (pressure.garbage_max(1000, 40), pressure.copies_max(1000), pressure.lag_bytes_max(5))
        };
        assert_eq!(limits(u64::MAX, false), (290, 4, None));
        assert_eq!(limits(200, false), (200, 5, None));
        assert_eq!(limits(100, false), (100, 10, Some(5)));
        assert_eq!(limits(20, false), (20, 31, Some(1)));
        assert_eq!(limits(200, true), (0, 31, Some(0)));
    }
}
