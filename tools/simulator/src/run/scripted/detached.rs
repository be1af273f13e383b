//! Scripted runs about state machines that the embedding program has detached.

use super::*;
use crate::embedder::Embedder;
use std::task::{Context, Poll, Waker};
use tidelog::{Detached, MachineError, Moving};

/// A cluster with state machines and embedding programs. These act only when a script gives them a turn.
fn embedded(change: impl FnOnce(&mut Profile)) -> Stage {
    Stage::with(7, |profile| {
        (profile.machines, profile.embedded) = (true, true);
        change(profile);
    })
}

fn program(stage: &mut Stage, node: u64) -> &mut Embedder {
    let process = stage.run.cluster.nodes.get_mut(&node).and_then(|node| node.process.as_mut());
    process.and_then(|process| process.embedder.as_mut()).expect("it is up")
}

fn answer<T>(stage: &mut Stage, node: u64, moving: Moving<T>) -> Result<T, MachineError> {
    stage.run.world.wake(node);
    stage.run_for(500);
    match std::pin::pin!(moving).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(answer) => answer,
        Poll::Pending => panic!("node {node} does not answer"),
    }
}

fn detach(stage: &mut Stage, node: u64) -> Detached {
    let moving = program(stage, node).partition(PARTITION).detach();
    answer(stage, node, moving).unwrap()
}

/// Retention passes the node's snapshot. The state machine can come back all the same, and catches up.
fn attach_late(mut stage: Stage, node: u64, machine: Detached) {
    let passed = |stage: &Stage| {
        let replica = stage.replica(node);
        replica.log().snapshot().index > machine.applied()
            && replica.log_start() > replica.log().snapshot().index.plus(2)
    };
    assert!(stage.until(60_000, passed), "{:?}", stage.run.cluster.describe());
    stage.run_for(2_000);
    // A log with settings has its records from its base on, which may lie before the snapshot.
    let kept = stage.replica(node).marks().low_water..=stage.replica(node).log().snapshot().index.next();
    assert!(
        machine.holds_from().is_some_and(|from| kept.contains(&from)),
        "{:?}, {kept:?}",
        machine.holds_from()
    );
    let handle = program(&mut stage, node).partition(PARTITION);
    let committed = handle.marks().high_water;
    answer(&mut stage, node, handle.attach(machine)).unwrap();
    assert!(stage.until(10_000, |_| handle.marks().applied > committed));
}

/// A follower is cut off for so long that only a snapshot helps it, also after it has got the entries that were on
/// their way. Returns its links.
fn leave_behind(stage: &mut Stage, node: u64) -> [(u64, u64); 2] {
    let (one, other) = followers(node);
    let links = [(node, one), (node, other)];
    stage.cut(&links);
    stage.run_for(2_000);
    let sent = stage.replica(one).marks().last;
    let gone = |stage: &Stage| [one, other].iter().all(|id| stage.replica(*id).marks().low_water > sent);
    assert!(stage.until(60_000, gone), "{:?}", stage.run.cluster.describe());
    stage.heal(&links);
    links
}

/// The node has fetched a snapshot, and the batch that would install it fails. The node opens its old log again,
/// cut off from the others. Returns the links that are cut.
fn lose_the_installation(stage: &mut Stage, behind: u64) -> [(u64, u64); 2] {
    let links = leave_behind(stage, behind);
    let kept = links.map(|(_, other)| stage.replica(other).marks().low_water).into_iter().min();
    let installs = |stage: &Stage| Some(stage.replica(behind).log().last().index.next()) >= kept;
    assert!(stage.until(30_000, installs), "it gets a snapshot");
    assert!(stage.replica(behind).is_marking());
    let old = stage.replica(behind).log().snapshot();
    stage.run.world.fail_next(behind, DiskFault::ShortWrite);
    stage.cut(&links);
    stage.run_for(1_000);
    assert_eq!(stage.run.world.fault_counts()["short write"], 1);
    assert_eq!(stage.replica(behind).log().snapshot(), old);
    links
}

