use super::*;
use tidelog_metadata::PartitionLifecycle;
use tidelog_protocol::ReplicaRole::{self, Candidate, Follower, Leader};
use tidelog_protocol::{Admin, DamageStatus, PartitionStatus, Request};
use tidelog_types::{Generation, Index, filled};

fn ids(nodes: &[u64]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn node(node: u64, role: ReplicaRole, last: (u64, u64), high_water: u64, damaged: u64) -> NodeStatus {
    let (last_generation, last, high_water) = (Generation(last.0), Index(last.1), Index(high_water));
    let (node, voters) = (NodeId(node), ids(&[1, 2, 3, 4, 5]));
    let generation = last_generation;
    let damage = (damaged > 0).then(|| filled!(DamageStatus { index: high_water, generation }));
    let replica = filled!(PartitionStatus {
        role,
        generation,
        promised: generation,
        last_generation,
        last,
        high_water,
        damaged,
        damage,
        voters
    });
    filled!(NodeStatus { node, partitions: vec![replica] })
}

fn plan_among(nodes: &[NodeStatus]) -> RecoveryPlan {
    RecoveryPlan::new(Survey { answered: nodes.to_vec(), ..Survey::default() }, None).unwrap()
}

fn found_among(nodes: &[NodeStatus]) -> PartitionPlan {
    plan_among(nodes).partitions.remove(0)
}

/// A replica of these voters that has had no leader for long. Its entries are committed up to 90.
fn survivor(id: u64, voters: &[u64], last: u64) -> NodeStatus {
    let mut survivor = node(id, Follower, (2, last), 90, 0);
    (survivor.partitions[0].voters, survivor.partitions[0].leaderless) = (ids(voters), true);
    survivor
}

/// Like `survivor`, but the log ends with a damaged entry 91.
fn torn(id: u64, voters: &[u64]) -> NodeStatus {
    let mut torn = survivor(id, voters, 91);
    torn.partitions[0].damage = Some(filled!(DamageStatus {
        index: Index(91),
        generation: Generation(2),
        generation_before: Some(Generation(2))
    }));
    torn
}

impl RecoveryPlan {
    fn accept_losing(&self, lost: impl Into<Nodes>) -> Result<Recovery, RecoveryError> {
        self.accept(&Consent { lost: lost.into(), plan: Some(self.id.clone()) })
    }
}

/// Lets the nodes persist the generations that a recovery asks for. Returns its `Recover` request.
fn prepare(recovery: &mut Recovery, nodes: &mut [NodeStatus]) -> Request {
    for _ in 0..3 {
        for asked in recovery.next(nodes).unwrap().unwrap().requests {
            let Request::Admin(Admin::PrepareRecovery { generation, chosen, .. }) = asked.request else {
                return asked.request;
            };
            let node = nodes.iter_mut().find(|node| asked.target == Target::Node(node.node)).unwrap();
            let p = &mut node.partitions[0];
            (p.generation, p.promised, p.awaits_recovery) = (generation, generation, chosen != node.node);
        }
    }
    panic!("no node is told to go on");
}

/// Regression: the plan said that a majority answered, and that nothing had to be done.
#[test]
fn a_barred_replica_is_no_voter_that_is_left() {
    let mut nodes = [1, 2, 3].map(|id| node(id, Follower, (2, 90 + id), 90, 0));
    assert_eq!(found_among(&nodes).outcome, RecoveryOutlook::Waits);
    nodes[2].partitions[0].excluded = true;
    let found = found_among(&nodes);
    assert_eq!(
        (found.outcome, found.node, found.missing),
        (RecoveryOutlook::Recoverable, Some(2), [3, 4, 5].into())
    );
}

/// Regression: a learner that was paused during the recovery stayed behind for ever, and so did the grants of the
/// consistent core.
#[test]
fn silent_learners_are_asked_for() {
    let mut left = node(5, Follower, (2, 90), 90, 0);
    left.partitions[0].learners = ids(&[6, 7]);
    let found = found_among(&[left]);
    assert_eq!(found.outcome, RecoveryOutlook::Recoverable);
    assert_eq!(found.silent, Nodes::from([1, 2, 3, 4, 6, 7]));
}

/// Regression: the target of a move had no replica yet. It counted as silent, but could not be declared lost.
#[test]
fn a_member_that_answers_without_a_replica_is_not_waited_for() {
    let left = node(1, Follower, (2, 90), 90, 0);
    let open = filled!(NodeStatus { node: NodeId(2), shards: 1, scrub: vec![Default::default()] });
    let opening = filled!(NodeStatus { node: NodeId(3), shards: 2, scrub: vec![Default::default()] });
    assert_eq!(found_among(&[left, open, opening]).silent, Nodes::from([3, 4, 5]));
}

/// Regression: an interrupted recovery was repeated for another node. The first node came back, and the plan reported
/// no problem.
#[test]
fn two_nodes_that_each_went_on_alone_are_named() {
    let alone = |id| {
        let mut alone = node(id, Leader, (Generation::ERA + id, 91), 91, 0);
        alone.partitions[0].generation = Generation(Generation::ERA + id);
        alone.partitions[0].voters = ids(&[id]);
        alone
    };
    let found = found_among(&[alone(1), alone(2)]);
    assert_eq!((found.node, found.also_led_by), (Some(2), Some(1)));
    // The lost majority runs again, and has learned the generation through a node that had not got the recovery's entry.
    let mut old = alone(3);
    old.partitions[0].voters = ids(&[1, 2, 3, 4, 5]);
    assert_eq!(found_among(&[alone(2), old.clone()]).also_led_by, Some(2));
    // The two leaders depose each other in turn.
    let mut deposed = alone(2);
    deposed.partitions[0].role = Follower;
    assert_eq!(found_among(&[deposed, old]).also_led_by, Some(2));
}

/// The newest log has the highest generation, and need not be the longest. A damaged log cannot be chosen.
#[test]
fn the_newest_whole_log_goes_on() {
    let look = |nodes: &[NodeStatus]| {
        let found = found_among(nodes);
        (found.outcome, found.node, found.kept_to, found.committed_to)
    };
    let (long, newer) = (node(1, Follower, (2, 90), 70, 0), node(2, Candidate, (3, 80), 75, 0));
    let damaged = node(3, Follower, (3, 95), 95, 1);
    assert_eq!(look(&[long.clone(), newer.clone()]), (RecoveryOutlook::Recoverable, Some(2), 80, 75));
    assert_eq!(look(&[newer.clone(), damaged.clone()]), (RecoveryOutlook::Recoverable, Some(2), 80, 95));
    assert_eq!(look(std::slice::from_ref(&damaged)).0, RecoveryOutlook::Damaged);
    for (applied, skips) in [(None, true), (Some(Index(3)), false)] {
        let mut damaged = damaged.clone();
        damaged.partitions[0].applied = applied;
        let found = found_among(&[damaged]);
        assert_eq!((found.continues_alone(), found.kept_to), (skips, if skips { 95 } else { 0 }));
    }
    assert!(found_among(&[damaged.clone(), node(2, Follower, (3, 95), 95, 1)]).skips_corrupt_entries);
    assert!(!found_among(&[damaged.clone(), node(2, Follower, (3, 94), 94, 1)]).skips_corrupt_entries);
    let mut only = damaged.clone();
    (only.partitions[0].voters, only.partitions[0].leaderless) = (ids(&[3]), false);
    assert_eq!(look(&[only]).0, RecoveryOutlook::Damaged, "a single node does not wait for an election");
    assert_eq!(look(&[long.clone(), newer.clone(), damaged]).0, RecoveryOutlook::Waits);
    assert_eq!(look(&[long, node(2, Leader, (3, 80), 75, 0)]).0, RecoveryOutlook::Works);
    // A replica that continues alone leads once the recovery's entry is durable.
    let mut alone = node(1, Leader, (70_000, 91), 90, 0);
    alone.partitions[0].voters = ids(&[1]);
    alone.partitions[0].configuration = Index(91);
    assert_eq!(look(std::slice::from_ref(&alone)).0, RecoveryOutlook::Waits);
    alone.partitions[0].high_water = Index(91);
    assert_eq!(look(&[alone]).0, RecoveryOutlook::Works);
    assert_eq!(
        look(&[filled!(NodeStatus { node: NodeId(1), cluster_partitions: 1 })]).0,
        RecoveryOutlook::Gone
    );
    // The nodes that were declared lost run again, and have their own leader.
    let again = [node(1, Leader, (70_000, 91), 91, 0), node(2, Leader, (3, 91), 91, 0)];
    let mut again = again.to_vec();
    // They have held an election since.
    (again[0].partitions[0].generation, again[1].partitions[0].generation) =
        (Generation(1 + Generation::ERA), Generation(2));
    let found = found_among(&again);
    assert_eq!((found.node, found.also_led_by), (Some(1), Some(2)));
    assert_eq!(found_among(&[newer]).missing, Nodes::from([1, 3, 4, 5]));
}

/// The chosen node may be one that does not answer, and may have carried out the recovery.
#[test]
fn a_replica_that_waits_in_vain_is_released_only_when_all_nodes_are_heard() {
    let mut nodes = [1, 2, 3, 5].map(|id| node(id, Follower, (2, 90), 90, 0));
    let waits = &mut nodes[3].partitions[0];
    (waits.awaits_recovery, waits.generation) = (true, Generation(2).plus_eras(2));
    let found = found_among(&nodes);
    assert_eq!((&found.stranded, &found.silent), (&Nodes::from([5]), &Nodes::from([4])));
    // Node 4 carried out the recovery, and has just restarted.
    let mut all = nodes.to_vec();
    all.push(node(4, Follower, (2 + 3 * Generation::ERA, 91), 90, 0));
    assert_eq!(found_among(&all).stranded, Nodes::new());
}

/// Regression: the plan reported no problem while only one of two diverged logs had a leader.
#[test]
fn a_replica_that_contradicts_its_leader_is_named() {
    let mut nodes = [node(1, Leader, (2, 90), 90, 0), node(2, Follower, (2, 90), 90, 0)];
    assert!(found_among(&nodes).is_healthy());
    nodes[1].partitions[0].contradicted = true;
    let found = found_among(&nodes);
    assert_eq!((found.is_healthy(), found.contradicted), (false, Nodes::from([2])));
}

/// Regression: the plan said that the partition works, and named the leader of the lost majority.
#[test]
fn the_lost_majority_does_not_stand_for_a_recovered_log_without_a_leader() {
    let mut left = node(1, Follower, (2 + 3 * Generation::ERA, 95), 95, 0);
    left.partitions[0].voters = ids(&[1, 2]);
    let found = found_among(&[left, node(3, Follower, (3, 99), 99, 0), node(5, Leader, (3, 99), 99, 0)]);
    assert_eq!(
        (found.outcome, found.node, found.also_led_by),
        (RecoveryOutlook::Recoverable, Some(1), Some(5))
    );
}

/// Regression: the plan said that a majority answered, and that the partition needed no recovery.
#[test]
fn an_entry_that_nobody_has_or_can_deny_is_named() {
    let mut nodes = [torn(1, &[1, 2, 3]), survivor(2, &[1, 2, 3], 90)];
    let found = found_among(&nodes);
    assert_eq!((found.outcome, found.node, found.kept_to), (RecoveryOutlook::Undecidable, Some(2), 90));
    assert_eq!(found.damaged, Some(DamagedEntry { node: 1, index: 91, generation: 2 }));
    assert!(
        plan_among(&nodes)
            .accept(&Consent::default())
            .unwrap_err()
            .why
            .contains("the members 3 do not answer")
    );
    let mut recovery = plan_among(&nodes).accept_losing([3]).unwrap();
    assert!(
        matches!(prepare(&mut recovery, &mut nodes), Request::Admin(Admin::Recover { kept, .. }) if kept == [NodeId(1)])
    );
}

#[test]
fn plan_names_the_given_up_entries_and_whether_one_is_known_to_be_committed() {
    let voters = [1, 2, 3];
    let given_up =
        |nodes: &[NodeStatus]| found_among(nodes).given_up.map(|it| (it.first, it.last, it.known_committed));
    let mut nodes = [torn(1, &voters), torn(2, &voters), survivor(3, &voters, 90)];
    assert_eq!(given_up(&nodes), Some((91, 91, false)));

    let id = plan_among(&nodes).id;
    nodes[1].partitions[0].last = Index(95);
    assert_eq!(given_up(&nodes), Some((91, 95, false)), "the entries after a torn one go with it");
    assert_ne!(plan_among(&nodes).id, id, "the operator has not accepted these");

    let committed = &mut nodes[1].partitions[0];
    (committed.high_water, committed.damage.as_mut().unwrap().generation_before) = (Index(92), None);
    assert_eq!(given_up(&nodes), Some((91, 95, true)));

    let stale = node(2, Follower, (1, 99), 80, 0);
    assert_eq!(given_up(&[survivor(1, &[1, 2, 3, 4, 5], 90), stale]), None, "no leader would keep that tail");
}

/// Regression: with many partitions an election came between any two steps, and each attempt skipped two more eras.
#[test]
fn recovery_ends_although_elections_overtake_its_generation() {
    let voters = [1, 2, 3];
    let mut nodes = [torn(1, &voters), torn(2, &voters), survivor(3, &voters, 90)];
    let mut recovery = plan_among(&nodes).accept_losing([]).unwrap();
    assert_eq!(recovery.next(&nodes).unwrap().unwrap().requests.len(), 1, "the chosen replica is first");
    let overtaking = Generation(2).plus_eras(2).next();
    for replica in nodes.iter_mut().map(|node| &mut node.partitions[0]) {
        (replica.generation, replica.promised) = (overtaking, overtaking);
    }
    assert_eq!(recovery.next(&nodes).unwrap().unwrap().requests.len(), 3);
    assert!(matches!(prepare(&mut recovery, &mut nodes), Request::Admin(Admin::Recover { .. })));
    assert!(nodes.iter().all(|node| node.partitions[0].promised.era() == overtaking.era()));
}

#[test]
fn no_entry_is_given_up_while_the_partition_can_help_itself() {
    let voters = [1, 2, 3];
    let outcome = |others: &[NodeStatus]| found_among(&[&[torn(1, &voters)], others].concat()).outcome;
    assert_eq!(
        outcome(&[survivor(2, &voters, 90), survivor(3, &voters, 90)]),
        RecoveryOutlook::Waits,
        "two elect one"
    );
    assert_eq!(
        outcome(&[torn(2, &voters), survivor(3, &voters, 91)]),
        RecoveryOutlook::Waits,
        "node 3 has the entry"
    );
    assert_eq!(outcome(&[torn(2, &voters), survivor(3, &voters, 90)]), RecoveryOutlook::Undecidable);
    let mut other = torn(2, &voters);
    other.partitions[0].leaderless = false;
    assert_eq!(outcome(&[other.clone()]), RecoveryOutlook::Waits, "it is too early to say");
    other.partitions[0].leaderless = true;
    other.partitions[0].damage.as_mut().unwrap().index = Index(85);
    assert_eq!(outcome(&[other]), RecoveryOutlook::Waits, "each has what the other one lacks");
}

#[test]
fn an_entry_is_dropped_only_by_the_plan_that_was_shown() {
    let nodes = [1, 2, 3].map(|id| torn(id, &[1, 2, 3]));
    let plan = plan_among(&nodes);
    assert!(plan.accept(&Consent::default()).unwrap_err().advice.contains("--plan"));
    let shown = Consent { lost: Nodes::new(), plan: Some(plan.id.clone()) };
    assert_eq!(plan.accept(&shown).unwrap().partitions(), [0]);
    let mut later = nodes.clone();
    later.iter_mut().for_each(|node| node.partitions[0].damage.as_mut().unwrap().index = Index(90));
    assert!(plan_among(&later).accept(&shown).unwrap_err().why.contains("has changed"));
    assert!(plan.accept(&shown).unwrap().next(&later).unwrap_err().why.contains("has changed"));
}

#[test]
fn nothing_is_asked_before_every_survivor_has_been_without_a_leader_for_long() {
    let voters = [1, 2, 3, 4, 5];
    let mut nodes = [survivor(1, &voters, 95), survivor(2, &voters, 90)];
    nodes[1].partitions[0].leaderless = false;
    let mut recovery = plan_among(&nodes).accept_losing([3, 4, 5]).unwrap();
    assert!(recovery.next(&nodes).unwrap().unwrap().requests.is_empty());
    assert!(recovery.next(&nodes[..1]).unwrap().unwrap().requests.is_empty());
    nodes[1].partitions[0].leaderless = true;
    assert!(matches!(prepare(&mut recovery, &mut nodes), Request::Admin(Admin::Recover { .. })));
}

/// A core of five voters and the most learners loses three voters.
#[test]
fn no_more_replicas_are_kept_than_a_configuration_has_learners() {
    let (voters, most) = ([201, 202, 203, 204, 205], tidelog_types::limits::LEARNERS_MAX);
    let mut nodes: Vec<_> = (1..=most as u64).chain([201, 202]).map(|id| survivor(id, &voters, 90)).collect();
    let mut recovery = plan_among(&nodes).accept_losing([203, 204, 205]).unwrap();
    let Request::Admin(Admin::Recover { kept, .. }) = prepare(&mut recovery, &mut nodes) else { panic!() };
    assert!(kept.len() == most && kept.contains(&NodeId(201)), "{kept:?}");
}

#[test]
fn a_node_that_was_not_asked_holds_a_recovery_up() {
    let mut left = survivor(1, &[1, 2, 3], 90);
    let nameless =
        Survey { answered: vec![left.clone()], nameless: vec!["10.0.0.4:7101".into()], ..Survey::default() };
    let refused = RecoveryPlan::new(nameless, None).unwrap().accept_losing([2, 3]).unwrap_err();
    assert!(refused.why.contains("nobody answers at 10.0.0.4:7101"), "{refused}");
    left.connected = ids(&[4]);
    let refused = plan_among(&[left]).accept_losing([2, 3]).unwrap_err();
    assert!(refused.why.contains("node 4 is connected to node 1"), "{refused}");
}

/// A node that was away has a replica of a deleted partition, and one of a partition whose creation the core has lost.
#[test]
fn a_deleted_partition_is_not_recovered_and_an_orphan_is_listed() {
    let mut left = survivor(1, &[1, 2, 3], 90);
    for id in [7, 8] {
        let mut replica = left.partitions[0].clone();
        (replica.partition, replica.log) = (PartitionId(id), format!("log-{id}"));
        left.partitions.push(replica);
    }
    let fates =
        [(0, PartitionLifecycle::Live), (7, PartitionLifecycle::Deleted), (8, PartitionLifecycle::Orphan)]
            .into();
    let plan = RecoveryPlan::new(Survey { answered: vec![left], fates, ..Survey::default() }, None).unwrap();
    assert_eq!(
        plan.orphans,
        [Orphan { partition: 8, log: "log-8".into(), nodes: [1].into(), ..Orphan::default() }]
    );
    assert_eq!(plan.accept_losing([2, 3]).unwrap().partitions(), [0, 8]);
}

#[test]
fn a_recovery_chooses_a_log_with_which_the_state_survives() {
    let plain = |last, low_water| {
        let mut plain = survivor(2, &[1, 2, 3, 4, 5], last);
        (plain.partitions[0].lacks_state, plain.partitions[0].low_water) = (true, Index(low_water));
        plain
    };
    for (last, low_water, chosen) in [(100, 50, 1), (200, 101, 2), (200, 102, 1)] {
        let found = found_among(&[survivor(1, &[1, 2, 3, 4, 5], 100), plain(last, low_water)]);
        assert_eq!((found.node, found.loses_state), (Some(chosen), false));
    }
    assert_eq!([1, 2].map(|low_water| found_among(&[plain(100, low_water)]).loses_state), [false, true]);
}
