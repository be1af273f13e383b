//! Leaders of idle partitions, which hear from their followers only through shard heartbeats.

use super::*;

/// Regression: the leaders had not read the answers to shard heartbeats for seconds, and the reset dropped them.
#[test]
fn a_reset_between_the_last_two_nodes_deposes_no_idle_leader() {
    scenario_with(
        |profile| profile.partitions = 4,
        |s| {
            s.kill(3);
            let generations = || Vec::from_iter(s.partitions().into_iter().map(|id| s.generation(id)));
            let before = generations();
            for _ in 0..3 {
                s.pass(secs(3));
                s.world.break_connections(1, 2);
                let all_led = || s.partitions().into_iter().all(|id| s.leading(id).is_some());
                s.throughout(secs(2), "every partition has its leader", all_led);
            }
            assert_eq!(generations(), before);
        },
    );
}
