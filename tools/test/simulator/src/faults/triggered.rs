//! Faults that are triggered by a short-lived state of the protocol.
//!
//! A joint configuration or a leadership transfer lasts only a few milliseconds, so faults at random times hardly ever
//! hit one. `TriggeredFaults` therefore inspects a node after each of its ticks. When it sees such a state, it injects
//! a fault into a node that the state depends on.

use crate::checkers::is_created;
use crate::schedule::{FAULTS_FROM_NS, Schedule};
use crate::scheduled_event::ScheduledEvent;
use crate::switches::Switches;
use crate::testbed::Testbed;
use crate::time::{SECOND, nanos};
use tidelog_consensus::Replica;
use tidelog_sim::Random;
use tidelog_types::PartitionId;

/// The range of the pause between two faults, which lets the cluster make progress.
const COOLDOWN_NS: (u64, u64) = (SECOND, 4 * SECOND);
/// The maximum delay between a trigger and the power loss that it causes.
const CRASH_WITHIN_NS: u64 = 3_000_000;

/// A protocol state that triggers a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FaultTrigger {
    /// A follower has a joint configuration. The fault hits its leader.
    JointConfiguration,
    /// A leader has an uncommitted configuration. The fault hits that leader.
    UncommittedConfiguration,
    /// A leader is transferring leadership. The fault hits the leader or the transfer's target.
    Transfer,
    /// A new leader has committed nothing of its own generation. The fault hits that leader.
    NewLeader,
    /// A partition that was created after the bootstrap has not committed its first settings. The fault hits any of its
    /// replicas.
    Creation,
    /// A leader has an uncommitted trim, seal, writer acquisition, cursor or settings change. The fault hits that
    /// leader.
    UncommittedControlEntry,
    /// A replica has the entry that deletes its partition. The fault hits that replica.
    Deletion,
}

impl FaultTrigger {
    const ALL: [FaultTrigger; 7] = [
        FaultTrigger::JointConfiguration,
        FaultTrigger::UncommittedConfiguration,
        FaultTrigger::Transfer,
        FaultTrigger::NewLeader,
        FaultTrigger::Creation,
        FaultTrigger::UncommittedControlEntry,
        FaultTrigger::Deletion,
    ];

    /// The name under which reports count this trigger's faults.
    const fn name(self) -> &'static str {
        match self {
            FaultTrigger::JointConfiguration => "triggered by: a joint configuration",
            FaultTrigger::UncommittedConfiguration => "triggered by: an uncommitted configuration",
            FaultTrigger::Transfer => "triggered by: a leadership transfer",
            FaultTrigger::NewLeader => "triggered by: a new leader",
            FaultTrigger::Creation => "triggered by: the creation of a partition",
            FaultTrigger::UncommittedControlEntry => "triggered by: an uncommitted change of a log's state",
            FaultTrigger::Deletion => "triggered by: the deletion of a partition",
        }
    }

    const fn switch(self) -> &'static str {
        match self {
            FaultTrigger::JointConfiguration => "trigger-joint-configuration",
            FaultTrigger::UncommittedConfiguration => "trigger-uncommitted-configuration",
            FaultTrigger::Transfer => "trigger-transfer",
            FaultTrigger::NewLeader => "trigger-new-leader",
            FaultTrigger::Creation => "trigger-creation",
            FaultTrigger::UncommittedControlEntry => "trigger-control-entry",
            FaultTrigger::Deletion => "trigger-deletion",
        }
    }

    /// Returns the node to hit, if the replica is in this state.
    fn victim(self, partition: u64, replica: &Replica, random: &mut Random) -> Option<u64> {
        let is_leader = replica.is_leader();
        let high_water = || replica.watermarks().high_water;
        let this_node = Some(replica.member().node.0);
        let state = replica.state();
        let newest_state = replica.log().newest_state();
        // `state` reflects the committed entries, and `newest_state` also the uncommitted ones.
        let is_triggered = match self {
            // Trigger with some probability on each tick, so that the fault can hit any step of the process.
            FaultTrigger::Creation => {
                return this_node.filter(|_| {
                    is_created(partition) && state.settings_version().is_none() && random.below(8) == 0
                });
            }
            FaultTrigger::Deletion => {
                return this_node.filter(|_| newest_state.is_deleted() && random.below(8) == 0);
            }
            FaultTrigger::UncommittedControlEntry => {
                is_leader && is_created(partition) && newest_state != state
            }
            FaultTrigger::JointConfiguration => !is_leader && replica.configuration().is_joint(),
            FaultTrigger::UncommittedConfiguration => {
                is_leader && replica.log().configured_at().index > high_water()
            }
            FaultTrigger::Transfer => match replica.status().transferring_to {
                Some(target) if random.coin() => return Some(target.0),
                target => target.is_some(),
            },
            FaultTrigger::NewLeader => {
                is_leader && replica.log().generation_at(high_water()) != Some(replica.generation())
            }
        };
        replica.leader().filter(|_| is_triggered).map(|leader| leader.0)
    }
}

