//! A cluster of `raft-rs` replicas, the reference for the differential test. Its disks never fail, and its network can
//! be partitioned into groups.

use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, EntryType, Message,
};
use raft::storage::MemStorage;
use raft::{Config, GetEntriesContext, RawNode, StateRole, Storage};
use slog::{Discard, Logger, o};
use std::collections::BTreeMap;

/// The election timeout in ticks. A leader sends a heartbeat on every tick.
pub const ELECTION_TICKS: u32 = 10;

/// An entry of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The generation of the leader that created the entry.
    pub generation: u64,
    /// The client's payload, `""` for a new leader's no-op, or `"members"` for a membership change.
    pub content: String,
}

/// All replicas. Time passes only in [`Cluster::tick`].
pub struct Cluster {
    /// Each node's storage, and its replica, which is `None` while the node is crashed.
    nodes: BTreeMap<u64, (MemStorage, Option<RawNode<MemStorage>>)>,
    in_flight: Vec<Message>,
}

fn start(id: u64, storage: &MemStorage, applied: u64) -> RawNode<MemStorage> {
    let config = Config {
        id,
        applied,
        election_tick: ELECTION_TICKS as usize,
        heartbeat_tick: 1,
        // This timeout never expires, so nodes campaign only when the test tells them to.
        min_election_tick: 1 << 30,
        max_election_tick: (1 << 30) + 1,
        check_quorum: true,
        pre_vote: true,
        max_inflight_msgs: 256,
        ..Config::default()
    };
    RawNode::new(&config, storage.clone(), &Logger::root(Discard, o!())).expect("the configuration is valid")
}

impl Cluster {
    /// Creates a cluster of voters 1 to `voters` with empty logs.
    pub fn new(voters: u64) -> Cluster {
        let mut cluster = Cluster { nodes: BTreeMap::new(), in_flight: Vec::new() };
        let voter_ids: Vec<u64> = (1..=voters).collect();
        for id in 1..=voters {
            let storage = MemStorage::new_with_conf_state((voter_ids.clone(), vec![]));
            let node = start(id, &storage, 0);
            cluster.nodes.insert(id, (storage, Some(node)));
        }
        cluster
    }

    fn node(&mut self, id: u64) -> Option<&mut RawNode<MemStorage>> {
        self.nodes.get_mut(&id)?.1.as_mut()
    }

    /// Crashes a node. Its storage survives.
    pub fn crash(&mut self, id: u64) {
        self.nodes.get_mut(&id).expect("the node exists").1 = None;
        self.in_flight.retain(|message| message.to != id);
    }

    /// Restarts a crashed node.
    pub fn start(&mut self, id: u64) {
        let (storage, node) = self.nodes.get_mut(&id).expect("the node exists");
        let applied = storage.rl().hard_state().commit;
        *node = Some(start(id, storage, applied));
    }

    /// Makes the node campaign, starting with a pre-vote.
    pub fn campaign(&mut self, id: u64) {
        if let Some(node) = self.node(id) {
            node.campaign().expect("a node may campaign");
        }
    }

    /// Proposes an entry. Returns false if the proposal is rejected.
    pub fn append(&mut self, id: u64, content: &str) -> bool {
        self.node(id).is_some_and(|node| node.propose(vec![], content.into()).is_ok())
    }

    /// Tells a leader to transfer leadership.
    pub fn transfer(&mut self, leader: u64, to: u64) {
        if let Some(node) = self.node(leader) {
            node.transfer_leader(to);
        }
    }

    /// Makes a leader remove a voter, through a joint configuration that is left automatically.
    pub fn remove(&mut self, leader: u64, voter: u64) {
        let mut change = ConfChangeSingle::default();
        change.set_change_type(ConfChangeType::RemoveNode);
        change.node_id = voter;
        let mut conf_change = ConfChangeV2::default();
        conf_change.set_transition(ConfChangeTransition::Implicit);
        conf_change.set_changes(vec![change].into());
        if let Some(node) = self.node(leader) {
            node.propose_conf_change(vec![], conf_change).expect("a leader accepts one change at a time");
        }
    }

    /// Ticks each of `nodes` once.
    pub fn tick(&mut self, nodes: &[u64]) {
        for id in nodes {
            self.node(*id).map(RawNode::tick);
        }
    }

    /// Delivers messages within each group until none remain. Messages between groups are dropped.
    pub fn deliver_all(&mut self, groups: &[Vec<u64>]) {
        loop {
            for (storage, node) in self.nodes.values_mut() {
                if let Some(node) = node {
                    while node.has_ready() {
                        process_ready(storage, node, &mut self.in_flight);
                    }
                }
            }
            if self.in_flight.is_empty() {
                return;
            }
            for message in std::mem::take(&mut self.in_flight) {
                let is_reachable =
                    groups.iter().any(|group| group.contains(&message.from) && group.contains(&message.to));
                if let Some(node) = self.node(message.to).filter(|_| is_reachable) {
                    // An error means that the sender has been removed from the cluster.
                    let _ = node.step(message);
                }
            }
        }
    }

    /// Whether the node is a leader.
    pub fn is_leader(&self, id: u64) -> bool {
        self.nodes[&id].1.as_ref().is_some_and(|node| node.raft.state == StateRole::Leader)
    }

    /// Returns the node's commit index.
    pub fn committed(&self, id: u64) -> u64 {
        self.nodes[&id].0.rl().hard_state().commit
    }

    /// Returns the voters of the node's current configuration.
    pub fn voters(&self, id: u64) -> Vec<u64> {
        let node = self.nodes[&id].1.as_ref().expect("the node is running");
        let mut voters = node.raft.prs().conf().to_conf_state().voters;
        voters.sort_unstable();
        voters
    }

    /// Returns the node's log.
    pub fn log(&self, id: u64) -> Vec<Entry> {
        let storage = &self.nodes[&id].0;
        let first = storage.first_index().unwrap();
        let last = storage.last_index().unwrap();
        if last < first {
            return Vec::new();
        }
        let entries = storage.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap();
        let content = |entry: &raft::eraftpb::Entry| match entry.get_entry_type() {
            EntryType::EntryNormal => String::from_utf8(entry.data.to_vec()).unwrap(),
            _ => "members".into(),
        };
        entries.iter().map(|entry| Entry { generation: entry.term, content: content(entry) }).collect()
    }
}

/// Persists the node's pending writes, applies committed entries, and collects its messages.
fn process_ready(storage: &MemStorage, node: &mut RawNode<MemStorage>, outbox: &mut Vec<Message>) {
    let mut ready = node.ready();
    outbox.extend(ready.take_messages());
    apply(storage, node, &ready.take_committed_entries());
    storage.wl().append(ready.entries()).expect("the entries are contiguous with the log");
    if let Some(state) = ready.hs() {
        storage.wl().set_hardstate(state.clone());
    }
    outbox.extend(ready.take_persisted_messages());
    let mut light_ready = node.advance(ready);
    if let Some(commit) = light_ready.commit_index() {
        storage.wl().mut_hard_state().commit = commit;
    }
    outbox.extend(light_ready.take_messages());
    apply(storage, node, &light_ready.take_committed_entries());
    node.advance_apply();
}

fn apply(storage: &MemStorage, node: &mut RawNode<MemStorage>, entries: &[raft::eraftpb::Entry]) {
    for entry in entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryConfChangeV2) {
        let mut change = ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).expect("a valid configuration change");
        let state = node.apply_conf_change(&change).expect("a committed change can be applied");
        storage.wl().set_conf_state(state);
    }
}
