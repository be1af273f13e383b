//! The count of a shard's replicas and of their troubles, for its report.
//!
//! A turn counts a few replicas, in proportion to the time that has passed. So neither a turn nor a reader of the report
//! pays for the number of partitions.

use crate::control::ReplicaSizes;
use crate::replica::{PartitionReplica, waits};
use crate::request::{PeerReport, ReplicaCounts};
use crate::services::Liveness;
use crate::shard::lifecycle::open_wal::OpenWal;
use std::time::Duration;
use tidelog_consensus::{DiskHealth, Peer, Replica};
use tidelog_metadata::{ITEMS_MAX, PartitionMap, is_resized};
use tidelog_types::{Clock, CursorName, Monotonic, NodeId, PartitionId, ReplicatedMs, filled};

/// The time for which one replica is counted, and the most replicas in one turn.
const PACE: Duration = Duration::from_micros(250);
const STEP_MAX: u128 = 4000;
/// The most committed bytes that a replica in sync lacks.
const LAG_BYTES_MAX: u64 = 16 << 20;

/// The result of one pass over the replicas.
#[derive(Debug, Default)]
pub(in crate::shard) struct Count {
    pub(in crate::shard) replicas: ReplicaCounts,
    /// The other members of the partitions, in ascending order.
    pub(in crate::shard) peers: Vec<PeerReport>,
    /// The cursor that holds the most bytes.
    pub(in crate::shard) cursor: Option<(PartitionId, CursorName)>,
    /// The first partition that makes no progress although it has a leader, with the reason.
    pub(in crate::shard) stuck: Option<(PartitionId, &'static str)>,
    /// The first partition that is led here and has reached its quota, with that quota.
    pub(in crate::shard) at_quota: Option<(PartitionId, u64)>,
    /// Whether a replica has not caught up since the start, although it has a leader or may soon hear of one.
    pub(in crate::shard) catches_up: bool,
    /// Whether the WAL was open and the partition map known, so that the shard had its replicas. It may have none.
    pub(in crate::shard) is_whole: bool,
    /// `None` once the control plane has taken them, and while the WAL is being opened.
    pub(in crate::shard) sizes: Option<ReplicaSizes>,
}

/// The pass that is under way, and the result of the last one.
#[derive(Debug, Default)]
pub(in crate::shard) struct Census {
    pub(in crate::shard) last: Count,
    /// The next partition, and the count of those before it. `None` between two passes.
    pass: Option<(PartitionId, Count)>,
    stepped: Monotonic,
}

impl Census {
    /// Begins a pass, unless one is under way.
    pub(in crate::shard) fn begin(&mut self) {
        self.pass.get_or_insert_default();
    }

