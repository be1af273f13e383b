//! Chooses the length of new segments.
//!
//! Most allowances of a WAL are counted in segments: the spares, the reserve, and the garbage that may stay. A busy WAL
//! needs long segments, because each new segment costs a few fsyncs, whereas a light one should take little space. So
//! the length follows the *demand*, which is the larger of the live bytes and the bytes of the last minute's records.
//!
//! A change affects only the files that are created afterwards. Existing segments are used as they are, and are then
//! deleted instead of recycled.

use crate::options::Options;
use core::time::Duration;
use tidelog_types::Monotonic;
use tidelog_types::limits::PAGE_BYTES;

/// The time for which records count towards the demand.
const RECENT_FOR: Duration = Duration::from_secs(60);
/// The length doubles when the demand would fill this many segments.
const GROW_AT_SEGMENTS: u64 = 8;
/// The length is halved while the demand would fill fewer segments than this.
const SHRINK_BELOW_SEGMENTS: u64 = 2;

/// The limits of the segment length, and the rate of writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSizing {
    bytes_min: u64,
    bytes_max: u64,
    /// The bytes of records that were written in about [`RECENT_FOR`] before `rolled_at`.
    recent_bytes: u64,
    rolled_at: Monotonic,
    /// The time at which the length was last decided.
    decided_at: Monotonic,
}

impl SegmentSizing {
    pub(crate) const fn new(options: &Options, now: Monotonic) -> SegmentSizing {
        let bytes_max = options.segment_bytes;
        let bytes_min = if options.starts_small {
            Options::segment_bytes_min(options.batch_bytes_max)
        } else {
            bytes_max
        };
        SegmentSizing { bytes_min, bytes_max, recent_bytes: 0, rolled_at: now, decided_at: now }
    }

    /// Returns the permitted length that is closest to `bytes`.
    pub(crate) fn clamp(&self, bytes: u64) -> u64 {
        bytes.next_multiple_of(PAGE_BYTES as u64).clamp(self.bytes_min, self.bytes_max)
    }

    /// Whether a WAL whose new segments are `segment_bytes` long has too little demand for anything but the shortest.
    pub(crate) const fn is_light(&self, segment_bytes: u64) -> bool {
        segment_bytes == self.bytes_min && self.bytes_min < self.bytes_max
    }

    /// Records that the WAL has filled a segment with `record_bytes` of records.
    pub(crate) fn record_roll(&mut self, record_bytes: u64, now: Monotonic) {
        let elapsed = now.since(self.rolled_at);
        self.recent_bytes =
            self.recent_bytes_at(now) + share(record_bytes, RECENT_FOR, RECENT_FOR.max(elapsed));
        self.rolled_at = now;
    }

    fn recent_bytes_at(&self, now: Monotonic) -> u64 {
        share(self.recent_bytes, RECENT_FOR.saturating_sub(now.since(self.rolled_at)), RECENT_FOR)
    }

    /// The time at which the length must be decided again. After a burst, the next roll may be far away.
    pub(crate) fn review_at(&self, segment_bytes: u64) -> Option<Monotonic> {
        (segment_bytes > self.bytes_min).then(|| self.decided_at.after(RECENT_FOR))
    }

    /// Decides the length that should follow `segment_bytes`. It grows only if `free_bytes` have room for as many of
    /// the longer segments as the demand may fill.
    pub(crate) fn next_length(
        &mut self,
        segment_bytes: u64,
        live_bytes: u64,
        free_bytes: u64,
        now: Monotonic,
    ) -> u64 {
        self.decided_at = now;
        let demand_bytes = live_bytes.max(self.recent_bytes_at(now));
        let longer_bytes = self.clamp(2 * segment_bytes);
        if demand_bytes / segment_bytes >= GROW_AT_SEGMENTS && free_bytes / longer_bytes >= GROW_AT_SEGMENTS {
            return longer_bytes;
        }
        let mut bytes = segment_bytes;
        while bytes > self.bytes_min && demand_bytes / bytes < SHRINK_BELOW_SEGMENTS {
            bytes = self.clamp(bytes / 2);
        }
        bytes
    }
}

/// Returns the share of `bytes` that `part` is of `whole`, which must not be shorter.
fn share(bytes: u64, part: Duration, whole: Duration) -> u64 {
    (u128::from(bytes) * part.as_nanos() / whole.as_nanos()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Incarnation, NodeId, ShardId};

    const MIB: u64 = 1 << 20;

    fn sizing() -> SegmentSizing {
        let defaults = Options::new("/wal", NodeId(1), ShardId(0), Incarnation(1));
        SegmentSizing::new(&Options { starts_small: true, ..defaults }, Monotonic(0))
    }

    /// Returns the length in MiB after records have arrived at `bytes_per_second` for 40 segments.
    fn settled_length(start_bytes: u64, bytes_per_second: u64) -> u64 {
        let mut sizing = sizing();
        let mut segment_bytes = sizing.clamp(start_bytes);
        let mut now = Monotonic(0);
        for _ in 0..40 {
            now = now.after(Duration::from_millis(1000 * segment_bytes / bytes_per_second));
            sizing.record_roll(segment_bytes, now);
            segment_bytes = sizing.next_length(segment_bytes, 0, u64::MAX, now);
        }
        segment_bytes / MIB
    }

    #[test]
    fn length_follows_the_rate_of_writes_in_both_directions() {
        let rates = [100_000, 2 * MIB, 100 * MIB];
        assert_eq!(rates.map(|rate| settled_length(0, rate)), [8, 16, 64]);
        assert_eq!(rates.map(|rate| settled_length(64 * MIB, rate)), [8, 32, 64]);
    }

    #[test]
    fn live_data_lengthens_segments_only_if_the_disk_has_room() {
        let next_length =
            |free_mib| sizing().next_length(16 * MIB, 128 * MIB, free_mib * MIB, Monotonic(0)) / MIB;
        assert_eq!([255, 256].map(next_length), [16, 32]);
    }
}
