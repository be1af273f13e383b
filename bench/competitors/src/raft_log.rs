//! Drivers for raft-engine, TiKV's Raft log store.

use crate::{Args, Result, load};
use bytes::Bytes;
use raft::eraftpb::Entry;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// The size of Tidelog's segments.
const FILE_MIB: u64 = 64;
/// Above this size, the engine recycles its files. `tidelog bench append` retains the same amount by default.
pub const RETAIN_MIB: u64 = 128;
/// How often a background thread checks whether the log has grown beyond `RETAIN_MIB`.
pub const PURGE_INTERVAL: Duration = Duration::from_millis(20);
// The values of the `sync` argument of `Engine::write`.
const FSYNC: bool = true;
const NO_FSYNC: bool = false;

/// Tells raft-engine the type of the entries.
#[derive(Clone)]
struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Opens an engine in `dir` that is configured like Tidelog: it starts with three prefilled files, and recycles old
/// files. That makes its fsyncs cheaper than with the defaults. Compression is off, because the payloads are
/// incompressible.
fn open(args: &Args) -> Result<Arc<Engine>> {
    let engine = Engine::open(Config {
        dir: args.get("dir")?,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize::mb(FILE_MIB),
        purge_threshold: ReadableSize::mb(RETAIN_MIB),
        prefill_for_recycle: true,
        // The engine prefills one and a half times this limit.
        prefill_limit: Some(ReadableSize::mb(2 * FILE_MIB)),
        ..Config::default()
    })?;
    // The first file is never prefilled, so use it up before the measurement: write 1 MiB at a time to group 0, which
    // the loads do not use, and then delete that group.
    for _ in 0..=FILE_MIB {
        let mut batch = LogBatch::default();
        batch.put(0, b"filler".to_vec(), vec![0; 1 << 20])?;
        engine.write(&mut batch, NO_FSYNC)?;
    }
    let mut batch = LogBatch::default();
    batch.add_command(0, Command::Clean);
    engine.write(&mut batch, FSYNC)?;
    let engine = Arc::new(engine);
    let purged_engine = engine.clone();
    std::thread::spawn(move || {
        let Err(error) = purge(&purged_engine);
        eprintln!("error: raft-engine cannot purge its files: {error}");
        std::process::exit(1)
    });
    Ok(engine)
}

/// Periodically compacts every group up to its last entry and frees the old files, whenever the engine exceeds
/// `RETAIN_MIB`.
fn purge(engine: &Engine) -> Result<Infallible> {
    loop {
        std::thread::sleep(PURGE_INTERVAL);
        if engine.get_used_size() as u64 > RETAIN_MIB << 20 {
            let mut batch = LogBatch::default();
            for group in engine.raft_groups() {
                batch.add_command(group, Command::Compact { index: engine.last_index(group).unwrap_or(0) });
            }
            engine.write(&mut batch, NO_FSYNC)?;
            engine.purge_expired_files()?;
        }
    }
}

/// Benchmarks a single node. Each thread has its own Raft groups, and the engine combines their writes.
pub fn embedded(args: &Args) -> Result<()> {
    let engine = &open(args)?;
    load::run_threads(args, |thread, writers| {
        let mut batch = LogBatch::default();
        let mut groups = load::Groups::for_thread(args, thread)?;
        Ok(move |payloads: &mut load::Payloads| {
            add_entries(&mut batch, &mut groups, payloads, writers)?;
            engine.write(&mut batch, FSYNC)?;
            Ok(())
        })
    })
}

fn add_entries(
    batch: &mut LogBatch,
    groups: &mut load::Groups,
    payloads: &mut load::Payloads,
    count: usize,
) -> Result<()> {
    for (group, indexes) in groups.take(count) {
        let entry = |index| Entry {
            term: 1,
            index,
            data: Bytes::copy_from_slice(payloads.next()),
            ..Entry::default()
        };
        batch.add_entries::<Entries>(group, &indexes.map(entry).collect::<Vec<_>>())?;
    }
    Ok(())
}

fn open_with_defaults(args: &Args) -> Result<Engine> {
    let dir = args.get("dir")?;
    Ok(Engine::open(Config { dir, batch_compression_threshold: ReadableSize(0), ..Config::default() })?)
}

/// Writes a large log.
pub fn fill(args: &Args) -> Result<()> {
    let engine = open_with_defaults(args)?;
    let mut batch = LogBatch::default();
    load::fill(args, |groups, payloads, count| {
        add_entries(&mut batch, groups, payloads, count)?;
        engine.write(&mut batch, FSYNC)?;
        Ok(())
    })
}

/// Measures how long it takes to open the log that `fill` wrote.
pub fn reopen(args: &Args) -> Result<()> {
    load::measure_open(args, open_with_defaults, |engine, group| Ok(engine.last_index(group).unwrap_or(0)))
}
