//! `tidelog append`: appends records and prints the outcome of each.
//!
//! A record is acknowledged, rejected (it is not in the log), or its outcome is unknown (no response arrived in time).
//! Records are sent in atomic batches, of one record by default. Each batch has a sequence number, which identifies it
//! in the output and tags its request. With `--session`, the partition also uses that number to drop duplicates, as
//! Kafka does for an idempotent producer.

use super::append_keys::KeyArgs;
use super::append_window::AppendWindow;
use super::fence::{FenceArg, fence};
use super::lookup::NamedPartition;
use super::{ClusterArgs, RecordArgs};
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::framing::{Framing, InputError, RecordReader};
use crate::logging;
use crate::output::{FailureCollapser, JsonId, Output, OutputArgs, Printer, count};
use crate::signals;
use base64::Engine as _;
use crossbeam_channel::{Receiver, TryRecvError, bounded};
use serde::Serialize;
use std::collections::VecDeque;
use std::io::{BufReader, IsTerminal, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;
use tidelog::internal::request::{NoResultReason, RecordResults, Reply};
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Batch, ConsistencyLevel, Error, NoResult, Partition, RequestError};
use tidelog_net::ClientRequest;
use tidelog_types::limits::{PAYLOAD_BYTES_MAX, RECORDS_MAX};
use tidelog_types::{
    AppendOptions, LogName, Monotonic, Offset, OffsetAndEpoch, PartitionId, Sequence, SessionId, SessionKey,
    SessionRef, framed_bytes,
};

pub(crate) const EXAMPLES: &str = "Examples:
  echo hello | tidelog append --cluster 127.0.0.1:7101
  tidelog append --cluster 127.0.0.1:7101,127.0.0.1:7102 --input /etc/os-release --output json
  seq 100 | tidelog append --cluster 127.0.0.1:7101 --session import-7 --first-sequence 1
  tidelog log create votes --partitions 2 --cluster 127.0.0.1:7101
  echo first | tidelog append votes --cluster 127.0.0.1:7101 --expect 0 --fence 7:3
  echo 41 | tidelog append votes --cluster 127.0.0.1:7101 --key district-7 --header source=import
  echo | tidelog append votes --cluster 127.0.0.1:7101 --key district-7 --tombstone
  seq 10 | tidelog append votes --cluster 127.0.0.1:7101 --routing-key district-7 --batch 2

By default, each line of the input becomes one record. All records go to one partition, where they keep their order. \
That is partition 0, unless --partition, --key or --routing-key chooses another. Create LOG first with `tidelog log \
create`, and read the records back with `tidelog read LOG`.

With --key or --header, the command writes Kafka records, whose timestamp is the time of the append. A compacted log \
requires --key, and a log with a state machine accepts neither flag.

Each record has one of three outcomes. It is acknowledged once it is durable on a quorum of replicas. It is rejected \
if it is certainly not in the log. Its outcome is unknown if no response arrived within \
--timeout, so it may or may not be in the log. The exit code is 0 only if every record was acknowledged.

To make retries idempotent, use --session. If you repeat the command with the same input, --session, \
--first-sequence and --batch, each record is in the log exactly once, provided that the session has not expired.";

