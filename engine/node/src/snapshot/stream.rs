//! Streams the state of an on-disk state machine to peers, without writing a local snapshot file.
//!
//! Each peer gets its own snapshot, in the snapshot file format, and requests it chunk by chunk. The sender retains the
//! chunks of its [window](super::window), so the transfer can resume after a broken channel. A peer that requests any
//! other offset gets a new snapshot from the beginning.

use super::failures::SnapshotFailures;
use super::format::SnapshotHeader;
use super::serve::{ChunkRequest, ROOM_MIN};
use super::source::{EncodedParts, SnapshotSource};
use super::throttle::io_bytes_max;
use super::window::{SendConditions, TransferWindow};
use crate::model::transport::SnapshotMessage;
use crate::replica::schedule::Partitions;
use crate::replica::{Context, PartitionReplica};
use std::collections::VecDeque;
use std::time::Duration;
use tidelog_consensus::Member;
use tidelog_types::{Index, Monotonic, PartitionId, Position};

/// The maximum number of a shard's streams. Further peers have to retry.
const STREAMS_MAX: usize = 8;
/// The time without a request after which a stream ends, and its snapshot is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between two checks of a channel that is full of other data.
const CHANNEL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The snapshots that a shard's state machines are streaming to peers.
#[derive(Default)]
pub(super) struct PeerStreams {
    streams: Vec<PeerStream>,
    /// The streams that keep failing. A peer retries at once, so a failure is forgotten unless it is repeated.
    failures: SnapshotFailures,
    last_failed_at: Monotonic,
}

struct PeerStream {
    partition: PartitionId,
    to: Member,
    /// The last entry that the snapshot covers.
    covered: Position,
    source: SnapshotSource,
    /// The chunks that the peer has not acknowledged yet. The peer acknowledges a chunk by requesting the next one.
    chunks: VecDeque<EncodedParts>,
    /// The offset of the first byte that the peer has not acknowledged.
    acked_offset: u64,
    window: TransferWindow,
    /// The time at which to check the channel again, if it had no room for the next chunk.
    retry_at: Option<Monotonic>,
    last_request_at: Monotonic,
}

