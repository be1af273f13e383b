//! The index from partition and entry index, offset or time to WAL position. It is in memory for new segments, and in
//! summaries for old ones.

pub(crate) mod partition;
pub(crate) mod partitions;
pub(crate) mod refs;
pub(crate) mod seek;
pub(crate) mod span;
pub(crate) mod summary_cache;
