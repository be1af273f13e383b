//! The scrubbing of snapshots and small files, which a running node replaces from its memory.

use super::*;
use crate::corruption::{RecordPart, locate_entry_byte};
use tidelog::status::AlarmKind;
use tidelog_net::client::LogOptions;
use tidelog_net::reads::Target;
use tidelog_types::limits::PAGE_BYTES;

/// The values of `StateMachineProfile::on_disk` with which no state, or every state, is on disk.
const IN_MEMORY: u64 = 0;
const ON_DISK: u64 = 4;

/// Runs state machines that take snapshots only on request, and scrubs every second.
fn scrubbed_state_machines(on_disk: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        profile.scrub_often();
        profile.limit_follower_lag();
        profile.snapshot_interval = None;
        (profile.state_machines, profile.state_machine_profile.on_disk) = (true, on_disk);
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

fn trim(s: &Scenario, id: PartitionId, end: Offset) {
    s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(end.0);
    s.wait(s.client().partition(id).trim(end)).unwrap();
}

/// Takes a snapshot of all committed entries on a node, and returns its path.
fn snapshot(s: &Scenario, id: PartitionId, node: u64) -> String {
    s.run_for(secs(1));
    s.wait(s.client().request(ClientRequest::snapshot(id, Target::Node(NodeId(node))))).unwrap();
    let covered = s.replica(node, id).unwrap().log().snapshot();
    format!("/data/node/snap/{}/{}-{}.snap", id.0, covered.index, covered.generation)
}

/// Flips a bit in the last page of a file.
fn corrupt(s: &Scenario, node: u64, path: &str) {
    let bytes = s.world.read_raw(node, path).expect("the file exists").len();
    assert!(s.world.flip_bit(node, path, (bytes - PAGE_BYTES + 20) as u64));
}

/// Corrupts a snapshot, and waits until the node reports it. The node cannot replace the file until the returned path
/// is removed, because a directory occupies the temporary name.
fn corrupt_and_block_replacement(s: &Scenario, node: u64, path: &str) -> String {
    let obstacle = format!("{path}.tmp/obstacle");
    s.world.make_directory(node, &obstacle);
    corrupt(s, node, path);
    s.wait_until(WAIT_TIMEOUT, "the corrupt file is reported", || corrupt_files(s, node) == 1);
    obstacle
}

fn corrupt_files(s: &Scenario, node: u64) -> u64 {
    s.status(node).scrub.iter().map(|scrub| scrub.corrupt_files).sum()
}

/// Asserts that the node has found this many corrupt files, and has replaced them all.
#[track_caller]
fn assert_replaced(s: &Scenario, node: u64, count: usize) {
    let status = s.status(node);
    let found_count: u64 = status.reports.iter().map(|report| report.corruption_found).sum();
    assert_eq!((found_count, corrupt_files(s, node)), (count as u64, 0), "node {node}");
    assert!(status.alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corruption));
}

#[test]
fn cluster_restarts_after_every_snapshot_was_corrupt() {
    for (nodes, on_disk) in [(1, IN_MEMORY), (3, IN_MEMORY), (3, ON_DISK)] {
        let configure = |profile: &mut Profile| {
            scrubbed_state_machines(on_disk)(profile);
            (profile.nodes, profile.replication) = ((1..=nodes as u64).collect(), nodes);
        };
        scenario_with(configure, |s| {
            let id = create_log(s, LogOptions::until_trimmed());
            s.wait(s.client().core().put("a", "1")).unwrap();
            trim(s, id, append(s, id));
            for node in s.nodes() {
                for partition in [id, CORE] {
                    corrupt(s, node, &snapshot(s, partition, node));
                }
            }
            s.run_for(secs(5));
            for node in s.nodes() {
                assert_replaced(s, node, 2);
                assert!(s.replica(node, CORE).unwrap().watermarks().low_water > Index(1));
            }
            s.nodes().into_iter().for_each(|node| s.crash(node));
            s.start_all();
            s.leader(CORE);
            assert_eq!(s.wait(s.client().core().get("a")).unwrap().unwrap().value, b"1");
            s.leader(id);
            append(s, id);
        });
    }
}

/// Regression test: the whole node did not start, although its peers had both the entry and the state.
#[test]
fn peers_repair_replica_whose_snapshot_and_log_are_both_corrupt() {
    let configure = |profile: &mut Profile| {
        profile.avoid_redundant_copies();
        (profile.state_machines, profile.snapshot_interval) = (true, None);
    };
    scenario_with(configure, |s| {
        let id = create_log(s, LogOptions::until_trimmed());
        append(s, id);
        let path = snapshot(s, id, 2);
        let covered = s.replica(2, id).unwrap().log().snapshot().index;
        let end = append(s, id).max(append(s, id));
        s.crash(2);
        let batch = s.testbed.borrow().checkers.log(2, id.0).unwrap().entry(covered.0).unwrap().batch;
        let (segment, offset) =
            locate_entry_byte(&s.world, (2, 0), batch, (id.0, covered.0), RecordPart::Header).unwrap();
        assert!(s.world.flip_bit(2, segment, offset) && s.world.flip_bit(2, path, 20));
        s.testbed.borrow_mut().atlas.record_corrupt_batch((2, 0), batch);
        s.start(2);
        assert_eq!(s.replica(2, id).expect("the node starts").log().corrupt_from(Index(1)), Some(covered));
        s.wait_until(WAIT_TIMEOUT, "the replica has its log and its state again", || {
            let has_state = s.testbed.borrow().cluster.nodes[&2].journal.state_of(id).0 == end.0;
            has_state && !s.replica(2, id).unwrap().log().is_corrupt()
        });
    });
}

