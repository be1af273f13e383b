//! Submits a replica's log writes to the shard's WAL, and defers the messages that depend on them.
//!
//! Writes enter the WAL in the order of their tickets. If the WAL's growing batch has no room for a write, that write
//! and all later ones wait here, and the replica accepts no bulk data in the meantime. A message that asserts a write,
//! such as a vote or an acknowledgement, is deferred until the write's ticket is durable (requirement R10 in
//! `docs/internals/requirements.md`).
//!
//! Only a WAL checkpoint frees space, and no checkpoint begins while a write waits. On a full disk, a waiting write
//! would therefore wait forever, so it uses the space that is reserved for work that frees space.

use crate::replica::ports::{Outbox, Peers};
use crate::replica::records::{encode_record, fitting_prefix};
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::VecDeque;
use tidelog_consensus::{AssertingMessage, LogOpKind, Outgoing, Replica};
use tidelog_types::memory::LazyBox;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position, RecordHeader, Ticket};
use tidelog_wal::Wal;

/// The source of the entry bytes for a protocol step's `Append`.
pub(crate) enum AppendSource<'a> {
    /// The step appends no entries whose bytes come from the caller.
    None,
    /// An entry that this leader has just proposed.
    Proposal { meta: &'a EntryMeta, payload: &'a Bytes },
    /// The encoded entries of a peer's message.
    Message { records: &'a Bytes, metas: &'a [EntryMeta] },
}

/// The shard's WAL, as the writer of one partition sees it.
pub(crate) struct PartitionWal<'a> {
    wal: &'a mut Wal,
    outbox: &'a mut Outbox,
    cluster_tag: u32,
    partition: PartitionId,
}

impl<'a> PartitionWal<'a> {
    #[inline]
    pub(crate) fn new(
        wal: &'a mut Wal,
        outbox: &'a mut Outbox,
        cluster_tag: u32,
        partition: PartitionId,
    ) -> Self {
        PartitionWal { wal, outbox, cluster_tag, partition }
    }

    #[inline]
    pub(super) fn wal(&self) -> &Wal {
        self.wal
    }

    #[inline]
    fn header(&self, meta: &EntryMeta) -> RecordHeader {
        RecordHeader::of_meta(meta, self.partition, self.cluster_tag)
    }
}

/// One write to the log. It owns its data, so that it can wait for room in the WAL.
#[derive(Debug)]
enum LogWrite {
    /// The generation and the vote in it.
    HardState {
        generation: Generation,
        vote: Option<NodeId>,
    },
    Truncate {
        last_retained: Position,
    },
    /// Records that a durable snapshot covers the entries up to `covered`.
    SnapshotMark {
        covered: Position,
    },
    /// Removes the entries below `first`.
    LowWater {
        first: Index,
    },
    /// Makes the log begin after `start`. `encoded` has the log's state at that entry.
    SnapshotPoint {
        start: Position,
        retains_suffix: bool,
        has_snapshot: bool,
        encoded: Vec<u8>,
    },
    /// One entry that this replica has created.
    Entry {
        header: RecordHeader,
        payload: Bytes,
    },
    /// Entries that arrived from the leader, already encoded.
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
pub(crate) struct WalWriter {
    /// All writes up to this ticket are durable.
    durable_ticket: Ticket,
    deferred_messages: VecDeque<(Ticket, Outgoing<AssertingMessage>)>,
    /// The writes for which the growing batch had no room, in ticket order.
    blocked_writes: LazyBox<VecDeque<(Ticket, LogWrite)>>,
}

impl WalWriter {
    pub(crate) fn new() -> WalWriter {
        WalWriter {
            durable_ticket: Ticket(0),
            deferred_messages: VecDeque::new(),
            blocked_writes: LazyBox::default(),
        }
    }

    /// Whether writes are waiting for room in the WAL.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked_writes.allocated().is_some_and(|writes| !writes.is_empty())
    }

    /// How many of the entries, and how many record bytes, may be written now. See [`fitting_prefix`].
    pub(crate) fn room_for(&self, metas: &[EntryMeta], room: usize) -> (usize, usize) {
        if self.is_blocked() { (0, 0) } else { fitting_prefix(metas, room) }
    }

