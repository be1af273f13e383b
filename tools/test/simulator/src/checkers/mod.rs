//! The checkers: rules that must hold in every run. The numbers are those of `docs/INVARIANTS.md`.
//!
//! They judge by the simulated disks, by the messages between nodes, and by the answers to clients. They ask
//! a replica about itself only if nothing else can tell. They run after every turn of a node and are
//! incremental, so a turn that changed nothing costs almost nothing.

mod alone;
mod asleep;
mod attached;
mod behind;
mod catalog;
mod commit;
mod content;
mod copies;
mod decided;
mod disk;
mod durable_log;
mod election;
mod history;
mod holders;
mod kept;
mod leases;
mod ledger;
mod map;
mod place;
mod reread;
mod sorted;
mod space;
mod tasks;
mod tenures;
mod timestamps;
mod violation;
mod watches;

use alone::SingleNodeChecker;
pub(crate) use alone::holds;
use asleep::QuiescenceChecker;
use attached::LeasedKeyChecker;
pub(crate) use attached::OWNED;
use history::HistoryChecker;
pub(crate) use history::{AwaitedAppend, AwaitedRead};
use kept::RetentionChecker;
use leases::LeaderLeaseChecker;
pub(crate) use map::MapChecker;
pub(crate) use sorted::{EntryKey, SortedFile};
pub(crate) use space::Load;
use space::Sizes;
use tasks::TaskChecker;
use tenures::LeaseExpiryChecker;
use timestamps::TimestampChecker;
pub(crate) use violation::{Verdict, Violation, broken, ensure};
use watches::WatchChecker;

use crate::cluster::{Node, Process};
use crate::key_history::KeyHistories;
use crate::machine::{MachineStep, MachineStepKind};
use crate::members::{Members, number};
use crate::platter::{self, Item, Segment};
use crate::profile::Profile;
use crate::rot::ShardOf;
use catalog::CatalogChecker;
pub(crate) use catalog::is_created;
use commit::Commits;
use content::Contents;
use decided::DenialChecker;
pub(crate) use disk::{DiskChecker, RemovalPhase};
pub(crate) use durable_log::{DurableLog, StoredEntry};
use election::ElectionChecker;
use holders::HolderChecker;
pub(crate) use place::BatchLocation;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Shard;
use tidelog::internal::transport::{PeerBody, owner};
use tidelog::{Outcome, RequestError};
use tidelog_consensus::{FreeMessage, Message, Replica};
use tidelog_io::Io;
use tidelog_sim::World;
use tidelog_types::{Index, PartitionId};

/// The maximum number of consecutive turns that request an immediate next turn. Leftover work needs only a few.
const HURRIED_MAX: u32 = 1_000;
/// The maximum number of operations in flight on one node.
const OPS_IN_FLIGHT_MAX: usize = 2_000;
/// The maximum number of bytes in flight on one node.
const BYTES_IN_FLIGHT_MAX: u64 = 256 << 20;

/// All checkers of a run.
pub(crate) struct Checkers {
    world: World,
    pub(crate) catalog: CatalogChecker,
    /// The partitions of which each node had a replica after its last turn.
    hosted: BTreeMap<u64, Vec<u64>>,
    uncommitted_max: u64,
    /// Bytes of buffers that a node may hold.
    memory_max: usize,
    sizes: Sizes,
    /// The models of all WALs, by node and shard.
    disks: BTreeMap<(u64, u32), DiskChecker>,
    /// Shards of each node.
    shards: BTreeMap<u64, u32>,
    elections: ElectionChecker,
    asleep: QuiescenceChecker,
    leases: LeaderLeaseChecker,
    commits: Commits,
    pub(crate) history: HistoryChecker,
    kept: RetentionChecker,
    pub(crate) maps: MapChecker,
    pub(crate) holders: HolderChecker,
    pub(crate) keys: KeyHistories,
    pub(crate) tenures: LeaseExpiryChecker,
    pub(crate) timestamps: TimestampChecker,
    pub(crate) tasks: TaskChecker,
    pub(crate) attached: LeasedKeyChecker,
    pub(crate) watches: WatchChecker,
    decided: DenialChecker,
    copies: copies::StateCopyChecker,
    /// The checker of each honest node in isolation. Set once a member lies.
    alone: Option<SingleNodeChecker>,
    /// Last entry applied, by node and partition, in one process.
    applied: BTreeMap<(u64, u64), (u64, u64)>,
    /// The process and epoch of each shard's WAL when it was last observed.
    lives: BTreeMap<(u64, u32), (u64, u64)>,
}

