//! [`Writer`]: ordered writes to one partition that survive failovers.
//!
//! [`WriterProtocol`] implements the protocol without I/O. This module drives it and passes its requests to the
//! *backend*, which is the embedded engine or the network client. The driver runs on the caller's thread for a send and
//! on the backend's thread for a response, so a writer makes progress even if nobody polls its futures.
//!
//! A writer appends within a session, so the partition detects retries by their sequence numbers.

mod backlog;
mod log_writer;
mod options;
mod protocol;
mod record_limit;
mod space;
#[cfg(test)]
mod tests;

use self::backlog::{Joining, Records, records_of};
use self::protocol::{SendOutcome, StaleSession, WriterProtocol};
pub use log_writer::LogWriter;
pub use options::WriterOptions;

use crate::clock::Timer;
use crate::pending::into_appended;
use crate::response::{Responder, ResponseQueue, channel};
use crate::shard_thread::assert_may_block;
use crate::writes::Completed;
use crate::{Error, Partition, Pending, Token};
use space::SpaceQueue;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use tidelog_protocol::{Appended, Batch, Bounds, Reply};
use tidelog_types::{Fence, Monotonic, Offset, OffsetAndEpoch, SessionKey};

/// The writer of a partition, from [`Partition::acquire_writer`] or [`Partition::writer`]. The first returns an
/// *exclusive* writer, which fences all earlier writers. The second returns a *shared* writer, which fences nobody.
///
/// - **Order.** The log always holds a prefix of the sent batches, each exactly once and complete.
/// - **Retries.** The writer retries through failovers and lost connections.
/// - **Packing.** Queued sends are packed into one log entry. No send waits for a timer.
/// - **Results.** With a state machine, each record gets [its result](Appended::result), even across a failover. If the
///   result is [missing](crate::NoResult) nevertheless, the record is still in the log, so query the state instead of
///   sending it again.
/// - **Failure.** A permanent rejection, or its [timeout](WriterOptions::timeout), terminates the writer. Only then can
///   the outcome of a send be [unknown](Error::Unknown). No send succeeds after an earlier send has failed. A fenced
///   writer never reacquires the partition automatically.
///
/// # Sharing between tasks
/// Clones are handles to the same writer. They share its session, its buffer and its packing, so exactly-once appends
/// from many tasks or threads cost about as much as non-idempotent ones. The log has the sends of all clones in the
/// order in which the writer accepted them. A failure terminates the writer for all clones.
///
/// Dropping a writer does not cancel any send, and does not block. Once all clones are dropped, the writer closes its
/// session after its last send.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// # let wal = engine.cluster().open_log("default").wait()?.partition(0);
/// let writer = wal.acquire_writer().wait()?; // in async code: .await
/// for number in 0..100 {
///     drop(writer.send(format!("change {number}")).wait()?); // waits only for buffer space
/// }
/// writer.flush().wait()?; // all are durable on a quorum
///
/// let successor = wal.acquire_writer().wait()?;
/// assert_eq!(wal.read(..successor.end()).wait()?.len(), 100);
/// assert!(writer.send("too late").wait()?.wait().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Several threads that each wait for their own records:
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::open(tidelog::config::Config::single(dir.path())).wait()?;
/// # let orders = engine.cluster().open_log("default").wait()?.partition(0);
/// let writer = orders.writer().wait()?;
/// let threads = Vec::from_iter((0..4).map(|number| {
///     let writer = writer.clone();
///     std::thread::spawn(move || writer.send(format!("order {number}")).wait()?.wait())
/// }));
/// for thread in threads {
///     println!("in the log exactly once, at offsets {}", thread.join().expect("no panic")?.offsets);
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Writer {
    shared: Arc<SharedWriter>,
}

/// The handle to the driver that all clones of a [`Writer`] share. Dropping the last clone closes the writer.
#[derive(Debug)]
struct SharedWriter {
    driver: Arc<WriterDriver>,
}

impl Writer {
    pub(crate) fn open(partition: Partition, options: WriterOptions) -> Pending<Writer> {
        let (driver, opened) = WriterDriver::new(partition, options, None);
        // Run the driver once, so that it sends the request that opens the session.
        driver.waker.wake_by_ref();
        Pending::from_future(async move { opened.await.map(|()| Writer::with_driver(driver)) })
    }

    /// Returns a writer that opens its session with its first send, after it has closed `stale_session`.
    fn unopened(partition: Partition, options: WriterOptions, stale_session: Option<StaleSession>) -> Writer {
        Writer::with_driver(WriterDriver::new(partition, options, stale_session).0)
    }

