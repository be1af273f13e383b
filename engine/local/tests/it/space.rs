//! The disk space of a local log, and the memory used by writes that are waiting for the disk.
//!
//! The `Harness` runs the log on a simulated disk, next to a reference model. `harness.append(group, lengths)` appends
//! one random entry of each length, and `harness.write` takes `(group, change)` pairs. `harness.recover` reopens and
//! checks the log, and returns the number of unacknowledged writes that were lost.
//!
//! The WAL preallocates spare segments. On a full disk, the last two are reserved for recovery, purges, and small
//! writes such as votes.

use crate::harness::{Change, Harness, NODE, SEED, SEGMENT_BYTES};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog_local::{Batch, Error};

#[test]
fn purges_and_drops_keep_disk_usage_bounded() {
    let mut harness = Harness::opened(SEED);
    // An idle group must pin neither its segment nor the later segments.
    harness.append(0, &[100]).unwrap();
    let mut peak_bytes = 0;
    // Each round appends to group 1 and to a new group. It then purges all but the last few entries of group 1, and
    // drops the previous round's group.
    for round in 0..400u64 {
        harness.append(1, &[8000]).and_then(|()| harness.append(100 + round, &[8000])).unwrap();
        harness.write([(1, Change::Purge(round.saturating_sub(3))), (99 + round, Change::Drop)]).unwrap();
        harness.wait_durable();
        peak_bytes = peak_bytes.max(harness.world.disk_used(NODE));
    }
    // The log has written far more than it ever occupied.
    assert!(harness.world.disk_written(NODE) > 35 * SEGMENT_BYTES);
    assert!(peak_bytes <= 14 * SEGMENT_BYTES, "the log grew to {} segments", peak_bytes / SEGMENT_BYTES);
    harness.lose_power();
    harness.recover_without_loss("at the end");
}

#[test]
fn purge_frees_full_disk() {
    let mut harness = Harness::new(SEED);
    harness.world.set_capacity(NODE, Some(12 * SEGMENT_BYTES));
    harness.open().unwrap();
    let rejection = (0..1000).find_map(|_| {
        harness.wait_durable();
        harness.append(1, &[8000]).err()
    });
    assert!(rejection.as_ref().unwrap().to_string().contains("the disk is full"), "{rejection:?}");
    harness.recover("on a full disk");
    let end = harness.model()[&1].bounds().end;
    assert!(end > 100);
    harness.write([(1, Change::Purge(end))]).unwrap();
    harness.wait_durable();
    harness.run_for(Duration::from_secs(5));
    for _ in 0..50 {
        harness.append(1, &[8000]).unwrap();
        harness.wait_durable();
    }
    harness.assert_matches_model();
}

/// Regression test: every WAL checkpoint contains all keys, and the WAL reserves disk space for checkpoints. That space
/// either left no segment for entries, or was sized from a checkpoint taken before the keys were written.
#[test]
fn purges_free_full_disk_when_keys_exceed_one_segment() {
    for (key_count, disk_segments) in [(6, 12), (24, 40)] {
        let mut harness = Harness::new(SEED);
        harness.world.set_capacity(NODE, Some(disk_segments * SEGMENT_BYTES + SEGMENT_BYTES / 2));
        harness.open().unwrap();
        for group in 0..key_count {
            harness.write([(group, Change::Put("a", vec![7; 62_500].into()))]).unwrap();
            harness.wait_durable();
        }
        for round in 0..4 {
            let mut accepted_bytes = 0;
            // Fill the disk twice, because a checkpoint may free more space after the first rejection.
            for _ in 0..2 {
                while harness.append(0, &[8000]).is_ok() {
                    harness.run_for(Duration::from_millis(20));
                    accepted_bytes += 8000;
                }
                harness.run_for(Duration::from_secs(2));
            }
            assert!(
                accepted_bytes >= SEGMENT_BYTES / 2,
                "{key_count} keys, round {round}: only {accepted_bytes} bytes were accepted"
            );
            if round % 2 == 1 {
                harness.recover("on a full disk");
            }
            harness.write([(0, Change::Purge(harness.model()[&0].bounds().end))]).unwrap();
            harness.run_for(Duration::from_secs(3));
        }
        harness.assert_matches_model();
    }
}

