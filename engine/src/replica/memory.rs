//! The memory of a replica on its shard. Nothing here changes what a replica does.

use super::LocalReplica;
use crate::keep::Keep;
use std::sync::Arc;
use tidelog_consensus::Common;
use tidelog_io::Processor;
use tidelog_types::memory::{Prefetch, Rare};

const _: () = assert!(size_of::<LocalReplica>() <= 2048, "a part that few replicas use is to be `Rare`");

impl LocalReplica {
    /// Prefetches the memory that an append touches: at depth 0 the replica itself, then as
    /// [`tidelog_consensus::Replica::prefetch`].
    pub(crate) fn prefetch(&self, depth: usize) {
        if depth == 0 {
            return Processor::part(self);
        }
        if depth == 1 {
            Processor::part(&*self.marks);
            Processor::ends(&self.held);
            self.waiting.prefetch::<Processor>();
        }
        self.replica.prefetch::<Processor>(depth);
    }

    /// See [`tidelog_consensus::Replica::shrink`].
    pub(crate) fn shrink(&mut self) {
        self.held.shrink_to_fit();
        self.unwritten.shrink_to_fit();
        self.waiting.shrink();
        // A map that has become empty keeps its last node until it is cleared.
        if self.rounds.is_empty() {
            self.rounds.clear();
        }
        if self.fetches.is_empty() {
            self.fetches.clear();
        }
        if self.parked() == 0 && self.parked.deadline().is_none() {
            self.parked = Rare::default();
        }
        self.replica.shrink();
    }

    /// See [`tidelog_consensus::Replica::share`].
    pub(crate) fn share(&mut self, common: &mut Common, keep: &mut Option<Arc<Keep>>) {
        self.replica.share(common);
        match keep {
            Some(same) if *same == self.keep => self.keep = Arc::clone(same),
            _ => *keep = Some(Arc::clone(&self.keep)),
        }
    }
}
