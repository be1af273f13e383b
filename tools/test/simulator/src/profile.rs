//! The configuration of a run's cluster and clients, drawn from the seed. Limits are deliberately small, so that rare
//! code paths become common.
//!
//! A *scenario* is a test that takes a cluster through a fixed sequence of events. `default` is the name of the log
//! that the cluster creates when it bootstraps.

mod features;

use crate::schedule::Pace;
use crate::state_machine::StateMachineProfile;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::retention::RetentionOptions;
use tidelog::internal::{DataDir, Options};

use tidelog_net::internal::Limits;
use tidelog_sim::{Random, World};
use tidelog_types::{NodeId, ShardId};

/// The port on which nodes listen.
pub(crate) const PORT: u16 = 7101;
/// The id of the first client in the simulated world.
pub(crate) const FIRST_CLIENT_ID: u64 = 101;

/// The WAL bytes between checkpoints. Small, so that even a short run has many checkpoints.
const CHECKPOINT_EVERY: u64 = 256 << 10;

/// The maximum receive buffer of a connection.
const CONNECTION_BYTES: usize = 1 << 20;
/// The memory budget for all client requests and responses in flight.
const CLIENT_BYTES: usize = 16 << 20;
/// The budget for WAL reads in flight, including scrubbing and checkpoints.
const READ_BYTES: usize = 8 << 20;

/// The declared clock drift in parts per million. The world's clocks drift by at most half as much.
const DRIFT_PPM: u32 = 1000;

/// The largest wall-clock jump that nodes accept. The simulated clocks jump by up to an hour, and sometimes by a year.
pub(crate) const TIME_STEP_MAX: Duration = Duration::from_secs(20 * 60);

/// The message of panics that the simulator injects on purpose.
pub(crate) const INJECTED_PANIC: &str = "an injected bug";

/// An injected bug in the consistent core: panics when it applies a command that contains the word `poison`.
fn panic_on_poison(command: &[u8]) {
    assert!(!command.windows(6).any(|word| word == b"poison"), "{INJECTED_PANIC}");
}

/// Panics on one in 16 commands. Short, constant commands are exempt, because otherwise the node would never catch up.
fn panic_occasionally(command: &[u8]) {
    assert!(command.len() < 8 || !crc32c::crc32c(command).is_multiple_of(16), "{INJECTED_PANIC}");
}

/// Returns the default settings of a node that has peers.
fn default_config() -> Config {
    const TWO_NODES: &str = r#"
        node = { id = 1, data_dir = "/data/node" }
        [cluster]
        name = "simulated"
        partitions = 1
        nodes = [{ id = 1, address = "127.0.0.1:1" }, { id = 2, address = "127.0.0.1:2" }]
    "#;
    Config::parse(TWO_NODES, "node.toml").expect("the configuration is valid")
}

/// The initial retention of the log `default`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Retention {
    age: Option<Duration>,
    bytes: Option<u64>,
}

/// The size of the largest WAL batch, which also determines the size of a segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum BatchSize {
    /// For entries of up to 48 KiB. A workload must not write larger ones, because a follower would wait for ever for
    /// a batch with room for them.
    Small,
    Medium,
    /// Large enough for every legal entry, as in a production configuration.
    Large,
}

/// The values of the settings that affect the timing of writes. `Profile::options` shows which setting each field
/// controls, and `docs/reference/configuration.md` explains the settings.
#[derive(Clone, Copy, Debug)]
struct Tuning {
    leader_first: bool,
    starts_small: bool,
    allocate_from: u64,
    batch_delay: Duration,
    write_interval: Duration,
    padding_delay: Duration,
    batch_bytes_target: usize,
}

impl Tuning {
    const DEFAULT: Tuning = Tuning {
        leader_first: false,
        starts_small: false,
        allocate_from: 512 << 10,
        batch_delay: Duration::from_micros(300),
        write_interval: Duration::ZERO,
        padding_delay: Duration::ZERO,
        batch_bytes_target: 512 << 10,
    };
}

