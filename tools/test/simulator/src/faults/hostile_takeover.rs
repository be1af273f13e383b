//! A [hostile (Byzantine) member](crate::hostile) takes the place of one node for a while.
//!
//! This module starts and stops that member, undoes what an operator would undo afterwards, and counts what happened.
//! From the takeover on, the checkers check each node only in isolation. The caller decides how long the member is
//! active, and checks that the other nodes make progress afterwards.

use crate::checkers::{CheckResult, Violation, ensure};
use crate::hostile::{Behaviours, HostileCounters, HostileMember};
use crate::scheduled_event::ScheduledEvent;
use crate::testbed::Testbed;
use crate::time::SECOND;
use std::path::Path;
use tidelog_sim::Random;

/// The range of the downtime of an honest node that is restarted during the takeover.
pub(crate) const DOWNTIME_NS: (u64, u64) = (SECOND / 50, SECOND);

/// The hostile member of a run, before, during and after its activity.
#[derive(Default)]
pub(crate) struct HostileTakeover {
    /// The member, while it is active.
    member: Option<HostileMember>,
    /// Behaviours for the member, to use instead of random ones.
    fixed_behaviours: Option<Behaviours>,
    counters: TakeoverCounters,
}

/// What happened during and after a takeover.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TakeoverCounters {
    pub(crate) sent: HostileCounters,
    /// The number of nodes that were taken over.
    takeovers: u64,
    /// Partitions that acknowledged appends again.
    pub(crate) resumed_partitions: u64,
    /// Partitions whose replicas were made to contradict each other, or to miss entries that another replica has
    /// removed.
    diverged_partitions: u64,
    /// Nodes that were made to believe that they lost acknowledged entries.
    excluded_nodes: u64,
    /// Honest nodes that were restarted.
    restarts: u64,
    /// 1 if a node with an empty disk replaced the hostile member.
    replaced_by_empty_disk: u64,
    /// How often a node's committed entry was compared with its earlier value.
    pub(crate) compared_entries: u64,
}

impl HostileTakeover {
    /// Returns a takeover whose member will have these behaviours.
    #[cfg(test)]
    pub(crate) fn with_behaviours(behaviours: Behaviours) -> HostileTakeover {
        HostileTakeover { fixed_behaviours: Some(behaviours), ..HostileTakeover::default() }
    }

    /// Kills a node, often a leader, and starts the hostile member in its place. Returns the node's ID, or `None` if
    /// the node that was drawn cannot be taken over.
    pub(crate) fn begin(&mut self, testbed: &mut Testbed) -> Result<Option<u64>, Violation> {
        let Testbed { world, profile, cluster, checkers, random, .. } = testbed;
        let leader = checkers.leader(random.below(profile.partitions)).filter(|_| random.coin());
        let Some(id) = leader.or_else(|| random.pick(&profile.nodes).copied()) else { return Ok(None) };
        let Some(hello) = cluster.hello(id).filter(|hello| hello.bootstrapped.is_some()) else {
            return Ok(None);
        };
        world.kill(id);
        cluster.reap_process(id);
        checkers.check_acked_committed()?;
        checkers.mark_hostile(id);
        let addresses = profile.addresses(world).into_iter().map(|(node, address)| (node.0, address));
        let honest_addresses = addresses.filter(|(node, _)| *node != id).collect();
        let mut random = Random::new(random.bits());
        let behaviours = self.fixed_behaviours.take().unwrap_or_else(|| Behaviours::draw(&mut random));
        self.counters.takeovers += 1;
        self.member = Some(HostileMember::new(
            world,
            id,
            (hello, profile.partitions),
            honest_addresses,
            behaviours,
            random,
        ));
        Ok(Some(id))
    }

    /// Whether a node has been taken over in this run.
    pub(crate) fn has_begun(&self) -> bool {
        self.counters.takeovers > 0
    }

    /// Whether the hostile member is active in the place of this node.
    pub(crate) fn controls(&self, id: u64) -> bool {
        self.member.as_ref().is_some_and(|member| member.node().0 == id)
    }

    /// Runs one tick of the hostile member.
    pub(crate) fn tick(&mut self, testbed: &Testbed) {
        if let Some(member) = &mut self.member {
            member.tick(&testbed.cluster);
        }
    }

