//! Rereads a disk from scratch at the end of a run, and compares its files with the model that the checkers built while
//! the disk was being written.
//!
//! The reader is written from `docs/internals/formats` and is simpler than WAL recovery: it accepts every intact batch
//! that is at the position given in its header, regardless of any corruption around it. An entry that is in no batch
//! must be in a sorted segment.

use super::disk::DiskChecker;
use super::violation::{CheckResult, ensure};
use super::{EntryKey, read_segment_header, wal_reader};
use crate::wal_reader::{Batch, Item, kind};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_sim::World;

/// Compares a disk's files with its model. Every live entry must have an intact copy, unless `lost` lists it as (node,
/// partition, index), and no hard state may be newer than the model's.
pub(crate) fn compare(
    world: &World,
    (id, shard): (u64, u32),
    disk: &DiskChecker,
    lost: &[(u64, u64, u64)],
) -> CheckResult {
    // The generation and hash of each entry in the batches, by partition and index.
    let mut entries: BTreeMap<(u64, u64), (u64, u64)> = BTreeMap::new();
    let mut hard_states = BTreeMap::new();
    for batch in batches(world, id, shard) {
        let mut remaining_copies = 0;
        for record in batch.records {
            let is_moved_copy = remaining_copies > 0 && record.kind < kind::FIRST_CONTROL;
            remaining_copies -= u64::from(is_moved_copy);
            let key = (record.partition, record.index);
            match record.kind {
                kind::MOVED => remaining_copies = record.index,
                kind::HARD_STATE => {
                    hard_states.insert(record.partition, (record.generation, record.index));
                }
                kind::TRUNCATE => {
                    let truncated = (record.partition, record.index + 1)..=(record.partition, u64::MAX);
                    entries.extract_if(truncated, |_, _| true).for_each(drop);
                }
                kind::JOINED | kind::LEFT | kind::SNAPSHOT_POINT => {
                    entries.retain(|(partition, _), _| *partition != record.partition)
                }
                // A moved copy replaces an original that this reader did not find.
                k if k < kind::FIRST_CONTROL => drop(entries.insert(key, (record.generation, record.hash))),
                _ => {}
            }
        }
    }
    let sorted = sorted_entries(world, id, shard);
    for (partition, log) in disk.logs().filter(|(_, log)| !log.dropped) {
        for (index, expected) in
            log.live_entries().filter(|(index, _)| !lost.contains(&(id, partition, *index)))
        {
            let found = entries.get(&(partition, index)).copied();
            let is_sorted = sorted.contains(&(partition, index, expected.hash));
            ensure(8, is_sorted || found == Some((expected.generation, expected.hash)), || {
                format!(
                    "node {id} partition {partition}: entry {index} of generation {} became durable; its batches hold {found:?}, the log is {} ..= {}",
                    expected.generation,
                    log.low_water,
                    log.last()
                )
            })?;
        }
        let newest_hard_state = hard_states.get(&partition).copied().unwrap_or(log.hard_state);
        // Segments are released in any order, so the files may be left with an older hard state and a checkpoint.
        let is_batch_released = || {
            !disk.has_batch(log.hard_state_lsn)
                || wal_reader::segment_file(world, (id, shard), log.hard_state_lsn).is_none()
        };
        ensure(
            2,
            newest_hard_state == log.hard_state || newest_hard_state < log.hard_state && is_batch_released(),
            || {
                format!(
                    "node {id} partition {partition}: the last hard state of its files is {newest_hard_state:?}, {:?} became durable",
                    log.hard_state
                )
            },
        )?;
    }
    Ok(())
}

/// Returns the entries of all sorted segments.
fn sorted_entries(world: &World, id: u64, shard: u32) -> BTreeSet<EntryKey> {
    let records = |(path, _): (String, u64)| {
        let position = wal_reader::sorted_position(&path)?;
        Some(wal_reader::sorted_records(&world.durable_contents(id, &path)?, position))
    };
    let all_records = wal_reader::files_of(world, id, shard).into_iter().filter_map(records).flatten();
    all_records.map(|(_, record)| (record.partition, record.index, record.hash)).collect()
}

/// Returns the batches of the WAL, in order.
fn batches(world: &World, id: u64, shard: u32) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let mut prev_epoch_ends: BTreeMap<u64, u64> = BTreeMap::new();
    for (path, _) in wal_reader::files_of(world, id, shard) {
        let header = wal_reader::segment_base(&path).and_then(|_| read_segment_header(world, id, &path));
        let (Some(header), Some(bytes)) = (header, world.durable_contents(id, &path)) else { continue };
        prev_epoch_ends.insert(header.epoch, header.prev_epoch_end);
        for (offset, item) in wal_reader::items_at(&bytes) {
            if let Item::Batch(batch) = item
                && batch.epoch == header.epoch
                && batch.lsn == header.base + offset as u64
            {
                batches.push(batch);
            }
        }
    }
    // Each opening of the WAL begins an epoch, which counts only once its recovery has finished. The segment with the
    // last batch of that recovery may have been released, so any later batch of the epoch serves as evidence too.
    let used_epochs: BTreeSet<u64> =
        batches.iter().filter(|batch| batch.in_use).map(|batch| batch.epoch).collect();
    // A batch of an older epoch is valid only if every later epoch retained it.
    batches.retain(|batch| {
        let mut later_epoch_ends =
            prev_epoch_ends.range(batch.epoch + 1..).filter(|(epoch, _)| used_epochs.contains(epoch));
        used_epochs.contains(&batch.epoch) && later_epoch_ends.all(|(_, end)| batch.lsn < *end)
    });
    batches.sort_by_key(|batch| (batch.epoch, batch.lsn));
    batches
}
