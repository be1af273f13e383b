//! A small test world for replicas, which stands in for shards, disks, the network and clients.
//!
//! Each node's disk makes log steps durable when told to and loses the rest at a crash. The network holds
//! packets until they are delivered or dropped. Every event ends with the [`checker::Checker`], which
//! believes only the disks and the packets.
#![allow(dead_code)] // each test binary uses its own half of this
#![allow(unreachable_pub)]

mod asks;
mod canonical;
pub mod checker;
pub mod disk;
mod partition;
mod passing;
mod repair;
mod request;
mod shard_heartbeats;
mod show;

use request::Waiter;
pub use request::{Body, Outcome, Packet, Refusal};
#[allow(unused_imports)] // each test binary uses its own half of this
pub use show::show;

use checker::Checker;
use core::time::Duration;
use disk::{Disk, DiskOp, Stored};
use show::show_no_transfer;
use std::collections::BTreeMap;
use tidelog_consensus::{
    AssertingMessage, Config, Configuration, Effects, Entries, FreeMessage, Input, LogOp, LogOpKind, Member,
    Message, Observation, Outgoing, ReadOutcome, Reconfiguration, Refused, Replica,
};
use tidelog_types::{
    At, Clock, Control, EntryMeta, Fence, Generation, Index, Monotonic, NodeId, PartitionId, Position,
    Ticket, WallMs,
};

pub const ELECTION: Duration = Duration::from_millis(100);
pub const HEARTBEAT: Duration = Duration::from_millis(10);
pub const STALL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct Node {
    pub replica: Option<Replica>,
    pub disk: Disk,
    /// Messages that wait for their ticket. As in a shard, only these are checked again before they are sent. A message
    /// that is sent in the step that created it must be correct without that check.
    held: Vec<(Ticket, Outgoing<AssertingMessage>)>,
    /// A saved copy of the disk.
    saved: Option<Disk>,
    waiters: Vec<Waiter>,
    lives: u64,
    /// The error of the node's wall clock.
    pub skew_ms: i64,
    /// The disk's state as the shard sees it.
    pub health: tidelog_consensus::DiskState,
    /// Whether the node is an initial member.
    initial_member: bool,
    /// Whether the process runs. A node without a replica waits until a leader sends to one.
    runs: bool,
}

impl Node {
    pub fn replica(&self) -> &Replica {
        self.replica.as_ref().expect("the node is up")
    }

    /// Whether its process runs.
    pub fn runs(&self) -> bool {
        self.runs
    }

    /// Whether it has a replica of the partition, running or not.
    pub fn holds(&self) -> bool {
        !self.disk.removed && (self.initial_member || self.disk.added != Position::ZERO)
    }
}

/// Returns the contents of the configuration entries among `entries`.
pub(crate) fn changes(entries: &[Stored]) -> Vec<(Index, Reconfiguration)> {
    let of = |entry: &Stored| Some((entry.meta.position.index, entry.reconfiguration()?));
    entries.iter().filter_map(of).collect()
}

/// The nodes, the network, the clients and the checker.
#[derive(Clone, Debug)]
pub struct World {
    pub nodes: BTreeMap<u64, Node>,
    pub wire: Vec<Packet>,
    pub now: Monotonic,
    pub checker: Checker,
    /// Outcomes of proposals, by payload.
    pub outcomes: BTreeMap<String, Outcome>,
    /// Read requests: number to (least index to be reflected, answer).
    pub reads: BTreeMap<u64, (Index, Option<ReadOutcome>)>,
    /// Refusals that wait until they are definite, by node and number.
    refused: BTreeMap<(u64, u64), Refusal>,
    refusals: u64,
    /// The fence and the expected log end for the next proposed append.
    pub conditions: (Option<Fence>, Option<At>),
    /// The session expiry for nodes that start from now on.
    pub session_expiry: Duration,
    /// Most entries put into one append.
    pub fit_max: u64,
    initial: Configuration,
    /// The outcome of the last planned transfer that was asked for or aborted.
    pub transferred: String,
    /// Leaders that refuse appends for the sake of a transfer: their generation, and the first such refusal.
    blocked: BTreeMap<u64, (Generation, Monotonic)>,
    seed: u64,
    /// The current event, for failure messages.
    pub event: String,
    /// Whether answers to shard heartbeats carry lease promises.
    pub lease_promises: bool,
}

fn packet(from: u64, own: Position, to: Member, message: Body, entries: Vec<Stored>) -> Packet {
    Packet { from, to: to.node.0, numbers: (own, to.added), message, entries, base: None }
}

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap()
}

