//! Serves this node's snapshot files to peers.
//!
//! A peer requests the file chunk by chunk, and the sender stays at most a [window](super::window) ahead of the
//! requests, so the peer controls the rate. The sender needs no earlier state to serve a request, so after a broken
//! channel or a restart of either node the peer can resume where it left off. One chunk is read at a time, and none is
//! sent while the channel is full.

use super::files;
use super::format::CHUNK_BYTES;
use super::io_tags::IoTags;
use super::throttle::io_bytes_max;
use super::window::{SendConditions, TransferWindow};
use crate::model::data_dir::DataDir;
use crate::model::transport::SnapshotMessage;
use crate::replica::Context;
use crate::replica::schedule::Partitions;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidelog_consensus::Member;
use tidelog_io::{FileId, IoError, Op, OpenMode, Output};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// The minimum free bytes in a channel's send buffer for sending a chunk. The message takes half of that room, so it
/// contains at least one complete chunk of the file format, wherever it starts.
pub(super) const ROOM_MIN: usize = 4 * CHUNK_BYTES;
/// The maximum number of waiting requests. Further requests are dropped, and the peers retry them.
pub(crate) const WAITING_MAX: usize = 64;
/// A file is closed when no peer has requested it for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between two checks of a channel that is full of other data.
const CHANNEL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A peer's request for a chunk of a snapshot.
#[derive(Debug)]
pub(super) struct ChunkRequest {
    pub(super) partition: PartitionId,
    pub(super) to: Member,
    /// The last entry that the snapshot covers.
    pub(super) covered: Position,
    pub(super) offset: u64,
}

/// The transfer of a partition's snapshot to one peer.
#[derive(Debug, Default)]
struct Transfer {
    covered: Position,
    window: TransferWindow,
    last_request_at: Monotonic,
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
    Open(ChunkRequest),
    Read(ChunkRequest),
    Close,
}

/// Sends this shard's snapshot files to peers.
pub(super) struct SnapshotSender {
    data_dir: DataDir,
    /// The transfers that may need a chunk, in the order in which they are served. The offset of that chunk is taken
    /// from the transfer's window when its turn comes.
    requests: VecDeque<ChunkRequest>,
    /// The most recent transfers, at most [`WAITING_MAX`].
    transfers: BTreeMap<(PartitionId, NodeId), Transfer>,
    open_file: Option<OpenSnapshot>,
    /// The operation in flight, with its I/O tag.
    in_flight: Option<(u64, SenderOp)>,
    io_result: Option<Result<Output, IoError>>,
    /// The time of the last request from a peer.
    last_request_at: Monotonic,
    /// The time at which a full channel is checked again.
    resume_at: Monotonic,
}

impl SnapshotSender {
    pub(super) fn new(data_dir: DataDir) -> SnapshotSender {
        SnapshotSender {
            data_dir,
            requests: VecDeque::new(),
            transfers: BTreeMap::new(),
            open_file: None,
            in_flight: None,
            io_result: None,
            last_request_at: Monotonic(0),
            resume_at: Monotonic(0),
        }
    }

    /// The number of chunks that peers are waiting for.
    pub(super) fn request_count(&self) -> usize {
        self.requests.len()
    }

    /// Handles a peer's request for a chunk.
    pub(super) fn handle_request(
        &mut self,
        now: Monotonic,
        request: ChunkRequest,
        conditions: SendConditions,
    ) {
        self.last_request_at = now;
        let key = (request.partition, request.to.node);
        let earlier = self.transfers.remove(&key).filter(|transfer| transfer.covered == request.covered);
        let mut window = earlier.map(|transfer| transfer.window).unwrap_or_default();
        window.on_request(request.offset, conditions);
        if self.transfers.len() >= WAITING_MAX
            && let Some((&oldest, _)) =
                self.transfers.iter().min_by_key(|(_, transfer)| transfer.last_request_at)
        {
            self.transfers.remove(&oldest);
        }
        self.transfers.insert(key, Transfer { covered: request.covered, window, last_request_at: now });
        self.enqueue(request);
    }

    /// The window of the transfer that a request belongs to, unless the peer has since moved on to another snapshot.
    fn window_of(&mut self, request: &ChunkRequest) -> Option<&mut TransferWindow> {
        let transfer = self.transfers.get_mut(&(request.partition, request.to.node))?;
        (transfer.covered == request.covered).then_some(&mut transfer.window)
    }

    /// Queues a transfer for its next chunk, replacing any queued request of that peer for the same partition.
    fn enqueue(&mut self, request: ChunkRequest) {
        self.requests
            .retain(|queued| (queued.partition, queued.to.node) != (request.partition, request.to.node));
        if self.requests.len() < WAITING_MAX {
            self.requests.push_back(request);
        }
    }

