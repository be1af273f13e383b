//! raft-rs over raft-engine, as in TiKV: one group of three nodes, with as little around it as possible.
//!
//! The leader proposes all records that have arrived at once, and sends them before it writes them. Only the node that
//! is given `followers` has a clock, so it stays the leader.

use crate::disk::Disk;
use crate::hub::Hub;
use crate::raft_log::{Entries, open};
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
const TICK: Duration = Duration::from_millis(100);

/// The part of a `Ready` that concerns the disk.
struct Job {
    number: u64,
    entries: Vec<Entry>,
    /// It is `None` if nothing needs a sync.
    state: Option<HardState>,
    /// These may be sent only after the write.
    messages: Vec<Message>,
}

struct Node {
    raft: RawNode<MemStorage>,
    hub: Hub,
    disk: Disk<Job>,
    /// The connections of the records that are proposed and not committed, in the order of the log.
    writers: VecDeque<usize>,
}

/// Runs the node `id`. Node 1 has connections 0 and 1 to nodes 2 and 3, and each of those has connection 0 to node 1.
pub fn node(args: &Args) -> Result<()> {
    let (id, engine, hub) = (args.get("id")?, open(args)?, Hub::new(&args.list("followers")?)?);
    let config = Config { id, max_size_per_msg: 4 << 20, skip_bcast_commit: true, ..Config::default() };
    let store = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
    let raft = RawNode::new(&config, store, &slog::Logger::root(slog::Discard, slog::o!()))?;
    let waker = (id == LEADER && args.get::<usize>("threads")? > 1).then(|| hub.waker()).transpose()?;
    let mut batch = LogBatch::default();
    let disk = Disk::new(waker, Box::new(move |jobs| write(&engine, &mut batch, jobs)));
    let mut node = Node { raft, hub, disk, writers: VecDeque::new() };
    if id == LEADER {
        node.raft.campaign()?;
        while node.raft.raft.raft_log.applied == 0 {
            node.turn()?;
        }
    }
    println!("{}", node.hub.address()?);
    let mut ticked = Instant::now();
    loop {
        node.turn()?;
        if id == LEADER && ticked.elapsed() >= TICK {
            node.raft.tick();
            ticked = Instant::now();
        }
    }
}

impl Node {
    fn turn(&mut self) -> Result<()> {
        let peers = if self.raft.raft.id == LEADER { 2 } else { 1 };
        let mut entries = Vec::new();
        self.hub.poll(Some(TICK), |link, frame| {
            let data = Bytes::copy_from_slice(frame);
            if link < peers {
                return Ok(self.raft.step(Message::parse_from_carllerche_bytes(&data)?)?);
            }
            entries.push(Entry { data, ..Entry::default() });
            self.writers.push_back(link);
            Ok(())
        })?;
        if !entries.is_empty() {
            let (msg_type, entries) = (MessageType::MsgPropose, entries.into());
            self.raft.step(Message { msg_type, from: LEADER, entries, ..Message::default() })?;
        }
        loop {
            for job in self.disk.durable()? {
                self.raft.on_persist_ready(job.number);
                self.send(job.messages)?;
            }
            if !self.raft.has_ready() {
                return self.forget();
            }
            self.ready()?;
        }
    }

    fn ready(&mut self) -> Result<()> {
        let mut ready = self.raft.ready();
        self.send(ready.take_messages())?;
        let records = ready.committed_entries().iter().filter(|entry| !entry.data.is_empty()).count();
        if self.raft.raft.id == LEADER {
            self.writers.drain(..records).try_for_each(|writer| self.hub.send(writer, &[]))?;
        }
        self.raft.store().wl().append(ready.entries())?;
        let job = Job {
            number: ready.number(),
            entries: ready.take_entries(),
            state: ready.must_sync().then(|| self.raft.raft.hard_state()),
            messages: ready.take_persisted_messages(),
        };
        if job.state.is_some() || !job.messages.is_empty() {
            self.disk.submit(job);
        }
        self.raft.advance_append_async(ready);
        self.raft.advance_apply();
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        messages.iter().try_for_each(|message| {
            self.hub.send(usize::from(message.to == 3), &[message.write_to_bytes()?.into()])
        })
    }

    /// Frees the memory of the entries that no node needs any more.
    fn forget(&mut self) -> Result<()> {
        let raft = &self.raft.raft;
        let needed = raft.prs().iter().filter(|_| raft.id == LEADER).map(|(_, progress)| progress.matched);
        Ok(self.raft.store().wl().compact(needed.fold(raft.raft_log.applied, u64::min))?)
    }
}

fn write(engine: &Engine, batch: &mut LogBatch, jobs: &[Job]) -> Result<()> {
    let Some(state) = jobs.iter().rev().find_map(|job| job.state.as_ref()) else { return Ok(()) };
    jobs.iter().try_for_each(|job| batch.add_entries::<Entries>(GROUP, &job.entries))?;
    batch.put_message(GROUP, b"state".to_vec(), state)?;
    engine.write(batch, true)?;
    Ok(())
}
