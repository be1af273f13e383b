//! Constraints between keys that every configuration must satisfy.

use super::unit::format_duration;
use super::{Config, Switch};
use std::time::Duration;
use tidelog_types::{Address, ShardId};

/// A constraint that involves one or more keys.
pub(super) struct Constraint {
    /// The rule as the reference page states it. It is empty if the text of another constraint covers this one.
    pub(super) rule: &'static str,
    /// The keys that the constraint involves. A diagnostic is reported for the first key.
    pub(super) keys: &'static [&'static str],
    /// Whether a violation is only a warning.
    pub(super) is_warning: bool,
    /// Returns a description of the problem if the constraint is violated.
    pub(super) check: fn(&Config) -> Option<String>,
}

/// Minimum election timeout, in heartbeat intervals. A single lost message must not depose a leader.
const ELECTION_HEARTBEATS_MIN: u32 = 3;
/// Minimum timeout of a peer connection (`replication.channel_timeout`), in heartbeat intervals.
const CHANNEL_HEARTBEATS_MIN: u32 = 3;
/// Recommended minimum timeout of a peer connection, in heartbeat intervals (R7).
const CHANNEL_HEARTBEATS_RECOMMENDED: u32 = 10;
/// Longest recommended heartbeat interval with lease reads. Each heartbeat renews the leader lease, which lasts at most
/// 200 ms, so this bound tolerates one late heartbeat.
const LEASE_HEARTBEAT_MAX: Duration = Duration::from_millis(100);

