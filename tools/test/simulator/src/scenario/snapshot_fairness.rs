//! A shard takes one snapshot at a time, and fetches one at a time. These tests check that no partition is starved, and
//! that every peer is tried as a source.

use super::*;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::reads::Target;

const LAST_PARTITION: PartitionId = PartitionId(2);
const ALL_PARTITIONS: [PartitionId; 3] = [P0, PartitionId(1), LAST_PARTITION];

/// Configures three partitions whose state machines all keep their state on disk (`on_disk` counts out of four).
pub(super) fn states_on_disk(profile: &mut Profile) {
    profile.limit_follower_lag();
    (profile.partitions, profile.state_machines, profile.state_machine_profile.on_disk) = (3, true, 4);
}

fn fail_snapshots(s: &Scenario, node: u64, partition: PartitionId) {
    s.testbed.borrow().cluster.nodes[&node].journal.fail_snapshots(partition);
}

/// Kills node 3, and appends until the other nodes have removed entries that it is missing.
pub(super) fn make_node_3_need_snapshot(s: &Scenario, partitions: &[PartitionId]) {
    s.kill(3);
    let client = s.client();
    for &partition in partitions {
        s.leader(partition);
        let first_missing_index = s.wait(client.append(partition)).unwrap().position.index;
        let low_water =
            |node| s.replica(node, partition).expect("the node is running").watermarks().low_water;
        while low_water(1).min(low_water(2)) <= first_missing_index.next() {
            s.wait(client.append_with(partition, AppendOptions::new(), &"x".repeat(2000))).unwrap();
        }
    }
}

/// Whether the state machine of node 3 has caught up. The high-water mark does not show this, because it also rises
/// when the replica receives only a snapshot point without the state.
pub(super) fn has_caught_up(s: &Scenario, partition: PartitionId) -> bool {
    let applied =
        |node| s.status(node).partitions.iter().find(|status| status.partition == partition)?.applied;
    applied(3) >= applied(1)
}

#[track_caller]
fn restart_and_catch_up(s: &Scenario, partition: PartitionId) {
    s.start(3);
    s.wait_until(WAIT_TIMEOUT, "node 3 gets a snapshot", || has_caught_up(s, partition));
}

/// A chunk has at most 1 MiB, so one chunk for each round trip would take at least six round trips. A sender whose WAL
/// is busy uses chunks of 256 KiB, which would take 28. Such a transfer is allowed one more round trip.
#[test]
fn snapshot_transfer_sends_many_chunks_in_each_round_trip() {
    const ROUND_TRIP: Duration = ms(100);
    const BYTES: usize = 8 << 20;
    for on_disk in [0, 4] {
        let configure = |profile: &mut Profile| {
            (profile.heartbeat, profile.election_timeout) = (ms(100), secs(1));
            profile.use_large_batches();
            profile.limit_follower_lag();
            (profile.state_machines, profile.state_machine_profile.on_disk) = (true, on_disk);
        };
        scenario_with(configure, |s| {
            for node in [1, 2] {
                s.testbed.borrow().cluster.nodes[&node].journal.set_snapshot_bytes(BYTES);
            }
            make_node_3_need_snapshot(s, &[P0]);
            s.run_for(secs(2));
            s.shape_links(LinkShape { round_trip: ROUND_TRIP, ..LinkShape::default() });
            s.start(3);
            let mut first_chunk_at = s.now();
            let mut previous_bytes = 0;
            let mut chunks = 0;
            s.wait_until(WAIT_TIMEOUT, "node 3 has nearly all of the snapshot", || {
                let status = s.status(3).partitions.into_iter().find(|status| status.partition == P0);
                let bytes =
                    status.and_then(|status| status.receives_snapshot).map_or(0, |it| it.received_bytes);
                // The transfer starts over if its sender has just taken a newer snapshot.
                if previous_bytes == 0 || bytes < previous_bytes {
                    (first_chunk_at, chunks) = (s.now(), 0);
                }
                chunks += u32::from(bytes > previous_bytes);
                previous_bytes = bytes;
                bytes >= BYTES as u64 - (1 << 20)
            });
            let has_small_chunks = BYTES / (chunks as usize) < 400 << 10;
            let elapsed = s.now() - first_chunk_at;
            let round_trips_max = if has_small_chunks { 6 } else { 5 };
            assert!(elapsed < round_trips_max * ROUND_TRIP, "{chunks} chunks took {elapsed:?}");
            s.wait_until(WAIT_TIMEOUT, "node 3 installs the snapshot", || has_caught_up(s, P0));
        });
    }
}

/// Regression test (seed 304825204): two partitions alternated forever and starved the third, because the lowest id
/// always came first.
#[test]
fn failing_snapshot_fetches_do_not_starve_other_partitions() {
    scenario_with(states_on_disk, |s| {
        make_node_3_need_snapshot(s, &ALL_PARTITIONS);
        for partition in &ALL_PARTITIONS[..2] {
            [1, 2].into_iter().for_each(|node| fail_snapshots(s, node, *partition));
        }
        restart_and_catch_up(s, LAST_PARTITION);
        assert!(!ALL_PARTITIONS[..2].iter().any(|partition| has_caught_up(s, *partition)));
    });
}

#[test]
fn follower_serves_snapshot_when_leader_has_none() {
    scenario_with(states_on_disk, |s| {
        make_node_3_need_snapshot(s, &[P0]);
        let leader = s.leader(P0);
        fail_snapshots(s, leader, P0);
        restart_and_catch_up(s, P0);
        assert_eq!(s.leader(P0), leader);
    });
}

#[test]
fn constant_snapshot_requests_do_not_starve_other_partitions() {
    let configure = |profile: &mut Profile| (profile.partitions, profile.state_machines) = (3, true);
    scenario_with(configure, |s| {
        let snapshot = |partition| ClientRequest::snapshot(partition, Target::Node(NodeId(1)));
        s.world.slow_disk(1, 30);
        // Four clients keep requesting snapshots of the first two partitions. A request for the third must be served
        // before any of them completes more than two further requests.
        let loads = [P0, P0, ALL_PARTITIONS[1], ALL_PARTITIONS[1]].map(|partition| {
            s.client().repeat(ms(1), async move |client: &Client| {
                client.append(partition).await?;
                client.request(snapshot(partition)).await
            })
        });
        let client = s.client();
        s.wait(client.append(LAST_PARTITION)).unwrap();
        s.wait_for_progress(&loads[0], 3);
        let snapshots_before = loads[0].successes();
        s.wait(client.request(snapshot(LAST_PARTITION))).unwrap();
        assert!(loads[0].successes() <= snapshots_before + 2);
    });
}
