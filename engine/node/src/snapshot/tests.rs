//! Snapshots and log starts of a single node on the simulated disk: taken, restored, interrupted at every
//! step, damaged.

mod faults;
mod results;

use super::files;
use crate::config::Config;
use crate::mailbox::inbox::{Inbox, inbox};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::keep::RetentionOptions;
use crate::model::options::Options;
use crate::model::state_machine::{self, Applied, Entry, Results, Snapshot, StateMachine};
use crate::model::transport::NoTransport;
use crate::node::Node;
use crate::request::{
    Admin, AdminReply, InvalidReason, Level, Operation, Read, Reply, Request, RequestError, Response, Start,
    Write,
};
use crate::shard::Turn;
use bytes::Bytes;
use std::io::Cursor;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{CrashPoint, SimIo, World};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{AppendOptions, Index, Offset, PartitionId, Sequence, SessionId, SessionKey, SessionRef};

pub(crate) const P: PartitionId = PartitionId(0);
const DIR: &str = "/data/node";

/// All applied entries, and how many of them this process has applied.
#[derive(Clone, Default)]
struct AppliedEntries {
    entries: Vec<(u64, Vec<u8>)>,
    applied_now: u64,
    /// Zeros at the end of a snapshot, so that it has several pieces.
    padding: usize,
    on_shard: bool,
}

#[derive(Clone, Default)]
struct Machine(Arc<Mutex<AppliedEntries>>);

impl StateMachine for Machine {
    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> state_machine::Result<()> {
        let mut kept = self.0.lock().unwrap();
        for entry in batch {
            assert!(kept.entries.last().is_none_or(|(last, _)| *last < entry.index.0), "applied twice");
            kept.entries.push((entry.index.0, entry.records().flatten().copied().collect()));
            kept.applied_now += 1;
            results.set(entry, (kept.entries.len() as u64).to_le_bytes());
        }
        Ok(())
    }
    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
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
        let (mut rest, mut entries) = (&bytes[..], Vec::new());
        while let Some((index, after)) = rest.split_first_chunk::<8>().filter(|(index, _)| **index != [0; 8])
        {
            let (len, after) = after.split_first_chunk::<8>().unwrap();
            let (payload, after) = after.split_at(u64::from_le_bytes(*len) as usize);
            entries.push((u64::from_le_bytes(*index), payload.to_vec()));
            rest = after;
        }
        assert!(entries.last().is_none_or(|(last, _)| *last <= at.position.index.0));
        *self.0.lock().unwrap() = AppliedEntries { entries, ..AppliedEntries::default() };
        Ok(())
    }
    fn runs_on_shard(&self) -> bool {
        self.0.lock().unwrap().on_shard
    }
}

pub(crate) fn options(keep: RetentionOptions) -> Options {
    // No scrubbing and no early roll, because tests count the WAL's operations and expect a fault at one of them to hit a write.
    let mut options = Options { starts_small: false, keep, ..Options::from(&Config::single(DIR)) };
    (options.scrub.rate, options.wal.segment_size) = (0, 8192 + (10 << 20));
    options
}

pub(crate) fn keep() -> RetentionOptions {
    RetentionOptions {
        snapshot_every: u64::MAX,
        snapshot_interval: None,
        follower_bytes: 0,
        follower_age: Duration::ZERO,
        fetcher_bytes: u64::MAX,
        removed_age: Duration::ZERO,
    }
}

/// One process of the node.
pub(crate) struct Process {
    pub(crate) io: SimIo,
    pub(crate) node: Node,
    pub(crate) inbox: Inbox,
    machine: Machine,
    pub(crate) wait: Wait,
}

impl Process {
    /// Opens the node, and waits until everything is applied. Returns `None` if the machine lost power meanwhile.
    pub(crate) fn open_with(
        world: &World,
        options: Options,
        machines: bool,
    ) -> Option<Result<Process, Error>> {
        Process::open_as(world, options, machines, Machine::default())
    }

