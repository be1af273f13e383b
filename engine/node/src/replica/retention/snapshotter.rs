//! A replica's decisions about its own snapshots: whether a snapshot can begin, and which snapshot a peer is offered.
//! [`StateTransfer`] decides whether the replica needs a peer's snapshot.
//!
//! A snapshot file only takes effect once its snapshot mark is durable. The mark follows the covered entries in the
//! WAL, so it never covers more than the durable log, and it never moves back.
//!
//! Snapshot files and their transfer between nodes are handled by the shard (`crate::snapshot`).

use super::retainer::Retainer;
use super::view::RetentionView;
use crate::replica::apply::{Applier, CapturedState, Machine, SnapshotPurpose};
use crate::replica::members::StateCopies;
use crate::replica::repair::Repairer;
use crate::services::{CallHandle, Lane};
use tidelog_consensus::{DiskHealth, Effects, Installation, Replica, SnapshotMeta, StateTransfer};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Clock, Index, Monotonic, NodeId, Position};

/// Borrows the parts of a replica that are involved in snapshots. It has no state of its own, because the log stores
/// the snapshot mark, the state machine provides the content, and the retainer tracks the peers that fetch a snapshot.
pub(crate) struct Snapshotter<'a> {
    pub(crate) replica: &'a mut Replica,
    pub(crate) applier: &'a mut Applier,
    pub(crate) retainer: &'a mut Retainer,
    pub(crate) repairer: &'a Repairer,
    pub(crate) copies: &'a LazyBox<StateCopies>,
}

impl Snapshotter<'_> {
    /// Begins a local snapshot of the state applied so far. A state machine that stores its state on disk is only
    /// flushed. If the current snapshot is corrupt, the new one may cover the same entries.
    pub(crate) fn begin(&mut self, now: Monotonic) -> SnapshotStart {
        let Some(machine) = self.applier.machine() else { return SnapshotStart::NoStateMachine };
        let is_on_disk = machine.is_on_disk();
        let last_snapshot = self.replica.log().snapshot();
        let covered_index = machine.next_snapshot_index(SnapshotPurpose::Restart);
        let is_corrupt = machine.is_snapshot_corrupt(last_snapshot.index);
        if let Some(reason) = self.applier.blocked_reason(self.replica) {
            return SnapshotStart::Failed(format!("the state machine {reason}"));
        } else if covered_index <= last_snapshot.index && !self.applier.is_unavailable() && !is_corrupt {
            return SnapshotStart::Unchanged(last_snapshot);
        }
        // The current snapshot must not be replaced while a peer is fetching it.
        let is_being_fetched = !is_on_disk && !is_corrupt && self.retainer.is_being_fetched(self.view(), now);
        if is_being_fetched
            || covered_index < last_snapshot.index
            || self.view().required_snapshot_index().is_some()
            || self.replica.status().snapshot_mark_pending
            || self.applier.machine_mut().is_some_and(|machine| machine.defer_flush(self.replica, now))
        {
            return SnapshotStart::RetryLater;
        }
        let Some(input) = self.capture(SnapshotPurpose::Restart) else { return SnapshotStart::RetryLater };
        self.applier.machine_mut().into_iter().for_each(|machine| machine.last_snapshot_at = now);
        SnapshotStart::Started(input)
    }

    /// Records the size of a snapshot that was taken.
    pub(crate) fn on_taken(&mut self, bytes: u64) {
        self.applier.machine_mut().into_iter().for_each(|machine| machine.set_snapshot_bytes(bytes));
    }

    /// Whether a snapshot could be written now, and would cover the entry `min_index`.
    pub(crate) fn could_cover(&self, now: Monotonic, min_index: Index) -> bool {
        !self.applier.is_unavailable()
            && self.replica.environment().disk.health != DiskHealth::Stalled
            && !self.retainer.is_being_fetched(self.view(), now)
            && self.applier.machine().is_some_and(|machine| machine.applied() >= min_index)
    }

    /// Begins a snapshot that is streamed to a peer. The snapshot must cover at least the entry `min_index`.
    pub(crate) fn begin_stream(&mut self, min_index: Index) -> Option<SnapshotInput> {
        self.applier
            .machine()
            .filter(|machine| machine.next_snapshot_index(SnapshotPurpose::Peer) >= min_index)?;
        self.capture(SnapshotPurpose::Peer)
    }

    /// Captures the input of a snapshot, or returns `None` if no snapshot can be taken right now.
    fn capture(&mut self, purpose: SnapshotPurpose) -> Option<SnapshotInput> {
        // While a restored state is still being imported, a snapshot mark would release entries whose effect the state
        // machine does not have yet.
        self.applier.machine().filter(|machine| machine.pending_import(self.replica).is_none())?;
        let state_index = self.applier.machine()?.next_snapshot_index(purpose);
        // A leader may have applied committed entries that are not durable here yet.
        let last_applicable = match self.replica.durability().applicable_after(state_index) {
            last if self.replica.is_leader() => {
                last.max(state_index.min(self.replica.durability().committed_after(state_index)))
            }
            last => last,
        };
        // An on-disk state, or a state from before the WAL was reopened, may be ahead of the entries that can be
        // applied.
        if self.applier.is_unavailable() || state_index > last_applicable {
            return None;
        }
        // The session state at a much older entry is no longer known. In that case the snapshot waits for a later
        // entry.
        let meta = [state_index, last_applicable]
            .into_iter()
            .find_map(|index| self.replica.snapshot_meta_at(index))?;
        let covered = meta.position();
        let machine = self.applier.machine_mut()?;
        let state = machine.request_snapshot(covered.index, purpose)?;
        let lane = machine.slot().lane().for_snapshots();
        Some(SnapshotInput { covered, snapshot_meta: meta.encode(), state, lane })
    }

    /// Chooses the snapshot to offer to a peer that needs at least the entry `min_index` covered.
    pub(crate) fn offer(&mut self, now: Monotonic, peer: NodeId, min_index: Index) -> SnapshotOffer {
        if self.applier.machine().is_some_and(Machine::is_on_disk) {
            return SnapshotOffer::Stream;
        }
        let Snapshotter { replica, applier, repairer, copies, retainer } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        retainer
            .snapshot_for(view, now, peer, min_index)
            .map_or(SnapshotOffer::Unavailable, SnapshotOffer::File)
    }

    /// See [`Retainer::record_fetcher`].
    pub(crate) fn record_fetcher(&mut self, now: Monotonic, peer: NodeId, covered_index: Index) {
        self.retainer.record_fetcher(now, peer, covered_index);
    }

    /// Installs a snapshot that was fetched from the peer `from` and is complete on disk, and tells the state machine.
    /// See [`StateTransfer::install`].
    pub(crate) fn install(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta,
        from: NodeId,
        effects: &mut Effects,
    ) -> Installation {
        let transfer =
            StateTransfer { machine: self.applier.progress(self.replica), repairs: &self.repairer.planner };
        let installation = transfer.install(self.replica, clock, meta, from, effects);
        match (installation, self.applier.machine_mut()) {
            (Installation::StateOnly, Some(machine)) => {
                machine.on_snapshot_fetched(meta.position(), self.replica.log().snapshot())
            }
            (Installation::MarkPending, _) => self.applier.skip_to(meta.position().index),
            _ => {}
        }
        installation
    }

    fn view(&self) -> RetentionView<'_> {
        RetentionView {
            replica: self.replica,
            applier: self.applier,
            repairer: self.repairer,
            copies: self.copies,
        }
    }
}

