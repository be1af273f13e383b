//! A WAL on the simulated disk, with a model of what it was given and what it acknowledged.

#![allow(unreachable_pub)]

mod bare;
mod judge;
mod model;
mod random;
mod reading;
pub mod scripts;
mod told;

pub use bare::Bare;
pub use judge::judge;
pub use model::{Act, Part, State, brief, kept};
pub use reading::{batches, checkpoints, segments, summaries};
pub use told::ReplayRecorder;

use bytes::Bytes;
use model::apply;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_io::{Completion, Io, Wait};
use tidelog_sim::{CrashPoint, SimIo, World};
use tidelog_types::{
    BatchHead, EntryMeta, Generation, Incarnation, Index, Monotonic, NodeId, Offset, PartitionId, Position,
    RecordHeader, RecordKind, ReplicatedMs, ShardId, Ticket,
};
use tidelog_wal::inspect::{self, InspectOptions};
use tidelog_wal::{Busy, OpenError, Options, RecordRun, RecoveryReport, Wal, WalError, WalEvent};

pub const NODE: u64 = 1;
pub const DIR: &str = "/data/wal";
pub const STORE: u64 = 0x5eed;
pub const MOMENTS: [CrashPoint; 3] = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];

/// One of the WAL's calls that append a peer's records.
pub type TakeRecords = fn(&mut Wal, Ticket, PartitionId, &Bytes, &[EntryMeta]) -> Result<(), Busy>;

/// Small segments and batches: rolls, full batches and missing spares are common.
pub fn tiny() -> Options {
    Options {
        segment_bytes: 192 << 10,
        batch_bytes_max: 64 << 10,
        spares: 1,
        cache_bytes_max: 48 << 10,
        cluster_tag: 77,
        checkpoint_every: 96 << 10,
        ..Options::new(DIR, NodeId(NODE), ShardId(0), Incarnation(STORE))
    }
}

/// Like `tiny`, but new segments are only allocated.
pub fn allocating() -> Options {
    Options { allocate_from: 0, ..tiny() }
}

/// Like `tiny`, but without checkpoints, so that an opening reads everything.
pub fn whole() -> Options {
    Options { checkpoint_every: 1 << 50, ..tiny() }
}

/// The first offset and the timestamp of an entry. It has three records, and shares its time with a neighbour.
pub fn keys(position: Position) -> (Offset, ReplicatedMs) {
    let (index, base) = (position.index.0, position.generation.0 * 1000);
    (Offset(base + index * 3), ReplicatedMs(base + index / 2))
}

/// Seeds from 1: `count` for each of `TIDELOG_TEST_ROUNDS`. The first tier runs a quarter of a round.
pub fn seeds(count: u64) -> std::ops::RangeInclusive<u64> {
    let rounds = std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok());
    1..=rounds.map_or(count.div_ceil(4), |rounds: u64| count * rounds)
}

/// A sweep over all crash points takes many minutes, so it is divided into this many slices. `.ci/long` has the same
/// number.
pub const SLICES: usize = 101;

/// The slice that a sweep is to run: `TIDELOG_TEST_SLICE`, or the first one.
pub fn slice() -> usize {
    std::env::var("TIDELOG_TEST_SLICE").map_or(0, |n| n.parse::<usize>().expect("a number") % SLICES)
}

/// Prints the seed if the test panics.
pub struct Naming(pub u64);

impl Drop for Naming {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("seed {}", self.0);
        }
    }
}

