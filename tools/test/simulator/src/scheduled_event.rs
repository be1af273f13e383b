//! The events that the simulator schedules for itself.
//!
//! The simulated world has timers, called *alarms*, which carry a number. [`ScheduledEvent`] gives that number its
//! meaning. The number is part of the trace hash, so a new kind of event takes the next free one, and the existing
//! kinds keep theirs. This module does not know who handles an event.

/// The number of low bits of an alarm's tag that hold the event's argument. The higher bits hold its kind.
const ARGUMENT_BITS: u32 = 20;

/// Something that happens at a chosen simulated time. Each `u64` is the ID of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScheduledEvent {
    /// The fault with this index in the run's schedule is due.
    Fault { index: usize },
    /// The node starts, unless it is running or is kept down.
    Boot(u64),
    /// The node reaches all other nodes again.
    HealNetwork(u64),
    /// The node loses power, if it is running.
    PowerLoss(u64),
    /// The world's own fault plan takes effect.
    FaultPlan,
    /// The lone-tail fault in progress reaches this stage.
    LoneTail(TailStage),
    /// The node's full disk gets a little space.
    SomeSpace(u64),
    /// The node's disk gets its former capacity.
    RestoreSpace(u64),
    /// The node's slow disk gets its normal speed.
    RestoreDiskSpeed(u64),
    /// The disk of an initial member is wiped, or a wiped node gets its disk back.
    Wipe(u64),
    /// The operator requests the next membership change.
    ChangeMembers,
    /// The next gray failure is due.
    GrayFault,
    /// The node begins a clean stop, if it is running.
    Stop(u64),
}

/// A stage of the lone-tail fault, after the network partition with which the fault begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TailStage {
    /// The leader loses power.
    CrashLeader,
    /// The followers that stayed with the leader lose power.
    CrashFollowers,
    /// The leader reaches the other voters again.
    ReconnectLeader,
    /// All links are restored.
    HealNetwork,
}

impl TailStage {
    /// All stages, in the order in which they happen.
    pub(crate) const ALL: [TailStage; 4] = [
        TailStage::CrashLeader,
        TailStage::CrashFollowers,
        TailStage::ReconnectLeader,
        TailStage::HealNetwork,
    ];
}

impl ScheduledEvent {
    /// Returns the tag of the alarm for this event.
    pub(crate) fn tag(self) -> u64 {
        let (kind, argument): (u64, u64) = match self {
            ScheduledEvent::Fault { index } => (0, index as u64),
            ScheduledEvent::Boot(node) => (1, node),
            ScheduledEvent::HealNetwork(node) => (2, node),
            ScheduledEvent::PowerLoss(node) => (3, node),
            ScheduledEvent::FaultPlan => (4, 0),
            ScheduledEvent::LoneTail(stage) => (5, stage as u64),
            ScheduledEvent::SomeSpace(node) => (6, node),
            ScheduledEvent::RestoreSpace(node) => (7, node),
            ScheduledEvent::RestoreDiskSpeed(node) => (8, node),
            ScheduledEvent::Wipe(node) => (9, node),
            ScheduledEvent::ChangeMembers => (10, 0),
            ScheduledEvent::GrayFault => (11, 0),
            ScheduledEvent::Stop(node) => (12, node),
        };
        assert!(argument < 1 << ARGUMENT_BITS, "the argument of {self:?} does not fit into a tag");
        kind << ARGUMENT_BITS | argument
    }

    /// Returns the event that has this tag, if any.
    pub(crate) fn from_tag(tag: u64) -> Option<ScheduledEvent> {
        let argument = tag % (1 << ARGUMENT_BITS);
        Some(match tag >> ARGUMENT_BITS {
            0 => ScheduledEvent::Fault { index: argument as usize },
            1 => ScheduledEvent::Boot(argument),
            2 => ScheduledEvent::HealNetwork(argument),
            3 => ScheduledEvent::PowerLoss(argument),
            4 if argument == 0 => ScheduledEvent::FaultPlan,
            5 => ScheduledEvent::LoneTail(*TailStage::ALL.get(argument as usize)?),
            6 => ScheduledEvent::SomeSpace(argument),
            7 => ScheduledEvent::RestoreSpace(argument),
            8 => ScheduledEvent::RestoreDiskSpeed(argument),
            9 => ScheduledEvent::Wipe(argument),
            10 if argument == 0 => ScheduledEvent::ChangeMembers,
            11 if argument == 0 => ScheduledEvent::GrayFault,
            12 => ScheduledEvent::Stop(argument),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduled_events_round_trip_through_their_tags() {
        let tags = [
            (ScheduledEvent::Fault { index: 17 }, 17),
            (ScheduledEvent::Boot(1), 0x10_0001),
            (ScheduledEvent::HealNetwork(2), 0x20_0002),
            (ScheduledEvent::PowerLoss(3), 0x30_0003),
            (ScheduledEvent::FaultPlan, 0x40_0000),
            (ScheduledEvent::LoneTail(TailStage::CrashLeader), 0x50_0000),
            (ScheduledEvent::LoneTail(TailStage::CrashFollowers), 0x50_0001),
            (ScheduledEvent::LoneTail(TailStage::ReconnectLeader), 0x50_0002),
            (ScheduledEvent::LoneTail(TailStage::HealNetwork), 0x50_0003),
            (ScheduledEvent::SomeSpace(4), 0x60_0004),
            (ScheduledEvent::RestoreSpace(5), 0x70_0005),
            (ScheduledEvent::RestoreDiskSpeed(6), 0x80_0006),
            (ScheduledEvent::Wipe(0xF_FFFF), 0x9F_FFFF),
            (ScheduledEvent::ChangeMembers, 0xA0_0000),
            (ScheduledEvent::GrayFault, 0xB0_0000),
            (ScheduledEvent::Stop(7), 0xC0_0007),
        ];
        for (event, tag) in tags {
            assert_eq!(event.tag(), tag, "{event:?}");
            assert_eq!(ScheduledEvent::from_tag(tag), Some(event));
        }
    }

    #[test]
    fn unknown_tags_are_no_events() {
        for tag in [0x40_0001, 0x50_0004, 0xA0_0001, 0xB0_0001, 0xD0_0000, u64::MAX] {
            assert_eq!(ScheduledEvent::from_tag(tag), None, "{tag:#x}");
        }
    }

    #[test]
    #[should_panic(expected = "does not fit into a tag")]
    fn argument_cannot_overflow_into_the_kind() {
        ScheduledEvent::Boot(1 << ARGUMENT_BITS).tag();
    }
}
