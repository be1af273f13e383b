//! `tidelog node`: drains a running node, or adopts the data directory of a stopped one.

use super::ClusterArgs;
use super::member::forecast::{self, DryRunArgs};
use super::member::orders::Watch;
use super::member::{Cluster, Refused};
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;
use tidelog::internal::adoption::{Adoption, adopt};
use tidelog::internal::directory::describe_place;
use tidelog::internal::request::Reply;
use tidelog_io::{BackEnd, IoOptions, LockError, open_back_end};
use tidelog_metadata::Command as CoreCommand;
use tidelog_net::ClientRequest;
use tidelog_types::NodeId;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog node drain 2 --cluster 127.0.0.1:7101
  tidelog node adopt data/n1";
const ADOPT_EXAMPLES: &str = "Examples:
  tidelog node adopt data/n1 --dry-run
  tidelog node adopt data/n1
  tidelog node adopt data/n1 --output json

A node refuses to start on a data directory that was copied, because two nodes with one identity could lose acknowledged \
records. This command declares that the directory was moved: the original is gone for good, and the copy was made after the \
node had stopped. The node must be stopped now, too.\n\n\
Do not adopt an older copy: it lacks records that the node has confirmed since, and acknowledged records may be lost. \
The partitions of the node begin a new era at its next start: all leases end, and watches must read their keys again. \
Take a new backup afterwards.\n\n\
Exit code 1 if the directory does not belong to a node, or is in use.";

const DRAIN_EXAMPLES: &str = "Examples:
  tidelog node drain 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog node drain 2 --dry-run --cluster 127.0.0.1:7101
  tidelog node drain 2 --keep-replicas --cluster 127.0.0.1:7101

The node transfers the leadership of every partition that another voter can lead, and its replicas move to other nodes as far as there are enough.
So does its vote in the consistent core. `tidelog node undrain` ends this. With --keep-replicas, for a short maintenance, the node only stops leading; a restart ends that,
too. Exit code 1 if the node still leads something after --timeout, or holds something that another node could take. It stays \
drained then, and goes on. The last node that is not drained cannot be drained.";
const UNDRAIN_EXAMPLES: &str = "Example:
  tidelog node undrain 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

