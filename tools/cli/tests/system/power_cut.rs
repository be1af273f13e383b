//! A power cut of all nodes tears the last write on a majority, and one command recovers all partitions.
//!
//! A kill tears nothing, so the tests append a torn batch to the WAL of a killed node.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, Shape};
use crate::command::tidelog;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The kinds of entries that these clusters have.
const ENTRIES: [&str; 6] = ["noop", "data", "session_open", "settings", "configuration", "log_start"];
const PAGE: usize = 4096;

/// The end of a WAL that has a single shard.
struct WalEnd {
    file: String,
    /// The offset of the last batch in `file`.
    batch: u64,
    /// The generation and the index of each partition's last entry.
    last: BTreeMap<u64, (u64, u64)>,
}

impl WalEnd {
    fn of(data: &Path) -> WalEnd {
        let dump = tidelog(&["wal", "dump", "--output", "json", "--payload", "none", data.to_str().unwrap()]);
        let mut end = WalEnd { file: String::new(), batch: 0, last: BTreeMap::new() };
        for line in dump.json() {
            let number = |field: &str| line[field].as_u64().unwrap();
            if line["event"] == "batch" {
                (end.file, end.batch) = (line["file"].as_str().unwrap().to_owned(), number("offset"));
            } else if ENTRIES.iter().any(|kind| line["kind"] == *kind) {
                end.last.insert(number("partition"), (number("generation"), number("index")));
            }
        }
        end
    }

    /// Appends a batch of which only the header and the footer have reached the disk (`docs/formats/batch.md`). The
    /// footer names the entries of each partition up to the one after `intact`.
    fn tear(&self, intact: &BTreeMap<u64, (u64, u64)>) {
        let file = std::fs::OpenOptions::new().read(true).write(true).open(&self.file).unwrap();
        let mut before = [0; 128];
        file.read_exact_at(&mut before, self.batch).unwrap();
        let number = |at: usize| u64::from_le_bytes(before[at..at + 8].try_into().unwrap());
        let before_bytes = number(80) & 0xffff_ffff;
        let (lsn, sequence) = (number(40) + before_bytes, number(48) + 1);

        let (mut spans, mut records) = (Vec::new(), 0);
        for (partition, (generation, index)) in intact {
            let own = self.last[partition].1;
            let count = index + 1 - own;
            spans.extend([*partition, *generation, own + 1, count | (128 + 128 * records) << 32, 2]);
            records += count;
        }
        let footer_at = (128 + 128 * records as usize).next_multiple_of(PAGE);
        let bytes = (footer_at + 64 + 8 * spans.len()).next_multiple_of(PAGE);
        let sealed = |numbers: &[u64], magic: &[u8]| {
            let rest = Vec::from_iter(numbers.iter().flat_map(|number| number.to_le_bytes()));
            [magic, &crc32c::crc32c(&rest).to_le_bytes(), &rest].concat()
        };
        let mut header = Vec::from_iter((8..128).step_by(8).map(number));
        header[0] &= 0xffff_ffff; // no flags
        header[4..8].copy_from_slice(&[lsn, sequence, number(40), lsn]);
        header[9..12].copy_from_slice(&[bytes as u64 | (footer_at as u64) << 32, records, number(0) >> 32]);
        let header = sealed(&header, b"TLba");
        let header_crc = u32::from_le_bytes(header[4..8].try_into().unwrap());
        let head = [number(16), number(24), lsn, sequence, intact.len() as u64, 0, header_crc.into()];
        let footer = sealed(&[&head[..], &spans].concat(), b"TLfo");

        let mut batch = vec![0; bytes];
        batch[..header.len()].copy_from_slice(&header);
        batch[footer_at..][..footer.len()].copy_from_slice(&footer);
        file.write_all_at(&batch, self.batch + before_bytes).unwrap();
    }
}

const PARTITIONS: u64 = 12;

/// Starts a cluster with a record in one partition, kills all nodes, and tears the next entry of every partition and of
/// the core on the nodes 1 and 2.
fn after_a_power_cut() -> Cluster {
    let mut cluster = Cluster::start(&Shape { partitions: PARTITIONS, ..Shape::default() });
    cluster.append_all("before\n", &["--partition", "0"]);
    cluster.done(&["partition", "balance", "off"]);
    wait_for("equal logs", || {
        let ends = |node| {
            let end = |it: &Value| [it["last"].clone(), it["durable"].clone(), it["high_water"].clone()];
            Some(Vec::from_iter(cluster.status(node)?["partitions"].as_array()?.iter().map(end)))
        };
        let first = ends(1)?;
        (first.iter().all(|[last, _, committed]| last == committed)
            && [ends(2)?, ends(3)?] == [first.clone(), first])
        .then_some(())
    });
    cluster.kill_all();
    let ends = [1, 2, 3].map(|node| WalEnd::of(&cluster.place(node).data));
    let newest = |partition: &u64| (*partition, ends.iter().map(|end| end.last[partition]).max().unwrap());
    let intact = ends[0].last.keys().map(newest).collect();
    ends[..2].iter().for_each(|end| end.tear(&intact));
    cluster
}

/// Waits until health names the cause for all partitions, and returns the plan.
fn plan(cluster: &Cluster) -> Vec<Value> {
    wait_for("health to name the torn entries", || {
        let health = cluster.command(&["cluster", "health"]).json().pop()?;
        let all = format!("{} partitions", PARTITIONS + 1);
        let names_all =
            |it: &Value| it["kind"] == "torn_entries" && it["text"].as_str().unwrap().starts_with(&all);
        health["findings"].as_array()?.iter().any(names_all).then_some(())
    });
    let plan = cluster.command(&["recover", "plan"]).json();
    assert!(
        plan.len() as u64 == PARTITIONS + 1 && plan.iter().any(|line| line["partition"] == CORE),
        "{plan:?}"
    );
    for line in &plan {
        let torn = line["kept_to"].as_u64().unwrap() + 1;
        assert_eq!(
            line["given_up"],
            json!({ "first": torn, "last": torn, "known_committed": false }),
            "{line}"
        );
    }
    plan
}

fn assert_recovered(cluster: &Cluster) {
    cluster.wait_served();
    cluster.append_all("after\n", &["--partition", "0"]);
    let read = tidelog(&["read", "--cluster", &cluster.contact(), "--partition", "0", "--output", "text"]);
    assert_eq!(read.succeeded().stdout, "before\nafter\n");
}

#[test]
fn one_command_recovers_all_partitions_and_the_core_after_a_power_cut() {
    let mut cluster = after_a_power_cut();
    (1..=3).for_each(|node| cluster.begin(node));
    let plan = plan(&cluster);
    cluster.done(&["recover", "apply", "--plan", plan[0]["plan"].as_str().unwrap()]);
    assert_recovered(&cluster);
    cluster.stop();
}

#[test]
fn replacement_of_a_node_goes_on_after_the_recovery_from_a_power_cut() {
    let mut cluster = after_a_power_cut();
    std::fs::remove_dir_all(&cluster.place(3).data).unwrap();
    (1..=2).for_each(|node| cluster.begin(node));
    cluster.begin_joining(3);
    let plan = plan(&cluster);
    cluster.done(&["recover", "apply", "--lost", "3", "--plan", plan[0]["plan"].as_str().unwrap()]);
    cluster.done(&["member", "add", "3", "--address", &cluster.address(3).to_string()]);
    cluster.done(&["partition", "balance", "on"]);
    assert_recovered(&cluster);
    cluster.stop();
}
