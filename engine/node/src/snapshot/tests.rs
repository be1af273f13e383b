//! Tests the snapshots and the log start of a single node on the simulated disk. Snapshots are taken, restored,
//! interrupted at every step, and corrupted.
//!
//! A snapshot file is *marked* once the WAL has the record that makes it take effect. The simulated node has the ID 1,
//! and the numbered invariants are those of `docs/internals/invariants.md`.

mod faults;
mod results;

use super::files;
use crate::config::Config;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::inbox_receiver::inbox;
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::retention::RetentionOptions;
use crate::model::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use crate::model::transport::NoTransport;
use crate::node::Node;
use crate::request::{
    Admin, AdminReply, ConsistencyLevel, InvalidReason, Operation, Read, Reply, Request, RequestError,
    Response, Start, Write,
};
use crate::shard::TickOutcome;
use bytes::Bytes;
use std::io::Cursor;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{CrashPoint, SimIo, World};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{AppendOptions, Index, Offset, PartitionId, Sequence, SessionId, SessionKey, SessionRef};

/// The partition under test.
pub(crate) const P: PartitionId = PartitionId(0);
const DIR: &str = "/data/node";

/// All applied entries, and how many of them the current process has applied.
#[derive(Clone, Default)]
struct AppliedEntries {
    /// The index and the payload of each entry.
    entries: Vec<(u64, Vec<u8>)>,
    applied_since_start: u64,
    /// The number of zeros appended to a snapshot, so that it spans several chunks.
    padding: usize,
    /// Whether the state machine runs on the shard's thread instead of an apply thread.
    on_shard: bool,
}

#[derive(Clone, Default)]
struct RecordingMachine(Arc<Mutex<AppliedEntries>>);

impl StateMachine for RecordingMachine {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        let mut applied = self.0.lock().unwrap();
        for entry in batch {
            assert!(
                applied.entries.last().is_none_or(|(last_index, _)| *last_index < entry.index.0),
                "applied twice"
            );
            applied.entries.push((entry.index.0, entry.records().flatten().copied().collect()));
            applied.applied_since_start += 1;
            results.set(entry.offsets.start, (applied.entries.len() as u64).to_le_bytes());
        }
        Ok(())
    }
    fn snapshot(&mut self) -> state_machine::Result<Snapshot> {
        let mut out = Vec::new();
        for (index, payload) in &self.0.lock().unwrap().entries {
            out.extend_from_slice(&index.to_le_bytes());
            out.extend_from_slice(&(payload.len() as u64).to_le_bytes());
            out.extend_from_slice(payload);
        }
        out.resize(out.len() + self.0.lock().unwrap().padding, 0);
        Ok(Box::new(Cursor::new(out)))
    }
    fn install(&mut self, at: Applied, snapshot: &mut dyn std::io::Read) -> state_machine::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        let mut unread_bytes = &bytes[..];
        let mut entries = Vec::new();
        // An index of zero is the beginning of the padding.
        while let Some((index, tail)) =
            unread_bytes.split_first_chunk::<8>().filter(|(index, _)| **index != [0; 8])
        {
            let (len, tail) = tail.split_first_chunk::<8>().unwrap();
            let (payload, tail) = tail.split_at(u64::from_le_bytes(*len) as usize);
            entries.push((u64::from_le_bytes(*index), payload.to_vec()));
            unread_bytes = tail;
        }
        assert!(entries.last().is_none_or(|(last_index, _)| *last_index <= at.position.index.0));
        *self.0.lock().unwrap() = AppliedEntries { entries, ..AppliedEntries::default() };
        Ok(())
    }
    fn runs_on_shard(&self) -> bool {
        self.0.lock().unwrap().on_shard
    }
}

pub(crate) fn options(retention: RetentionOptions) -> Options {
    // Disable scrubbing and short segments, which would soon be rolled, because tests count the WAL's
    // operations and expect a fault at one of them to hit a write.
    let mut options = Options { starts_small: false, retention, ..Options::from(&Config::single(DIR)) };
    (options.scrub.rate, options.wal.segment_size) = (0, 8192 + (10 << 20));
    options
}