/// Checks invariant 23: the tools' report on a directory agrees with what an opening does with it.
fn foretold(
    said: Result<inspect::Report, OpenError>,
    opened: &Result<(Wal, RecoveryReport, Vec<Completion>), OpenError>,
    told: &ReplayRecorder,
) {
    match (opened, said) {
        // A disk error or a power loss is not predictable.
        (Err(OpenError::Io(_) | OpenError::NoSpace { .. }), _) => {}
        (Err(error), Ok(said)) => assert!(
            said.stopped.is_some() && said.is_damaged()
                || matches!(error, OpenError::Gone { .. } | OpenError::Foreign { .. }),
            "invariant 23: {error}; the tools say nothing of it: {said:?}"
        ),
        (Err(_), Err(_)) => {}
        (Ok((_, report, _)), Err(error)) => {
            assert!(
                report.fresh && matches!(error, OpenError::Io(_)),
                "invariant 23: it opens; the tools say {error}"
            );
        }
        (Ok((_, report, _)), Ok(said)) => {
            assert!(said.stopped.is_none(), "invariant 23: it opens; the tools say {:?}", said.stopped);
            assert_eq!(said.epoch + 1, report.epoch.min(said.epoch + 1), "invariant 23: epochs");
            let ours = told.lost.iter().filter(|(at, _)| at.1 >= told.state[&at.0].low).count() as u64;
            assert!(
                said.lost + said.suspect >= ours,
                "invariant 23: {ours} entries are lost; the tools say {} and {}: {said:?}",
                said.lost,
                said.suspect
            );
            let older = said.lost + said.suspect - ours;
            assert!(
                older == 0 || said.checkpoint.is_some(),
                "invariant 23: {ours} entries are lost; the tools say {} and {}: {said:?}",
                said.lost,
                said.suspect
            );
            for (partition, end) in &said.partitions {
                let part = told.state.get(&partition.0).cloned().unwrap_or_default();
                assert_eq!(end.last, part.last(), "invariant 23: the end of partition {partition}");
                let hard_state = (end.generation.0, end.vote.map_or(0, |v| v.0));
                assert_eq!(hard_state, part.hard_state, "invariant 23: hard state of partition {partition}");
            }
            let unsaid = told
                .state
                .iter()
                .find(|(id, p)| !said.partitions.contains_key(&PartitionId(**id)) && (p.last().index.0 > 0));
            assert!(unsaid.is_none(), "invariant 23: the tools do not know of partition {unsaid:?}");
        }
    }
}

/// The WAL and the model.
pub struct Rig {
    pub world: World,
    pub options: Options,
    pub io: Option<SimIo>,
    pub wal: Option<Wal>,
    /// The state at the last completed opening. `acts` has the steps since then.
    pub base: State,
    pub acts: Vec<Act>,
    /// Numbers of acts at the end of each submitted batch.
    pub batches: Vec<usize>,
    /// The number of acts that were reported durable.
    pub acked: usize,
    pub now: State,
    pub marks: BTreeMap<u64, u64>,
    /// The highest marks, including those that a crash has lost. Nothing below them is truncated.
    pub marked: BTreeMap<u64, u64>,
    tickets: BTreeMap<u64, Vec<(u64, usize)>>,
    next_ticket: u64,
    /// The steps without a ticket that are not durable yet, as (batch, number of acts).
    unticketed: Vec<(u64, usize)>,
    /// The catalog mark at the last completed opening.
    base_mark: Position,
    pub failed: Option<WalError>,
    pub full: bool,
    pub reads: BTreeMap<u64, Result<RecordRun, tidelog_wal::ReadError>>,
    next_read: u64,
    pub durable_events: u64,
    /// The lost entries, as the last opening reported them.
    pub lost: BTreeMap<(u64, u64), bool>,
    /// Whether each opening is compared with the tools' report (invariant 23). This must be off if the disk may answer
    /// two reads differently.
    pub foretold: bool,
    /// Whether the WAL may begin checkpoints.
    pub saves: bool,
}

