//! The table of all keys.

use super::key::{Default, Field, INITIAL_MEMBERS_MAX, Key, Kind, Number, Scope};
use std::time::Duration;
use tidelog_types::limits::{
    APPEND_BYTES_MAX, BATCH_BYTES_MAX, PAGE_BYTES, PARTITIONS_MAX, PAYLOAD_BYTES_MAX, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, VOTERS_MAX,
};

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

/// Accessors for an integer field. The key's bounds must fit the field's type.
macro_rules! number {
    ($($field:tt)+) => {
        Number {
            get: |config| u64::try_from(config.$($field)+).expect("a count fits 64 bits"),
            set: |config, value| config.$($field)+ = value.try_into().expect("the bounds fit the field"),
        }
    };
}

macro_rules! field {
    ($($field:tt)+) => {
        Field { get: |config| &config.$($field)+, set: |config| &mut config.$($field)+ }
    };
}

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

static KEYS: &[Key] = &[
    Key {
        name: "node.id",
        scope: Scope::Identity,
        kind: Kind::NodeId(field!(node.id)),
        default: Default::Required,
        effect: "Identifies this node among the cluster's nodes. The data directory records the id when it is created. The directory of another node is refused.",
        later: None,
    },
    Key {
        name: "node.data_dir",
        scope: Scope::Identity,
        kind: Kind::Path(field!(node.data_dir)),
        default: Default::Required,
        effect: "Directory of this node's WAL and identity. `tidelog init` creates it, and only one process at a time can use it. A relative path begins at the working directory.",
        later: None,
    },
    Key {
        name: "node.create",
        scope: Scope::Node,
        kind: Kind::Flag(field!(node.create)),
        default: Default::Given("false"),
        effect: "Whether a start creates the data directory if it is missing or empty. Otherwise the node refuses such a directory, unless it joins a running cluster. Set the key for the first start only, or use `tidelog init`. If it stays set and no node finds its volume, the nodes bootstrap a second, empty cluster of the same name.",
        later: None,
    },
    Key {
        name: "node.listen",
        scope: Scope::Node,
        kind: Kind::Address(field!(node.listen), "auto"),
        default: Default::Given("auto"),
        effect: "The address on which the node listens; 0.0.0.0 stands for all addresses of the host. Shard s listens on its port + s. With \"auto\" it is the node's entry in cluster.nodes, or node.advertise if there is no such entry. `tidelog serve --listen` overrides this key.",
        later: None,
    },
    Key {
        name: "node.advertise",
        scope: Scope::Node,
        kind: Kind::Address(field!(node.advertise), "auto"),
        default: Default::Given("auto"),
        effect: "The address at which peers and clients reach the node. The node states it to its peers, and they adopt it when they have reached the node there. To move a node, change this key or node.listen, and restart the node. With \"auto\" it is node.listen, or the node's entry in cluster.nodes if node.listen is not set or is a wildcard.",
        later: None,
    },
    Key {
        name: "node.zone",
        scope: Scope::Node,
        kind: Kind::Zone(field!(node.zone)),
        default: Default::Given("none"),
        effect: "The node's zone. Nodes of one zone are likely to fail together: a rack, a building. The replicas of a partition go to different zones, as far as there are enough. The cluster learns the zone when it admits the node, and again at each start. With \"none\" the node shares no zone.",
        later: None,
    },
    Key {
        name: "node.shards",
        scope: Scope::Node,
        kind: Kind::Shards(field!(node.shards)),
        default: Default::Given("1"),
        effect: "Number of shards, which is the number of cores that this node uses. Each shard has a thread, a ring, a WAL and a port of its own. The number is fixed when the data directory is created, and nodes of a cluster may have different ones. \"auto\" counts the cores that the process may use when it creates the directory; an existing directory keeps its number.",
        later: None,
    },
    Key {
        name: "node.cores",
        scope: Scope::Node,
        kind: Kind::Cores(field!(node.cores)),
        default: Default::Given("any"),
        effect: "The cores on which the shards run: shard 0 on the first core of the list, shard 1 on the second, and so on. If there are more shards than cores, the list begins again. The node does not keep other threads from these cores, and its own background work may run on all cores. With \"any\", the system moves the shards between the cores that the process may use. With a list, node.shards = \"auto\" counts the cores of the list.",
        later: None,
    },
    Key {
        name: "node.place",
        scope: Scope::Node,
        kind: Kind::Place(field!(node.place)),
        default: Default::Given("checked"),
        effect: "Whether the node refuses to start from a data directory that was copied or restored. The identity file records its own inode and time of birth, and a copy has others. Use \"unchecked\" on file systems that give files other inodes at each mount. Copies are then not noticed, and an old copy lacks everything that the node has confirmed since.",
        later: None,
    },
    Key {
        name: "cluster.name",
        scope: Scope::Cluster,
        kind: Kind::Name(field!(cluster.name)),
        default: Default::Required,
        effect: "Name of the cluster, for people. Nodes of a cluster with another name are refused. The real identity of a cluster is a random number, drawn when it is bootstrapped.",
        later: None,
    },
    Key {
        name: "cluster.nodes",
        scope: Scope::Cluster,
        kind: Kind::InitialMembers(field!(cluster.nodes)),
        default: Default::Required,
        effect: "The initial members and their addresses, with IP addresses or host names. The cluster is bootstrapped once, when all of them are connected. Afterwards the addresses are only seeds: each node states its own (node.advertise), and one seed that can be reached is enough. A node that joins later need not be listed. Shard s of a node listens on the port of its address + s, or on its own entry of addresses.",
        later: None,
    },
    Key {
        name: "cluster.partitions",
        scope: Scope::Bootstrap,
        kind: Kind::Count { field: number!(cluster.partitions), min: 1, max: PARTITIONS_MAX },
        default: Default::Required,
        effect: "Number of partitions with which the log default begins. Each partition is an ordered sequence with its own leader. The command log alter adds partitions later.",
        later: None,
    },
    Key {
        name: "cluster.replication",
        scope: Scope::Bootstrap,
        kind: Kind::Count { field: number!(cluster.replication), min: 1, max: VOTERS_MAX as u64 },
        default: Default::Derived {
            rule: "3, or the number of nodes if there are fewer",
            derive: |config| config.cluster.replication = config.cluster.nodes.len().clamp(1, 3),
        },
        effect: "Number of replicas with which each partition of the log default begins. Other logs have their own number. A record is acknowledged when it is on stable storage on a majority of them. 3 replicas survive the loss of one, 5 replicas the loss of two. An even number survives no more losses than the odd number below it.",
        later: None,
    },
    Key {
        name: "io.backend",
        scope: Scope::Node,
        kind: Kind::BackEnd(field!(io.backend)),
        default: Default::Given("auto"),
        effect: "How the node reaches disk and sockets: through io_uring, or through plain blocking calls. Both are equally durable. With \"auto\" the node uses io_uring. Where that is forbidden, as in many containers, it uses blocking calls and says so.",
        later: None,
    },
    Key {
        name: "io.spin",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(io.spin), min: ms(0), max: ms(10) },
        default: Default::Given("50us"),
        effect: "Longest time for which a shard polls for a request before it sleeps. It polls only while that pays off. Above 50us it also polls for the disk and the network, and so do embedded callers that wait for an answer; this needs idle cores.",
        later: None,
    },
    Key {
        name: "io.polled",
        scope: Scope::Node,
        kind: Kind::Flag(field!(io.polled)),
        default: Default::Given("false"),
        effect: "Whether a shard polls the device for the end of durable writes. This needs io_uring, dsync, ext4 or XFS, and a device with poll queues; otherwise the node warns and uses interrupts.",
        later: None,
    },
    Key {
        name: "io.registered_memory",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(io.registered_memory),
            min: 0,
            max: 16 * GIB,
            step: PAGE_BYTES as u64,
        },
        default: Default::Derived {
            rule: "32MiB for a cluster of one node, otherwise 4MiB",
            derive: |config| {
                config.io.registered_memory =
                    if config.cluster.nodes.len() == 1 { 32 << 20 } else { 4 << 20 };
            },
        },
        effect: "Buffer memory that is registered with the ring, which saves the kernel work for each write. It counts as locked memory (ulimit -l, often 8 MiB for all nodes of a user together). Memory that cannot be registered is used unregistered, and the node says so. 0B registers none.",
        later: None,
    },
    Key {
        name: "io.ring_entries",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(io.ring_entries), min: 64, max: 4_096 },
        default: Default::Given("256"),
        effect: "Most disk operations in flight at once; further ones wait. Sockets have entries of their own, bounded by limits.client_connections. Both bounds together fit the largest ring that the kernel makes.",
        later: None,
    },
    Key {
        name: "wal.segment_size",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.segment_size),
            min: SEGMENT_BYTES_MIN,
            max: SEGMENT_BYTES_MAX,
            step: MIB,
        },
        default: Default::Given("64MiB"),
        effect: "Size of a segment, which is one file of the WAL. New segments are prepared before they are used (wal.allocate_from); freed segments are used again as they are. Space is freed in whole segments. A disk without room for four segments for each shard is too small.",
        later: None,
    },
    Key {
        name: "wal.allocate_from",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.allocate_from),
            min: 0,
            max: BATCH_BYTES_MAX as u64,
            step: PAGE_BYTES as u64,
        },
        default: Default::Given("512KiB"),
        effect: "Mean size of a batch from which the space of a new segment is only reserved (fallocate). A growing WAL then writes each byte once, but each sync also updates the file system's metadata. With smaller batches, and before the first segment is full, a new segment is filled with zeros in advance, unless batches would have to wait for that. 0B never writes zeros. The key has no effect where the device can zero blocks by itself (FALLOC_FL_WRITE_ZEROES), or where the file system cannot reserve space. All ways are equally durable.",
        later: None,
    },
    Key {
        name: "wal.sync",
        scope: Scope::Node,
        kind: Kind::Sync(field!(wal.sync)),
        default: Default::Given("auto"),
        effect: "How a batch reaches stable storage: by a write followed by fdatasync, or by one write with RWF_DSYNC. Both are equally durable; the device decides which is faster. With auto, the back-end chooses.",
        later: None,
    },
    Key {
        name: "wal.batch_max",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.batch_max),
            min: BATCH_BYTES_MIN,
            max: BATCH_BYTES_MAX as u64,
            step: PAGE_BYTES as u64,
        },
        default: Default::Given("4MiB"),
        effect: "Most bytes that one sync makes durable. Votes never wait for more than this. A batch takes no further requests of this process from 2MiB on, so the value matters only for large records and for a follower that catches up.",
        later: None,
    },
    Key {
        name: "wal.batch_delay",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(wal.batch_delay), min: ms(0), max: ms(10) },
        default: Default::Given("100us"),
        effect: "Longest time for which a batch waits for writers that were just answered, so that their next records share one sync. A batch waits only while such writers have been returning in time, and never longer than the last write took. Clients on the network are awaited only if the value is above 100us. 0s: no batch waits.",
        later: None,
    },
    Key {
        name: "wal.batch_target",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.batch_target),
            min: PAGE_BYTES as u64,
            max: BATCH_BYTES_MAX as u64,
            step: PAGE_BYTES as u64,
        },
        default: Default::Given("64KiB"),
        effect: "Size from which a batch does not wait for writers (wal.batch_delay). A good value is what the device writes in the time of one sync. Above that size it is faster to write one half of the records while the other half arrives. A batch of 2MiB never waits.",
        later: None,
    },
    Key {
        name: "wal.in_flight",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(wal.in_flight), min: 1, max: 4 },
        default: Default::Given("1"),
        effect: "Batches that are written at once, while the next one grows. With 1, each valid batch proves that all batches before it were written, which makes the end of a WAL easiest to judge after a crash.",
        later: None,
    },
    Key {
        name: "wal.spare_segments",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(wal.spare_segments), min: 1, max: 16 },
        default: Default::Given("2"),
        effect: "Empty segments that are prepared in advance, so that the WAL never waits until a file is filled.",
        later: None,
    },
    Key {
        name: "wal.start_small",
        scope: Scope::Node,
        kind: Kind::Switch(field!(wal.start_small)),
        default: Default::Given("on"),
        effect: "With \"on\", the first segments of a new WAL hold one and a half of the largest batches (wal.batch_max), so that an empty node starts quickly and takes little space. Segments of wal.segment_size follow as the WAL grows. It has no effect if wal.segment_size is less than four such segments. `tidelog bench` turns it off, because it measures a WAL that has grown.",
        later: None,
    },
    Key {
        name: "wal.checkpoint_every",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.checkpoint_every),
            min: MIB,
            max: 64 * GIB,
            step: PAGE_BYTES as u64,
        },
        default: Default::Given("64MiB"),
        effect: "Least bytes of WAL between two checkpoints. When a WAL is opened, about twice as much is read. A large checkpoint is written less often, so that checkpoints are at most a sixteenth of everything that is written.",
        later: None,
    },
    Key {
        name: "wal.budget",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.budget),
            min: 64 * MIB,
            max: 1024 * GIB,
            step: PAGE_BYTES as u64,
        },
        default: Default::Given("4GiB"),
        effect: "Size that the WAL of each shard is kept at, in bytes of segments. Above it, or when the disk has little space left, the node asks state machines for snapshots, so that old segments can be freed. Nothing is refused because of this value, and the WAL is larger if more must be kept.",
        later: None,
    },
    Key {
        name: "wal.marker_after",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(wal.marker_after), min: ms(1), max: ms(10_000) },
        default: Default::Given("50ms"),
        effect: "Idle time after which one empty batch is written. It proves to a later recovery that the last records were durable. With a short time, a busy WAL writes such batches between the others.",
        later: None,
    },
    Key {
        name: "wal.cache",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(wal.cache),
            min: 2 * BATCH_BYTES_MAX as u64,
            max: 64 * GIB,
            step: PAGE_BYTES as u64,
        },
        default: Default::Derived {
            rule: "8MiB for a cluster of one node, which has no followers to serve, otherwise 64MiB",
            derive: |config| {
                config.wal.cache = if config.cluster.nodes.len() == 1 { 8 << 20 } else { 64 << 20 }
            },
        },
        effect: "Most bytes of recent log kept in memory, divided evenly among the shards. Followers and readers near the end of the log are served from it, and all others from disk.",
        later: None,
    },
    Key {
        name: "replication.heartbeat",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(replication.heartbeat), min: ms(5), max: ms(10_000) },
        default: Default::Given("50ms"),
        effect: "Time between the signs of life of a leader, and of a connection between nodes. Should be the same on all nodes.",
        later: None,
    },
    Key {
        name: "replication.election_timeout",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(replication.election_timeout), min: ms(20), max: ms(100_000) },
        default: Default::Given("500ms"),
        effect: "Shortest time without a leader after which a replica stands for election. The actual time is random, between this value and twice this value. A fail-over takes about this long if the leader's host is down or cut off, and a fraction of it if only its process has ended. Should be the same on all nodes.",
        later: None,
    },
    Key {
        name: "replication.channel_timeout",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(replication.channel_timeout), min: ms(20), max: ms(100_000) },
        default: Default::Derived {
            rule: "10 x replication.heartbeat",
            derive: |config| {
                config.replication.channel_timeout = config.replication.heartbeat.saturating_mul(10);
            },
        },
        effect: "Silence after which a node gives up the connection to a peer and connects again.",
        later: None,
    },
    Key {
        name: "replication.stall_timeout",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(replication.stall_timeout), min: ms(20), max: ms(1_000_000) },
        default: Default::Derived {
            rule: "2 x replication.election_timeout",
            derive: |config| {
                config.replication.stall_timeout = config.replication.election_timeout.saturating_mul(2);
            },
        },
        effect: "A disk counts as stalled when the oldest record that waits for it is older than this, even if the disk reports no error. A node with a stalled disk does not help to elect a leader and does not stand for election. It transfers its own leaderships where the disks of a majority of the other replicas are steady. Should be longer than any write takes on a healthy disk.",
        later: None,
    },
    Key {
        name: "replication.balance_after",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(replication.balance_after), min: ms(0), max: YEARS },
        default: Default::Given("1min"),
        effect: "When no partition has changed its leader for this time, nodes transfer leaderships, until each voter leads about as many partitions as the others. Clients repeat appends to such a partition for some milliseconds. 0ms: leaderships stay where elections put them.",
        later: None,
    },
    Key {
        name: "replication.lease_reads",
        scope: Scope::Node,
        kind: Kind::Switch(field!(replication.lease_reads)),
        default: Default::Given("off"),
        effect: "With \"on\", leaders answer reads at level lease from their own state, without asking the other nodes first. That relies on replication.clock_drift: if clocks run wrong by more, such a read can miss records. Each node that has this on promises its leaders not to elect others for up to 200 ms, so a fail-over can take that much longer. A leader has leases while a majority of the replicas promise that, so the value may differ between nodes, for example while it is changed. With \"off\", level lease is the same as linearizable.",
        later: None,
    },
    Key {
        name: "replication.clock_drift",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(replication.clock_drift), min: 1, max: 100_000 },
        default: Default::Given("1000"),
        effect: "How far the clock of any node may run wrong, in millionths: 1000 means a millisecond in each second. Leases end that much earlier. Clocks that are kept by NTP run wrong by at most 500 millionths and the error of their oscillator, mostly below 100. The clock that counts is CLOCK_BOOTTIME, which goes on while a host is suspended. Do not use lease reads in virtual machines whose clocks stand still while they are paused or moved.",
        later: None,
    },
    Key {
        name: "replication.time_step",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(replication.time_step), min: ms(10_000), max: YEARS },
        default: Default::Given("7d"),
        effect: "Largest step of the wall clock that the node adopts by itself for timestamps, retention and the expiry of sessions: at once when it starts, and at a twentieth of the passing time while it runs. Downtime counts as a step. A larger step is ignored until `tidelog cluster accept-time` confirms it, and `tidelog status` says so.",
        later: None,
    },
    Key {
        name: "replication.in_flight_messages",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(replication.in_flight_messages), min: 1, max: 4096 },
        default: Default::Given("64"),
        effect: "Most append messages of a partition that one peer has not answered yet.",
        later: None,
    },
    Key {
        name: "replication.in_flight_bytes",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(replication.in_flight_bytes),
            min: FLIGHT_BYTES_MIN,
            max: 4 * GIB,
            step: 1,
        },
        default: Default::Given("16MiB"),
        effect: "Most bytes of records of a partition that one peer has not answered yet. A slower peer is served from disk later.",
        later: None,
    },
    Key {
        name: "replication.catch_up_rate",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(replication.catch_up_rate), min: 0, max: 64 * GIB, step: 1 },
        default: Default::Given("32MiB"),
        effect: "Bytes of entries that a shard reads from its disk in a second for each peer that is behind, while clients append. It is at least twice what the WAL writes, so that every peer catches up in any case. There is no limit without appends, and none while a partition lacks a majority that has its newest entries. 0B: there is never one.",
        later: None,
    },
    Key {
        name: "replication.uncommitted_entries",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(replication.uncommitted_entries), min: 16, max: 1 << 24 },
        default: Default::Given("65536"),
        effect: "Most records of a partition that the leader has accepted and a majority does not have yet. Further appends are answered with busy.",
        later: None,
    },
    Key {
        name: "replication.uncommitted_bytes",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(replication.uncommitted_bytes),
            min: FLIGHT_BYTES_MIN,
            max: 16 * GIB,
            step: 1,
        },
        default: Default::Given("64MiB"),
        effect: "Most bytes of such records: accepted by the leader of a partition, and not yet on a majority. Further appends are answered with busy.",
        later: None,
    },
    Key {
        name: "limits.client_connections",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(limits.client_connections), min: 1, max: 5_000 },
        default: Default::Given("1024"),
        effect: "Most client connections. Each shard takes an equal part of them. When another client connects, the client that has been idle longest (for a second at least) is closed with a reason. If none is idle, the new client is refused. Peers have places of their own. Each connection takes a descriptor: the node checks at its start that connections, WAL and peers fit the limit of the process.",
        later: None,
    },
    Key {
        name: "limits.requests_in_flight",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(limits.requests_in_flight), min: 1, max: 1 << 20 },
        default: Default::Given("4096"),
        effect: "Most unanswered requests of one client connection. Above it, the node does not read from the connection until answers were sent.",
        later: None,
    },
    Key {
        name: "limits.request_bytes_in_flight",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(limits.request_bytes_in_flight),
            min: FLIGHT_BYTES_MIN,
            max: 4 * GIB,
            step: 1,
        },
        default: Default::Given("16MiB"),
        effect: "Most bytes of payload in the unanswered requests of one client connection. Above it, the node does not read from the connection until answers were sent.",
        later: None,
    },
    Key {
        name: "limits.client_bytes",
        scope: Scope::Node,
        kind: Kind::Size {
            field: number!(limits.client_bytes),
            min: FLIGHT_BYTES_MIN,
            max: 64 * GIB,
            step: 1,
        },
        default: Default::Given("256MiB"),
        effect: "Most memory for all client connections together, divided evenly among the shards: unanswered requests, unsent answers, and the parts of large requests that have arrived. Above it, the node does not read from clients until answers were sent; the client that has waited longest always goes on. Requests that have not arrived whole hold at most a quarter of it, reads and their answers at most half.",
        later: None,
    },
    Key {
        name: "limits.unspoken_connections",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(limits.unspoken_connections), min: 16, max: 5_000 },
        default: Default::Given("512"),
        effect: "Most connections that have not identified themselves as a client or a peer yet. Each shard takes an equal part of them. When another one comes, the oldest of them is refused. Each connection takes a descriptor.",
        later: None,
    },
    Key {
        name: "limits.sessions_per_connection",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(limits.sessions_per_connection), min: 1, max: 1 << 20 },
        default: Default::Given("256"),
        effect: "Most sessions that one client connection can open in one partition within limits.session_expiry. Further ones are refused. Take-overs and closed sessions do not count. A partition has at most 4096 sessions, and this bound keeps one connection from taking all of them. It does not bound a client with many connections.",
        later: None,
    },
    Key {
        name: "limits.session_expiry",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(limits.session_expiry), min: ms(1_000), max: YEARS },
        default: Default::Given("1h"),
        effect: "Time without an append after which a session expires. From then on its requests are refused, retries included, and its place is free. The time is replicated time, so all replicas see the same. The value is written into the log with each session when it is opened, and holds for that session's whole life. While a partition has more than 2048 sessions that cannot be evicted, new ones get a shorter time, down to a minute. Should be the same on all nodes: the leader's value counts.",
        later: None,
    },
    Key {
        name: "limits.peer_bytes",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(limits.peer_bytes), min: FLIGHT_BYTES_MIN, max: 64 * GIB, step: 1 },
        default: Default::Given("64MiB"),
        effect: "Most bytes of records that the node has received from its peers while its WAL has no room for them, because the disk is slow or hangs. They are divided evenly among the shards. Further records are dropped, and the leader sends them again later. Heartbeats and votes are not bounded by it.",
        later: None,
    },
    Key {
        name: "limits.inbox",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(limits.inbox), min: 16, max: 1 << 20 },
        default: Default::Given("16384"),
        effect: "Most requests of the embedding program that wait for a shard. Further ones are refused as busy.",
        later: None,
    },
    Key {
        name: "snapshot.every",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(snapshot.every), min: MIB, max: 1 << 40, step: 1 },
        default: Default::Given("64MiB"),
        effect: "Bytes of a partition's log after which its state machine is asked for a snapshot, or a state on disk for a flush. A partition without a state machine has no snapshots.",
        later: None,
    },
    Key {
        name: "snapshot.interval",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(snapshot.interval), min: ms(0), max: YEARS },
        default: Default::Given("0s"),
        effect: "Time after which a state machine is asked for a snapshot, if it has applied anything since the last one. 0s: only snapshot.every counts.",
        later: None,
    },
    Key {
        name: "retention.age",
        scope: Scope::Bootstrap,
        kind: Kind::Time { field: field!(retention.age), min: ms(0), max: YEARS },
        default: Default::Given("0s"),
        effect: "Age from which on records of the log default are removed, in replicated time. The leader proposes a later start of the log, which is the same for all replicas. 0s: no record is removed for its age. After the bootstrap only the command log alter changes it.",
        later: None,
    },
    Key {
        name: "retention.bytes",
        scope: Scope::Bootstrap,
        kind: Kind::Size { field: number!(retention.bytes), min: 0, max: 1 << 50, step: 1 },
        default: Default::Given("0B"),
        effect: "Size of a partition of the log default above which its oldest records are removed, by a later start of the log. 0B: no record is removed for the size. The place of a record is known to a 64th of the log, and to an eighth if the record is older than a restart, so about that much more may stay. The newest records that fit this size are never removed. After the bootstrap only the command log alter changes it.",
        later: None,
    },
    Key {
        name: "retention.follower_bytes",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(retention.follower_bytes), min: 0, max: 1 << 50, step: 1 },
        default: Default::Given("64MiB"),
        effect: "Most bytes of a partition's log that are kept for a replica that is behind, although a snapshot or the start of the log would free them. A replica that does not lead keeps as much, in case it is elected. A replica that is further behind begins its log anew behind the removed records; with a state machine it needs a snapshot. On a disk that is short of space these entries give way, so a configuration needs no space for them.",
        later: None,
    },
    Key {
        name: "retention.follower_age",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(retention.follower_age), min: ms(0), max: YEARS },
        default: Default::Given("1h"),
        effect: "Longest time for which log is kept for a replica that is behind. After this time without a new confirmation from the replica, nothing is kept for it. On a full disk, this time is at most 10s.",
        later: None,
    },
    Key {
        name: "retention.fetcher_bytes",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(retention.fetcher_bytes), min: 0, max: 1 << 50, step: 1 },
        default: Default::Given("1GiB"),
        effect: "Most bytes of a partition's log that this node keeps for a replica that catches up from a snapshot. The value must exceed the bytes that are appended while a snapshot is taken, sent and installed.",
        later: None,
    },
    Key {
        name: "retention.removed_age",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(retention.removed_age), min: ms(0), max: YEARS },
        default: Default::Given("1d"),
        effect: "Time for which a node keeps the log of a replica that was removed from its partition, counted from the removal or from the node's last start. Only `tidelog wal` reads that log. It is deleted sooner if the disk is short of space, so a configuration needs no space for it.",
        later: None,
    },
    Key {
        name: "scrub.rate",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(scrub.rate), min: 0, max: 64 * GIB, step: 1 },
        default: Default::Given("16MiB"),
        effect: "Bytes of its WAL that a shard reads in a second to find damage. Damaged records are repaired from the other replicas while those still have them. The reads wait for moments without a write, so there are fewer of them on a busy WAL. 0B: damage is found only where something else reads.",
        later: None,
    },
    Key {
        name: "scrub.every",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(scrub.every), min: ms(100), max: YEARS },
        default: Default::Given("1d"),
        effect: "Least time from the beginning of one pass over the WAL to the beginning of the next. The first pass begins when the WAL is opened.",
        later: None,
    },
    Key {
        name: "admin.listen",
        scope: Scope::Node,
        kind: Kind::Address(field!(admin.listen), "none"),
        default: Default::Given("none"),
        effect: "The address on which `tidelog serve` answers HTTP requests for /metrics, /livez, /readyz and /debug. The usual port is 7180. The port changes nothing. /debug shows the node's configuration and its recent log lines: to everybody on an open node, and otherwise to security.admins. A node with a certificate also answers HTTPS there.",
        later: None,
    },
    Key {
        name: "admin.slow_write",
        scope: Scope::Node,
        kind: Kind::Time { field: field!(admin.slow_write), min: ms(1), max: YEARS },
        default: Default::Given("100ms"),
        effect: "The time from which a durable write counts as slow. The node reports the symptom disk_slow if most writes of ten seconds are slow, or if slow writes fill three of these seconds.",
        later: None,
    },
    Key {
        name: "admin.cursor_bytes",
        scope: Scope::Node,
        kind: Kind::Size { field: number!(admin.cursor_bytes), min: 1, max: 1 << 60, step: 1 },
        default: Default::Given("1GiB"),
        effect: "The node reports the symptom cursor_behind if a cursor holds this many bytes of a partition that the node leads.",
        later: None,
    },
    Key {
        name: "admin.tls",
        scope: Scope::Node,
        kind: Kind::Flag(field!(admin.tls)),
        default: Default::Given("false"),
        effect: "Whether /metrics needs HTTPS and a certificate of the cluster. The probes never do.",
        later: None,
    },
    Key {
        name: "security.mode",
        scope: Scope::Node,
        kind: Kind::Security(field!(security.mode)),
        default: Default::Given("auto"),
        effect: "With tls, every connection has TLS 1.3 and certificates on both sides. With open, anybody who reaches a port has all rights. The value auto means tls if the node has a certificate, and otherwise open, but only on a loopback address.",
        later: None,
    },
    Key {
        name: "security.ca",
        scope: Scope::Node,
        kind: Kind::File(field!(security.ca)),
        default: Default::Given("none"),
        effect: "The PEM file of the authorities that the node trusts. The node reloads this file and the next two within a second of a change.",
        later: None,
    },
    Key {
        name: "security.certificate",
        scope: Scope::Node,
        kind: Kind::File(field!(security.certificate)),
        default: Default::Given("none"),
        effect: "The PEM file of the node's certificate, followed by those of intermediate authorities. With it, an open node accepts TLS too.",
        later: None,
    },
    Key {
        name: "security.key",
        scope: Scope::Node,
        kind: Kind::File(field!(security.key)),
        default: Default::Given("none"),
        effect: "The PEM file of the private key. It is refused if users other than its owner and its group have access.",
        later: None,
    },
    Key {
        name: "security.admins",
        scope: Scope::Node,
        kind: Kind::Clients(field!(security.admins)),
        default: Default::Given("admin"),
        effect: "The clients that have all rights and no quota, also while the consistent core is lost. Use the same value on all nodes.",
        later: None,
    },
    Key {
        name: "security.vouch_for",
        scope: Scope::Node,
        kind: Kind::Count { field: number!(security.vouch_for), min: 0, max: tidelog_types::NodeId::MAX.0 },
        default: Default::Given("0"),
        effect: "The id of a member that this node believes by its certificate alone, or 0. Set it for one start of a node that was away, if none of the members that it knows is running.",
        later: None,
    },
    Key {
        name: "security.accept_plain",
        scope: Scope::Node,
        kind: Kind::Flag(field!(security.accept_plain)),
        default: Default::Given("false"),
        effect: "Whether a node in the mode tls still accepts connections without TLS, which have all rights. This is only for the time in which a running cluster changes its mode.",
        later: None,
    },
];
