//! Runs one node of an openraft cluster, or benchmarks such clusters with different log stores against each other.

use openraft_harness::cluster::{Client, Cluster, PROGRESS_TIMEOUT};
use openraft_harness::network::Request;
use openraft_harness::node::{self, Round};
use openraft_harness::{Record, Result, block_on};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// The log stores to compare. Tidelog comes first, because each of the others is compared with it.
///
/// By default `raft-log` batches writes for a millisecond before an fsync. `raft-log-no-wait` disables that delay.
const STORES: &[&str] = &[
    "tidelog",
    "raft-log",
    "raft-log-no-wait",
    #[cfg(feature = "rocksdb")]
    "rocksdb",
];

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let result = block_on(run(&args.iter().map(String::as_str).collect::<Vec<_>>()));
    result.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn run(args: &[&str]) -> Result<()> {
    match *args {
        ["node", dir, id, store] => {
            // Exit together with the parent: stdin is a pipe from the parent, which closes even if the parent is
            // killed.
            std::thread::spawn(|| {
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                std::process::exit(1)
            });
            node::run(dir.as_ref(), id.parse()?, store).await
        }
        // By default, five rounds of three seconds.
        ["compare", dir] => compare(dir.as_ref(), Duration::from_secs(3), 5).await,
        ["compare", dir, seconds, rounds] if rounds != "0" => {
            compare(dir.as_ref(), Duration::try_from_secs_f64(seconds.parse()?)?, rounds.parse()?).await
        }
        _ => Err("usage: openraft-harness compare DIRECTORY [SECONDS ROUNDS]".into()),
    }
}

/// Prints the median round for each store and number of writers.
async fn compare(dir: &Path, duration: Duration, rounds: usize) -> Result<()> {
    println!(
        "| Writers | Store | Records/s | Lowest to highest | p50 µs | p99 µs | Tidelog ÷ it |\n{}|",
        "|---".repeat(7)
    );
    for writers in [1, 16, 256] {
        let mut results: Vec<_> = STORES.iter().map(|_| Vec::new()).collect();
        for round in 0..rounds {
            // Each round begins with a different store, so that no store benefits from its position.
            for store_index in (0..STORES.len()).map(|nth| (nth + round) % STORES.len()) {
                results[store_index].push(run_round(dir, STORES[store_index], writers, duration).await?);
            }
        }
        results.iter_mut().for_each(|store_results| {
            store_results.sort_by(|a, b| a.records_per_s.total_cmp(&b.records_per_s))
        });
        for (store, store_results) in STORES.iter().zip(&results) {
            let [min_rate, median_rate, max_rate] =
                [0, rounds / 2, rounds - 1].map(|rank| store_results[rank].records_per_s);
            let p50 = store_results[rounds / 2].p50.as_micros();
            let p99 = store_results[rounds / 2].p99.as_micros();
            // Tidelog's median rate, relative to that of this store.
            let ratio = results[0][rounds / 2].records_per_s / median_rate;
            println!(
                "| {writers} | {store} | {median_rate:.0} | {min_rate:.0} to {max_rate:.0} | {p50} | {p99} | {ratio:.2} |"
            );
        }
    }
    Ok(())
}

/// Starts a new cluster on `store`, and has its leader measure `writers` concurrent writers for `duration`.
async fn run_round(dir: &Path, store: &str, writers: u64, duration: Duration) -> Result<Round> {
    let cluster = Cluster::start(&std::env::current_exe()?, dir, store)?;
    let mut client = Client::new(cluster.dir());
    let round = async {
        // This write finds the leader. Its writer id is one that the measurement does not use.
        client.write(Record { writer: u64::MAX, number: 1, payload: Default::default() }).await;
        client.peer(client.leader).call(Request::Measure { writers, time: duration }).await
    };
    Ok(tokio::time::timeout(PROGRESS_TIMEOUT + duration, round)
        .await
        .map_err(|_| format!("the cluster on {store} hangs"))??)
}