impl Rig {
    pub fn new(seed: u64, options: Options) -> Rig {
        Rig {
            world: World::new(seed),
            options,
            io: None,
            wal: None,
            base: State::new(),
            acts: Vec::new(),
            batches: vec![0],
            acked: 0,
            now: State::new(),
            marks: BTreeMap::new(),
            marked: BTreeMap::new(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            unticketed: Vec::new(),
            base_mark: Position::ZERO,
            failed: None,
            full: false,
            reads: BTreeMap::new(),
            next_read: 0,
            durable_events: 0,
            lost: BTreeMap::new(),
            foretold: true,
            saves: true,
        }
    }

    /// Boots the node if it is down and opens the WAL. On success, compares it with the model.
    pub fn open(&mut self) -> Result<RecoveryReport, OpenError> {
        self.wal = None;
        if self.io.as_ref().is_none_or(|io| !io.is_alive()) {
            self.io = None;
            self.io = Some(self.world.node(NODE));
        }
        let io = self.io.as_mut().unwrap();
        let mut told = ReplayRecorder::default();
        let Options { epoch_min, cluster_tag, .. } = self.options;
        let eyes = InspectOptions { epoch_min, cluster_tag: Some(cluster_tag) };
        let said = self.foretold.then(|| inspect::verify(io, &self.options.dir, eyes));
        let opened = Wal::open(io, self.options.clone(), &mut told);
        if let Some(said) = said {
            foretold(said, &opened, &told);
        }
        let (wal, report, others) = opened?;
        assert!(others.is_empty());
        self.wal = Some(wal);
        self.settle(told);
        Ok(report)
    }

    /// Checks that the recovered state is that after some batch that includes everything acknowledged, and makes it the
    /// new base.
    fn settle(&mut self, told: ReplayRecorder) {
        let mut state = self.base.clone();
        let (mut at, mut matched) = (0, false);
        let found_mark = self.wal().catalog_mark();
        let mut mark = std::mem::replace(&mut self.base_mark, found_mark);
        for &end in &self.batches {
            for act in &self.acts[at..end] {
                apply(&mut state, act);
                if let Act::CatalogMark(newer) = act {
                    mark = *newer;
                }
            }
            at = end;
            if at >= self.acked && mark == found_mark && self.matches(&state, at, &told) {
                matched = true;
                break;
            }
        }
        assert!(
            matched,
            "recovered {:?}\nis no state of the model at or behind act {} of {:?}; base {:?}",
            brief(&told.state),
            self.acked,
            self.acts,
            brief(&self.base)
        );
        for (partition, mark) in &told.marks {
            assert!(*mark <= self.marked[partition], "a mark nobody told");
        }
        for (partition, mark) in &mut self.marked {
            // Entries that were marked and not durable may be lost.
            *mark = (*mark).min(told.state.get(partition).map_or(0, |p| p.entries.len() as u64));
        }
        self.marks = told.marks;
        self.lost = told.lost;
        let mut found = told.state;
        for (partition, index) in self.lost.keys() {
            let at = *index as usize - 1;
            let entries = &mut found.get_mut(partition).unwrap().entries;
            entries[at] = state[partition].entries[at].clone();
        }
        self.now = found.clone();
        self.base = found;
        self.acts.clear();
        self.batches = vec![0];
        self.acked = 0;
        self.tickets.clear();
        self.unticketed.clear();
        self.failed = None;
        self.full = false;
        self.reads.clear();
        let wal = self.wal.as_ref().unwrap();
        for (&partition, part) in &self.now {
            assert_eq!(wal.last(PartitionId(partition)), part.last());
            assert_eq!(wal.sequenced(PartitionId(partition)), part.last().index);
            for index in part.low.saturating_sub(1)..=part.entries.len() as u64 {
                assert_eq!(
                    wal.generation_at(PartitionId(partition), Index(index)),
                    Some(part.position(index).generation)
                );
            }
        }
    }

    /// Whether the entries match the model, and each hard state matches or was raised by a later one.
    fn matches(&self, model: &State, at: usize, told: &ReplayRecorder) -> bool {
        let (told, lost, lost_bases) = (&told.state, &told.lost, told.lost_bases);
        let empty = Part::default();
        let partitions: std::collections::BTreeSet<_> = model.keys().chain(told.keys()).collect();
        partitions.into_iter().all(|p| {
            let (model, told) = (model.get(p).unwrap_or(&empty), told.get(p).unwrap_or(&empty));
            let later = || {
                self.acts[at..].iter().any(|a| {
                    matches!(a, Act::HardState { partition, generation, vote }
                        if partition == p && (*generation, *vote) == told.hard_state)
                })
            };
            let (kept, given) = (model.kept(), told.kept());
            let entries = kept.entries.len() == given.entries.len()
                && kept.entries.iter().zip(&given.entries).zip(1..).all(|((model, told), at)| {
                    model == told || (model.0 == told.0 && lost.contains_key(&(*p, at)))
                });
            let based = model.base == told.base || told.base.is_empty() && lost_bases > 0;
            entries
                && based
                && model.added == told.added
                && model.low == told.low
                && (model.hard_state == told.hard_state || later())
        })
    }

    fn ticket(&mut self, partition: u64) -> Ticket {
        self.next_ticket += 1;
        self.tickets.entry(partition).or_default().push((self.next_ticket, self.acts.len()));
        Ticket(self.next_ticket)
    }

    fn told(&mut self, act: Act, result: Result<(), Busy>) -> Result<(), Busy> {
        if result.is_ok() {
            apply(&mut self.now, &act);
            self.acts.push(act);
        }
        result
    }

    pub fn part(&mut self, partition: u64) -> &mut Part {
        self.now.entry(partition).or_default()
    }

    pub fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().expect("the WAL is open")
    }

