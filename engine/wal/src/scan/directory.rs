//! Reads the structure of a WAL directory: its files, the headers of its segments, the newest epoch in use, and the
//! segments that make up the log.
//!
//! Both recovery and inspection start here. Nothing is modified.

use crate::error::{BatchDefect, Classification, Finding, OpenError};
use crate::format::{FLAG_DONE, FLAG_OPEN, SegmentHeader};
use crate::scan::classify::{Evidence, classify};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::{ChainError, EpochChain, ScanStart, build_chain};
use crate::scan::read_ahead::ReadAhead;
use crate::scan::scanner::{RejectedBatch, ScanEvent, Scanner, SegmentSource};
use crate::segment::end_mark::EndMark;
use crate::segment::name::{self, WalFileName};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::{IoError, IoErrorKind, OpenMode};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Incarnation, Lsn};

/// The size of a segment's header on disk: one page, and a copy of that page.
const SEGMENT_HEADER_BYTES: usize = 2 * PAGE_BYTES;

/// A file that is named like a segment. Its header has not been checked.
#[derive(Clone, Debug)]
pub(crate) struct SegmentPath {
    /// The LSN of the file's first byte, according to its name.
    pub(crate) base: Lsn,
    pub(crate) path: PathBuf,
}

/// The files of a WAL directory.
#[derive(Default)]
pub(crate) struct WalDirectory {
    /// The segment files, sorted by base LSN.
    pub(crate) segments: Vec<SegmentPath>,
    /// The base LSNs of the sorted segments.
    pub(crate) sorted_segments: BTreeSet<Lsn>,
    /// The base LSNs of the segments that have a summary file.
    pub(crate) summaries: BTreeSet<Lsn>,
    /// The numbers in the file names of the spares, which are preallocated files for future segments.
    pub(crate) spares: Vec<u64>,
    /// Temporary files whose preparation did not finish.
    pub(crate) unfinished: Vec<PathBuf>,
    /// The end marks. There is at most one, unless a power loss kept only some of the renames or files were copied in.
    pub(crate) end_marks: Vec<EndMark>,
}

impl WalDirectory {
    /// The newest end mark of the WAL that belongs to the data directory `incarnation`.
    pub(crate) fn end_mark(&self, incarnation: Incarnation) -> Option<EndMark> {
        self.end_marks
            .iter()
            .filter(|mark| mark.incarnation == incarnation)
            .max_by_key(|mark| mark.lsn)
            .copied()
    }

    /// Whether a segment or sorted segment with this base LSN exists.
    pub(crate) fn contains(&self, base: Lsn) -> bool {
        self.sorted_segments.contains(&base)
            || self.segments.binary_search_by_key(&base, |segment| segment.base).is_ok()
    }
}

/// Lists a WAL directory. No file is opened, because recovery needs only the name of an old segment.
pub(crate) fn list_directory(disk: &mut BlockingDisk<'_>, dir: &Path) -> Result<WalDirectory, OpenError> {
    let mut directory = WalDirectory::default();
    for name in disk.list(dir)? {
        let path = dir.join(&name);
        match name::parse(&name) {
            WalFileName::Segment(base) => directory.segments.push(SegmentPath { base, path }),
            WalFileName::Summary(base) => _ = directory.summaries.insert(base),
            WalFileName::Sorted(base) => _ = directory.sorted_segments.insert(base),
            WalFileName::Spare(number) => directory.spares.push(number),
            WalFileName::EndMark(mark) => directory.end_marks.push(mark),
            WalFileName::Unfinished => directory.unfinished.push(path),
            WalFileName::Other => {}
        }
    }
    directory.segments.sort_by_key(|segment| segment.base);
    Ok(directory)
}

/// Reads the header of each segment.
pub(crate) fn read_sources(
    disk: &mut BlockingDisk<'_>,
    segments: &[SegmentPath],
) -> Result<Vec<SegmentSource>, OpenError> {
    segments
        .iter()
        .map(|segment| Ok(SegmentSource { path: segment.path.clone(), header: read_header(disk, segment)? }))
        .collect()
}

