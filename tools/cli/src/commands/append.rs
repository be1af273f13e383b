//! `tidelog append`: appends records and prints the outcome of each.

use super::log::NamedPartition;
use super::{ClusterArgs, RecordArgs};
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::framing::{Framing, InputError, Records};
use crate::interrupted;
use crate::logging;
use crate::output::{Failures, Output, OutputArgs, Printer, count};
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
use tidelog::internal::request::Reply;
use tidelog::writes::{Completed, RequestQueue};
use tidelog::{Batch, Error, Level, NoResult, RequestError};
use tidelog_net::{Client, ClientRequest};
use tidelog_types::limits::{PAYLOAD_BYTES_MAX, RECORDS_MAX};
use tidelog_types::{
    AppendOptions, At, Fence, LogName, Monotonic, Offset, PartitionId, ResourceId, Sequence, SessionKey,
    SessionRef, framed_bytes,
};

pub(crate) const EXAMPLES: &str = "Examples:
  echo hello | tidelog append --cluster 127.0.0.1:7101
  tidelog append --cluster 127.0.0.1:7101,127.0.0.1:7102 --input /etc/os-release --output json
  seq 100 | tidelog append --cluster 127.0.0.1:7101 --session import-7 --first-sequence 1
  tidelog log create votes --partitions 2 --cluster 127.0.0.1:7101
  echo first | tidelog append --cluster 127.0.0.1:7101 --log votes --expect 0 --fence 7:3
  seq 10 | tidelog append --cluster 127.0.0.1:7101 --log votes --key district-7 --batch 2

Exit code 0 if every record was acknowledged. The outcome of a record is unknown if no answer came in time: it may or may \
not be in the log. With --session, send the same records again under the same sequence numbers: each is in the log once.";

/// The largest first sequence. No input is long enough to overflow from there.
const SEQUENCE_MAX: u64 = 1 << 63;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    /// File with the records. Default: standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) input: Option<PathBuf>,
    /// Append each N records as one batch: all of them, or none. A batch has at most 2MiB, and takes one sequence number
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(RECORDS_MAX)))]
    pub(crate) batch: u32,
    /// Maximum number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) in_flight: u32,
    /// Append in the session of this name: each sequence number enters the log at most once. A session that
    /// is not used for `limits.session_expiry` expires. Its name then stands for a new session, whose
    /// sequence numbers begin at 1
    #[arg(long, value_name = "NAME", requires = "first_sequence")]
    pub(crate) session: Option<String>,
    /// Sequence number of the first record in the session; the others follow it
    #[arg(long, value_name = "N", requires = "session", value_parser = clap::value_parser!(u64).range(1..=SEQUENCE_MAX))]
    pub(crate) first_sequence: Option<u64>,
    /// Close the session if every record was acknowledged. This frees its slot among the partition's 4096
    /// sessions. The same command would then append its records again
    #[arg(long, requires = "session")]
    pub(crate) close_session: bool,
    /// Append only if the first record gets this offset. Each further record must directly follow the previous one, and
    /// the first failure stops the rest
    #[arg(long, value_name = "OFFSET[@ERA]", value_parser = flag::place)]
    pub(crate) expect: Option<At>,
    /// Append only if the log has no higher fencing token for this resource. The resource is a name from
    /// `tidelog lease grant`, or a number of your own. `@writer` is the writer that has taken the partition over
    #[arg(long, value_name = "RESOURCE:TOKEN", value_parser = fence)]
    pub(crate) fence: Option<FenceArg>,
    /// Time-out for one record, including retries. After it the record's outcome is unknown
    #[arg(long, value_name = "D", default_value = "5s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// A resource by its name or number, and a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FenceArg {
    resource: String,
    token: u64,
}

pub(super) fn fence(text: &str) -> Result<FenceArg, String> {
    let parts = text.rsplit_once(':').and_then(|(resource, token)| {
        let token = token.parse().ok().filter(|token| *token > 0)?;
        (!resource.is_empty() && resource.parse() != Ok(0u128))
            .then(|| FenceArg { resource: resource.into(), token })
    });
    parts.ok_or_else(|| {
        "write RESOURCE:TOKEN, such as printer:4711. The token is a number from 1 on, and so is a resource of your own".into()
    })
}

