//! Gray failures under random faults: networks with a low bandwidth, a long round trip or packet loss, disks that stay
//! slow or stall together, leaders whose disk hangs for a moment, slow state machines and snapshots, and nodes with
//! little CPU time. None of them stops a node, so the cluster keeps working while the other faults strike.
//!
//! These faults have a random stream of their own, so a seed that enables none of them runs as if they did not exist.

use crate::scheduled_event::ScheduledEvent;
use crate::switches::Switches;
use crate::testbed::Testbed;
use crate::time::{MILLISECOND, SECOND};
use std::time::Duration;
use tidelog_sim::{Bandwidth, LinkShape, Random, Rate};

/// The range of the time between two faults.
const INTERVAL_NS: (u64, u64) = (SECOND / 2, 5 * SECOND);
/// The extra times that a slow flush takes. The last is longer than every election timeout.
const FLUSH_DELAYS_MS: [u64; 6] = [5, 20, 60, 200, 400, 1_100];
/// The extra times that a state machine takes to apply a batch, or to produce a chunk of a snapshot.
const CALL_DELAYS_MS: [u64; 4] = [30, 200, 700, 2_500];
/// The CPU time that a node gets in 100 ms, in microseconds. A node under heavy load would use about 5,000.
const CPU_QUOTAS_US: [u64; 3] = [500, 1_500, 5_000];
/// The bandwidths of links and cards. Heavy load is about 10 Mbit/s, which overloads the lowest.
const BANDWIDTHS_MBIT: [u64; 4] = [8, 25, 100, 1_000];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GrayFault {
    /// The links and cards of the nodes get new shapes, which last until this fault is drawn again.
    ShapeNetwork,
    /// Any number of disks flush slowly, until this fault is drawn again.
    SlowFlushes,
    /// A leader's disk hangs for about as long as a handover takes. Meanwhile the leader commits entries that its own
    /// disk does not have, and in half of the cases it then loses power.
    HangLeaderDiskBriefly,
    /// All disks hang together, as the volumes of one storage system do, and resume one after the other.
    SharedStall,
    /// The state machines of any number of nodes apply slowly, until this fault is drawn again.
    SlowStateMachines,
    /// The snapshots of any number of nodes are slow or fail, until this fault is drawn again.
    BadSnapshots,
    /// A node gets little CPU time for the rest of the faults.
    LimitCpu,
}

impl GrayFault {
    const ALL: [GrayFault; 7] = [
        GrayFault::ShapeNetwork,
        GrayFault::SlowFlushes,
        GrayFault::HangLeaderDiskBriefly,
        GrayFault::SharedStall,
        GrayFault::SlowStateMachines,
        GrayFault::BadSnapshots,
        GrayFault::LimitCpu,
    ];

    const fn switch(self) -> &'static str {
        match self {
            GrayFault::ShapeNetwork => "shape-network",
            GrayFault::SlowFlushes => "slow-flushes",
            GrayFault::HangLeaderDiskBriefly => "hang-leader-disk-briefly",
            GrayFault::SharedStall => "shared-stalls",
            GrayFault::SlowStateMachines => "slow-state-machines",
            GrayFault::BadSnapshots => "bad-snapshots",
            GrayFault::LimitCpu => "little-cpu",
        }
    }

    /// The percentage of the seeds that have this fault.
    const fn percent(self) -> u64 {
        match self {
            GrayFault::SharedStall | GrayFault::LimitCpu => 10,
            _ => 20,
        }
    }

    /// Returns the name of this fault in reports.
    const fn name(self) -> &'static str {
        match self {
            GrayFault::ShapeNetwork => "network: narrow, long or lossy links",
            GrayFault::SlowFlushes => "disk: slow flushes",
            GrayFault::HangLeaderDiskBriefly => "disk: a leader's hangs briefly",
            GrayFault::SharedStall => "disk: all stall together",
            GrayFault::SlowStateMachines => "state machines: slow to apply",
            GrayFault::BadSnapshots => "state machines: slow or failing snapshots",
            GrayFault::LimitCpu => "process: little CPU time",
        }
    }
}

