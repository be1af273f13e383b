//! Failing disks and full disks: nothing is acknowledged unless it is durable, and control records (such as Raft's hard
//! state) can still be written.
//!
//! On a full disk, the last spares are a reserve that ordinary entries may not use. Each recovery begins a new WAL
//! epoch in a new segment. It rewrites there the batches that are not known durable, or the entire previous epoch if
//! that is short, which frees its segment.

use crate::common::{
    DIR, ModelHarness, NODE, allocating_options, no_checkpoint_options, segments, tiny_options,
};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{DiskFault, Random, World};
use tidelog_types::{EntryMeta, Generation, Index, NodeId, PartitionId, Position};
use tidelog_wal::format::BATCHES_START;
use tidelog_wal::{LostEntries, OpenError, Options, Replay, SlowBatchStats, SlowCause, Wal, WalBusyReason};

/// Appends enough entries to roll to a new segment.
fn script(harness: &mut ModelHarness) {
    for i in 0..18u8 {
        if !harness.is_running() {
            return;
        }
        let _ = harness.append_entry(u64::from(i % 2), &vec![i; 16_000]);
        if i % 3 == 2 {
            harness.wait_until_durable();
        }
        if i == 5 {
            harness.idle_for(Duration::from_millis(8));
        }
    }
    harness.wait_until_durable();
}

/// Every disk operation fails once, in each possible way, so that the WAL fails or does not open. When it is reopened,
/// in the same process or after a power loss, it has everything that was acknowledged.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn wal_survives_a_fault_at_every_operation() {
    fail_each_operation(&tiny_options());
    fail_each_operation(&allocating_options());
}

fn fail_each_operation(options: &Options) {
    let op_count = {
        let mut harness = ModelHarness::opened(1, options.clone());
        script(&mut harness);
        assert!(harness.wal().stats().segments >= 2, "the script rolls to a new segment");
        harness.world.disk_ops(NODE)
    };
    let mut wal_failures = 0;
    let mut open_failures = 0;
    for failing_op in 0..op_count {
        for fault in [
            DiskFault::WriteError,
            DiskFault::ShortWrite,
            DiskFault::SyncError,
            DiskFault::NoSpace,
            DiskFault::NameError,
        ] {
            let mut harness = ModelHarness::new(failing_op, options.clone());
            harness.world.fail_at(NODE, failing_op, fault);
            match harness.open() {
                Ok(_) => script(&mut harness),
                Err(OpenError::Io(_) | OpenError::NoSpace { .. }) => open_failures += 1,
                Err(e) => panic!("{fault:?} at {failing_op}: {e}"),
            }
            if let Some(error) = &harness.failed {
                wal_failures += 1;
                let text = error.to_string();
                assert!(text.contains(DIR), "`{text}` names a file");
                assert!(harness.append_entry(0, b"late").is_err());
                assert_eq!(harness.wal().deadline(), None, "a failed WAL has no deadline");
            }
            if harness.wal.is_some() {
                harness.close();
            }
            if failing_op % 2 == 0 {
                harness.world.crash(NODE);
            }
            harness.open().unwrap_or_else(|e| panic!("{fault:?} at {failing_op}: {e}"));
            assert!(harness.check_all_entries());
            script(&mut harness);
            assert!(harness.failed.is_none());
            assert!(harness.check_all_entries());
        }
    }
    assert!(
        wal_failures > 20 && open_failures > 20,
        "{wal_failures} failures of a running WAL, {open_failures} of recovery"
    );
}

#[test]
fn failed_fsync_stops_acks_and_recovery_rewrites_tail() {
    let mut harness = ModelHarness::opened(2, tiny_options());
    harness.write(0, &[1; 100]);
    harness.world.fail_next(NODE, DiskFault::SyncError);
    harness.append_entry(0, &[2; 100]).unwrap();
    harness.flush();
    let events_before = harness.durable_events;
    while harness.failed.is_none() {
        harness.poll(tidelog_io::Wait::Forever);
        harness.tick();
    }
    harness.idle_for(Duration::from_millis(50));
    assert_eq!(harness.durable_events, events_before);
    harness.close();
    // The same process reopens the WAL. The tail that it reads may not be durable, so it is rewritten.
    let report = harness.open().unwrap();
    if harness.model[&0].entries.len() == 2 {
        assert!(report.rewritten >= 1);
    }
    let recovered = harness.model.clone();
    harness.crash_and_reopen();
    assert_eq!(harness.model, recovered, "the state that recovery accepted is durable");
}

