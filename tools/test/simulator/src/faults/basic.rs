//! The scheduled faults that have no state: crashes, pauses, network partitions, and disks that are slow, full or
//! corrupt.

use crate::schedule::{InjectedFault, STALL_NS, Schedule};
use crate::scheduled_event::ScheduledEvent;
use crate::testbed::Testbed;
use crate::time::{MILLISECOND, SECOND, nanos};
use std::time::Duration;
use tidelog_sim::{CrashPoint, DiskFault};

/// The range of the time for which the disks hang while a node stops. A node waits five seconds for its requests.
const HANG_DURING_STOP_NS: (u64, u64) = (7 * SECOND, 9 * SECOND);

/// The nodes and the partition among which a scheduled fault chooses its victim.
pub(crate) struct Targets {
    /// A random running node.
    pub(crate) node: u64,
    /// A random partition of the cluster's initial log.
    pub(crate) partition: u64,
    /// The leader of a random partition of any log, or `node` if that leader is not running.
    leader: u64,
    running: Vec<u64>,
}

impl Targets {
    /// Draws the targets. Returns `None` if no node is running.
    pub(crate) fn draw(testbed: &mut Testbed) -> Option<Targets> {
        let Testbed { cluster, profile, checkers, random, .. } = testbed;
        let running = cluster.running_nodes();
        let node = *random.pick(&running)?;
        let partition = random.below(profile.partitions);
        let any_log_partition = random.pick(checkers.partitions()).copied().unwrap_or(partition);
        let leader = checkers.leader(any_log_partition).filter(|id| running.contains(id)).unwrap_or(node);
        Some(Targets { node, partition, leader, running })
    }

    /// Draws a running node other than the leader.
    fn draw_follower(&self, testbed: &mut Testbed) -> Option<u64> {
        let followers = Vec::from_iter(self.running.iter().copied().filter(|id| *id != self.leader));
        testbed.random.pick(&followers).copied()
    }
}

/// Counts and injects one of the faults of this module.
pub(crate) fn inject(testbed: &mut Testbed, fault: InjectedFault, targets: &Targets) {
    let Targets { node, leader, .. } = *targets;
    testbed.fault_counts.record(fault.name());
    tracing::info!(ms = testbed.now() / MILLISECOND, "simulator: {}", fault.name());
    match fault {
        InjectedFault::Crash => testbed.terminate(node, true),
        InjectedFault::Kill => testbed.terminate(node, false),
        InjectedFault::CrashLeader => testbed.terminate(leader, true),
        InjectedFault::CrashAll => targets.running.iter().for_each(|id| testbed.terminate(*id, true)),
        InjectedFault::TearAll => targets.running.iter().for_each(|id| tear_next_write(testbed, *id)),
        InjectedFault::KillAll => targets.running.iter().for_each(|id| testbed.terminate(*id, false)),
        InjectedFault::Stop => testbed.cluster.stop(node),
        InjectedFault::StopWhileHung => stop_while_hung(testbed, targets),
        InjectedFault::CrashAtOperation => crash_at_operation(testbed, node),
        InjectedFault::PauseLeader => pause_leader(testbed, leader),
        InjectedFault::IsolateLeader => isolate_leader(testbed, leader),
        InjectedFault::IsolateFollower => isolate_follower(testbed, targets),
        InjectedFault::StallAndDepose => stall_and_depose(testbed, targets),
        InjectedFault::HangDisk => {
            testbed.world.hang_disk(node, Schedule::draw_hang(testbed.profile.pace, &mut testbed.random))
        }
        InjectedFault::HangLeaderDisk => {
            testbed.world.hang_disk(leader, Schedule::draw_hang(testbed.profile.pace, &mut testbed.random))
        }
        InjectedFault::SlowDisk => slow_down_disk(testbed, node),
        InjectedFault::RestartWhileFull => restart_while_full(testbed, targets),
        InjectedFault::Corruption => inject_corruption(testbed),
        _ => unreachable!("{fault:?} belongs to another module"),
    }
}