/// The largest allowed `--first-sequence`. No input is long enough to overflow a `u64` from there.
const FIRST_SEQUENCE_MAX: u64 = 1 << 63;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    #[command(flatten)]
    keys: KeyArgs,
    /// Read the records from this file. Default: standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) input: Option<PathBuf>,
    /// Group every N records into one atomic batch. A batch may be at most 2MiB, and uses one sequence number
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(RECORDS_MAX)))]
    pub(crate) batch: u32,
    /// Maximum number of batches that are sent but not yet acknowledged. Fewer are sent if the network would need more
    /// than about a second for them. Raise it if the leader is far away
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536), help_heading = "Advanced")]
    pub(crate) in_flight: u32,
    /// Append idempotently in the session with this name, so that each sequence number is appended at most once. A
    /// session expires when it has been idle for limits.session_expiry (1h by default). After that, the name refers to
    /// a new session, whose sequence numbers begin at 1
    #[arg(long, value_name = "NAME", requires = "first_sequence", help_heading = "Advanced")]
    pub(crate) session: Option<String>,
    /// Sequence number of the first record (or batch) of the input. Later ones are numbered consecutively. Use 1 for a
    /// new session
    #[arg(long, value_name = "N", requires = "session", value_parser = clap::value_parser!(u64).range(1..=FIRST_SEQUENCE_MAX), help_heading = "Advanced")]
    pub(crate) first_sequence: Option<u64>,
    /// Close the session if every record was acknowledged, which frees one of the 4096 session slots of the partition.
    /// Repeating the command after that appends the records again
    #[arg(long, requires = "session", help_heading = "Advanced")]
    pub(crate) close_session: bool,
    /// Append only if the first record gets this offset (compare-and-append). Each further record must directly follow
    /// the previous one, so the first failure stops the rest. EPOCH is the recovery epoch in which you saw the offset;
    /// it changes when `tidelog recover` may have discarded records
    #[arg(long, value_name = "OFFSET[@EPOCH]", value_parser = flag::offset_and_epoch, help_heading = "Advanced")]
    pub(crate) expect: Option<OffsetAndEpoch>,
    /// Append under this fencing token, so that the records are rejected if the partition has seen a higher token for
    /// the resource. RESOURCE is a name from `tidelog lease grant`, a number that you choose, or `@writer` for the
    /// partition's exclusive writer
    #[arg(long, value_name = "RESOURCE:TOKEN", value_parser = fence, help_heading = "Advanced")]
    pub(crate) fence: Option<FenceArg>,
    /// Timeout for each record, including retries. If it expires after a leader may have received the record, the
    /// outcome is unknown
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The maximum number of batches read from the input ahead of those in flight.
const READ_AHEAD_BATCHES: usize = 16;

/// The outcome of a batch. JSON output prints it once for each record of the batch.
#[derive(Serialize, Default)]
struct AppendLine {
    sequence: u64,
    /// `acked`, `rejected` or `unknown`.
    outcome: &'static str,
    log: LogName,
    partition: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    /// The generation of the log entry that contains the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    /// The Raft index of that entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    /// The read position to pass to `tidelog read --token` so that the read includes this record.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// The state machine's result for the record, in base64. Absent if it is unknown, or if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<String>,
    /// Why the state machine's result is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    no_result: Option<String>,
    /// The results of the batch's records that have not been printed yet.
    #[serde(skip)]
    results: Option<RecordResults>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The log's next offset, if the record was rejected because of `--expect`, or because the log is sealed.
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<u64>,
    /// The highest fencing token in the log, if the record was rejected because of `--fence`.
    #[serde(skip_serializing_if = "Option::is_none")]
    newest_token: Option<JsonId>,
}

impl AppendLine {
    fn rejected(error: String) -> AppendLine {
        AppendLine { outcome: "rejected", error: Some(error), ..AppendLine::default() }
    }

    /// Returns the line for a record that was not appended because it had to follow the failed record `predecessor`.
    fn blocked_by(predecessor: u64) -> AppendLine {
        AppendLine::rejected(format!(
            "not appended, because it must follow record {predecessor}, which failed"
        ))
    }

    /// Makes this the line with the result of the batch's next record.
    fn take_next_result(&mut self) {
        let Some(result) = self.results.as_mut().map(|results| results.take_first(1).last()) else { return };
        self.result = result.as_deref().ok().map(base64);
        self.no_result = result
            .err()
            .filter(|reason| *reason != NoResultReason::NoStateMachine)
            .map(|reason| NoResult::from(reason).to_string());
    }

