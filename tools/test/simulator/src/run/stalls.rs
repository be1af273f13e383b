//! Stalls: the disk of one node hangs or is very slow while everything else works, and acknowledgements must
//! continue.
//!
//! While other faults are injected, a checker cannot know whether the other voters were healthy. So this check runs in
//! the fault-free period at the end of a run, when all nodes are up, intact and connected. The disk of one node,
//! usually a leader, hangs for a long time. Every partition must keep acknowledging new appends, within a bound that is
//! measured in election timeouts (invariant 18).

use super::Run;
use super::fault_free::wait_for_progress;
use crate::checkers::{CheckResult, ensure};
use crate::schedule::{Pace, Schedule};
use crate::testbed::Testbed;
use crate::time::{SECOND, nanos};
use std::time::Duration;
use tidelog_types::PartitionId;

/// The name of this trial in reports.
pub(super) const STALL_SURVIVED: &str = "progress: beside a stalled disk";
/// A partition must acknowledge a new append within the stall timeout plus this many election timeouts.
const ELECTION_TIMEOUTS: u32 = 10;
/// The longest wait for lagging replicas.
const CATCH_UP_MAX_NS: u64 = 20 * SECOND;
/// The minimum number of voters that tolerates the loss of one.
const VOTERS_MIN: usize = 3;

/// Whether each partition has a majority without this node.
pub(super) fn has_majority_without(testbed: &Testbed, node: u64) -> bool {
    (0..testbed.profile.partitions).all(|partition| {
        let leader = testbed.checkers.leader(partition).unwrap_or(node);
        let voters = testbed.cluster.voters(leader, partition);
        voters.iter().filter(|id| **id != node).count() > voters.len() / 2
    })
}

fn no_follower_needs_snapshot(testbed: &Testbed) -> bool {
    (0..testbed.profile.partitions).all(|partition| {
        let leader = testbed.checkers.leader(partition);
        let replica = leader.and_then(|node| testbed.cluster.replica(node, PartitionId(partition)));
        let is_missing_state = |node: &u64| {
            let replica = testbed.cluster.replica(*node, PartitionId(partition));
            replica.is_some_and(|replica| replica.environment().missing_state)
        };
        replica.is_some_and(|replica| replica.followers().all(|follower| !follower.needs_snapshot))
            && !testbed.profile.nodes.iter().any(is_missing_state)
    })
}

/// Hangs or slows the disk of one node, and checks that every partition keeps acknowledging appends.
pub(super) fn check_disk_stall(run: &mut Run) -> CheckResult {
    let testbed = &mut run.testbed;
    // An entry that is lost on all replicas prevents them from leading, which is not what this check is about.
    if testbed.profile.replication < VOTERS_MIN || !testbed.lost_entries.is_empty() {
        return Ok(());
    }
    let partition = testbed.random.below(testbed.profile.partitions);
    // Stall a leader in three of four runs, and a random node otherwise.
    let leader = testbed.checkers.leader(partition).filter(|_| testbed.random.below(4) != 0);
    let Some(node) = leader.or_else(|| testbed.random.pick(&testbed.profile.nodes).copied()) else {
        return Ok(());
    };
    if !has_majority_without(testbed, node) {
        return Ok(());
    }
    // A client with few request slots may use all of them for reads from the stalled node. So add a client that only
    // appends, and that first asks this node for the leader. It must give up on a hung node in order to find the next
    // leader. A slow disk need not count as stalled, so there the client waits for as long as the bound allows.
    let is_slow = testbed.random.below(4) == 0;
    let timeout = if is_slow { ack_gap_max(testbed) } else { testbed.profile.stall_timeout() * 2 };
    testbed.workload.add_appender(node, timeout, &mut testbed.random);
    wait_for_progress(run)?;
    // A replica that needs a snapshot cannot help to form a majority (gaps of 10 s with seeds 386 and 28806).
    run.testbed.cluster.nodes.values().for_each(|node| node.journal.end_state_losses());
    if !run.run_within(CATCH_UP_MAX_NS, no_follower_needs_snapshot)? {
        run.testbed.workload.stop_appenders();
        return Ok(());
    }
    let duration = match run.testbed.profile.pace {
        // A shorter hang could not violate the bound.
        Pace::Short => ack_gap_max(&run.testbed),
        Pace::Long => Schedule::draw_hang(Pace::Long, &mut run.testbed.random),
    };
    if is_slow {
        run.testbed.world.slow_disk(node, Schedule::draw_slowdown(&mut run.testbed.random));
    } else {
        run.testbed.world.hang_disk(node, duration);
    }
    check_acks_continue(run, duration, node, is_slow)?;
    run.testbed.fault_counts.record(STALL_SURVIVED);
    run.testbed.workload.stop_appenders();
    run.testbed.world.resume_disk(node);
    // A factor of 1 restores the normal speed.
    run.testbed.world.slow_disk(node, 1);
    // Let the node catch up before anything else is checked.
    run.run_for_mostly_idle(2 * nanos(ack_gap_max(&run.testbed)) + SECOND)
}

/// The longest permitted time between two acknowledgements of a partition.
fn ack_gap_max(testbed: &Testbed) -> Duration {
    testbed.profile.stall_timeout() + testbed.profile.election_timeout_max() * ELECTION_TIMEOUTS
}

