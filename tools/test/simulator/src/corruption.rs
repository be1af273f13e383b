//! Injects silent corruption into disks.
//!
//! A *fault atlas* tracks all injected corruption and only allows more if the cluster can still repair it. Some node
//! always retains a good copy of every entry and of every state machine's state. Every disk also retains one copy of
//! each batch's spans. The simulator can therefore require that corrupt data is never mistaken for correct or missing
//! data, and that all of it is repaired.
//!
//! A checkpoint records the WAL's state, so that WAL recovery need not read the batches before it. A checkpoint is
//! corrupted only under two conditions. First, no other checkpoint that recovery may still use is corrupt; recovery may
//! use a checkpoint until the WAL refers to two newer ones. Second, no entry is corrupt in the part of the log that
//! recovery would read without the checkpoint. Conversely, entries in that part are not corrupted while the checkpoint
//! is corrupt. Two such faults on one node would destroy both copies of what its replicas know about entries that were
//! removed everywhere.
//!
//! A segment rewrite copies live entries into sorted segments. An entry then has several copies on one disk, and the
//! atlas does not know which of them the WAL uses. So a peer's entry counts as good only if none of its copies is
//! corrupt, and an entry awaits repair only if all of them are.
//!
//! Only batches that are known durable are corrupted, because a single disk cannot distinguish a corrupt tail from a
//! torn write. The exception is a log tail that only some nodes have ([`crate::faults::lone_tail`]). There the last
//! batch is corrupted while its node is down, and its footer stays readable. Each entry in that batch either has a good
//! copy elsewhere, or is on no other disk, in which case all other replicas can deny having it.
//!
//! [`FaultAtlas::corrupt_every_copy`] is the only fault that cannot be repaired. Its caller must remove the entry from
//! the log, or have a recovery skip it.

mod files;
mod lost_disks;

use crate::checkers::{BatchLocation, Checkers, DiskChecker, EntryKey, StoredEntry};
use crate::wal_reader::{self, NodeShard, segment_file};
use files::{CorruptFiles, FileCorruption};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_sim::{Random, World};

const PAGE_BYTES: u64 = 4096;
const BATCH_HEADER_BYTES: u64 = 128;
/// The bytes at the start of a segment header within which a bit is flipped. They hold its fields up to
/// `prev_epoch_end_lsn` (see `docs/internals/formats/segment.md`).
const SEGMENT_HEADER_FIELD_BYTES: u64 = 72;
/// The number of batches at the end of a WAL that are not corrupted, because they prove that the earlier ones are
/// durable.
const PROTECTED_TAIL_BATCHES: usize = 4;
/// The number of batches tried for one injection.
const ATTEMPTS_MAX: usize = 24;

/// A kind of corruption.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum CorruptionKind {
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

const KIND_NAMES: [(CorruptionKind, &str); 7] = [
    (CorruptionKind::Header, "corruption: batch header"),
    (CorruptionKind::Record, "corruption: records"),
    (CorruptionKind::Footer, "corruption: footer"),
    (CorruptionKind::Unreadable, "corruption: unreadable page"),
    (CorruptionKind::LostWrite, "corruption: lost write"),
    (CorruptionKind::Misdirected, "corruption: misdirected write"),
    (CorruptionKind::SegmentHeader, "corruption: segment header copy"),
];

/// The part of a record that is corrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordPart {
    Header,
    Payload,
}

/// Special contents of a batch: moved entries, or part of a checkpoint. They are rare, and each is repaired in its own
/// way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BatchContents {
    Moved,
    Checkpoint,
}

const CONTENTS_NAMES: [(BatchContents, &str); 2] = [
    (BatchContents::Moved, "corruption: moved entries"),
    (BatchContents::Checkpoint, "corruption: checkpoint"),
];

impl BatchContents {
    const fn is_in(self, location: &BatchLocation) -> bool {
        match self {
            BatchContents::Moved => location.has_moved_entries,
            BatchContents::Checkpoint => location.checkpoint.is_some(),
        }
    }
}

/// The name in reports for corruption of the last batch of a WAL.
pub(crate) const TAIL_CORRUPTED: &str = "corruption: tail that is not known durable";
const SEGMENT_MISSING: &str = "corruption: old segment missing";

