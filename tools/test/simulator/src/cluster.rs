//! The nodes of a simulated cluster. Each runs the production code and the production transports inside the simulated
//! `World`, which provides disks, network and clocks. This module starts the node processes, ticks their event loops
//! and stops them.

use crate::checkers::{CheckResult, Checkers};
use crate::embedded_app::{AppCounters, EmbeddedApp};
use crate::kafka::is_kafka_log;
use crate::node::{Node, Process, ProcessExit};
use crate::node_configs::NodeConfigs;
use crate::open_prediction::{OpenPrediction, unreported_snapshot};
use crate::profile::{PORT, Profile};
use crate::services::Services;
use crate::shared_io::SharedIo;
use crate::tap::TapIo;
use crate::undecided::undecidable_entry;
use crate::wal_reader;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::engine::{CommandSender, command_channel, connect_shards};
use tidelog::internal::identity::Identity;
use tidelog::internal::{InboxReceiver, Options};
use tidelog_consensus::Replica;
use tidelog_io::{Io, IoErrorKind};
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::{CrashPoint, Random, World};
use tidelog_testing::internal::{Hosts, SimProcess, net_options};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, PartitionId, ShardId};

/// All nodes of a run, whether they are up or down.
pub(crate) struct Cluster {
    world: World,
    pub(crate) profile: Profile,
    pub(crate) nodes: Hosts<Node>,
    /// Nodes that lost their first disk and start with `--join`.
    pub(crate) joined: BTreeSet<u64>,
    /// Nodes that run a newer version, which supports one more feature level.
    pub(crate) upgraded: BTreeSet<u64>,
    pub(crate) node_configs: NodeConfigs,
    /// The applications that embed the running processes, by node. An application ends with its process.
    pub(crate) apps: BTreeMap<u64, EmbeddedApp>,
    /// The accumulated counters of the applications that have ended.
    past_app_counters: AppCounters,
    pub(crate) services: Services,
}

impl Cluster {
    pub(crate) fn new(world: &World, profile: &Profile) -> Cluster {
        let mut nodes = Hosts::new(world);
        for id in profile.all_nodes() {
            world.watch_durable(id);
            world.watch_faults(id);
            nodes.insert(id, Node::new(id, profile, world.seed()));
        }
        let mut node_configs = NodeConfigs::default();
        node_configs.use_host_names = profile.host_names;
        let world = world.clone();
        let profile = profile.clone();
        Cluster {
            nodes,
            world,
            profile,
            joined: BTreeSet::new(),
            upgraded: BTreeSet::new(),
            node_configs,
            apps: BTreeMap::new(),
            past_app_counters: AppCounters::default(),
            services: Services::default(),
        }
    }

