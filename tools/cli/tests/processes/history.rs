//! Records the outcomes that clients received for their appends (the history), and checks the logs of the nodes against
//! them.

use crate::clock::wait_for;
use crate::cluster::Cluster;
use crate::command::{TIDELOG_BIN, json_lines};
use base64::Engine as _;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// An appended record and the outcome that was reported to its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReportedRecord {
    pub(crate) payload: String,
    /// `acked`, `rejected` (definitely not appended), or `unknown`.
    pub(crate) outcome: String,
    pub(crate) offset: Option<u64>,
    pub(crate) index: Option<u64>,
    pub(crate) generation: Option<u64>,
}

impl ReportedRecord {
    /// Pairs a record with its line in the output of `append`.
    pub(crate) fn new(payload: impl Into<String>, line: &Value) -> ReportedRecord {
        let [offset, index, generation] = ["offset", "index", "generation"].map(|field| line[field].as_u64());
        let outcome = line["outcome"].as_str().expect("an outcome").to_owned();
        ReportedRecord { payload: payload.into(), outcome, offset, index, generation }
    }
}

#[derive(Clone, Copy, Default)]
struct OutcomeCounts {
    total: usize,
    acked: usize,
}

/// A running `tidelog append` that sends an endless stream of records, as fast as they are acknowledged.
pub(crate) struct Load {
    child: Child,
    stop_requested: Arc<AtomicBool>,
    /// The thread that writes the records to the command's stdin.
    feeder: JoinHandle<ChildStdin>,
    /// The numbers of outcomes that the command has printed so far.
    counts: Arc<Mutex<OutcomeCounts>>,
    /// The thread that collects the command's stdout.
    reader: JoinHandle<String>,
    name: String,
}

impl Load {
    /// Returns a payload that is unique to the load's name and the sequence number.
    fn payload(name: &str, sequence: u64) -> String {
        // The multiplication only yields varied digits, to pad the record to a realistic size.
        format!("{name}:{sequence}:{:0>80}", sequence.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    /// Starts appending records labelled `name` to partition 0, from sequence 1.
    pub(crate) fn start(cluster: &Cluster, name: &str, args: &[&str]) -> Load {
        let mut child = Command::new(TIDELOG_BIN)
            .args(["append", "--cluster", &cluster.cluster_addresses(), "--output", "json"])
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("the program starts");
        let mut stdin = child.stdin.take().expect("a pipe");
        let stdout = child.stdout.take().expect("a pipe");
        let stop = Arc::new(AtomicBool::new(false));
        let counts = Arc::new(Mutex::new(OutcomeCounts::default()));
        let feeder_stop = Arc::clone(&stop);
        let reader_counts = Arc::clone(&counts);
        let load_name = name.to_owned();
        let feeder = std::thread::spawn(move || {
            // Only the pipe's capacity and the client's limit slow this loop down.
            for sequence in 1.. {
                let line = format!("{}\n", Load::payload(&load_name, sequence));
                if feeder_stop.load(Ordering::Relaxed) || stdin.write_all(line.as_bytes()).is_err() {
                    break;
                }
            }
            stdin
        });
        let reader = std::thread::spawn(move || {
            let mut output = String::new();
            for line in BufReader::new(stdout).lines() {
                let line = line.expect("UTF-8");
                let mut counts = reader_counts.lock().expect("the load's threads do not panic");
                counts.total += 1;
                counts.acked += usize::from(line.contains("\"acked\""));
                output.extend([&line, "\n"]);
            }
            output
        });
        Load { child, stop_requested: stop, feeder, counts, reader, name: name.to_owned() }
    }

    fn counts(&self) -> OutcomeCounts {
        *self.counts.lock().expect("the load's threads do not panic")
    }

    /// Waits until `count` more records have been acknowledged.
    pub(crate) fn wait_acked(&self, count: usize) {
        let acked_before = self.counts().acked;
        wait_for(&format!("{count} more acknowledgements"), || {
            (self.counts().acked >= acked_before + count).then_some(())
        });
    }

    /// Waits until a record has an outcome other than `acked`.
    pub(crate) fn wait_unacknowledged(&self) {
        wait_for("a record that is not acknowledged", || {
            let OutcomeCounts { total, acked } = self.counts();
            (total > acked).then_some(())
        });
    }

    /// Closes the input, waits for all outstanding outcomes, and returns the history of all records.
    pub(crate) fn finish(mut self) -> Vec<ReportedRecord> {
        self.stop_requested.store(true, Ordering::Relaxed);
        // The feeder may be blocked on a full pipe, and the client may be waiting for a response. Both waits are
        // bounded.
        wait_for("the load to stop writing records", || self.feeder.is_finished().then_some(()));
        drop(self.feeder.join().expect("the load's threads do not panic"));
        wait_for("the load to exit", || self.child.try_wait().expect("the child's status is available"));
        wait_for("the load's last line", || self.reader.is_finished().then_some(()));
        let lines = json_lines(&self.reader.join().expect("the load's threads do not panic"));
        let to_record = |(sequence, line): (u64, &Value)| {
            assert_eq!(line["sequence"], sequence, "the output must have one line per record, in order");
            ReportedRecord::new(Load::payload(&self.name, sequence), line)
        };
        (1..).zip(&lines).map(to_record).collect()
    }
}

/// A record as read from a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Record {
    pub(crate) offset: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) payload: String,
}