pub(crate) fn default_retention() -> RetentionOptions {
    RetentionOptions {
        snapshot_every: u64::MAX,
        snapshot_interval: None,
        follower_bytes: 0,
        follower_age: Duration::ZERO,
        fetcher_bytes: u64::MAX,
        removed_age: Duration::ZERO,
    }
}

/// One run of the node's process.
pub(crate) struct Process {
    pub(crate) io: SimIo,
    pub(crate) node: Node,
    pub(crate) inbox: Inbox,
    state_machine: RecordingMachine,
    pub(crate) wait: Wait,
}

impl Process {
    /// Opens the node, and waits until everything is applied. Returns `None` if the simulated machine lost power in the
    /// meantime.
    pub(crate) fn open_with(
        world: &World,
        options: Options,
        has_state_machines: bool,
    ) -> Option<Result<Process, Error>> {
        Process::open_with_state_machine(world, options, has_state_machines, RecordingMachine::default())
    }

    fn open_with_state_machine(
        world: &World,
        options: Options,
        has_state_machines: bool,
        state_machine: RecordingMachine,
    ) -> Option<Result<Process, Error>> {
        let mut io = world.boot(1);
        let (inbox, commands) = inbox(256, tidelog_io::Io::waker(&io), Arc::default());
        let state_machine_of_p = state_machine.clone();
        let factory = Box::new(move |name: &crate::embedded::PartitionName| {
            let state_machine =
                if name.id == P { state_machine_of_p.clone() } else { RecordingMachine::default() };
            has_state_machines.then(|| Box::new(state_machine) as Box<dyn StateMachine>)
        });
        let node = Node::open(&mut io, options, Box::new(NoTransport), commands, factory);
        if !io.is_alive() {
            return None;
        }
        let mut process = match node {
            Ok(node) => Process { io, node, inbox, state_machine, wait: Wait::No },
            Err(error) => return Some(Err(error)),
        };
        while !process.node.shard().is_settled() {
            if let Err(error) = process.try_tick()? {
                return Some(Err(error));
            }
        }
        Some(Ok(process))
    }

    /// Runs one tick. Returns `None` if the simulated machine lost power.
    pub(crate) fn tick(&mut self) -> Option<()> {
        self.try_tick().map(|result| result.unwrap())
    }

    fn try_tick(&mut self) -> Option<Result<(), Error>> {
        match self.node.tick(&mut self.io, self.wait) {
            _ if !self.io.is_alive() => return None,
            Ok(TickOutcome::WakeAt(at)) => self.wait = Wait::Until(at),
            Ok(TickOutcome::Stopped) => panic!("the node stopped without being asked to"),
            Err(error) => return Some(Err(error)),
        }
        self.check_low_water();
        Some(Ok(()))
    }

    /// Checks invariant 10: the low-water mark passes only entries that a snapshot or the log start covers.
    fn check_low_water(&self) {
        let Some(replica) = self.node.shard().replica(P) else { return };
        let first_uncovered = replica.log().snapshot().index.next().max(replica.durability().log_start());
        assert!(
            replica.watermarks().low_water <= first_uncovered,
            "invariant 10: {:?}, {first_uncovered}",
            replica.watermarks()
        );
    }

