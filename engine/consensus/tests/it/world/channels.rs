//! Simulates the channels between the shards: links that are cut or congested, and the shard heartbeats on them.

use super::World;
use core::time::Duration;
use tidelog_consensus::{Input, Observation};
use tidelog_types::NodeId;

impl World {
    /// Cuts the link between two nodes. Both notice, and their packets to each other are lost until it is healed.
    pub fn cut_link(&mut self, a: u64, b: u64) {
        self.end_shard_heartbeats(a, b);
        for (id, peer) in [(a, b), (b, a)] {
            self.cut_links.insert((id, peer));
            self.set_channel(id, peer, false);
        }
    }

    /// Gives two nodes a new connection. Their first packets on it arrive before any shard heartbeat.
    pub fn heal_link(&mut self, a: u64, b: u64) {
        for (id, peer) in [(a, b), (b, a)] {
            self.cut_links.remove(&(id, peer));
            self.take_packets(id, peer, None);
            self.set_channel(id, peer, true);
        }
        self.exchange(&[a, b]);
    }

    pub fn heal_all_links(&mut self) {
        while let Some((a, b)) = self.cut_links.first().copied() {
            self.heal_link(a, b);
        }
    }

    pub(super) fn has_cut_link(&self, id: u64) -> bool {
        self.cut_links.iter().any(|(from, _)| *from == id)
    }

    /// Tells node `id` that its packets to `peer` wait behind bulk data, while bytes from `peer` keep arriving.
    pub fn report_congestion(&mut self, id: u64, peer: u64) {
        let now = self.now;
        if let Some(follower) = self.follower(id, peer) {
            follower.congested_at = Some(now);
        }
        self.input(id, &[], |replica, _, _| {
            replica.observe(now, Observation::EntriesQueued(NodeId(peer)));
            replica.observe(now, Observation::ResponsesDelayed(NodeId(peer), now));
        });
    }

    /// Sends a shard heartbeat from node `id` to each of `nodes` that it can reach, whatever their roles. A follower
    /// promises a lease for `promise`, and any other node responds to a leader that it does not follow.
    pub fn broadcast_shard_heartbeat(&mut self, id: u64, nodes: &[u64], promise: Duration) {
        for peer in nodes.iter().copied().filter(|peer| *peer != id) {
            let (Some(sender), Some(receiver)) = (&self.node(id).replica, &self.node(peer).replica) else {
                continue;
            };
            let generation = sender.generation();
            if self.cut_links.contains(&(id, peer)) {
                continue;
            } else if !sender.is_leader() {
                self.shard_heartbeat(id, peer);
            } else if (receiver.leader(), receiver.generation()) == (Some(NodeId(id)), generation) {
                self.promise_lease(id, peer, promise);
                self.send_watermarks(id, peer);
            } else {
                self.report_role_ended(peer, id, generation.0);
                self.shard_heartbeat(id, peer);
            }
        }
    }

    /// Lets leader `id` send `peer` a commit notice, and checks its announcement of the entries that all replicas have.
    fn send_watermarks(&mut self, id: u64, peer: u64) {
        let Some(replica) = &mut self.node_mut(id).replica else { return };
        let (generation, members) = (replica.generation(), replica.peers().to_vec());
        let high_water = replica.watermarks().high_water;
        if let Some(replicated) =
            replica.leading().and_then(|mut leading| leading.take_replicated(NodeId(peer)))
        {
            for member in members {
                assert!(
                    self.follower(id, member.0).is_some_and(|follower| follower.confirmed >= replicated),
                    "invariant 25, {}: leader {id} announces entries that node {member} has not confirmed",
                    self.event
                );
            }
        }
        // The notice may overtake the entries, because a follower commits only those that it has matched.
        self.input(peer, &[], |replica, clock, effects| {
            replica.handle(clock, Input::HighWater(NodeId(id), generation, high_water), effects)
        });
    }
}
