//! Corruption is distinguished from a torn tail, is reported, and is never served. The WAL survives harmless
//! corruption.
//!
//! A segment begins with two copies of its header, one in each page of 4096 bytes, and then has batches. A batch is one
//! durable write: a header of 128 bytes, the records, and a footer in a later page. The footer lists the batch's
//! contents as spans, and repeats the spans of the previous batch as an echo.
//!
//! If a batch that is known durable is invalid, it is corrupt, or superseded if it held nothing that is needed. An
//! invalid batch that is not known durable but whose spans survive is suspect, because it may be a torn write. If the
//! contents of a batch that may have been durable are unknown, recovery fails. The unreadable entries of corrupt and
//! suspect batches are lost: they keep their positions in the log until a peer repairs them.
//!
//! Each recovery begins a new WAL epoch in a new segment. `verify` predicts the result of recovery offline.

use crate::common;
use crate::common::{ModelHarness, NODE, no_checkpoint_options, segments};
use std::time::Duration;
use tidelog_io::{Foreground, Op};
use tidelog_sim::Random;
use tidelog_types::{Incarnation, Index, Lsn, NodeId, PartitionId, RecordKind, ShardId};
use tidelog_wal::format::{BATCH_HEADER_BYTES, BATCHES_START};
use tidelog_wal::inspect::Item;
use tidelog_wal::{Classification, OpenError, Options, ReadError};

/// An offset within a batch of `closed_wal` that lies in the payload of the batch's first entry.
const FIRST_PAYLOAD_BYTE: u64 = 230;
/// The values of `ModelHarness::lost`, whose keys are (partition, index).
const SUSPECT: bool = true;
const CORRUPT: bool = false;
/// A generation and a vote that partition 1 stores in the last batch.
const LAST_HARD_STATE: (u64, u64) = (9, 2);

/// A closed WAL with several batches of two partitions, a truncation, and a restart (a second WAL epoch).
fn closed_wal(seed: u64) -> ModelHarness {
    let mut harness = ModelHarness::opened(seed, no_checkpoint_options());
    for i in 0..6u8 {
        harness.append_entry(0, &vec![i; 100 + 300 * i as usize]).unwrap();
        harness.write(1, &[i; 10]);
    }
    harness.append_hard_state(1, 5, 3).unwrap();
    harness.truncate(1, 4).unwrap();
    harness.wait_until_durable();
    harness.set_high_water(0, 3);
    // Wait until the high-water mark is written, which happens every 100 ms.
    harness.idle_for(Duration::from_millis(130));
    harness.reopen();
    for i in 0..3u8 {
        harness
            .append_records(1, &[(2 + u64::from(i), vec![i; 3000]), (3 + u64::from(i), vec![i; 70])])
            .unwrap();
        harness.wait_until_durable();
    }
    harness.close();
    harness
}

/// (file, offset, length, number of spans other than high-water marks) of every batch.
fn batches(harness: &mut ModelHarness) -> Vec<(String, u64, u64, usize)> {
    let mut batches = Vec::new();
    harness.walk(|item| {
        if let Item::Batch { file, offset, header, footer } = item {
            let span_count = footer.map_or(0, |footer| {
                footer.current.iter().filter(|span| span.kind != RecordKind::HighWater).count()
            });
            batches.push((file.display().to_string(), offset, u64::from(header.total_len), span_count));
        }
    });
    batches
}

/// The outcome of opening a corrupt WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    /// Nothing was lost.
    Intact,
    /// The WAL opened, every entry was either present or reported as lost, and repair restored everything.
    Repaired,
    /// Recovery failed with an error that names a file, and changed nothing.
    Rejected,
}

