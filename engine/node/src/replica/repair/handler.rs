//! [`RepairHandler`]: exchanges repair messages with peers.
//!
//! A peer that requests entries is served like a lagging follower: from the tail cache or by a disk read, as far as the
//! channel to that peer has room.
//!
//! If no replica has the entries any more, the peer requests a snapshot point instead.

use super::repairer::Repairer;
use crate::model::transport::PeerBody;
use crate::replica::ports::{LogReader, Peers};
use crate::replica::records::snapshot_point_record;
use crate::services::ReadPurpose;
use tidelog_consensus::{
    CorruptRange, Effects, Entries, Input, MachineProgress, Member, RepairMessage, RepairPlanner, RepairStep,
    Replica, SnapshotPoint,
};
use tidelog_io::BufferList;
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{Clock, EntryMeta, Index, PartitionId, Position};
use tidelog_wal::RecordRange;

/// Connects the [`Repairer`] to the protocol, the peers and the WAL for one call.
pub(crate) struct RepairHandler<'a> {
    pub(crate) id: PartitionId,
    pub(crate) repairer: &'a mut Repairer,
    pub(crate) replica: &'a mut Replica,
    pub(crate) machine: Option<MachineProgress>,
    pub(crate) log: LogReader<'a>,
    pub(crate) peers: Peers<'a>,
    pub(crate) effects: &'a mut Effects,
    pub(crate) clock: Clock,
    pub(crate) cluster_tag: u32,
}

/// What remains to be done after a repair message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairOutcome {
    /// Nothing remains to be done.
    Done,
    /// The protocol has taken a step, so its effects must be executed.
    Stepped,
    /// Like `Stepped`, and the effects may write the entries of the message that fit into the WAL.
    Repaired,
    /// No entry fits into the WAL batch that is being filled, so the message must be handled again later.
    NoRoom,
}

impl RepairHandler<'_> {
    fn step(&mut self) -> (&mut RepairPlanner, RepairStep<'_>) {
        let budget = &mut self.log.scheduler.repair_fetches;
        (
            &mut self.repairer.planner,
            RepairStep {
                replica: self.replica,
                machine: self.machine,
                clock: self.clock,
                effects: self.effects,
                budget,
            },
        )
    }

    fn send(&mut self, to: Member, message: RepairMessage) -> bool {
        self.peers.send(self.replica, to, PeerBody::Repair(message), BufferList::new())
    }

    /// Marks a range of entries as corrupt. The caller executes the protocol's effects.
    pub(crate) fn mark_corrupt(&mut self, range: CorruptRange) {
        let (planner, step) = self.step();
        if planner.mark_corrupt(step, range) {
            tracing::error!(
                partition = %self.id, first = %range.first, last = %range.last, generation = %range.generation,
                corrupt = self.replica.log().corrupt_entries(),
                "corruption found; the corrupt entries are not served{}",
                if self.replica.is_sole_member() { ", and there is no other replica to fetch them from" } else { ", and will be fetched from the other replicas" }
            );
        }
    }

    /// See [`RepairPlanner::give_up_torn_tail`]. If it returns `true`, the caller executes the protocol's effects.
    pub(crate) fn give_up_torn_tail(&mut self) -> bool {
        let first_blocking = self.replica.first_blocking_entry();
        let (planner, step) = self.step();
        let has_changed = planner.give_up_torn_tail(step);
        if let Some(first) = first_blocking.filter(|_| has_changed) {
            let is_truncated = self.replica.first_blocking_entry() != first_blocking;
            tracing::warn!(
                partition = %self.id, %first, recovery_epoch = self.replica.generation().recovery_epoch().0,
                "a crash has torn the last write, and no replica has an intact copy: {}",
                if is_truncated { "the log is truncated before it" } else { "beginning a new recovery epoch" }
            );
        }
        has_changed
    }

    /// Requests the current corrupt range, unless a request is outstanding.
    pub(crate) fn fetch_entries(&mut self) {
        self.repairer.observe(self.replica);
        let (planner, step) = self.step();
        let Some((request, sources)) = planner.next_fetch(step) else { return };
        let mut any_request_sent = false;
        for source in sources {
            any_request_sent |= self.send(source, request.clone());
        }
        if !any_request_sent {
            let (planner, step) = self.step();
            planner.on_send_failed(step);
        }
    }

    /// Requests a snapshot point from the next peer.
    pub(crate) fn fetch_snapshot_point(&mut self) {
        let planner = &mut self.repairer.planner;
        if let Some((request, source)) = planner.next_snapshot_point_fetch(self.replica, self.clock.now) {
            self.send(source, request);
        }
    }

    /// Handles a peer's request or response. `entries` describes the verified records of the message, and
    /// `fitting_metas` describes the leading entries for which the WAL has room.
    pub(crate) fn on_message(
        &mut self,
        from: Member,
        message: &RepairMessage,
        entries: Entries<'_>,
        fitting_metas: &[EntryMeta],
    ) -> RepairOutcome {
        match *message {
            RepairMessage::Fetch { generation, first, last } => {
                self.serve_entries(from, CorruptRange { first, last, generation });
                RepairOutcome::Done
            }
            RepairMessage::FetchSnapshotPoint { removed } => {
                self.serve_snapshot_point(from, removed);
                RepairOutcome::Done
            }
            RepairMessage::SnapshotPoint => {
                let Some(snapshot_point) = entries.snapshot_point else { return RepairOutcome::Done };
                self.on_snapshot_point(from, snapshot_point);
                RepairOutcome::Stepped
            }
            RepairMessage::Missing(report) => {
                let (planner, step) = self.step();
                if planner.on_missing(step, from, report) {
                    tracing::warn!(
                        partition = %self.id, first = %report.entry.index, generation = %report.entry.generation,
                        "no quorum can ever have had this corrupt entry, so it was never committed: the log is truncated before it"
                    );
                }
                RepairOutcome::Stepped
            }
            RepairMessage::Fetched { generation, first, count } => {
                let first = Position::new(first, generation);
                if !self.repairer.planner.accepts(self.replica, first, count, entries.metas) {
                    return RepairOutcome::Done;
                }
                // Entries that do not fit are requested again.
                if fitting_metas.is_empty() {
                    return if self.log.wal().is_full() {
                        RepairOutcome::Done
                    } else {
                        RepairOutcome::NoRoom
                    };
                }
                let (planner, step) = self.step();
                if planner.on_fetched(step, from, first, Entries { metas: fitting_metas, ..entries }) {
                    tracing::info!(partition = %self.id, %from, first = %first.index, entries = fitting_metas.len(), "received intact copies of corrupt entries");
                }
                RepairOutcome::Repaired
            }
        }
    }

    fn on_snapshot_point(&mut self, from: Member, snapshot_point: &SnapshotPoint) {
        let corrupt = self.replica.log().corrupt_entries();
        if self.replica.handle(self.clock, Input::SnapshotPoint(snapshot_point), self.effects) {
            tracing::warn!(
                partition = %self.id, from = %from.node, first = %snapshot_point.start().index.next(), corrupt,
                "the log now begins at a later entry: no replica retains the corrupt entries before it, and readers do not see them"
            );
        }
    }

    /// Sends a peer the entries that it has lost, as far as they are intact here.
    fn serve_entries(&mut self, to: Member, CorruptRange { first, last, generation }: CorruptRange) {
        let intact_range = self.replica.durability().intact_range(first, last, generation);
        // Retain the entries, because the peer may not accept all of them at once, or may need more.
        self.repairer.peer_requests.record_fetch(
            to.node,
            intact_range.map(|(first_intact, _)| first_intact),
            self.clock.now,
        );
        let Some((first_intact, last)) = intact_range else {
            let applied = MachineProgress::applied_at_most(self.machine);
            let report = self.replica.report_missing(Position::new(first, generation), applied);
            self.send(to, RepairMessage::Missing(report));
            return;
        };
        // If there is no room now, the peer asks again, here or elsewhere.
        let bytes_max = APPEND_BYTES_MAX.min(self.peers.send_capacity(to.node, self.id));
        if bytes_max == 0 {
            return;
        }
        match self.log.wal().cached(self.id, first_intact, last, bytes_max) {
            Some(range) => send_repair_range(&mut self.peers, self.replica, to, range),
            None => {
                _ = self.log.read(
                    ReadPurpose::Repair { partition: self.id, peer: to },
                    (first_intact, last),
                    bytes_max,
                )
            }
        }
    }

    /// Responds to a peer's request for a snapshot point. A peer that gets no response asks again.
    fn serve_snapshot_point(&mut self, to: Member, requester_last_removed: Index) {
        if self.peers.send_capacity(to.node, self.id) > 0
            && self.repairer.peer_requests.allow_snapshot_point(to.node, self.clock.now)
            && let Some(snapshot_point) = self.replica.snapshot_point(requester_last_removed)
        {
            let record = snapshot_point_record(self.cluster_tag, self.id, &snapshot_point);
            self.peers.send(
                self.replica,
                to,
                PeerBody::Repair(RepairMessage::SnapshotPoint),
                [record].into(),
            );
        }
    }
}

