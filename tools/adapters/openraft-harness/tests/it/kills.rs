//! Runs an openraft cluster of three real processes on Tidelog's log store under load, and kills the processes
//! repeatedly. No acknowledged write may be lost.

use openraft_harness::cluster::{Client, Cluster, NODES, PROGRESS_TIMEOUT, RETRY_AFTER};
use openraft_harness::network::Request;
use openraft_harness::state_machine::Counts;
use openraft_harness::{Record, block_on};
use std::cell::{Cell, RefCell};
use std::path::Path;
use tidelog_sim::Random;
use tokio::time::{sleep, timeout};

const ROUNDS: usize = 50;

/// What the writers have observed: their acknowledged record counts and the current leader.
#[derive(Default)]
struct WriterProgress {
    acknowledged: RefCell<Counts>,
    leader: Cell<u64>,
}

impl WriterProgress {
    /// Waits until `records` more records have been acknowledged, summed over all writers.
    async fn wait_for_records(&self, records: u64) {
        let total = || self.acknowledged.borrow().values().sum::<u64>();
        let target = total() + records;
        let target_reached = async {
            while total() < target {
                sleep(RETRY_AFTER).await;
            }
        };
        timeout(PROGRESS_TIMEOUT, target_reached).await.expect("the cluster makes progress");
    }
}

/// Writes forever. The state machine counts a record only if it has all earlier records of the same writer, so a lost
/// record shows up as a wrong count.
async fn write(dir: &Path, writer: u64, progress: &WriterProgress) {
    let mut client = Client::new(dir);
    for number in 1.. {
        // About one record in 97 is larger than a WAL batch (one disk write of the log store), so it must be split.
        let payload =
            vec![number as u8; if (number + writer).is_multiple_of(97) { 400_000 } else { 2000 }].into();
        let count = client.write(Record { writer, number, payload }).await;
        assert_eq!(count, number, "an acknowledged record of writer {writer} is lost");
        progress.acknowledged.borrow_mut().insert(writer, number);
        progress.leader.set(client.leader);
    }
}

/// Kills and restarts, in rotation: the leader, a follower, both of them, and all nodes.
async fn kill_repeatedly(cluster: &mut Cluster, progress: &WriterProgress) {
    let mut random = Random::new(1);
    for round in 0..ROUNDS {
        progress.wait_for_records(random.between((20, 120))).await;
        let leader = progress.leader.get();
        let follower = progress.leader.get() % 3 + 1;
        let victims = match round % 4 {
            0 => vec![leader],
            1 => vec![follower],
            2 => vec![leader, follower],
            _ => NODES.to_vec(),
        };
        victims.iter().for_each(|node| cluster.kill(*node).unwrap());
        if victims.len() == 1 {
            // Let the victim fall behind, sometimes so far that it needs a snapshot.
            progress.wait_for_records(random.between((1, 300))).await;
        }
        victims.iter().for_each(|node| cluster.restart(*node).unwrap());
    }
    progress.wait_for_records(20).await;
}

#[test]
fn acknowledged_writes_survive_50_kills() {
    let executable = Path::new(env!("CARGO_BIN_EXE_openraft-harness"));
    let mut cluster = Cluster::start(executable, &std::env::temp_dir(), "tidelog-small").unwrap();
    let dir = cluster.dir().to_owned();
    let progress = WriterProgress::default();
    block_on(async {
        // Eight writers run until the kills are over.
        let writers = futures_util::future::join_all((0..8).map(|writer| write(&dir, writer, &progress)));
        tokio::select! {
            _ = writers => unreachable!("the writers never end"),
            () = kill_repeatedly(&mut cluster, &progress) => {}
        }
        let acknowledged = progress.acknowledged.take();
        let mut client = Client::new(&dir);
        let has_all_acknowledged =
            |counts: Counts| acknowledged.iter().all(|(writer, count)| counts.get(writer) >= Some(count));
        for node in NODES {
            let caught_up = async {
                while !client.peer(node).call(Request::Counts).await.is_ok_and(has_all_acknowledged) {
                    sleep(RETRY_AFTER).await;
                }
            };
            timeout(PROGRESS_TIMEOUT, caught_up)
                .await
                .unwrap_or_else(|_| panic!("node {node} is missing acknowledged records"));
        }
        println!("{} records were acknowledged", acknowledged.values().sum::<u64>());
    });
}
