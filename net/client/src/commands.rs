//! [`Commands`]: the queue from the handles to the client's turns. A turn takes all commands by swapping two buffers.

use crate::ClientRequest;
use crate::placement::Routing;
use crossbeam_channel::Sender;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tidelog_api::backend::Responder;
use tidelog_types::{Address, NodeId};

/// The most commands for which a buffer keeps its room after a burst.
const KEPT_MAX: usize = 4096;

#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // nearly every command is a request, and a box would cost each an allocation
pub(crate) enum WorkerCommand {
    Request(ClientRequest, Responder),
    /// A caller has dropped a read.
    Dropped,
    /// All handles were dropped.
    Close,
    Nodes(Sender<BTreeMap<NodeId, Address>>),
    Routing(Sender<Routing>),
}

/// The queued commands, or `None` once the worker has ended.
#[derive(Debug)]
pub(crate) struct Commands(Mutex<Option<Vec<WorkerCommand>>>);

impl Commands {
    pub(crate) fn new() -> Commands {
        Commands(Mutex::new(Some(Vec::new())))
    }

    /// Queues a command. If the worker has ended, the command is dropped, and its waiter sees that.
    #[inline]
    pub(crate) fn push(&self, command: WorkerCommand) {
        if let Some(queued) = &mut *self.lock() {
            queued.push(command);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().as_ref().is_none_or(Vec::is_empty)
    }

    /// Exchanges an empty buffer for the queued commands.
    pub(crate) fn swap(&self, empty: &mut Vec<WorkerCommand>) {
        empty.shrink_to(KEPT_MAX);
        if let Some(queued) = &mut *self.lock() {
            std::mem::swap(queued, empty);
        }
    }

    /// Drops the queued commands and all later ones.
    pub(crate) fn end(&self) {
        // The drop wakes tasks, so the lock is released first.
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
    fn nobody_waits_for_a_worker_that_has_ended() {
        let (commands, (reply, answer)) = (Commands::new(), bounded(1));
        commands.push(WorkerCommand::Routing(reply.clone()));
        commands.end();
        commands.push(WorkerCommand::Routing(reply));
        assert_eq!(answer.try_recv(), Err(TryRecvError::Disconnected));
    }
}
