//! Faults that are triggered by coverage marks.
//!
//! A rare branch is most likely to be wrong when a failure interrupts it, and a fault at a random time hardly ever does
//! that. A seed therefore picks some marks. When a node reaches one of them, that node or one of its leaders fails, at
//! once or shortly after. Every new mark thus becomes a point of fault injection without further code.

use crate::schedule::Schedule;
use crate::scheduled_event::ScheduledEvent;
use crate::switches::Switches;
use crate::testbed::Testbed;
use crate::time::{MILLISECOND, SECOND, nanos};
use tidelog_sim::{Random, SimEvent};
use tidelog_types::{Branch, PartitionId};

const SWITCH: &str = "marked-faults";
/// The range of the time at which a mark first triggers. It differs between marks, so that the frequent ones do not all
/// strike together.
const FIRST_ARMED_NS: (u64, u64) = (SECOND / 2, 4 * SECOND);
/// The range of the time for which a mark triggers nothing after a fault. There is no pause between the faults of
/// different marks, because the frequent marks would then hide the rare ones.
const COOLDOWN_NS: (u64, u64) = (5 * SECOND, 30 * SECOND);
/// The maximum delays between a mark and its fault. A fault draws one of them.
const DELAYS_MAX_NS: [u64; 3] = [0, 3 * MILLISECOND, 50 * MILLISECOND];
/// A crash at a disk operation hits one of the victim's next operations, up to this number.
const OPERATIONS_MAX: u64 = 6;

/// What happens to the victim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    PowerLoss,
    Kill,
    CrashAtOperation,
    Pause,
    Isolation,
}

const ACTIONS: [(Action, &str); 5] = [
    (Action::PowerLoss, "triggered by a mark: power loss"),
    (Action::Kill, "triggered by a mark: kill"),
    (Action::CrashAtOperation, "triggered by a mark: crash at a disk operation"),
    (Action::Pause, "triggered by a mark: pause"),
    (Action::Isolation, "triggered by a mark: isolation"),
];

/// A mark that the seed has picked.
struct Trigger {
    branch: Branch,
    /// The mark's count after the previous event.
    count: u64,
    /// The simulated time from which the mark triggers a fault.
    armed_at: u64,
}

/// A fault that was triggered, and is injected after the first event from `due_at` on.
struct PendingFault {
    branch: Branch,
    victim: u64,
    due_at: u64,
}

/// The mark-triggered faults of a run.
pub(crate) struct MarkedFaults {
    triggers: Vec<Trigger>,
    pending: Vec<PendingFault>,
    random: Random,
}

impl Default for MarkedFaults {
    fn default() -> MarkedFaults {
        MarkedFaults { triggers: Vec::new(), pending: Vec::new(), random: Random::new(0) }
    }
}

impl MarkedFaults {
    /// Picks the marks of a seed.
    pub(crate) fn draw(switches: &Switches) -> MarkedFaults {
        let mut random = switches.random(SWITCH);
        let mut triggers = Vec::new();
        if switches.is_on(SWITCH, 50) {
            let one_in = random.between((3, 10));
            for &branch in Branch::ALL {
                if random.below(one_in) == 0 {
                    let armed_at = random.between(FIRST_ARMED_NS);
                    triggers.push(Trigger { branch, count: branch.count(), armed_at });
                }
            }
        }
        MarkedFaults { triggers, pending: Vec::new(), random }
    }

    /// Returns the names under which reports count these faults.
    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        ACTIONS.into_iter().map(|(_, name)| name)
    }

    /// Notices the marks that were reached while `event` was handled, and injects the faults that are due. The driver
    /// must call this after every event, because the counters do not say which node has reached a mark.
    pub(crate) fn after_event(&mut self, testbed: &mut Testbed, event: SimEvent) {
        if self.triggers.is_empty() || testbed.is_fault_free() {
            return;
        }
        let now = testbed.now();
        for trigger in &mut self.triggers {
            let branch = trigger.branch;
            let is_reached = std::mem::replace(&mut trigger.count, branch.count()) != trigger.count;
            if is_reached
                && now >= trigger.armed_at
                && let Some(victim) = draw_victim(testbed, event, &mut self.random)
            {
                trigger.armed_at = now + self.random.between(COOLDOWN_NS);
                let delay_max_ns = self.random.pick(&DELAYS_MAX_NS).copied().unwrap_or_default();
                let due_at = now + self.random.between((0, delay_max_ns));
                self.pending.push(PendingFault { branch, victim, due_at });
            }
        }
        for fault in self.pending.extract_if(.., |fault| fault.due_at <= now) {
            inject(testbed, &fault, &mut self.random);
        }
    }
}

/// Returns the node whose code ran for `event`, or sometimes another node that leads one of its partitions.
fn draw_victim(testbed: &Testbed, event: SimEvent, random: &mut Random) -> Option<u64> {
    let id = match event {
        SimEvent::Tick(id) => id,
        // The marks of WAL recovery are reached while a node starts.
        SimEvent::Alarm(tag) if let Some(ScheduledEvent::Boot(id)) = ScheduledEvent::from_tag(tag) => id,
        _ => return None,
    };
    let process = testbed.cluster.nodes.get(&id)?.process.as_ref()?;
    let leaders =
        process.partitions().filter_map(|partition| process.replica(PartitionId(partition))?.leader());
    let leaders = Vec::from_iter(leaders.map(|leader| leader.0).filter(|leader| *leader != id));
    let hits_leader = random.below(3) == 0;
    Some(random.pick(&leaders).copied().filter(|_| hits_leader).unwrap_or(id))
}

fn inject(testbed: &mut Testbed, fault: &PendingFault, random: &mut Random) {
    let PendingFault { branch, victim, .. } = *fault;
    let Some(&(action, name)) = random.pick(&ACTIONS).filter(|_| testbed.world.is_up(victim)) else { return };
    testbed.fault_counts.record(name);
    tracing::info!(ms = testbed.now() / MILLISECOND, victim, mark = branch.name(), "simulator: {name}");
    let election_timeout = testbed.profile.election_timeout;
    let duration = Schedule::draw_pause(random, &testbed.profile).min(election_timeout * 6);
    match action {
        Action::PowerLoss | Action::Kill => testbed.terminate(victim, action == Action::PowerLoss),
        Action::CrashAtOperation => {
            let (operations_ahead, crash_point) = Schedule::draw_crash_point(random, OPERATIONS_MAX);
            testbed.world.crash_at(victim, testbed.world.disk_ops(victim) + operations_ahead, crash_point);
        }
        Action::Pause => testbed.world.pause(victim, duration),
        Action::Isolation => testbed.isolate_for(victim, nanos(duration)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_triggers_one_fault_and_only_when_a_node_reaches_it() {
        let mut testbed = Testbed::started(1);
        let branch = Branch::JointElection;
        let triggers = vec![Trigger { branch, count: branch.count(), armed_at: 0 }];
        let mut faults = MarkedFaults { triggers, ..MarkedFaults::default() };
        let mut injected_after = |event| {
            branch.mark();
            faults.after_event(&mut testbed, event);
            faults.pending.len() as u64
                + MarkedFaults::names().map(|name| testbed.fault_counts.get(name)).sum::<u64>()
        };
        assert_eq!(injected_after(SimEvent::Alarm(ScheduledEvent::FaultPlan.tag())), 0);
        assert_eq!(injected_after(SimEvent::Tick(1)), 1);
        assert_eq!(injected_after(SimEvent::Tick(2)), 1);
    }
}
