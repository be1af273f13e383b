//! The routing of requests from clients and from this process to their replicas.

pub(super) mod admin;
pub(super) mod cancel;
pub(super) mod refusals;
pub(super) mod siblings;
pub(super) mod write_queue;

use super::Shard;
use super::replicas::Replicas;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::request::{Read, Request, RequestError};
use refusals::Refusals;
use tidelog_io::Io;
use tidelog_types::{PartitionId, ShardId};

/// The maximum number of commands taken from the inbox in one turn.
const COMMANDS_PER_TURN: usize = 4096;

impl Shard {
    #[inline]
    pub(super) fn refusals(&self) -> Refusals<'_> {
        Refusals {
            own: self.options.node,
            node: &self.node,
            addresses: &self.network.addresses,
            connected: &self.network.connected,
            state: &self.state,
            is_stopping: self.stop.refuses_work(),
        }
    }

    pub(super) fn take_commands(&mut self, io: &mut dyn Io) {
        if self.inbox.life_cycle.is_stopping() {
            self.stop();
        }
        // Commands that come meanwhile are left, so that the shard does not contend with their senders.
        let mut left = self.inbox.len().max(self.inbox.oldest().len()).min(COMMANDS_PER_TURN);
        while left > 0 && !self.state.open().is_some_and(|open| open.replicas.writes.closes_inbox()) {
            let commands = self.inbox.oldest();
            if let Some(open) = self.state.open_mut().filter(|_| !self.stop.refuses_work())
                && let collected @ 1.. = open.replicas.collect(commands, left)
            {
                left -= collected;
                if open.replicas.writes.room() == 0 {
                    self.pass_writes(io);
                }
            } else if let Some(command) = commands.pop_front() {
                left -= 1;
                self.take_request(io, command.origin, command.request);
            }
        }
        self.inbox.free_room();
        self.pass_writes(io);
    }

    /// Returns a request that this shard must answer itself, and forwards all others.
    pub(super) fn route_to_shard(&mut self, origin: Origin, request: Request) -> Option<(Origin, Request)> {
        let Some(siblings) = &mut self.siblings else { return Some((origin, request)) };
        // A shard has no address before all shards listen, and without a network.
        let address = |shard: ShardId| {
            let port = self.node.ports.get(usize::try_from(shard.get()).ok()?)?;
            self.network.addresses.get(&self.options.node).map(|base| base.with_port(*port))
        };
        let mut refused = None;
        let refuse = |origin, error| refused = Some((origin, error));
        let transport = &mut *self.network.transport;
        let own =
            siblings.route(&self.options, self.clock.now, transport, (origin, request), address, refuse);
        refused.into_iter().for_each(|(origin, error)| self.network.answer(origin, Err(error)));
        own
    }

    /// Collects a write, or dispatches any other request. [`Self::pass_writes`] must follow the last request.
    #[inline]
    pub(super) fn take_request(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        if let Request::Write(write) = &request
            && let Some(open) = self.state.open_mut()
            && !self.stop.refuses_work()
            && open.replicas.may_collect(write.partition())
        {
            if open.replicas.writes.push(origin, write.partition(), request) {
                self.pass_writes(io);
            }
        } else {
            // The request sees the effects of the writes that came before it.
            self.pass_writes(io);
            self.dispatch(io, origin, request);
        }
    }

    /// Passes the collected writes to their replicas.
    #[inline]
    pub(super) fn pass_writes(&mut self, io: &mut dyn Io) {
        if self.state.open().is_some_and(|open| open.replicas.writes.next_run().is_some()) {
            self.with_replicas(io, Replicas::pass_writes);
        }
    }

    /// Finds the way of a read, or of a write that may have to wait or to be refused. All other requests are
    /// administration (`admin`).
    fn dispatch(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        let partition = match request {
            Request::Write(ref write) if write.partition() != PartitionId::CORE => write.partition(),
            Request::Read(Read::Records { partition, .. } | Read::Query { partition, .. }) => partition,
            _ => return self.administer(io, origin, request),
        };
        if self.siblings.is_some() && !self.options.is_here(partition) {
            return drop(self.route_to_shard(origin, request));
        }
        let refusal = self.refusals().of(partition, &request);
        let queued = QueuedRequest::new(origin, partition, request);
        let is_plain =
            refusal.is_none() && self.state.open().is_some_and(|open| !open.replicas.writes.has_holds());
        if !is_plain
            && self.refusals().is_early(partition)
            && let Some(open) = self.state.open_mut()
        {
            let refuse = |origin, error| self.network.answer(origin, Err(error));
            return open.replicas.writes.await_leader(queued, open.end_of_wait(self.clock.now), refuse);
        }
        self.serve(io, refusal, queued);
    }

    #[inline(always)]
    fn serve(&mut self, io: &mut dyn Io, refusal: Option<RequestError>, queued: QueuedRequest) {
        match refusal {
            Some(error) => self.network.answer(queued.origin, Err(error)),
            None => self.with_replicas(io, |replicas, cx| replicas.give(cx, queued)),
        }
    }

    /// Passes on the requests that need not wait longer for their partitions.
    #[inline]
    pub(super) fn poll_new_partitions(&mut self, io: &mut dyn Io) {
        if let Some(open) = self.state.open_mut()
            && (open.replicas.writes.has_holds() || !open.replicas.strays.is_empty())
        {
            for queued in open.release_early(self.clock.now) {
                self.serve(io, self.refusals().of(queued.partition, &queued.request), queued);
            }
        }
    }
}
