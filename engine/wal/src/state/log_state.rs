//! Replays the WAL's records in order to rebuild the state of each partition.
//!
//! Replay starts either empty or from a checkpoint, and both lead to the same state. A record that contradicts the
//! records before it is an error and is never repaired. Batches are validated and classified before they are replayed.
//!
//! Besides entries, batches hold control records, which are local to this WAL: hard states, truncations, *marks*
//! (low-water, high-water and snapshot marks) and so on. A *moved* entry is a newer copy of an entry that is already in
//! the log. An invalid batch is replayed from the items that [`crate::scan::salvage`] recovers with the help of the
//! spans in its footer.

use crate::error::OpenError;
use crate::format::{BatchHeader, CheckpointEnd, FormatError};
use crate::index::partition::SegmentRefCounts;
use crate::index::partitions::PartitionIndexes;
use crate::index::span::EntryLocation;
use crate::index::span::SearchKeys;
use crate::scan::salvage::{LostEntries, SalvagedContent, SalvagedItem, lost_entries_range};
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
    /// Its offset in the file, and its LSN.
    pub(crate) offset: u64,
    pub(crate) lsn: Lsn,
    pub(crate) bytes: &'b [u8],
    /// Whether the batch is not known to have been durable, so that it may be a torn write.
    pub(crate) suspect: bool,
}

/// The payload of a snapshot point or a `Created` record, or `None` if it is corrupt, in which case salvage leaves it
/// empty.
fn intact_payload(payload: &[u8]) -> Option<&[u8]> {
    (!payload.is_empty()).then_some(payload)
}

/// Whether records of this kind are parts of checkpoints.
pub(crate) fn is_checkpoint_record(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::CheckpointChunk | RecordKind::CheckpointEnd)
}

/// The state of the WAL that replay has built so far.
#[derive(Debug, Default)]
pub(crate) struct ReplayedState {
    pub(crate) partitions: PartitionIndexes,
    pub(crate) files: SegmentTable,
    /// The last record of how far the shard has followed the catalog.
    pub(crate) catalog_mark: Position,
    /// The two checkpoints that batch headers referenced last, as the LSNs of their end batches, newest first.
    pub(crate) referenced_checkpoints: (Lsn, Lsn),
    /// The checkpoints seen so far, by the batch that holds their end record.
    checkpoints: BTreeMap<Lsn, StoredCheckpoint>,
    /// Partitions whose hard state or marks are known only from the footer spans of an invalid batch.
    pub(crate) salvaged_partitions: BTreeSet<PartitionId>,
    /// Files that the checkpoint lists but that do not exist, because they were reclaimed or lost.
    pub(crate) missing_files: BTreeSet<Lsn>,
}

impl ReplayedState {
    /// Loads a checkpoint, whose files must be in `files` already.
    pub(crate) fn load(
        &mut self,
        location: StoredCheckpoint,
        content: CheckpointContent,
        replay: &mut dyn Replay,
    ) {
        self.referenced_checkpoints =
            (location.end_batch, content.older.map_or(Lsn(0), |checkpoint| checkpoint.end_batch));
        self.catalog_mark = content.catalog_mark;
        self.checkpoints.insert(location.end_batch, location);
        self.checkpoints.extend(content.older.map(|checkpoint| (checkpoint.end_batch, checkpoint)));
        self.files.reserve_sorted_until(content.next_sorted);
        for (id, mut log, state) in content.partitions {
            log.spans.iter().for_each(|span| self.files.acquire(span.lsn));
            // No file is marked as estimated yet, because the loop below decides that from the totals.
            log.refs.iter().for_each(|segment_ref| self.files.add_ref(segment_ref, false));
            log.trim(log.low_water, &mut self.files);
            replay.checkpoint(id, &state);
            for span in log.spans.iter().filter(|span| span.is_corrupt()) {
                replay.still_corrupt(id, span.first.max(log.low_water), span.last(), span.generation);
            }
            self.partitions.insert(id, log);
        }
        for base in Vec::from_iter(self.files.iter_from(Lsn(0)).map(|(base, _)| base)) {
            self.files.update_stats(base, |stats| stats.is_estimated = stats.live_bytes < stats.stored_bytes);
        }
    }

