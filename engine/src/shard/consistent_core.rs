//! The shard's part in the consistent core.
//!
//! The core is one more partition, and its state machine holds the partition map (`tidelog-metadata`). Every node
//! has a replica of it, in shard 0, which hands each new map to the node. The shards work from that:
//!
//! - The leader of a partition carries out the order that the map has for it, by the same changes of members that an
//!   operator can ask for. It looks again until the members are those wanted.
//! - It reports the members of its partition until the map has them.
//! - Shard 0 reports whether the disk of the node is full, so that the node gets no new replicas then.
//! - The core's own leader plans the next orders, and keeps the core's members in order. It also ends leases that were not
//!   kept, and spreads tasks: see [`leases`].
//!
//! All of this rests on states, not on messages. Whatever is lost, or decided by a leader that was deposed, is found
//! missing at the next look. Partitions do not need the core to commit, to elect or to serve.

mod leases;

use super::Shard;
use super::members::SINGLE_VOTERS;
use super::turn::split;
use crate::node::{News, View};
use crate::replica::{LocalReplica, Origin};
use crate::request::{InvalidReason, Request, RequestError};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{Change, GENERATIONS_LEFT_OUT, Replica};
use tidelog_io::Io;
use tidelog_metadata::{Command, Map, Members, Presence, Seats, Site, Step, Strays, plan, seats};
use tidelog_types::{AppendOptions, Generation, Index, Monotonic, NodeId, PartitionId, ShardId};

/// Time between two looks at orders that are under way.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// A report waits so long for changes of other partitions: they often come together.
const REPORT_AFTER: Duration = Duration::from_millis(20);
/// Time after which a report that did not arrive is sent again.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// Most partitions in one report.
const REPORTED_MAX: usize = 256;
/// Time between two looks of the core's leader at the nodes.
const LEAD_EVERY: Duration = Duration::from_millis(250);
/// A node that was away for this long gets no new replicas.
const AWAY_AFTER: Duration = Duration::from_secs(10);
/// A voter of the core that was away for this long gives its seat to another node.
const SILENT_AFTER: Duration = Duration::from_secs(300);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct CoreWork {
    /// Partitions that this shard may lead, and whose members the map may not have.
    unreported: BTreeSet<PartitionId>,
    /// The time of the next report; of the next look at orders; of the core's leader's next look.
    report_at: Monotonic,
    look_at: Monotonic,
    lead_at: Monotonic,
    /// The map that the node was given, by the shard that holds the core.
    given: Option<Arc<Map>>,
    /// The map that the last plan was made from, if it did not lead to another one yet.
    planned: Option<(u64, Vec<NodeId>, Monotonic)>,
    /// Partitions that this node handed over because it is to lose its vote: the configurations that they had, and its
    /// leaderships.
    handed_over: BTreeMap<PartitionId, (Index, Generation)>,
    /// Learners that moves may have left behind. Every node looks for them, because it may lead the core next.
    strays: Strays,
    /// The highest token that the node was told of.
    granted: u64,
    /// The times of leases, while this node leads the core.
    leases: leases::Times,
    /// Nodes, and when they were connected last, since this node leads the core.
    heard: BTreeMap<NodeId, Monotonic>,
    /// Whether the disk is full, as the node was told last; and the reports of that to the core.
    full: Option<bool>,
    disk_reports: Repeated,
}

/// Reports of the same that this node's copy of the map does not show. On a full disk that copy may stay old, though the
/// core has the report: so each wait is twice as long as the one before.
#[derive(Debug, Default)]
struct Repeated {
    times: u32,
    next_at: Monotonic,
}

impl Repeated {
    /// Most doublings of [`REPORT_EVERY`].
    const DOUBLINGS_MAX: u32 = 7;

    /// Whether to send it now.
    fn is_due(&mut self, now: Monotonic) -> bool {
        let due = now >= self.next_at;
        if due {
            self.next_at = now.after(REPORT_EVERY * (1 << self.times));
            self.times = (self.times + 1).min(Repeated::DOUBLINGS_MAX);
        }
        due
    }
}

/// There is nothing to look at before something changes.
const NEVER: Monotonic = Monotonic(u64::MAX);

