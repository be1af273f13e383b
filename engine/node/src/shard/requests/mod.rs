//! Routes requests from clients and from this process to their replicas.

pub(super) mod admin;
pub(super) mod cancel;
pub(super) mod rejections;
mod router;
pub(super) mod siblings;

use super::Shard;
use super::replicas::Replicas;
use crate::mailbox::reply_to::ReplyTo;
use crate::request::{Read, Reply, Request};
use admin::{AdminHandler, StatusRequest};
use router::RequestRouter;
use tidelog_io::Io;
use tidelog_types::PartitionId;

/// The maximum number of commands taken from the inbox in one tick.
const COMMANDS_PER_TICK: usize = 4096;

impl Shard {
    #[inline]
    pub(super) fn router(&mut self) -> RequestRouter<'_> {
        self.admin().router
    }

    #[inline]
    pub(super) fn admin(&mut self) -> AdminHandler<'_> {
        AdminHandler {
            router: RequestRouter {
                options: &self.options,
                node: &self.node,
                stop: &self.stop,
                state: &mut self.state,
                network: &mut self.network,
                siblings: &mut self.siblings,
                clock: self.clock,
            },
            control: &mut self.control,
            steady_clock: &mut self.steady_clock,
            scheduler: &mut self.scheduler,
        }
    }

    pub(super) fn process_inbox(&mut self, io: &mut dyn Io) {
        if self.inbox.lifecycle.is_stopping() {
            self.stop();
        }
        // Commands that arrive in the meantime are left for the next tick, so that the shard does not contend with
        // their senders.
        let mut remaining = self.inbox.len().max(self.inbox.oldest().len()).min(COMMANDS_PER_TICK);
        while remaining > 0 && !self.state.as_open().is_some_and(|open| open.replicas.writes.blocks_inbox()) {
            let commands = self.inbox.oldest();
            if let Some(open) = self.state.as_open_mut().filter(|_| !self.stop.rejects_work())
                && let enqueued @ 1.. = open.replicas.enqueue_writes(commands, remaining)
            {
                remaining -= enqueued;
                if open.replicas.writes.remaining_capacity() == 0 {
                    self.submit_writes(io);
                }
            } else if let Some(command) = commands.pop_front() {
                remaining -= 1;
                self.handle_request(io, command.reply_to, command.request);
            }
        }
        self.inbox.release_capacity();
        self.submit_writes(io);
    }

    /// Queues a write, or dispatches any other request. [`Self::submit_writes`] must follow the last request.
    #[inline]
    pub(super) fn handle_request(&mut self, io: &mut dyn Io, reply_to: ReplyTo, request: Request) {
        if let Request::Write(write) = &request
            && let Some(open) = self.state.as_open_mut()
            && !self.stop.rejects_work()
            && open.replicas.can_enqueue(write.partition())
        {
            if open.replicas.writes.push(reply_to, write.partition(), request) {
                self.submit_writes(io);
            }
        } else {
            // The request must see the effects of the writes that arrived before it.
            self.submit_writes(io);
            self.dispatch(io, reply_to, request);
        }
    }

    /// Submits the queued writes to their replicas.
    #[inline]
    pub(super) fn submit_writes(&mut self, io: &mut dyn Io) {
        if self.state.as_open().is_some_and(|open| open.replicas.writes.next_batch().is_some()) {
            self.with_replicas(io, Replicas::submit_writes);
        }
    }

    /// Routes a read, or a write that may have to wait or be rejected. All other requests are administrative and go to
    /// `admin`.
    fn dispatch(&mut self, io: &mut dyn Io, reply_to: ReplyTo, request: Request) {
        let partition = match request {
            Request::Write(ref write) if write.partition() != PartitionId::CORE => write.partition(),
            Request::Read(Read::Records { partition, .. } | Read::Query { partition, .. }) => partition,
            _ => {
                if let Some(StatusRequest { reply_to, first_partition: first, partitions_max }) =
                    self.admin().handle(io, reply_to, request)
                {
                    let status = Box::new(self.status().page(first, partitions_max));
                    self.network.respond(reply_to, Ok(Reply::Status(status)));
                }
                return;
            }
        };
        self.router().route(io, reply_to, partition, request);
    }
}
