//! Serves one connection: its authentication, request framing, dispatch, and request ordering.
//!
//! Consecutive Produce requests are pipelined. Every other request runs alone, as in Kafka. Responses are sent in
//! request order.
//!
//! Each client has an account that limits its memory and CPU time (see `client`). Requests and responses are charged to
//! the account, and a connection reads no further request while the account is exhausted. A connection that is too slow
//! is closed when another one needs its memory (see `memory`).

use crate::authentication::authenticate;
use crate::channel::{Channel, CloseReason, Response, Socket};
use crate::client::{Client, Reservation};
use crate::fetch::Fetcher;
use crate::gateway::Gateway;
use crate::listener::Listener;
use crate::memory::{
    BUFFER_BYTES, Direction, Purpose, SMALL_REQUEST_BYTES_MAX, upload_buffer_bytes, upload_purpose,
};
use crate::produce::Producer;
use crate::wire::messages::{self as m, APIS};
use crate::wire::{Api, ApiRequest, Code, Decoder, Encoder, Wire};
use crate::{admin, configs, groups, metadata, offsets, produce, topics, users};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{Either, LocalBoxFuture, select};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;
use tidelog_types::Monotonic;

/// The maximum size of a Produce request (the same as in Kafka), and of any other request.
const PRODUCE_BYTES_MAX: usize = 100 << 20;
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The size of a request header's API key, version and correlation ID, which follow the length of the frame.
const FIXED_HEADER_BYTES: usize = 8;
/// Estimates of the memory and CPU time for one array element of a request, such as a partition, including its part of
/// the response.
const ELEMENT_BYTES: usize = 512;
const ELEMENT_CPU_TIME: Duration = Duration::from_micros(2);
/// The maximum number of pipelined Produce requests on one connection.
const IN_FLIGHT_MAX: usize = 16;
/// The timeout for the wait between requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Receives the next request.
async fn receive<'c>(
    channel: &Channel<'_>,
    client: &'c Client<'c>,
    buffer: &mut BytesMut,
) -> Result<Frame<'c>, CloseReason> {
    let node = &channel.gateway.node;
    node.with_timeout(IDLE_TIMEOUT, channel.fill(buffer, size_of::<u32>() + FIXED_HEADER_BYTES, None))
        .await
        .ok_or(CloseReason::Closed)??;
    let length = buffer.get_u32() as usize;
    let key = buffer.get_i16();
    let version = buffer.get_i16();
    let correlation_id = buffer.get_i32();
    // ApiVersions is accepted in any version, because its response tells the client which versions to use.
    let api = APIS
        .iter()
        .find(|api| api.key == key && (api.versions.contains(&version) || key == m::api_versions::KEY));
    let api = api.ok_or_else(|| format!("unsupported Kafka request: API key {key}, version {version}"))?;
    let bytes_max = if key == m::produce::KEY { PRODUCE_BYTES_MAX } else { REQUEST_BYTES_MAX };
    let length = length
        .checked_sub(FIXED_HEADER_BYTES)
        .filter(|body_bytes| *body_bytes <= bytes_max)
        .ok_or_else(|| format!("a Kafka request has {length} bytes, but the limit is {bytes_max}"))?;
    check_memory(channel.gateway, length)?;
    client.await_admission().await;
    // Memory is charged only once the connection's own buffer is full, so the length in a header reserves nothing.
    channel.fill(buffer, length.min(BUFFER_BYTES), Some(client)).await?;
    let mut upload = client.reservation_for(upload_purpose(length));
    while length > BUFFER_BYTES && upload.bytes() < length {
        let buffer_bytes = upload_buffer_bytes(length, buffer.len());
        upload.grow(buffer_bytes - upload.bytes()).await;
        channel.fill(buffer, buffer_bytes, Some(client)).await?;
    }
    client.charge_traffic(length)?;
    let mut body = Decoder::new(buffer.split_to(length).freeze());
    if length > BUFFER_BYTES {
        // Copy the bytes that follow the frame, so that the connection does not keep the large allocation alive.
        *buffer = BytesMut::from(&buffer[..]);
    }
    let client_id = Option::<String>::read(&mut body).ok_or_else(|| malformed(api))?.unwrap_or_default();
    let decoded = client.reservation_for(Purpose::Request);
    let uncharged_bytes = length - upload.bytes();
    let received_at = node.now();
    Ok(Frame {
        client,
        received_at,
        api,
        version,
        correlation_id,
        client_id,
        body,
        uncharged_bytes,
        upload,
        decoded,
    })
}

