//! The network of a Tidelog node.
//!
//! Applications depend on the crate `tidelog`, whose function `open` starts a node on this network.
//!
//! # The network
//! A node has one long-lived connection to each peer shard, which all partitions share (requirement R6 in
//! `docs/internals/requirements.md`). It accepts clients on the same port. `NetTransport` implements the engine's
//! transport trait on the shard's io_uring. Its `Listener` distinguishes peers from clients, and passes each connection
//! to the `PeerNetwork` or to the `ClientServer`.
//! `docs/internals/formats/wire.md` describes the wire format.
//!
//! - **Guarantees.** Bytes from the network never cause a panic. Memory is bounded, both per connection and in total.
//!   Messages without records, such as votes and heartbeats, do not wait behind bulk data.
//! - **Out of scope.** The transport does not retry, order or acknowledge messages, and does not elect leaders. The
//!   replicas do that.
//! - **Failures.** A peer or client that violates the wire format only loses its connection. The replicas notice a lost
//!   connection and resend.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *Hello*: the first frame of a connection, in which each end identifies itself.
//! - *Peer*: a shard of another node. The *channel* is the one connection to it, on which both nodes have accepted each
//!   other's hellos.
//! - *Probe*: a short connection that only asks which node listens at an address. Both ends send an *introduction*,
//!   which is a hello without the cluster's secrets.
//! - *Peer allowlist*: the list of the members' data directories and their public keys.
//! - *Principal*: the client or node that a TLS certificate names.
//! - *Account*: the memory, request slots and CPU time that one principal uses on a shard.

mod access;
mod accounts;
mod audit;
mod clients;
mod connections;
mod descriptors;
mod handshakes;
#[cfg(test)]
mod harness;
mod listener;
mod listener_tls;
mod open;
mod options;
mod peers;
mod service_socket;
mod transport;
mod wire;

/// Parts of the network that the simulator and the tools need. They are unstable, and may change or disappear in any
/// version.
#[doc(hidden)]
pub mod internal {
    pub use crate::access::gateway::{PortClient, PortGate, PortIdentity};
    pub use crate::accounts::Pool;
    pub use crate::audit::{Audit, CLIENT_LINE, allowed as audit_allowed};
    pub use crate::descriptors::descriptors_max;
    pub use crate::listener_tls::{TlsServer, listener_tls, missing_host_warning};
    pub use crate::open::{config_errors, credentials, preflight_errors, prepare};
    pub use crate::options::{Limits, NetOptions, Security, Tls};
    pub use crate::service_socket::ServiceSocket;
    pub use crate::transport::NetTransport;

    /// The wire format of the connections between nodes, and of those to clients.
    pub mod wire {
        pub use crate::wire::*;
    }
}

pub use tidelog_client as client;
#[doc(hidden)]
pub use tidelog_client::wire::{ClientRequest, Dispatcher};
pub use tidelog_client::{Client, ClientOptions};
pub use tidelog_node::*;
