//! Tests of reads at every consistency level on every replica, and of tail reads.

use crate::nodes::{Nodes, P};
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
fn start(nodes: u64) -> (TestCluster, Client) {
    let mut cluster = TestCluster::new(nodes, |_| no_machines());
    for id in 1..=nodes {
        cluster.run(cluster.replica(NodeId(id), P).wait_for_leader()).unwrap();
    }
    let client = cluster.client();
    (cluster, client)
}

/// Returns a partition handle that sends its requests to node `id`.
fn replica_at(client: &Client, id: u64) -> Partition {
    client.partition_by_id(P).at(Target::Node(NodeId(id)))
}

/// Returns the number of reads that are waiting for a record at node 1.
fn parked_reads(cluster: &mut TestCluster) -> u64 {
    let status = cluster.run(cluster.client().status(Target::Node(NodeId(1)))).unwrap();
    status.bounds.into_iter().find(|bound| bound.name == "parked_reads").unwrap().used
}

/// Each consistency level gets its own record, because a read at one level would bring the replica up to date for the
/// next.
#[test]
fn reads_respect_staleness_bound() {
    let (mut cluster, client) = start(3);
    let log = client.partition_by_id(P);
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
                let applied = cluster
                    .run(cluster.replica(NodeId(id), P).read_barrier(ConsistencyLevel::Linearizable))
                    .unwrap();
                assert!(applied >= appended.offsets.end, "node {id}: {applied}");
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
    let appended = cluster.run(client.partition_by_id(P).append("before")).unwrap();
    let leader = cluster.leader(P).get();
    let follower = leader % 3 + 1;
    cluster.kill(NodeId(leader));
    // This read arrives while there is no leader, or while it changes.
    let read = cluster
        .run(
            cluster
                .replica(NodeId(follower), P)
                .read_page(appended.offsets.start.., ConsistencyLevel::Linearizable),
        )
        .unwrap();
    assert_eq!(read.records[0].payload, "before");
    // With two of three nodes down, the log's freshness cannot be confirmed, so the read times out.
    cluster.kill(NodeId(6 - leader - follower));
    let read = ClientRequest::read(P, appended.offsets.start.., ConsistencyLevel::Linearizable)
        .at(Target::Node(NodeId(follower)));
    let error = cluster.run(client.request(read.within(Duration::from_millis(500)))).unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let local = cluster
        .run(replica_at(&client, follower).read_page(appended.offsets.start.., ConsistencyLevel::Local))
        .unwrap();
    assert_eq!(local.records[0].payload, "before");
    let stale = ConsistencyLevel::Stale(Duration::from_secs(3600));
    let stale_read =
        cluster.run(replica_at(&client, follower).read_page(appended.offsets.start.., stale)).unwrap();
    assert!(
        stale_read.staleness.is_some_and(|staleness| staleness >= Duration::from_millis(400)),
        "{stale_read:?}"
    );
}

#[test]
fn read_token_works_on_all_replicas_and_rejects_mismatches() {
    let (mut cluster, client) = start(3);
    let read = |consistency, id| {
        client.request(ClientRequest::read(P, .., consistency).at(Target::Node(NodeId(id))))
    };
    for round in 0..40 {
        let appended = cluster.run(client.partition_by_id(P).append(format!("{round}"))).unwrap();
        let token = client.partition_by_id(P).read_token(appended.position).unwrap();
        assert_eq!(cluster.replica(NodeId(1), P).read_token(appended.position), Some(token));
        for id in 1..=3 {
            let read = cluster.run(
                replica_at(&client, id).read_page(appended.offsets.start.., ConsistencyLevel::Session(token)),
            );
            assert_eq!(read.unwrap().records[0].index, appended.index);
        }
        let invalid_tokens = [
            ReadToken { cluster: !token.cluster, ..token },
            ReadToken { partition: PartitionId(7), ..token },
            ReadToken { position: Position::new(appended.index, Generation(77)), ..token },
        ];
        for token in invalid_tokens {
            let rejected = cluster.run(read(ConsistencyLevel::Session(token), 1 + round % 3)).unwrap_err();
            let is_token_error = |reason| matches!(reason, InvalidReason::Token);
            assert!(
                matches!(&rejected, Error::Rejected(RequestError::Invalid { reason, .. }) if is_token_error(*reason)),
                "{rejected:?}"
            );
        }
    }
    // For a token past the end of the log, the error reports the high-water mark.
    let appended = cluster.run(client.partition_by_id(P).append("last")).unwrap();
    let ahead = Position::new(Index(appended.index.0 + 1000), appended.generation);
    let token = client.partition_by_id(P).read_token(ahead).unwrap();
    cluster.run(read(client.partition_by_id(P).token(&appended).consistency(), 2)).unwrap();
    let mut request =
        ClientRequest::read(P, .., ConsistencyLevel::Session(token)).at(Target::Node(NodeId(2)));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut request.request else { panic!("a read") };
    wait_policy.time = Duration::from_millis(300);
    let error = cluster.run(client.request(request)).unwrap_err();
    assert!(
        matches!(error, Error::Rejected(RequestError::Ahead { requested, high_water }) if requested == ahead.index && high_water >= appended.index),
        "{error:?}"
    );
}