/// Opens a corrupt WAL, returns the outcome, and checks that `verify` agrees.
fn recovery_outcome(harness: &mut ModelHarness, context: &str) -> Outcome {
    let files_before = harness.world.files(NODE);
    let report = harness.verify();
    let result = harness.open(); // compares with the model if it opens
    match &result {
        Ok(_) => {
            let report = report.unwrap_or_else(|e| panic!("{context}: opens, but verify says {e}"));
            assert_eq!(
                report.lost,
                harness.lost.len() as u64,
                "{context}: {:?} {:?}",
                report.findings,
                harness.lost
            );
            assert!(report.open_error.is_none(), "{context}: {:?}", report.open_error);
            harness.check_all_entries();
            // Reopening before any repair reports the same lost entries. Entries that are known only from an echo are
            // now merely suspect, so the comparison ignores that flag.
            let lost_entries = |harness: &ModelHarness| harness.lost.keys().copied().collect::<Vec<_>>();
            let lost = lost_entries(harness);
            harness.close();
            harness.open().unwrap_or_else(|e| panic!("{context}, second recovery: {e}"));
            assert_eq!(lost_entries(harness), lost, "{context}, second recovery");
            if lost.is_empty() {
                return Outcome::Intact;
            }
            harness.repair_lost();
            harness.check_all_entries();
            harness.close();
            let report = harness.verify().unwrap();
            assert!(!report.is_corrupt(), "{context}, repaired: {} {:?}", report.lost, report.findings);
            harness.open().unwrap_or_else(|e| panic!("{context}, repaired: {e}"));
            assert!(harness.lost.is_empty(), "{context}, repaired: {:?}", harness.lost);
            harness.check_all_entries();
            Outcome::Repaired
        }
        Err(e) => {
            if let Ok(report) = report {
                assert!(report.is_corrupt(), "{context}: {e}, but verify reports no corruption");
            }
            assert!(
                matches!(
                    e,
                    OpenError::Corrupt(_) | OpenError::BatchesLost { .. } | OpenError::SegmentHeader { .. }
                ),
                "{context}: {e}"
            );
            assert!(e.to_string().contains(".wal"), "{e} names a file");
            assert_eq!(files_before, harness.world.files(NODE), "{context}: nothing was changed");
            Outcome::Rejected
        }
    }
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn flipped_bits_are_reported_and_repaired() {
    let mut harness = closed_wal(3);
    let all_batches = batches(&mut harness);
    assert!(all_batches.len() > 12);
    let mut random = Random::new(1);
    let mut repaired = 0;
    let mut intact = 0;
    for (batch_number, (file, offset, len, span_count)) in all_batches.iter().enumerate() {
        // Bytes in the batch header, in the records, and at the end of the batch.
        for byte in [0, 9, 70, 100, 130, 150, 194, 300, 512, 520, 580, 700, len - 1, random.below(*len)] {
            let byte = byte.min(len - 1);
            let mut harness = closed_wal(3);
            harness.world.flip_bit(NODE, file, offset + byte);
            let context =
                format!("{file} batch {batch_number} at {offset} byte {byte} of {len} ({span_count} spans)");
            match recovery_outcome(&mut harness, &context) {
                Outcome::Repaired => {
                    repaired += 1;
                    assert!(*span_count > 0, "{context}: entries were lost, although the batch has no spans");
                }
                Outcome::Intact => intact += 1,
                Outcome::Rejected => panic!("{context}: a single flipped bit must not fail recovery"),
            }
        }
    }
    assert!(repaired > 30 && intact > 50, "{repaired} repaired, {intact} intact");
}

/// Flips every single byte of a small WAL with a truncation, hard state, two WAL epochs and several batches of several
/// partitions. One run tries only one slice of the bytes.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_all_flipped_bytes_is_survived() {
    let all_batches = batches(&mut closed_wal(20));
    let mut intact = 0u64;
    let mut repaired = 0u64;
    for (batch_number, (file, offset, len, _)) in all_batches.iter().enumerate() {
        for byte in (0..*len).skip((batch_number + common::slice()) % common::SLICES).step_by(common::SLICES)
        {
            let mut harness = closed_wal(20);
            harness.world.flip_bit(NODE, file, offset + byte);
            match recovery_outcome(&mut harness, &format!("batch {batch_number} byte {byte}")) {
                Outcome::Intact => intact += 1,
                Outcome::Repaired => repaired += 1,
                Outcome::Rejected => {
                    panic!("batch {batch_number} byte {byte}: a single flipped byte must not fail recovery")
                }
            }
        }
    }
    assert!(intact > 30 && repaired > 30, "{intact} intact, {repaired} repaired");
}

