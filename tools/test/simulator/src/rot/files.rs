//! Damage to sorted files and to the summaries of segments.
//!
//! Any damage to a sorted file counts for all of its entries, because a damaged header hides the records behind it. A
//! summary may be damaged at any time, because its segment has the same information. Either file must be replaced.

use super::{PAGE, ShardOf};
use crate::checkers::{Checkers, SortedFile};
use crate::platter;
use std::collections::BTreeSet;
use std::ops::Range;
use tidelog_sim::{FileAccess, Random, World};

/// The bytes of a record's header, and the most padding that may follow its payload.
const RECORD_HEAD: u64 = 64;
const PADDING_MAX: u64 = 63;

/// A kind of damage to a file of plain records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FileDamage {
    /// One byte of a record.
    Flip,
    /// A page cannot be read.
    Unreadable,
    /// The file is gone. Its node must be down.
    Missing,
    /// A file of another cluster with the same name and layout takes its place.
    Foreign,
    /// The file cannot be opened. Only summaries get this fault, because the WAL replaces no other such file.
    Denied,
}

impl FileDamage {
    fn apply(self, world: &World, node: u64, path: &str, record: &Range<u64>, random: &mut Random) -> bool {
        let at = record.start + random.below(RECORD_HEAD.max(record.end - record.start - PADDING_MAX));
        match self {
            FileDamage::Flip => world.flip(node, path, at),
            FileDamage::Unreadable => world.make_unreadable(node, path, at / PAGE * PAGE, PAGE),
            FileDamage::Missing => world.remove(node, path),
            FileDamage::Foreign => world.read_raw(node, path).is_some_and(|mut bytes| {
                platter::make_foreign(&mut bytes);
                world.write_raw(node, path, 0, &bytes)
            }),
            FileDamage::Denied => world.set_access(node, path, FileAccess::NoOpen),
        }
    }
}

/// The report names, in the order of [`FileDamage`].
pub(super) const OF_SORTED: [&str; 4] = [
    "damage: byte of a sorted file",
    "damage: page of a sorted file",
    "damage: sorted file missing",
    "damage: sorted file of another cluster",
];
pub(super) const OF_SUMMARY: [&str; 5] = [
    "damage: byte of a summary",
    "damage: page of a summary",
    "damage: summary missing",
    "damage: summary of another cluster",
    "damage: summary cannot be opened",
];

/// The record of the damaged files.
#[derive(Debug, Default)]
pub(super) struct DamagedFiles {
    /// By shard and [`SortedFile::number`].
    sorted: BTreeSet<(ShardOf, u64)>,
    /// The segments whose summaries were damaged, by shard and path.
    summaries: BTreeSet<(ShardOf, String)>,
}

impl DamagedFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    pub(super) fn is_bad(&self, shard: ShardOf, file: &SortedFile) -> bool {
        self.sorted.contains(&(shard, file.number))
    }

    /// Damages a sorted file. Returns the report name if it did.
    pub(super) fn strike_sorted(
        &mut self,
        world: &World,
        random: &mut Random,
        (shard, file): (ShardOf, &SortedFile),
        harm: FileDamage,
    ) -> Option<&'static str> {
        // The last record belongs to the summary.
        let record = if random.below(3) == 0 { file.records.last() } else { random.pick(&file.records) }?;
        // A second flip could undo the first.
        let is_done = !self.is_bad(shard, file) && harm.apply(world, shard.0, &file.path, record, random);
        is_done.then(|| self.sorted.insert((shard, file.number))).map(|_| OF_SORTED[harm as usize])
    }

    /// Damages the summary of any segment. Returns the report name if it did.
    pub(super) fn strike_summary(
        &mut self,
        world: &World,
        random: &mut Random,
        shard: ShardOf,
        harm: FileDamage,
    ) -> Option<&'static str> {
        let mut files = platter::files_of(world, shard.0, shard.1);
        files.retain(|(path, _)| path.ends_with(".summary"));
        let (path, _) = random.pick(&files)?;
        let records = platter::summary_records(&world.read_raw(shard.0, path)?)?;
        let record = random.pick(&records)?;
        harm.apply(world, shard.0, path, record, random).then_some(())?;
        self.summaries.insert((shard, path.replace(".summary", ".wal")));
        Some(OF_SUMMARY[harm as usize])
    }

    /// Forgets the sorted files that were given up.
    pub(super) fn forget(&mut self, checkers: &Checkers) {
        self.sorted.retain(|(shard, number)| {
            checkers.disk(*shard).is_some_and(|disk| disk.sorted.iter().any(|file| file.number == *number))
        });
    }

    /// Returns the damaged sorted files that still exist, and the segments that still have a damaged summary. Unlisted
    /// files are left out, because they may have to stay until the next opening.
    pub(super) fn not_replaced(&self, world: &World, checkers: &Checkers) -> Vec<(ShardOf, String)> {
        let is_whole = |shard: &ShardOf, segment: &str| {
            let bytes = world.read_raw(shard.0, segment.replace(".wal", ".summary"));
            bytes.is_some_and(|bytes| platter::summary_records(&bytes).is_some())
        };
        let mut out: Vec<_> =
            self.summaries.iter().filter(|(of, path)| !is_whole(of, path)).cloned().collect();
        for (shard, disk) in checkers.disks() {
            let bad = disk.sorted.iter().filter(|file| self.is_bad(shard, file) && !file.may_be_unlisted);
            out.extend(bad.map(|file| (shard, file.path.clone())));
        }
        out.retain(|(shard, path)| world.files(shard.0).iter().any(|(other, _)| other == path));
        out
    }
}
