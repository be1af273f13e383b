//! The peer allowlist: the data directories that may connect as nodes over TLS.
//!
//! A certificate proves only that its holder was once meant to be a node. The allowlist says whether the holder is a
//! member now. It is derived from the node registry of the consistent core. A node needs the allowlist before it has
//! the core's latest state, so it persists the list, and accepts a newer list from the hello of any node that is on its
//! current list.

use std::collections::BTreeMap;
use tidelog_metadata::PartitionMap;
use tidelog_types::{DirectoryKey, Incarnation, NodeId};

/// The maximum number of nodes in the allowlist, in the address book, and in the list that a hello carries.
pub const KNOWN_NODES_MAX: usize = 160;

type Members = BTreeMap<NodeId, (Incarnation, Option<DirectoryKey>)>;

/// The members of the cluster, as of one version of the partition map. It is empty while they are not known.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct PeerAllowlist {
    /// The version of the map.
    pub version: u64,
    /// The map version that last changed the permissions of clients. An older map must not be used to authorize
    /// requests.
    pub access_version: u64,
    /// The data directory of each member: its incarnation, and the key with which it authenticates over TLS. The key is
    /// `None` until the core has recorded one, and until then any key is accepted.
    #[serde(serialize_with = "first_members")]
    pub members: Members,
}

impl PeerAllowlist {
    pub(crate) fn from_map(
        map: &PartitionMap,
        initial_members: impl Iterator<Item = (NodeId, Incarnation)>,
    ) -> PeerAllowlist {
        let initial = initial_members.map(|(node, incarnation)| (node, (incarnation, None)));
        let registered = map.registry().iter().map(|(node, entry)| (node, (entry.incarnation, entry.key)));
        let members = initial.chain(registered).filter(|(node, _)| !map.has_left(*node)).collect();
        PeerAllowlist { version: map.version(), access_version: map.access().version(), members }
    }

    /// Whether this allowlist is newer than `current` and has different content.
    pub fn replaces(&self, current: &PeerAllowlist) -> bool {
        (self.version > current.version || current.members.is_empty())
            && !self.members.is_empty()
            && (&self.members, self.access_version) != (&current.members, current.access_version)
    }

    /// Returns the data directory of a member that has proved possession of `key`, or `None` if the node is not a
    /// member with that key.
    pub fn directory(&self, node: NodeId, key: Option<DirectoryKey>) -> Option<Incarnation> {
        self.members
            .get(&node)
            .filter(|(_, bound_key)| bound_key.is_none() || *bound_key == key)
            .map(|(incarnation, _)| *incarnation)
    }

    /// Whether a decoded allowlist is within its size limit.
    pub fn is_valid(&self) -> bool {
        self.members.len() <= KNOWN_NODES_MAX
    }
}

/// Encodes no more members than a reader accepts.
fn first_members<S: serde::Serializer>(members: &Members, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(members.iter().take(KNOWN_NODES_MAX))
}
