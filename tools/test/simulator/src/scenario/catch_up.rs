//! Followers that catch up under load, from a snapshot point or from a peer's snapshot, while faults interrupt them.

use super::random_load::scenario_under_load;
use super::*;
use tidelog::internal::transport::{PeerBody, SnapshotMessage};
use tidelog_sim::DiskFault;

/// A snapshot file above this size contains a full state, which the simulated state machine pads to this many bytes.
const FULL_STATE_BYTES: u64 = 700_000;
/// A snapshot file below this size contains no copy of the state.
const WITHOUT_STATE_BYTES_MAX: u64 = 100_000;

fn states_in_memory(profile: &mut Profile) {
    profile.limit_follower_lag();
    profile.state_machines = true;
}

fn states_on_disk(profile: &mut Profile) {
    states_in_memory(profile);
    profile.state_machine_profile.on_disk = 4;
}

fn low_water(s: &Scenario, node: u64) -> Index {
    s.replica(node, P0).unwrap().watermarks().low_water
}

fn is_writing_snapshot_point(s: &Scenario, node: u64) -> bool {
    s.replica(node, P0).unwrap().status().snapshot_mark_pending
}

/// Disconnects a follower until the other nodes have removed the entries that it needs next. Returns its last entry.
fn leave_behind(s: &Scenario, node: u64) -> Index {
    s.disconnect(node);
    s.run_for(ms(100));
    let last = s.replica(node, P0).unwrap().log().last().index;
    s.wait_until(WAIT_TIMEOUT, "the other nodes remove the follower's next entries", || {
        s.others(node).into_iter().all(|other| low_water(s, other) > last.next().next())
    });
    last
}

/// Waits until the node has applied and flushed everything that the cluster has committed by now.
fn wait_for_flush(s: &Scenario, node: u64) {
    let committed = Index(s.testbed.borrow().checkers.committed_index(P0.0));
    s.wait_until(WAIT_TIMEOUT, "the node flushes its state", || {
        s.replica(node, P0).unwrap().log().snapshot().index > committed
    });
}

/// Returns the size of the largest snapshot file of the partition on a node.
fn largest_snapshot(s: &Scenario, node: u64) -> u64 {
    let files = s.world.files(node).into_iter().filter(|(path, _)| path.contains("/snap/0/"));
    files.map(|(_, bytes)| bytes).max().unwrap_or(0)
}

/// Returns the offset of each snapshot chunk that a node has requested.
fn requested_chunks(s: &Scenario, node: u64) -> Vec<u64> {
    let messages = s.testbed.borrow().cluster.nodes[&node].recorded_messages().into_iter().flatten();
    let offsets = messages.filter_map(|(_, message)| match message {
        PeerBody::Snapshot(SnapshotMessage::Fetch { offset, .. }) => Some(offset),
        _ => None,
    });
    offsets.collect()
}

/// The follower resets its log to the snapshot point of its leader, and then forms a quorum with that leader alone.
#[test]
fn lagging_replica_catches_up_from_snapshot_point() {
    scenario_under_load(Profile::limit_follower_lag, |s| {
        let [lagging, other] = s.followers_of(s.leader(P0));
        leave_behind(s, lagging);
        let restarts = || s.testbed.borrow().checkers.snapshot_point_restarts();
        let restarts_before = restarts();
        s.heal();
        s.wait_for_catch_up();
        s.wait_until(secs(1), "the follower's log begins at a snapshot point", || {
            restarts() > restarts_before
        });
        s.crash(other);
        s.run_for(secs(1));
        s.wait_for_random_load();
    });
}

