//! Partitions that cannot recover by themselves, for example after the loss of a majority, and the recovery planner
//! that an operator uses for them. Each such recovery begins a new recovery epoch, which makes generations, fencing
//! tokens and versions jump past any that were lost. A *survivor* is a replica that remains after the loss. The plan
//! chooses one survivor, which continues the partition as its only voter until the others are added again.

use super::members::raw_ids;
use super::*;
use crate::wal_reader::{self, Item, kind};
use tidelog_net::client::admin::{
    Admin, Consent, Nodes, PartitionPlan, Recovery, RecoveryError, RecoveryOutlook, RecoveryPlan,
};
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::positions::{Generation, RecoveryEpoch};
use tidelog_net::client::reads::{Start, TailError, TailEvent, Target};
use tidelog_net::client::status::{AlarmKind, PartitionStatus, PossibleLoss};
use tidelog_net::client::wire::{Operation, Request};
use tidelog_net::client::writes::{Sequence, SessionKey, SessionRef};
use tidelog_net::client::{ConsistencyLevel, LogOptions};
use tidelog_types::Suspended;

fn five_replicas(profile: &mut Profile) {
    (profile.nodes, profile.replication) = ((1..=5).collect(), 5);
}

fn running_nodes(s: &Scenario) -> Vec<u64> {
    s.nodes().into_iter().filter(|node| s.world.is_up(*node)).collect()
}

fn replica_status(s: &Scenario, node: u64, partition: PartitionId) -> Option<PartitionStatus> {
    s.status(node).partitions.into_iter().find(|p| p.partition == partition)
}

/// Returns the wait (blocked operation) that a node's status lists for the first partition.
fn wait_status(s: &Scenario, node: u64) -> tidelog::status::WaitStatus {
    s.status(node)
        .waits
        .into_iter()
        .find(|wait| wait.partition == Some(P0))
        .expect("the partition is waiting")
}

fn voters(s: &Scenario, partition: PartitionId) -> Vec<u64> {
    raw_ids(&replica_status(s, s.leader(partition), partition).expect("the leader has a replica").voters)
}

/// Builds the recovery plan for all partitions, after giving leaders without a majority time to step down.
fn plan(s: &Scenario) -> RecoveryPlan {
    s.run_for(secs(2));
    let admin = Admin::new(s.client_of(&running_nodes(s)).handle);
    let mut survey = s.wait(admin.survey(running_nodes(s))).unwrap();
    survey.unreachable.extend(s.nodes().into_iter().filter(|node| !s.world.is_up(*node)));
    RecoveryPlan::new(survey, None).unwrap()
}

fn first_partition_plan(s: &Scenario) -> PartitionPlan {
    plan(s).partitions.remove(0)
}

/// Accepts the current plan, and declares the nodes in `lost` as lost.
fn accept(s: &Scenario, lost: impl Into<Nodes>) -> Result<Recovery, RecoveryError> {
    let plan = plan(s);
    let recovery = plan.accept(&Consent { lost: lost.into(), plan: Some(plan.id.clone()) })?;
    for partition in plan.partitions.iter().filter(|partition| partition.outcome != RecoveryOutlook::Works) {
        s.testbed.borrow_mut().allow_loss_in_recovery(partition.partition);
    }
    Ok(recovery)
}

/// Does what `tidelog recover apply` does.
pub(super) fn apply(s: &Scenario, lost: impl Into<Nodes>) -> Result<(), RecoveryError> {
    let mut recovery = accept(s, lost)?;
    let operator = s.client_of(&running_nodes(s));
    let admin = Admin::new(operator.handle);
    let deadline = s.now() + WAIT_TIMEOUT;
    while let Some(step) = recovery.next(&s.wait(admin.statuses(recovery.nodes())).unwrap())? {
        let waits_for = s.wait(admin.perform(step)).unwrap();
        assert!(s.now() < deadline, "{waits_for}");
        s.run_for(ms(100));
    }
    Ok(())
}

/// Applies the current plan until the reason for which it waits contains `reason`.
pub(super) fn apply_until_blocked(s: &Scenario, reason: &str) {
    let mut recovery = accept(s, []).unwrap();
    let admin = Admin::new(s.client().handle);
    let deadline = s.now() + WAIT_TIMEOUT;
    loop {
        let step = recovery.next(&s.wait(admin.statuses(recovery.nodes())).unwrap()).unwrap();
        let waits_for = s.wait(admin.perform(step.expect("the recovery does not finish"))).unwrap();
        if waits_for.contains(reason) {
            return;
        }
        assert!(s.now() < deadline, "{waits_for}");
        s.run_for(ms(100));
    }
}

/// Appends a record to the first partition, and returns the index of its entry.
fn append_index(s: &Scenario) -> Index {
    append_record(s).index
}

/// Appends a record to the first partition.
fn append_record(s: &Scenario) -> tidelog::Appended {
    s.leader(P0);
    s.wait(s.client_of(&running_nodes(s)).append(P0)).unwrap()
}

/// Waits until the high-water mark of each of `nodes` has reached `index`.
fn wait_until_committed(s: &Scenario, nodes: &[u64], partition: PartitionId, index: u64) {
    let knows_commit =
        |node: &u64| replica_status(s, *node, partition).is_some_and(|p| p.high_water.0 >= index);
    s.wait_until(WAIT_TIMEOUT, "the nodes know that the entry is committed", || {
        nodes.iter().all(knows_commit)
    });
}

/// Changes the first partition to these members. New voters are added as learners first.
fn reconfigure(s: &Scenario, voters: &[u64], learners: &[u64]) {
    let client = s.client_of(&running_nodes(s));
    let deadline = s.now() + WAIT_TIMEOUT;
    loop {
        let status = replica_status(s, s.leader(P0), P0).expect("the leader has a replica");
        let current_voters = raw_ids(&status.voters);
        let current_learners = raw_ids(&status.learners);
        if (&current_voters[..], &current_learners[..]) == (voters, learners)
            && status.high_water >= status.configuration
            && status.outgoing.is_empty()
        {
            return;
        }
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let new_voters: Vec<u64> =
            voters.iter().copied().filter(|node| !current_voters.contains(node)).collect();
        let (voters, learners) = if new_voters.iter().all(|node| current_learners.contains(node)) {
            (voters, learners)
        } else {
            (&current_voters[..], &new_voters[..])
        };
        let response = s.wait(client.request(
            ClientRequest::change_members(P0, status.configuration, ids(voters), ids(learners)).forced(),
        ));
        assert!(s.now() < deadline, "{response:?}");
        s.run_for(ms(100));
    }
}

