//! [`Broker`]: one simulated node with its Kafka gateway, and in-memory connections to it. The ticks of the node's
//! shard are always counted, and the work of the clients never is.

use crate::meter::{UncountedIo, fixed_latencies, measure};
use bytes::{Buf, BytesMut};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use futures_util::{FutureExt, StreamExt};
use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog::internal::engine::command_channel;
use tidelog::{Cluster, LogOptions};
use tidelog_io::Io;
use tidelog_kafka::wire::{ApiRequest, Decoder, Encoder, Wire};
use tidelog_kafka::{Gateway, Listener, Socket, Time};
use tidelog_net::internal::NetTransport;
use tidelog_sim::World;
use tidelog_testing::internal::{SimNodes, SimProcess, net_options};

pub(crate) const TOPIC: &str = "cost";
const NODE: u64 = 1;
/// The simulated time by which everything must have finished.
const DEADLINE_NS: u64 = 60_000_000_000;

/// Tasks that are polled only after they have been woken, as an executor would.
type Tasks = FuturesUnordered<LocalBoxFuture<'static, ()>>;

pub(crate) struct Broker {
    nodes: SimNodes,
    gateway: &'static Gateway,
    listener: &'static Listener,
    /// The tasks that take part in serving requests, and the periodic ones, which are never counted.
    tasks: Tasks,
    background_tasks: Tasks,
    pub(crate) counts_gateway: bool,
}

impl Broker {
    /// Starts the node, and creates [`TOPIC`].
    pub(crate) fn start(partitions: u32) -> Broker {
        let world = World::with_config(1, fixed_latencies());
        let config = Config::builder("cost")
            .node(NODE, "/data/node")
            .initial_member(NODE, world.address(NODE, 7100))
            .set("node.create", true)
            .set("node.shards", 1)
            .set("cluster.partitions", 1)
            .set("cluster.replication", 1)
            .set("wal.segment_size", "16MiB")
            .set("kafka.listen", "127.0.0.1:9092")
            .build()
            .expect("the configuration is valid");
        let io = Box::new(UncountedIo(world.boot(NODE)));
        let options = Options::from(&config);
        let (sender, inbox) = command_channel(options.limits.inbox, io.waker());
        let handles = sender.handles();
        let transport = Box::new(NetTransport::new(net_options(&options)));
        let mut process = SimProcess { shards: Vec::new(), handles: Some(handles.clone()) };
        process
            .open_shard(io, options, transport, inbox, tidelog::embedded::no_machines())
            .expect("the node opens in an empty directory");
        let mut nodes = SimNodes::new(&world);
        nodes.running.insert(NODE, process);
        let cluster = handles.cluster();
        let gateway =
            Gateway::new(&config, handles, cluster.clone(), Box::new(SimulatedTime(cluster.clone())));
        let gateway: &'static Gateway = Box::leak(Box::new(gateway));
        let settings = config.kafka.all_listeners().next().expect("kafka.listen is set");
        let mut broker = Broker {
            nodes,
            gateway,
            listener: Box::leak(Box::new(Listener::new(settings, &config.security, None))),
            tasks: Tasks::from_iter([gateway.wake_fetches()]),
            background_tasks: Tasks::from_iter([gateway.run()]),
            counts_gateway: false,
        };
        let mut setup = Box::pin(async {
            let sleep = || cluster.backend().clock().sleep(Duration::from_secs(1));
            // The node elects itself, and finishes the background work of its start, such as preparing WAL segments.
            sleep().await;
            let options = LogOptions::until_trimmed().partitions(partitions);
            cluster.create_log(TOPIC, options).await.expect("the log is created");
            sleep().await;
        });
        broker.run_until(|| (&mut setup).now_or_never());
        broker
    }

    pub(crate) fn connect(&mut self) -> Connection {
        let gateway = self.gateway;
        let listener = self.listener;
        let pipe = Rc::<Pipe>::default();
        let connection = Connection(Rc::clone(&pipe));
        self.tasks
            .push(Box::pin(async move { gateway.serve(listener, &*pipe, ([127, 0, 0, 1], 1).into()).await }));
        connection
    }

    /// Runs the gateway until all its tasks wait.
    pub(crate) fn poll_gateway(&mut self) {
        // `FuturesUnordered` returns after it has polled as many tasks as it has, even if they have woken each other.
        let mut poll = || (0..2).for_each(|_| while self.tasks.next().now_or_never().is_some() {});
        if self.counts_gateway {
            measure(poll)
        } else {
            poll()
        }
        self.background_tasks.next().now_or_never();
    }

    fn run_until<T>(&mut self, mut result: impl FnMut() -> Option<T>) -> T {
        loop {
            self.poll_gateway();
            if let Some(result) = result() {
                return result;
            }
            let is_in_time =
                self.nodes.step(DEADLINE_NS, &mut |_| None).expect("the node runs without faults");
            assert!(is_in_time, "the broker has stopped making progress");
        }
    }

    /// Runs the simulation until a connection has the response to its request.
    pub(crate) fn receive<R: ApiRequest>(&mut self, connection: &Connection) -> R::Response {
        let mut frame =
            self.run_until(|| Some(connection.0.responses.take()).filter(|bytes| !bytes.is_empty()));
        // The length and the correlation ID.
        frame.advance(8);
        Decoder::new(frame.freeze())
            .body(&R::API, *R::API.versions.end())
            .expect("the response is well-formed")
    }
}

/// The client's end of a connection. It has at most one request in flight.
pub(crate) struct Connection(Rc<Pipe>);

impl Connection {
    pub(crate) fn send<R: ApiRequest>(&self, request: &R) {
        let mut out = Encoder::default();
        let version = *R::API.versions.end();
        // The three zeros are the correlation ID and an empty client ID.
        [R::API.key, version, 0, 0, 0].iter().for_each(|field| field.write(&mut out));
        self.0.requests.borrow_mut().extend_from_slice(&out.frame(&R::API, version, request).concat());
        self.0.reader.wake();
    }

    pub(crate) fn close(self) {
        self.0.is_closed.set(true);
        self.0.reader.wake();
    }
}

#[derive(Default)]
struct Pipe {
    requests: RefCell<BytesMut>,
    responses: RefCell<BytesMut>,
    is_closed: Cell<bool>,
    reader: AtomicWaker,
}

impl Socket for Pipe {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        let mut requests = self.requests.borrow_mut();
        if requests.is_empty() && !self.is_closed.get() {
            self.reader.register(cx.waker());
            return Poll::Pending;
        }
        let bytes = requests.len().min(buffer.capacity() - buffer.len());
        buffer.extend_from_slice(&requests.split_to(bytes));
        Poll::Ready(Ok(bytes))
    }

    fn poll_write(&self, _: &mut Context<'_>, buffers: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        buffers.iter().for_each(|buffer| self.responses.borrow_mut().extend_from_slice(buffer));
        Poll::Ready(Ok(buffers.iter().map(|buffer| buffer.len()).sum()))
    }
}

struct SimulatedTime(Cluster);

impl Time for SimulatedTime {
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.0.backend().clock().sleep(duration))
    }

    fn wall_ms(&self) -> u64 {
        1 + self.0.backend().clock().now().0 / 1_000_000
    }
}
