//! The *origin* of a partition is its creation metadata: its name and its initial replicas.
//!
//! A replica needs its origin at every start, and must be able to start without the consistent core. The core itself
//! gets its origin from the identity file ([`InitialPlacement`]). For every other partition, the shard copies the
//! origin from the catalog into its WAL before the replica writes anything.

use crate::model::bootstrap::BootstrapRecord;
use crate::model::partition_name::PartitionName;
use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, JoinedNode};
use tidelog_metadata::{PartitionMap, directory_tag, initial_voters};
use tidelog_protocol::frame::Reader;
use tidelog_types::limits::VOTERS_MAX;
use tidelog_types::{Incarnation, LogName, NodeId, PartitionId};

/// The bit for [`PartitionOrigin::has_state_machine`] in the first byte of the encoding.
const STATE_MACHINE_FLAG: u8 = 0x80;

/// The initial replicas of the consistent core. Every node computes the same placement from the list of initial
/// members.
#[derive(Debug)]
pub(crate) struct InitialPlacement {
    initial_members: Vec<NodeId>,
    core_voters: Vec<NodeId>,
}

impl InitialPlacement {
    pub(crate) fn new(bootstrapped: &BootstrapRecord) -> InitialPlacement {
        let initial_members: Vec<NodeId> = bootstrapped.members.iter().map(|member| member.node).collect();
        InitialPlacement { core_voters: initial_voters(&initial_members), initial_members }
    }

    /// The initial members of the cluster.
    pub(crate) fn initial_members(&self) -> &[NodeId] {
        &self.initial_members
    }

    /// Returns the initial voters of the consistent core, or `None` for any other partition.
    pub(crate) fn replicas(&self, partition: PartitionId) -> Option<&[NodeId]> {
        (partition == PartitionId::CORE).then_some(&self.core_voters)
    }
}

/// The name and the initial replicas of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::shard) struct PartitionOrigin {
    pub(in crate::shard) log: LogName,
    /// The partition's number within its log.
    pub(in crate::shard) number: u32,
    /// Whether the partition has a state machine. Unlike the other fields, this is updated when the catalog changes.
    pub(in crate::shard) has_state_machine: bool,
    /// The node and data directory incarnation of each initial replica, with the preferred leader first. A data
    /// directory that took part in the bootstrap has incarnation 0.
    initial_replicas: Box<[(NodeId, Incarnation)]>,
}

/// The origins that a WAL holds.
pub(in crate::shard) type Origins = BTreeMap<PartitionId, PartitionOrigin>;

impl PartitionOrigin {
    /// The origin of the consistent core, or `None` for any other partition.
    pub(in crate::shard) fn for_core(
        placement: &InitialPlacement,
        id: PartitionId,
    ) -> Option<PartitionOrigin> {
        let initial_replicas = placement.replicas(id)?.iter().map(|node| (*node, Incarnation(0))).collect();
        Some(PartitionOrigin {
            log: LogName::default(),
            number: 0,
            has_state_machine: false,
            initial_replicas,
        })
    }

    /// The origin of a partition as the catalog lists it.
    pub(in crate::shard) fn from_catalog(map: &PartitionMap, id: PartitionId) -> Option<PartitionOrigin> {
        let entry = map.entry(id)?;
        let log = map.log(entry.log)?.name.as_str().parse().ok()?;
        PartitionOrigin {
            log,
            number: entry.number,
            has_state_machine: entry.state_machines.has_state_machine,
            initial_replicas: entry.initial_replicas.iter().copied().collect(),
        }
        .validated()
    }

    /// Returns the origin if it has between one and `VOTERS_MAX` initial replicas, all on different nodes.
    fn validated(self) -> Option<PartitionOrigin> {
        let mut nodes: Vec<NodeId> = self.nodes().collect();
        nodes.sort_unstable();
        ((1..=VOTERS_MAX).contains(&nodes.len()) && nodes.is_sorted_by(|a, b| a < b)).then_some(self)
    }

    /// Whether this node's data directory has an initial replica.
    pub(in crate::shard) fn starts_on(&self, local_node: (NodeId, Incarnation)) -> bool {
        self.initial_replicas.contains(&local_node)
    }

