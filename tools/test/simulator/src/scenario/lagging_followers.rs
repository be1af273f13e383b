//! Followers that need entries which their leader has already removed. The leader sends such a follower a snapshot
//! point.

use super::*;
use crate::wal_reader::{self, Item, kind};
use tidelog::internal::request::{Read, Request, Until, WaitPolicy};
use tidelog_net::client::ConsistencyLevel;
use tidelog_net::client::reads::Start;
use tidelog_net::client::writes::AppendOptions;

/// Builds a request to read at most one byte from a given node.
fn probe_read(
    node: u64,
    from: Start,
    consistency: ConsistencyLevel,
    wait_policy: WaitPolicy,
) -> ClientRequest {
    let read = Read::Records {
        partition: P0,
        from,
        to: None,
        bytes_max: 1,
        is_strict: false,
        consistency,
        wait_policy,
    };
    ClientRequest::new(Request::Read(read)).at(tidelog_net::reads::Target::Node(NodeId(node)))
}

/// The watermarks refer to the old log until the snapshot point is durable. A checker used to look for their entries in
/// the new log.
#[test]
fn follower_receives_commit_and_snapshot_point_in_one_tick() {
    let configure = |profile: &mut Profile| {
        profile.limit_follower_lag();
        profile.set_retention_bytes(8 << 10);
        profile.in_flight_bytes = 1 << 10;
        (profile.heartbeat, profile.election_timeout) = (secs(1), secs(20));
    };
    scenario_with(configure, |s| {
        let leader = s.leader(P0);
        let client = s.client_of(&[leader]);
        let follower = s.others(leader)[0];
        let watermarks = |node| s.replica(node, P0).expect("the node is running").watermarks();
        let both_arrive_in_one_tick = |_| {
            s.wait_for_convergence();
            let high_water_before = watermarks(follower).high_water;

            // The follower's acknowledgement is delayed, so that older heartbeats fill its first receive. The heartbeat
            // that commits the entry then waits in the socket, together with the snapshot point.
            let first_append = client.append(P0);
            s.wait_until(secs(1), "the follower receives the entry", || {
                watermarks(follower).last > high_water_before
            });
            s.world.partition_one_way(follower, leader);
            s.wait(first_append).unwrap();
            s.run_for(ms(200));
            s.pause(follower);
            s.run_for(secs(2));
            s.heal();
            s.run_for(secs(3));
            while watermarks(leader).low_water < Index(high_water_before.0 + 100) {
                s.wait(client.append_with(P0, AppendOptions::new(), &"x".repeat(500))).unwrap();
            }
            s.run_for(secs(2));
            s.resume(follower);

            s.wait_until(secs(1), "the follower's high-water mark rises", || {
                watermarks(follower).high_water > high_water_before
            });
            let high_water = watermarks(follower).high_water;
            s.replica(follower, P0).expect("the node is running").log().generation_at(high_water).is_none()
        };
        // The simulated network may split the buffered bytes across several receives, so try several times.
        assert!((0..30).any(both_arrive_in_one_tick), "the snapshot point always arrived in a later tick");
        s.wait_for_convergence();
    });
}

/// Regression test: the log was retained for the follower only up to `retention.follower_bytes`. More than that was
/// appended while the follower fetched a snapshot, so it needed another snapshot, and so on forever.
#[test]
fn follower_catches_up_when_snapshot_transfer_outlasts_retention() {
    let configure = |profile: &mut Profile| {
        profile.state_machines = true;
        profile.limit_follower_lag();
    };
    scenario_with(configure, |s| {
        let leader = s.leader(P0);
        let follower = s.others(leader)[0];
        let watermarks = |node| s.replica(node, P0).map(|replica| replica.watermarks());
        let follower_last_index = watermarks(follower).expect("the node is running").last;
        s.kill(follower);
        let text = "x".repeat(4 << 10);
        let append = async move |client: &Client| client.append_with(P0, AppendOptions::new(), &text).await;
        let _load = s.client().repeat(ms(10), append);
        let has_removed = |node| {
            watermarks(node).is_some_and(|watermarks| watermarks.low_water > follower_last_index.next())
        };
        s.wait_until(WAIT_TIMEOUT, "the other nodes remove entries that the follower is missing", || {
            s.others(follower).into_iter().all(has_removed)
        });

        s.start(follower);
        s.world.slow_disk(follower, 300);
        s.wait_until(secs(20), "the follower catches up", || {
            let leader = s.replica(leader, P0).expect("the node is running");
            let nearly_caught_up =
                Index(leader.watermarks().last.0.saturating_sub(30)).max(follower_last_index.next());
            leader.followers().any(|peer| peer.node.0 == follower && peer.matched >= nearly_caught_up)
        });
    });
}

