//! The last part of some runs: a member that sends false messages takes the place of one node, and the others
//! must survive it.
//!
//! All checks that need honest members come before. From then on, each of the other nodes is judged by itself
//! (`checkers/alone.rs`). Its entries at or below its own commit index do not change, its process does not
//! end, and its memory stays within its bounds, also over restarts while the false member is active. When
//! that member stops, a node with an empty disk or no node takes its place. The others must then acknowledge
//! new appends (invariant 18) within ten election time-outs and the time for which the member was active,
//! because generations that it drove apart meet at the pace at which they rose.
//!
//! Two effects that no other node can undo are excused and counted. The false member can make nodes commit different
//! entries, or remove entries that another node lacks; such partitions wait for an operator. As a leader it can claim
//! that a node lost acknowledged entries, which excludes the node until an operator readmits it. The run does this as
//! an operator would.

use super::{BOOT, Run, SECOND, identity};
use crate::checkers::{Verdict, ensure};
use crate::hostile::{Behaviours, HostileCounters, HostileMember};
use std::path::Path;
use tidelog_sim::Random;
use tidelog_types::PartitionId;

/// The range of the time for which the hostile member is active.
const ACTS_NS: (u64, u64) = (2 * SECOND, 10 * SECOND);
/// The range of the downtime of an honest node that is restarted meanwhile.
const DOWN_NS: (u64, u64) = (SECOND / 50, SECOND);
/// The maximum number of restarts of honest nodes meanwhile.
const RESTARTS_MAX: u64 = 3;

/// The counters of the hostile phase.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HostilePhaseCounters {
    told: HostileCounters,
    /// The number of runs that had a hostile member.
    pub(super) runs: u64,
    /// Partitions that acknowledged appends again.
    again: u64,
    /// Partitions whose replicas were made to contradict each other, or to lack entries that another one has removed.
    split: u64,
    /// Nodes that were made to believe that they lost acknowledged entries.
    excluded: u64,
    /// Nodes restarted meanwhile.
    restarts: u64,
    /// 1 if a node with an empty disk replaced the hostile member.
    empty: u64,
    compared: u64,
}

impl HostilePhaseCounters {
    pub(super) fn counts(&self) -> [(&'static str, u64); 8] {
        [
            ("liar: a member lies", self.runs),
            ("liar: channels", self.told.channels),
            ("liar: partitions that went on", self.again),
            ("liar: partitions that it divided", self.split),
            ("liar: nodes that it excluded", self.excluded),
            ("liar: nodes restarted", self.restarts),
            ("liar: replaced by an empty disk", self.empty),
            ("liar: committed entries compared", self.compared),
        ]
    }
}

impl Run {
    pub(super) fn run_hostile_phase(&mut self) -> Verdict {
        if !self.profile.liar || !self.lost.is_empty() {
            return Ok(());
        }
        let partition = self.random.below(self.profile.partitions);
        let leader = self.checkers.leader(partition).filter(|_| self.random.coin());
        let Some(liar) = leader.or_else(|| self.random.pick(&self.profile.nodes).copied()) else {
            return Ok(());
        };
        let hello = self.cluster.hello(liar);
        let Some(hello) = hello.filter(|hello| hello.bootstrapped.is_some()) else { return Ok(()) };
        self.world.kill(liar);
        self.cluster.reap_process(liar);
        self.checkers.check_acked_committed()?;
        self.checkers.alone(liar);
        let others = self.profile.addresses(&self.world).into_iter();
        let others = others.filter(|(node, _)| node.0 != liar).map(|(node, at)| (node.0, at)).collect();
        let mut random = Random::new(self.random.bits());
        let habits = self.habits.take().unwrap_or_else(|| Behaviours::draw(&mut random));
        self.outlived.runs = 1;
        self.hostile = Some(HostileMember::new(
            &self.world,
            liar,
            (hello, self.profile.partitions),
            others,
            habits,
            random,
        ));
        let began = self.world.now();
        self.run_hostile_member(liar)?;
        let acted = self.world.now() - began;
        self.stop_hostile_member(liar)?;
        self.go_on(acted)
    }