/// Collects the records of a tail, up to the one with the payload `last`.
fn collect_tail(
    tail: impl Iterator<Item = Result<TailEvent, impl std::fmt::Debug>>,
    last: &str,
) -> Vec<(u64, String)> {
    let (mut records, mut caught_up) = (Vec::new(), 0);
    for event in tail {
        match event {
            Ok(TailEvent::Record(record)) => {
                let payload = String::from_utf8(record.payload.to_vec()).unwrap();
                let is_last = payload == last;
                records.push((record.index.get(), payload));
                if is_last {
                    break;
                }
            }
            Ok(_) => caught_up += 1,
            // The partition is briefly without a leader.
            Err(error) => println!("{error:?}"),
        }
    }
    assert!(caught_up <= 1, "CaughtUp is reported at most once");
    records
}

/// This test uses real nodes, so that the leader shuts down cleanly while other threads block on their tails.
#[test]
fn tails_continue_across_leader_change() {
    let mut nodes = Nodes::start(3);
    let client = nodes.client();
    let leader = nodes.leader();
    let first = client.partition_by_id(P).append("first").wait().unwrap();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let mut tails = Vec::new();
    for target in [Target::Leader, Target::Node(NodeId(followers[0])), Target::Node(NodeId(followers[1]))] {
        let tail = nodes.client().partition_by_id(P).at(target).tail(Start::First);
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
        if let Ok(appended) = client.partition_by_id(P).append(payload.clone()).wait() {
            acknowledged.push((appended.index.get(), payload));
        }
    }
    let last = client.partition_by_id(P).append("last").wait().unwrap();
    acknowledged.push((last.index.get(), "last".into()));
    let log = tails.pop().unwrap().join().unwrap();
    assert!(
        log.is_sorted_by(|previous, next| previous.0 < next.0),
        "records are in order, without duplicates"
    );
    let tailed: BTreeSet<_> = log.iter().collect();
    assert!(acknowledged.iter().all(|record| tailed.contains(record)), "{acknowledged:?}\n{log:?}");
    for tail in tails {
        assert_eq!(tail.join().unwrap(), log, "every tail sees the same log");
    }
    let suffix = tail_from_end.join().unwrap();
    assert!(log.ends_with(&suffix) && !suffix.is_empty(), "{suffix:?}");
    nodes.close();
}

