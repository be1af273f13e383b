//! The demo with a file: its lines are appended through a writer, so that the kill neither loses nor duplicates any.

use super::check::DemoLog;
use super::ledger::Findings;
use super::report::{Kill, Outcome, ReplicaCopy};
use super::writers::Writers;
use super::{Args, ProgressPrinter};
use crate::failure::Failure;
use crate::framing::{Framing, Records};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidelog::{Batch, Error};
use tidelog_launcher::LocalCluster;
use tidelog_runner::clock;
use tidelog_runner::load::Measurements;

/// The most lines in flight.
pub(super) const IN_FLIGHT: usize = 1024;
/// A low guess of the lines per second. It sets the intervals of the timeline.
const LINES_PER_S: u64 = 20_000;

/// The hashes of a file that is reassembled from records: one over its bytes, one over its records' hashes.
struct FileHashes {
    records: u64,
    ends_with_newline: bool,
    expected: u64,
    bytes: Sha256,
    record_hashes: Sha256,
}

type Hash = [u8; 32];

impl FileHashes {
    /// Starts the assembly of a file with `expected` lines.
    fn new(expected: u64, ends_with_newline: bool) -> FileHashes {
        FileHashes {
            records: 0,
            ends_with_newline,
            expected,
            bytes: Sha256::new(),
            record_hashes: Sha256::new(),
        }
    }

    fn add(&mut self, line: &[u8]) {
        self.records += 1;
        self.bytes.update(line);
        if self.records < self.expected || self.ends_with_newline {
            self.bytes.update(b"\n");
        }
        self.record_hashes.update(hash(line));
    }

    fn finish(self) -> (String, String) {
        (hex(&self.bytes.finalize()), hex(&self.record_hashes.finalize()))
    }
}

