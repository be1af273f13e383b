//! The durable steps of a replica on their way into the shard's WAL, and the messages that wait for them.
//!
//! Steps enter the WAL in the order of their tickets. A step for which the growing batch has no room waits here, and so
//! do all later steps. Meanwhile the replica takes no bulk data. A message that asserts a step is held until the
//! ticket of that step is durable (R10).
//!
//! No checkpoint begins while a step waits, and only checkpoints free space. So on a full disk a waiting step uses the
//! space that is reserved for such work.

use super::Context;
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::VecDeque;
use tidelog_consensus::{AssertingMessage, LogOpKind, Outgoing};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::memory::{LazyBox, Prefetch};
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordHeader, Ticket};
use tidelog_wal::Wal;

/// The source of the bytes for a step's `Append`.
pub(super) enum AppendSource<'a> {
    None,
    Proposal { meta: &'a EntryMeta, payload: &'a Bytes },
    Message { records: &'a Bytes, metas: &'a [EntryMeta] },
}

/// One durable step. It owns its data, so that it can wait for room.
#[derive(Debug)]
enum DurableStep {
    HardState {
        generation: Generation,
        vote: Option<NodeId>,
    },
    Truncate {
        keep: Position,
    },
    SnapshotMark {
        covered: Position,
    },
    LowWater {
        first: Index,
    },
    Base {
        start: Position,
        keeps: bool,
        snapshot: bool,
        base: Vec<u8>,
    },
    Entry {
        header: RecordHeader,
        payload: Bytes,
    },
    Records {
        records: Bytes,
        metas: Vec<EntryMeta>,
    },
    /// Repaired entries, written at a new place in the WAL.
    Moved {
        records: Bytes,
        metas: Vec<EntryMeta>,
    },
}

/// The writing side of one replica.
#[derive(Debug)]
pub(super) struct LogWriter {
    durable: Ticket,
    held: VecDeque<(Ticket, Outgoing<AssertingMessage>)>,
    /// Steps that the growing batch had no room for, in order.
    unwritten: LazyBox<VecDeque<(Ticket, DurableStep)>>,
}

impl LogWriter {
    pub(super) fn new() -> LogWriter {
        LogWriter { durable: Ticket(0), held: VecDeque::new(), unwritten: LazyBox::default() }
    }

    /// Whether steps wait for room in the WAL.
    pub(super) fn is_blocked(&self) -> bool {
        self.unwritten.allocated().is_some_and(|steps| !steps.is_empty())
    }

    /// How many of the entries, and how many record bytes, may be written now. See [`fitting`].
    pub(super) fn room_for(&self, metas: &[EntryMeta], room: usize) -> (usize, usize) {
        if self.is_blocked() { (0, 0) } else { fitting(metas, room) }
    }

