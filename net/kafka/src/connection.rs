//! One connection: its frames, and the order of its requests.
//!
//! Consecutive Produce requests overlap. Every other request runs alone, as in Kafka. Answers leave in the order of the requests.

use crate::client::{Client, Memory};
use crate::fetch::Fetcher;
use crate::gateway::Gateway;
use crate::produce::Producer;
use crate::wire::messages::{self as m, APIS};
use crate::wire::{Api, Call, Code, Decoder, Encoder, Wire};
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
use tidelog::config::KafkaSection;
use tidelog_connection::{ByteLayer, ProvenIdentity, begins_handshake};
use tidelog_net::internal::Pool;

/// The largest Produce request, as in Kafka, and the largest other one.
const PRODUCE_BYTES_MAX: usize = 100 << 20;
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The bytes that a connection has without its account.
const BUFFER_BYTES: usize = 32 << 10;
/// An estimate of the memory and the work for one element of a request, with its answer.
const ELEMENT_BYTES: usize = 512;
const ELEMENT_WORK: Duration = Duration::from_micros(2);
const IN_FLIGHT_MAX: usize = 16;
/// The time for a handshake, for the rest of a frame, and between requests.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
const FRAME_TIME: Duration = Duration::from_secs(60);
const IDLE_TIME: Duration = Duration::from_secs(600);

/// A stream of bytes.
pub trait Socket {
    /// Appends at most the spare capacity of `buffer`. Returns 0 at the end of the stream.
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>>;
    /// Sends the first of these bytes, and returns their number.
    fn poll_write(&self, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;
}

/// The reason why a connection ends.
enum CloseReason {
    Closed,
    Refused(String),
}

impl From<String> for CloseReason {
    fn from(why: String) -> CloseReason {
        CloseReason::Refused(why)
    }
}

/// A socket with its TLS.
struct Channel<'a> {
    gateway: &'a Gateway,
    socket: &'a dyn Socket,
    tls: Option<RefCell<Box<dyn ByteLayer>>>,
}

