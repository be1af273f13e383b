//! `tidelog append`: appends records and prints the outcome of each.

use super::{ClusterArgs, Framing, RecordArgs};
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::framing::{InputError, Records};
use crate::interrupted;
use crate::logging;
use crate::output::{Output, OutputArgs, Printer, count};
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
use tidelog::Level;
use tidelog::internal::request::{Reply, RequestError};
use tidelog_bench::clock;
use tidelog_net::{Client, ClientError, ClientRequest, Completed, RequestQueue};
use tidelog_types::{
    AppendOptions, Expect, Fence, Generation, Index, PartitionId, Position, RecordHeader, ResourceId,
    Sequence, SessionId, SessionKey, SessionRef,
};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog append --cluster 127.0.0.1:7101,127.0.0.1:7102 --input events.log --output json
  echo hello | tidelog append --cluster 127.0.0.1:7101
  tidelog append --cluster 127.0.0.1:7101 --input events.log --session import-7 --first-sequence 1
  echo decided | tidelog append --cluster 127.0.0.1:7101 --expect 17@2 --fence 7:3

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
    /// Maximum number of records in flight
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
    /// Append only if the log ends at this index, or at this index and generation. Each further record must directly
    /// follow the previous one, and the first failure stops the rest. The entry that opens a new --session may lie in
    /// between
    #[arg(long, value_name = "INDEX[@GENERATION]", value_parser = expected)]
    pub(crate) expect: Option<Expect>,
    /// Append only if the log has no higher fencing token for this resource. The resource is a name from
    /// `tidelog lease grant`, or a number of your own
    #[arg(long, value_name = "RESOURCE:TOKEN", value_parser = fence)]
    pub(crate) fence: Option<Fenced>,
    /// Time-out for one record, including retries. After it the record's outcome is unknown
    #[arg(long, value_name = "D", default_value = "5s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

fn expected(text: &str) -> Result<Expect, String> {
    let (index, generation) = text.split_once('@').map_or((text, None), |(index, g)| (index, Some(g)));
    let wrong =
        || "write INDEX or INDEX@GENERATION, such as 17 or 17@2; 0 stands for an empty log".to_owned();
    let number = |text: &str| text.parse::<u64>().map_err(|_| wrong());
    let generation = generation.map(number).transpose()?.map(Generation);
    Ok(Expect { index: Index(number(index)?), generation })
}

/// A resource by its name or number, and a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fenced {
    resource: String,
    token: u64,
}

fn fence(text: &str) -> Result<Fenced, String> {
    let parts = text.rsplit_once(':').and_then(|(resource, token)| {
        let token = token.parse().ok().filter(|token| *token > 0)?;
        (!resource.is_empty() && resource.parse() != Ok(0u128))
            .then(|| Fenced { resource: resource.into(), token })
    });
    parts.ok_or_else(|| {
        "write RESOURCE:TOKEN, such as printer:4711. The token is a number from 1 on, and so is a resource of your own".into()
    })
}

