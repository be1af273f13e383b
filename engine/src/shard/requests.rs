//! The routing of requests from clients and from this process to their replicas.

use super::turn::split;
use super::{DISK_FULL, Shard};
use crate::mailbox::inbox::{Command, RETRY_AFTER};
use crate::mailbox::origin::Origin;
use crate::model::transport::Transport;
use crate::replica::schedule::AHEAD;
use crate::request::{Level, Reply, Request, RequestError, UnavailableReason};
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

    pub(super) fn take_request(&mut self, io: &mut dyn Io, origin: Origin, request: Request) {
        if let Some(error) = self.refused_by_core(&origin, &request) {
            return answer(&mut *self.transport, origin, Err(error));
        }
        if let Request::Routes { around } = request {
            let routes = self.routes(around);
            return answer(&mut *self.transport, origin, Ok(Reply::Routes(routes)));
        }
        let Some((origin, mut request)) = self.pass_on(origin, request) else { return };
        if let Request::Status { first, partitions_max } = request {
            let status = Box::new(self.status_of(first, partitions_max));
            return answer(&mut *self.transport, origin, Ok(Reply::Status(status)));
        }
        if let Request::AcceptTime = request {
            let step_ms = self.steady.accept();
            return answer(&mut *self.transport, origin, Ok(Reply::TimeAccepted { step_ms }));
        }
        if let Request::Drain { drained } = request {
            let leads = self.set_drained(drained);
            return answer(&mut *self.transport, origin, Ok(Reply::Drained { leads }));
        }
        if let Request::Raise = request {
            let raised = self.raise().map(|level| Reply::Raised { level });
            return answer(&mut *self.transport, origin, raised);
        }
        let Some(partition) = request.partition() else { return };
        if let Request::Command { command } = request {
            let Some(append) = self.take_core_command(io, command) else { return };
            request = append;
        }
        let refusal = if self.stop.refuses_work() {
            Some(self.refused_for_stop(partition, &request))
        } else {
            match self.state.open() {
                None if self.state.lacks_space().is_some() => match request {
                    Request::Read { .. } => Some(RequestError::unavailable(
                        UnavailableReason::Opening,
                        "the log is not open: there is no space for its next segment",
                    )),
                    _ => Some(DISK_FULL),
                },
                None if self.node.formed.is_some() => Some(RequestError::unavailable(
                    UnavailableReason::Opening,
                    "the shard's log is being opened again",
                )),
                None => Some(RequestError::unavailable(
                    UnavailableReason::NotFormed,
                    "the cluster is not formed yet: all nodes in [cluster] nodes must run and be connected at the same time",
                )),
                Some(life) => match life.replicas.partitions.get(partition) {
                    None => Some(match request {
                        Request::Read { level: Level::Local | Level::Stale(_), .. }
                        | Request::Snapshot { .. } => RequestError::NoSuchPartition(partition),
                        _ => self.elsewhere(life, partition),
                    }),
                    // A follower may not have the entries yet that name the nodes.
                    Some(p)
                        if p.replica().is_leader()
                            && let Some(refusal) = self.cannot_be_members(&request) =>
                    {
                        Some(refusal)
                    }
                    Some(p)
                        if p.replica().is_leader()
                            && let Some(away) = self.is_not_there(p.replica(), &request) =>
                    {
                        Some(away)
                    }
                    // A partition can be moved away from a full disk.
                    Some(p)
                        if life.replicas.full
                            && !matches!(
                                request,
                                Request::Read { .. }
                                    | Request::Query { .. }
                                    | Request::Reconfigure { .. }
                                    | Request::Admit { .. }
                                    | Request::Transfer { .. }
                                    | Request::Forget { .. }
                                    | Request::PrepareRecovery { .. }
                                    | Request::Recover { .. }
                            ) =>
                    {
                        Some(self.refused_for_space(&request, p.replica().leader()))
                    }
                    Some(p) if self.reservations.keep_out(partition, &request, p.replica()) => {
                        Some(RequestError::busy(RETRY_AFTER))
                    }
                    Some(_) => None,
                },
            }
        };
        if let Some(error) = refusal {
            return answer(&mut *self.transport, origin, Err(error));
        }
        match request {
            Request::Snapshot { .. } => return self.ask_snapshot(io, origin, partition),
            Request::Admit { node, address, replace, .. } => {
                let admitted = self.admit(io, (node, address), replace);
                return answer(&mut *self.transport, origin, admitted);
            }
            _ => {}
        }
        if let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
        {
            replicas.give(&mut cx, origin, partition, request);
        }
    }

    fn ask_snapshot(&mut self, io: &mut dyn Io, origin: Origin, partition: PartitionId) {
        let Some(life) = self.state.open_mut() else { return };
        let (_, snapshots, mut cx) = life.split(io, &mut *self.transport, self.clock, &self.addresses);
        snapshots.ask(&mut cx, partition, origin);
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
