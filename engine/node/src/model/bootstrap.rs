//! Bootstrap: how the initial members become a cluster, and which nodes may connect to each other afterwards.
//!
//! Nodes describe themselves in a handshake message, the hello. The initial member with the lowest id bootstraps the
//! cluster once it is connected to every other initial member and the current process of each reports that it is not
//! bootstrapped. It generates a random cluster id, and writes that id and every initial member's incarnation to its own
//! directory. It announces this list to the others only once it is durable. An initial member that is not bootstrapped
//! and finds its own incarnation in the list writes the list to its own directory as well.
//!
//! Anyone who can reach the port can claim the id of an initial member. So both steps count only hellos received over
//! an outbound connection to the configured address of that member.
//!
//! A node that joins a running cluster takes no part in this. It waits until the consistent core has admitted its data
//! directory. The nodes that know of the admission say so in their hellos, and the joining node takes the cluster id
//! and member list from one of them, over an outbound connection.
//!
//! Only a bootstrapped node runs replicas. So no vote is cast before the identities are durable, a node that is not
//! bootstrapped never campaigns against the others, and a node with a wiped directory is recognised by its new
//! incarnation.

use crate::model::address_book::{AddressBook, DirectoryRegistration, NodeShards, Registration};
use crate::model::wal_epochs::{Contradiction, WalEpoch};
use tidelog_metadata::channels_per_shard;
use tidelog_types::limits::{CHANNELS_MAX, NODES_MAX};
use tidelog_types::{ClusterId, Incarnation, NodeId};

/// An initial member of the cluster, as fixed at bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct Member {
    /// The node's configured id.
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
}

/// The cluster's id and initial members, as fixed at bootstrap.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct BootstrapRecord {
    /// The cluster's random id.
    pub cluster: ClusterId,
    /// All initial members, ordered by node id.
    pub members: Vec<Member>,
}

/// The handshake message in which a node describes itself, sent at the start of every peer connection and again after
/// its bootstrap.
///
/// The handshake compares only the values that must agree permanently. Others, such as `heartbeat_ms`, are exchanged
/// here and checked where they matter.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Hello {
    /// Name of the cluster in the configuration.
    pub cluster_name: String,
    /// The node.
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
    /// A random value that differs for each process start and each peer. It reveals a restart, and prevents a peer from
    /// impersonating this process to another node.
    pub process_nonce: u64,
    /// The sending shard.
    pub shard: u32,
    /// The node's number of shards.
    pub shard_count: u32,
    /// The ports of the shards. Empty for a node with one shard, and until all shards are listening.
    pub ports: Vec<u16>,
    /// The version of the hash that maps routing keys to partitions ([`crate::internal::KEY_HASH_VERSION`]).
    pub key_hash: u32,
    /// The format's limit on the size of a payload, in bytes.
    pub payload_bytes_max: u32,
    /// The highest [feature level](crate::internal::feature_level) that the node's binary supports.
    pub feature_level: u32,
    /// The level that the node uses.
    pub feature_level_used: u32,
    /// Heartbeat interval in milliseconds.
    pub heartbeat_ms: u32,
    /// Whether the node is excluded from the cluster, because its directory is missing data that it once acknowledged.
    pub excluded: bool,
    /// Whether the directory was created to join an existing cluster. See
    /// [`crate::internal::identity::Identity::joined`].
    pub joined: bool,
    /// The most recent epochs of the shard's WAL, oldest first, from which peers detect a rolled-back directory. Each
    /// open of the WAL begins a new epoch.
    pub epoch_history: Vec<WalEpoch>,
    /// Set once the node is bootstrapped.
    pub bootstrapped: Option<BootstrapRecord>,
    /// The node's address and topology, or `None` until it is listening.
    pub registration: Option<Registration>,
}

