//! The sender of a request, to which the answer goes.

use crate::mailbox::answer::Responder;
use crate::model::transport::ClientRef;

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
    /// Whether the sender still waits for the answer, as far as this process knows.
    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            Origin::Client(_) => true,
            Origin::Local(asker) => asker.is_awaited(),
            Origin::Node => true,
        }
    }
}