#[test]
fn full_disk_rejects_entries_but_accepts_hard_state() {
    fill_disk_and_vote(&tiny_options());
    fill_disk_and_vote(&allocating_options());
}

fn fill_disk_and_vote(options: &Options) {
    let mut harness = ModelHarness::opened(3, options.clone());
    harness.append_entry(0, &[1; 100]).unwrap();
    harness.append_hard_state(1, 1, 0).unwrap();
    harness.wait_until_durable();
    harness.set_free_space(64 * 1024);
    // Append entries until the WAL would have to roll into its reserve.
    harness.fill_disk(&[2; 30_000], 200);
    assert!(harness.failed.is_none());
    assert_eq!(harness.append_entry(0, &[3; 10]).unwrap_err().reason, WalBusyReason::DiskFull);
    assert_eq!(harness.wal().room(), 0);
    (0..6).for_each(|_| harness.vote_in_next_generation(1));
    let temp_files = harness.world.files(NODE).into_iter().filter(|(path, _)| path.ends_with(".tmp")).count();
    assert!(temp_files <= 1, "files that do not fit are removed");

    // After a restart on the full disk, the node can still vote.
    let report = harness.crash_and_reopen();
    assert!(report.no_space);
    harness.tick();
    assert!(harness.is_full);
    // Generation 7, after six votes for node 1.
    assert_eq!(harness.model[&1].hard_state, (7, 1));
    harness.append_hard_state(1, 50, 2).unwrap();
    harness.wait_until_durable();
    assert!(harness.check_all_entries());

    resume_with_space(&mut harness);
}

/// Space comes back, and the WAL resumes by itself.
fn resume_with_space(harness: &mut ModelHarness) {
    harness.world.set_capacity(NODE, None);
    assert!(harness.await_space(), "writing never resumed");
    harness.write(0, &[4; 30_000]);
    harness.reopen();
    assert!(harness.check_all_entries());
}

/// A follower must receive the entries that lead up to a trim, because the trim frees space. So they may use a part of
/// the reserve, but must leave a segment for hard state.
#[test]
fn full_disk_accepts_entries_leading_to_log_start() {
    let mut harness = ModelHarness::opened(5, tiny_options());
    harness.write(0, &[1; 100]);
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE)));
    harness.fill_disk(&[2; 30_000], 200);
    let entries = [(1, vec![3; 20_000])];
    assert_eq!(harness.append_records(0, &entries).unwrap_err().reason, WalBusyReason::DiskFull);
    let mut accepted = 0;
    while harness.wal().room_to_log_start() > 30_000 {
        harness.append_records_with(Wal::append_records_to_log_start, 0, &entries).unwrap();
        harness.wait_until_durable();
        accepted += 1;
        assert!(accepted < 100, "a full disk accepts only a bounded number of entries");
    }
    assert!(accepted > 0 && harness.is_full);
    for generation in 2..8 {
        harness.append_hard_state(1, generation, 1).unwrap();
        harness.wait_until_durable();
    }
    harness.crash_and_reopen();
    assert_eq!(harness.model[&1].hard_state, (7, 1));
    assert!(harness.check_all_entries());
}

/// A node can restart any number of times on a disk that stays full. It can vote each time, and no restart needs more
/// space than the previous one.
#[test]
fn full_disk_survives_repeated_restarts() {
    reopen_when_full(&tiny_options());
    reopen_when_full(&allocating_options());
}

