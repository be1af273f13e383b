//! A target that runs an engine's shard on the load generator's own thread.
//!
//! Requests and responses pass through an in-memory transport during the shard's ticks. There is no cross-thread queue
//! and no wake-up, so the results show the cost of the engine alone. They are comparable with the raw baseline, which
//! also does its I/O on the load generator's thread.

use super::{RoundRobin, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::cell::RefCell;
use core::time::Duration;
use std::net::SocketAddr;
use std::rc::Rc;
use tidelog::config::Config;
use tidelog::embedded::no_machines;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::request::{Request, Response, Write};
use tidelog::internal::transport::{
    ClientRef, ClientTransport, LookupId, MembershipTransport, PeerMessage, PeerShard, PeerTransport,
    Transport, TransportEvent,
};
use tidelog::internal::wal_epochs::PeerEpochs;
use tidelog::internal::{InboxReceiver, Node, Options, TickOutcome};
use tidelog_io::{Completion, DirectoryLock, Io, Wait, lock_directory};
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The timeout for stopping the node.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests and results that pass between the load and the shard.
#[derive(Debug, Default)]
struct Mailbox {
    requests: Vec<(u64, Request)>,
    results: Vec<RecordResult>,
}

/// The shard's end of the mailbox. The node has no peers, so the methods for peers and membership do nothing.
struct MailboxTransport(Rc<RefCell<Mailbox>>);

impl Transport for MailboxTransport {
    fn start(&mut self, _: &mut dyn Io, _: Hello) -> Result<Option<SocketAddr>, tidelog::EngineError> {
        Ok(None)
    }
    fn complete(&mut self, _: &mut dyn Io, _: Completion, _: &mut Vec<TransportEvent>) {}
    fn tick(&mut self, _: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        let requests = &mut self.0.borrow_mut().requests;
        events.extend(requests.drain(..).map(|(tag, request)| TransportEvent::Request {
            client: ClientRef { connection: 0, request: tag },
            request,
        }));
    }
    fn deadline(&self) -> Option<Monotonic> {
        None
    }
    fn flush(&mut self, _: &mut dyn Io) {}
}

impl PeerTransport for MailboxTransport {
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: tidelog::internal::transport::ShardHeartbeat) {}
    fn send_capacity(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
}

impl ClientTransport for MailboxTransport {
    fn respond(&mut self, client: ClientRef, response: Response) {
        let outcome = match response {
            Ok(_) => Outcome::Acked,
            Err(error) => outcome_of(&error.into()),
        };
        self.0.borrow_mut().results.push(RecordResult { tag: client.request, outcome });
    }
}

impl MembershipTransport for MailboxTransport {
    fn restore_peer_epochs(&mut self, _: PeerEpochs) {}
    fn update_hello(&mut self, _: &mut dyn Io, _: Hello) {}
    fn record_durable(&mut self, _: u64, _: u64) {}
    fn set_address_book(&mut self, _: &mut dyn Io, _: &AddressBook) {}
    fn probe(&mut self, _: &mut dyn Io, _: LookupId, _: tidelog::reads::Address) {}
    fn report_violation(&mut self, _: &mut dyn tidelog_io::Io, _: NodeId, _: PartitionId, _: &str) {}
    fn on_excluded(&mut self, _: &mut dyn tidelog_io::Io) {}
}

/// An engine whose shard runs on the load generator's thread.
pub struct InlineTarget {
    node: Node,
    io: Box<dyn Io>,
    mailbox: Rc<RefCell<Mailbox>>,
    partitions: RoundRobin<PartitionId>,
    /// The time at which the node needs its next tick.
    next_tick_at: Monotonic,
    /// Declared last, so that the lock is released after everything else is dropped.
    _lock: DirectoryLock,
}

impl InlineTarget {
    /// Opens a single node on this thread.
    ///
    /// # Errors
    /// If the node cannot be opened.
    pub fn open(config: &Config) -> Result<InlineTarget, BenchError> {
        let lock = lock_directory(&config.node.data_dir).map_err(|e| BenchError::Target(e.to_string()))?;
        let mut io = tidelog::hosting::io_plan(config).open()?;
        let mailbox = Rc::new(RefCell::new(Mailbox::default()));
        let transport = Box::new(MailboxTransport(Rc::clone(&mailbox)));
        let node =
            Node::open(&mut *io, Options::from(config), transport, InboxReceiver::detached(), no_machines())?;
        let next_tick_at = io.clock().now;
        let partitions = RoundRobin::new((0..config.cluster.partitions).map(PartitionId));
        Ok(InlineTarget { node, io, mailbox, partitions, next_tick_at, _lock: lock })
    }
}

impl Target for InlineTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let payload_crc = tidelog_types::checksum(&payload);
        let partition = *self.partitions.next();
        let request = Request::Write(Write::Append {
            partition,
            session: None,
            conditions: None,
            batch: payload.into(),
            payload_crc,
            principal: tidelog_types::PrincipalId::NONE,
        });
        self.mailbox.borrow_mut().requests.push((tag, request));
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        loop {
            let wait = if self.mailbox.borrow().requests.is_empty() {
                // The back-end has its own clock, so convert the deadline by way of the remaining time.
                let io_deadline = self.io.clock().now.after(deadline.since(clock::now()));
                Wait::Until(self.next_tick_at.min(io_deadline))
            } else {
                Wait::No
            };
            match self.node.tick(&mut *self.io, wait)? {
                TickOutcome::WakeAt(wake_at) => self.next_tick_at = wake_at,
                TickOutcome::Stopped => {
                    return Err(BenchError::Target("the shard stopped unexpectedly".into()));
                }
            }
            results.append(&mut self.mailbox.borrow_mut().results);
            if !results.is_empty() || clock::now() >= deadline {
                return Ok(());
            }
        }
    }

    fn batches(&mut self) -> Option<u64> {
        // Sync markers are batches without records, so they do not count.
        self.node
            .shard()
            .wal()
            .map(|wal| wal.stats())
            .map(|stats| stats.batches.saturating_sub(stats.markers))
    }

    fn close(mut self: Box<Self>) -> Result<(), BenchError> {
        self.node.stop();
        let deadline = clock::now().after(STOP_TIMEOUT);
        let mut wait = Wait::No;
        while clock::now() < deadline {
            match self.node.tick(&mut *self.io, wait)? {
                TickOutcome::WakeAt(wake_at) => wait = Wait::Until(wake_at),
                TickOutcome::Stopped => return Ok(()),
            }
        }
        Err(BenchError::Target("the shard did not stop".into()))
    }
}
