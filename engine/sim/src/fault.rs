//! The faults that a simulation can inject, their rates, and counters of how often each one occurred.

use crate::random::{Random, Rate};
use std::collections::BTreeMap;

/// A disk fault that can be injected with [`crate::World::fail_next`] or [`crate::World::fail_at`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DiskFault {
    /// A write fails with EIO and leaves any subset of its sectors.
    WriteError,
    /// A write stops early.
    ShortWrite,
    /// A write fails with ENOSPC, either at its start or partway through.
    NoSpace,
    /// A write succeeds, but all of its data lands at a different page of the file.
    Misdirected,
    /// An fsync fails with EIO. The data that it should have made durable may be lost without any other sign.
    SyncError,
    /// A read fails with EIO. The next read may succeed.
    ReadError,
    /// A directory operation (create, rename, remove or directory fsync) fails. It may still have taken effect.
    NameError,
    /// An operation takes this many nanoseconds longer.
    Stall(u64),
}

/// The fault rates of one node's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskFaults {
    /// See [`DiskFault::WriteError`].
    pub write_error: Rate,
    /// See [`DiskFault::ShortWrite`].
    pub short_write: Rate,
    /// See [`DiskFault::SyncError`]. This also applies to the fsync that is part of a durable write.
    pub sync_error: Rate,
    /// See [`DiskFault::ReadError`].
    pub read_error: Rate,
    /// See [`DiskFault::NoSpace`].
    pub no_space: Rate,
    /// See [`DiskFault::NameError`].
    pub name_error: Rate,
    /// An operation takes `stall_ns` longer.
    pub stall: Rate,
    /// The inclusive range of a stall's duration, in nanoseconds.
    pub stall_ns: (u64, u64),
    /// The factor by which every operation is slower.
    pub slow_factor: u64,
}

impl DiskFaults {
    /// No disk faults.
    pub const NONE: DiskFaults = DiskFaults {
        write_error: Rate::NEVER,
        short_write: Rate::NEVER,
        sync_error: Rate::NEVER,
        read_error: Rate::NEVER,
        no_space: Rate::NEVER,
        name_error: Rate::NEVER,
        stall: Rate::NEVER,
        stall_ns: (10_000_000, 1_000_000_000),
        slow_factor: 1,
    };
}

/// The fault rates of the network between nodes. Loopback connections never fail. The world knows the boundaries of
/// frames only after [`crate::World::set_framing`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NetFaults {
    /// An entire frame is dropped from a connection (only with [`crate::World::set_framing`]).
    pub drop: Rate,
    /// An entire frame is delivered twice (only with [`crate::World::set_framing`]).
    pub duplicate: Rate,
    /// A frame, or a chunk of an unframed stream, arrives `delay_ns` later, and so does all data after it.
    pub delay: Rate,
    /// The range of a delay's duration.
    pub delay_ns: (u64, u64),
    /// A connection breaks before a frame or chunk. Data in transit may be lost with it.
    pub break_connection: Rate,
}

impl NetFaults {
    /// No network faults.
    pub const NONE: NetFaults = NetFaults {
        drop: Rate::NEVER,
        duplicate: Rate::NEVER,
        delay: Rate::NEVER,
        delay_ns: (1_000_000, 200_000_000),
        break_connection: Rate::NEVER,
    };
}

/// The rates of faults that affect entire nodes, which the nemesis injects. Each rate is the mean time in nanoseconds
/// between two faults of that kind, across all nodes; 0 means never. The world injects these faults by itself. It
/// reports a crash with [`crate::SimEvent::Down`], and the driver decides when to boot the node again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Nemesis {
    /// A node loses power.
    pub crash_every_ns: u64,
    /// A process is killed, but its machine keeps running.
    pub kill_every_ns: u64,
    /// The maximum number of nodes that are down at once. While this many are down, crashes and kills are skipped.
    pub down_max: usize,
    /// A network partition begins. It splits the nodes into two random groups, isolates one node, cuts the link between
    /// two nodes so that the others form a bridge, or blocks one direction of a link.
    pub partition_every_ns: u64,
    /// The range of a partition's duration.
    pub partition_for_ns: (u64, u64),
    /// A process stops running for a while.
    pub pause_every_ns: u64,
    /// The range of a pause's duration.
    pub pause_for_ns: (u64, u64),
    /// A wall clock jumps. In one of three cases, all wall clocks are instead set a year ahead for a few seconds.
    pub jump_every_ns: u64,
    /// The largest jump in milliseconds, forward or back.
    pub jump_ms_max: u64,
    /// A disk becomes slow, and stays slow until this fault chooses another disk.
    pub slow_every_ns: u64,
    /// The range of the slowdown factor.
    pub slow_factor: (u64, u64),
    /// A disk is full for a while.
    pub full_every_ns: u64,
    /// The range of the time for which a disk stays full.
    pub full_for_ns: (u64, u64),
}

