//! The declaration of all keys. [`Config`], its sections and the table of keys are generated from it.
//!
//! A key reads `name: type = scope, kind, default;`. The arguments of a kind are the least value, the greatest value and
//! the step, or the word for no address. The comment of a key is its effect, as users read it.

use super::declare::{configuration, kind};
use super::key::KeyDefault::{Derived, Given, Required};
use super::key::{Field, INITIAL_MEMBERS_MAX, Key, Number, Scope, ValueKind};
use super::{BackEnd, Diagnostic, InitialMember, Origin, PlaceCheck, SecurityMode, Switch, SyncMethod};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tidelog_types::limits::{
    APPEND_BYTES_MAX, BATCH_BYTES_MAX, PAGE_BYTES, PARTITIONS_MAX, PAYLOAD_BYTES_MAX, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, VOTERS_MAX,
};
use tidelog_types::{Address, NodeId};

const PAGE: u64 = PAGE_BYTES as u64;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The longest configurable duration: ten years.
const YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Minimum of every budget of bytes in flight, so that the largest message always fits.
const FLIGHT_BYTES_MIN: u64 = 4 * MIB;
/// Minimum batch size. A follower's batch must hold any append message, and a leader's batch any record.
const BATCH_BYTES_MIN: u64 = APPEND_BYTES_MAX as u64 + 256 * KIB;

const _: () =
    assert!(FLIGHT_BYTES_MIN >= APPEND_BYTES_MAX as u64 && FLIGHT_BYTES_MIN > PAYLOAD_BYTES_MAX as u64);
const _: () = assert!(BATCH_BYTES_MIN <= BATCH_BYTES_MAX as u64);
const _: () = assert!(SEGMENT_BYTES_MIN.is_multiple_of(MIB) && SEGMENT_BYTES_MAX.is_multiple_of(MIB));
const _: () = assert!(INITIAL_MEMBERS_MAX >= VOTERS_MAX);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// All keys, in the order in which they are shown.
pub fn keys() -> &'static [Key] {
    KEYS
}

pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

