//! Chooses the ranges of offsets that a stream reads ahead, without I/O.
//!
//! A reader does not know how many records fit into a page, so it estimates that from the pages before. A wrong
//! estimate costs only time, because a page that ends early leaves a gap, which the next range fills.
//!
//! A node never splits an entry, so two ranges that meet inside an entry both receive all of it. That is negligible for
//! small entries, but would halve the throughput for large batches. Large entries are therefore read in two steps.
//! Every other range is requested first. Its response shows where its entries begin and end, and the gaps between such
//! responses are then requested exactly.

use tidelog_protocol::Records;
use tidelog_types::record::records_in_buffers;
use tidelog_types::{Offset, Offsets};

/// A range that has been requested.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// The requested offsets, or those of the response's entries once it has arrived.
    pub(super) offsets: Offsets,
    pub(super) has_arrived: bool,
}

/// The sizes of the records and entries in recent pages. Each page has twice the weight of the page before it.
#[derive(Debug, Default)]
pub(super) struct EntrySizes {
    bytes: u64,
    /// The number of records in `bytes`, in units of `1 / RECORD_SCALE`, so that halving it loses no precision.
    scaled_records: u64,
    /// The most records in one entry.
    entry_records_max: u64,
}

const RECORD_SCALE: u64 = 256;

impl EntrySizes {
    /// Learns from a page. Returns the offsets of its entries, or `None` if it has none that can be decoded.
    pub(super) fn learn(&mut self, page: &Records) -> Option<Offsets> {
        let mut extent = None::<Offsets>;
        let mut bytes = 0;
        let mut entry_records_max = 0;
        for entry in records_in_buffers(&page.records) {
            let (header, ..) = entry.ok()?;
            let offsets = header.covered_offsets();
            extent.get_or_insert(offsets).end = offsets.end;
            bytes += header.record_bytes() as u64;
            entry_records_max = offsets.len().max(entry_records_max);
        }
        let extent = extent.filter(|extent| extent.start < extent.end)?;
        self.bytes = self.bytes / 2 + bytes;
        self.scaled_records =
            (self.scaled_records / 2).saturating_add(extent.len().saturating_mul(RECORD_SCALE));
        self.entry_records_max = entry_records_max.max(self.entry_records_max / 2);
        Some(extent)
    }

    /// The estimated size of a record with its share of the entry's header, at least 1.
    pub(super) fn record_bytes(&self) -> u64 {
        (self.bytes * RECORD_SCALE).div_ceil(self.scaled_records.max(1)).max(1)
    }
}

/// Decides which ranges to request next, for one position of the stream and one size of its window.
#[derive(Debug)]
pub(super) struct Plan {
    /// The offsets from the stream's position to the end of the records that are known to be committed.
    remaining: Offsets,
    /// The number of records in a range.
    range_records: u64,
    /// The distance from the stream's position within which ranges may begin.
    reach: u64,
    /// Whether a range may begin or end inside an entry, next to another range.
    may_split_entries: bool,
}

impl Plan {
    /// Plans to keep `window_bytes` in flight, in at most `pages_max` pages of `page_bytes`. `held_records` is the
    /// number of records that have arrived, but cannot be returned until an earlier range arrives.
    pub(super) fn new(
        remaining: Offsets,
        held_records: u64,
        sizes: &EntrySizes,
        window_bytes: u64,
        page_bytes: u64,
        pages_max: u64,
    ) -> Plan {
        let record_bytes = sizes.record_bytes();
        // A quarter of the page is left for records that are larger than expected.
        let range_records = (page_bytes * 3 / 4 / record_bytes).max(sizes.entry_records_max).max(1);
        let may_split_entries = sizes.entry_records_max <= 1 + range_records / 16;
        // Held records are no longer in flight, so without further requests the link would be idle while a gap is
        // filled. If large entries are read in two steps, only half of the ranges are in flight at any time, so the
        // reach is doubled.
        let extra_bytes =
            if may_split_entries { held_records.saturating_mul(record_bytes) } else { window_bytes };
        let reach_bytes = window_bytes.saturating_add(extra_bytes);
        let reach = reach_bytes
            .min(pages_max * page_bytes)
            .div_ceil(record_bytes)
            .min(pages_max * range_records)
            .max(1);
        Plan { remaining, range_records, reach, may_split_entries }
    }

    /// Whether a range is so far ahead that the stream will not need it for a long time. That happens if it was
    /// requested with a very wrong estimate of the record size.
    pub(super) fn is_far_off(&self, claim: Claim) -> bool {
        claim.offsets.start > after(self.remaining.start, 2 * self.reach)
    }

    /// Returns the first range that should be requested now, with its index among `claims`, which are in order.
    pub(super) fn next_range(&self, claims: impl Iterator<Item = Claim>) -> Option<(usize, Offsets)> {
        let end = Claim { offsets: Offsets::new(self.remaining.end, 0), has_arrived: true };
        let mut gap_start = self.remaining.start;
        let mut is_start_known = true;
        for (index, claim) in claims.chain([end]).enumerate() {
            let gap = Offsets { start: gap_start, end: claim.offsets.start.min(self.remaining.end) };
            // The stream is waiting for the range at its position, so that range is requested in any case.
            let is_end_known = claim.has_arrived || gap.start == self.remaining.start;
            if let Some(range) = self.range_in(gap, is_start_known, is_end_known) {
                return (range.start < after(self.remaining.start, self.reach)).then_some((index, range));
            }
            (gap_start, is_start_known) = (gap_start.max(claim.offsets.end), claim.has_arrived);
        }
        None
    }

    /// Chooses a range in a gap, given which ends of the gap are known to lie between two entries.
    fn range_in(&self, gap: Offsets, is_start_known: bool, is_end_known: bool) -> Option<Offsets> {
        let ranges_after = |count: u64| after(gap.start, count * self.range_records);
        if gap.start >= gap.end {
            None
        } else if self.may_split_entries {
            Some(Offsets { start: gap.start, end: ranges_after(1).min(gap.end) })
        } else if is_start_known && ranges_after(2) < gap.end {
            Some(Offsets { start: gap.start, end: ranges_after(1) })
        } else if is_start_known && is_end_known {
            Some(gap)
        } else if ranges_after(2) < gap.end && (is_end_known || ranges_after(3) <= gap.end) {
            Some(Offsets { start: ranges_after(1), end: ranges_after(2) })
        } else {
            None
        }
    }
}

fn after(offset: Offset, records: u64) -> Offset {
    Offset(offset.0.saturating_add(records))
}
