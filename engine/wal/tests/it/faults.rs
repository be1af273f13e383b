//! Disks that fail and disks that are full: nothing is acknowledged that is not there, and
//! control records get through.

use crate::common::{DIR, NODE, Rig, allocating, tiny, whole};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{DiskFault, Random};
use tidelog_wal::{OpenError, Options, SlowBatchStats, SlowCause, Wal, WalBusyReason};

fn script(rig: &mut Rig) {
    for i in 0..18u8 {
        if !rig.works() {
            return;
        }
        let _ = rig.entry(u64::from(i % 2), &vec![i; 16_000]);
        if i % 3 == 2 {
            rig.drain();
        }
        if i == 5 {
            rig.rest(Duration::from_millis(8));
        }
    }
    rig.drain();
}

/// Every operation fails once, in each way. The WAL fails or does not open. Reopened in the same process or after a
/// power loss, it has everything that was acknowledged.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn wal_survives_a_fault_at_every_operation() {
    fail_each_operation(&tiny());
    fail_each_operation(&allocating());
}

fn fail_each_operation(options: &Options) {
    let operations = {
        let mut rig = Rig::opened(1, options.clone());
        script(&mut rig);
        assert!(rig.wal().stats().segments >= 2, "a segment is among the operations");
        rig.world.disk_ops(NODE)
    };
    let (mut failed, mut refused) = (0, 0);
    for number in 0..operations {
        for fault in [
            DiskFault::WriteError,
            DiskFault::ShortWrite,
            DiskFault::SyncError,
            DiskFault::NoSpace,
            DiskFault::NameError,
        ] {
            let mut rig = Rig::new(number, options.clone());
            rig.world.fail_at(NODE, number, fault);
            match rig.open() {
                Ok(_) => script(&mut rig),
                Err(OpenError::Io(_) | OpenError::NoSpace { .. }) => refused += 1,
                Err(e) => panic!("{fault:?} at {number}: {e}"),
            }
            if let Some(error) = &rig.failed {
                failed += 1;
                let text = error.to_string();
                assert!(text.contains(DIR), "`{text}` names a file");
                assert!(rig.entry(0, b"late").is_err());
                assert_eq!(rig.wal().deadline(), None, "a failed WAL asks for nothing");
            }
            if rig.wal.is_some() {
                rig.close();
            }
            if number % 2 == 0 {
                rig.world.crash(NODE);
            }
            rig.open().unwrap_or_else(|e| panic!("{fault:?} at {number}: {e}"));
            assert!(rig.check_all());
            script(&mut rig);
            assert!(rig.failed.is_none());
            assert!(rig.check_all());
        }
    }
    assert!(failed > 20 && refused > 20, "{failed} failed, {refused} refused");
}

#[test]
fn nothing_is_durable_after_a_failed_sync_and_the_tail_is_written_again() {
    let mut rig = Rig::opened(2, tiny());
    rig.write(0, &[1; 100]);
    rig.world.fail_next(NODE, DiskFault::SyncError);
    rig.entry(0, &[2; 100]).unwrap();
    rig.flush();
    let told = rig.durable_events;
    while rig.failed.is_none() {
        rig.poll(tidelog_io::Wait::Forever);
        rig.tick();
    }
    rig.rest(Duration::from_millis(50));
    assert_eq!(rig.durable_events, told);
    rig.close();
    // The same process reopens the WAL. The tail that it reads may not be durable, so it is rewritten.
    let report = rig.open().unwrap();
    if rig.now[&0].entries.len() == 2 {
        assert!(report.rewritten >= 1);
    }
    let kept = rig.now.clone();
    rig.crash_and_reopen();
    assert_eq!(rig.now, kept, "what an opening accepted stays");
}

#[test]
fn a_full_disk_refuses_entries_and_takes_promises() {
    fill_and_promise(&tiny());
    fill_and_promise(&allocating());
}