/// The reason why a peer's hello is rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HelloRejected {
    /// The cluster names differ.
    #[error(
        "node {node} belongs to cluster {theirs:?}, but this node belongs to {ours:?}: correct [cluster] name or the \
         addresses in [cluster] nodes on one of them"
    )]
    ClusterName {
        /// The rejected node.
        node: NodeId,
        /// The peer's cluster name.
        theirs: String,
        /// This node's cluster name.
        ours: String,
    },
    /// The cluster ids differ.
    #[error(
        "node {node} belongs to a different cluster with the same name: it is using the wrong data directory, or its \
         address in [cluster] nodes is wrong"
    )]
    ClusterId {
        /// The rejected node.
        node: NodeId,
    },
    /// The node is not a member, or uses a member's id with another directory.
    #[error(
        "node {node} is rejected because its data directory is not the one it joined with (a wiped or foreign \
         directory must not vote). Start it on its original directory. If that is lost, run `tidelog serve --join` on \
         an empty directory, then `tidelog node replace {node}`"
    )]
    Incarnation {
        /// The rejected node.
        node: NodeId,
    },
    /// Another directory has replaced the node's directory.
    #[error(
        "the data directory of node {node} was replaced, so the old directory is no longer part of the cluster. Stop \
         the process that uses the old directory, and remove that directory"
    )]
    Replaced {
        /// The rejected node.
        node: NodeId,
    },
    /// The node is waiting to be admitted, and the local node registry does not list it.
    #[error(
        "node {node} was started with --join, but is not known to have been admitted yet: admit it with `tidelog \
         node add` or `tidelog node replace`"
    )]
    NotAdmitted {
        /// The rejected node.
        node: NodeId,
    },
    /// The node has a valid certificate, but its data directory is not on the peer allowlist.
    #[error(
        "node {node} has a valid certificate, but is not a known member. If it was removed, run `tidelog node add \
         {node}`. If it lost its directory.key file, restore the file, or start the node on an empty directory and \
         run `tidelog node replace {node}`"
    )]
    NotMember {
        /// The rejected node.
        node: NodeId,
    },
    /// The node is meant to join a cluster, but was started without `--join` and is waiting for a bootstrap.
    #[error(
        "node {node} was started without --join, so it is waiting to bootstrap a new cluster. Stop it, empty its data \
         directory, start it with `tidelog serve --join`, and retry"
    )]
    WithoutJoin {
        /// The rejected node.
        node: NodeId,
    },
    /// The node's directory was rolled back to an older state.
    #[error(
        "the data directory of node {node} was rolled back to an older state: {reason}. The node is rejected because \
         it may be missing acknowledged records. Restore the latest state, or empty the directory and run `tidelog \
         serve --join`, then `tidelog node replace {node}`"
    )]
    RolledBack {
        /// The rejected node.
        node: NodeId,
        /// The evidence of the rollback.
        reason: Contradiction,
    },
    /// Either the hello was delayed, or the directory was rolled back. Only the node itself knows whether that hello is
    /// its current one.
    #[error(
        "outdated handshake from node {node}: {reason}. This is harmless if the handshake was only delayed; otherwise \
         see the log output of node {node}"
    )]
    Outdated {
        /// The rejected node.
        node: NodeId,
        /// The later WAL epoch that this node remembers. A WAL epoch lasts from one open of the WAL to the next.
        reason: Contradiction,
    },
    /// The node is excluded, because its directory is missing data that it once acknowledged.
    #[error(
        "node {node} is excluded from the cluster: its data directory was replaced, or is missing an acknowledged \
         entry (for example, it is an older copy). See `tidelog status` on that node for the cause"
    )]
    Excluded {
        /// The excluded node.
        node: NodeId,
    },
    /// The peer's cluster was bootstrapped with different nodes than the configuration lists.
    #[error(
        "node {node} belongs to a cluster whose initial members differ from [cluster] nodes on this node: correct \
         that list"
    )]
    Members {
        /// The rejected node.
        node: NodeId,
    },
    /// Two initial members are on the same host.
    #[error(
        "node {node} and this node are both on host {host}, but [cluster] nodes may list only one node per host. \
         Remove the extra nodes from the list, empty their data directories, and add them with `tidelog init --join`"
    )]
    SharedHost {
        /// The rejected node.
        node: NodeId,
        /// The name of the host.
        host: String,
    },
    /// The peer claims this node's id.
    #[error(
        "duplicate node id: another process also claims to be node {node}. Change [node] id on one of them"
    )]
    DuplicateId {
        /// The id.
        node: NodeId,
    },
    /// The node is not in the configuration.
    #[error("node {node} is not listed in [cluster] nodes on this node")]
    UnknownNode {
        /// The rejected node.
        node: NodeId,
    },
    /// The node's binary does not support the feature level that the cluster uses.
    #[error(
        "node {node} runs a version of Tidelog that is too old: it supports feature level {theirs}, but the cluster \
         was raised to level {ours}. Upgrade that node"
    )]
    TooOld {
        /// The rejected node.
        node: NodeId,
        /// The highest level that the node supports.
        theirs: u32,
        /// The level that the cluster uses.
        ours: u32,
    },
    /// A setting that must agree on all nodes differs.
    #[error(
        "node {node} has {setting} = {theirs}, but this node has {ours}. All nodes must use the value with which the \
         cluster was created"
    )]
    Mismatch {
        /// The rejected node.
        node: NodeId,
        /// The name of the setting.
        setting: &'static str,
        /// The peer's value.
        theirs: u64,
        /// This node's value.
        ours: u64,
    },
}

