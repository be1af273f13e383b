//! The spans of a batch: the lists in its footer.
//!
//! A footer lists the records of its own batch, and repeats the list of the batch before. There is one span
//! for each run of entries of a partition and generation, whatever lies between the run's records, and one
//! for each control record. The caller asks for the footer's length before it puts a record: the spans do not
//! know how long the batch may be.

use crate::format::{Span, footer_bytes};
use crate::index::partition::PartitionLog;
use tidelog_types::{PartitionId, RecordHeader, RecordKind};

/// Maximum spans of a batch that entries may use. Control records get the rest up to [`SPANS_MAX`].
pub(crate) const ENTRY_SPANS_MAX: usize = 6144;
/// Maximum spans of a batch.
pub(crate) const SPANS_MAX: usize = 8192;

/// The fields of an entry that the footer needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntrySpan {
    pub(crate) partition: PartitionId,
    pub(crate) generation: tidelog_types::Generation,
    pub(crate) index: tidelog_types::Index,
    pub(crate) offset: usize,
    pub(crate) kind: RecordKind,
}

/// The `count` of a control record's span. A record that reports lost entries keeps their number in its timestamp.
fn damaged_count(header: &RecordHeader) -> u32 {
    match header.kind {
        RecordKind::Lost | RecordKind::LostCopies | RecordKind::LostConfiguration => {
            u32::try_from(header.timestamp.0).unwrap_or(u32::MAX).max(1)
        }
        _ => 1,
    }
}

/// The spans of the batch that is being filled, and of the one before it.
#[derive(Debug, Default)]
pub(crate) struct BatchSpans {
    own: Vec<Span>,
    echo: Vec<Span>,
    echo_seq: u64,
}

impl BatchSpans {
    /// The spans of this batch.
    pub(crate) fn own(&self) -> &[Span] {
        &self.own
    }

    /// The spans of the previous batch.
    pub(crate) fn echo(&self) -> &[Span] {
        &self.echo
    }

    /// The number of the previous batch, or 0 if there is none.
    pub(crate) const fn echo_seq(&self) -> u64 {
        self.echo_seq
    }

    /// Length of the footer with `more` further spans.
    pub(crate) fn footer_bytes(&self, more: usize) -> usize {
        footer_bytes(self.own.len() + self.echo.len() + more)
    }

    /// Adds an entry of the batch with number `seq`.
    #[inline(always)]
    pub(crate) fn entry(&mut self, seq: u64, log: &mut PartitionLog, entry: &EntrySpan) {
        let (of, at) = log.footer_span;
        let is_apart =
            matches!(entry.kind, RecordKind::Configuration | RecordKind::LogStart | RecordKind::Delete);
        if of == seq
            && !is_apart
            && let Some(span) = self.own.get_mut(at as usize)
            && span.generation == entry.generation
            && span.a.0 + u64::from(span.count) == entry.index.0
        {
            span.count += 1;
            return;
        }
        // The index is at most SPANS_MAX. The span of an entry that stands apart is never extended.
        log.footer_span = if is_apart { (0, 0) } else { (seq, self.own.len() as u32) };
        self.own.push(Span {
            partition: entry.partition,
            generation: entry.generation,
            a: entry.index,
            count: 1,
            offset: entry.offset as u32, // below the batch's length
            kind: if is_apart { entry.kind } else { RecordKind::Data },
        });
    }

    /// Adds a control record at `offset`.
    pub(crate) fn control(&mut self, header: &RecordHeader, offset: usize) {
        self.own.push(Span {
            partition: header.partition,
            generation: header.generation,
            a: header.index,
            count: damaged_count(header),
            offset: offset as u32, // below the batch's length
            kind: header.kind,
        });
    }

    /// Finishes batch number `seq`, whose spans become the echo of the next batch.
    pub(crate) fn next_batch(&mut self, seq: u64) {
        std::mem::swap(&mut self.own, &mut self.echo);
        self.own.clear();
        self.echo_seq = seq;
    }
}
