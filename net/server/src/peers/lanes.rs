//! The send queue of one peer. It has two priority *lanes*: urgent messages are sent ahead of bulk data, and both
//! lanes are bounded (requirements R7 and R8 in `docs/internals/requirements.md`).
//!
//! Every message without records is urgent. Each takes one 64-byte slot, and consecutive urgent messages share a frame.
//! Shard heartbeats keep their position among the urgent messages, because a heartbeat describes the state after the
//! messages that precede it. Each message is encoded only once, directly into its lane's slot array.
//!
//! The bulk lane holds only the frames of the next send, whose size is the [`SendBudget`]. Further bulk messages wait
//! in the [`FairQueue`], which serves their partitions in turn and splits large messages into fragments.
//!
//! Consecutive small appends share a frame, even if they belong to different partitions. A shared frame stays below the
//! size of a large payload, for which the receiver would allocate an aligned buffer.

use super::fair_queue::{BulkMessage, FairQueue, Fragment, SendLimits};
use super::send_budget::SendBudget;
use crate::wire::{
    FragmentHeader, FrameKind, HEADER_BYTES, META_BYTES_MAX, SLOT_BYTES, encode_message, encode_replica_pair,
    encode_shard_heartbeat, set_share, shard_heartbeat_fields,
};
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_connection::{SEND_BYTES_MAX, SendBuffer};
use tidelog_io::BufferList;
use tidelog_node::internal::transport::{LEADER_WATERMARKS_MAX, PeerBody, PeerMessage, ShardHeartbeat};
use tidelog_types::PartitionId;
use tidelog_types::limits::{APPEND_BYTES_MAX, LARGE_PAYLOAD_BYTES};
use tidelog_types::memory::RETAINED_QUEUE_CAPACITY;

/// The maximum number of messages in one frame, allowing each an extra slot for its *replica pair*, which identifies
/// the sending and the receiving replica.
const FRAME_MESSAGES_MAX: usize = META_BYTES_MAX as usize / (2 * SLOT_BYTES);

/// The limit on the bytes that one partition may queue on a slow link, as a multiple of the send budget. Sending them
/// takes longer than a heartbeat interval, and the leader queues more at least that often, so the link stays busy.
const QUEUED_BUDGETS_MAX: usize = 64;
/// The limit on bulk data, divided by this number, is reserved for small appends of partitions with nothing queued.
const RESERVE_DIVISOR: usize = 4;

/// A queued frame, described by how much of its lane's arrays it covers.
#[derive(Clone, Copy, Debug)]
struct QueuedFrame {
    kind: FrameKind,
    messages: usize,
    slots: usize,
    buffers: usize,
    record_bytes: usize,
    /// The bytes of the last message's records.
    last_record_bytes: usize,
}

impl QueuedFrame {
    fn new(kind: FrameKind) -> QueuedFrame {
        QueuedFrame { kind, messages: 0, slots: 0, buffers: 0, record_bytes: 0, last_record_bytes: 0 }
    }

    /// Whether another message may be added to the frame.
    fn can_add(&self, kind: FrameKind, record_bytes: usize) -> bool {
        self.kind == kind
            && kind != FrameKind::Fetched
            && self.messages < FRAME_MESSAGES_MAX
            && self.record_bytes + record_bytes < LARGE_PAYLOAD_BYTES
    }
}

/// A queue of frames in send order. The last frame may still grow.
#[derive(Debug, Default)]
struct Lane {
    frames: VecDeque<QueuedFrame>,
    /// The encoded messages of all frames. A message is preceded by a slot for its replica pair if it needs one.
    slots: Vec<[u8; SLOT_BYTES]>,
    messages: usize,
}

