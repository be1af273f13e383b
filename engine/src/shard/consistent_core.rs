//! The shard's part in the consistent core.
//!
//! The core is one more partition, and its state machine holds the partition map (`tidelog-metadata`). Every node
//! has a replica of it, in shard 0, which hands each new map to the node. The shards work from that:
//!
//! - The leader of a partition carries out the order that the map has for it, by the same changes of members that an
//!   operator can ask for: see [`moves`].
//! - It reports the members of its partition until the map has them.
//! - Shard 0 reports whether the disk of the node is full, so that the node gets no new replicas then.
//! - The core's own leader plans the next orders, and maintains the core's members. It also expires leases that were
//!   not renewed, and assigns tasks: see [`leases`].
//!
//! All of this is driven by state, not by messages. Anything that is lost, or was decided by a deposed leader, is found
//! missing at the next check. Partitions do not need the core to commit, to elect or to serve.

mod leases;
mod moves;
mod stalls;

use super::Shard;
use super::members::SINGLE_VOTERS;
use super::turn::split;
use crate::mailbox::origin::Origin;
use crate::model::view::{News, NodeView};
use crate::replica::PartitionReplica;
use crate::request::{InvalidReason, Request, RequestError, WaitStatus};
use bytes::Bytes;
use moves::{Moves, Obstacle, Step};
use stalls::Stalls;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Change, ChangeRefused, Configuration, GENERATIONS_LEFT_OUT, Newcomer, Replica};
use tidelog_io::Io;
use tidelog_metadata::{
    Command, Map, Members, Presence, Seats, Site, Stated, Strays, directory_tag, plan, seats,
};
use tidelog_types::{AppendOptions, Monotonic, NodeId, PartitionId, Position, ShardId};

/// The interval between two checks of the orders in progress.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The delay of a report, so that it can include changes of other partitions, which often come together.
const REPORT_AFTER: Duration = Duration::from_millis(20);
/// Time after which a report that did not arrive is sent again.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// The maximum number of partitions in one report.
const REPORTED_MAX: usize = 256;
/// The interval at which the core's leader checks the nodes.
const LEAD_EVERY: Duration = Duration::from_millis(250);
/// A node that was away for this long gets no new replicas.
const AWAY_AFTER: Duration = Duration::from_secs(10);
/// A voter of the core that was away for this long is replaced by another node.
const SILENT_AFTER: Duration = Duration::from_secs(300);

/// The state of the shard's work for the consistent core.
#[derive(Debug, Default)]
pub(super) struct CoreWork {
    /// Partitions that this shard may lead, and whose members the map may not have. Each has the configuration that
    /// was reported last, and the time at which that report is repeated.
    unreported: BTreeMap<PartitionId, (Position, Monotonic)>,
    /// The times of the next report, the next check of the orders, and the next check by the core's leader.
    report_at: Monotonic,
    look_at: Monotonic,
    lead_at: Monotonic,
    /// The last map that was given to the node. Only the shard that holds the core sets it.
    given: Option<Arc<Map>>,
    /// The inputs of the last plan (map version and nodes that are up), and the time at which it is made again.
    planned: Option<(u64, Vec<NodeId>, Monotonic)>,
    moves: Moves,
    /// Empty unless this node leads the core.
    stalls: Stalls,
    /// Learners that moves may have left behind. Every node looks for them, because it may lead the core next.
    strays: Strays,
    /// The highest fencing token that was reported to the node.
    granted: u64,
    /// The timers of leases, while this node leads the core.
    leases: leases::Times,
    /// The time at which each node was last connected, since this node leads the core.
    heard: BTreeMap<NodeId, Monotonic>,
    /// Whether the disk is full, as last reported to the node. `disk_reports` paces the reports to the core.
    full: Option<bool>,
    disk_reports: Repeated,
}

/// Exponential back-off for a report that this node's copy of the map does not show. On a full disk that copy may stay
/// old even though the core has the report.
#[derive(Debug, Default)]
struct Repeated {
    times: u32,
    next_at: Monotonic,
}

impl Repeated {
    /// The maximum number of doublings of [`REPORT_EVERY`].
    const DOUBLINGS_MAX: u32 = 7;

