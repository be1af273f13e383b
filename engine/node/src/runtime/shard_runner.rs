//! Runs one shard on the real kernel, from opening its I/O backend until it exits. The same code runs whether the
//! engine or the application owns the shard's thread.

use super::{MakeTransport, OpenedNode, Rendezvous};
use crate::mailbox::lifecycle::panic_message;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::node::Node;
use crate::shard::recovery;
use crate::shard::{MachineFactory, TickOutcome};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tidelog_io::{GuestHandle, Io, IoPlan, Wait};
use tidelog_types::ShardId;

/// The owner of a shard's thread.
#[derive(Clone, Copy)]
pub(super) enum ThreadOwner<'a> {
    /// The engine owns the thread. An idle shard blocks in its I/O backend.
    Engine,
    /// The application owns the thread. An idle shard yields to the application instead of blocking.
    Application(&'a GuestHandle<'a>),
}

impl<'a> ThreadOwner<'a> {
    /// Opens the shard's I/O backend on the calling thread.
    fn open_io(self, ShardInputs { plan, options, .. }: &ShardInputs) -> Result<Box<dyn Io + 'a>, Error> {
        let open_result = match self {
            ThreadOwner::Engine => {
                // The thread has inherited the CPU affinity of the thread that opened the engine.
                tidelog_io::unpin();
                options.cpu_core().map_or(Ok(()), tidelog_io::pin_to_core)?;
                let mut plan = plan.clone();
                plan.options.pinned = options.cpu_core().is_some();
                plan.open().map(|io| io as Box<dyn Io + 'a>)
            }
            ThreadOwner::Application(guest_handle) => guest_handle.open(plan),
        };
        open_result.map_err(|e| Error::Host { reason: e.to_string() })
    }

    /// Whether the application has dropped its handle to the shard, which must then exit.
    fn has_dropped_shard(self) -> bool {
        matches!(self, ThreadOwner::Application(guest_handle) if guest_handle.is_dropped())
    }
}

/// Everything that is needed to start a shard.
pub(super) struct ShardInputs {
    pub(super) plan: IoPlan,
    pub(super) options: Options,
    pub(super) transport: Arc<MakeTransport>,
    pub(super) machine_factory: MachineFactory,
}

/// A shard that is ready to run. When it is dropped, it reports its exit to the [`Rendezvous`], whether it has run or
/// not.
pub(super) struct ShardRunner {
    rendezvous: Arc<Rendezvous>,
    pub(super) shard: ShardId,
    /// `None` once the shard has begun to run.
    inputs: Option<ShardInputs>,
    /// The outcome to report on drop. It is [`Error::Dropped`] unless the shard has run.
    outcome: Result<(), Error>,
}

impl ShardRunner {
    pub(super) fn new(rendezvous: Arc<Rendezvous>, inputs: ShardInputs) -> ShardRunner {
        let shard = inputs.options.shard;
        ShardRunner { rendezvous, shard, inputs: Some(inputs), outcome: Err(dropped_error(shard)) }
    }

    /// Runs the shard until it exits.
    pub(super) fn run(mut self, owner: ThreadOwner<'_>) {
        if let Some(inputs) = self.inputs.take().filter(|_| !owner.has_dropped_shard()) {
            self.outcome = catch_panic(|| self.run_on_back_end(inputs, owner));
        }
    }

    fn run_on_back_end(&self, inputs: ShardInputs, owner: ThreadOwner<'_>) -> Result<(), Error> {
        let mut io = owner.open_io(&inputs)?;
        // The backend must outlive a panic, so that it can still yield to the application while it shuts down.
        let outcome = catch_panic(|| self.run_node(&mut *io, inputs, owner));
        if matches!(outcome, Err(Error::DiskHangs { .. })) {
            // The kernel may still write from the backend's memory into the directory, so neither the memory nor the
            // lock is released.
            std::mem::forget(io);
            self.rendezvous.keep_locked();
        } else if !io.shutdown() && outcome.is_err() {
            // After an error the WAL was not closed cleanly, so writes may still be in flight.
            self.rendezvous.keep_locked();
        }
        outcome
    }

    fn run_node(&self, io: &mut dyn Io, inputs: ShardInputs, owner: ThreadOwner<'_>) -> Result<(), Error> {
        let ShardInputs { options, transport, machine_factory, .. } = inputs;
        let transport = transport(&options)?;
        let inbox_receiver = self.rendezvous.arrive(&options, io.waker());
        while !self.rendezvous.all_arrived() {
            if owner.has_dropped_shard() {
                return Err(dropped_error(self.shard));
            } else if self.rendezvous.lifecycle.is_stopping() {
                return Ok(());
            }
            io.poll(Wait::Forever, &mut Vec::new());
        }
        let mut node = Node::open(io, options, transport, inbox_receiver, machine_factory)?;
        let outcome = self.drive(io, &mut node, owner);
        if let Err(error) = &outcome {
            tracing::error!(shard = %self.shard, %error, "shutting down the node after an error");
        }
        let state_machines_outcome = node.shutdown_state_machines(io);
        outcome.and(state_machines_outcome)
    }

    /// Runs the shard's event loop until the shard exits.
    fn drive(&self, io: &mut dyn Io, node: &mut Node, owner: ThreadOwner<'_>) -> Result<(), Error> {
        let mut wait = Wait::No;
        let mut is_open = false;
        while !owner.has_dropped_shard() {
            if !is_open && node.is_ready() {
                is_open = true;
                let recovery = node.shard().recovery().map(recovery::describe).unwrap_or_default();
                self.rendezvous.record_open(
                    self.shard,
                    OpenedNode { address: node.address(), recovery, ..OpenedNode::default() },
                );
            }
            match node.tick(io, wait)? {
                TickOutcome::WakeAt(deadline) => wait = Wait::Until(deadline),
                TickOutcome::Stopped => return Ok(()),
            }
        }
        Err(dropped_error(self.shard))
    }
}

impl Drop for ShardRunner {
    fn drop(&mut self) {
        // Drop the inputs first, because a shard reports its exit only after it has released all its resources.
        self.inputs = None;
        self.rendezvous.record_exit(self.shard, std::mem::replace(&mut self.outcome, Ok(())));
    }
}

fn catch_panic(run: impl FnOnce() -> Result<(), Error>) -> Result<(), Error> {
    catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|panic| Err(Error::Panicked { message: panic_message(&*panic) }))
}

fn dropped_error(shard: ShardId) -> Error {
    Error::Dropped { shard: shard.get() }
}
