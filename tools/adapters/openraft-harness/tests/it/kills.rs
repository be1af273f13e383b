//! Three real processes under load, which are killed again and again.

use openraft_harness::cluster::{Client, Cluster, NODES, PATIENCE, RETRY_AFTER};
use openraft_harness::machine::Counts;
use openraft_harness::network::Request;
use openraft_harness::{Record, block_on};
use std::cell::{Cell, RefCell};
use std::path::Path;
use tidelog_sim::Random;
use tokio::time::{sleep, timeout};

const ROUNDS: usize = 50;

/// The knowledge of the writers.
#[derive(Default)]
struct WriterKnowledge {
    acknowledged: RefCell<Counts>,
    leader: Cell<u64>,
}

impl WriterKnowledge {
    async fn progress(&self, records: u64) {
        let total = || self.acknowledged.borrow().values().sum::<u64>();
        let goal = total() + records;
        let reached = async {
            while total() < goal {
                sleep(RETRY_AFTER).await;
            }
        };
        timeout(PATIENCE, reached).await.expect("the cluster makes progress");
    }
}

/// Writes for ever. The machine counts a record only if it has all earlier ones of its writer.
async fn write(dir: &Path, writer: u64, seen: &WriterKnowledge) {
    let mut client = Client::new(dir);
    for number in 1.. {
        // Some records exceed a batch of the WAL.
        let payload =
            vec![number as u8; if (number + writer).is_multiple_of(97) { 400_000 } else { 2000 }].into();
        let count = client.write(Record { writer, number, payload }).await;
        assert_eq!(count, number, "an acknowledged record of writer {writer} is lost");
        seen.acknowledged.borrow_mut().insert(writer, number);
        seen.leader.set(client.leader);
    }
}

async fn kill(cluster: &mut Cluster, seen: &WriterKnowledge) {
    let mut random = Random::new(1);
    for round in 0..ROUNDS {
        seen.progress(random.between((20, 120))).await;
        let (leader, follower) = (seen.leader.get(), seen.leader.get() % 3 + 1);
        let victims = match round % 4 {
            0 => vec![leader],
            1 => vec![follower],
            2 => vec![leader, follower],
            _ => NODES.to_vec(),
        };
        victims.iter().for_each(|node| cluster.kill(*node).unwrap());
        if victims.len() == 1 {
            // The victim falls behind, at times so far that it needs a snapshot.
            seen.progress(random.between((1, 300))).await;
        }
        victims.iter().for_each(|node| cluster.restart(*node).unwrap());
    }
    seen.progress(20).await;
}

#[test]
fn three_nodes_keep_every_acknowledged_write_through_50_kills() {
    let program = Path::new(env!("CARGO_BIN_EXE_openraft-harness"));
    let mut cluster = Cluster::start(program, &std::env::temp_dir(), "tidelog-small").unwrap();
    let (dir, seen) = (cluster.dir().to_owned(), WriterKnowledge::default());
    block_on(async {
        let writers = futures_util::future::join_all((0..8).map(|writer| write(&dir, writer, &seen)));
        tokio::select! {
            _ = writers => unreachable!("the writers never end"),
            () = kill(&mut cluster, &seen) => {}
        }
        let (acknowledged, mut client) = (seen.acknowledged.take(), Client::new(&dir));
        let has_all =
            |counts: Counts| acknowledged.iter().all(|(writer, count)| counts.get(writer) >= Some(count));
        for node in NODES {
            let caught_up = async {
                while !client.peer(node).call(Request::Counts).await.is_ok_and(has_all) {
                    sleep(RETRY_AFTER).await;
                }
            };
            timeout(PATIENCE, caught_up)
                .await
                .unwrap_or_else(|_| panic!("node {node} lacks acknowledged records"));
        }
        println!("{} records were acknowledged", acknowledged.values().sum::<u64>());
    });
}
