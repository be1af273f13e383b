//! `tidelog demo --tour`: a cluster under load in which nodes fail, join and leave.
//!
//! The tour runs the commands that an operator would run, and prints them with their output. Throughout the tour, a
//! tailing reader follows each partition. At the end, the ledger (the clients' own record of each request and its
//! outcome) is compared with what the tailing readers saw, and with every replica.

use super::check::DemoLog;
use super::ledger::{Findings, request_number};
use super::load::{Load, read_back};
use super::report::{Outcome, ReplicaCopy};
use super::writers::Writers;
use super::{Args, ProgressPrinter};
use crate::commands::certificates;
use crate::failure::Failure;
use crate::local_nodes::free_addresses;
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

/// The number of pauses before, between and after the steps, during which only the load runs. `--seconds` is divided
/// among them.
const PAUSES: u32 = 5;
/// How long to wait for partitions to stop moving.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two checks of the placement, and the longest wait in one poll of a tailing reader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The sentinel for a tailing reader whose end offset is not known yet.
const END_UNKNOWN: u64 = u64::MAX;

/// The state of the tour: its load, its client and its output.
struct Tour<'a> {
    load: Load,
    progress: &'a ProgressPrinter,
    client: Client,
    /// The value for `--cluster`.
    cluster_address: String,
    tls: Option<tidelog_tls::Files>,
    /// The length of each of the `PAUSES`.
    pause: Duration,
}

impl Tour<'_> {
    fn announce(&self, text: &str) {
        self.progress.println(format!("\n{text}"));
    }

    /// Runs `step` on another thread while this thread keeps generating load.
    fn run_under_load<T: Send>(&mut self, step: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let step = scope.spawn(step);
            while !step.is_finished() {
                self.load.run_for(POLL_INTERVAL / 10, self.progress);
            }
            step.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a `tidelog` command, and prints the command line and its output.
    fn run_command(&mut self, args: &[&str]) -> Result<(), Failure> {
        self.progress.println(format!("$ tidelog {} --cluster {}", args.join(" "), self.cluster_address));
        let program = std::env::current_exe().map_err(Failure::failed)?;
        let mut command = Command::new(program);
        command.args(args).args(["--cluster", &self.cluster_address]);
        let files = self.tls.as_ref().map(|files| [&files.ca, &files.certificate, &files.key]);
        for (index, variable) in
            ["TIDELOG_TLS_CA", "TIDELOG_TLS_CERT", "TIDELOG_TLS_KEY"].into_iter().enumerate()
        {
            command.env_remove(variable).envs(files.map(|files| (variable, files[index])));
        }
        let output = self.run_under_load(move || command.output()).map_err(Failure::failed)?;
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .for_each(|line| self.progress.println(format!("  {line}")));
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr).into_owned();
            return Err(Failure::failed(format!("`tidelog {}` failed: {reason}", args.join(" "))));
        }
        Ok(())
    }

    /// Waits until no partition is moving and the placement satisfies `predicate`. The placement comes from the
    /// consistent core, the Raft group that stores the cluster's metadata.
    fn wait_until_settled(
        &mut self,
        predicate: impl Fn(&[PartitionView]) -> bool,
    ) -> Result<Vec<PartitionView>, Failure> {
        let deadline = self.load.elapsed() + SETTLE_TIMEOUT;
        loop {
            let core = self.client.consistent_core();
            let placements =
                self.run_under_load(move || core.partitions().wait()).map_err(Failure::failed)?;
            if placements.iter().all(|placement| placement.move_request.is_none() && placement.reported)
                && predicate(&placements)
            {
                return Ok(placements);
            }
            if self.load.elapsed() >= deadline {
                return Err(Failure::failed(format!(
                    "timed out after {} s while waiting for partition moves to finish",
                    SETTLE_TIMEOUT.as_secs()
                )));
            }
            self.load.run_for(POLL_INTERVAL, self.progress);
        }
    }
}

pub(super) fn run(
    args: &Args,
    rate: u64,
    tls: Option<tidelog_tls::Files>,
    demo_log: &DemoLog,
    cluster: &mut LocalCluster,
    progress: &ProgressPrinter,
) -> Result<Outcome, Failure> {
    let (partition_count, leaders) = (demo_log.partition_count(), demo_log.leaders(cluster)?);
    let duration = Duration::from_secs(args.seconds) + SETTLE_TIMEOUT;
    let load = Load::begin(rate, Writers::open(&demo_log.log)?, args.payload as usize, duration);
    let pause = Duration::from_secs(args.seconds) / PAUSES;
    let mut tour = Tour {
        load,
        progress,
        client: demo_log.client.clone(),
        cluster_address: cluster.cluster_addresses(),
        tls,
        pause,
    };
    let end_offsets: Vec<_> =
        (0..partition_count).map(|partition| (partition, AtomicU64::new(END_UNKNOWN))).collect();
    let (tail_findings, placements) = std::thread::scope(|scope| {
        let partitions_with_ends = demo_log.log.partitions().zip(&end_offsets);
        let tails: Vec<_> = partitions_with_ends
            .map(|(partition, (_, end))| scope.spawn(move || tail_partition(&partition, end)))
            .collect();
        let placements = run_steps(&mut tour, cluster, args.shards, leaders.get(&0).copied().unwrap_or(1));
        tour.load.end(progress);
        // The end offsets are set even after a failure, because a tailing reader without an end offset would never
        // return.
        let mut tail_findings = Findings::default();
        for ((partition, end), tail) in end_offsets.iter().zip(tails) {
            end.store(tour.load.ledger.acked_end(*partition), Ordering::Release);
            let records = tail.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            tail_findings.add(&tour.load.ledger.compare(*partition, records.into_iter()));
        }
        placements.map(|placements| (tail_findings, placements))
    })?;
    let Tour { load, .. } = tour;

    progress.println("\nreading the records back from every replica");
    let mut copies = vec![ReplicaCopy { node: 0, source: "tail", findings: tail_findings, sha256: None }];
    for node in cluster.nodes() {
        let replicas = placements
            .iter()
            .filter(|placement| placement.members.voters.iter().any(|voter| voter.get() == node));
        let partitions: Vec<u64> =
            replicas.filter_map(|placement| demo_log.number_of(placement.partition)).collect();
        // The node that was drained (all its replicas were moved away) has nothing to read.
        if !partitions.is_empty() {
            copies.push(read_back(demo_log, cluster, node, &partitions, &load.ledger)?);
        }
    }
    cluster.stop().map_err(Failure::failed)?;
    let Load { measurements, marks, .. } = load;
    Ok(Outcome {
        // The tour does not exempt its failovers, so all records that were offered count.
        acked_outside_failover_percent: 100.0 * measurements.acked as f64 / measurements.due.max(1) as f64,
        kill: None,
        disk_hang: None,
        copies,
        input_sha256: None,
        measurements,
        marks,
    })
}

