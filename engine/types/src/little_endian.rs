//! Little-endian numbers at fixed places of headers and pages.

/// Returns the `u32` at `at`, or 0 if the bytes end before it. Meant for structures whose length was checked.
///
/// # Examples
/// ```
/// use tidelog_types::{u32_at, u64_at};
/// let header = [7, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0];
/// assert_eq!((u32_at(&header, 0), u64_at(&header, 4), u32_at(&header, 9)), (7, 257, 0));
/// ```
#[inline]
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |number| u32::from_le_bytes(*number))
}

/// Like `u32_at`, for a `u64`.
#[inline]
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |number| u64::from_le_bytes(*number))
}