/// The configuration of a seed's cluster.
#[derive(Clone, Debug)]
pub(crate) struct Profile {
    /// The ids of the nodes.
    pub(crate) nodes: Vec<u64>,
    /// The number of partitions of the log `default`.
    pub(crate) partitions: u64,
    /// The number of replicas of each of those partitions.
    pub(crate) replication: usize,
    pub(crate) election_timeout: Duration,
    pub(crate) heartbeat: Duration,
    /// The percentage by which each node's election timeout exceeds `election_timeout`.
    election_extra_percent: Vec<u32>,
    /// Whether replicas have state machines.
    pub(crate) state_machines: bool,
    pub(crate) state_machine_profile: StateMachineProfile,
    /// The maximum payload length in bytes.
    pub(crate) payload_max: usize,
    /// The minimum payload length. It is 0 unless a script needs to fill disks.
    pub(crate) payload_min: usize,
    batches_in_flight: usize,
    tuning: Tuning,
    batch_size: BatchSize,
    /// Whether the length of segments follows the load after every second start of a node. Few seeds write enough for
    /// it to grow, so the other starts bring back the full length, from which it shrinks again.
    pub(crate) resizes_segments: bool,
    /// The memory of each shard for the results of retried appends, if it is less than the default.
    result_cache_bytes: Option<usize>,
    cache_bytes: usize,
    checkpoint_every: u64,
    /// The number of empty segments that a WAL prepares in advance.
    spare_segments: usize,
    pub(crate) in_flight_bytes: u64,
    pub(crate) uncommitted_entries: u64,
    /// The number of clients that generate random load.
    pub(crate) clients: u64,
    /// The factor by which those clients wait longer between two requests than under heavy load.
    pub(crate) request_interval_factor: u64,
    /// The maximum number of tails that follow the log `default`. There is at most one for each client.
    pub(crate) tails: u64,
    /// How long faults last.
    pub(crate) pace: Pace,
    /// The applications that use the consistent core's tasks, leased keys and watches.
    pub(crate) core_apps: CoreAppProfile,
    /// The number of applications that create, write and delete logs.
    pub(crate) owners: u64,
    scrub_rate: u64,
    catch_up_rate: u64,
    scrub_every: Duration,
    retention: Retention,
    /// The limits, in bytes and in time, up to which a log is retained for a lagging replica. `None` means no limit.
    follower_lag_limit: Option<(u64, Duration)>,
    /// The bytes that a state machine applies between two snapshots.
    pub(crate) snapshot_bytes: u64,
    /// The time after which a state machine takes a snapshot, however little it has applied.
    pub(crate) snapshot_interval: Option<Duration>,
    /// How long the logs of removed replicas are retained.
    pub(crate) removed_age: Duration,
    pub(crate) session_expiry: Duration,
    /// The number of resources whose fencing tokens a partition remembers.
    fences_retained: usize,
    pub(crate) campaigns_max: usize,
    /// Whether clients write into each other's sessions, which deduplicate the retried appends of a producer.
    pub(crate) shared_sessions: bool,
    /// The maximum number of sessions that a connection may open.
    pub(crate) sessions_per_connection: usize,
    /// The WAL's budget in bytes for unsorted segments, in which the entries of all partitions are interleaved. Above
    /// it, the WAL starts a segment rewrite, which copies their live entries into segments sorted by partition.
    pub(crate) wal_budget_bytes: u64,
    /// Whether the membership of partitions changes during the run.
    pub(crate) membership_changes: bool,
    /// A node that the operator adds. It is not in `nodes` until then.
    pub(crate) joined_node: Option<u64>,
    /// Nodes that join later in a scenario. No other node's configuration lists them.
    pub(crate) later_nodes: Vec<u64>,
    /// Whether the nodes of a scenario know each other by host names.
    pub(crate) host_names: bool,
    /// The numbers of hosts and of zones over which a scenario's nodes are assigned round-robin, or 0 if they configure
    /// none.
    pub(crate) hosts: u64,
    pub(crate) zones: u64,
    /// Whether the nodes authenticate each other with certificates, and therefore maintain a peer allowlist.
    pub(crate) certificates: bool,
    /// Whether the nodes run archives, and logs move their old records to a bucket.
    pub(crate) is_tiered: bool,
    /// Whether leadership is transferred without a fault, both on client request and to balance leaders over the nodes.
    pub(crate) leader_transfers: bool,
    /// Whether one of three or more nodes becomes a hostile (Byzantine) member, which sends false messages, at the end
    /// of the run.
    pub(crate) has_hostile_member: bool,
    /// Whether each node is embedded in an application that appends and reads through the engine's handles.
    pub(crate) embedded: bool,
    /// The declared clock drift in parts per million, if leader leases are enabled.
    pub(crate) lease_drift_ppm: Option<u32>,
    /// The actual clock drift in parts per million, in runs where it exceeds every declared bound.
    pub(crate) extreme_drift_ppm: Option<u64>,
    /// The nodes whose consistent core panics on the commands that `core_fault` selects.
    pub(crate) failing_cores: Vec<u64>,
    core_fault: fn(&[u8]),
    /// The number of shards of each node, if any has several.
    pub(crate) shards: Vec<u32>,
    /// The capacity of each node's disk, if it is small: slightly more than the configuration needs.
    pub(crate) disk_bytes: Option<u64>,
    /// Whether the nodes have the product's default settings instead of small limits.
    default_settings: bool,
}

