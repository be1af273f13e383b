//! Episodes: events that consist of many small steps around one leader and one of its peers.
//!
//! Independent events rarely hit the short time in which a transfer, an election or a catch-up is under way. An episode
//! begins such an activity, and draws the steps that interleave with it from those that can disturb it.

use super::{Dice, Kind, Scenario, join};
use crate::world::World;

/// The activities around which steps are drawn.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Episode {
    /// Shard heartbeats, leases and reads, while channels break and the leader restarts.
    Heartbeats,
    /// A leadership transfer under load.
    Transfer,
    /// A leader whose links are cut or congested, and whose disk may stall.
    Links,
    /// An election on slow disks, which replaces a leader that has uncommitted entries.
    Election,
    /// Entries that reach few replicas, and are then corrupted on the leader.
    CorruptTail,
    /// Membership changes, whose entries may then be corrupted.
    Members,
    /// A peer that falls behind the log start, and catches up.
    CatchUp,
    /// A trim of an idle log, near entries that turn out to be corrupt.
    IdleTrim,
    /// Events that happen to a copy of a replica.
    Trial,
}

/// The episodes, in the form of [`super::KINDS`].
pub(super) const KINDS: [(Kind, u64, u64); 9] = [
    (Kind::Episode(Episode::Heartbeats), 5, 1),
    (Kind::Episode(Episode::Transfer), 5, 1),
    (Kind::Episode(Episode::Links), 4, 1),
    (Kind::Episode(Episode::Election), 6, 1),
    (Kind::Episode(Episode::CorruptTail), 6, 1),
    (Kind::Episode(Episode::Members), 7, 1),
    (Kind::Episode(Episode::CatchUp), 6, 1),
    (Kind::Episode(Episode::IdleTrim), 4, 1),
    (Kind::Episode(Episode::Trial), 10, 2),
];

/// The lines of an episode so far, and its cast.
struct Script<'a> {
    scenario: &'a mut Scenario,
    /// The world before the episode.
    world: &'a World,
    dice: Dice,
    lines: Vec<String>,
    leader: u64,
    /// Another node, unless there is none.
    peer: u64,
    /// The connected nodes.
    group: &'a [u64],
    /// The connected nodes, as a list for a line.
    all: String,
}

impl Scenario {
    /// Returns the lines of an episode around `leader`, which is up but may not be the leader.
    pub(super) fn episode(
        &mut self,
        world: &World,
        mut dice: Dice,
        episode: Episode,
        leader: u64,
        group: &[u64],
    ) -> Vec<String> {
        let others = Vec::from_iter(self.nodes.iter().copied().filter(|node| *node != leader));
        let peer = if others.is_empty() { leader } else { dice.pick(&others) };
        let lines =
            Vec::from_iter(world.replica(leader).awaits_settings().then(|| format!("settings {leader}")));
        let mut script =
            Script { scenario: self, world, dice, lines, leader, peer, group, all: join(group, " ") };
        match episode {
            Episode::Heartbeats => script.heartbeats(),
            Episode::Transfer => script.transfer(),
            Episode::Links => script.links(),
            Episode::Election => script.election(),
            Episode::CorruptTail => script.corrupt_tail(),
            Episode::Members => script.members(),
            Episode::CatchUp => script.catch_up(),
            Episode::IdleTrim => script.idle_trim(),
            Episode::Trial => script.trial(),
        }
        script.lines
    }
}

