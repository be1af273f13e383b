//! Invariant 29: no follower stays quiesced without a leader.
//!
//! A quiesced follower needs no messages from its leader while the leader's shard sends shard heartbeats. It must wake
//! up when the leadership has ended. The checker learns which nodes lead from their own turns.

use super::{Verdict, ensure};
use std::collections::BTreeMap;
use tidelog_consensus::Replica;

/// The longest time for which a follower may stay quiesced without a leader, in election time-outs. It takes one to
/// miss the shard heartbeats. The rest allows for messages in transit and for pauses.
const ALONE_TIMEOUTS: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct QuiescenceChecker {
    timeout: u64,
    /// The generation that a node leads and the time of its last turn, by node and partition.
    leads: BTreeMap<(u64, u64), (u64, u64)>,
    /// The time since which a follower is quiesced without a leader and the time of its last turn, by node and
    /// partition.
    alone: BTreeMap<(u64, u64), (u64, u64)>,
    /// The number of observations of a quiesced follower that has a leader.
    pub(super) slept: u64,
}

impl QuiescenceChecker {
    /// `timeout`: the longest election time-out of a node, in ns.
    pub(super) fn new(timeout: u64) -> QuiescenceChecker {
        QuiescenceChecker { timeout, ..QuiescenceChecker::default() }
    }

    /// Checks a replica after a turn of its node at the true time `now`.
    pub(super) fn observe(&mut self, now: u64, node: u64, partition: u64, replica: &Replica) -> Verdict {
        let key = (node, partition);
        if replica.is_leader() {
            self.leads.insert(key, (replica.generation().0, now));
        } else {
            self.leads.remove(&key);
        }
        let leader = replica.leader().filter(|_| replica.status().quiesced).map(|leader| leader.0);
        let Some(leader) = leader else {
            self.alone.remove(&key);
            return Ok(());
        };
        let bound = ALONE_TIMEOUTS * self.timeout;
        let leads = self.leads.get(&(leader, partition));
        if leads.is_some_and(|(led, seen)| *led == replica.generation().0 && now - seen < bound) {
            self.slept += 1;
            self.alone.remove(&key);
            return Ok(());
        }
        // The node may have been paused, and has not yet noticed the missing shard heartbeats.
        let (since, last) = self.alone.get(&key).copied().unwrap_or((now, now));
        let since = if now - last > self.timeout / 2 { now } else { since };
        self.alone.insert(key, (since, now));
        ensure(29, now - since < bound, || {
            format!(
                "node {node} partition {partition}: for {} ms it has waited for no message of node {leader}, which does not lead generation {}",
                (now - since) / 1_000_000,
                replica.generation()
            )
        })
    }
}
