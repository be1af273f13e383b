//! The fault schedule of a run. The simulated world injects faults by its own plan. The *driver*, which is the main
//! loop of the run, injects further faults that require knowledge of the cluster, such as which node leads. Each kind
//! of fault has a [switch](crate::switches), and draws its times from the stream of that switch.

mod world_plan;

use crate::corruption;
use crate::profile::Profile;
use crate::switches::Switches;
use crate::time::{SECOND, nanos};
use std::time::Duration;
use tidelog_sim::{CrashPoint, FaultPlan, Random, Rate};

/// The range of the duration of a disk stall that the driver injects.
pub(crate) const STALL_NS: (u64, u64) = (2 * SECOND, 6 * SECOND);
/// The time of the earliest faults, by which a cluster has usually bootstrapped and elected its leaders.
pub(crate) const FAULTS_FROM_NS: u64 = SECOND;

/// How long a run and its faults last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pace {
    /// A few seconds with many brief faults. Such runs find the most per CPU second.
    Short,
    /// Tens of seconds, so that the cluster ages and faults outlast its timeouts.
    Long,
}

impl Pace {
    pub(crate) fn draw(switches: &Switches) -> Pace {
        if switches.is_on("long", 2) { Pace::Long } else { Pace::Short }
    }

    /// Draws the simulated seconds under faults.
    pub(crate) fn draw_seconds(self, switches: &Switches) -> u64 {
        switches.random("long").between(match self {
            Pace::Short => (6, 7),
            Pace::Long => (20, 45),
        })
    }

    /// Adapts a duration that suits a long run to this pace.
    pub(crate) const fn shorten(self, duration_ns: u64) -> u64 {
        match self {
            Pace::Short => duration_ns / 3,
            Pace::Long => duration_ns,
        }
    }

    /// Draws a duration from a range that suits a long run, and adapts it to this pace.
    pub(crate) fn draw_ns(self, range_ns: (u64, u64), random: &mut Random) -> u64 {
        self.shorten(random.between(range_ns))
    }
}

/// A fault that the driver injects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum InjectedFault {
    /// Power loss of one node.
    Crash,
    /// One process is killed.
    Kill,
    /// Power loss of all nodes at the same time.
    CrashAll,
    /// All nodes lose power during their next write, which loses one sector. They often tear the same entries.
    TearAll,
    /// All processes are killed at the same time.
    KillAll,
    /// Power loss of a leader.
    CrashLeader,
    /// A leader's machine pauses for a few election timeouts and then resumes.
    PauseLeader,
    /// A leader is partitioned from all other nodes.
    IsolateLeader,
    /// A follower is partitioned for so long that its leader may remove the entries that the follower is missing.
    IsolateFollower,
    /// A follower's disk stalls while it writes entries that no other follower received, and the leader that sent them
    /// is deposed.
    StallAndDepose,
    /// A disk hangs for a long time without returning an error.
    HangDisk,
    /// A leader's disk hangs.
    HangLeaderDisk,
    /// For a long time, a disk is so slow that each write takes about one stall timeout, which is the time after which
    /// a node considers its disk stalled.
    SlowDisk,
    /// One process is stopped cleanly.
    Stop,
    /// A leader's process is stopped cleanly, while all disks hang for longer than it waits for its requests.
    StopWhileHung,
    /// Power loss of one node before, during or after one of its next disk operations.
    CrashAtOperation,
    /// Bytes on disks are corrupted, limited by the fault atlas to what the cluster can repair. See
    /// [`crate::corruption`].
    Corruption,
    /// A disk loses a log tail that was not replicated to all voters. See [`crate::faults::lone_tail`].
    LoneTail,
    /// A process dies on a full disk and restarts while the disk is still full. Later the disk gets a little free
    /// space, and finally its full capacity.
    RestartWhileFull,
    /// Power loss of a node during WAL recovery. Injected when the node boots, not by the schedule.
    CrashInRecovery,
    /// A node is started on a copy of its data directory. See [`crate::faults::directories`].
    CopyDirectory,
    /// A second process is started on a copy of a running node's data directory.
    DuplicateDirectory,
    /// A node temporarily restarts with an empty disk.
    WipeDirectory,
    /// A WAL segment is missing when its node starts. See [`crate::faults::segment_loss`].
    LoseSegment,
    /// A segment file has been truncated when its node starts.
    TruncateSegment,
    /// An old segment, a sorted segment or a segment summary is lost permanently.
    LoseFile,
    /// A bit of a snapshot file is flipped. See [`crate::faults::snapshot_corruption`].
    CorruptSnapshot,
    /// Power loss of an initial member during the bootstrap. Injected at the first boots.
    CrashInBootstrap,
    /// An initial member's disk is emptied before the bootstrap. Injected after the first boots.
    WipeInitialMember,
    /// A disk is rolled back to an earlier state. Injected by the [operator](crate::operator).
    RollBackDisk,
}