    /// Starts a node's process. Returns its exit if it failed to start. If `crash` is set, the machine loses power at
    /// that disk operation during startup.
    pub(crate) fn boot(&mut self, id: u64, crash: Option<(u64, CrashPoint)>) -> Option<ProcessExit> {
        let _span = log_span(&self.world, id);
        tracing::info!("simulator: starting the process");
        let mut options = self.start_options(id);
        let node = self.nodes.get_mut(&id)?;
        node.begin_boot();
        let transport = |options: &Options| {
            Box::new(node.tap_transport(Box::new(NetTransport::new(transport_options(
                &self.world,
                &self.profile,
                options,
            )))))
        };
        let shared_io = SharedIo::new(self.world.boot(id));
        let mut io = TapIo::new(shared_io.for_shard(0));
        let has_state_machines = self.profile.has_state_machines(id);
        let journal = node.journal.clone();
        let new_factory = || -> tidelog::embedded::MachineFactory {
            let journal = journal.clone();
            Box::new(move |partition| {
                let has_state_machine = has_state_machines && !is_kafka_log(partition.log.as_str());
                has_state_machine.then(|| journal.new_state_machine(partition.id))
            })
        };
        // The inspection tools predict whether the WAL will open. Get their prediction first, because opening the WAL
        // also writes to the disk.
        let dry_run = tidelog::internal::directory::DryRun::for_shard(&mut io, &options);
        if let Some((operation, moment)) = crash {
            self.world.crash_at(id, operation, moment);
        }
        let identity = read_identity(&self.world, &options);
        // After the bootstrap, the retention in a node's configuration must have no effect. A very short one makes any
        // effect visible.
        if self.node_configs.short_retention.contains(&id)
            && identity.as_ref().is_some_and(|identity| identity.bootstrapped.is_some())
        {
            (options.retention_age, options.retention_bytes) =
                (Some(Duration::from_millis(100)), Some(4 << 10));
        }
        let reported_files = Vec::from_iter(dry_run.corrupt_files.iter().map(|file| file.path.clone()));
        let prediction = OpenPrediction::predict(
            &mut io,
            &options,
            identity.map_or(0, |identity| identity.wal_epoch.into()),
            dry_run,
        );
        let has_handles = self.profile.embedded || !self.services.is_empty();
        let mut channels = command_channels(node.shards, has_handles, &options, &io).into_iter();
        let (sender, commands) = channels
            .next()
            .map_or((None, InboxReceiver::detached()), |(sender, commands)| (Some(sender), commands));
        let mut sim_process = SimProcess::default();
        let opened = sim_process.open_shard(
            Box::new(io),
            options.clone(),
            transport(&options),
            commands,
            new_factory(),
        );
        let opened = opened.map(|()| sim_process.node());
        let may_lose_state = self.profile.state_machine_profile.state_loss_node == Some(id);
        let started_node = opened.as_ref().ok().filter(|_| may_lose_state);
        let mismatch = prediction
            .mismatch(&opened)
            .or_else(|| unreported_snapshot(&self.world, id, started_node?, &reported_files))
            .filter(|_| !had_transient_failure(&self.world, id));
        if let Some(description) = mismatch.filter(|_| shared_io.is_alive()) {
            return Some(ProcessExit::Mispredicted(description));
        }
        if let Err(error) = opened {
            return Some(if shared_io.is_alive() {
                ProcessExit::Failed(error.to_string())
            } else {
                ProcessExit::Crashed
            });
        }
        self.world.sleep_until(id, Some(sim_process.now()));
        let boots = node.boots;
        let partitions = self.profile.partitions;
        let mut other_senders = Vec::new();
        for (shard, (sender, commands)) in (1..).zip(channels) {
            let options = options.for_shard(ShardId(shard), node.shards);
            let io = Box::new(TapIo::new(shared_io.for_shard(shard)));
            let transport = transport(&options);
            sim_process
                .open_shard(io, options, transport, commands, new_factory())
                .expect("shards other than 0 open nothing at this point");
            other_senders.push(sender);
        }
        let handles = sender.map(|sender| sender.handles_with(other_senders));
        if let Some(handles) = &handles {
            self.services.start(&self.world, &options, handles, &shared_io);
        }
        let app = handles.filter(|_| self.profile.embedded).map(|handles| {
            let random = Random::new(self.world.trace_hash() ^ id ^ (boots << 32));
            EmbeddedApp::new(
                id,
                boots,
                partitions,
                self.profile.state_machine_profile.state_loss_node == Some(id)
                    || self.profile.state_machine_profile.is_log_only(id),
                handles.seeded(id << 32 | boots),
                random,
            )
        });
        node.process = Some(Process::new(sim_process));
        self.apps.extend(app.map(|app| (id, app)));
        None
    }

    /// Returns the options with which a node starts now.
    fn start_options(&self, id: u64) -> Options {
        let mut options =
            Options { joins: self.joined.contains(&id), ..self.profile.options(id, &self.world) };
        self.node_configs.configure(&self.world, &mut options);
        if self.upgraded.contains(&id) {
            options.feature_level += 1;
        }
        if self.profile.resizes_segments {
            options.starts_small = self.nodes[&id].boots.is_multiple_of(2);
        }
        options
    }

    /// Starts a duplicate process of node `id` on another machine, which has a copy of the node's disk, and kills it
    /// again. Returns its exit if it failed to start.
    pub(crate) fn boot_duplicate(&mut self, id: u64, machine: u64) -> Option<ProcessExit> {
        let options = self.profile.options(id, &self.world);
        let mut net = net_options(&options);
        net.listen = self.world.address(machine, net.listen.port()).into();
        let error = SimProcess::server(Box::new(self.world.boot(machine)), options, net).err();
        self.world.kill(machine);
        error.map(|error| ProcessExit::Failed(error.to_string()))
    }

    /// Runs one tick of a node's event loop. Returns the exit of its process if the tick ended it.
    pub(crate) fn tick(&mut self, id: u64) -> Option<ProcessExit> {
        let _span = log_span(&self.world, id);
        self.nodes.tick(id)
    }