/// The settings of a run's consistent-core applications.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CoreAppProfile {
    pub(crate) count: u64,
    /// The number of tasks in their group.
    pub(crate) tasks: u32,
    /// Whether they write more changes than the key space retains in its history.
    pub(crate) flood: bool,
}

/// Returns `partitions`, followed by the partition of the consistent core.
pub(crate) fn with_core(partitions: &[u64]) -> impl Iterator<Item = u64> {
    partitions.iter().copied().chain([tidelog_types::PartitionId::CORE.get()])
}

impl Profile {
    /// Draws a cluster without optional features. A seed adds them with [`Profile::add_features`].
    pub(crate) fn draw(random: &mut Random) -> Profile {
        let node_count = Profile::draw_nodes(random);
        let nodes: Vec<u64> = (1..=node_count).collect();
        // Sometimes use fewer replicas per partition than there are nodes.
        let replication = if node_count > 3 && random.coin() { 3 } else { nodes.len() };
        let election_timeout_ms = random.between((150, 500));
        Profile {
            partitions: random.between((1, 4)),
            replication,
            election_timeout: Duration::from_millis(election_timeout_ms),
            heartbeat: Duration::from_millis(election_timeout_ms / random.between((5, 10))),
            election_extra_percent: Profile::draw_election_extra_percent(random, nodes.len()),
            state_machines: false,
            state_machine_profile: StateMachineProfile::default(),
            payload_max: 80 << 10,
            payload_min: 0,
            batches_in_flight: [4, 2, 1, 1, 1, 1][random.below(6) as usize],
            tuning: Tuning::DEFAULT,
            batch_size: BatchSize::Medium,
            resizes_segments: false,
            result_cache_bytes: None,
            // A small cache forces disk reads. Otherwise injected corruption would go unnoticed.
            cache_bytes: 64 << 10,
            spare_segments: usize::try_from(random.between((1, 2))).unwrap_or(1),
            in_flight_bytes: random.between((32 << 10, 256 << 10)),
            uncommitted_entries: random.between((64, 1024)),
            clients: random.between((2, 4)),
            request_interval_factor: 1,
            tails: u64::MAX,
            pace: Pace::Long,
            core_apps: CoreAppProfile::default(),
            owners: 0,
            scrub_rate: random.between((16 << 20, 128 << 20)),
            // Half of the runs limit the rate. The limit matters, because peers lag by some hundred kilobytes.
            catch_up_rate: if random.coin() { random.between((4 << 20, 32 << 20)) } else { 0 },
            checkpoint_every: CHECKPOINT_EVERY,
            scrub_every: Duration::from_millis(random.between((1_000, 8_000))),
            retention: Retention { age: None, bytes: None },
            // Long enough for crashes, checkpoints and segment rewrites to encounter the log of a removed replica.
            removed_age: Duration::from_secs(2),
            fences_retained: [0, 1, 1024][random.below(3) as usize],
            campaigns_max: 512,
            failing_cores: Vec::new(),
            core_fault: panic_on_poison,
            follower_lag_limit: None,
            snapshot_bytes: 96 << 10,
            snapshot_interval: Some(Duration::from_secs(3)),
            // In every third run, idle sessions expire within the run. In half of these they expire within a failover,
            // between two attempts of an append.
            session_expiry: Duration::from_millis(match random.below(6) {
                0 => random.between((300, 1_000)),
                1 => random.between((300, 6_000)),
                _ => 3_600_000,
            }),
            shared_sessions: random.below(4) == 0,
            sessions_per_connection: match random.below(4) {
                0 => usize::try_from(random.between((1, 3))).unwrap_or(1),
                _ => 256,
            },
            wal_budget_bytes: u64::MAX,
            embedded: false,
            disk_bytes: None,
            shards: Vec::new(),
            membership_changes: false,
            joined_node: None,
            later_nodes: Vec::new(),
            host_names: false,
            hosts: 0,
            zones: 0,
            certificates: false,
            is_tiered: false,
            leader_transfers: false,
            lease_drift_ppm: None,
            extreme_drift_ppm: None,
            default_settings: false,
            has_hostile_member: false,
            nodes,
        }
    }

