//! Runs a node of a Tidelog cluster inside an application. [`open`] and [`open_with`] return its [`Engine`].
//!
//! This crate re-exports all of [`tidelog_node`], whose front page introduces the API, as well as the [`client`]. So it is
//! the only dependency that the application needs.
//!
//! # Examples
//! This example runs three nodes in one process. Each node accepts appends and reads, whichever of them is the leader.
//! ```
//! use tidelog_net::{Config, LogOptions};
//! # let dir = tempfile::tempdir()?;
//! # let free = [0; 3].map(|_| std::net::TcpListener::bind("127.61.0.1:0").unwrap());
//! # let addresses = free.map(|listener| listener.local_addr().unwrap());
//! let mut nodes = Vec::new();
//! for id in 1..=3 {
//!     let mut config = Config::builder("shop").node(id, dir.path().join(id.to_string())).set("node.shards", 1);
//!     for (member, address) in (1..).zip(addresses) { // each is a `SocketAddr`
//!         config = config.initial_member(member, address);
//!     }
//!     // Only at the first start: a node that has lost its directory must not make a new one.
//!     nodes.push(tidelog_net::open(config.set("node.create", true).build()?)?);
//! }
//! let orders = nodes[0].cluster().create_log("orders", LogOptions::until_trimmed()).wait()?.partition(0);
//! orders.writer().wait()?.send("two apples").wait()?.wait()?;
//! assert_eq!(nodes[2].cluster().open_log("orders").wait()?.partition(0).read(..).wait()?.len(), 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The network
//! A node has one long-lived connection to each peer shard, which all partitions share (requirement R6 in
//! `docs/requirements.md`). It accepts clients on the same port. `NetTransport` implements the engine's transport trait
//! on the shard's io_uring. Its `Listener` distinguishes peers from clients, and passes each connection to the
//! `PeerNetwork` or to the `ClientServer`.
//! `docs/formats/wire.md` describes the wire format.
//!
//! - **Guarantees.** Bytes from the network never cause a panic. Memory is bounded, both per connection and in total.
//!   Messages without records, such as votes and heartbeats, do not wait behind bulk data.
//! - **Out of scope.** The transport does not retry, order or acknowledge messages, and does not elect leaders. The
//!   replicas do that.
//! - **Failures.** A peer or client that violates the wire format only loses its connection. The replicas notice a lost
//!   connection and resend.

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
mod open;
mod options;
mod peers;
mod transport;
mod wire;

/// Parts of the network that the simulator and the tools need. They are unstable, and may change or disappear in any
/// version.
#[doc(hidden)]
pub mod internal {
    pub use crate::access::gateway::{PortClient, PortGate};
    pub use crate::accounts::Pool;
    pub use crate::audit::{Audit, CLIENT_LINE, allowed as audit_allowed};
    pub use crate::descriptors::descriptors_max;
    pub use crate::open::{config_errors, credentials, preflight_errors};
    pub use crate::options::{Limits, NetOptions, Security, Tls};
    pub use crate::transport::NetTransport;

    /// The wire format of the connections between nodes, and of those to clients.
    pub mod wire {
        pub use crate::wire::*;
    }
}

pub use open::{hosted, open, open_with};
pub use tidelog_client as client;
#[doc(hidden)]
pub use tidelog_client::wire::{ClientCore, ClientRequest};
pub use tidelog_client::{Client, ClientOptions};
pub use tidelog_node::*;
