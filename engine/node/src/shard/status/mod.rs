//! Reports for operators: a shard's status and queue levels, and their aggregation over the shards of a node.
//!
//! The status is paginated by partition ID. Besides the replicas, it lists *waits*: operations that are blocked without
//! a timeout, each with the command that may unblock it. *The map* is the cluster's partition map.

pub(super) mod meter;
pub(super) mod monitor;
pub(super) mod replica_scan;

use super::disk_watch::DiskWatch;
use super::files::scrubber::FileScrubber;
use super::files::steady_clock::SteadyClock;
use super::network::Network;
use super::open_wal::OpenWal;
use super::requests::siblings::Siblings;
use super::wal_state::WalView;
use crate::control::ControlPlane;
use crate::model::options::Options;
use crate::model::space::SpaceRequirement;
use crate::model::transport::QueueLevel;
use crate::model::view::NodeView;
use crate::replica::{PARKED_MAX, PartitionReplica, READS_WAITING_MAX, TRANSFERS_WAITING_MAX};
use crate::request::{
    FollowerStatus, NodeStatus, PartitionStatus, QueueStatus, ReplicaRole, Reply, Response, ScrubStatus,
    SlowBatchStatus, SnapshotProgress, WaitStatus,
};
use crate::services::{ApplyThreads, Liveness};
use crate::snapshot::CHUNK_REQUESTS_MAX;
use monitor::Monitor;
use replica_scan::{is_in_sync, replication_factor};
use tidelog_consensus::{Peer, Replica, Role};
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId, filled};
use tidelog_wal::{ScrubStats, SlowBatchStats, SlowCause};

/// A read-only view of the parts of a shard that its status describes.
pub(crate) struct StatusView<'a> {
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeView,
    pub(super) state: WalView<'a>,
    pub(super) network: &'a Network,
    pub(super) steady_clock: &'a SteadyClock,
    pub(super) disk: &'a DiskWatch,
    pub(super) monitor: &'a Monitor,
    pub(super) scrubber: &'a FileScrubber,
    /// The number of corrupt small files and snapshots that have not been replaced yet.
    pub(super) corrupt_files: u64,
    pub(super) control: &'a ControlPlane,
    pub(super) apply_threads: &'a ApplyThreads,
    /// The requests that this shard has forwarded to the other shards of its node.
    pub(super) siblings: Option<&'a Siblings>,
    pub(super) inbox_requests: usize,
    pub(super) started_at: Monotonic,
    pub(super) clock: Clock,
}

