//! Partitions that cannot recover by themselves, and the recovery planner that an operator uses for them.

use super::members::numbers;
use super::*;
use crate::platter::{self, Item, kind};
use tidelog_net::client::LogOptions;
use tidelog_net::client::admin::{
    Admin, Consent, Nodes, PartitionPlan, Recovery, RecoveryError, RecoveryOutlook, RecoveryPlan,
};
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::positions::Generation;
use tidelog_net::client::reads::{Start, TailError, TailEvent};
use tidelog_net::client::status::PartitionStatus;
use tidelog_net::client::writes::{Sequence, SessionKey, SessionRef};
use tidelog_types::Suspended;

fn five_replicas(profile: &mut Profile) {
    (profile.nodes, profile.replication) = ((1..=5).collect(), 5);
}

fn running(s: &Scenario) -> Vec<u64> {
    s.nodes().into_iter().filter(|node| s.world.is_up(*node)).collect()
}

fn replica(s: &Scenario, node: u64, partition: PartitionId) -> Option<PartitionStatus> {
    s.status(node).partitions.into_iter().find(|p| p.partition == partition)
}

/// Returns the wait that a node's status lists for the first partition.
fn wait(s: &Scenario, node: u64) -> tidelog::status::WaitStatus {
    s.status(node).waits.into_iter().find(|wait| wait.partition == Some(P0)).expect("it waits")
}

fn voters(s: &Scenario, partition: PartitionId) -> Vec<u64> {
    numbers(&replica(s, s.leader(partition), partition).expect("it leads").voters)
}

/// The plan for all partitions. Leaders that were left alone have stepped down by then.
fn plan(s: &Scenario) -> RecoveryPlan {
    s.pass(secs(2));
    let admin = Admin::new(s.client_of(&running(s)).handle);
    let mut survey = s.wait(admin.survey(running(s))).unwrap();
    survey.silent.extend(s.nodes().into_iter().filter(|node| !s.world.is_up(*node)));
    RecoveryPlan::new(survey, None).unwrap()
}

fn first_partition(s: &Scenario) -> PartitionPlan {
    plan(s).partitions.remove(0)
}

/// Accepts the present plan.
fn accept(s: &Scenario, lost: impl Into<Nodes>) -> Result<Recovery, RecoveryError> {
    let plan = plan(s);
    plan.accept(&Consent { lost: lost.into(), plan: Some(plan.id.clone()) })
}

/// Does what `tidelog recover apply` does.
pub(super) fn apply(s: &Scenario, lost: impl Into<Nodes>) -> Result<(), RecoveryError> {
    let mut recovery = accept(s, lost)?;
    let operator = s.client_of(&running(s));
    let (admin, limit) = (Admin::new(operator.handle), s.now() + PATIENCE);
    while let Some(step) = recovery.next(&s.wait(admin.statuses(recovery.nodes())).unwrap())? {
        let waits_for = s.wait(admin.perform(step)).unwrap();
        assert!(s.now() < limit, "{waits_for}");
        s.pass(ms(100));
    }
    Ok(())
}

/// Applies the current plan until the reason for which it waits contains `reason`.
pub(super) fn apply_until_blocked(s: &Scenario, reason: &str) {
    let mut recovery = accept(s, []).unwrap();
    let (admin, deadline) = (Admin::new(s.client().handle), s.now() + PATIENCE);
    loop {
        let step = recovery.next(&s.wait(admin.statuses(recovery.nodes())).unwrap()).unwrap();
        let waits_for = s.wait(admin.perform(step.expect("the recovery does not finish"))).unwrap();
        if waits_for.contains(reason) {
            return;
        }
        assert!(s.now() < deadline, "{waits_for}");
        s.pass(ms(100));
    }
}

/// Acknowledged records are about to be lost on purpose. The checkers judge each node by itself from now on.
pub(super) fn give_up_records(s: &Scenario) {
    s.run.borrow_mut().checkers.alone(0);
}

