//! [`Writer`]: ordered writes to one partition, through fail-overs.
//!
//! [`WriterCore`] has the rules. This module drives it: on the caller's thread at a send, and on the back-end's thread
//! at an answer. So a writer makes progress even if nobody polls its futures.

mod backlog;
mod core;
mod options;
#[cfg(test)]
mod tests;

pub use self::core::WriterCore;
pub use options::WriterOptions;

use crate::answer::{Answers, Responder, channel};
use crate::clock::Timer;
use crate::own_thread::assert_may_wait;
use crate::partition::appended;
use crate::writes::Completed;
use crate::{Error, Partition, Pending, Token};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use tidelog_protocol::{Appended, Batch, Bounds, Reply};
use tidelog_types::{At, Fence, Monotonic, Offset, SessionKey};

/// The writer of a partition, from [`Partition::take_over`] or [`Partition::writer`].
///
/// - **Order.** The log always holds a prefix of what was sent, each batch once and whole.
/// - **Retries.** The writer goes on through fail-overs and lost connections.
/// - **Packing.** Without a state machine, sends that wait for their turn travel as one entry. No send waits for a timer.
/// - **Results.** With one, each send is an entry of its own, and gets [its result](Appended::result), also through a fail-over.
/// - **End.** A final refusal, or its [time-out](WriterOptions::timeout), ends the writer. Only then can a send be
///   [unknown](Error::Unknown). No send succeeds behind one that failed. A writer never takes over again by
///   itself.
///
/// Dropping the writer cancels no send, and does not wait. The writer closes its session after its last send.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let engine = tidelog::Engine::open(tidelog::config::Config::single(dir.path()))?;
/// # let wal = engine.cluster().open_log("default").wait()?.partition(0);
/// let mut writer = wal.take_over().wait()?; // a task: .await
/// for number in 0..100 {
///     drop(writer.send(format!("change {number}")).wait()?); // waits only for room
/// }
/// writer.flush().wait()?; // all are durable on a majority
///
/// let successor = wal.take_over().wait()?;
/// assert_eq!(wal.read(..successor.end()).wait()?.len(), 100);
/// assert!(writer.send("too late").wait()?.wait().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Writer {
    driver: Arc<WriterDriver>,
}

impl Writer {
    pub(crate) fn open(partition: Partition, options: WriterOptions) -> Pending<Writer> {
        let (responder, answer) = channel();
        let clock = partition.backend().clock();
        let state = Mutex::new(DriverState {
            core: WriterCore::new(partition.id(), SessionKey(clock.unique()), options, clock.now()),
            answers: Answers::default(),
            waiters: VecDeque::new(),
            opening: Some(responder),
            closing: None,
            wants_room: None,
            timer: None,
            alive: None,
        });
        let driver = Arc::new_cyclic(|driver| {
            let waker = Waker::from(Arc::new(DriverWaker(Weak::clone(driver))));
            WriterDriver { partition, state, waker, is_rung: AtomicBool::new(false) }
        });
        driver.waker.wake_by_ref();
        let opened = Pending::new(answer, |_| Ok(()));
        Pending::from_future(async move { opened.await.map(|()| Writer { driver }) })
    }