    fn from_result(result: &Result<Reply, Error>) -> AppendLine {
        let line = AppendLine::default();
        match result {
            Ok(Reply::Appended { offsets, position, results }) => AppendLine {
                outcome: "acked",
                offset: Some(offsets.start.get()),
                generation: Some(position.generation.get()),
                index: Some(position.index.get()),
                results: Some(results.clone()),
                ..line
            },
            Ok(_) => AppendLine {
                outcome: "unknown",
                error: Some(
                    "unexpected response to an append, so the record may or \
                    may not be in the log. Check that the node runs the same version as this command"
                        .into(),
                ),
                ..line
            },
            Err(e @ Error::Unknown { .. }) => {
                AppendLine { outcome: "unknown", error: Some(e.to_string()), ..line }
            }
            // An earlier run with this session already appended the record, but its position is no longer retained.
            Err(Error::Rejected(RequestError::SequenceTooOld)) => AppendLine { outcome: "acked", ..line },
            Err(e) => {
                let mut line = AppendLine::rejected(e.to_string());
                match e {
                    Error::Rejected(RequestError::Mismatch { end } | RequestError::Sealed { end }) => {
                        line.end = Some(end.get())
                    }
                    Error::Rejected(RequestError::TokenTooOld { newest }) => {
                        line.newest_token = Some(JsonId(*newest));
                    }
                    _ => {}
                }
                line
            }
        }
    }
}

fn base64(bytes: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// Derives a session's key from its name. The key has 128 bits, so that names do not collide.
pub(crate) fn session_key(name: &str) -> SessionKey {
    let hash_64 = |salt: u8| u128::from(tidelog_metadata::key_hash(&[&[salt], name.as_bytes()].concat()));
    SessionKey(hash_64(1) << 64 | hash_64(2))
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let input: Box<dyn Read + Send> = match &args.input {
        Some(path) => Box::new(
            std::fs::File::open(path)
                .map_err(|e| Failure::usage(format!("cannot open {}: {e}", path.display())))?,
        ),
        None => Box::new(std::io::stdin()),
    };
    // With `--expect`, each append's expected offset comes from the previous response.
    let in_flight_max = if args.expect.is_some() { 1 } else { args.in_flight as usize };
    let window = AppendWindow::new(in_flight_max, args.timeout);
    // One extra request may be in flight for the probe of `OutageDetector`.
    let options = args.cluster.options()?.timeout(args.timeout).in_flight_max(args.in_flight as usize + 1);
    let client = args.cluster.connect_with(options)?;
    let target =
        args.records.partition.find_for_key(&client.cluster(), args.keys.key.as_deref(), args.timeout)?;
    args.keys.check(&target)?;
    let partition = target.partition.within(args.timeout);
    let open_session = |name: &String| {
        let opened = partition.open_session(session_key(name)).wait();
        opened.map_err(|error| Failure::failed(format!("cannot open the session {name:?}: {error}")))
    };
    let session = args.session.as_ref().map(open_session).transpose()?;
    let first_sequence = args.first_sequence.unwrap_or(1);
    let uses_cached_catalog = target.uses_cached_catalog;
    let printer = OutcomePrinter::new(args.output.output, target, first_sequence);
    let counters = printer.counters.clone();
    signals::on_interrupt(move || {
        logging::eprint_line(&format!("error: interrupted: {}", counters.summary()));
        Exit::Failed
    })?;
    let queue = client.raw_queue();
    let mut options = AppendOptions::new();
    options.expected = args.expect;
    options.fence = args.fence.as_ref().map(|fence| fence.resolve(&client)).transpose()?;
    let mut appender = Appender {
        partition: &partition,
        uses_cached_catalog,
        session,
        options,
        next_sequence: first_sequence,
        blocking_failure: None,
        queue,
        window,
        outage_detector: OutageDetector::new(partition.id(), args.timeout),
        printer,
    };
    // A separate thread reads the input, so that slow input delays neither earlier records nor their outcomes.
    let failure = appender
        .append_all(read_ahead(input, args.records.framing, args.batch, args.keys))?
        .map(Failure::failed);
    let exit = appender.printer.finish()?;
    if let (Some(name), Some(session), Exit::Success, None) = (&args.session, session, &exit, &failure)
        && args.close_session
        && let Err(error) = partition.close_session(session_key(name), session).wait()
    {
        // Only warn, because a failure would make the caller repeat the command, perhaps in a new session.
        logging::eprint_line(&format!(
            "warning: cannot close the session {name:?}, so it may stay open until it expires: {error}"
        ));
    }
    match failure {
        Some(failure) => Err(failure),
        None => Ok(exit),
    }
}

/// Sends the batches of the input to a partition, and passes the outcome of each to the printer.
struct Appender<'a> {
    partition: &'a Partition,
    /// See [`NamedPartition::uses_cached_catalog`].
    uses_cached_catalog: bool,
    session: Option<SessionId>,
    /// The options of the next append. `expected` is set if and only if `--expect` was given.
    options: AppendOptions,
    /// The sequence number of the next batch of the input.
    next_sequence: u64,
    /// The sequence number of a failed batch that all later batches had to follow. Once it is set, the rest of the
    /// input is rejected without being sent.
    blocking_failure: Option<u64>,
    queue: RequestQueue<Reply>,
    window: AppendWindow,
    outage_detector: OutageDetector,
    printer: OutcomePrinter,
}