/// Returns the names in reports of all kinds and targets of corruption.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    let batch_fault_names =
        KIND_NAMES.iter().map(|(_, name)| *name).chain(CONTENTS_NAMES.iter().map(|(_, name)| *name));
    batch_fault_names
        .chain([TAIL_CORRUPTED, SEGMENT_MISSING])
        .chain(files::SORTED_FAULT_NAMES)
        .chain(files::SUMMARY_FAULT_NAMES)
}

/// Tracks all injected corruption, and decides where more can be injected without making it unrepairable.
#[derive(Debug, Default)]
pub(crate) struct FaultAtlas {
    /// The corrupt batches, by shard and LSN.
    corrupt_batches: BTreeMap<NodeShard, BTreeSet<u64>>,
    /// The batches of which only the footer is corrupt, by shard and LSN.
    corrupt_footers: BTreeMap<NodeShard, BTreeSet<u64>>,
    /// The segments with a corrupt header copy that is not known to be repaired, by shard and base LSN.
    corrupt_headers: BTreeSet<(NodeShard, u64)>,
    files: CorruptFiles,
    /// The nodes that have to stand in for lost disks.
    spared_nodes: BTreeSet<u64>,
    /// The node that may lose its states and its snapshots, and with them the effect of the entries that it removed.
    state_loss_node: Option<u64>,
    /// The corrupt last batch of each WAL that has not been reopened since, as (LSN, number of times that the WAL was
    /// opened).
    corrupt_tails: BTreeMap<NodeShard, (u64, u64)>,
}

impl FaultAtlas {
    pub(crate) fn new(state_loss_node: Option<u64>) -> FaultAtlas {
        FaultAtlas { state_loss_node, ..FaultAtlas::default() }
    }

