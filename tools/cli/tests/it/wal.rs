//! `tidelog wal dump` and `verify`, from outside, on WALs written by the production code and then damaged.

use crate::cli::tidelog;
use crate::cluster::{Cluster, Shape};
use crate::node::files;
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_types::{
    EntryMeta, Generation, Incarnation, Index, NodeId, Offset, PartitionId, Position, RecordHeader,
    RecordKind, ShardId, Ticket,
};
use tidelog_wal::{LostEntries, Options, Replay, Wal, WalEvent};

struct Nothing;
impl Replay for Nothing {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, _: PartitionId, _: Position) {}
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn damaged(&mut self, _: PartitionId, lost: LostEntries) {
        assert!(lost.suspect, "nothing was damaged: {lost:?}");
    }
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

/// A writer of one shard's WAL in a data directory.
struct Writing {
    io: Box<dyn Io>,
    wal: Wal,
    ticket: u64,
    last: [u64; 2],
    generation: [u64; 2],
    /// The generation of each partition's last entry.
    last_generation: [u64; 2],
}

impl Writing {
    fn new(data_dir: &Path) -> Writing {
        let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small()).expect("a back-end");
        let dir = tidelog::internal::DataDir::new(data_dir).wal(ShardId(0));
        let options = Options {
            segment_bytes: 16 << 20,
            spares: 1,
            // Long after the test: a sync marker would prove the last batch.
            marker_after: std::time::Duration::from_secs(3600),
            ..Options::new(dir, NodeId(1), ShardId(0), Incarnation(7))
        };
        let (wal, _, _) = Wal::open(io.as_mut(), options, &mut Nothing).expect("a new log");
        Writing { io, wal, ticket: 0, last: [0; 2], generation: [1; 2], last_generation: [0; 2] }
    }

    fn ticket(&mut self) -> Ticket {
        self.ticket += 1;
        Ticket(self.ticket)
    }

    fn hard_state(&mut self, partition: u64) {
        let ticket = self.ticket();
        let generation = Generation(self.generation[usize::try_from(partition).expect("0 or 1")]);
        self.wal
            .append_hard_state(ticket, PartitionId(partition), generation, Some(NodeId(1)))
            .expect("room");
    }

    fn entry(&mut self, partition: u64, payload: &[u8]) {
        let ticket = self.ticket();
        let at = usize::try_from(partition).expect("0 or 1");
        let generation = self.generation[at];
        let header = RecordHeader {
            index: Index(self.last[at] + 1),
            offset: Offset(self.last[at]),
            generation: Generation(generation),
            prev_generation: Generation(std::mem::replace(&mut self.last_generation[at], generation)),
            payload_len: u32::try_from(payload.len()).expect("small"),
            payload_crc: crc32c::crc32c(payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        };
        self.last[at] += 1;
        self.wal.append_entry(ticket, &header, payload).expect("room");
    }

    /// Closes the WAL as a clean stop does. Hints are written, and a sync marker proves the last batch.
    fn close(&mut self) {
        self.wal.close(self.io.as_mut());
    }

    fn high_water(&mut self, partition: u64, mark: u64) {
        self.wal.note_high_water(PartitionId(partition), Index(mark));
    }

    fn truncate(&mut self, partition: u64, keep: u64) {
        let ticket = self.ticket();
        let keep_position = Position { index: Index(keep), generation: Generation(1) };
        self.wal.append_truncation(ticket, PartitionId(partition), keep_position).expect("room");
        let at = usize::try_from(partition).expect("0 or 1");
        (self.last[at], self.last_generation[at]) = (keep, 1);
    }

    /// Ends the batch and waits until it is durable.
    fn batch(&mut self) {
        self.wal.flush(self.io.as_mut());
        let (mut completions, mut events) = (Vec::new(), Vec::new());
        while !events
            .iter()
            .any(|e| matches!(e, WalEvent::Durable { ticket, .. } if ticket.get() == self.ticket))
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
fn three_batches(data_dir: &Path) -> Writing {
    let mut log = Writing::new(data_dir);
    log.hard_state(0);
    log.entry(0, b"one");
    log.entry(0, &[0xFF; 5000]);
    log.batch();
    log.hard_state(1);
    log.entry(1, b"other");
    log.batch();
    log.entry(0, &[b'x'; 9000]);
    log.batch();
    log
}

/// A directory with [`three_batches`], whose WAL was not closed.
fn crashed() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    drop(three_batches(dir.path()));
    dir
}

/// Asserts the exit code and the outcome of a command, and returns its answer.
#[track_caller]
fn ended((code, answer): (i32, Value), expected: i32, outcome: &str) -> Value {
    assert_eq!((code, &answer["outcome"]), (expected, &outcome.into()), "{answer}");
    answer
}

fn dump(dir: &Path, more: &[&str]) -> Vec<Value> {
    let args = [&["wal", "dump", name(dir), "--output", "json"], more].concat();
    let (code, stdout, stderr) = tidelog(&args);
    assert_eq!((code, stderr.as_str()), (0, ""));
    stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn verify(dir: &Path) -> (i32, Value) {
    let (code, stdout, _) = tidelog(&["wal", "verify", name(&dir.join("shard-0000")), "--output", "json"]);
    (code, serde_json::from_str(&stdout).expect("one JSON object"))
}

fn name(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// File, offset and length of the batches that hold something.
fn batches(lines: &[Value]) -> Vec<(PathBuf, u64, u64)> {
    let full = lines.iter().filter(|l| l["event"] == "batch" && l["records"].as_u64() > Some(0));
    full.map(|l| {
        let number = |field: &str| l[field].as_u64().expect("a number");
        (PathBuf::from(l["file"].as_str().expect("a path")), number("offset"), number("bytes"))
    })
    .collect()
}

fn overwrite(file: &Path, offset: u64, bytes: &[u8]) {
    let file = std::fs::OpenOptions::new().write(true).open(file).expect("the segment");
    file.write_all_at(bytes, offset).expect("a write");
}

#[test]
fn a_whole_log_is_shown_and_sound() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut log = three_batches(dir.path());
    log.truncate(0, 2);
    log.batch();
    log.close();

    let lines = dump(dir.path(), &[]);
    assert_eq!(lines[0]["event"], "segment");
    assert_eq!((&lines[0]["node"], &lines[0]["store"]), (&1.into(), &"0000000000000007".into()));
    let records: Vec<&Value> = lines.iter().filter(|l| l["event"] == "record").collect();
    let kinds: Vec<&str> = records.iter().filter_map(|l| l["kind"].as_str()).collect();
    assert_eq!(kinds[..7], ["promise", "data", "data", "promise", "data", "data", "cut"]);
    assert_eq!(records[1]["payload"], "b25l");
    assert_eq!((&records[2]["index"], &records[2]["payload_bytes"]), (&2.into(), &5000.into()));
    assert_eq!((&records[2]["first_offset"], &records[2]["count"]), (&1.into(), &1.into()));

    let of_one = dump(dir.path(), &["--partition", "1"]);
    let shown: Vec<&str> = of_one.iter().filter_map(|l| l["event"].as_str()).collect();
    assert_eq!(shown, ["segment", "batch", "record", "record"]);

    let (code, text, _) = tidelog(&["wal", "dump", name(dir.path())]);
    assert_eq!(code, 0);
    for part in [
        "promise at ",
        "generation 1, vote for node 1",
        "3 bytes \"one\"",
        "\\xff",
        "keeps up to index 2",
        "offsets 1..2",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }

    let verdict = ended(verify(dir.path()), 0, "ok");
    assert_eq!(verdict["findings"], serde_json::json!([]));
    let partition = &verdict["partitions"][0];
    assert_eq!(
        (&partition["first"], &partition["last"], &partition["promised"]),
        (&1.into(), &2.into(), &1.into())
    );

    // The shard's own directory is accepted too, and several directories are verified in turn.
    let shard = tidelog::internal::DataDir::new(dir.path()).wal(ShardId(0));
    let (code, stdout, _) = tidelog(&["wal", "verify", name(&shard), name(dir.path()), "--output", "json"]);
    assert_eq!((code, stdout.lines().count()), (0, 2));
}

#[test]
fn damage_in_the_middle_is_exit_code_1_with_file_offset_partition_and_index() {
    let dir = crashed();
    let (file, offset, _) = batches(&dump(dir.path(), &[]))[0].clone();
    overwrite(&file, offset + 1000, b"?");

    let verdict = ended(verify(dir.path()), 1, "damaged");
    let finding = &verdict["findings"][0];
    assert_eq!((&finding["verdict"], &finding["offset"]), (&"damaged".into(), &offset.into()), "{verdict}");
    assert_eq!(finding["file"], name(&file));
    let entries = finding["spans"].as_array().expect("spans").iter().find(|s| s["kind"] == "entries");
    let entries = entries.expect("the entries lost are named");
    assert_eq!(
        (&entries["partition"], &entries["first"], &entries["last"]),
        (&0.into(), &1.into(), &2.into())
    );

    let (code, text, stderr) = tidelog(&["wal", "verify", name(dir.path())]);
    assert_eq!((code, stderr.as_str()), (1, ""));
    for part in
        ["damaged: epoch", name(&file), &format!("damaged batch at byte {offset}"), "partition 0 index 1..=2"]
    {
        assert!(text.contains(part), "{part}: {text}");
    }
    // Intact records are still shown.
    let shown = dump(dir.path(), &["--partition", "1"]);
    assert!(shown.iter().any(|l| l["event"] == "record"), "{shown:?}");
    assert!(shown.iter().any(|l| l["event"] == "bad"), "{shown:?}");
}

#[test]
fn a_torn_tail_is_not_damage() {
    let dir = crashed();
    tear(dir.path());

    let verdict = ended(verify(dir.path()), 0, "ok");
    assert_eq!(verdict["partitions"][0]["last"], 2, "the torn batch does not count: {verdict}");
    let damaged = verdict["findings"].as_array().expect("findings").iter().any(|f| f["verdict"] == "damaged");
    assert!(!damaged, "{verdict}");
}

#[test]
fn a_damaged_segment_header_is_exit_code_1() {
    let dir = crashed();
    let (file, _, _) = batches(&dump(dir.path(), &[])).pop().expect("a batch");
    overwrite(&file, 0, &[0x55; 8192]);
    let verdict = ended(verify(dir.path()), 1, "damaged");
    assert!(verdict["stopped"].as_str().is_some_and(|why| why.contains(name(&file))), "{verdict}");
}

#[test]
fn directories_without_a_log() {
    let dir = tempfile::tempdir().expect("a directory");
    for (path, part) in [(name(dir.path()), "has no WAL"), ("/nonexistent", "/nonexistent")] {
        for command in ["dump", "verify"] {
            let (code, stdout, stderr) = tidelog(&["wal", command, path]);
            assert_eq!((code, stdout.as_str()), (2, ""), "{stderr}");
            assert!(stderr.contains(part) && stderr.contains("next: "), "{stderr}");
        }
    }
}

#[test]
fn a_dump_shows_what_is_asked_for() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut log = three_batches(dir.path());
    log.high_water(0, 2);
    log.truncate(0, 2);
    log.batch();
    log.close();
    let shown = |args: &[&str]| -> Vec<(String, u64, u64)> {
        let lines = dump(dir.path(), args);
        let records = lines.iter().filter(|line| line["event"] == "record");
        let number = |line: &Value, field: &str| line[field].as_u64().expect("a number");
        let place = |line: &Value| (number(line, "partition"), number(line, "index"));
        records.map(|l| (l["kind"].as_str().expect("a kind").to_owned(), place(l).0, place(l).1)).collect()
    };
    let data = |partition, index| ("data".to_owned(), partition, index);
    assert_eq!(shown(&["--kind", "data", "--from", "2"]), [data(0, 2), data(0, 3)]);
    assert_eq!(shown(&["--kind", "entry", "--to", "1"]), [data(0, 1), data(1, 1)]);
    assert_eq!(shown(&["--partition", "1", "--partition", "0", "--kind", "data"]).len(), 4);
    let cut = ("cut".to_owned(), 0, 2);
    assert_eq!(shown(&["--kind", "cut"]), std::slice::from_ref(&cut));
    assert_eq!(shown(&["--from", "3", "--to", "3"]), [data(0, 3), cut], "what it keeps ends below the range");
    assert_eq!(shown(&["--from", "1", "--to", "2", "--kind", "cut"]), [], "it keeps all of the range");

    let control = dump(dir.path(), &["--kind", "promise", "--kind", "cut", "--kind", "high_water"]);
    let of = |kind: &str| control.iter().find(|l| l["kind"] == kind).expect("it is there").clone();
    assert_eq!((&of("promise")["promised_generation"], &of("promise")["vote_for"]), (&1.into(), &1.into()));
    assert_eq!((&of("cut")["keeps_index"], &of("cut")["keeps_generation"]), (&2.into(), &1.into()));
    assert_eq!(of("high_water")["high_water"], 2);

    let payload = |encoding| dump(dir.path(), &["--to", "1", "--partition", "0", "--payload", encoding]);
    for (encoding, payload_is) in [("hex", "6f6e65".into()), ("base64", "b25l".into()), ("none", Value::Null)]
    {
        let lines = payload(encoding);
        assert_eq!(lines.last().expect("the record")["payload"], payload_is, "{encoding}");
    }
    let text =
        tidelog(&["wal", "dump", name(dir.path()), "--partition", "0", "--to", "1", "--payload", "hex"]).1;
    assert!(text.contains("3 bytes 6f6e65") && !text.contains("one"), "{text}");
    let (code, _, stderr) = tidelog(&["wal", "dump", name(dir.path()), "--kind", "nothing"]);
    assert_eq!(code, 2, "{stderr}");
}

/// A segment's header has two copies. One bad copy is reported and loses nothing.
#[test]
fn a_damaged_copy_of_a_header_and_a_damaged_footer_are_notes() {
    let dir = crashed();
    let (file, offset, bytes) = batches(&dump(dir.path(), &[]))[0].clone();
    overwrite(&file, 4096 + 20, b"?");
    // The footer's spans lie in the batch's last page, before the zeros.
    let whole = std::fs::read(&file).expect("the segment");
    let end = usize::try_from(offset + bytes).expect("a size");
    let footer = (0..end).rev().find(|at| whole[*at..].starts_with(b"TLfo")).expect("a footer");
    overwrite(&file, footer as u64 + 10, &[whole[footer + 10] ^ 1]);
    let verdict = ended(verify(dir.path()), 0, "ok");
    let copy = &verdict["headers_bad"][0];
    assert_eq!((&copy["file"], &copy["offset"]), (&name(&file).into(), &4096.into()), "{verdict}");
    assert_eq!(verdict["footers_bad"], 1, "{verdict}");
    assert_eq!(verdict["notes"].as_array().map(Vec::len), Some(1), "{verdict}");
}

fn diff(a: &Path, b: &Path) -> (i32, Value) {
    let (code, stdout, stderr) = tidelog(&["wal", "diff", name(a), name(b), "--output", "json"]);
    (code, serde_json::from_str(&stdout).unwrap_or_else(|e| panic!("{e}: {stdout} {stderr}")))
}

/// Creates two WALs with the same first two entries.
fn two_logs() -> [(tempfile::TempDir, Writing); 2] {
    [(), ()].map(|()| {
        let dir = tempfile::tempdir().expect("a directory");
        let mut log = Writing::new(dir.path());
        log.hard_state(0);
        log.entry(0, b"one");
        log.entry(0, b"two");
        log.batch();
        (dir, log)
    })
}

#[test]
fn logs_that_are_the_same_or_one_the_beginning_of_the_other() {
    let [(a, mut a_log), (b, b_log)] = two_logs();
    a_log.entry(0, b"three");
    a_log.high_water(0, 3);
    a_log.hard_state(1);
    a_log.entry(1, b"of another partition");
    a_log.batch();
    a_log.close();
    let answer = ended(diff(a.path(), b.path()), 0, "same");
    let partition = &answer["partitions"][0];
    assert_eq!((&partition["same_entries"], &partition["first_differing"]), (&2.into(), &Value::Null));
    assert_eq!((&partition["a"]["beyond"], &partition["b"]["beyond"]), (&1.into(), &0.into()));
    assert_eq!(
        (&partition["a"]["last"], &partition["a"]["high_water"], &partition["b"]["last"]),
        (&3.into(), &3.into(), &2.into())
    );
    assert_eq!(answer["partitions"][1]["outcome"], "one_sided");
    let (code, text, _) = tidelog(&["wal", "diff", name(a.path()), name(b.path()), "--partition", "0"]);
    assert_eq!(code, 0);
    assert!(text.contains("offsets 0..3") && text.contains("offsets 0..2"), "{text}");
    assert!(text.contains("1 beyond the other's end") && !text.contains("partition 1"), "{text}");
    drop((a_log, b_log));
}

#[test]
fn logs_that_part_where_they_may_and_where_they_must_not() {
    let [(a, mut a_log), (b, mut b_log)] = two_logs();
    // `a` was an isolated leader of generation 1. The others continued in generation 2.
    a_log.entry(0, b"never committed");
    a_log.batch();
    b_log.generation = [2; 2];
    b_log.hard_state(0);
    b_log.entry(0, b"committed");
    b_log.entry(0, b"and more");
    b_log.high_water(0, 4);
    b_log.batch();
    b_log.close();
    let answer = ended(diff(a.path(), b.path()), 0, "parted");
    let differing = &answer["partitions"][0]["first_differing"];
    assert_eq!((&differing["index"], &differing["committed_in"]), (&3.into(), &"b".into()), "{answer}");
    assert_eq!(differing["offset"], 2, "{answer}");
    assert_eq!((&differing["a_generation"], &differing["b_generation"]), (&1.into(), &2.into()));

    // Once `a` considers its own entry committed too, one of the two has lost an acknowledged entry.
    a_log.high_water(0, 3);
    a_log.close();
    let answer = ended(diff(a.path(), b.path()), 1, "contradiction");
    assert_eq!(answer["partitions"][0]["first_differing"]["committed_in"], "both", "{answer}");

    // A truncation removes the difference. `a` is then a prefix of `b`.
    let [(a, mut a_log), _] = two_logs();
    a_log.entry(0, b"never committed");
    a_log.batch();
    a_log.truncate(0, 2);
    a_log.batch();
    ended(diff(a.path(), b.path()), 0, "same");
}

#[test]
fn one_index_and_generation_with_two_contents_is_a_contradiction_and_damage_is_said() {
    let [(a, mut a_log), (b, mut b_log)] = two_logs();
    a_log.entry(0, b"this");
    a_log.batch();
    b_log.entry(0, b"that");
    b_log.batch();
    let answer = ended(diff(a.path(), b.path()), 1, "contradiction");
    let why = answer["partitions"][0]["why"].as_str().expect("it says why");
    assert!(why.contains("two contents"), "{why}");

    let [(a, a_log), (b, mut b_log)] = two_logs();
    b_log.entry(0, b"more");
    b_log.batch();
    b_log.entry(0, b"and more");
    b_log.batch();
    let (file, offset, _) = batches(&dump(b.path(), &[]))[1].clone();
    overwrite(&file, offset + 200, b"?");
    let answer = ended(diff(a.path(), b.path()), 1, "damaged");
    assert!(answer["b_damaged"].as_str().is_some_and(|why| why.contains(name(&file))), "{answer}");
    drop(a_log);
}

/// Adds the identity file of a bootstrapped cluster of `replication` nodes, with each partition on all of them.
fn with_identity(data_dir: &Path, replication: u64) {
    use tidelog::internal::bootstrap::{BootstrapRecord, Member};
    let members =
        (1..=replication).map(|node| Member { node: NodeId(node), incarnation: Incarnation(6 + node) });
    let identity = tidelog::internal::identity::Identity {
        cluster_name: "test".into(),
        node: NodeId(1),
        incarnation: Incarnation(7),
        shard_count: 1,
        key_hash: tidelog::internal::MAP_VERSION,
        bootstrapped: Some(BootstrapRecord {
            cluster: tidelog_types::ClusterId(5),
            members: members.collect(),
        }),
        wal_epoch: 1,
        openings: Vec::new(),
        place: None,
        excluded: None,
        joined: false,
        skip_eras: 0,
        feature_level: 1,
    };
    std::fs::write(data_dir.join("identity"), identity.encode_file()).expect("a file");
}

fn repair(dir: &Path, more: &[&str]) -> (i32, Value) {
    let args = [&["wal", "repair", name(dir), "--output", "json"], more].concat();
    let (code, stdout, stderr) = tidelog(&args);
    (code, serde_json::from_str(&stdout).unwrap_or_else(|e| panic!("{e}: {stdout} {stderr}")))
}

fn steps(plan: &Value) -> Vec<&str> {
    plan["steps"].as_array().expect("steps").iter().filter_map(|step| step["step"].as_str()).collect()
}

/// Tears the end of the last batch, as a power failure would.
fn tear(dir: &Path) -> PathBuf {
    let (file, offset, bytes) = batches(&dump(dir, &[])).pop().expect("a batch");
    overwrite(&file, offset + 4096, &vec![0; usize::try_from(bytes - 4096).expect("a size")]);
    file
}

#[test]
fn a_repair_plans_backs_up_and_leaves_the_tail_to_the_next_start() {
    let dir = crashed();
    with_identity(dir.path(), 1);
    let file = tear(dir.path());
    overwrite(&file, 4096 + 20, b"?");
    let unfinished = file.with_file_name("free-9.tmp");
    std::fs::write(&unfinished, vec![0; 8192]).expect("a file");
    let before = files(dir.path());

    let plan = ended(repair(dir.path(), &[]), 0, "planned");
    assert_eq!(steps(&plan), ["rewrite_header", "remove_file"], "{plan}");
    assert!(files(dir.path()) == before, "a plan changes nothing");

    let elsewhere = tempfile::tempdir().expect("a directory");
    let done = ended(repair(dir.path(), &["--apply", "--backup", name(elsewhere.path())]), 0, "applied");
    let backup = PathBuf::from(done["backup"].as_str().expect("a path"));
    assert_eq!(backup, elsewhere.path().join("repair-0001"));
    for path in [&file, &unfinished] {
        let kept = backup.join("shard-0000").join(path.file_name().expect("a name"));
        assert!(std::fs::read(kept).expect("a copy") == before[path], "{}", path.display());
    }
    assert!(!unfinished.exists());
    let (code, verdict) = verify(dir.path());
    assert_eq!(
        (code, verdict["findings"].as_array().map(Vec::len), &verdict["headers_bad"]),
        (0, Some(1), &Value::Array(vec![]))
    );
    assert_eq!(
        (&verdict["partitions"][0]["last"], &verdict["partitions"][1]["last"]),
        (&2.into(), &1.into())
    );
    assert_eq!(verdict["partitions"][1]["end_offset"], 1, "{verdict}");
    let (code, again) = repair(dir.path(), &["--apply"]);
    assert_eq!((code, &again["outcome"], &again["backup"]), (0, &"sound".into(), &Value::Null), "{again}");
}

/// A voter among several may have voted or acknowledged on the strength of its tail. Its own start judges the tail,
/// with its peers.
#[test]
fn a_repair_leaves_the_tail_of_a_voter_among_several() {
    let dir = crashed();
    with_identity(dir.path(), 3);
    tear(dir.path());
    ended(repair(dir.path(), &["--apply"]), 0, "sound");
}

/// Regression: after a start, no bad batch shows a suspect entry any more. `verify` said "damaged" without a reason,
/// and `repair` "no damage".
#[test]
fn verify_and_repair_name_an_entry_that_an_earlier_start_found_suspect() {
    let dir = crashed();
    let (file, offset, _) = batches(&dump(dir.path(), &[])).pop().expect("a batch");
    overwrite(&file, offset + 4096, &[0; 512]);
    let mut log = Writing::new(dir.path());
    log.wal.close(log.io.as_mut());
    with_identity(dir.path(), 3);
    let ((verified, verdict), (repaired, plan)) = (verify(dir.path()), repair(dir.path(), &[]));
    assert_eq!((verified, repaired), (1, 1), "{verdict} {plan}");
    for said in [&verdict["notes"][0], &plan["left"][0]["what"]] {
        assert!(
            said.as_str().is_some_and(|said| said.contains("partition 0 from entry 3 on")),
            "{verdict} {plan}"
        );
    }
}

#[test]
fn a_repair_never_drops_what_may_be_committed() {
    for (voters, part) in [(1, "the only copy"), (3, "it fetches the damaged entries from them")] {
        let dir = crashed();
        with_identity(dir.path(), voters);
        let (file, offset, _) = batches(&dump(dir.path(), &[]))[0].clone();
        overwrite(&file, offset + 1000, b"?");
        tear(dir.path());
        std::fs::write(file.with_file_name("free-9.tmp"), vec![0; 8192]).expect("a file");
        let before = files(dir.path());
        let (code, plan) = repair(dir.path(), &["--apply"]);
        assert_eq!((code, &plan["outcome"], steps(&plan).len()), (1, &"damaged".into(), 0), "{plan}");
        let left = &plan["left"][0];
        assert!(left["what"].as_str().is_some_and(|what| what.contains(name(&file))), "{plan}");
        assert!(left["what"].as_str().is_some_and(|what| what.contains("partition 0 index 1..=2")), "{plan}");
        assert!(left["next"].as_str().is_some_and(|next| next.contains(part)), "{plan}");
        let after: std::collections::BTreeMap<_, _> =
            files(dir.path()).into_iter().filter(|(path, _)| !path.ends_with("LOCK")).collect();
        assert!(after == before, "nothing is changed");
    }
}

#[test]
fn a_repair_wants_an_identity_and_a_stopped_node() {
    let dir = crashed();
    let (code, plan) = repair(dir.path(), &[]);
    assert_eq!((code, &plan["left"][0]["verdict"]), (1, &"identity".into()), "{plan}");
    with_identity(dir.path(), 1);
    let lock = tidelog_io::lock_directory(dir.path()).expect("nobody has it");
    let (code, stdout, stderr) = tidelog(&["wal", "repair", name(dir.path()), "--apply"]);
    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(stderr.contains("is in use") && stderr.contains("stop the node first"), "{stderr}");
    assert_eq!(repair(dir.path(), &[]).0, 0, "a plan may be asked for");
    drop(lock);
    assert_eq!(repair(dir.path(), &["--apply"]).0, 0);
}

#[test]
fn a_repair_tells_what_a_local_log_would_lose_and_salvages_the_rest() {
    use tidelog_local::{Batch, LocalLog, Options};
    let temporary = tempfile::tempdir().expect("a directory");
    let (dir, new) = (temporary.path().join("log"), temporary.path().join("new"));
    let (mut options, mut batch) = (Options::new(&dir), Batch::new());
    options.segment_bytes = 256 << 10;
    batch.append(1, 0, ["first", "<damaged>", "third"]).append(2, 0, ["whole"]);
    LocalLog::open(options).and_then(|log| log.write(batch)?.wait()).expect("a write");
    assert_eq!(repair(&dir, &[]).1["outcome"], "sound");

    let segment = dir.join("0000000000000000.wal");
    let mut bytes = std::fs::read(&segment).expect("a segment");
    let at = bytes.windows(9).position(|window| window == b"<damaged>").expect("the entry");
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).expect("a segment");
    let (code, stdout, _) = tidelog(&["wal", "repair", name(&dir)]);
    assert!(code == 1 && stdout.contains("group 1: keeps entries 0 to 0; loses entries 1 to 2"), "{stdout}");
    assert!(tidelog(&["wal", "repair", name(&dir), "--apply"]).2.contains("--into"));

    let (code, report) = repair(&dir, &["--apply", "--into", name(&new)]);
    assert_eq!((code, &report["outcome"]), (0, &"salvaged".into()), "{report}");
    let log = LocalLog::open(Options::new(new)).expect("the new log");
    assert_eq!((log.bounds(1), log.bounds(2)), (Ok(0..1), Ok(0..1)));
}