impl<'a> StatusView<'a> {
    /// The nodes with at least one connected shard.
    fn connected_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.network.connected.iter().map(|peer| peer.node).collect();
        nodes.dedup();
        nodes
    }

    /// The status of this node, with at most `partitions_max` of its replicas, starting at partition `first`.
    pub(crate) fn page(&self, first: PartitionId, partitions_max: u32) -> NodeStatus {
        let max_count = usize::try_from(partitions_max).unwrap_or(usize::MAX);
        let next_partition = self
            .state
            .as_open()
            .and_then(|open| Some(open.replicas.running.starting_at(first).nth(max_count)?.0));
        let partitions = self.state.as_open().map_or_else(Vec::new, |open| {
            let replicas = open.replicas.running.starting_at(first).take(max_count);
            replicas.map(|(id, local)| self.partition_status(open, id, local)).collect()
        });
        let mut status = self.node_status(partitions, next_partition);
        // Only the first page has the parts that do not belong to any partition.
        if first == PartitionId(0) {
            status.queues = self.queue_statuses(
                self.shard_queues().into_iter().chain(self.uncommitted_entries_level()).chain(self.queues()),
            );
            status.alarms.clone_from(&self.monitor.last_report().alarms);
            status.reports = vec![self.monitor.last_report().clone()];
            status.settings.clone_from(&self.options.settings);
        }
        status.waits = self.waits(&status);
        status.trim_waits(first);
        status
    }

    /// The parts of the node's status that are on every page.
    fn node_status(
        &self,
        partitions: Vec<PartitionStatus>,
        next_partition: Option<PartitionId>,
    ) -> NodeStatus {
        let rereplication = self
            .node
            .map
            .as_ref()
            .map(|map| map.nodes().rereplication(self.options.node))
            .unwrap_or_default();
        filled!(NodeStatus {
            node: self.options.node,
            address: self
                .node
                .address
                .and(self.node.addresses.get(&self.options.node))
                .map(ToString::to_string)
                .unwrap_or_default(),
            zone: self.options.zone.clone(),
            host: self.options.host.clone(),
            boot_id: self.options.boot_id.clone(),
            shards: self.node.shards,
            uptime_ms: self.ms_since(self.started_at),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self
                .node
                .bootstrapped
                .as_ref()
                .map(|identity| format!("{:08x}", identity.cluster.tag()))
                .unwrap_or_default(),
            cluster_name: self
                .node
                .bootstrapped
                .as_ref()
                .map(|_| self.options.cluster_name.clone())
                .unwrap_or_default(),
            waiting: self.node.not_serving_reason.clone().unwrap_or_default(),
            cluster_partitions: self.node.map.as_ref().map_or(0, |map| map.first_log_partition_count()),
            core_partition: Some(PartitionId::CORE),
            map_version: self.node.map.as_ref().map(|map| map.version()),
            started_below: self.state.as_open().map_or(PartitionId(0), |open| open.catalog.started_below()),
            feature_level: self.node.feature_level,
            feature_level_supported: self.options.feature_level,
            replication: self.node.map.as_ref().map_or(0, |map| map.replication() as u32),
            connected: self.connected_nodes(),
            partitions,
            next_partition,
            wall_ms: self.steady_clock.wall().get(),
            time_step_ms: self.steady_clock.step_ms(),
            stalled_ms: self.disk.health.stalled_ms(),
            drained: self.control.balancer.is_drained(),
            in_maintenance: rereplication.maintenance_ms > 0,
            has_failed: rereplication.is_failed,
            disk_used_percent: self.node.disk.map(|disk| disk.used_percent),
            deprioritized_ms: self.disk.health.deprioritized_ms(),
            stalls: self.disk.health.stalls(),
            waiting_bytes: self
                .state
                .as_open()
                .map_or(0, |open| open.replicas.peer_inbox.backlog_bytes() as u64),
            disk_free_bytes: self.disk.space.last_report().map(|space| space.free_bytes),
            disk_needed_bytes: SpaceRequirement::for_shard(self.options).bytes(),
            disk_log_bytes: self.state.wal_bytes(),
            disk_shortfall: self.describe_space_shortage().unwrap_or_default(),
            slow_batches: self
                .state
                .as_open()
                .into_iter()
                .flat_map(|open| open.wal.slow_batches())
                .map(slow_batch_status)
                .collect(),
            map_partitions: self.node.map.as_ref().map_or(0, |map| map.partition_count() as u64),
            scrub: self
                .state
                .as_open()
                .into_iter()
                .map(|open| self.scrub_status(open.wal.scrub_stats()))
                .collect(),
        })
    }

    fn partition_status(&self, open: &OpenWal, id: PartitionId, local: &PartitionReplica) -> PartitionStatus {
        let replica = local.replica();
        let watermarks = local.watermarks();
        let first_read_index = open.reads.first_client_read_index(id);
        let (_, retention_reason) = local.first_needed(self.clock, first_read_index);
        let status = replica.status();
        let needing_snapshot = replica.followers().filter(|peer| peer.needs_snapshot);
        let with_lost_entries = replica.followers().filter(|peer| peer.lost_entries);
        let (log, number) = match open.replicas.absent.origin(id) {
            Some(origin) => (origin.log.to_string(), origin.number),
            None => (String::new(), 0),
        };
        let is_in_map = self.node.map.as_ref().is_some_and(|map| map.entry(id).is_some());
        let unmapped_origin = open.replicas.absent.origin(id).filter(|_| !is_in_map);
        let bounds = local.bounds();
        filled!(PartitionStatus {
            partition: id,
            log,
            number,
            initial: unmapped_origin.map(|origin| origin.tagged_replicas()).unwrap_or_default(),
            start: bounds.start,
            end: bounds.end,
            bytes: local.bytes(),
            role: role(replica),
            restoring: replica.state().is_restoring(),
            possible_loss: replica.state().possible_loss(),
            last_transfer: local.last_transfer_cause().map(|cause| cause.to_string()),
            leader: replica.leader(),
            generation: replica.generation(),
            high_water: watermarks.high_water,
            low_water: replica.watermarks().low_water,
            first_readable: watermarks.first_readable,
            log_start: replica.durability().log_start(),
            snapshot: replica.log().snapshot().index,
            low_water_held_by: retention_reason.to_string(),
            followers: followers(id, replica, &open.liveness),
            replicas: replication_factor(id, self.node.map.as_deref()),
            receives_snapshot: open.snapshots.fetch_progress(id).map(|progress| filled!(SnapshotProgress {
                from: progress.from,
                received_bytes: progress.bytes,
                bytes: progress.file_bytes,
                running_ms: self.ms_since(progress.started_at),
            })),
            needs_snapshot: needing_snapshot.map(|peer| peer.node).collect(),
            durable: watermarks.durable,
            applied: local.machine().applied(),
            missing_state: local.machine().cannot_provide_state(),
            lag: None,
            last: replica.watermarks().last,
            last_generation: replica.log().last().generation,
            earlier_generations: replica.log().earlier_generation_ends().collect(),
            voters: replica.configuration().voters().to_vec(),
            outgoing: replica.configuration().outgoing().to_vec(),
            learners: replica.configuration().learners().to_vec(),
            configuration: replica.log().configured_at().index,
            removal_reported_by: replica.removal_reporters().collect(),
            corrupt_entries: replica.log().corrupt_entries(),
            corruption: local.corruption_status(),
            durable_generation: status.durable_generation,
            leaderless: replica.status().is_long_leaderless(self.clock.now),
            lost: with_lost_entries.map(|peer| peer.node).collect(),
            contradicted: status.contradicted,
            awaits_recovery: status.awaits_recovery,
            excluded: status.excluded,
            rejected_messages: status.malformed_messages + status.generation_jumps,
        })
    }

    fn ms_since(&self, then: Monotonic) -> u64 {
        u64::try_from(self.clock.now.since(then).as_millis()).unwrap_or(u64::MAX)
    }

    fn scrub_status(&self, stats: &ScrubStats) -> ScrubStatus {
        let findings = [stats.last_corruption.as_str(), self.scrubber.last_corruption()];
        filled!(ScrubStatus {
            shard: self.options.shard.get(),
            passes: stats.passes,
            bytes: stats.bytes,
            repaired: stats.lost + stats.moved,
            superseded: stats.superseded,
            rewritten: stats.rewritten,
            corrupt_files: self.corrupt_files,
            last: Vec::from_iter(findings.into_iter().filter(|finding| !finding.is_empty())).join("; "),
        })
    }

    /// Describes the shortage of disk space, if there is one.
    pub(crate) fn describe_space_shortage(&self) -> Option<String> {
        if let Some(reason) = self.state.out_of_space_reason() {
            return Some(format!("the WAL is not open for lack of disk space: {reason}"));
        }
        let shortfall = self.disk.space.last_report().and_then(|space| {
            SpaceRequirement::for_shard(self.options).describe_shortfall(space, self.state.wal_bytes())
        });
        let is_full = self.state.as_open().is_some_and(|open| open.wal.is_full());
        match (is_full, shortfall) {
            (true, Some(shortfall)) => Some(format!("full: appends are rejected; {shortfall}")),
            (true, None) => Some("full: appends are rejected until disk space is freed".to_owned()),
            (false, shortfall) => shortfall,
        }
    }

    /// The operations of this shard that are waiting and may not finish without intervention. Only the replicas in
    /// `status` are checked.
    fn waits(&self, status: &NodeStatus) -> Vec<WaitStatus> {
        let mut waits = Vec::from_iter(self.steady_clock.wait_status());
        waits.extend(
            self.node.map.iter().flat_map(|map| self.control.controller.wait_statuses(self.clock.now, map)),
        );
        let full_since = self.state.space_wait().map(|wait| wait.since).or(self.disk.space.full_since());
        let full_ms = full_since
            .map(|since| u64::try_from(self.clock.now.since(since).as_millis()).unwrap_or(u64::MAX));
        let stalled_ms = Some(status.stalled_ms).filter(|ms| *ms > 0);
        for (kind, waited_ms, awaited_event) in
            [("space", full_ms, "free disk space"), ("disk", stalled_ms, "a disk write to complete")]
        {
            waits.extend(waited_ms.map(|waited_ms| {
                filled!(WaitStatus {
                    kind: kind.into(),
                    subject: format!("the WAL of shard {}", self.options.shard),
                    waits_for: awaited_event.into(),
                    waited_ms,
                    command: match kind {
                        "space" => "tidelog log trim LOG --before OFFSET".into(),
                        _ => format!("tidelog node drain {} --keep-replicas", status.node),
                    },
                })
            }));
        }
        waits.extend(
            self.state
                .as_open()
                .and_then(OpenWal::core)
                .and_then(|core| core.machine().halt())
                .map(|halt| halt.wait_status(self.clock.now)),
        );
        waits.extend(self.apply_threads.stuck().map(|running| {
            filled!(WaitStatus {
                kind: "state_machine".into(),
                partition: Some(running.partition),
                subject: format!("partition {}", running.partition),
                waits_for: format!("the call `{}` of its state machine to return", running.call),
                waited_ms: u64::try_from(self.clock.now.since(running.since).as_millis()).unwrap_or(u64::MAX),
                command: "tidelog status".into(),
            })
        }));
        for replica in &status.partitions {
            let local = self.state.as_open().and_then(|open| open.replicas.running.get(replica.partition));
            waits.extend(
                local.and_then(|local| crate::replica::waits::wait_status(local, replica, self.clock.now)),
            );
        }
        waits
    }

    /// The queues whose limits do not depend on the configuration. For per-partition queues, the longest is reported.
    pub(super) fn queues(&self) -> impl Iterator<Item = QueueLevel> + use<'a> {
        self.state.as_open().into_iter().flat_map(|open| {
            let mut max_lengths = [0; 4];
            for (_, replica) in open.replicas.running.iter() {
                max_lengths
                    .iter_mut()
                    .zip(replica.queue_lengths())
                    .for_each(|(max, length)| *max = length.max(*max));
            }
            let [deferred_responses, unconfirmed_reads, parked_reads, transfer_requests] = max_lengths;
            let [disk_reads, queued_reads] = open.reads.queues();
            [
                QueueLevel {
                    name: "peer_messages",
                    used: open.replicas.peer_inbox.message_count(),
                    limit: None,
                },
                QueueLevel { name: "deferred_responses", used: deferred_responses, limit: None },
                disk_reads,
                queued_reads,
                QueueLevel::new("unconfirmed_reads", unconfirmed_reads, READS_WAITING_MAX),
                QueueLevel::new("parked_reads", parked_reads, PARKED_MAX),
                QueueLevel::new(
                    "snapshot_requests",
                    open.snapshots.chunk_request_count(),
                    CHUNK_REQUESTS_MAX,
                ),
                QueueLevel::new("transfer_requests", transfer_requests, TRANSFERS_WAITING_MAX),
            ]
        })
    }

    /// The shard-wide queues, and the queues of the shard's transport.
    fn shard_queues(&self) -> Vec<QueueLevel> {
        let options = self.options;
        let mut queues = self.network.transport.queues();
        queues.push(QueueLevel::new("inbox_requests", self.inbox_requests, options.limits.inbox));
        queues.extend(self.siblings.map(Siblings::queue_level));
        if let Some(open) = self.state.as_open() {
            queues.extend([
                QueueLevel::new(
                    "peer_bytes",
                    open.replicas.peer_inbox.backlog_bytes(),
                    options.limits.peer_bytes,
                ),
                QueueLevel::new("cache_bytes", open.wal.stats().cache_bytes, options.wal.cache),
            ]);
        }
        queues
    }

    /// The status of the queues that can be reported without iterating over all replicas.
    pub(super) fn shard_queue_statuses(&self) -> Vec<QueueStatus> {
        let reads = self.state.as_open().into_iter().flat_map(|open| open.reads.queues());
        self.queue_statuses(self.shard_queues().into_iter().chain(reads))
    }

    /// The largest number of uncommitted entries among this shard's leaders.
    fn uncommitted_entries_level(&self) -> Option<QueueLevel> {
        let leaders = self
            .state
            .as_open()?
            .replicas
            .running
            .iter()
            .map(|(_, local)| local.replica())
            .filter(|replica| replica.is_leader());
        let max_uncommitted = leaders
            .map(|replica| replica.watermarks().last.get() - replica.watermarks().high_water.get())
            .max();
        let to_usize = |entries: u64| usize::try_from(entries).unwrap_or(usize::MAX);
        Some(QueueLevel::new(
            "uncommitted_entries",
            max_uncommitted.map_or(0, to_usize),
            to_usize(self.options.replication.uncommitted_entries),
        ))
    }

    /// Describes the queues that have their own limit. `docs/reference/limits.md` explains what happens when each limit
    /// is reached.
    fn queue_statuses(&self, queues: impl Iterator<Item = QueueLevel>) -> Vec<QueueStatus> {
        let status = |QueueLevel { name, used, limit }| {
            let name = name.to_owned();
            let shard = self.options.shard.get();
            Some(filled!(QueueStatus { name, shard, used: used as u64, limit: limit? as u64 }))
        };
        queues.filter_map(status).collect()
    }
}

