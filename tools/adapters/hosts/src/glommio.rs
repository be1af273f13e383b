//! The host for glommio 0.9. That version cannot poll a foreign descriptor, so this host reads from it as from a file.

use glommio::io::BufferedFile;
use glommio::timer::Timer;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};
use tidelog::hosting::{Next, Shard};

/// Turns the shard until it has ended.
///
/// # Errors
/// If the executor cannot read the shard's descriptor. The shard is then dropped.
pub async fn run(shard: Shard) -> std::io::Result<()> {
    run_with(shard, |shard| shard.turn(crate::BUDGET)).await
}

/// Like [`run`], with a function that runs each turn: for another budget, or to count turns.
///
/// # Errors
/// As [`run`].
pub async fn run_with(mut shard: Shard, mut turn: impl FnMut(&mut Shard) -> Next) -> std::io::Result<()> {
    let task = Rc::new(Cell::new(None));
    let mut watcher = glommio::spawn_local(watch(shard.readiness_as()?, Rc::clone(&task)));
    let _alarm = glommio::spawn_local(limit_sleep());
    let (mut timer, mut due) = (Timer::new(Duration::ZERO), Instant::now());
    loop {
        // Each poll is a turn, because the requests of this thread wake only the task.
        let busy = poll_fn(|cx| {
            shard.wake_through(cx.waker());
            task.set(Some(cx.waker().clone()));
            if let Poll::Ready(error) = Pin::new(&mut watcher).poll(cx) {
                return Poll::Ready(Err(error));
            }
            let time = match turn(&mut shard) {
                Next::IdleUntil(time) => time,
                next => return Poll::Ready(std::io::Result::Ok(next)),
            };
            // A timer that is early costs one turn, which is less than moving it each time.
            let now = Instant::now();
            if due <= now || time < due {
                due = time;
                timer.reset(time.saturating_duration_since(now));
            }
            Pin::new(&mut timer).poll(cx).map(|_| Ok(Next::Again))
        });
        if busy.await? == Next::Ended {
            return Ok(());
        }
        glommio::executor().yield_task_queue_now().await;
    }
}

/// Ends each sleep of the executor after a second, without a turn of the shard.
///
/// On a starved thread, glommio 0.9 has slept while the shard's descriptor was readable, until a signal interrupted it. Its loop
/// can park with runnable tasks when its time slice ends before the first one. The second timer serves if this task is among them.
async fn limit_sleep() {
    loop {
        let mut timers = [1, 5].map(|seconds| Timer::new(Duration::from_secs(seconds)));
        poll_fn(|cx| timers.each_mut().map(|timer| Pin::new(timer).poll(cx))[0]).await;
    }
}

/// Wakes `task` at each signal, until a read fails. One read is always in flight, because a cancelled one could take a
/// signal with it.
///
/// The reads need a task of their own. A pending read keeps the waker of every poll, and glommio panics at the 32,768th
/// copy of a waker. Requests of the host's thread cause any number of turns without a signal.
async fn watch(readiness: BufferedFile, task: Rc<Cell<Option<Waker>>>) -> std::io::Error {
    loop {
        if let Err(error) = readiness.read_at(0, size_of::<u64>()).await {
            return error.into();
        }
        if let Some(task) = task.take() {
            task.wake();
        }
    }
}
