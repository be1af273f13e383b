//! Scenarios in which a leader has just caught up itself, and must then supply a snapshot point. A bug dropped
//! retained records in them, or committed nothing.

use super::*;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::client::{ConsistencyLevel, LogOptions};
use tidelog_net::reads::Target;

fn five_voters(state_machines: bool) -> impl Fn(&mut Profile) {
    move |profile| {
        (profile.nodes, profile.replication) = ((1..=5).collect(), 5);
        profile.limit_follower_lag();
        (profile.state_machines, profile.state_machine_profile.on_disk) = (state_machines, 0);
        (profile.election_timeout, profile.snapshot_interval) = (secs(3), None);
        profile.in_flight_bytes = 8 << 10;
    }
}

fn append(s: &Scenario, client: &Client, id: PartitionId, records: usize) -> Appended {
    let text = "x".repeat(1500);
    let appends = (0..records).map(|_| s.wait(client.append_with(id, AppendOptions::new(), &text)).unwrap());
    appends.last().expect("at least one record is appended")
}

fn is_readable(s: &Scenario, id: PartitionId, from: Offset, node: u64) -> Result<(), Error> {
    let read = ClientRequest::read(id, from.., ConsistencyLevel::Local).at(Target::Node(NodeId(node)));
    s.wait(s.client_of(&[node]).request(read)).map(drop)
}

struct Situation {
    id: PartitionId,
    /// The start of the log. Every record from here on is acknowledged and must be retained.
    start: Offset,
    /// The two nodes that are down.
    down: [u64; 2],
    /// The node that still needs a snapshot point.
    behind: u64,
}

/// Two of five voters miss a trim. One of them catches up from a snapshot point, and is killed before its next
/// high-water hint is written. Its last hint is then below the entry whose state the snapshot point carried, and it
/// needs that state to build a snapshot point as the only possible leader.
fn restart_just_after_catching_up(s: &Scenario, state_machines: bool) -> Situation {
    let log = s.wait(s.client().handle.cluster().create_log("wal", LogOptions::until_trimmed()));
    let id = log.unwrap().partition(0).id();
    let leader = s.leader(id);
    let client = s.client_of(&[leader]);
    let marks = |node| s.replica(node, id).map(|replica| replica.watermarks());
    let [fresh, behind, shorter, other] = s.others(leader)[..] else { unreachable!() };
    append(s, &client, id, 2);
    s.run_for(secs(1));
    [fresh, behind].into_iter().for_each(|node| s.stop(node));

    let first_retained = append(s, &client, id, 30);
    append(s, &client, id, 3);
    s.run_for(secs(1));
    for node in [leader, shorter, other].into_iter().filter(|_| state_machines) {
        s.wait(client.request(ClientRequest::snapshot(id, Target::Node(NodeId(node))))).unwrap();
    }
    let start = first_retained.offsets.start;
    // These entries and a narrow link let the snapshot arrive before the last entries do.
    append(s, &client, id, 50);
    s.world.shape_link(
        leader,
        fresh,
        LinkShape { bandwidth: Some(Bandwidth::mbit(1)), ..LinkShape::default() },
    );
    s.testbed.borrow_mut().checkers.commits_mut().ledger(id.0).forced_trims.insert(start.0);
    s.wait(client.partition(id).trim(start)).unwrap();
    s.run_for(secs(5));
    assert!(marks(leader).unwrap().low_water > Index(20), "the leader has removed what the two nodes need");

    // One more entry, which `shorter` misses, makes `fresh` the only candidate later.
    s.kill(shorter);
    let _last_append = client.append(id);
    s.run_for(ms(10));
    s.start(fresh);
    let last = marks(leader).unwrap().last;
    s.wait_until(WAIT_TIMEOUT, "the node has caught up", || {
        marks(fresh).is_some_and(|marks| marks.durable >= last)
            && s.replica(fresh, id).is_some_and(|replica| {
                !replica.environment().missing_state && !replica.status().snapshot_mark_pending
            })
    });
    [fresh, leader, other].into_iter().for_each(|node| s.kill(node));
    s.world.clear_shapes();
    s.kill(client.id());
    [fresh, behind, shorter].into_iter().for_each(|node| s.start(node));
    Situation { id, start, down: [leader, other], behind }
}

/// Three of five voters run and are connected, so the partition must commit.
#[test]
fn majority_commits_after_restart_that_follows_a_snapshot_point() {
    scenario_with(five_voters(false), |s| {
        let Situation { id, .. } = restart_just_after_catching_up(s, false);
        s.run_for(secs(120));
        assert!(s.current_leader(id).is_some(), "a majority runs, but nothing is committed");
    });
}

/// The lagging replica must keep every record from the log start on.
#[test]
fn lagging_replica_keeps_retained_records_if_its_leader_has_just_caught_up() {
    scenario_with(five_voters(true), |s| {
        let Situation { id, start, behind, .. } = restart_just_after_catching_up(s, true);
        s.run_for(secs(30));
        is_readable(s, id, start, behind).expect("the replica has every retained record");
    });
}

/// The replica that caught up last leads while all others are replaced, so a gap in its log would spread to all of
/// them. Nodes are replaced one at a time, and each replacement finishes first.
#[test]
fn gap_of_one_replica_does_not_spread() {
    scenario_with(five_voters(true), |s| {
        let Situation { id, start, behind, down } = restart_just_after_catching_up(s, true);
        s.run_for(secs(30));
        down.into_iter().for_each(|node| s.start(node));
        s.run_for(secs(10));
        for node in s.others(behind) {
            if s.leader(id) != behind {
                s.make_leader(behind, id);
            }
            super::members::restart_wiped(s, node);
            s.admit(node, true).unwrap();
            s.wait_until(WAIT_TIMEOUT, "the new replica votes", || {
                s.replica(node, id).is_some_and(|replica| {
                    let members = replica.configuration();
                    replica.watermarks().high_water > Index::ZERO
                        && members.contains(replica.member())
                        && members.is_voter(NodeId(node))
                })
            });
            s.run_for(secs(10));
        }
        let reads = Vec::from_iter(s.nodes().into_iter().map(|node| is_readable(s, id, start, node)));
        assert!(
            reads.iter().all(Result::is_ok),
            "a replica lacks the acknowledged record {start}: {reads:?}"
        );
    });
}