impl Appender<'_> {
    /// Runs until the input has ended and every batch has an outcome. Returns the error that ended the input, if any.
    fn append_all(&mut self, batches: Receiver<Input>) -> Result<Option<InputError>, Failure> {
        let mut batches = Some(batches);
        let mut input_error = None;
        let mut results = Vec::new();
        while batches.is_some() || self.queue.in_flight() > 0 {
            let is_blocked = self.blocking_failure.is_some();
            self.outage_detector.maybe_probe(&mut self.queue, batches.is_some() && !is_blocked);
            let wants_input = is_blocked || self.may_send();
            match next_event(batches.as_ref().filter(|_| wants_input), &mut self.queue, &mut results) {
                Event::Input(Ok((record_count, batch))) => self.on_batch(record_count, batch)?,
                Event::Input(Err(error)) => input_error = Some(error),
                Event::InputEnded => batches = None,
                Event::Results => results.drain(..).try_for_each(|completed| self.on_result(completed))?,
            }
            self.printer.show_progress();
        }
        Ok(input_error)
    }

    fn may_send(&self) -> bool {
        !self.outage_detector.is_holding() && self.window.has_room()
    }

    /// Sends the next batch of the input, or rejects it. An error in `batch` says that it is too large.
    fn on_batch(&mut self, record_count: u32, batch: Result<Batch, String>) -> Result<(), Failure> {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.printer.add_pending(record_count);
        let rejection = match (batch, self.blocking_failure) {
            (Ok(_), _) if self.outage_detector.detected_by.is_some() => {
                AppendLine::rejected(self.outage_detector.rejection_message())
            }
            (Ok(_), Some(predecessor)) => AppendLine::blocked_by(predecessor),
            (Ok(batch), None) => return self.send(sequence, batch),
            // Only this batch is rejected. Later batches are still sent, unless `--expect` is given.
            (Err(too_large), _) => {
                if self.options.expected.is_some() {
                    self.blocking_failure.get_or_insert(sequence);
                }
                AppendLine::rejected(too_large)
            }
        };
        Ok(self.printer.complete(sequence, rejection)?)
    }

    fn send(&mut self, sequence: u64, batch: Batch) -> Result<(), Failure> {
        self.outage_detector.on_send();
        self.window.on_send(sequence, batch.payload().len(), clock::now());
        self.options.session =
            self.session.map(|session| SessionRef { session, sequence: Sequence(sequence) });
        let request = ClientRequest::append_with(self.partition.id(), self.options, batch);
        self.queue.request(sequence, request).map_err(|_| {
            Failure::failed(
                "internal error: the client rejected a request although fewer than --in-flight are pending. Please \
                 report this bug",
            )
        })
    }

    /// Handles the result of an append or of a probe.
    fn on_result(&mut self, mut completed: Completed<Reply>) -> std::io::Result<()> {
        // The partition may have been looked up in a cached copy of the catalog, which can be outdated. The partition's
        // handle translates errors for that case, but the queue bypasses the handle, so translate them here.
        if self.uses_cached_catalog {
            completed.outcome = completed.outcome.map_err(Error::for_cached_catalog);
        }
        let has_in_flight = self.outage_detector.appends_in_flight(&self.queue) > 0;
        self.outage_detector.on_result(completed.tag, &completed.outcome, has_in_flight);
        if completed.tag == PROBE_TAG {
            return Ok(());
        }
        self.window.on_result(&completed);
        if self.options.expected.is_some() {
            self.advance_expected_offset(&completed);
        }
        let mut line = AppendLine::from_result(&completed.outcome);
        match (&completed.outcome, self.blocking_failure) {
            // A failed batch leaves a gap in the session's sequence numbers. Report that failure as the cause, instead
            // of the gap.
            (Err(Error::Rejected(RequestError::SequenceGap { .. })), Some(predecessor))
                if predecessor < completed.tag =>
            {
                line = AppendLine::blocked_by(predecessor);
            }
            // The writer has been fenced, so the session cannot continue past this batch.
            (_, None) if self.session.is_some() && line.newest_token.is_some() => {
                self.blocking_failure = Some(completed.tag)
            }
            _ => {}
        }
        if let Ok(Reply::Appended { position, .. }) = &completed.outcome {
            line.token = self.partition.read_token(*position).map(|token| token.to_string());
        }
        self.printer.complete(completed.tag, line)
    }

    /// Implements `--expect`: the next batch must directly follow the completed one, so a failure blocks the rest.
    fn advance_expected_offset(&mut self, completed: &Completed<Reply>) {
        match &completed.outcome {
            Ok(Reply::Appended { offsets, position, .. }) => {
                // The recovery epoch must stay the same too, because a forced recovery may lose the end of the log, so
                // that offsets are reused.
                let recovery_epoch = position.generation.recovery_epoch();
                self.options.expected = Some(OffsetAndEpoch::new(offsets.end, recovery_epoch));
            }
            _ => self.blocking_failure = Some(completed.tag),
        }
    }
}

