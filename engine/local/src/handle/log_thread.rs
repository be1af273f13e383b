//! The log's thread: [`Opening`] waits until it has recovered the log, and [`Closing`] until it has exited.

use super::{LocalLog, open_io};
use crate::driver::Driver;
use crate::shared::SharedLog;
use crate::{Error, Options, identity};
use futures_channel::oneshot;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tidelog_io::DirectoryLock;

/// The longest sleep of an idle log's thread.
const IDLE_WAIT: Duration = Duration::from_secs(60);

/// Signals that the log's thread has finished, and so has unlocked the directory.
#[derive(Debug)]
pub(super) struct ThreadExit {
    /// The tasks that wait for the signal, or `None` once it has been given.
    waiters: Mutex<Option<Vec<Waker>>>,
    /// The id of the process that has the thread. A forked child has no such thread, and must not wait for it.
    pid: u32,
}

impl ThreadExit {
    /// Returns the signal for a log without a thread, which therefore has already been given.
    pub(super) fn without_thread() -> Arc<ThreadExit> {
        Arc::new(ThreadExit { waiters: Mutex::new(None), pid: std::process::id() })
    }

    fn pending() -> Arc<ThreadExit> {
        Arc::new(ThreadExit { waiters: Mutex::new(Some(Vec::new())), pid: std::process::id() })
    }

    fn waiters(&self) -> MutexGuard<'_, Option<Vec<Waker>>> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        let mut waiters = self.waiters();
        let Some(waiters) = waiters.as_mut() else { return Poll::Ready(()) };
        if !waiters.iter().any(|waiter| waiter.will_wake(cx.waker())) {
            waiters.push(cx.waker().clone());
        }
        Poll::Pending
    }
}

/// Gives the signal when it is dropped, so that a panic of the thread gives it too.
struct SignalOnDrop(Arc<ThreadExit>);

impl Drop for SignalOnDrop {
    fn drop(&mut self) {
        let waiters = self.0.waiters().take();
        waiters.into_iter().flatten().for_each(Waker::wake);
    }
}

/// The future of [`LocalLog::open`]. If it is dropped, the log is closed again in the background.
#[derive(Debug)]
#[must_use = "call `.wait()` or `.await` to get the log"]
pub struct Opening {
    recovered: Result<oneshot::Receiver<Result<Arc<SharedLog>, Error>>, Error>,
    exit: Arc<ThreadExit>,
}

impl Opening {
    pub(super) fn start(options: Options) -> Opening {
        let exit = ThreadExit::pending();
        Opening { recovered: spawn(options, SignalOnDrop(Arc::clone(&exit))), exit }
    }

    /// Blocks until the log is open.
    ///
    /// # Errors
    /// [`Error::Options`], [`Error::Locked`], [`Error::Foreign`], [`Error::OldVersion`], [`Error::UnfinishedSalvage`]
    /// or [`Error::Io`].
    /// After [`Error::Corrupt`], see [`salvage`](crate::salvage).
    pub fn wait(mut self) -> Result<LocalLog, Error> {
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx))
            .expect("a wait without a timeout returns a value")
    }
}

impl Future for Opening {
    type Output = Result<LocalLog, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Opening { recovered, exit } = self.get_mut();
        let receiver = recovered.as_mut().map_err(|error| error.clone())?;
        let log = ready!(Pin::new(receiver).poll(cx))
            .map_err(|_| Error::io("the log's background thread exited while opening the log"))??;
        Poll::Ready(Ok(LocalLog::new(log, Arc::clone(exit))))
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        // Either the thread has already sent the log, or its send fails from now on and it closes the log itself.
        let Ok(receiver) = &mut self.recovered else { return };
        receiver.close();
        if let Ok(Some(Ok(log))) = receiver.try_recv() {
            log.frontend.close();
        }
    }
}

/// Starts the log's thread, and returns the channel on which it sends the recovered log.
fn spawn(
    options: Options,
    exit: SignalOnDrop,
) -> Result<oneshot::Receiver<Result<Arc<SharedLog>, Error>>, Error> {
    options.validate()?;
    let options = Options { dir: std::path::absolute(&options.dir).map_err(Error::io)?, ..options };
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        // Locals are dropped in reverse order: the driver, the directory lock, and then the signal.
        let _exit = exit;
        let (_lock, mut driver) = match open_locked(&options) {
            Ok(opened) => opened,
            Err(error) => return drop(sender.send(Err(error))),
        };
        if sender.send(Ok(driver.log())).is_err() {
            driver.log().frontend.close();
        }
        while driver.tick(IDLE_WAIT) {}
    };
    std::thread::Builder::new().name("tidelog-local".into()).spawn(run).map_err(Error::io)?;
    Ok(receiver)
}

/// Creates and locks the directory, and opens the log in it.
fn open_locked(options: &Options) -> Result<(DirectoryLock, Driver), Error> {
    let mut io = open_io(&options.dir)?;
    identity::create_directory(&mut *io, &options.dir)?;
    identity::check_version(&mut *io, &options.dir)?;
    let lock = tidelog_io::lock_directory(&options.dir).map_err(Error::from_lock_error)?;
    Ok((lock, Driver::open(io, options)?))
}

/// The future of [`LocalLog::close`]. It completes when all writes are durable and the directory is unlocked. Dropping
/// it does not cancel the close.
#[derive(Debug)]
#[must_use = "call `.wait()` or `.await` to learn whether the log was closed cleanly"]
pub struct Closing {
    log: Arc<SharedLog>,
    exit: Arc<ThreadExit>,
}

impl Closing {
    pub(super) fn start(log: &Arc<SharedLog>, exit: &Arc<ThreadExit>) -> Closing {
        if exit.pid == std::process::id() {
            log.frontend.close();
        }
        Closing { log: Arc::clone(log), exit: Arc::clone(exit) }
    }

    /// Blocks until the log is closed.
    ///
    /// # Errors
    /// [`Error::Failed`] if the log has failed; it is closed nevertheless. [`Error::WouldDeadlock`] in a callback; the
    /// log then closes after the callback returns.
    pub fn wait(mut self) -> Result<(), Error> {
        if self.log.frontend.is_log_thread() {
            return Err(Error::WouldDeadlock);
        }
        tidelog_io::wait_on_this_thread(None, |cx| Pin::new(&mut self).poll(cx))
            .expect("a wait without a timeout returns a value")
    }
}

impl Future for Closing {
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.exit.pid != std::process::id() {
            return Poll::Ready(Err(Error::io("the log belongs to the parent of this forked process")));
        }
        // If the thread has panicked, the frontend holds the error.
        self.exit.poll(cx).map(|()| self.log.frontend.close_result())
    }
}