impl Script<'_> {
    fn heartbeats(&mut self) {
        let (leader, peer) = (self.leader, self.peer);
        let generation = self.world.replica(leader).generation();
        self.beats();
        for _ in 0..3 + self.dice.below(8) {
            match self.dice.below(12) {
                0..=3 => {
                    self.wait(&[1, 1, 10, 60]);
                    self.beats();
                }
                4 | 5 => {
                    let name = self.scenario.next_name();
                    self.add(format!("read {leader} {name}"));
                }
                6 => self.propose(),
                7 => self.on_group("exchange"),
                8 => self.add(format!("beats-end {leader} {peer}")),
                9 => self.add(format!("heal {leader} {peer}")),
                10 => {
                    self.add(format!("restart {leader}"));
                    self.for_others(|other| format!("over {leader} {other} {generation}"));
                }
                _ => {
                    self.add(format!("restart {peer}"));
                    self.wait(&[60, 150]);
                    self.for_others(|other| format!("poke {other}"));
                    self.on_group("exchange");
                }
            }
        }
        self.maybe(60, "beats-end".to_owned());
    }

    fn transfer(&mut self) {
        let (leader, peer) = (self.leader, self.peer);
        self.maybe(70, format!("run 12ms among {}", self.all));
        self.propose();
        self.maybe(50, format!("deliver {leader}->{peer}"));
        self.add(format!("transfer {leader} to {peer}"));
        for _ in 0..2 + self.dice.below(6) {
            match self.dice.below(7) {
                0 | 1 => self.propose(),
                2 => self.add(format!("drop {leader}->{peer}")),
                3 => self.wait(&[10, 30, 45, 70]),
                4 => self.add(format!("poke {leader}")),
                5 => self.on_group("exchange"),
                _ => self.on_group("settle"),
            }
        }
        self.on_group("settle");
    }

    fn links(&mut self) {
        let (leader, peer) = (self.leader, self.peer);
        self.maybe(50, format!("cut {leader} {peer}"));
        let ms = self.dice.pick(&[12, 12, 110]);
        self.add(format!("run {ms}ms among {}", self.all));
        self.propose();
        self.maybe(50, format!("disk {leader} stalled"));
        let is_congested = self.dice.percent(50);
        for _ in 0..1 + self.dice.below(4) {
            self.wait(&[10, 10, 40, 70]);
            if is_congested {
                self.for_others(|other| format!("congested {leader} {other}"));
            }
            self.maybe(10, format!("pause {leader}"));
            self.add(format!("poke {leader}"));
            self.maybe(30, format!("exchange {}", self.all));
        }
        self.maybe(80, format!("disk {leader} steady"));
        self.maybe(80, format!("heal {leader} {peer}"));
    }

    fn election(&mut self) {
        let (leader, candidate) = (self.leader, self.peer);
        self.propose();
        if self.dice.percent(40) {
            self.change_members();
            self.on_group("exchange");
        }
        self.maybe(70, "drop-all".to_owned());
        let voters = self.group_without(leader);
        self.add("beats-end".to_owned());
        self.add("wait 200ms".to_owned());
        self.add(format!("poke {candidate}"));
        for _ in 0..self.dice.below(6) {
            self.add(format!("exchange {voters}"));
            self.maybe(70, format!("durable {candidate} all"));
            if self.dice.percent(25) {
                self.add("wait 200ms".to_owned());
                self.add(format!("poke {candidate}"));
            }
        }
        self.add(format!("settle {voters}"));
        // The old leader returns, and its successor's shard heartbeats overtake the repair of its log.
        for _ in 0..self.dice.below(4) {
            self.on_group("exchange");
            self.add(format!("durable {leader} all"));
            self.add(format!("beats {candidate} lease 0ms among {}", self.all));
        }
        self.add("beats-end".to_owned());
    }

    fn corrupt_tail(&mut self) {
        let leader = self.leader;
        let first = self.next_index();
        for _ in 0..1 + self.dice.below(2) {
            self.propose();
        }
        if self.dice.percent(50) {
            self.change_members();
        }
        let receivers = join(&self.dice.subset(self.group, 25), " ");
        self.add(format!("exchange {leader} {receivers}"));
        self.add("drop-all".to_owned());
        if self.dice.percent(30) {
            let pattern = self.dice.pick(&["x", "x.", "x.."]);
            let victims = self.scenario.nodes.iter().filter(|node| self.world.node(**node).is_running());
            let victims = Vec::from_iter(victims.copied());
            let patterns = Vec::from_iter(victims.iter().map(|victim| format!("{victim}:{pattern}")));
            self.add(format!("power-loss torn {}", patterns.join(" ")));
            self.lines.extend(victims.iter().map(|victim| format!("start {victim}")));
        } else {
            self.add(format!("durable {leader} all"));
            if self.dice.percent(30) {
                self.add(format!("restart {leader}"));
                self.add(format!("recover among {}", join(&self.scenario.nodes, " ")));
                self.add(format!("settle {leader}"));
            }
            self.add("drop-all".to_owned());
            let index = first + self.dice.pick(&[0, 0, 1]);
            self.add(format!("corrupt {leader} {index}"));
            self.add(format!("restart {leader}"));
        }
        // A replica with corrupt entries lets its first election timeout pass.
        let voters = join(&self.dice.subset(self.group, 80), " ");
        self.add("beats-end".to_owned());
        self.add("wait 200ms".to_owned());
        self.add(format!("poke {leader}"));
        self.add(format!("elect {leader} among {leader} {voters}"));
        for _ in 0..1 + self.dice.below(3) {
            self.add(format!("repair {leader}"));
            self.on_group("exchange");
            self.on_group("settle");
            self.wait(&[10, 60]);
        }
    }

    fn members(&mut self) {
        let (leader, peer) = (self.leader, self.peer);
        let first = self.next_index();
        // Small changes seldom lead to a partition with a single member, which has rules of its own.
        let may_be_alone = !self.world.kind.has_state_machine() || self.world.has_state(leader);
        if may_be_alone && self.dice.percent(10) {
            for learners in ["none".to_owned(), peer.to_string()] {
                self.add(format!("change {leader} voters {leader} learners {learners}"));
                self.on_group("settle");
            }
        } else {
            for _ in 0..1 + self.dice.below(2) {
                self.change_members();
                self.on_group("settle");
            }
        }
        let victim = self.dice.pick(&[leader, leader, peer]);
        self.maybe(70, format!("snapshot {victim}"));
        self.add(format!("durable {victim} all"));
        if self.dice.percent(60) {
            let index = first + self.dice.below(3);
            self.add(format!("corrupt {victim} {index}"));
            self.add(format!("restart {victim}"));
        }
        self.add(format!("try snapshot-points {victim}"));
    }

    fn catch_up(&mut self) {
        let (leader, peer) = (self.leader, self.peer);
        let others = self.group_without(peer);
        let settle = format!("settle {leader} {others}");
        self.maybe(50, "hints none".to_owned());
        let appends = 1 + self.dice.below(6);
        for _ in 0..appends {
            self.propose();
        }
        self.add(settle.clone());
        if self.world.kind.retains_records() {
            let end = self.world.replica(leader).end_offset().0 + self.dice.below(appends + 1);
            self.add(format!("trim {leader} {end}"));
            self.add(settle.clone());
        }
        if self.dice.percent(30) {
            self.beats();
            self.add("beats-end".to_owned());
        }
        self.maybe(30, format!("try snapshot-points {leader}"));
        for command in ["snapshot", "release"] {
            self.add(format!("{command} {leader}"));
            self.add(settle.clone());
        }
        self.propose();
        self.add(settle);
        self.add(format!("heal {leader} {peer}"));
        for _ in 0..self.dice.below(4) {
            self.add(format!("durable {peer} all"));
            self.add(format!("exchange {leader} {peer}"));
        }
        if self.dice.percent(50) {
            self.add(format!("restart {leader}"));
            self.add("drop-all".to_owned());
            self.add(format!("durable {peer} all"));
            let voters = join(&self.dice.subset(self.group, 50), " ");
            self.add(format!("elect {leader} among {leader} {peer} {voters}"));
        }
    }

    fn idle_trim(&mut self) {
        let leader = self.leader;
        let first = self.next_index();
        for _ in 0..4 + self.dice.below(6) {
            self.propose();
            self.maybe(40, format!("settings {leader}"));
        }
        self.on_group("settle");
        self.for_others(|other| format!("shrink {other}"));
        self.add(format!("shrink {leader}"));
        let trimmed = self.dice.below(4);
        if self.world.kind.retains_records() {
            self.add(format!("trim {leader} {}", self.world.replica(leader).end_offset().0 + trimmed));
            self.on_group("settle");
        }
        let index = first + self.dice.below(trimmed + 1);
        self.add(format!("corrupt {leader} {index}"));
        self.add(format!("release-corrupt {leader}"));
    }

    fn trial(&mut self) {
        let (leader, peer) = (self.leader, self.peer);
        let node = self.dice.pick(&[leader, peer]);
        match self.dice.below(7) {
            0 | 1 => {
                self.propose();
                let generation = self.dice.pick(&[0, 0, 1, 1 << 21, 1 << 40, u64::MAX]);
                let offset = self.dice.pick(&[-1, 0, 1, 1000]);
                self.add(format!("try forgery {leader}->{peer} generation {generation} offset {offset}"));
            }
            2 => self.add(format!("try exclusion {node}")),
            3 => {
                self.maybe(70, format!("save {peer}"));
                self.propose();
                self.on_group("settle");
                self.add(format!("try rollback {peer}"));
            }
            4 => self.add(format!("try snapshot-points {node}")),
            _ => {
                // A peer may offer a snapshot in the middle of the recovery.
                self.maybe(50, format!("snapshot {leader}"));
                self.maybe(70, format!("durable {leader} all"));
                let chosen = self.dice.pick(&[node, node, leader]);
                let silence = self.dice.pick(&[0, 300, 900, 1300, 1300, 1300]);
                let error = self.dice.pick(&[0, 0, 0, -1, 1, 1 << 16]);
                self.add(format!("try recovery {node} for {chosen} after {silence}ms error {error}"));
            }
        }
    }

    /// Returns the index of the episode's first entry, not counting the settings. Call it before adding other lines.
    fn next_index(&self) -> u64 {
        (self.world.node(self.leader).disk.log().len() + self.lines.len()) as u64 + 1
    }

    fn add(&mut self, line: String) {
        self.lines.push(line);
    }

    /// Adds a line with the given chance.
    fn maybe(&mut self, chance: u64, line: String) {
        self.lines.extend(self.dice.percent(chance).then_some(line));
    }

    /// Adds one line that applies `command` to all connected nodes.
    fn on_group(&mut self, command: &str) {
        self.add(format!("{command} {}", self.all));
    }

    /// Adds a line for each connected node except the leader.
    fn for_others(&mut self, line: impl Fn(u64) -> String) {
        self.lines.extend(self.group.iter().copied().filter(|node| *node != self.leader).map(line));
    }

    fn group_without(&self, absent: u64) -> String {
        join(&Vec::from_iter(self.group.iter().copied().filter(|node| *node != absent)), " ")
    }

    fn wait(&mut self, choices_ms: &[u64]) {
        let ms = self.dice.pick(choices_ms);
        self.add(format!("wait {ms}ms"));
    }

    fn propose(&mut self) {
        let name = self.scenario.next_name();
        self.add(format!("propose {} {name}", self.leader));
    }

    fn change_members(&mut self) {
        self.lines.extend(self.scenario.membership_change(self.world, &mut self.dice, self.leader));
    }

    fn beats(&mut self) {
        let promise = self.dice.pick(&[0, 100, 200]);
        self.add(format!("beats {} lease {promise}ms among {}", self.leader, self.all));
    }
}
