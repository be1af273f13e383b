//! The client's turns, and the state that its handles share.

use crate::commands::{Commands, WorkerCommand};
use crate::leases::LeaseRenewer;
use crate::{ClientCore, ClientOptions, ClientRequest, Error, FinishedRequest};
use core::time::Duration;
use crossbeam_channel::{Sender, bounded};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use tidelog_api::backend::{Backend, Clock, OpenLogs, Responder, Via};
use tidelog_connection::{Slab, SlabKey};
use tidelog_io::{Completion, Io, IoClass, Wait, Waker};
use tidelog_protocol::{Read, Request};
use tidelog_types::{Monotonic, PartitionId};

/// The shortest interval between two scans for dropped long polls, unless their limit is reached.
const CANCEL_EVERY: Duration = Duration::from_millis(100);

/// State that all handles share. After the last handle is dropped, each thread ends once all its requests in flight are
/// done, except long polls and reads that nobody waits for.
#[derive(Debug)]
pub(crate) struct ClientShared {
    /// At least one.
    pub(crate) workers: Vec<WorkerHandle>,
    /// The tag of the first cluster that any worker has met.
    pub(crate) cluster: Arc<OnceLock<u32>>,
    /// Keeps the leases, if there are any.
    pub(crate) keeper: Mutex<Weak<LeaseRenewer>>,
    pub(crate) clock: Clock,
    pub(crate) open_logs: OpenLogs,
}

/// The way to one [`Worker`]. Its drop tells the worker to end.
#[derive(Debug)]
pub(crate) struct WorkerHandle {
    pub(crate) commands: Arc<Commands>,
    /// Causes a turn on another thread.
    pub(crate) waker: Waker,
    /// Causes a turn for new requests, perhaps on the calling thread.
    pub(crate) sender: Waker,
    pub(crate) thread: Option<JoinHandle<()>>,
}

/// A name that no other program has.
pub(crate) fn random_name(clock: &Clock) -> String {
    // Without the letter, all digits could be decimal, and the core refuses a number as a name.
    format!("h{:032x}", clock.unique())
}

impl WorkerHandle {
    fn send(&self, command: WorkerCommand) {
        self.commands.push(command);
        self.waker.wake();
    }
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.send(WorkerCommand::Close);
    }
}

impl ClientShared {
    #[inline]
    fn worker_of(&self, partition: impl FnOnce() -> Option<PartitionId>) -> &WorkerHandle {
        match &self.workers[..] {
            [only] => only,
            all => &all[partition().map_or(0, |id| id.0 % all.len() as u64) as usize],
        }
    }

    /// Whether the caller is one of the client's threads. Two of them could wait for each other.
    fn is_own_thread(&self) -> bool {
        let mut threads = self.workers.iter().flat_map(|worker| &worker.thread);
        threads.any(|thread| thread.thread().id() == std::thread::current().id())
    }

    /// Asks each of the client's threads, and blocks until they answer. One of these threads gets no answers.
    pub(crate) fn ask<T>(&self, command: fn(Sender<T>) -> WorkerCommand) -> Vec<T> {
        let (reply, answers) = bounded(self.workers.len());
        if !self.is_own_thread() {
            let running = self.workers.iter().filter(|worker| worker.thread.is_some());
            running.for_each(|worker| worker.send(command(reply.clone())));
        }
        drop(reply);
        answers.iter().collect()
    }

    pub(crate) fn random_name(&self) -> String {
        random_name(&self.clock)
    }

    /// Waits for the requests in flight, and for the end of the threads.
    pub(crate) fn join(&mut self) {
        self.workers.iter().for_each(|worker| worker.send(WorkerCommand::Close));
        if !self.is_own_thread() {
            self.workers.iter_mut().filter_map(|worker| worker.thread.take()).for_each(|it| drop(it.join()));
        }
    }
}

impl Backend for ClientShared {
    fn for_partition(self: Arc<Self>, _: PartitionId) -> Arc<dyn Backend> {
        self
    }

    fn submit(&self, request: Request, via: &Via, responder: Responder) -> Option<&Waker> {
        let worker = self.worker_of(|| request.partition());
        worker.commands.push(WorkerCommand::Request(ClientRequest::via(request, via), responder));
        Some(&worker.sender)
    }

    fn note_dropped(&self, partition: PartitionId) {
        self.worker_of(|| Some(partition)).send(WorkerCommand::Dropped);
    }

    fn reads_locally(&self) -> bool {
        false
    }

    fn cluster_tag(&self) -> Option<u32> {
        self.cluster.get().copied()
    }

    fn open_logs(&self) -> &OpenLogs {
        &self.open_logs
    }

    fn clock(&self) -> &Clock {
        &self.clock
    }
}

/// The destination of a request's result.
struct ResultSink {
    responder: Responder,
    /// Whether the request is a long poll, for which the thread does not wait at its end.
    is_long_poll: bool,
    /// Whether the request is a read or a query, which is cancelled when nobody waits for it.
    is_read: bool,
}

impl ResultSink {
    /// Whether the request has no effect, and nobody waits for its answer.
    fn is_dropped(&self) -> bool {
        self.is_read && !self.responder.is_awaited()
    }
}

