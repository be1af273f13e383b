//! A replica's decisions about snapshots: whether one can begin, which one a peer gets, and whether a peer's is of use.
//!
//! - **Promises.** A snapshot covers only entries that are committed and durable here. Its mark never goes back.
//! - **Not known here.** Files and transfers, which the shard's snapshots (`crate::snapshot`) have.

use super::applier::Applier;
use super::copies::StateCopies;
use super::machine::{CapturedState, Machine, SnapshotPurpose};
use super::repairer::Repairer;
use super::retainer::{Retainer, RetentionView};
use crate::model::transport::SnapshotMessage;
use crate::services::{CallHandle, Lane};
use bytes::Bytes;
use tidelog_consensus::{Effects, Input, Member, Replica, SnapshotMeta};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Clock, Index, Monotonic, NodeId, PartitionId, Position};

/// The parts of a replica that a snapshot concerns. The log has its mark, the state machine its content, and the retainer
/// the peers that fetch it, so nothing else is stored.
pub(crate) struct Snapshotter<'a> {
    pub(super) replica: &'a mut Replica,
    pub(super) applier: &'a mut Applier,
    pub(super) retainer: &'a mut Retainer,
    pub(super) repairer: &'a Repairer,
    pub(super) copies: &'a LazyBox<StateCopies>,
}

