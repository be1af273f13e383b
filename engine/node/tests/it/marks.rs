//! Marks through the public interface: what an embedder may conclude from them when an answer is there.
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
use tidelog::{Engine, LocalReplica, PartitionId};

/// A waker that reads the marks when its owner is woken. It runs on the waking thread, in the middle of the turn that
/// answered.
struct Look {
    log: LocalReplica,
    owner: Thread,
    /// One more than the high-water mark that it saw, or 0 if it was not woken yet.
    seen: AtomicU64,
}

impl Wake for Look {
    fn wake(self: Arc<Self>) {
        self.seen.store(self.log.marks().high_water.0 + 1, Ordering::SeqCst);
        self.owner.unpark();
    }
}

/// Returns the answer, and the high-water mark at the wake-up. The mark is `None` if there was no wait.
fn answer<T>(log: &LocalReplica, asked: impl IntoFuture<Output = T>) -> (T, Option<u64>) {
    let look = Arc::new(Look { log: log.clone(), owner: std::thread::current(), seen: AtomicU64::new(0) });
    let waker = Waker::from(Arc::clone(&look));
    let mut future = pin!(asked.into_future());
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return (output, look.seen.load(Ordering::SeqCst).checked_sub(1));
        }
        std::thread::park();
    }
}

#[test]
fn what_was_acknowledged_is_below_the_high_water_mark() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(config(dir.path())).unwrap();
    let log = engine.replica(PartitionId(0));
    let (session, _) = answer(&log, log.open_session(SessionKey(7)));
    assert!(log.marks().high_water.0 >= session.unwrap().0);
    let mut told = 0;
    for n in 0..100u64 {
        let (position, seen) = answer(&log, log.append(n.to_le_bytes().to_vec()));
        let index = position.unwrap().index;
        assert!(log.marks().high_water >= index, "append {n} is at {index}, {:?}", log.marks());
        if let Some(seen) = seen {
            assert!(seen >= index.0, "append {n} is at {index}, and the mark was {seen} when that was told");
            told += 1;
        }
    }
    assert!(told > 0, "nobody ever waited: that proves nothing");
    engine.close().unwrap();
}

/// A shard that answers from memory in a closed loop never sleeps. On a busy host the kernel's worker that finishes
/// a durable write then got no processor, and the write never ended.
#[test]
fn the_mark_rises_while_a_thread_asks_for_the_status_without_a_pause() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(config(dir.path())).unwrap();
    let log = engine.replica(PartitionId(0));
    let end = Instant::now() + Duration::from_secs(120);
    let high_water = || engine.status().wait().unwrap().partitions[0].high_water;
    for _ in 0..50 {
        let before = high_water();
        drop(log.append("record"));
        while high_water() == before {
            assert!(Instant::now() < end, "the write of entry {} does not end", before.next());
        }
    }
    engine.close().unwrap();
}