/// Regression: the installation ended all pins. Retention then removed entries after the snapshot, and no state machine
/// could be attached any more.
#[test]
fn a_detached_state_machine_holds_the_entries_behind_an_installed_snapshot() {
    let mut stage = embedded(Profile::leave_behind);
    let (node, _) = followers(stage.leader());
    let machine = detach(&mut stage, node);
    leave_behind(&mut stage, node);
    attach_late(stage, node, machine);
}

/// Seed 900000012: the attachment was judged before the mark of the fetched snapshot was durable, and was refused.
#[test]
fn an_attachment_waits_for_the_snapshot_that_a_log_behind_a_base_fetches() {
    // The attachment comes just after the base, or while the snapshot's mark is being written.
    for marks in [false, true] {
        let mut stage = embedded(Profile::leave_behind);
        let (node, _) = followers(stage.leader());
        let machine = detach(&mut stage, node);
        leave_behind(&mut stage, node);
        stage.run.world.slow_disk(node, 50);
        let is_the_moment = |stage: &Stage| {
            let (replica, log) = (stage.replica(node), stage.replica(node).log());
            log.snapshot().index.max(machine.applied()) < log.base().index
                && (replica.is_marking(), replica.is_raising()) == (marks, false)
        };
        assert!(stage.until(60_000, is_the_moment), "{:?}", stage.run.cluster.describe());
        let moving = program(&mut stage, node).partition(PARTITION).attach(machine);
        stage.run.world.wake(node);
        stage.run_for(3_000);
        answer(&mut stage, node, moving).unwrap();
    }
}

#[test]
fn a_detached_state_machine_holds_the_old_log_until_an_installation_is_durable() {
    let mut stage = embedded(Profile::leave_behind);
    let (node, _) = followers(stage.leader());
    let machine = detach(&mut stage, node);
    let before = machine.holds_from();
    let links = lose_the_installation(&mut stage, node);
    assert!(before.is_some() && machine.holds_from() == before, "{before:?}, {:?}", machine.holds_from());
    stage.heal(&links);
    attach_late(stage, node, machine);
}

/// Regression: the pins had released the old log, so a later pin held only the entries after the lost snapshot.
#[test]
fn a_state_machine_that_is_detached_after_a_lost_installation_holds_the_old_log() {
    let mut stage = embedded(Profile::leave_behind);
    let (node, _) = followers(stage.leader());
    let links = lose_the_installation(&mut stage, node);
    let machine = detach(&mut stage, node);
    assert_eq!(machine.holds_from(), Some(stage.replica(node).log().snapshot().index.next()));
    stage.heal(&links);
    attach_late(stage, node, machine);
}

/// Regression: the checker recognised a new replica only by an applied index below that of the old one. It missed a
/// replica that had already caught up.
#[test]
fn a_replica_that_was_added_again_and_has_caught_up_refuses_the_old_state_machine() {
    let mut stage = embedded(|_| {});
    // The core would add the replica again by itself.
    stage.run.workload.command_core(&Command::Freeze(true));
    stage.run_for(2_000);
    let leader = stage.leader();
    let (stays, node) = followers(leader);
    let change = |stage: &mut Stage, learners: &[u64]| {
        let expect = stage.replica(leader).log().configured_at().index.0;
        stage.run.workload.change_members(0, expect, &[leader.min(stays), leader.max(stays)], learners);
        stage.run_for(2_000);
    };
    // The program begins nothing new, and gives back the state machine that it has.
    let turn = |stage: &mut Stage| {
        stage.run.cluster.embed(node, false, false, &mut stage.run.checkers).unwrap();
        stage.run.world.wake(node);
    };
    program(&mut stage, node).detach(PARTITION);
    stage.run.world.wake(node);
    stage.run_for(100);
    turn(&mut stage);
    let handle = program(&mut stage, node).partition(PARTITION);
    let applied = handle.marks().applied;

    change(&mut stage, &[]);
    assert!(stage.run.cluster.replica(node, PARTITION).is_none(), "the replica has left");
    change(&mut stage, &[node]);
    assert!(stage.until(10_000, |_| handle.marks().applied > applied), "the new one catches up");
    turn(&mut stage);
    stage.run_for(100);
    turn(&mut stage);
    let program = program(&mut stage, node);
    assert!(program.is_idle() && program.done().machines == 0, "the state machine was refused");
}
