//! Checks invariant 29: no follower stays quiesced without a leader.
//!
//! A quiesced follower expects no messages from its leader for as long as the leader's shard sends shard heartbeats,
//! which cover all partitions of that shard at once. The follower must wake up when the leadership has ended. The
//! checker learns which nodes lead by observing their own ticks.

use super::{CheckResult, ensure};
use std::collections::BTreeMap;
use tidelog_consensus::Replica;

/// The longest time for which a follower may stay quiesced without a leader, in election timeouts. Noticing the missing
/// shard heartbeats takes one timeout. The rest allows for messages in transit and for pauses.
const LEADERLESS_TIMEOUTS_MAX: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct QuiescenceChecker {
    election_timeout_ns: u64,
    /// The generation that a node leads and the time of its last tick, by node and partition.
    leaders: BTreeMap<(u64, u64), (u64, u64)>,
    /// The time since which a follower has been quiesced without a leader and the time of its last tick, by node and
    /// partition.
    leaderless: BTreeMap<(u64, u64), (u64, u64)>,
    /// The number of observations of a quiesced follower that has a leader.
    pub(super) quiesced_observations: u64,
}

impl QuiescenceChecker {
    /// `election_timeout_ns` is the longest election timeout of any node.
    pub(super) fn new(election_timeout_ns: u64) -> QuiescenceChecker {
        QuiescenceChecker { election_timeout_ns, ..QuiescenceChecker::default() }
    }

    /// Checks a replica after a tick of its node. `now` is the simulated time, without clock drift.
    pub(super) fn observe(&mut self, now: u64, node: u64, partition: u64, replica: &Replica) -> CheckResult {
        let key = (node, partition);
        if replica.is_leader() {
            self.leaders.insert(key, (replica.generation().0, now));
        } else {
            self.leaders.remove(&key);
        }
        let leader = replica.leader().filter(|_| replica.status().quiesced).map(|leader| leader.0);
        let Some(leader) = leader else {
            self.leaderless.remove(&key);
            return Ok(());
        };
        let leaderless_max_ns = LEADERLESS_TIMEOUTS_MAX * self.election_timeout_ns;
        let leadership = self.leaders.get(&(leader, partition));
        if leadership.is_some_and(|(generation, seen_at)| {
            *generation == replica.generation().0 && now - seen_at < leaderless_max_ns
        }) {
            self.quiesced_observations += 1;
            self.leaderless.remove(&key);
            return Ok(());
        }
        // After a long gap between ticks, restart the timer: the node may have been paused, and cannot have noticed the
        // missing shard heartbeats yet.
        let (leaderless_since, last_tick) = self.leaderless.get(&key).copied().unwrap_or((now, now));
        let leaderless_since =
            if now - last_tick > self.election_timeout_ns / 2 { now } else { leaderless_since };
        self.leaderless.insert(key, (leaderless_since, now));
        ensure(29, now - leaderless_since < leaderless_max_ns, || {
            format!(
                "node {node} partition {partition}: for {} ms it has stayed quiesced under node {leader}, which does not lead generation {}",
                (now - leaderless_since) / 1_000_000,
                replica.generation()
            )
        })
    }
}
