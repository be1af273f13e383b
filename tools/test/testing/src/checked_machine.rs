//! [`CheckedMachine`] wraps the application's state machine, and reports each of its states to the [`Checker`].

use crate::checker::{COPY_NODE, Checker, DETERMINISM_ADVICE, ReplicaName};
use crate::files::FileTracker;
use crate::lock;
use crate::subject::Subject;
use std::io::Read;
use std::sync::{Arc, Mutex};
use tidelog::NodeId;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};

/// The state of a run that is shared with its state machines.
pub(crate) struct RunState<S: Subject> {
    pub(crate) subject: S,
    pub(crate) checker: Mutex<Checker>,
    pub(crate) files: Mutex<FileTracker>,
}

type BatchObserver = Box<dyn Fn(&[Entry<'_>], &mut Results) + Send>;

/// Wraps the application's state machine on one node, and reports each of its states to the checker.
pub(crate) struct CheckedMachine<S: Subject> {
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<Mutex<S::Machine>>,
    pub(crate) shared: Arc<RunState<S>>,
    /// Called after each batch has been applied and checked. Only the replicas in the cluster have an observer.
    pub(crate) observer: Option<BatchObserver>,
}

impl<S: Subject> CheckedMachine<S> {
    pub(crate) fn new(node: NodeId, shared: &Arc<RunState<S>>) -> CheckedMachine<S> {
        let dir = lock(&shared.files).dir(node);
        std::fs::create_dir_all(&dir).expect("the temporary directory is writable");
        CheckedMachine {
            node,
            machine: Arc::new(Mutex::new(shared.subject.machine(&dir))),
            shared: Arc::clone(shared),
            observer: None,
        }
    }

    /// Calls the state machine, and tells the file tracker which method is running, so that it can simulate a crash at
    /// one of the method's system calls.
    fn call<T>(&self, name: &'static str, call: impl FnOnce(&mut S::Machine) -> T) -> T {
        lock(&self.shared.files).current_call = Some((self.node, name));
        let outcome = call(&mut lock(&self.machine));
        lock(&self.shared.files).current_call = None;
        outcome
    }

    /// Reports the current state, which reflects `end` records, to the checker. `explanation` is for the error message:
    /// how the state was reached, and advice on the likely cause of a mismatch.
    fn check_state(&self, end: u64, explanation: (&str, &str)) {
        let state = self.shared.subject.describe(&lock(&self.machine));
        lock(&self.shared.checker).check_state(self.node, end, state, explanation);
    }
}

impl<S: Subject> StateMachine for CheckedMachine<S> {
    fn open(&mut self) -> Result<Stored> {
        let node = self.node;
        let opened = self.call("open", StateMachine::open);
        let replica = ReplicaName(node);
        let end = if let Ok(Stored::At(at)) = opened { at.end.0 } else { 0 };
        let mut checker = lock(&self.shared.checker);
        let flushed = checker.machine_status(node).flushed;
        let last_exit = checker.machine_status(node).last_exit.clone();
        match &opened {
            Err(MachineError::RetryAfter(_)) => return opened,
            Err(error) => checker.report_violation(format!(
                "{replica} cannot open its state {last_exit}: {error}\nA state on disk must survive a crash at any moment"
            )),
            Ok(_) if end < flushed => checker.report_violation(format!(
                "{replica} had flushed {flushed} records, but {last_exit} its state holds only {end}.\n`flush` must make everything durable that was applied"
            )),
            Ok(_) => {
                drop(checker);
                let advice = "`apply` and `install` must store the position of the last entry atomically with their changes";
                self.check_state(end, (&format!("has opened its state {last_exit}"), advice));
            }
        }
        opened
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        self.call("apply", |machine| machine.apply(batch, results))?;
        let mut checker = lock(&self.shared.checker);
        batch.iter().for_each(|entry| checker.check_entry(self.node, entry, results));
        drop(checker);
        let end = batch.last().map_or(0, |last| last.offsets.end.0);
        self.check_state(end, ("has applied a batch", DETERMINISM_ADVICE));
        if let Some(observer) = &self.observer {
            observer(batch, results);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.call("flush", StateMachine::flush)?;
        // If the node crashed during the call, the flush guarantees nothing.
        if lock(&self.shared.files).crash_image.is_none() {
            let mut checker = lock(&self.shared.checker);
            let status = checker.machine_status(self.node);
            status.flushed = status.end.unwrap_or(0);
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        self.call("snapshot", StateMachine::snapshot)
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        // Once it installs a snapshot, the node no longer relies on what the old state had flushed.
        lock(&self.shared.checker).machine_status(self.node).flushed = 0;
        self.call("install", |machine| machine.install(at, snapshot))?;
        // Count only the installs in the cluster, and not those that the shadow replicas force.
        lock(&self.shared.checker).installs += u64::from(self.node != COPY_NODE);
        let advice = "`snapshot` must return the whole state as it is at the call, and `install` must replace the whole state";
        self.check_state(at.end.0, ("has installed a snapshot", advice));
        Ok(())
    }

    fn query(&self, query: &[u8]) -> Result<Vec<u8>> {
        lock(&self.machine).query(query)
    }

    fn schema(&self) -> Option<&'static tidelog::internal::ErasedSchema> {
        lock(&self.machine).schema()
    }

    fn runs_on_shard(&self) -> bool {
        lock(&self.machine).runs_on_shard()
    }
}
