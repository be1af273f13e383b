//! Decides where a WAL epoch ends: which of its batches stay in place, and which are rewritten into the new epoch.
//!
//! [`EpochTail`] is given the batches of one epoch in order, and queues each until a later header proves it durable.
//! The batches that are still queued at the end are the unconfirmed tail. It does no I/O, and knows neither the records
//! in a batch nor how an invalid batch was classified.
//!
//! Whatever one recovery accepts, the next must accept too (invariant 51 in `docs/internals/invariants.md`). So every
//! invalid batch that the WAL continues after goes through the same queue of unconfirmed batches as the valid batches.
//! It stays in place only if the footer that describes it stays too, because the next recovery would otherwise not know
//! its contents.

use crate::batch::frozen::BatchPointer;
use crate::format::BatchHeader;
use crate::options::SHORT_EPOCH_BYTES_MAX;
use crate::scan::epochs::EpochPart;
use crate::scan::salvage::SalvagedItem;
use crate::scan::scanner::SegmentSource;
use std::collections::VecDeque;
use tidelog_types::Lsn;

/// Tracks which batches of one epoch are known to be durable.
pub(super) struct EpochTail<'a> {
    part: &'a EpochPart,
    /// The LSN of the checkpoint from which recovery started, or 0 if there is none.
    checkpoint_lsn: Lsn,
    /// The last batch before the first one that is read in this epoch.
    pointer_before_epoch: BatchPointer,
    /// Everything in this epoch before this LSN is known to have been durable.
    known_durable_lsn: Lsn,
    /// The batches that may not stay in place yet, oldest first.
    unconfirmed_batches: VecDeque<UnconfirmedBatch>,
    /// The last batch that has left `unconfirmed_batches`, or else `pointer_before_epoch`.
    last_durable_pointer: BatchPointer,
    /// Whether a batch with records has left `unconfirmed_batches`.
    has_durable_records: bool,
    /// All batches of the epoch, for as long as it qualifies for being rewritten in full.
    short_epoch: Option<ShortEpoch>,
}

/// A newest epoch that is rewritten in full, so that its segment can be freed and restarts do not use up the disk.
struct ShortEpoch {
    batches: Vec<UnconfirmedBatch>,
    bytes: u64,
    bytes_max: u64,
}

/// The point at which recovery divides the newest epoch.
pub(super) struct EpochEnd {
    /// The batches before this LSN stay in place.
    pub(super) lsn: Lsn,
    /// The last batch before `lsn`.
    pub(super) pointer: BatchPointer,
    /// The batches that are rewritten.
    pub(super) tail: Vec<UnconfirmedBatch>,
}

impl<'a> EpochTail<'a> {
    /// Begins before the first batch of `part`. If `disk_was_full`, more epochs count as short: the WAL's first epoch,
    /// and those that exceed the usual limit by up to `batch_bytes_max`.
    pub(super) fn new(
        part: &'a EpochPart,
        pointer_before_epoch: BatchPointer,
        checkpoint_lsn: Lsn,
        disk_was_full: bool,
        batch_bytes_max: usize,
    ) -> EpochTail<'a> {
        let is_newest = part.end.is_none();
        let is_worth_rewriting = part.prev_epoch_end > Lsn(0) || disk_was_full;
        let may_be_short = is_newest && is_worth_rewriting && part.start > checkpoint_lsn;
        let bytes_max = SHORT_EPOCH_BYTES_MAX + if disk_was_full { batch_bytes_max as u64 } else { 0 };
        EpochTail {
            part,
            checkpoint_lsn,
            pointer_before_epoch,
            known_durable_lsn: part.start,
            unconfirmed_batches: VecDeque::new(),
            last_durable_pointer: pointer_before_epoch,
            has_durable_records: false,
            short_epoch: may_be_short.then(|| ShortEpoch { batches: Vec::new(), bytes: 0, bytes_max }),
        }
    }

    /// Adds a valid batch, whose header may prove earlier batches durable.
    pub(super) fn push_valid(&mut self, source: &SegmentSource, header: BatchHeader) {
        let batch = || UnconfirmedBatch {
            required_durable_lsn: header.end(),
            pointer: BatchPointer { lsn: header.lsn, crc: header.crc, seq: header.batch_seq },
            has_records: header.record_count > 0,
            contents: TailBatch::Valid(source.clone(), header),
        };
        if let Some(epoch) = &mut self.short_epoch {
            epoch.bytes += u64::from(header.total_len);
            let has_checkpoint = header.checkpoint >= self.part.start;
            if epoch.bytes <= epoch.bytes_max && !has_checkpoint {
                epoch.batches.push(batch());
            } else {
                self.short_epoch = None;
            }
        }
        self.unconfirmed_batches.push_back(batch());
        self.known_durable_lsn = self.known_durable_lsn.max(header.durable);
        self.release_confirmed_batches();
    }

    /// Adds an invalid batch that the WAL continues after. An epoch with such a batch is never rewritten in full.
    pub(super) fn push_invalid(&mut self, batch: UnconfirmedBatch) {
        self.short_epoch = None;
        self.unconfirmed_batches.push_back(batch);
    }

    /// Removes the batches that may stay in place from the queue. An epoch with a recorded end is durable throughout.
    fn release_confirmed_batches(&mut self) {
        let has_recorded_end = self.part.end.is_some();
        while let Some(oldest) = self.unconfirmed_batches.front()
            && (has_recorded_end || oldest.required_durable_lsn <= self.known_durable_lsn)
        {
            self.has_durable_records |= oldest.has_records;
            self.last_durable_pointer = oldest.pointer;
            self.unconfirmed_batches.pop_front();
        }
    }

    /// The last batch that was added, even if it is invalid. Without one, this is the last batch before the epoch.
    pub(super) fn last_pointer(&self) -> BatchPointer {
        self.unconfirmed_batches.back().map_or(self.last_durable_pointer, |batch| batch.pointer)
    }

    /// Divides the newest epoch, after its last batch was added.
    pub(super) fn into_end(self) -> EpochEnd {
        // If nothing of this epoch stays in place, the previous epoch keeps the end that it already had.
        let drop_epoch =
            |tail| EpochEnd { lsn: self.part.prev_epoch_end, pointer: self.pointer_before_epoch, tail };
        if let Some(epoch) = self.short_epoch
            && self.has_durable_records
        {
            return drop_epoch(epoch.batches);
        }
        let tail = Vec::from(self.unconfirmed_batches);
        let has_checkpoint = self.checkpoint_lsn > self.part.prev_epoch_end;
        if !self.has_durable_records && !has_checkpoint {
            return drop_epoch(tail);
        }
        let lsn = tail
            .first()
            .map_or(self.known_durable_lsn, |oldest| self.known_durable_lsn.min(oldest.contents.lsn()));
        EpochEnd { lsn, pointer: self.last_durable_pointer, tail }
    }
}