#[test]
fn corrupt_entry_is_identified_in_report() {
    let mut harness = closed_wal(4);
    let all_batches = batches(&mut harness);
    let (file, offset, ..) = &all_batches[3];
    harness.world.flip_bit(NODE, file, offset + FIRST_PAYLOAD_BYTE);
    let report = harness.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!(finding.classification, Classification::Corrupt);
    assert_eq!((finding.file.display().to_string(), finding.offset), (file.clone(), *offset));
    assert_eq!((finding.spans[0].partition, finding.spans[0].index), (PartitionId(0), Index(3)));
    let text = finding.to_string();
    for word in
        ["corrupt", file, &format!("byte {offset}"), "partition 0 index 3..=3", "partition 1 index 3..=3"]
    {
        assert!(text.contains(word), "`{text}` does not contain `{word}`");
    }
    assert_eq!(harness.lost, [((0, 3), CORRUPT)].into(), "the intact entries of the batch are retained");
}

/// Two adjacent batches are corrupt. One is zeroed completely, so only the echo of its spans in the next batch
/// identifies its contents.
#[test]
fn adjacent_corrupt_batches_are_distinguished() {
    let mut harness = closed_wal(15);
    let all_batches = batches(&mut harness);
    let (file, first_offset, ..) = &all_batches[2];
    let (_, second_offset, len, _) = &all_batches[3];
    harness.world.flip_bit(NODE, file, first_offset + FIRST_PAYLOAD_BYTE);
    harness.world.write_raw(NODE, file, *second_offset, &vec![0; *len as usize]);
    assert_eq!(recovery_outcome(&mut harness, "two in a row"), Outcome::Repaired);
}

/// Overwrites each batch with zeros (a lost write), and with a copy of each neighbouring batch (a misdirected write).
#[test]
fn lost_and_misdirected_batches_are_detected() {
    let mut harness = closed_wal(5);
    let all_batches = batches(&mut harness);
    let mut corrupt = 0;
    let mut unknown = 0;
    for batch_number in 1..all_batches.len() - 1 {
        let (file, offset, len, span_count) = &all_batches[batch_number];
        for source_batch in [None, Some(batch_number - 1), Some(batch_number + 1)] {
            let mut image = vec![0; *len as usize];
            if let Some(source_batch) = source_batch {
                let (file, offset, len, _) = &all_batches[source_batch];
                let bytes = harness.world.read_raw(NODE, file).unwrap();
                let source_bytes = &bytes[*offset as usize..][..(*len as usize).min(image.len())];
                image[..source_bytes.len()].copy_from_slice(source_bytes);
            }
            harness.world.write_raw(NODE, file, *offset, &image);
            let report = harness.verify().unwrap();
            let classifications: Vec<_> = report.findings.iter().map(|f| f.classification).collect();
            if *span_count > 0 {
                assert!(
                    report.is_corrupt() || classifications == [Classification::Superseded],
                    "batch {batch_number}: {classifications:?}"
                );
                match recovery_outcome(&mut harness, &format!("batch {batch_number}")) {
                    Outcome::Rejected => unknown += 1,
                    Outcome::Repaired | Outcome::Intact => corrupt += 1,
                }
            }
            harness = closed_wal(5);
        }
    }
    // The next batch's echo identifies what a lost batch held, so most cases count as corrupt. The exception is the
    // last known durable batch of the first WAL epoch.
    assert!(corrupt > 20, "{corrupt} corrupt, {unknown} unknown");
    harness.open().unwrap();
    harness.check_all_entries();
}