    fn open_as(
        world: &World,
        options: Options,
        machines: bool,
        machine: Machine,
    ) -> Option<Result<Process, Error>> {
        let mut io = world.node(1);
        let (inbox, commands) = inbox(256, tidelog_io::Io::waker(&io), Arc::default());
        let own = machine.clone();
        let factory = Box::new(move |name: &crate::embedded::PartitionName| {
            let machine = if name.id == P { own.clone() } else { Machine::default() };
            machines.then(|| Box::new(machine) as Box<dyn StateMachine>)
        });
        let node = Node::open(&mut io, options, Box::new(NoTransport), commands, factory);
        if !io.is_alive() {
            return None;
        }
        let mut process = match node {
            Ok(node) => Process { io, node, inbox, machine, wait: Wait::No },
            Err(error) => return Some(Err(error)),
        };
        while !process.node.shard().is_settled() {
            if let Err(error) = process.try_turn()? {
                return Some(Err(error));
            }
        }
        Some(Ok(process))
    }

    /// Runs one turn. Returns `None` if the machine lost power.
    pub(crate) fn turn(&mut self) -> Option<()> {
        self.try_turn().map(|turned| turned.unwrap())
    }

    fn try_turn(&mut self) -> Option<Result<(), Error>> {
        match self.node.turn(&mut self.io, self.wait) {
            _ if !self.io.is_alive() => return None,
            Ok(Turn::Until(at)) => self.wait = Wait::Until(at),
            Ok(Turn::Stopped) => panic!("nobody stopped it"),
            Err(error) => return Some(Err(error)),
        }
        self.check();
        Some(Ok(()))
    }

    /// Checks invariant 10.
    fn check(&self) {
        let Some(replica) = self.node.shard().replica(P) else { return };
        let covered = replica.log().snapshot().index.next().max(replica.status().log_start);
        assert!(replica.marks().low_water <= covered, "invariant 10: {:?}, {covered}", replica.marks());
    }

    pub(crate) fn ask(&mut self, request: Request) -> Option<Response> {
        let mut answer = self.inbox.request(request);
        loop {
            match answer.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(response) => return Some(response),
                Poll::Pending => self.turn()?,
            }
        }
    }

    fn append_in(&mut self, session: Option<SessionRef>, payload: &[u8]) -> Option<Index> {
        match self.ask(append(session, payload))? {
            Ok(Reply::Appended { position, .. }) => Some(position.index),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn append(&mut self, payload: &[u8]) -> Option<Index> {
        self.append_in(None, payload)
    }

    /// Begins a snapshot, appends meanwhile, waits for it, and trims the records that it covers.
    fn snapshot(&mut self, acked: &mut Vec<u64>) -> Option<Index> {
        let mut answer = self.inbox.request(Request::Admin(Admin::Snapshot { partition: P }));
        loop {
            match answer.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(Reply::Admin(AdminReply::Snapshot { covered, .. }))) => {
                    self.trim(offset_at(acked, covered.index.0 + 1))?;
                    return Some(covered.index);
                }
                Poll::Ready(other) => panic!("{other:?}"),
                Poll::Pending => append_all(self, acked, 1)?,
            }
        }
    }

    /// Trims, and gives the low-water mark the time to follow.
    fn trim(&mut self, before: u64) -> Option<()> {
        let operation = Operation::Trim { before: Offset(before).into(), by: Default::default() };
        self.ask(Request::operate(P, operation))?.unwrap();
        self.run_for(Duration::from_millis(200))
    }

    /// Trims all records, so that only the snapshot decides which entries stay.
    fn trim_all(&mut self) {
        self.trim(self.node.status().partitions[0].end.0).unwrap();
    }

    fn ask_snapshot(&mut self) -> Response {
        self.ask(Request::Admin(Admin::Snapshot { partition: P })).unwrap()
    }

    /// Cuts the power.
    pub(crate) fn crash(self, world: &World) {
        world.crash(1);
    }

    /// The failures of the WAL that count against the disk.
    pub(crate) fn failures(&self) -> usize {
        self.node.shard().disk.health.failures()
    }

    fn marked_file(&self) -> String {
        files::name(self.node.shard().replica(P).unwrap().log().snapshot())
    }

    fn low_water(&self) -> u64 {
        self.node.shard().replica(P).map_or(0, |r| r.marks().low_water.0)
    }

    fn covered(&self) -> u64 {
        self.node.shard().replica(P).map_or(0, |r| r.log().snapshot().index.0)
    }

    fn read(&mut self, from: u64) -> Option<Response> {
        self.ask(read(Offset(from).into(), 1 << 20))
    }

    pub(crate) fn run_for(&mut self, time: Duration) -> Option<()> {
        let end = tidelog_io::Io::clock(&self.io).now.after(time);
        while tidelog_io::Io::clock(&self.io).now < end {
            self.turn()?;
        }
        Some(())
    }
}

