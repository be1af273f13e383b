//! Non-blocking output to stdout.
//!
//! A node announces on stdout whether it is waiting or serving. Stdout may be a file on a full disk, a pipe that nobody
//! reads, or closed, so a separate thread writes the lines and the node never blocks on it.

use serde::Serialize;
use std::io::Write;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// The maximum number of queued lines. Further lines are dropped.
const QUEUED_LINES_MAX: usize = 64;
/// How long to wait for the remaining lines to be written when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// A handle to the thread that writes to stdout.
pub(crate) struct Announcer {
    lines: SyncSender<Vec<u8>>,
    /// Receives a message once the thread has written the last line.
    finished: Receiver<()>,
}

impl Announcer {
    pub(crate) fn new() -> Announcer {
        let (lines, receiver) = sync_channel::<Vec<u8>>(QUEUED_LINES_MAX);
        let (finished_sender, finished) = sync_channel(1);
        std::thread::spawn(move || {
            let mut has_warned = false;
            for line in receiver {
                let mut stdout = std::io::stdout().lock();
                if let Err(error) = stdout.write_all(&line).and_then(|()| stdout.flush())
                    && !std::mem::replace(&mut has_warned, true)
                {
                    tracing::warn!("cannot write to stdout: {error}. The node keeps running");
                }
            }
            let _ = finished_sender.send(());
        });
        Announcer { lines, finished }
    }

    /// Queues an object as one line of JSON.
    pub(crate) fn announce(&self, object: &impl Serialize) {
        let mut line = serde_json::to_vec(object).expect("an announcement always serializes to JSON");
        line.push(b'\n');
        let _ = self.lines.try_send(line);
    }

    /// Waits briefly for the remaining lines to be written.
    pub(crate) fn finish(self) {
        drop(self.lines);
        let _ = self.finished.recv_timeout(FLUSH_TIMEOUT);
    }
}
