//! `tidelog node`: lists, adds, removes, replaces and drains nodes, announces a maintenance, or adopts the moved data
//! directory of a stopped node.
//!
//! A node does not start on a data directory that was copied, because two nodes with one identity could lose
//! acknowledged records. To *adopt* the directory is to declare that it was moved instead.

pub(super) mod list;
mod maintain;

use super::ClusterArgs;
use super::member::MembersClient;
use super::member::forecast::{self, DryRunArgs};
use super::member::requests::{self, AdminSession, to_failure};
use super::member::target::NodeOrHost;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::node_survey::ClusterName;
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;
use tidelog::internal::adoption::{Adoption, adopt};
use tidelog::internal::directory::describe_file_identity;
use tidelog_io::{BackEnd, IoOptions, LockError, open_back_end};
use tidelog_metadata::Command as CoreCommand;
use tidelog_net::client::admin::RemovalCheck;
use tidelog_types::{ClusterId, NodeId};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog node list --cluster 127.0.0.1:7101
  tidelog node drain 2 --cluster 127.0.0.1:7101
  tidelog node undrain 2 --cluster 127.0.0.1:7101

To grow the cluster, use `tidelog node add`. If a node has lost its disk or data directory, use \
`tidelog node replace`. To retire a node, use `tidelog node remove`. Before a long planned downtime, use \
`tidelog node maintain`.";
const ADD_EXAMPLES: &str = "Examples:
  tidelog config init n4.toml --id 4 --name dev --set node.listen=127.0.0.1:7104
  tidelog serve --config n4.toml --join 127.0.0.1:7101 &
  tidelog node add 4 --address 127.0.0.1:7104 --cluster 127.0.0.1:7101

First write a configuration for the new node, with an unused id and the cluster's name, and start it with \
`tidelog serve --join`. Then run this command with the node's address. The cluster moves a share of the replicas to \
the node in the background, which you can follow with `tidelog partition list`.

If a host runs one node per drive, `tidelog node add --host db4` adds all its waiting nodes, at the ports that \
`tidelog config init` has assigned to them.";
const REMOVE_EXAMPLES: &str = "Examples:
  tidelog node remove 4 --dry-run --cluster 127.0.0.1:7101
  tidelog node remove 4 --cluster 127.0.0.1:7101

Moves the node's replicas to other nodes, and then removes it from the cluster. The node may be down; otherwise, stop \
it only after the command has finished. The example needs a fourth node, as in `tidelog dev -n 4`.

The removal continues in the background if the command is interrupted. To cancel it, run `tidelog node undrain`.";
const REPLACE_EXAMPLES: &str = "Examples:
  tidelog node replace 3 --dry-run --cluster 127.0.0.1:7101
  tidelog node replace 3 --address 127.0.0.1:7103 --cluster 127.0.0.1:7101

Use this command when a node has lost its data directory, for example after a disk failure. First make sure that the \
old process is stopped. Start the node with its old id on an empty directory, for example with \
`tidelog serve --config n3.toml --join 127.0.0.1:7101`, and then run this command.

The node copies each of its partitions from the other replicas, and votes again when it has caught up. This continues \
in the background if the command is interrupted. The old directory is rejected if it ever comes back.

Replace one node at a time, because the others must form a quorum meanwhile. If a majority of the nodes is lost, see \
`tidelog recover --help`.";

const ADOPT_EXAMPLES: &str = "Examples:
  tidelog node adopt data/n1 --dry-run
  tidelog node adopt data/n1
  tidelog node adopt data/n1 --output json

A node does not start on a copied data directory, because two nodes with the same identity could lose acknowledged \
records. Use this command after moving a directory, for example to a new disk. It declares that the copy was made \
after the node had stopped, and that the original will never be used again. The node must be stopped.

Do not adopt an older copy: it is missing records that the node has acknowledged since, and these may be lost.

At the node's next start, its partitions begin a new recovery epoch: all leases end, and watchers must read their \
keys again. They also raise the alarm possible_loss, which `tidelog recover clear-alarm` clears. Take a new backup \
afterwards. After --lift-exclusion, retention is suspended until you run `tidelog log alter NAME --resume-retention`.

Exits with code 1 if the directory is not a node's data directory, or is in use.";

const DRAIN_EXAMPLES: &str = "Examples:
  tidelog node drain 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog node drain 2 --dry-run --cluster 127.0.0.1:7101
  tidelog node drain 2 --keep-replicas --cluster 127.0.0.1:7101

The node transfers the leadership of every partition that another voter can lead. Its replicas then move to other \
nodes, if there are enough, and so does its vote in the consistent core. The node stays a member of the cluster, and \
`tidelog node undrain` ends the drain. The last undrained node \
cannot be drained.

For a short maintenance, use --keep-replicas: the node then only stops leading, until it is undrained or restarted.