fn append(s: &Scenario) -> Index {
    appended(s).index
}

fn appended(s: &Scenario) -> tidelog::Appended {
    s.leader(P0);
    let client = s.client_of(&running(s));
    let is_judged = s.run.borrow().checkers.believes_clients();
    if is_judged { s.wait(client.append(P0)) } else { s.wait(client.partition(P0).append("a")) }.unwrap()
}

fn until_committed(s: &Scenario, nodes: &[u64], partition: PartitionId, index: u64) {
    let knows = |node: &u64| replica(s, *node, partition).is_some_and(|p| p.high_water.0 >= index);
    s.until(PATIENCE, "the nodes know that the entry is committed", || nodes.iter().all(knows));
}

/// Gives the first partition these members, by way of learners.
fn reconfigure(s: &Scenario, voters: &[u64], learners: &[u64]) {
    let (client, limit) = (s.client_of(&running(s)), s.now() + PATIENCE);
    loop {
        let now = replica(s, s.leader(P0), P0).expect("it leads");
        let (has_voters, has_learners) = (numbers(&now.voters), numbers(&now.learners));
        if (&has_voters[..], &has_learners[..]) == (voters, learners)
            && now.high_water >= now.configuration
            && now.outgoing.is_empty()
        {
            return;
        }
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let new: Vec<u64> = voters.iter().copied().filter(|node| !has_voters.contains(node)).collect();
        let (voters, learners) = if new.iter().all(|node| has_learners.contains(node)) {
            (voters, learners)
        } else {
            (&has_voters[..], &new[..])
        };
        let answer = s.wait(client.request(
            ClientRequest::change_members(P0, now.configuration, ids(voters), ids(learners)).forced(),
        ));
        assert!(s.now() < limit, "{answer:?}");
        s.pass(ms(100));
    }
}

/// Nodes 1 to 3 have the first partition, and every node has the whole log of the core. Nothing moves by itself.
fn with_a_record_on_three(s: &Scenario) -> Index {
    s.wait(s.client().core().set_balancing(false)).unwrap();
    reconfigure(s, &[1, 2, 3], &[]);
    until_mapped(s);
    let index = append(s);
    until_committed(s, &[1, 2, 3], P0, index.0);
    index
}

/// Kills node 1 after the first record. All later records will be lost by [`recover_from_node_1`].
fn leave_node_1_behind(s: &Scenario) {
    with_a_record_on_three(s);
    give_up_records(s);
    s.kill(1);
}

/// Nodes 2 and 3 are lost, and node 1 continues alone.
fn recover_from_node_1(s: &Scenario) {
    [2, 3].into_iter().for_each(|node| s.kill(node));
    s.start(1);
    apply(s, [2, 3]).unwrap();
}

/// Does what `tidelog node adopt` does.
fn adopt(s: &Scenario, node: u64, is_older: bool) {
    let dir = std::path::Path::new("/data/node");
    tidelog::internal::adoption::adopt(&mut s.world.node(node), dir, true, is_older).unwrap();
    s.world.kill(node);
}

/// Waits until the map of each node that runs has the members of the first partition.
fn until_mapped(s: &Scenario) {
    s.pass(secs(5));
    let core = s.client_of(&running(s)).core();
    for node in running(s) {
        let members = s.wait(core.partitions_known_by(NodeId(node))).unwrap().remove(0).members;
        assert_eq!(members.voters.iter().map(|node| node.0).collect::<Vec<_>>(), voters(s, P0));
    }
}

/// The leader of the first partition loses power while it writes a record that no other node gets. Returns its index.
fn tear_a_write(s: &Scenario, leader: u64) -> u64 {
    let client = s.client_of(&[leader]);
    let index = s.wait(client.partition(P0).append("whole")).unwrap().index.0 + 1;
    until_committed(s, &running(s), P0, index - 1);
    s.pass(ms(20));
    running(s).into_iter().filter(|node| *node != leader).for_each(|node| s.kill(node));
    drop(client.partition(P0).append("torn"));
    let batch = || Some(s.run.borrow().checkers.log(leader, 0)?.entry(index)?.batch);
    s.until(secs(1), "the leader writes the record", || batch().is_some());
    s.kill(client.id());
    s.crash(leader);
    flip_a_record(s, leader, batch().expect("it is written"));
    index
}

