//! Submits a replica's log writes to the shard's WAL, and defers the messages that depend on them.
//!
//! Writes enter the WAL in the order of their tickets (sequence numbers). If the WAL's growing batch, the one that is
//! being filled, has no room for a write, that write and all later ones wait here, and the replica accepts no bulk data
//! in the meantime. A message that asserts a write, such as a vote or an acknowledgement, is deferred until the write's
//! ticket is durable (R10).
//!
//! No checkpoint begins while a write waits, and only checkpoints free space. So on a full disk, a waiting write uses
//! the space that is reserved for work that frees space.

use super::Context;
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::VecDeque;
use tidelog_consensus::{AssertingMessage, LogOpKind, Outgoing};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::memory::LazyBox;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordHeader, Ticket};
use tidelog_wal::Wal;

/// The source of the entry bytes for a protocol step's `Append`.
pub(super) enum AppendSource<'a> {
    None,
    Proposal { meta: &'a EntryMeta, payload: &'a Bytes },
    Message { records: &'a Bytes, metas: &'a [EntryMeta] },
}

/// One write to the log. It owns its data, so that it can wait for room in the WAL.
#[derive(Debug)]
enum LogWrite {
    HardState {
        generation: Generation,
        vote: Option<NodeId>,
    },
    Truncate {
        last_retained: Position,
    },
    SnapshotMark {
        covered: Position,
    },
    LowWater {
        first: Index,
    },
    SnapshotPoint {
        start: Position,
        retains_entries: bool,
        has_snapshot: bool,
        encoded: Vec<u8>,
    },
    Entry {
        header: RecordHeader,
        payload: Bytes,
    },
    Records {
        records: Bytes,
        metas: Vec<EntryMeta>,
    },
    /// Repaired entries, which are written to a new location in the WAL.
    Repair {
        records: Bytes,
        metas: Vec<EntryMeta>,
    },
}

/// The writing side of one replica.
#[derive(Debug)]
pub(super) struct LogWriter {
    durable: Ticket,
    deferred_messages: VecDeque<(Ticket, Outgoing<AssertingMessage>)>,
    /// The writes for which the growing batch had no room, in ticket order.
    blocked_writes: LazyBox<VecDeque<(Ticket, LogWrite)>>,
}

impl LogWriter {
    pub(super) fn new() -> LogWriter {
        LogWriter {
            durable: Ticket(0),
            deferred_messages: VecDeque::new(),
            blocked_writes: LazyBox::default(),
        }
    }

    /// Whether writes are waiting for room in the WAL.
    pub(super) fn is_blocked(&self) -> bool {
        self.blocked_writes.allocated().is_some_and(|writes| !writes.is_empty())
    }

    /// How many of the entries, and how many record bytes, may be written now. See [`fitting_prefix`].
    pub(super) fn room_for(&self, metas: &[EntryMeta], room: usize) -> (usize, usize) {
        if self.is_blocked() { (0, 0) } else { fitting_prefix(metas, room) }
    }

