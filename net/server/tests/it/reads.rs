//! Reads at every level on every replica, and tails.

use crate::nodes::{Nodes, P};
use std::collections::BTreeSet;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog::embedded::no_machines;
use tidelog_client::reads::{TailEvent, Target};
use tidelog_client::wire::ClientRequest;
use tidelog_client::{Client, Error, Partition};
use tidelog_protocol::{
    InvalidReason, Level, Read, ReadToken, Request, RequestError, Start, Until, WaitPolicy,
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

/// The partition at one node.
fn replica_at(client: &Client, id: u64) -> Partition {
    client.partition_by_id(P).at(Target::Node(NodeId(id)))
}

/// The number of reads that wait for a record at node 1.
fn parked_reads(cluster: &mut TestCluster) -> u64 {
    let status = cluster.run(cluster.client().status(Target::Node(NodeId(1)))).unwrap();
    status.bounds.into_iter().find(|bound| bound.name == "parked_reads").unwrap().used
}

/// Each strict level gets a record of its own, because one read would bring the replica up to date for the next.
#[test]
fn a_bound_on_the_staleness_is_kept() {
    let (mut cluster, client) = start(3);
    let log = client.partition_by_id(P);
    // With a staleness bound of zero, the node has to ask the leader, as for a linearizable read.
    for (round, level) in
        [Level::Linearizable, Level::Stale(Duration::ZERO)].repeat(40).into_iter().enumerate()
    {
        let payload = format!("record {round}");
        let at = cluster.run(log.append(payload.clone())).unwrap();
        for id in 1..=3 {
            let replica = replica_at(&client, id);
            let read = cluster.run(replica.read_page(at.offsets.start.., level)).unwrap();
            assert!(read.records[0].index == at.index && read.records[0].payload == payload, "node {id}");
            if level == Level::Linearizable {
                let applied =
                    cluster.run(cluster.replica(NodeId(id), P).read_barrier(Level::Linearizable)).unwrap();
                assert!(applied >= at.offsets.end, "node {id}: {applied}");
            } else {
                let most = Duration::from_secs(5);
                let read = cluster.run(replica.read_page(.., Level::Stale(most))).unwrap();
                assert!(read.staleness.is_some_and(|staleness| staleness <= most), "{:?}", read.staleness);
            }
        }
    }
    // A read that targets the leader still finds it.
    assert_eq!(cluster.run(log.read_page(.., Level::Linearizable)).unwrap().records[0].payload, "record 0");
}

#[test]
fn a_follower_asks_the_next_leader_when_one_is_gone() {
    let (mut cluster, client) = start(3);
    let at = cluster.run(client.partition_by_id(P).append("before")).unwrap();
    let leader = cluster.leader(P).get();
    let follower = leader % 3 + 1;
    cluster.kill(NodeId(leader));
    // This read arrives while there is no leader, or while it changes.
    let read = cluster
        .run(cluster.replica(NodeId(follower), P).read_page(at.offsets.start.., Level::Linearizable))
        .unwrap();
    assert_eq!(read.records[0].payload, "before");
    // With two of three nodes gone, the log's freshness cannot be confirmed, and the read times out.
    cluster.kill(NodeId(6 - leader - follower));
    let read =
        ClientRequest::read(P, at.offsets.start.., Level::Linearizable).at(Target::Node(NodeId(follower)));
    let late = cluster.run(client.request(read.within(Duration::from_millis(500)))).unwrap_err();
    assert!(matches!(late, Error::Unavailable { .. }), "{late:?}");
    let local =
        cluster.run(replica_at(&client, follower).read_page(at.offsets.start.., Level::Local)).unwrap();
    assert_eq!(local.records[0].payload, "before");
    let stale = Level::Stale(Duration::from_secs(3600));
    let old = cluster.run(replica_at(&client, follower).read_page(at.offsets.start.., stale)).unwrap();
    assert!(old.staleness.is_some_and(|staleness| staleness >= Duration::from_millis(400)), "{old:?}");
}

#[test]
fn a_token_is_reflected_everywhere_and_refused_where_it_does_not_belong() {
    let (mut cluster, client) = start(3);
    let read = |level, id| client.request(ClientRequest::read(P, .., level).at(Target::Node(NodeId(id))));
    for round in 0..40 {
        let at = cluster.run(client.partition_by_id(P).append(format!("{round}"))).unwrap();
        let token = client.partition_by_id(P).read_token(at.position).unwrap();
        assert_eq!(cluster.replica(NodeId(1), P).read_token(at.position), Some(token));
        for id in 1..=3 {
            let read =
                cluster.run(replica_at(&client, id).read_page(at.offsets.start.., Level::Session(token)));
            assert_eq!(read.unwrap().records[0].index, at.index);
        }
        let wrong = [
            ReadToken { cluster: !token.cluster, ..token },
            ReadToken { partition: PartitionId(7), ..token },
            ReadToken { position: Position::new(at.index, Generation(77)), ..token },
        ];
        for token in wrong {
            let refused = cluster.run(read(Level::Session(token), 1 + round % 3)).unwrap_err();
            let of_token = |reason| matches!(reason, InvalidReason::Token);
            assert!(
                matches!(&refused, Error::Refused(RequestError::Invalid { reason, .. }) if of_token(*reason)),
                "{refused:?}"
            );
        }
    }
    // For a token beyond the end of the log, the error says how far the log reaches.
    let at = cluster.run(client.partition_by_id(P).append("last")).unwrap();
    let ahead = Position::new(Index(at.index.0 + 1000), at.generation);
    let token = client.partition_by_id(P).read_token(ahead).unwrap();
    cluster.run(read(client.partition_by_id(P).token(&at).level(), 2)).unwrap();
    let mut request = ClientRequest::read(P, .., Level::Session(token)).at(Target::Node(NodeId(2)));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut request.request else { panic!("a read") };
    wait_policy.time = Duration::from_millis(300);
    let late = cluster.run(client.request(request)).unwrap_err();
    assert!(
        matches!(late, Error::Refused(RequestError::Ahead { asked, high_water }) if asked == ahead.index && high_water >= at.index),
        "{late:?}"
    );
}

/// Collects the records of a tail, up to the one with the payload `last`.
fn follow(
    tail: impl Iterator<Item = Result<TailEvent, impl std::fmt::Debug>>,
    last: &str,
) -> Vec<(u64, String)> {
    let (mut got, mut caught_up) = (Vec::new(), 0);
    for next in tail {
        match next {
            Ok(TailEvent::Record(record)) => {
                let payload = String::from_utf8(record.payload.to_vec()).unwrap();
                let ends = payload == last;
                got.push((record.index.get(), payload));
                if ends {
                    break;
                }
            }
            Ok(_) => caught_up += 1,
            // Nobody leads for a moment.
            Err(error) => println!("{error:?}"),
        }
    }
    assert!(caught_up <= 1, "it is said once");
    got
}

/// This test has real nodes, so that the leader stops cleanly while other threads block on their tails.
#[test]
fn tails_go_on_when_the_leader_changes() {
    let mut nodes = Nodes::start(3);
    let client = nodes.client();
    let leader = nodes.leader();
    let first = client.partition_by_id(P).append("first").wait().unwrap();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let mut tails = Vec::new();
    for target in [Target::Leader, Target::Node(NodeId(others[0])), Target::Node(NodeId(others[1]))] {
        let tail = nodes.client().partition_by_id(P).at(target).tail(Start::First);
        tails.push(std::thread::spawn(move || follow(tail.into_iter(), "last")));
    }
    let own = nodes.partition(others[0]).tail(first.offsets.start);
    tails.push(std::thread::spawn(move || follow(own.into_iter(), "last")));
    let now = nodes.partition(others[1]).tail(Start::End).into_iter();
    let now = std::thread::spawn(move || follow(now, "last"));

    let mut acknowledged = vec![(first.index.get(), "first".to_owned())];
    for round in 0..300 {
        if round == 100 {
            nodes.stop(leader);
        }
        let payload = format!("{round}");
        if let Ok(at) = client.partition_by_id(P).append(payload.clone()).wait() {
            acknowledged.push((at.index.get(), payload));
        }
    }
    let last = client.partition_by_id(P).append("last").wait().unwrap();
    acknowledged.push((last.index.get(), "last".into()));
    let log = tails.pop().unwrap().join().unwrap();
    assert!(log.is_sorted_by(|one, next| one.0 < next.0), "in order, and none twice");
    let there: BTreeSet<_> = log.iter().collect();
    assert!(acknowledged.iter().all(|record| there.contains(record)), "{acknowledged:?}\n{log:?}");
    for tail in tails {
        assert_eq!(tail.join().unwrap(), log, "every tail sees the same log");
    }
    let later = now.join().unwrap();
    assert!(log.ends_with(&later) && !later.is_empty(), "{later:?}");
    nodes.close();
}

/// The read that waits for the next record is answered, although the replica is gone when its turn comes. So the tail
/// goes on at another node.
#[test]
fn a_tail_leaves_a_node_that_has_no_replica_any_more() {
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
        level: Level::Local,
        wait_policy: WaitPolicy { time: Duration::from_secs(20), until: Until::FirstRecord },
    });
    let next = ClientRequest::new(next).at(Target::Node(NodeId(leader))).within(Duration::from_secs(20));
    let waits = client.request(next);
    let others: Vec<NodeId> = (1..=3).filter(|id| *id != leader).map(NodeId).collect();
    // The followers need a moment to catch up.
    cluster.run_for(SECOND);
    cluster.run(client.request(ClientRequest::change_members(P, Index(0), others, []).forced())).unwrap();
    // The outcome of an append that meets the end of the leadership is unknown.
    while cluster.run(client.partition_by_id(P).append("last")).is_err() {}
    let read = follow(std::iter::from_fn(|| cluster.run(tail.next())), "last");
    assert!(matches!(&read[..], [(index, _)] if *index > first.index.get()), "{read:?}");
    let answer = cluster.run(waits);
    assert!(matches!(answer, Ok(_) | Err(Error::Refused(_))), "the node did not answer: {answer:?}");
}