/// Merges the responses of the other shards into this shard's status page. `missing_shards` is the number of shards
/// that did not respond.
pub(super) fn merge(
    status: &mut NodeStatus,
    responses: Vec<Response>,
    missing_shards: usize,
    (first, partitions_max): (PartitionId, u32),
) {
    // The status reports the map version that all shards have, which is unknown if a shard's status is missing.
    status.map_version.take_if(|_| missing_shards > 0 || responses.iter().any(Result::is_err));
    for shard_status in responses {
        if let Ok(Reply::Status(shard_status)) = shard_status {
            merge_status(status, *shard_status);
        }
    }
    truncate_page(status, usize::try_from(partitions_max).unwrap_or(usize::MAX));
    status.trim_waits(first);
}

fn role(replica: &Replica) -> ReplicaRole {
    match replica.status().role {
        _ if !replica.configuration().is_voter(replica.member().node) => ReplicaRole::Learner,
        Role::Leader => ReplicaRole::Leader,
        Role::Candidate => ReplicaRole::Candidate,
        _ => ReplicaRole::Follower,
    }
}

/// Returns the lag of the other replicas, or nothing if this replica is not the leader.
fn followers(id: PartitionId, replica: &Replica, liveness: &Liveness) -> Vec<FollowerStatus> {
    let watermarks = replica.watermarks();
    let follower = |peer: Peer| {
        let next_index = peer.matched.next();
        filled!(FollowerStatus {
            node: peer.node,
            confirmed: peer.matched,
            in_sync: is_in_sync(id, replica, &peer, liveness),
            entries_behind: watermarks.last.get() - peer.matched.get(),
            bytes_behind: (next_index >= watermarks.low_water).then(|| replica.log().bytes_from(next_index)),
            behind_ms: (next_index >= watermarks.low_water).then(|| replica.log().ms_from(next_index)),
        })
    };
    replica.followers().map(follower).collect()
}

