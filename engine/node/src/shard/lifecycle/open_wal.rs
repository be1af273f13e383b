//! A shard's open WAL and everything that depends on it, from one opening to the next.

use super::recovery::InitialPlacement;
use super::state::State;
use crate::mailbox::origin::QueuedRequest;
use crate::model::options::Options;
use crate::model::transport::{PeerShard, Transport};
use crate::replica::queued::{BATCH_BYTES_ENOUGH, Blocked};
use crate::replica::{ApplyBudget, Context, Outbox, Scratch};
use crate::services::{BatchDelay, LeaseSettings, Liveness, ReadScheduler, WalLoad};
use crate::shard::network::Network;
use crate::shard::population::catalog::{CatalogFollower, Presence};
use crate::shard::replicas::Replicas;
use crate::snapshot::Snapshots;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tidelog_consensus::{DiskState, Observation};
use tidelog_io::Io;
use tidelog_metadata::GrantedTokens;
use tidelog_types::{Clock, Monotonic, PartitionId};
use tidelog_wal::{Wal, WalError};

/// The open WAL and everything that depends on it. They are dropped and reopened together.
pub(in crate::shard) struct OpenWal {
    pub(in crate::shard) cluster: u32,
    pub(in crate::shard) initial_placement: InitialPlacement,
    pub(in crate::shard) catalog: CatalogFollower,
    /// Dropped partitions, each with the batch that makes its drop durable.
    pub(in crate::shard) dropped: VecDeque<(u64, PartitionId, Option<crate::replica::Machine>)>,
    /// Whether the node is excluded.
    pub(in crate::shard) is_excluded: bool,
    pub(in crate::shard) wal: Wal,
    pub(in crate::shard) reads: ReadScheduler,
    pub(in crate::shard) returning: BatchDelay,
    pub(in crate::shard) liveness: Liveness,
    /// The longest wait for a new partition. It leaves a client the time to try another node.
    early_wait: std::time::Duration,
    load: WalLoad,
    pub(in crate::shard) applying: ApplyBudget,
    ration: crate::services::FullDiskBudget,
    /// The fencing tokens that the consistent core has granted, as far as this node knows.
    pub(in crate::shard) granted: Arc<GrantedTokens>,
    pub(in crate::shard) outbox: Outbox,
    scratch: Scratch,
    pub(in crate::shard) replicas: Replicas,
    pub(in crate::shard) snapshots: Snapshots,
    /// The health of the disk, as of the last housekeeping.
    pub(in crate::shard) disk: DiskState,
    /// The time since which steps have waited for room while the WAL has no write in flight that would make any.
    blocked_since: Option<Monotonic>,
    /// The failure of the WAL, until the turn has given it all of its completions.
    pub(in crate::shard) failure: Option<WalError>,
}

/// The replicas, the snapshots, and the context for a call into one of them.
pub(in crate::shard) type Parts<'a> = (&'a mut Replicas, &'a mut Snapshots, Context<'a>);

impl OpenWal {
    pub(in crate::shard) fn new(
        options: &Options,
        cluster: u32,
        (initial_placement, catalog): (InitialPlacement, CatalogFollower),
        wal: Wal,
        replicas: Replicas,
    ) -> OpenWal {
        let mut outbox = Outbox::default();
        replicas
            .partitions
            .iter()
            .filter(|(_, p)| p.is_damaged())
            .for_each(|(id, _)| outbox.damaged_at_opening(id));
        OpenWal {
            cluster,
            initial_placement,
            catalog,
            dropped: VecDeque::new(),
            is_excluded: false,
            wal,
            reads: ReadScheduler::new(options.replication.catch_up_rate),
            returning: BatchDelay::new(
                options.wal.batch_delay,
                options.wal.write_interval,
                options.wal.batch_target.min(BATCH_BYTES_ENOUGH),
            ),
            liveness: Liveness::new(
                options.replication.heartbeat,
                options.replication.election_timeout,
                LeaseSettings::of(options),
            ),
            early_wait: options.replication.election_timeout / 2,
            load: WalLoad::default(),
            applying: ApplyBudget::default(),
            ration: Default::default(),
            granted: Arc::default(),
            outbox,
            scratch: Scratch::default(),
            replicas,
            snapshots: Snapshots::new(options.data_dir.clone()),
            disk: DiskState::default(),
            blocked_since: None,
            failure: None,
        }
    }

    /// Registers the channels that were established before the WAL was opened.
    pub(in crate::shard) fn connect(&mut self, peers: &BTreeSet<PeerShard>, clock: Clock) {
        for peer in peers {
            self.liveness.connected(*peer);
            self.replicas
                .shared_with(*peer)
                .for_each(|p| p.observe(clock.now, Observation::ChannelUp(peer.node)));
        }
        self.replicas.touch_all();
    }

