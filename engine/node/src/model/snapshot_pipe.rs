//! [`write_snapshot`]: turns a function that writes a snapshot into the stream that the node reads.
//!
//! The function runs on a thread of its own, but only while the reader waits for its next chunk. The two threads thus
//! take turns, which bounds the memory to one chunk and keeps a simulation deterministic.

use super::state_machine::{Result, Snapshot};
use crossbeam_channel::{Receiver, Sender, bounded};
use std::io::{self, Cursor, Read, Write};
use std::thread::JoinHandle;
use tidelog_api::backend::enter_node_thread;

/// The number of bytes that the function writes in one turn.
const CHUNK_BYTES: usize = 256 << 10;

type WriteFn = Box<dyn FnOnce(&mut dyn Write) -> Result<()> + Send>;

/// Returns a snapshot whose bytes are written by `write`, which suits the iterator of a database.
///
/// `write` must own a view of the state that later entries do not change, such as a read transaction or a clone. It
/// runs on another thread while the node continues to apply entries, and only as fast as the node stores or sends the
/// bytes. Its output is buffered. If the node abandons the snapshot, further writes fail.
///
/// If `write` returns an error or panics, the node discards the snapshot and asks for another one later.
///
/// # Examples
/// ```
/// use std::io::Write;
/// use tidelog::state_machine::write_snapshot;
/// let view = vec!["red", "green"];
/// let snapshot = write_snapshot(move |out| {
///     for row in view {
///         writeln!(out, "{row}")?;
///     }
///     Ok(())
/// });
/// assert_eq!(std::io::read_to_string(snapshot)?, "red\ngreen\n");
/// # Ok::<(), std::io::Error>(())
/// ```
pub fn write_snapshot(write: impl FnOnce(&mut dyn Write) -> Result<()> + Send + 'static) -> Snapshot {
    Box::new(PipeReader { stage: PipeStage::Unstarted(Box::new(write)), chunk: Cursor::default() })
}

struct PipeReader {
    stage: PipeStage,
    chunk: Cursor<Vec<u8>>,
}

enum PipeStage {
    Unstarted(WriteFn),
    Running {
        /// Returns the consumed buffer to the writer, and so gives it the next turn.
        consumed: Sender<Vec<u8>>,
        filled: Receiver<Vec<u8>>,
        /// Its result is the last chunk, which may be empty.
        thread: JoinHandle<Result<Vec<u8>>>,
    },
    Finished,
    Failed,
}

impl PipeReader {
    /// Lets the writer fill the next chunk.
    fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        let (consumed, filled, thread) = match std::mem::replace(&mut self.stage, PipeStage::Failed) {
            PipeStage::Unstarted(write) => {
                let (consumed, consumed_rx) = bounded(1);
                let (filled_tx, filled) = bounded(1);
                let thread =
                    std::thread::Builder::new().name("tidelog-snapshot".into()).spawn(move || {
                        enter_node_thread();
                        let mut out =
                            PipeWriter { chunk: Vec::new(), filled: filled_tx, consumed: consumed_rx };
                        write(&mut out).map(|()| out.chunk)
                    })?;
                (consumed, filled, thread)
            }
            PipeStage::Running { consumed, filled, thread } => {
                // The writer is waiting for this buffer, so the send succeeds.
                _ = consumed.send(std::mem::take(self.chunk.get_mut()));
                (consumed, filled, thread)
            }
            PipeStage::Finished | PipeStage::Failed => {
                return Err(io::Error::other("an earlier read has failed"));
            }
        };
        if let Ok(chunk) = filled.recv() {
            self.stage = PipeStage::Running { consumed, filled, thread };
            return Ok(chunk);
        }
        // The function has only a view of the state. If its panic stopped the node, a peer that asks one node after
        // another for a snapshot would stop them all.
        let outcome = thread
            .join()
            .map_err(|_| io::Error::other("the function that writes the snapshot has panicked"))?;
        let last_chunk = outcome.map_err(|error| io::Error::other(error.to_string()))?;
        self.stage = PipeStage::Finished;
        Ok(last_chunk)
    }
}

impl Read for PipeReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let is_consumed = self.chunk.position() == self.chunk.get_ref().len() as u64;
        if is_consumed && !matches!(self.stage, PipeStage::Finished) {
            self.chunk.set_position(0);
            self.chunk.get_mut().clear();
            *self.chunk.get_mut() = self.next_chunk()?;
        }
        self.chunk.read(out)
    }
}

impl Drop for PipeReader {
    /// Waits for the thread, so that its view of the state does not outlive the snapshot.
    fn drop(&mut self) {
        if let PipeStage::Running { consumed, filled, thread } =
            std::mem::replace(&mut self.stage, PipeStage::Failed)
        {
            drop((consumed, filled));
            drop(thread.join());
        }
    }
}

struct PipeWriter {
    chunk: Vec<u8>,
    filled: Sender<Vec<u8>>,
    consumed: Receiver<Vec<u8>>,
}

impl Write for PipeWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() == CHUNK_BYTES {
            let sent = self.filled.send(std::mem::take(&mut self.chunk)).ok();
            let abandoned =
                || io::Error::new(io::ErrorKind::BrokenPipe, "the node has abandoned the snapshot");
            self.chunk = sent.and_then(|()| self.consumed.recv().ok()).ok_or_else(abandoned)?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::state_machine::MachineError;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn reader_gets_all_bytes_whatever_their_number() {
        for len in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 7] {
            let state = Vec::from_iter((0..len).map(|i| (i % 251) as u8));
            let view = state.clone();
            let mut read = Vec::new();
            write_snapshot(move |out| Ok(out.write_all(&view)?)).read_to_end(&mut read).unwrap();
            assert!(read == state, "{len} bytes");
        }
    }

    #[test]
    fn failed_snapshot_never_looks_complete() {
        let mut snapshot = write_snapshot(|out| {
            out.write_all(&[7; CHUNK_BYTES + 1])?;
            Err(MachineError::Failed("the table is unreadable".into()))
        });
        assert_eq!(snapshot.read_to_end(&mut Vec::new()).unwrap_err().to_string(), "the table is unreadable");
        assert!(snapshot.read(&mut [0]).is_err());
    }

    #[test]
    fn panic_fails_only_the_snapshot() {
        let error = write_snapshot(|_| panic!("a bug")).read_to_end(&mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains("has panicked"), "{error}");
    }

    #[test]
    fn writer_runs_only_for_the_reader_and_ends_with_it() {
        let written = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&written);
        let mut snapshot = write_snapshot(move |out| {
            loop {
                counter.fetch_add(1, Ordering::Relaxed);
                out.write_all(&[0; CHUNK_BYTES / 4])?;
            }
        });
        snapshot.read_exact(&mut [0]).unwrap();
        assert_eq!(written.load(Ordering::Relaxed), 4);
        drop(snapshot);
        assert_eq!(Arc::into_inner(written).map(AtomicUsize::into_inner), Some(4));
    }
}