    /// Ends the process of a random honest node, and schedules its restart.
    pub(crate) fn restart_honest_node(&mut self, testbed: &mut Testbed) {
        let mut honest_nodes = testbed.cluster.running_nodes();
        honest_nodes.retain(|id| !self.controls(*id));
        let Some(id) = testbed.random.pick(&honest_nodes).copied() else { return };
        let power_lost = testbed.random.coin();
        testbed.terminate(id, power_lost);
        self.counters.restarts += 1;
        let downtime_ns = testbed.random.between(DOWNTIME_NS);
        testbed.schedule_after(downtime_ns, ScheduledEvent::Boot(id));
    }

    /// Stops the hostile member. Its node stays down, even if an earlier crash has scheduled its restart.
    pub(crate) fn stop(&mut self, testbed: &mut Testbed) -> CheckResult {
        let Some(member) = self.member.take() else { return Ok(()) };
        let id = member.node().0;
        self.counters.sent = member.counters;
        drop(member);
        testbed.world.kill(id);
        testbed.keep_down(id)
    }

    /// Readmits the honest nodes that the member has got excluded. Then either leaves its node down, or restarts that
    /// node with an empty disk.
    pub(crate) fn clean_up(&mut self, testbed: &mut Testbed, hostile_id: u64) -> CheckResult {
        for id in Vec::from_iter(testbed.other_nodes(hostile_id)) {
            if testbed.identities().read(id).is_some_and(|identity| identity.excluded.is_some()) {
                self.counters.excluded_nodes += 1;
                readmit(testbed, id)?;
            }
        }
        if testbed.random.coin() {
            self.counters.replaced_by_empty_disk = 1;
            testbed.wipe_temporarily(hostile_id);
            testbed.boot(hostile_id)?;
        }
        Ok(())
    }

    /// Records how many partitions can continue after the takeover, and how many cannot.
    pub(crate) fn record_partitions(&mut self, resumed: usize, diverged: usize) {
        self.counters.resumed_partitions = resumed as u64;
        self.counters.diverged_partitions = diverged as u64;
    }

    /// Records how many entries the checkers have compared since the takeover.
    pub(crate) fn record_comparisons(&mut self, testbed: &Testbed) {
        self.counters.compared_entries = testbed.checkers.single_node_comparisons();
    }

    pub(crate) fn counters(&self) -> TakeoverCounters {
        self.counters
    }
}

impl TakeoverCounters {
    /// Returns the counters by their names in reports.
    pub(crate) fn counts(self) -> [(&'static str, u64); 8] {
        [
            ("hostile member: takes over a node", self.takeovers),
            ("hostile member: channels opened", self.sent.channels),
            ("hostile member: partitions that continued", self.resumed_partitions),
            ("hostile member: partitions that diverged", self.diverged_partitions),
            ("hostile member: nodes excluded", self.excluded_nodes),
            ("hostile member: nodes restarted", self.restarts),
            ("hostile member: replaced by an empty disk", self.replaced_by_empty_disk),
            ("hostile member: committed entries compared", self.compared_entries),
        ]
    }
}

/// Kills an excluded node, lifts its exclusion as an operator would, and starts it again.
fn readmit(testbed: &mut Testbed, id: u64) -> CheckResult {
    testbed.world.kill(id);
    testbed.cluster.reap_process(id);
    testbed.checkers.read_disk(id)?;
    let mut io = testbed.world.boot(id);
    let apply = true;
    let lift_exclusion = true;
    let readmission =
        tidelog::internal::adoption::adopt(&mut io, Path::new("/data/node"), apply, lift_exclusion);
    drop(io);
    testbed.world.kill(id);
    ensure(20, readmission.is_ok(), || {
        format!("node {id} was excluded by the hostile member: {readmission:?}")
    })?;
    testbed.boot(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_member_controls_its_node_until_it_is_stopped() {
        let mut testbed = Testbed::started(1);
        let mut takeover = HostileTakeover::default();
        let id = takeover.begin(&mut testbed).unwrap().expect("all nodes have bootstrapped");
        assert!(takeover.controls(id));
        assert!(!testbed.checkers.checks_client_responses());
        takeover.stop(&mut testbed).unwrap();
        assert!(takeover.has_begun());
        assert!(!takeover.controls(id));
        assert!(!testbed.world.is_up(id));
    }
}
