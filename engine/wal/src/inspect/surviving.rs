//! The remains of a WAL: its whole entries and its newest whole checkpoint, whatever else is damaged or missing.
//!
//! The search needs no segment header and no chain of batches. So it does not know which entries are part of the log: it
//! also finds those that were cut off. The caller tells them apart by their generations.

use super::sorted::RecordFile;
use crate::error::OpenError;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, FOOTER_MAGIC, Footer, SegmentHeader, Span};
use crate::options::Options;
use crate::recovery::find_checkpoint::{bytes_at, load};
use crate::recovery::open::{RecoveryReport, ScanResult, WalOpener};
use crate::scan::directory::{NamedSegment, read_header, read_header_of, survey};
use crate::scan::disk::BlockingDisk;
use crate::scan::read_ahead::ReadAhead;
use crate::scan::record_walk::RecordWalk;
use crate::scan::salvage::{PieceKind, salvaged};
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

/// The remains of one WAL. They take about 100 bytes of memory for each entry.
#[derive(Debug)]
pub struct SurvivingEntries {
    options: Options,
    entries: BTreeMap<(PartitionId, Index, Generation), FoundEntry>,
    /// Each partition of the checkpoint, with its saved state and its [generations](crate::Wal::generations).
    pub checkpoint: BTreeMap<PartitionId, (Vec<u8>, Vec<Position>)>,
}

/// An entry that was whole when it was found.
#[derive(Clone, Copy, Debug)]
pub struct FoundEntry {
    file: Lsn,
    lsn: Lsn,
    /// The length of its record.
    pub bytes: usize,
    /// The generation of the entry before it.
    pub prev_generation: Generation,
}

/// The statements of batches about other places.
#[derive(Default)]
struct BatchReferences {
    checkpoints: BTreeSet<Lsn>,
    /// The contents of invalid batches, from footers and echoes.
    invalid: BTreeMap<Lsn, Vec<Span>>,
    last_good: Lsn,
}

impl SurvivingEntries {
    /// Reads all files of the WAL, and changes none.
    ///
    /// # Errors
    /// If a file cannot be opened, or a newer program wrote the checkpoint.
    pub fn find(io: &mut dyn Io, options: &Options) -> Result<SurvivingEntries, OpenError> {
        let mut remains = SurvivingEntries {
            options: options.clone(),
            entries: BTreeMap::new(),
            checkpoint: BTreeMap::new(),
        };
        with_disk(io, |disk| remains.search(disk)).0.map(|()| remains)
    }

    /// The entry at this position.
    pub fn entry(&self, partition: PartitionId, at: Position) -> Option<FoundEntry> {
        self.entries.get(&(partition, at.index, at.generation)).copied()
    }

    /// The entries of a partition from `first` on, ascending by index and then by generation.
    pub fn entries(
        &self,
        partition: PartitionId,
        first: Index,
    ) -> impl Iterator<Item = (Position, FoundEntry)> {
        let rest = self.entries.range((partition, first, Generation::ZERO)..);
        rest.map_while(move |(&(of, index, generation), entry)| {
            (of == partition).then_some((Position::new(index, generation), *entry))
        })
    }

    /// Reads and verifies the payloads of `entries`. The completions of other submitters are returned beside them.
    pub fn read(
        &self,
        io: &mut dyn Io,
        entries: &[FoundEntry],
    ) -> (Result<Vec<Vec<u8>>, OpenError>, Vec<Completion>) {
        with_disk(io, |disk| {
            let mut payloads = Vec::new();
            for run in entries.chunk_by(|a, b| a.file == b.file && a.lsn < b.lsn) {
                RecordFile::with(disk, &self.options, run[0].file, |disk, file| {
                    run.iter().try_for_each(|&FoundEntry { lsn, bytes, .. }| {
                        let mut keep = |_, _: &RecordHeader, payload: &[u8]| payloads.push(payload.to_vec());
                        let walk =
                            RecordWalk::of_entries(Owner::of(&self.options), lsn..lsn.plus(bytes as u64));
                        match file.walk(disk, walk, &mut keep)?.damage {
                            Some(_) => Err(OpenError::Missing { dir: self.options.dir.clone(), lsn }),
                            None => Ok(()),
                        }
                    })
                })?;
            }
            Ok(payloads)
        })
    }

    fn search(&mut self, disk: &mut BlockingDisk<'_>) -> Result<(), OpenError> {
        let (options, mut leads) = (self.options.clone(), BatchReferences::default());
        let directory = survey(disk, &options.dir)?;
        for segment in &directory.names {
            self.search_segment(disk, segment, &mut leads)?;
        }
        for (lsn, spans) in leads.invalid {
            let Some(segment) = directory.names.iter().rfind(|name| name.base <= lsn) else { continue };
            // An echo may name the last batch of a segment that was replaced by one of another WAL.
            let header = read_header_of(disk, segment);
            if header.is_ok_and(|(header, _)| Owner::of(&options).mismatch(&header).is_some()) {
                continue;
            }
            self.walk(disk, segment.base, lsn.plus(BATCH_HEADER_BYTES as u64))?;
            for item in
                salvaged(&bytes_at(disk, &directory.names, lsn, options.batch_bytes_max)?, &spans, None)
            {
                if let PieceKind::Entry { offset, record, .. } = item.what {
                    self.note(segment.base, lsn.plus(offset as u64), &record);
                }
            }
        }
        let mut listed = BTreeMap::new();
        for &batch in leads.checkpoints.iter().rev() {
            if let Ok(Some(loaded)) = load(disk, &directory.names, options.store, batch)? {
                let partitions = loaded.content.partitions.into_iter();
                self.checkpoint.extend(partitions.map(|(id, log, state)| (id, (state, log.generations()))));
                listed.extend(loaded.content.files);
                break;
            }
        }
        for &base in &directory.sorted {
            let end = self.walk(disk, base, base)?;
            // The summary knows further starts behind a destroyed header.
            if let Some(known) = listed.get(&base).filter(|known| end < known.written) {
                let mut note = |lsn, record: &RecordHeader, _: &[u8]| self.note(base, lsn, record);
                RecordFile::with(disk, &options, base, |disk, file| {
                    file.entries(disk, &options, known, &mut note)
                })?;
            }
        }
        Ok(())
    }

