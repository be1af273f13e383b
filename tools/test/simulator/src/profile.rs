//! The shape of a run's cluster and clients, drawn from the seed. Limits are small, so that rare paths become
//! common.

use crate::machine::MachineProfile;
use crate::program::Programs;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::keep::RetentionOptions;
use tidelog::internal::{DataDir, Options};

use tidelog_net::internal::Limits;
use tidelog_sim::{Random, World};
use tidelog_types::{NodeId, ShardId};

/// The port on which nodes listen.
pub(crate) const PORT: u16 = 7101;
/// The first client's id in the world.
pub(crate) const CLIENTS_FROM: u64 = 101;

/// Checkpoints happen many times in a short run.
const CHECKPOINT_EVERY: u64 = 256 << 10;

/// The maximum receive buffer of a connection.
const CONNECTION_BYTES: usize = 1 << 20;
/// The budget for all clients' requests and answers in flight.
const CLIENT_BYTES: usize = 16 << 20;
/// The budget for WAL reads in flight, including scrubbing and checkpoints.
const READ_BYTES: usize = 8 << 20;

/// The declared clock drift in parts per million. The world's clocks drift by at most half as much.
const DRIFT_PPM: u32 = 1000;

/// The largest step of a wall clock that nodes adopt. The world's clocks jump by up to an hour, and by a year.
pub(crate) const TIME_STEP_MAX: Duration = Duration::from_secs(20 * 60);

/// The message of a panic that the simulator has caused.
pub(crate) const INJECTED: &str = "an injected bug";

/// A bug of the consistent core: it cannot apply a command that has the word `poison`.
fn fail_at_poison(command: &[u8]) {
    assert!(!command.windows(6).any(|word| word == b"poison"), "{INJECTED}");
}

/// Panics at one in 64 commands. Short, constant commands are spared, or the node would never catch up.
fn fail_now_and_then(command: &[u8]) {
    assert!(command.len() < 8 || !crc32c::crc32c(command).is_multiple_of(64), "{INJECTED}");
}

/// The retention with which the log `default` begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Retention {
    age: Option<Duration>,
    bytes: Option<u64>,
}

/// The values of the keys that change the timing of writes.
#[derive(Clone, Copy, Debug)]
struct Tuning {
    leader_first: bool,
    starts_small: bool,
    allocate_from: u64,
    batch_delay: Duration,
    write_interval: Duration,
    batch_bytes_target: usize,
}

impl Tuning {
    const DEFAULT: Tuning = Tuning {
        leader_first: false,
        starts_small: false,
        allocate_from: 512 << 10,
        batch_delay: Duration::from_micros(300),
        write_interval: Duration::ZERO,
        batch_bytes_target: 512 << 10,
    };
}

