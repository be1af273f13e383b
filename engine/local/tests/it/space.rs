//! The space on the disk, and the memory of writes that wait for it.

use crate::rig::{NODE, Rig, SEGMENT_BYTES, Step};
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tidelog_local::{Batch, Error};

#[test]
fn purges_and_dropped_groups_keep_the_disk_flat() {
    let mut rig = Rig::opened(1);
    // A quiet group must not hold its segment, nor those after it.
    rig.append(0, &[100]).unwrap();
    let mut most = 0;
    for round in 0..400u64 {
        rig.append(1, &[8000]).and_then(|()| rig.append(100 + round, &[8000])).unwrap();
        rig.write([(1, Step::Purge(round.saturating_sub(3))), (99 + round, Step::Drop)]).unwrap();
        rig.settle();
        most = most.max(rig.world.disk_used(NODE));
    }
    assert!(rig.world.disk_written(NODE) > 35 * SEGMENT_BYTES);
    assert!(most <= 14 * SEGMENT_BYTES, "{} segments", most / SEGMENT_BYTES);
    rig.cut_power();
    assert_eq!(rig.recover("at the end"), 0);
}

#[test]
fn a_purge_frees_a_full_disk() {
    let mut rig = Rig::new(1);
    rig.world.set_capacity(NODE, Some(12 * SEGMENT_BYTES));
    rig.open().unwrap();
    let refusal = (0..1000).find_map(|_| {
        rig.settle();
        rig.append(1, &[8000]).err()
    });
    assert!(refusal.as_ref().unwrap().to_string().contains("the disk is full"), "{refusal:?}");
    rig.recover("on a full disk");
    let end = rig.model()[&1].bounds().end;
    assert!(end > 100);
    rig.write([(1, Step::Purge(end))]).unwrap();
    rig.settle();
    rig.rest(Duration::from_secs(5));
    for _ in 0..50 {
        rig.append(1, &[8000]).unwrap();
        rig.settle();
    }
    rig.check();
}

/// The reserve for checkpoints once left no segment for entries, or was sized by a checkpoint from before the keys.
#[test]
fn purges_free_a_full_disk_whose_keys_exceed_a_segment() {
    for (keys, segments) in [(6, 12), (24, 40)] {
        let mut rig = Rig::new(1);
        rig.world.set_capacity(NODE, Some(segments * SEGMENT_BYTES + SEGMENT_BYTES / 2));
        rig.open().unwrap();
        for group in 0..keys {
            rig.write([(group, Step::Put("a", vec![7; 62_500].into()))]).unwrap();
            rig.settle();
        }
        for round in 0..4 {
            let mut taken = 0;
            // Checkpoints may make room for more after the first rejection.
            for _ in 0..2 {
                while rig.append(0, &[8000]).is_ok() {
                    rig.rest(Duration::from_millis(20));
                    taken += 8000;
                }
                rig.rest(Duration::from_secs(2));
            }
            assert!(taken >= SEGMENT_BYTES / 2, "{keys} keys, round {round}: {taken} bytes");
            if round % 2 == 1 {
                rig.recover("on a full disk");
            }
            rig.write([(0, Step::Purge(rig.model()[&0].bounds().end))]).unwrap();
            rig.rest(Duration::from_secs(3));
        }
        rig.check();
    }
}

#[test]
fn a_full_disk_refuses_entries() {
    let mut rig = Rig::opened(1);
    rig.world.set_capacity(NODE, Some(rig.world.disk_used(NODE)));
    let refusal = (0..1000).find_map(|_| {
        rig.rest(Duration::from_millis(20));
        rig.append(1, &[8000]).err()
    });
    assert_eq!(refusal, Some(Error::DiskFull));
    rig.write([(1, Step::Put("a", "a vote".into()))]).unwrap();
    rig.settle();
    assert_eq!(rig.unacknowledged(), 0);
}

/// Regression: more than 32 purges in one batch were refused with the advice to purge.
#[test]
fn a_full_disk_takes_any_number_of_purges_and_drops() {
    let mut rig = Rig::opened(1);
    rig.world.set_capacity(NODE, Some(rig.world.disk_used(NODE)));
    let refusal = (0..1000).find_map(|group| {
        rig.rest(Duration::from_millis(20));
        rig.append(group, &[8000]).err()
    });
    assert_eq!(refusal, Some(Error::DiskFull));
    assert_eq!(rig.write((0..40).map(|group| (group, Step::Remove("a")))), Err(Error::DiskFull));
    rig.write((0..3000).map(|group| (group, if group % 100 == 0 { Step::Purge(1) } else { Step::Drop })))
        .unwrap();
    rig.settle();
    assert_eq!(rig.unacknowledged(), 0);
    rig.check();
}

