//! A shard takes one snapshot at a time, and fetches one at a time. Every partition and every peer has its turn.

use super::*;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::reads::Target;

const LAST: PartitionId = PartitionId(2);
const ALL: [PartitionId; 3] = [P0, PartitionId(1), LAST];

fn states_on_disk(profile: &mut Profile) {
    profile.leave_behind();
    (profile.partitions, profile.machines, profile.states.on_disk) = (3, true, 4);
}

fn refuse_snapshots(s: &Scenario, node: u64, partition: PartitionId) {
    s.run.borrow().cluster.nodes[&node].journal.refuse_snapshots(partition);
}

/// Kills node 3, and appends until the others have removed the entries that it lacks.
fn leave_behind(s: &Scenario, partitions: &[PartitionId]) {
    s.kill(3);
    let client = s.client();
    for &partition in partitions {
        s.leader(partition);
        let first = s.wait(client.append(partition)).unwrap().position.index;
        let low_water = |node| s.replica(node, partition).expect("it runs").marks().low_water;
        while low_water(1).min(low_water(2)) <= first.next() {
            s.wait(client.append_with(partition, AppendOptions::new(), &"x".repeat(2000))).unwrap();
        }
    }
}

/// Whether the state machine of node 3 has caught up. Its high-water mark also rises without a snapshot, by a base.
fn has_caught_up(s: &Scenario, partition: PartitionId) -> bool {
    let applied = |node| s.status(node).partitions.iter().find(|it| it.partition == partition)?.applied;
    applied(3) >= applied(1)
}

#[track_caller]
fn comes_back(s: &Scenario, partition: PartitionId) {
    s.start(3);
    s.until(PATIENCE, "node 3 gets a snapshot", || has_caught_up(s, partition));
}

/// Seed 304825204: two partitions took turns for ever, because the lowest id came first.
#[test]
fn partitions_that_find_no_snapshot_let_another_one_fetch() {
    scenario_with(states_on_disk, |s| {
        leave_behind(s, &ALL);
        for partition in &ALL[..2] {
            [1, 2].into_iter().for_each(|node| refuse_snapshots(s, node, *partition));
        }
        comes_back(s, LAST);
        assert!(!ALL[..2].iter().any(|partition| has_caught_up(s, *partition)));
    });
}

#[test]
fn a_follower_gives_the_snapshot_that_the_leader_lacks() {
    scenario_with(states_on_disk, |s| {
        leave_behind(s, &[P0]);
        let leader = s.leader(P0);
        refuse_snapshots(s, leader, P0);
        comes_back(s, P0);
        assert_eq!(s.leader(P0), leader);
    });
}

#[test]
fn partitions_that_always_want_a_snapshot_let_another_one_take_its_own() {
    let shape = |profile: &mut Profile| (profile.partitions, profile.machines) = (3, true);
    scenario_with(shape, |s| {
        let snapshot = |partition| ClientRequest::snapshot(partition, Target::Node(NodeId(1)));
        s.world.slow_disk(1, 30);
        let loads = [P0, P0, ALL[1], ALL[1]].map(|partition| {
            s.client().repeat(ms(1), async move |client: &Client| {
                client.append(partition).await?;
                client.request(snapshot(partition)).await
            })
        });
        let client = s.client();
        s.wait(client.append(LAST)).unwrap();
        s.progress(&loads[0], 3);
        let before = loads[0].successes();
        s.wait(client.request(snapshot(LAST))).unwrap();
        assert!(loads[0].successes() <= before + 2);
    });
}
