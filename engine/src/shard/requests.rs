//! The routing of requests from clients and from this process to their replicas.

use super::turn::split;
use super::{DISK_FULL, Shard};
use crate::mailbox::inbox::{Command, RETRY_AFTER};
use crate::mailbox::origin::Origin;
use crate::model::transport::Transport;
use crate::replica::schedule::AHEAD;
use crate::request::{Level, Request, RequestError, UnavailableReason};
use tidelog_io::Io;
use tidelog_types::PartitionId;

/// The maximum number of commands taken from the inbox in one turn.
const COMMANDS_PER_TURN: usize = 4096;

impl Shard {
    pub(super) fn take_commands(&mut self, io: &mut dyn Io) {
        if self.inbox.life_cycle.is_stopping() {
            self.stop();
        }
        self.take_reserved(io);
        self.commands_left = true;
        for _ in 0..COMMANDS_PER_TURN {
            let Some(command) = self.next_command() else {
                self.commands_left = false;
                break;
            };
            // A request that does not fit the growing batch stays in the inbox, whose bound is the back-pressure.
            if self.state.open().is_some_and(|life| life.has_enough_for(&command.request)) {
                self.commands.push_front(command);
                self.commands_left = false;
                break;
            }
            self.take_request(io, Origin::Local(command.asker), command.request);
        }
    }

    /// Returns the next command. With many partitions, a few commands are taken ahead to prefetch their replicas.
    fn next_command(&mut self) -> Option<Command> {
        let Some(life) = self.state.open().filter(|life| life.replicas.partitions.are_many()) else {
            return self.commands.pop_front().or_else(|| self.inbox.next());
        };
        if self.commands.is_empty() {
            self.commands.extend(std::iter::from_fn(|| self.inbox.next()).take(AHEAD));
            let ahead = self.commands.iter().filter_map(|command| command.request.partition());
            life.replicas.partitions.prefetch(ahead, Some(&life.wal));
        }
        self.commands.pop_front()
    }

    /// Passes an append or a read to its replica. All other requests are administration (`admin`).
    pub(super) fn take_request(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        let partition = match request {
            Request::Append { partition, .. } | Request::OpenSession { partition, .. }
                if partition != PartitionId::CORE =>
            {
                partition
            }
            Request::Read { partition, .. } | Request::Query { partition, .. } => partition,
            _ => return self.administer(io, origin, request),
        };
        let Some((origin, request)) = self.pass_on(origin, request) else { return };
        if let Some(error) = self.refusal(partition, &request) {
            return answer(&mut *self.transport, origin, Err(error));
        }
        if let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        {
            replicas.give(&mut cx, origin, partition, request);
        }
    }

    /// Returns the reason why the replica of a partition cannot take a request now.
    #[inline]
    pub(super) fn refusal(&self, partition: PartitionId, request: &Request) -> Option<RequestError> {
        if self.stop.refuses_work() {
            return Some(self.refused_for_stop(partition, request));
        }
        let Some(open) = self.state.open() else { return Some(self.refused_without_wal(request)) };
        let Some(local) = open.replicas.partitions.get(partition) else {
            return Some(match request {
                Request::Read { level: Level::Local | Level::Stale(_), .. } | Request::Snapshot { .. } => {
                    RequestError::NoSuchPartition(partition)
                }
                _ => self.elsewhere(open, partition),
            });
        };
        // A full disk still allows reads, and the requests that move a partition away from it.
        if open.replicas.full
            && matches!(
                request,
                Request::Append { .. } | Request::OpenSession { .. } | Request::Snapshot { .. }
            )
        {
            return Some(self.refused_for_space(request, local.replica().leader()));
        }
        self.reservations
            .keep_out(partition, request, local.replica())
            .then(|| RequestError::busy(RETRY_AFTER))
    }

    fn refused_without_wal(&self, request: &Request) -> RequestError {
        let (reason, why) = match (self.state.lacks_space(), request) {
            (Some(_), Request::Read { .. }) => {
                (UnavailableReason::Opening, "the log is not open: there is no space for its next segment")
            }
            (Some(_), _) => return DISK_FULL,
            (None, _) if self.node.formed.is_some() => {
                (UnavailableReason::Opening, "the shard's log is being opened again")
            }
            (None, _) => (
                UnavailableReason::NotFormed,
                "the cluster is not formed yet: all nodes in [cluster] nodes must run and be connected at the same time",
            ),
        };
        RequestError::unavailable(reason, why)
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
