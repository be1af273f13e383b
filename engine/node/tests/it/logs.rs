//! Tests the operations on a log of a single node: batches, trims, seals, writer acquisition, cursors, settings and
//! invalid input.

use crate::sim_node::{NODE, SEGMENT, SimNode, options, ready};
use std::io::Read;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::errors::{BusyReason, InvalidReason};
use tidelog::internal::Options;
use tidelog::logs::LogChange;
use tidelog::positions::OffsetAndEpoch;
use tidelog::reads::{ReplicatedMs, Start, TailError, TailEvent};
use tidelog::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use tidelog::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog::{
    Batch, ConsistencyLevel, Error, Fence, LocalReplica, LogOptions, Offset, PartitionId, Record,
    RequestError,
};
use tidelog_sim::World;
use tidelog_types::{BatchHead, RecordHeader, RecordKind, RecoveryEpoch};

const SECOND: Duration = Duration::from_secs(1);

/// A node with the log "wal", which has one partition. Its reads go to the disk.
struct Node {
    sim: SimNode,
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
        let mut sim = SimNode::open_with(World::new(1), uncached(), machines);
        let log = sim.run(sim.handles.cluster().create_log("wal", log)).unwrap();
        Node { log: sim.handles.replica(log.partition(0).id()), sim }
    }

    /// Simulates a power loss, and starts the node again.
    fn restart(self) -> Node {
        let world = self.sim.world.clone();
        let id = self.log.id();
        world.crash(NODE);
        drop(self);
        let sim = SimNode::open(world, uncached());
        Node { log: sim.handles.replica(id), sim }
    }

    fn run<T, F: Future<Output = Result<T, Error>>>(&mut self, call: impl FnOnce(&LocalReplica) -> F) -> T {
        self.sim.run(call(&self.log)).unwrap()
    }

    fn rejection<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        call: impl FnOnce(&LocalReplica) -> F,
    ) -> RequestError {
        match self.sim.run(call(&self.log)) {
            Err(Error::Rejected(error)) => error,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("the request was not rejected"),
        }
    }

    /// Appends batches of ten records, each of which contains its own offset.
    fn fill(&mut self, batches: std::ops::Range<u64>) {
        for first in batches.map(|batch| 10 * batch) {
            let appended = self.run(|log| log.append(Batch::from_iter((first..first + 10).map(record))));
            assert_eq!((appended.offsets.start, appended.offsets.len()), (Offset(first), 10));
        }
    }

    /// The offsets of the records from `from` on. The limit of one byte makes each request fetch a single batch.
    fn offsets(&mut self, from: impl Into<Start>) -> Vec<u64> {
        offsets(&self.run(|log| log.read_from(from).at_most(1).all()))
    }
}

fn record(offset: u64) -> String {
    format!("{offset:100}")
}

fn offsets(records: &[Record]) -> Vec<u64> {
    assert!(records.iter().all(|stored| stored.payload == record(stored.offset.0)), "{records:?}");
    records.iter().map(|stored| stored.offset.0).collect()
}

#[test]
fn reads_begin_and_end_inside_batches_by_offset_and_by_time() {
    let mut node = Node::create(LogOptions::until_trimmed());
    for batch in 0..3 {
        node.fill(batch..batch + 1);
        node.sim.run_for(SECOND);
        // Write an entry without records, on which a search by timestamp can land.
        node.run(|log| log.open_session(SessionKey(batch.into())));
        node.sim.run_for(SECOND);
    }
    let times: Vec<_> = node.run(|log| log.read(..).all()).iter().map(|record| record.timestamp.0).collect();
    // The second round runs after a restart.
    for _ in 0..2 {
        let page = node.run(|log| log.read_page(Offset(7)..Offset(23), ConsistencyLevel::Linearizable));
        assert_eq!((offsets(&page.records), page.next.offset), (Vec::from_iter(7..23), Offset(23)));
        for (time, first) in
            [(0, 0), (times[10], 10), (times[10] + 1, 20), (times[20] + 1, 30), (u64::MAX, 30)]
        {
            assert_eq!(node.offsets(Start::Time(ReplicatedMs(time))), Vec::from_iter(first..30), "at {time}");
        }
        assert!(node.offsets(Start::End).is_empty() && node.offsets(Offset(30)).is_empty());
        let beyond_end_error = RequestError::BeyondEnd { requested: Offset(31), end: Offset(30) };
        assert_eq!(node.rejection(|log| log.read(Offset(31)..).all()), beyond_end_error);
        node = node.restart();
    }
    node.fill(3..4);
}