    /// Lets the hostile member act for a while, and restarts some honest nodes meanwhile.
    fn run_hostile_member(&mut self, liar: u64) -> Verdict {
        let until = self.world.now() + self.random.between(ACTS_NS);
        let restarts = self.random.below(RESTARTS_MAX + 1);
        for _ in 0..restarts {
            let now = self.world.now();
            let at = now + self.random.between((0, (until.saturating_sub(now)) / 2));
            self.until(at, |_| false)?;
            let up: Vec<u64> = self.cluster.up().into_iter().filter(|id| *id != liar).collect();
            let Some(id) = self.random.pick(&up).copied() else { continue };
            let power_lost = self.random.coin();
            self.end(id, power_lost);
            self.outlived.restarts += 1;
            let down = self.random.between(DOWN_NS);
            self.world.alarm(self.world.now() + down, BOOT + id);
        }
        self.until(until, |_| false)?;
        Ok(())
    }

    /// Ends the hostile member. Its place stays vacant or goes to a node with an empty disk.
    fn stop_hostile_member(&mut self, liar: u64) -> Verdict {
        if let Some(hostile) = self.hostile.take() {
            self.outlived.told = hostile.told;
        }
        self.world.kill(liar);
        // Wait until the restarted nodes are back.
        self.until(self.world.now() + DOWN_NS.1 + 1, |_| false)?;
        for id in self.profile.nodes.clone() {
            let is_excluded =
                identity::identity(self, id).is_some_and(|identity| identity.excluded.is_some());
            if id == liar || !is_excluded {
                continue;
            }
            self.outlived.excluded += 1;
            self.world.kill(id);
            self.cluster.reap_process(id);
            self.checkers.read_disk(id)?;
            let mut io = self.world.node(id);
            let lifted = tidelog::internal::adoption::adopt(&mut io, Path::new("/data/node"), true, true);
            drop(io);
            self.world.kill(id);
            ensure(20, lifted.is_ok(), || {
                format!("node {id} was excluded by a member that lies: {lifted:?}")
            })?;
            self.boot(id)?;
        }
        if self.random.coin() {
            self.outlived.empty = 1;
            let own = self.world.disk_image(liar);
            self.world.wipe(liar);
            self.impostors.insert(liar, identity::Impostor::Wiped(own));
            self.boot(liar)?;
        }
        Ok(())
    }

    /// Checks that the honest nodes acknowledge new appends in every partition, if the replicas of each can agree. If
    /// those of one cannot, its unanswered appends hold memory that other appends wait for. Then the other partitions
    /// only need to get a leader.
    fn go_on(&mut self, acted: u64) -> Verdict {
        // Let the operations in progress finish first.
        self.until(self.world.now() + SECOND, |_| false)?;
        let goal: Vec<Option<u64>> = (0..)
            .zip(self.workload.acked())
            .map(|(partition, acked)| self.can_agree(partition).then_some(acked + 3))
            .collect();
        self.outlived.again = goal.iter().flatten().count() as u64;
        self.outlived.split = goal.len() as u64 - self.outlived.again;
        let patience = u64::try_from(self.cluster.patience().as_nanos()).unwrap_or(SECOND);
        let limit = self.world.now() + patience + 10 * SECOND + acted;
        let wanted = goal.clone();
        let split = self.outlived.split > 0;
        let reached = move |run: &mut Run| {
            (0..).zip(run.workload.acked().iter().zip(&wanted)).all(|(partition, (now, goal))| match goal {
                Some(_) if split => run.is_led(partition),
                Some(goal) => now >= goal,
                None => true,
            })
        };
        let done = self.until(limit, reached)?;
        ensure(18, done, || {
            format!(
                "a member that lied is gone, and the others do not go on: acknowledged by partition {:?}, asked for {goal:?}",
                self.workload.acked()
            )
        })?;
        self.outlived.compared = self.checkers.compared();
        self.lost = self.atlas.unhealed(&self.checkers);
        self.lost.extend(self.cluster.every_damaged());
        Ok(())
    }

