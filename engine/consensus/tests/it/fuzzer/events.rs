//! Draws the events of a seed, and turns each into lines of a transcript.
//!
//! An event says only what kind of thing happens, with random bits for the details. Its lines depend on the state of
//! the world, for example on which node leads, so an event stays meaningful when the shrinker removes earlier ones.

mod episodes;

use super::requests::{self, Client, Request};
use crate::world::{PartitionKind, World};
use episodes::Episode;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tidelog_types::{Control, Index, NodeId};

/// The kinds of events.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    // Time and the network.
    Settle,
    Run,
    Elect,
    Split,
    Exchange,
    HungDisk,
    Deliver,
    Drop,
    Duplicate,
    Tick,
    Heartbeats,
    MessageSize,
    Episode(Episode),
    // Nodes and disks.
    Start,
    Durable,
    Crash,
    RestartAll,
    PowerLoss,
    Hints,
    Checkpoint,
    DiskHealth,
    Corrupt,
    CorruptAnywhere,
    LoseState,
    // The shard's background work.
    Repair,
    Snapshot,
    Release,
    FetchSnapshot,
    // Requests.
    Append,
    Session,
    Fence,
    Read,
    Trim,
    TrimAndRelease,
    Compact,
    Transfer,
    Members,
    Recover,
    Restore,
    /// A request of the partition layer. These are drawn apart from [`KINDS`].
    Partition(Request),
}

/// Each kind, with the percentage of the seeds that draw it and its highest weight in such a seed. A seed with few
/// kinds goes deep into their interactions (Groce et al., "Swarm Testing", ISSTA 2012).
const KINDS: [(Kind, u64, u64); 38] = [
    (Kind::Append, 100, 6),
    (Kind::Settle, 100, 4),
    (Kind::Run, 100, 3),
    (Kind::Elect, 100, 3),
    (Kind::Split, 100, 2),
    (Kind::Start, 100, 5),
    (Kind::Exchange, 50, 4),
    (Kind::HungDisk, 30, 3),
    (Kind::Deliver, 40, 5),
    (Kind::Drop, 30, 3),
    (Kind::Duplicate, 30, 3),
    (Kind::Tick, 40, 3),
    (Kind::Heartbeats, 15, 3),
    (Kind::MessageSize, 30, 1),
    (Kind::Durable, 50, 5),
    (Kind::Crash, 70, 4),
    (Kind::RestartAll, 40, 2),
    (Kind::PowerLoss, 35, 2),
    (Kind::Hints, 60, 2),
    (Kind::Checkpoint, 30, 2),
    (Kind::DiskHealth, 10, 2),
    (Kind::Corrupt, 25, 3),
    (Kind::CorruptAnywhere, 15, 3),
    (Kind::LoseState, 10, 1),
    (Kind::Repair, 50, 3),
    (Kind::Snapshot, 80, 3),
    (Kind::Release, 80, 4),
    (Kind::FetchSnapshot, 50, 3),
    (Kind::Session, 25, 4),
    (Kind::Fence, 15, 3),
    (Kind::Read, 20, 3),
    (Kind::Trim, 50, 3),
    (Kind::TrimAndRelease, 60, 2),
    (Kind::Compact, 20, 3),
    (Kind::Transfer, 25, 2),
    (Kind::Members, 30, 3),
    (Kind::Recover, 8, 1),
    (Kind::Restore, 8, 2),
];

/// An event. Its details are drawn from a generator that starts from `details`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    kind: Kind,
    details: u64,
}

/// Random choices.
pub(super) struct Dice(SplitMix64);

impl Dice {
    fn new(seed: u64) -> Dice {
        Dice(SplitMix64::seed_from_u64(seed))
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound.max(1)
    }

    pub(super) fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Returns some of `nodes`, each with the given chance.
    fn subset(&mut self, nodes: &[u64], chance: u64) -> Vec<u64> {
        nodes.iter().copied().filter(|_| self.percent(chance)).collect()
    }
}

