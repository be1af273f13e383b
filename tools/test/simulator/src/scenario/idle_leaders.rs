//! Leaders of idle partitions. They are quiesced, so they hear from their followers only through the heartbeats between
//! shards.

use super::*;

/// Regression test: the leaders had not read the responses to shard heartbeats for seconds, and the connection reset
/// discarded them.
#[test]
fn idle_leaders_survive_connection_reset_between_last_two_nodes() {
    scenario_with(with_partitions(4), |s| {
        s.kill(3);
        let generations = || Vec::from_iter(s.partitions().into_iter().map(|id| s.generation(id)));
        let generations_before = generations();
        for _ in 0..3 {
            s.run_for(secs(3));
            s.world.break_connections(1, 2);
            let all_have_leaders = || s.partitions().into_iter().all(|id| s.current_leader(id).is_some());
            s.assert_throughout(secs(2), "every partition has its leader", all_have_leaders);
        }
        assert_eq!(generations(), generations_before);
    });
}

/// Regression test: quiet leaders left out their occasional heartbeat, so after 300 election timeouts the followers of
/// all idle partitions forgot their leaders at the same moment.
#[test]
fn followers_of_idle_partitions_keep_their_leaders() {
    scenario_with(with_partitions(4), |s| {
        s.run_for(secs(3));
        let (nodes, partitions) = (s.nodes(), s.partitions());
        let knows_leader = |node, id| s.replica(node, id).is_some_and(|replica| replica.leader().is_some());
        let all_know_leaders =
            || nodes.iter().all(|node| partitions.iter().all(|id| knows_leader(*node, *id)));
        let idle_time = s.testbed.borrow().profile.election_timeout * 700;
        s.assert_throughout(idle_time, "every replica knows its leader", all_know_leaders);
    });
}

/// No request wakes the idle leader, and no writer waits for room, so the disk does not count as lagging. Only the
/// notification of the stall can make the leader hand over.
#[test]
fn quiesced_leader_without_requests_hands_over_when_disk_stalls() {
    let configure = |profile: &mut Profile| {
        with_partitions(2)(profile);
        profile.write_leader_first();
    };
    scenario_with(configure, |s| {
        const IDLE: PartitionId = PartitionId(1);
        let leader = s.leader(P0);
        s.make_leader(leader, IDLE);
        let client = s.client();
        s.wait(client.append(IDLE)).unwrap();
        s.run_for(secs(3));

        s.world.hang_disk(leader, secs(60));
        let _pending = client.partition(P0).append(vec![7; 64]);
        let profile = s.testbed.borrow().profile.clone();
        let failover_time_max = profile.stall_timeout() + 4 * profile.election_timeout;
        s.wait_until(failover_time_max, "another node leads the idle partition", || {
            s.current_leader(IDLE).is_some_and(|node| node != leader)
        });
        s.world.resume_disk(leader);
        s.wait_for_convergence();
    });
}

/// Regression test: an idle leader had no tick scheduled, and its requests were waiting for room in the WAL, so it
/// never learned that its disk had stalled.
#[test]
fn quiesced_leader_steps_down_when_disk_hangs() {
    // If the followers could commit without the disk, its lag would move all leaderships before it counts as stalled.
    let configure = |profile: &mut Profile| {
        with_partitions(2)(profile);
        profile.write_leader_first();
    };
    scenario_with(configure, |s| {
        const IDLE: PartitionId = PartitionId(1);
        let leader = s.leader(P0);
        s.make_leader(leader, IDLE);
        let busy_client = s.client();
        let client = s.client_with(s.options(&s.nodes()).timeout(ms(500)));
        s.wait(client.append(IDLE)).unwrap();
        s.run_for(secs(3));

        s.world.hang_disk(leader, secs(60));
        let _backlog = Vec::from_iter((0..40).map(|_| busy_client.partition(P0).append(vec![7; 64 << 10])));
        s.run_for(ms(100));
        let profile = s.testbed.borrow().profile.clone();
        let failover_time_max = profile.stall_timeout() + 4 * profile.election_timeout;
        // A smaller record would fit in the rest of the WAL batch, and so would reach the replica and wake it.
        let append = || client.partition(IDLE).append(vec![8; 128 << 10]);
        s.wait_within(failover_time_max, async { while append().await.is_err() {} });
        s.world.resume_disk(leader);
        s.wait_for_convergence();
    });
}
