//! [`Draft`] is the response to a Fetch request while it is being collected. It applies the request's size limits, and
//! decides when to stop waiting. It does no I/O and reads no clock.

use super::session::Outcome;
use crate::subscriptions::Slot;
use crate::wire::Code;
use crate::wire::messages::fetch;
use crate::{batches, millis};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_protocol::Records;
use tidelog_types::{Monotonic, Offset, Offsets};

const RESPONSE_BYTES_MAX: usize = 16 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The delay before a partition is read again, if there was no memory for it or its shard was busy.
const BACKOFF: Duration = Duration::from_millis(10);
/// The interval at which a request that holds records while it waits for more checks whether memory has become scarce.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Draft {
    deadline: Monotonic,
    bytes_min: usize,
    bytes_max: usize,
    used_bytes: usize,
    /// Whether the consumer must act on an error or a redirect, so that the response does not wait for records.
    is_urgent: bool,
    /// The partitions that have been visited.
    partitions: BTreeMap<Slot, PartitionDraft>,
}

struct PartitionDraft {
    next_offset: Offset,
    bytes_max: usize,
    outcome: Outcome,
}

/// The next step of a request that has visited its due partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Respond,
    /// Visit the due partitions again after this delay.
    RetryAfter(Duration),
    /// Wait for a partition to change, for at most this long.
    AwaitChange(Duration),
}

/// How far a read has brought a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    /// The draft has all of the partition's records.
    Complete,
    /// The draft has taken all that was read, and there is more.
    HasRoom,
    /// There may be more records, but another read would add none now.
    Paused,
}

/// Converts a size in a request. A negative value counts as 0.
fn to_bytes(bytes: i32) -> usize {
    bytes.try_into().unwrap_or(0)
}

impl Draft {
    pub(super) fn new(request: &fetch::Request, now: Monotonic) -> Draft {
        Draft {
            deadline: now.after(millis(request.max_wait_ms).min(WAIT_MAX)),
            bytes_min: to_bytes(request.min_bytes),
            bytes_max: to_bytes(request.max_bytes).min(RESPONSE_BYTES_MAX),
            used_bytes: 0,
            is_urgent: false,
            partitions: BTreeMap::new(),
        }
    }

    /// The bytes of all records so far.
    pub(super) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    pub(super) fn remaining_time(&self, now: Monotonic) -> Duration {
        self.deadline.since(now)
    }

    /// Adds a partition unless it is already there. The methods that take a slot require this call.
    pub(super) fn add_partition(&mut self, slot: Slot, offset: i64, max_bytes: i32) {
        self.partitions.entry(slot).or_insert_with(|| PartitionDraft {
            next_offset: Offset(offset.cast_unsigned()),
            bytes_max: to_bytes(max_bytes),
            // If no read succeeds before the deadline, the client must retry.
            outcome: Outcome::without_records(Err(Code::NOT_LEADER)),
        });
    }

    fn partition(&mut self, slot: Slot) -> &mut PartitionDraft {
        self.partitions.get_mut(&slot).expect("a partition is added when it is visited")
    }

    /// The offset from which to read a partition.
    pub(super) fn next_offset(&self, slot: Slot) -> Offset {
        self.partitions[&slot].next_offset
    }

    pub(super) fn has_records(&self, slot: Slot) -> bool {
        !self.partitions[&slot].outcome.records.is_empty()
    }

    /// The bytes that a partition may still add if the response grows to `expected_bytes` first.
    pub(super) fn room(&self, slot: Slot, expected_bytes: usize) -> usize {
        let partition = &self.partitions[&slot];
        let partition_room = partition.bytes_max.saturating_sub(partition.outcome.records.len());
        partition_room.min(self.bytes_max.saturating_sub(expected_bytes))
    }

    /// Records a partition's start and end offsets. Returns whether the draft has all of its records.
    pub(super) fn set_bounds(&mut self, slot: Slot, bounds: Offsets) -> bool {
        let partition = self.partition(slot);
        partition.outcome.bounds = Ok(bounds);
        partition.next_offset == bounds.end
    }

    /// Adds the batches of a read that fit, and records the partition's bounds. The first batch of a response is added
    /// even if it exceeds the limits, because the consumer could otherwise never get past it.
    pub(super) fn add_batches(&mut self, slot: Slot, page: &Records) -> Result<Progress, Code> {
        let bounds = Offsets { start: page.bounds.start, end: page.bounds.end };
        self.set_bounds(slot, bounds);
        let PartitionDraft { next_offset, bytes_max, outcome: Outcome { records, .. } } =
            self.partitions.get_mut(&slot).expect("a partition is added when it is visited");
        records.reserve(page.records.iter().map(|buffer| buffer.len()).sum());
        let entries = batches::data_entries(page)?;
        let mut progress = if entries.is_empty() { Progress::Paused } else { Progress::HasRoom };
        for (header, payload) in entries {
            let old_len = records.len();
            let offsets = header.covered_offsets();
            // A compaction cycle has ended since the previous read, and this entry repeats records of the response.
            if old_len > 0 && offsets.start < *next_offset {
                progress = Progress::Paused;
                break;
            }
            // KafkaJS stops for good at a response that has only batches without records. At the end of the log such a
            // batch is sent, as Kafka does, so that the consumer's position reaches the end.
            if old_len == 0 && offsets.end < bounds.end && batches::record_count(&header, &payload) == 0 {
                *next_offset = offsets.end;
                continue;
            }
            batches::encode_entry(records, &header, &payload)?;
            let used_bytes = self.used_bytes + records.len() - old_len;
            if self.used_bytes > 0 && (used_bytes > self.bytes_max || records.len() > *bytes_max) {
                records.truncate(old_len);
                progress = Progress::Paused;
                break;
            }
            (*next_offset, self.used_bytes) = (offsets.end, used_bytes);
        }
        // Release most of the capacity that was reserved for batches that did not fit.
        records.shrink_to(records.len() * 5 / 4);
        Ok(if *next_offset == bounds.end { Progress::Complete } else { progress })
    }

