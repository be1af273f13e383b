//! Lone tails: the end of a partition's log reaches only a minority, whose nodes then crash ([`crate::tail`] has the
//! plan).

use super::{Run, TAIL};
use crate::checkers::Verdict;
use crate::faults::InjectedFault;
use crate::rot;
use crate::tail::{self, LoneTailFault};
use tidelog_sim::CrashPoint;

impl Run {
    /// Begins a lone tail if all voters of the partition are up and follow the leader, and none is in progress. Returns
    /// whether it did.
    pub(super) fn begin_tail(&mut self, partition: u64) -> bool {
        let Some(leader) = self.checkers.leader(partition).filter(|_| self.tail.is_none()) else {
            return false;
        };
        let voters = self.cluster.voters(leader, partition);
        let follows = |id: &u64| self.cluster.leader_of(*id, partition) == Some(leader);
        if voters.len() < 3 || !voters.iter().all(follows) {
            return false;
        }
        *self.dealt.entry(InjectedFault::LoneTail.name()).or_insert(0) += 1;
        let tail = LoneTailFault::draw(
            &mut self.random,
            self.world.now(),
            &voters,
            leader,
            self.profile.election_timeout,
        );
        for (one, other) in tail.cuts() {
            // Otherwise the data in transit would reach the other nodes when the link heals.
            self.world.break_connections(one, other);
            self.world.partition(one, other);
        }
        for (n, (_, at)) in (0..).zip(tail.steps()) {
            self.world.alarm(at, TAIL + n);
        }
        self.tail = Some(tail);
        true
    }

    /// Whether a WAL ends with a batch that holds entries and nothing else whose loss would matter.
    pub(super) fn has_plain_tail(&self, id: u64) -> bool {
        let disk = self.checkers.disk((id, 0));
        disk.and_then(|disk| disk.places().get(disk.tail()?)).is_some_and(|place| place.plain)
    }

    pub(super) fn advance_lone_tail(&mut self, step: tail::TailStage) -> Verdict {
        let Some(tail) = self.tail.clone() else { return Ok(()) };
        let leader = tail.leader;
        match step {
            tail::TailStage::Lead => match tail.torn_within {
                _ if !self.world.is_up(leader) => {}
                // The WAL may end with a plain batch a moment later.
                None if !self.has_plain_tail(leader) && self.world.now() < tail.lead_until() => {
                    self.world.alarm(self.world.now() + tail::LOOK_NS, TAIL);
                }
                Some(ahead) => {
                    self.world.crash_at(leader, self.world.disk_ops(leader) + ahead, CrashPoint::Inside)
                }
                None => {
                    self.end(leader, true);
                    self.checkers.read_disk(leader)?;
                    let Run { atlas, world, checkers, random, .. } = self;
                    if atlas.strike_tail(world, checkers, random, (leader, 0)) {
                        *self.dealt.entry(rot::TAIL_STRUCK).or_insert(0) += 1;
                    }
                }
            },
            tail::TailStage::Follow => {
                for id in tail.with_it.iter().chain([&leader]) {
                    if self.world.is_up(*id) {
                        self.end(*id, true);
                    }
                }
            }
            tail::TailStage::Meet => {
                for other in &tail.others {
                    self.world.heal(leader, *other);
                }
            }
            tail::TailStage::End => {
                for (one, other) in tail.cuts() {
                    self.world.heal(one, other);
                }
                self.tail = None;
            }
        }
        Ok(())
    }
}
