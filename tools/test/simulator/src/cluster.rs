//! The nodes of a simulated cluster. Each runs the production code and the production transports inside the simulated
//! `World`, which provides disks, network and clocks. This module starts the node processes, ticks their event loops
//! and stops them.

use crate::checkers::{CheckResult, Checkers, RemovalPhase};
use crate::embedded_app::{AppCounters, EmbeddedApp};
use crate::node_configs::NodeConfigs;
use crate::open_prediction::OpenPrediction;
use crate::profile::{PORT, Profile};
use crate::shared_io::SharedIo;
use crate::state_machine::{Journal, MachineStep};
use crate::tap::{SentMessages, TapIo, TapTransport};
use crate::undecided::undecidable_entry;
use crate::wal_reader;
use std::any::Any;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::engine::connect_shards;
use tidelog::internal::identity::Identity;
use tidelog::internal::request::PartitionStatus;
use tidelog::internal::transport::{PeerMessage, owner};
use tidelog::internal::{InboxReceiver, Options, Shard};
use tidelog_consensus::Replica;
use tidelog_io::Io;
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::{CrashPoint, Random, World};
use tidelog_testing::internal::{SimProcess, SimShard, net_options};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, NodeId, PartitionId, ShardId};

/// The names of the disk faults after which a process is allowed to fail.
pub(crate) const DISK_ERROR_FAULTS: [&str; 8] = [
    "write error",
    "short write",
    "no space",
    "sync error, data kept",
    "sync error, data doomed",
    "sync error, data dropped",
    "read error",
    "name error",
];

/// How a node's process exited, if the simulator did not kill it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ProcessExit {
    /// A clean stop.
    Stopped,
    /// The process failed with exit code 1 and this message.
    Failed(String),
    /// The machine lost power.
    Crashed,
    /// The start had a different result than the offline inspection tools predicted (invariant 23). This is a violation
    /// regardless of any injected faults.
    Mispredicted(String),
}

/// A running node process, with all of its shards.
pub(crate) struct Process {
    inner: SimProcess,
    /// The application that embeds the node, if this run has one.
    pub(crate) app: Option<EmbeddedApp>,
    /// The number of consecutive ticks after which the node requested another tick immediately. Used to detect busy
    /// loops.
    pub(crate) immediate_ticks: u32,
}

impl Process {
    /// The node on shard 0.
    pub(crate) fn node(&self) -> &tidelog::internal::Node {
        self.inner.node()
    }

    /// The I/O of shard 0.
    pub(crate) fn io(&self) -> &TapIo {
        tap(&self.inner.shards[0])
    }

    /// Shard 0.
    pub(crate) fn shard(&self) -> &Shard {
        self.node().shard()
    }

    /// All shards, in order of shard number.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.inner.shards.iter().map(|hosted| hosted.node.shard())
    }

    /// A shard by its number.
    pub(crate) fn shard_at(&self, shard: u32) -> &Shard {
        self.shards().nth(shard as usize).expect("the node has this shard")
    }

    /// Returns the number of the shard that owns `partition`.
    pub(crate) fn shard_of(&self, partition: PartitionId) -> u32 {
        owner(partition, self.inner.shards.len() as u32).get()
    }

    /// The replica of a partition.
    pub(crate) fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.shard_at(self.shard_of(partition)).replica(partition)
    }

    /// The partitions that have a replica on this node, possibly including the consistent core.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = u64> {
        self.shards().flat_map(Shard::partitions).map(PartitionId::get)
    }

    /// The replicas of all partitions except the consistent core.
    fn data_replicas(&self) -> impl Iterator<Item = (u64, &Replica)> {
        let partitions = self.partitions().filter(|id| *id != PartitionId::CORE.get());
        partitions.filter_map(|id| Some((id, self.replica(PartitionId(id))?)))
    }

    pub(crate) fn io_of(&mut self, shard: u32) -> &mut TapIo {
        <dyn Any>::downcast_mut(&mut *self.inner.shards[shard as usize].io).expect("each shard has a tap")
    }

    /// Returns the number of operations and bytes in flight.
    pub(crate) fn in_flight_load(&self) -> (usize, u64) {
        let loads = self.inner.shards.iter().map(|hosted| tap(hosted).in_flight_load());
        loads.fold((0, 0), |total, shard| (total.0 + shard.0, total.1 + shard.1))
    }

    /// Whether `message` quotes an error that the simulated device returned to one of this process's shards.
    pub(crate) fn quotes_device_error(&self, message: &str) -> bool {
        self.inner.shards.iter().any(|hosted| tap(hosted).quotes_device_error(message))
    }

    /// Returns the status of the replicas of all shards.
    pub(crate) fn status(&self) -> Vec<PartitionStatus> {
        self.inner.shards.iter().flat_map(|hosted| hosted.node.status().partitions).collect()
    }
}