fn reopen_when_full(options: &Options) {
    let mut harness = ModelHarness::opened(13, options.clone());
    for partition in 0..3 {
        harness.append_entry(partition, &[1; 100]).unwrap();
    }
    // Write too much for recovery to rewrite the entire WAL epoch.
    for _ in 0..60 {
        harness.write(2, &[1; 20_000]);
        harness.idle_for(Duration::from_millis(1));
    }
    harness.set_free_space(64 * 1024);
    harness.fill_disk(&[2; 20_000], 200);
    let entry_count = harness.model[&0].entries.len();
    for restart in 1..=12 {
        match restart % 3 {
            0 => harness.close(),
            1 => harness.world.kill(NODE),
            _ => harness.world.crash(NODE),
        }
        let report = harness.open().unwrap_or_else(|e| panic!("restart {restart}: {e}"));
        assert!(report.no_space, "restart {restart}: {report:?}");
        assert!(harness.check_all_entries());
        harness.vote_in_next_generation(1);
        harness.tick();
        assert!(harness.is_full, "restart {restart}");
    }
    assert_eq!(harness.model[&0].entries.len(), entry_count);
    resume_with_space(&mut harness);
}

/// Regression test. A node that restarted on a full disk rejected entries forever, even after one segment's worth of
/// space was freed. Its active segment was empty, but all of it was reserved for votes.
#[test]
fn active_segment_is_usable_when_little_space_is_freed() {
    let mut harness = ModelHarness::opened(14, Options { segment_bytes: 1 << 20, ..no_checkpoint_options() });
    // The harness stores all payloads in its checkpoints, so they would take up too much of the disk.
    harness.allows_checkpoints = false;
    harness.append_hard_state(1, 1, 0).unwrap();
    // Write too much for recovery to rewrite the entire WAL epoch.
    for _ in 0..120 {
        harness.write(0, &[1; 20_000]);
        harness.idle_for(Duration::from_millis(1));
    }
    harness.set_free_space(64 << 10);
    harness.fill_disk(&[2; 20_000], 1000);
    for restart in 0..4 {
        harness.world.crash(NODE);
        let report = harness.open().unwrap_or_else(|e| panic!("restart {restart}: {e}"));
        // Give the WAL time to refill its reserve.
        harness.idle_for(Duration::from_secs(1));
        // The first WAL epoch is too long to be rewritten, so the disk is still full after the first restart. A later
        // restart may have rewritten its short epoch, and so freed a segment.
        assert!(harness.is_full || restart > 0 && report.rewritten > 10, "restart {restart}: {report:?}");
        harness.fill_disk(&[2; 20_000], 1000);
        let entries_before = harness.partition(0).entries.len();
        // The reserve is two segments, plus one for each 4 MiB of WAL, up to four. It is refilled before entries get
        // any space. A segment rewrite may take one more segment, and the last one is for entries.
        let reserve_segments =
            |harness: &mut ModelHarness| 2 + (harness.wal().disk_bytes() as usize >> 22).min(2);
        let missing_segments = reserve_segments(&mut harness) + 2 - harness.wal().stats().spares;
        harness.set_free_space(((missing_segments as u64) << 20) + (64 << 10));
        harness.idle_for(Duration::from_secs(3));
        assert!(!harness.is_full, "restart {restart}: {:?}", harness.wal().stats());
        harness.fill_disk(&[2; 20_000], 1000);
        assert!(harness.partition(0).entries.len() > entries_before + 10, "restart {restart}");
        // One segment always remains for this epoch's votes, and one for the next epoch.
        assert!(
            (2..=reserve_segments(&mut harness)).contains(&harness.wal().stats().spares),
            "restart {restart}"
        );
        for _ in 0..3 {
            harness.vote_in_next_generation(1);
        }
        assert!(harness.check_all_entries());
    }
}

