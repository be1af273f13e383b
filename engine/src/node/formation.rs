//! Formation: how the founders become a cluster, and which nodes may connect to each other afterwards.
//!
//! A data directory gets a random incarnation when it is created. The founder with the lowest id forms the
//! cluster when it is connected to every other founder, and all of them are unformed in their present
//! processes. It draws the cluster's id, and writes the id and every founder's incarnation to its own
//! directory. Only when this is durable does it tell the others. An unformed founder that finds its own
//! incarnation in the list writes the list to its own directory as well.
//!
//! Anyone who reaches the port can say the id of a founder. So both steps count only hellos that came over a
//! connection that this node made itself, to the configured address of that founder.
//!
//! A node that joins a running cluster takes no part in this. It waits until the consistent core has
//! admitted its data directory. The nodes that know of it say so in their hellos, and it adopts the cluster
//! from one of these that it has connected to itself.
//!
//! Only a formed node runs replicas. So no vote is given before the identities are durable, an unformed node
//! never campaigns against formed ones, and a node with a wiped directory is recognised by its new
//! incarnation.

use crate::node::address_book::{AddressBook, Stated, Statement};
use crate::node::openings::{Contradiction, Opening};
use tidelog_types::{ClusterId, Incarnation, NodeId};

/// One voter of the cluster, as fixed at its formation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Member {
    /// Configured id.
    pub node: NodeId,
    /// Random name of its data directory.
    pub incarnation: Incarnation,
}

/// What formation fixes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Formed {
    /// Random name of the cluster.
    pub cluster: ClusterId,
    /// All founders, by node id.
    pub members: Vec<Member>,
}

/// What a node says of itself at the start of every peer connection, and again when it becomes formed.
///
/// The handshake compares only what must agree for ever; `heartbeat_ms` and the like are exchanged and
/// checked by predicates where they matter.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hello {
    /// Name of the cluster in the configuration.
    pub cluster_name: String,
    /// The node.
    pub node: NodeId,
    /// Its data directory.
    pub incarnation: Incarnation,
    /// Random per process start, and another for each peer: a restarted process is another one, and a peer
    /// cannot pass for this process elsewhere.
    pub process: u64,
    /// Shard that speaks.
    pub shard: u32,
    /// Shards of the node.
    pub shard_count: u32,
    /// The ports at which they are reached. Empty for a node with one shard, and until all of them listen.
    pub ports: Vec<u16>,
    /// Partitions of the cluster: fixed at creation.
    pub partitions: u64,
    /// Replicas of each partition: fixed at creation for now.
    pub replication: u32,
    /// Version of key hash and placement ([`crate::internal::MAP_VERSION`]).
    pub key_hash: u32,
    /// Largest payload: format limit.
    pub payload_bytes_max: u32,
    /// Highest [feature level](crate::internal::feature_level) that the node's program speaks.
    pub feature_level: u32,
    /// The level that the node uses; 0: it has never heard of levels.
    pub feature_level_used: u32,
    /// Heartbeat interval in milliseconds.
    pub heartbeat_ms: u32,
    /// Its directory lacks what it once confirmed: it takes no part.
    pub barred: bool,
    /// Its directory was made to join a cluster that exists: see
    /// [`crate::internal::identity::Identity::joined`].
    pub joined: bool,
    /// The newest openings of the shard's log, in order.
    pub openings: Vec<Opening>,
    /// Set once formed.
    pub formed: Option<Formed>,
    /// Its address and zone; none until it listens.
    pub statement: Option<Statement>,
}

