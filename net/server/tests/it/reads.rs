//! Tests of reads at every consistency level on every replica, and of tails.
//!
//! A `Linearizable` read reflects every acknowledged append. A `Stale` read may lag by at most a given time, and a
//! `Local` read by any time. A `Session` read carries a read token, and reflects at least that append. A node *parks* a
//! read that has to wait for a record.

use crate::nodes::{Nodes, PARTITION};
use std::collections::BTreeSet;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog::embedded::no_machines;
use tidelog_client::reads::{TailEvent, Target};
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Client, Error, Partition};
use tidelog_protocol::{
    ConsistencyLevel, InvalidReason, Read, ReadToken, Request, RequestError, Start, Until, WaitPolicy,
};
use tidelog_testing::TestCluster;
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position};

const SECOND: Duration = Duration::from_secs(1);

/// Starts simulated nodes, and waits until all of them know a leader.
fn start(node_count: u64) -> (TestCluster, Client) {
    let mut cluster = TestCluster::new(node_count, |_| no_machines());
    for id in 1..=node_count {
        cluster.run(cluster.replica(NodeId(id), PARTITION).wait_for_leader()).unwrap();
    }
    let client = cluster.client();
    (cluster, client)
}

/// Returns a partition handle that sends its requests to node `id`.
fn replica_at(client: &Client, id: u64) -> Partition {
    client.partition_by_id(PARTITION).at(Target::Node(NodeId(id)))
}

/// Returns the number of reads that are waiting for a record at node 1.
fn parked_reads(cluster: &mut TestCluster) -> u64 {
    let status = cluster.run(cluster.client().status(Target::Node(NodeId(1)))).unwrap();
    status.queues.into_iter().find(|queue| queue.name == "parked_reads").unwrap().used
}

/// Each consistency level is tested with a newly appended record. Otherwise the read at one level would bring the
/// replica up to date, and the read at the next level would prove nothing.
#[test]
fn reads_respect_staleness_bound() {
    let (mut cluster, client) = start(3);
    let log = client.partition_by_id(PARTITION);
    // With a staleness bound of zero, the node has to contact the leader, as for a linearizable read.
    for (round, consistency) in [ConsistencyLevel::Linearizable, ConsistencyLevel::Stale(Duration::ZERO)]
        .repeat(40)
        .into_iter()
        .enumerate()
    {
        let payload = format!("record {round}");
        let appended = cluster.run(log.append(payload.clone())).unwrap();
        for id in 1..=3 {
            let replica = replica_at(&client, id);
            let read = cluster.run(replica.read_page(appended.offsets.start.., consistency)).unwrap();
            assert!(
                read.records[0].index == appended.index && read.records[0].payload == payload,
                "node {id}"
            );
            if consistency == ConsistencyLevel::Linearizable {
                let applied_end = cluster
                    .run(cluster.replica(NodeId(id), PARTITION).read_barrier(ConsistencyLevel::Linearizable))
                    .unwrap();
                assert!(applied_end >= appended.offsets.end, "node {id}: {applied_end}");
            } else {
                let staleness_max = Duration::from_secs(5);
                let read =
                    cluster.run(replica.read_page(.., ConsistencyLevel::Stale(staleness_max))).unwrap();
                assert!(
                    read.staleness.is_some_and(|staleness| staleness <= staleness_max),
                    "{:?}",
                    read.staleness
                );
            }
        }
    }
    // A read that targets the leader still finds it.
    assert_eq!(
        cluster.run(log.read_page(.., ConsistencyLevel::Linearizable)).unwrap().records[0].payload,
        "record 0"
    );
}

