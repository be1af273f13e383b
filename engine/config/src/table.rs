//! The declaration of all keys. [`Config`], its sections and the table of keys are generated from it.
//!
//! A key is declared as `name: type = scope, kind, default;`. The arguments of a numeric kind are the minimum, the
//! maximum and, for sizes, the step. The argument of an address is the keyword that means "no address". The doc comment
//! of a key is also its help text, which users read.
//!
//! The scope ([`Scope`]) says which nodes must agree on the value. The kind is a variant of `ValueKind`, and determines
//! how the value is parsed. The default is `Required` (there is none), a `Literal`, or `Derived` from other keys.
//!
//! The `constants` of a section are declared as `name: type = value;`. They are fields but not keys, so no file, flag
//! or environment override can set them. They are fields so that tests, the simulator and the profile `tiny` can make
//! rare events frequent. `docs/internals/design/tuning.md` says which values deserve a key.

use super::declare::{configuration, kind};
use super::key::KeyDefault::{Derived, Literal, Required};
use super::key::{Field, INITIAL_MEMBERS_MAX, Key, Number, Scope, ValueKind};
use super::{
    BackEnd, Diagnostic, InitialMember, KafkaListener, KafkaProtocol, Origin, SecurityMode, Switch,
    SyncMethod,
};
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
const DAY_SECONDS: u64 = 24 * 3600;
/// The longest configurable duration: ten years.
const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * DAY_SECONDS);

/// Lower bound of every limit on bytes in flight, so that the largest message always fits.
pub(super) const IN_FLIGHT_BYTES_MIN: u64 = 4 * MIB;

const _: () =
    assert!(IN_FLIGHT_BYTES_MIN >= APPEND_BYTES_MAX as u64 && IN_FLIGHT_BYTES_MIN > PAYLOAD_BYTES_MAX as u64);
