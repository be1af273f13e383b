//! The state of the world and its discrete-event loop. The loop runs events in time order, decides which node ticks
//! next (runs one iteration of its own event loop), and starts and ends processes.

use crate::config::WorldConfig;
use crate::fault::{self, FaultCounts, FaultPlan};
use crate::file::total_len;
use crate::nemesis::WorldEvent;
use crate::network::PacketBody;
use crate::node::{
    CrashPoint, DiskOp, DiskRequest, InFlight, Node, NodeEvent, OpenFile, Process, WriteShape,
    cancelled_completion, failed_completion,
};
use crate::page::{SECTOR_BYTES, trace_hash};
use crate::random::Random;
use crate::trace::Trace;
use crate::world::SimEvent;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tidelog_io::{Completion, FileId, IoErrorKind, IoTag, Op, OpenMode, Output, Wait};
use tidelog_types::Clock;

/// A function that returns the length of the frame at the start of a stream, or `None` if there are too few bytes to
/// tell.
pub type FrameLength = fn(&[u8]) -> Option<usize>;

#[derive(Debug)]
pub(crate) struct WorldState {
    pub(crate) seed: u64,
    pub(crate) config: WorldConfig,
    pub(crate) plan: FaultPlan,
    /// Identifies the current plan, so that events of earlier plans are ignored.
    pub(crate) plan_number: u64,
    /// True time in nanoseconds: the global simulation time, from which the drifting clocks of the nodes are derived.
    pub(crate) now: u64,
    /// A counter that orders simultaneous events and provides the slot numbers of operations.
    pub(crate) seq: u64,
    /// The counter for ids of files, connections and listeners.
    pub(crate) next_handle: u64,
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) world_queue: BTreeMap<(u64, u64), WorldEvent>,
    /// The blocked links, as (from, to).
    pub(crate) blocked: BTreeSet<(u64, u64)>,
    /// Host names, and the nodes to which they resolve.
    pub(crate) host_names: BTreeMap<String, u64>,
    pub(crate) frame_length: Option<FrameLength>,
    /// Selects the frames that are never dropped.
    pub(crate) is_frame_protected: fn(&[u8]) -> bool,
    pub(crate) framed_nodes: BTreeSet<u64>,
    pub(crate) random: Random,
    pub(crate) trace: Trace,
    pub(crate) fault_counts: FaultCounts,
    /// Events that `step` returns to the driver before it runs anything else.
    pub(crate) driver_events: VecDeque<SimEvent>,
}

impl WorldState {
    pub(crate) fn new(seed: u64, config: WorldConfig) -> WorldState {
        WorldState {
            seed,
            config,
            plan: FaultPlan::none(),
            plan_number: 0,
            now: 0,
            seq: 0,
            next_handle: 0,
            nodes: BTreeMap::new(),
            world_queue: BTreeMap::new(),
            blocked: BTreeSet::new(),
            host_names: BTreeMap::new(),
            frame_length: None,
            is_frame_protected: |_| false,
            framed_nodes: BTreeSet::new(),
            random: Random::new(seed),
            trace: Trace::new(seed),
            fault_counts: FaultCounts::new(),
            driver_events: VecDeque::new(),
        }
    }

    pub(crate) fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(crate) fn schedule(&mut self, id: u64, at: u64, event: NodeEvent) {
        let key = (at, self.next_seq());
        if let Some(node) = self.nodes.get_mut(&id) {
            node.queue.insert(key, event);
        }
    }

    /// Resumes the operations of a hung disk.
    pub(crate) fn resume_disk(&mut self, id: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let hung_until = std::mem::take(&mut node.hung_until);
        if hung_until <= now {
            return;
        }
        let waiting: Vec<(u64, u64)> =
            node.queue.range((hung_until, 0)..=(hung_until, u64::MAX)).map(|(key, _)| *key).collect();
        for key in waiting {
            if let Some(event) = self.nodes.get_mut(&id).and_then(|node| node.queue.remove(&key)) {
                self.schedule(id, now, event);
            }
        }
        self.trace.note(now, id, "thaw", &[]);
    }

