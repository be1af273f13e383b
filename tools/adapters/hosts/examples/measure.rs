//! Measures hosted shards against the threaded engine, in interleaved rounds. Arguments: DIRECTORY SECONDS ROUNDS
//! [TIDELOG]. With the path of the program `tidelog`, its `bench append --inline` takes part.
//!
//! The writers are tasks of one thread, and each waits for its record of 128 bytes. No writers means an idle node.
#![allow(clippy::disallowed_methods)] // it measures real time

use nix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tidelog::{Engine, PartitionId, config::Config, embedded::no_machines};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).expect("the clock").into()
}

/// Records a second, the median latency in µs, processor µs for a record, and percent of a core.
type Figures = [f64; 4];

/// Loads the node for `time`, and stops it.
async fn load(engine: Engine, writers: usize, time: Duration, sleep: impl AsyncFn(Duration)) -> Figures {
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
    let (records, used, passed) = (latencies.len() as f64, used.as_secs_f64(), passed.as_secs_f64());
    let p50 = latencies.get(latencies.len() / 2).map_or(f64::NAN, Duration::as_secs_f64);
    [records / passed, p50 * 1e6, used * 1e6 / records, used * 100.0 / passed]
}

/// The same load on a shard that is called directly, without an executor and without futures.
fn inline(program: &str, dir: &Path, writers: usize, time: Duration) -> Result<Figures> {
    let load = format!("--closed {writers} --payload 128 --warmup 2 --seconds {}", time.as_secs_f64());
    let words = format!("bench append --inline {load} --rounds 1 --no-device --quiet --output json --dir");
    let output = Command::new(program).args(words.split(' ')).arg(dir).stderr(Stdio::inherit()).output()?;
    let round = &serde_json::from_slice::<serde_json::Value>(&output.stdout)?["rounds"][0];
    let figure =
        |path| round.pointer(path).and_then(|value| value.as_f64()).ok_or("the report lacks a figure");
    let (rate, used) = (figure("/records_per_s")?, figure("/cpu_us_per_record")?);
    Ok([rate, figure("/latency_us/p50")?, used, rate * used / 1e4])
}

fn round(host: &str, config: Config, writers: usize, time: Duration) -> Figures {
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

fn main() -> Result<()> {
    let words: Vec<_> = std::env::args().collect();
    let [_, dir, seconds, rounds, program @ ..] = &words[..] else {
        return Err("give a directory, the seconds of a round, and the number of rounds".into());
    };
    let time = Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut all = BTreeMap::<_, Vec<Figures>>::new();
    for _ in 0..rounds.parse::<u32>()? {
        for writers in [0, 1, 256] {
            for host in ["threaded", "tokio-uring", "glommio", "inline"] {
                let dir = tempfile::tempdir_in(dir)?;
                let figures = match (host, program) {
                    ("inline", [program]) if writers > 0 => inline(program, dir.path(), writers, time)?,
                    ("inline", _) => continue,
                    _ => {
                        let mut config = Config::single(dir.path());
                        config.wal.start_small = tidelog::config::Switch::Off; // as `tidelog bench` does
                        round(host, config, writers, time)
                    }
                };
                all.entry((writers, host)).or_default().push(figures);
            }
        }
    }
    println!("| Writers | Host | Records/s | p50 µs | Processor µs | % of a core |\n{}|", "|---".repeat(6));
    for ((writers, host), mut rounds) in all {
        let cells = [(0, 0), (1, 0), (2, 2), (3, 2)].map(|(at, digits)| {
            rounds.sort_by(|a, b| a[at].total_cmp(&b[at]));
            let [low, median, high] = [0, rounds.len() / 2, rounds.len() - 1].map(|nth| rounds[nth][at]);
            let is_shown = (writers == 0) == (at == 3);
            if is_shown {
                format!("{median:.digits$} ({low:.digits$} to {high:.digits$})")
            } else {
                String::new()
            }
        });
        println!("| {writers} | {host} | {} |", cells.join(" | "));
    }
    Ok(())
}