    /// Submits a write to the WAL, or queues it until there is room.
    pub(crate) fn write(
        &mut self,
        log: &mut PartitionWal<'_>,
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
            (LogOpKind::SnapshotPoint { start, retains_suffix, has_snapshot, encoded }, _) => {
                LogWrite::SnapshotPoint {
                    start: *start,
                    retains_suffix: *retains_suffix,
                    has_snapshot: *has_snapshot,
                    encoded: encoded.clone(),
                }
            }
            (LogOpKind::AppendControl(meta), _) => {
                LogWrite::Entry { header: log.header(meta), payload: Bytes::new() }
            }
            (LogOpKind::AppendConfiguration { entry, payload }, _) => LogWrite::Entry {
                header: RecordHeader {
                    payload_len: u32::try_from(payload.len())
                        .expect("an encoded configuration is far below 4 GiB"),
                    payload_crc: entry.payload_crc,
                    ..log.header(entry)
                },
                payload: Bytes::copy_from_slice(payload),
            },
            (LogOpKind::Append { first, last }, AppendSource::Proposal { meta, payload }) => {
                assert!(*first == meta.position.index && first == last, "a proposal is one entry");
                let in_place = false;
                return self.write_entry(log, ticket, meta, payload, in_place);
            }
            (LogOpKind::Append { first, last }, AppendSource::Message { records, metas }) => {
                return self.write_records(log, ticket, *first, *last, records, metas);
            }
            (LogOpKind::Repair { first, last }, AppendSource::Message { records, metas }) => {
                let (records, metas) = slice_entries(records, metas, *first, *last);
                LogWrite::Repair { records: records.into_owned(), metas: metas.to_vec() }
            }
            (LogOpKind::Append { .. } | LogOpKind::Repair { .. }, _) => {
                panic!("the bytes of the entries to write are missing")
            }
        };
        self.write_or_wait(log, ticket, write);
    }

    /// Like [`Self::write`], for a proposed entry. If `in_place` is set, the WAL may reference the payload instead of
    /// copying it.
    #[inline]
    pub(super) fn write_entry(
        &mut self,
        log: &mut PartitionWal<'_>,
        ticket: Ticket,
        meta: &EntryMeta,
        payload: &Bytes,
        in_place: bool,
    ) {
        let mut header = RecordHeader {
            payload_len: u32::try_from(payload.len()).expect("oversized payloads were rejected"),
            ..log.header(meta)
        };
        header.set_record_time(payload);
        let mut append = || match in_place {
            true => log.wal.append_entry_in_place(ticket, &header, payload),
            false => log.wal.append_entry(ticket, &header, payload),
        };
        if self.is_blocked() || append().is_err() {
            self.wait_for_room(log, ticket, LogWrite::Entry { header, payload: payload.clone() });
        }
    }

    /// Like [`Self::write_entry`], for the records of several appends that share one entry. `payload_bytes` is their
    /// total size, including the length prefix of each record.
    pub(super) fn write_packed<'r>(
        &mut self,
        log: &mut PartitionWal<'_>,
        ticket: Ticket,
        meta: &EntryMeta,
        payload_bytes: usize,
        records: impl Iterator<Item = &'r [u8]> + Clone,
    ) {
        let payload_len = u32::try_from(payload_bytes).expect("the size of a packed entry is limited");
        let header = RecordHeader { payload_len, ..log.header(meta) };
        if self.is_blocked() || log.wal.append_framed(ticket, header, records.clone()).is_err() {
            let payload = crate::request::Batch::from_iter(records).into_payload();
            let header = RecordHeader { payload_crc: tidelog_types::checksum(&payload), ..header };
            self.wait_for_room(log, ticket, LogWrite::Entry { header, payload });
        }
    }

    fn write_records(
        &mut self,
        log: &mut PartitionWal<'_>,
        ticket: Ticket,
        first: Index,
        last: Index,
        records: &Bytes,
        metas: &[EntryMeta],
    ) {
        let (records, metas) = slice_entries(records, metas, first, last);
        let is_written = !self.is_blocked()
            && match log.wal.is_full() {
                false => log.wal.append_records(ticket, log.partition, &records, metas),
                true => log.wal.append_records_to_log_start(ticket, log.partition, &records, metas),
            }
            .is_ok();
        if !is_written {
            self.wait_for_room(
                log,
                ticket,
                LogWrite::Records { records: records.into_owned(), metas: metas.to_vec() },
            );
        }
    }

    fn wait_for_room(&mut self, log: &mut PartitionWal<'_>, ticket: Ticket, write: LogWrite) {
        if self.blocked_writes.is_empty() {
            log.outbox.report_blocked(log.partition);
        }
        self.blocked_writes.push_back((ticket, write));
    }

    fn write_or_wait(&mut self, log: &mut PartitionWal<'_>, ticket: Ticket, write: LogWrite) {
        if !self.blocked_writes.is_empty() || !write.try_append(log.wal, ticket, log.partition) {
            self.wait_for_room(log, ticket, write);
        }
    }

    /// Retries the writes that waited for room. Returns whether any still wait.
    pub(crate) fn retry_blocked(&mut self, log: &mut PartitionWal<'_>) -> bool {
        while let Some((ticket, write)) = self.blocked_writes.front() {
            if !write.try_append(log.wal, *ticket, log.partition) {
                return true;
            }
            self.blocked_writes.pop_front();
        }
        false
    }

    /// Records that everything up to `ticket` is durable.
    pub(crate) fn on_durable(&mut self, ticket: Ticket) {
        assert!(ticket > self.durable_ticket, "tickets become durable in order");
        self.durable_ticket = ticket;
    }

    /// Sends each of `messages` whose ticket is durable, and defers the others.
    #[inline]
    pub(crate) fn send_when_durable(
        &mut self,
        replica: &Replica,
        peers: &mut Peers<'_>,
        messages: &mut Vec<(Ticket, Outgoing<AssertingMessage>)>,
    ) {
        for (ticket, outgoing) in messages.drain(..) {
            if ticket <= self.durable_ticket {
                peers.send_asserting(replica, outgoing);
            } else {
                self.defer(ticket, outgoing);
            }
        }
    }

    /// Sends the deferred messages whose tickets have become durable, except those that are no longer true.
    #[inline]
    pub(crate) fn send_deferred(&mut self, replica: &Replica, peers: &mut Peers<'_>) {
        while let Some(outgoing) = self.pop_sendable() {
            if replica.release(&outgoing.message) {
                peers.send_asserting(replica, outgoing);
            }
        }
    }

    /// Defers a message until its ticket is durable. A newer reply to the same peer for the same ticket replaces an
    /// older one that it supersedes. Otherwise, while the disk hangs, every heartbeat from the leader would add a
    /// message.
    fn defer(&mut self, ticket: Ticket, outgoing: Outgoing<AssertingMessage>) {
        let is_superseded = |(older_ticket, older): &&mut (Ticket, Outgoing<AssertingMessage>)| {
            *older_ticket == ticket
                && older.to == outgoing.to
                && older.message.is_superseded_by(&outgoing.message)
        };
        match self.deferred_messages.iter_mut().rev().find(is_superseded) {
            Some((_, older)) => older.message = outgoing.message,
            None => self.deferred_messages.push_back((ticket, outgoing)),
        }
    }

    /// Removes the oldest deferred message, if its ticket is durable.
    fn pop_sendable(&mut self) -> Option<Outgoing<AssertingMessage>> {
        self.deferred_messages
            .pop_front_if(|(ticket, _)| *ticket <= self.durable_ticket)
            .map(|(_, outgoing)| outgoing)
    }

    /// The number of deferred messages.
    pub(crate) fn deferred_count(&self) -> usize {
        self.deferred_messages.len()
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.deferred_messages.shrink_to_fit();
        self.blocked_writes.shrink_if(VecDeque::is_empty);
    }
}

