//! Followers that need entries which their leader has removed.

use super::*;
use crate::platter::{self, Item, kind};
use tidelog::internal::request::{Read, Request, Until, WaitPolicy};
use tidelog_net::client::Level;
use tidelog_net::client::reads::Start;
use tidelog_net::client::writes::AppendOptions;

/// A read of one byte from a certain node.
fn probe(node: u64, from: Start, level: Level, wait_policy: WaitPolicy) -> ClientRequest {
    let read = Read::Records { partition: P0, from, to: None, bytes_max: 1, level, wait_policy };
    ClientRequest::new(Request::Read(read)).at(tidelog_net::reads::Target::Node(NodeId(node)))
}

/// The marks are those of the old log until the base is durable. The checker looked for their entries in the new one.
#[test]
fn a_follower_learns_of_commits_and_of_a_base_in_one_turn() {
    let shape = |profile: &mut Profile| {
        profile.leave_behind();
        profile.retain(8 << 10);
        profile.in_flight_bytes = 1 << 10;
        (profile.heartbeat, profile.election_timeout) = (secs(1), secs(20));
    };
    scenario_with(shape, |s| {
        let leader = s.leader(P0);
        let (client, follower) = (s.client_of(&[leader]), s.others(leader)[0]);
        let marks = |node| s.replica(node, P0).expect("it runs").marks();
        let in_one_turn = |_| {
            s.converge();
            let before = marks(follower).high_water;

            // The follower's acknowledgement is delayed, so that older heartbeats fill its first receive. The heartbeat
            // that commits the entry then waits in the socket, together with the base.
            let first = client.append(P0);
            s.until(secs(1), "the follower receives the entry", || marks(follower).last > before);
            s.world.partition_one_way(follower, leader);
            s.wait(first).unwrap();
            s.pass(ms(200));
            s.pause(follower);
            s.pass(secs(2));
            s.heal();
            s.pass(secs(3));
            while marks(leader).low_water < Index(before.0 + 100) {
                s.wait(client.append_with(P0, AppendOptions::new(), &"x".repeat(500))).unwrap();
            }
            s.pass(secs(2));
            s.resume(follower);

            s.until(secs(1), "the follower's mark rises", || marks(follower).high_water > before);
            let mark = marks(follower).high_water;
            s.replica(follower, P0).expect("it runs").log().generation_at(mark).is_none()
        };
        // The world may divide the waiting bytes among several receives.
        assert!((0..10).any(in_one_turn), "the base always came in a later turn");
        s.converge();
    });
}

/// Regression: the log was kept for the follower only up to `retention.follower_bytes`. More than that was appended
/// while it fetched a snapshot, so it needed the next one, without end.
#[test]
fn a_follower_comes_back_although_its_snapshot_takes_longer_than_retention() {
    let shape = |profile: &mut Profile| {
        profile.machines = true;
        profile.leave_behind();
    };
    scenario_with(shape, |s| {
        let leader = s.leader(P0);
        let behind = s.others(leader)[0];
        let marks = |node| s.replica(node, P0).map(|replica| replica.marks());
        let last = marks(behind).expect("it runs").last;
        s.kill(behind);
        let text = "x".repeat(4 << 10);
        let append = async move |client: &Client| client.append_with(P0, AppendOptions::new(), &text).await;
        let _load = s.client().repeat(ms(10), append);
        let removed = |node| marks(node).is_some_and(|marks| marks.low_water > last.next());
        s.until(PATIENCE, "the others remove what it lacks", || s.others(behind).into_iter().all(removed));

        s.start(behind);
        s.world.slow_disk(behind, 300);
        s.until(secs(20), "the follower catches up", || {
            let leader = s.replica(leader, P0).expect("it runs");
            let close = Index(leader.marks().last.0.saturating_sub(30)).max(last.next());
            leader.followers().any(|peer| peer.node.0 == behind && peer.matched >= close)
        });
    });
}

/// Seed 773079969: a base has no offset, so the barrier named one from the log before it.
#[test]
fn a_read_barrier_that_a_base_satisfies_names_an_offset_behind_its_record() {
    scenario_with(Profile::leave_behind, |s| {
        let leader = s.leader(P0);
        let (client, behind) = (s.client(), s.others(leader)[0]);
        s.isolate(behind);
        let done = s.wait(client.append(P0)).unwrap();
        let low_water = || s.replica(leader, P0).expect("it runs").marks().low_water;
        while low_water() <= done.position.index.next() {
            s.wait(client.append_with(P0, AppendOptions::new(), &"x".repeat(2000))).unwrap();
        }
        let level = client.partition(P0).token(&done).level();
        let wait_policy = WaitPolicy { time: Duration::ZERO, until: Until::Applied };
        let barrier = client.request(probe(behind, Start::First, level, wait_policy));
        s.pass(ms(100));
        s.heal();
        let Reply::Records(answer) = s.wait(barrier).unwrap() else { panic!("a read gets records") };
        assert!(answer.offsets.start >= done.offsets.end, "{answer:?}");
    });
}

/// Regression: the replica knew only the position of its base, and gave the end of the log before it as its end.
#[test]
fn a_replica_that_lost_the_content_of_its_base_does_not_tell_an_old_end() {
    scenario_with(Profile::leave_behind, |s| {
        let leader = s.leader(P0);
        let (client, behind) = (s.client_of(&[leader]), s.others(leader)[0]);
        let marks = |node| s.replica(node, P0).map(|replica| replica.marks());
        s.isolate(behind);
        let first = s.wait(client.append(P0)).unwrap().position.index;
        while marks(leader).expect("it runs").low_water <= first.next() {
            s.wait(client.append_with(P0, AppendOptions::new(), &"x".repeat(2000))).unwrap();
        }
        // The connection may still hold all the entries that the leader has removed.
        s.world.break_connections(leader, behind);
        s.heal();
        let is_marking = || s.replica(behind, P0).expect("it runs").status().marking;
        s.until(PATIENCE, "the follower gets a base", is_marking);
        s.isolate(behind);
        s.pass(secs(1));
        s.stop(behind);

        let files = platter::files_of(&s.world, behind, 0).into_iter();
        let mut items =
            files.flat_map(|(path, _)| platter::items(&s.world.durable_contents(behind, &path).unwrap()));
        let batch = items.find_map(|item| match item {
            Item::Batch(batch) if batch.records.iter().any(|record| record.kind == kind::BASE) => {
                Some(batch.lsn)
            }
            _ => None,
        });
        super::recovery::flip_first(s, behind, batch.expect("the base is written"), kind::BASE);
        s.start(behind);
        s.isolate(behind);
        s.until(PATIENCE, "the follower opens its WAL", || marks(behind).is_some());
        assert!(marks(behind).expect("it runs").high_water > first);

        let end = || s.wait(client.request(probe(behind, Start::End, Level::Local, WaitPolicy::default())));
        let refusal = end().unwrap_err().to_string();
        assert!(refusal.contains("is damaged on this node"), "{refusal}");
        s.heal();
        let last = s.wait(client.append(P0)).unwrap();
        s.converge();
        assert!(matches!(end(), Ok(Reply::Records(answer)) if answer.bounds.end == last.offsets.end));
    });
}
