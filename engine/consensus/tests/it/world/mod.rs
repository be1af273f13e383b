//! A small simulated cluster for testing replicas. It replaces the shards, the disks, the network and the clients.
//!
//! Each node's disk makes *log steps* (the writes that a replica emits) durable only on request, and loses the others
//! in a crash. The network holds packets until they are delivered or dropped. After every event, the
//! [`checker::Checker`] verifies the invariants, trusting only the disks and the packets.
//!
//! Each log step has a ticket. A node that is removed and added again gets a new replica, so a replica is identified by
//! its node together with `added_at`, the position of the entry that added it.
#![allow(dead_code)] // each test uses only a part of this module
#![allow(unreachable_pub)]

mod channels;
pub mod checker;
mod conduct;
pub mod disk;
mod driver;
mod fingerprint;
mod machine;
mod operations;
mod partition;
mod progress;
mod recovery;
mod repair;
mod request;
mod rules;
mod sessions;
mod shard_heartbeats;
mod show;
mod skips;
mod trials;

use machine::Machine;
pub use machine::PartitionKind;
pub use operations::payload_crc;
use request::Waiter;
pub use request::{Body, Outcome, Packet, PendingRejection};
#[allow(unused_imports)] // each test uses only a part of this module
pub use show::show;
pub use trials::Forgery;

use checker::Checker;
use core::time::Duration;
use disk::{Disk, DiskOp, StoredEntry};
use show::show_transfer_error;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::{
    AssertingMessage, Config, Configuration, Effects, Entries, FetchBudget, ImmediateMessage, Input, LogOp,
    LogOpKind, Member, Message, Observation, Outgoing, ReadOutcome, Reconfiguration, Rejection,
    RepairPlanner, Replica, StateTransfer,
};
use tidelog_types::{
    Clock, Control, EntryMeta, Fence, Generation, Index, Monotonic, NodeId, OffsetAndEpoch, PartitionId,
    Position, Ticket, WallMs,
};

pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(10);
pub const STALL_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct Node {
    pub replica: Option<Replica>,
    pub disk: Disk,
    /// The state machine, if the partition has one.
    pub machine: Option<Machine>,
    repairs: RepairPlanner,
    fetch_budget: FetchBudget,
    /// Whether an operator has given up the node, which then never runs again.
    pub is_destroyed: bool,
    /// Messages that wait until their ticket is durable. As in a shard, only these are checked again before they are
    /// sent. A message that is sent in the step that created it must be correct without that check.
    deferred_messages: Vec<(Ticket, Outgoing<AssertingMessage>)>,
    /// A saved copy of the disk.
    saved_disk: Option<Disk>,
    waiters: Vec<Waiter>,
    start_count: u64,
    /// The skew of the node's wall clock.
    pub skew_ms: i64,
    /// The disk's state as the shard sees it.
    pub health: tidelog_consensus::DiskState,
    /// Whether the node is an initial member.
    initial_member: bool,
    /// Whether the process is running. A node without a replica waits until a leader sends a message to a new replica
    /// on it.
    is_running: bool,
    witness: conduct::Witness,
}

impl Node {
    pub fn replica(&self) -> &Replica {
        self.replica.as_ref().expect("the node is up")
    }

    /// Whether the node's process is running.
    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// Whether the node has a replica of the partition, running or not.
    pub fn has_replica(&self) -> bool {
        !self.disk.removed && (self.initial_member || self.disk.added_at != Position::ZERO)
    }
}

/// Returns the contents of the configuration entries among `entries`.
pub(crate) fn reconfigurations(entries: &[StoredEntry]) -> Vec<(Index, Reconfiguration)> {
    let decode = |entry: &StoredEntry| Some((entry.meta.position.index, entry.reconfiguration()?));
    entries.iter().filter_map(decode).collect()
}

