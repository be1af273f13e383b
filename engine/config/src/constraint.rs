//! Constraints between keys that every configuration must satisfy.

use super::unit::format_duration;
use super::{Config, KafkaListener, SecurityMode, Switch, kafka};
use std::time::Duration;
use tidelog_types::{Address, ShardId};

/// A constraint that involves one or more keys.
pub(super) struct Constraint {
    /// The rule as `docs/reference/configuration.md` states it.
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
/// Longest recommended heartbeat interval with lease reads. Each heartbeat renews the leader lease, which lasts at most
/// 200 ms, so this bound tolerates one late heartbeat.
const LEASE_HEARTBEAT_MAX: Duration = Duration::from_millis(100);

pub(super) static CONSTRAINTS: &[Constraint] = &[
    Constraint {
        rule: "a node that is not listed in cluster.nodes sets node.listen or node.advertise (a warning)",
        keys: &["node.id", "cluster.nodes", "node.listen", "node.advertise"],
        is_warning: true,
        check: |config| {
            let ids: Vec<String> = config.cluster.nodes.iter().map(|member| member.id.to_string()).collect();
            (config.local_member().is_none() && config.listen_address(ShardId(0)).is_none()).then(|| {
                format!(
                    "is not among cluster.nodes (ids {}), so the node can only join a running cluster. It needs an address: set node.listen, or start it with `tidelog serve --listen`",
                    ids.join(", ")
                )
            })
        },
    },
    Constraint {
        rule: "a node that listens on a wildcard address sets node.advertise, or has an entry in cluster.nodes with \
               the same port",
        keys: &["node.listen", "node.advertise", "node.id", "cluster.nodes"],
        is_warning: false,
        check: |config| {
            let port = config.node.listen.as_ref().filter(|_| config.node.advertise.is_none())?.port();
            config.advertised_address().is_none_or(|advertised| advertised.port() != port).then(|| {
                "is a wildcard address, which other nodes cannot connect to: set node.advertise".into()
            })
        },
    },
    Constraint {
        rule: "node.advertise has a specific host and a port other than 0",
        keys: &["node.advertise"],
        is_warning: false,
        check: |config| {
            let address = config.node.advertise.as_ref()?;
            (address.is_wildcard() || address.port() == 0).then(|| {
                "is not reachable by other nodes: it needs a specific host and a port other than 0".into()
            })
        },
    },
    Constraint {
        rule: "a node that lists addresses has one for each of its shards",
        keys: &["cluster.nodes", "node.shards", "node.id"],
        is_warning: false,
        check: |config| {
            let address_count = config.local_member()?.addresses.len() as u64;
            (address_count > 1 && address_count != u64::from(config.node.shards)).then(|| {
                let shards = match config.node.shards {
                    0 => "\"auto\": set an explicit number".to_owned(),
                    shards => shards.to_string(),
                };
                format!(
                    "lists {address_count} addresses for node {}, which has node.shards = {shards}",
                    config.node.id
                )
            })
        },
    },
    Constraint {
        rule: "node.cpus has a CPU for each shard (a warning)",
        keys: &["node.cpus", "node.shards"],
        is_warning: true,
        check: |config| {
            let cpus = config.node.cpus.len();
            let shards = config.node.shards as usize;
            (cpus > 0 && shards > 0 && cpus != shards).then(|| {
                let consequence =
                    if cpus < shards { "some shards share a CPU" } else { "the last CPUs are not used" };
                format!("has {cpus} CPUs for {shards} shards: {consequence}")
            })
        },
    },
    Constraint {
        rule: "all addresses of a node have the same host",
        keys: &["cluster.nodes"],
        is_warning: false,
        check: |config| {
            let has_several_hosts = |node: &&super::InitialMember| {
                node.addresses.iter().any(|a| a.with_port(0) != node.addresses[0].with_port(0))
            };
            let node = config.cluster.nodes.iter().find(has_several_hosts)?;
            Some(format!(
                "lists addresses with different hosts for node {}: all its shards must use the same host",
                node.id
            ))
        },
    },
    Constraint {
        rule: "no shard of a node listens on the address of another node",
        keys: &["cluster.nodes", "node.shards", "node.id"],
        is_warning: false,
        check: |config| {
            let local_id = config.node.id;
            if config.listen_address(ShardId(0))?.port() == 0 {
                return None; // each shard gets a free port
            }
            (1..config.node.shards).map(ShardId).find_map(|shard| {
                let Some(address) = config.listen_address(shard) else {
                    return Some(format!("leaves no port for shard {shard} of node {local_id}"));
                };
                let other = config.cluster.nodes.iter().find(|member| member.id != local_id && member.addresses.contains(&address))?;
                Some(format!(
                    "gives node {} the address {address}, on which shard {shard} of node {} listens: leave {} ports for each node",
                    other.id, local_id, config.node.shards
                ))
            })
        },
    },
    Constraint {
        rule: "kafka.advertise gives each node an address of its own",
        keys: &["kafka.advertise", "kafka.listen", "node.id", "cluster.nodes"],
        is_warning: false,
        check: |config| {
            config.kafka.listen.as_ref()?;
            // The set starts with `None`, so that a node without a valid address is reported like a duplicate.
            let mut used_addresses = std::collections::BTreeSet::from([None]);
            let mut nodes = config
                .cluster
                .nodes
                .iter()
                .filter_map(|member| Some((member.id, member.address(ShardId(0))?)));
            let (node, _) = nodes.find(|(node, address)| {
                !used_addresses.insert(config.kafka.advertised_address(*node, address))
            })?;
            Some(format!(
                "gives node {node} no address of its own: use a pattern such as {{host}}:{{9091+id}}, and ids below 2^31"
            ))
        },
    },
    Constraint {
        rule: "a Kafka listener has exactly the TLS files that its protocol needs, and authenticates its clients \
               unless the node accepts plaintext",
        keys: &[
            "kafka.protocol",
            "kafka.tls_certificate",
            "kafka.tls_key",
            "kafka.tls_client_ca",
            "security.certificate",
            "security.mode",
        ],
        is_warning: false,
        check: |config| {
            config.kafka.to_listener(KafkaListener::DEFAULT_NAME)?.problem(&config.security).map(String::from)
        },
    },
    Constraint {
        rule: "kafka.listeners have distinct names, and need kafka.listen",
        keys: &["kafka.listeners", "kafka.listen", "security.certificate", "security.mode"],
        is_warning: false,
        check: kafka::listeners_problem,
    },
    Constraint {
        rule: "admin.listen is not the address of a shard",
        keys: &["admin.listen", "node.listen", "node.shards", "node.id", "cluster.nodes"],
        is_warning: false,
        check: |config| {
            let admin = config.admin.listen.as_ref().filter(|admin| admin.port() != 0)?;
            let collides = |shard_address: Address| {
                shard_address.port() == admin.port()
                    && (shard_address == *admin || shard_address.is_wildcard() || admin.is_wildcard())
            };
            let shard = (0..config.node.shards.max(1))
                .find(|shard| config.listen_address(ShardId(*shard)).is_some_and(collides))?;
            Some(format!("uses the port of shard {shard}: choose a port above the shards' ports"))
        },
    },
    Constraint {
        rule: "with node.host, no other node of cluster.nodes has this node's host in its address, unless that is loopback",
        keys: &["cluster.nodes", "node.host", "node.id"],
        is_warning: false,
        check: |config| {
            let host = config
                .local_member()
                .filter(|_| !config.node.host.is_empty())?
                .address(ShardId(0))?
                .with_port(0);
            let is_colocated = |node: &&super::InitialMember| {
                node.id != config.node.id && node.addresses.iter().any(|address| address.with_port(0) == host)
            };
            let colocated = config.cluster.nodes.iter().find(is_colocated).filter(|_| !host.is_loopback())?;
            Some(format!(
                "lists nodes {} and {} on the same host. List only one node per host; the others join with `tidelog \
                 init --join`",
                config.node.id, colocated.id
            ))
        },
    },
    Constraint {
        rule: "security.ca, security.certificate and security.key are set together, and TLS needs them",
        keys: &["security.certificate", "security.ca", "security.key", "security.mode", "admin.tls"],
        is_warning: false,
        check: |config| {
            let is_set = [&config.security.ca, &config.security.certificate, &config.security.key]
                .map(Option::is_some);
            (is_set.contains(&false) && (is_set.contains(&true) || config.security.dials_tls() || config.admin.tls)).then(|| {
                "is one of three files that TLS needs: set security.ca, security.certificate and security.key \
                 (`tidelog pki` creates them)".into()
            })
        },
    },
    Constraint {
        rule: "cluster.replication is at most the number of cluster.nodes",
        keys: &["cluster.replication", "cluster.nodes", "node.id"],
        is_warning: false,
        check: |config| {
            // A node that joins is not listed in `cluster.nodes`, but it can hold a replica too.
            let nodes = config.cluster.nodes.len() + usize::from(config.local_member().is_none());
            (config.cluster.replication > nodes).then(|| {
                format!(
                    "exceeds the number of nodes, which is {nodes}: lower it, or add nodes to cluster.nodes"
                )
            })
        },
    },
    Constraint {
        rule: "cluster.replication is odd (a warning)",
        keys: &["cluster.replication"],
        is_warning: true,
        check: |config| {
            let replication = config.cluster.replication;
            (replication.is_multiple_of(2)).then(|| {
                format!(
                    "is even: {replication} replicas tolerate no more node failures than {}",
                    replication.saturating_sub(1)
                )
            })
        },
    },
    Constraint {
        rule: "replication.election_timeout is at least 3 x replication.heartbeat",
        keys: &["replication.election_timeout", "replication.heartbeat"],
        is_warning: false,
        check: |config| {
            let min_timeout = config.replication.heartbeat.saturating_mul(ELECTION_HEARTBEATS_MIN);
            (config.replication.election_timeout < min_timeout).then(|| {
                format!(
                    "must be at least {ELECTION_HEARTBEATS_MIN} x replication.heartbeat = {}",
                    format_duration(min_timeout)
                )
            })
        },
    },
    Constraint {
        rule: "with replication.lease_reads, replication.heartbeat is at most 100ms (more is a warning)",
        keys: &["replication.heartbeat", "replication.lease_reads"],
        is_warning: true,
        check: |config| {
            let is_long = config.replication.lease_reads == Switch::On
                && config.replication.heartbeat > LEASE_HEARTBEAT_MAX;
            is_long.then(|| {
                "is too long for lease reads: a leader lease lasts at most 200ms, so many lease reads will fall back \
                 to linearizable reads".into()
            })
        },
    },
    Constraint {
        rule: "security.mode is not \"prefer_tls\" (a warning)",
        keys: &["security.mode"],
        is_warning: true,
        check: |config| {
            (config.security.mode == SecurityMode::PreferTls).then(|| {
                "gives all permissions to anybody who connects without TLS: set it to \"tls\" once all nodes and \
                 clients use TLS".into()
            })
        },
    },
];
