//! The sender of a request, to which the answer goes.

use crate::mailbox::answer::Responder;
use crate::model::transport::ClientRef;
use crate::request::Request;
use tidelog_types::PartitionId;

/// A request with its sender. The replica that accepts it takes the sender out.
#[derive(Debug)]
pub(crate) struct QueuedRequest {
    pub(crate) origin: Origin,
    /// The consistent core stands for the node.
    pub(crate) partition: PartitionId,
    pub(crate) request: Request,
    /// Whether a write stops when the growing batch has enough. Those from the inbox do, except the core's commands.
    pub(crate) is_paced: bool,
}

impl QueuedRequest {
    #[inline]
    pub(crate) fn new(origin: Origin, partition: PartitionId, request: Request) -> QueuedRequest {
        let is_paced = matches!(origin, Origin::Local(_)) && partition != PartitionId::CORE;
        QueuedRequest { origin, partition, request, is_paced }
    }

    #[inline]
    pub(crate) fn take_origin(&mut self) -> Origin {
        std::mem::replace(&mut self.origin, Origin::Node)
    }
}

/// The sender of a request.
#[derive(Debug)]
pub(crate) enum Origin {
    /// A client of the network.
    Client(ClientRef),
    /// A handle of this process.
    Local(Responder),
    /// The node itself. It gets no answer and watches the state instead.
    Node,
}

impl Origin {
    /// See [`Responder::merge`].
    #[inline]
    pub(crate) fn merge(&mut self, next: &mut Origin) -> bool {
        if let (Origin::Local(own), Origin::Local(next)) = (self, next) { own.merge(next) } else { false }
    }

    /// The number of requests that were merged into this one, with itself.
    #[inline]
    pub(crate) fn requests(&self) -> u32 {
        if let Origin::Local(asker) = self { asker.requests() } else { 1 }
    }

    /// Whether the sender still waits for the answer, as far as this process knows.
    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            Origin::Client(_) => true,
            Origin::Local(asker) => asker.is_awaited(),
            Origin::Node => true,
        }
    }
}
