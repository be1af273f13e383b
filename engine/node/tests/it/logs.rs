//! The operations of a created log on one node: batches, trims, seals, take-overs, cursors, settings and bad input.

use crate::turned::{NODE, SEGMENT, Turned, options, ready};
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::errors::{BusyReason, InvalidReason};
use tidelog::internal::Options;
use tidelog::logs::LogChange;
use tidelog::positions::At;
use tidelog::reads::{ReplicatedMs, Start, TailError, TailEvent};
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog::{
    Batch, Error, Fence, Level, LocalReplica, LogOptions, Offset, PartitionId, Record, RequestError,
};
use tidelog_sim::World;
use tidelog_types::{BatchHead, Era, RecordHeader, RecordKind};

const SECOND: Duration = Duration::from_secs(1);

/// A node with the log "wal", which has one partition. Its reads go to the disk.
struct Node {
    turned: Turned,
    log: LocalReplica,
}

fn uncached() -> Options {
    let mut options = options();
    options.wal.cache = 0;
    options
}

impl Node {
    fn create(log: LogOptions) -> Node {
        Node::create_with(log, no_machines())
    }

    fn create_with(log: LogOptions, machines: MachineFactory) -> Node {
        let mut turned = Turned::open_with(World::new(1), uncached(), machines);
        let log = turned.run(turned.handles.cluster().create_log("wal", log)).unwrap();
        Node { log: turned.handles.replica(log.partition(0).id()), turned }
    }

    /// Cuts the power, and starts the node again.
    fn restart(self) -> Node {
        let (world, id) = (self.turned.world.clone(), self.log.id());
        world.crash(NODE);
        drop(self);
        let turned = Turned::open(world, uncached());
        Node { log: turned.handles.replica(id), turned }
    }

    fn run<T, F: Future<Output = Result<T, Error>>>(&mut self, call: impl FnOnce(&LocalReplica) -> F) -> T {
        self.turned.run(call(&self.log)).unwrap()
    }

    fn refusal<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        call: impl FnOnce(&LocalReplica) -> F,
    ) -> RequestError {
        match self.turned.run(call(&self.log)) {
            Err(Error::Refused(error)) => error,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("it is not refused"),
        }
    }

    /// Appends batches of ten records, which hold their own offsets.
    fn fill(&mut self, batches: std::ops::Range<u64>) {
        for first in batches.map(|batch| 10 * batch) {
            let appended = self.run(|log| log.append(Batch::from_iter((first..first + 10).map(record))));
            assert_eq!((appended.offsets.start, appended.offsets.len()), (Offset(first), 10));
        }
    }

    /// The offsets of the records from `from` on.
    fn offsets(&mut self, from: impl Into<Start>) -> Vec<u64> {
        offsets(&self.run(|log| log.read_from(from).at_most(1).all()))
    }
}

fn record(offset: u64) -> String {
    format!("{offset:100}")
}

fn offsets(records: &[Record]) -> Vec<u64> {
    assert!(records.iter().all(|found| found.payload == record(found.offset.0)), "{records:?}");
    records.iter().map(|found| found.offset.0).collect()
}

#[test]
fn reads_begin_and_end_inside_batches_by_offset_and_by_time() {
    let mut node = Node::create(LogOptions::until_trimmed());
    for batch in 0..3 {
        node.fill(batch..batch + 1);
        node.turned.run_for(SECOND);
        // An entry without records, on which the search for a time can end.
        node.run(|log| log.open_session(SessionKey(batch.into())));
        node.turned.run_for(SECOND);
    }
    let times: Vec<_> = node.run(|log| log.read(..).all()).iter().map(|record| record.timestamp.0).collect();
    for _ in 0..2 {
        let page = node.run(|log| log.read_page(Offset(7)..Offset(23), Level::Linearizable));
        assert_eq!((offsets(&page.records), page.next.offset), (Vec::from_iter(7..23), Offset(23)));
        for (time, first) in
            [(0, 0), (times[10], 10), (times[10] + 1, 20), (times[20] + 1, 30), (u64::MAX, 30)]
        {
            assert_eq!(node.offsets(Start::Time(ReplicatedMs(time))), Vec::from_iter(first..30), "at {time}");
        }
        assert!(node.offsets(Start::End).is_empty() && node.offsets(Offset(30)).is_empty());
        let beyond = RequestError::BeyondEnd { asked: Offset(31), end: Offset(30) };
        assert_eq!(node.refusal(|log| log.read(Offset(31)..).all()), beyond);
        node = node.restart();
    }
    node.fill(3..4);
}