    /// Whether to send the report now. If so, schedules the next one.
    fn is_due(&mut self, now: Monotonic) -> bool {
        let due = now >= self.next_at;
        if due {
            self.next_at = now.after(REPORT_EVERY * (1 << self.times));
            self.times = (self.times + 1).min(Repeated::DOUBLINGS_MAX);
        }
        due
    }
}

/// The deadline when nothing needs a check until something changes.
const NEVER: Monotonic = Monotonic(u64::MAX);

impl CoreWork {
    /// Records that the leader or the members of a partition have changed.
    pub(super) fn note(&mut self, now: Monotonic, partition: PartitionId) {
        if self.unreported.is_empty() {
            self.report_at = now.after(REPORT_AFTER);
        }
        self.unreported.entry(partition).or_default();
        self.hasten(now);
    }

    /// Brings all checks forward, because there may be work for the partitions of this shard.
    fn hasten(&mut self, now: Monotonic) {
        self.look_at = Monotonic(0);
        // The core's leader causes changes itself, so it must not wake itself at once.
        self.lead_at = self.lead_at.min(now.after(REPORT_AFTER));
        self.report_at = self.report_at.min(now.after(REPORT_AFTER));
    }

    /// The time of the next check.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let report_at = if self.unreported.is_empty() { NEVER } else { self.report_at };
        Some(self.look_at.min(report_at).min(self.lead_at)).filter(|at| *at != NEVER)
    }
}

/// Returns the committed members of a partition that this replica leads, or `None` while they change.
fn members(replica: &Replica) -> Option<Members> {
    let (now, at) = (replica.configuration(), replica.configured_at());
    let settled = replica.is_leader() && !now.is_joint() && at.index <= replica.marks().high_water;
    let directory = |node| tag_in(now, node).unwrap_or(0);
    settled.then(|| Members { at, ..Members::new(now.voters().to_vec(), now.learners().to_vec(), directory) })
}

/// Returns the tag of the data directory with which a node is a member, or `None` if it is not one.
fn tag_in(configuration: &Configuration, node: NodeId) -> Option<u32> {
    let directory = configuration.newcomer(node).map(|newcomer| newcomer.incarnation);
    configuration.member(node).map(|_| directory_tag(directory))
}

/// Returns the entry by which configurations name a node that was admitted after the bootstrap.
pub(super) fn newcomer_in(map: &Map, node: NodeId) -> Option<Newcomer> {
    Some(Newcomer { node, incarnation: map.directory(node)? })
}

impl Shard {
    /// The partition map, if the replica of the core is in this shard: for checkers.
    pub fn partition_map(&self) -> Option<&Map> {
        self.core_replica()?.core().map(tidelog_metadata::Core::map)
    }

    /// The reason why the core's state machine has stalled, if it has and is in this shard. For checkers.
    pub fn core_failure(&self) -> Option<&str> {
        Some(&self.core_replica()?.stall()?.why)
    }

    pub(super) fn core_replica(&self) -> Option<&PartitionReplica> {
        self.state.open()?.replicas.partitions.get(PartitionId::CORE)
    }

    /// The changes of members that wait, as far as this shard sees them.
    pub(super) fn waits_of_moves(&self) -> Vec<WaitStatus> {
        let (Some(map), now) = (&self.node.map, self.clock.now) else { return Vec::new() };
        self.core.moves.waits(now, map).chain(self.core.stalls.waits(now, map)).collect()
    }

    /// Reacts to a new partition map in the node's view.
    pub(super) fn follow_map(&mut self, before: &NodeView) {
        let version = |view: &NodeView| view.map.as_ref().map(|map| map.version());
        if version(before) == version(&self.node) {
            return;
        }
        self.core.hasten(self.clock.now);
        let own = self.options.node;
        let drained = |view: &NodeView| view.map.as_ref().is_some_and(|map| map.is_drained(own));
        if drained(before) != drained(&self.node) {
            self.set_drained(drained(&self.node));
        }
    }

