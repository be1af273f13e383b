//! Writer processes compete for one SlateDB database whose WAL is on three Tidelog nodes, while nodes and writers are
//! killed. Each writer that opens the database fences the previous writer.

use crate::contender::{self, FENCED, LOG, batch_shape, value};
use crate::processes::{HANG_TIMEOUT, Nodes, Process};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tokio::sync::mpsc;

const MIB: u64 = 1 << 20;
/// The limit on a node's disk usage: a dozen 16 MiB segments plus `wal.budget` (64 MiB). This is stricter than
/// Tidelog's own bound on the WAL's size, invariant 25, which would allow three times the budget.
const DISK_BYTES_MAX: u64 = 256 * MIB;
/// The bytes that a writer makes durable between two injected faults.
const BYTES_BETWEEN_FAULTS: u64 = 10 * MIB;

struct Harness {
    /// The running writers. They are numbered from 0 in the order of their starts.
    writers: BTreeMap<usize, Process>,
    nodes: Nodes,
    /// The directory that serves as the object store.
    store: PathBuf,
    /// The lines that the writers print, tagged with the writer. `None` marks the end of a writer's output.
    lines: mpsc::UnboundedReceiver<(usize, Option<String>)>,
    line_sender: mpsc::UnboundedSender<(usize, Option<String>)>,
    /// The number of durable batches of each writer that was ever started, indexed by writer.
    acknowledged_batches: Vec<u64>,
    fenced_writers: BTreeSet<usize>,
    killed_writers: BTreeSet<usize>,
    written_bytes: u64,
    peak_disk_bytes: u64,
}