/// Regression test: the kernel accepts writes to deleted files, so the node kept acknowledging appends.
#[test]
fn node_exits_when_its_files_are_deleted() {
    for with_append in [false, true] {
        let mut node = Node::create(LogOptions::until_trimmed());
        node.sim.run_for(2 * SECOND);
        let world = node.sim.world.clone();
        let deleted_at = node.sim.now();
        world.files(NODE).iter().for_each(|(path, _)| assert!(world.remove(NODE, path)));
        let _append = with_append.then(|| node.log.append("lost"));
        let error = node.sim.run_until_error().to_string();
        assert!(error.contains("was deleted while the node was running"), "{error}");
        assert!(node.sim.now().since(deleted_at) < if with_append { SECOND } else { 6 * SECOND });
    }
}

/// Regression test: a replica that could not read a trim entry served the trimmed records again.
#[test]
fn records_before_corrupt_trim_are_not_served() {
    for trims_again in [false, true] {
        let mut node = Node::create(LogOptions::until_trimmed());
        node.fill(0..1);
        node.run(|log| log.trim(Offset(5)));
        node.fill(1..2);
        if trims_again {
            node.run(|log| log.trim(Offset(7)));
        }
        node.sim.run_for(2 * SECOND);
        let world = node.sim.world.clone();
        let id = node.log.id();
        world.crash(NODE);
        drop(node);
        let is_trim = |bytes: &[u8]| {
            RecordHeader::decode(bytes).is_ok_and(|header| header.kind == RecordKind::LogStart)
        };
        let trim_location = world.files(NODE).into_iter().find_map(|(path, _)| {
            let bytes = world.read_raw(NODE, &path)?;
            Some((path, (0..bytes.len().min(1 << 18)).step_by(8).find(|offset| is_trim(&bytes[*offset..]))?))
        });
        assert!(trim_location.is_some_and(|(path, offset)| world.flip_bit(NODE, path, offset as u64 + 20)));

        let mut sim = SimNode::start(world, uncached(), no_machines());
        sim.run_for(SECOND);
        let mut node = Node { log: sim.handles.replica(id), sim };
        assert_eq!(node.offsets(Offset(10)), Vec::from_iter(10..20));
        for consistency in [ConsistencyLevel::Local, ConsistencyLevel::Linearizable] {
            match node.sim.run(node.log.read_page(.., consistency)) {
                Ok(page) => assert_eq!((offsets(&page.records), trims_again), (vec![7, 8, 9], true)),
                Err(error) => assert!(!trims_again && error.to_string().contains("is corrupt"), "{error}"),
            }
        }
    }
}

/// A disaster recovery may reuse offsets, so it starts a new recovery epoch. This position names an epoch that the log
/// never had.
#[test]
fn position_from_unknown_recovery_epoch_is_rejected_as_diverged() {
    let mut node = Node::create(LogOptions::until_trimmed());
    node.fill(0..1);
    let recovery_epoch = node.run(|log| log.describe()).bounds.recovery_epoch;
    assert_eq!(node.offsets(OffsetAndEpoch::new(Offset(8), recovery_epoch)), [8, 9]);
    let foreign_position = OffsetAndEpoch::new(Offset(8), RecoveryEpoch(recovery_epoch.0 + 1));
    let rejected =
        node.rejection(|log| log.read_from(foreign_position).consistency(ConsistencyLevel::Local).all());
    assert_eq!(rejected, RequestError::Diverged { from: Offset(0) });
    assert!(matches!(node.rejection(|log| log.trim(foreign_position)), RequestError::Diverged { .. }));
}

#[test]
fn trim_is_exact_inside_batch_and_preserves_offsets() {
    let mut node = Node::create(LogOptions::until_trimmed());
    node.fill(0..3);
    assert_eq!(
        node.rejection(|log| log.trim(Offset(31))),
        RequestError::BeyondEnd { requested: Offset(31), end: Offset(30) }
    );
    for before in [15, 15, 3] {
        assert_eq!(node.run(|log| log.trim(Offset(before))).start, Offset(15));
    }
    for _ in 0..2 {
        node.sim.run_for(SECOND);
        assert_eq!(node.offsets(Start::First), Vec::from_iter(15..30));
        assert_eq!(node.offsets(Start::Time(ReplicatedMs(0))), Vec::from_iter(15..30));
        assert_eq!(
            node.rejection(|log| log.read(Offset(14)..).all()),
            RequestError::Truncated { first: Offset(15) }
        );
        node = node.restart();
    }
    let last_index = node.log.watermarks().high_water;
    node.run(|log| log.trim(Offset(30)));
    node.sim.run_for(SECOND);
    assert!(node.log.watermarks().low_water > last_index, "a trim of everything releases everything");
    node = node.restart();
    node.fill(3..4);
    assert_eq!(node.offsets(Start::First), Vec::from_iter(30..40));
}

