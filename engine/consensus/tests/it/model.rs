//! Model checking with `stateright`: explores every order of events in a small cluster of the same replicas that the
//! engine runs.
//!
//! Three nodes start with an elected leader. From there, every possible event is tried in every order, within the
//! [`Bounds`]: messages are lost, duplicated and reordered; election timers expire; nodes crash with or without their
//! last writes and restart; clients append; the membership changes; leadership is transferred. The invariants are the
//! same as in the other tests of this crate (`world/checker.rs`).
//!
//! The time between two events is not modelled. When the search chooses to expire a node's election timer, time jumps
//! past all deadlines that were set earlier. States that differ only in their timestamps count as equal.
//!
//! By default, each test visits only as many states as a run of the whole suite has time for. With
//! `TIDELOG_MODEL_STATES=N`, the search continues until it has visited N states, or all of them.

use crate::world;
use crate::world::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, World};
use stateright::{Checker, Model, Property};
use std::cell::Cell;
use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Once};

/// The maximum number of events of each kind on one path.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Bounds {
    /// Election timers that expire.
    election_timeouts: u8,
    heartbeats: u8,
    appends: u8,
    crashes: u8,
    dropped: u8,
    duplicated: u8,
    /// Messages that arrive before an earlier message to the same node.
    reordered: u8,
    /// Deliveries whose resulting writes do not become durable immediately.
    slow_writes: u8,
    reconfigurations: u8,
    transfers: u8,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Event {
    Deliver {
        from: u64,
        to: u64,
        delivery: Delivery,
    },
    Drop {
        from: u64,
        to: u64,
    },
    ElectionTimeout(u64),
    Heartbeat(u64),
    Append(u64),
    /// A slow disk completes its pending writes.
    CompleteWrites(u64),
    Crash {
        node: u64,
        writes_survive: bool,
    },
    Start(u64),
    /// The given leader removes node 3 from the membership.
    RemoveMember(u64),
    TransferLeadership(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Once,
    /// A copy of the message stays in flight.
    Duplicated,
    /// The second message on the link arrives first.
    Reordered,
    /// The receiver's resulting writes become durable later.
    SlowDisk,
}

#[derive(Clone)]
struct State {
    world: Arc<World>,
    /// The number of events of each kind that may still happen on this path.
    remaining: Bounds,
    /// The message of a failed check.
    violation: Option<String>,
    /// The fingerprints by which states are compared: one for each of the three nodes, and one for everything else.
    fingerprints: [u64; 4],
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        (self.remaining, &self.violation, &self.fingerprints)
            == (other.remaining, &other.violation, &other.fingerprints)
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.remaining, &self.violation, &self.fingerprints).hash(state);
    }
}

impl core::fmt::Debug for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.violation.as_deref().unwrap_or("no violation"))
    }
}

/// Consumes one unit of a bound. Returns false if the bound is exhausted.
fn consume(remaining: &mut u8) -> bool {
    let is_available = *remaining > 0;
    *remaining = remaining.saturating_sub(1);
    is_available
}