The node gets leaderships back when no partition has changed its leader for `replication.balance_after`.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Move everything off a node: leaderships at once, replicas as far as other nodes can take them
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain(DrainArgs),
    /// Let a drained node lead and hold partitions again
    #[command(after_help = UNDRAIN_EXAMPLES)]
    Undrain(UndrainArgs),
    /// Declare that a data directory was moved here, so that the node starts on it
    #[command(after_help = ADOPT_EXAMPLES)]
    Adopt(AdoptArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    node: UndrainArgs,
    /// Keep the replicas: the node only stops leading, until it is restarted
    #[arg(long, conflicts_with = "dry_run")]
    keep_replicas: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct UndrainArgs {
    /// The node
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How long to wait for the node: for its answer, and with `drain` until it leads nothing
    #[arg(long, value_name = "D", default_value = "30s", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    plan: DryRunArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Drained {
    node: u64,
    drained: bool,
    /// The number of partitions that the node leads.
    leads: u64,
    /// The number of its replicas that other nodes can take. `None` with `--keep-replicas`.
    #[serde(skip_serializing_if = "Option::is_none")]
    holds: Option<u64>,
    /// The number of its replicas that no other node can take.
    #[serde(skip_serializing_if = "Option::is_none")]
    keeps: Option<u64>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct AdoptArgs {
    /// The data directory, as `data_dir` in section [node] of the configuration names it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Also let an excluded (barred) node vote and confirm again. Use it only if the directory has every record that
    /// the node ever confirmed
    #[arg(long)]
    lift_bar: bool,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Line {
    directory: String,
    node: u64,
    cluster_name: String,
    /// Whether the directory is where it was written, so that there is nothing to adopt.
    in_place: bool,
    adopted: bool,
    /// Whether an excluded directory, or an older WAL, takes part again.
    lifted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    written_at: Option<String>,
    found_at: String,
    /// The reason why the node is excluded, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "barred")]
    excluded: Option<String>,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let args = match command {
        Command::Adopt(args) => args,
        Command::Drain(args) => return drain(&args.node, true, args.keep_replicas),
        Command::Undrain(args) => return drain(&args, false, false),
    };
    let dir = args.dir.as_path();
    // Check this first, because taking the lock would create the directory.
    if !dir.join("identity").exists() {
        return Err(Failure::failed(format!(
            "{} has no file `identity`, so it is not the data directory of a node. Use the path in [node] data_dir",
            dir.display()
        )));
    }
    let _lock = tidelog_io::lock_directory(dir).map_err(|error| {
        Failure::failed(match error {
            LockError::Io(error) => error.to_string(),
            LockError::Held { holder, .. } => {
                let holder = holder.map_or(String::new(), |pid| format!(" (pid {pid})"));
                format!("{} is in use by another process{holder}: stop the node first", dir.display())
            }
        })
    })?;
    let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).map_err(Failure::failed)?;
    let adoption = adopt(&mut *io, dir, !args.dry_run, args.lift_bar).map_err(Failure::failed)?;
    let line = line_of(dir.display().to_string(), &adoption);
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => out.object(&line)?,
        Output::Text => out.line(describe(&line))?,
    }
    out.flush()?;
    Ok(Exit::Done)
}

/// Drains a node and waits until it leads and holds nothing that others can take, or undrains it. A node that restarts
/// meanwhile is drained again.
fn drain(args: &UndrainArgs, drained: bool, keep_replicas: bool) -> Result<Exit, Failure> {
    let cluster = Cluster::connect(&args.cluster)?;
    if args.plan.dry_run {
        cluster.expect_member(args.node)?;
        return forecast::show(
            &cluster,
            &args.output,
            CoreCommand::Drain { node: NodeId(args.node), drained },
            None,
        );
    }
    let (watch, node) = (Watch::new(&cluster, args.timeout), args.node);
    let nodes = watch.nodes()?;
    let replication = nodes.iter().map(|node| node.replication).max().unwrap_or(0) as usize;
    let moves = !keep_replicas;
    let others = match moves {
        true => watch.until(|| watch.others(node))?.map(|others| others.len()),
        false => Some(nodes.iter().filter(|other| other.node.get() != node && !other.drained).count()),
    };
    let others = others.ok_or_else(|| Failure::failed(format!("node {node} is no member of the cluster")))?;
    if drained && others == 0 {
        return Err(Failure::failed(format!(
            "node {node} is not drained: no other node could take over its partitions"
        ))
        .advise("see `tidelog status` for nodes that are down or drained"));
    }
    if moves {
        watch.until(|| watch.order(&CoreCommand::Drain { node: NodeId(node), drained }))?;
    }
    let mut last = None;
    let watched = watch.until(|| {
        let leads = match watch.ask(ClientRequest::drain(NodeId(node), drained)) {
            Ok(Reply::Drained { leads }) => leads,
            Ok(_) => return Err(Refused::mismatched()),
            // A node that is down leads nothing.
            Err(_) if moves => 0,
            Err(error) => return Err(Refused::Later(error.to_string())),
        };
        let held = if moves && drained { Some(watch.progress(node)?.holds) } else { None };
        // A replica stays if its partition has more replicas than there are other nodes.
        let keeps = match held {
            Some(1..) => {
                Some(watch.replicas_wanted(node)?.iter().filter(|wanted| **wanted > others).count() as u64)
            }
            none => none,
        };
        let holds = held.zip(keeps).map(|(held, keeps)| held.saturating_sub(keeps));
        last = Some(Drained { node, drained, leads, holds, keeps });
        Err(Refused::Later(match holds {
            _ if !drained => return Ok(()),
            Some(holds @ 1..) => format!("node {node} still holds {}", count(holds, "replica")),
            _ if leads > 0 => format!("node {node} still leads {}", count(leads, "partition")),
            _ if moves && others >= replication.clamp(3, 5) && watch.votes(node)? => {
                format!("node {node} still has a vote in the consistent core")
            }
            _ => return Ok(()),
        }))
    });
    let mut out = Printer::new();
    match (args.output.output, last) {
        (Output::Json, Some(last)) => out.object(&last)?,
        (Output::Text, Some(_)) if watched.is_ok() && !drained => {
            out.line(format!("node {node} may lead again"))?
        }
        (Output::Text, Some(Drained { keeps, .. })) if watched.is_ok() => {
            let keeps = keeps.filter(|keeps| *keeps > 0).map(|keeps| count(keeps, "replica"));
            let keeps =
                keeps.map(|keeps| format!(". It keeps {keeps}, because no other node could hold them"));
            out.line(format!("node {node} is drained and leads no partition{}", keeps.unwrap_or_default()))?;
        }
        _ => {}
    }
    out.flush()?;
    watched.map(|()| Exit::Done)
}

fn line_of(directory: String, adoption: &Adoption) -> Line {
    let Adoption { identity, written, found, in_place, adopted, lifted } = adoption;
    Line {
        directory,
        node: identity.node.get(),
        cluster_name: identity.cluster_name.clone(),
        in_place: *in_place,
        adopted: *adopted,
        lifted: *lifted,
        written_at: written.map(describe_place),
        found_at: describe_place(*found),
        excluded: identity.excluded.map(|excluded| excluded.to_string()),
    }
}

fn describe(line: &Line) -> String {
    let Line { directory, node, cluster_name, found_at, .. } = line;
    let whose = format!("{directory} of node {node}, cluster {cluster_name:?}");
    let written = line.written_at.as_deref().unwrap_or("a place that it does not name");
    let what = match (line.in_place, line.adopted) {
        (true, _) if line.lifted => format!("{whose}: the directory was not moved"),
        (true, _) => {
            format!("{whose}: the directory was not moved ({found_at}), so there is nothing to adopt")
        }
        (false, true) => {
            format!("{whose}: adopted. Its identity was written at {written}, and now belongs to this place")
        }
        (false, false) => {
            format!(
                "{whose}: would be adopted. Its identity was written at {written}, and is at {found_at} now"
            )
        }
    };
    match &line.excluded {
        _ if line.lifted => format!(
            "{what}. The node starts with the WAL that is there, and votes and confirms records again: what this WAL lacks may be lost"
        ),
        Some(excluded) => format!("{what}. The node still does not vote or confirm records: {excluded}"),
        None => what,
    }
}