fn slow_batch_status(
    (cause, SlowBatchStats { batches, lost }): (SlowCause, SlowBatchStats),
) -> SlowBatchStatus {
    let lost_us = u64::try_from(lost.as_micros()).unwrap_or(u64::MAX);
    filled!(SlowBatchStatus { cause: cause.name().to_owned(), batches, lost_us })
}

/// Adds the slow batches of another shard to those of the node.
fn merge_slow_batches(merged: &mut Vec<SlowBatchStatus>, other: Vec<SlowBatchStatus>) {
    for shard_batches in other {
        match merged.iter_mut().find(|existing| existing.cause == shard_batches.cause) {
            Some(existing) => {
                existing.batches += shard_batches.batches;
                existing.lost_us += shard_batches.lost_us;
            }
            None => merged.push(shard_batches),
        }
    }
}

/// Merges the queues of another shard into those of the node. For each queue, the fullest shard is reported.
fn merge_queues(merged: &mut Vec<QueueStatus>, other: Vec<QueueStatus>) {
    for queue in other {
        match merged.iter_mut().find(|existing| existing.name == queue.name) {
            Some(existing) if existing.used < queue.used => *existing = queue,
            Some(_) => {}
            None => merged.push(queue),
        }
    }
}

/// Merges another shard's status into that of the node.
fn merge_status(merged: &mut NodeStatus, other: NodeStatus) {
    merged.partitions.extend(other.partitions);
    merged.map_version = merged.map_version.min(other.map_version);
    merged.started_below = merged.started_below.min(other.started_below);
    merged.next_partition = merged.next_partition.into_iter().chain(other.next_partition).min();
    merged.connected.extend(other.connected);
    merged.connected.sort_unstable();
    merged.connected.dedup();
    merged.stalled_ms = merged.stalled_ms.max(other.stalled_ms);
    merged.deprioritized_ms = merged.deprioritized_ms.max(other.deprioritized_ms);
    merged.time_step_ms =
        std::cmp::max_by_key(merged.time_step_ms, other.time_step_ms, |step| step.unsigned_abs());
    merged.stalls += other.stalls;
    merged.waiting_bytes += other.waiting_bytes;
    merged.disk_free_bytes = merged.disk_free_bytes.or(other.disk_free_bytes);
    merged.disk_needed_bytes += other.disk_needed_bytes;
    merged.disk_log_bytes += other.disk_log_bytes;
    if merged.disk_shortfall.is_empty() {
        merged.disk_shortfall = other.disk_shortfall;
    }
    merge_slow_batches(&mut merged.slow_batches, other.slow_batches);
    merge_queues(&mut merged.queues, other.queues);
    for wait in other.waits {
        // Each shard has its own steady clock, but the node reports a wait for the clock only once.
        if wait.kind != "time" || merged.waits.iter().all(|existing| existing.kind != wait.kind) {
            merged.waits.push(wait);
        }
    }
    merged.alarms.extend(other.alarms);
    merged.alarms.sort_by_key(|alarm| (alarm.kind, alarm.peer, std::cmp::Reverse(alarm.for_ms)));
    merged.alarms.dedup_by_key(|alarm| (alarm.kind, alarm.peer));
    merged.reports.extend(other.reports);
    merged.reports.sort_by_key(|report| report.shard);
    merged.scrub.extend(other.scrub);
    merged.scrub.sort_by_key(|scrub| scrub.shard);
}

