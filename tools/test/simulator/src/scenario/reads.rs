//! Reads at every consistency level on every node, and tails, while leaders fail.

use super::*;
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::client::reads::{Start, TailEvent};
use tidelog_net::reads::Target;
use tidelog_types::ReplicatedMs;

/// One follower is still missing the record when it receives the reads.
#[test]
fn every_node_serves_every_consistency_level() {
    scenario(|s| {
        let client = s.client();
        for lagging in s.others(s.leader(P0)) {
            s.isolate(lagging);
            let appended = s.wait(client.append(P0)).unwrap();
            let offset = appended.offsets.start;
            let token = client.partition(P0).read_token(appended.position).unwrap();
            let levels = [
                ConsistencyLevel::Linearizable,
                ConsistencyLevel::Lease,
                ConsistencyLevel::Session(token),
                ConsistencyLevel::Stale(ms(0)),
            ];
            let mut reads = Vec::new();
            for node in s.nodes().into_iter().map(|node| Target::Node(NodeId(node))) {
                reads.extend(
                    levels.map(|level| (node.clone(), level, client.read(P0, offset, level, node.clone()))),
                );
            }
            s.run_for(ms(100));
            s.heal();
            for (node, level, read) in reads {
                let read = s.wait(read).unwrap_or_else(|error| panic!("{node:?}, {level:?}: {error}"));
                let offsets: Vec<_> = read.records.iter().map(|record| record.offset).collect();
                assert_eq!(offsets, [offset], "{node:?}, {level:?}");
            }
        }
        for node in s.nodes().into_iter().map(|node| Target::Node(NodeId(node))) {
            let stale_page = s
                .wait(client.read(P0, Offset::ZERO, ConsistencyLevel::Stale(secs(3600)), node.clone()))
                .unwrap();
            assert!(stale_page.staleness.is_some(), "{node:?} reports the staleness of its response");
        }
    });
}

/// Regression test: a leader that stepped down in the same tick in which a read timed out rejected the read as *not
/// leader*.
#[test]
fn expired_read_times_out_even_if_leader_steps_down() {
    scenario(|s| {
        let client = s.client();
        let leader = s.leader(P0);
        s.wait(client.append(P0)).unwrap();
        s.isolate(leader);
        let read =
            || ClientRequest::read(P0, .., ConsistencyLevel::Linearizable).at(Target::Node(NodeId(leader)));
        let reads =
            Vec::from_iter((40..200).map(|n| client.request(read().with_bytes_max(64).within(ms(10 * n)))));
        // The reads time out 10 ms apart. The pauses delay every tick of the leader by more than that, so some read has
        // expired before each tick, including the tick in which the leader steps down.
        for _ in 0..60 {
            s.pause(leader);
            s.run_for(ms(36));
            s.resume(leader);
            s.run_for(ms(1));
        }
        assert_ne!(s.current_leader(P0), Some(leader));
        for read in reads {
            let error = s.wait(read).unwrap_err();
            assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        }
    });
}

/// Regression test: a search by timestamp that found only older entries continued at the former end of the log, and
/// returned the records that had been committed since.
#[test]
fn read_by_time_skips_older_records_committed_during_search() {
    scenario(|s| {
        let writer = s.client().repeat(ms(1), async |client| client.append(P0).await);
        let node = s.others(s.leader(P0))[0];
        let far_future = Start::Time(ReplicatedMs(1 << 50));
        let read = move || {
            ClientRequest::read_from(P0, far_future, None, ConsistencyLevel::Local)
                .at(Target::Node(NodeId(node)))
        };
        let readers = [(); 8].map(|()| {
            s.client().repeat(ms(0), async move |client| {
                let reply = client.request(read()).await?;
                let Reply::Records(page) = reply else { panic!("{reply:?}") };
                assert_eq!((page.offsets.start, page.offsets.end), (page.bounds.end, page.bounds.end));
                Ok::<(), Error>(())
            })
        });
        // After a restart, the cache is empty and the high-water mark is rising.
        for _ in 0..10 {
            s.kill(node);
            s.wait_for_progress(&writer, 20);
            s.start(node);
            readers.iter().for_each(|reader| s.wait_for_progress(reader, 20));
        }
    });
}