/// Corrupts the first data record of a batch.
pub(super) fn flip_a_record(s: &Scenario, node: u64, batch: u64) {
    flip_first(s, node, batch, kind::DATA);
}

/// Corrupts the payload of a batch's first record of a kind.
pub(super) fn flip_first(s: &Scenario, node: u64, batch: u64, kind: u8) {
    let (path, base) = crate::rot::file(&s.world, (node, 0), batch).unwrap();
    let items = platter::items_at(&s.world.durable_contents(node, &path).unwrap());
    let records = items.into_iter().find_map(|(_, item)| match item {
        Item::Batch(found) if found.lsn == batch => Some(found.records),
        _ => None,
    });
    let before: u64 =
        records.unwrap().iter().take_while(|record| record.kind != kind).map(|record| record.bytes).sum();
    assert!(s.world.flip(node, path, batch - base + 128 + before + 64));
    s.run.borrow_mut().atlas.note((node, 0), batch);
}

/// Regression: the partition never got a leader, and the plan said that it needed no recovery.
#[test]
fn a_torn_write_beside_a_lost_node_is_named_and_dropped() {
    scenario(|s| {
        s.make_leader(1, P0);
        let torn = tear_a_write(s, 1);
        s.wipe(3);
        [1, 2].into_iter().for_each(|node| s.start(node));
        s.throughout(secs(8), "nobody can tell whether it was committed", || s.leading(P0).is_none());
        let found = first_partition(s);
        assert_eq!((found.outcome, found.kept_to), (RecoveryOutlook::Undecidable, torn - 1));
        assert_eq!(found.damaged.map(|entry| (entry.node, entry.index)), Some((1, torn)));
        assert_eq!([1, 2].map(|node| wait(s, node).kind), ["entry", "leader"]);
        assert!(wait(s, 1).waited_ms >= 8_000 && wait(s, 1).command == "tidelog recover plan");
        assert!(apply(s, []).unwrap_err().why.contains("the members 3 do not answer"));
        apply(s, [3]).unwrap();
        append(s);
        assert_eq!(voters(s, P0), [1, 2]);
        assert_eq!(replica(s, 1, P0).unwrap().damaged, 0);
        assert!(s.status(1).waits.iter().all(|wait| wait.partition != Some(P0)));
    });
}

/// Regression: after a recovery, a power failure stopped the partition for good. A cluster bootstrapped with one
/// replica was not affected.
#[test]
fn the_only_voter_cuts_a_torn_write_by_itself() {
    for learners in [&[][..], &[2]] {
        scenario(|s| {
            with_a_record_on_three(s);
            s.make_leader(1, P0);
            s.kill(3);
            reconfigure(s, &[1], learners);
            s.pass(secs(1));
            if learners.is_empty() {
                s.kill(2);
            }
            give_up_records(s);
            let before = s.generation(P0);
            let torn = tear_a_write(s, 1);
            s.start_all();
            assert_eq!(append(s).0, torn + 1, "it follows the entry of the new leadership");
            assert!(s.generation(P0) > before + Generation::ERA);
        });
    }
}

