//! A last-resort search for the intact entries and the newest intact checkpoint of a WAL, whatever else is corrupt or
//! missing.
//!
//! The search relies neither on segment headers nor on the chain of batches. It therefore does not know which entries
//! are part of the log, and also finds entries that were truncated. The caller tells them apart by their generations.

use super::record_files::RecordFile;
use crate::error::OpenError;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, FOOTER_MAGIC, Footer, SegmentHeader, Span};
use crate::options::Options;
use crate::recovery::find_checkpoint::{load, read_at};
use crate::recovery::open::WalOpener;
use crate::recovery::report::RecoveryReport;
use crate::recovery::scan_result::ScanResult;
use crate::scan::directory::{SegmentPath, list_directory, read_header, read_header_and_length};
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::record_walk::RecordWalk;
use crate::scan::salvage::{SalvagedContent, salvage_batch};
use crate::scan::scanner::{check_records, footer_of, records_of};
use crate::segment::name;
use crate::segment::owner::Owner;
use crate::state::replay::Replay;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use tidelog_io::{Completion, Io, OpenMode};
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Generation, Index, Lsn, PartitionId, Position, RecordHeader};

/// The data that can still be found in one WAL. This takes about 100 bytes of memory for each entry.
#[derive(Debug)]
pub struct SurvivingEntries {
    options: Options,
    entries: BTreeMap<(PartitionId, Index, Generation), FoundEntry>,
    /// Each partition of the checkpoint, with its saved state and its [generations](crate::Wal::generations).
    pub checkpoint: BTreeMap<PartitionId, (Vec<u8>, Vec<Position>)>,
}

/// The location of an entry that was intact when the search found it.
#[derive(Clone, Copy, Debug)]
pub struct FoundEntry {
    file_base: Lsn,
    lsn: Lsn,
    /// The length of its record, in bytes.
    pub bytes: usize,
    /// The generation of the entry before it.
    pub prev_generation: Generation,
}

/// What batch headers and footers reveal about other parts of the WAL.
#[derive(Default)]
struct BatchReferences {
    /// The LSNs of the batches that end a checkpoint.
    checkpoints: BTreeSet<Lsn>,
    /// The contents of invalid batches by LSN, taken from their own footers or from the echo in the next batch's
    /// footer.
    invalid_batches: BTreeMap<Lsn, Vec<Span>>,
    last_valid_batch: Lsn,
}

impl SurvivingEntries {
    /// Reads all files of the WAL without modifying them.
    ///
    /// # Errors
    /// If a file cannot be opened, or a newer version of Tidelog wrote the checkpoint.
    pub fn find(io: &mut dyn Io, options: &Options) -> Result<SurvivingEntries, OpenError> {
        let mut survivors = SurvivingEntries {
            options: options.clone(),
            entries: BTreeMap::new(),
            checkpoint: BTreeMap::new(),
        };
        with_disk(io, |disk| survivors.search(disk)).0.map(|()| survivors)
    }

    /// The entry with this index and generation, if the search found it.
    pub fn entry(&self, partition: PartitionId, position: Position) -> Option<FoundEntry> {
        self.entries.get(&(partition, position.index, position.generation)).copied()
    }

    /// The entries of a partition from `first` on, ascending by index and then by generation.
    pub fn entries(
        &self,
        partition: PartitionId,
        first: Index,
    ) -> impl Iterator<Item = (Position, FoundEntry)> {
        let range = self.entries.range((partition, first, Generation::ZERO)..);
        range.map_while(move |(&(id, index, generation), entry)| {
            (id == partition).then_some((Position::new(index, generation), *entry))
        })
    }

    /// Reads and verifies the payloads of `entries`. Also returns the completions of other submitters that arrived
    /// meanwhile.
    pub fn read(
        &self,
        io: &mut dyn Io,
        entries: &[FoundEntry],
    ) -> (Result<Vec<Vec<u8>>, OpenError>, Vec<Completion>) {
        with_disk(io, |disk| {
            let mut payloads = Vec::new();
            for same_file in entries.chunk_by(|a, b| a.file_base == b.file_base && a.lsn < b.lsn) {
                RecordFile::with_open(disk, &self.options, same_file[0].file_base, |disk, file| {
                    same_file.iter().try_for_each(|&FoundEntry { lsn, bytes, .. }| {
                        let mut collect =
                            |_, _: &RecordHeader, payload: &[u8]| payloads.push(payload.to_vec());
                        let walk =
                            RecordWalk::of_entries(Owner::of(&self.options), lsn..lsn.plus(bytes as u64));
                        match file.walk(disk, walk, &mut collect)?.corruption {
                            Some(_) => Err(OpenError::SegmentMissing { dir: self.options.dir.clone(), lsn }),
                            None => Ok(()),
                        }
                    })
                })?;
            }
            Ok(payloads)
        })
    }

