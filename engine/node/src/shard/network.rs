//! [`Network`]: a shard's transport, and what the shard knows about the other nodes. It persists when the WAL is
//! reopened.

use crate::mailbox::handle_counters::HandleCounters;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::options::Options;
use crate::model::transport::{PeerShard, Transport, TransportEvent};
use crate::request::Response;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_types::{NodeId, ShardId};

/// The transport and the connected peers.
pub(crate) struct Network {
    pub(super) transport: Box<dyn Transport>,
    /// The address book that was last passed to the transport.
    pub(super) addresses: Arc<AddressBook>,
    /// The shards of other nodes to which a channel is established.
    pub(super) connected: BTreeSet<PeerShard>,
    /// The transport's events that the shard has not handled yet.
    pub(super) events: Vec<TransportEvent>,
    /// Counts the requests that do not come through the transport.
    pub(super) handle_counters: HandleCounters,
}

impl Network {
    pub(super) fn new(options: &Options, transport: Box<dyn Transport>) -> Network {
        Network {
            transport,
            addresses: Arc::new(AddressBook::new(options.node, options.nodes.iter().cloned())),
            connected: BTreeSet::new(),
            events: Vec::new(),
            handle_counters: HandleCounters::default(),
        }
    }

    /// The key with which the data directory authenticates itself, or `None` without TLS.
    pub(crate) fn directory_key(&self) -> Option<tidelog_types::DirectoryKey> {
        self.transport.directory_key()
    }

    /// Whether the address book lists `node` as a peer.
    pub(super) fn is_peer(&self, node: NodeId) -> bool {
        self.addresses.peers().any(|peer| peer == node)
    }

    /// Whether a channel to any peer is established.
    pub(crate) fn is_connected(&self) -> bool {
        !self.connected.is_empty()
    }

    /// The first shard of `node` to which a channel is established.
    pub(super) fn channel_to(&self, node: NodeId) -> Option<PeerShard> {
        let first = PeerShard { node, shard: ShardId(0), shards: 0 };
        self.connected.range(first..).next().copied().filter(|peer| peer.node == node)
    }

    /// Sends a response to the sender of a request.
    pub(super) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        match reply_to {
            ReplyTo::Client(client) => self.transport.respond(client, response),
            ReplyTo::Local(responder, arrival) => {
                self.handle_counters.on_response(arrival, &response, responder.request_count());
                responder.respond(response).into_iter().for_each(|waker| waker.wake())
            }
            ReplyTo::Node => {} // the node expects no response to its own commands
        }
    }
}
