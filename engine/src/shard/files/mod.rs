//! The small files beside the WAL, and the time of day that one of them keeps.

pub(crate) mod peer_memory;
pub(super) mod small_file;
pub(super) mod steady_clock;