/// The consistent core has lost two of its three voters. A voter and a learner are left.
#[test]
fn the_core_goes_on_with_the_nodes_that_are_left() {
    scenario_with(of_nodes(4), |s| {
        with_a_record_on_three(s);
        let core_voters = voters(s, CORE);
        let lost = Nodes::from([core_voters[0], core_voters[1]]);
        lost.iter().for_each(|node| s.wipe(*node));
        let core = plan(s).partitions.pop().unwrap();
        assert_eq!(
            (core.outcome, core.node),
            (RecoveryOutlook::Recoverable, Some(core_voters[2])),
            "{core:?}"
        );
        apply(s, lost.clone()).unwrap();
        let now = replica(s, s.leader(CORE), CORE).unwrap();
        assert_eq!(now.voters.len() + now.learners.len(), 2, "{now:?}");
        let core = s.client_of(&running(s)).core();
        assert!(s.wait(core.put("a", "1")).unwrap() > 1 << 48, "versions are of a later era");
        assert!(plan(s).partitions.iter().all(PartitionPlan::is_healthy));
    });
}

/// Regression: a node returned with a replica that had been removed meanwhile, and whose other voters were gone. It
/// continued alone, though the true voters were only down. All records since its removal were lost.
#[test]
fn a_replica_that_was_removed_while_it_was_away_does_not_go_on_alone() {
    scenario_with(of_nodes(7), |s| {
        with_a_record_on_three(s);
        s.kill(1);
        reconfigure(s, &[4, 5, 6], &[]);
        let after = append(s);
        until_mapped(s);
        (2..=6).for_each(|node| s.kill(node));
        s.start(1);
        let found = first_partition(s);
        assert_eq!(found.missing, Nodes::from([4, 5, 6]));
        assert!(found.committed_to > found.kept_to, "entries would surely be lost: {found:?}");
        assert!(
            apply(s, [2, 3]).unwrap_err().why.contains("partition 0: the members 4,5,6 do not answer either")
        );
        (4..=6).for_each(|node| s.start(node));
        assert!(append(s) > after);
    });
}

/// Regression: node 1 was down when node 4 took its replica. It continued alone, or never learned that node 4 had.
#[test]
fn a_survivor_that_the_chosen_replica_does_not_know_begins_anew() {
    scenario_with(of_nodes(4), |s| {
        with_a_record_on_three(s);
        s.kill(1);
        reconfigure(s, &[2, 3, 4], &[]);
        let after = append(s);
        until_mapped(s);
        [2, 3].into_iter().for_each(|node| s.kill(node));
        s.start(1);
        assert_eq!(first_partition(s).node, Some(4));
        apply(s, [2, 3]).unwrap();
        assert_eq!(voters(s, P0), [1, 4]);
        until_committed(s, &[1], P0, after.0);
    });
}

/// Regression: the other survivor's log was deleted and copied again. Losing the chosen node meanwhile lost all
/// records. An interrupted recovery also left the survivor without a vote.
#[test]
fn the_other_survivor_keeps_its_log() {
    scenario_with(five_replicas, |s| {
        s.wait(s.client().core().set_balancing(false)).unwrap();
        let before = append(s);
        until_committed(s, &s.nodes(), P0, before.0);
        s.pass(secs(2));
        (3..=5).for_each(|node| s.kill(node));
        let mut recovery = accept(s, [3, 4, 5]).unwrap();
        let admin = Admin::new(s.client_of(&[1, 2]).handle);
        while s.leading(P0).is_none() {
            let step = recovery.next(&s.wait(admin.statuses([1, 2])).unwrap()).unwrap();
            s.wait(admin.perform(step.expect("the partition has no leader"))).unwrap();
            s.pass(ms(200));
            assert!(s.now() < PATIENCE);
        }
        let other = 3 - s.leader(P0);
        assert_eq!(first_partition(s).unpromoted, Nodes::from([other]));
        apply(s, [3, 4, 5]).unwrap();
        assert_eq!(voters(s, P0), [1, 2]);
        let added = s.replica(other, P0).map(|replica| replica.member().added.index);
        assert_eq!(added, Some(Index::ZERO), "it is the replica that the partition was bootstrapped with");
        for node in [1, 2] {
            s.kill(node);
            s.start(node);
        }
        assert!(append(s) > before);
    });
}

