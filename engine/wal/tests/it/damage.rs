//! Damage is distinguished from torn tails, reported and never served. Harmless damage is survived.

use crate::common;
use crate::common::{NODE, Rig, segments, whole};
use std::time::Duration;
use tidelog_io::{Foreground, Op};
use tidelog_sim::Random;
use tidelog_types::{Incarnation, Index, Lsn, NodeId, PartitionId, RecordKind, ShardId};
use tidelog_wal::inspect::Item;
use tidelog_wal::{OpenError, Options, ReadError, Verdict};

/// A closed WAL with several batches of two partitions, a truncation and a second epoch.
fn closed_wal(seed: u64) -> Rig {
    let mut rig = Rig::opened(seed, whole());
    for i in 0..6u8 {
        rig.entry(0, &vec![i; 100 + 300 * i as usize]).unwrap();
        rig.write(1, &[i; 10]);
    }
    rig.hard_state(1, 5, 3).unwrap();
    rig.truncate(1, 4).unwrap();
    rig.drain();
    rig.mark(0, 3);
    rig.rest(Duration::from_millis(130));
    rig.reopen();
    for i in 0..3u8 {
        rig.records(1, &[(2 + u64::from(i), vec![i; 3000]), (3 + u64::from(i), vec![i; 70])]).unwrap();
        rig.drain();
    }
    rig.close();
    rig
}

/// (file, offset, length, spans that matter) of every batch.
fn batches(rig: &mut Rig) -> Vec<(String, u64, u64, usize)> {
    let mut found = Vec::new();
    rig.walk(|item| {
        if let Item::Batch { file, offset, header, footer } = item {
            let own = footer.map_or(0, |f| f.own.iter().filter(|s| s.kind != RecordKind::HighWater).count());
            found.push((file.display().to_string(), offset, u64::from(header.total_len), own));
        }
    });
    found
}

/// The outcome of opening a damaged WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    /// Everything is there.
    Whole,
    /// The WAL opened, every entry was there or known to be lost, and the repair restored everything.
    Healed,
    /// The opening failed, named a file, and changed nothing.
    Refused,
}

