//! Leaders of idle partitions, which hear from their followers only through shard heartbeats.

use super::*;

/// Regression: the leaders had not read the answers to shard heartbeats for seconds, and the reset dropped them.
#[test]
fn a_reset_between_the_last_two_nodes_deposes_no_idle_leader() {
    scenario_with(of_partitions(4), |s| {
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
    });
}

/// Regression: an idle leader had no tick due, and its requests waited for room in the WAL. So it never learned that its
/// disk had stalled.
#[test]
fn a_quiesced_leader_leaves_a_hanging_disk() {
    scenario_with(of_partitions(2), |s| {
        const IDLE: PartitionId = PartitionId(1);
        let leader = s.leader(P0);
        s.make_leader(leader, IDLE);
        let (busy, client) = (s.client(), s.client_with(s.options(&s.nodes()).timeout(ms(500))));
        s.wait(client.append(IDLE)).unwrap();
        s.pass(secs(3));

        s.world.hang_disk(leader, secs(60));
        let _filling = Vec::from_iter((0..40).map(|_| busy.partition(P0).append(vec![7; 64 << 10])));
        s.pass(ms(100));
        let profile = s.run.borrow().profile.clone();
        let bound = profile.stall_timeout() + 4 * profile.election_timeout;
        // A smaller record would fit the rest of the batch, and so reach the replica.
        let append = || client.partition(IDLE).append(vec![8; 128 << 10]);
        s.wait_within(bound, async { while append().await.is_err() {} });
        s.world.thaw_disk(leader);
        s.converge();
    });
}
