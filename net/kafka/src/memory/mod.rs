//! The decisions about `kafka.memory`: who gets memory next, and which connection must give its memory back. These
//! types do no I/O and read no clock. `client` and `channel` carry out their decisions.
//!
//! The section "Memory" of `docs/internals/design/kafka.md` explains the rules.

mod ledger;
mod transfer;

pub(crate) use ledger::{Claim, ConnectionId, Ledger, Purpose, RECLAIM_INTERVAL};
pub(crate) use transfer::{Direction, Transfer};

/// The buffer size that a connection may use without charging its account.
pub(crate) const BUFFER_BYTES: usize = 32 << 10;
/// A request that needs at most this much memory never queues behind larger ones. Heartbeats and most other requests
/// are that small.
pub(crate) const SMALL_REQUEST_BYTES_MAX: usize = 2 * BUFFER_BYTES;
/// The largest request that gets its whole buffer in one step. Most producers send at most 1 MiB at a time.
const UPLOAD_BYTES_MAX: usize = 2 << 20;
/// The factor by which the buffer of a larger request may exceed the bytes that have arrived.
const GROWTH_FACTOR: usize = 8;

/// Returns the purpose of the memory into which a request of `length` bytes is received.
pub(crate) fn upload_purpose(length: usize) -> Purpose {
    if length <= UPLOAD_BYTES_MAX { Purpose::Upload } else { Purpose::LargeUpload }
}

/// Returns the next size of the buffer for a request of `length` bytes, of which `arrived_bytes` have filled the
/// current buffer. The sizes are derived from the length, so that all steps together copy only a seventh of it.
pub(crate) fn upload_buffer_bytes(length: usize, arrived_bytes: usize) -> usize {
    let mut bytes = length;
    while length > UPLOAD_BYTES_MAX && bytes / GROWTH_FACTOR > arrived_bytes {
        bytes /= GROWTH_FACTOR;
    }
    bytes
}
