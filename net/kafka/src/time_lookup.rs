//! [`TimeLookup`] finds a record by its timestamp. The replica's index skips the entries whose records are all too old,
//! and the lookup decodes the entry at which that search stops.
//!
//! The section "Lookup by time" of `docs/internals/design/kafka.md` explains the design.

use crate::batches;
use crate::client::Client;
use crate::memory::Purpose;
use crate::reads::{read, read_error_code};
use crate::wire::Code;
use bytes::Bytes;
use tidelog_node::{ConsistencyLevel, LocalReplica};
use tidelog_protocol::Start;
use tidelog_protocol::carried::visit_entry;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{BatchHead, Offset, RecordHeader, RecordMs};

/// The size of a read. The first entry usually has the answer.
const PAGE_BYTES: usize = 64 << 10;

/// A record's offset and timestamp.
pub(crate) type Match = (Offset, i64);

/// The record that a lookup asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    /// The first record whose timestamp is at least this one, which must not be negative.
    AtLeast(i64),
    /// The first record with the highest timestamp. A negative timestamp counts as none.
    Highest,
}

/// One lookup in one partition.
pub(crate) struct TimeLookup<'a> {
    client: &'a Client<'a>,
    replica: &'a LocalReplica,
    /// The end of the partition when the lookup began. Later records are ignored, so that the lookup ends.
    end: Offset,
}

impl<'a> TimeLookup<'a> {
    /// Looks up `target` among the records below `end`.
    pub(crate) async fn run(
        client: &'a Client<'a>,
        replica: &'a LocalReplica,
        target: Target,
        end: Offset,
    ) -> Result<Option<Match>, Code> {
        let mut memory = client.reservation_for(Purpose::Response);
        memory.grow(APPEND_BYTES_MAX).await;
        let lookup = TimeLookup { client, replica, end };
        match target {
            Target::AtLeast(min_ms) => lookup.first_at_least(min_ms, Offset::ZERO).await,
            Target::Highest => lookup.highest().await,
        }
    }

    /// Bisects the range of timestamps. A step that finds nothing usually needs no disk read.
    async fn highest(&self) -> Result<Option<Match>, Code> {
        let mut highest = None::<Match>;
        let mut candidates = 0..=i64::MAX;
        while !candidates.is_empty() {
            let middle = candidates.start().midpoint(*candidates.end());
            let from = highest.map_or(Offset::ZERO, |(offset, _)| offset);
            let found = self.first_at_least(middle, from).await?;
            highest = found.or(highest);
            candidates = match found {
                Some((_, i64::MAX)) => break,
                Some((_, timestamp_ms)) => timestamp_ms + 1..=*candidates.end(),
                None => *candidates.start()..=middle - 1,
            };
        }
        Ok(highest)
    }

    /// Returns the first record from `from` on whose timestamp is at least `min_ms`.
    async fn first_at_least(&self, min_ms: i64, mut from: Offset) -> Result<Option<Match>, Code> {
        let node = &self.client.gateway.node;
        while from < self.end {
            let start = Start::RecordTime { from, min: RecordMs(min_ms.cast_unsigned()) };
            let page = read(self.replica, start, PAGE_BYTES, ConsistencyLevel::Local).await;
            let page = page.map_err(read_error_code)?;
            if page.offsets.is_empty() {
                break;
            }
            for (header, payload) in batches::data_entries(&page)? {
                let started_at = node.now();
                let found = first_in_entry(&header, &payload, page.offsets.start, min_ms)?;
                self.client.charge_and_yield(started_at).await;
                if let Some((offset, _)) = found {
                    return Ok(found.filter(|_| offset < self.end));
                }
            }
            from = page.offsets.end;
        }
        Ok(None)
    }
}

/// Returns an entry's first record from `from` on whose timestamp is at least `min_ms`.
fn first_in_entry(
    header: &RecordHeader,
    payload: &Bytes,
    from: Offset,
    min_ms: i64,
) -> Result<Option<Match>, Code> {
    // Native records all have the timestamp of their entry.
    if header.batch.format != BatchHead::KAFKA && header.carried().is_none() {
        let timestamp_ms = header.timestamp.0.cast_signed();
        return Ok((timestamp_ms >= min_ms).then_some((header.offset.max(from), timestamp_ms)));
    }
    let mut found = None;
    visit_entry(header, payload, |record| {
        if found.is_none() && record.offset >= from && record.view.timestamp_ms >= min_ms {
            found = Some((record.offset, record.view.timestamp_ms));
        }
    })
    .or(Err(Code::STORAGE_ERROR))?;
    Ok(found)
}