impl Lane {
    /// Encodes a message into the last frame or a new one, and returns that frame.
    #[inline]
    fn push(&mut self, kind: FrameKind, message: &PeerMessage, record_bytes: usize) -> &mut QueuedFrame {
        if !self.frames.back().is_some_and(|last| last.can_add(kind, record_bytes)) {
            self.frames.push_back(QueuedFrame::new(kind));
        }
        let frame = self.frames.back_mut().expect("a frame was pushed above if the lane had none");
        if record_bytes > 0 {
            // The previous message is no longer the last of its frame, so it must state the length of its records.
            if let Some(previous_slot) = self.slots.last_mut().filter(|_| frame.messages > 0) {
                set_share(previous_slot, frame.last_record_bytes as u32);
            }
            (frame.record_bytes, frame.last_record_bytes) = (frame.record_bytes + record_bytes, record_bytes);
        }
        if let Some(replica_slot) = encode_replica_pair(message.partition, message.replicas) {
            self.slots.push(replica_slot);
            frame.slots += 1;
        }
        self.slots.push(encode_message(message.partition, &message.message));
        frame.slots += 1;
        frame.messages += 1;
        self.messages += 1;
        frame
    }

    fn shrink(&mut self) {
        self.frames.shrink_to(RETAINED_QUEUE_CAPACITY);
        self.slots.shrink_to(2 * RETAINED_QUEUE_CAPACITY);
    }
}

/// The kind of the frame that carries a message with records.
fn bulk_kind(message: &PeerMessage) -> FrameKind {
    match message.message {
        PeerBody::Repair(_)
        | PeerBody::Snapshot(_)
        | PeerBody::Command
        | PeerBody::Deleted { .. }
        | PeerBody::Link { .. }
        | PeerBody::Fitness(_)
        | PeerBody::Copy { .. } => FrameKind::Fetched,
        PeerBody::Raft(_) => FrameKind::Append,
    }
}

/// The bytes that a message counts in addition to its records, as if it had a frame of its own.
fn head_bytes(message: &PeerMessage) -> usize {
    HEADER_BYTES + SLOT_BYTES * (1 + usize::from(message.replicas != Default::default()))
}

/// The bulk frames of the next send.
#[derive(Debug, Default)]
struct BulkLane {
    lane: Lane,
    /// The records of all frames.
    records: Vec<Bytes>,
    bytes: usize,
}

impl BulkLane {
    #[inline]
    fn push(&mut self, message: &mut PeerMessage, record_bytes: usize) {
        self.bytes += head_bytes(message) + record_bytes;
        self.lane.push(bulk_kind(message), message, record_bytes).buffers += message.records.len();
        self.records.extend(message.records.iter_mut().map(std::mem::take));
    }

    /// Moves all frames into `send_buffer`, and returns the number of their messages and their bytes.
    #[inline]
    fn take(&mut self, send_buffer: &mut SendBuffer, [epoch, batch]: [u64; 2]) -> (usize, usize) {
        let mut slots = 0;
        let mut buffers = 0;
        while let Some(frame) = self.lane.frames.pop_front() {
            let meta = self.lane.slots[slots..][..frame.slots].as_flattened();
            let records = &self.records[buffers..][..frame.buffers];
            send_buffer.frame_with(frame.kind, [epoch, batch, 0, 0, 0], meta, records);
            (slots, buffers) = (slots + frame.slots, buffers + frame.buffers);
        }
        self.lane.slots.clear();
        self.records.clear();
        (std::mem::take(&mut self.lane.messages), std::mem::take(&mut self.bytes))
    }
}

