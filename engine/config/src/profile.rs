//! Profiles: named sets of values for kinds of devices and for goals.
//!
//! A configuration names at most one of each kind. The device's profile is applied first, then the goal's,
//! then the keys of the configuration. No profile changes durability (R12): no key does, and profiles set
//! only keys that may differ from node to node.

/// The kind of a profile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProfileKind {
    /// For a kind of disk and host.
    Device,
    /// For a goal, such as low latency.
    Goal,
}

/// A named set of values.
#[derive(Debug)]
pub struct Profile {
    /// The profile's name.
    pub name: &'static str,
    /// The profile's kind.
    pub kind: ProfileKind,
    /// Advice on when to choose the profile, and the reason for its values.
    pub summary: &'static str,
    /// Keys and values, as a user would write them.
    pub sets: &'static [(&'static str, &'static str)],
}

/// All profiles.
pub static PROFILES: &[Profile] = &[
    Profile {
        name: "laptop",
        kind: ProfileKind::Device,
        summary: "A workstation or a laptop, perhaps with several nodes on one disk. Small files and little memory; three nodes fit into the usual 8 MiB of locked memory.",
        sets: &[("io.registered_memory", "2MiB"), ("wal.segment_size", "16MiB"), ("wal.cache", "16MiB")],
    },
    Profile {
        name: "cloud-ssd",
        kind: ProfileKind::Device,
        summary: "A virtual machine with a network or virtio disk, which has a volatile write cache and stalls now and then. Larger files, patient elections.",
        sets: &[
            ("io.registered_memory", "16MiB"),
            ("wal.segment_size", "64MiB"),
            ("wal.cache", "128MiB"),
            ("replication.heartbeat", "100ms"),
            ("replication.election_timeout", "1s"),
        ],
    },
    Profile {
        name: "nvme",
        kind: ProfileKind::Device,
        summary: "A local NVMe disk with a volatile write cache. Each sync flushes the cache, so large batches matter most.",
        sets: &[
            ("io.registered_memory", "64MiB"),
            ("wal.segment_size", "256MiB"),
            ("wal.spare_segments", "3"),
            ("wal.cache", "256MiB"),
        ],
    },
    Profile {
        name: "nvme-plp",
        kind: ProfileKind::Device,
        summary: "A data-centre NVMe disk with power-loss protection. A durable write costs no more than any write, so one write with RWF_DSYNC and no flush is best.",
        sets: &[
            ("io.registered_memory", "64MiB"),
            ("wal.segment_size", "256MiB"),
            ("wal.sync", "dsync"),
            ("wal.spare_segments", "4"),
            ("wal.cache", "256MiB"),
        ],
    },
    Profile {
        name: "hdd",
        kind: ProfileKind::Device,
        summary: "A rotating disk. A sync takes ten milliseconds or more, so sync markers are rare and elections very patient.",
        sets: &[
            ("wal.segment_size", "128MiB"),
            ("wal.marker_after", "100ms"),
            ("replication.heartbeat", "200ms"),
            ("replication.election_timeout", "3s"),
        ],
    },
    Profile { name: "balanced", kind: ProfileKind::Goal, summary: "The defaults of all keys.", sets: &[] },
    Profile {
        name: "latency",
        kind: ProfileKind::Goal,
        summary: "Short queues and quick fail-over. The node refuses requests early instead of letting them wait, and needs a quiet network.",
        sets: &[
            ("replication.heartbeat", "20ms"),
            ("replication.election_timeout", "200ms"),
            ("replication.uncommitted_entries", "8192"),
            ("replication.uncommitted_bytes", "16MiB"),
            ("limits.requests_in_flight", "1024"),
            ("limits.inbox", "4096"),
        ],
    },
    Profile {
        name: "throughput",
        kind: ProfileKind::Goal,
        summary: "Deep queues and much memory, for bulk loads and for many clients with many requests in flight.",
        sets: &[
            ("wal.cache", "512MiB"),
            ("wal.spare_segments", "4"),
            ("replication.in_flight_messages", "256"),
            ("replication.in_flight_bytes", "64MiB"),
            ("replication.uncommitted_entries", "262144"),
            ("replication.uncommitted_bytes", "256MiB"),
            ("limits.requests_in_flight", "16384"),
            ("limits.request_bytes_in_flight", "64MiB"),
            ("limits.inbox", "65536"),
        ],
    },
    Profile {
        name: "tiny",
        kind: ProfileKind::Goal,
        summary: "For tests. Every bound is as low as is sensible, so that events that are rare elsewhere (a full queue, a new segment, a read from disk) happen all the time.",
        sets: &[
            ("io.registered_memory", "0B"),
            ("io.ring_entries", "64"),
            ("wal.segment_size", "16MiB"),
            ("wal.spare_segments", "1"),
            ("wal.cache", "8MiB"),
            ("replication.in_flight_messages", "4"),
            ("replication.in_flight_bytes", "4MiB"),
            ("replication.uncommitted_entries", "256"),
            ("replication.uncommitted_bytes", "4MiB"),
            ("limits.peer_bytes", "4MiB"),
            ("limits.client_connections", "32"),
            ("limits.requests_in_flight", "64"),
            ("limits.request_bytes_in_flight", "4MiB"),
            ("limits.inbox", "256"),
            ("snapshot.every", "1MiB"),
        ],
    },
];

pub(super) fn named(name: &str) -> Option<&'static Profile> {
    PROFILES.iter().find(|p| p.name == name)
}

/// The error message for an unknown profile name.
pub(super) fn unknown(name: &str) -> String {
    let of = |kind: ProfileKind| {
        PROFILES.iter().filter(|p| p.kind == kind).map(|p| p.name).collect::<Vec<_>>().join(", ")
    };
    let shown: String = name.chars().take(40).collect();
    format!(
        "there is no profile {shown:?}; devices: {}; goals: {}",
        of(ProfileKind::Device),
        of(ProfileKind::Goal)
    )
}
