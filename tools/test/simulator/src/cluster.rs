//! The nodes: production code over production transports in a simulated world. They are started, driven and
//! ended here.

use crate::checkers::{Checkers, RemovalPhase, Verdict};
use crate::embedder::{Embedder, EmbedderCounters};
use crate::foretold::OpeningPrediction;
use crate::machine::{Journal, MachineStep};
use crate::platter;
use crate::profile::{PORT, Profile};
use crate::shared_io::SharedIo;
use crate::statements::Statements;
use crate::tap::{SentMessages, TapIo, TapTransport};
use crate::undecided::undecided;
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
use tidelog::internal::{Commands, Options, Shard};
use tidelog_consensus::Replica;
use tidelog_io::Io;
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::{CrashPoint, Random, World};
use tidelog_testing::internal::{SimProcess, SimShard, net_options};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, NodeId, PartitionId, ShardId};

/// The faults that excuse a failed process.
pub(crate) const DISK_TROUBLE: [&str; 8] = [
    "write error",
    "short write",
    "no space",
    "sync error, data kept",
    "sync error, data doomed",
    "sync error, data dropped",
    "read error",
    "name error",
];

/// The way in which a node's process ended by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ProcessExit {
    /// A clean stop.
    Stopped,
    /// The process failed with exit code 1 and this message.
    Failed(String),
    /// The machine lost power.
    Crashed,
    /// The start had a different result than the tools predicted (invariant 23). No fault excuses that.
    Misjudged(String),
}

/// A process.
pub(crate) struct Process {
    inner: SimProcess,
    /// The embedding program, if the node has an active one.
    pub(crate) embedder: Option<Embedder>,
    /// The number of consecutive turns after which the node requested an immediate next turn.
    pub(crate) hurried: u32,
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

    /// All shards, in their order.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.inner.shards.iter().map(|hosted| hosted.node.shard())
    }

    /// A shard by its number.
    pub(crate) fn at(&self, shard: u32) -> &Shard {
        self.shards().nth(shard as usize).expect("the node has this shard")
    }

    /// The number of the shard that holds a partition.
    pub(crate) fn holder(&self, partition: PartitionId) -> u32 {
        owner(partition, self.inner.shards.len() as u32).get()
    }

    /// The replica of a partition.
    pub(crate) fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.at(self.holder(partition)).replica(partition)
    }

    /// The partitions that have a replica here. The core may be one of them.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = u64> {
        self.shards().flat_map(Shard::partitions).map(PartitionId::get)
    }

    /// The replicas of all partitions but the core.
    fn data_replicas(&self) -> impl Iterator<Item = (u64, &Replica)> {
        let partitions = self.partitions().filter(|id| *id != PartitionId::CORE.get());
        partitions.filter_map(|id| Some((id, self.replica(PartitionId(id))?)))
    }

    pub(crate) fn io_of(&mut self, shard: u32) -> &mut TapIo {
        <dyn Any>::downcast_mut(&mut *self.inner.shards[shard as usize].io).expect("each shard has a tap")
    }

    /// Returns the number of operations and bytes in flight.
    pub(crate) fn load(&self) -> (usize, u64) {
        let loads = self.inner.shards.iter().map(|hosted| tap(hosted).load());
        loads.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1))
    }

    /// Whether `message` quotes an error that the device gave to one of its shards.
    pub(crate) fn explains(&self, message: &str) -> bool {
        self.inner.shards.iter().any(|hosted| tap(hosted).explains(message))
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
    /// The process and epoch of each shard's WAL at the last check.
    looked_at: BTreeMap<u32, (u64, u64)>,
    sent: SentMessages,
    /// The number of answers to earlier leaderships that were delivered late.
    late: Rc<Cell<u64>>,
    /// The partition whose messages this node drops.
    deaf_to: Rc<Cell<Option<PartitionId>>>,
    pub(crate) journal: Journal,
    /// The totals of the embedders of earlier processes.
    embedded: EmbedderCounters,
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

    /// Takes the positions of the files that a shard released since the last call. Each says whether the WAL was
    /// opened meanwhile.
    pub(crate) fn take_released(&mut self, shard: u32) -> Vec<(u64, RemovalPhase)> {
        let run_id = self.run_id_of(shard);
        let Some(process) = &mut self.process else { return Vec::new() };
        let before = self.looked_at.insert(shard, run_id);
        let running = process.at(shard).wal().is_some() && before == Some(run_id);
        let by = if running { RemovalPhase::Running } else { RemovalPhase::Opening };
        process.io_of(shard).take_released().into_iter().map(|base| (base, by)).collect()
    }

    /// Takes the steps that the node's state machines applied since the last call.
    pub(crate) fn take_applied(&self) -> Vec<MachineStep> {
        self.journal.take()
    }

    /// Returns the process number and the epoch of a shard's WAL.
    pub(crate) fn run_id_of(&self, shard: u32) -> (u64, u64) {
        let opened =
            self.process.as_ref().and_then(|p| p.at(shard).recovery()).map_or(0, |report| report.epoch);
        (self.boots, opened)
    }
}

