//! The status of a shard and its replicas, for operators.

use super::Shard;
use crate::model::space::Need;
use crate::request::{
    FollowerStatus, NodeStatus, PartitionStatus, ScrubStatus, SnapshotProgress, WaitStatus,
};
use tidelog_consensus::{Peer, Replica};
use tidelog_types::{NodeId, PartitionId, ShardId, filled};
use tidelog_wal::ScrubStats;

impl Shard {
    /// The nodes with at least one connected shard.
    fn connected_nodes(&self) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.connected.iter().map(|peer| peer.node.get()).collect();
        nodes.dedup();
        nodes
    }

    /// State of this node, with at most `partitions_max` of its replicas, from `first` on.
    pub(crate) fn status_of(&self, first: PartitionId, partitions_max: u32) -> NodeStatus {
        let ms_since = |then| u64::try_from(self.clock.now.since(then).as_millis()).unwrap_or(u64::MAX);
        let most = usize::try_from(partitions_max).unwrap_or(usize::MAX);
        let next_partition = self.state.open().and_then(|life| {
            let mut from = life.replicas.partitions.iter().map(|(id, _)| id).filter(|id| *id >= first);
            from.nth(most).map(PartitionId::get)
        });
        let partitions = self.state.open().map_or_else(Vec::new, |life| {
            life.replicas
                .partitions
                .iter()
                .filter(|(id, _)| *id >= first)
                .take(most)
                .map(|(id, p)| {
                    let (replica, marks) = (p.replica(), p.marks());
                    let reader = life.reads.first_for_clients(id);
                    let (_, held_by) = p.needed(self.clock, reader);
                    let needs = replica.followers().filter(|peer| peer.needs_snapshot);
                    filled!(PartitionStatus {
                        partition: id.get(),
                        role: match replica.configuration().is_voter(replica.member().node) {
                            true => replica.role().to_string(),
                            false => "learner".to_owned(),
                        },
                        leader: replica.leader().map(NodeId::get),
                        generation: replica.generation().get(),
                        high_water: marks.high_water.get(),
                        low_water: replica.marks().low_water.get(),
                        first_readable: marks.first_readable.get(),
                        log_start: replica.log_start().get(),
                        snapshot: replica.snapshot().index.get(),
                        low_water_held_by: held_by.to_string(),
                        followers: followers(replica),
                        receives_snapshot: life.snapshots.fetched(id).map(|progress| filled!(
                            SnapshotProgress {
                                from: progress.from.get(),
                                received_bytes: progress.bytes,
                                bytes: progress.file_bytes,
                                running_ms: ms_since(progress.began),
                            }
                        )),
                        needs_snapshot: needs.map(|peer| peer.node.get()).collect(),
                        durable: marks.durable.get(),
                        applied: p.applied().map(|index| index.get()),
                        lag: None,
                        last: replica.marks().last.get(),
                        last_generation: replica.last().generation.get(),
                        voters: replica.voters().iter().map(|n| n.get()).collect(),
                        outgoing: replica.configuration().outgoing().iter().map(|n| n.get()).collect(),
                        learners: replica.configuration().learners().iter().map(|n| n.get()).collect(),
                        configuration: replica.configured_at().index.get(),
                        dismissed_by: replica.dismissed_by().map(|node| node.get()).collect(),
                        damaged: replica.damaged_entries(),
                        damage: p.damage_status(),
                        promised: replica.generation_promised().get(),
                        leaderless: replica.is_long_leaderless(self.clock.now),
                        lost: replica.lost_peers().map(|(node, _)| node.get()).collect(),
                        contradicted: replica.is_contradicted(),
                        awaits_recovery: replica.awaits_recovery(),
                        barred: replica.is_barred(),
                        refused_messages: replica.malformed() + replica.jumps(),
                    })
                })
                .collect()
        });
        let mut status = filled!(NodeStatus {
            node: self.options.node.get(),
            address: self
                .node
                .address
                .and(self.node.book.get(&self.options.node))
                .map(ToString::to_string)
                .unwrap_or_default(),
            zone: self.options.zone.clone(),
            shards: self.node.shards,
            uptime_ms: ms_since(self.started),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self
                .node
                .formed
                .as_ref()
                .map(|f| format!("{:08x}", f.cluster.tag()))
                .unwrap_or_default(),
            waiting: self.node.waiting.clone().unwrap_or_default(),
            cluster_partitions: self.options.partitions,
            core_partition: Some(PartitionId::CORE.get()),
            map_version: self.node.map.as_ref().map(|map| map.version()),
            feature_level: self.node.feature_level,
            feature_level_spoken: self.options.feature_level,
            replication: u32::try_from(self.options.replication).unwrap_or(u32::MAX),
            connected: self.connected_nodes(),
            partitions,
            next_partition,
            wall_ms: self.steady.wall().get(),
            time_step_ms: self.steady.step_ms(),
            stalled_ms: self.disk.stalled_ms(),
            drained: self.balancer.is_drained(),
            ranks_behind_ms: self.disk.behind_ms(),
            stalls: self.disk.stalls(),
            waiting_bytes: self.state.open().map_or(0, |life| life.replicas.arrivals.bytes() as u64),
            disk_free_bytes: self.space.reported().map(|space| space.free_bytes),
            disk_needed_bytes: Need::of(&self.options).bytes(),
            disk_log_bytes: self.log_bytes(),
            disk_trouble: self.space_trouble().unwrap_or_default(),
            bounds: if first == PartitionId(0) { self.bounds() } else { Vec::new() },
            scrub: self
                .state
                .open()
                .into_iter()
                .map(|life| scrub(self.options.shard, life.wal.scrubbed()))
                .collect(),
        });
        status.waits = self.waits(&status);
        status.trim_waits(first.get());
        status
    }

    /// Bytes of the WAL's segments, including the prepared ones.
    pub(super) fn log_bytes(&self) -> u64 {
        self.state.open().map_or(0, |life| life.wal.disk_bytes())
    }

    /// Returns a description of the lack of space, if there is one.
    pub(crate) fn space_trouble(&self) -> Option<String> {
        if let Some(why) = self.state.lacks_space() {
            return Some(format!("the log is not open for lack of disk space: {why}"));
        }
        let lacks =
            self.space.reported().and_then(|space| Need::of(&self.options).lacks(space, self.log_bytes()));
        let full = self.state.open().is_some_and(|life| life.wal.is_full());
        match (full, lacks) {
            (true, Some(lacks)) => Some(format!("full: appends are refused; {lacks}")),
            (true, None) => Some("full: appends are refused until there is space".to_owned()),
            (false, lacks) => lacks,
        }
    }

    /// The waits of this shard that may not end by themselves. `status` has the replicas that were asked for.
    fn waits(&self, status: &NodeStatus) -> Vec<WaitStatus> {
        let mut waits = Vec::from_iter(self.steady.wait());
        waits.extend(self.node.map.iter().flat_map(|map| self.controller.waits(self.clock.now, map)));
        let full = self.state.lacks_space_since().or(self.space.full_since());
        let full =
            full.map(|since| u64::try_from(self.clock.now.since(since).as_millis()).unwrap_or(u64::MAX));
        let stalled = Some(status.stalled_ms).filter(|ms| *ms > 0);
        for (kind, waited_ms, event) in
            [("space", full, "free disk space"), ("disk", stalled, "a write to end")]
        {
            waits.extend(waited_ms.map(|waited_ms| {
                filled!(WaitStatus {
                    kind: kind.into(),
                    subject: format!("the log of shard {}", self.options.shard),
                    waits_for: event.into(),
                    waited_ms,
                    command: format!("tidelog member remove {}", status.node),
                })
            }));
        }
        waits.extend(
            self.core_replica().and_then(|core| core.stall()).map(|stall| stall.wait(self.clock.now)),
        );
        for replica in &status.partitions {
            let local = self
                .state
                .open()
                .and_then(|life| life.replicas.partitions.get(PartitionId(replica.partition)));
            waits.extend(local.and_then(|local| crate::replica::waits::of(local, replica, self.clock.now)));
        }
        waits
    }
}

/// Returns the lag of the other replicas. Empty unless this one leads.
fn followers(replica: &Replica) -> Vec<FollowerStatus> {
    let marks = replica.marks();
    let follower = |peer: Peer| {
        let next = peer.matched.next();
        filled!(FollowerStatus {
            node: peer.node.get(),
            confirmed: peer.matched.get(),
            entries_behind: marks.last.get() - peer.matched.get(),
            bytes_behind: (next >= marks.low_water).then(|| replica.bytes_from(next)),
            behind_ms: (next >= marks.low_water).then(|| replica.ms_from(next)),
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
