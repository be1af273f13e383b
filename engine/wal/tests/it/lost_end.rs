//! A clean close records where the WAL ends, so that recovery cannot take the loss of the last batches for that end.
//!
//! The record is the *end mark*, an empty file. A close also writes a sync marker. [`ModelHarness::open`] checks that
//! the offline verifier agrees with each recovery.

use crate::common::{
    CRASH_POINTS, DIR, ModelHarness, NODE, batches, no_checkpoint_options, seeds, tiny_options,
};
use tidelog_io::Foreground;
use tidelog_sim::DiskFault;
use tidelog_wal::format::BatchHeader;
use tidelog_wal::{Classification, OpenError, Options, Wal};

/// A batch's file, its offset in that file, and its header.
type Batch = (String, u64, BatchHeader);

/// An open WAL with twenty batches of one entry each. `earlier_closes` says how often it was closed before.
fn written_wal(seed: u64, earlier_closes: usize) -> ModelHarness {
    let mut harness = ModelHarness::opened(seed, no_checkpoint_options());
    for _ in 0..earlier_closes {
        harness.write(0, b"earlier");
        harness.reopen();
    }
    harness.write_many(0, 20, 100);
    harness
}

fn erase(harness: &ModelHarness, batches: &[Batch]) {
    for (file, offset, header) in batches {
        assert!(harness.world.write_raw(NODE, file, *offset, &vec![0; header.total_len as usize]));
    }
}

/// Erases the last `count` batches of a closed WAL, the last of which is its sync marker.
fn erase_last(harness: &mut ModelHarness, count: usize) {
    let batches = batches(harness);
    erase(harness, &batches[batches.len() - count..]);
}

#[track_caller]
fn assert_end_is_lost(harness: &mut ModelHarness) {
    let files_before = harness.world.files(NODE);
    let result = harness.open();
    assert!(matches!(result, Err(OpenError::EndLost { .. })), "{result:?}");
    assert_eq!(harness.world.files(NODE), files_before);
}

fn end_marks(harness: &ModelHarness) -> Vec<String> {
    harness
        .world
        .files(NODE)
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.contains("/end-"))
        .collect()
}

#[test]
fn erased_end_after_clean_close_is_rejected() {
    // A lost rename of the mark would go unnoticed in some power losses, so try several.
    for (seed, earlier_closes, count) in seeds(16).flat_map(|seed| [(seed, 0, 2), (seed, 0, 8), (seed, 2, 2)])
    {
        let mut harness = written_wal(seed, earlier_closes);
        harness.close();
        harness.world.crash(NODE);
        assert_eq!(end_marks(&harness).len(), 1);
        erase_last(&mut harness, count);
        assert_end_is_lost(&mut harness);
    }
}

#[test]
fn end_overwritten_by_earlier_batches_is_rejected() {
    let mut harness = written_wal(1, 0);
    harness.close();
    let batches = batches(&mut harness);
    let (file, source, _) = &batches[1];
    let (_, target, _) = &batches[batches.len() - 8];
    let bytes = harness.world.read_raw(NODE, file).unwrap();
    assert!(harness.world.write_raw(NODE, file, *target, &bytes[*source as usize..][..64 << 10]));
    assert_eq!(harness.verify().unwrap().findings, [], "the lost batches are not reported as a torn write");
    assert_end_is_lost(&mut harness);
}

#[test]
fn erased_end_is_rejected_after_close_on_full_disk() {
    let mut harness = ModelHarness::opened(1, tiny_options());
    harness.set_free_space(0);
    harness.fill_disk(&[7; 3000], 1000);
    harness.vote_in_next_generation(0);
    harness.close();
    erase_last(&mut harness, 2);
    assert_end_is_lost(&mut harness);
}