configuration! {
    /// The settings of the node itself.
    ///
    /// In the fields, "auto" is `None` or 0, and "any" and "none" are empty values.
    node: NodeSection {
        /// Identifies this node among the cluster's nodes. The data directory records the id when it is created. The
        /// directory of another node is refused.
        id: NodeId = Identity, NodeId, Required;

        /// Directory of this node's WAL and identity. `tidelog init` creates it, and only one process at a time can
        /// use it. A relative path begins at the working directory.
        data_dir: PathBuf = Identity, Path, Required;

        /// Whether a start creates the data directory if it is missing or empty. Otherwise the node refuses such a
        /// directory, unless it joins a running cluster. Set the key for the first start only, or use `tidelog init`.
        /// If it stays set and no node finds its volume, the nodes bootstrap a second, empty cluster of the same
        /// name.
        create: bool = Node, Flag, Given("false");

        /// The address on which the node listens; 0.0.0.0 stands for all addresses of the host. Shard s listens on
        /// its port + s. With "auto" it is the node's entry in cluster.nodes, or node.advertise if there is no such
        /// entry. `tidelog serve --listen` overrides this key.
        listen: Option<Address> = Node, Address("auto"), Given("auto");

        /// The address at which peers and clients reach the node. The node states it to its peers, and they adopt it
        /// when they have reached the node there. To move a node, change this key or node.listen, and restart the
        /// node. With "auto" it is node.listen, or the node's entry in cluster.nodes if node.listen is not set or is
        /// a wildcard.
        advertise: Option<Address> = Node, Address("auto"), Given("auto");

        /// The node's zone. Nodes of one zone are likely to fail together: a rack, a building. The replicas of a
        /// partition go to different zones, as far as there are enough. The cluster learns the zone when it admits
        /// the node, and again at each start. With "none" the node shares no zone.
        zone: String = Node, Zone, Given("none");

        /// The name of the node's machine. Set it if the machine runs one node for each of its drives: no two voters of
        /// a partition are on one host. Only one node of a host may be among cluster.nodes, and only `tidelog init`
        /// creates the data directory of a node that joins. With "none" the node shares no host.
        host: String = Node, Zone, Given("none");

        /// Number of shards, which is the number of cores that this node uses. Each shard has a thread, a ring, a WAL
        /// and a port of its own. The number is fixed when the data directory is created, and nodes of a cluster may
        /// have different ones. "auto" counts the cores that the process may use when it creates the directory; an
        /// existing directory keeps its number.
        shards: u32 = Node, Shards, Given("1");

        /// The cores on which the shards run: shard 0 on the first core of the list, shard 1 on the second, and so
        /// on. If there are more shards than cores, the list begins again. The node does not keep other threads from
        /// these cores, and its own background work may run on all cores. With "any", the system moves the shards
        /// between the cores that the process may use. With a list, node.shards = "auto" counts the cores of the
        /// list.
        cores: Vec<u16> = Node, Cores, Given("any");

        /// Whether the node refuses to start from a data directory that was copied or restored. The identity file
        /// records its own inode and time of birth, and a copy has others. Use "unchecked" on file systems that give
        /// files other inodes at each mount. Copies are then not noticed, and an old copy lacks everything that the
        /// node has confirmed since.
        place: PlaceCheck = Node, Place, Given("checked");
    }

    /// The cluster that the node belongs to.
    ///
    /// The initial members are sorted by id.
    cluster: ClusterSection {
        /// Name of the cluster, for people. Nodes of a cluster with another name are refused. The real identity of a
        /// cluster is a random number, drawn when it is bootstrapped.
        name: String = Cluster, Name, Required;

        /// The initial members and their addresses, with IP addresses or host names. The cluster is bootstrapped
        /// once, when all of them are connected. Afterwards the addresses are only seeds: each node states its own
        /// (node.advertise), and one seed that can be reached is enough. A node that joins later need not be listed.
        /// Shard s of a node listens on the port of its address + s, or on its own entry of addresses.
        nodes: Vec<InitialMember> = Cluster, InitialMembers, Required;

        /// Number of partitions with which the log default begins. Each partition is an ordered sequence with its own
        /// leader. The command log alter adds partitions later.
        partitions: u64 = Bootstrap, Count(1, PARTITIONS_MAX), Required;

        /// Number of replicas with which each partition of the log default begins. Other logs have their own number.
        /// A record is acknowledged when it is on stable storage on a majority of them. 3 replicas survive the loss
        /// of one, 5 replicas the loss of two. An even number survives no more losses than the odd number below it.
        replication: usize = Bootstrap, Count(1, VOTERS_MAX as u64), Derived {
            rule: "3, or the number of nodes if there are fewer",
            derive: |config| config.cluster.replication = config.cluster.nodes.len().clamp(1, 3),
        };
    }

    /// Disk and sockets.
    io: IoSection {
        /// How the node reaches disk and sockets: through io_uring, or through plain blocking calls. Both are equally
        /// durable. With "auto" the node uses io_uring. Where that is forbidden, as in many containers, it uses
        /// blocking calls and says so.
        backend: BackEnd = Node, BackEnd, Given("auto");

        /// Longest time for which a shard polls for a request before it sleeps. It polls only while that pays off.
        /// Above 50us it also polls for the disk and the network, and so do embedded callers that wait for an answer;
        /// this needs idle cores.
        spin: Duration = Node, Time(ms(0), ms(10)), Given("50us");

        /// Whether a shard polls the device for the end of durable writes. This needs io_uring, dsync, ext4 or XFS,
        /// and a device with poll queues; otherwise the node warns and uses interrupts.
        polled: bool = Node, Flag, Given("false");

        /// Buffer memory that is registered with the ring, which saves the kernel work for each write. It counts as
        /// locked memory (ulimit -l, often 8 MiB for all nodes of a user together). Memory that cannot be registered
        /// is used unregistered, and the node says so. 0B registers none.
        registered_memory: usize = Node, Size(0, 16 * GIB, PAGE), Derived {
            rule: "32MiB for a cluster of one node, otherwise 4MiB",
            derive: |config| {
                config.io.registered_memory =
                    if config.cluster.nodes.len() == 1 { 32 << 20 } else { 4 << 20 };
            },
        };

        /// Most disk operations in flight at once; further ones wait. Sockets have entries of their own, bounded by
        /// limits.client_connections. Both bounds together fit the largest ring that the kernel makes.
        ring_entries: u32 = Node, Count(64, 4_096), Given("256");
    }

    /// The WAL of each shard.
    wal: WalSection {
        /// Size of a segment, which is one file of the WAL. New segments are prepared before they are used
        /// (wal.allocate_from); freed segments are used again as they are. Space is freed in whole segments. A disk
        /// without room for four segments for each shard is too small.
        segment_size: u64 = Node, Size(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX, MIB), Given("64MiB");

        /// Mean size of a batch from which the space of a new segment is only reserved (fallocate). A growing WAL
        /// then writes each byte once, but each sync also updates the file system's metadata. With smaller batches,
        /// and before the first segment is full, a new segment is filled with zeros in advance, unless batches would
        /// have to wait for that. 0B never writes zeros. The key has no effect where the device can zero blocks by
        /// itself (FALLOC_FL_WRITE_ZEROES), or where the file system cannot reserve space. All ways are equally
        /// durable.
        allocate_from: u64 = Node, Size(0, BATCH_BYTES_MAX as u64, PAGE), Given("512KiB");

        /// How a batch reaches stable storage: by a write followed by fdatasync, or by one write with RWF_DSYNC. Both
        /// are equally durable; the device decides which is faster. With auto, the back-end chooses.
        sync: SyncMethod = Node, Sync, Given("auto");

        /// Most bytes that one sync makes durable. Votes never wait for more than this. A batch takes no further
        /// requests of this process from 2MiB on, so the value matters only for large records and for a follower that
        /// catches up.
        batch_max: usize = Node, Size(BATCH_BYTES_MIN, BATCH_BYTES_MAX as u64, PAGE), Given("4MiB");

        /// Longest time for which a batch waits for writers that were just answered, so that their next records share
        /// one sync. A batch waits only while such writers have been returning in time, and never longer than the
        /// last write took. Clients on the network are awaited only if the value is above 300us. 0s: no batch waits.
        batch_delay: Duration = Node, Time(ms(0), ms(10)), Given("300us");

        /// Least time from the start of one write to the start of the next. Each write takes at least 8KiB, so small
        /// records on a fast disk are mostly padding unless they wait for each other. A write after a pause is not
        /// delayed. A writer that waits for each answer appends at most once in this time. 0s: no batch waits.
        write_interval: Duration = Node, Time(ms(0), ms(10)), Given("0s");

        /// Size from which a batch does not wait (wal.batch_delay, wal.write_interval). A good value is what the device
        /// writes in the time of one sync. Above that size it is faster to write one half of the records while the
        /// other half arrives. A batch of 2MiB never waits.
        batch_target: usize = Node, Size(PAGE, BATCH_BYTES_MAX as u64, PAGE), Given("512KiB");

        /// Batches that are written at once, while the next one grows. With 1, each valid batch proves that all
        /// batches before it were written, which makes the end of a WAL easiest to judge after a crash.
        in_flight: usize = Node, Count(1, 4), Given("1");

        /// Empty segments that are prepared in advance, so that the WAL never waits until a file is filled.
        spare_segments: usize = Node, Count(1, 16), Given("2");

        /// With "on", the first segments of a new WAL hold one and a half of the largest batches (wal.batch_max), so
        /// that an empty node starts quickly and takes little space. Segments of wal.segment_size follow as the WAL
        /// grows. It has no effect if wal.segment_size is less than four such segments. `tidelog bench` turns it off,
        /// because it measures a WAL that has grown.
        start_small: Switch = Node, Switch, Given("on");

        /// Least bytes of WAL between two checkpoints. When a WAL is opened, about twice as much is read. A large
        /// checkpoint is written less often, so that checkpoints are at most a sixteenth of everything that is
        /// written.
        checkpoint_every: u64 = Node, Size(MIB, 64 * GIB, PAGE), Given("64MiB");

        /// Bytes of segments in which each shard keeps its partitions' entries as they arrived. Above it, the oldest
        /// half is copied into sorted files. Entries that are removed within half the budget are written only once. A
        /// larger budget takes more memory, and more space under load. Above twice the budget, appends wait for the
        /// sorting.
        budget: u64 = Node, Size(64 * MIB, 1024 * GIB, PAGE), Given("4GiB");

        /// Idle time after which one empty batch is written. It proves to a later recovery that the last records were
        /// durable. With a short time, a busy WAL writes such batches between the others.
        marker_after: Duration = Node, Time(ms(1), ms(10_000)), Given("50ms");

        /// Most bytes of recent log that each shard keeps in memory. Followers and readers near the
        /// end of the log are served from it, and all others from disk.
        cache: usize = Node, Size(2 * BATCH_BYTES_MAX as u64, 64 * GIB, PAGE), Derived {
            rule: "8MiB for a cluster of one node, which has no followers to serve, otherwise 64MiB",
            derive: |config| {
                config.wal.cache = if config.cluster.nodes.len() == 1 { 8 << 20 } else { 64 << 20 }
            },
        };
    }

    /// Replication between nodes.
    replication: ReplicationSection {
        /// Time between the heartbeats of a leader, and of a connection between nodes. Should be the same on all
        /// nodes.
        heartbeat: Duration = Node, Time(ms(5), ms(10_000)), Given("50ms");

        /// Shortest time without a leader after which a replica stands for election. The actual time is random,
        /// between this value and twice this value. A fail-over takes about this long if the leader's host is down or
        /// cut off, and a fraction of it if only its process has ended. Should be the same on all nodes.
        election_timeout: Duration = Node, Time(ms(20), ms(100_000)), Given("500ms");

        /// Silence after which a node gives up the connection to a peer and connects again.
        channel_timeout: Duration = Node, Time(ms(20), ms(100_000)), Derived {
            rule: "10 x replication.heartbeat",
            derive: |config| {
                config.replication.channel_timeout = config.replication.heartbeat.saturating_mul(10);
            },
        };

        /// A disk counts as stalled when the oldest record that waits for it is older than this, even if the disk
        /// reports no error. A node with a stalled disk does not help to elect a leader and does not stand for
        /// election. It transfers its own leaderships where the disks of a majority of the other replicas are steady.
        /// Should be longer than any write takes on a healthy disk.
        stall_timeout: Duration = Node, Time(ms(20), ms(1_000_000)), Derived {
            rule: "2 x replication.election_timeout",
            derive: |config| {
                config.replication.stall_timeout = config.replication.election_timeout.saturating_mul(2);
            },
        };

        /// When no partition has changed its leader for this time, nodes transfer leaderships, until each voter leads
        /// about as many partitions as the others. Clients repeat appends to such a partition for some milliseconds.
        /// 0ms: leaderships stay where elections put them.
        balance_after: Duration = Node, Time(ms(0), YEARS), Given("1min");

        /// With "on", a leader sends an entry only when its own disk has it. A power cut of all nodes then leaves no
        /// partition of three or more voters waiting for an operator. An append waits for two writes in a row, instead of one.
        /// Set it on all nodes.
        leader_first: Switch = Node, Switch, Given("off");

        /// With "on", leaders answer reads at level lease from their own state, without asking the other nodes first.
        /// That relies on replication.clock_drift: if clocks run wrong by more, such a read can miss records. Each
        /// node that has this on promises its leaders not to elect others for up to 200 ms, so a fail-over can take
        /// that much longer. A leader has leases while a majority of the replicas promise that, so the value may
        /// differ between nodes, for example while it is changed. With "off", level lease is the same as
        /// linearizable.
        lease_reads: Switch = Node, Switch, Given("off");

        /// How far the clock of any node may run wrong, in millionths: 1000 means a millisecond in each second.
        /// Leases end that much earlier. Clocks that are kept by NTP run wrong by at most 500 millionths and the
        /// error of their oscillator, mostly below 100. The clock that counts is CLOCK_BOOTTIME, which goes on while
        /// a host is suspended. Do not use lease reads in virtual machines whose clocks stand still while they are
        /// paused or moved.
        clock_drift: u32 = Node, Count(1, 100_000), Given("1000");

        /// Largest step of the wall clock that the node adopts by itself for timestamps, retention and the expiry of
        /// sessions: at once when it starts, and at a twentieth of the passing time while it runs. Downtime counts as
        /// a step. A larger step is ignored until `tidelog cluster accept-time` confirms it, and `tidelog status`
        /// says so.
        time_step: Duration = Node, Time(ms(10_000), YEARS), Given("7d");

        /// Most append messages of a partition that one peer has not answered yet.
        in_flight_messages: usize = Node, Count(1, 4096), Given("64");

        /// Most bytes of records of a partition that one peer has not answered yet. A slower peer is served from disk
        /// later.
        in_flight_bytes: u64 = Node, Size(FLIGHT_BYTES_MIN, 4 * GIB, 1), Given("16MiB");

        /// Bytes of entries that a shard reads from its disk in a second for each peer that is behind, while clients
        /// append. It is at least twice what the WAL writes, so that every peer catches up in any case. There is no
        /// limit without appends, and none while a partition lacks a majority that has its newest entries. 0B: there
        /// is never one.
        catch_up_rate: u64 = Node, Size(0, 64 * GIB, 1), Given("32MiB");

        /// Most records of a partition that the leader has accepted and a majority does not have yet. Further appends
        /// are answered with busy.
        uncommitted_entries: u64 = Node, Count(16, 1 << 24), Given("65536");

        /// Most bytes of such records: accepted by the leader of a partition, and not yet on a majority. Further
        /// appends are answered with busy.
        uncommitted_bytes: u64 = Node, Size(FLIGHT_BYTES_MIN, 16 * GIB, 1), Given("64MiB");
    }

    /// Bounds for clients and peers.
    limits: LimitsSection {
        /// Most client connections of each shard. A client connects to every shard that it uses. If the key is not set, the
        /// number is lowered to what the process's limit on descriptors allows. At the limit, a new connection replaces
        /// one of the client that has most, or one that has been idle for a second. Otherwise it is
        /// refused. Peers have slots of their own. Each connection takes a descriptor: the node checks at
        /// its start that connections, WAL and peers fit the limit of the process.
        client_connections: usize = Node, Count(1, 5_000), Given("1024");

        /// Most unanswered requests of one client connection. Above it, the node does not read from the connection
        /// until answers were sent.
        requests_in_flight: usize = Node, Count(1, 1 << 20), Given("4096");

        /// Most bytes of payload in the unanswered requests of one client connection. Above it, the node does not
        /// read from the connection until answers were sent.
        request_bytes_in_flight: usize = Node, Size(FLIGHT_BYTES_MIN, 4 * GIB, 1), Given("16MiB");

        /// Most memory for all client connections together, divided evenly among the shards: unanswered requests,
        /// unsent answers, and the parts of large requests that have arrived. Above it, the node does not read from
        /// clients until answers were sent. With TLS, each client gets a fair share. Requests that have not
        /// arrived whole hold at most a quarter of it, reads and their answers at most half.
        client_bytes: usize = Node, Size(FLIGHT_BYTES_MIN, 64 * GIB, 1), Given("256MiB");

        /// Most connections that have not identified themselves as a client or a peer yet. Each shard takes an equal
        /// part of them. When another one comes, the oldest of them is refused. Each connection takes a descriptor.
        unspoken_connections: usize = Node, Count(16, 5_000), Given("512");

        /// Most sessions that one client connection can open in one partition within limits.session_expiry. Further
        /// ones are refused. Take-overs and closed sessions do not count. A partition has at most 4096 sessions, and
        /// this bound keeps one connection from taking all of them. It does not bound a client with many connections.
        sessions_per_connection: usize = Node, Count(1, 1 << 20), Given("256");

        /// Time without an append after which a session expires. From then on its requests are refused, retries
        /// included, and its slot is free. The time is replicated time, so all replicas see the same. The value is
        /// written into the log with each session when it is opened, and holds for that session's whole life. While a
        /// partition has more than 2048 sessions that cannot be evicted, new ones get a shorter time, down to a
        /// minute. Should be the same on all nodes: the leader's value counts.
        session_expiry: Duration = Node, Time(ms(1_000), YEARS), Given("1h");

        /// Most bytes of records that a shard has received from its peers while its WAL has no room for them,
        /// because the disk is slow or hangs. Further records are dropped,
        /// and the leader sends them again later. Heartbeats and votes are not bounded by it.
        peer_bytes: usize = Node, Size(FLIGHT_BYTES_MIN, 64 * GIB, 1), Given("64MiB");

        /// Most requests of the embedding program that wait for a shard. Further ones are refused as busy.
        inbox: usize = Node, Count(16, 1 << 20), Given("16384");
    }

    /// Snapshots of state machines.
    snapshot: SnapshotSection {
        /// Bytes of a partition's log after which its state machine is asked for a snapshot, or a state on disk for a
        /// flush. A partition without a state machine has no snapshots.
        every: u64 = Node, Size(MIB, 1 << 40, 1), Given("64MiB");

        /// Time after which a state machine is asked for a snapshot, if it has applied anything since the last one.
        /// 0s: only snapshot.every counts.
        interval: Duration = Node, Time(ms(0), YEARS), Given("0s");
    }

    /// Retention of logs.
    retention: RetentionSection {
        /// Age from which on records of the log default are removed, in replicated time. The leader proposes a later
        /// start of the log, which is the same for all replicas. 0s: no record is removed for its age. After the
        /// bootstrap only the command log alter changes it.
        age: Duration = Bootstrap, Time(ms(0), YEARS), Given("0s");

        /// Size of a partition of the log default above which its oldest records are removed, by a later start of the
        /// log. 0B: no record is removed for the size. The position of a record is known to a 64th of the log, and to an
        /// eighth if the record is older than a restart, so about that much more may stay. The newest records that
        /// fit this size are never removed. After the bootstrap only the command log alter changes it.
        bytes: u64 = Bootstrap, Size(0, 1 << 50, 1), Given("0B");

        /// Most bytes of a partition's log that are kept for a replica that is behind, although a snapshot or the
        /// start of the log would free them. A replica that does not lead keeps as much, in case it is elected,
        /// until its leader reports that all replicas have the entries. A
        /// replica that is further behind begins its log anew behind the removed records; with a state machine it
        /// needs a snapshot. On a disk that is short of space these entries give way, so a configuration needs no
        /// space for them.
        follower_bytes: u64 = Node, Size(0, 1 << 50, 1), Given("64MiB");

        /// Longest time for which log is kept for a replica that is behind. After this time without a new
        /// confirmation from the replica, nothing is kept for it. On a full disk, this time is at most 10s.
        follower_age: Duration = Node, Time(ms(0), YEARS), Given("1h");

        /// Most bytes of a partition's log that this node keeps for a replica that catches up from a snapshot. The
        /// value must exceed the bytes that are appended while a snapshot is taken, sent and installed.
        fetcher_bytes: u64 = Node, Size(0, 1 << 50, 1), Given("1GiB");

        /// Time for which a node keeps the log of a replica that was removed from its partition, counted from the
        /// removal or from the node's last start. Only `tidelog wal` reads that log. It is deleted sooner if the disk
        /// is short of space, so a configuration needs no space for it.
        removed_age: Duration = Node, Time(ms(0), YEARS), Given("1d");
    }

    /// Scrubbing: the search for damage in the WAL.
    scrub: ScrubSection {
        /// Bytes of its WAL that a shard reads in a second to find damage. Damaged records are repaired from the
        /// other replicas while those still have them. The reads wait for moments without a write, so there are fewer
        /// of them on a busy WAL. 0B: damage is found only where something else reads.
        rate: u64 = Node, Size(0, 64 * GIB, 1), Given("16MiB");

        /// Least time from the beginning of one pass over the WAL to the beginning of the next. The first pass begins
        /// when the WAL is opened.
        every: Duration = Node, Time(ms(100), YEARS), Given("1d");
    }

    /// The HTTP port for operators, and the thresholds of symptoms.
    admin: AdminSection {
        /// The address on which `tidelog serve` answers HTTP requests for /metrics, /livez, /readyz and /debug. The
        /// usual port is 7180. The port changes nothing. /debug shows the node's configuration and its recent log
        /// lines: to everybody on an open node, and otherwise to security.admins. A node with a certificate also
        /// answers HTTPS there.
        listen: Option<Address> = Node, Address("none"), Given("none");

        /// The time from which a durable write counts as slow. The node reports the symptom disk_slow if most writes
        /// of ten seconds are slow, or if slow writes fill three of these seconds.
        slow_write: Duration = Node, Time(ms(1), YEARS), Given("100ms");

        /// The node reports the symptom cursor_behind if a cursor holds this many bytes of a partition that the node
        /// leads.
        cursor_bytes: u64 = Node, Size(1, 1 << 60, 1), Given("1GiB");

        /// The core's leader reports the symptom backup_old if the last complete backup began longer ago than this. A
        /// cluster that has never had one reports nothing.
        backup_age: Duration = Node, Time(ms(1), YEARS), Given("26h");

        /// Whether /metrics needs HTTPS and a certificate of the cluster. The probes never do.
        tls: bool = Node, Flag, Given("false");
    }

    /// The gateway for Kafka's clients in `tidelog serve`. `docs/kafka.md` describes it.
    kafka: KafkaSection {
        /// The address on which the node answers Kafka's protocol. The usual port is 9092. Set it on all nodes, or on none.
        listen: Option<Address> = Node, Address("none"), Given("none");

        /// The address at which clients reach the gateway of any node. {host} stands for the host of that node's own
        /// address, {id} for its id, {9091+id} for such a sum, and {port} for the port of kafka.listen on this node.
        advertise: String = Node, Pattern, Given("{host}:{port}");

        /// The threads that serve connections. They check and copy every batch.
        threads: usize = Node, Count(1, 64), Given("1");

        /// Most connections. A client that is no admin gets no more than it leaves free.
        connections: usize = Node, Count(2, 100_000), Given("1024");

        /// The memory for requests and answers. Clients wait while it is used up.
        memory: usize = Node, Size(1 << 24, 64 * GIB, 1), Given("512MiB");

        /// Whether a client that asks for an unknown topic creates it, if it has the right.
        auto_create: bool = Node, Flag, Given("true");

        /// The partitions of a topic whose creator names no number.
        partitions: u32 = Node, Count(1, 4096), Given("1");

        /// The time for which a new consumer group waits for a further member.
        rebalance_delay: Duration = Node, Time(ms(0), YEARS), Given("3s");

        /// The time without members and commits after which a group loses its offsets.
        offsets_retention: Duration = Node, Time(ms(1000), YEARS), Given("168h");
    }

    /// The settings that decide who may talk to the node. `docs/security.md` describes the modes.
    #[derive(Default)]
    security: SecuritySection {
        /// With tls, every connection has TLS 1.3 and certificates on both sides. With open, anybody who reaches a
        /// port has all rights. The value auto means tls if the node has a certificate, and otherwise open, but only
        /// on a loopback address.
        mode: SecurityMode = Node, Security, Given("auto");

        /// The PEM file of the authorities that the node trusts. The node reloads this file and the next two within a
        /// second of a change.
        ca: Option<PathBuf> = Node, File, Given("none");

        /// The PEM file of the node's certificate, followed by those of intermediate authorities. With it, an open
        /// node accepts TLS too.
        certificate: Option<PathBuf> = Node, File, Given("none");

        /// The PEM file of the private key. It is refused if users other than its owner and its group have access.
        key: Option<PathBuf> = Node, File, Given("none");

        /// The clients that have all rights and no quota, also while the consistent core is lost. Use the same value
        /// on all nodes.
        admins: Vec<String> = Node, Clients, Given("admin");

        /// The id of a member that this node believes by its certificate alone, or 0. Set it for one start of a node
        /// that was away, if none of the members that it knows is running.
        vouch_for: u64 = Node, Count(0, NodeId::MAX.0), Given("0");

        /// Whether a node in the mode tls still accepts connections without TLS, which have all rights. This is only
        /// for the time in which a running cluster changes its mode.
        accept_plain: bool = Node, Flag, Given("false");
    }
}