pub(crate) fn read(from: Start, bytes_max: u32) -> Request {
    let (level, wait_policy) = (Level::Local, Default::default());
    Request::Read(Read::Records { partition: P, from, to: None, bytes_max, level, wait_policy })
}

fn append(session: Option<SessionRef>, payload: &[u8]) -> Request {
    let options = session.map_or(AppendOptions::new(), |session| AppendOptions::new().session(session));
    Request::append(P, options, Bytes::copy_from_slice(payload).into())
}

/// The offset of the first record in an entry from `index` on. `acked` has the indexes of all records.
fn offset_at(acked: &[u64], index: u64) -> u64 {
    acked.partition_point(|at| *at < index) as u64
}

fn truncated(first: u64) -> RequestError {
    RequestError::Truncated { first: Offset(first) }
}

fn payload(number: usize) -> Vec<u8> {
    let mut bytes = vec![number as u8; 3000];
    bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
    bytes
}

fn append_all(process: &mut Process, acked: &mut Vec<u64>, count: usize) -> Option<()> {
    for _ in 0..count {
        let at = process.append(&payload(acked.len()))?;
        acked.push(at.0);
    }
    Some(())
}

fn snapshots(world: &World) -> Vec<String> {
    let dir = DataDir::new(DIR).snapshots(P).display().to_string();
    let of = |(path, _): (String, u64)| path.strip_prefix(&format!("{dir}/")).map(String::from);
    world.files(1).into_iter().filter_map(of).collect()
}

fn opened(world: &World, keep: RetentionOptions) -> Process {
    Process::open_with(world, options(keep), true).expect("it has power").expect("it opens")
}

fn refused(world: &World) -> String {
    match Process::open_with(world, options(keep()), true).expect("it has power") {
        Ok(_) => panic!("it opens"),
        Err(error) => error.to_string(),
    }
}

/// Checks what must hold after any restart: all acknowledged entries are there, once, in order.
fn whole(process: &Process, acked: &[u64]) {
    let kept = process.machine.0.lock().unwrap();
    for (number, (at, entry)) in acked.iter().zip(&kept.entries).enumerate() {
        assert_eq!((*at, &payload(number)), (entry.0, &entry.1), "record {number}");
    }
    assert!(kept.entries.len() >= acked.len(), "{} of {} acknowledged", kept.entries.len(), acked.len());
    assert!(kept.entries.len() <= acked.len() + 1, "one append at a time");
}

#[test]
fn a_restart_begins_from_the_snapshot() {
    let world = World::new(1);
    let mut process = opened(&world, keep());
    let mut acked = Vec::new();
    append_all(&mut process, &mut acked, 60).unwrap();
    let open = Write::OpenSession { partition: P, key: SessionKey(7), terms: Default::default() };
    let session = match process.ask(Request::Write(open)).unwrap() {
        Ok(Reply::SessionOpened { session, .. }) => session,
        other => panic!("{other:?}"),
    };
    let once = |session: SessionId, sequence| Some(SessionRef { session, sequence: Sequence(sequence) });
    let said = payload(acked.len());
    let first = process.append_in(once(session, 1), &said).unwrap();
    acked.push(first.0);
    let covered = process.snapshot(&mut acked).unwrap();
    assert!(covered >= first);
    assert_eq!((process.covered(), process.low_water()), (covered.0, covered.0 + 1));
    let behind = acked.iter().filter(|at| **at > covered.0).count() as u64;
    assert!(behind > 0, "appends went on meanwhile");
    let kept = offset_at(&acked, covered.0 + 1);
    assert_eq!(process.read(kept - 1).unwrap().unwrap_err(), truncated(kept));
    assert!(process.read(kept).unwrap().is_ok());
    assert_eq!(snapshots(&world).len(), 1);

    process.crash(&world);
    let mut process = opened(&world, keep());
    whole(&process, &acked);
    assert_eq!((process.covered(), process.low_water()), (covered.0, covered.0 + 1));
    assert_eq!(
        process.machine.0.lock().unwrap().applied_now,
        behind,
        "what the snapshot holds is not applied again"
    );
    assert_eq!(process.append_in(once(session, 1), &said).unwrap(), first, "a retry below the log's start");
    let refused = process.ask(append(once(session, 1), b"another payload under the same sequence"));
    assert_eq!(refused.unwrap(), Err(RequestError::SequenceReused { offset: Offset(60) }));
    assert_eq!(process.read(0).unwrap().unwrap_err(), truncated(kept));

    // A new snapshot replaces the first.
    let next = process.snapshot(&mut acked).unwrap();
    assert!(next > covered);
    process.run_for(Duration::from_millis(50)).unwrap();
    assert_eq!(snapshots(&world), [process.marked_file()]);
    process.run_for(Duration::from_millis(50)).unwrap();
    let same = process.ask_snapshot();
    assert!(matches!(same, Ok(Reply::Admin(AdminReply::Snapshot { .. }))), "{same:?}");
}