/// Without the mark, the batch would be suspect, and a sole voter would truncate its entry as a torn write.
#[test]
fn corrupt_last_batch_is_not_suspect_without_its_sync_marker() {
    let mut harness = written_wal(1, 0);
    harness.close();
    let [.., (file, offset, _), marker] = &batches(&mut harness)[..] else { unreachable!() };
    erase(&harness, std::slice::from_ref(marker));
    assert!(harness.world.flip_bit(NODE, file, offset + 200));
    let report = harness.open().unwrap();
    assert_eq!(Vec::from_iter(report.findings.iter().map(|it| it.classification)), [Classification::Corrupt]);
    harness.reopen();
}

#[test]
fn erased_sync_marker_and_checkpoint_lose_nothing() {
    // Everything fits into one segment, so no later segment header records that the erased batches were durable.
    let mut harness = ModelHarness::opened(1, Options { segment_bytes: 1 << 20, ..tiny_options() });
    while harness.wal().stats().checkpoints == 0 {
        harness.write(0, b"small");
    }
    harness.write(0, b"last");
    harness.idle_for(std::time::Duration::from_millis(50));
    let last_entry_end = harness.wal().stats().batches as usize - 1;
    let model = harness.model.clone();
    let mut save = |id: tidelog_types::PartitionId, out: &mut Vec<u8>| model[&id.0].save(0, out);
    harness.wal.take().unwrap().close_with_checkpoint(harness.io.as_mut().unwrap(), None, &mut save);
    // The sync marker of the idle WAL, the batches of the checkpoint, and the sync marker of the close.
    let batches = batches(&mut harness);
    assert!(batches.len() >= last_entry_end + 3);
    erase(&harness, &batches[last_entry_end..]);
    harness.open().unwrap();
    assert!(harness.check_all_entries());
}

#[test]
fn interrupted_or_failed_close_causes_no_false_alarm() {
    for (seed, earlier_closes) in seeds(16).flat_map(|seed| [(seed, 0), (seed, 1)]) {
        let mut reference = written_wal(seed, earlier_closes);
        let first_op = reference.world.disk_ops(NODE);
        reference.close();
        for op in first_op..reference.world.disk_ops(NODE) {
            // `None` makes the operation fail instead.
            for crash_point in CRASH_POINTS.map(Some).into_iter().chain([None]) {
                let mut harness = written_wal(seed, earlier_closes);
                match crash_point {
                    Some(crash_point) => harness.world.crash_at(NODE, op, crash_point),
                    None => harness.world.fail_at(NODE, op, DiskFault::NoSpace),
                }
                harness.close();
                harness.crash_and_reopen();
                harness.write(0, b"later");
                harness.reopen();
                assert_eq!(end_marks(&harness).len(), 1);
                harness.check_across_crash();
            }
        }
    }
}

#[test]
fn end_mark_of_another_wal_is_ignored() {
    let mut harness = written_wal(1, 0);
    harness.close();
    let path = format!("{DIR}/end-0000000000000001-00000000ffff0000").into();
    let create = tidelog_io::Op::Open { path, mode: tidelog_io::OpenMode::Create };
    Foreground::new(harness.io.as_mut().unwrap()).run(create).unwrap();
    harness.open().unwrap();
    assert_eq!(end_marks(&harness).len(), 1);
}

#[test]
fn wal_opens_and_is_guarded_again_after_its_lost_end_is_accepted() {
    let mut harness = written_wal(1, 0);
    harness.close();
    erase_last(&mut harness, 8);
    assert_end_is_lost(&mut harness);
    Wal::accept_lost_end(&mut Foreground::new(harness.io.as_mut().unwrap()), DIR.as_ref()).unwrap();
    // The model must accept the loss too: seven entries were erased with the sync marker.
    harness.acked -= 7;
    harness.crash_and_reopen();
    harness.write_many(0, 3, 100);
    harness.reopen();
    harness.write_many(0, 3, 100);
    harness.close();
    erase_last(&mut harness, 2);
    assert_end_is_lost(&mut harness);
}
