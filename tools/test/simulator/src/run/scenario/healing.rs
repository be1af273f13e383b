//! Hosts with several drives, and a cluster that heals without an operator (invariant 50).

use super::members::wait_of;
use super::*;

/// The shortest `heal-after`.
const HEAL_AFTER: Duration = secs(15);
/// The time until a node counts as away, and a few intervals for elections.
const NOTICED: Duration = secs(15);

/// Hosts with two drives each. Node `hosts + n` is the sibling of node `n`, and joins later.
fn two_drives(hosts: u64) -> impl Fn(&mut Profile) {
    move |profile| {
        (profile.hosts, profile.partitions) = (hosts, 4);
        (profile.nodes, profile.later_nodes) = ((1..=hosts).collect(), (hosts + 1..=2 * hosts).collect());
    }
}

fn admit_later_nodes(s: &Scenario) {
    let later = s.run.borrow().profile.later_nodes.clone();
    for node in later {
        s.start_joining(node);
        s.admit(node, false).unwrap();
    }
}

/// Waits until nothing moves and every node has replicas, and then turns healing on.
fn settle(s: &Scenario, heal_after: Duration) {
    let nodes = s.nodes();
    s.until(PATIENCE, "every node has replicas", || {
        s.map(|map| nodes.iter().all(|it| map.holds(NodeId(*it))))
    });
    while s.advance(secs(3), || s.map(|map| map.orders().next().is_some())) {
        s.rest();
    }
    s.wait(s.client().core().set(Some(heal_after), None)).unwrap();
}

fn moves(s: &Scenario) -> u64 {
    s.run.borrow().checkers.maps.moves()
}

/// Waits until every partition and the core have three voters again, and the node is none of them.
fn wait_healed(s: &Scenario, node: u64) {
    s.until(HEAL_AFTER + NOTICED + PATIENCE, "all copies have returned", || {
        let is_whole = |map: &PartitionMap| map.all().all(|(_, held)| held.members.voters.len() == 3);
        s.map(|map| !map.holds(NodeId(node)) && map.orders().next().is_none() && is_whole(map))
            && s.leading(CORE).is_some_and(|leader| {
                let voters = s.run.borrow().cluster.voters(leader, CORE.0);
                voters.len() >= 3 && !voters.contains(&node)
            })
    });
}

/// One partition after the other takes an append.
fn appending_to_all(s: &Scenario, pause: Duration) -> Load<Result<Appended, Error>> {
    let (count, mut next) = (s.partitions().len() as u64 - 1, 0);
    s.client().repeat(pause, async move |client| {
        next += 1;
        client.append(PartitionId(next % count)).await
    })
}

/// Two drives are lost one after the other, the core leader's first. The seed decides how. The checkers find a lost record,
/// and two voters on one host.
#[test]
fn failed_wiped_and_rolled_back_drives_are_healed() {
    scenario_with(two_drives(3), |s| {
        admit_later_nodes(s);
        settle(s, HEAL_AFTER);
        let (load, mut random) = (appending_to_all(s, ms(50)), Random::new(s.world.seed()));
        let mut node = s.leader(CORE);
        let host = node % 3;
        for round in 0..2 {
            s.pass(ms(random.below(1000)));
            match (s.world.seed() + round) % 3 {
                0 => s.crash(node),
                1 => {
                    s.wipe(node);
                    s.start(node);
                }
                _ => {
                    s.crash(node);
                    let older = s.world.disk_image(node);
                    s.start(node);
                    s.pass(secs(3));
                    s.progress(&load, 20);
                    s.checked(|run| run.start_on_older_disk(node, &older));
                    // The others exclude it, so it follows no leader.
                    s.isolated.borrow_mut().insert(node);
                }
            }
            wait_healed(s, node);
            s.progress(&load, 8);
            // The sibling has taken the copies, and must stay.
            let others = Vec::from_iter(s.nodes().into_iter().filter(|other| other % 3 != host));
            s.crash_for_good(node);
            s.remove(node);
            node = *random.pick(&others).expect("two other hosts");
        }
        s.wait(load.finish());
    });
}

impl Scenario {
    /// Ends a node whose drive the test does not need any more. The checkers get its own disk back.
    fn crash_for_good(&self, node: u64) {
        if self.run.borrow().impostors.contains_key(&node) {
            self.run.borrow_mut().take_own_disk_back(node);
        } else if self.world.is_up(node) {
            self.crash(node);
        }
    }
}

#[test]
fn a_cut_zone_and_a_maintenance_move_no_data() {
    let shape = |profile: &mut Profile| {
        (profile.nodes, profile.zones, profile.partitions) = ((1..=6).collect(), 3, 4)
    };
    scenario_with(shape, |s| {
        settle(s, HEAL_AFTER);
        let (before, core) = (moves(s), s.client_of(&[1, 2]).core());
        [3, 6].into_iter().for_each(|node| s.isolate(node));
        s.throughout(HEAL_AFTER + NOTICED, "a zone is not healed", || moves(s) == before);
        assert!(wait_of(s, "healing_held").waits_for.contains("too many are away"));
        s.heal();
        s.wait(core.maintain(vec![NodeId(4)], secs(40))).unwrap();
        s.stop(4);
        s.throughout(secs(40), "a node in maintenance is not healed", || moves(s) == before);
        wait_healed(s, 4);
    });
}

#[test]
#[ignore = "an hour of simulated time"]
fn a_node_that_fails_every_minute_is_healed_despite_elections_and_gets_nothing_back() {
    const MINUTE: Duration = secs(60);
    let shape = |profile: &mut Profile| (profile.nodes, profile.partitions) = ((1..=4).collect(), 4);
    scenario_with(shape, |s| {
        settle(s, 15 * MINUTE);
        let (mut began, mut healed) = (None, None);
        for minute in 0..45 {
            s.kill(4);
            s.pass(MINUTE / 4);
            s.start(4);
            if minute % 5 == 4 {
                let leader = s.leader(CORE);
                s.kill(leader);
                s.leader(CORE);
                s.start(leader);
            }
            s.pass(3 * MINUTE / 4);
            s.leader(CORE);
            began = began.or(s.map(|map| map.is_healed(NodeId(4))).then_some(minute));
            healed = healed.or(s.map(|map| !map.holds(NodeId(4))).then(|| moves(s)));
        }
        assert!(began.is_some_and(|minute| minute < 30), "{began:?}");
        assert_eq!(healed, Some(moves(s)));
    });
}

#[test]
fn three_small_hosts_are_replaced_by_large_ones_under_load() {
    let shape = |profile: &mut Profile| {
        (profile.hosts, profile.partitions, profile.later_nodes) = (6, 4, vec![4, 5, 6]);
        profile.shards = vec![1, 1, 1, 4, 4, 4];
    };
    scenario_with(shape, |s| {
        let load = appending_to_all(s, ms(20));
        admit_later_nodes(s);
        for node in 1..=3 {
            s.progress(&load, 8);
            s.remove(node);
            s.stop(node);
        }
        s.progress(&load, 8);
        // Each of the four partitions lies in another shard.
        assert!(s.partitions().into_iter().all(|partition| s.voters(partition) == [4, 5, 6]));
        let results = s.wait(load.finish());
        assert!(
            !results.iter().any(|result| matches!(result, Err(Error::Unavailable { .. }))),
            "{results:?}"
        );
        s.converge();
    });
}