/// Runs the steps of the tour, and returns the final placement of the partitions. `leader` is the node that leads
/// partition 0.
fn run_steps(
    tour: &mut Tour<'_>,
    cluster: &mut LocalCluster,
    shards: u32,
    leader: u64,
) -> Result<Vec<PartitionView>, Failure> {
    let pause = |tour: &mut Tour<'_>| tour.load.run_for(tour.pause, tour.progress);
    pause(tour);

    tour.announce(&format!(
        "1. Node {leader}, the leader of partition 0, is killed. The other nodes continue."
    ));
    tour.load.mark(format!("leader (node {leader}) killed"));
    tour.run_under_load(|| cluster.take(leader).kill());
    pause(tour);
    tour.run_under_load(|| cluster.start_stopped()).map_err(Failure::failed)?;
    tour.announce(&format!("   Node {leader} is back, and catches up."));
    tour.load.mark(format!("node {leader} is back"));

    tour.announce("2. A fourth node joins. Partitions move to it.");
    let address = free_addresses(1, shards).map_err(Failure::failed)?[0];
    let node = cluster.add_node(address).map_err(Failure::failed)?;
    if tour.tls.is_some() {
        certificates::set_up_node(cluster, node)?;
    }
    cluster.spawn_with(node, /* joins */ true, /* stderr */ None).map_err(Failure::failed)?;
    tour.load.mark(format!("node {node} joins"));
    tour.run_command(&["node", "add", &node.to_string(), "--address", &address.to_string()])?;
    let has_replica = |node: u64, placements: &[PartitionView]| {
        placements.iter().any(|placement| placement.members.contains(NodeId(node)))
    };
    tour.wait_until_settled(|placements| has_replica(node, placements))?;
    tour.run_command(&["partition", "list"])?;
    pause(tour);

    // Choose one of the three initial nodes other than `leader`.
    let lost_node = leader % 3 + 1;
    tour.announce(&format!(
        "3. Node {lost_node} loses its disk. It restarts with an empty directory, and is replaced."
    ));
    tour.load.mark(format!("node {lost_node} loses its disk"));
    tour.run_under_load(|| cluster.take(lost_node).kill());
    let data_dir = cluster.data_dir(lost_node);
    std::fs::remove_dir_all(&data_dir)
        .map_err(|e| Failure::failed(format!("{}: {e}", data_dir.display())))?;
    cluster.spawn_with(lost_node, /* joins */ true, /* stderr */ None).map_err(Failure::failed)?;
    tour.run_command(&["node", "replace", &lost_node.to_string()])?;
    pause(tour);

    let drained_node = leader.to_string();
    tour.announce(&format!("4. Node {leader} is drained: its replicas move to the other nodes."));
    tour.load.mark(format!("node {leader} is drained"));
    tour.run_command(&["node", "drain", &drained_node])?;
    tour.wait_until_settled(|placements| !has_replica(leader, placements))?;
    tour.run_command(&["partition", "list"])?;
    pause(tour);
    tour.wait_until_settled(|_| true)
}

/// Tails a partition up to the offset `end`, which another thread sets later. Returns each record's offset and request
/// number.
fn tail_partition(partition: &Partition, end: &AtomicU64) -> Vec<(u64, Option<u64>)> {
    let (mut tail, mut records, mut next_offset) = (partition.tail(Start::First), Vec::new(), 0);
    // Once the end is known, the acknowledged records arrive either soon or never, so the number of empty polls is
    // bounded.
    let mut polls_remaining = 100;
    while next_offset < end.load(Ordering::Acquire) && polls_remaining > 0 {
        match wait_on_this_thread(Some(POLL_INTERVAL), |cx| tail.poll_next(cx)).flatten() {
            Some(Ok(TailEvent::Record(record))) => {
                next_offset = record.offset.next().get();
                records.push((record.offset.get(), request_number(&record.payload)));
            }
            Some(Ok(_)) => {}
            Some(Err(_)) | None if end.load(Ordering::Acquire) != END_UNKNOWN => polls_remaining -= 1,
            Some(Err(_)) | None => {}
        }
    }
    records
}