/// The nodes, the network, the clients and the checker.
#[derive(Clone, Debug)]
pub struct World {
    pub kind: PartitionKind,
    pub nodes: BTreeMap<u64, Node>,
    /// The packets in flight.
    pub wire: Vec<Packet>,
    pub now: Monotonic,
    pub checker: Checker,
    /// The outcomes of proposals, by request name. The name is usually the payload.
    pub outcomes: BTreeMap<String, Outcome>,
    /// Maps each read request's id to the lowest index that it must reflect, and its outcome.
    pub reads: BTreeMap<u64, (Index, Option<ReadOutcome>)>,
    /// Rejections that wait for the leader to confirm that they are final, by node and request id.
    pending_rejections: BTreeMap<(u64, u64), PendingRejection>,
    last_rejection_id: u64,
    /// The fence and the expected log end for the next proposed append.
    pub next_conditions: (Option<Fence>, Option<OffsetAndEpoch>),
    /// The session expiry for nodes that start from now on.
    pub session_expiry: Duration,
    /// The limit of a leader's session table.
    pub sessions_max: u16,
    /// Whether a client must leave half of that table to other clients.
    pub limits_session_share: bool,
    /// The expected state at the end of the log of the leader that has made the last decision.
    rules: rules::Rules,
    /// The maximum number of entries in one append message.
    pub append_entries_max: u64,
    initial_configuration: Configuration,
    /// The outcome of the last planned leadership transfer that was requested or aborted.
    pub transfer_outcome: String,
    /// The leaders that reject appends because of a leadership transfer, each with its generation and the time of the
    /// first such rejection.
    blocked_by_transfer: BTreeMap<u64, (Generation, Monotonic)>,
    seed: u64,
    /// The current event, for failure messages.
    pub event: String,
    /// Whether the responses to shard heartbeats carry lease promises.
    pub lease_promises: bool,
    /// The pairs of nodes that have exchanged shard heartbeats.
    heartbeat_links: BTreeSet<(u64, u64)>,
    /// The links that are cut, each in both directions.
    cut_links: BTreeSet<(u64, u64)>,
    /// The times at which the acknowledged index rose, each with the new index.
    acked_at: Vec<(Monotonic, Index)>,
}

fn packet(
    from: u64,
    sender_added_at: Position,
    to: Member,
    message: Body,
    entries: Vec<StoredEntry>,
) -> Packet {
    Packet {
        from,
        to: to.node.0,
        added_at: (sender_added_at, to.added_at),
        message,
        entries,
        snapshot_point: None,
    }
}

impl World {
    pub fn new(voters: u64, seed: u64) -> World {
        World::of_kind(PartitionKind::Bare, voters, 0, seed)
    }

