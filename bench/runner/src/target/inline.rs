//! Target: an engine whose shard runs on the thread of the load generator.
//!
//! Requests and answers pass through a transport, within the turns of the shard. There is no queue between
//! threads and no wake-up, so the figures show the cost of the engine alone. They can be compared with the
//! raw baseline, whose writers also run on its own thread.

use super::{Rotation, outcome_of};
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
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::request::{Request, Response, Write};
use tidelog::internal::transport::{ClientRef, PeerMessage, PeerShard, Transport, TransportEvent};
use tidelog::internal::{Commands, Node, Options, Turn};
use tidelog_io::{Completion, DirectoryLock, Io, Wait, lock_directory};
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The time-out of a stop.
const STOP_MAX: Duration = Duration::from_secs(30);

/// The requests and results that pass between the load and the shard.
#[derive(Debug, Default)]
struct Mailbox {
    requests: Vec<(u64, Request)>,
    done: Vec<RecordResult>,
}

/// The shard's end of the mailbox.
struct MailboxTransport(Rc<RefCell<Mailbox>>);

impl Transport for MailboxTransport {
    fn start(&mut self, _: &mut dyn Io, _: Hello) -> Result<Option<SocketAddr>, tidelog::EngineError> {
        Ok(None)
    }
    fn remember(&mut self, _: PeerOpenings) {}
    fn introduce(&mut self, _: &mut dyn Io, _: Hello) {}
    fn note_durable(&mut self, _: u64, _: u64) {}
    fn excluded(&mut self, _: &mut dyn tidelog_io::Io) {}
    fn report_violation(&mut self, _: &mut dyn tidelog_io::Io, _: NodeId, _: PartitionId, _: &str) {}
    fn follow(&mut self, _: &mut dyn Io, _: &AddressBook) {}
    fn seek(&mut self, _: &mut dyn Io, _: NodeId, _: tidelog::reads::Address) {}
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
    fn send(&mut self, _: NodeId, _: PeerMessage) -> bool {
        false
    }
    fn send_heartbeat(&mut self, _: PeerShard, _: tidelog::internal::transport::ShardHeartbeat) {}
    fn room(&self, _: NodeId, _: PartitionId) -> usize {
        0
    }
    fn respond(&mut self, client: ClientRef, response: Response) {
        let outcome = match response {
            Ok(_) => Outcome::Acked,
            Err(error) => outcome_of(&error.into()),
        };
        self.0.borrow_mut().done.push(RecordResult { tag: client.request, outcome });
    }
    fn flush(&mut self, _: &mut dyn Io) {}
}

/// An engine whose shard runs on the load generator's thread.
pub struct InlineTarget {
    node: Node,
    io: Box<dyn Io>,
    mailbox: Rc<RefCell<Mailbox>>,
    rotation: Rotation<PartitionId>,
    wanted: Monotonic,
    /// Released last.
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
        let desk = Box::new(MailboxTransport(Rc::clone(&mailbox)));
        let node = Node::open(&mut *io, Options::from(config), desk, Commands::none(), no_machines())?;
        let wanted = io.clock().now;
        let rotation = Rotation::new((0..config.cluster.partitions).map(PartitionId));
        Ok(InlineTarget { node, io, mailbox, rotation, wanted, _lock: lock })
    }
}

impl Target for InlineTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let payload_crc = tidelog_types::checksum(&payload);
        let partition = *self.rotation.next();
        let request = Request::Write(Write::Append {
            partition,
            session: None,
            conditions: None,
            batch: payload.into(),
            payload_crc,
            by: tidelog_types::PrincipalId::NONE,
        });
        self.mailbox.borrow_mut().requests.push((tag, request));
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        loop {
            let wait = if self.mailbox.borrow().requests.is_empty() {
                let until = self.io.clock().now.after(until.since(clock::now()));
                Wait::Until(self.wanted.min(until))
            } else {
                Wait::No
            };
            match self.node.turn(&mut *self.io, wait)? {
                Turn::Until(deadline) => self.wanted = deadline,
                Turn::Stopped => return Err(BenchError::Target("the shard stopped by itself".into())),
            }
            done.append(&mut self.mailbox.borrow_mut().done);
            if !done.is_empty() || clock::now() >= until {
                return Ok(());
            }
        }
    }

    fn batches(&mut self) -> Option<u64> {
        self.node
            .shard()
            .wal()
            .map(|wal| wal.stats())
            .map(|stats| stats.batches.saturating_sub(stats.markers))
    }

    fn close(mut self: Box<Self>) -> Result<(), BenchError> {
        self.node.stop();
        let limit = clock::now().after(STOP_MAX);
        let mut wait = Wait::No;
        while clock::now() < limit {
            match self.node.turn(&mut *self.io, wait)? {
                Turn::Until(deadline) => wait = Wait::Until(deadline),
                Turn::Stopped => return Ok(()),
            }
        }
        Err(BenchError::Target("the shard did not stop".into()))
    }
}
