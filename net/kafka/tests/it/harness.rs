//! The test harness: a simulated cluster, in-memory connections, and builders for Kafka requests. Each node runs a
//! gateway, which serves the Kafka protocol, and is the broker whose ID is the node's ID.
//!
//! Unless they take a name, the builders use partition 0 of the topic `TOPIC` and the consumer group `billing`.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::future::{LocalBoxFuture, join};
use futures_util::{FutureExt, StreamExt, ready};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::config::KafkaProtocol;
use tidelog::{Cluster, Config, NodeId, Partition, state_machine as machine};
use tidelog_connection::LayerFactory;
pub(crate) use tidelog_kafka::wire::messages::*;
pub(crate) use tidelog_kafka::wire::{ApiRequest, Code, Topic};
use tidelog_kafka::wire::{Decoder, Encoder, Wire};
use tidelog_kafka::{Gateway, Listener, Socket, Time};
use tidelog_net::internal::TlsServer;
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_testing::TestCluster;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const TOPIC: &str = "orders";

/// The gateway's clock, which follows the simulated time of the cluster.
struct SimulatedTime(Cluster);

impl Time for SimulatedTime {
    fn sleep(&self, time: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.0.backend().clock().sleep(time))
    }
    fn wall_ms(&self) -> u64 {
        1 + self.0.backend().clock().now().0 / 1_000_000
    }
}

/// The flow control of an in-memory connection, and the memory that the gateway visibly holds for it.
#[derive(Default)]
pub(crate) struct Link {
    /// The number of bytes that the gateway may still write, or `None` if there is no limit.
    window: Cell<Option<usize>>,
    blocked_writer: Cell<Option<Waker>>,
    /// The capacity of the buffer into which the gateway has last read, and the bytes that it could not write yet.
    held_bytes: [Cell<usize>; 2],
}

impl Link {
    /// Lets the gateway write `bytes` from now on, until the next call.
    pub(crate) fn set_window(&self, bytes: usize) {
        self.window.set(Some(bytes));
        self.blocked_writer.take().into_iter().for_each(Waker::wake);
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.iter().map(Cell::get).sum()
    }
}

/// The gateway's end of an in-memory connection.
struct ServerEnd {
    /// The unread rest of the current chunk, and the further chunks that the client has sent.
    received: RefCell<(Bytes, UnboundedReceiver<Bytes>)>,
    responses: UnboundedSender<Bytes>,
    link: Rc<Link>,
    origin: Origin,
}

/// The listener at which a connection arrives, and the last byte of the client's IP address.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) listener: &'static str,
    pub(crate) host: u8,
}

impl Drop for ServerEnd {
    fn drop(&mut self) {
        self.link.held_bytes.iter().for_each(|bytes| bytes.set(0));
    }
}

impl Socket for ServerEnd {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        self.link.held_bytes[0].set(buffer.capacity());
        let (unread, incoming) = &mut *self.received.borrow_mut();
        if unread.is_empty() {
            *unread = ready!(incoming.poll_next_unpin(cx)).unwrap_or_default();
        }
        let byte_count = unread.len().min(buffer.capacity() - buffer.len());
        buffer.put(unread.split_to(byte_count));
        Poll::Ready(Ok(byte_count))
    }

    fn poll_write(&self, cx: &mut Context<'_>, buffers: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let link = &self.link;
        let unsent_bytes = buffers.iter().map(|it| it.len()).sum::<usize>();
        let byte_count = unsent_bytes.min(link.window.get().unwrap_or(usize::MAX));
        link.window.update(|window| window.map(|bytes| bytes - byte_count));
        link.held_bytes[1].set(unsent_bytes - byte_count);
        if byte_count == 0 {
            link.blocked_writer.set(Some(cx.waker().clone()));
            return Poll::Pending;
        }
        let mut frame = Vec::with_capacity(byte_count);
        buffers.iter().for_each(|it| frame.extend_from_slice(&it[..it.len().min(byte_count - frame.len())]));
        Poll::Ready(
            self.responses.unbounded_send(frame.into()).map(|()| byte_count).map_err(io::Error::other),
        )
    }
}

/// The client's end of an in-memory connection.
pub(crate) struct Connection {
    pub(crate) requests: UnboundedSender<Bytes>,
    pub(crate) responses: UnboundedReceiver<Bytes>,
}