/// Disables balancing, places the first partition on nodes 1 to 3, and commits a record there. Every node has the
/// entire log of the core. Returns the record's index.
fn commit_record_on_three_nodes(s: &Scenario) -> Index {
    s.wait(s.client().core().set_balancing(false)).unwrap();
    reconfigure(s, &[1, 2, 3], &[]);
    wait_for_partition_maps(s);
    let index = append_index(s);
    wait_until_committed(s, &[1, 2, 3], P0, index.0);
    index
}

/// Kills node 1 after the first record. All later records will be lost by [`recover_from_node_1`].
fn make_node_1_lag(s: &Scenario) {
    commit_record_on_three_nodes(s);
    s.kill(1);
}

/// Nodes 2 and 3 are lost, and node 1 continues alone.
fn recover_from_node_1(s: &Scenario) {
    [2, 3].into_iter().for_each(|node| s.kill(node));
    s.start(1);
    apply(s, [2, 3]).unwrap();
}

/// Does what `tidelog node adopt` does: accepts a copied or moved data directory as the node's own. `is_older` declares
/// that the directory is an older copy, such as a restored backup, which skips more recovery epochs than a move does.
fn adopt(s: &Scenario, node: u64, is_older: bool) {
    let dir = std::path::Path::new("/data/node");
    tidelog::internal::adoption::adopt(&mut s.world.boot(node), dir, true, is_older).unwrap();
    s.world.kill(node);
}

/// Waits until the partition map of each running node lists the current voters of the first partition.
fn wait_for_partition_maps(s: &Scenario) {
    s.run_for(secs(5));
    let core = s.client_of(&running_nodes(s)).core();
    for node in running_nodes(s) {
        let members = s.wait(core.partitions_known_by(NodeId(node))).unwrap().remove(0).members;
        assert_eq!(members.voters.iter().map(|node| node.0).collect::<Vec<_>>(), voters(s, P0));
    }
}

/// Simulates a torn write: the leader of the first partition loses power while it writes a record that no other node
/// receives. Returns the record's index.
fn tear_write(s: &Scenario, leader: u64) -> u64 {
    let client = s.client_of(&[leader]);
    let index = s.wait(client.partition(P0).append("whole")).unwrap().index.0 + 1;
    wait_until_committed(s, &running_nodes(s), P0, index - 1);
    s.run_for(ms(20));
    running_nodes(s).into_iter().filter(|node| *node != leader).for_each(|node| s.kill(node));
    drop(client.partition(P0).append("torn"));
    let batch = || Some(s.testbed.borrow().checkers.log(leader, 0)?.entry(index)?.batch);
    s.wait_until(secs(1), "the leader writes the record", || batch().is_some());
    s.kill(client.id());
    s.crash(leader);
    corrupt_data_record(s, leader, batch().expect("the leader has written the record"));
    // The only voter of a partition has committed the record, and all its copies are now corrupt.
    s.testbed.borrow_mut().checkers.allow_loss(P0.0, index - 1);
    index
}

/// Corrupts the first data record of a batch.
pub(super) fn corrupt_data_record(s: &Scenario, node: u64, batch_lsn: u64) {
    corrupt_first_record(s, node, batch_lsn, kind::DATA);
}

/// Flips a bit in the payload of the first record of `kind` in the WAL batch at LSN `batch`.
pub(super) fn corrupt_first_record(s: &Scenario, node: u64, batch_lsn: u64, kind: u8) {
    let (path, base_lsn) = crate::wal_reader::segment_file(&s.world, (node, 0), batch_lsn).unwrap();
    let items = wal_reader::items_at(&s.world.durable_contents(node, &path).unwrap());
    let records = items.into_iter().find_map(|(_, item)| match item {
        Item::Batch(found) if found.lsn == batch_lsn => Some(found.records),
        _ => None,
    });
    let preceding_bytes: u64 =
        records.unwrap().iter().take_while(|record| record.kind != kind).map(|record| record.bytes).sum();
    let record_offset = batch_lsn - base_lsn + wal_reader::BATCH_HEADER_BYTES as u64 + preceding_bytes;
    assert!(s.world.flip_bit(node, path, record_offset + wal_reader::RECORD_HEADER_BYTES as u64));
    s.testbed.borrow_mut().atlas.record_corrupt_batch((node, 0), batch_lsn);
}

/// Regression test: the partition never got a leader, and the plan said that it needed no recovery.
#[test]
fn torn_write_with_lost_node_is_reported_and_dropped() {
    scenario(|s| {
        s.make_leader(1, P0);
        let torn_index = tear_write(s, 1);
        s.wipe(3);
        [1, 2].into_iter().for_each(|node| s.start(node));
        s.assert_throughout(secs(8), "no replica knows whether the entry was committed", || {
            s.current_leader(P0).is_none()
        });
        let partition_plan = first_partition_plan(s);
        assert_eq!(
            (partition_plan.outcome, partition_plan.kept_to),
            (RecoveryOutlook::Undecidable, torn_index - 1)
        );
        assert_eq!(
            partition_plan.corrupt_entry.map(|entry| (entry.node, entry.index)),
            Some((1, torn_index))
        );
        assert_eq!([1, 2].map(|node| wait_status(s, node).kind), ["entry", "leader"]);
        assert!(wait_status(s, 1).waited_ms >= 8_000 && wait_status(s, 1).command == "tidelog recover plan");
        assert!(apply(s, []).unwrap_err().reason.contains("members 3 are also unreachable"));
        apply(s, [3]).unwrap();
        append_index(s);
        assert_eq!(voters(s, P0), [1, 2]);
        assert_eq!(replica_status(s, 1, P0).unwrap().corrupt_entries, 0);
        assert!(s.status(1).waits.iter().all(|wait| wait.partition != Some(P0)));
    });
}

