//! The limits of a partition that its log enforces and its rejections report.

/// The maximum number of open sessions in a partition, not counting those of writer acquisitions. At the limit, the
/// leader evicts a session for a new one or rejects the request. Entries that are already in a log are always accepted.
pub const SESSIONS_MAX: usize = 4096;
/// The maximum number of fenced resources in a partition. Each takes 24 bytes in the metadata of every snapshot,
/// which must fit into one record.
pub const FENCES_MAX: usize = 16 << 10;
