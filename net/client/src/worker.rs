//! The client's thread, and the commands that handles send to it.

use crate::driver::Host;
use crate::leases::Keeper;
use crate::request_queue::Completed;
use crate::reserve::{Ask, Waiting};
use crate::{ClientCore, ClientError, ClientOptions, ClientRequest, Done};
use core::time::Duration;
use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use futures_channel::mpsc::UnboundedSender;
use futures_channel::oneshot;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use tidelog_connection::{Key, Slab};
use tidelog_io::{Completion, Io, IoClass, Wait, Waker};
use tidelog_protocol::Reply;
use tidelog_types::{Address, Monotonic, NodeId};

/// The shortest interval between two scans for dropped long polls, unless their limit is reached.
const CANCEL_EVERY: Duration = Duration::from_millis(100);

pub(crate) type Outcome = Result<Reply, ClientError>;

pub(crate) enum Command {
    One(ClientRequest, oneshot::Sender<Outcome>),
    Many(u64, Vec<(u64, ClientRequest)>),
    /// A caller waits for room.
    Reserve(Ask),
    /// An append with a reservation of `bytes`.
    Reserved {
        bytes: usize,
        request: ClientRequest,
        reply: oneshot::Sender<Outcome>,
    },
    /// Releases an unused reservation.
    GiveBack(usize),
    Open(u64, UnboundedSender<Vec<Completed>>),
    Shut(u64),
    Nodes(Sender<BTreeMap<NodeId, Address>>),
    Routing(Sender<crate::Routing>),
    Cluster(Sender<Option<u32>>),
    Partitions(Sender<Option<NonZeroU64>>),
}

enum Sink {
    One(oneshot::Sender<Outcome>),
    Queue { queue: u64, tag: u64 },
}

/// State that all handles share. After the last handle is dropped, the thread ends once all requests in flight are
/// done, except long polls.
pub(crate) struct Shared {
    pub(crate) commands: Option<Sender<Command>>,
    pub(crate) waker: Waker,
    /// The number of queues opened so far.
    pub(crate) queues: AtomicU64,
    /// The cluster's tag, cached on first use.
    pub(crate) cluster: OnceLock<u32>,
    /// The cluster's number of partitions, cached on first use.
    pub(crate) partitions: OnceLock<NonZeroU64>,
    pub(crate) thread: Option<JoinHandle<()>>,
    /// Keeps the leases, if there are any.
    pub(crate) keeper: Mutex<Weak<Keeper>>,
    pub(crate) host: Host,
}

impl Shared {
    pub(crate) fn send(&self, command: Command) {
        // The thread outlives every handle. If it panics, results do not come, and waiters see that.
        if let Some(commands) = &self.commands {
            drop(commands.send(command));
        }
        self.wake();
    }