/// The configuration of a seed's cluster.
#[derive(Clone, Debug)]
pub(crate) struct Profile {
    pub(crate) nodes: Vec<u64>,
    pub(crate) partitions: u64,
    pub(crate) replication: usize,
    pub(crate) election_timeout: Duration,
    pub(crate) heartbeat: Duration,
    /// The percentage by which each node's election time-out exceeds `election_timeout`.
    patience: Vec<u32>,
    /// Whether replicas have state machines.
    pub(crate) machines: bool,
    pub(crate) states: MachineProfile,
    pub(crate) payload_max: usize,
    /// The minimum payload length. It is 0 unless a script needs to fill disks.
    pub(crate) payload_min: usize,
    batches_in_flight: usize,
    tuning: Tuning,
    large: bool,
    /// Whether batches and segments have half their usual size.
    halved: bool,
    cache_bytes: usize,
    checkpoint_every: u64,
    spares: usize,
    pub(crate) in_flight_bytes: u64,
    pub(crate) uncommitted_entries: u64,
    pub(crate) clients: u64,
    /// Programs that use tasks, attached keys and watches. The focus of a seed draws them.
    pub(crate) programs: Programs,
    /// The number of programs that create, write and delete logs. The focus of a seed draws it.
    pub(crate) owners: u64,
    scrub_rate: u64,
    catch_up_rate: u64,
    scrub_every: Duration,
    retention: Retention,
    /// The bytes and time for which a log is retained for a lagging replica. `None` means without limit.
    patience_with_peers: Option<(u64, Duration)>,
    /// Time for which the logs of removed replicas stay.
    pub(crate) removed_age: Duration,
    pub(crate) session_expiry: Duration,
    /// The number of resources whose fencing tokens a partition remembers.
    fences_kept: usize,
    /// Whether clients write into each other's sessions.
    pub(crate) rivals: bool,
    /// Sessions that a connection may open.
    pub(crate) sessions_per_connection: usize,
    /// The WAL's budget for unsorted segments.
    pub(crate) log_bytes_target: u64,
    /// Whether a cluster with state machines and changing members takes new nodes, although snapshots shorten its logs.
    pub(crate) takes_nodes_despite_snapshots: bool,
    /// Whether the members of partitions change.
    pub(crate) moves: bool,
    /// A node that joins after the faults. It is not in `nodes` until then.
    pub(crate) joined_node: Option<u64>,
    /// Nodes that a scenario lets join. No other node's configuration names them.
    pub(crate) later_nodes: Vec<u64>,
    /// Whether the nodes of a scenario know each other by host names.
    pub(crate) host_names: bool,
    /// The numbers of hosts and of zones over which the nodes of a scenario are dealt in turn, or 0 if they name none.
    pub(crate) hosts: u64,
    pub(crate) zones: u64,
    /// Whether the nodes prove their names to each other, and so keep a roster.
    pub(crate) certificates: bool,
    /// Whether leaderships move without a fault: when clients ask for it, and to spread them over the nodes.
    pub(crate) transfers: bool,
    /// Whether one of three or more nodes becomes a member that lies, in the end.
    pub(crate) liar: bool,
    /// Whether each node is embedded in a program that appends and reads through the engine's handles.
    pub(crate) embedded: bool,
    /// The declared clock drift in parts per million, if leaders have leases.
    pub(crate) leases: Option<u32>,
    /// The clock drift in parts per million, if it exceeds all bounds.
    pub(crate) wild_clocks: Option<u64>,
    /// Nodes whose consistent core panics at the commands that `core_fault` picks.
    pub(crate) failing_cores: Vec<u64>,
    core_fault: fn(&[u8]),
    /// The number of shards of each node, if any has several.
    pub(crate) shards: Vec<u32>,
    /// The capacity of each node's disk, if it is small: slightly more than the configuration needs.
    pub(crate) disk_bytes: Option<u64>,
}

/// Returns these partitions, followed by the consistent core.
pub(crate) fn with_core(partitions: &[u64]) -> impl Iterator<Item = u64> {
    partitions.iter().copied().chain([tidelog_types::PartitionId::CORE.get()])
}

