//! `tidelog read`: prints committed records.

use super::lookup::NamedPartition;
use super::read_selection::{PARTITION_HELP, ReadSelection};
use super::{ClusterArgs, RecordArgs};
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag;
use crate::framing::{self, Framing};
use crate::output::{Output, OutputArgs, Printer, escaped, iso_time};
use base64::Engine as _;
use serde::Serialize;
use std::collections::VecDeque;
use std::io::Write;
use std::time::Duration;
use tidelog::positions::ReadToken;
use tidelog::reads::{Page, Start};
use tidelog::{ConsistencyLevel, Error, Partition, Record, RequestError};
use tidelog_net::client::internal::{PageFetcher, PageRead};
use tidelog_net::reads::Target;
use tidelog_types::{NodeId, Offset};

pub(crate) const READ_EXAMPLES: &str = "Examples:
  tidelog read default --cluster 127.0.0.1:7101
  tidelog read default --last 10 --timestamps --cluster 127.0.0.1:7101
  tidelog read default --print-keys --print-headers --cluster 127.0.0.1:7101
  tidelog read default --key district-7 --cluster 127.0.0.1:7101
  tidelog read default --from 2026-03-01T12:00:00Z --cluster 127.0.0.1:7101
  tidelog read default --partition 0 --from 0 --to 200 --output json --cluster 127.0.0.1:7101
  tidelog read default --partition 0 --node 2 --framing length --cluster 127.0.0.1:7101 > copy

The command prints all partitions of LOG, one after the other, unless --partition or --routing-key chooses one. \
Offsets count within a partition, so they need that choice. Without LOG, it reads the log `default`.

Without --from or --last, it starts at the oldest retained record. It exits after the last committed record. To \
wait for new records, use `tidelog tail`.

On a terminal, bytes that are not printable text are escaped; a file or a pipe gets the raw bytes. With --output \
json, payloads, keys and the values of headers are encoded in base64.";

/// The maximum number of bytes requested per page.
const PAGE_BYTES_MAX: u32 = 2 << 20;
/// The maximum number of partitions with a request in flight. It bounds the memory for pages that wait to be printed.
const CONCURRENT_PARTITIONS_MAX: usize = 32;

/// The consistency level of a read, as given on the command line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum ConsistencyArg {
    /// Includes every record that was acknowledged before the read began
    Linearizable,
    /// Like linearizable, but the leader skips the quorum round trip while it holds its leader lease (see
    /// replication.lease_reads)
    Lease,
    /// Read your own writes: includes the record identified by --token, and all records before it
    Session,
    /// Includes the records that the node knows to be committed, which may lag the leader without limit unless you pass
    /// --max-staleness
    Stale,
    /// Like stale, but with no limit on the lag
    Local,
}

/// Selects the first record of a read or a tail.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Where to start:
    /// - first: the oldest retained record
    /// - now: the end
    /// - 17: an offset
    /// - 10min: a time ago
    /// - 2026-03-01T12:00:00Z or 2026-03-01: a time, or a date in UTC
    /// - @1760000000000: Unix time in milliseconds
    /// - 17@2: offset 17 in recovery epoch 2,
    ///   which increases when a recovery may have replaced records
    #[arg(long, value_name = "OFFSET|first|now|TIME", value_parser = flag::start, verbatim_doc_comment)]
    from: Option<Start>,
    /// Start N offsets before the end of each partition. A compacted log may have fewer records there
    #[arg(short = 'n', long, value_name = "N", conflicts_with = "from")]
    last: Option<u64>,
}

impl StartArgs {
    /// Whether no flag selects a start.
    pub(super) fn is_default(&self) -> bool {
        self.from.is_none() && self.last.is_none()
    }

