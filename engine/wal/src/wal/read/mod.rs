//! Reading entries back, from recent batches in memory or from the disk.

mod api;
mod context;
mod extent_cache;
mod gather;
pub(crate) mod job;
pub(crate) mod reader;
mod recent_reads;
pub(crate) mod tail_cache;
