//! Drives the simulated cluster: advances time and delivers packets.

use super::{Packet, World, millis};
use core::time::Duration;

impl World {
    /// Removes and returns the packets in flight from `from` to `to`: all of them, or only the `nth` (from 0).
    pub fn take_packets(&mut self, from: u64, to: u64, nth: Option<usize>) -> Vec<Packet> {
        let mut packets_seen = 0;
        self.wire
            .extract_if(.., |packet| {
                let on_link = packet.from == from && packet.to == to;
                packets_seen += usize::from(on_link);
                on_link && nth.is_none_or(|n| n + 1 == packets_seen)
            })
            .collect()
    }

    /// Delivers all packets between `nodes` and makes all their writes durable, until nothing is left to do.
    pub fn settle(&mut self, nodes: &[u64]) {
        for _ in 0..10_000 {
            let mut made_progress = false;
            for id in nodes {
                made_progress |= self.is_up(*id) && self.make_durable(*id, usize::MAX);
            }
            let is_among_nodes = |packet: &Packet| nodes.contains(&packet.from) && nodes.contains(&packet.to);
            let packets: Vec<Packet> = self.wire.extract_if(.., |packet| is_among_nodes(packet)).collect();
            made_progress |= !packets.is_empty();
            for packet in packets {
                self.deliver(packet);
            }
            if !made_progress {
                return;
            }
        }
        panic!("{}: the cluster does not become idle", self.event);
    }

    /// Advances time in steps of 1 ms, with a perfect network and perfect disks among `nodes`. Packets to or from other
    /// nodes are lost. Every 5 ms, each node requests the repairs that it needs from one peer, taking the peers in
    /// turn.
    pub fn run(&mut self, nodes: &[u64], duration: Duration) {
        for elapsed_ms in 0..millis(duration).max(1) {
            self.advance_time(Duration::from_millis(1));
            for id in nodes {
                let others: Vec<u64> = nodes.iter().copied().filter(|n| n != id).collect();
                if self.is_up(*id) && !others.is_empty() && elapsed_ms % 5 == 0 {
                    let peer_slot = usize::try_from(elapsed_ms / 5).unwrap() % others.len();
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
            self.wire.retain(|packet| nodes.contains(&packet.from) && nodes.contains(&packet.to));
        }
    }
}