fn crash_at_operation(testbed: &mut Testbed, node: u64) {
    let (ops_ahead, crash_point) = Schedule::draw_crash_point(&mut testbed.random, 12);
    testbed.world.crash_at(node, testbed.world.disk_ops(node) + ops_ahead, crash_point);
}

/// Cuts a node's power during its next write, of which one early sector is lost. Those sectors hold the batch's records.
fn tear_next_write(testbed: &mut Testbed, node: u64) {
    let lost_sector = testbed.random.between((1, 2));
    testbed.world.crash_at(node, testbed.world.disk_ops(node), CrashPoint::Sectors(!(1 << lost_sector)));
}

/// Hangs all disks, so that no node can take over, and stops the leader once it has requests that wait.
fn stop_while_hung(testbed: &mut Testbed, targets: &Targets) {
    let duration = Duration::from_nanos(testbed.random.between(HANG_DURING_STOP_NS));
    targets.running.iter().for_each(|id| testbed.world.hang_disk(*id, duration));
    let delay_ns = testbed.random.below(SECOND / 4);
    testbed.schedule_after(delay_ns, ScheduledEvent::Stop(targets.leader));
}

fn pause_leader(testbed: &mut Testbed, leader: u64) {
    let pause = Schedule::draw_pause(&mut testbed.random, &testbed.profile);
    testbed.world.pause(leader, pause);
    target_stale_leader(testbed, leader, pause);
}

fn isolate_leader(testbed: &mut Testbed, leader: u64) {
    let pause = Schedule::draw_pause(&mut testbed.random, &testbed.profile);
    testbed.isolate_for(leader, nanos(pause));
    target_stale_leader(testbed, leader, pause);
}

/// Makes clients continue to send requests to an unreachable leader, until shortly after it is back.
fn target_stale_leader(testbed: &mut Testbed, leader: u64, pause: Duration) {
    let until_ns = testbed.now() + nanos(pause + testbed.profile.election_timeout);
    testbed.workload.target_stale_leader(leader, until_ns);
}

fn isolate_follower(testbed: &mut Testbed, targets: &Targets) {
    let Some(follower) = targets.draw_follower(testbed) else { return };
    let duration_ns = testbed.profile.pace.draw_ns((2 * SECOND, 8 * SECOND), &mut testbed.random);
    testbed.isolate_for(follower, duration_ns);
}

/// Partitions the leader and one stalled follower from the rest, until the rest has another leader.
fn stall_and_depose(testbed: &mut Testbed, targets: &Targets) {
    let leader = targets.leader;
    let Some(follower) = targets.draw_follower(testbed) else { return };
    let stall_ns = testbed.profile.pace.draw_ns(STALL_NS, &mut testbed.random);
    testbed.world.fail_next(follower, DiskFault::Stall(stall_ns));
    if testbed.profile.nodes.len() < 5 {
        // With fewer than five nodes, the rest would not form a quorum. The leader crashes instead, and returns without
        // the entries that only the follower received.
        let delay_ns = testbed.random.between((MILLISECOND, 30 * MILLISECOND));
        testbed.schedule_after(delay_ns, ScheduledEvent::PowerLoss(leader));
        return;
    }
    for isolated in [leader, follower] {
        for other in testbed.other_nodes(leader).filter(|other| *other != follower) {
            testbed.world.partition(isolated, other);
        }
        let duration = Schedule::draw_pause(&mut testbed.random, &testbed.profile);
        testbed.schedule_after(nanos(duration), ScheduledEvent::HealNetwork(isolated));
    }
}

fn slow_down_disk(testbed: &mut Testbed, node: u64) {
    testbed.world.slow_disk(node, Schedule::draw_slowdown(&mut testbed.random));
    let duration = Schedule::draw_hang(testbed.profile.pace, &mut testbed.random);
    testbed.schedule_after(nanos(duration), ScheduledEvent::RestoreDiskSpeed(node));
}

