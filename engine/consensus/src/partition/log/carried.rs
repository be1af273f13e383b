//! The directory of a log's carried entries, which hold the records that have survived compaction.
//!
//! A carried entry takes no offsets, so the WAL cannot find it by the offsets that it covers. The directory lists every
//! carried entry that the log retains, including those of failed and unfinished cycles. A [`CarriedSet`] selects the
//! ones that readers see.
//!
//! An entry is missing here if it was corrupt before this replica read it, until it is repaired. Every result is then
//! either `None`, or errs on the side of retaining records.

use crate::codec::{DecodeError, NumberReader, put_u64};
use core::num::NonZeroU64;
use tidelog_types::memory::LazyBox;
use tidelog_types::{
    Carried, CarriedSet, Control, Cycle, EntryMeta, Index, Offset, Offsets, RecordMs, ReplicatedMs,
};

/// One carried entry. See [`Carried`] for its fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CarriedEntry {
    pub(crate) index: Index,
    pub(crate) offsets: Offsets,
    pub(crate) cycle: Cycle,
    newest: ReplicatedMs,
    record_time: RecordMs,
    bytes: u64,
    /// The end of the log's records when the entry was appended. The entry is released together with those records.
    pub(crate) log_end: Offset,
    /// The stored size of the cycle's entries up to this one. It omits any that were missing when this one was added.
    pub(crate) cycle_bytes: u64,
}

impl CarriedEntry {
    /// Returns the entry's content, except for the length of its batch.
    pub(crate) fn to_carried(self) -> Carried {
        let CarriedEntry { offsets, cycle, newest, record_time, .. } = self;
        Carried { offsets, cycle, newest, batch_bytes: 0, record_time }
    }
}

/// The retained carried entries, in ascending order of index.
#[derive(Clone, Debug, Default)]
pub(crate) struct CarriedDirectory(LazyBox<Vec<CarriedEntry>>);

fn total_bytes<'a>(entries: impl Iterator<Item = &'a CarriedEntry>) -> u64 {
    entries.map(|entry| entry.bytes).fold(0, u64::saturating_add)
}

impl CarriedDirectory {
    /// Records a new or repaired entry, if it is a carried entry that is not recorded yet.
    #[inline(never)]
    pub(crate) fn insert(&mut self, entry: &EntryMeta) {
        let Control::Carried(Carried { offsets, cycle, newest, record_time, .. }) = entry.control else {
            return;
        };
        let index = entry.position.index;
        let bytes = entry.record_bytes.into();
        if let Err(slot) = self.0.binary_search_by_key(&index, |entry| entry.index) {
            let previous = self.0[..slot].last().filter(|previous| previous.cycle.number == cycle.number);
            let cycle_bytes = previous.map_or(0, |previous| previous.cycle_bytes).saturating_add(bytes);
            let log_end = entry.offset;
            self.0.insert(
                slot,
                CarriedEntry { index, offsets, cycle, newest, record_time, bytes, log_end, cycle_bytes },
            );
        }
    }

