//! The worker is the body of the client's event loop. Each tick takes commands from the handles, drives the thread-free
//! `Dispatcher`, and delivers the results. This module also has the state that the handles share.

use crate::coalescer::Recipients;
use crate::commands::{CommandQueue, Work, WorkerCommand};
use crate::leases::LeaseRenewer;
use crate::result_sinks::ResultSinks;
use crate::{ClientOptions, ClientRequest, Dispatcher, Error, FinishedRequest};
use core::time::Duration;
use crossbeam_channel::{Sender, bounded};
use futures_channel::oneshot;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use tidelog_api::backend::{Backend, Clock, GroupMember, OpenLogs, Responder, SendOptions};
use tidelog_io::{Completion, Io, IoClass, Wait, Waker};
use tidelog_protocol::Request;
use tidelog_types::{Monotonic, PartitionId};

/// The shortest interval between two scans for reads that no caller waits for, unless the limit on long polls is
/// reached.
const CANCEL_SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// State that all handles share. After the last handle is dropped, each thread exits once its requests in flight have
/// finished, not counting long polls and reads that no caller waits for.
#[derive(Debug)]
pub(crate) struct ClientShared {
    /// One worker per thread. Never empty.
    pub(crate) workers: Vec<WorkerHandle>,
    /// The tag of the first cluster that any worker has connected to. All workers stay with that cluster.
    pub(crate) cluster_tag: Arc<OnceLock<u32>>,
    /// Renews the leases, if there are any.
    pub(crate) renewer: Mutex<Weak<LeaseRenewer>>,
    pub(crate) clock: Clock,
    pub(crate) open_logs: OpenLogs,
}

/// A handle to one [`Worker`]. Dropping it tells the worker to stop.
#[derive(Debug)]
pub(crate) struct WorkerHandle {
    pub(crate) commands: Arc<CommandQueue>,
    /// Triggers a tick on another thread.
    pub(crate) waker: Waker,
    /// Triggers a tick for new requests, possibly on the calling thread.
    pub(crate) send_waker: Waker,
    pub(crate) thread: Option<JoinHandle<()>>,
    /// Completes when the thread exits.
    pub(crate) exit: Option<oneshot::Receiver<()>>,
}

/// Returns a random lease holder name that no other application has.
pub(crate) fn random_name(clock: &Clock) -> String {
    // Without the leading letter, all digits could be decimal, and the nodes reject a number as a name.
    format!("h{:032x}", clock.unique_id())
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
    /// Returns the worker that handles a partition. `partition` is only called if there are several workers.
    #[inline]
    fn worker_for(&self, partition: impl FnOnce() -> Option<PartitionId>) -> &WorkerHandle {
        match &self.workers[..] {
            [only] => only,
            all => &all[partition().map_or(0, |id| id.0 % all.len() as u64) as usize],
        }
    }

    /// Whether the caller is one of the client's threads. Such a thread must not block on the workers, because two of
    /// them could deadlock.
    fn is_worker_thread(&self) -> bool {
        let mut threads = self.workers.iter().flat_map(|worker| &worker.thread);
        threads.any(|thread| thread.thread().id() == std::thread::current().id())
    }

    /// Sends a command to each of the client's threads, and blocks until they respond. Returns no responses if it is
    /// called on one of those threads.
    pub(crate) fn query_workers<T>(&self, command: fn(Sender<T>) -> WorkerCommand) -> Vec<T> {
        let (reply, responses) = bounded(self.workers.len());
        if !self.is_worker_thread() {
            let running = self.workers.iter().filter(|worker| worker.thread.is_some());
            running.for_each(|worker| worker.send(command(reply.clone())));
        }
        drop(reply);
        responses.iter().collect()
    }

    pub(crate) fn random_name(&self) -> String {
        random_name(&self.clock)
    }

    /// Returns the futures that complete when the threads exit. On one of those threads it returns none, because the
    /// thread cannot wait for itself.
    pub(crate) fn take_exits(&mut self) -> Vec<oneshot::Receiver<()>> {
        let may_wait = !self.is_worker_thread();
        self.workers.iter_mut().filter_map(|worker| worker.exit.take().filter(|_| may_wait)).collect()
    }
}

