//! Moves the few live entries of one file into the active segment, so that a full disk gains that file.
//!
//! A segment rewrite on a full disk writes into a spare segment, so it gains nothing from a single source. The rest of
//! the active segment is the only other space that the WAL owns. The copies are ordinary `Moved` records, which take
//! effect when their batch is replayed, so an evacuation can be abandoned at any moment.

use super::planner::Source;
use super::source::{LiveRecord, Need, RecordReader, SpanLoader};
use crate::batch::layout::RecordClass;
use crate::segment::owner::Owner;
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use tidelog_types::{Lsn, RecordHeader};

/// The copies in one batch take at most its maximum size divided by this number, unless a single one is larger. The
/// rest is ample for the batch's footer, however small the entries are.
const BATCH_SHARE_DIVISOR: usize = 8;

/// The evacuation of one file.
#[derive(Debug)]
pub(super) struct Evacuation {
    base: Lsn,
    loader: Option<SpanLoader>,
    pub(super) reader: RecordReader,
    /// The copies that wait for the next batch, and their total size.
    copies: Vec<(RecordHeader, Bytes)>,
    copied_bytes: usize,
    /// Whether no further entry is read until those copies are in a batch.
    awaits_batch: bool,
    has_failed: bool,
}

impl Evacuation {
    pub(super) fn new(base: Lsn) -> Evacuation {
        Evacuation {
            base,
            loader: Some(SpanLoader::new(Source { base, skipped_partition: None })),
            reader: RecordReader::default(),
            copies: Vec::new(),
            copied_bytes: 0,
            awaits_batch: false,
            has_failed: false,
        }
    }

    pub(super) const fn base(&self) -> Lsn {
        self.base
    }

    /// Delivers the result of the requested read. `bytes` is empty if the extent was unreadable.
    pub(super) fn on_read(&mut self, extent: Lsn, bytes: Bytes) {
        match &mut self.loader {
            Some(loader) => loader.on_read(extent, bytes),
            None => self.reader.on_read(extent, bytes),
        }
    }

    /// Whether copies wait for [`Self::append_copies`], and the WAL has room for them.
    pub(super) fn awaits_batch(&self, shared: &SharedState) -> bool {
        self.awaits_batch && shared.has_background_room(RecordClass::Bulk)
    }

    /// Does one step, unless the copies [await a batch](Self::awaits_batch). The evacuation ends early if they find no
    /// room.
    pub(super) fn step(&mut self, shared: &SharedState, budget: &mut usize) -> Need {
        if self.awaits_batch || self.has_failed {
            return Need::Nothing;
        }
        if let Some(loader) = &mut self.loader {
            let was_scanning = loader.is_scanning();
            let need = loader.step(shared, budget, &mut |live| self.reader.add(live));
            // A scan yields all spans again, so drop the spans that came from the summary.
            if loader.is_scanning() && !was_scanning {
                self.reader = RecordReader::default();
            }
            self.loader.take_if(|_| need == Need::Nothing);
            return if need == Need::Nothing { Need::Step } else { need };
        }
        let bytes_max = shared.options.batch_bytes_max / BATCH_SHARE_DIVISOR;
        let mut copy = |LiveRecord { header, bytes, .. }: LiveRecord<'_>| {
            self.awaits_batch = !self.copies.is_empty() && self.copied_bytes + bytes.len() > bytes_max;
            if !self.awaits_batch {
                self.copies.push((*header, Bytes::copy_from_slice(bytes)));
                self.copied_bytes += bytes.len();
            }
            !self.awaits_batch
        };
        let need = self.reader.step(Owner::of(&shared.options), self.base, budget, &mut copy);
        self.awaits_batch |= need == Need::Nothing && !self.copies.is_empty();
        if self.awaits_batch { Need::Step } else { need }
    }

    /// Puts the waiting copies into the growing batch, which must be empty. Returns `false` if nothing was appended.
    pub(super) fn append_copies(&mut self, shared: &mut SharedState) -> bool {
        let mut copies = std::mem::take(&mut self.copies);
        (self.copied_bytes, self.awaits_batch) = (0, false);
        // An entry may have been truncated, trimmed or moved since it was read.
        copies.retain(|(header, _)| {
            shared.partitions.get(header.partition).is_some_and(|log| {
                log.next_range_in(self.base, header.index, header.index).is_some()
                    && log.generation_at(header.index) == Some(header.generation)
            })
        });
        self.has_failed = !copies.is_empty() && !shared.put_moved_entries(&copies);
        tidelog_types::Branch::FileEvacuated.mark_if(!copies.is_empty() && !self.has_failed);
        !copies.is_empty() && !self.has_failed
    }
}