/// Why a peer's hello is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HelloRefused {
    /// Another cluster by name.
    #[error(
        "node {node} belongs to the cluster {theirs:?}, and this node to {ours:?}: correct [cluster] name or the addresses in [cluster] nodes on one of them"
    )]
    ClusterName {
        /// Who.
        node: NodeId,
        /// What it says.
        theirs: String,
        /// What we are.
        ours: String,
    },
    /// Another cluster by id.
    #[error(
        "node {node} belongs to another cluster with the same name: it runs on the wrong data directory, or its address in [cluster] nodes is wrong"
    )]
    ClusterId {
        /// Who.
        node: NodeId,
    },
    /// Not one of the members, or a member's name with another directory.
    #[error(
        "node {node} runs on another data directory than the one that joined the cluster. It is refused, because a wiped or foreign directory must not vote. Start it on its own directory. If that is lost, start it with `tidelog serve --join` on an empty one, and give `tidelog member replace {node}`"
    )]
    Incarnation {
        /// Who.
        node: NodeId,
    },
    /// Another directory has taken the place of this one.
    #[error(
        "the data directory of node {node} was replaced: another one has taken its place in the cluster, and this one takes no part any more. Stop the process that runs on it, and remove the directory"
    )]
    Replaced {
        /// Who.
        node: NodeId,
    },
    /// It waits to be admitted, and the register here does not name it.
    #[error(
        "node {node} was started with --join, and the cluster has not admitted it yet, as far as this node knows: `tidelog member add` or `tidelog member replace` admits it"
    )]
    NotAdmitted {
        /// Who.
        node: NodeId,
    },
    /// It waits for the formation of a cluster, and was to join one.
    #[error(
        "node {node} was started without --join, so it waits until a new cluster is formed. Stop it, empty its data directory, start it with `tidelog serve --join`, and give the command again"
    )]
    WithoutJoin {
        /// Who.
        node: NodeId,
    },
    /// A directory that went back in time.
    #[error(
        "the data directory of node {node} is an older state of itself: {why}. It is refused, because it may lack records that the node has confirmed. Restore the newest state, or empty the directory, start the node with `tidelog serve --join`, and give `tidelog member replace {node}`"
    )]
    Older {
        /// Who.
        node: NodeId,
        /// What shows it.
        why: Contradiction,
    },
    /// A directory that lacks what it once confirmed.
    #[error(
        "node {node} takes no part in the cluster: its data directory was replaced, or lacks an entry that it had confirmed, for example because it is an older copy. The node's own log and `tidelog status` say which"
    )]
    Barred {
        /// Who.
        node: NodeId,
    },
    /// It was formed with other nodes than the configuration lists.
    #[error(
        "node {node} belongs to a cluster with other members than those in [cluster] nodes of this node: correct that list"
    )]
    Members {
        /// Who.
        node: NodeId,
    },
    /// A node under our own id.
    #[error(
        "another process says that it is node {node}, as this node is: two nodes have the same [node] id. Correct one of them"
    )]
    OwnId {
        /// The id.
        node: NodeId,
    },
    /// Not in the configuration.
    #[error("node {node} is not listed in [cluster] nodes of this node")]
    UnknownNode {
        /// Who.
        node: NodeId,
    },
    /// Its program does not speak what the cluster uses.
    #[error(
        "the program of node {node} is too old: it speaks feature level {theirs}, and the cluster uses {ours} (`tidelog cluster raise`). Start the node with a newer version"
    )]
    TooOld {
        /// Who.
        node: NodeId,
        /// What it speaks.
        theirs: u32,
        /// What is used.
        ours: u32,
    },
    /// Something that must agree for ever does not.
    #[error(
        "node {node} has {what} = {theirs}, and this node has {ours}. All nodes must have the value with which the cluster was created"
    )]
    Mismatch {
        /// Who.
        node: NodeId,
        /// Which setting.
        what: &'static str,
        /// Theirs.
        theirs: u64,
        /// Ours.
        ours: u64,
    },
}

/// What a hello means for a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Both are formed and know each other: the channel may carry messages.
    Established,
    /// One of the two is not formed yet: keep the connection, carry nothing else.
    Forming,
}

impl Formed {
    /// The member that is `node`.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|m| m.node == node)
    }
}