/// The state-triggered faults of a run.
#[derive(Default)]
pub(crate) struct TriggeredFaults {
    /// The enabled triggers, each with its number of remaining faults.
    triggers: Vec<(FaultTrigger, u64)>,
    /// The simulated time in nanoseconds before which no fault is injected.
    cooldown_until: u64,
    /// The number of faults injected so far, indexed by trigger.
    injected: [u64; FaultTrigger::ALL.len()],
}

impl TriggeredFaults {
    /// Enables the triggers whose switches are on. The number of faults for each trigger grows with `seconds`, the
    /// length of the run.
    pub(crate) fn draw(switches: &Switches, seconds: u64) -> TriggeredFaults {
        let enabled = FaultTrigger::ALL.into_iter().filter(|trigger| switches.is_on(trigger.switch(), 30));
        let draw_count =
            |trigger: FaultTrigger| switches.random(trigger.switch()).between((1, 2 + seconds / 5));
        let triggers = enabled.map(|trigger| (trigger, draw_count(trigger))).collect();
        TriggeredFaults { triggers, cooldown_until: FAULTS_FROM_NS, ..TriggeredFaults::default() }
    }

    /// Returns the number of injected faults, by the name of the state.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        FaultTrigger::ALL.map(FaultTrigger::name).into_iter().zip(self.injected)
    }

    /// Inspects a node after its tick, and injects a fault if a trigger matches.
    pub(crate) fn inspect(&mut self, testbed: &mut Testbed, id: u64) {
        if testbed.is_fault_free() || testbed.now() < self.cooldown_until {
            return;
        }
        let Testbed { cluster, world, profile, random, .. } = testbed;
        for (trigger, faults_left) in self.triggers.iter_mut().filter(|(_, faults_left)| *faults_left > 0) {
            let Some(process) = cluster.nodes.get(&id).and_then(|node| node.process.as_ref()) else { return };
            let victim =
                |partition| trigger.victim(partition, process.replica(PartitionId(partition))?, random);
            let victim = process.partitions().find_map(victim);
            if let Some(victim) = victim {
                *faults_left -= 1;
                self.injected[*trigger as usize] += 1;
                self.cooldown_until = world.now() + profile.pace.draw_ns(COOLDOWN_NS, random);
                return inject_fault(testbed, victim);
            }
        }
    }
}

/// Crashes, pauses or isolates the node.
fn inject_fault(testbed: &mut Testbed, victim: u64) {
    let election_timeout = testbed.profile.election_timeout;
    let duration = Schedule::draw_pause(&mut testbed.random, &testbed.profile).min(election_timeout * 8);
    match testbed.random.below(3) {
        0 => {
            let delay_ns = testbed.random.below(CRASH_WITHIN_NS);
            testbed.schedule_after(delay_ns, ScheduledEvent::PowerLoss(victim));
        }
        1 => testbed.world.pause(victim, duration),
        _ => testbed.isolate_for(victim, nanos(duration)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trigger_injects_no_more_than_its_number_of_faults() {
        let mut testbed = Testbed::started(1);
        let mut faults =
            TriggeredFaults { triggers: vec![(FaultTrigger::NewLeader, 1)], ..TriggeredFaults::default() };
        testbed.terminate(testbed.checkers.leader(0).unwrap(), true);
        let deadline = testbed.now() + 10 * SECOND;
        while let Some(event) = testbed.next_event(deadline) {
            testbed.handle_event(event, |testbed, id| faults.inspect(testbed, id)).unwrap();
        }
        let injected = Vec::from_iter(faults.counts().filter(|(_, count)| *count > 0));
        assert_eq!(injected, [(FaultTrigger::NewLeader.name(), 1)]);
    }
}