    /// Does what is due for the core in this turn.
    pub(super) fn tend_core(&mut self, io: &mut dyn Io, news: &mut Vec<News>) {
        if self.stop.refuses_work() {
            (self.core.look_at, self.core.report_at, self.core.lead_at) = (NEVER, NEVER, NEVER);
            return;
        }
        let (core, now) = (PartitionId::CORE, self.clock.now);
        if self.options.is_here(core) {
            self.hand_out_map(core, news);
            if now >= self.core.lead_at {
                self.lead_core(io, core);
                self.tend_leases(io, core);
            }
        } else {
            self.core.lead_at = NEVER;
        }
        if self.options.replication == 1 {
            // No partition moves, so there is nothing to carry out or to report.
            (self.core.look_at, self.core.report_at) = (NEVER, NEVER);
            return;
        }
        let Some(map) = self.node.map.clone() else {
            self.core.look_at = NEVER;
            self.core.report_at = now.after(REPORT_EVERY);
            return;
        };
        if now >= self.core.look_at {
            self.carry_out_orders(io, &map);
        }
        if now >= self.core.report_at && !self.core.unreported.is_empty() {
            self.report_members(io, &map);
        }
        self.report_disk(io, &map, news);
    }

    /// Sends the map and the granted tokens to the node, if they have changed.
    fn hand_out_map(&mut self, core: PartitionId, news: &mut Vec<News>) {
        let replica = self.state.open().and_then(|life| life.replicas.partitions.get(core));
        let Some(state) = replica.and_then(PartitionReplica::core) else { return };
        if self.core.given.as_ref().is_none_or(|given| given.version() != state.map().version()) {
            let map = self.core.given.insert(Arc::new(state.map().clone()));
            news.push(News::Map(Arc::clone(map)));
            self.core.lead_at = Monotonic(0);
            self.core.strays.note(state.map());
        }
        if self.core.granted != state.granted().last() {
            self.core.granted = state.granted().last();
            news.push(News::Granted(Arc::new(state.granted().clone())));
        }
    }

    // --- the leaders of partitions -----------------------------------------------------------------------

    /// The tag of the data directory on which a node runs, if it is connected.
    fn runs_on(&self, node: NodeId) -> Option<u32> {
        let directory = self.newcomers.directory(node)?;
        Some(directory_tag(Some(directory).filter(|directory| self.founder(node) != Some(*directory))))
    }

    /// Takes the next step of each order for a partition that this shard leads.
    fn carry_out_orders(&mut self, io: &mut dyn Io, map: &Map) {
        let (clock, Some(life)) = (self.clock, self.state.open_mut()) else { return };
        for (partition, _) in map.orders() {
            // The peers of a quiesced partition are heard only through shard heartbeats.
            let led = life.replicas.partitions.get_mut(partition).filter(|local| local.replica().is_leader());
            led.into_iter().for_each(|local| local.hear_beats(&life.beats, clock));
        }
        let mut moves = std::mem::take(&mut self.core.moves);
        let led = |partition| self.replica(partition).filter(|replica| replica.is_leader());
        let due = moves.look(clock, map, led, |node| self.runs_on(node));
        self.core.moves = moves;
        for step in due.steps {
            let is_new = |node: &NodeId| {
                !step.now.has(*node) || step.now.directory(*node) != step.next.directory(*node)
            };
            let newcomers =
                step.next.all().filter(is_new).filter_map(|node| newcomer_in(map, node)).collect();
            self.propose_members(io, step, newcomers);
        }
        if !due.to_confirm.is_empty() {
            self.command_core(io, &Command::Confirm(due.to_confirm));
        }
        // The core may have lost a report with the end of its log.
        due.to_report
            .into_iter()
            .for_each(|partition| _ = self.core.unreported.entry(partition).or_default());
        self.core.look_at = if self.core.moves.are_under_way() { clock.now.after(LOOK_EVERY) } else { NEVER };
    }

