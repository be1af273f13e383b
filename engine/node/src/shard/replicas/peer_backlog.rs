//! The backlog of records from peers that wait for room in the WAL.
//!
//! A follower with a slow or hung disk receives records faster than it can write them. Records that do not fit into the
//! WAL's current batch wait here in order, up to a byte limit. Beyond that limit, records are dropped, and the leader
//! resends them later with backoff. Messages without records (heartbeats, votes, responses) never wait.
//!
//! A small message is copied out of the receive buffer, because that buffer is shared with other messages and may be
//! much larger. A large message already has its own buffer. The bytes counted against the limit therefore match the
//! memory actually in use.

use crate::model::transport::{PeerMessage, PeerShard};
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_io::BufferPool;
use tidelog_types::NodeId;
use tidelog_types::limits::{LARGE_PAYLOAD_BYTES, PAGE_BYTES};

/// The approximate memory size of a message without its records.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// A bounded queue of peers' messages whose records wait for room in the WAL.
#[derive(Debug, Default)]
pub(in crate::shard) struct PeerBacklog {
    /// Each message with its sender and the bytes that it counts against `bytes_max`.
    queue: VecDeque<(NodeId, PeerMessage, usize)>,
    bytes: usize,
    bytes_max: usize,
    /// Messages dropped since the queue was last empty.
    dropped: u64,
}

impl PeerBacklog {
    pub(in crate::shard) fn new(bytes_max: usize) -> PeerBacklog {
        PeerBacklog { bytes_max, ..PeerBacklog::default() }
    }

    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The bytes of memory that the queued messages occupy.
    pub(in crate::shard) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a message, or drops it if that would exceed the limit. An empty queue accepts a message of any size.
    pub(in crate::shard) fn push(&mut self, pool: &BufferPool, from: NodeId, mut message: PeerMessage) {
        let record_bytes: usize = message.records.iter().map(Bytes::len).sum();
        // Small messages are copied to the heap, and the others into pooled buffers, whose sizes are powers of two.
        let is_pooled = record_bytes > PAGE_BYTES / 2;
        let buffer_bytes = if is_pooled {
            record_bytes.next_multiple_of(PAGE_BYTES).next_power_of_two()
        } else {
            record_bytes
        };
        let buffer_bytes = buffer_bytes + MESSAGE_OVERHEAD_BYTES;
        if !self.queue.is_empty() && self.bytes + buffer_bytes > self.bytes_max {
            if self.dropped == 0 {
                tracing::warn!(
                    %from, waiting_bytes = self.bytes,
                    "records from other nodes arrive faster than the disk can write them: further records are dropped, and their senders will resend them"
                );
            }
            self.dropped += 1;
            return;
        }
        if record_bytes < LARGE_PAYLOAD_BYTES {
            let copy = if is_pooled {
                copy_to_pool(pool, &message.records, record_bytes)
            } else {
                copy_to_heap(&message.records, record_bytes)
            };
            message.records = [copy].into();
        }
        self.bytes += buffer_bytes;
        self.queue.push_back((from, message, buffer_bytes));
    }

    /// Drops the messages from a peer's shard whose channel has broken. The peer will resend them.
    pub(in crate::shard) fn forget(&mut self, peer: PeerShard) {
        self.queue.retain(|(from, message, _)| *from != peer.node || !peer.owns_partition(message.partition));
        self.bytes = self.queue.iter().map(|(_, _, charged_bytes)| charged_bytes).sum();
    }

    /// Removes the first message, and returns it with the bytes that it counted against the limit.
    pub(in crate::shard) fn pop(&mut self) -> Option<(NodeId, PeerMessage, usize)> {
        let (from, message, charged_bytes) = self.queue.pop_front()?;
        self.bytes -= charged_bytes;
        Some((from, message, charged_bytes))
    }