/// Reads segment headers leniently, for inspection. Truncated files are included, but only the segments after the last
/// corrupt header are returned, along with a finding for each corrupt header. Recovery may not need these files, and
/// reports them if it does.
pub(crate) fn sources_for_inspection(
    disk: &mut BlockingDisk<'_>,
    segments: &[SegmentPath],
) -> Result<(Vec<SegmentSource>, Vec<Finding>), OpenError> {
    let mut sources = Vec::new();
    let mut findings = Vec::new();
    for segment in segments {
        match read_header_and_length(disk, segment) {
            Ok((header, _)) => sources.push(SegmentSource { path: segment.path.clone(), header }),
            Err(OpenError::SegmentHeader { file, error }) => {
                sources.clear();
                findings.push(Finding {
                    classification: Classification::Superseded,
                    file,
                    offset: 0,
                    lsn: segment.base,
                    epoch: 0,
                    bytes: SEGMENT_HEADER_BYTES as u64,
                    reason: BatchDefect::Header(error),
                    spans: Vec::new(),
                    quarantined: None,
                    read_error: None,
                });
            }
            Err(error) => return Err(error),
        }
    }
    Ok((sources, findings))
}

/// Reads a segment's header, and checks that the file is as long as the header says.
pub(crate) fn read_header(
    disk: &mut BlockingDisk<'_>,
    segment: &SegmentPath,
) -> Result<SegmentHeader, OpenError> {
    match read_header_and_length(disk, segment)? {
        (header, bytes) if header.bytes > bytes => {
            let dir = segment.path.parent().unwrap_or(&segment.path).to_path_buf();
            Err(OpenError::SegmentMissing { dir, lsn: header.base.plus(bytes) })
        }
        (header, _) => Ok(header),
    }
}

/// Reads a segment's header, and returns it with the actual length of the file in bytes.
pub(crate) fn read_header_and_length(
    disk: &mut BlockingDisk<'_>,
    segment: &SegmentPath,
) -> Result<(SegmentHeader, u64), OpenError> {
    let path = segment.path.as_path();
    let (file, file_bytes) = disk.open(path, OpenMode::Read)?;
    let mut reader = ReadAhead::new(file, file_bytes.min(SEGMENT_HEADER_BYTES as u64));
    let decoded = SegmentHeader::decode_either(reader.view(disk, 0, SEGMENT_HEADER_BYTES)?);
    let is_unreadable = reader.has_unreadable_page(0, SEGMENT_HEADER_BYTES as u64);
    disk.close(file)?;
    let file = path.to_path_buf();
    match decoded {
        Ok(header) if header.base != segment.base => {
            Err(foreign_file_error(path, "base LSN", header.base.0, segment.base.0))
        }
        Ok(header) => Ok((header, file_bytes)),
        Err(error) if error.is_newer() => {
            Err(OpenError::NewerVersion { file, offset: 0, description: format!("segment header: {error}") })
        }
        // Unreadable bytes do not count as corrupt, because nothing is known about them and they may become readable
        // again.
        Err(_) if is_unreadable => Err(OpenError::Io(IoError {
            kind: IoErrorKind::Device,
            operation: "read the segment header of",
            subject: file.display().to_string(),
            message: "Input/output error".into(),
        })),
        Err(error) => Err(OpenError::SegmentHeader { file, error }),
    }
}

pub(crate) fn foreign_file_error(file: &Path, field: &'static str, found: u64, expected: u64) -> OpenError {
    OpenError::Foreign { file: file.to_path_buf(), field, found, expected }
}