pub(super) static CONSTRAINTS: &[Constraint] = &[
    Constraint {
        rule: "a node that is not among cluster.nodes has node.listen or node.advertise (a warning)",
        keys: &["node.id", "cluster.nodes", "node.listen", "node.advertise"],
        is_warning: true,
        check: |c| {
            let ids: Vec<String> = c.cluster.nodes.iter().map(|n| n.id.to_string()).collect();
            (c.local_member().is_none() && c.listen_address(ShardId(0)).is_none()).then(|| {
                format!(
                    "is not among cluster.nodes (ids {}), so the node can only join a running cluster. It needs an address: set node.listen, or start it with `tidelog serve --listen`",
                    ids.join(", ")
                )
            })
        },
    },
    Constraint {
        rule: "a node that listens on a wildcard has node.advertise, or an entry in cluster.nodes with the same port",
        keys: &["node.listen", "node.advertise", "node.id", "cluster.nodes"],
        is_warning: false,
        check: |c| {
            let port = c.node.listen.as_ref().filter(|_| c.node.advertise.is_none())?.port();
            c.advertised_address()
                .is_none_or(|advertised| advertised.port() != port)
                .then(|| "is a wildcard, which others cannot dial: set node.advertise".into())
        },
    },
    Constraint {
        rule: "node.advertise can be dialled",
        keys: &["node.advertise"],
        is_warning: false,
        check: |c| {
            let address = c.node.advertise.as_ref()?;
            (address.is_wildcard() || address.port() == 0)
                .then(|| "cannot be dialled by other nodes: it needs a host and a port".into())
        },
    },
    Constraint {
        rule: "a node that lists addresses has one for each of its shards",
        keys: &["cluster.nodes", "node.shards", "node.id"],
        is_warning: false,
        check: |c| {
            let listed = c.local_member()?.addresses.len() as u64;
            (listed > 1 && listed != u64::from(c.node.shards)).then(|| {
                let shards = match c.node.shards {
                    0 => "\"auto\": set the number".to_owned(),
                    shards => shards.to_string(),
                };
                format!("lists {listed} addresses for node {}, which has node.shards = {shards}", c.node.id)
            })
        },
    },
    Constraint {
        rule: "node.cores has a core for each shard (a warning)",
        keys: &["node.cores", "node.shards"],
        is_warning: true,
        check: |c| {
            let (cores, shards) = (c.node.cores.len(), c.node.shards as usize);
            (cores > 0 && shards > 0 && cores != shards).then(|| {
                let consequence =
                    if cores < shards { "some shards share a core" } else { "the last cores are not used" };
                format!("has {cores} cores for {shards} shards: {consequence}")
            })
        },
    },
    Constraint {
        rule: "the addresses of a node have one host",
        keys: &["cluster.nodes"],
        is_warning: false,
        check: |c| {
            let has_several_hosts = |node: &&super::InitialMember| {
                node.addresses.iter().any(|a| a.with_port(0) != node.addresses[0].with_port(0))
            };
            let node = c.cluster.nodes.iter().find(has_several_hosts)?;
            Some(format!("lists addresses with different hosts for node {}: its shards share one", node.id))
        },
    },
    Constraint {
        rule: "no shard of a node listens on the address of another node",
        keys: &["cluster.nodes", "node.shards", "node.id"],
        is_warning: false,
        check: |c| {
            let own = c.node.id;
            if c.listen_address(ShardId(0))?.port() == 0 {
                return None; // each shard gets a free port
            }
            (1..c.node.shards).map(ShardId).find_map(|shard| {
                let Some(address) = c.listen_address(shard) else {
                    return Some(format!("leaves no port for shard {shard} of node {own}"));
                };
                let other = c.cluster.nodes.iter().find(|n| n.id != own && n.addresses.contains(&address))?;
                Some(format!(
                    "gives node {} the address {address}, on which shard {shard} of node {} listens: leave {} ports for each node",
                    other.id, own, c.node.shards
                ))
            })
        },
    },
    Constraint {
        rule: "kafka.advertise gives each node an address of its own",
        keys: &["kafka.advertise", "kafka.listen", "node.id", "cluster.nodes"],
        is_warning: false,
        check: |c| {
            c.kafka.listen.as_ref()?;
            let mut seen = std::collections::BTreeSet::from([None]);
            let mut nodes = c.cluster.nodes.iter().filter_map(|it| Some((it.id, it.address(ShardId(0))?)));
            let (node, _) = nodes.find(|(node, own)| !seen.insert(c.kafka.advertised_address(*node, own)))?;
            Some(format!(
                "gives node {node} no address of its own: use a pattern such as {{host}}:{{9091+id}}, and ids below 2^31"
            ))
        },
    },
    Constraint {
        rule: "admin.listen is not the address of a shard",
        keys: &["admin.listen", "node.listen", "node.shards", "node.id", "cluster.nodes"],
        is_warning: false,
        check: |c| {
            let admin = c.admin.listen.as_ref().filter(|admin| admin.port() != 0)?;
            let collides = |own: Address| {
                own.port() == admin.port() && (own == *admin || own.is_wildcard() || admin.is_wildcard())
            };
            let shard =
                (0..c.node.shards.max(1)).find(|it| c.listen_address(ShardId(*it)).is_some_and(collides))?;
            Some(format!("has the port of shard {shard}: choose one after those of the shards"))
        },
    },
    Constraint {
        rule: "with node.host, no other node of cluster.nodes has this node's host in its address, unless that is loopback",
        keys: &["cluster.nodes", "node.host", "node.id"],
        is_warning: false,
        check: |c| {
            let host =
                c.local_member().filter(|_| !c.node.host.is_empty())?.address(ShardId(0))?.with_port(0);
            let is_colocated = |node: &&super::InitialMember| {
                node.id != c.node.id && node.addresses.iter().any(|address| address.with_port(0) == host)
            };
            let colocated = c.cluster.nodes.iter().find(is_colocated).filter(|_| !host.is_loopback())?;
            Some(format!(
                "has the nodes {} and {} on one host. List one node of each host; the others join with `tidelog init --join`",
                c.node.id, colocated.id
            ))
        },
    },
    Constraint {
        rule: "security.ca, security.certificate and security.key are set together, and TLS needs them",
        keys: &["security.certificate", "security.ca", "security.key", "security.mode", "admin.tls"],
        is_warning: false,
        check: |c| {
            let is_set = [&c.security.ca, &c.security.certificate, &c.security.key].map(Option::is_some);
            (is_set.contains(&false) && (is_set.contains(&true) || c.security.dials_tls() || c.admin.tls)).then(|| {
                "is one of three files that TLS needs: set security.ca, security.certificate and security.key (`tidelog pki` makes them)".into()
            })
        },
    },
    Constraint {
        rule: "cluster.replication is at most the number of cluster.nodes",
        keys: &["cluster.replication", "cluster.nodes", "node.id"],
        is_warning: false,
        check: |c| {
            let nodes = c.cluster.nodes.len() + usize::from(c.local_member().is_none());
            (c.cluster.replication > nodes).then(|| format!("needs as many cluster.nodes, there are {nodes}"))
        },
    },
    Constraint {
        rule: "cluster.replication is odd (a warning)",
        keys: &["cluster.replication"],
        is_warning: true,
        check: |c| {
            let replication = c.cluster.replication;
            (replication.is_multiple_of(2)).then(|| {
                format!(
                    "is even: {replication} replicas bear the loss of no more nodes than {} do",
                    replication.saturating_sub(1)
                )
            })
        },
    },
    Constraint {
        rule: "replication.election_timeout is at least 3 x replication.heartbeat",
        keys: &["replication.election_timeout", "replication.heartbeat"],
        is_warning: false,
        check: |c| {
            let min = c.replication.heartbeat.saturating_mul(ELECTION_HEARTBEATS_MIN);
            (c.replication.election_timeout < min).then(|| {
                format!(
                    "must be at least {ELECTION_HEARTBEATS_MIN} x replication.heartbeat = {}",
                    format_duration(min)
                )
            })
        },
    },
    Constraint {
        rule: "replication.channel_timeout is at least 3 x replication.heartbeat, and 10 x is expected (less is a warning)",
        keys: &["replication.channel_timeout", "replication.heartbeat"],
        is_warning: false,
        check: |c| {
            let min = c.replication.heartbeat.saturating_mul(CHANNEL_HEARTBEATS_MIN);
            (c.replication.channel_timeout < min).then(|| {
                format!(
                    "must be at least {CHANNEL_HEARTBEATS_MIN} x replication.heartbeat = {}",
                    format_duration(min)
                )
            })
        },
    },
    Constraint {
        rule: "",
        keys: &["replication.channel_timeout", "replication.heartbeat"],
        is_warning: true,
        check: |c| {
            let (timeout, heartbeat) = (c.replication.channel_timeout, c.replication.heartbeat);
            let is_short = timeout < heartbeat.saturating_mul(CHANNEL_HEARTBEATS_RECOMMENDED)
                && timeout >= heartbeat.saturating_mul(CHANNEL_HEARTBEATS_MIN);
            is_short.then(|| {
                format!(
                    "is below {CHANNEL_HEARTBEATS_RECOMMENDED} x replication.heartbeat = {}: a busy node may be taken for a dead one",
                    format_duration(heartbeat.saturating_mul(CHANNEL_HEARTBEATS_RECOMMENDED))
                )
            })
        },
    },
    Constraint {
        rule: "replication.stall_timeout is at least replication.election_timeout",
        keys: &["replication.stall_timeout", "replication.election_timeout"],
        is_warning: false,
        check: |c| {
            let (stall, min) = (c.replication.stall_timeout, c.replication.election_timeout);
            (stall < min)
                .then(|| format!("must be at least replication.election_timeout = {}", format_duration(min)))
        },
    },
    Constraint {
        rule: "with replication.lease_reads, replication.heartbeat is at most 100ms (more is a warning)",
        keys: &["replication.heartbeat", "replication.lease_reads"],
        is_warning: true,
        check: |c| {
            let is_long =
                c.replication.lease_reads == Switch::On && c.replication.heartbeat > LEASE_HEARTBEAT_MAX;
            is_long.then(|| {
                "is long: leases last for 200ms at most, so many lease reads will ask the other nodes like linearizable ones".into()
            })
        },
    },
    Constraint {
        rule: "in the mode tls, security.accept_plain is off (a warning)",
        keys: &["security.accept_plain", "security.mode"],
        is_warning: true,
        check: |c| {
            (c.security.accept_plain && c.security.dials_tls()).then(|| {
                "gives all rights to anybody without TLS: remove it once all nodes and clients use TLS".into()
            })
        },
    },
];
