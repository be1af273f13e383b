//! Bootstrap: how the initial members become a cluster, and which nodes may connect to each other afterwards.
//!
//! A data directory gets a random incarnation when it is created. The initial member with the lowest id bootstraps the
//! cluster when it is connected to every other initial member, and the current process of each reports that it is not
//! bootstrapped. It draws the cluster's id, and writes the id and every initial member's incarnation to its own
//! directory. Only when this is durable does it tell the others. An initial member that is not bootstrapped and finds
//! its own incarnation in the list writes the list to its own directory as well.
//!
//! Anyone who reaches the port can claim the id of an initial member. So both steps count only hellos that came over a
//! connection that this node made itself, to the configured address of that member.
//!
//! A node that joins a running cluster takes no part in this. It waits until the consistent core has admitted its data
//! directory. The nodes that know of the admission say so in their hellos. The joining node adopts the cluster from one
//! of them, over a connection that it made itself.
//!
//! Only a bootstrapped node runs replicas. So no vote is given before the identities are durable, a node that is not
//! bootstrapped never campaigns against the others, and a node with a wiped directory is recognised by its new
//! incarnation.

use crate::model::address_book::{AddressBook, DirectoryStatement, Statement};
use crate::model::openings::{Contradiction, WalOpening};
use tidelog_metadata::channels_of_a_shard;
use tidelog_types::limits::{CHANNELS_MAX, NODES_MAX};
use tidelog_types::{ClusterId, Incarnation, NodeId};

/// One voter of the cluster, as fixed at bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct Member {
    /// Configured id.
    pub node: NodeId,
    /// Random name of its data directory.
    pub incarnation: Incarnation,
}

/// The cluster's id and initial members, as fixed at bootstrap.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct BootstrapRecord {
    /// Random name of the cluster.
    pub cluster: ClusterId,
    /// All initial members, ordered by node id.
    pub members: Vec<Member>,
}

/// A node's description of itself, sent at the start of every peer connection and again after its bootstrap.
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
    /// A random value for each process start and each peer. It identifies a restart, and keeps a peer from
    /// impersonating this process to another node.
    pub process: u64,
    /// The sending shard.
    pub shard: u32,
    /// The node's number of shards.
    pub shard_count: u32,
    /// The ports of the shards. Empty for a node with one shard, and until all of them listen.
    pub ports: Vec<u16>,
    /// Version of the key hash ([`crate::internal::MAP_VERSION`]).
    pub key_hash: u32,
    /// Largest payload: format limit.
    pub payload_bytes_max: u32,
    /// Highest [feature level](crate::internal::feature_level) that the node's program supports.
    pub feature_level: u32,
    /// The level that the node uses, or 0 if its program does not know feature levels.
    pub feature_level_used: u32,
    /// Heartbeat interval in milliseconds.
    pub heartbeat_ms: u32,
    /// Whether the node is excluded, because its directory lacks what it once confirmed.
    pub excluded: bool,
    /// Whether the directory was created to join an existing cluster. See
    /// [`crate::internal::identity::Identity::joined`].
    pub joined: bool,
    /// The newest openings of the shard's WAL, in order.
    pub openings: Vec<WalOpening>,
    /// Set once the node is bootstrapped.
    pub bootstrapped: Option<BootstrapRecord>,
    /// The node's address and site, or `None` until it listens.
    pub statement: Option<Statement>,
}

