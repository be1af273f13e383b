//! The log of the program: lines on stderr. No thread of a node ever waits for stderr.
//!
//! A thread puts its line into a bounded queue, and a separate thread writes the queue to stderr. A full
//! pipe, a full disk or a reader that ended stops only that thread. Lines that find no room, or that stderr
//! refuses, are counted, and the next line that gets through reports their number. The queue holds at most
//! [`LINES_MAX`] lines of at most [`LINE_BYTES_MAX`] bytes. The audit lines that clients and strangers cause get half of it, so
//! that they push out no other line.
//!
//! [`Logging`] is created once, at the beginning of `main`. Dropping it, and [`flush`], wait at most
//! [`FLUSH_MAX`] for the queued lines.

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Most lines that wait for stderr.
const LINES_MAX: usize = 4096;
/// Longest line; a longer one is cut there.
const LINE_BYTES_MAX: usize = 4096;
/// How long the end of the program waits for stderr.
const FLUSH_MAX: Duration = Duration::from_secs(1);
/// How often lost lines are reported again while stderr refuses even that.
const RETRY: Duration = Duration::from_secs(1);
/// The number of lines that are kept for a debug bundle, and how many of them clients and strangers may have caused.
const RECENT_MAX: usize = 1000;
const RECENT_OF_CLIENTS_MAX: usize = 200;

static QUEUE: OnceLock<LineQueue> = OnceLock::new();
/// The last lines. Only the thread that writes to stderr adds to them.
static RECENT: Mutex<VecDeque<(Vec<u8>, Cause)>> = Mutex::new(VecDeque::new());
/// Whether each line is a JSON object.
static IS_JSON: LazyLock<bool> =
    LazyLock::new(|| std::env::var("TIDELOG_LOG_FORMAT").is_ok_and(|format| format == "json"));

/// The party that has caused a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Node,
    Client,
}

enum Message {
    Line(Vec<u8>, Cause),
    /// A flush request. The writer drops the sender once it has tried all earlier lines.
    Flush(Sender<()>),
}

/// A guard that flushes the log when it is dropped.
pub(crate) struct Logging(());

impl Logging {
    /// Begins to log at this level, or as `TIDELOG_LOG` says (`warn`, `info`, `debug`, or per crate:
    /// `tidelog_net=debug`).
    pub(crate) fn begin(default: Level) -> Logging {
        let wanted = std::env::var("TIDELOG_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
        let mut filter = wanted.unwrap_or_else(|| Targets::new().with_default(default));
        // A node keeps its audit lines at every level.
        if default == Level::INFO {
            filter = filter.with_target("audit", Level::INFO);
        }
        let stderr = std::io::stderr();
        let terminal = std::io::IsTerminal::is_terminal(&stderr);
        // Duplicate the descriptor, because the lock of std's stderr must stay free for a panic while a write is stuck.
        let stderr = stderr.as_fd().try_clone_to_owned().map(File::from).ok();
        let (queue, drain) = LineQueue::new(LINES_MAX);
        let thread = std::thread::Builder::new().name("log".to_owned());
        if let Some(stderr) = stderr
            && thread.spawn(move || drain.run(stderr)).is_ok()
        {
            let _ = QUEUE.set(queue);
        }
        // A line that cannot be written is counted here, not complained about on the stderr that just failed.
        let lines = tracing_subscriber::fmt::layer()
            .with_writer(EventWriter(Cause::Node))
            .with_ansi(terminal)
            .log_internal_errors(false);
        let subscriber = tracing_subscriber::registry().with(filter);
        if *IS_JSON {
            subscriber.with(lines.json().flatten_event(true)).init()
        } else {
            subscriber.with(lines).init()
        }
        std::panic::set_hook(Box::new(|panic| {
            let thread = std::thread::current();
            say(&format!("thread '{}' {panic}", thread.name().unwrap_or("without a name")));
        }));
        Logging(())
    }
}

impl Drop for Logging {
    fn drop(&mut self) {
        flush();
    }
}

/// Queues a line as it stands, without level and time.
pub(crate) fn say(line: &str) {
    if let Some(queue) = QUEUE.get() {
        queue.put(bare(line), Cause::Node);
    }
}

/// A line that has only a message, in the format of the log.
fn bare(message: &str) -> Vec<u8> {
    if *IS_JSON { format!("{}\n", serde_json::json!({ "message": message })) } else { format!("{message}\n") }
        .into_bytes()
}

/// The last lines of the log.
pub(crate) fn recent() -> String {
    RECENT
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .iter()
        .map(|(line, _)| String::from_utf8_lossy(line))
        .collect()
}

fn remember(line: Vec<u8>, cause: Cause) {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    if recent.len() == RECENT_MAX {
        let mut of_clients = (0..RECENT_MAX).filter(|at| recent[*at].1 == Cause::Client);
        let oldest = of_clients.next().filter(|_| of_clients.count() + 1 >= RECENT_OF_CLIENTS_MAX);
        recent.remove(oldest.unwrap_or(0));
    }
    recent.push_back((line, cause));
}

/// Waits until everything queued so far was tried, at most [`FLUSH_MAX`]. For a
/// process that is about to exit.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

/// The writer that `tracing` uses for one event.
struct EventWriter(Cause);

impl tracing_subscriber::fmt::MakeWriter<'_> for EventWriter {
    type Writer = EventWriter;

