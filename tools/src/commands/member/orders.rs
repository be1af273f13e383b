//! `tidelog member add|remove|replace` and `tidelog node drain`: orders to the consistent core.
//!
//! Each command gives its order, and then only watches. The core carries the order out, also if the command is gone. Giving
//! the same order again changes nothing, so an interrupted command is simply repeated.

use super::partitions::said;
use super::{Cluster, HowArgs, LOOK, Nodes, Refused, View, asked, forecast, names, nodes_of, request_time};
use crate::failure::{Exit, Failure};
use crate::output::count;
use crate::{flag, logging};
use std::time::Duration;
use tidelog::internal::request::{Level, NodeStatus, Reply, RequestError};
use tidelog_bench::clock;
use tidelog_metadata::{Answer, Command, NodeProgress, Outcome, Query, Stated, Statement};
use tidelog_net::{ClientRequest, Error};
use tidelog_types::{Address, Incarnation, NodeId, PartitionId};

/// Least time between two lines about the progress.
const TOLD_EVERY: Duration = Duration::from_secs(1);

#[derive(clap::Args, Debug)]
pub(crate) struct AdmitArgs {
    /// The node, by its id
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    /// The address at which the node waits, after `tidelog serve --join`
    #[arg(long, value_name = "ADDR", value_parser = flag::address)]
    address: Option<Address>,
    #[command(flatten)]
    how: HowArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RemoveArgs {
    /// The node, by its id
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    /// Remove the node even if that leaves partitions with fewer replicas than their logs ask for
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    how: HowArgs,
}

/// The requests of one command, which share its `--timeout`.
pub(crate) struct Watch<'a> {
    cluster: &'a Cluster<'a>,
    until: clock::Moment,
}

impl<'a> Watch<'a> {
    pub(crate) fn new(cluster: &'a Cluster<'a>, timeout: Duration) -> Watch<'a> {
        Watch { cluster, until: clock::now().after(timeout) }
    }

    /// Polls `look` until it returns a result or a final refusal, or the time is up.
    pub(crate) fn until<T>(&self, mut look: impl FnMut() -> Result<T, Refused>) -> Result<T, Failure> {
        let (mut told, mut told_at) = (String::new(), clock::now());
        loop {
            let why = match look() {
                Ok(done) => return Ok(done),
                Err(Refused::Never(why)) => return Err(Failure::failed(why)),
                Err(Refused::Later(why)) => why,
            };
            if clock::now() >= self.until {
                return Err(Failure::failed(format!("--timeout is over: {why}")).advise(
                    "the cluster goes on with an order that it has accepted, and `tidelog status` says what that waits for. To go on watching, give the command again",
                ));
            }
            if told != why && clock::now().since(told_at) >= TOLD_EVERY {
                logging::say(&format!("waiting: {why}"));
                (told, told_at) = (why, clock::now());
            }
            std::thread::park_timeout(LOOK);
        }
    }

    /// The statuses of the nodes that answer, as soon as there is one.
    pub(crate) fn nodes(&self) -> Result<Vec<NodeStatus>, Failure> {
        self.until(|| match nodes_of(&self.cluster.client, &self.cluster.args.cluster) {
            Ok(nodes) if nodes.is_empty() => Err(Refused::Later("no node of the cluster answers".into())),
            found => Ok(found),
        })?
    }

    /// Sends one request.
    pub(crate) fn ask(&self, request: ClientRequest) -> Result<Reply, Error> {
        let time = request_time(self.until);
        self.cluster.client.request(request.within(time)).wait()
    }

    /// Gives the core a command. Returns the version of the map.
    pub(crate) fn order(&self, command: &Command) -> Result<u64, Refused> {
        let result = match self.ask(ClientRequest::command(command)).map_err(of_core)? {
            Reply::Appended { result, .. } => result,
            _ => None,
        };
        match result.and_then(|result| Outcome::decode(&result)) {
            Some(Outcome::Done { version }) => Ok(version),
            Some(Outcome::Refused(why)) => Err(Refused::Never(why)),
            Some(Outcome::NotYet(why)) => Err(Refused::Later(why)),
            _ => Err(Refused::Later("the consistent core has not said what came of the order".into())),
        }
    }

    fn query(&self, query: &Query) -> Result<Option<Answer>, Refused> {
        let request = ClientRequest::query(PartitionId::CORE, query.encode(), Level::Linearizable);
        match self.ask(request).map_err(of_core)? {
            Reply::Answer { answer } => Ok(Answer::decode(&answer)),
            _ => Ok(None),
        }
    }

    /// Returns the progress of the orders for a node.
    pub(crate) fn progress(&self, node: u64) -> Result<NodeProgress, Refused> {
        match self.query(&Query::Progress(NodeId(node)))? {
            Some(Answer::Progress(progress)) => Ok(progress),
            _ => Err(Refused::mismatched()),
        }
    }

    /// Returns the wanted number of replicas of each partition that a node holds or is about to get.
    pub(crate) fn replicas_wanted(&self, node: u64) -> Result<Vec<usize>, Refused> {
        let (mut wanted, mut next, node) = (Vec::new(), Some(PartitionId(0)), NodeId(node));
        while let Some(first) = next {
            let Some(Answer::Partitions { partitions, next: rest, .. }) =
                self.query(&Query::Partitions(first))?
            else {
                return Err(Refused::mismatched());
            };
            let held = partitions.iter().filter(|view| {
                view.members.has(node) || view.order.as_ref().is_some_and(|order| order.to.has(node))
            });
            wanted.extend(held.map(|view| view.replicas as usize));
            next = rest;
        }
        Ok(wanted)
    }

    /// The members of the core, which are the nodes of the cluster.
    pub(super) fn core(&self) -> Result<View, Refused> {
        let view = self.cluster.look(PartitionId::CORE.get()).ok().flatten();
        view.ok_or_else(|| Refused::Later("no node that answers leads the consistent core".into()))
    }

    /// Whether a node has a vote in the core.
    pub(crate) fn votes(&self, node: u64) -> Result<bool, Refused> {
        self.core().map(|core| core.voters.contains(&node) || core.outgoing.contains(&node))
    }

    /// Returns the other nodes of the cluster that are not drained, or `None` if the node is no member and holds
    /// nothing.
    pub(crate) fn others(&self, node: u64) -> Result<Option<Nodes>, Refused> {
        let core = self.core()?;
        // After a recovery of the core, a lost node is no member and still holds partitions.
        if !core.has(node) && self.progress(node)?.holds == 0 {
            return Ok(None);
        }
        let mut others = &(&core.voters | &core.learners) - &Nodes::from([node]);
        let mut next = Some(NodeId(0));
        while let Some(first) = next {
            let Some(Answer::Nodes { nodes, next: rest, .. }) = self.query(&Query::Nodes(first))? else {
                return Err(Refused::mismatched());
            };
            nodes
                .iter()
                .filter(|it| it.drained || it.leaves)
                .for_each(|it| _ = others.remove(&it.node.get()));
            next = rest;
        }
        Ok(Some(others))
    }
}