impl Channel<'_> {
    /// The first bytes say whether the client speaks TLS.
    async fn handshake(&mut self, buffer: &mut BytesMut) -> Result<Option<ProvenIdentity>, CloseReason> {
        let Some(credentials) = &self.gateway.tls else { return Ok(None) };
        self.fill(buffer, 2).await?;
        if !begins_handshake(buffer) {
            let why = || CloseReason::Refused("the Kafka port needs TLS: set security.protocol=SSL".into());
            return self.gateway.accepts_plain.then_some(None).ok_or_else(why);
        }
        let (mut tls, mut raw) = (credentials.accepted(), buffer.split());
        loop {
            let decoded = tls.decode(&raw.split(), &mut |plain| buffer.extend_from_slice(plain));
            self.send(&[tls.encode(&[]).into()]).await?;
            decoded?;
            if let Some(proven) = tls.proven().cloned() {
                self.tls = Some(RefCell::new(tls));
                return Ok(Some(proven));
            }
            self.fill(&mut raw, 1).await?;
        }
    }

    /// Reads until the buffer has so many bytes.
    async fn fill(&self, buffer: &mut BytesMut, bytes: usize) -> Result<(), CloseReason> {
        if buffer.capacity() < bytes {
            // A frame keeps all of its buffer, so the next frames get none that is much larger.
            let before = std::mem::replace(buffer, BytesMut::with_capacity(bytes + BUFFER_BYTES));
            buffer.extend_from_slice(&before);
        }
        let mut raw = BytesMut::with_capacity(if self.tls.is_some() { BUFFER_BYTES / 2 } else { 0 });
        while buffer.len() < bytes {
            let into = if self.tls.is_some() { &mut raw } else { &mut *buffer };
            let Ok(1..) = std::future::poll_fn(|cx| self.socket.poll_read(cx, into)).await else {
                return Err(CloseReason::Closed);
            };
            if let Some(tls) = &self.tls {
                tls.borrow_mut().decode(&raw, &mut |plain| buffer.extend_from_slice(plain))?;
                raw.clear();
            }
        }
        Ok(())
    }

    async fn send(&self, pieces: &[Bytes]) -> Result<(), CloseReason> {
        let mut slices = Vec::from_iter(pieces.iter().filter(|it| !it.is_empty()).map(|it| IoSlice::new(it)));
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let Ok(sent @ 1..) = std::future::poll_fn(|cx| self.socket.poll_write(cx, rest)).await else {
                return Err(CloseReason::Closed);
            };
            IoSlice::advance_slices(&mut rest, sent);
        }
        Ok(())
    }

    async fn answer(&self, client: &Client<'_>, mut frame: Vec<Bytes>) -> Result<(), CloseReason> {
        let (bytes, mut memory) = (frame.iter().map(Bytes::len).sum(), client.memory(Pool::Answers));
        memory.set(if bytes > BUFFER_BYTES { bytes } else { 0 });
        client.transfer(bytes)?;
        if let Some(tls) = &self.tls {
            frame = vec![tls.borrow_mut().encode(&frame).into()];
        }
        self.gateway.within(FRAME_TIME, self.send(&frame)).await.ok_or(CloseReason::Closed)?
    }

    async fn receive<'c>(
        &self,
        client: &'c Client<'c>,
        buffer: &mut BytesMut,
    ) -> Result<Frame<'c>, CloseReason> {
        self.gateway.within(IDLE_TIME, self.fill(buffer, 12)).await.ok_or(CloseReason::Closed)??;
        let (length, key, version, number) =
            (buffer.get_u32() as usize, buffer.get_i16(), buffer.get_i16(), buffer.get_i32());
        let api = APIS
            .iter()
            .find(|api| api.key == key && (api.versions.contains(&version) || key == m::api_versions::KEY));
        let api = api
            .ok_or_else(|| format!("the Kafka port does not serve the request {key} in version {version}"))?;
        let most = if key == m::produce::KEY { PRODUCE_BYTES_MAX } else { REQUEST_BYTES_MAX };
        let length = length
            .checked_sub(8)
            .filter(|it| *it <= most)
            .ok_or_else(|| format!("a Kafka request has {length} bytes, and the limit is {most}"))?;
        client.await_admission().await;
        let mut memory = [Pool::Uploads, Pool::Requests].map(|pool| client.memory(pool));
        if length > BUFFER_BYTES {
            memory[0].grow(length).await;
        }
        self.gateway.within(FRAME_TIME, self.fill(buffer, length)).await.ok_or(CloseReason::Closed)??;
        client.transfer(length)?;
        let mut body = Decoder::new(buffer.split_to(length).freeze());
        if length > BUFFER_BYTES {
            *buffer = BytesMut::from(&buffer[..]);
        }
        let client_id = Option::<String>::read(&mut body).ok_or_else(|| malformed(api))?.unwrap_or_default();
        Ok(Frame { client, api, version, number, client_id, body, memory })
    }
}

fn malformed(api: &Api) -> String {
    format!("a Kafka request of the kind {} is malformed, or has too many elements", api.key)
}

/// A request whose body is not decoded yet.
struct Frame<'a> {
    client: &'a Client<'a>,
    api: &'static Api,
    version: i16,
    number: i32,
    client_id: String,
    body: Decoder,
    /// That of its bytes, and that of its elements.
    memory: [Memory<'a>; 2],
}