#[test]
fn a_thousand_tails_wait_for_one_record() {
    let (mut cluster, _) = start(1);
    let partition = cluster.replica(NodeId(1), P);
    let at = cluster.run(partition.append("before")).unwrap();
    let mut tails: Vec<_> = (0..1000).map(|_| partition.tail(at.offsets.end)).collect();
    for tail in &mut tails {
        assert_eq!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { end: at.offsets.end })));
        // The tail asks for its next record, and waits.
        assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    cluster.run_for(SECOND);
    assert_eq!(parked_reads(&mut cluster), 1000);
    let next = cluster.run(partition.append("after")).unwrap();
    let mut places = BTreeSet::new();
    for tail in &mut tails {
        let Some(Ok(TailEvent::Record(record))) = cluster.run(tail.next()) else { panic!("it comes") };
        assert_eq!((record.index, &record.payload[..]), (next.index, &b"after"[..]));
        places.insert(record.payload.as_ptr());
    }
    assert_eq!(places.len(), 1, "they share its bytes");
}

#[test]
fn a_tail_begins_at_a_time() {
    let (mut cluster, _) = start(1);
    let partition = cluster.replica(NodeId(1), P);
    let times: Vec<_> = (0..200)
        .map(|round| {
            let at = cluster.run(partition.append(format!("{round}"))).unwrap();
            let read =
                cluster.run(partition.read_page(at.offsets.start..at.offsets.end, Level::Local)).unwrap();
            (read.records[0].timestamp, at.index)
        })
        .collect();
    for (time, _) in times.iter().step_by(7) {
        let expected = times.iter().find(|(at, _)| at >= time).unwrap().1;
        let first = cluster.run(partition.tail(Start::Time(*time)).next()).unwrap().unwrap();
        assert!(matches!(first, TailEvent::Record(record) if record.index == expected), "{time}");
    }
}

