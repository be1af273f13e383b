//! Shards that are short of CPU time get slower, and recover by themselves.

use super::*;

fn poll_count(s: &Scenario, node: u64) -> u64 {
    s.testbed.borrow().cluster.nodes[&node].process.as_ref().unwrap().shard().poll_count()
}

fn many_partitions(count: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        default_settings(profile);
        profile.partitions = count;
    }
}

/// Regression test: a late tick polled every replica, which made the next tick late.
#[test]
fn late_tick_does_not_poll_idle_replicas() {
    scenario_with(many_partitions(200), |s| {
        s.run_for(secs(3));
        let (polls_before, elections) = (poll_count(s, 1), s.elections());
        // The nodes are paused together, for longer than an election timeout.
        s.nodes().into_iter().for_each(|node| s.world.pause(node, ms(700)));
        s.run_for(secs(1));
        assert!(poll_count(s, 1) - polls_before < 20, "{} polls", poll_count(s, 1) - polls_before);
        assert_eq!(s.elections(), elections);
    });
}

/// Regression test: elections timed out behind the messages of other elections for ever.
#[test]
fn nodes_with_little_cpu_time_elect_all_leaders() {
    scenario_with(many_partitions(600), |s| {
        s.kill_all();
        s.nodes().into_iter().for_each(|node| s.testbed.borrow_mut().slowdowns.limit_cpu(node, ms(4)));
        s.start_all();
        let has_all_leaders = || s.partitions().into_iter().all(|id| s.current_leader(id).is_some());
        let deadline = s.now() + secs(30);
        while !has_all_leaders() {
            assert!(s.now() < deadline, "{} elections have not sufficed", s.elections());
            s.run_for(secs(1));
        }
        s.testbed.borrow_mut().end_slowdowns();
    });
}
