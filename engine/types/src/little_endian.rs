//! Reading little-endian integers at fixed offsets of headers and pages.

/// Returns the `u32` at `offset`, or 0 if `bytes` is too short. Intended for structures whose length has already been
/// checked.
///
/// # Examples
/// ```
/// use tidelog_types::{u32_at, u64_at};
/// let header = [7, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0];
/// assert_eq!((u32_at(&header, 0), u64_at(&header, 4), u32_at(&header, 9)), (7, 257, 0));
/// ```
#[inline]
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |number| u32::from_le_bytes(*number))
}

/// Like `u32_at`, for a `u64`.
#[inline]
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |number| u64::from_le_bytes(*number))
}
