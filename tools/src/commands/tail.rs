//! `tidelog tail`: prints committed records, and each new one when it is committed.

use super::member::LOOK;
use super::read::Line;
use super::{ClusterArgs, RecordArgs};
use crate::failure::{Exit, Failure, unless_left};
use crate::output::{Output, OutputArgs, Printer};
use crate::{flag, framing, interrupted, logging};
use serde::Serialize;
use std::task::Poll;
use std::time::Duration;
use tidelog::{From, RequestError, TailError, TailEvent};
use tidelog_bench::clock;
use tidelog_net::{Client, ClientError, Target};
use tidelog_types::{Index, NodeId, PartitionId, ReplicatedMs};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog tail --cluster 127.0.0.1:7101,127.0.0.1:7102 --output json
  tidelog tail --cluster 127.0.0.1:7101 --from 1h
  tidelog tail --cluster 127.0.0.1:7101 --from first --node 2 --framing length > copy

The command goes on until it is interrupted: through fail-over and restarts, without a gap and without printing a record \
twice. With --output json it also says when it has printed all that was acknowledged before it began, and when it was so slow that records were removed before \
it had read them.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(flatten)]
    pub(crate) records: RecordArgs,
    /// Where to begin: an index, `first`, `now`, a time ago (`10min`), or milliseconds since 1970 (`@1760000000000`)
    #[arg(long, value_name = "I|first|now|TIME", default_value = "now", value_parser = start)]
    pub(crate) from: From,
    /// Read from the node with this id
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) node: Option<u64>,
    /// Fail if no node answers for this time. While the tail waits for new records, it may take up to 20 s longer
    #[arg(long, value_name = "D", default_value = "60s", value_parser = flag::duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Parses the value of `--from`.
fn start(text: &str) -> Result<From, String> {
    match text {
        "first" => return Ok(From::First),
        "now" => return Ok(From::Now),
        _ => {}
    }
    if let Some(since_1970) = text.strip_prefix('@') {
        return since_1970
            .parse()
            .map(|ms| From::Time(ReplicatedMs(ms)))
            .map_err(|_| "a time is a number of milliseconds since 1970, for example @1760000000000".into());
    }
    if let Ok(index) = text.parse::<u64>() {
        return if index > 0 { Ok(From::Index(Index(index))) } else { Err("the first index is 1".into()) };
    }
    let ago = flag::duration(text).map_err(|_| {
        "expected an index, `first`, `now`, a time ago such as `10min`, or `@` and milliseconds since 1970"
            .to_string()
    })?;
    let at = clock::wall().saturating_sub(ago).as_millis();
    Ok(From::Time(ReplicatedMs(u64::try_from(at).unwrap_or(u64::MAX))))
}

#[derive(Serialize)]
struct CaughtUp {
    event: &'static str,
    high_water: u64,
}

#[derive(Serialize)]
struct Lagged {
    event: &'static str,
    first: u64,
}

#[derive(Serialize)]
struct Replaced {
    event: &'static str,
    next: u64,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    unless_left(follow(&args))
}

fn follow(args: &Args) -> Result<Exit, Failure> {
    let client = Client::connect(args.cluster.options()).map_err(Failure::failed)?;
    let target = args.node.map_or(Target::Leader, |node| Target::Node(NodeId(node)));
    let mut tail = client.tail(PartitionId(args.records.partition), args.from, target).within(args.timeout);
    interrupted::on_reader_gone(|| Exit::Done)?;
    let mut out = Printer::new();
    let json = args.output.output == Output::Json;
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
        match next {
            Ok(TailEvent::Record(record)) if json => out.object(&Line::of(&record))?,
            Ok(TailEvent::Record(record)) => {
                framing::write(out.writer(), args.records.framing, &record.payload)?;
            }
            Ok(TailEvent::CaughtUp { high_water }) if json => {
                out.object(&CaughtUp { event: "caught_up", high_water: high_water.get() })?;
            }
            Ok(_) => {}
            Err(TailError::Lagged { first }) if json => {
                out.object(&Lagged { event: "lagged", first: first.get() })?;
            }
            Err(TailError::Lagged { first }) => {
                logging::say(&format!(
                    "warning: the log begins at index {first} now: records before it were removed before this command had read them"
                ));
            }
            Err(TailError::Replaced { next }) if json => {
                out.object(&Replaced { event: "replaced", next: next.get() })?;
            }
            Err(error @ TailError::Replaced { .. }) => logging::say(&format!("warning: {error}")),
            Err(error) => {
                // A node that is being replaced has no replica for a while.
                let passes = has_begun
                    && matches!(
                        error,
                        TailError::Failed(ClientError::Refused(RequestError::NoSuchPartition(_)))
                    );
                let now = clock::now();
                let (since, _) =
                    lacking.filter(|(_, last)| now.since(*last) < 10 * LOOK).unwrap_or((now, now));
                lacking = Some((since, now));
                if !passes || now.since(since) >= args.timeout {
                    out.flush()?;
                    return Err(Failure::failed(format!(
                        "partition {} from index {}: {error}",
                        args.records.partition,
                        tail.position()
                    )));
                }
                std::thread::park_timeout(LOOK);
                continue;
            }
        }
        (has_begun, lacking) = (true, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_begins_where_the_words_say() {
        assert_eq!(start("first"), Ok(From::First));
        assert_eq!(start("now"), Ok(From::Now));
        assert_eq!(start("17"), Ok(From::Index(Index(17))));
        assert_eq!(start("@1760000000000"), Ok(From::Time(ReplicatedMs(1_760_000_000_000))));
        assert!(matches!(start("10min"), Ok(From::Time(ReplicatedMs(1..)))));
        for wrong in ["0", "later", "@noon", "-3"] {
            assert!(start(wrong).is_err(), "{wrong}");
        }
    }
}
