//! The checkers, which verify the invariants that must hold in every run. Invariant numbers refer to
//! `docs/internals/invariants.md`.
//!
//! The checkers rely on the simulated disks, the messages between nodes and the responses to clients. They inspect a
//! replica's own state only if there is no other evidence. They run after every tick of a node and are incremental, so
//! a tick that changed nothing costs almost nothing.
//!
//! A *hostile* member is a Byzantine one, which sends false messages.

mod allowed_losses;
mod allowlists;
mod archive;
pub(crate) mod backups;
mod batch_location;
mod catalog;
mod catch_up;
mod clean_stops;
mod commit;
mod compaction;
mod content;
mod denials;
mod disk;
mod durable_log;
mod election;
mod false_alarms;
mod feature_levels;
mod flushes;
mod history;
mod holders;
mod kafka_groups;
mod kafka_topics;
mod leader_leases;
mod lease_expiry;
mod leased_keys;
mod ledger;
mod loss;
mod map;
mod quiescence;
mod reread;
mod retention;
mod single_node;
mod sorted_segments;
mod space;
mod state_copies;
mod tasks;
mod timestamps;
mod violation;
mod watches;

use history::HistoryChecker;
pub(crate) use history::{AwaitedAppend, AwaitedRead};
pub(crate) use kafka_groups::{GroupChecker, OffsetCommit};
pub(crate) use kafka_topics::{BatchOrder, LogView, TopicChecker};
use leader_leases::LeaderLeaseChecker;
use lease_expiry::LeaseExpiryChecker;
pub(crate) use leased_keys::LEASED_KEY_PREFIX;
use leased_keys::LeasedKeyChecker;
pub(crate) use map::MapChecker;
use quiescence::QuiescenceChecker;
use retention::RetentionChecker;
pub(crate) use retention::{snapshot_path, verify_snapshot};
use single_node::SingleNodeChecker;
pub(crate) use single_node::has_same_prefix;
pub(crate) use sorted_segments::{EntryKey, SortedSegment};
pub(crate) use space::Load;
use space::SpaceLimits;
use tasks::TaskChecker;
use timestamps::TimestampChecker;
pub(crate) use violation::{CheckResult, Violation, ensure, violated};
use watches::WatchChecker;

use crate::key_history::KeyHistories;
use crate::members::{Members, replica_number};
use crate::node::{Node, Process};
use crate::profile::Profile;
use crate::state_machine::{StateMachineStep, StateMachineStepKind};
use crate::wal_reader::{self, Item, NodeShard, Segment};
use allowed_losses::AllowedLosses;
pub(crate) use allowlists::check_allowlist;
pub(crate) use archive::ArchiveChecker;
pub(crate) use batch_location::BatchLocation;
use catalog::CatalogChecker;
pub(crate) use catalog::is_created;
use commit::Commits;
pub(crate) use compaction::is_superseded;
use content::Contents;
use denials::DenialChecker;
pub(crate) use disk::DiskChecker;
use disk::PendingTruncation;
pub(crate) use durable_log::{DurableLog, StoredEntry};
use election::ElectionChecker;
use false_alarms::FalseAlarmChecker;
use feature_levels::FeatureLevelChecker;
use flushes::FlushChecker;
use holders::HolderChecker;
use std::collections::{BTreeMap, BTreeSet};
use tidelog::internal::Shard;
use tidelog::internal::transport::{PeerBody, owner};
use tidelog::{Outcome, RequestError};
use tidelog_consensus::{ImmediateMessage, Message, Replica};
use tidelog_io::Io;
use tidelog_sim::World;
use tidelog_types::{Index, PartitionId};

/// The maximum number of consecutive ticks that request an immediate next tick. Leftover work needs only a few, so more
/// indicate a busy loop.
const IMMEDIATE_TICKS_MAX: u32 = 1_000;
/// The maximum number of operations in flight on one node.
const OPS_IN_FLIGHT_MAX: usize = 2_000;
/// The maximum number of bytes in flight on one node.
const BYTES_IN_FLIGHT_MAX: u64 = 256 << 20;

