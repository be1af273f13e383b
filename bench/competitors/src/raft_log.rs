//! raft-engine, the log of TiKV.

use crate::{Args, Result, load};
use bytes::Bytes;
use raft::eraftpb::Entry;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// The size of Tidelog's segments.
const FILE_MIB: u64 = 64;
/// Above this size, the engine reuses its files. `tidelog bench append` keeps as much by default.
pub const KEEP_MIB: u64 = 128;
pub const PURGE_EVERY: Duration = Duration::from_millis(20);

/// Tells raft-engine the type of the entries.
#[derive(Clone)]
pub struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Opens an engine in `dir` that runs as Tidelog does: it starts with three files that are filled already, and reuses old
/// ones. That makes its syncs cheaper than with the defaults. Compression is off, because the payloads do not compress.
pub fn open(args: &Args) -> Result<Arc<Engine>> {
    let engine = Engine::open(Config {
        dir: args.get("dir")?,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize::mb(FILE_MIB),
        purge_threshold: ReadableSize::mb(KEEP_MIB),
        prefill_for_recycle: true,
        // The engine prepares one and a half times as much.
        prefill_limit: Some(ReadableSize::mb(2 * FILE_MIB)),
        ..Config::default()
    })?;
    // The first file is never a prepared one, so it is used up.
    for _ in 0..=FILE_MIB {
        let mut batch = LogBatch::default();
        batch.put(0, b"filler".to_vec(), vec![0; 1 << 20])?;
        engine.write(&mut batch, false)?;
    }
    let mut batch = LogBatch::default();
    batch.add_command(0, Command::Clean);
    engine.write(&mut batch, true)?;
    let engine = Arc::new(engine);
    let shared = engine.clone();
    std::thread::spawn(move || {
        let Err(error) = purge(&shared);
        eprintln!("error: raft-engine cannot reuse its files: {error}");
        std::process::exit(1)
    });
    Ok(engine)
}

fn purge(engine: &Engine) -> Result<Infallible> {
    loop {
        std::thread::sleep(PURGE_EVERY);
        if engine.get_used_size() as u64 > KEEP_MIB << 20 {
            let mut batch = LogBatch::default();
            for group in engine.raft_groups() {
                batch.add_command(group, Command::Compact { index: engine.last_index(group).unwrap_or(0) });
            }
            engine.write(&mut batch, false)?;
            engine.purge_expired_files()?;
        }
    }
}

/// Measures one node. Each thread has Raft groups of its own, and the engine joins their writes.
pub fn embedded(args: &Args) -> Result<()> {
    let engine = &open(args)?;
    load::threads(args, |thread, writers| {
        let (mut batch, mut groups) = (LogBatch::default(), load::Groups::of(args, thread)?);
        Ok(move |payloads: &mut load::Payloads| {
            add(&mut batch, &mut groups, payloads, writers)?;
            engine.write(&mut batch, true)?;
            Ok(())
        })
    })
}

fn add(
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

fn open_plain(args: &Args) -> Result<Engine> {
    let dir = args.get("dir")?;
    Ok(Engine::open(Config { dir, batch_compression_threshold: ReadableSize(0), ..Config::default() })?)
}

/// Writes a large log.
pub fn fill(args: &Args) -> Result<()> {
    let (engine, mut batch) = (open_plain(args)?, LogBatch::default());
    load::fill(args, |groups, payloads, count| {
        add(&mut batch, groups, payloads, count)?;
        engine.write(&mut batch, true)?;
        Ok(())
    })
}

/// Measures the opening of that log.
pub fn reopen(args: &Args) -> Result<()> {
    load::opening(args, open_plain, |engine, group| Ok(engine.last_index(group).unwrap_or(0)))
}