/// Classifies an error of the core. Only an invalid request is refused permanently.
fn of_core(error: Error) -> Refused {
    match error {
        Error::Refused(error @ RequestError::Invalid { .. }) => Refused::Never(error.to_string()),
        error => Refused::Later(format!("the consistent core does not answer: {error}")),
    }
}

/// Lets a node join the cluster; with `replace`, in place of a data directory that it has lost.
pub(super) fn admit(args: &AdmitArgs, replace: bool) -> Result<Exit, Failure> {
    let (cluster, node) = (Cluster::connect(&args.how.cluster)?, args.node);
    let watch = Watch::new(&cluster, args.how.timeout);
    let nodes = watch.nodes()?;
    let waits = nodes.iter().find(|it| it.node.get() == node && it.cluster.is_empty());
    let address = args.address.clone().or_else(|| waits?.address.parse().ok());
    let address =
        address.or_else(|| cluster.client.nodes().get(&NodeId(node)).cloned()).ok_or_else(|| {
            Failure::failed(format!("node {node} is not known here"))
                .advise("say with --address where it waits")
        })?;
    if args.how.dry_run {
        // The forecast only needs the directory to differ from the old one.
        let zone = nodes
            .iter()
            .find(|it| it.address == address.to_string())
            .map(|it| it.zone.clone())
            .unwrap_or_default();
        let statement = Statement { number: 1, address, zone };
        let stated = Stated { node: NodeId(node), incarnation: Incarnation(1), joined: replace, statement };
        let command = Command::Admit { stated, replaces: None };
        return forecast::show(&cluster, &args.how.output, command, Some(node));
    }
    let progress = watch.until(|| {
        // The admission is repeated at each poll, because the new directory may be lost as well.
        asked(watch.ask(ClientRequest::admit(NodeId(node), address.to_owned(), replace)), None)?;
        match watch.progress(node)? {
            progress @ NodeProgress { lost: 0, .. } => Ok(progress),
            NodeProgress { lost, holds, .. } => {
                Err(Refused::Later(format!("node {node} lacks {lost} of its {}", count(holds, "replica"))))
            }
        }
    })?;
    let text = match replace {
        true => format!("node {node} has its {} again", count(progress.holds, "replica")),
        false => format!("node {node} is a member of the cluster, and gets its share of the partitions"),
    };
    said(&args.how.output, progress.version, &text)
}

/// Lets a node leave the cluster.
pub(super) fn remove(args: &RemoveArgs) -> Result<Exit, Failure> {
    let (cluster, node, output) = (Cluster::connect(&args.how.cluster)?, args.node, &args.how.output);
    let watch = Watch::new(&cluster, args.how.timeout);
    watch.nodes()?;
    let (others, before) = watch.until(|| Ok((watch.others(node)?, watch.progress(node)?)))?;
    let Some(others) = others else {
        return said(
            output,
            before.version,
            &format!("node {node} is no member of the cluster: nothing is to be done"),
        );
    };
    if others.is_empty() {
        return Err(Failure::failed(format!(
            "node {node} is the last node that is not drained, and cannot leave"
        ))
        .advise("add a node, or undrain one"));
    }
    let replicas = watch.until(|| watch.replicas_wanted(node))?.into_iter().max().unwrap_or(0);
    if others.len() < replicas && !args.force {
        return Err(Failure::failed(format!(
            "a partition of node {node} has {replicas} replicas, and only {} could hold them without node {node}: {}",
            count(others.len() as u64, "node"),
            names(&others)
        ))
        .advise("add a node first, or undrain one. With --force, the partitions go on with fewer replicas"));
    }
    let command = Command::Remove { node: NodeId(node), force: args.force };
    if args.how.dry_run {
        return forecast::show(&cluster, output, command, None);
    }
    let version = watch.until(|| watch.order(&command))?;
    watch.until(|| match watch.progress(node)?.holds {
        0 if watch.core()?.has(node) => {
            Err(Refused::Later(format!("node {node} is still a member of the consistent core")))
        }
        0 => Ok(()),
        holds => Err(Refused::Later(format!("node {node} still holds {}", count(holds, "partition")))),
    })?;
    said(output, version, &format!("node {node} has left the cluster: it can be stopped"))
}
