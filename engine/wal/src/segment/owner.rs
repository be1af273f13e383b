//! The checks that tell this WAL's files from those of another data directory.
//!
//! All WALs use the same file names, and often the same partitions, indexes and generations. After a wrong restore or `rsync`,
//! a file of another WAL therefore has valid checksums and the entries that the index expects. It counts as corrupt.
//!
//! | Bytes | Name their owner by |
//! |---|---|
//! | a segment's header | the data directory, the node and the shard |
//! | a summary, also that at the end of a sorted file | the data directory |
//! | an entry | the cluster tag |
//!
//! Within one cluster, partition, index and generation determine the bytes of an entry (invariant 3), so the tag is enough
//! for each record that is read. A `LocalLog` has no cluster and the tag 0. It relies on the headers and the summaries.

use crate::format::{SegmentHeader, SummaryHead};
use crate::options::Options;
use tidelog_types::{Incarnation, NodeId, RecordHeader, RecordKind, ShardId};

/// The description of a file that fails these checks.
pub(crate) const FOREIGN_FILE: &str = "the file is not the one that this data directory wrote";

/// The identity of a WAL, as its files repeat it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    store: Incarnation,
    node: NodeId,
    shard: ShardId,
    cluster_tag: u32,
}

impl Owner {
    pub(crate) const fn of(options: &Options) -> Owner {
        let Options { store, node, shard, cluster_tag, .. } = *options;
        Owner { store, node, shard, cluster_tag }
    }

    /// Whether each entry shows by itself that it belongs here. Otherwise a file must be checked before it is read.
    pub(crate) const fn tags_entries(&self) -> bool {
        self.cluster_tag != 0
    }

    /// Whether an entry may have been written by this WAL.
    pub(crate) const fn owns_entry(&self, header: &RecordHeader) -> bool {
        header.cluster == self.cluster_tag
    }

    /// Whether an intact entry or piece of a summary may have been written by this WAL.
    pub(crate) fn owns_record(&self, header: &RecordHeader, payload: &[u8]) -> bool {
        match header.kind {
            RecordKind::Summary => SummaryHead::decode(payload).is_ok_and(|head| head.store == self.store),
            _ => self.owns_entry(header),
        }
    }

    /// The first field in which a segment's header names another owner, as (field, found, expected).
    pub(crate) fn mismatch(&self, header: &SegmentHeader) -> Option<(&'static str, u64, u64)> {
        let fields = [
            ("data directory", header.store.0, self.store.0),
            ("node", header.node.0, self.node.0),
            ("shard", u64::from(header.shard.0), u64::from(self.shard.0)),
        ];
        fields.into_iter().find(|(_, found, expected)| found != expected)
    }
}
