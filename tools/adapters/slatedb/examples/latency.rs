//! Measures the latency of a single writer's durable put, on Tidelog and on SlateDB's own WAL in an S3 bucket.
//!
//! ```text
//! latency BUCKET ADDRESS,ADDRESS,ADDRESS SECONDS
//! ```
//! The `AWS_*` variables describe the S3 server. All cases store their tables there. The cases run round-robin, each
//! with a new database that is deleted afterwards, so that the timers of one case cannot disturb another.

use slatedb::admin::Admin;
use slatedb::object_store::{ObjectStore, aws::AmazonS3Builder};
use slatedb::{Db, Settings};
use std::sync::Arc;
use std::time::Duration;
use tidelog_slatedb::TidelogWal;
use tokio::time::Instant;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ROUNDS: usize = 5;
const VALUE_BYTES: usize = 128;

#[derive(Clone, Copy, PartialEq)]
enum Case {
    Tidelog,
    /// SlateDB's own WAL with the default flush interval.
    DefaultInterval,
    /// SlateDB's own WAL with a flush interval of 1 ms, the resolution of tokio's timers.
    MinInterval,
    /// SlateDB's own WAL without a flush timer: the writer flushes after each put.
    ExplicitFlush,
}

const CASES: [(Case, &str); 4] = [
    (Case::Tidelog, "Tidelog"),
    (Case::DefaultInterval, "S3, default flush interval"),
    (Case::MinInterval, "S3, flush interval 1 ms"),
    (Case::ExplicitFlush, "S3, flush() after each put"),
];

#[tokio::main]
async fn main() -> Result<()> {
    let [_, bucket, addresses, seconds] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: latency BUCKET ADDRESS,ADDRESS,ADDRESS SECONDS".into());
    };
    let round_duration =
        Duration::try_from_secs_f64(seconds.parse::<f64>()? / (ROUNDS * CASES.len()) as f64)?;
    let store: Arc<dyn ObjectStore> = Arc::new(AmazonS3Builder::from_env().with_bucket_name(bucket).build()?);
    let cluster = tidelog_client::connect(addresses.split(','))?;

    let mut latencies_by_case = CASES.map(|_| Vec::new());
    let mut round_medians_by_case = CASES.map(|_| Vec::new());
    for round in 0..ROUNDS {
        // Each round begins with a different case, so that no case benefits from its position.
        for case_index in (0..CASES.len()).map(|position| (position + round) % CASES.len()) {
            let name = format!("latency-{}-{round}-{case_index}", std::process::id());
            let wal = TidelogWal::new(cluster.clone(), &name, name.as_str());
            let (case, _) = CASES[case_index];
            let mut latencies = measure(case, &name, wal, &store, round_duration).await?;
            round_medians_by_case[case_index].push(percentile(&mut latencies, 50));
            latencies_by_case[case_index].append(&mut latencies);
        }
    }

    println!(
        "one writer, values of {VALUE_BYTES} bytes, {ROUNDS} rounds of {round_duration:?} for each case; times in ms"
    );
    println!(
        "{:28} {:>7} {:>9} {:>9} {:>13}  p50 of each round",
        "WAL", "puts", "p50", "p99", "Tidelog / it"
    );
    // Tidelog is the first case.
    let tidelog_p50 = percentile(&mut latencies_by_case[0], 50);
    for (((_, name), latencies), medians) in
        CASES.iter().zip(&mut latencies_by_case).zip(round_medians_by_case)
    {
        let p50 = percentile(latencies, 50);
        let p99 = percentile(latencies, 99);
        println!(
            "{name:28} {:7} {p50:9.3} {p99:9.3} {:13.3}  {medians:.3?}",
            latencies.len(),
            tidelog_p50 / p50
        );
    }
    Ok(())
}

/// Returns the put latencies of one case in one round, in milliseconds. The first put is a warm-up and is not included.
async fn measure(
    case: Case,
    path: &str,
    wal: TidelogWal,
    store: &Arc<dyn ObjectStore>,
    duration: Duration,
) -> Result<Vec<f64>> {
    let with_native_wal = |flush_interval| {
        Db::builder(path.into(), store.clone())
            .with_settings(Settings { flush_interval, ..Settings::default() })
    };
    let builder = match case {
        Case::Tidelog => wal.db_builder(store.clone(), Settings::default()),
        Case::DefaultInterval => with_native_wal(Settings::default().flush_interval),
        Case::MinInterval => with_native_wal(Some(Duration::from_millis(1))),
        Case::ExplicitFlush => with_native_wal(None),
    };
    let db = builder.build().await?;
    let mut latencies = Vec::new();
    let start = Instant::now();
    while latencies.len() < 2 || start.elapsed() < duration {
        let put_started_at = Instant::now();
        let write = db.put(latencies.len().to_be_bytes(), [7; VALUE_BYTES]).await?;
        if case == Case::ExplicitFlush {
            db.flush().await?;
        }
        write.await_durable().await?;
        latencies.push(put_started_at.elapsed().as_secs_f64() * 1000.0);
    }
    db.close().await?;
    let admin = Admin::builder(path, store.clone());
    let admin = if case == Case::Tidelog { admin.with_wal_admin(Arc::new(wal)) } else { admin };
    admin.build().delete_db(/* confirm */ true).await?;
    Ok(latencies.split_off(1))
}

/// The nearest-rank percentile.
fn percentile(latencies: &mut [f64], percent: usize) -> f64 {
    latencies.sort_by(f64::total_cmp);
    latencies[(latencies.len() * percent).div_ceil(100) - 1]
}