impl Nemesis {
    /// No node faults.
    pub const NONE: Nemesis = Nemesis {
        crash_every_ns: 0,
        kill_every_ns: 0,
        down_max: 1,
        partition_every_ns: 0,
        partition_for_ns: (100_000_000, 3_000_000_000),
        pause_every_ns: 0,
        pause_for_ns: (50_000_000, 2_000_000_000),
        jump_every_ns: 0,
        jump_ms_max: 3_600_000,
        slow_every_ns: 0,
        slow_factor: (10, 100),
        full_every_ns: 0,
        full_for_ns: (500_000_000, 3_000_000_000),
    };
}

/// The configuration of all random faults in a simulation run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultPlan {
    /// The disk faults of every node in `nodes`.
    pub disk: DiskFaults,
    /// The network faults between all nodes.
    pub net: NetFaults,
    /// The maximum drift of each node's clock, in parts per million.
    pub drift_ppm_max: u64,
    /// The node faults of the nodes in `nodes`.
    pub nemesis: Nemesis,
    /// The nodes that get disk faults and node faults. Clients are not among them.
    pub nodes: Vec<u64>,
}

impl FaultPlan {
    /// No faults at all.
    pub const fn none() -> FaultPlan {
        FaultPlan {
            disk: DiskFaults::NONE,
            net: NetFaults::NONE,
            drift_ppm_max: 0,
            nemesis: Nemesis::NONE,
            nodes: Vec::new(),
        }
    }

    /// Returns a random subset of all faults, at random rates, for a cluster of `nodes`. This is swarm testing: leaving
    /// some faults out lets the others reach states that they otherwise would not.
    pub fn from_seed(seed: u64, nodes: &[u64]) -> FaultPlan {
        const SECOND: u64 = 1_000_000_000;
        // The arbitrary constant keeps these numbers distinct from those of a world with the same seed.
        let random = &mut Random::new(seed ^ 0xFA17_91A4_5EED_0001);
        // Both helpers disable their fault in half of the plans.
        fn random_rate(random: &mut Random, per_million_max: u64) -> Rate {
            if random.coin() {
                Rate(u32::try_from(random.between((1, per_million_max))).unwrap_or(1))
            } else {
                Rate::NEVER
            }
        }
        fn random_interval(random: &mut Random, seconds: (u64, u64)) -> u64 {
            if random.coin() { random.between((seconds.0 * SECOND, seconds.1 * SECOND)) } else { 0 }
        }
        // Errors that take a node out of service must be rare among the many thousands of operations in a run. The
        // other faults may be frequent.
        let mut disk = DiskFaults {
            no_space: Rate::NEVER,
            write_error: random_rate(random, 100),
            short_write: random_rate(random, 100),
            sync_error: random_rate(random, 100),
            read_error: random_rate(random, 1_000),
            name_error: random_rate(random, 20_000),
            stall: random_rate(random, 500),
            stall_ns: (10_000_000, random.between((20_000_000, 10 * SECOND))),
            slow_factor: 1,
        };
        let net = NetFaults {
            drop: random_rate(random, 20_000),
            duplicate: random_rate(random, 20_000),
            delay: random_rate(random, 20_000),
            delay_ns: (1_000_000, random.between((2_000_000, SECOND / 2))),
            break_connection: random_rate(random, 500),
        };
        let nemesis = Nemesis {
            crash_every_ns: random_interval(random, (3, 12)),
            kill_every_ns: random_interval(random, (3, 12)),
            // One plan in four may take down all nodes. The other plans always leave a majority running.
            down_max: if random.below(4) == 0 { nodes.len() } else { nodes.len().saturating_sub(1) / 2 },
            partition_every_ns: random_interval(random, (4, 15)),
            partition_for_ns: (100_000_000, random.between((SECOND, 6 * SECOND))),
            pause_every_ns: random_interval(random, (4, 15)),
            pause_for_ns: (10_000_000, random.between((SECOND, 4 * SECOND))),
            jump_every_ns: random_interval(random, (4, 15)),
            jump_ms_max: random.between((10, 3_600_000)),
            slow_every_ns: random_interval(random, (8, 25)),
            slow_factor: (2, random.between((5, 100))),
            full_every_ns: random_interval(random, (10, 30)),
            full_for_ns: (200_000_000, random.between((SECOND, 4 * SECOND))),
        };
        let drift_ppm_max = if random.coin() { random.between((1, 500)) } else { 0 };
        disk.no_space = random_rate(random, 200);
        FaultPlan { disk, net, drift_ppm_max, nemesis, nodes: nodes.to_vec() }
    }
}

