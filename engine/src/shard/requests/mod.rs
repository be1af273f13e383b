//! The routing of requests from clients and from this process to their replicas.

pub(super) mod admin;
pub(super) mod cancel;
pub(super) mod refusals;
pub(super) mod siblings;
pub(super) mod write_queue;

use super::Shard;
use super::replicas::Replicas;
use crate::mailbox::origin::Origin;
use crate::model::transport::Transport;
use crate::replica::queued::QueuedRequest;
use crate::request::{Read, Request, RequestError};
use refusals::Refusals;
use tidelog_io::Io;
use tidelog_metadata::PartitionLifecycle;
use tidelog_types::{Monotonic, PartitionId, ShardId};
use write_queue::Lack;

/// The maximum number of commands taken from the inbox in one turn.
const COMMANDS_PER_TURN: usize = 4096;

impl Shard {
    #[inline]
    pub(super) fn refusals(&self) -> Refusals<'_> {
        Refusals {
            own: self.options.node,
            node: &self.node,
            addresses: &self.addresses,
            connected: &self.connected,
            state: &self.state,
            is_stopping: self.stop.refuses_work(),
        }
    }

    pub(super) fn take_commands(&mut self, io: &mut dyn Io) {
        if self.inbox.life_cycle.is_stopping() {
            self.stop();
        }
        for _ in 0..COMMANDS_PER_TURN {
            if self.state.open().is_some_and(|open| open.replicas.writes.closes_inbox()) {
                break;
            }
            let Some(command) = self.inbox.next() else { break };
            self.take_request(io, Origin::Local(command.asker), command.request);
        }
        self.pass_writes(io);
    }

    /// Returns a request that this shard must answer itself, and forwards all others.
    pub(super) fn route_to_shard(&mut self, origin: Origin, request: Request) -> Option<(Origin, Request)> {
        let Some(siblings) = &mut self.siblings else { return Some((origin, request)) };
        // A shard has no address before all shards listen, and without a network.
        let address = |shard: ShardId| {
            let port = self.node.ports.get(usize::try_from(shard.get()).ok()?)?;
            self.addresses.get(&self.options.node).map(|base| base.with_port(*port))
        };
        let refuse = |origin, error| answer(&mut *self.transport, origin, Err(error));
        siblings.route(&self.options, self.clock.now, (origin, request), address, refuse)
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
            && self.is_early(partition)
            && let (until, Some(open)) = (self.end_of_wait(), self.state.open_mut())
        {
            let refuse = |origin, error| answer(&mut *self.transport, origin, Err(error));
            return open.replicas.writes.await_leader(queued, until, refuse);
        }
        self.serve(io, refusal, queued);
    }

    #[inline(always)]
    fn serve(&mut self, io: &mut dyn Io, refusal: Option<RequestError>, queued: QueuedRequest) {
        match refusal {
            Some(error) => answer(&mut *self.transport, queued.origin, Err(error)),
            None => self.with_replicas(io, |replicas, cx| replicas.give(cx, queued)),
        }
    }

    // --- partitions that are not ready -------------------------------------------------------------------

    /// Whether a request must wait for its partition.
    #[cold]
    fn is_early(&self, partition: PartitionId) -> bool {
        let Some(open) = self.state.open() else { return false };
        // No client knows of a partition before the core's leader does.
        let core = self.state.core().filter(|core| core.replica().is_leader()).and_then(|core| core.core());
        let is_unheard_of = core.is_some_and(|core| {
            core.map().is_bootstrapped() && core.map().fate(partition) == PartitionLifecycle::Unknown
        });
        open.replicas.writes.is_held(partition, Lack::Leader)
            || open.awaits(partition) && !is_unheard_of && !self.stop.refuses_work()
    }

    /// The end of a wait that begins now. It leaves a client the time to try another node.
    pub(super) fn end_of_wait(&self) -> Monotonic {
        self.clock.now.after(self.options.election_timeout / 2)
    }

    /// Holds this turn's messages for partitions that may begin soon, and passes on the requests that need not wait longer.
    #[inline]
    pub(super) fn poll_new_partitions(&mut self, io: &mut dyn Io) {
        if self
            .state
            .open()
            .is_some_and(|open| open.replicas.writes.has_holds() || !open.replicas.strays.is_empty())
        {
            self.release_early(io);
        }
    }

    #[cold]
    fn release_early(&mut self, io: &mut dyn Io) {
        let (until, Some(open)) = (self.end_of_wait(), self.state.open_mut()) else { return };
        for (from, message) in std::mem::take(&mut open.replicas.strays) {
            if open.awaits(message.partition) {
                open.replicas.early.hold(from, message, until);
            }
        }
        let (now, replicas) = (self.clock.now, &mut open.replicas);
        let mut writes = std::mem::take(&mut replicas.writes);
        let released = writes.release_led(now, |id| match open.replicas.partitions.get(id) {
            Some(local) => local.replica().leader().is_some(),
            None => !open.awaits(id),
        });
        open.replicas.writes = writes;
        for queued in released {
            self.serve(io, self.refusals().of(queued.partition, &queued.request), queued);
        }
    }
}

/// Sends a response to the origin of a request.
pub(super) fn answer(transport: &mut dyn Transport, origin: Origin, response: crate::request::Response) {
    match origin {
        Origin::Client(client) => transport.respond(client, response),
        Origin::Node => {}
        Origin::Local(asker) => {
            if let Some(waker) = asker.answer(response) {
                waker.wake();
            }
        }
    }
}
