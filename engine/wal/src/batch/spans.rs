//! Builds the *spans* of a batch: the items in its footer that list its contents.
//!
//! A footer lists the records of its own batch, and repeats the list of the previous batch as its echo, so that
//! recovery can identify the contents of a corrupt batch. There is one span for each range of consecutive entries of a
//! partition and generation, even if other records lie between them, and one for each control record. This module does
//! not know the batch's size limit, so the caller checks the footer's length before it puts a record.

use crate::format::{Span, footer_bytes};
use crate::index::partition::PartitionLog;
use tidelog_types::{PartitionId, RecordHeader, RecordKind};

/// The maximum number of spans that entries may use in a batch. Control records get the rest, up to [`SPANS_MAX`].
pub(crate) const ENTRY_SPANS_MAX: usize = 6144;
/// The maximum number of spans in a batch.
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

/// Returns the `count` of a control record's span. A record that reports lost entries stores their number in its
/// timestamp field.
fn control_span_count(header: &RecordHeader) -> u32 {
    if header.kind.reports_lost_entries() {
        u32::try_from(header.timestamp.0).unwrap_or(u32::MAX).max(1)
    } else {
        1
    }
}

/// The spans of the batch that is being filled, and of the previous batch.
#[derive(Debug, Default)]
pub(crate) struct BatchSpans {
    current: Vec<Span>,
    echo: Vec<Span>,
    echo_seq: u64,
}

impl BatchSpans {
    /// The spans of this batch.
    pub(crate) fn current(&self) -> &[Span] {
        &self.current
    }

    /// The spans of the previous batch.
    pub(crate) fn echo(&self) -> &[Span] {
        &self.echo
    }

    /// The sequence number of the previous batch, or 0 if there is none.
    pub(crate) const fn echo_seq(&self) -> u64 {
        self.echo_seq
    }

    /// The length of the footer with `extra_spans` more spans.
    pub(crate) fn footer_bytes(&self, extra_spans: usize) -> usize {
        footer_bytes(self.current.len() + self.echo.len() + extra_spans)
    }

    /// Adds an entry of the batch with sequence number `seq`.
    #[inline]
    pub(crate) fn add_entry(&mut self, seq: u64, log: &mut PartitionLog, entry: &EntrySpan) {
        let (span_seq, slot) = log.footer_span;
        let needs_own_span =
            matches!(entry.kind, RecordKind::Configuration | RecordKind::LogStart | RecordKind::Delete);
        if span_seq == seq
            && !needs_own_span
            && let Some(span) = self.current.get_mut(slot as usize)
            && span.generation == entry.generation
            && span.index.0 + u64::from(span.count) == entry.index.0
        {
            span.count += 1;
            return;
        }
        // Remember the span that the partition's next entry may extend. `(0, 0)` matches no batch, so an entry that
        // needs its own span keeps it to itself. The cast is safe because there are at most `SPANS_MAX` spans.
        log.footer_span = if needs_own_span { (0, 0) } else { (seq, self.current.len() as u32) };
        self.current.push(Span {
            partition: entry.partition,
            generation: entry.generation,
            index: entry.index,
            count: 1,
            offset: entry.offset as u32, // below the batch's length
            kind: if needs_own_span { entry.kind } else { RecordKind::Data },
        });
    }

    /// Adds a control record at `offset`.
    pub(crate) fn add_control(&mut self, header: &RecordHeader, offset: usize) {
        self.current.push(Span {
            partition: header.partition,
            generation: header.generation,
            index: header.index,
            count: control_span_count(header),
            offset: offset as u32, // below the batch's length
            kind: header.kind,
        });
    }

    /// Finishes the batch with sequence number `seq`, whose spans become the echo of the next batch.
    pub(crate) fn next_batch(&mut self, seq: u64) {
        std::mem::swap(&mut self.current, &mut self.echo);
        self.current.clear();
        self.echo_seq = seq;
    }
}
