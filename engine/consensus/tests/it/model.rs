//! Every order of events in a small world: the replicas that the engine runs, searched by the model checker
//! `stateright`.
//!
//! Three nodes begin with a leader. From there every possible event is tried in every order, as far as the [`Bounds`]
//! allow: messages are lost, duplicated and reordered; election timers expire; nodes crash with or without their last
//! writes and restart; clients append; the members change; leadership is transferred. The checks are those of all tests
//! of this crate (`world/checker.rs`).
//!
//! The time between two events is not modelled. A node's election timer expires when the search says so, all earlier
//! timers have expired by then, and timestamps are not compared.
//!
//! The tests search as much as a run of the whole suite has time for. `TIDELOG_MODEL_STATES=N` searches on
//! until N states are visited, or all of them.

use crate::world;
use crate::world::{ELECTION, HEARTBEAT, World};
use stateright::{Checker, Model, Property};
use std::cell::Cell;
use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Once};

/// The most events of each kind on one path.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Bounds {
    /// Election timers that expire.
    waits: u8,
    heartbeats: u8,
    appends: u8,
    crashes: u8,
    lost: u8,
    doubled: u8,
    /// Messages that arrive before one that was sent earlier to the same node.
    overtaking: u8,
    /// Steps whose writes become durable later than at once.
    slow: u8,
    changes: u8,
    transfers: u8,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Event {
    Arrives {
        from: u64,
        to: u64,
        how: Arrival,
    },
    Lost {
        from: u64,
        to: u64,
    },
    WaitEnds(u64),
    Heartbeats(u64),
    Appends(u64),
    /// A slow disk completes its pending writes.
    Written(u64),
    Crashes {
        node: u64,
        written: bool,
    },
    Starts(u64),
    /// Node 3 leaves.
    Leaves(u64),
    Transfers(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Arrival {
    Once,
    /// A copy of the message stays in flight.
    Doubled,
    /// The second message on the link arrives first.
    Overtaking,
    /// The receiver's resulting writes become durable later.
    SlowDisk,
}

#[derive(Clone)]
struct State {
    world: Arc<World>,
    left: Bounds,
    /// The message of a failed check.
    wrong: Option<String>,
    /// The fingerprints by which states are compared: the three nodes, and the rest.
    names: [u64; 4],
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        (self.left, &self.wrong, &self.names) == (other.left, &other.wrong, &other.names)
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.left, &self.wrong, &self.names).hash(state);
    }
}

impl core::fmt::Debug for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.wrong.as_deref().unwrap_or("nothing is wrong"))
    }
}

/// Takes one from a bound. False if nothing is left.
fn take(left: &mut u8) -> bool {
    let some = *left > 0;
    *left = left.saturating_sub(1);
    some
}

/// Applies an event, and returns the node at which it happened, or `None` if it cannot happen.
fn happen(world: &mut World, left: &mut Bounds, event: &Event) -> Option<u64> {
    world.event = format!("{event:?}");
    let mut is_slow = false;
    let (node, happened) = match *event {
        Event::Arrives { from, to, how } => {
            let on_link = |packet: &&mut world::Packet| packet.from == from && packet.to == to;
            if how == Arrival::Doubled {
                let packet = world.wire.iter_mut().find(on_link)?.clone();
                world.deliver(packet);
            } else {
                let packet = world.take(from, to, Some(usize::from(how == Arrival::Overtaking))).pop()?;
                world.deliver(packet);
            }
            is_slow = how == Arrival::SlowDisk;
            let happened = match how {
                Arrival::Once => true,
                Arrival::Doubled => take(&mut left.doubled),
                Arrival::Overtaking => take(&mut left.overtaking),
                Arrival::SlowDisk => take(&mut left.slow) && world.node(to).disk.pending() > 0,
            };
            (to, happened)
        }
        Event::Lost { from, to } => {
            let lost = world.take(from, to, Some(0));
            (to, !lost.is_empty() && take(&mut left.lost))
        }
        Event::WaitEnds(node) => {
            world.wait(ELECTION * 3);
            world.tick(node);
            (node, take(&mut left.waits))
        }
        Event::Heartbeats(node) => {
            world.wait(HEARTBEAT);
            world.tick(node);
            (node, take(&mut left.heartbeats))
        }
        Event::Appends(leader) => {
            let name = format!("entry {}", left.appends);
            let appended = world.propose(leader, &name, None, None).is_some_and(|asked| asked.is_ok());
            (leader, appended && take(&mut left.appends))
        }
        Event::Written(node) => (node, world.durable(node, usize::MAX)),
        Event::Crashes { node, written } => {
            world.crash(node, if written { world.node(node).disk.pending() } else { 0 });
            (node, take(&mut left.crashes))
        }
        Event::Starts(node) => {
            world.start(node);
            (node, true)
        }
        Event::Leaves(leader) => {
            let asked = world.change(leader, None, &[1, 2], &[]);
            (leader, asked.is_some_and(|asked| asked.is_ok()) && take(&mut left.changes))
        }
        Event::Transfers(leader) => {
            let asked = world.transfer(leader, None);
            (leader, asked.is_some_and(|asked| asked.is_ok()) && take(&mut left.transfers))
        }
    };
    while !is_slow && world.is_up(node) && world.durable(node, usize::MAX) {}
    happened.then_some(node)
}

