//! The writers: futures beside a single node, or a client of a cluster.

use crate::cell::{AppendFeature, CostCase, LOG};
use crate::meter::product;
use bytes::Bytes;
use std::collections::VecDeque;
use std::iter::Cycle;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::hosting::{AlignedBuf, BufferPool};
use tidelog::internal::engine::{Handles, commands};
use tidelog::internal::request::Reply;
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Node, Options, Turn};
use tidelog::{Appended, Batch, Partition, PartitionId, Pending};
use tidelog_io::{Io, Wait};
use tidelog_metadata::{Command, LogSpec, Outcome};
use tidelog_net::{ClientOptions, ClientRequest};
use tidelog_testing::internal::BareClient;
use tidelog_types::{
    AppendOptions, Fence, LogId, Monotonic, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
};

/// The longest wait for a node to open, or for a cluster to elect its leaders.
const PATIENCE: Duration = Duration::from_secs(120);

/// One turn of a node. Returns the time of its next one.
fn turn(node: &mut Node, io: &mut dyn Io, wait: Wait) -> Monotonic {
    match product(|| node.turn(io, wait)).expect("the node runs without faults") {
        Turn::Until(deadline) => deadline,
        Turn::Stopped => unreachable!("the benchmark does not stop a node"),
    }
}

/// Turns a node until a call of the set-up has ended.
fn finish<T>(node: &mut Node, io: &mut dyn Io, handles: &Handles, mut call: Pending<T>) -> T {
    let mut wait = Wait::No;
    loop {
        if let Poll::Ready(result) = Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())) {
            return result.expect("the set-up succeeds");
        }
        let next = turn(node, io, wait);
        wait = Wait::Until(handles.set_time(io.clock().now).map_or(next, |timer| timer.min(next)));
    }
}

/// The keys of the sessions that a cell needs in its first partition.
fn session_keys(cell: CostCase) -> impl Iterator<Item = SessionKey> {
    let sessions = if cell.feature == AppendFeature::Session { cell.writers } else { 0 };
    (1..=sessions).map(|writer| SessionKey(writer.into()))
}

/// The records of a cell, without end.
struct Records {
    partitions: Cycle<Range<usize>>,
    payload: Bytes,
    /// The last append of each writer, if the writers have sessions.
    sessions: Vec<SessionRef>,
    fence: Option<Fence>,
}

impl Records {
    fn new(cell: CostCase, sessions: impl Iterator<Item = SessionId>) -> Records {
        let buffer: &'static AlignedBuf =
            Box::leak(BufferPool::new(0).take_zeroed(cell.payload_bytes).into());
        Records {
            partitions: (0..cell.partitions as usize).cycle(),
            payload: Bytes::from_static(&buffer[..cell.payload_bytes]),
            sessions: sessions.map(|session| SessionRef { session, sequence: Sequence(0) }).collect(),
            fence: (cell.feature == AppendFeature::Fence)
                .then_some(Fence { resource: ResourceId::own(1), token: 1 }),
        }
    }

    /// The next append of a writer, with the number of its partition in the log.
    fn next(&mut self, writer: u64) -> (usize, AppendOptions, Batch) {
        let mut options = AppendOptions::new();
        options.fence = self.fence;
        if let Some(last) = self.sessions.get_mut(writer as usize) {
            last.sequence.0 += 1;
            options.session = Some(*last);
        }
        let number = self.partitions.next().expect("a cell has partitions");
        (number, options, Batch::from(self.payload.clone()).in_place())
    }
}

/// A single node and its writers, on one thread. The calls of the writers into the handle are counted.
pub(crate) struct EmbeddedLoad<I> {
    node: Node,
    io: I,
    partitions: Vec<Partition>,
    records: Records,
    pending: VecDeque<Pending<Appended>>,
}

impl<I: Io> EmbeddedLoad<I> {
    /// Opens the node, and creates the log.
    pub(crate) fn open(cell: CostCase, mut io: I, options: Options) -> EmbeddedLoad<I> {
        let (handing, commands) = commands(options.limits.inbox, io.waker());
        let mut node = Node::open(&mut io, options, Box::new(NoTransport), commands, cell.machines())
            .expect("the node opens in an empty directory");
        let handles = handing.handles();
        let (mut wait, late) = (Wait::No, io.clock().now.after(PATIENCE));
        while !node.shard().is_settled() {
            assert!(io.clock().now < late, "the node leads within {PATIENCE:?}");
            wait = Wait::Until(turn(&mut node, &mut io, wait));
        }
        handles.set_time(io.clock().now);
        let log = finish(&mut node, &mut io, &handles, handles.cluster().create_log(LOG, cell.log_options()));
        let partitions = Vec::from_iter(log.partitions());
        let openings = Vec::from_iter(session_keys(cell).map(|key| partitions[0].open_session(key)));
        let sessions = openings.into_iter().map(|opening| finish(&mut node, &mut io, &handles, opening));
        let records = Records::new(cell, sessions);
        EmbeddedLoad { node, io, partitions, records, pending: VecDeque::new() }
    }