/// Regression: a survivor without the recovery's entry followed the lost majority, and carried generations from one log
/// to the other.
#[test]
fn a_survivor_waits_for_the_recovery_until_it_is_released() {
    scenario(|s| {
        with_a_record_on_three(s);
        [2, 3].into_iter().for_each(|node| s.kill(node));
        let own = || replica(s, 1, P0).expect("it has one");
        s.until(PATIENCE, "it has had no leader for long", || own().leaderless);
        let promise = own().generation.plus_eras(2);
        let prepare = ClientRequest::prepare_recovery(P0, NodeId(1), promise, NodeId(4));
        s.wait(s.client_of(&[1]).request(prepare)).unwrap();
        s.kill(1);
        s.start_all();
        s.pass(secs(8));
        let after = s.wait(s.client_of(&[2, 3]).append(P0)).unwrap();
        assert!(after.position.generation < promise, "the others have not learned the promise");
        assert!(own().awaits_recovery && own().last < after.index, "{:?}", own());
        assert_eq!(wait(s, 1).kind, "recovery");
        assert_eq!(first_partition(s).stranded, Nodes::from([1]));
        apply(s, []).unwrap();
        until_committed(s, &[1], P0, after.index.0);
    });
}

/// Regression: a new session got the id of a lost one. Two clients were told the same index for their records.
#[test]
fn a_lost_session_is_not_taken_for_a_later_one() {
    scenario(|s| {
        leave_node_1_behind(s);
        s.leader(P0);
        let client = s.client().partition(P0);
        let open = |key| s.wait(client.open_session(SessionKey(key))).unwrap();
        // Open the session after the indexes that the recovery will write.
        (0..10).for_each(|_| _ = s.wait(client.append("lost")).unwrap());
        let lost = open(0);
        recover_from_node_1(s);

        let later = (1..).map(open).find(|later| later.in_log() >= lost).unwrap();
        assert_eq!(later.in_log(), lost, "it was opened at the same index");
        let append =
            |session| s.wait(client.append_once(SessionRef { session, sequence: Sequence(1) }, "same"));
        let first = append(later).unwrap();
        assert_eq!(append(later).unwrap().position, first.position);
        assert_eq!(append(lost), Err(Error::Refused(RequestError::SessionExpired)));
    });
}

/// Regression: the core had no majority when the members changed, so no map knew the new voter. A removed replica
/// continued alone.
#[test]
fn a_silent_node_that_no_map_names_holds_up_a_recovery() {
    scenario_with(of_nodes(6), |s| {
        with_a_record_on_three(s);
        (3..=5).for_each(|node| s.kill(node));
        s.pass(secs(2));
        reconfigure(s, &[1, 2, 6], &[]);
        assert_eq!(s.leading(CORE), None);
        let after = append(s);
        [1, 2, 6].into_iter().for_each(|node| s.kill(node));
        (3..=5).for_each(|node| s.start(node));
        s.leader(CORE);
        assert_eq!(first_partition(s).silent, Nodes::from([1, 2, 6]));
        assert!(apply(s, [1, 2]).unwrap_err().why.contains("the nodes 6 do not answer either"));
        s.start_all();
        assert!(append(s) > after);
    });
}

/// Regression: a move skipped as many eras as a restore, and more than a recovery. Tokens and versions fell.
#[test]
fn a_recovery_passes_the_era_of_a_move_that_its_survivor_has_missed() {
    scenario(|s| {
        s.wait(s.client().append(P0)).unwrap();
        s.converge();
        s.kill(3);
        s.stop(1);
        s.world.put_copy(1, &s.world.disk_image(1));
        adopt(s, 1, false);
        give_up_records(s);
        s.start(1);
        // The new era ends the term of the old leader, and leaves the outcome of its commands unknown.
        s.until(PATIENCE, "the new era reaches node 2", || {
            s.replica(2, CORE).is_some_and(|it| it.generation().0 >= Generation::ERA)
        });
        let moved = s.wait(s.client().core().put("a", "lost")).unwrap();
        assert!(s.generation(CORE) >= Generation::ERA);
        [1, 2].into_iter().for_each(|node| s.kill(node));
        s.start(3);
        apply(s, [1, 2]).unwrap();
        assert!(s.wait(s.client_of(&[3]).core().put("a", "new")).unwrap() > moved);
    });
}

