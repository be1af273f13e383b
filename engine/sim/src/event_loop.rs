//! The discrete-event loop. It dispatches the operations that processes submit, runs events in time order, and decides
//! which node ticks next.
//!
//! Times such as `at` and `now` are the simulation's global time in nanoseconds, not readings of a node's clock. The
//! key of an event queue is the pair (time, sequence number), so `key.0` is the time of the event. Everything that
//! happens is recorded in the *trace*, whose hash shows whether two runs behaved identically.

use crate::completion::{cancelled_completion, failed_completion};
use crate::event::SimEvent;
use crate::file::total_len;
use crate::node::{CrashPoint, DiskRequest, InFlight, Node, NodeEvent, WriteShape};
use crate::page::{SECTOR_BYTES, trace_hash};
use crate::socket::PacketBody;
use crate::state::WorldState;
use tidelog_io::{Completion, IoErrorKind, IoTag, Op, Output, Wait};

impl WorldState {
    /// Runs the world until a node is due for a tick, there is another event for the driver, or the time reaches
    /// `limit`.
    pub(crate) fn step(&mut self, time_limit: u64) -> Option<SimEvent> {
        loop {
            if let Some(event) = self.driver_events.pop_front() {
                return Some(event);
            }
            let now = self.now;
            let runnable_nodes: Vec<u64> = self
                .nodes
                .values()
                .filter(|node| node.next_tick_at().is_some_and(|at| at <= now))
                .map(|node| node.id)
                .collect();
            if !runnable_nodes.is_empty() {
                let node_id = *self.random.pick(&runnable_nodes)?;
                let node = self.nodes.get_mut(&node_id)?;
                node.tick_pending = true;
                node.deadline = None;
                self.trace.note(now, node_id, "turn", &[]);
                return Some(SimEvent::Tick(node_id));
            }
            let next_world_event = self.world_queue.first_key_value().map(|(key, _)| *key);
            let next_node_event = self
                .nodes
                .values()
                .filter_map(|node| node.queue.first_key_value().map(|(key, _)| (*key, node.id)))
                .min();
            let next_tick = self.nodes.values().filter_map(Node::next_tick_at).min();
            let next_time =
                [next_world_event.map(|key| key.0), next_node_event.map(|(key, _)| key.0), next_tick]
                    .into_iter()
                    .flatten()
                    .min();
            let Some(next_time) = next_time.filter(|at| *at <= time_limit) else {
                if time_limit != u64::MAX {
                    self.now = self.now.max(time_limit);
                }
                return None;
            };
            self.now = self.now.max(next_time);
            if let Some(key) = next_world_event.filter(|key| key.0 <= next_time) {
                if let Some(event) = self.world_queue.remove(&key) {
                    self.run_world_event(event);
                }
            } else if let Some((key, node_id)) = next_node_event.filter(|(key, _)| key.0 <= next_time) {
                self.run_node_event(node_id, key);
            }
        }
    }