/// The result of accepting a peer's hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HelloOutcome {
    /// Both nodes are bootstrapped and know each other. The connection may carry messages.
    Established,
    /// One of the nodes is not bootstrapped yet. The connection stays open but carries nothing else.
    Bootstrapping,
}

impl BootstrapRecord {
    /// The maximum number of initial members in a hello or an identity. The configuration allows fewer.
    pub const MEMBERS_MAX: usize = 100;

    /// Whether a decoded value is within its bounds.
    pub fn is_valid(&self) -> bool {
        self.cluster.get() != 0 && (1..=BootstrapRecord::MEMBERS_MAX).contains(&self.members.len())
    }

    /// Returns the initial member with this id.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }
}

/// Checks that two nodes can belong to one cluster, regardless of their data directories.
fn check_compatible(local: &Hello, peer: &Hello) -> Result<(), HelloRejected> {
    let node = peer.node;
    if peer.cluster_name != local.cluster_name {
        let theirs = peer.cluster_name.clone();
        let ours = local.cluster_name.clone();
        return Err(HelloRejected::ClusterName { node, theirs, ours });
    }
    if node == local.node {
        return Err(HelloRejected::DuplicateId { node });
    }
    for (setting, theirs, ours) in [
        ("key hash version", u64::from(peer.key_hash), u64::from(local.key_hash)),
        ("payload limit", u64::from(peer.payload_bytes_max), u64::from(local.payload_bytes_max)),
    ] {
        if theirs != ours {
            return Err(HelloRejected::Mismatch { node, setting, theirs, ours });
        }
    }
    for (node, supported, in_use) in [
        (node, peer.feature_level, local.feature_level_used),
        (local.node, local.feature_level, peer.feature_level_used),
    ] {
        if supported < in_use {
            return Err(HelloRejected::TooOld { node, theirs: supported, ours: in_use });
        }
    }
    if let (Some(ours), Some(theirs)) = (&local.bootstrapped, &peer.bootstrapped)
        && ours.cluster != theirs.cluster
    {
        return Err(HelloRejected::ClusterId { node });
    }
    for (node, excluded) in [(local.node, local.excluded), (node, peer.excluded)] {
        if excluded {
            return Err(HelloRejected::Excluded { node });
        }
    }
    Ok(())
}

impl Hello {
    /// The node's shard count and ports, for the address book.
    pub fn shards(&self) -> NodeShards {
        NodeShards::new(self.shard_count, self.ports.clone())
    }

    /// The host that the node has registered, or an empty string.
    pub(crate) fn host(&self) -> &str {
        self.registration.as_ref().map_or("", |registration| &registration.topology.host)
    }

    /// Returns the node's registration together with the data directory that makes it.
    pub fn directory_registration(&self) -> Option<DirectoryRegistration> {
        let Hello { node, incarnation, joined, .. } = *self;
        Some(DirectoryRegistration { node, incarnation, joined, registration: self.registration.clone()? })
    }