/// The faults that the schedule injects, each with its switch and the percentage of seeds that have it. The others are
/// injected at specific points of a run.
const SCHEDULED_FAULTS: &[(InjectedFault, &str, u64)] = &[
    (InjectedFault::Crash, "crash", 85),
    (InjectedFault::Kill, "kill", 35),
    (InjectedFault::CrashAll, "crash-all", 15),
    (InjectedFault::TearAll, "tear-all", 12),
    (InjectedFault::KillAll, "kill-all", 10),
    (InjectedFault::CrashLeader, "crash-leader", 30),
    (InjectedFault::PauseLeader, "pause-leader", 40),
    (InjectedFault::IsolateLeader, "isolate-leader", 30),
    (InjectedFault::IsolateFollower, "isolate-follower", 15),
    (InjectedFault::StallAndDepose, "stall-and-depose", 20),
    (InjectedFault::HangDisk, "hang-disk", 8),
    (InjectedFault::HangLeaderDisk, "hang-leader-disk", 8),
    (InjectedFault::SlowDisk, "slow-disk", 8),
    (InjectedFault::Stop, "stop", 20),
    (InjectedFault::StopWhileHung, "stop-while-hung", 2),
    (InjectedFault::CrashAtOperation, "crash-at-operation", 35),
    (InjectedFault::Corruption, "corruption", 30),
    (InjectedFault::LoneTail, "lone-tail", 10),
    (InjectedFault::RestartWhileFull, "restart-while-full", 12),
    (InjectedFault::CopyDirectory, "copy-directory", 6),
    (InjectedFault::DuplicateDirectory, "duplicate-directory", 6),
    (InjectedFault::WipeDirectory, "wipe-directory", 12),
    (InjectedFault::LoseSegment, "lose-segment", 12),
    (InjectedFault::TruncateSegment, "truncate-segment", 12),
    (InjectedFault::LoseFile, "lose-file", 15),
    (InjectedFault::CorruptSnapshot, "corrupt-snapshot", 60),
];

