//! Slow processes: state machines whose calls take long, and nodes that get little CPU time.
//!
//! A slowdown belongs to a node, and outlasts its process.

use crate::node::Process;
use crate::time::MILLISECOND;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_sim::World;

/// The period in which a node may use its quota, as with a container's CPU limit on Linux.
const CPU_PERIOD_NS: u64 = 100 * MILLISECOND;
/// The CPU time that is charged for a tick, and for each replica that it polls.
const TICK_NS: u64 = 5_000;
const POLL_NS: u64 = 20_000;

/// The CPU limit of one node.
#[derive(Debug)]
struct CpuLimit {
    quota_ns: u64,
    /// The CPU time that has been used and not yet paid for by a period.
    used_ns: u64,
    period_ends_at: u64,
    /// The number of polls that have been charged.
    charged_polls: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Slowdowns {
    /// The extra time that a state machine's call takes, by node and name of the call.
    call_delays: BTreeMap<(u64, &'static str), Duration>,
    cpu_limits: BTreeMap<u64, CpuLimit>,
}

impl Slowdowns {
    pub(super) fn set_call_delay(&mut self, node: u64, name: &'static str, delay: Duration) {
        self.call_delays.insert((node, name), delay);
    }

    /// Passes a node's delays to its process.
    pub(super) fn apply_call_delays(&self, node: u64, process: &mut Process) {
        for ((_, name), delay) in self.call_delays.iter().filter(|((id, _), _)| *id == node) {
            process.delay_calls(name, *delay);
        }
    }

    /// Gives a node `quota` of CPU time in each period of 100 ms.
    pub(crate) fn limit_cpu(&mut self, node: u64, quota: Duration) {
        let quota_ns = crate::time::nanos(quota);
        self.cpu_limits
            .insert(node, CpuLimit { quota_ns, used_ns: 0, period_ends_at: 0, charged_polls: u64::MAX });
    }

    /// Ends all slowdowns, once [`Self::apply_call_delays`] has been called for every process.
    pub(super) fn clear(&mut self) {
        self.call_delays.values_mut().for_each(|delay| *delay = Duration::ZERO);
        self.cpu_limits.clear();
    }

    /// Charges the tick that a node has just run, and pauses the node until it has a quota again.
    pub(super) fn charge_tick(&mut self, world: &World, now: u64, node: u64, process: &Process) {
        let Some(limit) = self.cpu_limits.get_mut(&node) else { return };
        if now >= limit.period_ends_at {
            (limit.used_ns, limit.period_ends_at) = (0, now + CPU_PERIOD_NS);
        }
        let polls = process.shards().map(tidelog::internal::Shard::poll_count).sum::<u64>();
        let new_polls = polls.saturating_sub(std::mem::replace(&mut limit.charged_polls, polls));
        limit.used_ns += TICK_NS + new_polls * POLL_NS;
        if let Some(further_periods) = (limit.used_ns / limit.quota_ns).checked_sub(1) {
            limit.period_ends_at += further_periods * CPU_PERIOD_NS;
            world.pause(node, Duration::from_nanos(limit.period_ends_at - now));
        }
    }
}
