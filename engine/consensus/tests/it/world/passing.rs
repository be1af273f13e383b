//! The passing of time, and the delivery of packets.

use super::{Packet, World, millis};
use core::time::Duration;

impl World {
    /// Takes packets of `from -> to` off the wire; all, or only the `nth`.
    pub fn take(&mut self, from: u64, to: u64, nth: Option<usize>) -> Vec<Packet> {
        let mut at = 0;
        self.wire
            .extract_if(.., |packet| {
                let on_link = packet.from == from && packet.to == to;
                at += usize::from(on_link);
                on_link && nth.is_none_or(|n| n + 1 == at)
            })
            .collect()
    }

    /// Delivers everything between `nodes` and makes all their steps durable, until nothing is left to do.
    pub fn settle(&mut self, nodes: &[u64]) {
        for _ in 0..10_000 {
            let mut busy = false;
            for id in nodes {
                busy |= self.is_up(*id) && self.durable(*id, usize::MAX);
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
        panic!("{}: the world does not settle", self.event);
    }

    /// Time passes in small steps with a perfect network and perfect disks among `nodes`.
    pub fn run(&mut self, nodes: &[u64], d: Duration) {
        for round in 0..millis(d).max(1) {
            self.wait(Duration::from_millis(1));
            for id in nodes {
                let others: Vec<u64> = nodes.iter().copied().filter(|n| n != id).collect();
                if self.is_up(*id) && !others.is_empty() && round % 5 == 0 {
                    let at = usize::try_from(round / 5).unwrap() % others.len();
                    self.fetch(*id, others[at]);
                    self.fetch_base(*id, others[at]);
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
