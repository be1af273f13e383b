//! [`Forwarder`]: sends the requests of this process's handles to other nodes.

use crate::request::Request;
use std::any::Any;
use std::sync::OnceLock;
use tidelog_api::backend::{Responder, SendOptions};
use tidelog_api::{Cluster, Error};
use tidelog_io::Waker;

/// Connects a client to the cluster of this node.
pub type Connect = Box<dyn Fn() -> Result<NodeClient, Error> + Send + Sync>;

/// The client with which a node reaches its cluster: its handle, and the client itself, whose type this crate does not
/// know.
pub type NodeClient = (Cluster, Box<dyn Any + Send + Sync>);

/// The client through which a node forwards requests. It is connected on the first request that needs it.
pub(crate) struct Forwarder {
    connect: Connect,
    client: OnceLock<NodeClient>,
    /// Whether the node started as a single-node cluster. Unless the node knows of another leader, it is then about to
    /// become the leader itself, so its requests are not forwarded.
    pub(crate) started_alone: bool,
}

impl std::fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Forwarder")
    }
}

impl Forwarder {
    pub(crate) fn new(connect: Connect, started_alone: bool) -> Forwarder {
        Forwarder { connect, client: OnceLock::new(), started_alone }
    }

    /// The client, if it has been connected.
    pub(crate) fn client(&self) -> Option<&Cluster> {
        self.client.get().map(|(cluster, _)| cluster)
    }

    /// Sends a request through the client. The caller must wake the returned waker.
    pub(crate) fn forward(
        &self,
        request: Request,
        send_options: &SendOptions,
        responder: Responder,
    ) -> Option<&Waker> {
        let client = match self.connected_client() {
            Ok((cluster, _)) => cluster,
            Err(error) => {
                responder.fail(error);
                return None;
            }
        };
        client.backend().submit(request, &SendOptions { no_retry: true, ..send_options.clone() }, responder)
    }

    /// Returns the client, and connects it if necessary.
    pub(crate) fn connected_client(&self) -> Result<&NodeClient, Error> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = (self.connect)()?;
        Ok(self.client.get_or_init(|| client))
    }
}