/// Encodes a request frame in the given API version.
pub(crate) fn encode_request<C: ApiRequest>(request: &C, version: i16) -> Vec<u8> {
    let mut out = Encoder::default();
    // The last three values form the 32-bit correlation ID 7 and an empty client ID.
    [C::API.key, version, 0, 7, 0].iter().for_each(|field| field.write(&mut out));
    out.frame(&C::API, version, request).concat()
}

impl Connection {
    /// Sends a request in the highest version that the gateway supports.
    pub(crate) fn send<C: ApiRequest>(&self, request: &C) {
        _ = self.requests.unbounded_send(encode_request(request, *C::API.versions.end()).into());
    }

    /// Receives the next response. Returns `None` if the connection is closed.
    pub(crate) async fn receive<C: ApiRequest>(&mut self) -> Option<C::Response> {
        let mut frame = self.responses.next().await?;
        // A response starts with its length and the correlation ID from `encode_request`.
        assert_eq!((frame.len() - 4, 7), (frame.get_u32() as usize, frame.get_u32()));
        Some(Decoder::new(frame).body(&C::API, *C::API.versions.end()).unwrap())
    }

    pub(crate) async fn call<C: ApiRequest>(&mut self, request: &C) -> Option<C::Response> {
        self.send(request);
        self.receive::<C>().await
    }
}

/// The clients' view of the cluster.
#[derive(Clone)]
pub(crate) struct Network {
    /// For each broker ID, the queue of new connections that its gateway accepts.
    listeners: Rc<RefCell<BTreeMap<i32, UnboundedSender<ServerEnd>>>>,
    pub(crate) cluster: Cluster,
}

impl Network {
    /// Connects to a broker. If the broker is not running, the connection is already closed.
    pub(crate) fn connect(&self, broker: i32) -> Connection {
        self.connect_over(broker, Rc::default())
    }

    /// Like [`Self::connect`]. If the link has a window, a response may arrive in several chunks.
    pub(crate) fn connect_over(&self, broker: i32, link: Rc<Link>) -> Connection {
        self.connect_from(broker, Origin { listener: "default", host: 1 }, link)
    }

    pub(crate) fn connect_from(&self, broker: i32, origin: Origin, link: Rc<Link>) -> Connection {
        let (requests, request_receiver) = unbounded();
        let (response_sender, responses) = unbounded();
        if let Some(listener) = self.listeners.borrow().get(&broker) {
            _ = listener.unbounded_send(ServerEnd {
                received: RefCell::new((Bytes::new(), request_receiver)),
                responses: response_sender,
                link,
                origin,
            });
        }
        Connection { requests, responses }
    }

    /// Sleeps for 100 ms of simulated time.
    pub(crate) async fn pause(&self) {
        self.cluster.backend().clock().sleep(SECOND / 10).await;
    }

    /// Sends `request` to random brokers until `extract_broker` finds a broker ID in a response.
    async fn find_broker<C: ApiRequest>(
        &self,
        request: C,
        extract_broker: fn(C::Response) -> Option<i32>,
    ) -> i32 {
        loop {
            self.pause().await;
            let random_broker = 1
                + (tidelog_types::checksum(&self.cluster.backend().clock().unique_id().to_le_bytes())
                    as usize
                    % self.listeners.borrow().len()) as i32;
            if let Some(broker @ 1..) =
                self.connect(random_broker).call(&request).await.and_then(extract_broker)
            {
                return broker;
            }
        }
    }

    /// Returns the broker that leads the partition of `TOPIC`. The metadata request creates the topic if necessary.
    pub(crate) async fn leader(&self) -> i32 {
        self.find_broker(metadata_request(TOPIC), |response| {
            Some(response.topics[0].partitions.first()?.leader)
        })
        .await
    }

    /// Returns the broker that coordinates the consumer group.
    pub(crate) async fn coordinator(&self) -> i32 {
        self.find_broker(coordinator_request(), |response| Some(response.coordinators[0].node)).await
    }
}

pub(crate) struct Harness {
    pub(crate) cluster: TestCluster,
    pub(crate) net: Network,
    /// The TLS credentials of the gateways that start from now on.
    pub(crate) tls: Option<Arc<dyn LayerFactory>>,
    /// The settings in which the gateways that start from now on differ from their nodes.
    pub(crate) gateway_settings: Vec<(&'static str, &'static str)>,
    /// The tasks of the running gateways, by broker ID.
    gateways: BTreeMap<i32, LocalBoxFuture<'static, ()>>,
}

