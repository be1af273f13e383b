//! Sending this node's snapshot files to peers.
//!
//! A peer asks for one piece after the other, so it sets the pace. The sender keeps no state except the file that it
//! read last. After a broken channel or a restart of either node, the peer resumes from where it was. One piece is read
//! at a time, and none is sent while more urgent data fills the channel.

use super::files;
use super::format::CHUNK_BYTES;
use super::io_tags::IoTags;
use super::pace::piece_bytes;
use crate::model::data_dir::DataDir;
use crate::model::transport::SnapshotMessage;
use crate::replica::Context;
use crate::replica::schedule::Partitions;
use std::collections::VecDeque;
use std::time::Duration;
use tidelog_consensus::Member;
use tidelog_io::{FileId, IoError, Op, OpenMode, Output};
use tidelog_types::{Monotonic, PartitionId, Position};

/// The room in a channel from which a piece is sent. A piece takes half of it, and so holds a chunk wherever it begins.
pub(super) const ROOM_MIN: usize = 4 * CHUNK_BYTES;
/// The maximum number of waiting requests. Further ones are dropped, and the peers repeat them.
pub(crate) const WAITING_MAX: usize = 64;
/// A file that nobody asked for in this time is closed.
const CLOSE_AFTER: Duration = Duration::from_secs(2);
/// The interval between two checks of a channel that is full of other data.
const LATER: Duration = Duration::from_millis(10);

/// A piece that a peer wants.
#[derive(Debug)]
pub(super) struct WantedPiece {
    pub(super) partition: PartitionId,
    pub(super) to: Member,
    pub(super) covered: Position,
    pub(super) at: u64,
}

/// The file that was read last.
#[derive(Debug)]
struct OpenSnapshot {
    partition: PartitionId,
    covered: Position,
    file: FileId,
    bytes: u64,
}

#[derive(Debug)]
enum SenderOp {
    Open(WantedPiece),
    Read(WantedPiece),
    Close,
}

/// The sender of this shard's snapshots to peers.
pub(super) struct SnapshotSender {
    data_dir: DataDir,
    waiting: VecDeque<WantedPiece>,
    open: Option<OpenSnapshot>,
    /// The operation in flight, with its token.
    doing: Option<(u64, SenderOp)>,
    done: Option<Result<Output, IoError>>,
    /// The time of the last request from a peer.
    asked: Monotonic,
    resume: Monotonic,
}

impl SnapshotSender {
    pub(super) fn new(data_dir: DataDir) -> SnapshotSender {
        SnapshotSender {
            data_dir,
            waiting: VecDeque::new(),
            open: None,
            doing: None,
            done: None,
            asked: Monotonic(0),
            resume: Monotonic(0),
        }
    }