/// Regression: the kernel accepts writes to deleted files, so the node went on acknowledging.
#[test]
fn a_node_whose_files_are_deleted_ends() {
    for appends in [false, true] {
        let mut node = Node::create(LogOptions::until_trimmed());
        node.turned.run_for(2 * SECOND);
        let (world, at) = (node.turned.world.clone(), node.turned.now());
        world.files(NODE).iter().for_each(|(path, _)| assert!(world.remove(NODE, path)));
        let _append = appends.then(|| node.log.append("lost"));
        let error = node.turned.end().to_string();
        assert!(error.contains("was deleted while the node was running"), "{error}");
        assert!(node.turned.now().since(at) < if appends { SECOND } else { 6 * SECOND });
    }
}

/// Regression: a replica that could not read a trim served the trimmed records again.
#[test]
fn records_before_a_damaged_trim_are_not_served() {
    for trims_again in [false, true] {
        let mut node = Node::create(LogOptions::until_trimmed());
        node.fill(0..1);
        node.run(|log| log.trim(Offset(5)));
        node.fill(1..2);
        if trims_again {
            node.run(|log| log.trim(Offset(7)));
        }
        node.turned.run_for(2 * SECOND);
        let (world, id) = (node.turned.world.clone(), node.log.id());
        world.crash(NODE);
        drop(node);
        let is_trim =
            |bytes: &[u8]| RecordHeader::decode(bytes).is_ok_and(|it| it.kind == RecordKind::LogStart);
        let found = world.files(NODE).into_iter().find_map(|(path, _)| {
            let bytes = world.read_raw(NODE, &path)?;
            Some((path, (0..bytes.len().min(1 << 18)).step_by(8).find(|at| is_trim(&bytes[*at..]))?))
        });
        assert!(found.is_some_and(|(path, at)| world.flip(NODE, path, at as u64 + 20)));

        let mut turned = Turned::begin(world, uncached(), no_machines());
        turned.run_for(SECOND);
        let mut node = Node { log: turned.handles.replica(id), turned };
        assert_eq!(node.offsets(Offset(10)), Vec::from_iter(10..20));
        for level in [Level::Local, Level::Linearizable] {
            match node.turned.run(node.log.read_page(.., level)) {
                Ok(page) => assert_eq!((offsets(&page.records), trims_again), (vec![7, 8, 9], true)),
                Err(error) => assert!(!trims_again && error.to_string().contains("is damaged"), "{error}"),
            }
        }
    }
}

#[test]
fn a_position_of_an_era_that_the_log_never_had_is_diverged() {
    let mut node = Node::create(LogOptions::until_trimmed());
    node.fill(0..1);
    let era = node.run(|log| log.describe()).bounds.era;
    assert_eq!(node.offsets(At::new(Offset(8), era)), [8, 9]);
    let foreign = At::new(Offset(8), Era(era.0 + 1));
    let refused = node.refusal(|log| log.read_from(foreign).level(Level::Local).all());
    assert_eq!(refused, RequestError::Diverged { from: Offset(0) });
    assert!(matches!(node.refusal(|log| log.trim(foreign)), RequestError::Diverged { .. }));
}

#[test]
fn a_trim_is_exact_inside_a_batch_and_the_offsets_outlive_it() {
    let mut node = Node::create(LogOptions::until_trimmed());
    node.fill(0..3);
    assert_eq!(
        node.refusal(|log| log.trim(Offset(31))),
        RequestError::BeyondEnd { asked: Offset(31), end: Offset(30) }
    );
    for before in [15, 15, 3] {
        assert_eq!(node.run(|log| log.trim(Offset(before))).start, Offset(15));
    }
    for _ in 0..2 {
        node.turned.run_for(SECOND);
        assert_eq!(node.offsets(Start::First), Vec::from_iter(15..30));
        assert_eq!(node.offsets(Start::Time(ReplicatedMs(0))), Vec::from_iter(15..30));
        assert_eq!(
            node.refusal(|log| log.read(Offset(14)..).all()),
            RequestError::Truncated { first: Offset(15) }
        );
        node = node.restart();
    }
    let last = node.log.marks().high_water;
    node.run(|log| log.trim(Offset(30)));
    node.turned.run_for(SECOND);
    assert!(node.log.marks().low_water > last, "a trim of everything releases everything");
    node = node.restart();
    node.fill(3..4);
    assert_eq!(node.offsets(Start::First), Vec::from_iter(30..40));
}

