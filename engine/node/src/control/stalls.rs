//! The waits that only the core's leader sees: changes that cannot be planned, and orders that nobody carries out.

use crate::request::WaitStatus;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_metadata::{Brake, PartitionMap, PlacementNode, Stall, stalls};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position, filled};

/// The status lists orders that have made no step for this long. The leaders of their partitions say why, if there are any.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The stalled changes and idle orders, as the core's leader sees them.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// For each stall, its start time, its first partition, and the number of its partitions.
    stalls: BTreeMap<Stall, (Monotonic, PartitionId, usize)>,
    /// The beginning of each order's present step, by partition, number of the order, and configuration.
    steps: BTreeMap<(PartitionId, u64, Position), Monotonic>,
}

impl Stalls {
    /// Updates the stalls after a change of the map or of the nodes.
    pub(super) fn note(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        sites: &BTreeMap<NodeId, PlacementNode>,
    ) {
        let since = |stall| self.stalls.get(&stall).map_or(now, |(since, ..)| *since);
        let found = stalls(map, sites).into_iter();
        self.stalls = found.map(|(stall, (first, count))| (stall, (since(stall), first, count))).collect();
        let steps = map.orders().filter_map(|(id, order)| Some((id, order.number, map.held(id)?.members.at)));
        self.steps = steps.map(|step| (step, self.steps.get(&step).copied().unwrap_or(now))).collect();
    }

    /// Returns the stalls and idle orders as lines of the status.
    pub(super) fn waits(&self, now: Monotonic, map: &PartitionMap) -> Vec<WaitStatus> {
        let wait =
            |kind: &str, (since, first, count): (Monotonic, PartitionId, usize), waits_for, command| {
                let others = if count > 1 { format!(" and of {} more", count - 1) } else { String::new() };
                filled!(WaitStatus {
                    kind: kind.to_owned(),
                    subject: format!("the change of the members of partition {first}{others}"),
                    waits_for,
                    waited_ms: u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX),
                    command,
                })
            };
        let (add, recover) = ("tidelog member add NODE --address ADDRESS", "tidelog recover plan");
        let way_out = |node| match map.leaves(node) || map.is_healed(node) {
            true => add.to_owned(),
            false => format!("tidelog node undrain {node}"),
        };
        let mut waits = Vec::new();
        for (stall, partitions) in &self.stalls {
            let (kind, waits_for, command) = match *stall {
                Stall::NoPlace(node) => (
                    "no_place",
                    format!(
                        "another node that is up and has room for the replicas of node {node}, on a host that has none of them{}",
                        if map.is_healed(node) { " and in a zone that keeps them spread" } else { "" }
                    ),
                    way_out(node),
                ),
                Stall::NoMachine(node) => (
                    "no_machine",
                    format!("another node that runs the state machines of the replicas on node {node}"),
                    way_out(node),
                ),
                Stall::TooFewNodes => (
                    "too_few_nodes",
                    "a node that is up and has room for a missing replica".into(),
                    add.into(),
                ),
                Stall::Frozen => (
                    "balancing_off",
                    "balancing, without which no missing replica is added".into(),
                    "tidelog partition balance on".into(),
                ),
                Stall::Away(node) => {
                    ("node_away", format!("node {node} to start"), format!("tidelog member remove {node}"))
                }
                Stall::Full(node) => {
                    ("node_full", format!("disk space on node {node}"), format!("tidelog node drain {node}"))
                }
                Stall::Unhealed(node, brake) => {
                    let event = match brake {
                        Brake::Maintenance => "the end of its maintenance",
                        Brake::BalancingOff => "balancing, which is off",
                        Brake::Outage => "the other absent nodes: too many are away for healing",
                    };
                    (
                        "healing_held",
                        format!("node {node} to start, or for {event}"),
                        format!("tidelog node drain {node}"),
                    )
                }
                Stall::SharedHost => (
                    "shared_host",
                    "balancing and a further host, because two voters are on one".into(),
                    add.into(),
                ),
                Stall::Crowded(node) => (
                    "disk_high",
                    format!(
                        "balancing and a node with room, because the disk of node {node} is above disk-high"
                    ),
                    add.into(),
                ),
                Stall::Unreported => {
                    ("unreported", "a leader that reports the members".into(), recover.into())
                }
            };
            waits.push(wait(kind, *partitions, waits_for, command));
        }
        let idle = || self.steps.iter().filter(|(_, since)| now.since(**since) >= IDLE_AFTER);
        if let Some(((first, ..), since)) = idle().min_by_key(|(_, since)| **since) {
            let waits_for = "the partition's leader to take the next step".to_owned();
            waits.push(wait("move_idle", (*since, *first, idle().count()), waits_for, recover.into()));
        }
        waits
    }
}