    /// Implements a node's poll. A poll that blocks advances only this node's time, by running the events in its own
    /// queue.
    pub(crate) fn poll(
        &mut self,
        node_id: u64,
        process_id: u64,
        wait: Wait,
        out: &mut Vec<Completion>,
    ) -> usize {
        let poll_cost_ns = self.random.between(self.config.poll_ns);
        let mut now = self.node_now(node_id) + poll_cost_ns;
        let deadline = match wait {
            Wait::No => Some(0),
            Wait::Until(local) | Wait::Briefly(local) => {
                self.nodes.get(&node_id).map(|node| node.clock.true_time(local))
            }
            Wait::Forever => None,
        };
        loop {
            let Some(node) = self.nodes.get_mut(&node_id) else { return 0 };
            let (ready, quiet_sends) = match &mut node.process {
                Some(process) if process.id == process_id => (&mut process.ready, &mut process.quiet_sends),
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
            let next_event_key = node.queue.first_key_value().map(|(key, _)| *key);
            let due_event_key = next_event_key.filter(|key| key.0 <= now);
            if let Some(key) = due_event_key {
                self.run_node_event(node_id, key);
                continue;
            }
            // Any ready completion ends the wait, except the immediate success of a quiet send (`Op::SendQuietly`).
            if quiet_sends.ends_wait(count) || deadline.is_some_and(|deadline| deadline <= now) {
                quiet_sends.end_poll();
                let at = node.busy_until;
                let completions: Vec<Completion> = ready.drain(..).collect();
                for completion in &completions {
                    self.trace_completion(at, node_id, completion);
                }
                out.extend(completions);
                return count;
            }
            now = match (next_event_key, deadline) {
                (Some(key), Some(deadline)) => key.0.min(deadline),
                (Some(key), None) => key.0,
                (None, Some(deadline)) => deadline,
                (None, None) => panic!(
                    "node {node_id} waits for ever, but has no operation in flight: in the simulated world, \
                     a node must return from its tick to wait for another node"
                ),
            };
        }
    }

    pub(crate) fn submit(&mut self, node_id: u64, process_id: u64, tag: IoTag, op: Op) {
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        if !node.is_current_process(process_id) {
            node.orphaned_completions
                .entry(process_id)
                .or_default()
                .push_back(cancelled_completion(tag, "the process is gone"));
            return;
        }
        let quiet_poll =
            node.process.as_ref().map(|process| process.quiet_sends.poll_of(&op)).unwrap_or_default();
        let at = self.node_now(node_id);
        self.trace_submission(at, node_id, tag, &op);
        match op {
            Op::Listen { address } => {
                if let Some(address) = self.resolve(at, node_id, tag, &address) {
                    self.listen(at, node_id, tag, address);
                }
            }
            Op::Accept { listener } => self.accept(at, node_id, tag, listener),
            Op::CloseListener { listener } => self.close_listener(at, node_id, tag, listener),
            Op::Connect { address } => {
                if let Some(address) = self.resolve(at, node_id, tag, &address) {
                    self.connect(at, node_id, tag, address);
                }
            }
            Op::Send { conn, data } | Op::SendQuietly { conn, data } => {
                self.send(at, node_id, (tag, quiet_poll), conn, data)
            }
            Op::Recv { conn, buffer } => self.recv(at, node_id, tag, conn, buffer),
            Op::Close { conn } => self.close(at, node_id, tag, conn),
            Op::CloseFile { file } => {
                let node = self.node_mut(node_id);
                let closed_file = node.process.as_mut().and_then(|process| process.files.remove(&file));
                if let Some(process) = &node.process {
                    node.disk.free_unreachable(&process.open_inodes());
                }
                let completion = match closed_file {
                    Some(_) => Completion { tag, result: Ok(Output::Done) },
                    None => failed_completion(tag, IoErrorKind::Other, "close", "", "no such file"),
                };
                self.complete_soon(at, node_id, completion);
            }
            disk_op => match self.build_disk_request(node_id, tag, disk_op) {
                Ok((subject, request)) => self.start_disk_op(at, node_id, tag, subject, request),
                Err(completion) => self.complete_soon(at, node_id, completion),
            },
        }
    }

    fn run_node_event(&mut self, node_id: u64, key: (u64, u64)) {
        let Some(event) = self.nodes.get_mut(&node_id).and_then(|node| node.queue.remove(&key)) else {
            return;
        };
        // An event that is already overdue happens at the world's current time.
        let at = key.0.max(self.now);
        match event {
            NodeEvent::OpComplete { process_id, slot } => self.complete_op(at, node_id, process_id, slot),
            NodeEvent::Packet(packet) => {
                let (label, detail) = match &packet.body {
                    PacketBody::Syn { port, .. } => ("syn", u64::from(*port)),
                    PacketBody::SynAck => ("syn-ack", 0),
                    PacketBody::Refused => ("refused", 0),
                    PacketBody::Data(bytes) => ("data", bytes.len() as u64),
                    PacketBody::Credit(bytes) => ("credit", *bytes as u64),
                    PacketBody::Fin => ("fin", 0),
                    PacketBody::Reset => ("reset", 0),
                };
                self.trace.note(
                    at,
                    node_id,
                    label,
                    &[packet.from, packet.from_conn.0, packet.to_conn.0, detail],
                );
                self.deliver(at, node_id, packet);
            }
            NodeEvent::Transmit { conn } => self.resume_transmission(at, node_id, conn),
            NodeEvent::ConnectTimeout { conn } => self.connect_timeout(node_id, conn),
        }
    }

    /// Completes the operation in `slot`, unless the disk hangs. If the driver has scheduled a power loss at this
    /// operation, its `CrashPoint` decides how much of the operation takes effect.
    fn complete_op(&mut self, at: u64, node_id: u64, process_id: u64, slot: u64) {
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let crash_at = node.crash_at;
        let hung_until = node.hung_until;
        let Some(process) = node.process.as_mut().filter(|process| process.id == process_id) else { return };
        let Some(in_flight) = process.slots.remove(&slot) else { return };
        if at < hung_until && matches!(in_flight, InFlight::Disk(_)) {
            process.slots.insert(slot, in_flight);
            return self.schedule(node_id, hung_until, NodeEvent::OpComplete { process_id, slot });
        }
        match in_flight {
            InFlight::Done(completion) => process.ready.push_back(completion),
            InFlight::Disk(op) => {
                if let (Some(log), Some(number), DiskRequest::Write { inode, offset, data, .. }) =
                    (&mut node.write_log, op.number, &op.request)
                {
                    let changed =
                        node.disk.file(*inode).map_or(u64::MAX, |file| file.changed_sectors(*offset, data));
                    let sectors = total_len(data) / SECTOR_BYTES as u64;
                    log.push(WriteShape { number, sectors, changed });
                }
                let crash_point = crash_at
                    .filter(|(op_number, _)| op.number == Some(*op_number))
                    .map(|(_, crash_point)| crash_point);
                match crash_point {
                    None | Some(CrashPoint::After) => self.complete_disk_op(at, node_id, op),
                    Some(CrashPoint::Sectors(mask))
                        if let DiskRequest::Write { inode, offset, data, .. } = &op.request =>
                    {
                        node.disk.write_sectors(*inode, *offset, data, mask);
                        let tag = op.tag;
                        process
                            .slots
                            .insert(slot, InFlight::Done(cancelled_completion(tag, "the process is gone")));
                    }
                    Some(CrashPoint::Inside | CrashPoint::Sectors(_)) => {
                        // The operation stays in flight, so `end_process` applies a random part of it.
                        process.slots.insert(slot, InFlight::Disk(op));
                    }
                    Some(CrashPoint::Before) => {
                        // The operation has no effect, but it still needs a completion.
                        let tag = op.tag;
                        process
                            .slots
                            .insert(slot, InFlight::Done(cancelled_completion(tag, "the process is gone")));
                    }
                }
                if crash_point.is_some() {
                    self.end_process(node_id, true);
                    self.driver_events.push_back(SimEvent::Down(node_id));
                }
            }
        }
    }

    fn trace_submission(&mut self, at: u64, node_id: u64, tag: IoTag, op: &Op) {
        let hash_path =
            |path: &std::path::Path| u64::from(crc32c::crc32c(path.as_os_str().as_encoded_bytes()));
        // Up to three numbers summarize the operation's arguments. Unused numbers are 0.
        let (label, a, b, c): (&str, u64, u64, u64) = match op {
            Op::Open { path, mode } => ("open", hash_path(path), *mode as u64, 0),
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
            Op::Remove { path } => ("remove", hash_path(path), 0, 0),
            Op::CreateDir { path } => ("create directory", hash_path(path), 0, 0),
            Op::SyncDir { path } => ("sync directory", hash_path(path), 0, 0),
            Op::List { path } => ("list", hash_path(path), 0, 0),
            Op::Space { path } => ("ask for space", hash_path(path), 0, 0),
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
        self.trace.note(at, node_id, label, &[tag.class as u64, tag.value, a, b, c]);
    }

    fn trace_completion(&mut self, at: u64, node_id: u64, completion: &Completion) {
        // Both numbers only feed the trace hash: an arbitrary code for the kind of result, and a digest of its content.
        let (kind_code, digest) = match &completion.result {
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
        self.trace.note(at, node_id, "completed", &[tag.class as u64, tag.value, kind_code, digest]);
    }
}
