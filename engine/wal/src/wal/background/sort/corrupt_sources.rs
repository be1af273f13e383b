//! The files that a pass could not free, because they hold corrupt entries.
//!
//! A corrupt entry keeps its file until it is repaired or trimmed. On a tight disk, copying the other entries of that file
//! would use up the reserve and free nothing, so that no later pass and no repair had room. A pass that meets corruption
//! there is therefore abandoned, and the following ones leave the file out. Nothing is stored: after a restart, passes find
//! the corruption again.

use crate::error::ReadError;
use crate::event::WalEvent;
use crate::wal::wal_core::WalCore;
use std::collections::BTreeMap;
use tidelog_types::{Generation, Index, Lsn, PartitionId};

/// Consecutive entries of one generation that a pass could not copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptEntries {
    pub(super) partition: PartitionId,
    pub(super) generation: Generation,
    pub(super) first: Index,
    pub(super) last: Index,
}

impl CorruptEntries {
    /// The first range of these entries for which the index still points to the file at `base`.
    fn live_in(self, core: &WalCore, base: Lsn) -> Option<CorruptEntries> {
        let log = core.partitions.get(self.partition)?;
        let (first, last, _) = log.next_in(base, self.first, self.last)?;
        (log.generation_at(first) == Some(self.generation)).then_some(CorruptEntries { first, last, ..self })
    }
}

/// For each such file, the first corrupt entries that were found in it.
#[derive(Debug, Default)]
pub(super) struct CorruptSources(BTreeMap<Lsn, CorruptEntries>);

impl CorruptSources {
    /// Remembers the file at `base`, and reports the entries for repair. Returns `false` if none of them is live any more.
    pub(super) fn insert(&mut self, core: &mut WalCore, base: Lsn, entries: CorruptEntries) -> bool {
        let Some(CorruptEntries { partition, generation, first, last }) = entries.live_in(core, base) else {
            return false;
        };
        let (file, why) = (core.path_of(base), "its record is corrupt".into());
        let error = ReadError::Damaged { file, offset: 0, partition, index: first, through: last, why };
        core.events.push(WalEvent::Damaged { partition, first, last, generation, error });
        self.0.insert(base, entries);
        true
    }

    /// Forgets the files whose corrupt entries were repaired or trimmed.
    pub(super) fn forget_released(&mut self, core: &WalCore) {
        self.0.retain(|base, entries| entries.live_in(core, *base).is_some());
    }

    pub(super) fn contains(&self, base: Lsn) -> bool {
        self.0.contains_key(&base)
    }
}