fn fill_and_promise(options: &Options) {
    let mut rig = Rig::opened(3, options.clone());
    rig.entry(0, &[1; 100]).unwrap();
    rig.hard_state(1, 1, 0).unwrap();
    rig.drain();
    rig.leave_space(64 * 1024);
    // Append entries until the WAL would have to roll into its reserve.
    rig.fill(&[2; 30_000], 200);
    assert!(rig.failed.is_none());
    assert_eq!(rig.entry(0, &[3; 10]).unwrap_err().why, WalBusyReason::Space);
    assert_eq!(rig.wal().room(), 0);
    (0..6).for_each(|_| rig.vote_again(1));
    let left = rig.world.files(NODE).into_iter().filter(|f| f.0.ends_with(".tmp")).count();
    assert!(left <= 1, "what does not fit is removed");

    // A restart on the full disk still votes.
    let report = rig.crash_and_reopen();
    assert!(report.no_space);
    rig.tick();
    assert!(rig.full);
    assert_eq!(rig.now[&1].hard_state, (7, 1));
    rig.hard_state(1, 50, 2).unwrap();
    rig.drain();
    assert!(rig.check_all());

    resume_with_space(&mut rig);
}

/// Space comes back, and the WAL resumes by itself.
fn resume_with_space(rig: &mut Rig) {
    rig.world.set_capacity(NODE, None);
    assert!(rig.await_space(), "writing never resumed");
    rig.write(0, &[4; 30_000]);
    rig.reopen();
    assert!(rig.check_all());
}

/// Entries that lead to a log start may use the reserve for work that frees space, but leave a segment for hard state.
#[test]
fn a_full_disk_takes_entries_that_lead_to_a_log_start() {
    let mut rig = Rig::opened(5, tiny());
    rig.write(0, &[1; 100]);
    rig.world.set_capacity(NODE, Some(rig.world.disk_used(NODE)));
    rig.fill(&[2; 30_000], 200);
    let entries = [(1, vec![3; 20_000])];
    assert_eq!(rig.records(0, &entries).unwrap_err().why, WalBusyReason::Space);
    let mut taken = 0;
    while rig.wal().room_to_log_start() > 30_000 {
        rig.records_by(Wal::append_records_to_log_start, 0, &entries).unwrap();
        rig.drain();
        taken += 1;
        assert!(taken < 100, "the disk is full");
    }
    assert!(taken > 0 && rig.full);
    for generation in 2..8 {
        rig.hard_state(1, generation, 1).unwrap();
        rig.drain();
    }
    rig.crash_and_reopen();
    assert_eq!(rig.now[&1].hard_state, (7, 1));
    assert!(rig.check_all());
}

/// Any number of restarts on a disk that stays full: each can vote, and none needs more space than the one before.
#[test]
fn a_full_disk_is_opened_again_and_again() {
    reopen_when_full(&tiny());
    reopen_when_full(&allocating());
}

fn reopen_when_full(options: &Options) {
    let mut rig = Rig::opened(13, options.clone());
    for partition in 0..3 {
        rig.entry(partition, &[1; 100]).unwrap();
    }
    // Too much for the epoch to be rewritten whole.
    for _ in 0..60 {
        rig.write(2, &[1; 20_000]);
        rig.rest(Duration::from_millis(1));
    }
    rig.leave_space(64 * 1024);
    rig.fill(&[2; 20_000], 200);
    let entries = rig.now[&0].entries.len();
    for life in 1..=12 {
        match life % 3 {
            0 => rig.close(),
            1 => rig.world.kill(NODE),
            _ => rig.world.crash(NODE),
        }
        let report = rig.open().unwrap_or_else(|e| panic!("life {life}: {e}"));
        assert!(report.no_space, "life {life}: {report:?}");
        assert!(rig.check_all());
        rig.vote_again(1);
        rig.tick();
        assert!(rig.full, "life {life}");
    }
    assert_eq!(rig.now[&0].entries.len(), entries);
    resume_with_space(&mut rig);
}

