//! Differential test: applies the same events to a cluster of Tidelog replicas and to a cluster of `raft-rs`, an
//! independent Raft implementation. Afterwards both must have the same leaders, the same logs and the same committed
//! entries.
//!
//! **Compared**: election results (pre-votes, votes and the log comparison), which entries a new leader truncates and
//! replicates, when entries commit, leaders that lose their quorum, restarts, leadership transfers, and the removal of
//! a voter through a joint configuration.
//!
//! **Not compared**: messages that are lost, duplicated or reordered within an event (see the consensus crate's
//! `tests/it/model.rs`); timers, because nodes campaign on command; and features that raft-rs does not have: sessions,
//! timestamps, log start positions, corrupt entries, stalled disks.

#[allow(dead_code, reason = "only `world` needs a part of it")]
#[path = "../../../../engine/consensus/tests/it/fixtures.rs"]
mod fixtures;
#[allow(unused_imports, reason = "other tests use the rest")]
#[path = "../../../../engine/consensus/tests/it/world/mod.rs"]
mod world;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use std::cell::RefCell;
use tidelog_differential::{Cluster, ELECTION_TICKS, Entry};
use tidelog_types::RecordKind;
use world::{HEARTBEAT_INTERVAL, World};

const NODES: u64 = 5;
/// The length of a wait in heartbeats: three election timeouts. raft-rs notices a lost quorum after two.
const WAIT_HEARTBEATS: u32 = 3 * ELECTION_TICKS;

#[derive(Clone, Debug)]
enum Event {
    /// Partitions the network into groups: node n belongs to group `groups[n - 1]`.
    PartitionNetwork([u8; NODES as usize]),
    /// Appends an entry on every leader, including stale leaders.
    Append,
    Wait,
    /// A node campaigns, and may win unnoticed by a leader in another group. If `then_append` is set, both leaders then
    /// append an entry.
    Campaign {
        node: u64,
        then_append: bool,
    },
    Crash(u64),
    Restart(u64),
    /// The leader transfers leadership to this node.
    TransferLeadership(u64),
    /// A leader removes a voter.
    RemoveVoter(u64),
}

/// The Tidelog cluster and the `raft-rs` cluster, which receive the same events.
struct ClusterPair {
    tidelog_cluster: World,
    raft_rs: Cluster,
    /// The sides of the network partition. Only nodes of the same group can reach each other.
    groups: Vec<Vec<u64>>,
    removed_nodes: Vec<u64>,
    /// The number of proposals so far, which makes each payload unique.
    proposal_count: u64,
    counts: EventCounts,
}

impl ClusterPair {
    fn new() -> ClusterPair {
        let seed = 1;
        let mut tidelog_cluster = World::new(NODES, seed);
        tidelog_cluster.nodes.values_mut().for_each(|node| node.disk.omits_hints = true);
        let all_nodes = (1..=NODES).collect();
        ClusterPair {
            tidelog_cluster,
            raft_rs: Cluster::new(NODES),
            groups: vec![all_nodes],
            removed_nodes: Vec::new(),
            proposal_count: 0,
            counts: EventCounts::default(),
        }
    }

    fn members(&self) -> impl Iterator<Item = u64> + use<> {
        let removed_nodes = self.removed_nodes.clone();
        (1..=NODES).filter(move |id| !removed_nodes.contains(id))
    }

    fn is_running(&self, id: u64) -> bool {
        self.tidelog_cluster.is_up(id) && !self.removed_nodes.contains(&id)
    }

    fn deliver_all(&mut self) {
        for group in &self.groups {
            self.tidelog_cluster.settle(group);
        }
        self.tidelog_cluster.wire.clear(); // messages between groups are lost
        self.raft_rs.deliver_all(&self.groups);
    }

    /// Tells the Tidelog replicas which channels are up, so that they do not wait for responses that cannot arrive.
    fn update_channels(&mut self) {
        for id in self.members().filter(|id| self.is_running(*id)).collect::<Vec<_>>() {
            for peer in self.members().filter(|peer| *peer != id) {
                let is_same_group =
                    self.groups.iter().any(|group| group.contains(&id) && group.contains(&peer));
                self.tidelog_cluster.set_channel(id, peer, false);
                if is_same_group && self.tidelog_cluster.is_up(peer) {
                    self.tidelog_cluster.set_channel(id, peer, true);
                }
            }
        }
    }

    /// Lets time pass. Leaders send heartbeats and notice a lost quorum. No node campaigns.
    fn wait(&mut self) {
        self.heartbeats(WAIT_HEARTBEATS);
    }