/// The script of the crash test. Its observations are kept even if the power fails.
#[derive(Default)]
struct Script {
    acked: Vec<u64>,
    covered: u64,
    low_water: u64,
    boundaries: (u64, u64),
}

impl Script {
    fn run(&mut self, world: &World, process: &mut Process) -> Option<()> {
        append_all(process, &mut self.acked, 40)?;
        self.covered = process.snapshot(&mut self.acked)?.0;
        append_all(process, &mut self.acked, 20)?;
        self.low_water = process.low_water();
        self.boundaries.0 = world.disk_ops(1);
        self.covered = process.snapshot(&mut self.acked)?.0;
        for _ in 0..20 {
            self.low_water = process.low_water();
            append_all(process, &mut self.acked, 1)?;
        }
        self.low_water = process.low_water();
        self.boundaries.1 = world.disk_ops(1);
        Some(())
    }
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn power_lost_at_any_boundary_leaves_the_old_snapshot_or_the_new_one() {
    let world = World::new(5);
    let mut process = opened(&world, keep());
    let mut script = Script::default();
    script.run(&world, &mut process).expect("it has power");
    let (from, to) = script.boundaries;
    assert!(to - from > 20, "{from}..{to}");
    let (mut old, mut new) = (0, 0);
    for boundary in from..=to {
        for moment in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After] {
            let world = World::new(5);
            world.crash_at(1, boundary, moment);
            let mut process = opened(&world, keep());
            let mut script = Script::default();
            let ended = script.run(&world, &mut process);
            assert!(ended.is_none() || boundary == to, "{boundary} {moment:?}");
            if ended.is_some() {
                continue;
            }
            drop(process);
            // Crash once more during the recovery, then recover fully.
            world.crash_at(1, boundary % 7, moment);
            let again = Process::open_with(&world, options(keep()), true);
            if let Some(process) = again {
                let mut process = process.expect("it opens");
                while process.append(b"until the power goes").is_some() {}
                continue; // these extra appends are outside this test's model
            }
            let mut process = opened(&world, keep());
            whole(&process, &script.acked);
            let what = format!("boundary {boundary} {moment:?}");
            assert!(process.covered() >= script.covered, "{what}: an answered snapshot counts");
            assert!(process.low_water() >= script.low_water, "{what}: low-water went back (invariant 2)");
            let marked = process.marked_file();
            assert_eq!(snapshots(&world), [marked], "{what}: what is not marked is removed");
            if process.covered() > script.covered {
                new += 1
            } else {
                old += 1
            }
            // The node keeps working from there.
            let mut acked: Vec<u64> =
                process.machine.0.lock().unwrap().entries.iter().map(|(at, _)| *at).collect();
            let covered = process.snapshot(&mut acked).expect("it has power");
            assert!(covered.0 > script.covered);
        }
    }
    assert!(old > 10 && new > 3, "both sides of the commit point were met: {old} {new}");
}

#[test]
fn damage_to_the_marked_file_is_named_and_never_served() {
    let world = World::new(3);
    let mut process = opened(&world, keep());
    append_all(&mut process, &mut Vec::new(), 60).unwrap();
    let covered = match process.ask_snapshot() {
        Ok(Reply::Admin(AdminReply::Snapshot { covered, .. })) => covered,
        other => panic!("{other:?}"),
    };
    process.trim_all();
    assert_eq!(process.node.shard().replica(P).unwrap().marks().low_water, covered.index.next());
    process.crash(&world);
    let path = DataDir::new(DIR).snapshots(P).join(files::name(covered));
    let bytes = world.read_raw(1, &path).expect("the file").len();
    assert!(bytes > 40 * PAGE_BYTES);
    for page in 0..bytes / PAGE_BYTES {
        // The first byte of each page is significant: it belongs to a magic, a payload or a trailer.
        let at = (page * PAGE_BYTES) as u64;
        assert!(world.flip(1, &path, at));
        let why = refused(&world);
        assert!(why.contains("partition 0") && why.contains(&files::name(covered)), "{why}");
        world.crash(1);
        assert!(world.flip(1, &path, at));
    }
    drop(opened(&world, keep()));
    world.crash(1);
    assert!(world.make_unreadable(1, &path, 8192, 512));
    assert!(refused(&world).contains(&files::name(covered)));
}

