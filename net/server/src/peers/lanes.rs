//! The send queue of one peer: urgent messages go in front of bulk data (R7). Both are bounded (R8).
//!
//! Every message without records is urgent. It takes 64 bytes, and all queued ones leave in one frame. Shard heartbeats
//! keep their place among them, because a heartbeat describes the state after the messages before it. Bulk frames
//! follow, as many as fit one bounded send. Each message is encoded once, into its frame's array.
//!
//! Small appends that follow each other share a frame, whatever their partitions are. A shared frame stays below the size
//! of a large payload, for which the receiver would take an aligned buffer.

use crate::wire::{
    FrameKind, HEADER_BYTES, META_BYTES_MAX, SLOT_BYTES, encode_ends, encode_message, encode_shard_heartbeat,
    set_share, shard_heartbeat_fields,
};
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog::internal::transport::{PeerBody, PeerMessage, ShardHeartbeat};
use tidelog_connection::{SEND_BYTES_MAX, SEND_PIECES_MAX, SendBuffer};
use tidelog_io::Pieces;
use tidelog_types::limits::{APPEND_BYTES_MAX, LARGE_PAYLOAD_BYTES};
use tidelog_types::memory::QUEUE_KEPT;

/// The most messages in one frame, allowing for a slot of replica names with each.
const FRAME_MESSAGES_MAX: usize = META_BYTES_MAX as usize / (2 * SLOT_BYTES);

/// A queued frame, and its part of its lane's arrays.
#[derive(Clone, Copy, Debug)]
struct QueuedFrame {
    kind: FrameKind,
    messages: usize,
    slots: usize,
    pieces: usize,
    record_bytes: usize,
    /// The bytes of the last message's records.
    last_share: usize,
}

impl QueuedFrame {
    fn new(kind: FrameKind) -> QueuedFrame {
        QueuedFrame { kind, messages: 0, slots: 0, pieces: 0, record_bytes: 0, last_share: 0 }
    }

    /// Whether a further message may share the frame.
    fn takes(&self, kind: FrameKind, record_bytes: usize) -> bool {
        self.kind == kind
            && kind != FrameKind::Fetched
            && self.messages < FRAME_MESSAGES_MAX
            && self.record_bytes + record_bytes < LARGE_PAYLOAD_BYTES
    }

    /// The bytes of its messages, each in a frame of its own.
    fn bytes(&self) -> usize {
        self.messages * HEADER_BYTES + self.slots * SLOT_BYTES + self.record_bytes
    }
}

/// Frames in their order. The last one may still grow.
#[derive(Debug, Default)]
struct Lane {
    frames: VecDeque<QueuedFrame>,
    /// The encoded messages of all frames, each behind the names of its replicas if it has any.
    slots: Vec<[u8; SLOT_BYTES]>,
    messages: usize,
}

impl Lane {
    /// Encodes a message into the last frame or a new one, and returns that frame.
    #[inline(always)]
    fn push(&mut self, kind: FrameKind, message: &PeerMessage, record_bytes: usize) -> &mut QueuedFrame {
        if !self.frames.back().is_some_and(|last| last.takes(kind, record_bytes)) {
            self.frames.push_back(QueuedFrame::new(kind));
        }
        let frame = self.frames.back_mut().expect("there is a frame");
        if record_bytes > 0 {
            if let Some(before) = self.slots.last_mut().filter(|_| frame.messages > 0) {
                set_share(before, frame.last_share as u32);
            }
            (frame.record_bytes, frame.last_share) = (frame.record_bytes + record_bytes, record_bytes);
        }
        if let Some(names) = encode_ends(message.partition, message.ends) {
            self.slots.push(names);
            frame.slots += 1;
        }
        self.slots.push(encode_message(message.partition, &message.message));
        frame.slots += 1;
        frame.messages += 1;
        self.messages += 1;
        frame
    }