    /// The two checkpoints to retain, newest first, omitting those for which `is_corrupt` is true.
    pub(crate) fn retained_checkpoints(
        &self,
        is_corrupt: impl Fn(Lsn) -> bool,
    ) -> (Option<StoredCheckpoint>, Option<StoredCheckpoint>) {
        let intact_checkpoint = |end_batch: Lsn| {
            self.checkpoints.get(&end_batch).copied().filter(|checkpoint| !is_corrupt(checkpoint.end_batch))
        };
        match (
            intact_checkpoint(self.referenced_checkpoints.0),
            intact_checkpoint(self.referenced_checkpoints.1),
        ) {
            (Some(newest), older) => (Some(newest), older),
            (None, older) => (older, None),
        }
    }

    /// Replays a valid batch, and returns its number of records, including padding records.
    pub(crate) fn apply(
        &mut self,
        source: &SegmentSource,
        batch: &BatchHeader,
        bytes: &[u8],
        replay: &mut dyn Replay,
    ) -> Result<u64, OpenError> {
        if batch.checkpoint > self.referenced_checkpoints.0 {
            self.referenced_checkpoints = (batch.checkpoint, batch.older_checkpoint);
        }
        self.files.set_written_end(batch.end());
        let mut record_count = 0;
        // The number of entries that the last `Moved` marker still covers.
        let mut moved_remaining = 0;
        for (offset, record, payload, _) in records_of(bytes, batch) {
            record_count += 1;
            let inconsistent = |reason| OpenError::Inconsistent {
                file: source.path.clone(),
                offset: source.offset(batch.lsn) + offset as u64,
                partition: record.partition,
                index: record.index,
                description: reason,
            };
            if record.kind == RecordKind::Pad {
                continue;
            }
            let location = (source.path.as_path(), source.offset(batch.lsn) + offset as u64);
            if self
                .apply_checkpoint_record(batch.lsn, &record, payload)
                .map_err(|error| decode_error(location, &record, &error))?
            {
                continue;
            }
            if record.kind == RecordKind::Moved {
                moved_remaining = record.index.0;
                continue;
            }
            match record.kind {
                kind if kind.is_entry() => {
                    let lsn = batch.lsn.plus(offset as u64);
                    self.apply_entry(&record, payload, (lsn, batch.lsn), moved_remaining > 0, replay)
                        .map_err(inconsistent)?;
                    moved_remaining = moved_remaining.saturating_sub(1);
                }
                kind => match self.apply_control(batch.lsn, &record, payload, replay) {
                    Ok(()) if kind == RecordKind::HardState => {
                        _ = self.salvaged_partitions.remove(&record.partition)
                    }
                    Ok(()) => {}
                    Err(Some(reason)) => return Err(inconsistent(reason)),
                    Err(None) => {
                        return Err(OpenError::NewerVersion {
                            file: source.path.clone(),
                            offset: source.offset(batch.lsn) + offset as u64,
                            description: format!("a record of kind {kind:?}"),
                        });
                    }
                },
            }
        }
        Ok(record_count)
    }

