//! Simulates shard heartbeats between two nodes, as the replicas see them.

use super::{ELECTION_TIMEOUT, Node, World};
use std::time::Duration;
use tidelog_consensus::{AckedHeartbeat, DiskState, Input, Observation};
use tidelog_types::{Generation, NodeId};

impl World {
    /// Sends a shard heartbeat from `id` to `peer`, which responds.
    pub fn shard_heartbeat(&mut self, id: u64, peer: u64) {
        self.promise_lease(id, peer, Duration::ZERO);
    }

    /// Like `shard_heartbeat`, but the response promises that `peer` votes for no other leader for `duration`.
    pub fn promise_lease(&mut self, id: u64, peer: u64, duration: Duration) {
        self.heartbeat_links.insert((id, peer));
        self.lease_promises |= !duration.is_zero();
        self.witness_shard_heartbeat(id, peer);
        let ended_generation = self.node(peer).witness.ended_generation;
        self.input(peer, &[], |replica, clock, _| {
            if replica.leader() == Some(NodeId(id)) {
                let was_quiesced = replica.status().quiesced;
                replica.observe(clock.now, Observation::LeaderAlive);
                assert!(
                    replica.generation() != ended_generation || replica.status().quiesced == was_quiesced,
                    "invariant 29: node {peer} relies on shard heartbeats for a leadership that has ended"
                );
                replica.observe(clock.now, Observation::LeasePromised(NodeId(id), clock.now.after(duration)));
            }
        });
        self.input(id, &[], |replica, clock, effects| {
            let sent_at = clock.now;
            let acked_at = clock.now;
            let number = clock.now.0;
            let heartbeat = AckedHeartbeat {
                number,
                sent_at,
                acked_at,
                wall: clock.wall,
                disk: DiskState::default(),
                lease_promised_until: clock.now.after(duration),
            };
            replica.observe(clock.now, Observation::HeartbeatAcked(NodeId(peer), &heartbeat));
            replica.handle(clock, Input::HeartbeatsAcked, effects);
        });
    }

    /// Checks that no earlier leader still has a lease while `id` is the leader (invariant 13).
    pub fn check_leases(&self, id: u64) {
        // Returns a leader's generation, and its read index if it has a valid lease.
        let leadership = |node: &Node| {
            let replica = node.replica.as_ref().filter(|replica| replica.is_leader());
            replica.map(|replica| {
                (
                    replica.generation(),
                    replica.leading_view().and_then(|leading| leading.lease()?.read_index(self.now)),
                )
            })
        };
        let Some((newest_generation, _)) =
            self.nodes.get(&id).and_then(leadership).filter(|_| self.lease_promises)
        else {
            return;
        };
        for (other, node) in &self.nodes {
            let has_stale_lease = leadership(node).is_some_and(|(generation, read_index)| {
                generation < newest_generation && read_index.is_some()
            });
            assert!(!has_stale_lease, "invariant 13, {}: {id} leads, and {other} has a lease", self.event);
        }
    }

    /// Like `shard_heartbeat`, with the high-water mark of `id` attached.
    pub fn shard_heartbeat_with_mark(&mut self, id: u64, peer: u64) {
        self.shard_heartbeat(id, peer);
        let mut pending_high_water = None;
        self.input(id, &[], |replica, _, _| {
            pending_high_water =
                replica.leading().and_then(|mut leading| leading.take_high_water(NodeId(peer)))
        });
        if let Some((generation, high_water)) = pending_high_water {
            self.input(peer, &[], |replica, clock, effects| {
                replica.handle(clock, Input::HighWater(NodeId(id), generation, high_water), effects);
            });
        }
    }

    /// Reports to `id` that the process of `peer` has exited.
    pub fn report_process_exit(&mut self, id: u64, peer: u64) {
        let within = ELECTION_TIMEOUT / 10;
        self.input(id, &[], |replica, clock, _| {
            replica.observe(clock.now, Observation::ProcessExited(NodeId(peer), within))
        });
    }

    /// Stops the shard heartbeats between the two nodes.
    pub fn end_shard_heartbeats(&mut self, id: u64, peer: u64) {
        for (id, peer) in [(id, peer), (peer, id)] {
            self.witness_departure(id, peer);
            self.input(id, &[], |replica, clock, _| {
                replica.observe(clock.now, Observation::HeartbeatsStopped(NodeId(peer), clock.now));
                replica.observe(clock.now, Observation::HeartbeatAcksStopped(NodeId(peer)));
            });
        }
    }

    pub fn has_shard_heartbeats(&self) -> bool {
        !self.heartbeat_links.is_empty()
    }

    /// Stops the shard heartbeats between all nodes.
    pub fn end_all_shard_heartbeats(&mut self) {
        for (id, peer) in core::mem::take(&mut self.heartbeat_links) {
            self.end_shard_heartbeats(id, peer);
        }
    }

    /// The shard of `id` notifies the shard of `peer` that it has stopped leading, or following `peer`, in this
    /// generation.
    pub fn report_role_ended(&mut self, id: u64, peer: u64, generation: u64) {
        self.witness_role_end(peer, Generation(generation));
        if self.is_up(peer) && self.replica(peer).generation().0 == generation {
            self.witness_departure(peer, id);
        }
        self.input(peer, &[], |replica, clock, effects| {
            replica.handle(clock, Input::RoleEnded(NodeId(id), Some(Generation(generation))), effects);
        });
    }
}