#[test]
fn a_plain_log_has_no_snapshot_and_is_shortened_by_size() {
    let world = World::new(4);
    let options = Options { retention_bytes: Some(50_000), ..options(keep()) };
    let mut process = Process::open_with(&world, options.clone(), false).unwrap().unwrap();
    match process.ask_snapshot() {
        Err(RequestError::Invalid { reason: InvalidReason::NoStateMachine, why }) => {
            assert!(why.contains("has no state machine"), "{why}")
        }
        other => panic!("{other:?}"),
    }
    let mut acked = Vec::new();
    append_all(&mut process, &mut acked, 100).unwrap();
    process.run_for(Duration::from_secs(3)).unwrap();
    let low = process.low_water();
    assert!((81..=91).contains(&low), "50 kB of 100 records of 3 kB: {low}");
    assert_eq!(process.read(0).unwrap().unwrap_err(), truncated(offset_at(&acked, low)));
    assert!(process.read(offset_at(&acked, low)).unwrap().is_ok());
    let last = process.append(b"x").unwrap();
    process.run_for(Duration::from_secs(20)).unwrap();
    let end = process.node.shard().replica(P).unwrap().marks().last;
    assert!(end.0 <= last.0 + 2, "an idle log makes no entries of its own: {last} {end}");
    let low = process.low_water();
    process.crash(&world);
    let mut process = Process::open_with(&world, options.clone(), false).unwrap().unwrap();
    assert_eq!(process.low_water(), low);
    assert_eq!(process.read(0).unwrap().unwrap_err(), truncated(offset_at(&acked, low)));
    assert!(process.read(offset_at(&acked, low)).unwrap().is_ok());
}

#[test]
fn an_idle_log_expires_by_age() {
    let world = World::new(6);
    let age = Some(Duration::from_secs(60));
    let options = Options { retention_age: age, ..options(keep()) };
    let mut process = Process::open_with(&world, options.clone(), false).unwrap().unwrap();
    append_all(&mut process, &mut Vec::new(), 10).unwrap();
    process.run_for(Duration::from_secs(50)).unwrap();
    assert_eq!(process.low_water(), 1, "not yet");
    process.run_for(Duration::from_secs(15)).unwrap();
    let low = process.low_water();
    assert!(low >= 11, "all of it, though nothing was appended since: {low}");
    let end = process.node.shard().replica(P).unwrap().marks().last;
    process.run_for(Duration::from_secs(300)).unwrap();
    let later = process.node.shard().replica(P).unwrap().marks().last;
    assert_eq!(later, end, "a log start is not let go by another");
}

#[test]
fn a_state_machine_keeps_what_no_snapshot_covers() {
    let world = World::new(7);
    let keep = RetentionOptions { snapshot_every: 100_000, ..keep() };
    let options = Options { retention_bytes: Some(10_000), ..options(keep) };
    let mut process = Process::open_with(&world, options, true).unwrap().unwrap();
    let mut acked = Vec::new();
    append_all(&mut process, &mut acked, 20).unwrap();
    process.run_for(Duration::from_secs(3)).unwrap();
    assert!(process.node.shard().replica(P).unwrap().status().log_start.0 > 10);
    assert_eq!(process.low_water(), 1, "without a snapshot a restart needs all of it");
    let gone = process.read(1).unwrap().unwrap_err();
    assert!(matches!(gone, RequestError::Truncated { .. }), "readers see the log start all the same: {gone}");
    // The applied bytes trigger a snapshot, without any request.
    append_all(&mut process, &mut acked, 60).unwrap();
    process.run_for(Duration::from_secs(3)).unwrap();
    assert!(process.covered() > 20 && process.low_water() == process.covered() + 1, "{}", process.covered());
    process.crash(&world);
    whole(&opened(&world, keep), &acked);
}