    /// Proposes new members for a partition that this shard leads. A refused change is proposed again at a later check.
    fn propose_members(
        &mut self,
        io: &mut dyn Io,
        Step { partition, now, next }: Step,
        newcomers: Vec<Newcomer>,
    ) {
        let own = self.options.node;
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        let Some(replica) = replicas.partitions.get_mut(partition) else { return };
        replicas.touched.insert(partition);
        replica.hear_beats(cx.beats, cx.clock);
        let stays = |node: NodeId| now.voters.contains(&node) && next.voters.contains(&node);
        // A leader that loses its vote would leave its writers without an answer. So it first transfers the leadership,
        // and the next leader continues. If that one attempt fails, the change goes ahead anyway.
        if !stays(own)
            && self.core.moves.hands_over(partition, replica.replica().generation())
            && let Some(to) = replica.replica().heir(cx.clock, &stays)
            && replica.begin_transfer(&mut cx, Some(to)).is_ok()
        {
            return;
        }
        let Members { voters, learners, .. } = next;
        let change = Change { expect: now.at.index, voters, learners, newcomers, renews: true };
        if let Err(refused) = replica.change_members(&mut cx, Origin::Node, &change) {
            let obstacle = match refused {
                ChangeRefused::Behind { node, .. } => Obstacle::Behind(node),
                other => Obstacle::Refused(other.to_string()),
            };
            self.core.moves.note_refusal(partition, obstacle);
        }
    }

    /// Reports the members of this shard's partitions to the core, unless the map already has them.
    fn report_members(&mut self, io: &mut dyn Io, map: &Map) {
        let (clock, Some(life)) = (self.clock, self.state.open()) else { return };
        let (mut reports, mut again) = (Vec::new(), REPORT_EVERY);
        self.core.unreported.retain(|partition, (sent, repeat_at)| {
            let replica = life.replicas.partitions.get(*partition).map(PartitionReplica::replica);
            let (Some(replica), Some(held)) = (replica, map.held(*partition)) else { return false };
            if !replica.is_leader() {
                return false;
            }
            match members(replica) {
                Some(now) if held.reported && held.members.at >= now.at => return false,
                Some(now) if now.at == *sent && clock.now < *repeat_at => {}
                Some(now) if reports.len() < REPORTED_MAX => {
                    (*sent, *repeat_at) = (now.at, clock.now.after(REPORT_EVERY));
                    reports.push((*partition, now));
                }
                // The next step of its order waits for this report.
                _ => again = LOOK_EVERY,
            }
            true
        });
        self.core.report_at = clock.now.after(again);
        if !reports.is_empty() {
            self.command_core(io, &Command::Report(reports));
        }
    }

    /// Tells the node whether this shard's disk is full. Tells the core whether any shard's disk is full, unless the
    /// map already shows that.
    fn report_disk(&mut self, io: &mut dyn Io, map: &Map, news: &mut Vec<News>) {
        let (now, node) = (self.clock.now, self.options.node);
        let own = self.spread.lasting_space(now).filter(|full| self.core.full != Some(*full));
        if let Some(full) = own {
            self.core.full = Some(full);
            news.push(News::Full(full));
        }
        let reports = self.options.shard == ShardId(0);
        match self.node.full.filter(|full| reports && *full != map.is_full(node)) {
            Some(full) if self.core.disk_reports.is_due(now) => {
                self.command_core(io, &Command::ReportDisk { node, full });
            }
            Some(_) => {}
            None => self.core.disk_reports = Repeated::default(),
        }
    }

    /// Appends a command of this node to the core's log, or has its leader do so. It may be lost.
    pub(super) fn command_core(&mut self, io: &mut dyn Io, command: &Command) {
        self.take_request(io, Origin::Node, Request::Command { command: command.encode().into() });
    }

    // --- the core's leader -------------------------------------------------------------------------------

