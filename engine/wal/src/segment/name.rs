//! The names and LSN ranges of the files in a WAL directory.
//!
//! A single LSN identifies any byte of any file. Segments use the lowest range of LSNs, their summaries the next one,
//! and sorted segments the highest. These files are named after their *base*, the LSN of their first byte. A spare has
//! no LSN yet, so it is named after a counter.

use super::end_mark::EndMark;
use tidelog_types::Lsn;

/// The directory for copies of suspect batches, which may be either torn writes or corrupt.
pub(crate) const QUARANTINE_DIR: &str = "quarantine";

/// The distance from a segment's base LSN to that of its summary.
const SUMMARIES_START: u64 = 1 << 61;
/// The base LSN of the first sorted segment.
pub(crate) const SORTED_START: Lsn = Lsn(1 << 62);

/// Whether `lsn` lies in a sorted segment.
#[inline]
pub(crate) const fn is_sorted(lsn: Lsn) -> bool {
    lsn.0 >= SORTED_START.0
}

/// The base LSN of the summary file of the segment at `base`.
pub(crate) const fn summary_of(base: Lsn) -> Lsn {
    Lsn(base.0 | SUMMARIES_START)
}

/// The base LSN of the segment that the summary at `base` describes, or `base` itself for any other file.
pub(crate) const fn segment_of(base: Lsn) -> Lsn {
    if is_sorted(base) { base } else { Lsn(base.0 & !SUMMARIES_START) }
}

/// The kind of file that a name denotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalFileName {
    /// A segment, with its base LSN.
    Segment(Lsn),
    /// The summary of the segment with this base LSN.
    Summary(Lsn),
    /// A sorted segment, with its base LSN.
    Sorted(Lsn),
    /// A finished spare, with its number.
    Spare(u64),
    /// The record of where the WAL ended at a clean close.
    EndMark(EndMark),
    /// A file whose preparation did not finish. It holds nothing of value.
    Unfinished,
    /// Any other file.
    Other,
}

/// The file name of the segment, summary or sorted segment whose base LSN is `base`.
pub(crate) fn file(base: Lsn) -> String {
    let extension = match () {
        () if is_sorted(base) => "sorted",
        () if segment_of(base) != base => "summary",
        () => "wal",
    };
    format!("{:016x}.{extension}", segment_of(base).0)
}

/// The file name of a finished spare.
pub(crate) fn spare(number: u64) -> String {
    format!("free-{number}.wal")
}

/// The temporary name of a spare while it is being allocated or filled with zeros.
pub(crate) fn filling(number: u64) -> String {
    format!("free-{number}.tmp")
}

/// The temporary name of the file at `base` while it is being written or, for a segment, while its header is.
pub(crate) fn unfinished(base: Lsn) -> String {
    format!("{:016x}.tmp", base.0)
}

/// Parses a file name.
pub(crate) fn parse(name: &str) -> WalFileName {
    let Some((stem, extension)) = name.split_once('.') else {
        return EndMark::parse(name).map_or(WalFileName::Other, WalFileName::EndMark);
    };
    let number = stem.strip_prefix("free-").and_then(|n| n.parse::<u64>().ok());
    let base = u64::from_str_radix(stem, 16).ok().filter(|base| format!("{base:016x}") == stem).map(Lsn);
    match (extension, number, base) {
        ("wal", Some(number), _) => WalFileName::Spare(number),
        ("wal", _, Some(base)) if file(base) == name => WalFileName::Segment(base),
        ("summary", _, Some(base)) if file(summary_of(base)) == name => WalFileName::Summary(base),
        ("sorted", _, Some(base)) if is_sorted(base) && base.0 >> 63 == 0 => WalFileName::Sorted(base),
        ("tmp", Some(_), _) | ("tmp", _, Some(_)) => WalFileName::Unfinished,
        _ => WalFileName::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_and_unknown_names_are_ignored() {
        assert_eq!(parse(&file(Lsn(0xabc000))), WalFileName::Segment(Lsn(0xabc000)));
        assert_eq!(parse(&file(summary_of(Lsn(0xabc000)))), WalFileName::Summary(Lsn(0xabc000)));
        assert_eq!(parse(&file(SORTED_START)), WalFileName::Sorted(SORTED_START));
        assert_eq!(parse(&spare(12)), WalFileName::Spare(12));
        assert_eq!(parse(&filling(12)), WalFileName::Unfinished);
        assert_eq!(parse(&unfinished(Lsn(4096))), WalFileName::Unfinished);
        for other in ["LOCK", "quarantine", "ABCDEF0123456789.wal", "1.wal", "free-.wal", "x.tmp", ""] {
            assert_eq!(parse(other), WalFileName::Other, "{other}");
        }
    }
}
