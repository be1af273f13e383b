//! Chooses the records of the unconfirmed tail that recovery rewrites, and the entries from which they are indexed anew.
//!
//! Replay has already applied the whole tail, so a record must not be rewritten if a later record of the tail has
//! discarded its effect:
//! - A *reset* discards a partition's entries, so the records before the partition's last reset are obsolete, except
//!   for its hard state and its `Created` record.
//! - A snapshot point is a reset too, but the replica is still the one that joined, so its last membership record is
//!   preserved. So is the last `Joined` record, so that the WAL still says which replica has left.
//! - A `Forget` record deletes a partition, so all of the partition's earlier records are obsolete, even its hard
//!   state.
//! - A `CatalogMark` record belongs to no partition, so it is never obsolete.
//!
//! [`TailRecords`] does no I/O, and knows nothing about the WAL before the tail.

use crate::format::BatchHeader;
use crate::scan::salvage::{SalvagedContent, SalvagedItem};
use crate::scan::scanner::records_of;
use crate::state::log_state::is_checkpoint_record;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::{Generation, Index, PartitionId, RecordHeader, RecordKind};

/// The kinds of records that discard a partition's entries.
const RESET_KINDS: [RecordKind; 4] =
    [RecordKind::Joined, RecordKind::Left, RecordKind::SnapshotPoint, RecordKind::Forget];

/// A batch of the unconfirmed tail, in memory.
pub(super) enum LoadedBatch {
    Valid { bytes: Vec<u8>, header: BatchHeader },
    Invalid { bytes: Vec<u8>, items: Vec<SalvagedItem> },
}

/// A record that recovery rewrites.
pub(super) enum TailRecord<'a> {
    /// A new entry or a control record of a valid batch, with its encoding.
    Intact(RecordHeader, &'a [u8]),
    /// The copy of a moved entry in a valid batch, with its encoding.
    Moved(RecordHeader, &'a [u8]),
    /// An item of an invalid batch.
    Salvaged { batch_bytes: &'a [u8], item: &'a SalvagedItem },
}

/// The last entry of a partition that the tail leaves unchanged.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct RewindPoint {
    pub(super) partition: PartitionId,
    pub(super) index: Index,
    /// The entry's generation, if the tail states it.
    pub(super) generation: Option<Generation>,
}

/// The position of a record or a salvaged item in the tail. Slots compare in the order of the WAL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    batch: usize,
    record: usize,
}

/// The records of the unconfirmed tail.
pub(super) struct TailRecords {
    batches: Vec<LoadedBatch>,
    /// The last record of each partition that has one of the [`RESET_KINDS`].
    resets: BTreeMap<PartitionId, Slot>,
    /// The last `Joined` or `Left` record of each partition.
    membership_changes: BTreeMap<PartitionId, Slot>,
    /// The last `Joined` record of each partition.
    joins: BTreeMap<PartitionId, Slot>,
    /// The last `Forget` record of each partition.
    forgets: BTreeMap<PartitionId, Slot>,
}

impl TailRecords {
    pub(super) fn new(batches: Vec<LoadedBatch>) -> TailRecords {
        TailRecords {
            resets: last_records_of_kinds(&batches, &RESET_KINDS),
            membership_changes: last_records_of_kinds(&batches, &[RecordKind::Joined, RecordKind::Left]),
            joins: last_records_of_kinds(&batches, &[RecordKind::Joined]),
            forgets: last_records_of_kinds(&batches, &[RecordKind::Forget]),
            batches,
        }
    }

    /// The rewind point of each partition whose entries the tail affects, in the order of the first such record.
    pub(super) fn rewind_points(&self) -> Vec<RewindPoint> {
        let mut points = Vec::new();
        let mut rewound_partitions = BTreeSet::new();
        let mut visit = |slot, partition, last_retained| {
            if let Some((index, generation)) = last_retained
                && !self.is_discarded_by_reset(slot, partition)
                && rewound_partitions.insert(partition)
            {
                points.push(RewindPoint { partition, index, generation });
            }
        };
        for (batch_index, batch) in self.batches.iter().enumerate() {
            match batch {
                LoadedBatch::Valid { bytes, header } => {
                    // Moved entries are only copies and do not change the log, so they cause no rewind.
                    let mut moved_remaining = 0;
                    for (slot, (_, record, _, _)) in slots(batch_index).zip(records_of(bytes, header)) {
                        match record.kind {
                            RecordKind::Moved => moved_remaining = record.index.0,
                            kind if kind.is_entry() && moved_remaining > 0 => moved_remaining -= 1,
                            _ => visit(slot, record.partition, last_unaffected(&record)),
                        }
                    }
                }
                LoadedBatch::Invalid { items, .. } => {
                    for (slot, item) in slots(batch_index).zip(items) {
                        visit(slot, item.partition, last_unaffected_by_salvaged(item));
                    }
                }
            }
        }
        points
    }