#[test]
fn full_disk_rejects_entries() {
    let mut harness = Harness::opened(SEED);
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE)));
    let rejection = (0..1000).find_map(|_| {
        harness.run_for(Duration::from_millis(20));
        harness.append(1, &[8000]).err()
    });
    assert_eq!(rejection, Some(Error::DiskFull));
    // A small write without entries is still accepted.
    harness.write([(1, Change::Put("a", "a vote".into()))]).unwrap();
    harness.wait_durable();
    assert_eq!(harness.unacknowledged(), 0);
}

/// Regression test: a batch with more than 32 purges was rejected with the advice to purge.
#[test]
fn full_disk_accepts_any_number_of_purges_and_drops() {
    let mut harness = Harness::opened(SEED);
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE)));
    let rejection = (0..1000).find_map(|group| {
        harness.run_for(Duration::from_millis(20));
        harness.append(group, &[8000]).err()
    });
    assert_eq!(rejection, Some(Error::DiskFull));
    // Other changes are accepted only in small batches, and 40 removals of keys are too many.
    assert_eq!(harness.write((0..40).map(|group| (group, Change::Remove("a")))), Err(Error::DiskFull));
    harness
        .write((0..3000).map(|group| (group, if group % 100 == 0 { Change::Purge(1) } else { Change::Drop })))
        .unwrap();
    harness.wait_durable();
    assert_eq!(harness.unacknowledged(), 0);
    harness.assert_matches_model();
}

#[test]
fn write_that_overfills_disk_fails_log() {
    let mut harness = Harness::opened(SEED);
    harness.world.set_capacity(NODE, Some(8 * SEGMENT_BYTES));
    harness.append(1, &[8000]).unwrap();
    harness.wait_durable();
    harness.append(1, &[10 * SEGMENT_BYTES as usize]).unwrap();
    harness.wait_durable();
    assert!(matches!(harness.log().bounds(1), Err(Error::Failed { message }) if message.contains("is full")));
    assert_eq!(harness.recover("on a full disk"), 1);
    // The space used by the incomplete write is reclaimed.
    harness.run_for(Duration::from_secs(5));
    for _ in 0..20 {
        harness.append(1, &[8000]).unwrap();
        harness.wait_durable();
    }
    harness.assert_matches_model();
}

