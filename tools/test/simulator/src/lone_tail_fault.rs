//! The *lone tail* fault, which has several stages. Only some nodes have the tail of a log, and the leader's disk loses
//! it, so that its replica must find out whether the lost entries were committed.
//!
//! A leader continues to append while it is partitioned, either alone or with just enough followers to commit. Then it
//! loses power, either in the middle of a write or with its last batch corrupted. The followers on its side lose power
//! as well, once their disks are idle. The leader restarts first and can reach only the other nodes. They elect it
//! because its log is the longest, and they cannot commit without it. They may have none of the lost entries, even if
//! these were committed, because the nodes that have them restart later.

use std::time::Duration;
use tidelog_sim::Random;

const MILLISECOND: u64 = 1_000_000;
/// Disconnected nodes try to reconnect within about this time.
const RECONNECT_NS: u64 = 2_000 * MILLISECOND;
/// The interval between checks of whether the leader's WAL ends with a batch that is suitable for corruption.
pub(crate) const POLL_INTERVAL_NS: u64 = MILLISECOND / 2;

/// A stage of the fault, after the network partition with which the fault begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TailStage {
    /// The leader loses power.
    CrashLeader,
    /// The followers that stayed with the leader lose power.
    CrashFollowers,
    /// The leader reaches the other voters again.
    ReconnectLeader,
    /// All links are restored.
    HealNetwork,
}

impl TailStage {
    pub(crate) const ALL: [TailStage; 4] = [
        TailStage::CrashLeader,
        TailStage::CrashFollowers,
        TailStage::ReconnectLeader,
        TailStage::HealNetwork,
    ];
}

/// A lone-tail fault in progress.
#[derive(Clone, Debug)]
pub(crate) struct LoneTailFault {
    pub(crate) leader: u64,
    /// The followers that still receive the leader's entries.
    pub(crate) connected_followers: Vec<u64>,
    /// All other voters.
    pub(crate) others: Vec<u64>,
    /// The number of disk operations after which the leader loses power, tearing that write. With `None` it loses power
    /// at once, and its last batch is corrupted.
    pub(crate) torn_after_ops: Option<u64>,
    /// The time of each stage.
    stage_times_ns: [u64; 4],
    leader_crash_deadline_ns: u64,
    leader_restart_ns: u64,
    followers_restart_ns: u64,
}

impl LoneTailFault {
    /// Draws a fault that begins now.
    pub(crate) fn draw(
        random: &mut Random,
        now_ns: u64,
        voters: &[u64],
        leader: u64,
        election_timeout: Duration,
    ) -> LoneTailFault {
        let timeout_ns = u64::try_from(election_timeout.as_nanos()).unwrap_or(1000 * MILLISECOND);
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
        LoneTailFault {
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
    pub(crate) fn leader_crash_deadline(&self) -> u64 {
        self.leader_crash_deadline_ns
    }

    /// Returns the stages with their times.
    pub(crate) fn stages(&self) -> impl Iterator<Item = (TailStage, u64)> {
        TailStage::ALL.into_iter().zip(self.stage_times_ns)
    }

    /// Returns the pairs of voters that are partitioned from the beginning.
    pub(crate) fn partitioned_pairs(&self) -> Vec<(u64, u64)> {
        let mut pairs = Vec::new();
        for (n, other) in self.others.iter().enumerate() {
            let unreachable =
                self.connected_followers.iter().chain([&self.leader]).chain(self.others.iter().skip(n + 1));
            pairs.extend(unreachable.map(|node| (*node, *other)));
        }
        pairs
    }

    /// Returns the restart time of a node that this fault crashed.
    pub(crate) fn restart_at(&self, id: u64) -> Option<u64> {
        match id {
            id if id == self.leader => Some(self.leader_restart_ns),
            id if self.connected_followers.contains(&id) => Some(self.followers_restart_ns),
            _ => None,
        }
    }
}