/// The maximum lengths of a node's queues, from `docs/guarantees.md`, "Queues". At most (tickets in flight) ×
/// (members of a partition) answers wait for the disk, because only the newest of each kind counts.
const QUEUES: [(&str, usize); 8] = [
    ("peer_messages", 0),
    ("disk_reads", 64),
    ("queued_reads", 16_384),
    ("snapshot_requests", 64),
    ("held_answers", 256),
    ("unconfirmed_reads", 4_096),
    ("parked_reads", 16_384),
    ("transfer_requests", 64),
];

impl Checkers {
    pub(crate) fn new(world: &World, profile: &Profile) -> Checkers {
        Checkers {
            world: world.clone(),
            catalog: CatalogChecker::new(profile.partitions),
            hosted: BTreeMap::new(),
            sizes: Sizes::new(profile),
            uncommitted_max: profile.uncommitted_entries_max() + tidelog_consensus::SPARE_ENTRIES,
            memory_max: profile.memory_max(),
            disks: profile
                .all_nodes()
                .flat_map(|node| (0..profile.shards_of(node)).map(move |shard| (node, shard)))
                .map(|log| (log, DiskChecker::new(log.0)))
                .collect(),
            shards: profile.all_nodes().map(|node| (node, profile.shards_of(node))).collect(),
            elections: ElectionChecker::default(),
            asleep: QuiescenceChecker::new(
                u64::try_from(profile.election_timeout_max().as_nanos()).unwrap_or(u64::MAX),
            ),
            leases: LeaderLeaseChecker::default(),
            commits: Commits::new(profile.replication, &profile.nodes),
            history: HistoryChecker::new(profile.machines, profile.states.plain_from, profile.wild_clocks),
            kept: RetentionChecker::default(),
            maps: MapChecker::default(),
            holders: HolderChecker::new(profile.wild_clocks.is_some()),
            keys: KeyHistories::default(),
            tenures: LeaseExpiryChecker::new(profile.wild_clocks.is_some()),
            timestamps: TimestampChecker::default(),
            tasks: TaskChecker::default(),
            attached: LeasedKeyChecker::default(),
            watches: WatchChecker::default(),
            decided: DenialChecker::default(),
            copies: copies::StateCopyChecker::default(),
            alone: None,
            applied: BTreeMap::new(),
            lives: BTreeMap::new(),
        }
    }

    /// The partitions of all logs that exist. The core is not among them.
    pub(crate) fn partitions(&self) -> &[u64] {
        self.catalog.live()
    }

    /// Returns the catalog together with the committed logs.
    pub(crate) fn logs(&mut self) -> (&mut CatalogChecker, &Commits) {
        (&mut self.catalog, &self.commits)
    }

    /// Checks the error with which an append has ended.
    pub(crate) fn failed(&mut self, append: &AwaitedAppend, error: &tidelog::Error) -> Verdict {
        if let Some(refusal) = error.refusal() {
            self.refused(append.partition, refusal)?;
            self.commits.conditions(append, refusal)?;
        }
        match error.outcome() {
            Outcome::NotDone => self.denied(append, &error.to_string()),
            Outcome::Done | Outcome::Unknown => Ok(()),
        }
    }

    /// Checks the refusal of any request, if it says that records are gone.
    pub(crate) fn refused(&self, partition: u64, refusal: &RequestError) -> Verdict {
        match refusal {
            RequestError::LogDeleted => {
                self.catalog.check_deletion_requested(partition, "a client is told that it is deleted")
            }
            RequestError::Truncated { first } => self.history.begins_at(partition, first.0, &self.commits),
            _ => Ok(()),
        }
    }

    /// Whether answers to clients are checked. They are not once a member lies.
    pub(crate) fn believes_clients(&self) -> bool {
        self.alone.is_none()
    }

    /// Checks that every acknowledged append is committed at its acknowledged index.
    pub(crate) fn check_acked_committed(&self) -> Verdict {
        self.history.check_acked_present(&self.commits)
    }