impl Harness {
    /// Starts the brokers 1 to `nodes` with these configuration settings, and waits until `TOPIC` has a leader. `seed`
    /// determines all timing. A topic named `machine` gets a state machine.
    pub(crate) fn new(seed: u64, nodes: i32, settings: &[(&str, &str)]) -> Harness {
        let settings =
            [&[("kafka.listen", "0.0.0.0:9092"), ("kafka.rebalance_delay", "0s")], settings].concat();
        let cluster = TestCluster::with(seed, nodes as u64, &settings, |_| {
            tidelog::machines(|partition| (partition.log.as_str() == "machine").then_some(NoopMachine))
        });
        let mut harness = Harness {
            net: Network { listeners: Rc::default(), cluster: cluster.client().cluster() },
            cluster,
            tls: None,
            gateway_settings: Vec::new(),
            gateways: BTreeMap::new(),
        };
        (1..=nodes).for_each(|node| harness.start(node));
        harness.leader();
        harness
    }

    /// Starts a broker's gateway, and its node unless that is already running.
    pub(crate) fn start(&mut self, broker: i32) {
        self.cluster.start(NodeId(broker as u64));
        let cluster = self.cluster.client_on(NodeId(broker as u64)).cluster();
        let (config, handles) = self.cluster.config_and_handles(NodeId(broker as u64));
        let (listener, new_connections) = unbounded::<ServerEnd>();
        let mut config = config.clone();
        self.gateway_settings.iter().for_each(|(key, value)| config.set(key, value).unwrap());
        let listeners = self.listeners(&config);
        let gateway =
            Gateway::new(&config, handles.clone(), cluster.clone(), Box::new(SimulatedTime(cluster.clone())));
        self.net.listeners.borrow_mut().insert(broker, listener);
        self.gateways.insert(
            broker,
            only_when_woken(async move {
                let serve = async |socket: ServerEnd| {
                    let Origin { listener, host } = socket.origin;
                    gateway.serve(&listeners[listener], &socket, ([127, 0, 0, host], 1).into()).await
                };
                let background =
                    join(only_when_woken(gateway.run()), only_when_woken(gateway.wake_fetches()));
                let background = join(
                    background,
                    only_when_woken(
                        gateway.compact(Box::new(|| Ok(Box::new(std::io::Cursor::new(Vec::new()))))),
                    ),
                );
                join(background, new_connections.for_each_concurrent(None, serve)).await;
            }),
        );
    }

    /// Returns the listeners of a configuration by their names.
    fn listeners(&self, config: &Config) -> BTreeMap<String, Listener> {
        let listeners = config.kafka.all_listeners().map(|settings| {
            let uses_tls = settings.protocol == KafkaProtocol::Auto || settings.protocol.requires_tls();
            let tls = self
                .tls
                .clone()
                .filter(|_| uses_tls)
                .map(|tls| Arc::new(move || tls.server_layer()) as TlsServer);
            (settings.name.clone(), Listener::new(settings, &config.security, tls))
        });
        listeners.collect()
    }

    pub(crate) fn lose_power(&mut self, broker: i32) {
        self.gateways.remove(&broker);
        self.cluster.cut_power(NodeId(broker as u64));
    }

    /// Runs the simulation until `future` completes.
    pub(crate) fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = Box::pin(future);
        let mut output = None;
        self.run_until(&mut || {
            output = (&mut future).now_or_never();
            output.is_some()
        });
        output.unwrap()
    }

    /// Runs the simulation until `is_done` returns true. Each step advances simulated time to the nodes' next event. So
    /// the clients (through `is_done`) and the gateways are polled alternately three times per step, which lets them
    /// exchange messages before time moves on.
    fn run_until(&mut self, is_done: &mut dyn FnMut() -> bool) {
        self.cluster.until(|_| {
            (0..3).find(|_| is_done() || self.gateways.values_mut().any(|it| it.now_or_never().is_some()))
        });
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.run(self.net.cluster.clone().backend().clock().sleep(time));
    }

    pub(crate) fn call<C: ApiRequest>(&mut self, broker: i32, request: &C) -> C::Response {
        self.run(self.net.connect(broker).call(request)).unwrap()
    }

    pub(crate) fn leader(&mut self) -> i32 {
        self.run(self.net.clone().leader())
    }

    pub(crate) fn coordinator(&mut self) -> i32 {
        self.run(self.net.clone().coordinator())
    }

    /// Returns a handle of Tidelog's native API for the partition of `TOPIC`.
    pub(crate) fn log(&mut self) -> Partition {
        self.run(self.net.cluster.open_log(TOPIC)).unwrap().partition(0)
    }

    /// Produces a batch, and returns its base offset.
    pub(crate) fn produce(&mut self, broker: i32, batch: Bytes) -> Result<i64, Code> {
        produce_result(self.call(broker, &produce_request(batch)))
    }
}