impl World {
    pub fn new(voters: u64, seed: u64) -> World {
        World::with_spares(voters, 0, seed)
    }

    /// Creates a world with `spares` nodes that have no replica of the partition yet.
    pub fn with_spares(voters: u64, spares: u64, seed: u64) -> World {
        let mut world = World {
            nodes: BTreeMap::new(),
            wire: Vec::new(),
            now: Monotonic(1_000_000_000),
            checker: Checker::new(voters, spares),
            outcomes: BTreeMap::new(),
            reads: BTreeMap::new(),
            refused: BTreeMap::new(),
            refusals: 1 << 32,
            conditions: (None, None),
            session_expiry: Duration::from_secs(3600),
            fit_max: u64::MAX,
            initial: Configuration::new((1..=voters).map(NodeId).collect()),
            transferred: String::new(),
            blocked: BTreeMap::new(),
            seed,
            event: String::new(),
            lease_promises: false,
        };
        for id in 1..=voters + spares {
            let node = Node {
                replica: None,
                disk: Disk::of(id),
                held: Vec::new(),
                saved: None,
                waiters: Vec::new(),
                lives: 0,
                skew_ms: 0,
                health: tidelog_consensus::DiskState::default(),
                initial_member: id <= voters,
                runs: false,
            };
            world.nodes.insert(id, node);
        }
        for id in 1..=voters + spares {
            world.start(id);
        }
        world
    }

    pub fn node(&self, id: u64) -> &Node {
        self.nodes.get(&id).unwrap_or_else(|| panic!("there is no node {id}"))
    }