/// Applies an event, and returns the node at which it happened, or `None` if the event is not possible.
fn apply_event(world: &mut World, remaining: &mut Bounds, event: &Event) -> Option<u64> {
    world.event = format!("{event:?}");
    let mut is_disk_slow = false;
    let (node, is_possible) = match *event {
        Event::Deliver { from, to, delivery } => {
            let on_link = |packet: &&mut world::Packet| packet.from == from && packet.to == to;
            if delivery == Delivery::Duplicated {
                let packet = world.wire.iter_mut().find(on_link)?.clone();
                world.deliver(packet);
            } else {
                let packet =
                    world.take_packets(from, to, Some(usize::from(delivery == Delivery::Reordered))).pop()?;
                world.deliver(packet);
            }
            is_disk_slow = delivery == Delivery::SlowDisk;
            let is_possible = match delivery {
                Delivery::Once => true,
                Delivery::Duplicated => consume(&mut remaining.duplicated),
                Delivery::Reordered => consume(&mut remaining.reordered),
                Delivery::SlowDisk => {
                    consume(&mut remaining.slow_writes) && world.node(to).disk.pending_count() > 0
                }
            };
            (to, is_possible)
        }
        Event::Drop { from, to } => {
            let dropped = world.take_packets(from, to, Some(0));
            (to, !dropped.is_empty() && consume(&mut remaining.dropped))
        }
        Event::ElectionTimeout(node) => {
            world.advance_time(ELECTION_TIMEOUT * 3);
            world.tick(node);
            (node, consume(&mut remaining.election_timeouts))
        }
        Event::Heartbeat(node) => {
            world.advance_time(HEARTBEAT_INTERVAL);
            world.tick(node);
            (node, consume(&mut remaining.heartbeats))
        }
        Event::Append(leader) => {
            let name = format!("entry {}", remaining.appends);
            let appended = world.propose(leader, &name, None, None).is_some_and(|result| result.is_ok());
            (leader, appended && consume(&mut remaining.appends))
        }
        Event::CompleteWrites(node) => (node, world.make_durable(node, usize::MAX)),
        Event::Crash { node, writes_survive } => {
            world.crash(node, if writes_survive { world.node(node).disk.pending_count() } else { 0 });
            (node, consume(&mut remaining.crashes))
        }
        Event::Start(node) => {
            world.start(node);
            (node, true)
        }
        Event::RemoveMember(leader) => {
            let result = world.change_membership(leader, None, &[1, 2], &[]);
            (leader, result.is_some_and(|result| result.is_ok()) && consume(&mut remaining.reconfigurations))
        }
        Event::TransferLeadership(leader) => {
            let result = world.transfer(leader, None);
            (leader, result.is_some_and(|result| result.is_ok()) && consume(&mut remaining.transfers))
        }
    };
    while !is_disk_slow && world.is_up(node) && world.make_durable(node, usize::MAX) {}
    is_possible.then_some(node)
}

thread_local! {
    /// Whether the model is applying an event, so that a panic message is captured instead of printed.
    static CAPTURING_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// Runs `action`, and returns the panic message if a check fails. The world is inconsistent after a failure.
fn catch_violation<T>(action: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !CAPTURING_PANIC.get() {
                default_hook(info);
            }
        }));
    });
    CAPTURING_PANIC.set(true);
    let result = catch_unwind(AssertUnwindSafe(action));
    CAPTURING_PANIC.set(false);
    result.map_err(|payload| {
        let text = payload.downcast_ref::<String>().cloned();
        text.or_else(|| payload.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
    })
}

#[derive(Clone, Copy, Debug)]
struct ClusterModel(Bounds);

impl Model for ClusterModel {
    type State = State;
    type Action = Event;

    /// Starts with a leader, and no messages in flight.
    fn init_states(&self) -> Vec<State> {
        let voters = 3;
        let seed = 1;
        let mut world = World::new(voters, seed);
        world.nodes.values_mut().for_each(|node| node.disk.omits_hints = true);
        world.advance_time(ELECTION_TIMEOUT * 3);
        world.tick(1);
        world.settle(&[1, 2, 3]);
        assert!(world.replica(1).is_leader(), "node 1 leads");
        let fingerprints = [
            world.node_fingerprint(1),
            world.node_fingerprint(2),
            world.node_fingerprint(3),
            world.shared_fingerprint(),
        ];
        vec![State { world: Arc::new(world), remaining: self.0, violation: None, fingerprints }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        let world = &state.world;
        let remaining = &state.remaining;
        if state.violation.is_some() {
            return;
        }
        let mut links: Vec<(u64, u64)> = world.wire.iter().map(|packet| (packet.from, packet.to)).collect();
        links.sort_unstable();
        let busy_links = links.chunk_by(|a, b| a == b).map(|packets| (packets[0], packets.len()));
        for ((from, to), packet_count) in busy_links {
            let deliveries = [
                (Delivery::Once, true),
                (Delivery::Duplicated, remaining.duplicated > 0),
                (Delivery::Reordered, remaining.reordered > 0 && packet_count > 1),
                (Delivery::SlowDisk, remaining.slow_writes > 0),
            ];
            let deliveries = deliveries.iter().filter(|(_, is_possible)| *is_possible);
            events.extend(deliveries.map(|(delivery, _)| Event::Deliver { from, to, delivery: *delivery }));
            events.extend((remaining.dropped > 0).then_some(Event::Drop { from, to }));
        }
        for (&node, node_state) in &world.nodes {
            let Some(replica) = &node_state.replica else {
                events.extend((!node_state.is_running()).then_some(Event::Start(node)));
                continue;
            };
            let has_pending_writes = node_state.disk.pending_count() > 0;
            events.extend(has_pending_writes.then_some(Event::CompleteWrites(node)));
            events.extend((remaining.crashes > 0).then_some(Event::Crash { node, writes_survive: false }));
            events.extend(
                (remaining.crashes > 0 && has_pending_writes)
                    .then_some(Event::Crash { node, writes_survive: true }),
            );
            if !replica.is_leader() {
                events.extend((remaining.election_timeouts > 0).then_some(Event::ElectionTimeout(node)));
                continue;
            }
            events.extend((remaining.heartbeats > 0).then_some(Event::Heartbeat(node)));
            events.extend((remaining.appends > 0).then_some(Event::Append(node)));
            events.extend((remaining.reconfigurations > 0).then_some(Event::RemoveMember(node)));
            events.extend((remaining.transfers > 0).then_some(Event::TransferLeadership(node)));
        }
    }

    fn next_state(&self, previous_state: &State, event: Event) -> Option<State> {
        let mut world = World::clone(&previous_state.world);
        let mut remaining = previous_state.remaining;
        let mut fingerprints = previous_state.fingerprints;
        let (violation, node) = match catch_violation(|| apply_event(&mut world, &mut remaining, &event)) {
            Ok(event_node) => (None, event_node?),
            Err(reason) => (Some(reason), 0),
        };
        let time_passed = matches!(event, Event::ElectionTimeout(_) | Event::Heartbeat(_));
        if violation.is_none() {
            for (fingerprint, id) in fingerprints.iter_mut().zip(1..=3) {
                if id == node || time_passed {
                    *fingerprint = world.node_fingerprint(id);
                }
            }
            fingerprints[3] = world.shared_fingerprint();
        }
        Some(State { world: Arc::new(world), remaining, violation, fingerprints })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("every check holds", |_, state: &State| state.violation.is_none()),
            Property::sometimes("another node leads", |_, state: &State| {
                state.world.leader().is_some_and(|leader| leader != 1)
            }),
        ]
    }
}

