//! Corruption is distinguished from a torn tail, is reported, and is never served. The WAL survives harmless
//! corruption.

use crate::common;
use crate::common::{ModelHarness, NODE, no_checkpoint_options, segments};
use std::time::Duration;
use tidelog_io::{Foreground, Op};
use tidelog_sim::Random;
use tidelog_types::{Incarnation, Index, Lsn, NodeId, PartitionId, RecordKind, ShardId};
use tidelog_wal::inspect::Item;
use tidelog_wal::{Classification, OpenError, Options, ReadError};

/// A closed WAL with several batches of two partitions, a truncation, and a restart (a second WAL epoch).
fn closed_wal(seed: u64) -> ModelHarness {
    let mut harness = ModelHarness::opened(seed, no_checkpoint_options());
    for i in 0..6u8 {
        harness.append_entry(0, &vec![i; 100 + 300 * i as usize]).unwrap();
        harness.write(1, &[i; 10]);
    }
    harness.append_hard_state(1, 5, 3).unwrap();
    harness.truncate(1, 4).unwrap();
    harness.drain();
    harness.set_high_water(0, 3);
    harness.idle_for(Duration::from_millis(130));
    harness.reopen();
    for i in 0..3u8 {
        harness
            .append_records(1, &[(2 + u64::from(i), vec![i; 3000]), (3 + u64::from(i), vec![i; 70])])
            .unwrap();
        harness.drain();
    }
    harness.close();
    harness
}

/// (file, offset, length, number of spans other than high-water marks) of every batch.
fn batches(harness: &mut ModelHarness) -> Vec<(String, u64, u64, usize)> {
    let mut found = Vec::new();
    harness.walk(|item| {
        if let Item::Batch { file, offset, header, footer } = item {
            let span_count =
                footer.map_or(0, |f| f.current.iter().filter(|s| s.kind != RecordKind::HighWater).count());
            found.push((file.display().to_string(), offset, u64::from(header.total_len), span_count));
        }
    });
    found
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
    let before = harness.world.files(NODE);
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
            harness.check_all();
            // Reopening before any repair reports the same lost entries. Entries that are known only from the next
            // batch's copy of their spans (its *echo*) are now merely suspect, which counts the same.
            let keys = |harness: &ModelHarness| harness.lost.keys().copied().collect::<Vec<_>>();
            let lost = keys(harness);
            harness.close();
            harness.open().unwrap_or_else(|e| panic!("{context}, again: {e}"));
            assert_eq!(keys(harness), lost, "{context}, again");
            if lost.is_empty() {
                return Outcome::Intact;
            }
            harness.repair_lost();
            harness.check_all();
            harness.close();
            let report = harness.verify().unwrap();
            assert!(!report.is_corrupt(), "{context}, repaired: {} {:?}", report.lost, report.findings);
            harness.open().unwrap_or_else(|e| panic!("{context}, repaired: {e}"));
            assert!(harness.lost.is_empty(), "{context}, repaired: {:?}", harness.lost);
            harness.check_all();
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
            assert_eq!(before, harness.world.files(NODE), "{context}: nothing was changed");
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
    let (mut repaired, mut intact) = (0, 0);
    for (at, (file, offset, len, records)) in all_batches.iter().enumerate() {
        for byte in [0, 9, 70, 100, 130, 150, 194, 300, 512, 520, 580, 700, len - 1, random.below(*len)] {
            let byte = byte.min(len - 1);
            let mut harness = closed_wal(3);
            harness.world.flip_bit(NODE, file, offset + byte);
            let context = format!("{file} batch {at} at {offset} byte {byte} of {len} ({records} records)");
            match recovery_outcome(&mut harness, &context) {
                Outcome::Repaired => {
                    repaired += 1;
                    assert!(*records > 0, "{context}: the batch held no records");
                }
                Outcome::Intact => intact += 1,
                Outcome::Rejected => panic!("{context}: a single flipped bit must not fail recovery"),
            }
        }
    }
    assert!(repaired > 30 && intact > 50, "{repaired} repaired, {intact} intact");
}

