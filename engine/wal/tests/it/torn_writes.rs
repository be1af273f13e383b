//! Tests of the evidence that a crash has torn an entry, on which a replica may give the entry up without an operator.

use crate::common::{DIR, ModelHarness, NODE, no_checkpoint_options};
use std::path::{Path, PathBuf};
use tidelog_wal::inspect;

const PARTITION: u64 = 1;
const TORN_ENTRY: (u64, u64) = (PARTITION, 2);
const PAYLOAD: [u8; 9000] = [7; 9000];

/// Cuts the power, and returns the file and an offset within the payload of the newest copy of [`TORN_ENTRY`].
fn cut_power(harness: &mut ModelHarness) -> (PathBuf, u64) {
    harness.world.crash(NODE);
    harness.wal = None;
    let mut newest = None;
    let mut batch = None;
    let _ = inspect::walk(&mut harness.boot(), Path::new(DIR), Default::default(), &mut |item| match item {
        inspect::Item::Batch { file, offset, .. } => batch = Some((file.to_path_buf(), offset + 4096 + 100)),
        inspect::Item::Record { header, .. } if header.kind.is_entry() && header.index.0 == TORN_ENTRY.1 => {
            newest = batch.clone();
        }
        _ => {}
    });
    newest.unwrap_or_default()
}

/// Returns a WAL whose last batch holds [`TORN_ENTRY`] and an entry after it.
fn wal_with_unproven_batch() -> ModelHarness {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    harness.append_entry(PARTITION, b"proven").unwrap();
    harness.wait_until_durable();
    harness.append_entry(PARTITION, &PAYLOAD).unwrap();
    harness.append_entry(PARTITION, b"intact").unwrap();
    harness.wait_until_durable();
    harness
}

/// Cuts the power, flips a bit in the newest copy of [`TORN_ENTRY`], and opens the WAL again.
fn corrupt_and_reopen(harness: &mut ModelHarness) {
    let (file, offset) = cut_power(harness);
    assert!(harness.world.flip_bit(NODE, file, offset));
    harness.open().unwrap();
    assert!(harness.lost.contains_key(&TORN_ENTRY));
}

#[test]
fn evidence_of_a_torn_write_survives_further_crashes_until_the_log_grows() {
    let mut harness = wal_with_unproven_batch();
    corrupt_and_reopen(&mut harness);
    for _ in 0..3 {
        assert_eq!(harness.torn, [TORN_ENTRY]);
        cut_power(&mut harness);
        harness.open().unwrap();
    }
    harness.append_entry(PARTITION, b"later").unwrap();
    harness.wait_until_durable();
    cut_power(&mut harness);
    harness.open().unwrap();
    assert!(harness.lost.contains_key(&TORN_ENTRY) && harness.torn.is_empty());
}

#[test]
fn read_error_is_no_evidence_of_a_torn_write() {
    let mut harness = wal_with_unproven_batch();
    let (file, offset) = cut_power(&mut harness);
    assert!(harness.world.make_unreadable(NODE, file, offset, 1));
    harness.open().unwrap();
    assert_eq!((harness.lost.get(&TORN_ENTRY), &harness.torn[..]), (Some(&true), &[][..]));
}

#[test]
fn proven_entry_is_never_torn() {
    let mut harness = wal_with_unproven_batch();
    harness.append_entry(PARTITION + 1, b"proves the previous batch").unwrap();
    harness.wait_until_durable();
    corrupt_and_reopen(&mut harness);
    assert_eq!(harness.torn, []);
}

/// The replica may have acknowledged the repaired copy.
#[test]
fn corrupt_repair_ends_the_evidence_of_a_torn_write() {
    let mut harness = wal_with_unproven_batch();
    corrupt_and_reopen(&mut harness);
    harness.partition(PARTITION).entries[1].1 = PAYLOAD.to_vec();
    harness.repair_lost();
    corrupt_and_reopen(&mut harness);
    assert_eq!(harness.torn, []);
    cut_power(&mut harness);
    harness.open().unwrap();
    assert_eq!(harness.torn, []);
}
