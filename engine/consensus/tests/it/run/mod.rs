//! One random run: the faults injected into a world of replicas, and the checks after it is healed.
#![allow(unreachable_pub)]

mod copies;
mod owner;

use crate::world::applicable;
use crate::world::disk::{Stored, name};
use crate::world::{Body, ELECTION, Node, Outcome, Packet, World};
use copies::{has_copy, hide_copies, is_known_elsewhere, keeps_copies, may_lose};
use core::time::Duration;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{Admitted, Configuration, Proposal, Refused, quorum};
use tidelog_consensus::{AssertingMessage, DiskHealth, DiskState, Message};
use tidelog_types::{
    At, Era, Fence, Index, NodeId, Offset, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
};

struct Random(SplitMix64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }
    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }
    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// A client of one session, which resends a sequence until it learns its index.
struct Client {
    key: u128,
    session: Option<SessionId>,
    sequence: u64,
    placed: Vec<(String, Index)>,
    /// Whether its sessions may expire.
    expires: bool,
}

/// Whether the packet is an answer to a leader.
fn is_answer(packet: &Packet) -> bool {
    use AssertingMessage::{AppendRefused, AppendReply, HeartbeatReply};
    matches!(
        &packet.message,
        Body::Raft(Message::Asserting(AppendReply { .. } | AppendRefused { .. } | HeartbeatReply { .. }))
    )
}

/// Whether the packet would reach a later leadership of the node that it answers.
fn is_late(world: &World, packet: &Packet) -> bool {
    let Body::Raft(message) = &packet.message else { return false };
    let replica = world.node(packet.to).replica.as_ref();
    replica.is_some_and(|replica| replica.is_leader() && replica.generation() > message.generation())
}

/// The fault rates of a run. Each seed draws its own.
struct FaultRates {
    loss: u64,
    doubling: u64,
    disk_lag: u64,
    crash: u64,
    cut_off: u64,
    pause: u64,
    /// Disks that hang for a while.
    hang: u64,
    /// Entries whose bytes are lost, each with a good copy left elsewhere; and writes that end as suspects.
    rot: u64,
    /// Longest step of time between two events.
    step_us: u64,
}

#[derive(Default, Debug)]
pub struct Totals {
    pub commits: u64,
    pub elections: u64,
    pub crashes: u64,
    pub truncations: u64,
    pub reads: u64,
    /// The reads that non-leaders served.
    pub reads_elsewhere: u64,
    pub retries: u64,
    pub snapshots: u64,
    pub raised: u64,
    pub starts: u64,
    /// Trims, cursors, take-overs and seals that became entries.
    pub operations: u64,
    pub rotted: u64,
    pub decided: u64,
    pub suspects: u64,
    pub hangs: u64,
    pub by_transfer: u64,
    pub transfers: u64,
    pub aborted: u64,
    pub busy: u64,
    pub late: u64,
    pub expired: u64,
    pub reused: u64,
    /// Changes of the members: those that were begun, and those that were refused.
    pub changes: u64,
    pub unchanged: u64,
    pub left: u64,
    pub joined: u64,
    /// Leaders that began in a joint configuration.
    pub joint: u64,
    /// The number of logs restarted after a base. `recovered` counts those repaired by a base.
    pub begun: u64,
    pub recovered: u64,
    /// Snapshots of peers that were installed.
    pub installed: u64,
}

/// The parameters of a run.
#[derive(Clone, Copy)]
pub struct Plan {
    pub voters: u64,
    /// Nodes that have no replica at first. With any, the members change.
    pub spares: u64,
    pub events: u64,
    pub damage: bool,
    /// Whether logs are shortened to the log start even if peers lack entries, and replicas stay down for long.
    pub short: bool,
    /// Linearizable reads are asked of any replica, whether it leads or not.
    pub anywhere: bool,
}