/// Regression: the error named the position after the misplaced record, which could be in the next, intact segment.
#[test]
fn record_replaced_by_a_longer_one_is_reported_at_its_own_position() {
    let mut harness = ModelHarness::opened(1, common::tiny_options());
    for (partition, payload_bytes) in [(1, 10), (2, 2_000)] {
        harness.append_entry(partition, &vec![7; payload_bytes]).unwrap();
        harness.wait_until_durable();
    }
    harness.close();
    let records = Vec::from_iter(harness.find_records(tidelog_types::RecordKind::Data));
    let [(short_file, short_offset, _), (long_file, long_offset, _)] = &records[..] else {
        panic!("{records:?}")
    };
    harness.open().unwrap();
    let long_header = &harness.world.read_raw(NODE, long_file).unwrap()[*long_offset as usize..][..64];
    harness.world.write_raw(NODE, short_file, *short_offset, long_header);
    let error = harness.read(1, 1, 1, 4096).unwrap_err().to_string();
    assert!(error.starts_with(&format!("{short_file}: corrupt at byte {short_offset}: ")), "{error}");
}

#[test]
fn unreadable_pages_count_as_corruption_not_end_of_log() {
    let mut harness = closed_wal(6);
    let all_batches = batches(&mut harness);
    for (batch_number, (file, offset, _, span_count)) in all_batches.iter().enumerate() {
        if *span_count == 0 {
            continue;
        }
        let mut harness = closed_wal(6);
        harness.world.make_unreadable(NODE, file, *offset, 4096);
        match harness.open() {
            Ok(report) => {
                assert!(
                    report.findings.iter().any(|finding| finding.classification == Classification::Corrupt),
                    "batch {batch_number}"
                )
            }
            Err(OpenError::Corrupt(finding)) => {
                assert_eq!(finding.classification, Classification::Unknown, "batch {batch_number}")
            }
            other => panic!("batch {batch_number}: {other:?}"),
        }
    }
    // At the tail, two unreadable pages right after the last batch may have held another batch.
    let (file, offset, len, _) = all_batches.last().unwrap();
    harness.world.make_unreadable(NODE, file, offset + len, 8192);
    match harness.open() {
        Err(OpenError::Corrupt(finding)) => {
            assert_eq!(finding.classification, Classification::Unknown);
            // Seed 23331 of the simulator: the error was temporary, and the message did not mention it.
            assert!(finding.to_string().contains("if this error is temporary: read "), "{finding}");
        }
        other => panic!("{other:?}"),
    }
}

/// A single unreadable page right after the last batch cannot hide a complete batch, because that batch would have a
/// footer in a later page. Regression test: the page was mistaken for the remains of a batch, so the WAL did not open.
#[test]
fn single_unreadable_page_at_tail_cannot_hide_batch() {
    let mut harness = closed_wal(6);
    let (file, offset, len, _) = batches(&mut harness).last().unwrap().clone();
    harness.world.make_unreadable(NODE, &file, offset + len, 4096);
    assert_eq!(recovery_outcome(&mut harness, "after the last batch"), Outcome::Intact);
    // Now make each page of the smallest possible batch unreadable. The batch was acknowledged, but is not known
    // durable.
    for page in 0..2 {
        let mut harness = closed_wal(6);
        harness.open().unwrap();
        harness.idle_for(std::time::Duration::from_millis(30));
        let (generation, vote) = LAST_HARD_STATE;
        harness.append_hard_state(1, generation, vote).unwrap();
        harness.wait_until_durable();
        let expected = harness.partition(1).hard_state;
        harness.world.kill(NODE);
        harness.wal = None;
        let (file, offset, len, _) = batches(&mut harness).last().unwrap().clone();
        assert_eq!(len, 8192, "the footer has a page of its own");
        harness.world.make_unreadable(NODE, &file, offset + page * 4096, 4096);
        // Either the footer repeats the hard state, or the records are intact.
        harness.open().unwrap();
        assert_eq!(harness.partition(1).hard_state, expected, "page {page}");
    }
}

