//! Tests of the simulator's scheduling, clocks and determinism.
//!
//! A `World` holds the simulated nodes, and its seed determines all random choices. The test steps it from event to
//! event: a `Tick` asks the test to tick a node, `Down` reports that a fault has ended a node's process, and an `Alarm`
//! is a timer that the test has set.

use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_io::{Completion, ConnId, FileId, Foreground, Io, IoTag, Op, OpenMode, Output, Wait};
use tidelog_sim::{FAULT_NAMES, FaultPlan, SimEvent, SimIo, World};
use tidelog_types::Monotonic;
use tidelog_types::limits::PAGE_BYTES;

/// One second of simulated time, in nanoseconds.
const SECOND: u64 = 1_000_000_000;
const NODES: [u64; 3] = [1, 2, 3];

// The tag values that identify each kind of operation in its completion.
const LISTEN: u64 = 1;
const ACCEPT: u64 = 2;
const CONNECT: u64 = 3;
const SEND: u64 = 4;
const RECV: u64 = 5;
const FILE_OP: u64 = 7;
const DIRECTORY_OP: u64 = 8;

/// A process that writes to its disk, sends frames to the next node, and ignores all errors.
struct Worker {
    io: SimIo,
    file: Option<FileId>,
    conn: Option<ConnId>,
    next_work_at: Monotonic,
    /// The number of times that the worker has done its periodic work, which it does every 10 ms.
    rounds: u64,
    /// The size of the log file when the process started.
    recovered_bytes: u64,
}

impl Worker {
    fn boot(world: &World, id: u64) -> Worker {
        let mut io = world.boot(id);
        let mut foreground = Foreground::new(&mut io);
        let mode = OpenMode::ReadWrite;
        let mut opened = foreground.run(Op::Open { path: "/data/log".into(), mode });
        if opened.is_err() {
            opened = foreground.run(Op::Open { path: "/data/log".into(), mode: OpenMode::Create });
            let _ = foreground.run(Op::SyncDir { path: "/data".into() });
        }
        let (file, recovered_bytes) = match opened {
            Ok(Output::Opened { file, bytes }) => (Some(file), bytes),
            _ => (None, 0),
        };
        if let Some(file) = file {
            let buffer = foreground.io().buffers().take(PAGE_BYTES);
            let _ = foreground.run(Op::Read { file, offset: 0, buffer });
        }
        io.submit(IoTag::net(LISTEN), Op::Listen { address: world.address(id, 7000).into() });
        Worker { io, file, conn: None, next_work_at: Monotonic(0), rounds: 0, recovered_bytes }
    }