    /// Returns the introduction: the reduced hello that nodes exchange when one of them only requests the other's
    /// identity.
    ///
    /// An operator names the address at which a new node is waiting, and anyone who can reach the port can do the same.
    /// So an introduction reveals neither the cluster's id nor a member's data directory, because either would let an
    /// unauthenticated client impersonate a node. Only a node that is waiting to be admitted reveals its directory.
    pub fn introduction(&self) -> Hello {
        let awaits_admission = self.joined && self.bootstrapped.is_none();
        let reveals_cluster_name = awaits_admission || self.bootstrapped.is_some();
        Hello {
            cluster_name: if reveals_cluster_name { self.cluster_name.clone() } else { String::new() },
            incarnation: if awaits_admission { self.incarnation } else { Incarnation(0) },
            process_nonce: 0,
            joined: awaits_admission,
            epoch_history: Vec::new(),
            bootstrapped: None,
            ..self.clone()
        }
    }
}

/// Returns a message if a cluster whose nodes have these shard counts would exceed the limit on nodes or on channels. A
/// shard needs a channel to each shard of another node with which it can share a partition.
pub(crate) fn size_limit_error(shard_counts: &[u32]) -> Option<String> {
    let channels = channels_per_shard(shard_counts) as usize;
    match shard_counts.len() > NODES_MAX {
        true => Some(format!("a cluster can have at most {NODES_MAX} nodes. Instead of one node per drive, stripe \
             several drives under one node")),
        false => (channels > CHANNELS_MAX).then(|| {
            format!(
                "a shard would need {channels} peer connections, but the limit is {CHANNELS_MAX}. Set node.shards to \
                 the same value as on the other nodes, or to one with a larger common divisor"
            )
        }),
    }
}

/// Returns the reason, if any, why a node with `shards` shards must not bootstrap a cluster with the `others`.
pub(crate) fn layout_error<'a>(
    shards: u32,
    others: impl Iterator<Item = &'a Hello> + Clone,
) -> Option<String> {
    // If two initial members shared a host, the core's first voters would fail together.
    let hellos_with_host = others.clone().filter(|hello| !hello.host().is_empty());
    let shared_host_error = hellos_with_host.clone().find_map(|first| {
        let other =
            hellos_with_host.clone().find(|other| other.node > first.node && other.host() == first.host())?;
        Some(format!(
            "the initial members {} and {} are both on host {}. List only one node per host in [cluster] nodes",
            first.node,
            other.node,
            first.host()
        ))
    });
    shared_host_error
        .or_else(|| size_limit_error(&Vec::from_iter(others.map(|hello| hello.shard_count).chain([shards]))))
}

/// Checks the introduction of a node that an operator wants to admit. Returns its data directory, or `None` if it
/// already belongs to a cluster.
///
/// # Errors
/// The reason why the node cannot be admitted.
pub fn validate_introduction(local: &Hello, peer: &Hello) -> Result<Option<Incarnation>, HelloRejected> {
    if !peer.joined {
        // Only a node of a bootstrapped cluster sends the cluster name.
        return match peer.cluster_name.is_empty() {
            true => Err(HelloRejected::WithoutJoin { node: peer.node }),
            false => Ok(None),
        };
    }
    check_compatible(local, peer)?;
    Ok(Some(peer.incarnation))
}

