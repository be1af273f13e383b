//! The table: all groups, their keys, and the places of their entries in the WAL.
//!
//! Each group has a partition of the WAL to itself. The partition holds *chunks*, which are only ever appended. A
//! truncation changes the table alone, so the WAL needs to undo nothing when a write stays incomplete.
//!
//! The table is a function of the changes that it was given. Callers, the log's thread and the replay each apply the same
//! changes to a table of their own, and so agree on every place. Checkpoints store the table as it is, so the order of
//! its fields is part of the format.

use crate::Error;
use crate::batch::GroupChange;
use crate::options::METADATA_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use tidelog_types::{FixedMap, PartitionId};

/// The bytes that a group counts against [`METADATA_BYTES_MAX`].
const GROUP_BYTES: usize = 256;
/// The bytes that a key counts beside itself and its value.
const KEY_BYTES: usize = 64;

/// All groups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupTable {
    /// The highest partition that a group ever had. Groups get them from 1 on, and none twice.
    partitions: u64,
    /// The bytes that count against [`METADATA_BYTES_MAX`].
    metadata_bytes: usize,
    groups: FixedMap<u64, Group>,
}

/// One group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    partition: u64,
    /// The index of the last chunk in the partition, whether its entry is still there or not.
    last_chunk: u64,
    bounds: Bounds,
    /// They cover the bounds without a gap, in ascending order.
    extents: VecDeque<Extent>,
    keys: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The indexes of a group. A group without entries has `purged` in all three fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Bounds {
    /// No entry below this index can ever be appended.
    purged: u64,
    first: u64,
    next: u64,
}

/// Consecutive entries that lie in consecutive chunks, and have the same number of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// The index of the first entry.
    pub(crate) first: u64,
    pub(crate) count: u64,
    /// The index of the first entry's first chunk in the partition.
    pub(crate) chunk: u64,
    /// The chunks of each entry.
    pub(crate) chunks: u64,
}

/// The meaning of a change for the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    None,
    /// The entries of an append lie here.
    Placed(PartitionId, Extent),
    /// The partition has chunks that nobody needs any more.
    Released(PartitionId, Release),
}

/// The chunks of a partition that nobody needs. A greater release includes a smaller one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Release {
    Below(u64),
    All,
}

impl GroupTable {
    pub(crate) fn group(&self, group: u64) -> Option<&Group> {
        self.groups.get(&group)
    }

    /// The groups, in no particular order.
    pub(crate) fn groups(&self) -> impl Iterator<Item = (u64, &Group)> {
        self.groups.iter().map(|(id, group)| (*id, group))
    }

    pub(crate) const fn metadata_bytes(&self) -> usize {
        self.metadata_bytes
    }

    /// Whether a group has this partition, or once had it.
    pub(crate) fn was_assigned(&self, partition: PartitionId) -> bool {
        partition.0 <= self.partitions
    }

    /// Checks that each append continues its group, as the changes before it leave the group.
    pub(crate) fn check(&self, changes: &[(u64, GroupChange)]) -> Result<(), Error> {
        let mut changed = BTreeMap::new();
        for (at, (group, change)) in changes.iter().enumerate() {
            let known = changed.get(group).copied().or_else(|| self.group(*group).map(|it| it.bounds));
            let bounds = known.unwrap_or_default();
            if let GroupChange::Append { first, count, .. } = *change {
                if first != bounds.next && bounds != Bounds::default() {
                    return Err(Error::NotNext { group: *group, index: first, expected: bounds.next });
                }
                first.checked_add(count).ok_or(Error::IndexOverflow { group: *group })?;
            }
            // Most writes have one change, and so need no allocation here.
            if at + 1 < changes.len() {
                changed.insert(*group, bounds.after(change));
            }
        }
        Ok(())
    }

    /// Checks that the metadata stays within its limit. Space that the changes free does not count.
    pub(crate) fn check_size(&self, changes: &[(u64, GroupChange)]) -> Result<(), Error> {
        let mut bytes = self.metadata_bytes;
        for run in changes.chunk_by(|a, b| a.0 == b.0) {
            let group = self.group(run[0].0);
            bytes += if group.is_none() { GROUP_BYTES } else { 0 };
            for (_, change) in run {
                if let GroupChange::Put { key, value } = change {
                    let old = group.and_then(|group| group.get(key)).map_or(0, |old| key_bytes(key, old));
                    bytes += key_bytes(key, value).saturating_sub(old);
                }
            }
        }
        if bytes > METADATA_BYTES_MAX { Err(Error::MetadataFull) } else { Ok(()) }
    }