    /// Returns the hello that a node's process sends to its peers.
    pub(crate) fn hello(&self, id: u64) -> Option<Hello> {
        self.nodes.get(&id)?.process.as_ref()?.node().hello()
    }

    /// Ticks the application that embeds node `id`. Called after the node's own tick.
    pub(crate) fn tick_app(
        &mut self,
        id: u64,
        may_send: bool,
        may_set_cursors: bool,
        checkers: &mut Checkers,
    ) -> CheckResult {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let Some((app, process)) = self.apps.get_mut(&id).zip(process) else { return Ok(()) };
        app.tick(process, may_send, may_set_cursors && self.profile.disk_bytes.is_none(), checkers)
    }

    /// Runs the services of node `id`. Called after the node's own tick.
    pub(crate) fn tick_services(&mut self, id: u64) {
        if let Some(process) = self.nodes.get(&id).and_then(|node| node.process.as_ref()) {
            self.services.tick(&self.world, id, process);
        }
    }

    /// Returns the summed counters of all embedding applications, past and present.
    pub(crate) fn app_counters(&self) -> AppCounters {
        let mut total = self.past_app_counters;
        for app in self.apps.values() {
            total += app.counters();
        }
        total
    }

    /// Whether no embedding application has a request pending.
    pub(crate) fn apps_are_idle(&self) -> bool {
        self.apps.values().all(EmbeddedApp::is_idle)
    }

    /// Removes a process that exited or crashed, and saves the counters of its application.
    pub(crate) fn reap_process(&mut self, id: u64) {
        self.nodes.drop_process(id);
        self.services.stop(id);
        if let Some(app) = self.apps.remove(&id) {
            self.past_app_counters += app.counters();
        }
    }

    /// Returns the number of responses from earlier generations that were redelivered to leaders.
    pub(crate) fn late_responses(&self) -> u64 {
        self.nodes.values().map(Node::late_responses).sum()
    }

