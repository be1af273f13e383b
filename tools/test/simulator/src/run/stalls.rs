//! Stalls: the disk of one node hangs or is very slow while everything else works, and acknowledgements must
//! continue.
//!
//! Under faults, an observer cannot say whether the other voters were steady, so this test belongs to the
//! calm period, when all nodes are up, whole and connected. The disk of one node, usually of a leader, hangs
//! for a long time. Every partition must go on acknowledging new appends within a bound that is a number of
//! election time-outs (invariant 18).

use super::{Run, SECOND};
use crate::checkers::{Verdict, ensure};
use crate::faults::Schedule;
use std::time::Duration;
use tidelog_types::PartitionId;

/// A partition must acknowledge a new append within the stall time-out plus this many election time-outs.
const ELECTION_TIMEOUTS: u32 = 10;
/// The longest wait for lagging replicas.
const CATCH_UP_MAX_NS: u64 = 20 * SECOND;
/// The minimum number of voters that tolerates the loss of one.
const VOTERS_MIN: usize = 3;

impl Run {
    /// Whether each partition has a majority without this node.
    fn can_spare(&self, node: u64) -> bool {
        (0..self.profile.partitions).all(|partition| {
            let leader = self.checkers.leader(partition).unwrap_or(node);
            let voters = self.cluster.voters(leader, partition);
            voters.iter().filter(|id| **id != node).count() > voters.len() / 2
        })
    }

    fn nobody_needs_a_snapshot(&self) -> bool {
        (0..self.profile.partitions).all(|partition| {
            let leader = self.checkers.leader(partition);
            let replica = leader.and_then(|node| self.cluster.replica(node, PartitionId(partition)));
            replica.is_some_and(|replica| replica.followers().all(|follower| !follower.needs_snapshot))
        })
    }

    pub(super) fn outlive_stalls(&mut self) -> Verdict {
        // Entries that no replica has any more keep replicas from leading. That is not tested here.
        if self.profile.replication < VOTERS_MIN || !self.lost.is_empty() {
            return Ok(());
        }
        let partition = self.random.below(self.profile.partitions);
        let leads = self.checkers.leader(partition).filter(|_| self.random.below(4) != 0);
        let Some(node) = leads.or_else(|| self.random.pick(&self.profile.nodes).copied()) else {
            return Ok(());
        };
        if !self.can_spare(node) {
            return Ok(());
        }
        // A client with few request slots may use all of them for reads from that node. So add a client that only
        // appends, and that first asks this node for the leader. A slow disk is no stall: an append that waits for the
        // leader's state machine may then take as long as the previous batch and its own (seed 20, 8 s).
        self.workload.add_appender(node, self.profile.stall_timeout() * 2, &mut self.random);
        self.progress()?;
        // A replica that still needs a snapshot cannot help to form a majority (seed 386, 10 s).
        if !self.until(self.world.now() + CATCH_UP_MAX_NS, |run| run.nobody_needs_a_snapshot())? {
            self.workload.rest_appenders();
            return Ok(());
        }
        let long = Schedule::hang(&mut self.random);
        let crawls = self.random.below(4) == 0;
        if crawls {
            self.world.slow_disk(node, Schedule::draw_slowdown(&mut self.random));
        } else {
            self.world.hang_disk(node, long);
        }
        self.keeps_acknowledging(long, node, crawls)?;
        self.stalls_outlived += 1;
        self.workload.rest_appenders();
        self.world.thaw_disk(node);
        self.world.slow_disk(node, 1);
        // Let the node catch up before anything else is checked.
        self.until(self.world.now() + 2 * nanos(self.gap_max()) + SECOND, |_| false)?;
        Ok(())
    }

    /// The longest time between two acknowledgements of a partition.
    fn gap_max(&self) -> Duration {
        self.profile.stall_timeout() + self.profile.election_timeout_max() * ELECTION_TIMEOUTS
    }

    fn keeps_acknowledging(&mut self, long: Duration, node: u64, crawls: bool) -> Verdict {
        let until = self.world.now() + nanos(long);
        let gap = self.gap_max();
        while self.world.now() < until {
            let before = self.workload.acked_to_appenders().to_vec();
            let began = self.world.now();
            let all = |run: &mut Run| {
                run.workload.acked_to_appenders().iter().zip(&before).all(|(now, then)| now > then)
            };
            let on = self.until(began + nanos(gap), all)?;
            ensure(18, on, || {
                format!(
                    "the disk of node {node} {}, all else is well, and in {} ms not every partition has acknowledged anything: {before:?}, then {:?}; {:?}",
                    if crawls { "crawls" } else { "hangs" },
                    gap.as_millis(),
                    self.workload.acked_to_appenders(),
                    self.workload.describe()
                )
            })?;
        }
        Ok(())
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its appends wait for its own disk, which is not slow enough to count as stalled.
    #[test]
    fn a_leader_with_a_state_machine_acknowledges_on_a_crawling_disk() {
        let failure = |seed| {
            let mut run = Run::calmed(seed, |profile| {
                profile.machines = true;
                profile.draw_states(&mut tidelog_sim::Random::new(seed));
            });
            let (node, factor) = (run.checkers.leader(0).unwrap(), Schedule::draw_slowdown(&mut run.random));
            run.workload.add_appender(node, run.profile.stall_timeout() * 2, &mut run.random);
            run.world.slow_disk(node, factor);
            let violation = run.keeps_acknowledging(2 * run.gap_max(), node, true).err()?;
            let (states, nodes) = (run.profile.states, run.cluster.describe());
            Some(format!("seed {seed}, {factor} times slower, {states:?}: {}; {nodes:?}", violation.message))
        };
        let failures: Vec<String> = (1..=crate::run::rounds()).filter_map(failure).collect();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    /// Disks that hang now and then, each time for less than half the stall time-out, cost nobody the leadership.
    /// `TIDELOG_TEST_ROUNDS=10` makes ten minutes of it.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn short_stalls_change_no_leader() {
        let (mut stalls, mut clusters) = (0, 0);
        for seed in 1..=2 * crate::run::rounds() {
            let mut run = Run::calmed(seed, |_| {});
            let most = nanos(run.profile.stall_timeout()) / 2;
            let shortest = 50_000_000;
            if most <= shortest {
                continue;
            }
            clusters += 1;
            let leadership = |run: &Run| {
                let leader = run.checkers.leader(0).unwrap();
                (leader, run.cluster.replica(leader, PartitionId(0)).unwrap().generation())
            };
            let before = leadership(&run);
            let end = run.world.now() + 30 * SECOND;
            while run.world.now() < end {
                let node = run.profile.nodes[run.random.below(run.profile.nodes.len() as u64) as usize];
                let stall = run.random.between((shortest, most));
                run.world.hang_disk(node, Duration::from_nanos(stall));
                let pause = run.random.between((10_000_000, 500_000_000));
                run.until(run.world.now() + stall + pause, |_| false).unwrap();
                stalls += 1;
            }
            assert_eq!(leadership(&run), before, "seed {seed}, after {stalls} stalls");
        }
        assert!(stalls > 20 * clusters && clusters > 0, "{stalls} stalls in {clusters} clusters");
    }
}
