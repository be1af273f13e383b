//! The faults of a run. The world has its own plan, drawn for each seed with a subset of all faults (swarm testing).
//! The driver injects further faults that need knowledge of the cluster. They give every seed a few recoveries.

use crate::{SimOptions, rot};
use std::time::Duration;
use tidelog_sim::{CrashPoint, FaultPlan, Random, Rate, World};

const SECOND: u64 = 1_000_000_000;

/// The range of the duration of a disk stall that the driver injects.
pub(crate) const STALL_NS: (u64, u64) = (2 * SECOND, 6 * SECOND);

/// A fault that the driver injects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum InjectedFault {
    /// Power loss of one node.
    Crash,
    /// Death of one process.
    Kill,
    /// Power loss of all nodes at one moment.
    CrashAll,
    /// Death of all processes at one moment.
    KillAll,
    /// Power loss of a leader.
    CrashLeader,
    /// A leader's machine pauses for a few election time-outs, and resumes.
    PauseLeader,
    /// A leader is cut off.
    IsolateLeader,
    /// A follower is cut off for so long that its leader may remove the entries that it lacks.
    IsolateFollower,
    /// A follower's disk stalls while it writes entries that no other follower got, and the leader that sent them is
    /// deposed.
    StallAndDepose,
    /// A disk hangs for long, without an error.
    HangDisk,
    /// A leader's disk hangs.
    HangLeaderDisk,
    /// A disk becomes so slow that each write takes about a stall time-out, for long.
    CrawlingDisk,
    /// One process is asked to stop.
    Stop,
    /// Power loss of one node before, inside or after one of its next operations on the disk.
    CrashAtOperation,
    /// Bytes on disks are corrupted, within the limits of the fault atlas. See [`crate::rot`].
    Damage,
    /// A disk loses the end of a log that few nodes have. See [`crate::tail`].
    LoneTail,
    /// A process dies on a full disk and restarts while the disk is still full. Later there is a little space, then
    /// enough.
    RestartWhileFull,
    /// Power loss of a node while it reopens its WAL. Injected at boots, not by the schedule.
    CrashInOpening,
    /// A node is started on a copy of its directory: see [`crate::run`]'s `identity`.
    CopyDirectory,
    /// A copy of a running node's directory is started beside it.
    DoubleDirectory,
    /// A node comes back with an empty disk, for a while.
    WipeDirectory,
    /// A WAL segment is missing when its node starts. See [`crate::run`]'s `segments`.
    LoseSegment,
    /// A segment's file is shorter than it was when its node starts.
    CutSegment,
    /// An old segment, a sorted file or a summary is lost for good.
    LoseFile,
    /// Power loss of an initial member during the bootstrap. Injected at the first boots.
    CrashInBootstrap,
    /// An initial member's disk is emptied before the bootstrap. Injected after the first boots.
    WipeInitialMember,
    /// A disk is rolled back to an earlier state. Injected after the other faults have ended.
    RollBackDisk,
}

/// The faults that the schedule does not inject.
const ELSEWHERE: [InjectedFault; 4] = [
    InjectedFault::CrashInOpening,
    InjectedFault::CrashInBootstrap,
    InjectedFault::WipeInitialMember,
    InjectedFault::RollBackDisk,
];

const BLOWS: [(InjectedFault, &str); 27] = [
    (InjectedFault::Crash, "driver: crash of one"),
    (InjectedFault::Kill, "driver: kill of one"),
    (InjectedFault::CrashAll, "driver: crash of all"),
    (InjectedFault::KillAll, "driver: kill of all"),
    (InjectedFault::CrashLeader, "driver: crash of a leader"),
    (InjectedFault::PauseLeader, "driver: pause of a leader"),
    (InjectedFault::IsolateLeader, "driver: leader cut off"),
    (InjectedFault::IsolateFollower, "driver: follower cut off for long"),
    (InjectedFault::StallAndDepose, "driver: stalled follower of a deposed leader"),
    (InjectedFault::HangDisk, "driver: disk hangs"),
    (InjectedFault::HangLeaderDisk, "driver: disk of a leader hangs"),
    (InjectedFault::CrawlingDisk, "driver: disk crawls"),
    (InjectedFault::Stop, "driver: clean stop"),
    (InjectedFault::CrashAtOperation, "driver: crash at an operation"),
    (InjectedFault::Damage, "driver: damage"),
    (InjectedFault::LoneTail, "driver: a tail that few have"),
    (InjectedFault::RestartWhileFull, "driver: restart on a full disk"),
    (InjectedFault::CrashInOpening, "driver: crash in opening"),
    (InjectedFault::CopyDirectory, "driver: directory copied"),
    (InjectedFault::DoubleDirectory, "driver: directory run twice"),
    (InjectedFault::WipeDirectory, "driver: directory wiped"),
    (InjectedFault::LoseSegment, "driver: segment lost"),
    (InjectedFault::CutSegment, "driver: segment cut short"),
    (InjectedFault::LoseFile, "driver: old file lost for good"),
    (InjectedFault::CrashInBootstrap, "driver: crash in bootstrap"),
    (InjectedFault::WipeInitialMember, "driver: initial member wiped"),
    (InjectedFault::RollBackDisk, "driver: disk rolled back"),
];

