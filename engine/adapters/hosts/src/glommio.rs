//! The host for glommio 0.9. That version cannot poll a foreign descriptor, so this host reads from it as from a file.

use glommio::io::BufferedFile;
use glommio::timer::Timer;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::{Duration, Instant};
use tidelog::{Next, Shard};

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
    let readiness: BufferedFile = shard.readiness_as()?;
    // One read is always in flight. A cancelled one could take a signal with it.
    let mut read = pin!(readiness.read_at(0, size_of::<u64>()));
    let (mut timer, mut due) = (Timer::new(Duration::ZERO), Instant::now());
    loop {
        // Each poll is a turn, because the requests of this thread wake only the task.
        let busy = poll_fn(|cx| {
            shard.wake_through(cx.waker());
            while let Poll::Ready(signal) = read.as_mut().poll(cx) {
                signal?;
                read.set(readiness.read_at(0, size_of::<u64>()));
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
