//! The state of a replica that follows from the records of its log, in their order.
//!
//! [`log`] owns the parts. [`restored`] rebuilds it when a WAL is opened, from a [`checkpoint`] and the later records.
//!
//! | File | Holds |
//! |---|---|
//! | [`base`] | the state of a log up to an entry after which another replica's log begins |
//! | [`generations`] | the generation of each index |
//! | [`ends`] | the offset after each entry |
//! | [`partition`] | the start, writer, seal, settings, cursors and eras as of one entry |
//! | [`history`] | that state at the high-water mark and at the end of the log |
//! | [`log_size`] | samples of the log's age, size and offsets along it |
//! | [`log_start`] | the first entry that must be kept, as set by entries |
//! | [`configurations`] | the members that the partition has from each entry on |
//! | [`damage`] | entries whose bytes are lost here |
//! | [`sessions`] | the indexes and offsets of each session's requests, and when a session expires |
//! | [`snapshot_meta`] | the state of a prefix of the log, for a snapshot |
//! | [`index_set`] | a set of indexes, as ranges |

pub(crate) mod base;
pub(crate) mod checkpoint;
pub(crate) mod configurations;
pub(crate) mod damage;
pub(crate) mod ends;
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