impl LogWrite {
    /// Appends the write to the WAL. Returns `false` if the WAL has no room for it now.
    fn try_append(&self, wal: &mut Wal, ticket: Ticket, partition: PartitionId) -> bool {
        let result = match self {
            LogWrite::HardState { generation, vote } => {
                wal.append_hard_state(ticket, partition, *generation, *vote)
            }
            LogWrite::Truncate { last_retained } => wal.append_truncation(ticket, partition, *last_retained),
            LogWrite::SnapshotMark { covered } => wal.append_snapshot_mark(ticket, partition, *covered),
            LogWrite::LowWater { first } => wal.append_low_water(ticket, partition, *first),
            LogWrite::SnapshotPoint { start, retains_suffix, has_snapshot, encoded } => {
                wal.append_snapshot_point(ticket, partition, *start, *retains_suffix, *has_snapshot, encoded)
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
        result.is_ok()
    }
}

/// The bytes and headers of the entries `first ..= last` among those that a message carried.
#[inline]
fn slice_entries<'m>(
    records: &'m Bytes,
    metas: &'m [EntryMeta],
    first: Index,
    last: Index,
) -> (Cow<'m, Bytes>, &'m [EntryMeta]) {
    let first_slot = metas.iter().position(|meta| meta.position.index == first);
    let last_slot = metas.iter().rposition(|meta| meta.position.index == last);
    let (Some(first_slot), Some(last_slot)) = (first_slot, last_slot) else {
        panic!("the replica writes entries {first}..={last} that its message did not carry");
    };
    let start_byte: usize = metas[..first_slot].iter().map(|meta| meta.record_bytes as usize).sum();
    let bytes: usize = metas[first_slot..=last_slot].iter().map(|meta| meta.record_bytes as usize).sum();
    let sliced_records = if bytes == records.len() {
        Cow::Borrowed(records)
    } else {
        Cow::Owned(records.slice(start_byte..start_byte + bytes))
    };
    (sliced_records, &metas[first_slot..=last_slot])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::PeerBody;
    use crate::replica::testing::{ID, TestPeers, TestWal, entry_range, follower, header};
    use tidelog_consensus::Message;

    fn reply(matched: u64) -> Outgoing<AssertingMessage> {
        let message =
            AssertingMessage::AppendReply { generation: Generation(1), matched: Index(matched), round: 1 };
        Outgoing { to: follower(|_| {}).member(), message }
    }

    #[test]
    fn message_is_deferred_until_its_ticket_is_durable() {
        let mut writer = WalWriter::new();
        writer.defer(Ticket(1), reply(1));
        writer.defer(Ticket(2), reply(2));
        assert_eq!(writer.pop_sendable(), None);
        writer.on_durable(Ticket(1));
        assert_eq!((writer.pop_sendable(), writer.pop_sendable()), (Some(reply(1)), None));
    }

    #[test]
    fn deferred_reply_is_replaced_only_when_superseded() {
        let mut writer = WalWriter::new();
        [1, 3, 2].into_iter().for_each(|matched| writer.defer(Ticket(1), reply(matched)));
        writer.on_durable(Ticket(1));
        assert_eq!(std::iter::from_fn(|| writer.pop_sendable()).collect::<Vec<_>>(), [reply(3), reply(2)]);
    }

    #[test]
    fn blocked_writes_succeed_on_full_disk() {
        let mut test_wal = TestWal::default();
        let mut outbox = Outbox::default();
        let log = &mut PartitionWal::new(&mut test_wal.wal, &mut outbox, 0, ID);
        let mut writer = WalWriter::new();
        let records = |index| entry_range(index, index).buffers.remove(0);
        let writes = [
            LogWrite::HardState { generation: Generation(1), vote: None },
            LogWrite::Entry { header: header(1), payload: Bytes::new() },
            LogWrite::Records { records: records(2), metas: vec![header(2).meta()] },
            LogWrite::Repair { records: records(1), metas: vec![header(1).meta()] },
        ];
        (1..).zip(writes).for_each(|(ticket, write)| writer.wait_for_room(log, Ticket(ticket), write));
        log.wal.reject_entries_until(tidelog_types::Monotonic(u64::MAX));
        assert!(log.wal.is_full() && !writer.retry_blocked(log));
    }

    #[test]
    fn acknowledgement_is_sent_only_after_its_ticket_is_durable() {
        let mut writer = WalWriter::new();
        let mut peers = TestPeers::default();
        let replica = follower(|_| {});
        writer.on_durable(Ticket(1));
        writer.send_when_durable(
            &replica,
            &mut peers.port(),
            &mut vec![(Ticket(1), reply(1)), (Ticket(2), reply(2))],
        );
        writer.send_deferred(&replica, &mut peers.port());
        assert_eq!(peers.sent, [PeerBody::Raft(Message::Asserting(reply(1).message))]);
        assert_eq!(writer.deferred_count(), 1);
    }
}
