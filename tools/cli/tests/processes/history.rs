//! The answers that clients got, compared with the records in the log.

use crate::clock::wait_for;
use crate::cluster::Cluster;
use crate::command::{PROGRAM, json_lines};
use base64::Engine as _;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// A record and the outcome that its client was told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReportedRecord {
    pub(crate) payload: String,
    pub(crate) outcome: String,
    pub(crate) offset: Option<u64>,
    pub(crate) index: Option<u64>,
    pub(crate) generation: Option<u64>,
}

impl ReportedRecord {
    /// Pairs a record with its line in the output of `append`.
    pub(crate) fn of(payload: impl Into<String>, line: &Value) -> ReportedRecord {
        let [offset, index, generation] = ["offset", "index", "generation"].map(|field| line[field].as_u64());
        let outcome = line["outcome"].as_str().expect("an outcome").to_owned();
        ReportedRecord { payload: payload.into(), outcome, offset, index, generation }
    }
}

/// A running `tidelog append` that sends an endless stream of records, as fast as they are acknowledged.
pub(crate) struct Load {
    child: Child,
    stop: Arc<AtomicBool>,
    feeder: JoinHandle<ChildStdin>,
    /// How many outcomes have been printed, and how many of them are `acked`.
    counts: Arc<Mutex<(usize, usize)>>,
    reader: JoinHandle<String>,
    name: String,
}

impl Load {
    /// Returns the unique payload for a load's name and a sequence.
    fn payload(name: &str, sequence: u64) -> String {
        format!("{name}:{sequence}:{:0>80}", sequence.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    /// Starts appending records labelled `name` to partition 0, from sequence 1.
    pub(crate) fn start(cluster: &Cluster, name: &str, args: &[&str]) -> Load {
        let mut child = Command::new(PROGRAM)
            .args(["append", "--cluster", &cluster.contact(), "--output", "json"])
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("the program starts");
        let mut stdin = child.stdin.take().expect("a pipe");
        let stdout = child.stdout.take().expect("a pipe");
        let (stop, counts) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new((0, 0))));
        let (stopped, into, of) = (Arc::clone(&stop), Arc::clone(&counts), name.to_owned());
        let feeder = std::thread::spawn(move || {
            // Only the pipe's capacity and the client's limit slow this loop down.
            for sequence in 1.. {
                let line = format!("{}\n", Load::payload(&of, sequence));
                if stopped.load(Ordering::Relaxed) || stdin.write_all(line.as_bytes()).is_err() {
                    break;
                }
            }
            stdin
        });
        let reader = std::thread::spawn(move || {
            let mut printed = String::new();
            for line in BufReader::new(stdout).lines() {
                let line = line.expect("UTF-8");
                let mut counts = into.lock().expect("no panic");
                *counts = (counts.0 + 1, counts.1 + usize::from(line.contains("\"acked\"")));
                printed.extend([&line, "\n"]);
            }
            printed
        });
        Load { child, stop, feeder, counts, reader, name: name.to_owned() }
    }

    fn counts(&self) -> (usize, usize) {
        *self.counts.lock().expect("no panic")
    }

    /// Waits until this many more records have been acknowledged than now.
    pub(crate) fn wait_acked(&self, more: usize) {
        let (_, before) = self.counts();
        wait_for(&format!("{more} more acknowledgements"), || {
            (self.counts().1 >= before + more).then_some(())
        });
    }

    /// Waits until a record has had another outcome than `acked`.
    pub(crate) fn wait_unacknowledged(&self) {
        wait_for("a record that is not acknowledged", || {
            let (outcomes, acked) = self.counts();
            (outcomes > acked).then_some(())
        });
    }