/// Opens a damaged WAL, returns the outcome, and checks that `verify` agrees.
fn outcome(rig: &mut Rig, what: &str) -> Outcome {
    let before = rig.world.files(NODE);
    let report = rig.verify();
    let result = rig.open(); // compares with the model if it opens
    match &result {
        Ok(_) => {
            let report = report.unwrap_or_else(|e| panic!("{what}: opens, but verify says {e}"));
            assert_eq!(report.lost, rig.lost.len() as u64, "{what}: {:?} {:?}", report.findings, rig.lost);
            assert!(report.stopped.is_none(), "{what}: {:?}", report.stopped);
            rig.check_all();
            // Reopening before any repair gives the same lost entries. Those known only from an echo are suspect now,
            // which counts the same.
            let keys = |rig: &Rig| rig.lost.keys().copied().collect::<Vec<_>>();
            let lost = keys(rig);
            rig.close();
            rig.open().unwrap_or_else(|e| panic!("{what}, again: {e}"));
            assert_eq!(keys(rig), lost, "{what}, again");
            if lost.is_empty() {
                return Outcome::Whole;
            }
            rig.heal();
            rig.check_all();
            rig.close();
            let report = rig.verify().unwrap();
            assert!(!report.is_damaged(), "{what}, healed: {} {:?}", report.lost, report.findings);
            rig.open().unwrap_or_else(|e| panic!("{what}, healed: {e}"));
            assert!(rig.lost.is_empty(), "{what}, healed: {:?}", rig.lost);
            rig.check_all();
            Outcome::Healed
        }
        Err(e) => {
            if let Ok(report) = report {
                assert!(report.is_damaged(), "{what}: {e}, but verify is content");
            }
            assert!(
                matches!(e, OpenError::Damaged(_) | OpenError::Lost { .. } | OpenError::SegmentHeader { .. }),
                "{what}: {e}"
            );
            assert!(e.to_string().contains(".wal"), "{e} names a file");
            assert_eq!(before, rig.world.files(NODE), "{what}: nothing was changed");
            Outcome::Refused
        }
    }
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn flipped_bits_are_named_and_healed() {
    let mut rig = closed_wal(3);
    let list = batches(&mut rig);
    assert!(list.len() > 12);
    let mut random = Random::new(1);
    let (mut healed, mut whole) = (0, 0);
    for (at, (file, offset, len, records)) in list.iter().enumerate() {
        for place in [0, 9, 70, 100, 130, 150, 194, 300, 512, 520, 580, 700, len - 1, random.below(*len)] {
            let place = place.min(len - 1);
            let mut rig = closed_wal(3);
            rig.world.flip(NODE, file, offset + place);
            let what = format!("{file} batch {at} at {offset} byte {place} of {len} ({records} records)");
            match outcome(&mut rig, &what) {
                Outcome::Healed => {
                    healed += 1;
                    assert!(*records > 0, "{what}: nothing was in it");
                }
                Outcome::Whole => whole += 1,
                Outcome::Refused => panic!("{what}: one flipped bit is never too much"),
            }
        }
    }
    assert!(healed > 30 && whole > 50, "{healed} healed, {whole} whole");
}

/// Flips every single byte of a small WAL with a truncation, hard state, two epochs and several batches of several
/// partitions.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_slice_of_all_flipped_bytes_is_survived() {
    let list = batches(&mut closed_wal(20));
    let mut seen = [0u64; 2];
    for (at, (file, offset, len, _)) in list.iter().enumerate() {
        for place in (0..*len).skip((at + common::slice()) % common::SLICES).step_by(common::SLICES) {
            let mut rig = closed_wal(20);
            rig.world.flip(NODE, file, offset + place);
            match outcome(&mut rig, &format!("batch {at} byte {place}")) {
                Outcome::Whole => seen[0] += 1,
                Outcome::Healed => seen[1] += 1,
                Outcome::Refused => panic!("batch {at} byte {place}: one flipped byte is never too much"),
            }
        }
    }
    assert!(seen.iter().all(|n| *n > 30), "{seen:?}");
}

#[test]
fn a_damaged_entry_is_named() {
    let mut rig = closed_wal(4);
    let list = batches(&mut rig);
    let (file, offset, ..) = &list[3];
    rig.world.flip(NODE, file, offset + 230);
    let report = rig.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!(finding.verdict, Verdict::Damaged);
    assert_eq!((finding.file.display().to_string(), finding.offset), (file.clone(), *offset));
    assert_eq!((finding.spans[0].partition, finding.spans[0].a), (PartitionId(0), Index(3)));
    let text = finding.to_string();
    for word in
        ["damaged", file, &format!("byte {offset}"), "partition 0 index 3..=3", "partition 1 index 3..=3"]
    {
        assert!(text.contains(word), "`{text}` lacks `{word}`");
    }
    assert_eq!(rig.lost, [((0, 3), false)].into(), "what is good of it is kept");
}

/// Two adjacent damaged batches. One is zeroed completely, and only its echo names its contents.
#[test]
fn damage_beside_damage_is_told_apart() {
    let mut rig = closed_wal(15);
    let list = batches(&mut rig);
    let (file, first, ..) = &list[2];
    let (_, second, len, _) = &list[3];
    rig.world.flip(NODE, file, first + 230);
    rig.world.write_raw(NODE, file, *second, &vec![0; *len as usize]);
    assert_eq!(outcome(&mut rig, "two in a row"), Outcome::Healed);
}