    /// The records that are not obsolete, in their original order.
    pub(super) fn needed(&self) -> impl Iterator<Item = TailRecord<'_>> {
        self.batches.iter().enumerate().flat_map(|(batch_index, batch)| match batch {
            LoadedBatch::Valid { bytes, header } => self.needed_records(batch_index, bytes, header),
            LoadedBatch::Invalid { bytes, items } => self.needed_items(batch_index, bytes, items),
        })
    }

    /// The records of a valid batch that are not obsolete.
    fn needed_records<'a>(
        &self,
        batch_index: usize,
        bytes: &'a [u8],
        header: &BatchHeader,
    ) -> Vec<TailRecord<'a>> {
        let mut needed = Vec::new();
        // The copies that the last `Moved` record has announced: those seen so far, and the number still to come.
        let mut moved_entries = Vec::new();
        let mut moved_remaining = 0;
        for (slot, (_, record, _, encoded)) in slots(batch_index).zip(records_of(bytes, header)) {
            let is_obsolete = self.is_obsolete(slot, record.partition, Some(record.kind));
            match record.kind {
                // Padding and checkpoint records are not copied, because new ones are written when they are needed.
                kind if kind == RecordKind::Pad || is_checkpoint_record(kind) => {}
                RecordKind::Moved => moved_remaining = record.index.0,
                kind if kind.is_entry() && moved_remaining > 0 => {
                    moved_remaining -= 1;
                    if !is_obsolete {
                        moved_entries.push(TailRecord::Moved(record, encoded));
                    }
                }
                _ if is_obsolete => {}
                _ => needed.push(TailRecord::Intact(record, encoded)),
            }
            if moved_remaining == 0 {
                needed.append(&mut moved_entries);
            }
        }
        needed
    }

    /// The items of an invalid batch that are not obsolete.
    fn needed_items<'a>(
        &self,
        batch_index: usize,
        batch_bytes: &'a [u8],
        items: &'a [SalvagedItem],
    ) -> Vec<TailRecord<'a>> {
        slots(batch_index)
            .zip(items)
            .filter(|(slot, item)| !self.is_obsolete(*slot, item.partition, control_kind(item)))
            .map(|(_, item)| TailRecord::Salvaged { batch_bytes, item })
            .collect()
    }

    /// Whether a later record has discarded the effect of the record at `slot`. `kind` is `None` for salvaged entries.
    fn is_obsolete(&self, slot: Slot, partition: PartitionId, kind: Option<RecordKind>) -> bool {
        let order_to_forget = self.forgets.get(&partition).map(|forget| slot.cmp(forget));
        match (kind, order_to_forget) {
            (Some(RecordKind::CatalogMark), _) | (_, Some(Ordering::Equal)) => false,
            (_, Some(Ordering::Less)) => true,
            (Some(RecordKind::HardState | RecordKind::Created), _) => false,
            _ => self.is_discarded_by_reset(slot, partition),
        }
    }

    /// Whether `slot` is before the partition's last reset, and is not one of the preserved membership records.
    fn is_discarded_by_reset(&self, slot: Slot, partition: PartitionId) -> bool {
        let is_before_reset = self.resets.get(&partition).is_some_and(|reset| slot < *reset);
        let is_last_membership_change = self.membership_changes.get(&partition) == Some(&slot);
        let is_last_join = self.joins.get(&partition) == Some(&slot);
        is_before_reset && !is_last_membership_change && !is_last_join
    }
}

/// The slots of a batch, in order.
fn slots(batch: usize) -> impl Iterator<Item = Slot> {
    (0..).map(move |record| Slot { batch, record })
}

/// For each partition, the slot of its last control record of one of `kinds`.
fn last_records_of_kinds(batches: &[LoadedBatch], kinds: &[RecordKind]) -> BTreeMap<PartitionId, Slot> {
    let mut last_slots = BTreeMap::new();
    for (batch_index, batch) in batches.iter().enumerate() {
        match batch {
            LoadedBatch::Valid { bytes, header } => {
                for (slot, (_, record, _, _)) in slots(batch_index).zip(records_of(bytes, header)) {
                    if kinds.contains(&record.kind) {
                        last_slots.insert(record.partition, slot);
                    }
                }
            }
            LoadedBatch::Invalid { items, .. } => {
                for (slot, item) in slots(batch_index).zip(items) {
                    if control_kind(item).is_some_and(|kind| kinds.contains(&kind)) {
                        last_slots.insert(item.partition, slot);
                    }
                }
            }
        }
    }
    last_slots
}

/// The kind of a salvaged control record, or `None` for entries.
fn control_kind(item: &SalvagedItem) -> Option<RecordKind> {
    match &item.content {
        SalvagedContent::Control(record) | SalvagedContent::ControlWithPayload { record, .. } => {
            Some(record.kind)
        }
        SalvagedContent::Entry { .. } | SalvagedContent::Corrupt { .. } => None,
    }
}

/// The index of the last entry that `record` leaves unchanged, with its generation if the record states it. Returns
/// `None` if the record affects no entry.
fn last_unaffected(record: &RecordHeader) -> Option<(Index, Option<Generation>)> {
    match record.kind {
        kind if RESET_KINDS.contains(&kind) => Some((Index::ZERO, Some(Generation::ZERO))),
        RecordKind::Truncate => Some((record.index, Some(record.generation))),
        RecordKind::Lost | RecordKind::LostConfiguration => Some((record.index.prev(), None)),
        kind if kind.is_entry() => Some((record.index.prev(), Some(record.prev_generation))),
        _ => None,
    }
}