/// Declares a constant for the name of each fault counter, and the list `FAULT_NAMES`.
macro_rules! faults {
    ($($name:ident = $text:literal),* $(,)?) => {
        $(pub(crate) const $name: &str = $text;)*
        /// The names of all faults that [`crate::World::fault_counts`] counts, whether or not they occurred.
        pub const FAULT_NAMES: &[&str] = &[$($text),*];
    };
}

faults!(
    CRASH = "crash",
    KILL = "kill",
    LOST_SECTORS = "unsynced sectors lost",
    LOST_DIRECTORY_CHANGE = "unsynced name lost",
    WRITE_ERROR = "write error",
    SHORT_WRITE = "short write",
    NO_SPACE = "no space",
    MISDIRECTED = "misdirected write",
    SYNC_RETRYABLE = "sync error, data kept",
    SYNC_UNSYNCABLE = "sync error, data doomed",
    SYNC_DROPPED = "sync error, data dropped",
    READ_ERROR = "read error",
    NAME_ERROR = "name error",
    STALL = "disk stall",
    SLOW_DISK = "slow disk",
    SLOW_FLUSH = "slow flush",
    HANG = "disk hang",
    FULL_DISK = "full disk",
    CORRUPTION = "corruption",
    FRAME_DROP = "frame dropped",
    FRAME_DUPLICATE = "frame duplicated",
    DELAY = "network delay",
    SHAPED_PACKET = "packet on a shaped path",
    PACKET_LOSS = "packet lost",
    BREAK = "connection broken",
    HALF_OPEN = "half-open connection",
    PARTITION = "partition",
    ONE_WAY = "one-way partition",
    BROKEN_BY_PARTITION = "connection lost to a partition",
    CONNECT_TIMEOUT = "connect timed out",
    PAUSE = "pause",
    JUMP = "wall clock jump",
    YEAR_JUMP = "all wall clocks a year ahead",
    DRIFT = "clock drift",
);

/// How often each fault occurred, by name.
#[derive(Clone, Debug)]
pub(crate) struct FaultCounts(BTreeMap<&'static str, u64>);

impl FaultCounts {
    pub(crate) fn new() -> FaultCounts {
        FaultCounts(FAULT_NAMES.iter().map(|name| (*name, 0)).collect())
    }
    pub(crate) fn add(&mut self, name: &'static str, count: u64) {
        *self.0.entry(name).or_insert(0) += count;
    }
    pub(crate) fn all(&self) -> BTreeMap<&'static str, u64> {
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_enable_different_subsets_of_faults() {
        let plans: Vec<FaultPlan> = (0..64).map(|seed| FaultPlan::from_seed(seed, &[1, 2, 3])).collect();
        assert_eq!(plans[5], FaultPlan::from_seed(5, &[1, 2, 3]));
        assert_ne!(plans[5], plans[6]);
        type IsEnabled = fn(&FaultPlan) -> bool;
        let faults: [IsEnabled; 10] = [
            |plan| plan.disk.write_error != Rate::NEVER,
            |plan| plan.disk.short_write != Rate::NEVER,
            |plan| plan.disk.sync_error != Rate::NEVER,
            |plan| plan.net.drop != Rate::NEVER,
            |plan| plan.net.duplicate != Rate::NEVER,
            |plan| plan.nemesis.crash_every_ns != 0,
            |plan| plan.nemesis.partition_every_ns != 0,
            |plan| plan.nemesis.pause_every_ns != 0,
            |plan| plan.nemesis.jump_every_ns != 0,
            |plan| plan.drift_ppm_max != 0,
        ];
        for (i, is_enabled) in faults.iter().enumerate() {
            let enabled_count = plans.iter().filter(|plan| is_enabled(plan)).count();
            assert!((10..54).contains(&enabled_count), "fault {i} is enabled in {enabled_count} of 64 plans");
        }
    }
}