/// The tag of an [`OutageDetector`]'s probe. An append's tag is its sequence number, which is at least 1.
const PROBE_TAG: u64 = 0;
/// The timeout of a probe, after which the next probe is sent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long records are held back while the cluster does not respond.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

/// Detects an unresponsive cluster. If a record times out and no response has arrived since it was sent, later records
/// are held back, because each of them would take just as long. Meanwhile the leader is probed with reads, and sending
/// resumes when it responds. [`HOLD_TIMEOUT`] is longer than an election takes, and once it has passed, records are
/// rejected without being sent.
struct OutageDetector {
    partition: PartitionId,
    /// The timeout of one append.
    timeout: Duration,
    /// When the current wait for a response began.
    waiting_since: Option<Monotonic>,
    /// The sequence number of the batch whose timeout revealed the current outage. `None` if there is no outage.
    detected_by: Option<u64>,
    /// When the latest outage was detected.
    detected_at: Option<Monotonic>,
    probe_in_flight: bool,
}

impl OutageDetector {
    fn new(partition: PartitionId, timeout: Duration) -> OutageDetector {
        OutageDetector {
            partition,
            timeout,
            waiting_since: None,
            detected_by: None,
            detected_at: None,
            probe_in_flight: false,
        }
    }

    /// The number of appends whose results have not been taken from `queue` yet.
    fn appends_in_flight(&self, queue: &RequestQueue<Reply>) -> usize {
        // Saturating, because the probe's result may have been taken with other results but not handled yet.
        queue.in_flight().saturating_sub(usize::from(self.probe_in_flight))
    }

    /// Records that an append is being sent.
    fn on_send(&mut self) {
        self.waiting_since.get_or_insert_with(clock::now);
    }

    /// Sends a probe during an outage, as long as there is more input to append.
    fn maybe_probe(&mut self, queue: &mut RequestQueue<Reply>, has_more_input: bool) {
        if has_more_input && self.detected_by.is_some() && !self.probe_in_flight {
            let read = ClientRequest::read(self.partition, ..Offset::ZERO, ConsistencyLevel::Linearizable);
            self.probe_in_flight = queue.request(PROBE_TAG, read.within(PROBE_TIMEOUT)).is_ok();
        }
    }

    /// Handles the result of a request. `has_in_flight` is whether other appends are still in flight.
    fn on_result(&mut self, tag: u64, result: &Result<Reply, Error>, has_in_flight: bool) {
        if tag == PROBE_TAG {
            self.probe_in_flight = false;
        }
        let no_response = matches!(result, Err(Error::Unavailable { .. } | Error::Unknown { .. }));
        if !no_response {
            self.detected_by = None;
            self.waiting_since = has_in_flight.then(clock::now);
        } else if self.detected_by.is_none()
            && self.waiting_since.is_some_and(|start| clock::now().since(start) >= self.timeout)
        {
            (self.detected_by, self.detected_at) = (Some(tag), Some(clock::now()));
        }
    }

