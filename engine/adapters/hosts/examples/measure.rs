//! Measures hosted shards against the threaded engine, in interleaved rounds. Arguments: DIRECTORY SECONDS ROUNDS.
//!
//! The writers are tasks of one thread, and each waits for its record of 128 bytes. No writers means an idle node.
#![allow(clippy::disallowed_methods)] // it measures real time

use nix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};
use tidelog::{Engine, PartitionId, config::Config, no_machines};

fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).expect("the clock").into()
}

/// Loads the node for `time`, stops it, and returns the figures.
async fn load(engine: Engine, writers: usize, time: Duration, sleep: impl AsyncFn(Duration)) -> String {
    let replica = engine.replica(PartitionId(0));
    sleep(time.min(Duration::from_secs(2))).await; // the node prepares its spare segments
    let (began, used) = (Instant::now(), processor_time());
    let write = async |_| {
        let mut latencies = Vec::new();
        while began.elapsed() < time {
            let sent = Instant::now();
            replica.append(&[7; 128][..]).await.expect("an append");
            latencies.push(sent.elapsed());
        }
        latencies
    };
    let mut latencies = futures_util::future::join_all((0..writers).map(write)).await.concat();
    sleep(time.saturating_sub(began.elapsed())).await;
    let (used, passed) = (processor_time() - used, began.elapsed());
    engine.stop();
    engine.ended().await.expect("a clean end");
    latencies.sort();
    match latencies.get(latencies.len() / 2) {
        Some(p50) => {
            let records = latencies.len() as u32;
            format!("{records} records, p50 {p50:.1?}, processor {:.2?} a record", used / records)
        }
        None => format!("{:.3} % of a core", 100.0 * used.div_duration_f64(passed)),
    }
}

fn round(host: &str, config: Config, writers: usize, time: Duration) -> String {
    if host == "threaded" {
        let engine = Engine::open(config).expect("a node");
        return tokio_uring::start(load(engine, writers, time, tokio::time::sleep));
    }
    let (opening, mut shards) = Engine::hosted(config, no_machines()).expect("a node");
    let shard = shards.remove(0).start().expect("a shard");
    if host == "glommio" {
        return glommio::LocalExecutor::default().run(async {
            glommio::spawn_local(tidelog_hosts::glommio::run(shard)).detach();
            load(opening.await.expect("a node"), writers, time, glommio::timer::sleep).await
        });
    }
    tokio_uring::start(async {
        tokio_uring::spawn(tidelog_hosts::tokio::run(shard));
        load(opening.await.expect("a node"), writers, time, tokio::time::sleep).await
    })
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, dir, seconds, rounds] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("give a directory, the seconds of a round, and the number of rounds".into());
    };
    let time = Duration::try_from_secs_f64(seconds.parse()?)?;
    for _ in 0..rounds.parse::<u32>()? {
        for writers in [1, 256, 0] {
            for host in ["threaded", "tokio-uring", "glommio"] {
                let dir = tempfile::tempdir_in(dir)?;
                println!(
                    "{host:12} {writers:3} writers: {}",
                    round(host, Config::single(dir.path()), writers, time)
                );
            }
        }
    }
    Ok(())
}
