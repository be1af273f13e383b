//! The wire encoding of [`Routes`] (a cluster's nodes, and the node to contact for each partition) in a response.
//!
//! The encoding is the number of hosts, then each host's node ID, address and further ports, and then one byte for each
//! partition. That byte is 0 if no route is known. Otherwise it is the host's index plus 1, with `LEADER_BIT` set if
//! the host is the leader.

use super::WireError;
use super::reader::{Reader, put_address};
use crate::{Host, PartitionRoute, Routes};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{NodeId, PartitionId};

/// The bit in an encoded route that marks the node as the leader.
const LEADER_BIT: u8 = 0x80;
const INVALID: WireError = WireError::Field("routes");

const _: () = assert!(Routes::HOSTS_MAX < LEADER_BIT as usize, "a route byte can address every host");
const _: () = assert!(
    Routes::HOST_BYTES_MAX + Routes::PARTITIONS_MAX < RESULT_BYTES_MAX,
    "routes fit in a small response"
);

fn within_limits(hosts: &[Host], partitions: &[PartitionRoute]) -> bool {
    hosts.len() <= Routes::HOSTS_MAX
        && hosts.iter().all(|host| host.ports.len() <= Host::PORTS_MAX)
        && hosts.iter().map(Host::bytes).sum::<usize>() <= Routes::HOST_BYTES_MAX
        && partitions.len() <= Routes::PARTITIONS_MAX
}

/// Returns the variable-length (`extra`) part of the response.
pub(super) fn encode(Routes { hosts, partitions, .. }: &Routes) -> Vec<u8> {
    assert!(within_limits(hosts, partitions), "the routes exceed the size limits of a response");
    let mut out = vec![hosts.len() as u8];
    for Host { node, address, ports } in hosts {
        out.extend(node.get().to_le_bytes());
        put_address(&mut out, address);
        out.push(ports.len() as u8);
        out.extend(ports.iter().flat_map(|port| port.to_le_bytes()));
    }
    out.extend(partitions.iter().map(|route| match route {
        PartitionRoute::Unknown => 0,
        PartitionRoute::Replica(host) => host + 1,
        PartitionRoute::Leader(host) => (host + 1) | LEADER_BIT,
    }));
    out
}

/// Decodes the `extra` part of the response. `map_version` (the version of the cluster's partition map) and the first
/// partition come from the response's fixed-size head.
pub(super) fn decode(
    map_version: u64,
    first_partition: PartitionId,
    extra: &[u8],
) -> Result<Routes, WireError> {
    let mut reader = Reader::new(extra);
    let host_count = reader.u8()?;
    let mut hosts = Vec::new();
    for _ in 0..host_count {
        let node = NodeId(reader.u64()?);
        let address = reader.address()?;
        let ports: Vec<u16> =
            (0..reader.u8()?).map(|_| reader.chunk().map(u16::from_le_bytes)).collect::<Result<_, _>>()?;
        hosts.push(Host { node, address, ports });
    }
    let mut partitions = Vec::new();
    while let Ok(byte) = reader.u8() {
        partitions.push(match (byte & !LEADER_BIT).checked_sub(1).filter(|host| *host < host_count) {
            Some(host) if byte & LEADER_BIT == 0 => PartitionRoute::Replica(host),
            Some(host) => PartitionRoute::Leader(host),
            None if byte == 0 => PartitionRoute::Unknown,
            None => return Err(INVALID),
        });
    }
    within_limits(&hosts, &partitions)
        .then_some(Routes { map_version, hosts, first: first_partition, partitions })
        .ok_or(INVALID)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn example() -> Routes {
        let hosts = vec![
            Host { node: NodeId(1), address: "127.0.0.1:7101".parse().unwrap(), ports: vec![] },
            Host { node: NodeId(9), address: "db9:7101".parse().unwrap(), ports: vec![0x1234, 2] },
        ];
        let partitions = vec![PartitionRoute::Leader(1), PartitionRoute::Unknown, PartitionRoute::Replica(0)];
        Routes { map_version: 5, hosts, first: PartitionId(u64::MAX), partitions }
    }

    #[test]
    fn encoding_matches_wire_format() {
        let bytes = encode(&example());
        // Two hosts, the first of which is node 1.
        assert_eq!(bytes[..9], [2, 1, 0, 0, 0, 0, 0, 0, 0]);
        // Its address of 14 bytes, and no further ports.
        assert_eq!(bytes[9..26], *b"\x0e\x00127.0.0.1:7101\0");
        // The second host's two further ports, and then the three routes.
        assert_eq!(bytes[44..], [2, 0x34, 0x12, 2, 0, 0x82, 0, 1]);
        assert_eq!(decode(5, PartitionId(u64::MAX), &bytes), Ok(example()));
    }

    proptest! {
        // The encoded example has 52 bytes. Change one of them, and cut off up to ten at the end.
        #[test]
        fn mutated_bytes_are_rejected_or_round_trip(position in 0..52usize, byte: u8, len in 42..=52usize) {
            let mut bytes = encode(&example());
            bytes[position] = byte;
            if let Ok(routes) = decode(5, PartitionId(u64::MAX), &bytes[..len]) {
                // The first partition has the highest possible ID, so the routes after it must be ignored.
                prop_assert!(routes.known().count() <= 1);
                prop_assert_eq!(encode(&routes), &bytes[..len]);
            }
        }
    }
}