    pub(crate) fn request(&mut self, request: Request) -> Option<Response> {
        let mut pending = self.inbox.request(request);
        loop {
            match pending.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(response) => return Some(response),
                Poll::Pending => self.tick()?,
            }
        }
    }

    fn append_in_session(&mut self, session: Option<SessionRef>, payload: &[u8]) -> Option<Index> {
        match self.request(append(session, payload))? {
            Ok(Reply::Appended { position, .. }) => Some(position.index),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn append(&mut self, payload: &[u8]) -> Option<Index> {
        self.append_in_session(None, payload)
    }

    /// Requests a snapshot, keeps appending until it completes, and trims the records that it covers.
    fn snapshot(&mut self, acked_indexes: &mut Vec<u64>) -> Option<Index> {
        let mut pending = self.inbox.request(Request::Admin(Admin::Snapshot { partition: P }));
        loop {
            match pending.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(Reply::Admin(AdminReply::Snapshot { covered, .. }))) => {
                    self.trim(offset_at(acked_indexes, covered.index.0 + 1))?;
                    return Some(covered.index);
                }
                Poll::Ready(other) => panic!("{other:?}"),
                Poll::Pending => append_records(self, acked_indexes, 1)?,
            }
        }
    }

    /// Trims the log, and gives the low-water mark time to follow.
    fn trim(&mut self, before_offset: u64) -> Option<()> {
        let operation = Operation::Trim { before: Offset(before_offset).into(), by: Default::default() };
        self.request(Request::operate(P, operation))?.unwrap();
        self.run_for(Duration::from_millis(200))
    }

    /// Trims all records, so that only the snapshot determines which entries are retained.
    fn trim_all(&mut self) {
        self.trim(self.node.status().partitions[0].end.0).unwrap();
    }

    fn request_snapshot(&mut self) -> Response {
        self.request(Request::Admin(Admin::Snapshot { partition: P })).unwrap()
    }

    /// Simulates a power loss.
    pub(crate) fn crash(self, world: &World) {
        world.crash(1);
    }

    /// The number of WAL failures that are attributed to the disk.
    pub(crate) fn failures(&self) -> usize {
        self.node.shard().failures()
    }

    fn marked_file(&self) -> String {
        files::file_name(self.node.shard().replica(P).unwrap().log().snapshot())
    }

    fn low_water(&self) -> u64 {
        self.node.shard().replica(P).map_or(0, |replica| replica.watermarks().low_water.0)
    }

    fn snapshot_index(&self) -> u64 {
        self.node.shard().replica(P).map_or(0, |replica| replica.log().snapshot().index.0)
    }

    fn read(&mut self, from: u64) -> Option<Response> {
        self.request(read(Offset(from).into(), 1 << 20))
    }

    pub(crate) fn run_for(&mut self, time: Duration) -> Option<()> {
        let end = tidelog_io::Io::clock(&self.io).now.after(time);
        while tidelog_io::Io::clock(&self.io).now < end {
            self.tick()?;
        }
        Some(())
    }
}

pub(crate) fn read(from: Start, bytes_max: u32) -> Request {
    let consistency = ConsistencyLevel::Local;
    let wait_policy = Default::default();
    Request::Read(Read::Records {
        partition: P,
        from,
        to: None,
        bytes_max,
        is_strict: false,
        consistency,
        wait_policy,
    })
}

fn append(session: Option<SessionRef>, payload: &[u8]) -> Request {
    let options = session.map_or(AppendOptions::new(), |session| AppendOptions::new().session(session));
    Request::append(P, options, Bytes::copy_from_slice(payload).into())
}

/// The offset of the first record in an entry at or after `index`. `acked_indexes` has the entry indexes of all
/// records.
fn offset_at(acked_indexes: &[u64], index: u64) -> u64 {
    acked_indexes.partition_point(|acked_index| *acked_index < index) as u64
}

fn truncated(first: u64) -> RequestError {
    RequestError::Truncated { first: Offset(first) }
}

fn payload(number: usize) -> Vec<u8> {
    let mut bytes = vec![number as u8; 3000];
    bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
    bytes
}

fn append_records(process: &mut Process, acked_indexes: &mut Vec<u64>, count: usize) -> Option<()> {
    for _ in 0..count {
        let acked_index = process.append(&payload(acked_indexes.len()))?;
        acked_indexes.push(acked_index.0);
    }
    Some(())
}

fn snapshot_files(world: &World) -> Vec<String> {
    let dir = DataDir::new(DIR).snapshots(P).display().to_string();
    let file_name = |(path, _): (String, u64)| path.strip_prefix(&format!("{dir}/")).map(String::from);
    world.files(1).into_iter().filter_map(file_name).collect()
}

fn open_node(world: &World, retention: RetentionOptions) -> Process {
    Process::open_with(world, options(retention), true).expect("no power loss").expect("the node opens")
}

fn open_error(world: &World) -> String {
    match Process::open_with(world, options(default_retention()), true).expect("no power loss") {
        Ok(_) => panic!("the node opened unexpectedly"),
        Err(error) => error.to_string(),
    }
}

