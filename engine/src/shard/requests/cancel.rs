//! The end of reads that nobody waits for any more. They would hold their places until their time is up.

use crate::mailbox::origin::Origin;
use crate::model::transport::{ClientRef, Transport};
use crate::request::{RequestError, UnavailableReason};
use crate::shard::lifecycle::open_wal::OpenWal;
use std::cell::Cell;
use std::collections::BTreeMap;

impl OpenWal {
    /// Removes the waiting reads of these senders, without an answer.
    pub(in crate::shard) fn forget_readers(&mut self, gone: impl Fn(&Origin) -> bool) {
        self.reads.forget(&gone);
        let partitions = &mut self.replicas.partitions;
        self.outbox.retain_parked(|id| {
            partitions.get_mut(*id).is_some_and(|partition| partition.forget_readers(&gone))
        });
    }

    /// Removes the waiting reads that handles have dropped, and those that clients have cancelled. A client gets an
    /// answer, which frees its place on the connection. A read that does not wait gets its usual answer.
    #[cold]
    pub(in crate::shard) fn cancel_reads(
        &mut self,
        transport: &mut dyn Transport,
        cancelled: Vec<ClientRef>,
    ) {
        let cancelled: BTreeMap<_, _> =
            cancelled.into_iter().map(|client| (client, Cell::new(false))).collect();
        self.forget_readers(|origin| match origin {
            Origin::Client(client) => cancelled.get(client).map(|was_found| was_found.set(true)).is_some(),
            _ => !origin.is_awaited(),
        });
        for (client, _) in cancelled.iter().filter(|(_, was_found)| was_found.get()) {
            let error = RequestError::unavailable(UnavailableReason::Late, "the read was cancelled");
            transport.respond(*client, Err(error));
        }
    }
}
