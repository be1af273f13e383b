//! The same events happen to a cluster of Tidelog's replicas and to one of `raft-rs`, an implementation that
//! others have written. Afterwards both must have the same leaders, the same logs and the same committed
//! entries.
//!
//! **Compared**: election results (pre-votes, votes and the log comparison), which entries a new leader truncates and
//! replicates, when entries commit, leaders that lose their quorum, restarts, leadership transfers, and the removal of
//! a voter through a joint configuration.
//!
//! **Not compared**: messages that are lost, duplicated or reordered within an event (see the consensus crate's
//! `tests/it/model.rs`); timers, because nodes campaign on command; and features that raft-rs lacks: sessions,
//! timestamps, log starts, damaged entries, stalled disks.

#[path = "../../../../engine/consensus/tests/it/world/mod.rs"]
mod world;

use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use std::cell::RefCell;
use tidelog_differential::{Cluster, ELECTION_TICKS, Entry};
use tidelog_types::RecordKind;
use world::{HEARTBEAT, World};

const NODES: u64 = 5;
/// Heartbeats in a wait: three election time-outs. raft-rs notices a lost quorum after two.
const WAIT: u32 = 3 * ELECTION_TICKS;

#[derive(Clone, Debug)]
enum Event {
    /// The network splits into groups: node n belongs to group `groups[n - 1]`.
    Splits([u8; NODES as usize]),
    /// Every leader takes an append, including stale leaders.
    Appends,
    Waits,
    /// A node campaigns, and may win unnoticed by a leader in another group. With `appends`, both then take an append.
    Stands {
        node: u64,
        appends: bool,
    },
    Crashes(u64),
    Starts(u64),
    /// The leader transfers leadership to this node.
    Transfers(u64),
    /// A leader removes a voter.
    Removes(u64),
}

struct Both {
    ours: World,
    theirs: Cluster,
    groups: Vec<Vec<u64>>,
    removed: Vec<u64>,
    appended: u64,
    seen: EventCounts,
}

impl Both {
    fn new() -> Both {
        let mut ours = World::new(NODES, 1);
        ours.nodes.values_mut().for_each(|node| node.disk.forgets_marks = true);
        let all = (1..=NODES).collect();
        Both {
            ours,
            theirs: Cluster::new(NODES),
            groups: vec![all],
            removed: Vec::new(),
            appended: 0,
            seen: EventCounts::default(),
        }
    }

    fn members(&self) -> impl Iterator<Item = u64> + use<> {
        let removed = self.removed.clone();
        (1..=NODES).filter(move |id| !removed.contains(id))
    }

    fn runs(&self, id: u64) -> bool {
        self.ours.is_up(id) && !self.removed.contains(&id)
    }

    fn settle(&mut self) {
        for group in &self.groups {
            self.ours.settle(group);
        }
        self.ours.wire.clear(); // messages between groups are lost
        self.theirs.settle(&self.groups);
    }

    /// The replicas learn which channels are up, so that they do not wait for answers that cannot come.
    fn connect(&mut self) {
        for id in self.members().filter(|id| self.runs(*id)).collect::<Vec<_>>() {
            for peer in self.members().filter(|peer| *peer != id) {
                let up = self.groups.iter().any(|group| group.contains(&id) && group.contains(&peer));
                self.ours.channel(id, peer, false);
                if up && self.ours.is_up(peer) {
                    self.ours.channel(id, peer, true);
                }
            }
        }
    }

    /// Lets time pass. Leaders send heartbeats and notice a lost quorum. No node campaigns.
    fn wait(&mut self) {
        self.heartbeats(WAIT);
    }

    fn heartbeats(&mut self, heartbeats: u32) {
        for _ in 0..heartbeats {
            self.ours.wait(HEARTBEAT);
            for id in self.members() {
                if self.runs(id) && self.ours.replica(id).is_leader() {
                    self.ours.tick(id);
                }
            }
            self.theirs.tick(&self.members().collect::<Vec<_>>());
            self.settle();
        }
    }

