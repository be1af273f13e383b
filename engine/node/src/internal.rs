//! Parts of the engine that the other crates of this repository need: the network, the tools, the simulator.
//!
//! Programs that embed the engine use the crate's root instead. Nothing in here is stable: any of it may change or be
//! removed in any version.

pub use crate::mailbox::inbox::Commands;
pub use crate::model::data_dir::DataDir;
pub use crate::model::options::Options;
pub use crate::node::Node;
pub use crate::node::directory_checks::MAP_VERSION;
pub use crate::shard::{Shard, Turn};
pub use tidelog_protocol as request;

/// The nodes of a cluster as one node knows them.
pub mod address_book {
    pub use crate::model::address_book::*;
}

/// Adoption of a data directory that was moved.
pub mod adoption {
    pub use crate::node::adoption::*;
}

/// The data directory.
pub mod directory {
    pub use crate::model::data_dir::CorruptFile;
    pub use crate::node::directory_checks::*;
    pub use crate::node::dry_run::DryRun;
}

/// The engine on the caller's transport, and handles of a node that the caller drives itself.
pub mod engine {
    pub use crate::api::backend::Connect;
    pub use crate::api::engine::{CommandSender, Handles, commands, connect_shards};
    pub use crate::api::opening::Finish;
    pub use crate::mailbox::life_cycle::CatalogView;
    pub use crate::runtime::MakeTransport;
    pub use crate::runtime::checks::refusals;
}

/// Records and messages that a cluster may use.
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

/// The names that identify each opening of a WAL.
pub mod openings {
    pub use crate::model::openings::*;
}

/// The members that may connect over TLS.
pub mod roster {
    pub use crate::model::roster::*;
}

/// The retention settings of a node.
pub mod keep {
    pub use crate::model::keep::*;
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
