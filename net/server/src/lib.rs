//! A node of a Tidelog cluster inside a program. [`open`] and [`open_with`] return its [`Engine`].
//!
//! This crate exports all of [`tidelog`], whose front page teaches the handles, and the [`client`]. So it is the program's only dependency.
//!
//! # Examples
//! Three nodes, here in one process. Each takes appends and reads, whichever leads.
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
    pub use crate::access::gateway::{PortClient, PortGate};
    pub use crate::accounts::Pool;
    pub use crate::audit::{Audit, CLIENT_LINE, allowed as audit_allowed};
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
pub use tidelog::*;
pub use tidelog_client as client;
#[doc(hidden)]
pub use tidelog_client::wire::{ClientCore, ClientRequest};
pub use tidelog_client::{Client, ClientOptions};
