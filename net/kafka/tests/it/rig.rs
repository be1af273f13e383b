//! A cluster with a gateway on each node, and connections in memory.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::future::{LocalBoxFuture, join};
use futures_util::{FutureExt, StreamExt, ready};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog::{Cluster, NodeId, Partition, state_machine as machine};
pub(crate) use tidelog_kafka::wire::messages::*;
pub(crate) use tidelog_kafka::wire::{Call, Code, Topic};
use tidelog_kafka::wire::{Decoder, Encoder, Wire};
use tidelog_kafka::{Gateway, Socket, Time};
use tidelog_protocol::kafka::KafkaBatch;
use tidelog_testing::TestCluster;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const TOPIC: &str = "orders";

struct SimulatedTime(Cluster);

impl Time for SimulatedTime {
    fn sleep(&self, time: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.0.backend().clock().sleep(time))
    }
    fn wall_ms(&self) -> u64 {
        1 + self.0.backend().clock().now().0 / 1_000_000
    }
}

struct ServerEnd {
    received: RefCell<(Bytes, UnboundedReceiver<Bytes>)>,
    answers: UnboundedSender<Bytes>,
}

impl Socket for ServerEnd {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        let (rest, more) = &mut *self.received.borrow_mut();
        if rest.is_empty() {
            *rest = ready!(more.poll_next_unpin(cx)).unwrap_or_default();
        }
        let bytes = rest.len().min(buffer.capacity() - buffer.len());
        buffer.put(rest.split_to(bytes));
        Poll::Ready(Ok(bytes))
    }

    fn poll_write(&self, _: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let frame = Vec::from_iter(pieces.iter().map(|it| &**it)).concat();
        let bytes = frame.len();
        Poll::Ready(self.answers.unbounded_send(frame.into()).map(|()| bytes).map_err(io::Error::other))
    }
}

pub(crate) struct Connection {
    pub(crate) requests: UnboundedSender<Bytes>,
    pub(crate) answers: UnboundedReceiver<Bytes>,
}

pub(crate) fn frame<C: Call>(request: &C, version: i16) -> Vec<u8> {
    let mut out = Encoder::default();
    // The last three are the request's number and an empty name of the client.
    [C::API.key, version, 0, 7, 0].iter().for_each(|field| field.write(&mut out));
    out.frame(&C::API, version, request).concat()
}

impl Connection {
    pub(crate) fn send<C: Call>(&self, request: &C) {
        _ = self.requests.unbounded_send(frame(request, *C::API.versions.end()).into());
    }

    /// Returns `None` if the connection has ended.
    pub(crate) async fn receive<C: Call>(&mut self) -> Option<C::Response> {
        let mut frame = self.answers.next().await?;
        assert_eq!((frame.len() - 4, 7), (frame.get_u32() as usize, frame.get_u32()));
        Some(Decoder::new(frame).body(&C::API, *C::API.versions.end()).unwrap())
    }

    pub(crate) async fn call<C: Call>(&mut self, request: &C) -> Option<C::Response> {
        self.send(request);
        self.receive::<C>().await
    }
}

/// The clients' view of the cluster.
#[derive(Clone)]
pub(crate) struct Network {
    ports: Rc<RefCell<BTreeMap<i32, UnboundedSender<ServerEnd>>>>,
    pub(crate) cluster: Cluster,
}

impl Network {
    pub(crate) fn connect(&self, broker: i32) -> Connection {
        let ((requests, received), (sent, answers)) = (unbounded(), unbounded());
        if let Some(port) = self.ports.borrow().get(&broker) {
            _ = port.unbounded_send(ServerEnd {
                received: RefCell::new((Bytes::new(), received)),
                answers: sent,
            });
        }
        Connection { requests, answers }
    }

    pub(crate) async fn pause(&self) {
        self.cluster.backend().clock().sleep(SECOND / 10).await;
    }

    /// Asks any broker, until one names another.
    async fn find<C: Call>(&self, request: C, named: fn(C::Response) -> Option<i32>) -> i32 {
        loop {
            self.pause().await;
            let any = 1
                + (tidelog_types::checksum(&self.cluster.backend().clock().unique().to_le_bytes()) as usize
                    % self.ports.borrow().len()) as i32;
            if let Some(broker @ 1..) = self.connect(any).call(&request).await.and_then(named) {
                return broker;
            }
        }
    }

    pub(crate) async fn leader(&self) -> i32 {
        self.find(metadata_of(TOPIC), |answer| Some(answer.topics[0].partitions.first()?.leader)).await
    }

    pub(crate) async fn coordinator(&self) -> i32 {
        self.find(find_coordinator::Request { key: "billing".into(), key_type: 0 }, |answer| {
            Some(answer.node)
        })
        .await
    }
}