    /// Replays an entry, or its copy if `moved`, at `lsn` in the batch at `batch_lsn`. The error describes an
    /// inconsistency.
    #[inline]
    fn apply_entry(
        &mut self,
        record: &RecordHeader,
        payload: &[u8],
        (lsn, batch_lsn): (Lsn, Lsn),
        moved: bool,
        replay: &mut dyn Replay,
    ) -> Result<(), &'static str> {
        let log = self.partitions.get_or_create(record.partition);
        if moved {
            if record.index < log.low_water || log.generation_at(record.index) != Some(record.generation) {
                return Err("a relocated entry is not in the log: entries are lost");
            }
            log.relocate(record, lsn, batch_lsn, &mut self.files);
            replay.moved(record.partition, &record.meta(), payload);
        } else {
            if record.index != log.last.index.next() || record.prev_generation != log.last.generation {
                return Err("an entry does not follow the previous entry: entries are lost");
            }
            let bytes = record.record_bytes() as u32; // a record's length fits in `u32`
            log.append(record.position(), SearchKeys::of(record), lsn, bytes, batch_lsn, &mut self.files);
            replay.entry(record.partition, &record.meta(), payload);
        }
        Ok(())
    }

    /// Replays a control record. The error describes an inconsistency, or is `None` for an unknown kind.
    fn apply_control(
        &mut self,
        batch_lsn: Lsn,
        record: &RecordHeader,
        payload: &[u8],
        replay: &mut dyn Replay,
    ) -> Result<(), Option<&'static str>> {
        // These records must not create a partition.
        match record.kind {
            RecordKind::Moved => {}
            RecordKind::CatalogMark => self.catalog_mark = record.position(),
            RecordKind::Forget => {
                self.partitions.remove(record.partition, &mut self.files);
                self.salvaged_partitions.remove(&record.partition);
                replay.forgotten(record.partition);
            }
            _ => return self.apply_log_change(batch_lsn, record, payload, replay),
        }
        Ok(())
    }

    /// Replays a control record that changes the log of its partition. The error is as for [`Self::apply_control`].
    fn apply_log_change(
        &mut self,
        batch_lsn: Lsn,
        record: &RecordHeader,
        payload: &[u8],
        replay: &mut dyn Replay,
    ) -> Result<(), Option<&'static str>> {
        let log = self.partitions.get_or_create(record.partition);
        match record.kind {
            RecordKind::Truncate => self.apply_truncation(record, replay)?,
            RecordKind::HardState => {
                log.generation = record.generation;
                // The record's index field holds the ID of the node that was voted for, or 0.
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
                    return Err(Some("a low-water mark decreases, or is past the end of the log"));
                }
                log.trim(record.index, &mut self.files);
                replay.low_water(record.partition, log.low_water);
            }
            RecordKind::SnapshotMark => {
                if record.index > log.last.index {
                    return Err(Some(
                        "a snapshot mark refers to an entry that is not in the log: entries are lost",
                    ));
                }
                log.snapshot = record.position();
                replay.snapshot_mark(record.partition, log.snapshot);
            }
            RecordKind::Lost | RecordKind::LostConfiguration => {
                self.apply_lost_entries(batch_lsn, record, replay)?
            }
            RecordKind::Torn => {
                let (_, last) =
                    lost_entries_range(record).ok_or("a record of torn entries has an invalid range")?;
                replay.torn(record.partition, record.position(), last);
            }
            RecordKind::LostCopies => self.apply_lost_copies(batch_lsn, record, replay)?,
            RecordKind::Joined => {
                log.clear(&mut self.files);
                replay.joined(record.partition, record.position());
            }
            RecordKind::Left => {
                log.clear(&mut self.files);
                replay.left(record.partition, record.position());
            }
            RecordKind::Removed => replay.removed(record.partition, record.position()),
            RecordKind::SnapshotPoint => {
                if record.index <= log.high_water {
                    return Err(Some("a snapshot point replaces entries at or below the high-water mark"));
                }
                log.restart_after(record.position(), &mut self.files);
                replay.snapshot_point(record.partition, record.position(), false, intact_payload(payload));
            }
            RecordKind::KnownSnapshotPoint => {
                if record.index > log.last.index || record.index.next() < log.low_water {
                    return Err(Some(
                        "a snapshot point refers to an entry that is not in the log: entries are lost",
                    ));
                }
                log.trim_through(record.index, &mut self.files);
                replay.snapshot_point(record.partition, record.position(), true, intact_payload(payload));
            }
            RecordKind::Created => replay.created(record.partition, intact_payload(payload)),
            _ => return Err(None),
        }
        Ok(())
    }

    /// Replays a `Truncate` record. The error describes an inconsistency.
    fn apply_truncation(
        &mut self,
        record: &RecordHeader,
        replay: &mut dyn Replay,
    ) -> Result<(), &'static str> {
        let log = self.partitions.get_or_create(record.partition);
        if record.index > log.last.index || log.generation_at(record.index) != Some(record.generation) {
            return Err("a truncation refers to an entry that is not in the log: entries are lost");
        }
        if record.index < log.high_water {
            return Err("a truncation goes below the high-water mark");
        }
        log.truncate(record.position(), &mut self.files);
        replay.truncate(record.partition, record.position());
        Ok(())
    }

    /// Replays a `Lost` or `LostConfiguration` record, which an earlier recovery wrote in place of unreadable entries.
    /// The error describes an inconsistency.
    fn apply_lost_entries(
        &mut self,
        batch_lsn: Lsn,
        record: &RecordHeader,
        replay: &mut dyn Replay,
    ) -> Result<(), &'static str> {
        let RecordHeader { partition, generation, .. } = *record;
        let log = self.partitions.get_or_create(partition);
        let Some((first, last)) =
            lost_entries_range(record).filter(|(first, _)| *first == log.last.index.next())
        else {
            return Err(
                "a range marked as lost does not follow the previous entry: other entries are lost as well",
            );
        };
        if generation < log.last.generation {
            return Err("a range marked as lost has an older generation than the previous entry");
        }
        log.append_corrupt(first, Position::new(last, generation), batch_lsn, &mut self.files);
        let kind = match record.kind {
            RecordKind::LostConfiguration => RecordKind::Configuration,
            _ => RecordKind::Data,
        };
        replay.corrupt(partition, LostEntries { first, last, generation, suspect: true, kind });
        Ok(())
    }

    /// Replays a `LostCopies` record, which says that entries in the log have no readable copy. The error describes an
    /// inconsistency.
    fn apply_lost_copies(
        &mut self,
        batch_lsn: Lsn,
        record: &RecordHeader,
        replay: &mut dyn Replay,
    ) -> Result<(), &'static str> {
        let RecordHeader { partition, generation, .. } = *record;
        let log = self.partitions.get_or_create(partition);
        let Some((first, last)) = lost_entries_range(record) else {
            return Err("a record of lost copies has an invalid index range");
        };
        for index in first.0..=last.0 {
            let index = Index(index);
            if log.generation_at(index) != Some(generation) {
                return Err(
                    "a record of lost copies refers to an entry that is not in the log: entries are lost",
                );
            }
            if index >= log.low_water {
                log.mark_corrupt(Position::new(index, generation), batch_lsn, &mut self.files);
            }
        }
        replay.corrupt(
            partition,
            LostEntries { first, last, generation, suspect: false, kind: RecordKind::Data },
        );
        Ok(())
    }

    /// Replays corrupt entries of the batch at `batch_lsn`, which follow the partition's last entry.
    ///
    /// An entry whose header is among the intact `headers` is indexed like any other, as if it had become corrupt after
    /// this recovery. That is safe because every read verifies the payload.
    fn apply_corrupt_entries(
        &mut self,
        partition: PartitionId,
        batch_lsn: Lsn,
        lost: LostEntries,
        headers: &[(usize, RecordHeader)],
        replay: &mut dyn Replay,
    ) {
        let log = self.partitions.get_or_create(partition);
        let mut headers = headers.iter().peekable();
        while log.last.index < lost.last {
            let first = log.last.index.next();
            if let Some((offset, record)) = headers.next_if(|(_, record)| record.index == first) {
                let lsn = batch_lsn.plus(*offset as u64);
                let bytes = record.record_bytes() as u32;
                log.close_span();
                log.append(record.position(), SearchKeys::of(record), lsn, bytes, batch_lsn, &mut self.files);
                log.close_span();
                replay.header_of_corrupt_entry(partition, &record.meta());
            } else {
                let last = headers.peek().map_or(lost.last, |(_, record)| record.index.prev());
                log.append_corrupt(first, Position::new(last, lost.generation), batch_lsn, &mut self.files);
            }
            replay.corrupt(partition, LostEntries { first, last: log.last.index, ..lost });
        }
    }

    /// Replays corrupt copies of moved entries in the batch at `batch_lsn`. The error is the index of the first entry
    /// that is not in the log.
    ///
    /// An entry falls back to its older copy if that still exists, which is likely because its segment is reclaimed
    /// only some time after the newer copy is durable. Without an older copy, the entry is corrupt.
    fn apply_corrupt_copies(
        &mut self,
        partition: PartitionId,
        batch_lsn: Lsn,
        copies: LostEntries,
        replay: &mut dyn Replay,
    ) -> Result<(), Index> {
        let log = self.partitions.get_or_create(partition);
        for index in copies.first.0..=copies.last.0 {
            let index = Index(index);
            if index < log.low_water || log.generation_at(index) != Some(copies.generation) {
                return Err(index);
            }
            let older_copy_lsn = match log.find(index) {
                Some(EntryLocation::Span(slot)) => log.span(slot).map(|span| span.lsn),
                Some(EntryLocation::Segment { segment, .. }) => Some(segment),
                None => None,
            };
            let older_copy_base =
                older_copy_lsn.and_then(|lsn| self.files.file_containing(lsn)).map(|(base, _)| base);
            let lost = LostEntries { first: index, last: index, ..copies };
            if older_copy_base.is_none_or(|base| self.missing_files.contains(&base)) {
                log.mark_corrupt(Position::new(index, copies.generation), batch_lsn, &mut self.files);
                replay.corrupt(partition, lost);
            } else if log.is_corrupt(index) {
                // The lost copy was a repair, which the replica may have acknowledged.
                replay.corrupt(partition, LostEntries { suspect: false, kind: RecordKind::Data, ..lost });
            }
        }
        Ok(())
    }

    /// Replays the items salvaged from an invalid batch, in the order of its spans.
    pub(crate) fn apply_invalid(
        &mut self,
        batch: &InvalidBatch<'_>,
        items: &[SalvagedItem],
        replay: &mut dyn Replay,
    ) -> Result<(), OpenError> {
        for item in items {
            let partition = item.partition;
            let batch_lsn = batch.lsn;
            let suspect = batch.suspect;
            let inconsistent = |offset: usize, index: Index, reason| OpenError::Inconsistent {
                file: batch.file.to_path_buf(),
                offset: batch.offset + offset as u64,
                partition,
                index,
                description: reason,
            };
            match &item.content {
                SalvagedContent::Entry { offset, record, moved } => {
                    let payload = batch.bytes.get(offset + record.header_bytes()..).unwrap_or_default();
                    let payload = payload.get(..record.payload_len as usize).unwrap_or_default();
                    // The bytes between the records of an invalid batch may not be valid records, so no index span may
                    // grow across them. For a copy, passing `u64::MAX` as the start of its batch forces a new span; for
                    // a new entry, the span is closed below.
                    let location =
                        (batch_lsn.plus(*offset as u64), if *moved { Lsn(u64::MAX) } else { batch_lsn });
                    self.apply_entry(record, payload, location, *moved, replay)
                        .map_err(|reason| inconsistent(*offset, record.index, reason))?;
                    if !moved {
                        self.partitions.get_or_create(partition).close_span();
                    }
                }
                &SalvagedContent::Corrupt { first, last, generation, moved: true, kind, .. } => {
                    let copies = LostEntries { first, last, generation, suspect, kind };
                    self.apply_corrupt_copies(partition, batch_lsn, copies, replay).map_err(|index| {
                        inconsistent(0, index, "a lost copy belongs to an entry that is not in the log")
                    })?;
                }
                SalvagedContent::Corrupt { first, last, generation, moved: false, kind, headers } => {
                    let log = self.partitions.get_or_create(partition);
                    let first = *first;
                    let last = *last;
                    let generation = *generation;
                    let follows =
                        first == log.last.index.next() && generation >= log.last.generation && first <= last;
                    if !follows {
                        let reason =
                            "a lost entry does not follow the previous entry: other entries are lost as well";
                        return Err(inconsistent(0, first, reason));
                    }
                    let lost = LostEntries { first, last, generation, suspect, kind: *kind };
                    // Recovery rewrites the corrupt entries of a suspect batch as `Lost` records, so the next recovery
                    // would not find their headers. A configuration entry's header is useless without its payload.
                    let can_use_headers = !suspect && *kind != RecordKind::Configuration;
                    let headers = if can_use_headers { headers.as_slice() } else { &[] };
                    self.apply_corrupt_entries(partition, batch_lsn, lost, headers, replay);
                }
                // A new checkpoint is written later. Losing one only makes recovery read more.
                SalvagedContent::Control(record) if is_checkpoint_record(record.kind) => {}
                SalvagedContent::Control(record) | SalvagedContent::ControlWithPayload { record, .. } => {
                    if !matches!(
                        record.kind,
                        RecordKind::HighWater | RecordKind::Moved | RecordKind::CatalogMark
                    ) {
                        self.salvaged_partitions.insert(partition);
                    }
                    let payload = item.content.payload(batch.bytes);
                    self.apply_control(batch_lsn, record, payload, replay).map_err(
                        |reason| match reason {
                            Some(reason) => inconsistent(0, record.index, reason),
                            None => OpenError::NewerVersion {
                                file: batch.file.to_path_buf(),
                                offset: batch.offset,
                                description: format!("a record of kind {:?}", record.kind),
                            },
                        },
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Replays a record that is part of a checkpoint. Returns `false` for any other record.
    fn apply_checkpoint_record(
        &mut self,
        batch_lsn: Lsn,
        record: &RecordHeader,
        payload: &[u8],
    ) -> Result<bool, FormatError> {
        match record.kind {
            RecordKind::CheckpointChunk => Ok(true),
            RecordKind::CheckpointEnd => {
                let end = CheckpointEnd::decode(payload)?;
                self.checkpoints.insert(
                    batch_lsn,
                    StoredCheckpoint { lsn: end.lsn, end_batch: batch_lsn, bytes: end.bytes },
                );
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}

/// The error for a checkpoint end record, at `offset` of `file`, that cannot be decoded.
fn decode_error((file, offset): (&Path, u64), record: &RecordHeader, error: &FormatError) -> OpenError {
    let file = file.to_path_buf();
    let RecordHeader { kind, partition, index, .. } = *record;
    if error.is_newer() {
        return OpenError::NewerVersion {
            file,
            offset,
            description: format!("a record of kind {kind:?}: {error}"),
        };
    }
    let reason = "invalid checkpoint end record";
    OpenError::Inconsistent { file, offset, partition, index, description: reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_end_in_newer_format_is_not_an_inconsistency() {
        let record = RecordHeader::new(RecordKind::CheckpointEnd, PartitionId(0));
        let replay_error = |payload: &[u8]| {
            let error =
                ReplayedState::default().apply_checkpoint_record(Lsn(0), &record, payload).unwrap_err();
            decode_error((Path::new("segment"), 0), &record, &error)
        };
        assert!(matches!(replay_error(&[0x7f; 128]), OpenError::NewerVersion { .. }));
        assert!(matches!(replay_error(&[]), OpenError::Inconsistent { .. }));
    }
}
