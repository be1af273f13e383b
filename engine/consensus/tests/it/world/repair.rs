//! The shard's part in repairing damaged entries.

use super::disk::Stored;
use super::{Body, Packet, World, changes};
use tidelog_consensus::{Base, DamagedRange, Entries, Input, Member, RepairMessage};
use tidelog_types::{EntryMeta, Index, NodeId, Position};

impl World {
    /// A request for damaged entries arrives, or its answer.
    pub(super) fn deliver_repair(
        &mut self,
        from: u64,
        to: u64,
        numbers: (Position, Position),
        repair: RepairMessage,
        (entries, base): (&[Stored], Option<&Base>),
    ) {
        let back = (numbers.1, numbers.0);
        match repair {
            RepairMessage::FetchBase { removed } => {
                let base = self.node(to).replica.as_ref().and_then(|replica| replica.base(removed));
                let message = Body::Repair(RepairMessage::Base);
                if base.is_some() {
                    let packet =
                        Packet { from: to, to: from, numbers: back, message, entries: Vec::new(), base };
                    self.wire.push(packet);
                }
            }
            RepairMessage::Base => {
                let base = base.expect("it travels beside the message");
                self.input(to, &[], |replica, clock, effects| {
                    replica.handle(clock, Input::Base(base), effects)
                });
            }
            RepairMessage::Fetch { generation, first, last } => {
                let Some(replica) = &self.node(to).replica else { return };
                let mut start = first;
                let message = match replica.intact_run(first, last, generation) {
                    Some((first, last)) => {
                        start = first;
                        RepairMessage::Fetched { generation, first, count: last.0 - first.0 + 1 }
                    }
                    None => {
                        let damaged = !replica.log().denies(Position::new(first, generation));
                        RepairMessage::Missing {
                            generation,
                            first,
                            damaged,
                            promised: self.node(to).disk.hard_state.0,
                        }
                    }
                };
                let count = if let RepairMessage::Fetched { count, .. } = message { count } else { 0 };
                let disk = &self.node(to).disk;
                let entries =
                    (start.0..start.0 + count).map(|i| disk.entry(Index(i)).unwrap().clone()).collect();
                let message = Body::Repair(message);
                let packet = Packet { from: to, to: from, numbers: back, message, entries, base: None };
                self.checker.sent(&packet, &self.nodes[&to].disk, &self.event);
                self.wire.push(packet);
            }
            RepairMessage::Fetched { .. } => {
                let metas: Vec<EntryMeta> = entries.iter().map(|e| e.meta).collect();
                let changes = changes(entries);
                self.input(to, entries, |replica, clock, effects| {
                    replica.handle(
                        clock,
                        Input::Repair(Entries { metas: &metas, changes: &changes, base: None }),
                        effects,
                    )
                });
            }
            RepairMessage::Missing { generation, first, damaged, promised } => {
                self.input(to, &[], |replica, clock, effects| {
                    if !damaged {
                        let entry = Position::new(first, generation);
                        replica.handle(
                            clock,
                            Input::Denied(Member { node: NodeId(from), added: numbers.0 }, entry, promised),
                            effects,
                        );
                    }
                });
            }
        }
    }

    /// The bytes of a durable entry are lost, and the node notices if it is up.
    pub fn rot(&mut self, id: u64, index: u64) -> bool {
        let index = Index(index);
        let disk = &mut self.node_mut(id).disk;
        let Some(entry) = disk.entry(index).cloned() else { return false };
        let same = disk.durable.get(usize::try_from(index.0).unwrap() - 1) == Some(&entry);
        let rotted = same && disk.rot(index);
        if rotted && self.is_up(id) {
            let range =
                DamagedRange { first: index, last: index, generation: entry.meta.position.generation };
            self.input(id, &[], |replica, clock, effects| {
                replica.handle(clock, Input::Damaged(range), effects)
            });
        }
        rotted
    }

    /// Asks a peer for the first damaged entries. Returns false if there are none.
    pub fn fetch(&mut self, id: u64, peer: u64) -> bool {
        self.fetch_from(id, peer, Index(1))
    }

    /// Like `fetch`, for damage at or after `from`.
    pub fn fetch_from(&mut self, id: u64, peer: u64, from: Index) -> bool {
        let replica = self.node(id).replica.as_ref();
        let helper =
            replica.and_then(|r| r.repair_sources().into_iter().find(|helper| helper.node.0 == peer));
        let wanted = replica.and_then(|replica| replica.repair_wanted(from));
        let Some(DamagedRange { first, last, generation }) = wanted else { return false };
        let message = Body::Repair(RepairMessage::Fetch { generation, first, last });
        let numbers = (self.node(id).disk.added, helper.map_or(Position::ZERO, |helper| helper.added));
        self.wire.push(Packet { from: id, to: peer, numbers, message, entries: Vec::new(), base: None });
        true
    }

    /// Asks a peer for a base, if that would bring back something lost.
    pub fn fetch_base(&mut self, id: u64, peer: u64) -> bool {
        let replica = self.node(id).replica.as_ref();
        let helper =
            replica.and_then(|r| r.repair_sources().into_iter().find(|helper| helper.node.0 == peer));
        let (Some(removed), Some(helper)) = (replica.and_then(|r| r.base_wanted()), helper) else {
            return false;
        };
        let message = Body::Repair(RepairMessage::FetchBase { removed });
        let numbers = (self.node(id).disk.added, helper.added);
        self.wire.push(Packet { from: id, to: peer, numbers, message, entries: Vec::new(), base: None });
        true
    }

    /// Node `id` has fetched the snapshot that `peer` took last. False if there is none, or it is of no use.
    pub fn install(&mut self, id: u64, peer: u64) -> bool {
        let Some(meta) = self.node(peer).disk.snapshot_taken() else { return false };
        let taken = self.input(id, &[], |replica, clock, effects| {
            replica.handle(clock, Input::Snapshot(NodeId(peer), &meta), effects)
        });
        taken == Some(true)
    }

    /// Destroys the bytes of a durable base, as a bad sector would.
    pub fn rot_base(&mut self, id: u64) -> bool {
        self.node_mut(id).disk.rot_base()
    }
}