impl Profile {
    /// Draws a random profile.
    pub(crate) fn draw(random: &mut Random) -> Profile {
        let count = Profile::draw_nodes(random);
        let nodes: Vec<u64> = (1..=count).collect();
        // Now and then partitions with fewer replicas than there are nodes.
        let replication = if count > 3 && random.coin() { 3 } else { nodes.len() };
        let large = random.below(8) == 0;
        let election_ms = random.between((150, 500));
        let mut profile = Profile {
            partitions: random.between((1, 4)),
            replication,
            election_timeout: Duration::from_millis(election_ms),
            heartbeat: Duration::from_millis(election_ms / random.between((5, 10))),
            patience: Profile::draw_patience(random, nodes.len()),
            machines: random.below(4) != 0,
            states: MachineProfile::default(),
            payload_max: if large { 1 << 20 } else { 80 << 10 },
            payload_min: 0,
            batches_in_flight: if random.below(4) == 0 { 2 } else { 1 },
            tuning: Tuning::DEFAULT,
            large,
            halved: false,
            cache_bytes: usize::try_from(random.between((64 << 10, 2 << 20))).unwrap_or(1 << 20),
            spares: usize::try_from(random.between((1, 2))).unwrap_or(1),
            in_flight_bytes: random.between((32 << 10, 256 << 10)),
            uncommitted_entries: random.between((64, 1024)),
            clients: random.between((2, 4)),
            programs: Programs::default(),
            owners: 0,
            scrub_rate: random.between((16 << 20, 128 << 20)),
            // Half of the runs limit the rate. The limit matters, because peers lag by some hundred kilobytes.
            catch_up_rate: if random.coin() { random.between((4 << 20, 32 << 20)) } else { 0 },
            checkpoint_every: CHECKPOINT_EVERY,
            scrub_every: Duration::from_millis(random.between((1_000, 8_000))),
            retention: Profile::draw_retention(random),
            // Long enough for crashes, checkpoints and passes to meet such a log.
            removed_age: Duration::from_secs(2),
            fences_kept: 0,
            failing_cores: Vec::new(),
            core_fault: fail_at_poison,
            patience_with_peers: Profile::draw_patience_with_peers(random, replication),
            // In every third run, idle sessions expire within the run. In half of these they expire within a fail-over,
            // between two attempts of an append.
            session_expiry: Duration::from_millis(match random.below(6) {
                0 => random.between((300, 1_000)),
                1 => random.between((300, 6_000)),
                _ => 3_600_000,
            }),
            rivals: random.below(4) == 0,
            sessions_per_connection: match random.below(4) {
                0 => usize::try_from(random.between((1, 3))).unwrap_or(1),
                _ => 256,
            },
            log_bytes_target: u64::MAX,
            takes_nodes_despite_snapshots: !random.coin(),
            embedded: random.below(3) == 0,
            disk_bytes: None,
            shards: Vec::new(),
            moves: false,
            joined_node: None,
            later_nodes: Vec::new(),
            host_names: false,
            hosts: 0,
            zones: 0,
            certificates: false,
            transfers: false,
            leases: None,
            wild_clocks: None,
            liar: replication >= 3 && random.below(5) == 0,
            nodes,
        };
        // One replica that is left behind and one that lies would be a majority of three.
        profile.liar &= profile.patience_with_peers.is_none();
        if profile.retention.bytes.is_some() && random.coin() {
            profile.disk_bytes =
                Some(profile.needed_bytes() + random.between((0, 8)) * profile.segment_bytes());
        }
        profile.moves = !profile.liar && replication >= 2 && random.coin();
        profile.transfers = random.coin();
        profile.joined_node = (profile.takes_new_nodes() && random.coin()).then_some(count + 1);
        // Use a separate random stream, so that the other draws do not depend on these.
        let mut random = Random::new(random.clone().bits() ^ 0x5AAD);
        if !profile.liar && random.below(4) == 0 {
            profile.shards = (0..=count).map(|_| [1, 2, 3, 4][random.below(4) as usize]).collect();
            let most = profile.shards.iter().copied().max().unwrap_or(1);
            profile.disk_bytes = profile.disk_bytes.map(|bytes| bytes * u64::from(most));
        }
        profile.leases = random.coin().then_some(DRIFT_PPM);
        // Leader leases rely on clocks. The core's leases do too, but their holders have fencing tokens.
        let wild = profile.leases.is_none() && random.below(4) == 0;
        profile.wild_clocks = wild.then(|| random.between((10_000, 100_000)));
        profile.fences_kept = [0, 1, 1024][random.below(3) as usize];
        // Only a log that is shortened makes a state machine depend on its snapshots.
        if profile.machines && !profile.takes_new_nodes() && !profile.has_retention() {
            profile.retention.bytes = Some(96 << 10);
        }
        profile
    }

