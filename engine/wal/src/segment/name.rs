//! Names of files in a WAL directory.

use tidelog_types::Lsn;

/// The directory for copies of suspect batches.
pub(crate) const QUARANTINE: &str = "quarantine";

/// The kind of file that a name denotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalFileName {
    /// A segment, by its base.
    Segment(Lsn),
    /// A finished spare, by its number.
    Spare(u64),
    /// A file whose preparation did not finish. It holds nothing of value.
    Unfinished,
    /// Any other file.
    Other,
}

pub(crate) fn segment(base: Lsn) -> String {
    format!("{:016x}.wal", base.0)
}

pub(crate) fn spare(number: u64) -> String {
    format!("free-{number}.wal")
}

/// A spare that is being filled.
pub(crate) fn filling(number: u64) -> String {
    format!("free-{number}.tmp")
}

/// A segment whose header is being written.
pub(crate) fn heading(base: Lsn) -> String {
    format!("{:016x}.tmp", base.0)
}

/// Parses a file name.
pub(crate) fn parse(name: &str) -> WalFileName {
    let is_base = |stem: &str| stem.len() == 16 && stem.bytes().all(|b| b.is_ascii_hexdigit());
    let number = |stem: &str| stem.strip_prefix("free-").and_then(|n| n.parse::<u64>().ok());
    if let Some(stem) = name.strip_suffix(".wal") {
        if let Some(n) = number(stem) {
            return WalFileName::Spare(n);
        }
        if is_base(stem)
            && let Ok(base) = u64::from_str_radix(stem, 16)
            && segment(Lsn(base)) == name
        {
            return WalFileName::Segment(Lsn(base));
        }
    } else if let Some(stem) = name.strip_suffix(".tmp")
        && (number(stem).is_some() || is_base(stem))
    {
        return WalFileName::Unfinished;
    }
    WalFileName::Other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back_and_others_are_left_alone() {
        assert_eq!(parse(&segment(Lsn(0xabc000))), WalFileName::Segment(Lsn(0xabc000)));
        assert_eq!(parse(&spare(12)), WalFileName::Spare(12));
        assert_eq!(parse(&filling(12)), WalFileName::Unfinished);
        assert_eq!(parse(&heading(Lsn(4096))), WalFileName::Unfinished);
        for other in ["LOCK", "quarantine", "ABCDEF0123456789.wal", "1.wal", "free-.wal", "x.tmp", ""] {
            assert_eq!(parse(other), WalFileName::Other, "{other}");
        }
    }
}
