//! Serves one connection: the TLS handshake, request framing, dispatch, and request ordering.
//!
//! Consecutive Produce requests are pipelined. Every other request runs alone, as in Kafka. Responses are sent in
//! request order.
//!
//! Each client has an *account* that limits its memory and CPU time (see `client`). Requests and responses are charged
//! to the account, and a connection reads no further request while the account is exhausted.

use crate::client::{Client, Reservation};
use crate::fetch::Fetcher;
use crate::gateway::Gateway;
use crate::produce::Producer;
use crate::wire::messages::{self as m, APIS};
use crate::wire::{Api, ApiRequest, Code, Decoder, Encoder, Wire};
use crate::{configs, groups, lock, offsets, produce, topics};
use bytes::{Buf, Bytes, BytesMut};
use futures_channel::oneshot;
use futures_util::future::{Either, LocalBoxFuture, select};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_connection::{ByteLayer, VerifiedIdentity, is_tls_handshake};
use tidelog_net::internal::Pool;
use tidelog_node::config::KafkaSection;

/// The maximum size of a Produce request (the same as in Kafka), and of any other request.
const PRODUCE_BYTES_MAX: usize = 100 << 20;
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The size of a request header's API key, version and correlation ID, which follow the length of the frame.
const FIXED_HEADER_BYTES: usize = 8;
/// The buffer size that a connection may use without charging its account.
const BUFFER_BYTES: usize = 32 << 10;
/// Estimates of the memory and CPU time for one array element of a request, such as a partition, including its part of
/// the response.
const ELEMENT_BYTES: usize = 512;
const ELEMENT_CPU_TIME: Duration = Duration::from_micros(2);
/// The maximum number of pipelined Produce requests on one connection.
const IN_FLIGHT_MAX: usize = 16;
/// The timeouts for a handshake, for transferring the rest of a frame, and for the wait between requests.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A bidirectional byte stream, such as a TCP connection.
pub trait Socket {
    /// Reads into the spare capacity of `buffer`, and returns the number of bytes read. Returns 0 at the end of the
    /// stream.
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>>;
    /// Writes a prefix of `buffers`, and returns the number of bytes written.
    fn poll_write(&self, cx: &mut Context<'_>, buffers: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;
}

/// The reason why a connection ends.
enum CloseReason {
    /// The client disconnected or timed out, or the gateway closes the connection without an audit record.
    Closed,
    /// The gateway rejected the client or its request, for this reason, which is written to the audit log.
    Rejected(String),
}

impl From<String> for CloseReason {
    fn from(reason: String) -> CloseReason {
        CloseReason::Rejected(reason)
    }
}

/// A socket with its optional TLS session.
struct Channel<'a> {
    gateway: &'a Gateway,
    socket: &'a dyn Socket,
    tls: Option<RefCell<Box<dyn ByteLayer>>>,
}