/// Rejects a request that needs more memory than it could ever get.
fn check_memory(gateway: &Gateway, bytes: usize) -> Result<(), String> {
    let bytes_max = gateway.request_bytes_max;
    if bytes > bytes_max {
        return Err(format!(
            "a Kafka request needs {bytes} bytes of memory, but the limit is {bytes_max}: raise kafka.memory"
        ));
    }
    Ok(())
}

fn malformed(api: &Api) -> String {
    format!("a Kafka request with API key {} is malformed, or has too many elements", api.key)
}

/// A request whose body is not decoded yet.
struct Frame<'a> {
    client: &'a Client<'a>,
    /// The time at which the last byte of the request was read.
    received_at: Monotonic,
    api: &'static Api,
    version: i16,
    correlation_id: i32,
    client_id: String,
    body: Decoder,
    /// The size of a frame that is too small to be an upload. It is charged together with the decoded elements.
    uncharged_bytes: usize,
    /// The reservations for the frame's bytes and for its decoded elements.
    upload: Reservation<'a>,
    decoded: Reservation<'a>,
}

impl Frame<'_> {
    /// Decodes the body, and waits for the memory of its elements if necessary.
    async fn decode<C: ApiRequest>(&mut self) -> Result<C, CloseReason> {
        loop {
            match self.try_decode()? {
                Ok(request) => return Ok(request),
                Err(needed_bytes) => self.reserve_decoded(needed_bytes).await?,
            }
        }
    }

    /// Decodes the body. The number of elements is known only afterwards, so if there is no memory for them, the result
    /// is discarded, and the inner error is the memory that they need.
    fn try_decode<C: ApiRequest>(&mut self) -> Result<Result<C, usize>, CloseReason> {
        let mut body = self.body.clone();
        let request = body.body(self.api, self.version);
        // The request itself counts as four elements. The count is capped at the decoder's limit, because a rejected
        // request may claim any number.
        self.client.charge_cpu(ELEMENT_CPU_TIME * (4 + body.elements.min(1 << 18) as u32));
        let request = request.ok_or_else(|| malformed(self.api))?;
        let bytes = body.elements * ELEMENT_BYTES + self.uncharged_bytes;
        check_memory(self.client.gateway, self.upload.bytes() + bytes)?;
        if bytes <= SMALL_REQUEST_BYTES_MAX {
            self.decoded.set(bytes);
        }
        Ok(if self.decoded.bytes() == bytes || self.decoded.try_grow(bytes) {
            Ok(request)
        } else {
            Err(bytes)
        })
    }

    /// Waits for the memory of the decoded elements. The frame holds memory meanwhile, so the wait counts as a stuck
    /// transfer. Otherwise such frames could wait for each other forever.
    async fn reserve_decoded(&mut self, bytes: usize) -> Result<(), CloseReason> {
        self.client
            .pace(Direction::Inbound, bytes)
            .wait(0, self.decoded.grow(bytes))
            .await
            .ok_or(CloseReason::Closed)
    }

    /// Decodes the body and releases the frame's memory, for a request that may wait for an entire rebalance. The group
    /// accounts for whatever it retains of the request.
    async fn decode_and_release<C: ApiRequest>(&mut self) -> Result<C, CloseReason> {
        let request = self.decode().await;
        self.release();
        request
    }

    fn release(&mut self) {
        self.body = Decoder::new(Bytes::new());
        self.upload.set(0);
        self.decoded.set(0);
    }

    fn encode(&self, response: &impl Wire) -> Response {
        let mut out = Encoder::default();
        self.correlation_id.write(&mut out);
        let (frame, errors) = out.frame_with_errors(self.api, self.version, response);
        Response { frame, errors, purpose: Purpose::Response }
    }

    fn encode_description(&self, response: &impl Wire) -> Response {
        Response { purpose: Purpose::Description, ..self.encode(response) }
    }

    /// Handles any request except Produce, and returns the encoded response.
    async fn handle(mut self, fetcher: &mut Fetcher<'_>) -> Result<Response, CloseReason> {
        let client = self.client;
        let version = self.version;
        macro_rules! call {
            ($handler:path $(, $more:expr)*) => {{
                let response = Box::pin($handler(client, self.decode().await? $(, $more)*)).await;
                self.encode(&response)
            }};
        }
        // For a request that can be repeated, and whose response may be much larger than the request.
        macro_rules! describe {
            ($handler:path $(, $more:expr)*) => {{
                let mut memory = client.reservation_for(Purpose::Description);
                loop {
                    let description = Box::pin($handler(client, self.decode().await? $(, $more)*)).await;
                    let response = self.encode_description(&description);
                    let bytes = response.frame.iter().map(Bytes::len).sum();
                    if memory.try_cover(bytes) {
                        break response;
                    }
                    drop((description, response));
                    memory.await_room(bytes).await;
                }
            }};
        }
        Ok(match self.api.key {
            m::fetch::KEY => {
                let request = self.decode().await?;
                let response = fetcher.fetch(request, version, || self.release()).await;
                self.encode(&response)
            }
            m::list_offsets::KEY => call!(offsets::list, version),
            m::delete_records::KEY => call!(offsets::trim),
            m::init_producer_id::KEY => call!(produce::init_producer),
            m::metadata::KEY => describe!(metadata::describe_topics, version),
            m::describe_cluster::KEY => call!(metadata::describe_cluster),
            m::create_topics::KEY => call!(topics::create),
            m::delete_topics::KEY => call!(topics::delete),
            m::create_partitions::KEY => call!(topics::create_partitions),
            m::describe_configs::KEY => describe!(configs::describe),
            m::alter_configs::KEY => call!(configs::replace),
            m::incremental_alter_configs::KEY => call!(configs::alter),
            m::describe_log_dirs::KEY => describe!(admin::log_dirs::describe),
            m::elect_leaders::KEY => call!(admin::elections::elect),
            m::describe_producers::KEY => call!(admin::producers::describe),
            m::list_partition_reassignments::KEY => call!(admin::list_reassignments),
            m::describe_client_quotas::KEY => call!(admin::describe_quotas),
            m::find_coordinator::KEY => call!(groups::find_coordinator, version),
            m::join_group::KEY => {
                let request = self.decode_and_release().await?;
                self.encode_description(
                    &Box::pin(groups::join(client, request, version, &self.client_id)).await,
                )
            }
            m::sync_group::KEY => {
                let request = self.decode_and_release().await?;
                self.encode_description(&Box::pin(groups::sync(client, request)).await)
            }
            m::heartbeat::KEY => call!(groups::heartbeat),
            m::leave_group::KEY => call!(groups::leave, version),
            m::consumer_group_heartbeat::KEY => {
                let request = self.decode().await?;
                let heartbeat = groups::consumers::heartbeat(client, request, version, &self.client_id);
                self.encode_description(&Box::pin(heartbeat).await)
            }
            m::consumer_group_describe::KEY => describe!(groups::consumers::describe),
            m::describe_groups::KEY => describe!(groups::describe),
            m::list_groups::KEY => describe!(groups::list),
            m::delete_groups::KEY => call!(groups::delete),
            m::offset_commit::KEY => call!(groups::commits::store),
            m::offset_fetch::KEY => call!(groups::commits::fetch),
            m::offset_delete::KEY => call!(groups::commits::delete),
            m::describe_user_scram_credentials::KEY => describe!(users::describe),
            m::alter_user_scram_credentials::KEY => call!(users::alter),
            // The listener does not use SASL, or the client has logged in already.
            m::sasl_handshake::KEY => self.encode(&m::sasl_handshake::Response {
                code: Code::ILLEGAL_SASL_STATE,
                mechanisms: Vec::new(),
            }),
            m::sasl_authenticate::KEY => self.encode(&m::sasl_authenticate::Response {
                code: Code::ILLEGAL_SASL_STATE,
                message: Some("this connection expects no login".into()),
                ..Default::default()
            }),
            _ => self.api_versions(),
        })
    }

    fn api_versions(mut self) -> Response {
        let (version, response) = crate::wire::supported_versions(self.version);
        self.version = version;
        self.encode(&response)
    }
}

