//! Disk pressure: the policy that decides how much reclaimable data a WAL may keep on its disk.
//!
//! Leaving garbage in place avoids copying, and retaining trimmed entries saves a lagging replica from fetching a
//! snapshot, so both are worthwhile while the disk has room. This module bounds every such allowance by the free space,
//! so that it shrinks as the disk fills and reaches zero before appends are rejected. It only computes the limits;
//! [`super::space`] collects the inputs.
//!
//! *Garbage* is the space of dead entries in files that still have live entries. A segment rewrite frees it by copying
//! the live entries elsewhere.

/// The number of bytes that a segment rewrite may copy to free one byte: on a disk with room, and on a full disk.
const COPY_RATIO_MIN: u64 = 4;
const COPY_RATIO_MAX: u64 = 31;
/// When space is short, trimmed entries that are retained for other replicas may use the free space divided by this
/// number.
const LAG_SPACE_DIVISOR: u64 = 4;

/// How close a disk is to being full. Each level includes the measures of the levels before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PressureLevel {
    Low,
    /// The garbage that builds up under load could make the disk tight, so the reserved segments are prepared, and
    /// segment rewrites no longer wait for recent entries to be trimmed.
    Short,
    /// A full set of prepared segments would not fit, so files are reclaimed immediately, and only segment rewrites
    /// that free space run.
    Tight,
    /// No further segment can be created, so any segment rewrite that gains a segment is worth its cost.
    Exhausted,
}

/// The pressure on a WAL's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DiskPressure {
    pub(crate) level: PressureLevel,
    /// The free bytes of the file system, or `u64::MAX` before its first report.
    pub(crate) free_bytes: u64,
}

impl DiskPressure {
    /// `needed_bytes` is the size of a full set of prepared segments, and `growth_bytes` is how much the WAL may grow
    /// without retaining more entries.
    #[inline]
    pub(crate) const fn new(
        free_bytes: u64,
        is_exhausted: bool,
        needed_bytes: u64,
        growth_bytes: u64,
    ) -> DiskPressure {
        let level = match () {
            () if is_exhausted => PressureLevel::Exhausted,
            () if free_bytes < needed_bytes => PressureLevel::Tight,
            () if free_bytes < 2 * needed_bytes + growth_bytes => PressureLevel::Short,
            () => PressureLevel::Low,
        };
        DiskPressure { level, free_bytes }
    }

    pub(crate) fn is_short(self) -> bool {
        self.level >= PressureLevel::Short
    }

    #[inline]
    pub(crate) fn is_tight(self) -> bool {
        self.level >= PressureLevel::Tight
    }

    /// The free bytes that the WAL can count on. A quota may exhaust a disk that reports free space.
    fn usable_bytes(self) -> u64 {
        if self.level == PressureLevel::Exhausted { 0 } else { self.free_bytes }
    }

    /// The bytes of garbage that are tolerated in a WAL with `live_bytes`: a quarter of them plus `slack_bytes`, but no
    /// more than the free space.
    pub(crate) fn garbage_max(self, live_bytes: u64, slack_bytes: u64) -> u64 {
        (live_bytes / COPY_RATIO_MIN + slack_bytes).min(self.usable_bytes())
    }

    /// The number of bytes that a segment rewrite may copy to free one byte, in a WAL with `live_bytes`. It rises as
    /// [`Self::garbage_max`] falls, so that garbage above that limit is reclaimed even if it is spread evenly over all
    /// files.
    pub(crate) fn copy_ratio_max(self, live_bytes: u64) -> u64 {
        live_bytes.div_ceil(self.usable_bytes().max(1)).clamp(COPY_RATIO_MIN, COPY_RATIO_MAX)
    }

    /// Whether files that are more than four fifths live may have to be rewritten.
    pub(crate) fn rewrites_dense_files(self, live_bytes: u64, garbage_bytes: u64) -> bool {
        garbage_bytes > self.usable_bytes() && self.copy_ratio_max(live_bytes) > COPY_RATIO_MIN
    }

    /// The bytes of trimmed entries that each of `partitions` may retain for lagging replicas, or `None` if the disk
    /// sets no limit.
    pub(crate) fn lag_bytes_max(self, partitions: usize) -> Option<u64> {
        self.is_short().then(|| self.usable_bytes() / LAG_SPACE_DIVISOR / partitions.max(1) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowances_shrink_with_free_space() {
        let needed_bytes = 30;
        let growth_bytes = 100;
        let live_bytes = 1000;
        let slack_bytes = 40;
        let partitions = 5;
        // Returns (tolerated garbage, copy ratio, bytes retained per partition for lagging replicas).
        let limits = |free_bytes, is_exhausted| {
            let pressure = DiskPressure::new(free_bytes, is_exhausted, needed_bytes, growth_bytes);
            (
                pressure.garbage_max(live_bytes, slack_bytes),
                pressure.copy_ratio_max(live_bytes),
                pressure.lag_bytes_max(partitions),
            )
        };
        assert_eq!(limits(u64::MAX, false), (290, 4, None));
        assert_eq!(limits(200, false), (200, 5, None));
        assert_eq!(limits(100, false), (100, 10, Some(5)));
        assert_eq!(limits(20, false), (20, 31, Some(1)));
        assert_eq!(limits(200, true), (0, 31, Some(0)));
    }
}