impl Channel<'_> {
    /// Runs the TLS handshake if the first bytes show that the client speaks TLS. Returns the client's identity, or
    /// `None` for a plaintext connection.
    async fn handshake(&mut self, buffer: &mut BytesMut) -> Result<Option<VerifiedIdentity>, CloseReason> {
        let Some(credentials) = &self.gateway.tls else { return Ok(None) };
        self.fill(buffer, 2).await?;
        if !is_tls_handshake(buffer) {
            let reason =
                || CloseReason::Rejected("the Kafka port requires TLS: set security.protocol=SSL".into());
            return self.gateway.accepts_plaintext.then_some(None).ok_or_else(reason);
        }
        let (mut tls, mut ciphertext) = (credentials.server_layer(), buffer.split());
        loop {
            let decoded =
                tls.decode(&ciphertext.split(), &mut |plaintext| buffer.extend_from_slice(plaintext));
            // Send the TLS layer's output before checking for an error, so that the client receives the alert.
            self.send(&[tls.encode(&[]).into()]).await?;
            decoded?;
            if let Some(identity) = tls.verified_identity().cloned() {
                self.tls = Some(RefCell::new(tls));
                return Ok(Some(identity));
            }
            self.fill(&mut ciphertext, 1).await?;
        }
    }

    /// Reads until `buffer` holds at least `bytes` bytes.
    async fn fill(&self, buffer: &mut BytesMut, bytes: usize) -> Result<(), CloseReason> {
        if buffer.capacity() < bytes {
            // A frame keeps its entire buffer alive, so allocate little more than is needed.
            let old_buffer = std::mem::replace(buffer, BytesMut::with_capacity(bytes + BUFFER_BYTES));
            buffer.extend_from_slice(&old_buffer);
        }
        let mut ciphertext = BytesMut::with_capacity(if self.tls.is_some() { BUFFER_BYTES / 2 } else { 0 });
        while buffer.len() < bytes {
            let target = if self.tls.is_some() { &mut ciphertext } else { &mut *buffer };
            let Ok(1..) = std::future::poll_fn(|cx| self.socket.poll_read(cx, target)).await else {
                return Err(CloseReason::Closed);
            };
            if let Some(tls) = &self.tls {
                tls.borrow_mut().decode(&ciphertext, &mut |plaintext| buffer.extend_from_slice(plaintext))?;
                ciphertext.clear();
            }
        }
        Ok(())
    }

    async fn send(&self, buffers: &[Bytes]) -> Result<(), CloseReason> {
        let mut slices = Vec::from_iter(
            buffers.iter().filter(|buffer| !buffer.is_empty()).map(|buffer| IoSlice::new(buffer)),
        );
        let mut unsent = &mut slices[..];
        while !unsent.is_empty() {
            let Ok(sent_bytes @ 1..) = std::future::poll_fn(|cx| self.socket.poll_write(cx, unsent)).await
            else {
                return Err(CloseReason::Closed);
            };
            IoSlice::advance_slices(&mut unsent, sent_bytes);
        }
        Ok(())
    }

    async fn send_response(&self, client: &Client<'_>, mut frame: Vec<Bytes>) -> Result<(), CloseReason> {
        let (bytes, mut memory) =
            (frame.iter().map(Bytes::len).sum(), client.new_reservation(Pool::Responses));
        memory.set(if bytes > BUFFER_BYTES { bytes } else { 0 });
        client.charge_traffic(bytes)?;
        if let Some(tls) = &self.tls {
            frame = vec![tls.borrow_mut().encode(&frame).into()];
        }
        self.gateway.node.with_timeout(FRAME_TIMEOUT, self.send(&frame)).await.ok_or(CloseReason::Closed)?
    }

    /// Receives the next request. Memory for a large request is reserved before its body is read.
    async fn receive<'c>(
        &self,
        client: &'c Client<'c>,
        buffer: &mut BytesMut,
    ) -> Result<Frame<'c>, CloseReason> {
        self.gateway
            .node
            .with_timeout(IDLE_TIMEOUT, self.fill(buffer, size_of::<u32>() + FIXED_HEADER_BYTES))
            .await
            .ok_or(CloseReason::Closed)??;
        let (length, key, version, correlation_id) =
            (buffer.get_u32() as usize, buffer.get_i16(), buffer.get_i16(), buffer.get_i32());
        // ApiVersions is accepted in any version, because its response tells the client which versions to use.
        let api = APIS
            .iter()
            .find(|api| api.key == key && (api.versions.contains(&version) || key == m::api_versions::KEY));
        let api =
            api.ok_or_else(|| format!("unsupported Kafka request: API key {key}, version {version}"))?;
        let bytes_max = if key == m::produce::KEY { PRODUCE_BYTES_MAX } else { REQUEST_BYTES_MAX };
        let length = length
            .checked_sub(FIXED_HEADER_BYTES)
            .filter(|body_bytes| *body_bytes <= bytes_max)
            .ok_or_else(|| format!("a Kafka request has {length} bytes, but the limit is {bytes_max}"))?;
        client.await_admission().await;
        let mut memory = [Pool::Uploads, Pool::Requests].map(|pool| client.new_reservation(pool));
        if length > BUFFER_BYTES {
            memory[0].grow(length).await;
        }
        self.gateway
            .node
            .with_timeout(FRAME_TIMEOUT, self.fill(buffer, length))
            .await
            .ok_or(CloseReason::Closed)??;
        client.charge_traffic(length)?;
        let mut body = Decoder::new(buffer.split_to(length).freeze());
        if length > BUFFER_BYTES {
            // Copy the bytes that follow the frame, so that the connection does not keep the large allocation alive.
            *buffer = BytesMut::from(&buffer[..]);
        }
        let client_id = Option::<String>::read(&mut body).ok_or_else(|| malformed(api))?.unwrap_or_default();
        Ok(Frame { client, api, version, correlation_id, client_id, body, memory })
    }
}