/// Counts a request in the metrics once its response is ready.
fn count_response(client: &Client<'_>, api: &Api, received_at: Monotonic, response: &Response) {
    let gateway = client.gateway;
    gateway.meter.on_response(api, gateway.node.now().since(received_at), &response.errors);
}

/// The in-flight Produce requests, in request order.
type InFlightProduces<'a> = FuturesOrdered<LocalBoxFuture<'a, Result<Response, CloseReason>>>;

impl Gateway {
    /// Serves a connection that has arrived at `listener`, until it ends.
    pub fn serve<'a>(
        &'a self,
        listener: &'a Listener,
        socket: &'a dyn Socket,
        remote: SocketAddr,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let result = run_connection(Channel::new(self, socket), listener, remote).await;
            if let Err(CloseReason::Rejected(reason)) = result {
                self.gate().audit_rejection(None, remote, &reason);
            }
        })
    }
}

async fn run_connection(
    mut channel: Channel<'_>,
    listener: &Listener,
    remote: SocketAddr,
) -> Result<(), CloseReason> {
    let gateway = channel.gateway;
    let buffer = &mut BytesMut::new();
    // The future is boxed, so that its memory is freed for the rest of the connection's life.
    let identity = Box::pin(authenticate(&mut channel, listener, remote, buffer)).await?;
    let (client, memory_reclaimed) = Client::connect(gateway, listener, identity, remote)?;
    // Kafka has no error code that sends a client to another broker for its metadata, but a closed connection does.
    let must_close = gateway.brokers.admit(&gateway.node).await.ok_or(CloseReason::Closed)?;
    let access_lost = pin!(client.await_loss_of_access());
    let ended = select(must_close, select(memory_reclaimed, access_lost));
    let requests = pin!(serve_requests(&channel, &client, buffer));
    let result = match select(ended, requests).await {
        Either::Left((Either::Left(_), _)) => Err(CloseReason::Closed),
        Either::Left((Either::Right((Either::Left(_), _)), _)) => Err(CloseReason::Rejected(
            "a Kafka client sends or reads too slowly, and other clients need its part of kafka.memory"
                .into(),
        )),
        Either::Left((Either::Right((Either::Right((reason, _)), _)), _)) => Err(reason.into()),
        Either::Right((result, _)) => result,
    };
    // The caller audits only the rejections of clients whose identity is not known.
    if let Err(CloseReason::Rejected(reason)) = result {
        client.audit_rejection(&reason);
    }
    Ok(())
}