    /// Hands a step to the WAL, or keeps it until there is room.
    pub(super) fn write(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        ticket: Ticket,
        kind: &LogOpKind,
        source: &AppendSource<'_>,
    ) {
        let write = match (kind, source) {
            (LogOpKind::HardState { generation, vote }, _) => {
                DurableStep::HardState { generation: *generation, vote: *vote }
            }
            (LogOpKind::Truncate { keep }, _) => DurableStep::Truncate { keep: *keep },
            (LogOpKind::SnapshotMark { covered }, _) => DurableStep::SnapshotMark { covered: *covered },
            (LogOpKind::LowWater { first }, _) => DurableStep::LowWater { first: *first },
            (LogOpKind::Base { start, keeps, snapshot, base }, _) => {
                DurableStep::Base { start: *start, keeps: *keeps, snapshot: *snapshot, base: base.clone() }
            }
            (LogOpKind::Make(meta), _) => DurableStep::Entry {
                header: RecordHeader::of_meta(meta, id, cx.cluster),
                payload: Bytes::new(),
            },
            (LogOpKind::Configure { entry, payload }, _) => DurableStep::Entry {
                header: RecordHeader {
                    payload_len: u32::try_from(payload.len()).expect("a configuration is small"),
                    payload_crc: entry.payload_crc,
                    ..RecordHeader::of_meta(entry, id, cx.cluster)
                },
                payload: Bytes::copy_from_slice(payload),
            },
            (LogOpKind::Append { first, last }, AppendSource::Proposal { meta, payload }) => {
                assert!(*first == meta.position.index && first == last, "a proposal is one entry");
                return self.write_entry(cx, id, ticket, meta, payload, false);
            }
            (LogOpKind::Append { first, last }, AppendSource::Message { records, metas }) => {
                return self.write_records(cx, id, ticket, *first, *last, records, metas);
            }
            (LogOpKind::Repair { first, last }, AppendSource::Message { records, metas }) => {
                let (records, metas) = part_of(records, metas, *first, *last);
                DurableStep::Moved { records: records.into_owned(), metas: metas.to_vec() }
            }
            (LogOpKind::Append { .. } | LogOpKind::Repair { .. }, _) => panic!("entries without their bytes"),
        };
        self.write_or_wait(cx, id, ticket, write);
    }

    /// Like [`Self::write`], for a proposed entry. `in_place` says that the WAL may keep the payload instead of a copy.
    #[inline]
    pub(super) fn write_entry(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        ticket: Ticket,
        meta: &EntryMeta,
        payload: &Bytes,
        in_place: bool,
    ) {
        let header = RecordHeader {
            payload_len: u32::try_from(payload.len()).expect("checked against the limit"),
            ..RecordHeader::of_meta(meta, id, cx.cluster)
        };
        let mut append = || match in_place {
            true => cx.wal.append_entry_in_place(ticket, &header, payload),
            false => cx.wal.append_entry(ticket, &header, payload),
        };
        if self.is_blocked() || append().is_err() {
            self.wait_for_room(cx, id, ticket, DurableStep::Entry { header, payload: payload.clone() });
        }
    }