/// Why a peer's hello is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HelloRefused {
    /// The cluster names differ.
    #[error(
        "node {node} belongs to the cluster {theirs:?}, and this node to {ours:?}: correct [cluster] name or the addresses in [cluster] nodes on one of them"
    )]
    ClusterName {
        /// The refused node.
        node: NodeId,
        /// The peer's cluster name.
        theirs: String,
        /// This node's cluster name.
        ours: String,
    },
    /// The cluster ids differ.
    #[error(
        "node {node} belongs to another cluster with the same name: it runs on the wrong data directory, or its address in [cluster] nodes is wrong"
    )]
    ClusterId {
        /// The refused node.
        node: NodeId,
    },
    /// The node is not a member, or uses a member's id with another directory.
    #[error(
        "node {node} runs on another data directory than the one that joined the cluster. It is refused, because a wiped or foreign directory must not vote. Start it on its own directory. If that is lost, start it with `tidelog serve --join` on an empty one, and give `tidelog member replace {node}`"
    )]
    Incarnation {
        /// The refused node.
        node: NodeId,
    },
    /// Another directory has replaced the node's directory.
    #[error(
        "the data directory of node {node} was replaced: another one has taken its place in the cluster, and this one takes no part any more. Stop the process that runs on it, and remove the directory"
    )]
    Replaced {
        /// The refused node.
        node: NodeId,
    },
    /// The node waits to be admitted, and the local register does not list it.
    #[error(
        "node {node} was started with --join, and the cluster has not admitted it yet, as far as this node knows: `tidelog member add` or `tidelog member replace` admits it"
    )]
    NotAdmitted {
        /// The refused node.
        node: NodeId,
    },
    /// The node has a valid certificate, but its data directory is not on the roster.
    #[error(
        "node {node} has a valid certificate, but is no member as far as this node knows. If it was removed, `tidelog member add {node}` adds it again. If it has lost its file directory.key, restore that, or start it on an empty directory and give `tidelog member replace {node}`"
    )]
    NoMember {
        /// The refused node.
        node: NodeId,
    },
    /// The node should join a cluster, but waits for a bootstrap.
    #[error(
        "node {node} was started without --join, so it waits until a new cluster is bootstrapped. Stop it, empty its data directory, start it with `tidelog serve --join`, and give the command again"
    )]
    WithoutJoin {
        /// The refused node.
        node: NodeId,
    },
    /// The node's directory was rolled back to an older state.
    #[error(
        "the data directory of node {node} is an older state of itself: {why}. It is refused, because it may lack records that the node has confirmed. Restore the newest state, or empty the directory, start the node with `tidelog serve --join`, and give `tidelog member replace {node}`"
    )]
    Older {
        /// The refused node.
        node: NodeId,
        /// The evidence of the rollback.
        why: Contradiction,
    },
    /// The hello is late, or the directory was rolled back. Only the node knows whether that hello is its present one.
    #[error(
        "a hello of node {node} is out of date: {why}. This is harmless if the hello was only delayed. Otherwise the log of node {node} says what to do"
    )]
    Outdated {
        /// The refused node.
        node: NodeId,
        /// The later opening that this node remembers.
        why: Contradiction,
    },
    /// The node is excluded, because its directory lacks what it once confirmed.
    #[error(
        "node {node} takes no part in the cluster: its data directory was replaced, or lacks an entry that it had confirmed, for example because it is an older copy. The node's own log and `tidelog status` say which"
    )]
    Excluded {
        /// The excluded node.
        node: NodeId,
    },
    /// The peer's cluster was bootstrapped with other nodes than the configuration lists.
    #[error(
        "node {node} belongs to a cluster with other members than those in [cluster] nodes of this node: correct that list"
    )]
    Members {
        /// The refused node.
        node: NodeId,
    },
    /// Two initial members are on one host.
    #[error(
        "node {node} is on the host {host}, as this node is, and both are in [cluster] nodes. List one node of each host there. Empty the data directories of the others, and let them join with `tidelog init --join`"
    )]
    SharedHost {
        /// The refused node.
        node: NodeId,
        /// The name of the host.
        host: String,
    },
    /// The peer claims this node's id.
    #[error(
        "another process says that it is node {node}, as this node is: two nodes have the same [node] id. Correct one of them"
    )]
    OwnId {
        /// The id.
        node: NodeId,
    },
    /// The node is not in the configuration.
    #[error("node {node} is not listed in [cluster] nodes of this node")]
    UnknownNode {
        /// The refused node.
        node: NodeId,
    },
    /// The node's program does not support the feature level that the cluster uses.
    #[error(
        "the program of node {node} is too old: it speaks feature level {theirs}, and the cluster uses {ours} (`tidelog cluster raise`). Start the node with a newer version"
    )]
    TooOld {
        /// The refused node.
        node: NodeId,
        /// The highest level that the node supports.
        theirs: u32,
        /// The level that the cluster uses.
        ours: u32,
    },
    /// A setting that must agree on all nodes differs.
    #[error(
        "node {node} has {what} = {theirs}, and this node has {ours}. All nodes must have the value with which the cluster was created"
    )]
    Mismatch {
        /// The refused node.
        node: NodeId,
        /// The name of the setting.
        what: &'static str,
        /// The peer's value.
        theirs: u64,
        /// This node's value.
        ours: u64,
    },
}