fn join(nodes: &[u64], separator: &str) -> String {
    Vec::from_iter(nodes.iter().map(u64::to_string)).join(separator)
}

/// The choices of a seed that hold for its whole run.
#[derive(Clone, Debug)]
pub(super) struct Scenario {
    /// The transcript's first line.
    pub(super) setup: String,
    /// The transcript's last line.
    pub(super) expectation: String,
    nodes: Vec<u64>,
    /// The only node that [`Kind::Corrupt`] and [`Kind::LoseState`] hit, so that its peers can usually repair it.
    unreliable_node: u64,
    /// The nodes on the main side of the network. A split lasts until the next one.
    connected: Vec<u64>,
    /// The number of names that requests have used.
    request_count: u64,
}

/// Draws the scenario and the events of a seed.
pub(super) fn draw(seed: u64) -> (Scenario, Vec<Event>) {
    let mut dice = Dice::new(seed);
    let mut kinds = Vec::new();
    for (kind, chance, weight_max) in KINDS.into_iter().chain(episodes::KINDS) {
        if dice.percent(chance) {
            kinds.extend(std::iter::repeat_n(kind, 1 + dice.below(weight_max) as usize));
        }
    }
    let voters = dice.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 5, 6, 7]);
    let changes_members = kinds.contains(&Kind::Members) || kinds.contains(&Kind::Episode(Episode::Members));
    let spares = if changes_members { dice.below(3) } else { 0 };
    let kind = dice.pick(&["log", "log", "machine", "machine", "disk-machine", "core"]);
    let nodes = Vec::from_iter(1..=voters + spares);
    // Most seeds end with a bare majority.
    let first_survivor = dice.below(voters);
    let is_survivor = |node: &u64| *node > voters || (node + first_survivor) % voters <= voters / 2;
    let survivors = Vec::from_iter(nodes.iter().copied().filter(is_survivor));
    let scenario = Scenario {
        setup: format!("nodes {voters} spare {spares} kind {kind} seed {}", dice.below(1000)),
        expectation: format!("expect progress among {}", join(&survivors, " ")),
        unreliable_node: dice.pick(&nodes),
        connected: nodes.clone(),
        nodes,
        request_count: 0,
    };
    let event_count = 15 + dice.below(130);
    let mut events = vec![Event { kind: Kind::Elect, details: dice.0.next_u64() }];
    events.extend((0..event_count).map(|_| Event { kind: dice.pick(&kinds), details: dice.0.next_u64() }));
    if dice.percent(50) {
        events.push(Event { kind: Kind::RestartAll, details: dice.0.next_u64() });
    }
    for (slot, request) in requests::draw(&mut dice, event_count) {
        events.insert(slot, Event { kind: Kind::Partition(request), details: dice.0.next_u64() });
    }
    (scenario, events)
}