    /// Marks a member as lying. From now on, each other node is checked in isolation.
    pub(crate) fn alone(&mut self, liar: u64) {
        self.disks.retain(|(node, _), _| *node != liar);
        self.alone = Some(SingleNodeChecker::default());
        self.elections = ElectionChecker::alone();
    }

    /// Returns how often an entry at or below a node's high-water mark was compared with its earlier value.
    pub(crate) fn compared(&self) -> u64 {
        self.alone.as_ref().map_or(0, |alone| alone.compared)
    }

    /// Entries committed in all partitions.
    pub(crate) fn commits(&self) -> u64 {
        self.commits.total()
    }

    /// The generation of a committed entry.
    pub(crate) fn committed_generation(&self, partition: u64, index: u64) -> Option<u64> {
        self.commits.get(partition, index).map(|entry| entry.generation)
    }

    /// The timestamp of a committed record, or 0.
    pub(crate) fn timestamp(&self, partition: u64, offset: u64) -> u64 {
        self.commits.record(partition, offset).map_or(0, |(_, entry, _)| entry.timestamp)
    }

    /// Returns the clients' history together with the committed log.
    pub(crate) fn clients(&mut self) -> (&mut HistoryChecker, &mut Commits) {
        (&mut self.history, &mut self.commits)
    }

    /// Checks that the logs and the key space are linearizable, given the answers to clients so far.
    pub(crate) fn judge_histories(&self) -> Verdict {
        self.history.is_linearizable()?;
        self.keys.judge().or_else(|why| broken(31, why))
    }

    /// The committed log.
    pub(crate) fn commits_mut(&mut self) -> &mut Commits {
        &mut self.commits
    }

    /// Records that a client was told that nothing was appended. This must stay true (R4).
    pub(crate) fn denied(&mut self, append: &AwaitedAppend, why: &str) -> Verdict {
        self.commits.denied(append.partition, append.ident, why)
    }

    /// The node that led a partition last.
    pub(crate) fn leader(&self, partition: u64) -> Option<u64> {
        self.elections.newest(partition).map(|(_, node)| node)
    }

    /// The last entry of a partition that is known to be committed.
    pub(crate) fn committed(&self, partition: u64) -> u64 {
        self.commits.len(partition)
    }

    /// Returns how often retention advanced a replica's log start.
    pub(crate) fn later_starts(&self) -> u64 {
        self.kept.later_starts
    }

    /// Returns how often a log restarted from a base.
    pub(crate) fn based(&self) -> u64 {
        self.disks.values().map(DiskChecker::based).sum()
    }

    /// Returns how often a log restarted from another replica's snapshot.
    pub(crate) fn installed(&self) -> u64 {
        self.disks.values().map(DiskChecker::installed).sum()
    }

    /// Returns how often a base repaired a log that lacked entries which no other replica kept.
    pub(crate) fn made_whole(&self) -> u64 {
        self.disks.values().map(DiskChecker::made_whole).sum()
    }

    /// Returns how often a candidate truncated damaged entries that the others denied, and how often it led with them
    /// repaired.
    pub(crate) fn decided(&self) -> (u64, u64) {
        (self.decided.truncated, self.decided.healed)
    }

    /// Returns the number of committed membership changes.
    pub(crate) fn changes(&self) -> u64 {
        self.commits.changes()
    }

    /// Elections won.
    pub(crate) fn elections(&self) -> u64 {
        self.elections.elected
    }

    /// Returns how often a quiesced follower was observed after a turn.
    pub(crate) fn slept(&self) -> u64 {
        self.asleep.slept
    }

    /// Requests to stand for election in planned transfers.
    pub(crate) fn transfers(&self) -> u64 {
        self.elections.transfers
    }

