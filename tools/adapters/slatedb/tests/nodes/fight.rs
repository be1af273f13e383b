//! Writer processes fight for one database, while nodes and writers are killed.

use crate::contender::{self, FENCED, LOG, shape, value};
use crate::processes::{Nodes, PATIENCE, Process};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tokio::sync::mpsc;

const MIB: u64 = 1 << 20;
/// The most that a node's files may ever take: a dozen segments and `wal.budget`. Invariant 25 would allow three budgets.
const DISK_BYTES_MAX: u64 = 256 * MIB;
/// The bytes that a writer makes durable between two faults.
const STRIDE_BYTES: u64 = 10 * MIB;

struct Fight {
    writers: BTreeMap<usize, Process>,
    nodes: Nodes,
    store: PathBuf,
    /// The lines that the writers print. `None` is the end of a writer's output.
    lines: mpsc::UnboundedReceiver<(usize, Option<String>)>,
    print: mpsc::UnboundedSender<(usize, Option<String>)>,
    /// The number of durable batches of each writer that was ever started.
    acknowledged: Vec<u64>,
    fenced: BTreeSet<usize>,
    killed: BTreeSet<usize>,
    written_bytes: u64,
    peak_bytes: u64,
}

impl Fight {
    fn start_writer(&mut self) -> usize {
        let (writer, print) = (self.acknowledged.len(), self.print.clone());
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--contend", &writer.to_string()]).arg(&self.store).args(&self.nodes.addresses);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            output.lines().map(Result::ok).chain([None]).for_each(|line| drop(print.send((writer, line))));
        });
        self.acknowledged.push(0);
        self.writers.insert(writer, Process(child));
        writer
    }

    /// Follows the writers until a condition holds. Only a kill or a fence may end a writer.
    async fn until(&mut self, holds: impl Fn(&Fight) -> bool) {
        let follow = async {
            while !holds(self) {
                match self.lines.recv().await.unwrap() {
                    (writer, Some(line)) if line == FENCED => drop(self.fenced.insert(writer)),
                    (writer, Some(line)) => {
                        assert_eq!(line, self.acknowledged[writer].to_string(), "writer {writer}");
                        let (rows, bytes) = shape(self.acknowledged[writer]);
                        self.acknowledged[writer] += 1;
                        self.written_bytes += rows * bytes as u64;
                        if rows > 2 {
                            self.peak_bytes = self.peak_bytes.max(self.nodes.disk_bytes());
                        }
                    }
                    (writer, None) => {
                        assert!(
                            self.fenced.contains(&writer) || self.killed.contains(&writer),
                            "{writer} ended"
                        );
                        self.writers.remove(&writer);
                    }
                }
            }
        };
        tokio::time::timeout(PATIENCE, follow).await.expect("the writers hang");
    }

    /// Waits until one writer is left, and it has written a stride. Returns that writer.
    async fn stride(&mut self) -> usize {
        self.until(|fight| fight.writers.len() <= 1).await;
        let goal = self.written_bytes + STRIDE_BYTES;
        self.until(|fight| fight.written_bytes >= goal || fight.writers.is_empty()).await;
        *self.writers.keys().next().expect("the last writer is not fenced")
    }

    fn kill_writer(&mut self, writer: usize) {
        self.killed.insert(writer);
        self.writers.get_mut(&writer).unwrap().0.kill().unwrap();
    }

    async fn kill_leader(&mut self) -> usize {
        let log = self.nodes.connect().open_log(LOG).await.unwrap();
        let leader = log.partition(0).describe().await.unwrap().leader.0 as usize - 1;
        self.nodes.kill(leader);
        leader
    }

    async fn round(&mut self, first: usize) -> usize {
        // The writer resolves the unknown outcomes of a fail-over, and goes on.
        let node = self.kill_leader().await;
        assert_eq!(self.stride().await, first);
        self.nodes.begin(node);

        // A rival opens the database during a fail-over.
        let rival = self.start_writer();
        let node = self.kill_leader().await;
        assert_eq!(self.stride().await, rival);
        assert!(self.fenced.contains(&first));
        self.nodes.begin(node);

        // The writer dies, and two successors start at once.
        self.kill_writer(rival);
        let successors = [self.start_writer(), self.start_writer()];
        let winner = self.stride().await;
        assert!(successors.iter().all(|writer| self.fenced.contains(writer) == (*writer != winner)));

        // All nodes die, first without the writer and then with it.
        (0..3).for_each(|node| self.nodes.kill(node));
        (0..3).for_each(|node| self.nodes.begin(node));
        assert_eq!(self.stride().await, winner);
        (0..3).for_each(|node| self.nodes.kill(node));
        self.kill_writer(winner);
        (0..3).for_each(|node| self.nodes.begin(node));
        self.start_writer();
        self.stride().await
    }

    /// The database must have a prefix of each writer's batches, each batch whole, and all acknowledged ones.
    async fn verify(&self) {
        let db = contender::open(self.nodes.connect(), &self.store).await.unwrap();
        let (mut rows, mut found) =
            (db.scan(..).await.unwrap(), vec![BTreeMap::new(); self.acknowledged.len()]);
        while let Some(row) = rows.next().await.unwrap() {
            let key = std::str::from_utf8(&row.key).unwrap();
            let parts: Vec<u64> = key.split('/').map(|part| part.parse().unwrap()).collect();
            assert!(row.value == value(key, shape(parts[1]).1), "{key} has a wrong value");
            *found[parts[0] as usize].entry(parts[1]).or_insert(0) += 1;
        }
        for (writer, (batches, acknowledged)) in found.into_iter().zip(&self.acknowledged).enumerate() {
            let count = (batches.len() as u64).max(*acknowledged);
            for batch in 0..count {
                assert_eq!(
                    batches.get(&batch),
                    Some(&shape(batch).0),
                    "rows of batch {batch} of writer {writer}"
                );
            }
        }
        db.close().await.unwrap();
    }
}

pub(crate) async fn fighting_writers_lose_no_acknowledged_put_and_the_disk_stays_flat() {
    let (nodes, (print, lines)) = (Nodes::start(), mpsc::unbounded_channel());
    let store = nodes.dir().join("store");
    std::fs::create_dir(&store).unwrap();
    let mut fight = Fight {
        writers: BTreeMap::new(),
        nodes,
        store,
        lines,
        print,
        acknowledged: Vec::new(),
        fenced: BTreeSet::new(),
        killed: BTreeSet::new(),
        written_bytes: 0,
        peak_bytes: 0,
    };
    fight.start_writer();
    let mut writer = fight.stride().await;
    while fight.written_bytes < 4 * DISK_BYTES_MAX {
        writer = fight.round(writer).await;
        println!(
            "{} MiB acknowledged, at most {} MiB on a node, {} writers fenced, {} killed",
            fight.written_bytes / MIB,
            fight.peak_bytes / MIB,
            fight.fenced.len(),
            fight.killed.len()
        );
        assert!(fight.peak_bytes <= DISK_BYTES_MAX, "the disk grows");
    }
    fight.kill_writer(writer);
    fight.until(|fight| fight.writers.is_empty()).await;
    fight.verify().await;
}