    /// Creates a world with `spares` nodes that have no replica of the partition yet.
    pub fn of_kind(kind: PartitionKind, voters: u64, spares: u64, seed: u64) -> World {
        let mut world = World {
            kind,
            nodes: BTreeMap::new(),
            wire: Vec::new(),
            now: Monotonic(1_000_000_000),
            checker: Checker::new(voters, spares, kind.retains_records()),
            outcomes: BTreeMap::new(),
            reads: BTreeMap::new(),
            pending_rejections: BTreeMap::new(),
            last_rejection_id: 1 << 32, // above the ids of reads, because both are reported as read outcomes
            next_conditions: (None, None),
            session_expiry: Duration::from_secs(3600),
            sessions_max: tidelog_consensus::SESSIONS_MAX as u16,
            limits_session_share: false,
            rules: rules::Rules::default(),
            append_entries_max: u64::MAX,
            initial_configuration: Configuration::new((1..=voters).map(NodeId).collect()),
            transfer_outcome: String::new(),
            blocked_by_transfer: BTreeMap::new(),
            seed,
            event: String::new(),
            lease_promises: false,
            heartbeat_links: BTreeSet::new(),
            cut_links: BTreeSet::new(),
            acked_at: Vec::new(),
        };
        for id in 1..=voters + spares {
            let node = Node {
                replica: None,
                disk: Disk::new(id),
                machine: None,
                repairs: RepairPlanner::default(),
                fetch_budget: FetchBudget::default(),
                is_destroyed: false,
                deferred_messages: Vec::new(),
                saved_disk: None,
                waiters: Vec::new(),
                start_count: 0,
                skew_ms: 0,
                health: tidelog_consensus::DiskState::default(),
                initial_member: id <= voters,
                is_running: false,
                witness: conduct::Witness::default(),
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

    pub fn node_ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.node(id).replica.is_some()
    }

    pub fn replica(&self, id: u64) -> &Replica {
        self.node(id).replica()
    }

    pub fn clock(&self, id: u64) -> Clock {
        let true_time_ms = 1_700_000_000_000 + self.now.0 / 1_000_000;
        Clock { now: self.now, wall: WallMs(true_time_ms.saturating_add_signed(self.node(id).skew_ms)) }
    }

    pub fn advance_time(&mut self, duration: Duration) {
        self.now = self.now.after(duration);
    }

    /// The leader of the highest generation, if any.
    pub fn leader(&self) -> Option<u64> {
        let leaders = self
            .nodes
            .iter()
            .filter(|(_, node)| node.replica.as_ref().is_some_and(|replica| replica.is_leader()));
        leaders.max_by_key(|(_, node)| node.replica().generation()).map(|(id, _)| *id)
    }

    /// Crashes a node. `surviving_steps` is the number of pending log steps that reach its disk anyway, without being
    /// reported.
    pub fn crash(&mut self, id: u64, surviving_steps: usize) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.is_running = false;
        node.replica = None;
        node.deferred_messages.clear();
        let lost_requests = node.waiters.drain(..).map(|waiter| waiter.request).collect::<Vec<_>>();
        node.disk.crash(surviving_steps, &mut |disk| self.checker.on_durable(id, disk));
        for request in lost_requests {
            self.outcomes.insert(request, Outcome::Unknown);
        }
        for (_, rejection) in self.pending_rejections.extract_if((id, 0)..=(id, u64::MAX), |_, _| true) {
            self.outcomes.insert(rejection.name, Outcome::Unknown);
        }
        self.checker.on_crash(id);
    }

    /// Saves a copy of a node's disk.
    pub fn save_disk(&mut self, id: u64) {
        let node = self.node_mut(id);
        node.saved_disk = Some(node.disk.clone());
    }

    /// Stops a node, and restores its saved disk.
    pub fn roll_back(&mut self, id: u64) -> bool {
        self.crash(id, 0);
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(saved) = node.saved_disk.clone() else { return false };
        node.disk = saved;
        node.disk.crash(0, &mut |_| {});
        self.checker.on_rollback(id, &node.disk);
        true
    }

    /// Starts a node from its disk.
    pub fn start(&mut self, id: u64) {
        let clock = self.clock(id);
        let initial = self.initial_configuration.clone();
        let has_spares = self.nodes.len() > initial.voters().len();
        let node = self.nodes.get_mut(&id).unwrap();
        node.is_running = !node.is_destroyed;
        if !node.is_running || !node.has_replica() {
            return;
        }
        // Every second start restores from the snapshot, to test both ways of restoring. Worlds with spare nodes never
        // do so, because a log that starts at a snapshot lacks the earlier entries that a new member needs.
        let from_snapshot = node.start_count % 2 == 1 && !has_spares && self.kind == PartitionKind::Bare;
        let restored = node.disk.restored(from_snapshot);
        restored.check().expect("the written steps form a consistent log");
        node.start_count += 1;
        let config = Config {
            node: NodeId(id),
            partition: PartitionId(7),
            configuration: initial,
            election_timeout: ELECTION_TIMEOUT,
            stall_timeout: STALL_TIMEOUT,
            heartbeat: HEARTBEAT_INTERVAL,
            in_flight_messages_max: 4,
            in_flight_bytes_max: 4096,
            uncommitted_entries_max: 64,
            uncommitted_bytes_max: 1 << 20,
            session_expiry: self.session_expiry,
            retained_fences_max: 1024,
            seed: self.seed.wrapping_mul(31).wrapping_add(node.start_count),
        };
        let replica = node.replica.insert(Replica::new(config, restored, clock));
        if self.lease_promises {
            replica.observe(clock.now, Observation::EarlierLeasePromises);
        }
        replica.set_expects_settings(self.kind.retains_records());
        (node.repairs, node.fetch_budget) = Default::default();
        node.machine = Machine::start(self.kind, node.machine.as_ref());
        if let Some(meta) = node.disk.snapshot_meta().filter(|_| node.machine.is_some()) {
            assert!(replica.resolve_from_snapshot(&meta), "{}: the snapshot fits the log", self.event);
        }
        // The scrubber finds the corruption before a checkpoint, which the replay does not read.
        let mut effects = Effects::default();
        for entry in node.disk.corrupt_indexes().filter_map(|index| node.disk.entry(index)) {
            replica.handle(clock, Input::Corrupt(disk::entry_range(entry.meta.position)), &mut effects);
        }
        self.witness_start(id);
        self.apply_effects(id, &[], effects);
    }

    /// Passes an input to a node's replica, and applies the resulting effects. `entries` has the payloads of the
    /// entries that the replica may write in response. Returns `None` if the node has no running replica.
    fn input<T>(
        &mut self,
        id: u64,
        entries: &[StoredEntry],
        handle_input: impl FnOnce(&mut Replica, Clock, &mut Effects) -> T,
    ) -> Option<T> {
        self.node_input(id, entries, |node, clock, effects| {
            handle_input(node.replica.as_mut().expect("the node is up"), clock, effects)
        })
    }

    /// Like `input`, for an input that needs more of the node than its replica.
    fn node_input<T>(
        &mut self,
        id: u64,
        entries: &[StoredEntry],
        handle_input: impl FnOnce(&mut Node, Clock, &mut Effects) -> T,
    ) -> Option<T> {
        let clock = self.clock(id);
        let mut effects = Effects::default();
        let node = self.nodes.get_mut(&id)?;
        node.replica.as_mut()?.environment_mut().disk = node.health;
        let result = handle_input(node, clock, &mut effects);
        self.apply_effects(id, entries, effects);
        self.check_leases(id);
        Some(result)
    }

    fn apply_effects(&mut self, id: u64, entries: &[StoredEntry], effects: Effects) {
        let first_sent = self.wire.len();
        self.check_effects(id, &effects);
        for op in &effects.log_ops {
            if let LogOpKind::Truncate { keep } = op.kind {
                self.excuse_torn_tail(id, keep);
            }
        }
        let node = self.nodes.get_mut(&id).unwrap();
        if let (Some(machine), Some(replica)) = (&mut node.machine, &mut node.replica) {
            machine.advance(replica);
        }
        let leader_generation = node.replica().is_leader().then(|| node.replica().generation());
        if let Some((generation, _)) = self.blocked_by_transfer.get(&id)
            && (effects.transfer_aborted.is_some() || leader_generation != Some(*generation))
        {
            self.blocked_by_transfer.remove(&id);
        }
        let creates_entry =
            |op: &LogOp| matches!(op.kind, LogOpKind::Append { .. } | LogOpKind::AppendControl(_));
        assert!(
            !self.blocked_by_transfer.contains_key(&id) || !effects.log_ops.iter().any(creates_entry),
            "invariant 28, {}: leader {id} rejects appends for a transfer, but creates an entry",
            self.event
        );
        for op in effects.log_ops {
            let disk_op = match op.kind {
                LogOpKind::Append { first, last } | LogOpKind::Repair { first, last } => {
                    let entries_to_write =
                        entries.iter().filter(|e| (first..=last).contains(&e.meta.position.index));
                    let entries_to_write: Vec<StoredEntry> = entries_to_write.cloned().collect();
                    assert_eq!(
                        entries_to_write.len() as u64,
                        last.0 - first.0 + 1,
                        "the entries to write were supplied"
                    );
                    match op.kind {
                        LogOpKind::Append { .. } => DiskOp::Append(entries_to_write),
                        _ => DiskOp::Repair(entries_to_write),
                    }
                }
                LogOpKind::AppendControl(meta) => {
                    let payload = match meta.control {
                        Control::LogStart { index, .. } => format!("start{index}"),
                        _ => format!("{:?}", meta.kind).to_lowercase(),
                    };
                    DiskOp::Append(vec![StoredEntry::new(*meta, &payload)])
                }
                LogOpKind::AppendConfiguration { entry, payload } => {
                    let entry = *entry;
                    let content =
                        Reconfiguration::decode(&payload).expect("the payload is a valid configuration");
                    let name = disk::show_configuration(&content.configuration);
                    DiskOp::Append(vec![StoredEntry { meta: entry, payload: name, change: payload }])
                }
                LogOpKind::SnapshotMark { covered } => DiskOp::SnapshotMark(covered),
                LogOpKind::LowWater { first } => DiskOp::LowWater(first),
                LogOpKind::SnapshotPoint { start, retains_suffix, has_snapshot, encoded } => {
                    let prefix = self.checker.prefix(start);
                    if !retains_suffix {
                        self.checker.check_log_replacement(id, &prefix, &node.disk, &self.event);
                    }
                    DiskOp::SnapshotPoint {
                        start,
                        retains_entries: retains_suffix,
                        is_snapshot: has_snapshot,
                        encoded,
                        prefix,
                    }
                }
                LogOpKind::HardState { generation, vote } => DiskOp::HardState(generation, vote),
                LogOpKind::Truncate { keep } => {
                    self.checker.check_truncation(id, keep, &node.disk, &self.event);
                    DiskOp::Truncate(keep)
                }
            };
            node.disk.submit(op.ticket, disk_op);
            self.checker.on_log_step(id, &node.disk, &self.event);
        }
        self.checker.check_node(id, node.replica(), &node.disk, &self.event);
        let sender_added_at = node.replica().member().added_at;
        let mut transfer_targets = Vec::new();
        for Outgoing { to, message } in effects.send_now {
            if matches!(message, ImmediateMessage::TransferLeadership { transfer: 1.., .. }) {
                transfer_targets.push(to.node.0);
            }
            let message = Message::Immediate(message).into();
            let packet = packet(id, sender_added_at, to, message, Vec::new());
            self.checker.check_packet(&packet, &node.disk, &self.event);
            self.wire.push(packet);
        }
        for (ticket, Outgoing { to, message }) in effects.send_when_durable {
            if ticket > node.disk.durable_ticket {
                node.deferred_messages.push((ticket, Outgoing { to, message }));
                continue;
            }
            let message = Message::Asserting(message).into();
            let packet = packet(id, sender_added_at, to, message, Vec::new());
            self.checker.check_packet(&packet, &node.disk, &self.event);
            self.wire.push(packet);
        }
        if let Some(high_water) = effects.committed {
            node.disk.high_water = node.disk.high_water.max(high_water);
            let committed_waiters: Vec<Waiter> =
                node.waiters.extract_if(.., |waiter| waiter.index <= high_water).collect();
            for waiter in committed_waiters {
                let entry = node.disk.entry(waiter.index).expect("committed entries are in the log");
                let is_same_entry = entry.meta.position.generation == waiter.generation;
                assert!(is_same_entry, "{}: the entry of a waiting request was replaced", self.event);
                self.checker.on_acked(waiter.index, entry);
                self.outcomes.insert(waiter.request, Outcome::Acked(waiter.index));
            }
        }
        for (request, read_outcome) in effects.reads {
            if let Some(rejection) = self.pending_rejections.remove(&(id, request)) {
                let outcome = match read_outcome {
                    ReadOutcome::At(_) => {
                        self.checker.check_rejection(&rejection, &self.event);
                        Outcome::Rejected(rejection.reason)
                    }
                    ReadOutcome::NotLeader => Outcome::Rejected(Rejection::NotLeader { hint: None }),
                };
                self.outcomes.insert(rejection.name, outcome);
                continue;
            }
            let (min_index, recorded_outcome) =
                self.reads.get_mut(&request).expect("every read outcome has a request");
            assert!(recorded_outcome.is_none(), "{}: read {request} answered twice", self.event);
            if let ReadOutcome::At(index) = read_outcome {
                let high_water = node.replica().watermarks().high_water;
                assert!(
                    index <= high_water,
                    "{}: read {request} at {index}, above the high-water mark {high_water}",
                    self.event
                );
                assert!(
                    index >= *min_index,
                    "invariant 14, {}: read {request} at {index}, below {min_index}",
                    self.event
                );
            }
            *recorded_outcome = Some(read_outcome);
        }
        if let Some(reason) = effects.transfer_aborted {
            self.transfer_outcome = format!("aborted {}", show_transfer_error(&reason));
        }
        if effects.deposed.is_some() {
            for waiter in node.waiters.drain(..) {
                self.outcomes.insert(waiter.request, Outcome::Unknown);
            }
        }
        if node.replica().status().removed {
            assert!(node.waiters.is_empty(), "a leader steps down before it leaves");
            return self.reset_replica(id, None);
        }
        for to in transfer_targets {
            let log = self.node(id).disk.log();
            let target_log = &self.node(to).disk.durable;
            assert!(
                target_log.len() >= log.len() && target_log[..log.len()] == *log,
                "invariant 28, {}: leader {id} asks node {to} to campaign, but that node is missing entries",
                self.event
            );
        }
        self.send_pending(id);
        self.check_conduct(id, first_sent);
    }

    /// Replaces a node's replica by the one that was added at `added_at`, or removes the replica if that is `None`.
    fn reset_replica(&mut self, id: u64, added_at: Option<Position>) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.replica = None;
        node.deferred_messages.clear();
        for waiter in node.waiters.drain(..) {
            self.outcomes.insert(waiter.request, Outcome::Unknown);
        }
        for (_, rejection) in self.pending_rejections.extract_if((id, 0)..=(id, u64::MAX), |_, _| true) {
            self.outcomes.insert(rejection.name, Outcome::Unknown);
        }
        node.machine = None;
        node.disk.reset(added_at);
        self.checker.on_replica_reset(id, &node.disk);
        if added_at.is_some() {
            self.start(id);
        }
    }

