//! Drives the simulated cluster: advances time and delivers packets.

use super::{Packet, World, millis};
use core::time::Duration;

impl World {
    /// Removes and returns the packets in flight from `from` to `to`: all of them, or only the `nth`.
    pub fn take_packets(&mut self, from: u64, to: u64, nth: Option<usize>) -> Vec<Packet> {
        let mut count = 0;
        self.wire
            .extract_if(.., |packet| {
                let on_link = packet.from == from && packet.to == to;
                count += usize::from(on_link);
                on_link && nth.is_none_or(|n| n + 1 == count)
            })
            .collect()
    }

    /// Delivers all packets between `nodes` and makes all their steps durable, until nothing is left to do.
    pub fn settle(&mut self, nodes: &[u64]) {
        for _ in 0..10_000 {
            let mut busy = false;
            for id in nodes {
                busy |= self.is_up(*id) && self.make_durable(*id, usize::MAX);
            }
            let among = |p: &Packet| nodes.contains(&p.from) && nodes.contains(&p.to);
            let packets: Vec<Packet> = self.wire.extract_if(.., |p| among(p)).collect();
            busy |= !packets.is_empty();
            for packet in packets {
                self.deliver(packet);
            }
            if !busy {
                return;
            }
        }
        panic!("{}: the cluster does not become idle", self.event);
    }

    /// Advances time in small steps, with a perfect network and perfect disks among `nodes`.
    pub fn run(&mut self, nodes: &[u64], d: Duration) {
        for round in 0..millis(d).max(1) {
            self.advance_time(Duration::from_millis(1));
            for id in nodes {
                let others: Vec<u64> = nodes.iter().copied().filter(|n| n != id).collect();
                if self.is_up(*id) && !others.is_empty() && round % 5 == 0 {
                    let peer_slot = usize::try_from(round / 5).unwrap() % others.len();
                    self.fetch(*id, others[peer_slot]);
                    self.fetch_snapshot_point(*id, others[peer_slot]);
                }
            }
            for id in nodes {
                if self.is_up(*id)
                    && self.replica(*id).deadline_before(tidelog_types::Monotonic(u64::MAX)) <= self.now
                {
                    self.tick(*id);
                }
            }
            self.settle(nodes);
            self.wire.retain(|p| nodes.contains(&p.from) && nodes.contains(&p.to));
        }
    }
}
