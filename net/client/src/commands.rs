//! [`CommandQueue`] is the queue from the client's handles to its worker, which runs the event loop. In each iteration
//! of that loop, the worker takes all commands at once by swapping two buffers.

use crate::placement::RoutingStats;
use crate::{ClientRequest, ConnectError};
use crossbeam_channel::Sender;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tidelog_api::backend::Responder;
use tidelog_types::{Address, NodeId};

/// The maximum capacity, in commands, that a buffer retains after a burst.
const RETAINED_CAPACITY_MAX: usize = 4096;

#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // nearly every command is a request, and a box would cost each an allocation
pub(crate) enum WorkerCommand {
    /// A request to send, and the handle through which its result reaches the caller.
    Request(ClientRequest, Responder),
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

/// The queued commands, or `None` once the worker has stopped.
#[derive(Debug)]
pub(crate) struct CommandQueue(Mutex<Option<Vec<WorkerCommand>>>);

impl CommandQueue {
    pub(crate) fn new() -> CommandQueue {
        CommandQueue(Mutex::new(Some(Vec::new())))
    }

    /// Queues a command. If the worker has stopped, the command is dropped, which its waiting caller notices.
    #[inline]
    pub(crate) fn push(&self, command: WorkerCommand) {
        if let Some(queued) = &mut *self.lock() {
            queued.push(command);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().as_ref().is_none_or(Vec::is_empty)
    }

    /// Exchanges `buffer`, which must be empty, for the queued commands.
    pub(crate) fn swap(&self, buffer: &mut Vec<WorkerCommand>) {
        buffer.shrink_to(RETAINED_CAPACITY_MAX);
        if let Some(queued) = &mut *self.lock() {
            std::mem::swap(queued, buffer);
        }
    }

    /// Closes the queue, which drops the queued commands and all later ones.
    pub(crate) fn close(&self) {
        // Dropping a command wakes the task that waits for it, which may run arbitrary code. So the lock is released
        // first.
        let queued = self.lock().take();
        drop(queued);
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<WorkerCommand>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam_channel::{TryRecvError, bounded};

    #[test]
    fn closed_queue_disconnects_waiting_callers() {
        let (commands, (reply, response)) = (CommandQueue::new(), bounded(1));
        commands.push(WorkerCommand::Routing(reply.clone()));
        commands.close();
        commands.push(WorkerCommand::Routing(reply));
        assert_eq!(response.try_recv(), Err(TryRecvError::Disconnected));
    }
}