#[test]
fn writers_block_while_disk_hangs() {
    let mut harness = Harness::new(SEED);
    harness.options.pending_bytes_max = 20_000;
    harness.open().unwrap();
    harness.world.hang_disk(NODE, Duration::from_secs(10));
    (0..3).for_each(|_| harness.append(1, &[8000]).unwrap());
    let log = harness.log();
    let mut batch = Batch::new();
    batch.put(2, "a", "late");
    // The write would have to block, which is impossible here because the test thread is the log's thread.
    assert_eq!(log.write(batch.clone()).unwrap_err(), Error::WouldDeadlock);
    let mut write = pin!(log.write_async(batch));
    harness.run_for(Duration::from_secs(5));
    assert!(write.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    // The entries exceed the cache size, but are still read from memory because they are not durable yet.
    assert_eq!(log.read(1, 0..3, usize::MAX).wait().unwrap().len(), 3);
    assert_eq!(harness.unacknowledged(), 3);
    assert_eq!(log.get(2, "a"), Ok(None), "the blocked write must not be visible yet");
    harness.block_on(write).unwrap();
    assert_eq!(log.get(2, "a"), Ok(Some(b"late".into())));
}

/// Each open consumes a segment, so a log that stops right after it was opened must leave a segment for the next open.
#[test]
fn repeated_restarts_succeed_on_full_disk() {
    // The small disk has no spare segments for segment rewrites, which copy live entries out of old segments to free
    // them.
    let large_disk = 12 * SEGMENT_BYTES;
    let small_disk = 11 * SEGMENT_BYTES / 2;
    for (capacity, entry_bytes, vote_count) in [
        (large_disk, 8000, 0),
        (large_disk, 8000, 20),
        (large_disk, 8000, 45),
        (large_disk, 25_000, 0),
        (large_disk, 3 * SEGMENT_BYTES as usize, 0),
        (small_disk, 25_000, 20),
        (small_disk, 25_000, 30),
        // Regression case: votes consumed the last segment, so the log could not be opened again.
        (small_disk, 100_000, 200),
    ] {
        let mut harness = Harness::new(SEED);
        harness.world.set_capacity(NODE, Some(capacity));
        harness.open().unwrap();
        while harness.append(1, &[entry_bytes]).is_ok() {
            harness.wait_durable();
        }
        for _ in 0..vote_count {
            let _ = harness.write([(1, Change::Put("a", "a vote".into()))]);
            harness.wait_durable();
        }
        for restart in 0..6 {
            harness.open().unwrap_or_else(|error| {
                panic!("{entry_bytes} bytes, {vote_count} votes, restart {restart}: {error}")
            });
        }
        harness.recover("on a full disk");
        harness.write([(1, Change::Drop)]).unwrap();
        harness.wait_durable();
        harness.run_for(Duration::from_secs(5));
        harness.append(1, &[8000]).unwrap();
        harness.wait_durable();
        harness.assert_matches_model();
    }
}

/// The paths of the spare segments.
fn spare_segments(harness: &Harness) -> Vec<String> {
    harness
        .world
        .files(NODE)
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.contains("free-"))
        .collect()
}

/// Fast writers could use up the spare segments before zero-filling the next spare fails for lack of space.
#[test]
fn repeated_restarts_succeed_on_disk_filled_by_bursts() {
    // On the two smaller disks, the WAL's own records begin one of the reserved segments.
    let cases = [(4 << 20, 6, 3, 1), (8 << 20, 5, 12, 1), (4 << 20, 7, 12, 2), (8 << 20, 7, 3, 2)];
    for (segment_bytes, disk_segments, burst_writes, spares_min) in cases {
        let mut harness = Harness::new(SEED);
        harness.options.segment_bytes = segment_bytes;
        harness.world.set_capacity(NODE, Some(disk_segments * segment_bytes + segment_bytes / 2));
        harness.open().unwrap();
        while (0..burst_writes).all(|_| harness.append(1, &[100_000]).is_ok()) {
            harness.wait_durable();
        }
        harness.wait_durable();
        assert!(
            spare_segments(&harness).len() >= spares_min,
            "bursts of {burst_writes} consumed the reserve"
        );
        for restart in 0..5 {
            harness
                .open()
                .unwrap_or_else(|error| panic!("bursts of {burst_writes}, restart {restart}: {error}"));
        }
        harness.recover("on a full disk");
    }
}

#[test]
fn recovery_on_full_disk_frees_segment_holding_only_large_tail() {
    let mut harness = Harness::new(SEED);
    harness.options.segment_bytes = 4 << 20;
    harness.open().unwrap();
    harness.run_for(Duration::from_secs(1));
    harness.append(1, &[100_000; 15]).unwrap();
    // No later batch records that this batch is durable, so recovery rewrites it.
    while harness.unacknowledged() > 0 {
        harness.run_for(Duration::from_micros(100));
    }
    harness.kill();
    // Leave only one spare segment, which recovery consumes, and no free space.
    spare_segments(&harness).iter().skip(1).for_each(|path| assert!(harness.world.remove(NODE, path)));
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE)));
    harness.recover("on a full disk");
    assert_eq!(spare_segments(&harness).len(), 2, "the open must restore both reserved segments");
}