    fn search_segment(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        segment: &NamedSegment,
        leads: &mut BatchReferences,
    ) -> Result<(), OpenError> {
        let (file, len) = disk.open(&segment.path, OpenMode::Read)?;
        let (mut window, mut offset, store) = (ReadAhead::new(file, len), 0, self.options.store);
        while offset < len {
            let (lsn, page) = (segment.base.plus(offset), window.view(disk, offset, PAGE_BYTES)?.to_vec());
            if let Some(header) =
                BatchHeader::decode(&page).ok().filter(|it| (it.store, it.lsn) == (store, lsn))
            {
                leads.checkpoints.extend([header.checkpoint, header.older_checkpoint]);
                let bytes = window.view(disk, offset, header.total_len as usize)?;
                if header.prev != leads.last_good
                    && let Some(footer) =
                        bytes.get(header.footer_offset as usize..).and_then(|it| footer_of(it, &header))
                {
                    leads.invalid.entry(header.prev).or_insert(footer.echo);
                }
                if check_records(bytes, &header).is_ok() {
                    for (at, record, ..) in records_of(bytes, &header) {
                        self.note(segment.base, lsn.plus(at as u64), &record);
                    }
                    (leads.last_good, offset) = (lsn, offset + u64::from(header.total_len));
                    continue;
                }
            }
            for (nth, _) in
                page.chunks(RECORD_ALIGN).enumerate().filter(|(_, it)| it.starts_with(&FOOTER_MAGIC))
            {
                let bytes = window.view(disk, offset, BATCH_BYTES_MAX)?;
                if let Ok(footer) = Footer::decode(bytes.get(nth * RECORD_ALIGN..).unwrap_or_default())
                    && footer.store == store
                    && (segment.base..=lsn).contains(&footer.lsn)
                {
                    leads.invalid.insert(footer.lsn, footer.own);
                }
            }
            offset += PAGE_BYTES as u64;
        }
        window.end(disk);
        Ok(disk.close(file)?)
    }

    /// Notes the whole records that lie back to back from `at` on, in the file at `base`. Returns where they end.
    /// Nothing is noted if they end with the summary of another WAL.
    fn walk(&mut self, disk: &mut BlockingDisk<'_>, base: Lsn, mut at: Lsn) -> Result<Lsn, OpenError> {
        let (file, len) = disk.open(&self.options.dir.join(name::file(base)), OpenMode::Read)?;
        let (mut window, mut found) = (ReadAhead::new(file, len), Vec::new());
        while let Some(bytes) = record_bytes(window.view(disk, at.0 - base.0, 2 * HEADER_BYTES)?) {
            match RecordHeader::decode_record(window.view(disk, at.0 - base.0, bytes)?) {
                Ok((record, payload)) if Owner::of(&self.options).owns_record(&record, payload) => {
                    found.push((at, record))
                }
                Ok(_) => {
                    found.clear();
                    break;
                }
                Err(_) => {}
            }
            at = at.plus(bytes as u64);
        }
        found.iter().for_each(|(lsn, record)| self.note(base, *lsn, record));
        disk.close(file)?;
        Ok(at)
    }

    fn note(&mut self, file: Lsn, lsn: Lsn, record: &RecordHeader) {
        if record.kind.is_entry() {
            let found = FoundEntry {
                file,
                lsn,
                bytes: record.record_bytes(),
                prev_generation: record.prev_generation,
            };
            self.entries.insert((record.partition, record.index, record.generation), found);
        }
    }
}

/// Replays the WAL as an opening would, and changes nothing.
///
/// # Errors
/// As [`crate::Wal::open`].
pub fn replay(io: &mut dyn Io, options: &Options, replay: &mut dyn Replay) -> Result<(), OpenError> {
    let mut opening = WalOpener { options, replay, report: RecoveryReport::default(), looks_only: true };
    with_disk(io, |disk| opening.read(disk, &mut ScanResult::default())).0.map(drop)
}

/// The header of the newest segment that has a readable one.
pub fn newest_header(io: &mut dyn Io, dir: &Path) -> Option<SegmentHeader> {
    with_disk(io, |disk| {
        survey(disk, dir).ok()?.names.iter().rev().find_map(|name| read_header(disk, name).ok())
    })
    .0
}

/// The length of the record that begins with `head`. The checksum finds one flipped bit, which would otherwise hide the
/// records behind it.
fn record_bytes(head: &[u8]) -> Option<usize> {
    let flipped = |bit: usize| {
        let mut head = head.to_vec();
        *head.get_mut(bit / 8)? ^= 1 << (bit % 8);
        RecordHeader::decode(&head).ok()
    };
    RecordHeader::decode(head)
        .ok()
        .or_else(|| (0..8 * head.len()).find_map(flipped))
        .map(|it| it.record_bytes())
}

fn with_disk<T>(io: &mut dyn Io, work: impl FnOnce(&mut BlockingDisk<'_>) -> T) -> (T, Vec<Completion>) {
    let mut disk = BlockingDisk::new(io);
    (work(&mut disk), disk.finish())
}