/// Regression test. A node restarted on a full disk refused entries for ever after one segment's space had come back.
/// Its active segment was empty, but all of it was reserved for votes.
#[test]
fn the_segment_that_is_written_counts_when_a_little_space_comes_back() {
    let mut rig = Rig::opened(14, Options { segment_bytes: 1 << 20, ..whole() });
    // A checkpoint of the model has all payloads.
    rig.saves = false;
    rig.hard_state(1, 1, 0).unwrap();
    // Too much for the epoch to be rewritten whole.
    for _ in 0..120 {
        rig.write(0, &[1; 20_000]);
        rig.rest(Duration::from_millis(1));
    }
    rig.leave_space(64 << 10);
    rig.fill(&[2; 20_000], 1000);
    for life in 0..4 {
        rig.world.crash(NODE);
        let report = rig.open().unwrap_or_else(|e| panic!("life {life}: {e}"));
        // The reserve is prepared anew.
        rig.rest(Duration::from_secs(1));
        // The first epoch is too long to be rewritten. A later one that was rewritten has freed its segment.
        assert!(rig.full || life > 0 && report.rewritten > 10, "life {life}: {report:?}");
        rig.fill(&[2; 20_000], 1000);
        let before = rig.part(0).entries.len();
        // The reserve grows with the WAL, and is filled first. A pass may take a further segment.
        let reserve = |rig: &mut Rig| 2 + (rig.wal().disk_bytes() as usize >> 22).min(2);
        let missing = reserve(&mut rig) + 2 - rig.wal().stats().spares;
        rig.leave_space(((missing as u64) << 20) + (64 << 10));
        rig.rest(Duration::from_secs(3));
        assert!(!rig.full, "life {life}: {:?}", rig.wal().stats());
        rig.fill(&[2; 20_000], 1000);
        assert!(rig.part(0).entries.len() > before + 10, "life {life}");
        // One segment always remains for this epoch's votes, and one for the next epoch.
        assert!((2..=reserve(&mut rig)).contains(&rig.wal().stats().spares), "life {life}");
        for _ in 0..3 {
            rig.vote_again(1);
        }
        assert!(rig.check_all());
    }
}

/// A batch that finds no space is not acknowledged. The reopened WAL refuses entries until the time that its caller
/// sets, but accepts hard state.
#[test]
fn a_batch_that_finds_no_space_is_opened_again_and_doubted() {
    let mut batches = 0;
    for at in 0..40 {
        let mut rig = Rig::opened(at, tiny());
        let number = rig.world.disk_ops(NODE) + at;
        rig.world.fail_at(NODE, number, DiskFault::NoSpace);
        for i in 0..30u8 {
            if rig.failed.is_some() || rig.entry(0, &vec![i; 16_000]).is_err() {
                break;
            }
            rig.drain();
        }
        // An operation other than a write fails with another error.
        let no_space = |error: &tidelog_wal::WalError| error.error.kind == tidelog_io::IoErrorKind::NoSpace;
        if !rig.failed.as_ref().is_some_and(no_space) {
            continue;
        }
        batches += 1;
        rig.reopen();
        assert!(rig.check_all());
        let until = rig.time().after(Duration::from_secs(2));
        rig.wal().refuse_entries_until(until);
        rig.tick();
        assert!(rig.full);
        assert_eq!(rig.entry(0, b"later").unwrap_err().why, WalBusyReason::Space);
        rig.vote_again(1);
        rig.rest(Duration::from_secs(3));
        assert!(!rig.full, "the doubt is over");
        rig.write(0, b"now");
        assert!(rig.check_all());
    }
    assert!(batches > 5, "{batches}");
}

