//! Three nodes with state machines, on real disks and sockets: one is away until the others have removed what
//! it lacks. It fetches a snapshot.

use crate::nodes::{Nodes, P, wait_for};
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::status::PartitionStatus;

/// A checksum over all payloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Sum {
    last: u64,
    entries: u64,
    crc: u32,
}

/// Makes a snapshot longer than one piece.
const PADDING: usize = 1 << 20;

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Sum>>);

impl StateMachine for Shared {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        let mut sum = self.0.lock().unwrap();
        for entry in batch {
            assert!(entry.index.get() > sum.last, "an entry is applied once");
            let crc = entry.records().fold(sum.crc, crc32c::crc32c_append);
            *sum = Sum { last: entry.index.get(), entries: sum.entries + 1, crc };
        }
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        let sum = *self.0.lock().unwrap();
        let numbers = [sum.last, sum.entries, u64::from(sum.crc)].map(u64::to_le_bytes).concat();
        Ok(Box::new(std::io::Cursor::new([numbers, vec![7; PADDING]].concat())))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        assert!(bytes.len() == 24 + PADDING && bytes[24..].iter().all(|byte| *byte == 7), "it came whole");
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        assert!(number(0) <= at.position.index.get());
        *self.0.lock().unwrap() = Sum { last: number(0), entries: number(8), crc: number(16) as u32 };
        Ok(())
    }
}

/// Starts a node with an empty state machine, and returns that state machine.
fn start(nodes: &mut Nodes, id: u64) -> Shared {
    let machine = Shared::default();
    let own = machine.clone();
    nodes.open_with(id, tidelog::machines(move |_| Some(own.clone())));
    machine
}

fn status(nodes: &Nodes, id: u64) -> Option<PartitionStatus> {
    nodes.engine(id).status().wait().ok()?.partitions.into_iter().find(|it| it.partition == P)
}

fn are_equal(machines: &[&Shared]) -> bool {
    let sums = Vec::from_iter(machines.iter().map(|machine| *machine.0.lock().unwrap()));
    sums.iter().all(|sum| *sum == sums[0])
}

#[test]
fn a_state_machine_that_was_away_for_too_long_gets_a_snapshot() {
    let mut nodes = Nodes::new(&[1; 3], |config| {
        (config.retention.bytes, config.retention.follower_bytes) = (64 << 10, 64 << 10);
        config.retention.follower_age = Duration::from_secs(1);
    });
    let machines = [1, 2, 3].map(|id| start(&mut nodes, id));
    let client = nodes.client();
    // A busy host may cause an election, after which the outcome of an append is unknown.
    let append =
        || drop(wait_for("an append", || client.partition_by_id(P).append(vec![3; 16 << 10]).wait().ok()));
    append();
    let leader = nodes.leader();
    let behind = leader % 3 + 1;
    let others = [leader, 6 - leader - behind];
    let [at_leader, at_third] = others.map(|id| &machines[id as usize - 1]);
    let last = wait_for("its replica", || status(&nodes, behind)).last;
    nodes.stop(behind);

    wait_for("the others to remove what it lacks", || {
        (0..16).for_each(|_| append());
        let removed = |id| status(&nodes, id).is_some_and(|status| status.low_water > last.next());
        others.into_iter().all(removed).then_some(())
    });
    let returned = start(&mut nodes, behind);
    let mut looks = 0;
    wait_for("the state machines to be the same", || {
        // Followers learn the commit index with the next shard heartbeat.
        if looks % 8 == 0 {
            append();
        }
        looks += 1;
        are_equal(&[at_leader, at_third, &returned]).then_some(())
    });
    let status = status(&nodes, behind).unwrap();
    assert!(
        status.low_water > last.next(),
        "its log begins behind a snapshot that it had not taken: {status:?}"
    );

    // The fetched snapshot works like a local one: the node restarts from it, and forms a majority with one other node.
    nodes.stop(behind);
    let restarted = start(&mut nodes, behind);
    nodes.stop(leader);
    append();
    wait_for("both to have it", || are_equal(&[at_third, &restarted]).then_some(()));
    drop(client);
    nodes.close();
}
