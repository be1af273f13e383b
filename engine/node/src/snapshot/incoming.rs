//! The chunks of a snapshot that have arrived and wait to be verified and written.
//!
//! A sender may be up to a window ahead of the receiver's disk. Its chunks need not end where a checksummed part of the
//! file ends, so the unverified end of one chunk is joined with the next chunk.

use super::format::CHUNK_BYTES;
use super::window::AHEAD_BYTES_MAX;
use bytes::Bytes;
use std::collections::VecDeque;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{NodeId, Position};

/// The limit on the waiting chunks: a sender's window, and the chunk that begins at its end.
const QUEUED_BYTES_MAX: u64 = AHEAD_BYTES_MAX + APPEND_BYTES_MAX as u64;

/// A chunk as it was received from a peer, not yet verified.
#[derive(Clone, Debug)]
pub(super) struct IncomingChunk {
    /// The peer, and the last entry that its snapshot covers.
    pub(super) source: (NodeId, Position),
    pub(super) offset: u64,
    /// The length of the file. The sender of a stream reports 0 until the last chunk.
    pub(super) file_bytes: u64,
    pub(super) bytes: Bytes,
}

impl IncomingChunk {
    /// A short chunk counts as a full part, because it may keep a larger receive buffer alive.
    fn charged_bytes(&self) -> u64 {
        self.bytes.len().max(CHUNK_BYTES) as u64
    }
}

/// A bounded queue of chunks, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct IncomingChunks {
    queue: VecDeque<IncomingChunk>,
    queued_bytes: u64,
    /// The end of the last accepted chunk, which is less than a whole part.
    remainder: Option<IncomingChunk>,
}

impl IncomingChunks {
    /// Queues a chunk, or drops it if the queue is full. It is then requested again.
    pub(super) fn push(&mut self, chunk: IncomingChunk) {
        if self.queued_bytes + chunk.charged_bytes() <= QUEUED_BYTES_MAX {
            self.queued_bytes += chunk.charged_bytes();
            self.queue.push_back(chunk);
        }
    }

    /// Removes the oldest chunk. If it continues the remainder, the result begins with the remainder.
    pub(super) fn pop(&mut self) -> Option<IncomingChunk> {
        let chunk = self.queue.pop_front()?;
        self.queued_bytes -= chunk.charged_bytes();
        let is_continued = |remainder: &mut IncomingChunk| {
            (remainder.source, remainder.offset + remainder.bytes.len() as u64)
                == (chunk.source, chunk.offset)
        };
        Some(match self.remainder.take_if(is_continued) {
            Some(IncomingChunk { offset, bytes, .. }) => {
                IncomingChunk { offset, bytes: [bytes, chunk.bytes].concat().into(), ..chunk }
            }
            None => chunk,
        })
    }

    /// Records that only the first `verified_bytes` of a chunk were accepted. A remainder that is as long as a whole
    /// part is corrupt, and is not kept.
    pub(super) fn keep_remainder(&mut self, mut chunk: IncomingChunk, verified_bytes: usize) {
        chunk.bytes = chunk.bytes.slice(verified_bytes..);
        chunk.offset += verified_bytes as u64;
        self.remainder = (1..CHUNK_BYTES).contains(&chunk.bytes.len()).then_some(chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(node: u64, offset: u64, bytes: &'static str) -> IncomingChunk {
        IncomingChunk { source: (NodeId(node), Position::ZERO), offset, file_bytes: 0, bytes: bytes.into() }
    }

    #[test]
    fn remainder_is_joined_only_with_its_continuation() {
        let mut chunks = IncomingChunks::default();
        chunks.keep_remainder(chunk(1, 0, "abcd"), 3);
        [chunk(2, 4, "xy"), chunk(1, 3, "de"), chunk(1, 4, "ef")].into_iter().for_each(|it| chunks.push(it));
        let popped = Vec::from_iter(std::iter::from_fn(|| chunks.pop()).map(|it| (it.offset, it.bytes)));
        assert_eq!(popped, [(4, "xy".into()), (3, "de".into()), (3, "def".into())]);
    }

    #[test]
    fn flood_of_chunks_is_bounded() {
        let mut chunks = IncomingChunks::default();
        (0..1000).for_each(|offset| chunks.push(chunk(1, offset, "x")));
        assert_eq!(chunks.queue.len() as u64, QUEUED_BYTES_MAX / CHUNK_BYTES as u64);
    }
}
