//! Reading the WAL's files and judging them. Nothing here writes.

pub(crate) mod directory;
pub(crate) mod disk;
pub(crate) mod epochs;
pub(crate) mod read_ahead;
pub(crate) mod record_walk;
pub(crate) mod salvage;
pub(crate) mod scanner;
pub(crate) mod segment_scan;
pub(crate) mod verdict;
