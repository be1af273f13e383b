//! The bytes of a new snapshot, piece by piece.
//!
//! An apply thread reads the state machine's snapshot and computes the checksums, so a slow snapshot does not delay the
//! shard. It works one piece ahead of the shard.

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

/// Whole parts of a snapshot file.
#[derive(Clone, Debug)]
pub(super) struct EncodedParts {
    /// The offsets of the first byte, and after the last one.
    pub(super) at: u64,
    pub(super) end: u64,
    pub(super) data: Vec<Bytes>,
    /// The totals of the file, if it ends with this piece.
    pub(super) totals: Option<SnapshotTotals>,
}

/// A snapshot that is being encoded.
pub(super) struct SnapshotSource {
    lane: Lane,
    stage: SourceStage,
}

enum SourceStage {
    /// The state machine makes its snapshot. The others are the header, the salt and the base.
    Capturing(CallHandle<CapturedState>, SnapshotHeader, u64, Vec<u8>),
    Making(CallHandle<io::Result<(Encoder, EncodedParts)>>),
    Over,
}

impl SnapshotSource {
    pub(super) fn new(header: SnapshotHeader, salt: u64, begun: SnapshotInput) -> SnapshotSource {
        SnapshotSource {
            lane: begun.lane,
            stage: SourceStage::Capturing(begun.state, header, salt, begun.base),
        }
    }

    /// Whether [`Self::poll`] waits for an apply thread.
    pub(super) fn waits(&self) -> bool {
        match &self.stage {
            SourceStage::Capturing(task, ..) => !task.is_done(),
            SourceStage::Making(task) => !task.is_done(),
            SourceStage::Over => false,
        }
    }

    /// Returns the next piece if it is made. A piece that begins now gets at most `bytes_max` bytes, or one chunk.
    ///
    /// # Errors
    /// If the state machine gives no snapshot, or not all of it.
    pub(super) fn poll(
        &mut self,
        buffers: BufferPool,
        bytes_max: usize,
    ) -> Result<Option<EncodedParts>, String> {
        let (encoder, made) = match &mut self.stage {
            SourceStage::Capturing(state, header, salt, base) => {
                let Some(state) = state.take().transpose()? else { return Ok(None) };
                let writer = SnapshotWriter::new(*header).with(state.is_some(), *salt);
                (Encoder { writer, base: Cursor::new(std::mem::take(base)), state }, None)
            }
            SourceStage::Making(task) => match task.take() {
                Some(Ok((encoder, made))) => (encoder, Some(made)),
                Some(Err(error)) => {
                    return Err(format!("the state machine's snapshot cannot be read: {error}"));
                }
                None => return Ok(None),
            },
            SourceStage::Over => return Ok(None),
        };
        self.stage = match &made {
            Some(EncodedParts { totals: Some(_), .. }) => SourceStage::Over,
            _ => SourceStage::Making(
                self.lane.spawn("read", move |caller| encoder.next(&buffers, bytes_max, caller.ending())),
            ),
        };
        Ok(made)
    }
}

impl Drop for SnapshotSource {
    /// The program's snapshot may block when it is dropped.
    fn drop(&mut self) {
        if let stage @ (SourceStage::Capturing(..) | SourceStage::Making(_)) =
            std::mem::replace(&mut self.stage, SourceStage::Over)
        {
            self.lane.spawn("drop", move |_| drop(stage));
        }
    }
}

struct Encoder {
    writer: SnapshotWriter,
    base: Cursor<Vec<u8>>,
    /// `None` after its end.
    state: Option<Snapshot>,
}

impl Encoder {
    fn next(
        mut self,
        buffers: &BufferPool,
        bytes_max: usize,
        ending: &AtomicBool,
    ) -> io::Result<(Encoder, EncodedParts)> {
        let (at, mut totals) = (self.writer.at(), None);
        let mut data = Vec::from_iter((at == 0).then(|| self.writer.header(buffers)));
        while totals.is_none()
            && (data.is_empty() || self.writer.at() - at + CHUNK_BYTES as u64 <= bytes_max as u64)
        {
            let mut buffer = SnapshotWriter::buffer(buffers);
            let (mut part, mut len) =
                (ChunkKind::Base, fill(&mut self.base, payload_of(&mut buffer), ending)?);
            if let Some(state) = self.state.as_mut().filter(|_| len == 0) {
                (part, len) = (ChunkKind::State, fill(state, payload_of(&mut buffer), ending)?);
                self.state.take_if(|_| len < CHUNK_PAYLOAD_MAX);
            }
            if len == 0 {
                totals = Some(self.writer.totals());
                data.push(self.writer.trailer(buffers));
            } else {
                data.push(self.writer.chunk(buffer, part, len));
            }
        }
        let end = self.writer.at();
        Ok((self, EncodedParts { at, end, data, totals }))
    }
}

/// Reads until `out` is full or `from` has ended. Returns the number of bytes.
pub(super) fn fill(from: &mut dyn Read, out: &mut [u8], ending: &AtomicBool) -> io::Result<usize> {
    let mut len = 0;
    while len < out.len() {
        match from.read(&mut out[len..]) {
            _ if ending.load(Ordering::Acquire) => return Err(io::Error::other("the node is stopping")),
            Ok(0) => break,
            Ok(more) => len += more.min(out.len() - len),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(len)
}
