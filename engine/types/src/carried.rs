//! The entries with which a log is compacted by key. `docs/internals/design/compaction.md` explains the design.
//!
//! A *compaction cycle* appends copies of the records that survive it, in *carried entries*. A log start then makes
//! these entries the log's *carried set*, which replaces all records below its end.

use crate::record::Extension;
use crate::{Index, Offset, OffsetAndEpoch, Offsets, RecordMs, ReplicatedMs};
use core::num::NonZeroU64;
use serde::{Deserialize, Serialize};

/// The content of an entry of the kind [`Carried`](crate::RecordKind::Carried), apart from its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Carried {
    /// The offsets that the entry covers. Its payload has the surviving records among them.
    pub offsets: Offsets,
    /// The cycle that wrote the entry, as of this entry.
    pub cycle: Cycle,
    /// No record in this entry, or in an earlier entry of the cycle, was appended after this time. In the last entry of
    /// a cycle, that also holds for the records that were dropped.
    pub newest: ReplicatedMs,
    /// The length of the Kafka batch with which the payload begins, or 0 if the payload is a single native record.
    pub batch_bytes: u32,
    /// The highest timestamp of the entry's records. The leader sets it when it admits the entry.
    pub record_time: RecordMs,
}

/// The number of low bits that `batch_bytes` takes in the word which it shares with `record_time`.
const BATCH_BYTES_BITS: u32 = 22;
/// This value of `record_time`, which lies in the year 2109, also stands for all higher ones.
const RECORD_TIME_MAX: u64 = u64::MAX >> BATCH_BYTES_BITS;

const _: () = assert!(crate::limits::PAYLOAD_BYTES_MAX < 1 << BATCH_BYTES_BITS);

/// What another leader needs to know to continue a cycle. Every carried entry has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cycle {
    /// The random number that identifies the cycle.
    pub number: u64,
    /// The offset at which the cycle's set will end. It is 0 in an entry from a backup of version 0.3.
    pub end: Offset,
    /// The time since which the oldest tombstone in the cycle's entries so far has been carried, or 0 if there is none.
    /// It may be [`Cycle::WHEN_ENDED`].
    pub oldest_tombstone: ReplicatedMs,
}

impl Cycle {
    /// Stands for the time at which a cycle ends, which is not known yet when its entries are written.
    pub const WHEN_ENDED: ReplicatedMs = ReplicatedMs(u64::MAX);
}

impl Carried {
    /// The most offsets that one entry covers. A Kafka batch has 31 bits for the distance between two offsets.
    pub const OFFSETS_MAX: u64 = 1 << 30;

    /// Returns the entry with the `record_time` of its payload.
    #[must_use]
    pub fn with_record_time_of(self, payload: &[u8]) -> Carried {
        let record_time = match self.batch_bytes {
            0 => RecordMs(self.newest.0),
            _ => RecordMs::of_kafka_batch(payload, self.newest),
        };
        Carried { record_time: Carried::stored_time(record_time.0), ..self }
    }

    fn stored_time(ms: u64) -> RecordMs {
        if ms < RECORD_TIME_MAX { RecordMs(ms) } else { RecordMs::UNKNOWN }
    }

    pub(crate) fn extension(self) -> Extension {
        let Carried { offsets, cycle, newest, batch_bytes, record_time } = self;
        let Cycle { number, end, oldest_tombstone } = cycle;
        Extension([
            offsets.start.0,
            offsets.end.0,
            number,
            newest.0,
            record_time.0.min(RECORD_TIME_MAX) << BATCH_BYTES_BITS | u64::from(batch_bytes),
            end.0,
            oldest_tombstone.0,
        ])
    }

    /// The inverse of `extension`. Returns `None` if the words are invalid.
    pub(crate) fn decode(extension: &Extension) -> Option<Carried> {
        let [start, end, number, newest, time_and_length, cycle_end, oldest_tombstone] = extension.0;
        let cycle =
            Cycle { number, end: Offset(cycle_end), oldest_tombstone: ReplicatedMs(oldest_tombstone) };
        let offsets = Offsets { start: Offset(start), end: Offset(end) };
        let batch_bytes = (time_and_length % (1 << BATCH_BYTES_BITS)) as u32;
        let record_time = Carried::stored_time(time_and_length >> BATCH_BYTES_BITS);
        let offsets_max = if batch_bytes == 0 { 1 } else { Carried::OFFSETS_MAX };
        let carried = Carried { offsets, cycle, newest: ReplicatedMs(newest), batch_bytes, record_time };
        (1..=offsets_max).contains(&offsets.len()).then_some(carried)
    }
}

/// The carried entries that hold a log's records from its start offset up to `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CarriedSet {
    /// The first of the entries. Entries of other kinds may lie between them.
    pub first: Index,
    /// The last of the entries. It identifies the set, because a trim does not change it.
    pub last: Index,
    /// The first offset that the set does not cover.
    pub end: Offset,
    /// The stored size of the entries.
    pub bytes: NonZeroU64,
    /// The time since which the set's oldest tombstone has been carried, or 0 if there is none.
    pub oldest_tombstone: ReplicatedMs,
}

impl CarriedSet {
    /// Encodes the set as five words, as the disk and wire formats store it.
    pub fn to_words(self) -> [u64; 5] {
        [self.first.0, self.last.0, self.end.0, self.bytes.get(), self.oldest_tombstone.0]
    }

    /// The inverse of [`Self::to_words`]. Returns `None` if the words are invalid.
    pub fn from_words([first, last, end, bytes, oldest_tombstone]: [u64; 5]) -> Option<CarriedSet> {
        (1..=last).contains(&first).then_some(CarriedSet {
            first: Index(first),
            last: Index(last),
            end: Offset(end),
            bytes: NonZeroU64::new(bytes)?,
            oldest_tombstone: ReplicatedMs(oldest_tombstone),
        })
    }
}

/// The state of a partition's compaction, as its leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CompactionState {
    /// The entries that hold the log's first records.
    pub set: Option<CarriedSet>,
    /// The time at which the set's cycle ended.
    pub compacted_at: ReplicatedMs,
    /// The last entry of a cycle that has begun and can still end. No other cycle may begin meanwhile.
    pub open: Option<Carried>,
    /// The stored size of that cycle's entries, or 0.
    pub open_bytes: u64,
    /// The lowest offset at which a new cycle may end. A cycle that reaches it releases all earlier carried entries.
    pub end_min: Offset,
}

/// The request that ends a cycle, and makes its carried entries the log's set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Compaction {
    /// The number in the cycle's carried entries.
    pub cycle: u64,
    /// The start offset of a log that is being restored. Any other log keeps its start offset.
    pub start: Offset,
    /// The end of the new set.
    pub end: OffsetAndEpoch,
    /// The [last entry](CarriedSet::last) of the set that the cycle has read, or 0 if there was none.
    pub replaces: Index,
    /// The version of the log's settings that the cycle has followed. A log that is being restored ignores it.
    pub settings_version: u64,
    /// See [`CarriedSet::oldest_tombstone`].
    pub oldest_tombstone: ReplicatedMs,
}