    /// Sends all messages that the node may send now.
    fn send_pending(&mut self, id: u64) {
        let clock = self.clock(id);
        let append_entries_max = self.append_entries_max;
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(replica) = &mut node.replica else { return };
        let sender_added_at = replica.member().added_at;
        if let Some(Outgoing { to, message }) = replica.take_read_index_request(clock) {
            let packet = packet(id, sender_added_at, to, Message::Immediate(message).into(), Vec::new());
            self.checker.check_packet(&packet, &node.disk, &self.event);
            self.wire.push(packet);
        }
        for peer in replica.peers().to_vec() {
            // Returns the last entry from `first` on that fits into one append, and the bytes of these entries. The
            // first entry always fits, unless it is corrupt.
            let mut fit_entries = |first: Index, last: Index, bytes_max: u64| {
                let end = Index(last.0.min(first.0.saturating_add(append_entries_max - 1)));
                let mut bytes = 0;
                let mut last_fitting = first;
                for i in first.0..=end.0 {
                    if node.disk.is_corrupt(Index(i)) {
                        if i == first.0 {
                            return None;
                        }
                        break;
                    }
                    let size = u64::from(node.disk.entry(Index(i)).unwrap().meta.record_bytes);
                    if i > first.0 && bytes + size > bytes_max {
                        break;
                    }
                    bytes += size;
                    last_fitting = Index(i);
                }
                Some((last_fitting, bytes))
            };
            if let Some((message, snapshot_point)) =
                replica.leading().and_then(|mut leading| leading.take_snapshot_point(clock, peer, || true))
            {
                let to = replica.configuration().member(peer).expect("a peer is a member");
                let mut packet =
                    packet(id, sender_added_at, to, Message::Immediate(message).into(), Vec::new());
                packet.snapshot_point = snapshot_point;
                self.checker.check_packet(&packet, &node.disk, &self.event);
                self.wire.push(packet);
            }
            while let Some(append) = replica.take_append(clock, peer, &mut fit_entries) {
                let first = append.prev.index.next().0;
                let entries = (first..first + append.count)
                    .map(|i| node.disk.entry(Index(i)).unwrap().clone())
                    .collect();
                let message = Message::Immediate(ImmediateMessage::Append(append)).into();
                let to = replica.configuration().member(peer).expect("a peer is a member");
                let packet = packet(id, sender_added_at, to, message, entries);
                self.checker.check_packet(&packet, &node.disk, &self.event);
                self.wire.push(packet);
            }
        }
        let durable_ticket = node.disk.durable_ticket;
        for (_, outgoing) in node.deferred_messages.extract_if(.., |(ticket, _)| *ticket <= durable_ticket) {
            if replica.release(&outgoing.message) {
                let message = Message::Asserting(outgoing.message).into();
                let packet = packet(id, sender_added_at, outgoing.to, message, Vec::new());
                self.checker.check_packet(&packet, &node.disk, &self.event);
                self.wire.push(packet);
            }
        }
    }

