//! raft-rs over raft-engine, as in TiKV: one group of three nodes, with as little around it as possible.
//!
//! The leader proposes all records that have arrived as one `MsgPropose`, and sends them to the followers before it
//! writes them. Only node 1 campaigns and ticks its Raft clock, so it stays the leader.

use crate::connections::ConnectionSet;
use crate::disk::Disk;
use crate::raft_log::{Entries, FSYNC, open};
use crate::{Args, Result};
use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode};
use raft_engine::{Engine, LogBatch};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const GROUP: u64 = 1;
const LEADER: u64 = 1;
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The part of a `Ready` that concerns the disk.
struct Job {
    ready_number: u64,
    entries: Vec<Entry>,
    /// The hard state to write, or `None` if nothing needs an fsync.
    hard_state: Option<HardState>,
    /// The messages that may be sent only after the write is durable.
    messages: Vec<Message>,
}

struct Node {
    raft: RawNode<MemStorage>,
    network: ConnectionSet,
    disk: Disk<Job>,
    /// The connection of each record that is proposed but not yet committed, in log order.
    waiting_writers: VecDeque<usize>,
}

/// Runs the node `id`. Node 1 has connections 0 and 1 to nodes 2 and 3, and each of those has connection 0 to node 1.
pub fn node(args: &Args) -> Result<()> {
    let id = args.get("id")?;
    let engine = open(args)?;
    let network = ConnectionSet::new(&args.list("followers")?)?;
    let config = Config { id, max_size_per_msg: 4 << 20, skip_bcast_commit: true, ..Config::default() };
    let store = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
    let raft = RawNode::new(&config, store, &slog::Logger::root(slog::Discard, slog::o!()))?;
    // With more than one thread, the leader writes to its disk on a second thread.
    let waker = (id == LEADER && args.get::<usize>("threads")? > 1).then(|| network.waker()).transpose()?;
    let mut batch = LogBatch::default();
    let disk = Disk::new(waker, Box::new(move |jobs| write(&engine, &mut batch, jobs)));
    let mut node = Node { raft, network, disk, waiting_writers: VecDeque::new() };
    if id == LEADER {
        node.raft.campaign()?;
        // Wait until the empty entry of the new leader is committed and applied.
        while node.raft.raft.raft_log.applied == 0 {
            node.poll()?;
        }
    }
    println!("{}", node.network.address()?);
    let mut last_tick = Instant::now();
    loop {
        node.poll()?;
        if id == LEADER && last_tick.elapsed() >= TICK_INTERVAL {
            node.raft.tick();
            last_tick = Instant::now();
        }
    }
}

impl Node {
    fn poll(&mut self) -> Result<()> {
        // The first connections go to other nodes and carry Raft messages. The rest come from writers and carry
        // records.
        let peer_connections = if self.raft.raft.id == LEADER { 2 } else { 1 };
        let mut entries = Vec::new();
        self.network.poll(Some(TICK_INTERVAL), |connection, frame| {
            let data = Bytes::copy_from_slice(frame);
            if connection < peer_connections {
                return Ok(self.raft.step(Message::parse_from_carllerche_bytes(&data)?)?);
            }
            entries.push(Entry { data, ..Entry::default() });
            self.waiting_writers.push_back(connection);
            Ok(())
        })?;
        if !entries.is_empty() {
            let msg_type = MessageType::MsgPropose;
            let entries = entries.into();
            self.raft.step(Message { msg_type, from: LEADER, entries, ..Message::default() })?;
        }
        loop {
            for job in self.disk.take_durable()? {
                self.raft.on_persist_ready(job.ready_number);
                self.send(job.messages)?;
            }
            if !self.raft.has_ready() {
                return self.compact_log();
            }
            self.handle_ready()?;
        }
    }

    fn handle_ready(&mut self) -> Result<()> {
        let mut ready = self.raft.ready();
        self.send(ready.take_messages())?;
        let records = ready.committed_entries().iter().filter(|entry| !entry.data.is_empty()).count();
        if self.raft.raft.id == LEADER {
            // An empty frame acknowledges a record.
            self.waiting_writers.drain(..records).try_for_each(|writer| self.network.send(writer, &[]))?;
        }
        self.raft.store().wl().append(ready.entries())?;
        let job = Job {
            ready_number: ready.number(),
            entries: ready.take_entries(),
            hard_state: ready.must_sync().then(|| self.raft.raft.hard_state()),
            messages: ready.take_persisted_messages(),
        };
        if job.hard_state.is_some() || !job.messages.is_empty() {
            self.disk.submit(job);
        }
        self.raft.advance_append_async(ready);
        self.raft.advance_apply();
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        messages.iter().try_for_each(|message| {
            // Only the leader's messages to node 3 use connection 1; see `node`.
            let connection = usize::from(message.to == 3);
            self.network.send(connection, &[message.write_to_bytes()?.into()])
        })
    }

    /// Frees the memory of the entries that no node needs any more.
    fn compact_log(&mut self) -> Result<()> {
        let raft = &self.raft.raft;
        let matched_indexes =
            raft.prs().iter().filter(|_| raft.id == LEADER).map(|(_, progress)| progress.matched);
        Ok(self.raft.store().wl().compact(matched_indexes.fold(raft.raft_log.applied, u64::min))?)
    }
}

/// Writes the entries of `jobs` and their latest hard state with one fsync. Does nothing if no job needs an fsync.
fn write(engine: &Engine, batch: &mut LogBatch, jobs: &[Job]) -> Result<()> {
    let Some(state) = jobs.iter().rev().find_map(|job| job.hard_state.as_ref()) else { return Ok(()) };
    jobs.iter().try_for_each(|job| batch.add_entries::<Entries>(GROUP, &job.entries))?;
    batch.put_message(GROUP, b"state".to_vec(), state)?;
    engine.write(batch, FSYNC)?;
    Ok(())
}