/// A recycled file may have unreadable pages that the WAL has not reached yet.
#[test]
fn unreadable_unused_pages_do_not_prevent_recovery() {
    let (file, offset, len, _) = batches(&mut closed_wal(6)).last().unwrap().clone();
    let segment_after_last_batch =
        |harness: &ModelHarness| segments(harness).into_iter().find(|name| *name > file);
    for page in 1..4 {
        let mut harness = closed_wal(6);
        assert!(harness.world.make_unreadable(NODE, &file, offset + len + page * 4096, 4096));
        let next_segment =
            segment_after_last_batch(&harness).expect("the next segment is prepared in advance");
        assert!(harness.world.make_unreadable(NODE, &next_segment, BATCHES_START + page * 4096, 4096));
        assert_eq!(recovery_outcome(&mut harness, &format!("page {page}")), Outcome::Intact);
    }
    // Two unreadable pages may hide the next segment's first and only batch. One page cannot.
    for (pages, expected) in [(1, Outcome::Intact), (2, Outcome::Rejected)] {
        let mut harness = closed_wal(6);
        let next_segment =
            segment_after_last_batch(&harness).expect("the next segment is prepared in advance");
        assert!(harness.world.make_unreadable(NODE, &next_segment, BATCHES_START, pages * 4096));
        assert_eq!(recovery_outcome(&mut harness, "the first pages"), expected, "{pages}");
    }
}

/// Regression test (simulator seed 151743): the error advised replacing the node, and did not mention the failed reads,
/// which were temporary.
#[test]
fn read_error_in_next_segment_is_named_if_it_prevents_recovery() {
    let mut harness = closed_wal(6);
    let (file, ..) = batches(&mut harness).last().unwrap().clone();
    let next_segment = segments(&harness).into_iter().find(|name| *name > file).unwrap();
    assert!(harness.world.make_unreadable(NODE, &next_segment, BATCHES_START, 2 * 4096));
    let Err(error) = harness.open() else { panic!("the two pages may hide a batch") };
    let message = error.to_string();
    assert!(message.contains(&format!("if this error is temporary: read {next_segment}")), "{message}");
}

/// Only the following batch shows that the WAL had rolled to another segment.
#[test]
fn missing_first_batch_of_segment_is_repaired() {
    let build_wal = || {
        let mut harness = ModelHarness::opened(5, no_checkpoint_options());
        for i in 0..60u8 {
            harness.write(u64::from(i) % 2, &vec![i; 9000]);
        }
        harness.close();
        harness
    };
    let all_batches = batches(&mut build_wal());
    let first_batches: Vec<_> =
        all_batches.iter().filter(|(_, offset, ..)| *offset == BATCHES_START).skip(1).cloned().collect();
    assert!(first_batches.len() > 2, "{all_batches:?}");
    for (file, offset, len, _) in first_batches {
        let mut harness = build_wal();
        harness.world.write_raw(NODE, &file, offset, &vec![0; len as usize]);
        assert_eq!(recovery_outcome(&mut harness, &format!("{file}, zeros")), Outcome::Repaired);
        let mut harness = build_wal();
        harness.world.make_unreadable(NODE, &file, offset, 4096);
        assert_eq!(recovery_outcome(&mut harness, &format!("{file}, unreadable")), Outcome::Repaired);
    }
}

#[test]
fn one_intact_segment_header_copy_is_enough() {
    let mut harness = closed_wal(7);
    let file = segments(&harness)[0].clone();
    harness.world.flip_bit(NODE, &file, 20);
    assert_eq!(recovery_outcome(&mut harness, "first copy"), Outcome::Intact);
    // Now corrupt both copies.
    harness.close();
    let file = segments(&harness)[0].clone();
    harness.world.flip_bit(NODE, &file, 20);
    harness.world.flip_bit(NODE, &file, 4096 + 20);
    harness.world.flip_bit(NODE, &file, 8);
    assert!(matches!(harness.open(), Err(OpenError::SegmentHeader { .. })));
}