/// Checks what must hold after any restart: all acknowledged entries were applied exactly once and in order.
fn assert_acked_applied(process: &Process, acked_indexes: &[u64]) {
    let applied = process.state_machine.0.lock().unwrap();
    for (number, (acked_index, entry)) in acked_indexes.iter().zip(&applied.entries).enumerate() {
        assert_eq!((*acked_index, &payload(number)), (entry.0, &entry.1), "record {number}");
    }
    assert!(
        applied.entries.len() >= acked_indexes.len(),
        "{} of {} acknowledged",
        applied.entries.len(),
        acked_indexes.len()
    );
    assert!(applied.entries.len() <= acked_indexes.len() + 1, "at most one append was in flight");
}

#[test]
fn restart_recovers_from_snapshot() {
    let world = World::new(1);
    let mut process = open_node(&world, default_retention());
    let mut acked_indexes = Vec::new();
    append_records(&mut process, &mut acked_indexes, 60).unwrap();
    let open = Write::OpenSession { partition: P, key: SessionKey(7), terms: Default::default() };
    let session = match process.request(Request::Write(open)).unwrap() {
        Ok(Reply::SessionOpened { session, .. }) => session,
        other => panic!("{other:?}"),
    };
    let in_session =
        |session: SessionId, sequence| Some(SessionRef { session, sequence: Sequence(sequence) });
    let session_payload = payload(acked_indexes.len());
    let session_append_index = process.append_in_session(in_session(session, 1), &session_payload).unwrap();
    acked_indexes.push(session_append_index.0);
    let covered_index = process.snapshot(&mut acked_indexes).unwrap();
    assert!(covered_index >= session_append_index);
    assert_eq!((process.snapshot_index(), process.low_water()), (covered_index.0, covered_index.0 + 1));
    let entries_after_snapshot =
        acked_indexes.iter().filter(|acked_index| **acked_index > covered_index.0).count() as u64;
    assert!(entries_after_snapshot > 0, "appends continued during the snapshot");
    let first_offset = offset_at(&acked_indexes, covered_index.0 + 1);
    assert_eq!(process.read(first_offset - 1).unwrap().unwrap_err(), truncated(first_offset));
    assert!(process.read(first_offset).unwrap().is_ok());
    assert_eq!(snapshot_files(&world).len(), 1);

    process.crash(&world);
    let mut process = open_node(&world, default_retention());
    assert_acked_applied(&process, &acked_indexes);
    assert_eq!((process.snapshot_index(), process.low_water()), (covered_index.0, covered_index.0 + 1));
    assert_eq!(
        process.state_machine.0.lock().unwrap().applied_since_start,
        entries_after_snapshot,
        "entries that the snapshot covers are not applied again"
    );
    assert_eq!(
        process.append_in_session(in_session(session, 1), &session_payload).unwrap(),
        session_append_index,
        "a retry gets its original index, although that entry has been trimmed"
    );
    let rejected =
        process.request(append(in_session(session, 1), b"another payload under the same sequence"));
    assert_eq!(rejected.unwrap(), Err(RequestError::SequenceReused { offset: Offset(60) }));
    assert_eq!(process.read(0).unwrap().unwrap_err(), truncated(first_offset));

    // A new snapshot replaces the first.
    let next_covered_index = process.snapshot(&mut acked_indexes).unwrap();
    assert!(next_covered_index > covered_index);
    process.run_for(Duration::from_millis(50)).unwrap();
    assert_eq!(snapshot_files(&world), [process.marked_file()]);
    process.run_for(Duration::from_millis(50)).unwrap();
    let repeated_response = process.request_snapshot();
    assert!(
        matches!(repeated_response, Ok(Reply::Admin(AdminReply::Snapshot { .. }))),
        "{repeated_response:?}"
    );
}

/// The workload of the power-loss test. Its observations survive a power loss.
#[derive(Default)]
struct Script {
    acked_indexes: Vec<u64>,
    /// The last index that the newest acknowledged snapshot covers.
    covered_index: u64,
    low_water: u64,
    /// The numbers of the first and the last disk operation at which the test cuts the power.
    crash_range: (u64, u64),
}

impl Script {
    fn run(&mut self, world: &World, process: &mut Process) -> Option<()> {
        append_records(process, &mut self.acked_indexes, 40)?;
        self.covered_index = process.snapshot(&mut self.acked_indexes)?.0;
        append_records(process, &mut self.acked_indexes, 20)?;
        self.low_water = process.low_water();
        self.crash_range.0 = world.disk_ops(1);
        self.covered_index = process.snapshot(&mut self.acked_indexes)?.0;
        for _ in 0..20 {
            self.low_water = process.low_water();
            append_records(process, &mut self.acked_indexes, 1)?;
        }
        self.low_water = process.low_water();
        self.crash_range.1 = world.disk_ops(1);
        Some(())
    }
}

