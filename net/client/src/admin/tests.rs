//! Tests of the planning and the steps of a recovery from a lost quorum, on hand-built node statuses.

use super::*;
use tidelog_metadata::PartitionLifecycle;
use tidelog_protocol::ReplicaRole::{self, Candidate, Follower, Leader};
use tidelog_protocol::{Admin, CorruptionStatus, PartitionStatus, Request};
use tidelog_types::{Generation, Index, Position, filled};

fn ids(nodes: &[u64]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

/// Returns the status of a node with one replica of a partition whose voters are nodes 1 to 5. `last` is the generation
/// and index of the replica's last entry. If `corrupt_entries` is not 0, the committed entry at `high_water` is
/// corrupt.
fn node(node: u64, role: ReplicaRole, last: (u64, u64), high_water: u64, corrupt_entries: u64) -> NodeStatus {
    let (last_generation, last_index) = last;
    let last_generation = Generation(last_generation);
    let last = Index(last_index);
    let high_water = Index(high_water);
    let node = NodeId(node);
    let voters = ids(&[1, 2, 3, 4, 5]);
    let generation = last_generation;
    let corruption =
        (corrupt_entries > 0).then(|| filled!(CorruptionStatus { index: high_water, generation }));
    let replica = filled!(PartitionStatus {
        role,
        generation,
        durable_generation: generation,
        last_generation,
        last,
        high_water,
        corrupt_entries,
        corruption,
        voters
    });
    filled!(NodeStatus { node, partitions: vec![replica] })
}

fn plan_for(nodes: &[NodeStatus]) -> RecoveryPlan {
    RecoveryPlan::new(Survey { statuses: nodes.to_vec(), ..Survey::default() }, None).unwrap()
}

fn partition_plan_for(nodes: &[NodeStatus]) -> PartitionPlan {
    plan_for(nodes).partitions.remove(0)
}

/// Returns a node whose replica has these voters and has had no leader for a long time. Its log ends at index `last` in
/// generation 2, and its entries are committed up to index 90.
fn survivor(id: u64, voters: &[u64], last: u64) -> NodeStatus {
    let mut survivor = node(id, Follower, (2, last), 90, 0);
    (survivor.partitions[0].voters, survivor.partitions[0].leaderless) = (ids(voters), true);
    survivor
}

/// Like `survivor`, but the log ends with a corrupt entry at index 91 that is not known to be committed, as after a
/// torn write.
fn torn(id: u64, voters: &[u64]) -> NodeStatus {
    let mut torn = survivor(id, voters, 91);
    torn.partitions[0].corruption = Some(filled!(CorruptionStatus {
        index: Index(91),
        generation: Generation(2),
        generation_before: Some(Generation(2))
    }));
    torn
}

impl RecoveryPlan {
    fn accept_with_lost(&self, lost: impl Into<Nodes>) -> Result<Recovery, RecoveryError> {
        self.accept(&Consent { lost: lost.into(), plan: Some(self.id.clone()) })
    }
}

/// Advances a recovery by making the nodes persist the generations that it requests, and returns its `Recover` request.
fn advance_to_recover_request(recovery: &mut Recovery, nodes: &mut [NodeStatus]) -> Request {
    // One step prepares the chosen replica, one prepares the others, and the third sends `Recover`.
    for _ in 0..3 {
        for request in recovery.next(nodes).unwrap().unwrap().requests {
            let Request::Admin(Admin::PrepareRecovery { generation, chosen, .. }) = request.request else {
                return request.request;
            };
            let node = nodes.iter_mut().find(|node| request.target == Target::Node(node.node)).unwrap();
            let replica = &mut node.partitions[0];
            (replica.generation, replica.durable_generation, replica.awaits_recovery) =
                (generation, generation, chosen != node.node);
        }
    }
    panic!("the recovery sent no Recover request");
}

/// An excluded replica may not vote, because its node has lost acknowledged entries. Regression test: the plan said
/// that a majority responded, and that nothing had to be done.
#[test]
fn excluded_replica_does_not_count_as_surviving_voter() {
    let mut nodes = [1, 2, 3].map(|id| node(id, Follower, (2, 90 + id), 90, 0));
    assert_eq!(partition_plan_for(&nodes).outcome, RecoveryOutlook::Waits);
    nodes[2].partitions[0].excluded = true;
    let plan = partition_plan_for(&nodes);
    assert_eq!(
        (plan.outcome, plan.node, plan.missing),
        (RecoveryOutlook::Recoverable, Some(2), [3, 4, 5].into())
    );
}

/// Seed 21070: the core had no leader, so two of three voters had not started their initial replicas. The partition was
/// recovered on the third, and the other two later elected a second leader.
#[test]
fn voters_that_have_yet_to_start_their_replicas_prevent_a_recovery() {
    let outlook = |change: fn(&mut NodeStatus)| {
        let mut nodes = [1, 2, 3].map(|id| survivor(id, &[1, 2, 3], 90));
        for node in &mut nodes[1..] {
            node.partitions.clear();
            node.scrub = vec![Default::default()];
            change(node);
        }
        partition_plan_for(&nodes).outcome
    };
    assert_eq!(outlook(|_| {}), RecoveryOutlook::Waits);
    assert_eq!(outlook(|node| node.started_below = PartitionId(1)), RecoveryOutlook::Recoverable);
    assert_eq!(outlook(|node| node.waiting = "the disk was wiped".into()), RecoveryOutlook::Recoverable);
}

/// A learner that misses a recovery does not follow the new leader by itself. Regression test: a learner that was
/// paused during the recovery lagged forever, and so did the grants of the consistent core.
#[test]
fn unreachable_learners_must_be_declared_lost() {
    let mut surviving = node(5, Follower, (2, 90), 90, 0);
    surviving.partitions[0].learners = ids(&[6, 7]);
    let plan = partition_plan_for(&[surviving]);
    assert_eq!(plan.outcome, RecoveryOutlook::Recoverable);
    assert_eq!(plan.unreachable, Nodes::from([1, 2, 3, 4, 6, 7]));
}

/// Regression test: the target node of a replica move had no replica yet. It counted as unreachable, but could not be
/// declared lost because it responded.
#[test]
fn responding_member_without_replica_is_not_unreachable() {
    let surviving = node(1, Follower, (2, 90), 90, 0);
    // `scrub` has one element for each shard that is running, so node 3 has started only one of its two shards.
    let serving = filled!(NodeStatus { node: NodeId(2), shards: 1, scrub: vec![Default::default()] });
    let starting = filled!(NodeStatus { node: NodeId(3), shards: 2, scrub: vec![Default::default()] });
    assert_eq!(partition_plan_for(&[surviving, serving, starting]).unreachable, Nodes::from([3, 4, 5]));
}

/// Regression test: an interrupted recovery was repeated for another node. The first node came back, and the plan
/// reported no problem.
#[test]
fn plan_reports_two_independently_recovered_leaders() {
    let sole_voter = |id| {
        let mut sole_voter = node(id, Leader, (Generation::PER_RECOVERY_EPOCH + id, 91), 91, 0);
        sole_voter.partitions[0].generation = Generation(Generation::PER_RECOVERY_EPOCH + id);
        sole_voter.partitions[0].voters = ids(&[id]);
        sole_voter
    };
    let plan = partition_plan_for(&[sole_voter(1), sole_voter(2)]);
    assert_eq!((plan.node, plan.also_led_by), (Some(2), Some(1)));
    // The lost majority runs again. It has learned the recovery's generation from a node that had persisted the
    // generation but had not received the recovery's entry.
    let mut old_majority_leader = sole_voter(3);
    old_majority_leader.partitions[0].voters = ids(&[1, 2, 3, 4, 5]);
    assert_eq!(partition_plan_for(&[sole_voter(2), old_majority_leader.clone()]).also_led_by, Some(2));
    // The two leaders keep deposing each other.
    let mut deposed = sole_voter(2);
    deposed.partitions[0].role = Follower;
    assert_eq!(partition_plan_for(&[deposed, old_majority_leader]).also_led_by, Some(2));
}

/// Regression: the plan chose the replica whose high-water mark lagged, and gave up the intact entries 92 to 95.
#[test]
fn plan_skips_corrupt_entry_that_only_some_replicas_know_to_be_committed() {
    let mut nodes = [1, 2, 3].map(|id| torn(id, &[1, 2, 3]));
    nodes.iter_mut().for_each(|node| node.partitions[0].last = Index(95));
    assert_eq!(partition_plan_for(&nodes).outcome, RecoveryOutlook::Undecidable);
    let informed = &mut nodes[1].partitions[0];
    informed.high_water = Index(95);
    informed.corruption.as_mut().unwrap().generation_before = None;
    let plan = partition_plan_for(&nodes);
    assert_eq!((plan.outcome, plan.skips_corrupt_entries), (RecoveryOutlook::Corrupt, true));
    assert_eq!((plan.node, plan.kept_to, plan.given_up), (Some(2), 95, None));
}

/// The newest log has the highest generation, and need not be the longest. A corrupt log cannot be chosen.
#[test]
fn plan_chooses_newest_intact_log() {
    // The outlook, the chosen node, the last retained index and the highest committed index.
    let summary = |nodes: &[NodeStatus]| {
        let plan = partition_plan_for(nodes);
        (plan.outcome, plan.node, plan.kept_to, plan.committed_to)
    };
    let outlook = |nodes: &[NodeStatus]| partition_plan_for(nodes).outcome;
    // The arguments are: node ID, role, (generation, index) of the last entry, high-water mark, corrupt entries.
    let long = node(1, Follower, (2, 90), 70, 0);
    let newer = node(2, Candidate, (3, 80), 75, 0);
    let corrupt = node(3, Follower, (3, 95), 95, 1);
    assert_eq!(summary(&[long.clone(), newer.clone()]), (RecoveryOutlook::Recoverable, Some(2), 80, 75));
    assert_eq!(summary(&[newer.clone(), corrupt.clone()]), (RecoveryOutlook::Recoverable, Some(2), 80, 95));
    assert_eq!(outlook(std::slice::from_ref(&corrupt)), RecoveryOutlook::Corrupt);
    // A corrupt committed entry may be skipped only if no state machine has applied entries.
    for (applied, may_skip) in [(None, true), (Some(Index(3)), false)] {
        let mut corrupt = corrupt.clone();
        corrupt.partitions[0].applied = applied;
        let plan = partition_plan_for(&[corrupt]);
        assert_eq!((plan.continues_alone(), plan.kept_to), (may_skip, if may_skip { 95 } else { 0 }));
    }
    // Skipping also requires that all surviving logs are equal.
    assert!(partition_plan_for(&[corrupt.clone(), node(2, Follower, (3, 95), 95, 1)]).skips_corrupt_entries);
    assert!(!partition_plan_for(&[corrupt.clone(), node(2, Follower, (3, 94), 94, 1)]).skips_corrupt_entries);
    let mut single_node = corrupt.clone();
    (single_node.partitions[0].voters, single_node.partitions[0].leaderless) = (ids(&[3]), false);
    assert_eq!(
        outlook(&[single_node]),
        RecoveryOutlook::Corrupt,
        "a single node does not wait for an election"
    );
    assert_eq!(outlook(&[long.clone(), newer.clone(), corrupt]), RecoveryOutlook::Waits);
    assert_eq!(outlook(&[long, node(2, Leader, (3, 80), 75, 0)]), RecoveryOutlook::Works);
    // A replica that continues as the sole voter leads once the recovery's entry is durable.
    let mut sole_voter = node(1, Leader, (70_000, 91), 90, 0);
    sole_voter.partitions[0].voters = ids(&[1]);
    sole_voter.partitions[0].configuration = Index(91);
    assert_eq!(outlook(std::slice::from_ref(&sole_voter)), RecoveryOutlook::Waits);
    sole_voter.partitions[0].high_water = Index(91);
    assert_eq!(outlook(&[sole_voter]), RecoveryOutlook::Works);
    assert_eq!(
        outlook(&[filled!(NodeStatus { node: NodeId(1), cluster_partitions: 1 })]),
        RecoveryOutlook::Gone
    );
    // The nodes that were declared lost run again, and have their own leader.
    // Generation 70,000 lies in the second recovery epoch, so node 1 has the recovered log.
    let split_brain = [node(1, Leader, (70_000, 91), 91, 0), node(2, Leader, (3, 91), 91, 0)];
    let mut split_brain = split_brain.to_vec();
    // They have held an election since.
    (split_brain[0].partitions[0].generation, split_brain[1].partitions[0].generation) =
        (Generation(1 + Generation::PER_RECOVERY_EPOCH), Generation(2));
    let plan = partition_plan_for(&split_brain);
    assert_eq!((plan.node, plan.also_led_by), (Some(1), Some(2)));
    assert_eq!(partition_plan_for(&[newer]).missing, Nodes::from([1, 3, 4, 5]));
}

/// A stranded replica waits for a recovery that no reachable log records. The node chosen for that recovery may be one
/// that does not respond, and it may have carried out the recovery.
#[test]
fn stranded_replica_is_released_only_when_all_nodes_respond() {
    let mut nodes = [1, 2, 3, 5].map(|id| node(id, Follower, (2, 90), 90, 0));
    let stranded = &mut nodes[3].partitions[0];
    (stranded.awaits_recovery, stranded.generation) = (true, Generation(2).plus_recovery_epochs(2));
    let plan = partition_plan_for(&nodes);
    assert_eq!((&plan.stranded, &plan.unreachable), (&Nodes::from([5]), &Nodes::from([4])));
    // Node 4 carried out the recovery, and has just restarted.
    let mut all_nodes = nodes.to_vec();
    all_nodes.push(node(4, Follower, (2 + 3 * Generation::PER_RECOVERY_EPOCH, 91), 90, 0));
    assert_eq!(partition_plan_for(&all_nodes).stranded, Nodes::new());
}

/// Regression: the plan reported no problem while only one of two diverged logs had a leader.
#[test]
fn plan_reports_replica_that_contradicts_its_leader() {
    let mut nodes = [node(1, Leader, (2, 90), 90, 0), node(2, Follower, (2, 90), 90, 0)];
    assert!(partition_plan_for(&nodes).is_healthy());
    nodes[1].partitions[0].contradicted = true;
    let plan = partition_plan_for(&nodes);
    assert_eq!((plan.is_healthy(), plan.contradicted), (false, Nodes::from([2])));
}

/// Regression test: the plan said that the partition was working, and named the leader of the lost majority.
#[test]
fn stale_majority_leader_does_not_hide_leaderless_recovered_log() {
    let mut surviving = node(1, Follower, (2 + 3 * Generation::PER_RECOVERY_EPOCH, 95), 95, 0);
    surviving.partitions[0].voters = ids(&[1, 2]);
    let plan =
        partition_plan_for(&[surviving, node(3, Follower, (3, 99), 99, 0), node(5, Leader, (3, 99), 99, 0)]);
    assert_eq!((plan.outcome, plan.node, plan.also_led_by), (RecoveryOutlook::Recoverable, Some(1), Some(5)));
}

/// Node 1 has a torn entry that node 2 does not have, so only the missing node 3 could show whether it was committed.
/// Regression test: the plan said that a majority responded, and that the partition needed no recovery.
#[test]
fn plan_reports_undecidable_corrupt_entry() {
    let mut nodes = [torn(1, &[1, 2, 3]), survivor(2, &[1, 2, 3], 90)];
    let plan = partition_plan_for(&nodes);
    assert_eq!((plan.outcome, plan.node, plan.kept_to), (RecoveryOutlook::Undecidable, Some(2), 90));
    assert_eq!(plan.corrupt_entry, Some(CorruptEntry { node: 1, index: 91, generation: 2 }));
    assert!(
        plan_for(&nodes)
            .accept(&Consent::default())
            .unwrap_err()
            .reason
            .contains("members 3 are also unreachable")
    );
    let mut recovery = plan_for(&nodes).accept_with_lost([3]).unwrap();
    assert!(
        matches!(advance_to_recover_request(&mut recovery, &mut nodes), Request::Admin(Admin::Recover { retained, .. }) if retained == [NodeId(1)])
    );
}

#[test]
fn plan_reports_discarded_entries_and_whether_known_committed() {
    let voters = [1, 2, 3];
    // The first and last discarded index, and whether any of these entries is known to be committed.
    let discarded = |nodes: &[NodeStatus]| {
        partition_plan_for(nodes).given_up.map(|it| (it.first, it.last, it.known_committed))
    };
    let mut nodes = [torn(1, &voters), torn(2, &voters), survivor(3, &voters, 90)];
    assert_eq!(discarded(&nodes), Some((91, 91, false)));

    let id = plan_for(&nodes).id;
    nodes[1].partitions[0].last = Index(95);
    assert_eq!(discarded(&nodes), Some((91, 95, false)), "the entries after a torn one are discarded too");
    assert_ne!(plan_for(&nodes).id, id, "the operator has not accepted the loss of these entries");

    // Node 2 now knows that its corrupt entry was committed.
    let committed = &mut nodes[1].partitions[0];
    (committed.high_water, committed.corruption.as_mut().unwrap().generation_before) = (Index(92), None);
    assert_eq!(discarded(&nodes), Some((91, 95, true)));

    // This log is longer than that of node 1, but ends in an older generation.
    let stale = node(2, Follower, (1, 99), 80, 0);
    assert_eq!(
        discarded(&[survivor(1, &[1, 2, 3, 4, 5], 90), stale]),
        None,
        "no leader would keep that tail"
    );
}

/// Regression test: with many partitions, an election happened between any two steps, and each attempt skipped two more
/// recovery epochs.
#[test]
fn recovery_finishes_although_elections_overtake_its_generation() {
    let voters = [1, 2, 3];
    let mut nodes = [torn(1, &voters), torn(2, &voters), survivor(3, &voters, 90)];
    let mut recovery = plan_for(&nodes).accept_with_lost([]).unwrap();
    assert_eq!(recovery.next(&nodes).unwrap().unwrap().requests.len(), 1, "the chosen replica is first");
    let overtaking_generation = Generation(2).plus_recovery_epochs(2).next();
    for replica in nodes.iter_mut().map(|node| &mut node.partitions[0]) {
        (replica.generation, replica.durable_generation) = (overtaking_generation, overtaking_generation);
    }
    assert_eq!(
        recovery.next(&nodes).unwrap().unwrap().requests.len(),
        3,
        "all replicas are prepared again at once"
    );
    assert!(matches!(
        advance_to_recover_request(&mut recovery, &mut nodes),
        Request::Admin(Admin::Recover { .. })
    ));
    assert!(nodes.iter().all(|node| node.partitions[0].durable_generation.recovery_epoch()
        == overtaking_generation.recovery_epoch()));
}

#[test]
fn no_entry_is_discarded_while_partition_can_recover_itself() {
    let voters = [1, 2, 3];
    let outcome = |others: &[NodeStatus]| partition_plan_for(&[&[torn(1, &voters)], others].concat()).outcome;
    assert_eq!(
        outcome(&[survivor(2, &voters, 90), survivor(3, &voters, 90)]),
        RecoveryOutlook::Waits,
        "the two intact replicas can elect a leader"
    );
    assert_eq!(
        outcome(&[torn(2, &voters), survivor(3, &voters, 91)]),
        RecoveryOutlook::Waits,
        "node 3 has the entry"
    );
    assert_eq!(outcome(&[torn(2, &voters), survivor(3, &voters, 90)]), RecoveryOutlook::Undecidable);
    let mut second_torn = torn(2, &voters);
    second_torn.partitions[0].leaderless = false;
    assert_eq!(outcome(&[second_torn.clone()]), RecoveryOutlook::Waits, "an election may still succeed");
    second_torn.partitions[0].leaderless = true;
    second_torn.partitions[0].corruption.as_mut().unwrap().index = Index(85);
    assert_eq!(outcome(&[second_torn]), RecoveryOutlook::Waits, "each replica can repair the other");
}

#[test]
fn discarding_entries_requires_consent_to_unchanged_plan() {
    let nodes = [1, 2, 3].map(|id| torn(id, &[1, 2, 3]));
    let plan = plan_for(&nodes);
    assert!(plan.accept(&Consent::default()).unwrap_err().advice.contains("--plan"));
    let consent = Consent { lost: Nodes::new(), plan: Some(plan.id.clone()) };
    assert_eq!(plan.accept(&consent).unwrap().partitions(), [0]);
    // The corruption begins one entry earlier than in the plan that the operator has reviewed.
    let mut changed_nodes = nodes.clone();
    changed_nodes
        .iter_mut()
        .for_each(|node| node.partitions[0].corruption.as_mut().unwrap().index = Index(90));
    assert!(plan_for(&changed_nodes).accept(&consent).unwrap_err().reason.contains("has changed"));
    assert!(plan.accept(&consent).unwrap().next(&changed_nodes).unwrap_err().reason.contains("has changed"));
}

#[test]
fn recovery_waits_until_every_survivor_is_leaderless() {
    let voters = [1, 2, 3, 4, 5];
    let mut nodes = [survivor(1, &voters, 95), survivor(2, &voters, 90)];
    nodes[1].partitions[0].leaderless = false;
    let mut recovery = plan_for(&nodes).accept_with_lost([3, 4, 5]).unwrap();
    assert!(recovery.next(&nodes).unwrap().unwrap().requests.is_empty());
    assert!(recovery.next(&nodes[..1]).unwrap().unwrap().requests.is_empty());
    nodes[1].partitions[0].leaderless = true;
    assert!(matches!(
        advance_to_recover_request(&mut recovery, &mut nodes),
        Request::Admin(Admin::Recover { .. })
    ));
}

/// A consistent core with five voters and the maximum number of learners loses three voters.
#[test]
fn retained_replicas_are_capped_at_learner_limit() {
    let voters = [201, 202, 203, 204, 205];
    let learners_max = tidelog_types::limits::LEARNERS_MAX;
    let mut nodes: Vec<_> =
        (1..=learners_max as u64).chain([201, 202]).map(|id| survivor(id, &voters, 90)).collect();
    let mut recovery = plan_for(&nodes).accept_with_lost([203, 204, 205]).unwrap();
    let Request::Admin(Admin::Recover { retained, .. }) =
        advance_to_recover_request(&mut recovery, &mut nodes)
    else {
        panic!("expected a Recover request")
    };
    assert!(retained.len() == learners_max && retained.contains(&NodeId(201)), "{retained:?}");
}

#[test]
fn unsurveyed_node_blocks_recovery() {
    let mut surviving = survivor(1, &[1, 2, 3], 90);
    let survey = Survey {
        statuses: vec![surviving.clone()],
        unidentified_addresses: vec!["10.0.0.4:7101".into()],
        ..Survey::default()
    };
    let error = RecoveryPlan::new(survey, None).unwrap().accept_with_lost([2, 3]).unwrap_err();
    assert!(error.reason.contains("10.0.0.4:7101 is unreachable"), "{error}");
    surviving.connected = ids(&[4]);
    let error = plan_for(&[surviving]).accept_with_lost([2, 3]).unwrap_err();
    assert!(error.reason.contains("node 4 is connected to node 1"), "{error}");
}

/// A node that was offline has a replica of a deleted partition (7), and a replica of an orphan (8): a partition whose
/// creation the consistent core has lost.
#[test]
fn plan_skips_deleted_partition_and_lists_orphan() {
    let mut surviving = survivor(1, &[1, 2, 3], 90);
    for id in [7, 8] {
        let mut replica = surviving.partitions[0].clone();
        (replica.partition, replica.log) = (PartitionId(id), format!("log-{id}"));
        surviving.partitions.push(replica);
    }
    let lifecycles =
        [(0, PartitionLifecycle::Live), (7, PartitionLifecycle::Deleted), (8, PartitionLifecycle::Orphan)]
            .into();
    let plan = RecoveryPlan::new(Survey { statuses: vec![surviving], lifecycles, ..Survey::default() }, None)
        .unwrap();
    assert_eq!(
        plan.orphans,
        [Orphan { partition: 8, log: "log-8".into(), nodes: [1].into(), ..Orphan::default() }]
    );
    assert_eq!(plan.accept_with_lost([2, 3]).unwrap().partitions(), [0, 8]);
}

#[test]
fn plan_prefers_log_that_preserves_state_machine_state() {
    // Node 2 stores only the log, from index `low_water` to `last`, and not the state machine's state.
    let log_only = |last, low_water| {
        let mut log_only = survivor(2, &[1, 2, 3, 4, 5], last);
        (log_only.partitions[0].missing_state, log_only.partitions[0].low_water) = (true, Index(low_water));
        log_only
    };
    // Node 1 has the state up to index 100. Node 2 is chosen only if its log is longer and continues without a gap from
    // that state.
    for (last, low_water, chosen) in [(100, 50, 1), (200, 101, 2), (200, 102, 1)] {
        let plan = partition_plan_for(&[survivor(1, &[1, 2, 3, 4, 5], 100), log_only(last, low_water)]);
        assert_eq!((plan.node, plan.loses_state), (Some(chosen), false));
    }
    // If only node 2 survives, the state can be rebuilt only from a log that starts at index 1.
    assert_eq!(
        [1, 2].map(|low_water| partition_plan_for(&[log_only(100, low_water)]).loses_state),
        [false, true]
    );
}

/// Returns a survivor of five voters. `ends` lists the generation and the index of the last entry of each generation in
/// its log, from the high-water mark on.
fn survivor_with_log(id: u64, high_water: u64, ends: &[(u64, u64)]) -> NodeStatus {
    let (last, earlier) = ends.split_last().unwrap();
    let position = |&(generation, index): &(u64, u64)| Position::new(Index(index), Generation(generation));
    let mut survivor = node(id, Follower, *last, high_water, 0);
    survivor.partitions[0].earlier_generations = earlier.iter().rev().map(position).collect();
    survivor.partitions[0].leaderless = true;
    survivor
}

/// Returns the chosen node, the discarded entries, and the nodes that the recovery retains as learners.
fn recovery_summary(nodes: &[NodeStatus]) -> (u64, Option<(u64, u64, bool)>, Vec<NodeId>) {
    let plan = partition_plan_for(nodes);
    let mut recovery = plan_for(nodes).accept_with_lost([3, 4, 5]).unwrap();
    let Request::Admin(Admin::Recover { retained, .. }) =
        advance_to_recover_request(&mut recovery, &mut nodes.to_vec())
    else {
        panic!("expected a Recover request")
    };
    (plan.node.unwrap(), plan.given_up.map(|it| (it.first, it.last, it.known_committed)), retained)
}

/// Node 1 knows that entry 90 of generation 2 is committed. The log of node 2 always ends in generation 3.
#[test]
fn plan_chooses_newer_log_only_if_it_has_the_committed_entries() {
    let summary = |ends: &[(u64, u64)]| {
        recovery_summary(&[survivor_with_log(1, 90, &[(2, 92)]), survivor_with_log(2, 80, ends)])
    };
    assert_eq!(summary(&[(2, 90), (3, 95)]), (2, None, ids(&[1])));
    for stale_log in [[(2, 89), (3, 95)], [(2, 85), (3, 86)], [(1, 80), (3, 90)]] {
        assert_eq!(summary(&stale_log), (1, None, ids(&[2])), "{stale_log:?}");
    }
}

/// Node 1 knows that entry 90 of generation 2 is committed. Node 2 has entries of generation 3 from index 86 on.
#[test]
fn plan_reports_committed_entries_that_longer_log_replaces() {
    let informed = survivor_with_log(1, 90, &[(2, 90)]);
    let stale = survivor_with_log(2, 80, &[(2, 85), (3, 95)]);
    // Node 1 cannot follow node 2 with its log, because it would reject a leader that contradicts a committed entry.
    let loss = (2, Some((86, 90, true)), vec![]);

    let mut corrupt = informed.clone();
    corrupt.partitions[0].corruption =
        Some(filled!(CorruptionStatus { index: Index(70), generation: Generation(2) }));
    assert_eq!(recovery_summary(&[corrupt, stale.clone()]), loss);

    // Only node 2 has the state machine's state, which node 1 can continue unless its log begins after entry 86.
    for (low_water, expected) in [(86, (1, None, ids(&[2]))), (87, loss)] {
        let mut log_only = informed.clone();
        (log_only.partitions[0].missing_state, log_only.partitions[0].low_water) = (true, Index(low_water));
        assert_eq!(recovery_summary(&[log_only, stale.clone()]), expected);
    }
}

/// Node 1 has restarted, and its high-water mark is still from before the recovery that left node 2 behind.
#[test]
fn entries_that_earlier_recovery_gave_up_do_not_decide_the_plan() {
    let recovered = survivor_with_log(1, 80, &[(2, 85), (2 + 3 * Generation::PER_RECOVERY_EPOCH, 95)]);
    let (chosen, _, retained) = recovery_summary(&[recovered, survivor_with_log(2, 90, &[(2, 90)])]);
    assert_eq!((chosen, retained), (1, vec![]));
}