    /// Returns the counts of the passes and their files, by their report names.
    pub(crate) fn sorting(&self) -> [(&'static str, u64); 3] {
        let sum = |count: fn(&DiskChecker) -> u64| self.disks.values().map(count).sum();
        [
            ("sorting: passes", sum(|disk| disk.sorted.passes)),
            ("sorting: sorted files", sum(|disk| disk.sorted.written)),
            ("sorting: a sorted file is sorted again", sum(|disk| disk.sorted.sorted_again)),
        ]
    }

    /// Returns how often a WAL was reopened.
    pub(crate) fn recoveries(&self) -> u64 {
        self.disks.values().map(|disk| disk.openings.saturating_sub(1)).sum()
    }

    /// Runs the checks after a node's turn, however the turn ended.
    pub(crate) fn after_turn(&mut self, node: &mut Node) -> Verdict {
        let id = node.id;
        if let Some(map) = MapChecker::of(node) {
            let learned = self.catalog.learn(map, self.world.now(), &mut self.commits);
            if self.alone.is_none() {
                learned?;
            }
        }
        self.read_disk(id)?;
        let hosted: Vec<u64> = node.process.iter().flat_map(Process::partitions).collect();
        let Checkers {
            catalog, disks, commits, elections, asleep, kept, decided, alone, world, history, ..
        } = self;
        if !disks.contains_key(&(id, 0)) {
            return Ok(());
        }
        for shard in 0..node.shards {
            let Some(disk) = disks.get_mut(&(id, shard)) else { continue };
            for truncated in std::mem::take(&mut disk.removed) {
                if alone.is_some() {
                    continue; // `SingleNodeChecker` checks committed entries itself.
                }
                commits.removed(id, truncated.partition, truncated.index, truncated.generation)?;
            }
            for partition in std::mem::take(&mut disk.forgotten).into_iter().filter(|_| alone.is_none()) {
                catalog.has_ended(partition, commits, &format!("node {id} has dropped it"))?;
            }
            disk.given_up(node.take_released(shard));
            let epoch = node.run_id_of(shard).1;
            disk.judge_given_up(epoch, || platter::files_of(world, id, shard))?;
        }
        if let Some(process) = &node.process {
            for &partition in &hosted {
                let shard = process.holder(PartitionId(partition));
                let (run_id, Some(disk)) = (node.run_id_of(shard), disks.get_mut(&(id, shard))) else {
                    continue;
                };
                if let Some(replica) = process.replica(PartitionId(partition)) {
                    elections.observe(id, run_id, partition, replica, disk, commits)?;
                    if replica.is_leader() {
                        history.note_leader(id, partition, replica.generation().0);
                    }
                    if alone.is_none() {
                        asleep.observe(world.now(), id, partition, replica)?;
                    }
                    if let Some(alone) = alone {
                        alone.observe(world, (id, run_id), partition, replica, disk)?;
                    } else {
                        kept.observe(world, id, partition, replica, commits)?;
                        let log = disk.log(partition);
                        catalog.observe(id, partition, replica, log, commits)?;
                        decided.observe(id, run_id, partition, replica, log, commits.contents())?;
                    }
                    let marks = replica.marks();
                    let open = marks.last.0.saturating_sub(marks.high_water.0);
                    ensure(17, !replica.is_leader() || open <= 2 * self.uncommitted_max + 1, || {
                        format!("node {id} partition {partition}: {open} entries proposed and not committed")
                    })?;
                }
            }
        }
        for (to, message) in node.take_sent() {
            let committed = commits.len(message.partition.0);
            let shard = owner(message.partition, node.shards).get();
            let Some(disk) = disks.get_mut(&(id, shard)) else { continue };
            elections.sent(id, to.0, &message, disk, committed)?;
            if let Some(process) = node.process.as_ref().filter(|_| alone.is_none())
                && let Some(replica) = process.replica(message.partition)
            {
                elections.asked_to_stand(id, to.0, &message, replica)?;
            }
            if alone.is_none() {
                decided.sent(id, to.0, &message);
                if let PeerBody::Raft(Message::Free(FreeMessage::Removed { by })) = message.message {
                    let told = (to.0, number(message.ends.to));
                    commits.told_to_leave(message.partition.0, &told, number(by))?;
                }
            }
        }
        if self.alone.is_none() {
            self.maps.observe(node)?;
        }
        self.failures(node)?;
        self.applied(node, node.run_id_of(0))?;
        self.bounds(node)?;
        if self.alone.is_none() && !self.applied.is_empty() {
            hosted.iter().try_for_each(|partition| self.count_copies(node, *partition))?;
        }
        let mut ended = self.hosted.remove(&id).unwrap_or_default();
        if ended == hosted {
            ended.clear();
        }
        for &partition in ended.iter().chain(&hosted).filter(|_| self.alone.is_none()) {
            let replica = node.process.as_ref().and_then(|process| process.replica(PartitionId(partition)));
            self.leases.observe(&self.world, id, partition, replica)?;
            self.timestamps.observe(&self.world, partition, &self.commits)?;
        }
        self.hosted.insert(id, hosted);
        Ok(())
    }

    /// Resets the model of a node whose disk was replaced by an empty one.
    pub(crate) fn disk_is_new(&mut self, id: u64) {
        let shards = self.shards.get(&id).copied().unwrap_or(1);
        self.catalog.wipe(id);
        self.disks.extend((0..shards).map(|shard| ((id, shard), DiskChecker::new(id))));
    }

    /// Feeds the node's newly durable batches and sorted files to its disk models. Also called around the start of a process.
    pub(crate) fn read_disk(&mut self, id: u64) -> Verdict {
        for range in self.world.take_durable(id) {
            if let Some((position, path)) = platter::sorted_or_unfinished(&range.path)
                && let Some(disk) = self.disks.get_mut(&(id, platter::shard_of(&path)))
            {
                disk.sorted.synced(position, path);
            }
            let Some(base) = platter::segment_base(&range.path) else { continue };
            // The bytes are not durable while the file's name may still be lost.
            let Some(bytes) = self.world.durable_range(id, &range.path, range.offset, range.len) else {
                continue;
            };
            for item in platter::items(&bytes) {
                match item {
                    Item::Segment(_) => {}
                    Item::Broken(why) => {
                        return broken(
                            3,
                            format!("node {id}: what became durable in {} is not a batch: {why}", range.path),
                        );
                    }
                    Item::Batch(batch) => {
                        let log = (id, platter::shard_of(&range.path));
                        let Some(disk) = self.disks.get_mut(&log) else { continue };
                        let mut prev_epoch_end = 0;
                        if batch.epoch != disk.epoch() {
                            match segment(&self.world, id, &range.path) {
                                Some(header) if header.epoch == batch.epoch && header.base <= batch.lsn => {
                                    prev_epoch_end = header.prev_epoch_end;
                                }
                                other => {
                                    return broken(
                                        8,
                                        format!(
                                            "node {id}: a batch of epoch {} under the segment header {other:?}",
                                            batch.epoch
                                        ),
                                    );
                                }
                            }
                        }
                        // A lying member may give two nodes different entries with the same index and generation.
                        let mut own = Contents::default();
                        let contents = if self.alone.is_some() { &mut own } else { self.commits.contents() };
                        disk.note_segment(base, &batch);
                        disk.durable(batch, prev_epoch_end, contents)?;
                    }
                }
            }
        }
        for (_, disk) in self.disks.range_mut((id, 0)..=(id, u32::MAX)) {
            disk.sorted.read_named(&self.world, id);
        }
        Ok(())
    }

    /// Invariant 16: after a failed write or sync of a batch or of its directory, the WAL is reopened or the process ends.
    fn failures(&mut self, node: &mut Node) -> Verdict {
        for shard in 0..node.shards {
            let run_id = node.run_id_of(shard);
            let before = self.lives.insert((node.id, shard), run_id);
            let Some(process) = &mut node.process else { return Ok(()) };
            let Some(failure) = process.io_of(shard).take_failure() else { continue };
            ensure(16, before != Some(run_id) || process.at(shard).wal().is_none(), || {
                format!("node {} goes on with the WAL of shard {shard} after: {failure}", node.id)
            })?;
        }
        Ok(())
    }

    /// Checks invariant 5 on the entries given to state machines.
    fn applied(&mut self, node: &Node, run_id: (u64, u64)) -> Verdict {
        let steps = node.take_applied();
        // The records of one entry are applied in one turn.
        for batch in steps.chunk_by(|one, next| {
            !one.ends_batch && (one.partition, one.index) == (next.partition, next.index)
        }) {
            let MachineStep { partition, index, generation, payload_crc, kind, ends_batch, .. } =
                batch[batch.len() - 1];
            let key = (node.id, partition);
            let previous =
                self.applied.get(&key).filter(|(boot, _)| *boot == run_id.0).map_or(0, |(_, last)| *last);
            // The node itself compares an opened state with its log. Whatever follows it must fit.
            if kind == MachineStepKind::Opened {
                self.applied.insert(key, (run_id.0, index));
                continue;
            }
            let restored = kind == MachineStepKind::Installed;
            if self.alone.is_some() {
                ensure(5, if restored { previous <= index } else { previous < index }, || {
                    format!("node {} partition {partition}: applied entry {index} behind {previous}", node.id)
                })?;
                self.applied.insert(key, (run_id.0, index));
                continue;
            }
            if restored {
                self.commits.restored(node.id, partition, previous, index, payload_crc)?;
                self.applied.insert(key, (run_id.0, index));
                continue;
            }
            ensure(41, ends_batch, || {
                format!("node {} partition {partition}: applied a part of entry {index}", node.id)
            })?;
            let records: Vec<_> = batch.iter().map(|step| (step.offset, step.payload_crc)).collect();
            self.commits.applied(key, previous, (index, generation), &records)?;
            self.applied.insert(key, (run_id.0, index));
        }
        Ok(())
    }

    /// Checks invariants 17, 22 and 26, as far as they show at the I/O interface: operations in flight, and buffers
    /// that the node has not returned. Asks the shards about invariant 49.
    fn bounds(&self, node: &Node) -> Verdict {
        let Some(process) = &node.process else { return Ok(()) };
        let (ops, bytes) = process.load();
        ensure(17, ops <= OPS_IN_FLIGHT_MAX && bytes <= BYTES_IN_FLIGHT_MAX, || {
            format!("node {} has {ops} operations of {bytes} bytes in flight", node.id)
        })?;
        ensure(26, process.hurried <= HURRIED_MAX, || {
            format!("node {} wanted its next turn at once {HURRIED_MAX} times in a row", node.id)
        })?;
        let overlooked = process.shards().find_map(Shard::overlooked_work);
        ensure(49, overlooked.is_none(), || {
            format!("a turn of node {} has overlooked {}", node.id, overlooked.unwrap_or_default())
        })?;
        for (queue, length) in process.shards().flat_map(Shard::queues).map(|queue| (queue.name, queue.used))
        {
            let bound = QUEUES.iter().find(|(name, _)| *name == queue).map(|(_, bound)| *bound);
            ensure(17, bound.is_some_and(|bound| length <= bound), || {
                format!("node {}: {length} {queue}, where there may be {bound:?}", node.id)
            })?;
        }
        let held = process.io().buffers().live_bytes();
        let most = self.memory_max * node.shards as usize;
        ensure(22, held <= most, || {
            format!("node {} holds {held} bytes of buffers, its budget is {most}", node.id)
        })
    }

    /// Checks that every partition has a leader that all its replicas follow.
    pub(crate) fn led<'a>(&self, nodes: impl Iterator<Item = &'a Node> + Clone) -> Result<(), String> {
        for &partition in self.partitions() {
            let id = PartitionId(partition);
            let replicas = nodes.clone().filter_map(|n| n.process.as_ref()?.replica(id).map(|r| (n.id, r)));
            let leader = replicas.clone().filter(|(_, r)| r.is_leader()).max_by_key(|(_, r)| r.generation());
            let Some((leader, of)) = leader else {
                return Err(format!("partition {partition} has no leader"));
            };
            let members = Members::of(of.configuration());
            let is_member =
                |node: u64, replica: &Replica| members.has(&(node, number(replica.member().added)));
            for (node, replica) in replicas.filter(|(node, replica)| is_member(*node, replica)) {
                if replica.generation() != of.generation() || replica.leader().map(|n| n.0) != Some(leader) {
                    return Err(format!(
                        "partition {partition}: node {node} (generation {}) does not follow leader {leader} (generation {})",
                        replica.generation(),
                        of.generation()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that all replicas have the same log on disk and the same commit index.
    pub(crate) fn converged<'a>(&self, nodes: impl Iterator<Item = &'a Node> + Clone) -> Result<(), String> {
        self.left_behind(nodes.clone())?;
        for &partition in self.partitions() {
            let committed = self.commits.len(partition);
            // Bytes that a disk never had may still be missing if no replica keeps them. The replica must then report
            // the damage.
            let lost: BTreeSet<u64> =
                self.disks.values().flat_map(|disk| disk.log(partition).lost()).collect();
            let mut hashes = BTreeMap::new();
            let replica_on = |node: &'a Node| node.process.as_ref()?.replica(PartitionId(partition));
            let leader = nodes.clone().filter_map(replica_on).find(|replica| replica.is_leader());
            let Some(members) = leader.map(|leader| Members::of(leader.configuration())) else {
                return Err(format!("partition {partition} has no leader"));
            };
            for node in nodes.clone() {
                let found =
                    replica_on(node).map(|replica| (replica, (node.id, number(replica.member().added))));
                let has =
                    [&members.voters, &members.learners].into_iter().flatten().any(|(id, _)| *id == node.id);
                let Some((replica, _)) = found.filter(|(_, member)| members.has(member)) else {
                    if found.is_some() || has {
                        return Err(format!(
                            "partition {partition}: node {} has the replica {:?}, the members are {members:?}",
                            node.id,
                            found.map(|(_, member)| member)
                        ));
                    }
                    continue;
                };
                let Some(log) = self.log(node.id, partition) else { continue };
                let marks = replica.marks();
                if marks.high_water.0 != committed || marks.last.0 != committed || log.last() != committed {
                    return Err(format!(
                        "partition {partition}: {committed} entries are committed; node {} has {} on disk, its last is {}, its mark {}",
                        node.id,
                        log.last(),
                        marks.last,
                        marks.high_water
                    ));
                }
                let mut own = log.lost().filter(|index| *index >= marks.low_water.0);
                if let Some(index) =
                    own.find(|index| replica.log().damaged_from(Index(*index)) != Some(Index(*index)))
                {
                    return Err(format!(
                        "partition {partition}: node {} never had the bytes of entry {index}, and takes it for whole",
                        node.id
                    ));
                }
                hashes.entry(log.hash(committed, &lost)).or_insert(node.id);
            }
            if hashes.len() > 1 {
                return Err(format!("partition {partition}: nodes {:?} differ by hash", hashes.values()));
            }
        }
        Ok(())
    }

    /// Runs the final checks. Every acknowledged append must be present, and a fresh read of each disk must match its
    /// model. `lost` lists the damaged entries that no other replica keeps, as (node, partition, index).
    pub(crate) fn finish(&self, lost: &[(u64, u64, u64)]) -> Verdict {
        if self.alone.is_none() {
            self.check_acked_committed()?;
        }
        self.disks.iter().try_for_each(|(log, disk)| reread::compare(&self.world, *log, disk, lost))
    }

    /// Checks that every WAL takes little more space than the entries that its replicas keep.
    pub(crate) fn small(&self, load: Load) -> Result<(), String> {
        self.disks.iter().try_for_each(|(log, disk)| self.sizes.check(&self.world, *log, disk, load))
    }

    /// Returns the model of one shard's WAL.
    pub(crate) fn disk(&self, shard: ShardOf) -> Option<&DiskChecker> {
        self.disks.get(&shard)
    }

    /// Tells the model of a WAL which of its batches the simulator has damaged.
    pub(crate) fn note_damaged(&mut self, shard: ShardOf, batches: BTreeSet<u64>) {
        if let Some(disk) = self.disks.get_mut(&shard) {
            disk.damaged = batches;
        }
    }

    /// Returns the models of all WALs.
    pub(crate) fn disks(&self) -> impl Iterator<Item = (ShardOf, &DiskChecker)> {
        self.disks.iter().map(|(shard, disk)| (*shard, disk))
    }

    /// The durable log of a partition on a node.
    pub(crate) fn log(&self, id: u64, partition: u64) -> Option<&DurableLog> {
        let shard = owner(PartitionId(partition), self.shards.get(&id).copied()?);
        self.disks.get(&(id, shard.get())).map(|disk| disk.log(partition))
    }
}

/// The header of the segment in a file.
fn segment(world: &World, node: u64, path: &str) -> Option<Segment> {
    let bytes = world.durable_range(node, path, 0, 8192)?;
    platter::items(&bytes)
        .into_iter()
        .find_map(|item| if let Item::Segment(s) = item { Some(s) } else { None })
}
