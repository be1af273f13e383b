//! The nemesis (Jepsen's term for a fault injector), which injects the faults of entire nodes at the rates of the
//! `FaultPlan`: crashes, network partitions, pauses, clock jumps, and slow or full disks.

use crate::event::{NodeFault, SimEvent, WorldEvent};
use crate::fault;
use crate::state::WorldState;
use std::time::Duration;

/// One year, in milliseconds.
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

const NODE_FAULTS: [NodeFault; 7] = [
    NodeFault::Crash,
    NodeFault::Kill,
    NodeFault::Partition,
    NodeFault::Pause,
    NodeFault::ClockJump,
    NodeFault::SlowDisk,
    NodeFault::FullDisk,
];

impl WorldState {
    const fn mean_interval_ns(&self, kind: NodeFault) -> u64 {
        let nemesis = &self.plan.nemesis;
        match kind {
            NodeFault::Crash => nemesis.crash_every_ns,
            NodeFault::Kill => nemesis.kill_every_ns,
            NodeFault::Partition => nemesis.partition_every_ns,
            NodeFault::Pause => nemesis.pause_every_ns,
            NodeFault::ClockJump => nemesis.jump_every_ns,
            NodeFault::SlowDisk => nemesis.slow_every_ns,
            NodeFault::FullDisk => nemesis.full_every_ns,
        }
    }

    /// Schedules the node faults of a new plan. Events that the old plan scheduled are ignored from now on.
    pub(crate) fn start_plan(&mut self) {
        self.plan_number += 1;
        for kind in NODE_FAULTS {
            self.schedule_fault(kind);
        }
    }

    fn schedule_fault(&mut self, kind: NodeFault) {
        let mean_ns = self.mean_interval_ns(kind);
        if mean_ns > 0 {
            let at = self.now + self.random.between((mean_ns / 2, mean_ns + mean_ns / 2));
            self.schedule_world_event(at, WorldEvent::InjectFault { plan_number: self.plan_number, kind });
        }
    }

    pub(crate) fn run_world_event(&mut self, event: WorldEvent) {
        match event {
            WorldEvent::Alarm { tag } => {
                self.trace.note(self.now, 0, "alarm", &[tag]);
                self.driver_events.push_back(SimEvent::Alarm(tag));
            }
            WorldEvent::InjectFault { plan_number, kind } if plan_number == self.plan_number => {
                self.inject_node_fault(kind);
                self.schedule_fault(kind);
            }
            WorldEvent::Heal { plan_number, links } if plan_number == self.plan_number => {
                for (from, to) in links {
                    self.unblock(from, to);
                }
            }
            WorldEvent::RestoreCapacity { plan_number, node, capacity }
                if plan_number == self.plan_number =>
            {
                self.node_mut(node).disk.capacity = capacity;
            }
            WorldEvent::UndoYearJump { nodes } => {
                nodes.into_iter().for_each(|node_id| self.jump_wall_clock(node_id, -YEAR_MS))
            }
            WorldEvent::InjectFault { .. } | WorldEvent::Heal { .. } | WorldEvent::RestoreCapacity { .. } => {
            }
        }
    }