impl FenceArg {
    /// Builds the fence, and looks up a named resource's number in the consistent core.
    pub(super) fn numbered(&self, client: &Client) -> Result<Fence, Failure> {
        let FenceArg { resource, token } = self;
        let number = match resource.parse().ok().and_then(ResourceId::new) {
            _ if resource == "@writer" => ResourceId::WRITER,
            Some(number) if !resource.starts_with('+') => number,
            _ => {
                let known = match client.consistent_core().resource(resource.as_str()).wait() {
                    // The question only finds mistakes early. The number follows from the name.
                    Err(error) if error.is_denied() => Some(tidelog_metadata::resource_id(resource)),
                    known => known.map_err(Failure::failed)?,
                };
                known.ok_or_else(|| {
                    Failure::failed(format!(
                        "the consistent core does not know a resource {resource:?}: get a lease of it first"
                    ))
                })?
            }
        };
        Ok(Fence { resource: number, token: *token })
    }
}

/// The most batches that are read ahead of those in flight.
const AHEAD: usize = 16;

/// The outcome of a batch. Each of its records gets such a line.
#[derive(Serialize, Default)]
struct AppendLine {
    sequence: u64,
    outcome: &'static str,
    log: LogName,
    partition: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    /// For reads that are to include the record: `tidelog read --token`.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// The state machine's result for the record, in base64. Absent if it is unknown, or if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<String>,
    /// The reason why the result of a state machine is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    no_result: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The offset that the next record gets, if the record was refused because of --expect or a seal.
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<u64>,
    /// The highest fencing token in the log, if the record was refused because of --fence.
    #[serde(skip_serializing_if = "Option::is_none")]
    newest_token: Option<u64>,
}

impl AppendLine {
    fn refused(error: String) -> AppendLine {
        AppendLine { outcome: "refused", error: Some(error), ..AppendLine::default() }
    }

    /// Returns the line for a record that had to follow the refused record `before`.
    fn behind(before: u64) -> AppendLine {
        AppendLine::refused(format!(
            "the record was not appended, because record {before} was not appended before it"
        ))
    }

