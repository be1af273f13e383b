//! Replaying the WAL: from records, in order, to the state of each partition.
//!
//! Replay begins empty or with a checkpoint's content; both lead to the same state. A record that contradicts the
//! records before it is an error and is never repaired. Batches are judged before they are replayed.

use crate::error::OpenError;
use crate::format::{BatchHeader, Boundary, CheckpointEnd, FormatError};
use crate::index::partition::SegmentRefCounts;
use crate::index::partitions::PartitionIndexes;
use crate::index::span::EntryLocation;
use crate::scan::salvage::{LostEntries, PieceKind, SalvagedItem as Part, damaged_range};
use crate::scan::scanner::{SegmentSource, records_of};
use crate::segment::table::SegmentTable;
use crate::state::checkpoint::CheckpointContent;
use crate::state::checkpoint::StoredCheckpoint;
use crate::state::replay::Replay;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use tidelog_types::{Index, Lsn, NodeId, PartitionId, Position, RecordHeader, RecordKind};

/// An invalid batch, with the bytes that could be read.
#[derive(Debug)]
pub(crate) struct InvalidBatch<'b> {
    pub(crate) file: &'b Path,
    /// Its offset in the file, and its position.
    pub(crate) offset: u64,
    pub(crate) lsn: Lsn,
    pub(crate) bytes: &'b [u8],
    /// Whether the batch was never proven durable.
    pub(crate) suspect: bool,
}

/// The payload of a base or an origin, or `None` if it is damaged.
fn intact_payload(payload: &[u8]) -> Option<&[u8]> {
    (!payload.is_empty()).then_some(payload)
}

/// Whether records of this kind are parts of checkpoints.
pub(crate) fn is_local(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::CheckpointChunk | RecordKind::CheckpointEnd)
}

/// The replayed state.
#[derive(Debug, Default)]
pub(crate) struct ReplayedState {
    pub(crate) partitions: PartitionIndexes,
    pub(crate) files: SegmentTable,
    /// The last catalog mark of the shard.
    pub(crate) catalog_mark: Position,
    /// The two checkpoints that batch headers named last.
    pub(crate) named: (Lsn, Lsn),
    /// The checkpoints seen so far, by the batch that holds their end record.
    ends: BTreeMap<Lsn, StoredCheckpoint>,
    /// Partitions whose hard state or marks are known only from the spans of an invalid batch.
    pub(crate) adopted: BTreeSet<PartitionId>,
    /// Files that the checkpoint lists but that do not exist. They were reclaimed or lost.
    pub(crate) gone: BTreeSet<Lsn>,
}

impl ReplayedState {
    /// Loads a checkpoint, whose files must be in `files` already.
    pub(crate) fn load(
        &mut self,
        kept: StoredCheckpoint,
        content: CheckpointContent,
        replay: &mut dyn Replay,
    ) {
        self.named = (kept.batch, content.older.map_or(Lsn(0), |k| k.batch));
        self.catalog_mark = content.catalog_mark;
        self.ends.insert(kept.batch, kept);
        self.ends.extend(content.older.map(|k| (k.batch, k)));
        self.files.use_sorted_until(content.next_sorted);
        for (id, mut log, state) in content.partitions {
            log.spans.iter().for_each(|s| self.files.hold(s.lsn));
            log.refs.iter().for_each(|r| self.files.add_ref(r, false));
            log.trim(log.low_water, &mut self.files);
            replay.checkpoint(id, &state);
            self.partitions.insert(id, log);
        }
        for base in Vec::from_iter(self.files.iter_from(Lsn(0)).map(|(base, _)| base)) {
            self.files.change(base, |contents| contents.is_estimated = contents.live < contents.stored);
        }
    }

    /// The two checkpoints to keep, except those for which `damaged` is true.
    pub(crate) fn kept(
        &self,
        damaged: impl Fn(Lsn) -> bool,
    ) -> (Option<StoredCheckpoint>, Option<StoredCheckpoint>) {
        let good = |batch: Lsn| self.ends.get(&batch).copied().filter(|k| !damaged(k.batch));
        match (good(self.named.0), good(self.named.1)) {
            (Some(newest), older) => (Some(newest), older),
            (None, older) => (older, None),
        }
    }