/// The replicas on all shards of a node.
pub(crate) struct Replicas<'a>(Vec<&'a Shard>);

impl Replicas<'_> {
    pub(crate) fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.0.iter().find_map(|shard| shard.replica(partition))
    }
}

/// One machine of the cluster.
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) process: Option<Process>,
    /// The number of processes started so far.
    pub(crate) boots: u64,
    /// The number of shards.
    pub(crate) shards: u32,
    /// The run id (see `run_id_of`) of each shard's WAL at the last call of `take_released`.
    last_run_ids: BTreeMap<u32, (u64, u64)>,
    sent: SentMessages,
    /// The number of responses from earlier generations that were redelivered to this node after it became leader
    /// again.
    late_responses: Rc<Cell<u64>>,
    /// The partition whose messages this node drops.
    dropped_partition: Rc<Cell<Option<PartitionId>>>,
    pub(crate) journal: Journal,
    /// The accumulated counters of the embedding applications in this node's earlier processes.
    past_app_counters: AppCounters,
}

impl Node {
    /// The messages that [`Self::take_sent`] will return.
    #[cfg(test)]
    pub(crate) fn sent(&self) -> Vec<(NodeId, PeerMessage)> {
        self.sent.borrow().clone()
    }

    /// Takes the messages that the node sent to peers since the last call.
    pub(crate) fn take_sent(&self) -> Vec<(NodeId, PeerMessage)> {
        std::mem::take(&mut self.sent.borrow_mut())
    }

    /// Takes the positions of the WAL files that a shard renamed or removed since the last call. Each comes with
    /// whether the WAL stayed open throughout, or was being opened in the meantime.
    pub(crate) fn take_released(&mut self, shard: u32) -> Vec<(u64, RemovalPhase)> {
        let run_id = self.run_id_of(shard);
        let Some(process) = &mut self.process else { return Vec::new() };
        let previous_run_id = self.last_run_ids.insert(shard, run_id);
        let running = process.shard_at(shard).wal().is_some() && previous_run_id == Some(run_id);
        let phase = if running { RemovalPhase::Running } else { RemovalPhase::Recovering };
        process.io_of(shard).take_released().into_iter().map(|position| (position, phase)).collect()
    }

    /// Takes the steps that the node's state machines applied since the last call.
    pub(crate) fn take_applied(&self) -> Vec<MachineStep> {
        self.journal.take()
    }

    /// Returns the boot count and the WAL epoch of a shard. The pair changes whenever the process restarts or the WAL
    /// is reopened.
    pub(crate) fn run_id_of(&self, shard: u32) -> (u64, u64) {
        let epoch =
            self.process.as_ref().and_then(|p| p.shard_at(shard).recovery()).map_or(0, |report| report.epoch);
        (self.boots, epoch)
    }
}

/// All nodes of a run, whether they are up or down.
pub(crate) struct Cluster {
    world: World,
    pub(crate) profile: Profile,
    pub(crate) nodes: BTreeMap<u64, Node>,
    /// Nodes that lost their first disk and start with `--join`.
    pub(crate) joined: BTreeSet<u64>,
    /// Nodes that run a newer version, which supports one more feature level.
    pub(crate) upgraded: BTreeSet<u64>,
    pub(crate) node_configs: NodeConfigs,
}