/// The send queue of one channel.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// Encoded frames of the channel itself, such as hellos.
    control: Vec<u8>,
    urgent: Lane,
    /// The shard heartbeats that have a frame in `urgent`.
    shard_heartbeats: VecDeque<ShardHeartbeat>,
    bulk: BulkLane,
    /// The bulk messages that follow those in `bulk`.
    waiting: FairQueue,
    pub(crate) budget: SendBudget,
    /// The number of messages that have left in fragments.
    fragmented_count: u64,
    send_buffer: SendBuffer,
    /// A scratch buffer for the metadata of shard heartbeats and fragments.
    meta: Vec<u8>,
    /// The number of messages in `bulk` and `waiting`.
    bulk_messages: usize,
    /// Bytes of bulk frames queued or being sent.
    bulk_bytes: usize,
    /// The part of `bulk_bytes` that is being sent.
    sending_bytes: usize,
    /// Counts sends. The queues release excess capacity each time the counter wraps.
    send_count: u8,
    bytes_max: usize,
    messages_max: usize,
}

impl Lanes {
    pub(crate) fn new(bytes_max: usize, messages_max: usize) -> Lanes {
        Lanes { bytes_max, messages_max, ..Lanes::default() }
    }

    /// Returns the buffer for the channel's own control frames, which are sent before everything else.
    pub(crate) fn control_buffer(&mut self) -> &mut Vec<u8> {
        &mut self.control
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.control.is_empty() && self.urgent.frames.is_empty() && self.bulk_messages == 0
    }

    /// Queues a message. Returns `false` if its lane is full.
    pub(crate) fn push(&mut self, mut message: PeerMessage) -> bool {
        let record_bytes: usize = message.records.iter().map(Bytes::len).sum();
        assert!(
            record_bytes <= APPEND_BYTES_MAX,
            "an append message of {record_bytes} bytes is over the limit"
        );
        if record_bytes == 0 {
            let has_room = self.urgent.messages < self.messages_max;
            if has_room {
                self.urgent.push(FrameKind::Messages, &message, 0);
            }
            return has_room;
        }
        let bytes = head_bytes(&message) + record_bytes;
        // A single message that is larger than the limit is still accepted when nothing else is queued.
        let has_room = self.bulk_messages < self.messages_max
            && (self.bulk_bytes == 0 || self.bulk_bytes + bytes <= self.bytes_max);
        if has_room {
            (self.bulk_messages, self.bulk_bytes) = (self.bulk_messages + 1, self.bulk_bytes + bytes);
            if self.waiting.is_empty() && self.bulk.bytes + bytes <= self.budget.bytes() {
                self.bulk.push(&mut message, record_bytes);
            } else {
                self.waiting.push(BulkMessage { message, record_bytes });
            }
        }
        has_room
    }

    /// Queues a shard heartbeat after all urgent messages queued so far. If it only carries watermarks, they join a
    /// heartbeat that is still queued, because a leader may send those in every tick.
    pub(crate) fn push_shard_heartbeat(&mut self, mut shard_heartbeat: ShardHeartbeat) {
        if let ShardHeartbeat { number: 0, acked_number: 0, wal_epoch, ended, watermarks, .. } =
            &mut shard_heartbeat
            && let Some(last) = self.shard_heartbeats.back_mut()
            && last.wal_epoch == *wal_epoch
            && ended.is_empty()
            && last.watermarks.len() + watermarks.len() <= LEADER_WATERMARKS_MAX
        {
            return last.watermarks.append(watermarks);
        }
        self.shard_heartbeats.push_back(shard_heartbeat);
        self.urgent.frames.push_back(QueuedFrame::new(FrameKind::ShardHeartbeat));
    }

    /// Returns the number of queued shard heartbeats. The caller must bound it.
    pub(crate) fn shard_heartbeat_count(&self) -> usize {
        self.shard_heartbeats.len()
    }

    /// Bytes of bulk data that are queued or being sent.
    pub(crate) fn bulk_bytes(&self) -> usize {
        self.bulk_bytes
    }

    /// Bytes of bulk data that may still be queued.
    pub(crate) fn remaining_capacity(&self) -> usize {
        if self.bulk_messages >= self.messages_max {
            0
        } else {
            self.bytes_max.saturating_sub(self.bulk_bytes)
        }
    }