/// Regression: after all nodes were restored from a backup, tokens and versions were issued twice, and a watch silently
/// skipped changes.
#[test]
fn a_restored_cluster_begins_a_new_era() {
    scenario(|s| {
        let core = s.client().core();
        s.wait(core.put("a", "old")).unwrap();
        s.nodes().into_iter().for_each(|node| s.stop(node));
        let backups = s.nodes().into_iter().map(|node| (node, s.world.disk_image(node))).collect::<Vec<_>>();
        s.start_all();
        s.leader(CORE);
        let lost = (0..5).map(|_| s.wait(core.put("a", "lost")).unwrap()).max().unwrap();
        let token = s.wait(core.lease("disk", secs(60))).unwrap().unwrap().token();
        let mut watch = core.watch("", lost + 1);
        s.nodes().into_iter().for_each(|node| s.stop(node));

        for (node, backup) in &backups {
            s.world.put_back(*node, backup);
            adopt(s, *node, true);
            // The checkers cannot follow a disk that goes back.
            s.run.borrow_mut().checkers.alone(*node);
        }
        s.start_all();
        let generation = s.generation(CORE);
        assert!(s.wait(core.put("b", "new")).unwrap() > lost);
        assert!(s.wait(core.lease("disk", secs(60))).unwrap().unwrap().token() > token);
        let told = s.wait(watch.next());
        assert!(
            matches!(told, Err(tidelog_net::client::coordination::WatchError::Compacted { .. })),
            "{told:?}"
        );
        s.kill_all();
        s.start_all();
        assert_eq!(
            s.generation(CORE) / Generation::ERA,
            generation / Generation::ERA,
            "only the first start raises it"
        );
    });
}

/// Regression: both restores gave out the same id, so the handle of a lost log appended to another log.
#[test]
fn two_restores_of_one_copy_give_out_different_ids() {
    scenario(|s| {
        let cluster = s.client().handle.cluster();
        s.nodes().into_iter().for_each(|node| s.stop(node));
        let copies = Vec::from_iter(s.nodes().into_iter().map(|node| (node, s.world.disk_image(node))));
        let [lost, live] = ["lost", "live"].map(|name| {
            running(s).into_iter().for_each(|node| s.stop(node));
            for (node, copy) in &copies {
                s.world.put_back(*node, copy);
                adopt(s, *node, true);
                s.run.borrow_mut().checkers.alone(*node);
            }
            s.start_all();
            s.leader(CORE);
            s.wait(cluster.create_log(name, LogOptions::until_trimmed())).unwrap().partition(0)
        });
        s.wait(live.append("own")).unwrap();
        assert!(s.wait(lost.within(secs(1)).append("foreign")).is_err());
        assert_eq!(s.wait(live.describe()).unwrap().bounds.end, Offset(1));
    });
}

/// Regression: the tail reported nothing until the new log had passed its position.
#[test]
fn a_tail_that_is_ahead_of_the_recovered_log_is_told() {
    scenario(|s| {
        leave_node_1_behind(s);
        s.leader(P0);
        let client = s.client().partition(P0);
        (0..10).for_each(|_| _ = s.wait(client.append("lost")).unwrap());
        let mut tail = client.tail(Start::First);
        while matches!(s.wait(tail.next()).unwrap().unwrap(), TailEvent::Record(_)) {}
        recover_from_node_1(s);
        let first = appended(s).offsets.start;
        assert_eq!(s.wait_within(secs(10), tail.next()), Some(Err(TailError::Diverged { next: first })));
        assert!(matches!(s.wait(tail.next()), Some(Ok(TailEvent::Record(record))) if record.offset == first));
    });
}

