//! Responses to requests, whether these came over the network or from a handle in this process.

use crate::mailbox::handle_counters::HandleCounters;
use crate::mailbox::reply_to::ReplyTo;
use crate::model::address_book::AddressBook;
use crate::model::transport::{ClientTransport, Work};
use crate::request::{Appended, Reply, RequestError, Response};
use crate::services::{BatchDelay, PendingRead};
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// Delivers responses. It also tells the [`BatchDelay`] when writers arrive and leave, because group commit waits for
/// writers that are likely to append again.
pub(crate) struct Clients<'a> {
    transport: &'a mut dyn ClientTransport,
    batch_delay: &'a mut BatchDelay,
    addresses: &'a AddressBook,
    counters: &'a mut HandleCounters,
}

impl<'a> Clients<'a> {
    #[inline]
    pub(crate) fn new(
        transport: &'a mut dyn ClientTransport,
        batch_delay: &'a mut BatchDelay,
        addresses: &'a AddressBook,
        counters: &'a mut HandleCounters,
    ) -> Self {
        Clients { transport, batch_delay, addresses, counters }
    }

    pub(crate) fn respond(&mut self, reply_to: ReplyTo, response: Response) {
        match reply_to {
            ReplyTo::Client(client) => self.transport.respond(client, response),
            ReplyTo::Local(responder, arrival) => {
                self.counters.on_response(arrival, &response, responder.request_count());
                self.batch_delay.wake_later(responder.respond(response));
            }
            ReplyTo::Node => {}
        }
    }

    /// Responds to a read, and to the reads of the same range that were merged into it.
    pub(crate) fn respond_to_readers(&mut self, read: PendingRead, response: Response) {
        for merged_reader in read.merged_readers {
            self.respond(merged_reader, response.clone());
        }
        self.respond(read.reply_to, response);
    }

    /// Acknowledges appends. `reply_to` may stand for several appends from this process, each of which gets its own
    /// part of the offsets and the results.
    #[inline]
    pub(crate) fn acknowledge_appends(&mut self, reply_to: ReplyTo, appended: Appended) {
        if let ReplyTo::Local(responder, arrival) = reply_to {
            self.counters.on_acknowledged(arrival, responder.request_count());
            return responder.acknowledge_each(appended, self.batch_delay.wakers());
        }
        let Appended { offsets, position, .. } = appended;
        self.respond(reply_to, Ok(Reply::Appended { offsets, position, results: appended.into_results() }));
    }

    /// Records that a writer has begun to wait for a new entry.
    #[inline]
    pub(crate) fn record_arrival(&mut self, now: Monotonic, writer: &ReplyTo) {
        self.batch_delay.record_appends(writer.request_count());
        if self.batch_delay.waits_for(writer) {
            self.batch_delay.record_arrival(now, writer.request_count());
        }
    }

    /// Records that a writer is about to be acknowledged. `write_duration` is that of the WAL's last write.
    #[inline]
    pub(crate) fn record_ack(&mut self, now: Monotonic, write_duration: Duration, writer: &ReplyTo) {
        if self.batch_delay.waits_for(writer) {
            self.batch_delay.record_acks(now, write_duration, writer.request_count());
        }
    }

    /// See [`PendingRead::charge`].
    pub(crate) fn charge(&mut self, read: &mut PendingRead, work: Work) -> bool {
        read.charge(self.transport, work)
    }

    /// Returns the error that redirects a client to the node `hint`.
    pub(crate) fn not_leader(&self, partition: PartitionId, hint: Option<NodeId>) -> RequestError {
        RequestError::NotLeader {
            hint,
            address: hint
                .and_then(|node| self.addresses.partition_address(node, partition))
                .map(|address| address.to_string()),
        }
    }
}
