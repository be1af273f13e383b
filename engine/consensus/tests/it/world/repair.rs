//! Simulates the shard's part in repairing corrupt entries from peers. The replica's own [`RepairPlanner`] decides what
//! is requested, unless a transcript sends a request itself.
//!
//! A peer responds with the requested entries, or reports them as missing. Unless the entries are merely corrupt there,
//! that report is a denial. A replica can also request a snapshot point.

use super::disk::{StoredEntry, entry_range};
use super::machine::Machine;
use super::{Body, World, packet, reconfigurations};
use tidelog_consensus::{
    CorruptRange, Entries, Input, MachineProgress, Member, RepairMessage, RepairPlanner, RepairStep,
    SnapshotPoint,
};
use tidelog_types::{EntryMeta, Index, Monotonic, NodeId, Position};

impl World {
    /// Calls the repair planner of node `id`, and applies the resulting effects.
    fn plan_repairs<T>(
        &mut self,
        id: u64,
        entries: &[StoredEntry],
        call: impl FnOnce(&mut RepairPlanner, RepairStep<'_>) -> T,
    ) -> Option<T> {
        self.node_input(id, entries, |node, clock, effects| {
            let replica = node.replica.as_mut().expect("the node is up");
            let machine = node.machine.as_ref().map(Machine::progress);
            call(
                &mut node.repairs,
                RepairStep { replica, machine, clock, effects, budget: &mut node.fetch_budget },
            )
        })
    }

    fn send_repair(&mut self, from: u64, to: Member, message: RepairMessage, entries: Vec<StoredEntry>) {
        if let RepairMessage::Missing(report) = &message {
            self.check_report(from, report);
        }
        let disk = &self.nodes[&from].disk;
        let packet = packet(from, disk.added_at, to, Body::Repair(message), entries);
        self.checker.check_packet(&packet, disk, &self.event);
        self.wire.push(packet);
    }

    /// The time at which node `id` sends its next repair request.
    pub(super) fn repair_deadline(&self, id: u64) -> Option<Monotonic> {
        self.node(id).repairs.deadline(self.node(id).replica.as_ref()?)
    }

    /// Lets node `id` send the repair requests that are due.
    pub fn poll_repairs(&mut self, id: u64) {
        if self
            .node(id)
            .replica
            .as_ref()
            .is_none_or(|replica| !replica.log().is_corrupt() && replica.needed_snapshot_point().is_none())
        {
            return;
        }
        self.plan_repairs(id, &[], RepairPlanner::give_up_torn_tail);
        if let Some((request, sources)) = self.plan_repairs(id, &[], RepairPlanner::next_fetch).flatten() {
            sources.into_iter().for_each(|source| self.send_repair(id, source, request.clone(), Vec::new()));
        }
        let now = self.now;
        let node = self.node_mut(id);
        if let Some(replica) = &node.replica
            && node.repairs.is_snapshot_point_fetch_due(replica, now)
            && let Some((request, source)) = node.repairs.next_snapshot_point_fetch(replica, now)
        {
            self.send_repair(id, source, request, Vec::new());
        }
    }

    /// Delivers a repair request or its response.
    pub(super) fn deliver_repair(
        &mut self,
        from: Member,
        to: u64,
        repair: RepairMessage,
        entries: &[StoredEntry],
        snapshot_point: Option<&SnapshotPoint>,
    ) {
        let node = self.node(to);
        let Some(replica) = &node.replica else { return };
        match repair {
            RepairMessage::FetchSnapshotPoint { removed } => {
                let Some(snapshot_point) = replica.snapshot_point(removed) else { return };
                self.send_repair(to, from, RepairMessage::SnapshotPoint, Vec::new());
                self.wire.last_mut().expect("a packet was just sent").snapshot_point = Some(snapshot_point);
            }
            RepairMessage::SnapshotPoint => {
                let snapshot_point = snapshot_point.expect("the packet carries the snapshot point");
                self.input(to, &[], |replica, clock, effects| {
                    replica.handle(clock, Input::SnapshotPoint(snapshot_point), effects)
                });
            }
            RepairMessage::Fetch { generation, first, last } => {
                let Some((first, last)) = replica.durability().intact_range(first, last, generation) else {
                    let applied =
                        MachineProgress::applied_at_most(node.machine.as_ref().map(Machine::progress));
                    let response = RepairMessage::Missing(
                        replica.report_missing(Position::new(first, generation), applied),
                    );
                    return self.send_repair(to, from, response, Vec::new());
                };
                let entries =
                    Vec::from_iter((first.0..=last.0).map(|i| node.disk.entry(Index(i)).unwrap().clone()));
                let response = RepairMessage::Fetched { generation, first, count: entries.len() as u64 };
                self.send_repair(to, from, response, entries);
            }
            RepairMessage::Fetched { generation, first, count } => {
                let first = Position::new(first, generation);
                let metas: Vec<EntryMeta> = entries.iter().map(|e| e.meta).collect();
                if node.repairs.accepts(replica, first, count, &metas) {
                    let changes = reconfigurations(entries);
                    let fetched = Entries { metas: &metas, changes: &changes, snapshot_point: None };
                    self.plan_repairs(to, entries, |planner, step| {
                        planner.on_fetched(step, from, first, fetched)
                    });
                }
            }
            RepairMessage::Missing(report) => {
                self.plan_repairs(to, &[], |planner, step| planner.on_missing(step, from, report));
                self.plan_repairs(to, &[], RepairPlanner::give_up_torn_tail);
            }
        }
    }

    /// Corrupts the bytes of a durable entry. The node notices immediately if it is up.
    pub fn corrupt_entry(&mut self, id: u64, index: u64) -> bool {
        let index = Index(index);
        let disk = &mut self.node_mut(id).disk;
        let Some(entry) = disk.entry(index).cloned() else { return false };
        let is_durable = disk.durable.get(usize::try_from(index.0).unwrap() - 1) == Some(&entry);
        let was_corrupted = is_durable && disk.corrupt_entry(index);
        if was_corrupted {
            self.plan_repairs(id, &[], |planner, step| {
                planner.mark_corrupt(step, entry_range(entry.meta.position))
            });
        }
        was_corrupted
    }

    /// Lets a read fail on an entry that the node already knows to be corrupt. Returns false if there is no such entry.
    pub fn read_corrupt_entry(&mut self, id: u64, index: u64) -> bool {
        let disk = &self.node_mut(id).disk;
        let entry = disk.entry(Index(index)).filter(|_| disk.is_corrupt(Index(index)));
        let Some(range) = entry.map(|entry| entry_range(entry.meta.position)) else { return false };
        self.plan_repairs(id, &[], |planner, step| planner.mark_corrupt(step, range));
        true
    }

    /// Lets leader `id` propose the removal of its first corrupt entries, which it must do if a trim has removed all
    /// their records and nothing else is in progress.
    pub fn release_corrupt_entries(&mut self, id: u64) {
        let node = self.node(id);
        let Some(replica) = node.replica.as_ref().filter(|replica| replica.is_leader()) else { return };
        let (disk, state, marks) = (&node.disk, replica.state(), replica.watermarks());
        let is_idle = marks.high_water == marks.last
            && disk.pending_count() == 0
            && replica.status().transferring_to.is_none()
            && !(state.is_restoring() || state.is_deleted() || state.carried().is_some());
        let retained = (replica.durability().log_start().max(marks.low_water).0..=marks.last.0).map(Index);
        let next_intact = retained.skip_while(|i| !disk.is_corrupt(*i)).find(|i| !disk.is_corrupt(*i));
        let is_trimmed = next_intact
            .and_then(|index| disk.entry(index))
            .is_some_and(|entry| entry.meta.offset <= state.start() && state.start().0 > 0);
        let entry = replica.entry_after_trimmed_corruption().and_then(|index| disk.entry(index));
        let proposed = entry.map(|entry| entry.meta).and_then(|entry| {
            self.input(id, &[], |replica, clock, effects| {
                replica.release_trimmed_before(clock, &entry, effects)
            })?
        });
        assert!(
            proposed.is_some() || !(is_idle && is_trimmed),
            "invariant 18, {}: leader {id} retains a corrupt entry whose records are trimmed",
            self.event
        );
    }

    /// Requests the first corrupt entries from a peer. Returns false if there are none.
    pub fn fetch(&mut self, id: u64, peer: u64) -> bool {
        self.fetch_from(id, peer, Index(1))
    }

    /// Like `fetch`, but for corrupt entries at or after `from`.
    pub fn fetch_from(&mut self, id: u64, peer: u64, from: Index) -> bool {
        let replica = self.node(id).replica.as_ref();
        let source = replica
            .and_then(|replica| replica.repair_sources().into_iter().find(|source| source.node.0 == peer));
        let range = replica.and_then(|replica| replica.durability().next_range_to_repair(from));
        let Some(CorruptRange { first, last, generation }) = range else { return false };
        let source = source.unwrap_or(Member { node: NodeId(peer), added_at: Position::ZERO });
        self.send_repair(id, source, RepairMessage::Fetch { generation, first, last }, Vec::new());
        true
    }

    /// Requests a snapshot point from a peer, if that would recover lost state.
    pub fn fetch_snapshot_point(&mut self, id: u64, peer: u64) -> bool {
        let replica = self.node(id).replica.as_ref();
        let source = replica
            .and_then(|replica| replica.repair_sources().into_iter().find(|source| source.node.0 == peer));
        let (Some(last_removed), Some(source)) =
            (replica.and_then(|replica| replica.needed_snapshot_point()), source)
        else {
            return false;
        };
        self.send_repair(id, source, RepairMessage::FetchSnapshotPoint { removed: last_removed }, Vec::new());
        true
    }

    /// Installs on node `id` the last snapshot that `peer` took. Returns false if there is none, or if it is rejected.
    pub fn install(&mut self, id: u64, peer: u64) -> bool {
        let Some(meta) = self.node(peer).disk.snapshot_meta() else { return false };
        self.node_mut(id).disk.store_snapshot(&meta);
        let installed = self.input(id, &[], |replica, clock, effects| {
            replica.handle(clock, Input::Snapshot(NodeId(peer), &meta), effects)
        });
        installed == Some(true)
    }

    /// Corrupts the bytes of a durable snapshot point, as a bad sector would.
    pub fn corrupt_snapshot_point(&mut self, id: u64) -> bool {
        self.node_mut(id).disk.corrupt_snapshot_point()
    }
}