#[test]
fn seal_ends_appends_and_tails_but_still_deduplicates_retries() {
    let mut node = Node::create(LogOptions::until_trimmed());
    let session_ref =
        SessionRef { session: node.run(|log| log.open_session(SessionKey(1))), sequence: Sequence(1) };
    let first_attempt = node.run(|log| log.append_once(session_ref, Batch::from_iter(["a", "b"])));
    let mut tail = node.log.tail(Start::End);
    let end = Offset(2);
    assert_eq!(node.sim.run(tail.next()), Some(Ok(TailEvent::CaughtUp { end })));
    assert!(ready(tail.poll_next(&mut Context::from_waker(Waker::noop()))).is_none());
    node.sim.run_for(SECOND);
    let started_at = node.sim.now();
    let bounds = node.run(|log| log.seal());
    assert_eq!((bounds.end, bounds.sealed), (end, true));
    assert_eq!(node.sim.run(tail.next()), Some(Ok(TailEvent::Sealed { end })));
    assert!(node.sim.now().since(started_at) < SECOND, "the seal wakes the tail");
    node = node.restart();
    assert_eq!(node.run(|log| log.seal()).end, end);
    assert_eq!(node.rejection(|log| log.append("c")), RequestError::Sealed { end });
    assert_eq!(
        node.run(|log| log.append_once(session_ref, Batch::from_iter(["a", "b"]))).offsets,
        first_attempt.offsets
    );
    assert_eq!(node.run(|log| log.trim(Offset(1))).start, Offset(1));
}

#[test]
fn deletion_ends_waiting_tails_and_removes_snapshots() {
    let mut node = Node::create_with(LogOptions::until_trimmed(), OffsetRecorder::default().factory());
    node.fill(0..1);
    node.run(|log| log.snapshot());
    let dir = format!("/snap/{}/", node.log.id().get());
    let has_files = |node: &Node| node.sim.world.files(NODE).iter().any(|(path, _)| path.contains(&dir));
    assert!(has_files(&node));
    let mut tail = node.log.tail(Start::End);
    node.sim.run(tail.next());
    assert!(ready(tail.poll_next(&mut Context::from_waker(Waker::noop()))).is_none());
    node.sim.run(node.sim.handles.cluster().delete_log("wal")).unwrap();
    let event = ready(tail.poll_next(&mut Context::from_waker(Waker::noop())));
    assert_eq!(event, Some(Some(Err(TailError::Failed(RequestError::LogDeleted.into())))));
    assert_eq!(node.rejection(|log| log.append("late")), RequestError::LogDeleted);
    node.sim.run_for(SECOND);
    assert!(!has_files(&node));
}

#[test]
fn acquire_writer_fences_every_earlier_writer() {
    let mut node = Node::create(LogOptions::until_trimmed());
    node.fill(0..1);
    let fences = [(); 2].map(|()| {
        let writer = node.run(|log| log.acquire_writer());
        assert_eq!(writer.end(), Offset(10));
        writer.fence().unwrap()
    });
    node = node.restart();
    let [old_fence, new_fence] = fences;
    let fenced = |fence: Fence| AppendOptions::new().fence(fence);
    let outdated_error = RequestError::TokenTooOld { newest: new_fence.token };
    assert_eq!(node.rejection(|log| log.append_with(fenced(old_fence), "old")), outdated_error);
    assert_eq!(node.rejection(|log| log.trim_with(old_fence, Offset(5))), outdated_error);
    assert_eq!(node.rejection(|log| log.seal_with(old_fence)), outdated_error);
    assert_eq!(node.rejection(|log| log.set_cursor_with(old_fence, "a", Offset(5), None)), outdated_error);
    assert_eq!(node.rejection(|log| log.trim(Offset(5))), RequestError::FenceRequired);
    assert_eq!(node.rejection(|log| log.seal()), RequestError::FenceRequired);
    assert_eq!(node.rejection(|log| log.append("unfenced")), RequestError::FenceRequired);
    assert_eq!(
        node.run(|log| log.append_with(fenced(new_fence).expect(Offset(10)), "new")).offsets.end,
        Offset(11)
    );
    assert_eq!(node.run(|log| log.describe()).writer_token, Some(new_fence.token));
}