/// A batch that finds no space is not acknowledged. The reopened WAL rejects entries until a time that its caller sets,
/// but accepts hard state.
#[test]
fn wal_reopened_after_enospc_rejects_entries_temporarily() {
    let mut failed_batches = 0;
    for op_offset in 0..40 {
        let mut harness = ModelHarness::opened(op_offset, tiny_options());
        let failing_op = harness.world.disk_ops(NODE) + op_offset;
        harness.world.fail_at(NODE, failing_op, DiskFault::NoSpace);
        for i in 0..30u8 {
            if harness.failed.is_some() || harness.append_entry(0, &vec![i; 16_000]).is_err() {
                break;
            }
            harness.wait_until_durable();
        }
        // An operation other than a write fails with another error.
        let no_space = |error: &tidelog_wal::WalError| error.error.kind == tidelog_io::IoErrorKind::NoSpace;
        if !harness.failed.as_ref().is_some_and(no_space) {
            continue;
        }
        failed_batches += 1;
        harness.reopen();
        assert!(harness.check_all_entries());
        let until = harness.time().after(Duration::from_secs(2));
        harness.wal().reject_entries_until(until);
        harness.tick();
        assert!(harness.is_full);
        assert_eq!(harness.append_entry(0, b"later").unwrap_err().reason, WalBusyReason::DiskFull);
        harness.vote_in_next_generation(1);
        harness.idle_for(Duration::from_secs(3));
        assert!(!harness.is_full, "entries are accepted again after the deadline");
        harness.write(0, b"now");
        assert!(harness.check_all_entries());
    }
    assert!(failed_batches > 5, "only {failed_batches} batches found no space");
}

/// The WAL fills a new spare with zeros. A short write of those zeros counts as a full disk, not as a device failure.
#[test]
fn short_write_of_zeros_does_not_fail_wal() {
    let mut short_writes = 0;
    for op_offset in 0..120 {
        let mut harness = ModelHarness::opened(op_offset, tiny_options());
        harness.world.fail_at(NODE, harness.world.disk_ops(NODE) + op_offset, DiskFault::ShortWrite);
        for i in 0..60u8 {
            if harness.failed.is_some() {
                break;
            }
            let _ = harness.append_entry(0, &vec![i; 16_000]);
            harness.wait_until_durable();
            harness.idle_for(Duration::from_millis(2));
        }
        match &harness.failed {
            Some(error) if error.error.kind == tidelog_io::IoErrorKind::ShortWrite => {
                assert_ne!(error.operation, "filling a spare segment", "{error}");
            }
            Some(_) => {}
            None => short_writes += u64::from(harness.world.fault_counts()["short write"] > 0),
        }
        if harness.failed.is_none() {
            harness.idle_for(Duration::from_secs(2));
            assert!(!harness.is_full, "the spare is created again");
        }
    }
    assert!(short_writes > 2, "the WAL survived only {short_writes} short writes");
}

#[test]
fn open_reports_no_space_on_too_small_disk() {
    let mut harness = ModelHarness::new(4, tiny_options());
    harness.world.set_capacity(NODE, Some(100 << 10));
    let error = harness.open().unwrap_err();
    assert!(matches!(&error, OpenError::NoSpace { .. }), "{error}");
    harness.world.set_capacity(NODE, None);
    harness.open().unwrap();
}

#[test]
fn control_records_fit_in_batch_full_of_entries() {
    let mut harness = ModelHarness::opened(5, tiny_options());
    harness.append_hard_state(0, 1, 0).unwrap();
    harness.append_hard_state(1, 1, 0).unwrap();
    let mut random = Random::new(5);
    let mut batches = 0;
    while batches < 40 {
        let len = random.below(9000) as usize;
        match harness.append_entry(0, &vec![7; len]) {
            Ok(()) => {}
            Err(busy) => {
                // A batch counts as full only if the entry really does not fit.
                assert!(busy.room < len + 1 || busy.reason != WalBusyReason::BatchFull);
                let generation = harness.partition(1).generation() + 1;
                harness.append_hard_state(1, generation, 0).expect("there is room for a hard state");
                harness.flush();
                harness.wait_until_durable();
                // Preparing the next segment takes some disk operations.
                harness.idle_for(Duration::from_millis(1));
                batches += 1;
            }
        }
    }
    assert!(harness.wal().stats().segments > 5);
    let stats = harness.wal().stats();
    assert_eq!(stats.copied_bytes, stats.payload_bytes, "each payload byte is copied once");
}

