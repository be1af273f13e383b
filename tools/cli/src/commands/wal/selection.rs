//! The filters that select which records `tidelog wal dump` shows.

use tidelog_types::{PartitionId, RecordHeader, RecordKind};

/// The filters of `wal dump`. A record must match all given filters, and any one value of a repeated filter.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct Selection {
    /// Show only the records of this partition: its ID from `tidelog log describe`, or `core` for the cluster's
    /// metadata. Can be repeated
    #[arg(long = "partition", value_name = "PARTITION", value_parser = crate::flag::partition)]
    partitions: Vec<u64>,
    /// Show only the records for this Raft log index and later ones. An index is not a record offset
    #[arg(long, value_name = "INDEX")]
    from: Option<u64>,
    /// Show only the records for this Raft log index and earlier ones
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    /// Show only the records of this kind. Can be repeated
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<Kind>,
}

/// A record's kind, as the command line and the output name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
enum Kind {
    /// Any entry of a partition's Raft log: the kinds from `noop` to `skip`
    Entry,
    /// Empty entry that a new leader appends first
    Noop,
    /// Batch of records that a client appended
    Data,
    /// Start of a client session, which deduplicates retried appends
    SessionOpen,
    /// Raft membership change of a partition
    Configuration,
    /// New first offset of a partition, set by a trim or by retention
    LogStart,
    /// A client becomes the only writer of a partition, which fences the previous writer
    AcquireWriter,
    /// Sealing of a partition, after which it accepts no more records
    Seal,
    /// Deletion of a partition
    Delete,
    /// Change of a log's settings, such as its retention or quota
    Settings,
    /// Change or deletion of a cursor, a named offset that protects records from trimming
    Cursor,
    /// Restored part of a backup other than records: a gap in the offsets, a fencing token or a snapshot
    Import,
    /// Copies of the records that have survived a compaction
    Carried,
    /// End of a client session, at the client's request
    SessionClose,
    /// An operator clears the alarm about a possible loss
    ClearAlarm,
    /// Range of corrupt entries that a disaster recovery has skipped
    Skip,
    /// Raft hard state: the replica's current generation and its vote
    HardState,
    /// Truncation of the entries after an index, because they conflict with the leader's log
    Truncate,
    /// High-water mark (Raft's commit index) at the time of writing
    HighWater,
    /// Low-water mark: the first entry that the replica retains
    LowWater,
    /// Completion of a snapshot, with the last entry that it covers
    SnapshotMark,
    /// Chunk of a checkpoint, the saved state from which WAL recovery starts
    CheckpointChunk,
    /// End of a checkpoint
    CheckpointEnd,
    /// Marker before entries that were copied from an older segment or from another replica
    Moved,
    /// Index of a segment's entries
    Summary,
    /// Start of a replica that was added to an existing partition
    Joined,
    /// Removal of a replica from its partition. Its entries stay until a `left` or `joined` record follows
    Removed,
    /// Deletion of the entries of a removed replica
    Left,
    /// Snapshot point: the log restarts after entries that the leader had removed
    SnapshotPoint,
    /// Snapshot point that replaces corrupt entries. The entries after it are retained
    KnownSnapshotPoint,
    /// Start of one of the initial replicas of a new partition
    Created,
    /// Removal of all data of a deleted partition
    Forget,
    /// Version of the catalog (the cluster's list of logs) that the shard has applied
    CatalogMark,
}

impl Kind {
    fn matches(self, kind: RecordKind) -> bool {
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
            Kind::SnapshotPoint => kind == RecordKind::SnapshotPoint,
            Kind::KnownSnapshotPoint => kind == RecordKind::KnownSnapshotPoint,
            Kind::LogStart => kind == RecordKind::LogStart,
            Kind::AcquireWriter => kind == RecordKind::AcquireWriter,
            Kind::Import => kind == RecordKind::Import,
            Kind::Carried => kind == RecordKind::Carried,
            Kind::SessionClose => kind == RecordKind::SessionClose,
            Kind::ClearAlarm => kind == RecordKind::ClearAlarm,
            Kind::Skip => kind == RecordKind::Skip,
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
    /// Whether no filter is set, so that everything is shown.
    pub(super) fn is_unfiltered(&self) -> bool {
        self.partitions.is_empty() && self.kinds.is_empty() && self.from.is_none() && self.to.is_none()
    }

    /// Whether a record passes the filters. Padding never does.
    pub(super) fn matches(&self, record: &RecordHeader) -> bool {
        let matches_partition = self.partitions.is_empty()
            || self.partitions.iter().any(|partition| PartitionId(*partition) == record.partition);
        let matches_kind = self.kinds.is_empty() || self.kinds.iter().any(|kind| kind.matches(record.kind));
        record.kind != RecordKind::Pad && matches_partition && matches_kind && self.matches_range(record)
    }

    /// Whether a record is relevant to the index range: an entry, a watermark or a snapshot mark within the range, or a
    /// truncation below its end. Hard state and the shard's own records have no index, so they match only if no range
    /// is set.
    fn matches_range(&self, record: &RecordHeader) -> bool {
        let from = self.from.unwrap_or(0);
        let to = self.to.unwrap_or(u64::MAX);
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
    fn record_must_match_one_value_of_every_filter() {
        let unfiltered = Selection::default();
        assert!(unfiltered.is_unfiltered() && unfiltered.matches(&record(RecordKind::HardState, 1, 9)));
        assert!(!unfiltered.matches(&record(RecordKind::Pad, 1, 0)));
        let selection = Selection {
            partitions: vec![1, 2],
            kinds: vec![Kind::Entry, Kind::Truncate],
            from: Some(5),
            to: Some(7),
        };
        for (kind, partition, index, is_shown) in [
            (RecordKind::Data, 1, 5, true),
            (RecordKind::Noop, 2, 7, true),
            (RecordKind::Data, 3, 5, false),
            (RecordKind::Data, 1, 4, false),
            (RecordKind::Data, 1, 8, false),
            (RecordKind::HardState, 1, 5, false),
        ] {
            assert_eq!(
                selection.matches(&record(kind, partition, index)),
                is_shown,
                "{kind:?} {partition} {index}"
            );
        }
    }

    /// A truncation removes the entries above the index that it retains, so it is relevant to any range that extends
    /// above that index.
    #[test]
    fn truncation_matches_ranges_above_its_index() {
        let selection = Selection { from: Some(5), to: Some(7), ..Selection::default() };
        for (last_retained, is_shown) in [(1, true), (4, true), (6, true), (7, false), (9, false)] {
            assert_eq!(
                selection.matches(&record(RecordKind::Truncate, 1, last_retained)),
                is_shown,
                "keeps {last_retained}"
            );
        }
        assert!(
            !selection.matches(&record(RecordKind::HardState, 1, 6)),
            "the index field of a hard state record is a node ID"
        );
    }
}
