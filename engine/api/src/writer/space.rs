//! [`SpaceQueue`]: the sends that wait for space in a writer's buffer.
//!
//! Space is granted in order of arrival, so a large batch is not starved by the small batches of other tasks. A grant
//! reserves the space until the woken task uses it. A slow task therefore does not delay later sends, as long as the
//! rest of the buffer has room for them.

use super::backlog::buffer_cost;
use super::protocol::WriterProtocol;
use std::collections::BTreeMap;
use std::task::Waker;
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

/// The waiting sends, each under the number that it got on arrival.
#[derive(Debug, Default)]
pub(super) struct SpaceQueue {
    /// The payload bytes and the task of each send that has no grant yet.
    waiting: BTreeMap<u64, (usize, Waker)>,
    /// The buffer bytes of the grants that have not been used yet.
    reserved_bytes: usize,
    last_ticket: u64,
}

impl SpaceQueue {
    /// Whether a new send can proceed without waiting. An oversized send is always admitted, so that it fails at once.
    #[inline]
    pub(super) fn admits(&self, protocol: &WriterProtocol, payload_bytes: usize) -> bool {
        self.waiting.is_empty() && protocol.has_space(self.reserved_bytes, payload_bytes)
            || payload_bytes > PAYLOAD_BYTES_MAX
    }

    /// Queues a send, and returns its ticket.
    pub(super) fn push(&mut self, payload_bytes: usize, waker: Waker) -> u64 {
        self.last_ticket += 1;
        self.waiting.insert(self.last_ticket, (payload_bytes, waker));
        self.last_ticket
    }

    /// Returns the waker of a send that is still waiting, or `None` if it has its grant.
    pub(super) fn waker_mut(&mut self, ticket: u64) -> Option<&mut Waker> {
        self.waiting.get_mut(&ticket).map(|(_, waker)| waker)
    }

    /// Removes a send or its grant. Returns the waker of a waiting send, which the caller drops without holding a lock.
    pub(super) fn remove(&mut self, ticket: u64, payload_bytes: usize) -> Option<Waker> {
        let waker = self.waiting.remove(&ticket).map(|(_, waker)| waker);
        if waker.is_none() {
            self.reserved_bytes -= buffer_cost(payload_bytes);
        }
        waker
    }

    /// Grants the available space to the oldest sends, and adds their tasks to `wakers`.
    pub(super) fn grant(&mut self, protocol: &WriterProtocol, wakers: &mut Vec<Waker>) {
        while let Some(oldest) = self.waiting.first_entry()
            && protocol.has_space(self.reserved_bytes, oldest.get().0)
        {
            let (payload_bytes, waker) = oldest.remove();
            self.reserved_bytes += buffer_cost(payload_bytes);
            wakers.push(waker);
        }
    }
}