    /// Describes the flag that has a meaning only within one partition, if there is one.
    pub(super) fn single_partition_flag(&self) -> Option<&'static str> {
        matches!(self.from, Some(Start::At(_))).then_some("an offset in --from")
    }

    /// Returns where to begin in a partition that is added while the command runs. All its records are new.
    pub(super) fn for_added_partition(&self) -> Start {
        self.from.filter(|from| matches!(from, Start::Time(_))).unwrap_or(Start::First)
    }

    /// Returns where to begin in each partition, which is `default` if no flag selects a start. `handle_of` returns the
    /// handle through which a partition is read.
    pub(super) fn resolve(
        &self,
        partitions: &[NamedPartition],
        handle_of: impl Fn(&NamedPartition) -> Partition,
        consistency: ConsistencyLevel,
        default: Start,
    ) -> Result<Vec<Start>, Failure> {
        let Some(record_count) = self.last else {
            return Ok(vec![self.from.unwrap_or(default); partitions.len()]);
        };
        let mut starts = Vec::new();
        for chunk in partitions.chunks(CONCURRENT_PARTITIONS_MAX) {
            // Read an empty range, only to learn the partition's start and end offsets.
            let pages = Vec::from_iter(
                chunk.iter().map(|partition| handle_of(partition).read_page(..Offset::ZERO, consistency)),
            );
            for (partition, page) in chunk.iter().zip(pages) {
                let bounds =
                    page.wait().map_err(|error| Failure::failed(format!("{partition}: {error}")))?.bounds;
                let first_offset = Offset(bounds.end.0.saturating_sub(record_count));
                starts.push(if first_offset > bounds.start { first_offset.into() } else { Start::First });
            }
        }
        Ok(starts)
    }
}

/// Controls how records are printed.
#[derive(Debug, clap::Args)]
pub(crate) struct PrintArgs {
    /// Prefix each line with the record's timestamp, its partition if all are read, and its offset
    #[arg(long, conflicts_with = "framing")]
    timestamps: bool,
    /// Print each record's key and a tab before its value. A missing key, and the value of a tombstone, are shown as
    /// null
    #[arg(long, conflicts_with = "framing")]
    print_keys: bool,
    /// Print each record's headers, as NAME=VALUE separated by commas, and a tab before its value
    #[arg(long, conflicts_with = "framing")]
    print_headers: bool,
    /// Print only the records that have this key
    #[arg(short, long, value_name = "KEY")]
    key: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

impl PrintArgs {
    pub(super) fn is_json(&self) -> bool {
        self.output.output == Output::Json
    }

    /// Prints a record of the partition with the number `partition`.
    pub(super) fn print_record(
        &self,
        out: &mut Printer,
        framing: Framing,
        selection: &ReadSelection,
        partition: u64,
        record: &Record,
    ) -> std::io::Result<()> {
        let key = record.kafka.as_ref().and_then(|kafka| kafka.key.as_deref());
        if self.key.as_ref().is_some_and(|requested| Some(requested.as_bytes()) != key) {
            Ok(())
        } else if self.is_json() {
            out.object(&InPartition { partition, line: RecordLine::of(record) })
        } else if self.timestamps {
            let partition = if selection.is_whole_log() { format!("{partition} ") } else { String::new() };
            let time = iso_time(record.timestamp.get());
            out.line(format_args!("{time} {partition}{} {}", record.offset, self.text_of(record)))
        } else if self.print_keys || self.print_headers || out.is_terminal() {
            out.line(self.text_of(record))
        } else {
            framing::write(out.writer(), framing, &record.payload)
        }
    }

