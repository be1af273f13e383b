//! The files that an opening does not read: old segments, their summaries, and sorted files.
//!
//! The checkpoint lists them, and the directory may differ from that list:
//! - A listed file without live entries was reclaimed since.
//! - A listed file with live entries is lost. The WAL opens, and reports these entries as damaged.
//! - A listed file that was replaced by one of another WAL is lost in the same way.
//! - An unlisted summary is removed, and written again.
//! - An unlisted sorted file is the output of a pass that this checkpoint does not know. A newer checkpoint may list it,
//!   so it awaits two further checkpoints like any source. While a listed file is lost, it stays: it may have the only
//!   copies.

use crate::error::{BatchDefect, Finding, OpenError, Verdict};
use crate::recovery::open::WalOpener;
use crate::scan::directory::{NamedSegment, WalDirectory, read_header_of};
use crate::scan::disk::BlockingDisk;
use crate::segment::contents::Health;
use crate::segment::name::{self, is_sorted};
use crate::segment::owner::Owner;
use crate::segment::table::{SegmentFile, SegmentTable};
use crate::wal::BadFile;
use std::path::PathBuf;
use tidelog_io::OpenMode;
use tidelog_types::Lsn;
use tidelog_types::limits::PAGE_BYTES;

impl WalOpener<'_, '_> {
    /// Compares the replayed table with the directory. The segments from `floor` on were read. There may be thousands of
    /// others, so a node leaves it to its reads to notice files of another WAL.
    pub(super) fn check_old_files(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        directory: &WalDirectory,
        floor: Lsn,
        files: &mut SegmentTable,
    ) -> Result<(), OpenError> {
        let checks_owner = self.looks_only || !Owner::of(self.options).tags_entries();
        let old = files.iter_from(Lsn(0)).filter(|(base, _)| *base < floor || is_sorted(*base));
        for (base, holds, expected, epoch) in
            Vec::from_iter(old.map(|(base, f)| (base, f.holds, f.end.0 - base.0, f.epoch)))
        {
            let file = self.options.dir.join(name::file(base));
            let (bytes, why) = match (directory.has(base), holds) {
                (false, 0) => {
                    files.remove(base);
                    continue;
                }
                (false, _) => {
                    files.note_damage(base, Health::Missing);
                    (0, BatchDefect::Missing)
                }
                (true, 1..) if checks_owner && self.is_foreign(disk, base, files)? => {
                    files.note_foreign(base);
                    (0, BatchDefect::Foreign)
                }
                (true, 1..) if !is_sorted(base) => {
                    (self.length_of(disk, base)?.unwrap_or(expected), BatchDefect::Short { expected })
                }
                (true, _) => continue,
            };
            if bytes >= expected {
                continue;
            }
            files.get_mut(base).into_iter().for_each(|file| file.unfit = true);
            let (verdict, lsn) = (Verdict::Damaged, base.plus(bytes));
            let (offset, bytes) = (bytes, expected - bytes);
            let finding = Finding {
                verdict,
                file,
                offset,
                lsn,
                epoch,
                bytes,
                why,
                spans: Vec::new(),
                quarantined: None,
            };
            tracing::error!(%finding, "the WAL is opened without this part of it: the entries that lay there come from other replicas, and are lost if there are none");
            self.report.findings.push(finding);
        }
        Ok(())
    }

    /// Whether the file at `base` cannot be trusted to be the one that the checkpoint lists.
    fn is_foreign(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        base: Lsn,
        files: &SegmentTable,
    ) -> Result<bool, OpenError> {
        let Some(known) = files.get(base) else { return Ok(false) };
        let (owner, path) = (Owner::of(self.options), self.options.dir.join(name::file(base)));
        if is_sorted(base) {
            // Without tags only the summary names the owner, and an interrupted copy of another WAL's file has none.
            return Ok(!owner.tags_entries()
                && self.length_of(disk, base)?.is_some_and(|bytes| bytes < known.written.0 - base.0));
        }
        match read_header_of(disk, &NamedSegment { base, path }) {
            Ok((header, _)) => Ok(owner.mismatch(&header).is_some()
                || (header.segment_seq, header.epoch) != (known.seq, known.epoch)),
            Err(OpenError::Foreign { .. }) => Ok(true),
            // A corrupt or unreadable header says nothing about the owner.
            Err(_) => Ok(false),
        }
    }

    /// Adds the unlisted sorted files to the table, unused, until both checkpoints lie behind `end`. Returns the unlisted
    /// summaries.
    pub(super) fn adopt_unlisted(
        &mut self,
        disk: &mut BlockingDisk<'_>,
        directory: &WalDirectory,
        end: Lsn,
        files: &mut SegmentTable,
    ) -> Result<Vec<PathBuf>, OpenError> {
        let is_complete = !self.report.findings.iter().any(|finding| finding.why.is_file_lost());
        for &base in &directory.sorted {
            if files.get(base).is_some() {
                continue;
            }
            let bytes = self.length_of(disk, base)?.unwrap_or(self.options.segment_bytes);
            let file_end = base.plus(bytes.max(1).next_multiple_of(PAGE_BYTES as u64));
            files.use_sorted_until(file_end);
            if is_complete {
                let file = SegmentFile {
                    end: file_end,
                    written: base,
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

    /// The length of the file at `base`. Returns `None` if it cannot be opened, which concerns only its own entries.
    fn length_of(&mut self, disk: &mut BlockingDisk<'_>, base: Lsn) -> Result<Option<u64>, OpenError> {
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
