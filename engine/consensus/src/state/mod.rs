//! The part of a replica's state that is derived from the records of its log, in log order.
//!
//! [`log`] owns the components. [`restored`] rebuilds the state during WAL recovery, from a [`checkpoint`] and the
//! records after it.
//!
//! | File | Holds |
//! |---|---|
//! | [`snapshot_point`] | the snapshot point: the last entry before the retained log, with the state that a lagging replica needs to continue after it |
//! | [`generations`] | the generation (Raft's term) of each index |
//! | [`end_offsets`] | the record offset that follows each entry |
//! | [`partition`] | the start offset, writer, seal, settings, cursors and recovery epochs as of one entry |
//! | [`history`] | that state at the high-water mark and at the end of the log |
//! | [`log_size`] | samples of the age, size and offset along the log |
//! | [`log_start`] | the first entry that must be retained, as set by entries |
//! | [`configurations`] | the partition's membership at each entry |
//! | [`corruption`] | the entries whose bytes are corrupt on this node |
//! | [`sessions`] | the indexes and offsets of each session's requests, and when a session expires |
//! | [`snapshot_meta`] | the state of a prefix of the log, for a snapshot |
//! | [`index_set`] | a set of indexes, stored as ranges |

pub(crate) mod checkpoint;
pub(crate) mod configurations;
pub(crate) mod corruption;
pub(crate) mod end_offsets;
pub(crate) mod generations;
pub(crate) mod history;
pub(crate) mod index_set;
pub(crate) mod log;
pub(crate) mod log_size;
pub(crate) mod log_start;
pub(crate) mod partition;
pub(crate) mod restored;
pub(crate) mod sessions;
pub(crate) mod snapshot_meta;
pub(crate) mod snapshot_point;