/// Reads all records of partition 0 from a node's local replica.
pub(crate) fn read_local(cluster: &Cluster, node: u64) -> Vec<Record> {
    read_local_from(cluster, node, None)
}

/// Like `read_local`, but starts at a given offset, for logs whose beginning has been removed.
pub(crate) fn read_local_from(cluster: &Cluster, node: u64, from: Option<u64>) -> Vec<Record> {
    read_partition(cluster, node, 0, from)
}

/// Like `read_local_from`, for any partition.
pub(crate) fn read_partition(cluster: &Cluster, node: u64, partition: u64, from: Option<u64>) -> Vec<Record> {
    let node_arg = node.to_string();
    let from = from.map(|from| from.to_string());
    let partition = partition.to_string();
    let mut args = vec!["--node", &node_arg, "--partition", &partition];
    args.extend(from.iter().flat_map(|from| ["--from", from.as_str()]));
    let output = wait_for("a read whose records are not removed by retention meanwhile", || {
        let output = cluster.subcommand("read", &args);
        // Retention may remove the beginning of the log between two requests of the read. The read is then repeated.
        let records_were_removed =
            from.is_none() && output.code == 1 && output.stderr.contains("were removed by a trim");
        (!records_were_removed).then_some(output)
    });
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "node {node}");
    let mut lines = output.json();
    let end_line = lines.pop().expect("the output ends with an `end` event");
    assert_eq!(end_line["event"], "end", "{end_line}");
    let records: Vec<Record> = lines.iter().map(parse_record).collect();
    for pair in records.windows(2) {
        assert!(
            pair[0].offset + 1 == pair[1].offset && pair[0].index <= pair[1].index,
            "offsets must be consecutive, and indexes must not decrease: {pair:?}"
        );
    }
    assert!(
        records.last().is_none_or(|record| Some(record.index) <= end_line["high_water"].as_u64()),
        "no record may be above the high-water mark"
    );
    assert!(
        records.last().is_none_or(|record| end_line["end"] == record.offset + 1),
        "the read must reach the end of the log: {end_line}"
    );
    records
}

fn parse_record(line: &Value) -> Record {
    let payload = base64::engine::general_purpose::STANDARD.decode(line["payload"].as_str().expect("base64"));
    Record {
        offset: line["offset"].as_u64().expect("an offset"),
        index: line["index"].as_u64().expect("an index"),
        generation: line["generation"].as_u64().expect("a generation"),
        payload: String::from_utf8(payload.expect("base64")).expect("UTF-8"),
    }
}

/// Checks a log against the outcomes that clients received. An acknowledged record must appear exactly once, unchanged,
/// at its offset, index and generation. A rejected record must be absent, a record with an unknown outcome may appear
/// at most once, and the log must contain no other records. Returns the number of acknowledged records.
pub(crate) fn check_log(log: &[Record], history: &[ReportedRecord]) -> usize {
    let mut by_payload: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    for record in log {
        by_payload.entry(&record.payload).or_default().push(record);
    }
    let mut acked = 0;
    for reported in history {
        let copies = by_payload.remove(reported.payload.as_str()).unwrap_or_default();
        match (reported.outcome.as_str(), copies.as_slice()) {
            ("acked", [stored]) => {
                acked += 1;
                assert_eq!(
                    (Some(stored.offset), Some(stored.index), Some(stored.generation)),
                    (reported.offset, reported.index, reported.generation),
                    "{reported:?}"
                );
            }
            ("unknown", [] | [_]) | ("rejected", []) => {}
            (_, copies) => panic!("{reported:?} is in the log {} times: {copies:?}", copies.len()),
        }
    }
    assert!(
        by_payload.is_empty(),
        "records that nobody appended: {:?}",
        by_payload.keys().take(3).collect::<Vec<_>>()
    );
    acked
}

/// Returns the highest index that was acknowledged, or 0 if there is none.
pub(crate) fn last_acked(history: &[ReportedRecord]) -> u64 {
    history
        .iter()
        .filter(|reported| reported.outcome == "acked")
        .filter_map(|reported| reported.index)
        .max()
        .unwrap_or(0)
}

/// Waits until every running node has all acknowledged records, and checks each node's local log with `check_log`. The
/// logs must be equal up to the last acknowledged record. Returns the number of acknowledged records.
pub(crate) fn check_all_logs(cluster: &Cluster, history: &[ReportedRecord]) -> usize {
    let last_acked_index = last_acked(history);
    // After a restart, the high-water mark rises only once a new leader has committed in its own generation.
    cluster.wait_leader(0);
    let mut first_log: Option<Vec<Record>> = None;
    let mut acked = 0;
    for node in cluster.running() {
        cluster.wait_high_water(node, 0, last_acked_index);
        let log = read_local(cluster, node);
        acked = check_log(&log, history);
        let acked_prefix: Vec<Record> =
            log.into_iter().filter(|record| record.index <= last_acked_index).collect();
        match &first_log {
            Some(first_log) => {
                assert!(*first_log == acked_prefix, "node {node} has a different log than the first node")
            }
            None => first_log = Some(acked_prefix),
        }
    }
    acked
}
