//! The send queue of one peer. It has two priority *lanes*: urgent messages are sent ahead of bulk data, and both
//! lanes are bounded (requirements R7 and R8 in `docs/internals/requirements.md`).
//!
//! Every message without records is urgent. Each takes one 64-byte *slot*, and consecutive urgent messages share a
//! frame. *Shard heartbeats*, which cover all partitions that two shards have in common, keep their position among the
//! urgent messages, because a heartbeat describes the state after the messages that precede it. Bulk frames follow, as
//! many as fit into one bounded send. Each message is encoded only once, directly into its lane's slot array.
//!
//! Consecutive small appends share a frame, even if they belong to different partitions. A shared frame stays below the
//! size of a large payload, for which the receiver would allocate an aligned buffer.

use crate::wire::{
    FrameKind, HEADER_BYTES, META_BYTES_MAX, SLOT_BYTES, encode_message, encode_replica_pair,
    encode_shard_heartbeat, set_share, shard_heartbeat_fields,
};
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_connection::{SEND_BUFFERS_MAX, SEND_BYTES_MAX, SendBuffer};
use tidelog_io::BufferList;
use tidelog_node::internal::transport::{PeerBody, PeerMessage, ShardHeartbeat};
use tidelog_types::limits::{APPEND_BYTES_MAX, LARGE_PAYLOAD_BYTES};
use tidelog_types::memory::RETAINED_QUEUE_CAPACITY;

