//! Black-box tests of `tidelog wal dump`, `verify`, `diff` and `repair`, on WALs that the production code writes and
//! the tests then corrupt.
//!
//! The commands exit with 1 if they find a problem, and with 2 for invalid usage.

use crate::cli::{exit_code, tidelog};
use crate::cluster::{Cluster, ClusterSpec};
use crate::node::read_files;
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientOptions, ClientRequest};
use tidelog_types::{
    EntryMeta, Generation, Incarnation, Index, NodeId, Offset, PartitionId, Position, RecordHeader,
    RecordKind, ShardId, Ticket,
};
use tidelog_wal::{LostEntries, Options, Replay, Wal, WalEvent};

/// Ignores the records that are replayed when a WAL is opened.
struct NoopReplay;
impl Replay for NoopReplay {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, _: PartitionId, _: Position) {}
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn corrupt(&mut self, _: PartitionId, lost: LostEntries) {
        // Entries that are only suspect are expected.
        assert!(lost.suspect, "no entry may be definitely corrupt: {lost:?}");
    }
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

/// A writer of one shard's WAL in a data directory, for the partitions 0 and 1.
struct WalWriter {
    io: Box<dyn Io>,
    wal: Wal,
    /// The ticket of the last write. The WAL reports durability by ticket.
    last_ticket: u64,
    /// The index of each partition's last entry.
    last_index: [u64; 2],
    /// The generation in which each partition writes its next entries.
    generation: [u64; 2],
    /// The generation of each partition's last entry.
    last_generation: [u64; 2],
}

impl WalWriter {
    fn new(data_dir: &Path) -> WalWriter {
        let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).expect("an I/O backend");
        let dir = tidelog::internal::DataDir::new(data_dir).wal(ShardId(0));
        let options = Options {
            segment_bytes: 16 << 20,
            // One preallocated segment.
            spares: 1,
            // Longer than the test runs. Otherwise the idle WAL would write a sync marker, and a torn last batch would
            // count as corrupt.
            marker_after: std::time::Duration::from_secs(3600),
            // The incarnation is normally random.
            ..Options::new(dir, NodeId(1), ShardId(0), Incarnation(7))
        };
        let (wal, _, _) = Wal::open(io.as_mut(), options, &mut NoopReplay).expect("a new log");
        WalWriter { io, wal, last_ticket: 0, last_index: [0; 2], generation: [1; 2], last_generation: [0; 2] }
    }

    fn next_ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    fn append_hard_state(&mut self, partition: u64) {
        let ticket = self.next_ticket();
        let generation = Generation(self.generation[usize::try_from(partition).expect("0 or 1")]);
        self.wal
            .append_hard_state(ticket, PartitionId(partition), generation, Some(NodeId(1)))
            .expect("the batch has room");
    }

    fn append_entry(&mut self, partition: u64, payload: &[u8]) {
        let ticket = self.next_ticket();
        let slot = usize::try_from(partition).expect("0 or 1");
        let generation = self.generation[slot];
        let header = RecordHeader {
            index: Index(self.last_index[slot] + 1),
            offset: Offset(self.last_index[slot]),
            generation: Generation(generation),
            prev_generation: Generation(std::mem::replace(&mut self.last_generation[slot], generation)),
            payload_len: u32::try_from(payload.len()).expect("small"),
            payload_crc: crc32c::crc32c(payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        self.last_index[slot] += 1;
        self.wal.append_entry(ticket, &header, payload).expect("the batch has room");
    }

    /// Closes the WAL as a clean shutdown does: it writes the high-water marks, and a sync marker that records the last
    /// batch as durable.
    fn close(&mut self) {
        self.wal.close(self.io.as_mut());
    }

    fn record_high_water(&mut self, partition: u64, index: u64) {
        self.wal.record_high_water(PartitionId(partition), Index(index));
    }

    fn truncate(&mut self, partition: u64, last_retained: u64) {
        let ticket = self.next_ticket();
        let position = Position { index: Index(last_retained), generation: Generation(1) };
        self.wal.append_truncation(ticket, PartitionId(partition), position).expect("the batch has room");
        let slot = usize::try_from(partition).expect("0 or 1");
        (self.last_index[slot], self.last_generation[slot]) = (last_retained, 1);
    }

    /// Ends the batch and waits until it is durable.
    fn flush_batch(&mut self) {
        self.wal.flush(self.io.as_mut());
        let mut completions = Vec::new();
        let mut events = Vec::new();
        while !events
            .iter()
            .any(|e| matches!(e, WalEvent::Durable { ticket, .. } if ticket.get() == self.last_ticket))
        {
            self.io.poll(Wait::Forever, &mut completions);
            for completion in completions.drain(..) {
                self.wal.complete(self.io.as_mut(), completion, &mut events);
            }
        }
    }
}

/// Writes three batches: a hard state and entries 1 and 2 of partition 0; a hard state and entry 1 of partition 1;
/// entry 3 of partition 0.
fn write_three_batches(data_dir: &Path) -> WalWriter {
    let mut writer = WalWriter::new(data_dir);
    writer.append_hard_state(0);
    writer.append_entry(0, b"one");
    writer.append_entry(0, &[0xFF; 5000]);
    writer.flush_batch();
    writer.append_hard_state(1);
    writer.append_entry(1, b"other");
    writer.flush_batch();
    writer.append_entry(0, &[b'x'; 9000]);
    writer.flush_batch();
    writer
}

/// Returns a directory with the WAL of [`write_three_batches`], which was not closed, as after a crash.
fn crashed_wal() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    drop(write_three_batches(dir.path()));
    dir
}