/// The result of accepting a peer's hello.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HelloVerdict {
    /// Both nodes are bootstrapped and know each other. The channel may carry messages.
    Established,
    /// One of the nodes is not bootstrapped yet. The connection stays open but carries nothing else.
    Bootstrapping,
}

impl BootstrapRecord {
    /// The most initial members that a hello or an identity has. The configuration allows fewer.
    pub const MEMBERS_MAX: usize = 100;

    /// Whether a decoded value is within its bounds.
    pub fn is_valid(&self) -> bool {
        self.cluster.get() != 0 && (1..=BootstrapRecord::MEMBERS_MAX).contains(&self.members.len())
    }

    /// The member that is `node`.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|m| m.node == node)
    }
}

/// Checks that two nodes can belong to one cluster, regardless of their data directories.
fn agree(own: &Hello, peer: &Hello) -> Result<(), HelloRefused> {
    let node = peer.node;
    if peer.cluster_name != own.cluster_name {
        let (theirs, ours) = (peer.cluster_name.clone(), own.cluster_name.clone());
        return Err(HelloRefused::ClusterName { node, theirs, ours });
    }
    if node == own.node {
        return Err(HelloRefused::OwnId { node });
    }
    for (what, theirs, ours) in [
        ("version of the key hash", u64::from(peer.key_hash), u64::from(own.key_hash)),
        ("payload limit", u64::from(peer.payload_bytes_max), u64::from(own.payload_bytes_max)),
    ] {
        if theirs != ours {
            return Err(HelloRefused::Mismatch { node, what, theirs, ours });
        }
    }
    for (node, speaks, uses) in [
        (node, peer.feature_level, own.feature_level_used),
        (own.node, own.feature_level, peer.feature_level_used),
    ] {
        if speaks < uses {
            return Err(HelloRefused::TooOld { node, theirs: speaks, ours: uses });
        }
    }
    if let (Some(ours), Some(theirs)) = (&own.bootstrapped, &peer.bootstrapped)
        && ours.cluster != theirs.cluster
    {
        return Err(HelloRefused::ClusterId { node });
    }
    for (node, excluded) in [(own.node, own.excluded), (node, peer.excluded)] {
        if excluded {
            return Err(HelloRefused::Excluded { node });
        }
    }
    Ok(())
}

impl Hello {
    /// The host that the node states, or nothing.
    pub(crate) fn host(&self) -> &str {
        self.statement.as_ref().map_or("", |statement| &statement.site.host)
    }

    /// Returns the node's statement, with the data directory that makes it.
    pub fn stated(&self) -> Option<DirectoryStatement> {
        let Hello { node, incarnation, joined, .. } = *self;
        Some(DirectoryStatement { node, incarnation, joined, statement: self.statement.clone()? })
    }

    /// Returns the reduced hello that nodes exchange when one only asks for the other's identity.
    ///
    /// An operator names the address at which a new node waits, and anyone who reaches the port can do the same. So an
    /// introduction names neither the cluster's id nor a member's data directory: both would let a stranger impersonate
    /// a node. Only a node that waits to be admitted names its directory.
    pub fn introduction(&self) -> Hello {
        let waits = self.joined && self.bootstrapped.is_none();
        let named = waits || self.bootstrapped.is_some();
        Hello {
            cluster_name: if named { self.cluster_name.clone() } else { String::new() },
            incarnation: if waits { self.incarnation } else { Incarnation(0) },
            process: 0,
            joined: waits,
            openings: Vec::new(),
            bootstrapped: None,
            ..self.clone()
        }
    }
}

/// The reason why a cluster cannot have nodes with these numbers of shards, if there is one.
pub(crate) fn excess(shards: &[u32]) -> Option<String> {
    let channels = channels_of_a_shard(shards) as usize;
    match shards.len() > NODES_MAX {
        true => Some(format!("a cluster has at most {NODES_MAX} nodes. Stripe several drives under one node")),
        false => (channels > CHANNELS_MAX).then(|| {
            format!(
                "a shard would need {channels} channels, and has at most {CHANNELS_MAX}. Choose a node.shards that has more in common with the other nodes' numbers"
            )
        }),
    }
}