pub(crate) struct Rig {
    pub(crate) cluster: TestCluster,
    pub(crate) net: Network,
    gateways: BTreeMap<i32, LocalBoxFuture<'static, ()>>,
}

impl Rig {
    pub(crate) fn new(seed: u64, nodes: i32, settings: &[(&str, &str)]) -> Rig {
        let settings =
            [&[("kafka.listen", "0.0.0.0:9092"), ("kafka.rebalance_delay", "0s")], settings].concat();
        let cluster = TestCluster::with(seed, nodes as u64, &settings, |_| {
            tidelog::machines(|it| (it.log.as_str() == "machine").then_some(Idle))
        });
        let mut rig = Rig {
            net: Network { ports: Rc::default(), cluster: cluster.client().cluster() },
            cluster,
            gateways: BTreeMap::new(),
        };
        (1..=nodes).for_each(|node| rig.start(node));
        rig.leader();
        rig
    }

    pub(crate) fn start(&mut self, broker: i32) {
        self.cluster.start(NodeId(broker as u64));
        let ((config, handles), cluster, (port, accepted)) =
            (self.cluster.parts(NodeId(broker as u64)), &self.net.cluster, unbounded::<ServerEnd>());
        let gateway = Gateway::new(
            config,
            handles.clone(),
            cluster.clone(),
            None,
            Box::new(SimulatedTime(cluster.clone())),
        );
        self.net.ports.borrow_mut().insert(broker, port);
        self.gateways.insert(
            broker,
            only_when_woken(async move {
                let serve = async |socket| gateway.serve(&socket, ([127, 0, 0, 1], 1).into()).await;
                join(only_when_woken(gateway.run()), accepted.for_each_concurrent(None, serve)).await;
            }),
        );
    }

    pub(crate) fn cut_power(&mut self, broker: i32) {
        self.gateways.remove(&broker);
        self.cluster.cut_power(NodeId(broker as u64));
    }

    pub(crate) fn run<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (mut work, mut done) = (Box::pin(work), None);
        self.run_until(&mut || {
            done = (&mut work).now_or_never();
            done.is_some()
        });
        done.unwrap()
    }

    /// Clients and gateways take turns, because time jumps to the next event of the nodes.
    fn run_until(&mut self, is_done: &mut dyn FnMut() -> bool) {
        self.cluster.until(|_| {
            (0..3).find(|_| is_done() || self.gateways.values_mut().any(|it| it.now_or_never().is_some()))
        });
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.run(self.net.cluster.clone().backend().clock().sleep(time));
    }

    pub(crate) fn call<C: Call>(&mut self, broker: i32, request: &C) -> C::Response {
        self.run(self.net.connect(broker).call(request)).unwrap()
    }

    pub(crate) fn leader(&mut self) -> i32 {
        self.run(self.net.clone().leader())
    }

    pub(crate) fn coordinator(&mut self) -> i32 {
        self.run(self.net.clone().coordinator())
    }

    pub(crate) fn log(&mut self) -> Partition {
        self.run(self.net.cluster.open_log(TOPIC)).unwrap().partition(0)
    }

    pub(crate) fn produce(&mut self, broker: i32, batch: Bytes) -> Result<i64, Code> {
        produced(self.call(broker, &producing(batch)))
    }
}

pub(crate) fn only_when_woken<'a>(work: impl Future<Output = ()> + 'a) -> LocalBoxFuture<'a, ()> {
    Box::pin(futures_util::stream::FuturesUnordered::from_iter([work.boxed_local()]).collect())
}

struct Idle;