thread_local! {
    /// Whether a check of the model is running, whose panic message is captured instead of printed.
    static JUDGED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `happens`, and returns the message of a failed check. The world is then inconsistent.
fn judged<T>(happens: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !JUDGED.get() {
                print(info);
            }
        }));
    });
    JUDGED.set(true);
    let done = catch_unwind(AssertUnwindSafe(happens));
    JUDGED.set(false);
    done.map_err(|why| {
        let text = why.downcast_ref::<String>().cloned();
        text.or_else(|| why.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
    })
}

#[derive(Clone, Copy, Debug)]
struct Small(Bounds);

impl Model for Small {
    type State = State;
    type Action = Event;

    /// Starts with a leader, and no messages in flight.
    fn init_states(&self) -> Vec<State> {
        let mut world = World::new(3, 1);
        world.nodes.values_mut().for_each(|node| node.disk.forgets_marks = true);
        world.wait(ELECTION * 3);
        world.tick(1);
        world.settle(&[1, 2, 3]);
        assert!(world.replica(1).is_leader(), "node 1 leads");
        let names = [world.name_node(1), world.name_node(2), world.name_node(3), world.name_rest()];
        vec![State { world: Arc::new(world), left: self.0, wrong: None, names }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        let (world, left) = (&state.world, &state.left);
        if state.wrong.is_some() {
            return;
        }
        let mut links: Vec<(u64, u64)> = world.wire.iter().map(|packet| (packet.from, packet.to)).collect();
        links.sort_unstable();
        let waiting = links.chunk_by(|a, b| a == b).map(|packets| (packets[0], packets.len()));
        for ((from, to), packets) in waiting {
            let ways = [
                (Arrival::Once, true),
                (Arrival::Doubled, left.doubled > 0),
                (Arrival::Overtaking, left.overtaking > 0 && packets > 1),
                (Arrival::SlowDisk, left.slow > 0),
            ];
            let ways = ways.iter().filter(|(_, can)| *can);
            events.extend(ways.map(|(how, _)| Event::Arrives { from, to, how: *how }));
            events.extend((left.lost > 0).then_some(Event::Lost { from, to }));
        }
        for (&node, state) in &world.nodes {
            let Some(replica) = &state.replica else {
                events.extend((!state.runs()).then_some(Event::Starts(node)));
                continue;
            };
            let pending = state.disk.pending() > 0;
            events.extend(pending.then_some(Event::Written(node)));
            events.extend((left.crashes > 0).then_some(Event::Crashes { node, written: false }));
            events.extend((left.crashes > 0 && pending).then_some(Event::Crashes { node, written: true }));
            if !replica.is_leader() {
                events.extend((left.waits > 0).then_some(Event::WaitEnds(node)));
                continue;
            }
            events.extend((left.heartbeats > 0).then_some(Event::Heartbeats(node)));
            events.extend((left.appends > 0).then_some(Event::Appends(node)));
            events.extend((left.changes > 0).then_some(Event::Leaves(node)));
            events.extend((left.transfers > 0).then_some(Event::Transfers(node)));
        }
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let (mut world, mut left, mut names) = (World::clone(&last.world), last.left, last.names);
        let (wrong, node) = match judged(|| happen(&mut world, &mut left, &event)) {
            Ok(happened) => (None, happened?),
            Err(why) => (Some(why), 0),
        };
        let time_passed = matches!(event, Event::WaitEnds(_) | Event::Heartbeats(_));
        if wrong.is_none() {
            for (name, id) in names.iter_mut().zip(1..=3) {
                if id == node || time_passed {
                    *name = world.name_node(id);
                }
            }
            names[3] = world.name_rest();
        }
        Some(State { world: Arc::new(world), left, wrong, names })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("every check holds", |_, state: &State| state.wrong.is_none()),
            Property::sometimes("another node leads", |_, state: &State| {
                state.world.leader().is_some_and(|leader| leader != 1)
            }),
        ]
    }
}

/// Searches until every state is visited, or as many as there is time for.
fn search(bounds: Bounds, states: usize) {
    let more = std::env::var("TIDELOG_MODEL_STATES").ok().and_then(|states| states.parse().ok());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let search = Small(bounds).checker().threads(threads).target_state_count(more.unwrap_or(states));
    let found = search.spawn_bfs().join();
    let (visited, deep) = (found.unique_state_count(), found.max_depth());
    println!("{bounds:?}: {visited} states, {deep} events deep");
    if let Some(path) = found.discovery("every check holds") {
        let steps = path.into_vec();
        let events: Vec<String> =
            steps.iter().filter_map(|(_, event)| Some(format!("  {:?}", event.as_ref()?))).collect();
        let why = steps.last().map(|(state, _)| format!("{state:?}")).unwrap_or_default();
        panic!("{why}\nafter\n{}", events.join("\n"));
    }
    // Otherwise the search did not even get through an election.
    assert!(
        found.discovery("another node leads").is_some(),
        "no other node came to lead in {visited} states"
    );
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn elections_and_appends() {
    search(Bounds { waits: 2, appends: 1, ..Bounds::default() }, 5_000);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn a_network_that_loses_doubles_and_reorders() {
    search(Bounds { waits: 1, appends: 1, lost: 1, doubled: 1, overtaking: 1, ..Bounds::default() }, 20_000);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn crashes_and_slow_disks() {
    search(Bounds { waits: 1, appends: 1, crashes: 1, slow: 1, ..Bounds::default() }, 5_000);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn a_member_leaves() {
    search(Bounds { waits: 1, appends: 1, changes: 1, ..Bounds::default() }, 5_000);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn a_leadership_is_handed_over() {
    search(Bounds { waits: 1, appends: 1, transfers: 1, ..Bounds::default() }, 5_000);
}
