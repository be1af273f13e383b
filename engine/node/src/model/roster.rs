//! The roster: the data directories that may speak as nodes over TLS.
//!
//! A certificate proves only that its holder was meant to be a node once. The roster says whether it is one now. It
//! follows from the register of the consistent core. A node needs it before it has the core's newest state, so it stores
//! the roster, and takes a newer one from the hello of a node that is on its own.

use super::address_book::KNOWN_MAX;
use super::bootstrap::BootstrapRecord;
use std::collections::BTreeMap;
use tidelog_metadata::PartitionMap;
use tidelog_types::{DirectoryKey, Incarnation, NodeId};

type Members = BTreeMap<NodeId, (Incarnation, Option<DirectoryKey>)>;

/// The members of the cluster, as of one version of the partition map. It is empty while they are not known.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Roster {
    /// The version of the map.
    pub version: u64,
    /// The version that has changed the rights of clients last. An older map must not judge requests.
    pub access_version: u64,
    /// The data directory of each member. Its key is `None` until the core has recorded one.
    #[serde(serialize_with = "first_members")]
    pub members: Members,
}

impl Roster {
    pub(crate) fn of(map: &PartitionMap, cluster: &BootstrapRecord) -> Roster {
        let initial = cluster.members.iter().map(|member| (member.node, (member.incarnation, None)));
        let registered = map.register().iter().map(|(node, it)| (node, (it.incarnation, it.key)));
        let members = initial.chain(registered).filter(|(node, _)| !map.is_gone(*node)).collect();
        Roster { version: map.version(), access_version: map.access().version(), members }
    }

    /// Whether this roster is newer than `held`, and says something else.
    pub fn replaces(&self, held: &Roster) -> bool {
        (self.version > held.version || held.members.is_empty())
            && !self.members.is_empty()
            && (&self.members, self.access_version) != (&held.members, held.access_version)
    }

    /// Returns the data directory of a member that has proven `key`, or `None` if this is no member.
    pub fn directory(&self, node: NodeId, key: Option<DirectoryKey>) -> Option<Incarnation> {
        self.members.get(&node).filter(|(_, bound)| bound.is_none() || *bound == key).map(|(it, _)| *it)
    }

    /// Whether a decoded roster is within its bound.
    pub fn is_valid(&self) -> bool {
        self.members.len() <= KNOWN_MAX
    }
}

/// Encodes no more members than a reader accepts.
fn first_members<S: serde::Serializer>(members: &Members, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(members.iter().take(KNOWN_MAX))
}
