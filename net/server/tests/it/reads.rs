//! Reads at every level on every replica, over real connections.

use crate::nodes::{Nodes, P, replica_at};
use crate::waiting::wait_for;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog::Level as Own;
use tidelog_client::Error;
use tidelog_client::reads::{TailEvent, Target};
use tidelog_client::wire::ClientRequest;
use tidelog_protocol::{
    InvalidReason, Level, Read, ReadToken, Request, RequestError, Start, Until, WaitPolicy,
};
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position};

/// Each strict level gets a record of its own, because one read would bring the replica up to date for the next.
#[test]
fn a_bound_on_the_staleness_is_kept() {
    let nodes = Nodes::start(3);
    let client = nodes.client();
    let log = client.partition_by_id(P);
    // With a staleness bound of zero, the node has to ask the leader, as for a linearizable read.
    for (round, level) in
        [Level::Linearizable, Level::Stale(Duration::ZERO)].repeat(40).into_iter().enumerate()
    {
        let payload = format!("record {round}");
        let at = log.append(payload.clone()).wait().unwrap();
        for id in 1..=3 {
            let replica = replica_at(&client, id);
            let read = replica.read_page(at.offsets.start.., level).wait().unwrap();
            assert!(read.records[0].index == at.index && read.records[0].payload == payload, "node {id}");
            if level == Level::Linearizable {
                let applied = nodes.partition(id).read_barrier(Own::Linearizable).wait().unwrap();
                assert!(applied >= at.offsets.end, "node {id}: {applied}");
            } else {
                let most = Duration::from_secs(5);
                let read = replica.read_page(.., Level::Stale(most)).wait().unwrap();
                assert!(read.staleness.is_some_and(|staleness| staleness <= most), "{:?}", read.staleness);
            }
        }
    }
    // A read that targets the leader still finds it.
    assert_eq!(log.read_page(.., Level::Linearizable).wait().unwrap().records[0].payload, "record 0");
    nodes.close();
}

#[test]
fn a_follower_asks_the_next_leader_when_one_is_gone() {
    let mut nodes = Nodes::start(3);
    let client = nodes.client();
    let at = client.partition_by_id(P).append("before").wait().unwrap();
    let leader = nodes.leader();
    let follower = leader % 3 + 1;
    nodes.stop(leader);
    // This read arrives while there is no leader, or while it changes.
    let read = nodes.partition(follower).read_page(at.offsets.start.., Own::Linearizable).wait().unwrap();
    assert_eq!(read.records[0].payload, "before");
    // With two of three nodes gone, the log's freshness cannot be confirmed, and the read times out.
    nodes.stop(6 - leader - follower);
    let read =
        ClientRequest::read(P, at.offsets.start.., Level::Linearizable).at(Target::Node(NodeId(follower)));
    let late = client.request(read.within(Duration::from_millis(500))).wait().unwrap_err();
    assert!(matches!(late, Error::Unavailable { .. }), "{late:?}");
    let local = replica_at(&client, follower).read_page(at.offsets.start.., Level::Local).wait().unwrap();
    assert_eq!(local.records[0].payload, "before");
    let stale = Level::Stale(Duration::from_secs(3600));
    let old = replica_at(&client, follower).read_page(at.offsets.start.., stale).wait().unwrap();
    assert!(old.staleness.is_some_and(|staleness| staleness >= Duration::from_millis(400)), "{old:?}");
    nodes.close();
}