    /// Replays a good batch; returns how many records it has, padding included.
    pub(crate) fn apply(
        &mut self,
        source: &SegmentSource,
        batch: &BatchHeader,
        bytes: &[u8],
        replay: &mut dyn Replay,
    ) -> Result<u64, OpenError> {
        if batch.checkpoint > self.named.0 {
            self.named = (batch.checkpoint, batch.older_checkpoint);
        }
        self.files.set_written(batch.end());
        let mut records = 0;
        // The number of entries that the last `Moved` marker still covers.
        let mut moved = 0;
        for (offset, record, payload, _) in records_of(bytes, batch) {
            records += 1;
            let wrong = |what| OpenError::Inconsistent {
                file: source.path.clone(),
                offset: source.offset(batch.lsn) + offset as u64,
                partition: record.partition,
                index: record.index,
                what,
            };
            if record.kind == RecordKind::Pad {
                continue;
            }
            let at = (source.path.as_path(), source.offset(batch.lsn) + offset as u64);
            if self.local(batch.lsn, &record, payload).map_err(|error| undecoded(at, &record, &error))? {
                continue;
            }
            if record.kind == RecordKind::Moved {
                moved = record.index.0;
                continue;
            }
            match record.kind {
                kind if kind.is_entry() => {
                    let lsn = batch.lsn.plus(offset as u64);
                    self.entry(&record, payload, (lsn, batch.lsn), moved > 0, replay).map_err(wrong)?;
                    moved = moved.saturating_sub(1);
                }
                kind => match self.control(batch.lsn, &record, payload, replay) {
                    Ok(()) if kind == RecordKind::HardState => _ = self.adopted.remove(&record.partition),
                    Ok(()) => {}
                    Err(Some(what)) => return Err(wrong(what)),
                    Err(None) => {
                        return Err(OpenError::Newer {
                            file: source.path.clone(),
                            offset: source.offset(batch.lsn) + offset as u64,
                            what: format!("a record of kind {kind:?}"),
                        });
                    }
                },
            }
        }
        Ok(records)
    }