    /// Records a partition's error. An error after some records is not reported, because it concerns the offset of the
    /// next request.
    pub(super) fn fail(&mut self, slot: Slot, code: Code) {
        self.is_urgent = true;
        let outcome = &mut self.partition(slot).outcome;
        if outcome.records.is_empty() {
            outcome.bounds = Err(code);
        }
    }

    /// The partitions that have been visited without an error, and whose offsets are in range.
    pub(super) fn readable_partitions(&self) -> Vec<Slot> {
        let is_readable = |partition: &PartitionDraft| {
            partition
                .outcome
                .bounds
                .is_ok_and(|bounds| (bounds.start..=bounds.end).contains(&partition.next_offset))
        };
        self.partitions
            .iter()
            .filter(|(_, partition)| is_readable(partition))
            .map(|(slot, _)| *slot)
            .collect()
    }

    /// Sends the consumer to another broker for a partition, and ends the wait. The partition's records are dropped,
    /// because librdkafka would discard them.
    pub(super) fn redirect(&mut self, slot: Slot, broker: i32) {
        let outcome = &mut self.partition(slot).outcome;
        outcome.redirect = Some(broker);
        let dropped_bytes = std::mem::take(&mut outcome.records).len();
        (self.used_bytes, self.is_urgent) = (self.used_bytes - dropped_bytes, true);
    }

    /// Decides the next step. `has_unread` says that a partition may have records which the draft does not have.
    ///
    /// A request that holds records stops waiting for its minimum size once `has_spare_memory` is false. Otherwise a
    /// few consumers with a large minimum and a long wait could hold all memory for responses.
    pub(super) fn next_step(
        &self,
        now: Monotonic,
        has_unread: bool,
        has_spare_memory: impl FnOnce() -> bool,
    ) -> Step {
        let remaining = self.remaining_time(now);
        match self.used_bytes {
            used_bytes if used_bytes >= self.bytes_min || self.is_urgent || remaining.is_zero() => {
                Step::Respond
            }
            0 if has_unread => Step::RetryAfter(remaining.min(BACKOFF)),
            0 => Step::AwaitChange(remaining),
            _ if has_unread || !has_spare_memory() => Step::Respond,
            _ => Step::AwaitChange(remaining.min(MEMORY_CHECK_INTERVAL)),
        }
    }

    pub(super) fn into_outcomes(self) -> BTreeMap<Slot, Outcome> {
        self.partitions.into_iter().map(|(slot, partition)| (slot, partition.outcome)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Monotonic = Monotonic(0);

    /// Returns the draft of a request that waits for 100 bytes, and has `used_bytes`.
    fn draft(max_wait_ms: i32, used_bytes: usize) -> Draft {
        let request = fetch::Request { max_wait_ms, min_bytes: 100, ..Default::default() };
        Draft { used_bytes, ..Draft::new(&request, START) }
    }

    #[test]
    fn request_waits_for_minimum_size_unless_records_are_left_behind_or_memory_is_scarce() {
        // Each case has the bytes so far, whether records are unread, and whether there is spare memory.
        for (used_bytes, has_unread, has_spare_memory, expected) in [
            (0, false, false, Step::AwaitChange(millis(500))),
            (0, true, false, Step::RetryAfter(BACKOFF)),
            (99, false, true, Step::AwaitChange(MEMORY_CHECK_INTERVAL)),
            (99, false, false, Step::Respond),
            (99, true, true, Step::Respond),
            (100, false, true, Step::Respond),
        ] {
            assert_eq!(draft(500, used_bytes).next_step(START, has_unread, || has_spare_memory), expected);
        }
    }

    #[test]
    fn no_wait_passes_deadline() {
        let step_at =
            |draft: Draft, ms, has_unread| draft.next_step(START.after(millis(ms)), has_unread, || true);
        assert_eq!(step_at(draft(500, 0), 499, true), Step::RetryAfter(millis(1)));
        assert_eq!(step_at(draft(500, 1), 499, false), Step::AwaitChange(millis(1)));
        assert_eq!(step_at(draft(500, 0), 500, true), Step::Respond);
        assert_eq!(step_at(draft(i32::MAX, 0), 0, false), Step::AwaitChange(WAIT_MAX));
    }

    #[test]
    fn error_ends_wait_and_is_reported_only_without_records() {
        let mut draft = draft(500, 0);
        let bounds = Offsets::new(Offset::ZERO, 1);
        for (slot, records) in [(Slot(1), vec![]), (Slot(2), vec![0])] {
            draft.add_partition(slot, 0, 100);
            draft.partition(slot).outcome = Outcome { bounds: Ok(bounds), records, redirect: None };
            draft.fail(slot, Code::STORAGE_ERROR);
        }
        assert_eq!(draft.next_step(START, false, || true), Step::Respond);
        let reported = draft.into_outcomes().into_values().map(|outcome| outcome.bounds);
        assert_eq!(Vec::from_iter(reported), [Err(Code::STORAGE_ERROR), Ok(bounds)]);
    }
}