/// A batch of the newest epoch that is not yet known to be durable.
pub(crate) struct UnconfirmedBatch {
    /// The batch may stay in place once everything before this LSN is known to be durable. That covers the batch itself
    /// and, if its contents are known only from the echo in the next batch's footer, that next batch too, because the
    /// next recovery cannot see an echo after the end of the epoch.
    pub(super) required_durable_lsn: Lsn,
    pub(super) pointer: BatchPointer,
    /// Whether the batch has any records.
    pub(super) has_records: bool,
    pub(super) contents: TailBatch,
}

/// The contents of an [`UnconfirmedBatch`].
pub(super) enum TailBatch {
    /// A valid batch, which is read again when the tail is rewritten.
    Valid(SegmentSource, BatchHeader),
    /// An invalid batch: its bytes as they were found, and the items salvaged from it.
    Invalid { lsn: Lsn, bytes: Vec<u8>, items: Vec<SalvagedItem> },
}

impl TailBatch {
    fn lsn(&self) -> Lsn {
        match self {
            TailBatch::Valid(_, header) => header.lsn,
            TailBatch::Invalid { lsn, .. } => *lsn,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::SegmentHeader;
    use crate::recovery::fixtures::batch_header;
    use tidelog_types::limits::PAGE_BYTES;

    const BATCH_BYTES_MAX: usize = 16 * PAGE_BYTES;
    const PREV_EPOCH_END: Lsn = Lsn(1 << 20);
    const BEFORE_EPOCH: BatchPointer = BatchPointer { lsn: Lsn(8192), crc: 0, seq: 1 };

    /// The LSN of the epoch's batch with this number, counted from 0. Each batch has one page.
    fn lsn(number: u64) -> Lsn {
        Lsn((8 << 20) + number * PAGE_BYTES as u64)
    }

    /// The newest epoch. It is the WAL's first epoch if `prev_epoch_end` is 0.
    fn newest_epoch(prev_epoch_end: Lsn) -> EpochPart {
        EpochPart { epoch: 1, segments: vec![0], start: lsn(0), end: None, prev_epoch_end, durable: Lsn(0) }
    }

    fn new_tail(part: &EpochPart, disk_was_full: bool) -> EpochTail<'_> {
        EpochTail::new(part, BEFORE_EPOCH, Lsn(0), disk_was_full, BATCH_BYTES_MAX)
    }

    /// The header of a batch that proves the first `durable_count` batches durable.
    fn header(number: u64, durable_count: u64) -> BatchHeader {
        BatchHeader { durable: lsn(durable_count), ..batch_header(lsn(number)) }
    }

    fn push(tail: &mut EpochTail<'_>, header: BatchHeader) {
        tail.push_valid(
            &SegmentSource { path: "segment".into(), header: SegmentHeader::nth(1, 8 << 20) },
            header,
        );
    }

    /// An invalid batch whose contents are known from a footer in the first `required_count` batches.
    fn invalid(number: u64, required_count: u64) -> UnconfirmedBatch {
        UnconfirmedBatch {
            required_durable_lsn: lsn(required_count),
            pointer: BatchPointer { lsn: lsn(number), ..BatchPointer::default() },
            has_records: true,
            contents: TailBatch::Invalid { lsn: lsn(number), bytes: Vec::new(), items: Vec::new() },
        }
    }

    /// The end of the batches that stay, the LSN of the last of them, and the number of batches that are rewritten.
    fn divide(tail: EpochTail<'_>) -> (Lsn, Lsn, usize) {
        let end = tail.into_end();
        (end.lsn, end.pointer.lsn, end.tail.len())
    }

    /// Divides an epoch of `count` batches, each of which proves its predecessor durable.
    fn divide_batches(mut tail: EpochTail<'_>, count: u64) -> (Lsn, Lsn, usize) {
        (0..count).for_each(|number| push(&mut tail, header(number, number)));
        divide(tail)
    }

    #[test]
    fn batches_that_no_header_proves_durable_are_rewritten() {
        let part = newest_epoch(Lsn(0));
        let mut tail = new_tail(&part, false);
        for (number, durable_count) in [(0, 0), (1, 1), (2, 2), (3, 2)] {
            push(&mut tail, header(number, durable_count));
        }
        assert_eq!(divide(tail), (lsn(2), lsn(1), 2));
    }

    #[test]
    fn epoch_without_durable_records_is_dropped_unless_it_holds_the_checkpoint() {
        let part = newest_epoch(PREV_EPOCH_END);
        let outcomes = [(Lsn(0), (PREV_EPOCH_END, BEFORE_EPOCH.lsn, 1)), (lsn(0), (lsn(1), lsn(0), 1))];
        for (checkpoint_lsn, expected) in outcomes {
            let mut tail = EpochTail::new(&part, BEFORE_EPOCH, checkpoint_lsn, false, BATCH_BYTES_MAX);
            push(&mut tail, BatchHeader { record_count: 0, ..header(0, 0) });
            push(&mut tail, header(1, 1));
            assert_eq!(divide(tail), expected);
        }
    }

    #[test]
    fn short_epoch_is_rewritten_in_full() {
        let part = newest_epoch(PREV_EPOCH_END);
        let count = SHORT_EPOCH_BYTES_MAX / PAGE_BYTES as u64;
        assert_eq!(
            divide_batches(new_tail(&part, false), count),
            (PREV_EPOCH_END, BEFORE_EPOCH.lsn, count as usize)
        );
        assert_eq!(divide_batches(new_tail(&part, false), count + 1), (lsn(count), lsn(count - 1), 1));
    }

    #[test]
    fn full_disk_makes_first_epoch_and_larger_epoch_short() {
        let part = newest_epoch(Lsn(0));
        let count = (SHORT_EPOCH_BYTES_MAX + BATCH_BYTES_MAX as u64) / PAGE_BYTES as u64;
        assert_eq!(divide_batches(new_tail(&part, true), count), (Lsn(0), BEFORE_EPOCH.lsn, count as usize));
        assert_eq!(divide_batches(new_tail(&part, true), count + 1), (lsn(count), lsn(count - 1), 1));
    }

    #[test]
    fn epoch_that_references_its_own_checkpoint_is_not_short() {
        let part = newest_epoch(PREV_EPOCH_END);
        let mut tail = new_tail(&part, false);
        push(&mut tail, header(0, 0));
        push(&mut tail, BatchHeader { checkpoint: lsn(0), ..header(1, 1) });
        assert_eq!(divide(tail), (lsn(1), lsn(0), 1));
    }

    /// Invariant 51. Batch 1 is durable in both cases, but its contents are known only from the echo in batch 2.
    #[test]
    fn invalid_batch_stays_only_with_the_footer_that_describes_it() {
        let part = newest_epoch(PREV_EPOCH_END);
        for (durable_count, expected) in [(2, (lsn(1), lsn(0), 3)), (3, (lsn(3), lsn(2), 1))] {
            let mut tail = new_tail(&part, false);
            push(&mut tail, header(0, 0));
            tail.push_invalid(invalid(1, 3));
            push(&mut tail, header(2, 2));
            push(&mut tail, header(3, durable_count));
            assert_eq!(divide(tail), expected);
        }
    }

    #[test]
    fn earlier_epoch_may_end_with_an_invalid_batch() {
        let part = EpochPart { end: Some(lsn(2)), ..newest_epoch(Lsn(0)) };
        let mut tail = new_tail(&part, false);
        assert_eq!(tail.last_pointer(), BEFORE_EPOCH);
        push(&mut tail, header(0, 0));
        assert_eq!(tail.last_pointer().lsn, lsn(0));
        tail.push_invalid(invalid(1, 2));
        assert_eq!(tail.last_pointer().lsn, lsn(1));
    }
}