    pub fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("there is no node {id}"))
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.node(id).replica.is_some()
    }

    pub fn replica(&self, id: u64) -> &Replica {
        self.node(id).replica()
    }

    pub fn clock(&self, id: u64) -> Clock {
        let truth = 1_700_000_000_000 + self.now.0 / 1_000_000;
        Clock { now: self.now, wall: WallMs(truth.saturating_add_signed(self.node(id).skew_ms)) }
    }

    pub fn wait(&mut self, d: Duration) {
        self.now = self.now.after(d);
    }

    /// The leader of the highest generation, if any.
    pub fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.iter().filter(|(_, n)| n.replica.as_ref().is_some_and(Replica::is_leader));
        leaders.max_by_key(|(_, n)| n.replica().generation()).map(|(id, _)| *id)
    }

    /// Stops a node. `survives`: how many of the unreported steps reached its disk all the same.
    pub fn crash(&mut self, id: u64, survives: usize) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.runs = false;
        node.replica = None;
        node.held.clear();
        let lost = node.waiters.drain(..).map(|w| w.request).collect::<Vec<_>>();
        node.disk.crash(survives, &mut |disk| self.checker.disk_moved(id, disk));
        for request in lost {
            self.outcomes.insert(request, Outcome::Unknown);
        }
        for (_, refusal) in self.refused.extract_if((id, 0)..=(id, u64::MAX), |_, _| true) {
            self.outcomes.insert(refusal.name, Outcome::Unknown);
        }
        self.checker.life_ended(id);
    }

    /// Saves a copy of a node's disk.
    pub fn save(&mut self, id: u64) {
        let node = self.node_mut(id);
        node.saved = Some(node.disk.clone());
    }

    /// Stops a node, and restores its saved disk.
    pub fn roll_back(&mut self, id: u64) -> bool {
        self.crash(id, 0);
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(saved) = node.saved.clone() else { return false };
        node.disk = saved;
        node.disk.crash(0, &mut |_| {});
        self.checker.rolled_back(id, &node.disk);
        true
    }

    /// Starts a node from its disk.
    pub fn start(&mut self, id: u64) {
        let clock = self.clock(id);
        let initial = self.initial.clone();
        let spares = self.nodes.len() > initial.voters().len();
        let node = self.nodes.get_mut(&id).unwrap();
        node.runs = true;
        if !node.holds() {
            return;
        }
        // A log that begins at a snapshot has nothing for a new member.
        let restored = node.disk.restored(node.lives % 2 == 1 && !spares);
        restored.check().expect("what was written is one log");
        node.lives += 1;
        let config = Config {
            node: NodeId(id),
            partition: PartitionId(7),
            configuration: initial,
            election_timeout: ELECTION,
            stall_timeout: STALL,
            heartbeat: HEARTBEAT,
            in_flight_messages_max: 4,
            in_flight_bytes_max: 4096,
            uncommitted_entries_max: 64,
            uncommitted_bytes_max: 1 << 20,
            session_expiry: self.session_expiry,
            fences_kept: 1024,
            seed: self.seed.wrapping_mul(31).wrapping_add(node.lives),
        };
        let replica = node.replica.insert(Replica::new(config, restored, clock));
        if self.lease_promises {
            replica.observe(clock.now, Observation::EarlierLeasePromises);
        }
        self.checker.look(id, self.nodes[&id].replica(), &self.nodes[&id].disk, &self.event);
    }

    /// Gives a node an input and carries out what it asks for.
    fn input<T>(
        &mut self,
        id: u64,
        entries: &[Stored],
        f: impl FnOnce(&mut Replica, Clock, &mut Effects) -> T,
    ) -> Option<T> {
        let clock = self.clock(id);
        let mut effects = Effects::default();
        let result = {
            let node = self.nodes.get_mut(&id)?;
            let replica = node.replica.as_mut()?;
            replica.environment_mut().disk = node.health;
            f(replica, clock, &mut effects)
        };
        self.carry_out(id, entries, effects);
        self.check_leases(id);
        Some(result)
    }

    fn carry_out(&mut self, id: u64, entries: &[Stored], effects: Effects) {
        let node = self.nodes.get_mut(&id).unwrap();
        let leads = node.replica().is_leader().then(|| node.replica().generation());
        if let Some((generation, _)) = self.blocked.get(&id)
            && (effects.transfer_aborted.is_some() || leads != Some(*generation))
        {
            self.blocked.remove(&id);
        }
        let makes = |op: &LogOp| matches!(op.kind, LogOpKind::Append { .. } | LogOpKind::Make(_));
        assert!(
            !self.blocked.contains_key(&id) || !effects.append.iter().any(makes),
            "invariant 28, {}: leader {id} refuses appends for a transfer, and makes an entry",
            self.event
        );
        for op in effects.append {
            let op_kind = match op.kind {
                LogOpKind::Append { first, last } | LogOpKind::Repair { first, last } => {
                    let these = entries.iter().filter(|e| (first..=last).contains(&e.meta.position.index));
                    let these: Vec<Stored> = these.cloned().collect();
                    assert_eq!(these.len() as u64, last.0 - first.0 + 1, "the bytes are at hand");
                    match op.kind {
                        LogOpKind::Append { .. } => DiskOp::Append(these),
                        _ => DiskOp::Repair(these),
                    }
                }
                LogOpKind::Make(meta) => {
                    let payload = match meta.control {
                        Control::LogStart { index, .. } => format!("start{index}"),
                        _ => format!("{:?}", meta.kind).to_lowercase(),
                    };
                    DiskOp::Append(vec![Stored::plain(*meta, &payload)])
                }
                LogOpKind::Configure { entry, payload } => {
                    let entry = *entry;
                    let content = Reconfiguration::decode(&payload).expect("what was encoded");
                    let name = disk::name(&content.configuration);
                    DiskOp::Append(vec![Stored { meta: entry, payload: name, change: payload }])
                }
                LogOpKind::SnapshotMark { covered } => {
                    let base =
                        node.replica().snapshot_meta_at(covered.index).expect("told when it was taken");
                    DiskOp::SnapshotMark(covered, base.encode())
                }
                LogOpKind::LowWater { first } => DiskOp::LowWater(first),
                LogOpKind::Base { start, keeps, snapshot, base } => {
                    let prefix = self.checker.prefix(start);
                    if !keeps {
                        self.checker.replaced(id, &prefix, &node.disk, &self.event);
                    }
                    DiskOp::Base { start, keeps, snapshot, base, prefix }
                }
                LogOpKind::HardState { generation, vote } => DiskOp::HardState(generation, vote),
                LogOpKind::Truncate { keep } => {
                    self.checker.truncate(id, keep, &node.disk, &self.event);
                    DiskOp::Truncate(keep)
                }
            };
            node.disk.order(op.ticket, op_kind);
            self.checker.appended(id, &node.disk, &self.event);
        }
        self.checker.look(id, node.replica(), &node.disk, &self.event);
        let own = node.replica().member().added;
        let mut asked_to_stand = Vec::new();
        for Outgoing { to, message } in effects.send_now {
            if matches!(message, FreeMessage::TransferLeadership { transfer: 1.., .. }) {
                asked_to_stand.push(to.node.0);
            }
            let message = Message::Free(message).into();
            let packet = packet(id, own, to, message, Vec::new());
            self.checker.sent(&packet, &node.disk, &self.event);
            self.wire.push(packet);
        }
        for (ticket, Outgoing { to, message }) in effects.send_when_durable {
            if ticket > node.disk.reported {
                node.held.push((ticket, Outgoing { to, message }));
                continue;
            }
            let message = Message::Asserting(message).into();
            let packet = packet(id, own, to, message, Vec::new());
            self.checker.sent(&packet, &node.disk, &self.event);
            self.wire.push(packet);
        }
        if let Some(mark) = effects.committed {
            node.disk.high_water = node.disk.high_water.max(mark);
            let done: Vec<Waiter> = node.waiters.extract_if(.., |w| w.at <= mark).collect();
            for waiter in done {
                let entry = node.disk.entry(waiter.at).expect("committed entries are in the log");
                let same = entry.meta.position.generation == waiter.generation;
                assert!(same, "{}: a waiter's entry was replaced under it", self.event);
                self.checker.acked(waiter.at, entry);
                self.outcomes.insert(waiter.request, Outcome::Acked(waiter.at));
            }
        }
        for (request, answer) in effects.reads {
            if let Some(refusal) = self.refused.remove(&(id, request)) {
                let outcome = match answer {
                    ReadOutcome::At(_) => {
                        self.checker.refused(&refusal, &self.event);
                        Outcome::Refused(refusal.refused)
                    }
                    ReadOutcome::NotLeader => Outcome::Refused(Refused::NotLeader { hint: None }),
                };
                self.outcomes.insert(refusal.name, outcome);
                continue;
            }
            let (floor, answered) = self.reads.get_mut(&request).expect("answers have requests");
            assert!(answered.is_none(), "{}: read {request} answered twice", self.event);
            if let ReadOutcome::At(index) = answer {
                let mark = node.replica().marks().high_water;
                assert!(index <= mark, "{}: read {request} at {index}, mark {mark}", self.event);
                assert!(
                    index >= *floor,
                    "invariant 14, {}: read {request} at {index}, below {floor}",
                    self.event
                );
            }
            *answered = Some(answer);
        }
        if let Some(why) = effects.transfer_aborted {
            self.transferred = format!("aborted {}", show_no_transfer(&why));
        }
        if effects.deposed.is_some() {
            for waiter in node.waiters.drain(..) {
                self.outcomes.insert(waiter.request, Outcome::Unknown);
            }
        }
        if node.replica().status().removed {
            assert!(node.waiters.is_empty(), "a leader steps down before it leaves");
            return self.reset(id, None);
        }
        for to in asked_to_stand {
            let (log, theirs) = (self.node(id).disk.log(), &self.node(to).disk.durable);
            assert!(
                theirs.len() >= log.len() && theirs[..log.len()] == *log,
                "invariant 28, {}: leader {id} asks node {to} to stand, which does not have its whole log",
                self.event
            );
        }
        self.pump(id);
    }

    /// Replaces a node's replica by a new one, or removes it.
    fn reset(&mut self, id: u64, added: Option<Position>) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.replica = None;
        node.held.clear();
        for waiter in node.waiters.drain(..) {
            self.outcomes.insert(waiter.request, Outcome::Unknown);
        }
        for (_, refusal) in self.refused.extract_if((id, 0)..=(id, u64::MAX), |_, _| true) {
            self.outcomes.insert(refusal.name, Outcome::Unknown);
        }
        node.disk.reset(added);
        self.checker.reset(id, &node.disk);
        if added.is_some() {
            self.start(id);
        }
    }

    /// Sends all messages that the node may send now.
    fn pump(&mut self, id: u64) {
        let clock = self.clock(id);
        let fit_max = self.fit_max;
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(replica) = &mut node.replica else { return };
        let own = replica.member().added;
        if let Some(Outgoing { to, message }) = replica.take_read_index_request(clock) {
            let packet = packet(id, own, to, Message::Free(message).into(), Vec::new());
            self.checker.sent(&packet, &node.disk, &self.event);
            self.wire.push(packet);
        }
        for peer in replica.peers().to_vec() {
            let mut fit = |first: Index, last: Index, budget: u64| {
                let end = Index(last.0.min(first.0.saturating_add(fit_max - 1)));
                let mut bytes = 0;
                let mut fits = first;
                for i in first.0..=end.0 {
                    if node.disk.is_damaged(Index(i)) {
                        if i == first.0 {
                            return None;
                        }
                        break;
                    }
                    let size = u64::from(node.disk.entry(Index(i)).unwrap().meta.record_bytes);
                    if i > first.0 && bytes + size > budget {
                        break;
                    }
                    bytes += size;
                    fits = Index(i);
                }
                Some((fits, bytes))
            };
            if let Some((message, base)) = replica.take_base(clock, peer, || true) {
                let to = replica.configuration().member(peer).expect("a peer is a member");
                let mut packet = packet(id, own, to, Message::Free(message).into(), Vec::new());
                packet.base = base;
                self.checker.sent(&packet, &node.disk, &self.event);
                self.wire.push(packet);
            }
            while let Some(append) = replica.take_append(clock, peer, &mut fit) {
                let first = append.prev.index.next().0;
                let entries = (first..first + append.count)
                    .map(|i| node.disk.entry(Index(i)).unwrap().clone())
                    .collect();
                let message = Message::Free(FreeMessage::Append(append)).into();
                let to = replica.configuration().member(peer).expect("a peer is a member");
                let packet = packet(id, own, to, message, entries);
                self.checker.sent(&packet, &node.disk, &self.event);
                self.wire.push(packet);
            }
        }
        let reported = node.disk.reported;
        let mut left = Vec::new();
        for (ticket, outgoing) in node.held.drain(..) {
            if ticket > reported {
                left.push((ticket, outgoing));
            } else if replica.release(&outgoing.message) {
                let message = Message::Asserting(outgoing.message).into();
                let packet = packet(id, own, outgoing.to, message, Vec::new());
                self.checker.sent(&packet, &node.disk, &self.event);
                self.wire.push(packet);
            }
        }
        node.held = left;
    }

    pub fn deliver(&mut self, packet: Packet) {
        let metas: Vec<EntryMeta> = packet.entries.iter().map(|e| e.meta).collect();
        let Packet { from, to, numbers, message, entries, base } = packet;
        let node = self.node(to);
        let leads = matches!(
            &message,
            Body::Raft(Message::Free(FreeMessage::Append(_) | FreeMessage::Heartbeat { .. }))
        );
        if node.runs && leads && numbers.1 > node.disk.added {
            self.reset(to, Some(numbers.1));
        }
        let node = self.node(to);
        if !node.holds() || node.disk.added != numbers.1 {
            // For another replica of that node.
            if node.holds() && numbers.1 < node.disk.added {
                let from = Member { node: NodeId(from), added: numbers.0 };
                self.input(to, &[], |replica, clock, effects| {
                    replica.handle(clock, Input::Misaddressed(from), effects)
                });
            }
            return;
        }
        let message = match message {
            Body::Raft(message) => message,
            Body::Repair(repair) => {
                return self.deliver_repair(from, to, numbers, repair, (&entries, base.as_ref()));
            }
        };
        let changes = changes(&entries);
        let came = Entries { metas: &metas, changes: &changes, base: base.as_ref() };
        let from = Member { node: NodeId(from), added: numbers.0 };
        self.input(to, &entries, |replica, clock, effects| {
            replica.environment_mut().next_shard_heartbeat = clock.now.0 + 1;
            replica.step(clock, from, message, came, effects);
        });
    }

    /// Stops a node in the middle of a write: see [`Disk::crash_suspect`].
    pub fn crash_suspect(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk.crash_suspect(&mut |disk| self.checker.disk_moved(id, disk));
        self.crash(id, 0);
    }

    pub fn tick(&mut self, id: u64) {
        self.input(id, &[], Replica::tick);
    }

    pub fn paused(&mut self, id: u64) {
        self.input(id, &[], |replica, clock, _| replica.observe(clock.now, Observation::Paused));
    }

    pub fn channel(&mut self, id: u64, peer: u64, up: bool) {
        self.input(id, &[], |replica, clock, _| {
            if up {
                replica.observe(clock.now, Observation::ChannelUp(NodeId(peer)))
            } else {
                replica.observe(clock.now, Observation::ChannelDown(NodeId(peer)))
            }
        });
    }

    /// The disk of `id` makes the next `steps` log steps durable and reports the last.
    pub fn durable(&mut self, id: u64, steps: usize) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        let mut done = false;
        for _ in 0..steps {
            if !node.disk.make_durable() {
                break;
            }
            done = true;
            self.checker.disk_moved(id, &node.disk);
            node.disk.healed.clear();
        }
        let reported = node.disk.reported;
        if done {
            self.input(id, &[], |replica, clock, effects| replica.durable(clock, reported, effects));
        }
        done
    }
}

/// The last index that may be applied: committed, durable on this node too, and nothing before it damaged.
pub(crate) fn applicable(marks: tidelog_consensus::Marks) -> tidelog_types::Index {
    marks.high_water.min(marks.durable).min(marks.whole)
}