const FAULT_NAMES: [(InjectedFault, &str); 30] = [
    (InjectedFault::Crash, "process: one node loses power"),
    (InjectedFault::Kill, "process: one node is killed"),
    (InjectedFault::CrashAll, "process: all nodes lose power"),
    (InjectedFault::TearAll, "process: all nodes lose power and tear a write"),
    (InjectedFault::KillAll, "process: all nodes are killed"),
    (InjectedFault::CrashLeader, "process: a leader loses power"),
    (InjectedFault::PauseLeader, "process: a leader is paused"),
    (InjectedFault::IsolateLeader, "network: a leader is isolated"),
    (InjectedFault::IsolateFollower, "network: a follower is isolated for long"),
    (InjectedFault::StallAndDepose, "disk: stalls on the follower of a deposed leader"),
    (InjectedFault::HangDisk, "disk: hangs"),
    (InjectedFault::HangLeaderDisk, "disk: a leader's hangs"),
    (InjectedFault::SlowDisk, "disk: very slow"),
    (InjectedFault::Stop, "process: clean stop"),
    (InjectedFault::StopWhileHung, "process: clean stop while the disks hang"),
    (InjectedFault::CrashAtOperation, "process: crash at a disk operation"),
    (InjectedFault::Corruption, "corruption: scheduled"),
    (InjectedFault::LoneTail, "corruption: a tail that few nodes have"),
    (InjectedFault::RestartWhileFull, "disk: full at a restart"),
    (InjectedFault::CrashInRecovery, "process: crash during WAL recovery"),
    (InjectedFault::CopyDirectory, "directory: copied"),
    (InjectedFault::DuplicateDirectory, "directory: duplicated"),
    (InjectedFault::WipeDirectory, "directory: wiped"),
    (InjectedFault::LoseSegment, "directory: segment lost"),
    (InjectedFault::TruncateSegment, "directory: segment truncated"),
    (InjectedFault::LoseFile, "directory: old file lost permanently"),
    (InjectedFault::CorruptSnapshot, "corruption: snapshot"),
    (InjectedFault::CrashInBootstrap, "process: crash during the bootstrap"),
    (InjectedFault::WipeInitialMember, "directory: initial member wiped"),
    (InjectedFault::RollBackDisk, "directory: rolled back"),
];

impl InjectedFault {
    /// Returns the name of this fault in reports.
    pub(crate) fn name(self) -> &'static str {
        FAULT_NAMES.iter().find(|(fault, _)| *fault == self).map_or("", |(_, name)| name)
    }

    /// Returns the names of all faults that the driver may inject.
    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        FAULT_NAMES.iter().map(|(_, name)| *name).chain(corruption::names())
    }
}

/// The faults of one run: the world's plan, and the faults that the driver injects at fixed times.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    pub(crate) plan: FaultPlan,
    /// The time at which the world's fault plan takes effect.
    pub(crate) plan_from_ns: u64,
    /// The driver's faults, each with its time in nanoseconds.
    pub(crate) faults: Vec<(u64, InjectedFault)>,
    /// The range of the time for which a node stays down after its process ends.
    pub(crate) downtime_ns: (u64, u64),
    /// Whether some boots lose power during WAL recovery.
    pub(crate) crashes_in_recovery: bool,
    pace: Pace,
}

impl Schedule {
    /// Draws the faults whose switches are on, for a run with `seconds` of faults.
    pub(crate) fn draw(switches: &Switches, profile: &Profile, seconds: u64) -> Schedule {
        let pace = profile.pace;
        let end_ns = (seconds * SECOND).max(2 * FAULTS_FROM_NS);
        // Each kind strikes once or twice in each period of this length.
        let periods = (end_ns / pace.shorten(20 * SECOND)).max(1);
        let mut faults = Vec::new();
        for &(fault, name, percent) in SCHEDULED_FAULTS {
            if !switches.is_on(name, percent) {
                continue;
            }
            let mut random = switches.random(name);
            let (count_max, times_ns) = match fault {
                InjectedFault::Corruption => (5, (FAULTS_FROM_NS, end_ns)),
                // Old files exist only late in a run.
                InjectedFault::LoseFile => (1, (end_ns / 2, end_ns)),
                // The follower must be back in time to catch up under faults.
                InjectedFault::IsolateFollower => (2, (FAULTS_FROM_NS, 2 * end_ns / 3)),
                // The stop must time out before the faults end.
                InjectedFault::StopWhileHung => (1, (FAULTS_FROM_NS, 2 * FAULTS_FROM_NS)),
                _ => (2, (FAULTS_FROM_NS, end_ns)),
            };
            for _ in 0..random.between((periods, count_max * periods)) {
                faults.push((random.between(times_ns), fault));
            }
        }
        faults.sort_unstable();
        let mut plan = world_plan::draw(switches, &profile.nodes, pace);
        plan.drift_ppm_max = profile.extreme_drift_ppm.unwrap_or(plan.drift_ppm_max);
        let mut random = switches.random("schedule");
        Schedule {
            plan,
            plan_from_ns: if random.coin() { 0 } else { FAULTS_FROM_NS },
            faults,
            downtime_ns: (10_000_000, pace.draw_ns((100_000_000, 3 * SECOND), &mut random)),
            crashes_in_recovery: switches.is_on("crash-in-recovery", 40),
            pace,
        }
    }

