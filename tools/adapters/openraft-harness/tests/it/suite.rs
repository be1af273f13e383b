//! Tests Tidelog's openraft log store on a real disk, with openraft's own storage test suite and with cases that the
//! suite does not cover.

use openraft::StorageError;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::log_id;
use openraft::type_config::alias::EntryOf;
use openraft_harness::state_machine::StateMachine;
use openraft_harness::{Types, block_on};
use std::path::Path;
use tempfile::TempDir;
use tidelog_openraft::{LocalLog, LogStore, Options};

fn open(dir: &Path, cache_bytes: usize) -> LogStore<Types> {
    let mut options = Options::new(dir.join("log"));
    (options.segment_bytes, options.cache_bytes) = (1 << 20, cache_bytes);
    LogStore::new(LocalLog::open(options).wait().unwrap(), /* group */ 7)
}

struct Builder {
    cache_bytes: usize,
}

impl StoreBuilder<Types, LogStore<Types>, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore<Types>, StateMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), self.cache_bytes);
        let machine = StateMachine::open(dir.path().join("snapshot"));
        Ok((dir, store, machine.unwrap()))
    }
}

#[test]
fn openraft_suite_passes() {
    block_on(Suite::test_all(Builder { cache_bytes: 1 << 20 })).unwrap();
}

#[test]
fn openraft_suite_passes_without_cache() {
    block_on(Suite::test_all(Builder { cache_bytes: 0 })).unwrap();
}

#[test]
fn drop_persists_committed_log_id() {
    // The log id has term 1, node 1 and index 5. `save_committed` only buffers it, so the drop must write it.
    let dir = tempfile::tempdir().unwrap();
    let committed = Some(log_id::<Types>(1, 1, 5));
    block_on(open(dir.path(), /* cache_bytes */ 0).save_committed(committed)).unwrap();
    assert_eq!(block_on(open(dir.path(), /* cache_bytes */ 0).read_committed()).unwrap(), committed);
}

#[test]
fn append_with_index_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), /* cache_bytes */ 0);
    let mut try_append = |indexes: &[u64]| {
        let entries = indexes.iter().map(|index| EntryOf::<Types>::new_blank(log_id::<Types>(1, 1, *index)));
        block_on(store.append(entries, IOFlushed::noop())).is_ok()
    };
    // The appends run in order on one log. Rejected: a gap within an append, descending indexes, and index 3 after a
    // log that ends at index 1. Accepted: 0 and 1, an empty append, and then 2.
    assert_eq!(
        [&[0, 2][..], &[1, 0], &[0, 1], &[3], &[], &[2]].map(&mut try_append),
        [false, false, true, false, true, true]
    );
}
