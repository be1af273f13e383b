//! Benchmarks the ways to drive a shard, in interleaved rounds: as a task of the application's async runtime, and on
//! the engine's own thread. Arguments: DIRECTORY SECONDS ROUNDS [TIDELOG]. If the path of the `tidelog` binary is
//! given, its `bench append --inline` is measured too.
//!
//! The writers are tasks on one thread, and each waits for its 128-byte record before it sends the next. Zero writers
//! measures an idle node.
#![allow(clippy::disallowed_methods)] // it measures real time

use nix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tidelog::{Engine, PartitionId, config::Config, embedded::no_machines};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).expect("the process has a CPU clock").into()
}

/// Records per second, median latency in µs, CPU time per record in µs, and CPU usage in percent of a core.
type Metrics = [f64; 4];

/// Runs the workload on the node for `duration`, and then stops the node.
async fn run_workload(
    engine: Engine,
    writers: usize,
    duration: Duration,
    sleep: impl AsyncFn(Duration),
) -> Metrics {
    let replica = engine.replica(PartitionId(0));
    sleep(duration.min(Duration::from_secs(2))).await; // let the node preallocate its WAL segments
    let started_at = Instant::now();
    let cpu_at_start = cpu_time();
    let run_writer = async |_| {
        let mut latencies = Vec::new();
        while started_at.elapsed() < duration {
            let sent_at = Instant::now();
            replica.append(&[7; 128][..]).await.expect("the append succeeds");
            latencies.push(sent_at.elapsed());
        }
        latencies
    };
    let mut latencies = futures_util::future::join_all((0..writers).map(run_writer)).await.concat();
    sleep(duration.saturating_sub(started_at.elapsed())).await;
    let cpu_used = cpu_time() - cpu_at_start;
    let elapsed = started_at.elapsed();
    engine.stop();
    engine.ended().await.expect("the node stops cleanly");
    latencies.sort();
    let records = latencies.len() as f64;
    let cpu_secs = cpu_used.as_secs_f64();
    let elapsed_secs = elapsed.as_secs_f64();
    let p50 = latencies.get(latencies.len() / 2).map_or(f64::NAN, Duration::as_secs_f64);
    [records / elapsed_secs, p50 * 1e6, cpu_secs * 1e6 / records, cpu_secs * 100.0 / elapsed_secs]
}

/// Runs the same workload on a shard that is called directly, without an executor or futures.
fn run_inline(executable: &str, dir: &Path, writers: usize, duration: Duration) -> Result<Metrics> {
    let workload_flags =
        format!("--closed {writers} --payload 128 --warmup 2 --seconds {}", duration.as_secs_f64());
    let args =
        format!("bench append --inline {workload_flags} --rounds 1 --no-device --quiet --output json --dir");
    let output = Command::new(executable).args(args.split(' ')).arg(dir).stderr(Stdio::inherit()).output()?;
    let round = &serde_json::from_slice::<serde_json::Value>(&output.stdout)?["rounds"][0];
    let metric =
        |path| round.pointer(path).and_then(|value| value.as_f64()).ok_or("the report lacks a figure");
    let rate = metric("/records_per_s")?;
    let cpu_us_per_record = metric("/cpu_us_per_record")?;
    // CPU µs per second, divided by 1e4, is the usage in percent of a core.
    Ok([rate, metric("/latency_us/p50")?, cpu_us_per_record, rate * cpu_us_per_record / 1e4])
}

/// Runs the workload on a new single-node cluster, whose only shard is driven by `host`.
fn run_round(host: &str, config: Config, writers: usize, duration: Duration) -> Metrics {
    if host == "threaded" {
        let engine = tidelog::open(config).wait().expect("the node opens");
        return tokio_uring::start(run_workload(engine, writers, duration, tokio::time::sleep));
    }
    let (engine_future, mut shards) = tidelog::hosted(config, no_machines()).expect("the node opens");
    let shard = shards.remove(0).start().expect("the shard starts");
    if host == "glommio" {
        return glommio::LocalExecutor::default().run(async {
            glommio::spawn_local(tidelog_hosts::glommio::run(shard)).detach();
            run_workload(
                engine_future.await.expect("the node opens"),
                writers,
                duration,
                glommio::timer::sleep,
            )
            .await
        });
    }
    tokio_uring::start(async {
        tokio_uring::spawn(tidelog_hosts::tokio::run(shard));
        run_workload(engine_future.await.expect("the node opens"), writers, duration, tokio::time::sleep)
            .await
    })
}

fn main() -> Result<()> {
    let args: Vec<_> = std::env::args().collect();
    let [_, dir, seconds, rounds, executable @ ..] = &args[..] else {
        return Err("give a directory, the seconds of a round, and the number of rounds".into());
    };
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut results = BTreeMap::<_, Vec<Metrics>>::new();
    for _ in 0..rounds.parse::<u32>()? {
        for writers in [0, 1, 256] {
            for host in ["threaded", "tokio-uring", "glommio", "inline"] {
                let dir = tempfile::tempdir_in(dir)?;
                let metrics = match (host, executable) {
                    ("inline", [executable]) if writers > 0 => {
                        run_inline(executable, dir.path(), writers, duration)?
                    }
                    ("inline", _) => continue,
                    _ => {
                        let mut config = Config::single(dir.path());
                        config.wal.start_small = false; // as `tidelog bench` does
                        run_round(host, config, writers, duration)
                    }
                };
                results.entry((writers, host)).or_default().push(metrics);
            }
        }
    }
    println!("| Writers | Host | Records/s | p50 µs | Processor µs | % of a core |\n{}|", "|---".repeat(6));
    for ((writers, host), mut rounds) in results {
        // Each pair is an index into `Metrics`, and the number of decimals to print.
        let cells = [(0, 0), (1, 0), (2, 2), (3, 2)].map(|(column, decimals)| {
            rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
            let [low, median, high] = [0, rounds.len() / 2, rounds.len() - 1].map(|nth| rounds[nth][column]);
            // An idle node reports only its CPU usage (column 3), and a loaded node reports the other columns.
            let is_shown = (writers == 0) == (column == 3);
            if is_shown {
                format!("{median:.decimals$} ({low:.decimals$} to {high:.decimals$})")
            } else {
                String::new()
            }
        });
        println!("| {writers} | {host} | {} |", cells.join(" | "));
    }
    Ok(())
}
