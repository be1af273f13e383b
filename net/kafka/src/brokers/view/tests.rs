//! Tests of [`BrokerView`] as node 1 of a cluster, against scripted peers and a manual clock.

use super::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidelog_metadata::{Command, Core};
use tidelog_protocol::{PartitionRoute, Routes};
use tidelog_types::{Generation, Index, Position};

const SERVING: Availability = Availability::Serving;
const TICK_MS: u64 = 200;

/// The surroundings of the view. The local node has two shards, and by default each peer has one.
struct Fixture {
    view: BrokerView,
    core: Core,
    now_ms: u64,
    hosts: Vec<Host>,
    /// The peers that answer, with the leader that each reports for each partition, or 0 for none.
    reports: BTreeMap<u64, Vec<u64>>,
    /// How far the peers' catalogs are ahead of the local one.
    peers_ahead_by: u64,
    /// The peers whose catalog stays at a version.
    stuck_versions: BTreeMap<u64, u64>,
    /// The peers' shards at this port do not answer.
    silent_port: Option<u16>,
    shard_progress: [u64; 2],
    stopped_shards: ShardSet,
    leading_shards: ShardSet,
    has_applied_core_log: bool,
}

impl Fixture {
    /// Returns a broker that has just started. `voters` has the voters of each partition.
    fn starting(nodes: u64, voters: &[&[u64]]) -> Fixture {
        let host =
            |id| Host { node: NodeId(id), address: format!("n{id}:1").parse().unwrap(), ports: vec![] };
        let hosts = Vec::from_iter((1..=nodes).map(host));
        let mut view = BrokerView::new(NodeId(1), Duration::from_millis(500));
        view.peers.set_hosts(&hosts);
        let placement = voters.iter().map(|voters| voters.iter().copied().map(NodeId).collect());
        Fixture {
            view,
            core: Core::bootstrap(placement, 3),
            now_ms: 0,
            hosts,
            reports: (2..=nodes).map(|node| (node, Vec::new())).collect(),
            peers_ahead_by: 0,
            stuck_versions: BTreeMap::new(),
            silent_port: None,
            shard_progress: [0; 2],
            stopped_shards: ShardSet(0),
            leading_shards: ShardSet(0),
            has_applied_core_log: false,
        }
    }

    fn serving(nodes: u64, voters: &[&[u64]]) -> Fixture {
        let mut fixture = Fixture::starting(nodes, voters);
        fixture.view.record_core_version(fixture.version());
        assert_eq!(fixture.run(TICK_MS), SERVING);
        fixture
    }

    fn version(&self) -> u64 {
        self.core.map().version()
    }

    /// Applies a command that changes the catalog.
    fn advance_catalog(&mut self) {
        let version = self.version();
        let command = Command::Drain { node: NodeId(3), drained: true };
        self.core.apply(Position::new(Index(1), Generation(1)), &command.encode());
        assert_eq!(self.version(), version + 1);
    }

    /// Runs rounds of probes and ticks for this time, and returns the availability.
    fn run(&mut self, ms: u64) -> Availability {
        for _ in 0..ms / TICK_MS {
            for probe in self.view.peers.begin_round(self.core.map()) {
                let route = |leader: &u64| match leader.checked_sub(1) {
                    Some(host) => PartitionRoute::Leader(host as u8),
                    None => PartitionRoute::Unknown,
                };
                let stuck_version = self.stuck_versions.get(&probe.id.node.0).copied();
                let is_silent = self.silent_port == Some(probe.address.port());
                let routes =
                    self.reports.get(&probe.id.node.0).filter(|_| !is_silent).map(|leaders| Routes {
                        map_version: stuck_version.unwrap_or(self.version() + self.peers_ahead_by),
                        hosts: self.hosts.clone(),
                        first: PartitionId(0),
                        partitions: leaders.iter().map(route).collect(),
                    });
                self.view.peers.record(probe.id, routes.map(Arc::new));
            }
            self.now_ms += TICK_MS;
            for shard in (0..2).filter(|shard| !self.stopped_shards.contains(*shard)) {
                self.shard_progress[shard] = self.now_ms / 1000;
            }
            let local = LocalState {
                map: self.core.map(),
                shard_progress: &self.shard_progress,
                has_applied_core_log: self.has_applied_core_log,
                leading_shards: &|| self.leading_shards,
            };
            self.view.tick(Monotonic(self.now_ms * 1_000_000), &local);
        }
        self.view.availability()
    }