    /// Corrupts one location on a disk, if the atlas finds a permitted one. Returns the names in reports of the kind
    /// and the target of the corruption.
    pub(crate) fn inject(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: NodeShard,
    ) -> Vec<&'static str> {
        self.prune(checkers);
        self.corrupt_headers.retain(|(shard, base)| is_header_corrupt(world, *shard, *base));
        let Some(disk) = checkers.disk(shard) else { return Vec::new() };
        if random.below(3) == 0 {
            let corruption = [FileCorruption::Flip, FileCorruption::Unreadable, FileCorruption::Foreign]
                [random.below(3) as usize];
            if let Some(name) = self.corrupt_file(world, checkers, random, shard, corruption) {
                return vec![name];
            }
        }
        let Some((kind, name)) = random.pick(&KIND_NAMES).copied() else { return Vec::new() };
        let locations = disk.batches();
        // Half of the time, aim at a batch with special contents.
        let target = if random.coin() { random.pick(&CONTENTS_NAMES).copied() } else { None };
        let mut candidates: Vec<usize> = (0..locations.len())
            .filter(|batch_index| {
                target.is_some_and(|(contents, _)| contents.is_in(&locations[*batch_index]))
            })
            .collect();
        if candidates.is_empty() {
            candidates = (0..locations.len()).collect();
        }
        for _ in 0..ATTEMPTS_MAX {
            let Some(batch_index) = random.pick(&candidates).copied() else { break };
            if self.may_corrupt(checkers, disk, shard, batch_index)
                && self.corrupt_batch(world, disk, shard, kind, batch_index, random).is_some()
            {
                let affects_records = !matches!(kind, CorruptionKind::SegmentHeader | CorruptionKind::Footer);
                let affected = CONTENTS_NAMES
                    .iter()
                    .filter(|(contents, _)| affects_records && contents.is_in(&locations[batch_index]));
                return std::iter::once(name).chain(affected.map(|(_, name)| *name)).collect();
            }
        }
        Vec::new()
    }

    /// Removes an old segment, a sorted segment or a summary from a disk whose node is down, if the atlas permits.
    /// Returns the fault's name in reports if a file was removed.
    pub(crate) fn remove_file(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: NodeShard,
    ) -> Option<&'static str> {
        self.prune(checkers);
        let segment = if random.coin() { self.remove_segment(world, checkers, random, shard) } else { None };
        segment.or_else(|| self.corrupt_file(world, checkers, random, shard, FileCorruption::Missing))
    }

    /// Removes a segment that is too old for WAL recovery to read.
    fn remove_segment(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: NodeShard,
    ) -> Option<&'static str> {
        let disk = checkers.disk(shard)?;
        let old_segments =
            wal_reader::files_of(world, shard.0, shard.1).into_iter().filter_map(|(path, bytes)| {
                let base = wal_reader::segment_base(&path)?;
                (base + bytes < FaultAtlas::recovery_start(disk)).then_some((path, base..base + bytes))
            });
        let (path, lsns) = random.pick(&Vec::from_iter(old_segments)).cloned()?;
        let is_permitted =
            self.is_repairable_from_peers(checkers, shard, |_, entry| lsns.contains(&entry.batch), false);
        if !is_permitted || !world.remove(shard.0, path) {
            return None;
        }
        let batches = disk.batches().iter().map(|location| location.lsn).filter(|lsn| lsns.contains(lsn));
        self.corrupt_batches.entry(shard).or_default().extend(batches);
        Some(SEGMENT_MISSING)
    }

    /// Corrupts a sorted segment whose entries other nodes also have, or a summary.
    fn corrupt_file(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: NodeShard,
        corruption: FileCorruption,
    ) -> Option<&'static str> {
        let sorted = Vec::from_iter(checkers.disk(shard)?.sorted.iter());
        let file = random.pick(&sorted).filter(|file| {
            random.below(3) != 0
                && self.is_repairable_from_peers(checkers, shard, |key, _| file.contains(key), false)
        });
        match file {
            Some(file) => self.files.corrupt_sorted(world, random, (shard, file), corruption),
            None => {
                let corruption = if random.below(4) == 0 { FileCorruption::Denied } else { corruption };
                self.files.corrupt_summary(world, random, shard, corruption)
            }
        }
    }

    /// Corrupts the last batch of a disk whose node is down, if the atlas permits. Returns whether it did.
    pub(crate) fn corrupt_tail(
        &mut self,
        world: &World,
        checkers: &Checkers,
        random: &mut Random,
        shard: NodeShard,
    ) -> bool {
        self.prune(checkers);
        let Some((disk, batch_index)) =
            checkers.disk(shard).and_then(|disk| Some((disk, disk.last_batch_index()?)))
        else {
            return false;
        };
        let Some(location) = disk.batches().get(batch_index).copied() else { return false };
        let previous = batch_index.checked_sub(1).and_then(|batch_index| disk.batches().get(batch_index));
        let is_permitted = location.only_entries
            && self.may_lose(disk, shard, &location)
            && !self.is_batch_or_footer_corrupt(shard, &location)
            && !previous.is_some_and(|previous| self.is_batch_or_footer_corrupt(shard, previous))
            && self.is_repairable_from_peers(checkers, shard, |_, entry| entry.batch == location.lsn, true);
        let record_bytes = location.records_end.saturating_sub(BATCH_HEADER_BYTES);
        let Some((path, base)) =
            segment_file(world, shard, location.lsn).filter(|_| is_permitted && record_bytes > 0)
        else {
            return false;
        };
        let offset = location.lsn - base + BATCH_HEADER_BYTES + random.below(record_bytes);
        if !world.flip_bit(shard.0, &path, offset) {
            return false;
        }
        self.corrupt_tails.insert(shard, (location.lsn, disk.completed_opens));
        true
    }

    /// Corrupts an entry on every disk that retains it, or else on none. Each copy must be in a batch that is known
    /// durable, and in no sorted segment. Returns the affected nodes.
    pub(crate) fn corrupt_every_copy(
        &mut self,
        world: &World,
        checkers: &Checkers,
        (partition, index): (u64, u64),
        part: RecordPart,
    ) -> Option<Vec<u64>> {
        self.prune(checkers);
        let mut targets = Vec::new();
        for (shard, disk) in checkers.disks() {
            let log = disk.log(partition);
            let Some(entry) = log.entry(index).filter(|_| index >= log.low_water) else { continue };
            let batch_index = disk.batches().iter().position(|location| location.lsn == entry.batch)?;
            let is_sorted = disk.sorted.containing((partition, index, entry.hash)).next().is_some();
            if is_sorted || !self.may_corrupt_batch(disk, shard, batch_index) {
                return None;
            }
            targets.push((
                shard,
                entry.batch,
                locate_entry_byte(world, shard, entry.batch, (partition, index), part)?,
            ));
        }
        for (shard, batch, (path, offset)) in &targets {
            world.flip_bit(shard.0, path, *offset);
            self.corrupt_batches.entry(*shard).or_default().insert(*batch);
        }
        Some(targets.iter().map(|(shard, ..)| shard.0).collect())
    }

    /// Records a batch that a scenario corrupted directly.
    #[cfg(test)]
    pub(crate) fn record_corrupt_batch(&mut self, shard: NodeShard, batch: u64) {
        self.corrupt_batches.entry(shard).or_default().insert(batch);
    }

    /// Returns the live entries whose copies on one disk are all corrupt, as (node, partition, index).
    pub(crate) fn unrepaired_entries(&self, checkers: &Checkers) -> Vec<(u64, u64, u64)> {
        let mut entries = Vec::new();
        if self.corrupt_batches.is_empty() && self.files.is_empty() {
            return entries;
        }
        for (shard, disk) in checkers.disks() {
            let corrupt = disk.live_entries().filter(|(key, entry)| {
                self.has_corrupt_copy((shard, disk), *key, entry)
                    && disk.sorted.containing(*key).all(|file| self.files.is_corrupt(shard, file))
                    && (self.is_batch_corrupt(shard, entry.batch) || !disk.has_batch(entry.batch))
            });
            entries.extend(corrupt.map(|((partition, index, _), _)| (shard.0, partition, index)));
        }
        entries
    }

    /// Returns the partitions whose newest hard state on a disk is in a corrupt batch, as (node, partition).
    pub(crate) fn unrepaired_hard_states(&self, world: &World, checkers: &Checkers) -> Vec<(u64, u64)> {
        let mut partitions = Vec::new();
        for (shard, disk) in checkers.disks() {
            let corrupt = disk.logs().filter(|(_, log)| {
                !log.dropped
                    && self.is_batch_corrupt(shard, log.hard_state_lsn)
                    && disk.has_batch(log.hard_state_lsn)
                    && segment_file(world, shard, log.hard_state_lsn).is_some()
            });
            partitions.extend(corrupt.map(|(partition, _)| (shard.0, partition)));
        }
        partitions
    }

    /// Returns the LSNs of the corrupt batches of a WAL.
    pub(crate) fn corrupt_batches(&self, shard: NodeShard) -> BTreeSet<u64> {
        self.corrupt_batches.get(&shard).cloned().unwrap_or_default()
    }

    /// Whether any copy of an entry on a disk is corrupt.
    pub(crate) fn has_corrupt_copy(
        &self,
        (shard, disk): (NodeShard, &DiskChecker),
        key: EntryKey,
        entry: &StoredEntry,
    ) -> bool {
        self.is_batch_corrupt(shard, entry.batch)
            || disk.sorted.containing(key).any(|file| self.files.is_corrupt(shard, file))
    }

    /// Returns the corrupt checkpoints that a WAL still refers to, as (shard, position).
    pub(crate) fn corrupt_checkpoints(&self, checkers: &Checkers) -> Vec<(NodeShard, u64)> {
        let mut checkpoints = BTreeSet::new();
        for (shard, disk) in checkers.disks() {
            let (newer, older) = disk.referenced_checkpoints();
            for location in
                disk.batches().iter().filter(|location| self.is_batch_corrupt(shard, location.lsn))
            {
                checkpoints.extend(
                    location
                        .checkpoint
                        .filter(|position| [newer, older].contains(&Some(*position)))
                        .map(|position| (shard, position)),
                );
            }
        }
        checkpoints.into_iter().collect()
    }

    /// Returns the segments with a corrupt copy of their header, as (shard, base LSN).
    pub(crate) fn corrupt_headers(&self, world: &World) -> Vec<(NodeShard, u64)> {
        self.corrupt_headers
            .iter()
            .copied()
            .filter(|(shard, base)| is_header_corrupt(world, *shard, *base))
            .collect()
    }

    /// Returns the paths of the corrupt sorted segments, and of the segments with a corrupt summary.
    pub(crate) fn corrupt_files(&self, world: &World, checkers: &Checkers) -> Vec<(NodeShard, String)> {
        self.files.not_replaced(world, checkers)
    }

    fn is_batch_corrupt(&self, shard: NodeShard, batch: u64) -> bool {
        self.corrupt_batches.get(&shard).is_some_and(|lsns| lsns.contains(&batch))
            || self.corrupt_tails.get(&shard).is_some_and(|(tail, _)| *tail == batch)
    }

    fn is_batch_or_footer_corrupt(&self, shard: NodeShard, location: &BatchLocation) -> bool {
        self.is_batch_corrupt(shard, location.lsn)
            || self.corrupt_footers.get(&shard).is_some_and(|lsns| lsns.contains(&location.lsn))
    }

    /// Stops tracking corruption in files that the WALs have released.
    pub(crate) fn prune(&mut self, checkers: &Checkers) {
        self.files.forget_released(checkers);
        // A recovery that found the tail corrupt has recorded the loss, and continues writing at the tail's position.
        self.corrupt_tails.retain(|shard, (_, open_count)| {
            checkers.disk(*shard).is_some_and(|disk| disk.completed_opens == *open_count)
        });
        for (shard, disk) in checkers.disks() {
            let existing: BTreeSet<u64> = disk.batches().iter().map(|location| location.lsn).collect();
            for tracked in [&mut self.corrupt_batches, &mut self.corrupt_footers] {
                if let Some(lsns) = tracked.get_mut(&shard) {
                    lsns.retain(|lsn| existing.contains(lsn));
                }
            }
        }
    }

    /// Returns the position from which WAL recovery reads if the newer of its two checkpoints is corrupt.
    fn recovery_start(disk: &DiskChecker) -> u64 {
        match disk.referenced_checkpoints() {
            (Some(newer), Some(older)) => newer.min(older),
            _ => 0,
        }
    }

    /// Whether the checkpoint or the entries at `location` may be lost in addition to the existing corruption. A
    /// checkpoint and the WAL after the previous checkpoint hold the same information, so one of the two must survive:
    /// entries that were removed since may not exist on any other node.
    fn may_lose(&self, disk: &DiskChecker, shard: NodeShard, location: &BatchLocation) -> bool {
        let recovery_start = FaultAtlas::recovery_start(disk);
        let mut corrupt = disk.batches().iter().filter(|location| self.is_batch_corrupt(shard, location.lsn));
        let is_other_checkpoint = |position: Option<u64>| {
            position
                .is_some_and(|position| position >= recovery_start && Some(position) != location.checkpoint)
        };
        let is_replayed = location.lsn >= recovery_start;
        corrupt.all(|corrupt| {
            let no_second_checkpoint_lost =
                location.checkpoint.is_none() || !is_other_checkpoint(corrupt.checkpoint);
            let entries_back_up_checkpoint =
                location.checkpoint.is_none() || !corrupt.has_entries || corrupt.lsn < recovery_start;
            let checkpoint_backs_up_entries =
                !location.has_entries || !is_replayed || !is_other_checkpoint(corrupt.checkpoint);
            no_second_checkpoint_lost && entries_back_up_checkpoint && checkpoint_backs_up_entries
        })
    }

    /// Whether the batch may be lost, and other nodes have its entries.
    fn may_corrupt(
        &self,
        checkers: &Checkers,
        disk: &DiskChecker,
        shard: NodeShard,
        batch_index: usize,
    ) -> bool {
        let batch = disk.batches()[batch_index].lsn;
        let is_affected = |_, entry: &StoredEntry| entry.batch == batch;
        // Seed 862047: until a checkpoint covers a removed entry, recovery needs its header to learn its effect. Only a
        // peer could supply that otherwise.
        let has_only_copy_of_effect = || {
            disk.logs().filter(|(partition, _)| checkers.catalog.had_few_replicas(*partition)).any(
                |(_, log)| {
                    (1..log.low_water).filter_map(|index| log.entry(index)).any(|entry| entry.batch == batch)
                },
            )
        };
        self.may_corrupt_batch(disk, shard, batch_index)
            && (batch < FaultAtlas::recovery_start(disk) || !has_only_copy_of_effect())
            && self.is_repairable_from_peers(checkers, shard, is_affected, false)
    }

    /// Whether the WAL can be opened without the batch: it is known durable, and its intact neighbours retain a copy of
    /// its spans.
    fn may_corrupt_batch(&self, disk: &DiskChecker, shard: NodeShard, batch_index: usize) -> bool {
        let locations = disk.batches();
        let (Some(location), Some(next)) = (locations.get(batch_index), locations.get(batch_index + 1))
        else {
            return false;
        };
        let previous = batch_index.checked_sub(1).and_then(|batch_index| locations.get(batch_index));
        let is_corrupt = |location: &BatchLocation| self.is_batch_or_footer_corrupt(shard, location);
        batch_index + PROTECTED_TAIL_BATCHES < locations.len()
            && self.may_lose(disk, shard, location)
            && disk.is_known_durable(location)
            && next.epoch == location.epoch
            && !is_corrupt(location)
            && !is_corrupt(next)
            && !previous.is_some_and(is_corrupt)
    }

    /// Whether each live entry for which `is_affected` holds has a good copy on another disk or, if `allow_sole_copy`
    /// is set, is on no other disk.
    fn is_repairable_from_peers(
        &self,
        checkers: &Checkers,
        shard: NodeShard,
        is_affected: impl Fn(EntryKey, &StoredEntry) -> bool,
        allow_sole_copy: bool,
    ) -> bool {
        if self.spared_nodes.contains(&shard.0) {
            return false;
        }
        let live = checkers.disk(shard).into_iter().flat_map(DiskChecker::live_entries);
        live.filter(|(key, entry)| is_affected(*key, entry)).all(|(key @ (partition, index, _), entry)| {
            // Seed 17403: a replica that has left its partition keeps its log for a while, but serves no repairs.
            let others =
                checkers.disks().filter(|(other, disk)| other.0 != shard.0 && !disk.log(partition).replica.1);
            let copies: Vec<_> = others
                .filter_map(|other| Some((other, other.1.log(partition).entry(index)?)))
                .filter(|(_, copy)| copy.generation == entry.generation)
                .collect();
            // Seeds 8000027 and 121488: a peer may remove its copy, and has no snapshot to offer instead if it has
            // lost the state machine's state, or loses it later.
            let needs_state = checkers.has_state(shard.0, partition);
            let has_good_copy = copies.iter().any(|(other, copy)| {
                copy.hash == entry.hash
                    && !copy.lost
                    && Some(other.0.0) != self.state_loss_node
                    && !self.has_corrupt_copy(*other, key, copy)
                    && (!needs_state || checkers.has_state(other.0.0, partition))
            });
            // A partition with fewer than three replicas may commit an entry on one disk, and a replica move could then
            // leave only the corrupt copy.
            !checkers.catalog.had_few_replicas(partition)
                && (has_good_copy || allow_sole_copy && copies.is_empty())
        })
    }

    /// Applies `kind` to the batch at `batch_index` in the disk's list of batches. Returns `None` if nothing was
    /// corrupted.
    fn corrupt_batch(
        &mut self,
        world: &World,
        disk: &DiskChecker,
        shard: NodeShard,
        kind: CorruptionKind,
        batch_index: usize,
        random: &mut Random,
    ) -> Option<()> {
        let location = *disk.batches().get(batch_index)?;
        let (path, base) = segment_file(world, shard, location.lsn)?;
        let offset = location.lsn - base;
        let len = location.end - location.lsn;
        let injected = match kind {
            CorruptionKind::SegmentHeader => {
                // Corrupt at most one of the two header copies.
                if !self.corrupt_headers.insert((shard, base)) {
                    return None;
                }
                let copy_offset = random.below(2) * PAGE_BYTES;
                return world
                    .flip_bit(shard.0, &path, copy_offset + random.below(SEGMENT_HEADER_FIELD_BYTES))
                    .then_some(());
            }
            CorruptionKind::Footer => {
                self.corrupt_footers.entry(shard).or_default().insert(location.lsn);
                return world
                    .flip_bit(shard.0, &path, offset + location.footer + random.below(64))
                    .then_some(());
            }
            CorruptionKind::Header => {
                world.flip_bit(shard.0, &path, offset + random.below(BATCH_HEADER_BYTES))
            }
            CorruptionKind::Record => {
                // An empty batch has no records to corrupt.
                let record_bytes =
                    location.records_end.checked_sub(BATCH_HEADER_BYTES).filter(|bytes| *bytes > 0)?;
                world.flip_bit(shard.0, &path, offset + BATCH_HEADER_BYTES + random.below(record_bytes))
            }
            CorruptionKind::Unreadable => world.make_unreadable(
                shard.0,
                &path,
                offset + random.below(len / PAGE_BYTES) * PAGE_BYTES,
                PAGE_BYTES,
            ),
            CorruptionKind::LostWrite => {
                let zeros = vec![0; usize::try_from(len).ok()?];
                world.write_raw(shard.0, &path, offset, &zeros)
            }
            CorruptionKind::Misdirected => {
                let other = *random.pick(disk.batches())?;
                if other.lsn == location.lsn {
                    return None;
                }
                let (source_path, source_base) = segment_file(world, shard, other.lsn)?;
                let bytes = usize::try_from((other.end - other.lsn).min(len)).ok()?;
                let misdirected =
                    world.durable_range(shard.0, source_path, other.lsn - source_base, bytes)?;
                world.write_raw(shard.0, &path, offset, &misdirected)
            }
        };
        self.corrupt_batches.entry(shard).or_default().insert(location.lsn);
        injected.then_some(())
    }
}

