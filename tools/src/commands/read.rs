//! `tidelog read`: prints committed records.

use super::{ClusterArgs, RecordArgs};
use crate::failure::{Exit, Failure, unless_left};
use crate::flag;
use crate::framing;
use crate::output::{Output, OutputArgs, Printer};
use base64::Engine as _;
use serde::Serialize;
use std::io::Write;
use std::time::Duration;
use tidelog::internal::request::{Level as EngineLevel, ReadToken, Record, Reply, RequestError, WaitPolicy};
use tidelog_net::{Client, ClientError, ClientRequest, Target};
use tidelog_types::{Index, NodeId, PartitionId};

pub(crate) const READ_EXAMPLES: &str = "Examples:
  tidelog read --cluster 127.0.0.1:7101 --partition 0 --from 1 --output json
  tidelog read --cluster 127.0.0.1:7101,127.0.0.1:7102 --node 2 --framing length > copy
  tidelog read --cluster 127.0.0.1:7101 --node 2 --max-staleness 200ms --output json";

/// Most bytes asked for at a time.
const PIECE_BYTES: u32 = 2 << 20;

/// How fresh a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Level {
    /// Includes every record that was acknowledged before the read began
    Linearizable,
    /// Like linearizable, but answered by the leader alone while it has a lease (see replication.lease_reads)
    Lease,
    /// Includes the record of --token, and everything before it
    Session,
    /// Includes what the node knows to be committed; may lag behind the leader by at most --max-staleness
    Stale,
    /// Like stale, but without a bound
    Local,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    /// Index of the first record. Default: the first that is kept
    #[arg(long, value_name = "I", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) from: Option<u64>,
    /// Index of the last record. Default: the last that is committed
    #[arg(long, value_name = "I", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) to: Option<u64>,
    /// Consistency of the read. Every node serves every level. Default: linearizable, or stale with --node
    #[arg(long, value_enum)]
    pub(crate) level: Option<Level>,
    /// The read includes every record that was acknowledged longer ago than this. For --level stale
    #[arg(long, value_name = "D", value_parser = flag::duration, conflicts_with = "token")]
    pub(crate) max_staleness: Option<Duration>,
    /// Token of an acknowledged record, as `tidelog append --output json` prints it. For --level session
    #[arg(long, value_name = "T")]
    pub(crate) token: Option<ReadToken>,
    /// Read from the node with this id
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) node: Option<u64>,
    /// Time for each request, which reads up to 2 MiB of records, retries included
    #[arg(long, value_name = "D", default_value = "10s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The line of one record.
#[derive(Serialize)]
pub(super) struct Line {
    index: u64,
    generation: u64,
    timestamp_ms: u64,
    payload: String,
}

impl Line {
    pub(super) fn of(record: &Record) -> Line {
        Line {
            index: record.index.get(),
            generation: record.generation.get(),
            timestamp_ms: record.timestamp.get(),
            payload: base64::engine::general_purpose::STANDARD.encode(&record.payload),
        }
    }
}

#[derive(Serialize)]
struct End {
    event: &'static str,
    high_water: u64,
    /// The read includes all records acknowledged longer ago than this. Absent if the node does not know.
    staleness_ms: Option<u64>,
}

/// The parameters of a read.
pub(crate) struct Reading {
    pub(crate) partition: PartitionId,
    /// The first index, or `None` for the first one that is kept.
    pub(crate) from: Option<Index>,
    pub(crate) to: Option<Index>,
    pub(crate) level: EngineLevel,
    pub(crate) target: Target,
    /// Time for one piece, retries included.
    pub(crate) timeout: Duration,
}