#[test]
fn lost_and_misdirected_batches_are_noticed() {
    let mut rig = closed_wal(5);
    let list = batches(&mut rig);
    let (mut damaged, mut unknown) = (0, 0);
    for at in 1..list.len() - 1 {
        let (file, offset, len, records) = &list[at];
        for other in [None, Some(at - 1), Some(at + 1)] {
            let mut image = vec![0; *len as usize];
            if let Some(other) = other {
                let (file, offset, len, _) = &list[other];
                let bytes = rig.world.read_raw(NODE, file).unwrap();
                let from = &bytes[*offset as usize..][..(*len as usize).min(image.len())];
                image[..from.len()].copy_from_slice(from);
            }
            rig.world.write_raw(NODE, file, *offset, &image);
            let result = rig.verify().unwrap();
            let verdicts: Vec<_> = result.findings.iter().map(|f| f.verdict).collect();
            if *records > 0 {
                assert!(result.is_damaged() || verdicts == [Verdict::Superseded], "batch {at}: {verdicts:?}");
                match outcome(&mut rig, &format!("batch {at}")) {
                    Outcome::Refused => unknown += 1,
                    Outcome::Healed | Outcome::Whole => damaged += 1,
                }
            }
            rig = closed_wal(5);
        }
    }
    // The echo names what a lost batch held, except for the last one of the first epoch's proven part.
    assert!(damaged > 20, "{damaged} damaged, {unknown} unknown");
    rig.open().unwrap();
    rig.check_all();
}

#[test]
fn unreadable_pages_are_damage_and_never_an_end() {
    let mut rig = closed_wal(6);
    let list = batches(&mut rig);
    for (at, (file, offset, _, records)) in list.iter().enumerate() {
        if *records == 0 {
            continue;
        }
        let mut rig = closed_wal(6);
        rig.world.make_unreadable(NODE, file, *offset, 4096);
        match rig.open() {
            Ok(report) => {
                assert!(report.findings.iter().any(|f| f.verdict == Verdict::Damaged), "batch {at}")
            }
            Err(OpenError::Damaged(f)) => assert_eq!(f.verdict, Verdict::Unknown, "batch {at}"),
            other => panic!("batch {at}: {other:?}"),
        }
    }
    // The tail: two unreadable pages right behind the last batch may have held another one.
    let (file, offset, len, _) = list.last().unwrap();
    rig.world.make_unreadable(NODE, file, offset + len, 8192);
    match rig.open() {
        Err(OpenError::Damaged(f)) => assert_eq!(f.verdict, Verdict::Unknown),
        other => panic!("{other:?}"),
    }
}

/// An unreadable page right after the last batch stems from the file's earlier use, because a complete batch would have
/// a footer after it. It was once taken for the remains of a batch, and the WAL did not open.
#[test]
fn one_unreadable_page_at_the_logs_end_is_not_all_that_is_left_of_a_batch() {
    let mut rig = closed_wal(6);
    let (file, offset, len, _) = batches(&mut rig).last().unwrap().clone();
    rig.world.make_unreadable(NODE, &file, offset + len, 4096);
    assert_eq!(outcome(&mut rig, "behind the last batch"), Outcome::Whole);
    // The smallest possible batch, acknowledged but not proven by anything after it.
    for page in 0..2 {
        let mut rig = closed_wal(6);
        rig.open().unwrap();
        rig.rest(std::time::Duration::from_millis(30));
        rig.hard_state(1, 9, 2).unwrap();
        rig.drain();
        let told = rig.part(1).hard_state;
        rig.world.kill(NODE);
        rig.wal = None;
        let (file, offset, len, _) = batches(&mut rig).last().unwrap().clone();
        assert_eq!(len, 8192, "the footer has a page of its own");
        rig.world.make_unreadable(NODE, &file, offset + page * 4096, 4096);
        // Either its footer tells of it, or the records are whole.
        rig.open().unwrap();
        assert_eq!(rig.part(1).hard_state, told, "page {page}");
    }
}

/// A recycled file may have unreadable pages that the WAL has not reached yet.
#[test]
fn a_page_that_no_batch_begins_in_is_no_reason_not_to_open() {
    let (file, offset, len, _) = batches(&mut closed_wal(6)).last().unwrap().clone();
    let next = |rig: &Rig| segments(rig).into_iter().find(|name| *name > file);
    for page in 1..4 {
        let mut rig = closed_wal(6);
        assert!(rig.world.make_unreadable(NODE, &file, offset + len + page * 4096, 4096));
        let behind = next(&rig).expect("a segment that is ready");
        assert!(rig.world.make_unreadable(NODE, &behind, 8192 + page * 4096, 4096));
        assert_eq!(outcome(&mut rig, &format!("page {page}")), Outcome::Whole);
    }
    // Two unreadable pages may hide the next segment's first and only batch. One page cannot.
    for (pages, expected) in [(1, Outcome::Whole), (2, Outcome::Refused)] {
        let mut rig = closed_wal(6);
        let behind = next(&rig).expect("a segment that is ready");
        assert!(rig.world.make_unreadable(NODE, &behind, 8192, pages * 4096));
        assert_eq!(outcome(&mut rig, "the first pages"), expected, "{pages}");
    }
}

