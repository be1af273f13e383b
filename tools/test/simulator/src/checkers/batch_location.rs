//! The location and contents of a batch on a disk. The fault injector uses them to choose which bytes to corrupt.

use crate::wal_reader::{Batch, kind};

/// The location of a batch, and the kinds of records in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchLocation {
    /// The WAL epoch of the batch. Each open of the WAL begins an epoch.
    pub(crate) epoch: u64,
    /// The LSN at which the batch begins. It ends before `end`.
    pub(crate) lsn: u64,
    pub(crate) end: u64,
    /// The offset of the footer. The padding before it, which no checksum covers, begins at `records_end`.
    pub(crate) footer: u64,
    pub(crate) records_end: u64,
    /// The position of the checkpoint of which the batch holds a part.
    pub(crate) checkpoint: Option<u64>,
    /// The bytes of the checkpoint's chunks in the batch.
    pub(crate) chunk_bytes: u64,
    /// Whether the batch holds the checkpoint's end.
    pub(crate) checkpoint_end: bool,
    /// Whether the batch holds new entries.
    pub(crate) has_entries: bool,
    /// Whether the batch holds moved entries, which are new copies of existing entries.
    pub(crate) has_moved_entries: bool,
    /// Whether the batch holds new entries and nothing else whose loss would matter.
    pub(crate) only_entries: bool,
    /// Whether the batch holds more than high-water hints and parts of a checkpoint.
    pub(crate) is_needed: bool,
}

impl BatchLocation {
    pub(crate) fn of(batch: &Batch) -> BatchLocation {
        let find_record = |kinds: &[u8]| batch.records.iter().find(|r| kinds.contains(&r.kind));
        let entry_count = batch.records.iter().filter(|r| r.kind < kind::FIRST_CONTROL).count() as u64;
        // Control records reuse the fields of an entry: `index` is the number of copies in a `MOVED` record, and
        // `generation` is the checkpoint's position in a checkpoint record.
        let moved_count = find_record(&[kind::MOVED]).map_or(0, |r| r.index);
        let is_entry_or_filler =
            |kind: u8| kind < kind::FIRST_CONTROL || matches!(kind, kind::HIGH_WATER | kind::PADDING);
        BatchLocation {
            epoch: batch.epoch,
            lsn: batch.lsn,
            end: batch.end,
            footer: batch.footer,
            records_end: batch.records_end,
            checkpoint: find_record(&[kind::CHECKPOINT_CHUNK, kind::CHECKPOINT_END]).map(|r| r.generation),
            chunk_bytes: find_record(&[kind::CHECKPOINT_CHUNK]).map_or(0, |r| r.bytes),
            checkpoint_end: find_record(&[kind::CHECKPOINT_END]).is_some(),
            has_entries: entry_count > moved_count,
            has_moved_entries: moved_count > 0,
            only_entries: !batch.ends_recovery
                && moved_count == 0
                && entry_count > 0
                && batch.records.iter().all(|r| is_entry_or_filler(r.kind)),
            is_needed: !batch.records.iter().all(|r| {
                matches!(
                    r.kind,
                    kind::HIGH_WATER | kind::PADDING | kind::CHECKPOINT_CHUNK | kind::CHECKPOINT_END
                )
            }),
        }
    }
}
