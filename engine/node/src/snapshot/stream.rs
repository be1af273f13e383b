//! Sending a state on disk to peers, without a local copy.
//!
//! Each peer gets a snapshot of its own, in the format of a file. It asks for one piece after the other. The sender keeps
//! the last piece, so the transfer goes on after a broken channel. A peer that asks for any other place gets a new
//! snapshot from its beginning.

use super::format::SnapshotHeader;
use super::give::{ROOM_MIN, WantedPiece};
use super::pace::piece_bytes;
use super::source::{EncodedParts, SnapshotSource};
use crate::model::transport::SnapshotMessage;
use crate::replica::schedule::Partitions;
use crate::replica::{Context, PartitionReplica};
use std::time::Duration;
use tidelog_consensus::Member;
use tidelog_types::{Index, Monotonic, PartitionId, Position};

/// The maximum number of a shard's streams. Further peers ask again.
const STREAMS_MAX: usize = 8;
/// The time without a request after which a stream ends, and its snapshot is dropped.
const END_AFTER: Duration = Duration::from_secs(10);
/// The interval between two checks of a channel that is full of other data.
const LATER: Duration = Duration::from_millis(2);

/// The snapshots that a shard's state machines are making for peers.
#[derive(Default)]
pub(super) struct PeerStreams(Vec<PeerStream>);

struct PeerStream {
    partition: PartitionId,
    to: Member,
    covered: Position,
    source: SnapshotSource,
    /// The piece that the peer has not confirmed yet.
    piece: Option<EncodedParts>,
    /// The time at which that piece is to be sent, if the peer waits for it.
    send_at: Option<Monotonic>,
    asked: Monotonic,
}

impl PeerStreams {
    /// Handles a request for a piece of a snapshot that covers the entry `above`. Returns `false` if there is none.
    pub(super) fn ask(
        &mut self,
        cx: &mut Context<'_>,
        replica: &mut PartitionReplica,
        WantedPiece { partition, to, covered, at }: WantedPiece,
        above: Index,
    ) -> bool {
        let now = cx.clock.now;
        let earlier = self.0.extract_if(.., |it| (it.partition, it.to) == (partition, to)).next();
        let stream = earlier.filter(|it| it.covered.index >= above).and_then(|it| it.resume_stream(covered, at)).or_else(|| {
            let begun = (self.0.len() < STREAMS_MAX).then(|| replica.snapshots().begin_stream(above))??;
            tracing::info!(%partition, to = %to.node, covered = %begun.covered.index, "a snapshot for a peer begins");
            let header = SnapshotHeader { partition, covered: begun.covered, cluster: cx.cluster };
            let source = SnapshotSource::new(header, cx.io.random(), begun);
            Some(PeerStream { partition, to, covered: header.covered, source, piece: None, send_at: None, asked: now })
        });
        let Some(stream) = stream else { return false };
        replica.snapshots().note_fetcher(now, to.node, stream.covered.index);
        self.0.push(PeerStream { send_at: Some(now), asked: now, ..stream });
        true
    }

    pub(super) fn has_work(&self) -> bool {
        !self.0.is_empty()
    }

    /// The time of the next step that needs no apply thread.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.0
            .iter()
            .map(|it| it.send_at.filter(|_| it.piece.is_some()).unwrap_or(it.asked.after(END_AFTER)))
            .min()
    }

    /// Sends the pieces that peers wait for, and ends the streams that are of no use any more.
    pub(super) fn run(&mut self, cx: &mut Context<'_>, partitions: &Partitions) {
        self.0.retain_mut(|stream| {
            let replica =
                partitions.get(stream.partition).filter(|_| cx.clock.now.since(stream.asked) < END_AFTER);
            replica.is_some_and(|replica| {
                let Err(why) = stream.send(cx, replica) else { return true };
                tracing::warn!(partition = %stream.partition, %why, "a peer gets no snapshot");
                cx.send_snapshot(replica.replica(), stream.to, SnapshotMessage::Lacking, Vec::new());
                false
            })
        });
    }
}

impl PeerStream {
    /// Returns the stream if it can serve a peer that has `at` bytes of the snapshot that covers `covered`.
    fn resume_stream(mut self, covered: Position, at: u64) -> Option<PeerStream> {
        let at = if covered == self.covered { at } else { 0 };
        match &self.piece {
            Some(piece) if piece.end == at && piece.totals.is_none() => self.piece = None,
            Some(piece) if piece.at != at && piece.at > 0 => return None,
            // The peer gets the piece again. The first one also replaces a file of an earlier stream.
            _ => {}
        }
        Some(self)
    }

    fn send(&mut self, cx: &mut Context<'_>, replica: &PartitionReplica) -> Result<(), String> {
        let (now, room) = (cx.clock.now, cx.transport.room(self.to.node, self.partition));
        if self.piece.is_none() {
            let bytes_max = piece_bytes(cx.load, now).min(room.max(ROOM_MIN) / 2);
            self.piece = self.source.poll(cx.io.buffers(), bytes_max)?;
        }
        let Some(piece) = self.piece.as_ref().filter(|_| self.send_at.is_some_and(|at| at <= now)) else {
            return Ok(());
        };
        if (room as u64) < piece.end - piece.at {
            self.send_at = Some(now.after(LATER));
            return Ok(());
        }
        let file_bytes = piece.totals.map_or(0, |_| piece.end);
        let message = SnapshotMessage::Piece { covered: self.covered, at: piece.at, file_bytes };
        cx.send_snapshot(replica.replica(), self.to, message, piece.data.clone());
        self.send_at = None;
        Ok(())
    }
}