/// Only the following batch shows that the WAL had rolled to another segment.
#[test]
fn the_first_batch_of_a_segment_that_is_not_there_at_all() {
    let make = || {
        let mut rig = Rig::opened(5, whole());
        for i in 0..60u8 {
            rig.write(u64::from(i) % 2, &vec![i; 9000]);
        }
        rig.close();
        rig
    };
    let list = batches(&mut make());
    let firsts: Vec<_> = list.iter().filter(|b| b.1 == 8192).skip(1).cloned().collect();
    assert!(firsts.len() > 2, "{list:?}");
    for (file, offset, len, _) in firsts {
        let mut rig = make();
        rig.world.write_raw(NODE, &file, offset, &vec![0; len as usize]);
        assert_eq!(outcome(&mut rig, &format!("{file}, zeros")), Outcome::Healed);
        let mut rig = make();
        rig.world.make_unreadable(NODE, &file, offset, 4096);
        assert_eq!(outcome(&mut rig, &format!("{file}, unreadable")), Outcome::Healed);
    }
}

#[test]
fn one_copy_of_a_segment_header_is_enough() {
    let mut rig = closed_wal(7);
    let file = segments(&rig)[0].clone();
    rig.world.flip(NODE, &file, 20);
    assert_eq!(outcome(&mut rig, "first copy"), Outcome::Whole);
    rig.close();
    let file = segments(&rig)[0].clone();
    rig.world.flip(NODE, &file, 20);
    rig.world.flip(NODE, &file, 4096 + 20);
    rig.world.flip(NODE, &file, 8);
    assert!(matches!(rig.open(), Err(OpenError::SegmentHeader { .. })));
}

#[test]
fn a_missing_segment_is_no_end() {
    let make = || {
        let mut rig = Rig::opened(8, whole());
        rig.write_many(0, 40, 20_000);
        rig.close();
        rig
    };
    let files = segments(&make());
    assert!(files.len() >= 4);
    // All but the last two, which are the newest one and the one prepared after it.
    for file in &files[..files.len() - 2] {
        let mut rig = make();
        Foreground::new(&mut rig.boot()).run(Op::Remove { path: file.into() }).unwrap();
        let error = rig.open().unwrap_err();
        assert!(
            matches!(error, OpenError::Missing { .. } | OpenError::Lost { .. } | OpenError::Damaged(_)),
            "{file}: {error}"
        );
    }
}

#[test]
fn files_of_others_are_refused() {
    let others = [
        Options { node: NodeId(2), ..whole() },
        Options { shard: ShardId(1), ..whole() },
        Options { store: Incarnation(99), ..whole() },
    ];
    for (options, word) in others.into_iter().zip(["node", "shard", "data directory"]) {
        let mut rig = closed_wal(9);
        let mine = std::mem::replace(&mut rig.options, options);
        let before = rig.world.files(NODE);
        let error = rig.open().unwrap_err();
        assert!(matches!(&error, OpenError::Foreign { .. }) && error.to_string().contains(word), "{error}");
        assert_eq!(before, rig.world.files(NODE));
        rig.options = mine;
        rig.open().unwrap();
    }
}

#[test]
fn a_newer_version_is_neither_damage_nor_an_end() {
    let mut rig = closed_wal(10);
    let list = batches(&mut rig);
    let (file, offset, ..) = list.last().unwrap();
    let mut header = rig.world.read_raw(NODE, file).unwrap()[*offset as usize..][..128].to_vec();
    header[8] = 2;
    let crc = crc32c::crc32c(&header[8..]);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    rig.world.write_raw(NODE, file, *offset, &header);
    let error = rig.open().unwrap_err();
    assert!(matches!(&error, OpenError::Newer { .. }), "{error}");
}