    /// Whether the log `default` removes old records.
    pub(crate) const fn has_retention(&self) -> bool {
        self.retention.age.is_some() || self.retention.bytes.is_some()
    }

    /// The age at which the log `default` removes records.
    pub(crate) const fn retention_age(&self) -> Option<Duration> {
        self.retention.age
    }

    /// Whether nothing can fail in the fault-free phase. Otherwise a disk may fill up, or a state machine may fail.
    pub(crate) fn is_free_of_lasting_faults(&self) -> bool {
        let loses_states = self.state_machines && self.state_machine_profile.state_loss_node.is_some();
        self.disk_bytes.is_none() && self.failing_cores.is_empty() && !loses_states
    }

    /// Whether writers must not notice one slow disk. That needs a leader that replicates before its own write, and
    /// followers that can take over: none is log-only or drained, and no other transfer interferes.
    pub(crate) const fn hides_slow_disk(&self) -> bool {
        self.replication >= 3
            && !self.tuning.leader_first
            && !self.leader_transfers
            && self.state_machine_profile.log_only_from.is_none()
    }

    /// Whether the replicas on a node have state machines.
    pub(crate) fn has_state_machines(&self, node: u64) -> bool {
        self.state_machines && !self.state_machine_profile.is_log_only(node)
    }

    /// Returns the number of shards of a node.
    pub(crate) fn shards_of(&self, node: u64) -> u32 {
        let node_index = usize::try_from(node).ok().and_then(|node| node.checked_sub(1));
        node_index.and_then(|node_index| self.shards.get(node_index)).copied().unwrap_or(1)
    }

    /// Whether leaders stop retaining entries for a replica that lags too far or for too long.
    pub(crate) const fn limits_follower_lag(&self) -> bool {
        self.follower_lag_limit.is_some()
    }

    /// Whether nodes can be added, and can lose their disks.
    pub(crate) fn can_add_nodes(&self) -> bool {
        self.replication >= 3 && !self.has_hostile_member
    }

    /// Returns the maximum number of bytes that a replica retains, by its retention policy or for lagging replicas, or
    /// `None` if there is no limit.
    pub(crate) fn retained_bytes_max(&self) -> Option<u64> {
        let bytes_for_followers =
            Some(self.retention_options().follower_bytes).filter(|bytes| *bytes < u64::MAX)?;
        self.retention.bytes.map(|bytes| bytes.max(bytes_for_followers))
    }

    /// Returns the disk space that a node reports as required, with room for snapshots and for entries retained for
    /// other replicas.
    const fn needed_bytes(&self) -> u64 {
        let retained_bytes = match self.retention.bytes {
            Some(bytes) => bytes * self.partitions,
            None => 0,
        };
        8 * self.segment_bytes() + 2 * retained_bytes
    }

    /// Draws a basic test profile: three log-only nodes with one partition, unlimited retention and a few clients.
    #[cfg(test)]
    pub(crate) fn basic(random: &mut Random) -> Profile {
        Profile {
            nodes: vec![1, 2, 3],
            replication: 3,
            partitions: 1,
            batches_in_flight: 1,
            ..Profile::draw(random)
        }
    }

    /// The profile of scenario tests: the basic one with the product's default timeouts and no clients. It does not
    /// depend on the seed.
    #[cfg(test)]
    pub(crate) fn fixed() -> Profile {
        Profile {
            election_timeout: Duration::from_millis(500),
            heartbeat: Duration::from_millis(50),
            election_extra_percent: Vec::new(),
            cache_bytes: 2 << 20,
            spare_segments: 1,
            in_flight_bytes: 256 << 10,
            uncommitted_entries: 1024,
            clients: 0,
            scrub_rate: 16 << 20,
            catch_up_rate: 0,
            scrub_every: Duration::from_secs(3600),
            session_expiry: Duration::from_secs(3600),
            fences_retained: 1024,
            failing_cores: Vec::new(),
            core_fault: panic_on_poison,
            shared_sessions: false,
            sessions_per_connection: 256,
            ..Profile::basic(&mut Random::new(0))
        }
    }