impl RetentionView<'_> {
    /// If this replica needs a peer's snapshot to catch up, returns the lowest index that the snapshot must cover.
    #[inline]
    pub(crate) fn required_snapshot_index(&self) -> Option<Index> {
        let machine = Some(self.applier.progress(self.replica)?);
        StateTransfer { machine, repairs: &self.repairer.planner }.required_index(self.replica)
    }

    /// Whether the snapshot mark may be written for a local snapshot whose file is durable and verified. If not, the
    /// snapshot is obsolete.
    pub(crate) fn may_write_snapshot_mark(&self, covered: Position) -> bool {
        let is_superseded =
            covered <= self.replica.log().snapshot() || self.replica.status().snapshot_mark_pending;
        !is_superseded && self.replica.durability().accepts_snapshot(covered)
    }
}

/// A partition's response to a request to begin a snapshot.
pub(crate) enum SnapshotStart {
    /// The snapshot has begun with this input.
    Started(SnapshotInput),
    /// Nothing was applied since the snapshot that covers this position.
    Unchanged(Position),
    /// The snapshot cannot begin right now.
    RetryLater,
    /// The partition has no state machine.
    NoStateMachine,
    /// The state machine has stopped applying entries, for this reason.
    Failed(String),
}

/// Everything that is needed to write a snapshot.
pub(crate) struct SnapshotInput {
    /// The last entry that the snapshot covers.
    pub(crate) covered: Position,
    /// The encoded `SnapshotMeta`: the consensus state of the log up to `covered`.
    pub(crate) snapshot_meta: Vec<u8>,
    /// The state machine's captured state.
    pub(crate) state: CallHandle<CapturedState>,
    /// The lane in which the captured state may be read.
    pub(crate) lane: Lane,
}

/// A partition's response to a peer that requests a snapshot.
pub(crate) enum SnapshotOffer {
    /// The local snapshot file that covers this position.
    File(Position),
    /// A snapshot that the state machine generates and streams for this peer.
    Stream,
    /// No snapshot is available until this node has taken a new one.
    Unavailable,
}
