//! The narrow interfaces through which the parts of a replica reach their shard.
//!
//! | Port | Allows a part to |
//! |---|---|
//! | [`Clients`] | respond to requests |
//! | [`Peers`] | send messages to the other replicas of its partition |
//! | [`LogReader`] | read the WAL, but not write to it |
//! | [`ClusterView`] | look at the cluster's metadata |
//! | [`Outbox`] | leave notifications for the shard |
//!
//! A port is borrowed for one call. The signature of a function therefore shows which side effects it can have.

mod clients;
mod cluster_view;
mod log_reader;
mod outbox;
mod peers;

pub(crate) use clients::Clients;
pub(crate) use cluster_view::ClusterView;
pub(crate) use log_reader::LogReader;
pub(crate) use outbox::{Outbox, ReceivedSnapshotMessage, ReplicaMetrics};
pub(crate) use peers::Peers;
