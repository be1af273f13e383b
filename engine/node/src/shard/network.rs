//! [`Network`]: a shard's transport, and its knowledge of the other nodes. It outlives each opening of the WAL.

use super::files::peer_memory;
use super::files::small_file::SmallFile;
use crate::mailbox::origin::Origin;
use crate::model::address_book::AddressBook;
use crate::model::options::Options;
use crate::model::transport::{PeerShard, Transport, TransportEvent};
use crate::request::Response;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidelog_io::{Completion, Io, IoTag};
use tidelog_types::Monotonic;

/// The transport, the peers, and the files that remember them.
pub(crate) struct Network {
    pub(super) transport: Box<dyn Transport>,
    /// The address book that was last passed to the transport.
    pub(super) addresses: Arc<AddressBook>,
    pub(super) connected: BTreeSet<PeerShard>,
    /// The transport's events that the shard has not handled yet.
    pub(super) events: Vec<TransportEvent>,
    pub(super) peer_memory: SmallFile,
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
            peer_memory: SmallFile::new(options, peer_memory::FILE, IoTag::peers()),
            address_file: SmallFile::new(options, peer_memory::ADDRESSES, IoTag::addresses()),
        }
    }

    /// See [`Transport::directory_key`].
    pub(crate) fn directory_key(&self) -> Option<tidelog_types::DirectoryKey> {
        self.transport.directory_key()
    }

    /// Begins to write the file `addresses`.
    pub(crate) fn store_book(&mut self, io: &mut dyn Io, file: Vec<u8>) {
        self.address_file.store(io, file);
    }

    /// Whether a channel to any peer is established.
    pub(crate) fn is_connected(&self) -> bool {
        !self.connected.is_empty()
    }

    /// Sends a response to the origin of a request.
    pub(super) fn answer(&mut self, origin: Origin, response: Response) {
        match origin {
            Origin::Client(client) => self.transport.respond(client, response),
            Origin::Local(asker) => asker.answer(response).into_iter().for_each(|waker| waker.wake()),
            Origin::Node => {}
        }
    }

    /// Handles a completed operation of one of the files.
    pub(super) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match completion.tag {
            tag if tag == IoTag::addresses() => self.address_file.complete(io, completion.result),
            _ => self.peer_memory.complete(io, completion.result),
        }
    }

    /// Repeats failed writes of the files.
    pub(super) fn retry_files(&mut self, io: &mut dyn Io) {
        self.peer_memory.tick(io);
        self.address_file.tick(io);
    }

    /// The time at which [`Self::retry_files`] has work.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        Monotonic::earliest([self.peer_memory.deadline(), self.address_file.deadline()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::NoTransport;
    use crate::shard::testing::{complete_for, site};

    #[test]
    fn the_two_files_are_written_side_by_side() {
        let (world, mut io, options) = site();
        let mut network = Network::new(&options, Box::new(NoTransport));
        network.store_book(&mut io, vec![1; 4096]);
        network.peer_memory.store(&mut io, vec![2; 4096]);
        complete_for(&mut io, 2, |io, completion| network.complete(io, completion));
        let files = ["/data/addresses", "/data/peers"].map(|path| world.durable_contents(1, path));
        assert_eq!((files, network.deadline()), ([1, 2].map(|byte| Some(vec![byte; 4096])), None));
    }
}
