//! Tests that clients leave a broker that cannot serve them, and that they stay with one that can.

use crate::harness::*;
use futures_util::future::{join_all, select};
use std::cell::Cell;
use std::time::Duration;
use tidelog::logs::LogChange;
use tidelog::{NodeId, PartitionId};

/// The time within which clients must continue on another broker.
const FAILOVER_MAX: Duration = Duration::from_secs(10);
const FOREVER: Duration = Duration::from_secs(3600);

fn node(broker: i32) -> NodeId {
    NodeId(broker as u64)
}

#[derive(Clone, Copy, Debug)]
enum Work {
    Produce,
    Fetch,
    Commit,
}

/// Runs a client that is as hard to move as a real one can be, and counts its successful requests. It has no timeouts.
/// It asks the broker that it is connected to where to go, and tries another one only if that closes the connection.
async fn run_client(net: &Network, mut broker: i32, work: Work, successes: &Cell<u64>) {
    let mut connection = net.connect(broker);
    let mut offset = 0;
    let mut listed = vec![broker];
    loop {
        net.pause().await;
        let result = match work {
            Work::Produce => {
                let request =
                    produce::Request { timeout_ms: 30_000, ..produce_request(batch(NO_PRODUCER, &["a"])) };
                connection.call(&request).await.map(|response| produce_result(response).is_ok())
            }
            Work::Fetch => {
                let request = fetch::Request { max_wait_ms: 30_000, ..fetch_request(offset, 1 << 20) };
                let records = connection.call(&request).await.map(fetched_records);
                records.map(|records| records.map(|records| offset += records.len() as i64).is_ok())
            }
            Work::Commit => {
                let response = connection.call(&commit_request(&Default::default(), 1)).await;
                response.map(|response| response.topics[0].partitions[0].code == Code::NONE)
            }
        };
        if result == Some(true) {
            successes.update(|count| count + 1);
            if listed.len() > 1 {
                continue;
            }
        }
        let metadata = connection.call(&metadata_request(TOPIC)).await;
        listed = metadata.as_ref().map_or(listed, |it| it.brokers.iter().map(|broker| broker.id).collect());
        let target = match work {
            Work::Commit => {
                connection.call(&coordinator_request()).await.map(|response| response.coordinators[0].node)
            }
            _ => metadata.map(|response| response.topics[0].partitions[0].leader),
        };
        let next_listed = *listed.iter().find(|id| **id > broker).unwrap_or(&listed[0]);
        if target.is_none_or(|target| target > 0 && target != broker) {
            broker = target.unwrap_or(next_listed);
            connection = net.connect(broker);
        }
    }
}

/// Makes one broker both the leader of `TOPIC` and the group's coordinator, starts clients there, and injects `fault`.
/// Checks that all clients work again within `FAILOVER_MAX`. Returns that broker.
fn assert_clients_move(harness: &mut Harness, fault: impl FnOnce(&mut Harness, i32)) -> i32 {
    let broker = harness.coordinator();
    let net = harness.net.clone();
    let log = harness.log();
    harness.run(log.transfer_leadership(Some(node(broker)))).unwrap();
    let clients = [Work::Produce, Work::Fetch, Work::Commit].map(|work| (work, Cell::new(0)));
    let running = &mut only_when_woken(async {
        join_all(clients.iter().map(|(work, successes)| run_client(&net, broker, *work, successes))).await;
    });
    let mut run_for = |harness: &mut Harness, time| {
        drop(harness.run(select(&mut *running, Box::pin(net.cluster.backend().clock().sleep(time)))));
    };
    run_for(harness, SECOND);
    assert!(clients.iter().all(|(_, successes)| successes.get() > 1), "{clients:?}");
    fault(harness, broker);
    // Responses that were on their way when the fault began do not count.
    run_for(harness, SECOND / 2);
    clients.iter().for_each(|(_, successes)| successes.set(0));
    let have_moved = (1..2 * FAILOVER_MAX.as_secs()).any(|_| {
        run_for(harness, SECOND / 2);
        clients.iter().all(|(_, successes)| successes.get() > 1)
    });
    assert!(have_moved, "{clients:?}");
    broker
}

/// Returns what a broker reports about the partitions of `TOPIC`, or `None` if it closes the connection.
fn partitions_at(harness: &mut Harness, broker: i32) -> Option<Vec<metadata::Partition>> {
    let response = harness.run(harness.net.connect(broker).call(&metadata_request(TOPIC)))?;
    Some(response.topics[0].partitions.clone())
}

fn grow_topic(harness: &mut Harness, partitions: u32) {
    harness.run(harness.net.cluster.alter_log(TOPIC, LogChange::new().partitions(partitions))).unwrap();
}

#[test]
fn clients_leave_isolated_broker() {
    let harness = &mut Harness::new(1, 3, &[]);
    let broker = assert_clients_move(harness, |harness, broker| harness.cluster.isolate(node(broker)));
    harness.wait(3 * SECOND);
    assert!(partitions_at(harness, broker).is_none());
    harness.cluster.heal();
    harness.wait(5 * SECOND);
    assert!(partitions_at(harness, broker).is_some());
}

