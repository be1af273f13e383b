//! The origins of partitions: their names and their initial replicas.
//!
//! A replica needs its origin at every start, and must start without the consistent core. The core itself has
//! its origin from the identity ([`InitialPlacement`]). For every other partition the shard
//! copies the origin from the catalog into its WAL, before the replica writes anything.

use crate::model::partition_name::PartitionName;
use crate::shard::lifecycle::recovery::InitialPlacement;
use std::collections::BTreeMap;
use tidelog_consensus::{Configuration, JoinedNode};
use tidelog_metadata::{PartitionMap, directory_tag};
use tidelog_protocol::frame::Reader;
use tidelog_types::limits::VOTERS_MAX;
use tidelog_types::{Incarnation, LogName, NodeId, PartitionId};

/// The bit for [`PartitionOrigin::fed`] in the first byte of the encoding.
const FED: u8 = 0x80;

/// The name and the initial replicas of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::shard) struct PartitionOrigin {
    pub(in crate::shard) log: LogName,
    pub(in crate::shard) number: u32,
    /// Whether the partition feeds a state machine. This part of an origin follows the catalog.
    pub(in crate::shard) fed: bool,
    /// The preferred leader is first. A data directory of the bootstrap has the incarnation 0.
    initial: Box<[(NodeId, Incarnation)]>,
}

/// The origins that a WAL holds.
pub(in crate::shard) type Origins = BTreeMap<PartitionId, PartitionOrigin>;

impl PartitionOrigin {
    /// The origin of the consistent core, or `None` for any other partition.
    pub(in crate::shard) fn of_core(
        placement: &InitialPlacement,
        id: PartitionId,
    ) -> Option<PartitionOrigin> {
        let initial = placement.replicas(id)?.iter().map(|node| (*node, Incarnation(0))).collect();
        Some(PartitionOrigin { log: LogName::default(), number: 0, fed: false, initial })
    }

    /// The origin of a partition in the catalog.
    pub(in crate::shard) fn listed(map: &PartitionMap, id: PartitionId) -> Option<PartitionOrigin> {
        let held = map.held(id)?;
        let log = map.log(held.log)?.name.as_str().parse().ok()?;
        PartitionOrigin {
            log,
            number: held.number,
            fed: held.machines.fed,
            initial: held.initial.iter().copied().collect(),
        }
        .checked()
    }

    fn checked(self) -> Option<PartitionOrigin> {
        let mut nodes: Vec<NodeId> = self.nodes().collect();
        nodes.sort_unstable();
        ((1..=VOTERS_MAX).contains(&nodes.len()) && nodes.is_sorted_by(|a, b| a < b)).then_some(self)
    }

    /// Whether this data directory has an initial replica.
    pub(in crate::shard) fn begins_on(&self, own: (NodeId, Incarnation)) -> bool {
        self.initial.contains(&own)
    }

    /// The nodes of the initial replicas, the preferred leader first.
    pub(in crate::shard) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.initial.iter().map(|(node, _)| *node)
    }

    /// The initial replicas, as clients may see them.
    pub(in crate::shard) fn tagged(&self) -> Vec<(NodeId, u32)> {
        let tag = |directory: Incarnation| directory_tag(Some(directory).filter(|it| *it != Incarnation(0)));
        self.initial.iter().map(|&(node, directory)| (node, tag(directory))).collect()
    }

    /// Whether the node is to be the first leader.
    pub(in crate::shard) fn prefers(&self, node: NodeId) -> bool {
        self.nodes().next() == Some(node)
    }

    pub(in crate::shard) fn name(&self, id: PartitionId) -> PartitionName {
        PartitionName { id, log: self.log.clone(), number: self.number }
    }

    /// The configuration that is in force before the first configuration entry.
    pub(in crate::shard) fn configuration(&self) -> Configuration {
        let joined = self.initial.iter().filter(|(_, directory)| *directory != Incarnation(0));
        Configuration::initial(
            self.nodes().collect(),
            joined.map(|&(node, incarnation)| JoinedNode { node, incarnation }).collect(),
        )
    }

    pub(in crate::shard) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Appends the encoding (`docs/formats/identity.md`), which never begins with 0.
    fn encode(&self, out: &mut Vec<u8>) {
        const _: () = assert!(LogName::BYTES_MAX <= u8::MAX as usize);
        const _: () = assert!(VOTERS_MAX < FED as usize);
        out.extend([
            self.initial.len() as u8 | if self.fed { FED } else { 0 },
            self.log.as_str().len() as u8,
        ]);
        out.extend(self.number.to_le_bytes());
        for (node, directory) in &self.initial {
            out.extend(node.get().to_le_bytes());
            out.extend(directory.get().to_le_bytes());
        }
        out.extend(self.log.as_str().as_bytes());
    }

    /// Decodes an origin from untrusted bytes, and returns the bytes after it.
    pub(in crate::shard) fn decode(bytes: &[u8]) -> Option<(PartitionOrigin, &[u8])> {
        let (&[count, name_bytes], rest) = bytes.split_first_chunk()?;
        let (count, fed) = (count & !FED, count & FED != 0);
        let (own, rest) = rest.split_at_checked(4 + 16 * usize::from(count) + usize::from(name_bytes))?;
        let mut r = Reader::new(own);
        let number = r.u32().ok()?;
        let initial = (0..count).map(|_| Some((NodeId(r.u64().ok()?), Incarnation(r.u64().ok()?))));
        let initial = initial.collect::<Option<_>>()?;
        let log = r.text(name_bytes.into(), "name of a log").ok()?.parse().ok()?;
        Some((PartitionOrigin { log, number, fed, initial }.checked()?, rest))
    }

    /// Begins a partition's state in a checkpoint: with its origin, or with 0 if the WAL holds none.
    pub(in crate::shard) fn save(origin: Option<&PartitionOrigin>, out: &mut Vec<u8>) {
        match origin {
            Some(origin) => origin.encode(out),
            None => out.push(0),
        }
    }

    /// Splits a partition's state in a checkpoint into the origin and the state of the replica.
    pub(in crate::shard) fn load(state: &[u8]) -> Option<(Option<PartitionOrigin>, &[u8])> {
        match state {
            [0, rest @ ..] => Some((None, rest)),
            _ => PartitionOrigin::decode(state).map(|(origin, rest)| (Some(origin), rest)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_names_directories_and_survives_a_checkpoint() {
        let initial = [(NodeId(4), Incarnation(44)), (NodeId(2), Incarnation(0))].into();
        let origin = PartitionOrigin { log: "orders".parse().unwrap(), number: 7, fed: true, initial };
        assert!(origin.begins_on((NodeId(4), Incarnation(44))) && origin.prefers(NodeId(4)));
        assert!(!origin.begins_on((NodeId(2), Incarnation(22))), "a directory that replaced the named one");
        assert_eq!(origin.configuration().voters(), [NodeId(2), NodeId(4)]);

        let mut state = Vec::new();
        PartitionOrigin::save(Some(&origin), &mut state);
        assert!((0..state.len()).all(|len| PartitionOrigin::load(&state[..len]).is_none()));
        state.push(9);
        assert_eq!(PartitionOrigin::load(&state), Some((Some(origin), &[9][..])));
        state[6] = 2;
        assert_eq!(PartitionOrigin::load(&state), None, "one node twice");
    }
}
