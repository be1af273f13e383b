//! Counting the bytes of a file's refs anew, from its summary.
//!
//! A ref that loses entries keeps their share of its bytes. If the records are uneven, a file can then look full although
//! it is nearly empty.

use super::choice::Source;
use super::source::{LiveSpan, Need, SpanLoader};
use crate::index::span::share;
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog_types::{Index, Lsn, PartitionId};

/// The count of one file.
#[derive(Debug)]
pub(super) struct Recount {
    base: Lsn,
    loader: SpanLoader,
    /// The bytes of each ref so far, by its partition and first index.
    bytes: BTreeMap<(PartitionId, Index), u32>,
}

impl Recount {
    pub(super) fn new(core: &mut WalCore, base: Lsn) -> Recount {
        // A ref that changes from now on makes the file an estimate again.
        core.files.change(base, |contents| contents.is_estimated = false);
        Recount { base, loader: SpanLoader::new(Source { base, stays: None }), bytes: BTreeMap::new() }
    }

    pub(super) fn take(&mut self, extent: Lsn, bytes: Bytes) {
        self.loader.take(extent, bytes);
    }

    pub(super) fn step(&mut self, core: &mut WalCore, budget: &mut usize) -> Need {
        let need = self.loader.step(core, budget, &mut |LiveSpan { partition, span, first, last }| {
            let refs = core.partitions.get(partition).map_or(&[][..], |log| &log.refs);
            if let Some(found) = refs[..refs.partition_point(|r| r.first <= first)].last() {
                let bytes = self.bytes.entry((partition, found.first)).or_default();
                *bytes = bytes.saturating_add(share(span.held, last.0 + 1 - first.0, span.count.into()));
            }
        });
        // A damaged summary is not worth a scan. A pass replaces it.
        if self.loader.is_scanning() {
            return Need::Nothing;
        }
        if need == Need::Nothing {
            for (&(partition, first), &bytes) in &self.bytes {
                if let Some(log) = core.partitions.get_mut(partition)
                    && let Ok(at) = log.refs.binary_search_by_key(&first, |r| r.first)
                    && log.refs[at].segment == self.base
                {
                    log.resize_ref(at, bytes, false, &mut core.files);
                }
            }
        }
        need
    }
}
