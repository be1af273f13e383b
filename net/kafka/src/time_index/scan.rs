//! Reads one page of a partition, looks for a timestamp in it, and adds it to the partition's index.

use super::index::{SPAN_BYTES, Span, TimeIndex};
use crate::batches::{self, Summary};
use crate::lock;
use crate::node::LocalNode;
use crate::reads::{read, read_error_code};
use crate::wire::Code;
use bytes::Bytes;
use std::sync::Mutex;
use tidelog_node::{ConsistencyLevel, Error, LocalReplica, RequestError};
use tidelog_protocol::Bounds;
use tidelog_protocol::carried::visit_entry;
use tidelog_types::{BatchHead, Monotonic, Offset, Offsets, RecordHeader};

/// A record's offset and timestamp.
pub(crate) type Match = (Offset, i64);

/// Returns the first record of the page at `from` whose timestamp is at least `min_ms`. If there is none, the index has
/// learnt enough not to ask for the same page again. `pause` is called after each entry, with the time at which the work
/// on that entry began.
pub(crate) async fn scan_page(
    node: &LocalNode,
    replica: &LocalReplica,
    index: &Mutex<TimeIndex>,
    (from, min_ms): (Offset, Option<i64>),
    pause: impl AsyncFn(Monotonic),
) -> Result<Option<Match>, Code> {
    let known_bounds = lock(index).bounds();
    let page = match read(replica, from.into(), SPAN_BYTES as usize, ConsistencyLevel::Local).await {
        Ok(page) if page.offsets.end > from => page,
        Err(Error::Rejected(RequestError::Truncated { first })) if first > from => {
            lock(index).observe(Bounds { start: first, ..known_bounds });
            return Ok(None);
        }
        Err(error) if read_error_code(error.clone()) == Code::STORAGE_ERROR => {
            return Err(Code::STORAGE_ERROR);
        }
        // The shard is busy, or a recovery has shortened the log.
        _ => return Err(Code::NOT_LEADER),
    };
    lock(index).observe(page.bounds);
    let add = |start, end, summary| {
        lock(index).add_read(page.bounds.recovery_epoch, Span { offsets: Offsets { start, end }, summary });
    };
    let mut start = from;
    let mut summary = Summary::EMPTY;
    for (header, payload) in batches::data_entries(&page)? {
        let started_at = node.now();
        let mut first_match = None;
        let mut max_ms = i64::MIN;
        let stored_bytes = header.record_bytes();
        let decoded_bytes = visit_timestamps(&header, &payload, from, |offset, timestamp_ms| {
            max_ms = max_ms.max(timestamp_ms);
            if first_match.is_none() && min_ms.is_some_and(|min_ms| timestamp_ms >= min_ms) {
                first_match = Some((offset, timestamp_ms));
            }
        })?;
        pause(started_at).await;
        if first_match.is_some() {
            return Ok(first_match);
        }
        summary = summary.merge(Summary { max_ms, bytes: decoded_bytes.max(stored_bytes) as u64 });
        // A page of compressed batches makes several spans.
        if summary.bytes >= SPAN_BYTES {
            add(start, header.covered_offsets().end, summary);
            (start, summary) = (header.covered_offsets().end, Summary::EMPTY);
        }
    }
    add(start, page.offsets.end, summary);
    Ok(None)
}

/// Calls `visit` with the offsets and timestamps of an entry's records from `from` on. Native records all have the
/// timestamp of their entry, so only the first of them is visited. Returns the number of bytes that were decoded.
fn visit_timestamps(
    header: &RecordHeader,
    payload: &Bytes,
    from: Offset,
    mut visit: impl FnMut(Offset, i64),
) -> Result<usize, Code> {
    if header.batch.format != BatchHead::KAFKA && header.carried().is_none() {
        visit(header.offset.max(from), header.timestamp.0.cast_signed());
        return Ok(0);
    }
    // The maximum in the batch's header is not used, because some producers leave it unset.
    let decoded_bytes = visit_entry(header, payload, |record| {
        if record.offset >= from {
            visit(record.offset, record.view.timestamp_ms);
        }
    });
    decoded_bytes.or(Err(Code::STORAGE_ERROR))
}