    fn with_driver(driver: Arc<WriterDriver>) -> Writer {
        Writer { shared: Arc::new(SharedWriter { driver }) }
    }

    /// Sends one record, or a [`Batch`]. The returned future waits for space in the writer's buffer (backpressure). It
    /// resolves to a second future, which completes with the records' offsets and result when they are durable on a
    /// quorum.
    ///
    /// If the first future fails or is dropped, the batch is not sent, and the writer remains usable. Sends whose first
    /// futures are pending at the same time may be accepted in any order. Buffer space is reserved for them in order of
    /// arrival, so poll or drop a waiting send: otherwise its reservation is never released.
    pub fn send(&self, batch: impl Into<Batch>) -> Sending<'_> {
        Sending { driver: self.driver(), batch: Some(batch.into()), expected_end: None, ticket: None }
    }

    /// Sends a batch that must begin at this offset or position. If the log ends elsewhere, the writer terminates.
    pub fn send_expecting(&self, end: impl Into<OffsetAndEpoch>, batch: impl Into<Batch>) -> Sending<'_> {
        Sending {
            driver: self.driver(),
            batch: Some(batch.into()),
            expected_end: Some(end.into()),
            ticket: None,
        }
    }

    /// Sends a batch without waiting for buffer space.
    ///
    /// # Errors
    /// [`Error::Full`] if the buffer is full, or if other sends are waiting for space. Also fails if the batch is empty
    /// or too large, or if the writer has terminated.
    pub fn try_send(&self, batch: impl Into<Batch>) -> Result<Pending<Appended>, Error> {
        let batch = batch.into();
        let state = self.driver().lock();
        if state.space.admits(&state.protocol, batch.payload().len()) {
            return self.driver().send(state, batch, None);
        }
        self.driver().unlock(state);
        Err(Error::Full)
    }

    /// Like [`Self::try_send`], for records that need this `version` of a schema. `to_batch` is called only if they
    /// cannot be copied into an entry with others. Returns `None` if the writer has terminated.
    #[inline]
    fn offer(
        &self,
        records: Records<'_>,
        version: u16,
        to_batch: impl FnOnce() -> Batch,
    ) -> Option<Result<Pending<Appended>, Error>> {
        let driver = self.driver();
        let mut state = driver.lock();
        let outcome = if state.protocol.failure().is_some() {
            None
        } else if !state.space.admits(&state.protocol, records.1.len()) {
            Some(Err(Error::Full))
        } else if let Some(packed) = state.try_pack(records, version) {
            Some(Ok(packed))
        } else {
            return Some(driver.send_unpacked(state, to_batch(), None, version));
        };
        driver.unlock(state);
        outcome
    }

    /// See [`WriterProtocol::unclosed_session`].
    fn unclosed_session(&self) -> Option<StaleSession> {
        self.driver().with_state(|state, _| state.protocol.unclosed_session())
    }

    fn is_clone_of(&self, other: &Writer) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Waits until every earlier send, through any clone, is durable on a quorum. Fails if any of them has failed.
    pub fn flush(&self) -> Pending<()> {
        self.driver().flush()
    }

    /// Waits for the earlier sends like [`Self::flush`], and then for the attempt to close the session. An application
    /// that is about to exit should call this instead of dropping the writer. If other clones exist, the session stays
    /// open for them, and this only flushes.
    pub fn close(self) -> Pending<()> {
        let flushed = self.flush();
        let Some(shared) = Arc::into_inner(self.shared) else { return flushed };
        // Other clones may have sent since the first flush.
        let flushed = shared.driver.flush();
        let (responder, receiver) = channel();
        shared.driver.with_state(|state, _| {
            state.protocol.close();
            state.close_responder = Some(responder);
        });
        let closed = Pending::new(receiver, |_| Ok(()));
        Pending::from_future(async move { flushed.await.and(closed.await) })
    }

    /// The offset after this writer's last acknowledged record. Before the first acknowledgement, it is the end of the
    /// log when the writer was acquired, or 0 for a shared writer.
    pub fn end(&self) -> Offset {
        self.end_at().offset
    }

    /// [`Self::end`] as a position that an application can store, for example in a checkpoint. It is not a fencing
    /// token.
    pub fn token(&self) -> Token {
        self.partition().token(self.end_at())
    }

    /// [`Self::end`] with its recovery epoch.
    pub fn end_at(&self) -> OffsetAndEpoch {
        self.driver().with_state(|state, _| state.protocol.end()).unwrap_or_default()
    }

    /// The fencing token obtained when the writer was acquired, or `None` for a shared writer.
    pub fn fence(&self) -> Option<Fence> {
        self.driver().with_state(|state, _| state.protocol.fence())
    }

    /// The writer's partition.
    pub fn partition(&self) -> &Partition {
        &self.driver().partition
    }

    /// Removes the records before this position like [`Partition::trim`], unless a newer writer has fenced this one.
    pub fn trim(&self, before: impl Into<OffsetAndEpoch>) -> Pending<Bounds> {
        self.partition().trim_with(self.fence(), before)
    }

    /// Waits for the earlier sends, and then seals the partition like [`Partition::seal`], unless a newer writer has
    /// fenced this one.
    pub fn seal(&self) -> Pending<Bounds> {
        let flushed = self.flush();
        let partition = self.partition().clone();
        let fence = self.fence();
        Pending::start(async move {
            flushed.await?;
            partition.seal_with(fence).await
        })
    }

    fn driver(&self) -> &Arc<WriterDriver> {
        &self.shared.driver
    }
}