    fn search(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), OpenError> {
        let options = self.options.clone();
        let mut references = BatchReferences::default();
        let directory = list_directory(disk, &options.dir)?;
        for segment in &directory.segments {
            self.search_segment(disk, segment, &mut references)?;
        }
        for (lsn, spans) in references.invalid_batches {
            let Some(segment) = directory.segments.iter().rfind(|segment| segment.base <= lsn) else {
                continue;
            };
            // An echo may describe the last batch of a segment that a segment of another WAL has replaced.
            let header = read_header_and_length(disk, segment);
            if header.is_ok_and(|(header, _)| Owner::of(&options).mismatch(&header).is_some()) {
                continue;
            }
            self.collect_records(disk, segment.base, lsn.plus(BATCH_HEADER_BYTES as u64))?;
            for item in salvage_batch(
                &read_at(disk, &directory.segments, lsn, options.batch_bytes_max)?,
                &spans,
                None,
            ) {
                if let SalvagedContent::Entry { offset, record, .. } = item.content {
                    self.add_if_entry(segment.base, lsn.plus(offset as u64), &record);
                }
            }
        }
        let mut checkpoint_files = BTreeMap::new();
        for &batch in references.checkpoints.iter().rev() {
            if let Ok(Some(loaded)) = load(disk, &directory.segments, options.incarnation, batch)? {
                let partitions = loaded.content.partitions.into_iter();
                self.checkpoint.extend(partitions.map(|(id, log, state)| (id, (state, log.generations()))));
                checkpoint_files.extend(loaded.content.files);
                break;
            }
        }
        for &base in &directory.sorted_segments {
            let records_end = self.collect_records(disk, base, base)?;
            // The file's summary may locate further records after a corrupt record header.
            if let Some(sorted_segment) =
                checkpoint_files.get(&base).filter(|sorted_segment| records_end < sorted_segment.written_end)
            {
                let mut add_entry =
                    |lsn, record: &RecordHeader, _: &[u8]| self.add_if_entry(base, lsn, record);
                RecordFile::with_open(disk, &options, base, |disk, file| {
                    file.visit_entries(disk, &options, sorted_segment, &mut add_entry)
                })?;
            }
        }
        Ok(())
    }

    /// Tries each page of a segment as the start of a batch. Adds the entries of valid batches, and notes in
    /// `references` what headers and footers say about checkpoints and invalid batches.
    fn search_segment(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment: &SegmentPath,
        references: &mut BatchReferences,
    ) -> Result<(), OpenError> {
        let (file, len) = disk.open(&segment.path, OpenMode::Read)?;
        let mut reader = ReadAhead::new(file, len);
        let mut offset = 0;
        let incarnation = self.options.incarnation;
        while offset < len {
            let lsn = segment.base.plus(offset);
            let page = reader.view(disk, offset, PAGE_BYTES)?.to_vec();
            if let Some(header) = BatchHeader::decode(&page)
                .ok()
                .filter(|header| (header.incarnation, header.lsn) == (incarnation, lsn))
            {
                references.checkpoints.extend([header.checkpoint, header.older_checkpoint]);
                let bytes = reader.view(disk, offset, header.total_len as usize)?;
                if header.prev != references.last_valid_batch
                    && let Some(footer) = bytes
                        .get(header.footer_offset as usize..)
                        .and_then(|footer_bytes| footer_of(footer_bytes, &header))
                {
                    references.invalid_batches.entry(header.prev).or_insert(footer.echo);
                }
                if check_records(bytes, &header).is_ok() {
                    for (record_offset, record, ..) in records_of(bytes, &header) {
                        self.add_if_entry(segment.base, lsn.plus(record_offset as u64), &record);
                    }
                    (references.last_valid_batch, offset) = (lsn, offset + u64::from(header.total_len));
                    continue;
                }
            }
            // No valid batch starts here, but the page may contain the footer of a batch whose header is corrupt.
            for (slot, _) in page
                .chunks(RECORD_ALIGN)
                .enumerate()
                .filter(|(_, slot_bytes)| slot_bytes.starts_with(&FOOTER_MAGIC))
            {
                let bytes = reader.view(disk, offset, BATCH_BYTES_MAX)?;
                if let Ok(footer) = Footer::decode(bytes.get(slot * RECORD_ALIGN..).unwrap_or_default())
                    && footer.incarnation == incarnation
                    && (segment.base..=lsn).contains(&footer.lsn)
                {
                    references.invalid_batches.insert(footer.lsn, footer.current);
                }
            }
            offset += PAGE_BYTES as u64;
        }
        reader.drain(disk);
        Ok(disk.close(file)?)
    }