    fn append(&mut self) {
        for id in self.members() {
            if !self.runs(id) || !self.ours.replica(id).is_leader() {
                continue;
            }
            self.appended += 1;
            let content = format!("entry {}", self.appended);
            let taken = self.ours.propose(id, &content, None, None).is_some_and(|asked| asked.is_ok());
            assert_eq!(taken, self.theirs.append(id, &content), "node {id} takes an append");
        }
    }

    /// The leader that a majority hears.
    fn leader(&self) -> Option<u64> {
        self.members().find(|id| self.runs(*id) && self.ours.replica(*id).is_leader())
    }

    fn happens(&mut self, event: &Event) {
        let before: Vec<(u64, Vec<Entry>)> = self.members().map(|id| (id, self.log(id))).collect();
        self.carry_out(event);
        let is_truncation =
            |(id, log): &(u64, Vec<Entry>)| !self.removed.contains(id) && !self.log(*id).starts_with(log);
        self.seen.truncated += u32::from(before.iter().any(is_truncation));
    }

    fn carry_out(&mut self, event: &Event) {
        self.ours.event = format!("{event:?}");
        match event {
            Event::Splits(groups) => {
                self.wait();
                let group = |n: u8| (1..=NODES).filter(|id| groups[*id as usize - 1] == n).collect();
                self.groups = (0..3).map(group).filter(|group: &Vec<u64>| !group.is_empty()).collect();
                self.connect();
                return self.heartbeats(2);
            }
            Event::Appends => {
                self.append();
                return self.settle();
            }
            Event::Waits => {}
            Event::Stands { node, appends } => {
                let group =
                    self.groups.iter().find(|group| group.contains(node)).expect("a node has a group");
                let led = group.iter().any(|id| self.runs(*id) && self.ours.replica(*id).is_leader());
                if !self.runs(*node) || led {
                    return; // the voters would refuse, as long as they hear the leader
                }
                // Leaders elsewhere are paused meanwhile, and do not notice that time passes.
                let elsewhere: Vec<u64> =
                    self.members().filter(|id| self.runs(*id) && !group.contains(id)).collect();
                self.ours.wait(HEARTBEAT * WAIT);
                elsewhere.iter().for_each(|id| self.ours.paused(*id));
                (0..WAIT).for_each(|_| self.theirs.tick(group));
                self.ours.tick(*node);
                self.theirs.stand(*node);
                self.settle();
                let leaders =
                    self.members().filter(|id| self.runs(*id) && self.ours.replica(*id).is_leader());
                self.seen.disputed += u32::from(leaders.count() > 1);
                self.seen.refused += u32::from(!self.ours.replica(*node).is_leader());
                if *appends {
                    self.append();
                }
            }
            Event::Crashes(node) => {
                if self.runs(*node) {
                    self.ours.crash(*node, 0);
                    self.theirs.crash(*node);
                    self.connect();
                }
            }
            Event::Starts(node) => {
                if !self.runs(*node) && !self.removed.contains(node) {
                    self.ours.start(*node);
                    self.theirs.start(*node);
                    self.connect();
                }
            }
            Event::Transfers(to) => {
                self.wait();
                let Some(leader) = self.leader().filter(|leader| leader != to) else { return };
                // Tidelog refuses at once a transfer that raft-rs would abort later.
                if self.ours.transfer(leader, Some(*to)).is_some_and(|asked| asked.is_ok()) {
                    self.theirs.transfer(leader, *to);
                    self.seen.by_transfer += 1;
                }
            }
            Event::Removes(node) => {
                self.wait();
                let Some(leader) = self.leader().filter(|leader| leader != node) else { return };
                let rest: Vec<u64> = self.members().filter(|id| id != node).collect();
                if self.removed.contains(node) || rest.len() < 2 {
                    return;
                }
                if self.ours.change(leader, None, &rest, &[]).is_some_and(|asked| asked.is_ok()) {
                    self.theirs.remove(leader, *node);
                    self.settle();
                    self.wait();
                    self.removed.push(*node);
                    self.seen.removed += 1;
                    self.theirs.crash(*node);
                }
            }
        }
        self.settle();
        self.wait();
        self.compare();
    }