#[test]
fn a_token_is_reflected_everywhere_and_refused_where_it_does_not_belong() {
    let nodes = Nodes::start(3);
    let client = nodes.client();
    let read = |level, id| client.request(ClientRequest::read(P, .., level).at(Target::Node(NodeId(id))));
    for round in 0..40 {
        let at = client.partition_by_id(P).append(format!("{round}")).wait().unwrap();
        let token = client.partition_by_id(P).read_token(at.position).unwrap();
        assert_eq!(nodes.partition(1).read_token(at.position), Some(token));
        for id in 1..=3 {
            let read = replica_at(&client, id).read_page(at.offsets.start.., Level::Session(token)).wait();
            assert_eq!(read.unwrap().records[0].index, at.index);
        }
        let wrong = [
            ReadToken { cluster: !token.cluster, ..token },
            ReadToken { partition: PartitionId(7), ..token },
            ReadToken { position: Position::new(at.index, Generation(77)), ..token },
        ];
        for token in wrong {
            let refused = read(Level::Session(token), 1 + round % 3).wait().unwrap_err();
            let of_token = |reason| matches!(reason, InvalidReason::Token);
            assert!(
                matches!(&refused, Error::Refused(RequestError::Invalid { reason, .. }) if of_token(*reason)),
                "{refused:?}"
            );
        }
    }
    // For a token beyond the end of the log, the error says how far the log reaches.
    let at = client.partition_by_id(P).append("last").wait().unwrap();
    let ahead = Position::new(Index(at.index.0 + 1000), at.generation);
    let token = client.partition_by_id(P).read_token(ahead).unwrap();
    read(client.partition_by_id(P).token(&at).level(), 2).wait().unwrap();
    let mut request = ClientRequest::read(P, .., Level::Session(token)).at(Target::Node(NodeId(2)));
    let Request::Read(Read::Records { wait_policy, .. }) = &mut request.request else { panic!("a read") };
    wait_policy.time = Duration::from_millis(300);
    let late = client.request(request).wait().unwrap_err();
    assert!(
        matches!(late, Error::Refused(RequestError::Ahead { asked, high_water }) if asked == ahead.index && high_water >= at.index),
        "{late:?}"
    );
    nodes.close();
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
    let nodes = Nodes::start(3);
    let client = nodes.client();
    let leader = nodes.leader();
    let first = client.partition_by_id(P).append("first").wait().unwrap();
    let mut tail = client.partition_by_id(P).tail(first.offsets.start).into_iter();
    assert!(matches!(tail.next(), Some(Ok(TailEvent::Record(_)))));
    assert!(matches!(tail.next(), Some(Ok(TailEvent::CaughtUp { .. }))));
    let reader = std::thread::spawn(move || follow(tail, "last"));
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
    wait_for("both followers to be close", || {
        match client.request(ClientRequest::change_members(P, Index(0), others.clone(), []).forced()).wait() {
            Err(Error::Refused(RequestError::MembersUnchanged { again: true, .. })) => None,
            changed => Some(changed.unwrap()),
        }
    });
    // The outcome of an append that meets the end of the leadership is unknown.
    while client.partition_by_id(P).append("last").wait().is_err() {}
    let read = reader.join().unwrap();
    assert!(matches!(&read[..], [(index, _)] if *index > first.index.get()), "{read:?}");
    let answer = waits.wait();
    assert!(matches!(answer, Ok(_) | Err(Error::Refused(_))), "the node did not answer: {answer:?}");
    nodes.close();
}

#[test]
fn a_thousand_tails_wait_for_one_record() {
    let nodes = Nodes::start(1);
    let partition = nodes.partition(1);
    let at = partition.append("before").wait().unwrap();
    let mut tails: Vec<_> = (0..1000).map(|_| partition.tail(at.offsets.end).into_iter()).collect();
    for tail in &mut tails {
        assert!(matches!(tail.next(), Some(Ok(TailEvent::CaughtUp { end })) if end == at.offsets.end));
    }
    // Each tail asks for its next record, and waits.
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    let mut tails: Vec<_> = (0..1000).map(|_| partition.tail(at.offsets.end)).collect();
    wait_for("all of them to wait", || {
        for tail in &mut tails {
            while tail.poll_next(&mut cx).is_ready() {}
        }
        let bounds = nodes.engine(1).status().wait().ok()?.bounds;
        bounds.into_iter().find(|bound| bound.name == "parked_reads" && bound.used == 1000)
    });
    let next = partition.append("after").wait().unwrap();
    let mut places = BTreeSet::new();
    for tail in tails {
        let Some(Ok(TailEvent::Record(record))) =
            tail.into_iter().find(|next| matches!(next, Ok(TailEvent::Record(_))))
        else {
            panic!("it comes")
        };
        assert_eq!((record.index, &record.payload[..]), (next.index, &b"after"[..]));
        places.insert(record.payload.as_ptr());
    }
    assert_eq!(places.len(), 1, "they share its bytes");
    nodes.close();
}

#[test]
fn a_tail_begins_at_a_time() {
    let nodes = Nodes::start(1);
    let partition = nodes.partition(1);
    let times: Vec<_> = (0..200)
        .map(|round| {
            let at = partition.append(format!("{round}")).wait().unwrap();
            let read = partition.read_page(at.offsets.start..at.offsets.end, Own::Local).wait().unwrap();
            (read.records[0].timestamp, at.index)
        })
        .collect();
    for (time, _) in times.iter().step_by(7) {
        let expected = times.iter().find(|(at, _)| at >= time).unwrap().1;
        let first = partition.tail(Start::Time(*time)).into_iter().next().unwrap().unwrap();
        assert!(matches!(first, TailEvent::Record(record) if record.index == expected), "{time}");
    }
    nodes.close();
}

/// Regression: the read spent all its time at the first node, and then said that an acknowledged record was not
/// committed.
#[test]
fn a_read_by_token_leaves_a_node_that_is_cut_off() {
    let mut nodes = Nodes::start(3);
    nodes.stop(1);
    let writer = nodes.client();
    let at = writer.partition_by_id(P).append("without node 1").wait().unwrap();
    let level = writer.partition_by_id(P).token(&at).level();
    let read = nodes.open_cut_off(1).partition_by_id(P).read_page(at.offsets.start.., level).wait().unwrap();
    assert_eq!(read.records[0].payload, "without node 1");
    nodes.close();
}
