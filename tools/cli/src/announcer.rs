//! Non-blocking output to stdout.
//!
//! A node announces on stdout that it waits or serves. Stdout may be a file on a full disk, a pipe that nobody reads,
//! or closed. So a separate thread writes the lines, and the node never waits for it.

use serde::Serialize;
use std::io::Write;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// The most lines that may be queued. Further ones are dropped.
const LINES_MAX: usize = 64;
/// Longest wait for the last lines when the program ends.
const PATIENCE: Duration = Duration::from_millis(500);

/// The handle of the thread that writes to stdout.
pub(crate) struct Announcer {
    lines: SyncSender<Vec<u8>>,
    ended: Receiver<()>,
}

impl Announcer {
    pub(crate) fn new() -> Announcer {
        let (lines, written) = sync_channel::<Vec<u8>>(LINES_MAX);
        let (end, ended) = sync_channel(1);
        std::thread::spawn(move || {
            let mut told = false;
            for line in written {
                let mut stdout = std::io::stdout().lock();
                if let Err(error) = stdout.write_all(&line).and_then(|()| stdout.flush())
                    && !std::mem::replace(&mut told, true)
                {
                    tracing::warn!("stdout cannot be written to: {error}. The node runs all the same");
                }
            }
            let _ = end.send(());
        });
        Announcer { lines, ended }
    }

    /// Queues an object as one line of JSON.
    pub(crate) fn say(&self, object: &impl Serialize) {
        let mut line = serde_json::to_vec(object).expect("numbers and text are valid JSON");
        line.push(b'\n');
        let _ = self.lines.try_send(line);
    }

    /// Waits briefly for the last lines to be written.
    pub(crate) fn end(self) {
        drop(self.lines);
        let _ = self.ended.recv_timeout(PATIENCE);
    }
}
