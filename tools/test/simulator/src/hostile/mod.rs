//! The hostile member: it has the place, the name and the identity of one node, and sends false messages in
//! hand-made frames.
//!
//! It knows all identities, the cluster's id, the process numbers from hellos, and the state of every
//! replica's log, so its false messages can be very close to true ones. `words` draws their content. The
//! kinds of messages that it uses are drawn once for each run. It speaks over simulated connections of its
//! own, like any process. Of the product it uses only the types of frames and messages.
//!
//! It may break agreement between nodes, because it can vote twice and acknowledge entries that it does not have. So
//! its runs are checked node by node (`checkers/alone.rs`).

mod line;
mod words;

use crate::cluster::Cluster;
use crate::profile::PORT;
use bytes::Bytes;
use line::HostileConnection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello};
use tidelog::internal::transport::PeerBody;
use tidelog_consensus::Replica;
use tidelog_io::{Io, IoTag, ListenerId, Op, Output, Wait};
use tidelog_net::internal::wire::{FrameHeader, FrameKind, PeerHello};
use tidelog_sim::{Random, SimIo, World};
use tidelog_types::{NodeId, PartitionId};
pub(crate) use words::Behaviours;

/// The maximum number of connections.
const LINES_MAX: usize = 64;
/// The maximum number of earlier hellos that are kept for replay.
const RECORDED_MAX: usize = 32;
/// The size of a receive buffer.
const RECV_BYTES: usize = 64 << 10;

const LISTEN: u64 = 1;
const ACCEPT: u64 = 2;
const CONNECT: u64 = 3;
const RECEIVE: u64 = 4;
const SEND: u64 = 5;
const CLOSE: u64 = 6;

fn tag(what: u64, line: u64) -> IoTag {
    IoTag::net(what << 32 | line)
}

/// The counters of a run's hostile member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostileCounters {
    /// Channels that honest nodes took for a member's.
    pub(crate) channels: u64,
    /// Frames sent.
    pub(crate) frames: u64,
    /// Unsolicited frames sent to leaders. `to_followers` counts those to other replicas.
    pub(crate) to_leaders: u64,
    pub(crate) to_followers: u64,
}

/// The hostile member.
pub(crate) struct HostileMember {
    world: World,
    id: u64,
    io: SimIo,
    random: Random,
    habits: Behaviours,
    /// The hello that an honest process of this node would send.
    hello: Hello,
    others: Vec<(u64, SocketAddr)>,
    partitions: u64,
    listener: Option<ListenerId>,
    lines: BTreeMap<u64, HostileConnection>,
    last_line: u64,
    /// Earlier hellos, each with its recipient.
    recorded: Vec<(u64, Bytes)>,
    /// The generations that it pretends to lead, by partition.
    thrones: BTreeMap<u64, u64>,
    pub(crate) told: HostileCounters,
}

impl HostileMember {
    /// Takes the place of a node whose process is gone. `hello` is that node's true hello.
    pub(crate) fn new(
        world: &World,
        id: u64,
        (hello, partitions): (Hello, u64),
        others: Vec<(u64, SocketAddr)>,
        habits: Behaviours,
        random: Random,
    ) -> HostileMember {
        let mut io = world.node(id);
        io.submit(tag(LISTEN, 0), Op::Listen { address: world.address(id, PORT).into() });
        world.wake(id);
        HostileMember {
            world: world.clone(),
            id,
            io,
            random,
            habits,
            partitions,
            hello,
            others,
            listener: None,
            lines: BTreeMap::new(),
            last_line: 0,
            recorded: Vec::new(),
            thrones: BTreeMap::new(),
            told: HostileCounters::default(),
        }
    }