    /// Sends one record, or a [`Batch`]. The returned future waits for room in the writer's buffer. Its result is a
    /// second future, which ends when the records are durable on a majority. It has their offsets and their result.
    ///
    /// A send that fails in the first future, or that is dropped there, is not sent. It does not end the writer.
    pub fn send(&mut self, batch: impl Into<Batch>) -> Sending<'_> {
        Sending { writer: self, batch: Some(batch.into()), expected: None }
    }

    /// Sends a batch that must begin at this offset or place. If the log ends elsewhere, the writer ends.
    pub fn send_expecting(&mut self, end: impl Into<At>, batch: impl Into<Batch>) -> Sending<'_> {
        Sending { writer: self, batch: Some(batch.into()), expected: Some(end.into()) }
    }

    /// Sends a batch without waiting for room.
    ///
    /// # Errors
    /// [`Error::Full`] if there is no room. Also if the batch is empty or too large, or the writer has ended.
    pub fn try_send(&mut self, batch: impl Into<Batch>) -> Result<Pending<Appended>, Error> {
        let batch = batch.into();
        self.driver.with(|state, now| state.send(batch, None, now))
    }

    /// Waits until every earlier send is durable on a majority. Fails if one of them has failed.
    pub fn flush(&mut self) -> Pending<()> {
        let (responder, answer) = channel();
        self.driver.with(|state, _| match state.core.failure() {
            Some(failure) => responder.fail(failure.clone()),
            None if state.waiters.is_empty() => drop(responder.finish(Ok(done()))),
            None => state.waiters.push_back(WriterWaiter::Flush(responder)),
        });
        Pending::new(answer, |_| Ok(()))
    }

    /// Waits for the earlier sends as [`Self::flush`] does, and then for the attempt to close the session. A program that
    /// is about to exit calls this instead of dropping the writer.
    pub fn close(mut self) -> Pending<()> {
        let (flushed, (responder, answer)) = (self.flush(), channel());
        self.driver.with(|state, _| {
            state.core.close();
            state.closing = Some(responder);
        });
        let closed = Pending::new(answer, |_| Ok(()));
        Pending::from_future(async move { flushed.await.and(closed.await) })
    }

    /// The offset behind this writer's last acknowledged record. Before the first one, it is the end of the log at the
    /// take-over, or 0 for a shared writer.
    pub fn end(&self) -> Offset {
        self.end_at().offset
    }

    /// [`Self::end`] in the form that a program stores.
    pub fn token(&self) -> Token {
        self.partition().token(self.end_at())
    }

    /// [`Self::end`] with its era.
    pub fn end_at(&self) -> At {
        self.driver.with(|state, _| state.core.end()).unwrap_or_default()
    }

    /// The fence of the take-over, or `None` for a shared writer.
    pub fn fence(&self) -> Option<Fence> {
        self.driver.with(|state, _| state.core.fence())
    }

    /// The writer's partition.
    pub fn partition(&self) -> &Partition {
        &self.driver.partition
    }

    /// Trims the partition as [`Partition::trim`] does, unless a successor has taken over.
    pub fn trim(&self, before: impl Into<At>) -> Pending<Bounds> {
        self.partition().trim_with(self.fence(), before)
    }

    /// Waits for the earlier sends. Then seals the partition as [`Partition::seal`] does, unless a successor has taken
    /// over.
    pub fn seal(&mut self) -> Pending<Bounds> {
        let (flushed, partition, fence) = (self.flush(), self.partition().clone(), self.fence());
        Pending::started(async move {
            flushed.await?;
            partition.seal_with(fence).await
        })
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.driver.with(|state, _| state.core.close());
    }
}

/// A send that waits for room, from [`Writer::send`].
#[derive(Debug)]
#[must_use = "nothing is sent before this is awaited"]
pub struct Sending<'a> {
    writer: &'a mut Writer,
    /// `None` after the future has completed.
    batch: Option<Batch>,
    expected: Option<At>,
}

impl Sending<'_> {
    /// Blocks this thread until the writer has accepted the batch.
    ///
    /// # Errors
    /// If the batch is empty or too large, or the writer has ended.
    ///
    /// # Panics
    /// As [`Pending::wait`].
    pub fn wait(mut self) -> Result<Pending<Appended>, Error> {
        assert_may_wait("Sending::wait");
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx)).unwrap_or(Err(Error::Full))
    }
}

impl Future for Sending<'_> {
    type Output = Result<Pending<Appended>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Sending { writer, batch, expected } = self.get_mut();
        let bytes = batch.as_ref().expect("a future is not polled after its end").payload().len();
        writer.driver.with(|state, now| match batch.take_if(|_| state.core.has_room(bytes)) {
            Some(batch) => Poll::Ready(state.send(batch, *expected, now)),
            None => {
                state.wants_room = Some(cx.waker().clone());
                Poll::Pending
            }
        })
    }
}

/// The part of a writer that all threads share.
#[derive(Debug)]
struct WriterDriver {
    partition: Partition,
    state: Mutex<DriverState>,
    /// Rings the [`DriverWaker`].
    waker: Waker,
    /// Whether an answer or a timer waits to be handled.
    is_rung: AtomicBool,
}

#[derive(Debug)]
struct DriverState {
    core: WriterCore,
    answers: Answers,
    /// The sends without an outcome, and the flushes between them.
    waiters: VecDeque<WriterWaiter>,
    opening: Option<Responder>,
    closing: Option<Responder>,
    wants_room: Option<Waker>,
    timer: Option<Timer>,
    /// Keeps the driver of a dropped writer until its sends have ended and its session is closed.
    alive: Option<Arc<WriterDriver>>,
}

