//! Owns an application's state machine, and runs calls to it on the right thread.
//!
//! A state machine is called in its lane on the apply threads, or on the shard if it asks for that. The shard may queue
//! a call before it knows the result of the previous one, so the slot itself remembers a failure, and rejects the calls
//! that must not follow it.

use crate::model::state_machine::{Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use crate::services::{CallHandle, CallingThread, Lane};
use std::sync::{Arc, Mutex, PoisonError};

/// A state machine, and the error of its last call that changed the state.
pub(super) struct GuardedMachine {
    pub(super) machine: Box<dyn StateMachine>,
    pub(super) failure: Option<MachineError>,
    /// The result of `open`.
    stored: Option<Stored>,
}

impl GuardedMachine {
    /// Fails if the state can no longer be trusted.
    pub(super) fn check(&self) -> Result<()> {
        match &self.failure {
            None | Some(MachineError::RetryAfter(_)) => Ok(()),
            Some(failure) => Err(failure.clone()),
        }
    }

    /// Opens the state, and flushes whatever a killed process may have left only in the page cache. The node's snapshot
    /// mark is no proof of a flush, because it may belong to an earlier state that was lost.
    pub(super) fn open(&mut self) -> Result<Stored> {
        let stored = self.stored.map_or_else(|| self.machine.open(), Ok)?;
        self.stored = Some(stored);
        if let Stored::At(_) = stored {
            self.flush()?;
        }
        Ok(stored)
    }

    pub(super) fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.check()?;
        let result = if batch.is_empty() { Ok(()) } else { self.machine.apply(batch, results) };
        self.failure = result.clone().err();
        result
    }

    /// Flushes the state. A failed flush is not retried, because the kernel may have dropped the pages that it could
    /// not write.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.check()?;
        self.machine.flush().inspect_err(|failure| {
            if !matches!(failure, MachineError::RetryAfter(_)) {
                self.failure = Some(failure.clone());
            }
        })
    }

    /// Captures a snapshot. Fails unless the state has applied every entry that was passed to it. An error that asks for
    /// a rebuild or a stop is remembered, but a plain failure is not, because the call does not change the state.
    pub(super) fn snapshot(&mut self) -> std::result::Result<Snapshot, String> {
        if let Some(failure) = &self.failure {
            return Err(format!("the state machine failed to apply its last batch: {failure}"));
        }
        self.machine.snapshot().map_err(|error| {
            let reason = format!("the state machine failed to create a snapshot: {error}");
            if !matches!(error, MachineError::Failed(_) | MachineError::RetryAfter(_)) {
                self.failure = Some(error);
            }
            reason
        })
    }
}

/// The owner of a state machine. Dropping the slot drops the state machine after its last call.
pub(crate) struct MachineSlot {
    lane: Lane,
    /// The state machine while it is on the shard.
    on_shard_thread: Option<GuardedMachine>,
    /// The state machine while it is with the apply threads. Only the calls of the lane lock it.
    on_apply_thread: Arc<Mutex<Option<GuardedMachine>>>,
    runs_on_shard: bool,
    is_removed: bool,
}

impl MachineSlot {
    pub(super) fn new(machine: Box<dyn StateMachine>, lane: Lane) -> MachineSlot {
        let runs_on_shard = machine.runs_on_shard();
        let on_shard_thread = Some(GuardedMachine { machine, failure: None, stored: None });
        MachineSlot {
            lane,
            on_shard_thread,
            on_apply_thread: Arc::default(),
            runs_on_shard,
            is_removed: false,
        }
    }

    pub(crate) fn lane(&self) -> &Lane {
        &self.lane
    }

    pub(super) fn runs_on_shard(&self) -> bool {
        self.runs_on_shard
    }

    /// The state machine, if it may be called on the shard now.
    pub(super) fn on_shard(&self) -> Option<&dyn StateMachine> {
        self.on_shard_thread
            .as_ref()
            .filter(|_| self.runs_on_shard)
            .map(|on_shard_thread| &*on_shard_thread.machine)
    }

    /// Like [`Self::on_shard`], but mutable.
    pub(super) fn on_shard_mut(&mut self) -> Option<&mut dyn StateMachine> {
        self.on_shard_thread
            .as_mut()
            .filter(|_| self.runs_on_shard)
            .map(|on_shard_thread| &mut *on_shard_thread.machine)
    }

    /// Makes a call immediately if the state machine is on the shard, and otherwise queues it.
    pub(super) fn call<T: Send + 'static>(
        &mut self,
        name: &'static str,
        work: impl FnOnce(&mut GuardedMachine) -> T + Send + 'static,
    ) -> CallHandle<T> {
        match &mut self.on_shard_thread {
            Some(on_shard_thread) if self.runs_on_shard => CallHandle::ready(work(on_shard_thread)),
            _ => self.call_on_thread(name, |guarded, _| work(guarded)),
        }
    }

    /// Queues a call on the apply threads. A state machine that runs on the shard moves there until
    /// [`Self::return_to_shard`].
    pub(super) fn call_on_thread<T: Send + 'static>(
        &mut self,
        name: &'static str,
        work: impl FnOnce(&mut GuardedMachine, &mut CallingThread<'_, '_>) -> T + Send + 'static,
    ) -> CallHandle<T> {
        let on_apply_thread = Arc::clone(&self.on_apply_thread);
        let moved_from_shard = self.on_shard_thread.take();
        self.lane.spawn(name, move |caller| {
            // If the lock is poisoned, the node is already stopping because of that panic, so this call unwinds without
            // reporting a second panic.
            let mut on_apply_thread =
                on_apply_thread.lock().unwrap_or_else(|_| std::panic::resume_unwind(Box::new(())));
            *on_apply_thread = on_apply_thread.take().or(moved_from_shard);
            work(
                on_apply_thread
                    .as_mut()
                    .expect("the state machine was moved here by this call or an earlier one"),
                caller,
            )
        })
    }

    /// Moves a state machine that runs on the shard back from the apply threads. Its last call must have completed.
    pub(super) fn return_to_shard(&mut self) {
        if self.runs_on_shard && self.on_shard_thread.is_none() {
            self.on_shard_thread = self.on_apply_thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
    }

    /// Makes [`StateMachine::removed`] the last call.
    pub(super) fn mark_removed(&mut self) {
        self.is_removed = true;
    }
}

impl Drop for MachineSlot {
    fn drop(&mut self) {
        let is_removed = self.is_removed;
        let finish = move |guarded: Option<GuardedMachine>| {
            guarded.filter(|_| is_removed).map(|guarded| guarded.machine.removed())
        };
        let on_apply_thread = Arc::clone(&self.on_apply_thread);
        let on_shard_thread = self.on_shard_thread.take();
        if on_shard_thread.is_some() && self.runs_on_shard {
            finish(on_shard_thread);
        } else {
            let take_machine = move || {
                on_apply_thread.lock().unwrap_or_else(PoisonError::into_inner).take().or(on_shard_thread)
            };
            self.lane.spawn(if is_removed { "removed" } else { "drop" }, move |_| finish(take_machine()));
        }
    }
}
