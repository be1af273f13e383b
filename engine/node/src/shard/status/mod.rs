//! The reports of a shard for operators: its status and its queues, and their sum over the shards of a node.

pub(super) mod census;
pub(super) mod meter;
pub(super) mod monitor;

use super::disk_watch::DiskWatch;
use super::files::steady_clock::SteadyClock;
use super::lifecycle::state::State;
use super::network::Network;
use super::requests::siblings::Siblings;
use crate::control::ControlPlane;
use crate::model::options::Options;
use crate::model::space::SpaceRequirement;
use crate::model::transport::QueueLevel;
use crate::model::view::NodeView;
use crate::replica::{PARKED_MAX, READS_WAITING_MAX, TRANSFERS_WAITING_MAX};
use crate::request::{
    BoundStatus, FollowerStatus, NodeStatus, PartitionStatus, ReplicaRole, Reply, Response, ScrubStatus,
    SlowStatus, SnapshotProgress, WaitStatus,
};
use crate::services::{ApplyThreads, Liveness};
use crate::snapshot::PIECES_WAITING_MAX;
use census::{is_in_sync, wanted_voters};
use monitor::Monitor;
use tidelog_consensus::{Peer, Replica, Role};
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId, ShardId, filled};
use tidelog_wal::{ScrubStats, SlowBatchStats, SlowCause};

/// The parts of a shard that its status describes. It changes none of them.
pub(crate) struct StatusView<'a> {
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeView,
    pub(super) state: &'a State,
    pub(super) network: &'a Network,
    pub(super) steady: &'a SteadyClock,
    pub(super) disk: &'a DiskWatch,
    pub(super) monitor: &'a Monitor,
    pub(super) control: &'a ControlPlane,
    pub(super) threads: &'a ApplyThreads,
    pub(super) siblings: Option<&'a Siblings>,
    pub(super) inbox_requests: usize,
    pub(super) started: Monotonic,
    pub(super) clock: Clock,
}

