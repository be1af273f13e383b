//! The group table of a local log: all groups, their keys, and the locations of their entries in the WAL.
//!
//! Each group has its own partition of the WAL. The partition holds the chunks of its entries, which are only ever
//! appended. A truncation changes only the table, so the WAL has nothing to undo when a write stays incomplete.
//!
//! The table is a deterministic function of the changes applied to it. The callers, the log's thread and recovery each
//! apply the same changes to their own table, and therefore agree on every location. Checkpoints serialize the table
//! directly, so the order of its fields is part of the on-disk format.

use crate::Error;
use crate::batch::GroupChange;
use crate::options::METADATA_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use tidelog_types::{FixedMap, PartitionId};

/// The bytes that each group counts for against [`METADATA_BYTES_MAX`].
const GROUP_OVERHEAD_BYTES: usize = 256;
/// The bytes that a key counts for in addition to its own length and that of its value.
const KEY_OVERHEAD_BYTES: usize = 64;

/// All groups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupTable {
    /// The highest partition id ever assigned to a group. Ids are assigned from 1 upwards, and never reused.
    last_partition: u64,
    /// The bytes that count against [`METADATA_BYTES_MAX`].
    metadata_bytes: usize,
    groups: FixedMap<u64, Group>,
}

/// One group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    /// The id of the WAL partition that holds the group's chunks.
    partition: u64,
    /// The index of the last chunk in the partition, even if its entry has been removed.
    last_chunk: u64,
    bounds: Bounds,
    /// The locations of the entries. They cover the bounds without gaps, in ascending order.
    extents: VecDeque<Extent>,
    keys: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The index range of a group. In a group without entries, all three fields equal `purged`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Bounds {
    /// The highest index to which the group was purged. No entry below this index can ever be appended.
    purged: u64,
    /// The index of the first entry.
    first: u64,
    /// The index after the last entry.
    next: u64,
}

/// Consecutive entries that are stored in consecutive chunks, and that all have the same number of chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// The index of the first entry.
    pub(crate) first_index: u64,
    pub(crate) count: u64,
    /// The index of the first entry's first chunk in the partition.
    pub(crate) first_chunk: u64,
    /// The number of chunks of each entry.
    pub(crate) chunks_per_entry: u64,
}

/// The effect of a change on the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    None,
    /// The entries of an append were assigned to this extent.
    Appended(PartitionId, Extent),
    /// The partition has chunks that are no longer needed.
    Released(PartitionId, Release),
}

/// The chunks of a partition that are no longer needed. Releases are ordered, and a greater one includes a smaller one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Release {
    /// The chunks below this chunk index.
    Below(u64),
    /// The entire partition, because its group was dropped.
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
        partition.0 <= self.last_partition
    }

    /// Checks that each append starts at its group's next index, taking the preceding changes into account.
    pub(crate) fn check_indexes(&self, changes: &[(u64, GroupChange)]) -> Result<(), Error> {
        let mut updated_bounds = BTreeMap::new();
        for (i, (group, change)) in changes.iter().enumerate() {
            let current_bounds =
                updated_bounds.get(group).copied().or_else(|| self.group(*group).map(|it| it.bounds));
            let bounds = current_bounds.unwrap_or_default();
            if let GroupChange::Append { first_index, count, .. } = *change {
                // A group that has no entries and was never purged may begin at any index.
                if first_index != bounds.next && bounds != Bounds::default() {
                    return Err(Error::NonContiguous {
                        group: *group,
                        index: first_index,
                        expected: bounds.next,
                    });
                }
                first_index.checked_add(count).ok_or(Error::IndexOverflow { group: *group })?;
            }
            // Only later changes need the updated bounds. Skipping the last change saves an allocation for most writes,
            // which have only one.
            if i + 1 < changes.len() {
                updated_bounds.insert(*group, bounds.after_change(change));
            }
        }
        Ok(())
    }

    /// Checks that the metadata stays within its limit. Space that the same changes would free is not credited.
    pub(crate) fn check_size(&self, changes: &[(u64, GroupChange)]) -> Result<(), Error> {
        let mut bytes = self.metadata_bytes;
        for group_changes in changes.chunk_by(|(group_a, _), (group_b, _)| group_a == group_b) {
            let (group_id, _) = group_changes[0];
            let group = self.group(group_id);
            bytes += if group.is_none() { GROUP_OVERHEAD_BYTES } else { 0 };
            for (_, change) in group_changes {
                if let GroupChange::Put { key, value } = change {
                    let old_bytes = group
                        .and_then(|group| group.get(key))
                        .map_or(0, |old_value| key_bytes(key, old_value));
                    bytes += key_bytes(key, value).saturating_sub(old_bytes);
                }
            }
        }
        if bytes > METADATA_BYTES_MAX { Err(Error::MetadataFull) } else { Ok(()) }
    }

    /// Applies a change that has passed [`Self::check_indexes`].
    pub(crate) fn apply(&mut self, group_id: u64, change: &GroupChange) -> Effect {
        let group = self.groups.entry(group_id).or_insert_with(|| {
            self.last_partition += 1;
            self.metadata_bytes += GROUP_OVERHEAD_BYTES;
            Group::new(self.last_partition)
        });
        group.bounds = group.bounds.after_change(change);
        let partition = group.partition();
        match change {
            &GroupChange::Append { first_index, count, chunks_per_entry } => {
                let extent =
                    Extent { first_index, count, first_chunk: group.last_chunk + 1, chunks_per_entry };
                group.extend(extent);
                return Effect::Appended(partition, extent);
            }
            GroupChange::TruncateFrom { .. } | GroupChange::PurgeTo { .. } => {
                group.trim_extents();
                return Effect::Released(partition, Release::Below(group.first_chunk()));
            }
            GroupChange::Put { key, value } => {
                self.metadata_bytes += key_bytes(key, value);
                let old_value = group.keys.insert(key.clone(), value.clone());
                self.metadata_bytes -= old_value.map_or(0, |old_value| key_bytes(key, &old_value));
            }
            GroupChange::Remove { key } => {
                self.metadata_bytes -=
                    group.keys.remove(key).map_or(0, |old_value| key_bytes(key, &old_value));
            }
            GroupChange::DropGroup => {
                let keys_bytes: usize = group.keys.iter().map(|(key, value)| key_bytes(key, value)).sum();
                self.metadata_bytes -= GROUP_OVERHEAD_BYTES + keys_bytes;
                self.groups.remove(&group_id);
                return Effect::Released(partition, Release::All);
            }
        }
        Effect::None
    }
}

