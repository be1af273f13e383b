//! Tests that a slow state machine on the shard's thread delays only its own partition, and neither other partitions
//! nor the node's shutdown.

use crate::fixtures::on_shard_state_machine;
use crate::sim_node::{self, CpuTime, SimNode};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog::PartitionId;
use tidelog::embedded::PartitionName;
use tidelog::internal::Options;
use tidelog::state_machine::StateMachine;
use tidelog::writes::{Completed, RequestQueue};
use tidelog_sim::World;

/// Spends a fixed simulated time on each entry, and counts the entries.
#[derive(Clone, Default)]
struct SlowMachine {
    time_per_entry: Duration,
    cpu_time: CpuTime,
    applied: Arc<AtomicU64>,
}

impl SlowMachine {
    fn machine(&self) -> Box<dyn StateMachine> {
        let slow = self.clone();
        on_shard_state_machine(move |_| {
            slow.cpu_time.spend(slow.time_per_entry);
            slow.applied.fetch_add(1, Ordering::Relaxed);
        })
    }

    fn applied(&self) -> u64 {
        self.applied.load(Ordering::Relaxed)
    }
}

/// Opens two partitions, the first with a slow state machine.
fn open(world: &World, time_per_entry: Duration) -> (SimNode, SlowMachine) {
    let slow = SlowMachine { time_per_entry, ..SlowMachine::default() };
    let factory_machine = slow.clone();
    let machines = move |name: &PartitionName| (name.id == PartitionId(0)).then(|| factory_machine.machine());
    let options = Options { partitions: 2, ..sim_node::options() };
    (SimNode::open_with_cpu_time(world.clone(), options, Box::new(machines), &slow.cpu_time), slow)
}

const ENTRIES: u64 = 2_000;

/// Appends all entries, and waits until they are committed. Each append completes only when its entry has been applied.
fn append_all(node: &mut SimNode) -> RequestQueue {
    let slow_log = node.log();
    let mut queue = node.handles.request_queue(ENTRIES as usize);
    for n in 0..ENTRIES {
        queue.append(&slow_log, n, format!("entry {n}")).unwrap();
    }
    // The leader's no-op is the first entry.
    node.run_until(|_| (slow_log.watermarks().high_water.get() > ENTRIES).then_some(()));
    queue
}

/// Collects the responses. All of them must be available, and each must confirm that its entry is in the log.
fn take_responses(mut queue: RequestQueue) -> Vec<Completed> {
    let mut completions = Vec::new();
    queue.wait(Some(Duration::ZERO), &mut completions);
    assert!(
        completions.len() as u64 == ENTRIES
            && completions.iter().all(|completion| completion.outcome.is_ok())
    );
    completions
}

fn has_result(completion: &Completed) -> bool {
    completion.outcome.as_ref().is_ok_and(|appended| appended.result().is_ok())
}

#[test]
fn other_partition_does_not_wait_for_slow_state_machine() {
    let (mut node, slow) = open(&World::new(1), Duration::from_millis(1));
    let queue = append_all(&mut node);
    let other_log = node.handles.replica(PartitionId(1));
    for _ in 0..3 {
        node.run(other_log.append("beside it")).unwrap();
        assert!(slow.applied() < ENTRIES, "the append waited for the slow state machine");
    }
    node.run_until(|_| (slow.applied() == ENTRIES).then_some(()));
    assert!(take_responses(queue).iter().all(has_result));
}

/// At ten milliseconds per entry, applying all entries would take twenty seconds.
#[test]
fn shutdown_does_not_wait_for_slow_state_machine() {
    let world = World::new(1);
    let (mut node, slow) = open(&world, Duration::from_millis(10));
    let queue = append_all(&mut node);
    node.stop();
    drop(node);
    assert!(slow.applied() < ENTRIES, "the shutdown waited for the slow state machine");
    let result_count = take_responses(queue).into_iter().filter(has_result).count() as u64;
    assert_eq!(result_count, slow.applied(), "the other appends are acknowledged without a result");
    // The log has all entries, and the next start applies them from the beginning.
    let (_node, restarted) = open(&world, Duration::ZERO);
    assert_eq!(restarted.applied(), ENTRIES);
}

/// Regression test: a tick applied a whole batch of entries without reading the clock, for longer than an election
/// timeout.
#[test]
fn tick_ends_after_first_entry_that_exceeds_time_budget() {
    let (mut node, slow) = open(&World::new(1), Duration::from_millis(50));
    let log = node.log();
    let mut queue = node.handles.request_queue(64);
    (0..64).for_each(|n| queue.append(&log, n, "small").unwrap());
    let mut applied_before = 0;
    node.run_until(|_| {
        let applied = slow.applied();
        assert!(applied - applied_before <= 1, "one tick applied the entries {applied_before} to {applied}");
        applied_before = applied;
        (applied == 64).then_some(())
    });
}

/// Regression test: the partition that had used up a tick's time budget went first again in the next tick.
#[test]
fn two_slow_state_machines_are_scheduled_round_robin() {
    let cpu_time = CpuTime::default();
    let machine = || SlowMachine {
        time_per_entry: Duration::from_millis(20),
        cpu_time: cpu_time.clone(),
        ..SlowMachine::default()
    };
    let slow_machines = [machine(), machine()];
    let factory_machines = slow_machines.clone();
    let machines = move |name: &PartitionName| Some(factory_machines[name.number as usize].machine());
    let options = Options { partitions: 2, ..sim_node::options() };
    let mut node = SimNode::open_with_cpu_time(World::new(1), options, Box::new(machines), &cpu_time);
    let mut queue = node.handles.request_queue(200);
    for n in 0..200 {
        queue.append(&node.handles.replica(PartitionId(n % 2)), n, "small").unwrap();
    }
    node.run_until(|_| slow_machines.iter().any(|slow| slow.applied() == 100).then_some(()));
    assert!(
        slow_machines.iter().all(|slow| slow.applied() >= 90),
        "{:?}",
        slow_machines.each_ref().map(SlowMachine::applied)
    );
}