/// Truncates the page to its first `max_count` partitions. The page also ends before the first partition that any shard
/// had to omit, because the next page starts there and would otherwise list the later partitions twice.
fn truncate_page(merged: &mut NodeStatus, max_count: usize) {
    merged.partitions.sort_by_key(|partition| partition.partition);
    if let Some(next) = merged.next_partition {
        merged.partitions.retain(|partition| partition.partition < next);
    }
    if let Some(first_omitted) = merged.partitions.get(max_count) {
        merged.next_partition = Some(first_omitted.partition);
        merged.partitions.truncate(max_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a status page of one of `shards` shards, among which 20 partitions are divided.
    fn shard_page(shard: u64, shards: u64, first: u64, page_size: usize) -> NodeStatus {
        let mut ids =
            (shard..20).step_by(shards as usize).filter(|partition| *partition >= first).map(PartitionId);
        let partitions: Vec<PartitionStatus> =
            ids.by_ref().take(page_size).map(|partition| filled!(PartitionStatus { partition })).collect();
        filled!(NodeStatus { partitions, next_partition: ids.next() })
    }

    #[test]
    fn shard_without_space_reports_wait_and_inbox() {
        let options = Options::from(&crate::config::Config::single("/data"));
        let started = Monotonic(0);
        let mut state = crate::shard::wal_state::OfflineWal::Unopened;
        let clock = Clock { now: started.after(std::time::Duration::from_secs(2)), ..Clock::default() };
        state.wait_for_space(started, "no segment".into());
        let view = StatusView {
            options: &options,
            node: &NodeView::default(),
            state: WalView::Offline(&state),
            steady_clock: &SteadyClock::new(&options, clock),
            disk: &DiskWatch::new(&options, started),
            monitor: &Monitor::new(&options, &Default::default()),
            scrubber: &FileScrubber::new(&options),
            corrupt_files: 0,
            control: &ControlPlane::new(&options),
            network: &Network::new(&options, Box::new(crate::model::transport::NoTransport)),
            apply_threads: &ApplyThreads::new(None, Default::default(), 0),
            siblings: None,
            inbox_requests: 3,
            started_at: started,
            clock,
        };
        let status = view.page(PartitionId(0), 10);
        assert!(status.disk_shortfall.ends_with("no segment"));
        assert!(status.waits.iter().any(|wait| wait.kind == "space" && wait.waited_ms == 2000));
        assert!(status.queues.iter().any(|queue| queue.name == "inbox_requests" && queue.used == 3));
    }

    #[test]
    fn paginated_status_lists_each_partition_once() {
        for (shards, page_size) in [(2, 3), (3, 1), (4, 7), (4, 100)] {
            let mut listed = Vec::new();
            let mut first = Some(0);
            while let Some(from) = first {
                let mut merged = shard_page(0, shards, from, page_size);
                (1..shards)
                    .for_each(|shard| merge_status(&mut merged, shard_page(shard, shards, from, page_size)));
                truncate_page(&mut merged, page_size);
                assert!(merged.partitions.len() <= page_size);
                listed.extend(merged.partitions.iter().map(|partition| partition.partition.get()));
                first = merged.next_partition.map(PartitionId::get);
            }
            assert_eq!(listed, (0..20).collect::<Vec<u64>>(), "{shards} shards, {page_size} at a time");
        }
    }
}
