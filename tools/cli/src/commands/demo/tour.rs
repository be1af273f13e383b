//! `tidelog demo --tour`: a cluster whose nodes fail, come and go while it is under load.
//!
//! The tour gives the commands that an operator would give, and shows them with their answers. A tail follows each
//! partition all the time. In the end, the clients' own list is compared with the tails and with every replica.

use super::check::DemoLog;
use super::drive::{Load, read_back};
use super::ledger::{Findings, number_of};
use super::report::{Outcome, ReplicaCopy};
use super::writers::Writers;
use super::{Args, ProgressPrinter};
use crate::commands::certificates;
use crate::failure::Failure;
use crate::own_nodes::free_addresses;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog::Partition;
use tidelog::reads::{Start, TailEvent};
use tidelog_io::wait_on_this_thread;
use tidelog_launcher::LocalCluster;
use tidelog_net::Client;
use tidelog_net::client::placement::PartitionView;
use tidelog_types::NodeId;

/// The number of pauses under load before, between and after the steps. They share `--seconds`.
const PAUSES: u32 = 5;
/// The longest wait for partitions to stop moving.
const REST_MAX: Duration = Duration::from_secs(60);
/// The interval between two polls.
const LOOK: Duration = Duration::from_millis(200);
/// The end of a tail whose end is not known yet.
const GOES_ON: u64 = u64::MAX;

/// The state of the tour: its load, its client and its output.
struct Tour<'a> {
    load: Load,
    talk: &'a ProgressPrinter,
    client: Client,
    contact: String,
    tls: Option<tidelog_tls::Files>,
    pause: Duration,
}

impl Tour<'_> {
    fn say(&self, text: &str) {
        self.talk.say(format!("\n{text}"));
    }

    /// Does something on another thread while the load goes on.
    fn meanwhile<T: Send>(&mut self, step: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let step = scope.spawn(step);
            while !step.is_finished() {
                self.load.go_on(LOOK / 10, self.talk);
            }
            step.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a command of this program, and prints it with its output.
    fn command(&mut self, args: &[&str]) -> Result<(), Failure> {
        self.talk.say(format!("$ tidelog {} --cluster {}", args.join(" "), self.contact));
        let program = std::env::current_exe().map_err(Failure::failed)?;
        let mut command = Command::new(program);
        command.args(args).args(["--cluster", &self.contact]);
        let files = self.tls.as_ref().map(|files| [&files.ca, &files.certificate, &files.key]);
        for (index, variable) in
            ["TIDELOG_TLS_CA", "TIDELOG_TLS_CERT", "TIDELOG_TLS_KEY"].into_iter().enumerate()
        {
            command.env_remove(variable).envs(files.map(|files| (variable, files[index])));
        }
        let said = self.meanwhile(move || command.output()).map_err(Failure::failed)?;
        String::from_utf8_lossy(&said.stdout).lines().for_each(|line| self.talk.say(format!("  {line}")));
        if !said.status.success() {
            let why = String::from_utf8_lossy(&said.stderr).into_owned();
            return Err(Failure::failed(format!("`tidelog {}` failed: {why}", args.join(" "))));
        }
        Ok(())
    }

    /// Waits until no partition moves and the placement satisfies `is_right`.
    fn rest(&mut self, is_right: impl Fn(&[PartitionView]) -> bool) -> Result<Vec<PartitionView>, Failure> {
        let until = self.load.time() + REST_MAX;
        loop {
            let core = self.client.consistent_core();
            let views = self.meanwhile(move || core.partitions().wait()).map_err(Failure::failed)?;
            if views.iter().all(|view| view.order.is_none() && view.reported) && is_right(&views) {
                return Ok(views);
            }
            if self.load.time() >= until {
                return Err(Failure::failed(format!("partitions still move after {} s", REST_MAX.as_secs())));
            }
            self.load.go_on(LOOK, self.talk);
        }
    }
}

