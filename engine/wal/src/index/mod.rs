//! The index that maps a partition and an entry index, offset or time to a location in the WAL. It is in memory for the
//! newest segments. For older segments it is on disk, in their summaries.

pub(crate) mod partition;
pub(crate) mod partitions;
pub(crate) mod refs;
pub(crate) mod seek;
pub(crate) mod span;
pub(crate) mod summary_cache;
