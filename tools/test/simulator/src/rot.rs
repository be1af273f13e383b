//! Silent corruption of disks.
//!
//! A fault atlas makes sure that the damage can be repaired. One good copy of every entry remains on some node. One
//! copy of every state machine's state remains too, and one copy of every batch's spans remains on its own disk. So the simulator can demand that damaged data is never taken
//! for correct or for missing, and that all of it is repaired.
//!
//! A checkpoint is damaged only if no other damaged one could be used by an opening, until two newer ones are
//! named, and only if no entry is damaged in the part of the log that an opening without the checkpoint would
//! read. The reverse holds for entries. Two such faults in one node would destroy both copies of its
//! replicas' knowledge about entries that were removed everywhere.
//!
//! After a pass an entry has several copies on one disk, and the atlas does not know which of them the WAL uses. So a
//! peer's entry is good only if none of its copies is damaged, and an entry awaits repair only if all of them are.
//!
//! Only proven batches are damaged, because one disk alone cannot tell a damaged end from a torn one. The
//! exception is the end of a log that few nodes have ([`crate::tail`]). There the last batch is damaged while
//! its node is down, and its footer stays readable. Each entry in it has a good copy elsewhere, or is on no
//! other disk. In the second case all others can deny it.
//!
//! [`FaultAtlas::strike_every_copy`] is the one fault that cannot be repaired. Its caller must remove the entry from the log.

mod files;

use crate::checkers::{BatchLocation, Checkers, DiskChecker, EntryKey, StoredEntry};
use crate::platter;
use files::{DamagedFiles, FileDamage};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_sim::{Random, World};

/// A node and the number of one of its shards. Each shard has its own WAL.
pub(crate) type ShardOf = (u64, u32);

const PAGE: u64 = 4096;
const BATCH_HEAD: u64 = 128;
/// The number of batches at the end of a WAL that are left alone, because they prove the earlier ones.
const TAIL: usize = 4;
/// The number of batches tried for one injection.
const TRIES: usize = 24;

/// A kind of corruption.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Rot {
    /// One byte of a batch's header.
    Header,
    /// One byte of a batch's records.
    Record,
    /// One byte of a batch's footer.
    Footer,
    /// A page of a batch cannot be read.
    Unreadable,
    /// A batch's write was silently lost.
    LostWrite,
    /// Another batch's write landed on a batch.
    Misdirected,
    /// One copy of a segment's header.
    SegmentHeader,
}

const ROTS: [(Rot, &str); 7] = [
    (Rot::Header, "damage: batch header"),
    (Rot::Record, "damage: records"),
    (Rot::Footer, "damage: footer"),
    (Rot::Unreadable, "damage: unreadable page"),
    (Rot::LostWrite, "damage: lost write"),
    (Rot::Misdirected, "damage: misdirected write"),
    (Rot::SegmentHeader, "damage: segment header copy"),
];

/// The part of a record that is corrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordPart {
    #[cfg(test)]
    Header,
    Payload,
}

/// Special contents of a batch. They are rare, and each kind is repaired in its own way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BatchContents {
    Moved,
    Checkpoint,
}

const HOLDS: [(BatchContents, &str); 2] = [
    (BatchContents::Moved, "damage to moved entries"),
    (BatchContents::Checkpoint, "damage to a checkpoint"),
];

impl BatchContents {
    const fn is_in(self, place: &BatchLocation) -> bool {
        match self {
            BatchContents::Moved => place.moved,
            BatchContents::Checkpoint => place.checkpoint.is_some(),
        }
    }
}

/// The report name of damage to the last batch of a WAL.
pub(crate) const TAIL_STRUCK: &str = "damage: unproven tail";
const SEGMENT_MISSING: &str = "damage: old segment missing";

/// Returns the report names of all kinds and targets of damage.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    let of_batches = ROTS.iter().map(|(_, name)| *name).chain(HOLDS.iter().map(|(_, name)| *name));
    of_batches.chain([TAIL_STRUCK, SEGMENT_MISSING]).chain(files::OF_SORTED).chain(files::OF_SUMMARY)
}

