//! Recognizes the frames of Tidelog 0.3, and rejects them in a form that this earlier version can display.
//!
//! Version 0.3 has the same frame header and the same *Rejected* frame, but does not read a frame with another version
//! number. The reason for a rejection therefore reaches its operator only in a frame with its own number.

use super::header::{HEADER_BYTES, KIND_OFFSET, VERSION_OFFSET, header_checksum};
use super::{FrameKind, RejectionCode, WireError, put_rejection};
use tidelog_types::u32_at;

/// The version of the wire format that Tidelog 0.3 uses.
const VERSION: u8 = 2;

/// Returns the error for a header whose version is not the current one.
#[cold]
pub(super) fn version_error(header: &[u8; HEADER_BYTES]) -> WireError {
    let is_intact = u32_at(header, 0) == header_checksum(header);
    match header[VERSION_OFFSET] {
        VERSION if is_intact && header[KIND_OFFSET] == FrameKind::ClientHello as u8 => WireError::OldClient,
        VERSION if is_intact => WireError::OldNode,
        version => WireError::Version(version),
    }
}

/// Appends a *Rejected* frame that a client or a node of version 0.3 can read.
pub fn put_rejection_for_0_3(out: &mut Vec<u8>, reason: &str) {
    let start = out.len();
    put_rejection(out, RejectionCode::Protocol, /* shard */ 0, reason);
    if let Some(header) = out[start..].first_chunk_mut::<HEADER_BYTES>() {
        header[VERSION_OFFSET] = VERSION;
        let checksum = header_checksum(header);
        header[..4].copy_from_slice(&checksum.to_le_bytes());
    }
}
