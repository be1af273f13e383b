//! Tracks the files that a segment rewrite could not free because they contain corrupt entries.
//!
//! A corrupt entry pins its file until the entry is repaired or trimmed. When disk space is tight, copying the file's
//! other entries would use up the reserved space and free nothing, leaving no room for later rewrites or repairs. A
//! rewrite that encounters corruption in that situation is therefore abandoned, and later rewrites skip the file. This
//! state is not persisted, so after a restart, rewrites discover the corruption again.

use crate::error::ReadError;
use crate::event::WalEvent;
use crate::wal::shared_state::SharedState;
use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, Lsn, PartitionId};

/// Consecutive entries of one generation that a rewrite could not copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptEntries {
    pub(super) partition: PartitionId,
    pub(super) generation: Generation,
    pub(super) first: Index,
    pub(super) last: Index,
}

impl CorruptEntries {
    /// The first range of these entries for which the index still points to the file at `base`.
    fn live_in(self, shared: &SharedState, base: Lsn) -> Option<CorruptEntries> {
        let log = shared.partitions.get(self.partition)?;
        let (first, last, _) = log.next_range_in(base, self.first, self.last)?;
        (log.generation_at(first) == Some(self.generation)).then_some(CorruptEntries { first, last, ..self })
    }
}

/// The first corrupt entries found in each file that could not be freed, keyed by the file's base LSN.
#[derive(Debug, Default)]
pub(super) struct CorruptSources(BTreeMap<Lsn, CorruptEntries>);

impl CorruptSources {
    /// Records the file at `base` and reports the entries for repair. Returns `false` if none of the entries is live
    /// any more.
    pub(super) fn insert(&mut self, shared: &mut SharedState, base: Lsn, entries: CorruptEntries) -> bool {
        let Some(CorruptEntries { partition, generation, first, last }) = entries.live_in(shared, base)
        else {
            return false;
        };
        let file = shared.path_of(base);
        let reason = "its record is corrupt".into();
        let error = ReadError::Corrupt { file, offset: 0, partition, index: first, through: last, reason };
        shared.events.push(WalEvent::Corrupt { partition, first, last, generation, error });
        self.0.insert(base, entries);
        true
    }

    /// Forgets the files whose corrupt entries were repaired or trimmed.
    pub(super) fn forget_released(&mut self, shared: &SharedState) {
        self.0.retain(|base, entries| entries.live_in(shared, *base).is_some());
    }

    pub(super) fn contains(&self, base: Lsn) -> bool {
        self.0.contains_key(&base)
    }
}
