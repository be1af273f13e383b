//! The memory of a replica on its shard. Nothing here changes what a replica does.

use super::PartitionReplica;
use crate::model::keep::Keep;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidelog_consensus::Common;
use tidelog_io::Processor;
use tidelog_types::memory::{Prefetch, Rare};

const _: () = assert!(size_of::<PartitionReplica>() <= 1216, "a part that few replicas use is to be `Rare`");

impl PartitionReplica {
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
        self.waiting.shrink();
        self.unwritten.shrink_if(VecDeque::is_empty);
        self.rounds.shrink_if(BTreeMap::is_empty);
        self.fetches.shrink_if(BTreeMap::is_empty);
        self.fetchers.shrink_if(BTreeMap::is_empty);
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
