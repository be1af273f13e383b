//! A load generator for etcd's gRPC API. The protobuf field numbers are those of `etcdserverpb/rpc.proto`.
//!
//! Each of the `writers` repeats one `operation` at the leader:
//! - `put` sets the writer's own key. etcd retains every revision, so this is an append.
//! - `linearizable` and `stale` read one key. etcd calls the latter serializable.

use crate::load::Payloads;
use crate::meter::{Meter, Samples};
use crate::{Args, Result};
use bytes::{Buf, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use protobuf::Message as _;
use protobuf::well_known_types::Empty;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The writers share connections, as gRPC intends.
const CONNECTIONS_MAX: usize = 8;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
// The values of HTTP/2's `end_of_stream` flag.
const END_STREAM: bool = true;
const KEEP_OPEN: bool = false;

pub fn load(args: &Args) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let operation: String = args.get("operation")?;
        let writers: usize = args.get("writers")?;
        let leader = find_leader(&args.list("nodes")?).await?;
        let mut payloads = Payloads::new(args.get("payload")?)?;
        let mut clients = Vec::new();
        for _ in 0..writers.min(CONNECTIONS_MAX) {
            clients.push(Client::connect(leader).await?);
        }
        // Create the key that the read operations read.
        clients[0].put("read", payloads.next()).await?;
        let meter = Meter::start(args)?;
        let spawn = |(writer, client): (usize, &Client)| {
            tokio::spawn(run_writer(
                client.clone(),
                operation.clone(),
                writer,
                payloads.clone(),
                meter.samples(),
            ))
        };
        let tasks: Vec<_> = (0..writers).zip(clients.iter().cycle()).map(spawn).collect();
        let mut samples = Vec::new();
        for task in tasks {
            samples.push(task.await??);
        }
        meter.finish(samples)
    })
}

async fn run_writer(
    client: Client,
    operation: String,
    writer: usize,
    mut payloads: Payloads,
    mut samples: Samples,
) -> Result<Samples> {
    let key = format!("load/{writer}");
    loop {
        let sent_at = Instant::now();
        match operation.as_str() {
            "put" => client.put(&key, payloads.next()).await?,
            "linearizable" | "stale" => {
                // `RangeRequest`: 1 is the key, and 7 is `serializable`. `RangeResponse`: 2 is `kvs`.
                let range = Fields::default().bytes(1, b"read").varint(7, u64::from(operation == "stale"));
                client.call("KV/Range", &range).await?.message_at(2).ok_or("the key is missing")?;
            }
            _ => return Err(format!("there is no operation {operation:?}").into()),
        }
        if !samples.record_ack(sent_at, 1) {
            return Ok(samples);
        }
    }
}

/// Waits until all nodes respond and one of them is the leader. Returns the leader's address.
async fn find_leader(nodes: &[SocketAddr]) -> Result<SocketAddr> {
    let find = async || -> Result<SocketAddr> {
        let mut leader = None;
        for node in nodes {
            let status = Client::connect(*node).await?.call("Maintenance/Status", &Fields::default()).await?;
            // `StatusResponse`: 1 is the header, in which 2 is the node's member ID, and 4 is the leader's member ID.
            let member_id = status.message_at(1).and_then(|header| header.varint_at(2));
            leader = leader.or((member_id.is_some() && member_id == status.varint_at(4)).then_some(*node));
        }
        leader.ok_or("no node is the leader".into())
    };
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        match find().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(20)).await,
            result => return result.map_err(|error| format!("etcd has not started: {error}").into()),
        }
    }
}

/// An HTTP/2 connection to etcd, shared by all clones.
#[derive(Clone)]
struct Client(SendRequest<Bytes>);