/// The bytes that a key and its value count for against `METADATA_BYTES_MAX`.
fn key_bytes(key: &[u8], value: &[u8]) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + value.len()
}

impl Group {
    fn new(partition: u64) -> Group {
        let extents = VecDeque::new();
        let keys = BTreeMap::new();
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
        let from_prefix = self.keys.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        from_prefix
            .map(|(key, value)| (key.as_slice(), value.as_slice()))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    pub(crate) const fn purged(&self) -> u64 {
        self.bounds.purged
    }

    /// The index of the first entry that is stored, at least in part, in the range `chunks`.
    pub(crate) fn first_entry_in(&self, chunks: &Range<u64>) -> Option<u64> {
        let extent = self.extents.get(self.extents.partition_point(|it| it.end_chunk() <= chunks.start))?;
        (extent.first_chunk < chunks.end).then(|| {
            extent.first_index + chunks.start.saturating_sub(extent.first_chunk) / extent.chunks_per_entry
        })
    }

    /// The first chunk that is still needed. If the group has no entries, this is the chunk after the last one.
    pub(crate) fn first_chunk(&self) -> u64 {
        self.extents.front().map_or(self.last_chunk + 1, |extent| extent.first_chunk)
    }

    pub(crate) const fn last_chunk(&self) -> u64 {
        self.last_chunk
    }

    /// The locations of the entries within `range`.
    pub(crate) fn extents(&self, range: Range<u64>) -> impl Iterator<Item = Extent> {
        let start = self.extents.partition_point(|extent| extent.first_index + extent.count <= range.start);
        self.extents.range(start..).map_while(move |extent| extent.intersect(&range))
    }

    /// Adds an extent at the end, and merges it into the last extent if it continues that one.
    fn extend(&mut self, extent: Extent) {
        self.last_chunk = extent.end_chunk() - 1;
        match self.extents.back_mut() {
            Some(last)
                if last.end_chunk() == extent.first_chunk
                    && last.chunks_per_entry == extent.chunks_per_entry =>
            {
                last.count += extent.count;
            }
            _ => self.extents.push_back(extent),
        }
    }

    /// Trims the extents to the bounds.
    fn trim_extents(&mut self) {
        let bounds = self.bounds();
        while let Some(extent) = self.extents.pop_front() {
            if let Some(remainder) = extent.intersect(&bounds) {
                self.extents.push_front(remainder);
                break;
            }
        }
        while let Some(extent) = self.extents.pop_back() {
            if let Some(remainder) = extent.intersect(&bounds) {
                self.extents.push_back(remainder);
                break;
            }
        }
    }
}

impl Bounds {
    /// The bounds after `change` has been applied.
    fn after_change(self, change: &GroupChange) -> Bounds {
        let Bounds { purged, first, next } = self;
        let (purged, first, next) = match *change {
            GroupChange::Append { first_index, count, .. } => {
                (purged, if first < next { first } else { first_index }, first_index + count)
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
    /// The index of the chunk after the extent's last chunk.
    pub(crate) const fn end_chunk(&self) -> u64 {
        self.first_chunk + self.count * self.chunks_per_entry
    }

    /// The part of the extent that lies within `range`, if any.
    pub(crate) fn intersect(&self, range: &Range<u64>) -> Option<Extent> {
        let first = self.first_index.max(range.start);
        let end = (self.first_index + self.count).min(range.end);
        (first < end).then(|| Extent {
            first_index: first,
            count: end - first,
            first_chunk: self.first_chunk + (first - self.first_index) * self.chunks_per_entry,
            chunks_per_entry: self.chunks_per_entry,
        })
    }
}
