//! `tidelog top`: rates, latencies, lag and disks by node and shard, the busiest logs, and the load from clients.

mod clients;
mod sample;
#[cfg(feature = "top")]
mod screen;
mod tables;

use super::ClusterArgs;
use crate::clock;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag;
use crate::node_survey;
use crate::output::{Output, OutputArgs, Printer};
use sample::{Sample, Sampler};
use std::io::IsTerminal;
use std::time::Duration;
use tables::View;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog top --cluster 127.0.0.1:7101
  tidelog top --count 1 --output json --cluster 127.0.0.1:7101

Press s to show or hide the shards (a node's worker threads), the arrow keys to scroll, tab to move the next table up, \
and q to quit. Without a terminal, or with --count, the samples are printed one after another.

`leads` is the number of partitions that a node leads. `p50` and `p99` are append latencies, and `sync p99` is the \
latency of durable disk writes; all three are upper bounds that may be up to 50% too high. `busy` is the utilization \
of the busiest shard, and `lag` is the number of entries that the node has not yet acknowledged to its leaders.

Further tables show the requests of native, Kafka and embedded clients, and the Kafka brokers, APIs and consumer \
groups. `to compact` is the size of the records that are not yet compacted. `stalled` is the time for which a group \
has made no progress in a partition with a lag.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time between samples, at least 2s
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = interval)]
    interval: Duration,
    /// Print this many samples, and exit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Show a row for each shard
    #[arg(long)]
    shards: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Parses the value of `--interval`.
fn interval(text: &str) -> Result<Duration, String> {
    let valid_interval = Some(flag::duration(text)?).filter(|time| time.as_secs() >= 2);
    valid_interval
        .ok_or_else(|| "a shard reports about once a second, so the interval must be 2s or more".into())
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let query_nodes =
        move || node_survey::query_members(&client, &args.cluster.cluster, node_survey::SHORT_TIMEOUT);
    let mut sampler = Sampler::default();
    let first_reports = query_nodes()?;
    node_survey::require_response(&first_reports)?;
    // The first sample is the baseline for the rates and has none itself, so only the interactive screen shows it.
    #[cfg_attr(not(feature = "top"), expect(unused_variables))]
    let first_sample = sampler.next(clock::now(), first_reports);
    // Sample on a separate thread, so that an unresponsive node does not delay keyboard input.
    let (sender, samples) = crossbeam_channel::bounded(0);
    std::thread::spawn(move || {
        let mut ticks = crossbeam_channel::tick(args.interval).into_iter();
        ticks.try_for_each(|_| {
            sender.send(query_nodes().map(|reports| sampler.next(clock::now(), reports))).ok()
        })
    });
    let view = View { show_shards: args.shards };
    let output = args.output.output;
    if output == Output::Json || args.count.is_some() || !std::io::stdout().is_terminal() {
        return allow_closed_stdout(print(
            samples.iter().take(args.count.map_or(usize::MAX, |count| count as usize)),
            view,
            output,
        ));
    }
    cfg_select! {
        feature = "top" => screen::show(first_sample, &samples, view),
        _ => Err(Failure::failed("this build does not have the interactive screen")
            .advise("build it with `--features top`, or print samples with --count")),
    }
}

fn print(
    samples: impl Iterator<Item = Result<Sample, Failure>>,
    view: View,
    output: Output,
) -> Result<Exit, Failure> {
    let mut out = Printer::new();
    for sample in samples {
        match output {
            Output::Json => out.object(&sample?)?,
            Output::Text => view.print(&sample?, &mut out)?,
        }
        out.flush()?;
    }
    Ok(Exit::Success)
}
