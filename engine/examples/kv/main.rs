//! A key-value store with a million keys on one partition: snapshots while it is written
//! to, and a restart from one.
//!
//! `cargo run --release -p tidelog --example kv -- /tmp/kv [KEYS] [SECONDS]`
//!
//! The program appends at a fixed rate, for SECONDS without a snapshot and for as long again with back-to-back
//! snapshots, and compares the latencies. At the end it reopens the store, which is restored from the snapshot and the
//! later log entries and must have the same hash.

#![allow(clippy::disallowed_methods)] // a standalone program that measures time; nothing here is replayed

mod store;

use std::collections::VecDeque;
use std::io::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use store::{FILLING, Kv, measured, set, show};
use tidelog::config::Config;
use tidelog::{Appended, Engine, PartitionId};

/// Size of a value.
const VALUE_BYTES: usize = 100;
/// Appends per second during the measurement.
const RATE: u64 = 2000;

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let dir = args.next().ok_or("usage: kv DIR [KEYS] [SECONDS]")?;
    let keys: u64 = args.next().map_or(Ok(1_000_000), |n| n.parse())?;
    let time = Duration::from_secs(args.next().map_or(Ok(10), |n| n.parse())?);
    let mut config = Config::single(dir);
    config.snapshot.every = 1 << 40; // only explicit snapshots

    let kv = Kv::default();
    let own = kv.clone();
    let engine = Engine::open_with(config.clone(), Box::new(move |_| Some(Box::new(own.clone()))))?;
    let log = engine.replica(PartitionId(0));

    let began = Instant::now();
    let mut pending: VecDeque<tidelog::Pending<Appended>> = VecDeque::new();
    for key in 0..keys {
        if pending.len() >= FILLING
            && let Some(oldest) = pending.pop_front()
        {
            oldest.wait()?;
        }
        pending.push_back(log.append(set(key, 0, VALUE_BYTES)));
    }
    for append in pending {
        append.wait()?;
    }
    println!("filled with {keys} keys in {:.1} s", began.elapsed().as_secs_f64());

    let append = |sent: u64| {
        let append = log.append(set(sent.wrapping_mul(7919) % keys, sent, VALUE_BYTES));
        || append.wait().map(drop).map_err(Error::other)
    };
    let times = || measured(append, RATE, |elapsed| elapsed < time);
    let without = show("without a snapshot", &times()?);
    let stop = Arc::new(AtomicBool::new(false));
    let taking = {
        let (log, stop) = (log.clone(), Arc::clone(&stop));
        std::thread::spawn(move || {
            let mut taken = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                taken.push((log.snapshot().wait(), began.elapsed()));
            }
            taken
        })
    };
    let with = show("with snapshots under way", &times()?);
    stop.store(true, Ordering::Relaxed);
    let taken = taking.join().map_err(|_| "the thread that takes snapshots panicked")?;
    println!("p99 with against without: {:.2}", with / without);
    for (covered, time) in taken {
        println!("a snapshot up to entry {} in {:.2} s", covered?.index, time.as_secs_f64());
    }
    let marks = log.marks();
    println!("the log begins at {}, its last entry is {}", marks.low_water, marks.high_water);
    engine.close()?;
    let (count, hash, ..) = kv.state();

    let began = Instant::now();
    let kv = Kv::default();
    let own = kv.clone();
    let engine = Engine::open_with(config, Box::new(move |_| Some(Box::new(own.clone()))))?;
    let (count_now, hash_now, restored, applied) = kv.state();
    println!(
        "opened again in {:.2} s: {restored} keys restored, {applied} entries applied behind them",
        began.elapsed().as_secs_f64()
    );
    assert_eq!((count, hash), (count_now, hash_now), "the same by its hash");
    println!("{count_now} keys, hash {hash_now:08x}: the same as before");
    engine.close()?;
    Ok(())
}