/// The power fails repeatedly while a follower installs a snapshot point. Afterwards, the follower has either the old
/// log or the new one.
#[test]
fn snapshot_point_is_installed_atomically() {
    scenario_under_load(Profile::limit_follower_lag, |s| {
        let [lagging, _] = s.followers_of(s.leader(P0));
        let mut old_logs = 0;
        let mut new_logs = 0;
        while old_logs < 2 || new_logs < 2 {
            let round = old_logs + new_logs;
            assert!(round < 30, "the old log survived {old_logs} times, and the new log {new_logs} times");
            let last = leave_behind(s, lagging);
            s.heal();
            // This cluster takes no snapshots, so a pending mark is that of a snapshot point.
            s.wait_until(secs(30), "the follower gets a snapshot point", || {
                is_writing_snapshot_point(s, lagging)
            });
            assert!(low_water(s, lagging) <= last.next(), "it must not take effect before it is durable");
            // Crash at once or a little later, so that the write is sometimes durable and sometimes not.
            s.run_for(ms(round % 3));
            s.crash(lagging);
            s.start(lagging);
            s.wait_for_replica(lagging, P0);
            if low_water(s, lagging) > last.next() { new_logs += 1 } else { old_logs += 1 }
        }
    });
}

/// The follower fetches a snapshot, although it is killed and its leader loses power during the transfer.
#[test]
fn lagging_state_machine_installs_snapshot_despite_crashes() {
    scenario_under_load(states_in_memory, |s| {
        let leader = s.leader(P0);
        let [lagging, other] = s.followers_of(leader);
        // The transfer has several chunks, and no newer snapshot makes it start over.
        for node in [leader, other] {
            s.testbed.borrow().cluster.nodes[&node].journal.set_snapshot_bytes(4 << 20);
        }
        let last = leave_behind(s, lagging);
        let has_installed = || s.replica(lagging, P0).unwrap().log().snapshot().index > last;
        s.set_random_load_paused(true);
        s.run_for(secs(5));
        s.shape_links(LinkShape { bandwidth: Some(Bandwidth::mbit(50)), ..LinkShape::default() });
        s.heal();
        s.wait_until(secs(10), "the follower has written a part of the snapshot", || {
            let status = s.status(lagging).partitions.into_iter().find(|status| status.partition == P0);
            status.and_then(|status| status.receives_snapshot).is_some_and(|it| it.received_bytes >= 2 << 20)
        });
        s.kill(lagging);
        s.record_messages();
        s.start(lagging);
        s.wait_until(WAIT_TIMEOUT, "the follower requests a chunk", || {
            !requested_chunks(s, lagging).is_empty()
        });
        s.wait_until(secs(1), "it resumes the transfer", || {
            requested_chunks(s, lagging).iter().any(|at| *at > 0)
        });
        assert!(!has_installed());
        s.crash(leader);
        s.start(leader);
        s.wait_until(WAIT_TIMEOUT, "the follower installs the snapshot", has_installed);
        // The snapshot survives a power loss, and the follower then forms a quorum with one other node.
        s.world.clear_shapes();
        s.crash(lagging);
        s.start(lagging);
        s.wait_for_replica(lagging, P0);
        assert!(has_installed());
        s.wait_for_catch_up();
        s.crash(other);
        s.set_random_load_paused(false);
        s.wait_for_random_load();
    });
}

/// The sender never writes its state to a snapshot file, and the receiver keeps the file only until it has flushed the
/// installed state.
#[test]
fn on_disk_state_transfer_leaves_no_extra_copy() {
    scenario_under_load(states_on_disk, |s| {
        let [node, _] = s.followers_of(s.leader(P0));
        leave_behind(s, node);
        s.heal();
        s.wait_until(secs(30), "the follower receives the state", || {
            assert!(
                s.others(node).iter().all(|sender| largest_snapshot(s, *sender) < WITHOUT_STATE_BYTES_MAX)
            );
            largest_snapshot(s, node) > FULL_STATE_BYTES
        });
        wait_for_flush(s, node);
        s.wait_until(secs(10), "it removes the file", || largest_snapshot(s, node) < WITHOUT_STATE_BYTES_MAX);
    });
}