    fn header(last: Position, partition: u64, generation: u64, payload: &[u8]) -> RecordHeader {
        let (offset, timestamp) = keys(Position::new(last.index.next(), Generation(generation)));
        RecordHeader {
            index: last.index.next(),
            generation: Generation(generation),
            prev_generation: last.generation,
            offset,
            batch: BatchHead { format: 1, count: 3 },
            timestamp,
            cluster: 77,
            payload_len: payload.len() as u32,
            payload_crc: crc32c::crc32c(payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(partition))
        }
    }

    pub fn hard_state(&mut self, partition: u64, generation: u64, vote: u64) -> Result<(), Busy> {
        let ticket = self.ticket(partition);
        let vote_of = (vote != 0).then_some(NodeId(vote));
        let result =
            self.wal().append_hard_state(ticket, PartitionId(partition), Generation(generation), vote_of);
        self.told(Act::HardState { partition, generation, vote }, result)
    }

    /// Appends an entry as a leader, in the current generation. Writes a hard state first if there is none.
    pub fn entry(&mut self, partition: u64, payload: &[u8]) -> Result<(), Busy> {
        if self.part(partition).hard_state.0 == 0 {
            self.hard_state(partition, 1, 0)?;
        }
        let generation = self.part(partition).hard_state.0;
        let header = Self::header(self.part(partition).last(), partition, generation, payload);
        let ticket = self.ticket(partition);
        let result = match header.index.0 % 2 {
            0 => self.wal().append_entry(ticket, &header, payload),
            _ => self.wal().append_entry_in_place(ticket, &header, &received(payload)),
        };
        self.told(Act::Entry { partition, generation, payload: payload.to_vec() }, result)
    }

    /// Appends entries as a follower, each given as (generation, payload).
    pub fn records(&mut self, partition: u64, entries: &[(u64, Vec<u8>)]) -> Result<(), Busy> {
        self.records_by(Wal::append_records, partition, entries)
    }

    /// Appends entries as a follower through the given call.
    pub fn records_by(
        &mut self,
        append: TakeRecords,
        partition: u64,
        entries: &[(u64, Vec<u8>)],
    ) -> Result<(), Busy> {
        let (mut bytes, mut metas) = (Vec::new(), Vec::new());
        let mut prev = self.part(partition).last();
        for (generation, payload) in entries {
            let header = Self::header(prev, partition, *generation, payload);
            bytes.extend(header.with_payload(payload));
            metas.push(header.meta());
            prev = header.position();
        }
        let ticket = self.ticket(partition);
        append(self.wal(), ticket, PartitionId(partition), &received(&bytes), &metas)?;
        for (generation, payload) in entries {
            self.told(Act::Entry { partition, generation: *generation, payload: payload.clone() }, Ok(()))?;
        }
        // The ticket is that of the whole message.
        if let Some(last) = self.tickets.get_mut(&partition).and_then(|t| t.last_mut()) {
            last.1 = self.acts.len() - 1;
        }
        Ok(())
    }

    pub fn truncate(&mut self, partition: u64, keep: u64) -> Result<(), Busy> {
        let position = self.part(partition).position(keep);
        let ticket = self.ticket(partition);
        let result = self.wal().append_truncation(ticket, PartitionId(partition), position);
        self.told(Act::Truncate { partition, keep }, result)
    }

    /// An entry of the model, as a record.
    pub fn record(&mut self, partition: u64, index: u64) -> (RecordHeader, Vec<u8>) {
        let part = self.part(partition);
        let (generation, payload) = &part.entries[index as usize - 1];
        let header = Self::header(part.position(index - 1), partition, *generation, payload);
        (header, header.with_payload(payload))
    }