    /// One cluster in four is tuned.
    pub(crate) fn draw_tuning(&mut self, random: &mut Random) {
        if random.below(4) == 0 {
            self.tuning = Tuning {
                // Most batches have 8 to 16 KiB, so the second value mixes both kinds of segments.
                allocate_from: if random.coin() { 0 } else { 12 << 10 },
                batch_delay: Duration::from_micros([0, 100, 2_000, 10_000][random.below(4) as usize]),
                batch_bytes_target: [4 << 10, 64 << 10, 4 << 20][random.below(3) as usize],
                starts_small: random.coin(),
                write_interval: Duration::from_millis([0, 0, 1, 5][random.below(4) as usize]),
                leader_first: random.coin(),
            };
        }
    }

    /// Most clusters get a budget of a few segments at most, so that passes run all the time.
    pub(crate) fn draw_sorting(&mut self, random: &mut Random) {
        // The size of a small disk is already drawn, in segments.
        self.halved = !self.large && self.disk_bytes.is_none() && random.below(4) != 0;
        let segments = [0, 0, 0, 1, 1, 2, 4, u64::MAX][random.below(8) as usize];
        self.log_bytes_target = segments.saturating_mul(self.segment_bytes());
    }

    /// Draws the kinds of state machines. In some clusters one node loses its states, or the last nodes have none.
    pub(crate) fn draw_states(&mut self, random: &mut Random) {
        // The node needs a peer that has the state, and room for its snapshot.
        let has_peers =
            self.replication >= 3 && !self.liar && !self.can_lose_a_majority() && self.disk_bytes.is_none();
        self.states = MachineProfile {
            on_disk: [0, 2, 4, 4][random.below(4) as usize],
            on_shard: [0, 0, 2, 4][random.below(4) as usize],
            delay_max: Duration::from_micros([0, 200, 2_000, 20_000][random.below(4) as usize]),
            retries: random.coin(),
            loser: random.pick(&self.nodes).copied().filter(|_| has_peers && random.coin()),
            plain_from: None,
        };
        if self.machines && has_peers && self.states.loser.is_none() && random.below(3) != 0 {
            self.states.plain_from = self.nodes.last().copied();
        }
    }

    /// In some clusters the consistent core of one node fails now and then.
    pub(crate) fn draw_failing_core(&mut self, random: &mut Random) {
        // The node needs a peer that has applied the entry, and that has room for a snapshot.
        let has_peers = self.replication >= 3 && !self.liar && !self.can_lose_a_majority();
        if has_peers && self.disk_bytes.is_none() && random.below(4) == 0 {
            self.failing_cores.extend(random.pick(&self.nodes));
            self.core_fault = fail_now_and_then;
        }
    }

    /// Adds two programs that own logs, and room for these logs on small disks.
    pub(crate) fn add_owners(&mut self) {
        self.owners = 2;
        let more = 6 * self.segment_bytes();
        self.disk_bytes = self.disk_bytes.map(|bytes| bytes + more);
    }

    /// Whether the log `default` removes old records.
    pub(crate) const fn has_retention(&self) -> bool {
        self.retention.age.is_some() || self.retention.bytes.is_some()
    }

    /// Whether the replicas on a node have state machines.
    pub(crate) fn has_machines(&self, node: u64) -> bool {
        self.machines && !self.states.is_plain(node)
    }

    /// Shards of a node.
    pub(crate) fn shards_of(&self, node: u64) -> u32 {
        let at = usize::try_from(node).ok().and_then(|node| node.checked_sub(1));
        at.and_then(|at| self.shards.get(at)).copied().unwrap_or(1)
    }

    /// Whether a replica that is behind for long is left behind.
    pub(crate) const fn leaves_behind(&self) -> bool {
        self.patience_with_peers.is_some()
    }

    /// Whether a node can be added or lost at any time. This requires that neither retention nor snapshots shorten a
    /// log.
    pub(crate) fn takes_new_nodes(&self) -> bool {
        let whole = !self.has_retention() && !self.leaves_behind();
        let snapshots = self.machines && !(self.moves && self.takes_nodes_despite_snapshots);
        whole && !snapshots && !self.liar && self.replication >= 3
    }