#[test]
fn missing_segment_is_not_mistaken_for_end_of_log() {
    let build_wal = || {
        let mut harness = ModelHarness::opened(8, no_checkpoint_options());
        harness.write_many(0, 40, 20_000);
        harness.close();
        harness
    };
    let files = segments(&build_wal());
    assert!(files.len() >= 4);
    // Every segment except the last two, which are the newest segment and the one prepared after it.
    for file in &files[..files.len() - 2] {
        let mut harness = build_wal();
        Foreground::new(&mut harness.boot()).run(Op::Remove { path: file.into() }).unwrap();
        let error = harness.open().unwrap_err();
        assert!(
            matches!(
                error,
                OpenError::SegmentMissing { .. } | OpenError::BatchesLost { .. } | OpenError::Corrupt(_)
            ),
            "{file}: {error}"
        );
    }
}

#[test]
fn files_of_other_node_shard_or_directory_are_rejected() {
    let foreign_options = [
        Options { node: NodeId(2), ..no_checkpoint_options() },
        Options { shard: ShardId(1), ..no_checkpoint_options() },
        Options { incarnation: Incarnation(99), ..no_checkpoint_options() },
    ];
    for (options, expected_word) in foreign_options.into_iter().zip(["node", "shard", "data directory"]) {
        let mut harness = closed_wal(9);
        let original = std::mem::replace(&mut harness.options, options);
        let files_before = harness.world.files(NODE);
        let error = harness.open().unwrap_err();
        assert!(
            matches!(&error, OpenError::Foreign { .. }) && error.to_string().contains(expected_word),
            "{error}"
        );
        assert_eq!(files_before, harness.world.files(NODE));
        harness.options = original;
        harness.open().unwrap();
    }
}

#[test]
fn newer_format_version_is_neither_corruption_nor_end_of_log() {
    let mut harness = closed_wal(10);
    let all_batches = batches(&mut harness);
    let (file, offset, ..) = all_batches.last().unwrap();
    let mut header =
        harness.world.read_raw(NODE, file).unwrap()[*offset as usize..][..BATCH_HEADER_BYTES].to_vec();
    // Raise the version, and recompute the header's checksum.
    header[8] = 2;
    let crc = crc32c::crc32c(&header[8..]);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    harness.world.write_raw(NODE, file, *offset, &header);
    let error = harness.open().unwrap_err();
    assert!(matches!(&error, OpenError::NewerVersion { .. }), "{error}");
}

#[test]
fn suspect_tail_entries_are_retained_as_lost() {
    let mut harness = suspect_tail(ModelHarness::new(11, no_checkpoint_options()));
    let report = harness.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!(finding.classification, Classification::Suspect);
    assert!(finding.quarantined.is_some());
    assert_eq!(harness.model[&1].hard_state, LAST_HARD_STATE, "the suspect batch's hard state is retained");
    assert_eq!(harness.model[&0].entries.len(), 2, "the suspect entry keeps its position in the log");
    assert_eq!(harness.lost, [((0, 2), SUSPECT)].into());
    harness.append_entry(0, &[3; 10]).unwrap(); // the leader's next entry
    harness.wait_until_durable();
    let report = harness.reopen();
    assert_eq!(
        (report.findings, harness.lost.len()),
        (vec![], 1),
        "the next WAL epoch has a record of the lost entry"
    );
    harness.repair_lost();
    harness.reopen();
    assert!(harness.lost.is_empty());
    harness.check_all_entries();
    // A lost entry that is truncated no longer counts.
    let mut harness = suspect_tail(ModelHarness::new(11, no_checkpoint_options()));
    harness.open().unwrap();
    harness.truncate(0, 1).unwrap();
    harness.write(0, &[4; 10]);
    harness.close();
    assert!(!harness.verify().unwrap().is_corrupt());
    harness.open().unwrap();
    assert!(harness.lost.is_empty());
    harness.check_all_entries();
}