    /// Renders the key, the headers and the value as one line, as far as the flags request them.
    fn text_of(&self, record: &Record) -> String {
        let kafka = record.kafka.as_deref();
        // Only the value may contain a tab, because it is the last column.
        let column =
            |bytes: Option<&[u8]>| bytes.map_or("null".into(), |bytes| escaped(bytes).replace('\t', r"\t"));
        let mut columns = Vec::new();
        if self.print_keys {
            columns.push(column(kafka.and_then(|kafka| kafka.key.as_deref())));
        }
        if self.print_headers {
            let headers = kafka.into_iter().flat_map(|kafka| kafka.headers());
            let headers = headers.map(|(name, value)| format!("{}={}", column(Some(name)), column(value)));
            columns.push(Vec::from_iter(headers).join(","));
        }
        let shows_tombstone = self.print_keys && kafka.is_some_and(|kafka| kafka.value.is_none());
        columns.push(if shows_tombstone { column(None) } else { escaped(&record.payload) });
        columns.join("\t")
    }
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("partition", |partition| partition.help(PARTITION_HELP)))]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    #[command(flatten)]
    pub(crate) start: StartArgs,
    /// Stop before this offset. Default: read all committed records
    #[arg(long, value_name = "OFFSET")]
    pub(crate) to: Option<u64>,
    /// Consistency level of the read. Followers can serve every level too. Default: linearizable, or with --node stale
    /// without a bound
    #[arg(value_enum, long = "consistency", value_name = "LEVEL", help_heading = "Advanced")]
    pub(crate) level: Option<ConsistencyArg>,
    /// Allow a stale read that misses only records acknowledged within this time. Implies --consistency stale
    #[arg(long, value_name = "DURATION", value_parser = flag::duration, conflicts_with = "token", help_heading = "Advanced")]
    pub(crate) max_staleness: Option<Duration>,
    /// Read position of an acknowledged record: the `token` that `tidelog append --output json` prints. Implies
    /// --consistency session
    #[arg(long, value_name = "TOKEN", help_heading = "Advanced")]
    pub(crate) token: Option<ReadToken>,
    /// Read from the node with this id instead of the leader
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Advanced")]
    pub(crate) node: Option<u64>,
    /// Timeout for each request, including retries. A request reads up to 2 MiB of records, and does not time out
    /// while they are arriving
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    print: PrintArgs,
}

/// A line of the JSON output, with the number of the partition that it concerns.
#[derive(Serialize)]
pub(super) struct InPartition<T> {
    pub(super) partition: u64,
    #[serde(flatten)]
    pub(super) line: T,
}

/// The JSON line for one record.
#[derive(Serialize)]
struct RecordLine {
    offset: u64,
    /// Increases when a disaster recovery may have replaced records, so it tells apart records with the same offset.
    recovery_epoch: u64,
    /// The Raft index of the entry that contains the record.
    index: u64,
    generation: u64,
    timestamp_ms: u64,
    payload: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka: Option<serde_json::Value>,
}

impl RecordLine {
    fn of(record: &Record) -> RecordLine {
        let base64 = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
        let kafka = record.kafka.as_ref().map(|kafka| {
            let headers = Vec::from_iter(
                kafka.headers().map(|(name, value)| (String::from_utf8_lossy(name), value.map(base64))),
            );
            let key = kafka.key.as_deref().map(base64);
            let is_tombstone = kafka.value.is_none();
            serde_json::json!({
                "key": key, "headers": headers, "timestamp_ms": kafka.timestamp_ms, "tombstone": is_tombstone
            })
        });
        RecordLine {
            offset: record.offset.get(),
            recovery_epoch: record.generation.recovery_epoch().get(),
            index: record.index.get(),
            generation: record.generation.get(),
            timestamp_ms: record.timestamp.get(),
            payload: base64(&record.payload),
            kafka,
        }
    }
}

/// The last line of a partition in the JSON output, which describes the partition at the time of the read.
#[derive(Serialize)]
struct EndLine {
    event: &'static str,
    /// The offset after the last committed record.
    end: u64,
    /// Whether the partition is permanently closed for appends.
    sealed: bool,
    high_water: u64,
    /// The read includes all records acknowledged longer ago than this. Absent if the node does not know.
    staleness_ms: Option<u64>,
}