#[test]
fn a_write_that_overfills_the_disk_fails_the_log() {
    let mut rig = Rig::opened(1);
    rig.world.set_capacity(NODE, Some(8 * SEGMENT_BYTES));
    rig.append(1, &[8000]).unwrap();
    rig.settle();
    rig.append(1, &[10 * SEGMENT_BYTES as usize]).unwrap();
    rig.settle();
    assert!(matches!(rig.log().bounds(1), Err(Error::Failed { message }) if message.contains("is full")));
    assert_eq!(rig.recover("on a full disk"), 1);
    // The remains of the write give their space back.
    rig.rest(Duration::from_secs(5));
    for _ in 0..20 {
        rig.append(1, &[8000]).unwrap();
        rig.settle();
    }
    rig.check();
}

#[test]
fn writers_wait_while_the_disk_hangs() {
    let mut rig = Rig::new(1);
    rig.options.pending_bytes_max = 20_000;
    rig.open().unwrap();
    rig.world.hang_disk(NODE, Duration::from_secs(10));
    (0..3).for_each(|_| rig.append(1, &[8000]).unwrap());
    let (log, mut batch) = (rig.log(), Batch::new());
    batch.put(2, "a", "late");
    assert_eq!(log.write(batch.clone()).unwrap_err(), Error::OwnThread);
    let mut write = pin!(log.write_async(batch));
    rig.rest(Duration::from_secs(5));
    assert!(write.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    // The entries exceed the cache, and are read from memory all the same.
    assert_eq!(log.read(1, 0..3, usize::MAX).wait().unwrap().len(), 3);
    assert_eq!((rig.unacknowledged(), log.get(2, "a")), (3, Ok(None)));
    rig.run(write).unwrap();
    assert_eq!(log.get(2, "a"), Ok(Some(b"late".into())));
}

/// Each opening takes a segment. A log that ends right after its opening must leave one for the next opening.
#[test]
fn a_full_disk_survives_short_lives() {
    // The small disk has no spares for passes.
    let (large, small) = (12 * SEGMENT_BYTES, 11 * SEGMENT_BYTES / 2);
    for (capacity, entry_bytes, votes) in [
        (large, 8000, 0),
        (large, 8000, 20),
        (large, 8000, 45),
        (large, 25_000, 0),
        (large, 3 * SEGMENT_BYTES as usize, 0),
        (small, 25_000, 20),
        (small, 25_000, 30),
        // Votes once took the last segment, so that no opening was possible.
        (small, 100_000, 200),
    ] {
        let mut rig = Rig::new(1);
        rig.world.set_capacity(NODE, Some(capacity));
        rig.open().unwrap();
        while rig.append(1, &[entry_bytes]).is_ok() {
            rig.settle();
        }
        for _ in 0..votes {
            let _ = rig.write([(1, Step::Put("a", "a vote".into()))]);
            rig.settle();
        }
        for life in 0..6 {
            rig.open()
                .unwrap_or_else(|error| panic!("{entry_bytes} bytes, {votes} votes, life {life}: {error}"));
        }
        rig.recover("on a full disk");
        rig.write([(1, Step::Drop)]).unwrap();
        rig.settle();
        rig.rest(Duration::from_secs(5));
        rig.append(1, &[8000]).unwrap();
        rig.settle();
        rig.check();
    }
}

/// The paths of the spare segments.
fn spares(rig: &Rig) -> Vec<String> {
    rig.world.files(NODE).into_iter().map(|(path, _)| path).filter(|path| path.contains("free-")).collect()
}

/// Fast writers could use up the prepared segments before the zeros of the next one find no space.
#[test]
fn a_disk_that_bursts_have_filled_survives_short_lives() {
    for (segment_bytes, segments, burst) in [(4 << 20, 6, 3), (8 << 20, 5, 12)] {
        let mut rig = Rig::new(1);
        rig.options.segment_bytes = segment_bytes;
        rig.world.set_capacity(NODE, Some(segments * segment_bytes + segment_bytes / 2));
        rig.open().unwrap();
        while (0..burst).all(|_| rig.append(1, &[100_000]).is_ok()) {
            rig.settle();
        }
        rig.settle();
        assert!(!spares(&rig).is_empty(), "bursts of {burst} have taken the reserve");
        for life in 0..5 {
            rig.open().unwrap_or_else(|error| panic!("bursts of {burst}, life {life}: {error}"));
        }
        rig.recover("on a full disk");
    }
}

#[test]
fn an_opening_on_a_full_disk_frees_a_segment_that_holds_only_a_large_tail() {
    let mut rig = Rig::new(1);
    rig.options.segment_bytes = 4 << 20;
    rig.open().unwrap();
    rig.rest(Duration::from_secs(1));
    rig.append(1, &[100_000; 15]).unwrap();
    // No later batch proves this one, so the opening writes it again.
    while rig.unacknowledged() > 0 {
        rig.rest(Duration::from_micros(100));
    }
    rig.kill();
    spares(&rig).iter().skip(1).for_each(|path| assert!(rig.world.remove(NODE, path)));
    rig.world.set_capacity(NODE, Some(rig.world.disk_used(NODE)));
    rig.recover("on a full disk");
    assert_eq!(spares(&rig).len(), 2);
}
