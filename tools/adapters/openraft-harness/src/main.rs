//! Runs a node, or compares the stores.

use openraft_harness::cluster::{Client, Cluster, PATIENCE};
use openraft_harness::network::Request;
use openraft_harness::node::{self, Round};
use openraft_harness::{Record, Result, block_on};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// By default `raft-log` collects writes for a millisecond before a sync. `raft-log-no-wait` does not.
const STORES: &[&str] = &[
    "tidelog",
    "raft-log",
    "raft-log-no-wait",
    #[cfg(feature = "rocksdb")]
    "rocksdb",
];

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args().skip(1).collect();
    let result = block_on(run(&words.iter().map(String::as_str).collect::<Vec<_>>()));
    result.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn run(words: &[&str]) -> Result<()> {
    match *words {
        ["node", dir, id, store] => {
            // The pipe closes when the parent ends, in whatever way.
            std::thread::spawn(|| {
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                std::process::exit(1)
            });
            node::run(dir.as_ref(), id.parse()?, store).await
        }
        ["compare", dir] => compare(dir.as_ref(), Duration::from_secs(3), 5).await,
        ["compare", dir, seconds, rounds] if rounds != "0" => {
            compare(dir.as_ref(), Duration::try_from_secs_f64(seconds.parse()?)?, rounds.parse()?).await
        }
        _ => Err("usage: openraft-harness compare DIRECTORY [SECONDS ROUNDS]".into()),
    }
}

/// Prints the median round of each store and load.
async fn compare(dir: &Path, time: Duration, rounds: usize) -> Result<()> {
    println!(
        "| Writers | Store | Records/s | Lowest to highest | p50 µs | p99 µs | Tidelog ÷ it |\n{}|",
        "|---".repeat(7)
    );
    for writers in [1, 16, 256] {
        let mut all: Vec<_> = STORES.iter().map(|_| Vec::new()).collect();
        for round in 0..rounds {
            for at in (0..STORES.len()).map(|nth| (nth + round) % STORES.len()) {
                all[at].push(turn(dir, STORES[at], writers, time).await?);
            }
        }
        all.iter_mut().for_each(|own| own.sort_by(|a, b| a.records_per_s.total_cmp(&b.records_per_s)));
        for (store, own) in STORES.iter().zip(&all) {
            let [low, rate, high] = [0, rounds / 2, rounds - 1].map(|at| own[at].records_per_s);
            let (p50, p99) = (own[rounds / 2].p50.as_micros(), own[rounds / 2].p99.as_micros());
            let ratio = all[0][rounds / 2].records_per_s / rate;
            println!(
                "| {writers} | {store} | {rate:.0} | {low:.0} to {high:.0} | {p50} | {p99} | {ratio:.2} |"
            );
        }
    }
    Ok(())
}

async fn turn(dir: &Path, store: &str, writers: u64, time: Duration) -> Result<Round> {
    let cluster = Cluster::start(&std::env::current_exe()?, dir, store)?;
    let mut client = Client::new(cluster.dir());
    let round = async {
        client.write(Record { writer: u64::MAX, number: 1, payload: Default::default() }).await;
        client.peer(client.leader).call(Request::Measure { writers, time }).await
    };
    Ok(tokio::time::timeout(PATIENCE + time, round)
        .await
        .map_err(|_| format!("the cluster on {store} hangs"))??)
}