    /// Submits a write to the WAL, or queues it until there is room.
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
                LogWrite::HardState { generation: *generation, vote: *vote }
            }
            (LogOpKind::Truncate { keep: last_retained }, _) => {
                LogWrite::Truncate { last_retained: *last_retained }
            }
            (LogOpKind::SnapshotMark { covered }, _) => LogWrite::SnapshotMark { covered: *covered },
            (LogOpKind::LowWater { first }, _) => LogWrite::LowWater { first: *first },
            (
                LogOpKind::SnapshotPoint { start, retains_suffix: retains_entries, has_snapshot, encoded },
                _,
            ) => LogWrite::SnapshotPoint {
                start: *start,
                retains_entries: *retains_entries,
                has_snapshot: *has_snapshot,
                encoded: encoded.clone(),
            },
            (LogOpKind::AppendControl(meta), _) => {
                LogWrite::Entry { header: RecordHeader::of_meta(meta, id, cx.cluster), payload: Bytes::new() }
            }
            (LogOpKind::AppendConfiguration { entry, payload }, _) => LogWrite::Entry {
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
                let (records, metas) = slice_entries(records, metas, *first, *last);
                LogWrite::Repair { records: records.into_owned(), metas: metas.to_vec() }
            }
            (LogOpKind::Append { .. } | LogOpKind::Repair { .. }, _) => {
                panic!("the bytes of the entries to write are missing")
            }
        };
        self.write_or_wait(cx, id, ticket, write);
    }

    /// Like [`Self::write`], for a proposed entry. If `in_place` is set, the WAL may reference the payload instead of
    /// copying it.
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
            self.wait_for_room(cx, id, ticket, LogWrite::Entry { header, payload: payload.clone() });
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
            self.wait_for_room(cx, id, ticket, LogWrite::Entry { header, payload });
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
        let (records, metas) = slice_entries(records, metas, first, last);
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
                LogWrite::Records { records: records.into_owned(), metas: metas.to_vec() },
            );
        }
    }

    fn wait_for_room(&mut self, cx: &mut Context<'_>, id: PartitionId, ticket: Ticket, write: LogWrite) {
        if self.blocked_writes.is_empty() {
            cx.outbox.report_blocked(id);
        }
        self.blocked_writes.push_back((ticket, write));
    }

    fn write_or_wait(&mut self, cx: &mut Context<'_>, id: PartitionId, ticket: Ticket, write: LogWrite) {
        if !self.blocked_writes.is_empty() || !write.try_append(cx.wal, ticket, id) {
            self.wait_for_room(cx, id, ticket, write);
        }
    }

    /// Retries the writes that waited for room. Returns whether any still wait.
    pub(super) fn retry_blocked(&mut self, cx: &mut Context<'_>, id: PartitionId) -> bool {
        while let Some((ticket, write)) = self.blocked_writes.front() {
            if !write.try_append(cx.wal, *ticket, id) {
                return true;
            }
            self.blocked_writes.pop_front();
        }
        false
    }

    /// Records that everything up to `ticket` is durable.
    pub(super) fn on_durable(&mut self, ticket: Ticket) {
        assert!(ticket > self.durable, "tickets become durable in order");
        self.durable = ticket;
    }

    pub(super) fn is_durable(&self, ticket: Ticket) -> bool {
        ticket <= self.durable
    }

    /// Defers a message until its ticket is durable. A newer reply to the same peer for the same ticket replaces an
    /// older one that it supersedes. Otherwise, while the disk hangs, every heartbeat from the leader would add a
    /// message.
    pub(super) fn defer(&mut self, ticket: Ticket, out: Outgoing<AssertingMessage>) {
        let is_superseded = |(older_ticket, older): &&mut (Ticket, Outgoing<AssertingMessage>)| {
            *older_ticket == ticket && older.to == out.to && older.message.is_superseded_by(&out.message)
        };
        match self.deferred_messages.iter_mut().rev().find(is_superseded) {
            Some((_, older)) => older.message = out.message,
            None => self.deferred_messages.push_back((ticket, out)),
        }
    }

    /// Removes the oldest deferred message, if its ticket is durable.
    pub(super) fn pop_sendable(&mut self) -> Option<Outgoing<AssertingMessage>> {
        self.deferred_messages.pop_front_if(|(ticket, _)| *ticket <= self.durable).map(|(_, out)| out)
    }

    /// The number of deferred messages.
    pub(super) fn deferred_count(&self) -> usize {
        self.deferred_messages.len()
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.deferred_messages.shrink_to_fit();
        self.blocked_writes.shrink_if(VecDeque::is_empty);
    }
}

