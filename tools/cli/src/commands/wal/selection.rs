//! The records that a dump shows.

use tidelog_types::{PartitionId, RecordHeader, RecordKind};

/// The filters of `wal dump`. A record must match all given filters, and any one value of a repeated filter.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct Selection {
    /// Show only records of this partition; may be given several times
    #[arg(long = "partition", value_name = "P", value_parser = crate::flag::partition)]
    partitions: Vec<u64>,
    /// Show only records that concern this index or a later one
    #[arg(long, value_name = "I")]
    from: Option<u64>,
    /// Show only records that concern this index or an earlier one
    #[arg(long, value_name = "I")]
    to: Option<u64>,
    /// Show only records of this kind; may be given several times
    #[arg(long = "kind", value_name = "K")]
    kinds: Vec<Kind>,
}

/// A record's kind, as the command line and the output name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
enum Kind {
    /// All kinds that take an index in a partition
    Entry,
    /// Empty entry with which a new leader begins
    Noop,
    /// Batch of records
    Data,
    /// Opening of a session
    SessionOpen,
    /// Change of the members of a partition
    Configuration,
    /// New start of a partition, after a trim or by its retention
    LogStart,
    /// Take-over of a partition by a writer
    TakeOver,
    /// End of a partition's records
    Seal,
    /// Deletion of a partition
    Delete,
    /// Settings of the log
    Settings,
    /// Change of a cursor
    Cursor,
    /// Part of a backup that is no record: a gap, a token or a snapshot
    Import,
    /// Hard state: a vote, or the newest generation that the node has seen
    #[value(name = "promise")]
    HardState,
    /// Truncation of the entries after an index, because the leader has others
    #[value(name = "cut")]
    Truncate,
    /// Commit index as of that moment
    HighWater,
    /// First entry that the node keeps
    LowWater,
    /// Snapshot that is complete, and the last entry that it covers
    SnapshotMark,
    /// Part of a checkpoint
    CheckpointChunk,
    /// End of a checkpoint
    CheckpointEnd,
    /// Copy of an entry from an older segment, or from another replica
    Moved,
    /// Index of a segment's entries
    Summary,
    /// Beginning of a replica that was added to its partition
    Joined,
    /// End of a replica that was removed from its partition. Its entries stay for a while
    Removed,
    /// Deletion of the entries of a removed replica
    Left,
    /// New beginning of a log, after entries that the leader had removed
    Base,
    /// Later beginning of a log, after entries that were damaged
    KnownBase,
    /// Beginning of an initial replica of a created partition
    Created,
    /// Removal of everything of a deleted partition
    Forget,
    /// Version of the catalog that the shard has followed
    CatalogMark,
}

impl Kind {
    fn covers(self, kind: RecordKind) -> bool {
        match self {
            Kind::Entry => kind.is_entry(),
            Kind::Noop => kind == RecordKind::Noop,
            Kind::Data => kind == RecordKind::Data,
            Kind::SessionOpen => kind == RecordKind::SessionOpen,
            Kind::Configuration => kind == RecordKind::Configuration,
            Kind::HardState => kind == RecordKind::HardState,
            Kind::Truncate => kind == RecordKind::Truncate,
            Kind::HighWater => kind == RecordKind::HighWater,
            Kind::LowWater => kind == RecordKind::LowWater,
            Kind::SnapshotMark => kind == RecordKind::SnapshotMark,
            Kind::CheckpointChunk => kind == RecordKind::CheckpointChunk,
            Kind::CheckpointEnd => kind == RecordKind::CheckpointEnd,
            Kind::Moved => kind == RecordKind::Moved,
            Kind::Summary => kind == RecordKind::Summary,
            Kind::Joined => kind == RecordKind::Joined,
            Kind::Removed => kind == RecordKind::Removed,
            Kind::Left => kind == RecordKind::Left,
            Kind::Base => kind == RecordKind::Base,
            Kind::KnownBase => kind == RecordKind::KnownBase,
            Kind::LogStart => kind == RecordKind::LogStart,
            Kind::TakeOver => kind == RecordKind::TakeOver,
            Kind::Import => kind == RecordKind::Import,
            Kind::Seal => kind == RecordKind::Seal,
            Kind::Delete => kind == RecordKind::Delete,
            Kind::Settings => kind == RecordKind::Settings,
            Kind::Cursor => kind == RecordKind::Cursor,
            Kind::Created => kind == RecordKind::Created,
            Kind::Forget => kind == RecordKind::Forget,
            Kind::CatalogMark => kind == RecordKind::CatalogMark,
        }
    }
}

impl Selection {
    /// Whether everything is shown.
    pub(super) fn is_all(&self) -> bool {
        self.partitions.is_empty() && self.kinds.is_empty() && self.from.is_none() && self.to.is_none()
    }

    /// Whether a record is shown. Padding never is.
    pub(super) fn has(&self, record: &RecordHeader) -> bool {
        record.kind != RecordKind::Pad
            && (self.partitions.is_empty()
                || self.partitions.iter().any(|p| PartitionId(*p) == record.partition))
            && (self.kinds.is_empty() || self.kinds.iter().any(|kind| kind.covers(record.kind)))
            && self.concerns(record)
    }

    /// Whether a record concerns the range of indexes: an entry or a mark in it, or a truncation below its end. Hard
    /// state and the shard's own records concern no index.
    fn concerns(&self, record: &RecordHeader) -> bool {
        let (from, to) = (self.from.unwrap_or(0), self.to.unwrap_or(u64::MAX));
        if self.from.is_none() && self.to.is_none() {
            return true;
        }
        let index = record.index.get();
        match record.kind {
            RecordKind::Truncate => index < to,
            RecordKind::HighWater | RecordKind::LowWater | RecordKind::SnapshotMark => {
                (from..=to).contains(&index)
            }
            kind if kind.is_entry() => (from..=to).contains(&index),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Index;

    fn record(kind: RecordKind, partition: u64, index: u64) -> RecordHeader {
        RecordHeader { index: Index(index), ..RecordHeader::new(kind, PartitionId(partition)) }
    }

    #[test]
    fn all_filters_must_hold_and_one_value_of_each_is_enough() {
        let all = Selection::default();
        assert!(all.is_all() && all.has(&record(RecordKind::HardState, 1, 9)));
        assert!(!all.has(&record(RecordKind::Pad, 1, 0)));
        let some = Selection {
            partitions: vec![1, 2],
            kinds: vec![Kind::Entry, Kind::Truncate],
            from: Some(5),
            to: Some(7),
        };
        for (kind, partition, index, shown) in [
            (RecordKind::Data, 1, 5, true),
            (RecordKind::Noop, 2, 7, true),
            (RecordKind::Data, 3, 5, false),
            (RecordKind::Data, 1, 4, false),
            (RecordKind::Data, 1, 8, false),
            (RecordKind::HardState, 1, 5, false),
        ] {
            assert_eq!(some.has(&record(kind, partition, index)), shown, "{kind:?} {partition} {index}");
        }
    }

    /// A truncation removes the entries above the index that it keeps, so it concerns any range that reaches above it.
    #[test]
    fn a_cut_concerns_what_it_may_have_removed() {
        let some = Selection { from: Some(5), to: Some(7), ..Selection::default() };
        for (keep, shown) in [(1, true), (4, true), (6, true), (7, false), (9, false)] {
            assert_eq!(some.has(&record(RecordKind::Truncate, 1, keep)), shown, "keeps {keep}");
        }
        assert!(!some.has(&record(RecordKind::HardState, 1, 6)), "its index is a node");
    }
}
