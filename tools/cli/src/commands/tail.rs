//! `tidelog tail`: prints committed records, and then each new record as it is committed.

use super::lookup::NamedPartition;
use super::member::POLL_INTERVAL;
use super::outage_watch::OutageWatch;
use super::quorum_watch::QuorumWatch;
use super::read::{InPartition, PrintArgs, StartArgs};
use super::read_selection::{PARTITION_HELP, ReadSelection};
use super::{ClusterArgs, RecordArgs};
use crate::clock;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::Printer;
use crate::{flag, logging, signals};
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::Serialize;
use std::io::IsTerminal;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog::reads::{Start, Tail, TailError, TailEvent};
use tidelog::{ConsistencyLevel, Error, RequestError};
use tidelog_net::reads::Target;
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Monotonic, NodeId, Offset};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog tail default --cluster 127.0.0.1:7101
  tidelog tail default --from 1h --timestamps --cluster 127.0.0.1:7101
  tidelog tail default --print-keys --cluster 127.0.0.1:7101
  tidelog tail default --partition 0 --from first --output json --cluster 127.0.0.1:7101

The command follows all partitions of LOG, including those that are added later, unless --partition or \
--routing-key chooses one. Records keep their order only within a partition. Without LOG, it follows the log \
`default`.

Without --from or --last, the command prints only new records. It fails if --from is past the end of the partition.

It runs until it is interrupted or the log is sealed (permanently closed for appends). It continues across failovers \
and node restarts, without skipping or repeating a record.

With --output json, it also prints events: `caught_up` when it has printed every record that was acknowledged before \
it started, `lagged` if records were deleted before it could read them, `replaced` if a disaster recovery has \
replaced records, and `sealed` at the end of a sealed log.";

/// The memory that the buffered pages of all partitions share.
const BUFFER_BYTES: u32 = 64 << 20;
/// The smallest buffer that a partition's tail gets, however many partitions there are.
const TAIL_BUFFER_BYTES_MIN: u32 = 4 << 10;

#[derive(Debug, clap::Args)]
#[command(mut_arg("partition", |partition| partition.help(PARTITION_HELP)))]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    #[command(flatten)]
    pub(crate) start: StartArgs,
    /// Read from the node with this id instead of the leader
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Advanced")]
    pub(crate) node: Option<u64>,
    /// Fail if no node responds for this long. While waiting for new records, detecting that can take up to 20 s longer
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    print: PrintArgs,
}

/// A line of the JSON output that is not a record.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event {
    /// Every record that was acknowledged before the command began has been printed.
    CaughtUp { end: Offset },
    /// The partition is permanently closed for appends, so no record follows.
    Sealed { end: Offset },
    /// Records were removed before they were read. The log now begins at `first`.
    Lagged { first: Offset },
    /// A disaster recovery has replaced records that may already have been printed. The tail continues at `next`.
    Replaced { next: Offset },
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    allow_closed_stdout(follow(&args))
}

fn follow(args: &Args) -> Result<Exit, Failure> {
    // Each partition has one request in flight. Lookups of the log and read-ahead need some more.
    let options = args.cluster.options()?.in_flight_max(2 * PARTITIONS_MAX as usize);
    let client = args.cluster.connect_with(options)?.with_timeout(args.timeout);
    let cluster = client.cluster();
    let mut selection = ReadSelection::find(&args.records.partition, &cluster, args.timeout)?;
    selection.check_single_partition_flag(args.start.single_partition_flag())?;
    let target = args.node.map_or(Target::Leader, |node| Target::Node(NodeId(node)));
    let handle_of = |named: &NamedPartition| named.partition.at(target.clone()).within(args.timeout);
    let is_whole_log = selection.is_whole_log();
    let start_tail = |named: &NamedPartition, from: Start| {
        let tail_count = named.partition_count.filter(|_| is_whole_log).unwrap_or(1);
        let buffer_bytes = (BUFFER_BYTES / tail_count).max(TAIL_BUFFER_BYTES_MIN);
        let tail = handle_of(named).tail(from).within(args.timeout).buffer_bytes(buffer_bytes);
        PartitionTail { named: named.clone(), tail, expects_replica: false, missing_replica: None }
    };
    let starts =
        args.start.resolve(selection.partitions(), handle_of, ConsistencyLevel::Linearizable, Start::End)?;
    // Only the tails that have a response are polled, so idle partitions cost nothing here.
    let mut running = FuturesUnordered::from_iter(
        selection.partitions().iter().zip(starts).map(|(named, from)| start_tail(named, from).next()),
    );
    // The tails that are retried at `check_at`, which is also when added partitions are discovered.
    let mut paused = Vec::new();
    let mut check_at = clock::now();
    signals::on_stdout_closed(|| Exit::Success)?;
    let mut out = Printer::new();
    let mut outage_watch = OutageWatch::new(&client);
    let mut quorum_watch = QuorumWatch::new(&client, selection.partitions()[0].clone());
    if args.start.is_default() && std::io::stderr().is_terminal() {
        logging::eprint_line("waiting for new records; add --from first to print the old ones too");
    }
    loop {
        let all_have_ended = running.is_empty() && paused.is_empty();
        if all_have_ended {
            out.flush()?;
            // The log may have gained partitions just before it was sealed.
            selection.refresh(&cluster, args.timeout)?;
        }
        if all_have_ended || clock::now() >= check_at {
            let added = selection.discover_partitions()?.iter().map(|named| PartitionTail {
                expects_replica: true,
                ..start_tail(named, args.start.for_added_partition())
            });
            running.extend(paused.drain(..).chain(added).map(PartitionTail::next));
            if running.is_empty() {
                return Ok(Exit::Success);
            }
            check_at = clock::now().after(POLL_INTERVAL);
        }
        let mut poll = |cx: &mut Context<'_>| match running.poll_next_unpin(cx) {
            Poll::Ready(Some(next)) => Poll::Ready(next),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        };
        // Flush only before waiting, so that a reader sees each record promptly but a long log is not slowed down.
        let next = match tidelog_io::with_thread_context(&mut poll) {
            Poll::Ready(next) => Some(next),
            Poll::Pending => {
                out.flush()?;
                let next = outage_watch.wait_timeout(POLL_INTERVAL, poll);
                if next.is_none() {
                    quorum_watch.check();
                }
                next
            }
        };
        let Some((mut tail, Some(item))) = next else { continue };
        match print_item(args, &mut out, &selection, &tail.named, item)? {
            None => {
                (tail.expects_replica, tail.missing_replica) = (true, None);
                running.push(tail.next());
            }
            Some(error) => {
                out.flush()?;
                tail.check_retryable(&error, args.timeout)?;
                paused.push(tail);
            }
        }
    }
}