/// The maximum number of messages in one frame, allowing each an extra slot for its *replica pair*, which identifies
/// the sending and the receiving replica.
const FRAME_MESSAGES_MAX: usize = META_BYTES_MAX as usize / (2 * SLOT_BYTES);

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

    /// The size of the frame's messages in bytes, counted as if each had a frame of its own.
    fn bytes(&self) -> usize {
        self.messages * HEADER_BYTES + self.slots * SLOT_BYTES + self.record_bytes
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

/// Removes the first `count` items.
fn drop_front<T>(items: &mut Vec<T>, count: usize) {
    if count == items.len() {
        items.clear();
    } else {
        items.drain(..count);
    }
}

/// The send queue of one *channel* (the connection to a peer).
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    /// Encoded frames of the channel itself, such as hellos.
    control: Vec<u8>,
    urgent: Lane,
    /// The shard heartbeats that have a frame in `urgent`.
    shard_heartbeats: VecDeque<ShardHeartbeat>,
    bulk: Lane,
    /// The records of all frames in `bulk`.
    records: Vec<Bytes>,
    send_buffer: SendBuffer,
    /// A scratch buffer for encoding shard heartbeats.
    meta: Vec<u8>,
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
        self.control.is_empty() && self.urgent.frames.is_empty() && self.bulk.frames.is_empty()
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
        let kind = match message.message {
            PeerBody::Repair(_)
            | PeerBody::Snapshot(_)
            | PeerBody::Command
            | PeerBody::Deleted { .. }
            | PeerBody::Link { .. }
            | PeerBody::Copy { .. } => FrameKind::Fetched,
            PeerBody::Raft(_) => FrameKind::Append,
        };
        let slots = 1 + usize::from(message.replicas != Default::default());
        let bytes = HEADER_BYTES + slots * SLOT_BYTES + record_bytes;
        // A single message that is larger than the budget is still accepted when nothing else is queued.
        let has_room = self.bulk.messages < self.messages_max
            && (self.bulk_bytes == 0 || self.bulk_bytes + bytes <= self.bytes_max);
        if has_room {
            self.bulk_bytes += bytes;
            self.bulk.push(kind, &message, record_bytes).buffers += message.records.len();
            self.records.extend(message.records.iter_mut().map(std::mem::take));
        }
        has_room
    }

    /// Queues a shard heartbeat after all urgent messages queued so far.
    pub(crate) fn push_shard_heartbeat(&mut self, shard_heartbeat: ShardHeartbeat) {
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
        if self.bulk.messages >= self.messages_max {
            0
        } else {
            self.bytes_max.saturating_sub(self.bulk_bytes)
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
        if established && !self.bulk.frames.is_empty() {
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
        drop_front(&mut self.urgent.slots, slots);
    }

    fn take_bulk(&mut self, [epoch, batch]: [u64; 2]) {
        let fits = |frame: &QueuedFrame, send: &SendBuffer| {
            send.bytes() + frame.bytes() <= SEND_BYTES_MAX
                && send.buffer_count() + frame.buffers < SEND_BUFFERS_MAX
        };
        let (mut slots, mut buffers) = (0, 0);
        // The first frame is always sent, whatever its size.
        while let Some(frame) =
            self.bulk.frames.pop_front_if(|next| slots == 0 || fits(next, &self.send_buffer))
        {
            let meta = self.bulk.slots[slots..][..frame.slots].as_flattened();
            self.send_buffer.frame_with(
                frame.kind,
                [epoch, batch, 0, 0, 0],
                meta,
                &self.records[buffers..][..frame.buffers],
            );
            (slots, buffers) = (slots + frame.slots, buffers + frame.buffers);
            self.bulk.messages -= frame.messages;
            self.sending_bytes += frame.bytes();
        }
        drop_front(&mut self.bulk.slots, slots);
        drop_front(&mut self.records, buffers);
    }

    /// Releases the bytes of the completed send, which the kernel has now accepted.
    pub(crate) fn on_sent(&mut self) {
        self.bulk_bytes -= std::mem::take(&mut self.sending_bytes);
        self.send_count = self.send_count.wrapping_add(1);
        if self.send_count == 0 {
            self.urgent.shrink();
            self.bulk.shrink();
            self.records.shrink_to(RETAINED_QUEUE_CAPACITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FrameHeader, decode_appends};
    use tidelog_consensus::{Append, ImmediateMessage, Message};
    use tidelog_types::{Generation, Index, PartitionId, Position};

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
        let (mut offset, mut frame_kinds) = (0, Vec::new());
        while let Some(header) = FrameHeader::decode(&sent_bytes[offset..]).unwrap() {
            frame_kinds.push(header.kind);
            offset += header.frame_bytes();
        }
        frame_kinds
    }

    #[test]
    fn heartbeats_overtake_bulk_after_at_most_one_send() {
        let mut lanes = Lanes::new(64 << 20, 1000);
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
        let (mut sent_bytes, mut frames) = (Bytes::from(send.concat()), Vec::new());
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
        let mut lanes = Lanes::new(64 << 20, 1000);
        let (half, large) = (LARGE_PAYLOAD_BYTES / 2, LARGE_PAYLOAD_BYTES);
        let frames = [vec![(1, 64), (2, 192), (1, half)], vec![(3, half)], vec![(4, large)], vec![(5, 64)]];
        frames.iter().flatten().for_each(|&(partition, bytes)| assert!(lanes.push(append(partition, bytes))));
        assert_eq!(appends(&lanes.take_send(true, [0; 2])), frames);
        lanes.on_sent();
        assert_eq!(lanes.bulk_bytes(), 0);
    }

    #[test]
    fn shared_frames_respect_send_limits_and_order() {
        for bytes in [64, 4096] {
            let mut lanes = Lanes::new(64 << 20, 3000);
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

    /// A shard heartbeat describes the state after the messages before it, so it must not overtake them.
    #[test]
    fn shard_heartbeats_keep_their_order_among_messages() {
        let shard_heartbeat = |number| ShardHeartbeat {
            wal_epoch: 1,
            number,
            acked_number: 0,
            wall: Default::default(),
            disk: Default::default(),
            ended: vec![],
            watermarks: vec![],
            lease_promise: Default::default(),
        };
        let mut lanes = Lanes::new(64 << 20, 2);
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
        let mut lanes = Lanes::new(1 << 20, 100);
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
        let mut lanes = Lanes::new(1 << 20, 100);
        lanes.push(heartbeat(1));
        crate::wire::put_frame(lanes.control_buffer(), FrameKind::Keepalive, [0; 5], &[]);
        assert_eq!(kinds(&lanes.take_send(false, [0; 2])), [FrameKind::Keepalive]);
        assert_eq!(kinds(&lanes.take_send(true, [0; 2])), [FrameKind::Messages]);
    }
}