// A follower's WAL batch must be able to hold any append message, with some headroom.
const _: () = assert!(APPEND_BYTES_MAX as u64 + 256 * KIB <= BATCH_BYTES_MAX as u64);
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
    /// In these fields, the value "auto" is stored as `None` or 0, and "any" and "none" are stored as empty values.
    node: NodeSection {
        /// Identifies this node within the cluster. The ID is recorded in the data directory when that is created, and
        /// the node rejects the directory of another node.
        id: NodeId = Identity, NodeId, Required;

        /// Directory for this node's WAL and identity file. `tidelog init` creates it, and only one process at a time
        /// can use it. A relative path is resolved from the working directory.
        data_dir: PathBuf = Identity, Path, Required;

        /// Whether the node creates the data directory at startup if it is missing or empty. Otherwise the node rejects
        /// such a directory, unless it joins a running cluster. Set the key for the first start only, or use `tidelog
        /// init`. If it stays set and all nodes start with empty directories, for example because their volumes are not
        /// mounted, the nodes bootstrap a second, empty cluster of the same name.
        create: bool = Node, Flag, Literal("false");

        /// The address on which the node listens; 0.0.0.0 stands for all addresses of the host. Shard N listens on this
        /// port + N. With "auto" it is the node's entry in cluster.nodes, or node.advertise if there is no such entry.
        /// `tidelog serve --listen` overrides this key.
        listen: Option<Address> = Node, Address("auto"), Literal("auto");

        /// The address at which peers and clients reach the node. The node announces it to its peers, and they adopt it
        /// once they have reached the node there. To move a node, change this key or node.listen, and restart the node.
        /// With "auto" it is node.listen, or the node's entry in cluster.nodes if node.listen is not set or is a
        /// wildcard.
        advertise: Option<Address> = Node, Address("auto"), Literal("auto");

        /// The node's zone (failure domain), such as a rack or a building: nodes in one zone are likely to fail
        /// together. The replicas of a partition are placed in different zones if there are enough. The cluster learns
        /// the zone when it admits the node, and again at each start. With "none" the node shares a zone with no other
        /// node.
        zone: String = Node, Zone, Literal("none");

        /// The name of the node's machine. Set it if the machine runs one node for each of its drives, so that no two
        /// voters of a partition are placed on one host. Only one node of a host may be listed in cluster.nodes, and
        /// only `tidelog init` creates the data directory of a node that joins. With "none" the node shares a host with
        /// no other node.
        host: String = Node, Zone, Literal("none");

        /// Number of shards, which is the number of CPUs that this node uses. Each shard has its own thread, io_uring
        /// ring, WAL and port. The number is fixed when the data directory is created, and may differ between the nodes
        /// of a cluster. "auto" counts the CPUs that the process may use, within the CPU quota of its cgroup, when it
        /// creates the directory; an existing directory keeps its number.
        shards: u32 = Node, Shards, Literal("1");

        /// The CPUs to which the shards are pinned: shard 0 to the first CPU of the list, shard 1 to the second, and so
        /// on. If there are more shards than CPUs, the list wraps around. The node does not keep other threads off
        /// these CPUs, and its own background work may run on any CPU. With "any", the operating system schedules the
        /// shards on all CPUs that the process may use. With a list, node.shards = "auto" counts the CPUs of the list.
        cpus: Vec<u16> = Node, Cpus, Literal("any");

        /// Whether the node rejects a data directory that was copied or restored. The identity file records its own
        /// inode and birth time, which differ in a copy. Turn this off on file systems that assign new inode numbers at
        /// each mount. Copies then go undetected, and an old copy is missing everything that the node has
        /// acknowledged since.
        reject_copied_dir: bool = Node, Flag, Literal("true");
    }

    /// The cluster that the node belongs to.
    ///
    /// The initial members are sorted by id.
    cluster: ClusterSection {
        /// Human-readable name of the cluster. Nodes of a cluster with another name are rejected. The real identity of
        /// a cluster is a random number that is generated at bootstrap.
        name: String = Cluster, Name, Required;

        /// The initial members and their addresses, with IP addresses or host names. The cluster is bootstrapped once,
        /// when all of them are connected. Afterwards the addresses are only seeds: each node announces its own address
        /// (node.advertise), and one reachable seed is enough. A node that joins later need not be listed. Shard N of a
        /// node listens on the port of the node's address + N, or on its own entry in the list of addresses.
        nodes: Vec<InitialMember> = Cluster, InitialMembers, Required;

        /// Initial number of partitions of the log "default". Each partition is an ordered sequence with its own
        /// leader. `tidelog log alter` adds partitions later.
        partitions: u64 = Bootstrap, Count(1, PARTITIONS_MAX), Required;

        /// Initial number of replicas of each partition of the log "default". Other logs have their own replication
        /// factor. A record is acknowledged when it is on stable storage on a majority of the replicas. 3 replicas
        /// survive the loss of one, 5 replicas the loss of two. An even number survives no more losses than the odd
        /// number below it.
        replication: usize = Bootstrap, Count(1, VOTERS_MAX as u64), Derived {
            rule: "3, or the number of nodes if there are fewer",
            derive: |config| config.cluster.replication = config.cluster.nodes.len().clamp(1, 3),
        };
    }

    /// Disk and network I/O.
    io: IoSection {
        /// How the node accesses disk and sockets: through io_uring, or through blocking system calls. Both are equally
        /// durable. With "auto" the node uses io_uring. Where that is forbidden, as in many containers, it falls back
        /// to blocking calls and logs a message.
        backend: BackEnd = Node, BackEnd, Literal("auto");

        /// Whether a busy shard starts its WAL writes itself, instead of waking a kernel worker for each. This saves
        /// tens of microseconds, and needs io_uring. In return, a disk that hangs can occasionally freeze the shard,
        /// and its partitions then fail over only after an election timeout.
        inline_writes: bool = Node, Flag, Literal("false");

        /// Longest time for which a shard busy-polls for a request before it sleeps. It polls only while that pays off.
        /// Above 50us it also busy-polls for the disk and the network, and so do embedded callers that wait for a
        /// response; this needs idle CPUs.
        spin: Duration = Node, Time(ms(0), ms(10)), Literal("50us");

        /// Whether a shard polls the device for the completion of durable writes. This needs io_uring, dsync, ext4 or
        /// XFS, and a device with poll queues; otherwise the node warns and uses interrupts.
        polled: bool = Node, Flag, Literal("false");
    } constants {
        /// Maximum number of disk operations in flight; further operations wait. Sockets have their own ring entries,
        /// bounded by `limits.client_connections`. Both bounds together fit into the largest ring that the kernel
        /// supports.
        ring_entries: u32 = 256;
    }

    /// The WAL of each shard.
    wal: WalSection {
        /// Size of a segment, which is one file of the WAL. A shard with few records and a light load uses shorter
        /// ones, down to 8MiB. New segments are preallocated before they are used, and freed segments are recycled as
        /// they are. Space is freed in whole segments. The disk needs room for at least four segments for each shard.
        segment_size: u64 = Node, Size(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX, MIB), Literal("64MiB");

        /// How a batch reaches stable storage: by a write followed by fdatasync, or by one write with RWF_DSYNC. Both
        /// are equally durable; which is faster depends on the device. With "auto", the I/O backend chooses.
        sync: SyncMethod = Node, Sync, Literal("auto");

        /// Longest time for which a batch waits for writers that were just acknowledged, so that their next records
        /// share one fsync (group commit). A batch waits only while such writers have been sending their next records
        /// in time, and never longer than the last write took. A batch waits for network clients only if the value is
        /// above 300us. With 0s, no batch waits.
        batch_delay: Duration = Node, Time(ms(0), ms(10)), Literal("300us");

        /// Minimum time from the start of one write to the start of the next. Each write takes at least 8KiB, so small
        /// records on a fast disk are mostly padding unless they are batched. A write after a pause is not delayed. A
        /// writer that waits for each acknowledgement appends at most once in this time. With 0s, no batch waits.
        write_interval: Duration = Node, Time(ms(0), ms(10)), Literal("0s");

        /// Longest time for which a batch that would be mostly padding waits for more records, while several writers
        /// are active. Each write takes at least 8KiB, so on a fast disk small records otherwise wear the disk many
        /// times more than their size suggests. A single writer is never delayed. With 0s, no batch waits.
        padding_delay: Duration = Node, Time(ms(0), ms(10)), Literal("0s");

        /// Size at which a batch stops waiting (wal.batch_delay, wal.write_interval). A good value is the amount that
        /// the device writes in the time of one fsync. Above that size it is faster to write one half of the records
        /// while the other half arrives. A batch of 2MiB never waits.
        batch_target: usize = Node, Size(PAGE, BATCH_BYTES_MAX as u64, PAGE), Literal("512KiB");

        /// Number of batches that are written concurrently while the next one fills. With 1, each valid batch proves
        /// that all batches before it were written, which makes it easiest to find the end of a WAL after a crash.
        in_flight: usize = Node, Count(1, 4), Literal("1");

        /// Number of empty segments that are prepared in advance, so that the WAL never waits for a file to be
        /// zero-filled.
        spare_segments: usize = Node, Count(1, 16), Literal("2");

        /// Bytes of segments in which each shard retains its partitions' entries in arrival order. Above this budget,
        /// the oldest half is rewritten into sorted segments. Entries that are removed before half the budget has been
        /// written after them are not rewritten, unless they are the last ones in a nearly empty segment. A larger
        /// budget takes more memory, and more space under load. Above twice the budget, appends wait for the segment
        /// rewrite.
        budget: u64 = Node, Size(64 * MIB, 1024 * GIB, PAGE), Literal("4GiB");

        /// Maximum bytes of recent entries that each shard caches in memory. Followers and readers near the end of the
        /// log are served from this cache, and all others from disk. While clients read old records, up to a quarter
        /// of it holds their recent disk reads instead, which they share.
        /// The default is lowered if the host or the cgroup has little memory.
        cache: usize = Node, Size(2 * BATCH_BYTES_MAX as u64, 64 * GIB, PAGE), Derived {
            rule: "8MiB for a cluster of one node, which has no followers to serve, otherwise 64MiB",
            derive: |config| {
                config.wal.cache = if config.cluster.nodes.len() == 1 { 8 << 20 } else { 64 << 20 }
            },
        };
    } constants {
        /// Mean batch size at or above which a new segment is only allocated (fallocate) instead of zero-filled. A
        /// growing WAL then writes each byte once, but each fsync also updates the file system's metadata. With 0,
        /// zeros are never written.
        allocate_from: u64 = 512 * KIB;

        /// Maximum size of a batch, which one fsync makes durable. A Raft vote never waits for a larger write than
        /// this.
        batch_max: usize = BATCH_BYTES_MAX;

        /// Whether the length of segments follows the load, from two batches up to `wal.segment_size`, so that a light
        /// node starts quickly and takes little space. `tidelog bench` turns this off, because it measures a WAL that
        /// has grown.
        start_small: bool = true;

        /// Minimum bytes of WAL between two checkpoints. WAL recovery reads about twice as much.
        checkpoint_every: u64 = 64 * MIB;

        /// Idle time after which one empty batch, the sync marker, is written. It proves to a later recovery that the
        /// last records were durable.
        marker_after: Duration = ms(50);
    }

    /// Replication between nodes.
    replication: ReplicationSection {
        /// Heartbeat interval of a leader, and of a connection between nodes. A node reconnects to a peer that has been
        /// silent for ten intervals. Should be the same on all nodes.
        heartbeat: Duration = Node, Time(ms(5), ms(10_000)), Literal("50ms");

        /// Minimum time without a leader after which a replica starts an election. The actual time is random, between
        /// this value and twice this value. A failover takes about this long if the leader's host is down or cut off,
        /// and a fraction of it if only its process has exited. A disk counts as stalled when a write takes twice this
        /// long, and the node then transfers its leaderships. Should be the same on all nodes.
        election_timeout: Duration = Node, Time(ms(20), ms(100_000)), Literal("500ms");

        /// When no partition has changed its leader for this time, nodes transfer leaderships until each voter leads
        /// about as many partitions as the others. During a transfer, clients retry appends to the partition for some
        /// milliseconds. 0ms turns leader balancing off.
        balance_after: Duration = Node, Time(ms(0), TEN_YEARS), Literal("1min");

        /// With "on", a leader sends an entry only once it is durable on its own disk. Partitions with three or more
        /// voters then need no new recovery epoch after a power loss of all nodes. The cost is latency, because an
        /// append waits for two consecutive writes instead of one. Set it on all nodes.
        leader_first: Switch = Node, Switch, Literal("off");

        /// With "on", leaders serve reads at the consistency level "lease" from their own state, without contacting the
        /// other nodes first. Such a read can miss records if a clock drifts by more than a millisecond per second,
        /// which clocks that are disciplined by NTP do not. The clock that counts is CLOCK_BOOTTIME, which keeps
        /// running while a host is suspended. Do not use lease reads in virtual machines whose clocks stop while they
        /// are paused or migrated. Each node that has this on promises its leaders not to elect others for up to 200
        /// ms, so a failover can take that much longer. A leader holds a lease while a majority of the replicas promise
        /// that, so the value may differ between nodes, for example while it is being changed. With "off", lease reads
        /// are served as linearizable reads.
        lease_reads: Switch = Node, Switch, Literal("off");

        /// Bytes of entries per second that a shard reads from its disk for each lagging peer, while clients append.
        /// The effective rate is at least twice the WAL's write rate, so that every peer catches up in any case. The
        /// limit does not apply while no client appends, or while a partition's newest entries are missing on a
        /// majority. 0B means unlimited.
        catch_up_rate: u64 = Node, Size(0, 64 * GIB, 1), Derived {
            rule: "32MiB; with the profile nvme, 512MiB divided by the number of shards, but at least 32MiB",
            derive: |config| {
                let is_nvme = config.profile.iter().any(|name| name == "nvme");
                let share_mib = if is_nvme { 512 / u64::from(config.node.shards.max(1)) } else { 0 };
                config.replication.catch_up_rate = share_mib.max(32) * MIB;
            },
        };
    } constants {
        /// Replaces the result of [`Self::channel_timeout`].
        channel_timeout_override: Option<Duration> = None;

        /// Replaces the result of [`Self::stall_timeout`].
        stall_timeout_override: Option<Duration> = None;

        /// Maximum clock drift of any node, in parts per million (ppm). Leader leases end that much earlier. Clocks
        /// that are disciplined by NTP drift by at most 500 ppm plus the error of their oscillator, which is mostly
        /// below 100 ppm.
        clock_drift: u32 = 1000;

        /// Largest step (jump) of the wall clock that the node adopts without `tidelog cluster accept-time`. Downtime
        /// counts as a step.
        time_step: Duration = Duration::from_secs(7 * DAY_SECONDS);

        /// Maximum number of unacknowledged append messages, for each partition and peer.
        in_flight_messages: usize = 256;

        /// Maximum bytes of unacknowledged records, for each partition and peer. A slower peer is served from disk
        /// later.
        in_flight_bytes: u64 = 16 * MIB;

        /// Maximum number of records of a partition that the leader has accepted but that are not on a majority yet.
        /// Further appends are rejected as busy.
        uncommitted_entries: u64 = 65_536;

        /// Maximum bytes of these records.
        uncommitted_bytes: u64 = 64 * MIB;
    }

    /// Limits for clients and peers.
    limits: LimitsSection {
        /// Maximum number of client connections of each shard. A client connects to every shard that it uses. If the
        /// key is not set, the number is lowered to fit the process's limit on file descriptors. At the limit, a new
        /// connection replaces a connection of the client that has the most, or a connection that has been idle for a
        /// second. Otherwise it is rejected. Connections between nodes do not count against this limit. Each connection
        /// takes a file descriptor, so the node checks at startup that connections, WAL and peers fit the limit of the
        /// process.
        client_connections: usize = Node, Count(1, 5_000), Literal("1024");

        /// Time without an append after which a session expires. From then on its requests are rejected, including
        /// retries, and its slot is free. Expiry uses replicated time (the source of record timestamps), so all
        /// replicas agree on it. The value is written into the log when a session is opened, and applies for the
        /// lifetime of that session. While a partition has more than 2048 sessions that cannot be evicted, new sessions
        /// get a shorter time, down to a minute. Should be the same on all nodes, because the leader's value counts.
        session_expiry: Duration = Node, Time(ms(1_000), TEN_YEARS), Literal("1h");
    } constants {
        /// Maximum number of requests in flight on one client connection. Above it, the node applies backpressure: it
        /// stops reading from the connection until responses have been sent.
        requests_in_flight: usize = 4096;

        /// Maximum payload bytes of these requests.
        request_bytes_in_flight: usize = 16 << 20;

        /// Maximum memory for the requests and responses of all client connections, divided evenly among the shards.
        /// [`Config::fit_to_memory`] lowers it.
        client_bytes: usize = 256 << 20;

        /// Maximum number of connections that have not yet identified themselves as a client or a peer, divided evenly
        /// among the shards. The node lowers it if file descriptors are scarce.
        unidentified_connections: usize = 512;

        /// Maximum number of sessions that one client connection can open in one partition within
        /// `limits.session_expiry`, so that one connection cannot take all 4096 sessions of the partition. Acquiring
        /// the writer does not count, nor do closed sessions.
        sessions_per_connection: usize = 256;

        /// Maximum bytes of records from peers that a shard buffers while its WAL has no room for them. Further records
        /// are dropped, and the leader resends them later. [`Config::fit_to_memory`] lowers it.
        peer_bytes: usize = 64 << 20;

        /// Maximum number of requests from the embedding application that are queued for a shard. Further requests are
        /// rejected as busy.
        inbox: usize = 16_384;

        /// Memory of each shard for the newest results of its state machines, which retried appends get again.
        result_cache_bytes: usize = 16 << 20;
    }

    /// Snapshots of state machines.
    snapshot: SnapshotSection {
        /// Number of bytes appended to a partition's log after which its state machine takes a snapshot, or flushes if
        /// it keeps its state on disk. A state that is larger than this waits for as many bytes as its last snapshot
        /// had. Snapshots are taken earlier when disk space is short, and once a minute if the log has outgrown the
        /// state. A partition without a state machine has no snapshots.
        every: u64 = Node, Size(MIB, 1 << 40, 1), Literal("64MiB");
    } constants {
        /// Time after which a state machine takes a snapshot, if it has applied anything since the last one. Tests set
        /// it to get snapshots from few records.
        interval: Option<Duration> = None;
    }

    /// Retention of logs.
    retention: RetentionSection {
        /// Age at which records of the log "default" are removed, measured in replicated time (the source of record
        /// timestamps). The leader proposes to advance the start of the log, so the start is the same on all replicas.
        /// 0s turns retention by age off. After the bootstrap, only `tidelog log alter` changes the setting.
        age: Duration = Bootstrap, Time(ms(0), TEN_YEARS), Literal("0s");

        /// Size of a partition of the log "default" above which its oldest records are removed, by advancing the start
        /// of the log. 0B turns retention by size off. The byte position of a record is known to within a 64th of the
        /// log, or an eighth if the record is older than the last restart, so about that much more may be retained. The
        /// newest records that fit this size are never removed. After the bootstrap, only `tidelog log alter` changes
        /// the setting.
        bytes: u64 = Bootstrap, Size(0, 1 << 50, 1), Literal("0B");

        /// Maximum bytes of a partition's log that are retained for a lagging replica, even though a snapshot, a trim
        /// or retention would otherwise free them. A follower retains the same amount, in case it is elected, until its
        /// leader reports that all replicas have the entries. A replica that lags further discards its log and
        /// continues after the removed records; if it has a state machine, it needs a snapshot. While it catches up
        /// from that snapshot, at least 1GiB is retained for it. Nothing is retained for a replica that has made no
        /// progress for an hour. These entries are freed when the disk is short of space, so you need not provision
        /// space for them.
        follower_bytes: u64 = Node, Size(0, 1 << 50, 1), Literal("64MiB");
    } constants {
        /// Time without a new acknowledgement from a lagging replica after which nothing is retained for it.
        follower_age: Duration = Duration::from_secs(3600);

        /// Maximum bytes of a partition's log that are retained for a replica that catches up from a snapshot, unless
        /// `retention.follower_bytes` is larger.
        fetcher_bytes: u64 = GIB;

        /// Time for which a node retains the log of a replica that was removed from its partition, counted from the
        /// removal or from the node's last start.
        removed_age: Duration = Duration::from_secs(DAY_SECONDS);
    }

    /// Scrubbing: the background search for corruption in the data directory.
    scrub: ScrubSection {
        /// Bytes per second that a shard reads from its WAL to find corruption. Corrupt records are repaired from the
        /// other replicas while those still have them. The reads wait for moments without a write, so a busy WAL is
        /// scrubbed more slowly. The shard's snapshots and small files are read alongside the WAL, at up to the same
        /// rate. A scrub starts when the node starts, and then at most once a day. With 0B, corruption is found only by
        /// other reads.
        rate: u64 = Node, Size(0, 64 * GIB, 1), Literal("16MiB");
    } constants {
        /// Minimum time from the start of one scrub to the start of the next. The first scrub starts when the WAL is
        /// opened.
        every: Duration = Duration::from_secs(DAY_SECONDS);
    }

    /// The HTTP port for operators, and the thresholds of alarms.
    admin: AdminSection {
        /// The address on which the node serves HTTP requests for /metrics, /livez, /readyz and /debug. The
        /// usual port is 7180. All endpoints are read-only. /debug shows the node's configuration and its recent log
        /// lines: to everybody in plaintext mode, and otherwise to security.admins. A node with a certificate also
        /// serves HTTPS there.
        listen: Option<Address> = Node, Address("none"), Literal("none");

        /// The latency at which a durable write counts as slow. The node raises the alarm disk_slow if most writes
        /// within ten seconds are slow, or if slow writes add up to three of those ten seconds.
        slow_write: Duration = Node, Time(ms(1), TEN_YEARS), Literal("100ms");

        /// The node raises the alarm cursor_behind if a cursor retains this many bytes of a partition that the node
        /// leads.
        cursor_bytes: u64 = Node, Size(1, 1 << 60, 1), Literal("1GiB");

        /// The leader of the consistent core raises the alarm backup_old if the last complete backup started longer ago
        /// than this. A cluster that has never had a backup raises no alarm.
        backup_age: Duration = Node, Time(ms(1), TEN_YEARS), Literal("26h");

        /// Whether /metrics requires HTTPS and a certificate of the cluster. The health probes never do.
        tls: bool = Node, Flag, Literal("false");
    } constants {
        /// The node raises the alarm group_stuck if a consumer group makes no progress for this long. It is the default
        /// of Kafka's `max.poll.interval.ms`.
        group_stall: Duration = Duration::from_secs(300);
    }

    /// The gateway for Kafka clients in `tidelog serve`. `docs/guide/kafka-clients.md` describes it.
    kafka: KafkaSection {
        /// The address on which the node serves the Kafka protocol. The usual port is 9092. Set it on all nodes, or on
        /// none.
        listen: Option<Address> = Node, Address("none"), Literal("none");

        /// The address at which clients reach the gateway of any node. {host} stands for the host of that node's own
        /// address, {id} for its id, {9091+id} for a number plus the id, and {port} for the port of kafka.listen on
        /// this node.
        advertise: String = Node, Pattern, Literal("{host}:{port}");

        /// How clients connect to kafka.listen. With "sasl_ssl" they log in with a password over TLS, and with
        /// "sasl_plaintext" without encryption. With "ssl" they present a certificate. With "plaintext", and with
        /// "ssl_anonymous" over TLS, they do not authenticate and have all permissions, so these two need a node in
        /// plaintext mode. With "auto" the port follows security.mode. `docs/operations/kafka-security.md` has examples.
        protocol: KafkaProtocol = Node, KafkaProtocol, Literal("auto");

        /// The PEM file of the certificate that kafka.listen presents to clients, followed by any intermediate
        /// certificates. With "none" it is security.certificate. The node reloads the port's TLS files within a second
        /// of a change.
        tls_certificate: Option<PathBuf> = Node, File, Literal("none");

        /// The PEM file of the private key of kafka.tls_certificate. It is rejected if users other than its owner and
        /// its group have access.
        tls_key: Option<PathBuf> = Node, File, Literal("none");

        /// The PEM file of the certificate authorities that sign the certificates of the clients of kafka.listen. A
        /// client's name is then the common name (CN) in its certificate. With "none", clients need the same
        /// certificates as for the node's own port.
        tls_client_ca: Option<PathBuf> = Node, File, Literal("none");

        /// Whether kafka.listen accepts TLS 1.2 in addition to TLS 1.3.
        allow_tls12: bool = Node, Flag, Literal("false");

        /// Further ports for Kafka clients, in addition to kafka.listen. Each has a name, and its own values of listen,
        /// advertise, protocol, tls_certificate, tls_key, tls_client_ca and allow_tls12. Use the same names on all
        /// nodes. Here, advertise is the address of this node, which the other nodes learn from it.
        listeners: Vec<KafkaListener> = Node, Listeners, Literal("[]");

        /// Maximum number of connections. A client that is not an admin may hold only as many connections as remain
        /// free, so a single client can use about half of them.
        connections: usize = Node, Count(2, 100_000), Literal("1024");

        /// Memory for requests and responses. Clients wait while it is exhausted. A fifth of it is set aside for the
        /// partitions that consumers follow between their requests.
        /// The default is lowered if the host or the cgroup has little memory.
        memory: usize = Node, Size(1 << 24, 64 * GIB, 1), Literal("512MiB");

        /// Whether a request for an unknown topic creates the topic, if the client has permission.
        auto_create: bool = Node, Flag, Literal("true");

        /// Number of partitions of a topic that is created without a partition count.
        partitions: u32 = Node, Count(1, 4096), Literal("1");

        /// Time for which a new consumer group waits for another member before it rebalances.
        rebalance_delay: Duration = Node, Time(ms(0), TEN_YEARS), Literal("3s");

        /// Time without a heartbeat after which a consumer with `group.protocol=consumer` loses its partitions. Such a
        /// consumer sends 15 heartbeats in this time. A consumer with the classic protocol chooses its own timeout.
        session_timeout: Duration = Node, Time(ms(1000), ms(1_800_000)), Literal("45s");

        /// Time after which the committed offsets of a consumer group expire, if the group has had no members and no
        /// commits.
        offsets_retention: Duration = Node, Time(ms(1000), TEN_YEARS), Literal("168h");
    } constants {
        /// Number of threads that serve connections. [`Config::fit_to_shards`] derives it from the number of shards.
        threads: usize = 1;

        /// Bytes per second that this node reads and appends in order to compact the topics that it leads.
        compaction_rate: u64 = 128 * MIB;
    }

    /// The settings that control who may connect to the node. `docs/operations/security.md` describes the modes.
    #[derive(Default)]
    security: SecuritySection {
        /// With "tls", every connection uses TLS 1.3 with certificates on both sides (mTLS). With "plaintext",
        /// anybody who can reach a port has all permissions. "auto" means "tls" if the node has a certificate, and
        /// otherwise "plaintext", but only on a loopback address. With "prefer_tls", the node connects to its peers
        /// with TLS, but still accepts plaintext connections, which have all permissions. Use that value only while a
        /// running cluster changes its mode.
        mode: SecurityMode = Node, Security, Literal("auto");

        /// The PEM file of the certificate authorities that the node trusts. The node reloads this file,
        /// security.certificate and security.key within a second of a change.
        ca: Option<PathBuf> = Node, File, Literal("none");

        /// The PEM file of the node's certificate, followed by any intermediate certificates. With it, a node in
        /// plaintext mode also accepts TLS.
        certificate: Option<PathBuf> = Node, File, Literal("none");

        /// The PEM file of the private key. It is rejected if users other than its owner and its group have access.
        key: Option<PathBuf> = Node, File, Literal("none");

        /// The clients that have all permissions and no quota, even while the consistent core is unavailable. Use the
        /// same value on all nodes.
        admins: Vec<String> = Node, Clients, Literal("admin");
    }
}