/// A short write of zeros counts as a full disk, not as a device failure.
#[test]
fn a_short_write_of_zeros_is_no_failure() {
    let mut shorts = 0;
    for at in 0..120 {
        let mut rig = Rig::opened(at, tiny());
        rig.world.fail_at(NODE, rig.world.disk_ops(NODE) + at, DiskFault::ShortWrite);
        for i in 0..60u8 {
            if rig.failed.is_some() {
                break;
            }
            let _ = rig.entry(0, &vec![i; 16_000]);
            rig.drain();
            rig.rest(Duration::from_millis(2));
        }
        match &rig.failed {
            Some(error) if error.error.kind == tidelog_io::IoErrorKind::ShortWrite => {
                assert_ne!(error.what, "filling a spare segment", "{error}");
            }
            Some(_) => {}
            None => shorts += u64::from(rig.world.fault_counts()["short write"] > 0),
        }
        if rig.failed.is_none() {
            rig.rest(Duration::from_secs(2));
            assert!(!rig.full, "it is made again");
        }
    }
    assert!(shorts > 2, "{shorts}");
}

#[test]
fn a_disk_too_small_for_a_log_says_so() {
    let mut rig = Rig::new(4, tiny());
    rig.world.set_capacity(NODE, Some(100 << 10));
    let error = rig.open().unwrap_err();
    assert!(matches!(&error, OpenError::NoSpace { .. }), "{error}");
    rig.world.set_capacity(NODE, None);
    rig.open().unwrap();
}

#[test]
fn control_records_fit_beside_any_bulk() {
    let mut rig = Rig::opened(5, tiny());
    rig.hard_state(0, 1, 0).unwrap();
    rig.hard_state(1, 1, 0).unwrap();
    let mut random = Random::new(5);
    let mut batches = 0;
    while batches < 40 {
        let len = random.below(9000) as usize;
        match rig.entry(0, &vec![7; len]) {
            Ok(()) => {}
            Err(busy) => {
                assert!(busy.room < len + 1 || busy.why != WalBusyReason::Batch);
                let generation = rig.part(1).hard_state.0 + 1;
                rig.hard_state(1, generation, 0).expect("there is room for a hard state");
                rig.flush();
                rig.drain();
                // The next segment needs some operations of its own.
                rig.rest(Duration::from_millis(1));
                batches += 1;
            }
        }
    }
    assert!(rig.wal().stats().segments > 5);
    let stats = rig.wal().stats();
    assert_eq!(stats.copied_bytes, stats.payload_bytes, "each payload byte is copied once");
}

#[test]
fn rolls_never_wait_in_the_steady_state() {
    let mut rig = Rig::opened(6, Options { spares: 2, ..tiny() });
    for i in 0..200u32 {
        rig.entry(0, &vec![i as u8; 9000]).expect("the next segment is ready");
        rig.drain();
    }
    assert!(rig.wal().stats().segments > 10);
    let spares = rig.wal().stats().spares;
    assert!(spares >= 1, "{spares}");
}

#[test]
fn an_idle_wal_writes_a_sync_marker_and_is_then_quiet() {
    let mut rig = Rig::opened(7, tiny());
    rig.write(0, &[1; 10]);
    rig.rest(Duration::from_millis(20));
    assert_eq!(rig.wal().stats().markers, 1);
    assert_eq!(rig.wal().deadline(), None);
    rig.mark(0, 1);
    rig.rest(Duration::from_millis(300));
    let stats = rig.wal().stats();
    assert_eq!(stats.markers, 2, "a hint is written in an idle WAL, too");
    rig.rest(Duration::from_secs(5));
    assert_eq!(rig.wal().stats(), stats, "and then nothing more");
    let report = rig.crash_and_reopen();
    assert_eq!(rig.marks.get(&0), Some(&1));
    assert_eq!(report.rewritten, 1, "only the hint was not proven");
}