/// The newest epoch whose recovery completed, or 0 if there is none.
pub(crate) fn newest_epoch_in_use(
    disk: &mut BlockingDisk<'_>,
    sources: &[SegmentSource],
) -> Result<u64, OpenError> {
    let headers: Vec<_> = sources.iter().map(|s| s.header).collect();
    let mut epochs: Vec<u64> = headers.iter().map(|h| h.epoch).collect();
    epochs.sort_unstable();
    epochs.dedup();
    for epoch in epochs.into_iter().rev() {
        let epoch_headers: Vec<_> = headers.iter().filter(|h| h.epoch == epoch).copied().collect();
        // A segment with a durable LSN was prepared while the epoch was in use, whatever has happened to the earlier
        // segments.
        if epoch_headers.iter().any(|h| h.durable > Lsn(0)) {
            return Ok(epoch);
        }
        // Only this epoch's own segments matter here, so ignore the pointer to the previous epoch.
        let detached_headers: Vec<_> =
            epoch_headers.iter().map(|h| SegmentHeader { prev_epoch_end: Lsn(0), ..*h }).collect();
        let epoch_sources: Vec<_> = sources.iter().filter(|s| s.header.epoch == epoch).cloned().collect();
        let Ok(EpochChain { parts, .. }) = build_chain(&detached_headers, epoch, ScanStart::Beginning) else {
            return Ok(epoch);
        };
        let Some(part) = parts.first() else { continue };
        let mut scanner = Scanner::new(&epoch_sources, part, None);
        // Recovery writes its batches with `FLAG_OPEN`, and its last batch also with `FLAG_DONE`. So it completed if
        // there is a batch with `FLAG_DONE`, or an ordinary batch without `FLAG_OPEN`.
        let in_use = loop {
            match scanner.next(disk)? {
                ScanEvent::Valid(header)
                    if header.flags & FLAG_DONE != 0 || header.flags & FLAG_OPEN == 0 =>
                {
                    break true;
                }
                ScanEvent::Valid(_) => {}
                ScanEvent::Invalid(invalid_batch) => {
                    let next = scanner.gather_evidence(disk, &invalid_batch)?.next_header;
                    match next {
                        Some((_, header)) if header.flags & FLAG_OPEN == 0 => break true,
                        Some(_) => scanner.skip(next),
                        None => break false,
                    }
                }
                ScanEvent::End => break false,
            }
        };
        scanner.finish(disk)?;
        if in_use {
            return Ok(epoch);
        }
    }
    Ok(0)
}

/// Builds the chain of epochs, and converts its errors into ones that name a file.
pub(crate) fn build_epoch_chain(
    dir: &Path,
    sources: &[SegmentSource],
    newest_epoch: u64,
    scan_start: ScanStart,
) -> Result<EpochChain, OpenError> {
    let headers: Vec<_> = sources.iter().map(|s| s.header).collect();
    build_chain(&headers, newest_epoch, scan_start).map_err(|e| match e {
        ChainError::Missing(lsn) => OpenError::SegmentMissing { dir: dir.to_path_buf(), lsn },
        ChainError::Contradiction(index) => OpenError::BatchesLost {
            file: sources.get(index).map(|s| s.path.clone()).unwrap_or_default(),
            offset: 0,
        },
    })
}

/// Builds the finding that describes an invalid batch. Returns `None` if the scanner is past its last segment.
pub(crate) fn build_finding(
    scanner: &Scanner<'_>,
    invalid_batch: &RejectedBatch,
    evidence: &Evidence,
    epoch: u64,
) -> Option<Finding> {
    let source = scanner.current_source()?;
    let offset = source.offset(invalid_batch.lsn);
    let bytes_to_next = evidence.next_header.map(|(_, next)| next.lsn.0 - invalid_batch.lsn.0);
    let declared_bytes = invalid_batch.header.map(|h| u64::from(h.total_len));
    let written_bytes =
        evidence.written_ranges.first().map(|(_, _, end_offset)| end_offset.saturating_sub(offset));
    Some(Finding {
        classification: classify(evidence),
        file: source.path.clone(),
        offset,
        lsn: invalid_batch.lsn,
        epoch,
        bytes: declared_bytes.or(bytes_to_next).or(written_bytes).unwrap_or(0),
        reason: invalid_batch.reason.clone(),
        spans: evidence.spans.clone().unwrap_or_default(),
        quarantined: None,
        read_error: None,
    })
}