fn malformed(api: &Api) -> String {
    format!("a Kafka request with API key {} is malformed, or has too many elements", api.key)
}

/// A request whose body is not decoded yet.
struct Frame<'a> {
    client: &'a Client<'a>,
    api: &'static Api,
    version: i16,
    correlation_id: i32,
    client_id: String,
    body: Decoder,
    /// The reservations for the frame's bytes and for its decoded elements.
    memory: [Reservation<'a>; 2],
}

impl Frame<'_> {
    /// Decodes the body. The memory for its elements is charged without waiting, because it is already allocated. If
    /// that exceeds the client's share, the client's next request waits.
    fn decode<C: ApiRequest>(&mut self) -> Result<C, CloseReason> {
        let request = self.body.body(self.api, self.version);
        // The request itself counts as four elements. The count is capped at the decoder's limit, because a rejected
        // request may claim any number.
        self.client.charge_cpu(ELEMENT_CPU_TIME * (4 + self.body.elements.min(1 << 18) as u32));
        let request = request.ok_or_else(|| malformed(self.api))?;
        self.memory[1].set(self.body.elements * ELEMENT_BYTES);
        Ok(request)
    }

    /// Decodes the body and releases the frame's memory, for a request that may wait for an entire rebalance. The group
    /// accounts for whatever it retains of the request.
    fn decode_and_release<C: ApiRequest>(&mut self) -> Result<C, CloseReason> {
        let request = self.decode();
        self.release();
        request
    }

    fn release(&mut self) {
        self.body = Decoder::new(Bytes::new());
        self.memory.iter_mut().for_each(|memory| memory.set(0));
    }

    fn encode(&self, response: &impl Wire) -> Vec<Bytes> {
        let mut out = Encoder::default();
        self.correlation_id.write(&mut out);
        out.frame(self.api, self.version, response)
    }

    /// Handles any request except Produce, and returns the encoded response.
    async fn handle(mut self, fetcher: &mut Fetcher<'_>) -> Result<Vec<Bytes>, CloseReason> {
        let (client, version) = (self.client, self.version);
        macro_rules! call {
            ($handler:path $(, $more:expr)*) => {{
                let response = Box::pin($handler(client, self.decode()? $(, $more)*)).await;
                self.encode(&response)
            }};
        }
        Ok(match self.api.key {
            m::fetch::KEY => {
                let request = self.decode()?;
                let response = fetcher.fetch(request, || self.release()).await;
                self.encode(&response)
            }
            m::list_offsets::KEY => call!(offsets::list),
            m::delete_records::KEY => call!(offsets::trim),
            m::init_producer_id::KEY => call!(produce::init_producer),
            m::metadata::KEY => call!(topics::metadata, version),
            m::describe_cluster::KEY => call!(topics::describe_cluster),
            m::create_topics::KEY => call!(topics::create),
            m::delete_topics::KEY => call!(topics::delete),
            m::create_partitions::KEY => call!(topics::create_partitions),
            m::describe_configs::KEY => call!(configs::describe),
            m::incremental_alter_configs::KEY => call!(configs::alter),
            m::find_coordinator::KEY => call!(groups::find_coordinator),
            m::join_group::KEY => {
                let request = self.decode_and_release()?;
                self.encode(&Box::pin(groups::join(client, request, version, &self.client_id)).await)
            }
            m::sync_group::KEY => {
                let request = self.decode_and_release()?;
                self.encode(&Box::pin(groups::sync(client, request)).await)
            }
            m::heartbeat::KEY => call!(groups::heartbeat),
            m::leave_group::KEY => call!(groups::leave, version),
            m::describe_groups::KEY => call!(groups::describe),
            m::list_groups::KEY => call!(groups::list),
            m::delete_groups::KEY => call!(groups::delete),
            m::offset_commit::KEY => call!(groups::commits::store),
            m::offset_fetch::KEY => call!(groups::commits::fetch),
            m::offset_delete::KEY => call!(groups::commits::delete),
            _ => self.api_versions(),
        })
    }

    fn api_versions(mut self) -> Vec<Bytes> {
        // Older versions of librdkafka compress only if Produce is advertised from version 0.
        let min = |api: &Api| if api.key == m::produce::KEY { 0 } else { *api.versions.start() };
        let apis = APIS.iter().map(|api| m::api_versions::Versions {
            key: api.key,
            min: min(api),
            max: *api.versions.end(),
        });
        let mut response = m::api_versions::Response { apis: apis.collect(), ..Default::default() };
        if !self.api.versions.contains(&self.version) {
            (self.version, response.code) = (0, Code::UNSUPPORTED_VERSION);
        }
        self.encode(&response)
    }
}

