//! The content of a WAL directory: the headers of its segments, the newest epoch in use, and the segments of
//! the log.
//!
//! Opening and inspecting both begin here. Nothing is changed.

use crate::error::{BatchDefect, Finding, OpenError, Verdict};
use crate::format::{FLAG_DONE, FLAG_OPEN, SegmentHeader};
use crate::scan::disk::BlockingDisk;
use crate::scan::epochs::{ChainError, EpochChain, ScanStart, chain};
use crate::scan::read_ahead::ReadAhead;
use crate::scan::scanner::{RejectedBatch, ScanEvent, Scanner, SegmentSource};
use crate::scan::verdict::{Evidence, verdict};
use crate::segment::name::{self, WalFileName};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidelog_io::{IoError, IoErrorKind, OpenMode};
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

/// A file with a segment's name.
#[derive(Clone, Debug)]
pub(crate) struct NamedSegment {
    pub(crate) base: Lsn,
    pub(crate) path: PathBuf,
}

/// The files of a WAL directory.
#[derive(Default)]
pub(crate) struct WalDirectory {
    /// Ascending by base.
    pub(crate) names: Vec<NamedSegment>,
    /// The positions of the sorted files, and the segments that have a file with a summary.
    pub(crate) sorted: BTreeSet<Lsn>,
    pub(crate) summaries: BTreeSet<Lsn>,
    pub(crate) spares: Vec<u64>,
    pub(crate) unfinished: Vec<PathBuf>,
}

impl WalDirectory {
    /// Whether the segment or the sorted file at `base` exists.
    pub(crate) fn has(&self, base: Lsn) -> bool {
        self.sorted.contains(&base) || self.names.binary_search_by_key(&base, |name| name.base).is_ok()
    }
}

/// Lists a directory. No file is opened: an old segment's name says all that opening needs of it.
pub(crate) fn survey(disk: &mut BlockingDisk<'_>, dir: &Path) -> Result<WalDirectory, OpenError> {
    let mut directory = WalDirectory::default();
    for name in disk.list(dir)? {
        let path = dir.join(&name);
        match name::parse(&name) {
            WalFileName::Segment(base) => directory.names.push(NamedSegment { base, path }),
            WalFileName::Summary(base) => _ = directory.summaries.insert(base),
            WalFileName::Sorted(base) => _ = directory.sorted.insert(base),
            WalFileName::Spare(number) => directory.spares.push(number),
            WalFileName::Unfinished => directory.unfinished.push(path),
            WalFileName::Other => {}
        }
    }
    directory.names.sort_by_key(|n| n.base);
    Ok(directory)
}

/// Reads the headers of segments.
pub(crate) fn sources(
    disk: &mut BlockingDisk<'_>,
    names: &[NamedSegment],
) -> Result<Vec<SegmentSource>, OpenError> {
    names
        .iter()
        .map(|name| Ok(SegmentSource { path: name.path.clone(), header: read_header(disk, name)? }))
        .collect()
}

/// Reads segment headers tolerantly, for inspection. Files that are too short are included, but only the segments after
/// the last damaged header are returned. An opening may not need the bad files, and reports them if it does.
pub(crate) fn sources_for_inspection(
    disk: &mut BlockingDisk<'_>,
    names: &[NamedSegment],
) -> Result<(Vec<SegmentSource>, Vec<Finding>), OpenError> {
    let (mut sources, mut invalid) = (Vec::new(), Vec::new());
    for name in names {
        match read_header_of(disk, name) {
            Ok((header, _)) => sources.push(SegmentSource { path: name.path.clone(), header }),
            Err(OpenError::SegmentHeader { file, error }) => {
                sources.clear();
                invalid.push(Finding {
                    verdict: Verdict::Superseded,
                    file,
                    offset: 0,
                    lsn: name.base,
                    epoch: 0,
                    bytes: 2 * PAGE_BYTES as u64,
                    why: BatchDefect::Header(error),
                    spans: Vec::new(),
                    quarantined: None,
                });
            }
            Err(error) => return Err(error),
        }
    }
    Ok((sources, invalid))
}

/// Reads a segment's header.
pub(crate) fn read_header(
    disk: &mut BlockingDisk<'_>,
    name: &NamedSegment,
) -> Result<SegmentHeader, OpenError> {
    match read_header_of(disk, name)? {
        (header, bytes) if header.bytes > bytes => {
            Err(OpenError::Missing { dir: name.path.clone(), lsn: header.base.plus(bytes) })
        }
        (header, _) => Ok(header),
    }
}

