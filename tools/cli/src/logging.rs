//! Diagnostic logging to stderr, arranged so that no thread of a node ever blocks on stderr.
//!
//! Threads push their lines into a bounded queue, and a dedicated writer thread drains the queue to stderr, so a full
//! pipe, a full disk or a closed reader stalls only that thread. Lines that do not fit into the queue, or whose write
//! fails, are dropped and counted, and the count is reported as soon as a write succeeds. The queue holds at most
//! [`LINES_MAX`] lines of at most [`LINE_BYTES_MAX`] bytes. Audit lines caused by clients, whether authenticated or
//! not, may fill only half of it, so that they cannot crowd out other lines.
//!
//! [`Logging`] is created once, at the start of `main`. Dropping it, or calling [`flush`], waits at most
//! [`FLUSH_TIMEOUT`] for the queued lines to be written.

use crate::partition_names;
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

/// The maximum number of lines queued for stderr.
const LINES_MAX: usize = 4096;
/// The maximum length of a line. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 4096;
/// How long an exiting process waits for the queue to be written to stderr.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between attempts to report dropped lines while writes to stderr keep failing.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The number of recent lines retained for a debug bundle (an archive of diagnostic data).
const RECENT_LINES_MAX: usize = 1000;
/// Once this many of the recent lines were caused by clients, the oldest client line is evicted before any other line.
const RECENT_CLIENT_LINES_MAX: usize = 200;

static QUEUE: OnceLock<LineQueue> = OnceLock::new();
/// The most recent lines. Only the writer thread appends to them.
static RECENT_LINES: Mutex<VecDeque<(Vec<u8>, LineSource)>> = Mutex::new(VecDeque::new());
/// Whether each line is a JSON object.
static IS_JSON: LazyLock<bool> =
    LazyLock::new(|| std::env::var("TIDELOG_LOG_FORMAT").is_ok_and(|format| format == "json"));

/// Who caused a log line. Lines caused by clients are limited, because a client could flood the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LineSource {
    Node,
    Client,
}

enum Message {
    Line(Vec<u8>, LineSource),
    /// A flush request. The writer thread drops the sender once it has attempted to write all earlier lines.
    Flush(Sender<()>),
}

/// A guard that flushes the log when it is dropped.
pub(crate) struct Logging(());

impl Logging {
    /// Starts logging at level `default`, unless `TIDELOG_LOG` sets another (`warn`, `info`, `debug`, or per crate:
    /// `tidelog_net=debug`).
    pub(crate) fn init(default: Level) -> Logging {
        let env_filter = std::env::var("TIDELOG_LOG").ok().and_then(|text| text.parse::<Targets>().ok());
        let mut filter = env_filter.unwrap_or_else(|| Targets::new().with_default(default));
        // A node (which defaults to `INFO`) always logs its audit lines, whatever the filter.
        if default == Level::INFO {
            filter = filter.with_target("audit", Level::INFO);
        }
        let stderr = std::io::stderr();
        let is_terminal = std::io::IsTerminal::is_terminal(&stderr);
        // Duplicate the descriptor, because the lock of std's stderr must stay free for a panic while a write is stuck.
        let stderr = stderr.as_fd().try_clone_to_owned().map(File::from).ok();
        let (queue, writer) = LineQueue::new(LINES_MAX);
        let thread = std::thread::Builder::new().name("log".to_owned());
        if let Some(stderr) = stderr
            && thread.spawn(move || writer.run(stderr)).is_ok()
        {
            let _ = QUEUE.set(queue);
        }
        // Failed writes are counted by this module, so `tracing` must not report them on the stderr that just failed.
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(EventWriter(LineSource::Node))
            .with_ansi(is_terminal)
            .log_internal_errors(false);
        let subscriber = tracing_subscriber::registry().with(filter);
        if *IS_JSON {
            subscriber.with(layer.json().flatten_event(true)).init()
        } else {
            subscriber.with(layer).init()
        }
        std::panic::set_hook(Box::new(|panic| {
            let thread = std::thread::current();
            eprint_line(&format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>")));
        }));
        Logging(())
    }
}

impl Drop for Logging {
    fn drop(&mut self) {
        flush();
    }
}

/// Queues a line for stderr verbatim, without level or timestamp.
pub(crate) fn eprint_line(line: &str) {
    if let Some(queue) = QUEUE.get() {
        queue.push(message_line(line), LineSource::Node);
    }
}

/// Formats a line that consists only of a message, as text or JSON according to the log format.
fn message_line(message: &str) -> Vec<u8> {
    if *IS_JSON { format!("{}\n", serde_json::json!({ "message": message })) } else { format!("{message}\n") }
        .into_bytes()
}

/// Returns the most recent log lines, for a debug bundle.
pub(crate) fn recent_lines() -> String {
    RECENT_LINES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .iter()
        .map(|(line, _)| String::from_utf8_lossy(line))
        .collect()
}

fn record_recent(line: Vec<u8>, source: LineSource) {
    let mut recent = RECENT_LINES.lock().unwrap_or_else(PoisonError::into_inner);
    if recent.len() == RECENT_LINES_MAX {
        let mut client_indexes = (0..RECENT_LINES_MAX).filter(|i| recent[*i].1 == LineSource::Client);
        let oldest_client_line =
            client_indexes.next().filter(|_| client_indexes.count() + 1 >= RECENT_CLIENT_LINES_MAX);
        recent.remove(oldest_client_line.unwrap_or(0));
    }
    recent.push_back((line, source));
}

/// Waits, for at most [`FLUSH_TIMEOUT`], until the writer thread has attempted every line queued so far. Call this
/// before the process exits.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

/// The writer that `tracing` uses for one event.
struct EventWriter(LineSource);

impl tracing_subscriber::fmt::MakeWriter<'_> for EventWriter {
    type Writer = EventWriter;

