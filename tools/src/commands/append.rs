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

/// Largest sequence that records may begin with: no input is so long that those behind it reach the end.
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
    /// Records sent before the first of them is answered, at most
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
    /// Append only if the log ends at this index, or at this index and generation. Further records follow the first
    /// one directly, and none is sent once one was not appended.
    /// The entry that opens a new --session may lie in between
    #[arg(long, value_name = "INDEX[@GENERATION]", value_parser = expected)]
    pub(crate) expect: Option<Expect>,
    /// Append only if the log has no higher token of this resource: the name of one that `tidelog lease grant` gave, or a
    /// number of your own
    #[arg(long, value_name = "RESOURCE:TOKEN", value_parser = fence)]
    pub(crate) fence: Option<Fenced>,
    /// Time for one record, retries included. Its outcome is unknown after that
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
    /// With the number of the resource, which the consistent core knows.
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

/// Most records read ahead of those on their way.
const AHEAD: usize = 16;

/// The line of one record.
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
    /// What the partition's state machine returned for the record, in base64; absent if that is not known, or
    /// if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// Refused because of --expect: the last entry of the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    end_index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_generation: Option<u64>,
    /// Refused because of --fence: the highest token in the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    newest_token: Option<u64>,
}

impl Line {
    fn refused(sequence: u64, partition: u64, error: String) -> Line {
        Line { error: Some(error), ..Line::of(sequence, partition) }
    }

    /// Of a record that has to follow the record `before`, which was refused.
    fn behind(sequence: u64, partition: u64, before: u64) -> Line {
        let error =
            format!("the record was not appended, because record {before} was not appended before it");
        Line::refused(sequence, partition, error)
    }

    /// Of a record that is not in the log, as long as nothing else is known.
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
            // It was appended by an earlier run of this session. Its place is not remembered.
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

/// A session's key from its name: 128 bits, so that two names do not meet.
pub(crate) fn session_key(name: &str) -> SessionKey {
    let half = |tag: u8| u128::from(tidelog_cluster::key_hash(&[&[tag], name.as_bytes()].concat()));
    SessionKey(half(1) << 64 | half(2))
}

/// Opens the session named `name` within this time, or finds it: its id, and the entry that opened it.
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

/// Whether the entry that opened a session follows the end that the first record is to follow.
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
        // The log has grown since. Records that are in it already are found whatever they expect.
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
    // One more for the question of `Silence`.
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
    // The record after which none is sent: those behind it would not follow it.
    let mut stopped = None;
    let in_flight = if args.expect.is_some() { 1 } else { args.in_flight as usize };
    // Read on a thread of its own: an input that comes slowly holds up neither what was
    // read before nor its outcomes.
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
            // It is refused by itself: those behind it go on.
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

/// The tag of a [`Silence`]'s question; records' begin at 1.
const QUESTION: u64 = 0;
/// How long a question may take; the next one follows it.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long records are held while the cluster does not answer.
const HOLD: Duration = Duration::from_secs(5);

/// A cluster that does not answer. When a record has had its whole time, and nothing was heard since it was
/// sent, those behind it are held: each would take as long. Meanwhile the leader is asked for something that
/// changes nothing, again and again, and when it answers, records are sent again. An election takes less than
/// [`HOLD`]; after that the records are refused unsent.
struct Silence {
    partition: PartitionId,
    timeout: Duration,
    /// When the oldest record was sent since something was heard last.
    waits: Option<clock::Moment>,
    /// The record that found it out, while it lasts, and when it did.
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
        // Of results that were taken together, the question's may not have been looked at yet.
        queue.in_flight().saturating_sub(usize::from(self.asking))
    }

    /// A record is sent.
    fn sends(&mut self) {
        self.waits.get_or_insert_with(clock::now);
    }

    /// Asks for one record, where it is of use: as long as there is more to append.
    fn ask(&mut self, queue: &mut RequestQueue, more: bool) {
        if more && self.since.is_some() && !self.asking {
            let read = ClientRequest::read(self.partition, ..=Index(1), Level::Linearizable);
            self.asking = queue.request(QUESTION, read.within(QUESTION_TIMEOUT)).is_ok();
        }
    }

    /// A request ended. `more`: others are on their way.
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

    /// Why a record is not sent.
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

/// Reads records on a thread of its own, at most [`AHEAD`] ahead, and wakes this thread for each. The channel
/// ends behind the last record, or behind an error that no record can be read after.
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

/// The outcomes known so far, for whoever interrupts the command.
#[derive(Debug, Default)]
struct Known {
    /// The record behind the last one whose outcome is known, with those of all before it.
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
        // Whoever follows the lines sees an outcome when it is known; a bulk load is not slowed by it.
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
            let (records, partition) = (count(self.next - self.first, "record"), self.partition);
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
