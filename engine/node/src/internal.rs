//! Parts of the engine that the other crates of this repository need: the network, the tools, the simulator.
//!
//! Applications that embed the engine use the crate's root instead. Nothing in this module is stable: any of it may
//! change or be removed in any version.

pub use crate::mailbox::inbox_receiver::InboxReceiver;
pub use crate::model::data_dir::DataDir;
pub use crate::model::options::Options;
pub use crate::model::typed::ErasedSchema;
pub use crate::node::Node;
pub use crate::node::directory_checks::KEY_HASH_VERSION;
pub use crate::shard::{Shard, TickOutcome};
pub use tidelog_protocol as request;

/// The nodes of a cluster as one node knows them.
pub mod address_book {
    pub use crate::model::address_book::*;
}

/// Adoption: making a node accept a data directory that was moved, which it would otherwise reject as a copy.
pub mod adoption {
    pub use crate::node::adoption::*;
}

/// The data directory.
pub mod directory {
    pub use crate::model::data_dir::CorruptFile;
    pub use crate::node::copy_detection::{describe_file_identity, is_same_file};
    pub use crate::node::directory_checks::*;
    pub use crate::node::dry_run::DryRun;
}

/// The engine on a transport that the caller provides, and the handles of a node that the caller drives itself.
pub mod engine {
    pub use crate::api::engine::{CommandSender, Handles, command_channel, connect_shards};
    pub use crate::api::opening::{Prepared, prepare, prepare_without_network};
    pub use crate::api::service::Service;
    pub use crate::mailbox::archive::{
        ArchiveRead, ArchiveReads, ArchiveRequest, ArchivedPage, BucketAccess,
    };
    pub use crate::mailbox::forwarder::{Connect, NodeClient};
    pub use crate::mailbox::handle_counters::Caller;
    pub use crate::mailbox::lifecycle::CatalogView;
    pub use crate::mailbox::watermarks::Watch;
    pub use crate::runtime::checks::startup_errors;
    pub use crate::runtime::{MakeTransport, fit_to_host, resolve_shard_count};
}

/// The feature level, which determines the records and messages that a cluster may use.
pub mod feature_level {
    pub use crate::model::feature_level::*;
}

/// The bootstrap of a cluster.
pub mod bootstrap {
    pub use crate::model::bootstrap::*;
}

/// The identity of a data directory.
pub mod identity {
    pub use crate::model::identity::*;
}

/// The identifiers of WAL epochs. Each open of a WAL begins a new epoch.
pub mod wal_epochs {
    pub use crate::model::wal_epochs::*;
}

/// The allowlist of the members that may connect over TLS.
pub mod peer_allowlist {
    pub use crate::model::peer_allowlist::*;
}

/// The retention settings of a node.
pub mod retention {
    pub use crate::model::retention::*;
}

/// The format of snapshots.
pub mod snapshot {
    pub use crate::model::snapshot_format::*;
}

/// The disk space that a configuration needs.
pub mod space {
    pub use crate::model::space::*;
}

/// The transport between shards and to clients.
pub mod transport {
    pub use crate::model::transport::*;
}