    /// Returns the seconds by which a run's faults are extended, so that a stop on a hung disk can time out.
    pub(crate) fn extra_seconds(switches: &Switches) -> u64 {
        let stops_while_hung = |&(fault, name, percent): &(InjectedFault, &'static str, u64)| {
            fault == InjectedFault::StopWhileHung && switches.is_on(name, percent)
        };
        if SCHEDULED_FAULTS.iter().any(stops_while_hung) { 4 } else { 0 }
    }

    /// Begins the run with the loss of a log tail, if the schedule has such a fault. That fault takes seconds and any
    /// other fault would disrupt it, so the others are delayed.
    pub(crate) fn begin_with_lone_tail(&mut self) {
        const OTHERS_FROM_NS: u64 = 5 * SECOND;
        if self.faults.iter().any(|(_, fault)| *fault == InjectedFault::LoneTail) {
            self.faults.iter_mut().for_each(|(at_ns, _)| *at_ns = (*at_ns).max(OTHERS_FROM_NS + *at_ns / 3));
            self.faults.insert(0, (FAULTS_FROM_NS, InjectedFault::LoneTail));
            self.plan_from_ns = OTHERS_FROM_NS;
        }
    }

    /// A schedule without faults.
    #[cfg(test)]
    pub(crate) fn none() -> Schedule {
        Schedule {
            plan: FaultPlan::none(),
            plan_from_ns: 0,
            faults: Vec::new(),
            downtime_ns: (SECOND, SECOND),
            crashes_in_recovery: false,
            pace: Pace::Long,
        }
    }

    /// Draws one of the next `within` disk operations, and whether the crash comes before, during or after it.
    pub(crate) fn draw_crash_point(random: &mut Random, within: u64) -> (u64, CrashPoint) {
        let moment = *random
            .pick(&[CrashPoint::Before, CrashPoint::Inside, CrashPoint::After])
            .unwrap_or(&CrashPoint::Inside);
        (random.below(within), moment)
    }

    /// Returns the longest time for which an operation may still stall after the faults end.
    pub(crate) fn stall_max_ns(&self) -> u64 {
        let planned_ns = if self.plan.disk.stall == Rate::NEVER { 0 } else { self.plan.disk.stall_ns.1 };
        let injects_stall = self.faults.iter().any(|(_, fault)| *fault == InjectedFault::StallAndDepose);
        planned_ns.max(if injects_stall { self.pace.shorten(STALL_NS.1) } else { 0 })
    }

    /// Draws how long a disk hangs or is slow: usually seconds, and occasionally minutes.
    pub(crate) fn draw_hang(pace: Pace, random: &mut Random) -> Duration {
        let max_ns = if random.below(8) == 0 { 120 * SECOND } else { 20 * SECOND };
        Duration::from_nanos(pace.draw_ns((5 * SECOND, max_ns), random))
    }

    /// Draws a slowdown factor with which a write takes about one stall timeout.
    pub(crate) fn draw_slowdown(random: &mut Random) -> u64 {
        random.between((200, 1_500))
    }

    /// Draws how long a leader is unreachable. Sometimes this is long enough for clients to switch to a new leader and
    /// commit there.
    pub(crate) fn draw_pause(random: &mut Random, profile: &Profile) -> Duration {
        let timeout_ns = nanos(profile.election_timeout);
        let max_timeouts = match profile.pace {
            Pace::Long if random.coin() => 24,
            _ => 6,
        };
        Duration::from_nanos(random.between((timeout_ns, max_timeouts * timeout_ns)))
    }
}