    /// Whether records are currently held back, neither sent nor rejected.
    fn is_holding(&self) -> bool {
        self.detected_by.is_some()
            && self.detected_at.is_some_and(|detected_at| clock::now().since(detected_at) < HOLD_TIMEOUT)
    }

    /// Returns the error message for a record that is rejected without being sent.
    fn rejection_message(&self) -> String {
        let tag = self.detected_by.unwrap_or(PROBE_TAG);
        let timeout_ms = self.timeout.as_millis();
        format!(
            "not sent, because the cluster has not responded since record {tag} timed out after {timeout_ms} ms. \
             Check `tidelog health`, and retry"
        )
    }
}

/// One item of input: a record count, with either the batch or the message that it is too large. An outer error ends
/// the input.
type Input = Result<(u32, Result<Batch, String>), InputError>;

/// The event that the main loop handles next.
enum Event {
    Input(Input),
    InputEnded,
    Results,
}

/// Waits for the next input item, if `batches` is `Some`, or for completed requests, which are added to `results`.
fn next_event(
    batches: Option<&Receiver<Input>>,
    queue: &mut RequestQueue<Reply>,
    results: &mut Vec<Completed<Reply>>,
) -> Event {
    let event = tidelog_io::wait_on_this_thread(None, |cx| {
        match batches.map(Receiver::try_recv) {
            Some(Ok(input)) => return Poll::Ready(Event::Input(input)),
            Some(Err(TryRecvError::Disconnected)) => return Poll::Ready(Event::InputEnded),
            Some(Err(TryRecvError::Empty)) | None => {}
        }
        let only_input_can_arrive = batches.is_some() && queue.in_flight() == 0;
        if only_input_can_arrive { Poll::Pending } else { queue.poll(cx, results).map(|()| Event::Results) }
    });
    event.expect("a wait without a timeout always returns a value")
}

/// Reads the next `batch_records` records, or fewer at the end of the input. If the input fails in the middle of a batch, only
/// the error is returned.
fn next_batch(
    input: &mut RecordReader<impl std::io::BufRead>,
    batch_records: u32,
    keys: &KeyArgs,
) -> Option<Input> {
    let over_limit = |bytes| {
        let advice = if batch_records > 1 { "; use a smaller --batch" } else { "" };
        format!("the batch has {bytes} bytes, over the limit of {PAYLOAD_BYTES_MAX}{advice}")
    };
    // Keys and headers add to the size.
    let encode = |records| {
        let batch = keys.batch(records);
        let bytes = batch.payload().len();
        if bytes > PAYLOAD_BYTES_MAX { Err(over_limit(bytes)) } else { Ok(batch) }
    };
    let mut records = Vec::new();
    let mut count = 0;
    let mut total_bytes = 0;
    let mut too_large = None;
    while count < batch_records {
        match input.next() {
            Ok(Some(record)) if batch_records == 1 => return Some(Ok((1, encode(vec![record])))),
            Ok(Some(record)) => {
                total_bytes += framed_bytes(record.len());
                // Records of an oversized batch are only counted, because the batch will be rejected.
                records.extend((total_bytes <= PAYLOAD_BYTES_MAX).then_some(record));
            }
            Ok(None) => break,
            Err(error @ InputError::TooLarge { .. }) => too_large = too_large.or(Some(error.to_string())),
            Err(error) => return Some(Err(error)),
        }
        count += 1;
    }
    let too_large = too_large.or_else(|| (total_bytes > PAYLOAD_BYTES_MAX).then(|| over_limit(total_bytes)));
    (count > 0).then(|| Ok((count, too_large.map_or_else(|| encode(records), Err))))
}

/// Reads batches on a separate thread, at most [`READ_AHEAD_BATCHES`] in advance, and wakes the calling thread for
/// each. The channel closes after the last batch, or after an error that ends the input.
fn read_ahead(
    input: Box<dyn Read + Send>,
    framing: Framing,
    batch_records: u32,
    keys: KeyArgs,
) -> Receiver<Input> {
    let (sender, receiver) = bounded(READ_AHEAD_BATCHES);
    let waker = tidelog_io::with_thread_context(|cx| cx.waker().clone());
    std::thread::spawn(move || {
        let mut input = RecordReader::new(BufReader::with_capacity(1 << 20, input), framing);
        while let Some(batch) = next_batch(&mut input, batch_records, &keys) {
            let is_last = batch.is_err();
            if sender.send(batch).is_err() || is_last {
                break;
            }
            waker.wake_by_ref();
        }
        drop(sender);
        waker.wake();
    });
    receiver
}