    /// Handles completions, and does the periodic work if it is due. Returns the deadline for the next tick.
    fn tick(&mut self) -> Monotonic {
        let mut completions: Vec<Completion> = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            match (completion.tag.value, completion.result) {
                (LISTEN, Ok(Output::Listening { listener, .. })) => {
                    self.io.submit(IoTag::net(ACCEPT), Op::Accept { listener });
                }
                (ACCEPT, Ok(Output::Connected { conn, .. })) => self.receive(conn),
                (CONNECT, Ok(Output::Connected { conn, .. })) => self.conn = Some(conn),
                (SEND, Err(_)) => self.conn = None,
                (RECV, Ok(Output::Received { bytes: 1.., buffer })) => drop(buffer),
                _ => {}
            }
        }
        if self.io.clock().now < self.next_work_at {
            return self.next_work_at;
        }
        self.next_work_at = self.io.clock().now.after(Duration::from_millis(10));
        self.rounds += 1;
        // The intervals below are arbitrary. They mix all kinds of operation, so that every kind of fault can occur.
        if self.rounds.is_multiple_of(3) {
            match self.conn {
                Some(conn) => {
                    // Each message here consists of a length byte, followed by that many bytes.
                    let frame = Bytes::from(vec![9, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
                    self.io.submit(IoTag::net(SEND), Op::Send { conn, data: vec![frame].into() });
                }
                None => {
                    let next_node = self.io.node() % 3 + 1;
                    let address = self.io.world().address(next_node, 7000);
                    self.io.submit(IoTag::net(CONNECT), Op::Connect { address: address.into() });
                }
            }
        }
        if let Some(file) = self.file.filter(|_| self.rounds.is_multiple_of(2)) {
            let mut buffer = self.io.buffers().take(PAGE_BYTES);
            buffer.fill(self.rounds as u8);
            let offset = self.rounds % 4096 * PAGE_BYTES as u64;
            let data = vec![buffer.freeze()];
            let op = match self.rounds % 8 {
                0 => Op::Write { file, offset, data },
                2 => Op::Sync { file },
                4 => Op::Read { file, offset: 0, buffer: self.io.buffers().take(PAGE_BYTES) },
                _ => Op::WriteDurable { file, offset, data },
            };
            self.io.submit(IoTag::wal(FILE_OP), op);
        }
        match self.rounds % 32 {
            4 => {
                let from = "/data/new".into();
                let to = "/data/spare".into();
                self.io.submit(IoTag::wal(DIRECTORY_OP), Op::Rename { from, to });
            }
            12 => self.io.submit(IoTag::wal(DIRECTORY_OP), Op::SyncDir { path: "/data".into() }),
            20 => self.io.submit(IoTag::wal(DIRECTORY_OP), Op::Remove { path: "/data/spare".into() }),
            28 => {
                let path = "/data/new".into();
                self.io.submit(IoTag::wal(DIRECTORY_OP), Op::Open { path, mode: OpenMode::Create });
            }
            _ => {}
        }
        self.next_work_at
    }

    fn receive(&mut self, conn: ConnId) {
        let buffer = tidelog_io::RecvBuffer::new(PAGE_BYTES);
        self.io.submit(IoTag::net(RECV), Op::Recv { conn, buffer });
    }
}

struct RunSummary {
    /// A hash of all events of the run.
    hash: u64,
    events: u64,
    /// How often each kind of fault occurred.
    faults: BTreeMap<&'static str, u64>,
    /// The number of restarts that found data in the log file.
    recoveries: u64,
}

/// Each message here consists of a length byte, followed by that many bytes.
fn frame_length(stream: &[u8]) -> Option<usize> {
    stream.first().map(|n| usize::from(*n) + 1)
}

/// Runs a worker on each node for `seconds` of simulated time, with random faults that the seed selects.
fn run(seed: u64, seconds: u64) -> RunSummary {
    let world = World::new(seed);
    world.set_framing(&NODES, frame_length);
    world.set_plan(FaultPlan::from_seed(seed, &NODES));
    let mut workers: BTreeMap<u64, Worker> =
        NODES.into_iter().map(|id| (id, Worker::boot(&world, id))).collect();
    let mut recoveries = 0;
    while let Some(event) = world.step_until(seconds * SECOND) {
        match event {
            SimEvent::Tick(id) => {
                if let Some(worker) = workers.get_mut(&id) {
                    let deadline = worker.tick();
                    world.sleep_until(id, Some(deadline));
                }
            }
            SimEvent::Down(id) => {
                workers.remove(&id);
                // Restart the node after half a second. The alarm carries its ID.
                world.set_alarm(world.now() + SECOND / 2, id);
            }
            SimEvent::Alarm(id) => {
                let worker = Worker::boot(&world, id);
                recoveries += u64::from(worker.recovered_bytes > 0);
                workers.insert(id, worker);
            }
        }
    }
    RunSummary {
        hash: world.trace_hash(),
        events: world.event_count(),
        faults: world.fault_counts(),
        recoveries,
    }
}

#[test]
fn seed_determines_run() {
    let mut hashes = BTreeSet::new();
    for seed in 0..12 {
        let first = run(seed, 20);
        let second = run(seed, 20);
        assert_eq!((first.hash, first.events), (second.hash, second.events), "seed {seed}");
        assert!(first.events > 1_000);
        hashes.insert(first.hash);
    }
    assert_eq!(hashes.len(), 12, "different seeds must give different runs");
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn many_seeds_trigger_every_random_fault() {
    // These faults happen only when they are injected explicitly.
    let explicit_only = [
        "misdirected write",
        "corruption",
        "disk hang",
        "slow flush",
        "packet on a shaped path",
        "packet lost",
    ];
    let mut fault_totals: BTreeMap<&str, u64> = BTreeMap::new();
    let mut recoveries = 0;
    for seed in 0..100 {
        let summary = run(seed, 40);
        recoveries += summary.recoveries;
        for (name, count) in summary.faults {
            *fault_totals.entry(name).or_default() += count;
        }
    }
    assert!(recoveries > 60);
    assert_eq!(fault_totals.len(), FAULT_NAMES.len());
    for (name, count) in fault_totals {
        assert_eq!(count == 0, explicit_only.contains(&name), "{name} fired {count} times");
    }
}

#[test]
fn blocking_node_runs_ahead_without_stalling_others() {
    let world = World::new(3);
    let mut blocked_io = world.boot(1);
    let mut running_io = world.boot(2);
    let mut completions = Vec::new();
    let mut ticks = 0;
    // Node 1 blocks for a second of its own time, as it would during recovery.
    let start = world.clock(1).now;
    blocked_io.poll(Wait::Until(start.after(Duration::from_secs(1))), &mut completions);
    assert!(world.now() < SECOND / 10, "blocking must not advance the global time");
    while let Some(event) = world.step_until(SECOND * 9 / 10) {
        assert_eq!(event, SimEvent::Tick(2), "node 1 is still blocked");
        running_io.poll(Wait::No, &mut completions);
        ticks += 1;
        world.sleep_until(2, Some(running_io.clock().now.after(Duration::from_millis(10))));
    }
    assert!((50..=100).contains(&ticks), "node 2 had {ticks} ticks");
    // Node 1 gets its next tick only when the global time has caught up with its own.
    world.sleep_until(1, Some(blocked_io.clock().now));
    world.sleep_until(2, None);
    assert_eq!(world.step_until(2 * SECOND), Some(SimEvent::Tick(1)));
    assert!(world.now() >= SECOND);
}

#[test]
fn step_reports_deadlines_alarms_and_wake_ups() {
    let world = World::new(4);
    let mut io = world.boot(1);
    let mut completions = Vec::new();
    assert_eq!(world.step(), Some(SimEvent::Tick(1)), "a new process gets a tick");
    io.poll(Wait::No, &mut completions);
    let deadline = io.clock().now.after(Duration::from_millis(5));
    world.sleep_until(1, Some(deadline));
    // An alarm after 1 ms, with the arbitrary tag 77, fires before the node's deadline.
    world.set_alarm(1_000_000, 77);
    assert_eq!(world.step(), Some(SimEvent::Alarm(77)));
    assert_eq!(world.now(), 1_000_000);
    assert_eq!(world.step(), Some(SimEvent::Tick(1)));
    io.poll(Wait::No, &mut completions);
    assert!(io.clock().now >= deadline);
    assert_eq!(world.step(), None, "no deadline, alarm or operation is pending");
    world.wake(1);
    assert_eq!(world.step(), Some(SimEvent::Tick(1)));
}

#[test]
#[should_panic(expected = "waits for ever")]
fn waiting_forever_without_pending_operation_panics() {
    World::new(1).boot(1).poll(Wait::Forever, &mut Vec::new());
}

#[test]
#[should_panic(expected = "still runs")]
fn booting_running_node_panics() {
    let world = World::new(1);
    let _first = world.boot(1);
    world.boot(1);
}

#[test]
fn clocks_drift_jump_and_reset_only_on_power_loss() {
    let world = World::new(5);
    let mut io = world.boot(1);
    let mut completions = Vec::new();
    let start = world.clock(1);
    world.set_drift(1, 500); // parts per million
    io.poll(Wait::Until(start.now.after(Duration::from_secs(1000))), &mut completions);
    let wall_ms = io.clock().wall.0 - start.wall.0;
    assert!((999_000..1_001_000).contains(&wall_ms), "{wall_ms}");
    world.jump_wall_clock(1, -3_600_000); // back by one hour
    io.poll(Wait::No, &mut completions);
    assert!(io.clock().wall < start.wall);
    let before_restart = io.clock().now;
    drop(io);
    let io = world.boot(1);
    assert!(io.clock().now >= before_restart, "the monotonic clock survives a process restart");
    world.crash(1);
    drop(io);
    let io = world.boot(1);
    assert!(io.clock().now < before_restart, "the monotonic clock restarts when the machine reboots");
}

#[test]
fn trace_lines_show_most_recent_events() {
    let world = World::new(6);
    world.retain_trace_lines(2);
    let mut io = world.boot(1);
    Foreground::new(&mut io).run(Op::List { path: "/data".into() }).unwrap();
    let lines = world.trace_lines();
    assert_eq!(lines.len(), 2);
    assert!(lines[0].contains("list") && lines[1].contains("completed"), "{lines:?}");
}
