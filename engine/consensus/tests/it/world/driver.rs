//! Drives the simulated cluster: advances time and delivers packets.

use super::{Packet, World};
use core::time::Duration;
use tidelog_types::Monotonic;

const MILLISECOND: Duration = Duration::from_millis(1);
/// The interval at which a node that needs a snapshot requests one.
const TRANSFER_STEP_INTERVAL: Duration = Duration::from_millis(30);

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

    /// Delivers the packets that are now in flight between `nodes`. Returns false if there are none.
    pub fn exchange(&mut self, nodes: &[u64]) -> bool {
        let is_among_nodes = |packet: &mut Packet| nodes.contains(&packet.from) && nodes.contains(&packet.to);
        let packets: Vec<Packet> = self.wire.extract_if(.., is_among_nodes).collect();
        let has_packets = !packets.is_empty();
        packets.into_iter().for_each(|packet| self.deliver(packet));
        has_packets
    }

    /// Delivers all packets between `nodes` and makes all their writes durable, until nothing is left to do.
    pub fn settle(&mut self, nodes: &[u64]) {
        for _ in 0..10_000 {
            let mut made_progress = false;
            for id in nodes {
                made_progress |= self.is_up(*id) && self.make_durable(*id, usize::MAX);
            }
            if !(self.exchange(nodes) || made_progress) {
                return;
            }
        }
        panic!("{}: the cluster does not become idle", self.event);
    }

    /// Advances time with a perfect network and perfect disks among `nodes`. Packets to or from other nodes are lost.
    /// The nodes run their timers at whole milliseconds, and fetch the repairs and the snapshots that they need.
    pub fn run(&mut self, nodes: &[u64], duration: Duration) {
        let end = self.now.after(duration.max(MILLISECOND));
        let mut step = MILLISECOND;
        while self.now < end {
            self.advance_time(step);
            for id in nodes {
                if self
                    .node(*id)
                    .replica
                    .as_ref()
                    .is_some_and(|replica| replica.deadline_before(end) <= self.now)
                {
                    self.tick(*id);
                }
                self.poll_state_transfer(*id, nodes);
            }
            self.settle(nodes);
            nodes.iter().for_each(|id| self.poll_repairs(*id));
            self.settle(nodes);
            self.wire.retain(|packet| nodes.contains(&packet.from) && nodes.contains(&packet.to));
            let deadline = nodes.iter().map(|id| self.next_deadline(*id, end)).min().unwrap_or(end);
            step = Duration::from_millis(deadline.0.saturating_sub(self.now.0).div_ceil(1_000_000).max(1));
        }
    }

    /// The next time at which node `id` has something to do, or `bound` if that is earlier.
    fn next_deadline(&self, id: u64, bound: Monotonic) -> Monotonic {
        let Some(replica) = &self.node(id).replica else { return bound };
        let next_transfer_step =
            self.required_snapshot_index(id).map(|_| self.now.after(TRANSFER_STEP_INTERVAL));
        self.repair_deadline(id)
            .into_iter()
            .chain(next_transfer_step)
            .fold(replica.deadline_before(bound), Monotonic::min)
    }
}
