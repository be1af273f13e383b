//! Reads at every level on every node, and tails, while leaders fail.

use super::*;
use tidelog_net::client::Level;
use tidelog_net::client::reads::{Start, TailEvent};
use tidelog_net::reads::Target;
use tidelog_types::ReplicatedMs;

/// One follower lacks the record when it is asked.
#[test]
fn every_node_serves_every_level() {
    scenario(|s| {
        let client = s.client();
        for behind in s.others(s.leader(P0)) {
            s.isolate(behind);
            let done = s.wait(client.append(P0)).unwrap();
            let (at, token) = (done.offsets.start, client.partition(P0).read_token(done.position).unwrap());
            let levels = [Level::Linearizable, Level::Lease, Level::Session(token), Level::Stale(ms(0))];
            let mut reads = Vec::new();
            for node in s.nodes().into_iter().map(|node| Target::Node(NodeId(node))) {
                reads.extend(
                    levels.map(|level| (node.clone(), level, client.read(P0, at, level, node.clone()))),
                );
            }
            s.pass(ms(100));
            s.heal();
            for (node, level, read) in reads {
                let read = s.wait(read).unwrap_or_else(|error| panic!("{node:?}, {level:?}: {error}"));
                let offsets: Vec<_> = read.records.iter().map(|record| record.offset).collect();
                assert_eq!(offsets, [at], "{node:?}, {level:?}");
            }
        }
        for node in s.nodes().into_iter().map(|node| Target::Node(NodeId(node))) {
            let old = s.wait(client.read(P0, Offset::ZERO, Level::Stale(secs(3600)), node.clone())).unwrap();
            assert!(old.staleness.is_some(), "{node:?} says how old its answer is");
        }
    });
}

/// Regression: a leader that stepped down in the tick in which a read's time was up refused the read as *not leader*.
#[test]
fn a_read_whose_time_is_up_is_late_also_if_its_leader_steps_down() {
    scenario(|s| {
        let (client, leader) = (s.client(), s.leader(P0));
        s.wait(client.append(P0)).unwrap();
        s.isolate(leader);
        let read = || ClientRequest::read(P0, .., Level::Linearizable).at(Target::Node(NodeId(leader)));
        let reads = Vec::from_iter((40..200).map(|n| client.request(read().at_most(64).within(ms(10 * n)))));
        // Every tick is late, so some read has expired before each.
        for _ in 0..60 {
            s.pause(leader);
            s.pass(ms(36));
            s.resume(leader);
            s.pass(ms(1));
        }
        assert_ne!(s.leading(P0), Some(leader));
        for read in reads {
            let error = s.wait(read).unwrap_err();
            assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        }
    });
}

/// Regression: a search that found only older entries went on at the former end, and returned what had come since.
#[test]
fn a_read_by_time_returns_no_older_record_that_is_committed_during_its_search() {
    scenario(|s| {
        let writer = s.client().repeat(ms(1), async |client| client.append(P0).await);
        let (node, later) = (s.others(s.leader(P0))[0], Start::Time(ReplicatedMs(1 << 50)));
        let read =
            move || ClientRequest::read_from(P0, later, None, Level::Local).at(Target::Node(NodeId(node)));
        let readers = [(); 8].map(|()| {
            s.client().repeat(ms(0), async move |client| {
                let reply = client.request(read()).await?;
                let Reply::Records(page) = reply else { panic!("{reply:?}") };
                assert_eq!((page.offsets.start, page.offsets.end), (page.bounds.end, page.bounds.end));
                Ok::<(), Error>(())
            })
        });
        // After a start, the cache is empty and the high-water mark rises.
        for _ in 0..10 {
            s.kill(node);
            s.progress(&writer, 20);
            s.start(node);
            readers.iter().for_each(|reader| s.progress(reader, 20));
        }
    });
}

#[test]
fn a_tail_goes_on_when_its_leader_is_killed() {
    scenario(|s| {
        let (writer, leader) = (s.client(), s.leader(P0));
        let append = || Some(s.wait(writer.append(P0)).unwrap().index);
        // `None` stands for the tail's notice that it has caught up.
        let mut expected = vec![append(), append(), None];
        let tail = s.client_of(&[leader]).tail(P0, Start::First, Target::Leader);
        s.progress(&tail, 3);

        s.kill(leader);
        s.leader(P0);
        expected.extend([append(), append()]);
        s.start(leader);
        expected.push(append());
        s.until(secs(5), "the tail has every record", || tail.successes() >= expected.len());
        let index = |said| if let TailEvent::Record(record) = said { Some(record.index) } else { None };
        let seen: Vec<_> = tail.take().into_iter().map(|said| index(said.unwrap())).collect();
        assert_eq!(seen, expected);
    });
}

/// Two programs append, and one reads from each node, with and without leases. The checkers judge each answer, and the
/// checker of linearizability judges the history at the end.
#[test]
fn reads_of_all_nodes_are_linearizable_while_leaders_stop_and_die() {
    let shape = |profile: &mut Profile| profile.leases = Some(1000);
    scenario_with(shape, |s| {
        let client = || s.client_with(s.options(&s.nodes()).timeout(secs(2)));
        let writers = [(); 2].map(|()| client().repeat(ms(10), async |client| client.append(P0).await));
        let readers = [1, 2, 3].map(|node| {
            let (mut levels, mut from) = ([Level::Linearizable, Level::Lease], Offset::ZERO);
            client().repeat(ms(10), async move |client| {
                levels.reverse();
                let read = client.read(P0, from, levels[0], Target::Node(NodeId(node))).await;
                read.map(|read| from = read.bounds.end)
            })
        });
        let reads = || readers.iter().map(Load::successes).sum::<usize>();
        s.pause_and_kill_leaders(P0, || {
            writers.iter().for_each(|writer| s.progress(writer, 5));
            let goal = reads() + 20;
            s.until(PATIENCE, "reads are answered", || reads() >= goal);
        });
        readers.iter().for_each(|reader| s.progress(reader, 5));
    });
}

/// Regression: the reads of tails used up a connection's request limit, even after the tails were dropped.
#[test]
fn tails_hold_up_no_append_and_dropped_ones_are_cancelled() {
    scenario_with(of_partitions(2), |s| {
        const OTHER: PartitionId = PartitionId(1);
        let leader = s.leader(P0);
        s.make_leader(leader, OTHER);
        let client = s.client_with(s.options(&[leader]).in_flight_max(4200));
        let next = Start::from(s.wait(client.append(P0)).unwrap().offsets.end);
        let parked = || {
            let bounds = s.status(leader).bounds;
            bounds.into_iter().find(|bound| bound.name == "parked_reads").expect("it is a bound").used
        };
        let kept = client.tail(P0, next, Target::Leader);
        let mut tails = Vec::from_iter((0..4199).map(|_| client.partition(P0).tail(next)));
        for _ in 0..20 {
            for tail in &mut tails {
                while tail.poll_next(&mut Context::from_waker(Waker::noop())).is_ready() {}
            }
            s.pass(ms(50));
        }
        assert_eq!(parked(), 4095, "the last place of the connection stays free for cancellations");
        s.wait_within(ms(100), client.append(OTHER)).unwrap();

        drop(tails);
        s.pass(secs(2));
        assert_eq!(parked(), 1);
        kept.take();
        let at = s.wait(client.append(P0)).unwrap().index;
        s.pass(ms(100));
        assert!(matches!(&kept.take()[..], [Ok(TailEvent::Record(record))] if record.index == at));
    });
}