#[test]
fn clients_leave_minority_of_two_brokers() {
    let harness = &mut Harness::new(1, 5, &[("cluster.replication", "5")]);
    assert_clients_move(harness, |harness, broker| {
        // The two keep hearing each other, so neither closes its connections.
        let companion = broker % 5 + 1;
        for other in (1..=5).filter(|id| ![broker, companion].contains(id)) {
            [broker, companion].iter().for_each(|id| harness.cluster.partition(node(*id), node(other)));
        }
    });
}

#[test]
fn clients_leave_broker_with_hung_shard() {
    let harness = &mut Harness::new(1, 3, &[]);
    // The gateway keeps running, as it does on its own threads in a real node.
    let broker =
        assert_clients_move(harness, |harness, broker| harness.cluster.world().pause(broker as u64, FOREVER));
    assert!(partitions_at(harness, broker).is_none());
}

#[test]
fn broker_with_hung_disk_names_new_leader_or_closes_connection() {
    let harness = &mut Harness::new(1, 3, &[]);
    let broker = assert_clients_move(harness, |harness, broker| {
        harness.cluster.world().hang_disk(broker as u64, FOREVER)
    });
    grow_topic(harness, 2);
    harness.wait(5 * SECOND);
    let leaders_at = |harness: &mut Harness, broker| {
        partitions_at(harness, broker).map(|partitions| Vec::from_iter(partitions.iter().map(|it| it.leader)))
    };
    let expected = leaders_at(harness, broker % 3 + 1).unwrap();
    assert!(
        expected.len() == 2 && expected.iter().all(|leader| ![broker, -1].contains(leader)),
        "{expected:?}"
    );
    assert_eq!(leaders_at(harness, broker).unwrap_or(expected.clone()), expected);
}

#[test]
fn removed_broker_closes_connections() {
    let harness = &mut Harness::new(1, 4, &[]);
    let mut connection = harness.net.connect(1);
    assert!(harness.run(connection.call(&metadata_request(TOPIC))).is_some());
    let admin = tidelog::client::Admin::new(harness.cluster.client());
    harness.run(admin.remove(NodeId(1), false)).unwrap();
    harness.wait(5 * SECOND);
    assert!(harness.run(connection.call(&metadata_request(TOPIC))).is_none());
    assert!(partitions_at(harness, 1).is_none() && partitions_at(harness, 2).is_some());
}

#[test]
fn restarted_broker_never_reports_fewer_partitions() {
    // Restart one node of three, the only node, and the whole cluster.
    for (nodes, restarted) in [(3, 3..=3), (1, 1..=1), (3, 1..=3)] {
        let harness = &mut Harness::new(1, nodes, &[]);
        grow_topic(harness, 2);
        while partitions_at(harness, nodes).unwrap().len() < 2 {
            harness.wait(SECOND / 100);
        }
        restarted.clone().for_each(|broker| harness.lose_power(broker));
        restarted.for_each(|broker| harness.start(broker));
        // A request for all topics gives the broker no reason to look for a missing one.
        let response = harness.call(nodes, &metadata::Request { topics: None, ..Default::default() });
        let topic = response.topics.iter().find(|topic| topic.name.as_deref() == Some(TOPIC));
        assert_eq!(topic.map(|topic| topic.partitions.len()), Some(2));
    }
}

#[test]
fn healthy_partition_serves_while_core_has_no_quorum() {
    let harness = &mut Harness::new(1, 5, &[]);
    let leader = harness.leader();
    let voters = partitions_at(harness, leader).unwrap()[0].replicas.clone();
    let survivors = [leader, *voters.iter().find(|id| **id != leader).unwrap()];
    let mut connection = harness.net.connect(leader);
    (1..=5).filter(|id| !survivors.contains(id)).for_each(|broker| harness.lose_power(broker));
    harness.wait(FAILOVER_MAX);
    let produced = harness.run(connection.call(&produce_request(batch(NO_PRODUCER, &["a"]))));
    assert_eq!(produced.map(produce_result), Some(Ok(0)));
    for broker in survivors {
        assert_eq!(partitions_at(harness, broker).unwrap()[0].leader, leader);
        // The broker cannot confirm that a topic does not exist.
        assert_eq!(
            harness.call(broker, &metadata_request("unknown")).topics[0].code,
            Code::LEADER_NOT_AVAILABLE
        );
    }
}

#[test]
fn broker_cut_off_from_core_leader_keeps_serving_even_after_restart() {
    let harness = &mut Harness::new(1, 3, &[]);
    let core_leader = harness.cluster.leader(PartitionId::CORE);
    let log = harness.log();
    harness.run(log.transfer_leadership(Some(core_leader))).unwrap();
    let broker = core_leader.0 as i32 % 3 + 1;
    harness.wait(SECOND);
    let mut connection = harness.net.connect(broker);
    harness.cluster.partition(node(broker), core_leader);
    harness.wait(5 * SECOND);
    let response = harness.run(connection.call(&metadata_request(TOPIC))).unwrap();
    // The leadership has moved to the third node, which reaches both ends of the cut link.
    let leader = harness.cluster.leader(log.id());
    assert!(![core_leader, node(broker)].contains(&leader));
    assert_eq!(node(response.topics[0].partitions[0].leader), leader);
    harness.lose_power(broker);
    harness.start(broker);
    assert!(partitions_at(harness, broker).is_some());
}