    /// Asks the client's thread and blocks until it answers. None if there is no such thread.
    pub(crate) fn ask<T>(&self, command: fn(Sender<T>) -> Command) -> Option<T> {
        self.thread.as_ref()?;
        let (reply, answer) = bounded(1);
        self.send(command(reply));
        answer.recv().ok()
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.commands = None;
        self.waker.wake();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

/// The client's thread.
pub(crate) struct Worker {
    io: Box<dyn Io>,
    core: ClientCore,
    inbox: Receiver<Command>,
    /// The destination of each request's result, and whether the request is a long poll.
    sinks: Slab<(Sink, bool)>,
    queues: BTreeMap<u64, UnboundedSender<Vec<Completed>>>,
    batches: BTreeMap<u64, Vec<Completed>>,
    completions: Vec<Completion>,
    done: Vec<Done>,
    /// Callers who wait for room.
    waiting: Waiting,
    /// The time of the last search for long polls that were dropped.
    cancelled_at: Monotonic,
    /// Whether all handles were dropped.
    closed: bool,
}

impl Worker {
    pub(crate) fn new(io: Box<dyn Io>, options: ClientOptions, inbox: Receiver<Command>) -> Worker {
        Worker {
            io,
            core: ClientCore::new(options),
            inbox,
            sinks: Slab::new(),
            queues: BTreeMap::new(),
            batches: BTreeMap::new(),
            completions: Vec::new(),
            done: Vec::new(),
            waiting: Waiting::default(),
            cancelled_at: Monotonic(0),
            closed: false,
        }
    }

    pub(crate) fn run(mut self) {
        loop {
            self.send();
            if self.closed && self.sinks.iter().all(|(_, (_, awaits_news))| *awaits_news) {
                return;
            }
            self.receive(self.deadline().map_or(Wait::Forever, Wait::Until));
        }
    }

    /// Sends new requests to the nodes, and results to the callers.
    pub(crate) fn send(&mut self) {
        self.take_commands();
        if self.core.has_long_polls() && self.now().since(self.cancelled_at) >= CANCEL_EVERY {
            self.cancel_dropped();
        }
        self.core.flush(self.io.as_mut());
        self.deliver();
    }

    /// Receives answers from the nodes, and checks deadlines.
    pub(crate) fn receive(&mut self, wait: Wait) {
        self.io.poll(wait, &mut self.completions);
        for completion in self.completions.drain(..) {
            if completion.tag.class == IoClass::Net {
                self.core.complete(self.io.as_mut(), completion);
            }
        }
        self.core.tick(self.io.as_mut());
        self.waiting.grant(&mut self.core);
    }

    pub(crate) fn now(&self) -> Monotonic {
        self.io.clock().now
    }

    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.core.deadline()
    }

    pub(crate) fn has_commands(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Gives the handles the facts about the cluster for which they would otherwise ask the thread.
    pub(crate) fn publish(&self, shared: &Shared) {
        if let Some(cluster) = self.core.cluster() {
            shared.cluster.get_or_init(|| cluster);
        }
        if let Some(partitions) = self.core.partitions() {
            shared.partitions.get_or_init(|| partitions);
        }
    }

    fn take_commands(&mut self) {
        loop {
            match self.inbox.try_recv() {
                Ok(Command::One(request, reply)) => self.submit(request, Sink::One(reply), false),
                Ok(Command::Many(queue, requests)) => {
                    for (tag, request) in requests {
                        self.submit(request, Sink::Queue { queue, tag }, false);
                    }
                }
                Ok(Command::Reserve(ask)) => {
                    self.waiting.push(ask);
                    self.waiting.grant(&mut self.core);
                }
                Ok(Command::Reserved { bytes, request, reply }) => {
                    self.core.give_back(bytes);
                    self.submit(request, Sink::One(reply), true);
                }
                Ok(Command::GiveBack(bytes)) => {
                    self.core.give_back(bytes);
                    self.waiting.grant(&mut self.core);
                }
                Ok(Command::Open(queue, sink)) => drop(self.queues.insert(queue, sink)),
                Ok(Command::Shut(queue)) => drop(self.queues.remove(&queue)),
                Ok(Command::Cluster(reply)) => drop(reply.send(self.core.cluster())),
                Ok(Command::Partitions(reply)) => drop(reply.send(self.core.partitions())),
                Ok(Command::Routing(reply)) => drop(reply.send(self.core.routing())),
                Ok(Command::Nodes(reply)) => drop(reply.send(self.core.nodes())),
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {
                    self.closed = true;
                    return;
                }
            }
        }
    }

    /// Submits a request to the core. Freed room belongs to the waiting reservations, so appends without a permit are
    /// refused while any wait.
    fn submit(&mut self, request: ClientRequest, sink: Sink, has_permit: bool) {
        let awaits_news = request.awaits_news();
        if awaits_news && !self.core.has_room_for_long_poll() && self.cancelled_at != self.now() {
            self.cancel_dropped();
        }
        let key = self.sinks.insert((sink, awaits_news));
        let kept_out = !has_permit && !self.waiting.is_empty() && request.bytes() > 0;
        if kept_out || self.core.submit(self.io.as_mut(), request, key.0).is_err() {
            self.done.push(Done { tag: key.0, result: Err(ClientError::Full) });
        }
    }

    /// Cancels the long polls whose tails, watches or queues were dropped.
    fn cancel_dropped(&mut self) {
        self.cancelled_at = self.now();
        let is_dropped = |sink: &Sink| match sink {
            Sink::One(reply) => reply.is_canceled(),
            Sink::Queue { queue, .. } => !self.queues.contains_key(queue),
        };
        let dropped = self.sinks.iter().filter(|(_, (sink, awaits_news))| *awaits_news && is_dropped(sink));
        let tags: BTreeSet<u64> = dropped.map(|(key, _)| key.0).collect();
        if !tags.is_empty() {
            self.core.cancel_long_polls(self.io.as_mut(), &tags);
        }
    }

    fn deliver(&mut self) {
        self.core.drain(&mut self.done);
        let at = self.io.clock().now;
        for done in self.done.drain(..) {
            match self.sinks.remove(Key(done.tag)).map(|(sink, _)| sink) {
                // The caller may have dropped its future.
                Some(Sink::One(reply)) => drop(reply.send(done.result)),
                Some(Sink::Queue { queue, tag }) => {
                    self.batches.entry(queue).or_default().push(Completed { tag, outcome: done.result, at });
                }
                None => {}
            }
        }
        for (queue, batch) in std::mem::take(&mut self.batches) {
            if let Some(sink) = self.queues.get(&queue) {
                drop(sink.unbounded_send(batch));
            }
        }
    }
}
