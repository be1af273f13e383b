//! A periodic scan that counts a shard's replicas and their problems for the shard's report.
//!
//! The scan is incremental: each tick covers a few replicas, in proportion to the elapsed time. The cost of a tick, and
//! of reading the report, therefore does not grow with the number of partitions.

use crate::control::ReplicaSizes;
use crate::replica::{PartitionReplica, waits};
use crate::request::{PeerReport, ReplicaCounts};
use crate::services::Liveness;
use crate::shard::open_wal::OpenWal;
use std::time::Duration;
use tidelog_consensus::{DiskHealth, Peer, Replica};
use tidelog_metadata::{ITEMS_MAX, MoveReason, PartitionMap, should_report_size};
use tidelog_types::{
    Clock, CursorName, Monotonic, NodeId, PartitionId, PossibleLoss, ReplicatedMs, Suspended, filled,
};

/// The scan covers one replica for each such interval of elapsed time.
const INTERVAL_PER_REPLICA: Duration = Duration::from_micros(250);
/// The maximum number of replicas that are scanned in one tick.
const REPLICAS_PER_STEP_MAX: u128 = 4000;
/// The maximum number of committed bytes by which an in-sync replica may lag.
const LAG_BYTES_MAX: u64 = 16 << 20;

/// How far a replica is from having caught up for the first time since its node started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(in crate::shard) enum CatchUp {
    #[default]
    Done,
    /// The replica cannot catch up, because its partition has had no leader for a long time although this node reaches
    /// other nodes. Waiting for this node would not help the partition.
    AwaitsLeader,
    InProgress,
}

impl CatchUp {
    fn of(local: &PartitionReplica, liveness: &Liveness, now: Monotonic) -> CatchUp {
        let status = local.replica().status();
        let machine = local.machine();
        let needs_leader = !status.has_been_up_to_date || machine.is_missing_state();
        let may_find_leader =
            !status.is_long_leaderless(now) || !liveness.has_peers() && !local.replica().is_sole_member();
        // A state machine needs no leader to be opened, installed or replayed.
        let is_replaying = machine.is_replaying() && !machine.is_missing_state();
        match () {
            () if is_replaying || needs_leader && may_find_leader => CatchUp::InProgress,
            () if needs_leader => CatchUp::AwaitsLeader,
            () => CatchUp::Done,
        }
    }
}

/// The result of one scan of all replicas.
#[derive(Debug, Default)]
pub(in crate::shard) struct ScanResult {
    pub(in crate::shard) replicas: ReplicaCounts,
    /// The number of replicas whose snapshot is known to be corrupt.
    pub(in crate::shard) corrupt_snapshots: u64,
    /// The free space that the largest snapshot needs.
    pub(in crate::shard) snapshot_room_bytes: u64,
    /// The first partition that this shard leads and whose retention a restore has suspended.
    pub(in crate::shard) suspended_retention: Option<PartitionId>,
    /// The other members of the partitions, in ascending order.
    pub(in crate::shard) peers: Vec<PeerReport>,
    /// The cursor that prevents the most bytes from being trimmed.
    pub(in crate::shard) cursor: Option<(PartitionId, CursorName)>,
    /// The first partition that makes no progress although it has a leader, with the reason.
    pub(in crate::shard) stuck: Option<(PartitionId, String)>,
    /// The first partition that this shard leads and that has reached its quota, with that quota.
    pub(in crate::shard) at_quota: Option<(PartitionId, u64)>,
    /// The first partition that may have given up records.
    pub(in crate::shard) possible_loss: Option<(PartitionId, PossibleLoss)>,
    /// The progress of the replica that is furthest from having caught up since startup.
    pub(in crate::shard) catch_up: CatchUp,
    /// Whether the WAL was open and the partition map was known, so that the scan saw all of the shard's replicas, even
    /// if there are none.
    pub(in crate::shard) is_complete: bool,
    /// The sizes of the replicas. `None` once the control plane has taken them, and while the WAL is being opened.
    pub(in crate::shard) sizes: Option<ReplicaSizes>,
}