/// Half of the plain appends have a fence, or expect an end. Some tokens are old, and some ends are wrong.
fn conditions(world: &World, on: u64, number: u64) -> (Option<Fence>, Option<At>) {
    let end =
        world.node(on).replica.as_ref().and_then(|replica| replica.log().next_offset()).unwrap_or_default();
    let fence = Fence { resource: ResourceId::own(1 + number % 3), token: 1 + number / 8 + number % 5 };
    let offset = Offset(end.0.saturating_sub(u64::from(number.is_multiple_of(3))));
    let (era, writer) = (number.is_multiple_of(2).then_some(Era(0)), owner::writer(world, on));
    match number % 8 {
        0 => (Some(fence), None),
        1 | 2 => (writer.or(Some(fence)), None),
        3 | 4 => (writer, Some(At { offset, era })),
        _ => (writer, None),
    }
}

/// Another client writes into the same session, with payloads of its own.
fn rival(world: &mut World, client: &Client, on: u64, random: &mut Random, number: u64) {
    let Some(session) = client.session else { return };
    let sequence = Sequence((client.sequence + random.below(3)).saturating_sub(1));
    world.conditions = (owner::writer(world, on), None);
    world.propose(on, &format!("r{number}"), Some(SessionRef { session, sequence }), None);
}

fn client_turn(world: &mut World, client: &mut Client, on: u64, totals: &mut Totals) {
    let Some(session) = client.session else {
        let name = format!("open{}", client.key);
        if let Some(Ok(Admitted::New(_) | Admitted::Known(_))) =
            world.propose(on, &name, None, Some(SessionKey(client.key)))
            && let Some(Outcome::Acked(at)) = world.outcomes.get(&name)
        {
            client.session = Some(SessionId(at.0));
        }
        return;
    };
    let request = SessionRef { session, sequence: Sequence(client.sequence) };
    let name = format!("s{}.{}", client.key, client.sequence);
    match world.outcomes.get(&name) {
        Some(Outcome::Acked(at)) => {
            client.placed.push((name, *at));
            client.sequence += 1;
            return;
        }
        // The refusal is definite: the other client's entry stays, and this payload never enters the log.
        Some(Outcome::Refused(Refused::SequenceReused { .. })) => {
            totals.reused += 1;
            client.sequence += 1;
            return;
        }
        Some(Outcome::Refused(Refused::SessionExpired)) => {
            totals.expired += 1;
            (client.session, client.sequence, client.key) = (None, 1, client.key + 100);
            return;
        }
        _ => {}
    }
    totals.retries += 1;
    world.conditions = (owner::writer(world, on), None);
    let answer = world.propose(on, &name, Some(request), None);
    let unexpected = match answer {
        Some(Err(Refused::SessionExpired)) => !client.expires,
        Some(Err(Refused::SequenceGap { .. } | Refused::SequenceTooOld)) => true,
        _ => false,
    };
    // An old leader may not know the session, or what was acknowledged since; the leader of
    // the newest generation must.
    let known = client.placed.last().map_or(session.0, |(_, at)| at.0.max(session.0));
    assert!(
        !unexpected || world.leader() != Some(on) || world.replica(on).marks().high_water.0 < known,
        "{}: {name} got {answer:?}",
        world.event
    );
}

/// Takes a snapshot, raises the low-water mark, or proposes a later log start. It never removes entries that another
/// node lacks, because these runs could not bring that node back.
fn shorten(world: &mut World, node: u64, random: &mut Random, totals: &mut Totals) {
    let (on_all, replica) = (world.on_all(), world.replica(node));
    let covered = on_all.min(applicable(replica.marks()));
    let low = replica.marks().low_water;
    let may = replica.log().snapshot().index.next().max(replica.status().log_start).min(covered.next());
    match random.below(3) {
        0 if covered > replica.log().snapshot().index
            && covered >= low.prev()
            && !replica.status().marking =>
        {
            totals.snapshots += u64::from(world.snapshot(node, covered));
        }
        1 if may > low && !replica.status().raising => {
            world.raise_low_water(node, Index(low.0 + 1 + random.below(may.0 - low.0)));
            totals.raised += 1;
        }
        2 => {
            let bytes = if random.one_in(3) { 0 } else { 1 + 128 * random.below(200) };
            let age_ms = if random.one_in(2) { 1 + random.below(2000) } else { 0 };
            let on = world.leader().unwrap_or(node); // only a leader can
            world.set_retention(on, age_ms, bytes);
            totals.starts += u64::from(world.retain(on));
        }
        _ => {}
    }
}