fn hash(line: &[u8]) -> Hash {
    Sha256::digest(line).into()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// The file as it was before anything was started.
pub(super) struct Source {
    path: PathBuf,
    lines: u64,
    newline: bool,
    file_hash: String,
    records_hash: String,
}

impl Source {
    pub(super) fn read(path: &Path) -> Result<Source, Failure> {
        let unreadable = |e: &dyn std::fmt::Display| Failure::usage(format!("{}: {e}", path.display()));
        let (lines, newline) = count(path).map_err(|e| unreadable(&e))?;
        if lines == 0 {
            return Err(Failure::usage(format!("{} has no lines to replicate", path.display())));
        }
        let mut source = FileHashes::new(lines, newline);
        let mut input = open(path).map_err(|e| unreadable(&e))?;
        while let Some(line) = input.next().map_err(|e| unreadable(&e))? {
            source.add(&line);
        }
        let (file_hash, records_hash) = source.finish();
        Ok(Source { path: path.to_owned(), lines, newline, file_hash, records_hash })
    }
}

fn open(path: &Path) -> std::io::Result<Records<BufReader<File>>> {
    File::open(path).map(|f| Records::new(BufReader::with_capacity(1 << 20, f), Framing::Lines))
}

pub(super) fn run(
    args: &Args,
    source: &Source,
    subject: &DemoLog,
    cluster: &mut LocalCluster,
    talk: &ProgressPrinter,
) -> Result<Outcome, Failure> {
    let Source { path, lines, newline, file_hash, records_hash } = source;
    let (path, lines, newline) = (path.as_path(), *lines, *newline);
    let unreadable = |e: &dyn std::fmt::Display| Failure::usage(format!("{}: {e}", path.display()));
    talk.say(format!("{}: {lines} lines, sha256 {file_hash}", path.display()));

    let mut writers = Writers::open(&subject.log)?;

    let begun = clock::now();
    let mut measured = Measurements::new(Duration::from_secs(lines / LINES_PER_S));
    measured.latencies.begin(begun, clock::wall());
    let mut input = open(path).map_err(|e| unreadable(&e))?;
    let mut sent_at = BTreeMap::new();
    let (mut next, mut acked, mut unknown, mut refused) = (1u64, 0u64, 0u64, 0u64);
    let (mut kill, mut told) = (None::<Kill>, 0);
    let mut next_line = || input.next().map(|line| line.map(Batch::from)).map_err(|e| unreadable(&e));
    let mut unsent = next_line()?;
    while unsent.is_some() || writers.in_flight() > 0 {
        while let Some(line) = unsent.clone().filter(|_| writers.in_flight() < IN_FLIGHT) {
            match writers.send(0, next, line) {
                Ok(()) => drop(sent_at.insert(next, clock::now())),
                Err(Error::Full) => break,
                Err(_) => refused += 1,
            }
            (next, unsent) = (next + 1, next_line()?);
        }
        for (number, outcome) in writers.wait(Duration::from_millis(100)) {
            let now = clock::now();
            let took = sent_at.remove(&number).map_or(Duration::ZERO, |at| now.since(at));
            match outcome {
                Ok(_) => {
                    acked += 1;
                    measured.latencies.record(now, u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), 1);
                    // The fail-over ends when a line that was sent after the kill is acknowledged.
                    if let Some(kill) = &mut kill {
                        let at = now.since(begun).saturating_sub(Duration::from_millis(kill.at_ms));
                        if at >= took {
                            kill.fail_over_ms
                                .get_or_insert(u64::try_from(at.as_millis()).unwrap_or(u64::MAX));
                        }
                    }
                }
                Err(error) if error.outcome() == tidelog::Outcome::Unknown => unknown += 1,
                Err(_) => refused += 1,
            }
        }
        if kill.is_none() && !args.no_kill && args.nodes >= 3 && acked >= lines / 2 {
            let node = subject.leaders(cluster)?.get(&0).copied();
            let node = node.ok_or_else(|| Failure::failed("partition 0 has no leader"))?;
            let at_ms = u64::try_from(clock::now().since(begun).as_millis()).unwrap_or(u64::MAX);
            cluster.take(node).kill();
            talk.say(format!("        node {node}, the leader, killed at line {acked}"));
            kill = Some(Kill { node, partitions: vec![0], at_ms, fail_over_ms: None, restart_ms: None });
        }
        let second = clock::now().since(begun).as_secs();
        if second > told {
            told = second;
            talk.say(format!(
                "{second:>4} s  {acked} of {lines} lines acknowledged, {unknown} unknown, {refused} refused"
            ));
        }
    }
    let ended = clock::now();
    measured.latencies.end(ended);
    measured.usage.elapsed = ended.since(begun);
    (measured.acked, measured.errors.unknown, measured.errors.refused) = (acked, unknown, refused);
    if let Some(kill) = &mut kill {
        let restarted = clock::now();
        cluster.start_stopped().map_err(Failure::failed)?;
        kill.restart_ms = Some(u64::try_from(clock::now().since(restarted).as_millis()).unwrap_or(u64::MAX));
        // If every line was acknowledged before the kill, the fail-over delayed nothing.
        if acked == lines {
            kill.fail_over_ms.get_or_insert(0);
        }
    }

    talk.say("\nreading every node back");
    let mut copies = Vec::new();
    for node in cluster.nodes() {
        subject.wait_for(cluster, (node, &[0]), "acknowledged records", |_, p| p.end.get() >= acked)?;
        let mut copy = FileHashes::new(lines, newline);
        subject.read_node(node, 0, |record| copy.add(&record.payload))?;
        let records = copy.records;
        let (sha256, _) = copy.finish();
        copies.push(ReplicaCopy {
            node,
            source: "node",
            findings: found(records, lines),
            sha256: Some(sha256),
        });
    }
    cluster.stop().map_err(Failure::failed)?;
    for node in cluster.nodes() {
        let log = subject.read_files(cluster, node, talk, hash)?.remove(&0).unwrap_or_default();
        let mut hashes = Sha256::new();
        log.iter().for_each(|(_, h)| hashes.update(h));
        // The WAL files are compared record by record. If all records match, the copy has the input's hash.
        let same =
            hex(&hashes.finalize()) == *records_hash && log.iter().map(|(offset, _)| *offset).eq(0..lines);
        let sha256 = if same { file_hash.clone() } else { "of other records".into() };
        copies.push(ReplicaCopy {
            node,
            source: "files",
            findings: found(log.len() as u64, lines),
            sha256: Some(sha256),
        });
    }
    Ok(Outcome {
        acked_outside_fail_over_percent: 100.0 * acked as f64 / lines.max(1) as f64,
        kill,
        copies,
        input_sha256: Some(file_hash.clone()),
        measured,
        marks: Vec::new(),
    })
}

/// Derives findings from the number of records alone. The hash checks their content.
fn found(records: u64, lines: u64) -> Findings {
    Findings {
        records,
        missing: lines.saturating_sub(records),
        doubled: records.saturating_sub(lines),
        ..Findings::default()
    }
}

/// Returns the number of lines of a file, and whether it ends with a newline.
fn count(path: &Path) -> std::io::Result<(u64, bool)> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; 1 << 20];
    let (mut ends, mut last) = (0u64, b'\n');
    loop {
        let n = file.read(&mut buffer)?;
        let Some(piece) = buffer.get(..n).filter(|p| !p.is_empty()) else { break };
        ends += piece.iter().filter(|b| **b == b'\n').count() as u64;
        last = piece.last().copied().unwrap_or(last);
    }
    file.seek(SeekFrom::Start(0))?;
    Ok((ends + u64::from(last != b'\n'), last == b'\n'))
}
