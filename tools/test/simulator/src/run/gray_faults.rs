//! Gray failures under random faults: networks with a low bandwidth, a long round trip or packet loss, disks that stay
//! slow, and leaders whose disk hangs for a moment. Nothing returns an error, so the cluster keeps working while the
//! other faults strike.
//!
//! These faults have a random stream of their own, so a seed that enables none of them runs as if they did not exist.

use super::{ALARM_GRAY_FAULT, ALARM_POWER_LOSS, Run, SECOND};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_sim::{Bandwidth, LinkShape, Random, Rate};

const MILLISECOND: u64 = 1_000_000;
/// The range of the time between two faults.
const INTERVAL_NS: (u64, u64) = (SECOND / 2, 5 * SECOND);
/// The extra times that a slow flush takes. The last is longer than every election timeout.
const FLUSH_DELAYS_MS: [u64; 6] = [5, 20, 60, 200, 400, 1_100];
/// The bandwidths of links and cards. The clients write about 10 Mbit/s, so the lowest is overloaded.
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
}

impl GrayFault {
    const ALL: [GrayFault; 3] =
        [GrayFault::ShapeNetwork, GrayFault::SlowFlushes, GrayFault::HangLeaderDiskBriefly];

    /// Returns the name of this fault in reports.
    const fn name(self) -> &'static str {
        match self {
            GrayFault::ShapeNetwork => "driver: network shaped",
            GrayFault::SlowFlushes => "driver: disks flush slowly",
            GrayFault::HangLeaderDiskBriefly => "driver: disk of a leader hangs briefly",
        }
    }
}

/// The gray failures of one run.
#[derive(Debug)]
pub(super) struct GrayFaults {
    pub(super) random: Random,
    enabled: Vec<GrayFault>,
    /// The current delay of each slow disk.
    flush_delays: BTreeMap<u64, Duration>,
    /// The longest delay that a disk has had, in nanoseconds.
    flush_delay_max_ns: u64,
}

impl GrayFaults {
    /// Enables each kind of fault for one seed in three.
    pub(super) fn draw(seed: u64) -> GrayFaults {
        let mut random = Random::new(seed ^ 0x62A7_FA17);
        let enabled = GrayFault::ALL.into_iter().filter(|_| random.below(3) == 0).collect();
        GrayFaults { random, enabled, flush_delays: BTreeMap::new(), flush_delay_max_ns: 0 }
    }

    /// Returns the names of these faults in reports.
    pub(super) fn names() -> impl Iterator<Item = &'static str> {
        GrayFault::ALL.into_iter().map(GrayFault::name)
    }

    /// Returns the extra time that a flush of the node's disk takes now.
    pub(super) fn flush_delay(&self, node: u64) -> Duration {
        self.flush_delays.get(&node).copied().unwrap_or_default()
    }

    /// Returns the longest time for which a slow flush may still be in flight after the faults end.
    pub(super) const fn flush_delay_max_ns(&self) -> u64 {
        self.flush_delay_max_ns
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

impl Run {
    /// Sets the alarm for the first gray failure, if the seed has enabled any.
    pub(super) fn start_gray_faults(&mut self) {
        if !self.gray.enabled.is_empty() {
            let at_ns = self.schedule.plan_from_ns + self.gray.random.below(2 * SECOND);
            self.world.set_alarm(at_ns, ALARM_GRAY_FAULT);
        }
    }

    /// Injects one gray failure, and sets the alarm for the next.
    pub(super) fn inject_gray_fault(&mut self) {
        let Some(fault) = self.gray.random.pick(&self.gray.enabled).copied().filter(|_| !self.fault_free)
        else {
            return;
        };
        *self.fault_counts.entry(fault.name()).or_insert(0) += 1;
        tracing::info!(ms = self.world.now() / MILLISECOND, "simulator: {}", fault.name());
        match fault {
            GrayFault::ShapeNetwork => self.shape_network(),
            GrayFault::SlowFlushes => self.slow_down_flushes(),
            GrayFault::HangLeaderDiskBriefly => self.hang_leader_disk_briefly(),
        }
        self.world.set_alarm(self.world.now() + self.gray.random.between(INTERVAL_NS), ALARM_GRAY_FAULT);
    }

    fn shape_network(&mut self) {
        let Run { world, profile, gray, .. } = self;
        world.clear_shapes();
        for node in &profile.nodes {
            for other in profile.nodes.iter().filter(|other| *other > node) {
                if gray.random.below(3) != 0 {
                    world.shape_link(*node, *other, gray.draw_link(profile.election_timeout));
                }
            }
            if let Some(bandwidth) = gray.draw_bandwidth().filter(|_| gray.random.below(4) == 0) {
                world.shape_card(*node, bandwidth);
            }
        }
    }

    fn slow_down_flushes(&mut self) {
        let Run { world, profile, gray, .. } = self;
        for node in &profile.nodes {
            let delay_ms = gray.random.pick(&FLUSH_DELAYS_MS).copied().filter(|_| gray.random.below(5) < 2);
            let delay_ns = delay_ms.unwrap_or(0) * MILLISECOND;
            gray.flush_delays.insert(*node, Duration::from_nanos(delay_ns));
            gray.flush_delay_max_ns = gray.flush_delay_max_ns.max(delay_ns);
            world.slow_flushes(*node, Duration::from_nanos(delay_ns));
        }
    }

    fn hang_leader_disk_briefly(&mut self) {
        let Run { world, checkers, gray, .. } = self;
        let partitions = Vec::from_iter(crate::profile::with_core(checkers.partitions()));
        let Some(leader) = gray.random.pick(&partitions).and_then(|partition| checkers.leader(*partition))
        else {
            return;
        };
        let hang_ns = gray.random.between((20 * MILLISECOND, 400 * MILLISECOND));
        world.hang_disk(leader, Duration::from_nanos(hang_ns));
        if gray.random.coin() {
            world.set_alarm(world.now() + gray.random.below(hang_ns), ALARM_POWER_LOSS + leader);
        }
    }
}
