//! The types and traits that all other layers use: settings, errors, the identity of a node, its view of the cluster,
//! and the interfaces to the network and to state machines.
//!
//! Nothing in this module starts a thread or depends on a shard.

pub(crate) mod address_book;
pub(crate) mod atomic_file;
pub(crate) mod bootstrap;
pub(crate) mod data_dir;
pub(crate) mod error;
pub(crate) mod feature_level;
pub(crate) mod identity;
pub(crate) mod options;
pub(crate) mod partition_name;
pub(crate) mod peer_allowlist;
pub(crate) mod retention;
pub(crate) mod router;
pub(crate) mod snapshot_format;
mod snapshot_pipe;
pub(crate) mod space;
pub mod state_machine;
pub(crate) mod transport;
pub(crate) mod typed;
pub(crate) mod view;
pub(crate) mod wal_epochs;
