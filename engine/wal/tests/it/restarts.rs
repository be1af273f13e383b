//! Whatever one recovery accepts, the following ones accept too (invariant 51).
//!
//! Each batch points to the batch before it. Each recovery begins a new WAL epoch, whose first batch points to the end
//! of the previous epoch. A corrupt batch is *superseded* if it held nothing that recovery needs, for example only a
//! checkpoint.

use crate::common::{NODE, SyntheticHarness};
use tidelog_wal::format::{BATCH_HEADER_BYTES, BatchHeader};
use tidelog_wal::{Classification, OpenError};

/// A WAL that was closed cleanly, so that it ends with a checkpoint and a sync marker.
fn closed_with_checkpoint() -> SyntheticHarness {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(256 << 10), |_, _| 3000);
    while harness.stats().checkpoints < 2 {
        harness.write(0..4);
    }
    harness.close();
    harness
}

/// Opens the WAL several times, with appends after some of the restarts.
fn restart_repeatedly(harness: &mut SyntheticHarness) {
    for batches in [1, 0, 30, 0] {
        harness.open().unwrap();
        (0..batches).for_each(|_| harness.write(0..4));
        harness.check_all_entries();
    }
}

#[test]
fn restarts_succeed_after_corruption_of_any_recent_batch() {
    let batches = closed_with_checkpoint().batches();
    let mut superseded = 0;
    for (file, offset, header) in batches.iter().rev().take(4) {
        let offset = *offset;
        let len = header.total_len as usize;
        for fault in 0..5 {
            println!("{file}: fault {fault} in the batch at {offset}");
            let mut harness = closed_with_checkpoint();
            // Flip a bit in the header, in the first record or in the footer, make a page unreadable, or zero the
            // batch.
            assert!(match fault {
                0 => harness.world.flip_bit(NODE, file, offset + 30),
                1 => harness.world.flip_bit(NODE, file, offset + BATCH_HEADER_BYTES as u64 + 30),
                2 => harness.world.flip_bit(NODE, file, offset + u64::from(header.footer_offset) + 30),
                3 => harness.world.make_unreadable(NODE, file, offset, 4096),
                _ => harness.world.write_raw(NODE, file, offset, &vec![0; len]),
            });
            let report = harness.verify();
            // This test has no peer that could repair lost entries.
            if !report.is_corrupt() {
                superseded += report
                    .findings
                    .iter()
                    .filter(|finding| finding.classification == Classification::Superseded)
                    .count();
                restart_repeatedly(&mut harness);
            }
        }
    }
    assert!(superseded >= 6, "only {superseded} batches were superseded");
}

/// Regression test: a new WAL epoch was linked to the batch before a corrupt checkpoint, so the next recovery failed.
#[test]
fn new_epoch_pointers_to_corrupt_checkpoint_and_not_around_it() {
    let mut harness = closed_with_checkpoint();
    // Corrupt the checkpoint, which is the last batch but one.
    let [.., (_, _, before_checkpoint), (file, offset, _), _] = &harness.batches()[..] else {
        unreachable!()
    };
    assert!(harness.world.flip_bit(NODE, file, offset + 200));
    harness.open().unwrap();
    let (file, offset, header) = harness.batches().pop().unwrap();
    assert!(header.epoch == 2 && header.prev > before_checkpoint.lsn, "{header:?}");
    // A pointer around the checkpoint is a gap in the chain.
    let linked_around = BatchHeader {
        prev: before_checkpoint.lsn,
        prev_crc: before_checkpoint.crc,
        batch_seq: before_checkpoint.batch_seq + 1,
        ..header
    };
    let mut bytes = [0; BATCH_HEADER_BYTES];
    linked_around.encode(&mut bytes);
    assert!(harness.world.write_raw(NODE, &file, offset, &bytes));
    assert!(matches!(harness.open_error(), Some(OpenError::BatchesLost { .. })));
    header.encode(&mut bytes);
    assert!(harness.world.write_raw(NODE, &file, offset, &bytes));
    restart_repeatedly(&mut harness);
}