/// The WAL write that would install a fetched snapshot fails. The node recovers its old log while it is disconnected.
#[test]
fn state_continues_with_old_log_after_failed_install() {
    scenario_under_load(states_on_disk, |s| {
        let [node, _] = s.followers_of(s.leader(P0));
        let last = leave_behind(s, node);
        s.heal();
        s.wait_until(secs(30), "the node receives a snapshot", || {
            s.replica(node, P0).unwrap().log().last().index > last
        });
        assert!(is_writing_snapshot_point(s, node));
        let snapshot = || s.replica(node, P0).unwrap().log().snapshot();
        let old_snapshot = snapshot();
        s.world.fail_next(node, DiskFault::ShortWrite);
        s.isolate(node);
        s.run_for(secs(1));
        assert_eq!(s.world.fault_counts()["short write"], 1);
        assert_eq!(snapshot(), old_snapshot);
        s.heal();
        wait_for_flush(s, node);
    });
}

/// Regression test: a node that had lost its state stayed down, although its peers had everything.
#[test]
fn lost_state_is_rebuilt_from_peer() {
    scenario_under_load(states_on_disk, |s| {
        let node = s.leader(P0);
        s.wait_until(WAIT_TIMEOUT, "the node removes entries", || low_water(s, node) > Index(100));
        s.crash(node);
        s.testbed.borrow().cluster.nodes[&node].journal.wipe();
        s.start(node);
        s.wait_until(secs(30), "the node receives the state", || {
            largest_snapshot(s, node) > FULL_STATE_BYTES
        });
        wait_for_flush(s, node);
    });
}

/// Regression test: the WAL drops entries as soon as a low-water mark is submitted, but the replica drops them only
/// when the mark is durable. A leader that read such entries for a peer retried in every tick, so its thread never
/// slept. The checkers count such busy ticks (invariant 26).
#[test]
fn read_of_dropped_entries_is_not_retried_every_tick() {
    let configure = |profile: &mut Profile| {
        profile.limit_follower_lag();
        // The leadership and the connections outlast the faults.
        profile.election_timeout = secs(3);
    };
    scenario_under_load(configure, |s| {
        let leader = s.leader(P0);
        let [lagging, _] = s.followers_of(leader);
        let replica = || s.replica(leader, P0).unwrap();
        let next_index = || replica().followers().find(|peer| peer.node == NodeId(lagging)).unwrap().next;
        let is_dropping =
            || replica().status().low_water_pending && replica().durability().log_start() > next_index();
        s.run_for(secs(1));
        s.world.pause(lagging, secs(3));
        s.wait_until(secs(3), "the log start passes the follower", is_dropping);
        s.hang_disk(leader);
        s.run_for(secs(4));
        // The follower has everything that it was sent, and waits for an entry that the leader's replica still counts
        // but its WAL has dropped.
        assert!(replica().is_leader() && is_dropping());
        assert_eq!(s.replica(lagging, P0).unwrap().watermarks().last.next(), next_index());
        assert!(low_water(s, leader) <= next_index());
    });
}

/// Regression test: the offline tools did not read snapshots, so they accepted a directory whose node could not restore
/// its state.
#[test]
fn tools_report_a_corrupt_snapshot_that_replaces_the_log() {
    let configure = |profile: &mut Profile| {
        profile.add_random_load();
        states_in_memory(profile);
    };
    unfinished_scenario(configure, |s| {
        s.wait_until(WAIT_TIMEOUT, "node 1 depends on its snapshot", || {
            let replica = s.replica(1, P0).unwrap();
            (Index(1)..=replica.log().snapshot().index).contains(&replica.log().snapshot_point().index)
        });
        s.crash(1);
        let options = s.testbed.borrow().profile.options(1, &s.world);
        let dry_run = || tidelog::internal::directory::DryRun::for_shard(&mut s.world.boot(1), &options);
        let intact = dry_run();
        assert!(intact.rejection.is_none() && intact.corrupt_files.is_empty(), "{intact:?}");
        for (path, _) in s.world.files(1).iter().filter(|(path, _)| path.contains("/snap/0/")) {
            s.world.flip_bit(1, path, tidelog_types::limits::PAGE_BYTES as u64 + 100);
        }
        let corrupt = dry_run();
        assert!(matches!(&corrupt.corrupt_files[..], [file] if file.is_required), "{corrupt:?}");
        let exit = s.testbed.borrow_mut().cluster.boot(1, None);
        assert!(!matches!(exit, Some(crate::node::ProcessExit::Mispredicted(_))), "{exit:?}");
    });
}