    /// Uses the product's default settings, for scenarios that measure latency or throughput. Only the segments stay
    /// small, because filling them with zeros takes most of the time of a short run.
    #[cfg(test)]
    pub(crate) fn use_default_settings(&mut self) {
        let Config { wal, replication, .. } = default_config();
        (self.default_settings, self.batch_size) = (true, BatchSize::Large);
        (self.heartbeat, self.election_timeout) = (replication.heartbeat, replication.election_timeout);
        (self.cache_bytes, self.uncommitted_entries) = (wal.cache, replication.uncommitted_entries);
    }

    /// Adds clients with a random load to a scenario, and makes the cache so small that their reads reach the disks.
    #[cfg(test)]
    pub(crate) fn add_random_load(&mut self) {
        (self.clients, self.cache_bytes) = (3, 64 << 10);
    }

    /// Gives every node `shards` shards, with one partition in each.
    #[cfg(test)]
    pub(crate) fn use_shards(&mut self, shards: u32) {
        self.shards = vec![shards; self.nodes.len()];
        self.partitions = shards.into();
    }

    /// Sets `replication.leader_first`, with which a leader sends only the entries that its own disk has written.
    #[cfg(test)]
    pub(crate) fn write_leader_first(&mut self) {
        self.tuning.leader_first = true;
    }

    /// Scrubs every second, so that a running node soon finds corruption.
    #[cfg(test)]
    pub(crate) fn scrub_often(&mut self) {
        self.scrub_every(Duration::from_secs(1));
    }

    /// Sets the time between the starts of two scrub passes.
    #[cfg(test)]
    pub(crate) fn scrub_every(&mut self, interval: Duration) {
        self.scrub_every = interval;
    }

    /// Makes sure that old entries exist only in their WAL batches. Otherwise a node could repair its peers from the
    /// tail cache, or learn an entry's effect from a periodic checkpoint.
    #[cfg(test)]
    pub(crate) fn avoid_redundant_copies(&mut self) {
        (self.cache_bytes, self.checkpoint_every) = (64 << 10, 64 << 20);
    }

    /// Removes entries early, even if an offline replica is still missing them.
    #[cfg(test)]
    pub(crate) fn limit_follower_lag(&mut self) {
        self.retention.bytes = Some(64 << 10);
        self.follower_lag_limit = Some((16 << 10, Duration::from_millis(100)));
    }

    /// Sets retention by size to `bytes` for each log.
    #[cfg(test)]
    pub(crate) fn set_retention_bytes(&mut self, bytes: u64) {
        self.retention.bytes = Some(bytes);
    }

    /// Uses disks of exactly the size that the configuration needs, although nothing limits how much of a log is
    /// retained for followers.
    #[cfg(test)]
    pub(crate) fn use_small_disks(&mut self) {
        let retained_bytes = 512 << 10;
        self.set_retention_bytes(retained_bytes);
        self.disk_bytes = Some(self.needed_bytes());
        self.payload_min = 16 << 10;
    }

    /// Draws the number of nodes, usually three or five. A single node is its own quorum, and even sizes are included
    /// because their majority is easy to get wrong.
    fn draw_nodes(random: &mut Random) -> u64 {
        match random.below(20) {
            0 => 1,
            1 | 2 => 2,
            3 | 4 => 4,
            5..=8 => 5,
            _ => 3,
        }
    }

    fn draw_election_extra_percent(random: &mut Random, nodes: usize) -> Vec<u32> {
        let timeouts_differ = random.below(3) == 0;
        let draw = |random: &mut Random| if timeouts_differ { random.below(100) as u32 } else { 0 };
        (0..nodes).map(|_| draw(random)).collect()
    }

    /// Returns all nodes of the run, including those that join later.
    pub(crate) fn all_nodes(&self) -> impl Iterator<Item = u64> {
        let joining_nodes = self.joined_node.iter().chain(&self.later_nodes);
        self.nodes.iter().chain(joining_nodes.filter(|node| !self.nodes.contains(node))).copied()
    }

    /// Returns the listen address of each node of the cluster.
    pub(crate) fn addresses(&self, world: &World) -> Vec<(NodeId, SocketAddr)> {
        self.nodes.iter().map(|node| (NodeId(*node), world.address(*node, PORT))).collect()
    }

    /// Uses batches that are large enough for every legal entry, as a production configuration does.
    #[cfg(test)]
    pub(crate) fn use_large_batches(&mut self) {
        self.batch_size = BatchSize::Large;
    }