    fn heartbeats(&mut self, heartbeats: u32) {
        for _ in 0..heartbeats {
            self.tidelog_cluster.advance_time(HEARTBEAT_INTERVAL);
            for id in self.members() {
                if self.is_running(id) && self.tidelog_cluster.replica(id).is_leader() {
                    self.tidelog_cluster.tick(id);
                }
            }
            self.raft_rs.tick(&self.members().collect::<Vec<_>>());
            self.deliver_all();
        }
    }

    fn append(&mut self) {
        for id in self.members() {
            if !self.is_running(id) || !self.tidelog_cluster.replica(id).is_leader() {
                continue;
            }
            self.proposal_count += 1;
            let content = format!("entry {}", self.proposal_count);
            let accepted =
                self.tidelog_cluster.propose(id, &content, None, None).is_some_and(|result| result.is_ok());
            assert_eq!(accepted, self.raft_rs.append(id, &content), "whether node {id} accepts an append");
        }
    }

    /// Returns a running leader. After a wait, only a leader that can reach a majority remains.
    fn leader(&self) -> Option<u64> {
        self.members().find(|id| self.is_running(*id) && self.tidelog_cluster.replica(*id).is_leader())
    }

    fn apply_event(&mut self, event: &Event) {
        let logs_before: Vec<(u64, Vec<Entry>)> = self.members().map(|id| (id, self.log(id))).collect();
        self.execute_event(event);
        let is_truncation = |(id, log): &(u64, Vec<Entry>)| {
            !self.removed_nodes.contains(id) && !self.log(*id).starts_with(log)
        };
        self.counts.truncations += u32::from(logs_before.iter().any(is_truncation));
    }

    fn execute_event(&mut self, event: &Event) {
        self.tidelog_cluster.event = format!("{event:?}");
        match event {
            Event::PartitionNetwork(groups) => {
                self.wait();
                let group = |n: u8| (1..=NODES).filter(|id| groups[*id as usize - 1] == n).collect();
                self.groups = (0..3).map(group).filter(|group: &Vec<u64>| !group.is_empty()).collect();
                self.update_channels();
                return self.heartbeats(2);
            }
            Event::Append => {
                self.append();
                return self.deliver_all();
            }
            Event::Wait => {}
            Event::Campaign { node, then_append } => {
                let group =
                    self.groups.iter().find(|group| group.contains(node)).expect("a node has a group");
                let has_leader = group
                    .iter()
                    .any(|id| self.is_running(*id) && self.tidelog_cluster.replica(*id).is_leader());
                if !self.is_running(*node) || has_leader {
                    return; // the voters would reject the request while they still hear from the leader
                }
                // Leaders in other groups are paused in the meantime, so they do not notice that time passes.
                let other_groups_nodes: Vec<u64> =
                    self.members().filter(|id| self.is_running(*id) && !group.contains(id)).collect();
                self.tidelog_cluster.advance_time(HEARTBEAT_INTERVAL * WAIT_HEARTBEATS);
                other_groups_nodes.iter().for_each(|id| self.tidelog_cluster.report_pause(*id));
                (0..WAIT_HEARTBEATS).for_each(|_| self.raft_rs.tick(group));
                self.tidelog_cluster.tick(*node);
                self.raft_rs.campaign(*node);
                self.deliver_all();
                let leaders = self
                    .members()
                    .filter(|id| self.is_running(*id) && self.tidelog_cluster.replica(*id).is_leader());
                self.counts.two_leaders += u32::from(leaders.count() > 1);
                self.counts.lost_elections += u32::from(!self.tidelog_cluster.replica(*node).is_leader());
                if *then_append {
                    self.append();
                }
            }
            Event::Crash(node) => {
                if self.is_running(*node) {
                    let surviving_steps = 0; // no pending write reaches the disk
                    self.tidelog_cluster.crash(*node, surviving_steps);
                    self.raft_rs.crash(*node);
                    self.update_channels();
                }
            }
            Event::Restart(node) => {
                if !self.is_running(*node) && !self.removed_nodes.contains(node) {
                    self.tidelog_cluster.start(*node);
                    self.raft_rs.start(*node);
                    self.update_channels();
                }
            }
            Event::TransferLeadership(to) => {
                self.wait();
                let Some(leader) = self.leader().filter(|leader| leader != to) else { return };
                // Tidelog immediately rejects a transfer that raft-rs would abort later.
                if self.tidelog_cluster.transfer(leader, Some(*to)).is_some_and(|result| result.is_ok()) {
                    self.raft_rs.transfer(leader, *to);
                    self.counts.transfers += 1;
                }
            }
            Event::RemoveVoter(node) => {
                self.wait();
                let Some(leader) = self.leader().filter(|leader| leader != node) else { return };
                let remaining_voters: Vec<u64> = self.members().filter(|id| id != node).collect();
                if self.removed_nodes.contains(node) || remaining_voters.len() < 2 {
                    return;
                }
                if self
                    .tidelog_cluster
                    .change_membership(leader, None, &remaining_voters, &[])
                    .is_some_and(|result| result.is_ok())
                {
                    self.raft_rs.remove(leader, *node);
                    self.deliver_all();
                    self.wait();
                    self.removed_nodes.push(*node);
                    self.counts.removals += 1;
                    self.raft_rs.crash(*node);
                }
            }
        }
        self.deliver_all();
        self.wait();
        self.compare();
    }

