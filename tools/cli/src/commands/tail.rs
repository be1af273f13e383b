//! `tidelog tail`: prints committed records, and then each new record as it is committed.

use super::member::POLL_INTERVAL;
use super::outage_watch::OutageWatch;
use super::read::{PrintArgs, StartArgs};
use super::{ClusterArgs, RecordArgs};
use crate::clock;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::Printer;
use crate::{flag, logging, signals};
use serde::Serialize;
use std::task::Poll;
use std::time::Duration;
use tidelog::reads::{Start, TailError, TailEvent};
use tidelog::{ConsistencyLevel, Error, RequestError};
use tidelog_net::reads::Target;
use tidelog_types::{NodeId, Offset};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog tail --cluster 127.0.0.1:7101,127.0.0.1:7102 --output json
  tidelog tail --cluster 127.0.0.1:7101 --log default --from 1h --timestamps
  tidelog tail --cluster 127.0.0.1:7101 --from first --node 2 --framing length > copy

The command goes on until it is interrupted or the log is sealed: through fail-over and restarts, without a gap and without printing a record \
twice. With --output json it also says when it has printed all that was acknowledged before it began, and when it was so slow that records were removed before \
it had read them. Without --from or --last it prints only new records. It fails if --from lies beyond the end of the log.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    #[command(flatten)]
    pub(crate) start: StartArgs,
    /// Read from the node with this id
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Advanced")]
    pub(crate) node: Option<u64>,
    /// Fail if no node responds for this long. While the tail waits for new records, it may take up to 20 s longer
    #[arg(long, value_name = "D", default_value = "60s", value_parser = flag::duration)]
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
    let client = args.cluster.connect()?.with_timeout(args.timeout);
    let target = args.node.map_or(Target::Leader, |node| Target::Node(NodeId(node)));
    let named_partition = args.records.partition.find(&client.cluster(), args.timeout)?;
    let partition = named_partition.partition.at(target).within(args.timeout);
    let from = args
        .start
        .resolve(&partition, ConsistencyLevel::Linearizable)
        .map_err(|error| Failure::failed(format!("{named_partition}: {error}")))?;
    let mut tail = partition.tail(from.unwrap_or(Start::End)).within(args.timeout);
    signals::on_stdout_closed(|| Exit::Success)?;
    let mut out = Printer::new();
    let mut outage_watch = OutageWatch::new(&client);
    let is_json = args.print.is_json();
    // `has_responded` is set after the first response. `missing_replica` holds the first and the latest time at which
    // the node was found to have no replica.
    let (mut has_responded, mut missing_replica) = (false, None);
    loop {
        // Flush only before waiting, so that a reader sees each record promptly but a long log is not slowed down.
        let poll_result = tidelog_io::with_thread_context(|cx| tail.poll_next(cx));
        let next = match poll_result {
            Poll::Ready(next) => next,
            Poll::Pending => {
                out.flush()?;
                outage_watch.wait(|cx| tail.poll_next(cx))
            }
        };
        let Some(next) = next else {
            out.flush()?;
            return Ok(Exit::Success);
        };
        match next {
            Ok(TailEvent::Record(record)) => {
                args.print.print_record(&mut out, args.records.framing, &record)?
            }
            Ok(TailEvent::CaughtUp { end }) if is_json => out.object(&Event::CaughtUp { end })?,
            Ok(TailEvent::Sealed { end }) if is_json => out.object(&Event::Sealed { end })?,
            Ok(_) => {}
            Err(TailError::Lagged { first }) if is_json => out.object(&Event::Lagged { first })?,
            Err(TailError::Lagged { first }) => {
                logging::eprint_line(&format!(
                    "warning: the log begins at offset {first} now: records before it were removed before this command had read them"
                ));
            }
            Err(TailError::Diverged { next }) if is_json => out.object(&Event::Replaced { next })?,
            Err(error @ TailError::Diverged { .. }) => logging::eprint_line(&format!("warning: {error}")),
            Err(error) => {
                // A node that is being replaced has no replica for a while.
                let is_transient = has_responded
                    && matches!(error, TailError::Failed(Error::Rejected(RequestError::NoSuchPartition(_))));
                let now = clock::now();
                // After ten poll intervals without this error, assume a new outage and restart the timeout.
                let (missing_since, _) = missing_replica
                    .filter(|(_, last_missing_at)| now.since(*last_missing_at) < 10 * POLL_INTERVAL)
                    .unwrap_or((now, now));
                missing_replica = Some((missing_since, now));
                if !is_transient || now.since(missing_since) >= args.timeout {
                    out.flush()?;
                    let from = tail.position().map(|at| format!(" from offset {}", at.offset));
                    return Err(Failure::failed(format!(
                        "{named_partition}{}: {error}",
                        from.unwrap_or_default()
                    )));
                }
                std::thread::park_timeout(POLL_INTERVAL);
                continue;
            }
        }
        (has_responded, missing_replica) = (true, None);
    }
}
