//! Three nodes with state machines, on real disks and sockets. One node is offline until the others have trimmed the
//! entries that it is missing, so it must fetch a snapshot.

use crate::nodes::{Nodes, P, wait_for};
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::status::PartitionStatus;

/// A checksum over all payloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Digest {
    last_index: u64,
    entries: u64,
    crc: u32,
}

/// Padding that makes a snapshot longer than one chunk.
const PADDING: usize = 1 << 20;

#[derive(Clone, Default)]
struct DigestMachine(Arc<Mutex<Digest>>);

impl StateMachine for DigestMachine {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        let mut digest = self.0.lock().unwrap();
        for entry in batch {
            assert!(entry.index.get() > digest.last_index, "an entry is applied once");
            let crc = entry.records().fold(digest.crc, crc32c::crc32c_append);
            *digest = Digest { last_index: entry.index.get(), entries: digest.entries + 1, crc };
        }
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        let digest = *self.0.lock().unwrap();
        let numbers =
            [digest.last_index, digest.entries, u64::from(digest.crc)].map(u64::to_le_bytes).concat();
        Ok(Box::new(std::io::Cursor::new([numbers, vec![7; PADDING]].concat())))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        assert!(
            bytes.len() == 24 + PADDING && bytes[24..].iter().all(|byte| *byte == 7),
            "the snapshot is intact"
        );
        let read_u64 = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        assert!(read_u64(0) <= at.position.index.get());
        *self.0.lock().unwrap() =
            Digest { last_index: read_u64(0), entries: read_u64(8), crc: read_u64(16) as u32 };
        Ok(())
    }
}

/// Starts a node with an empty state machine, and returns that state machine.
fn start(nodes: &mut Nodes, id: u64) -> DigestMachine {
    let machine = DigestMachine::default();
    let shared = machine.clone();
    nodes.open_with(id, tidelog::machines(move |_| Some(shared.clone())));
    machine
}

fn status(nodes: &Nodes, id: u64) -> Option<PartitionStatus> {
    nodes.engine(id).status().wait().ok()?.partitions.into_iter().find(|it| it.partition == P)
}

fn are_equal(machines: &[&DigestMachine]) -> bool {
    let digests = Vec::from_iter(machines.iter().map(|machine| *machine.0.lock().unwrap()));
    digests.iter().all(|digest| *digest == digests[0])
}

#[test]
fn lagging_state_machine_catches_up_from_snapshot() {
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
    let lagging = leader % 3 + 1;
    let others = [leader, 6 - leader - lagging];
    let [leader_machine, third_machine] = others.map(|id| &machines[id as usize - 1]);
    let last_index = wait_for("the lagging node's replica", || status(&nodes, lagging)).last;
    nodes.stop(lagging);

    wait_for("the other nodes to trim the missing entries", || {
        (0..16).for_each(|_| append());
        let removed = |id| status(&nodes, id).is_some_and(|status| status.low_water > last_index.next());
        others.into_iter().all(removed).then_some(())
    });
    let lagging_machine = start(&mut nodes, lagging);
    let mut polls = 0;
    wait_for("the state machines to be the same", || {
        // Followers learn the commit index with the next shard heartbeat.
        if polls % 8 == 0 {
            append();
        }
        polls += 1;
        are_equal(&[leader_machine, third_machine, &lagging_machine]).then_some(())
    });
    let status = status(&nodes, lagging).unwrap();
    assert!(
        status.low_water > last_index.next(),
        "its log starts after a snapshot that it did not take itself: {status:?}"
    );

    // The fetched snapshot works like a local one: the node restarts from it, and forms a quorum with one other node.
    nodes.stop(lagging);
    let restarted = start(&mut nodes, lagging);
    nodes.stop(leader);
    append();
    wait_for("both state machines to apply the append", || {
        are_equal(&[third_machine, &restarted]).then_some(())
    });
    drop(client);
    nodes.close();
}