impl Scenario {
    /// Returns the lines of an event. The interpreter may find that some of them do not apply.
    pub(super) fn lines(&mut self, world: &World, Event { kind, details }: Event) -> Vec<String> {
        let mut dice = Dice::new(details);
        let node = dice.pick(&self.nodes);
        let peer = dice.pick(&self.nodes);
        let leader = world.leader().filter(|_| dice.percent(90)).unwrap_or(node);
        let group = if dice.percent(12) { dice.subset(&self.nodes, 60) } else { self.connected.clone() };
        let among = || join(&group, " ");
        let for_group = |command: &str| Vec::from_iter(group.iter().map(|node| format!("{command} {node}")));
        match kind {
            Kind::Settle => vec![format!("settle {}", among())],
            Kind::Run => {
                let ms = if dice.percent(6) && world.leader().is_none() { 350 } else { 1 + dice.below(22) };
                vec![format!("run {ms}ms among {}", among())]
            }
            // A campaign against a connected leader would usually be ignored.
            Kind::Elect
                if world.leader().is_some_and(|leader| group.contains(&leader)) && dice.percent(75) =>
            {
                Vec::new()
            }
            Kind::Elect => {
                let candidate = if group.is_empty() { node } else { dice.pick(&group) };
                let mut lines = Vec::from_iter(world.has_shard_heartbeats().then(|| "beats-end".to_owned()));
                lines.push(format!("elect {candidate} among {}", among()));
                lines
            }
            Kind::Split => {
                self.connected = dice.subset(&self.nodes, 72);
                Vec::new()
            }
            Kind::Exchange => vec![format!("exchange {}", among())],
            Kind::HungDisk => {
                let others = group.iter().filter(|other| **other != node && world.is_up(**other));
                let mut round = vec![format!("exchange {}", among())];
                round.extend(others.map(|other| format!("durable {other} all")));
                [round.clone(), round].concat()
            }
            Kind::Deliver | Kind::Drop | Kind::Duplicate if !world.wire.is_empty() => {
                let slot = dice.below(world.wire.len() as u64) as usize;
                let from = world.wire[slot].from;
                let to = world.wire[slot].to;
                let nth =
                    world.wire[..=slot].iter().filter(|other| (other.from, other.to) == (from, to)).count();
                vec![match kind {
                    Kind::Deliver => format!("deliver {from}->{to} {nth}"),
                    Kind::Drop => format!("drop {from}->{to}"),
                    _ => format!("dup {from}->{to}"),
                }]
            }
            Kind::Tick => vec![format!("wait {}ms", dice.pick(&[5, 10, 60, 200])), format!("poke {node}")],
            Kind::Heartbeats if world.is_up(leader) && group.contains(&leader) => {
                // The world acknowledges a shard heartbeat unconditionally, so only this leader's followers get one.
                let leadership = (Some(NodeId(leader)), world.replica(leader).generation());
                let follows = |peer: &&u64| {
                    let replica = world.node(**peer).replica.as_ref();
                    **peer != leader && replica.is_some_and(|r| (r.leader(), r.generation()) == leadership)
                };
                let has_lease = dice.percent(50);
                let line = |peer: &u64| match has_lease {
                    true => format!("lease-promise {leader} {peer} 100ms"),
                    false => format!("beat {leader} {peer}"),
                };
                group.iter().filter(follows).map(line).collect()
            }
            Kind::Episode(episode) if world.is_up(leader) => {
                self.episode(world, dice, episode, leader, &group)
            }
            Kind::MessageSize => vec![format!("fit {}", 1 + dice.below(4))],
            Kind::Start => {
                let is_down = |node: &u64| !world.node(*node).is_running();
                let down = Vec::from_iter(self.nodes.iter().copied().filter(is_down));
                dice.subset(&down, 60).iter().map(|node| format!("start {node}")).collect()
            }
            Kind::Durable if world.is_up(node) => vec![format!("durable {node} {}", 1 + dice.below(3))],
            Kind::Crash => {
                let victim = if dice.percent(30) { leader } else { node };
                let mut lines = vec![format!("crash {victim} after {}", dice.below(4))];
                if dice.percent(60) {
                    lines.push(format!("start {victim}"));
                } else if dice.percent(30) {
                    lines.extend(group.iter().map(|other| format!("ended {other} {victim}")));
                }
                lines
            }
            Kind::RestartAll => for_group("restart"),
            Kind::PowerLoss => self.power_loss(world, &mut dice, leader),
            Kind::Hints if dice.percent(50) => vec!["hints none".to_owned()],
            Kind::Hints => vec![format!("hints {node} {}", dice.pick(&["none", "all"]))],
            Kind::Checkpoint => vec![format!("checkpoint {node}")],
            Kind::DiskHealth => {
                vec![format!("disk {node} {}", dice.pick(&["steady", "deprioritized", "stalled"]))]
            }
            Kind::Corrupt if dice.percent(20) => {
                vec![format!("corrupt-snapshot-point {}", self.unreliable_node)]
            }
            Kind::Corrupt => {
                let length = world.node(self.unreliable_node).disk.durable.len() as u64;
                vec![format!("corrupt {} {}", self.unreliable_node, 1 + dice.below(length))]
            }
            Kind::CorruptAnywhere => {
                let index = (world.node(node).disk.durable.len() as u64).saturating_sub(dice.below(5)).max(1);
                let chance = dice.pick(&[30, 100]);
                dice.subset(&self.nodes, chance)
                    .iter()
                    .map(|victim| format!("corrupt {victim} {index}"))
                    .collect()
            }
            Kind::LoseState if world.kind.has_state_machine() && self.nodes.len() > 1 => {
                vec![
                    format!("lose-state {}", self.unreliable_node),
                    format!("start {}", self.unreliable_node),
                ]
            }
            Kind::Repair => for_group("repair"),
            Kind::Snapshot if world.kind.has_state_machine() => {
                if dice.percent(50) {
                    for_group("snapshot")
                } else {
                    vec![format!("snapshot {node}")]
                }
            }
            Kind::Release => for_group("release"),
            // After these steps, the nodes outside the group need a snapshot point or a snapshot.
            Kind::TrimAndRelease if world.is_up(leader) => {
                let settle = vec![format!("settle {}", among())];
                let append = self.request(world, &mut dice, Kind::Append, leader);
                let trim = self.request(world, &mut dice, Kind::Trim, leader);
                let steps = [append, trim, for_group("snapshot"), for_group("release")];
                steps.into_iter().flat_map(|step| [step, settle.clone()]).flatten().collect()
            }
            Kind::FetchSnapshot if dice.percent(50) => for_group("install"),
            Kind::FetchSnapshot if world.kind.has_state_machine() => {
                let others = group.iter().filter(|other| **other != peer && group.contains(&peer));
                others.map(|other| format!("fetch-snapshot {other} {peer}")).collect()
            }
            Kind::Read => vec![format!("read-anywhere {node} {}", self.next_name())],
            Kind::Recover if dice.percent(30) => {
                vec![format!("recover among {}", join(&dice.subset(&self.nodes, 45), " "))]
            }
            Kind::Partition(request) if world.is_up(leader) => {
                let name = self.next_name();
                let mut lines =
                    Client { world, dice: &mut dice, node: leader, name, among: among() }.lines(request);
                if !lines.is_empty() && dice.percent(55) {
                    lines.push(format!("settle {}", among()));
                }
                lines
            }
            _ if world.is_up(leader) => {
                let mut lines = self.request(world, &mut dice, kind, leader);
                if !lines.is_empty() && dice.percent(55) {
                    lines.push(format!("settle {}", among()));
                }
                lines
            }
            _ => Vec::new(),
        }
    }