    /// Ends the input, waits for the outcome of everything, and returns it.
    pub(crate) fn finish(mut self) -> Vec<ReportedRecord> {
        self.stop.store(true, Ordering::Relaxed);
        // The feeder may wait for room in the pipe, and the client for an answer. Both waits are bounded.
        wait_for("the load's feeder", || self.feeder.is_finished().then_some(()));
        drop(self.feeder.join().expect("no panic"));
        wait_for("the load's end", || self.child.try_wait().expect("a child"));
        wait_for("the load's last line", || self.reader.is_finished().then_some(()));
        let lines = json_lines(&self.reader.join().expect("no panic"));
        let told = |(sequence, line): (u64, &Value)| {
            assert_eq!(line["sequence"], sequence, "a line a record, in order");
            ReportedRecord::of(Load::payload(&self.name, sequence), line)
        };
        (1..).zip(&lines).map(told).collect()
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

/// Reads all records of partition 0 from a node's own log.
pub(crate) fn read_local(cluster: &Cluster, node: u64) -> Vec<Record> {
    read_local_from(cluster, node, None)
}

/// Like `read_local`, from a given offset on. For logs whose beginning was removed.
pub(crate) fn read_local_from(cluster: &Cluster, node: u64, from: Option<u64>) -> Vec<Record> {
    read_partition(cluster, node, 0, from)
}

/// Like `read_local_from`, for any partition.
pub(crate) fn read_partition(cluster: &Cluster, node: u64, partition: u64, from: Option<u64>) -> Vec<Record> {
    let (node_name, from) = (node.to_string(), from.map(|from| from.to_string()));
    let partition = partition.to_string();
    let mut args = vec!["--node", &node_name, "--partition", &partition];
    args.extend(from.iter().flat_map(|from| ["--from", from.as_str()]));
    let said = wait_for("a read that retention does not overtake", || {
        let said = cluster.tidelog("read", &args);
        // Retention may remove the beginning of the log between two pieces of the read.
        let overtaken = from.is_none() && said.code == 1 && said.stderr.contains("have been removed");
        (!overtaken).then_some(said)
    });
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "node {node}");
    let mut lines = said.json();
    let end = lines.pop().expect("a closing line");
    assert_eq!(end["event"], "end", "{end}");
    let records: Vec<Record> = lines.iter().map(record).collect();
    for pair in records.windows(2) {
        assert!(pair[0].offset + 1 == pair[1].offset && pair[0].index <= pair[1].index, "no gaps: {pair:?}");
    }
    assert!(
        records.last().is_none_or(|r| Some(r.index) <= end["high_water"].as_u64()),
        "nothing above the mark"
    );
    assert!(records.last().is_none_or(|r| end["end"] == r.offset + 1), "it reaches the end: {end}");
    records
}

fn record(line: &Value) -> Record {
    let payload = base64::engine::general_purpose::STANDARD.decode(line["payload"].as_str().expect("base64"));
    Record {
        offset: line["offset"].as_u64().expect("an offset"),
        index: line["index"].as_u64().expect("an index"),
        generation: line["generation"].as_u64().expect("a generation"),
        payload: String::from_utf8(payload.expect("base64")).expect("UTF-8"),
    }
}

/// Checks a log against the outcomes that clients were told. An acknowledged record is there once, unchanged, at its
/// offset, index and generation. A refused one is absent, an unknown one is there at most once, and there are no others.
/// Returns how many were acknowledged.
pub(crate) fn judge(log: &[Record], told: &[ReportedRecord]) -> usize {
    let mut places: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    for record in log {
        places.entry(&record.payload).or_default().push(record);
    }
    let mut acked = 0;
    for one in told {
        let found = places.remove(one.payload.as_str()).unwrap_or_default();
        match (one.outcome.as_str(), found.as_slice()) {
            ("acked", [there]) => {
                acked += 1;
                assert_eq!(
                    (Some(there.offset), Some(there.index), Some(there.generation)),
                    (one.offset, one.index, one.generation),
                    "{one:?}"
                );
            }
            ("unknown", [] | [_]) | ("refused", []) => {}
            (_, found) => panic!("{one:?} is in the log {} times: {found:?}", found.len()),
        }
    }
    assert!(
        places.is_empty(),
        "records that nobody appended: {:?}",
        places.keys().take(3).collect::<Vec<_>>()
    );
    acked
}

/// The highest index that was acknowledged.
pub(crate) fn last_acked(told: &[ReportedRecord]) -> u64 {
    told.iter().filter(|one| one.outcome == "acked").filter_map(|one| one.index).max().unwrap_or(0)
}

/// Waits until every running node has all acknowledged records, and checks each node's own log. The logs must be equal
/// up to the last acknowledged record.
pub(crate) fn judge_all(cluster: &Cluster, told: &[ReportedRecord]) -> usize {
    let last = last_acked(told);
    // After a restart, the high-water mark rises only once a new leader has committed in its own generation.
    cluster.wait_leader(0);
    let mut first: Option<Vec<Record>> = None;
    let mut acked = 0;
    for node in cluster.running() {
        cluster.wait_high_water(node, 0, last);
        let log = read_local(cluster, node);
        acked = judge(&log, told);
        let common: Vec<Record> = log.into_iter().filter(|record| record.index <= last).collect();
        match &first {
            Some(first) => assert!(*first == common, "node {node} has another log than the first"),
            None => first = Some(common),
        }
    }
    acked
}