    /// Maintains the core's members and the partition map, if this node leads the core.
    fn lead_core(&mut self, io: &mut dyn Io, core: PartitionId) {
        let clock = self.clock;
        let led = self.state.open().and_then(|life| Some((life, life.replicas.partitions.get(core)?)));
        let Some((life, replica)) = led.filter(|(_, replica)| replica.replica().is_leader()) else {
            self.core.heard.clear();
            self.core.planned = None;
            self.core.stalls = Stalls::default();
            self.core.moves.note_core(clock.now, None);
            self.core.lead_at = NEVER; // a change of the leader or of the map wakes it
            return;
        };
        self.core.lead_at = clock.now.after(LEAD_EVERY);
        // The state must include everything that was committed before this leadership.
        let marks = replica.marks();
        let knows = replica.replica().fresh_since(clock).is_some() && marks.applied == marks.high_water;
        // `hand_out_map` has updated `given` earlier in this turn.
        let map = self.core.given.clone().filter(|_| knows && replica.core().is_some());
        let (Some(map), Some(now)) = (map, members(replica.replica())) else { return };
        let founders = life.founding.founders().to_vec();
        let nodes: BTreeSet<NodeId> =
            now.voters.iter().chain(&now.learners).chain(&founders).copied().collect();
        self.core.heard.retain(|node, _| nodes.contains(node));
        let mut presence = BTreeMap::new();
        for node in nodes {
            let (runs_on, is_lost) = (self.runs_on(node), map.is_lost(&now, node));
            let is_here = !is_lost && (node == self.options.node || runs_on == Some(now.directory(node)));
            // A node's time-out restarts after an election, and for a new data directory.
            let heard = self.core.heard.entry(node).or_insert(clock.now);
            if is_here || is_lost {
                *heard = clock.now;
            }
            let away = clock.now.since(*heard);
            let how = match is_here {
                true => Presence::Here,
                false if is_lost => Presence::Lost,
                false if away >= SILENT_AFTER => Presence::Silent,
                false => Presence::Away,
            };
            // A node whose disk hangs is as unfit for a replica as one that is away.
            let disk = life.beats.answered(node, core).map(|beat| beat.disk);
            let hangs = Duration::from_millis(disk.map_or(0, |disk| disk.oldest_ms));
            presence.insert(node, (how, away.max(hangs)));
        }
        let seen: BTreeMap<NodeId, Presence> =
            presence.iter().map(|(node, (how, _))| (*node, *how)).collect();
        // After the core has lost its quorum, initial members may run on directories that an operator has given up.
        let recovered = now.at.generation.0 > GENERATIONS_LEFT_OUT;
        let come = if recovered { &[][..] } else { &founders };
        // An admitted data directory begins as a learner. A lost one must first give up its vote.
        let named = replica.replica().configuration();
        let is_due = |node: &NodeId| {
            newcomer_in(&map, *node).is_some_and(|newcomer| named.newcomer(*node) != Some(newcomer))
                && !(map.is_lost(&now, *node) && now.voters.contains(node))
        };
        let admitted = map.joining().find(|node| !now.has(*node)).or_else(|| now.all().find(is_due));
        let mut seated = Seats { voters: now.voters.clone(), learners: now.learners.clone() };
        seated.learners.extend(admitted.filter(|node| !now.has(*node)));
        let next = if admitted.is_some() { Some(seated) } else { seats(&map, &seated, come, &seen) };
        self.core.moves.note_core(clock.now, next.as_ref().map(|_| now.at));
        if let Some(Seats { voters, learners }) = next {
            let step =
                Step { partition: core, now: now.clone(), next: Members::new(voters, learners, |_| 0) };
            self.propose_members(io, step, Vec::from_iter(admitted.and_then(|node| newcomer_in(&map, node))));
        }
        self.record_statements(io, &map, &now);
        let left = map.marked().find(|(node, marks)| marks.leaves && !now.has(*node) && !map.holds(*node));
        let joined = map.joining().find(|node| now.has(*node));
        // The map remembers the nodes that have left. An id that no node ever had is only forgotten.
        let end = |node| match founders.contains(&node) || map.directory(node).is_some() {
            true => Command::Left(node),
            false => Command::Drain { node, drained: false },
        };
        if let Some(command) = left.map(|(node, _)| end(node)).or(joined.map(Command::Joined)) {
            return self.command_core(io, &command);
        }
        let sites: BTreeMap<NodeId, Site> = presence
            .into_iter()
            .filter(|(node, _)| now.has(*node))
            .map(|(node, (how, away))| {
                // A node gets no replicas before its zone is known.
                let has_stated = map.register().get(node).is_some();
                (node, Site { is_up: has_stated && how != Presence::Lost && away < AWAY_AFTER })
            })
            .collect();
        self.plan_moves(io, &map, &sites);
    }

