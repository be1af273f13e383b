//! The lifecycle of a node embedded in an application.
//!
//! | State | Ends when |
//! |---|---|
//! | opening | the WAL is open (*running*), or opening it fails and the node no longer exists |
//! | running | [`Lifecycle::stop`] is called, the node fails permanently, or its thread panics |
//! | stopping | all in-flight requests have their responses and the WAL is closed |
//! | ended | never: the outcome is retained, and every caller gets the same outcome |
//!
//! The last shard to stop stores the outcome, after the node has released all its resources: the WAL, the io_uring
//! instance, the state machines and the directory lock. Any number of threads may wait for the outcome, and once it is
//! stored, the directory can be opened again.
//!
//! State machines and wakers run on the node's own thread. A call on that thread that waits for the node would
//! deadlock, so [`Lifecycle::wait`] returns an error there, and other blocking calls panic.

use crate::mailbox::events::{Event, EventHub};
use crate::mailbox::forwarder::Forwarder;
use crate::mailbox::node_thread::on_shard_thread;
use crate::mailbox::replica_table::ReplicaTable;
use crate::model::error::Error;
use atomic_waker::AtomicWaker;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::Context;
use tidelog_io::Waker;

/// `Ok` if the node is serving its log, otherwise the reason why it is not.
pub(crate) type ServingStatus = Result<(), String>;

#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    process: OwnerProcess,
    stop_requested: AtomicBool,
    /// The wakers of the shards.
    shard_wakers: Mutex<Vec<Waker>>,
    /// How the node ended, or `None` while it runs.
    outcome: Mutex<Option<Result<(), Error>>>,
    /// `None` before the node's first tick.
    serving: Mutex<Option<ServingStatus>>,
    /// Notified when `outcome` is stored.
    ended: Condvar,
    /// Tasks that wait for a change of leadership or of `serving`, or for the node to stop.
    waiting_tasks: Mutex<Vec<Weak<AtomicWaker>>>,
    pub(crate) events: EventHub,
    pub(crate) replicas: ReplicaTable,
    pub(crate) catalog: Mutex<CatalogView>,
    /// Not set if the node has no network.
    pub(crate) forwarder: OnceLock<Forwarder>,
}

/// A node's view of the catalog and of the permissions, for a protocol gateway such as the Kafka listener.
#[derive(Clone, Debug, Default)]
pub struct CatalogView {
    /// The node's copy of the partition map.
    pub map: Option<std::sync::Arc<tidelog_metadata::PartitionMap>>,
    /// The latest version of the permissions that the node knows to exist.
    pub access_version: u64,
}

/// The id of the process that owns the node's threads.
#[derive(Debug)]
struct OwnerProcess(u32);

impl Default for OwnerProcess {
    fn default() -> OwnerProcess {
        OwnerProcess(std::process::id())
    }
}

impl Lifecycle {
    /// Whether this is a copy in a forked child process, which has none of the node's threads and whose locks may never
    /// be released.
    pub(crate) fn is_forked(&self) -> bool {
        self.process.0 != std::process::id()
    }

    fn lock_outcome(&self) -> MutexGuard<'_, Option<Result<(), Error>>> {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Requests that the node stop. A shard checks the flag only during a tick, so all shards are woken.
    pub(crate) fn stop(&self) {
        if self.is_forked() {
            return;
        }
        self.stop_requested.store(true, Ordering::Release);
        self.shard_wakers.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(Waker::wake);
    }

    /// Registers a shard's waker, to be woken when a stop is requested.
    pub(crate) fn register_shard(&self, waker: Waker) {
        self.shard_wakers.lock().unwrap_or_else(PoisonError::into_inner).push(waker);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_requested.load(Ordering::Acquire)
    }

    /// Stores the node's outcome and wakes all waiters. The node must have released all its resources.
    pub(crate) fn finish(&self, outcome: Result<(), Error>) {
        *self.lock_outcome() = Some(outcome.clone());
        self.ended.notify_all();
        self.wake_tasks();
        self.events.close(Event::Stopped { reason: outcome.err() });
    }

    /// The outcome of the node, or `None` while it runs.
    pub(crate) fn outcome(&self) -> Option<Result<(), Error>> {
        self.lock_outcome().clone()
    }

    /// Blocks until the node has stopped. Every caller gets the same outcome.
    pub(crate) fn wait(&self) -> Result<(), Error> {
        if self.is_forked() {
            return Err(Error::Forked);
        }
        let mut outcome = self.lock_outcome();
        loop {
            if let Some(outcome) = &*outcome {
                return outcome.clone();
            }
            if on_shard_thread() {
                return Err(Error::OwnThread);
            }
            outcome = self.ended.wait(outcome).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Publishes that the node is serving its log, or a new reason why it is not.
    pub(crate) fn publish_serving(&self, status: ServingStatus) {
        *self.serving.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
        self.wake_tasks();
    }

    /// Whether the node is serving its log. Returns `None` before its first tick.
    pub(crate) fn serving(&self) -> Option<ServingStatus> {
        self.serving.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Wakes the tasks that wait for any change of the node.
    pub(crate) fn wake_tasks(&self) {
        let waiting_tasks =
            std::mem::take(&mut *self.waiting_tasks.lock().unwrap_or_else(PoisonError::into_inner));
        waiting_tasks.iter().filter_map(Weak::upgrade).for_each(|waker| waker.wake());
    }

    /// Registers the task of `cx` to be woken at the next change. Dropping `waker` cancels the registration.
    pub(crate) fn wake_on_change(&self, waker: &Arc<AtomicWaker>, cx: &Context<'_>) {
        waker.register(cx.waker());
        let mut waiting_tasks = self.waiting_tasks.lock().unwrap_or_else(PoisonError::into_inner);
        waiting_tasks
            .retain(|other| other.strong_count() > 0 && !std::ptr::eq(other.as_ptr(), Arc::as_ptr(waker)));
        waiting_tasks.push(Arc::downgrade(waker));
    }
}

/// Returns the message of a panic.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("(no panic message)").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a forked child hung when it dropped its copy of the engine.
    #[test]
    fn forked_child_neither_stops_nor_waits_for_node() {
        let forked_copy = Lifecycle { process: OwnerProcess(std::process::id() + 1), ..Lifecycle::default() };
        forked_copy.stop();
        assert!(!forked_copy.is_stopping() && matches!(forked_copy.wait(), Err(Error::Forked)));
    }
}