    /// Replays an entry, or its `moved` copy, at `lsn` in the batch at `batch`. The error describes an inconsistency.
    #[inline]
    fn entry(
        &mut self,
        record: &RecordHeader,
        payload: &[u8],
        (lsn, batch): (Lsn, Lsn),
        moved: bool,
        replay: &mut dyn Replay,
    ) -> Result<(), &'static str> {
        let log = self.partitions.of(record.partition);
        if moved {
            if record.index < log.low_water || log.generation_at(record.index) != Some(record.generation) {
                return Err("a moved entry is not one of the log: entries are lost");
            }
            log.relocate(record, lsn, batch, &mut self.files);
            replay.moved(record.partition, &record.meta(), payload);
        } else {
            if record.index != log.last.index.next() || record.prev_generation != log.last.generation {
                return Err("an entry does not follow the one before it: entries are lost");
            }
            let bytes = record.record_bytes() as u32; // within a batch
            log.note(record.position(), Boundary::before(record), lsn, bytes, batch, &mut self.files);
            replay.entry(record.partition, &record.meta(), payload);
        }
        Ok(())
    }

    /// Replays a control record. The error describes an inconsistency, or is `None` for an unknown kind.
    fn control(
        &mut self,
        batch: Lsn,
        record: &RecordHeader,
        payload: &[u8],
        replay: &mut dyn Replay,
    ) -> Result<(), Option<&'static str>> {
        // These records must not create a partition.
        match record.kind {
            RecordKind::Moved => {}
            RecordKind::CatalogMark => self.catalog_mark = record.position(),
            RecordKind::Forget => {
                self.partitions.forget(record.partition, &mut self.files);
                self.adopted.remove(&record.partition);
                replay.forgotten(record.partition);
            }
            _ => return self.change_log(batch, record, payload, replay),
        }
        Ok(())
    }

    /// Replays a control record that changes the log of its partition. The error is as for [`Self::control`].
    fn change_log(
        &mut self,
        batch: Lsn,
        record: &RecordHeader,
        payload: &[u8],
        replay: &mut dyn Replay,
    ) -> Result<(), Option<&'static str>> {
        let log = self.partitions.of(record.partition);
        match record.kind {
            RecordKind::Truncate => {
                if record.index > log.last.index || log.generation_at(record.index) != Some(record.generation)
                {
                    return Err(Some("a truncation does not keep an entry of the log: entries are lost"));
                }
                if record.index < log.high_water {
                    return Err(Some("a truncation goes below the high-water mark"));
                }
                log.truncate(record.position(), &mut self.files);
                replay.truncate(record.partition, record.position());
            }
            RecordKind::HardState => {
                log.generation = record.generation;
                log.vote = (record.index.0 != 0).then_some(NodeId(record.index.0));
                replay.hard_state(record.partition, log.generation, log.vote);
            }
            RecordKind::HighWater => {
                log.high_water = log.high_water.max(record.index);
                log.high_water_written = log.high_water;
                replay.high_water(record.partition, log.high_water);
            }
            RecordKind::LowWater => {
                if record.index < log.low_water || record.index > log.last.index.next() {
                    return Err(Some("a low-water mark goes back or beyond the log's end"));
                }
                log.trim(record.index, &mut self.files);
                replay.low_water(record.partition, log.low_water);
            }
            RecordKind::SnapshotMark => {
                if record.index > log.last.index {
                    return Err(Some("a snapshot mark names no entry of the log: entries are lost"));
                }
                log.snapshot = record.position();
                replay.snapshot_mark(record.partition, log.snapshot);
            }
            RecordKind::Lost | RecordKind::LostConfiguration => {
                let (partition, generation) = (record.partition, record.generation);
                let Some((first, last)) =
                    damaged_range(record).filter(|(first, _)| *first == log.last.index.next())
                else {
                    return Err(Some(
                        "lost entries do not follow the one before them: other entries are lost",
                    ));
                };
                if generation < log.last.generation {
                    return Err(Some("lost entries of an older generation than the one before them"));
                }
                log.note_damaged(first, Position::new(last, generation), batch, &mut self.files);
                let kind = match record.kind {
                    RecordKind::LostConfiguration => RecordKind::Configuration,
                    _ => RecordKind::Data,
                };
                replay.damaged(partition, LostEntries { first, last, generation, suspect: true, kind });
            }
            RecordKind::LostCopies => {
                let (partition, generation) = (record.partition, record.generation);
                let Some((first, last)) = damaged_range(record) else {
                    return Err(Some("lost copies of no entries"));
                };
                for index in first.0..=last.0 {
                    let index = Index(index);
                    if log.generation_at(index) != Some(generation) {
                        return Err(Some("a lost copy of an entry that is not in the log: entries are lost"));
                    }
                    if index >= log.low_water {
                        log.mark_damaged(Position::new(index, generation), batch, &mut self.files);
                    }
                }
                replay.damaged(
                    partition,
                    LostEntries { first, last, generation, suspect: false, kind: RecordKind::Data },
                );
            }
            RecordKind::Joined => {
                log.clear(&mut self.files);
                replay.joined(record.partition, record.position());
            }
            RecordKind::Left => {
                log.clear(&mut self.files);
                replay.left(record.partition, record.position());
            }
            RecordKind::Removed => replay.removed(record.partition, record.position()),
            RecordKind::Base => {
                if record.index <= log.high_water {
                    return Err(Some("a base replaces entries at or below the high-water mark"));
                }
                log.restart_after(record.position(), &mut self.files);
                replay.base(record.partition, record.position(), false, intact_payload(payload));
            }
            RecordKind::KnownBase => {
                if record.index > log.last.index || record.index.next() < log.low_water {
                    return Err(Some("a base names no entry of the log: entries are lost"));
                }
                log.start_after_own_entry(record.index, &mut self.files);
                replay.base(record.partition, record.position(), true, intact_payload(payload));
            }
            RecordKind::Created => replay.created(record.partition, intact_payload(payload)),
            _ => return Err(None),
        }
        Ok(())
    }

    /// Replays corrupt entries of the batch at `batch`, which follow the partition's last one.
    ///
    /// An entry with one of the intact `headers` is indexed like any other, as if it had become corrupt after this opening.
    /// Every read verifies its payload.
    fn corrupt_entries(
        &mut self,
        partition: PartitionId,
        batch: Lsn,
        lost: LostEntries,
        headers: &[(usize, RecordHeader)],
        replay: &mut dyn Replay,
    ) {
        let (log, mut headers) = (self.partitions.of(partition), headers.iter().peekable());
        while log.last.index < lost.last {
            let first = log.last.index.next();
            if let Some((offset, record)) = headers.next_if(|(_, record)| record.index == first) {
                let (lsn, bytes) = (batch.plus(*offset as u64), record.record_bytes() as u32); // within a batch
                log.close();
                log.note(record.position(), Boundary::before(record), lsn, bytes, batch, &mut self.files);
                log.close();
                replay.header_of_corrupt_entry(partition, &record.meta());
            } else {
                let last = headers.peek().map_or(lost.last, |(_, record)| record.index.prev());
                log.note_damaged(first, Position::new(last, lost.generation), batch, &mut self.files);
            }
            replay.damaged(partition, LostEntries { first, last: log.last.index, ..lost });
        }
    }

    /// Replays the salvaged parts of an invalid batch, in the order of its spans.
    pub(crate) fn apply_invalid(
        &mut self,
        batch: &InvalidBatch<'_>,
        parts: &[Part],
        replay: &mut dyn Replay,
    ) -> Result<(), OpenError> {
        for part in parts {
            let (partition, at, suspect) = (part.partition, batch.lsn, batch.suspect);
            let wrong = |offset: usize, index: Index, what| OpenError::Inconsistent {
                file: batch.file.to_path_buf(),
                offset: batch.offset + offset as u64,
                partition,
                index,
                what,
            };
            match &part.what {
                PieceKind::Entry { offset, record, moved } => {
                    let payload = batch.bytes.get(offset + record.head_bytes()..).unwrap_or_default();
                    let payload = payload.get(..record.payload_len as usize).unwrap_or_default();
                    // The bytes between the records of an invalid batch may not be walkable, so no span grows here.
                    let place = (at.plus(*offset as u64), if *moved { Lsn(u64::MAX) } else { at });
                    self.entry(record, payload, place, *moved, replay)
                        .map_err(|what| wrong(*offset, record.index, what))?;
                    if !moved {
                        self.partitions.of(partition).close();
                    }
                }
                // Fall back to the older copy if it still exists. Its segment is reclaimed only some time after the
                // newer copy is durable. Without an older copy the entry is damaged.
                PieceKind::Damaged { first, last, generation, moved: true, kind, .. } => {
                    let log = self.partitions.of(partition);
                    let (first, last, generation, kind) = (*first, *last, *generation, *kind);
                    for index in first.0..=last.0 {
                        let index = Index(index);
                        if index < log.low_water || log.generation_at(index) != Some(generation) {
                            return Err(wrong(0, index, "a lost copy of an entry that is not in the log"));
                        }
                        let older = match log.find(index) {
                            Some(EntryLocation::Span(at)) => log.span(at).map(|span| span.lsn),
                            Some(EntryLocation::Segment { segment, .. }) => Some(segment),
                            None => None,
                        };
                        let older = older.and_then(|lsn| self.files.holding(lsn)).map(|(base, _)| base);
                        if older.is_none_or(|base| self.gone.contains(&base)) {
                            log.mark_damaged(Position::new(index, generation), at, &mut self.files);
                            let lost = LostEntries { first: index, last: index, generation, suspect, kind };
                            replay.damaged(partition, lost);
                        }
                    }
                }
                PieceKind::Damaged { first, last, generation, moved: false, kind, headers } => {
                    let log = self.partitions.of(partition);
                    let (first, last, generation) = (*first, *last, *generation);
                    let follows =
                        first == log.last.index.next() && generation >= log.last.generation && first <= last;
                    if !follows {
                        let what =
                            "a lost entry does not follow the one before it: other entries are lost as well";
                        return Err(wrong(0, first, what));
                    }
                    let lost = LostEntries { first, last, generation, suspect, kind: *kind };
                    // The next opening finds only Lost records for a suspect batch, so its headers would be of no use.
                    let is_header_enough = !suspect && *kind != RecordKind::Configuration;
                    let headers = if is_header_enough { headers.as_slice() } else { &[] };
                    self.corrupt_entries(partition, at, lost, headers, replay);
                }
                // A checkpoint is written again later. Losing one only costs more reading.
                PieceKind::Control(record) if is_local(record.kind) => {}
                PieceKind::Control(record) | PieceKind::Base { record, .. } => {
                    if !matches!(
                        record.kind,
                        RecordKind::HighWater | RecordKind::Moved | RecordKind::CatalogMark
                    ) {
                        self.adopted.insert(partition);
                    }
                    let payload = part.what.payload(batch.bytes);
                    self.control(at, record, payload, replay).map_err(|what| match what {
                        Some(what) => wrong(0, record.index, what),
                        None => OpenError::Newer {
                            file: batch.file.to_path_buf(),
                            offset: batch.offset,
                            what: format!("a record of kind {:?}", record.kind),
                        },
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Replays a record that concerns no partition. Returns `false` for any other record.
    fn local(&mut self, batch: Lsn, record: &RecordHeader, payload: &[u8]) -> Result<bool, FormatError> {
        match record.kind {
            RecordKind::CheckpointChunk => Ok(true),
            RecordKind::CheckpointEnd => {
                let end = CheckpointEnd::decode(payload)?;
                self.ends.insert(batch, StoredCheckpoint { at: end.at, batch, bytes: end.bytes });
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}

/// Returns the error for a checkpoint end that cannot be decoded. It lies at `offset` of `file`.
fn undecoded((file, offset): (&Path, u64), record: &RecordHeader, error: &FormatError) -> OpenError {
    let (file, RecordHeader { kind, partition, index, .. }) = (file.to_path_buf(), *record);
    if error.is_newer() {
        return OpenError::Newer { file, offset, what: format!("a record of kind {kind:?}: {error}") };
    }
    let what = "not the end of a checkpoint";
    OpenError::Inconsistent { file, offset, partition, index, what }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_end_of_a_newer_format_is_not_an_inconsistency() {
        let record = RecordHeader::new(RecordKind::CheckpointEnd, PartitionId(0));
        let replayed = |payload: &[u8]| {
            let error = ReplayedState::default().local(Lsn(0), &record, payload).unwrap_err();
            undecoded((Path::new("segment"), 0), &record, &error)
        };
        assert!(matches!(replayed(&[0x7f; 128]), OpenError::Newer { .. }));
        assert!(matches!(replayed(&[]), OpenError::Inconsistent { .. }));
    }
}
