//! The network of a Tidelog node. [`open`] opens a node of a cluster.
//!
//! A node has one long-lived connection to each peer shard, shared by all partitions (R6). It accepts clients
//! on the same port. `NetTransport` implements the engine's transport trait on the ring of the shard. Its `Listener`
//! tells the two apart, and passes each connection to the `PeerNetwork` or to the `ClientServer`.
//! `docs/formats/wire.md` describes the format.
//!
//! - **Guarantees.** Bytes from the network never cause a panic. Memory is bounded, for each connection and in total.
//!   Urgent messages do not wait behind bulk data.
//! - **Not done here.** The transport does not repeat, order or acknowledge messages, and does not elect
//!   leaders. The replicas do this.
//! - **Failures.** A peer or client that violates the format loses its connection and nothing else. The
//!   replicas notice a lost channel and send again.
//!
//! The client is in `tidelog-client`, which needs nothing of this crate. It is exported here as well.

mod access;
mod accounts;
mod audit;
mod clients;
mod connections;
mod descriptors;
mod handshakes;
mod listener;
mod open;
mod options;
mod peers;
#[cfg(test)]
mod rig;
mod transport;
mod wire;

/// Parts of the network that the simulator and the tools need. They are unstable, and may change or disappear in any
/// version.
#[doc(hidden)]
pub mod internal {
    pub use crate::audit::{Audit, CLIENT_LINE};
    pub use crate::descriptors::descriptors;
    pub use crate::open::{credentials, refusals, setting_refusals};
    pub use crate::options::{Limits, NetOptions, Security, Tls};
    pub use crate::transport::NetTransport;

    /// The format of the connections between nodes, and of those to clients.
    pub mod wire {
        pub use crate::wire::*;
    }
}

pub use open::{hosted, open, open_with};
pub use tidelog_client as client;
#[doc(hidden)]
pub use tidelog_client::wire::{ClientCore, ClientRequest};
pub use tidelog_client::{Client, ClientOptions, Completed, Error, RequestQueue, Target};
