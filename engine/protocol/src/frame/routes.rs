//! The bytes of [`Routes`] in an answer.

use super::{Reader, WireError};
use crate::{Host, Routes, Way};
use std::net::{IpAddr, Ipv6Addr};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{NodeId, PartitionId};

/// The bit of a way that says that the node leads.
const LEADS: u8 = 0x80;
const WRONG: WireError = WireError::Field("routes");

const _: () = assert!(Routes::HOSTS_MAX < LEADS as usize, "a way names any host");
const _: () = assert!(
    Routes::HOSTS_MAX * (8 + 16 + 1 + 2 * Host::PORTS_MAX) + Routes::WAYS_MAX < RESULT_BYTES_MAX,
    "routes fit a small answer"
);

/// The extra part of the answer.
pub(super) fn encode(Routes { hosts, ways, .. }: &Routes) -> Vec<u8> {
    assert!(hosts.len() <= Routes::HOSTS_MAX && ways.len() <= Routes::WAYS_MAX, "routes are bounded");
    let mut out = vec![hosts.len() as u8];
    for Host { node, ip, ports } in hosts {
        assert!((1..=Host::PORTS_MAX).contains(&ports.len()), "a node has a port for each shard");
        let ip = match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => *ip,
        };
        out.extend(node.get().to_le_bytes());
        out.extend(ip.octets());
        out.push(ports.len() as u8);
        out.extend(ports.iter().flat_map(|port| port.to_le_bytes()));
    }
    out.extend(ways.iter().map(|way| match way {
        Way::Unknown => 0,
        Way::Replica(host) => host + 1,
        Way::Leader(host) => (host + 1) | LEADS,
    }));
    out
}

pub(super) fn decode(map_version: u64, first: PartitionId, extra: &[u8]) -> Result<Routes, WireError> {
    let mut r = Reader::new(extra);
    let count = r.u8()?;
    let mut hosts = Vec::new();
    for _ in 0..count {
        let (node, ip) = (NodeId(r.u64()?), Ipv6Addr::from(r.chunk::<16>()?).to_canonical());
        let ports: Vec<u16> =
            (0..r.u8()?).map(|_| r.chunk().map(u16::from_le_bytes)).collect::<Result<_, _>>()?;
        if !(1..=Host::PORTS_MAX).contains(&ports.len()) {
            return Err(WRONG);
        }
        hosts.push(Host { node, ip, ports });
    }
    let mut ways = Vec::new();
    while let Ok(byte) = r.u8() {
        ways.push(match (byte & !LEADS).checked_sub(1).filter(|host| *host < count) {
            Some(host) if byte & LEADS == 0 => Way::Replica(host),
            Some(host) => Way::Leader(host),
            None if byte == 0 => Way::Unknown,
            None => return Err(WRONG),
        });
    }
    let is_bounded = hosts.len() <= Routes::HOSTS_MAX && ways.len() <= Routes::WAYS_MAX;
    is_bounded.then_some(Routes { map_version, hosts, first, ways }).ok_or(WRONG)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn example() -> Routes {
        let hosts = vec![
            Host { node: NodeId(1), ip: [127, 0, 0, 1].into(), ports: vec![0x1234] },
            Host { node: NodeId(9), ip: Ipv6Addr::LOCALHOST.into(), ports: vec![1, 2] },
        ];
        let ways = vec![Way::Leader(1), Way::Unknown, Way::Replica(0)];
        Routes { map_version: 5, hosts, first: PartitionId(u64::MAX), ways }
    }

    #[test]
    fn the_bytes_are_those_of_the_format() {
        let bytes = encode(&example());
        assert_eq!(bytes[..9], [2, 1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[19..28], [255, 255, 127, 0, 0, 1, 1, 0x34, 0x12]);
        assert_eq!(bytes[52..], [2, 1, 0, 2, 0, 0x82, 0, 1]);
        assert_eq!(decode(5, PartitionId(u64::MAX), &bytes), Ok(example()));
    }

    proptest! {
        #[test]
        fn changed_bytes_are_refused_or_mean_what_they_say(at in 0..60usize, byte: u8, len in 50..=60usize) {
            let mut bytes = encode(&example());
            bytes[at] = byte;
            if let Ok(routes) = decode(5, PartitionId(u64::MAX), &bytes[..len]) {
                prop_assert!(routes.known().count() <= 1);
                prop_assert_eq!(encode(&routes), &bytes[..len]);
            }
        }
    }
}