    /// Returns the lines of a power loss, which usually finds the nodes in the middle of writing new entries.
    fn power_loss(&mut self, world: &World, dice: &mut Dice, leader: u64) -> Vec<String> {
        let mut lines =
            Vec::from_iter((0..dice.below(4)).map(|_| format!("propose {leader} {}", self.next_name())));
        // A rotten write was complete, and may have been acknowledged.
        let is_rotten = dice.percent(25);
        let receivers = join(&dice.subset(&self.connected, 85), " ");
        lines.push(format!("{} {receivers}", if is_rotten { "settle" } else { "exchange" }));
        let chance = dice.pick(&[30, 100, 100]);
        let mut victims = dice.subset(&self.nodes, chance);
        victims.retain(|victim| world.node(*victim).is_running());
        let patterns =
            victims.iter().map(|victim| format!("{victim}:{}", dice.pick(&["x", "x", "x.", ".x", "."])));
        let patterns = Vec::from_iter(patterns).join(" ");
        lines.push(format!("power-loss {} {patterns}", if is_rotten { "corrupt" } else { "torn" }));
        lines.push("drop-all".to_owned());
        lines.extend(dice.subset(&victims, 85).iter().map(|victim| format!("start {victim}")));
        lines
    }

    /// Returns the lines of a request to `leader`, which is up but may not be the leader.
    fn request(&mut self, world: &World, dice: &mut Dice, kind: Kind, leader: u64) -> Vec<String> {
        let replica = world.replica(leader);
        let log = world.node(leader).disk.log();
        vec![match kind {
            Kind::Append if replica.awaits_settings() => format!("settings {leader}"),
            Kind::Append => format!("propose {leader} {}", self.next_name()),
            Kind::Session => {
                let is_session =
                    |index: &u64| matches!(log[*index as usize - 1].meta.control, Control::Session { .. });
                let sessions = Vec::from_iter((1..=log.len() as u64).filter(is_session));
                if sessions.is_empty() || dice.percent(10) {
                    return vec![format!("open {leader} {} key {}", self.next_name(), 1 + dice.below(4))];
                }
                // Retry the last request, send the next one, or leave a gap.
                let session = dice.pick(&sessions);
                let used =
                    log.iter().filter(|entry| entry.meta.session.is_some_and(|s| s.session.0 == session));
                let sequence = (used.count() as u64 + dice.pick(&[0, 1, 1, 1, 2])).max(1);
                let name = self.next_name();
                format!(
                    "propose {leader} {name} session {session} sequence {sequence} again s{session}.{sequence}"
                )
            }
            Kind::Fence => {
                let token = 1 + self.request_count / 3 + dice.below(3);
                format!("propose {leader} {} fence {}:{token}", self.next_name(), 1 + dice.below(2))
            }
            Kind::Trim if world.kind.retains_records() => {
                format!("trim {leader} {}", replica.end_offset().0.saturating_sub(dice.below(3)))
            }
            Kind::Compact if world.kind == PartitionKind::Log => {
                format!("{} {leader}", dice.pick(&["carry", "compact"]))
            }
            Kind::Transfer => format!("transfer {leader} to {}", dice.pick(&self.nodes)),
            Kind::Members => return self.membership_change(world, dice, leader),
            Kind::Restore if world.kind == PartitionKind::Log => {
                format!("restore {leader} {}", dice.pick(&["begin", "record", "epoch", "end"]))
            }
            _ => return Vec::new(),
        }]
    }

