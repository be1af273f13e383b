//! The last phase of some runs: a hostile (Byzantine) member that sends forged messages replaces one node, and the
//! other nodes must survive it.
//!
//! All checks that need honest members run before this phase. From then on, each of the other nodes is checked in
//! isolation by the `SingleNodeChecker`: its entries at or below its own high-water mark do not change, its process
//! does not exit, and its memory stays within its bounds, even across restarts while the hostile member is active. When
//! that member stops, it is replaced by a node with an empty disk, or not at all. The others must then acknowledge new
//! appends (invariant 18) within ten election timeouts plus the time for which the member was active, because
//! generations that it drove apart converge at the pace at which they rose.
//!
//! Two effects that no other node can undo are tolerated and counted. First, the hostile member can make nodes commit
//! different entries, or remove entries that another node is missing; such partitions wait for an operator. Second, as
//! a leader it can claim that a node lost acknowledged entries, which excludes the node until an operator readmits it.
//! The run readmits such nodes as an operator would.

use super::Run;
use super::fault_free::PROGRESS_ACKS;
use crate::checkers::{CheckResult, ensure};
use crate::faults::hostile_takeover::DOWNTIME_NS;
use crate::schedule::Pace;
use crate::testbed::Testbed;
use crate::time::{SECOND, nanos};
use tidelog_types::PartitionId;

/// The range of the time for which the hostile member is active.
const ACTIVE_NS: (u64, u64) = (2 * SECOND, 10 * SECOND);
/// In a short run the member stops after this many events, because a second of its floods can cost many CPU seconds.
const ACTIVE_EVENTS_MAX: u64 = 200_000;
/// The maximum number of restarts of honest nodes during this phase.
const RESTARTS_MAX: u64 = 3;

/// Runs the trial, if the profile has a hostile member.
pub(super) fn run_hostile_phase(run: &mut Run) -> CheckResult {
    if !run.testbed.profile.has_hostile_member || !run.testbed.lost_entries.is_empty() {
        return Ok(());
    }
    let Some(hostile_id) = run.hostile.begin(&mut run.testbed)? else { return Ok(()) };
    let started_at = run.testbed.now();
    run_hostile_member(run)?;
    let active_ns = run.testbed.now() - started_at;
    run.hostile.stop(&mut run.testbed)?;
    // Wait until the restarted nodes are back.
    run.run_for(DOWNTIME_NS.1 + 1)?;
    run.hostile.clean_up(&mut run.testbed, hostile_id)?;
    wait_for_honest_progress(run, active_ns)
}

/// Lets the hostile member act for a while, and restarts some honest nodes meanwhile.
fn run_hostile_member(run: &mut Run) -> CheckResult {
    let end_at = run.testbed.now() + run.testbed.profile.pace.draw_ns(ACTIVE_NS, &mut run.testbed.random);
    let last_event = run.testbed.world.event_count() + ACTIVE_EVENTS_MAX;
    let has_limit = run.testbed.profile.pace == Pace::Short;
    let is_exhausted = |testbed: &Testbed| has_limit && testbed.world.event_count() > last_event;
    for _ in 0..run.testbed.random.below(RESTARTS_MAX + 1) {
        let remaining_ns = end_at.saturating_sub(run.testbed.now());
        let delay_ns = run.testbed.random.between((0, remaining_ns / 2));
        run.run_within(delay_ns, is_exhausted)?;
        run.hostile.restart_honest_node(&mut run.testbed);
    }
    run.run_until(end_at, is_exhausted)?;
    Ok(())
}

/// Checks that the honest nodes acknowledge new appends in every partition, provided that the replicas of each can
/// still agree. If the replicas of one partition cannot agree, its pending appends hold memory that other appends
/// wait for, so the other partitions then only need to elect a leader.
fn wait_for_honest_progress(run: &mut Run, active_ns: u64) -> CheckResult {
    // Let the operations in progress finish first.
    run.run_for(SECOND)?;
    let ack_target: Vec<Option<u64>> = (0..)
        .zip(run.testbed.workload.acked())
        .map(|(partition, acked)| can_agree(&run.testbed, partition).then_some(acked + PROGRESS_ACKS))
        .collect();
    let resumed_partitions = ack_target.iter().flatten().count();
    let diverged_partitions = ack_target.len() - resumed_partitions;
    run.hostile.record_partitions(resumed_partitions, diverged_partitions);
    let timeout = nanos(run.testbed.cluster.leaderless_timeout());
    let deadline = run.testbed.now() + timeout + 10 * SECOND + active_ns;
    let expected_acks = ack_target.clone();
    let any_diverged = diverged_partitions > 0;
    let has_progressed = move |testbed: &Testbed| {
        (0..).zip(testbed.workload.acked().iter().zip(&expected_acks)).all(
            |(partition, (count, ack_target))| match ack_target {
                Some(_) if any_diverged => has_leader(testbed, partition),
                Some(ack_target) => count >= ack_target,
                None => true,
            },
        )
    };
    let progressed = run.run_until(deadline, has_progressed)?;
    ensure(18, progressed, || {
        format!(
            "the hostile member has stopped, but the other nodes make no progress: acknowledged by partition {:?}, expected {ack_target:?}",
            run.testbed.workload.acked()
        )
    })?;
    run.hostile.record_comparisons(&run.testbed);
    run.testbed.lost_entries = run.testbed.atlas.unrepaired_entries(&run.testbed.checkers);
    run.testbed.lost_entries.extend(run.testbed.cluster.corrupt_entries());
    Ok(())
}