    /// Begins a clean stop.
    pub(crate) fn stop(&mut self, id: u64) {
        if let Some(process) = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) {
            process.stop();
            self.world.wake(id);
        }
    }

    /// Returns the nodes whose process is running.
    pub(crate) fn running_nodes(&self) -> Vec<u64> {
        self.nodes.values().filter(|node| node.process.is_some()).map(|node| node.id).collect()
    }

    /// Returns (node, partition, count) for each replica that knows of corrupt entries which can be repaired.
    pub(crate) fn repairable_corruption(&self) -> Vec<(u64, u64, u64)> {
        let mut counts = BTreeMap::new();
        for (id, partition, index) in self.corrupt_entries() {
            if self.is_repairable(id, partition, index) {
                *counts.entry((id, partition)).or_insert(0) += 1;
            }
        }
        counts.into_iter().map(|((id, partition), count)| (id, partition, count)).collect()
    }

    /// Returns (node, partition, index) for every entry that a replica knows to be corrupt.
    pub(crate) fn corrupt_entries(&self) -> Vec<(u64, u64, u64)> {
        let mut entries = Vec::new();
        for (id, process) in self.nodes.values().filter_map(|node| Some((node.id, node.process.as_ref()?))) {
            for (partition, replica) in process.data_replicas() {
                let mut from = Index(1);
                while let Some(index) = replica.log().corrupt_from(from) {
                    entries.push((id, partition, index.0));
                    from = index.next();
                }
            }
        }
        entries
    }

    /// Whether the replica on `id` can get rid of this corrupt entry, either because another replica has an intact copy
    /// or because the entry may be removed locally. Only a snapshot can replace an entry that no other replica retains.
    pub(crate) fn is_repairable(&self, id: u64, partition: u64, index: u64) -> bool {
        let partition = PartitionId(partition);
        let index = Index(index);
        self.is_intact_elsewhere(id, partition, index) || self.is_removable(id, partition, index)
    }

    /// The voters of a partition, as the replica on `id` knows them.
    pub(crate) fn voters(&self, id: u64, partition: u64) -> Vec<u64> {
        let replica = self.replica(id, PartitionId(partition));
        replica.map_or_else(Vec::new, |replica| {
            replica.configuration().voters().iter().map(|voter| voter.0).collect()
        })
    }

    /// Returns the leader that the replica on `id` knows, which may be `id` itself.
    pub(crate) fn leader_of(&self, id: u64, partition: u64) -> Option<u64> {
        Some(self.replica(id, PartitionId(partition))?.leader()?.0)
    }

    /// Returns a node's status, or `None` while it is down.
    #[cfg(test)]
    pub(crate) fn status(&self, id: u64) -> Option<tidelog::internal::request::NodeStatus> {
        Some(self.nodes.get(&id)?.process.as_ref()?.node_status())
    }

    pub(crate) fn replica(&self, id: u64, partition: PartitionId) -> Option<&Replica> {
        self.nodes.get(&id)?.process.as_ref()?.replica(partition)
    }

    /// Whether a replica on a node other than `id` has an intact copy of the entry.
    pub(crate) fn is_intact_elsewhere(&self, id: u64, partition: PartitionId, index: Index) -> bool {
        let generation = self.replica(id, partition).and_then(|replica| replica.log().generation_at(index));
        let others = self.nodes.keys().filter(|other| **other != id);
        others.filter_map(|other| self.replica(*other, partition)).any(|replica| {
            let watermarks = replica.watermarks();
            let is_retained = watermarks.low_water <= index && index <= watermarks.last;
            // A deposed leader may have an older entry at this index, which is no copy.
            let is_older = replica.log().generation_at(index).is_some_and(|other| Some(other) < generation);
            is_retained && !is_older && replica.log().corrupt_from(index) != Some(index)
        })
    }

    /// Whether the entry may be removed on node `id`. It must be covered by a snapshot or lie below the log start.
    /// Earlier corrupt entries are removed with it, so their effects must be known, or recoverable from another
    /// replica.
    fn is_removable(&self, id: u64, partition: PartitionId, index: Index) -> bool {
        let Some(replica) = self.replica(id, partition) else { return false };
        // A state machine needs its unapplied entries even below the log start. Only its snapshot covers them.
        let first_needed_index =
            if self.profile.has_state_machines(id) { Index(1) } else { replica.durability().log_start() };
        let after_snapshot = replica.log().snapshot().index.next();
        // A log that has settings retains its records from its log start on, even if a snapshot covers them.
        let retained_from = if replica.state().settings_version().is_some() {
            replica.durability().log_start()
        } else {
            after_snapshot
        };
        if after_snapshot.min(retained_from).max(first_needed_index) <= index
            || !replica.log().is_known(index)
        {
            return false;
        }
        let mut from = Index(1);
        while let Some(corrupt_index) =
            replica.log().corrupt_from(from).filter(|corrupt_index| *corrupt_index < index)
        {
            if !replica.log().is_known(corrupt_index)
                && !self.is_intact_elsewhere(id, partition, corrupt_index)
            {
                return false;
            }
            from = corrupt_index.next();
        }
        true
    }

    /// Whether at least one partition has no leader, and every leaderless partition is legitimately blocked because no
    /// replica can tell whether an entry was committed.
    pub(crate) fn is_unable_to_elect(&self, checkers: &Checkers) -> bool {
        let processes: Vec<_> = self.nodes.values().filter_map(|node| node.process.as_ref()).collect();
        let mut any_blocked = false;
        for partition in checkers.partitions().iter().copied().map(PartitionId) {
            let replicas: Vec<_> =
                processes.iter().filter_map(|process| process.replica(partition)).collect();
            if !replicas.iter().any(|replica| replica.is_leader()) {
                if undecidable_entry(&replicas, checkers).is_none() {
                    return false;
                }
                any_blocked = true;
            }
        }
        any_blocked
    }

    /// Describes the statistics of a node's scrubber (its background check of stored data) and the watermarks of one of
    /// its replicas, for failure reports.
    pub(crate) fn describe_scrub(&self, id: u64, partition: u64) -> String {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let shard = process.map(|process| process.shard_at(process.shard_of(PartitionId(partition))));
        let watermarks = shard
            .and_then(|shard| shard.replica(PartitionId(partition)))
            .map(|replica| (replica.watermarks(), replica.log().snapshot()));
        format!("{:?}, {watermarks:?}", shard.and_then(|shard| shard.wal()).map(|wal| wal.scrub_stats()))
    }

    /// Describes every node and replica in one line each, for failure reports.
    pub(crate) fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in self.nodes.values() {
            let Some(process) = &node.process else {
                lines.push(format!("node {}: down", node.id));
                for (path, bytes) in self.world.files(node.id) {
                    let head = self.world.durable_range(node.id, &path, 0, 4096).unwrap_or_default();
                    lines.push(format!("  {path}: {bytes} bytes {:?}", wal_reader::items(&head)));
                }
                continue;
            };
            let status = process.node().status();
            let (ops, bytes) = process.in_flight_load();
            lines.push(format!(
                "node {}: up {} ms, connected to {:?}, {ops} operations of {bytes} bytes in flight, space {:?} of {} needed ({}), {} bytes waiting, stalled {} ms, log {:?}",
                node.id,
                status.uptime_ms,
                status.connected,
                status.disk_free_bytes,
                status.disk_needed_bytes,
                status.disk_shortfall,
                status.waiting_bytes,
                status.stalled_ms,
                process.shard().wal().map(|wal| wal.stats())
            ));
            for replica_status in process.status() {
                lines.push(format!(
                    "  partition {}: {} of {:?} in generation {}, high-water {}, applied {:?}, offsets {}..{}, durable {}, last {}, low-water {}, snapshot {}, corrupt {} from {:?}, unknown {:?}, needs_snapshot {:?}, lost {:?}, contradicted {}, excluded {:?}, peers {:?}",
                    replica_status.partition,
                    replica_status.role,
                    replica_status.leader,
                    replica_status.generation,
                    replica_status.high_water,
                    replica_status.applied,
                    replica_status.start,
                    replica_status.end,
                    replica_status.durable,
                    replica_status.last,
                    replica_status.low_water,
                    replica_status.snapshot,
                    replica_status.corrupt_entries,
                    process.replica(replica_status.partition).and_then(|replica| replica.log().corrupt_from(Index(1))),
                    process.replica(replica_status.partition).and_then(|replica| replica.log().unknown_from(Index(1))),
                    replica_status.needs_snapshot,
                    replica_status.lost,
                    replica_status.contradicted,
                    process.replica(replica_status.partition).map(|replica| replica.status().excluded),
                    process.replica(replica_status.partition).map(|replica| replica.followers().collect::<Vec<_>>()),
                ));
            }
        }
        lines
    }

    /// Returns the longest time without a leader that is acceptable once the faults have ended.
    pub(crate) fn leaderless_timeout(&self) -> Duration {
        self.profile.election_timeout_max() * 10
    }
}