/// Regression: the read spent all its time at the first node, and then said that an acknowledged record was not
/// committed.
#[test]
fn a_read_by_token_leaves_a_node_that_is_cut_off() {
    let (mut cluster, client) = start(3);
    cluster.kill(NodeId(1));
    cluster.isolate(NodeId(1));
    // The client does not write, because it would learn the leader, and no longer ask node 1 first.
    let leader = cluster.leader(P);
    let writer = cluster.replica(leader, P);
    let at = cluster.run(writer.append("without node 1")).unwrap();
    cluster.start(NodeId(1));
    cluster.run_for(SECOND);
    let level = Level::Session(writer.read_token(at.position).unwrap());
    let read = client.partition_by_id(P).read_page(at.offsets.start.., level);
    cluster.run_for(SECOND / 10);
    assert_eq!(parked_reads(&mut cluster), 1, "node 1 waits for the record");
    assert_eq!(cluster.run(read).unwrap().records[0].payload, "without node 1");
}

#[test]
fn a_dropped_tail_gives_up_its_place_at_the_node() {
    let (mut cluster, client) = start(1);
    for log in [cluster.parts(NodeId(1)).1.partition_by_id(P), replica_at(&client, 1)] {
        let mut tail = log.tail(Start::End);
        assert!(matches!(cluster.run(tail.next()), Some(Ok(TailEvent::CaughtUp { .. }))));
        assert!(tail.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
        cluster.run_for(SECOND);
        assert_eq!(parked_reads(&mut cluster), 1);
        drop(tail);
        cluster.run_for(5 * SECOND);
        assert_eq!(parked_reads(&mut cluster), 0, "the read has not waited for its 20 s");
    }
}