impl Snapshotter<'_> {
    /// Begins a snapshot for this node's disk, of what is applied now. A state on disk is only flushed.
    pub(crate) fn begin(&mut self, now: Monotonic) -> SnapshotStart {
        let Some(machine) = self.applier.machine() else { return SnapshotStart::Never };
        let (is_on_disk, last) = (machine.is_on_disk(), self.replica.log().snapshot());
        let covered = machine.covers(SnapshotPurpose::Restart);
        if let Some(why) = self.applier.trouble(self.replica) {
            return SnapshotStart::Failed(format!("the state machine {why}"));
        } else if covered <= last.index && !self.applier.is_unavailable() {
            return SnapshotStart::Same(last);
        }
        // The current snapshot stays while a peer fetches it.
        let is_fetched = !is_on_disk && self.retainer.is_fetched(self.view(), now);
        if is_fetched || self.view().lacks_snapshot().is_some() || self.replica.status().marking {
            return SnapshotStart::Later;
        }
        let Some(begun) = self.capture(SnapshotPurpose::Restart) else { return SnapshotStart::Later };
        self.retainer.snapshot_begun(now);
        SnapshotStart::From(begun)
    }

    /// Begins a snapshot for a peer that needs the entry `above` covered.
    pub(crate) fn begin_stream(&mut self, above: Index) -> Option<SnapshotInput> {
        self.applier.machine().filter(|machine| machine.covers(SnapshotPurpose::Peer) >= above)?;
        self.capture(SnapshotPurpose::Peer)
    }

    /// Returns the input of a snapshot, or `None` if there can be none now.
    fn capture(&mut self, purpose: SnapshotPurpose) -> Option<SnapshotInput> {
        // A mark would release entries whose effect the state machine does not have yet.
        self.applier.machine().filter(|machine| machine.awaited(self.replica).is_none())?;
        let covered = self.applier.machine()?.covers(purpose);
        let applicable = self.replica.applicable_after(covered);
        // A state on disk, or one from before the WAL was reopened, may be ahead of the mark.
        if self.applier.is_unavailable() || covered > applicable {
            return None;
        }
        // The sessions of an entry far behind are no longer known. The snapshot then waits for a later entry.
        let base = [covered, applicable].into_iter().find_map(|at| self.replica.snapshot_meta_at(at))?;
        let (covered, machine) = (base.position(), self.applier.machine_mut()?);
        let (state, lane) = (machine.order(covered.index, purpose)?, machine.slot().lane().for_snapshots());
        Some(SnapshotInput { covered, base: base.encode(), state, lane })
    }

    /// Returns the snapshot for a peer that needs the entry `above` covered.
    pub(crate) fn offer(&mut self, now: Monotonic, to: NodeId, above: Index) -> SnapshotOffer {
        if self.applier.machine().is_some_and(Machine::is_on_disk) {
            return SnapshotOffer::Stream;
        }
        let Snapshotter { replica, applier, repairer, copies, retainer } = self;
        let view = RetentionView { replica, applier, repairer, copies };
        retainer.snapshot_for(view, now, to, above).map_or(SnapshotOffer::Nothing, SnapshotOffer::File)
    }

    /// See [`Retainer::note_fetcher`].
    pub(crate) fn note_fetcher(&mut self, now: Monotonic, to: NodeId, covered: Index) {
        self.retainer.note_fetcher(now, to, covered);
    }

    /// Installs a snapshot from `from` that is complete on the disk. The log then begins after it, unless it has
    /// restarted after a base. The state machine is restored when that is durable.
    pub(super) fn install(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta,
        from: NodeId,
        effects: &mut Effects,
    ) -> Installation {
        let view = self.view();
        let (covered, mark) = (meta.position(), self.replica.log().snapshot());
        if view.lacks_snapshot().is_none() || view.awaits_entries(covered.index) {
            return Installation::Obsolete;
        }
        if view.lacks_state() && !self.replica.status().needs_snapshot {
            if view.lacks_snapshot().is_some_and(|above| covered.index < above)
                || !self.replica.takes_snapshot(covered)
            {
                return Installation::Obsolete;
            } else if covered <= mark {
                self.applier.machine_mut().into_iter().for_each(|machine| machine.fetched(covered, mark));
                return Installation::StateOnly;
            }
            self.replica.handle(clock, Input::SnapshotTaken(covered), effects);
        } else if view.awaits_base(meta) || !self.replica.handle(clock, Input::Snapshot(from, meta), effects)
        {
            return Installation::Obsolete;
        }
        // Later entries follow the mark into the WAL, so none is confirmed before the mark is durable.
        self.replica.environment_mut().lacks_state = false;
        self.applier.skip_to(covered.index);
        Installation::Marked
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
    /// If this replica needs a peer's snapshot to catch up, returns the entry that the snapshot must at least cover.
    #[inline]
    pub(crate) fn lacks_snapshot(&self) -> Option<Index> {
        let may_lack =
            self.applier.machine().is_some() || self.lacks_state() || self.replica.status().needs_snapshot;
        if may_lack { self.entry_to_cover() } else { None }
    }

    #[inline(never)]
    fn entry_to_cover(self) -> Option<Index> {
        if self.replica.is_alone()
            || self.replica.is_leader()
            || self.applier.is_restoring() && !self.lacks_state()
        {
            return None;
        }
        if self.applier.machine().is_some_and(|machine| machine.is_opening() || machine.has_unmarked()) {
            return None;
        }
        if self.replica.status().needs_snapshot {
            return Some(self.replica.marks().high_water.next());
        }
        if self.lacks_state() {
            // A state in memory outlasts a restart only by a marked snapshot, and the mark never goes back.
            let is_on_disk = self.applier.machine().is_some_and(Machine::is_on_disk);
            let mark = if is_on_disk { Index::ZERO } else { self.replica.log().snapshot().index };
            return Some(self.applier.reached().max(mark).max(Index(1)));
        }
        if let Some(stall) = self.applier.stall() {
            return Some(stall.index());
        }
        // No replica has the entries that the state machine needs next.
        let machine = self.applier.machine().filter(|_| self.is_damaged())?;
        self.unrepairable().filter(|lost| machine.applied() < lost.last).map(|lost| lost.last)
    }

    /// Whether a fetched snapshot must wait until the log has its entries, which are under way.
    pub(crate) fn awaits_entries(&self, covered: Index) -> bool {
        let marks = self.replica.marks();
        self.lacks_state()
            && !self.replica.status().needs_snapshot
            && covered > marks.high_water.min(marks.durable)
    }

    /// Whether a base will drop the damaged entries, or a leader may still truncate them. Installing the snapshot would
    /// also drop records that the log keeps.
    fn awaits_base(&self, meta: &SnapshotMeta) -> bool {
        let lost = self.unrepairable().filter(|_| !self.replica.status().needs_snapshot);
        let Some(lost) = lost.filter(|_| meta.state().keeps_entries()) else { return false };
        let is_committed =
            lost.first <= self.replica.marks().high_water || self.replica.takes_snapshot(meta.position());
        !is_committed || lost.last < self.replica.status().log_start.max(meta.log_start())
    }

    /// Returns the replicas to ask for a snapshot, the leader first.
    pub(crate) fn snapshot_sources(&self) -> Vec<Member> {
        let mut sources = self.replica.repair_sources();
        let leader = self.replica.leader();
        sources.sort_by_key(|member| Some(member.node) != leader);
        sources
    }

    /// Whether a snapshot of this node, whose file is durable and verified, may get its mark. Otherwise it is obsolete.
    pub(crate) fn may_mark(&self, covered: Position) -> bool {
        let is_overtaken = covered <= self.replica.log().snapshot() || self.replica.status().marking;
        !is_overtaken && self.replica.takes_snapshot(covered)
    }

    fn lacks_state(&self) -> bool {
        self.replica.status().environment.lacks_state
    }
}