#[test]
fn follower_read_survives_failover_and_needs_quorum() {
    let (mut cluster, client) = start(3);
    let appended = cluster.run(client.partition_by_id(PARTITION).append("before")).unwrap();
    let leader = cluster.leader(PARTITION).get();
    let follower = leader % 3 + 1;
    cluster.kill(NodeId(leader));
    // This read arrives while there is no leader, or while it changes.
    let read = cluster
        .run(
            cluster
                .replica(NodeId(follower), PARTITION)
                .read_page(appended.offsets.start.., ConsistencyLevel::Linearizable),
        )
        .unwrap();
    assert_eq!(read.records[0].payload, "before");
    // With two of three nodes down, the log's freshness cannot be confirmed, so the read times out.
    // The three node IDs add up to 6, so this kills the other follower.
    cluster.kill(NodeId(6 - leader - follower));
    let read = ClientRequest::read(PARTITION, appended.offsets.start.., ConsistencyLevel::Linearizable)
        .at(Target::Node(NodeId(follower)));
    let error = cluster.run(client.request(read.within(Duration::from_millis(500)))).unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    // Reads that need no quorum still succeed. The stale read reports that the follower has been out of touch for a
    // while.
    let local_read = cluster
        .run(replica_at(&client, follower).read_page(appended.offsets.start.., ConsistencyLevel::Local))
        .unwrap();
    assert_eq!(local_read.records[0].payload, "before");
    let within_an_hour = ConsistencyLevel::Stale(Duration::from_secs(3600));
    let stale_read = cluster
        .run(replica_at(&client, follower).read_page(appended.offsets.start.., within_an_hour))
        .unwrap();
    assert!(
        stale_read.staleness.is_some_and(|staleness| staleness >= Duration::from_millis(400)),
        "{stale_read:?}"
    );
}

#[test]
fn read_token_works_on_all_replicas_and_rejects_mismatches() {
    let (mut cluster, client) = start(3);
    let read = |consistency, id| {
        client.request(ClientRequest::read(PARTITION, .., consistency).at(Target::Node(NodeId(id))))
    };
    for round in 0..40 {
        let appended = cluster.run(client.partition_by_id(PARTITION).append(format!("{round}"))).unwrap();
        let token = client.partition_by_id(PARTITION).read_token(appended.position).unwrap();
        assert_eq!(cluster.replica(NodeId(1), PARTITION).read_token(appended.position), Some(token));
        for id in 1..=3 {
            let read = cluster.run(
                replica_at(&client, id).read_page(appended.offsets.start.., ConsistencyLevel::Session(token)),
            );
            assert_eq!(read.unwrap().records[0].index, appended.index);
        }
        // Tokens of another cluster, of another partition, and of an entry with another generation.
        let invalid_tokens = [
            ReadToken { cluster: !token.cluster, ..token },
            ReadToken { partition: PartitionId(7), ..token },
            ReadToken { position: Position::new(appended.index, Generation(77)), ..token },
        ];
        for token in invalid_tokens {
            let error = cluster.run(read(ConsistencyLevel::Session(token), 1 + round % 3)).unwrap_err();
            let is_token_error = |reason| matches!(reason, InvalidReason::Token);
            assert!(
                matches!(&error, Error::Rejected(RequestError::Invalid { reason, .. }) if is_token_error(*reason)),
                "{error:?}"
            );
        }
    }
    // For a token past the end of the log, the error reports the high-water mark.
    let appended = cluster.run(client.partition_by_id(PARTITION).append("last")).unwrap();
    let future_position = Position::new(Index(appended.index.0 + 1000), appended.generation);
    let token = client.partition_by_id(PARTITION).read_token(future_position).unwrap();
    // First make sure that node 2 knows that the last record is committed.
    cluster.run(read(client.partition_by_id(PARTITION).token(&appended).consistency(), 2)).unwrap();
    let mut request =
        ClientRequest::read(PARTITION, .., ConsistencyLevel::Session(token)).at(Target::Node(NodeId(2)));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut request.request else {
        panic!("expected a read request")
    };
    wait_policy.time = Duration::from_millis(300);
    let error = cluster.run(client.request(request)).unwrap_err();
    assert!(
        matches!(error, Error::Rejected(RequestError::Ahead { requested, high_water }) if requested == future_position.index && high_water >= appended.index),
        "{error:?}"
    );
}

/// Collects the index and payload of each record of a tail, up to and including the record with `last_payload`.
fn collect_tail(
    tail: impl Iterator<Item = Result<TailEvent, impl std::fmt::Debug>>,
    last_payload: &str,
) -> Vec<(u64, String)> {
    let mut records = Vec::new();
    let mut caught_up_count = 0;
    for event in tail {
        match event {
            Ok(TailEvent::Record(record)) => {
                let payload = String::from_utf8(record.payload.to_vec()).unwrap();
                let is_last = payload == last_payload;
                records.push((record.index.get(), payload));
                if is_last {
                    break;
                }
            }
            Ok(_) => caught_up_count += 1,
            // The partition is briefly without a leader.
            Err(error) => println!("{error:?}"),
        }
    }
    assert!(caught_up_count <= 1, "CaughtUp is reported at most once");
    records
}

