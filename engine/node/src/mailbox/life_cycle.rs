//! The life cycle of a node inside a program.
//!
//! | State | Ends when |
//! |---|---|
//! | opening | the WAL is open (*running*), or the opening fails and the node is gone |
//! | running | [`LifeCycle::stop`] is called, the node fails for good, or its thread panics |
//! | stopping | everything in flight is answered and the WAL is closed |
//! | ended | never: the outcome stays, and everyone who asks gets the same |
//!
//! The last shard to end writes the outcome, after the node has released everything: WAL, ring, state machines, and the lock
//! of the directory. Any number of threads may wait for the outcome. The directory can be opened again then.
//!
//! State machines and wakers run on the node's own thread. A call there that waits for the node would wait
//! for itself: [`LifeCycle::wait`] returns an error, and other waiting calls panic.

use crate::mailbox::events::{Event, EventHub};
use crate::mailbox::own_thread::on_shard_thread;
use crate::mailbox::replica_table::ReplicaTable;
use crate::model::error::Error;
use atomic_waker::AtomicWaker;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Context;
use tidelog_io::Waker;

/// `Ok` if the node serves its log, otherwise the reason why it does not.
pub(crate) type ServingStatus = Result<(), String>;

#[derive(Debug, Default)]
pub(crate) struct LifeCycle {
    process: OwnerProcess,
    stop: AtomicBool,
    /// The wakers of the shards.
    shards: Mutex<Vec<Waker>>,
    outcome: Mutex<Option<Result<(), Error>>>,
    /// `None` before the node's first turn.
    serving: Mutex<Option<ServingStatus>>,
    ended: Condvar,
    /// Tasks that wait for a change of leadership or of `serving`, or for the node's end.
    waiting: Mutex<Vec<Weak<AtomicWaker>>>,
    pub(crate) events: EventHub,
    pub(crate) replicas: ReplicaTable,
    pub(crate) catalog: Mutex<CatalogView>,
}

/// A node's knowledge of logs and rights, for a gateway.
#[derive(Clone, Debug, Default)]
pub struct CatalogView {
    /// Its copy of the partition map.
    pub map: Option<std::sync::Arc<tidelog_metadata::PartitionMap>>,
    /// The newest version of the rights of which it has heard.
    pub access_version: u64,
}

/// The id of the process that has the node's threads.
#[derive(Debug)]
struct OwnerProcess(u32);

impl Default for OwnerProcess {
    fn default() -> OwnerProcess {
        OwnerProcess(std::process::id())
    }
}

impl LifeCycle {
    /// Whether this is a copy in a forked child. It has no threads, and its locks may be held for ever.
    pub(crate) fn is_forked(&self) -> bool {
        self.process.0 != std::process::id()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Result<(), Error>>> {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks the node to stop. A shard checks the flag only during a turn, so it must be woken.
    pub(crate) fn stop(&self) {
        if self.is_forked() {
            return;
        }
        self.stop.store(true, Ordering::Release);
        self.shards.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(Waker::wake);
    }

    /// Registers a shard to be woken when the node is asked to stop.
    pub(crate) fn register_shard(&self, shard: Waker) {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner).push(shard);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    /// Stores the outcome of the node, which has released everything.
    pub(crate) fn end(&self, outcome: Result<(), Error>) {
        *self.lock() = Some(outcome.clone());
        self.ended.notify_all();
        self.wake_tasks();
        self.events.end(Event::Stopped { why: outcome.err() });
    }

    /// The outcome of the node, or `None` while it runs.
    pub(crate) fn outcome(&self) -> Option<Result<(), Error>> {
        self.lock().clone()
    }

    /// Waits for the node's end. Every caller gets the same outcome.
    pub(crate) fn wait(&self) -> Result<(), Error> {
        if self.is_forked() {
            return Err(Error::Forked);
        }
        let mut outcome = self.lock();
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

    /// Publishes that the node serves its log, or a new reason why it does not.
    pub(crate) fn publish_serving(&self, now: ServingStatus) {
        *self.serving.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
        self.wake_tasks();
    }

    /// Whether the node serves its log. Returns `None` before its first turn.
    pub(crate) fn serving(&self) -> Option<ServingStatus> {
        self.serving.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Wakes the tasks that wait for any change of the node.
    pub(crate) fn wake_tasks(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        waiting.iter().filter_map(Weak::upgrade).for_each(|waker| waker.wake());
    }

    /// Registers the task of `cx` to be woken at the next change. Dropping `waker` cancels the registration.
    pub(crate) fn wake_at_change(&self, waker: &Arc<AtomicWaker>, cx: &Context<'_>) {
        waker.register(cx.waker());
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|other| other.strong_count() > 0 && !std::ptr::eq(other.as_ptr(), Arc::as_ptr(waker)));
        waiting.push(Arc::downgrade(waker));
    }
}

/// Returns the message of a panic.
pub(crate) fn words(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("a panic without words").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A forked child hung when it dropped its copy of the engine.
    #[test]
    fn a_forked_child_neither_stops_the_node_nor_waits_for_it() {
        let copy = LifeCycle { process: OwnerProcess(std::process::id() + 1), ..LifeCycle::default() };
        copy.stop();
        assert!(!copy.is_stopping() && matches!(copy.wait(), Err(Error::Forked)));
    }
}