impl Cluster {
    pub(crate) fn new(world: &World, profile: &Profile) -> Cluster {
        let nodes = profile.all_nodes().map(|id| {
            world.watch_durable(id);
            let node = Node {
                id,
                process: None,
                boots: 0,
                shards: profile.shards_of(id),
                last_run_ids: BTreeMap::new(),
                sent: SentMessages::default(),
                late_responses: Rc::default(),
                dropped_partition: Rc::default(),
                journal: Journal::new(profile.machine_profile, id, world.seed()),
                past_app_counters: AppCounters::default(),
            };
            (id, node)
        });
        let mut node_configs = NodeConfigs::default();
        node_configs.use_host_names = profile.host_names;
        let (world, profile, nodes) = (world.clone(), profile.clone(), nodes.collect());
        Cluster { nodes, world, profile, joined: BTreeSet::new(), upgraded: BTreeSet::new(), node_configs }
    }

    /// Starts a node's process. Returns its exit if it failed to start. If `crash` is set, the machine loses power at
    /// that disk operation during startup.
    pub(crate) fn boot(&mut self, id: u64, crash: Option<(u64, CrashPoint)>) -> Option<ProcessExit> {
        let node = self.nodes.get_mut(&id)?;
        let _span = log_span(&self.world, id);
        tracing::info!("simulator: starting the process");
        let mut options =
            Options { joins: self.joined.contains(&id), ..self.profile.options(id, &self.world) };
        self.node_configs.configure(&self.world, &mut options);
        if self.upgraded.contains(&id) {
            options.feature_level += 1;
        }
        let (world, limits) = (self.world.clone(), self.profile.net_limits());
        let net_options_for = |options: &Options| NetOptions {
            limits: limits.clone(),
            election_timeout: options.replication.election_timeout,
            listen: world.address(id, PORT + options.shard.get() as u16).into(),
            seeds: options.seeds.clone(),
            security: if self.profile.certificates {
                crate::certificate::security(options.node)
            } else {
                Default::default()
            },
            ..net_options(options)
        };
        node.sent.borrow_mut().clear();
        node.journal.restart();
        node.boots += 1;
        let (sent, late_responses, dropped_partition) =
            (node.sent.clone(), node.late_responses.clone(), node.dropped_partition.clone());
        let transport = |options: &Options| {
            let inner = Box::new(NetTransport::new(net_options_for(options)));
            Box::new(TapTransport::new(
                inner,
                sent.clone(),
                late_responses.clone(),
                dropped_partition.clone(),
            ))
        };
        let shared = SharedIo::new(self.world.boot(id));
        let mut io = TapIo::new(shared.for_shard(0));
        let (has_state_machines, journal) = (self.profile.has_state_machines(id), node.journal.clone());
        let new_factory = || -> tidelog::embedded::MachineFactory {
            let journal = journal.clone();
            Box::new(move |partition| has_state_machines.then(|| journal.new_state_machine(partition.id)))
        };
        // Get the inspection tools' prediction before the WAL is opened, because opening it also writes to the disk.
        // The prediction is only checked if no disk error occurs meanwhile, because intermittent faults can give two
        // readers different results.
        let disk_error_count = |world: &World| -> u64 {
            let counts = world.fault_counts();
            // A WAL that runs out of space while it opens waits for space instead of failing.
            DISK_ERROR_FAULTS
                .iter()
                .filter(|fault| **fault != "no space")
                .filter_map(|fault| counts.get(fault))
                .sum()
        };
        let errors_before = disk_error_count(&self.world);
        let dry_run = tidelog::internal::directory::DryRun::for_shard(&mut io, &options);
        if let Some((operation, moment)) = crash {
            self.world.crash_at(id, operation, moment);
        }
        let page = |bytes: Vec<u8>| bytes.chunks(PAGE_BYTES).find_map(|page| Identity::decode(page).ok());
        let identity = self.world.read_raw(id, options.data_dir.file("identity", ShardId(0))).and_then(page);
        if self.node_configs.short_retention.contains(&id)
            && identity.as_ref().is_some_and(|it| it.bootstrapped.is_some())
        {
            (options.retention_age, options.retention_bytes) =
                (Some(Duration::from_millis(100)), Some(4 << 10));
        }
        let prediction = OpenPrediction::predict(
            &mut io,
            &options,
            identity.map_or(0, |identity| identity.wal_epoch.into()),
            dry_run,
        );
        let is_multi_shard = node.shards > 1;
        let mut channels = Vec::new();
        if self.profile.embedded || is_multi_shard {
            let new_channel =
                |_| tidelog::internal::engine::command_channel(options.limits.inbox, io.waker());
            channels.extend((0..node.shards).map(new_channel));
        }
        if is_multi_shard {
            connect_shards(&mut channels);
        }
        let mut channels = channels.into_iter();
        let (sender, commands) = channels
            .next()
            .map_or((None, InboxReceiver::detached()), |(sender, commands)| (Some(sender), commands));
        let mut inner = SimProcess::default();
        let opened =
            inner.open_shard(Box::new(io), options.clone(), transport(&options), commands, new_factory());
        let opened = opened.map(|()| inner.node());
        let mismatch =
            if disk_error_count(&self.world) == errors_before { prediction.mismatch(&opened) } else { None };
        if let Some(description) = mismatch.filter(|_| shared.is_alive()) {
            return Some(ProcessExit::Mispredicted(description));
        }
        if let Err(error) = opened {
            return Some(if shared.is_alive() {
                ProcessExit::Failed(error.to_string())
            } else {
                ProcessExit::Crashed
            });
        }
        self.world.sleep_until(id, Some(inner.now()));
        let (boots, partitions, mut other_senders) = (node.boots, self.profile.partitions, Vec::new());
        for (shard, (sender, commands)) in (1..).zip(channels) {
            let options = options.for_shard(ShardId(shard), node.shards);
            let (io, transport) = (Box::new(TapIo::new(shared.for_shard(shard))), transport(&options));
            inner
                .open_shard(io, options, transport, commands, new_factory())
                .expect("shards other than 0 open nothing at this point");
            other_senders.push(sender);
        }
        let app = sender.filter(|_| self.profile.embedded).map(|sender| {
            let random = Random::new(self.world.trace_hash() ^ id ^ (boots << 32));
            EmbeddedApp::new(
                id,
                boots,
                partitions,
                self.profile.machine_profile.state_loss_node == Some(id)
                    || self.profile.machine_profile.is_log_only(id),
                sender.handles_with(other_senders).seeded(id << 32 | boots),
                random,
            )
        });
        node.process = Some(Process { inner, app, immediate_ticks: 0 });
        None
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
        let node = self.nodes.get_mut(&id)?;
        let process = node.process.as_mut()?;
        let _span = log_span(&self.world, id);
        let exit = match process.inner.tick() {
            Ok(Some(deadline)) => {
                let is_immediate = deadline <= process.inner.now();
                process.immediate_ticks = if is_immediate { process.immediate_ticks + 1 } else { 0 };
                self.world.sleep_until(id, Some(deadline));
                return None;
            }
            Ok(None) => ProcessExit::Stopped,
            Err(_) if !process.io().is_alive() => ProcessExit::Crashed,
            Err(error) => ProcessExit::Failed(error.to_string()),
        };
        Some(exit)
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
        let Some(Process { inner, app: Some(app), .. }) =
            self.nodes.get_mut(&id).and_then(|node| node.process.as_mut())
        else {
            return Ok(());
        };
        let replicas = Replicas(inner.shards.iter().map(|hosted| hosted.node.shard()).collect());
        app.tick(
            inner.now(),
            may_send,
            may_set_cursors && self.profile.disk_bytes.is_none(),
            &replicas,
            checkers,
        )
    }

