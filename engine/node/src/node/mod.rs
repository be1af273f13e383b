//! The node: it opens the shards of a process, and gives them what they have in common.
//!
//! Every shard is driven through a [`Node`] of its own, which has no thread. The engine calls [`Node::turn`] on the
//! thread of each shard's host, the simulator on its only one.
//!
//! A shard sees its node only as an immutable `NodeView`, and reports to it in events (`ShardEvent`). The `Coordinator`
//! on shard 0 handles the events and replaces the view. Each other shard has a `ViewSubscriber`, which exchanges both with
//! the coordinator through a `SharedView`. A node with one shard has no `SharedView`.

pub(crate) mod adoption;
mod coordinator;
pub(crate) mod directory_checks;
pub(crate) mod dry_run;
mod shard_identity;
mod subscriber;

use crate::mailbox::inbox::Commands;
use crate::model::bootstrap::Hello;
use crate::model::error::Error;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::transport::Transport;
use crate::model::view::ShardEvent;
use crate::request::NodeStatus;
use crate::shard::{MachineFactory, Shard, Turn};
use coordinator::Coordinator;
use shard_identity::ShardIdentity;
use std::net::SocketAddr;
use std::time::Duration;
use subscriber::ViewSubscriber;
use tidelog_io::{Io, Wait};
use tidelog_types::{PartitionId, ShardId};

/// The interval at which a shard checks for the node's first view.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// One shard, with its share of the node's work.
pub struct Node {
    shard: Shard,
    events: Vec<ShardEvent>,
    duty: ShardRole,
}

#[allow(clippy::large_enum_variant)] // a shard has one
enum ShardRole {
    Coordinator(Coordinator),
    Subscriber(ViewSubscriber),
}

impl Node {
    /// Opens the shard `options.shard`. Shard 0 opens the data directory, recovers its WAL if the cluster is
    /// bootstrapped, and begins to listen. The other shards do so in their first turn after that.
    ///
    /// # Errors
    /// If the directory belongs to another node or cluster, its WAL is damaged, or the address is not free.
    ///
    /// # Panics
    /// If the `inbox` of a shard other than 0 is not connected to the other shards.
    pub fn open(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: Commands,
        machines: MachineFactory,
    ) -> Result<Node, Error> {
        let (duty, shard) = if options.shard == ShardId(0) {
            let (coordinator, shard) = Coordinator::open(io, options, transport, inbox, machines)?;
            (ShardRole::Coordinator(coordinator), shard)
        } else {
            let shared_view = inbox.shared_view.clone().expect("the shards of a node are connected");
            let subscriber = ViewSubscriber::new(options.clone(), shared_view);
            (ShardRole::Subscriber(subscriber), Shard::new(io, options, transport, inbox, machines))
        };
        Ok(Node { shard, events: Vec::new(), duty })
    }

    /// Runs one turn of the shard, and then passes on its events. `wait` says how long the shard may wait for work.
    ///
    /// # Errors
    /// If the shard cannot continue. The whole node must end with this error.
    pub fn turn(&mut self, io: &mut dyn Io, mut wait: Wait) -> Result<Turn, Error> {
        let Node { shard, events, duty } = self;
        if let ShardRole::Subscriber(subscriber) = duty {
            if let Some(view) = subscriber.newer() {
                wait = Wait::No;
                subscriber.follow(io, shard, events, view)?;
            }
            if subscriber.record().is_none() {
                io.poll(wait, &mut Vec::new());
                return Ok(if shard.is_stop_requested() {
                    Turn::Stopped
                } else {
                    Turn::Until(io.clock().now.after(LOOK_AGAIN))
                });
            }
        }
        let turn = shard.turn(io, wait, events)?;
        let concerns_node = shard.has_kept_house() || !events.is_empty() || self.has_news();
        if concerns_node && turn != Turn::Stopped { self.end_turn(io, turn) } else { Ok(turn) }
    }

    /// Does the node's work after a turn of the shard.
    #[cold]
    #[inline(never)]
    fn end_turn(&mut self, io: &mut dyn Io, turn: Turn) -> Result<Turn, Error> {
        let Node { shard, events, duty } = self;
        let again = match duty {
            ShardRole::Coordinator(coordinator) => coordinator.end_turn(io, shard, events)?,
            ShardRole::Subscriber(subscriber) => subscriber.end_turn(io, shard, events)?,
        };
        Ok(if again { Turn::Until(shard.request_turn(io)) } else { turn })
    }

    /// Whether a view or an event of another shard waits. A caller without threads must then run a turn.
    #[inline]
    pub fn has_news(&self) -> bool {
        match &self.duty {
            ShardRole::Coordinator(coordinator) => coordinator.has_news(),
            ShardRole::Subscriber(subscriber) => subscriber.has_news(),
        }
    }

    fn record(&self) -> Option<&ShardIdentity> {
        match &self.duty {
            ShardRole::Coordinator(coordinator) => Some(coordinator.record()),
            ShardRole::Subscriber(subscriber) => subscriber.record(),
        }
    }

    /// Whether the shard is open and, in a cluster of one node, has settled.
    pub(crate) fn is_ready(&self) -> bool {
        self.record().is_some_and(|record| !record.is_alone() || self.shard.is_settled())
    }

    /// The address on which shard 0 listens. `None` for the other shards.
    pub fn address(&self) -> Option<SocketAddr> {
        if let ShardRole::Coordinator(coordinator) = &self.duty { coordinator.address() } else { None }
    }

    /// The directory's identity, once the shard knows it. Shard 0 always does.
    pub fn identity(&self) -> Option<&Identity> {
        self.record().map(|record| &record.identity)
    }

    /// The shard's hello, once it knows the identity.
    pub fn hello(&self) -> Option<Hello> {
        self.identity().map(|identity| self.shard.node.hello(&self.shard.options, identity))
    }

    /// The state of the node and of this shard's replicas.
    pub fn status(&self) -> NodeStatus {
        self.shard.status().page(PartitionId(0), u32::MAX)
    }

    /// The shard, for checkers and measurements.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    #[cfg(test)]
    pub(crate) fn shard_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }

    /// See [`Shard::end_machines`].
    pub(crate) fn end_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.shard.end_machines(io)
    }

    /// Begins a clean stop of the shard: new work is refused, work in flight drains, and the WAL is closed.
    pub fn stop(&mut self) {
        self.shard.stop();
    }
}