Exits with code 1 if, after --timeout, the node still leads a partition or has a replica that another node could \
take. The drain then continues in the background.";
const UNDRAIN_EXAMPLES: &str = "Example:
  tidelog node undrain 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

This also cancels a removal that is in progress, and lets a node that was marked as failed get replicas again. \
Leaderships return to the node once no partition has changed its leader for the time in `replication.balance_after`.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List the nodes with their state, replicas and disk usage
    #[command(after_help = list::EXAMPLES)]
    List(list::Args),
    /// Add a node, or the nodes of a host, to the cluster
    #[command(after_help = ADD_EXAMPLES)]
    Add(requests::AddArgs),
    /// Remove a node, or the nodes of a host, from the cluster
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove(requests::RemoveArgs),
    /// Replace a node that has lost its data directory
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace(requests::ReplaceArgs),
    /// Move all leaderships and replicas off a node
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain(DrainArgs),
    /// Let a drained node lead and hold partitions again
    #[command(after_help = UNDRAIN_EXAMPLES)]
    Undrain(UndrainArgs),
    /// Announce planned downtime, so that replicas are not moved
    #[command(after_help = maintain::EXAMPLES)]
    Maintain(maintain::Args),
    /// Let a node start on a data directory that was moved
    #[command(after_help = ADOPT_EXAMPLES)]
    Adopt(AdoptArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    node: UndrainArgs,
    /// Transfer only the leaderships, and keep the replicas. A restart of the node ends this state
    #[arg(long, conflicts_with = "dry_run")]
    keep_replicas: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct UndrainArgs {
    #[command(flatten)]
    target: NodeOrHost,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How long to wait for the node to respond, and for a drain to finish
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    dry_run_args: DryRunArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct DrainLine {
    node: u64,
    drained: bool,
    /// The number of partitions that the node leads.
    leaderships: u64,
    /// The number of its replicas that other nodes can take. `None` with `--keep-replicas`.
    #[serde(skip_serializing_if = "Option::is_none")]
    movable_replicas: Option<u64>,
    /// The number of its replicas that no other node can take.
    #[serde(skip_serializing_if = "Option::is_none")]
    unmovable_replicas: Option<u64>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct AdoptArgs {
    /// Data directory of the stopped node (node.data_dir in its configuration)
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Also let an excluded node (one that was found to be missing acknowledged data) vote and acknowledge records
    /// again. Records can be lost unless the directory has every record that the node ever acknowledged
    #[arg(long, help_heading = "Advanced")]
    lift_exclusion: bool,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct AdoptionLine {
    directory: String,
    node: u64,
    cluster_name: String,
    /// Whether the directory is still where it was written, so that there is nothing to adopt.
    in_place: bool,
    adopted: bool,
    /// Whether an excluded directory, or one with an older WAL, was allowed to take part in replication again.
    exclusion_lifted: bool,
    /// The location in the file system (not a time) at which the identity file says that it was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    written_at: Option<String>,
    /// The location at which the identity file is now.
    found_at: String,
    /// Why the node is excluded, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    excluded: Option<String>,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let args = match command {
        Command::List(args) => return list::run(&args),
        Command::Add(args) => return requests::add(&args),
        Command::Remove(args) => return requests::remove(&args),
        Command::Replace(args) => return requests::replace(&args),
        Command::Maintain(args) => return maintain::run(&args),
        Command::Adopt(args) => args,
        Command::Drain(args) => return drain(&args.node, true, args.keep_replicas),
        Command::Undrain(args) => return drain(&args, false, false),
    };
    let dir = args.dir.as_path();
    crate::old_directory::reject(dir)?;
    // Check this first, because taking the lock would create the directory.
    if !dir.join("identity").exists() {
        return Err(Failure::failed(format!(
            "{} has no file `identity`, so it is not the data directory of a node. Use the path in node.data_dir",
            dir.display()
        )));
    }
    crate::owner::switch_to_owner_of(dir)?;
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
    let adoption = adopt(&mut *io, dir, !args.dry_run, args.lift_exclusion).map_err(Failure::failed)?;
    let line = adoption_line(dir.display().to_string(), &adoption);
    let cluster_id = adoption.identity.bootstrapped.as_ref().map(|bootstrap| bootstrap.cluster);
    let text = describe(&line, cluster_id, args.lift_exclusion);
    args.output.print(&line, text)?;
    Ok(Exit::Success)
}

/// Drains nodes and waits until they have no leaderships or replicas that other nodes could take. If `drained` is
/// false, undrains them instead.
fn drain(args: &UndrainArgs, drained: bool, keep_replicas: bool) -> Result<Exit, Failure> {
    let cluster = MembersClient::connect(&args.cluster)?;
    let session = AdminSession::new(&cluster, args.timeout);
    let nodes = args.target.nodes(&cluster.client)?;
    if args.dry_run_args.dry_run {
        for &node in &nodes {
            cluster.check_member(node.get())?;
            let removal = session.admin(|_| {}).with_group(nodes.clone()).check_removal(node);
            if drained && removal.wait().map_err(to_failure)? == RemovalCheck::LastNode {
                let reason =
                    format!("node {node} cannot be drained: no other node could take over its partitions");
                return Err(Failure::failed(reason).advise("add a node, or undrain one"));
            }
        }
        return forecast::print_dry_run(
            &cluster,
            &args.output,
            nodes.iter().map(|&node| CoreCommand::Drain { node, drained }),
        );
    }
    session.nodes()?; // waits until at least one node responds
    nodes
        .iter()
        .try_for_each(|node| drain_and_wait(args, &session, (node.get(), &nodes), drained, keep_replicas))?;
    Ok(Exit::Success)
}

/// Sends the drain or undrain request for all `selected_nodes` at once, so that no replica moves from one of them to
/// another, and waits for `node` only.
fn drain_and_wait(
    args: &UndrainArgs,
    session: &AdminSession<'_>,
    (node, selected_nodes): (u64, &[NodeId]),
    drained: bool,
    keep_replicas: bool,
) -> Result<(), Failure> {
    let (progress_tx, progress_rx) = mpsc::channel();
    let admin = session
        .admin(move |update| update.drain.into_iter().for_each(|progress| _ = progress_tx.send(progress)));
    let admin = admin.with_group(selected_nodes.to_vec());
    let result =
        if drained { admin.drain(NodeId(node), keep_replicas) } else { admin.undrain(NodeId(node)) }.wait();
    drop(admin);
    // After a failure, such as a timeout, fall back to the last progress update, so that the JSON output still has it.
    let last_progress = result.as_ref().ok().copied().or_else(|| progress_rx.try_iter().last());
    let last_progress = last_progress.map(|progress| DrainLine {
        node,
        drained,
        leaderships: progress.leaderships,
        movable_replicas: progress.movable_replicas,
        unmovable_replicas: progress.unmovable_replicas,
    });
    let mut out = Printer::new();
    match (args.output.output, last_progress) {
        (Output::Json, Some(last_progress)) => out.object(&last_progress)?,
        (Output::Text, Some(_)) if result.is_ok() && !drained => {
            out.line(format!("node {node} may lead again"))?
        }
        (Output::Text, Some(DrainLine { unmovable_replicas, .. })) if result.is_ok() => {
            let unmovable_text = unmovable_replicas
                .filter(|replicas| *replicas > 0)
                .map(|replicas| count(replicas, "replica"));
            let unmovable_note = unmovable_text
                .map(|replicas| format!(". It keeps {replicas}, because no other node could hold them"));
            out.line(format!(
                "node {node} is drained and leads no partition{}",
                unmovable_note.unwrap_or_default()
            ))?;
        }
        _ => {}
    }
    out.flush()?;
    result.map(drop).map_err(to_failure)
}

fn adoption_line(directory: String, adoption: &Adoption) -> AdoptionLine {
    let Adoption { identity, recorded, current, is_original: in_place, adopted, exclusion_lifted } = adoption;
    AdoptionLine {
        directory,
        node: identity.node.get(),
        cluster_name: identity.cluster_name.clone(),
        in_place: *in_place,
        adopted: *adopted,
        exclusion_lifted: *exclusion_lifted,
        written_at: recorded.map(describe_file_identity),
        found_at: describe_file_identity(*current),
        excluded: identity.excluded.map(|excluded| excluded.to_string()),
    }
}

fn describe(line: &AdoptionLine, cluster_id: Option<ClusterId>, lift_exclusion: bool) -> String {
    let AdoptionLine { directory, node, cluster_name, found_at, .. } = line;
    let subject = format!("{directory} of node {node}, {}", ClusterName::new(cluster_name, cluster_id));
    let written_at = line.written_at.as_deref().unwrap_or("an unrecorded location");
    let summary = match (line.in_place, line.adopted) {
        (true, _) if lift_exclusion => format!("{subject}: the directory was not moved"),
        (true, _) => {
            format!("{subject}: the directory was not moved ({found_at}), so there is nothing to adopt")
        }
        (false, true) => {
            format!(
                "{subject}: adopted. Its identity was written at {written_at}, and now belongs to this location"
            )
        }
        (false, false) => {
            format!(
                "{subject}: would be adopted. Its identity was written at {written_at}, and is at {found_at} now"
            )
        }
    };
    match &line.excluded {
        _ if line.exclusion_lifted => format!(
            "{summary}. The exclusion is lifted, so the node votes and acknowledges records again with its current \
             WAL. Records that are missing from this WAL may be lost"
        ),
        _ if lift_exclusion => format!(
            "{summary}. The exclusion would be lifted, so the node would continue with its current WAL in a new \
             recovery epoch. Records that are missing from this WAL may then be lost"
        ),
        Some(excluded) => format!(
            "{summary}. The node is still excluded, so it does not vote or acknowledge records: \
         {excluded}"
        ),
        None => summary,
    }
}