    /// Whether a partition can go on with one of its three nodes, and take the other two back.
    pub(crate) fn can_lose_a_majority(&self) -> bool {
        self.takes_new_nodes() && self.nodes.len() == 3
    }

    /// Whether retention by size removes entries within seconds.
    pub(crate) fn keeps_little(&self) -> bool {
        self.retention.bytes.is_some_and(|bytes| bytes <= 256 << 10)
    }

    /// Returns the most bytes that a replica keeps, for retention or for lagging replicas, or `None` if it keeps
    /// everything.
    pub(crate) fn kept_bytes_max(&self) -> Option<u64> {
        let held_back = Some(self.keep().follower_bytes).filter(|bytes| *bytes < u64::MAX)?;
        self.retention.bytes.map(|bytes| bytes.max(held_back))
    }

    /// Returns the disk space that a node says it needs, with room for snapshots and for entries retained for other
    /// replicas.
    const fn needed_bytes(&self) -> u64 {
        let kept = match self.retention.bytes {
            Some(bytes) => bytes * self.partitions,
            None => 0,
        };
        8 * self.segment_bytes() + 2 * kept
    }

    /// Three plain logs of one partition that keep everything, under few clients.
    #[cfg(test)]
    pub(crate) fn plain(random: &mut Random) -> Profile {
        Profile {
            nodes: vec![1, 2, 3],
            replication: 3,
            partitions: 1,
            machines: false,
            large: false,
            payload_max: 80 << 10,
            // A small cache forces disk reads. Otherwise injected damage would not be noticed.
            cache_bytes: 64 << 10,
            batches_in_flight: 1,
            retention: Retention { age: None, bytes: None },
            patience_with_peers: None,
            disk_bytes: None,
            shards: Vec::new(),
            liar: false,
            transfers: false,
            leases: None,
            wild_clocks: None,
            moves: false,
            joined_node: None,
            embedded: false,
            ..Profile::draw(random)
        }
    }

    /// The cluster of a scenario: a plain one with the product's default time-outs and no clients. Nothing is drawn.
    #[cfg(test)]
    pub(crate) fn fixed() -> Profile {
        Profile {
            election_timeout: Duration::from_millis(500),
            heartbeat: Duration::from_millis(50),
            patience: Vec::new(),
            cache_bytes: 2 << 20,
            spares: 1,
            in_flight_bytes: 256 << 10,
            uncommitted_entries: 1024,
            clients: 0,
            scrub_rate: 16 << 20,
            catch_up_rate: 0,
            scrub_every: Duration::from_secs(3600),
            session_expiry: Duration::from_secs(3600),
            fences_kept: 1024,
            failing_cores: Vec::new(),
            core_fault: fail_at_poison,
            rivals: false,
            sessions_per_connection: 256,
            takes_nodes_despite_snapshots: true,
            ..Profile::plain(&mut Random::new(0))
        }
    }

    /// Gives every node `shards` shards, with one partition in each.
    #[cfg(test)]
    pub(crate) fn use_shards(&mut self, shards: u32) {
        self.shards = vec![shards; self.nodes.len()];
        self.partitions = shards.into();
    }

    /// Scrubs the WAL every second, so that a running node soon finds corruption.
    #[cfg(test)]
    pub(crate) fn scrub_often(&mut self) {
        self.scrub_every = Duration::from_secs(1);
    }

    /// Leaves old entries only in their batches. Otherwise a node could repair its peers from the tail cache, or know an
    /// entry's effect from a periodic checkpoint.
    #[cfg(test)]
    pub(crate) fn keep_no_second_copies(&mut self) {
        (self.cache_bytes, self.checkpoint_every) = (64 << 10, 64 << 20);
    }

    /// Removes entries early, even if an absent replica lacks them.
    #[cfg(test)]
    pub(crate) fn leave_behind(&mut self) {
        self.retention.bytes = Some(64 << 10);
        self.patience_with_peers = Some((16 << 10, Duration::from_millis(100)));
    }

    /// Sets retention by size to `bytes` for each log.
    #[cfg(test)]
    pub(crate) fn retain(&mut self, bytes: u64) {
        self.retention.bytes = Some(bytes);
    }