/// Sends a range of entries to a peer that has lost them.
pub(crate) fn send_repair_range(peers: &mut Peers<'_>, replica: &Replica, to: Member, range: RecordRange) {
    if let Some(generation) = replica.log().generation_at(range.first) {
        // The receiver checks that these are the right entries by comparing each one.
        let count = range.last.0 - range.first.0 + 1;
        peers.send(
            replica,
            to,
            PeerBody::Repair(RepairMessage::Fetched { generation, first: range.first, count }),
            range.buffers,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{CLOCK, ID, TestPeers, TestWal, follower};
    use tidelog_types::{Generation, NodeId};

    #[test]
    fn corrupt_entry_is_requested_from_a_peer_and_never_served() {
        let mut wal = TestWal::default();
        let mut peers = TestPeers::default();
        let mut replica = follower(|_| {});
        let peer = replica.configuration().member(NodeId(2)).unwrap();
        let mut handler = RepairHandler {
            id: ID,
            repairer: &mut Repairer::default(),
            replica: &mut replica,
            machine: None,
            log: wal.reader(),
            peers: peers.port(),
            effects: &mut Effects::default(),
            clock: CLOCK,
            cluster_tag: 0,
        };
        let first = Index(3);
        let last = Index(3);
        let generation = Generation(1);
        handler.mark_corrupt(CorruptRange { first, last, generation });
        handler.fetch_entries();
        let fetch = RepairMessage::Fetch { generation, first, last };
        assert_eq!(handler.on_message(peer, &fetch, Entries::default(), &[]), RepairOutcome::Done);
        let [PeerBody::Repair(request), PeerBody::Repair(response)] = &peers.sent[..] else {
            panic!("{:?}", peers.sent)
        };
        assert_eq!(*request, fetch);
        assert!(
            matches!(response, RepairMessage::Missing(report) if !report.reason.is_absent_or_torn()),
            "{response:?}"
        );
    }
}