/// Flips every single byte of a small WAL with a truncation, hard state, two epochs and several batches of several
/// partitions.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_all_flipped_bytes_is_survived() {
    let all_batches = batches(&mut closed_wal(20));
    let mut outcomes = [0u64; 2];
    for (at, (file, offset, len, _)) in all_batches.iter().enumerate() {
        for byte in (0..*len).skip((at + common::slice()) % common::SLICES).step_by(common::SLICES) {
            let mut harness = closed_wal(20);
            harness.world.flip_bit(NODE, file, offset + byte);
            match recovery_outcome(&mut harness, &format!("batch {at} byte {byte}")) {
                Outcome::Intact => outcomes[0] += 1,
                Outcome::Repaired => outcomes[1] += 1,
                Outcome::Rejected => {
                    panic!("batch {at} byte {byte}: a single flipped byte must not fail recovery")
                }
            }
        }
    }
    assert!(outcomes.iter().all(|n| *n > 30), "{outcomes:?}");
}

#[test]
fn corrupt_entry_is_identified_in_report() {
    let mut harness = closed_wal(4);
    let all_batches = batches(&mut harness);
    let (file, offset, ..) = &all_batches[3];
    harness.world.flip_bit(NODE, file, offset + 230);
    let report = harness.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!(finding.classification, Classification::Corrupt);
    assert_eq!((finding.file.display().to_string(), finding.offset), (file.clone(), *offset));
    assert_eq!((finding.spans[0].partition, finding.spans[0].index), (PartitionId(0), Index(3)));
    let text = finding.to_string();
    for word in
        ["damaged", file, &format!("byte {offset}"), "partition 0 index 3..=3", "partition 1 index 3..=3"]
    {
        assert!(text.contains(word), "`{text}` does not contain `{word}`");
    }
    assert_eq!(harness.lost, [((0, 3), false)].into(), "the intact entries of the batch are retained");
}

/// Two adjacent batches are corrupt. One is zeroed completely, so only the echo of its spans in the next batch
/// identifies its contents.
#[test]
fn adjacent_corrupt_batches_are_distinguished() {
    let mut harness = closed_wal(15);
    let all_batches = batches(&mut harness);
    let (file, first, ..) = &all_batches[2];
    let (_, second, len, _) = &all_batches[3];
    harness.world.flip_bit(NODE, file, first + 230);
    harness.world.write_raw(NODE, file, *second, &vec![0; *len as usize]);
    assert_eq!(recovery_outcome(&mut harness, "two in a row"), Outcome::Repaired);
}

#[test]
fn lost_and_misdirected_batches_are_detected() {
    let mut harness = closed_wal(5);
    let all_batches = batches(&mut harness);
    let (mut corrupt, mut unknown) = (0, 0);
    for at in 1..all_batches.len() - 1 {
        let (file, offset, len, records) = &all_batches[at];
        for other in [None, Some(at - 1), Some(at + 1)] {
            let mut image = vec![0; *len as usize];
            if let Some(other) = other {
                let (file, offset, len, _) = &all_batches[other];
                let bytes = harness.world.read_raw(NODE, file).unwrap();
                let from = &bytes[*offset as usize..][..(*len as usize).min(image.len())];
                image[..from.len()].copy_from_slice(from);
            }
            harness.world.write_raw(NODE, file, *offset, &image);
            let result = harness.verify().unwrap();
            let classifications: Vec<_> = result.findings.iter().map(|f| f.classification).collect();
            if *records > 0 {
                assert!(
                    result.is_corrupt() || classifications == [Classification::Superseded],
                    "batch {at}: {classifications:?}"
                );
                match recovery_outcome(&mut harness, &format!("batch {at}")) {
                    Outcome::Rejected => unknown += 1,
                    Outcome::Repaired | Outcome::Intact => corrupt += 1,
                }
            }
            harness = closed_wal(5);
        }
    }
    // The next batch's echo identifies what a lost batch held, except for the last batch that is known durable in the
    // first WAL epoch.
    assert!(corrupt > 20, "{corrupt} corrupt, {unknown} unknown");
    harness.open().unwrap();
    harness.check_all();
}