/// Creates a tail that may be either torn or corrupt: the last write has lost a sector in the middle, and was never
/// acknowledged.
fn suspect_tail(mut harness: ModelHarness) -> ModelHarness {
    harness.open().unwrap();
    harness.write(0, &[1; 500]);
    harness.idle_for(Duration::from_millis(20)); // a sync marker records that the batch is durable
    harness.append_entry(0, &[2; 5000]).unwrap();
    let (generation, vote) = LAST_HARD_STATE;
    harness.append_hard_state(1, generation, vote).unwrap();
    harness.flush();
    harness.poll(tidelog_io::Wait::Forever);
    // Pretend that only the first two operations, a hard state and an entry, were acknowledged.
    harness.acked = 2;
    harness.world.kill(NODE);
    let (file, offset, _, _) = batches(&mut harness).last().unwrap().clone();
    harness.world.write_raw(NODE, &file, offset + 1024, &[0; 512]);
    harness
}

/// Recovery saves a copy of a suspect tail in the quarantine directory. It truncates nothing, because only the
/// partition knows whether it has other voters that can supply the entry.
#[test]
fn suspect_tail_is_quarantined_and_left_to_its_partitions() {
    let mut harness = suspect_tail(ModelHarness::new(11, no_checkpoint_options()));
    // `batches` lists only valid batches, so the suspect batch comes after the last of them.
    let (file, offset, _, _) = batches(&mut harness).last().unwrap().clone();
    let header =
        harness.world.read_raw(NODE, &file).unwrap()[offset as usize..][..BATCH_HEADER_BYTES].to_vec();
    let header = tidelog_wal::format::BatchHeader::decode(&header).unwrap();
    let offset = offset + u64::from(header.total_len);
    let torn_bytes = harness.world.read_raw(NODE, &file).unwrap()[offset as usize..][..8192].to_vec();
    let report = harness.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!((finding.classification, finding.offset), (Classification::Suspect, offset));
    let quarantine_file = finding.quarantined.as_ref().expect("the tail is quarantined");
    assert_eq!(harness.world.read_raw(NODE, quarantine_file).unwrap()[..8192], torn_bytes);
    assert_eq!(harness.model[&1].hard_state, LAST_HARD_STATE, "the suspect batch's hard state is retained");
    assert_eq!(harness.crash_and_reopen().findings, [], "the tail is reported only once");
    assert_eq!(
        harness.lost,
        [((0, 2), SUSPECT)].into(),
        "the entry stays suspect until its partition decides"
    );
    harness.truncate(0, 1).unwrap();
    harness.write(0, &[3; 10]);
    harness.reopen();
    assert!(harness.lost.is_empty() && harness.check_all_entries());
}

/// Every run leaves a suspect tail. Only the copies of the newest sixteen tails are retained.
#[test]
fn quarantine_is_bounded() {
    let mut harness = ModelHarness::new(12, no_checkpoint_options());
    for _ in 0..20 {
        harness.open().unwrap();
        harness.write(0, &[1; 500]);
        harness.idle_for(Duration::from_millis(20));
        harness.append_entry(0, &[2; 5000]).unwrap();
        harness.flush();
        harness.poll(tidelog_io::Wait::Forever);
        // Pretend that the last entry was not acknowledged, and tear its batch.
        harness.acked = harness.ops.len() - 1;
        harness.world.kill(NODE);
        let (file, offset, _, _) = batches(&mut harness).last().unwrap().clone();
        harness.world.write_raw(NODE, &file, offset + 1024, &[0; 512]);
    }
    harness.open().unwrap();
    let quarantined =
        harness.world.files(NODE).iter().filter(|(path, _)| path.contains("quarantine")).count();
    assert_eq!(quarantined, 16);
}