/// Validates a peer's hello against this node's own hello and against the nodes that it knows.
///
/// An initial member's directory must be one that the cluster was bootstrapped with. A joined node that knows the
/// cluster's id was admitted by a node of the cluster, so it is accepted even by nodes that do not know of its
/// admission yet. Otherwise a node that was down while its partitions moved to joined nodes would reject all of them.
///
/// # Errors
/// The mismatch. The caller must send the reason to the peer and close the connection.
pub fn validate_hello(
    local: &Hello,
    addresses: &AddressBook,
    peer: &Hello,
) -> Result<HelloOutcome, HelloRejected> {
    check_compatible(local, peer)?;
    let node = peer.node;
    let check_member =
        |bootstrapped: &BootstrapRecord, node: NodeId, incarnation: Incarnation| match bootstrapped
            .member(node)
        {
            Some(member) if member.incarnation == incarnation => Ok(()),
            _ => Err(HelloRejected::Incarnation { node }),
        };
    // First, check the peer against what this node knows about the cluster.
    if let Some(bootstrapped) = &local.bootstrapped {
        if peer.joined && peer.bootstrapped.is_none() && !addresses.admits(node, peer.incarnation) {
            return Err(HelloRejected::NotAdmitted { node });
        }
        if !peer.joined {
            // A joined node's configuration file may not list all initial members.
            if !local.joined && !addresses.contains_key(&node) {
                return Err(HelloRejected::UnknownNode { node });
            }
            check_member(bootstrapped, node, peer.incarnation)?;
        }
        if addresses.is_replaced(node, peer.incarnation, peer.joined) {
            return Err(HelloRejected::Replaced { node });
        }
    } else if peer.bootstrapped.is_none() && (local.joined || peer.joined) {
        return Err(HelloRejected::NotAdmitted { node: if peer.joined { node } else { local.node } });
    } else if !local.joined && !addresses.contains_key(&node) {
        return Err(HelloRejected::UnknownNode { node });
    }
    if local.bootstrapped.is_none()
        && peer.bootstrapped.is_none()
        && !local.host().is_empty()
        && local.host() == peer.host()
    {
        return Err(HelloRejected::SharedHost { node, host: local.host().to_owned() });
    }
    // Then check both directories against the peer's list of initial members.
    if let Some(bootstrapped) = &peer.bootstrapped {
        if !local.joined {
            check_member(bootstrapped, local.node, local.incarnation)?;
        }
        // An initial member that is not bootstrapped will persist this list. So the list must name exactly the
        // configured members, including this peer's directory.
        if !peer.joined {
            check_member(bootstrapped, node, peer.incarnation)?;
        }
        if local.bootstrapped.is_none() && !local.joined {
            check_member(bootstrapped, node, peer.incarnation)?;
            if !bootstrapped
                .members
                .iter()
                .map(|member| member.node)
                .eq(addresses.iter().map(|(node, _)| node))
            {
                return Err(HelloRejected::Members { node });
            }
        }
    }
    Ok(if local.bootstrapped.is_some() && peer.bootstrapped.is_some() {
        HelloOutcome::Established
    } else {
        HelloOutcome::Bootstrapping
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_metadata::{Command, Core};
    use tidelog_types::{Address, Position};

    fn address(node: u64) -> Address {
        format!("db{node}:7101").parse().unwrap()
    }

    /// Directory 100 + n belongs to initial member n. All others belong to joined nodes.
    fn hello(node: u64, incarnation: u64, bootstrapped: bool) -> Hello {
        let member = |n: u64| Member { node: NodeId(n), incarnation: Incarnation(100 + n) };
        Hello {
            cluster_name: "c".into(),
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            process_nonce: 1,
            shard_count: 1,
            key_hash: 1,
            payload_bytes_max: 1,
            feature_level: 1,
            heartbeat_ms: 50,
            joined: incarnation != 100 + node,
            bootstrapped: bootstrapped
                .then(|| BootstrapRecord { cluster: ClusterId(5), members: (1..=3).map(member).collect() }),
            ..Hello::default()
        }
    }

    /// Returns the address book of a cluster that has admitted these directories of a node, in order.
    fn address_book(node: u64, incarnations: &[u64]) -> AddressBook {
        let mut core = Core::bootstrap([vec![NodeId(1)]], 1);
        let mut replaces = None;
        for incarnation in incarnations.iter().copied().map(Incarnation) {
            let registration =
                Registration { version: 1, address: address(node), topology: Default::default(), key: None };
            let directory =
                DirectoryRegistration { node: NodeId(node), incarnation, joined: true, registration };
            core.apply(Position::ZERO, &Command::Admit { registration: directory, replaces }.encode());
            replaces = Some(incarnation);
        }
        let mut addresses = AddressBook::new(NodeId(1), (1..=3).map(|node| (NodeId(node), address(node))));
        addresses.update_from_map(core.map());
        addresses
    }

    #[test]
    fn bootstrapped_node_accepts_admitted_joining_nodes() {
        let local = hello(1, 101, true);
        let none_admitted = address_book(4, &[]);
        let rejected = |result: Result<HelloOutcome, HelloRejected>| result.unwrap_err();
        let awaiting_admission = hello(4, 44, false);
        assert_eq!(
            rejected(validate_hello(&local, &none_admitted, &awaiting_admission)),
            HelloRejected::NotAdmitted { node: NodeId(4) }
        );
        assert_eq!(
            validate_hello(&local, &address_book(4, &[44]), &awaiting_admission),
            Ok(HelloOutcome::Bootstrapping)
        );
        // The peer knows the cluster's id, so some node has admitted it.
        assert_eq!(
            validate_hello(&local, &none_admitted, &hello(4, 44, true)),
            Ok(HelloOutcome::Established)
        );
        let replaced = rejected(validate_hello(&local, &address_book(4, &[44, 45]), &hello(4, 44, true)));
        assert_eq!(replaced, HelloRejected::Replaced { node: NodeId(4) });
        let wiped = Hello { joined: false, ..hello(3, 33, false) };
        assert_eq!(
            rejected(validate_hello(&local, &none_admitted, &wiped)),
            HelloRejected::Incarnation { node: NodeId(3) }
        );
    }

    #[test]
    fn both_sides_reject_binary_below_feature_level_in_use() {
        let upgraded = Hello { feature_level: 2, feature_level_used: 2, ..hello(1, 101, true) };
        let outdated = hello(2, 102, true);
        let addresses = address_book(4, &[]);
        let rejected = Err(HelloRejected::TooOld { node: NodeId(2), theirs: 1, ours: 2 });
        assert_eq!(validate_hello(&upgraded, &addresses, &outdated), rejected);
        assert_eq!(validate_hello(&outdated, &addresses, &upgraded), rejected);
    }

    #[test]
    fn replaced_initial_member_is_rejected_on_original_directory() {
        let local = hello(1, 101, true);
        let initial_member = hello(3, 103, true);
        assert_eq!(
            validate_hello(&local, &address_book(4, &[44]), &initial_member),
            Ok(HelloOutcome::Established)
        );
        let with_replacement = address_book(3, &[33]);
        assert_eq!(
            validate_hello(&local, &with_replacement, &initial_member),
            Err(HelloRejected::Replaced { node: NodeId(3) })
        );
        assert_eq!(
            validate_hello(&local, &with_replacement, &hello(3, 33, true)),
            Ok(HelloOutcome::Established)
        );
    }

    #[test]
    fn joining_node_takes_no_part_in_bootstrap() {
        let initial_member = hello(1, 101, false);
        let joining = hello(3, 33, false);
        let none_admitted = address_book(4, &[]);
        for (local, peer) in [(&initial_member, &joining), (&joining, &initial_member)] {
            assert_eq!(
                validate_hello(local, &none_admitted, peer),
                Err(HelloRejected::NotAdmitted { node: NodeId(3) })
            );
        }
        assert_eq!(
            validate_hello(&joining, &none_admitted, &hello(7, 77, true)),
            Ok(HelloOutcome::Bootstrapping)
        );
        assert_eq!(
            validate_hello(&initial_member, &none_admitted, &hello(2, 102, true)),
            Ok(HelloOutcome::Bootstrapping)
        );
        let unknown_directory = HelloRejected::Incarnation { node: NodeId(2) };
        assert_eq!(
            validate_hello(&initial_member, &none_admitted, &hello(2, 22, true)),
            Err(unknown_directory)
        );
    }

    #[test]
    fn cluster_limits_nodes_and_channels_per_shard() {
        assert_eq!((channels_per_shard(&[8; 96]), size_limit_error(&[64; NODES_MAX])), (95, None));
        assert!(size_limit_error(&[1; NODES_MAX + 1]).unwrap().contains("at most 120 nodes"));
        // 7 and 8 are coprime, so each shard of the node with 7 needs a channel to all 65 * 8 other shards.
        assert!(size_limit_error(&[&[8; 65][..], &[7]].concat()).unwrap().contains("520 peer connections"));
    }

    #[test]
    fn bootstrap_is_rejected_if_shards_need_too_many_channels() {
        let others = vec![Hello { shard_count: 64, ..Hello::default() }; 9];
        // Each of 32 shards needs channels to 2 shards of each other node, but each of 63 shards to all 9 * 64 shards.
        assert_eq!(layout_error(32, others.iter()), None);
        assert!(layout_error(63, others.iter()).unwrap().contains("576 peer connections"));
    }
}
