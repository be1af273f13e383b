//! [`SimProcess`]: the shards of one node, run without threads.

use super::Host;
use std::any::Any;
use tidelog::EngineError;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::internal::engine::Handles;
use tidelog::internal::transport::Transport;
use tidelog::internal::{InboxReceiver, Node, Options, TickOutcome};
use tidelog_io::{Io, Wait};
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::SimIo;
use tidelog_types::Monotonic;

/// The I/O backend of a shard. Tools wrap [`SimIo`] to observe or measure the shard.
pub trait ShardIo: Io + Any {
    /// Runs one event-loop iteration of the shard on this backend, without blocking.
    fn tick(&mut self, node: &mut Node) -> Result<TickOutcome, EngineError>;

    /// Whether a poll by another shard has queued completions for this shard.
    fn has_completions(&self) -> bool {
        false
    }
}

impl ShardIo for SimIo {
    fn tick(&mut self, node: &mut Node) -> Result<TickOutcome, EngineError> {
        node.tick(self, Wait::No)
    }
}

/// A shard together with its I/O backend.
pub struct SimShard {
    pub node: Node,
    pub io: Box<dyn ShardIo>,
    has_stopped: bool,
    /// The number of messages that were still pending after the last tick.
    pending_messages: usize,
}

/// The simulated process of a node. Dropping it ends the process.
#[derive(Default)]
pub struct SimProcess {
    pub shards: Vec<SimShard>,
    /// The handles of the embedding application. Their timers are advanced on every tick.
    pub handles: Option<Handles>,
}

impl SimProcess {
    /// Opens a standalone server with one shard, which has neither an embedding application nor state machines.
    pub fn server(
        io: Box<dyn ShardIo>,
        options: Options,
        net: NetOptions,
    ) -> Result<SimProcess, EngineError> {
        let mut process = SimProcess::default();
        process.open_shard(
            io,
            options,
            Box::new(NetTransport::new(net)),
            InboxReceiver::detached(),
            no_machines(),
        )?;
        Ok(process)
    }

    /// Opens the next shard, as [`Node::open`] does.
    pub fn open_shard(
        &mut self,
        mut io: Box<dyn ShardIo>,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: InboxReceiver,
        state_machines: MachineFactory,
    ) -> Result<(), EngineError> {
        let node = Node::open(&mut *io, options, transport, inbox, state_machines)?;
        self.shards.push(SimShard { node, io, has_stopped: false, pending_messages: 0 });
        Ok(())
    }

    /// The node on shard 0.
    pub fn node(&self) -> &Node {
        &self.shards[0].node
    }

    /// The time of the last poll.
    pub fn now(&self) -> Monotonic {
        self.shards[0].io.clock().now
    }

    /// Whether any shard has received a message since its last tick. This must be polled, because there are no threads
    /// to wake each other.
    fn has_new_messages(&self) -> bool {
        self.shards
            .iter()
            .any(|sim_shard| sim_shard.node.shard().pending_messages() > sim_shard.pending_messages)
    }

    /// Runs one tick of each shard. Returns the deadline for the next tick, or `None` if all shards have stopped.
    pub fn tick(&mut self) -> Result<Option<Monotonic>, EngineError> {
        let mut next_tick = Monotonic(u64::MAX);
        for shard in &mut self.shards {
            if !shard.has_stopped {
                match shard.io.tick(&mut shard.node)? {
                    TickOutcome::WakeAt(deadline) => next_tick = next_tick.min(deadline),
                    TickOutcome::Stopped => shard.has_stopped = true,
                }
            }
            shard.pending_messages = shard.node.shard().pending_messages();
        }
        if self.shards.iter().all(|sim_shard| sim_shard.has_stopped) {
            return Ok(None);
        }
        let has_work = |sim_shard: &SimShard| {
            !sim_shard.has_stopped && (sim_shard.node.has_pending_events() || sim_shard.io.has_completions())
        };
        if self.has_new_messages() || self.shards.iter().any(has_work) {
            next_tick = self.now();
        }
        let timer = self.handles.as_ref().and_then(|handles| handles.set_time(self.now()));
        Ok(Some(timer.map_or(next_tick, |timer| timer.min(next_tick))))
    }
}

impl Host for SimProcess {
    type Exit = NodeExit;

    fn tick(&mut self) -> Result<Option<Monotonic>, NodeExit> {
        SimProcess::tick(self).map_err(NodeExit::Failed)?.map(Some).ok_or(NodeExit::Stopped)
    }

    fn has_work(&self) -> bool {
        self.has_new_messages()
    }
}

/// How the process of a node has ended by itself.
#[derive(Debug)]
pub enum NodeExit {
    /// A clean stop.
    Stopped,
    Failed(EngineError),
}

/// Returns the default transport settings for a node.
pub fn net_options(options: &Options) -> NetOptions {
    NetOptions::new(options.node, options.nodes.clone(), options.replication.heartbeat)
}