    /// The answers while node 1 leads the core, or believes that it does.
    fn answers(&self) -> Answers<'_> {
        self.view.answers(self.core.map(), Some(NodeId(1)))
    }

    fn brokers(&self) -> Vec<u64> {
        self.answers().hosts().map(|host| host.node.0).collect()
    }

    fn leader(&self, partition: u64, local_leader: Option<u64>) -> Option<u64> {
        self.answers().leader(PartitionId(partition), local_leader.map(NodeId)).map(|node| node.0)
    }
}

#[test]
fn isolated_broker_is_unavailable_unless_it_leads_a_partition() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3], &[1]]);
    fixture.reports.clear();
    assert_eq!(fixture.run(2800), SERVING);
    assert_eq!(fixture.run(200), Availability::Unavailable(Fault::Isolated));
    fixture.leading_shards = ShardSet(0b10);
    assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, vec![1, 2, 3]));
    assert!(matches!([fixture.leader(0, None), fixture.leader(1, Some(1))], [Some(2 | 3), Some(1)]));
    fixture.leading_shards = ShardSet(0);
    fixture.reports.insert(3, Vec::new());
    assert_eq!(fixture.run(200), SERVING);
}

#[test]
fn peer_with_outdated_catalog_is_not_listed_unless_it_leads_a_partition() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3]]);
    fixture.stuck_versions.insert(3, fixture.version());
    fixture.advance_catalog();
    assert_eq!((fixture.run(3000), fixture.brokers()), (SERVING, vec![1, 2, 3]));
    assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, vec![1, 2]));
    for (leader, brokers) in [(3, vec![1, 2, 3]), (2, vec![1, 2])] {
        fixture.reports.insert(3, vec![leader]);
        assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, brokers));
    }
    fixture.stuck_versions.clear();
    assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, vec![1, 2, 3]));
}

#[test]
fn peer_with_hung_shard_is_not_listed_unless_it_leads_a_partition() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3], &[1, 2, 3]]);
    // Node 3 gets a second shard, which holds partition 1 and does not answer.
    fixture.hosts[2].ports = vec![2];
    fixture.view.peers.set_hosts(&fixture.hosts);
    fixture.silent_port = Some(2);
    assert_eq!((fixture.run(2800), fixture.brokers()), (SERVING, vec![1, 2, 3]));
    assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, vec![1, 2]));
    for (of_node_2, of_node_3, brokers) in [
        // The shard that runs leads partition 0.
        (vec![0, 2], vec![3, 0], vec![1, 2, 3]),
        // Node 2 still follows the silent shard, so only the link from node 1 is broken.
        (vec![2, 3], vec![2, 0], vec![1, 2, 3]),
        (vec![2, 2], vec![2, 0], vec![1, 2]),
    ] {
        fixture.reports = [(2, of_node_2), (3, of_node_3)].into();
        assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, brokers));
    }
    fixture.silent_port = None;
    assert_eq!((fixture.run(200), fixture.brokers()), (SERVING, vec![1, 2, 3]));
}

#[test]
fn jitter_and_process_pause_are_not_faults() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3]]);
    for _ in 0..3 {
        // The peers and the shards are silent for 1.6 s, during which the whole process also pauses for a minute.
        let reports = std::mem::take(&mut fixture.reports);
        fixture.stopped_shards = ShardSet(0b11);
        fixture.now_ms += 60_000;
        assert!((0..8).all(|_| fixture.run(TICK_MS) == SERVING));
        (fixture.reports, fixture.stopped_shards) = (reports, ShardSet(0));
        assert_eq!(fixture.run(TICK_MS), SERVING);
    }
}

#[test]
fn leaderships_on_hung_shard_do_not_keep_broker_available() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3]]);
    (fixture.stopped_shards, fixture.leading_shards) = (ShardSet(0b10), ShardSet(0b11));
    assert_eq!((fixture.run(3200), fixture.view.hung_shards()), (SERVING, ShardSet(0b10)));
    fixture.leading_shards = ShardSet(0b10);
    assert_eq!(fixture.run(200), Availability::Unavailable(Fault::HungShard));
    fixture.stopped_shards = ShardSet(0);
    assert_eq!((fixture.run(200), fixture.view.hung_shards()), (SERVING, ShardSet(0)));
}

#[test]
fn single_node_keeps_serving_through_a_hang() {
    let mut fixture = Fixture::serving(1, &[&[1]]);
    fixture.stopped_shards = ShardSet(0b11);
    assert_eq!((fixture.run(10_000), fixture.brokers()), (SERVING, vec![1]));
    assert_eq!(fixture.leader(0, Some(1)), Some(1));
}

