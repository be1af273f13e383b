//! `tidelog demo --input`: appends the lines of a file to partition 0, kills the leader halfway, and compares the hash
//! of every replica with that of the file. The lines go through a `Writer`, which retries idempotently and in order, so
//! the failover must neither lose nor duplicate any of them.

use super::check::DemoLog;
use super::ledger::Findings;
use super::report::{Kill, Outcome, ReplicaCopy};
use super::writers::Writers;
use super::{Args, ProgressPrinter};
use crate::failure::Failure;
use crate::framing::{Framing, RecordReader};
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

/// The maximum number of lines in flight.
pub(super) const IN_FLIGHT_MAX: usize = 1024;
/// A low estimate of the lines appended per second. It gives the expected duration, which determines the interval
/// length of the report's timeline.
const LINES_PER_S: u64 = 20_000;

/// The hashes of a file that is reassembled from records: one over its bytes, one over its records' hashes.
struct FileHashes {
    records: u64,
    ends_with_newline: bool,
    expected_lines: u64,
    bytes: Sha256,
    record_hashes: Sha256,
}

type Hash = [u8; 32];

impl FileHashes {
    /// Starts hashing a file with `expected_lines` lines.
    fn new(expected_lines: u64, ends_with_newline: bool) -> FileHashes {
        FileHashes {
            records: 0,
            ends_with_newline,
            expected_lines,
            bytes: Sha256::new(),
            record_hashes: Sha256::new(),
        }
    }

    fn add(&mut self, line: &[u8]) {
        self.records += 1;
        self.bytes.update(line);
        if self.records < self.expected_lines || self.ends_with_newline {
            self.bytes.update(b"\n");
        }
        self.record_hashes.update(hash(line));
    }

    /// Returns the hash of the file's bytes and the hash of its records' hashes, in hexadecimal.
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

/// The line count and hashes of the input file, computed before any node is started.
pub(super) struct InputFile {
    path: PathBuf,
    lines: u64,
    /// Whether the last line is terminated.
    ends_with_newline: bool,
    /// The SHA-256 of the file, in hexadecimal.
    file_hash: String,
    /// The SHA-256 over the SHA-256 of each line, in hexadecimal.
    records_hash: String,
}

impl InputFile {
    pub(super) fn read(path: &Path) -> Result<InputFile, Failure> {
        let read_error = |e: &dyn std::fmt::Display| Failure::usage(format!("{}: {e}", path.display()));
        let (lines, ends_with_newline) = count_lines(path).map_err(|e| read_error(&e))?;
        if lines == 0 {
            return Err(Failure::usage(format!(
                "{} is empty: --input needs at least one line",
                path.display()
            )));
        }
        let mut hashes = FileHashes::new(lines, ends_with_newline);
        let mut input = open(path).map_err(|e| read_error(&e))?;
        while let Some(line) = input.next().map_err(|e| read_error(&e))? {
            hashes.add(&line);
        }
        let (file_hash, records_hash) = hashes.finish();
        Ok(InputFile { path: path.to_owned(), lines, ends_with_newline, file_hash, records_hash })
    }
}

fn open(path: &Path) -> std::io::Result<RecordReader<BufReader<File>>> {
    File::open(path).map(|f| RecordReader::new(BufReader::with_capacity(1 << 20, f), Framing::Lines))
}

/// Appends the file, and then checks each node's copy, first through the running node and then in its WAL files.
pub(super) fn run(
    args: &Args,
    input_file: &InputFile,
    demo_log: &DemoLog,
    cluster: &mut LocalCluster,
    progress: &ProgressPrinter,
) -> Result<Outcome, Failure> {
    let InputFile { path, lines, ends_with_newline, file_hash, records_hash } = input_file;
    let (path, lines, ends_with_newline) = (path.as_path(), *lines, *ends_with_newline);
    let read_error = |e: &dyn std::fmt::Display| Failure::usage(format!("{}: {e}", path.display()));
    progress.println(format!("{}: {lines} lines, sha256 {file_hash}", path.display()));

    let mut writers = Writers::open(&demo_log.log)?;

    let started_at = clock::now();
    let mut measurements = Measurements::new(Duration::from_secs(lines / LINES_PER_S));
    measurements.latencies.begin(started_at, clock::wall());
    let mut input = open(path).map_err(|e| read_error(&e))?;
    let mut sent_at = BTreeMap::new();
    let (mut next_number, mut acked, mut unknown, mut rejected) = (1u64, 0u64, 0u64, 0u64);
    let (mut kill, mut last_reported_second) = (None::<Kill>, 0);
    let mut next_line = || input.next().map(|line| line.map(Batch::from)).map_err(|e| read_error(&e));
    let mut unsent_line = next_line()?;
    while unsent_line.is_some() || writers.in_flight() > 0 {
        while let Some(line) = unsent_line.clone().filter(|_| writers.in_flight() < IN_FLIGHT_MAX) {
            match writers.send(/* partition */ 0, next_number, line) {
                Ok(()) => drop(sent_at.insert(next_number, clock::now())),
                Err(Error::Full) => break,
                Err(_) => rejected += 1,
            }
            (next_number, unsent_line) = (next_number + 1, next_line()?);
        }
        for (number, outcome) in writers.wait(Duration::from_millis(100)) {
            let now = clock::now();
            let latency = sent_at.remove(&number).map_or(Duration::ZERO, |send_time| now.since(send_time));
            match outcome {
                Ok(_) => {
                    acked += 1;
                    measurements.latencies.record(
                        now,
                        u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX),
                        /* count */ 1,
                    );
                    // The failover ends when a line that was sent after the kill is acknowledged.
                    if let Some(kill) = &mut kill {
                        let since_kill =
                            now.since(started_at).saturating_sub(Duration::from_millis(kill.at_ms));
                        if since_kill >= latency {
                            kill.failover_ms
                                .get_or_insert(u64::try_from(since_kill.as_millis()).unwrap_or(u64::MAX));
                        }
                    }
                }
                Err(error) if error.outcome() == tidelog::Outcome::Unknown => unknown += 1,
                Err(_) => rejected += 1,
            }
        }
        // With fewer than three nodes, no quorum would survive the kill.
        if kill.is_none() && !args.no_kill && args.nodes >= 3 && acked >= lines / 2 {
            let node = demo_log.leaders(cluster)?.get(&0).copied();
            let node = node.ok_or_else(|| Failure::failed("partition 0 has no leader"))?;
            let at_ms = u64::try_from(clock::now().since(started_at).as_millis()).unwrap_or(u64::MAX);
            cluster.take(node).kill();
            progress.println(format!("        node {node}, the leader, killed at line {acked}"));
            kill = Some(Kill { node, partitions: vec![0], at_ms, failover_ms: None, restart_ms: None });
        }
        let second = clock::now().since(started_at).as_secs();
        if second > last_reported_second {
            last_reported_second = second;
            progress.println(format!(
                "{second:>4} s  {acked} of {lines} lines acknowledged, {unknown} unknown, {rejected} rejected"
            ));
        }
    }
    let ended_at = clock::now();
    measurements.latencies.end(ended_at);
    measurements.usage.elapsed = ended_at.since(started_at);
    (measurements.acked, measurements.errors.unknown, measurements.errors.rejected) =
        (acked, unknown, rejected);
    if let Some(kill) = &mut kill {
        let restarted_at = clock::now();
        cluster.start_stopped().map_err(Failure::failed)?;
        kill.restart_ms =
            Some(u64::try_from(clock::now().since(restarted_at).as_millis()).unwrap_or(u64::MAX));
        // If every line was acknowledged before the kill, the failover delayed nothing.
        if acked == lines {
            kill.failover_ms.get_or_insert(0);
        }
    }