    fn shrink(&mut self) {
        self.frames.shrink_to(QUEUE_KEPT);
        self.slots.shrink_to(2 * QUEUE_KEPT);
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

/// The queue of one channel.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    control: Vec<u8>,
    urgent: Lane,
    /// The shard heartbeats that have a frame in `urgent`.
    shard_heartbeats: VecDeque<ShardHeartbeat>,
    bulk: Lane,
    /// The records of all frames in `bulk`.
    records: Vec<Bytes>,
    gather: SendBuffer,
    /// The shard heartbeat that is being encoded.
    meta: Vec<u8>,
    /// Bytes of bulk frames queued or being sent.
    bulk_bytes: usize,
    /// The part of `bulk_bytes` that is being sent.
    sending: usize,
    /// Counts sends. The queues give memory back when it wraps.
    sends: u8,
    bytes_max: usize,
    messages_max: usize,
}

impl Lanes {
    pub(crate) fn new(bytes_max: usize, messages_max: usize) -> Lanes {
        Lanes { bytes_max, messages_max, ..Lanes::default() }
    }

    /// Returns the buffer for the channel's own control frames, which are sent before everything else.
    pub(crate) fn control(&mut self) -> &mut Vec<u8> {
        &mut self.control
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.control.is_empty() && self.urgent.frames.is_empty() && self.bulk.frames.is_empty()
    }

    /// Queues a message. Returns `false` if its lane is full.
    pub(crate) fn push(&mut self, mut message: PeerMessage) -> bool {
        let records: usize = message.records.iter().map(Bytes::len).sum();
        assert!(records <= APPEND_BYTES_MAX, "an append message of {records} bytes is over the limit");
        if records == 0 {
            let room = self.urgent.messages < self.messages_max;
            if room {
                self.urgent.push(FrameKind::Messages, &message, 0);
            }
            return room;
        }
        let kind = match message.message {
            PeerBody::Repair(_)
            | PeerBody::Snapshot(_)
            | PeerBody::Command
            | PeerBody::Deleted { .. }
            | PeerBody::Copy { .. } => FrameKind::Fetched,
            PeerBody::Raft(_) => FrameKind::Append,
        };
        let slots = 1 + usize::from(message.ends != Default::default());
        let bytes = HEADER_BYTES + slots * SLOT_BYTES + records;
        // A single message larger than the budget may still go when nothing else is queued.
        let room = self.bulk.messages < self.messages_max
            && (self.bulk_bytes == 0 || self.bulk_bytes + bytes <= self.bytes_max);
        if room {
            self.bulk_bytes += bytes;
            self.bulk.push(kind, &message, records).pieces += message.records.len();
            self.records.extend(message.records.iter_mut().map(std::mem::take));
        }
        room
    }

    /// Queues a shard heartbeat behind all messages so far.
    pub(crate) fn push_shard_heartbeat(&mut self, shard_heartbeat: ShardHeartbeat) {
        self.shard_heartbeats.push_back(shard_heartbeat);
        self.urgent.frames.push_back(QueuedFrame::new(FrameKind::ShardHeartbeat));
    }

    /// Returns the number of queued shard heartbeats. The caller must bound it.
    pub(crate) fn shard_heartbeats(&self) -> usize {
        self.shard_heartbeats.len()
    }

    /// Bytes of bulk data that are queued or being sent.
    pub(crate) fn bulk_bytes(&self) -> usize {
        self.bulk_bytes
    }

    /// Bytes of bulk data that may still be queued.
    pub(crate) fn room(&self) -> usize {
        if self.bulk.messages >= self.messages_max {
            0
        } else {
            self.bytes_max.saturating_sub(self.bulk_bytes)
        }
    }

    /// Returns the bytes of the next send; call [`Self::sent`] when it completes. `durable` is the epoch of this node's
    /// WAL and its last durable batch.
    pub(crate) fn take(&mut self, established: bool, durable: [u64; 2]) -> Pieces {
        if !self.control.is_empty() {
            self.gather.encoded(&std::mem::take(&mut self.control));
        }
        if established && !self.urgent.frames.is_empty() {
            self.take_urgent(durable);
        }
        if established && !self.bulk.frames.is_empty() {
            self.take_bulk(durable);
        }
        self.gather.finish()
    }