impl Backend for ClientShared {
    fn for_partition(self: Arc<Self>, _: PartitionId) -> Arc<dyn Backend> {
        self
    }

    fn submit(&self, request: Request, send_options: &SendOptions, responder: Responder) -> Option<&Waker> {
        let worker = self.worker_for(|| request.partition());
        worker.commands.push_request(request, send_options, responder);
        Some(&worker.send_waker)
    }

    fn try_coalesce(
        &self,
        partition: PartitionId,
        record: &[u8],
        send_options: &SendOptions,
    ) -> Option<GroupMember> {
        let worker = self.worker_for(|| Some(partition));
        let member = worker.commands.try_coalesce(partition, record, send_options)?;
        // The request may come from a queue, which wakes the worker only when it is flushed.
        worker.send_waker.wake();
        Some(member)
    }

    fn on_read_dropped(&self, partition: PartitionId) {
        self.worker_for(|| Some(partition)).send(WorkerCommand::ReadDropped);
    }

    fn reads_locally(&self) -> bool {
        false
    }

    fn cluster_tag(&self) -> Option<u32> {
        self.cluster_tag.get().copied()
    }

    fn open_logs(&self) -> &OpenLogs {
        &self.open_logs
    }

    fn clock(&self) -> &Clock {
        &self.clock
    }
}

/// The state of one client event loop.
pub(crate) struct Worker {
    dispatcher: Dispatcher,
    command_queue: Arc<CommandQueue>,
    /// See [`ClientShared::cluster_tag`].
    cluster_tag: Arc<OnceLock<u32>>,
    /// A reusable buffer for the work of one tick. It is empty between ticks.
    work_buffer: Option<Work>,
    sinks: ResultSinks,
    completions: Vec<Completion>,
    finished: Vec<FinishedRequest>,
    /// The time of the last scan for dropped reads and long polls.
    last_cancel_scan: Monotonic,
    /// Whether a read was dropped since then.
    has_dropped_reads: bool,
    /// Whether all handles were dropped.
    closed: bool,
}

impl Worker {
    pub(crate) fn new(
        options: ClientOptions,
        command_queue: Arc<CommandQueue>,
        cluster_tag: Arc<OnceLock<u32>>,
    ) -> Worker {
        Worker {
            work_buffer: Some(Work::new(&options)),
            dispatcher: Dispatcher::new(options),
            command_queue,
            cluster_tag,
            sinks: ResultSinks::new(),
            completions: Vec::new(),
            finished: Vec::new(),
            last_cancel_scan: Monotonic(0),
            has_dropped_reads: false,
            closed: false,
        }
    }

    /// Wakes the tasks whose results are ready, then waits for work and runs one tick. Returns `false` instead of
    /// waiting if the client has shut down.
    pub(crate) fn serve(&mut self, io: &mut dyn Io) -> bool {
        self.wake();
        if self.closed && !self.sinks.is_any_awaited() {
            return false;
        }
        self.tick(io, self.deadline().map_or(Wait::Forever, Wait::Until));
        true
    }

    pub(crate) fn tick(&mut self, io: &mut dyn Io, wait: Wait) {
        self.receive(io, wait);
        self.send(io);
    }

    /// Sends new requests to the nodes, and stores the results. It wakes no task.
    pub(crate) fn send(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        // Share the cluster with the client's other workers, or adopt the one that they have found.
        match (self.dispatcher.cluster(), self.cluster_tag.get()) {
            (Some(tag), None) => drop(self.cluster_tag.set(tag)),
            (None, Some(tag)) => self.dispatcher.pin_cluster(*tag),
            _ => {}
        }
        self.take_commands(io);
        if (self.has_dropped_reads || self.dispatcher.has_long_polls())
            && now.since(self.last_cancel_scan) >= CANCEL_SCAN_INTERVAL
        {
            self.cancel_dropped(now);
        }
        self.dispatcher.flush(io);
        self.deliver(now);
    }

