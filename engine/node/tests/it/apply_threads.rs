//! The calls of state machines on real apply threads.
//!
//! Tests begin in the order of their names, so the other modules run while a call hangs here.

use crate::fixtures::{config, poll};
use crate::states::Store;
use std::sync::Arc;
use tempfile::TempDir;
use tidelog::embedded::{Event, MachineFactory};
use tidelog::{Engine, EngineError, Error, Level, LogOptions, Offset, PartitionId};

fn open(dir: &TempDir, machines: MachineFactory) -> Engine {
    let mut config = config(dir.path());
    config.cluster.partitions = 2;
    Engine::open_with(config, machines).unwrap()
}

#[test]
fn entries_that_come_during_a_call_form_one_batch_and_a_barrier_waits_for_it() {
    let (dir, store) = (TempDir::new().unwrap(), Store::default());
    let engine = open(&dir, store.factory());
    let log = engine.replica(PartitionId(0));
    store.hold("apply");
    let mut appends = vec![log.append("first")];
    store.await_call("apply");
    appends.extend((0..99).map(|_| log.append("more")));
    // Another partition goes on, and its second answer follows the commit of the entries above.
    (0..2).for_each(|_| drop(engine.replica(PartitionId(1)).append("elsewhere").wait().unwrap()));
    let (mut barrier, query) = (log.read_barrier(Level::Linearizable), log.query("", Level::Linearizable));
    (0..2).for_each(|_| drop(engine.replica(PartitionId(1)).append("elsewhere").wait().unwrap()));
    let early = poll(&mut barrier);
    store.release();
    assert!(early.is_pending(), "{early:?}");
    assert_eq!((barrier.wait().unwrap(), query.wait().unwrap()), (Offset(100), "100".into()));
    for (number, append) in (1..).zip(appends) {
        assert_eq!(append.wait().unwrap().result.unwrap(), number.to_string());
    }
    assert_eq!(store.shared().longest_batch, 99);
}

/// `close` waited for ever.
#[test]
#[ignore = "it waits for real time-outs: `.ci/long` runs it"]
fn a_call_that_hangs_is_named_and_does_not_keep_the_node_from_ending() {
    let hangs = |call: &'static str| {
        let (dir, store) =
            (TempDir::new().unwrap(), if call == "flush" { Store::default() } else { Store::in_memory() });
        let stores = [store.clone(), Store::default()];
        let engine = open(&dir, tidelog::machines(move |name| stores.get(name.id.0 as usize).cloned()));
        let (log, events) = (engine.replica(PartitionId(0)), engine.events(16));
        log.append("first").wait().unwrap();
        store.hold(call);
        let _waiting = (log.query("", Level::Local), log.snapshot());
        if call == "apply" {
            drop(log.append("second"));
            let is_stall =
                |event| matches!(event, Event::MachineStalled { partition: PartitionId(0), call: "apply" });
            assert!(events.into_iter().any(is_stall));
        }
        store.await_call(call);
        engine.replica(PartitionId(1)).append("elsewhere").wait().unwrap();
        engine.replica(PartitionId(1)).snapshot().wait().unwrap();
        let ended = engine.close().unwrap_err();
        assert!(matches!(ended, EngineError::MachineHangs { call: named, .. } if named == call), "{ended}");
        store.release();
        open(&dir, tidelog::embedded::no_machines()).close().unwrap();
    };
    std::thread::scope(|scope| {
        for call in ["apply", "query", "flush", "snapshot", "read"] {
            scope.spawn(move || hangs(call));
        }
    });
}

#[test]
fn a_panic_on_an_apply_thread_ends_the_node_and_the_state_machine() {
    let (dir, store) = (TempDir::new().unwrap(), Store::default());
    let engine = open(&dir, store.factory());
    store.shared().panics = Some("apply");
    let unknown = engine.replica(PartitionId(0)).append("its last entry").wait().unwrap_err();
    assert!(matches!(unknown, Error::Unknown { .. }), "{unknown}");
    let ended = engine.join().unwrap_err();
    assert!(matches!(&ended, EngineError::Panicked { what } if what.contains("no more of this")), "{ended}");
    assert_eq!(Arc::strong_count(&store.0), 1, "the state machine is dropped");
}

#[test]
fn only_the_state_machine_of_a_deleted_log_is_told_of_its_removal() {
    let (dir, store) = (TempDir::new().unwrap(), Store::default());
    let own = store.clone();
    let engine = open(&dir, tidelog::machines(move |_| Some(own.clone())));
    engine.cluster().create_log("orders", LogOptions::until_trimmed()).wait().unwrap();
    engine.cluster().delete_log("orders").wait().unwrap();
    store.await_call("removed");
    engine.close().unwrap();
    assert_eq!((store.calls("open"), store.calls("removed")), (3, 1));
}