/// All checkers of a run.
pub(crate) struct Checkers {
    world: World,
    /// Checks the catalog.
    pub(crate) catalog: CatalogChecker,
    /// The partitions of which each node had a replica after its last tick.
    hosted: BTreeMap<u64, Vec<u64>>,
    /// The configured limit on a leader's uncommitted entries, plus the entries reserved beyond that limit.
    uncommitted_max: u64,
    /// The maximum bytes of buffers that a node may hold for each of its shards.
    memory_max: usize,
    space_limits: SpaceLimits,
    /// The models of all WALs, by node and shard.
    disks: BTreeMap<(u64, u32), DiskChecker>,
    /// The number of shards of each node.
    shards: BTreeMap<u64, u32>,
    allowed_losses: AllowedLosses,
    false_alarms: FalseAlarmChecker,
    elections: ElectionChecker,
    quiescence: QuiescenceChecker,
    pub(crate) leader_leases: LeaderLeaseChecker,
    commits: Commits,
    pub(crate) history: HistoryChecker,
    retention: RetentionChecker,
    pub(crate) maps: MapChecker,
    pub(crate) holders: HolderChecker,
    pub(crate) keys: KeyHistories,
    pub(crate) lease_expiry: LeaseExpiryChecker,
    pub(crate) timestamps: TimestampChecker,
    pub(crate) tasks: TaskChecker,
    pub(crate) leased_keys: LeasedKeyChecker,
    pub(crate) watches: WatchChecker,
    denials: DenialChecker,
    feature_levels: FeatureLevelChecker,
    flushes: FlushChecker,
    copies: state_copies::StateCopyChecker,
    /// Checks each honest node in isolation. Set once a hostile (Byzantine) member is active.
    single_node: Option<SingleNodeChecker>,
    /// The boot count of the process and the index of the last entry that it applied, by node and partition.
    applied: BTreeMap<(u64, u64), (u64, u64)>,
    /// The run id (boot count and WAL epoch) of each shard when it was last observed.
    last_run_ids: BTreeMap<(u64, u32), (u64, u64)>,
}