fn has_leader(testbed: &Testbed, partition: u64) -> bool {
    let is_leader =
        |id: u64| testbed.cluster.replica(id, PartitionId(partition)).is_some_and(|r| r.is_leader());
    testbed.cluster.running_nodes().into_iter().any(is_leader)
}

/// Returns whether every electable replica of a partition has the entries that the others have committed and can
/// catch them up, and whether the partition still accepts appends.
fn can_agree(testbed: &Testbed, partition: u64) -> bool {
    let id = PartitionId(partition);
    let replicas: Vec<_> = testbed
        .cluster
        .running_nodes()
        .into_iter()
        .filter_map(|node| Some((testbed.cluster.replica(node, id)?, testbed.checkers.log(node, partition)?)))
        .collect();
    let last_position = |log: &crate::checkers::DurableLog| (log.generation_at(log.last()), log.last());
    // A hostile leader can seal or delete a partition, acquire its writer, or give it settings that reject appends.
    let rejects_appends = |replica: &tidelog_consensus::Replica| {
        let state = replica.log().newest_state();
        let tidelog_types::LogSettings { retention_age_ms, retention_bytes, .. } = state.settings();
        let defaults = tidelog_types::LogSettings { retention_age_ms, retention_bytes, ..Default::default() };
        state.sealed().is_some()
            || state.is_deleted()
            || state.writer().is_some()
            || state.settings() != defaults
    };
    !replicas.iter().any(|(replica, _)| rejects_appends(replica))
        && replicas.iter().all(|(_, candidate)| {
            replicas.iter().filter(|(_, log)| last_position(log) <= last_position(candidate)).all(
                |(replica, log)| {
                    let can_catch_up = candidate.low_water <= log.last() + 1;
                    can_catch_up
                        && crate::checkers::has_same_prefix(candidate, log, replica.watermarks().high_water.0)
                },
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::hostile_takeover::HostileTakeover;
    use crate::hostile::Behaviours;
    use crate::run::fault_free::{stop_all, wait_for_progress};

    #[test]
    fn honest_nodes_survive_hostile_member() {
        let mut channels = 0;
        let mut frames = 0;
        let mut resumed_partitions = 0;
        for seed in 41..44 {
            let mut run = Run::warmed_up(seed, |profile| profile.has_hostile_member = true);
            run_hostile_phase(&mut run).unwrap();
            stop_all(&mut run).unwrap();
            run.testbed.checkers.finish(&run.testbed.lost_entries).unwrap();
            assert!(run.hostile.counters().compared_entries > 0);
            channels += run.hostile.counters().sent.channels;
            frames += run.hostile.counters().sent.frames;
            resumed_partitions += run.hostile.counters().resumed_partitions;
        }
        assert!(
            channels > 5 && frames > 500 && resumed_partitions > 0,
            "{channels} {frames} {resumed_partitions}"
        );
    }

    /// Sends every repair and snapshot message, with out-of-range fields, to every role.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn forged_repair_and_snapshot_messages_are_harmless() {
        let mut to_leaders = 0;
        let mut to_followers = 0;
        for seed in 51..53 {
            let mut run = Run::warmed_up(seed, |profile| profile.has_hostile_member = true);
            run.hostile = HostileTakeover::with_behaviours(Behaviours::repair_only());
            run_hostile_phase(&mut run).unwrap();
            stop_all(&mut run).unwrap();
            run.testbed.checkers.finish(&run.testbed.lost_entries).unwrap();
            assert!(run.hostile.counters().compared_entries > 0);
            to_followers += run.hostile.counters().sent.to_followers;
            to_leaders += run.hostile.counters().sent.to_leaders;
        }
        assert!(to_leaders > 500 && to_followers > 500, "{to_leaders} {to_followers}");
    }

    /// Regression: a node without a replica of the partition always redirected clients to the partition's first
    /// replica, even if that node was down, so clients went back and forth between the two.
    #[test]
    fn clients_are_not_redirected_to_down_node() {
        let mut run = Run::warmed_up(45, |profile| {
            profile.nodes = vec![1, 2, 3, 4, 5];
            profile.partitions = 4;
        });
        // Take down each node in turn until the cluster has made progress without it. Each holds the first replica of
        // some partition.
        for down_node in 1..=5 {
            run.testbed.world.kill(down_node);
            run.testbed.cluster.reap_process(down_node);
            run.run_for(SECOND).unwrap();
            wait_for_progress(&mut run).unwrap();
            run.testbed.boot(down_node).unwrap();
            run.run_for(2 * SECOND).unwrap();
        }
    }
}