/// The record of all injected damage.
#[derive(Debug, Default)]
pub(crate) struct FaultAtlas {
    /// Damaged batches, by shard and LSN.
    bad: BTreeMap<ShardOf, BTreeSet<u64>>,
    /// Batches with a bad footer only.
    footers: BTreeMap<ShardOf, BTreeSet<u64>>,
    /// Segments with a damaged header copy that is not known to be repaired, by shard and base LSN.
    headers: BTreeSet<(ShardOf, u64)>,
    files: DamagedFiles,
    /// The damaged last batch of each WAL that was not opened since, as (LSN, number of openings).
    tails: BTreeMap<ShardOf, (u64, u64)>,
    /// Whether any damage was ever injected.
    struck: bool,
}

impl FaultAtlas {
    /// Damages a disk once, if the atlas finds a permitted place. Returns the report names of the kind and the target.
    pub(crate) fn strike(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: ShardOf,
    ) -> Vec<&'static str> {
        self.forget(checkers);
        self.headers.retain(|(shard, base)| header_is_bad(world, *shard, *base));
        let Some(disk) = checkers.disk(shard) else { return Vec::new() };
        if random.below(3) == 0 {
            let harm =
                [FileDamage::Flip, FileDamage::Unreadable, FileDamage::Foreign][random.below(3) as usize];
            if let Some(name) = self.strike_file(world, checkers, random, shard, harm) {
                return vec![name];
            }
        }
        let Some((rot, name)) = random.pick(&ROTS).copied() else { return Vec::new() };
        let places = disk.places();
        // Half of the time, aim at a batch with special contents.
        let rare = if random.coin() { random.pick(&HOLDS).copied() } else { None };
        let mut from: Vec<usize> =
            (0..places.len()).filter(|at| rare.is_some_and(|(holds, _)| holds.is_in(&places[*at]))).collect();
        if from.is_empty() {
            from = (0..places.len()).collect();
        }
        for _ in 0..TRIES {
            let Some(at) = random.pick(&from).copied() else { break };
            if self.may_strike(checkers, disk, shard, at)
                && self.hit(world, disk, shard, rot, at, random).is_some()
            {
                self.struck = true;
                let batch = !matches!(rot, Rot::SegmentHeader | Rot::Footer);
                let held = HOLDS.iter().filter(|(holds, _)| batch && holds.is_in(&places[at]));
                return std::iter::once(name).chain(held.map(|(_, name)| *name)).collect();
            }
        }
        Vec::new()
    }

    /// Removes an old segment, a sorted file or a summary from a disk whose node is down, if the atlas permits. Returns
    /// the report name if it did.
    pub(crate) fn remove_file(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: ShardOf,
    ) -> Option<&'static str> {
        self.forget(checkers);
        let segment = if random.coin() { self.remove_segment(world, checkers, random, shard) } else { None };
        segment.or_else(|| self.strike_file(world, checkers, random, shard, FileDamage::Missing))
    }

    /// Removes a segment that no opening reads.
    fn remove_segment(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: ShardOf,
    ) -> Option<&'static str> {
        let disk = checkers.disk(shard)?;
        let old = platter::files_of(world, shard.0, shard.1).into_iter().filter_map(|(path, bytes)| {
            let base = platter::segment_base(&path)?;
            (base + bytes < FaultAtlas::read_from(disk)).then_some((path, base..base + bytes))
        });
        let (path, held) = random.pick(&Vec::from_iter(old)).cloned()?;
        let may =
            self.is_repairable_from_peers(checkers, shard, |_, entry| held.contains(&entry.batch), false);
        if !may || !world.remove(shard.0, path) {
            return None;
        }
        let batches = disk.places().iter().map(|place| place.lsn).filter(|lsn| held.contains(lsn));
        self.bad.entry(shard).or_default().extend(batches);
        self.struck = true;
        Some(SEGMENT_MISSING)
    }

    /// Damages a sorted file whose entries other nodes have, or a summary.
    fn strike_file(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: ShardOf,
        harm: FileDamage,
    ) -> Option<&'static str> {
        let sorted = Vec::from_iter(checkers.disk(shard)?.sorted.iter());
        let file = random.pick(&sorted).filter(|file| {
            random.below(3) != 0
                && self.is_repairable_from_peers(checkers, shard, |key, _| file.holds(key), false)
        });
        let name = match file {
            Some(file) => self.files.strike_sorted(world, random, (shard, file), harm),
            None => {
                let harm = if random.below(4) == 0 { FileDamage::Denied } else { harm };
                self.files.strike_summary(world, random, shard, harm)
            }
        };
        self.struck |= name.is_some();
        name
    }

    /// Damages the last batch of a disk whose node is down, if the atlas permits. Returns whether it did.
    pub(crate) fn strike_tail(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: ShardOf,
    ) -> bool {
        self.forget(checkers);
        let Some((disk, at)) = checkers.disk(shard).and_then(|disk| Some((disk, disk.tail()?))) else {
            return false;
        };
        let Some(place) = disk.places().get(at).copied() else { return false };
        let before = at.checked_sub(1).and_then(|at| disk.places().get(at));
        let may = place.plain
            && self.may_lose(disk, shard, &place)
            && !self.is_touched(shard, &place)
            && !before.is_some_and(|before| self.is_touched(shard, before))
            && self.is_repairable_from_peers(checkers, shard, |_, entry| entry.batch == place.lsn, true);
        let records = place.records_end.saturating_sub(BATCH_HEAD);
        let Some((path, base)) = file(world, shard, place.lsn).filter(|_| may && records > 0) else {
            return false;
        };
        let offset = place.lsn - base + BATCH_HEAD + random.below(records);
        if !world.flip(shard.0, &path, offset) {
            return false;
        }
        self.tails.insert(shard, (place.lsn, disk.openings));
        self.struck = true;
        true
    }

    /// Corrupts an entry on every disk that keeps it, or on none. Each copy must lie in a proven batch and in no sorted
    /// file. Returns the nodes that were hit.
    pub(crate) fn strike_every_copy(
        &mut self,
        world: &World,
        checkers: &Checkers,
        (partition, index): (u64, u64),
        part: RecordPart,
    ) -> Option<Vec<u64>> {
        self.forget(checkers);
        let mut targets = Vec::new();
        for (shard, disk) in checkers.disks() {
            let log = disk.log(partition);
            let Some(entry) = log.entry(index).filter(|_| index >= log.low_water) else { continue };
            let at = disk.places().iter().position(|place| place.lsn == entry.batch)?;
            let is_sorted = disk.sorted.holding((partition, index, entry.hash)).next().is_some();
            if is_sorted || !self.may_strike_batch(disk, shard, at) {
                return None;
            }
            targets.push((shard, entry.batch, byte_of(world, shard, entry.batch, (partition, index), part)?));
        }
        for (shard, batch, (path, offset)) in &targets {
            self.struck |= world.flip(shard.0, path, *offset);
            self.bad.entry(*shard).or_default().insert(*batch);
        }
        Some(targets.iter().map(|(shard, ..)| shard.0).collect())
    }

    /// Records a batch that a script damaged itself.
    #[cfg(test)]
    pub(crate) fn note(&mut self, shard: ShardOf, batch: u64) {
        self.bad.entry(shard).or_default().insert(batch);
        self.struck = true;
    }

    /// Whether no damage was ever injected.
    pub(crate) const fn is_untouched(&self) -> bool {
        !self.struck
    }

    /// Returns the live entries whose copies on a disk are all damaged, as (node, partition, index).
    pub(crate) fn unhealed(&self, checkers: &Checkers) -> Vec<(u64, u64, u64)> {
        let mut out = Vec::new();
        if self.bad.is_empty() && self.files.is_empty() {
            return out;
        }
        for (shard, disk) in checkers.disks() {
            let bad = disk.live().filter(|(key, entry)| {
                self.has_bad_copy((shard, disk), *key, entry)
                    && disk.sorted.holding(*key).all(|file| self.files.is_bad(shard, file))
                    && (self.is_bad(shard, entry.batch) || !disk.has_batch(entry.batch))
            });
            out.extend(bad.map(|((partition, index, _), _)| (shard.0, partition, index)));
        }
        out
    }

    /// Returns the LSNs of the damaged batches of a WAL.
    pub(crate) fn bad_batches(&self, shard: ShardOf) -> BTreeSet<u64> {
        self.bad.get(&shard).cloned().unwrap_or_default()
    }

    /// Whether any copy of an entry on a disk is damaged.
    pub(crate) fn has_bad_copy(
        &self,
        (shard, disk): (ShardOf, &DiskChecker),
        key: EntryKey,
        entry: &StoredEntry,
    ) -> bool {
        self.is_bad(shard, entry.batch) || disk.sorted.holding(key).any(|file| self.files.is_bad(shard, file))
    }

    /// Returns the damaged checkpoints that a WAL still names, as (shard, position).
    pub(crate) fn bad_checkpoints(&self, checkers: &Checkers) -> Vec<(ShardOf, u64)> {
        let mut out = BTreeSet::new();
        for (shard, disk) in checkers.disks() {
            let (newer, older) = disk.named();
            for place in disk.places().iter().filter(|place| self.is_bad(shard, place.lsn)) {
                out.extend(
                    place.checkpoint.filter(|at| [newer, older].contains(&Some(*at))).map(|at| (shard, at)),
                );
            }
        }
        out.into_iter().collect()
    }

    /// Returns the segments with a damaged copy of their header, as (shard, base LSN).
    pub(crate) fn bad_headers(&self, world: &World) -> Vec<(ShardOf, u64)> {
        self.headers.iter().copied().filter(|(shard, base)| header_is_bad(world, *shard, *base)).collect()
    }

    /// Returns the paths of the damaged sorted files, and of the segments with a damaged summary.
    pub(crate) fn bad_files(&self, world: &World, checkers: &Checkers) -> Vec<(ShardOf, String)> {
        self.files.not_replaced(world, checkers)
    }

    fn is_bad(&self, shard: ShardOf, batch: u64) -> bool {
        self.bad.get(&shard).is_some_and(|bad| bad.contains(&batch))
            || self.tails.get(&shard).is_some_and(|(tail, _)| *tail == batch)
    }

    fn is_touched(&self, shard: ShardOf, place: &BatchLocation) -> bool {
        self.is_bad(shard, place.lsn) || self.footers.get(&shard).is_some_and(|f| f.contains(&place.lsn))
    }

    /// Forgets damage in released files.
    pub(crate) fn forget(&mut self, checkers: &Checkers) {
        self.files.forget(checkers);
        // An opening that found the tail damaged recorded the loss, and continues at the tail's position.
        self.tails.retain(|shard, (_, openings)| {
            checkers.disk(*shard).is_some_and(|disk| disk.openings == *openings)
        });
        for (shard, disk) in checkers.disks() {
            let there: BTreeSet<u64> = disk.places().iter().map(|place| place.lsn).collect();
            for of in [&mut self.bad, &mut self.footers] {
                if let Some(lsns) = of.get_mut(&shard) {
                    lsns.retain(|lsn| there.contains(lsn));
                }
            }
        }
    }

    /// Returns where an opening begins to read if the newer of the two named checkpoints is damaged.
    fn read_from(disk: &DiskChecker) -> u64 {
        match disk.named() {
            (Some(newer), Some(older)) => newer.min(older),
            _ => 0,
        }
    }

    /// Whether a checkpoint or entries may be lost in addition to the existing damage. A checkpoint and the WAL after
    /// the previous checkpoint hold the same information. No other node may have a copy of entries removed since.
    fn may_lose(&self, disk: &DiskChecker, shard: ShardOf, place: &BatchLocation) -> bool {
        let low = FaultAtlas::read_from(disk);
        let mut bad = disk.places().iter().filter(|place| self.is_bad(shard, place.lsn));
        let other = |at: Option<u64>| at.is_some_and(|at| at >= low && Some(at) != place.checkpoint);
        let read = place.lsn >= low;
        bad.all(|bad| {
            let checkpoints = place.checkpoint.is_none() || !other(bad.checkpoint);
            let behind_entries = place.checkpoint.is_none() || !bad.entries || bad.lsn < low;
            let behind_checkpoint = !place.entries || !read || !other(bad.checkpoint);
            checkpoints && behind_entries && behind_checkpoint
        })
    }

    /// Whether the batch may be lost, and other nodes have its entries.
    fn may_strike(&self, checkers: &Checkers, disk: &DiskChecker, shard: ShardOf, at: usize) -> bool {
        let is_hit = |_, entry: &StoredEntry| entry.batch == disk.places()[at].lsn;
        self.may_strike_batch(disk, shard, at)
            && self.is_repairable_from_peers(checkers, shard, is_hit, false)
    }

    /// Whether the WAL opens without the batch: it is proven, and its neighbours keep its spans.
    fn may_strike_batch(&self, disk: &DiskChecker, shard: ShardOf, at: usize) -> bool {
        let places = disk.places();
        let (Some(place), Some(next)) = (places.get(at), places.get(at + 1)) else { return false };
        let before = at.checked_sub(1).and_then(|at| places.get(at));
        let touched = |place: &BatchLocation| self.is_touched(shard, place);
        at + TAIL < places.len()
            && self.may_lose(disk, shard, place)
            && disk.is_proven(place)
            && next.epoch == place.epoch
            && !touched(place)
            && !touched(next)
            && !before.is_some_and(touched)
    }

    /// Whether each live entry that `is_hit` has a good copy on another disk or, with `may_be_alone`, is on no other disk.
    fn is_repairable_from_peers(
        &self,
        checkers: &Checkers,
        shard: ShardOf,
        is_hit: impl Fn(EntryKey, &StoredEntry) -> bool,
        may_be_alone: bool,
    ) -> bool {
        let live = checkers.disk(shard).into_iter().flat_map(DiskChecker::live);
        live.filter(|(key, entry)| is_hit(*key, entry)).all(|(key @ (partition, index, _), entry)| {
            let others = checkers.disks().filter(|(other, _)| other.0 != shard.0);
            let copies: Vec<_> = others
                .filter_map(|other| Some((other, other.1.log(partition).entry(index)?)))
                .filter(|(_, copy)| copy.generation == entry.generation)
                .collect();
            // Seed 8000027: a peer without the state may remove its copy, and has no snapshot to offer instead.
            let needs_state = checkers.has_state(shard.0, partition);
            let has_good = copies.iter().any(|(other, copy)| {
                copy.hash == entry.hash
                    && !copy.lost
                    && !self.has_bad_copy(*other, key, copy)
                    && (!needs_state || checkers.has_state(other.0.0, partition))
            });
            // Such a partition may commit an entry on one disk, and a move could leave only the damaged copy.
            !checkers.catalog.is_thin(partition) && (has_good || may_be_alone && copies.is_empty())
        })
    }

    fn hit(
        &mut self,
        world: &World,
        disk: &DiskChecker,
        shard: ShardOf,
        rot: Rot,
        at: usize,
        random: &mut Random,
    ) -> Option<()> {
        let place = *disk.places().get(at)?;
        let (path, base) = file(world, shard, place.lsn)?;
        let offset = place.lsn - base;
        let len = place.end - place.lsn;
        let done = match rot {
            Rot::SegmentHeader => {
                // The other copy stays.
                if !self.headers.insert((shard, base)) {
                    return None;
                }
                let copy = random.below(2) * PAGE;
                return world.flip(shard.0, &path, copy + random.below(72)).then_some(());
            }
            Rot::Footer => {
                self.footers.entry(shard).or_default().insert(place.lsn);
                return world.flip(shard.0, &path, offset + place.footer + random.below(64)).then_some(());
            }
            Rot::Header => world.flip(shard.0, &path, offset + random.below(BATCH_HEAD)),
            Rot::Record => {
                // An empty batch has none to hit.
                let records = place.records_end.checked_sub(BATCH_HEAD).filter(|bytes| *bytes > 0)?;
                world.flip(shard.0, &path, offset + BATCH_HEAD + random.below(records))
            }
            Rot::Unreadable => {
                world.make_unreadable(shard.0, &path, offset + random.below(len / PAGE) * PAGE, PAGE)
            }
            Rot::LostWrite => {
                let zeros = vec![0; usize::try_from(len).ok()?];
                world.write_raw(shard.0, &path, offset, &zeros)
            }
            Rot::Misdirected => {
                let other = *random.pick(disk.places())?;
                if other.lsn == place.lsn {
                    return None;
                }
                let (from, from_base) = file(world, shard, other.lsn)?;
                let bytes = usize::try_from((other.end - other.lsn).min(len)).ok()?;
                let landed = world.durable_range(shard.0, from, other.lsn - from_base, bytes)?;
                world.write_raw(shard.0, &path, offset, &landed)
            }
        };
        self.bad.entry(shard).or_default().insert(place.lsn);
        done.then_some(())
    }
}

