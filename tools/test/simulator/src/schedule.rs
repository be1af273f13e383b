//! The fault schedule of a run. The simulated world has its own fault plan, which enables a random subset of its faults
//! for each seed (swarm testing). The *driver*, which is the main loop of the run, injects further faults that require
//! knowledge of the cluster, such as which node leads. These make sure that every seed goes through a few recoveries.

use crate::time::{SECOND, nanos};
use crate::{SimOptions, corruption};
use std::time::Duration;
use tidelog_sim::{CrashPoint, FaultPlan, Random, Rate};

/// The range of the duration of a disk stall that the driver injects.
pub(crate) const STALL_NS: (u64, u64) = (2 * SECOND, 6 * SECOND);

/// A fault that the driver injects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum InjectedFault {
    /// Power loss of one node.
    Crash,
    /// One process is killed.
    Kill,
    /// Power loss of all nodes at the same time.
    CrashAll,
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
    /// Power loss of an initial member during the bootstrap. Injected at the first boots.
    CrashInBootstrap,
    /// An initial member's disk is emptied before the bootstrap. Injected after the first boots.
    WipeInitialMember,
    /// A disk is rolled back to an earlier state. Injected after the other faults have ended.
    RollBackDisk,
}

/// The faults that are injected at specific points of a run instead of by the schedule.
const UNSCHEDULED_FAULTS: [InjectedFault; 4] = [
    InjectedFault::CrashInRecovery,
    InjectedFault::CrashInBootstrap,
    InjectedFault::WipeInitialMember,
    InjectedFault::RollBackDisk,
];

