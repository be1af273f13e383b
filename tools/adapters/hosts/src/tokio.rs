//! Runs a shard as a task on tokio or tokio-uring. The runtime must have its I/O driver and its timers enabled.
//!
//! Between ticks, an idle shard's task sleeps until the shard's next deadline, or until the shard signals through its
//! readiness descriptor that it has work again.

use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::task::Poll;
use tidelog::hosting::{Next, Shard};
use tokio::io::{Interest, unix::AsyncFd};

/// Drives the shard's event loop until the shard has stopped.
///
/// # Errors
/// If the runtime cannot watch the shard's descriptor. The shard is then dropped.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path();
/// use tidelog::{config::Config, embedded::no_machines};
/// let (opening, mut shards) = tidelog::hosted(Config::single(dir), no_machines())?;
/// let shard = shards.remove(0).start()?; // on the thread that will drive it
/// tokio_uring::start(async {
///     let shard_task = tokio_uring::spawn(tidelog_hosts::tokio::run(shard));
///     let engine = opening.await?;
///     let orders = engine.cluster().open_log("default").await?.partition(0);
///     orders.append("two apples").await?;
///     engine.stop();
///     shard_task.await??;
///     Ok(engine.ended().await?)
/// })
/// # }
/// ```
pub async fn run(shard: Shard) -> std::io::Result<()> {
    run_with(shard, |shard| shard.tick(crate::BUDGET)).await
}

/// Like [`run`], but calls `tick` for each event-loop iteration, for example to use a different time slice or to count
/// ticks.
///
/// # Errors
/// As [`run`].
pub async fn run_with(mut shard: Shard, mut tick: impl FnMut(&mut Shard) -> Next) -> std::io::Result<()> {
    #[allow(deprecated)] // `with_interest` is sound here, because an `OwnedFd` owns its descriptor
    let readiness = AsyncFd::with_interest(shard.readiness_as::<OwnedFd>()?, Interest::READABLE)?;
    let mut timer = pin!(tokio::time::sleep(std::time::Duration::ZERO));
    loop {
        // Tick on every poll, because requests from this thread only wake the task and do not signal the descriptor.
        let until_not_idle = poll_fn(|cx| {
            shard.wake_through(cx.waker());
            while let Poll::Ready(ready) = readiness.poll_read_ready(cx) {
                ready?.clear_ready();
            }
            let deadline = match tick(&mut shard) {
                Next::IdleUntil(deadline) => deadline.into(),
                next => return Poll::Ready(std::io::Result::Ok(next)),
            };
            // A timer that fires early costs one extra tick, which is cheaper than resetting the timer every time.
            if timer.is_elapsed() || deadline < timer.deadline() {
                timer.as_mut().reset(deadline);
            }
            timer.as_mut().poll(cx).map(|()| Ok(Next::Again))
        });
        if until_not_idle.await? == Next::Ended {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
}
