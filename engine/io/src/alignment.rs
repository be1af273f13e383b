//! Validates the alignment, length and bounds of file operations before they reach the kernel, and decides how to
//! continue a short read. Files use direct I/O (`O_DIRECT`), so offsets, lengths and buffer addresses must be multiples
//! of the page size.

use crate::sys::misuse;
use crate::{AlignedBuf, BUFFERS_MAX, IoError};
use bytes::Bytes;
use tidelog_types::limits::PAGE_BYTES;

/// Maximum size of one file operation in bytes. The kernel truncates operations larger than 2 GiB.
const BYTES_MAX: usize = 1 << 30;

/// Checks the alignment and bounds of a write, and returns its total length.
pub(crate) fn check_write(operation: &'static str, offset: u64, data: &[Bytes]) -> Result<usize, IoError> {
    let invalid = |message: &str| Err(misuse(operation, format_args!("offset {offset}"), message));
    if !offset.is_multiple_of(PAGE_BYTES as u64) {
        return invalid("the offset is not a multiple of 4096");
    }
    if data.is_empty() || data.len() > BUFFERS_MAX {
        return invalid("a write must have 1 to 1024 buffers");
    }
    let mut total_bytes = 0;
    for buffer in data {
        if buffer.is_empty() || !buffer.len().is_multiple_of(PAGE_BYTES) || !is_aligned(buffer.as_ptr()) {
            return invalid("a buffer is empty, or its address or length is not a multiple of 4096");
        }
        total_bytes += buffer.len();
    }
    if total_bytes > BYTES_MAX
        || offset.checked_add(total_bytes as u64).is_none_or(|end| end > i64::MAX as u64)
    {
        return invalid("the write is too large, or ends past the maximum file offset");
    }
    Ok(total_bytes)
}

/// Checks the alignment and bounds of a read.
pub(crate) fn check_read(offset: u64, buffer: &AlignedBuf) -> Result<(), IoError> {
    let invalid = |message: &str| Err(misuse("read", format_args!("offset {offset}"), message));
    if !offset.is_multiple_of(PAGE_BYTES as u64) {
        return invalid("the offset is not a multiple of 4096");
    }
    if buffer.is_empty() || buffer.len() > BYTES_MAX || !buffer.len().is_multiple_of(PAGE_BYTES) {
        return invalid("the buffer's length is 0, above 1 GiB or not a multiple of 4096");
    }
    if offset.checked_add(buffer.len() as u64).is_none_or(|end| end > i64::MAX as u64) {
        return invalid("the read ends past the maximum file offset");
    }
    Ok(())
}

fn is_aligned(ptr: *const u8) -> bool {
    (ptr as usize).is_multiple_of(PAGE_BYTES)
}

/// The next step after a short read.
pub(crate) enum AfterShortRead {
    /// The read reached the end of the file.
    Eof,
    /// Continue at this page-aligned offset of the buffer.
    ResumeAt(usize),
    /// The read made no progress although the file has more bytes.
    NoProgress,
}

/// Decides how to continue a read at `offset` that has filled `filled_bytes` of its buffer, in a file whose size is
/// `file_bytes`. The last attempt started at byte `attempt_start` of the buffer.
pub(crate) fn after_short_read(
    offset: u64,
    attempt_start: usize,
    filled_bytes: usize,
    file_bytes: u64,
) -> AfterShortRead {
    if offset.saturating_add(filled_bytes as u64) >= file_bytes {
        return AfterShortRead::Eof;
    }
    // Direct reads must start at a page boundary, so a partial page is read again.
    let resume_at = filled_bytes / PAGE_BYTES * PAGE_BYTES;
    if resume_at > attempt_start { AfterShortRead::ResumeAt(resume_at) } else { AfterShortRead::NoProgress }
}