    /// Repairs every lost entry, one by one, as a peer would.
    pub fn heal(&mut self) {
        for (partition, index) in std::mem::take(&mut self.lost).into_keys() {
            let (header, bytes) = self.record(partition, index);
            let ticket = self.ticket(partition);
            let id = PartitionId(partition);
            while self.wal().append_repair(ticket, id, &bytes, &[header.meta()]).is_err() {
                self.flush();
                self.poll(Wait::Forever);
                self.tick();
            }
            self.told(Act::Moved, Ok(())).unwrap();
        }
        self.drain();
    }

    pub fn low_water(&mut self, partition: u64, first: u64) -> Result<(), Busy> {
        let ticket = self.ticket(partition);
        let result = self.wal().append_low_water(ticket, PartitionId(partition), Index(first));
        self.told(Act::LowWater { partition, first }, result)
    }

    /// Begins a replica that the entry `added` (index, generation) added.
    pub fn join(&mut self, partition: u64, added: (u64, u64)) -> Result<(), Busy> {
        let at = Position::new(Index(added.0), Generation(added.1));
        let result = self.wal().append_joined(PartitionId(partition), at);
        self.emptied(partition, added, result)
    }

    /// Ends the replica. In the model it keeps its number, and has an empty log.
    pub fn leave(&mut self, partition: u64) -> Result<(), Busy> {
        let added = self.part(partition).added;
        let at = Position::new(Index(added.0), Generation(added.1));
        let result = self.wal().append_left(PartitionId(partition), at);
        self.emptied(partition, added, result)
    }

    pub fn forget(&mut self, partition: u64) -> Result<(), Busy> {
        if !self.wal().partitions().any(|known| known.0 == partition) {
            return Ok(());
        }
        self.wal().append_forget(PartitionId(partition))?;
        self.marks.remove(&partition);
        self.lost.retain(|at, _| at.0 != partition);
        self.told_without_ticket(Act::Forget { partition })
    }

    pub fn catalog_mark(&mut self, mark: u64) -> Result<(), Busy> {
        let mark = Position::new(Index(mark), Generation(!mark));
        self.wal().append_catalog_mark(mark)?;
        self.told_without_ticket(Act::CatalogMark(mark))
    }

    fn told_without_ticket(&mut self, act: Act) -> Result<(), Busy> {
        let batch = self.wal().growing_batch();
        self.unticketed.push((batch, self.acts.len() + 1));
        self.told(act, Ok(()))
    }

    fn emptied(
        &mut self,
        partition: u64,
        added: (u64, u64),
        result: Result<Ticket, Busy>,
    ) -> Result<(), Busy> {
        if let Ok(ticket) = result {
            self.next_ticket = self.next_ticket.max(ticket.0);
            self.tickets.entry(partition).or_default().push((ticket.0, self.acts.len()));
        }
        self.told(Act::Joined { partition, added }, result.map(drop))
    }

    /// Begins the log after an entry that it has (`keeps`), or anew after a later or different one.
    pub fn begin(&mut self, partition: u64, index: u64, keeps: bool, base: &[u8]) -> Result<(), Busy> {
        let part = self.part(partition);
        let start = Position::new(Index(index), Generation(part.hard_state.0));
        let start = if keeps { part.position(index) } else { start };
        let ticket = self.ticket(partition);
        let result = self.wal().append_base(ticket, PartitionId(partition), start, keeps, false, base);
        if result.is_ok() {
            let highest = self.marked.entry(partition).or_default();
            *highest = index.max(*highest);
        }
        let generation = start.generation.0;
        self.told(Act::Base { partition, index, generation, keeps, base: base.to_vec() }, result)
    }

    pub fn mark(&mut self, partition: u64, mark: u64) {
        self.marks.insert(partition, mark);
        let highest = self.marked.entry(partition).or_default();
        *highest = mark.max(*highest);
        self.wal().note_high_water(PartitionId(partition), Index(mark));
    }

