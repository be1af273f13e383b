//! Checks that distinguish this WAL's files from those of another data directory.
//!
//! All WALs use the same file names, and often the same partitions, indexes and generations. After a wrong restore or
//! `rsync`, a file of another WAL can therefore have valid checksums and the entries that the index expects. Such a
//! file is treated as corrupt.
//!
//! | Data | Identifies its owner by |
//! |---|---|
//! | a segment's header | the data directory, the node and the shard |
//! | a summary, including the one at the end of a sorted segment | the data directory |
//! | an entry | the cluster tag |
//!
//! A data directory is identified by its [`Incarnation`]. The *cluster tag* is a 32-bit short form of the cluster ID.
//!
//! Within one cluster, the partition, index and generation determine the bytes of an entry (invariant 3 in
//! `docs/internals/invariants.md`), so checking the cluster tag of each record that is read is enough. A `LocalLog`
//! belongs to no cluster and has the tag 0, so it relies on the segment headers and the summaries.

use crate::format::{SegmentHeader, SummaryHeader};
use crate::options::Options;
use tidelog_types::{Incarnation, NodeId, RecordHeader, RecordKind, ShardId};

/// The identity of a WAL, as recorded in its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    incarnation: Incarnation,
    node: NodeId,
    shard: ShardId,
    cluster_tag: u32,
}

impl Owner {
    pub(crate) const fn of(options: &Options) -> Owner {
        let Options { incarnation, node, shard, cluster_tag, .. } = *options;
        Owner { incarnation, node, shard, cluster_tag }
    }

    /// Whether each entry carries a cluster tag that shows where it belongs. Otherwise a file must be checked before it
    /// is read.
    pub(crate) const fn tags_entries(&self) -> bool {
        self.cluster_tag != 0
    }

    /// Whether an entry may have been written by this WAL.
    pub(crate) const fn owns_entry(&self, header: &RecordHeader) -> bool {
        header.cluster == self.cluster_tag
    }

    /// Whether an intact entry or summary chunk may have been written by this WAL.
    pub(crate) fn owns_record(&self, header: &RecordHeader, payload: &[u8]) -> bool {
        match header.kind {
            RecordKind::Summary => {
                SummaryHeader::decode(payload).is_ok_and(|head| head.incarnation == self.incarnation)
            }
            _ => self.owns_entry(header),
        }
    }

    /// The first field in which a segment's header names another owner, as (field, found, expected).
    pub(crate) fn mismatch(&self, header: &SegmentHeader) -> Option<(&'static str, u64, u64)> {
        let fields = [
            ("data directory", header.incarnation.0, self.incarnation.0),
            ("node", header.node.0, self.node.0),
            ("shard", u64::from(header.shard.0), u64::from(self.shard.0)),
        ];
        fields.into_iter().find(|(_, found, expected)| found != expected)
    }
}