#[test]
fn a_seal_ends_appends_and_waiting_tails_and_a_retry_keeps_its_answer() {
    let mut node = Node::create(LogOptions::until_trimmed());
    let once = SessionRef { session: node.run(|log| log.open_session(SessionKey(1))), sequence: Sequence(1) };
    let first = node.run(|log| log.append_once(once, Batch::from_iter(["a", "b"])));
    let (mut tail, end) = (node.log.tail(Start::End), Offset(2));
    assert_eq!(node.turned.run(tail.next()), Some(Ok(TailEvent::CaughtUp { end })));
    assert!(ready(tail.poll_next(&mut Context::from_waker(Waker::noop()))).is_none());
    node.turned.run_for(SECOND);
    let began = node.turned.now();
    let bounds = node.run(|log| log.seal());
    assert_eq!((bounds.end, bounds.sealed), (end, true));
    assert_eq!(node.turned.run(tail.next()), Some(Ok(TailEvent::Sealed { end })));
    assert!(node.turned.now().since(began) < SECOND, "the seal wakes the tail");
    node = node.restart();
    assert_eq!(node.run(|log| log.seal()).end, end);
    assert_eq!(node.refusal(|log| log.append("c")), RequestError::Sealed { end });
    assert_eq!(node.run(|log| log.append_once(once, Batch::from_iter(["a", "b"]))).offsets, first.offsets);
    assert_eq!(node.run(|log| log.trim(Offset(1))).start, Offset(1));
}

#[test]
fn a_deletion_ends_waiting_tails_and_removes_the_snapshots() {
    let mut node = Node::create_with(LogOptions::until_trimmed(), OffsetRecorder::default().factory());
    node.fill(0..1);
    node.run(|log| log.snapshot());
    let dir = format!("/snap/{}/", node.log.id().get());
    let has_files = |node: &Node| node.turned.world.files(NODE).iter().any(|(path, _)| path.contains(&dir));
    assert!(has_files(&node));
    let mut tail = node.log.tail(Start::End);
    node.turned.run(tail.next());
    assert!(ready(tail.poll_next(&mut Context::from_waker(Waker::noop()))).is_none());
    node.turned.run(node.turned.handles.cluster().delete_log("wal")).unwrap();
    let told = ready(tail.poll_next(&mut Context::from_waker(Waker::noop())));
    assert_eq!(told, Some(Some(Err(TailError::Failed(RequestError::LogDeleted.into())))));
    assert_eq!(node.refusal(|log| log.append("late")), RequestError::LogDeleted);
    node.turned.run_for(SECOND);
    assert!(!has_files(&node));
}

#[test]
fn a_take_over_fences_every_earlier_writer() {
    let mut node = Node::create(LogOptions::until_trimmed());
    node.fill(0..1);
    let fences = [(); 2].map(|()| {
        let writer = node.run(|log| log.take_over());
        assert_eq!(writer.end(), Offset(10));
        writer.fence().unwrap()
    });
    node = node.restart();
    let ([old, new], fenced) = (fences, |fence: Fence| AppendOptions::new().fence(fence));
    let outdated = RequestError::TokenTooOld { newest: new.token };
    assert_eq!(node.refusal(|log| log.append_with(fenced(old), "old")), outdated);
    assert_eq!(node.refusal(|log| log.trim_with(old, Offset(5))), outdated);
    assert_eq!(node.refusal(|log| log.seal_with(old)), outdated);
    assert_eq!(node.refusal(|log| log.set_cursor_with(old, "a", Offset(5), None)), outdated);
    assert_eq!(node.refusal(|log| log.trim(Offset(5))), RequestError::FenceRequired);
    assert_eq!(node.refusal(|log| log.seal()), RequestError::FenceRequired);
    assert_eq!(node.refusal(|log| log.append("unfenced")), RequestError::FenceRequired);
    assert_eq!(
        node.run(|log| log.append_with(fenced(new).expect(Offset(10)), "new")).offsets.end,
        Offset(11)
    );
    assert_eq!(node.run(|log| log.describe()).writer_token, Some(new.token));
}

