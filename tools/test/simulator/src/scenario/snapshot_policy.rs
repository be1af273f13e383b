//! The snapshot policy: snapshots free a small disk, do not outweigh the log, arrive however slow they are, and raise
//! an alarm if they fail.

use super::snapshot_fairness::{has_caught_up, make_node_3_need_snapshot, states_on_disk};
use super::*;
use tidelog::status::{AlarmKind, ShardReport};
use tidelog_net::client::LogOptions;
use tidelog_net::client::writes::AppendOptions;

fn state_machines(profile: &mut Profile) {
    (profile.state_machines, profile.snapshot_interval) = (true, None);
}

fn set_snapshot_bytes(s: &Scenario, bytes: usize) {
    s.testbed.borrow().cluster.nodes.values().for_each(|node| node.journal.set_snapshot_bytes(bytes));
}

fn report(s: &Scenario, node: u64) -> ShardReport {
    s.status(node).reports.remove(0)
}

fn has_alarm(s: &Scenario, node: u64) -> bool {
    s.status(node).alarms.iter().any(|alarm| alarm.kind == AlarmKind::SnapshotStuck)
}

/// Appends `bytes` to the partitions of a new log that is retained until snapshotted, at 2 MB/s. A full disk may reject
/// an append for a moment.
fn fill_new_log(s: &Scenario, partition_count: u32, bytes: usize) {
    let client = s.client();
    let options = LogOptions::until_snapshotted().partitions(partition_count);
    let log = s.wait(client.handle.cluster().create_log("kv", options)).unwrap();
    let text = "x".repeat(40_000);
    for number in (0..partition_count).cycle().take(bytes / text.len()) {
        let deadline = s.now() + secs(20);
        while let Err(error) =
            s.wait(client.append_with(log.partition(number).id(), AppendOptions::new(), &text))
        {
            assert!(s.now() < deadline, "{error}");
            s.run_for(ms(100));
        }
        s.run_for(ms(20));
    }
}

/// Regression test: no single partition reached `snapshot.every`, and a full disk took no snapshots.
#[test]
fn snapshots_free_a_disk_that_is_smaller_than_the_snapshot_threshold() {
    for snapshot_bytes in [100, 1 << 20] {
        let configure = |profile: &mut Profile| {
            single_node(profile);
            state_machines(profile);
            profile.snapshot_bytes = 64 << 20;
        };
        scenario_with(configure, |s| {
            set_snapshot_bytes(s, snapshot_bytes);
            // A simulated disk frees a removed snapshot only at the next fsync of its directory, so each state needs
            // room for two.
            let disk_bytes = 8 * snapshot_bytes as u64 + 10 * s.testbed.borrow().profile.segment_bytes();
            s.world.set_capacity(1, Some(disk_bytes));
            // The node queries its free space only every five seconds.
            s.run_for(secs(6));
            fill_new_log(s, 4, 3 * disk_bytes as usize);
        });
    }
}

/// Regression test: a large state was written out after every `snapshot.every` bytes.
#[test]
fn snapshots_of_a_large_state_write_no_more_than_the_log() {
    const LOG_BYTES: usize = 5 << 20;
    const STATE_BYTES: usize = 2 << 20;
    let configure = |profile: &mut Profile| {
        single_node(profile);
        state_machines(profile);
    };
    scenario_with(configure, |s| {
        set_snapshot_bytes(s, STATE_BYTES);
        fill_new_log(s, 1, LOG_BYTES);
        s.run_for(secs(2));
        // The size of the state is not known before the first snapshot.
        let bytes = report(s, 1).snapshot_bytes as usize;
        assert!((2 * STATE_BYTES..LOG_BYTES + STATE_BYTES).contains(&bytes), "{bytes}");
    });
}

/// Regression test: the fetch gave up after ten seconds, and started the snapshot again on another peer.
#[test]
fn slow_snapshot_is_built_once() {
    scenario_with(states_on_disk, |s| {
        set_snapshot_bytes(s, 1000);
        make_node_3_need_snapshot(s, &[P0]);
        [1, 2].into_iter().for_each(|node| s.testbed.borrow_mut().set_call_delay(node, "read", secs(25)));
        s.start(3);
        s.run_for(secs(28));
        assert!(has_caught_up(s, P0));
        let taken_count = |node| s.testbed.borrow().cluster.nodes[&node].journal.snapshot_count();
        assert_eq!(taken_count(1) + taken_count(2), 1);
        s.testbed.borrow_mut().end_slowdowns();
        s.run_for(secs(30));
    });
}

#[test]
fn snapshot_that_makes_no_progress_raises_an_alarm_and_is_fetched_from_another_peer() {
    scenario_with(states_on_disk, |s| {
        set_snapshot_bytes(s, 1000);
        make_node_3_need_snapshot(s, &[P0]);
        [1, 2].into_iter().for_each(|node| s.testbed.borrow_mut().set_call_delay(node, "read", secs(100)));
        s.start(3);
        s.run_for(secs(55));
        assert!(!has_alarm(s, 3));
        s.run_for(secs(10));
        assert!(has_alarm(s, 3));
        // The second peer needs 100 s as well, and gets 120 s.
        s.testbed.borrow_mut().end_slowdowns();
        s.run_for(secs(105));
        assert!(has_caught_up(s, P0) && !has_alarm(s, 3));
    });
}

/// Regression test: the failures were only logged.
#[test]
fn failing_snapshots_raise_an_alarm_until_one_succeeds() {
    scenario_with(state_machines, |s| {
        s.testbed.borrow().cluster.nodes[&2].journal.set_fails_snapshots(true);
        fill_new_log(s, 1, 200_000);
        s.run_for(secs(12));
        assert_eq!([1, 2].map(|node| has_alarm(s, node)), [false, true]);
        assert!(report(s, 2).failed_snapshots > 1);
        s.testbed.borrow_mut().end_slowdowns();
        s.run_for(secs(7));
        assert!(!has_alarm(s, 2));
    });
}

/// Regression test: only the snapshots that a node took for itself could raise the alarm.
#[test]
fn failing_snapshots_for_a_peer_raise_an_alarm_on_the_senders() {
    scenario_with(states_on_disk, |s| {
        make_node_3_need_snapshot(s, &[P0]);
        [1, 2]
            .into_iter()
            .for_each(|node| s.testbed.borrow().cluster.nodes[&node].journal.set_fails_snapshots(true));
        s.start(3);
        s.run_for(secs(14));
        assert_eq!([1, 2].map(|node| has_alarm(s, node)), [true; 2]);
        s.testbed.borrow_mut().end_slowdowns();
        s.run_for(secs(12));
        assert!(has_caught_up(s, P0) && !has_alarm(s, 1) && !has_alarm(s, 2));
    });
}
