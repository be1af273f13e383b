//! Tests that a follower applies its entries in larger batches than the leader, without delaying a read.

use super::*;
use std::sync::{Arc, Mutex};

const APPENDS: usize = 200;
/// The time for which a follower lets entries collect.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);

/// A state machine that records the number of entries in each of its batches.
#[derive(Clone, Default)]
struct BatchSizes(Arc<Mutex<Vec<usize>>>);

impl BatchSizes {
    fn batches(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    fn entries(&self) -> usize {
        self.0.lock().unwrap().iter().sum()
    }
}

impl StateMachine for BatchSizes {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> Result<()> {
        self.0.lock().unwrap().push(batch.len());
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Box::new(io::empty()))
    }

    fn install(&mut self, _: Applied, _: &mut dyn Read) -> Result<()> {
        Ok(())
    }
}

/// Starts three nodes. Returns the leader and a follower, each with its state machine.
fn start() -> (TestCluster, [(NodeId, BatchSizes); 2]) {
    let machines: [BatchSizes; 3] = Default::default();
    let machine_of = move |node: NodeId| machines[node.0 as usize - 1].clone();
    let mut cluster = TestCluster::new(3, {
        let machine_of = machine_of.clone();
        move |node| {
            let machine = machine_of(node);
            tidelog::machines(move |_| Some(machine.clone()))
        }
    });
    cluster.run_for(Duration::from_secs(2));
    let leader = cluster.leader(PARTITION);
    (cluster, [leader, NodeId(leader.0 % 3 + 1)].map(|node| (node, machine_of(node))))
}

#[test]
fn follower_applies_every_entry_in_fewer_batches_than_the_leader() {
    let (mut cluster, [(leader, on_leader), (_, on_follower)]) = start();
    let log = cluster.replica(leader, PARTITION);
    (0..APPENDS).for_each(|_| drop(cluster.run(log.append("record")).unwrap()));
    cluster.run_for(2 * BATCH_INTERVAL);
    assert_eq!((on_leader.batches(), on_follower.entries()), (APPENDS, APPENDS));
    assert!(on_follower.batches() < APPENDS / 2, "{} batches", on_follower.batches());
}

#[test]
fn read_at_a_follower_does_not_wait_for_the_next_batch() {
    let (mut cluster, [(leader, _), (follower, on_follower)]) = start();
    let [log, copy] = [leader, follower].map(|node| cluster.replica(node, PARTITION));
    let mut read_time = Duration::ZERO;
    for count in 1..=APPENDS {
        cluster.run(log.append("record")).unwrap();
        let started_at = cluster.world().now();
        cluster.run(copy.read_barrier(ConsistencyLevel::Linearizable)).unwrap();
        read_time += Duration::from_nanos(cluster.world().now() - started_at);
        assert_eq!(on_follower.entries(), count);
    }
    let mean_read_time = read_time / APPENDS as u32;
    assert!(mean_read_time < BATCH_INTERVAL / 4, "a read took {mean_read_time:?} on average");
}