#[test]
fn segment_rolls_never_wait_in_steady_state() {
    let mut harness = ModelHarness::opened(6, Options { spares: 2, ..tiny_options() });
    for i in 0..200u32 {
        harness.append_entry(0, &vec![i as u8; 9000]).expect("the next segment is ready");
        harness.wait_until_durable();
    }
    assert!(harness.wal().stats().segments > 10);
    let spares = harness.wal().stats().spares;
    assert!(spares >= 1, "no spare is ready");
}

#[test]
fn idle_wal_writes_sync_marker_and_then_nothing() {
    let mut harness = ModelHarness::opened(7, tiny_options());
    harness.write(0, &[1; 10]);
    harness.idle_for(Duration::from_millis(20));
    assert_eq!(harness.wal().stats().markers, 1);
    assert_eq!(harness.wal().deadline(), None);
    harness.set_high_water(0, 1);
    harness.idle_for(Duration::from_millis(300));
    let stats = harness.wal().stats();
    assert_eq!(stats.markers, 2, "an idle WAL also writes the high-water mark");
    harness.idle_for(Duration::from_secs(5));
    assert_eq!(harness.wal().stats(), stats, "nothing more is written");
    let report = harness.crash_and_reopen();
    assert_eq!(harness.high_water_marks.get(&0), Some(&1));
    assert_eq!(report.rewritten, 1, "only the batch with the high-water mark was not known durable");
}

/// A write fails while a read hangs. The WAL is reopened without waiting for the read, however late it ends.
#[test]
fn failed_wal_reopens_without_waiting_for_hung_read() {
    let mut harness = ModelHarness::opened(7, Options { cache_bytes_max: 0, ..tiny_options() });
    harness.write_many(0, 30, 3000);
    harness.idle_for(Duration::from_millis(20));
    harness.world.slow_disk(NODE, 10_000_000);
    harness.start_read(0, 1, 1, 1 << 20);
    harness.world.slow_disk(NODE, 1);
    harness.world.fail_next(NODE, DiskFault::WriteError);
    harness.append_entry(0, &[9; 100]).unwrap();
    harness.flush();
    let start = harness.time();
    while harness.failed.is_none() {
        harness.poll(Wait::Forever);
    }
    harness.close();
    let elapsed = harness.time().since(start);
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    harness.open().unwrap();
    assert!(harness.check_all_entries());
    // The hung read of the closed WAL completes during this wait, while the reopened WAL is using the same I/O ring.
    harness.idle_for(Duration::from_secs(3_000));
    harness.write(0, &[10; 100]);
    assert!(harness.check_all_entries());
    harness.reopen();
}

/// Regression test (simulator seed 143). A single failed read of intact bytes was mistaken for corruption, so a
/// partition with only one voter stopped accepting appends.
#[test]
fn transient_read_error_is_not_corruption() {
    let mut harness = ModelHarness::opened(6, no_checkpoint_options());
    harness.write(0, &[1; 100]);
    harness.reopen();
    harness.reopen();
    harness.world.fail_next(NODE, DiskFault::ReadError);
    assert!(harness.check_all_entries());
    assert_eq!(harness.world.fault_counts()["read error"], 1);
}

#[test]
fn allocated_segments_take_their_space_without_being_written() {
    let used_and_written_bytes = |options| {
        let harness = ModelHarness::opened(4, options);
        (harness.world.disk_used(NODE), harness.world.disk_written(NODE))
    };
    let (used_zero_filling, written_zero_filling) = used_and_written_bytes(tiny_options());
    let (used_allocating, written_allocating) = used_and_written_bytes(allocating_options());
    assert_eq!(used_allocating, used_zero_filling);
    assert!(
        written_zero_filling >= used_zero_filling && written_allocating < used_zero_filling / 10,
        "{used_zero_filling} bytes of segments took {written_zero_filling} bytes of writes with zero-filling, and {written_allocating} without"
    );
}