/// Regression: `verify` read only the WAL, and passed directories that a start rejected.
#[test]
fn verify_validates_every_file_that_a_start_reads() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    let (first, second) = (cluster.address(1), crate::node::free_address());
    cluster.place(1).edit("[node]\n", "[node]\nshards = 2\n");
    cluster
        .place(1)
        .edit(&format!("address = \"{first}\""), &format!("addresses = [\"{first}\", \"{second}\"]"));
    cluster.start_all();
    cluster.wait_served();
    cluster.done(&["core", "put", "key", &"x".repeat(20_000)]);
    cluster.done(&["snapshot", "take", "--partition", "core"]);
    crate::clock::wait_for("the snapshot to replace the log", || {
        let core = cluster.partition(1, PartitionId::CORE.get())?;
        (core["low_water"].as_u64() > Some(1)).then_some(())
    });
    cluster.stop();
    let data = &cluster.place(1).data;
    let verify = |code: i32, words: &str| {
        let (found, stdout, stderr) = tidelog(&["wal", "verify", name(data)]);
        assert!(found == code && (stdout.contains(words) || stderr.contains(words)), "{stdout}{stderr}");
    };
    let flip = |file: &Path| {
        let bytes = std::fs::read(file).expect("the file");
        overwrite(file, bytes.len() as u64 / 2, &[bytes[bytes.len() / 2] ^ 1]);
    };
    let without = |path: &Path, code, words| {
        std::fs::rename(path, data.join("aside")).expect("it exists");
        verify(code, words);
        std::fs::rename(data.join("aside"), path).expect("it is put back");
    };
    verify(0, "ok");

    let snapshots = std::fs::read_dir(data.join(format!("snap/{}", PartitionId::CORE.get())));
    let snapshot = snapshots.expect("snapshots").next().expect("one").expect("its name").path();
    flip(&snapshot);
    verify(1, "the snapshot of partition core cannot be used");
    assert_eq!(tidelog(&["wal", "repair", name(data)]).0, 1);
    flip(&snapshot);
    without(&snapshot, 1, name(&snapshot));
    without(&data.join("shard-0001"), 1, "shard-0001");
    flip(&data.join("time"));
    verify(0, "time: the file is corrupt (not needed)");
}