    /// Whether bulk messages wait for a later send than the next one.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether bulk messages of this partition wait for a later send than the next one.
    pub(crate) fn has_backlog_of(&self, partition: PartitionId) -> bool {
        self.waiting.bytes_of(partition) > 0
    }

    /// Bytes of bulk data that a partition may still queue. A partition never holds more than remains free for the
    /// others, so the queue fills up only if many partitions have a backlog.
    #[inline]
    pub(crate) fn send_capacity(&self, partition: PartitionId) -> usize {
        let unreserved = self.remaining_capacity().saturating_sub(self.bytes_max / RESERVE_DIVISOR);
        unreserved.saturating_sub(self.waiting.bytes_of(partition))
    }

    /// The size of a partition's next append. See `PeerTransport::append_capacity`.
    #[inline]
    pub(crate) fn append_capacity(&self, partition: PartitionId) -> usize {
        let queued_bytes = self.waiting.bytes_of(partition);
        let budget_bytes = self.budget.bytes();
        let capacity = self.send_capacity(partition);
        if capacity < LARGE_PAYLOAD_BYTES && self.bulk_bytes > 0 {
            let reserve = self.remaining_capacity().saturating_sub(HEADER_BYTES + 2 * SLOT_BYTES);
            if queued_bytes == 0 { reserve.min(LARGE_PAYLOAD_BYTES / 2) } else { 0 }
        } else if self.budget.is_fast() {
            capacity.max(LARGE_PAYLOAD_BYTES)
        } else if queued_bytes < QUEUED_BUDGETS_MAX * budget_bytes {
            capacity.min(budget_bytes).max(LARGE_PAYLOAD_BYTES)
        } else {
            0
        }
    }

    /// Takes the buffers of the next send; call [`Self::on_sent`] when it completes. `durable_position` holds the
    /// epoch of this node's WAL and its last durable batch, with which the peer can detect a rollback of this node's
    /// data directory. Until the channel is established, only control frames are sent.
    pub(crate) fn take_send(&mut self, established: bool, durable_position: [u64; 2]) -> BufferList {
        if !self.control.is_empty() {
            self.send_buffer.push_encoded(&std::mem::take(&mut self.control));
        }
        if established && !self.urgent.frames.is_empty() {
            self.take_urgent(durable_position);
        }
        if established && self.bulk_messages > 0 {
            self.take_bulk(durable_position);
        }
        self.send_buffer.finish()
    }

    fn take_urgent(&mut self, durable_position @ [epoch, batch]: [u64; 2]) {
        let mut slots = 0;
        while let Some(frame) = self.urgent.frames.pop_front_if(|_| self.send_buffer.bytes() < SEND_BYTES_MAX)
        {
            if frame.kind == FrameKind::Messages {
                self.send_buffer.frame(
                    FrameKind::Messages,
                    [epoch, batch, 0, 0, 0],
                    self.urgent.slots[slots..][..frame.slots].as_flattened(),
                );
                slots += frame.slots;
                self.urgent.messages -= frame.messages;
            } else if let Some(heartbeat) = self.shard_heartbeats.pop_front() {
                self.meta.clear();
                encode_shard_heartbeat(&heartbeat, &mut self.meta);
                self.send_buffer.frame(
                    frame.kind,
                    shard_heartbeat_fields(durable_position, &heartbeat),
                    &self.meta,
                );
            }
        }
        if self.urgent.frames.is_empty() {
            self.urgent.slots.clear();
        } else {
            self.urgent.slots.drain(..slots);
        }
    }

    fn take_bulk(&mut self, durable_position: [u64; 2]) {
        // Messages that went straight into the bulk lane have used up this send.
        let fragment = if self.has_backlog() && self.bulk.bytes == 0 { self.refill_bulk() } else { None };
        let (messages, bytes) = self.bulk.take(&mut self.send_buffer, durable_position);
        self.bulk_messages -= messages;
        self.sending_bytes += bytes;
        if let Some(fragment) = fragment {
            self.put_fragment(&fragment, durable_position);
        }
    }

