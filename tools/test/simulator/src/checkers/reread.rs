//! A reader without earlier knowledge. At the end of a run it compares the files of a disk with the data that
//! the checkers followed while it was written.
//!
//! It is written from `docs/formats` and is simpler than recovery: it takes every whole batch at its stated
//! place, whatever damage surrounds it. An entry that is in no batch must be in a sorted file.

use super::disk::DiskChecker;
use super::violation::{Verdict, ensure};
use super::{EntryKey, platter, segment};
use crate::platter::{Batch, Item, kind};
use crate::rot;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_sim::World;

/// Compares a disk's files with its model. Every live entry must have an intact copy, and no hard state may be newer
/// than the model's.
pub(crate) fn compare(
    world: &World,
    (id, shard): (u64, u32),
    disk: &DiskChecker,
    lost: &[(u64, u64, u64)],
) -> Verdict {
    let mut entries: BTreeMap<(u64, u64), (u64, u64)> = BTreeMap::new();
    let mut hard_states = BTreeMap::new();
    for batch in batches(world, id, shard) {
        let mut copies = 0;
        for record in batch.records {
            let moved = copies > 0 && record.kind < kind::ENTRIES;
            copies -= u64::from(moved);
            let key = (record.partition, record.index);
            match record.kind {
                kind::MOVED => copies = record.index,
                kind::HARD_STATE => {
                    hard_states.insert(record.partition, (record.generation, record.index));
                }
                kind::TRUNCATE => {
                    let truncated = (record.partition, record.index + 1)..=(record.partition, u64::MAX);
                    entries.extract_if(truncated, |_, _| true).for_each(drop);
                }
                kind::JOINED | kind::LEFT | kind::BASE => {
                    entries.retain(|(partition, _), _| *partition != record.partition)
                }
                // A moved copy stands in for an original that this reader did not find.
                k if k < kind::ENTRIES => drop(entries.insert(key, (record.generation, record.hash))),
                _ => {}
            }
        }
    }
    let sorted = sorted_entries(world, id, shard);
    for (partition, log) in disk.logs().filter(|(_, log)| !log.forgotten) {
        for (index, followed) in log.live().filter(|(index, _)| !lost.contains(&(id, partition, *index))) {
            let found = entries.get(&(partition, index)).copied();
            let is_sorted = sorted.contains(&(partition, index, followed.hash));
            ensure(8, is_sorted || found == Some((followed.generation, followed.hash)), || {
                format!(
                    "node {id} partition {partition}: entry {index} of generation {} became durable; its batches hold {found:?}, the log is {} ..= {}",
                    followed.generation,
                    log.low_water,
                    log.last()
                )
            })?;
        }
        let newest = hard_states.get(&partition).copied().unwrap_or(log.hard_state);
        // Segments are released in any order, so the files may be left with an older hard state and a checkpoint.
        let released =
            || !disk.has_batch(log.promised_in) || rot::file(world, (id, shard), log.promised_in).is_none();
        ensure(2, newest == log.hard_state || newest < log.hard_state && released(), || {
            format!(
                "node {id} partition {partition}: the last hard state of its files is {newest:?}, {:?} became durable",
                log.hard_state
            )
        })?;
    }
    Ok(())
}

/// Returns the entries of all sorted files.
fn sorted_entries(world: &World, id: u64, shard: u32) -> BTreeSet<EntryKey> {
    let records = |(path, _): (String, u64)| {
        let position = platter::sorted_position(&path)?;
        Some(platter::sorted_records(&world.durable_contents(id, &path)?, position))
    };
    let all = platter::files_of(world, id, shard).into_iter().filter_map(records).flatten();
    all.map(|(_, record)| (record.partition, record.index, record.hash)).collect()
}

/// Returns the batches of the WAL, in order.
fn batches(world: &World, id: u64, shard: u32) -> Vec<Batch> {
    let mut all: Vec<Batch> = Vec::new();
    let mut ends: BTreeMap<u64, u64> = BTreeMap::new();
    for (path, _) in platter::files_of(world, id, shard) {
        let header = platter::segment_base(&path).and_then(|_| segment(world, id, &path));
        let (Some(header), Some(bytes)) = (header, world.durable_contents(id, &path)) else { continue };
        ends.insert(header.epoch, header.prev_epoch_end);
        for (offset, item) in platter::items_at(&bytes) {
            if let Item::Batch(batch) = item
                && batch.epoch == header.epoch
                && batch.lsn == header.base + offset as u64
            {
                all.push(batch);
            }
        }
    }
    // An epoch's first segment, which holds the end of its opening, may have been released.
    let used: BTreeSet<u64> = all.iter().filter(|b| b.in_use).map(|b| b.epoch).collect();
    // A batch of an older epoch counts only if every later epoch kept it.
    all.retain(|batch| {
        let mut later = ends.range(batch.epoch + 1..).filter(|(epoch, _)| used.contains(epoch));
        used.contains(&batch.epoch) && later.all(|(_, end)| batch.lsn < *end)
    });
    all.sort_by_key(|batch| (batch.epoch, batch.lsn));
    all
}