/// Regression: both tails skipped the new records below their offset, and said that they had caught up.
#[test]
fn a_tail_from_a_lost_offset_is_told_before_and_after_the_recovery() {
    scenario(|s| {
        leave_node_1_behind(s);
        let saved = appended(s).offsets;
        [2, 3].into_iter().for_each(|node| s.kill(node));
        s.start(1);
        let client = s.client();
        let mut early = client.partition(P0).tail(saved.end);
        let mut cx = Context::from_waker(Waker::noop());
        s.throughout(secs(3), "the tail waits for a leader", || early.poll_next(&mut cx).is_pending());
        apply(s, [2, 3]).unwrap();

        let mut late = client.partition(P0).tail(saved.end);
        let beyond = RequestError::BeyondEnd { asked: saved.end, end: saved.start };
        assert_eq!(s.wait(late.next()), Some(Err(Error::Refused(beyond).into())));
        assert_eq!(s.wait(late.next()), None);
        (0..2).for_each(|_| _ = append(s));
        assert_eq!(s.wait(early.next()), Some(Err(TailError::Diverged { next: saved.start })));
    });
}

/// The owner's checkpoint lies behind records that a recovery has lost, and new records have taken their offsets.
#[test]
fn a_place_from_before_a_recovery_neither_reads_nor_trims_later_records() {
    scenario(|s| {
        leave_node_1_behind(s);
        s.leader(P0);
        let partition = s.client().partition(P0);
        let checkpoint = s.wait(partition.append(tidelog::Batch::from_iter(["lost"; 3]))).unwrap().end();
        recover_from_node_1(s);
        let new = s.wait(partition.append(tidelog::Batch::from_iter(["new"; 3]))).unwrap().offsets;
        assert_eq!(new.end, checkpoint.offset);

        let diverged = Some(Error::Refused(RequestError::Diverged { from: new.start }));
        assert_eq!(s.wait(partition.trim(checkpoint)).err(), diverged);
        assert_eq!(s.wait(partition.set_cursor("consumer", checkpoint)).err(), diverged);
        assert_eq!(s.wait(partition.read_from(checkpoint).all()).err(), diverged);
        let conditional = tidelog::writes::AppendOptions::new().expect(checkpoint);
        assert_eq!(s.wait(partition.append_with(conditional, "more")).err(), diverged);
    });
}

/// The survivor has missed the end of a log's retention. It used to apply the old one just before it wrote the new one.
#[test]
fn a_recovered_partition_does_not_apply_a_retention_that_was_ended() {
    scenario(|s| {
        let cluster = s.client().handle.cluster();
        let log =
            s.wait(cluster.create_log("kept", LogOptions::until_trimmed().retention_age(secs(8)))).unwrap();
        let (client, id) = (s.client(), log.partition(0).id());
        let last = (0..10).map(|_| s.wait(client.append(id)).unwrap()).last().unwrap();
        let survivor = s.others(s.leader(id))[0];
        until_committed(s, &[survivor], id, last.position.index.0);
        s.run.borrow().cluster.drop_messages_of(survivor, Some(id));
        s.wait(cluster.alter_log("kept", LogChange::new().retention_age(None))).unwrap();
        s.pass(secs(1));
        give_up_records(s);
        let lost = s.others(survivor);
        lost.iter().for_each(|node| s.kill(*node));
        s.run.borrow().cluster.drop_messages_of(survivor, None);
        s.pass(secs(10));
        apply(s, [lost[0], lost[1]]).unwrap();
        s.pass(secs(3));
        let bounds = s.wait(s.client().partition(id).describe()).unwrap().bounds;
        assert_eq!((bounds.start.0, bounds.end.0), (0, 10));
    });
}

