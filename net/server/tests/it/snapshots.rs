//! Three nodes with state machines, on real disks and sockets: one is away until the others have removed what
//! it lacks. It fetches a snapshot.

use crate::loopback;
use crate::waiting::{LONG, wait_for};
use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use tidelog::Engine;
use tidelog::config::Config;
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::status::PartitionStatus;
use tidelog_client::{Client, ClientOptions};
use tidelog_types::PartitionId;

const P: PartitionId = PartitionId(0);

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

struct Node {
    engine: Engine,
    machine: Shared,
}

fn start(dir: &Path, addresses: &[SocketAddr; 3], id: u64) -> Node {
    let initial_member = |id: usize| format!("{{ id = {id}, address = \"{}\" }}", addresses[id - 1]);
    let text = format!(
        "profile = [\"laptop\", \"tiny\"]\n[node]\nid = {id}\ndata_dir = {:?}\ncreate = true\n[cluster]\nname = \"snapshots\"\n\
         partitions = 1\nnodes = [{}]\n[replication]\nstall_timeout = \"10s\"\n[snapshot]\nevery = \"1MiB\"\n[retention]\nbytes = \"64KiB\"\nfollower_bytes = \"64KiB\"\n\
         follower_age = \"1s\"\n",
        dir.join(format!("n{id}")),
        [1, 2, 3].map(initial_member).join(", ")
    );
    let machine = Shared::default();
    let own = machine.clone();
    let config = Config::parse(&text, "a test").unwrap();
    let machines =
        move |_: &tidelog::embedded::PartitionName| Some(Box::new(own.clone()) as Box<dyn StateMachine>);
    Node { engine: tidelog_net::open_with(config, Box::new(machines)).unwrap(), machine }
}

impl Node {
    fn status(&self) -> Option<PartitionStatus> {
        self.engine.status().wait().ok()?.partitions.into_iter().find(|it| it.partition == P)
    }

    fn sum(&self) -> Sum {
        *self.machine.0.lock().unwrap()
    }
}

#[test]
fn a_state_machine_that_was_away_for_too_long_gets_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| loopback::free_address());
    let mut nodes: BTreeMap<u64, Node> = (1..=3).map(|id| (id, start(dir.path(), &addresses, id))).collect();
    let client =
        Client::connect(ClientOptions::new(addresses.to_vec()).cluster("snapshots").timeout(LONG)).unwrap();
    let append = || client.partition_by_id(P).append(vec![3; 16 << 10]).wait();
    wait_for("a leader", || append().ok());
    let leads = |id: &u64| {
        nodes[id].status().is_some_and(|status| status.role == tidelog_protocol::ReplicaRole::Leader)
    };
    let leader = wait_for("a leader", || [1, 2, 3].into_iter().find(leads));
    let behind = leader % 3 + 1;
    let last = wait_for("its replica", || nodes[&behind].status()).last;
    nodes.remove(&behind).unwrap().engine.close().unwrap();

    wait_for("the others to remove what it lacks", || {
        // A busy host may cause an election, after which the outcome of an append is unknown.
        (0..16).for_each(|_| drop(wait_for("an append", || append().ok())));
        let removed = |node: &Node| node.status().is_some_and(|status| status.low_water > last.next());
        nodes.values().all(removed).then_some(())
    });
    nodes.insert(behind, start(dir.path(), &addresses, behind));
    let sums = |nodes: &BTreeMap<u64, Node>| nodes.values().map(Node::sum).collect::<Vec<_>>();
    let mut looks = 0;
    wait_for("the state machines to be the same", || {
        // Followers learn the commit index with the next shard heartbeat.
        if looks % 8 == 0 {
            wait_for("an append", || append().ok());
        }
        looks += 1;
        let sums = sums(&nodes);
        (sums[0] == sums[1] && sums[1] == sums[2]).then_some(())
    });
    let status = nodes[&behind].status().unwrap();
    assert!(
        status.low_water > last.next(),
        "its log begins behind a snapshot that it had not taken: {status:?}"
    );

    // The fetched snapshot works like a local one: the node restarts from it, and forms a majority with one other node.
    nodes.remove(&behind).unwrap().engine.close().unwrap();
    nodes.insert(behind, start(dir.path(), &addresses, behind));
    nodes.remove(&leader).unwrap().engine.close().unwrap();
    wait_for("an append", || append().ok());
    wait_for("both to have it", || {
        let sums = sums(&nodes);
        (sums[0] == sums[1]).then_some(())
    });
    drop(client);
    nodes.into_values().for_each(|node| node.engine.close().unwrap());
}