    /// Borrows the parts separately.
    #[inline(always)]
    pub(in crate::shard) fn split<'a>(
        &'a mut self,
        io: &'a mut dyn Io,
        network: &'a mut Network,
        clock: Clock,
    ) -> Parts<'a> {
        let cx = Context {
            io,
            wal: &mut self.wal,
            transport: &mut *network.transport,
            reads: &mut self.reads,
            returning: &mut self.returning,
            liveness: &mut self.liveness,
            load: &self.load,
            applying: &mut self.applying,
            ration: &mut self.ration,
            granted: &self.granted,
            catalog: self.catalog.map(),
            outbox: &mut self.outbox,
            scratch: &mut self.scratch,
            clock,
            disk: self.disk,
            cluster: self.cluster,
            addresses: &network.addresses,
        };
        (&mut self.replicas, &mut self.snapshots, cx)
    }

    /// Updates the write load, and returns the start time of the oldest write that is not durable. Steps that wait for
    /// room in an idle WAL count as a write.
    pub(in crate::shard) fn observe_writes(&mut self, now: Monotonic) -> Option<Monotonic> {
        self.load.observe(now, self.wal.written_bytes());
        let writing = self.wal.writing_since();
        let waits = self.replicas.waits_for_room() || self.outbox.has_blocked();
        self.blocked_since = (waits && writing.is_none()).then(|| self.blocked_since.unwrap_or(now));
        self.oldest_write()
    }

    /// The start time of the oldest write that is not durable.
    #[inline]
    pub(in crate::shard) fn oldest_write(&self) -> Option<Monotonic> {
        self.wal.writing_since().or(self.blocked_since)
    }

    /// Whether steps waited for room in an idle WAL at the last [`Self::observe_writes`].
    pub(in crate::shard) fn is_blocked(&self) -> bool {
        self.blocked_since.is_some()
    }

    /// Whether replicas have left work that the housekeeping must do before this turn's batch.
    #[inline]
    pub(in crate::shard) fn has_notices(&self) -> bool {
        self.outbox.has_news() || !self.replicas.strays.is_empty() || self.replicas.writes.has_holds()
    }

    /// Whether replicas have left any work for the housekeeping. It covers every service that a [`Context`] can give work.
    #[inline(always)]
    pub(in crate::shard) fn has_backlog(&self) -> bool {
        self.has_notices()
            || self.outbox.has_blocked()
            || self.liveness.has_news()
            || self.reads.has_work()
            || self.applying.is_waited_for()
            || self.replicas.want_snapshots()
            || self.replicas.waiting_bytes() > 0
            || self.replicas.writes.blocked() == Some(Blocked::NoRoom)
    }

    /// Queues the shard heartbeats that are due, and the answers to those of this turn.
    #[cold]
    #[inline(never)]
    pub(in crate::shard) fn send_heartbeats(&mut self, transport: &mut dyn Transport, clock: Clock) {
        let opening = self.wal.epoch();
        if !self.liveness.may_send(clock.now) {
            return;
        }
        if self.liveness.are_due(clock.now) {
            self.replicas.queue_marks(&mut self.liveness);
        }
        self.liveness
            .send(clock, opening, self.disk, |peer, heartbeat| transport.send_heartbeat(peer, heartbeat));
    }

    /// Whether a partition without a replica here may get one, or become known, in a moment.
    pub(in crate::shard) fn awaits(&self, id: PartitionId) -> bool {
        id != PartitionId::CORE && self.replicas.presence(id) == Presence::Absent && self.catalog.awaits(id)
    }

    /// The end of a wait for a new partition that begins now.
    pub(in crate::shard) fn end_of_wait(&self, now: Monotonic) -> Monotonic {
        now.after(self.early_wait)
    }

    /// Holds this turn's messages for partitions that may begin soon. Returns the requests that need not wait longer.
    #[cold]
    pub(in crate::shard) fn release_early(&mut self, now: Monotonic) -> Vec<QueuedRequest> {
        for (from, message) in std::mem::take(&mut self.replicas.strays) {
            if self.awaits(message.partition) {
                self.replicas.early.hold(from, message, self.end_of_wait(now));
            }
        }
        let mut writes = std::mem::take(&mut self.replicas.writes);
        let released = writes.release_led(now, |id| match self.replicas.partitions.get(id) {
            Some(local) => local.replica().leader().is_some(),
            None => !self.awaits(id),
        });
        self.replicas.writes = writes;
        released
    }

    /// Whether no request or message is under way.
    pub(in crate::shard) fn is_idle(&self) -> bool {
        self.reads.waiting() == 0 && self.replicas.are_idle()
    }

    /// The earliest time at which one of the parts needs the housekeeping without any input.
    pub(in crate::shard) fn housekeeping_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        Monotonic::earliest([
            self.snapshots.deadline(),
            self.replicas.housekeeping_deadline(&self.snapshots, now),
            self.liveness.deadline(),
            self.reads.deadline(&self.load, now),
            self.applying.is_waited_for().then_some(now),
        ])
    }
}

/// Splits an open WAL's state into the replicas and the context for a call into one of them.
#[inline(always)]
pub(in crate::shard) fn split<'a>(
    state: &'a mut State,
    io: &'a mut dyn Io,
    network: &'a mut Network,
    clock: Clock,
) -> Option<(&'a mut Replicas, Context<'a>)> {
    let (replicas, _, cx) = state.open_mut()?.split(io, network, clock);
    Some((replicas, cx))
}
