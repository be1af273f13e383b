use super::*;
use tidelog_types::filled;

fn node(node: u64, role: &str, last: (u64, u64), high_water: u64, damaged: u64) -> NodeStatus {
    let (last_generation, last) = last;
    let (role, voters) = (role.into(), vec![1, 2, 3, 4, 5]);
    let generation = last_generation;
    let replica =
        filled!(PartitionStatus { role, generation, last_generation, last, high_water, damaged, voters });
    filled!(NodeStatus { node, partitions: vec![replica] })
}

fn found_among(nodes: &[NodeStatus]) -> Found {
    let call = RollCall { answered: nodes.to_vec(), ..RollCall::default() };
    Found::survey(0..1, &call, &Mapped::new()).remove(0)
}

/// The plan said that a majority answered, and that nothing had to be done.
#[test]
fn a_barred_replica_is_no_voter_that_is_left() {
    let mut nodes = [1, 2, 3].map(|id| node(id, "follower", (2, 90 + id), 90, 0));
    assert_eq!(found_among(&nodes).outcome, Outcome::Waits);
    nodes[2].partitions[0].barred = true;
    let found = found_among(&nodes);
    assert_eq!((found.outcome, found.node, found.missing), (Outcome::Recoverable, Some(2), [3, 4, 5].into()));
}

/// A learner that was asleep while the others went on stayed behind for ever, and with it the grants of the consistent core.
#[test]
fn silent_learners_are_asked_for() {
    let mut left = node(5, "follower", (2, 90), 90, 0);
    left.partitions[0].learners = vec![6, 7];
    let found = found_among(&[left]);
    assert_eq!(found.outcome, Outcome::Recoverable);
    assert_eq!(found.silent, Nodes::from([1, 2, 3, 4, 6, 7]));
    assert!(found.text().contains("the nodes 1,2,3,4,6,7 must answer"), "{}", found.text());
}

/// The target of a move had no replica yet. It was taken for silent, and could not be named as lost either.
#[test]
fn a_member_that_answers_without_a_replica_is_not_waited_for() {
    let left = node(1, "follower", (2, 90), 90, 0);
    let open = filled!(NodeStatus { node: 2, shards: 1, scrub: vec![Default::default()] });
    let opening = filled!(NodeStatus { node: 3, shards: 2, scrub: vec![Default::default()] });
    assert_eq!(found_among(&[left, open, opening]).silent, Nodes::from([3, 4, 5]));
}

/// An interrupted recovery was given again for another node. The first one came back, and the plan said that all was well.
#[test]
fn two_nodes_that_each_went_on_alone_are_named() {
    let alone = |id| {
        let mut alone = node(id, "leader", (GENERATIONS_LEFT_OUT + id, 91), 91, 0);
        alone.partitions[0].generation = GENERATIONS_LEFT_OUT + id;
        alone.partitions[0].voters = vec![id];
        alone
    };
    let found = found_among(&[alone(1), alone(2)]);
    assert_eq!((found.node, found.also_led_by), (Some(2), Some(1)));
    assert!(found.text().contains("went on without the other"), "{}", found.text());
    // The lost majority runs again, and has learned the generation through a node that had not got the recovery's entry.
    let mut old = alone(3);
    old.partitions[0].voters = vec![1, 2, 3, 4, 5];
    assert_eq!(found_among(&[alone(2), old.clone()]).also_led_by, Some(2));
    // The two depose each other in turn.
    let mut deposed = alone(2);
    deposed.partitions[0].role = "follower".into();
    assert_eq!(found_among(&[deposed, old]).also_led_by, Some(2));
}