#[test]
fn a_suspect_tail_of_a_quorum_member_is_kept_as_lost() {
    let mut rig = suspect_tail(Rig::new(11, whole()));
    let report = rig.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!(finding.verdict, Verdict::Suspect);
    assert!(finding.quarantined.is_some());
    assert_eq!(rig.now[&1].hard_state, (9, 2), "its hard state is kept");
    assert_eq!(rig.now[&0].entries.len(), 2, "its entry is known");
    assert_eq!(rig.lost, [((0, 2), true)].into());
    rig.entry(0, &[3; 10]).unwrap(); // the leader's next entry
    rig.drain();
    let report = rig.reopen();
    assert_eq!((report.findings, rig.lost.len()), (vec![], 1), "the next epoch knows it by a record");
    rig.heal();
    rig.reopen();
    assert!(rig.lost.is_empty());
    rig.check_all();
    // A lost entry that is truncated no longer counts.
    let mut rig = suspect_tail(Rig::new(11, whole()));
    rig.open().unwrap();
    rig.truncate(0, 1).unwrap();
    rig.write(0, &[4; 10]);
    rig.close();
    assert!(!rig.verify().unwrap().is_damaged());
    rig.open().unwrap();
    assert!(rig.lost.is_empty());
    rig.check_all();
}

/// A tail that may be torn or damaged: the last write has lost a sector in the middle,
/// and was never acknowledged.
fn suspect_tail(mut rig: Rig) -> Rig {
    rig.open().unwrap();
    rig.write(0, &[1; 500]);
    rig.rest(Duration::from_millis(20)); // a sync marker proves it
    rig.entry(0, &[2; 5000]).unwrap();
    rig.hard_state(1, 9, 2).unwrap();
    rig.flush();
    rig.poll(tidelog_io::Wait::Forever);
    rig.acked = 2;
    rig.world.kill(NODE);
    let (file, offset, _, _) = batches(&mut rig).last().unwrap().clone();
    rig.world.write_raw(NODE, &file, offset + 1024, &[0; 512]);
    rig
}

/// Only the partition knows whether it has other voters, so the WAL truncates nothing.
#[test]
fn a_suspect_tail_is_set_aside_and_left_to_its_partitions() {
    let mut rig = suspect_tail(Rig::new(11, whole()));
    let (file, offset, _, _) = batches(&mut rig).last().unwrap().clone();
    let header = rig.world.read_raw(NODE, &file).unwrap()[offset as usize..][..128].to_vec();
    let header = tidelog_wal::format::BatchHeader::decode(&header).unwrap();
    let offset = offset + u64::from(header.total_len);
    let torn = rig.world.read_raw(NODE, &file).unwrap()[offset as usize..][..8192].to_vec();
    let report = rig.open().unwrap();
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!((finding.verdict, finding.offset), (Verdict::Suspect, offset));
    let copy = finding.quarantined.as_ref().expect("set aside");
    assert_eq!(rig.world.read_raw(NODE, copy).unwrap()[..8192], torn);
    assert_eq!(rig.now[&1].hard_state, (9, 2), "its hard state is kept");
    assert_eq!(rig.crash_and_reopen().findings, [], "judged once");
    assert_eq!(rig.lost, [((0, 2), true)].into(), "the entry stays suspect until its partition decides");
    rig.truncate(0, 1).unwrap();
    rig.write(0, &[3; 10]);
    rig.reopen();
    assert!(rig.lost.is_empty() && rig.check_all());
}

#[test]
fn the_quarantine_is_bounded() {
    let mut rig = Rig::new(12, whole());
    for _ in 0..20 {
        rig.open().unwrap();
        rig.write(0, &[1; 500]);
        rig.rest(Duration::from_millis(20));
        rig.entry(0, &[2; 5000]).unwrap();
        rig.flush();
        rig.poll(tidelog_io::Wait::Forever);
        rig.acked = rig.acts.len() - 1;
        rig.world.kill(NODE);
        let (file, offset, _, _) = batches(&mut rig).last().unwrap().clone();
        rig.world.write_raw(NODE, &file, offset + 1024, &[0; 512]);
    }
    rig.open().unwrap();
    let kept = rig.world.files(NODE).iter().filter(|f| f.0.contains("quarantine")).count();
    assert_eq!(kept, 16);
}