/// The read that waits for the next record gets a response even though the replica has been removed in the meantime, so
/// the tail continues at another node.
#[test]
fn tail_moves_on_when_replica_is_removed() {
    let (mut cluster, client) = start(3);
    let leader = cluster.leader(P).get();
    let first = cluster.run(client.partition_by_id(P).append("first")).unwrap();
    let mut tail = client.partition_by_id(P).tail(first.offsets.start);
    assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::Record(_)))));
    assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
    assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
    let next = Request::Read(Read::Records {
        partition: P,
        from: first.offsets.end.into(),
        to: None,
        bytes_max: 1,
        consistency: ConsistencyLevel::Local,
        wait_policy: WaitPolicy { time: Duration::from_secs(20), until: Until::FirstRecord },
    });
    let next = ClientRequest::new(next).at(Target::Node(NodeId(leader))).within(Duration::from_secs(20));
    let pending_read = client.request(next);
    let others: Vec<NodeId> = (1..=3).filter(|id| *id != leader).map(NodeId).collect();
    // The followers need a moment to catch up.
    cluster.run_for(SECOND);
    cluster.run(client.request(ClientRequest::change_members(P, Index(0), others, []).forced())).unwrap();
    // An append that races with the end of the leadership has an unknown outcome, so retry.
    while cluster.run(client.partition_by_id(P).append("last")).is_err() {}
    let read = collect_tail(std::iter::from_fn(|| cluster.run(tail.next())), "last");
    assert!(matches!(&read[..], [(index, _)] if *index > first.index.get()), "{read:?}");
    let response = cluster.run(pending_read);
    assert!(matches!(response, Ok(_) | Err(Error::Rejected(_))), "the node did not respond: {response:?}");
}

#[test]
fn thousand_tails_share_one_record_buffer() {
    let (mut cluster, _) = start(1);
    let partition = cluster.replica(NodeId(1), P);
    let appended = cluster.run(partition.append("before")).unwrap();
    let mut tails: Vec<_> = (0..1000).map(|_| partition.tail(appended.offsets.end)).collect();
    for tail in &mut tails {
        assert_eq!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { end: appended.offsets.end })));
        // The tail requests its next record, and waits.
        assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    cluster.run_for(SECOND);
    assert_eq!(parked_reads(&mut cluster), 1000);
    let next = cluster.run(partition.append("after")).unwrap();
    let mut payload_addresses = BTreeSet::new();
    for tail in &mut tails {
        let Some(Ok(TailEvent::Record(record))) = cluster.run(tail.next()) else {
            panic!("expected a record")
        };
        assert_eq!((record.index, &record.payload[..]), (next.index, &b"after"[..]));
        payload_addresses.insert(record.payload.as_ptr());
    }
    assert_eq!(payload_addresses.len(), 1, "all tails share one payload buffer");
}

#[test]
fn tail_starts_at_timestamp() {
    let (mut cluster, _) = start(1);
    let partition = cluster.replica(NodeId(1), P);
    let times: Vec<_> = (0..200)
        .map(|round| {
            let at = cluster.run(partition.append(format!("{round}"))).unwrap();
            let read = cluster
                .run(partition.read_page(at.offsets.start..at.offsets.end, ConsistencyLevel::Local))
                .unwrap();
            (read.records[0].timestamp, at.index)
        })
        .collect();
    for (time, _) in times.iter().step_by(7) {
        let expected = times.iter().find(|(at, _)| at >= time).unwrap().1;
        let first = cluster.run(partition.tail(Start::Time(*time)).next()).unwrap().unwrap();
        assert!(matches!(first, TailEvent::Record(record) if record.index == expected), "{time}");
    }
}

/// Regression test: the read spent its entire timeout at the first node, and then reported that an acknowledged record
/// was not committed.
#[test]
fn token_read_fails_over_from_isolated_node() {
    let (mut cluster, client) = start(3);
    cluster.kill(NodeId(1));
    cluster.isolate(NodeId(1));
    // Append without the client, which would otherwise learn the leader and no longer try node 1 first.
    let leader = cluster.leader(P);
    let writer = cluster.replica(leader, P);
    let appended = cluster.run(writer.append("without node 1")).unwrap();
    cluster.start(NodeId(1));
    cluster.run_for(SECOND);
    let consistency = ConsistencyLevel::Session(writer.read_token(appended.position).unwrap());
    let read = client.partition_by_id(P).read_page(appended.offsets.start.., consistency);
    cluster.run_for(SECOND / 10);
    assert_eq!(parked_reads(&mut cluster), 1, "node 1 waits for the record");
    assert_eq!(cluster.run(read).unwrap().records[0].payload, "without node 1");
}

#[test]
fn dropped_tail_releases_its_parked_read() {
    let (mut cluster, client) = start(1);
    for log in [cluster.config_and_handles(NodeId(1)).1.partition_by_id(P), replica_at(&client, 1)] {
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