    /// Returns the node's current true time. It is later than the world's time if the node has run ahead in a blocking
    /// poll.
    pub(crate) fn node_now(&self, id: u64) -> u64 {
        self.nodes.get(&id).map_or(self.now, |node| node.busy_until.max(self.now))
    }

    pub(crate) fn clock(&self, id: u64) -> Clock {
        self.nodes.get(&id).map_or_else(Clock::default, |node| node.clock.at(self.node_now(id)))
    }

    /// Delivers a completion after a short delay.
    pub(crate) fn complete_soon(&mut self, at: u64, id: u64, completion: Completion) {
        let at = at + self.random.between((200, 2_000));
        self.add_in_flight(id, at, InFlight::Done(completion));
    }

    fn add_in_flight(&mut self, id: u64, at: u64, op: InFlight) {
        let slot = self.next_seq();
        let in_flight_max = self.config.in_flight_max;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &mut node.process else { return };
        process.slots.insert(slot, op);
        assert!(
            process.in_flight() <= in_flight_max,
            "node {id} has more than {in_flight_max} operations in flight: it does not limit its submissions"
        );
        let event = NodeEvent::OpComplete { process_id: process.id, slot };
        self.schedule(id, at, event);
    }

    // Starting and ending processes.

    /// Returns the node, and creates it on first use.
    pub(crate) fn node_mut(&mut self, id: u64) -> &mut Node {
        assert!(
            (1..1 << 24).contains(&id),
            "a node's ID must be within 1 to 2^24 - 1, because it determines the IP address"
        );
        if !self.nodes.contains_key(&id) {
            let boot_clock = self.random.between((1_000_000_000, 1_000_000_000_000));
            let random = Random::new(self.random.bits());
            let mut node = Node::new(id, self.now, random, boot_clock);
            node.faults = if self.plan.nodes.contains(&id) { self.plan.disk } else { node.faults };
            self.nodes.insert(id, node);
            self.draw_drift(id);
        }
        self.nodes.get_mut(&id).expect("inserted if it was absent")
    }

    /// Starts a process and returns its ID.
    pub(crate) fn boot(&mut self, id: u64) -> u64 {
        self.node_mut(id);
        let boot_clock = self.random.between((1_000_000_000, 60_000_000_000));
        let now = self.node_now(id);
        let node = self.node_mut(id);
        assert!(node.process.is_none(), "node {id} still runs: crash it, kill it, or drop its SimIo first");
        if !node.powered && node.boot_count > 0 {
            node.clock.reboot(now, boot_clock);
        }
        node.powered = true;
        node.boot_count += 1;
        node.tick_pending = false;
        node.deadline = Some(now);
        node.paused_until = 0;
        node.process = Some(Process { id: node.boot_count, ..Process::default() });
        let boot_count = node.boot_count;
        self.trace.note(now, id, "boot", &[boot_count]);
        boot_count
    }

    /// Ends a process, with or without a power loss.
    pub(crate) fn end_process(&mut self, id: u64, power_lost: bool) {
        let at = self.node_now(id);
        self.drop_connections(at, id, power_lost);
        let WorldState { nodes, random, fault_counts, trace, .. } = self;
        let Some(node) = nodes.get_mut(&id) else { return };
        let process = node.process.take();
        if let Some(process) = process {
            // Operations in progress may have happened in part.
            for slot in process.slots.values() {
                if let InFlight::Disk(op) = slot {
                    apply_interrupted_op(node, op, random);
                }
            }
            node.reap_process(&process);
        }
        if power_lost {
            let lost = node.disk.power_loss(random);
            node.powered = false;
            fault_counts.add(fault::CRASH, 1);
            fault_counts.add(fault::LOST_SECTORS, lost.sectors);
            fault_counts.add(fault::LOST_DIRECTORY_CHANGE, lost.directory_changes);
            trace.note(at, id, "crash", &[lost.sectors, lost.directory_changes]);
        } else {
            node.disk.free_unreachable(&BTreeSet::new());
            fault_counts.add(fault::KILL, 1);
            trace.note(at, id, "kill", &[]);
        }
    }