/// The state of the client's turns.
pub(crate) struct Worker {
    core: ClientCore,
    inbox: Arc<Commands>,
    /// See [`ClientShared::cluster`].
    cluster: Arc<OnceLock<u32>>,
    /// An empty buffer for the commands of a turn.
    taken: Vec<WorkerCommand>,
    sinks: Slab<ResultSink>,
    /// The tasks to wake after the results of a turn are stored.
    woken: Vec<std::task::Waker>,
    completions: Vec<Completion>,
    done: Vec<FinishedRequest>,
    /// The time of the last search for long polls that were dropped.
    cancelled_at: Monotonic,
    /// Whether a read was dropped since then.
    has_dropped: bool,
    /// Whether all handles were dropped.
    closed: bool,
}

impl Worker {
    pub(crate) fn new(options: ClientOptions, inbox: Arc<Commands>, cluster: Arc<OnceLock<u32>>) -> Worker {
        Worker {
            core: ClientCore::new(options),
            inbox,
            cluster,
            taken: Vec::new(),
            sinks: Slab::new(),
            woken: Vec::new(),
            completions: Vec::new(),
            done: Vec::new(),
            cancelled_at: Monotonic(0),
            has_dropped: false,
            closed: false,
        }
    }

    /// Wakes the answered tasks, waits for work and does it. Returns `false` instead of waiting if the client has ended.
    pub(crate) fn serve(&mut self, io: &mut dyn Io) -> bool {
        self.wake();
        if self.closed && self.sinks.iter().all(|(_, sink)| sink.is_long_poll || sink.is_dropped()) {
            return false;
        }
        self.turn(io, self.deadline().map_or(Wait::Forever, Wait::Until));
        true
    }

    pub(crate) fn turn(&mut self, io: &mut dyn Io, wait: Wait) {
        self.receive(io, wait);
        self.send(io);
    }

    /// Sends new requests to the nodes, and stores the results. It wakes no task.
    pub(crate) fn send(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        match (self.core.cluster(), self.cluster.get()) {
            (Some(met), None) => drop(self.cluster.set(met)),
            (None, Some(met)) => self.core.keep_to(*met),
            _ => {}
        }
        self.take_commands(io);
        if (self.has_dropped || self.core.has_long_polls()) && now.since(self.cancelled_at) >= CANCEL_EVERY {
            self.cancel_dropped(now);
        }
        self.core.flush(io);
        self.deliver(now);
    }

    /// Receives answers from the nodes, and checks deadlines.
    pub(crate) fn receive(&mut self, io: &mut dyn Io, wait: Wait) {
        io.poll(wait, &mut self.completions);
        for completion in self.completions.drain(..) {
            if completion.tag.class == IoClass::Net {
                self.core.complete(io, completion);
            }
        }
        self.core.tick(io);
    }

    /// Wakes the tasks whose results are stored.
    pub(crate) fn wake(&mut self) {
        self.woken.drain(..).for_each(std::task::Waker::wake);
    }

    pub(crate) fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(crate) fn take_woken(&mut self) -> Vec<std::task::Waker> {
        std::mem::take(&mut self.woken)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.core.is_busy()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.core.deadline()
    }

    pub(crate) fn has_commands(&self) -> bool {
        !self.inbox.is_empty()
    }

    fn take_commands(&mut self, io: &mut dyn Io) {
        let mut taken = std::mem::take(&mut self.taken);
        self.inbox.swap(&mut taken);
        for command in taken.drain(..) {
            match command {
                WorkerCommand::Request(request, responder) => self.submit(io, request, responder),
                WorkerCommand::Dropped => self.has_dropped = true,
                WorkerCommand::Routing(reply) => drop(reply.send(self.core.routing())),
                WorkerCommand::Nodes(reply) => drop(reply.send(self.core.nodes())),
                WorkerCommand::Close => self.closed = true,
            }
        }
        self.taken = taken;
    }

    /// Submits a request to the core.
    fn submit(&mut self, io: &mut dyn Io, request: ClientRequest, responder: Responder) {
        let is_long_poll = request.is_long_poll();
        if is_long_poll && !self.core.has_room_for_long_poll() && self.cancelled_at != io.clock().now {
            self.cancel_dropped(io.clock().now);
        }
        let is_read = matches!(request.request, Request::Read(Read::Records { .. } | Read::Query { .. }));
        let key = self.sinks.insert(ResultSink { responder, is_long_poll, is_read });
        if self.core.submit(io, request, key.0).is_err() {
            self.done.push(FinishedRequest { tag: key.0, result: Err(Error::Full) });
        }
    }

    /// Cancels the reads and queries whose readers, tails, watches or queues were dropped.
    fn cancel_dropped(&mut self, now: Monotonic) {
        (self.cancelled_at, self.has_dropped) = (now, false);
        let dropped = self.sinks.iter().filter(|(_, sink)| sink.is_dropped());
        let tags: BTreeSet<u64> = dropped.map(|(key, _)| key.0).collect();
        if !tags.is_empty() {
            self.core.cancel_reads(&tags);
        }
    }

    fn deliver(&mut self, at: Monotonic) {
        self.core.drain(&mut self.done);
        for done in self.done.drain(..) {
            let sink = self.sinks.remove(SlabKey(done.tag));
            self.woken.extend(sink.and_then(|sink| sink.responder.finish_at(done.result, at)));
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.inbox.end();
        self.wake();
        for key in self.sinks.keys() {
            let error = Error::Unknown { why: "the client's thread has ended".into() };
            self.sinks.remove(key).into_iter().for_each(|sink| sink.responder.fail(error.clone()));
        }
    }
}