    /// Returns the summed counters of all embedding applications, past and present.
    pub(crate) fn app_counters(&self) -> AppCounters {
        let mut total = AppCounters::default();
        for node in self.nodes.values() {
            total += node.past_app_counters;
            if let Some(app) = node.process.as_ref().and_then(|process| process.app.as_ref()) {
                total += app.counters();
            }
        }
        total
    }

    /// Whether no embedding application has a request pending.
    pub(crate) fn apps_are_idle(&self) -> bool {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        processes.filter_map(|process| process.app.as_ref()).all(EmbeddedApp::is_idle)
    }

    /// Removes a process that exited or crashed, and saves the counters of its application.
    pub(crate) fn reap_process(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            let reaped = node.process.take();
            if let Some(app) = reaped.and_then(|process| process.app) {
                node.past_app_counters += app.counters();
            }
        }
    }

    /// Makes a node drop all messages of one partition from now on. `None` ends this.
    #[cfg(test)]
    pub(crate) fn drop_messages_of(&self, id: u64, partition: Option<PartitionId>) {
        self.nodes[&id].dropped_partition.set(partition);
    }

    /// Returns the number of responses from earlier generations that were redelivered to leaders.
    pub(crate) fn late_responses(&self) -> u64 {
        self.nodes.values().map(|node| node.late_responses.get()).sum()
    }

    /// Begins a clean stop.
    pub(crate) fn stop(&mut self, id: u64) {
        if let Some(process) = self.nodes.get_mut(&id).and_then(|n| n.process.as_mut()) {
            process.inner.shards.iter_mut().for_each(|hosted| hosted.node.stop());
            self.world.wake(id);
        }
    }

    /// Returns the nodes whose process is running.
    pub(crate) fn running_nodes(&self) -> Vec<u64> {
        self.nodes.values().filter(|n| n.process.is_some()).map(|n| n.id).collect()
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

    /// Finds a partition whose replica on node `id` has entries that are certainly corrupt, as opposed to *suspect*
    /// (possibly just a torn write). Returns the partition and its first corrupt entry.
    pub(crate) fn confirmed_corruption(&self, id: u64) -> Option<(u64, Index)> {
        self.nodes.get(&id)?.process.as_ref()?.data_replicas().find_map(|(partition, replica)| {
            let first = replica.log().corrupt_from(Index(1))?;
            (replica.log().corrupt_entries() > replica.log().suspect_entries()).then_some((partition, first))
        })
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
        let (partition, index) = (PartitionId(partition), Index(index));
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
    pub(crate) fn status(&self, id: u64) -> Option<tidelog::internal::request::NodeStatus> {
        let process = self.nodes.get(&id)?.process.as_ref()?;
        let mut merged = process.node().status();
        for shard_status in process.inner.shards[1..].iter().map(|hosted| hosted.node.status()) {
            merged.partitions.extend(shard_status.partitions);
            merged.scrub.extend(shard_status.scrub);
            merged.waits.extend(shard_status.waits);
            merged.reports.extend(shard_status.reports);
        }
        Some(merged)
    }

    pub(crate) fn replica(&self, id: u64, partition: PartitionId) -> Option<&Replica> {
        self.nodes.get(&id)?.process.as_ref()?.replica(partition)
    }

    /// Whether a replica on a node other than `id` has an intact copy of the entry.
    fn is_intact_elsewhere(&self, id: u64, partition: PartitionId, index: Index) -> bool {
        let others = self.nodes.keys().filter(|other| **other != id);
        others.filter_map(|other| self.replica(*other, partition)).any(|replica| {
            let watermarks = replica.watermarks();
            let is_retained = watermarks.low_water <= index && index <= watermarks.last;
            is_retained && replica.log().corrupt_from(index) != Some(index)
        })
    }

    /// Whether the entry may be removed on node `id`. It must be covered by a snapshot or lie below the log start.
    /// Earlier corrupt entries are removed with it, so their effects must be known, or recoverable from another
    /// replica.
    fn is_removable(&self, id: u64, partition: PartitionId, index: Index) -> bool {
        let Some(replica) = self.replica(id, partition) else { return false };
        // A state machine needs its unapplied entries even below the log start. Only its snapshot covers them.
        let start = if self.profile.has_state_machines(id) { Index(1) } else { replica.status().log_start };
        let after_snapshot = replica.log().snapshot().index.next();
        // A log that has settings retains its records from its log start on, even if a snapshot covers them.
        let retained_from = if replica.state().settings_version().is_some() {
            replica.status().log_start
        } else {
            after_snapshot
        };
        if after_snapshot.min(retained_from).max(start) <= index || !replica.log().is_known(index) {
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
    pub(crate) fn is_unable_to_elect(&self, partitions: &[u64]) -> bool {
        let processes: Vec<_> = self.nodes.values().filter_map(|node| node.process.as_ref()).collect();
        let mut any_blocked = false;
        for partition in partitions.iter().copied().map(PartitionId) {
            let replicas: Vec<_> =
                processes.iter().filter_map(|process| process.replica(partition)).collect();
            if !replicas.iter().any(|replica| replica.is_leader()) {
                if undecidable_entry(&replicas).is_none() {
                    return false;
                }
                any_blocked = true;
            }
        }
        any_blocked
    }

    /// Describes a node's scrub statistics and the watermarks of one of its replicas, for failure reports.
    pub(crate) fn describe_scrub(&self, id: u64, partition: u64) -> String {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let shard = process.map(|process| process.shard_at(process.shard_of(PartitionId(partition))));
        let watermarks = shard
            .and_then(|shard| shard.replica(PartitionId(partition)))
            .map(|r| (r.watermarks(), r.log().snapshot()));
        format!("{:?}, {watermarks:?}", shard.and_then(|shard| shard.wal()).map(|wal| wal.scrub_stats()))
    }

    /// Returns the last corrupt range that the scrubber found on each node.
    pub(crate) fn scrub_findings(&self) -> Vec<(u64, String)> {
        let wals =
            self.nodes.values().filter_map(|node| Some((node.id, node.process.as_ref()?.shard().wal()?)));
        let findings = wals.map(|(id, wal)| (id, wal.scrub_stats().last_corruption.clone()));
        findings.filter(|(_, location)| !location.is_empty()).collect()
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
                status.disk_trouble,
                status.waiting_bytes,
                status.stalled_ms,
                process.shard().wal().map(|wal| wal.stats())
            ));
            for p in process.status() {
                lines.push(format!(
                    "  partition {}: {} of {:?} in generation {}, high-water {}, applied {:?}, offsets {}..{}, durable {}, last {}, low-water {}, snapshot {}, corrupt {} from {:?}, unknown {:?}, needs_snapshot {:?}, lost {:?}, contradicted {}, excluded {:?}, peers {:?}",
                    p.partition,
                    p.role,
                    p.leader,
                    p.generation,
                    p.high_water,
                    p.applied,
p.start,
p.end,
p.durable,
                    p.last,
                    p.low_water,
                    p.snapshot,
                    p.corrupt_entries,
                    process.replica(p.partition).and_then(|r| r.log().corrupt_from(Index(1))),
                    process.replica(p.partition).and_then(|r| r.log().unknown_from(Index(1))),
                    p.needs_snapshot,
                    p.lost,
                    p.contradicted,
                    process.replica(p.partition).map(|r| r.status().excluded),
                    process.replica(p.partition).map(|r| r.followers().collect::<Vec<_>>()),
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

fn tap(shard: &SimShard) -> &TapIo {
    <dyn Any>::downcast_ref(&*shard.io).expect("each shard has a tap")
}

/// Labels a node's log messages with its id and the simulated time, until the returned span is dropped.
pub(crate) fn log_span(world: &World, node: u64) -> tracing::span::EnteredSpan {
    tracing::info_span!("node", id = node, ms = world.now() / 1_000_000).entered()
}