#[derive(Debug)]
enum WriterWaiter {
    Send(Responder),
    Flush(Responder),
}

/// The waker of a driver. It never blocks: if another call holds the state, that call does the work.
struct DriverWaker(Weak<WriterDriver>);

impl Wake for DriverWaker {
    fn wake(self: Arc<Self>) {
        if let Some(driver) = self.0.upgrade() {
            driver.is_rung.store(true, Ordering::Relaxed);
            driver.handle_wakeups();
        }
    }
}

impl WriterDriver {
    /// Calls `change` with the state, and then sends what is due.
    fn with<T>(self: &Arc<Self>, change: impl FnOnce(&mut DriverState, Monotonic) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.partition.backend().clock().now();
        let result = change(&mut state, now);
        let woken = state.advance(self, now);
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        self.handle_wakeups();
        result
    }

    fn handle_wakeups(self: &Arc<Self>) {
        loop {
            // A thread that rings tries the lock afterwards, and one that unlocks reads the flag afterwards. The fence
            // makes one of them see the other.
            fence(Ordering::SeqCst);
            if !self.is_rung.load(Ordering::Relaxed) {
                return;
            }
            let Ok(mut state) = self.state.try_lock() else { return };
            self.is_rung.store(false, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let now = self.partition.backend().clock().now();
            let mut cx = Context::from_waker(&self.waker);
            while let Some(Completed { tag, outcome, .. }) = state.answers.take_or_wake(&mut cx) {
                state.core.answer(tag, outcome, now);
            }
            let woken = state.advance(self, now);
            drop(state);
            woken.into_iter().for_each(Waker::wake);
        }
    }
}

impl DriverState {
    fn send(
        &mut self,
        batch: Batch,
        expected: Option<At>,
        now: Monotonic,
    ) -> Result<Pending<Appended>, Error> {
        self.core.send(batch, expected, now)?;
        let (responder, answer) = channel();
        self.waiters.push_back(WriterWaiter::Send(responder));
        Ok(Pending::new(answer, appended))
    }

    /// Sends the requests that are due, and stores the outcomes. Returns the tasks to wake.
    fn advance(&mut self, driver: &Arc<WriterDriver>, now: Monotonic) -> Vec<Waker> {
        let (backend, via) = (driver.partition.backend(), driver.partition.via());
        while let Some((tag, request)) = self.core.next_request(now) {
            if let Some(waker) = backend.submit(request, via, self.answers.responder_for(tag)) {
                waker.wake();
            }
        }
        // A timer that is too early stays: setting one for each send would cost more than a needless wake-up.
        if let Some(deadline) = self.core.deadline()
            && self.timer.as_ref().is_none_or(|timer| timer.at() > deadline || timer.at() <= now)
        {
            self.timer = Some(backend.clock().wake_at(deadline, driver.waker.clone()));
        }
        let woken = self.deliver();
        if !self.core.is_closing() {
            self.alive = None;
        } else if self.alive.is_none() {
            self.alive = Some(Arc::clone(driver));
        }
        woken
    }

    fn deliver(&mut self) -> Vec<Waker> {
        let mut woken = Vec::new();
        if let Some(opening) = self.opening.take_if(|_| self.core.is_open() || self.core.failure().is_some())
        {
            let outcome = self.core.failure().cloned().map_or(Ok(done()), Err);
            woken.extend(opening.finish(outcome));
        }
        let mut failure = None;
        while let Some(outcome) = self.core.next_outcome() {
            let Some(WriterWaiter::Send(send)) = self.waiters.pop_front() else {
                panic!("each outcome has its send")
            };
            failure = failure.or_else(|| outcome.as_ref().err().cloned());
            woken.extend(send.finish(outcome.map(reply)));
            while let Some(WriterWaiter::Flush(flush)) =
                self.waiters.pop_front_if(|next| matches!(next, WriterWaiter::Flush(_)))
            {
                woken.extend(flush.finish(failure.clone().map_or(Ok(done()), Err)));
            }
            woken.extend(self.wants_room.take());
        }
        if let Some(closing) = self.closing.take_if(|_| !self.core.is_closing()) {
            woken.extend(closing.finish(Ok(done())));
        }
        woken
    }
}

fn reply(Appended { offsets, position, result, .. }: Appended) -> Reply {
    Reply::Appended { offsets, position, result }
}

/// The answer to a wait that has no value.
fn done() -> Reply {
    Reply::Bounds(Bounds::default())
}
