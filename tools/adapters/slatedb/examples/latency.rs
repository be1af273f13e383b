//! The latency of one writer's durable put: on Tidelog, and on SlateDB's own WAL in an S3 bucket.
//!
//! ```text
//! latency BUCKET ADDRESS,ADDRESS,ADDRESS SECONDS
//! ```
//! The `AWS_*` variables describe the S3 server. All cases keep their tables there. The cases take turns, each with a
//! new database that is deleted afterwards, so that no case runs beside the timers of another.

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
    Default,
    /// The same with 1 ms, the resolution of tokio's timers.
    Smallest,
    /// The same without a timer: the writer flushes after each put.
    Explicit,
}

const CASES: [(Case, &str); 4] = [
    (Case::Tidelog, "Tidelog"),
    (Case::Default, "S3, default flush interval"),
    (Case::Smallest, "S3, flush interval 1 ms"),
    (Case::Explicit, "S3, flush() after each put"),
];

#[tokio::main]
async fn main() -> Result<()> {
    let [_, bucket, addresses, seconds] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: latency BUCKET ADDRESS,ADDRESS,ADDRESS SECONDS".into());
    };
    let turn = Duration::try_from_secs_f64(seconds.parse::<f64>()? / (ROUNDS * CASES.len()) as f64)?;
    let store: Arc<dyn ObjectStore> = Arc::new(AmazonS3Builder::from_env().with_bucket_name(bucket).build()?);
    let cluster = tidelog_client::connect(addresses.split(','))?;

    let mut samples = CASES.map(|_| Vec::new());
    let mut medians = CASES.map(|_| Vec::new());
    for round in 0..ROUNDS {
        for at in (0..CASES.len()).map(|place| (place + round) % CASES.len()) {
            let name = format!("latency-{}-{round}-{at}", std::process::id());
            let wal = TidelogWal::new(cluster.clone(), &name, name.as_str());
            let mut times = measure(CASES[at].0, &name, wal, &store, turn).await?;
            medians[at].push(percentile(&mut times, 50));
            samples[at].append(&mut times);
        }
    }

    println!(
        "one writer, values of {VALUE_BYTES} bytes, {ROUNDS} rounds of {turn:?} for each case; times in ms"
    );
    println!(
        "{:28} {:>7} {:>9} {:>9} {:>13}  p50 of each round",
        "WAL", "puts", "p50", "p99", "Tidelog / it"
    );
    let own = percentile(&mut samples[0], 50);
    for (((_, name), times), medians) in CASES.iter().zip(&mut samples).zip(medians) {
        let (p50, p99) = (percentile(times, 50), percentile(times, 99));
        println!("{name:28} {:7} {p50:9.3} {p99:9.3} {:13.3}  {medians:.3?}", times.len(), own / p50);
    }
    Ok(())
}

/// Returns the times of the puts of one turn, in milliseconds. The first put only warms up.
async fn measure(
    case: Case,
    path: &str,
    wal: TidelogWal,
    store: &Arc<dyn ObjectStore>,
    turn: Duration,
) -> Result<Vec<f64>> {
    let own_wal = |flush_interval| {
        Db::builder(path.into(), store.clone())
            .with_settings(Settings { flush_interval, ..Settings::default() })
    };
    let builder = match case {
        Case::Tidelog => wal.db_builder(store.clone(), Settings::default()),
        Case::Default => own_wal(Settings::default().flush_interval),
        Case::Smallest => own_wal(Some(Duration::from_millis(1))),
        Case::Explicit => own_wal(None),
    };
    let db = builder.build().await?;
    let (mut times, start) = (Vec::new(), Instant::now());
    while times.len() < 2 || start.elapsed() < turn {
        let began = Instant::now();
        let write = db.put(times.len().to_be_bytes(), [7; VALUE_BYTES]).await?;
        if case == Case::Explicit {
            db.flush().await?;
        }
        write.await_durable().await?;
        times.push(began.elapsed().as_secs_f64() * 1000.0);
    }
    db.close().await?;
    let admin = Admin::builder(path, store.clone());
    let admin = if case == Case::Tidelog { admin.with_wal_admin(Arc::new(wal)) } else { admin };
    admin.build().delete_db(true).await?;
    Ok(times.split_off(1))
}

/// The nearest-rank percentile.
fn percentile(times: &mut [f64], percent: usize) -> f64 {
    times.sort_by(f64::total_cmp);
    times[(times.len() * percent).div_ceil(100) - 1]
}