/// Requests a random membership change: other learners, or other voters from among the members.
fn reconfigure(world: &mut World, on: u64, damage: bool, random: &mut Random, totals: &mut Totals) {
    let Some(replica) = &world.node(on).replica else { return };
    let now = replica.configuration();
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u64>>();
    let (mut voters, mut learners) = (ids(now.voters()), ids(now.learners()));
    if random.one_in(2) {
        learners =
            world.nodes.keys().copied().filter(|id| !voters.contains(id) && random.one_in(2)).collect();
    } else if damage && !learners.is_empty() {
        // Few sets of voters have copies of all that is damaged: one learner takes a voter's place.
        let pick =
            |random: &mut Random, ids: &[u64]| usize::try_from(random.below(ids.len() as u64)).unwrap();
        let (one, other) = (pick(random, &voters), pick(random, &learners));
        std::mem::swap(&mut voters[one], &mut learners[other]);
    } else {
        let members = [voters, learners].concat();
        let least = if damage { 3 } else { 1 + random.below(3) };
        voters = members.iter().copied().filter(|_| !random.one_in(3)).take(5).collect();
        if (voters.len() as u64) < least {
            return;
        }
        learners = members.into_iter().filter(|id| !voters.contains(id) && random.one_in(3)).collect();
    }
    voters.sort_unstable();
    learners.sort_unstable();
    let keeps = world.sound.map_or_else(|| keeps_copies(world, &voters), |sound| voters.contains(&sound));
    if damage && !keeps {
        return;
    }
    match world.change(on, None, &voters, &learners) {
        Some(Ok(_)) => totals.changes += 1,
        Some(Err(_)) => totals.unchanged += 1,
        None => {}
    }
}

/// Whether a node leads in the middle of a change of the voters.
fn is_changing(world: &World, node: u64) -> bool {
    let replica = world.replica(node);
    replica.is_leader() && replica.configuration().is_joint()
}

/// Takes a snapshot of what may be applied, if that is more than the last one covers.
fn take_snapshot(world: &mut World, id: u64) -> bool {
    let replica = world.replica(id);
    let covered = applicable(replica.marks());
    covered > replica.log().snapshot().index && !replica.status().marking && world.snapshot(id, covered)
}

/// Describes all replicas, one per line.
fn states(world: &World) -> String {
    let state = |(id, node): (&u64, &Node)| {
        let Some(replica) = &node.replica else {
            return format!("\n  {id}: no replica, runs: {}", node.runs());
        };
        format!(
            "\n  {id} {} g{} led by {:?}: last {:?} {:?}, {} damaged, wants {:?}, added {:?}, {} of {:?} {:?}",
            replica.status().role,
            replica.generation(),
            replica.leader(),
            replica.log().last(),
            replica.marks(),
            replica.log().damaged_entries(),
            replica.repair_wanted(Index(1)),
            replica.member().added,
            name(replica.configuration()),
            replica.log().configured_at(),
            replica.followers().collect::<Vec<_>>()
        )
    };
    world.nodes.iter().map(state).collect()
}