impl CoreWork {
    /// The leader or the members of a partition have changed.
    pub(super) fn note(&mut self, now: Monotonic, partition: PartitionId) {
        if self.unreported.is_empty() {
            self.report_at = now.after(REPORT_AFTER);
        }
        self.unreported.insert(partition);
        self.hasten(now);
    }

    /// There may be something to do for the partitions of this shard.
    fn hasten(&mut self, now: Monotonic) {
        self.look_at = Monotonic(0);
        // What the core's leader does changes something itself: it must not wake itself at once.
        self.lead_at = self.lead_at.min(now.after(REPORT_AFTER));
        self.report_at = self.report_at.min(now.after(REPORT_AFTER));
    }

    /// The time of the next look.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        let report_at = if self.unreported.is_empty() { NEVER } else { self.report_at };
        Some(self.look_at.min(report_at).min(self.lead_at)).filter(|at| *at != NEVER)
    }
}

/// The committed members of a partition that this replica leads; none while they change.
fn members(replica: &Replica) -> Option<Members> {
    let (now, at) = (replica.configuration(), replica.configured_at());
    let settled = replica.is_leader() && !now.is_joint() && at.index <= replica.marks().high_water;
    settled.then(|| Members { at, voters: now.voters().to_vec(), learners: now.learners().to_vec() })
}

impl Shard {
    /// The partition map, if the replica of the core is in this shard: for checkers.
    pub fn partition_map(&self) -> Option<&Map> {
        let replica = self.life.as_ref()?.replicas.partitions.get(PartitionId::CORE)?;
        replica.core().map(tidelog_metadata::Core::map)
    }

    /// The node has another view of the cluster than before.
    pub(super) fn follow_map(&mut self, before: &View) {
        let version = |view: &View| view.map.as_ref().map(|map| map.version());
        if version(before) == version(&self.node) {
            return;
        }
        self.core.hasten(self.clock.now);
        let own = self.options.node;
        let drained = |view: &View| view.map.as_ref().is_some_and(|map| map.is_drained(own));
        if drained(before) != drained(&self.node) {
            self.set_drained(drained(&self.node));
        }
    }