    /// Handles a process that returned from its main function. For the disk, this is the same as a kill.
    pub(crate) fn exit(&mut self, id: u64, process_id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.orphaned_completions.remove(&process_id);
        if node.is_current_process(process_id) {
            self.end_process(id, false);
            if let Some(node) = self.nodes.get_mut(&id) {
                node.orphaned_completions.remove(&process_id);
            }
        }
    }

    // Operations.

    pub(crate) fn submit(&mut self, id: u64, process: u64, tag: IoTag, op: Op) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if !node.is_current_process(process) {
            node.orphaned_completions
                .entry(process)
                .or_default()
                .push_back(cancelled_completion(tag, "the process is gone"));
            return;
        }
        let quiet = node.process.as_ref().map(|process| process.quiet_sends.poll_of(&op)).unwrap_or_default();
        let at = self.node_now(id);
        self.trace_submission(at, id, tag, &op);
        match op {
            Op::Listen { address } => {
                if let Some(address) = self.resolve(at, id, tag, &address) {
                    self.listen(at, id, tag, address);
                }
            }
            Op::Accept { listener } => self.accept(at, id, tag, listener),
            Op::CloseListener { listener } => self.close_listener(at, id, tag, listener),
            Op::Connect { address } => {
                if let Some(address) = self.resolve(at, id, tag, &address) {
                    self.connect(at, id, tag, address);
                }
            }
            Op::Send { conn, data } | Op::SendQuietly { conn, data } => {
                self.send(at, id, (tag, quiet), conn, data)
            }
            Op::Recv { conn, buffer } => self.recv(at, id, tag, conn, buffer),
            Op::Close { conn } => self.close(at, id, tag, conn),
            Op::CloseFile { file } => {
                let node = self.node_mut(id);
                let closed_file = node.process.as_mut().and_then(|process| process.files.remove(&file));
                if let Some(process) = &node.process {
                    node.disk.free_unreachable(&process.open_inodes());
                }
                let completion = match closed_file {
                    Some(_) => Completion { tag, result: Ok(Output::Done) },
                    None => failed_completion(tag, IoErrorKind::Other, "close", "", "no such file"),
                };
                self.complete_soon(at, id, completion);
            }
            disk_op => match self.build_disk_request(id, tag, disk_op) {
                Ok((subject, request)) => self.start_disk_op(at, id, tag, subject, request),
                Err(completion) => self.complete_soon(at, id, completion),
            },
        }
    }

    fn trace_submission(&mut self, at: u64, id: u64, tag: IoTag, op: &Op) {
        let hash_path = |p: &std::path::Path| u64::from(crc32c::crc32c(p.as_os_str().as_encoded_bytes()));
        let (label, a, b, c): (&str, u64, u64, u64) = match op {
            Op::Open { path: p, mode } => ("open", hash_path(p), *mode as u64, 0),
            Op::CloseFile { file } => ("close file", file.0, 0, 0),
            Op::Write { file, offset, data } => ("write", file.0, *offset, u64::from(trace_hash(data))),
            Op::WriteDurable { file, offset, data } => {
                ("write durable", file.0, *offset, u64::from(trace_hash(data)))
            }
            Op::Sync { file } => ("sync", file.0, 0, 0),
            Op::Allocate { file, bytes, .. } => ("allocate", file.0, *bytes, 0),
            Op::Read { file, offset, buffer } => ("read", file.0, *offset, buffer.len() as u64),
            Op::Identify { file } => ("locate", file.0, 0, 0),
            Op::Rename { from, to } => ("rename", hash_path(from), hash_path(to), 0),
            Op::Remove { path: p } => ("remove", hash_path(p), 0, 0),
            Op::CreateDir { path: p } => ("create directory", hash_path(p), 0, 0),
            Op::SyncDir { path: p } => ("sync directory", hash_path(p), 0, 0),
            Op::List { path: p } => ("list", hash_path(p), 0, 0),
            Op::Space { path: p } => ("ask for space", hash_path(p), 0, 0),
            Op::Listen { address } => ("listen", u64::from(address.port()), 0, 0),
            Op::Accept { listener } => ("accept", listener.0, 0, 0),
            Op::Connect { address } => ("connect", u64::from(address.port()), 0, 0),
            Op::Send { conn, data } | Op::SendQuietly { conn, data } => {
                ("send", conn.0, crate::file::total_len(data), u64::from(trace_hash(data)))
            }
            Op::Recv { conn, buffer } => ("receive", conn.0, buffer.free() as u64, 0),
            Op::Close { conn } => ("close", conn.0, 0, 0),
            Op::CloseListener { listener } => ("close listener", listener.0, 0, 0),
        };
        self.trace.note(at, id, label, &[tag.class as u64, tag.value, a, b, c]);
    }

    /// Converts a disk operation into a `DiskRequest` and the path for error messages, or returns its immediate
    /// failure.
    fn build_disk_request(
        &mut self,
        id: u64,
        tag: IoTag,
        op: Op,
    ) -> Result<(String, DiskRequest), Completion> {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Err(cancelled_completion(tag, "no such node"));
        };
        let up_to_seq = node.disk.seq();
        let files = node.process.as_ref().map(|process| &process.files);
        let open_file = |file: FileId, operation: &'static str| -> Result<OpenFile, Completion> {
            let found = files.and_then(|files| files.get(&file)).cloned();
            found.ok_or_else(|| failed_completion(tag, IoErrorKind::Other, operation, "", "no such file"))
        };
        let misuse = |operation, subject: &str, message| {
            Err(failed_completion(tag, IoErrorKind::Other, operation, subject, message))
        };
        let display = |path: &std::path::Path| path.display().to_string();
        let unaligned = "offset, length or memory is not a multiple of a page, or too many pieces";
        let durable = matches!(op, Op::WriteDurable { .. });
        Ok(match op {
            Op::Write { file, offset, data } | Op::WriteDurable { file, offset, data } => {
                let OpenFile { inode, path, writable } = open_file(file, "write")?;
                if !crate::disk::is_aligned(offset, &data) {
                    return misuse("write", &path, unaligned);
                }
                if !writable {
                    return Err(failed_completion(
                        tag,
                        IoErrorKind::Denied,
                        "write",
                        &path,
                        "opened for reading",
                    ));
                }
                (path, DiskRequest::Write { inode, offset, data, durable })
            }
            Op::Sync { file } => {
                let OpenFile { inode, path, .. } = open_file(file, "sync")?;
                (path, DiskRequest::Sync { inode, up_to_seq })
            }
            Op::Allocate { file, bytes, zeroed } => {
                let OpenFile { inode, path, writable } = open_file(file, "allocate")?;
                if !writable {
                    return Err(failed_completion(
                        tag,
                        IoErrorKind::Denied,
                        "allocate",
                        &path,
                        "opened for reading",
                    ));
                }
                // The model has no extents, so a success would not differ from an ordinary allocation.
                if zeroed {
                    return Err(failed_completion(
                        tag,
                        IoErrorKind::Unsupported,
                        "allocate",
                        &path,
                        "not supported",
                    ));
                }
                (path, DiskRequest::Allocate { inode, bytes })
            }
            Op::Read { file, offset, buffer } => {
                let OpenFile { inode, path, .. } = open_file(file, "read")?;
                let page = tidelog_types::limits::PAGE_BYTES;
                if !offset.is_multiple_of(page as u64)
                    || buffer.is_empty()
                    || !buffer.len().is_multiple_of(page)
                {
                    return misuse("read", &path, unaligned);
                }
                (path, DiskRequest::Read { inode, offset, buffer })
            }
            Op::Open { path, mode } => (display(&path), DiskRequest::Open { path, mode }),
            Op::Identify { file } => {
                let OpenFile { inode, path, .. } = open_file(file, "locate")?;
                (path, DiskRequest::Locate { inode })
            }
            Op::Rename { from, to } => (display(&from), DiskRequest::Rename { from, to }),
            Op::Remove { path } => (display(&path), DiskRequest::Remove { path }),
            Op::CreateDir { path } => (display(&path), DiskRequest::CreateDir { path }),
            Op::SyncDir { path } => (display(&path), DiskRequest::SyncDir { path, up_to_seq }),
            Op::List { path } => (display(&path), DiskRequest::List { path }),
            Op::Space { path } => (display(&path), DiskRequest::Space { path }),
            _ => return misuse("submit", "", "not an operation on the disk"),
        })
    }

    // Time.

    fn run_node_event(&mut self, id: u64, key: (u64, u64)) {
        let Some(event) = self.nodes.get_mut(&id).and_then(|node| node.queue.remove(&key)) else { return };
        // An event that is already overdue happens at the world's current time.
        let at = key.0.max(self.now);
        match event {
            NodeEvent::OpComplete { process_id, slot } => self.complete_op(at, id, process_id, slot),
            NodeEvent::Packet(packet) => {
                let (label, size) = match &packet.body {
                    PacketBody::Syn { port, .. } => ("syn", u64::from(*port)),
                    PacketBody::SynAck => ("syn-ack", 0),
                    PacketBody::Refused => ("refused", 0),
                    PacketBody::Data(bytes) => ("data", bytes.len() as u64),
                    PacketBody::Credit(bytes) => ("credit", *bytes as u64),
                    PacketBody::Fin => ("fin", 0),
                    PacketBody::Reset => ("reset", 0),
                };
                self.trace.note(at, id, label, &[packet.from, packet.from_conn.0, packet.to_conn.0, size]);
                self.deliver(at, id, packet);
            }
            NodeEvent::ConnectTimeout { conn } => self.connect_timeout(id, conn),
        }
    }

    fn complete_op(&mut self, at: u64, id: u64, process_id: u64, slot: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let (crash_at, hung_until) = (node.crash_at, node.hung_until);
        let Some(current) = node.process.as_mut().filter(|it| it.id == process_id) else { return };
        let Some(in_flight) = current.slots.remove(&slot) else { return };
        if at < hung_until && matches!(in_flight, InFlight::Disk(_)) {
            current.slots.insert(slot, in_flight);
            return self.schedule(id, hung_until, NodeEvent::OpComplete { process_id, slot });
        }
        match in_flight {
            InFlight::Done(completion) => current.ready.push_back(completion),
            InFlight::Disk(op) => {
                if let (Some(log), Some(number), DiskRequest::Write { inode, offset, data, .. }) =
                    (&mut node.write_log, op.number, &op.request)
                {
                    let changed =
                        node.disk.file(*inode).map_or(u64::MAX, |file| file.changed_sectors(*offset, data));
                    let sectors = total_len(data) / SECTOR_BYTES as u64;
                    log.push(WriteShape { number, sectors, changed });
                }
                let crash_point =
                    crash_at.filter(|(n, _)| op.number == Some(*n)).map(|(_, crash_point)| crash_point);
                match crash_point {
                    None | Some(CrashPoint::After) => self.complete_disk_op(at, id, op),
                    Some(CrashPoint::Sectors(mask))
                        if let DiskRequest::Write { inode, offset, data, .. } = &op.request =>
                    {
                        node.disk.write_sectors(*inode, *offset, data, mask);
                        let tag = op.tag;
                        current
                            .slots
                            .insert(slot, InFlight::Done(cancelled_completion(tag, "the process is gone")));
                    }
                    Some(CrashPoint::Inside | CrashPoint::Sectors(_)) => {
                        current.slots.insert(slot, InFlight::Disk(op));
                    }
                    Some(CrashPoint::Before) => {
                        // The operation still needs a completion.
                        let tag = op.tag;
                        current
                            .slots
                            .insert(slot, InFlight::Done(cancelled_completion(tag, "the process is gone")));
                    }
                }
                if crash_point.is_some() {
                    self.end_process(id, true);
                    self.driver_events.push_back(SimEvent::Down(id));
                }
            }
        }
    }

    /// Implements a node's poll. A poll that blocks advances only this node's time, by running the events in its own
    /// queue.
    pub(crate) fn poll(&mut self, id: u64, process_id: u64, wait: Wait, out: &mut Vec<Completion>) -> usize {
        let cost = self.random.between(self.config.poll_ns);
        let mut now = self.node_now(id) + cost;
        let deadline = match wait {
            Wait::No => Some(0),
            Wait::Until(local) | Wait::Briefly(local) => {
                self.nodes.get(&id).map(|node| node.clock.true_time(local))
            }
            Wait::Forever => None,
        };
        loop {
            let Some(node) = self.nodes.get_mut(&id) else { return 0 };
            let (ready, quiet) = match &mut node.process {
                Some(current) if current.id == process_id => (&mut current.ready, &mut current.quiet_sends),
                _ => {
                    // A dead process must not hang, so it gets the completions of its cancelled operations.
                    let orphaned = node.orphaned_completions.remove(&process_id).unwrap_or_default();
                    let count = orphaned.len();
                    out.extend(orphaned);
                    return count;
                }
            };
            node.tick_pending = false;
            node.busy_until = node.busy_until.max(now);
            let count = ready.len();
            let next = node.queue.first_key_value().map(|(key, _)| *key);
            let due = next.filter(|key| key.0 <= now);
            if let Some(key) = due {
                self.run_node_event(id, key);
                continue;
            }
            if quiet.ends_wait(count) || deadline.is_some_and(|deadline| deadline <= now) {
                quiet.end_poll();
                let at = node.busy_until;
                let done: Vec<Completion> = ready.drain(..).collect();
                for completion in &done {
                    self.trace_completion(at, id, completion);
                }
                out.extend(done);
                return count;
            }
            now = match (next, deadline) {
                (Some(key), Some(deadline)) => key.0.min(deadline),
                (Some(key), None) => key.0,
                (None, Some(deadline)) => deadline,
                (None, None) => panic!(
                    "node {id} waits for ever, but has no operation in flight: in the simulated world, \
                     a node must return from its tick to wait for another node"
                ),
            };
        }
    }

    fn trace_completion(&mut self, at: u64, id: u64, completion: &Completion) {
        let (kind, size) = match &completion.result {
            Ok(Output::Done) => (1, 0),
            Ok(Output::Opened { file, bytes }) => (2, file.0 ^ bytes.rotate_left(32)),
            Ok(Output::Read { buffer, bytes }) => {
                (3, u64::from(tidelog_types::checksum(buffer.get(..*bytes).unwrap_or_default())))
            }
            Ok(Output::Identity(identity)) => {
                (8, identity.inode ^ identity.created_ns.unwrap_or(0).rotate_left(32))
            }
            Ok(Output::Names(names)) => (4, names.len() as u64),
            Ok(Output::Space(space)) => (8, space.free_bytes),
            Ok(Output::Listening { listener, .. }) => (5, listener.0),
            Ok(Output::Connected { conn, .. }) => (6, conn.0),
            Ok(Output::Received { bytes, .. }) => (7, *bytes as u64),
            Err(error) => (100 + error.kind as u64, 0),
        };
        let tag = completion.tag;
        self.trace.note(at, id, "completed", &[tag.class as u64, tag.value, kind, size]);
    }

    /// Runs the world until a node is due for a tick, there is another event for the driver, or the time reaches
    /// `limit`.
    pub(crate) fn step(&mut self, limit: u64) -> Option<SimEvent> {
        loop {
            if let Some(event) = self.driver_events.pop_front() {
                return Some(event);
            }
            let now = self.now;
            let runnable: Vec<u64> = self
                .nodes
                .values()
                .filter(|n| n.next_tick_at().is_some_and(|at| at <= now))
                .map(|n| n.id)
                .collect();
            if !runnable.is_empty() {
                let id = *self.random.pick(&runnable)?;
                let node = self.nodes.get_mut(&id)?;
                node.tick_pending = true;
                node.deadline = None;
                self.trace.note(now, id, "turn", &[]);
                return Some(SimEvent::Tick(id));
            }
            let next_world_event = self.world_queue.first_key_value().map(|(key, _)| *key);
            let next_node_event = self
                .nodes
                .values()
                .filter_map(|n| n.queue.first_key_value().map(|(key, _)| (*key, n.id)))
                .min();
            let next_tick = self.nodes.values().filter_map(Node::next_tick_at).min();
            let next = [next_world_event.map(|key| key.0), next_node_event.map(|(key, _)| key.0), next_tick]
                .into_iter()
                .flatten()
                .min();
            let Some(next) = next.filter(|at| *at <= limit) else {
                if limit != u64::MAX {
                    self.now = self.now.max(limit);
                }
                return None;
            };
            self.now = self.now.max(next);
            if let Some(key) = next_world_event.filter(|key| key.0 <= next) {
                if let Some(event) = self.world_queue.remove(&key) {
                    self.run_world_event(event);
                }
            } else if let Some((key, id)) = next_node_event.filter(|(key, _)| key.0 <= next) {
                self.run_node_event(id, key);
            }
        }
    }

    fn start_disk_op(&mut self, at: u64, id: u64, tag: IoTag, subject: String, request: DiskRequest) {
        let latency_ns = self.draw_disk_latency(id, &request);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if let DiskRequest::Write { inode, offset, .. } = request {
            node.record_overwrite(inode, offset, request.bytes());
        }
        let Some(process) = &mut node.process else { return };
        let number = request.changes_disk().then(|| {
            process.disk_ops += 1;
            process.disk_ops - 1
        });
        self.add_in_flight(id, at + latency_ns, InFlight::Disk(DiskOp { tag, number, subject, request }));
    }
}

