//! The events of the entire world: those that it reports to its driver, and those that it schedules for itself.

/// The next event for the driver to handle. `Tick` and `Down` carry the ID of a node, and `Alarm` carries the tag that
/// the driver chose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SimEvent {
    /// This node is due for a tick, because it has completions or its deadline has passed. The driver runs the node's
    /// code, which polls and acts, and then sets the next deadline with [`crate::World::sleep_until`].
    Tick(u64),
    /// This node's process was ended by [`crate::World::crash_at`] or by a random fault ([`crate::Nemesis`]). The
    /// driver should drop the node's state, and may restart it with [`crate::World::boot`] at any time.
    Down(u64),
    /// An alarm that was set with [`crate::World::set_alarm`] has fired.
    Alarm(u64),
}

/// A scheduled event that concerns the entire world rather than one node. Events with a `plan_number` are ignored once
/// another fault plan has been set.
#[derive(Clone, Debug)]
pub(crate) enum WorldEvent {
    /// An alarm that the driver has set.
    Alarm { tag: u64 },
    /// The nemesis injects a node fault.
    InjectFault { plan_number: u64, kind: NodeFault },
    /// A network partition ends, so its blocked links, each given as (sender, receiver), are restored.
    Heal { plan_number: u64, links: Vec<(u64, u64)> },
    /// Wall clocks that jumped a year ahead together are corrected.
    UndoYearJump { nodes: Vec<u64> },
    /// A full disk gets its capacity back.
    RestoreCapacity { plan_number: u64, node: u64, capacity: Option<u64> },
}

/// A kind of node fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NodeFault {
    /// The machine loses power, so unsynced writes may be lost.
    Crash,
    /// The process is killed, but the machine keeps running.
    Kill,
    Partition,
    Pause,
    ClockJump,
    SlowDisk,
    FullDisk,
}
