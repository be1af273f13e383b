//! Scripted runs about state machines that the embedding program has detached.

use super::*;
use crate::embedder::Embedder;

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

/// The checker knew a new replica only by an applied index below that of the old one. It missed a replica that
/// had caught up when it looked.
#[test]
fn a_replica_that_was_added_again_and_has_caught_up_refuses_the_old_state_machine() {
    let mut stage = embedded(|_| {});
    // The core would add the replica again by itself.
    stage.run.workload.command_core(&tidelog_metadata::Command::Freeze(true));
    stage.run_for(2_000);
    let leader = stage.leader();
    let (stays, node) = followers(leader);
    let change = |stage: &mut Stage, learners: &[u64]| {
        let expect = stage.replica(leader).configured_at().index.0;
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