/// Runs for `duration`, and checks that every partition acknowledges an append at least once per `ack_gap_max`.
/// `node` and `is_slow` only describe the fault in the violation's message.
fn check_acks_continue(run: &mut Run, duration: Duration, node: u64, is_slow: bool) -> CheckResult {
    let deadline = run.testbed.now() + nanos(duration);
    let gap_max = ack_gap_max(&run.testbed);
    while run.testbed.now() < deadline {
        let acked_before = run.testbed.workload.acked_to_appenders().to_vec();
        let started_at = run.testbed.now();
        let all_acked = |testbed: &Testbed| {
            testbed
                .workload
                .acked_to_appenders()
                .iter()
                .zip(&acked_before)
                .all(|(now, earlier)| now > earlier)
        };
        let acked = run.run_until(started_at + nanos(gap_max), all_acked)?;
        ensure(18, acked, || {
            format!(
                "the disk of node {node} {}, there is no other fault, and within {} ms some partition acknowledged nothing: {acked_before:?}, then {:?}; {:?}",
                if is_slow { "crawls" } else { "hangs" },
                gap_max.as_millis(),
                run.testbed.workload.acked_to_appenders(),
                run.testbed.workload.describe()
            )
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::switches::{Overrides, Switches};

    /// The leader's appends wait for its own disk, which is not slow enough to count as stalled.
    #[test]
    fn leader_with_state_machine_acknowledges_on_slow_disk() {
        let failure = |seed| {
            let mut run = Run::warmed_up(seed, |profile| {
                profile.state_machines = true;
                profile.choose_state_machines(&Switches::new(seed, Overrides::new()));
            });
            let node = run.testbed.checkers.leader(0).unwrap();
            let factor = Schedule::draw_slowdown(&mut run.testbed.random);
            run.testbed.workload.add_appender(
                node,
                run.testbed.profile.stall_timeout() * 2,
                &mut run.testbed.random,
            );
            run.testbed.world.slow_disk(node, factor);
            let duration = 2 * ack_gap_max(&run.testbed);
            let violation = check_acks_continue(&mut run, duration, node, true).err()?;
            let state_machine_profile = run.testbed.profile.state_machine_profile;
            let nodes = run.testbed.cluster.describe();
            Some(format!(
                "seed {seed}, {factor} times slower, {state_machine_profile:?}: {}; {nodes:?}",
                violation.message
            ))
        };
        let failures: Vec<String> = (1..=crate::test_rounds()).filter_map(failure).collect();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    /// Disks that hang occasionally cause no leader change, if each hang is shorter than half the stall timeout, and
    /// shorter than the 150 ms after which a leader's disk lags. Only a leader that runs out of room hands over sooner,
    /// which happens here if its disk hangs at the very end of a segment. With `TIDELOG_TEST_ROUNDS=10` the test covers
    /// ten minutes of simulated time.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn short_stalls_cause_no_leader_change() {
        /// The room below which an append may have to wait.
        const LOW_ROOM_BYTES: usize = 4096;
        let mut stalls = 0;
        let mut stalls_without_room = 0;
        let mut clusters = 0;
        for seed in 1..=2 * crate::test_rounds() {
            let mut run = Run::warmed_up(seed, crate::profile::Profile::use_default_settings);
            let stall_max_ns = (nanos(run.testbed.profile.stall_timeout()) / 2).min(120_000_000);
            let stall_min_ns = 50_000_000;
            if stall_max_ns <= stall_min_ns {
                continue;
            }
            clusters += 1;
            let leadership = |testbed: &Testbed| {
                let leader = testbed.checkers.leader(0).unwrap();
                (leader, testbed.cluster.replica(leader, PartitionId(0)).unwrap().generation())
            };
            let end = run.testbed.now() + 30 * SECOND;
            while run.testbed.now() < end {
                let node = run.testbed.profile.nodes
                    [run.testbed.random.below(run.testbed.profile.nodes.len() as u64) as usize];
                let stall = run.testbed.random.between((stall_min_ns, stall_max_ns));
                let (leader, generation) = leadership(&run.testbed);
                run.testbed.world.hang_disk(node, Duration::from_nanos(stall));
                let pause = run.testbed.random.between((10_000_000, 500_000_000));
                let resumes_at = run.testbed.now() + stall + pause;
                let lacks_room = |testbed: &Testbed| {
                    let process = testbed.cluster.nodes[&leader].process.as_ref().unwrap();
                    process.shard().wal().is_some_and(|wal| wal.is_overdue() && wal.room() < LOW_ROOM_BYTES)
                };
                let lacked_room = run.run_until(resumes_at, lacks_room).unwrap();
                run.run_until(resumes_at, |_| false).unwrap();
                stalls += 1;
                if leadership(&run.testbed) != (leader, generation) {
                    assert!(lacked_room, "seed {seed}, after {stalls} stalls");
                    stalls_without_room += 1;
                }
            }
        }
        assert!(
            stalls_without_room * 50 <= stalls,
            "{stalls_without_room} leader changes in {stalls} stalls"
        );
        assert!(stalls > 20 * clusters && clusters > 0, "{stalls} stalls in {clusters} clusters");
    }
}
