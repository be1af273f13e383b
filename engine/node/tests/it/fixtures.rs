//! A configuration, a state machine and small helpers that the tests share.

use std::path::Path;
use std::task::{Context, Poll, Waker};
use tidelog::config::Config;
use tidelog::state_machine::{Applied, Entry, Result, Results, Snapshot, StateMachine};
use tidelog::writes::{Completed, RequestQueue};

/// The configuration of a single node that uses little disk space.
pub(crate) fn config(dir: &Path) -> Config {
    let mut config = Config::single(dir);
    (config.wal.segment_size, config.wal.spare_segments) = (16 << 20, 1);
    config
}

/// Returns a state machine that runs on the shard's thread and calls `apply` for each record. Its snapshots are empty.
pub(crate) fn on_shard_state_machine(apply: impl FnMut(&[u8]) + Send + 'static) -> Box<dyn StateMachine> {
    Box::new(FnMachine(apply))
}

struct FnMachine<F>(F);

impl<F: FnMut(&[u8]) + Send + 'static> StateMachine for FnMachine<F> {
    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> Result<()> {
        batch.iter().flat_map(Entry::records).for_each(&mut self.0);
        Ok(())
    }
    fn runs_on_shard(&self) -> bool {
        true
    }
    fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(Box::new(std::io::empty()))
    }
    fn install(&mut self, _: Applied, _: &mut dyn std::io::Read) -> Result<()> {
        Ok(())
    }
}

/// Polls once, with a waker that does nothing.
pub(crate) fn poll<T>(future: impl Future<Output = T>) -> Poll<T> {
    std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Waits for all requests in flight, and returns their results.
pub(crate) fn drain(queue: &mut RequestQueue) -> Vec<Completed> {
    let mut completions = Vec::new();
    while queue.in_flight() > 0 {
        queue.wait(None, &mut completions);
    }
    completions
}