impl Drop for SharedWriter {
    fn drop(&mut self) {
        self.driver.with_state(|state, _| state.protocol.close());
    }
}

/// A send that is waiting for buffer space, from [`Writer::send`].
#[derive(Debug)]
#[must_use = "nothing is sent before this is awaited"]
pub struct Sending<'a> {
    driver: &'a Arc<WriterDriver>,
    /// `None` after the future has completed.
    batch: Option<Batch>,
    expected_end: Option<OffsetAndEpoch>,
    /// The send's place in the [`SpaceQueue`], if it has had to wait.
    ticket: Option<u64>,
}

impl Sending<'_> {
    /// Blocks this thread until the writer has accepted the batch.
    ///
    /// # Errors
    /// If the batch is empty or too large, or if the writer has terminated.
    ///
    /// # Panics
    /// As [`Pending::wait`].
    pub fn wait(mut self) -> Result<Pending<Appended>, Error> {
        assert_may_block("Sending::wait");
        // Without a timeout the wait always returns a value, so the fallback error is never used.
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx)).unwrap_or(Err(Error::Full))
    }
}

impl Future for Sending<'_> {
    type Output = Result<Pending<Appended>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Sending { driver, batch: unsent_batch, expected_end, ticket } = self.get_mut();
        let batch = unsent_batch.take().expect("a future is not polled after completion");
        let bytes = batch.payload().len();
        let mut state = driver.lock();
        let _old_waker = match *ticket {
            None if state.space.admits(&state.protocol, bytes) => {
                return Poll::Ready(driver.send(state, batch, *expected_end));
            }
            None => {
                *ticket = Some(state.space.push(bytes, cx.waker().clone()));
                None
            }
            Some(number) => match state.space.waker_mut(number) {
                Some(waker) => Some(std::mem::replace(waker, cx.waker().clone())),
                None => {
                    state.space.remove(number, bytes);
                    return Poll::Ready(driver.send(state, batch, *expected_end));
                }
            },
        };
        *unsent_batch = Some(batch);
        driver.unlock(state);
        Poll::Pending
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        if let (Some(ticket), Some(batch)) = (self.ticket, &self.batch) {
            self.driver.with_state(|state, _| state.space.remove(ticket, batch.payload().len()));
        }
    }
}

/// The part of a writer that all threads share.
#[derive(Debug)]
struct WriterDriver {
    partition: Partition,
    state: Mutex<DriverState>,
    /// Wakes the driver through its [`DriverWaker`].
    waker: Waker,
    /// Whether a response or an expired timer is waiting to be handled.
    is_notified: AtomicBool,
}

#[derive(Debug)]
struct DriverState {
    protocol: WriterProtocol,
    /// The backend's responses that `protocol` has not handled yet.
    responses: ResponseQueue,
    /// The sends that have no outcome yet, and the flushes between them, in order.
    waiters: VecDeque<WriterWaiter>,
    /// Completes the future of `Writer::open`.
    open_responder: Option<Responder>,
    /// Completes the future of `Writer::close`.
    close_responder: Option<Responder>,
    /// The `Sending` futures that wait for buffer space.
    space: SpaceQueue,
    /// Wakes the driver for the next retry or timeout.
    timer: Option<Timer>,
    /// A self-reference that keeps the driver of a dropped writer alive until its sends have completed and its session
    /// is closed.
    keep_alive: Option<Arc<WriterDriver>>,
}

#[derive(Debug)]
enum WriterWaiter {
    Send(Responder),
    /// Consecutive sends of one record each, which are in the same pack and which `protocol` treats as one send.
    Group(Responder),
    Flush(Responder),
}