/// This test uses real nodes, so that the leader shuts down cleanly while other threads block on their tails.
#[test]
fn tails_continue_across_leader_change() {
    let mut nodes = Nodes::start(3);
    let client = nodes.client();
    let leader = nodes.leader();
    let first = client.partition_by_id(PARTITION).append("first").wait().unwrap();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let mut tails = Vec::new();
    for target in [Target::Leader, Target::Node(NodeId(followers[0])), Target::Node(NodeId(followers[1]))] {
        let tail = nodes.client().partition_by_id(PARTITION).at(target).tail(Start::First);
        tails.push(std::thread::spawn(move || collect_tail(tail.into_iter(), "last")));
    }
    let embedded_tail = nodes.partition(followers[0]).tail(first.offsets.start);
    tails.push(std::thread::spawn(move || collect_tail(embedded_tail.into_iter(), "last")));
    let tail_from_end = nodes.partition(followers[1]).tail(Start::End).into_iter();
    let tail_from_end = std::thread::spawn(move || collect_tail(tail_from_end, "last"));

    let mut acknowledged = vec![(first.index.get(), "first".to_owned())];
    for round in 0..300 {
        if round == 100 {
            nodes.stop(leader);
        }
        let payload = format!("{round}");
        if let Ok(appended) = client.partition_by_id(PARTITION).append(payload.clone()).wait() {
            acknowledged.push((appended.index.get(), payload));
        }
    }
    let last = client.partition_by_id(PARTITION).append("last").wait().unwrap();
    acknowledged.push((last.index.get(), "last".into()));
    let tailed_records = tails.pop().unwrap().join().unwrap();
    assert!(
        tailed_records.is_sorted_by(|(previous_index, _), (next_index, _)| previous_index < next_index),
        "records are in order, without duplicates"
    );
    let tailed_set: BTreeSet<_> = tailed_records.iter().collect();
    assert!(
        acknowledged.iter().all(|record| tailed_set.contains(record)),
        "{acknowledged:?}\n{tailed_records:?}"
    );
    for tail in tails {
        assert_eq!(tail.join().unwrap(), tailed_records, "every tail sees the same log");
    }
    let suffix = tail_from_end.join().unwrap();
    assert!(tailed_records.ends_with(&suffix) && !suffix.is_empty(), "{suffix:?}");
    nodes.close();
}

/// The leader is removed from the partition while a read waits there for the next record. That read must still get a
/// response, so that a tail continues at another node.
#[test]
fn tail_moves_on_when_replica_is_removed() {
    let (mut cluster, client) = start(3);
    let leader = cluster.leader(PARTITION).get();
    let first = cluster.run(client.partition_by_id(PARTITION).append("first")).unwrap();
    let mut tail = client.partition_by_id(PARTITION).tail(first.offsets.start);
    assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::Record(_)))));
    assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
    assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
    let waiting_read = Request::Read(Read::Records {
        partition: PARTITION,
        from: first.offsets.end.into(),
        to: None,
        bytes_max: 1,
        is_strict: false,
        consistency: ConsistencyLevel::Local,
        wait_policy: WaitPolicy { time: Duration::from_secs(20), until: Until::FirstRecord },
    });
    let waiting_read =
        ClientRequest::new(waiting_read).at(Target::Node(NodeId(leader))).within(Duration::from_secs(20));
    let pending_read = client.request(waiting_read);
    let followers: Vec<NodeId> = (1..=3).filter(|id| *id != leader).map(NodeId).collect();
    // The followers need a moment to catch up.
    cluster.run_for(SECOND);
    // Remove the leader. `Index(0)` is the ID of the initial configuration, and there are no learners. The change must
    // be forced because it leaves fewer voters than the replication factor.
    cluster
        .run(client.request(ClientRequest::change_members(PARTITION, Index(0), followers, []).forced()))
        .unwrap();
    // An append that races with the end of the leadership has an unknown outcome, so retry.
    while cluster.run(client.partition_by_id(PARTITION).append("last")).is_err() {}
    let records = collect_tail(std::iter::from_fn(|| cluster.run(tail.next())), "last");
    assert!(matches!(&records[..], [(index, _)] if *index > first.index.get()), "{records:?}");
    let response = cluster.run(pending_read);
    assert!(matches!(response, Ok(_) | Err(Error::Rejected(_))), "the node did not respond: {response:?}");
}