/// Regression test: after a recovery, a power loss stopped the partition permanently. A cluster bootstrapped with one
/// replica was not affected.
#[test]
fn single_voter_truncates_torn_write_automatically() {
    for learners in [&[][..], &[2]] {
        scenario(|s| {
            commit_record_on_three_nodes(s);
            s.make_leader(1, P0);
            s.kill(3);
            reconfigure(s, &[1], learners);
            s.run_for(secs(1));
            if learners.is_empty() {
                s.kill(2);
            }
            let generation_before = s.generation(P0);
            let torn_index = tear_write(s, 1);
            s.start_all();
            assert_eq!(
                append_index(s).0,
                torn_index + 1,
                "the record follows the first entry of the new generation"
            );
            assert!(s.generation(P0) > generation_before + Generation::PER_RECOVERY_EPOCH);
        });
    }
}

/// Returns the text of a node's alarm about a possible loss.
fn loss_alarm(s: &Scenario, node: u64) -> Option<String> {
    s.status(node)
        .alarms
        .into_iter()
        .find(|alarm| alarm.kind == AlarmKind::PossibleLoss)
        .map(|alarm| alarm.text)
}

/// Returns the possible loss of a partition, on which the running nodes must agree.
#[track_caller]
fn possible_loss(s: &Scenario, partition: PartitionId) -> Option<PossibleLoss> {
    s.leader(partition);
    s.run_for(secs(3));
    let replicas = running_nodes(s).into_iter().map(|node| replica_status(s, node, partition).unwrap());
    let losses = Vec::from_iter(replicas.map(|replica| replica.possible_loss));
    assert!(losses.iter().all(|loss| *loss == losses[0]), "{losses:?}");
    losses[0]
}

fn clear_alarm(s: &Scenario, partition: PartitionId, seen: RecoveryEpoch) -> Result<(), Error> {
    let request = ClientRequest::new(Request::operate(partition, Operation::ClearAlarm { seen }));
    s.wait(s.client_of(&running_nodes(s)).handle.request(request)).map(drop)
}

/// The process that leads has not truncated anything itself.
#[test]
fn truncation_raises_alarm_despite_crash_before_first_entry() {
    scenario_with(single_node, |s| {
        s.leader(P0);
        let torn_index = tear_write(s, 1);
        s.start(1);
        s.wait_until(WAIT_TIMEOUT, "the new recovery epoch is durable", || {
            s.replica(1, P0).is_some_and(|replica| replica.status().durable_generation.recovery_epoch().0 > 0)
        });
        assert!(s.replica(1, P0).unwrap().watermarks().high_water.0 < torn_index);
        s.crash(1);
        s.start(1);
        assert_eq!(possible_loss(s, P0).map(|loss| loss.first_offset), Some(Offset(1)));
        assert_eq!(
            loss_alarm(s, 1).unwrap(),
            "partition 0 of log default may have given up records from offset 1 on"
        );
        assert_eq!(append_record(s).offsets.start, Offset(1));
    });
}

#[test]
fn alarm_survives_trim_and_restarts_until_its_newest_epoch_is_cleared() {
    scenario_with(Profile::limit_follower_lag, |s| {
        let begin_recovery_epoch = || {
            s.stop(1);
            s.world.restore_image_as_copy(1, &s.world.disk_image(1));
            adopt(s, 1, false);
            s.start(1);
            s.run_for(secs(3));
        };
        append_record(s);
        s.wait_for_convergence();
        assert_eq!((possible_loss(s, P0), possible_loss(s, CORE)), (None, None));
        s.kill(3);
        begin_recovery_epoch();
        let seen = possible_loss(s, P0).unwrap().recovery_epoch;
        append_record(s);
        begin_recovery_epoch();
        assert_eq!(
            clear_alarm(s, P0, seen),
            Err(Error::Rejected(RequestError::Diverged { from: Offset(1) }))
        );

        // Node 3 learns of both recovery epochs only from a snapshot point.
        let partition = s.client_of(&[1, 2]).partition(P0);
        let last = (0..20).map(|_| s.wait(partition.append(vec![7; 5000])).unwrap()).last().unwrap();
        s.testbed.borrow_mut().checkers.commits_mut().ledger(P0.0).forced_trims.insert(last.offsets.end.0);
        s.wait(partition.trim(last.offsets.end)).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the first entries of both epochs are removed", || {
            [1, 2].iter().all(|node| replica_status(s, *node, P0).unwrap().low_water.0 > last.index.0 - 20)
        });
        s.start(3);
        let loss = PossibleLoss { first_offset: Offset(1), recovery_epoch: RecoveryEpoch(2) };
        assert_eq!(possible_loss(s, P0), Some(loss));
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.start_all();
        assert_eq!(possible_loss(s, P0), Some(loss));

        for partition in s.partitions().into_iter().filter(|partition| *partition != CORE) {
            (0..2).for_each(|_| clear_alarm(s, partition, loss.recovery_epoch).unwrap());
        }
        assert_eq!(possible_loss(s, P0), None);
        assert!(loss_alarm(s, 3).unwrap().starts_with("the consistent core may have given up"));
        clear_alarm(s, CORE, loss.recovery_epoch).unwrap();
        s.nodes().into_iter().for_each(|node| s.stop(node));
        s.start_all();
        assert_eq!((possible_loss(s, P0), possible_loss(s, CORE)), (None, None));
        assert!(s.nodes().into_iter().all(|node| loss_alarm(s, node).is_none()));
    });
}

#[test]
fn recovery_by_operator_raises_no_alarm() {
    scenario(|s| {
        make_node_1_lag(s);
        recover_from_node_1(s);
        assert!(s.generation(P0) > Generation::PER_RECOVERY_EPOCH);
        assert_eq!((possible_loss(s, P0), possible_loss(s, CORE), loss_alarm(s, 1)), (None, None, None));
    });
}