impl Harness {
    fn start_writer(&mut self) -> usize {
        let writer = self.acknowledged_batches.len();
        let line_sender = self.line_sender.clone();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--contend", &writer.to_string()]).arg(&self.store).args(&self.nodes.addresses);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            output
                .lines()
                .map(Result::ok)
                .chain([None])
                .for_each(|line| drop(line_sender.send((writer, line))));
        });
        self.acknowledged_batches.push(0);
        self.writers.insert(writer, Process(child));
        writer
    }

    /// Processes the writers' output until `condition` holds. A writer may exit only because it was killed or fenced.
    async fn run_until(&mut self, condition: impl Fn(&Harness) -> bool) {
        let process_output = async {
            while !condition(self) {
                match self.lines.recv().await.unwrap() {
                    (writer, Some(line)) if line == FENCED => drop(self.fenced_writers.insert(writer)),
                    (writer, Some(line)) => {
                        assert_eq!(
                            line,
                            self.acknowledged_batches[writer].to_string(),
                            "writer {writer} did not print the number of its next batch"
                        );
                        let (rows, value_bytes) = batch_shape(self.acknowledged_batches[writer]);
                        self.acknowledged_batches[writer] += 1;
                        self.written_bytes += rows * value_bytes as u64;
                        // Sample the disk usage only after the rare large batches, which have three rows.
                        if rows > 2 {
                            self.peak_disk_bytes = self.peak_disk_bytes.max(self.nodes.disk_bytes());
                        }
                    }
                    (writer, None) => {
                        assert!(
                            self.fenced_writers.contains(&writer) || self.killed_writers.contains(&writer),
                            "writer {writer} exited unexpectedly"
                        );
                        self.writers.remove(&writer);
                    }
                }
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, process_output).await.expect("the writers hang");
    }

    /// Waits until only one writer remains and it has written another `BYTES_BETWEEN_FAULTS`. Returns that writer.
    async fn wait_for_progress(&mut self) -> usize {
        self.run_until(|harness| harness.writers.len() <= 1).await;
        let target_bytes = self.written_bytes + BYTES_BETWEEN_FAULTS;
        self.run_until(|harness| harness.written_bytes >= target_bytes || harness.writers.is_empty()).await;
        *self.writers.keys().next().expect("the last writer is not fenced")
    }

    fn kill_writer(&mut self, writer: usize) {
        self.killed_writers.insert(writer);
        self.writers.get_mut(&writer).unwrap().0.kill().unwrap();
    }

    /// Kills the node that leads the WAL's partition. Returns the index of that node, which is its id minus 1.
    async fn kill_leader(&mut self) -> usize {
        let log = self.nodes.connect().open_log(LOG).await.unwrap();
        let leader = log.partition(0).describe().await.unwrap().leader.0 as usize - 1;
        self.nodes.kill(leader);
        leader
    }

    /// Injects each kind of fault once, while `first_writer` is running. Returns the writer that runs at the end.
    async fn run_fault_round(&mut self, first_writer: usize) -> usize {
        // The leader fails. The writer finds out which of its in-flight appends were committed, and continues.
        let node = self.kill_leader().await;
        assert_eq!(self.wait_for_progress().await, first_writer);
        self.nodes.spawn(node);

        // A second writer opens the database during a failover.
        let second_writer = self.start_writer();
        let node = self.kill_leader().await;
        assert_eq!(self.wait_for_progress().await, second_writer);
        assert!(self.fenced_writers.contains(&first_writer));
        self.nodes.spawn(node);

        // The writer dies, and two successors start at once.
        self.kill_writer(second_writer);
        let successors = [self.start_writer(), self.start_writer()];
        let winner = self.wait_for_progress().await;
        assert!(successors.iter().all(|writer| self.fenced_writers.contains(writer) == (*writer != winner)));

        // All nodes are killed, first while the writer survives and then together with the writer.
        (0..3).for_each(|node| self.nodes.kill(node));
        (0..3).for_each(|node| self.nodes.spawn(node));
        assert_eq!(self.wait_for_progress().await, winner);
        (0..3).for_each(|node| self.nodes.kill(node));
        self.kill_writer(winner);
        (0..3).for_each(|node| self.nodes.spawn(node));
        self.start_writer();
        self.wait_for_progress().await
    }

    /// Checks that the database contains a prefix of each writer's batches, that each batch is complete, and that no
    /// acknowledged batch is missing.
    async fn verify(&self) {
        let db = contender::open(self.nodes.connect(), &self.store).await.unwrap();
        // `row_counts` has a map for each writer, from the batch number to the number of rows found.
        let mut rows = db.scan(..).await.unwrap();
        let mut row_counts = vec![BTreeMap::new(); self.acknowledged_batches.len()];
        while let Some(row) = rows.next().await.unwrap() {
            let key = std::str::from_utf8(&row.key).unwrap();
            // A key is "writer/batch/row".
            let key_parts: Vec<u64> = key.split('/').map(|part| part.parse().unwrap()).collect();
            let writer = key_parts[0];
            let batch = key_parts[1];
            let (_, value_bytes) = batch_shape(batch);
            assert!(row.value == value(key, value_bytes), "{key} has a wrong value");
            *row_counts[writer as usize].entry(batch).or_insert(0) += 1;
        }
        for (writer, (batches, acknowledged_batches)) in
            row_counts.into_iter().zip(&self.acknowledged_batches).enumerate()
        {
            let batch_count = (batches.len() as u64).max(*acknowledged_batches);
            for batch in 0..batch_count {
                let (expected_rows, _) = batch_shape(batch);
                assert_eq!(
                    batches.get(&batch),
                    Some(&expected_rows),
                    "rows of batch {batch} of writer {writer}"
                );
            }
        }
        db.close().await.unwrap();
    }
}

pub(crate) async fn competing_writers_lose_nothing_and_disk_usage_stays_bounded() {
    let nodes = Nodes::start();
    let (line_sender, lines) = mpsc::unbounded_channel();
    let store = nodes.dir().join("store");
    std::fs::create_dir(&store).unwrap();
    let mut harness = Harness {
        writers: BTreeMap::new(),
        nodes,
        store,
        lines,
        line_sender,
        acknowledged_batches: Vec::new(),
        fenced_writers: BTreeSet::new(),
        killed_writers: BTreeSet::new(),
        written_bytes: 0,
        peak_disk_bytes: 0,
    };
    harness.start_writer();
    let mut writer = harness.wait_for_progress().await;
    // Write several times the disk limit, so that the limit holds only if the log is trimmed and its space is reused.
    while harness.written_bytes < 4 * DISK_BYTES_MAX {
        writer = harness.run_fault_round(writer).await;
        println!(
            "{} MiB acknowledged, at most {} MiB on a node, {} writers fenced, {} killed",
            harness.written_bytes / MIB,
            harness.peak_disk_bytes / MIB,
            harness.fenced_writers.len(),
            harness.killed_writers.len()
        );
        assert!(harness.peak_disk_bytes <= DISK_BYTES_MAX, "disk usage exceeds its limit");
    }
    harness.kill_writer(writer);
    harness.run_until(|harness| harness.writers.is_empty()).await;
    harness.verify().await;
}