/// The parameters of a read.
pub(crate) struct ReadParameters {
    pub(crate) from: Start,
    pub(crate) to: Option<Offset>,
    pub(crate) consistency: ConsistencyLevel,
    pub(crate) target: Target,
    /// The timeout for one page, including retries.
    pub(crate) timeout: Duration,
}

impl ReadParameters {
    /// Sends the request for the first page.
    fn start(&self, handle: &Partition) -> PageFetcher {
        let mut fetcher = PageFetcher::new(handle.at(self.target.clone()).within(self.timeout));
        fetcher.request(&PageRead::new(self.from, self.to, PAGE_BYTES_MAX, self.consistency));
        fetcher
    }
}

/// Reads page by page up to `to`, or up to the end offset in the first response, and passes each record to `on_record`.
/// Returns the first page without its records.
pub(crate) fn read_all(
    handle: &Partition,
    parameters: &ReadParameters,
    on_record: impl FnMut(Record) -> Result<(), Failure>,
) -> Result<Page, Failure> {
    finish_read(&format!("partition {}", handle.id()), parameters, parameters.start(handle), on_record)
}

/// Does the work of [`read_all`] after the first request has been sent. Errors call the partition `name`.
fn finish_read(
    name: &str,
    parameters: &ReadParameters,
    mut fetcher: PageFetcher,
    mut on_record: impl FnMut(Record) -> Result<(), Failure>,
) -> Result<Page, Failure> {
    let ReadParameters { mut from, mut to, .. } = *parameters;
    let mut first_page = None;
    loop {
        let read = PageRead::new(from, to, PAGE_BYTES_MAX, parameters.consistency);
        let response = tidelog_io::wait_on_this_thread(None, |cx| fetcher.poll(cx, &read));
        let mut page = match response.expect("a wait without a timeout always returns a value") {
            Ok(records) => Page::try_from(&*records).map_err(Failure::failed)?,
            Err(Error::Rejected(error @ RequestError::NotLeader { .. }))
                if let Target::Node(node) = parameters.target =>
            {
                return Err(Failure::failed(format!("node {node} cannot serve {name}: {error}")).advise(
                    "the node may have no replica: choose one from `tidelog partition list`, or omit --node to read \
                     from the leader",
                ));
            }
            Err(error) => {
                let at = if let Start::At(at) = from {
                    format!(" from offset {}", at.offset)
                } else {
                    String::new()
                };
                return Err(Failure::failed(format!("cannot read {name}{at}: {error}")));
            }
        };
        let records = std::mem::take(&mut page.records);
        let next = page.next;
        let no_progress = records.is_empty() && from == Start::At(next);
        // In the compacted part of a log, a page may begin before the requested time.
        let is_requested =
            |record: &Record| !matches!(parameters.from, Start::Time(time) if record.timestamp < time);
        records.into_iter().filter(is_requested).try_for_each(&mut on_record)?;
        // The end offset comes from the first page, because otherwise the read would never end on a growing log.
        // A compacted page resets the end offset, because compaction may have replaced records with newer ones past it.
        if page.is_compacted && parameters.to.is_none() {
            (to, first_page) = (None, None);
        }
        let page = first_page.take().unwrap_or(page);
        let end = to.map_or(page.bounds.end, |to| to.min(page.bounds.end));
        if next.offset >= end {
            return Ok(page);
        }
        if no_progress {
            return Err(Failure::failed(format!(
                "the node returned no records at offset {}, although records up to {end} are committed. Try again, or \
                 read from another node (--node)",
                next.offset
            )));
        }
        (from, to, first_page) = (next.into(), Some(end), Some(page));
    }
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    allow_closed_stdout(read(args))
}