/// Fills the disk of one node or of all, and ends their processes. A disk first gets a little space back, and then all.
fn restart_while_full(testbed: &mut Testbed, targets: &Targets) {
    let pace = testbed.profile.pace;
    let victims = if testbed.random.below(4) == 0 { &targets.running[..] } else { &[targets.node] };
    for &id in victims {
        testbed.world.set_capacity(id, Some(testbed.world.disk_used(id)));
        let power_lost = testbed.random.coin();
        testbed.terminate(id, power_lost);
        let some_space_at = testbed.now() + pace.draw_ns((SECOND, 5 * SECOND), &mut testbed.random);
        testbed.schedule_at(some_space_at, ScheduledEvent::SomeSpace(id));
        let all_space_at = some_space_at + pace.draw_ns((SECOND / 4, 4 * SECOND), &mut testbed.random);
        testbed.schedule_at(all_space_at, ScheduledEvent::RestoreSpace(id));
    }
}

/// Handles [`ScheduledEvent::SomeSpace`]. The added space is sometimes less than the next segment needs.
pub(crate) fn add_some_space(testbed: &mut Testbed, id: u64) {
    let added_bytes = testbed.random.between((0, 2 * testbed.profile.segment_bytes()));
    testbed.world.set_capacity(id, Some(testbed.world.disk_used(id) + added_bytes));
}

/// Handles [`ScheduledEvent::RestoreSpace`].
pub(crate) fn restore_space(testbed: &Testbed, id: u64) {
    testbed.world.set_capacity(id, testbed.profile.disk_bytes);
}

/// Corrupts a few locations on random disks at once. Sometimes one of the affected nodes then restarts twice.
pub(crate) fn inject_corruption(testbed: &mut Testbed) {
    let Testbed { atlas, world, profile, checkers, random, fault_counts, .. } = testbed;
    let mut affected_node = None;
    for _ in 0..random.between((1, 2 * profile.nodes.len() as u64)) {
        let Some(node) = random.pick(&profile.nodes).copied() else { return };
        let shard = match profile.shards_of(node) {
            1 => 0,
            shards => random.below(shards.into()) as u32,
        };
        for name in atlas.inject(world, checkers, random, (node, shard)) {
            tracing::info!(node, shard, "simulator: {name}");
            fault_counts.record(name);
            affected_node = Some(node);
        }
        checkers.set_corrupt_batches((node, shard), atlas.corrupt_batches((node, shard)));
    }
    if let Some(node) = affected_node.filter(|_| random.below(3) == 0) {
        schedule_two_restarts(testbed, node);
    }
}

/// Schedules two power losses for a node, so that two recoveries encounter the corruption that it has just suffered.
fn schedule_two_restarts(testbed: &mut Testbed, id: u64) {
    let first_crash_at = testbed.now() + testbed.random.below(SECOND / 100);
    testbed.schedule_at(first_crash_at, ScheduledEvent::PowerLoss(id));
    let restarted_by = first_crash_at + testbed.restart_policy.downtime_max_ns();
    let second_crash_at = restarted_by + testbed.random.below(SECOND / 4);
    testbed.schedule_at(second_crash_at, ScheduledEvent::PowerLoss(id));
}

/// Removes the zones from all nodes, so that the load can be balanced. This is the last fault of a run, because it
/// requires a restart.
pub(crate) fn clear_zones(testbed: &mut Testbed) {
    testbed.cluster.node_configs.randomize = false;
    for id in std::mem::take(&mut testbed.cluster.node_configs.zones).into_keys() {
        if testbed.world.is_up(id) && !testbed.impostors.contains(id) {
            let power_lost = false;
            testbed.terminate(id, power_lost);
        }
    }
}
