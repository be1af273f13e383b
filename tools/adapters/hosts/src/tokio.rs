//! The host for tokio and tokio-uring. The runtime needs its I/O driver and its timers.

use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::task::Poll;
use tidelog::hosting::{Next, Shard};
use tokio::io::{Interest, unix::AsyncFd};

/// Turns the shard until it has ended.
///
/// # Errors
/// If the runtime cannot watch the shard's descriptor. The shard is then dropped.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path();
/// use tidelog::{Engine, config::Config, embedded::no_machines};
/// let (opening, mut shards) = Engine::hosted(Config::single(dir), no_machines())?;
/// let shard = shards.remove(0).start()?; // on the thread that will turn it
/// tokio_uring::start(async {
///     let turning = tokio_uring::spawn(tidelog_hosts::tokio::run(shard));
///     let engine = opening.await?;
///     let orders = engine.cluster().open_log("default").await?.partition(0);
///     orders.append("two apples").await?;
///     engine.stop();
///     turning.await??;
///     Ok(engine.ended().await?)
/// })
/// # }
/// ```
pub async fn run(shard: Shard) -> std::io::Result<()> {
    run_with(shard, |shard| shard.turn(crate::BUDGET)).await
}

/// Like [`run`], with a function that runs each turn: for another budget, or to count turns.
///
/// # Errors
/// As [`run`].
pub async fn run_with(mut shard: Shard, mut turn: impl FnMut(&mut Shard) -> Next) -> std::io::Result<()> {
    #[allow(deprecated)] // it is unsound only for a descriptor that its value does not own
    let readiness = AsyncFd::with_interest(shard.readiness_as::<OwnedFd>()?, Interest::READABLE)?;
    let mut timer = pin!(tokio::time::sleep(std::time::Duration::ZERO));
    loop {
        // Each poll is a turn, because the requests of this thread wake only the task.
        let busy = poll_fn(|cx| {
            shard.wake_through(cx.waker());
            while let Poll::Ready(ready) = readiness.poll_read_ready(cx) {
                ready?.clear_ready();
            }
            let time = match turn(&mut shard) {
                Next::IdleUntil(time) => time.into(),
                next => return Poll::Ready(std::io::Result::Ok(next)),
            };
            // A timer that is early costs one turn, which is less than moving it each time.
            if timer.is_elapsed() || time < timer.deadline() {
                timer.as_mut().reset(time);
            }
            timer.as_mut().poll(cx).map(|()| Ok(Next::Again))
        });
        if busy.await? == Next::Ended {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
}