/// Returns the consistency level that the flags request.
pub(crate) fn consistency_of(args: &Args) -> Result<ConsistencyLevel, Failure> {
    let stale = |max_staleness: Option<Duration>| {
        max_staleness.map_or(ConsistencyLevel::Local, ConsistencyLevel::Stale)
    };
    match (args.level, args.token, args.max_staleness) {
        (None | Some(ConsistencyArg::Session), Some(token), _) => Ok(ConsistencyLevel::Session(token)),
        (Some(ConsistencyArg::Session), None, _) => Err(Failure::usage(
            "--consistency session needs --token: the token that `tidelog append --output json` printed for a record",
        )),
        (Some(_), Some(_), _) => Err(Failure::usage("--token can only be used with --consistency session")),
        (None | Some(ConsistencyArg::Stale), None, Some(max_staleness)) => Ok(stale(Some(max_staleness))),
        (Some(_), None, Some(_)) => {
            Err(Failure::usage("--max-staleness can only be used with --consistency stale"))
        }
        (Some(ConsistencyArg::Stale | ConsistencyArg::Local), None, None) => Ok(ConsistencyLevel::Local),
        (Some(ConsistencyArg::Linearizable), None, None) => Ok(ConsistencyLevel::Linearizable),
        (Some(ConsistencyArg::Lease), None, None) => Ok(ConsistencyLevel::Lease),
        (None, None, None) if args.node.is_some() => Ok(ConsistencyLevel::Local),
        (None, None, None) => Ok(ConsistencyLevel::Linearizable),
    }
}

/// Converts to whole milliseconds, rounding up so that a staleness is never understated.
pub(crate) fn ceil_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn read(args: Args) -> Result<Exit, Failure> {
    let consistency = consistency_of(&args)?;
    if let (Some(Start::At(from)), Some(to)) = (args.start.from, args.to)
        && from.offset.0 > to
    {
        return Err(Failure::usage(format!("--from {} is after --to {to}", from.offset)));
    }
    let client = args.cluster.connect()?.with_timeout(args.timeout);
    let selection = ReadSelection::find(&args.records.partition, &client.cluster(), args.timeout)?;
    selection.check_single_partition_flag(
        args.start.single_partition_flag().or(args.to.map(|_| "--to")).or(args.token.map(|_| "--token")),
    )?;
    let target = args.node.map_or(Target::Leader, |node| Target::Node(NodeId(node)));
    let handle_of = |named: &NamedPartition| named.partition.at(target.clone()).within(args.timeout);
    let starts = args.start.resolve(selection.partitions(), handle_of, consistency, Start::First)?;
    // Advancing this iterator requests a partition's first page. It runs ahead of the output, so that a log with
    // thousands of partitions does not cost one round trip after the other.
    let mut reads = selection.partitions().iter().zip(starts).map(|(named, from)| {
        let to = args.to.map(Offset);
        let target = target.clone();
        let parameters = ReadParameters { from, to, consistency, target, timeout: args.timeout };
        (named, parameters.start(&named.partition), parameters)
    });
    let mut in_flight = VecDeque::from_iter(reads.by_ref().take(CONCURRENT_PARTITIONS_MAX));
    let mut out = Printer::new();
    while let Some((named, fetcher, parameters)) = in_flight.pop_front() {
        let print = |record| {
            Ok(args.print.print_record(&mut out, args.records.framing, &selection, named.number, &record)?)
        };
        let Page { bounds, high_water, staleness, .. } =
            finish_read(&named.to_string(), &parameters, fetcher, print)?;
        if args.print.is_json() {
            // A linearizable read includes everything that was acknowledged before it began, so its staleness is zero.
            let staleness = if consistency.is_linearizable() { Some(Duration::ZERO) } else { staleness };
            let line = EndLine {
                event: "end",
                end: bounds.end.get(),
                sealed: bounds.sealed,
                high_water: high_water.get(),
                staleness_ms: staleness.map(ceil_millis),
            };
            out.object(&InPartition { partition: named.number, line })?;
        }
        in_flight.extend(reads.next());
    }
    out.flush()?;
    std::io::stdout().flush()?;
    Ok(Exit::Success)
}