    /// Stores the result if `tag` belongs to the sender's operation. Otherwise returns the result as `Err`.
    pub(super) fn complete(
        &mut self,
        tag: u64,
        result: Result<Output, IoError>,
    ) -> Result<(), Result<Output, IoError>> {
        match &self.in_flight {
            Some((in_flight_tag, _)) if *in_flight_tag == tag => {
                self.io_result = Some(result);
                Ok(())
            }
            _ => Err(result),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none() || self.io_result.is_some()
    }

    /// Whether a request is waiting, a file is open, or an I/O result has not been handled yet.
    pub(super) fn has_work(&self) -> bool {
        !self.requests.is_empty() || self.open_file.is_some() || self.io_result.is_some()
    }

    /// The time of the next step that is not triggered by an I/O completion.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if !self.is_idle() {
            return None;
        }
        match (self.requests.is_empty(), &self.open_file) {
            (false, _) => Some(self.resume_at),
            (true, Some(_)) => Some(self.last_request_at.after(IDLE_TIMEOUT)),
            (true, None) => self.io_result.as_ref().map(|_| self.resume_at),
        }
    }

    /// Handles the last I/O result, and submits the next operation.
    pub(super) fn run(&mut self, cx: &mut Context<'_>, partitions: &Partitions, tags: &mut IoTags) {
        if let Some(result) = self.io_result.take()
            && let Some((_, sender_op)) = self.in_flight.take()
        {
            self.finish(cx, partitions, sender_op, result);
        }
        let now = cx.clock.now;
        // A corrupt file is not sent any further. It is also closed, because its replacement may get the same name.
        let is_corrupt = |id| partitions.get(id).is_some_and(|local| local.machine().is_snapshot_corrupt());
        self.requests.retain(|request| !is_corrupt(request.partition));
        if self.in_flight.is_none()
            && let Some(open) = self.open_file.as_ref().filter(|open| is_corrupt(open.partition))
        {
            let op = Op::CloseFile { file: open.file };
            self.submit(cx, tags, op, SenderOp::Close);
        }
        if self.in_flight.is_some() || now < self.resume_at {
            return;
        }
        let Some(mut request) = self.requests.pop_front() else {
            if now >= self.last_request_at.after(IDLE_TIMEOUT)
                && let Some(open) = &self.open_file
            {
                let op = Op::CloseFile { file: open.file };
                self.submit(cx, tags, op, SenderOp::Close);
            }
            return;
        };
        let Some(window) = self.window_of(&request) else { return };
        let (Some(offset), is_awaited) = (window.next_offset(), window.is_empty()) else { return };
        request.offset = offset;
        let room_bytes = cx.network.transport.send_capacity(request.to.node, request.partition);
        match room_bytes {
            0 => return, // drop the request, because the peer is either offline or will retry
            room_bytes if room_bytes < ROOM_MIN => {
                self.requests.push_back(request);
                self.resume_at = now.after(CHANNEL_POLL_INTERVAL);
                return;
            }
            _ => {}
        }
        match &self.open_file {
            Some(open) if (open.partition, open.covered) == (request.partition, request.covered) => {
                if request.offset >= open.bytes {
                    if is_awaited {
                        notify(cx, partitions, &request, SnapshotMessage::Unavailable);
                    }
                    return;
                }
                let file = open.file;
                let offset = request.offset;
                let read_bytes = io_bytes_max(cx.storage.load, now).min(room_bytes / ROOM_MIN * ROOM_MIN / 2);
                let op = Op::Read { file, offset, buffer: cx.storage.io.buffers().take(read_bytes) };
                self.submit(cx, tags, op, SenderOp::Read(request));
            }
            // Another file is open, so close it first and handle the request afterwards.
            Some(open) => {
                let op = Op::CloseFile { file: open.file };
                self.requests.push_front(request);
                self.submit(cx, tags, op, SenderOp::Close);
            }
            None => {
                let dir = self.data_dir.snapshots(request.partition);
                let op = Op::Open { path: dir.join(files::file_name(request.covered)), mode: OpenMode::Read };
                self.submit(cx, tags, op, SenderOp::Open(request));
            }
        }
    }

    fn submit(&mut self, cx: &mut Context<'_>, tags: &mut IoTags, op: Op, sender_op: SenderOp) {
        let tag = tags.submit(cx.storage.io, op);
        self.in_flight = Some((tag, sender_op));
    }

    fn finish(
        &mut self,
        cx: &mut Context<'_>,
        partitions: &Partitions,
        sender_op: SenderOp,
        result: Result<Output, IoError>,
    ) {
        match (sender_op, result) {
            (SenderOp::Open(request), Ok(Output::Opened { file, bytes })) => {
                let ChunkRequest { partition, covered, .. } = request;
                self.open_file = Some(OpenSnapshot { partition, covered, file, bytes });
                self.requests.push_front(request);
            }
            (SenderOp::Read(request), Ok(Output::Read { mut buffer, bytes })) => {
                let file_bytes = self.open_file.as_ref().map_or(0, |open| open.bytes);
                // The peer may have asked for another offset during the read.
                let is_next = |window: &&mut TransferWindow| window.next_offset() == Some(request.offset);
                let Some(window) = self.window_of(&request).filter(is_next) else { return };
                let end = request.offset + bytes as u64;
                window.on_sent(end);
                let may_continue = window.next_offset().is_some() && bytes > 0 && end < file_bytes;
                buffer.truncate(bytes);
                let message =
                    SnapshotMessage::Chunk { covered: request.covered, offset: request.offset, file_bytes };
                if let Some(partition) = partitions.get(request.partition) {
                    cx.network.peers().send_snapshot(
                        partition.replica(),
                        request.to,
                        message,
                        vec![buffer.freeze()],
                    );
                }
                if may_continue {
                    self.enqueue(request);
                }
            }
            (SenderOp::Close, _) => self.open_file = None,
            (SenderOp::Open(request) | SenderOp::Read(request), outcome) => {
                let error = outcome.err().map(|error| error.to_string());
                tracing::warn!(partition = %request.partition, error, "a snapshot could not be read for a peer");
                notify(cx, partitions, &request, SnapshotMessage::Unavailable);
            }
        }
    }
}

fn notify(cx: &mut Context<'_>, partitions: &Partitions, request: &ChunkRequest, message: SnapshotMessage) {
    if let Some(partition) = partitions.get(request.partition) {
        cx.network.peers().send_snapshot(partition.replica(), request.to, message, Vec::new());
    }
}