    /// Disks of the size that the configuration needs, while all of a log would be kept for followers.
    #[cfg(test)]
    pub(crate) fn use_small_disks(&mut self) {
        let kept = 512 << 10;
        self.retain(kept);
        self.disk_bytes = Some(self.needed_bytes());
        self.payload_min = 16 << 10;
    }

    /// Draws the number of nodes, mostly three or five. One node is its own quorum. With two and four, a majority is
    /// easy to get wrong.
    fn draw_nodes(random: &mut Random) -> u64 {
        match random.below(20) {
            0 => 1,
            1 | 2 => 2,
            3 | 4 => 4,
            5..=8 => 5,
            _ => 3,
        }
    }

    fn draw_patience(random: &mut Random, nodes: usize) -> Vec<u32> {
        let differ = random.below(3) == 0;
        let draw = |random: &mut Random| if differ { random.below(100) as u32 } else { 0 };
        (0..nodes).map(|_| draw(random)).collect()
    }

    /// In every third cluster that can do without a replica, one that is behind for long is left behind.
    fn draw_patience_with_peers(random: &mut Random, replication: usize) -> Option<(u64, Duration)> {
        let drawn =
            (random.between((16 << 10, 256 << 10)), Duration::from_millis(random.between((100, 1_500))));
        (replication >= 3 && random.below(3) == 0).then_some(drawn)
    }

    /// Draws a retention policy. Every third seed removes entries by age or size, regardless of snapshots.
    fn draw_retention(random: &mut Random) -> Retention {
        let (bytes, age) = (random.between((64 << 10, 2 << 20)), random.between((2_000, 30_000)));
        match random.below(6) {
            0 => Retention { age: None, bytes: Some(bytes) },
            1 => Retention { age: Some(Duration::from_millis(age)), bytes: None },
            _ => Retention { age: None, bytes: None },
        }
    }

    /// All nodes that there will be.
    pub(crate) fn all_nodes(&self) -> impl Iterator<Item = u64> {
        let later = self.later_nodes.iter().copied().filter(|node| !self.nodes.contains(node));
        self.nodes.iter().copied().chain(self.joined_node).chain(later)
    }

    /// Where each node of the cluster listens.
    pub(crate) fn addresses(&self, world: &World) -> Vec<(NodeId, SocketAddr)> {
        self.nodes.iter().map(|node| (NodeId(*node), world.address(*node, PORT))).collect()
    }

    /// Uses batches that take every legal entry, as those of a real configuration do.
    #[cfg(test)]
    pub(crate) fn use_large_batches(&mut self) {
        self.large = true;
    }

    /// Returns the size of the largest WAL batch.
    const fn batch_bytes_max(&self) -> usize {
        match (self.large, self.halved) {
            (true, _) => 4 << 20,
            (false, false) => 512 << 10,
            (false, true) => 256 << 10,
        }
    }

    /// Returns the size of a WAL segment.
    pub(crate) const fn segment_bytes(&self) -> u64 {
        8192 + if self.large { 12 << 20 } else { 5 * (self.batch_bytes_max() as u64) / 2 }
    }

    /// Most bytes of peers' records that wait for room.
    pub(crate) const fn peer_bytes(&self) -> usize {
        if self.large { 4 << 20 } else { 512 << 10 }
    }

    /// Returns the buffer memory that a node's limits add up to. See `docs/guarantees.md`, "Queues".
    pub(crate) fn memory_max(&self) -> usize {
        let peers = self.all_nodes().count() - 1;
        let batch = self.batch_bytes_max().next_power_of_two();
        // One more client follows tails. Another one, which only appends, joins while a disk stalls.
        let clients = usize::try_from(self.clients + self.programs.count + self.owners + 2).unwrap_or(5);
        self.cache_bytes
            + self.peer_bytes()
            + (self.batches_in_flight + 2) * batch
            + peers * (self.lane_bytes() + 2 * CONNECTION_BYTES)
            + clients * 2 * CONNECTION_BYTES
            + CLIENT_BYTES
            + READ_BYTES
    }