    /// Like [`Self::write_entry`], for records that take `payload_bytes` as a framed batch.
    pub(super) fn write_packed<'r>(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        ticket: Ticket,
        meta: &EntryMeta,
        payload_bytes: usize,
        records: impl Iterator<Item = &'r [u8]> + Clone,
    ) {
        let payload_len = u32::try_from(payload_bytes).expect("checked against the limit");
        let header = RecordHeader { payload_len, ..RecordHeader::of_meta(meta, id, cx.cluster) };
        if self.is_blocked() || cx.wal.append_framed(ticket, header, records.clone()).is_err() {
            let payload = crate::request::Batch::from_iter(records).into_payload();
            let header = RecordHeader { payload_crc: tidelog_types::checksum(&payload), ..header };
            self.wait_for_room(cx, id, ticket, DurableStep::Entry { header, payload });
        }
    }

    fn write_records(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        ticket: Ticket,
        first: Index,
        last: Index,
        records: &Bytes,
        metas: &[EntryMeta],
    ) {
        let (records, metas) = part_of(records, metas, first, last);
        let written = !self.is_blocked()
            && match cx.wal.is_full() {
                false => cx.wal.append_records(ticket, id, &records, metas),
                true => cx.wal.append_records_to_log_start(ticket, id, &records, metas),
            }
            .is_ok();
        if !written {
            self.wait_for_room(
                cx,
                id,
                ticket,
                DurableStep::Records { records: records.into_owned(), metas: metas.to_vec() },
            );
        }
    }

    #[cold]
    fn wait_for_room(&mut self, cx: &mut Context<'_>, id: PartitionId, ticket: Ticket, write: DurableStep) {
        if self.unwritten.is_empty() {
            cx.outbox.blocked(id);
        }
        self.unwritten.push_back((ticket, write));
    }

    #[inline(never)]
    fn write_or_wait(&mut self, cx: &mut Context<'_>, id: PartitionId, ticket: Ticket, write: DurableStep) {
        if !self.unwritten.is_empty() || !write.try_into_log(cx.wal, ticket, id) {
            self.wait_for_room(cx, id, ticket, write);
        }
    }

    /// Writes the steps that waited for room. Returns whether any still wait.
    pub(super) fn write_waiting(&mut self, cx: &mut Context<'_>, id: PartitionId) -> bool {
        while let Some((ticket, write)) = self.unwritten.front() {
            if !write.try_into_log(cx.wal, *ticket, id) {
                return true;
            }
            self.unwritten.pop_front();
        }
        false
    }

    /// Records that everything up to `ticket` is durable.
    pub(super) fn note_durable(&mut self, ticket: Ticket) {
        assert!(ticket > self.durable, "tickets become durable in order");
        self.durable = ticket;
    }

    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable
    }

    /// Holds a message until its ticket is durable. A newer reply to the same peer for the same ticket replaces an
    /// older one that it supersedes. Otherwise, on a hanging disk, every heartbeat of the leader would add a message.
    pub(super) fn hold(&mut self, ticket: Ticket, out: Outgoing<AssertingMessage>) {
        let said = |(waits, older): &&mut (Ticket, Outgoing<AssertingMessage>)| {
            *waits == ticket && older.to == out.to && older.message.is_superseded_by(&out.message)
        };
        match self.held.iter_mut().rev().find(said) {
            Some((_, older)) => older.message = out.message,
            None => self.held.push_back((ticket, out)),
        }
    }

    /// Removes the oldest held message, if its ticket is durable.
    pub(super) fn release(&mut self) -> Option<Outgoing<AssertingMessage>> {
        self.held.pop_front_if(|(ticket, _)| *ticket <= self.durable).map(|(_, out)| out)
    }

    /// The number of held messages.
    pub(super) fn held(&self) -> usize {
        self.held.len()
    }

    /// Prefetches the memory that the next entry touches.
    #[inline]
    pub(super) fn prefetch<P: Prefetch>(&self) {
        P::ends(&self.held);
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.held.shrink_to_fit();
        self.unwritten.shrink_if(VecDeque::is_empty);
    }
}

impl DurableStep {
    /// Returns `false` if the WAL has no room for the step now.
    fn try_into_log(&self, wal: &mut Wal, ticket: Ticket, partition: PartitionId) -> bool {
        let written = match self {
            DurableStep::HardState { generation, vote } => {
                wal.append_hard_state(ticket, partition, *generation, *vote)
            }
            DurableStep::Truncate { keep } => wal.append_truncation(ticket, partition, *keep),
            DurableStep::SnapshotMark { covered } => wal.append_snapshot_mark(ticket, partition, *covered),
            DurableStep::LowWater { first } => wal.append_low_water(ticket, partition, *first),
            DurableStep::Base { start, keeps, snapshot, base } => {
                wal.append_base(ticket, partition, *start, *keeps, *snapshot, base)
            }
            DurableStep::Entry { header, payload } if wal.is_full() => wal.append_records_to_log_start(
                ticket,
                partition,
                &record_of(header, payload),
                &[header.meta()],
            ),
            DurableStep::Entry { header, payload } => wal.append_entry(ticket, header, payload),
            DurableStep::Records { records, metas } => {
                wal.append_records_to_log_start(ticket, partition, records, metas)
            }
            DurableStep::Moved { records, metas } => wal.append_repair(ticket, partition, records, metas),
        };
        written.is_ok()
    }
}

/// Encodes a record.
pub(super) fn record_of(header: &RecordHeader, payload: &[u8]) -> Bytes {
    let mut record = vec![0; header.record_bytes()];
    header.encode(&mut record);
    record[header.head_bytes()..][..payload.len()].copy_from_slice(payload);
    Bytes::from(record)
}