/// The newest log is the one of the highest generation, not the longest one; a damaged one cannot go on.
#[test]
fn the_newest_whole_log_goes_on() {
    let look = |nodes: &[NodeStatus]| {
        let found = found_among(nodes);
        (found.outcome, found.node, found.kept_to, found.committed_to)
    };
    let (long, newer) = (node(1, "follower", (2, 90), 70, 0), node(2, "candidate", (3, 80), 75, 0));
    let damaged = node(3, "follower", (3, 95), 95, 1);
    assert_eq!(look(&[long.clone(), newer.clone()]), (Outcome::Recoverable, Some(2), 80, 75));
    assert_eq!(look(&[newer.clone(), damaged.clone()]), (Outcome::Recoverable, Some(2), 80, 95));
    assert!(found_among(&[newer.clone(), damaged.clone()]).text().contains("surely lost: entries 81 to 95"));
    assert_eq!(look(std::slice::from_ref(&damaged)).0, Outcome::Damaged);
    assert_eq!(look(&[long.clone(), newer.clone(), damaged]).0, Outcome::Waits);
    assert_eq!(look(&[long, node(2, "leader", (3, 80), 75, 0)]).0, Outcome::Works);
    // One that goes on alone leads once its disk has that.
    let mut alone = node(1, "leader", (70_000, 91), 90, 0);
    alone.partitions[0].voters = vec![1];
    alone.partitions[0].configuration = 91;
    assert_eq!(look(std::slice::from_ref(&alone)).0, Outcome::Waits);
    alone.partitions[0].high_water = 91;
    assert_eq!(look(&[alone]).0, Outcome::Works);
    assert_eq!(look(&[]).0, Outcome::Gone);
    // Those that were given up as lost run again, and have a leader of their own.
    let again = [node(1, "leader", (70_000, 91), 91, 0), node(2, "leader", (3, 91), 91, 0)];
    let mut again = again.to_vec();
    // They have held an election since.
    (again[0].partitions[0].generation, again[1].partitions[0].generation) = (1 + GENERATIONS_LEFT_OUT, 2);
    let found = found_among(&again);
    assert_eq!((found.node, found.also_led_by), (Some(1), Some(2)));
    assert!(found.text().contains("two logs serve clients"), "{}", found.text());
    assert_eq!(found_among(&[newer]).missing, Nodes::from([1, 3, 4, 5]));
}

/// The node that was to go on may be one that does not answer, and may have gone on.
#[test]
fn a_replica_that_waits_in_vain_is_released_only_when_all_nodes_are_heard() {
    let mut nodes = [1, 2, 3, 5].map(|id| node(id, "follower", (2, 90), 90, 0));
    let waits = &mut nodes[3].partitions[0];
    (waits.awaits_recovery, waits.generation) = (true, 2 + 2 * GENERATIONS_LEFT_OUT);
    let found = found_among(&nodes);
    assert_eq!((&found.stranded, &found.silent), (&Nodes::from([5]), &Nodes::from([4])));
    assert!(found.text().contains("the nodes 5 wait for a recovery"), "{}", found.text());
    // Node 4 has gone on, and was restarted a moment ago.
    let mut all = nodes.to_vec();
    all.push(node(4, "follower", (2 + 3 * GENERATIONS_LEFT_OUT, 91), 90, 0));
    assert_eq!(found_among(&all).stranded, Nodes::new());
}

/// The plan said that all was well while only one of two logs had a leader.
#[test]
fn a_replica_that_contradicts_its_leader_is_named() {
    let mut nodes = [node(1, "leader", (2, 90), 90, 0), node(2, "follower", (2, 90), 90, 0)];
    assert!(found_among(&nodes).is_well());
    nodes[1].partitions[0].contradicted = true;
    let found = found_among(&nodes);
    assert!(
        !found.is_well() && found.text().contains("the nodes 2 have other committed entries"),
        "{}",
        found.text()
    );
}

/// The plan said that the partition works, and named the leader of the lost majority.
#[test]
fn the_lost_majority_does_not_stand_for_a_recovered_log_without_a_leader() {
    let mut left = node(1, "follower", (2 + 3 * GENERATIONS_LEFT_OUT, 95), 95, 0);
    left.partitions[0].voters = vec![1, 2];
    let found = found_among(&[left, node(3, "follower", (3, 99), 99, 0), node(5, "leader", (3, 99), 99, 0)]);
    assert_eq!((found.outcome, found.node, found.also_led_by), (Outcome::Recoverable, Some(1), Some(5)));
    assert!(found.text().contains("node 5 leads the voters 3,5, which were given up"), "{}", found.text());
}
