//! The connections between the Kafka clients and the gateways. They are queues in memory with a random latency, outside
//! the simulated network, so a client reaches every running gateway however the nodes are partitioned.
//!
//! A connection ends when either side closes it, and so when the node's process ends. A gateway may still read the
//! requests that were sent before, as it would from a socket, so a paused node handles requests that have long timed out.

use super::{Host, KAFKA_HOST, REQUEST_TIMEOUT_MS, TopicPartition, event};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::StreamExt;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tidelog::internal::engine::Handles;
use tidelog_kafka::Socket;
use tidelog_kafka::wire::{ApiRequest, Decoder, Encoder, Wire};
use tidelog_sim::World;
use tidelog_types::LogName;

/// The range of the time that a message takes.
const LATENCY_US: (u64, u64) = (20, 1_500);

/// The gateways that are running.
pub(super) struct Network {
    pub(super) world: World,
    /// For each node, the queue of its gateway's new connections, and the node's handles.
    listeners: RefCell<BTreeMap<u64, (UnboundedSender<ServerEnd>, Handles)>>,
}

impl Network {
    pub(super) fn new(world: &World) -> Network {
        Network { world: world.clone(), listeners: RefCell::default() }
    }

    /// Returns the new connections of a node's gateway.
    pub(super) fn listen(&self, node: u64, handles: Handles) -> UnboundedReceiver<ServerEnd> {
        let (sender, connections) = unbounded();
        self.listeners.borrow_mut().insert(node, (sender, handles));
        connections
    }

    pub(super) fn stop_listening(&self, node: u64) {
        self.listeners.borrow_mut().remove(&node);
    }

    /// Returns the id of a partition, if a running node knows it. Only the checkers need ids.
    pub(super) fn partition_id(&self, TopicPartition { topic, index }: TopicPartition) -> Option<u64> {
        let id_in = |handles: &Handles| handles.catalog().map?.log_named(topic)?.partitions.get(index as u32);
        self.listeners.borrow().values().find_map(|(_, handles)| id_in(handles)).map(|id| id.0)
    }

    /// Returns the id of the partition that stores a group.
    pub(super) fn partition_of_group(&self, group: &str) -> Option<u64> {
        let index = tidelog_kafka::partition_of_group(group).cast_signed();
        self.partition_id(TopicPartition { topic: LogName::GROUPS, index })
    }
}

/// The gateway's end of a connection.
pub(super) struct ServerEnd {
    world: World,
    /// The unread rest of the current request, and the further requests.
    requests: RefCell<(Bytes, UnboundedReceiver<Bytes>)>,
    responses: UnboundedSender<Bytes>,
}

impl Socket for ServerEnd {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        let (unread, requests) = &mut *self.requests.borrow_mut();
        if unread.is_empty() {
            *unread = ready!(requests.poll_next_unpin(cx)).unwrap_or_default();
        }
        let byte_count = unread.len().min(buffer.capacity() - buffer.len());
        buffer.put(unread.split_to(byte_count));
        Poll::Ready(Ok(byte_count))
    }

    fn poll_write(&self, _: &mut Context<'_>, buffers: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let frame = Vec::from_iter(buffers.iter().map(|buffer| &buffer[..])).concat();
        let byte_count = frame.len();
        self.world.wake(KAFKA_HOST);
        Poll::Ready(
            self.responses.unbounded_send(frame.into()).map(|()| byte_count).map_err(io::Error::other),
        )
    }
}

impl Drop for ServerEnd {
    fn drop(&mut self) {
        // After a panic, the world may still be borrowed.
        if !std::thread::panicking() {
            self.world.wake(KAFKA_HOST);
        }
    }
}

/// A client's end of a connection. After a method has returned `None`, the client must drop it.
pub(super) struct Connection<'a> {
    host: &'a Host,
    pub(super) broker: i32,
    requests: UnboundedSender<Bytes>,
    responses: UnboundedReceiver<Bytes>,
    /// The correlation ids of the last request and of the last response.
    last_sent: i32,
    last_received: i32,
}

impl<'a> Connection<'a> {
    /// Connects to a broker. If it is not running, the connection is already closed.
    pub(super) fn open(host: &'a Host, broker: i32) -> Connection<'a> {
        let (requests, request_receiver) = unbounded();
        let (response_sender, responses) = unbounded();
        if let Some((listener, _)) = host.network.listeners.borrow().get(&(broker as u64)) {
            let world = host.network.world.clone();
            let requests = RefCell::new((Bytes::new(), request_receiver));
            _ = listener.unbounded_send(ServerEnd { world, requests, responses: response_sender });
        }
        Connection { host, broker, requests, responses, last_sent: 0, last_received: 0 }
    }

    /// Lets a message travel. Returns `None` if the connection breaks meanwhile.
    async fn transmit(&self) -> Option<()> {
        let host = self.host;
        host.clock.sleep(Duration::from_micros(host.between(LATENCY_US))).await;
        if host.has_faults.get() && host.one_in(host.break_one_in) {
            host.count(event::BROKEN);
            return None;
        }
        Some(())
    }

    /// Sends a request in the highest version that the gateway supports. If this fails, it has not arrived.
    pub(super) async fn send<R: ApiRequest>(&mut self, request: &R) -> Option<()> {
        let version = *R::API.versions.end();
        self.last_sent += 1;
        let mut out = Encoder::default();
        R::API.key.write(&mut out);
        version.write(&mut out);
        self.last_sent.write(&mut out);
        String::from("simulator").write(&mut out);
        let frame = out.frame(&R::API, version, request).concat();
        self.transmit().await?;
        self.requests.unbounded_send(frame.into()).ok()?;
        self.host.network.world.wake(self.broker as u64);
        Some(())
    }

    /// Receives the next response, which the broker may hold back for `wait_ms`.
    pub(super) async fn receive<R: ApiRequest>(&mut self, wait_ms: i32) -> Option<R::Response> {
        let timeout = Duration::from_millis(wait_ms as u64 + self.host.between(REQUEST_TIMEOUT_MS));
        let mut frame = self.host.within(timeout, self.responses.next()).await?;
        self.transmit().await?;
        self.last_received += 1;
        assert_eq!(frame.get_u32() as usize, frame.len(), "the gateway writes one response at a time");
        assert_eq!(frame.get_i32(), self.last_received, "responses come in the order of the requests");
        Some(Decoder::new(frame).body(&R::API, *R::API.versions.end()).expect("a response can be decoded"))
    }

    pub(super) async fn call<R: ApiRequest>(&mut self, request: &R) -> Option<R::Response> {
        self.long_poll(request, 0).await
    }

    /// Like [`Self::call`], for a request whose response the broker may hold back for `wait_ms`.
    pub(super) async fn long_poll<R: ApiRequest>(
        &mut self,
        request: &R,
        wait_ms: i32,
    ) -> Option<R::Response> {
        self.send(request).await?;
        self.receive::<R>(wait_ms).await
    }
}