/// The cluster.
pub(crate) struct Cluster {
    world: World,
    pub(crate) profile: Profile,
    pub(crate) nodes: BTreeMap<u64, Node>,
    /// Nodes that lost their first disk and start with `--join`.
    pub(crate) joined: BTreeSet<u64>,
    /// Nodes that run a later version, which supports one more feature level.
    pub(crate) updated: BTreeSet<u64>,
    pub(crate) statements: Statements,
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
                looked_at: BTreeMap::new(),
                sent: SentMessages::default(),
                late: Rc::default(),
                deaf_to: Rc::default(),
                journal: Journal::new(profile.states, id, world.seed()),
                embedded: EmbedderCounters::default(),
            };
            (id, node)
        });
        let mut statements = Statements::default();
        statements.named = profile.host_names;
        let (world, profile, nodes) = (world.clone(), profile.clone(), nodes.collect());
        Cluster { nodes, world, profile, joined: BTreeSet::new(), updated: BTreeSet::new(), statements }
    }

    /// Starts a node's process. Returns how it ended if it failed to start. With `crash`, the machine loses power at
    /// that disk operation of the start.
    pub(crate) fn boot(&mut self, id: u64, crash: Option<(u64, CrashPoint)>) -> Option<ProcessExit> {
        let node = self.nodes.get_mut(&id)?;
        let _span = log_span(&self.world, id);
        tracing::info!("simulator: the process starts");
        let mut options =
            Options { joins: self.joined.contains(&id), ..self.profile.options(id, &self.world) };
        self.statements.configure(&self.world, &mut options);
        if self.updated.contains(&id) {
            options.feature_level += 1;
        }
        let (world, limits) = (self.world.clone(), self.profile.net_limits());
        let net = |options: &Options| NetOptions {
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
        let (sent, late, deaf_to) = (node.sent.clone(), node.late.clone(), node.deaf_to.clone());
        let transport = |options: &Options| {
            let inner = Box::new(NetTransport::new(net(options)));
            Box::new(TapTransport::new(inner, sent.clone(), late.clone(), deaf_to.clone()))
        };
        let shared = SharedIo::new(self.world.node(id));
        let mut io = TapIo::new(shared.of(0));
        let (machines, journal) = (self.profile.has_machines(id), node.journal.clone());
        let factory = || -> tidelog::embedded::MachineFactory {
            let journal = journal.clone();
            Box::new(move |partition| machines.then(|| journal.machine(partition.id)))
        };
        // Get the tools' prediction before the WAL is opened, because opening also writes. A device with intermittent
        // faults may give two readers different results.
        let errors = |world: &World| -> u64 {
            let counts = world.fault_counts();
            // An opening that lacks space waits, and is not refused.
            DISK_TROUBLE
                .iter()
                .filter(|fault| **fault != "no space")
                .filter_map(|fault| counts.get(fault))
                .sum()
        };
        let before = errors(&self.world);
        let start = tidelog::internal::directory::DryRun::of(&mut io, &options);
        if let Some((operation, moment)) = crash {
            self.world.crash_at(id, operation, moment);
        }
        let page = |bytes: Vec<u8>| bytes.chunks(PAGE_BYTES).find_map(|page| Identity::decode(page).ok());
        let identity = self.world.read_raw(id, options.data_dir.file("identity", ShardId(0))).and_then(page);
        if self.statements.stale_files.contains(&id)
            && identity.as_ref().is_some_and(|it| it.bootstrapped.is_some())
        {
            (options.retention_age, options.retention_bytes) =
                (Some(Duration::from_millis(100)), Some(4 << 10));
        }
        let said = OpeningPrediction::of(
            &mut io,
            &options,
            identity.map_or(0, |identity| identity.wal_epoch.into()),
            start,
        );
        let several = node.shards > 1;
        let mut ends = Vec::new();
        if self.profile.embedded || several {
            let end = |_| tidelog::internal::engine::commands(options.limits.inbox, io.waker());
            ends.extend((0..node.shards).map(end));
        }
        if several {
            connect_shards(&mut ends);
        }
        let mut ends = ends.into_iter();
        let (handing, commands) =
            ends.next().map_or((None, Commands::none()), |(handing, commands)| (Some(handing), commands));
        let mut inner = SimProcess::default();
        let opened =
            inner.open_shard(Box::new(io), options.clone(), transport(&options), commands, factory());
        let opened = opened.map(|()| inner.node());
        let disagreement = if errors(&self.world) == before { said.disagrees(&opened) } else { None };
        if let Some(what) = disagreement.filter(|_| shared.is_alive()) {
            return Some(ProcessExit::Misjudged(what));
        }
        if let Err(error) = opened {
            return Some(if shared.is_alive() {
                ProcessExit::Failed(error.to_string())
            } else {
                ProcessExit::Crashed
            });
        }
        self.world.sleep_until(id, Some(inner.now()));
        let (boots, partitions, mut handings) = (node.boots, self.profile.partitions, Vec::new());
        for (shard, (handing, commands)) in (1..).zip(ends) {
            let options = options.of_shard(ShardId(shard), node.shards);
            let (io, transport) = (Box::new(TapIo::new(shared.of(shard))), transport(&options));
            inner.open_shard(io, options, transport, commands, factory()).expect("it opens nothing yet");
            handings.push(handing);
        }
        let embedder = handing.filter(|_| self.profile.embedded).map(|handing| {
            let random = Random::new(self.world.trace_hash() ^ id ^ (boots << 32));
            Embedder::new(
                id,
                boots,
                partitions,
                self.profile.states.loser == Some(id) || self.profile.states.is_plain(id),
                handing.handles_with(handings).seeded(id << 32 | boots),
                random,
            )
        });
        node.process = Some(Process { inner, embedder, hurried: 0 });
        None
    }

    /// Starts a second process of the node on another machine, whose disk is a copy. Returns how it ended, if it did.
    pub(crate) fn boot_double(&mut self, id: u64, machine: u64) -> Option<ProcessExit> {
        let options = self.profile.options(id, &self.world);
        let mut net = net_options(&options);
        net.listen = self.world.address(machine, net.listen.port()).into();
        let error = SimProcess::server(Box::new(self.world.node(machine)), options, net).err();
        self.world.kill(machine);
        error.map(|error| ProcessExit::Failed(error.to_string()))
    }

    /// Gives a node a turn. Returns how its process ended, if it did.
    pub(crate) fn turn(&mut self, id: u64) -> Option<ProcessExit> {
        let node = self.nodes.get_mut(&id)?;
        let process = node.process.as_mut()?;
        let _span = log_span(&self.world, id);
        let end = match process.inner.turn() {
            Ok(Some(deadline)) => {
                let at_once = deadline <= process.inner.now();
                process.hurried = if at_once { process.hurried + 1 } else { 0 };
                self.world.sleep_until(id, Some(deadline));
                return None;
            }
            Ok(None) => ProcessExit::Stopped,
            Err(_) if !process.io().is_alive() => ProcessExit::Crashed,
            Err(error) => ProcessExit::Failed(error.to_string()),
        };
        Some(end)
    }

    /// Returns the hello that a node's process sends to its peers.
    pub(crate) fn hello(&self, id: u64) -> Option<Hello> {
        self.nodes.get(&id)?.process.as_ref()?.node().hello()
    }

    /// Gives the embedder a turn after its node's turn.
    pub(crate) fn embed(&mut self, id: u64, asks: bool, holds: bool, checkers: &mut Checkers) -> Verdict {
        let Some(Process { inner, embedder: Some(embedder), .. }) =
            self.nodes.get_mut(&id).and_then(|node| node.process.as_mut())
        else {
            return Ok(());
        };
        let replicas = Replicas(inner.shards.iter().map(|hosted| hosted.node.shard()).collect());
        embedder.turn(inner.now(), asks, holds && self.profile.disk_bytes.is_none(), &replicas, checkers)
    }

    /// Returns the totals of all embedders.
    pub(crate) fn embedded(&self) -> EmbedderCounters {
        let mut all = EmbedderCounters::default();
        for node in self.nodes.values() {
            all += node.embedded;
            if let Some(embedder) = node.process.as_ref().and_then(|process| process.embedder.as_ref()) {
                all += embedder.done();
            }
        }
        all
    }

    /// Whether no embedder waits for anything.
    pub(crate) fn embedders_idle(&self) -> bool {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        processes.filter_map(|process| process.embedder.as_ref()).all(Embedder::is_idle)
    }

    /// Takes a process that ended, or whose machine is gone, out of the cluster.
    pub(crate) fn reap_process(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            let gone = node.process.take();
            if let Some(embedder) = gone.and_then(|process| process.embedder) {
                node.embedded += embedder.done();
            }
        }
    }

    /// Makes a node drop all messages of one partition from now on. `None` ends this.
    #[cfg(test)]
    pub(crate) fn drop_messages_of(&self, id: u64, partition: Option<PartitionId>) {
        self.nodes[&id].deaf_to.set(partition);
    }

    /// Returns the number of answers to earlier leaderships that were delivered late.
    pub(crate) fn late_answers(&self) -> u64 {
        self.nodes.values().map(|node| node.late.get()).sum()
    }

    /// Begins a clean stop.
    pub(crate) fn stop(&mut self, id: u64) {
        if let Some(process) = self.nodes.get_mut(&id).and_then(|n| n.process.as_mut()) {
            process.inner.shards.iter_mut().for_each(|hosted| hosted.node.stop());
            self.world.wake(id);
        }
    }

    /// Nodes whose process runs.
    pub(crate) fn up(&self) -> Vec<u64> {
        self.nodes.values().filter(|n| n.process.is_some()).map(|n| n.id).collect()
    }

    /// Returns (node, partition, count) for each replica with known damaged entries that can be repaired.
    pub(crate) fn damaged(&self) -> Vec<(u64, u64, u64)> {
        let mut out = BTreeMap::new();
        for (id, partition, index) in self.every_damaged() {
            if self.can_be_whole(id, partition, index) {
                *out.entry((id, partition)).or_insert(0) += 1;
            }
        }
        out.into_iter().map(|((id, partition), count)| (id, partition, count)).collect()
    }

    /// Finds a partition of a node with damaged entries that are not merely suspect, and its first damaged entry.
    pub(crate) fn proven_damage(&self, id: u64) -> Option<(u64, Index)> {
        self.nodes.get(&id)?.process.as_ref()?.data_replicas().find_map(|(partition, replica)| {
            let first = replica.log().damaged_from(Index(1))?;
            (replica.log().damaged_entries() > replica.log().suspect_entries()).then_some((partition, first))
        })
    }

    /// Returns (node, partition, index) for every entry that a replica knows to be damaged.
    pub(crate) fn every_damaged(&self) -> Vec<(u64, u64, u64)> {
        let mut out = Vec::new();
        for (id, process) in self.nodes.values().filter_map(|node| Some((node.id, node.process.as_ref()?))) {
            for (partition, replica) in process.data_replicas() {
                let mut from = Index(1);
                while let Some(index) = replica.log().damaged_from(from) {
                    out.push((id, partition, index.0));
                    from = index.next();
                }
            }
        }
        out
    }

    /// Whether a replica can get rid of this damaged entry: another replica keeps it, or it may be removed here. Only a
    /// snapshot replaces an entry that no other replica keeps.
    pub(crate) fn can_be_whole(&self, id: u64, partition: u64, index: u64) -> bool {
        let (partition, index) = (PartitionId(partition), Index(index));
        self.is_kept_beside(id, partition, index) || self.may_go(id, partition, index)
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
        let mut all = process.node().status();
        for part in process.inner.shards[1..].iter().map(|hosted| hosted.node.status()) {
            all.partitions.extend(part.partitions);
            all.scrub.extend(part.scrub);
            all.waits.extend(part.waits);
            all.reports.extend(part.reports);
        }
        Some(all)
    }

    pub(crate) fn replica(&self, id: u64, partition: PartitionId) -> Option<&Replica> {
        self.nodes.get(&id)?.process.as_ref()?.replica(partition)
    }

    /// Whether a replica on another node than `id` has the entry intact.
    fn is_kept_beside(&self, id: u64, partition: PartitionId, index: Index) -> bool {
        let others = self.nodes.keys().filter(|other| **other != id);
        others.filter_map(|other| self.replica(*other, partition)).any(|replica| {
            let marks = replica.marks();
            let there = marks.low_water <= index && index <= marks.last;
            there && replica.log().damaged_from(index) != Some(index)
        })
    }

    /// Whether the entry may be removed on `id`. It must be covered by a snapshot or the log start. Earlier damaged
    /// entries go with it, so their effects must be known or recoverable.
    fn may_go(&self, id: u64, partition: PartitionId, index: Index) -> bool {
        let Some(replica) = self.replica(id, partition) else { return false };
        // A state machine needs its unapplied entries even below the log start. Only its snapshot covers them.
        let start = if self.profile.has_machines(id) { Index(1) } else { replica.status().log_start };
        let snapshot = replica.log().snapshot().index.next();
        // A log with settings keeps its records up to its start.
        let kept =
            if replica.state().settings_version().is_some() { replica.status().log_start } else { snapshot };
        if snapshot.min(kept).max(start) <= index || !replica.log().knows(index) {
            return false;
        }
        let mut from = Index(1);
        while let Some(lost) = replica.log().damaged_from(from).filter(|lost| *lost < index) {
            if !replica.log().knows(lost) && !self.is_kept_beside(id, partition, lost) {
                return false;
            }
            from = lost.next();
        }
        true
    }

    /// Whether some partition has no leader, and every such partition is unable to elect one.
    pub(crate) fn is_unable_to_elect(&self, partitions: &[u64]) -> bool {
        let processes: Vec<_> = self.nodes.values().filter_map(|node| node.process.as_ref()).collect();
        let mut waits = false;
        for partition in partitions.iter().copied().map(PartitionId) {
            let replicas: Vec<_> =
                processes.iter().filter_map(|process| process.replica(partition)).collect();
            if !replicas.iter().any(|replica| replica.is_leader()) {
                if undecided(&replicas).is_none() {
                    return false;
                }
                waits = true;
            }
        }
        waits
    }

    /// Describes a node's scrubbing results and the marks of one of its replicas.
    pub(crate) fn describe_scrub(&self, id: u64, partition: u64) -> String {
        let process = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let shard = process.map(|process| process.at(process.holder(PartitionId(partition))));
        let marks = shard
            .and_then(|shard| shard.replica(PartitionId(partition)))
            .map(|r| (r.marks(), r.log().snapshot()));
        format!("{:?}, {marks:?}", shard.and_then(|shard| shard.wal()).map(|wal| wal.scrubbed()))
    }

    /// The last damaged range that scrubbing found, by node.
    pub(crate) fn scrub_findings(&self) -> Vec<(u64, String)> {
        let logs =
            self.nodes.values().filter_map(|node| Some((node.id, node.process.as_ref()?.shard().wal()?)));
        let last = logs.map(|(id, wal)| (id, wal.scrubbed().last.clone()));
        last.filter(|(_, place)| !place.is_empty()).collect()
    }

    /// Every node and replica, a line each.
    pub(crate) fn describe(&self) -> Vec<String> {
        let mut out = Vec::new();
        for node in self.nodes.values() {
            let Some(process) = &node.process else {
                out.push(format!("node {}: down", node.id));
                for (path, bytes) in self.world.files(node.id) {
                    let head = self.world.durable_range(node.id, &path, 0, 4096).unwrap_or_default();
                    out.push(format!("  {path}: {bytes} bytes {:?}", platter::items(&head)));
                }
                continue;
            };
            let status = process.node().status();
            let (ops, bytes) = process.load();
            out.push(format!(
                "node {}: up {} ms, connected to {:?}, {ops} operations of {bytes} bytes in flight, space {:?} of {} needed ({}), {} bytes wait, stalled {} ms, log {:?}",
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
                out.push(format!(
                    "  partition {}: {} of {:?} in generation {}, mark {}, applied {:?}, offsets {}..{}, durable {}, last {}, low-water {}, snapshot {}, damaged {} from {:?}, unknown {:?}, needs_snapshot {:?}, lost {:?}, contradicted {}, excluded {:?}, peers {:?}",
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
                    p.damaged,
                    process.replica(p.partition).and_then(|r| r.log().damaged_from(Index(1))),
                    process.replica(p.partition).and_then(|r| r.log().unknown_from(Index(1))),
                    p.needs_snapshot,
                    p.lost,
                    p.contradicted,
                    process.replica(p.partition).map(|r| r.status().excluded),
                    process.replica(p.partition).map(|r| r.followers().collect::<Vec<_>>()),
                ));
            }
        }
        out
    }

    /// Returns the longest time without a leader that is acceptable once the faults have ended.
    pub(crate) fn patience(&self) -> Duration {
        self.profile.election_timeout_max() * 10
    }
}

fn tap(shard: &SimShard) -> &TapIo {
    <dyn Any>::downcast_ref(&*shard.io).expect("each shard has a tap")
}

/// Labels the log messages of a node with its id and the simulated time, until the result is dropped.
pub(crate) fn log_span(world: &World, node: u64) -> tracing::span::EnteredSpan {
    tracing::info_span!("node", id = node, ms = world.now() / 1_000_000).entered()
}
