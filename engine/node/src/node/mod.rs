//! The node, which opens the shards of a process and manages the state that they share.
//!
//! Every shard is driven through its own [`Node`], which does not own a thread. The engine calls [`Node::tick`] on the
//! thread that hosts each shard, and the simulator calls it on its single thread.
//!
//! A shard sees its node only as an immutable `NodeView`, and reports to it through events (`ShardEvent`). The
//! `Coordinator` on shard 0 handles the events and replaces the view. Every other shard has a `ViewSubscriber`, which
//! exchanges views and events with the coordinator through a `SharedView`. A node with one shard has no `SharedView`.

pub(crate) mod adoption;
mod coordinator;
pub(crate) mod copy_detection;
pub(crate) mod directory_checks;
pub(crate) mod dry_run;
mod peer_rejections;
mod shard_identity;
mod subscriber;

use crate::mailbox::inbox_receiver::InboxReceiver;
use crate::model::bootstrap::Hello;
use crate::model::error::Error;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::transport::Transport;
use crate::model::view::ShardEvent;
use crate::request::NodeStatus;
use crate::shard::{MachineFactory, Shard, TickOutcome};
use coordinator::Coordinator;
use shard_identity::ShardIdentity;
use std::net::SocketAddr;
use std::time::Duration;
use subscriber::ViewSubscriber;
use tidelog_io::{Io, Wait};
use tidelog_types::{PartitionId, ShardId};

/// The interval at which a shard checks for the node's first view.
const FIRST_VIEW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One shard, together with its part of the node-wide work.
pub struct Node {
    shard: Shard,
    events: Vec<ShardEvent>,
    role: ShardRole,
}

#[allow(clippy::large_enum_variant)] // there is only one value per shard
enum ShardRole {
    Coordinator(Coordinator),
    Subscriber(ViewSubscriber),
}

impl Node {
    /// Opens the shard `options.shard`. Shard 0 opens the data directory, recovers its WAL if the cluster is
    /// bootstrapped, and starts listening. The other shards do so afterwards, in their first tick.
    ///
    /// # Errors
    /// If the directory belongs to another node or cluster, its WAL is corrupt, or the address is in use.
    ///
    /// # Panics
    /// If the `inbox` of a shard other than 0 is not connected to the other shards.
    pub fn open(
        io: &mut dyn Io,
        options: Options,
        transport: Box<dyn Transport>,
        inbox: InboxReceiver,
        machines: MachineFactory,
    ) -> Result<Node, Error> {
        let (role, shard) = if options.shard == ShardId(0) {
            let (coordinator, shard) = Coordinator::open(io, options, transport, inbox, machines)?;
            (ShardRole::Coordinator(coordinator), shard)
        } else {
            let shared_view =
                inbox.shared_view.clone().expect("a node with several shards has a shared view");
            let subscriber = ViewSubscriber::new(options.clone(), shared_view);
            (ShardRole::Subscriber(subscriber), Shard::new(io, options, transport, inbox, machines))
        };
        Ok(Node { shard, events: Vec::new(), role })
    }

    /// Runs one event-loop tick of the shard, and then passes on its events. `wait` says how long the shard may block
    /// waiting for work.
    ///
    /// # Errors
    /// If the shard cannot continue. The entire node must then stop with this error.
    pub fn tick(&mut self, io: &mut dyn Io, mut wait: Wait) -> Result<TickOutcome, Error> {
        let Node { shard, events, role } = self;
        if let ShardRole::Subscriber(subscriber) = role {
            if let Some(view) = subscriber.take_newer_view() {
                wait = Wait::No;
                subscriber.apply_view(io, shard, events, view)?;
            }
            if subscriber.shard_identity().is_none() {
                io.poll(wait, &mut Vec::new());
                return Ok(if shard.is_stop_requested() {
                    TickOutcome::Stopped
                } else {
                    TickOutcome::WakeAt(io.clock().now.after(FIRST_VIEW_POLL_INTERVAL))
                });
            }
        }
        let outcome = shard.run_tick(io, wait, events)?;
        // Node-wide state can change only through events, or in a tick that ran the shard's periodic housekeeping.
        let has_node_work = shard.ran_housekeeping() || !events.is_empty() || self.has_pending_events();
        if has_node_work && outcome != TickOutcome::Stopped {
            self.after_tick(io, outcome)
        } else {
            Ok(outcome)
        }
    }

    /// Does the node-wide work after a tick of the shard.
    fn after_tick(&mut self, io: &mut dyn Io, outcome: TickOutcome) -> Result<TickOutcome, Error> {
        let Node { shard, events, role } = self;
        let needs_tick = match role {
            ShardRole::Coordinator(coordinator) => coordinator.after_tick(io, shard, events)?,
            ShardRole::Subscriber(subscriber) => subscriber.after_tick(io, shard, events)?,
        };
        Ok(if needs_tick { TickOutcome::WakeAt(shard.request_tick(io)) } else { outcome })
    }

    /// Whether a new view or an event from another shard is pending. A caller without threads must then run a tick.
    #[inline]
    pub fn has_pending_events(&self) -> bool {
        match &self.role {
            ShardRole::Coordinator(coordinator) => coordinator.has_pending_events(),
            ShardRole::Subscriber(subscriber) => subscriber.has_newer_view(),
        }
    }

    fn shard_identity(&self) -> Option<&ShardIdentity> {
        match &self.role {
            ShardRole::Coordinator(coordinator) => Some(coordinator.shard_identity()),
            ShardRole::Subscriber(subscriber) => subscriber.shard_identity(),
        }
    }

    /// Whether the shard is open and, in a single-node cluster, has elected its leaders and applied its logs.
    pub(crate) fn is_ready(&self) -> bool {
        self.shard_identity()
            .is_some_and(|shard_identity| !shard_identity.is_sole_initial_member() || self.shard.is_settled())
    }

    /// The address on which shard 0 is listening. `None` for the other shards.
    pub fn address(&self) -> Option<SocketAddr> {
        if let ShardRole::Coordinator(coordinator) = &self.role { coordinator.address() } else { None }
    }

    /// The directory's identity, once the shard knows it. Shard 0 always does.
    pub fn identity(&self) -> Option<&Identity> {
        self.shard_identity().map(|shard_identity| &shard_identity.identity)
    }

    /// The hello that the shard sends to peers, once it knows the identity.
    pub fn hello(&self) -> Option<Hello> {
        self.identity().map(|identity| self.shard.hello(identity))
    }

    /// The state of the node and of this shard's replicas.
    pub fn status(&self) -> NodeStatus {
        self.shard.status().page(PartitionId(0), u32::MAX)
    }

    /// The shard, for the simulator's checkers and for measurements.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// The shard, for the simulator's faults.
    pub fn shard_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }

    /// See [`Shard::shutdown_state_machines`].
    pub(crate) fn shutdown_state_machines(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        self.shard.shutdown_state_machines(io)
    }

    /// Starts a graceful shutdown of the shard: new work is rejected, in-flight work drains, and the WAL is closed.
    pub fn stop(&mut self) {
        self.shard.stop();
    }
}
