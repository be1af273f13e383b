//! The life of one shard on the real kernel, from the opening of its back-end to its end. Every host runs this code.

use super::{Assembly, MakeTransport, OpenedNode};
use crate::mailbox::life_cycle::words;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::node::Node;
use crate::shard::lifecycle::recovery;
use crate::shard::{MachineFactory, Turn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tidelog_io::{GuestHandle, Io, IoPlan, Wait};
use tidelog_types::ShardId;

/// The owner of a shard's thread.
#[derive(Clone, Copy)]
pub(super) enum ThreadOwner<'a> {
    /// The engine. The shard sleeps in its back-end.
    Thread,
    /// The program. The shard returns to it instead of sleeping.
    Program(&'a GuestHandle<'a>),
}

impl<'a> ThreadOwner<'a> {
    /// Opens the shard's back-end on the calling thread.
    fn open(self, ShardInputs { plan, options, .. }: &ShardInputs) -> Result<Box<dyn Io + 'a>, Error> {
        let opened = match self {
            ThreadOwner::Thread => {
                // The thread has inherited the cores of the one that opened the engine.
                tidelog_io::unpin();
                options.core().map_or(Ok(()), tidelog_io::pin_to_core)?;
                plan.open().map(|io| io as Box<dyn Io + 'a>)
            }
            ThreadOwner::Program(visit) => visit.open(plan),
        };
        opened.map_err(|e| Error::Host { why: e.to_string() })
    }

    fn has_dropped_the_shard(self) -> bool {
        matches!(self, ThreadOwner::Program(visit) if visit.is_dropped())
    }
}

/// The inputs of a shard.
pub(super) struct ShardInputs {
    pub(super) plan: IoPlan,
    pub(super) options: Options,
    pub(super) transport: Arc<MakeTransport>,
    pub(super) machines: MachineFactory,
}

/// A shard that has yet to run. It reports its end to the [`Assembly`] when it is dropped, whether it has run or not.
pub(super) struct ShardRun {
    assembly: Arc<Assembly>,
    pub(super) shard: ShardId,
    parts: Option<ShardInputs>,
    outcome: Result<(), Error>,
}

impl ShardRun {
    pub(super) fn new(assembly: Arc<Assembly>, parts: ShardInputs) -> ShardRun {
        let shard = parts.options.shard;
        ShardRun { assembly, shard, parts: Some(parts), outcome: Err(dropped(shard)) }
    }

    /// Runs the shard to its end.
    pub(super) fn run(mut self, host: ThreadOwner<'_>) {
        if let Some(parts) = self.parts.take().filter(|_| !host.has_dropped_the_shard()) {
            self.outcome = catch_panic(|| self.run_on_back_end(parts, host));
        }
    }

    fn run_on_back_end(&self, parts: ShardInputs, host: ThreadOwner<'_>) -> Result<(), Error> {
        let mut io = host.open(&parts)?;
        // The back-end outlives a panic, so that its end can return to the host.
        let outcome = catch_panic(|| self.run_node(&mut *io, parts, host));
        if matches!(outcome, Err(Error::DiskHangs { .. })) {
            // The kernel may still write from this memory into the directory, so both stay held.
            std::mem::forget(io);
            self.assembly.keep_locked();
        } else if !io.end() && outcome.is_err() {
            // A WAL that was closed has no writes left. This one was not.
            self.assembly.keep_locked();
        }
        outcome
    }

    fn run_node(&self, io: &mut dyn Io, parts: ShardInputs, host: ThreadOwner<'_>) -> Result<(), Error> {
        let ShardInputs { options, transport, machines, .. } = parts;
        let transport = transport(&options)?;
        let commands = self.assembly.arrive(&options, io.waker());
        while !self.assembly.is_complete() {
            if host.has_dropped_the_shard() {
                return Err(dropped(self.shard));
            } else if self.assembly.life_cycle.is_stopping() {
                return Ok(());
            }
            io.poll(Wait::Forever, &mut Vec::new());
        }
        let mut node = Node::open(io, options, transport, commands, machines)?;
        let outcome = self.drive(io, &mut node, host);
        if let Err(error) = &outcome {
            tracing::error!(shard = %self.shard, %error, "the node ends");
        }
        let ended = node.end_machines(io);
        outcome.and(ended)
    }

    /// Runs the turns of the shard until it ends.
    fn drive(&self, io: &mut dyn Io, node: &mut Node, host: ThreadOwner<'_>) -> Result<(), Error> {
        let (mut wait, mut is_open) = (Wait::No, false);
        while !host.has_dropped_the_shard() {
            if !is_open && node.is_ready() {
                is_open = true;
                let recovery = node.shard().recovery().map(recovery::describe).unwrap_or_default();
                self.assembly.note_open(self.shard, OpenedNode { address: node.address(), recovery });
            }
            match node.turn(io, wait)? {
                Turn::Until(deadline) => wait = Wait::Until(deadline),
                Turn::Stopped => return Ok(()),
            }
        }
        Err(dropped(self.shard))
    }
}

impl Drop for ShardRun {
    fn drop(&mut self) {
        self.parts = None;
        self.assembly.note_end(self.shard, std::mem::replace(&mut self.outcome, Ok(())));
    }
}

fn catch_panic(run: impl FnOnce() -> Result<(), Error>) -> Result<(), Error> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| Err(Error::Panicked { what: words(&*panic) }))
}

fn dropped(shard: ShardId) -> Error {
    Error::Dropped { shard: shard.get() }
}
