//! [`SimProcess`]: the shards of one node, without threads.

use std::any::Any;
use tidelog::EngineError;
use tidelog::embedded::{MachineFactory, no_machines};
use tidelog::internal::engine::Handles;
use tidelog::internal::transport::Transport;
use tidelog::internal::{Commands, Node, Options, Turn};
use tidelog_io::{Io, Wait};
use tidelog_net::internal::{NetOptions, NetTransport};
use tidelog_sim::SimIo;
use tidelog_types::Monotonic;

/// The back-end of a shard. A tool wraps [`SimIo`] to watch the shard, or to measure it.
pub trait ShardIo: Io + Any {
    /// Runs one turn of the shard on this back-end, without waiting.
    fn turn(&mut self, node: &mut Node) -> Result<Turn, EngineError>;

    /// Whether another shard's poll has queued completions for this shard.
    fn has_completions(&self) -> bool {
        false
    }
}

impl ShardIo for SimIo {
    fn turn(&mut self, node: &mut Node) -> Result<Turn, EngineError> {
        node.turn(self, Wait::No)
    }
}

/// A shard with its back-end.
pub struct SimShard {
    pub node: Node,
    pub io: Box<dyn ShardIo>,
    has_stopped: bool,
    /// The messages that waited after the last turn.
    mail: usize,
}

/// The process of a node. It ends when it is dropped.
#[derive(Default)]
pub struct SimProcess {
    pub shards: Vec<SimShard>,
    /// The handles of the embedding program. Each turn runs their timers.
    pub handles: Option<Handles>,
}

impl SimProcess {
    /// Opens a server with one shard: it has neither an embedding program nor state machines.
    pub fn server(
        io: Box<dyn ShardIo>,
        options: Options,
        net: NetOptions,
    ) -> Result<SimProcess, EngineError> {
        let mut process = SimProcess::default();
        process.open_shard(io, options, Box::new(NetTransport::new(net)), Commands::none(), no_machines())?;
        Ok(process)
    }

    /// Opens the next shard, as [`Node::open`] does.
    pub fn open_shard(
        &mut self,
        mut io: Box<dyn ShardIo>,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: Commands,
        machines: MachineFactory,
    ) -> Result<(), EngineError> {
        let node = Node::open(&mut *io, options, transport, inbox, machines)?;
        self.shards.push(SimShard { node, io, has_stopped: false, mail: 0 });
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

    /// Whether a shard has got a message since its turn. Threads do not wake each other here.
    pub(super) fn has_mail(&self) -> bool {
        self.shards.iter().any(|it| it.node.shard().pending_messages() > it.mail)
    }

    /// Gives each shard a turn. Returns the time of the next one, or `None` if all have stopped.
    pub fn turn(&mut self) -> Result<Option<Monotonic>, EngineError> {
        let mut next = Monotonic(u64::MAX);
        for shard in &mut self.shards {
            if !shard.has_stopped {
                match shard.io.turn(&mut shard.node)? {
                    Turn::Until(deadline) => next = next.min(deadline),
                    Turn::Stopped => shard.has_stopped = true,
                }
            }
            shard.mail = shard.node.shard().pending_messages();
        }
        if self.shards.iter().all(|it| it.has_stopped) {
            return Ok(None);
        }
        let has_news = |it: &SimShard| !it.has_stopped && (it.node.has_news() || it.io.has_completions());
        if self.has_mail() || self.shards.iter().any(has_news) {
            next = self.now();
        }
        let timer = self.handles.as_ref().and_then(|handles| handles.set_time(self.now()));
        Ok(Some(timer.map_or(next, |timer| timer.min(next))))
    }
}

/// The default settings of a node's transport.
pub fn net_options(options: &Options) -> NetOptions {
    NetOptions::new(options.node, options.nodes.clone(), options.replication.heartbeat)
}