/// The bytes and headers of the entries `first ..= last` among those that a message carried.
#[inline(always)]
fn part_of<'m>(
    records: &'m Bytes,
    metas: &'m [EntryMeta],
    first: Index,
    last: Index,
) -> (Cow<'m, Bytes>, &'m [EntryMeta]) {
    let from = metas.iter().position(|m| m.position.index == first);
    let to = metas.iter().rposition(|m| m.position.index == last);
    let (Some(from), Some(to)) = (from, to) else {
        panic!("the replica writes entries {first}..={last} that its message did not carry");
    };
    let start: usize = metas[..from].iter().map(|m| m.record_bytes as usize).sum();
    let bytes: usize = metas[from..=to].iter().map(|m| m.record_bytes as usize).sum();
    let part = if bytes == records.len() {
        Cow::Borrowed(records)
    } else {
        Cow::Owned(records.slice(start..start + bytes))
    };
    (part, &metas[from..=to])
}

/// How many of the entries, and how many record bytes, surely fit a batch with room for
/// a payload of `room` bytes.
pub(super) fn fitting(metas: &[EntryMeta], room: usize) -> (usize, usize) {
    let (mut bytes, mut cost) = (0, 0);
    for (count, meta) in metas.iter().enumerate() {
        let record = meta.record_bytes as usize;
        // A change of generation takes a span in the footer.
        cost += record + if meta.prev_generation == meta.position.generation { 0 } else { 2 * RECORD_ALIGN };
        if cost > room {
            return (count, bytes);
        }
        bytes += record;
    }
    (metas.len(), bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{ID, Services, follower, header, run};

    fn reply(matched: u64) -> Outgoing<AssertingMessage> {
        let message =
            AssertingMessage::AppendReply { generation: Generation(1), matched: Index(matched), round: 1 };
        Outgoing { to: follower(|_| {}).member(), message }
    }

    #[test]
    fn a_message_is_held_until_its_ticket_is_durable() {
        let mut writer = LogWriter::new();
        writer.hold(Ticket(1), reply(1));
        writer.hold(Ticket(2), reply(2));
        assert_eq!(writer.release(), None);
        writer.note_durable(Ticket(1));
        assert_eq!((writer.release(), writer.release()), (Some(reply(1)), None));
    }

    #[test]
    fn a_held_reply_is_replaced_only_by_one_that_says_as_much() {
        let mut writer = LogWriter::new();
        [1, 3, 2].into_iter().for_each(|matched| writer.hold(Ticket(1), reply(matched)));
        writer.note_durable(Ticket(1));
        assert_eq!(std::iter::from_fn(|| writer.release()).collect::<Vec<_>>(), [reply(3), reply(2)]);
    }

    #[test]
    fn steps_that_wait_when_the_disk_fills_up_are_written() {
        Services::default().lend(|cx| {
            let (mut writer, records) = (LogWriter::new(), |index| run(index, index).pieces.remove(0));
            let steps = [
                DurableStep::HardState { generation: Generation(1), vote: None },
                DurableStep::Entry { header: header(1), payload: Bytes::new() },
                DurableStep::Records { records: records(2), metas: vec![header(2).meta()] },
                DurableStep::Moved { records: records(1), metas: vec![header(1).meta()] },
            ];
            (1..).zip(steps).for_each(|(ticket, step)| writer.wait_for_room(cx, ID, Ticket(ticket), step));
            cx.wal.refuse_entries_until(tidelog_types::Monotonic(u64::MAX));
            assert!(cx.wal.is_full() && !writer.write_waiting(cx, ID));
        });
    }

    #[test]
    fn a_change_of_generation_needs_room_beyond_its_record() {
        let metas = [1, 2, 3].map(|index| header(index).meta());
        let record = metas[1].record_bytes as usize;
        assert_eq!(fitting(&metas[1..], 2 * record), (2, 2 * record));
        assert_eq!(fitting(&metas, metas[0].record_bytes as usize), (0, 0), "entry 1 begins a generation");
    }
}