    pub fn deliver(&mut self, packet: Packet) {
        let mut metas: Vec<EntryMeta> = packet.entries.iter().map(|e| e.meta).collect();
        let Packet { from, to, added_at, message, entries, snapshot_point } = packet;
        if self.cut_links.contains(&(from, to)) {
            return;
        }
        let node = self.node(to);
        let is_from_leader = matches!(
            &message,
            Body::Raft(Message::Immediate(ImmediateMessage::Append(_) | ImmediateMessage::Heartbeat { .. }))
        );
        // A leader's message to a newer replica than the node has makes the node create that replica.
        if node.is_running && is_from_leader && added_at.1 > node.disk.added_at {
            self.reset_replica(to, Some(added_at.1));
        }
        let node = self.node(to);
        if !node.has_replica() || node.disk.added_at != added_at.1 {
            // The packet is addressed to another replica on that node.
            if node.has_replica() && added_at.1 < node.disk.added_at {
                let from = Member { node: NodeId(from), added_at: added_at.0 };
                self.input(to, &[], |replica, clock, effects| {
                    replica.handle(clock, Input::Misaddressed(from), effects)
                });
            }
            return;
        }
        let from = Member { node: NodeId(from), added_at: added_at.0 };
        self.witness_message(to, from, &message);
        let node = self.node(to);
        let mut message = match message {
            Body::Raft(message) => message,
            Body::Repair(repair) => {
                return self.deliver_repair(from, to, repair, &entries, snapshot_point.as_ref());
            }
        };
        let Some(replica) = &node.replica else { return };
        if replica.environment().missing_state {
            if let Message::Immediate(ImmediateMessage::Append(append)) = &mut message {
                let declined = metas.split_off(StateTransfer::accepted_count(replica, append, &metas));
                self.check_declined(to, append, &declined);
                append.count = metas.len() as u64;
            }
        } else if snapshot_point.is_some() && node.machine.is_some() && replica.status().snapshot_mark_pending
        {
            return; // as in a shard, a snapshot point does not overtake a snapshot mark
        }
        let changes = reconfigurations(&entries);
        let received = Entries { metas: &metas, changes: &changes, snapshot_point: snapshot_point.as_ref() };
        self.input(to, &entries, |replica, clock, effects| {
            // In this simulation, a shard heartbeat's number is the time at which it is sent.
            replica.environment_mut().next_shard_heartbeat = clock.now.0 + 1;
            replica.step(clock, from, message, received, effects);
        });
    }