/// Returns the network options of the shard that has these options.
fn transport_options(world: &World, profile: &Profile, options: &Options) -> NetOptions {
    NetOptions {
        limits: profile.net_limits(),
        election_timeout: options.replication.election_timeout,
        listen: world.address(options.node.0, PORT + options.shard.get() as u16).into(),
        seeds: options.seeds.clone(),
        security: if profile.certificates {
            crate::certificate::security(options.node)
        } else {
            Default::default()
        },
        ..net_options(options)
    }
}

/// Returns a command channel for each shard, or none if neither an application nor another shard sends commands.
fn command_channels(
    shards: u32,
    is_embedded: bool,
    options: &Options,
    io: &impl Io,
) -> Vec<(CommandSender, InboxReceiver)> {
    let is_multi_shard = shards > 1;
    let mut channels = Vec::new();
    if is_embedded || is_multi_shard {
        channels.extend((0..shards).map(|_| command_channel(options.limits.inbox, io.waker())));
    }
    if is_multi_shard {
        connect_shards(&mut channels);
    }
    channels
}

/// Reads the identity file of the node that has these options.
fn read_identity(world: &World, options: &Options) -> Option<Identity> {
    let bytes = world.read_raw(options.node.0, options.data_dir.file("identity", ShardId(0)))?;
    bytes.chunks(PAGE_BYTES).find_map(|page| Identity::decode(page).ok())
}

/// Whether a fault has struck a single operation of the node's process, so that two readers of its disk may disagree.
fn had_transient_failure(world: &World, node: u64) -> bool {
    // A WAL that runs out of space while it opens waits for space instead of failing.
    world
        .disk_failures(node)
        .iter()
        .any(|failure| failure.is_transient && failure.error.kind != IoErrorKind::NoSpace)
}

/// Labels a node's log messages with its id and the simulated time, until the returned span is dropped.
pub(crate) fn log_span(world: &World, node: u64) -> tracing::span::EnteredSpan {
    tracing::info_span!("node", id = node, ms = world.now() / 1_000_000).entered()
}