    /// Applies a change that has passed [`Self::check`].
    pub(crate) fn apply(&mut self, id: u64, change: &GroupChange) -> Effect {
        let group = self.groups.entry(id).or_insert_with(|| {
            self.partitions += 1;
            self.metadata_bytes += GROUP_BYTES;
            Group::new(self.partitions)
        });
        group.bounds = group.bounds.after(change);
        let partition = group.partition();
        match change {
            &GroupChange::Append { first, count, chunks } => {
                let extent = Extent { first, count, chunk: group.last_chunk + 1, chunks };
                group.extend(extent);
                return Effect::Placed(partition, extent);
            }
            GroupChange::TruncateFrom { .. } | GroupChange::PurgeTo { .. } => {
                group.clip();
                return Effect::Released(partition, Release::Below(group.first_chunk()));
            }
            GroupChange::Put { key, value } => {
                self.metadata_bytes += key_bytes(key, value);
                let old = group.keys.insert(key.clone(), value.clone());
                self.metadata_bytes -= old.map_or(0, |old| key_bytes(key, &old));
            }
            GroupChange::Remove { key } => {
                self.metadata_bytes -= group.keys.remove(key).map_or(0, |old| key_bytes(key, &old));
            }
            GroupChange::DropGroup => {
                let keys: usize = group.keys.iter().map(|(key, value)| key_bytes(key, value)).sum();
                self.metadata_bytes -= GROUP_BYTES + keys;
                self.groups.remove(&id);
                return Effect::Released(partition, Release::All);
            }
        }
        Effect::None
    }
}

fn key_bytes(key: &[u8], value: &[u8]) -> usize {
    KEY_BYTES + key.len() + value.len()
}

impl Group {
    fn new(partition: u64) -> Group {
        let (extents, keys) = (VecDeque::new(), BTreeMap::new());
        Group { partition, last_chunk: 0, bounds: Bounds::default(), extents, keys }
    }

    pub(crate) const fn partition(&self) -> PartitionId {
        PartitionId(self.partition)
    }

    pub(crate) const fn bounds(&self) -> Range<u64> {
        self.bounds.first..self.bounds.next
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.keys.get(key).map(Vec::as_slice)
    }

    /// The keys that begin with `prefix`, and their values, in ascending order.
    pub(crate) fn scan(&self, prefix: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
        let rest = self.keys.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        rest.map(|(key, value)| (key.as_slice(), value.as_slice()))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    pub(crate) const fn purged(&self) -> u64 {
        self.bounds.purged
    }

    /// The first entry that needs one of these chunks.
    pub(crate) fn entry_in(&self, chunks: &Range<u64>) -> Option<u64> {
        let extent = self.extents.get(self.extents.partition_point(|it| it.end_chunk() <= chunks.start))?;
        (extent.chunk < chunks.end)
            .then(|| extent.first + chunks.start.saturating_sub(extent.chunk) / extent.chunks)
    }

    /// The first chunk that is still needed. It follows the last one if the group has no entries.
    pub(crate) fn first_chunk(&self) -> u64 {
        self.extents.front().map_or(self.last_chunk + 1, |extent| extent.chunk)
    }

    pub(crate) const fn last_chunk(&self) -> u64 {
        self.last_chunk
    }

    /// The places of the entries within `range`.
    pub(crate) fn extents(&self, range: Range<u64>) -> impl Iterator<Item = Extent> {
        let start = self.extents.partition_point(|extent| extent.first + extent.count <= range.start);
        self.extents.range(start..).map_while(move |extent| extent.within(&range))
    }

    fn extend(&mut self, extent: Extent) {
        self.last_chunk = extent.end_chunk() - 1;
        match self.extents.back_mut() {
            Some(last) if last.end_chunk() == extent.chunk && last.chunks == extent.chunks => {
                last.count += extent.count;
            }
            _ => self.extents.push_back(extent),
        }
    }

    /// Cuts the extents to the bounds.
    fn clip(&mut self) {
        let bounds = self.bounds();
        while let Some(extent) = self.extents.pop_front() {
            if let Some(rest) = extent.within(&bounds) {
                self.extents.push_front(rest);
                break;
            }
        }
        while let Some(extent) = self.extents.pop_back() {
            if let Some(rest) = extent.within(&bounds) {
                self.extents.push_back(rest);
                break;
            }
        }
    }
}

impl Bounds {
    fn after(self, change: &GroupChange) -> Bounds {
        let Bounds { purged, first, next } = self;
        let (purged, first, next) = match *change {
            GroupChange::Append { first: from, count, .. } => {
                (purged, if first < next { first } else { from }, from + count)
            }
            GroupChange::TruncateFrom { index } => (purged, first, next.min(index)),
            GroupChange::PurgeTo { index } => (purged.max(index), first.max(index), next),
            GroupChange::Put { .. } | GroupChange::Remove { .. } => return self,
            GroupChange::DropGroup => return Bounds::default(),
        };
        if first < next {
            Bounds { purged, first, next }
        } else {
            Bounds { purged, first: purged, next: purged }
        }
    }
}

impl Extent {
    /// The index of the chunk after its last one.
    pub(crate) const fn end_chunk(&self) -> u64 {
        self.chunk + self.count * self.chunks
    }

    /// Its part within `range`, if there is one.
    pub(crate) fn within(&self, range: &Range<u64>) -> Option<Extent> {
        let (first, end) = (self.first.max(range.start), (self.first + self.count).min(range.end));
        (first < end).then(|| Extent {
            first,
            count: end - first,
            chunk: self.chunk + (first - self.first) * self.chunks,
            chunks: self.chunks,
        })
    }
}