    /// Enlarges the WAL's batches until a request of `bytes` fits into one. A larger request would wait for ever.
    pub(crate) fn fit_requests_of(&mut self, bytes: usize) {
        for size in [BatchSize::Medium, BatchSize::Large] {
            // The rest of a small batch is reserved for its footer and for control records.
            if bytes > self.batch_bytes_max() * 3 / 8 {
                self.batch_size = self.batch_size.max(size);
            }
        }
    }

    /// Returns the size of the largest WAL batch.
    const fn batch_bytes_max(&self) -> usize {
        match self.batch_size {
            BatchSize::Small => 128 << 10,
            BatchSize::Medium => 512 << 10,
            BatchSize::Large => 4 << 20,
        }
    }

    /// Returns the size of a WAL segment.
    pub(crate) const fn segment_bytes(&self) -> u64 {
        let batch_bytes = self.batch_bytes_max() as u64;
        8192 + match self.batch_size {
            BatchSize::Small if self.resizes_segments => 3 * batch_bytes,
            BatchSize::Small => 2 * batch_bytes,
            BatchSize::Medium => 5 * batch_bytes / 2,
            BatchSize::Large => 3 * batch_bytes,
        }
    }

    /// Returns the maximum bytes of records received from peers that may wait for room in the WAL.
    pub(crate) fn peer_bytes(&self) -> usize {
        if self.default_settings {
            return default_config().limits.peer_bytes;
        }
        if self.batch_size == BatchSize::Large { 4 << 20 } else { 512 << 10 }
    }

    /// Returns the buffer memory that a node's limits add up to. See `docs/reference/limits.md`, "Queues".
    pub(crate) fn memory_max(&self) -> usize {
        let peers = self.all_nodes().count() - 1;
        let batch_bytes = self.batch_bytes_max().next_power_of_two();
        // Two extra clients are counted: one follows tails, and an append-only one joins while a disk stalls.
        let clients = usize::try_from(self.clients + self.core_apps.count + self.owners + 2).unwrap_or(5);
        self.cache_bytes
            + self.peer_bytes()
            + (self.batches_in_flight + 2) * batch_bytes
            + peers * (self.peer_queue_bytes() + 2 * CONNECTION_BYTES)
            + clients * 2 * CONNECTION_BYTES
            + CLIENT_BYTES
            + READ_BYTES
    }

    /// Returns the maximum bytes queued for sending to one peer.
    fn peer_queue_bytes(&self) -> usize {
        if self.default_settings {
            return Limits::default().peer_bytes_max;
        }
        if self.batch_size == BatchSize::Large { 4 << 20 } else { 1 << 20 }
    }

    /// Returns a node's network limits.
    pub(crate) fn net_limits(&self) -> Limits {
        if self.default_settings {
            let request_bytes_in_flight_max = default_config().limits.request_bytes_in_flight;
            return Limits { request_bytes_in_flight_max, ..Limits::default() };
        }
        Limits {
            peer_bytes_max: self.peer_queue_bytes(),
            client_bytes_max: CLIENT_BYTES,
            sessions_per_connection_max: self.sessions_per_connection,
            session_expiry: self.session_expiry,
            ..Limits::default()
        }
    }

    /// Returns the maximum number of entries that are proposed but not yet committed.
    pub(crate) const fn uncommitted_entries_max(&self) -> u64 {
        self.uncommitted_entries
    }

    /// Returns the settings that determine how long nodes retain entries.
    fn retention_options(&self) -> RetentionOptions {
        let (follower_bytes, follower_age) = self.follower_lag_limit.unwrap_or((u64::MAX, Duration::MAX));
        RetentionOptions {
            snapshot_every: if self.state_machines { self.snapshot_bytes } else { u64::MAX },
            snapshot_interval: self.snapshot_interval.filter(|_| self.state_machines),
            follower_bytes,
            follower_age,
            fetcher_bytes: u64::MAX,
            removed_age: self.removed_age,
        }
    }

    /// Returns the election timeout of a node. In a third of all clusters it differs between nodes.
    fn election_timeout_of(&self, node: u64) -> Duration {
        let node_index = self.nodes.iter().position(|other| *other == node).unwrap_or(0);
        self.election_timeout
            + self.election_timeout * self.election_extra_percent.get(node_index).copied().unwrap_or(0) / 100
    }