/// The consistent core has lost two of its three voters. A voter and a learner remain.
#[test]
fn core_recovers_with_remaining_nodes() {
    scenario_with(with_nodes(4), |s| {
        commit_record_on_three_nodes(s);
        let core_voters = voters(s, CORE);
        let lost_nodes = Nodes::from([core_voters[0], core_voters[1]]);
        lost_nodes.iter().for_each(|node| s.wipe(*node));
        let core = plan(s).partitions.pop().unwrap();
        assert_eq!(
            (core.outcome, core.node),
            (RecoveryOutlook::Recoverable, Some(core_voters[2])),
            "{core:?}"
        );
        apply(s, lost_nodes.clone()).unwrap();
        let status = replica_status(s, s.leader(CORE), CORE).unwrap();
        assert_eq!(status.voters.len() + status.learners.len(), 2, "{status:?}");
        let core = s.client_of(&running_nodes(s)).core();
        assert!(s.wait(core.put("a", "1")).unwrap() > 1 << 48, "versions belong to a later recovery epoch");
        assert!(plan(s).partitions.iter().all(PartitionPlan::is_healthy));
    });
}

/// Figure 8 of the Raft paper, followed by the loss of three of five voters. One survivor knows that a record is
/// committed. The other has an uncommitted entry of a later generation in its place, and so has the newer log.
/// Regression test: the plan chose the newer log, and reported that nothing was given up.
#[test]
fn recovery_keeps_everything_up_to_the_highest_high_water_mark() {
    scenario_with(five_replicas, |s| {
        let first_leader = s.leader(P0);
        let client = s.client_of(&[first_leader]);
        let others = s.others(first_leader);
        let informed = others[0];
        let rest = &others[1..];
        let marks = |node| s.replica(node, P0).map(|replica| replica.watermarks());
        let leads = |node: &u64| s.replica(*node, P0).is_some_and(|replica| replica.is_leader());
        s.wait(client.append(P0)).unwrap();
        s.run_for(secs(1));

        // The record reaches two of the five voters.
        rest.iter().for_each(|node| s.kill(*node));
        let index = marks(first_leader).unwrap().last.next();
        let _append = client.append(P0);
        s.run_for(ms(100));
        [first_leader, informed, client.id()].into_iter().for_each(|id| s.kill(id));

        // A second leader writes its first entry at the same index, on its own disk only.
        rest.iter().for_each(|node| s.start(*node));
        s.wait_until(WAIT_TIMEOUT, "a second leader is elected", || rest.iter().any(leads));
        let stale = rest.iter().copied().find(leads).unwrap();
        let electors = Vec::from_iter(rest.iter().copied().filter(|node| *node != stale));
        electors.iter().for_each(|node| s.kill(*node));
        s.run_for(ms(100));
        s.kill(stale);

        // The first leader returns and commits the record.
        let lost = [first_leader, electors[0], electors[1]];
        lost.into_iter().for_each(|node| s.start(node));
        s.wait_until(WAIT_TIMEOUT, "the record is committed", || {
            marks(first_leader).is_some_and(|marks| marks.high_water > index)
        });
        let read_on = |node| {
            let read = ClientRequest::read(P0, Offset(1).., ConsistencyLevel::Local);
            match s.wait(s.client_of(&[node]).handle.request(read.at(Target::Node(NodeId(node))))) {
                Ok(Reply::Records(records)) => {
                    Vec::from_iter(records.decode().unwrap().into_iter().map(|record| record.payload))
                }
                response => panic!("{response:?}"),
            }
        };
        let committed_records = read_on(first_leader);
        assert_eq!(committed_records.len(), 1);
        s.start(informed);
        s.wait_until(WAIT_TIMEOUT, "a survivor learns of the commit", || {
            marks(informed).is_some_and(|marks| marks.high_water >= index)
        });
        lost.into_iter().for_each(|node| s.kill(node));
        s.start(stale);

        let partition_plan = first_partition_plan(s);
        let log_end = |node| s.replica(node, P0).unwrap().log().last();
        assert!(log_end(stale) > log_end(informed), "the stale log would win an election");
        assert_eq!((partition_plan.node, partition_plan.given_up), (Some(informed), None));
        apply(s, lost).unwrap();
        assert_eq!(Nodes::from_iter(voters(s, P0)), Nodes::from([informed, stale]));
        wait_until_committed(s, &[informed, stale], P0, index.0);
        for node in [informed, stale] {
            assert_eq!(read_on(node), committed_records, "node {node}");
        }
        append_index(s);
    });
}

/// Regression test: a node returned with a replica that had been removed in the meantime, and whose other voters were
/// gone. The recovery continued from that replica alone, although the real voters were only down. All records since its
/// removal were lost.
#[test]
fn recovery_rejects_replica_removed_while_offline() {
    scenario_with(with_nodes(7), |s| {
        commit_record_on_three_nodes(s);
        s.kill(1);
        reconfigure(s, &[4, 5, 6], &[]);
        let later_index = append_index(s);
        wait_for_partition_maps(s);
        (2..=6).for_each(|node| s.kill(node));
        s.start(1);
        let partition_plan = first_partition_plan(s);
        assert_eq!(partition_plan.missing, Nodes::from([4, 5, 6]));
        assert!(
            partition_plan.committed_to > partition_plan.kept_to,
            "entries would certainly be lost: {partition_plan:?}"
        );
        assert!(
            apply(s, [2, 3]).unwrap_err().reason.contains("partition 0: members 4,5,6 are also unreachable")
        );
        (4..=6).for_each(|node| s.start(node));
        assert!(append_index(s) > later_index);
    });
}

/// Regression test: node 1 was down when its replica moved to node 4. Node 1 then either continued alone, or never
/// learned that node 4 had continued the partition.
#[test]
fn survivor_unknown_to_chosen_replica_gets_new_replica() {
    scenario_with(with_nodes(4), |s| {
        commit_record_on_three_nodes(s);
        s.kill(1);
        reconfigure(s, &[2, 3, 4], &[]);
        let later_index = append_index(s);
        wait_for_partition_maps(s);
        [2, 3].into_iter().for_each(|node| s.kill(node));
        s.start(1);
        assert_eq!(first_partition_plan(s).node, Some(4));
        apply(s, [2, 3]).unwrap();
        assert_eq!(voters(s, P0), [1, 4]);
        wait_until_committed(s, &[1], P0, later_index.0);
    });
}