    fn of(result: &Result<Reply, Error>) -> AppendLine {
        let line = AppendLine::default();
        match result {
            Ok(Reply::Appended { offsets, position, result }) => AppendLine {
                outcome: "acked",
                offset: Some(offsets.start.get()),
                generation: Some(position.generation.get()),
                index: Some(position.index.get()),
                result: result.as_deref().ok().map(base64),
                no_result: match result {
                    Ok(_) | Err(NoResult::NoStateMachine) => None,
                    Err(why) => Some(why.to_string()),
                },
                ..line
            },
            Ok(_) => {
                AppendLine { outcome: "unknown", error: Some("the node sent an answer that does not belong to an append: check that it runs the same version. The record may or may not be in the log".into()), ..line }
            }
            Err(e @ Error::Unknown { .. }) => {
                AppendLine { outcome: "unknown", error: Some(e.to_string()), ..line }
            }
            // An earlier run of this session appended the record. Its position is no longer known.
            Err(Error::Refused(RequestError::SequenceTooOld)) => AppendLine { outcome: "acked", ..line },
            Err(e) => {
                let mut line = AppendLine::refused(e.to_string());
                match e {
                    Error::Refused(RequestError::Mismatch { end } | RequestError::Sealed { end }) => line.end = Some(end.get()),
                    Error::Refused(RequestError::TokenTooOld { newest }) => {
                        line.newest_token = Some(*newest);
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
    let half = |tag: u8| u128::from(tidelog_metadata::key_hash(&[&[tag], name.as_bytes()].concat()));
    SessionKey(half(1) << 64 | half(2))
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let input: Box<dyn Read + Send> = match &args.input {
        Some(path) => Box::new(
            std::fs::File::open(path)
                .map_err(|e| Failure::usage(format!("cannot open {}: {e}", path.display())))?,
        ),
        None => Box::new(std::io::stdin()),
    };
    let client = Client::connect(
        args.cluster.options()?.timeout(args.timeout).in_flight_max(args.in_flight as usize + 1),
    );
    let client = client.map_err(Failure::failed)?; // one extra slot is for the probe of `SilenceDetector`
    let found = args.records.partition.find(&client.cluster(), args.timeout)?;
    let (handle, partition) = (found.partition.within(args.timeout), found.partition.id());
    let open = |name: &String| {
        let opened = handle.open_session(session_key(name)).wait();
        opened.map_err(|error| Failure::failed(format!("cannot open the session {name:?}: {error}")))
    };
    let session = args.session.as_ref().map(open).transpose()?;
    let first = args.first_sequence.unwrap_or(1);
    let uses_cached_catalog = found.uses_cached_catalog;
    let mut report = OutcomePrinter::new(args.output.output, found, first);
    let known = report.known.clone();
    interrupted::on_interruption(move || {
        logging::say(&format!("error: interrupted: {}", known.words()));
        Exit::Failed
    })?;
    let mut queue = client.raw_queue();
    let mut next = first;
    let mut failure = None;
    let mut silence = SilenceDetector::new(partition, args.timeout);
    let mut results = Vec::new();
    let mut options = AppendOptions::new();
    options.expected = args.expect;
    options.fence = args.fence.as_ref().map(|fence| fence.numbered(&client)).transpose()?;
    // The failed record after which no more are sent, because they could not follow it.
    let mut stopped = None;
    let in_flight = if args.expect.is_some() { 1 } else { args.in_flight as usize };
    // A separate thread reads the input, so that slow input delays neither earlier records nor their outcomes.
    let mut records = Some(read_ahead(input, args.records.framing, args.batch));
    while records.is_some() || queue.in_flight() > 0 {
        silence.ask(&mut queue, records.is_some() && stopped.is_none());
        let wants = stopped.is_some() || !silence.holds() && silence.appends_in(&queue) < in_flight;
        match next_of(records.as_ref().filter(|_| wants), &mut queue, &mut results) {
            NextAction::Input(Ok((count, batch))) => {
                report.expect(count);
                match (batch, stopped) {
                    (Ok(_), _) if silence.since.is_some() => {
                        report.done(next, AppendLine::refused(silence.words()))?
                    }
                    (Ok(_), Some(before)) => report.done(next, AppendLine::behind(before))?,
                    (Ok(batch), None) => {
                        silence.sends();
                        options.session =
                            session.map(|session| SessionRef { session, sequence: Sequence(next) });
                        if queue.request(next, ClientRequest::append_with(partition, options, batch)).is_err()
                        {
                            return Err(Failure::failed(
                                "the client refused a request although fewer than --in-flight are under way: this is an error in tidelog",
                            ));
                        }
                    }
                    // Only this batch is refused. Later ones are still sent, unless --expect is given.
                    (Err(too_large), _) => {
                        stopped = stopped.or(args.expect.map(|_| next));
                        report.done(next, AppendLine::refused(too_large))?;
                    }
                }
                next += 1;
            }
            NextAction::Input(Err(error)) => failure = Some(Failure::failed(error)),
            NextAction::InputEnded => records = None,
            NextAction::Results => {
                for mut done in results.drain(..) {
                    // The queue sends its requests past the partition's handle.
                    if uses_cached_catalog {
                        done.outcome = done.outcome.map_err(Error::for_cached_catalog);
                    }
                    silence.heard(done.tag, &done.outcome, silence.appends_in(&queue) > 0);
                    if done.tag == QUESTION {
                        continue;
                    }
                    if args.expect.is_some() {
                        match &done.outcome {
                            Ok(Reply::Appended { offsets, position, .. }) => {
                                options.expected = Some(At::new(offsets.end, position.generation.era()));
                            }
                            _ => stopped = Some(done.tag),
                        }
                    }
                    let mut line = AppendLine::of(&done.outcome);
                    match (&done.outcome, stopped) {
                        (Err(Error::Refused(RequestError::SequenceGap { .. })), Some(before))
                            if before < done.tag =>
                        {
                            line = AppendLine::behind(before);
                        }
                        (_, None) if session.is_some() && line.newest_token.is_some() => {
                            stopped = Some(done.tag)
                        }
                        _ => {}
                    }
                    if let Ok(Reply::Appended { position, .. }) = &done.outcome {
                        line.token = handle.read_token(*position).map(|token| token.to_string());
                    }
                    report.done(done.tag, line)?;
                }
            }
        }
        report.progress();
    }
    let exit = report.end()?;
    if let (Some(name), Some(session), Exit::Done, None) = (&args.session, session, &exit, &failure)
        && args.close_session
        && let Err(error) = handle.close_session(session_key(name), session).wait()
    {
        // A failure would make the caller repeat the command, perhaps in a new session.
        logging::say(&format!("warning: the session {name:?} may stay open until it expires: {error}"));
    }
    match failure {
        Some(failure) => Err(failure),
        None => Ok(exit),
    }
}

/// The tag of a [`SilenceDetector`]'s probe. The tags of records begin at 1.
const QUESTION: u64 = 0;
/// The time-out of a probe, after which the next one is sent.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long records are held while the cluster does not answer.
const HOLD: Duration = Duration::from_secs(5);

/// Detects a cluster that does not answer. If a record times out and nothing was heard since it was sent, later records
/// are held, because each would take as long. Meanwhile the leader is probed with reads, and sending resumes when it
/// answers. An election takes less than [`HOLD`]; after that time the records are refused unsent.
struct SilenceDetector {
    partition: PartitionId,
    timeout: Duration,
    /// The start of the current wait for an answer.
    waits: Option<Monotonic>,
    /// The record that revealed the current silence, and the time at which it did.
    since: Option<u64>,
    found_at: Option<Monotonic>,
    asking: bool,
}

impl SilenceDetector {
    fn new(partition: PartitionId, timeout: Duration) -> SilenceDetector {
        SilenceDetector { partition, timeout, waits: None, since: None, found_at: None, asking: false }
    }

    /// Appends whose results have not been taken.
    fn appends_in(&self, queue: &RequestQueue<Reply>) -> usize {
        // The probe's result may have been taken with a batch, but not handled yet.
        queue.in_flight().saturating_sub(usize::from(self.asking))
    }

    /// Notes that a record is being sent.
    fn sends(&mut self) {
        self.waits.get_or_insert_with(clock::now);
    }

    /// Sends a probe during a silence, as long as there is `more` to append.
    fn ask(&mut self, queue: &mut RequestQueue<Reply>, more: bool) {
        if more && self.since.is_some() && !self.asking {
            let read = ClientRequest::read(self.partition, ..Offset::ZERO, Level::Linearizable);
            self.asking = queue.request(QUESTION, read.within(QUESTION_TIMEOUT)).is_ok();
        }
    }

    /// Handles the result of a request. `more` says whether other appends are in flight.
    fn heard(&mut self, tag: u64, result: &Result<Reply, Error>, more: bool) {
        if tag == QUESTION {
            self.asking = false;
        }
        let silent = matches!(result, Err(Error::Unavailable { .. } | Error::Unknown { .. }));
        if !silent {
            self.since = None;
            self.waits = more.then(clock::now);
        } else if self.since.is_none()
            && self.waits.is_some_and(|sent| clock::now().since(sent) >= self.timeout)
        {
            (self.since, self.found_at) = (Some(tag), Some(clock::now()));
        }
    }

    /// Whether records wait to be sent or refused.
    fn holds(&self) -> bool {
        self.since.is_some() && self.found_at.is_some_and(|at| clock::now().since(at) < HOLD)
    }

    /// Returns the message for a record that is not sent.
    fn words(&self) -> String {
        let (tag, within) = (self.since.unwrap_or(QUESTION), self.timeout.as_millis());
        format!(
            "the record was not sent, because the cluster has not answered since record {tag}, which got no answer within {within} ms. Try again"
        )
    }
}

/// The number of records of a batch, and the batch or the reason why it is too large. An error ends the input.
type Input = Result<(u32, Result<Batch, String>), InputError>;

/// The next thing to do.
enum NextAction {
    Input(Input),
    InputEnded,
    Results,
}

/// Waits for a record, if `records` are wanted, or for results, which are put into `results`.
fn next_of(
    records: Option<&Receiver<Input>>,
    queue: &mut RequestQueue<Reply>,
    results: &mut Vec<Completed<Reply>>,
) -> NextAction {
    let next = tidelog_io::wait_on_this_thread(None, |cx| {
        match records.map(Receiver::try_recv) {
            Some(Ok(record)) => return Poll::Ready(NextAction::Input(record)),
            Some(Err(TryRecvError::Disconnected)) => return Poll::Ready(NextAction::InputEnded),
            Some(Err(TryRecvError::Empty)) | None => {}
        }
        let idle = records.is_some() && queue.in_flight() == 0;
        if idle { Poll::Pending } else { queue.poll(cx, results).map(|()| NextAction::Results) }
    });
    next.expect("a wait without a bound ends with a value")
}

/// Reads the next `size` records, or the last ones. A batch that the input breaks off is not returned.
fn next_batch(input: &mut Records<impl std::io::BufRead>, size: u32) -> Option<Input> {
    let (mut records, mut count, mut bytes, mut too_large) = (Vec::new(), 0, 0, None);
    while count < size {
        match input.next() {
            Ok(Some(record)) if size == 1 => return Some(Ok((1, Ok(record.into())))),
            Ok(Some(record)) => {
                bytes += framed_bytes(record.len());
                records.extend((bytes <= PAYLOAD_BYTES_MAX).then_some(record));
            }
            Ok(None) => break,
            Err(error @ InputError::TooLarge { .. }) => too_large = too_large.or(Some(error.to_string())),
            Err(error) => return Some(Err(error)),
        }
        count += 1;
    }
    let over = || {
        format!("the batch has {bytes} bytes, over the limit of {PAYLOAD_BYTES_MAX}; use a smaller --batch")
    };
    let too_large = too_large.or_else(|| (bytes > PAYLOAD_BYTES_MAX).then(over));
    (count > 0).then(|| Ok((count, too_large.map_or_else(|| Ok(Batch::from_iter(records)), Err))))
}

/// Reads batches on a separate thread, at most [`AHEAD`] ahead, and wakes this thread for each. The channel closes
/// after the last batch, or after an error that ends the input.
fn read_ahead(input: Box<dyn Read + Send>, framing: Framing, size: u32) -> Receiver<Input> {
    let (sender, records) = bounded(AHEAD);
    let waker = tidelog_io::on_this_thread(|cx| cx.waker().clone());
    std::thread::spawn(move || {
        let mut input = Records::new(BufReader::with_capacity(1 << 20, input), framing);
        while let Some(batch) = next_batch(&mut input, size) {
            let last = batch.is_err();
            if sender.send(batch).is_err() || last {
                break;
            }
            waker.wake_by_ref();
        }
        drop(sender);
        waker.wake();
    });
    records
}

/// The outcomes known so far, which are printed if the command is interrupted.
#[derive(Debug, Default)]
struct KnownOutcomes {
    /// The first record whose outcome has not been reported.
    next: AtomicU64,
    acked: AtomicU64,
    unknown: AtomicU64,
    refused: AtomicU64,
}

impl KnownOutcomes {
    fn words(&self) -> String {
        let [next, acked, unknown, refused] =
            [&self.next, &self.acked, &self.unknown, &self.refused].map(|n| n.load(Ordering::Relaxed));
        format!(
            "{acked} acknowledged, {unknown} unknown, {refused} refused; from record {next} on, any record that was sent may or may not be in the log"
        )
    }
}

/// Prints outcomes in the order of the records, each as soon as it and all before it are known.
struct OutcomePrinter {
    out: Printer,
    output: Output,
    found: NamedPartition,
    /// The sequence number of the first waiting batch.
    next: u64,
    /// The batches that are not printed yet: the number of their records, and their outcome.
    waiting: VecDeque<(u32, Option<AppendLine>)>,
    acked: u64,
    unknown: u64,
    refused: u64,
    shown: Monotonic,
    terminal: bool,
    failures: Failures,
    known: Arc<KnownOutcomes>,
}

impl OutcomePrinter {
    fn new(output: Output, found: NamedPartition, first: u64) -> OutcomePrinter {
        OutcomePrinter {
            out: Printer::new(),
            output,
            found,
            next: first,
            waiting: VecDeque::new(),
            acked: 0,
            unknown: 0,
            refused: 0,
            shown: clock::now(),
            terminal: std::io::stderr().is_terminal(),
            failures: Failures::default(),
            known: Arc::new(KnownOutcomes { next: AtomicU64::new(first), ..KnownOutcomes::default() }),
        }
    }

    /// Adds the next batch, which has `records` records.
    fn expect(&mut self, records: u32) {
        self.waiting.push_back((records, None));
    }

    fn done(&mut self, sequence: u64, line: AppendLine) -> std::io::Result<()> {
        let (log, partition) = (self.found.log.clone(), self.found.number);
        self.waiting[(sequence - self.next) as usize].1 =
            Some(AppendLine { sequence, log, partition, ..line });
        let mut printed = false;
        while let Some((records, Some(mut line))) = self.waiting.pop_front_if(|(_, line)| line.is_some()) {
            self.next += 1;
            *match line.outcome {
                "acked" => &mut self.acked,
                "unknown" => &mut self.unknown,
                _ => &mut self.refused,
            } += u64::from(records);
            let known = &*self.known;
            for (told, now) in [
                (&known.acked, self.acked),
                (&known.unknown, self.unknown),
                (&known.refused, self.refused),
                (&known.next, self.next),
            ] {
                told.store(now, Ordering::Relaxed);
            }
            match (self.output, &line.error) {
                (Output::Json, _) => {
                    // The state machine's result is that of the last record.
                    let mut result = line.result.take();
                    for left in (0..records).rev() {
                        line.result = result.take_if(|_| left == 0);
                        self.out.object(&line)?;
                        line.offset = line.offset.map(|offset| offset + 1);
                    }
                }
                (Output::Text, error) => {
                    let noun = if records == 1 { "record" } else { "batch" };
                    let why = error.as_ref().map(|error| format!("{}: {error}", line.outcome));
                    let lines = self.failures.next(why.map(|why| (format!("{noun} {}", line.sequence), why)));
                    lines.iter().try_for_each(|line| self.out.line(line))?;
                }
            }
            printed = true;
        }
        // Flush when caught up, so that a reader sees each outcome at once and a bulk load is not slowed.
        if printed && self.waiting.iter().all(|(_, line)| line.is_none()) { self.out.flush() } else { Ok(()) }
    }

    fn progress(&mut self) {
        if self.terminal && clock::now().since(self.shown) >= Duration::from_secs(1) {
            self.shown = clock::now();
            // A terminal that is gone is no reason to stop.
            let _ = write!(
                std::io::stderr(),
                "\r{} acknowledged, {} unknown, {} refused",
                self.acked,
                self.unknown,
                self.refused
            );
        }
    }

    fn end(mut self) -> Result<Exit, Failure> {
        if self.terminal {
            let _ = writeln!(std::io::stderr());
        }
        if self.output == Output::Text {
            self.failures.next(None).iter().try_for_each(|line| self.out.line(line))?;
            let records = count(self.acked + self.unknown + self.refused, "record");
            self.out.line(format!(
                "{records} to {}: {} acknowledged, {} unknown, {} refused",
                self.found, self.acked, self.unknown, self.refused
            ))?;
        }
        self.out.flush()?;
        Ok(if self.unknown + self.refused == 0 { Exit::Done } else { Exit::Failed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Offsets, Position};

    #[test]
    fn a_batch_is_never_sent_in_part() {
        let batches = |input: &[u8], framing| {
            let mut input = Records::new(input, framing);
            let sizes =
                |(count, batch): (u32, Result<Batch, String>)| (count, batch.ok().map(|batch| batch.len()));
            std::iter::from_fn(|| next_batch(&mut input, 2))
                .map(|batch| batch.ok().map(sizes))
                .collect::<Vec<_>>()
        };
        assert_eq!(batches(b"a\nb\nc\n", Framing::Lines), [Some((2, Some(2))), Some((1, Some(1)))]);
        assert_eq!(batches(b"\x01\0\0\0a\x05\0\0\0b", Framing::Length), [None]);
        for long in [PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MAX + 1] {
            let input = [&b"a\n"[..], &vec![b'x'; long], b"\nc\n"].concat();
            assert_eq!(batches(&input, Framing::Lines), [Some((2, None)), Some((1, Some(1)))]);
        }
    }

    #[test]
    fn a_line_has_the_result_if_there_is_one() {
        let line = |result: Option<&'static str>| {
            let position = Position::new(Index(7), Generation(2));
            let reply = Ok(Reply::Appended {
                offsets: Offsets::new(Offset(5), 1),
                position,
                result: result.map(Into::into).ok_or(tidelog::NoResult::NoStateMachine),
            });
            serde_json::to_string(&AppendLine::of(&reply)).unwrap()
        };
        let plain = r#"{"sequence":0,"outcome":"acked","log":"default","partition":0,"offset":5,"generation":2,"index":7}"#;
        assert_eq!(line(None), plain);
        assert_eq!(line(Some("old")), plain.replace('}', r#","result":"b2xk"}"#));
        assert_eq!(line(Some("")), plain.replace('}', r#","result":""}"#));
    }
}