    /// The number of pieces that peers wait for.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a peer's request for a piece of this node's snapshot.
    pub(super) fn ask(&mut self, now: Monotonic, new: WantedPiece) {
        self.asked = now;
        self.waiting.retain(|wanted| (wanted.partition, wanted.to.node) != (new.partition, new.to.node));
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(new);
        }
    }

    /// Stores the result if `tag` belongs to the sender's operation. Otherwise returns the result as `Err`.
    pub(super) fn complete(
        &mut self,
        tag: u64,
        result: Result<Output, IoError>,
    ) -> Result<(), Result<Output, IoError>> {
        match &self.doing {
            Some((own, _)) if *own == tag => {
                self.done = Some(result);
                Ok(())
            }
            _ => Err(result),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.doing.is_none() || self.done.is_some()
    }

    /// Whether a piece is wanted, a file is open, or a result waits.
    pub(super) fn has_work(&self) -> bool {
        !self.waiting.is_empty() || self.open.is_some() || self.done.is_some()
    }

    /// The time of the next step that needs no completion.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if !self.is_idle() {
            return None;
        }
        match (self.waiting.is_empty(), &self.open) {
            (false, _) => Some(self.resume),
            (true, Some(_)) => Some(self.asked.after(CLOSE_AFTER)),
            (true, None) => self.done.as_ref().map(|_| self.resume),
        }
    }

    /// Takes the next step.
    pub(super) fn run(&mut self, cx: &mut Context<'_>, partitions: &Partitions, tags: &mut IoTags) {
        if let Some(result) = self.done.take()
            && let Some((_, doing)) = self.doing.take()
        {
            self.finish(cx, partitions, doing, result);
        }
        let now = cx.clock.now;
        if self.doing.is_some() || now < self.resume {
            return;
        }
        let Some(wanted) = self.waiting.pop_front() else {
            if now >= self.asked.after(CLOSE_AFTER)
                && let Some(open) = &self.open
            {
                let op = Op::CloseFile { file: open.file };
                self.submit(cx, tags, op, SenderOp::Close);
            }
            return;
        };
        let room = cx.transport.room(wanted.to.node, wanted.partition);
        match room {
            0 => return, // the peer is away, or asks again
            room if room < ROOM_MIN => {
                self.waiting.push_back(wanted);
                self.resume = now.after(LATER);
                return;
            }
            _ => {}
        }
        match &self.open {
            Some(open) if (open.partition, open.covered) == (wanted.partition, wanted.covered) => {
                if wanted.at >= open.bytes {
                    return notify(cx, partitions, &wanted, SnapshotMessage::Lacking);
                }
                let (file, offset) = (open.file, wanted.at);
                let bytes = piece_bytes(cx.load, now).min(room / ROOM_MIN * ROOM_MIN / 2);
                let op = Op::Read { file, offset, buffer: cx.io.buffers().take(bytes) };
                self.submit(cx, tags, op, SenderOp::Read(wanted));
            }
            Some(open) => {
                let op = Op::CloseFile { file: open.file };
                self.waiting.push_front(wanted);
                self.submit(cx, tags, op, SenderOp::Close);
            }
            None => {
                let dir = self.data_dir.snapshots(wanted.partition);
                let op = Op::Open { path: dir.join(files::name(wanted.covered)), mode: OpenMode::Read };
                self.submit(cx, tags, op, SenderOp::Open(wanted));
            }
        }
    }

    fn submit(&mut self, cx: &mut Context<'_>, tags: &mut IoTags, op: Op, doing: SenderOp) {
        let tag = tags.submit(cx.io, op);
        self.doing = Some((tag, doing));
    }

    fn finish(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &Partitions,
        doing: SenderOp,
        result: Result<Output, IoError>,
    ) {
        match (doing, result) {
            (SenderOp::Open(wanted), Ok(Output::Opened { file, bytes })) => {
                let WantedPiece { partition, covered, .. } = wanted;
                self.open = Some(OpenSnapshot { partition, covered, file, bytes });
                self.waiting.push_front(wanted);
            }
            (SenderOp::Read(wanted), Ok(Output::Read { mut buffer, bytes })) => {
                let file_bytes = self.open.as_ref().map_or(0, |open| open.bytes);
                buffer.truncate(bytes);
                let piece = SnapshotMessage::Piece { covered: wanted.covered, at: wanted.at, file_bytes };
                if let Some(partition) = partitions.get(wanted.partition) {
                    cx.send_snapshot(partition.replica(), wanted.to, piece, vec![buffer.freeze()]);
                }
            }
            (SenderOp::Close, _) => self.open = None,
            (SenderOp::Open(wanted) | SenderOp::Read(wanted), outcome) => {
                let error = outcome.err().map(|error| error.to_string());
                tracing::warn!(partition = %wanted.partition, error, "a snapshot could not be read for a peer");
                notify(cx, partitions, &wanted, SnapshotMessage::Lacking);
            }
        }
    }
}

fn notify(cx: &mut Context<'_>, partitions: &Partitions, wanted: &WantedPiece, message: SnapshotMessage) {
    if let Some(partition) = partitions.get(wanted.partition) {
        cx.send_snapshot(partition.replica(), wanted.to, message, Vec::new());
    }
}