#[test]
fn thousand_tails_share_one_record_buffer() {
    let (mut cluster, _) = start(1);
    let partition = cluster.replica(NodeId(1), PARTITION);
    let appended = cluster.run(partition.append("before")).unwrap();
    let mut tails: Vec<_> = (0..1000).map(|_| partition.tail(appended.offsets.end)).collect();
    for tail in &mut tails {
        assert_eq!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { end: appended.offsets.end })));
        // The tail requests its next record, and waits.
        assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    cluster.run_for(SECOND);
    assert_eq!(parked_reads(&mut cluster), 1000);
    let next_append = cluster.run(partition.append("after")).unwrap();
    let mut payload_addresses = BTreeSet::new();
    for tail in &mut tails {
        let Some(Ok(TailEvent::Record(record))) = cluster.run(tail.next()) else {
            panic!("expected a record")
        };
        assert_eq!((record.index, &record.payload[..]), (next_append.index, &b"after"[..]));
        payload_addresses.insert(record.payload.as_ptr());
    }
    assert_eq!(payload_addresses.len(), 1, "all tails share one payload buffer");
}

#[test]
fn tail_starts_at_timestamp() {
    let (mut cluster, _) = start(1);
    let partition = cluster.replica(NodeId(1), PARTITION);
    let timestamps_and_indexes: Vec<_> = (0..200)
        .map(|round| {
            let appended = cluster.run(partition.append(format!("{round}"))).unwrap();
            let read = cluster
                .run(
                    partition
                        .read_page(appended.offsets.start..appended.offsets.end, ConsistencyLevel::Local),
                )
                .unwrap();
            (read.records[0].timestamp, appended.index)
        })
        .collect();
    // Several records may have the same timestamp, and the tail must start at the first of them.
    for (time, _) in timestamps_and_indexes.iter().step_by(7) {
        let (_, expected_index) =
            *timestamps_and_indexes.iter().find(|(timestamp, _)| timestamp >= time).unwrap();
        let first_event = cluster.run(partition.tail(Start::Time(*time)).next()).unwrap().unwrap();
        assert!(matches!(first_event, TailEvent::Record(record) if record.index == expected_index), "{time}");
    }
}

/// Node 1 is cut off from the others, and is missing the record that the read token names. Regression test: the read
/// spent its entire timeout at that node, and then reported that an acknowledged record was not committed.
#[test]
fn token_read_fails_over_from_isolated_node() {
    let (mut cluster, client) = start(3);
    cluster.kill(NodeId(1));
    cluster.isolate(NodeId(1));
    // Append without the client, which would otherwise learn the leader and no longer try node 1 first.
    let leader = cluster.leader(PARTITION);
    let leader_replica = cluster.replica(leader, PARTITION);
    let appended = cluster.run(leader_replica.append("without node 1")).unwrap();
    cluster.start(NodeId(1));
    cluster.run_for(SECOND);
    let consistency = ConsistencyLevel::Session(leader_replica.read_token(appended.position).unwrap());
    let read = client.partition_by_id(PARTITION).read_page(appended.offsets.start.., consistency);
    cluster.run_for(SECOND / 10);
    assert_eq!(parked_reads(&mut cluster), 1, "node 1 waits for the record");
    assert_eq!(cluster.run(read).unwrap().records[0].payload, "without node 1");
}

#[test]
fn dropped_tail_releases_its_parked_read() {
    let (mut cluster, client) = start(1);
    // Once through the node's own handles, and once through a network client.
    let embedded_log = {
        let (_, handles) = cluster.config_and_handles(NodeId(1));
        handles.partition_by_id(PARTITION)
    };
    for log in [embedded_log, replica_at(&client, 1)] {
        let mut tail = log.tail(Start::End);
        assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
        assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
        cluster.run_for(SECOND);
        assert_eq!(parked_reads(&mut cluster), 1);
        drop(tail);
        cluster.run_for(5 * SECOND);
        assert_eq!(parked_reads(&mut cluster), 0, "the read is cancelled before its 20 s wait ends");
    }
}
