//! Tests state machine calls on real apply threads, which run those calls outside the shard's thread.
//!
//! Tests start in alphabetical order, so the other modules run while a call hangs in this one.

use crate::fixtures::{config, poll};
use crate::state_machines::Store;
use std::sync::Arc;
use tempfile::TempDir;
use tidelog::embedded::{Event, MachineFactory};
use tidelog::{ConsistencyLevel, Engine, EngineError, Error, LogOptions, Offset, PartitionId};

fn open(dir: &TempDir, machines: MachineFactory) -> Engine {
    let mut config = config(dir.path());
    config.cluster.partitions = 2;
    tidelog::open_with(config, machines).wait().unwrap()
}

#[test]
fn entries_committed_during_apply_form_one_batch_that_barrier_awaits() {
    let dir = TempDir::new().unwrap();
    let store = Store::default();
    let engine = open(&dir, store.factory());
    let log = engine.replica(PartitionId(0));
    store.block_calls("apply");
    let mut appends = vec![log.append("first")];
    store.await_call("apply");
    appends.extend((0..99).map(|_| log.append("more")));
    // The other partition keeps working, and its second response comes after the entries above have been committed.
    (0..2).for_each(|_| drop(engine.replica(PartitionId(1)).append("elsewhere").wait().unwrap()));
    let mut barrier = log.read_barrier(ConsistencyLevel::Linearizable);
    let query = log.query("", ConsistencyLevel::Linearizable);
    (0..2).for_each(|_| drop(engine.replica(PartitionId(1)).append("elsewhere").wait().unwrap()));
    let barrier_while_blocked = poll(&mut barrier);
    store.unblock_calls();
    assert!(barrier_while_blocked.is_pending(), "{barrier_while_blocked:?}");
    assert_eq!((barrier.wait().unwrap(), query.wait().unwrap()), (Offset(100), "100".into()));
    for (number, append) in (1..).zip(appends) {
        assert_eq!(append.wait().unwrap().result().unwrap(), number.to_string());
    }
    assert_eq!(store.shared().longest_batch, 99);
}

/// Regression test: `close` waited forever.
#[test]
#[ignore = "it waits for real timeouts: `.ci/long` runs it"]
fn hung_call_is_reported_and_does_not_block_shutdown() {
    let check_hung_call = |call: &'static str| {
        let dir = TempDir::new().unwrap();
        let store = if call == "flush" { Store::default() } else { Store::in_memory() };
        let stores = [store.clone(), Store::default()];
        let engine = open(&dir, tidelog::machines(move |name| stores.get(name.id.0 as usize).cloned()));
        let log = engine.replica(PartitionId(0));
        let events = engine.events(16);
        log.append("first").wait().unwrap();
        store.block_calls(call);
        let _waiting = (log.query("", ConsistencyLevel::Local), log.snapshot());
        if call == "apply" {
            drop(log.append("second"));
            let is_stuck = |event| {
                matches!(event, Event::StateMachineStuck { partition: PartitionId(0), call: "apply" })
            };
            assert!(events.into_iter().any(is_stuck));
        }
        store.await_call(call);
        engine.replica(PartitionId(1)).append("elsewhere").wait().unwrap();
        engine.replica(PartitionId(1)).snapshot().wait().unwrap();
        let error = engine.close().wait().unwrap_err();
        assert!(
            matches!(error, EngineError::StateMachineHangs { call: reported_call, .. } if reported_call == call),
            "{error}"
        );
        store.unblock_calls();
        open(&dir, tidelog::embedded::no_machines()).close().wait().unwrap();
    };
    std::thread::scope(|scope| {
        for call in ["apply", "query", "flush", "snapshot", "read"] {
            scope.spawn(move || check_hung_call(call));
        }
    });
}

#[test]
fn panic_on_apply_thread_stops_node_and_drops_state_machine() {
    let dir = TempDir::new().unwrap();
    let store = Store::default();
    let engine = open(&dir, store.factory());
    store.shared().panic_on = Some("apply");
    let append_error = engine.replica(PartitionId(0)).append("its last entry").wait().unwrap_err();
    assert!(matches!(append_error, Error::Unknown { .. }), "{append_error}");
    let error = engine.ended().wait().unwrap_err();
    assert!(
        matches!(&error, EngineError::Panicked { message } if message.contains("no more of this")),
        "{error}"
    );
    assert_eq!(Arc::strong_count(&store.0), 1, "the state machine is dropped");
}

#[test]
fn only_state_machine_of_deleted_log_is_notified_of_removal() {
    let dir = TempDir::new().unwrap();
    let store = Store::default();
    let factory_store = store.clone();
    let engine = open(&dir, tidelog::machines(move |_| Some(factory_store.clone())));
    engine.cluster().create_log("orders", LogOptions::until_trimmed()).wait().unwrap();
    engine.cluster().delete_log("orders").wait().unwrap();
    store.await_call("removed");
    engine.close().wait().unwrap();
    // The two initial partitions and the partition of "orders" were opened.
    assert_eq!((store.call_count("open"), store.call_count("removed")), (3, 1));
}