    /// Moves the waiting messages whose turn it is into the bulk lane, and returns the fragment that follows them.
    fn refill_bulk(&mut self) -> Option<Fragment> {
        let budget_bytes = self.budget.bytes();
        // The receiver has to copy fragments, so a message that is only a little too large is sent whole.
        let whole_bytes_max = if self.budget.is_fast() { usize::MAX } else { 2 * budget_bytes };
        let used_bytes = self.send_buffer.bytes();
        self.waiting.take(SendLimits { budget_bytes, used_bytes, whole_bytes_max }, |mut bulk| {
            self.bulk.push(&mut bulk.message, bulk.record_bytes);
        })
    }

    fn put_fragment(&mut self, Fragment { part, range }: &Fragment, durable_position: [u64; 2]) {
        let BulkMessage { message, record_bytes: total_bytes } = part;
        let header = FragmentHeader {
            kind: bulk_kind(message),
            frame_number: self.fragmented_count,
            offset: range.start,
            total_bytes: *total_bytes,
        };
        self.meta.clear();
        self.sending_bytes += range.len();
        if range.end == *total_bytes {
            self.meta.extend(encode_replica_pair(message.partition, message.replicas).iter().flatten());
            self.meta.extend(encode_message(message.partition, &message.message));
            self.sending_bytes += head_bytes(message);
            self.bulk_messages -= 1;
            self.fragmented_count += 1;
        }
        self.send_buffer.frame_with(
            FrameKind::Fragment,
            header.fields(durable_position),
            &self.meta,
            &message.records,
        );
    }

