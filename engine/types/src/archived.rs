//! The types of tiered storage, which `docs/internals/design/tiering.md` explains.
//!
//! The records from a log's start up to its *local start* are in a bucket, and no longer in the WAL.

use crate::{CarriedSet, Offset, OffsetAndEpoch, RecordMs, ReplicatedMs};
use serde::{Deserialize, Serialize};

/// The records of a partition that are in the bucket. They begin at the start of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Archived {
    /// The local start: the offset of the first record that is read from the WAL.
    pub end: Offset,
    /// An estimate of the records' size in bytes, as they were stored in the WAL.
    pub bytes: u64,
    /// The time at which the last of the records was appended.
    pub newest: ReplicatedMs,
    /// An upper bound on the timestamps that Kafka consumers see in the records.
    pub record_time: RecordMs,
}

impl Archived {
    /// Returns what remains when the log's start moves from `old_start` to `start`. The records are assumed to be
    /// equally large.
    pub fn remainder(self, old_start: Offset, start: Offset) -> Option<Archived> {
        let count_from = |offset: Offset| u128::from(self.end.0.saturating_sub(offset.0));
        let bytes =
            (u128::from(self.bytes) * count_from(start.max(old_start))).checked_div(count_from(old_start))?;
        (start < self.end).then_some(Archived { bytes: u64::try_from(bytes).ok()?, ..self })
    }

    /// Encodes the value as four words, as the disk and wire formats store it.
    pub fn to_words(self) -> [u64; 4] {
        [self.end.0, self.bytes, self.newest.0, self.record_time.0]
    }

    /// The inverse of [`Self::to_words`]. Returns `None` if there are no records.
    pub fn from_words([end, bytes, newest, record_time]: [u64; 4]) -> Option<Archived> {
        let (newest, record_time) = (ReplicatedMs(newest), RecordMs(record_time));
        (end > 0).then_some(Archived { end: Offset(end), bytes, newest, record_time })
    }
}

/// Where the first records of a log are, if their data entries have been released.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Prefix {
    /// All records that readers see are in data entries.
    #[default]
    None,
    /// The log is compacted, and these entries hold the records up to the end of the set.
    Carried(CarriedSet),
    /// The log is tiered, and these records are in the bucket.
    Archived(Archived),
}

impl Prefix {
    /// The carried set, if that is the prefix.
    #[inline]
    pub const fn carried(self) -> Option<CarriedSet> {
        if let Prefix::Carried(set) = self { Some(set) } else { None }
    }

    /// The archived records, if they are the prefix.
    #[inline]
    pub const fn archived(self) -> Option<Archived> {
        if let Prefix::Archived(archived) = self { Some(archived) } else { None }
    }

    /// Encodes the prefix as five words. The first word of a carried set is never 0.
    pub(crate) fn to_words(self) -> [u64; 5] {
        match self {
            Prefix::None => [0; 5],
            Prefix::Carried(set) => set.to_words(),
            Prefix::Archived(archived) => {
                let [end, bytes, newest, record_time] = archived.to_words();
                [0, end, bytes, newest, record_time]
            }
        }
    }

    /// The inverse of [`Self::to_words`].
    pub(crate) fn from_words(words: [u64; 5]) -> Option<Prefix> {
        match words {
            [0, 0, 0, 0, 0] => Some(Prefix::None),
            [0, archived @ ..] => Archived::from_words(archived).map(Prefix::Archived),
            _ => CarriedSet::from_words(words).map(Prefix::Carried),
        }
    }
}

/// The request to release records that have been uploaded and verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Offload {
    /// The first uploaded record, with the recovery epoch in which all of them were read.
    pub from: OffsetAndEpoch,
    /// The archived records, including the new ones.
    pub archived: Archived,
    /// The version of the log's settings that the upload has followed.
    pub settings_version: u64,
}

/// The request to remove archived records because the log's retention requires it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expire {
    /// The new start of the log, at or below the local start.
    pub before: OffsetAndEpoch,
    /// The time at which the last record before the new start was appended.
    pub newest: ReplicatedMs,
    /// The size of the archived records that remain.
    pub remaining_bytes: u64,
    /// The version of the log's settings that the request follows.
    pub settings_version: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remainder_shrinks_with_the_start_and_ends_at_the_local_start() {
        let archived = Archived { end: Offset(30), bytes: 2000, ..Archived::default() };
        let bytes_from = |start| archived.remainder(Offset(10), Offset(start)).map(|rest| rest.bytes);
        assert_eq!([5, 10, 25, 30, 31].map(bytes_from), [Some(2000), Some(2000), Some(500), None, None]);
        let prefix = Prefix::Archived(archived);
        assert_eq!(Prefix::from_words(prefix.to_words()), Some(prefix));
        assert_eq!(Prefix::from_words([0, 0, 1, 0, 0]), None);
    }
}