/// The maximum lengths of a node's queues, from `docs/reference/limits.md`, "Queues". At most (WAL writes in flight) ×
/// (members of a partition) responses wait for the disk (`deferred_responses`), because only the newest of each kind is
/// retained.
const QUEUE_LIMITS: [(&str, usize); 8] = [
    ("peer_messages", 0),
    ("disk_reads", 64),
    ("queued_reads", 16_384),
    ("snapshot_requests", 64),
    ("deferred_responses", 256),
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
            space_limits: SpaceLimits::new(profile),
            uncommitted_max: profile.uncommitted_entries_max() + tidelog_consensus::RESERVED_ENTRIES,
            memory_max: profile.memory_max(),
            disks: profile
                .all_nodes()
                .flat_map(|node| (0..profile.shards_of(node)).map(move |shard| (node, shard)))
                .map(|shard| (shard, DiskChecker::new(shard.0)))
                .collect(),
            shards: profile.all_nodes().map(|node| (node, profile.shards_of(node))).collect(),
            allowed_losses: AllowedLosses::default(),
            false_alarms: FalseAlarmChecker::default(),
            elections: ElectionChecker::default(),
            quiescence: QuiescenceChecker::new(
                u64::try_from(profile.election_timeout_max().as_nanos()).unwrap_or(u64::MAX),
            ),
            leader_leases: LeaderLeaseChecker::new(profile.lease_drift_ppm),
            commits: Commits::new(profile.replication, &profile.nodes),
            history: HistoryChecker::new(profile.state_machines, profile.extreme_drift_ppm),
            retention: RetentionChecker::default(),
            maps: MapChecker::default(),
            holders: HolderChecker::new(profile.extreme_drift_ppm.is_some()),
            keys: KeyHistories::default(),
            lease_expiry: LeaseExpiryChecker::new(profile.extreme_drift_ppm.is_some()),
            timestamps: TimestampChecker::default(),
            tasks: TaskChecker::default(),
            leased_keys: LeasedKeyChecker::default(),
            watches: WatchChecker::default(),
            denials: DenialChecker::default(),
            feature_levels: FeatureLevelChecker::new(&profile.nodes),
            flushes: FlushChecker::default(),
            copies: state_copies::StateCopyChecker::default(),
            single_node: None,
            applied: BTreeMap::new(),
            last_run_ids: BTreeMap::new(),
        }
    }

    /// The partitions of all existing logs, without the consistent core.
    pub(crate) fn partitions(&self) -> &[u64] {
        self.catalog.live()
    }

    /// Returns the catalog together with the committed logs.
    pub(crate) fn catalog_and_commits(&mut self) -> (&mut CatalogChecker, &Commits) {
        (&mut self.catalog, &self.commits)
    }

    /// Checks the error with which an append failed.
    pub(crate) fn check_append_error(
        &mut self,
        append: &AwaitedAppend,
        error: &tidelog::Error,
    ) -> CheckResult {
        if let Some(rejection) = error.rejection() {
            self.check_rejection(append.partition, rejection)?;
            self.commits.check_condition_failure(
                append.partition,
                append.expected,
                append.fence,
                rejection,
            )?;
        }
        match error.outcome() {
            Outcome::NotDone => self.record_not_appended(append, &error.to_string()),
            Outcome::Done | Outcome::Unknown => Ok(()),
        }
    }

    /// Checks the rejection of any request, if it claims that records were deleted or trimmed.
    pub(crate) fn check_rejection(&self, partition: u64, rejection: &RequestError) -> CheckResult {
        match rejection {
            RequestError::LogDeleted => {
                self.catalog.check_deletion_requested(partition, "a client received `LogDeleted`")
            }
            RequestError::Truncated { first } => {
                self.history.check_log_start(partition, first.0, &self.commits)
            }
            _ => Ok(()),
        }
    }

    /// Whether responses to clients are checked. They are not once a hostile member is active.
    pub(crate) fn checks_client_responses(&self) -> bool {
        self.single_node.is_none()
    }

    /// Checks that every acknowledged append is committed at its acknowledged index.
    pub(crate) fn check_acked_committed(&self) -> CheckResult {
        self.history.check_acked_present(&self.commits)
    }

    /// Marks a node as hostile. From now on, each of the other nodes is checked in isolation.
    pub(crate) fn mark_hostile(&mut self, hostile: u64) {
        self.ignore_disk(hostile);
        self.check_nodes_in_isolation();
    }

    /// From now on, checks only the invariants that one node can keep by itself.
    pub(crate) fn check_nodes_in_isolation(&mut self) {
        self.single_node = Some(SingleNodeChecker::default());
        self.elections = ElectionChecker::single_node();
    }

    /// Returns how often an entry at or below a node's high-water mark was compared with its earlier value.
    pub(crate) fn single_node_comparisons(&self) -> u64 {
        self.single_node.as_ref().map_or(0, |single_node| single_node.comparisons)
    }

    /// Returns the number of committed entries in all partitions.
    pub(crate) fn commits(&self) -> u64 {
        self.commits.total()
    }

    /// The generation of a committed entry.
    pub(crate) fn committed_generation(&self, partition: u64, index: u64) -> Option<u64> {
        self.commits.get(partition, index).map(|entry| entry.generation)
    }

    /// The record kind of a committed entry.
    pub(crate) fn committed_kind(&self, partition: u64, index: u64) -> Option<u8> {
        self.commits.get(partition, index).map(|entry| entry.kind)
    }

    /// The timestamp of a committed record, or 0.
    pub(crate) fn timestamp(&self, partition: u64, offset: u64) -> u64 {
        self.commits.record(partition, offset).map_or(0, |(_, entry, _)| entry.timestamp)
    }

    /// Returns the clients' history together with the committed log.
    pub(crate) fn history_and_commits(&mut self) -> (&mut HistoryChecker, &mut Commits) {
        (&mut self.history, &mut self.commits)
    }

    /// Checks that the logs and the key space are linearizable, given the responses to clients so far.
    pub(crate) fn check_linearizable(&self) -> CheckResult {
        self.history.check_linearizable()?;
        self.keys.check_linearizable().or_else(|reason| violated(31, reason))
    }

    /// The committed log.
    pub(crate) fn commits_mut(&mut self) -> &mut Commits {
        &mut self.commits
    }

    /// Records that an append was reported to its client as definitely not appended. It must never be committed
    /// (requirement R4).
    pub(crate) fn record_not_appended(&mut self, append: &AwaitedAppend, reason: &str) -> CheckResult {
        self.commits.record_not_appended(append.partition, append.append_id, reason)
    }

    /// Returns the most recently elected leader of a partition.
    pub(crate) fn leader(&self, partition: u64) -> Option<u64> {
        self.elections.latest_leader(partition).map(|(_, node)| node)
    }

    /// Returns how often a partition's leader has changed from one generation to a later one. An election that has
    /// failed is no change, unless it is the last, because a leader is then still to be elected.
    pub(crate) fn leader_changes(&self, partition: u64, (from, to): (u64, u64)) -> u64 {
        self.elections.count_leaders(partition, from + 1..to) + u64::from(to > from)
    }

    /// Returns the index of the last entry of a partition that is known to be committed.
    pub(crate) fn committed_index(&self, partition: u64) -> u64 {
        self.commits.len(partition)
    }

    /// Returns how often retention advanced a replica's log start.
    pub(crate) fn log_start_advances(&self) -> u64 {
        self.retention.log_start_advances
    }

    /// Returns how often a log restarted from a snapshot point.
    pub(crate) fn snapshot_point_restarts(&self) -> u64 {
        self.disks.values().map(DiskChecker::snapshot_point_resets).sum()
    }

    /// Returns how often a log restarted from another replica's snapshot.
    pub(crate) fn snapshot_installs(&self) -> u64 {
        self.disks.values().map(DiskChecker::installed_snapshots).sum()
    }

    /// Returns how often a snapshot point repaired a log that was missing entries which no other replica retained.
    pub(crate) fn snapshot_point_repairs(&self) -> u64 {
        self.disks.values().map(DiskChecker::snapshot_point_repairs).sum()
    }

    /// Returns how often a candidate truncated corrupt entries that the other voters denied having, and how often it
    /// became leader with those entries repaired.
    pub(crate) fn corruption_resolutions(&self) -> (u64, u64) {
        (self.denials.truncated, self.denials.repaired)
    }

    /// Returns the number of committed membership changes.
    pub(crate) fn membership_changes(&self) -> u64 {
        self.commits.membership_changes()
    }

    /// Returns the number of elections won.
    pub(crate) fn elections(&self) -> u64 {
        self.elections.elections_won
    }

    /// Returns how often a quiesced follower was observed after a tick.
    pub(crate) fn quiesced_observations(&self) -> u64 {
        self.quiescence.quiesced_observations
    }

    /// Returns how often a leader asked a voter to stand for election in a leadership transfer.
    pub(crate) fn transfers(&self) -> u64 {
        self.elections.transfers
    }

    /// Whether the leader of a generation has asked a voter to stand for election in a planned transfer.
    pub(crate) fn was_transferred(&self, partition: u64, generation: u64) -> bool {
        self.elections.transferred.contains(&(partition, generation))
    }

    /// Returns the counts of segment rewrites and of the sorted segments that they wrote, by their names in reports.
    pub(crate) fn rewrite_counts(&self) -> [(&'static str, u64); 3] {
        let sum = |count: fn(&DiskChecker) -> u64| self.disks.values().map(count).sum();
        [
            ("segment rewrites: finished", sum(|disk| disk.sorted.rewrites)),
            ("segment rewrites: sorted segments written", sum(|disk| disk.sorted.written)),
            ("segment rewrites: a sorted segment is rewritten", sum(|disk| disk.sorted.rewritten_again)),
        ]
    }

    /// Returns how often a WAL was reopened.
    pub(crate) fn recoveries(&self) -> u64 {
        self.disks.values().map(|disk| disk.completed_opens.saturating_sub(1)).sum()
    }

    /// Runs all checks after a node's tick, even if the tick ended its process.
    pub(crate) fn after_tick(&mut self, node: &mut Node) -> CheckResult {
        let id = node.id;
        self.leader_leases.record_heartbeats(&self.world, node);
        let core = node.process.as_ref().and_then(|process| process.replica(PartitionId::CORE));
        let core_index = core.map_or(0, |core| core.watermarks().high_water.0);
        let has_lost_map = core.is_some_and(|core| self.commits.lost_entry_of(core).is_some());
        if let Some(map) = MapChecker::map_of(node).filter(|_| !has_lost_map) {
            let core_index = core_index.max(self.commits.len(PartitionId::CORE.get()));
            let map_result = self.catalog.observe_map(map, core_index, self.world.now(), &mut self.commits);
            if self.single_node.is_none() {
                map_result?;
            }
        }
        self.read_disk(id)?;
        let hosted: Vec<u64> = node.process.iter().flat_map(Process::partitions).collect();
        // A hostile node has no disk model, and is not checked.
        if !self.disks.contains_key(&(id, 0)) {
            return Ok(());
        }
        self.feature_levels.observe(node)?;
        self.check_removals(node)?;
        self.check_replicas(node, &hosted)?;
        self.check_alarms(node, &hosted)?;
        self.check_sent_messages(node)?;
        if self.single_node.is_none() && !has_lost_map {
            self.maps.observe(node)?;
        }
        self.check_wal_failures(node)?;
        self.check_applied(node, node.run_id_of(0))?;
        self.check_resource_bounds(node)?;
        if self.single_node.is_none() && !self.applied.is_empty() {
            hosted.iter().try_for_each(|partition| self.check_state_copies(node, *partition))?;
            self.flushes.observe(&self.world, node, &self.commits)?;
        }
        // Also visit the partitions that the node has just stopped hosting, so that their leader leases are forgotten.
        let mut previously_hosted = self.hosted.remove(&id).unwrap_or_default();
        if previously_hosted == hosted {
            previously_hosted.clear();
        }
        for &partition in previously_hosted.iter().chain(&hosted).filter(|_| self.single_node.is_none()) {
            let replica = node.process.as_ref().and_then(|process| process.replica(PartitionId(partition)));
            self.leader_leases.observe(&self.world, id, partition, replica)?;
            self.timestamps.observe(&self.world, partition, &self.commits)?;
        }
        self.hosted.insert(id, hosted);
        Ok(())
    }

    /// Checks the truncations, the dropped partitions and the released segments of a node's disks.
    fn check_removals(&mut self, node: &mut Node) -> CheckResult {
        let id = node.id;
        for shard in 0..node.shards {
            let Some(disk) = self.disks.get_mut(&(id, shard)) else { continue };
            for PendingTruncation { partition, index, generation } in
                std::mem::take(&mut disk.pending_truncations)
            {
                // `SingleNodeChecker` checks committed entries itself.
                if self.single_node.is_none() && !self.may_lose(partition, index) {
                    self.commits.check_truncation(id, partition, index, generation)?;
                }
            }
            let Checkers { catalog, disks, commits, single_node, world, .. } = self;
            let Some(disk) = disks.get_mut(&(id, shard)) else { continue };
            for partition in
                std::mem::take(&mut disk.dropped_partitions).into_iter().filter(|_| single_node.is_none())
            {
                catalog.check_deleted(partition, commits, &format!("node {id} has dropped it"))?;
            }
            disk.record_released(node.take_released(shard));
            let epoch = node.run_id_of(shard).1;
            disk.check_released(epoch, || wal_reader::files_of(world, id, shard))?;
        }
        Ok(())
    }

    /// Checks the state of a node's replicas of the partitions in `hosted`.
    fn check_replicas(&mut self, node: &Node, hosted: &[u64]) -> CheckResult {
        let id = node.id;
        let Some(process) = &node.process else { return Ok(()) };
        for &partition in hosted {
            if let Some(leader) =
                process.replica(PartitionId(partition)).filter(|replica| replica.is_leader())
            {
                self.follow_recovery(id, partition, leader)?;
            }
        }
        let Checkers {
            catalog,
            disks,
            commits,
            elections,
            quiescence,
            retention,
            denials,
            single_node,
            world,
            history,
            ..
        } = self;
        for &partition in hosted {
            let shard = process.shard_of(PartitionId(partition));
            let (run_id, Some(disk)) = (node.run_id_of(shard), disks.get_mut(&(id, shard))) else {
                continue;
            };
            if let Some(replica) = process.replica(PartitionId(partition)) {
                let lost_entry = commits.lost_entry_of(replica).filter(|_| !replica.is_leader());
                commits.in_history_of(partition, lost_entry, |commits| {
                    elections.observe(id, run_id, partition, replica, disk, commits)
                })?;
                if single_node.is_none() {
                    quiescence.observe(world.now(), id, partition, replica)?;
                }
                if let Some(single_node) = single_node {
                    single_node.observe(world, (id, run_id), partition, replica, disk, commits)?;
                } else {
                    commits.in_history_of(partition, lost_entry, |commits| {
                        retention.observe(world, id, partition, replica, commits)
                    })?;
                    let log = disk.log(partition);
                    catalog.observe(id, partition, replica, log, commits)?;
                    denials.observe(id, run_id, partition, replica, log, commits.contents())?;
                }
                let watermarks = replica.watermarks();
                if replica.log().is_corrupt() && !replica.log().is_known(watermarks.high_water) {
                    history.record_hidden_end(partition, watermarks.high_water.0);
                }
                let uncommitted = watermarks.last.0.saturating_sub(watermarks.high_water.0);
                ensure(17, !replica.is_leader() || uncommitted <= 2 * self.uncommitted_max + 1, || {
                    format!(
                        "node {id} partition {partition}: {uncommitted} entries proposed and not committed"
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Checks that a node reports corruption only where a fault has struck.
    fn check_alarms(&mut self, node: &Node, hosted: &[u64]) -> CheckResult {
        let Some(process) = &node.process else { return Ok(()) };
        for &partition in hosted {
            let replica =
                process.replica(PartitionId(partition)).filter(|replica| replica.log().is_corrupt());
            if let Some(replica) = replica
                && let Some(disk) = self.disks.get(&(node.id, process.shard_of(PartitionId(partition))))
            {
                self.false_alarms.check_entries(node.id, replica, disk.log(partition))?;
            }
        }
        let mut wals = process.shards().filter_map(Shard::wal);
        wals.try_for_each(|wal| self.false_alarms.check_finding(node.id, &wal.scrub_stats().last_corruption))
    }

    /// Checks the messages that a node has sent since its last check.
    fn check_sent_messages(&mut self, node: &mut Node) -> CheckResult {
        let id = node.id;
        let Checkers { disks, commits, elections, denials, single_node, .. } = self;
        for (to, message) in node.take_sent() {
            // In isolation there is no model of the committed log, so only the node can tell what is committed.
            let replica = node.process.as_ref().and_then(|process| process.replica(message.partition));
            let own_high_water = replica
                .filter(|_| single_node.is_some())
                .map_or(0, |replica| replica.watermarks().high_water.0);
            let committed = commits.len(message.partition.0).max(own_high_water);
            let shard = owner(message.partition, node.shards).get();
            let Some(disk) = disks.get_mut(&(id, shard)) else { continue };
            if replica.is_none() {
                elections.forget_corruption(id, message.partition.0);
            }
            elections.check_sent(id, to.0, &message, disk, committed)?;
            if let Some(process) = node.process.as_ref().filter(|_| single_node.is_none())
                && let Some(replica) = process.replica(message.partition)
            {
                elections.check_transfer(id, to.0, &message, replica)?;
            }
            if single_node.is_none() {
                denials.on_sent(id, to.0, &message);
                if let PeerBody::Raft(Message::Immediate(ImmediateMessage::Removed { entry: removed_by })) =
                    message.message
                {
                    let recipient = (to.0, replica_number(message.replicas.to));
                    commits.check_removal_notice(
                        message.partition.0,
                        &recipient,
                        replica_number(removed_by),
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Stops following a node's disk until [`Checkers::reset_disk`] is called.
    pub(crate) fn ignore_disk(&mut self, id: u64) {
        self.disks.retain(|(node, _), _| *node != id);
    }

    /// Resets the model of a node whose disk was replaced by an empty one.
    pub(crate) fn reset_disk(&mut self, id: u64) {
        let shard_count = self.shards.get(&id).copied().unwrap_or(1);
        self.catalog.record_wipe(id);
        self.feature_levels.record_wipe(id);
        self.false_alarms.record_wipe(id);
        self.applied.retain(|(node, _), _| *node != id);
        self.disks.extend((0..shard_count).map(|shard| ((id, shard), DiskChecker::new(id))));
    }

    /// Feeds the node's newly durable batches and sorted segments to its disk models. Also called before and after a
    /// process starts.
    pub(crate) fn read_disk(&mut self, id: u64) -> CheckResult {
        for range in self.world.take_durable(id) {
            if let Some((position, path)) = wal_reader::sorted_or_unfinished(&range.path)
                && let Some(disk) = self.disks.get_mut(&(id, wal_reader::shard_of(&path)))
            {
                disk.sorted.on_synced(position, path);
            }
            let Some(base) = wal_reader::segment_base(&range.path) else { continue };
            // The bytes are not durable while the file's directory entry may still be lost.
            let Some(bytes) = self.world.durable_range(id, &range.path, range.offset, range.len) else {
                continue;
            };
            for item in wal_reader::items(&bytes) {
                match item {
                    Item::Segment(_) => {}
                    Item::Invalid(reason) => {
                        return violated(
                            3,
                            format!(
                                "node {id}: bytes that became durable in {} are not a valid batch: {reason}",
                                range.path
                            ),
                        );
                    }
                    Item::Batch(batch) => {
                        let shard = (id, wal_reader::shard_of(&range.path));
                        let Some(disk) = self.disks.get_mut(&shard) else { continue };
                        let mut prev_epoch_end = 0;
                        if batch.epoch != disk.epoch() {
                            match read_segment_header(&self.world, id, &range.path) {
                                Some(header) if header.epoch == batch.epoch && header.base <= batch.lsn => {
                                    prev_epoch_end = header.prev_epoch_end;
                                }
                                other => {
                                    return violated(
                                        8,
                                        format!(
                                            "node {id}: a batch of epoch {} under the segment header {other:?}",
                                            batch.epoch
                                        ),
                                    );
                                }
                            }
                        }
                        // A hostile member may give two nodes different entries with the same index and generation, so
                        // copies cannot be compared then.
                        let mut scratch = Contents::default();
                        let contents =
                            if self.single_node.is_some() { &mut scratch } else { self.commits.contents() };
                        disk.record_segment_end(base, &batch);
                        disk.on_durable_batch(batch, prev_epoch_end, contents)?;
                    }
                }
            }
        }
        for (_, disk) in self.disks.range_mut((id, 0)..=(id, u32::MAX)) {
            disk.sorted.read_renamed(&self.world, id);
        }
        for range in self.world.take_faulty_ranges(id) {
            if let Some(disk) = self.disks.get(&(id, wal_reader::shard_of(&range.path))) {
                self.false_alarms.record_fault(id, &range, disk);
            }
        }
        Ok(())
    }

    /// Checks invariant 16: after a failed write or fsync of a batch or of the WAL's directory, the WAL must be
    /// reopened or the process must exit.
    fn check_wal_failures(&mut self, node: &mut Node) -> CheckResult {
        for shard in 0..node.shards {
            let run_id = node.run_id_of(shard);
            let previous_run_id = self.last_run_ids.insert((node.id, shard), run_id);
            let Some(process) = &mut node.process else { return Ok(()) };
            let Some(failure) = process.io_of(shard).take_failure() else { continue };
            ensure(16, previous_run_id != Some(run_id) || process.shard_at(shard).wal().is_none(), || {
                format!("node {} continues to use the WAL of shard {shard} after: {failure}", node.id)
            })?;
        }
        Ok(())
    }

    /// Checks invariant 5 on the entries that state machines applied.
    fn check_applied(&mut self, node: &Node, run_id: (u64, u64)) -> CheckResult {
        let steps = node.take_applied();
        // All records of an entry are applied in the same tick.
        for batch in steps.chunk_by(|one, next| {
            !one.ends_batch && (one.partition, one.index) == (next.partition, next.index)
        }) {
            let StateMachineStep { partition, index, generation, payload_crc, kind, ends_batch, .. } =
                batch[batch.len() - 1];
            let key = (node.id, partition);
            let previous_index =
                self.applied.get(&key).filter(|(boot, _)| *boot == run_id.0).map_or(0, |(_, last)| *last);
            // The node itself validates an opened state against its log. The entries applied next must continue from
            // that state.
            if kind == StateMachineStepKind::Opened {
                self.applied.insert(key, (run_id.0, index));
                continue;
            }
            if kind == StateMachineStepKind::Flushed {
                self.check_flushed(node, partition, index)?;
                continue;
            }
            let is_from_snapshot = kind == StateMachineStepKind::Installed;
            if self.single_node.is_some() {
                ensure(
                    5,
                    if is_from_snapshot { previous_index <= index } else { previous_index < index },
                    || {
                        format!(
                            "node {} partition {partition}: applied entry {index} after {previous_index}",
                            node.id
                        )
                    },
                )?;
                self.applied.insert(key, (run_id.0, index));
                continue;
            }
            if is_from_snapshot {
                self.commits.in_history_of(partition, Some((index, generation)), |commits| {
                    commits.check_restored(node.id, partition, previous_index, index, payload_crc)
                })?;
                self.applied.insert(key, (run_id.0, index));
                continue;
            }
            ensure(41, ends_batch, || {
                format!("node {} partition {partition}: applied only part of entry {index}", node.id)
            })?;
            let records: Vec<_> = batch.iter().map(|step| (step.offset, step.payload_crc)).collect();
            self.commits.in_history_of(partition, Some((index, generation)), |commits| {
                commits.check_applied(key, previous_index, (index, generation), &records)
            })?;
            self.applied.insert(key, (run_id.0, index));
        }
        Ok(())
    }

    /// Checks invariant 54: a state was flushed up to `index`, which must be in the log on the node's own disk.
    fn check_flushed(&self, node: &Node, partition: u64, index: u64) -> CheckResult {
        // A flush may complete after its replica was removed.
        let has_replica =
            node.process.as_ref().is_some_and(|process| process.replica(PartitionId(partition)).is_some());
        let Some(log) = self.log(node.id, partition).filter(|_| has_replica && self.single_node.is_none())
        else {
            return Ok(());
        };
        ensure(54, index <= log.last(), || {
            format!(
                "node {} partition {partition}: flushed its state at entry {index}, but its durable log ends at {}",
                node.id,
                log.last()
            )
        })
    }

    /// Checks invariants 17, 22 and 26, as far as they are visible at the I/O interface: operations in flight, and
    /// buffers that the node has not returned. For invariant 49 (no missed work), it queries the shards.
    fn check_resource_bounds(&self, node: &Node) -> CheckResult {
        let Some(process) = &node.process else { return Ok(()) };
        let (ops, bytes) = process.in_flight_load();
        ensure(17, ops <= OPS_IN_FLIGHT_MAX && bytes <= BYTES_IN_FLIGHT_MAX, || {
            format!("node {} has {ops} operations of {bytes} bytes in flight", node.id)
        })?;
        ensure(26, process.immediate_ticks <= IMMEDIATE_TICKS_MAX, || {
            format!("node {} requested an immediate next tick {IMMEDIATE_TICKS_MAX} times in a row", node.id)
        })?;
        let missed_work = process.shards().find_map(Shard::missed_work);
        ensure(49, missed_work.is_none(), || {
            format!("a tick of node {} missed pending work: {}", node.id, missed_work.unwrap_or_default())
        })?;
        for (queue, length) in process.shards().flat_map(Shard::queues).map(|queue| (queue.name, queue.used))
        {
            let bound = QUEUE_LIMITS.iter().find(|(name, _)| *name == queue).map(|(_, bound)| *bound);
            ensure(17, bound.is_some_and(|bound| length <= bound), || {
                format!("node {}: {length} {queue}, but the limit is {bound:?}", node.id)
            })?;
        }
        let buffer_bytes = process.io().buffers().live_bytes();
        let budget = self.memory_max * node.shards as usize;
        ensure(22, buffer_bytes <= budget, || {
            format!("node {} holds {buffer_bytes} bytes of buffers, its budget is {budget}", node.id)
        })
    }

    /// Checks that every partition has a leader that all its replicas follow.
    pub(crate) fn check_leaders<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node> + Clone,
    ) -> Result<(), String> {
        for &partition in self.partitions() {
            let id = PartitionId(partition);
            let replicas = nodes
                .clone()
                .filter_map(|node| node.process.as_ref()?.replica(id).map(|replica| (node.id, replica)));
            let leader = replicas
                .clone()
                .filter(|(_, replica)| replica.is_leader())
                .max_by_key(|(_, replica)| replica.generation());
            let Some((leader, leader_replica)) = leader else {
                return Err(format!("partition {partition} has no leader"));
            };
            let members = Members::of(leader_replica.configuration());
            let is_member = |node: u64, replica: &Replica| {
                members.contains(&(node, replica_number(replica.member().added_at)))
            };
            for (node, replica) in replicas.filter(|(node, replica)| is_member(*node, replica)) {
                if replica.generation() != leader_replica.generation()
                    || replica.leader().map(|node| node.0) != Some(leader)
                {
                    return Err(format!(
                        "partition {partition}: node {node} (generation {}) does not follow leader {leader} (generation {})",
                        replica.generation(),
                        leader_replica.generation()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that all replicas have the same log on disk and the same commit index.
    pub(crate) fn check_converged<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node> + Clone,
    ) -> Result<(), String> {
        self.check_caught_up(nodes.clone())?;
        for &partition in self.partitions() {
            let committed_index = self.commits.len(partition);
            // An entry whose bytes a disk never had may still be missing if no replica retains it. The replica must
            // then report it as corrupt.
            let lost: BTreeSet<u64> =
                self.disks.values().flat_map(|disk| disk.log(partition).lost_indexes()).collect();
            let mut hashes = BTreeMap::new();
            let replica_on = |node: &'a Node| node.process.as_ref()?.replica(PartitionId(partition));
            let leader = nodes.clone().filter_map(replica_on).find(|replica| replica.is_leader());
            let Some(members) = leader.map(|leader| Members::of(leader.configuration())) else {
                return Err(format!("partition {partition} has no leader"));
            };
            for node in nodes.clone() {
                let local_replica = replica_on(node)
                    .map(|replica| (replica, (node.id, replica_number(replica.member().added_at))));
                let is_listed =
                    [&members.voters, &members.learners].into_iter().flatten().any(|(id, _)| *id == node.id);
                let Some((replica, _)) = local_replica.filter(|(_, member)| members.contains(member)) else {
                    if local_replica.is_some() || is_listed {
                        return Err(format!(
                            "partition {partition}: node {} has the replica {:?}, the members are {members:?}",
                            node.id,
                            local_replica.map(|(_, member)| member)
                        ));
                    }
                    continue;
                };
                let Some(log) = self.log(node.id, partition) else { continue };
                let watermarks = replica.watermarks();
                if watermarks.high_water.0 != committed_index
                    || watermarks.last.0 != committed_index
                    || log.last() != committed_index
                {
                    return Err(format!(
                        "partition {partition}: {committed_index} entries are committed; node {} has {} on disk, its last index is {} and its high-water mark is {}",
                        node.id,
                        log.last(),
                        watermarks.last,
                        watermarks.high_water
                    ));
                }
                let mut lost_here = log.lost_indexes().filter(|index| *index >= watermarks.low_water.0);
                if let Some(index) =
                    lost_here.find(|index| replica.log().corrupt_from(Index(*index)) != Some(Index(*index)))
                {
                    return Err(format!(
                        "partition {partition}: node {} never had the bytes of entry {index}, but considers it intact",
                        node.id
                    ));
                }
                hashes.entry(log.hash(committed_index, &lost)).or_insert(node.id);
            }
            if hashes.len() > 1 {
                return Err(format!("partition {partition}: nodes {:?} differ by hash", hashes.values()));
            }
        }
        Ok(())
    }

    /// Runs the final checks. Every acknowledged append must be present, and a fresh read of each disk must match its
    /// model. `lost` lists the corrupt entries that no other replica retains, as (node, partition, index).
    pub(crate) fn finish(&self, lost: &[(u64, u64, u64)]) -> CheckResult {
        if self.single_node.is_none() {
            self.check_acked_committed()?;
        }
        self.disks.iter().try_for_each(|(shard, disk)| reread::compare(&self.world, *shard, disk, lost))
    }

    /// Checks what the clean stop of a node has left in its WALs. They must have had a checkpoint and enough space.
    pub(crate) fn check_clean_stop(&self, id: u64) -> CheckResult {
        let mut disks = self.disks.range((id, 0)..=(id, u32::MAX));
        disks.try_for_each(|(shard, disk)| clean_stops::check(&self.world, *shard, disk))
    }

    /// Checks that the scrubbers of a node have found corruption only in files that a fault has touched.
    pub(crate) fn check_scrubbers(&self, node: &Node) -> CheckResult {
        let statuses = node.process.iter().flat_map(|process| process.node_status().scrub);
        for status in statuses.filter(|_| self.disks.contains_key(&(node.id, 0))) {
            let findings = status.last.split("; ").filter(|finding| finding.starts_with('/'));
            findings.into_iter().try_for_each(|finding| self.false_alarms.check_finding(node.id, finding))?;
        }
        Ok(())
    }

    /// Checks that every WAL uses little more disk space than the entries that its replicas retain.
    pub(crate) fn check_disk_usage(&self, load: Load) -> Result<(), String> {
        self.disks
            .iter()
            .try_for_each(|(shard, disk)| self.space_limits.check(&self.world, *shard, disk, load))
    }

    /// Returns the model of one shard's WAL.
    pub(crate) fn disk(&self, shard: NodeShard) -> Option<&DiskChecker> {
        self.disks.get(&shard)
    }

    /// Informs the model of a WAL which of its batches the simulator has corrupted.
    pub(crate) fn set_corrupt_batches(&mut self, shard: NodeShard, batches: BTreeSet<u64>) {
        if let Some(disk) = self.disks.get_mut(&shard) {
            disk.corrupt = batches;
        }
    }

    /// Returns the models of all WALs.
    pub(crate) fn disks(&self) -> impl Iterator<Item = (NodeShard, &DiskChecker)> {
        self.disks.iter().map(|(shard, disk)| (*shard, disk))
    }

    /// The durable log of a partition on a node.
    pub(crate) fn log(&self, id: u64, partition: u64) -> Option<&DurableLog> {
        let shard = owner(PartitionId(partition), self.shards.get(&id).copied()?);
        self.disks.get(&(id, shard.get())).map(|disk| disk.log(partition))
    }
}

/// Reads the segment header of a file.
fn read_segment_header(world: &World, node: u64, path: &str) -> Option<Segment> {
    // The first two pages each hold a copy of the header.
    let bytes = world.durable_range(node, path, 0, 8192)?;
    wal_reader::items(&bytes)
        .into_iter()
        .find_map(|item| if let Item::Segment(header) = item { Some(header) } else { None })
}
