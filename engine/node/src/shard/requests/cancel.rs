//! Cancels reads that nobody is waiting for any more. Otherwise they would occupy their slots until they time out.

use crate::mailbox::reply_to::ReplyTo;
use crate::model::transport::{ClientRef, ClientTransport};
use crate::request::{RequestError, UnavailableReason};
use crate::shard::open_wal::OpenWal;
use std::cell::RefCell;

impl OpenWal {
    /// Removes the waiting reads whose handles were dropped, and the waiting reads of clients for which `is_cancelled`
    /// returns `true`. Such a client gets an error response, which frees its request slot. A read that is not waiting
    /// gets its normal response.
    pub(in crate::shard) fn cancel_reads(
        &mut self,
        transport: &mut dyn ClientTransport,
        is_cancelled: &dyn Fn(&ClientRef) -> bool,
    ) {
        let cancelled_clients = RefCell::new(Vec::new());
        let is_abandoned = |reply_to: &ReplyTo| match reply_to {
            ReplyTo::Client(client) if is_cancelled(client) => {
                cancelled_clients.borrow_mut().push(*client);
                true
            }
            _ => !reply_to.is_awaited(),
        };
        self.reads.remove_readers(is_abandoned);
        let running = &mut self.replicas.running;
        self.outbox.retain_parked(|id| {
            running.get_without_touch(*id).is_some_and(|mut partition| partition.drop_readers(&is_abandoned))
        });
        for client in cancelled_clients.into_inner() {
            transport.respond(
                client,
                Err(RequestError::unavailable(UnavailableReason::TimedOut, "the read was cancelled")),
            );
        }
    }
}