/// The waker of a driver. It never blocks: if another call holds the state lock, that call handles the wake-up.
struct DriverWaker(Weak<WriterDriver>);

impl Wake for DriverWaker {
    fn wake(self: Arc<Self>) {
        if let Some(driver) = self.0.upgrade() {
            driver.is_notified.store(true, Ordering::Relaxed);
            driver.handle_wakeups();
        }
    }
}

impl WriterDriver {
    /// Creates a driver that has not run yet. Also returns a future that completes when the writer is open.
    fn new(
        partition: Partition,
        options: WriterOptions,
        stale_session: Option<StaleSession>,
    ) -> (Arc<WriterDriver>, Pending<()>) {
        let (responder, receiver) = channel();
        let clock = partition.backend().clock();
        let state = Mutex::new(DriverState {
            protocol: WriterProtocol::new(
                partition.id(),
                SessionKey(clock.unique_id()),
                options,
                clock.now(),
            )
            .succeeding(stale_session),
            responses: ResponseQueue::default(),
            waiters: VecDeque::new(),
            open_responder: Some(responder),
            close_responder: None,
            space: SpaceQueue::default(),
            timer: None,
            keep_alive: None,
        });
        let driver = Arc::new_cyclic(|driver| {
            let waker = Waker::from(Arc::new(DriverWaker(Weak::clone(driver))));
            // The driver starts as notified, so that its first run registers the waker for responses.
            WriterDriver { partition, state, waker, is_notified: AtomicBool::new(true) }
        });
        (driver, Pending::new(receiver, |_| Ok(())))
    }

    /// Calls `f` with the locked state, and then sends the requests that are due.
    fn with_state<T>(self: &Arc<Self>, f: impl FnOnce(&mut DriverState, Monotonic) -> T) -> T {
        self.with_locked(self.lock(), f)
    }

    fn with_locked<T>(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, DriverState>,
        f: impl FnOnce(&mut DriverState, Monotonic) -> T,
    ) -> T {
        let now = self.partition.backend().clock().now();
        let result = f(&mut state, now);
        let wakers = state.advance(self, now);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        self.handle_wakeups();
        result
    }

    /// Locks the state. The guard must be passed to [`Self::unlock`] or [`Self::with_locked`], because they handle the
    /// responses that have arrived meanwhile.
    #[inline]
    fn lock(&self) -> MutexGuard<'_, DriverState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unlocks the state after a change that makes no request due.
    #[inline]
    fn unlock(self: &Arc<Self>, state: MutexGuard<'_, DriverState>) {
        drop(state);
        self.handle_wakeups();
    }

    /// Accepts a send for which there is space. Under load, most sends only join the last entry of the backlog.
    fn send(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, DriverState>,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
    ) -> Result<Pending<Appended>, Error> {
        if expected_end.is_none()
            && let Some(outcome) = state.try_pack(records_of(&batch), 0)
        {
            self.unlock(state);
            return Ok(outcome);
        }
        self.send_unpacked(state, batch, expected_end, 0)
    }

    fn send_unpacked(
        self: &Arc<Self>,
        state: MutexGuard<'_, DriverState>,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
        version: u16,
    ) -> Result<Pending<Appended>, Error> {
        self.with_locked(state, |state, now| {
            state.protocol.send(batch, expected_end, version, now).map(|()| state.await_outcome())
        })
    }

    fn flush(self: &Arc<Self>) -> Pending<()> {
        let (responder, receiver) = channel();
        self.with_state(|state, _| match state.protocol.failure() {
            Some(failure) => responder.fail(failure.clone()),
            None if state.waiters.is_empty() => drop(responder.finish(Ok(empty_reply()))),
            None => state.waiters.push_back(WriterWaiter::Flush(responder)),
        });
        Pending::new(receiver, |_| Ok(()))
    }