    /// Removes the entries above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        if let Some(entries) = self.0.allocated_mut() {
            entries.retain(|entry| entry.index <= keep);
        }
    }

    /// Removes the entries below `first`.
    pub(crate) fn drop_below(&mut self, first: Index) {
        if let Some(entries) = self.0.allocated_mut() {
            entries.retain(|entry| entry.index >= first);
            entries.shrink_to_fit();
        }
        self.0.shrink_if(Vec::is_empty);
    }

    pub(crate) fn last(&self) -> Option<&CarriedEntry> {
        self.0.last()
    }

    /// Returns the last entry that precedes all records from `offset` on.
    pub(crate) fn last_before(&self, offset: Offset) -> Option<&CarriedEntry> {
        self.0[..self.0.partition_point(|entry| entry.log_end <= offset)].last()
    }

    fn entries_from(&self, first: Index) -> &[CarriedEntry] {
        &self.0[self.0.partition_point(|entry| entry.index < first)..]
    }

    fn entries_of(&self, set: CarriedSet) -> &[CarriedEntry] {
        let entries = self.entries_from(set.first);
        &entries[..entries.partition_point(|entry| entry.index <= set.last)]
    }

    /// Returns the set that the last entries form, if they belong to one cycle and cover all offsets from `start` on.
    pub(crate) fn newest_set(&self, start: Offset, oldest_tombstone: ReplicatedMs) -> Option<CarriedSet> {
        let last = self.last().filter(|last| start < last.offsets.end)?;
        let entries = &self.0[self.0.iter().rposition(|entry| entry.offsets.start <= start)?..];
        let is_contiguous = entries.is_sorted_by(|entry, next| {
            entry.cycle.number == next.cycle.number && entry.offsets.end == next.offsets.start
        });
        is_contiguous.then_some(CarriedSet {
            first: entries[0].index,
            last: last.index,
            end: last.offsets.end,
            bytes: NonZeroU64::new(total_bytes(entries.iter()))?,
            oldest_tombstone,
        })
    }

    /// Returns `set` without the entries that cover nothing at or after `start`, which must be below its end.
    pub(crate) fn remainder(&self, mut set: CarriedSet, start: Offset) -> CarriedSet {
        for entry in self.entries_of(set).iter().take_while(|entry| entry.offsets.end <= start) {
            set.first = entry.index.next().min(set.last);
            set.bytes =
                NonZeroU64::new(set.bytes.get().saturating_sub(entry.bytes)).unwrap_or(NonZeroU64::MIN);
        }
        set
    }

    /// Returns the entry of `set` that covers `offset`.
    pub(crate) fn find(&self, set: CarriedSet, offset: Offset) -> Option<Index> {
        let entries = self.entries_of(set);
        let entry = entries.get(entries.partition_point(|entry| entry.offsets.end <= offset))?;
        (entry.offsets.start <= offset).then_some(entry.index)
    }

    /// Returns an offset below which all records of `set` were appended before `time`.
    pub(crate) fn end_before(&self, set: CarriedSet, time: ReplicatedMs) -> Offset {
        let entries = self.entries_of(set);
        let older_entries = &entries[..entries.partition_point(|entry| entry.newest < time)];
        older_entries.last().map_or(Offset::ZERO, |entry| entry.offsets.end)
    }

    /// Skips the entries of `set` from the offset `from` on whose records all have timestamps below `min`. Returns the
    /// offset after them. It stops at an entry that is missing.
    pub(crate) fn skip_older(&self, set: CarriedSet, mut from: Offset, min: RecordMs) -> Offset {
        let entries = self.entries_of(set);
        for entry in &entries[entries.partition_point(|entry| entry.offsets.end <= from)..] {
            if entry.offsets.start > from || entry.record_time >= min {
                break;
            }
            from = entry.offsets.end;
        }
        from
    }

    /// Returns the highest offset at an entry boundary from which `set` still has at least `bytes` bytes, or zero if
    /// the whole set is smaller.
    pub(crate) fn first_to_retain(&self, set: CarriedSet, mut bytes: u64) -> Offset {
        if bytes == 0 {
            return set.end;
        }
        let first = self.entries_of(set).iter().rev().find(|entry| {
            bytes = bytes.saturating_sub(entry.bytes);
            bytes == 0
        });
        first.map_or(Offset::ZERO, |entry| entry.offsets.start)
    }

    /// Appends the entries from `first` on.
    pub(crate) fn encode(&self, first: Index, out: &mut Vec<u8>) {
        let entries = self.entries_from(first);
        put_u64(out, entries.len() as u64);
        for &CarriedEntry { index, offsets, cycle, newest, record_time, bytes, log_end, cycle_bytes } in
            entries
        {
            let of_entry =
                [index.0, offsets.start.0, offsets.end.0, newest.0, record_time.0, bytes, log_end.0];
            let of_cycle = [cycle.number, cycle.end.0, cycle.oldest_tombstone.0, cycle_bytes];
            of_entry.into_iter().chain(of_cycle).for_each(|number| put_u64(out, number));
        }
    }

    /// Decodes the directory of a log whose last entry is `last`.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<CarriedDirectory, DecodeError> {
        const ENTRY_BYTES: usize = 88;
        let mut directory = CarriedDirectory::default();
        for _ in 0..input.count(ENTRY_BYTES)? {
            let [index, start, end, newest, record_time, bytes, log_end] = input.numbers()?;
            let [number, cycle_end, oldest_tombstone, cycle_bytes] = input.numbers()?;
            let cycle =
                Cycle { number, end: Offset(cycle_end), oldest_tombstone: ReplicatedMs(oldest_tombstone) };
            let index = Index(index);
            let offsets = Offsets { start: Offset(start), end: Offset(end) };
            if index > last || directory.last().is_some_and(|previous| previous.index >= index) {
                return Err(DecodeError::Contradiction("carried entries"));
            }
            let newest = ReplicatedMs(newest);
            let record_time = RecordMs(record_time);
            let log_end = Offset(log_end);
            directory.0.push(CarriedEntry {
                index,
                offsets,
                cycle,
                newest,
                record_time,
                bytes,
                log_end,
                cycle_bytes,
            });
        }
        Ok(directory)
    }
}
