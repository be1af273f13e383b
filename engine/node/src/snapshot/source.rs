//! Produces the bytes of a new snapshot incrementally.
//!
//! An apply thread reads the state machine's snapshot and computes the checksums, so a slow snapshot does not delay the
//! shard. The thread encodes the next bytes while the shard writes or sends the previous ones.

use super::format::{
    CHUNK_BYTES, CHUNK_PAYLOAD_MAX, ChunkKind, SnapshotHeader, SnapshotTotals, SnapshotWriter, payload_of,
};
use crate::model::state_machine::Snapshot;
use crate::replica::{CapturedState, SnapshotInput};
use crate::services::{CallHandle, Lane};
use bytes::Bytes;
use std::io::{self, Cursor, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use tidelog_io::BufferPool;

/// A byte range of a snapshot file that consists of complete parts (header, chunks, trailer).
#[derive(Clone, Debug)]
pub(super) struct EncodedParts {
    /// The file offset of the first byte. `end` is the offset after the last byte.
    pub(super) offset: u64,
    pub(super) end: u64,
    pub(super) data: Vec<Bytes>,
    /// The totals of the file, if it ends with these parts.
    pub(super) totals: Option<SnapshotTotals>,
}

/// A snapshot that is being encoded.
pub(super) struct SnapshotSource {
    /// The queue through which calls run on an apply thread, one at a time.
    lane: Lane,
    stage: SourceStage,
}

enum SourceStage {
    /// The state machine is capturing its state. The other fields are the header, the salt (a number that
    /// distinguishes files which cover the same entry) and the encoded `SnapshotMeta`.
    Capturing(CallHandle<CapturedState>, SnapshotHeader, u64, Vec<u8>),
    Encoding(CallHandle<io::Result<(Encoder, EncodedParts)>>),
    Finished,
}

impl SnapshotSource {
    pub(super) fn new(header: SnapshotHeader, salt: u64, input: SnapshotInput) -> SnapshotSource {
        SnapshotSource {
            lane: input.lane,
            stage: SourceStage::Capturing(input.state, header, salt, input.snapshot_meta),
        }
    }

    /// Whether [`Self::poll`] is waiting for an apply thread.
    pub(super) fn is_waiting(&self) -> bool {
        match &self.stage {
            SourceStage::Capturing(task, ..) => !task.is_done(),
            SourceStage::Encoding(task) => !task.is_done(),
            SourceStage::Finished => false,
        }
    }

    /// Returns the next parts if they are ready, and starts encoding the following ones, up to `bytes_max` bytes but at
    /// least one part.
    ///
    /// # Errors
    /// If the state machine fails to provide its snapshot, or provides only some of it.
    pub(super) fn poll(
        &mut self,
        buffers: BufferPool,
        bytes_max: usize,
    ) -> Result<Option<EncodedParts>, String> {
        let (encoder, parts) = match &mut self.stage {
            SourceStage::Capturing(state, header, salt, meta) => {
                let Some(state) = state.take().transpose()? else { return Ok(None) };
                let writer = SnapshotWriter::new(*header).with_options(state.is_some(), *salt);
                (Encoder { writer, meta: Cursor::new(std::mem::take(meta)), state }, None)
            }
            SourceStage::Encoding(task) => match task.take() {
                Some(Ok((encoder, parts))) => (encoder, Some(parts)),
                Some(Err(error)) => {
                    return Err(format!("the state machine's snapshot cannot be read: {error}"));
                }
                None => return Ok(None),
            },
            SourceStage::Finished => return Ok(None),
        };
        self.stage = match &parts {
            Some(EncodedParts { totals: Some(_), .. }) => SourceStage::Finished,
            _ => SourceStage::Encoding(self.lane.spawn("read", move |caller| {
                encoder.encode_next(&buffers, bytes_max, caller.shutdown_flag())
            })),
        };
        Ok(parts)
    }
}

impl Drop for SnapshotSource {
    /// Drops the application's snapshot on an apply thread, because dropping it may block.
    fn drop(&mut self) {
        if let stage @ (SourceStage::Capturing(..) | SourceStage::Encoding(_)) =
            std::mem::replace(&mut self.stage, SourceStage::Finished)
        {
            self.lane.spawn("drop", move |_| drop(stage));
        }
    }
}

struct Encoder {
    writer: SnapshotWriter,
    meta: Cursor<Vec<u8>>,
    /// `None` once the state has been read to its end.
    state: Option<Snapshot>,
}

impl Encoder {
    fn encode_next(
        mut self,
        buffers: &BufferPool,
        bytes_max: usize,
        shutdown: &AtomicBool,
    ) -> io::Result<(Encoder, EncodedParts)> {
        let offset = self.writer.offset();
        let mut totals = None;
        let mut data = Vec::from_iter((offset == 0).then(|| self.writer.header(buffers)));
        while totals.is_none()
            && (data.is_empty() || self.writer.offset() - offset + CHUNK_BYTES as u64 <= bytes_max as u64)
        {
            let mut buffer = SnapshotWriter::buffer(buffers);
            // The metadata comes first, then the state, and the trailer once both are exhausted.
            let mut kind = ChunkKind::Meta;
            let mut len = fill(&mut self.meta, payload_of(&mut buffer), shutdown)?;
            if let Some(state) = self.state.as_mut().filter(|_| len == 0) {
                (kind, len) = (ChunkKind::State, fill(state, payload_of(&mut buffer), shutdown)?);
                self.state.take_if(|_| len < CHUNK_PAYLOAD_MAX);
            }
            if len == 0 {
                totals = Some(self.writer.totals());
                data.push(self.writer.trailer(buffers));
            } else {
                data.push(self.writer.chunk(buffer, kind, len));
            }
        }
        let end = self.writer.offset();
        Ok((self, EncodedParts { offset, end, data, totals }))
    }
}

/// Reads until `out` is full or `reader` is at its end. Returns the number of bytes read.
pub(super) fn fill(reader: &mut dyn Read, out: &mut [u8], shutdown: &AtomicBool) -> io::Result<usize> {
    let mut len = 0;
    while len < out.len() {
        match reader.read(&mut out[len..]) {
            _ if shutdown.load(Ordering::Acquire) => return Err(io::Error::other("the node is stopping")),
            Ok(0) => break,
            Ok(read_bytes) => len += read_bytes.min(out.len() - len),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(len)
}