impl PeerStreams {
    /// Handles a request for a chunk of a snapshot that covers at least the entry at `min_index`. Returns the response
    /// if the chunk cannot be sent at once, or if no such snapshot can be streamed.
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        ChunkRequest { partition, to, covered, offset }: ChunkRequest,
        min_index: Index,
        conditions: SendConditions,
    ) -> Option<SnapshotMessage> {
        let now = cx.clock.now;
        let existing_stream =
            self.streams.extract_if(.., |stream| (stream.partition, stream.to) == (partition, to)).next();
        let stream = existing_stream.filter(|stream| stream.covered.index >= min_index).and_then(|stream| stream.resume_stream(covered, offset)).or_else(|| {
            let input = (self.streams.len() < STREAMS_MAX).then(|| replica.snapshots().begin_stream(min_index))??;
            tracing::info!(%partition, to = %to.node, covered = %input.covered.index, "started streaming a snapshot to a peer");
            tidelog_types::Branch::SnapshotStreamed.mark();
            let header = SnapshotHeader { partition, covered: input.covered, cluster: cx.cluster.tag };
            let source = SnapshotSource::new(header, cx.storage.io.random(), input);
            Some(PeerStream {
                partition,
                to,
                covered: header.covered,
                source,
                chunks: VecDeque::new(),
                acked_offset: 0,
                window: TransferWindow::default(),
                retry_at: None,
                last_request_at: now,
            })
        });
        let Some(mut stream) = stream else { return Some(SnapshotMessage::Unavailable) };
        // The streams retain their windows in memory, so the limit is divided among them.
        let ahead_bytes_max = conditions.ahead_bytes_max / (self.streams.len() as u64 + 1);
        stream.window.on_request(stream.acked_offset, SendConditions { ahead_bytes_max, ..conditions });
        replica.snapshots().record_fetcher(now, to.node, stream.covered.index);
        let is_producing = stream.chunks.is_empty();
        self.streams.push(PeerStream { last_request_at: now, ..stream });
        is_producing.then_some(SnapshotMessage::Producing)
    }

    /// Describes a partition whose streams have failed for a long time, and still do.
    pub(super) fn problem(&self, now: Monotonic) -> Option<String> {
        self.failures.problem(self.last_failed_at).filter(|_| now.since(self.last_failed_at) < IDLE_TIMEOUT)
    }

    pub(super) fn has_work(&self) -> bool {
        !self.streams.is_empty()
    }

    /// The time of the next step that is not triggered by an apply thread, which encodes the chunks.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.streams
            .iter()
            .map(|stream| stream.retry_at.unwrap_or(stream.last_request_at.after(IDLE_TIMEOUT)))
            .min()
    }

    /// Sends the chunks that peers are waiting for, and ends the streams that have failed, timed out or lost their
    /// replica.
    pub(super) fn run(&mut self, cx: &mut Context<'_>, partitions: &Partitions) {
        self.streams.retain_mut(|stream| {
            let replica =
                partitions.get(stream.partition).filter(|_| cx.clock.now.since(stream.last_request_at) < IDLE_TIMEOUT);
            replica.is_some_and(|replica| {
                let Err(reason) = stream.send(cx, replica) else { return true };
                tracing::warn!(partition = %stream.partition, %reason, "failed to stream a snapshot to a peer");
                if cx.clock.now.since(std::mem::replace(&mut self.last_failed_at, cx.clock.now)) >= IDLE_TIMEOUT {
                    self.failures = SnapshotFailures::default();
                }
                self.failures.record(stream.partition, &reason, cx.clock.now);
                cx.network.peers().send_snapshot(replica.replica(), stream.to, SnapshotMessage::Unavailable, Vec::new());
                false
            })
        });
    }
}

impl PeerStream {
    /// Returns the stream if it can serve a peer that already has `offset` bytes of the snapshot up to `covered`.
    fn resume_stream(mut self, covered: Position, offset: u64) -> Option<PeerStream> {
        let offset = if covered == self.covered { offset } else { 0 };
        if let Some(last_acked) =
            self.chunks.iter().position(|chunk| chunk.end == offset && chunk.totals.is_none())
        {
            self.chunks.drain(..=last_acked);
            self.acked_offset = offset;
        }
        // The first chunk suits any peer, because it replaces a file from an earlier stream.
        (self.acked_offset == offset || self.acked_offset == 0).then_some(self)
    }

    /// Sends the chunks that the window allows, as far as they are encoded and the channel has room.
    fn send(&mut self, cx: &mut Context<'_>, replica: &PartitionReplica) -> Result<(), String> {
        self.retry_at = None;
        while let Some(offset) = self.window.next_offset() {
            let now = cx.clock.now;
            let room_bytes = cx.network.transport.send_capacity(self.to.node, self.partition);
            if self.chunks.back().is_none_or(|last| last.end == offset) {
                let bytes_max = io_bytes_max(cx.storage.load, now).min(room_bytes.max(ROOM_MIN) / 2);
                self.chunks.extend(self.source.poll(cx.storage.io.buffers(), bytes_max)?);
            }
            let Some(chunk) = self.chunks.iter().find(|chunk| chunk.offset == offset) else { break };
            if (room_bytes as u64) < chunk.end - offset {
                self.retry_at = Some(now.after(CHANNEL_POLL_INTERVAL));
                break;
            }
            // The length of the file is unknown, and sent as 0, until the last chunk.
            let file_bytes = chunk.totals.map_or(0, |_| chunk.end);
            let message = SnapshotMessage::Chunk { covered: self.covered, offset, file_bytes };
            cx.network.peers().send_snapshot(replica.replica(), self.to, message, chunk.data.clone());
            self.window.on_sent(chunk.end);
        }
        Ok(())
    }
}