/// Whether two nodes can be of one cluster, whatever their data directories are.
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
        ("partitions", peer.partitions, own.partitions),
        ("replication", u64::from(peer.replication), u64::from(own.replication)),
        ("version of key hash and placement", u64::from(peer.key_hash), u64::from(own.key_hash)),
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
    if let (Some(ours), Some(theirs)) = (&own.formed, &peer.formed)
        && ours.cluster != theirs.cluster
    {
        return Err(HelloRefused::ClusterId { node });
    }
    for (node, barred) in [(own.node, own.barred), (node, peer.barred)] {
        if barred {
            return Err(HelloRefused::Barred { node });
        }
    }
    Ok(())
}

impl Hello {
    /// Its statement, with the data directory that makes it.
    pub fn stated(&self) -> Option<Stated> {
        let Hello { node, incarnation, joined, .. } = *self;
        Some(Stated { node, incarnation, joined, statement: self.statement.clone()? })
    }

    /// What two nodes tell each other when one of them only asks who the other one is.
    ///
    /// An operator names the address at which a new node waits, and whoever reaches the port can do the same.
    /// So an introduction names neither the cluster's id nor a data directory that is a member: both would
    /// let a stranger pass for a node. Only a node that waits to be admitted names its directory.
    pub fn introduction(&self) -> Hello {
        let waits = self.joined && self.formed.is_none();
        let named = waits || self.formed.is_some();
        Hello {
            cluster_name: if named { self.cluster_name.clone() } else { String::new() },
            incarnation: if waits { self.incarnation } else { Incarnation(0) },
            process: 0,
            joined: waits,
            openings: Vec::new(),
            formed: None,
            ..self.clone()
        }
    }
}

/// Judges the introduction of a node that an operator wants to admit. Returns its data directory; none if it
/// belongs to a cluster already.
///
/// # Errors
/// Says why it cannot be admitted.
pub fn judge_newcomer(own: &Hello, peer: &Hello) -> Result<Option<Incarnation>, HelloRefused> {
    if !peer.joined {
        // Only a node of a formed cluster names it.
        return match peer.cluster_name.is_empty() {
            true => Err(HelloRefused::WithoutJoin { node: peer.node }),
            false => Ok(None),
        };
    }
    agree(own, peer)?;
    Ok(Some(peer.incarnation))
}

