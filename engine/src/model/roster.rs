//! The roster: the data directories that may speak as nodes over TLS.
//!
//! A certificate proves only that its holder was meant to be a node once. The roster says whether it is one now. It
//! follows from the register of the consistent core. A node needs it before it has the core's newest state, so it stores
//! the roster, and takes a newer one from the hello of a node that is on its own.

use super::address_book::KNOWN_MAX;
use super::bootstrap::Bootstrapped;
use std::collections::BTreeMap;
use tidelog_metadata::Map;
use tidelog_protocol::frame::{Reader, WireError};
use tidelog_types::{DirectoryKey, Incarnation, NodeId};

/// The members of the cluster, as of one version of the partition map. It is empty while they are not known.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Roster {
    /// The version of the map.
    pub version: u64,
    /// The version that has changed the rights of clients last. An older map must not judge requests.
    pub access_version: u64,
    /// The data directory of each member. Its key is `None` until the core has recorded one.
    pub members: BTreeMap<NodeId, (Incarnation, Option<DirectoryKey>)>,
}

impl Roster {
    pub(crate) fn of(map: &Map, cluster: &Bootstrapped) -> Roster {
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

    /// Appends the encoding (`docs/formats/identity.md`).
    pub fn put(&self, out: &mut Vec<u8>) {
        let members = self.members.iter().take(KNOWN_MAX);
        out.extend(
            [self.version, self.access_version, members.len() as u64].map(u64::to_le_bytes).as_flattened(),
        );
        for (node, (incarnation, key)) in members {
            out.extend([node.get(), incarnation.get()].map(u64::to_le_bytes).as_flattened());
            put_key(out, *key);
        }
    }

    /// Reads a roster back.
    ///
    /// # Errors
    /// If the bytes are not a roster.
    pub fn read(r: &mut Reader<'_>) -> Result<Roster, WireError> {
        let (version, access_version, count) = (r.u64()?, r.u64()?, r.u64()?);
        if count > KNOWN_MAX as u64 {
            return Err(WireError::Field("number of nodes on the roster"));
        }
        let members = (0..count).map(|_| Ok((NodeId(r.u64()?), (Incarnation(r.u64()?), read_key(r)?))));
        Ok(Roster { version, access_version, members: members.collect::<Result<_, WireError>>()? })
    }
}

pub(super) fn put_key(out: &mut Vec<u8>, key: Option<DirectoryKey>) {
    out.push(key.is_some().into());
    out.extend(key.iter().flat_map(|key| key.0));
}

pub(super) fn read_key(r: &mut Reader<'_>) -> Result<Option<DirectoryKey>, WireError> {
    let mut key = [0; 32];
    match r.u8()? {
        0 => Ok(None),
        1 => key
            .iter_mut()
            .try_for_each(|byte| r.u8().map(|read| *byte = read))
            .map(|()| Some(DirectoryKey(key))),
        _ => Err(WireError::Field("key of a data directory")),
    }
}
