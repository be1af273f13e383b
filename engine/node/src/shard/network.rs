//! [`Network`]: a shard's transport, and what the shard knows about the other nodes. It persists when the WAL is
//! reopened.

use super::files::peer_files;
use super::files::small_file::SmallFile;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::options::Options;
use crate::model::transport::{PeerShard, Transport, TransportEvent};
use crate::request::Response;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_io::{Completion, Io, IoTag};
use tidelog_types::{Monotonic, NodeId};

/// The transport, the connected peers, and the files that persist what is known about the peers.
pub(crate) struct Network {
    pub(super) transport: Box<dyn Transport>,
    /// The address book that was last passed to the transport.
    pub(super) addresses: Arc<AddressBook>,
    pub(super) connected: BTreeSet<PeerShard>,
    /// The transport's events that the shard has not handled yet.
    pub(super) events: Vec<TransportEvent>,
    /// The file `peers`.
    pub(super) peers_file: SmallFile,
    /// The file `addresses`. Only shard 0 writes it.
    address_file: SmallFile,
}

impl Network {
    pub(super) fn new(options: &Options, transport: Box<dyn Transport>) -> Network {
        Network {
            transport,
            addresses: Arc::new(AddressBook::new(options.node, options.nodes.iter().cloned())),
            connected: BTreeSet::new(),
            events: Vec::new(),
            peers_file: SmallFile::new(options, peer_files::PEERS_FILE, IoTag::peers()),
            address_file: SmallFile::new(options, peer_files::ADDRESSES_FILE, IoTag::addresses()),
        }
    }

    /// The key with which the data directory authenticates itself, or `None` without TLS.
    pub(crate) fn directory_key(&self) -> Option<tidelog_types::DirectoryKey> {
        self.transport.directory_key()
    }

    /// Starts writing the file `addresses`.
    pub(crate) fn store_address_book(&mut self, io: &mut dyn Io, content: Vec<u8>) {
        self.address_file.store(io, content);
    }

    /// Whether the address book lists `node` as a peer.
    pub(super) fn is_peer(&self, node: NodeId) -> bool {
        self.addresses.peers().any(|peer| peer == node)
    }

    /// Whether a channel to any peer is established.
    pub(crate) fn is_connected(&self) -> bool {
        !self.connected.is_empty()
    }

    /// Sends a response to the sender of a request.
    pub(super) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        match reply_to {
            ReplyTo::Client(client) => self.transport.respond(client, response),
            ReplyTo::Local(responder) => {
                responder.respond(response).into_iter().for_each(|waker| waker.wake())
            }
            ReplyTo::Node => {}
        }
    }

    /// Handles a completed operation on one of the two files.
    pub(super) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match completion.tag {
            tag if tag == IoTag::addresses() => self.address_file.complete(io, completion.result),
            _ => self.peers_file.complete(io, completion.result),
        }
    }

    /// Retries failed writes of the two files.
    pub(super) fn retry_files(&mut self, io: &mut dyn Io) {
        self.peers_file.tick(io);
        self.address_file.tick(io);
    }

    /// The time at which [`Self::retry_files`] has work.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        Monotonic::earliest([self.peers_file.deadline(), self.address_file.deadline()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::NoTransport;
    use crate::shard::testing::{poll_for, sim_node};

    #[test]
    fn peers_and_addresses_files_are_written_concurrently() {
        let (world, mut io, options) = sim_node();
        let mut network = Network::new(&options, Box::new(NoTransport));
        network.store_address_book(&mut io, vec![1; 4096]);
        network.peers_file.store(&mut io, vec![2; 4096]);
        poll_for(&mut io, 2, |io, completion| network.complete(io, completion));
        let files = ["/data/addresses", "/data/peers"].map(|path| world.durable_contents(1, path));
        assert_eq!((files, network.deadline()), ([1, 2].map(|byte| Some(vec![byte; 4096])), None));
    }
}