/// Judges a peer's hello against this node's own and the nodes that it knows.
///
/// A founder's directory must be one of those that the cluster was formed with. A newcomer that is formed was
/// admitted by a node of the cluster, since it knows the cluster's id: it is heard also where its
/// admission is not known yet. Otherwise a node that was away while its partitions moved to newcomers
/// would refuse all of them.
///
/// # Errors
/// Says what does not agree. The connection is to be closed, with the reason sent to the peer.
pub fn judge(own: &Hello, book: &AddressBook, peer: &Hello) -> Result<Verdict, HelloRefused> {
    agree(own, peer)?;
    let node = peer.node;
    let known = |formed: &Formed, node: NodeId, incarnation: Incarnation| match formed.member(node) {
        Some(m) if m.incarnation == incarnation => Ok(()),
        _ => Err(HelloRefused::Incarnation { node }),
    };
    if let Some(formed) = &own.formed {
        if peer.joined && peer.formed.is_none() && !book.admits(node, peer.incarnation) {
            return Err(HelloRefused::NotAdmitted { node });
        }
        if !peer.joined {
            // A newcomer's configuration file may not list all founders.
            if !own.joined && !book.contains_key(&node) {
                return Err(HelloRefused::UnknownNode { node });
            }
            known(formed, node, peer.incarnation)?;
        }
        if book.is_replaced(node, peer.incarnation, peer.joined) {
            return Err(HelloRefused::Replaced { node });
        }
    } else if peer.formed.is_none() && (own.joined || peer.joined) {
        return Err(HelloRefused::NotAdmitted { node: if peer.joined { node } else { own.node } });
    } else if !own.joined && !book.contains_key(&node) {
        return Err(HelloRefused::UnknownNode { node });
    }
    if let Some(formed) = &peer.formed {
        if !own.joined {
            known(formed, own.node, own.incarnation)?;
        }
        // An unformed founder that adopts this list makes it durable: it must be of these founders, and of
        // this very peer.
        if !peer.joined {
            known(formed, node, peer.incarnation)?;
        }
        if own.formed.is_none() && !own.joined {
            known(formed, node, peer.incarnation)?;
            if !formed.members.iter().map(|m| m.node).eq(book.iter().map(|(node, _)| node)) {
                return Err(HelloRefused::Members { node });
            }
        }
    }
    Ok(if own.formed.is_some() && peer.formed.is_some() { Verdict::Established } else { Verdict::Forming })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_metadata::{Command, Core};
    use tidelog_types::{Address, Position};

    fn address(node: u64) -> Address {
        format!("db{node}:7101").parse().unwrap()
    }

    /// Directory 100 + n is founder n's, others are newcomers.
    fn hello(node: u64, incarnation: u64, formed: bool) -> Hello {
        let member = |n: u64| Member { node: NodeId(n), incarnation: Incarnation(100 + n) };
        Hello {
            cluster_name: "c".into(),
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            process: 1,
            shard_count: 1,
            partitions: 1,
            replication: 3,
            key_hash: 1,
            payload_bytes_max: 1,
            feature_level: 1,
            heartbeat_ms: 50,
            joined: incarnation != 100 + node,
            formed: formed.then(|| Formed { cluster: ClusterId(5), members: (1..=3).map(member).collect() }),
            ..Hello::default()
        }
    }

    /// Of a cluster that has admitted these directories of a node, one after the other.
    fn book(node: u64, incarnations: &[u64]) -> AddressBook {
        let (mut core, mut replaces) = (Core::founded([vec![NodeId(1)]], 1), None);
        for incarnation in incarnations.iter().copied().map(Incarnation) {
            let statement = Statement { number: 1, address: address(node), zone: String::new() };
            let stated = Stated { node: NodeId(node), incarnation, joined: true, statement };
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
        let refused = |of: Result<Verdict, HelloRefused>| of.unwrap_err();
        let waits = hello(4, 44, false);
        assert_eq!(refused(judge(&own, &nobody, &waits)), HelloRefused::NotAdmitted { node: NodeId(4) });
        assert_eq!(judge(&own, &book(4, &[44]), &waits), Ok(Verdict::Forming));
        // It knows the cluster's id: somebody has admitted it.
        assert_eq!(judge(&own, &nobody, &hello(4, 44, true)), Ok(Verdict::Established));
        let replaced = refused(judge(&own, &book(4, &[44, 45]), &hello(4, 44, true)));
        assert_eq!(replaced, HelloRefused::Replaced { node: NodeId(4) });
        let emptied = Hello { joined: false, ..hello(3, 33, false) };
        assert_eq!(refused(judge(&own, &nobody, &emptied)), HelloRefused::Incarnation { node: NodeId(3) });
    }

    #[test]
    fn a_founder_that_was_replaced_is_refused_in_its_first_directory() {
        let (own, founder) = (hello(1, 101, true), hello(3, 103, true));
        assert_eq!(judge(&own, &book(4, &[44]), &founder), Ok(Verdict::Established));
        let with_another = book(3, &[33]);
        assert_eq!(judge(&own, &with_another, &founder), Err(HelloRefused::Replaced { node: NodeId(3) }));
        assert_eq!(judge(&own, &with_another, &hello(3, 33, true)), Ok(Verdict::Established));
    }

    #[test]
    fn a_node_that_joins_takes_no_part_in_a_formation() {
        let (founder, joins) = (hello(1, 101, false), hello(3, 33, false));
        let nobody = book(4, &[]);
        for (own, peer) in [(&founder, &joins), (&joins, &founder)] {
            assert_eq!(judge(own, &nobody, peer), Err(HelloRefused::NotAdmitted { node: NodeId(3) }));
        }
        assert_eq!(judge(&joins, &nobody, &hello(7, 77, true)), Ok(Verdict::Forming));
        assert_eq!(judge(&founder, &nobody, &hello(2, 102, true)), Ok(Verdict::Forming));
        let stranger = HelloRefused::Incarnation { node: NodeId(2) };
        assert_eq!(judge(&founder, &nobody, &hello(2, 22, true)), Err(stranger));
    }
}