    /// Has the core record the statements that this node has adopted from members that are connected now.
    fn record_statements(&mut self, io: &mut dyn Io, map: &Map, members: &Members) {
        let is_present = |it: &&Stated| {
            it.node == self.options.node || self.newcomers.directory(it.node) == Some(it.incarnation)
        };
        let stated = members.all().filter_map(|node| self.addresses.stated(node)).filter(is_present);
        let news: Vec<Stated> = stated.filter(|it| map.news(it).is_some()).cloned().collect();
        // A single node needs no recorded address.
        if !news.is_empty() && members.all().count() > 1 {
            self.command_core(io, &Command::Record(news));
        }
    }

    /// Plans the next orders. The same plan is not made twice, unless its command may be lost.
    fn plan_moves(&mut self, io: &mut dyn Io, map: &Map, sites: &BTreeMap<NodeId, Site>) {
        let up: Vec<NodeId> = sites.iter().filter(|(_, site)| site.is_up).map(|(node, _)| *node).collect();
        let now = self.clock.now;
        let known =
            self.core.planned.as_ref().is_some_and(|(version, then, until)| {
                *version == map.version() && *then == up && now < *until
            });
        if known || self.options.replication == 1 {
            return;
        }
        self.core.stalls.note(now, map, sites);
        // The map takes the first plan for a partition.
        let planned = [self.core.strays.plan(map), plan(map, sites)].concat();
        let again = if planned.is_empty() { NEVER } else { now.after(REPORT_EVERY) };
        self.core.planned = Some((map.version(), up, again));
        for planned in &planned {
            tracing::info!(partition = %planned.partition, voters = ?planned.voters, reason = %planned.reason, "the partition is to move");
        }
        if !planned.is_empty() {
            self.command_core(io, &Command::Plan(planned));
        }
    }

    // --- requests ----------------------------------------------------------------------------------------

    /// Returns the refusal of a request that must not reach the core's log. The shard that receives the request decides
    /// this, because the core's shard cannot tell a client's forwarded request from a node's.
    pub(super) fn refused_by_core(&self, origin: &Origin, request: &Request) -> Option<RequestError> {
        let why = match request {
            Request::Append { partition: PartitionId::CORE, .. }
            | Request::OpenSession { partition: PartitionId::CORE, .. } => {
                "the consistent core takes no records and no sessions: use its own commands, such as `tidelog core put`"
            }
            Request::Command { command } => match Command::decode(command) {
                None => "not a command that the consistent core of this version knows",
                Some(command) if !command.is_for_clients() && matches!(origin, Origin::Client(_)) => {
                    "only nodes send this command"
                }
                Some(Command::Move { .. } | Command::Remove { .. }) if self.options.replication == 1 => {
                    SINGLE_VOTERS
                }
                Some(command) => return self.core_replica()?.refusal_of(&command),
            },
            _ => return None,
        };
        Some(RequestError::invalid(InvalidReason::NotPermitted, why))
    }

    /// Turns a client's command into an append to the core's log. Returns `None` for a node's command, which it handles
    /// itself.
    pub(super) fn take_core_command(&mut self, io: &mut dyn Io, command: Bytes) -> Option<Request> {
        if Command::decode(&command).is_some_and(|command| command.is_for_clients()) {
            return Some(Request::append(PartitionId::CORE, AppendOptions::new(), command));
        }
        self.pass_command(io, command);
        None
    }

    /// Appends a node's command here, if this replica leads the core, or sends it to the leader.
    fn pass_command(&mut self, io: &mut dyn Io, command: Bytes) {
        let core = PartitionId::CORE;
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        let Some(replica) = replicas.partitions.get_mut(core) else { return };
        if replica.replica().is_leader() {
            let request = Request::append(core, AppendOptions::new(), command);
            // If there is no room, the command is sent again later.
            drop(replica.request(&mut cx, Origin::Node, request));
            replicas.touched.insert(core);
        } else {
            replica.pass_command(&mut cx, command);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a node with a full disk reported that twice a second, because its copy of the map could not follow.
    #[test]
    fn a_report_that_the_map_does_not_show_is_repeated_less_and_less() {
        let mut reports = Repeated::default();
        let at = |seconds| Monotonic(0).after(Duration::from_secs(seconds));
        let mut sent = |from, to| (from..to).filter(|second| reports.is_due(at(*second))).count();
        assert_eq!((sent(0, 60), sent(60, 600)), (7, 9));
    }
}
