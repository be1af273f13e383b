//! The kernel's counters of a block device. They include the work of other processes.

use tidelog_io::Device;

/// The work of a device, since its start or in a span.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskUse {
    /// Completed writes.
    pub writes: u64,
    /// Their bytes.
    pub bytes_written: u64,
    /// The bytes of the completed reads.
    pub bytes_read: u64,
    /// Flushes of the device's cache.
    pub flushes: u64,
    /// The time with a request in flight. The kernel samples it at its ticks.
    pub busy_ms: u64,
}

impl DiskUse {
    pub(crate) fn of(device: &Device) -> Option<DiskUse> {
        DiskUse::parse(&std::fs::read_to_string(format!("/sys/class/block/{}/stat", device.name)).ok()?)
    }

    /// Parses a `stat` file, as Linux's `Documentation/block/stat.rst` describes it.
    fn parse(text: &str) -> Option<DiskUse> {
        const SECTOR_BYTES: u64 = 512; // the file's unit, whatever the device's sector size
        let field = |at: usize| text.split_whitespace().nth(at)?.parse::<u64>().ok();
        let bytes = |at| field(at)?.checked_mul(SECTOR_BYTES);
        Some(DiskUse {
            writes: field(4)?,
            bytes_written: bytes(6)?,
            bytes_read: bytes(2)?,
            flushes: field(15)?,
            busy_ms: field(9)?,
        })
    }

    /// Applies `each` to every pair of counters.
    pub(crate) fn combine(self, other: DiskUse, each: fn(u64, u64) -> u64) -> DiskUse {
        DiskUse {
            writes: each(self.writes, other.writes),
            bytes_written: each(self.bytes_written, other.bytes_written),
            bytes_read: each(self.bytes_read, other.bytes_read),
            flushes: each(self.flushes, other.flushes),
            busy_ms: each(self.busy_ms, other.busy_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counters_come_from_their_columns() {
        let parsed =
            DiskUse { writes: 5, bytes_written: 7 * 512, bytes_read: 3 * 512, flushes: 16, busy_ms: 10 };
        assert_eq!(DiskUse::parse("  1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17\n"), Some(parsed));
        assert_eq!(DiskUse::parse("1 2"), None);
    }
}