    /// Cuts a node's power in the middle of a write. See [`Disk::tear`].
    pub fn crash_torn(&mut self, id: u64, steps: usize, pattern: u64, includes_unproven: bool) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk.tear(steps.min(node.disk.pending_count()), pattern, includes_unproven);
        self.checker.on_durable(id, &node.disk);
        node.disk.repaired.clear();
        self.crash(id, 0);
    }

    /// Gives up the committed entries after `keep`, which node `id` is about to truncate, if the guarantees allow that:
    /// the first of them is torn on every member that has it, no state machine has applied it, and the node has begun a
    /// new recovery epoch.
    fn excuse_torn_tail(&mut self, id: u64, keep: Position) {
        let disk = &self.node(id).disk;
        let replica = self.replica(id);
        let index = keep.index.next();
        let Some(entry) =
            self.checker.committed_entry(index).filter(|entry| disk.entry(index) == Some(entry))
        else {
            return;
        };
        let members = self.checker.committed_configuration();
        let is_member = |(id, node): &(&u64, &Node)| {
            !node.is_destroyed
                && members.contains(Member { node: NodeId(**id), added_at: node.disk.added_at })
        };
        let mut holders = self.nodes.iter().filter(is_member).map(|(_, node)| &node.disk);
        let mut machines = self.nodes.iter().filter(is_member).filter_map(|(_, node)| node.machine.as_ref());
        let is_applied = !replica.is_sole_member() && machines.any(|machine| machine.applied >= index);
        let newest = self.checker.committed_entry(self.checker.committed_index()).unwrap_or(entry);
        if !is_applied
            && holders.all(|disk| disk.entry(index) != Some(entry) || disk.is_torn(index))
            && replica.generation().recovery_epoch() > newest.meta.position.generation.recovery_epoch()
        {
            let retained = disk.log()[..usize::try_from(keep.index.0).unwrap()].to_vec();
            self.give_up_all_but(&retained);
        }
    }

    /// Writes a checkpoint on node `id`, once its pending steps are durable.
    pub fn checkpoint(&mut self, id: u64) {
        while self.is_up(id) && self.make_durable(id, usize::MAX) {}
        let node = self.node_mut(id);
        node.replica.iter().for_each(|replica| node.disk.checkpoint(replica));
    }

    pub fn tick(&mut self, id: u64) {
        let has_cut_link = self.has_cut_link(id);
        self.check_timers(id, |world| {
            world.input(id, &[], |replica, clock, effects| {
                replica.environment_mut().has_cut_link = has_cut_link;
                replica.tick(clock, effects)
            });
        });
    }

    /// Lets a node's replica free the memory that an idle replica does without.
    pub fn shrink(&mut self, id: u64) {
        self.input(id, &[], |replica, _, _| replica.shrink());
    }

    /// Tells a node's replica that its process was paused.
    pub fn report_pause(&mut self, id: u64) {
        self.input(id, &[], |replica, clock, _| replica.observe(clock.now, Observation::Paused));
    }

    /// Tells the replica of node `id` that its connection to `peer` has come up, or has broken.
    pub fn set_channel(&mut self, id: u64, peer: u64, up: bool) {
        if let Some(follower) = self.follower(id, peer) {
            (follower.is_following, follower.is_down) = (false, !up);
        }
        self.input(id, &[], |replica, clock, _| {
            if up {
                replica.observe(clock.now, Observation::ChannelUp(NodeId(peer)))
            } else {
                replica.observe(clock.now, Observation::ChannelDown(NodeId(peer)))
            }
        });
    }

    /// Makes the next `steps` log steps of node `id` durable, and reports the last one to the replica. Returns false if
    /// none was pending.
    pub fn make_durable(&mut self, id: u64, steps: usize) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        if node.disk.pending_count() == 0 {
            return false;
        }
        node.disk.begin_write();
        for _ in 0..steps {
            if !node.disk.make_durable() {
                break;
            }
            self.checker.on_durable(id, &node.disk);
            node.disk.repaired.clear();
        }
        let durable_ticket = node.disk.durable_ticket;
        self.input(id, &[], |replica, clock, effects| replica.on_durable(clock, durable_ticket, effects));
        true
    }
}

/// Returns the last index that may be applied: it is committed and durable on this node, and no entry before it is
/// corrupt.
pub(crate) fn last_applicable(marks: tidelog_consensus::Watermarks) -> tidelog_types::Index {
    marks.high_water.min(marks.durable).min(marks.intact)
}