    /// Puts back the remainder of the message just popped, which did not fit into the WAL. It is charged the same bytes
    /// as before.
    pub(in crate::shard) fn put_back(&mut self, from: NodeId, remainder: PeerMessage, charged_bytes: usize) {
        self.bytes += charged_bytes;
        self.queue.push_front((from, remainder, charged_bytes));
    }

    /// If the queue is empty, returns and resets the number of dropped messages. Otherwise returns 0.
    pub(in crate::shard) fn take_dropped_if_empty(&mut self) -> u64 {
        if self.queue.is_empty() { std::mem::take(&mut self.dropped) } else { 0 }
    }
}

fn copy_to_pool(pool: &BufferPool, chunks: &[Bytes], bytes: usize) -> Bytes {
    let mut buffer = pool.take(bytes);
    let mut offset = 0;
    for chunk in chunks {
        buffer[offset..offset + chunk.len()].copy_from_slice(chunk);
        offset += chunk.len();
    }
    buffer.truncate(bytes);
    buffer.freeze()
}

fn copy_to_heap(chunks: &[Bytes], bytes: usize) -> Bytes {
    let mut out = Vec::with_capacity(bytes);
    chunks.iter().for_each(|chunk| out.extend_from_slice(chunk));
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::PeerBody;
    use tidelog_consensus::{Append, ImmediateMessage, Message};
    use tidelog_types::{Generation, Index, PartitionId, Position};

    fn message(records: &[&'static [u8]]) -> PeerMessage {
        let append = Append {
            generation: Generation(1),
            prev: Position::ZERO,
            count: 1,
            high_water: Index(0),
            round: 1,
            frees_space: false,
        };
        PeerMessage {
            partition: PartitionId(0),
            replicas: crate::model::transport::ReplicaPair::default(),
            message: PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))),
            records: records.iter().map(|chunk| Bytes::from_static(chunk)).collect(),
        }
    }

    static LARGE: [u8; 5000] = [7; 5000];

    #[test]
    fn backlog_is_bounded_and_preserves_order_and_contents() {
        let pool = BufferPool::new(1 << 20);
        let mut backlog = PeerBacklog::new(10_000);
        // Each message has 5000 bytes of records, which occupy a pooled buffer of 8192 bytes.
        for node in 1..=4u64 {
            backlog.push(&pool, NodeId(node), message(&[&LARGE[..2500], &LARGE[2500..]]));
        }
        assert_eq!(
            backlog.bytes(),
            8192 + MESSAGE_OVERHEAD_BYTES,
            "only one message fits, because its whole buffer is counted"
        );
        backlog.push(&pool, NodeId(5), message(&[b"small"]));
        assert_eq!(backlog.bytes(), 8192 + 2 * MESSAGE_OVERHEAD_BYTES + 5);
        let (from, first_message, charged_bytes) = backlog.pop().unwrap();
        assert_eq!((from, &first_message.records[0][..]), (NodeId(1), &LARGE[..]));
        backlog.put_back(from, first_message, charged_bytes);
        assert_eq!(backlog.bytes(), 8192 + 2 * MESSAGE_OVERHEAD_BYTES + 5);
        assert_eq!(backlog.take_dropped_if_empty(), 0, "two messages are still queued");
        let sender_order: Vec<u64> =
            std::iter::from_fn(|| backlog.pop()).map(|(from, _, _)| from.0).collect();
        assert_eq!((sender_order, backlog.bytes()), (vec![1, 5], 0));
        assert_eq!((backlog.take_dropped_if_empty(), backlog.take_dropped_if_empty()), (3, 0));
    }

    #[test]
    fn oversized_message_is_queued_alone() {
        let pool = BufferPool::new(1 << 20);
        let mut backlog = PeerBacklog::new(100);
        backlog.push(&pool, NodeId(1), message(&[&LARGE]));
        backlog.push(&pool, NodeId(2), message(&[b"x"]));
        assert_eq!((backlog.pop().map(|(from, _, _)| from), backlog.is_empty()), (Some(NodeId(1)), true));
    }
}