#[test]
fn cursor_blocks_trims_and_retention_until_it_expires() {
    let mut node = Node::create(LogOptions::until_trimmed().retention_bytes(4096));
    node.fill(0..1);
    node.run(|log| log.set_cursor_for("backup", Offset(5), 20 * SECOND));
    node.fill(1..20);
    node = node.restart();
    node.sim.run_for(5 * SECOND);
    let cursor_error = RequestError::HeldByCursor { name: "backup".parse().unwrap(), offset: Offset(5) };
    assert_eq!(node.rejection(|log| log.trim(Offset(6))), cursor_error);
    let description = node.run(|log| log.describe());
    assert!(
        description.bounds.start <= Offset(5) && description.cursors[0].bytes >= 195 * 100,
        "{description:?}"
    );
    node.sim.run_for(30 * SECOND);
    let description = node.run(|log| log.describe());
    assert!(description.bounds.start > Offset(100) && description.cursors.is_empty(), "{description:?}");
    let first = description.bounds.start;
    assert_eq!(node.rejection(|log| log.set_cursor("late", Offset(5))), RequestError::Truncated { first });
}

/// Regression test: the entry that crossed the size limit was removed, even if it contained all of the log's records.
/// Here an entry has many records, because appends that arrive together are packed into one entry.
#[test]
fn size_retention_keeps_newest_records_of_packed_entry() {
    let mut node = Node::create(LogOptions::until_trimmed().retention_bytes(4096));
    node.fill(0..1);
    for range in [10..100, 100..200, 200..205] {
        let appends = Vec::from_iter(range.clone().map(|offset| node.log.append(record(offset))));
        let entries =
            Vec::from_iter(appends.into_iter().map(|append| node.sim.run(append).unwrap().position));
        assert_eq!(entries.first(), entries.last(), "the appends are packed");
        node.sim.run_for(5 * SECOND);
        let start = node.run(|log| log.describe()).bounds.start;
        assert_eq!(node.offsets(start), Vec::from_iter(range.start.min(100)..range.end));
    }
    node.run(|log| log.append("x".repeat(5000)));
    node.sim.run_for(5 * SECOND);
    assert_eq!(
        node.run(|log| log.describe()).bounds.start,
        Offset(205),
        "a record above the limit is retained too"
    );
}

#[test]
fn added_partition_inherits_cursors_common_to_all_partitions() {
    let mut node = Node::create(LogOptions::until_trimmed().partitions(2).retention_age(SECOND));
    let cluster = node.sim.handles.cluster();
    node.run(|log| log.set_cursor("local", Offset(0)));
    for partition in node.sim.run(cluster.open_log("wal")).unwrap().partitions() {
        node.sim.run(partition.set_cursor("billing", Offset(0))).unwrap();
        node.sim.run(partition.set_cursor_for("brief", Offset(0), 60 * SECOND)).unwrap();
    }
    let grown_log = node.sim.run(cluster.alter_log("wal", LogChange::new().partitions(3))).unwrap();
    node.log = node.sim.handles.replica(grown_log.partition(2).id());
    node.fill(0..1);
    node.sim.run_for(4 * SECOND);
    let description = node.run(|log| log.describe());
    let cursors = Vec::from_iter(
        description.cursors.iter().map(|cursor| (cursor.name.as_str(), cursor.expires_in.is_some())),
    );
    assert_eq!((description.bounds.start, cursors), (Offset(0), vec![("billing", false), ("brief", true)]));
}

#[test]
fn settings_apply_from_first_record() {
    let mut node = Node::create(LogOptions::until_trimmed().record_bytes_max(100).quota(2000));
    let too_large = RequestError::TooLarge { bytes: 101, limit: 100 };
    assert_eq!(node.rejection(|log| log.append(Batch::from_iter([vec![0; 5], vec![0; 101]]))), too_large);
    let session_ref =
        SessionRef { session: node.run(|log| log.open_session(SessionKey(1))), sequence: Sequence(1) };
    let batch = || Batch::from_iter((0..20).map(record));
    let first_attempt = node.run(|log| log.append_once(session_ref, batch()));
    assert!(matches!(
        node.rejection(|log| log.append("a")),
        RequestError::QuotaExceeded { bytes: 2000.., limit: 2000 }
    ));
    node.run(|log| log.trim(Offset(20)));
    node.run(|log| log.append("a"));
    let change = LogChange::new().record_bytes_max(Some(10));
    node.sim.run(node.sim.handles.cluster().alter_log("wal", change)).unwrap();
    assert_eq!(
        node.run(|log| log.append_once(session_ref, batch())).offsets,
        first_attempt.offsets,
        "a retry gets the original response"
    );
    assert_eq!(node.rejection(|log| log.append(record(0))), RequestError::TooLarge { bytes: 100, limit: 10 });
}