#[test]
fn replica_with_corrupt_snapshot_is_not_a_usable_copy() {
    for on_disk in [IN_MEMORY, ON_DISK] {
        scenario_with(scrubbed_state_machines(on_disk), |s| {
            let id = create_log(s, LogOptions::until_snapshotted());
            let end = append(s, id);
            let leader = s.leader(id);
            let block = |node| (node, corrupt_and_block_replacement(s, node, &snapshot(s, id, node)));
            let obstacles = Vec::from_iter(s.others(leader).into_iter().map(block));
            snapshot(s, id, leader);
            let start = || s.replica(leader, id).unwrap().state().start();
            s.assert_throughout(secs(5), "no majority has a usable copy", || start() == Offset(0));
            obstacles.iter().for_each(|(node, obstacle)| assert!(s.world.remove(*node, obstacle)));
            s.wait_until(WAIT_TIMEOUT, "the start of the log advances", || start() == end);
        });
    }
}

/// Stops a follower, and removes entries that it needs from the other nodes. Returns the partition, the follower, and
/// the path of the snapshot that both other nodes have.
fn leave_follower_behind(s: &Scenario) -> (PartitionId, u64, String) {
    let id = create_log(s, LogOptions::until_trimmed());
    let follower = s.others(s.leader(id))[0];
    s.stop(follower);
    trim(s, id, append(s, id));
    let paths = Vec::from_iter(s.others(follower).into_iter().map(|node| snapshot(s, id, node)));
    assert_eq!(paths[0], paths[1]);
    s.wait_until(WAIT_TIMEOUT, "the trimmed entries are removed", || {
        s.others(follower)
            .into_iter()
            .all(|node| s.replica(node, id).unwrap().watermarks().low_water > Index(5))
    });
    (id, follower, paths[0].clone())
}

fn has_begun_fetch(s: &Scenario, node: u64, path: &str) -> bool {
    s.world.files(node).iter().any(|(file, _)| file.starts_with(path))
}

fn wait_for_installation(s: &Scenario, node: u64, id: PartitionId) {
    s.wait_until(secs(20), "the follower installs a snapshot", || {
        s.replica(node, id).is_some_and(|replica| replica.log().snapshot().index > Index(5))
    });
}

#[test]
fn corrupt_snapshot_is_not_offered_to_a_peer() {
    scenario_with(scrubbed_state_machines(IN_MEMORY), |s| {
        let (id, follower, path) = leave_follower_behind(s);
        let block = |node| (node, corrupt_and_block_replacement(s, node, &path));
        let obstacles = Vec::from_iter(s.others(follower).into_iter().map(block));
        s.start(follower);
        s.assert_throughout(secs(5), "no chunk is sent", || !has_begun_fetch(s, follower, &path));
        obstacles.iter().for_each(|(node, obstacle)| assert!(s.world.remove(*node, obstacle)));
        wait_for_installation(s, follower, id);
    });
}

#[test]
fn peer_that_was_fetching_a_corrupt_snapshot_gets_its_replacement() {
    let configure = |profile: &mut Profile| {
        scrubbed_state_machines(IN_MEMORY)(profile);
        profile.scrub_every(secs(10));
    };
    scenario_with(configure, |s| {
        let (id, follower, path) = leave_follower_behind(s);
        // Only the leader can supply the snapshot.
        let source = s.leader(id);
        let other = s.others(follower).into_iter().find(|node| *node != source).unwrap();
        corrupt_and_block_replacement(s, other, &path);
        // The fetch must begin before the leader's next pass, so it begins just after one.
        let passes = || s.status(source).scrub[0].passes;
        let earlier_passes = passes();
        s.wait_until(WAIT_TIMEOUT, "a pass ends", || passes() > earlier_passes);
        s.run_for(secs(1));
        corrupt(s, source, &path);
        s.start(follower);
        s.wait_until(secs(5), "the fetch begins", || has_begun_fetch(s, follower, &path));
        wait_for_installation(s, follower, id);
        assert!(s.world.read_raw(follower, &path).is_some(), "the replacement has the same name");
    });
}

#[test]
fn small_files_of_every_shard_are_replaced() {
    let configure = |profile: &mut Profile| {
        two_shards(profile);
        profile.scrub_often();
    };
    scenario_with(configure, |s| {
        // After a restart, the node knows some of the files only from reading them.
        s.run_for(secs(1));
        s.stop(1);
        s.start(1);
        s.run_for(secs(3));
        let names = ["identity", "identity-0001", "peers", "peers-0001", "time", "time-0001", "addresses"];
        let paths = names.map(|name| format!("/data/node/{name}"));
        let contents = || paths[2..].iter().map(|path| s.world.durable_contents(1, path));
        let intact_contents = Vec::from_iter(contents());
        paths.iter().for_each(|path| corrupt(s, 1, path));
        s.run_for(secs(3));
        assert_replaced(s, 1, paths.len());
        paths.iter().for_each(|path| assert!(s.world.remove(1, path)));
        s.run_for(secs(3));
        assert_replaced(s, 1, 2 * paths.len());
        assert!(contents().eq(intact_contents));
        s.crash(1);
        s.start(1);
        s.wait_for_convergence();
    });
}
