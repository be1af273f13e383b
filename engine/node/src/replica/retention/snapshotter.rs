//! A replica's decisions about snapshots: whether a snapshot can begin, which snapshot a peer is offered, and whether a
//! snapshot fetched from a peer can be installed.
//!
//! A snapshot file only takes effect once its *snapshot mark*, a WAL record that names the last covered entry, is
//! durable. The mark follows the covered entries in the WAL, so it never covers more than the durable log, and it never
//! moves back.
//!
//! A replica is *missing its state* if its state machine needs entries that the log has removed, so that only a peer's
//! snapshot can restore it. A *snapshot point* is the last entry before the retained log, with the log's own state at
//! that entry. Unlike a snapshot, it contains nothing of the state machine.
//!
//! Snapshot files and their transfer between nodes are handled by the shard (`crate::snapshot`).

use super::retainer::Retainer;
use super::view::RetentionView;
use crate::replica::apply::{Applier, CapturedState, Machine, SnapshotPurpose};
use crate::replica::members::StateCopies;
use crate::replica::repair::Repairer;
use crate::services::{CallHandle, Lane};
use tidelog_consensus::{Effects, Input, Member, Replica, SnapshotMeta};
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
    /// flushed.
    pub(crate) fn begin(&mut self, now: Monotonic) -> SnapshotStart {
        let Some(machine) = self.applier.machine() else { return SnapshotStart::NoStateMachine };
        let (is_on_disk, last_snapshot) = (machine.is_on_disk(), self.replica.log().snapshot());
        let covered_index = machine.next_snapshot_index(SnapshotPurpose::Restart);
        if let Some(reason) = self.applier.blocked_reason(self.replica) {
            return SnapshotStart::Failed(format!("the state machine {reason}"));
        } else if covered_index <= last_snapshot.index && !self.applier.is_unavailable() {
            return SnapshotStart::Unchanged(last_snapshot);
        }
        // The current snapshot must not be replaced while a peer is fetching it.
        let is_being_fetched = !is_on_disk && self.retainer.is_being_fetched(self.view(), now);
        if is_being_fetched
            || self.view().required_snapshot_index().is_some()
            || self.replica.status().snapshot_mark_pending
            || self.applier.machine_mut().is_some_and(|machine| machine.defer_flush(self.replica, now))
        {
            return SnapshotStart::RetryLater;
        }
        let Some(input) = self.capture(SnapshotPurpose::Restart) else { return SnapshotStart::RetryLater };
        self.retainer.on_snapshot_started(now);
        SnapshotStart::Started(input)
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
        let last_applicable = match self.replica.applicable_after(state_index) {
            last if self.replica.is_leader() => {
                last.max(state_index.min(self.replica.committed_after(state_index)))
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
        let (covered, machine) = (meta.position(), self.applier.machine_mut()?);
        let (state, lane) =
            (machine.request_snapshot(covered.index, purpose)?, machine.slot().lane().for_snapshots());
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

    /// Installs a snapshot that was fetched from the peer `from` and is complete on disk. The log then begins after the
    /// snapshot, unless it was already reset to a snapshot point. The state machine is restored once this change is
    /// durable.
    pub(crate) fn install(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta,
        from: NodeId,
        effects: &mut Effects,
    ) -> Installation {
        let view = self.view();
        let (covered, snapshot_mark) = (meta.position(), self.replica.log().snapshot());
        if view.required_snapshot_index().is_none() || view.awaits_entries(covered.index) {
            return Installation::Obsolete;
        }
        if view.is_missing_state() && !self.replica.status().needs_snapshot {
            if view.required_snapshot_index().is_some_and(|min_index| covered.index < min_index)
                || !self.replica.accepts_snapshot(covered)
            {
                return Installation::Obsolete;
            } else if covered <= snapshot_mark {
                self.applier
                    .machine_mut()
                    .into_iter()
                    .for_each(|machine| machine.on_snapshot_fetched(covered, snapshot_mark));
                return Installation::StateOnly;
            }
            self.replica.handle(clock, Input::SnapshotTaken(covered), effects);
        } else if view.awaits_snapshot_point(meta)
            || !self.replica.handle(clock, Input::Snapshot(from, meta), effects)
        {
            return Installation::Obsolete;
        }
        // Later entries are written to the WAL after the snapshot mark, so none of them is acknowledged before the mark
        // is durable.
        self.replica.environment_mut().missing_state = false;
        self.applier.skip_to(covered.index);
        Installation::MarkPending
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
        let may_need_snapshot = self.applier.machine().is_some()
            || self.is_missing_state()
            || self.replica.status().needs_snapshot;
        if may_need_snapshot { self.compute_required_snapshot_index() } else { None }
    }

    fn compute_required_snapshot_index(self) -> Option<Index> {
        if self.replica.is_sole_member()
            || self.replica.is_leader()
            || self.applier.is_restoring() && !self.is_missing_state()
        {
            return None;
        }
        if self
            .applier
            .machine()
            .is_some_and(|machine| machine.is_opening() || machine.has_unmarked_snapshot())
        {
            return None;
        }
        if self.replica.status().needs_snapshot {
            return Some(self.replica.watermarks().high_water.next());
        }
        if self.is_missing_state() {
            // An in-memory state survives a restart only through a snapshot with a snapshot mark, and that mark never
            // moves back.
            let is_on_disk = self.applier.machine().is_some_and(Machine::is_on_disk);
            let snapshot_mark = if is_on_disk { Index::ZERO } else { self.replica.log().snapshot().index };
            return Some(self.applier.applied_or_floor().max(snapshot_mark).max(Index(1)));
        }
        // The consistent core's state machine has failed at an entry, so only a snapshot that covers it can help.
        if let Some(stall) = self.applier.stall() {
            return Some(stall.index());
        }
        // The entries that the state machine needs next are corrupt, and no replica can supply them.
        let machine = self.applier.machine().filter(|_| self.is_corrupt())?;
        self.unrepairable()
            .filter(|lost_range| machine.applied() < lost_range.last)
            .map(|lost_range| lost_range.last)
    }

    /// Whether a fetched snapshot must wait because the entries that it covers are still being replicated to this log.
    pub(crate) fn awaits_entries(&self, covered_index: Index) -> bool {
        let watermarks = self.replica.watermarks();
        self.is_missing_state()
            && !self.replica.status().needs_snapshot
            && covered_index > watermarks.high_water.min(watermarks.durable)
    }

    /// Whether a snapshot point will drop the corrupt entries anyway, or a leader may still truncate them. The snapshot
    /// is then not installed, because that would also drop records that the log must retain.
    fn awaits_snapshot_point(&self, meta: &SnapshotMeta) -> bool {
        let lost_range = self.unrepairable().filter(|_| !self.replica.status().needs_snapshot);
        let Some(lost_range) = lost_range.filter(|_| meta.state().retains_entries()) else { return false };
        let is_committed = lost_range.first <= self.replica.watermarks().high_water
            || self.replica.accepts_snapshot(meta.position());
        // The log start may have advanced since the snapshot was taken, without this replica's knowledge.
        !is_committed
            || lost_range.last < self.replica.log_start().max(meta.log_start())
            || self.repairer.may_precede_log_start(self.replica, lost_range)
    }

    /// Returns the replicas from which to request a snapshot, with the leader first.
    pub(crate) fn snapshot_sources(&self) -> Vec<Member> {
        let mut sources = self.replica.repair_sources();
        let leader = self.replica.leader();
        sources.sort_by_key(|member| Some(member.node) != leader);
        sources
    }

    /// Whether the snapshot mark may be written for a local snapshot whose file is durable and verified. If not, the
    /// snapshot is obsolete.
    pub(crate) fn may_write_snapshot_mark(&self, covered: Position) -> bool {
        let is_superseded =
            covered <= self.replica.log().snapshot() || self.replica.status().snapshot_mark_pending;
        !is_superseded && self.replica.accepts_snapshot(covered)
    }

    fn is_missing_state(&self) -> bool {
        self.replica.environment().missing_state
    }
}

/// The result of installing a peer's snapshot.
#[derive(PartialEq, Debug)]
pub(crate) enum Installation {
    /// The snapshot was not installed, because the replica does not need it or cannot use it now.
    Obsolete,
    /// The snapshot mark is unchanged, so the state machine can load the snapshot immediately.
    StateOnly,
    /// The effects contain the log operation that writes the snapshot mark.
    MarkPending,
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
    /// The lane (queue of calls on the apply threads) in which the captured state may be read.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, follower, header, retention};

    /// Installs a snapshot up to `covered` on a follower that has 12 entries and its snapshot mark at 11. Also returns
    /// the number of log operations that this emits.
    fn install(is_missing_state: bool, covered: u64) -> (Installation, usize) {
        let commit_up_to = |last, log: &mut tidelog_consensus::RestoredState| {
            (11..=last).for_each(|index| log.entry(&header(index).meta()));
            log.high_water(Index(last));
        };
        let peer = follower(|log| commit_up_to(covered, log));
        let (meta, mut effects) = (peer.snapshot_meta_at(Index(covered)).unwrap(), Effects::default());
        let mut snapshotter = Snapshotter {
            replica: &mut follower(|log| {
                commit_up_to(12, log);
                log.snapshot_mark(header(11).position());
            }),
            applier: &mut Applier::new(None, Index::ZERO),
            retainer: &mut Retainer::new(retention(0), CLOCK.now),
            repairer: &Repairer::default(),
            copies: &LazyBox::NONE,
        };
        snapshotter.replica.environment_mut().missing_state = is_missing_state;
        let installation = snapshotter.install(CLOCK, &meta, NodeId(2), &mut effects);
        assert_eq!(
            snapshotter.view().may_write_snapshot_mark(header(12).position()),
            effects.is_empty(),
            "only one snapshot mark may be pending"
        );
        (installation, effects.log_ops.len())
    }

    #[test]
    fn missing_state_accepts_snapshot_between_mark_and_log_end() {
        use Installation::{MarkPending, Obsolete, StateOnly};
        let installed = [10, 11, 12, 13].map(|covered_index| install(true, covered_index));
        assert_eq!(installed, [(Obsolete, 0), (StateOnly, 0), (MarkPending, 1), (Obsolete, 0)]);
        assert_eq!(install(false, 12), (Obsolete, 0));
    }
}
