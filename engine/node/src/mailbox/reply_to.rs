//! A queued request, and the destination of its response.

use crate::mailbox::handle_counters::Arrival;
use crate::mailbox::response::Responder;
use crate::model::transport::ClientRef;
use crate::request::Request;
use tidelog_types::PartitionId;

/// A request with the destination of its response. The replica that accepts the request takes `reply_to` out.
#[derive(Debug)]
pub(crate) struct QueuedRequest {
    pub(crate) reply_to: ReplyTo,
    /// The target partition. Node-wide requests use the id of the consistent core.
    pub(crate) partition: PartitionId,
    pub(crate) request: Request,
    /// Whether this write waits for the next WAL batch once the current batch is large enough. This is true for writes
    /// from local handles, except for commands to the consistent core.
    pub(crate) is_paced: bool,
}

impl QueuedRequest {
    #[inline]
    pub(crate) fn new(reply_to: ReplyTo, partition: PartitionId, request: Request) -> QueuedRequest {
        let is_paced = matches!(reply_to, ReplyTo::Local(..)) && partition != PartitionId::CORE;
        QueuedRequest { reply_to, partition, request, is_paced }
    }

    /// Takes the destination of the response, and leaves [`ReplyTo::Node`], which gets no response, in its place.
    #[inline]
    pub(crate) fn take_reply_to(&mut self) -> ReplyTo {
        std::mem::replace(&mut self.reply_to, ReplyTo::Node)
    }
}

/// The sender of a request, to which the response is delivered.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// A client connected over the network.
    Client(ClientRef),
    /// A handle in this process.
    Local(Responder, Arrival),
    /// The node itself, which gets no response and watches the resulting state instead.
    Node,
}

impl ReplyTo {
    /// Absorbs `next`, so that one destination stands for both requests, and returns whether that was possible. Only
    /// consecutive requests of local handles can be merged: see [`Responder::merge`].
    #[inline]
    pub(crate) fn merge(&mut self, next: &mut ReplyTo) -> bool {
        if let (ReplyTo::Local(responder, arrival), ReplyTo::Local(next, next_arrival)) = (self, next) {
            arrival.caller == next_arrival.caller && responder.merge(next)
        } else {
            false
        }
    }

    /// The number of requests that were merged into this one, including itself.
    #[inline]
    pub(crate) fn request_count(&self) -> u32 {
        if let ReplyTo::Local(responder, _) = self { responder.request_count() } else { 1 }
    }

    /// Whether the sender is still waiting for the response, as far as this process knows.
    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            ReplyTo::Client(_) => true,
            ReplyTo::Local(responder, _) => responder.is_awaited(),
            ReplyTo::Node => true,
        }
    }
}
