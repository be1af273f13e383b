//! Drivers for Tidelog's `LocalLog` (its WAL as a library, which stores the logs of many Raft groups on one node), with
//! its default settings and under the same loads as raft-engine.

use crate::load::{self, Groups, Payloads};
use crate::meter::Meter;
use crate::raft_log::{PURGE_INTERVAL, RETAIN_MIB};
use crate::{Args, Result};
use bytes::Bytes;
use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Instant;
use tidelog_local::{Batch, LocalLog, Options};

fn open(args: &Args) -> Result<LocalLog> {
    Ok(LocalLog::open(Options::new(args.get::<String>("dir")?)).wait()?)
}

/// Opens a log, and starts a thread that purges it in the same way as the raft-engine driver does.
fn open_with_purging(args: &Args) -> Result<LocalLog> {
    let log = open(args)?;
    let payload_bytes = args.get("payload")?;
    let purged_log = log.clone();
    std::thread::spawn(move || {
        let Err(error) = purge(&purged_log, payload_bytes);
        eprintln!("error: the local log cannot be purged: {error}");
        std::process::exit(1)
    });
    Ok(log)
}

/// Periodically purges all records of every group, whenever the payloads in the log exceed `RETAIN_MIB`.
fn purge(log: &LocalLog, payload_bytes: u64) -> Result<Infallible> {
    loop {
        std::thread::sleep(PURGE_INTERVAL);
        let mut batch = Batch::new();
        let mut retained_bytes = 0;
        for group in log.groups()? {
            let bounds = log.bounds(group)?;
            retained_bytes += (bounds.end - bounds.start) * payload_bytes;
            batch.purge_to(group, bounds.end);
        }
        if retained_bytes > RETAIN_MIB << 20 {
            log.write(batch)?;
        }
    }
}

/// Builds a batch of `count` records. Each payload is copied, because the raft-engine driver copies them too.
fn build_batch(groups: &mut Groups, payloads: &mut Payloads, count: usize) -> Batch {
    let mut batch = Batch::new();
    for (group, indexes) in groups.take(count) {
        batch.append(group, indexes.start, indexes.map(|_| Bytes::copy_from_slice(payloads.next())));
    }
    batch
}

/// Benchmarks blocking writes. Each thread stands for several concurrent writers, and writes one record for each of
/// them in a single batch.
pub fn threads(args: &Args) -> Result<()> {
    let log = &open_with_purging(args)?;
    load::run_threads(args, |thread, writers_on_thread| {
        let mut groups = Groups::for_thread(args, thread)?;
        Ok(move |payloads: &mut Payloads| {
            Ok(log.write(build_batch(&mut groups, payloads, writers_on_thread))?.wait()?)
        })
    })
}

/// Benchmarks writers that are async tasks on one thread. Each write has one record.
pub fn futures(args: &Args) -> Result<()> {
    let log = open_with_purging(args)?;
    let writers = args.get::<usize>("writers")?;
    let groups_and_payloads =
        Rc::new(RefCell::new((Groups::for_thread(args, 0)?, Payloads::new(args.get("payload")?)?)));
    let tasks = tokio::task::LocalSet::new();
    let meter = Meter::start(args)?;
    let spawn = |_| {
        let log = log.clone();
        let groups_and_payloads = Rc::clone(&groups_and_payloads);
        let mut samples = meter.samples();
        tasks.spawn_local(async move {
            loop {
                let sent_at = Instant::now();
                // Writers of one group must write in the order of their indexes, so nothing is awaited between
                // assigning an index and submitting the write.
                let pending_write = {
                    let (groups, payloads) = &mut *groups_and_payloads.borrow_mut();
                    log.write(build_batch(groups, payloads, 1))?
                };
                pending_write.await?;
                if !samples.record_ack(sent_at, 1) {
                    return Result::Ok(samples);
                }
            }
        })
    };
    let handles = (0..writers).map(spawn).collect::<Vec<_>>();
    let mut samples = Vec::new();
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    for task in handles {
        samples.push(tasks.block_on(&runtime, task)??);
    }
    meter.finish(samples)
}

/// Writes a large log.
pub fn fill(args: &Args) -> Result<()> {
    let log = open(args)?;
    load::fill(args, |groups, payloads, count| Ok(log.write(build_batch(groups, payloads, count))?.wait()?))
}

/// Measures how long it takes to open the log that `fill` wrote.
pub fn reopen(args: &Args) -> Result<()> {
    // Indexes begin at 1 and `end` is exclusive, so the last index is also the number of records.
    load::measure_open(args, open, |log, group| Ok(log.bounds(group)?.end.saturating_sub(1)))
}