/// Takes the exit code and the JSON report of a command. Asserts the code and the report's `outcome` field, and returns
/// the report.
#[track_caller]
fn assert_outcome((code, report): (i32, Value), expected_code: i32, outcome: &str) -> Value {
    assert_eq!((code, &report["outcome"]), (expected_code, &outcome.into()), "{report}");
    report
}

fn dump(dir: &Path, extra_args: &[&str]) -> Vec<Value> {
    let args = [&["wal", "dump", path_str(dir), "--output", "json"], extra_args].concat();
    let (code, stdout, stderr) = tidelog(&args);
    assert_eq!((code, stderr.as_str()), (0, ""));
    stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn verify(dir: &Path) -> (i32, Value) {
    let (code, stdout, _) =
        tidelog(&["wal", "verify", path_str(&dir.join("shard-0000")), "--output", "json"]);
    (code, serde_json::from_str(&stdout).expect("one JSON object"))
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Returns the file, offset and length of each non-empty batch in a dump.
fn batches(lines: &[Value]) -> Vec<(PathBuf, u64, u64)> {
    let non_empty =
        lines.iter().filter(|line| line["event"] == "batch" && line["records"].as_u64() > Some(0));
    non_empty
        .map(|line| {
            let number = |field: &str| line[field].as_u64().expect("a number");
            (PathBuf::from(line["file"].as_str().expect("a path")), number("offset"), number("bytes"))
        })
        .collect()
}

fn overwrite(file: &Path, offset: u64, bytes: &[u8]) {
    let file = std::fs::OpenOptions::new().write(true).open(file).expect("the segment");
    file.write_all_at(bytes, offset).expect("a write");
}

#[test]
fn intact_wal_dumps_and_verifies() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = write_three_batches(dir.path());
    writer.truncate(0, 2);
    writer.flush_batch();
    writer.close();

    let lines = dump(dir.path(), &[]);
    assert_eq!(lines[0]["event"], "segment");
    // `store` is the incarnation.
    assert_eq!((&lines[0]["node"], &lines[0]["store"]), (&1.into(), &"0000000000000007".into()));
    let records: Vec<&Value> = lines.iter().filter(|l| l["event"] == "record").collect();
    let kinds: Vec<&str> = records.iter().filter_map(|l| l["kind"].as_str()).collect();
    assert_eq!(kinds[..7], ["hard_state", "data", "data", "hard_state", "data", "data", "truncate"]);
    // This is `one` in base64.
    assert_eq!(records[1]["payload"], "b25l");
    assert_eq!((&records[2]["index"], &records[2]["payload_bytes"]), (&2.into(), &5000.into()));
    assert_eq!((&records[2]["first_offset"], &records[2]["count"]), (&1.into(), &1.into()));

    let partition_1_lines = dump(dir.path(), &["--partition", "1"]);
    let events: Vec<&str> = partition_1_lines.iter().filter_map(|l| l["event"].as_str()).collect();
    assert_eq!(events, ["segment", "batch", "record", "record"]);

    let (code, text, _) = tidelog(&["wal", "dump", path_str(dir.path())]);
    assert_eq!(code, 0);
    for part in [
        "hard_state at ",
        "generation 1, vote for node 1",
        "3 bytes \"one\"",
        "\\xff",
        "truncates the log after index 2",
        "offsets 1..2",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }

    let report = assert_outcome(verify(dir.path()), 0, "ok");
    assert_eq!(report["findings"], serde_json::json!([]));
    let partition = &report["partitions"][0];
    assert_eq!(
        (&partition["first"], &partition["last"], &partition["hard_state_generation"]),
        (&1.into(), &2.into(), &1.into())
    );

    // The directory of a single shard is accepted too, and several directories are verified one after the other.
    let shard = tidelog::internal::DataDir::new(dir.path()).wal(ShardId(0));
    let (code, stdout, _) =
        tidelog(&["wal", "verify", path_str(&shard), path_str(dir.path()), "--output", "json"]);
    assert_eq!((code, stdout.lines().count()), (0, 2));
}

#[test]
fn verify_locates_mid_log_corruption_and_exits_1() {
    let dir = crashed_wal();
    let (file, offset, _) = batches(&dump(dir.path(), &[]))[0].clone();
    // Corrupt the first batch. The later batches show that it was durable.
    overwrite(&file, offset + 1000, b"?");

    let report = assert_outcome(verify(dir.path()), 1, "corrupt");
    let finding = &report["findings"][0];
    assert_eq!(
        (&finding["classification"], &finding["offset"]),
        (&"corrupt".into(), &offset.into()),
        "{report}"
    );
    assert_eq!(finding["file"], path_str(&file));
    // The spans list the records that were in the bad batch.
    let entries = finding["spans"].as_array().expect("spans").iter().find(|s| s["kind"] == "entries");
    let entries = entries.expect("the report lists the lost entries");
    assert_eq!(
        (&entries["partition"], &entries["first"], &entries["last"]),
        (&0.into(), &1.into(), &2.into())
    );

    let (code, text, stderr) = tidelog(&["wal", "verify", path_str(dir.path())]);
    assert_eq!((code, stderr.as_str()), (1, ""));
    for part in [
        "corrupt: epoch",
        path_str(&file),
        &format!("corrupt batch at byte {offset}"),
        "partition 0 index 1..=2",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    // Intact records are still shown.
    let lines = dump(dir.path(), &["--partition", "1"]);
    assert!(lines.iter().any(|l| l["event"] == "record"), "{lines:?}");
    assert!(lines.iter().any(|l| l["event"] == "bad"), "{lines:?}");
}

#[test]
fn torn_tail_is_not_corruption() {
    let dir = crashed_wal();
    tear_last_batch(dir.path());

    let report = assert_outcome(verify(dir.path()), 0, "ok");
    assert_eq!(report["partitions"][0]["last"], 2, "the torn batch does not count: {report}");
    let has_corruption =
        report["findings"].as_array().expect("findings").iter().any(|f| f["classification"] == "corrupt");
    assert!(!has_corruption, "{report}");
}

#[test]
fn verify_and_repair_report_erased_end_after_clean_close() {
    let dir = tempfile::tempdir().expect("a directory");
    write_three_batches(dir.path()).close();
    write_identity(dir.path(), 1);
    let (file, offset, _) = batches(&dump(dir.path(), &[])).pop().expect("a batch");
    overwrite(&file, offset, &[0; 64 << 10]);
    for report in [verify(dir.path()), repair(dir.path(), &[])] {
        let text = assert_outcome(report, 1, "corrupt").to_string();
        assert!(text.contains("has lost its end") && text.contains("--lift-exclusion"), "{text}");
    }
}

#[test]
fn verify_exits_1_on_corrupt_segment_header() {
    let dir = crashed_wal();
    let (file, _, _) = batches(&dump(dir.path(), &[])).pop().expect("a batch");
    // Overwrite both copies of the segment header, which fill the first two pages.
    overwrite(&file, 0, &[0x55; 8192]);
    let report = assert_outcome(verify(dir.path()), 1, "corrupt");
    assert!(
        report["startup_error"].as_str().is_some_and(|reason| reason.contains(path_str(&file))),
        "{report}"
    );
}

#[test]
fn dump_and_verify_reject_directory_without_wal() {
    let dir = tempfile::tempdir().expect("a directory");
    for (path, expected_text) in [(path_str(dir.path()), "has no WAL"), ("/nonexistent", "/nonexistent")] {
        for command in ["dump", "verify"] {
            let (code, stdout, stderr) = tidelog(&["wal", command, path]);
            assert_eq!((code, stdout.as_str()), (2, ""), "{stderr}");
            assert!(stderr.contains(expected_text) && stderr.contains("next: "), "{stderr}");
        }
    }
}

#[test]
fn dump_applies_filters_and_payload_encodings() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = write_three_batches(dir.path());
    writer.record_high_water(0, 2);
    writer.truncate(0, 2);
    writer.flush_batch();
    writer.close();
    // Returns the kind, the partition and the index of each record that the dump shows.
    let dumped_records = |args: &[&str]| -> Vec<(String, u64, u64)> {
        let lines = dump(dir.path(), args);
        let records = lines.iter().filter(|line| line["event"] == "record");
        let number = |line: &Value, field: &str| line[field].as_u64().expect("a number");
        let kind = |line: &Value| line["kind"].as_str().expect("a kind").to_owned();
        records.map(|line| (kind(line), number(line, "partition"), number(line, "index"))).collect()
    };
    let data = |partition, index| ("data".to_owned(), partition, index);
    assert_eq!(dumped_records(&["--kind", "data", "--from", "2"]), [data(0, 2), data(0, 3)]);
    assert_eq!(dumped_records(&["--kind", "entry", "--to", "1"]), [data(0, 1), data(1, 1)]);
    assert_eq!(dumped_records(&["--partition", "1", "--partition", "0", "--kind", "data"]).len(), 4);
    let truncation = ("truncate".to_owned(), 0, 2);
    assert_eq!(dumped_records(&["--kind", "truncate"]), std::slice::from_ref(&truncation));
    assert_eq!(
        dumped_records(&["--from", "3", "--to", "3"]),
        [data(0, 3), truncation],
        "a truncation to an index below the range is shown"
    );
    assert_eq!(
        dumped_records(&["--from", "1", "--to", "2", "--kind", "truncate"]),
        [],
        "a truncation that retains the entire range is not shown"
    );

    let control_lines =
        dump(dir.path(), &["--kind", "hard_state", "--kind", "truncate", "--kind", "high_water"]);
    let record_of_kind = |kind: &str| {
        control_lines.iter().find(|l| l["kind"] == kind).expect("the dump has a record of this kind").clone()
    };
    assert_eq!(
        (&record_of_kind("hard_state")["hard_state_generation"], &record_of_kind("hard_state")["vote_for"]),
        (&1.into(), &1.into())
    );
    assert_eq!(
        (&record_of_kind("truncate")["keeps_index"], &record_of_kind("truncate")["keeps_generation"]),
        (&2.into(), &1.into())
    );
    assert_eq!(record_of_kind("high_water")["high_water"], 2);

    let dump_first_entry =
        |encoding| dump(dir.path(), &["--to", "1", "--partition", "0", "--payload", encoding]);
    for (encoding, expected) in [("hex", "6f6e65".into()), ("base64", "b25l".into()), ("none", Value::Null)] {
        let lines = dump_first_entry(encoding);
        assert_eq!(lines.last().expect("the record")["payload"], expected, "{encoding}");
    }
    let (_, text, _) =
        tidelog(&["wal", "dump", path_str(dir.path()), "--partition", "0", "--to", "1", "--payload", "hex"]);
    assert!(text.contains("3 bytes 6f6e65") && !text.contains("one"), "{text}");
    let (code, _, stderr) = tidelog(&["wal", "dump", path_str(dir.path()), "--kind", "nothing"]);
    assert_eq!(code, 2, "{stderr}");
}

/// A segment header is stored twice, and a batch's footer is needed only if the batch is corrupt. So a corrupt copy of
/// the header and a corrupt footer are reported, but lose no data.
#[test]
fn verify_only_notes_corrupt_header_copy_and_footer() {
    let dir = crashed_wal();
    let (file, offset, bytes) = batches(&dump(dir.path(), &[]))[0].clone();
    // The second copy of the header begins at byte 4096.
    overwrite(&file, 4096 + 20, b"?");
    // The footer, which lists the batch's contents, is in the last page of the batch, before the zero padding. It
    // begins with the magic bytes `TLfo`.
    let segment = std::fs::read(&file).expect("the segment");
    let end = usize::try_from(offset + bytes).expect("a size");
    let footer_offset =
        (0..end).rev().find(|position| segment[*position..].starts_with(b"TLfo")).expect("a footer");
    overwrite(&file, footer_offset as u64 + 10, &[segment[footer_offset + 10] ^ 1]);
    let report = assert_outcome(verify(dir.path()), 0, "ok");
    let bad_header = &report["headers_bad"][0];
    assert_eq!(
        (&bad_header["file"], &bad_header["offset"]),
        (&path_str(&file).into(), &4096.into()),
        "{report}"
    );
    assert_eq!(report["footers_bad"], 1, "{report}");
    assert_eq!(report["notes"].as_array().map(Vec::len), Some(1), "{report}");
}

fn diff(a_dir: &Path, b_dir: &Path) -> (i32, Value) {
    let [a_dir, b_dir] = [a_dir, b_dir].map(|dir| dir.join("shard-0000"));
    let (code, stdout, stderr) =
        tidelog(&["wal", "verify", "--compare", path_str(&a_dir), path_str(&b_dir), "--output", "json"]);
    // The comparison follows the results of the two directories.
    (
        code,
        serde_json::from_str(stdout.lines().last().unwrap_or_default())
            .unwrap_or_else(|e| panic!("{e}: {stdout} {stderr}")),
    )
}

/// Creates two WALs with the same first two entries.
fn two_equal_wals() -> [(tempfile::TempDir, WalWriter); 2] {
    [(), ()].map(|()| {
        let dir = tempfile::tempdir().expect("a directory");
        let mut writer = WalWriter::new(dir.path());
        writer.append_hard_state(0);
        writer.append_entry(0, b"one");
        writer.append_entry(0, b"two");
        writer.flush_batch();
        (dir, writer)
    })
}

#[test]
fn comparing_a_directory_with_itself_is_rejected() {
    let dir = crashed_wal();
    let wal = dir.path().join("shard-0000");
    for same_wal in [wal.clone(), wal.join("../shard-0000")] {
        let (code, stdout, stderr) =
            tidelog(&["wal", "verify", "--compare", path_str(&wal), path_str(&same_wal)]);
        assert_eq!((code, stdout.as_str()), (2, ""), "{stderr}");
        assert!(stderr.contains("at least two nodes"), "{stderr}");
    }
}

#[test]
fn diff_treats_prefix_as_same_log() {
    let [(a_dir, mut a_writer), (b_dir, b_writer)] = two_equal_wals();
    a_writer.append_entry(0, b"three");
    a_writer.record_high_water(0, 3);
    a_writer.append_hard_state(1);
    a_writer.append_entry(1, b"of another partition");
    a_writer.flush_batch();
    a_writer.close();
    let report = assert_outcome(diff(a_dir.path(), b_dir.path()), 0, "same");
    let partition = &report["partitions"][0];
    assert_eq!((&partition["same_entries"], &partition["first_differing"]), (&2.into(), &Value::Null));
    // `beyond` counts the entries past the end of the other log, and a `one_sided` partition is in only one WAL.
    assert_eq!((&partition["a"]["beyond"], &partition["b"]["beyond"]), (&1.into(), &0.into()));
    assert_eq!(
        (&partition["a"]["last"], &partition["a"]["high_water"], &partition["b"]["last"]),
        (&3.into(), &3.into(), &2.into())
    );
    assert_eq!(report["partitions"][1]["outcome"], "one_sided");
    let [a_wal, b_wal] = [&a_dir, &b_dir].map(|dir| dir.path().join("shard-0000"));
    let (code, text, _) = tidelog(&["wal", "verify", "--compare", path_str(&a_wal), path_str(&b_wal)]);
    assert_eq!(code, 0);
    assert!(text.contains("offsets 0..3") && text.contains("offsets 0..2"), "{text}");
    assert!(text.contains("1 past the end of the other log"), "{text}");
    drop((a_writer, b_writer));
}

#[test]
fn diff_fails_only_if_committed_entries_diverge() {
    let [(a_dir, mut a_writer), (b_dir, mut b_writer)] = two_equal_wals();
    // Node A was an isolated leader of generation 1. Node B continued with the others in generation 2. The outcome
    // `diverged` means that the logs have diverged in a way that Raft allows.
    a_writer.append_entry(0, b"never committed");
    a_writer.flush_batch();
    b_writer.generation = [2; 2];
    b_writer.append_hard_state(0);
    b_writer.append_entry(0, b"committed");
    b_writer.append_entry(0, b"and more");
    b_writer.record_high_water(0, 4);
    b_writer.flush_batch();
    b_writer.close();
    let report = assert_outcome(diff(a_dir.path(), b_dir.path()), 0, "diverged");
    let differing = &report["partitions"][0]["first_differing"];
    assert_eq!((&differing["index"], &differing["committed_in"]), (&3.into(), &"b".into()), "{report}");
    assert_eq!(differing["offset"], 2, "{report}");
    assert_eq!((&differing["a_generation"], &differing["b_generation"]), (&1.into(), &2.into()));

    // Once A considers its own entry committed too, one of the two has lost an acknowledged entry.
    a_writer.record_high_water(0, 3);
    a_writer.close();
    let report = assert_outcome(diff(a_dir.path(), b_dir.path()), 1, "contradiction");
    assert_eq!(report["partitions"][0]["first_differing"]["committed_in"], "both", "{report}");

    // A truncation removes the difference. A's log is then a prefix of B's.
    let [(a_dir, mut a_writer), _] = two_equal_wals();
    a_writer.append_entry(0, b"never committed");
    a_writer.flush_batch();
    a_writer.truncate(0, 2);
    a_writer.flush_batch();
    assert_outcome(diff(a_dir.path(), b_dir.path()), 0, "same");
}

#[test]
fn diff_reports_conflicting_payloads_and_corruption() {
    let [(a_dir, mut a_writer), (b_dir, mut b_writer)] = two_equal_wals();
    // The same index and generation with two different payloads must never occur.
    a_writer.append_entry(0, b"this");
    a_writer.flush_batch();
    b_writer.append_entry(0, b"that");
    b_writer.flush_batch();
    let report = assert_outcome(diff(a_dir.path(), b_dir.path()), 1, "contradiction");
    let reason = report["partitions"][0]["reason"].as_str().expect("a reason");
    assert!(reason.contains("have different contents"), "{reason}");

    let [(a_dir, a_writer), (b_dir, mut b_writer)] = two_equal_wals();
    b_writer.append_entry(0, b"more");
    b_writer.flush_batch();
    b_writer.append_entry(0, b"and more");
    b_writer.flush_batch();
    // Corrupt the second of B's three batches.
    let (file, offset, _) = batches(&dump(b_dir.path(), &[]))[1].clone();
    overwrite(&file, offset + 200, b"?");
    let report = assert_outcome(diff(a_dir.path(), b_dir.path()), 1, "corrupt");
    assert!(
        report["b_corruption"].as_str().is_some_and(|reason| reason.contains(path_str(&file))),
        "{report}"
    );
    drop(a_writer);
}

/// Adds the identity file, which records the node and the cluster that a data directory belongs to. It describes an
/// established cluster of `node_count` nodes, with each partition on all of them.
fn write_identity(data_dir: &Path, node_count: u64) {
    use tidelog::internal::bootstrap::{BootstrapRecord, Member};
    // Node 1 gets the incarnation 7, as in `WalWriter`.
    let members =
        (1..=node_count).map(|node| Member { node: NodeId(node), incarnation: Incarnation(6 + node) });
    let identity = tidelog::internal::identity::Identity {
        cluster_name: "test".into(),
        node: NodeId(1),
        incarnation: Incarnation(7),
        shard_count: 1,
        key_hash: tidelog::internal::KEY_HASH_VERSION,
        bootstrapped: Some(BootstrapRecord {
            cluster: tidelog_types::ClusterId(5),
            members: members.collect(),
        }),
        wal_epoch: 1,
        epoch_history: Vec::new(),
        file_identity: None,
        excluded: None,
        joined: false,
        skip_recovery_epochs: 0,
        feature_level: 1,
    };
    std::fs::write(data_dir.join("identity"), identity.encode_file()).expect("a file");
}

fn repair(dir: &Path, extra_args: &[&str]) -> (i32, Value) {
    let args = [&["wal", "repair", path_str(dir), "--output", "json"], extra_args].concat();
    let (code, stdout, stderr) = tidelog(&args);
    (code, serde_json::from_str(&stdout).unwrap_or_else(|e| panic!("{e}: {stdout} {stderr}")))
}

/// Returns the names of the steps in a repair plan.
fn steps(plan: &Value) -> Vec<&str> {
    plan["steps"].as_array().expect("steps").iter().filter_map(|step| step["step"].as_str()).collect()
}

/// Tears the end of the last batch, as a power loss would, and returns the path of its segment.
fn tear_last_batch(dir: &Path) -> PathBuf {
    let (file, offset, bytes) = batches(&dump(dir, &[])).pop().expect("a batch");
    overwrite(&file, offset + 4096, &vec![0; usize::try_from(bytes - 4096).expect("a size")]);
    file
}

#[test]
fn repair_plans_backs_up_and_leaves_torn_tail() {
    let dir = crashed_wal();
    write_identity(dir.path(), 1);
    let file = tear_last_batch(dir.path());
    // Add two faults that can be repaired: a corrupt copy of the segment header, and a half-written spare segment.
    overwrite(&file, 4096 + 20, b"?");
    let unfinished_spare = file.with_file_name("free-9.tmp");
    std::fs::write(&unfinished_spare, vec![0; 8192]).expect("a file");
    let files_before = read_files(dir.path());

    let plan = assert_outcome(repair(dir.path(), &[]), 0, "planned");
    assert_eq!(steps(&plan), ["rewrite_header", "remove_file"], "{plan}");
    assert!(read_files(dir.path()) == files_before, "a plan changes nothing");

    let backup_dir = tempfile::tempdir().expect("a directory");
    let applied = assert_outcome(
        repair(dir.path(), &["--apply", "--save-originals", path_str(backup_dir.path())]),
        0,
        "applied",
    );
    let backup = PathBuf::from(applied["backup"].as_str().expect("a path"));
    assert_eq!(backup, backup_dir.path().join("repair-0001"));
    for path in [&file, &unfinished_spare] {
        let backup_copy = backup.join("shard-0000").join(path.file_name().expect("a name"));
        assert!(std::fs::read(backup_copy).expect("a copy") == files_before[path], "{}", path.display());
    }
    assert!(!unfinished_spare.exists());
    let (code, report) = verify(dir.path());
    // The torn tail remains as the only finding.
    assert_eq!(
        (code, report["findings"].as_array().map(Vec::len), &report["headers_bad"]),
        (0, Some(1), &Value::Array(vec![]))
    );
    assert_eq!((&report["partitions"][0]["last"], &report["partitions"][1]["last"]), (&2.into(), &1.into()));
    assert_eq!(report["partitions"][1]["end_offset"], 1, "{report}");
    let (code, second_run) = repair(dir.path(), &["--apply"]);
    assert_eq!(
        (code, &second_run["outcome"], &second_run["backup"]),
        (0, &"intact".into(), &Value::Null),
        "{second_run}"
    );
}

/// A voter of a replicated partition may have voted or acknowledged entries based on its tail. Only the node itself can
/// decide what to do with the tail, at startup and together with its peers. So `repair` reports `intact`, which means
/// that it has nothing to do.
#[test]
fn repair_leaves_torn_tail_of_replicated_voter() {
    let dir = crashed_wal();
    write_identity(dir.path(), 3);
    tear_last_batch(dir.path());
    assert_outcome(repair(dir.path(), &["--apply"]), 0, "intact");
}

/// Regression: once a node's startup has marked an entry as suspect, no bad batch reveals that entry any more. `verify`
/// then reported corruption without a reason, while `repair` reported none.
#[test]
fn verify_and_repair_report_entry_marked_suspect_earlier() {
    let dir = crashed_wal();
    let (file, offset, _) = batches(&dump(dir.path(), &[])).pop().expect("a batch");
    overwrite(&file, offset + 4096, &[0; 512]);
    // Opening the WAL recovers it, as a node's startup does.
    let mut writer = WalWriter::new(dir.path());
    writer.wal.close(writer.io.as_mut());
    write_identity(dir.path(), 3);
    let (verify_code, report) = verify(dir.path());
    let (repair_code, plan) = repair(dir.path(), &[]);
    assert_eq!((verify_code, repair_code), (1, 1), "{report} {plan}");
    for message in [&report["notes"][0], &plan["unrepaired"][0]["description"]] {
        assert!(
            message.as_str().is_some_and(|message| message.contains("partition 0, starting at entry 3")),
            "{report} {plan}"
        );
    }
}

#[test]
fn repair_never_drops_possibly_committed_entries() {
    for (voters, expected_hint) in [(1, "the only copy"), (3, "it fetches the corrupt entries from them")] {
        let dir = crashed_wal();
        write_identity(dir.path(), voters);
        let (file, offset, _) = batches(&dump(dir.path(), &[]))[0].clone();
        overwrite(&file, offset + 1000, b"?");
        tear_last_batch(dir.path());
        // Even this repairable leftover must stay, because the WAL also has corruption.
        std::fs::write(file.with_file_name("free-9.tmp"), vec![0; 8192]).expect("a file");
        let files_before = read_files(dir.path());
        let (code, plan) = repair(dir.path(), &["--apply"]);
        assert_eq!((code, &plan["outcome"], steps(&plan).len()), (1, &"corrupt".into(), 0), "{plan}");
        let unrepaired = &plan["unrepaired"][0];
        assert!(
            unrepaired["description"]
                .as_str()
                .is_some_and(|description| description.contains(path_str(&file))),
            "{plan}"
        );
        assert!(
            unrepaired["description"]
                .as_str()
                .is_some_and(|description| description.contains("partition 0 index 1..=2")),
            "{plan}"
        );
        assert!(unrepaired["advice"].as_str().is_some_and(|hint| hint.contains(expected_hint)), "{plan}");
        let files_after: std::collections::BTreeMap<_, _> =
            read_files(dir.path()).into_iter().filter(|(path, _)| !path.ends_with("LOCK")).collect();
        assert!(files_after == files_before, "nothing is changed");
    }
}

#[test]
fn repair_requires_identity_and_stopped_node() {
    let dir = crashed_wal();
    let (code, plan) = repair(dir.path(), &[]);
    assert_eq!((code, &plan["unrepaired"][0]["classification"]), (1, &"identity".into()), "{plan}");
    write_identity(dir.path(), 1);
    let lock = tidelog_io::lock_directory(dir.path()).expect("the directory is not locked");
    let (code, stdout, stderr) = tidelog(&["wal", "repair", path_str(dir.path()), "--apply"]);
    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(stderr.contains("is in use") && stderr.contains("stop the node first"), "{stderr}");
    let (plan_code, _) = repair(dir.path(), &[]);
    assert_eq!(plan_code, 0, "planning does not need the lock");
    drop(lock);
    let (apply_code, _) = repair(dir.path(), &["--apply"]);
    assert_eq!(apply_code, 0);
}

/// `LocalLog` is the WAL as a standalone library, whose partitions are called groups. It has no peers to repair from,
/// so `repair` copies the intact entries into a new directory.
#[test]
fn repair_reports_losses_and_salvages_local_log() {
    use tidelog_local::{Batch, LocalLog, Options};
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = temporary.path().join("log");
    let salvage_dir = temporary.path().join("new");
    let mut options = Options::new(&dir);
    let mut batch = Batch::new();
    options.segment_bytes = 256 << 10;
    // Three entries in group 1 and one in group 2, each from index 0.
    batch.append(1, 0, ["first", "<corrupt>", "third"]).append(2, 0, ["whole"]);
    LocalLog::open(options).wait().and_then(|log| log.write(batch)?.wait()).expect("a write");
    let (_, report) = repair(&dir, &[]);
    assert_eq!(report["outcome"], "intact");

    let segment = dir.join("0000000000000000.wal");
    let mut bytes = std::fs::read(&segment).expect("a segment");
    let entry_offset = bytes.windows(9).position(|window| window == b"<corrupt>").expect("the entry");
    bytes[entry_offset] ^= 1;
    std::fs::write(&segment, bytes).expect("a segment");
    let (code, stdout, _) = tidelog(&["wal", "repair", path_str(&dir)]);
    assert!(code == 1 && stdout.contains("group 1: keeps entries 0 to 0; loses entries 1 to 2"), "{stdout}");
    let (_, _, stderr) = tidelog(&["wal", "repair", path_str(&dir), "--apply"]);
    assert!(stderr.contains("--into"));

    let (code, report) = repair(&dir, &["--apply", "--into", path_str(&salvage_dir)]);
    assert_eq!((code, &report["outcome"]), (0, &"salvaged".into()), "{report}");
    let log = LocalLog::open(Options::new(salvage_dir)).wait().expect("the new log");
    assert_eq!((log.bounds(1), log.bounds(2)), (Ok(0..1), Ok(0..1)));
}

/// Regression: `verify` read only the WAL, and so passed directories on which a node then failed to start.
#[test]
fn verify_validates_every_file_read_at_startup() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let first_address = cluster.address(1);
    let second_address = crate::node::free_address();
    cluster.paths(1).edit_config("[node]\n", "[node]\nshards = 2\n");
    cluster.paths(1).edit_config(
        &format!("address = \"{first_address}\""),
        &format!("addresses = [\"{first_address}\", \"{second_address}\"]"),
    );
    cluster.start_all();
    cluster.wait_serving();
    // Give the consistent core a snapshot that the node depends on. `low_water` is the first index that the node still
    // stores.
    cluster.run_ok(&["kv", "put", "key", &"x".repeat(20_000)]);
    let client = Client::connect(ClientOptions::new(vec![first_address])).expect("a client");
    let snapshot = ClientRequest::snapshot(PartitionId::CORE, Target::Node(NodeId(1)));
    client.request(snapshot.within(std::time::Duration::from_secs(60))).wait().expect("a snapshot");
    crate::clock::wait_for("the snapshot to replace the log", || {
        let core = cluster.partition_status(1, PartitionId::CORE.get())?;
        (core["low_water"].as_u64() > Some(1)).then_some(())
    });
    cluster.stop();
    let data_dir = &cluster.paths(1).data;
    let assert_verify = |code: i32, expected_text: &str| {
        let (actual_code, stdout, stderr) = tidelog(&["wal", "verify", path_str(data_dir)]);
        assert!(
            actual_code == code && (stdout.contains(expected_text) || stderr.contains(expected_text)),
            "{stdout}{stderr}"
        );
    };
    let flip_middle_bit = |file: &Path| {
        let bytes = std::fs::read(file).expect("the file");
        overwrite(file, bytes.len() as u64 / 2, &[bytes[bytes.len() / 2] ^ 1]);
    };
    let assert_verify_without = |path: &Path, code, expected_text| {
        std::fs::rename(path, data_dir.join("aside")).expect("the file exists");
        assert_verify(code, expected_text);
        std::fs::rename(data_dir.join("aside"), path).expect("the file is restored");
    };
    assert_verify(0, "ok");

    let snapshots = std::fs::read_dir(data_dir.join(format!("snap/{}", PartitionId::CORE.get())));
    let snapshot = snapshots
        .expect("a snapshot directory")
        .next()
        .expect("a snapshot")
        .expect("a directory entry")
        .path();
    flip_middle_bit(&snapshot);
    assert_verify(1, "the snapshot of partition core cannot be used");
    assert_eq!(exit_code(&["wal", "repair", path_str(data_dir)]), 1);
    flip_middle_bit(&snapshot);
    assert_verify_without(&snapshot, 1, path_str(&snapshot));
    assert_verify_without(&data_dir.join("shard-0001"), 1, "shard-0001");
    // This file saves the node's clock across restarts. A node can start without it.
    flip_middle_bit(&data_dir.join("time"));
    assert_verify(0, "time: the file is corrupt (not needed)");
}

/// Regression: `verify` took the owner of a WAL from its segments, whereas startup takes it from the data directory's
/// identity file. So `verify` accepted a WAL that was moved in from another node.
#[test]
fn verify_and_start_reject_wal_of_another_node() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 2, ..ClusterSpec::default() });
    cluster.start_all();
    cluster.wait_serving();
    cluster.stop();
    let [own_wal, other_wal] = [1, 2].map(|node| cluster.paths(node).data.join("shard-0000"));
    std::fs::remove_dir_all(&own_wal).expect("the WAL exists");
    std::fs::rename(other_wal, own_wal).expect("the WAL exists");
    let (verify_code, verify_output, _) = tidelog(&["wal", "verify", path_str(&cluster.paths(1).data)]);
    let (serve_code, _, serve_log) = tidelog(&["serve", "--config", path_str(&cluster.paths(1).config)]);
    let reason = verify_output.lines().find_map(|line| line.strip_prefix("  the node cannot start: "));
    assert_eq!((verify_code, serve_code), (1, 1), "{verify_output}{serve_log}");
    assert!(reason.is_some_and(|reason| serve_log.contains(reason)), "{verify_output}{serve_log}");
}
