//! Shard heartbeats between two nodes, as the replicas see them.

use super::{ELECTION, Node, World};
use std::time::Duration;
use tidelog_consensus::{AnsweredHeartbeat, DiskState, Input, Observation};
use tidelog_types::{Generation, NodeId};

impl World {
    /// Sends a shard heartbeat from `id` to `peer`, which answers it.
    pub fn shard_heartbeat(&mut self, id: u64, peer: u64) {
        self.promise_lease(id, peer, Duration::ZERO);
    }

    /// Like `shard_heartbeat`, with a lease promise of duration `time` in the answer.
    pub fn promise_lease(&mut self, id: u64, peer: u64, time: Duration) {
        self.lease_promises |= !time.is_zero();
        self.input(peer, &[], |replica, clock, _| {
            if replica.leader() == Some(NodeId(id)) {
                replica.observe(clock.now, Observation::LeaderAlive);
                replica.observe(clock.now, Observation::LeasePromised(NodeId(id), clock.now.after(time)));
            }
        });
        self.input(id, &[], |replica, clock, effects| {
            let (sent, answered) = (clock.now, clock.now);
            let number = clock.now.0;
            let heartbeat = AnsweredHeartbeat {
                number,
                sent,
                answered,
                wall: clock.wall,
                disk: DiskState::default(),
                lease_promised_until: clock.now.after(time),
            };
            replica.observe(clock.now, Observation::Answered(NodeId(peer), &heartbeat));
            replica.handle(clock, Input::HeartbeatsAnswered, effects);
        });
    }

    /// When `id` is elected, no earlier leader has a lease (invariant 13).
    pub fn check_leases(&self, id: u64) {
        let generation_led = |node: &Node| {
            let replica = node.replica.as_ref().filter(|replica| replica.is_leader());
            replica.map(|replica| {
                (replica.generation(), replica.lease().and_then(|lease| lease.read_index(self.now)))
            })
        };
        let Some((newest, _)) = self.nodes.get(&id).and_then(generation_led).filter(|_| self.lease_promises)
        else {
            return;
        };
        for (other, node) in &self.nodes {
            let leased = generation_led(node).is_some_and(|(led, leased)| led < newest && leased.is_some());
            assert!(!leased, "invariant 13, {}: {id} leads, and {other} has a lease", self.event);
        }
    }

    /// Like `shard_heartbeat`, with the high-water mark of `id` attached.
    pub fn shard_heartbeat_with_mark(&mut self, id: u64, peer: u64) {
        self.shard_heartbeat(id, peer);
        let mut told = None;
        self.input(id, &[], |replica, _, _| told = replica.take_mark(NodeId(peer)));
        if let Some((generation, mark)) = told {
            self.input(peer, &[], |replica, clock, effects| {
                replica.handle(clock, Input::HighWater(NodeId(id), generation, mark), effects);
            });
        }
    }

    /// `id` has seen that the process of `peer` has ended.
    pub fn process_ended(&mut self, id: u64, peer: u64) {
        let within = ELECTION / 10;
        self.input(id, &[], |replica, clock, _| {
            replica.observe(clock.now, Observation::ProcessEnded(NodeId(peer), within))
        });
    }

    /// Stops the shard heartbeats between the two nodes.
    pub fn end_shard_heartbeats(&mut self, id: u64, peer: u64) {
        for (id, peer) in [(id, peer), (peer, id)] {
            self.input(id, &[], |replica, clock, _| {
                replica.observe(clock.now, Observation::Silent(NodeId(peer), clock.now));
                replica.observe(clock.now, Observation::Unanswered(NodeId(peer)));
            });
        }
    }

    /// The shard of `id` tells that of `peer` that it no longer leads or follows it in this generation.
    pub fn end_followed_leadership(&mut self, id: u64, peer: u64, generation: u64) {
        self.input(peer, &[], |replica, clock, effects| {
            replica.handle(clock, Input::RoleEnded(NodeId(id), Some(Generation(generation))), effects);
        });
    }
}
