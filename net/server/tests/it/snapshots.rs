//! Three nodes with state machines, on real disks and sockets. One node is offline until the others have trimmed the
//! entries that it is missing, so it must fetch a snapshot.

use crate::nodes::{Nodes, PARTITION, wait_for};
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::status::PartitionStatus;

/// The state of `DigestMachine`: the last applied index, the number of applied entries, and a checksum over all
/// payloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Digest {
    last_index: u64,
    entries: u64,
    crc: u32,
}

/// The bytes of padding in a snapshot, which make it too long to be transferred in one chunk.
const PADDING: usize = 1 << 20;

/// A state machine whose clones share their state, so that the test can inspect it.
#[derive(Clone, Default)]
struct DigestMachine(Arc<Mutex<Digest>>);

impl StateMachine for DigestMachine {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> state_machine::Result<()> {
        let mut digest = self.0.lock().unwrap();
        for entry in batch {
            assert!(entry.index.get() > digest.last_index, "entries must be applied in order, and only once");
            let crc = entry.records().fold(digest.crc, crc32c::crc32c_append);
            *digest = Digest { last_index: entry.index.get(), entries: digest.entries + 1, crc };
        }
        Ok(())
    }

    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        let digest = *self.0.lock().unwrap();
        let numbers =
            [digest.last_index, digest.entries, u64::from(digest.crc)].map(u64::to_le_bytes).concat();
        Ok(Box::new(std::io::Cursor::new([numbers, vec![7; PADDING]].concat())))
    }

    fn install(&mut self, applied: Applied, snapshot: &mut dyn Read) -> state_machine::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        // The three numbers take 24 bytes, and the padding follows.
        assert!(
            bytes.len() == 24 + PADDING && bytes[24..].iter().all(|byte| *byte == 7),
            "the snapshot is intact"
        );
        let read_u64 = |offset: usize| u64::from_le_bytes(bytes[offset..offset + 8].try_into().unwrap());
        assert!(read_u64(0) <= applied.position.index.get());
        *self.0.lock().unwrap() =
            Digest { last_index: read_u64(0), entries: read_u64(8), crc: read_u64(16) as u32 };
        Ok(())
    }
}

/// Starts a node with an empty state machine, and returns that state machine.
fn start(nodes: &mut Nodes, id: u64) -> DigestMachine {
    let state_machine = DigestMachine::default();
    let shared = state_machine.clone();
    nodes.open_with(id, tidelog::machines(move |_| Some(shared.clone())));
    state_machine
}

/// Returns the status of a node's replica.
fn status(nodes: &Nodes, id: u64) -> Option<PartitionStatus> {
    nodes.engine(id).status().wait().ok()?.partitions.into_iter().find(|it| it.partition == PARTITION)
}

fn have_equal_state(state_machines: &[&DigestMachine]) -> bool {
    let digests = Vec::from_iter(state_machines.iter().map(|state_machine| *state_machine.0.lock().unwrap()));
    digests.iter().all(|digest| *digest == digests[0])
}

#[test]
fn lagging_state_machine_catches_up_from_snapshot() {
    let mut nodes = Nodes::new(&[1; 3], |config| {
        (config.retention.bytes, config.retention.follower_bytes) = (64 << 10, 64 << 10);
        config.retention.follower_age = Duration::from_secs(1);
    });
    let state_machines = [1, 2, 3].map(|id| start(&mut nodes, id));
    let client = nodes.client();
    // A busy host may cause an election, after which the outcome of an append is unknown.
    let append = || {
        drop(wait_for("an append", || {
            client.partition_by_id(PARTITION).append(vec![3; 16 << 10]).wait().ok()
        }))
    };
    append();
    let leader = nodes.leader();
    let lagging_node = leader % 3 + 1;
    // The three node IDs add up to 6.
    let other_nodes = [leader, 6 - leader - lagging_node];
    let [leader_state_machine, third_state_machine] = other_nodes.map(|id| &state_machines[id as usize - 1]);
    let last_index = wait_for("the lagging node's replica", || status(&nodes, lagging_node)).last;
    nodes.stop(lagging_node);

    wait_for("the other nodes to trim the missing entries", || {
        (0..16).for_each(|_| append());
        let has_trimmed = |id| status(&nodes, id).is_some_and(|status| status.low_water > last_index.next());
        other_nodes.into_iter().all(has_trimmed).then_some(())
    });
    let lagging_state_machine = start(&mut nodes, lagging_node);
    let mut polls = 0;
    wait_for("the state machines to be the same", || {
        // Followers learn the commit index only with the leader's next message or heartbeat. So append only on every
        // eighth poll, which leaves them time to catch up.
        if polls % 8 == 0 {
            append();
        }
        polls += 1;
        have_equal_state(&[leader_state_machine, third_state_machine, &lagging_state_machine]).then_some(())
    });
    let status = status(&nodes, lagging_node).unwrap();
    assert!(
        status.low_water > last_index.next(),
        "the lagging node's log must start after the fetched snapshot: {status:?}"
    );

    // The fetched snapshot works like a local one: the node restarts from it, and forms a quorum with one other node.
    nodes.stop(lagging_node);
    let restarted_state_machine = start(&mut nodes, lagging_node);
    nodes.stop(leader);
    append();
    wait_for("both state machines to apply the append", || {
        have_equal_state(&[third_state_machine, &restarted_state_machine]).then_some(())
    });
    drop(client);
    nodes.close();
}
