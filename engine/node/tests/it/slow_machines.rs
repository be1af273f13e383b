//! A state machine on the shard that takes its time holds up its own partition, and neither the others nor the node's end.

use crate::fixtures::on_shard;
use crate::turned::{self, Turned, Work};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog::PartitionId;
use tidelog::embedded::PartitionName;
use tidelog::internal::Options;
use tidelog::state_machine::StateMachine;
use tidelog::writes::{Completed, RequestQueue};
use tidelog_sim::World;

/// Works for a fixed simulated time on each entry, and counts the entries.
#[derive(Clone, Default)]
struct Slow {
    each: Duration,
    work: Work,
    applied: Arc<AtomicU64>,
}

impl Slow {
    fn machine(&self) -> Box<dyn StateMachine> {
        let slow = self.clone();
        on_shard(move |_| {
            slow.work.spend(slow.each);
            slow.applied.fetch_add(1, Ordering::Relaxed);
        })
    }

    fn applied(&self) -> u64 {
        self.applied.load(Ordering::Relaxed)
    }
}

/// Opens two partitions, the first with a slow state machine.
fn open(world: &World, each: Duration) -> (Turned, Slow) {
    let slow = Slow { each, ..Slow::default() };
    let own = slow.clone();
    let machines = move |name: &PartitionName| (name.id == PartitionId(0)).then(|| own.machine());
    let options = Options { partitions: 2, ..turned::options() };
    (Turned::open_working(world.clone(), options, Box::new(machines), &slow.work), slow)
}

const ENTRIES: u64 = 2_000;

/// Appends all entries, and waits until they are committed. Each is answered when it has been applied.
fn append_all(node: &mut Turned) -> RequestQueue {
    let slow = node.log();
    let mut queue = node.handles.request_queue(ENTRIES as usize);
    for n in 0..ENTRIES {
        queue.append(&slow, n, format!("entry {n}")).unwrap();
    }
    // The leader's no-op is the first entry.
    node.until(|_| (slow.marks().high_water.get() > ENTRIES).then_some(()));
    queue
}

/// Takes the answers. All must be there, and each must say that its entry is in the log.
fn answers(mut queue: RequestQueue) -> Vec<Completed> {
    let mut done = Vec::new();
    queue.wait(Some(Duration::ZERO), &mut done);
    assert!(done.len() as u64 == ENTRIES && done.iter().all(|d| d.outcome.is_ok()));
    done
}

fn has_result(done: &Completed) -> bool {
    done.outcome.as_ref().is_ok_and(|appended| appended.result.is_ok())
}

#[test]
fn another_partition_does_not_wait_for_it() {
    let (mut node, slow) = open(&World::new(1), Duration::from_millis(1));
    let queue = append_all(&mut node);
    let quick = node.handles.replica(PartitionId(1));
    for _ in 0..3 {
        node.run(quick.append("beside it")).unwrap();
        assert!(slow.applied() < ENTRIES, "the state machine had to be done first");
    }
    node.until(|_| (slow.applied() == ENTRIES).then_some(()));
    assert!(answers(queue).iter().all(has_result));
}

/// Ten milliseconds for each entry is twenty seconds for all.
#[test]
fn the_end_of_the_node_does_not_wait_for_it() {
    let world = World::new(1);
    let (mut node, slow) = open(&world, Duration::from_millis(10));
    let queue = append_all(&mut node);
    node.stop();
    drop(node);
    assert!(slow.applied() < ENTRIES, "the state machine had to be done first");
    let with_result = answers(queue).into_iter().filter(has_result).count() as u64;
    assert_eq!(with_result, slow.applied(), "the others are told that their entries are in the log");
    // The log has all entries, and the next start applies them from the beginning.
    let (_node, again) = open(&world, Duration::ZERO);
    assert_eq!(again.applied(), ENTRIES);
}

/// Regression: a turn applied a whole run of entries without reading the clock, for longer than an election time-out.
#[test]
fn a_turn_ends_with_the_first_entry_that_exceeds_its_time() {
    let (mut node, slow) = open(&World::new(1), Duration::from_millis(50));
    let (log, mut queue) = (node.log(), node.handles.request_queue(64));
    (0..64).for_each(|n| queue.append(&log, n, "small").unwrap());
    let mut before = 0;
    node.until(|_| {
        let applied = slow.applied();
        assert!(applied - before <= 1, "one turn applied the entries {before} to {applied}");
        before = applied;
        (applied == 64).then_some(())
    });
}

/// Regression: the partition that had used up the time of a turn was the first in line again.
#[test]
fn two_slow_state_machines_take_turns() {
    let work = Work::default();
    let machine = || Slow { each: Duration::from_millis(20), work: work.clone(), ..Slow::default() };
    let both = [machine(), machine()];
    let own = both.clone();
    let machines = move |name: &PartitionName| Some(own[name.number as usize].machine());
    let options = Options { partitions: 2, ..turned::options() };
    let mut node = Turned::open_working(World::new(1), options, Box::new(machines), &work);
    let mut queue = node.handles.request_queue(200);
    for n in 0..200 {
        queue.append(&node.handles.replica(PartitionId(n % 2)), n, "small").unwrap();
    }
    node.until(|_| both.iter().any(|slow| slow.applied() == 100).then_some(()));
    assert!(both.iter().all(|slow| slow.applied() >= 90), "{:?}", both.each_ref().map(Slow::applied));
}