    /// Passes the queued responses to `protocol` for as long as there are notifications. If the state is locked, it
    /// returns at once, because the holder of the lock calls this function after unlocking.
    fn handle_wakeups(self: &Arc<Self>) {
        loop {
            // A notifying thread sets the flag and then tries the lock, while an unlocking thread releases the lock and
            // then reads the flag. The memory fence guarantees that at least one of them sees the other's write.
            fence(Ordering::SeqCst);
            if !self.is_notified.load(Ordering::Relaxed) {
                return;
            }
            let Ok(mut state) = self.state.try_lock() else { return };
            self.is_notified.store(false, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let now = self.partition.backend().clock().now();
            let mut cx = Context::from_waker(&self.waker);
            while let Some(Completed { tag, outcome, .. }) = state.responses.take_or_register(&mut cx) {
                state.protocol.on_response(tag, outcome, now);
            }
            let wakers = state.advance(self, now);
            drop(state);
            wakers.into_iter().for_each(Waker::wake);
        }
    }
}

impl DriverState {
    /// See [`WriterProtocol::try_pack`].
    #[inline]
    fn try_pack(&mut self, records: Records<'_>, version: u16) -> Option<Pending<Appended>> {
        // If the backlog is not empty, the newest send is in its last entry.
        let has_group = matches!(self.waiters.back(), Some(WriterWaiter::Group(_)));
        if !self.protocol.try_pack(
            records,
            version,
            if has_group { Joining::LastGroup } else { Joining::NewGroup },
        ) {
            return None;
        }
        if !has_group {
            self.waiters.push_back(WriterWaiter::Group(Responder::for_group()));
        }
        let Some(WriterWaiter::Group(group)) = self.waiters.back_mut() else { unreachable!("checked above") };
        group.join_group().map(Pending::appended)
    }

    /// Returns the future of the send that `protocol` has just accepted.
    fn await_outcome(&mut self) -> Pending<Appended> {
        let (responder, receiver) = channel();
        self.waiters.push_back(WriterWaiter::Send(responder));
        Pending::new(receiver, into_appended)
    }

    /// Sends the requests that are due, and stores the outcomes. Returns the tasks to wake.
    fn advance(&mut self, driver: &Arc<WriterDriver>, now: Monotonic) -> Vec<Waker> {
        let backend = driver.partition.backend();
        let send_options = driver.partition.send_options();
        while let Some((tag, request)) = self.protocol.next_request(now) {
            if let Some(waker) = backend.submit(request, send_options, self.responses.responder_for(tag)) {
                waker.wake();
            }
        }
        // Replace the timer only if it has expired or would fire too late. A timer that fires too early is kept,
        // because resetting it for each send would cost more than a spurious wake-up.
        if let Some(deadline) = self.protocol.deadline()
            && self.timer.as_ref().is_none_or(|timer| timer.deadline() > deadline || timer.deadline() <= now)
        {
            self.timer = Some(backend.clock().wake_at(deadline, driver.waker.clone()));
        }
        let mut wakers = self.deliver_outcomes();
        self.space.grant(&self.protocol, &mut wakers);
        if !self.protocol.is_closing() {
            self.keep_alive = None;
        } else if self.keep_alive.is_none() {
            self.keep_alive = Some(Arc::clone(driver));
        }
        wakers
    }

    /// Completes the futures of the open, the sends, the flushes and the close whose outcomes are now known. Returns
    /// the tasks to wake.
    fn deliver_outcomes(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        if let Some(responder) =
            self.open_responder.take_if(|_| self.protocol.is_open() || self.protocol.failure().is_some())
        {
            let outcome = self.protocol.failure().cloned().map_or(Ok(empty_reply()), Err);
            wakers.extend(responder.finish(outcome));
        }
        let mut first_failure = None;
        while let Some(SendOutcome { records, outcome }) = self.protocol.next_outcome() {
            first_failure = first_failure.or_else(|| outcome.as_ref().err().cloned());
            let responder = match self.waiters.pop_front() {
                Some(WriterWaiter::Send(send)) => send,
                Some(WriterWaiter::Group(mut group)) => {
                    let responder = group.take_first(records);
                    if group.request_count() > 0 {
                        self.waiters.push_front(WriterWaiter::Group(group));
                    }
                    responder
                }
                _ => panic!("an outcome arrived, but the oldest waiter is not a send"),
            };
            match outcome {
                Ok(appended) => responder.acknowledge_each(appended, &mut wakers),
                Err(error) => {
                    wakers.extend(responder.split().filter_map(|send| send.finish(Err(error.clone()))))
                }
            }
            while let Some(WriterWaiter::Flush(flush_responder)) =
                self.waiters.pop_front_if(|next| matches!(next, WriterWaiter::Flush(_)))
            {
                wakers.extend(flush_responder.finish(first_failure.clone().map_or(Ok(empty_reply()), Err)));
            }
        }
        if let Some(responder) = self.close_responder.take_if(|_| !self.protocol.is_closing()) {
            wakers.extend(responder.finish(Ok(empty_reply())));
        }
        wakers
    }
}

/// A placeholder reply for a wait that returns no value.
fn empty_reply() -> Reply {
    Reply::Bounds(Bounds::default())
}
