//! Compares readers of archived records with a plain download of the same objects, and counts the bytes
//! that the node downloads for each byte that it returns.

use crate::{
    BATCH_BYTES, Load, MIB, POLL_INTERVAL, ROUNDS, Result, archive_report, memory_mib, open_node,
    print_median,
};
use futures_util::TryStreamExt;
use object_store::ObjectStoreExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tidelog::{Cluster, Config, ConsistencyLevel, Engine, Log, LogOptions, Offset, Partition};
use tidelog_archive::store::{Integrity, Store};

const RATE_GOAL: f64 = 0.6;
const DOWNLOAD_GOAL: f64 = 1.5;
const SCANNED_BYTES: u64 = 512 * MIB;
const MANY_PARTITIONS: u32 = 1000;
/// The size of each of the many partitions. The reader takes one page from each, and so leaves the rest unread.
const PARTITION_BYTES: u64 = 2 * MIB;
/// The time after which the node's report has all earlier traffic.
const REPORT_DELAY: Duration = Duration::from_millis(2500);

pub(crate) fn run(dir: &Path, url: &str) -> Result<bool> {
    let store = Store::s3(url.strip_prefix("s3://").ok_or("the bucket must be in S3")?, Integrity::ReadBack)?;
    let dir = tempfile::tempdir_in(dir)?;
    let engine = open_node(Config::single(dir.path()), url)?;
    let address = engine.ready().address.ok_or("the node does not listen")?;
    let cluster = tidelog::connect([address.to_string()])?;

    eprintln!("archiving one partition");
    let partition = fill(&cluster, "one", 1, SCANNED_BYTES)?.partition(0);
    let local_rates = (0..ROUNDS).map(|_| mib_per_second(|| scan(&partition))).collect::<Result<Vec<_>>>()?;
    print_median("MiB/s of a network client, before the records are archived", local_rates);
    archive(&engine, "one")?;
    eprintln!("reading");
    let embedded = engine.partition_by_id(partition.id());
    let mut rounds = Vec::new();
    let scan_download = download_ratio(&engine, || {
        for _ in 0..ROUNDS {
            let plain = mib_per_second(|| download(&store))?;
            rounds.push([plain, mib_per_second(|| scan(&embedded))?, mib_per_second(|| scan(&partition))?]);
        }
        Ok(2 * ROUNDS as u64 * SCANNED_BYTES)
    })?;
    print_median("MiB/s of a plain download", rounds.iter().map(|rates| rates[0]));
    let mut rate_ratio = f64::MAX;
    for (kind, name) in [(1, "an embedded reader"), (2, "a network client")] {
        print_median(&format!("MiB/s of {name}"), rounds.iter().map(|rates| rates[kind]));
        let ratios = rounds.iter().map(|rates| rates[kind] / rates[0]);
        rate_ratio = rate_ratio.min(print_median(&format!("its ratio, with the goal {RATE_GOAL}"), ratios));
    }
    println!("bytes downloaded per byte read, with the goal {DOWNLOAD_GOAL}: {scan_download:.2}");
    println!("MiB of memory: {:.0}", memory_mib()?);

    eprintln!("archiving {MANY_PARTITIONS} partitions");
    let log = fill(&cluster, "many", MANY_PARTITIONS, PARTITION_BYTES)?;
    archive(&engine, "many")?;
    let first_page_bytes = |number| {
        let page = log.partition(number).read_page(Offset::ZERO.., ConsistencyLevel::Local).wait()?;
        Ok(page.records.iter().map(|record| record.payload.len() as u64).sum::<u64>())
    };
    let many_download = download_ratio(&engine, || (0..MANY_PARTITIONS).map(first_page_bytes).sum())?;
    println!("the same with {MANY_PARTITIONS} partitions: {many_download:.2}");
    println!("MiB of memory: {:.0}", memory_mib()?);
    engine.close().wait()?;
    Ok(rate_ratio >= RATE_GOAL && scan_download.max(many_download) <= DOWNLOAD_GOAL)
}

/// Creates a log with `bytes` in each partition.
fn fill(cluster: &Cluster, name: &str, partition_count: u32, bytes: u64) -> Result<Log> {
    let log = cluster.create_log(name, LogOptions::until_trimmed().partitions(partition_count)).wait()?;
    let mut load = Load::new();
    for partition in (0..partition_count).map(|number| log.partition(number)) {
        (0..bytes / BATCH_BYTES).try_for_each(|_| load.send(&partition))?;
    }
    load.flush().map(|()| log)
}

/// Moves all records of a log to the bucket.
fn archive(engine: &Engine, name: &str) -> Result<()> {
    let change = tidelog::logs::LogChange::new().local_retention_age(Some(Duration::ZERO));
    let log = engine.cluster().alter_log(name, change).wait()?;
    for partition in (0..log.partition_count()).map(|number| log.partition(number)) {
        let is_archived = || {
            partition
                .describe()
                .wait()
                .map(|it| it.archived.is_some_and(|archived| archived.end == it.bounds.end))
        };
        while !is_archived()? {
            archive_report(engine)?;
            std::thread::sleep(10 * POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Runs `read`, which returns the size of the payloads that it has received.
fn download_ratio(engine: &Engine, read: impl FnOnce() -> Result<u64>) -> Result<f64> {
    let downloaded_bytes = || {
        std::thread::sleep(REPORT_DELAY);
        archive_report(engine).map(|report| report.downloaded_bytes)
    };
    let earlier_bytes = downloaded_bytes()?;
    let read_bytes = read()?;
    Ok((downloaded_bytes()? - earlier_bytes) as f64 / read_bytes as f64)
}

fn mib_per_second(transfer: impl FnOnce() -> Result<u64>) -> Result<f64> {
    let began_at = Instant::now();
    Ok(transfer()? as f64 / MIB as f64 / began_at.elapsed().as_secs_f64())
}

/// Downloads all objects, one after the other, and drops each part as it arrives.
fn download(store: &Store) -> Result<u64> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut bytes = 0;
        for object in store.objects.list(None).try_collect::<Vec<_>>().await? {
            let mut parts = store.objects.get(&object.location).await?.into_stream();
            while let Some(part) = parts.try_next().await? {
                bytes += part.len() as u64;
            }
        }
        Ok(bytes)
    })
}

fn scan(partition: &Partition) -> Result<u64> {
    let (mut reader, mut bytes) = (partition.read(..), 0);
    while let Some(record) = reader.next().wait() {
        bytes += record?.payload.len() as u64;
    }
    if bytes == SCANNED_BYTES { Ok(bytes) } else { Err(format!("the reader has got {bytes} bytes").into()) }
}