    /// Releases the bytes of the completed send, which the kernel has now accepted.
    pub(crate) fn on_sent(&mut self) {
        self.bulk_bytes -= std::mem::take(&mut self.sending_bytes);
        self.send_count = self.send_count.wrapping_add(1);
        if self.send_count == 0 {
            self.urgent.shrink();
            self.bulk.lane.shrink();
            self.bulk.records.shrink_to(RETAINED_QUEUE_CAPACITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FrameHeader, Reassembly, decode_appends};
    use core::time::Duration;
    use tidelog_connection::SEND_BUFFERS_MAX;
    use tidelog_consensus::{Append, ImmediateMessage, Message};
    use tidelog_io::{BufferPool, CongestionWindow};
    use tidelog_node::internal::transport::LeaderWatermarks;
    use tidelog_types::{Generation, Index, Monotonic, Position};

    fn fast_lanes(bytes_max: usize, messages_max: usize) -> Lanes {
        let mut lanes = Lanes::new(bytes_max, messages_max);
        lanes.budget.measure(None, Monotonic(0));
        lanes
    }

    /// The send budget of [`slow_lanes`].
    const BUDGET: usize = (32 << 10) - 64;

    /// Returns the lanes of a link with about 50 Mbit/s.
    fn slow_lanes(bytes_max: usize) -> Lanes {
        let mut lanes = Lanes::new(bytes_max, 1000);
        let window =
            CongestionWindow { bytes: 512 << 10, segment_bytes: 1024, round_trip: Duration::from_millis(80) };
        lanes.budget.measure(Some(window), Monotonic(0));
        lanes
    }

    /// Completes one send. Returns its size, and the partition and the records of each append that it completes.
    fn transfer(lanes: &mut Lanes, reassembly: &mut Reassembly) -> (usize, Vec<(u64, Bytes)>) {
        let mut sent = Bytes::from(lanes.take_send(true, [0; 2]).concat());
        lanes.on_sent();
        let bytes = sent.len();
        let mut appends = Vec::new();
        while let Some(header) = FrameHeader::decode(&sent).unwrap() {
            let mut frame = sent.split_to(header.frame_bytes()).split_off(HEADER_BYTES);
            let meta = frame.split_to(header.meta_padded());
            let payload = frame.split_to(header.payload_len as usize);
            let payload = match header.kind {
                FrameKind::Fragment => {
                    reassembly.push(&BufferPool::new(0), &header, &payload).unwrap().map(|it| it.1)
                }
                _ => Some(payload),
            };
            let messages = payload.into_iter().flat_map(|payload| decode_appends(&meta, payload));
            appends.extend(
                messages.map(Result::unwrap).map(|((partition, ..), records)| (partition.0, records)),
            );
        }
        (bytes, appends)
    }

    #[test]
    fn large_messages_leave_in_fragments_and_arrive_intact_in_order() {
        let mut lanes = slow_lanes(16 << 20);
        let mut reassembly = Reassembly::default();
        let mut queued = Vec::new();
        for (partition, bytes) in
            [(1, 100), (1, 300_001), (2, 200_000), (1, 64), (3, 40_000), (2, 70_000), (3, 9)]
        {
            let records: Bytes = (0..bytes).map(|i| (i % 251) as u8).collect();
            let buffers = records.chunks(7000).map(|chunk| records.slice_ref(chunk)).collect();
            assert!(lanes.push(PeerMessage { records: buffers, ..append(partition, 0) }));
            queued.push((partition, records));
        }
        let mut arrived = Vec::new();
        while !lanes.is_empty() {
            let (bytes, appends) = transfer(&mut lanes, &mut reassembly);
            assert!((1..=2 * BUDGET).contains(&bytes), "a send of {bytes} bytes");
            arrived.extend(appends);
        }
        [&mut queued, &mut arrived]
            .into_iter()
            .for_each(|list| list.sort_by_key(|(partition, _)| *partition));
        assert!(arrived == queued && lanes.bulk_bytes() == 0);
    }

    #[test]
    fn appends_on_slow_link_are_limited_to_the_budget() {
        assert_eq!(slow_lanes(16 << 20).append_capacity(PartitionId(1)), BUDGET);
    }

    #[test]
    fn partitions_with_a_backlog_take_turns() {
        let mut lanes = slow_lanes(16 << 20);
        let mut reassembly = Reassembly::default();
        [1, 1, 1, 2, 2, 3].into_iter().for_each(|partition| assert!(lanes.push(append(partition, BUDGET))));
        let order = [(); 6].map(|()| transfer(&mut lanes, &mut reassembly).1[0].0);
        assert_eq!(order, [1, 2, 3, 1, 2, 1]);
    }

    #[test]
    fn small_append_is_accepted_and_sent_next_although_many_partitions_fill_the_queue() {
        let mut lanes = slow_lanes(1 << 20);
        let mut reassembly = Reassembly::default();
        for partition in 1..100 {
            while lanes.append_capacity(PartitionId(partition)) >= LARGE_PAYLOAD_BYTES {
                assert!(lanes.push(append(partition, 100_000)));
            }
        }
        assert!(transfer(&mut lanes, &mut reassembly).1.is_empty(), "the first fragment completes no append");
        assert!(lanes.append_capacity(PartitionId(0)) >= 100 && lanes.push(append(0, 100)));
        assert_eq!(transfer(&mut lanes, &mut reassembly).1, [(0, Bytes::from(vec![0; 100]))]);
    }

    #[test]
    fn backlog_of_one_partition_is_bounded_by_time() {
        let mut lanes = slow_lanes(16 << 20);
        while let bytes @ 1.. = lanes.append_capacity(PartitionId(1)) {
            assert!(lanes.push(append(1, bytes)));
        }
        assert_eq!(lanes.bulk_bytes() / BUDGET, QUEUED_BUDGETS_MAX);
    }

    fn append(partition: u64, bytes: usize) -> PeerMessage {
        let append = Append {
            generation: Generation(1),
            prev: Position::ZERO,
            count: 1,
            high_water: Index(0),
            round: 0,
            frees_space: false,
        };
        PeerMessage {
            partition: PartitionId(partition),
            replicas: Default::default(),
            message: PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))),
            records: [Bytes::from(vec![0u8; bytes])].into(),
        }
    }

    fn heartbeat(partition: u64) -> PeerMessage {
        PeerMessage {
            partition: PartitionId(partition),
            replicas: Default::default(),
            message: PeerBody::Raft(Message::Immediate(ImmediateMessage::Heartbeat {
                generation: Generation(1),
                high_water: Index(0),
                round: 0,
            })),
            records: BufferList::new(),
        }
    }

    fn kinds(send: &[Bytes]) -> Vec<FrameKind> {
        let sent_bytes = send.concat();
        let mut offset = 0;
        let mut frame_kinds = Vec::new();
        while let Some(header) = FrameHeader::decode(&sent_bytes[offset..]).unwrap() {
            frame_kinds.push(header.kind);
            offset += header.frame_bytes();
        }
        frame_kinds
    }

    #[test]
    fn heartbeats_overtake_bulk_after_at_most_one_send() {
        let mut lanes = fast_lanes(64 << 20, 1000);
        for _ in 0..10 {
            assert!(lanes.push(append(1, 300 << 10)));
        }
        let first_send = lanes.take_send(true, [0; 2]);
        assert!(first_send.iter().map(Bytes::len).sum::<usize>() <= SEND_BYTES_MAX);
        assert!(lanes.push(heartbeat(1)) && lanes.push(heartbeat(2)));
        lanes.on_sent();
        let second_send = lanes.take_send(true, [0; 2]);
        assert_eq!(
            kinds(&second_send),
            [FrameKind::Messages, FrameKind::Append],
            "the heartbeats share a frame, ahead of the bulk data"
        );
    }

    /// Returns, for each *Append* frame, the partition and the record bytes of each of its messages.
    fn appends(send: &[Bytes]) -> Vec<Vec<(u64, usize)>> {
        let mut sent_bytes = Bytes::from(send.concat());
        let mut frames = Vec::new();
        while let Some(header) = FrameHeader::decode(&sent_bytes).unwrap() {
            let mut frame = sent_bytes.split_to(header.frame_bytes()).split_off(HEADER_BYTES);
            let meta = frame.split_to(header.meta_padded());
            let messages = decode_appends(&meta, frame).map(Result::unwrap);
            frames.push(messages.map(|((partition, ..), records)| (partition.0, records.len())).collect());
        }
        frames
    }

    #[test]
    fn small_appends_share_frames_and_large_appends_do_not() {
        let mut lanes = fast_lanes(64 << 20, 1000);
        let half = LARGE_PAYLOAD_BYTES / 2;
        let large = LARGE_PAYLOAD_BYTES;
        let frames = [vec![(1, 64), (2, 192), (1, half)], vec![(3, half)], vec![(4, large)], vec![(5, 64)]];
        frames.iter().flatten().for_each(|&(partition, bytes)| assert!(lanes.push(append(partition, bytes))));
        assert_eq!(appends(&lanes.take_send(true, [0; 2])), frames);
        lanes.on_sent();
        assert_eq!(lanes.bulk_bytes(), 0);
    }

    #[test]
    fn shared_frames_respect_send_limits_and_order() {
        for bytes in [64, 4096] {
            let mut lanes = fast_lanes(64 << 20, 3000);
            let queued: Vec<_> = (0..3000).map(|partition| (partition, bytes)).collect();
            queued.iter().for_each(|&(partition, bytes)| assert!(lanes.push(append(partition, bytes))));
            let mut arrived = Vec::new();
            while !lanes.is_empty() {
                let send = lanes.take_send(true, [0; 2]);
                assert!(send.len() <= SEND_BUFFERS_MAX && send.concat().len() <= SEND_BYTES_MAX);
                arrived.extend(appends(&send).concat());
                lanes.on_sent();
            }
            assert_eq!(arrived, queued);
        }
    }

    fn shard_heartbeat(number: u64) -> ShardHeartbeat {
        ShardHeartbeat {
            wal_epoch: 1,
            number,
            acked_number: 0,
            wall: Default::default(),
            disk: Default::default(),
            ended: vec![],
            watermarks: vec![],
            lease_promise: Default::default(),
        }
    }

    #[test]
    fn watermarks_join_a_queued_shard_heartbeat_until_it_is_full() {
        let marks = LeaderWatermarks::subscription(PartitionId(1), Generation(1));
        let mut lanes = fast_lanes(64 << 20, 2);
        lanes.push_shard_heartbeat(shard_heartbeat(1));
        for _ in 0..=LEADER_WATERMARKS_MAX {
            lanes.push_shard_heartbeat(ShardHeartbeat { watermarks: vec![marks], ..shard_heartbeat(0) });
        }
        // An acknowledgement, an ended leadership and a new WAL epoch each need a message of their own.
        lanes.push_shard_heartbeat(ShardHeartbeat { acked_number: 1, ..shard_heartbeat(0) });
        let ended = vec![(PartitionId(1), Generation(1))];
        lanes.push_shard_heartbeat(ShardHeartbeat { ended, ..shard_heartbeat(0) });
        lanes.push_shard_heartbeat(ShardHeartbeat { wal_epoch: 2, ..shard_heartbeat(0) });
        let counts = Vec::from_iter(lanes.shard_heartbeats.iter().map(|queued| queued.watermarks.len()));
        assert_eq!(counts, [LEADER_WATERMARKS_MAX, 1, 0, 0, 0]);
    }

    /// A shard heartbeat describes the state after the messages before it, so it must not overtake them.
    #[test]
    fn shard_heartbeats_keep_their_order_among_messages() {
        let mut lanes = fast_lanes(64 << 20, 2);
        assert!(lanes.push(heartbeat(1)));
        lanes.push_shard_heartbeat(shard_heartbeat(1));
        assert!(lanes.push(heartbeat(2)), "shard heartbeats do not count against the message limit");
        lanes.push_shard_heartbeat(shard_heartbeat(2));
        let frames = kinds(&lanes.take_send(true, [0; 2]));
        assert_eq!(
            frames,
            [FrameKind::Messages, FrameKind::ShardHeartbeat, FrameKind::Messages, FrameKind::ShardHeartbeat]
        );
        assert!(lanes.is_empty() && lanes.shard_heartbeat_count() == 0);
    }

    #[test]
    fn full_lane_rejects_without_blocking_other_lane() {
        let mut lanes = fast_lanes(1 << 20, 100);
        let accepted = (0..1000).filter(|_| lanes.push(append(1, 100 << 10))).count();
        assert_eq!(accepted, 10);
        assert!(lanes.remaining_capacity() < 100 << 10);
        assert!(lanes.push(heartbeat(1)));
        assert_eq!((0..1000).filter(|_| lanes.push(heartbeat(1))).count(), 99);
        let capacity_before = lanes.remaining_capacity();
        lanes.take_send(true, [0; 2]);
        assert_eq!(lanes.remaining_capacity(), capacity_before, "bytes that are being sent still count");
        lanes.on_sent();
        assert!(lanes.remaining_capacity() > capacity_before);
    }

    #[test]
    fn only_control_frames_are_sent_before_channel_is_up() {
        let mut lanes = fast_lanes(1 << 20, 100);
        lanes.push(heartbeat(1));
        crate::wire::put_frame(lanes.control_buffer(), FrameKind::Keepalive, [0; 5], &[]);
        assert_eq!(kinds(&lanes.take_send(false, [0; 2])), [FrameKind::Keepalive]);
        assert_eq!(kinds(&lanes.take_send(true, [0; 2])), [FrameKind::Messages]);
    }
}