    /// Most bytes queued to a peer.
    const fn lane_bytes(&self) -> usize {
        if self.large { 4 << 20 } else { 1 << 20 }
    }

    /// Bounds of a node's network.
    pub(crate) fn net_limits(&self) -> Limits {
        Limits {
            peer_bytes_max: self.lane_bytes(),
            client_bytes_max: CLIENT_BYTES,
            sessions_per_connection_max: self.sessions_per_connection,
            session_expiry: self.session_expiry,
            ..Limits::default()
        }
    }

    /// Most entries proposed and not committed.
    pub(crate) const fn uncommitted_entries_max(&self) -> u64 {
        self.uncommitted_entries
    }

    /// Returns the settings by which nodes keep entries.
    fn keep(&self) -> RetentionOptions {
        let (follower_bytes, follower_age) = self.patience_with_peers.unwrap_or((u64::MAX, Duration::MAX));
        RetentionOptions {
            snapshot_every: if self.machines { 96 << 10 } else { u64::MAX },
            snapshot_interval: if self.machines { Some(Duration::from_secs(3)) } else { None },

            follower_bytes,
            follower_age,
            fetcher_bytes: u64::MAX,
            removed_age: self.removed_age,
        }
    }

    /// The election time-out of a node: a third of all clusters have nodes with different ones.
    fn election_timeout_of(&self, node: u64) -> Duration {
        let at = self.nodes.iter().position(|other| *other == node).unwrap_or(0);
        self.election_timeout + self.election_timeout * self.patience.get(at).copied().unwrap_or(0) / 100
    }

    /// Returns the longest election time-out of any node.
    pub(crate) fn election_timeout_max(&self) -> Duration {
        self.nodes.iter().map(|node| self.election_timeout_of(*node)).max().unwrap_or(self.election_timeout)
    }

    /// The longest time after which a node takes its disk for stalled.
    pub(crate) fn stall_timeout(&self) -> Duration {
        2 * self.election_timeout_max()
    }

    /// A node's settings.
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
        wal.batch_target = self.tuning.batch_bytes_target;
        wal.in_flight = self.batches_in_flight;
        wal.checkpoint_every = self.checkpoint_every;
        wal.budget = self.log_bytes_target;
        wal.spare_segments = self.spares;
        wal.marker_after = Duration::from_millis(5);
        wal.cache = self.cache_bytes;
        replication.catch_up_rate = self.catch_up_rate;
        replication.heartbeat = self.heartbeat;
        replication.election_timeout = self.election_timeout_of(node);
        replication.stall_timeout = self.election_timeout_of(node) * 2;
        // Short enough to trigger within the brief periods without faults.
        replication.balance_after = if self.transfers { self.election_timeout * 2 } else { Duration::ZERO };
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
        scrub.rate = self.scrub_rate;
        scrub.every = self.scrub_every;
        admin.slow_write = Duration::from_millis(100);
        admin.cursor_bytes = 1 << 30;
        let dealt = |count| node.checked_rem(count).map_or(String::new(), |number| format!("n{number}"));
        Options {
            node: NodeId(node),
            shard: ShardId(0),
            shards: self.shards_of(node),
            cores: Vec::new(),
            data_dir: DataDir::new("/data/node"),
            creates: true,
            place_checked: true,
            cluster_name: "simulated".into(),
            nodes: nodes.into_iter().map(|(node, address)| (node, address.into())).collect(),
            seeds: Vec::new(),
            zone: dealt(self.zones),
            host: dealt(self.hosts),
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
            settings: Default::default(),
            lease_drift_ppm: self.leases,
            fences_kept: self.fences_kept,
            feature_level: tidelog::internal::feature_level::SPOKEN,
            call_delay_max: self.states.delay_max,
            core_fault: self.failing_cores.contains(&node).then_some(self.core_fault),
            keep: self.keep(),
        }
    }
}
