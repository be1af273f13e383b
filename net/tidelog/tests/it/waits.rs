//! Each call that can wait has both forms. The two tests make the same calls.

use crate::small_config;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use tidelog::reads::TailEvent;
use tidelog::{Offset, PartitionId};

#[test]
fn every_call_can_block() {
    let dir = tempfile::tempdir().unwrap();
    let engine = tidelog::open(small_config(&dir)).wait().unwrap();
    let log = engine.partition_by_id(PartitionId(0));
    let mut events = engine.events(1);
    engine.wait_serving(|_| {}).wait().unwrap();
    log.writer().wait().unwrap().send("a").wait().unwrap().wait().unwrap();
    assert_eq!(log.read(..).wait().unwrap().len(), 1);
    assert_eq!(log.read(..).next().wait().unwrap().unwrap().payload, "a");
    assert!(matches!(log.tail(Offset(0)).next().wait(), Some(Ok(TailEvent::Record(_)))));
    engine.close().wait().unwrap();
    engine.ended().wait().unwrap();
    assert!(events.recv().wait().is_some());
}

#[test]
fn every_call_can_be_awaited() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let engine = tidelog::open(small_config(&dir)).await.unwrap();
        let log = engine.partition_by_id(PartitionId(0));
        let mut events = engine.events(1);
        engine.wait_serving(|_| {}).await.unwrap();
        log.writer().await.unwrap().send("a").await.unwrap().await.unwrap();
        assert_eq!(log.read(..).await.unwrap().len(), 1);
        assert_eq!(log.read(..).next().await.unwrap().unwrap().payload, "a");
        assert!(matches!(log.tail(Offset(0)).next().await, Some(Ok(TailEvent::Record(_)))));
        engine.close().await.unwrap();
        engine.ended().await.unwrap();
        assert!(events.recv().await.is_some());
    });
}

/// The future must be `Send`, as that of a task on a multi-threaded executor.
fn block_on(future: impl Future<Output = ()> + Send) {
    struct Unpark(std::thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let mut future = std::pin::pin!(future);
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    while future.as_mut().poll(&mut Context::from_waker(&waker)) == Poll::Pending {
        std::thread::park();
    }
}