/// Returns the file and the offset of one byte in `part` of an entry in the batch at LSN `batch`, or `None` if the
/// entry has no such part.
pub(crate) fn locate_entry_byte(
    world: &World,
    shard: NodeShard,
    batch: u64,
    entry: (u64, u64),
    part: RecordPart,
) -> Option<(String, u64)> {
    let (path, base) = segment_file(world, shard, batch)?;
    let bytes = world.durable_contents(shard.0, &path)?;
    let records = wal_reader::items_at(&bytes).into_iter().find_map(|(_, item)| match item {
        wal_reader::Item::Batch(found) if found.lsn == batch => Some(found.records),
        _ => None,
    })?;
    let is_entry = |record: &wal_reader::Record| {
        record.kind < wal_reader::kind::FIRST_CONTROL && (record.partition, record.index) == entry
    };
    let preceding = &records[..records.iter().position(is_entry)?];
    let start = batch - base + BATCH_HEADER_BYTES + preceding.iter().map(|record| record.bytes).sum::<u64>();
    // A record header has the payload length at offset 8. Any flag at offset 14 means that a 64-byte extension
    // follows the 64-byte header. Byte 40 is in the header's `offset` field.
    let header = bytes.get(usize::try_from(start).ok()?..)?.first_chunk::<64>()?;
    match part {
        RecordPart::Header => Some((path, start + 40)),
        RecordPart::Payload if header[8..12] == [0; 4] => None,
        RecordPart::Payload => Some((path, start + if header[14] == 0 { 64 } else { 128 })),
    }
}

/// Whether a copy of a segment's header is corrupt. Returns false if the segment no longer exists.
fn is_header_corrupt(world: &World, shard: NodeShard, base: u64) -> bool {
    let Some((path, file_base)) =
        segment_file(world, shard, base).filter(|(_, file_base)| *file_base == base)
    else {
        return false;
    };
    let read_header_copy = |offset: u64| world.durable_range(shard.0, &path, offset, 4096);
    let is_intact = |bytes: &Vec<u8>| matches!(wal_reader::items(bytes).first(), Some(wal_reader::Item::Segment(segment)) if segment.base == file_base);
    !read_header_copy(0).is_some_and(|bytes| is_intact(&bytes))
        || read_header_copy(0) != read_header_copy(PAGE_BYTES)
}