/// Counts of the outcomes so far, shared with the signal handler, which prints them on an interrupt.
#[derive(Debug, Default)]
struct OutcomeCounters {
    /// The sequence number of the first record whose outcome has not been reported.
    next_sequence: AtomicU64,
    acked: AtomicU64,
    unknown: AtomicU64,
    rejected: AtomicU64,
}

impl OutcomeCounters {
    fn summary(&self) -> String {
        let [next_sequence, acked, unknown, rejected] =
            [&self.next_sequence, &self.acked, &self.unknown, &self.rejected]
                .map(|n| n.load(Ordering::Relaxed));
        format!(
            "{acked} acknowledged, {unknown} unknown, {rejected} rejected; from record {next_sequence} on, any record that was sent may or may not be in the log"
        )
    }
}

/// Prints outcomes in input order, each as soon as it and all earlier outcomes are known.
struct OutcomePrinter {
    out: Printer,
    output: Output,
    /// The partition that the records go to.
    target: NamedPartition,
    /// The sequence number of the first batch in `pending`.
    next_sequence: u64,
    /// The batches that have not been printed yet, each with its record count and its outcome, if known.
    pending: VecDeque<(u32, Option<AppendLine>)>,
    /// The number of acknowledged records printed so far. `unknown` and `rejected` count records too.
    acked: u64,
    unknown: u64,
    rejected: u64,
    progress_shown_at: Monotonic,
    /// Whether stderr is a terminal, and so should show progress.
    is_terminal: bool,
    /// Collapses consecutive failures with the same reason in the text output.
    failures: FailureCollapser,
    counters: Arc<OutcomeCounters>,
}

impl OutcomePrinter {
    fn new(output: Output, target: NamedPartition, first_sequence: u64) -> OutcomePrinter {
        OutcomePrinter {
            out: Printer::new(),
            output,
            target,
            next_sequence: first_sequence,
            pending: VecDeque::new(),
            acked: 0,
            unknown: 0,
            rejected: 0,
            progress_shown_at: clock::now(),
            is_terminal: std::io::stderr().is_terminal(),
            failures: FailureCollapser::default(),
            counters: Arc::new(OutcomeCounters {
                next_sequence: AtomicU64::new(first_sequence),
                ..OutcomeCounters::default()
            }),
        }
    }

    /// Registers the next batch, which has `record_count` records and no outcome yet.
    fn add_pending(&mut self, record_count: u32) {
        self.pending.push_back((record_count, None));
    }

    /// Stores the outcome of the batch `sequence`, and prints all outcomes that no longer wait for an earlier batch.
    fn complete(&mut self, sequence: u64, line: AppendLine) -> std::io::Result<()> {
        let log = self.target.log.clone();
        let partition = self.target.number;
        let (_, outcome) = &mut self.pending[(sequence - self.next_sequence) as usize];
        *outcome = Some(AppendLine { sequence, log, partition, ..line });
        let mut has_printed = false;
        while let Some((record_count, Some(mut line))) = self.pending.pop_front_if(|(_, line)| line.is_some())
        {
            self.next_sequence += 1;
            *match line.outcome {
                "acked" => &mut self.acked,
                "unknown" => &mut self.unknown,
                _ => &mut self.rejected,
            } += u64::from(record_count);
            let counters = &*self.counters;
            for (counter, value) in [
                (&counters.acked, self.acked),
                (&counters.unknown, self.unknown),
                (&counters.rejected, self.rejected),
                (&counters.next_sequence, self.next_sequence),
            ] {
                counter.store(value, Ordering::Relaxed);
            }
            match (self.output, &line.error) {
                (Output::Json, _) => {
                    for _ in 0..record_count {
                        line.take_next_result();
                        self.out.object(&line)?;
                        line.offset = line.offset.map(|offset| offset + 1);
                    }
                }
                (Output::Text, error) => {
                    let noun = if record_count == 1 { "record" } else { "batch" };
                    let reason = error.as_ref().map(|error| format!("{}: {error}", line.outcome));
                    let lines = self
                        .failures
                        .record(reason.map(|reason| (format!("{noun} {}", line.sequence), reason)));
                    lines.iter().try_for_each(|line| self.out.line(line))?;
                }
            }
            has_printed = true;
        }
        // Flush only when caught up, so that a reader sees each outcome promptly but a bulk load is not slowed down.
        if has_printed && self.pending.iter().all(|(_, line)| line.is_none()) {
            self.out.flush()
        } else {
            Ok(())
        }
    }

