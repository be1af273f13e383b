//! Runs a shard as a task on glommio 0.9.
//!
//! An idle shard signals its readiness descriptor when it has work again. This version of glommio cannot poll a foreign
//! file descriptor, so this module reads from the descriptor as if it were a file.

use glommio::io::BufferedFile;
use glommio::timer::Timer;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};
use tidelog::hosting::{Next, Shard};

/// Drives the shard's event loop until the shard has stopped.
///
/// # Errors
/// If the executor cannot read the shard's descriptor. The shard is then dropped.
pub async fn run(shard: Shard) -> std::io::Result<()> {
    run_with(shard, |shard| shard.tick(crate::BUDGET)).await
}

/// Like [`run`], but calls `tick` for each event-loop iteration, for example to use a different time slice or to count
/// ticks.
///
/// # Errors
/// As [`run`].
pub async fn run_with(mut shard: Shard, mut tick: impl FnMut(&mut Shard) -> Next) -> std::io::Result<()> {
    let waker_slot = Rc::new(Cell::new(None));
    let mut readiness_watcher =
        glommio::spawn_local(watch_readiness(shard.readiness_as()?, Rc::clone(&waker_slot)));
    let _sleep_limiter = glommio::spawn_local(limit_sleep());
    let mut timer = Timer::new(Duration::ZERO);
    let mut timer_deadline = Instant::now();
    loop {
        // Tick on every poll, because requests from this thread only wake the task and do not signal the descriptor.
        let until_not_idle = poll_fn(|cx| {
            shard.wake_through(cx.waker());
            waker_slot.set(Some(cx.waker().clone()));
            if let Poll::Ready(error) = Pin::new(&mut readiness_watcher).poll(cx) {
                return Poll::Ready(Err(error));
            }
            let deadline = match tick(&mut shard) {
                Next::IdleUntil(deadline) => deadline,
                next => return Poll::Ready(std::io::Result::Ok(next)),
            };
            // A timer that fires early costs one extra tick, which is cheaper than resetting the timer every time.
            let now = Instant::now();
            if timer_deadline <= now || deadline < timer_deadline {
                timer_deadline = deadline;
                timer.reset(deadline.saturating_duration_since(now));
            }
            Pin::new(&mut timer).poll(cx).map(|_| Ok(Next::Again))
        });
        if until_not_idle.await? == Next::Ended {
            return Ok(());
        }
        glommio::executor().yield_task_queue_now().await;
    }
}

/// Wakes the executor at least once a second, without ticking the shard.
///
/// On a CPU-starved thread, glommio 0.9 has been seen to sleep while the shard's descriptor was readable, until a
/// signal interrupted the sleep. The cause is that glommio's loop can park with runnable tasks if its time slice ends
/// before the first task runs.
///
/// This task may itself be among those runnable tasks, and then cannot set its one-second timer again. It therefore
/// also sets a five-second timer, which is still pending in that case and wakes the executor.
async fn limit_sleep() {
    loop {
        let mut timers = [1, 5].map(|seconds| Timer::new(Duration::from_secs(seconds)));
        // Polling arms both timers, but the task waits only for the first.
        poll_fn(|cx| timers.each_mut().map(|timer| Pin::new(timer).poll(cx))[0]).await;
    }
}

/// Wakes the task in `waker_slot` whenever the shard's descriptor is signalled, until a read fails. One read always
/// stays in flight, because a cancelled read could consume a notification.
///
/// The reads need their own task, because a pending read retains the waker of every poll, and glommio panics at the
/// 32,768th clone of a waker. Requests from the host's thread can cause any number of ticks without a notification.
async fn watch_readiness(readiness: BufferedFile, waker_slot: Rc<Cell<Option<Waker>>>) -> std::io::Error {
    loop {
        if let Err(error) = readiness.read_at(0, size_of::<u64>()).await {
            return error.into();
        }
        if let Some(waker) = waker_slot.take() {
            waker.wake();
        }
    }
}