pub fn run(plan: Plan, seed: u64, totals: &mut Totals) {
    let Plan { voters, spares, events, damage, short, anywhere } = plan;
    let nodes = voters + spares;
    let mut random = Random(SplitMix64::seed_from_u64(seed.wrapping_mul(voters)));
    // In every second world, sessions expire within the run.
    let expires = seed.is_multiple_of(2);
    let expiry = Duration::from_millis(if expires { 20 + random.below(200) } else { 3_600_000 });
    let mut world = World::with_spares(voters, spares, seed, expiry);
    let draw = |random: &mut Random, worst: u64| {
        if random.one_in(3) { u64::MAX } else { worst + random.below(worst) }
    };
    let weather = FaultRates {
        loss: draw(&mut random, 10),
        doubling: draw(&mut random, 10),
        disk_lag: 1 + random.below(4),
        crash: draw(&mut random, 400),
        cut_off: draw(&mut random, 300),
        pause: draw(&mut random, 500),
        hang: draw(&mut random, 1200),
        rot: if damage { 20 + random.below(200) } else { u64::MAX },
        step_us: [200, 600, 2_000, 5_000][usize::try_from(random.below(4)).unwrap()],
    };
    world.fit_max = 1 + random.below(6);
    world.inquires = true;
    world.batch_max = if seed.is_multiple_of(5) { 1 } else { 4 };
    // Every third world has an owner, which may seal the log near the end.
    let is_owned = seed % 3 == 1;
    world.sound = (short && damage).then_some(1);
    for id in 1..=nodes {
        if random.one_in(4) {
            world.node_mut(id).skew_ms = i64::try_from(random.below(2_000_000)).unwrap() - 1_000_000;
        }
    }
    let mut clients: Vec<Client> =
        (1..=3).map(|key| Client { key, session: None, sequence: 1, placed: Vec::new(), expires }).collect();
    // Nodes on the far side of a split, and whether only their own packets are lost.
    let mut split: Option<(u64, bool)> = None;
    let mut number = 0u64;
    // Nodes whose disks take nothing, and until which event.
    let mut hung: BTreeMap<u64, u64> = BTreeMap::new();
    let mut late: Vec<Packet> = Vec::new();

    for event in 0..events {
        world.event = format!("voters {voters} + {spares} seed {seed} event {event}");
        let node = 1 + random.below(nodes);
        world.wait(Duration::from_micros(random.below(weather.step_us)));
        world.tick_due();
        let action = random.below(100);
        match action {
            0..55 if !world.wire.is_empty() => {
                let soon = if random.one_in(4) { world.wire.len() } else { world.wire.len().min(3) };
                let at = usize::try_from(random.below(soon as u64)).unwrap();
                let packet = world.wire.remove(at);
                let far = |mask: u64, node: u64| mask >> node & 1 == 1;
                let cut = split.is_some_and(|(mask, one_way)| {
                    let (from, to) = (far(mask, packet.from), far(mask, packet.to));
                    from != to && (from || !one_way)
                });
                if cut || random.one_in(weather.loss) {
                    continue;
                }
                if random.one_in(weather.doubling) {
                    world.wire.push(packet.clone());
                }
                if is_answer(&packet) && late.len() < 64 && random.one_in(4) {
                    late.push(packet.clone());
                }
                world.deliver(packet);
            }
            55..75 if world.is_up(node) && !hung.contains_key(&node) && random.one_in(weather.disk_lag) => {
                let steps = 1 + usize::try_from(random.below(5)).unwrap();
                world.durable(node, steps);
            }
            75..83 => {
                let on = world.leader().filter(|_| !random.one_in(5)).unwrap_or(node);
                number += 1;
                world.conditions = conditions(&world, on, number);
                world.propose(on, &format!("p{number}"), None, None);
            }
            83..91 => {
                let on = world.leader().filter(|_| !random.one_in(5)).unwrap_or(node);
                let client = usize::try_from(random.below(3)).unwrap();
                if random.one_in(4) {
                    number += 1;
                    rival(&mut world, &clients[client], on, &mut random, number);
                }
                client_turn(&mut world, &mut clients[client], on, totals);
            }
            91..95 => {
                number += 1;
                let read = if anywhere { World::read_anywhere } else { World::read };
                if world.is_up(node) && read(&mut world, node, number).is_some_and(|r| r.is_ok()) {
                    totals.reads += 1;
                }
            }
            // Replicas that lack the removed entries get a base.
            95 | 98 if short && (action == 95 || spares == 0) => {
                let bytes = 1 + 128 * random.below(8);
                if let Some(leader) = world.leader() {
                    world.set_retention(leader, 0, bytes);
                    totals.starts += u64::from(world.retain(leader));
                }
                for id in 1..=nodes {
                    totals.raised += u64::from(world.is_up(id) && random.one_in(2) && world.let_go(id));
                }
            }
            // Removed entries cannot be fetched from peers, neither for a repair nor for a new member. Only a snapshot
            // replaces them.
            95 if world.is_up(node) && !damage && spares == 0 => {
                shorten(&mut world, node, &mut random, totals);
            }
            95 if world.is_up(node) && !damage => {
                totals.snapshots += u64::from(take_snapshot(&mut world, node))
            }
            95 | 97 if (action == 97 || spares > 0) && random.one_in(5) => {
                let on = world.leader().filter(|_| !random.one_in(5)).unwrap_or(node);
                let to = (!random.one_in(3)).then(|| 1 + random.below(nodes));
                if world.transfer(on, to).is_some_and(|asked| asked.is_ok()) {
                    totals.transfers += 1;
                }
            }
            96 => {
                let peer = 1 + random.below(nodes);
                let up = random.one_in(2);
                world.channel(node, peer, up);
            }
            97..100 if spares > 0 => {
                let on = world.leader().filter(|_| !random.one_in(8)).unwrap_or(node);
                reconfigure(&mut world, on, damage, &mut random, totals);
            }
            _ => {}
        }
        if is_owned && random.one_in(40) {
            let (on, may_seal) = (world.leader().unwrap_or(node), event > events / 8 * 7);
            number += 1;
            totals.operations += u64::from(owner::turn(&mut world, on, &mut random, number, may_seal));
        }
        if random.one_in(weather.hang) && hung.len() < usize::try_from(nodes).unwrap() / 2 {
            hung.insert(node, event + 50 + random.below(600));
            totals.hangs += 1;
        }
        let health = &mut world.node_mut(node).health;
        let oldest_ms = if hung.contains_key(&node) { random.below(400) } else { 0 };
        *health = match health.health {
            DiskHealth::Stalled | DiskHealth::Behind if oldest_ms < 200 && !random.one_in(100) => {
                DiskState { oldest_ms, health: DiskHealth::Behind }
            }
            _ if oldest_ms >= 200 => DiskState { oldest_ms, health: DiskHealth::Stalled },
            _ => DiskState { oldest_ms, health: DiskHealth::Steady },
        };
        hung.retain(|_, until| *until > event);
        if random.one_in(8)
            && let Some(at) = late.iter().position(|packet| is_late(&world, packet))
        {
            world.deliver(late.swap_remove(at));
            totals.late += 1;
        }
        if random.one_in(weather.rot) {
            let entries = world.node(node).disk.durable.len() as u64;
            let index = 1 + if random.one_in(2) {
                random.below(entries)
            } else {
                entries.saturating_sub(1 + random.below(4))
            };
            let entry = world.node(node).disk.durable.get(usize::try_from(index).unwrap() - 1).cloned();
            let known = !short || is_known_elsewhere(&world, node);
            if known && entry.is_some_and(|e| has_copy(&world, node, &e)) && world.rot(node, index) {
                totals.rotted += 1;
                if random.one_in(if voters == 3 { 2 } else { 8 }) {
                    hide_copies(&mut world, node, index, totals);
                }
            }
        }
        if damage && random.one_in(20) {
            // Usually fetch the first damaged entries, and sometimes later ones.
            let end = world.node(node).disk.durable.len() as u64;
            let from = if random.one_in(3) { 1 + random.below(end.max(1)) } else { 1 };
            world.fetch_from(node, 1 + random.below(nodes), Index(from));
        }
        // Install a snapshot on any node, far behind or not, because the shard alone decides which needs one.
        if short && !damage && random.one_in(60) {
            let peer = 1 + random.below(nodes);
            totals.snapshots += u64::from(world.is_up(peer) && take_snapshot(&mut world, peer));
            world.install(node, peer);
        }
        if short && random.one_in(if damage { 12 } else { 40 }) {
            world.fetch_base(node, 1 + random.below(nodes));
            // The other nodes must know the contents of the lost base.
            let known =
                world.nodes.values().all(|n| n.replica.as_ref().is_some_and(|r| r.base_wanted().is_none()));
            if !damage && random.one_in(20) && known && world.rot_base(node) {
                world.crash(node, 0);
                totals.crashes += 1;
            }
        }
        let suspect = damage
            && world.is_up(node)
            && world.node(node).disk.next().is_some_and(|all| may_lose(&world, node, all));
        if suspect && random.one_in(weather.crash) {
            world.crash_suspect(node);
            totals.suspects += 1;
        } else if world.is_up(node)
            && random.one_in(if is_changing(&world, node) { 20 } else { weather.crash })
        {
            let survives = usize::try_from(random.below(world.node(node).disk.pending() as u64 + 1)).unwrap();
            world.crash(node, survives);
            totals.crashes += 1;
        } else if !world.runs(node) && random.one_in(if short { 200 } else { 30 }) {
            world.start(node);
        }
        if random.one_in(weather.cut_off) {
            split = Some((random.next(), random.one_in(2)));
        } else if random.one_in(200) {
            split = None;
        }
        if world.is_up(node) && random.one_in(weather.pause) {
            world.wait(ELECTION * 2);
            world.paused(node);
        }
        if world.wire.len() > 400 {
            world.wire.drain(..200);
        }
    }

    // After healing, all replicas must agree and make progress.
    for node in world.nodes.values_mut() {
        node.health = DiskState::default();
    }
    world.event = format!("voters {voters} + {spares} seed {seed} healed");
    let all: Vec<u64> = (1..=nodes).collect();
    for id in &all {
        if !world.runs(*id) {
            world.start(*id);
        }
    }
    for id in &all {
        for peer in &all {
            world.channel(*id, *peer, true);
        }
    }
    world.run(&all, ELECTION * 10);
    let leader = world
        .leader()
        .unwrap_or_else(|| panic!("{}: no leader after ten time-outs{}", world.event, states(&world)));
    if let Some(end) = world.replica(leader).log().newest_state().sealed() {
        world.submit(
            leader,
            "last",
            "",
            Proposal::Cursor {
                name: "last".parse().unwrap(),
                at: Some(end.into()),
                expiry_ms: 0,
                by: tidelog_types::Authority::Force,
            },
        );
    } else {
        world.conditions = (owner::writer(&world, leader), None);
        world.propose(leader, "last", None, None);
    }
    world.run(&all, ELECTION);
    let Some(Outcome::Acked(last)) = world.outcomes.get("last").cloned() else {
        panic!("{}: no progress: {:?}{}", world.event, world.outcomes.get("last"), states(&world));
    };
    // The earlier leader may have left meanwhile.
    let leader = world.leader().expect("one has just committed an entry");
    let members = world.replica(leader).configuration().clone();
    assert!(!members.is_joint(), "{}: a change is not finished: {members:?}", world.event);
    for id in &all {
        let node = world.node(*id);
        if members.member(NodeId(*id)).is_none() {
            // A removed replica may remain if too few of the nodes that it can ask are left. It needs two reports, or
            // one if it knows only one voter.
            let lonely = node.replica.as_ref().is_some_and(|replica| {
                let known = replica.configuration();
                let others = known.voters().iter().filter(|peer| peer.0 != *id);
                let left = others.filter(|peer| members.member(**peer) == known.member(**peer)).count();
                left < if known.is_voter(NodeId(*id)) { 2 } else { known.voters().len().min(2) }
            });
            assert!(
                !node.holds() || lonely,
                "{}: node {id} still has a replica{}",
                world.event,
                states(&world)
            );
            continue;
        }
        let same = node.disk.durable == world.node(leader).disk.durable;
        assert!(same, "{}: node {id} has another log{}", world.event, states(&world));
        assert!(node.replica().marks().high_water >= last, "{}: node {id}", world.event);
        world.checker.models.check(node.replica(), false, &world.event);
        assert_eq!(node.replica().log().damaged_entries(), 0, "{}: node {id} is not whole", world.event);
        assert_eq!(node.replica().status().malformed_messages, 0, "{}: node {id} got nonsense", world.event);
    }
    for client in &clients {
        for (name, index) in &client.placed {
            let entry = world.node(leader).disk.entry(*index).unwrap();
            assert_eq!(&entry.payload, name, "{}", world.event);
        }
    }
    totals.commits += world.checker.committed_index().0;
    totals.elections += world.checker.elections;
    totals.truncations += world.checker.truncations;
    totals.decided += world.decided;
    totals.by_transfer += world.by_transfer;
    totals.left += world.left;
    totals.joined += world.joined;
    totals.joint += world.checker.joint;
    totals.begun += world.begun;
    totals.recovered += world.recovered;
    totals.installed += world.installed;
    totals.reads_elsewhere += world.read_elsewhere;
    totals.aborted += world.aborted;
    totals.busy += world.busy;
}