#[test]
fn unreadable_pages_count_as_corruption_not_end_of_log() {
    let mut harness = closed_wal(6);
    let all_batches = batches(&mut harness);
    for (at, (file, offset, _, records)) in all_batches.iter().enumerate() {
        if *records == 0 {
            continue;
        }
        let mut harness = closed_wal(6);
        harness.world.make_unreadable(NODE, file, *offset, 4096);
        match harness.open() {
            Ok(report) => {
                assert!(
                    report.findings.iter().any(|f| f.classification == Classification::Corrupt),
                    "batch {at}"
                )
            }
            Err(OpenError::Corrupt(f)) => assert_eq!(f.classification, Classification::Unknown, "batch {at}"),
            other => panic!("batch {at}: {other:?}"),
        }
    }
    // At the tail, two unreadable pages right after the last batch may have held another batch.
    let (file, offset, len, _) = all_batches.last().unwrap();
    harness.world.make_unreadable(NODE, file, offset + len, 8192);
    match harness.open() {
        Err(OpenError::Corrupt(f)) => assert_eq!(f.classification, Classification::Unknown),
        other => panic!("{other:?}"),
    }
}

/// A single unreadable page right after the last batch stems from the file's earlier use, because a complete batch
/// would have a footer after that page. It used to be mistaken for the remains of a batch, so the WAL did not open.
#[test]
fn single_unreadable_page_at_tail_cannot_hide_batch() {
    let mut harness = closed_wal(6);
    let (file, offset, len, _) = batches(&mut harness).last().unwrap().clone();
    harness.world.make_unreadable(NODE, &file, offset + len, 4096);
    assert_eq!(recovery_outcome(&mut harness, "after the last batch"), Outcome::Intact);
    // The smallest possible batch, which was acknowledged, but which no later batch records as durable.
    for page in 0..2 {
        let mut harness = closed_wal(6);
        harness.open().unwrap();
        harness.idle_for(std::time::Duration::from_millis(30));
        harness.append_hard_state(1, 9, 2).unwrap();
        harness.drain();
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
    let next = |harness: &ModelHarness| segments(harness).into_iter().find(|name| *name > file);
    for page in 1..4 {
        let mut harness = closed_wal(6);
        assert!(harness.world.make_unreadable(NODE, &file, offset + len + page * 4096, 4096));
        let next_segment = next(&harness).expect("a prepared segment");
        assert!(harness.world.make_unreadable(NODE, &next_segment, 8192 + page * 4096, 4096));
        assert_eq!(recovery_outcome(&mut harness, &format!("page {page}")), Outcome::Intact);
    }
    // Two unreadable pages may hide the next segment's first and only batch. One page cannot.
    for (pages, expected) in [(1, Outcome::Intact), (2, Outcome::Rejected)] {
        let mut harness = closed_wal(6);
        let next_segment = next(&harness).expect("a prepared segment");
        assert!(harness.world.make_unreadable(NODE, &next_segment, 8192, pages * 4096));
        assert_eq!(recovery_outcome(&mut harness, "the first pages"), expected, "{pages}");
    }
}

/// Only the following batch shows that the WAL had rolled to another segment.
#[test]
fn missing_first_batch_of_segment_is_repaired() {
    let make = || {
        let mut harness = ModelHarness::opened(5, no_checkpoint_options());
        for i in 0..60u8 {
            harness.write(u64::from(i) % 2, &vec![i; 9000]);
        }
        harness.close();
        harness
    };
    let all_batches = batches(&mut make());
    let first_batches: Vec<_> = all_batches.iter().filter(|b| b.1 == 8192).skip(1).cloned().collect();
    assert!(first_batches.len() > 2, "{all_batches:?}");
    for (file, offset, len, _) in first_batches {
        let mut harness = make();
        harness.world.write_raw(NODE, &file, offset, &vec![0; len as usize]);
        assert_eq!(recovery_outcome(&mut harness, &format!("{file}, zeros")), Outcome::Repaired);
        let mut harness = make();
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
    harness.close();
    let file = segments(&harness)[0].clone();
    harness.world.flip_bit(NODE, &file, 20);
    harness.world.flip_bit(NODE, &file, 4096 + 20);
    harness.world.flip_bit(NODE, &file, 8);
    assert!(matches!(harness.open(), Err(OpenError::SegmentHeader { .. })));
}

#[test]
fn missing_segment_is_not_mistaken_for_end_of_log() {
    let make = || {
        let mut harness = ModelHarness::opened(8, no_checkpoint_options());
        harness.write_many(0, 40, 20_000);
        harness.close();
        harness
    };
    let files = segments(&make());
    assert!(files.len() >= 4);
    // Every segment except the last two, which are the newest segment and the one prepared after it.
    for file in &files[..files.len() - 2] {
        let mut harness = make();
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
    let others = [
        Options { node: NodeId(2), ..no_checkpoint_options() },
        Options { shard: ShardId(1), ..no_checkpoint_options() },
        Options { incarnation: Incarnation(99), ..no_checkpoint_options() },
    ];
    for (options, word) in others.into_iter().zip(["node", "shard", "data directory"]) {
        let mut harness = closed_wal(9);
        let original = std::mem::replace(&mut harness.options, options);
        let before = harness.world.files(NODE);
        let error = harness.open().unwrap_err();
        assert!(matches!(&error, OpenError::Foreign { .. }) && error.to_string().contains(word), "{error}");
        assert_eq!(before, harness.world.files(NODE));
        harness.options = original;
        harness.open().unwrap();
    }
}

#[test]
fn newer_format_version_is_neither_corruption_nor_end_of_log() {
    let mut harness = closed_wal(10);
    let all_batches = batches(&mut harness);
    let (file, offset, ..) = all_batches.last().unwrap();
    let mut header = harness.world.read_raw(NODE, file).unwrap()[*offset as usize..][..128].to_vec();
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
    assert_eq!(harness.model[&1].hard_state, (9, 2), "its hard state is retained");
    assert_eq!(harness.model[&0].entries.len(), 2, "its entry is known");
    assert_eq!(harness.lost, [((0, 2), true)].into());
    harness.append_entry(0, &[3; 10]).unwrap(); // the leader's next entry
    harness.drain();
    let report = harness.reopen();
    assert_eq!(
        (report.findings, harness.lost.len()),
        (vec![], 1),
        "the next WAL epoch has a record of the lost entry"
    );
    harness.repair_lost();
    harness.reopen();
    assert!(harness.lost.is_empty());
    harness.check_all();
    // A lost entry that is truncated no longer counts.
    let mut harness = suspect_tail(ModelHarness::new(11, no_checkpoint_options()));
    harness.open().unwrap();
    harness.truncate(0, 1).unwrap();
    harness.write(0, &[4; 10]);
    harness.close();
    assert!(!harness.verify().unwrap().is_corrupt());
    harness.open().unwrap();
    assert!(harness.lost.is_empty());
    harness.check_all();
}

/// Creates a tail that may be either torn or corrupt: the last write has lost a sector in the middle, and was never
/// acknowledged.
fn suspect_tail(mut harness: ModelHarness) -> ModelHarness {
    harness.open().unwrap();
    harness.write(0, &[1; 500]);
    harness.idle_for(Duration::from_millis(20)); // a sync marker records that the batch is durable
    harness.append_entry(0, &[2; 5000]).unwrap();
    harness.append_hard_state(1, 9, 2).unwrap();
    harness.flush();
    harness.poll(tidelog_io::Wait::Forever);
    harness.acked = 2;
    harness.world.kill(NODE);
    let (file, offset, _, _) = batches(&mut harness).last().unwrap().clone();
    harness.world.write_raw(NODE, &file, offset + 1024, &[0; 512]);
    harness
}

/// Only the partition knows whether it has other voters, so the WAL truncates nothing.
#[test]
fn suspect_tail_is_quarantined_and_left_to_its_partitions() {
    let mut harness = suspect_tail(ModelHarness::new(11, no_checkpoint_options()));
    let (file, offset, _, _) = batches(&mut harness).last().unwrap().clone();
    let header = harness.world.read_raw(NODE, &file).unwrap()[offset as usize..][..128].to_vec();
    let header = tidelog_wal::format::BatchHeader::decode(&header).unwrap();
    let offset = offset + u64::from(header.total_len);
    let torn = harness.world.read_raw(NODE, &file).unwrap()[offset as usize..][..8192].to_vec();
    let report = harness.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!((finding.classification, finding.offset), (Classification::Suspect, offset));
    let copy = finding.quarantined.as_ref().expect("the tail is quarantined");
    assert_eq!(harness.world.read_raw(NODE, copy).unwrap()[..8192], torn);
    assert_eq!(harness.model[&1].hard_state, (9, 2), "its hard state is retained");
    assert_eq!(harness.crash_and_reopen().findings, [], "the tail is reported only once");
    assert_eq!(harness.lost, [((0, 2), true)].into(), "the entry stays suspect until its partition decides");
    harness.truncate(0, 1).unwrap();
    harness.write(0, &[3; 10]);
    harness.reopen();
    assert!(harness.lost.is_empty() && harness.check_all());
}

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
        harness.acked = harness.ops.len() - 1;
        harness.world.kill(NODE);
        let (file, offset, _, _) = batches(&mut harness).last().unwrap().clone();
        harness.world.write_raw(NODE, &file, offset + 1024, &[0; 512]);
    }
    harness.open().unwrap();
    let quarantined = harness.world.files(NODE).iter().filter(|f| f.0.contains("quarantine")).count();
    assert_eq!(quarantined, 16);
}

#[test]
fn read_never_returns_corrupt_data() {
    let mut harness = closed_wal(13);
    harness.options.cache_bytes_max = 0;
    harness.open().unwrap();
    let all_batches = batches(&mut closed_wal(13));
    let (file, offset, ..) = &all_batches[4];
    harness.world.flip_bit(NODE, file, offset + 230);
    let error = harness.read(0, 4, 4, 1 << 20).unwrap_err();
    match &error {
        ReadError::Corrupt { file: reported_file, partition, index, offset: at, .. } => {
            assert_eq!(&reported_file.display().to_string(), file);
            assert_eq!((*partition, *index), (PartitionId(0), Index(4)));
            assert!((*offset..offset + 8192).contains(at));
        }
        e => panic!("{e}"),
    }
    // Its neighbours are fine.
    for index in [3, 5] {
        let range = harness.read(0, index, index, 1 << 20).unwrap();
        harness.check_records(0, &range);
    }
}

#[test]
fn walk_reports_all_segments_batches_and_records() {
    let mut harness = closed_wal(14);
    let (mut segments, mut records, mut ends) = (0, Vec::new(), Vec::new());
    let report = harness.walk(|item| match item {
        Item::Segment { .. } => segments += 1,
        Item::Batch { header, footer, .. } => {
            ends.push(header.end());
            assert_eq!(footer.map(|f| f.batch_seq), Some(header.batch_seq));
        }
        Item::Record { header, payload, lsn, .. } => {
            assert_eq!(header.payload_len as usize, payload.len());
            records.push((lsn, header.partition, header.index));
        }
        Item::Summary { .. } | Item::SortedSegment { .. } => {}
        Item::Invalid(f) => panic!("{f}"),
    });
    assert_eq!(report.segments, segments);
    assert_eq!(report.epoch, 2);
    assert!(ends.windows(2).all(|w| w[0] < w[1]) && records.windows(2).all(|w| w[0].0 < w[1].0));
    assert!(!report.is_corrupt());
    for (&partition, state) in &harness.model {
        let end = report.partitions[&PartitionId(partition)];
        assert_eq!(end.last, state.last());
        assert_eq!((end.generation.0, end.vote.map_or(0, |v| v.0)), state.hard_state);
        assert_eq!(end.first, Index(1));
    }
    assert!(ends[0] > Lsn(0));
}

/// The payload of a snapshot point is lost, but the spans of its batch still record where the log begins. Later entries
/// survive this recovery and the next.
#[test]
fn corrupt_snapshot_point_still_determines_log_start() {
    for keeps_entries in [false, true] {
        let mut harness = ModelHarness::opened(4, no_checkpoint_options());
        harness.append_entry(0, &[1; 200]).unwrap();
        harness.write(0, &[2; 200]);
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
                let at = batch.windows(64).position(|window| window == [7; 64])?;
                Some((file.clone(), offset + at as u64))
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
            assert_eq!(state.entries.last().map(|entry| entry.1.len()), Some(200));
            assert!(harness.lost.is_empty(), "{:?}", harness.lost);
            harness.close();
        }
    }
}