impl Frame<'_> {
    /// The elements are charged at once. The client's next request waits if they exceed its share.
    fn decode<C: Call>(&mut self) -> Result<C, CloseReason> {
        let request = self.body.body(self.api, self.version);
        self.client.spend(ELEMENT_WORK * (4 + self.body.elements.min(1 << 18) as u32));
        let request = request.ok_or_else(|| malformed(self.api))?;
        self.memory[1].set(self.body.elements * ELEMENT_BYTES);
        Ok(request)
    }

    /// For a request that may wait for a whole rebalance. Its group takes over what it keeps of it.
    fn decode_and_release<C: Call>(&mut self) -> Result<C, CloseReason> {
        let request = self.decode();
        self.body = Decoder::new(Bytes::new());
        self.memory.iter_mut().for_each(|memory| memory.set(0));
        request
    }

    fn encode(&self, response: &impl Wire) -> Vec<Bytes> {
        let mut out = Encoder::default();
        self.number.write(&mut out);
        out.frame(self.api, self.version, response)
    }

    /// Carries out any request but Produce.
    async fn answer(mut self, fetcher: &mut Fetcher) -> Result<Vec<Bytes>, CloseReason> {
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
                self.encode(&fetcher.fetch(client, request).await)
            }
            m::list_offsets::KEY => call!(offsets::list),
            m::delete_records::KEY => call!(offsets::trim),
            m::init_producer_id::KEY => call!(produce::init_producer),
            m::metadata::KEY => call!(topics::metadata, version),
            m::describe_cluster::KEY => call!(topics::describe_cluster),
            m::create_topics::KEY => call!(topics::create),
            m::delete_topics::KEY => call!(topics::delete),
            m::create_partitions::KEY => call!(topics::grow),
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
        // Older versions of librdkafka compress only if Produce is offered from version 0.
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

/// The Produce requests that have begun.
type Running<'a> = FuturesOrdered<LocalBoxFuture<'a, Result<Vec<Bytes>, CloseReason>>>;

impl Gateway {
    /// Serves a connection until it ends.
    pub fn serve<'a>(&'a self, socket: &'a dyn Socket, remote: SocketAddr) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let ended = converse(Channel { gateway: self, socket, tls: None }, remote).await;
            if let Err(CloseReason::Refused(why)) = ended {
                self.gate().refused(None, remote, &why);
            }
        })
    }
}

/// The result ends when too many later handshakes have begun. Strangers thus take no place of a client.
fn begin_handshake(gateway: &Gateway) -> oneshot::Receiver<()> {
    let ((place, displaced), mut places) = (oneshot::channel(), lock(&gateway.handshakes));
    places.retain(|place| !place.is_canceled());
    places.insert(0, place);
    places.truncate(KafkaSection::HANDSHAKES_MAX);
    displaced
}

async fn converse(mut channel: Channel<'_>, remote: SocketAddr) -> Result<(), CloseReason> {
    let (gateway, buffer) = (channel.gateway, &mut BytesMut::new());
    let time = if gateway.accepts_plain { IDLE_TIME } else { HANDSHAKE_TIME };
    let proven =
        match select(pin!(gateway.within(time, channel.handshake(buffer))), begin_handshake(gateway)).await {
            Either::Left((Some(proven), _)) => proven?,
            _ => return Err(CloseReason::Closed),
        };
    let client = &Client::enter(gateway, proven, remote)?;
    let (mut producer, mut fetcher, mut running) = (Producer::default(), Fetcher::default(), Running::new());
    loop {
        let mut receiving = pin!(async {
            let frame = channel.receive(client, buffer).await?;
            // Many connections may have been admitted together, and have finished their frames only now.
            client.await_admission().await;
            Ok::<_, CloseReason>(frame)
        });
        let frame = loop {
            match select(running.next(), &mut receiving).await {
                Either::Left((Some(answer), _)) => channel.answer(client, answer?).await?,
                Either::Left((None, _)) => break receiving.await,
                Either::Right((frame, _)) => break frame,
            }
        };
        // A producer that wants no answers may close at once, and its batches are still stored.
        let is_produce = frame.as_ref().is_ok_and(|frame| frame.api.key == m::produce::KEY);
        while (!is_produce || running.len() >= IN_FLIGHT_MAX)
            && let Some(answer) = running.next().await
        {
            channel.answer(client, answer?).await?;
        }
        let mut frame = frame?;
        if is_produce {
            let request: m::produce::Request = frame.decode()?;
            let wants_answer = request.acks != 0;
            let storing = producer.begin(client, request, frame.version).await;
            running.push_back(Box::pin(storing.map(move |response| match wants_answer {
                true => Ok(frame.encode(&response)),
                false if crate::wire::flatten(&response.topics).all(|(_, it)| it.code == Code::NONE) => {
                    drop(frame);
                    Ok(Vec::new())
                }
                false => Err(CloseReason::Closed),
            })));
        } else {
            channel.answer(client, frame.answer(&mut fetcher).await?).await?;
        }
    }
}
