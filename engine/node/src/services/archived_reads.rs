//! The client reads of a shard that wait for the node's archive. They hold no slot of the disk's reads, so a slow
//! bucket delays only the readers of archived records.

use super::PendingRead;
use crate::mailbox::archive::{ArchiveMailbox, ArchiveRequest};
use std::collections::BTreeMap;
use tidelog_types::{PartitionId, RecoveryEpoch};

/// The maximum number of reads that wait for the archive.
const WAITING_MAX: usize = 1024;
/// Why a node without an archive can neither upload records nor read them back.
pub(crate) const NO_ARCHIVE: &str =
    "this node runs no archive: its application must call `tidelog_archive::attach`";

/// A read that waits for the archive.
#[derive(Debug)]
pub(crate) struct ArchivedRead {
    pub(crate) partition: PartitionId,
    /// The recovery epoch in which the read was located.
    pub(crate) recovery_epoch: RecoveryEpoch,
    pub(crate) read: PendingRead,
}

#[derive(Debug, Default)]
pub(crate) struct ArchivedReads {
    /// The reads of this tick, which are submitted at its end.
    unsent: Vec<(ArchiveRequest, PendingRead)>,
    waiting: BTreeMap<u64, ArchivedRead>,
}

impl ArchivedReads {
    pub(crate) fn has_room(&self) -> bool {
        self.unsent.len() + self.waiting.len() < WAITING_MAX
    }

    pub(crate) fn push(&mut self, request: ArchiveRequest, read: PendingRead) {
        self.unsent.push((request, read));
    }

    #[inline]
    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn unsent_offsets(&self) -> Vec<tidelog_types::Offsets> {
        self.unsent.iter().map(|(request, _)| request.offsets).collect()
    }

    /// Submits the new reads. Returns them if the node has no archive.
    pub(crate) fn submit(&mut self, mailbox: &ArchiveMailbox) -> Vec<PendingRead> {
        let mut rejected = Vec::new();
        for (request, read) in self.unsent.drain(..) {
            let partition = request.partition;
            let recovery_epoch = request.epochs.current();
            match mailbox.submit(request) {
                Some(id) => _ = self.waiting.insert(id, ArchivedRead { partition, recovery_epoch, read }),
                None => rejected.push(read),
            }
        }
        rejected
    }

    /// Returns the read whose result has this id, unless it was abandoned.
    pub(crate) fn finish(&mut self, id: u64) -> Option<ArchivedRead> {
        self.waiting.remove(&id)
    }

    /// Drops all reads, and returns them.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = PendingRead> + use<> {
        let ArchivedReads { unsent, waiting } = std::mem::take(self);
        unsent.into_iter().map(|(_, read)| read).chain(waiting.into_values().map(|waiting| waiting.read))
    }
}