/// The scan that is in progress, and the result of the last completed one.
#[derive(Debug, Default)]
pub(in crate::shard) struct ReplicaScan {
    /// The result of the last completed scan.
    pub(in crate::shard) last: ScanResult,
    /// The next partition to scan, and the result for the partitions before it. `None` between scans.
    in_progress: Option<(PartitionId, ScanResult)>,
    last_step_at: Monotonic,
}

impl ReplicaScan {
    /// Starts a scan, unless one is in progress.
    pub(in crate::shard) fn start(&mut self) {
        self.in_progress.get_or_insert_default();
    }

    /// Scans the next few replicas.
    pub(in crate::shard) fn step(
        &mut self,
        clock: Clock,
        open: Option<&OpenWal>,
        map: Option<&PartitionMap>,
    ) {
        let elapsed = clock.now.since(std::mem::replace(&mut self.last_step_at, clock.now));
        let Some((first, mut result)) = self.in_progress.take() else { return };
        if let Some(open) = open {
            let mut unscanned_replicas = open.replicas.running.starting_at(first);
            for (_, local) in unscanned_replicas
                .by_ref()
                .take((elapsed.as_micros() / INTERVAL_PER_REPLICA.as_micros()).min(REPLICAS_PER_STEP_MAX)
                    as usize)
            {
                result.add(clock, local, &open.liveness, map);
            }
            if let Some((next, _)) = unscanned_replicas.next() {
                self.in_progress = Some((next, result));
                return;
            }
        }
        if open.is_some() {
            result.sizes.get_or_insert_default();
        }
        result.is_complete = open.is_some() && (map.is_some() || result.replicas.all > 0);
        self.last = result;
    }
}

impl ScanResult {
    /// Adds one replica of this shard to the result.
    fn add(
        &mut self,
        Clock { now, wall }: Clock,
        local: &PartitionReplica,
        liveness: &Liveness,
        map: Option<&PartitionMap>,
    ) {
        let id = local.id();
        let replica = local.replica();
        let log = replica.log();
        let members = replica.configuration();
        let local_node = replica.member().node;
        self.replicas.all += 1;
        self.replicas.corrupt_entries += log.corrupt_entries();
        self.possible_loss = self.possible_loss.or(replica.state().possible_loss().map(|loss| (id, loss)));
        self.corrupt_snapshots += u64::from(local.machine().is_snapshot_corrupt());
        self.snapshot_room_bytes = self.snapshot_room_bytes.max(local.retention_view().snapshot_room_bytes());
        let unapplied = local
            .machine()
            .applied()
            .map(|applied| replica.watermarks().high_water.get().saturating_sub(applied.get()));
        self.replicas.unapplied_entries = self.replicas.unapplied_entries.max(unapplied.unwrap_or(0));
        if replica.status().is_long_leaderless(now) {
            self.replicas.leaderless += 1;
        } else {
            self.stuck =
                self.stuck.take().or_else(|| waits::stuck_reason(local, now).map(|reason| (id, reason)));
        }
        self.catch_up = self.catch_up.max(CatchUp::of(local, liveness, now));
        let sizes = self.sizes.get_or_insert_default();
        let bytes = log.bytes_from(replica.watermarks().low_water);
        sizes.bytes = sizes.bytes.saturating_add(bytes);
        let map_entry = || map?.entry(id).filter(|_| sizes.resized.len() < ITEMS_MAX);
        if replica.is_leader() && map_entry().is_some_and(|entry| should_report_size(entry.bytes, bytes)) {
            sizes.resized.push((id, bytes));
        }
        for node in members.voters().iter().chain(members.learners()).filter(|node| **node != local_node) {
            self.peer(*node);
        }
        if !replica.is_leader() {
            return;
        }
        // If the retention size does not exceed the quota, retention frees space by itself.
        let settings = replica.state().settings();
        let is_suspended = settings.suspended == Suspended::Retention && settings.has_retention();
        self.suspended_retention = self.suspended_retention.or(is_suspended.then_some(id));
        let quota = settings
            .quota_bytes
            .filter(|quota| settings.retention_bytes.is_none_or(|retention| retention > *quota));
        let reached_quota = quota.map(u64::from).filter(|quota| local.bytes() >= *quota);
        self.at_quota = self.at_quota.or(reached_quota.map(|quota| (id, quota)));
        // A log-only replica stores the log but runs no state machine, so it does not count as an in-sync replica.
        let is_full_voter =
            |node| members.is_voter(node) && !map.is_some_and(|map| map.is_log_only(id, node));
        let mut in_sync_count = usize::from(!replica.environment().is_log_only);
        for follower in replica.followers() {
            in_sync_count +=
                usize::from(is_full_voter(follower.node) && is_in_sync(id, replica, &follower, liveness));
            let peer = self.peer(follower.node);
            peer.lag_entries += replica.watermarks().high_water.get().saturating_sub(follower.matched.get());
            peer.lag_bytes += lag_bytes(replica, &follower);
        }
        self.replicas.leaders += 1;
        self.replicas.under_replicated +=
            u64::from(in_sync_count < members.voters().len().max(replication_factor(id, map) as usize));
        for cursor in replica.state().cursors(ReplicatedMs(wall.get())) {
            let bytes = log.record_bytes_from(cursor.offset);
            if bytes > self.replicas.cursor_bytes {
                (self.replicas.cursor_bytes, self.cursor) = (bytes, Some((id, cursor.name)));
            }
        }
    }