async fn serve_requests<'a>(
    channel: &Channel<'_>,
    client: &'a Client<'a>,
    buffer: &mut BytesMut,
) -> Result<(), CloseReason> {
    let mut producer = Producer::default();
    let mut fetcher = Fetcher::new(client);
    let mut in_flight = InFlightProduces::new();
    loop {
        let mut receiving = pin!(async {
            let frame = receive(channel, client, buffer).await?;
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
            let request: m::produce::Request = match frame.try_decode()? {
                Ok(request) => request,
                // The earlier requests may hold the memory, and they make no progress while this one waits.
                Err(_) => {
                    while let Some(response) = in_flight.next().await {
                        channel.send_response(client, response?).await?;
                    }
                    frame.decode().await?
                }
            };
            let expects_response = request.acks != 0;
            let append_future = producer.begin(client, request, frame.version).await;
            in_flight.push_back(Box::pin(append_future.map(move |response| {
                let response = frame.encode(&response);
                count_response(client, frame.api, frame.received_at, &response);
                match expects_response {
                    true => Ok(response),
                    false if response.errors.is_empty() => Ok(Response { frame: Vec::new(), ..response }),
                    // With `acks=0` there is no response, so closing the connection is the only way to report an error.
                    // Kafka does the same.
                    false => Err(CloseReason::Closed),
                }
            })));
        } else {
            let Frame { api, received_at, .. } = frame;
            let response = frame.handle(&mut fetcher).await?;
            count_response(client, api, received_at, &response);
            channel.send_response(client, response).await?;
        }
    }
}
