//! Recomputes the live bytes of a file from its summary.
//!
//! The index keeps a byte count in each ref, which maps a range of one partition's entries to a file. When a ref loses
//! entries, its count is reduced in proportion. If record sizes are uneven, a file can then look full although it is
//! nearly empty.

use super::planner::Source;
use super::source::{LiveSpan, Need, SpanLoader};
use crate::index::span::prorate;
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog_types::{Index, Lsn, PartitionId};

/// The recount of one file.
#[derive(Debug)]
pub(super) struct Recount {
    base: Lsn,
    loader: SpanLoader,
    /// The bytes counted so far for each ref, keyed by its partition and first index.
    bytes_by_ref: BTreeMap<(PartitionId, Index), u32>,
}

impl Recount {
    pub(super) fn new(shared: &mut SharedState, base: Lsn) -> Recount {
        // If a ref changes from now on, the file is marked as estimated again.
        shared.files.update_stats(base, |stats| stats.is_estimated = false);
        Recount {
            base,
            loader: SpanLoader::new(Source { base, skipped_partition: None }),
            bytes_by_ref: BTreeMap::new(),
        }
    }

    pub(super) fn on_read(&mut self, extent: Lsn, bytes: Bytes) {
        self.loader.on_read(extent, bytes);
    }

    pub(super) fn step(&mut self, shared: &mut SharedState, budget: &mut usize) -> Need {
        let need = self.loader.step(shared, budget, &mut |LiveSpan { partition, span, first, last }| {
            let refs = shared.partitions.get(partition).map_or(&[][..], |log| &log.refs);
            if let Some(segment_ref) = refs[..refs.partition_point(|r| r.first <= first)].last() {
                let bytes = self.bytes_by_ref.entry((partition, segment_ref.first)).or_default();
                *bytes =
                    bytes.saturating_add(prorate(span.record_bytes, last.0 + 1 - first.0, span.count.into()));
            }
        });
        // A recount does not justify scanning a file whose summary is corrupt. A rewrite will replace that file.
        if self.loader.is_scanning() {
            return Need::Nothing;
        }
        if need == Need::Nothing {
            for (&(partition, first), &bytes) in &self.bytes_by_ref {
                if let Some(log) = shared.partitions.get_mut(partition)
                    && let Ok(i) = log.refs.binary_search_by_key(&first, |r| r.first)
                    && log.refs[i].segment == self.base
                {
                    let is_estimated = false;
                    log.resize_ref(i, bytes, is_estimated, &mut shared.files);
                }
            }
        }
        need
    }
}