/// Regression test: node 4 had been admitted, but had no replica of the core yet. The recovery dropped it from the
/// cluster, and reported no problem. If node 4 misses the recovery, the next plan must show it.
#[test]
fn survivor_without_replica_of_core_stays_in_cluster() {
    for misses_recovery in [false, true] {
        scenario_with(
            |profile| profile.later_nodes = vec![4],
            |s| {
                s.start_joining(4);
                s.testbed.borrow().cluster.nodes[&4].drop_messages_of(Some(CORE));
                s.admit(4, false).unwrap();
                s.run_for(secs(3));
                [2, 3].into_iter().for_each(|node| s.kill(node));
                s.run_for(secs(3));
                s.testbed.borrow().cluster.nodes[&4].drop_messages_of(None);
                assert!(!s.has_replica(4, CORE));
                if misses_recovery {
                    s.kill(4);
                    apply(s, [2, 3, 4]).unwrap();
                    s.start(4);
                    assert!(!plan(s).partitions.iter().all(PartitionPlan::is_healthy));
                }
                apply(s, [2, 3]).unwrap();
                s.wait_for_replica(4, CORE);
                assert!(plan(s).partitions.iter().all(PartitionPlan::is_healthy));
            },
        );
    }
}

/// Seed 152711: a learner becomes one of two voters just after it has lost its disk. The core has not heard of that
/// replica, so the replacement of its node succeeds, and the simulated operator overlooked the lost quorum.
#[test]
fn partition_that_promoted_lost_learner_recovers_after_replacement() {
    scenario_with(with_nodes(6), |s| {
        let index = commit_record_on_three_nodes(s);
        let core_voters = voters(s, CORE);
        let learner = (1..=6).find(|node| !core_voters.contains(node)).expect("the core has five voters");
        let old_voters = [core_voters[0], core_voters[1]];
        reconfigure(s, &old_voters, &[]);
        wait_for_partition_maps(s);

        core_voters[2..].iter().for_each(|node| s.kill(*node));
        s.run_for(secs(3));
        reconfigure(s, &old_voters, &[learner]);
        wait_until_committed(s, &[learner], P0, index.0);
        s.run_for(ms(200));
        let leader = s.leader(P0);
        let client = s.client_of(&[leader]);
        let new_voters = vec![NodeId(leader.min(learner)), NodeId(leader.max(learner))];
        let promotion = ClientRequest::change_members(P0, s.configuration(P0), new_voters, Vec::new());
        s.wipe(learner);
        s.wait(client.request(promotion.forced())).expect_err("the joint configuration has no quorum");

        // The restart discards the report of the learner, which is waiting for the core.
        old_voters.into_iter().for_each(|node| s.kill(node));
        (1..=6).for_each(|node| s.start(node));
        let admin = Admin::new(s.client().handle);
        s.wait(admin.replace(NodeId(learner), s.address(learner).into())).unwrap();
        assert_eq!(first_partition_plan(s).outcome, RecoveryOutlook::Recoverable);
        apply(s, []).unwrap();
        assert!(append_index(s) > index);
    });
}

/// The removed node may or may not have received the notice that makes it drop its replica of the core.
#[test]
fn recovery_does_not_add_removed_node_that_still_runs() {
    scenario_with(with_nodes(4), |s| {
        s.run_for(secs(2));
        s.remove(4);
        s.run_for(secs(3));
        [2, 3].into_iter().for_each(|node| s.kill(node));
        apply(s, [2, 3]).unwrap();
        assert!(plan(s).partitions.iter().all(PartitionPlan::is_healthy));
        let core = s.status(1).partitions.into_iter().find(|replica| replica.partition == CORE).unwrap();
        assert_eq!((core.voters, core.learners), (vec![NodeId(1)], Vec::new()));
    });
}

/// Regression test: the other survivor's log was deleted and copied again, so losing the chosen node in the meantime
/// lost all records. An interrupted recovery also left the other survivor without a vote.
#[test]
fn second_survivor_retains_its_log() {
    scenario_with(five_replicas, |s| {
        s.wait(s.client().core().set_balancing(false)).unwrap();
        let index_before_loss = append_index(s);
        wait_until_committed(s, &s.nodes(), P0, index_before_loss.0);
        s.run_for(secs(2));
        (3..=5).for_each(|node| s.kill(node));
        let mut recovery = accept(s, [3, 4, 5]).unwrap();
        let admin = Admin::new(s.client_of(&[1, 2]).handle);
        while s.current_leader(P0).is_none() {
            let step = recovery.next(&s.wait(admin.statuses([1, 2])).unwrap()).unwrap();
            s.wait(admin.perform(step.expect("the partition has no leader"))).unwrap();
            s.run_for(ms(200));
            assert!(s.now() < WAIT_TIMEOUT);
        }
        // The recovery is interrupted here. One of the nodes 1 and 2 leads, and the other is still a learner.
        let other_survivor = 3 - s.leader(P0);
        assert_eq!(first_partition_plan(s).unpromoted, Nodes::from([other_survivor]));
        apply(s, [3, 4, 5]).unwrap();
        assert_eq!(voters(s, P0), [1, 2]);
        let added_at = s.replica(other_survivor, P0).map(|replica| replica.member().added_at.index);
        assert_eq!(added_at, Some(Index::ZERO), "it is the replica that the partition was bootstrapped with");
        for node in [1, 2] {
            s.kill(node);
            s.start(node);
        }
        assert!(append_index(s) > index_before_loss);
    });
}