impl InjectedFault {
    /// Name in reports.
    pub(crate) fn name(self) -> &'static str {
        BLOWS.iter().find(|(blow, _)| *blow == self).map_or("", |(_, name)| name)
    }

    /// Returns the names of all faults that the driver may inject.
    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        BLOWS.iter().map(|(_, name)| *name).chain(rot::names())
    }
}

/// A run's schedule.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    pub(crate) plan: FaultPlan,
    /// The time at which the plan begins.
    pub(crate) plan_from_ns: u64,
    /// The driver's faults and their times.
    pub(crate) blows: Vec<(u64, InjectedFault)>,
    /// The range of the time for which a node stays down.
    pub(crate) down_ns: (u64, u64),
    /// Whether some boots end in a crash.
    crashes_in_opening: bool,
}

impl Schedule {
    /// Draws a random schedule.
    pub(crate) fn draw(options: &SimOptions, nodes: &[u64], random: &mut Random) -> Schedule {
        let SimOptions { seed, seconds, damage, .. } = *options;
        let mut blows = Vec::new();
        // The first three end processes. Two more give the other kinds a place in short runs too.
        let count = random.between((3, 3 + seconds / 10)) + 2;
        // Use a subset of the kinds. The absence of some faults lets others go further.
        let mut kinds: Vec<InjectedFault> =
            BLOWS.iter().map(|(blow, _)| *blow).filter(|_| random.coin()).collect();
        let crashes_in_opening = kinds.contains(&InjectedFault::CrashInOpening);
        kinds.retain(|blow| !ELSEWHERE.contains(blow));
        if damage && !kinds.contains(&InjectedFault::Damage) {
            kinds.push(InjectedFault::Damage);
        }
        for n in 0..count {
            let at = random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND)));
            let drawn = random.pick(&kinds).copied();
            // The first three end processes, whatever the kinds.
            let blow = match drawn {
                Some(blow)
                    if n >= 3
                        || !matches!(
                            blow,
                            InjectedFault::PauseLeader
                                | InjectedFault::IsolateLeader
                                | InjectedFault::IsolateFollower
                                | InjectedFault::StallAndDepose
                                | InjectedFault::HangDisk
                                | InjectedFault::HangLeaderDisk
                                | InjectedFault::CrawlingDisk
                                | InjectedFault::Damage
                                | InjectedFault::LoneTail
                                | InjectedFault::CopyDirectory
                                | InjectedFault::DoubleDirectory
                                | InjectedFault::WipeDirectory
                                | InjectedFault::LoseSegment
                                | InjectedFault::CutSegment
                        ) =>
                {
                    blow
                }
                _ => *random
                    .pick(&[InjectedFault::Crash, InjectedFault::Kill])
                    .unwrap_or(&InjectedFault::Crash),
            };
            blows.push((at, blow));
        }
        if kinds.contains(&InjectedFault::Damage) {
            for _ in 0..random.between((1, 4)) {
                blows.push((
                    random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND))),
                    InjectedFault::Damage,
                ));
            }
        }
        if kinds.contains(&InjectedFault::LoneTail) {
            // Add a few more, because each needs a moment without other faults.
            for _ in 0..random.between((1, 3)) {
                blows.push((
                    random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND))),
                    InjectedFault::LoneTail,
                ));
            }
        }
        // Every run pauses a leader. Otherwise leader leases and read rounds would hardly be tested.
        blows.push((
            random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND))),
            InjectedFault::PauseLeader,
        ));
        for blow in [
            InjectedFault::CopyDirectory,
            InjectedFault::DoubleDirectory,
            InjectedFault::WipeDirectory,
            InjectedFault::LoseSegment,
            InjectedFault::CutSegment,
        ] {
            if kinds.contains(&blow) {
                blows.push((random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND))), blow));
            }
        }
        if kinds.contains(&InjectedFault::LoseFile) {
            // Late in the run, when there are old files.
            let end = (seconds * SECOND).max(3 * SECOND);
            blows.push((random.between((2 * end / 3, end)), InjectedFault::LoseFile));
        }
        if kinds.contains(&InjectedFault::RestartWhileFull) {
            for _ in 0..random.between((1, 3)) {
                let at = random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND)));
                blows.push((at, InjectedFault::RestartWhileFull));
            }
        }
        if nodes.len() >= 5 {
            // Only with five nodes can a leader and one follower be cut off while the rest is a quorum.
            blows.push((
                random.between((2 * SECOND, (seconds * SECOND).max(3 * SECOND))),
                InjectedFault::StallAndDepose,
            ));
        }
        blows.sort_unstable();
        Schedule {
            plan: FaultPlan::draw(seed, nodes),
            plan_from_ns: if random.coin() { 0 } else { 2 * SECOND },
            blows,
            down_ns: (10_000_000, random.between((100_000_000, 3 * SECOND))),
            crashes_in_opening,
        }
    }

    /// Adds faults to the first half of a run, so that their consequences still meet other faults.
    pub(crate) fn add_early(&mut self, blows: &[InjectedFault], seconds: u64, random: &mut Random) {
        for blow in blows {
            let at = random.between((2 * SECOND, (seconds * SECOND / 2).max(3 * SECOND)));
            self.blows.push((at, *blow));
        }
        self.blows.sort_unstable();
    }

    /// Begins the run with a lost log tail. That takes seconds and any other fault spoils it, so the others are
    /// delayed.
    pub(crate) fn begin_with_tail(&mut self) {
        const TAIL_AT_NS: u64 = 3 * SECOND / 2;
        const OTHERS_FROM_NS: u64 = 6 * SECOND;
        self.blows.iter_mut().for_each(|(at, _)| *at = (*at).max(OTHERS_FROM_NS + *at / 3));
        self.blows.insert(0, (TAIL_AT_NS, InjectedFault::LoneTail));
        self.plan_from_ns = OTHERS_FROM_NS;
    }

    /// How long a follower is cut off.
    pub(crate) fn absence(random: &mut Random) -> u64 {
        random.between((2 * SECOND, 8 * SECOND))
    }

    /// A schedule without faults.
    #[cfg(test)]
    pub(crate) fn none() -> Schedule {
        Schedule {
            plan: FaultPlan::none(),
            plan_from_ns: 0,
            blows: Vec::new(),
            down_ns: (SECOND, SECOND),
            crashes_in_opening: false,
        }
    }

    /// Sets an alarm in the world for each fault. Fault `n` gets the tag `n`.
    pub(crate) fn arm(&self, world: &World) {
        for (n, (at, _)) in (0u64..).zip(&self.blows) {
            world.alarm(*at, n);
        }
    }

    /// Draws one of the next `within` disk operations, and the moment of the crash.
    pub(crate) fn crash_point(random: &mut Random, within: u64) -> (u64, CrashPoint) {
        let moment = *random
            .pick(&[CrashPoint::Before, CrashPoint::Inside, CrashPoint::After])
            .unwrap_or(&CrashPoint::Inside);
        (random.below(within), moment)
    }

    /// Draws whether a boot ends in a crash, and where.
    pub(crate) fn crash_in_opening(&self, random: &mut Random) -> Option<(u64, CrashPoint)> {
        (self.crashes_in_opening && random.below(3) == 0).then(|| Schedule::crash_point(random, 24))
    }

    /// Returns the longest time for which an operation may still stall after the faults end.
    pub(crate) fn stall_max_ns(&self) -> u64 {
        let drawn = if self.plan.disk.stall == Rate::NEVER { 0 } else { self.plan.disk.stall_ns.1 };
        let dealt = self.blows.iter().any(|(_, blow)| *blow == InjectedFault::StallAndDepose);
        drawn.max(if dealt { STALL_NS.1 } else { 0 })
    }

    /// How long a disk hangs or crawls: seconds mostly, and now and then minutes.
    pub(crate) fn hang(random: &mut Random) -> Duration {
        let most = if random.below(8) == 0 { 120 * SECOND } else { 20 * SECOND };
        Duration::from_nanos(random.between((5 * SECOND, most)))
    }

    /// Draws a slowdown factor with which a write takes about a stall time-out.
    pub(crate) fn draw_slowdown(random: &mut Random) -> u64 {
        random.between((200, 1_500))
    }

    /// Draws how long a leader is unreachable. Sometimes this is long enough for clients to switch to a new leader and
    /// commit there.
    pub(crate) fn pause(random: &mut Random, election_timeout: Duration) -> Duration {
        let timeout = u64::try_from(election_timeout.as_nanos()).unwrap_or(SECOND);
        let most = if random.coin() { 6 } else { 24 };
        Duration::from_nanos(random.between((timeout, most * timeout)))
    }
}
