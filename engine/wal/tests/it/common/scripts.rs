//! Scripts of steps that several tests run on a WAL.

use super::{NODE, Rig};
use std::time::Duration;
use tidelog_wal::{Options, RecoveryReport, WalBusyReason};

impl Rig {
    /// A new WAL that is open.
    pub fn opened(seed: u64, options: Options) -> Rig {
        let mut rig = Rig::new(seed, options);
        rig.open().unwrap();
        rig
    }

    #[track_caller]
    pub fn reopen(&mut self) -> RecoveryReport {
        self.close();
        self.open().unwrap()
    }

    #[track_caller]
    pub fn crash_and_reopen(&mut self) -> RecoveryReport {
        self.world.crash(NODE);
        self.open().unwrap()
    }

    /// Reads every entry back, before and after a power loss.
    #[track_caller]
    pub fn check_across_crash(&mut self) {
        assert!(self.check_all());
        self.crash_and_reopen();
        assert!(self.check_all());
    }

    /// Whether the node runs, and its WAL has not failed.
    pub fn works(&self) -> bool {
        self.alive() && self.failed.is_none()
    }

    /// Appends an entry, and waits until all acts are durable.
    #[track_caller]
    pub fn write(&mut self, partition: u64, payload: &[u8]) {
        self.entry(partition, payload).unwrap();
        self.drain();
    }

    /// Writes `count` entries of `bytes` bytes, each in a batch of its own.
    pub fn write_many(&mut self, partition: u64, count: u64, bytes: usize) {
        (0..count).for_each(|i| self.write(partition, &vec![i as u8; bytes]));
    }

    /// Appends an entry as soon as the WAL takes it.
    pub fn entry_when_ready(&mut self, partition: u64, payload: &[u8]) {
        while self.entry(partition, payload).is_err() {
            self.drain();
            self.rest(Duration::from_millis(1));
        }
    }

    /// Votes durably in the partition's next generation.
    #[track_caller]
    pub fn vote_again(&mut self, partition: u64) {
        let generation = self.part(partition).hard_state.0 + 1;
        self.hard_state(partition, generation, 1).unwrap();
        self.drain();
    }

    /// Raises the high-water mark to the last entry, and returns its index.
    pub fn mark_all(&mut self, partition: u64) -> u64 {
        let last = self.part(partition).entries.len() as u64;
        self.mark(partition, last);
        last
    }

    /// Sizes the disk so that `bytes` are free.
    pub fn leave_space(&self, bytes: u64) {
        self.world.set_capacity(NODE, Some(self.world.disk_used(NODE) + bytes));
    }

    /// Appends to partition 0 until the WAL reports a full disk, in fewer than `tries` attempts.
    #[track_caller]
    pub fn fill(&mut self, payload: &[u8], tries: u32) {
        for _ in 0..tries {
            if self.full {
                return;
            }
            assert_ne!(self.entry(0, payload).map_err(|busy| busy.why), Err(WalBusyReason::Failed));
            self.drain();
            self.rest(Duration::from_millis(1));
        }
        panic!("it never filled up");
    }

    /// Waits until the WAL reports space again. Returns `false` if that takes twenty seconds.
    pub fn await_space(&mut self) -> bool {
        for _ in 0..40 {
            if !self.full {
                return true;
            }
            self.rest(Duration::from_millis(500));
        }
        false
    }
}

/// Writes `count` entries to each of `partitions`, and releases all but the last `keep`.
pub fn stream(rig: &mut Rig, partitions: u64, count: u64, keep: u64) {
    for i in 0..count {
        for partition in 0..partitions {
            if !rig.works() {
                return;
            }
            if rig.entry(partition, &vec![i as u8; 3000]).is_err() {
                rig.drain();
                rig.rest(Duration::from_millis(5));
                continue;
            }
            let last = rig.part(partition).entries.len() as u64;
            rig.drain();
            if i % 4 == 3 && last > keep && rig.works() {
                rig.mark(partition, last);
                let first = (last - keep).max(rig.part(partition).low);
                let _ = rig.low_water(partition, first);
            }
        }
    }
    rig.drain();
}

/// A deterministic load that causes a summary, checkpoints, a pass and recycled segments.
pub fn busy(rig: &mut Rig) {
    for partition in 10..14 {
        let _ = rig.entry(partition, &[7; 300]);
    }
    rig.drain();
    stream(rig, 1, 330, 2);
    if rig.works() {
        rig.rest(Duration::from_millis(20));
    }
}

/// Runs [`busy`] without a crash, and checks that it causes all its background work.
pub fn busy_to_the_end(rig: &mut Rig) {
    busy(rig);
    let stats = rig.wal().stats();
    assert!(stats.summaries > 0 && stats.checkpoints > 1, "{stats:?}");
    assert!(stats.reclaimed > 1 && stats.sorted_files > 0, "{stats:?}");
}

/// Options with which [`busy`] causes all its background work.
pub fn busy_options() -> Options {
    Options { log_bytes_target: 0, checkpoint_every: 150 << 10, ..super::tiny() }
}
