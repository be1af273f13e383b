//! The production services that run beside the shards of each node: the Kafka gateway and the archive. They are part of
//! the node's process: they start, pause and end with it, have its clocks, and run after each of its ticks.
//!
//! A service reaches the other nodes through a production client, which shares the node's I/O as a further shard would.
//! A partition of the network therefore cuts off the services together with their node.

use crate::archives::Archives;
use crate::kafka::Gateways;
use crate::node::Process;
use crate::profile::PORT;
use crate::shared_io::SharedIo;
use crate::tasks::Tasks;
use futures_util::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog::internal::engine::Handles;
use tidelog::internal::{Options, Shard};
use tidelog_api::backend::Clock;
use tidelog_io::Io;
use tidelog_net::ClientOptions;
use tidelog_net::client::Cluster;
use tidelog_net::client::internal::Driver;
use tidelog_sim::World;
use tidelog_types::Monotonic;

/// The shard number under which the client uses the node's I/O.
const CLIENT_SHARD: u32 = u32::MAX;

/// The services of all nodes.
#[derive(Default)]
pub(crate) struct Services {
    pub(crate) gateways: Option<Gateways>,
    pub(crate) archives: Option<Archives>,
    running: BTreeMap<u64, ServiceHost>,
}

/// The services of one running node, and what they share.
pub(crate) struct ServiceHost {
    pub(crate) tasks: Tasks,
    pub(crate) handles: Handles,
    pub(crate) time: NodeTime,
    client: Driver,
    client_io: SharedIo,
    /// The time at which the client needs its next tick.
    client_deadline: Option<Monotonic>,
}

/// The clocks of a node's services.
#[derive(Clone)]
pub(crate) struct NodeTime {
    clock: Clock,
    wall_ms: Arc<AtomicU64>,
}

impl tidelog_kafka::Time for NodeTime {
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.clock.sleep(duration))
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms.load(Ordering::Relaxed)
    }
}

impl Services {
    pub(crate) fn is_empty(&self) -> bool {
        self.gateways.is_none() && self.archives.is_none()
    }

    /// Starts the services of a process that has just been opened with these options.
    pub(crate) fn start(&mut self, world: &World, options: &Options, handles: &Handles, io: &SharedIo) {
        if self.is_empty() {
            return;
        }
        let id = options.node.0;
        let client_options = ClientOptions::new(vec![world.address(id, PORT)]);
        let client = Driver::new(Box::new(io.for_shard(CLIENT_SHARD)), client_options);
        let clock = client.client().cluster().backend().clock().clone();
        let mut host = ServiceHost {
            tasks: Tasks::default(),
            handles: handles.clone().seeded(world.trace_hash() ^ id),
            time: NodeTime { clock, wall_ms: Arc::default() },
            client,
            client_io: io.for_shard(CLIENT_SHARD),
            client_deadline: None,
        };
        self.gateways.iter_mut().for_each(|gateways| gateways.start(options, &mut host));
        self.archives.iter().for_each(|archives| archives.start(id, &mut host));
        self.running.insert(id, host);
    }

    /// Ends the services of a process that has ended.
    pub(crate) fn stop(&mut self, id: u64) {
        self.gateways.iter().for_each(|gateways| gateways.stop(id));
        self.running.remove(&id);
    }

    /// Returns the handles of the running nodes.
    pub(crate) fn handles(&self) -> impl Iterator<Item = &Handles> {
        self.running.values().map(|host| &host.handles)
    }

    /// Runs a node's services after a tick of its process, and brings the next tick forward if they need that.
    pub(crate) fn tick(&mut self, world: &World, id: u64, process: &Process) {
        let Some(host) = self.running.get_mut(&id) else { return };
        let clock = host.client_io.clock();
        host.time.wall_ms.store(clock.wall.0, Ordering::Relaxed);
        host.client.set_time(clock.now);
        host.handles.set_time(clock.now);
        let pending_messages = || process.shards().map(Shard::pending_messages).sum::<usize>();
        let earlier_messages = pending_messages();
        host.tasks.run();
        while host.client_has_work() {
            host.client_deadline = host.client.tick();
            host.tasks.run();
        }
        // The client's poll may have taken completions that belong to the shards.
        let mut shards = 0..process.shards().count() as u32;
        let has_work = pending_messages() > earlier_messages
            || shards.any(|shard| host.client_io.for_shard(shard).has_completions());
        let deadlines = [
            has_work.then_some(clock.now),
            host.client_deadline,
            host.time.clock.next_timer(),
            host.handles.set_time(clock.now),
        ];
        world.sleep_until(id, Some(deadlines.into_iter().flatten().fold(process.next_tick, Ord::min)));
    }
}

impl ServiceHost {
    /// Returns a handle that reaches all nodes.
    pub(crate) fn cluster(&self) -> Cluster {
        self.client.client().cluster()
    }

    fn client_has_work(&self) -> bool {
        let is_due = self.client_deadline.is_some_and(|deadline| deadline <= self.client_io.clock().now);
        self.client_io.is_alive() && (is_due || self.client.has_work() || self.client_io.has_completions())
    }
}