/// The gray failures of one run.
#[derive(Debug)]
pub(crate) struct GrayFaults {
    random: Random,
    enabled: Vec<GrayFault>,
    /// The longest delay that a disk or a state machine has had, in nanoseconds.
    delay_max_ns: u64,
}

impl GrayFaults {
    /// Creates the state of a run in which no gray failure is enabled yet.
    pub(crate) fn new(seed: u64) -> GrayFaults {
        GrayFaults { random: Random::new(seed ^ 0x62A7_FA17), enabled: Vec::new(), delay_max_ns: 0 }
    }

    /// Enables the kinds of faults whose switches are on.
    pub(crate) fn enable(&mut self, switches: &Switches) {
        self.enabled = GrayFault::ALL
            .into_iter()
            .filter(|fault| switches.is_on(fault.switch(), fault.percent()))
            .collect();
    }

    /// Returns the names of these faults in reports.
    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        GrayFault::ALL.into_iter().map(GrayFault::name)
    }

    /// Returns the random stream of the gray failures. The trials of progress, which inject such failures too, share
    /// it.
    pub(crate) fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// Returns the longest time for which a slow flush or call may still be in flight after the faults end.
    pub(crate) const fn delay_max_ns(&self) -> u64 {
        self.delay_max_ns
    }

    /// Schedules the first gray failure for shortly after `from_ns`, if the seed has enabled any.
    pub(crate) fn start(&mut self, testbed: &Testbed, from_ns: u64) {
        if !self.enabled.is_empty() {
            testbed.schedule_at(from_ns + self.random.below(2 * SECOND), ScheduledEvent::GrayFault);
        }
    }

    /// Handles [`ScheduledEvent::GrayFault`]: injects one gray failure and schedules the next, unless faults have
    /// ended.
    pub(crate) fn inject_next(&mut self, testbed: &mut Testbed) {
        let Some(fault) = self.random.pick(&self.enabled).copied().filter(|_| !testbed.is_fault_free())
        else {
            return;
        };
        testbed.fault_counts.record(fault.name());
        tracing::info!(ms = testbed.now() / MILLISECOND, "simulator: {}", fault.name());
        match fault {
            GrayFault::ShapeNetwork => self.shape_network(testbed),
            GrayFault::SlowFlushes => self.slow_down_flushes(testbed),
            GrayFault::HangLeaderDiskBriefly => self.hang_leader_disk_briefly(testbed),
            GrayFault::SharedStall => self.stall_all_disks(testbed),
            GrayFault::SlowStateMachines => self.delay_calls(testbed, "apply"),
            GrayFault::BadSnapshots => self.impair_snapshots(testbed),
            GrayFault::LimitCpu => self.limit_cpu(testbed),
        }
        let interval_ns = testbed.profile.pace.draw_ns(INTERVAL_NS, &mut self.random);
        testbed.schedule_after(interval_ns, ScheduledEvent::GrayFault);
    }

    fn shape_network(&mut self, testbed: &Testbed) {
        let Testbed { world, profile, .. } = testbed;
        world.clear_shapes();
        for node in &profile.nodes {
            for other in profile.nodes.iter().filter(|other| *other > node) {
                if self.random.below(3) != 0 {
                    world.shape_link(*node, *other, self.draw_link(profile.election_timeout));
                }
            }
            if let Some(bandwidth) = self.draw_bandwidth().filter(|_| self.random.below(4) == 0) {
                world.shape_card(*node, bandwidth);
            }
        }
    }

    fn slow_down_flushes(&mut self, testbed: &mut Testbed) {
        for node in testbed.profile.nodes.clone() {
            let delay_ms = self.random.pick(&FLUSH_DELAYS_MS).copied().filter(|_| self.random.below(5) < 2);
            let delay_ns = delay_ms.unwrap_or(0) * MILLISECOND;
            self.delay_max_ns = self.delay_max_ns.max(delay_ns);
            testbed.set_flush_delay(node, Duration::from_nanos(delay_ns));
        }
    }

    fn hang_leader_disk_briefly(&mut self, testbed: &Testbed) {
        let partitions = Vec::from_iter(crate::profile::with_core(testbed.checkers.partitions()));
        let Some(leader) =
            self.random.pick(&partitions).and_then(|partition| testbed.checkers.leader(*partition))
        else {
            return;
        };
        let hang_ns = self.random.between((20 * MILLISECOND, 400 * MILLISECOND));
        testbed.world.hang_disk(leader, Duration::from_nanos(hang_ns));
        if self.random.coin() {
            testbed.schedule_after(self.random.below(hang_ns), ScheduledEvent::PowerLoss(leader));
        }
    }

    fn stall_all_disks(&mut self, testbed: &Testbed) {
        let hang_ns = self.random.between((50 * MILLISECOND, SECOND));
        self.delay_max_ns = self.delay_max_ns.max(hang_ns + hang_ns / 4);
        for node in &testbed.profile.nodes {
            testbed.world.hang_disk(*node, Duration::from_nanos(hang_ns + self.random.below(hang_ns / 4)));
        }
    }

    /// Draws a new delay, often none, for the calls with this name on each node.
    fn delay_calls(&mut self, testbed: &mut Testbed, name: &'static str) {
        for node in testbed.profile.nodes.clone() {
            let delay_ms = self.random.pick(&CALL_DELAYS_MS).copied().filter(|_| self.random.coin());
            let delay_ns = delay_ms.unwrap_or(0) * MILLISECOND;
            self.delay_max_ns = self.delay_max_ns.max(delay_ns);
            testbed.set_call_delay(node, name, Duration::from_nanos(delay_ns));
        }
    }

    fn impair_snapshots(&mut self, testbed: &mut Testbed) {
        self.delay_calls(testbed, "read");
        for node in testbed.cluster.nodes.values() {
            node.journal.set_fails_snapshots(self.random.below(4) == 0);
        }
    }

    fn limit_cpu(&mut self, testbed: &mut Testbed) {
        if let Some((node, quota_us)) =
            self.random.pick(&testbed.profile.nodes).zip(self.random.pick(&CPU_QUOTAS_US))
        {
            testbed.slowdowns.limit_cpu(*node, Duration::from_micros(*quota_us));
        }
    }

    fn draw_bandwidth(&mut self) -> Option<Bandwidth> {
        self.random.pick(&BANDWIDTHS_MBIT).copied().map(Bandwidth::mbit)
    }

    fn draw_link(&mut self, election_timeout: Duration) -> LinkShape {
        LinkShape {
            round_trip: election_timeout * self.random.below(20) as u32 / 100,
            bandwidth: self.draw_bandwidth(),
            loss: if self.random.below(3) == 0 { Rate(self.random.below(5_000) as u32) } else { Rate::NEVER },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gray_faults_recur_until_the_fault_free_phase() {
        let mut testbed = Testbed::started(1);
        let mut gray = GrayFaults { enabled: vec![GrayFault::ShapeNetwork], ..GrayFaults::new(1) };
        gray.start(&testbed, testbed.now());
        let mut inject_for = |testbed: &mut Testbed, duration_ns| {
            testbed.run_for(duration_ns, |testbed, _| gray.inject_next(testbed));
            testbed.fault_counts.get(GrayFault::ShapeNetwork.name())
        };
        let injected = inject_for(&mut testbed, 2 * SECOND + INTERVAL_NS.1);
        assert!(injected >= 2);
        testbed.set_fault_free();
        assert_eq!(inject_for(&mut testbed, INTERVAL_NS.1), injected);
    }
}