#[test]
fn a_cursor_holds_trims_and_retention_back_until_it_expires() {
    let mut node = Node::create(LogOptions::until_trimmed().retention_bytes(4096));
    node.fill(0..1);
    node.run(|log| log.set_cursor_for("backup", Offset(5), 20 * SECOND));
    node.fill(1..20);
    node = node.restart();
    node.turned.run_for(5 * SECOND);
    let held = RequestError::HeldByCursor { name: "backup".parse().unwrap(), offset: Offset(5) };
    assert_eq!(node.refusal(|log| log.trim(Offset(6))), held);
    let described = node.run(|log| log.describe());
    assert!(described.bounds.start <= Offset(5) && described.cursors[0].bytes >= 195 * 100, "{described:?}");
    node.turned.run_for(30 * SECOND);
    let described = node.run(|log| log.describe());
    assert!(described.bounds.start > Offset(100) && described.cursors.is_empty(), "{described:?}");
    let first = described.bounds.start;
    assert_eq!(node.refusal(|log| log.set_cursor("late", Offset(5))), RequestError::Truncated { first });
}

/// Regression: the entry that crossed the limit was removed, even if it had all records of the log.
#[test]
fn retention_by_size_keeps_the_newest_records_of_a_packed_entry() {
    let mut node = Node::create(LogOptions::until_trimmed().retention_bytes(4096));
    node.fill(0..1);
    for run in [10..100, 100..200, 200..205] {
        let appends = Vec::from_iter(run.clone().map(|offset| node.log.append(record(offset))));
        let entries = Vec::from_iter(appends.into_iter().map(|it| node.turned.run(it).unwrap().position));
        assert_eq!(entries.first(), entries.last(), "the appends are packed");
        node.turned.run_for(5 * SECOND);
        let start = node.run(|log| log.describe()).bounds.start;
        assert_eq!(node.offsets(start), Vec::from_iter(run.start.min(100)..run.end));
    }
    node.run(|log| log.append("x".repeat(5000)));
    node.turned.run_for(5 * SECOND);
    assert_eq!(node.run(|log| log.describe()).bounds.start, Offset(205), "a larger record stays too");
}

#[test]
fn an_added_partition_begins_with_the_cursors_that_all_others_have() {
    let mut node = Node::create(LogOptions::until_trimmed().partitions(2).retention_age(SECOND));
    let cluster = node.turned.handles.cluster();
    node.run(|log| log.set_cursor("local", Offset(0)));
    for partition in node.turned.run(cluster.open_log("wal")).unwrap().partitions() {
        node.turned.run(partition.set_cursor("billing", Offset(0))).unwrap();
        node.turned.run(partition.set_cursor_for("brief", Offset(0), 60 * SECOND)).unwrap();
    }
    let grown = node.turned.run(cluster.alter_log("wal", LogChange::new().partitions(3))).unwrap();
    node.log = node.turned.handles.replica(grown.partition(2).id());
    node.fill(0..1);
    node.turned.run_for(4 * SECOND);
    let described = node.run(|log| log.describe());
    let cursors =
        Vec::from_iter(described.cursors.iter().map(|it| (it.name.as_str(), it.expires_in.is_some())));
    assert_eq!((described.bounds.start, cursors), (Offset(0), vec![("billing", false), ("brief", true)]));
}

#[test]
fn the_settings_hold_from_the_first_record_on() {
    let mut node = Node::create(LogOptions::until_trimmed().record_bytes_max(100).quota(2000));
    let too_large = RequestError::TooLarge { bytes: 101, limit: 100 };
    assert_eq!(node.refusal(|log| log.append(Batch::from_iter([vec![0; 5], vec![0; 101]]))), too_large);
    let once = SessionRef { session: node.run(|log| log.open_session(SessionKey(1))), sequence: Sequence(1) };
    let batch = || Batch::from_iter((0..20).map(record));
    let first = node.run(|log| log.append_once(once, batch()));
    assert!(matches!(
        node.refusal(|log| log.append("a")),
        RequestError::QuotaExceeded { bytes: 2000.., limit: 2000 }
    ));
    node.run(|log| log.trim(Offset(20)));
    node.run(|log| log.append("a"));
    let change = LogChange::new().record_bytes_max(Some(10));
    node.turned.run(node.turned.handles.cluster().alter_log("wal", change)).unwrap();
    assert_eq!(
        node.run(|log| log.append_once(once, batch())).offsets,
        first.offsets,
        "a retry keeps its answer"
    );
    assert_eq!(node.refusal(|log| log.append(record(0))), RequestError::TooLarge { bytes: 100, limit: 10 });
}

