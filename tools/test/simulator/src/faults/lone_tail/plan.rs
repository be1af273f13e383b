//! The plan of one lone-tail fault: which nodes play which part, and when each stage happens.

use crate::scheduled_event::TailStage;
use crate::time::{MILLISECOND, nanos};
use std::time::Duration;
use tidelog_sim::Random;

/// Disconnected nodes try to reconnect within about this time.
const RECONNECT_NS: u64 = 2_000 * MILLISECOND;

/// The plan of a lone-tail fault.
#[derive(Debug)]
pub(super) struct TailPlan {
    pub(super) leader: u64,
    /// The followers that still receive the leader's entries.
    pub(super) connected_followers: Vec<u64>,
    /// All other voters.
    pub(super) others: Vec<u64>,
    /// The number of disk operations after which the leader loses power, tearing that write. With `None` it loses power
    /// at once, and its last batch is corrupted.
    pub(super) torn_after_ops: Option<u64>,
    /// The time of each stage.
    stage_times_ns: [u64; 4],
    leader_crash_deadline_ns: u64,
    leader_restart_ns: u64,
    followers_restart_ns: u64,
}

impl TailPlan {
    /// Draws a fault that begins now.
    pub(super) fn draw(
        random: &mut Random,
        now_ns: u64,
        voters: &[u64],
        leader: u64,
        election_timeout: Duration,
    ) -> TailPlan {
        let timeout_ns = nanos(election_timeout);
        let mut others: Vec<u64> = voters.iter().copied().filter(|id| *id != leader).collect();
        // In half of the cases, enough followers stay with the leader to commit.
        let is_tail_committed = random.coin();
        let connected_count = if is_tail_committed { voters.len() / 2 } else { 0 };
        let rotation = usize::try_from(random.below(others.len().max(1) as u64)).unwrap_or(0);
        others.rotate_left(rotation);
        let connected_followers = others.split_off(others.len().saturating_sub(connected_count));
        // A committed entry is never torn here, because it would then be in two unfinished writes and its fate might be
        // undecidable.
        let torn_after_ops = (!is_tail_committed && random.coin()).then(|| 1 + random.below(4));
        // The leader crashes early enough that the followers have not timed out and it has not stepped down.
        let leader_crash_ns = now_ns + random.between((timeout_ns / 8, timeout_ns / 2));
        let followers_crash_ns = leader_crash_ns + timeout_ns / 4 + 20 * MILLISECOND;
        let leader_restart_ns = followers_crash_ns + random.between((10 * MILLISECOND, 200 * MILLISECOND));
        let reconnect_ns = leader_restart_ns;
        // A candidate with corrupt entries waits up to three election timeouts before it stands for election.
        let followers_restart_ns =
            reconnect_ns + RECONNECT_NS + random.between((4 * timeout_ns, 8 * timeout_ns));
        let extra_ns = random.between((timeout_ns, 4 * timeout_ns));
        let heal_network_ns = if is_tail_committed {
            followers_restart_ns + RECONNECT_NS / 2 + extra_ns
        } else {
            followers_restart_ns
        };
        TailPlan {
            leader,
            connected_followers,
            others,
            torn_after_ops,
            stage_times_ns: [leader_crash_ns, followers_crash_ns, reconnect_ns, heal_network_ns],
            leader_crash_deadline_ns: leader_crash_ns + timeout_ns / 4,
            leader_restart_ns,
            followers_restart_ns,
        }
    }

    /// Returns the latest time at which the leader loses power.
    pub(super) fn leader_crash_deadline(&self) -> u64 {
        self.leader_crash_deadline_ns
    }

    /// Returns the stages with their times.
    pub(super) fn stages(&self) -> impl Iterator<Item = (TailStage, u64)> {
        TailStage::ALL.into_iter().zip(self.stage_times_ns)
    }

    /// Returns the pairs of voters that are partitioned from the beginning.
    pub(super) fn partitioned_pairs(&self) -> Vec<(u64, u64)> {
        let mut pairs = Vec::new();
        for (n, other) in self.others.iter().enumerate() {
            let unreachable =
                self.connected_followers.iter().chain([&self.leader]).chain(self.others.iter().skip(n + 1));
            pairs.extend(unreachable.map(|node| (*node, *other)));
        }
        pairs
    }

    /// Returns the nodes that this fault crashes, each with the time of its restart.
    pub(super) fn restarts(&self) -> impl Iterator<Item = (u64, u64)> {
        let followers = self.connected_followers.iter().map(|id| (*id, self.followers_restart_ns));
        followers.chain([(self.leader, self.leader_restart_ns)])
    }
}