/// The reason why a node with `shards` must not bootstrap a cluster with the `others`, if there is one.
pub(crate) fn wrong_layout<'a>(
    shards: u32,
    others: impl Iterator<Item = &'a Hello> + Clone,
) -> Option<String> {
    // The core's first voters would fail together.
    let named = others.clone().filter(|hello| !hello.host().is_empty());
    let mates = named.clone().find_map(|one| {
        let other = named.clone().find(|other| other.node > one.node && other.host() == one.host())?;
        Some(format!(
            "the initial members {} and {} are on the host {}. List one node of each host in [cluster] nodes",
            one.node,
            other.node,
            one.host()
        ))
    });
    mates.or_else(|| excess(&Vec::from_iter(others.map(|hello| hello.shard_count).chain([shards]))))
}

/// Checks the introduction of a node that an operator wants to admit. Returns its data directory, or `None` if it
/// already belongs to a cluster.
///
/// # Errors
/// The reason why the node cannot be admitted.
pub fn judge_joined_node(own: &Hello, peer: &Hello) -> Result<Option<Incarnation>, HelloRefused> {
    if !peer.joined {
        // Only a node of a bootstrapped cluster sends the cluster name.
        return match peer.cluster_name.is_empty() {
            true => Err(HelloRefused::WithoutJoin { node: peer.node }),
            false => Ok(None),
        };
    }
    agree(own, peer)?;
    Ok(Some(peer.incarnation))
}