    /// Returns a request that gives one or two nodes other roles.
    fn membership_change(&self, world: &World, dice: &mut Dice, leader: u64) -> Vec<String> {
        let members = world.replica(leader).configuration();
        let ids = |nodes: &[NodeId]| Vec::from_iter(nodes.iter().map(|node| node.0));
        let mut voters = ids(members.voters());
        let mut learners = ids(members.learners());
        for _ in 0..1 + dice.below(2) {
            let node = dice.pick(&self.nodes);
            let was_learner = learners.contains(&node);
            let was_voter = voters.contains(&node);
            voters.retain(|voter| *voter != node);
            learners.retain(|learner| *learner != node);
            if was_learner && dice.percent(80) {
                voters.push(node);
            } else if !(was_learner || world.node(node).is_destroyed || was_voter && dice.percent(50)) {
                learners.push(node);
            }
        }
        // As in a shard, the voters must be usable copies of the state.
        let is_usable = |voter: &u64| {
            let applied = world.node(*voter).machine.as_ref().map_or(Index::ZERO, |machine| machine.applied);
            world.has_state(*voter) && applied > world.node(*voter).disk.added_at.index
        };
        if voters.is_empty() || world.kind.has_state_machine() && !voters.iter().all(is_usable) {
            return Vec::new();
        }
        let learners = if learners.is_empty() { "none".to_owned() } else { join(&learners, ",") };
        vec![format!("change {leader} voters {} learners {learners}", join(&voters, ","))]
    }

    fn next_name(&mut self) -> String {
        self.request_count += 1;
        format!("r{}", self.request_count)
    }
}