pub(super) fn run(
    args: &Args,
    rate: u64,
    tls: Option<tidelog_tls::Files>,
    subject: &DemoLog,
    cluster: &mut LocalCluster,
    talk: &ProgressPrinter,
) -> Result<Outcome, Failure> {
    let (partitions, leaders) = (subject.partitions(), subject.leaders(cluster)?);
    let run = Duration::from_secs(args.seconds) + REST_MAX;
    let load = Load::begin(rate, Writers::open(&subject.log)?, args.payload as usize, run);
    let pause = Duration::from_secs(args.seconds) / PAUSES;
    let mut tour =
        Tour { load, talk, client: subject.client.clone(), contact: cluster.contact(), tls, pause };
    let ends: Vec<_> = (0..partitions).map(|partition| (partition, AtomicU64::new(GOES_ON))).collect();
    let (tailed, views) = std::thread::scope(|scope| {
        let followed = subject.log.partitions().zip(&ends);
        let tails: Vec<_> =
            followed.map(|(partition, (_, end))| scope.spawn(move || follow(&partition, end))).collect();
        let views = steps(&mut tour, cluster, args.shards, leaders.get(&0).copied().unwrap_or(1));
        tour.load.end(talk);
        // The ends are set even after a failure, because a tail without an end would never return.
        let mut tailed = Findings::default();
        for ((partition, end), tail) in ends.iter().zip(tails) {
            end.store(tour.load.ledger.acked_end(*partition), Ordering::Release);
            let seen = tail.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            tailed.add(&tour.load.ledger.compare(*partition, seen.into_iter()));
        }
        views.map(|views| (tailed, views))
    })?;
    let Tour { load, .. } = tour;

    talk.say("\nreading every replica back");
    let mut copies = vec![ReplicaCopy { node: 0, source: "tail", findings: tailed, sha256: None }];
    for node in cluster.nodes() {
        let held = views.iter().filter(|view| view.members.voters.iter().any(|voter| voter.get() == node));
        let held: Vec<u64> = held.filter_map(|view| subject.number_of(view.partition)).collect();
        // The drained node has no replica left.
        if !held.is_empty() {
            copies.push(read_back(subject, cluster, node, &held, &load.ledger)?);
        }
    }
    cluster.stop().map_err(Failure::failed)?;
    let Load { measured, marks, .. } = load;
    Ok(Outcome {
        acked_outside_fail_over_percent: 100.0 * measured.acked as f64 / measured.due.max(1) as f64,
        kill: None,
        copies,
        input_sha256: None,
        measured,
        marks,
    })
}

/// The steps of the tour. Returns where the partitions are in the end.
fn steps(
    tour: &mut Tour<'_>,
    cluster: &mut LocalCluster,
    shards: u32,
    leader: u64,
) -> Result<Vec<PartitionView>, Failure> {
    let go_on = |tour: &mut Tour<'_>| tour.load.go_on(tour.pause, tour.talk);
    go_on(tour);

    tour.say(&format!("1. Node {leader}, the leader of partition 0, is killed. The others go on."));
    tour.load.mark(format!("leader (node {leader}) killed"));
    tour.meanwhile(|| cluster.take(leader).kill());
    go_on(tour);
    tour.meanwhile(|| cluster.start_stopped()).map_err(Failure::failed)?;
    tour.say(&format!("   Node {leader} is back, and catches up."));
    tour.load.mark(format!("node {leader} is back"));

    tour.say("2. A fourth node joins. Partitions move to it.");
    let address = free_addresses(1, shards).map_err(Failure::failed)?[0];
    let node = cluster.add_node(address).map_err(Failure::failed)?;
    if tour.tls.is_some() {
        certificates::issue(cluster, node)?;
    }
    cluster.spawn_with(node, true, None).map_err(Failure::failed)?;
    tour.load.mark(format!("node {node} joins"));
    tour.command(&["member", "add", &node.to_string(), "--address", &address.to_string()])?;
    let holds = |node: u64, views: &[PartitionView]| views.iter().any(|view| view.members.has(NodeId(node)));
    tour.rest(|views| holds(node, views))?;
    tour.command(&["partition", "list"])?;
    go_on(tour);

    let lost = leader % 3 + 1;
    tour.say(&format!("3. Node {lost} loses its disk. A new directory takes the place of the lost one."));
    tour.load.mark(format!("node {lost} loses its disk"));
    tour.meanwhile(|| cluster.take(lost).kill());
    let data = cluster.data_dir(lost);
    std::fs::remove_dir_all(&data).map_err(|e| Failure::failed(format!("{}: {e}", data.display())))?;
    cluster.spawn_with(lost, true, None).map_err(Failure::failed)?;
    tour.command(&["member", "replace", &lost.to_string()])?;
    go_on(tour);

    let drained = leader.to_string();
    tour.say(&format!("4. Node {leader} is drained: everything moves to the others."));
    tour.load.mark(format!("node {leader} is drained"));
    tour.command(&["node", "drain", &drained])?;
    tour.rest(|views| !holds(leader, views))?;
    tour.command(&["partition", "list"])?;
    go_on(tour);
    tour.rest(|_| true)
}

/// Follows a partition up to the offset `end`, which is set later. Returns each record's offset and request number.
fn follow(partition: &Partition, end: &AtomicU64) -> Vec<(u64, Option<u64>)> {
    let (mut tail, mut seen, mut next) = (partition.tail(Start::First), Vec::new(), 0);
    // Once the end is known, the acknowledged records arrive soon or never, so the wait is bounded.
    let mut patience = 100;
    while next < end.load(Ordering::Acquire) && patience > 0 {
        match wait_on_this_thread(Some(LOOK), |cx| tail.poll_next(cx)).flatten() {
            Some(Ok(TailEvent::Record(record))) => {
                next = record.offset.next().get();
                seen.push((record.offset.get(), number_of(&record.payload)));
            }
            Some(Ok(_)) => {}
            Some(Err(_)) | None if end.load(Ordering::Acquire) != GOES_ON => patience -= 1,
            Some(Err(_)) | None => {}
        }
    }
    seen
}