#[test]
fn started_broker_waits_for_the_version_that_the_core_reports() {
    let mut fixture = Fixture::starting(3, &[&[1, 2, 3]]);
    assert!(fixture.view.needs_core_version(fixture.core.map()));
    fixture.view.record_core_version(fixture.version() + 1);
    assert_eq!(fixture.run(6000), Availability::Starting);
    assert_eq!(fixture.run(200), Availability::Unavailable(Fault::Unconfirmed));
    fixture.advance_catalog();
    assert_eq!(fixture.run(200), SERVING);
    assert!(!fixture.view.needs_core_version(fixture.core.map()));
}

#[test]
fn start_without_core_needs_whole_core_log_and_no_newer_peer() {
    for (has_applied_core_log, peers_ahead_by, serves) in
        [(true, 0, true), (false, 0, false), (true, 1, false)]
    {
        let mut fixture =
            Fixture { has_applied_core_log, peers_ahead_by, ..Fixture::starting(3, &[&[1, 2, 3]]) };
        assert_eq!(fixture.run(5000), Availability::Starting);
        assert_eq!(fixture.run(2000) == SERVING, serves);
    }
}

#[test]
fn lagging_catalog_is_a_fault_only_if_the_core_confirms_a_newer_one() {
    let mut fixture = Fixture { peers_ahead_by: 1, ..Fixture::serving(3, &[&[1, 2, 3]]) };
    assert_eq!(fixture.run(10_000), SERVING);
    assert!(fixture.view.needs_core_version(fixture.core.map()));
    fixture.view.record_core_version(fixture.version() + 1);
    assert_eq!(fixture.run(2800), SERVING);
    assert_eq!(fixture.run(200), Availability::Unavailable(Fault::Outdated));
    fixture.advance_catalog();
    assert_eq!(fixture.run(200), SERVING);
}

#[test]
fn broker_never_guesses_that_it_is_the_leader() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3], &[2, 3, 1]]);
    // Node 1 is the preferred leader of partition 0, and its peers still name it.
    fixture.reports.values_mut().for_each(|leaders| *leaders = vec![1, 0]);
    fixture.run(200);
    assert_eq!([fixture.leader(0, None), fixture.leader(0, Some(1))], [None, Some(1)]);
    assert_eq!(fixture.leader(1, None), Some(2));
}

#[test]
fn newest_claim_wins_over_a_silent_leader() {
    let mut fixture = Fixture::serving(4, &[&[4, 2, 3], &[4, 2, 1]]);
    fixture.reports.values_mut().for_each(|leaders| *leaders = vec![4, 4]);
    fixture.run(200);
    fixture.reports = [(2, vec![2, 2]), (3, vec![2, 0])].into();
    fixture.run(200);
    assert_eq!((fixture.leader(0, None), fixture.brokers()), (Some(2), vec![1, 2, 3, 4]));
    // The local replica of partition 1 is on a stalled disk, and does not hear from the new leader.
    fixture.run(3000);
    assert_eq!((fixture.leader(1, Some(4)), fixture.brokers()), (Some(2), vec![1, 2, 3]));
}

#[test]
fn one_broken_link_hides_neither_a_broker_nor_its_leadership() {
    let mut fixture = Fixture::serving(3, &[&[1, 2, 3]]);
    fixture.reports = [(3, vec![2])].into();
    assert_eq!(fixture.run(4000), SERVING);
    assert_eq!((fixture.leader(0, None), fixture.brokers()), (Some(2), vec![1, 2, 3]));
}

#[test]
fn only_a_minority_refers_clients_to_unreachable_replicas() {
    let mut fixture = Fixture::serving(5, &[&[1, 4, 5], &[1, 2, 3]]);
    fixture.reports = [(2, vec![0, 2]), (3, vec![0, 2])].into();
    fixture.run(4000);
    assert_eq!((fixture.leader(0, None), fixture.brokers()), (None, vec![1, 2, 3]));
    // A majority of the nodes is still a minority of the core's voters if it has no leader of the core.
    assert_eq!(fixture.view.answers(fixture.core.map(), None).hosts().count(), 5);
    fixture.reports.remove(&3);
    assert_eq!((fixture.run(4000), fixture.brokers()), (SERVING, vec![1, 2, 3, 4, 5]));
    let named = BTreeSet::from_iter((0..2).map(|_| {
        fixture.run(1000);
        [fixture.leader(0, None), fixture.leader(1, None)]
    }));
    assert_eq!(named, [[Some(4), Some(2)], [Some(5), Some(2)]].into());
}
