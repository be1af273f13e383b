//! Tests watermarks through the public API: what an application may conclude from them once it has a response.
#![allow(clippy::disallowed_methods)] // real time, on a real disk: nothing here is replayed

use crate::fixtures::config;
use std::future::{Future, IntoFuture};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};
use tidelog::writes::SessionKey;
use tidelog::{LocalReplica, PartitionId};

/// A waker that reads the watermarks when its owner is woken. It runs on the waking thread, in the middle of the
/// event-loop iteration that sent the response.
struct WatermarkWaker {
    log: LocalReplica,
    owner: Thread,
    /// One more than the high-water mark that the waker saw, or 0 if it has not been invoked yet.
    seen_high_water: AtomicU64,
}

impl Wake for WatermarkWaker {
    fn wake(self: Arc<Self>) {
        self.seen_high_water.store(self.log.watermarks().high_water.0 + 1, Ordering::SeqCst);
        self.owner.unpark();
    }
}

/// Waits for a request. Returns its result, and the high-water mark at the wake-up, which is `None` if there was no
/// need to wait.
fn wait_observing_mark<T>(log: &LocalReplica, request: impl IntoFuture<Output = T>) -> (T, Option<u64>) {
    let observer = Arc::new(WatermarkWaker {
        log: log.clone(),
        owner: std::thread::current(),
        seen_high_water: AtomicU64::new(0),
    });
    let waker = Waker::from(Arc::clone(&observer));
    let mut future = pin!(request.into_future());
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return (output, observer.seen_high_water.load(Ordering::SeqCst).checked_sub(1));
        }
        std::thread::park();
    }
}

#[test]
fn high_water_mark_covers_acknowledged_entries() {
    let dir = tempfile::tempdir().unwrap();
    let engine = tidelog::open(config(dir.path())).wait().unwrap();
    let log = engine.replica(PartitionId(0));
    let (session, _) = wait_observing_mark(&log, log.open_session(SessionKey(7)));
    assert!(log.watermarks().high_water.0 >= session.unwrap().0);
    let mut wakeups = 0;
    for n in 0..100u64 {
        let (appended, seen_high_water) = wait_observing_mark(&log, log.append(n.to_le_bytes().to_vec()));
        let index = appended.unwrap().index;
        assert!(log.watermarks().high_water >= index, "append {n} is at {index}, {:?}", log.watermarks());
        if let Some(seen_high_water) = seen_high_water {
            assert!(
                seen_high_water >= index.0,
                "append {n} is at {index}, and the mark was {seen_high_water} when it was acknowledged"
            );
            wakeups += 1;
        }
    }
    assert!(wakeups > 0, "no append had to wait, so the test proves nothing");
    engine.close().wait().unwrap();
}

/// Regression test: a shard that responds from memory in a closed loop never sleeps. On a busy host, the kernel worker
/// that completes a durable write then got no CPU time, and the write never completed.
#[test]
fn high_water_mark_advances_during_continuous_status_requests() {
    let dir = tempfile::tempdir().unwrap();
    let engine = tidelog::open(config(dir.path())).wait().unwrap();
    let log = engine.replica(PartitionId(0));
    let deadline = Instant::now() + Duration::from_secs(120);
    let high_water = || engine.status().wait().unwrap().partitions[0].high_water;
    for _ in 0..50 {
        let high_water_before = high_water();
        drop(log.append("record"));
        while high_water() == high_water_before {
            assert!(
                Instant::now() < deadline,
                "the write of entry {} does not complete",
                high_water_before.next()
            );
        }
    }
    engine.close().wait().unwrap();
}