/// Regression test (seed 773079969): a snapshot point has no offset, so the read barrier returned an offset from the
/// log before the snapshot point. A read barrier is a read that waits until the replica has applied a given entry.
#[test]
fn read_barrier_satisfied_by_snapshot_point_returns_later_offset() {
    scenario_with(Profile::limit_follower_lag, |s| {
        let leader = s.leader(P0);
        let client = s.client();
        let follower = s.others(leader)[0];
        s.isolate(follower);
        let appended = s.wait(client.append(P0)).unwrap();
        let low_water = || s.replica(leader, P0).expect("the node is running").watermarks().low_water;
        while low_water() <= appended.position.index.next() {
            s.wait(client.append_with(P0, AppendOptions::new(), &"x".repeat(2000))).unwrap();
        }
        let consistency = client.partition(P0).token(&appended).consistency();
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let barrier = client.request(probe_read(follower, Start::First, consistency, wait_policy));
        s.run_for(ms(100));
        s.heal();
        let Reply::Records(response) = s.wait(barrier).unwrap() else { panic!("a read gets records") };
        assert!(response.offsets.start >= appended.offsets.end, "{response:?}");
    });
}

/// Regression test: the replica knew only the position of its snapshot point, and reported the end of the log before
/// that point as its own end.
#[test]
fn replica_with_corrupt_snapshot_point_reports_no_stale_end() {
    scenario_with(Profile::limit_follower_lag, |s| {
        let leader = s.leader(P0);
        let client = s.client_of(&[leader]);
        let follower = s.others(leader)[0];
        let watermarks = |node| s.replica(node, P0).map(|replica| replica.watermarks());
        s.isolate(follower);
        let first_index = s.wait(client.append(P0)).unwrap().position.index;
        while watermarks(leader).expect("the node is running").low_water <= first_index.next() {
            s.wait(client.append_with(P0, AppendOptions::new(), &"x".repeat(2000))).unwrap();
        }
        // The connection may still buffer all the entries that the leader has removed.
        s.world.break_connections(leader, follower);
        s.heal();
        let snapshot_mark_pending =
            || s.replica(follower, P0).expect("the node is running").status().snapshot_mark_pending;
        s.wait_until(WAIT_TIMEOUT, "the follower receives a snapshot point", snapshot_mark_pending);
        s.isolate(follower);
        s.run_for(secs(1));
        s.stop(follower);

        let files = wal_reader::files_of(&s.world, follower, 0).into_iter();
        let mut items = files
            .flat_map(|(path, _)| wal_reader::items(&s.world.durable_contents(follower, &path).unwrap()));
        let batch_lsn = items.find_map(|item| match item {
            Item::Batch(batch) if batch.records.iter().any(|record| record.kind == kind::SNAPSHOT_POINT) => {
                Some(batch.lsn)
            }
            _ => None,
        });
        super::recovery::corrupt_first_record(
            s,
            follower,
            batch_lsn.expect("the snapshot point is written"),
            kind::SNAPSHOT_POINT,
        );
        s.start(follower);
        s.isolate(follower);
        s.wait_until(WAIT_TIMEOUT, "the follower opens its WAL", || watermarks(follower).is_some());
        assert!(watermarks(follower).expect("the node is running").high_water > first_index);

        let read_end = || {
            s.wait(client.request(probe_read(
                follower,
                Start::End,
                ConsistencyLevel::Local,
                WaitPolicy::default(),
            )))
        };
        let rejection = read_end().unwrap_err().to_string();
        assert!(rejection.contains("is corrupt on this node"), "{rejection}");
        s.heal();
        let last_append = s.wait(client.append(P0)).unwrap();
        s.wait_for_convergence();
        assert!(
            matches!(read_end(), Ok(Reply::Records(response)) if response.bounds.end == last_append.offsets.end)
        );
    });
}