    fn take_urgent(&mut self, durable @ [epoch, batch]: [u64; 2]) {
        let mut slots = 0;
        while let Some(frame) = self.urgent.frames.pop_front_if(|_| self.gather.bytes() < SEND_BYTES_MAX) {
            if frame.kind == FrameKind::Messages {
                self.gather.frame(
                    FrameKind::Messages,
                    [epoch, batch, 0, 0, 0],
                    self.urgent.slots[slots..][..frame.slots].as_flattened(),
                );
                slots += frame.slots;
                self.urgent.messages -= frame.messages;
            } else if let Some(heartbeat) = self.shard_heartbeats.pop_front() {
                self.meta.clear();
                encode_shard_heartbeat(&heartbeat, &mut self.meta);
                self.gather.frame(frame.kind, shard_heartbeat_fields(durable, &heartbeat), &self.meta);
            }
        }
        drop_front(&mut self.urgent.slots, slots);
    }

    fn take_bulk(&mut self, [epoch, batch]: [u64; 2]) {
        let fits = |frame: &QueuedFrame, send: &SendBuffer| {
            send.bytes() + frame.bytes() <= SEND_BYTES_MAX && send.pieces() + frame.pieces < SEND_PIECES_MAX
        };
        let (mut slots, mut pieces) = (0, 0);
        // The first frame goes in any case.
        while let Some(frame) = self.bulk.frames.pop_front_if(|next| slots == 0 || fits(next, &self.gather)) {
            let meta = self.bulk.slots[slots..][..frame.slots].as_flattened();
            self.gather.frame_with(
                frame.kind,
                [epoch, batch, 0, 0, 0],
                meta,
                &self.records[pieces..][..frame.pieces],
            );
            (slots, pieces) = (slots + frame.slots, pieces + frame.pieces);
            self.bulk.messages -= frame.messages;
            self.sending += frame.bytes();
        }
        drop_front(&mut self.bulk.slots, slots);
        drop_front(&mut self.records, pieces);
    }