    /// Runs one turn: receives, answers, and sends unsolicited messages.
    pub(crate) fn turn(&mut self, cluster: &Cluster) {
        let mut completions = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            let (what, line) = (completion.tag.value >> 32, completion.tag.value & 0xffff_ffff);
            match (what, completion.result) {
                (LISTEN, Ok(Output::Listening { listener, .. })) => {
                    self.listener = Some(listener);
                    self.io.submit(tag(ACCEPT, 0), Op::Accept { listener });
                }
                (ACCEPT, Ok(Output::Connected { conn, .. })) => {
                    let number = self.number();
                    self.lines.insert(number, HostileConnection::accepted(conn));
                    self.receive(number);
                    if let Some(listener) = self.listener {
                        self.io.submit(tag(ACCEPT, 0), Op::Accept { listener });
                    }
                }
                (CONNECT, Ok(Output::Connected { conn, .. })) => {
                    if let Some(open) = self.lines.get_mut(&line) {
                        open.conn = Some(conn);
                    }
                    self.begin(line);
                    self.receive(line);
                }
                (RECEIVE, Ok(Output::Received { buffer, bytes })) if bytes > 0 => {
                    if let Some(open) = self.lines.get_mut(&line) {
                        open.heard.extend_from_slice(&buffer.bytes);
                    }
                    self.hear(line, cluster);
                    if !self.habits.deaf {
                        self.receive(line);
                    }
                }
                (SEND, Ok(_)) => {
                    if let Some(open) = self.lines.get_mut(&line) {
                        open.sending = false;
                    }
                }
                (CONNECT | RECEIVE | SEND, _) => self.close(line),
                _ => {}
            }
        }
        self.act(cluster);
        let numbers: Vec<u64> = self.lines.keys().copied().collect();
        numbers.into_iter().for_each(|line| self.flush(line));
        let pause = Duration::from_micros(self.random.between((500, self.habits.pause_us)));
        self.world.sleep_until(self.id, Some(self.io.clock().now.after(pause)));
    }

    fn number(&mut self) -> u64 {
        self.last_line += 1;
        self.last_line
    }

    /// Dials, sends and closes at random.
    fn act(&mut self, cluster: &Cluster) {
        if self.lines.len() < LINES_MAX && self.random.below(8) == 0 {
            self.dial();
        }
        let up: Vec<u64> = self.lines.iter().filter(|(_, line)| line.is_up()).map(|(n, _)| *n).collect();
        for line in up {
            if let Some(open) = self.lines.get_mut(&line) {
                self.told.channels += u64::from(!std::mem::replace(&mut open.counted, true));
            }
            for _ in 0..self.random.between((0, self.habits.frames_max)) {
                if self.lines.get(&line).is_some_and(HostileConnection::has_room) {
                    self.send_random_frame(line, cluster);
                }
            }
            if self.random.below(400) == 0 {
                self.close(line);
            }
        }
    }

    /// Dials another node, usually only if no connection to it is up.
    fn dial(&mut self) {
        let Some((to, address)) = self.random.pick(&self.others).copied() else { return };
        let up = self.lines.values().any(|line| line.to == Some(to) && (line.is_up() || line.conn.is_none()));
        if up && !(self.habits.other_names && self.random.below(16) == 0) {
            return;
        }
        let number = self.number();
        self.lines.insert(number, HostileConnection::dialled(to));
        self.io.submit(tag(CONNECT, number), Op::Connect { address: address.into() });
    }

    /// Sends the first frames on a dialled connection.
    fn begin(&mut self, number: u64) {
        let Some(to) = self.lines.get(&number).and_then(|line| line.to) else { return };
        let recorded: Vec<Bytes> =
            self.recorded.iter().filter(|(node, _)| *node == to).map(|(_, bytes)| bytes.clone()).collect();
        if self.habits.recorded && self.random.below(3) == 0 && !recorded.is_empty() {
            // Replay the hellos of an earlier connection.
            recorded.into_iter().rev().take(2).for_each(|bytes| self.queue(number, bytes));
            return;
        }
        self.greet(number);
    }

    /// Sends the hello that is due on this connection, or a falsified one.
    fn greet(&mut self, number: u64) {
        let mut hello = self.hello.clone();
        let Some(line) = self.lines.get_mut(&number) else { return };
        hello.process = line.process(&mut self.random);
        let mut said = PeerHello {
            hello,
            attempt: line.attempt,
            to_shard: 0,
            to_process: line.theirs,
            admitted: false,
            introduces: false,
            ..PeerHello::default()
        };
        if self.habits.hellos && self.random.below(4) == 0 {
            words::spoil_hello(&mut self.random, &mut said, line.to, self.habits.other_names);
        }
        let to = line.to;
        line.greeted |= said.to_process != 0;
        let mut bytes = Vec::new();
        said.put(&mut bytes);
        let bytes = Bytes::from(bytes);
        if let Some(to) = to {
            if self.recorded.len() == RECORDED_MAX {
                self.recorded.remove(0);
            }
            self.recorded.push((to, bytes.clone()));
        }
        self.queue(number, bytes);
    }

    /// Handles the frames received on a connection.
    fn hear(&mut self, number: u64, cluster: &Cluster) {
        while let Some(line) = self.lines.get_mut(&number) {
            let Ok(Some(header)) = FrameHeader::decode(&line.heard) else { return };
            if line.heard.len() < header.frame_bytes() {
                return;
            }
            let frame: Vec<u8> = line.heard.drain(..header.frame_bytes()).collect();
            let meta_len = usize::try_from(header.meta_len).unwrap_or(0);
            let meta = frame.get(64..64 + meta_len).unwrap_or_default();
            match header.kind {
                FrameKind::Hello => {
                    let Ok(said) = PeerHello::decode(&header, meta) else { continue };
                    line.to = Some(said.hello.node.0);
                    line.theirs = said.hello.process;
                    if !line.dialled {
                        line.attempt = said.attempt;
                    }
                    line.present |= said.to_process != 0;
                    if !line.greeted {
                        self.greet(number);
                    }
                }
                FrameKind::Messages | FrameKind::Append => {
                    let payload = Bytes::copy_from_slice(&frame[64 + header.meta_padded()..]);
                    self.answer(number, words::said(header.kind, meta, payload), cluster);
                }
                FrameKind::Refused => return self.close(number),
                FrameKind::ClientHello => {
                    // Clients get garbage.
                    let bytes = words::garbage(&mut self.random);
                    self.queue(number, bytes);
                    self.flush(number);
                    return self.close(number);
                }
                _ => {}
            }
        }
    }

    /// Sends one random frame.
    fn send_random_frame(&mut self, number: u64, cluster: &Cluster) {
        let Some(to) = self.lines.get(&number).and_then(|line| line.to) else { return };
        if self.habits.garbage && self.random.below(200) == 0 {
            let bytes = words::garbage(&mut self.random);
            return self.queue(number, bytes);
        }
        if self.habits.hellos && self.random.below(100) == 0 {
            return self.greet(number);
        }
        let partition = PartitionId(self.random.below(self.partitions));
        let replica = cluster.replica(to, partition);
        if self.habits.leads && self.random.below(6) == 0 {
            self.pretend_to_lead(partition, cluster);
        }
        let leads = replica.is_some_and(Replica::is_leader);
        self.told.to_leaders += u64::from(leads);
        self.told.to_followers += u64::from(!leads);
        let throne = self.thrones.get(&partition.0).copied();
        let tag = self
            .hello
            .bootstrapped
            .as_ref()
            .map_or(0, |bootstrapped: &BootstrapRecord| bootstrapped.cluster.tag());
        let mut words = words::FrameForger {
            random: &mut self.random,
            habits: &self.habits,
            replica,
            partition,
            throne,
            tag,
        };
        let bytes = words.frame();
        self.queue(number, bytes);
    }

    /// Pretends to lead the next generation of a partition from now on.
    fn pretend_to_lead(&mut self, partition: PartitionId, cluster: &Cluster) {
        let nodes = self.others.iter().filter_map(|(node, _)| cluster.replica(*node, partition));
        let newest = nodes.map(|replica| replica.generation().0).max().unwrap_or(0);
        let own = self.thrones.entry(partition.0).or_insert(0);
        if *own < newest || self.random.below(50) == 0 {
            *own = newest + 1;
        }
    }

    /// Sends false answers to a peer's messages.
    fn answer(&mut self, number: u64, said: Vec<(PartitionId, PeerBody)>, cluster: &Cluster) {
        let Some(to) = self.lines.get(&number).and_then(|line| line.to) else { return };
        for (partition, message) in said {
            let replica = cluster.replica(to, partition);
            if let Some(bytes) = words::reply(&mut self.random, &self.habits, replica, partition, &message)
                && self.lines.get(&number).is_some_and(HostileConnection::has_room)
            {
                self.queue(number, bytes);
            }
        }
    }

    fn queue(&mut self, number: u64, bytes: Bytes) {
        if let Some(line) = self.lines.get_mut(&number) {
            line.queue.push(bytes);
            self.told.frames += 1;
        }
    }

    fn flush(&mut self, number: u64) {
        let Some(line) = self.lines.get_mut(&number) else { return };
        if let Some(conn) = line.conn.filter(|_| !line.sending && !line.queue.is_empty()) {
            line.sending = true;
            let data = std::mem::take(&mut line.queue);
            self.io.submit(tag(SEND, number), Op::Send { conn, data: data.into() });
        }
    }

    fn receive(&mut self, number: u64) {
        if let Some(conn) = self.lines.get(&number).and_then(|line| line.conn) {
            let buffer = tidelog_io::RecvBuffer::new(RECV_BYTES);
            self.io.submit(tag(RECEIVE, number), Op::Recv { conn, buffer });
        }
    }

    fn close(&mut self, number: u64) {
        if let Some(conn) = self.lines.remove(&number).and_then(|line| line.conn) {
            self.io.submit(tag(CLOSE, number), Op::Close { conn });
        }
    }

    /// Returns the id of the impersonated node.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.id)
    }
}