/// Applies a random part of an operation that was in progress when its process ended.
fn apply_interrupted_op(node: &mut Node, op: &DiskOp, random: &mut Random) {
    let disk = &mut node.disk;
    match &op.request {
        DiskRequest::Write { inode, offset, data, .. } => {
            let is_complete = random.coin();
            disk.write(
                *inode,
                *offset,
                data,
                false,
                |_| if is_complete { 0xFF } else { random.bits() as u8 },
            );
        }
        _ if random.coin() => {}
        DiskRequest::Locate { .. } => {}
        DiskRequest::Allocate { inode, bytes } => drop(disk.allocate(*inode, *bytes)),
        // Errors are ignored, because the process is gone.
        DiskRequest::Open { path, mode: OpenMode::Create } => drop(disk.create(path)),
        DiskRequest::Rename { from, to } => drop(disk.rename(from, to)),
        DiskRequest::Remove { path } => drop(disk.remove(path)),
        DiskRequest::CreateDir { path } => drop(disk.create_directory(path)),
        DiskRequest::SyncDir { path, up_to_seq } => drop(disk.sync_directory(path, *up_to_seq)),
        DiskRequest::Sync { inode, up_to_seq } => {
            if let Some(file) = disk.file_mut(*inode) {
                let ranges = file.sync(*up_to_seq);
                node.record_durable(*inode, ranges);
            }
        }
        DiskRequest::Open { .. } | DiskRequest::Read { .. } => {}
        DiskRequest::List { .. } | DiskRequest::Space { .. } => {}
    }
}
