//! Closed-loop load generators: each of the `writers` has one record of `payload` bytes in flight.

use crate::batch::{self, PAGE_BYTES};
use crate::connections::ConnectionSet;
use crate::meter::Meter;
use crate::{Args, Result};
use bytes::Bytes;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::Instant;

/// Incompressible payloads: slices of one buffer of random bytes, which all clones share. A payload whose size is a
/// multiple of the page size is page-aligned.
#[derive(Clone)]
pub struct Payloads {
    random_bytes: &'static [u8],
    payload_bytes: usize,
    /// The distance between the starts of consecutive payloads.
    step: usize,
    offset: usize,
}

impl Payloads {
    /// The number of offsets at which a payload can start. It is small enough for the random bytes to stay in the CPU
    /// cache, as they do in Tidelog's own benchmark.
    const START_OFFSETS: usize = 256 << 10;

    pub fn new(payload_bytes: usize) -> Result<Payloads> {
        let random_bytes = Box::leak(Box::new(batch::alloc_aligned(Self::START_OFFSETS + payload_bytes)?));
        let random = RandomState::new();
        (0..Self::START_OFFSETS + payload_bytes).for_each(|i| random_bytes[i] = random.hash_one(i) as u8);
        let step = payload_bytes + if payload_bytes.is_multiple_of(PAGE_BYTES) { PAGE_BYTES } else { 1 };
        Ok(Payloads { random_bytes, payload_bytes, step, offset: 0 })
    }

    pub fn next(&mut self) -> &'static [u8] {
        self.offset = (self.offset + self.step) % Self::START_OFFSETS;
        &self.random_bytes[self.offset..][..self.payload_bytes]
    }
}

/// The Raft groups of one thread, which receive its records round-robin. Groups and indexes begin at 1.
pub struct Groups {
    first_group: u64,
    group_count: u64,
    assigned_records: u64,
}

impl Groups {
    /// Returns the share of the `groups` that belongs to `thread`. Each thread has at least one group, because
    /// raft-engine lets only one thread write to a group.
    pub fn for_thread(args: &Args, thread: usize) -> Result<Groups> {
        let groups = args.list::<u64>("groups")?.pop().unwrap_or(1);
        let threads = args.get::<u64>("threads")?.min(args.get("writers")?);
        // Adding `thread` before the division spreads the remainder over the threads.
        let group_count = (groups + thread as u64) / threads;
        Ok(Groups {
            first_group: 1 + thread as u64 * groups,
            group_count: group_count.max(1),
            assigned_records: 0,
        })
    }

    /// Assigns the next `records` records to groups, and returns each group with its range of indexes.
    pub fn take(&mut self, records: usize) -> impl Iterator<Item = (u64, Range<u64>)> + use<> {
        let Groups { first_group, group_count, assigned_records: start } = *self;
        self.assigned_records += records as u64;
        let end = self.assigned_records;
        // The first `group_count` records each begin the range of a different group, which then gets every
        // `group_count`-th record.
        (start..end.min(start + group_count)).map(move |record| {
            let first_index = 1 + record / group_count;
            (
                first_group + record % group_count,
                first_index..first_index + (end - record).div_ceil(group_count),
            )
        })
    }
}

/// The number of records per write while filling a log.
const FILL_RECORDS: usize = 1024;

/// Returns the number of writes that add up to `mib` MiB of payload.
fn fill_writes(args: &Args) -> Result<usize> {
    Ok((args.get::<usize>("mib")? << 20).div_ceil(FILL_RECORDS * args.get::<usize>("payload")?))
}

/// Fills a log with `mib` MiB of payload. `write` must make the given number of records durable.
pub fn fill(
    args: &Args,
    mut write: impl FnMut(&mut Groups, &mut Payloads, usize) -> Result<()>,
) -> Result<()> {
    let mut groups = Groups::for_thread(args, 0)?;
    let mut payloads = Payloads::new(args.get("payload")?)?;
    (0..fill_writes(args)?).try_for_each(|_| write(&mut groups, &mut payloads, FILL_RECORDS))?;
    // The calling script expects a JSON result, but there is nothing to report.
    println!("{{}}");
    Ok(())
}

/// Measures how long a filled log takes to open, checks that it has all its records, and prints the time.
pub fn measure_open<L>(
    args: &Args,
    open: impl FnOnce(&Args) -> Result<L>,
    last_index: impl Fn(&L, u64) -> Result<u64>,
) -> Result<()> {
    let started_at = Instant::now();
    let log = open(args)?;
    let seconds = started_at.elapsed().as_secs_f64();
    let records = (1..=args.get("groups")?).map(|group| last_index(&log, group)).sum::<Result<u64>>()?;
    if records != (fill_writes(args)? * FILL_RECORDS) as u64 {
        return Err(format!("the log has only {records} records").into());
    }
    println!("{}", serde_json::json!({ "seconds": seconds }));
    Ok(())
}

/// Benchmarks an engine in this process. The writers are divided among `threads`, and each thread writes the records of
/// its writers as one batch. `open` receives a thread's number and its count of writers, and returns a closure that
/// durably writes one batch.
pub fn run_threads<W>(args: &Args, mut open: impl FnMut(usize, usize) -> Result<W>) -> Result<()>
where
    W: FnMut(&mut Payloads) -> Result<()> + Send,
{
    let writers: usize = args.get("writers")?;
    let payloads = Payloads::new(args.get("payload")?)?;
    let threads = writers.min(args.get("threads")?);
    // Adding `thread` before the division spreads the remainder over the threads.
    let writers_per_thread = (0..threads).map(|thread| (thread, (writers + thread) / threads));
    let write_fns: Vec<_> = writers_per_thread
        .map(|(thread, writer_count)| Ok((open(thread, writer_count)?, writer_count)))
        .collect::<Result<_>>()?;
    let meter = Meter::start(args)?;
    let samples = std::thread::scope(|scope| {
        let spawn = |(mut write, writer_count): (W, usize)| {
            let mut samples = meter.samples();
            let mut payloads = payloads.clone();
            scope.spawn(move || {
                loop {
                    let sent_at = Instant::now();
                    write(&mut payloads)?;
                    if !samples.record_ack(sent_at, writer_count) {
                        return Ok(samples);
                    }
                }
            })
        };
        let handles: Vec<_> = write_fns.into_iter().map(spawn).collect();
        handles.into_iter().map(|thread| thread.join().expect("a writer has panicked")).collect::<Result<_>>()
    })?;
    meter.finish(samples)
}

/// Benchmarks a cluster of the baseline, with one connection per writer to the `leader`. Each frame carries one
/// record, and an empty frame acknowledges it.
pub fn run_clients(args: &Args) -> Result<()> {
    let writers: usize = args.get("writers")?;
    let mut payloads = Payloads::new(args.get("payload")?)?;
    let mut network = ConnectionSet::new(&vec![args.get("leader")?; writers])?;
    let meter = Meter::start(args)?;
    let mut samples = meter.samples();
    let mut sent_at = vec![Instant::now(); writers];
    let mut idle_writers: Vec<usize> = (0..writers).collect();
    let mut is_running = true;
    while is_running {
        for writer in idle_writers.drain(..) {
            sent_at[writer] = Instant::now();
            network.send(writer, &[Bytes::from_static(payloads.next())])?;
        }
        network.poll(None, |writer, _| {
            is_running = samples.record_ack(sent_at[writer], 1);
            idle_writers.push(writer);
            Ok(())
        })?;
    }
    meter.finish(vec![samples])
}