#[test]
fn invalid_batch_is_rejected_and_changes_nothing() {
    let mut node = Node::create(LogOptions::until_trimmed());
    let description_before = node.run(|log| log.describe());
    for head in [
        BatchHead::NONE,
        BatchHead::framed(2),
        BatchHead::framed(u32::MAX),
        BatchHead { format: 9, count: 1 },
    ] {
        let rejected = node.rejection(|log| log.append(Batch::from_parts(head, "\x01a".into())));
        assert!(matches!(rejected, RequestError::Invalid { reason: InvalidReason::Batch, .. }), "{rejected}");
    }
    let oversized = Batch::from_iter([vec![0; 1 << 20], vec![0; 1 << 20]]);
    assert!(matches!(node.rejection(|log| log.append(oversized)), RequestError::TooLarge { .. }));
    let mut description = node.run(|log| log.describe());
    // The time and the free space of the disk change by themselves.
    description.time = description_before.time;
    description.cycle_room_bytes = description_before.cycle_room_bytes;
    assert_eq!(description, description_before);
    node.log = node.sim.handles.replica(PartitionId::CORE);
    assert!(matches!(node.rejection(|core| core.seal()), RequestError::Invalid { .. }));
}

#[test]
fn full_disk_limits_cursor_updates_and_accepts_trim() {
    let mut node = Node::create(LogOptions::until_trimmed());
    let world = node.sim.world.clone();
    world.set_capacity(NODE, Some(world.disk_used(NODE) + 2 * SEGMENT));
    let large_record = bytes::Bytes::from(vec![7u8; 1 << 20]);
    let is_full = |error: Error| {
        matches!(error, Error::Rejected(RequestError::Busy { reason: BusyReason::DiskFull, .. }))
    };
    // A full WAL first reclaims the unused ends of its segments, so fill it until a pause frees no more.
    while !node.sim.run(node.log.append(large_record.clone())).is_err_and(is_full) {
        node.sim.run_for(SECOND);
    }
    let accepted_count = (0..200)
        .take_while(|n| !node.sim.run(node.log.set_cursor("a", Offset(n % 2))).is_err_and(is_full))
        .count();
    assert!((64..100).contains(&accepted_count), "{accepted_count} cursors were set");
    node.run(|log| log.delete_cursor("a"));
    let end = node.run(|log| log.describe()).bounds.end;
    node.run(|log| log.trim(end));
    node.sim.run_for(10 * SECOND);
    assert_eq!(node.run(|log| log.append(large_record)).offsets.start, end);
}

/// Records the offset of each applied record. Each record is its own result.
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
            entry.records_with_offsets().for_each(|(offset, record)| results.set(offset, record));
        }
        Ok(())
    }
    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        Ok(Box::new(std::io::empty()))
    }
    fn install(&mut self, _: Applied, _: &mut dyn Read) -> state_machine::Result<()> {
        Ok(())
    }
}

#[test]
fn state_machine_gets_each_record_and_snapshot_removes_none() {
    let recorder = OffsetRecorder::default();
    let mut node = Node::create_with(LogOptions::until_trimmed(), recorder.clone().factory());
    let appended = node.run(|log| log.append(Batch::from_iter((0..3).map(record))));
    assert!(appended.results().map(Result::unwrap).eq((0..3).map(record)));
    assert_eq!(*recorder.0.lock().unwrap(), [0, 1, 2]);
    let covered_index = node.run(|log| log.snapshot()).index;
    node.run(|log| log.append(record(3)));
    node.sim.run_for(2 * SECOND);
    assert_eq!(node.offsets(Start::First), [0, 1, 2, 3]);
    node.run(|log| log.trim(Offset(4)));
    node.sim.run_for(2 * SECOND);
    assert_eq!(
        node.log.watermarks().low_water,
        covered_index.next(),
        "a restart needs the record after the snapshot"
    );
}
