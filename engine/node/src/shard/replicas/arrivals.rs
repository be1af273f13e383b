//! Records from peers that wait for room in the WAL.
//!
//! A follower with a slow or hanging disk receives faster than it writes. Records for which the growing batch
//! has no room wait here in order, up to a bound. Beyond it, further records are dropped, and the leader
//! sends them again later, at growing intervals. Messages without records (heartbeats, votes, answers) never
//! wait.
//!
//! A small message is copied out of the receive buffer, which other messages share and which may be much
//! larger. A large one has a buffer of its own. So the bytes that are counted are the bytes that are held.

use crate::model::transport::{PeerMessage, PeerShard};
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_io::BufferPool;
use tidelog_types::NodeId;
use tidelog_types::limits::{LARGE_PAYLOAD_BYTES, PAGE_BYTES};

/// The approximate memory of a message without its records.
const MESSAGE_BYTES: usize = 256;

/// A bounded queue of peers' messages whose records wait for room in the WAL.
#[derive(Debug, Default)]
pub(in crate::shard) struct Arrivals {
    queue: VecDeque<(NodeId, PeerMessage, usize)>,
    bytes: usize,
    bytes_max: usize,
    /// Messages dropped since the queue was last empty.
    dropped: u64,
}

impl Arrivals {
    pub(in crate::shard) fn new(bytes_max: usize) -> Arrivals {
        Arrivals { bytes_max, ..Arrivals::default() }
    }

    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Bytes held.
    pub(in crate::shard) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a message, or drops it if the bound is reached. An empty queue accepts a message of any size.
    pub(in crate::shard) fn push(&mut self, pool: &BufferPool, from: NodeId, mut message: PeerMessage) {
        let records: usize = message.records.iter().map(Bytes::len).sum();
        // Small messages go on the heap, others into buffers of the pool, whose sizes are powers of two.
        let pooled = records > PAGE_BYTES / 2;
        let held = if pooled { records.next_multiple_of(PAGE_BYTES).next_power_of_two() } else { records };
        let held = held + MESSAGE_BYTES;
        if !self.queue.is_empty() && self.bytes + held > self.bytes_max {
            if self.dropped == 0 {
                tracing::warn!(
                    %from, waiting_bytes = self.bytes,
                    "records from other nodes arrive faster than the disk writes them: further ones are dropped. Their senders repeat them"
                );
            }
            self.dropped += 1;
            return;
        }
        if records < LARGE_PAYLOAD_BYTES {
            let copy = if pooled {
                in_pool(pool, &message.records, records)
            } else {
                on_heap(&message.records, records)
            };
            message.records = [copy].into();
        }
        self.bytes += held;
        self.queue.push_back((from, message, held));
    }

    /// Drops the messages from a peer's shard whose channel broke. The peer sends them again.
    pub(in crate::shard) fn forget(&mut self, peer: PeerShard) {
        self.queue.retain(|(from, message, _)| *from != peer.node || !peer.holds(message.partition));
        self.bytes = self.queue.iter().map(|(_, _, held)| held).sum();
    }

    /// Removes the first message, and returns it with the bytes that it counts for.
    pub(in crate::shard) fn pop(&mut self) -> Option<(NodeId, PeerMessage, usize)> {
        let (from, message, held) = self.queue.pop_front()?;
        self.bytes -= held;
        Some((from, message, held))
    }

    /// Puts back the rest of the message just taken, for which there was no room. Its buffer counts as before.
    pub(in crate::shard) fn put_back(&mut self, from: NodeId, rest: PeerMessage, held: usize) {
        self.bytes += held;
        self.queue.push_front((from, rest, held));
    }

    /// If the queue is empty, returns and resets the number of dropped messages. Otherwise returns 0.
    pub(in crate::shard) fn over(&mut self) -> u64 {
        if self.queue.is_empty() { std::mem::take(&mut self.dropped) } else { 0 }
    }
}

fn in_pool(pool: &BufferPool, pieces: &[Bytes], bytes: usize) -> Bytes {
    let mut buffer = pool.take(bytes);
    let mut at = 0;
    for piece in pieces {
        buffer[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
    buffer.truncate(bytes);
    buffer.freeze()
}

fn on_heap(pieces: &[Bytes], bytes: usize) -> Bytes {
    let mut out = Vec::with_capacity(bytes);
    pieces.iter().for_each(|piece| out.extend_from_slice(piece));
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::PeerBody;
    use tidelog_consensus::{Append, FreeMessage, Message};
    use tidelog_types::{Generation, Index, PartitionId, Position};

    fn message(records: &[&'static [u8]]) -> PeerMessage {
        let append = Append {
            generation: Generation(1),
            prev: Position::ZERO,
            count: 1,
            high_water: Index(0),
            round: 1,
            frees: false,
        };
        PeerMessage {
            partition: PartitionId(0),
            ends: crate::model::transport::ReplicaPair::default(),
            message: PeerBody::Raft(Message::Free(FreeMessage::Append(append))),
            records: records.iter().map(|piece| Bytes::from_static(piece)).collect(),
        }
    }

    static LARGE: [u8; 5000] = [7; 5000];

    #[test]
    fn what_waits_is_bounded_in_order_and_the_same() {
        let pool = BufferPool::new(1 << 20);
        let mut arrivals = Arrivals::new(10_000);
        for n in 1..=4u64 {
            arrivals.push(&pool, NodeId(n), message(&[&LARGE[..2500], &LARGE[2500..]]));
        }
        assert_eq!(
            arrivals.bytes(),
            8192 + MESSAGE_BYTES,
            "one fits, whose buffer is counted, not only its records"
        );
        arrivals.push(&pool, NodeId(5), message(&[b"small"]));
        assert_eq!(arrivals.bytes(), 8192 + 2 * MESSAGE_BYTES + 5);
        let (from, first, held) = arrivals.pop().unwrap();
        assert_eq!((from, &first.records[0][..]), (NodeId(1), &LARGE[..]));
        arrivals.put_back(from, first, held);
        assert_eq!(arrivals.bytes(), 8192 + 2 * MESSAGE_BYTES + 5);
        assert_eq!(arrivals.over(), 0, "two wait");
        let order: Vec<u64> = std::iter::from_fn(|| arrivals.pop()).map(|(from, _, _)| from.0).collect();
        assert_eq!((order, arrivals.bytes()), (vec![1, 5], 0));
        assert_eq!((arrivals.over(), arrivals.over()), (3, 0));
    }

    #[test]
    fn a_message_over_the_bound_waits_alone() {
        let pool = BufferPool::new(1 << 20);
        let mut arrivals = Arrivals::new(100);
        arrivals.push(&pool, NodeId(1), message(&[&LARGE]));
        arrivals.push(&pool, NodeId(2), message(&[b"x"]));
        assert_eq!((arrivals.pop().map(|(from, _, _)| from), arrivals.is_empty()), (Some(NodeId(1)), true));
    }
}