    fn make_writer(&self) -> EventWriter {
        EventWriter(self.0)
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> EventWriter {
        EventWriter(if event.name() == tidelog_net::internal::CLIENT_LINE {
            LineSource::Client
        } else {
            self.0
        })
    }
}

/// Replaces line breaks with spaces, so that text inside an event cannot forge another log line.
fn to_single_line(event: &[u8]) -> Vec<u8> {
    let text =
        event.trim_ascii_end().iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte });
    text.chain(*b"\n").collect()
}

impl Write for EventWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        if let Some(queue) = QUEUE.get() {
            queue.push(to_single_line(line), self.0);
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
    /// The number of lines that were dropped because the queue was full, and have not been reported yet.
    dropped: Arc<AtomicU64>,
}

impl LineQueue {
    fn new(lines_max: usize) -> (LineQueue, LineWriter) {
        let (sender, receiver) = bounded(lines_max);
        let dropped = Arc::<AtomicU64>::default();
        (LineQueue { sender, dropped: dropped.clone() }, LineWriter { receiver, dropped })
    }

    fn push(&self, mut line: Vec<u8>, source: LineSource) {
        if line.len() > LINE_BYTES_MAX {
            line = message_line(&String::from_utf8_lossy(&line[..LINE_BYTES_MAX - 1]));
        }
        let exceeds_client_share =
            source == LineSource::Client && Some(2 * self.sender.len()) >= self.sender.capacity();
        if exceeds_client_share || self.sender.try_send(Message::Line(line, source)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        let (flush_sender, flush_receiver) = bounded(0);
        if self.sender.send_timeout(Message::Flush(flush_sender), FLUSH_TIMEOUT).is_ok() {
            // The wait ends when the writer thread drops the sender.
            let _ = flush_receiver.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// The receiving side of the queue, run by the writer thread. It may block in a write for as long as stderr does.
struct LineWriter {
    receiver: Receiver<Message>,
    dropped: Arc<AtomicU64>,
}

impl LineWriter {
    /// Writes queued lines until the sending side is dropped.
    fn run(self, mut stderr: impl Write) {
        // The number of lines that were lost, and for which no notice has been written yet.
        let mut unreported_lines = 0;
        loop {
            let message = match self.receiver.recv_timeout(RETRY_INTERVAL) {
                Ok(message) => Some(message),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            match message {
                Some(Message::Line(line, source)) => {
                    let line = partition_names::fill_in(&String::from_utf8_lossy(&line)).into_bytes();
                    unreported_lines += u64::from(stderr.write_all(&line).is_err());
                    record_recent(line, source);
                }
                Some(Message::Flush(flush_sender)) => drop(flush_sender),
                None => {}
            }
            let dropped = unreported_lines + self.dropped.swap(0, Ordering::Relaxed);
            let notice = || {
                message_line(&format!(
                    "log: {dropped} lines were dropped here, because stderr was blocked or could not be written"
                ))
            };
            let is_reported = dropped == 0 || stderr.write_all(&notice()).is_ok();
            unreported_lines = if is_reported { 0 } else { dropped };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Error, ErrorKind};

    /// A fake stderr that fails the given number of writes, and records all later ones.
    struct FailingStderr(usize, Arc<Mutex<String>>);

    impl Write for FailingStderr {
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

    /// Pushes `lines` into a queue of the given capacity, drains it to a stderr whose first `failures` writes fail, and
    /// returns the output.
    fn output_of(lines: &[&str], capacity: usize, failures: usize) -> String {
        let (queue, writer) = LineQueue::new(capacity);
        lines.iter().for_each(|line| queue.push(line.as_bytes().to_vec(), LineSource::Node));
        drop(queue);
        let output = Arc::<Mutex<String>>::default();
        writer.run(FailingStderr(failures, output.clone()));
        let output = output.lock().unwrap();
        output.clone()
    }

    #[test]
    fn lines_dropped_by_full_queue_are_reported() {
        assert_eq!(
            output_of(&["a\n", "b\n", "c\n", "d\n"], 2, 0),
            "a\nlog: 2 lines were dropped here, because stderr was blocked or could not be written\nb\n"
        );
    }

    #[test]
    fn failed_writes_are_reported_once_stderr_recovers() {
        // The writes of the first line, its notice and the second line fail. The second notice succeeds.
        assert_eq!(
            output_of(&["a\n", "b\n", "c\n"], 9, 3),
            "log: 2 lines were dropped here, because stderr was blocked or could not be written\nc\n"
        );
    }

    #[test]
    fn client_lines_cannot_evict_or_forge_node_lines() {
        let (queue, writer) = LineQueue::new(4 * RECENT_LINES_MAX);
        for line in ["first of the node", "second\nof the node\n"] {
            queue.push(to_single_line(line.as_bytes()), LineSource::Node);
            (0..4 * RECENT_LINES_MAX).for_each(|_| queue.push(b"flood\n".to_vec(), LineSource::Client));
        }
        drop(queue);
        writer.run(std::io::sink());
        assert!(
            recent_lines().contains("first of the node\n") && recent_lines().contains("second of the node\n")
        );
    }

    #[test]
    fn overlong_line_is_truncated() {
        let long_line = "x".repeat(LINE_BYTES_MAX + 1);
        let output = output_of(&[&long_line], 9, 0);
        assert_eq!((output.len(), output.ends_with("x\n")), (LINE_BYTES_MAX, true));
    }

    #[test]
    fn flush_times_out_when_queue_is_not_drained() {
        let (queue, _writer) = LineQueue::new(1);
        queue.push(b"stuck\n".to_vec(), LineSource::Node);
        queue.flush();
        assert_eq!(queue.sender.len(), 1);
    }
}
