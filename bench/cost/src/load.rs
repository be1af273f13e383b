//! The writers: futures beside a single node, or a client of a cluster.

use crate::cell::CostCase;
use crate::meter::product;
use bytes::Bytes;
use std::collections::VecDeque;
use std::iter::Cycle;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog::internal::engine::commands;
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Node, Options, Turn};
use tidelog::{AlignedBuf, Appended, Batch, BufferPool, Partition, PartitionId, Pending, no_machines};
use tidelog_io::{Io, Wait};
use tidelog_net::{ClientOptions, ClientRequest};
use tidelog_testing::internal::BareClient;
use tidelog_types::Monotonic;

/// The longest wait for a node to open, or for a cluster to elect its leaders.
const PATIENCE: Duration = Duration::from_secs(120);

/// One turn of a node. Returns the time of its next one.
fn turn(node: &mut Node, io: &mut dyn Io, wait: Wait) -> Monotonic {
    match product(|| node.turn(io, wait)).expect("the node runs without faults") {
        Turn::Until(deadline) => deadline,
        Turn::Stopped => unreachable!("the benchmark does not stop a node"),
    }
}

/// The records of a cell, without end.
struct Records {
    partitions: Cycle<Range<u64>>,
    payload: Bytes,
}

impl Records {
    fn new(cell: CostCase) -> Records {
        let buffer: &'static AlignedBuf =
            Box::leak(BufferPool::new(0).take_zeroed(cell.payload_bytes).into());
        Records {
            partitions: (0..cell.partitions).cycle(),
            payload: Bytes::from_static(&buffer[..cell.payload_bytes]),
        }
    }

    fn next(&mut self) -> (PartitionId, Batch) {
        (
            PartitionId(self.partitions.next().expect("a cell has partitions")),
            Batch::from(self.payload.clone()).in_place(),
        )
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
    /// Opens the node, and waits until it leads.
    pub(crate) fn open(cell: CostCase, mut io: I, options: Options) -> EmbeddedLoad<I> {
        let (handing, commands) = commands(options.limits.inbox, io.waker());
        let mut node = Node::open(&mut io, options, Box::new(NoTransport), commands, no_machines())
            .expect("the node opens in an empty directory");
        let handles = handing.handles();
        let (mut wait, late) = (Wait::No, io.clock().now.after(PATIENCE));
        while !node.shard().is_settled() {
            assert!(io.clock().now < late, "the node leads within {PATIENCE:?}");
            wait = Wait::Until(turn(&mut node, &mut io, wait));
        }
        let partitions = (0..cell.partitions).map(|id| handles.partition_by_id(PartitionId(id))).collect();
        EmbeddedLoad { node, io, partitions, records: Records::new(cell), pending: VecDeque::new() }
    }

    /// Appends so many records and waits for them. An executor polls a future when it begins and when it is
    /// woken. This does the same, and polls the oldest one after each turn.
    pub(crate) fn round(&mut self, records: u64) {
        let mut cx = Context::from_waker(Waker::noop());
        product(|| {
            for _ in 0..records {
                let (partition, payload) = self.records.next();
                let mut pending = self.partitions[partition.0 as usize].append(payload);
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

/// A client whose writers take its connections in turn. Its work is not counted.
pub(crate) struct RemoteLoad {
    client: BareClient,
    records: Records,
    connections: u32,
}

impl RemoteLoad {
    pub(crate) fn new(cell: CostCase, io: Box<dyn Io>, addresses: Vec<SocketAddr>) -> RemoteLoad {
        let options = ClientOptions::new(addresses).timeout(PATIENCE).connections_per_node(cell.connections);
        RemoteLoad {
            client: BareClient::new(io, options),
            records: Records::new(cell),
            connections: cell.connections,
        }
    }

    /// Submits so many records. The next turn sends them.
    pub(crate) fn begin_round(&mut self, records: u64) {
        for tag in 0..records {
            let (partition, payload) = self.records.next();
            let request = ClientRequest::append(partition, payload).on_lane(tag as u32 % self.connections);
            assert!(self.client.submit(request, tag), "the client has room for a round");
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.client.core.in_flight() > 0
    }

    /// One turn of the client. Returns the time of its next one.
    pub(crate) fn turn(&mut self, wait: Wait) -> Option<Monotonic> {
        let next = self.client.turn(wait);
        for done in self.client.done.drain(..) {
            done.result.expect("every record is acknowledged");
        }
        next
    }
}