#[test]
fn read_never_returns_corrupt_data() {
    let mut harness = closed_wal(13);
    harness.options.cache_bytes_max = 0;
    harness.open().unwrap();
    let all_batches = batches(&mut closed_wal(13));
    let (file, offset, ..) = &all_batches[4];
    harness.world.flip_bit(NODE, file, offset + FIRST_PAYLOAD_BYTE);
    let error = harness.read(0, 4, 4, 1 << 20).unwrap_err();
    match &error {
        ReadError::Corrupt { file: reported_file, partition, index, offset: reported_offset, .. } => {
            assert_eq!(&reported_file.display().to_string(), file);
            assert_eq!((*partition, *index), (PartitionId(0), Index(4)));
            assert!((*offset..offset + 8192).contains(reported_offset));
        }
        e => panic!("{e}"),
    }
    // The neighbouring entries are intact.
    for index in [3, 5] {
        let range = harness.read(0, index, index, 1 << 20).unwrap();
        harness.check_records(0, &range);
    }
}

#[test]
fn walk_reports_all_segments_batches_and_records() {
    let mut harness = closed_wal(14);
    let mut segments = 0;
    let mut records = Vec::new();
    let mut batch_ends = Vec::new();
    let report = harness.walk(|item| match item {
        Item::Segment { .. } => segments += 1,
        Item::Batch { header, footer, .. } => {
            batch_ends.push(header.end());
            assert_eq!(footer.map(|footer| footer.batch_seq), Some(header.batch_seq));
        }
        Item::Record { header, payload, lsn, .. } => {
            assert_eq!(header.payload_len as usize, payload.len());
            records.push((lsn, header.partition, header.index));
        }
        Item::Summary { .. } | Item::SortedSegment { .. } => {}
        Item::Invalid(finding) => panic!("{finding}"),
    });
    assert_eq!(report.segments, segments);
    assert_eq!(report.epoch, 2);
    assert!(batch_ends.windows(2).all(|w| w[0] < w[1]));
    let record_lsns: Vec<_> = records.iter().map(|(lsn, ..)| *lsn).collect();
    assert!(record_lsns.windows(2).all(|w| w[0] < w[1]));
    assert!(!report.is_corrupt());
    for (&partition, state) in &harness.model {
        let partition_end = report.partitions[&PartitionId(partition)];
        assert_eq!(partition_end.last, state.last());
        assert_eq!(
            (partition_end.generation.0, partition_end.vote.map_or(0, |node| node.0)),
            state.hard_state
        );
        assert_eq!(partition_end.first, Index(1));
    }
    assert!(batch_ends[0] > Lsn(0));
}

/// The payload of a snapshot point is lost, but the spans of its batch still record where the log begins. Later entries
/// survive this recovery and the next.
#[test]
fn corrupt_snapshot_point_still_determines_log_start() {
    for keeps_entries in [false, true] {
        let mut harness = ModelHarness::opened(4, no_checkpoint_options());
        harness.append_entry(0, &[1; 200]).unwrap();
        harness.write(0, &[2; 200]);
        // The snapshot point is either at an entry of the log, or past its end.
        harness
            .append_snapshot_point(0, if keeps_entries { 1 } else { 40 }, keeps_entries, &[7; 900])
            .unwrap();
        harness.write(0, &[3; 200]);
        harness.write(0, &[4; 200]);
        harness.close();
        let all_batches = batches(&mut harness);
        let (file, offset) = all_batches
            .iter()
            .find_map(|(file, offset, len, _)| {
                let bytes = harness.world.durable_contents(NODE, file)?;
                let batch = &bytes[*offset as usize..(offset + len) as usize];
                let payload_offset = batch.windows(64).position(|window| window == [7; 64])?;
                Some((file.clone(), offset + payload_offset as u64))
            })
            .expect("the snapshot point is on disk");
        harness.world.flip_bit(NODE, &file, offset + 100);
        for _ in 0..2 {
            harness.open().unwrap();
            let state = &harness.model[&0];
            assert_eq!(
                (state.snapshot_point.len(), state.low_water),
                (0, if keeps_entries { 2 } else { 41 })
            );
            assert_eq!(state.entries.last().map(|(_, payload)| payload.len()), Some(200));
            assert!(harness.lost.is_empty(), "{:?}", harness.lost);
            harness.close();
        }
    }
}