    /// Returns the longest election timeout of any node.
    pub(crate) fn election_timeout_max(&self) -> Duration {
        self.nodes.iter().map(|node| self.election_timeout_of(*node)).max().unwrap_or(self.election_timeout)
    }

    /// Returns the longest time after which any node considers its disk stalled.
    pub(crate) fn stall_timeout(&self) -> Duration {
        2 * self.election_timeout_max()
    }

    /// Builds the options with which a node starts.
    pub(crate) fn options(&self, node: u64, world: &World) -> Options {
        let mut nodes = self.addresses(world);
        if self.joined_node == Some(node) || self.later_nodes.contains(&node) {
            nodes.push((NodeId(node), world.address(node, PORT)));
        }
        let Config { mut wal, mut replication, mut limits, mut scrub, mut admin, .. } =
            Config::single("/data/node");
        wal.segment_size = self.segment_bytes();
        wal.allocate_from = self.tuning.allocate_from;
        wal.batch_max = self.batch_bytes_max();
        wal.batch_delay = self.tuning.batch_delay;
        wal.write_interval = self.tuning.write_interval;
        wal.padding_delay = self.tuning.padding_delay;
        wal.batch_target = self.tuning.batch_bytes_target;
        wal.in_flight = self.batches_in_flight;
        wal.checkpoint_every = self.checkpoint_every;
        wal.budget = self.wal_budget_bytes;
        wal.spare_segments = self.spare_segments;
        wal.marker_after = Duration::from_millis(5);
        wal.cache = self.cache_bytes;
        replication.catch_up_rate = self.catch_up_rate;
        replication.heartbeat = self.heartbeat;
        replication.election_timeout = self.election_timeout_of(node);
        // Short enough to trigger within the brief periods without faults.
        replication.balance_after =
            if self.leader_transfers { self.election_timeout * 2 } else { Duration::ZERO };
        replication.time_step = TIME_STEP_MAX;
        if self.tuning.leader_first {
            replication.leader_first = tidelog::config::Switch::On;
        }
        replication.in_flight_messages = 16;
        replication.in_flight_bytes = self.in_flight_bytes;
        replication.uncommitted_entries = self.uncommitted_entries;
        replication.uncommitted_bytes = 8 << 20;
        limits.peer_bytes = self.peer_bytes();
        limits.session_expiry = self.session_expiry;
        limits.inbox = 16;
        limits.result_cache_bytes = self.result_cache_bytes.unwrap_or(limits.result_cache_bytes);
        scrub.rate = self.scrub_rate;
        scrub.every = self.scrub_every;
        admin.slow_write = Duration::from_millis(100);
        admin.cursor_bytes = 1 << 30;
        let mut retention = self.retention_options();
        if self.default_settings {
            let defaults = Options::from(&default_config());
            (wal, replication, limits, scrub, admin, retention) = (
                defaults.wal,
                defaults.replication,
                defaults.limits,
                defaults.scrub,
                defaults.admin,
                defaults.retention,
            );
            wal.segment_size = self.segment_bytes();
        }
        let round_robin_name =
            |count| node.checked_rem(count).map_or(String::new(), |number| format!("n{number}"));
        Options {
            node: NodeId(node),
            shard: ShardId(0),
            shards: self.shards_of(node),
            cores: Vec::new(),
            data_dir: DataDir::new("/data/node"),
            create_if_missing: true,
            reject_copied_dir: true,
            cluster_name: "simulated".into(),
            nodes: nodes.into_iter().map(|(node, address)| (node, address.into())).collect(),
            seeds: Vec::new(),
            zone: round_robin_name(self.zones),
            host: round_robin_name(self.hosts),
            boot_id: String::new(),
            joins: false,
            partitions: self.partitions,
            replicas: self.replication,
            wal,
            replication,
            limits,
            scrub,
            admin,
            retention_age: self.retention.age,
            retention_bytes: self.retention.bytes,
            starts_small: self.tuning.starts_small,
            // A run lasts only seconds.
            surplus_retained_for: Duration::from_millis(500),
            settings: Default::default(),
            lease_drift_ppm: self.lease_drift_ppm,
            fences_retained: self.fences_retained,
            campaigns_max: self.campaigns_max,
            feature_level: tidelog::internal::feature_level::SUPPORTED,
            call_delay_max: self.state_machine_profile.delay_max,
            core_fault: self.failing_cores.contains(&node).then_some(self.core_fault),
            retention,
        }
    }
}
