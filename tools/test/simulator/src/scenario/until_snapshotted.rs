//! The retention until snapshotted, which removes the records that the snapshots of a state machine cover. The checkers
//! verify throughout that no record goes too early (invariants 10 and 42), and that each state machine's results match
//! the complete history of its log.

use super::members::restart_wiped;
use super::*;
use tidelog_net::client::LogOptions;
use tidelog_net::client::logs::LogChange;
use tidelog_net::reads::Target;

/// Runs state machines on the nodes below `first_log_only`. About half of them keep their state on disk, and they take
/// snapshots only on request.
fn state_machines_below(first_log_only: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        profile.limit_follower_lag();
        profile.snapshot_interval = None;
        (profile.state_machines, profile.state_machine_profile.on_disk) = (true, 2);
        profile.state_machine_profile.log_only_from = Some(first_log_only);
    }
}

fn create_log(s: &Scenario, options: LogOptions) -> PartitionId {
    s.wait(s.client().handle.cluster().create_log("kv", options)).unwrap().partition(0).id()
}

/// Appends five records, and returns the end of the log.
fn append(s: &Scenario, id: PartitionId) -> Offset {
    let client = s.client();
    (0..5).map(|_| s.wait(client.append(id)).unwrap().offsets.end).max().unwrap()
}

fn snapshot(s: &Scenario, id: PartitionId, node: u64) {
    s.wait(s.client().request(ClientRequest::snapshot(id, Target::Node(NodeId(node))))).unwrap();
}

/// The first offset that readers see, according to the leader.
fn start(s: &Scenario, id: PartitionId) -> Option<Offset> {
    Some(s.replica(s.current_leader(id)?, id)?.state().start())
}

fn wait_for_start(s: &Scenario, id: PartitionId, offset: Offset) {
    s.wait_until(WAIT_TIMEOUT, "the start of the log advances", || start(s, id) == Some(offset));
}

fn assert_start_stays(s: &Scenario, id: PartitionId, offset: Offset) {
    s.assert_throughout(secs(5), "the start of the log stays", || {
        start(s, id).is_none_or(|start| start == offset)
    });
}

#[test]
fn snapshot_removes_only_covered_records_and_then_log_is_idle() {
    scenario_with(state_machines_below(4), |s| {
        let id = create_log(s, LogOptions::until_snapshotted());
        let covered_end = append(s, id);
        assert_start_stays(s, id, Offset(0));
        snapshot(s, id, s.leader(id));
        append(s, id);
        wait_for_start(s, id, covered_end);
        let last_index = || s.replica(s.leader(id), id).unwrap().watermarks().last;
        let last_index_before = last_index();
        assert_start_stays(s, id, covered_end);
        assert_eq!(last_index(), last_index_before);
    });
}

#[test]
fn snapshots_remove_nothing_until_log_is_altered() {
    scenario_with(state_machines_below(4), |s| {
        let id = create_log(s, LogOptions::until_trimmed());
        let end = append(s, id);
        let cluster = s.client().handle.cluster();
        snapshot(s, id, s.leader(id));
        assert!(!s.wait(cluster.create_log("kv", LogOptions::until_snapshotted())).unwrap().is_new());
        assert_start_stays(s, id, Offset(0));
        s.wait(cluster.alter_log("kv", LogChange::new().until_snapshotted(true))).unwrap();
        wait_for_start(s, id, end);
    });
}

#[test]
fn cursor_holds_snapshotted_records() {
    scenario_with(state_machines_below(4), |s| {
        let id = create_log(s, LogOptions::until_snapshotted());
        let end = append(s, id);
        let partition = s.client().partition(id);
        s.wait(partition.set_cursor("audit", Offset(2))).unwrap();
        snapshot(s, id, s.leader(id));
        wait_for_start(s, id, Offset(2));
        assert_start_stays(s, id, Offset(2));
        s.wait(partition.delete_cursor("audit")).unwrap();
        wait_for_start(s, id, end);
    });
}

/// With node 2 down and node 3 log-only, the loss of node 1 alone would lose the state of the removed records.
#[test]
fn snapshotted_records_stay_until_majority_has_state() {
    scenario_with(state_machines_below(3), |s| {
        let id = create_log(s, LogOptions::until_snapshotted());
        s.kill(2);
        s.wait_until(WAIT_TIMEOUT, "node 1 leads", || s.current_leader(id) == Some(1));
        let end = append(s, id);
        snapshot(s, id, 1);
        assert_start_stays(s, id, Offset(0));
        s.start(2);
        wait_for_start(s, id, end);
    });
}

/// The follower has no snapshot of its own when the leader removes the records, and then all nodes lose power.
#[test]
fn follower_without_snapshot_rebuilds_state_after_leader_is_lost() {
    scenario_with(state_machines_below(4), |s| {
        let id = create_log(s, LogOptions::until_snapshotted());
        let end = append(s, id);
        let old_leader = s.leader(id);
        snapshot(s, id, old_leader);
        wait_for_start(s, id, end);
        s.run_for(secs(3));
        s.nodes().into_iter().for_each(|node| s.crash(node));
        s.others(old_leader).into_iter().for_each(|node| s.start(node));
        let client = s.client();
        s.leader(id);
        assert!((0..3).any(|_| s.wait(client.append(id)).unwrap().result().is_ok()));
    });
}

#[test]
fn replaced_node_recovers_state_of_removed_records() {
    scenario_with(state_machines_below(4), |s| {
        let id = create_log(s, LogOptions::until_snapshotted());
        let end = append(s, id);
        s.run_for(secs(1));
        s.nodes().into_iter().for_each(|node| snapshot(s, id, node));
        wait_for_start(s, id, end);
        s.wait_until(WAIT_TIMEOUT, "all replicas have removed the records", || {
            s.nodes().into_iter().all(|node| s.replica(node, id).unwrap().watermarks().low_water.0 > end.0)
        });
        restart_wiped(s, 3);
        s.admit(3, true).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the new replica votes", || {
            s.replica(3, id).is_some_and(|replica| {
                // The empty replica knows only the initial configuration, in which the lost directory votes.
                let members = replica.configuration();
                replica.watermarks().high_water > Index::ZERO
                    && members.contains(replica.member())
                    && members.is_voter(NodeId(3))
            })
        });
        s.make_leader(3, id);
        let client = s.client();
        assert!((0..3).any(|_| s.wait(client.append(id)).unwrap().result().is_ok()));
    });
}