    fn make_writer(&self) -> EventWriter {
        EventWriter(self.0)
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> EventWriter {
        EventWriter(if event.name() == tidelog_net::internal::CLIENT_LINE { Cause::Client } else { self.0 })
    }
}

/// Keeps an event on one line, so that no text in it can forge another.
fn one_line(event: &[u8]) -> Vec<u8> {
    let text =
        event.trim_ascii_end().iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte });
    text.chain([b'\n']).collect()
}

impl Write for EventWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        if let Some(queue) = QUEUE.get() {
            queue.put(one_line(line), self.0);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The sending side of the queue of lines. Adding a line never blocks.
struct LineQueue {
    sender: Sender<Message>,
    /// Lines that found no room and were not reported yet.
    lost: Arc<AtomicU64>,
}

impl LineQueue {
    fn new(lines_max: usize) -> (LineQueue, Drain) {
        let (sender, receiver) = bounded(lines_max);
        let lost = Arc::<AtomicU64>::default();
        (LineQueue { sender, lost: lost.clone() }, Drain { receiver, lost })
    }

    fn put(&self, mut line: Vec<u8>, cause: Cause) {
        if line.len() > LINE_BYTES_MAX {
            line = bare(&String::from_utf8_lossy(&line[..LINE_BYTES_MAX - 1]));
        }
        let is_crowded = cause == Cause::Client && Some(2 * self.sender.len()) >= self.sender.capacity();
        if is_crowded || self.sender.try_send(Message::Line(line, cause)).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        let (done, waiting) = bounded(0);
        if self.sender.send_timeout(Message::Flush(done), FLUSH_MAX).is_ok() {
            // The wait ends when the writer drops its half.
            let _ = waiting.recv_timeout(FLUSH_MAX);
        }
    }
}

/// The writer's side of the queue; it may be stuck in a write for as long as stderr is.
struct Drain {
    receiver: Receiver<Message>,
    lost: Arc<AtomicU64>,
}

impl Drain {
    /// Writes until the queue's other side is gone.
    fn run(self, mut stderr: impl Write) {
        // Lines that stderr refused and that were not reported yet.
        let mut refused = 0;
        loop {
            let message = match self.receiver.recv_timeout(RETRY) {
                Ok(message) => Some(message),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            match message {
                Some(Message::Line(line, cause)) => {
                    refused += u64::from(stderr.write_all(&line).is_err());
                    remember(line, cause);
                }
                Some(Message::Flush(done)) => drop(done),
                None => {}
            }
            let lost = refused + self.lost.swap(0, Ordering::Relaxed);
            let notice = || bare(&format!("log: {lost} lines are missing here, stderr did not take them"));
            let reported = lost == 0 || stderr.write_all(&notice()).is_ok();
            refused = if reported { 0 } else { lost };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Error, ErrorKind};

    /// Stderr that refuses its first writes, and keeps the others.
    struct Refusing(usize, Arc<Mutex<String>>);

    impl Write for Refusing {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            if self.0 > 0 {
                self.0 -= 1;
                return Err(Error::from(ErrorKind::StorageFull));
            }
            self.1.lock().unwrap().push_str(std::str::from_utf8(bytes).unwrap());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// Returns the output on stderr after these lines were put into a queue of `room` lines, and then drained.
    fn drained(lines: &[&str], room: usize, refusals: usize) -> String {
        let (queue, drain) = LineQueue::new(room);
        lines.iter().for_each(|line| queue.put(line.as_bytes().to_vec(), Cause::Node));
        drop(queue);
        let seen = Arc::<Mutex<String>>::default();
        drain.run(Refusing(refusals, seen.clone()));
        let seen = seen.lock().unwrap();
        seen.clone()
    }

    #[test]
    fn lines_that_find_no_room_are_counted_and_said() {
        assert_eq!(
            drained(&["a\n", "b\n", "c\n", "d\n"], 2, 0),
            "a\nlog: 2 lines are missing here, stderr did not take them\nb\n"
        );
    }

    #[test]
    fn lines_that_stderr_refuses_are_counted_and_said_when_it_takes_lines_again() {
        // The first line, its notice and the second line are refused. The second notice gets through.
        assert_eq!(
            drained(&["a\n", "b\n", "c\n"], 9, 3),
            "log: 2 lines are missing here, stderr did not take them\nc\n"
        );
    }

    #[test]
    fn lines_of_clients_push_out_no_other_and_forge_none() {
        let (queue, drain) = LineQueue::new(4 * RECENT_MAX);
        for line in ["first of the node", "second\nof the node\n"] {
            queue.put(one_line(line.as_bytes()), Cause::Node);
            (0..4 * RECENT_MAX).for_each(|_| queue.put(b"flood\n".to_vec(), Cause::Client));
        }
        drop(queue);
        drain.run(std::io::sink());
        assert!(recent().contains("first of the node\n") && recent().contains("second of the node\n"));
    }

    #[test]
    fn a_line_without_end_is_cut() {
        let long = "x".repeat(LINE_BYTES_MAX + 1);
        let seen = drained(&[&long], 9, 0);
        assert_eq!((seen.len(), seen.ends_with("x\n")), (LINE_BYTES_MAX, true));
    }

    #[test]
    fn a_flush_ends_though_nobody_drains() {
        let (queue, _drain) = LineQueue::new(1);
        queue.put(b"stuck\n".to_vec(), Cause::Node);
        queue.flush();
        assert_eq!(queue.sender.len(), 1);
    }
}