/// Regression test: a survivor without the recovery's entry followed the majority that had been declared lost, and
/// carried generations from one log to the other.
#[test]
fn prepared_survivor_waits_for_recovery_until_released() {
    scenario(|s| {
        commit_record_on_three_nodes(s);
        [2, 3].into_iter().for_each(|node| s.kill(node));
        let status = || replica_status(s, 1, P0).expect("node 1 has a replica");
        s.wait_until(WAIT_TIMEOUT, "the replica reports that it is leaderless", || status().leaderless);
        let promised_generation = status().generation.plus_recovery_epochs(2);
        // Prepare node 1 for a recovery by node 4, which never happens. Node 1 then ignores the old majority.
        let prepare = ClientRequest::prepare_recovery(P0, NodeId(1), promised_generation, NodeId(4));
        s.wait(s.client_of(&[1]).request(prepare)).unwrap();
        s.kill(1);
        s.start_all();
        s.run_for(secs(8));
        let later_append = s.wait(s.client_of(&[2, 3]).append(P0)).unwrap();
        assert!(
            later_append.position.generation < promised_generation,
            "the other nodes have not learned the promised generation"
        );
        assert!(status().awaits_recovery && status().last < later_append.index, "{:?}", status());
        assert_eq!(wait_status(s, 1).kind, "recovery");
        assert_eq!(first_partition_plan(s).stranded, Nodes::from([1]));
        apply(s, []).unwrap();
        wait_until_committed(s, &[1], P0, later_append.index.0);
    });
}

/// Regression test: a new session got the id of a lost session, so two clients received the same index for their
/// records.
#[test]
fn lost_session_is_not_confused_with_later_session() {
    scenario(|s| {
        make_node_1_lag(s);
        s.leader(P0);
        let client = s.client().partition(P0);
        let open = |key| s.wait(client.open_session(SessionKey(key))).unwrap();
        // Open the session after the indexes that the recovery will write.
        (0..10).for_each(|_| _ = s.wait(client.append("lost")).unwrap());
        let lost_session = open(0);
        recover_from_node_1(s);

        let later_session = (1..)
            .map(open)
            .find(|later_session| later_session.without_recovery_epoch() >= lost_session)
            .unwrap();
        assert_eq!(later_session.without_recovery_epoch(), lost_session, "it was opened at the same index");
        let append =
            |session| s.wait(client.append_once(SessionRef { session, sequence: Sequence(1) }, "same"));
        let first = append(later_session).unwrap();
        assert_eq!(append(later_session).unwrap().position, first.position);
        assert_eq!(append(lost_session), Err(Error::Rejected(RequestError::SessionExpired)));
    });
}

/// Regression test: the core had no majority when the membership changed, so no partition map listed the new voter. A
/// removed replica continued alone.
#[test]
fn unreachable_node_missing_from_maps_blocks_recovery() {
    scenario_with(with_nodes(6), |s| {
        commit_record_on_three_nodes(s);
        (3..=5).for_each(|node| s.kill(node));
        s.run_for(secs(2));
        reconfigure(s, &[1, 2, 6], &[]);
        assert_eq!(s.current_leader(CORE), None);
        let later_index = append_index(s);
        [1, 2, 6].into_iter().for_each(|node| s.kill(node));
        (3..=5).for_each(|node| s.start(node));
        s.leader(CORE);
        assert_eq!(first_partition_plan(s).unreachable, Nodes::from([1, 2, 6]));
        assert!(apply(s, [1, 2]).unwrap_err().reason.contains("nodes 6 are also unreachable"));
        s.start_all();
        assert!(append_index(s) > later_index);
    });
}

/// Regression test: adopting a moved data directory skipped as many recovery epochs as a restore does, and more than a
/// recovery does. Fencing tokens and versions went backwards.
#[test]
fn recovery_epoch_exceeds_directory_move_that_survivor_missed() {
    scenario(|s| {
        s.wait(s.client().append(P0)).unwrap();
        s.wait_for_convergence();
        s.kill(3);
        s.stop(1);
        s.world.restore_image_as_copy(1, &s.world.disk_image(1));
        adopt(s, 1, false);
        s.start(1);
        // The new recovery epoch deposes the old leader, and leaves the outcome of its commands unknown.
        s.wait_until(WAIT_TIMEOUT, "the new recovery epoch reaches node 2", || {
            s.replica(2, CORE).is_some_and(|replica| replica.generation().0 >= Generation::PER_RECOVERY_EPOCH)
        });
        let lost_version = s.wait(s.client().core().put("a", "lost")).unwrap();
        assert!(s.generation(CORE) >= Generation::PER_RECOVERY_EPOCH);
        [1, 2].into_iter().for_each(|node| s.kill(node));
        s.start(3);
        apply(s, [1, 2]).unwrap();
        assert!(s.wait(s.client_of(&[3]).core().put("a", "new")).unwrap() > lost_version);
    });
}

/// Regression test: after all nodes were restored from a backup, fencing tokens and versions were issued twice, and a
/// watch silently skipped changes.
#[test]
fn restored_cluster_begins_new_recovery_epoch() {
    scenario(|s| {
        let core = s.client().core();
        s.wait(core.put("a", "old")).unwrap();
        s.nodes().into_iter().for_each(|node| s.stop(node));
        let backups = s.nodes().into_iter().map(|node| (node, s.world.disk_image(node))).collect::<Vec<_>>();
        s.start_all();
        s.leader(CORE);
        let lost_version = (0..5).map(|_| s.wait(core.put("a", "lost")).unwrap()).max().unwrap();
        let token = s.wait(core.lease("disk", secs(60))).unwrap().unwrap().token();
        let mut watch = core.watch("", lost_version + 1);
        s.nodes().into_iter().for_each(|node| s.stop(node));

        for (node, backup) in &backups {
            s.world.restore_image(*node, backup);
            adopt(s, *node, true);
            // The checkers cannot track a disk that is rolled back.
            s.testbed.borrow_mut().checkers.mark_hostile(*node);
        }
        s.start_all();
        let generation = s.generation(CORE);
        assert!(s.wait(core.put("b", "new")).unwrap() > lost_version);
        assert!(s.wait(core.lease("disk", secs(60))).unwrap().unwrap().token() > token);
        let event = s.wait(watch.next());
        assert!(
            matches!(event, Err(tidelog_net::client::coordination::WatchError::Compacted { .. })),
            "{event:?}"
        );
        s.kill_all();
        s.start_all();
        assert_eq!(
            s.generation(CORE) / Generation::PER_RECOVERY_EPOCH,
            generation / Generation::PER_RECOVERY_EPOCH,
            "only the first start raises the recovery epoch"
        );
    });
}