impl<'a> StatusView<'a> {
    /// The nodes with at least one connected shard.
    fn connected_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.network.connected.iter().map(|peer| peer.node).collect();
        nodes.dedup();
        nodes
    }

    /// State of this node, with at most `partitions_max` of its replicas, from `first` on.
    pub(crate) fn page(&self, first: PartitionId, partitions_max: u32) -> NodeStatus {
        let ms_since = |then| u64::try_from(self.clock.now.since(then).as_millis()).unwrap_or(u64::MAX);
        let most = usize::try_from(partitions_max).unwrap_or(usize::MAX);
        let next_partition =
            self.state.open().and_then(|open| Some(open.replicas.partitions.starting_at(first).nth(most)?.0));
        let partitions = self.state.open().map_or_else(Vec::new, |open| {
            open.replicas
                .partitions
                .starting_at(first)
                .take(most)
                .map(|(id, p)| {
                    let (replica, marks) = (p.replica(), p.marks());
                    let reader = open.reads.first_for_clients(id);
                    let (_, held_by) = p.needed(self.clock, reader);
                    let status = replica.status();
                    let needs = replica.followers().filter(|peer| peer.needs_snapshot);
                    let lost = replica.followers().filter(|peer| peer.lost);
                    let (log, number) = match open.replicas.origins.get(&id) {
                        Some(origin) => (origin.log.to_string(), origin.number),
                        None => (String::new(), 0),
                    };
                    let is_listed = self.node.map.as_ref().is_some_and(|map| map.held(id).is_some());
                    let unlisted = open.replicas.origins.get(&id).filter(|_| !is_listed);
                    let bounds = p.bounds();
                    filled!(PartitionStatus {
                        partition: id,
                        log,
                        number,
                        initial: unlisted.map(|origin| origin.tagged()).unwrap_or_default(),
                        start: bounds.start,
                        end: bounds.end,
                        bytes: p.bytes(),
                        role: role(replica),
                        restoring: replica.state().is_restoring(),
                        leader: replica.leader(),
                        generation: replica.generation(),
                        high_water: marks.high_water,
                        low_water: replica.marks().low_water,
                        first_readable: marks.first_readable,
                        log_start: replica.status().log_start,
                        snapshot: replica.log().snapshot().index,
                        low_water_held_by: held_by.to_string(),
                        followers: followers(id, replica, &open.liveness),
                        replicas: wanted_voters(id, self.node.map.as_deref()),
                        receives_snapshot: open.snapshots.fetched(id).map(|progress| filled!(
                            SnapshotProgress {
                                from: progress.from,
                                received_bytes: progress.bytes,
                                bytes: progress.file_bytes,
                                running_ms: ms_since(progress.began),
                            }
                        )),
                        needs_snapshot: needs.map(|peer| peer.node).collect(),
                        durable: marks.durable,
                        applied: p.applied(),
                        lacks_state: crate::replica::copies::is_lacking(p),
                        lag: None,
                        last: replica.marks().last,
                        last_generation: replica.log().last().generation,
                        voters: replica.configuration().voters().to_vec(),
                        outgoing: replica.configuration().outgoing().to_vec(),
                        learners: replica.configuration().learners().to_vec(),
                        configuration: replica.log().configured_at().index,
                        dismissed_by: replica.dismissed_by().collect(),
                        damaged: replica.log().damaged_entries(),
                        damage: p.damage_status(),
                        promised: status.durable_generation,
                        leaderless: replica.status().is_long_leaderless(self.clock.now),
                        lost: lost.map(|peer| peer.node).collect(),
                        contradicted: status.contradicted,
                        awaits_recovery: status.awaits_recovery,
                        excluded: status.excluded,
                        refused_messages: status.malformed_messages + status.generation_jumps,
                    })
                })
                .collect()
        });
        let standing =
            self.node.map.as_ref().map(|map| map.nodes().standing(self.options.node)).unwrap_or_default();
        let mut status = filled!(NodeStatus {
            node: self.options.node,
            address: self
                .node
                .address
                .and(self.node.book.get(&self.options.node))
                .map(ToString::to_string)
                .unwrap_or_default(),
            zone: self.options.zone.clone(),
            host: self.options.host.clone(),
            boot_id: self.options.boot_id.clone(),
            shards: self.node.shards,
            uptime_ms: ms_since(self.started),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self
                .node
                .bootstrapped
                .as_ref()
                .map(|f| format!("{:08x}", f.cluster.tag()))
                .unwrap_or_default(),
            cluster_name: self
                .node
                .bootstrapped
                .as_ref()
                .map(|_| self.options.cluster_name.clone())
                .unwrap_or_default(),
            waiting: self.node.waiting.clone().unwrap_or_default(),
            cluster_partitions: self.node.map.as_ref().map_or(0, |map| map.first_partitions()),
            core_partition: Some(PartitionId::CORE),
            map_version: self.node.map.as_ref().map(|map| map.version()),
            feature_level: self.node.feature_level,
            feature_level_spoken: self.options.feature_level,
            replication: self.node.map.as_ref().map_or(0, |map| map.replication() as u32),
            connected: self.connected_nodes(),
            partitions,
            next_partition,
            wall_ms: self.steady.wall().get(),
            time_step_ms: self.steady.step_ms(),
            stalled_ms: self.disk.health.stalled_ms(),
            drained: self.control.balancer.is_drained(),
            in_maintenance: standing.maintenance_ms > 0,
            has_failed: standing.is_failed,
            disk_used_percent: self.node.disk.map(|disk| disk.used_percent),
            ranks_behind_ms: self.disk.health.behind_ms(),
            stalls: self.disk.health.stalls(),
            waiting_bytes: self.state.open().map_or(0, |open| open.replicas.waiting_bytes() as u64),
            disk_free_bytes: self.disk.space.reported().map(|space| space.free_bytes),
            disk_needed_bytes: SpaceRequirement::of(self.options).bytes(),
            disk_log_bytes: self.state.log_bytes(),
            disk_trouble: self.describe_space_shortage().unwrap_or_default(),
            slow_batches: self
                .state
                .open()
                .into_iter()
                .flat_map(|open| open.wal.slow_batches())
                .map(slow)
                .collect(),
            map_partitions: self.node.map.as_ref().map_or(0, |map| map.partitions() as u64),
            scrub: self
                .state
                .open()
                .into_iter()
                .map(|open| scrub(self.options.shard, open.wal.scrubbed()))
                .collect(),
        });
        if first == PartitionId(0) {
            status.bounds =
                self.bounds(self.own_queues().into_iter().chain(self.uncommitted()).chain(self.queues()));
            status.symptoms.clone_from(&self.monitor.last().symptoms);
            status.reports = vec![self.monitor.last().clone()];
            status.settings.clone_from(&self.options.settings);
        }
        status.waits = self.waits(&status);
        status.trim_waits(first);
        status
    }

    /// Returns a description of the lack of space, if there is one.
    pub(crate) fn describe_space_shortage(&self) -> Option<String> {
        if let Some(why) = self.state.lacks_space() {
            return Some(format!("the WAL is not open for lack of disk space: {why}"));
        }
        let lacks = self
            .disk
            .space
            .reported()
            .and_then(|space| SpaceRequirement::of(self.options).lacks(space, self.state.log_bytes()));
        let full = self.state.open().is_some_and(|open| open.wal.is_full());
        match (full, lacks) {
            (true, Some(lacks)) => Some(format!("full: appends are refused; {lacks}")),
            (true, None) => Some("full: appends are refused until there is space".to_owned()),
            (false, lacks) => lacks,
        }
    }

    /// The waits of this shard that may not end by themselves. `status` has the replicas that were asked for.
    fn waits(&self, status: &NodeStatus) -> Vec<WaitStatus> {
        let mut waits = Vec::from_iter(self.steady.wait());
        waits.extend(self.node.map.iter().flat_map(|map| self.control.controller.waits(self.clock.now, map)));
        let full = self.state.lacks_space_since().or(self.disk.space.full_since());
        let full =
            full.map(|since| u64::try_from(self.clock.now.since(since).as_millis()).unwrap_or(u64::MAX));
        let stalled = Some(status.stalled_ms).filter(|ms| *ms > 0);
        for (kind, waited_ms, event) in
            [("space", full, "free disk space"), ("disk", stalled, "a write to end")]
        {
            waits.extend(waited_ms.map(|waited_ms| {
                filled!(WaitStatus {
                    kind: kind.into(),
                    subject: format!("the WAL of shard {}", self.options.shard),
                    waits_for: event.into(),
                    waited_ms,
                    command: match kind {
                        "space" => "tidelog log trim LOG --before OFFSET".into(),
                        _ => format!("tidelog member remove {}", status.node),
                    },
                })
            }));
        }
        waits.extend(self.state.core().and_then(|core| core.stall()).map(|stall| stall.wait(self.clock.now)));
        waits.extend(self.threads.stalled().map(|running| {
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
            let local = self.state.open().and_then(|open| open.replicas.partitions.get(replica.partition));
            waits.extend(local.and_then(|local| crate::replica::waits::of(local, replica, self.clock.now)));
        }
        waits
    }

    /// The queues whose bounds do not depend on the configuration. For per-partition queues, the longest is reported.
    pub(super) fn queues(&self) -> impl Iterator<Item = QueueLevel> + use<'a> {
        self.state.open().into_iter().flat_map(|open| {
            let mut longest = [0; 4];
            for (_, replica) in open.replicas.partitions.iter() {
                longest
                    .iter_mut()
                    .zip(replica.queue_lengths())
                    .for_each(|(most, length)| *most = length.max(*most));
            }
            let [held, rounds, parked, transfers] = longest;
            let [disk_reads, queued_reads] = open.reads.queues();
            [
                QueueLevel { name: "peer_messages", used: open.replicas.messages(), limit: None },
                QueueLevel { name: "held_answers", used: held, limit: None },
                disk_reads,
                queued_reads,
                QueueLevel::new("unconfirmed_reads", rounds, READS_WAITING_MAX),
                QueueLevel::new("parked_reads", parked, PARKED_MAX),
                QueueLevel::new("snapshot_requests", open.snapshots.asked_pieces(), PIECES_WAITING_MAX),
                QueueLevel::new("transfer_requests", transfers, TRANSFERS_WAITING_MAX),
            ]
        })
    }

    /// The queues of the shard as a whole, and those of its transport.
    fn own_queues(&self) -> Vec<QueueLevel> {
        let options = self.options;
        let mut queues = self.network.transport.queues();
        queues.push(QueueLevel::new("inbox_requests", self.inbox_requests, options.limits.inbox));
        queues.extend(self.siblings.map(Siblings::queue));
        if let Some(open) = self.state.open() {
            queues.extend([
                QueueLevel::new("peer_bytes", open.replicas.waiting_bytes(), options.limits.peer_bytes),
                QueueLevel::new("cache_bytes", open.wal.stats().cache_bytes, options.wal.cache),
            ]);
        }
        queues
    }

    /// The bounds that can be reported without a visit to each replica.
    pub(super) fn shard_bounds(&self) -> Vec<BoundStatus> {
        let reads = self.state.open().into_iter().flat_map(|open| open.reads.queues());
        self.bounds(self.own_queues().into_iter().chain(reads))
    }

    /// The uncommitted entries of the leader that has the most.
    fn uncommitted(&self) -> Option<QueueLevel> {
        let leaders =
            self.state.open()?.replicas.partitions.iter().map(|(_, p)| p.replica()).filter(|r| r.is_leader());
        let most = leaders.map(|r| r.marks().last.get() - r.marks().high_water.get()).max();
        let count = |entries: u64| usize::try_from(entries).unwrap_or(usize::MAX);
        Some(QueueLevel::new(
            "uncommitted_entries",
            most.map_or(0, count),
            count(self.options.replication.uncommitted_entries),
        ))
    }

    /// Describes the queues that have a limit of their own. `docs/guarantees.md` says what happens at each bound.
    fn bounds(&self, queues: impl Iterator<Item = QueueLevel>) -> Vec<BoundStatus> {
        let status = |QueueLevel { name, used, limit }| {
            let (name, shard) = (name.to_owned(), self.options.shard.get());
            Some(filled!(BoundStatus { name, shard, used: used as u64, limit: limit? as u64 }))
        };
        queues.filter_map(status).collect()
    }
}