    /// Returns the report for `node`, and inserts an empty report if there is none yet.
    fn peer(&mut self, node: NodeId) -> &mut PeerReport {
        let index = self.peers.partition_point(|peer| peer.node < node);
        if self.peers.get(index).is_none_or(|peer| peer.node != node) {
            self.peers.insert(index, filled!(PeerReport { node }));
        }
        &mut self.peers[index]
    }
}

/// Whether `node` has replaced a data directory whose replicas it has yet to get back.
pub(in crate::shard) fn awaits_replicas(node: NodeId, map: &PartitionMap) -> bool {
    map.move_requests().any(|(_, request)| request.reason == MoveReason::Replaced(node))
        || map.entries().any(|(_, entry)| map.is_lost(&entry.members, node))
}

/// The replication factor of a partition's log, or 0 if the partition is not in the map.
pub(in crate::shard) fn replication_factor(id: PartitionId, map: Option<&PartitionMap>) -> u32 {
    map.and_then(|map| map.entry(id)).map_or(0, |entry| entry.replicas)
}

/// Whether a follower is in sync, which means that it could acknowledge the leader's next entry soon.
pub(in crate::shard) fn is_in_sync(
    id: PartitionId,
    leader: &Replica,
    follower: &Peer,
    liveness: &Liveness,
) -> bool {
    liveness.last_acked(follower.node, id).is_some_and(|ack| ack.disk.health != DiskHealth::Stalled)
        && !(follower.lost_entries || follower.stuck || follower.needs_snapshot)
        && follower.matched.get() > 0
        && follower.matched.next() >= leader.watermarks().low_water
        && lag_bytes(leader, follower) <= LAG_BYTES_MAX
}

/// The bytes of the committed entries that the leader retains and the follower has not acknowledged.
fn lag_bytes(leader: &Replica, follower: &Peer) -> u64 {
    let watermarks = leader.watermarks();
    let log = leader.log();
    if follower.matched >= watermarks.high_water {
        return 0;
    }
    log.bytes_from(follower.matched.next().max(watermarks.low_water))
        .saturating_sub(log.bytes_from(watermarks.high_water.next()))
}
