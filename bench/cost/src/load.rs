//! The writers of a benchmark case: futures in the process of a single embedded node, or a client of a cluster.
//!
//! The load runs in rounds, in each of which every writer appends one record and waits for it. Only the work inside
//! `measure` counts towards the cost.

use crate::case::{AppendFeature, CostCase, LOG};
use crate::meter::measure;
use bytes::Bytes;
use std::collections::VecDeque;
use std::iter::Cycle;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::hosting::{AlignedBuf, BufferPool};
use tidelog::internal::engine::{Handles, command_channel};
use tidelog::internal::request::Reply;
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Node, Options, TickOutcome};
use tidelog::{Appended, Batch, Partition, PartitionId, Pending};
use tidelog_io::{Io, Wait};
use tidelog_metadata::{Command, Outcome};
use tidelog_net::{ClientOptions, ClientRequest};
use tidelog_testing::internal::BareClient;
use tidelog_types::{
    AppendOptions, Fence, LogId, Monotonic, ResourceId, Sequence, SessionId, SessionKey, SessionRef,
};

/// The longest wait for a node to open, or for a cluster to elect its leaders.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs one tick of a node, and returns when the next tick is due.
fn tick(node: &mut Node, io: &mut dyn Io, wait: Wait) -> Monotonic {
    match measure(|| node.tick(io, wait)).expect("the node runs without faults") {
        TickOutcome::WakeAt(deadline) => deadline,
        TickOutcome::Stopped => unreachable!("the benchmark does not stop a node"),
    }
}

/// Ticks a node until a setup call has completed.
fn run_to_completion<T>(node: &mut Node, io: &mut dyn Io, handles: &Handles, mut call: Pending<T>) -> T {
    let mut wait = Wait::No;
    loop {
        if let Poll::Ready(result) = Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())) {
            return result.expect("the setup succeeds");
        }
        let next_tick = tick(node, io, wait);
        // The API handles have timers of their own, which fire only when they are given the time.
        wait = Wait::Until(
            handles.set_time(io.clock().now).map_or(next_tick, |next_timer| next_timer.min(next_tick)),
        );
    }
}

/// Returns the keys of the sessions that a case needs in its first partition: one key per writer, or none.
fn session_keys(case: CostCase) -> impl Iterator<Item = SessionKey> {
    let sessions = if case.feature == AppendFeature::Session { case.writers } else { 0 };
    (1..=sessions).map(|writer| SessionKey(writer.into()))
}

/// An endless source of a case's records.
struct Records {
    /// The indexes of the log's partitions, round-robin.
    partitions: Cycle<Range<usize>>,
    payload: Bytes,
    /// The session and the last sequence number of each writer, if the writers have sessions.
    sessions: Vec<SessionRef>,
    /// The fencing token that every append carries, if the case uses one.
    fence: Option<Fence>,
}

impl Records {
    fn new(case: CostCase, sessions: impl Iterator<Item = SessionId>) -> Records {
        // The payload is page-aligned, so that the node can write a large payload without copying it.
        let buffer: &'static AlignedBuf =
            Box::leak(BufferPool::new(0).take_zeroed(case.payload_bytes).into());
        Records {
            partitions: (0..case.partitions as usize).cycle(),
            payload: Bytes::from_static(&buffer[..case.payload_bytes]),
            sessions: sessions.map(|session| SessionRef { session, sequence: Sequence(0) }).collect(),
            fence: (case.feature == AppendFeature::Fence)
                .then_some(Fence { resource: ResourceId::numbered(1), token: 1 }),
        }
    }

    /// Returns the next append of a writer, with the index of its partition within the log.
    fn next(&mut self, writer: u64) -> (usize, AppendOptions, Batch) {
        let mut options = AppendOptions::new();
        options.fence = self.fence;
        if let Some(session) = self.sessions.get_mut(writer as usize) {
            session.sequence.0 += 1;
            options.session = Some(*session);
        }
        let partition_index = self.partitions.next().expect("a case has partitions");
        (partition_index, options, Batch::from(self.payload.clone()).in_place())
    }
}

/// A single node and its writers, on one thread. The writers' calls to the public API are counted.
pub(crate) struct EmbeddedLoad<I> {
    node: Node,
    io: I,
    partitions: Vec<Partition>,
    records: Records,
    pending: VecDeque<Pending<Appended>>,
}

impl<I: Io> EmbeddedLoad<I> {
    /// Opens the node, and creates the log.
    pub(crate) fn open(case: CostCase, mut io: I, options: Options) -> EmbeddedLoad<I> {
        let (handle_factory, commands) = command_channel(options.limits.inbox, io.waker());
        let mut node = Node::open(&mut io, options, Box::new(NoTransport), commands, case.state_machines())
            .expect("the node opens in an empty directory");
        let handles = handle_factory.handles();
        let mut wait = Wait::No;
        let deadline = io.clock().now.after(TIMEOUT);
        // Tick until the node leads all of its partitions, and has committed and applied their logs.
        while !node.shard().is_settled() {
            assert!(io.clock().now < deadline, "the node becomes the leader within {TIMEOUT:?}");
            wait = Wait::Until(tick(&mut node, &mut io, wait));
        }
        handles.set_time(io.clock().now);
        let log = run_to_completion(
            &mut node,
            &mut io,
            &handles,
            handles.cluster().create_log(LOG, case.log_options()),
        );
        let partitions = Vec::from_iter(log.partitions());
        let session_requests = Vec::from_iter(session_keys(case).map(|key| partitions[0].open_session(key)));
        let sessions = session_requests
            .into_iter()
            .map(|request| run_to_completion(&mut node, &mut io, &handles, request));
        let records = Records::new(case, sessions);
        EmbeddedLoad { node, io, partitions, records, pending: VecDeque::new() }
    }