    /// Receives responses from the nodes, and checks deadlines.
    pub(crate) fn receive(&mut self, io: &mut dyn Io, wait: Wait) {
        io.poll(wait, &mut self.completions);
        for completion in self.completions.drain(..) {
            if completion.tag.class == IoClass::Net {
                self.dispatcher.complete(io, completion);
            }
        }
        self.dispatcher.tick(io);
    }

    /// Wakes the tasks whose results are stored.
    pub(crate) fn wake(&mut self) {
        self.sinks.wakers.drain(..).for_each(std::task::Waker::wake);
    }

    pub(crate) fn has_pending_wakers(&self) -> bool {
        !self.sinks.wakers.is_empty()
    }

    pub(crate) fn take_pending_wakers(&mut self) -> Vec<std::task::Waker> {
        std::mem::take(&mut self.sinks.wakers)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.dispatcher.is_busy()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.dispatcher.deadline()
    }

    pub(crate) fn has_commands(&self) -> bool {
        !self.command_queue.is_empty()
    }

    fn take_commands(&mut self, io: &mut dyn Io) {
        let mut work = self.work_buffer.take().expect("the buffer is only taken during this call");
        work.requests.set_appends_max(self.dispatcher.coalesced_appends_max());
        self.command_queue.swap(&mut work);
        for (request, responders) in work.requests.drain() {
            self.submit(io, request, responders);
        }
        for command in work.commands.drain(..) {
            match command {
                WorkerCommand::ReadDropped => self.has_dropped_reads = true,
                WorkerCommand::Routing(reply) => drop(reply.send(self.dispatcher.routing())),
                WorkerCommand::Nodes(reply) => drop(reply.send(self.dispatcher.nodes())),
                WorkerCommand::CheckConnection(reply) => {
                    drop(reply.send(self.dispatcher.check_connection(io)))
                }
                WorkerCommand::Close => self.closed = true,
            }
        }
        self.work_buffer = Some(work);
    }

    /// Submits a request to the `Dispatcher`.
    fn submit(&mut self, io: &mut dyn Io, request: ClientRequest, responders: Recipients<Responder>) {
        // Cancelling dropped long polls may make room for this one.
        if request.is_long_poll()
            && !self.dispatcher.has_room_for_long_poll()
            && self.last_cancel_scan != io.clock().now
        {
            self.cancel_dropped(io.clock().now);
        }
        let tag = self.sinks.insert(&request, responders);
        let Err(rejected) = self.dispatcher.submit(io, request, tag) else { return };
        // There may be room for the first appends of a coalesced request.
        for (request, tag) in rejected.split().into_iter().zip(tag..) {
            if self.dispatcher.submit(io, request, tag).is_err() {
                self.finished.push(FinishedRequest::new(tag, Err(Error::Full)));
            }
        }
    }

    /// Cancels the reads and queries whose readers, tails, watches or queues were dropped.
    fn cancel_dropped(&mut self, now: Monotonic) {
        (self.last_cancel_scan, self.has_dropped_reads) = (now, false);
        let tags = self.sinks.dropped_reads();
        if !tags.is_empty() {
            self.dispatcher.cancel_reads(&tags);
        }
    }

    /// Hands the finished requests' results to their callers, and collects the wakers of the waiting tasks.
    fn deliver(&mut self, now: Monotonic) {
        self.dispatcher.drain(&mut self.finished);
        self.finished.drain(..).for_each(|finished| self.sinks.deliver(finished, now));
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.command_queue.close();
        self.wake();
        self.sinks.fail_all(&Error::Unknown { reason: "the client's thread has stopped".into() });
    }
}