    /// Does what is due for the core in this turn.
    pub(super) fn tend_core(&mut self, io: &mut dyn Io, news: &mut Vec<News>) {
        if self.stopping.is_some() {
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

    /// Gives the node the map, if it has changed.
    fn hand_out_map(&mut self, core: PartitionId, news: &mut Vec<News>) {
        let replica = self.life.as_ref().and_then(|life| life.replicas.partitions.get(core));
        let Some(state) = replica.and_then(LocalReplica::core) else { return };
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

    /// Takes the next step of each order for a partition that this shard leads.
    fn carry_out_orders(&mut self, io: &mut dyn Io, map: &Map) {
        let Some(life) = &self.life else { return };
        let (mut steps, mut waits) = (Vec::new(), false);
        for (partition, order) in map.orders() {
            let replica = life.replicas.partitions.get(partition).map(LocalReplica::replica);
            let Some(replica) = replica.filter(|replica| replica.is_leader()) else { continue };
            waits = true;
            if let Some(now) = members(replica)
                && let Step::Change { voters, learners } = order.step(&now)
            {
                steps.push((partition, now, Seats { voters, learners }, order.number));
            }
        }
        for (partition, now, next, number) in steps {
            self.change_to(io, partition, &now, next, number);
        }
        // The core itself has no orders.
        self.core.handed_over.retain(|id, _| map.held(*id).is_none() || map.order(*id).is_some());
        self.core.look_at = if waits { self.clock.now.after(LOOK_EVERY) } else { NEVER };
    }

    /// Proposes other members for a partition that this shard leads. If that is refused, it is proposed again at a
    /// later look. `number`: of the order that it carries out.
    fn change_to(
        &mut self,
        io: &mut dyn Io,
        partition: PartitionId,
        now: &Members,
        Seats { voters, learners }: Seats,
        number: u64,
    ) {
        let expect = now.at.index;
        let request =
            Request::Reconfigure { partition, expect, voters: voters.clone(), learners: learners.clone() };
        let Some(replica) = self.replica(partition) else { return };
        let refused = self.cannot_be_members(&request).or_else(|| self.is_not_there(replica, &request));
        if let Some(why) = refused {
            tracing::debug!(%partition, %why, "a change that the consistent core wants has to wait");
            return;
        }
        let come = voters.iter().chain(&learners).filter(|node| !now.has(**node));
        let newcomers = come.filter_map(|node| self.addresses.newcomer(*node)).collect();
        let change = Change { expect, voters, learners, newcomers, map_version: number };
        self.propose_members(io, partition, &change);
    }

    fn propose_members(&mut self, io: &mut dyn Io, partition: PartitionId, change: &Change) {
        let own = self.options.node;
        if let Some((replicas, mut cx)) =
            split(&mut self.life, io, &mut *self.transport, self.clock, &self.addresses)
            && let Some(replica) = replicas.partitions.get_mut(partition)
        {
            replicas.touched.insert(partition);
            replica.hear_beats(&cx.shared.beats, cx.clock);
            let now = replica.replica().configuration();
            let leaves = now.voters().contains(&own) && !change.voters.contains(&own);
            let stays = |node: NodeId| now.is_voter(node) && change.voters.contains(&node);
            // A leader that loses its vote would leave its writers without an answer. It hands over first, and the next
            // leader goes on. If that fails once in a leadership, the change is more
            // important.
            let leads = (change.expect, replica.replica().generation());
            if leaves
                && self.core.handed_over.insert(partition, leads) != Some(leads)
                && let Some(to) = replica.replica().heir(cx.clock, &stays)
                && replica.begin_transfer(&mut cx, Some(to)).is_ok()
            {
                return;
            }
            if replica.replica().transferring_to().is_none() {
                replica.change_members(&mut cx, Origin::Node, change);
            }
        }
    }

    /// Tells the core who the members of this shard's partitions are, as far as the map does not have it.
    fn report_members(&mut self, io: &mut dyn Io, map: &Map) {
        let Some(life) = &self.life else { return };
        let mut reports = Vec::new();
        self.core.unreported.retain(|partition| {
            let replica = life.replicas.partitions.get(*partition).map(LocalReplica::replica);
            let (Some(replica), Some(held)) = (replica, map.held(*partition)) else { return false };
            if !replica.is_leader() {
                return false;
            }
            match members(replica) {
                Some(now) if held.reported && held.members.at >= now.at => return false,
                Some(now) if reports.len() < REPORTED_MAX => reports.push((*partition, now)),
                _ => {}
            }
            true
        });
        self.core.report_at = self.clock.now.after(REPORT_EVERY);
        if !reports.is_empty() {
            self.command_core(io, &Command::Report(reports));
        }
    }

    /// Tells the node whether the disk of this shard is full, and the core whether that of any shard is, as far as the map
    /// does not have it.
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
    fn command_core(&mut self, io: &mut dyn Io, command: &Command) {
        self.take_request(io, Origin::Node, Request::Command { command: command.encode().into() });
    }

    // --- the core's leader -------------------------------------------------------------------------------

    /// Keeps the core's members and the partition map in order, if this node leads the core.
    fn lead_core(&mut self, io: &mut dyn Io, core: PartitionId) {
        let clock = self.clock;
        let led = self.life.as_ref().and_then(|life| Some((life, life.replicas.partitions.get(core)?)));
        let Some((life, replica)) = led.filter(|(_, replica)| replica.replica().is_leader()) else {
            self.core.heard.clear();
            self.core.planned = None;
            self.core.lead_at = NEVER; // a change of the leader or of the map wakes it
            return;
        };
        self.core.lead_at = clock.now.after(LEAD_EVERY);
        // Its state has everything that was committed before this leadership.
        let marks = replica.marks();
        let knows = replica.replica().fresh_since(clock).is_some() && marks.applied == marks.high_water;
        // This turn has handed the map out just before.
        let map = self.core.given.clone().filter(|_| knows && replica.core().is_some());
        let (Some(map), Some(now)) = (map, members(replica.replica())) else { return };
        let founders = life.founding.founders().to_vec();
        let nodes: BTreeSet<NodeId> =
            now.voters.iter().chain(&now.learners).chain(&founders).copied().collect();
        self.core.heard.retain(|node, _| nodes.contains(node));
        let mut presence = BTreeMap::new();
        let configuration = replica.replica().configuration().clone();
        let mut lost = None;
        for node in nodes {
            let runs = self.newcomers.directory(node);
            let newcomer = configuration.newcomer(node).map(|newcomer| newcomer.incarnation);
            let is_other = runs.is_some() && now.has(node) && runs != newcomer.or(self.founder(node));
            let is_here = node == self.options.node || runs.is_some() && !is_other;
            // After an election every node has its whole time again.
            let heard = self.core.heard.entry(node).or_insert(clock.now);
            if is_here {
                *heard = clock.now;
            }
            let away = clock.now.since(*heard);
            let how = match is_here {
                true => Presence::Here,
                false if is_other => Presence::Lost,
                false if away >= SILENT_AFTER => Presence::Silent,
                false => Presence::Away,
            };
            if is_other && now.learners.contains(&node) {
                lost = self.addresses.newcomer(node);
            }
            // A node whose disk hangs takes a replica no better than one that is away.
            let disk = life.shared.beats.answered(node, core).map(|beat| beat.disk);
            let hangs = Duration::from_millis(disk.map_or(0, |disk| disk.oldest_ms));
            presence.insert(node, (how, away.max(hangs)));
        }
        let seen: BTreeMap<NodeId, Presence> =
            presence.iter().map(|(node, (how, _))| (*node, *how)).collect();
        // After its majority was lost, founders may run on directories that an operator has given up.
        let recovered = now.at.generation.0 > GENERATIONS_LEFT_OUT;
        let come = if recovered { &[][..] } else { &founders };
        let seated = Seats { voters: now.voters.clone(), learners: now.learners.clone() };
        if let Some(newcomer) = lost {
            // A partition has admitted the other directory: it takes the place of the lost one here, too.
            let (expect, Seats { voters, learners }) = (now.at.index, seated);
            let change = Change { expect, voters, learners, newcomers: vec![newcomer], map_version: 0 };
            self.propose_members(io, core, &change);
        } else if let Some(next) = seats(&map, &seated, come, &seen) {
            self.change_to(io, core, &now, next, 0);
        }
        let left = map.marked().find(|(node, marks)| marks.leaves && !now.has(*node) && !map.holds(*node));
        let back = founders.iter().find(|node| map.is_gone(**node) && now.has(**node));
        if let Some(command) =
            left.map(|(node, _)| Command::Left(node)).or(back.map(|node| Command::Joined(*node)))
        {
            return self.command_core(io, &command);
        }
        let sites: BTreeMap<NodeId, Site> = presence
            .into_iter()
            .filter(|(node, _)| now.has(*node))
            .map(|(node, (_, away))| (node, Site { is_up: away < AWAY_AFTER }))
            .collect();
        self.plan_moves(io, &map, &sites);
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

    /// The refusal of a request that must not reach the core's log. The shard that a client asks decides
    /// this: the shard that holds the core cannot tell a client's request from a node's once it was handed over.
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
                Some(Command::Move { .. } | Command::Remove(_)) if self.options.replication == 1 => {
                    SINGLE_VOTERS
                }
                Some(_) => return None,
            },
            _ => return None,
        };
        Some(RequestError::invalid(InvalidReason::NotPermitted, why))
    }

    /// Turns a client's command into an append to the core's log. None: it was a node's command, and is dealt with.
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
            split(&mut self.life, io, &mut *self.transport, self.clock, &self.addresses)
        else {
            return;
        };
        let Some(replica) = replicas.partitions.get_mut(core) else { return };
        if replica.replica().is_leader() {
            let request = Request::append(core, AppendOptions::new(), command);
            // If there is no room, it comes again.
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

    /// A node with a full disk reported that twice a second, because its own copy of the map could not follow.
    #[test]
    fn a_report_that_the_map_does_not_show_is_repeated_less_and_less() {
        let mut reports = Repeated::default();
        let at = |seconds| Monotonic(0).after(Duration::from_secs(seconds));
        let mut sent = |from, to| (from..to).filter(|second| reports.is_due(at(*second))).count();
        assert_eq!((sent(0, 60), sent(60, 600)), (7, 9));
    }
}