    /// Appends `records` records and waits for their acknowledgements. With 0 records, it runs one idle tick instead.
    ///
    /// An executor polls a future when it starts and when it is woken. To cost the same, this function polls each
    /// future once, and then the oldest pending futures after each tick.
    pub(crate) fn round(&mut self, records: u64) {
        if records == 0 {
            tick(&mut self.node, &mut self.io, Wait::No);
            return;
        }
        let mut cx = Context::from_waker(Waker::noop());
        measure(|| {
            for writer in 0..records {
                let (partition_index, options, payload) = self.records.next(writer);
                let mut pending = self.partitions[partition_index].append_with(options, payload);
                assert!(Pin::new(&mut pending).poll(&mut cx).is_pending(), "the node accepts the record");
                self.pending.push_back(pending);
            }
        });
        let mut wait = Wait::No;
        while !self.pending.is_empty() {
            wait = Wait::Until(tick(&mut self.node, &mut self.io, wait));
            measure(|| {
                while let Some(oldest) = self.pending.front_mut()
                    && let Poll::Ready(result) = Pin::new(oldest).poll(&mut cx)
                {
                    result.expect("every record is acknowledged");
                    self.pending.pop_front();
                }
            });
        }
    }
}

/// The nodes to which a [`RemoteLoad`] connects. They are either simulated, or run on threads of their own.
pub(crate) trait RemoteNodes {
    /// Runs until the client has no request in flight.
    fn complete_requests(&mut self, client: &mut BareClient);

    /// Gives the nodes time for their elections.
    fn wait_for_elections(&mut self, client: &mut BareClient);
}

/// A client whose writers are assigned to its connections round-robin. The client's own work is not counted.
pub(crate) struct RemoteLoad {
    pub(crate) client: BareClient,
    pub(crate) partitions: Vec<PartitionId>,
    records: Records,
    connections: u32,
}

impl RemoteLoad {
    /// Connects, creates the log, and opens the sessions.
    pub(crate) fn open(
        case: CostCase,
        io: Box<dyn Io>,
        addresses: Vec<SocketAddr>,
        nodes: &mut dyn RemoteNodes,
    ) -> RemoteLoad {
        let options = ClientOptions::new(addresses).timeout(TIMEOUT).connections_per_node(case.connections);
        let mut client = BareClient::new(io, options);
        let create = Command::create_log(LogId(1), LOG, case.log_spec());
        // Retry until the cluster is ready to create the log.
        let log = loop {
            nodes.wait_for_elections(&mut client);
            let replies = exchange(&mut client, nodes, [ClientRequest::command(&create)]);
            let [Reply::Appended { results, .. }] = &replies[..] else {
                panic!("unexpected replies to the creation of the log: {replies:?}")
            };
            match results.last().as_deref().ok().and_then(Outcome::decode) {
                Some(Outcome::Log(view)) => break view.info,
                Some(Outcome::NotYet(_)) | None => {}
                Some(other) => panic!("the log was not created: {other:?}"),
            }
        };
        nodes.wait_for_elections(&mut client);
        let partitions = Vec::from_iter(log.partitions.iter());
        let session_requests = session_keys(case).map(|key| ClientRequest::open_session(partitions[0], key));
        let sessions = exchange(&mut client, nodes, session_requests).into_iter().map(|reply| match reply {
            Reply::SessionOpened { session, .. } => session,
            other => panic!("opening a session returned {other:?}"),
        });
        RemoteLoad {
            client,
            partitions,
            records: Records::new(case, sessions),
            connections: case.connections,
        }
    }

    /// Appends `records` records and waits for their acknowledgements. Returns the replies, including those to
    /// requests that were already in flight.
    pub(crate) fn round(&mut self, records: u64, nodes: &mut dyn RemoteNodes) -> Vec<Reply> {
        // Each lane has its own connection to the node.
        let appends = (0..records).map(|writer| {
            let (partition_index, options, payload) = self.records.next(writer);
            ClientRequest::append_with(self.partitions[partition_index], options, payload)
                .on_lane(writer as u32 % self.connections)
        });
        exchange(&mut self.client, nodes, appends)
    }
}

/// Sends requests together, and returns their replies.
pub(crate) fn exchange(
    client: &mut BareClient,
    nodes: &mut dyn RemoteNodes,
    requests: impl IntoIterator<Item = ClientRequest>,
) -> Vec<Reply> {
    for (tag, request) in (0..).zip(requests) {
        assert!(client.submit(request, tag), "the client's queue has room for all requests of a round");
    }
    nodes.complete_requests(client);
    client.finished.drain(..).map(|completion| completion.result.expect("every request succeeds")).collect()
}