    /// Counts the next replicas.
    pub(in crate::shard) fn step(
        &mut self,
        clock: Clock,
        open: Option<&OpenWal>,
        map: Option<&PartitionMap>,
    ) {
        let passed = clock.now.since(std::mem::replace(&mut self.stepped, clock.now));
        let Some((first, mut count)) = self.pass.take() else { return };
        if let Some(open) = open {
            let mut left = open.replicas.partitions.starting_at(first);
            for (_, local) in
                left.by_ref().take((passed.as_micros() / PACE.as_micros()).min(STEP_MAX) as usize)
            {
                count.add(clock, local, &open.liveness, map);
            }
            if let Some((next, _)) = left.next() {
                self.pass = Some((next, count));
                return;
            }
        }
        if open.is_some() {
            count.sizes.get_or_insert_default();
        }
        count.is_whole = open.is_some() && (map.is_some() || count.replicas.all > 0);
        self.last = count;
    }
}

impl Count {
    fn add(
        &mut self,
        Clock { now, wall }: Clock,
        local: &PartitionReplica,
        liveness: &Liveness,
        map: Option<&PartitionMap>,
    ) {
        let (id, replica) = (local.id(), local.replica());
        let (log, members, own) = (replica.log(), replica.configuration(), replica.member().node);
        self.replicas.all += 1;
        self.replicas.damaged_entries += log.damaged_entries();
        if replica.status().is_long_leaderless(now) {
            self.replicas.leaderless += 1;
        } else {
            self.stuck = self.stuck.or_else(|| waits::obstacle(local, now).map(|why| (id, why)));
            self.catches_up |= !replica.status().has_been_current;
        }
        let (sizes, bytes) = (self.sizes.get_or_insert_default(), log.bytes_from(replica.marks().low_water));
        sizes.bytes = sizes.bytes.saturating_add(bytes);
        let known = || map?.held(id).filter(|_| sizes.resized.len() < ITEMS_MAX);
        if replica.is_leader() && known().is_some_and(|held| is_resized(held.bytes, bytes)) {
            sizes.resized.push((id, bytes));
        }
        for node in members.voters().iter().chain(members.learners()).filter(|node| **node != own) {
            self.peer(*node);
        }
        if !replica.is_leader() {
            return;
        }
        // A retention below the quota makes room by itself.
        let settings = replica.state().settings();
        let quota =
            settings.quota_bytes.filter(|quota| settings.retention_bytes.is_none_or(|kept| kept > *quota));
        let reached = quota.map(u64::from).filter(|quota| local.bytes() >= *quota);
        self.at_quota = self.at_quota.or(reached.map(|quota| (id, quota)));
        let is_copy = |node| members.is_voter(node) && !map.is_some_and(|map| map.is_plain(id, node));
        let mut in_sync = usize::from(!replica.status().environment.is_plain);
        for follower in replica.followers() {
            in_sync += usize::from(is_copy(follower.node) && is_in_sync(id, replica, &follower, liveness));
            let peer = self.peer(follower.node);
            peer.lag_entries += replica.marks().high_water.get().saturating_sub(follower.matched.get());
            peer.lag_bytes += lag_bytes(replica, &follower);
        }
        self.replicas.leaders += 1;
        self.replicas.under_replicated +=
            u64::from(in_sync < members.voters().len().max(wanted_voters(id, map) as usize));
        for cursor in replica.state().cursors(ReplicatedMs(wall.get())) {
            let bytes = log.record_bytes_from(cursor.offset);
            if bytes > self.replicas.cursor_bytes {
                (self.replicas.cursor_bytes, self.cursor) = (bytes, Some((id, cursor.name)));
            }
        }
    }

    fn peer(&mut self, node: NodeId) -> &mut PeerReport {
        let at = self.peers.partition_point(|peer| peer.node < node);
        if self.peers.get(at).is_none_or(|peer| peer.node != node) {
            self.peers.insert(at, filled!(PeerReport { node }));
        }
        &mut self.peers[at]
    }
}

/// The number of voters that a partition's log asks for, or 0 if the map does not have the partition.
pub(in crate::shard) fn wanted_voters(id: PartitionId, map: Option<&PartitionMap>) -> u32 {
    map.and_then(|map| map.held(id)).map_or(0, |held| held.replicas)
}

/// Whether a follower could confirm the leader's next entry soon.
pub(in crate::shard) fn is_in_sync(
    id: PartitionId,
    leader: &Replica,
    follower: &Peer,
    liveness: &Liveness,
) -> bool {
    liveness.answered(follower.node, id).is_some_and(|answer| answer.disk.health != DiskHealth::Stalled)
        && !(follower.lost || follower.stuck || follower.needs_snapshot)
        && follower.matched.get() > 0
        && follower.matched.next() >= leader.marks().low_water
        && lag_bytes(leader, follower) <= LAG_BYTES_MAX
}

/// The bytes of the committed entries that the leader keeps and the follower has not confirmed.
fn lag_bytes(leader: &Replica, follower: &Peer) -> u64 {
    let (marks, log) = (leader.marks(), leader.log());
    if follower.matched >= marks.high_water {
        return 0;
    }
    log.bytes_from(follower.matched.next().max(marks.low_water))
        .saturating_sub(log.bytes_from(marks.high_water.next()))
}