/// Like [`last_unaffected`], for a salvaged item.
fn last_unaffected_by_salvaged(item: &SalvagedItem) -> Option<(Index, Option<Generation>)> {
    match &item.content {
        SalvagedContent::Control(record) | SalvagedContent::ControlWithPayload { record, .. } => {
            last_unaffected(record)
        }
        SalvagedContent::Entry { record, moved, .. } => last_unaffected(record).filter(|_| !moved),
        SalvagedContent::Corrupt { first, moved, .. } => (!moved).then(|| (first.prev(), None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::BATCH_HEADER_BYTES;
    use crate::recovery::fixtures::{PARTITION, batch_header, control, entry};
    use RecordKind::{CatalogMark, Created, Data, Forget, HardState, Joined, Left, Moved, SnapshotPoint};
    use tidelog_types::Lsn;

    fn valid(records: &[(RecordHeader, Vec<u8>)]) -> LoadedBatch {
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        bytes.extend(records.iter().flat_map(|(_, encoded)| encoded));
        let header = BatchHeader {
            footer_offset: bytes.len() as u32,
            record_count: records.len() as u32,
            ..batch_header(Lsn(0))
        };
        LoadedBatch::Valid { bytes, header }
    }

    fn invalid(content: SalvagedContent) -> LoadedBatch {
        LoadedBatch::Invalid {
            bytes: Vec::new(),
            items: vec![SalvagedItem { partition: PARTITION, content }],
        }
    }

    fn corrupt_entry(index: u64, moved: bool) -> SalvagedContent {
        let index = Index(index);
        SalvagedContent::Corrupt {
            first: index,
            last: index,
            generation: Generation(1),
            moved,
            kind: Data,
            headers: Vec::new(),
        }
    }

    /// The kinds of the records that are rewritten, with `Moved` for the copy of an entry.
    fn needed_kinds(tail: &TailRecords) -> Vec<RecordKind> {
        let kind = |record| match record {
            TailRecord::Intact(header, _) => header.kind,
            TailRecord::Moved(..) => Moved,
            TailRecord::Salvaged { item, .. } => control_kind(item).unwrap_or(Data),
        };
        tail.needed().map(kind).collect()
    }

    fn rewind_point(index: u64, generation: Option<u64>) -> RewindPoint {
        RewindPoint { partition: PARTITION, index: Index(index), generation: generation.map(Generation) }
    }

    #[test]
    fn each_partition_is_rewound_to_the_entry_before_its_first_change() {
        let other_partition = PartitionId(2);
        let other_entry = RecordHeader { partition: other_partition, ..entry(3).0 };
        let other_entry = (other_entry, other_entry.with_payload(b"payload"));
        let tail = TailRecords::new(vec![
            valid(&[control(HardState, 0), entry(5), other_entry]),
            valid(&[entry(6)]),
        ]);
        let other_point = RewindPoint { partition: other_partition, ..rewind_point(2, Some(1)) };
        assert_eq!(tail.rewind_points(), [rewind_point(4, Some(1)), other_point]);
        assert_eq!(needed_kinds(&tail), [HardState, Data, Data, Data]);
    }

    #[test]
    fn moved_entries_are_rewritten_but_cause_no_rewind() {
        let tail = TailRecords::new(vec![
            valid(&[control(Moved, 2), entry(2), entry(3)]),
            invalid(corrupt_entry(4, true)),
            invalid(corrupt_entry(9, false)),
        ]);
        assert_eq!(tail.rewind_points(), [rewind_point(8, None)]);
        assert_eq!(needed_kinds(&tail), [Moved, Moved, Data, Data]);
    }

    #[test]
    fn reset_discards_entries_but_not_hard_state_or_creation() {
        let tail = TailRecords::new(vec![
            valid(&[control(Created, 0), control(HardState, 0), entry(5), control(Moved, 1), entry(2)]),
            invalid(corrupt_entry(6, false)),
            invalid(SalvagedContent::Control(control(SnapshotPoint, 20).0)),
            valid(&[entry(21)]),
        ]);
        assert_eq!(tail.rewind_points(), [rewind_point(0, Some(0))]);
        assert_eq!(needed_kinds(&tail), [Created, HardState, SnapshotPoint, Data]);
    }

    #[test]
    fn reset_preserves_last_join_and_last_membership_change() {
        let records = [Joined, Left, Joined, Left, SnapshotPoint].map(|kind| control(kind, 1));
        assert_eq!(needed_kinds(&TailRecords::new(vec![valid(&records)])), [Joined, Left, SnapshotPoint]);
    }

    #[test]
    fn forget_discards_every_earlier_record_except_catalog_mark() {
        let records =
            [Created, HardState, Joined, CatalogMark, Forget, HardState].map(|kind| control(kind, 1));
        assert_eq!(needed_kinds(&TailRecords::new(vec![valid(&records)])), [CatalogMark, Forget, HardState]);
    }
}