#[test]
#[ignore = "exhaustive search: `.ci/long` runs it"]
fn power_loss_at_any_operation_leaves_old_or_new_snapshot() {
    // A first run without a power loss finds the range of disk operations at which to cut the power.
    let world = World::new(5);
    let mut process = open_node(&world, default_retention());
    let mut script = Script::default();
    script.run(&world, &mut process).expect("no power loss");
    let (from, to) = script.crash_range;
    assert!(to - from > 20, "{from}..{to}");
    let mut old_snapshot_count = 0;
    let mut new_snapshot_count = 0;
    for crash_op in from..=to {
        for crash_point in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After] {
            let world = World::new(5);
            world.crash_at(1, crash_op, crash_point);
            let mut process = open_node(&world, default_retention());
            let mut script = Script::default();
            let completed = script.run(&world, &mut process);
            assert!(completed.is_none() || crash_op == to, "{crash_op} {crash_point:?}");
            if completed.is_some() {
                continue;
            }
            drop(process);
            // Crash once more during the recovery, then recover fully.
            world.crash_at(1, crash_op % 7, crash_point);
            let reopened = Process::open_with(&world, options(default_retention()), true);
            if let Some(process) = reopened {
                let mut process = process.expect("the node opens");
                while process.append(b"until the power goes").is_some() {}
                continue; // these extra appends are outside this test's model
            }
            let mut process = open_node(&world, default_retention());
            assert_acked_applied(&process, &script.acked_indexes);
            let context = format!("boundary {crash_op} {crash_point:?}");
            assert!(
                process.snapshot_index() >= script.covered_index,
                "{context}: an acknowledged snapshot survives"
            );
            assert!(process.low_water() >= script.low_water, "{context}: low-water went back (invariant 2)");
            let marked_file_name = process.marked_file();
            assert_eq!(snapshot_files(&world), [marked_file_name], "{context}: unmarked files are removed");
            if process.snapshot_index() > script.covered_index {
                new_snapshot_count += 1
            } else {
                old_snapshot_count += 1
            }
            // The node keeps working from there.
            let mut acked_indexes: Vec<u64> = process
                .state_machine
                .0
                .lock()
                .unwrap()
                .entries
                .iter()
                .map(|(acked_index, _)| *acked_index)
                .collect();
            let covered_index = process.snapshot(&mut acked_indexes).expect("no power loss");
            assert!(covered_index.0 > script.covered_index);
        }
    }
    assert!(
        old_snapshot_count > 10 && new_snapshot_count > 3,
        "both sides of the commit point were reached: {old_snapshot_count} {new_snapshot_count}"
    );
}

#[test]
fn corrupt_snapshot_file_is_reported_and_never_served() {
    let world = World::new(3);
    let mut process = open_node(&world, default_retention());
    append_records(&mut process, &mut Vec::new(), 60).unwrap();
    let covered = match process.request_snapshot() {
        Ok(Reply::Admin(AdminReply::Snapshot { covered, .. })) => covered,
        other => panic!("{other:?}"),
    };
    process.trim_all();
    assert_eq!(process.node.shard().replica(P).unwrap().watermarks().low_water, covered.index.next());
    process.crash(&world);
    let path = DataDir::new(DIR).snapshots(P).join(files::file_name(covered));
    let file_bytes = world.read_raw(1, &path).expect("the snapshot file exists").len();
    assert!(file_bytes > 40 * PAGE_BYTES);
    for page in 0..file_bytes / PAGE_BYTES {
        // The first byte of each page is significant: it belongs to a magic, a payload or a trailer.
        let offset = (page * PAGE_BYTES) as u64;
        assert!(world.flip_bit(1, &path, offset));
        let reason = open_error(&world);
        assert!(reason.contains("partition 0") && reason.contains(&files::file_name(covered)), "{reason}");
        world.crash(1);
        assert!(world.flip_bit(1, &path, offset));
    }
    drop(open_node(&world, default_retention()));
    world.crash(1);
    assert!(world.make_unreadable(1, &path, 8192, 512));
    assert!(open_error(&world).contains(&files::file_name(covered)));
}