/// Regression test: both restores assigned the same id, so the handle of a lost log appended to another log.
#[test]
fn two_restores_of_one_backup_assign_different_ids() {
    scenario(|s| {
        let cluster = s.client().handle.cluster();
        s.nodes().into_iter().for_each(|node| s.stop(node));
        let copies = Vec::from_iter(s.nodes().into_iter().map(|node| (node, s.world.disk_image(node))));
        let [lost_partition, live_partition] = ["lost", "live"].map(|name| {
            running_nodes(s).into_iter().for_each(|node| s.stop(node));
            for (node, copy) in &copies {
                s.world.restore_image(*node, copy);
                adopt(s, *node, true);
                s.testbed.borrow_mut().checkers.mark_hostile(*node);
            }
            s.start_all();
            s.leader(CORE);
            s.wait(cluster.create_log(name, LogOptions::until_trimmed())).unwrap().partition(0)
        });
        s.wait(live_partition.append("own")).unwrap();
        assert!(s.wait(lost_partition.within(secs(1)).append("foreign")).is_err());
        assert_eq!(s.wait(live_partition.describe()).unwrap().bounds.end, Offset(1));
    });
}

/// Regression test: the tail reported nothing until the new log had passed its position.
#[test]
fn tail_ahead_of_recovered_log_reports_divergence() {
    scenario(|s| {
        make_node_1_lag(s);
        s.leader(P0);
        let client = s.client().partition(P0);
        (0..10).for_each(|_| _ = s.wait(client.append("lost")).unwrap());
        let mut tail = client.tail(Start::First);
        while matches!(s.wait(tail.next()).unwrap().unwrap(), TailEvent::Record(_)) {}
        recover_from_node_1(s);
        let first_new_offset = append_record(s).offsets.start;
        assert_eq!(
            s.wait_within(secs(10), tail.next()),
            Some(Err(TailError::Diverged { next: first_new_offset }))
        );
        assert!(
            matches!(s.wait(tail.next()), Some(Ok(TailEvent::Record(record))) if record.offset == first_new_offset)
        );
    });
}

/// Regression test: both tails skipped the new records below their offset, and reported that they had caught up.
#[test]
fn tail_from_lost_offset_fails_before_and_after_recovery() {
    scenario(|s| {
        make_node_1_lag(s);
        let lost_offsets = append_record(s).offsets;
        [2, 3].into_iter().for_each(|node| s.kill(node));
        s.start(1);
        let client = s.client();
        let mut early_tail = client.partition(P0).tail(lost_offsets.end);
        let mut cx = Context::from_waker(Waker::noop());
        s.assert_throughout(secs(3), "the tail waits for a leader", || {
            early_tail.poll_next(&mut cx).is_pending()
        });
        apply(s, [2, 3]).unwrap();

        let mut late_tail = client.partition(P0).tail(lost_offsets.end);
        let beyond_end = RequestError::BeyondEnd { requested: lost_offsets.end, end: lost_offsets.start };
        assert_eq!(s.wait(late_tail.next()), Some(Err(Error::Rejected(beyond_end).into())));
        assert_eq!(s.wait(late_tail.next()), None);
        (0..2).for_each(|_| _ = append_index(s));
        assert_eq!(s.wait(early_tail.next()), Some(Err(TailError::Diverged { next: lost_offsets.start })));
    });
}

/// The application's checkpoint is after records that a recovery has lost, and new records have reused their offsets.
#[test]
fn position_from_before_recovery_cannot_read_or_trim() {
    scenario(|s| {
        make_node_1_lag(s);
        s.leader(P0);
        let partition = s.client().partition(P0);
        let checkpoint = s.wait(partition.append(tidelog::Batch::from_iter(["lost"; 3]))).unwrap().end();
        recover_from_node_1(s);
        let new = s.wait(partition.append(tidelog::Batch::from_iter(["new"; 3]))).unwrap().offsets;
        assert_eq!(new.end, checkpoint.offset);

        let diverged = Some(Error::Rejected(RequestError::Diverged { from: new.start }));
        assert_eq!(s.wait(partition.trim(checkpoint)).err(), diverged);
        assert_eq!(s.wait(partition.set_cursor("consumer", checkpoint)).err(), diverged);
        assert_eq!(s.wait(partition.read_from(checkpoint).all()).err(), diverged);
        let conditional = tidelog::writes::AppendOptions::new().expect(checkpoint);
        assert_eq!(s.wait(partition.append_with(conditional, "more")).err(), diverged);
    });
}

/// Regression test: the survivor missed that the log's retention was disabled. It applied the old setting just before
/// it wrote the new one.
#[test]
fn recovered_partition_does_not_apply_disabled_retention() {
    scenario(|s| {
        let cluster = s.client().handle.cluster();
        let log =
            s.wait(cluster.create_log("kept", LogOptions::until_trimmed().retention_age(secs(8)))).unwrap();
        let client = s.client();
        let id = log.partition(0).id();
        let last = (0..10).map(|_| s.wait(client.append(id)).unwrap()).last().unwrap();
        let survivor = s.others(s.leader(id))[0];
        wait_until_committed(s, &[survivor], id, last.position.index.0);
        s.testbed.borrow().cluster.nodes[&survivor].drop_messages_of(Some(id));
        s.wait(cluster.alter_log("kept", LogChange::new().retention_age(None))).unwrap();
        s.run_for(secs(1));
        let lost_nodes = s.others(survivor);
        lost_nodes.iter().for_each(|node| s.kill(*node));
        s.testbed.borrow().cluster.nodes[&survivor].drop_messages_of(None);
        s.run_for(secs(10));
        apply(s, [lost_nodes[0], lost_nodes[1]]).unwrap();
        s.run_for(secs(3));
        let bounds = s.wait(s.client().partition(id).describe()).unwrap().bounds;
        assert_eq!((bounds.start.0, bounds.end.0), (0, 10));
    });
}

