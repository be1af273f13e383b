//! Reading entries back, from recent batches in memory or from the disk.

mod calls;
mod context;
mod extents;
mod gather;
pub(crate) mod job;
pub(crate) mod reader;
pub(crate) mod tail_cache;