    /// The nodes of the initial replicas, the preferred leader first.
    pub(in crate::shard) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.initial_replicas.iter().map(|(node, _)| *node)
    }

    /// The initial replicas as they are shown to clients: each node with the tag of its data directory.
    pub(in crate::shard) fn tagged_replicas(&self) -> Vec<(NodeId, u32)> {
        let tag = |incarnation: Incarnation| {
            directory_tag(Some(incarnation).filter(|incarnation| *incarnation != Incarnation(0)))
        };
        self.initial_replicas.iter().map(|&(node, incarnation)| (node, tag(incarnation))).collect()
    }

    /// Whether `node` is the preferred first leader.
    pub(in crate::shard) fn is_preferred_leader(&self, node: NodeId) -> bool {
        self.nodes().next() == Some(node)
    }

    pub(in crate::shard) fn name(&self, id: PartitionId) -> PartitionName {
        PartitionName { id, log: self.log.clone(), number: self.number }
    }

    /// The configuration that is in force before the first configuration entry.
    pub(in crate::shard) fn configuration(&self) -> Configuration {
        let joined_replicas =
            self.initial_replicas.iter().filter(|(_, incarnation)| *incarnation != Incarnation(0));
        Configuration::initial(
            self.nodes().collect(),
            joined_replicas.map(|&(node, incarnation)| JoinedNode { node, incarnation }).collect(),
        )
    }

    pub(in crate::shard) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Appends the encoding (`docs/internals/formats/identity.md`), which never begins with 0, because an origin has at
    /// least one replica. [`Self::save`] relies on this.
    fn encode(&self, out: &mut Vec<u8>) {
        const _: () = assert!(LogName::BYTES_MAX <= u8::MAX as usize);
        const _: () = assert!(VOTERS_MAX < STATE_MACHINE_FLAG as usize);
        out.extend([
            self.initial_replicas.len() as u8 | if self.has_state_machine { STATE_MACHINE_FLAG } else { 0 },
            self.log.as_str().len() as u8,
        ]);
        out.extend(self.number.to_le_bytes());
        for (node, incarnation) in &self.initial_replicas {
            out.extend(node.get().to_le_bytes());
            out.extend(incarnation.get().to_le_bytes());
        }
        out.extend(self.log.as_str().as_bytes());
    }

    /// Decodes an origin from untrusted bytes, and returns the bytes after it.
    pub(in crate::shard) fn decode(bytes: &[u8]) -> Option<(PartitionOrigin, &[u8])> {
        let (&[replica_count, name_bytes], remaining_bytes) = bytes.split_first_chunk()?;
        let (replica_count, has_state_machine) =
            (replica_count & !STATE_MACHINE_FLAG, replica_count & STATE_MACHINE_FLAG != 0);
        // The partition number takes 4 bytes, and each replica takes 8 bytes for its node and 8 for its incarnation.
        let (encoded, remaining_bytes) = remaining_bytes
            .split_at_checked(4 + 16 * usize::from(replica_count) + usize::from(name_bytes))?;
        let mut reader = Reader::new(encoded);
        let number = reader.u32().ok()?;
        let initial_replicas =
            (0..replica_count).map(|_| Some((NodeId(reader.u64().ok()?), Incarnation(reader.u64().ok()?))));
        let initial_replicas = initial_replicas.collect::<Option<_>>()?;
        let log = reader.text(name_bytes.into(), "log name").ok()?.parse().ok()?;
        Some((
            PartitionOrigin { log, number, has_state_machine, initial_replicas }.validated()?,
            remaining_bytes,
        ))
    }

    /// Writes the prefix of a partition's state in a checkpoint: its origin, or a zero byte if the WAL holds none.
    pub(in crate::shard) fn save(origin: Option<&PartitionOrigin>, out: &mut Vec<u8>) {
        match origin {
            Some(origin) => origin.encode(out),
            None => out.push(0),
        }
    }

    /// Splits a partition's state in a checkpoint into the origin and the state of the replica.
    pub(in crate::shard) fn load(state: &[u8]) -> Option<(Option<PartitionOrigin>, &[u8])> {
        match state {
            [0, remaining_bytes @ ..] => Some((None, remaining_bytes)),
            _ => PartitionOrigin::decode(state)
                .map(|(origin, remaining_bytes)| (Some(origin), remaining_bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_matches_incarnations_and_round_trips_through_checkpoint() {
        let initial_replicas = [(NodeId(4), Incarnation(44)), (NodeId(2), Incarnation(0))].into();
        let origin = PartitionOrigin {
            log: "orders".parse().unwrap(),
            number: 7,
            has_state_machine: true,
            initial_replicas,
        };
        assert!(origin.starts_on((NodeId(4), Incarnation(44))) && origin.is_preferred_leader(NodeId(4)));
        assert!(
            !origin.starts_on((NodeId(2), Incarnation(22))),
            "a replacement data directory has no initial replica"
        );
        assert_eq!(origin.configuration().voters(), [NodeId(2), NodeId(4)]);

        let mut state = Vec::new();
        PartitionOrigin::save(Some(&origin), &mut state);
        assert!((0..state.len()).all(|len| PartitionOrigin::load(&state[..len]).is_none()));
        state.push(9); // stands for the replica's state, which follows the origin
        assert_eq!(PartitionOrigin::load(&state), Some((Some(origin), &[9][..])));
        state[6] = 2; // changes the first replica's node from 4 to 2
        assert_eq!(PartitionOrigin::load(&state), None, "a duplicate node is invalid");
    }
}
