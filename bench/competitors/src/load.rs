//! Closed loops: each of `writers` has one record of `payload` bytes in flight.

use crate::batch::{self, PAGE};
use crate::hub::Hub;
use crate::meter::Meter;
use crate::{Args, Result};
use bytes::Bytes;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::Instant;

/// Payloads that do not compress: pieces of one stretch of noise, which clones share. Payloads of whole pages are aligned.
#[derive(Clone)]
pub struct Payloads {
    noise: &'static [u8],
    bytes: usize,
    step: usize,
    at: usize,
}

impl Payloads {
    /// The number of places at which a payload can start. The noise stays in a processor's cache, as Tidelog's does.
    const STARTS: usize = 256 << 10;

    pub fn new(bytes: usize) -> Result<Payloads> {
        let (noise, random) = (Box::leak(Box::new(batch::memory(Self::STARTS + bytes)?)), RandomState::new());
        (0..Self::STARTS + bytes).for_each(|at| noise[at] = random.hash_one(at) as u8);
        let step = bytes + if bytes.is_multiple_of(PAGE) { PAGE } else { 1 };
        Ok(Payloads { noise, bytes, step, at: 0 })
    }

    pub fn next(&mut self) -> &'static [u8] {
        self.at = (self.at + self.step) % Self::STARTS;
        &self.noise[self.at..][..self.bytes]
    }
}

/// The Raft groups of one thread, which get its records in turn. Groups and indexes begin at 1.
pub struct Groups {
    first: u64,
    count: u64,
    records: u64,
}

impl Groups {
    /// The share of `thread` in `groups`. It has at least one, because raft-engine lets only one thread write to a group.
    pub fn of(args: &Args, thread: usize) -> Result<Groups> {
        let groups = args.list::<u64>("groups")?.pop().unwrap_or(1);
        let threads = args.get::<u64>("threads")?.min(args.get("writers")?);
        let count = (groups + thread as u64) / threads;
        Ok(Groups { first: 1 + thread as u64 * groups, count: count.max(1), records: 0 })
    }

    /// Returns the groups and the indexes of the next `records`.
    pub fn take(&mut self, records: usize) -> impl Iterator<Item = (u64, Range<u64>)> + use<> {
        let Groups { first, count, records: start } = *self;
        self.records += records as u64;
        let end = self.records;
        (start..end.min(start + count)).map(move |record| {
            let index = 1 + record / count;
            (first + record % count, index..index + (end - record).div_ceil(count))
        })
    }
}

/// The records of one write that fills a log.
const FILL_RECORDS: usize = 1024;

/// The number of such writes that make `mib` MiB of payload.
fn fill_writes(args: &Args) -> Result<usize> {
    Ok((args.get::<usize>("mib")? << 20).div_ceil(FILL_RECORDS * args.get::<usize>("payload")?))
}

/// Fills a log. `write` makes a number of records durable.
pub fn fill(
    args: &Args,
    mut write: impl FnMut(&mut Groups, &mut Payloads, usize) -> Result<()>,
) -> Result<()> {
    let (mut groups, mut payloads) = (Groups::of(args, 0)?, Payloads::new(args.get("payload")?)?);
    (0..fill_writes(args)?).try_for_each(|_| write(&mut groups, &mut payloads, FILL_RECORDS))?;
    println!("{{}}");
    Ok(())
}

/// Prints the time in which a filled log opens, after a check that it has all its records.
pub fn opening<L>(
    args: &Args,
    open: impl FnOnce(&Args) -> Result<L>,
    last_index: impl Fn(&L, u64) -> Result<u64>,
) -> Result<()> {
    let begun = Instant::now();
    let log = open(args)?;
    let seconds = begun.elapsed().as_secs_f64();
    let records = (1..=args.get("groups")?).map(|group| last_index(&log, group)).sum::<Result<u64>>()?;
    if records != (fill_writes(args)? * FILL_RECORDS) as u64 {
        return Err(format!("the log has only {records} records").into());
    }
    println!("{}", serde_json::json!({ "seconds": seconds }));
    Ok(())
}

/// Measures an engine in this process. The writers are divided among `threads`, and each thread writes the records of its
/// writers as one batch. `open` gets a thread's number and its count of writers, and returns its durable write.
pub fn threads<W>(args: &Args, mut open: impl FnMut(usize, usize) -> Result<W>) -> Result<()>
where
    W: FnMut(&mut Payloads) -> Result<()> + Send,
{
    let (writers, payloads): (usize, _) = (args.get("writers")?, Payloads::new(args.get("payload")?)?);
    let threads = writers.min(args.get("threads")?);
    let shares = (0..threads).map(|thread| (thread, (writers + thread) / threads));
    let writes: Vec<_> =
        shares.map(|(thread, share)| Ok((open(thread, share)?, share))).collect::<Result<_>>()?;
    let meter = Meter::start(args)?;
    let samples = std::thread::scope(|scope| {
        let spawn = |(mut write, share): (W, usize)| {
            let (mut samples, mut payloads) = (meter.samples(), payloads.clone());
            scope.spawn(move || {
                loop {
                    let sent = Instant::now();
                    write(&mut payloads)?;
                    if !samples.acknowledged(sent, share) {
                        return Ok(samples);
                    }
                }
            })
        };
        let running: Vec<_> = writes.into_iter().map(spawn).collect();
        running.into_iter().map(|thread| thread.join().expect("a writer has panicked")).collect::<Result<_>>()
    })?;
    meter.finish(samples)
}

/// Measures the `leader` of the floor or of raft-rs, with a connection for each writer. A frame is a record, and an empty
/// frame acknowledges it.
pub fn connections(args: &Args) -> Result<()> {
    let (writers, mut payloads): (usize, _) = (args.get("writers")?, Payloads::new(args.get("payload")?)?);
    let mut hub = Hub::new(&vec![args.get("leader")?; writers])?;
    let meter = Meter::start(args)?;
    let (mut samples, mut sent) = (meter.samples(), vec![Instant::now(); writers]);
    let (mut idle, mut running): (Vec<usize>, _) = ((0..writers).collect(), true);
    while running {
        for writer in idle.drain(..) {
            sent[writer] = Instant::now();
            hub.send(writer, &[Bytes::from_static(payloads.next())])?;
        }
        hub.poll(None, |writer, _| {
            running = samples.acknowledged(sent[writer], 1);
            idle.push(writer);
            Ok(())
        })?;
    }
    meter.finish(vec![samples])
}
