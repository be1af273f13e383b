//! Quiesced followers, which rely on the heartbeats between shards instead of those of their partition.

use super::random_load::scenario_under_load;
use super::*;
use tidelog_metadata::Command;

/// Regression test: only the members of the leader's latest configuration were notified that its leadership had ended.
#[test]
fn replica_with_uncommitted_removal_learns_leader_stepped_down() {
    scenario_under_load(
        |_| {},
        |s| {
            // Disable balancing, because the core would otherwise make the learner a voter again.
            s.wait(s.client().request(ClientRequest::command(&Command::Freeze(true)))).unwrap();
            let leader = s.leader(P0);
            let [voter, removed] = s.followers_of(leader);
            let replica = |node| s.replica(node, P0).unwrap();
            let change_members = |learners: &[u64]| {
                let configuration = s.configuration(P0).0;
                let voters = [leader.min(voter), leader.max(voter)];
                s.testbed.borrow_mut().workload.change_members(P0.0, configuration, &voters, learners);
            };
            change_members(&[removed]);
            s.run_for(secs(2));
            assert_eq!((s.leader(P0), s.voters(P0).len()), (leader, 2));

            // The other voter's disk hangs, so the learner's removal is appended but cannot commit.
            s.hang_disk(voter);
            change_members(&[]);
            s.wait_until(secs(1), "the leader appends the removal", || replica(leader).peers().len() == 1);
            assert!(replica(removed).status().quiesced);
            s.world.partition(leader, voter);
            s.wait_until(secs(3), "the leader steps down", || !replica(leader).is_leader());
            s.wait_until(ms(100), "the learner learns of it", || !replica(removed).status().quiesced);
        },
    );
}

/// A majority has responded to the leader's latest shard heartbeat. Then the leader is isolated, and a read arrives.
/// The followers may elect another leader at any time after responding, so their responses cannot confirm the
/// leadership for this read.
#[test]
fn heartbeat_sent_before_read_does_not_confirm_it() {
    // The two delays are half a heartbeat interval apart, so after at least one of them no shard heartbeat is in
    // flight.
    for delay in [ms(0), ms(25)] {
        scenario_with(
            |profile| profile.embedded = true,
            |s| {
                s.set_random_load_paused(true);
                s.run_for(secs(1));
                let leader = s.leader(P0);
                let partition = s.testbed.borrow().cluster.apps[&leader].partition(P0);
                let is_served = || {
                    let read = pin!(partition.read_page(.., tidelog::ConsistencyLevel::Linearizable));
                    s.world.wake(leader);
                    s.run_for(secs(1));
                    matches!(read.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(_)))
                };
                assert!(is_served(), "a leader that reaches the others serves a read");
                s.run_for(delay);
                assert_eq!(s.current_leader(P0), Some(leader));
                s.isolate(leader);
                assert!(!is_served(), "an isolated leader served a linearizable read");
            },
        );
    }
}
