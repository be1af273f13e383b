//! The send queue of one peer: urgent messages go in front of bulk data (R7). Both are bounded (R8).
//!
//! Every message without records is urgent. It takes 64 bytes, and all queued ones leave in one frame. Shard heartbeats
//! keep their place among them, because a heartbeat describes the state after the messages before it. Bulk frames
//! follow, as many as fit one bounded send. Their records are sent without copying.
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

/// An encoded message, preceded by the names of its replicas if it has any.
#[derive(Debug)]
struct EncodedMessage {
    both: [[u8; SLOT_BYTES]; 2],
    has_names: bool,
}

impl EncodedMessage {
    fn of(message: &PeerMessage) -> EncodedMessage {
        let names = encode_ends(message.partition, message.ends);
        let both = [names.unwrap_or([0; SLOT_BYTES]), encode_message(message.partition, &message.message)];
        EncodedMessage { both, has_names: names.is_some() }
    }

    fn bytes(&self) -> &[u8] {
        if self.has_names { self.both.as_flattened() } else { &self.both[1] }
    }
}

/// An item in the urgent lane.
#[derive(Debug)]
enum UrgentItem {
    Message(EncodedMessage),
    /// The place of the oldest queued shard heartbeat.
    ShardHeartbeat,
}

/// A message with records.
#[derive(Debug)]
struct BulkMessage {
    kind: FrameKind,
    slots: EncodedMessage,
    records: Pieces,
    record_bytes: usize,
}

impl BulkMessage {
    /// The bytes of the message in a frame of its own.
    fn bytes(&self) -> usize {
        HEADER_BYTES + self.slots.bytes().len() + self.record_bytes
    }
}

/// The queue of one channel.
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    control: Vec<u8>,
    urgent: VecDeque<UrgentItem>,
    /// The shard heartbeats that have a place in `urgent`.
    shard_heartbeats: VecDeque<ShardHeartbeat>,
    bulk: VecDeque<BulkMessage>,
    gather: SendBuffer,
    /// The messages of the frame that is being encoded.
    meta: Vec<u8>,
    /// Their records.
    records: Vec<Bytes>,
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
        self.control.is_empty() && self.urgent.is_empty() && self.bulk.is_empty()
    }

    /// Queues a message. Returns `false` if its lane is full.
    pub(crate) fn push(&mut self, message: PeerMessage) -> bool {
        let slots = EncodedMessage::of(&message);
        let records: usize = message.records.iter().map(Bytes::len).sum();
        assert!(records <= APPEND_BYTES_MAX, "an append message of {records} bytes is over the limit");
        if records == 0 {
            let room = self.urgent.len() - self.shard_heartbeats.len() < self.messages_max;
            if room {
                self.urgent.push_back(UrgentItem::Message(slots));
            }
            return room;
        }
        let kind = match message.message {
            PeerBody::Repair(_) | PeerBody::Snapshot(_) | PeerBody::Command | PeerBody::Copy { .. } => {
                FrameKind::Fetched
            }
            PeerBody::Raft(_) => FrameKind::Append,
        };
        let bulk = BulkMessage { kind, slots, records: message.records, record_bytes: records };
        // A single message larger than the budget may still go when nothing else is queued.
        let room = self.bulk.len() < self.messages_max
            && (self.bulk_bytes == 0 || self.bulk_bytes + bulk.bytes() <= self.bytes_max);
        if room {
            self.bulk_bytes += bulk.bytes();
            self.bulk.push_back(bulk);
        }
        room
    }

    /// Queues a shard heartbeat behind all messages so far.
    pub(crate) fn push_shard_heartbeat(&mut self, shard_heartbeat: ShardHeartbeat) {
        self.shard_heartbeats.push_back(shard_heartbeat);
        self.urgent.push_back(UrgentItem::ShardHeartbeat);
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
        if self.bulk.len() >= self.messages_max { 0 } else { self.bytes_max.saturating_sub(self.bulk_bytes) }
    }

    /// Returns the bytes of the next send; call [`Self::sent`] when it completes. `durable` is the epoch of this node's
    /// WAL and its last durable batch.
    pub(crate) fn take(&mut self, established: bool, durable: [u64; 2]) -> Pieces {
        let fields = [durable[0], durable[1], 0, 0, 0];
        let (gather, meta) = (&mut self.gather, &mut self.meta);
        if !self.control.is_empty() {
            gather.encoded(&std::mem::take(&mut self.control));
        }
        if !established {
            return gather.finish();
        }
        while gather.bytes() < SEND_BYTES_MAX {
            meta.clear();
            let mut count = 0;
            while count < FRAME_MESSAGES_MAX
                && let Some(UrgentItem::Message(slots)) =
                    self.urgent.pop_front_if(|next| matches!(next, UrgentItem::Message(_)))
            {
                meta.extend_from_slice(slots.bytes());
                count += 1;
            }
            if count > 0 {
                gather.frame(FrameKind::Messages, fields, meta);
            } else if let Some(shard_heartbeat) = self.shard_heartbeats.pop_front() {
                self.urgent.pop_front();
                encode_shard_heartbeat(&shard_heartbeat, meta);
                gather.frame(
                    FrameKind::ShardHeartbeat,
                    shard_heartbeat_fields(durable, &shard_heartbeat),
                    meta,
                );
            } else {
                break;
            }
        }
        // The first message goes in any case.
        let mut bytes_free = SEND_BYTES_MAX.saturating_sub(gather.bytes());
        bytes_free = bytes_free.max(self.bulk.front().map_or(0, BulkMessage::bytes));
        while self.take_frame(fields, &mut bytes_free) {}
        self.gather.finish()
    }

    /// Moves the next bulk message into the send, with all that can share its frame. Returns `false` if it does not fit.
    fn take_frame(&mut self, fields: [u64; 5], bytes_free: &mut usize) -> bool {
        // The frame's head is one more piece.
        let (pieces, is_first) = (self.gather.pieces() + 1, self.gather.pieces() == 1);
        let fits = |next: &BulkMessage, taken: &[Bytes], bytes_free: usize| {
            next.bytes() <= bytes_free && pieces + taken.len() + next.records.len() <= SEND_PIECES_MAX
        };
        let Some(mut last) = self.bulk.pop_front_if(|next| is_first || fits(next, &[], *bytes_free)) else {
            return false;
        };
        let (kind, mut payload_bytes) = (last.kind, 0);
        self.meta.clear();
        for count in 1.. {
            *bytes_free -= last.bytes();
            self.sending += last.bytes();
            payload_bytes += last.record_bytes;
            self.records.extend(last.records);
            let next = self.bulk.pop_front_if(|next| {
                (kind, next.kind) == (FrameKind::Append, FrameKind::Append)
                    && count < FRAME_MESSAGES_MAX
                    && payload_bytes + next.record_bytes < LARGE_PAYLOAD_BYTES
                    && fits(next, &self.records, *bytes_free)
            });
            if next.is_some() {
                set_share(&mut last.slots.both[1], last.record_bytes as u32);
            }
            self.meta.extend_from_slice(last.slots.bytes());
            let Some(next) = next else { break };
            last = next;
        }
        self.gather.frame_with(kind, fields, &self.meta, self.records.drain(..));
        true
    }

    /// Releases the taken bytes, which the kernel has now accepted.
    pub(crate) fn sent(&mut self) {
        self.bulk_bytes -= std::mem::take(&mut self.sending);
        self.sends = self.sends.wrapping_add(1);
        if self.sends == 0 {
            self.urgent.shrink_to(QUEUE_KEPT);
            self.bulk.shrink_to(QUEUE_KEPT);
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
