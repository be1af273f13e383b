//! A fault in several steps: few nodes have the end of a log, and a disk loses it, so that its replica must
//! decide about the lost entries.
//!
//! A leader goes on appending while it is cut off, alone or with just enough followers to commit. Then it
//! loses power, in the middle of a write or with a last batch that is damaged. The followers that were with
//! it lose power as well, when their disks are idle. The leader returns first and meets only the other nodes.
//! They elect it because its log is the longest, and they cannot commit without it. They may have none of the
//! lost entries, even if these were committed, because the nodes that have them return later.

use std::time::Duration;
use tidelog_sim::Random;

const MILLI: u64 = 1_000_000;
/// Disconnected nodes try to reconnect within about this time.
const CONNECT_NS: u64 = 2_000 * MILLI;
/// The interval between two checks whether the leader's WAL ends with a suitable batch.
pub(crate) const LOOK_NS: u64 = MILLI / 2;

/// A step of the fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TailStage {
    /// The leader loses power.
    Lead,
    /// The followers that stayed with the leader lose power.
    Follow,
    /// The leader reaches the other voters again.
    Meet,
    /// All links are restored.
    End,
}

impl TailStage {
    pub(crate) const ALL: [TailStage; 4] =
        [TailStage::Lead, TailStage::Follow, TailStage::Meet, TailStage::End];
}

/// A lone-tail fault in progress.
#[derive(Clone, Debug)]
pub(crate) struct LoneTailFault {
    pub(crate) leader: u64,
    /// The followers that still receive the leader's entries.
    pub(crate) with_it: Vec<u64>,
    /// All other voters.
    pub(crate) others: Vec<u64>,
    /// The number of disk operations ahead at which the leader loses power. With `None` it does so at once, and its
    /// last batch is corrupted.
    pub(crate) torn_within: Option<u64>,
    /// The time of each step.
    at_ns: [u64; 4],
    lead_until_ns: u64,
    leader_back_ns: u64,
    others_back_ns: u64,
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
        let timeout = u64::try_from(election_timeout.as_nanos()).unwrap_or(1000 * MILLI);
        let mut others: Vec<u64> = voters.iter().copied().filter(|id| *id != leader).collect();
        // In half of the cases, enough followers stay with the leader to commit.
        let committed = random.coin();
        let count = if committed { voters.len() / 2 } else { 0 };
        let first = usize::try_from(random.below(others.len().max(1) as u64)).unwrap_or(0);
        others.rotate_left(first);
        let with_it = others.split_off(others.len().saturating_sub(count));
        // A committed entry is never torn here. It would lie in two unfinished writes, and might be undecidable.
        let torn_within = (!committed && random.coin()).then(|| 1 + random.below(4));
        // Too early for the followers to give the leader up, or for it to step down.
        let lead = now_ns + random.between((timeout / 8, timeout / 2));
        let follow = lead + timeout / 4 + 20 * MILLI;
        let leader_back_ns = follow + random.between((10 * MILLI, 200 * MILLI));
        let meet = leader_back_ns;
        // A damaged candidate waits up to three time-outs before it stands.
        let others_back_ns = meet + CONNECT_NS + random.between((4 * timeout, 8 * timeout));
        let rest = random.between((timeout, 4 * timeout));
        let end = if committed { others_back_ns + CONNECT_NS / 2 + rest } else { others_back_ns };
        LoneTailFault {
            leader,
            with_it,
            others,
            torn_within,
            at_ns: [lead, follow, meet, end],
            lead_until_ns: lead + timeout / 4,
            leader_back_ns,
            others_back_ns,
        }
    }

    /// When the leader loses power at the latest.
    pub(crate) fn lead_until(&self) -> u64 {
        self.lead_until_ns
    }

    /// The steps and when they come.
    pub(crate) fn steps(&self) -> impl Iterator<Item = (TailStage, u64)> {
        TailStage::ALL.into_iter().zip(self.at_ns)
    }

    /// Returns the pairs of voters that are partitioned from the beginning.
    pub(crate) fn cuts(&self) -> Vec<(u64, u64)> {
        let mut out = Vec::new();
        for (n, other) in self.others.iter().enumerate() {
            let together = self.with_it.iter().chain([&self.leader]).chain(self.others.iter().skip(n + 1));
            out.extend(together.map(|one| (*one, *other)));
        }
        out
    }

    /// Returns the restart time of a node that this fault crashed.
    pub(crate) fn back_at(&self, id: u64) -> Option<u64> {
        match id {
            id if id == self.leader => Some(self.leader_back_ns),
            id if self.with_it.contains(&id) => Some(self.others_back_ns),
            _ => None,
        }
    }
}