/// Checks a peer's hello against this node's own and against the nodes that it knows.
///
/// An initial member's directory must be one that the cluster was bootstrapped with. A joined node that knows the
/// cluster's id was admitted by a node of the cluster, so it is accepted even where its admission is not known yet.
/// Otherwise a node that was down while its partitions moved to joined nodes would refuse all of them.
///
/// # Errors
/// The mismatch. The caller must send the reason to the peer and close the connection.
pub fn judge(own: &Hello, book: &AddressBook, peer: &Hello) -> Result<HelloVerdict, HelloRefused> {
    agree(own, peer)?;
    let node = peer.node;
    let known = |bootstrapped: &BootstrapRecord, node: NodeId, incarnation: Incarnation| match bootstrapped
        .member(node)
    {
        Some(m) if m.incarnation == incarnation => Ok(()),
        _ => Err(HelloRefused::Incarnation { node }),
    };
    if let Some(bootstrapped) = &own.bootstrapped {
        if peer.joined && peer.bootstrapped.is_none() && !book.admits(node, peer.incarnation) {
            return Err(HelloRefused::NotAdmitted { node });
        }
        if !peer.joined {
            // A joined node's configuration file may not list all initial members.
            if !own.joined && !book.contains_key(&node) {
                return Err(HelloRefused::UnknownNode { node });
            }
            known(bootstrapped, node, peer.incarnation)?;
        }
        if book.is_replaced(node, peer.incarnation, peer.joined) {
            return Err(HelloRefused::Replaced { node });
        }
    } else if peer.bootstrapped.is_none() && (own.joined || peer.joined) {
        return Err(HelloRefused::NotAdmitted { node: if peer.joined { node } else { own.node } });
    } else if !own.joined && !book.contains_key(&node) {
        return Err(HelloRefused::UnknownNode { node });
    }
    if own.bootstrapped.is_none()
        && peer.bootstrapped.is_none()
        && !own.host().is_empty()
        && own.host() == peer.host()
    {
        return Err(HelloRefused::SharedHost { node, host: own.host().to_owned() });
    }
    if let Some(bootstrapped) = &peer.bootstrapped {
        if !own.joined {
            known(bootstrapped, own.node, own.incarnation)?;
        }
        // An initial member that is not bootstrapped will make this list durable. So the list must name exactly the
        // configured members, and this very peer.
        if !peer.joined {
            known(bootstrapped, node, peer.incarnation)?;
        }
        if own.bootstrapped.is_none() && !own.joined {
            known(bootstrapped, node, peer.incarnation)?;
            if !bootstrapped.members.iter().map(|m| m.node).eq(book.iter().map(|(node, _)| node)) {
                return Err(HelloRefused::Members { node });
            }
        }
    }
    Ok(if own.bootstrapped.is_some() && peer.bootstrapped.is_some() {
        HelloVerdict::Established
    } else {
        HelloVerdict::Bootstrapping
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
            process: 1,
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

    /// Returns the book of a cluster that has admitted these directories of a node, one after the other.
    fn book(node: u64, incarnations: &[u64]) -> AddressBook {
        let (mut core, mut replaces) = (Core::bootstrap([vec![NodeId(1)]], 1), None);
        for incarnation in incarnations.iter().copied().map(Incarnation) {
            let statement =
                Statement { number: 1, address: address(node), site: Default::default(), key: None };
            let stated = DirectoryStatement { node: NodeId(node), incarnation, joined: true, statement };
            core.apply(Position::ZERO, &Command::Admit { stated, replaces }.encode());
            replaces = Some(incarnation);
        }
        let mut book = AddressBook::new(NodeId(1), (1..=3).map(|node| (NodeId(node), address(node))));
        book.follow(core.map());
        book
    }

    #[test]
    fn a_formed_node_hears_newcomers_that_were_admitted() {
        let own = hello(1, 101, true);
        let nobody = book(4, &[]);
        let refused = |of: Result<HelloVerdict, HelloRefused>| of.unwrap_err();
        let waits = hello(4, 44, false);
        assert_eq!(refused(judge(&own, &nobody, &waits)), HelloRefused::NotAdmitted { node: NodeId(4) });
        assert_eq!(judge(&own, &book(4, &[44]), &waits), Ok(HelloVerdict::Bootstrapping));
        // The peer knows the cluster's id, so some node has admitted it.
        assert_eq!(judge(&own, &nobody, &hello(4, 44, true)), Ok(HelloVerdict::Established));
        let replaced = refused(judge(&own, &book(4, &[44, 45]), &hello(4, 44, true)));
        assert_eq!(replaced, HelloRefused::Replaced { node: NodeId(4) });
        let emptied = Hello { joined: false, ..hello(3, 33, false) };
        assert_eq!(refused(judge(&own, &nobody, &emptied)), HelloRefused::Incarnation { node: NodeId(3) });
    }

    #[test]
    fn both_sides_refuse_a_program_that_lacks_the_level_in_use() {
        let raised = Hello { feature_level: 2, feature_level_used: 2, ..hello(1, 101, true) };
        let (earlier, book) = (hello(2, 102, true), book(4, &[]));
        let refused = Err(HelloRefused::TooOld { node: NodeId(2), theirs: 1, ours: 2 });
        assert_eq!(judge(&raised, &book, &earlier), refused);
        assert_eq!(judge(&earlier, &book, &raised), refused);
    }

    #[test]
    fn a_founder_that_was_replaced_is_refused_in_its_first_directory() {
        let (own, initial_member) = (hello(1, 101, true), hello(3, 103, true));
        assert_eq!(judge(&own, &book(4, &[44]), &initial_member), Ok(HelloVerdict::Established));
        let with_another = book(3, &[33]);
        assert_eq!(
            judge(&own, &with_another, &initial_member),
            Err(HelloRefused::Replaced { node: NodeId(3) })
        );
        assert_eq!(judge(&own, &with_another, &hello(3, 33, true)), Ok(HelloVerdict::Established));
    }

    #[test]
    fn a_node_that_joins_takes_no_part_in_a_formation() {
        let (initial_member, joins) = (hello(1, 101, false), hello(3, 33, false));
        let nobody = book(4, &[]);
        for (own, peer) in [(&initial_member, &joins), (&joins, &initial_member)] {
            assert_eq!(judge(own, &nobody, peer), Err(HelloRefused::NotAdmitted { node: NodeId(3) }));
        }
        assert_eq!(judge(&joins, &nobody, &hello(7, 77, true)), Ok(HelloVerdict::Bootstrapping));
        assert_eq!(judge(&initial_member, &nobody, &hello(2, 102, true)), Ok(HelloVerdict::Bootstrapping));
        let stranger = HelloRefused::Incarnation { node: NodeId(2) };
        assert_eq!(judge(&initial_member, &nobody, &hello(2, 22, true)), Err(stranger));
    }

    #[test]
    fn a_cluster_has_bounds_for_its_nodes_and_for_the_channels_of_a_shard() {
        assert_eq!((channels_of_a_shard(&[8; 96]), excess(&[64; NODES_MAX])), (95, None));
        assert!(excess(&[1; NODES_MAX + 1]).unwrap().contains("at most 120 nodes"));
        assert!(excess(&[&[8; 65][..], &[7]].concat()).unwrap().contains("520 channels"));
    }

    #[test]
    fn no_cluster_is_bootstrapped_whose_shards_would_lack_channels() {
        let others = vec![Hello { shard_count: 64, ..Hello::default() }; 9];
        assert_eq!(wrong_layout(32, others.iter()), None);
        assert!(wrong_layout(63, others.iter()).unwrap().contains("576 channels"));
    }
}
