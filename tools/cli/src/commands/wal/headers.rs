//! Checks and repairs the two copies of each segment's header.
//!
//! One intact copy is enough to open a segment. Both copies have the same bytes, so a corrupt copy can be rewritten
//! from the intact one. This module does not know whether a segment is part of the WAL.

use serde::Serialize;
use std::path::{Path, PathBuf};
use tidelog_io::{BufferPool, FileId, Foreground, Io, IoError, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_wal::format::SegmentHeader;

/// A corrupt copy of a segment header, whose other copy is intact.
#[derive(Clone, Debug, Serialize)]
pub(super) struct CorruptHeaderCopy {
    #[serde(serialize_with = "serialize_path")]
    pub(super) file: PathBuf,
    /// The byte offset of the corrupt copy, which is either the first or the second page.
    pub(super) offset: u64,
    pub(super) reason: String,
    /// The header from the intact copy.
    #[serde(skip)]
    pub(super) intact: Box<SegmentHeader>,
}

fn serialize_path<S: serde::Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&path.display())
}

impl std::fmt::Display for CorruptHeaderCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}: the copy of the segment header at byte {} is corrupt: {}; the other copy is intact",
            self.file.display(),
            self.offset,
            self.reason
        )
    }
}

/// Returns the corrupt header copies of all segments in a directory. Files that cannot be read or have no intact copy
/// are skipped, because the scan in the `inspection` module reports them.
pub(super) fn find_corrupt_copies(io: &mut dyn Io, dir: &Path) -> Vec<CorruptHeaderCopy> {
    let pool = io.buffers();
    let mut fg = Foreground::new(io);
    let Ok(Output::Names(names)) = fg.run(Op::List { path: dir.to_owned() }) else { return Vec::new() };
    // A `free-` file is a spare segment: it is preallocated, but not in use yet.
    let is_segment = |name: &String| name.ends_with(".wal") && !name.starts_with("free-");
    names
        .iter()
        .filter(|name| is_segment(name))
        .filter_map(|name| check_segment(&mut fg, &pool, dir.join(name)).ok().flatten())
        .collect()
}

/// Returns a segment's corrupt header copy, if exactly one copy is corrupt. If both copies are valid but differ, the
/// second counts as corrupt.
fn check_segment(
    fg: &mut Foreground<'_>,
    pool: &BufferPool,
    file: PathBuf,
) -> Result<Option<CorruptHeaderCopy>, IoError> {
    let Output::Opened { file: file_id, .. } =
        fg.run(Op::Open { path: file.clone(), mode: OpenMode::Read })?
    else {
        return Ok(None);
    };
    let mut copies = Vec::new();
    for offset in [0, PAGE_BYTES as u64] {
        let buffer = pool.take(PAGE_BYTES);
        copies.push(match fg.run(Op::Read { file: file_id, offset, buffer }) {
            Ok(Output::Read { buffer, bytes }) => {
                match SegmentHeader::decode(buffer.get(..bytes).unwrap_or_default()) {
                    // A newer version wrote this header, so this version cannot validate it.
                    Err(error) if error.is_newer() => return close(fg, file_id).map(|()| None),
                    decoded => decoded.map_err(|error| error.to_string()),
                }
            }
            Ok(_) => Err("unexpected reply from the I/O backend".to_owned()),
            Err(error) => Err(error.to_string()),
        });
    }
    close(fg, file_id)?;
    Ok(match copies.as_slice() {
        [Err(reason), Ok(intact)] => {
            Some(CorruptHeaderCopy { file, offset: 0, reason: reason.clone(), intact: Box::new(*intact) })
        }
        [Ok(intact), Err(reason)] => Some(CorruptHeaderCopy {
            file,
            offset: PAGE_BYTES as u64,
            reason: reason.clone(),
            intact: Box::new(*intact),
        }),
        [Ok(intact), Ok(other)] if intact != other => Some(CorruptHeaderCopy {
            file,
            offset: PAGE_BYTES as u64,
            reason: "it differs from the first copy".into(),
            intact: Box::new(*intact),
        }),
        _ => None,
    })
}

fn close(fg: &mut Foreground<'_>, file: FileId) -> Result<(), IoError> {
    fg.run(Op::CloseFile { file }).map(|_| ())
}

/// Durably overwrites a corrupt copy with the intact header.
pub(super) fn rewrite(io: &mut dyn Io, copy: &CorruptHeaderCopy) -> Result<(), IoError> {
    let pool = io.buffers();
    let mut fg = Foreground::new(io);
    let mode = OpenMode::ReadWrite;
    let Output::Opened { file, .. } = fg.run(Op::Open { path: copy.file.clone(), mode })? else {
        return Ok(());
    };
    let mut buffer = pool.take_zeroed(PAGE_BYTES);
    if let Some(page) = buffer.first_chunk_mut() {
        copy.intact.encode(page);
    }
    let data = vec![buffer.freeze()];
    let write_result =
        fg.run(Op::WriteDurable { file, offset: copy.offset, data }).and_then(|_| fg.run(Op::Sync { file }));
    fg.run(Op::CloseFile { file })?;
    write_result.map(|_| ())
}
