//! Removing the snapshots of deleted partitions, one operation at a time.
//!
//! Nothing is synced, and a failure is only logged: the next opening finds the directory and asks again.

use super::files;
use super::io_tags::IoTags;
use crate::model::data_dir::DataDir;
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidelog_io::{Io, IoError, IoErrorKind, Op, Output};
use tidelog_types::{Monotonic, PartitionId};

/// The remover of a shard's snapshot directories.
pub(super) struct SnapshotRemover {
    data_dir: DataDir,
    wanted: BTreeSet<PartitionId>,
    /// The partition whose directory was listed last, and its paths in the reverse order of their removal.
    current: PartitionId,
    paths: Vec<PathBuf>,
    /// The token of the operation in flight.
    doing: Option<u64>,
}

impl SnapshotRemover {
    pub(super) fn new(data_dir: DataDir) -> SnapshotRemover {
        SnapshotRemover {
            data_dir,
            wanted: BTreeSet::new(),
            current: PartitionId(0),
            paths: Vec::new(),
            doing: None,
        }
    }

    pub(super) fn want(&mut self, partition: PartitionId) {
        self.wanted.insert(partition);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.doing.is_none()
    }

    /// Whether anything is left to be removed.
    pub(super) fn has_work(&self) -> bool {
        !self.wanted.is_empty() || !self.paths.is_empty()
    }

    /// The time of the next step that needs no completion. A partition for which `is_busy` holds waits for its job.
    pub(super) fn deadline(&self, is_busy: impl Fn(PartitionId) -> bool) -> Option<Monotonic> {
        let has_work = !self.paths.is_empty() || self.wanted.iter().any(|id| !is_busy(*id));
        (has_work && self.is_idle()).then_some(Monotonic(0))
    }

    /// Handles the result if `tag` belongs to the remover's operation. Otherwise returns the result as `Err`.
    pub(super) fn complete(
        &mut self,
        tag: u64,
        result: Result<Output, IoError>,
    ) -> Result<(), Result<Output, IoError>> {
        if self.doing.take_if(|own| *own == tag).is_none() {
            return Err(result);
        }
        match result {
            Ok(Output::Names(names)) => {
                let dir = self.data_dir.snapshots(self.current);
                let snapshots = names.iter().filter(|name| files::position_of(name).is_some());
                self.paths = [dir.clone()].into_iter().chain(snapshots.map(|name| dir.join(name))).collect();
            }
            Err(error) if error.kind != IoErrorKind::NotFound => {
                tracing::warn!(partition = %self.current, %error, "a snapshot of a deleted partition could not be removed");
            }
            _ => {}
        }
        Ok(())
    }

    /// Takes the next step. The files of a partition that has a replica again are left alone.
    pub(super) fn run(
        &mut self,
        io: &mut dyn Io,
        tags: &mut IoTags,
        has_replica: impl Fn(PartitionId) -> bool,
        is_busy: impl Fn(PartitionId) -> bool,
    ) {
        while self.is_idle() {
            let op = if let Some(path) = self.paths.pop() {
                Op::Remove { path }
            } else if let Some(id) = self.wanted.iter().copied().find(|id| !is_busy(*id)) {
                self.wanted.remove(&id);
                self.current = id;
                Op::List { path: self.data_dir.snapshots(id) }
            } else {
                return;
            };
            if !has_replica(self.current) {
                self.doing = Some(tags.submit(io, op));
            }
        }
    }
}