#[test]
fn a_bad_batch_is_refused_and_changes_nothing() {
    let mut node = Node::create(LogOptions::until_trimmed());
    let before = node.run(|log| log.describe());
    for head in [
        BatchHead::NONE,
        BatchHead::framed(2),
        BatchHead::framed(u32::MAX),
        BatchHead { format: 9, count: 1 },
    ] {
        let refused = node.refusal(|log| log.append(Batch::from_parts(head, "\x01a".into())));
        assert!(matches!(refused, RequestError::Invalid { reason: InvalidReason::Batch, .. }), "{refused}");
    }
    let oversized = Batch::from_iter([vec![0; 1 << 20], vec![0; 1 << 20]]);
    assert!(matches!(node.refusal(|log| log.append(oversized)), RequestError::TooLarge { .. }));
    assert_eq!(node.run(|log| log.describe()), before);
    node.log = node.turned.handles.replica(PartitionId::CORE);
    assert!(matches!(node.refusal(|core| core.seal()), RequestError::Invalid { .. }));
}

#[test]
fn a_full_disk_takes_few_cursors_and_the_trim_that_frees_it() {
    let mut node = Node::create(LogOptions::until_trimmed());
    let world = node.turned.world.clone();
    world.set_capacity(NODE, Some(world.disk_used(NODE) + 2 * SEGMENT));
    let large = bytes::Bytes::from(vec![7u8; 1 << 20]);
    let is_full = |error: Error| {
        matches!(error, Error::Refused(RequestError::Busy { reason: BusyReason::DiskFull, .. }))
    };
    // A full WAL first reclaims the unused ends of its segments, so fill it until a pause frees no more.
    while !node.turned.run(node.log.append(large.clone())).is_err_and(is_full) {
        node.turned.run_for(SECOND);
    }
    let taken = (0..200)
        .take_while(|n| !node.turned.run(node.log.set_cursor("a", Offset(n % 2))).is_err_and(is_full))
        .count();
    assert!((64..100).contains(&taken), "{taken} cursors were set");
    node.run(|log| log.delete_cursor("a"));
    let end = node.run(|log| log.describe()).bounds.end;
    node.run(|log| log.trim(end));
    node.turned.run_for(10 * SECOND);
    assert_eq!(node.run(|log| log.append(large)).offsets.start, end);
}

/// Keeps the offset of each record, and whether it ends its batch. The result is the record.
#[derive(Clone, Default)]
struct OffsetRecorder(Arc<Mutex<Vec<u64>>>);

impl OffsetRecorder {
    fn factory(self) -> MachineFactory {
        tidelog::machines(move |name| (name.log.as_str() == "wal").then(|| self.clone()))
    }
}

impl StateMachine for OffsetRecorder {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        for entry in batch {
            self.0
                .lock()
                .unwrap()
                .extend((entry.offsets.start.0..).zip(entry.records()).map(|(offset, _)| offset));
            entry.records().for_each(|record| results.set(entry, record));
        }
        Ok(())
    }
    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        Ok(Box::new(std::io::empty()))
    }
    fn install(&mut self, _: Applied, _: &mut dyn Read) -> state_machine::Result<()> {
        Ok(())
    }
}

#[test]
fn a_state_machine_gets_each_record_and_its_snapshot_removes_none() {
    let seen = OffsetRecorder::default();
    let mut node = Node::create_with(LogOptions::until_trimmed(), seen.clone().factory());
    let result = node.run(|log| log.append(Batch::from_iter((0..3).map(record)))).result;
    assert_eq!(result.unwrap(), record(2));
    assert_eq!(*seen.0.lock().unwrap(), [0, 1, 2]);
    let covered = node.run(|log| log.snapshot()).index;
    node.run(|log| log.append(record(3)));
    node.turned.run_for(2 * SECOND);
    assert_eq!(node.offsets(Start::First), [0, 1, 2, 3]);
    node.run(|log| log.trim(Offset(4)));
    node.turned.run_for(2 * SECOND);
    assert_eq!(node.log.marks().low_water, covered.next(), "a restart needs the record after the snapshot");
}
