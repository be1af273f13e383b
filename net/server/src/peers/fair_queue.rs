//! The bulk messages of a channel that do not fit into its next send, in one queue for each partition.
//!
//! The partitions are served in turn, so a burst delays only its own partition. As in the FQ-CoDel scheduler
//! (RFC 8290), a *sparse* partition, which had nothing queued and now has a small message, does not even wait for its
//! turn. The messages of one partition keep their order.
//!
//! A message that is too large for one send leaves in *fragments*. Only one message at a time does so, which bounds the
//! receiver's memory. This module does not know how messages are encoded, and its owner bounds its size.

use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use tidelog_io::BufferList;
use tidelog_node::internal::transport::PeerMessage;
use tidelog_types::PartitionId;
use tidelog_types::limits::LARGE_PAYLOAD_BYTES;

/// An upper bound on the bytes that a frame adds to the records of one message.
const OVERHEAD_BYTES: usize = 192;

/// A message with records.
#[derive(Debug)]
pub(super) struct BulkMessage {
    pub(super) message: PeerMessage,
    /// The size of all its records, including any that have left in fragments.
    pub(super) record_bytes: usize,
}

/// A part of a message's records.
#[derive(Debug)]
pub(super) struct Fragment {
    /// The message, with only the records of this fragment.
    pub(super) part: BulkMessage,
    /// The position of these records among those of the whole message.
    pub(super) range: std::ops::Range<usize>,
}

/// The limits of one send.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendLimits {
    /// The target size of the send.
    pub(super) budget_bytes: usize,
    /// The bytes that the send already contains, such as urgent messages.
    pub(super) used_bytes: usize,
    /// The size of the largest message that is sent without fragmentation.
    pub(super) whole_bytes_max: usize,
}

#[derive(Debug, Default)]
struct PartitionQueue {
    messages: VecDeque<BulkMessage>,
    record_bytes: usize,
}

/// The waiting bulk messages of one channel.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    /// The partitions that have messages. Each of them is in either `sparse` or `turns`.
    queues: BTreeMap<PartitionId, PartitionQueue>,
    sparse: VecDeque<PartitionId>,
    turns: VecDeque<PartitionId>,
    /// The partition whose first message is leaving in fragments, and the bytes of it that have left.
    fragmenting: Option<(PartitionId, usize)>,
}

impl FairQueue {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// The record bytes of a partition's messages.
    #[inline]
    pub(super) fn bytes_of(&self, partition: PartitionId) -> usize {
        self.queues.get(&partition).map_or(0, |queue| queue.record_bytes)
    }

    pub(super) fn push(&mut self, bulk: BulkMessage) {
        let partition = bulk.message.partition;
        let queue = self.queues.entry(partition).or_default();
        if queue.messages.is_empty() {
            let is_sparse = bulk.record_bytes < LARGE_PAYLOAD_BYTES;
            if is_sparse { &mut self.sparse } else { &mut self.turns }.push_back(partition);
        }
        queue.record_bytes += bulk.record_bytes;
        queue.messages.push_back(bulk);
    }

    /// Removes the messages of the next send and passes them to `send`. Returns the fragment that follows them, if
    /// there is one. At least one message or fragment leaves, unless the queue is empty.
    pub(super) fn take(&mut self, limits: SendLimits, mut send: impl FnMut(BulkMessage)) -> Option<Fragment> {
        let mut room = limits.budget_bytes.saturating_sub(limits.used_bytes).max(1);
        while let Some(partition) = self.sparse.pop_front_if(|_| room > 0) {
            room = room.saturating_sub(self.send_first(partition, &mut send));
            self.end_turn(partition);
        }
        // The sparse partitions must not starve the others.
        room = room.max(limits.budget_bytes / 2);
        let mut is_first = true;
        for _ in 0..self.turns.len() {
            let partition = *self.turns.front()?;
            let is_fragmenting = self.fragmenting.is_some_and(|(other, _)| other == partition);
            let bytes = self.first_bytes(partition)?;
            let is_too_large = bytes > limits.whole_bytes_max.max(room);
            if !is_first && (is_fragmenting || bytes > room) {
                return None; // this partition begins the next send
            }
            self.turns.pop_front();
            if is_fragmenting || is_too_large && self.fragmenting.is_none() {
                let fragment = self.take_fragment(partition, room - OVERHEAD_BYTES);
                self.end_turn(partition);
                return fragment;
            }
            // A large message waits until the fragments of the other one have left, but a small one need not.
            if !is_too_large || bytes < LARGE_PAYLOAD_BYTES + OVERHEAD_BYTES {
                is_first = false;
                room = room.saturating_sub(self.send_first(partition, &mut send));
                while self.first_bytes(partition).is_some_and(|bytes| bytes <= room) {
                    room -= self.send_first(partition, &mut send);
                }
            }
            self.end_turn(partition);
        }
        None
    }

    /// The size of a partition's first message, as a frame of its own.
    fn first_bytes(&self, partition: PartitionId) -> Option<usize> {
        Some(self.queues.get(&partition)?.messages.front()?.record_bytes + OVERHEAD_BYTES)
    }

    fn pop_first(&mut self, partition: PartitionId) -> Option<BulkMessage> {
        let queue = self.queues.get_mut(&partition)?;
        queue.messages.pop_front().inspect(|bulk| queue.record_bytes -= bulk.record_bytes)
    }

    /// Passes a partition's first message to `send`, and returns its size.
    fn send_first(&mut self, partition: PartitionId, send: &mut impl FnMut(BulkMessage)) -> usize {
        let bulk = self.pop_first(partition).expect("a partition that has a turn has a message");
        let bytes = bulk.record_bytes + OVERHEAD_BYTES;
        send(bulk);
        bytes
    }

    fn end_turn(&mut self, partition: PartitionId) {
        if self.first_bytes(partition).is_some() {
            self.turns.push_back(partition);
        } else {
            self.queues.remove(&partition);
        }
    }

    /// Splits up to `bytes_max` bytes off a partition's first message, without copying them.
    fn take_fragment(&mut self, partition: PartitionId, bytes_max: usize) -> Option<Fragment> {
        let BulkMessage { message, record_bytes } = self.queues.get_mut(&partition)?.messages.front_mut()?;
        let offset = self.fragmenting.take().map_or(0, |(_, offset)| offset);
        // A multiple of the frames' alignment needs no padding.
        let mut missing_bytes = bytes_max - bytes_max % crate::wire::HEADER_BYTES;
        let range = offset..offset + missing_bytes;
        if range.end >= *record_bytes {
            let range = offset..*record_bytes;
            return Some(Fragment { part: self.pop_first(partition)?, range });
        }
        let split = |buffer: &mut Bytes| {
            let len = buffer.len().min(missing_bytes);
            missing_bytes -= len;
            (len > 0).then(|| buffer.split_to(len))
        };
        let records: BufferList = message.records.iter_mut().filter_map(split).collect();
        message.records.retain(|buffer| !buffer.is_empty());
        let message = PeerMessage { records, message: message.message.clone(), ..*message };
        self.fragmenting = Some((partition, range.end));
        Some(Fragment { part: BulkMessage { message, record_bytes: *record_bytes }, range })
    }
}
