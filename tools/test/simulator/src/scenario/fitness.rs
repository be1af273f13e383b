//! Fitness to lead: transfers, drains and readiness all take a replica's state machine into account.

use super::members::restart_wiped;
use super::*;
use tidelog_net::client::writes::AppendOptions;

fn state_machines(profile: &mut Profile) {
    (profile.state_machines, profile.snapshot_interval) = (true, None);
}

fn is_ready(s: &Scenario, node: u64) -> bool {
    s.status(node).reports.iter().all(|report| report.has_caught_up)
}

fn last_transfer(s: &Scenario, node: u64) -> Option<String> {
    s.status(node).partitions.into_iter().find(|status| status.partition == P0)?.last_transfer
}

/// Restarts a node whose state machine then needs `delay` for each batch, including the one that replays the log.
fn restart_with_slow_replay(s: &Scenario, node: u64, delay: Duration) {
    s.stop(node);
    s.testbed.borrow_mut().set_call_delay(node, "apply", delay);
    s.start(node);
    s.wait_for_replica(node, P0);
    s.run_for(ms(200));
    s.testbed.borrow_mut().set_call_delay(node, "apply", Duration::ZERO);
}

/// Regression test: the leader that stopped next chose the node that was still replaying.
#[test]
fn stopping_leader_avoids_a_replica_that_is_replaying() {
    for (replaying, current) in [(2, 3), (3, 2)] {
        scenario_with(state_machines, |s| {
            s.make_leader(1, P0);
            let probe = s.probe(P0, ms(50));
            s.run_for(secs(1));
            restart_with_slow_replay(s, replaying, secs(15));
            let (stopped_at, generation) = (s.now(), s.generation(P0));
            s.stop(1);
            s.run_for(secs(2));
            assert_eq!((s.leader(P0), s.generation(P0)), (current, generation + 1));
            let figures = s.figures(&probe, stopped_at..s.now());
            assert!(figures.first_error.is_none() && figures.max < ms(500), "{figures:?}");
            probe.stop();
            s.run_for(secs(15));
        });
    }
}

#[test]
fn rolling_restart_that_waits_for_readiness_fails_no_append_although_replays_take_a_minute() {
    scenario_with(state_machines, |s| {
        let probe = s.probe(P0, ms(250));
        s.run_for(secs(1));
        let began_at = s.now();
        for node in s.nodes() {
            let restarted_at = s.now();
            restart_with_slow_replay(s, node, secs(60));
            while !is_ready(s, node) {
                s.run_for(ms(500));
            }
            assert!((secs(60)..secs(65)).contains(&(s.now() - restarted_at)));
        }
        let figures = s.figures(&probe, began_at..s.now());
        assert!(figures.first_error.is_none() && figures.max < ms(500), "{figures:?}");
    });
}

#[test]
fn leader_with_the_only_slow_state_machine_hands_over_once() {
    scenario_with(state_machines, |s| {
        s.make_leader(1, P0);
        let probe = s.probe(P0, ms(50));
        let generation = s.generation(P0);
        s.testbed.borrow_mut().set_call_delay(1, "apply", secs(2));
        s.run_for(secs(9));
        assert_eq!(s.generation(P0), generation, "the waiting appends would lose their results");
        s.run_for(secs(5));
        assert!(s.measure(&probe, secs(10)).max < ms(100));
        assert_eq!(
            (s.generation(P0), last_transfer(s, 1).as_deref()),
            (generation + 1, Some("state_machine"))
        );
        probe.stop();
        s.run_for(secs(5));
    });
}

/// Regression test: a drain accepted only targets that had not stalled for a long time.
#[test]
fn earlier_stalls_of_the_other_disks_do_not_block_a_drain() {
    scenario(|s| {
        s.make_leader(1, P0);
        let probe = s.probe(P0, ms(50));
        for _ in 0..4 {
            [2, 3].into_iter().for_each(|node| s.world.hang_disk(node, ms(1300)));
            s.run_for(secs(3));
        }
        probe.stop();
        assert_eq!(s.leader(P0), 1);
        s.wait(s.client().request(ClientRequest::drain(NodeId(1), true))).unwrap();
        s.wait_until(secs(1), "another node leads", || {
            s.current_leader(P0).is_some_and(|leader| leader != 1)
        });
        assert_eq!(last_transfer(s, 1).as_deref(), Some("drained"));
    });
}

/// Regression test: the leader compared its oldest write with the newest commit.
#[test]
fn stall_of_all_disks_moves_no_leader() {
    scenario_with(default_settings, |s| {
        let probe = s.probe(P0, ms(20));
        let (leader, elections) = (s.leader(P0), s.elections());
        for _ in 0..3 {
            s.nodes()
                .into_iter()
                .for_each(|node| s.world.hang_disk(node, ms(if node == leader { 410 } else { 350 })));
            s.measure(&probe, secs(2)).assert_all_acknowledged();
        }
        assert_eq!(s.elections(), elections);
    });
}

/// Regression test: a replica without a leader was excused for good.
#[test]
fn node_that_starts_without_a_network_is_not_ready_before_it_has_caught_up() {
    scenario(|s| {
        s.stop(3);
        let client = s.client();
        let text = "x".repeat(50_000);
        (0..20).for_each(|_| _ = s.wait(client.append_with(P0, AppendOptions::new(), &text)).unwrap());
        s.isolate(3);
        s.start(3);
        s.run_for(secs(8));
        assert!(!is_ready(s, 3));
        s.heal();
        s.wait_until(WAIT_TIMEOUT, "node 3 is ready", || is_ready(s, 3));
        let high_water = |node| s.replica(node, P0).unwrap().watermarks().high_water;
        assert_eq!(high_water(3), high_water(s.leader(P0)));
    });
}

/// Regression test: the node was ready as soon as it had the consistent core.
#[test]
fn replaced_node_is_not_ready_before_it_has_its_replicas() {
    scenario_with(state_machines, |s| {
        s.wait(s.client().append(P0)).unwrap();
        // The replica on the new disk cannot become a voter before it has applied the record.
        s.testbed.borrow_mut().set_call_delay(3, "apply", secs(8));
        restart_wiped(s, 3);
        let replaces = true;
        s.admit(3, replaces).unwrap();
        s.wait_until(WAIT_TIMEOUT, "node 3 is ready", || is_ready(s, 3));
        assert!(s.replica(3, P0).is_some_and(|replica| replica.configuration().is_voter(NodeId(3))));
    });
}
