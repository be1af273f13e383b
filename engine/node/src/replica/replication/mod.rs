//! Moves entries from a leader to its followers.
//!
//! | File | Subject |
//! |---|---|
//! | `sender` | the [`EntrySender`], which sends a leader's entries and snapshot points |
//! | `replicator` | the [`Replicator`], which keeps the disk reads for lagging peers between calls |
//! | `incoming` | the verification of received records, and the part of an append that fits into the WAL |
//! | `heartbeats` | the link to the shard heartbeats, which replace Raft's heartbeats |
//!
//! The consensus protocol decides which entries a peer gets. Nothing here writes to the WAL or responds to a client.

mod heartbeats;
mod incoming;
mod replicator;
mod sender;

pub(crate) use heartbeats::Heartbeats;
pub(crate) use incoming::{Headers, count_for_full_disk, split_append};
pub(crate) use replicator::Replicator;
pub(crate) use sender::EntrySender;
