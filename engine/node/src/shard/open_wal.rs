//! A shard's open WAL and everything that depends on it. All of this lives for one WAL epoch.
//!
//! The WAL has no *room* while the batch that it is filling is full, which is unrelated to free disk space.

use super::recovery::origins::InitialPlacement;
use super::scheduler::Task;
use crate::mailbox::archive::BucketAccess;
use crate::mailbox::reply_to::QueuedRequest;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::model::transport::PeerTransport;
use crate::replica::{
    ApplyBudget, BATCH_BYTES_TARGET, Blocked, ClusterView, Context, Messaging, Outbox, PartitionReplica,
    Scratch, Storage,
};
use crate::services::{BatchDelay, LeaseSettings, Liveness, ReadScheduler, WalLoad};
use crate::shard::catalog::{CatalogFollower, Presence};
use crate::shard::network::Network;
use crate::shard::replicas::Replicas;
use crate::shard::replicas::absent_replicas::AbsentReplicas;
use crate::snapshot::Snapshots;
use std::collections::VecDeque;
use std::sync::Arc;
use tidelog_consensus::DiskState;
use tidelog_io::Io;
use tidelog_metadata::GrantedTokens;
use tidelog_types::{Clock, Monotonic, PartitionId, ReplicatedMs};
use tidelog_wal::{Wal, WalError};

/// The open WAL and everything that depends on it. They are dropped and reopened together.
pub(super) struct OpenWal {
    /// A short form of the cluster's id, which marks the files that belong to this cluster.
    pub(super) cluster_tag: u32,
    pub(super) initial_placement: InitialPlacement,
    /// The shard's progress through the catalog.
    pub(super) catalog: CatalogFollower,
    /// The dropped partitions, each with the WAL batch that makes the drop durable, and with its state machine.
    pub(super) pending_drops: VecDeque<(u64, PartitionId, Option<crate::replica::Machine>)>,
    /// Whether the node's data directory is excluded from the cluster, for example because it was rolled back.
    pub(super) is_excluded: bool,
    pub(super) wal: Wal,
    pub(super) reads: ReadScheduler,
    pub(super) batch_delay: BatchDelay,
    pub(super) liveness: Liveness,
    /// How long an input waits for a partition that has not started here yet. This leaves a client enough time to try
    /// another node.
    new_partition_timeout: std::time::Duration,
    load: WalLoad,
    pub(super) apply_budget: ApplyBudget,
    full_disk_budget: crate::services::FullDiskBudget,
    /// The fencing tokens that the consistent core has granted, as far as this node knows.
    pub(super) granted_tokens: Arc<GrantedTokens>,
    pub(super) bucket_access: BucketAccess,
    /// The notifications that the replicas leave for the shard.
    pub(super) outbox: Outbox,
    scratch: Scratch,
    pub(super) replicas: Replicas,
    pub(super) snapshots: Snapshots,
    /// The health of the disk, as of the last housekeeping.
    pub(super) disk: DiskState,
    /// The time since which log operations have been waiting for room in the WAL, while no write is in flight that
    /// would make room.
    blocked_since: Option<Monotonic>,
    /// The WAL's failure, stored until this tick has passed all completions to the WAL.
    pub(super) failure: Option<WalError>,
}

/// The replicas, the snapshots, and the context for a call into one of them.
pub(super) type BorrowedParts<'a> = (&'a mut Replicas, &'a mut Snapshots, Context<'a>);

impl OpenWal {
    pub(super) fn new(
        options: &Options,
        cluster_tag: u32,
        (initial_placement, catalog): (InitialPlacement, CatalogFollower),
        wal: Wal,
        replicas: Replicas,
    ) -> OpenWal {
        let mut outbox = Outbox::default();
        replicas
            .running
            .iter()
            .filter(|(_, replica)| replica.is_corrupt())
            .for_each(|(id, _)| outbox.report_corrupt_at_open(id));
        OpenWal {
            cluster_tag,
            initial_placement,
            catalog,
            pending_drops: VecDeque::new(),
            is_excluded: false,
            wal,
            reads: ReadScheduler::new(options.replication.catch_up_rate),
            batch_delay: BatchDelay::new(
                options.wal.batch_delay,
                options.wal.write_interval,
                options.wal.batch_target.min(BATCH_BYTES_TARGET),
            )
            .with_padding_delay(options.wal.padding_delay),
            liveness: Liveness::new(
                options.replication.heartbeat,
                options.replication.election_timeout,
                LeaseSettings::from_options(options),
            ),
            new_partition_timeout: options.replication.election_timeout / 2,
            load: WalLoad::default(),
            apply_budget: ApplyBudget::default(),
            full_disk_budget: Default::default(),
            granted_tokens: Arc::default(),
            bucket_access: BucketAccess::Working,
            outbox,
            scratch: Scratch::default(),
            replicas,
            snapshots: Snapshots::new(options.data_dir.clone()),
            disk: DiskState::default(),
            blocked_since: None,
            failure: None,
        }
    }