#[test]
fn tail_continues_when_leader_is_killed() {
    scenario(|s| {
        let writer = s.client();
        let leader = s.leader(P0);
        let append = || Some(s.wait(writer.append(P0)).unwrap().index);
        // `None` stands for the tail's `CaughtUp` event.
        let mut expected_indexes = vec![append(), append(), None];
        let tail = s.client_of(&[leader]).tail(P0, Start::First, Target::Leader);
        s.wait_for_progress(&tail, 3);

        s.kill(leader);
        s.leader(P0);
        expected_indexes.extend([append(), append()]);
        s.start(leader);
        expected_indexes.push(append());
        s.wait_until(secs(5), "the tail has every record", || tail.successes() >= expected_indexes.len());
        let index = |event| if let TailEvent::Record(record) = event { Some(record.index) } else { None };
        let seen_indexes: Vec<_> = tail.take().into_iter().map(|event| index(event.unwrap())).collect();
        assert_eq!(seen_indexes, expected_indexes);
    });
}

/// Two clients append, and one client reads from each node, with and without leader leases. The checkers validate each
/// response, and the linearizability checker validates the history at the end.
#[test]
fn reads_are_linearizable_while_leaders_pause_and_die() {
    let configure = |profile: &mut Profile| profile.lease_drift_ppm = Some(1000);
    scenario_with(configure, |s| {
        let client = || s.client_with(s.options(&s.nodes()).timeout(secs(2)));
        let writers = [(); 2].map(|()| client().repeat(ms(10), async |client| client.append(P0).await));
        let readers = [1, 2, 3].map(|node| {
            let mut levels = [ConsistencyLevel::Linearizable, ConsistencyLevel::Lease];
            let mut from = Offset::ZERO;
            client().repeat(ms(10), async move |client| {
                levels.reverse();
                let read = client.read(P0, from, levels[0], Target::Node(NodeId(node))).await;
                read.map(|read| from = read.bounds.end)
            })
        });
        let reads = || readers.iter().map(Load::successes).sum::<usize>();
        s.pause_and_kill_leaders(P0, || {
            writers.iter().for_each(|writer| s.wait_for_progress(writer, 5));
            let target_read_count = reads() + 20;
            s.wait_until(WAIT_TIMEOUT, "reads succeed", || reads() >= target_read_count);
        });
        readers.iter().for_each(|reader| s.wait_for_progress(reader, 5));
    });
}

/// Regression test: the reads of tails used up a connection's request limit, even after the tails were dropped.
#[test]
fn tails_never_block_appends_and_are_cancelled_on_drop() {
    scenario_with(with_partitions(2), |s| {
        const OTHER_PARTITION: PartitionId = PartitionId(1);
        let leader = s.leader(P0);
        s.make_leader(leader, OTHER_PARTITION);
        let client = s.client_with(s.options(&[leader]).in_flight_max(4200));
        let log_end = Start::from(s.wait(client.append(P0)).unwrap().offsets.end);
        // The number of reads that wait on the leader for new records.
        let parked_reads = || {
            let bounds = s.status(leader).queues;
            bounds
                .into_iter()
                .find(|bound| bound.name == "parked_reads")
                .expect("the status lists this bound")
                .used
        };
        // Open 4,200 tails in all, more than the 4,096 requests that a node allows a connection to have in flight.
        let live_tail = client.tail(P0, log_end, Target::Leader);
        let mut tails = Vec::from_iter((0..4199).map(|_| client.partition(P0).tail(log_end)));
        for _ in 0..20 {
            for tail in &mut tails {
                while tail.poll_next(&mut Context::from_waker(Waker::noop())).is_ready() {}
            }
            s.run_for(ms(50));
        }
        assert_eq!(
            parked_reads(),
            4095,
            "the last request slot of the connection stays free for cancellations"
        );
        s.wait_within(ms(100), client.append(OTHER_PARTITION)).unwrap();

        drop(tails);
        s.run_for(secs(2));
        assert_eq!(parked_reads(), 1);
        live_tail.take();
        let index = s.wait(client.append(P0)).unwrap().index;
        s.run_for(ms(100));
        assert!(matches!(&live_tail.take()[..], [Ok(TailEvent::Record(record))] if record.index == index));
    });
}