    fn log(&self, id: u64) -> Vec<Entry> {
        let content = |entry: &world::disk::Stored| match entry.meta.kind {
            RecordKind::Data => entry.payload.clone(),
            _ if entry.reconfiguration().is_some() => "members".into(),
            _ => String::new(),
        };
        let entry = |entry: &world::disk::Stored| Entry {
            generation: entry.meta.position.generation.0,
            content: content(entry),
        };
        self.ours.node(id).disk.log().iter().map(entry).collect()
    }

    fn compare(&self) {
        let event = &self.ours.event;
        for id in self.members() {
            assert_eq!(self.log(id), self.theirs.log(id), "{event}: the log of node {id}");
            if !self.runs(id) {
                continue;
            }
            let replica = self.ours.replica(id);
            assert_eq!(replica.is_leader(), self.theirs.leads(id), "{event}: node {id} leads");
        }
        let Some(leader) = self.leader() else { return };
        let group = self.groups.iter().find(|group| group.contains(&leader)).expect("a node has a group");
        for id in group.iter().copied().filter(|id| self.runs(*id)) {
            let mark = self.ours.replica(id).marks().high_water.0;
            assert_eq!(mark, self.theirs.committed(id), "{event}: what node {id} knows to be committed");
        }
        let voters: Vec<u64> =
            self.ours.replica(leader).configuration().voters().iter().map(|n| n.0).collect();
        assert_eq!(voters, self.theirs.voters(leader), "{event}: the voters");
    }
}

fn event() -> impl Strategy<Value = Event> {
    let node = 1..=NODES;
    prop_oneof![
        3 => proptest::array::uniform5(0..3_u8).prop_map(Event::Splits),
        2 => proptest::array::uniform5(0..2_u8).prop_map(Event::Splits),
        1 => Just(Event::Splits([0; 5])),
        6 => Just(Event::Appends),
        1 => Just(Event::Waits),
        8 => (node.clone(), any::<bool>()).prop_map(|(node, appends)| Event::Stands { node, appends }),
        2 => node.clone().prop_map(Event::Crashes),
        2 => node.clone().prop_map(Event::Starts),
        2 => node.clone().prop_map(Event::Transfers),
        1 => node.prop_map(Event::Removes),
    ]
}

/// Counts of runs with each kind of event. Without them, runs in which nothing happens would pass unnoticed.
#[derive(Default, Debug)]
struct EventCounts {
    /// Two leaders at once.
    disputed: u32,
    /// A new leader truncated entries of an earlier one.
    truncated: u32,
    by_transfer: u32,
    removed: u32,
    /// A node campaigned and was not elected.
    refused: u32,
}

#[test]
fn the_same_events_lead_to_the_same_logs() {
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(1000);
    let config = ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() };
    let seen = RefCell::new(EventCounts::default());
    let events = proptest::collection::vec(event(), 1..60);
    let judged = TestRunner::new(config).run(&events, |events| {
        let mut both = Both::new();
        for event in &events {
            both.happens(event);
        }
        let (all, this) = (&mut *seen.borrow_mut(), &both.seen);
        for (all, this) in [
            (&mut all.disputed, this.disputed),
            (&mut all.truncated, this.truncated),
            (&mut all.by_transfer, this.by_transfer),
            (&mut all.removed, this.removed),
            (&mut all.refused, this.refused),
        ] {
            *all += this.min(1);
        }
        Ok(())
    });
    if let Err(why) = judged {
        panic!("{why}");
    }
    let seen = seen.into_inner();
    println!("{cases} runs; those with each kind of event: {seen:?}");
    let EventCounts { disputed, truncated, by_transfer, removed, refused } = seen;
    assert!(
        [disputed, truncated, by_transfer, removed, refused].iter().all(|runs| *runs > cases / 100),
        "{seen:?}"
    );
}