    fn log(&self, id: u64) -> Vec<Entry> {
        let content = |entry: &world::disk::StoredEntry| match entry.meta.kind {
            RecordKind::Data => entry.payload.clone(),
            _ if entry.reconfiguration().is_some() => "members".into(),
            _ => String::new(),
        };
        let entry = |entry: &world::disk::StoredEntry| Entry {
            generation: entry.meta.position.generation.0,
            content: content(entry),
        };
        self.tidelog_cluster.node(id).disk.log().iter().map(entry).collect()
    }

    fn compare(&self) {
        let event = &self.tidelog_cluster.event;
        for id in self.members() {
            assert_eq!(self.log(id), self.raft_rs.log(id), "{event}: the log of node {id}");
            if !self.is_running(id) {
                continue;
            }
            let replica = self.tidelog_cluster.replica(id);
            assert_eq!(
                replica.is_leader(),
                self.raft_rs.is_leader(id),
                "{event}: whether node {id} is the leader"
            );
        }
        let Some(leader) = self.leader() else { return };
        let group = self.groups.iter().find(|group| group.contains(&leader)).expect("a node has a group");
        for id in group.iter().copied().filter(|id| self.is_running(*id)) {
            let high_water = self.tidelog_cluster.replica(id).watermarks().high_water.0;
            assert_eq!(high_water, self.raft_rs.committed(id), "{event}: the commit index of node {id}");
        }
        let voters: Vec<u64> =
            self.tidelog_cluster.replica(leader).configuration().voters().iter().map(|n| n.0).collect();
        assert_eq!(voters, self.raft_rs.voters(leader), "{event}: the voters");
    }
}

fn event() -> impl Strategy<Value = Event> {
    let node = 1..=NODES;
    prop_oneof![
        3 => proptest::array::uniform5(0..3_u8).prop_map(Event::PartitionNetwork),
        2 => proptest::array::uniform5(0..2_u8).prop_map(Event::PartitionNetwork),
        1 => Just(Event::PartitionNetwork([0; 5])),
        6 => Just(Event::Append),
        1 => Just(Event::Wait),
        8 => (node.clone(), any::<bool>()).prop_map(|(node, then_append)| Event::Campaign { node, then_append }),
        2 => node.clone().prop_map(Event::Crash),
        2 => node.clone().prop_map(Event::Restart),
        2 => node.clone().prop_map(Event::TransferLeadership),
        1 => node.prop_map(Event::RemoveVoter),
    ]
}

/// Counts how often each interesting situation occurred. The test checks these counts, because runs in which nothing
/// happens would otherwise pass unnoticed.
#[derive(Default, Debug)]
struct EventCounts {
    /// Two leaders at once.
    two_leaders: u32,
    /// A new leader truncated entries of an earlier one.
    truncations: u32,
    transfers: u32,
    removals: u32,
    /// A node campaigned and was not elected.
    lost_elections: u32,
}

#[test]
fn same_events_produce_same_logs_as_raft_rs() {
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(1000);
    let config = ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() };
    let totals = RefCell::new(EventCounts::default());
    let events = proptest::collection::vec(event(), 1..60);
    let result = TestRunner::new(config).run(&events, |events| {
        let mut clusters = ClusterPair::new();
        for event in &events {
            clusters.apply_event(event);
        }
        let total = &mut *totals.borrow_mut();
        let this_run = &clusters.counts;
        // The totals count runs, so a run adds at most 1 to each.
        for (total, this_run) in [
            (&mut total.two_leaders, this_run.two_leaders),
            (&mut total.truncations, this_run.truncations),
            (&mut total.transfers, this_run.transfers),
            (&mut total.removals, this_run.removals),
            (&mut total.lost_elections, this_run.lost_elections),
        ] {
            *total += this_run.min(1);
        }
        Ok(())
    });
    if let Err(reason) = result {
        panic!("{reason}");
    }
    let totals = totals.into_inner();
    println!("{cases} runs; those with each kind of event: {totals:?}");
    let EventCounts { two_leaders, truncations, transfers, removals, lost_elections } = totals;
    // Each situation must occur in more than 1% of the runs.
    assert!(
        [two_leaders, truncations, transfers, removals, lost_elections]
            .iter()
            .all(|runs| *runs > cases / 100),
        "{totals:?}"
    );
}
