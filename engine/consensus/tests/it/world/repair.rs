//! Simulates the shard's part in repairing corrupt entries from peers.
//!
//! A peer responds with the requested entries, or reports them as missing. Unless the entries are merely corrupt there,
//! that report is a *denial*: it says that they are not in the peer's log. A replica can also request a *snapshot
//! point*, the metadata that replaces the removed start of a log.

use super::disk::StoredEntry;
use super::{Body, Packet, World, reconfigurations};
use tidelog_consensus::{CorruptRange, Entries, Input, Member, RepairMessage, SnapshotPoint};
use tidelog_types::{EntryMeta, Index, NodeId, Position};

impl World {
    /// Delivers a repair request or its response.
    pub(super) fn deliver_repair(
        &mut self,
        from: u64,
        to: u64,
        added_at: (Position, Position),
        repair: RepairMessage,
        (entries, snapshot_point): (&[StoredEntry], Option<&SnapshotPoint>),
    ) {
        let reply_added_at = (added_at.1, added_at.0);
        match repair {
            RepairMessage::FetchSnapshotPoint { removed: last_removed } => {
                let snapshot_point =
                    self.node(to).replica.as_ref().and_then(|replica| replica.snapshot_point(last_removed));
                let message = Body::Repair(RepairMessage::SnapshotPoint);
                if snapshot_point.is_some() {
                    let packet = Packet {
                        from: to,
                        to: from,
                        added_at: reply_added_at,
                        message,
                        entries: Vec::new(),
                        snapshot_point,
                    };
                    self.wire.push(packet);
                }
            }
            RepairMessage::SnapshotPoint => {
                let snapshot_point = snapshot_point.expect("the packet carries the snapshot point");
                self.input(to, &[], |replica, clock, effects| {
                    replica.handle(clock, Input::SnapshotPoint(snapshot_point), effects)
                });
            }
            RepairMessage::Fetch { generation, first, last } => {
                let Some(replica) = &self.node(to).replica else { return };
                let mut first_sent = first;
                let message = match replica.intact_range(first, last, generation) {
                    Some((first, last)) => {
                        first_sent = first;
                        RepairMessage::Fetched { generation, first, count: last.0 - first.0 + 1 }
                    }
                    None => {
                        let is_corrupt = !replica.log().denies(Position::new(first, generation));
                        RepairMessage::Missing {
                            generation,
                            first,
                            corrupt: is_corrupt,
                            durable_generation: self.node(to).disk.hard_state.0,
                        }
                    }
                };
                let count = if let RepairMessage::Fetched { count, .. } = message { count } else { 0 };
                let disk = &self.node(to).disk;
                let entries = (first_sent.0..first_sent.0 + count)
                    .map(|i| disk.entry(Index(i)).unwrap().clone())
                    .collect();
                let message = Body::Repair(message);
                let packet = Packet {
                    from: to,
                    to: from,
                    added_at: reply_added_at,
                    message,
                    entries,
                    snapshot_point: None,
                };
                self.checker.check_packet(&packet, &self.nodes[&to].disk, &self.event);
                self.wire.push(packet);
            }
            RepairMessage::Fetched { .. } => {
                let metas: Vec<EntryMeta> = entries.iter().map(|e| e.meta).collect();
                let changes = reconfigurations(entries);
                self.input(to, entries, |replica, clock, effects| {
                    replica.handle(
                        clock,
                        Input::Repair(Entries { metas: &metas, changes: &changes, snapshot_point: None }),
                        effects,
                    )
                });
            }
            RepairMessage::Missing { generation, first, corrupt: is_corrupt, durable_generation } => {
                self.input(to, &[], |replica, clock, effects| {
                    if !is_corrupt {
                        let entry = Position::new(first, generation);
                        replica.handle(
                            clock,
                            Input::Denied(
                                Member { node: NodeId(from), added_at: added_at.0 },
                                entry,
                                durable_generation,
                            ),
                            effects,
                        );
                    }
                });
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
        if was_corrupted && self.is_up(id) {
            let range =
                CorruptRange { first: index, last: index, generation: entry.meta.position.generation };
            self.input(id, &[], |replica, clock, effects| {
                replica.handle(clock, Input::Corrupt(range), effects)
            });
        }
        was_corrupted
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
        let range = replica.and_then(|replica| replica.next_range_to_repair(from));
        let Some(CorruptRange { first, last, generation }) = range else { return false };
        let message = Body::Repair(RepairMessage::Fetch { generation, first, last });
        let added_at = (self.node(id).disk.added_at, source.map_or(Position::ZERO, |source| source.added_at));
        self.wire.push(Packet {
            from: id,
            to: peer,
            added_at,
            message,
            entries: Vec::new(),
            snapshot_point: None,
        });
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
        let message = Body::Repair(RepairMessage::FetchSnapshotPoint { removed: last_removed });
        let added_at = (self.node(id).disk.added_at, source.added_at);
        self.wire.push(Packet {
            from: id,
            to: peer,
            added_at,
            message,
            entries: Vec::new(),
            snapshot_point: None,
        });
        true
    }

    /// Installs on node `id` the last snapshot that `peer` took. Returns false if there is none, or if it is rejected.
    pub fn install(&mut self, id: u64, peer: u64) -> bool {
        let Some(meta) = self.node(peer).disk.own_snapshot_meta() else { return false };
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
