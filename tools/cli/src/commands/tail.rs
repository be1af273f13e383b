//! `tidelog tail`: prints committed records, and each new one when it is committed.

use super::member::LOOK;
use super::read::{PrintArgs, StartArgs};
use super::{ClusterArgs, RecordArgs};
use crate::clock;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::Printer;
use crate::{flag, interrupted, logging};
use serde::Serialize;
use std::task::Poll;
use std::time::Duration;
use tidelog::reads::{Start, TailError, TailEvent};
use tidelog::{Error, Level, RequestError};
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
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) node: Option<u64>,
    /// Fail if no node answers for this time. While the tail waits for new records, it may take up to 20 s longer
    #[arg(long, value_name = "D", default_value = "60s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    print: PrintArgs,
}

/// A line of the JSON output that is no record.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event {
    CaughtUp { end: Offset },
    Sealed { end: Offset },
    Lagged { first: Offset },
    Replaced { next: Offset },
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    allow_closed_stdout(follow(&args))
}

fn follow(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?.with_timeout(args.timeout);
    let target = args.node.map_or(Target::Leader, |node| Target::Node(NodeId(node)));
    let found = args.records.partition.find(&client.cluster(), args.timeout)?;
    let partition = found.partition.at(target).within(args.timeout);
    let from = args
        .start
        .resolve(&partition, Level::Linearizable)
        .map_err(|e| Failure::failed(format!("{found}: {e}")))?;
    let mut tail = partition.tail(from.unwrap_or(Start::End)).within(args.timeout);
    interrupted::on_reader_gone(|| Exit::Done)?;
    let mut out = Printer::new();
    let json = args.print.is_json();
    // `has_begun` is set after the first answer. `lacking` has the first and the latest time at which the node had no
    // replica.
    let (mut has_begun, mut lacking) = (false, None);
    loop {
        // Flush only before a wait, so that a reader sees each record at once and a long log is not slowed.
        let ready = tidelog_io::on_this_thread(|cx| tail.poll_next(cx));
        let next = match ready {
            Poll::Ready(next) => next,
            Poll::Pending => {
                out.flush()?;
                let next = tidelog_io::wait_on_this_thread(None, |cx| tail.poll_next(cx));
                next.expect("a wait without a bound ends with a value")
            }
        };
        let Some(next) = next else {
            out.flush()?;
            return Ok(Exit::Done);
        };
        match next {
            Ok(TailEvent::Record(record)) => args.print.record(&mut out, args.records.framing, &record)?,
            Ok(TailEvent::CaughtUp { end }) if json => out.object(&Event::CaughtUp { end })?,
            Ok(TailEvent::Sealed { end }) if json => out.object(&Event::Sealed { end })?,
            Ok(_) => {}
            Err(TailError::Lagged { first }) if json => out.object(&Event::Lagged { first })?,
            Err(TailError::Lagged { first }) => {
                logging::say(&format!(
                    "warning: the log begins at offset {first} now: records before it were removed before this command had read them"
                ));
            }
            Err(TailError::Diverged { next }) if json => out.object(&Event::Replaced { next })?,
            Err(error @ TailError::Diverged { .. }) => logging::say(&format!("warning: {error}")),
            Err(error) => {
                // A node that is being replaced has no replica for a while.
                let passes = has_begun
                    && matches!(error, TailError::Failed(Error::Refused(RequestError::NoSuchPartition(_))));
                let now = clock::now();
                let (since, _) =
                    lacking.filter(|(_, last)| now.since(*last) < 10 * LOOK).unwrap_or((now, now));
                lacking = Some((since, now));
                if !passes || now.since(since) >= args.timeout {
                    out.flush()?;
                    let from = tail.position().map(|at| format!(" from offset {}", at.offset));
                    return Err(Failure::failed(format!("{found}{}: {error}", from.unwrap_or_default())));
                }
                std::thread::park_timeout(LOOK);
                continue;
            }
        }
        (has_begun, lacking) = (true, None);
    }
}