impl tidelog::StateMachine for Idle {
    fn apply(&mut self, _: &[machine::Entry<'_>], _: &mut machine::Results) -> machine::Result<()> {
        Ok(())
    }
    fn snapshot(&mut self) -> io::Result<machine::Snapshot> {
        Ok(Box::new(io::empty()))
    }
    fn install(&mut self, _: machine::Applied, _: &mut dyn io::Read) -> machine::Result<()> {
        Ok(())
    }
}

pub(crate) fn metadata_of(name: &str) -> metadata::Request {
    metadata::Request {
        topics: Some(vec![metadata::Wanted { id: 0, name: Some(name.into()) }]),
        ..Default::default()
    }
}

pub(crate) fn one<P>(partition: P) -> Vec<Topic<P>> {
    vec![Topic { name: TOPIC.into(), partitions: vec![partition] }]
}

pub(crate) fn producing(batch: Bytes) -> produce::Request {
    produce::Request {
        transactional_id: None,
        acks: -1,
        timeout_ms: 3000,
        topics: one(produce::Partition { index: 0, records: Some(batch) }),
    }
}

pub(crate) fn unless<T>(code: Code, value: T) -> Result<T, Code> {
    if code == Code::NONE { Ok(value) } else { Err(code) }
}

pub(crate) fn produced(answer: produce::Response) -> Result<i64, Code> {
    unless(answer.topics[0].partitions[0].code, answer.topics[0].partitions[0].base_offset)
}

pub(crate) fn fetching(offset: i64, max_bytes: i32) -> fetch::Request {
    fetch::Request {
        max_wait_ms: 500,
        min_bytes: 1,
        max_bytes,
        topics: one(fetch::Partition { offset, max_bytes, ..Default::default() }),
        ..Default::default()
    }
}

/// The offsets and values in an answer.
pub(crate) fn fetched(answer: fetch::Response) -> Result<Vec<(i64, String)>, Code> {
    let (fetch::Answer { code, mut records, .. }, mut all) =
        (answer.topics[0].partitions[0].clone(), Vec::new());
    while let (Ok(offset), Ok(length)) = (records.try_get_i64(), records.try_get_u32()) {
        let mut batch = records.split_to(length as usize).slice(5..);
        assert_eq!(batch.get_u32(), tidelog_types::checksum(&batch));
        KafkaBatch::parse(batch)
            .unwrap()
            .visit(|number, it| {
                all.push((offset + i64::from(number), String::from_utf8_lossy(it.value.unwrap()).into()))
            })
            .unwrap();
    }
    unless(code, all)
}

/// A producer, its epoch and its first sequence.
pub(crate) type Claim = (i64, i16, i32);
pub(crate) const NOBODY: Claim = (-1, -1, -1);

pub(crate) fn batch(claim: Claim, values: &[&str]) -> Bytes {
    seal(claim, 0, values.len(), &records(values))
}

/// Each record has the key `k`, the header `h` without a value, and the time 1000 plus its number.
pub(crate) fn records(values: &[&str]) -> Vec<u8> {
    let varint = |number: usize| {
        Vec::from_iter(
            std::iter::successors(Some(2 * number), |it| (*it > 127).then_some(it >> 7))
                .map(|it| it.min(it & 127 | 128) as u8),
        )
    };
    let each = values.iter().enumerate().map(|(at, value)| {
        [
            &[0][..],
            &varint(at),
            &varint(at),
            b"\x02k",
            &varint(value.len()),
            value.as_bytes(),
            b"\x02\x02h\x01",
        ]
        .concat()
    });
    Vec::from_iter(each.flat_map(|record| [varint(record.len()), record])).concat()
}

pub(crate) fn seal(
    (producer, epoch, sequence): Claim,
    attributes: u8,
    count: usize,
    records: &[u8],
) -> Bytes {
    let (count, time) = (count as i32, 1000i64.to_be_bytes());
    let claim = [&producer.to_be_bytes()[..], &epoch.to_be_bytes(), &sequence.to_be_bytes()].concat();
    let payload = [
        &[0, attributes][..],
        &(count - 1).to_be_bytes(),
        &time,
        &time,
        &claim,
        &count.to_be_bytes(),
        records,
    ]
    .concat();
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

pub(crate) fn joining(member: &str, instance: Option<&str>) -> join_group::Request {
    let protocols =
        vec![join_group::Protocol { name: "range".into(), metadata: "\0\0\0\0\0\x01\0\x06orders".into() }];
    join_group::Request {
        group: "billing".into(),
        session_ms: 6000,
        rebalance_ms: 10_000,
        member: member.into(),
        instance: instance.map(String::from),
        protocol_type: "consumer".into(),
        protocols,
    }
}

/// The leader assigns its own id to each member.
pub(crate) fn syncing(joined: &join_group::Response) -> sync_group::Request {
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

pub(crate) fn beating(joined: &join_group::Response) -> heartbeat::Request {
    heartbeat::Request {
        group: "billing".into(),
        generation: joined.generation,
        member: joined.member.clone(),
        instance: None,
    }
}

pub(crate) fn committing(joined: &join_group::Response, offset: i64) -> offset_commit::Request {
    offset_commit::Request {
        group: "billing".into(),
        generation: joined.generation,
        member: joined.member.clone(),
        topics: one(offset_commit::Partition { offset, ..Default::default() }),
        ..Default::default()
    }
}

pub(crate) async fn committed(connection: &mut Connection) -> Option<Result<i64, Code>> {
    let answer = connection
        .call(&offset_fetch::Request { group: "billing".into(), topics: Some(one(0)), require_stable: false })
        .await?;
    Some(unless(answer.code, answer.topics[0].partitions[0].offset))
}