/// A write fails while a read hangs. The WAL is reopened without waiting for the read, however late it ends.
#[test]
fn a_fenced_log_does_not_wait_for_a_read_that_hangs() {
    let mut rig = Rig::opened(7, Options { cache_bytes_max: 0, ..tiny() });
    rig.write_many(0, 30, 3000);
    rig.rest(Duration::from_millis(20));
    rig.world.slow_disk(NODE, 10_000_000);
    rig.start_read(0, 1, 1, 1 << 20);
    rig.world.slow_disk(NODE, 1);
    rig.world.fail_next(NODE, DiskFault::WriteError);
    rig.entry(0, &[9; 100]).unwrap();
    rig.flush();
    let before = rig.time();
    while rig.failed.is_none() {
        rig.poll(Wait::Forever);
    }
    rig.close();
    let took = rig.time().since(before);
    assert!(took < Duration::from_secs(5), "{took:?}");
    rig.open().unwrap();
    assert!(rig.check_all());
    // The read ends while a later epoch uses the ring.
    rig.rest(Duration::from_secs(3_000));
    rig.write(0, &[10; 100]);
    assert!(rig.check_all());
    rig.reopen();
}

/// Regression test (simulator seed 143). One failed read of intact bytes was taken for damage, and a single voter
/// stopped taking appends.
#[test]
fn a_read_that_fails_once_is_no_damage() {
    let mut rig = Rig::opened(6, whole());
    rig.write(0, &[1; 100]);
    rig.reopen();
    rig.reopen();
    rig.world.fail_next(NODE, DiskFault::ReadError);
    assert!(rig.check_all());
    assert_eq!(rig.world.fault_counts()["read error"], 1);
}

#[test]
fn allocated_segments_take_their_space_without_being_written() {
    let opened = |options| {
        let rig = Rig::opened(4, options);
        (rig.world.disk_used(NODE), rig.world.disk_written(NODE))
    };
    let ((used, written), (reserved, little)) = (opened(tiny()), opened(allocating()));
    assert_eq!(reserved, used);
    assert!(written >= used && little < used / 10, "{written} and {little} bytes written for {used}");
}

#[test]
fn a_growing_wal_writes_zeros_only_for_small_batches() {
    let amplification = |payload_bytes| {
        let mut rig = Rig::opened(4, Options { allocate_from: 32 << 10, ..whole() });
        let before = rig.world.disk_written(NODE);
        while rig.wal().stats().segments < 8 {
            rig.entry_when_ready(0, &vec![1; payload_bytes]);
            rig.drain();
        }
        assert!(rig.check_all());
        (rig.world.disk_written(NODE) - before) as f64 / rig.wal().stats().bytes as f64
    };
    let (small, large) = (amplification(10_000), amplification(50_000));
    assert!(small > 1.7 && large < 1.1, "{small} and {large}");
}

#[test]
fn a_batch_that_waits_for_the_disk_is_counted_as_slow() {
    let mut rig = Rig::opened(4, whole());
    for stalls in [false, false, false, true] {
        rig.entry(0, b"x").unwrap();
        if stalls {
            rig.world.fail_next(NODE, DiskFault::Stall(50_000_000));
        }
        rig.drain();
    }
    let slow: Vec<_> = rig.wal().slow_batches().collect();
    let [(SlowCause::Device, SlowBatchStats { batches: 1, lost })] = slow[..] else { panic!("{slow:?}") };
    assert!(lost > Duration::from_millis(45), "{lost:?}");
}

#[test]
fn a_payload_above_the_limit_of_a_record_is_refused() {
    let options = Options { segment_bytes: 16 << 20, batch_bytes_max: 4 << 20, ..tiny() };
    let mut rig = Rig::opened(1, options);
    let largest = tidelog_types::limits::PAYLOAD_BYTES_MAX;
    assert_eq!(rig.entry(0, &vec![1; largest + 1]).unwrap_err().why, WalBusyReason::TooLarge);
    assert_eq!(rig.begin(0, 5, false, &vec![1; largest + 1]).unwrap_err().why, WalBusyReason::TooLarge);
    rig.entry(0, &vec![2; largest]).unwrap();
    rig.reopen();
    assert_eq!(rig.wal().last(tidelog_types::PartitionId(0)).index.0, 1);
}