/// Returns the file and the offset of a byte of an entry in the batch at `batch`, or `None` if the entry has no such part.
fn byte_of(
    world: &World,
    shard: ShardOf,
    batch: u64,
    entry: (u64, u64),
    part: RecordPart,
) -> Option<(String, u64)> {
    let (path, base) = file(world, shard, batch)?;
    let bytes = world.durable_contents(shard.0, &path)?;
    let records = platter::items_at(&bytes).into_iter().find_map(|(_, item)| match item {
        platter::Item::Batch(found) if found.lsn == batch => Some(found.records),
        _ => None,
    })?;
    let is_entry =
        |it: &platter::Record| it.kind < platter::kind::ENTRIES && (it.partition, it.index) == entry;
    let before = &records[..records.iter().position(is_entry)?];
    let start = batch - base + BATCH_HEAD + before.iter().map(|record| record.bytes).sum::<u64>();
    // A record has the length of its payload at offset 8. Any flag at offset 14 announces an extension.
    let header = bytes.get(usize::try_from(start).ok()?..)?.first_chunk::<64>()?;
    match part {
        #[cfg(test)]
        RecordPart::Header => Some((path, start + 40)),
        RecordPart::Payload if header[8..12] == [0; 4] => None,
        RecordPart::Payload => Some((path, start + if header[14] == 0 { 64 } else { 128 })),
    }
}

/// Whether a copy of a segment's header is damaged. Returns false if the segment is gone.
fn header_is_bad(world: &World, shard: ShardOf, base: u64) -> bool {
    let Some((path, of)) = file(world, shard, base).filter(|(_, of)| *of == base) else { return false };
    let copy = |at: u64| world.durable_range(shard.0, &path, at, 4096);
    let whole = |bytes: &Vec<u8>| matches!(platter::items(bytes).first(), Some(platter::Item::Segment(segment)) if segment.base == of);
    !copy(0).is_some_and(|bytes| whole(&bytes)) || copy(0) != copy(PAGE)
}

/// Returns the path and base LSN of the segment file that holds a position.
pub(crate) fn file(world: &World, shard: ShardOf, lsn: u64) -> Option<(String, u64)> {
    platter::files_of(world, shard.0, shard.1)
        .into_iter()
        .filter_map(|(path, bytes)| {
            let base = platter::segment_base(&path)?;
            (base <= lsn && lsn < base + bytes).then_some((path, base))
        })
        .next_back()
}