impl Fenced {
    /// Builds the fence, and looks up a named resource's number in the consistent core.
    fn numbered(&self, client: &Client) -> Result<Fence, Failure> {
        let Fenced { resource, token } = self;
        let number = match resource.parse().ok().and_then(ResourceId::new) {
            Some(number) if !resource.starts_with('+') => number,
            _ => {
                let known =
                    client.consistent_core().resource(resource.as_str()).wait().map_err(Failure::failed)?;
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

/// The most records that are read ahead of those in flight.
const AHEAD: usize = 16;

/// The output line for one record.
#[derive(Serialize)]
struct Line {
    sequence: u64,
    outcome: &'static str,
    partition: u64,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The last entry of the log, if the record was refused because of --expect.
    #[serde(skip_serializing_if = "Option::is_none")]
    end_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_generation: Option<u64>,
    /// The highest fencing token in the log, if the record was refused because of --fence.
    #[serde(skip_serializing_if = "Option::is_none")]
    newest_token: Option<u64>,
}

impl Line {
    fn refused(sequence: u64, partition: u64, error: String) -> Line {
        Line { error: Some(error), ..Line::of(sequence, partition) }
    }

    /// Returns the line for a record that had to follow the refused record `before`.
    fn behind(sequence: u64, partition: u64, before: u64) -> Line {
        let error =
            format!("the record was not appended, because record {before} was not appended before it");
        Line::refused(sequence, partition, error)
    }

    /// Returns the default line, which says that the record was refused.
    fn of(sequence: u64, partition: u64) -> Line {
        Line {
            sequence,
            outcome: "refused",
            partition,
            generation: None,
            index: None,
            token: None,
            result: None,
            error: None,
            end_index: None,
            end_generation: None,
            newest_token: None,
        }
    }

    fn new(sequence: u64, partition: u64, result: &Result<Reply, ClientError>) -> Line {
        let line = Line::of(sequence, partition);
        match result {
            Ok(Reply::Appended { position, result }) => Line {
                outcome: "acked",
                generation: Some(position.generation.get()),
                index: Some(position.index.get()),
                result: result.as_deref().map(base64),
                ..line
            },
            Ok(_) => {
                Line { outcome: "unknown", error: Some("the node sent an answer that does not belong to an append: check that it runs the same version. The record may or may not be in the log".into()), ..line }
            }
            Err(e @ ClientError::Unknown { .. }) => {
                Line { outcome: "unknown", error: Some(e.to_string()), ..line }
            }
            // An earlier run of this session appended the record. Its position is no longer known.
            Err(ClientError::Refused(RequestError::SequenceTooOld)) => Line { outcome: "acked", ..line },
            Err(e) => {
                let mut line = Line { error: Some(e.to_string()), ..line };
                match e {
                    ClientError::Refused(RequestError::Mismatch { end }) => {
                        (line.end_index, line.end_generation) =
                            (Some(end.index.get()), Some(end.generation.get()));
                    }
                    ClientError::Refused(RequestError::TokenTooOld { newest }) => {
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
    let half = |tag: u8| u128::from(tidelog_cluster::key_hash(&[&[tag], name.as_bytes()].concat()));
    SessionKey(half(1) << 64 | half(2))
}

/// Opens or finds the session named `name`, within `time`. Returns its id and the entry that opened it.
pub(crate) fn open_session(
    client: &Client,
    partition: PartitionId,
    name: &str,
    time: Duration,
) -> Result<(SessionId, Position), Failure> {
    let request = ClientRequest::open_session(partition, session_key(name)).within(time);
    match client.request(request).wait() {
        Ok(Reply::SessionOpened { session, position }) => Ok((session, position)),
        Ok(_) => Err(Failure::failed(
            "the node sent an answer that does not belong to the opening of a session: check that it runs the same version",
        )),
        Err(e) => Err(Failure::failed(format!("cannot open the session {name:?}: {e}"))),
    }
}

/// Whether the entry that opened a session directly follows the expected end.
fn follows(
    client: &Client,
    partition: PartitionId,
    opened: Position,
    expected: Expect,
) -> Result<bool, Failure> {
    if expected.generation.is_none() {
        return Ok(true);
    }
    let read = ClientRequest::read(partition, opened.index..=opened.index, Level::Linearizable);
    match client.request(read).wait() {
        Ok(Reply::Records(records)) => {
            let header = records.records.first().and_then(|piece| RecordHeader::decode(piece).ok());
            let before = header.map(|header| Position::new(header.index.prev(), header.prev_generation));
            Ok(before.is_some_and(|before| expected.is(before)))
        }
        // The log has grown since. Records that it already has are recognised regardless of their expected end.
        Ok(_) | Err(ClientError::Refused(RequestError::Truncated { .. })) => Ok(false),
        Err(error) => Err(Failure::failed(error)),
    }
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let input: Box<dyn Read + Send> = match &args.input {
        Some(path) => Box::new(
            std::fs::File::open(path)
                .map_err(|e| Failure::usage(format!("cannot open {}: {e}", path.display())))?,
        ),
        None => Box::new(std::io::stdin()),
    };
    let partition = PartitionId(args.records.partition);
    // One extra slot is for the probe of `Silence`.
    let options = args.cluster.options().timeout(args.timeout).in_flight_max(args.in_flight as usize + 1);
    let client = Client::connect(options).map_err(Failure::failed)?;
    let session = match &args.session {
        Some(name) => Some(open_session(&client, partition, name, args.timeout)?),
        None => None,
    };
    let first = args.first_sequence.unwrap_or(1);
    let mut report = Report::new(args.output.output, args.records.partition, first);
    let known = report.known.clone();
    interrupted::on_interruption(move || {
        logging::say(&format!("error: interrupted: {}", known.words()));
        Exit::Failed
    })?;
    let mut queue = client.request_queue();
    let mut next = first;
    let mut failure = None;
    let mut silence = Silence::new(partition, args.timeout);
    let mut results = Vec::new();
    let mut options = AppendOptions::new();
    options.expected = args.expect;
    options.fence = args.fence.as_ref().map(|fence| fence.numbered(&client)).transpose()?;
    if let (Some((_, opened)), Some(expected)) = (session, args.expect)
        && opened.index.prev() == expected.index
        && follows(&client, partition, opened, expected)?
    {
        options.expected = Some(opened.into()); // the log ended there when this command opened the session
    }
    // The failed record after which no more are sent, because they could not follow it.
    let mut stopped = None;
    let in_flight = if args.expect.is_some() { 1 } else { args.in_flight as usize };
    // A separate thread reads the input, so that slow input delays neither earlier records nor their outcomes.
    let mut records = Some(read_ahead(input, args.records.framing));
    while records.is_some() || queue.in_flight() > 0 {
        silence.ask(&mut queue, records.is_some() && stopped.is_none());
        let wants = stopped.is_some() || !silence.holds() && silence.appends_in(&queue) < in_flight;
        match next_of(records.as_ref().filter(|_| wants), &mut queue, &mut results) {
            Next::Record(Ok(_)) if silence.since.is_some() => {
                report.done(next, Line::refused(next, args.records.partition, silence.words()))?;
                next += 1;
            }
            Next::Record(Ok(_)) if let Some(before) = stopped => {
                report.done(next, Line::behind(next, args.records.partition, before))?;
                next += 1;
            }
            Next::Record(Ok(record)) => {
                silence.sends();
                options.session =
                    session.map(|(session, _)| SessionRef { session, sequence: Sequence(next) });
                let request = ClientRequest::append_with(partition, options, record);
                if queue.request(next, request).is_err() {
                    return Err(Failure::failed(
                        "the client refused a request although fewer than --in-flight are under way: this is an error in tidelog",
                    ));
                }
                next += 1;
            }
            // Only this record is refused. Later ones are still sent, unless --expect is given.
            Next::Record(Err(error @ InputError::TooLarge { .. })) => {
                stopped = stopped.or(args.expect.map(|_| next));
                report.done(next, Line::refused(next, args.records.partition, error.to_string()))?;
                next += 1;
            }
            Next::Record(Err(error)) => failure = Some(Failure::failed(error)),
            Next::InputEnded => records = None,
            Next::Results => {
                for done in results.drain(..) {
                    silence.heard(done.tag, &done.outcome, silence.appends_in(&queue) > 0);
                    if done.tag == QUESTION {
                        continue;
                    }
                    if args.expect.is_some() {
                        match &done.outcome {
                            Ok(Reply::Appended { position, .. }) => {
                                options.expected = Some((*position).into())
                            }
                            _ => stopped = Some(done.tag),
                        }
                    }
                    let mut line = Line::new(done.tag, args.records.partition, &done.outcome);
                    match (&done.outcome, stopped) {
                        (Err(ClientError::Refused(RequestError::SequenceGap { .. })), Some(before))
                            if before < done.tag =>
                        {
                            line = Line::behind(done.tag, args.records.partition, before);
                        }
                        (_, None) if session.is_some() && line.newest_token.is_some() => {
                            stopped = Some(done.tag)
                        }
                        _ => {}
                    }
                    if let Ok(Reply::Appended { position, .. }) = &done.outcome {
                        line.token = client.token(partition, *position).map(|token| token.to_string());
                    }
                    report.done(done.tag, line)?;
                }
            }
        }
        report.progress();
    }
    let exit = report.end()?;
    match failure {
        Some(failure) => Err(failure),
        None => Ok(exit),
    }
}

/// The tag of a [`Silence`]'s probe. The tags of records begin at 1.
const QUESTION: u64 = 0;
/// The time-out of a probe, after which the next one is sent.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long records are held while the cluster does not answer.
const HOLD: Duration = Duration::from_secs(5);

/// Detects a cluster that does not answer. If a record times out and nothing was heard since it was sent, later records
/// are held, because each would take as long. Meanwhile the leader is probed with reads, and sending resumes when it
/// answers. An election takes less than [`HOLD`]; after that time the records are refused unsent.
struct Silence {
    partition: PartitionId,
    timeout: Duration,
    /// The start of the current wait for an answer.
    waits: Option<clock::Moment>,
    /// The record that revealed the current silence, and the time at which it did.
    since: Option<u64>,
    found_at: Option<clock::Moment>,
    asking: bool,
}

impl Silence {
    fn new(partition: PartitionId, timeout: Duration) -> Silence {
        Silence { partition, timeout, waits: None, since: None, found_at: None, asking: false }
    }

    /// Appends whose results have not been taken.
    fn appends_in(&self, queue: &RequestQueue) -> usize {
        // The probe's result may have been taken with a batch, but not handled yet.
        queue.in_flight().saturating_sub(usize::from(self.asking))
    }

    /// Notes that a record is being sent.
    fn sends(&mut self) {
        self.waits.get_or_insert_with(clock::now);
    }

    /// Sends a probe during a silence, as long as there is `more` to append.
    fn ask(&mut self, queue: &mut RequestQueue, more: bool) {
        if more && self.since.is_some() && !self.asking {
            let read = ClientRequest::read(self.partition, ..=Index(1), Level::Linearizable);
            self.asking = queue.request(QUESTION, read.within(QUESTION_TIMEOUT)).is_ok();
        }
    }

    /// Handles the result of a request. `more` says whether other appends are in flight.
    fn heard(&mut self, tag: u64, result: &Result<Reply, ClientError>, more: bool) {
        if tag == QUESTION {
            self.asking = false;
        }
        let silent = matches!(result, Err(ClientError::Unavailable { .. } | ClientError::Unknown { .. }));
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

/// The next thing to do.
enum Next {
    Record(Result<Vec<u8>, InputError>),
    InputEnded,
    Results,
}

/// Waits for a record, if `records` are wanted, or for results, which are put into `results`.
fn next_of(
    records: Option<&Receiver<Result<Vec<u8>, InputError>>>,
    queue: &mut RequestQueue,
    results: &mut Vec<Completed>,
) -> Next {
    let next = tidelog_io::wait_on_this_thread(None, |cx| {
        match records.map(Receiver::try_recv) {
            Some(Ok(record)) => return Poll::Ready(Next::Record(record)),
            Some(Err(TryRecvError::Disconnected)) => return Poll::Ready(Next::InputEnded),
            Some(Err(TryRecvError::Empty)) | None => {}
        }
        let idle = records.is_some() && queue.in_flight() == 0;
        if idle { Poll::Pending } else { queue.poll(cx, results).map(|()| Next::Results) }
    });
    next.expect("a wait without a bound ends with a value")
}

/// Reads records on a separate thread, at most [`AHEAD`] ahead, and wakes this thread for each. The channel closes
/// after the last record, or after an error that ends the input.
fn read_ahead(input: Box<dyn Read + Send>, framing: Framing) -> Receiver<Result<Vec<u8>, InputError>> {
    let (sender, records) = bounded(AHEAD);
    let waker = tidelog_io::on_this_thread(|cx| cx.waker().clone());
    std::thread::spawn(move || {
        let mut input = Records::new(BufReader::with_capacity(1 << 20, input), framing);
        while let Some(record) = input.next().transpose() {
            let last = matches!(record, Err(InputError::Io(_) | InputError::Cut { .. }));
            if sender.send(record).is_err() || last {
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
struct Known {
    /// The first record whose outcome has not been reported.
    next: AtomicU64,
    acked: AtomicU64,
    unknown: AtomicU64,
    refused: AtomicU64,
}

impl Known {
    fn words(&self) -> String {
        let [next, acked, unknown, refused] =
            [&self.next, &self.acked, &self.unknown, &self.refused].map(|n| n.load(Ordering::Relaxed));
        format!(
            "{acked} acknowledged, {unknown} unknown, {refused} refused; from record {next} on, any record that was sent may or may not be in the log"
        )
    }
}

/// Prints outcomes in the order of the records, each as soon as it and all before it are known.
struct Report {
    out: Printer,
    output: Output,
    partition: u64,
    first: u64,
    next: u64,
    waiting: VecDeque<Option<Line>>,
    acked: u64,
    unknown: u64,
    refused: u64,
    shown: clock::Moment,
    terminal: bool,
    known: Arc<Known>,
}

impl Report {
    fn new(output: Output, partition: u64, first: u64) -> Report {
        Report {
            out: Printer::new(),
            output,
            partition,
            first,
            next: first,
            waiting: VecDeque::new(),
            acked: 0,
            unknown: 0,
            refused: 0,
            shown: clock::now(),
            terminal: std::io::stderr().is_terminal(),
            known: Arc::new(Known { next: AtomicU64::new(first), ..Known::default() }),
        }
    }

    fn done(&mut self, sequence: u64, line: Line) -> std::io::Result<()> {
        let at = (sequence - self.next) as usize;
        while self.waiting.len() <= at {
            self.waiting.push_back(None);
        }
        self.waiting[at] = Some(line);
        let mut printed = false;
        while let Some(Some(_)) = self.waiting.front() {
            let Some(line) = self.waiting.pop_front().flatten() else { break };
            self.next += 1;
            match line.outcome {
                "acked" => self.acked += 1,
                "unknown" => self.unknown += 1,
                _ => self.refused += 1,
            }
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
                (Output::Json, _) => self.out.object(&line)?,
                (Output::Text, Some(error)) => {
                    self.out.line(format!("record {}: {}: {error}", line.sequence, line.outcome))?;
                }
                (Output::Text, None) => {}
            }
            printed = true;
        }
        // Flush when caught up, so that a reader sees each outcome at once and a bulk load is not slowed.
        if printed && self.waiting.is_empty() { self.out.flush() } else { Ok(()) }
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
            let (records, partition) = (count(self.next - self.first, "record"), PartitionId(self.partition));
            self.out.line(format!(
                "{} to partition {partition}: {} acknowledged, {} unknown, {} refused",
                records, self.acked, self.unknown, self.refused
            ))?;
        }
        self.out.flush()?;
        Ok(if self.unknown + self.refused == 0 { Exit::Done } else { Exit::Failed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    #[test]
    fn a_line_has_the_result_if_there_is_one() {
        let line = |result: Option<&'static str>| {
            let position = Position::new(Index(7), Generation(2));
            let reply = Ok(Reply::Appended { position, result: result.map(Into::into) });
            serde_json::to_string(&Line::new(1, 0, &reply)).unwrap()
        };
        let plain = r#"{"sequence":1,"outcome":"acked","partition":0,"generation":2,"index":7}"#;
        assert_eq!(line(None), plain);
        assert_eq!(line(Some("old")), plain.replace('}', r#","result":"b2xk"}"#));
        assert_eq!(line(Some("")), plain.replace('}', r#","result":""}"#));
    }
}
