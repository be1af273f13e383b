//! Reads and validates the WAL's files. Nothing in this module writes to disk.

pub(crate) mod classify;
pub(crate) mod directory;
pub(crate) mod disk;
pub(crate) mod epochs;
pub(crate) mod read_ahead;
pub(crate) mod record_walk;
pub(crate) mod salvage;
pub(crate) mod scanner;
pub(crate) mod segment_scan;
