//! The faults that the simulated world injects by itself. Each group of them has a [switch](crate::switches).

use super::Pace;
use crate::switches::Switches;
use tidelog_sim::{DiskFaults, FaultPlan, Nemesis, NetFaults, Rate};

/// Copies one group of faults from the second plan to the first.
type CopyGroup = fn(&mut FaultPlan, &FaultPlan);

/// The groups of faults, each with its switch and the percentage of seeds that have it.
const GROUPS: [(&str, u64, CopyGroup); 11] = [
    ("world-disk-errors", 40, |plan, from| {
        plan.disk = DiskFaults { stall: plan.disk.stall, ..from.disk };
    }),
    ("world-disk-stalls", 25, |plan, from| plan.disk.stall = from.disk.stall),
    ("world-network", 50, |plan, from| plan.net = NetFaults { delay_ns: plan.net.delay_ns, ..from.net }),
    ("world-crashes", 25, |plan, from| plan.nemesis.crash_every_ns = from.nemesis.crash_every_ns),
    ("world-kills", 20, |plan, from| plan.nemesis.kill_every_ns = from.nemesis.kill_every_ns),
    ("world-partitions", 40, |plan, from| plan.nemesis.partition_every_ns = from.nemesis.partition_every_ns),
    ("world-pauses", 25, |plan, from| plan.nemesis.pause_every_ns = from.nemesis.pause_every_ns),
    ("world-clock-jumps", 35, |plan, from| plan.nemesis.jump_every_ns = from.nemesis.jump_every_ns),
    ("world-clock-drift", 50, |plan, from| plan.drift_ppm_max = from.drift_ppm_max),
    ("world-slow-disks", 25, |plan, from| plan.nemesis.slow_every_ns = from.nemesis.slow_every_ns),
    ("world-full-disks", 20, |plan, from| plan.nemesis.full_every_ns = from.nemesis.full_every_ns),
];

/// The factor by which the faults of single operations are more likely in a short run, which has few operations.
const SHORT_RATE_FACTOR: u32 = 8;

/// Draws a plan with the groups of faults whose switches are on.
pub(super) fn draw(switches: &Switches, nodes: &[u64], pace: Pace) -> FaultPlan {
    // This plan only provides the durations and magnitudes of the faults.
    let mut plan = FaultPlan::from_seed(switches.random("world").bits(), nodes);
    let stall_ns = plan.disk.stall_ns;
    for (name, percent, copy_group) in GROUPS {
        copy_group(&mut plan, &FaultPlan::none());
        if switches.is_on(name, percent) {
            // A random plan may have none of the group's faults, so draw until one has some.
            let mut random = switches.random(name);
            let without_group = plan.clone();
            while plan == without_group {
                copy_group(&mut plan, &FaultPlan::from_seed(random.bits(), nodes));
                plan.disk.stall_ns = without_group.disk.stall_ns;
            }
        }
    }
    plan.disk.stall_ns = (stall_ns.0, pace.shorten(stall_ns.1).max(stall_ns.0));
    if pace == Pace::Short {
        raise_rates(&mut plan);
        shorten_periods(&mut plan.nemesis);
    }
    plan
}

fn raise_rates(FaultPlan { disk, net, .. }: &mut FaultPlan) {
    let rates = [
        &mut disk.write_error,
        &mut disk.short_write,
        &mut disk.sync_error,
        &mut disk.read_error,
        &mut disk.no_space,
        &mut disk.stall,
        &mut net.break_connection,
    ];
    for rate in rates {
        *rate = Rate(rate.0 * SHORT_RATE_FACTOR);
    }
}

fn shorten_periods(nemesis: &mut Nemesis) {
    let periods_ns = [
        &mut nemesis.crash_every_ns,
        &mut nemesis.kill_every_ns,
        &mut nemesis.partition_every_ns,
        &mut nemesis.partition_for_ns.1,
        &mut nemesis.pause_every_ns,
        &mut nemesis.pause_for_ns.1,
        &mut nemesis.jump_every_ns,
        &mut nemesis.slow_every_ns,
        &mut nemesis.full_every_ns,
        &mut nemesis.full_for_ns.1,
    ];
    for period_ns in periods_ns {
        *period_ns = Pace::Short.shorten(*period_ns);
    }
}