    pub fn flush(&mut self) {
        let (wal, io) = (self.wal.as_mut().unwrap(), self.io.as_mut().unwrap());
        let before = wal.stats().batches;
        if !self.lost.is_empty() || !self.saves {
            // Write no checkpoint, because the next opening finds lost entries only by reading the WAL.
            wal.flush(io);
        } else {
            let (now, marks) = (&self.now, &self.marks);
            wal.flush_saving(io, &mut |partition, out| {
                let part = now.get(&partition.0).cloned().unwrap_or_default();
                part.save(marks.get(&partition.0).copied().unwrap_or(0), out);
            });
        }
        if wal.stats().batches > before {
            self.batches.push(self.acts.len());
        }
    }

    /// Polls and hands completions to the WAL.
    pub fn poll(&mut self, wait: Wait) {
        let mut got = Vec::new();
        self.io.as_mut().unwrap().poll(wait, &mut got);
        for completion in got {
            self.complete(completion);
        }
    }

    fn complete(&mut self, completion: Completion) {
        let mut events = Vec::new();
        self.wal.as_mut().unwrap().complete(self.io.as_mut().unwrap(), completion, &mut events);
        self.take(events);
    }

    pub fn tick(&mut self) {
        let mut events = Vec::new();
        self.wal.as_mut().unwrap().tick(self.io.as_mut().unwrap(), &mut events);
        self.take(events);
    }

    pub fn take(&mut self, events: Vec<WalEvent>) {
        let durable = self.wal.as_ref().map_or(0, Wal::durable_batch);
        for (_, acts) in self.unticketed.extract_if(.., |(batch, _)| *batch <= durable) {
            self.acked = self.acked.max(acts);
        }
        for event in events {
            match event {
                WalEvent::Durable { partition, ticket } => {
                    assert!(self.failed.is_none(), "nothing is durable after a failure");
                    self.durable_events += 1;
                    let list = &self.tickets[&partition.0];
                    let (_, act) =
                        list[list.binary_search_by_key(&ticket.0, |t| t.0).expect("a ticket given")];
                    self.acked = self.acked.max(act + 1);
                }
                WalEvent::Failed { error } => {
                    assert!(self.failed.is_none(), "failed once");
                    self.failed = Some(error);
                }
                WalEvent::Full => self.full = true,
                WalEvent::SpaceBack => self.full = false,
                WalEvent::Damaged { partition, first, last, generation, .. } => {
                    for index in first.0..=last.0 {
                        assert_eq!(self.now[&partition.0].position(index).generation, generation);
                        self.lost.insert((partition.0, index), false);
                    }
                }
                WalEvent::Read { read, result } => {
                    self.reads.insert(read.0, result);
                }
            }
        }
    }

    pub fn time(&self) -> Monotonic {
        self.io.as_ref().unwrap().clock().now
    }

    pub fn alive(&self) -> bool {
        self.io.as_ref().is_some_and(SimIo::is_alive)
    }

    /// Runs until all acts are durable, the WAL has failed, or the node is down.
    pub fn drain(&mut self) {
        while self.alive() && self.failed.is_none() {
            self.flush();
            if self.acked == self.acts.len() && self.wal().stats().in_flight == 0 {
                return;
            }
            self.poll(Wait::Forever);
        }
    }

    /// Reports the disk's space to the WAL, as a shard does now and then.
    pub fn tell_space(&mut self) {
        if let Some(space) = self.world.disk_space(NODE) {
            self.wal.as_mut().unwrap().note_space(space);
        }
    }

    pub fn rest(&mut self, duration: Duration) {
        self.tell_space();
        let end = self.io.as_ref().unwrap().clock().now.after(duration);
        while self.alive() && self.io.as_ref().unwrap().clock().now < end {
            let deadline = self.wal().deadline().map_or(end, |d| d.min(end));
            self.poll(Wait::Until(deadline));
            self.tick();
            self.flush();
        }
    }

    pub fn close(&mut self) {
        let closed = self.wal.as_mut().unwrap().close(self.io.as_mut().unwrap());
        let unsubmitted = self.batches.last() != Some(&self.acts.len());
        if unsubmitted {
            self.batches.push(self.acts.len());
        }
        self.take(closed.events);
        self.wal = None;
    }
}

/// A copy of `bytes` that begins on a page, as a large payload from the network does.
pub fn received(bytes: &[u8]) -> Bytes {
    let mut buffer = tidelog_io::BufferPool::new(0).take(bytes.len());
    buffer.truncate(bytes.len());
    buffer.copy_from_slice(bytes);
    buffer.freeze()
}