    fn show_progress(&mut self) {
        if self.is_terminal && clock::now().since(self.progress_shown_at) >= Duration::from_secs(1) {
            self.progress_shown_at = clock::now();
            // A closed terminal is no reason to stop appending.
            let _ = write!(
                std::io::stderr(),
                "\r{} acknowledged, {} unknown, {} rejected",
                self.acked,
                self.unknown,
                self.rejected
            );
        }
    }

    /// Prints the summary. The exit code is a success only if every record was acknowledged.
    fn finish(mut self) -> Result<Exit, Failure> {
        if self.is_terminal {
            let _ = writeln!(std::io::stderr());
        }
        if self.output == Output::Text {
            // `None` flushes the failures that are still collapsed.
            self.failures.record(None).iter().try_for_each(|line| self.out.line(line))?;
            let records = count(self.acked + self.unknown + self.rejected, "record");
            self.out.line(format!(
                "{records} to {}: {} acknowledged, {} unknown, {} rejected",
                self.target, self.acked, self.unknown, self.rejected
            ))?;
        }
        self.out.flush()?;
        Ok(if self.unknown + self.rejected == 0 { Exit::Success } else { Exit::Failed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Offsets, Position};

    #[test]
    fn partial_batch_is_never_sent() {
        // Splits the input into batches of two records. Each item is `None` for an input error, and otherwise the
        // number of records read, with the batch's length, or with `None` if the batch is too large.
        let batches = |input: &[u8], framing| {
            let mut input = RecordReader::new(input, framing);
            let sizes =
                |(count, batch): (u32, Result<Batch, String>)| (count, batch.ok().map(|batch| batch.len()));
            std::iter::from_fn(|| next_batch(&mut input, 2, &KeyArgs::default()))
                .map(|batch| batch.ok().map(sizes))
                .collect::<Vec<_>>()
        };
        assert_eq!(batches(b"a\nb\nc\n", Framing::Lines), [Some((2, Some(2))), Some((1, Some(1)))]);
        // The input ends inside the second record, so the first record is not sent either.
        assert_eq!(batches(b"\x01\0\0\0a\x05\0\0\0b", Framing::Length), [None]);
        // A batch that is too large, or has a record that is too large, is rejected as a whole. The next batch is
        // valid.
        for record_bytes in [PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX + 1] {
            let input = [&b"a\n"[..], &vec![b'x'; record_bytes], b"\nc\n"].concat();
            assert_eq!(batches(&input, Framing::Lines), [Some((2, None)), Some((1, Some(1)))]);
        }
    }

    #[test]
    fn json_line_includes_state_machine_result_if_present() {
        let line = |result: Option<&'static str>| {
            let position = Position::new(Index(7), Generation(2));
            let reply = Ok(Reply::Appended {
                offsets: Offsets::new(Offset(5), 1),
                position,
                results: RecordResults::from_iter([result
                    .map(str::as_bytes)
                    .ok_or(NoResultReason::NoStateMachine)]),
            });
            let mut line = AppendLine::from_result(&reply);
            line.take_next_result();
            serde_json::to_string(&line).unwrap()
        };
        let without_result = r#"{"sequence":0,"outcome":"acked","log":"default","partition":0,"offset":5,"generation":2,"index":7}"#;
        assert_eq!(line(None), without_result);
        assert_eq!(line(Some("old")), without_result.replace('}', r#","result":"b2xk"}"#));
        assert_eq!(line(Some("")), without_result.replace('}', r#","result":""}"#));
    }
}