#[test]
fn a_retention_whose_end_is_lost_everywhere_waits_for_the_operator() {
    scenario(|s| {
        let cluster = || s.client_of(&running(s)).handle.cluster();
        let log =
            s.wait(cluster().create_log("kept", LogOptions::until_trimmed().retention_age(secs(8)))).unwrap();
        let (client, id) = (s.client(), log.partition(0).id());
        (0..10).for_each(|_| _ = s.wait(client.append(id)).unwrap());
        s.pass(secs(1));
        s.kill(3);
        s.wait(cluster().alter_log("kept", LogChange::new().retention_age(None))).unwrap();
        give_up_records(s);
        [1, 2].into_iter().for_each(|node| s.kill(node));
        s.start(3);
        s.pass(secs(10));
        apply(s, [1, 2]).unwrap();
        let start = || {
            s.pass(secs(10));
            s.wait(cluster().partition_by_id(id).describe()).unwrap().bounds.start.0
        };
        assert_eq!(start(), 0);
        s.wait(cluster().alter_log("kept", LogChange::new().resume_retention())).unwrap();
        assert_eq!(start(), 10);
    });
}

/// Regression: a new leader did not report its era, so retention stopped without a sign. It was suspended later.
#[test]
fn retention_goes_on_after_a_move_and_is_suspended_at_once_after_the_adoption_of_an_older_copy() {
    scenario(|s| {
        let options = LogOptions::until_trimmed().retention_age(secs(8));
        let id = s.wait(s.client().handle.cluster().create_log("aged", options)).unwrap().partition(0).id();
        give_up_records(s);
        for (is_older, suspended) in [(false, Suspended::Nothing), (true, Suspended::Retention)] {
            s.wait(s.client().partition(id).append("a")).unwrap();
            (1..=3).for_each(|node| s.stop(node));
            for node in 1..=3 {
                s.world.put_copy(node, &s.world.disk_image(node));
                adopt(s, node, is_older);
            }
            s.start_all();
            s.pass(secs(15));
            let found = s.wait(s.client().handle.cluster().partition_by_id(id).describe()).unwrap();
            assert_eq!((found.bounds.start.0, found.settings.suspended), (1, suspended));
        }
    });
}

#[test]
fn an_orphan_gets_its_name_back_and_is_a_log_like_any_other() {
    scenario(|s| {
        s.pass(secs(1));
        let client = s.client();
        let options = LogOptions::until_trimmed().partitions(2).quota(1 << 20);
        s.make_leader(1, CORE);
        s.run.borrow().cluster.drop_messages_of(3, Some(CORE));
        let log = s.wait(client.handle.cluster().create_log("orders", options)).unwrap();
        let id = log.partition(1).id();
        s.wait(client.append(id)).unwrap();
        give_up_records(s);
        // The core goes on at the node that has missed the creation. Another one returns with its replicas.
        [1, 2].into_iter().for_each(|node| s.kill(node));
        s.run.borrow().cluster.drop_messages_of(3, None);
        apply(s, [1, 2]).unwrap();
        s.start(2);
        s.admit(2, false).unwrap();
        s.pass(secs(5));
        apply(s, [1]).unwrap();

        let operator = s.client_of(&running(s)).handle;
        let (cluster, admin, orphans) = (operator.cluster(), Admin::new(operator.clone()), plan(s).orphans);
        assert!(matches!(s.wait(cluster.open_log("orders")), Err(Error::NoSuchLog { .. })));
        assert!(s.wait(admin.name_orphans("default", 0, &orphans)).is_err(), "another log has this name");
        for _ in 0..2 {
            let named = s.wait(admin.name_orphans("orders", 0, &orphans)).unwrap();
            assert_eq!((&named.partitions, named.settings), (&log.info().partitions, log.info().settings));
        }
        assert_eq!(plan(s).orphans, []);
        s.until(PATIENCE, "a new replica has the record", || {
            replica(s, 3, id).is_some_and(|it| it.end.0 == 1)
        });
        s.wait(cluster.delete_log("orders")).unwrap();
        s.until(PATIENCE, "the replicas go", || {
            running(s).iter().all(|node| replica(s, *node, id).is_none())
        });
    });
}
