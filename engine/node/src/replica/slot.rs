//! The place of a program's state machine, and the calls that are made there.
//!
//! A state machine is called in its lane of the apply threads, or on the shard if it asks for that. The shard may queue a
//! call before it knows the result of the one before. So the place itself remembers a failure, and refuses the calls that
//! must not follow it.

use crate::model::state_machine::{Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use crate::services::{CallHandle, CallingThread, Lane};
use std::sync::{Arc, Mutex, PoisonError};

/// A state machine, and the failure of its last change.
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

    /// Opens the state, and flushes what a killed process may have left only in the page cache. The node's mark may be that
    /// of an earlier state, which was lost.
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
        let applied = if batch.is_empty() { Ok(()) } else { self.machine.apply(batch, results) };
        self.failure = applied.clone().err();
        applied
    }

    /// A flush that has failed is not repeated, because the kernel may have dropped the pages that it could not write.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.check()?;
        self.machine.flush().inspect_err(|failure| {
            if !matches!(failure, MachineError::RetryAfter(_)) {
                self.failure = Some(failure.clone());
            }
        })
    }

    /// Fails unless the state holds every entry that was given to it.
    pub(super) fn snapshot(&mut self) -> std::result::Result<Snapshot, String> {
        match &self.failure {
            Some(failure) => Err(format!("the state machine has not applied its last batch: {failure}")),
            None => self.machine.snapshot().map_err(|error| format!("the state machine gives none: {error}")),
        }
    }
}

/// The owner of a state machine. Dropping it drops the state machine after its last call.
pub(super) struct MachineSlot {
    lane: Lane,
    /// The state machine while it is on the shard.
    here: Option<GuardedMachine>,
    /// The state machine while it is with the apply threads. Only the calls of the lane lock it.
    there: Arc<Mutex<Option<GuardedMachine>>>,
    runs_on_shard: bool,
    is_removed: bool,
}

impl MachineSlot {
    pub(super) fn new(machine: Box<dyn StateMachine>, lane: Lane) -> MachineSlot {
        let runs_on_shard = machine.runs_on_shard();
        let here = Some(GuardedMachine { machine, failure: None, stored: None });
        MachineSlot { lane, here, there: Arc::default(), runs_on_shard, is_removed: false }
    }

    pub(super) fn lane(&self) -> &Lane {
        &self.lane
    }

    pub(super) fn runs_on_shard(&self) -> bool {
        self.runs_on_shard
    }

    /// The state machine, if it may be called on the shard now.
    pub(super) fn on_shard(&self) -> Option<&dyn StateMachine> {
        self.here.as_ref().filter(|_| self.runs_on_shard).map(|here| &*here.machine)
    }

    /// Like [`Self::on_shard`], for a change.
    pub(super) fn on_shard_mut(&mut self) -> Option<&mut dyn StateMachine> {
        self.here.as_mut().filter(|_| self.runs_on_shard).map(|here| &mut *here.machine)
    }

    /// Makes a call at once if the state machine is on the shard, and otherwise queues it.
    pub(super) fn call<T: Send + 'static>(
        &mut self,
        name: &'static str,
        work: impl FnOnce(&mut GuardedMachine) -> T + Send + 'static,
    ) -> CallHandle<T> {
        match &mut self.here {
            Some(here) if self.runs_on_shard => CallHandle::ready(work(here)),
            _ => self.call_on_thread(name, |guarded, _| work(guarded)),
        }
    }

    /// Queues a call. A state machine that runs on the shard leaves it until [`Self::return_to_shard`].
    pub(super) fn call_on_thread<T: Send + 'static>(
        &mut self,
        name: &'static str,
        work: impl FnOnce(&mut GuardedMachine, &mut CallingThread<'_, '_>) -> T + Send + 'static,
    ) -> CallHandle<T> {
        let (there, arrives) = (Arc::clone(&self.there), self.here.take());
        self.lane.spawn(name, move |caller| {
            // The node ends with the panic that has poisoned the lock.
            let mut there = there.lock().unwrap_or_else(|_| std::panic::resume_unwind(Box::new(())));
            *there = there.take().or(arrives);
            work(there.as_mut().expect("the state machine has come with this call or an earlier one"), caller)
        })
    }

    /// Takes a state machine that runs on the shard back. Its last call must have ended.
    pub(super) fn return_to_shard(&mut self) {
        if self.runs_on_shard && self.here.is_none() {
            self.here = self.there.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
    }

    /// Makes [`StateMachine::removed`] the last call.
    pub(super) fn note_removed(&mut self) {
        self.is_removed = true;
    }
}

impl Drop for MachineSlot {
    fn drop(&mut self) {
        let is_removed = self.is_removed;
        let end = move |last: Option<GuardedMachine>| {
            last.filter(|_| is_removed).map(|last| last.machine.removed())
        };
        let (there, here) = (Arc::clone(&self.there), self.here.take());
        if here.is_some() && self.runs_on_shard {
            end(here);
        } else {
            let last = move || there.lock().unwrap_or_else(PoisonError::into_inner).take().or(here);
            self.lane.spawn(if is_removed { "removed" } else { "drop" }, move |_| end(last()));
        }
    }
}
