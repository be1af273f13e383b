//! The state of the world: its nodes, its time and its queues of scheduled events. The network, the disks, the nemesis
//! and the event loop all operate on this state, which depends on none of them.
//!
//! In the functions below, `id` is a node's ID and `at` is a global simulation time in nanoseconds.

use crate::config::WorldConfig;
use crate::event::{SimEvent, WorldEvent};
use crate::fault::{self, FaultCounts, FaultPlan};
use crate::node::{InFlight, Node, NodeEvent};
use crate::random::Random;
use crate::shaping::Shaping;
use crate::trace::Trace;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_io::Completion;
use tidelog_types::Clock;

/// A function that returns the length of the frame at the start of a stream, or `None` if there are too few bytes to
/// tell.
pub type FrameLength = fn(&[u8]) -> Option<usize>;

#[derive(Debug)]
pub(crate) struct WorldState {
    pub(crate) seed: u64,
    pub(crate) config: WorldConfig,
    pub(crate) plan: FaultPlan,
    /// Identifies the current plan, so that events of earlier plans are ignored.
    pub(crate) plan_number: u64,
    /// True time in nanoseconds: the global simulation time, from which the drifting clocks of the nodes are derived.
    pub(crate) now: u64,
    /// A counter that orders simultaneous events and provides the slot numbers of operations.
    pub(crate) seq: u64,
    /// The counter for ids of files, connections and listeners.
    pub(crate) next_handle: u64,
    pub(crate) nodes: BTreeMap<u64, Node>,
    /// The scheduled events that belong to no node, by true time and sequence number.
    pub(crate) world_queue: BTreeMap<(u64, u64), WorldEvent>,
    /// The blocked links, as (from, to).
    pub(crate) blocked: BTreeSet<(u64, u64)>,
    pub(crate) shaping: Shaping,
    /// Host names, and the nodes to which they resolve.
    pub(crate) host_names: BTreeMap<String, u64>,
    pub(crate) frame_length: Option<FrameLength>,
    /// Selects the frames that are never dropped.
    pub(crate) is_frame_protected: fn(&[u8]) -> bool,
    /// The nodes among which connections carry frames, which faults may drop or duplicate.
    pub(crate) framed_nodes: BTreeSet<u64>,
    pub(crate) random: Random,
    pub(crate) trace: Trace,
    pub(crate) fault_counts: FaultCounts,
    /// Events that `step` returns to the driver before it runs anything else.
    pub(crate) driver_events: VecDeque<SimEvent>,
}

impl WorldState {
    pub(crate) fn new(seed: u64, config: WorldConfig) -> WorldState {
        WorldState {
            seed,
            config,
            plan: FaultPlan::none(),
            plan_number: 0,
            now: 0,
            seq: 0,
            next_handle: 0,
            nodes: BTreeMap::new(),
            world_queue: BTreeMap::new(),
            blocked: BTreeSet::new(),
            shaping: Shaping::default(),
            host_names: BTreeMap::new(),
            frame_length: None,
            is_frame_protected: |_| false,
            framed_nodes: BTreeSet::new(),
            random: Random::new(seed),
            trace: Trace::new(seed),
            fault_counts: FaultCounts::new(),
            driver_events: VecDeque::new(),
        }
    }

    pub(crate) fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(crate) fn schedule(&mut self, id: u64, at: u64, event: NodeEvent) {
        let key = (at, self.next_seq());
        if let Some(node) = self.nodes.get_mut(&id) {
            node.queue.insert(key, event);
        }
    }

    pub(crate) fn schedule_world_event(&mut self, at: u64, event: WorldEvent) {
        let key = (at.max(self.now), self.next_seq());
        self.world_queue.insert(key, event);
    }

    /// Returns the node's current true time. It is later than the world's time if the node has run ahead in a blocking
    /// poll.
    pub(crate) fn node_now(&self, id: u64) -> u64 {
        self.nodes.get(&id).map_or(self.now, |node| node.busy_until.max(self.now))
    }

    pub(crate) fn clock(&self, id: u64) -> Clock {
        self.nodes.get(&id).map_or_else(Clock::default, |node| node.clock.at(self.node_now(id)))
    }

    /// Delivers a completion after a random delay of 0.2 to 2 microseconds.
    pub(crate) fn complete_soon(&mut self, at: u64, id: u64, completion: Completion) {
        let at = at + self.random.between((200, 2_000));
        self.add_in_flight(id, at, InFlight::Done(completion));
    }

    /// Registers an operation of the node's process that completes at the true time `at`.
    pub(crate) fn add_in_flight(&mut self, id: u64, at: u64, op: InFlight) {
        let slot = self.next_seq();
        let in_flight_max = self.config.in_flight_max;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &mut node.process else { return };
        process.slots.insert(slot, op);
        assert!(
            process.in_flight() <= in_flight_max,
            "node {id} has more than {in_flight_max} operations in flight: it does not limit its submissions"
        );
        let event = NodeEvent::OpComplete { process_id: process.id, slot };
        self.schedule(id, at, event);
    }

    /// Returns the node, and creates it on first use.
    pub(crate) fn node_mut(&mut self, id: u64) -> &mut Node {
        assert!(
            (1..1 << 24).contains(&id),
            "a node's ID must be within 1 to 2^24 - 1, because it determines the IP address"
        );
        if !self.nodes.contains_key(&id) {
            // Each node's clock starts somewhere between 1 and 1,000 seconds.
            let boot_clock = self.random.between((1_000_000_000, 1_000_000_000_000));
            let random = Random::new(self.random.bits());
            let mut node = Node::new(id, self.now, random, boot_clock);
            node.faults = if self.plan.nodes.contains(&id) { self.plan.disk } else { node.faults };
            self.nodes.insert(id, node);
            self.draw_drift(id);
        }
        self.nodes.get_mut(&id).expect("a missing node was just inserted")
    }

    /// Gives the node's clocks a random drift within the bound of the fault plan.
    pub(crate) fn draw_drift(&mut self, id: u64) {
        let ppm_max = self.plan.drift_ppm_max;
        if ppm_max > 0 {
            let ppm = i64::try_from(self.random.below(2 * ppm_max + 1)).unwrap_or(0)
                - i64::try_from(ppm_max).unwrap_or(0);
            let now = self.node_now(id);
            self.node_mut(id).clock.set_drift(now, ppm);
            self.fault_counts.add(fault::DRIFT, 1);
        }
    }
}