    fn is_led(&self, partition: u64) -> bool {
        let leads = |id: u64| self.cluster.replica(id, PartitionId(partition)).is_some_and(|r| r.is_leader());
        self.cluster.up().into_iter().any(leads)
    }

    /// Whether every electable replica of a partition holds the entries that the others have committed, and can catch
    /// them up, and whether the partition still takes appends.
    fn can_agree(&self, partition: u64) -> bool {
        let id = PartitionId(partition);
        let here: Vec<_> = self
            .cluster
            .up()
            .into_iter()
            .filter_map(|node| Some((self.cluster.replica(node, id)?, self.checkers.log(node, partition)?)))
            .collect();
        let end = |log: &crate::checkers::DurableLog| (log.generation_at(log.last()), log.last());
        // A false leader can seal, delete or take over a partition, or give it settings that refuse appends.
        let refuses = |replica: &tidelog_consensus::Replica| {
            let state = replica.log().newest_state();
            let tidelog_types::LogSettings { retention_age_ms, retention_bytes, .. } = state.settings();
            let usual =
                tidelog_types::LogSettings { retention_age_ms, retention_bytes, ..Default::default() };
            state.sealed().is_some()
                || state.is_deleted()
                || state.writer().is_some()
                || state.settings() != usual
        };
        !here.iter().any(|(replica, _)| refuses(replica))
            && here.iter().all(|(_, best)| {
                here.iter().filter(|(_, log)| end(log) <= end(best)).all(|(replica, log)| {
                    let fed = best.low_water <= log.last() + 1;
                    fed && crate::checkers::holds(best, log, replica.marks().high_water.0)
                })
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_others_outlive_a_member_that_lies() {
        let (mut channels, mut frames, mut again) = (0, 0, 0);
        for seed in 41..44 {
            let mut run = Run::calmed(seed, |profile| profile.liar = true);
            run.run_hostile_phase().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost).unwrap();
            assert!(run.outlived.compared > 0);
            channels += run.outlived.told.channels;
            frames += run.outlived.told.frames;
            again += run.outlived.again;
        }
        assert!(channels > 5 && frames > 500 && again > 0, "{channels} {frames} {again}");
    }

    /// Sends every repair and snapshot message, with out-of-range fields, to every role.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn messages_of_repair_and_snapshots_harm_nobody() {
        let (mut to_leaders, mut to_followers) = (0, 0);
        for seed in 51..53 {
            let mut run = Run::calmed(seed, |profile| profile.liar = true);
            run.habits = Some(Behaviours::repairs());
            run.run_hostile_phase().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost).unwrap();
            assert!(run.outlived.compared > 0);
            to_followers += run.outlived.told.to_followers;
            to_leaders += run.outlived.told.to_leaders;
        }
        assert!(to_leaders > 500 && to_followers > 500, "{to_leaders} {to_followers}");
    }

    /// Regression: a node without a replica of the partition always named the partition's first replica, and clients
    /// went back and forth between the two.
    #[test]
    fn a_node_that_is_down_is_named_to_no_client() {
        let mut run = Run::calmed(45, |profile| {
            profile.nodes = vec![1, 2, 3, 4, 5];
            profile.partitions = 4;
        });
        // Each node in turn is down for as long as it takes, and holds the first replica of some partition.
        for down in 1..=5 {
            run.world.kill(down);
            run.cluster.reap_process(down);
            run.until(run.world.now() + SECOND, |_| false).unwrap();
            run.progress().unwrap();
            run.boot(down).unwrap();
            run.until(run.world.now() + 2 * SECOND, |_| false).unwrap();
        }
    }
}
