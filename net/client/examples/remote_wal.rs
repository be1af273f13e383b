//! A key-value store whose write-ahead logs are stored in a Tidelog cluster, with one log for each table.
//!
//! `cargo run -p tidelog-client --example remote_wal -- 127.0.0.1:7101,127.0.0.1:7102 DIR`
//!
//! The store reads commands from standard input, and responds to each with one line:
//!
//! | Command | Response |
//! |---|---|
//! | `put TABLE KEY=VALUE ...` | `ok`, when all pairs are durable. They are written all or none |
//! | `get TABLE KEY` | the value, or an empty line |
//! | `scan TABLE` | all pairs |
//!
//! A table consists of a memtable and flushed files in DIR, which stands for shared storage. After a flush, the store
//! trims the table's log. A log has one exclusive *writer* at a time. A second process with the same DIR acquires a
//! table's writer with its first command for that table. This fences the first process, which then fails at its next
//! `put`, even if it was only paused.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tidelog_client::{Batch, Cluster, LogOptions, Partition, Token, Writer, reads::Start};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
type Pairs = BTreeMap<String, String>;

/// The memtable is flushed when it has this many bytes.
const FLUSH_BYTES: usize = 64 << 10;
/// With this many files, the next flush merges them.
const FILES_MAX: usize = 4;

struct Table {
    dir: PathBuf,
    wal: Partition,
    writer: Writer,
    /// The pairs of the flushed files. A real store would read them when they are needed.
    flushed: Pairs,
    files: Vec<PathBuf>,
    /// The pairs that are not flushed yet, and so are durable only in the log.
    memtable: Pairs,
    memtable_bytes: usize,
}

impl Table {
    fn open(cluster: &Cluster, dir: &Path, name: &str) -> Result<Table> {
        let wal =
            cluster.create_log(&format!("table-{name}"), LogOptions::until_trimmed()).wait()?.partition(0);
        // Acquire the writer first. From then on no earlier process can append or trim, so the files and the log are
        // consistent.
        let writer = wal.acquire_writer().wait()?;
        let dir = dir.join(name);
        fs::create_dir_all(&dir)?;
        File::open(dir.join(".."))?.sync_all()?;
        let flushed = Pairs::new();
        let memtable = Pairs::new();
        let mut table = Table { dir, wal, writer, flushed, files: Vec::new(), memtable, memtable_bytes: 0 };
        // The files record a log position. Besides the offset, it identifies the log and its recovery epoch, so the
        // replay fails if the log has lost records since the flush.
        let replay_start = table.load_files()?.map(|checkpoint| table.wal.resolve(checkpoint)).transpose()?;
        for record in
            table.wal.read_from(replay_start.map_or(Start::First, Start::At)).until(table.writer.end())
        {
            table.insert(std::str::from_utf8(&record?.payload)?);
        }
        Ok(table)
    }

    /// Reads the flushed files, oldest first. Returns the log position up to which they contain all pairs. A `Token` is
    /// such a position in a form that can be stored, and is unrelated to fencing tokens.
    fn load_files(&mut self) -> Result<Option<Token>> {
        self.files = fs::read_dir(&self.dir)?.map(|file| Ok(file?.path())).collect::<io::Result<_>>()?;
        self.files.retain(|file| file.extension().is_some_and(|extension| extension == "table"));
        self.files.sort();
        let mut checkpoint = None;
        for file in &self.files {
            let text = fs::read_to_string(file)?;
            let mut lines = text.lines();
            // The first line of a file is its log position.
            checkpoint = Some(lines.next().unwrap_or_default().parse()?);
            self.flushed.extend(lines.map(parse_pair));
        }
        Ok(checkpoint)
    }

    /// Adds a `KEY=VALUE` pair to the memtable.
    fn insert(&mut self, pair: &str) {
        self.memtable_bytes += pair.len();
        self.memtable.extend([parse_pair(pair)]);
    }

    fn put(&mut self, pairs: &[&str]) -> Result<()> {
        // The writer retries across a failover. The first wait is for backpressure, and the second for durability on a
        // quorum.
        self.writer.send(Batch::from_iter(pairs)).wait()?.wait()?;
        pairs.iter().for_each(|pair| self.insert(pair));
        if self.memtable_bytes >= FLUSH_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes the memtable to a file, and then trims its records from the log.
    fn flush(&mut self) -> Result<()> {
        let log_end = self.writer.end_at();
        let merged_files =
            if self.files.len() >= FILES_MAX { std::mem::take(&mut self.files) } else { Vec::new() };
        self.flushed.extend(self.memtable.clone());
        let pairs = if merged_files.is_empty() { &self.memtable } else { &self.flushed };
        let lines = pairs.iter().map(|(key, value)| format!("{key}={value}\n"));
        let text = format!("{}\n{}", self.wal.token(log_end), lines.collect::<String>());

        let path = self.dir.join(format!("{:020}.table", log_end.offset.get()));
        let temporary = path.with_extension("tmp");
        let mut file = File::create(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, &path)?;
        File::open(&self.dir)?.sync_all()?;

        // The trim carries the writer's fencing token, so a fenced process fails here and removes no file.
        self.writer.trim(log_end).wait()?;
        for file in merged_files {
            // The file may be gone already: an earlier process that was paused exactly here removes its merged files
            // late.
            fs::remove_file(file)
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
        }
        self.files.push(path);
        (self.memtable, self.memtable_bytes) = (Pairs::new(), 0);
        Ok(())
    }

    fn get(&self, key: &str) -> Option<&String> {
        self.memtable.get(key).or(self.flushed.get(key))
    }

    fn scan(&self) -> Vec<String> {
        let pairs: BTreeMap<_, _> = self.flushed.iter().chain(&self.memtable).collect();
        pairs.iter().map(|(key, value)| format!("{key}={value}")).collect()
    }
}

fn parse_pair(pair: &str) -> (String, String) {
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    (key.into(), value.into())
}

fn main() -> Result<()> {
    let [_, nodes, dir] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: remote_wal ADDRESS[,ADDRESS...] DIR".into());
    };
    let cluster = tidelog_client::connect(nodes.split(','))?;
    let mut tables = BTreeMap::new();
    for line in io::stdin().lines() {
        let line = line?;
        let [command, name, rest @ ..] = &line.split_whitespace().collect::<Vec<_>>()[..] else { continue };
        let table = match tables.entry(name.to_string()) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(Table::open(&cluster, Path::new(dir), name)?),
        };
        match (*command, rest) {
            // After an error, the store does not know what its log contains. It exits, and the next start replays the
            // log.
            ("put", [_, ..]) => table.put(rest).map(|()| println!("ok"))?,
            ("get", [key]) => println!("{}", table.get(key).map_or("", String::as_str)),
            ("scan", []) => println!("{}", table.scan().join(" ")),
            _ => println!("usage: put TABLE KEY=VALUE ..., get TABLE KEY, or scan TABLE"),
        }
    }
    Ok(())
}