#[test]
fn a_read_never_serves_damage() {
    let mut rig = closed_wal(13);
    rig.options.cache_bytes_max = 0;
    rig.open().unwrap();
    let list = batches(&mut closed_wal(13));
    let (file, offset, ..) = &list[4];
    rig.world.flip(NODE, file, offset + 230);
    let error = rig.read(0, 4, 4, 1 << 20).unwrap_err();
    match &error {
        ReadError::Damaged { file: named, partition, index, offset: at, .. } => {
            assert_eq!(&named.display().to_string(), file);
            assert_eq!((*partition, *index), (PartitionId(0), Index(4)));
            assert!((*offset..offset + 8192).contains(at));
        }
        e => panic!("{e}"),
    }
    // Its neighbours are fine.
    for index in [3, 5] {
        let run = rig.read(0, index, index, 1 << 20).unwrap();
        rig.check_run(0, &run);
    }
}

#[test]
fn a_walk_shows_what_is_there() {
    let mut rig = closed_wal(14);
    let (mut segments, mut records, mut ends) = (0, Vec::new(), Vec::new());
    let report = rig.walk(|item| match item {
        Item::Segment { .. } => segments += 1,
        Item::Batch { header, footer, .. } => {
            ends.push(header.end());
            assert_eq!(footer.map(|f| f.batch_seq), Some(header.batch_seq));
        }
        Item::Record { header, payload, lsn, .. } => {
            assert_eq!(header.payload_len as usize, payload.len());
            records.push((lsn, header.partition, header.index));
        }
        Item::Summary { .. } | Item::SortedFile { .. } => {}
        Item::Bad(f) => panic!("{f}"),
    });
    assert_eq!(report.segments, segments);
    assert_eq!(report.epoch, 2);
    assert!(ends.windows(2).all(|w| w[0] < w[1]) && records.windows(2).all(|w| w[0].0 < w[1].0));
    assert!(!report.is_damaged());
    for (&partition, part) in &rig.now {
        let end = report.partitions[&PartitionId(partition)];
        assert_eq!(end.last, part.last());
        assert_eq!((end.generation.0, end.vote.map_or(0, |v| v.0)), part.hard_state);
        assert_eq!(end.first, Index(1));
    }
    assert!(ends[0] > Lsn(0));
}

/// The payload of a base is lost, but the spans of its batch still say where the log begins. Later entries survive this
/// opening and the next.
#[test]
fn a_base_that_is_damaged_still_says_where_the_log_begins() {
    for keeps in [false, true] {
        let mut rig = Rig::opened(4, whole());
        rig.entry(0, &[1; 200]).unwrap();
        rig.write(0, &[2; 200]);
        rig.begin(0, if keeps { 1 } else { 40 }, keeps, &[7; 900]).unwrap();
        rig.write(0, &[3; 200]);
        rig.write(0, &[4; 200]);
        rig.close();
        let list = batches(&mut rig);
        let (file, offset) = list
            .iter()
            .find_map(|(file, offset, len, _)| {
                let bytes = rig.world.durable_contents(NODE, file)?;
                let batch = &bytes[*offset as usize..(offset + len) as usize];
                let at = batch.windows(64).position(|window| window == [7; 64])?;
                Some((file.clone(), offset + at as u64))
            })
            .expect("the base is on the disk");
        rig.world.flip(NODE, &file, offset + 100);
        for _ in 0..2 {
            rig.open().unwrap();
            let part = &rig.now[&0];
            assert_eq!((part.base.len(), part.low), (0, if keeps { 2 } else { 41 }));
            assert_eq!(part.entries.last().map(|entry| entry.1.len()), Some(200));
            assert!(rig.lost.is_empty(), "{:?}", rig.lost);
            rig.close();
        }
    }
}