    /// Adds the intact records that lie back to back from `next_lsn` on, in the file at `base`, and returns the LSN at
    /// which they end. Adds nothing if they end with the summary of another WAL.
    fn collect_records(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        base: Lsn,
        mut next_lsn: Lsn,
    ) -> Result<Lsn, OpenError> {
        let (file, len) = disk.open(&self.options.dir.join(name::file(base)), OpenMode::Read)?;
        let mut reader = ReadAhead::new(file, len);
        let mut found_records = Vec::new();
        while let Some(bytes) = record_bytes(reader.view(disk, next_lsn.0 - base.0, 2 * HEADER_BYTES)?) {
            match RecordHeader::decode_record(reader.view(disk, next_lsn.0 - base.0, bytes)?) {
                Ok((record, payload)) if Owner::of(&self.options).owns_record(&record, payload) => {
                    found_records.push((next_lsn, record))
                }
                Ok(_) => {
                    found_records.clear();
                    break;
                }
                Err(_) => {}
            }
            next_lsn = next_lsn.plus(bytes as u64);
        }
        found_records.iter().for_each(|(lsn, record)| self.add_if_entry(base, *lsn, record));
        disk.close(file)?;
        Ok(next_lsn)
    }

    fn add_if_entry(&mut self, file_base: Lsn, lsn: Lsn, record: &RecordHeader) {
        if record.kind.is_entry() {
            let found = FoundEntry {
                file_base,
                lsn,
                bytes: record.record_bytes(),
                prev_generation: record.prev_generation,
            };
            self.entries.insert((record.partition, record.index, record.generation), found);
        }
    }
}

/// Replays the WAL as recovery would, without modifying it.
///
/// # Errors
/// As [`crate::Wal::open`].
pub fn replay(io: &mut dyn Io, options: &Options, replay: &mut dyn Replay) -> Result<(), OpenError> {
    let mut opener = WalOpener { options, replay, report: RecoveryReport::default(), dry_run: true };
    with_disk(io, |disk| opener.read(disk, &mut ScanResult::default())).0.map(drop)
}

/// Returns the newest segment header that is readable.
pub fn newest_header(io: &mut dyn Io, dir: &Path) -> Option<SegmentHeader> {
    with_disk(io, |disk| {
        list_directory(disk, dir)
            .ok()?
            .segments
            .iter()
            .rev()
            .find_map(|segment| read_header(disk, segment).ok())
    })
    .0
}

/// The length of the record that begins with `head`. A single flipped bit in the header is corrected with the help of
/// the checksum, because it would otherwise hide the records that follow.
fn record_bytes(head: &[u8]) -> Option<usize> {
    let decode_flipped = |bit: usize| {
        let mut head = head.to_vec();
        *head.get_mut(bit / 8)? ^= 1 << (bit % 8);
        RecordHeader::decode(&head).ok()
    };
    RecordHeader::decode(head)
        .ok()
        .or_else(|| (0..8 * head.len()).find_map(decode_flipped))
        .map(|header| header.record_bytes())
}

/// Runs `work` with blocking disk access. Also returns the completions of other submitters that arrived meanwhile.
fn with_disk<T>(io: &mut dyn Io, work: impl FnOnce(&mut BlockingDisk<'_>) -> T) -> (T, Vec<Completion>) {
    let mut disk = BlockingDisk::new(io);
    (work(&mut disk), disk.finish())
}
