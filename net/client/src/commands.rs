//! [`CommandQueue`] is the queue from the client's handles to its worker, which runs the event loop. In each iteration
//! of that loop, the worker takes all requests and commands at once by swapping two buffers.

use crate::coalescer::Coalescer;
use crate::placement::RoutingStats;
use crate::{ClientOptions, ConnectError};
use crossbeam_channel::Sender;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tidelog_api::backend::{GroupMember, Responder, SendOptions};
use tidelog_protocol::Request;
use tidelog_types::{Address, NodeId, PartitionId};

#[derive(Debug)]
pub(crate) enum WorkerCommand {
    /// A caller has dropped a read, so the worker should cancel it.
    ReadDropped,
    /// All handles were dropped.
    Close,
    /// Requests the known nodes and their addresses.
    Nodes(Sender<BTreeMap<NodeId, Address>>),
    /// Requests the state of the connections, and starts connecting if there is none.
    CheckConnection(Sender<Result<String, ConnectError>>),
    /// Requests the routing statistics.
    Routing(Sender<RoutingStats>),
}

/// The requests and commands that the client's handles have queued for one iteration of the worker's event loop. The
/// worker processes the requests first.
#[derive(Debug)]
pub(crate) struct Work {
    pub(crate) requests: Coalescer<Responder>,
    pub(crate) commands: Vec<WorkerCommand>,
}

impl Work {
    pub(crate) fn new(options: &ClientOptions) -> Work {
        Work { requests: Coalescer::new(options), commands: Vec::new() }
    }
}

/// The queued work, or `None` once the worker has stopped.
#[derive(Debug)]
pub(crate) struct CommandQueue(Mutex<Option<Work>>);

impl CommandQueue {
    pub(crate) fn new(options: &ClientOptions) -> CommandQueue {
        CommandQueue(Mutex::new(Some(Work::new(options))))
    }

    /// Queues a request. If the worker has stopped, the request is dropped, which its waiting caller notices.
    #[inline]
    pub(crate) fn push_request(&self, request: Request, send_options: &SendOptions, responder: Responder) {
        // If the record was copied, `request` is dropped only after the lock is released, because dropping its payload
        // may run the application's code.
        if let Some(work) = &mut *self.lock()
            && let Err(responder) = work.requests.try_add(&request, send_options, responder)
        {
            work.requests.push(request, send_options, responder);
        }
    }

    /// See [`Backend::try_coalesce`](tidelog_api::backend::Backend::try_coalesce).
    #[inline]
    pub(crate) fn try_coalesce(
        &self,
        partition: PartitionId,
        record: &[u8],
        send_options: &SendOptions,
    ) -> Option<GroupMember> {
        let mut work = self.lock();
        let responders = work.as_mut()?.requests.try_add_record(partition, record, send_options)?;
        responders.last_mut().and_then(Responder::join_group).or_else(|| {
            responders.push(Responder::for_group());
            responders.last_mut()?.join_group()
        })
    }

    /// Queues a command. If the worker has stopped, the command is dropped, which its waiting caller notices.
    pub(crate) fn push(&self, command: WorkerCommand) {
        if let Some(work) = &mut *self.lock() {
            work.commands.push(command);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().as_ref().is_none_or(|work| work.requests.is_empty() && work.commands.is_empty())
    }

    /// Exchanges `buffer`, which must be empty, for the queued work.
    pub(crate) fn swap(&self, buffer: &mut Work) {
        buffer.requests.shrink();
        if let Some(work) = &mut *self.lock() {
            std::mem::swap(work, buffer);
        }
    }

    /// Closes the queue, which drops the queued work and all later work.
    pub(crate) fn close(&self) {
        // Dropping a request wakes the task that waits for it, which may run arbitrary code. So the lock is released
        // first.
        let work = self.lock().take();
        drop(work);
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, Option<Work>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam_channel::{TryRecvError, bounded};

    #[test]
    fn closed_queue_disconnects_waiting_callers() {
        let commands = CommandQueue::new(&ClientOptions::at(Vec::new()));
        let (reply, response) = bounded(1);
        commands.push(WorkerCommand::Routing(reply.clone()));
        commands.close();
        commands.push(WorkerCommand::Routing(reply));
        assert_eq!(response.try_recv(), Err(TryRecvError::Disconnected));
    }
}