#[test]
fn log_without_state_machine_has_no_snapshot_and_expires_by_size() {
    let world = World::new(4);
    let options = Options { retention_bytes: Some(50_000), ..options(default_retention()) };
    let mut process = Process::open_with(&world, options.clone(), false).unwrap().unwrap();
    match process.request_snapshot() {
        Err(RequestError::Invalid { reason: InvalidReason::NoStateMachine, message: reason }) => {
            assert!(reason.contains("has no state machine"), "{reason}")
        }
        other => panic!("{other:?}"),
    }
    let mut acked_indexes = Vec::new();
    append_records(&mut process, &mut acked_indexes, 100).unwrap();
    process.run_for(Duration::from_secs(3)).unwrap();
    let low_water = process.low_water();
    assert!((81..=91).contains(&low_water), "50 kB of 100 records of 3 kB: {low_water}");
    assert_eq!(process.read(0).unwrap().unwrap_err(), truncated(offset_at(&acked_indexes, low_water)));
    assert!(process.read(offset_at(&acked_indexes, low_water)).unwrap().is_ok());
    let last = process.append(b"x").unwrap();
    process.run_for(Duration::from_secs(20)).unwrap();
    let end = process.node.shard().replica(P).unwrap().watermarks().last;
    assert!(end.0 <= last.0 + 2, "an idle log appends no entries by itself: {last} {end}");
    let low_water = process.low_water();
    process.crash(&world);
    let mut process = Process::open_with(&world, options.clone(), false).unwrap().unwrap();
    assert_eq!(process.low_water(), low_water);
    assert_eq!(process.read(0).unwrap().unwrap_err(), truncated(offset_at(&acked_indexes, low_water)));
    assert!(process.read(offset_at(&acked_indexes, low_water)).unwrap().is_ok());
}

#[test]
fn idle_log_expires_by_age() {
    let world = World::new(6);
    let age = Some(Duration::from_secs(60));
    let options = Options { retention_age: age, ..options(default_retention()) };
    let mut process = Process::open_with(&world, options.clone(), false).unwrap().unwrap();
    append_records(&mut process, &mut Vec::new(), 10).unwrap();
    process.run_for(Duration::from_secs(50)).unwrap();
    assert_eq!(process.low_water(), 1, "no record has expired yet");
    process.run_for(Duration::from_secs(15)).unwrap();
    let low_water = process.low_water();
    assert!(low_water >= 11, "all records expired, although nothing was appended since: {low_water}");
    let end = process.node.shard().replica(P).unwrap().watermarks().last;
    process.run_for(Duration::from_secs(300)).unwrap();
    let later_end = process.node.shard().replica(P).unwrap().watermarks().last;
    assert_eq!(later_end, end, "a log-start entry does not trigger another one");
}

#[test]
fn state_machine_retains_entries_not_covered_by_snapshot() {
    let world = World::new(7);
    let retention = RetentionOptions { snapshot_every: 100_000, ..default_retention() };
    let options = Options { retention_bytes: Some(10_000), ..options(retention) };
    let mut process = Process::open_with(&world, options, true).unwrap().unwrap();
    let mut acked_indexes = Vec::new();
    append_records(&mut process, &mut acked_indexes, 20).unwrap();
    process.run_for(Duration::from_secs(3)).unwrap();
    assert!(process.node.shard().replica(P).unwrap().durability().log_start().0 > 10);
    assert_eq!(process.low_water(), 1, "without a snapshot a restart needs the entire log");
    let error = process.read(1).unwrap().unwrap_err();
    assert!(matches!(error, RequestError::Truncated { .. }), "readers still see the log start: {error}");
    // The applied bytes trigger a snapshot, without any request.
    append_records(&mut process, &mut acked_indexes, 60).unwrap();
    process.run_for(Duration::from_secs(3)).unwrap();
    assert!(
        process.snapshot_index() > 20 && process.low_water() == process.snapshot_index() + 1,
        "{}",
        process.snapshot_index()
    );
    process.crash(&world);
    assert_acked_applied(&open_node(&world, retention), &acked_indexes);
}
