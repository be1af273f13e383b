//! Followers that need entries which their leader has removed.

use super::*;
use tidelog_net::client::{AppendOptions, Index};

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
        let (client, follower) = (s.client_with(s.options(&[leader])), s.others(leader)[0]);
        let marks = |node| s.run.borrow().cluster.replica(node, P0).expect("it runs").marks();
        let in_one_turn = |_| {
            s.converge();
            let before = marks(follower).high_water;

            // The follower's confirmation is delayed, so that older heartbeats fill its first receive. The heartbeat that
            // commits the entry then waits in the socket, together with the base.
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
            s.run.borrow().cluster.replica(follower, P0).expect("it runs").generation_at(mark).is_none()
        };
        // The world may divide the waiting bytes among several receives.
        assert!((0..10).any(in_one_turn), "the base always came in a later turn");
        s.converge();
    });
}
