//! The end of reads that nobody waits for any more. They would hold their places until their time is up.

use crate::mailbox::origin::Origin;
use crate::model::transport::{ClientRef, Transport};
use crate::request::{RequestError, UnavailableReason};
use crate::shard::lifecycle::open_wal::OpenWal;
use std::cell::RefCell;

impl OpenWal {
    /// Removes the waiting reads that handles have dropped, and those of clients for which `is_cancelled` holds. A client
    /// gets an answer, which frees its place. A read that does not wait gets its usual answer.
    #[cold]
    pub(in crate::shard) fn cancel_reads(
        &mut self,
        transport: &mut dyn Transport,
        is_cancelled: &dyn Fn(&ClientRef) -> bool,
    ) {
        let found = RefCell::new(Vec::new());
        let gone = |origin: &Origin| match origin {
            Origin::Client(client) if is_cancelled(client) => {
                found.borrow_mut().push(*client);
                true
            }
            _ => !origin.is_awaited(),
        };
        self.reads.forget(gone);
        let partitions = &mut self.replicas.partitions;
        self.outbox.retain_parked(|id| {
            partitions.get_mut(*id).is_some_and(|partition| partition.forget_readers(&gone))
        });
        for client in found.into_inner() {
            transport.respond(
                client,
                Err(RequestError::unavailable(UnavailableReason::Late, "the read was cancelled")),
            );
        }
    }
}