/// Wraps `future` so that it is polled only after it has been woken, however often the wrapper is polled.
pub(crate) fn only_when_woken<'a>(future: impl Future<Output = ()> + 'a) -> LocalBoxFuture<'a, ()> {
    Box::pin(futures_util::stream::FuturesUnordered::from_iter([future.boxed_local()]).collect())
}

struct NoopMachine;

impl tidelog::StateMachine for NoopMachine {
    fn apply(&mut self, _: &[machine::Entry<'_>], _: &mut machine::Results) -> machine::Result<()> {
        Ok(())
    }
    fn snapshot(&mut self) -> machine::Result<machine::Snapshot> {
        Ok(Box::new(io::empty()))
    }
    fn install(&mut self, _: machine::Applied, _: &mut dyn io::Read) -> machine::Result<()> {
        Ok(())
    }
}

pub(crate) fn metadata_request(name: &str) -> metadata::Request {
    metadata::Request {
        topics: Some(vec![metadata::TopicRequest { id: 0, name: Some(name.into()) }]),
        ..Default::default()
    }
}

pub(crate) fn coordinator_request() -> find_coordinator::Request {
    find_coordinator::Request { keys: vec!["billing".into()], ..Default::default() }
}

/// Returns a topic list that contains only `TOPIC`, with this one partition.
pub(crate) fn single_partition<P>(partition: P) -> Vec<Topic<P>> {
    vec![Topic { name: TOPIC.into(), partitions: vec![partition] }]
}

pub(crate) fn produce_request(batch: Bytes) -> produce::Request {
    produce::Request {
        transactional_id: None,
        acks: -1,
        timeout_ms: 3000,
        topics: single_partition(produce::Partition { index: 0, records: Some(batch) }),
    }
}

pub(crate) fn to_result<T>(code: Code, value: T) -> Result<T, Code> {
    if code == Code::NONE { Ok(value) } else { Err(code) }
}

pub(crate) fn produce_result(response: produce::Response) -> Result<i64, Code> {
    to_result(response.topics[0].partitions[0].code, response.topics[0].partitions[0].base_offset)
}

pub(crate) fn fetch_request(offset: i64, max_bytes: i32) -> fetch::Request {
    fetch::Request {
        max_wait_ms: 500,
        min_bytes: 1,
        max_bytes,
        topics: single_partition(fetch::Partition { offset, max_bytes, ..Default::default() }),
        ..Default::default()
    }
}

/// Returns the offsets and values of the records in a Fetch response.
pub(crate) fn fetched_records(response: fetch::Response) -> Result<Vec<(i64, String)>, Code> {
    let fetch::PartitionData { code, mut records, .. } = response.topics[0].partitions[0].clone();
    let mut values = Vec::new();
    while let (Ok(offset), Ok(length)) = (records.try_get_i64(), records.try_get_u32()) {
        // Skip the partition leader epoch (4 bytes) and the magic (1 byte). The CRC comes next.
        let mut batch = records.split_to(length as usize).slice(5..);
        assert_eq!(batch.get_u32(), tidelog_types::checksum(&batch));
        KafkaBatch::parse(batch)
            .unwrap()
            .visit(|offset_delta, record| {
                values.push((
                    offset + i64::from(offset_delta),
                    String::from_utf8_lossy(record.value.unwrap()).into(),
                ))
            })
            .unwrap();
    }
    to_result(code, values)
}

/// A batch's producer ID, producer epoch and base sequence.
pub(crate) type ProducerFields = (i64, i16, i32);
/// The fields of a non-idempotent producer.
pub(crate) const NO_PRODUCER: ProducerFields = (-1, -1, -1);

/// Returns an uncompressed record batch with these values.
pub(crate) fn batch(producer_fields: ProducerFields, values: &[&str]) -> Bytes {
    encode_batch(producer_fields, 0, values.len(), &encode_records(values))
}

/// Encodes records. Each has the key `k`, the header `h` with a null value, and the timestamp 1000 plus its index.
pub(crate) fn encode_records(values: &[&str]) -> Vec<u8> {
    // Kafka's varints are zigzag-encoded, which doubles a non-negative number.
    let varint = |number: usize| {
        Vec::from_iter(
            std::iter::successors(Some(2 * number), |rest| (*rest > 127).then_some(rest >> 7))
                // Every byte but the last has the continuation bit set.
                .map(|rest| rest.min(rest & 127 | 128) as u8),
        )
    };
    let encoded = values.iter().enumerate().map(|(index, value)| {
        // The attributes, the timestamp delta, the offset delta, the key, the value and the headers.
        [
            &[0][..],
            &varint(index),
            &varint(index),
            b"\x02k",
            &varint(value.len()),
            value.as_bytes(),
            b"\x02\x02h\x01",
        ]
        .concat()
    });
    Vec::from_iter(encoded.flat_map(|record| [varint(record.len()), record])).concat()
}

/// Wraps encoded records in a record batch with a valid length and CRC.
pub(crate) fn encode_batch(
    (producer, epoch, sequence): ProducerFields,
    attributes: u8,
    count: usize,
    records: &[u8],
) -> Bytes {
    let count = count as i32;
    let timestamp = 1000i64.to_be_bytes();
    let producer_fields =
        [&producer.to_be_bytes()[..], &epoch.to_be_bytes(), &sequence.to_be_bytes()].concat();
    // The part that the CRC covers: the attributes, the last offset delta, the base and max timestamps, the producer's
    // fields, and the records with their count.
    let payload = [
        &[0, attributes][..],
        &(count - 1).to_be_bytes(),
        &timestamp,
        &timestamp,
        &producer_fields,
        &count.to_be_bytes(),
        records,
    ]
    .concat();
    // The base offset, the length of everything after the length field, the partition leader epoch (0) and the magic
    // (2), and the CRC.
    [
        &[0; 8][..],
        &(payload.len() as u32 + 9).to_be_bytes(),
        &[0, 0, 0, 0, 2],
        &tidelog_types::checksum(&payload).to_be_bytes(),
        &payload,
    ]
    .concat()
    .into()
}

/// Returns a JoinGroup request. `member` is empty for a new member, and `instance` is the ID of a static member.
pub(crate) fn join_request(member: &str, instance: Option<&str>) -> join_group::Request {
    // The metadata is a consumer subscription (version 0) to the single topic `orders`.
    let protocols =
        vec![join_group::Protocol { name: "range".into(), metadata: "\0\0\0\0\0\x01\0\x06orders".into() }];
    join_group::Request {
        group: "billing".into(),
        session_timeout_ms: 6000,
        rebalance_timeout_ms: 10_000,
        member: member.into(),
        instance: instance.map(String::from),
        protocol_type: "consumer".into(),
        protocols,
        reason: None,
    }
}

/// Returns a SyncGroup request in which the leader gives each member its own member ID as the assignment.
pub(crate) fn sync_request(joined: &join_group::Response) -> sync_group::Request {
    let assignments = joined
        .members
        .iter()
        .map(|it| sync_group::Assignment { member: it.id.clone(), assignment: it.id.clone().into() })
        .collect();
    sync_group::Request {
        group: "billing".into(),
        generation: joined.generation,
        member: joined.member.clone(),
        assignments,
        ..Default::default()
    }
}

pub(crate) fn heartbeat_request(joined: &join_group::Response) -> heartbeat::Request {
    heartbeat::Request {
        group: "billing".into(),
        generation: joined.generation,
        member: joined.member.clone(),
        instance: None,
    }
}

pub(crate) fn commit_request(joined: &join_group::Response, offset: i64) -> offset_commit::Request {
    offset_commit::Request {
        group: "billing".into(),
        generation: joined.generation,
        member: joined.member.clone(),
        topics: single_partition(offset_commit::Partition { offset, ..Default::default() }),
        ..Default::default()
    }
}

/// Returns the group's committed offset, which is -1 if there is none. Returns `None` if the connection is closed.
pub(crate) async fn fetch_committed_offset(connection: &mut Connection) -> Option<Result<i64, Code>> {
    let response = connection
        .call(&offset_fetch::Request {
            group: "billing".into(),
            topics: Some(single_partition(0)),
            require_stable: false,
        })
        .await?;
    Some(to_result(response.code, response.topics[0].partitions[0].offset))
}