/// The recovery loses every copy of the change that disabled retention, so retention must not resume by itself.
#[test]
fn recovery_suspends_retention_until_operator_resumes_it() {
    scenario(|s| {
        let cluster = || s.client_of(&running_nodes(s)).handle.cluster();
        let log =
            s.wait(cluster().create_log("kept", LogOptions::until_trimmed().retention_age(secs(8)))).unwrap();
        let client = s.client();
        let id = log.partition(0).id();
        (0..10).for_each(|_| _ = s.wait(client.append(id)).unwrap());
        s.run_for(secs(1));
        s.kill(3);
        s.wait(cluster().alter_log("kept", LogChange::new().retention_age(None))).unwrap();
        [1, 2].into_iter().for_each(|node| s.kill(node));
        s.start(3);
        s.run_for(secs(10));
        apply(s, [1, 2]).unwrap();
        // Waits for longer than the retention age, and returns the log's first offset.
        let log_start_after_wait = || {
            s.run_for(secs(10));
            s.wait(cluster().partition_by_id(id).describe()).unwrap().bounds.start.0
        };
        assert_eq!(log_start_after_wait(), 0);
        s.wait(cluster().alter_log("kept", LogChange::new().resume_retention())).unwrap();
        assert_eq!(log_start_after_wait(), 10);
    });
}

/// Regression test: a new leader did not report its recovery epoch, so retention stopped silently, and was marked as
/// suspended only later.
#[test]
fn retention_is_suspended_only_after_adopting_older_copy() {
    scenario(|s| {
        let options = LogOptions::until_trimmed().retention_age(secs(8));
        let id = s.wait(s.client().handle.cluster().create_log("aged", options)).unwrap().partition(0).id();
        for (is_older, suspended) in [(false, Suspended::Nothing), (true, Suspended::Retention)] {
            s.wait(s.client().partition(id).append("a")).unwrap();
            (1..=3).for_each(|node| s.stop(node));
            for node in 1..=3 {
                s.world.restore_image_as_copy(node, &s.world.disk_image(node));
                adopt(s, node, is_older);
            }
            s.start_all();
            s.run_for(secs(15));
            let description = s.wait(s.client().handle.cluster().partition_by_id(id).describe()).unwrap();
            assert_eq!((description.bounds.start.0, description.settings.suspended), (1, suspended));
        }
    });
}

#[test]
fn orphan_partitions_become_normal_log_once_named() {
    scenario(|s| {
        s.run_for(secs(1));
        let client = s.client();
        let options = LogOptions::until_trimmed().partitions(2).quota(1 << 20);
        s.make_leader(1, CORE);
        s.testbed.borrow().cluster.nodes[&3].drop_messages_of(Some(CORE));
        let log = s.wait(client.handle.cluster().create_log("orders", options)).unwrap();
        let id = log.partition(1).id();
        s.wait(client.append(id)).unwrap();
        // The core is recovered on the node that missed the log's creation. Then another node returns with its
        // replicas.
        [1, 2].into_iter().for_each(|node| s.kill(node));
        s.testbed.borrow().cluster.nodes[&3].drop_messages_of(None);
        apply(s, [1, 2]).unwrap();
        s.start(2);
        s.admit(2, false).unwrap();
        s.run_for(secs(5));
        apply(s, [1]).unwrap();

        let operator = s.client_of(&running_nodes(s)).handle;
        let cluster = operator.cluster();
        let admin = Admin::new(operator.clone());
        let orphans = plan(s).orphans;
        assert!(matches!(s.wait(cluster.open_log("orders")), Err(Error::NoSuchLog { .. })));
        assert!(s.wait(admin.name_orphans("default", 0, &orphans)).is_err(), "another log has this name");
        for _ in 0..2 {
            let named_log = s.wait(admin.name_orphans("orders", 0, &orphans)).unwrap();
            assert_eq!(
                (&named_log.partitions, named_log.settings),
                (&log.info().partitions, log.info().settings)
            );
        }
        assert_eq!(plan(s).orphans, []);
        s.wait_until(WAIT_TIMEOUT, "a new replica has the record", || {
            replica_status(s, 3, id).is_some_and(|status| status.end.0 == 1)
        });
        s.testbed.borrow_mut().checkers.catalog.record_deletion_by_name("orders");
        s.wait(cluster.delete_log("orders")).unwrap();
        s.wait_until(WAIT_TIMEOUT, "the replicas are removed", || {
            running_nodes(s).iter().all(|node| replica_status(s, *node, id).is_none())
        });
    });
}

/// Seed 150867: a checker took the survivor's old snapshot for a new one, and blamed the node for an injected fault.
#[test]
fn survivor_with_corrupt_snapshot_recovers_its_partition() {
    let configure =
        |profile: &mut Profile| (profile.state_machines, profile.snapshot_interval) = (true, None);
    scenario_with(configure, |s| {
        let index = append_index(s);
        wait_until_committed(s, &[1], P0, index.0);
        s.run_for(secs(1));
        s.wait(s.client().request(ClientRequest::snapshot(P0, Target::Node(NodeId(1))))).unwrap();
        s.run_for(secs(1));
        let observe = || s.replica(1, P0).map(|it| (it.log().snapshot(), it.member().added_at)).unwrap();
        let (covered, old_identity) = observe();
        let path = crate::checkers::snapshot_path(P0.0, covered);
        assert!(s.world.flip_bit(1, &path, 20));
        let corrupt_bytes = s.world.read_raw(1, &path);
        [2, 3].into_iter().for_each(|node| s.kill(node));
        apply(s, [2, 3]).unwrap();
        let (snapshot, identity) = observe();
        assert!(snapshot == covered && identity != old_identity, "{snapshot:?} {identity:?}");
        assert!(s.world.read_raw(1, &path) == corrupt_bytes, "the scrubber has not replaced the file yet");
        append_index(s);
    });
}
