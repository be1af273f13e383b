//! Workloads and helper steps that several tests run on a WAL.

use super::{ModelHarness, NODE};
use std::time::Duration;
use tidelog_wal::{Options, RecoveryReport, WalBusyReason};

impl ModelHarness {
    /// Creates a new WAL and opens it.
    pub fn opened(seed: u64, options: Options) -> ModelHarness {
        let mut harness = ModelHarness::new(seed, options);
        harness.open().unwrap();
        harness
    }

    /// Closes the WAL cleanly, and opens it again.
    #[track_caller]
    pub fn reopen(&mut self) -> RecoveryReport {
        self.close();
        self.open().unwrap()
    }

    /// Simulates a power loss, and opens the WAL again.
    #[track_caller]
    pub fn crash_and_reopen(&mut self) -> RecoveryReport {
        self.world.crash(NODE);
        self.open().unwrap()
    }

    /// Reads every entry back, before and after a power loss.
    #[track_caller]
    pub fn check_across_crash(&mut self) {
        assert!(self.check_all_entries());
        self.crash_and_reopen();
        assert!(self.check_all_entries());
    }

    /// Whether the node is up and its WAL has not failed.
    pub fn is_running(&self) -> bool {
        self.is_alive() && self.failed.is_none()
    }

    /// Appends an entry, and waits until all operations are durable.
    #[track_caller]
    pub fn write(&mut self, partition: u64, payload: &[u8]) {
        self.append_entry(partition, payload).unwrap();
        self.wait_until_durable();
    }

    /// Writes `count` entries of `bytes` bytes, each in a batch of its own.
    pub fn write_many(&mut self, partition: u64, count: u64, bytes: usize) {
        (0..count).for_each(|i| self.write(partition, &vec![i as u8; bytes]));
    }

    /// Appends an entry as soon as the WAL accepts it.
    pub fn append_when_ready(&mut self, partition: u64, payload: &[u8]) {
        while self.append_entry(partition, payload).is_err() {
            self.wait_until_durable();
            self.idle_for(Duration::from_millis(1));
        }
    }

    /// Votes for node 1 in the partition's next generation, and waits until the vote is durable.
    #[track_caller]
    pub fn vote_in_next_generation(&mut self, partition: u64) {
        let generation = self.partition(partition).generation() + 1;
        self.append_hard_state(partition, generation, 1).unwrap();
        self.wait_until_durable();
    }

    /// Raises the high-water mark to the last entry, and returns its index.
    pub fn commit_all(&mut self, partition: u64) -> u64 {
        let last = self.partition(partition).entries.len() as u64;
        self.set_high_water(partition, last);
        last
    }

    /// Sizes the disk so that `bytes` are free.
    pub fn set_free_space(&self, bytes: u64) {
        self.world.set_capacity(NODE, Some(self.world.disk_used(NODE) + bytes));
    }

    /// Appends to partition 0 until the WAL reports a full disk, which must take fewer than `attempts_max` attempts.
    #[track_caller]
    pub fn fill_disk(&mut self, payload: &[u8], attempts_max: u32) {
        for _ in 0..attempts_max {
            if self.is_full {
                return;
            }
            assert_ne!(self.append_entry(0, payload).map_err(|busy| busy.reason), Err(WalBusyReason::Failed));
            self.wait_until_durable();
            self.idle_for(Duration::from_millis(1));
        }
        panic!("the disk never filled up");
    }

    /// Waits until the WAL reports space again. Returns `false` if that takes twenty seconds.
    pub fn await_space(&mut self) -> bool {
        for _ in 0..40 {
            if !self.is_full {
                return true;
            }
            self.idle_for(Duration::from_millis(500));
        }
        false
    }
}

/// Writes `count` entries to each of the first `partitions` partitions. After every fourth entry, it trims all but
/// about the last `keep`. An entry is skipped if the WAL is busy.
pub fn append_and_trim(harness: &mut ModelHarness, partitions: u64, count: u64, keep: u64) {
    for i in 0..count {
        for partition in 0..partitions {
            if !harness.is_running() {
                return;
            }
            if harness.append_entry(partition, &vec![i as u8; 3000]).is_err() {
                harness.wait_until_durable();
                harness.idle_for(Duration::from_millis(5));
                continue;
            }
            let last_index = harness.partition(partition).entries.len() as u64;
            harness.wait_until_durable();
            if i % 4 == 3 && last_index > keep && harness.is_running() {
                harness.set_high_water(partition, last_index);
                let first_retained = (last_index - keep).max(harness.partition(partition).low_water);
                let _ = harness.append_low_water(partition, first_retained);
            }
        }
    }
    harness.wait_until_durable();
}

/// A deterministic workload that causes all kinds of background work: a summary, checkpoints, a segment rewrite and
/// recycled segments.
pub fn busy_workload(harness: &mut ModelHarness) {
    // These idle partitions are never trimmed, so only a segment rewrite can free the first segment.
    for partition in 10..14 {
        let _ = harness.append_entry(partition, &[7; 300]);
    }
    harness.wait_until_durable();
    let partitions = 1;
    let count = 330;
    let keep = 2;
    append_and_trim(harness, partitions, count, keep);
    if harness.is_running() {
        harness.idle_for(Duration::from_millis(20));
    }
}

/// Runs [`busy_workload`] without a crash, and checks that it causes all kinds of background work.
pub fn complete_busy_workload(harness: &mut ModelHarness) {
    busy_workload(harness);
    let stats = harness.wal().stats();
    assert!(stats.summaries > 0 && stats.checkpoints > 1, "{stats:?}");
    assert!(stats.reclaimed > 1 && stats.sorted_segments > 0, "{stats:?}");
}

/// Options with which [`busy_workload`] causes all kinds of background work. A budget of 0 makes the WAL rewrite every
/// old segment in which partitions are interleaved.
pub fn busy_options() -> Options {
    Options { interleaved_budget: 0, checkpoint_every: 150 << 10, ..super::tiny_options() }
}