/// Zero-filling writes every byte twice, so the WAL only allocates new segments if its batches average `allocate_from`
/// bytes or more.
#[test]
fn growing_wal_zero_fills_only_for_small_batches() {
    let write_amplification = |payload_bytes| {
        let mut harness =
            ModelHarness::opened(4, Options { allocate_from: 32 << 10, ..no_checkpoint_options() });
        let written_before = harness.world.disk_written(NODE);
        while harness.wal().stats().segments < 8 {
            harness.append_when_ready(0, &vec![1; payload_bytes]);
            harness.wait_until_durable();
        }
        assert!(harness.check_all_entries());
        (harness.world.disk_written(NODE) - written_before) as f64 / harness.wal().stats().bytes as f64
    };
    let with_small_batches = write_amplification(10_000);
    let with_large_batches = write_amplification(50_000);
    assert!(
        with_small_batches > 1.7 && with_large_batches < 1.1,
        "write amplification: {with_small_batches} with small batches, {with_large_batches} with large ones"
    );
}

#[test]
fn batch_stalled_by_disk_is_counted_as_slow() {
    let mut harness = ModelHarness::opened(4, no_checkpoint_options());
    // The first three batches establish the typical duration. The last one stalls for 50 ms.
    for stalls in [false, false, false, true] {
        harness.append_entry(0, b"x").unwrap();
        if stalls {
            harness.world.fail_next(NODE, DiskFault::Stall(50_000_000));
        }
        harness.wait_until_durable();
    }
    let slow: Vec<_> = harness.wal().slow_batches().collect();
    let [(SlowCause::Device, SlowBatchStats { batches: 1, lost: extra_time })] = slow[..] else {
        panic!("{slow:?}")
    };
    assert!(extra_time > Duration::from_millis(45), "{extra_time:?}");
}

#[test]
fn payload_above_record_limit_is_rejected() {
    let options = Options { segment_bytes: 16 << 20, batch_bytes_max: 4 << 20, ..tiny_options() };
    let mut harness = ModelHarness::opened(1, options);
    let payload_max = tidelog_types::limits::PAYLOAD_BYTES_MAX;
    assert_eq!(
        harness.append_entry(0, &vec![1; payload_max + 1]).unwrap_err().reason,
        WalBusyReason::TooLarge
    );
    let keeps_entries = false;
    assert_eq!(
        harness.append_snapshot_point(0, 5, keeps_entries, &vec![1; payload_max + 1]).unwrap_err().reason,
        WalBusyReason::TooLarge
    );
    harness.append_entry(0, &vec![2; payload_max]).unwrap();
    harness.reopen();
    assert_eq!(harness.wal().last(tidelog_types::PartitionId(0)).index.0, 1);
}

/// Regression test (simulator seed 14379): recovery reads the last batches twice, and reported a read error in the
/// second pass as corruption.
#[test]
fn read_error_after_a_successful_scan_is_not_reported_as_corruption() {
    /// Makes a segment's batches unreadable as soon as the scan has replayed an entry.
    struct FailingAfterScan(World, String);

    impl Replay for FailingAfterScan {
        fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {
            assert!(self.0.make_unreadable(NODE, &self.1, BATCHES_START, 64 << 10));
        }
        fn truncate(&mut self, _: PartitionId, _: Position) {}
        fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
        fn corrupt(&mut self, _: PartitionId, _: LostEntries) {}
        fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
        fn high_water(&mut self, _: PartitionId, _: Index) {}
        fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
    }

    let mut harness = ModelHarness::opened(1, tiny_options());
    harness.write(0, b"read twice");
    let mut replay = FailingAfterScan(harness.world.clone(), segments(&harness).remove(0));
    harness.world.kill(NODE);
    let result = Wal::open(&mut harness.world.boot(NODE), tiny_options(), &mut replay).map(drop);
    assert!(matches!(result, Err(OpenError::Io(_))), "{result:?}");
}