/// Prints a record, an event or a warning. Returns the error instead if the item is a failed request.
fn print_item(
    args: &Args,
    out: &mut Printer,
    selection: &ReadSelection,
    named: &NamedPartition,
    item: Result<TailEvent, TailError>,
) -> std::io::Result<Option<TailError>> {
    let is_json = args.print.is_json();
    let event = |line| InPartition { partition: named.number, line };
    match item {
        Ok(TailEvent::Record(record)) => {
            args.print.print_record(out, args.records.framing, selection, named.number, &record)?
        }
        Ok(TailEvent::CaughtUp { end }) if is_json => out.object(&event(Event::CaughtUp { end }))?,
        Ok(TailEvent::Sealed { end }) if is_json => out.object(&event(Event::Sealed { end }))?,
        Ok(_) => {}
        Err(TailError::Lagged { first }) if is_json => out.object(&event(Event::Lagged { first }))?,
        Err(TailError::Lagged { first }) => logging::eprint_line(&format!(
            "warning: records were deleted before this command could read them: {named} now starts at offset {first}"
        )),
        Err(TailError::Diverged { next }) if is_json => out.object(&event(Event::Replaced { next }))?,
        Err(error @ TailError::Diverged { .. }) => {
            logging::eprint_line(&format!("warning: {named}: {error}"))
        }
        Err(error) => return Ok(Some(error)),
    }
    Ok(None)
}

/// The tail of one partition.
struct PartitionTail {
    named: NamedPartition,
    tail: Tail,
    /// Whether a missing replica is likely to appear, because the partition has responded before or was just added.
    expects_replica: bool,
    /// The first and the latest time at which the node was found to have no replica.
    missing_replica: Option<(Monotonic, Monotonic)>,
}

impl PartitionTail {
    /// Waits for the next item, which is `None` if the tail has ended.
    async fn next(mut self) -> (PartitionTail, Option<Result<TailEvent, TailError>>) {
        let item = Tail::next(&mut self.tail).await;
        (self, item)
    }

    /// Fails unless the error is transient and has lasted for less than `timeout`.
    fn check_retryable(&mut self, error: &TailError, timeout: Duration) -> Result<(), Failure> {
        // A node that is being replaced has no replica for a while.
        let is_transient = self.expects_replica
            && matches!(error, TailError::Failed(Error::Rejected(RequestError::NoSuchPartition(_))));
        let now = clock::now();
        // After ten poll intervals without this error, assume a new outage and restart the timeout.
        let (missing_since, _) = self
            .missing_replica
            .filter(|(_, last_missing_at)| now.since(*last_missing_at) < 10 * POLL_INTERVAL)
            .unwrap_or((now, now));
        self.missing_replica = Some((missing_since, now));
        if is_transient && now.since(missing_since) < timeout {
            return Ok(());
        }
        let from = self.tail.position().map(|at| format!(" from offset {}", at.offset));
        Err(Failure::failed(format!("{}{}: {error}", self.named, from.unwrap_or_default())))
    }
}