const FAULT_NAMES: [(InjectedFault, &str); 27] = [
    (InjectedFault::Crash, "process: one node loses power"),
    (InjectedFault::Kill, "process: one node is killed"),
    (InjectedFault::CrashAll, "process: all nodes lose power"),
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

    /// Whether this can be one of the first three faults of a schedule. Otherwise a crash or a kill replaces it there.
    fn may_come_first(self) -> bool {
        !matches!(
            self,
            InjectedFault::PauseLeader
                | InjectedFault::IsolateLeader
                | InjectedFault::IsolateFollower
                | InjectedFault::StallAndDepose
                | InjectedFault::HangDisk
                | InjectedFault::HangLeaderDisk
                | InjectedFault::SlowDisk
                | InjectedFault::Corruption
                | InjectedFault::LoneTail
                | InjectedFault::CopyDirectory
                | InjectedFault::DuplicateDirectory
                | InjectedFault::WipeDirectory
                | InjectedFault::LoseSegment
                | InjectedFault::TruncateSegment
        )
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
}

impl Schedule {
    /// Draws a random schedule.
    pub(crate) fn draw(options: &SimOptions, nodes: &[u64], random: &mut Random) -> Schedule {
        let SimOptions { seed, seconds, corruption, .. } = *options;
        let mut faults = Vec::new();
        // The first three faults end processes. Two more are added, so that other kinds also occur in short runs.
        let fault_count = random.between((3, 3 + seconds / 10)) + 2;
        // Use a random subset of the kinds, because the absence of some faults lets others reach deeper states.
        let mut kinds: Vec<InjectedFault> =
            FAULT_NAMES.iter().map(|(fault, _)| *fault).filter(|_| random.coin()).collect();
        let crashes_in_recovery = kinds.contains(&InjectedFault::CrashInRecovery);
        kinds.retain(|fault| !UNSCHEDULED_FAULTS.contains(fault));
        if corruption && !kinds.contains(&InjectedFault::Corruption) {
            kinds.push(InjectedFault::Corruption);
        }
        for fault_number in 0..fault_count {
            let at_ns = draw_time_ns(seconds, random);
            // The first three faults end processes, whichever kinds are enabled.
            let drawn =
                random.pick(&kinds).copied().filter(|fault| fault_number >= 3 || fault.may_come_first());
            let fault = drawn.unwrap_or_else(|| {
                *random.pick(&[InjectedFault::Crash, InjectedFault::Kill]).unwrap_or(&InjectedFault::Crash)
            });
            faults.push((at_ns, fault));
        }
        faults.extend(Schedule::draw_extra_faults(&kinds, nodes.len(), seconds, random));
        faults.sort_unstable();
        Schedule {
            plan: FaultPlan::from_seed(seed, nodes),
            plan_from_ns: if random.coin() { 0 } else { 2 * SECOND },
            faults,
            downtime_ns: (10_000_000, random.between((100_000_000, 3 * SECOND))),
            crashes_in_recovery,
        }
    }

    /// Draws further faults of the kinds that a run would otherwise get too seldom.
    fn draw_extra_faults(
        kinds: &[InjectedFault],
        node_count: usize,
        seconds: u64,
        random: &mut Random,
    ) -> Vec<(u64, InjectedFault)> {
        let mut faults = Vec::new();
        if kinds.contains(&InjectedFault::Corruption) {
            for _ in 0..random.between((1, 4)) {
                faults.push((draw_time_ns(seconds, random), InjectedFault::Corruption));
            }
        }
        if kinds.contains(&InjectedFault::LoneTail) {
            // Add a few more, because each succeeds only if no other fault interferes.
            for _ in 0..random.between((1, 3)) {
                faults.push((draw_time_ns(seconds, random), InjectedFault::LoneTail));
            }
        }
        // Every run pauses a leader. Otherwise leader leases and the quorum rounds that confirm reads would hardly be
        // tested.
        faults.push((draw_time_ns(seconds, random), InjectedFault::PauseLeader));
        for fault in [
            InjectedFault::CopyDirectory,
            InjectedFault::DuplicateDirectory,
            InjectedFault::WipeDirectory,
            InjectedFault::LoseSegment,
            InjectedFault::TruncateSegment,
        ] {
            if kinds.contains(&fault) {
                faults.push((draw_time_ns(seconds, random), fault));
            }
        }
        if kinds.contains(&InjectedFault::LoseFile) {
            // Inject it late in the run, when old files exist.
            let end = (seconds * SECOND).max(3 * SECOND);
            faults.push((random.between((2 * end / 3, end)), InjectedFault::LoseFile));
        }
        if kinds.contains(&InjectedFault::RestartWhileFull) {
            for _ in 0..random.between((1, 3)) {
                let at_ns = draw_time_ns(seconds, random);
                faults.push((at_ns, InjectedFault::RestartWhileFull));
            }
        }
        if node_count >= 5 {
            // Only with five nodes can a leader and one follower be partitioned away while the rest still form a
            // quorum.
            faults.push((draw_time_ns(seconds, random), InjectedFault::StallAndDepose));
        }
        faults
    }

    /// Adds faults to the first half of a run, so that their consequences overlap with later faults.
    pub(crate) fn add_early(&mut self, faults: &[InjectedFault], seconds: u64, random: &mut Random) {
        for fault in faults {
            let at_ns = random.between((2 * SECOND, (seconds * SECOND / 2).max(3 * SECOND)));
            self.faults.push((at_ns, *fault));
        }
        self.faults.sort_unstable();
    }

    /// Begins the run with the loss of a log tail. That fault takes seconds and any other fault would disrupt it, so
    /// the others are delayed.
    pub(crate) fn begin_with_lone_tail(&mut self) {
        const TAIL_AT_NS: u64 = 3 * SECOND / 2;
        const OTHERS_FROM_NS: u64 = 6 * SECOND;
        self.faults.iter_mut().for_each(|(at_ns, _)| *at_ns = (*at_ns).max(OTHERS_FROM_NS + *at_ns / 3));
        self.faults.insert(0, (TAIL_AT_NS, InjectedFault::LoneTail));
        self.plan_from_ns = OTHERS_FROM_NS;
    }

    /// Draws how long a follower is partitioned, in nanoseconds.
    pub(crate) fn draw_isolation_ns(random: &mut Random) -> u64 {
        random.between((2 * SECOND, 8 * SECOND))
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
        planned_ns.max(if injects_stall { STALL_NS.1 } else { 0 })
    }

    /// Draws how long a disk hangs or is slow: usually seconds, and occasionally minutes.
    pub(crate) fn draw_hang(random: &mut Random) -> Duration {
        let max_ns = if random.below(8) == 0 { 120 * SECOND } else { 20 * SECOND };
        Duration::from_nanos(random.between((5 * SECOND, max_ns)))
    }

    /// Draws a slowdown factor with which a write takes about one stall timeout.
    pub(crate) fn draw_slowdown(random: &mut Random) -> u64 {
        random.between((200, 1_500))
    }

    /// Draws how long a leader is unreachable. Sometimes this is long enough for clients to switch to a new leader and
    /// commit there.
    pub(crate) fn draw_pause(random: &mut Random, election_timeout: Duration) -> Duration {
        let timeout_ns = nanos(election_timeout);
        let max_timeouts = if random.coin() { 6 } else { 24 };
        Duration::from_nanos(random.between((timeout_ns, max_timeouts * timeout_ns)))
    }
}

/// Draws the time of a fault in a run that has `seconds` of faults.
fn draw_time_ns(seconds: u64, random: &mut Random) -> u64 {
    random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND)))
}
