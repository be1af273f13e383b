//! The production Kafka gateways of a cluster. Each is part of its node's process: it starts, pauses and ends with it,
//! has its clocks, and runs after each of its ticks.
//!
//! A gateway reaches the other nodes through a production client, which shares the node's I/O as a further shard would.
//! A partition of the network therefore cuts off the gateway together with its node.

use super::network::Network;
use crate::node::Process;
use crate::profile::PORT;
use crate::shared_io::SharedIo;
use crate::tasks::Tasks;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::engine::Handles;
use tidelog::internal::{Options, Shard};
use tidelog_api::backend::Clock;
use tidelog_io::Io;
use tidelog_kafka::{Gateway, Listener, Time};
use tidelog_net::ClientOptions;
use tidelog_net::client::internal::Driver;
use tidelog_sim::Random;
use tidelog_types::Monotonic;

/// The shard number under which the client uses the node's I/O.
const CLIENT_SHARD: u32 = u32::MAX;

/// The gateways of the running nodes.
pub(crate) struct Gateways {
    network: Rc<Network>,
    random: Random,
    running: BTreeMap<u64, RunningGateway>,
}

struct RunningGateway {
    tasks: Tasks,
    handles: Handles,
    time: NodeTime,
    client: Driver,
    client_io: SharedIo,
    /// The time at which the client needs its next tick.
    client_deadline: Option<Monotonic>,
}

/// The clocks of a gateway.
#[derive(Clone)]
struct NodeTime {
    clock: Clock,
    wall_ms: Arc<AtomicU64>,
}

impl Time for NodeTime {
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.clock.sleep(duration))
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms.load(Ordering::Relaxed)
    }
}

impl Gateways {
    pub(super) fn new(network: Rc<Network>, random: Random) -> Gateways {
        Gateways { network, random, running: BTreeMap::new() }
    }

    /// Starts the gateway of a process that has just been opened with these options.
    pub(crate) fn start(&mut self, options: &Options, handles: &Handles, io: &SharedIo) {
        let id = options.node.0;
        let config = self.draw_config(options);
        let handles = handles.clone().seeded(self.random.bits());
        let client_options = ClientOptions::new(vec![self.network.world.address(id, PORT)]);
        let client = Driver::new(Box::new(io.for_shard(CLIENT_SHARD)), client_options);
        let cluster = client.client().cluster();
        let time = NodeTime { clock: cluster.backend().clock().clone(), wall_ms: Arc::default() };
        let gateway = Rc::new(Gateway::new(&config, handles.clone(), cluster, Box::new(time.clone())));
        let mut tasks = Tasks::default();
        let compact: fn(&Gateway) -> LocalBoxFuture<'_, ()> =
            |gateway| gateway.compact(Box::new(|| Ok(Box::new(std::io::Cursor::new(Vec::new())))));
        for background in [Gateway::run, Gateway::wake_fetches, compact] {
            let gateway = Rc::clone(&gateway);
            tasks.spawn(async move { background(&gateway).await });
        }
        let settings = config.kafka.all_listeners().next().expect("`kafka.listen` is set");
        let listener = Listener::new(settings, &config.security, None);
        let connections = self.network.listen(id, handles.clone());
        tasks.spawn(async move {
            let serve = async |socket| gateway.serve(&listener, &socket, ([127, 0, 0, 1], 1).into()).await;
            connections.for_each_concurrent(None, serve).await;
        });
        let client_io = io.for_shard(CLIENT_SHARD);
        self.running
            .insert(id, RunningGateway { tasks, handles, time, client, client_io, client_deadline: None });
    }

    fn draw_config(&mut self, options: &Options) -> Config {
        let mut config = Config::single("/data/node");
        config.set("kafka.listen", "0.0.0.0:9092").expect("the address is valid");
        config.node.id = options.node;
        config.replication.election_timeout = options.replication.election_timeout;
        config.kafka.rebalance_delay = Duration::from_millis(self.random.below(2) * 100);
        config.kafka.session_timeout = super::heartbeating_member::SESSION_TIMEOUT;
        // Wall clocks jump by years, and no offset is meant to expire.
        config.kafka.offsets_retention = Duration::from_secs(1_000 * 365 * 86_400);
        // With little memory, fetches wait for each other.
        if self.random.coin() {
            config.kafka.memory = 16 << 20;
        }
        config
    }

    /// Ends the gateway of a process that has ended.
    pub(crate) fn stop(&mut self, id: u64) {
        self.network.stop_listening(id);
        self.running.remove(&id);
    }

    /// Runs a node's gateway after a tick of its process, and brings the next tick forward if the gateway needs that.
    pub(crate) fn tick(&mut self, id: u64, process: &Process) {
        let Some(gateway) = self.running.get_mut(&id) else { return };
        let clock = gateway.client_io.clock();
        gateway.time.wall_ms.store(clock.wall.0, Ordering::Relaxed);
        gateway.client.set_time(clock.now);
        gateway.handles.set_time(clock.now);
        let pending_messages = || process.shards().map(Shard::pending_messages).sum::<usize>();
        let earlier_messages = pending_messages();
        gateway.tasks.run();
        while gateway.client_has_work() {
            gateway.client_deadline = gateway.client.tick();
            gateway.tasks.run();
        }
        // The client's poll may have taken completions that belong to the shards.
        let mut shards = 0..process.shards().count() as u32;
        let has_work = pending_messages() > earlier_messages
            || shards.any(|shard| gateway.client_io.for_shard(shard).has_completions());
        let deadlines = [
            has_work.then_some(clock.now),
            gateway.client_deadline,
            gateway.time.clock.next_timer(),
            gateway.handles.set_time(clock.now),
        ];
        self.network
            .world
            .sleep_until(id, Some(deadlines.into_iter().flatten().fold(process.next_tick, Ord::min)));
    }
}

impl RunningGateway {
    fn client_has_work(&self) -> bool {
        let is_due = self.client_deadline.is_some_and(|deadline| deadline <= self.client_io.clock().now);
        self.client_io.is_alive() && (is_due || self.client.has_work() || self.client_io.has_completions())
    }
}
