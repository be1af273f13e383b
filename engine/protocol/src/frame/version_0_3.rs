//! Rejects a client or a node of Tidelog 0.3 in a form that this earlier version can display.
//!
//! Version 0.3 has the same frame header and the same *Rejected* frame, but does not read a frame with another version
//! number. The reason for a rejection therefore reaches its operator only in a frame with its own number.

use super::header::{HEADER_BYTES, VERSION_OF_0_3, VERSION_OFFSET, header_checksum};
use super::{RejectionCode, put_rejection};

/// Appends a *Rejected* frame that a client or a node of version 0.3 can read.
pub fn put_rejection_for_0_3(out: &mut Vec<u8>, reason: &str) {
    let start = out.len();
    put_rejection(out, RejectionCode::Protocol, /* shard */ 0, reason);
    if let Some(header) = out[start..].first_chunk_mut::<HEADER_BYTES>() {
        header[VERSION_OFFSET] = VERSION_OF_0_3;
        let checksum = header_checksum(header);
        header[..4].copy_from_slice(&checksum.to_le_bytes());
    }
}