/// The in-flight Produce requests, in request order.
type InFlightProduces<'a> = FuturesOrdered<LocalBoxFuture<'a, Result<Vec<Bytes>, CloseReason>>>;

impl Gateway {
    /// Serves a connection until it ends.
    pub fn serve<'a>(&'a self, socket: &'a dyn Socket, remote: SocketAddr) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let result = run_connection(Channel { gateway: self, socket, tls: None }, remote).await;
            if let Err(CloseReason::Rejected(reason)) = result {
                self.gate().audit_rejection(None, remote, &reason);
            }
        })
    }
}

/// Registers a pending handshake. The returned receiver completes when too many newer handshakes have started, which
/// evicts this one, so unauthenticated connections cannot use up the slots of real clients.
fn begin_handshake(gateway: &Gateway) -> oneshot::Receiver<()> {
    let ((slot, eviction_receiver), mut slots) = (oneshot::channel(), lock(&gateway.handshakes));
    slots.retain(|slot| !slot.is_canceled());
    slots.insert(0, slot);
    slots.truncate(KafkaSection::HANDSHAKES_MAX);
    eviction_receiver
}

async fn run_connection(mut channel: Channel<'_>, remote: SocketAddr) -> Result<(), CloseReason> {
    let (gateway, buffer) = (channel.gateway, &mut BytesMut::new());
    let timeout = if gateway.accepts_plaintext { IDLE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
    let identity = match select(
        pin!(gateway.node.with_timeout(timeout, channel.handshake(buffer))),
        begin_handshake(gateway),
    )
    .await
    {
        Either::Left((Some(identity), _)) => identity?,
        _ => return Err(CloseReason::Closed),
    };
    let client = &Client::connect(gateway, identity, remote)?;
    // Kafka has no error code that sends a client to another broker for its metadata, but a closed connection does.
    let must_close = gateway.brokers.admit(&gateway.node).await.ok_or(CloseReason::Closed)?;
    match select(must_close, pin!(serve_requests(&channel, client, buffer))).await {
        Either::Left(_) => Err(CloseReason::Closed),
        Either::Right((result, _)) => result,
    }
}

async fn serve_requests<'a>(
    channel: &Channel<'_>,
    client: &'a Client<'a>,
    buffer: &mut BytesMut,
) -> Result<(), CloseReason> {
    let (mut producer, mut fetcher, mut in_flight) =
        (Producer::default(), Fetcher::new(client), InFlightProduces::new());
    loop {
        let mut receiving = pin!(async {
            let frame = channel.receive(client, buffer).await?;
            // Check admission again, because many connections may have been admitted together and only now have
            // received their frames.
            client.await_admission().await;
            Ok::<_, CloseReason>(frame)
        });
        let frame = loop {
            match select(in_flight.next(), &mut receiving).await {
                Either::Left((Some(response), _)) => channel.send_response(client, response?).await?,
                Either::Left((None, _)) => break receiving.await,
                Either::Right((frame, _)) => break frame,
            }
        };
        // A producer with `acks=0` may close the connection immediately, and its batches must still be stored.
        let is_produce = frame.as_ref().is_ok_and(|frame| frame.api.key == m::produce::KEY);
        while (!is_produce || in_flight.len() >= IN_FLIGHT_MAX)
            && let Some(response) = in_flight.next().await
        {
            channel.send_response(client, response?).await?;
        }
        let mut frame = frame?;
        if is_produce {
            let request: m::produce::Request = frame.decode()?;
            let expects_response = request.acks != 0;
            let append_future = producer.begin(client, request, frame.version).await;
            in_flight.push_back(Box::pin(append_future.map(move |response| {
                match expects_response {
                    true => Ok(frame.encode(&response)),
                    false
                        if crate::wire::flatten(&response.topics)
                            .all(|(_, partition)| partition.code == Code::NONE) =>
                    {
                        drop(frame);
                        Ok(Vec::new())
                    }
                    // With `acks=0` there is no response, so closing the connection is the only way to report an error.
                    // Kafka does the same.
                    false => Err(CloseReason::Closed),
                }
            })));
        } else {
            channel.send_response(client, frame.handle(&mut fetcher).await?).await?;
        }
    }
}