impl Client {
    async fn connect(node: SocketAddr) -> Result<Client> {
        let stream = tokio::net::TcpStream::connect(node).await?;
        stream.set_nodelay(true)?;
        let mut settings = h2::client::Builder::new();
        settings.initial_window_size(4 << 20).initial_connection_window_size(64 << 20);
        let (requests, connection) = settings.handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Client(requests))
    }

    async fn put(&self, key: &str, value: &[u8]) -> Result<()> {
        // `PutRequest`: 1 is the key, and 2 is the value.
        self.call("KV/Put", &Fields::default().bytes(1, key.as_bytes()).bytes(2, value)).await.map(drop)
    }

    /// Makes a unary call: one request and one response.
    async fn call(&self, method: &str, request: &Fields) -> Result<Fields> {
        let mut call = self.open(method).await?;
        call.send(request, END_STREAM)?;
        let response = call.receive().await?;
        match call.body().await?.trailers().await? {
            Some(trailers) if trailers.get("grpc-status").is_some_and(|status| status == "0") => Ok(response),
            trailers => Err(format!("{method} has failed: {trailers:?}").into()),
        }
    }

    /// Starts a call, without sending a message yet.
    async fn open(&self, method: &str) -> Result<Call> {
        let request = http::Request::post(format!("http://localhost/etcdserverpb.{method}"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers").body(())?;
        let (response, requests) = self.0.clone().ready().await?.send_request(request, KEEP_OPEN)?;
        Ok(Call { requests, response, body: None, input: BytesMut::new() })
    }
}

/// A gRPC call. Each message has a prefix of 5 bytes: a zero byte (not compressed), and its length as a big-endian
/// `u32`.
struct Call {
    requests: SendStream<Bytes>,
    response: ResponseFuture,
    body: Option<RecvStream>,
    /// Received bytes that do not form a complete message yet.
    input: BytesMut,
}

impl Call {
    fn send(&mut self, message: &Fields, end_of_stream: bool) -> Result<()> {
        let mut data = [&[0][..], &message.0.compute_size().to_be_bytes()].concat();
        message.0.write_to_vec(&mut data)?;
        Ok(self.requests.send_data(data.into(), end_of_stream)?)
    }

    async fn receive(&mut self) -> Result<Fields> {
        loop {
            if let Some(end) = self.input.get(1..5).map(|mut length| 5 + length.get_u32() as usize)
                && end <= self.input.len()
            {
                return Ok(Fields(Empty::parse_from_bytes(&self.input.split_to(end)[5..])?));
            }
            let body = self.body().await?;
            let data = body.data().await.ok_or("etcd ended a call without a response")??;
            body.flow_control().release_capacity(data.len())?;
            self.input.extend_from_slice(&data);
        }
    }

    /// Returns the body of the response. The first call waits for the response headers.
    async fn body(&mut self) -> Result<&mut RecvStream> {
        if self.body.is_none() {
            let (head, body) = (&mut self.response).await?.into_parts();
            if let Some(reason) = head.headers.get("grpc-message") {
                return Err(format!("etcd rejected a call: {reason:?}").into());
            }
            self.body = Some(body);
        }
        Ok(self.body.as_mut().expect("the body was set above"))
    }
}

/// A protobuf message without a schema: all its fields are stored as the unknown fields of an `Empty`. As usual in
/// protobuf, an integer field that is zero is absent.
#[derive(Default)]
struct Fields(Empty);

impl Fields {
    fn bytes(mut self, field: u32, value: &[u8]) -> Fields {
        self.0.unknown_fields.add_length_delimited(field, value.to_vec());
        self
    }

    fn varint(mut self, field: u32, value: u64) -> Fields {
        self.0.unknown_fields.add_varint(field, value);
        self
    }

    fn varint_at(&self, field: u32) -> Option<u64> {
        self.0.unknown_fields.get(field)?.varint.first().copied()
    }

    fn message_at(&self, field: u32) -> Option<Fields> {
        Empty::parse_from_bytes(self.0.unknown_fields.get(field)?.length_delimited.first()?).ok().map(Fields)
    }
}
