//! [`Forwarder`]: sends the requests of this process's handles to other nodes.

use crate::request::Request;
use std::sync::OnceLock;
use tidelog_api::backend::{Responder, SendOptions};
use tidelog_api::{Cluster, Error};
use tidelog_io::Waker;

/// Connects a client to the cluster of this node.
pub type Connect = Box<dyn Fn() -> Result<Cluster, Error> + Send + Sync>;

/// The client through which a node forwards requests. It is connected on the first request that needs it.
pub(crate) struct Forwarder {
    connect: Connect,
    client: OnceLock<Cluster>,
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
        self.client.get()
    }

    /// Sends a request through the client. The caller must wake the returned waker.
    pub(crate) fn forward(
        &self,
        request: Request,
        send_options: &SendOptions,
        responder: Responder,
    ) -> Option<&Waker> {
        let client = match self.client.get().map_or_else(|| self.connect_client(), Ok) {
            Ok(client) => client,
            Err(error) => {
                responder.fail(error);
                return None;
            }
        };
        client.backend().submit(request, &SendOptions { no_retry: true, ..send_options.clone() }, responder)
    }

    fn connect_client(&self) -> Result<&Cluster, Error> {
        let client = (self.connect)()?;
        Ok(self.client.get_or_init(|| client))
    }
}