    /// Borrows the replicas, the snapshots and the context separately, so that a replica can be called with a context
    /// that refers to the other parts of the shard.
    #[inline]
    pub(super) fn split<'a>(
        &'a mut self,
        io: &'a mut dyn Io,
        network: &'a mut Network,
        clock: Clock,
    ) -> BorrowedParts<'a> {
        let cx = Context {
            clock,
            storage: Storage {
                io,
                wal: &mut self.wal,
                reads: &mut self.reads,
                load: &self.load,
                full_disk_budget: &mut self.full_disk_budget,
                disk: self.disk,
            },
            network: Messaging {
                transport: &mut *network.transport,
                addresses: &network.addresses,
                liveness: &mut self.liveness,
                batch_delay: &mut self.batch_delay,
                handle_counters: &mut network.handle_counters,
            },
            cluster: ClusterView {
                tag: self.cluster_tag,
                catalog: self.catalog.map(),
                granted_tokens: &self.granted_tokens,
                bucket_access: self.bucket_access,
            },
            apply_budget: &mut self.apply_budget,
            outbox: &mut self.outbox,
            scratch: &mut self.scratch,
        };
        (&mut self.replicas, &mut self.snapshots, cx)
    }

    /// Updates the write load, and returns the start time of the oldest write that is not yet durable. Log operations
    /// that wait for room in an idle WAL count as such a write.
    pub(super) fn observe_writes(&mut self, now: Monotonic) -> Option<Monotonic> {
        self.load.observe(now, self.wal.written_bytes());
        let writing_since = self.wal.writing_since();
        let needs_room = self.replicas.waits_for_room() || self.outbox.has_blocked();
        self.blocked_since =
            (needs_room && writing_since.is_none()).then(|| self.blocked_since.unwrap_or(now));
        self.oldest_write()
    }

    /// The start time of the oldest write that is not durable.
    #[inline]
    pub(super) fn oldest_write(&self) -> Option<Monotonic> {
        self.wal.writing_since().or(self.blocked_since)
    }

    /// The time at which the write in flight becomes overdue, so that later entries are replicated without waiting for
    /// it. Returns `None` on a shard without peers, which would gain nothing from that.
    #[inline]
    pub(super) fn overdue_at(&self) -> Option<Monotonic> {
        if self.liveness.has_peers() { self.wal.overdue_at() } else { None }
    }

    /// Whether writes wait for an overdue write to make room.
    #[inline]
    fn waits_for_overdue_write(&self) -> bool {
        self.wal.is_overdue() && self.replicas.writes.blocked().is_some()
    }

    /// Whether the local disk alone keeps writers waiting, because the followers have committed everything that was
    /// admitted.
    pub(super) fn is_disk_the_bottleneck(&self) -> bool {
        let replicas = self.replicas.running.iter();
        self.waits_for_overdue_write()
            && replicas.filter_map(|(_, replica)| replica.has_committed_all_without_disk()).all(|has| has)
    }

    /// Whether log operations were waiting for room in an idle WAL at the last [`Self::observe_writes`].
    pub(super) fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    /// Whether the replicas have left work that the housekeeping must do before this tick's batch is submitted.
    #[inline]
    pub(super) fn has_urgent_work(&self) -> bool {
        self.outbox.has_pending_events()
            || self.replicas.peer_inbox.has_unrouted()
            || self.replicas.writes.has_holds()
    }

    /// Whether the replicas have left any work for the housekeeping. This must cover every service to which a
    /// [`Context`] can give work.
    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        self.has_urgent_work()
            || self.outbox.has_blocked()
            || self.liveness.is_send_requested()
            || self.reads.has_work()
            || self.apply_budget.has_waiting()
            || self.replicas.has_snapshot_requests()
            || self.replicas.peer_inbox.backlog_bytes() > 0
            || self.replicas.writes.blocked() == Some(Blocked::NoRoom)
            || self.waits_for_overdue_write()
    }

    /// Queues the shard heartbeats that are due, and the acks for the heartbeats that arrived in this tick.
    pub(super) fn send_heartbeats(&mut self, transport: &mut dyn PeerTransport, clock: Clock) {
        let wal_epoch = self.wal.epoch();
        if !self.liveness.may_send(clock.now) {
            return;
        }
        if self.liveness.is_heartbeat_due(clock.now) {
            self.replicas.running.queue_watermarks(&mut self.liveness);
        }
        self.liveness
            .send(clock, wal_epoch, self.disk, |peer, heartbeat| transport.send_heartbeat(peer, heartbeat));
    }

    /// Whether a partition that has no replica on this shard may soon get one, or soon appear in the catalog.
    pub(super) fn awaits_partition(&self, id: PartitionId) -> bool {
        is_awaited(&self.replicas.absent, &self.catalog, id)
    }

    /// The deadline of a wait for a new partition that begins now.
    pub(super) fn new_partition_deadline(&self, now: Monotonic) -> Monotonic {
        now.after(self.new_partition_timeout)
    }

    /// Buffers this tick's messages for partitions that may start soon. Returns the held requests that need not wait
    /// any longer.
    pub(super) fn release_held_requests(&mut self, now: Monotonic) -> Vec<QueuedRequest> {
        let deadline = self.new_partition_deadline(now);
        let Replicas { running, peer_inbox, writes, absent, .. } = &mut self.replicas;
        peer_inbox.buffer_unrouted(deadline, |id| is_awaited(absent, &self.catalog, id));
        writes.release_leader_holds(now, |id| match running.get(id) {
            Some(local_replica) => local_replica.replica().leader().is_some(),
            None => !is_awaited(absent, &self.catalog, id),
        })
    }

    /// The consistent core's replica, if this shard hosts it.
    pub(super) fn core(&self) -> Option<&PartitionReplica> {
        self.replicas.running.get(PartitionId::CORE)
    }

    /// Returns the error of a failed state machine, which shuts the node down. The replicas and the WAL are not
    /// notified, so the effect is that of a killed process, and the outcome of waiting requests is unknown.
    pub(super) fn check_state_machines(&mut self) -> Result<(), Error> {
        self.outbox.take_failure().map_or(Ok(()), Err)
    }

    /// The newest timestamp in the logs of the replicas. Logs that are being restored are ignored, because their
    /// timestamps are still in the past.
    pub(super) fn newest_timestamp(&self) -> ReplicatedMs {
        let logs = self.replicas.running.iter().map(|(_, replica)| replica.replica().log());
        let logs = logs.filter(|log| !log.newest_state().is_restoring());
        logs.map(|log| log.newest_timestamp()).max().unwrap_or_default()
    }

    /// Whether no request or message is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.reads.queued_count() == 0 && self.replicas.is_idle()
    }

    /// The tasks of the housekeeping that belong to this WAL.
    pub(super) fn tasks(&self, now: Monotonic) -> [Task; 5] {
        [
            Task::polled("a failure of the WAL", self.failure.is_some()),
            Task {
                name: "the snapshots",
                deadline: self.snapshots.deadline(),
                has_work: self.snapshots.has_work(),
            },
            Task {
                name: "shard heartbeats",
                deadline: self.liveness.deadline(),
                has_work: self.replicas.peer_inbox.has_heartbeats() || self.liveness.has_pending_message(),
            },
            Task::polled("early messages", self.replicas.peer_inbox.has_early_messages()),
            Task {
                name: "the work that replicas have left",
                deadline: Monotonic::earliest([
                    self.replicas.housekeeping_deadline(&self.snapshots, now),
                    self.reads.deadline(&self.load, now),
                    self.apply_budget.has_waiting().then_some(now),
                ]),
                has_work: self.has_backlog(),
            },
        ]
    }
}

/// [`OpenWal::awaits_partition`], for callers that have borrowed other parts of the `OpenWal`.
fn is_awaited(absent: &AbsentReplicas, catalog: &CatalogFollower, id: PartitionId) -> bool {
    id != PartitionId::CORE && absent.presence(id) == Presence::Absent && catalog.awaits_partition(id)
}