    progress.println("\nreading the records back from every node");
    let mut copies = Vec::new();
    for node in cluster.nodes() {
        demo_log.wait_for(cluster, (node, &[0]), "acknowledged records", |_, replica| {
            replica.end.get() >= acked
        })?;
        let mut copy = FileHashes::new(lines, ends_with_newline);
        demo_log.read_node(node, /* partition */ 0, |record| copy.add(&record.payload))?;
        let records = copy.records;
        let (sha256, _) = copy.finish();
        copies.push(ReplicaCopy {
            node,
            source: "node",
            findings: findings_from_counts(records, lines),
            sha256: Some(sha256),
        });
    }
    cluster.stop().map_err(Failure::failed)?;
    for node in cluster.nodes() {
        let log = demo_log.read_files(cluster, node, progress, hash)?.remove(&0).unwrap_or_default();
        let mut hashes = Sha256::new();
        log.iter().for_each(|(_, record_hash)| hashes.update(record_hash));
        // The WAL files are compared record by record. If all records match, the copy has the input's hash.
        let matches_input =
            hex(&hashes.finalize()) == *records_hash && log.iter().map(|(offset, _)| *offset).eq(0..lines);
        let sha256 = if matches_input { file_hash.clone() } else { "(the records differ)".into() };
        copies.push(ReplicaCopy {
            node,
            source: "files",
            findings: findings_from_counts(log.len() as u64, lines),
            sha256: Some(sha256),
        });
    }
    Ok(Outcome {
        acked_outside_failover_percent: 100.0 * acked as f64 / lines.max(1) as f64,
        kill,
        disk_hang: None,
        copies,
        input_sha256: Some(file_hash.clone()),
        measurements,
        marks: Vec::new(),
    })
}

/// Derives findings from the number of records alone. The hash checks their content.
fn findings_from_counts(records: u64, lines: u64) -> Findings {
    Findings {
        records,
        missing: lines.saturating_sub(records),
        duplicated: records.saturating_sub(lines),
        ..Findings::default()
    }
}

/// Returns the number of lines of a file, and whether it ends with a newline.
fn count_lines(path: &Path) -> std::io::Result<(u64, bool)> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; 1 << 20];
    let (mut newlines, mut last_byte) = (0u64, b'\n');
    loop {
        let len = file.read(&mut buffer)?;
        let Some(chunk) = buffer.get(..len).filter(|chunk| !chunk.is_empty()) else { break };
        newlines += chunk.iter().filter(|b| **b == b'\n').count() as u64;
        last_byte = chunk.last().copied().unwrap_or(last_byte);
    }
    file.seek(SeekFrom::Start(0))?;
    Ok((newlines + u64::from(last_byte != b'\n'), last_byte == b'\n'))
}
