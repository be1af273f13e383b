//! The routing of requests from clients and from this process to their replicas.

pub(super) mod admin;
pub(super) mod cancel;
pub(super) mod refusals;
mod router;
pub(super) mod siblings;
pub(super) mod write_queue;

use super::Shard;
use super::replicas::Replicas;
use crate::mailbox::origin::Origin;
use crate::request::{Read, Reply, Request};
use admin::{AdminHandler, StatusRequest};
use router::RequestRouter;
use tidelog_io::Io;
use tidelog_types::PartitionId;

/// The maximum number of commands taken from the inbox in one turn.
const COMMANDS_PER_TURN: usize = 4096;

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
            steady: &mut self.steady,
            agenda: &mut self.agenda,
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
    #[inline(never)]
    fn dispatch(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        let partition = match request {
            Request::Write(ref write) if write.partition() != PartitionId::CORE => write.partition(),
            Request::Read(Read::Records { partition, .. } | Read::Query { partition, .. }) => partition,
            _ => {
                if let Some(StatusRequest { origin, first, partitions_max }) =
                    self.admin().handle(io, origin, request)
                {
                    let status = Box::new(self.status().page(first, partitions_max));
                    self.network.answer(origin, Ok(Reply::Status(status)));
                }
                return;
            }
        };
        self.router().route(io, origin, partition, request);
    }
}
