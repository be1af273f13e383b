//! Whatever one recovery accepts, the following ones accept too (invariant 51).

use crate::common::{Bare, NODE};
use tidelog_wal::Verdict;
use tidelog_wal::format::{BATCH_HEADER_BYTES, BatchHeader};

/// A WAL that was closed cleanly, so that it ends with a checkpoint and a sync marker.
fn closed_with_checkpoint() -> Bare {
    let mut bare = Bare::new(1, Bare::options(256 << 10), |_, _| 3000);
    while bare.stats().checkpoints < 2 {
        bare.write(0..4);
    }
    bare.close();
    bare
}

/// Opens the WAL several times, with appends after some of the openings.
fn restart_repeatedly(bare: &mut Bare) {
    for batches in [1, 0, 30, 0] {
        bare.open().unwrap();
        (0..batches).for_each(|_| bare.write(0..4));
        bare.check();
    }
}

#[test]
fn restarts_succeed_after_corruption_of_any_recent_batch() {
    let batches = closed_with_checkpoint().batches();
    let mut superseded = 0;
    for (file, offset, header) in batches.iter().rev().take(4) {
        let (offset, len) = (*offset, header.total_len as usize);
        for fault in 0..5 {
            println!("{file}: fault {fault} in the batch at {offset}");
            let mut bare = closed_with_checkpoint();
            assert!(match fault {
                0 => bare.world.flip(NODE, file, offset + 30),
                1 => bare.world.flip(NODE, file, offset + BATCH_HEADER_BYTES as u64 + 30),
                2 => bare.world.flip(NODE, file, offset + u64::from(header.footer_offset) + 30),
                3 => bare.world.make_unreadable(NODE, file, offset, 4096),
                _ => bare.world.write_raw(NODE, file, offset, &vec![0; len]),
            });
            let report = bare.verify();
            // Nobody could repair lost entries here.
            if !report.is_damaged() {
                superseded += report.findings.iter().filter(|it| it.verdict == Verdict::Superseded).count();
                restart_repeatedly(&mut bare);
            }
        }
    }
    assert!(superseded >= 6, "{superseded}");
}

/// Version 0.2.0 linked a new epoch to the batch before a corrupt checkpoint, and then rejected its own WAL.
#[test]
fn an_epoch_that_is_linked_around_a_corrupt_checkpoint_opens() {
    let mut bare = closed_with_checkpoint();
    let [.., (_, _, before), (file, offset, _), _] = &bare.batches()[..] else { unreachable!() };
    assert!(bare.world.flip(NODE, file, offset + 200));
    bare.open().unwrap();
    let (file, offset, header) = bare.batches().pop().unwrap();
    assert!(header.epoch == 2 && header.prev > before.lsn, "{header:?}");
    let linked_around =
        BatchHeader { prev: before.lsn, prev_crc: before.crc, batch_seq: before.batch_seq + 1, ..header };
    let mut bytes = [0; BATCH_HEADER_BYTES];
    linked_around.encode(&mut bytes);
    assert!(bare.world.write_raw(NODE, &file, offset, &bytes));
    restart_repeatedly(&mut bare);
}