    fn inject_node_fault(&mut self, kind: NodeFault) {
        let nodes = self.plan.nodes.clone();
        let nemesis = self.plan.nemesis;
        let running_nodes: Vec<u64> = nodes
            .iter()
            .copied()
            .filter(|node_id| self.nodes.get(node_id).is_some_and(|node| node.process.is_some()))
            .collect();
        let Some(node_id) = self.random.pick(&running_nodes).copied() else { return };
        match kind {
            NodeFault::Crash | NodeFault::Kill => {
                if nodes.len() - running_nodes.len() < nemesis.down_max {
                    self.end_process(node_id, kind == NodeFault::Crash);
                    self.driver_events.push_back(SimEvent::Down(node_id));
                }
            }
            NodeFault::Partition => self.inject_partition(&nodes),
            NodeFault::Pause => {
                let duration_ns = self.random.between(nemesis.pause_for_ns);
                self.pause(node_id, Duration::from_nanos(duration_ns));
            }
            // One jump in three models a time server that is briefly wrong: the wall clocks of all running nodes are a
            // year ahead for 0.1 s to 4 s.
            NodeFault::ClockJump if self.random.below(3) == 0 => {
                running_nodes.iter().for_each(|node_id| self.jump_wall_clock(*node_id, YEAR_MS));
                self.fault_counts.add(fault::YEAR_JUMP, 1);
                let undo_at = self.now + self.random.between((100_000_000, 4_000_000_000));
                self.schedule_world_event(undo_at, WorldEvent::UndoYearJump { nodes: running_nodes });
            }
            NodeFault::ClockJump => {
                let jump_ms_max = i64::try_from(nemesis.jump_ms_max).unwrap_or(i64::MAX / 4);
                // The jump is uniform in `-jump_ms_max..=jump_ms_max`.
                let shifted_jump_ms = self.random.below(2 * jump_ms_max.unsigned_abs() + 1);
                self.jump_wall_clock(node_id, i64::try_from(shifted_jump_ms).unwrap_or(0) - jump_ms_max);
            }
            NodeFault::SlowDisk => {
                let factor = self.random.between(nemesis.slow_factor);
                for other in nodes {
                    self.node_mut(other).faults.slow_factor = if other == node_id { factor } else { 1 };
                }
                self.trace.note(self.now, node_id, "slow disk", &[factor]);
            }
            NodeFault::FullDisk => {
                let restore_at = self.now + self.random.between(nemesis.full_for_ns);
                let node = self.node_mut(node_id);
                let capacity = node.disk.capacity;
                let used_bytes = node.disk.used();
                // A disk that is already full is skipped, because the restore would otherwise bring back the reduced
                // capacity.
                if capacity.is_none_or(|capacity| capacity > used_bytes) {
                    node.disk.capacity = Some(used_bytes);
                    self.fault_counts.add(fault::FULL_DISK, 1);
                    self.trace.note(self.now, node_id, "full disk", &[used_bytes]);
                    let plan_number = self.plan_number;
                    self.schedule_world_event(
                        restore_at,
                        WorldEvent::RestoreCapacity { plan_number, node: node_id, capacity },
                    );
                }
            }
        }
    }

    /// Blocks a random set of links, each given as (sender, receiver), and schedules the end of the partition.
    fn inject_partition(&mut self, nodes: &[u64]) {
        let Some(first) = self.random.pick(nodes).copied() else { return };
        let Some(second) = self.random.pick(nodes).copied().filter(|second| *second != first) else { return };
        let both_directions = |a: u64, b: u64| [(a, b), (b, a)];
        let others = nodes.iter().copied().filter(|node_id| *node_id != first);
        let links: Vec<(u64, u64)> = match self.random.below(4) {
            // Splits the nodes into two random groups.
            0 => {
                let side: Vec<bool> = nodes.iter().map(|_| self.random.coin()).collect();
                let sides = || nodes.iter().zip(&side);
                sides()
                    .flat_map(|(a, side_a)| {
                        sides().filter(move |(_, side_b)| side_a != *side_b).map(move |(b, _)| (*a, *b))
                    })
                    .collect()
            }
            // Isolates one node.
            1 => others.flat_map(|b| both_directions(first, b)).collect(),
            // Cuts the link between two nodes, which both still reach all the others.
            2 => both_directions(first, second).to_vec(),
            // Blocks only one direction of a link.
            _ => {
                self.fault_counts.add(fault::ONE_WAY, 1);
                vec![(first, second)]
            }
        };
        let heal_at = self.now + self.random.between(self.plan.nemesis.partition_for_ns);
        for (from, to) in &links {
            self.block(*from, *to);
        }
        self.fault_counts.add(fault::PARTITION, u64::from(!links.is_empty()));
        self.schedule_world_event(heal_at, WorldEvent::Heal { plan_number: self.plan_number, links });
    }

    pub(crate) fn block(&mut self, from: u64, to: u64) {
        self.blocked.insert((from, to));
        self.trace.note(self.now, from, "block", &[to]);
    }

    pub(crate) fn heal_all(&mut self) {
        let links: Vec<(u64, u64)> = self.blocked.iter().copied().collect();
        for (from, to) in links {
            self.unblock(from, to);
        }
    }

    pub(crate) fn pause(&mut self, node_id: u64, duration: Duration) {
        let duration_ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let until = self.node_now(node_id).saturating_add(duration_ns);
        let node = self.node_mut(node_id);
        node.paused_until = node.paused_until.max(until);
        self.fault_counts.add(fault::PAUSE, 1);
        self.trace.note(self.now, node_id, "pause", &[duration_ns]);
    }

    pub(crate) fn jump_wall_clock(&mut self, node_id: u64, ms: i64) {
        self.node_mut(node_id).clock.jump_wall_clock(ms);
        self.fault_counts.add(fault::JUMP, 1);
        self.trace.note(self.now, node_id, "jump", &[ms.cast_unsigned()]);
    }
}