impl LogWrite {
    /// Appends the write to the WAL. Returns `false` if the WAL has no room for it now.
    fn try_append(&self, wal: &mut Wal, ticket: Ticket, partition: PartitionId) -> bool {
        let written = match self {
            LogWrite::HardState { generation, vote } => {
                wal.append_hard_state(ticket, partition, *generation, *vote)
            }
            LogWrite::Truncate { last_retained } => wal.append_truncation(ticket, partition, *last_retained),
            LogWrite::SnapshotMark { covered } => wal.append_snapshot_mark(ticket, partition, *covered),
            LogWrite::LowWater { first } => wal.append_low_water(ticket, partition, *first),
            LogWrite::SnapshotPoint { start, retains_entries, has_snapshot, encoded } => {
                wal.append_snapshot_point(ticket, partition, *start, *retains_entries, *has_snapshot, encoded)
            }
            LogWrite::Entry { header, payload } if wal.is_full() => wal.append_records_to_log_start(
                ticket,
                partition,
                &encode_record(header, payload),
                &[header.meta()],
            ),
            LogWrite::Entry { header, payload } => wal.append_entry(ticket, header, payload),
            LogWrite::Records { records, metas } => {
                wal.append_records_to_log_start(ticket, partition, records, metas)
            }
            LogWrite::Repair { records, metas } => wal.append_repair(ticket, partition, records, metas),
        };
        written.is_ok()
    }
}

/// Encodes a record.
pub(super) fn encode_record(header: &RecordHeader, payload: &[u8]) -> Bytes {
    let mut record = vec![0; header.record_bytes()];
    header.encode(&mut record);
    record[header.header_bytes()..][..payload.len()].copy_from_slice(payload);
    Bytes::from(record)
}

/// The bytes and headers of the entries `first ..= last` among those that a message carried.
#[inline]
fn slice_entries<'m>(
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

/// Returns how many of the entries, and how many record bytes, are guaranteed to fit in a batch that has room for a
/// payload of `room` bytes.
pub(super) fn fitting_prefix(metas: &[EntryMeta], room: usize) -> (usize, usize) {
    let (mut bytes, mut cost) = (0, 0);
    for (count, meta) in metas.iter().enumerate() {
        let record = meta.record_bytes as usize;
        // A change of generation also needs a span in the batch's footer.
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
    use crate::replica::testing::{ID, Services, entry_range, follower, header};

    fn reply(matched: u64) -> Outgoing<AssertingMessage> {
        let message =
            AssertingMessage::AppendReply { generation: Generation(1), matched: Index(matched), round: 1 };
        Outgoing { to: follower(|_| {}).member(), message }
    }

    #[test]
    fn message_is_deferred_until_its_ticket_is_durable() {
        let mut writer = LogWriter::new();
        writer.defer(Ticket(1), reply(1));
        writer.defer(Ticket(2), reply(2));
        assert_eq!(writer.pop_sendable(), None);
        writer.on_durable(Ticket(1));
        assert_eq!((writer.pop_sendable(), writer.pop_sendable()), (Some(reply(1)), None));
    }

    #[test]
    fn deferred_reply_is_replaced_only_when_superseded() {
        let mut writer = LogWriter::new();
        [1, 3, 2].into_iter().for_each(|matched| writer.defer(Ticket(1), reply(matched)));
        writer.on_durable(Ticket(1));
        assert_eq!(std::iter::from_fn(|| writer.pop_sendable()).collect::<Vec<_>>(), [reply(3), reply(2)]);
    }

    #[test]
    fn blocked_writes_succeed_on_full_disk() {
        Services::default().with_context(|cx| {
            let (mut writer, records) =
                (LogWriter::new(), |index| entry_range(index, index).buffers.remove(0));
            let writes = [
                LogWrite::HardState { generation: Generation(1), vote: None },
                LogWrite::Entry { header: header(1), payload: Bytes::new() },
                LogWrite::Records { records: records(2), metas: vec![header(2).meta()] },
                LogWrite::Repair { records: records(1), metas: vec![header(1).meta()] },
            ];
            (1..).zip(writes).for_each(|(ticket, write)| writer.wait_for_room(cx, ID, Ticket(ticket), write));
            cx.wal.reject_entries_until(tidelog_types::Monotonic(u64::MAX));
            assert!(cx.wal.is_full() && !writer.retry_blocked(cx, ID));
        });
    }

    #[test]
    fn generation_change_needs_extra_room() {
        let metas = [1, 2, 3].map(|index| header(index).meta());
        let record = metas[1].record_bytes as usize;
        assert_eq!(fitting_prefix(&metas[1..], 2 * record), (2, 2 * record));
        assert_eq!(
            fitting_prefix(&metas, metas[0].record_bytes as usize),
            (0, 0),
            "entry 1 begins a generation"
        );
    }
}