    /// Appends so many records and waits for them. An executor polls a future when it begins and when it is
    /// woken. This does the same, and polls the oldest one after each turn.
    pub(crate) fn round(&mut self, records: u64) {
        if records == 0 {
            turn(&mut self.node, &mut self.io, Wait::No);
            return;
        }
        let mut cx = Context::from_waker(Waker::noop());
        product(|| {
            for writer in 0..records {
                let (number, options, payload) = self.records.next(writer);
                let mut pending = self.partitions[number].append_with(options, payload);
                assert!(Pin::new(&mut pending).poll(&mut cx).is_pending(), "the node takes the record");
                self.pending.push_back(pending);
            }
        });
        let mut wait = Wait::No;
        while !self.pending.is_empty() {
            wait = Wait::Until(turn(&mut self.node, &mut self.io, wait));
            product(|| {
                while let Some(oldest) = self.pending.front_mut()
                    && let Poll::Ready(answer) = Pin::new(oldest).poll(&mut cx)
                {
                    answer.expect("every record is acknowledged");
                    self.pending.pop_front();
                }
            });
        }
    }
}

/// The nodes that a [`RemoteLoad`] reaches.
pub(crate) trait RemoteNodes {
    /// Returns when the client has no request in flight.
    fn answer(&mut self, client: &mut BareClient);

    /// Gives the nodes time for their elections.
    fn settle(&mut self, client: &mut BareClient);
}

/// A client whose writers take its connections in turn. Its work is not counted.
pub(crate) struct RemoteLoad {
    client: BareClient,
    partitions: Vec<PartitionId>,
    records: Records,
    connections: u32,
}

impl RemoteLoad {
    /// Creates the log.
    pub(crate) fn open(
        cell: CostCase,
        io: Box<dyn Io>,
        addresses: Vec<SocketAddr>,
        nodes: &mut dyn RemoteNodes,
    ) -> RemoteLoad {
        let options = ClientOptions::new(addresses).timeout(PATIENCE).connections_per_node(cell.connections);
        let mut client = BareClient::new(io, options);
        let spec = LogSpec { partitions: cell.partitions as u32, ..LogSpec::default() };
        let create = Command::create_log(LogId(1), LOG, spec);
        let log = loop {
            nodes.settle(&mut client);
            let replies = exchange(&mut client, nodes, [ClientRequest::command(&create)]);
            let [Reply::Appended { result, .. }] = &replies[..] else { panic!("a command got {replies:?}") };
            match result.as_deref().ok().and_then(Outcome::decode) {
                Some(Outcome::Log(view)) => break view.info,
                Some(Outcome::NotYet(_)) | None => {}
                Some(other) => panic!("the log was not created: {other:?}"),
            }
        };
        nodes.settle(&mut client);
        let partitions = Vec::from_iter(log.partitions.iter());
        let openings = session_keys(cell).map(|key| ClientRequest::open_session(partitions[0], key));
        let sessions = exchange(&mut client, nodes, openings).into_iter().map(|reply| match reply {
            Reply::SessionOpened { session, .. } => session,
            other => panic!("the opening of a session got {other:?}"),
        });
        RemoteLoad {
            client,
            partitions,
            records: Records::new(cell, sessions),
            connections: cell.connections,
        }
    }

    /// Appends so many records and waits for them.
    pub(crate) fn round(&mut self, records: u64, nodes: &mut dyn RemoteNodes) {
        let appends = (0..records).map(|writer| {
            let (number, options, payload) = self.records.next(writer);
            ClientRequest::append_with(self.partitions[number], options, payload)
                .on_lane(writer as u32 % self.connections)
        });
        exchange(&mut self.client, nodes, appends);
    }
}

/// Sends requests together, and returns their replies.
fn exchange(
    client: &mut BareClient,
    nodes: &mut dyn RemoteNodes,
    requests: impl IntoIterator<Item = ClientRequest>,
) -> Vec<Reply> {
    for (tag, request) in (0..).zip(requests) {
        assert!(client.submit(request, tag), "the client has room for a round");
    }
    nodes.answer(client);
    client.done.drain(..).map(|done| done.result.expect("every request succeeds")).collect()
}