/// Reads piece by piece up to `to`, or to the high-water mark of the first answer, and gives each data record
/// to `each`. Returns that mark, and the staleness of the first answer.
pub(crate) fn read_all(
    client: &Client,
    reading: &Reading,
    mut each: impl FnMut(Record) -> Result<(), Failure>,
) -> Result<(Index, Option<Duration>), Failure> {
    let mut from = reading.from.unwrap_or(Index(1));
    let mut mark = None;
    let mut staleness = None;
    loop {
        let request = ClientRequest::new(tidelog::internal::request::Request::Read {
            partition: reading.partition,
            from,
            to: reading.to.into_iter().chain(mark).min(),
            bytes_max: PIECE_BYTES,
            level: reading.level,
            wait_policy: WaitPolicy::NONE,
        });
        let answer = client.request(request.at(reading.target.clone()).within(reading.timeout)).wait();
        let records = match answer {
            Ok(Reply::Records(records)) => records,
            Err(ClientError::Refused(RequestError::Truncated { first }))
                if reading.from.is_none() && mark.is_none() && first > from =>
            {
                from = first;
                continue;
            }
            Ok(_) => {
                return Err(Failure::failed(
                    "the node sent an answer that does not belong to a read: check that it runs the same version",
                ));
            }
            Err(ClientError::Refused(error @ RequestError::NotLeader { .. }))
                if let Target::Node(node) = reading.target =>
            {
                let partition = reading.partition;
                return Err(Failure::failed(format!("node {node} cannot answer for partition {partition}: {error}")).advise(
                    "it may have no replica: `tidelog member list` names the nodes that have one. Without --node the leader answers",
                ));
            }
            Err(e) => {
                return Err(Failure::failed(format!(
                    "partition {} from index {from}: {e}",
                    reading.partition
                )));
            }
        };
        if mark.is_none() {
            staleness = records.staleness;
        }
        let mark = *mark.get_or_insert(records.high_water);
        let last = reading.to.map_or(mark, |to| to.min(mark));
        let piece = tidelog::Read::try_from(&records).map_err(Failure::failed)?;
        let stuck = piece.next <= from;
        from = piece.next;
        for record in piece {
            each(record)?;
        }
        if from > last {
            return Ok((mark, staleness));
        }
        if stuck {
            return Err(Failure::failed(format!(
                "the node returned no record from index {from} on, although entries up to {mark} are committed. Try again, or read from another node (--node)"
            )));
        }
    }
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    unless_left(read(args))
}

/// The consistency that the flags ask for.
pub(crate) fn level_of(args: &Args) -> Result<EngineLevel, Failure> {
    let stale = |most: Option<Duration>| most.map_or(EngineLevel::Local, EngineLevel::Stale);
    match (args.level, args.token, args.max_staleness) {
        (None | Some(Level::Session), Some(token), _) => Ok(EngineLevel::Session(token)),
        (Some(Level::Session), None, _) => Err(Failure::usage(
            "--level session needs --token: the token that `tidelog append --output json` printed for a record",
        )),
        (Some(_), Some(_), _) => Err(Failure::usage("--token is for --level session")),
        (None | Some(Level::Stale), None, Some(most)) => Ok(stale(Some(most))),
        (Some(_), None, Some(_)) => Err(Failure::usage("--max-staleness is for --level stale")),
        (Some(Level::Stale | Level::Local), None, None) => Ok(EngineLevel::Local),
        (Some(Level::Linearizable), None, None) => Ok(EngineLevel::Linearizable),
        (Some(Level::Lease), None, None) => Ok(EngineLevel::Lease),
        (None, None, None) if args.node.is_some() => Ok(EngineLevel::Local),
        (None, None, None) => Ok(EngineLevel::Linearizable),
    }
}

/// Converts to whole milliseconds, rounding up so that a staleness is never understated.
pub(crate) fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn read(args: Args) -> Result<Exit, Failure> {
    let level = level_of(&args)?;
    if let (Some(from), Some(to)) = (args.from, args.to)
        && from > to
    {
        return Err(Failure::usage(format!("--from {from} is behind --to {to}")));
    }
    let client = Client::connect(args.cluster.options()).map_err(Failure::failed)?;
    let reading = Reading {
        partition: PartitionId(args.records.partition),
        from: args.from.map(Index),
        to: args.to.map(Index),
        level,
        target: args.node.map_or(Target::Leader, |n| Target::Node(NodeId(n))),
        timeout: args.timeout,
    };
    let mut out = Printer::new();
    let json = args.output.output == Output::Json;
    let (high_water, staleness) = read_all(&client, &reading, |record| {
        if json {
            out.object(&Line::of(&record))?;
        } else {
            framing::write(out.writer(), args.records.framing, &record.payload)?;
        }
        Ok(())
    })?;
    if json {
        // A linearizable read includes everything from before it began.
        let staleness = if level.is_linearizable() { Some(Duration::ZERO) } else { staleness };
        let staleness_ms = staleness.map(milliseconds);
        out.object(&End { event: "end", high_water: high_water.get(), staleness_ms })?;
    }
    out.flush()?;
    std::io::stdout().flush()?;
    Ok(Exit::Done)
}