/// Adds the answers of the other shards to this one's page of the status. `missing` shards have not answered.
pub(super) fn merge(
    status: &mut NodeStatus,
    parts: Vec<Response>,
    missing: usize,
    (first, partitions_max): (PartitionId, u32),
) {
    status.map_version.take_if(|_| missing > 0 || parts.iter().any(Result::is_err));
    for part in parts {
        if let Ok(Reply::Status(part)) = part {
            add_status(status, *part);
        }
    }
    cut_status(status, usize::try_from(partitions_max).unwrap_or(usize::MAX));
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

/// Returns the lag of the other replicas. Empty unless this one leads.
fn followers(id: PartitionId, replica: &Replica, liveness: &Liveness) -> Vec<FollowerStatus> {
    let marks = replica.marks();
    let follower = |peer: Peer| {
        let next = peer.matched.next();
        filled!(FollowerStatus {
            node: peer.node,
            confirmed: peer.matched,
            in_sync: is_in_sync(id, replica, &peer, liveness),
            entries_behind: marks.last.get() - peer.matched.get(),
            bytes_behind: (next >= marks.low_water).then(|| replica.log().bytes_from(next)),
            behind_ms: (next >= marks.low_water).then(|| replica.log().ms_from(next)),
        })
    };
    replica.followers().map(follower).collect()
}

fn scrub(shard: ShardId, stats: &ScrubStats) -> ScrubStatus {
    filled!(ScrubStatus {
        shard: shard.get(),
        passes: stats.passes,
        bytes: stats.bytes,
        repaired: stats.lost + stats.moved,
        superseded: stats.superseded,
        rewritten: stats.rewritten,
        last: stats.last.clone(),
    })
}

fn slow((cause, SlowBatchStats { batches, lost }): (SlowCause, SlowBatchStats)) -> SlowStatus {
    let lost_us = u64::try_from(lost.as_micros()).unwrap_or(u64::MAX);
    filled!(SlowStatus { cause: cause.name().to_owned(), batches, lost_us })
}

/// Adds the slow batches of another shard to those of the node.
fn add_slow(all: &mut Vec<SlowStatus>, part: Vec<SlowStatus>) {
    for slow in part {
        match all.iter_mut().find(|known| known.cause == slow.cause) {
            Some(known) => {
                known.batches += slow.batches;
                known.lost_us += slow.lost_us;
            }
            None => all.push(slow),
        }
    }
}

/// Merges the bounds of another shard into those of the node. The fullest shard represents all.
fn add_bounds(all: &mut Vec<BoundStatus>, part: Vec<BoundStatus>) {
    for bound in part {
        match all.iter_mut().find(|known| known.name == bound.name) {
            Some(known) if known.used < bound.used => *known = bound,
            Some(_) => {}
            None => all.push(bound),
        }
    }
}

/// Adds another shard's status to that of the node.
fn add_status(all: &mut NodeStatus, part: NodeStatus) {
    all.partitions.extend(part.partitions);
    all.map_version = all.map_version.min(part.map_version);
    all.next_partition = all.next_partition.into_iter().chain(part.next_partition).min();
    all.connected.extend(part.connected);
    all.connected.sort_unstable();
    all.connected.dedup();
    all.stalled_ms = all.stalled_ms.max(part.stalled_ms);
    all.ranks_behind_ms = all.ranks_behind_ms.max(part.ranks_behind_ms);
    all.time_step_ms = std::cmp::max_by_key(all.time_step_ms, part.time_step_ms, |step| step.unsigned_abs());
    all.stalls += part.stalls;
    all.waiting_bytes += part.waiting_bytes;
    all.disk_free_bytes = all.disk_free_bytes.or(part.disk_free_bytes);
    all.disk_needed_bytes += part.disk_needed_bytes;
    all.disk_log_bytes += part.disk_log_bytes;
    if all.disk_trouble.is_empty() {
        all.disk_trouble = part.disk_trouble;
    }
    add_slow(&mut all.slow_batches, part.slow_batches);
    add_bounds(&mut all.bounds, part.bounds);
    for wait in part.waits {
        // Each shard has a steady clock, but the node reports a wait for the time only once.
        if wait.kind != "time" || all.waits.iter().all(|known| known.kind != wait.kind) {
            all.waits.push(wait);
        }
    }
    all.symptoms.extend(part.symptoms);
    all.symptoms.sort_by_key(|symptom| (symptom.kind, symptom.peer, std::cmp::Reverse(symptom.for_ms)));
    all.symptoms.dedup_by_key(|symptom| (symptom.kind, symptom.peer));
    all.reports.extend(part.reports);
    all.reports.sort_by_key(|report| report.shard);
    all.scrub.extend(part.scrub);
    all.scrub.sort_by_key(|scrub| scrub.shard);
}

/// Keeps at most the first `most` partitions. Those that a shard did not list come with the next request.
fn cut_status(all: &mut NodeStatus, most: usize) {
    all.partitions.sort_by_key(|partition| partition.partition);
    if let Some(next) = all.next_partition {
        all.partitions.retain(|partition| partition.partition < next);
    }
    if let Some(first) = all.partitions.get(most) {
        all.next_partition = Some(first.partition);
        all.partitions.truncate(most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of one of `shards` shards, which holds its share of 20 partitions.
    fn part(shard: u64, shards: u64, first: u64, most: usize) -> NodeStatus {
        let mut held =
            (shard..20).step_by(shards as usize).filter(|partition| *partition >= first).map(PartitionId);
        let partitions: Vec<PartitionStatus> =
            held.by_ref().take(most).map(|partition| filled!(PartitionStatus { partition })).collect();
        filled!(NodeStatus { partitions, next_partition: held.next() })
    }

    #[test]
    fn a_shard_without_space_reports_its_wait_and_its_inbox() {
        let options = Options::from(&crate::config::Config::single("/data"));
        let (started, mut state) = (Monotonic(0), State::Unopened);
        let clock = Clock { now: started.after(std::time::Duration::from_secs(2)), ..Clock::default() };
        state.wait_for_space(started, "no segment".into());
        let view = StatusView {
            options: &options,
            node: &NodeView::default(),
            state: &state,
            steady: &SteadyClock::new(&options, clock),
            disk: &DiskWatch::new(&options, started),
            monitor: &Monitor::new(&options, &Default::default()),
            control: &ControlPlane::new(&options),
            network: &Network::new(&options, Box::new(crate::model::transport::NoTransport)),
            threads: &ApplyThreads::new(None, Default::default()),
            siblings: None,
            inbox_requests: 3,
            started,
            clock,
        };
        let status = view.page(PartitionId(0), 10);
        assert!(status.disk_trouble.ends_with("no segment"));
        assert!(status.waits.iter().any(|wait| wait.kind == "space" && wait.waited_ms == 2000));
        assert!(status.bounds.iter().any(|bound| bound.name == "inbox_requests" && bound.used == 3));
    }

    #[test]
    fn a_status_in_pieces_names_each_partition_once() {
        for (shards, most) in [(2, 3), (3, 1), (4, 7), (4, 100)] {
            let (mut named, mut first) = (Vec::new(), Some(0));
            while let Some(from) = first {
                let mut all = part(0, shards, from, most);
                (1..shards).for_each(|shard| add_status(&mut all, part(shard, shards, from, most)));
                cut_status(&mut all, most);
                assert!(all.partitions.len() <= most);
                named.extend(all.partitions.iter().map(|partition| partition.partition.get()));
                first = all.next_partition.map(PartitionId::get);
            }
            assert_eq!(named, (0..20).collect::<Vec<u64>>(), "{shards} shards, {most} at a time");
        }
    }
}