/// The header and the length of the file.
pub(crate) fn read_header_of(
    disk: &mut BlockingDisk<'_>,
    name: &NamedSegment,
) -> Result<(SegmentHeader, u64), OpenError> {
    let path = name.path.as_path();
    let (file, bytes) = disk.open(path, OpenMode::Read)?;
    let mut window = ReadAhead::new(file, bytes.min(2 * PAGE_BYTES as u64));
    let decoded = SegmentHeader::decode_either(window.view(disk, 0, 2 * PAGE_BYTES)?);
    let unreadable = window.unreadable(0, 2 * PAGE_BYTES as u64);
    disk.close(file)?;
    let file = path.to_path_buf();
    match decoded {
        Ok(header) if header.base != name.base => Err(foreign(path, "base LSN", header.base.0, name.base.0)),
        Ok(header) => Ok((header, bytes)),
        Err(error) if error.is_newer() => {
            Err(OpenError::Newer { file, offset: 0, what: format!("segment header: {error}") })
        }
        // Unreadable bytes do not count as damaged: nothing is known about them, and they may become readable again.
        Err(_) if unreadable => Err(OpenError::Io(IoError {
            kind: IoErrorKind::Device,
            operation: "read the segment header of",
            subject: file.display().to_string(),
            message: "Input/output error".into(),
        })),
        Err(error) => Err(OpenError::SegmentHeader { file, error }),
    }
}

pub(crate) fn foreign(file: &Path, field: &'static str, found: u64, expected: u64) -> OpenError {
    OpenError::Foreign { file: file.to_path_buf(), field, found, expected }
}

/// The newest epoch whose opening was completed, or 0 if there is none.
pub(crate) fn newest_in_use(
    disk: &mut BlockingDisk<'_>,
    sources: &[SegmentSource],
) -> Result<u64, OpenError> {
    let headers: Vec<_> = sources.iter().map(|s| s.header).collect();
    let mut epochs: Vec<u64> = headers.iter().map(|h| h.epoch).collect();
    epochs.sort_unstable();
    epochs.dedup();
    for epoch in epochs.into_iter().rev() {
        let only: Vec<_> = headers.iter().filter(|h| h.epoch == epoch).copied().collect();
        // Such a segment was prepared while the epoch was in use, whatever has become of the earlier segments.
        if only.iter().any(|h| h.durable > Lsn(0)) {
            return Ok(epoch);
        }
        // Only this epoch's own segments matter here, whatever lies before them.
        let alone: Vec<_> = only.iter().map(|h| SegmentHeader { prev_epoch_end: Lsn(0), ..*h }).collect();
        let own: Vec<_> = sources.iter().filter(|s| s.header.epoch == epoch).cloned().collect();
        let Ok(EpochChain { parts, .. }) = chain(&alone, epoch, ScanStart::Beginning) else {
            return Ok(epoch);
        };
        let Some(part) = parts.first() else { continue };
        let mut scanner = Scanner::new(&own, part, None);
        let in_use = loop {
            match scanner.next(disk)? {
                ScanEvent::Good(header) if header.flags & FLAG_DONE != 0 || header.flags & FLAG_OPEN == 0 => {
                    break true;
                }
                ScanEvent::Good(_) => {}
                ScanEvent::Invalid(invalid) => {
                    let next = scanner.evidence(disk, &invalid)?.next;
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
pub(crate) fn chain_of(
    dir: &Path,
    sources: &[SegmentSource],
    newest: u64,
    from: ScanStart,
) -> Result<EpochChain, OpenError> {
    let headers: Vec<_> = sources.iter().map(|s| s.header).collect();
    chain(&headers, newest, from).map_err(|e| match e {
        ChainError::Missing(lsn) => OpenError::Missing { dir: dir.to_path_buf(), lsn },
        ChainError::Contradiction(at) => {
            OpenError::Lost { file: sources.get(at).map(|s| s.path.clone()).unwrap_or_default(), offset: 0 }
        }
    })
}

/// A finding about an invalid batch.
pub(crate) fn finding(
    scanner: &Scanner<'_>,
    invalid: &RejectedBatch,
    evidence: &Evidence,
    epoch: u64,
) -> Option<Finding> {
    let source = scanner.here()?;
    let offset = source.offset(invalid.lsn);
    let to_next = evidence.next.map(|(_, next)| next.lsn.0 - invalid.lsn.0);
    let long = invalid.header.map(|h| u64::from(h.total_len));
    let left = evidence.leavings.first().map(|l| l.2.saturating_sub(offset));
    Some(Finding {
        verdict: verdict(evidence),
        file: source.path.clone(),
        offset,
        lsn: invalid.lsn,
        epoch,
        bytes: long.or(to_next).or(left).unwrap_or(0),
        why: invalid.why.clone(),
        spans: evidence.spans.clone().unwrap_or_default(),
        quarantined: None,
    })
}