    /// Releases the taken bytes, which the kernel has now accepted.
    pub(crate) fn sent(&mut self) {
        self.bulk_bytes -= std::mem::take(&mut self.sending);
        self.sends = self.sends.wrapping_add(1);
        if self.sends == 0 {
            self.urgent.shrink();
            self.bulk.shrink();
            self.records.shrink_to(QUEUE_KEPT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FrameHeader, decode_appends};
    use tidelog_consensus::{Append, FreeMessage, Message};
    use tidelog_types::{Generation, Index, PartitionId, Position};

    fn append(partition: u64, bytes: usize) -> PeerMessage {
        let append = Append {
            generation: Generation(1),
            prev: Position::ZERO,
            count: 1,
            high_water: Index(0),
            round: 0,
            frees: false,
        };
        PeerMessage {
            partition: PartitionId(partition),
            ends: Default::default(),
            message: PeerBody::Raft(Message::Free(FreeMessage::Append(append))),
            records: [Bytes::from(vec![0u8; bytes])].into(),
        }
    }

    fn heartbeat(partition: u64) -> PeerMessage {
        PeerMessage {
            partition: PartitionId(partition),
            ends: Default::default(),
            message: PeerBody::Raft(Message::Free(FreeMessage::Heartbeat {
                generation: Generation(1),
                high_water: Index(0),
                round: 0,
            })),
            records: Pieces::new(),
        }
    }

    fn kinds(send: &[Bytes]) -> Vec<FrameKind> {
        let all = send.concat();
        let (mut at, mut out) = (0, Vec::new());
        while let Some(header) = FrameHeader::decode(&all[at..]).unwrap() {
            out.push(header.kind);
            at += header.frame_bytes();
        }
        out
    }

    #[test]
    fn heartbeats_overtake_bulk_and_wait_for_one_bounded_send_at_most() {
        let mut lanes = Lanes::new(64 << 20, 1000);
        for _ in 0..10 {
            assert!(lanes.push(append(1, 300 << 10)));
        }
        let first = lanes.take(true, [0; 2]);
        assert!(first.iter().map(Bytes::len).sum::<usize>() <= SEND_BYTES_MAX);
        assert!(lanes.push(heartbeat(1)) && lanes.push(heartbeat(2)));
        lanes.sent();
        let second = lanes.take(true, [0; 2]);
        assert_eq!(kinds(&second), [FrameKind::Messages, FrameKind::Append], "merged, and in front");
    }

    /// Returns the partitions and the bytes of records of each *Append* frame.
    fn appends(send: &[Bytes]) -> Vec<Vec<(u64, usize)>> {
        let (mut all, mut frames) = (Bytes::from(send.concat()), Vec::new());
        while let Some(header) = FrameHeader::decode(&all).unwrap() {
            let mut frame = all.split_to(header.frame_bytes()).split_off(HEADER_BYTES);
            let meta = frame.split_to(header.meta_padded());
            let messages = decode_appends(&meta, frame).map(Result::unwrap);
            frames.push(messages.map(|((partition, ..), records)| (partition.0, records.len())).collect());
        }
        frames
    }

    #[test]
    fn small_appends_of_many_partitions_share_frames_and_a_large_one_has_its_own() {
        let mut lanes = Lanes::new(64 << 20, 1000);
        let (half, large) = (LARGE_PAYLOAD_BYTES / 2, LARGE_PAYLOAD_BYTES);
        let frames = [vec![(1, 64), (2, 192), (1, half)], vec![(3, half)], vec![(4, large)], vec![(5, 64)]];
        frames.iter().flatten().for_each(|&(partition, bytes)| assert!(lanes.push(append(partition, bytes))));
        assert_eq!(appends(&lanes.take(true, [0; 2])), frames);
        lanes.sent();
        assert_eq!(lanes.bulk_bytes(), 0);
    }

    #[test]
    fn a_send_of_shared_frames_keeps_its_bounds_and_the_order() {
        for bytes in [64, 4096] {
            let mut lanes = Lanes::new(64 << 20, 3000);
            let queued: Vec<_> = (0..3000).map(|partition| (partition, bytes)).collect();
            queued.iter().for_each(|&(partition, bytes)| assert!(lanes.push(append(partition, bytes))));
            let mut arrived = Vec::new();
            while !lanes.is_empty() {
                let send = lanes.take(true, [0; 2]);
                assert!(send.len() <= SEND_PIECES_MAX && send.concat().len() <= SEND_BYTES_MAX);
                arrived.extend(appends(&send).concat());
                lanes.sent();
            }
            assert_eq!(arrived, queued);
        }
    }

    /// A shard heartbeat describes the state after the messages before it, so it must not overtake them.
    #[test]
    fn beats_keep_their_place_among_messages() {
        let shard_heartbeat = |number| ShardHeartbeat {
            opening: 1,
            number,
            answers: 0,
            wall: Default::default(),
            disk: Default::default(),
            ended: vec![],
            marks: vec![],
            lease_promise: Default::default(),
        };
        let mut lanes = Lanes::new(64 << 20, 2);
        assert!(lanes.push(heartbeat(1)));
        lanes.push_shard_heartbeat(shard_heartbeat(1));
        assert!(lanes.push(heartbeat(2)), "shard heartbeats take nobody's room");
        lanes.push_shard_heartbeat(shard_heartbeat(2));
        let frames = kinds(&lanes.take(true, [0; 2]));
        assert_eq!(
            frames,
            [FrameKind::Messages, FrameKind::ShardHeartbeat, FrameKind::Messages, FrameKind::ShardHeartbeat]
        );
        assert!(lanes.is_empty() && lanes.shard_heartbeats() == 0);
    }

    #[test]
    fn a_full_lane_refuses_and_the_other_does_not() {
        let mut lanes = Lanes::new(1 << 20, 100);
        let taken = (0..1000).filter(|_| lanes.push(append(1, 100 << 10))).count();
        assert_eq!(taken, 10);
        assert!(lanes.room() < 100 << 10);
        assert!(lanes.push(heartbeat(1)));
        assert_eq!((0..1000).filter(|_| lanes.push(heartbeat(1))).count(), 99);
        let before = lanes.room();
        lanes.take(true, [0; 2]);
        assert_eq!(lanes.room(), before, "what is being sent still counts");
        lanes.sent();
        assert!(lanes.room() > before);
    }

    #[test]
    fn nothing_but_control_frames_before_the_channel_is_up() {
        let mut lanes = Lanes::new(1 << 20, 100);
        lanes.push(heartbeat(1));
        crate::wire::put_frame(lanes.control(), FrameKind::Keepalive, [0; 5], &[]);
        assert_eq!(kinds(&lanes.take(false, [0; 2])), [FrameKind::Keepalive]);
        assert_eq!(kinds(&lanes.take(true, [0; 2])), [FrameKind::Messages]);
    }
}
