//! Reconciles the files that recovery does not read: old segments, their summaries, and sorted segments.
//!
//! Each file is identified by its base, the LSN of its first byte.
//!
//! The checkpoint lists these files, but the directory may differ from that list:
//! - A listed file that is missing and has no live entries was reclaimed after the checkpoint.
//! - A listed file that is missing and has live entries is lost. The WAL opens, and reports these entries as corrupt.
//! - A listed file that was replaced by a file of another WAL is lost in the same way.
//! - An unlisted summary is removed, and is written again later.
//! - An unlisted sorted segment is the output of a segment rewrite that this checkpoint does not know about. A newer
//!   checkpoint may list it, so it is reclaimed only after two further checkpoints, like the input of a rewrite. While
//!   a listed file is lost, it is not reclaimed at all, because it may have the only copies of the lost entries.

use crate::error::{BatchDefect, Classification, Finding, OpenError};
use crate::recovery::open::WalOpener;
use crate::scan::directory::{SegmentPath, WalDirectory, read_header_and_length};
use crate::scan::disk::BlockingDisk;
use crate::segment::name::{self, is_sorted};
use crate::segment::owner::Owner;
use crate::segment::stats::Health;
use crate::segment::table::{SegmentFile, SegmentTable};
use crate::wal::BadFile;
use std::path::PathBuf;
use tidelog_io::OpenMode;
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

impl WalOpener<'_, '_> {
    /// Compares the replayed segment table with the directory. Only the segments from `replayed_from` on were read.
    /// There may be thousands of older files, so a node does not open them to check their owner, and leaves it to later
    /// reads to detect files of another WAL by the cluster tag in each entry. The files are checked here only in a dry
    /// run, or if the WAL belongs to no cluster and so has no tag.
    pub(super) fn check_old_files(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        directory: &WalDirectory,
        replayed_from: Lsn,
        files: &mut SegmentTable,
    ) -> Result<(), OpenError> {
        let checks_owner = self.dry_run || !Owner::of(self.options).tags_entries();
        let old_files = files.iter_from(Lsn(0)).filter(|(base, _)| *base < replayed_from || is_sorted(*base));
        for (base, ref_count, expected_bytes, epoch) in Vec::from_iter(
            old_files.map(|(base, file)| (base, file.ref_count, file.end.0 - base.0, file.epoch)),
        ) {
            let file = self.options.dir.join(name::file(base));
            let (present_bytes, reason) = match (directory.contains(base), ref_count) {
                (false, 0) => {
                    files.remove(base);
                    continue;
                }
                (false, _) => {
                    files.record_corruption(base, Health::Missing);
                    (0, BatchDefect::Missing)
                }
                (true, 1..) if checks_owner && self.is_foreign(disk, base, files)? => {
                    files.mark_foreign(base);
                    (0, BatchDefect::Foreign)
                }
                (true, 1..) if !is_sorted(base) => (
                    self.file_length(disk, base)?.unwrap_or(expected_bytes),
                    BatchDefect::Short { expected: expected_bytes },
                ),
                (true, _) => continue,
            };
            if present_bytes >= expected_bytes {
                continue;
            }
            files.get_mut(base).into_iter().for_each(|file| file.is_unrecyclable = true);
            // The finding describes the missing end of the file, which may be the entire file.
            let lsn = base.plus(present_bytes);
            let offset = present_bytes;
            let bytes = expected_bytes - present_bytes;
            let finding = Finding {
                classification: Classification::Corrupt,
                file,
                offset,
                lsn,
                epoch,
                bytes,
                reason,
                spans: Vec::new(),
                quarantined: None,
                read_error: None,
            };
            tracing::error!(%finding, "opening the WAL without this range: its entries will be fetched from other replicas, and are lost if there are none");
            self.report.findings.push(finding);
        }
        Ok(())
    }

    /// Whether the file at `base` may be a different file from the one that the checkpoint lists.
    fn is_foreign(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        base: Lsn,
        files: &SegmentTable,
    ) -> Result<bool, OpenError> {
        let Some(listed_file) = files.get(base) else { return Ok(false) };
        let owner = Owner::of(self.options);
        let path = self.options.dir.join(name::file(base));
        if is_sorted(base) {
            // Without cluster tags, only the summary at the end of the file identifies its owner, and a partial copy of
            // another WAL's file has no summary.
            return Ok(!owner.tags_entries()
                && self
                    .file_length(disk, base)?
                    .is_some_and(|bytes| bytes < listed_file.written_end.0 - base.0));
        }
        match read_header_and_length(disk, &SegmentPath { base, path }) {
            Ok((header, _)) => Ok(owner.mismatch(&header).is_some()
                || (header.segment_seq, header.epoch) != (listed_file.seq, listed_file.epoch)),
            Err(OpenError::Foreign { .. }) => Ok(true),
            // A corrupt or unreadable header says nothing about the owner.
            Err(_) => Ok(false),
        }
    }

    /// Adds the unlisted sorted segments to the table as unreferenced files, which are reclaimed once both retained
    /// checkpoints are past `end`, the LSN at which the recovered WAL ends. Returns the paths of the unlisted
    /// summaries.
    pub(super) fn adopt_unlisted(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        directory: &WalDirectory,
        end: Lsn,
        files: &mut SegmentTable,
    ) -> Result<Vec<PathBuf>, OpenError> {
        let no_file_is_lost = !self.report.findings.iter().any(|finding| finding.reason.is_file_lost());
        for &base in &directory.sorted_segments {
            if files.get(base).is_some() {
                continue;
            }
            let bytes = self.file_length(disk, base)?.unwrap_or(self.options.segment_bytes);
            let file_end = base.plus(bytes.max(1).next_multiple_of(PAGE_BYTES as u64));
            files.reserve_sorted_until(file_end);
            if no_file_is_lost {
                let file = SegmentFile {
                    end: file_end,
                    written_end: base,
                    needed_until: end.plus(1),
                    ..SegmentFile::default()
                };
                files.insert(base, file);
            }
        }
        let is_listed = |base: &Lsn| files.get(*base).is_some_and(|file| file.summary.is_some());
        let unlisted = directory.summaries.iter().filter(|base| !is_listed(base));
        Ok(unlisted.map(|base| self.options.dir.join(name::file(name::summary_of(*base)))).collect())
    }

    /// The length of the file at `base`, in bytes. Returns `None` if the file cannot be opened, which does not fail
    /// recovery because it affects only the entries in that file.
    fn file_length(&mut self, disk: &mut BlockingDisk<'_>, base: Lsn) -> Result<Option<u64>, OpenError> {
        let path = self.options.dir.join(name::file(base));
        match disk.open(&path, OpenMode::Read) {
            Ok((file, bytes)) => {
                disk.close(file)?;
                Ok(Some(bytes))
            }
            Err(error) => {
                self.report.bad_files.push(BadFile::unreadable(path, base, error));
                Ok(None)
            }
        }
    }
}