/// The use that a replica makes of a peer's snapshot.
#[derive(PartialEq, Debug)]
pub(super) enum Installation {
    Obsolete,
    /// The log's mark stays. The state machine can take the snapshot at once.
    StateOnly,
    /// The effects have the step that marks the snapshot.
    Marked,
}

/// A partition's answer to a request to begin a snapshot.
pub(crate) enum SnapshotStart {
    /// The snapshot has begun, from this input.
    From(SnapshotInput),
    /// Nothing was applied since the snapshot that covers this position.
    Same(Position),
    /// The snapshot cannot begin right now.
    Later,
    /// The partition has no state machine.
    Never,
    /// The state machine applies nothing, for this reason.
    Failed(String),
}

/// The input of a snapshot.
pub(crate) struct SnapshotInput {
    /// The last entry covered.
    pub(crate) covered: Position,
    /// The protocol's state of the log up to `covered`.
    pub(crate) base: Vec<u8>,
    /// The state machine's part.
    pub(crate) state: CallHandle<CapturedState>,
    /// The lane in which that part may be read.
    pub(crate) lane: Lane,
}

/// A partition's answer to a peer that asks for a snapshot.
pub(crate) enum SnapshotOffer {
    /// The node's file that covers this position.
    File(Position),
    /// A snapshot that the state machine makes for this peer.
    Stream,
    /// Nothing, until the node has taken a new snapshot.
    Nothing,
}

/// A peer's message about a snapshot, for the shard.
#[derive(Debug)]
pub(crate) struct ReceivedSnapshotMessage {
    pub(crate) partition: PartitionId,
    pub(crate) from: Member,
    pub(crate) message: SnapshotMessage,
    pub(crate) bytes: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, follower, header, keep};

    /// Installs a snapshot up to `covered` at a follower of 12 entries whose mark is at 11. Returns the number of log steps too.
    fn install(lacks_state: bool, covered: u64) -> (Installation, usize) {
        let committed_to = |last, log: &mut tidelog_consensus::RestoredState| {
            (11..=last).for_each(|index| log.entry(&header(index).meta()));
            log.high_water(Index(last));
        };
        let peer = follower(|log| committed_to(covered, log));
        let (meta, mut effects) = (peer.snapshot_meta_at(Index(covered)).unwrap(), Effects::default());
        let mut snapshots = Snapshotter {
            replica: &mut follower(|log| {
                committed_to(12, log);
                log.snapshot_mark(header(11).position());
            }),
            applier: &mut Applier::new(None, Index::ZERO),
            retainer: &mut Retainer::new(keep(0), CLOCK.now),
            repairer: &Repairer::default(),
            copies: &LazyBox::NONE,
        };
        snapshots.replica.environment_mut().lacks_state = lacks_state;
        let installation = snapshots.install(CLOCK, &meta, NodeId(2), &mut effects);
        assert_eq!(
            snapshots.view().may_mark(header(12).position()),
            effects.is_empty(),
            "one mark at a time"
        );
        (installation, effects.append.len())
    }

    #[test]
    fn a_lost_state_takes_a_snapshot_between_its_mark_and_the_end_of_its_log() {
        use Installation::{Marked, Obsolete, StateOnly};
        let installed = [10, 11, 12, 13].map(|covered| install(true, covered));
        assert_eq!(installed, [(Obsolete, 0), (StateOnly, 0), (Marked, 1), (Obsolete, 0)]);
        assert_eq!(install(false, 12), (Obsolete, 0));
    }
}