/// Searches until every state has been visited, or until `states_max` states have been generated.
fn search(bounds: Bounds, states_max: usize) {
    let env_states = std::env::var("TIDELOG_MODEL_STATES").ok().and_then(|states| states.parse().ok());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let search =
        ClusterModel(bounds).checker().threads(threads).target_state_count(env_states.unwrap_or(states_max));
    let result = search.spawn_bfs().join();
    let visited = result.unique_state_count();
    let depth = result.max_depth();
    println!("{bounds:?}: {visited} states, {depth} events deep");
    if let Some(path) = result.discovery("every check holds") {
        let steps = path.into_vec();
        let events: Vec<String> =
            steps.iter().filter_map(|(_, event)| Some(format!("  {:?}", event.as_ref()?))).collect();
        let reason = steps.last().map(|(state, _)| format!("{state:?}")).unwrap_or_default();
        panic!("{reason}\nafter\n{}", events.join("\n"));
    }
    // Without this discovery, the search did not even get through an election.
    assert!(
        result.discovery("another node leads").is_some(),
        "no other node became leader in {visited} states"
    );
}

#[test]
#[ignore = "model checking: `cargo xtask sim` runs it"]
fn invariants_hold_under_elections_and_appends() {
    search(Bounds { election_timeouts: 2, appends: 1, ..Bounds::default() }, 5_000);
}

#[test]
#[ignore = "model checking: `cargo xtask sim` runs it"]
fn invariants_hold_under_message_loss_duplication_and_reordering() {
    search(
        Bounds {
            election_timeouts: 1,
            appends: 1,
            dropped: 1,
            duplicated: 1,
            reordered: 1,
            ..Bounds::default()
        },
        20_000,
    );
}

#[test]
#[ignore = "model checking: `cargo xtask sim` runs it"]
fn invariants_hold_under_crashes_and_slow_disks() {
    search(
        Bounds { election_timeouts: 1, appends: 1, crashes: 1, slow_writes: 1, ..Bounds::default() },
        5_000,
    );
}

#[test]
#[ignore = "model checking: `cargo xtask sim` runs it"]
fn invariants_hold_under_member_removal() {
    search(Bounds { election_timeouts: 1, appends: 1, reconfigurations: 1, ..Bounds::default() }, 5_000);
}

#[test]
#[ignore = "model checking: `cargo xtask sim` runs it"]
fn invariants_hold_under_leadership_transfer() {
    search(Bounds { election_timeouts: 1, appends: 1, transfers: 1, ..Bounds::default() }, 5_000);
}
