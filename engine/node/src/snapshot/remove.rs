//! Removes the snapshots of deleted partitions, one operation at a time.
//!
//! Nothing is fsynced, and a failure is only logged, because the next WAL recovery finds the directory and schedules
//! its removal again.

use super::files;
use super::io_tags::IoTags;
use crate::model::data_dir::DataDir;
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidelog_io::{Io, IoError, IoErrorKind, Op, Output};
use tidelog_types::{Monotonic, PartitionId};

/// Removes the snapshot directories of a shard's deleted partitions.
pub(super) struct SnapshotRemover {
    data_dir: DataDir,
    pending: BTreeSet<PartitionId>,
    /// The partition whose directory was listed last. `paths` has its remaining paths, which are removed from the back,
    /// so that the directory itself, which is the first path, is removed last.
    current_partition: PartitionId,
    paths: Vec<PathBuf>,
    /// The I/O tag of the operation in flight.
    in_flight: Option<u64>,
}

impl SnapshotRemover {
    pub(super) fn new(data_dir: DataDir) -> SnapshotRemover {
        SnapshotRemover {
            data_dir,
            pending: BTreeSet::new(),
            current_partition: PartitionId(0),
            paths: Vec::new(),
            in_flight: None,
        }
    }

    pub(super) fn schedule(&mut self, partition: PartitionId) {
        self.pending.insert(partition);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Whether anything is left to be removed.
    pub(super) fn has_work(&self) -> bool {
        !self.pending.is_empty() || !self.paths.is_empty()
    }

    /// The time of the next step that is not triggered by an I/O completion. A partition for which `is_busy` returns
    /// `true` must wait until its snapshot job has ended.
    pub(super) fn deadline(&self, is_busy: impl Fn(PartitionId) -> bool) -> Option<Monotonic> {
        let has_work = !self.paths.is_empty() || self.pending.iter().any(|id| !is_busy(*id));
        (has_work && self.is_idle()).then_some(Monotonic(0))
    }

    /// Handles the result if `tag` belongs to the remover's operation. Otherwise returns the result as `Err`.
    pub(super) fn complete(
        &mut self,
        tag: u64,
        result: Result<Output, IoError>,
    ) -> Result<(), Result<Output, IoError>> {
        if self.in_flight.take_if(|in_flight_tag| *in_flight_tag == tag).is_none() {
            return Err(result);
        }
        match result {
            Ok(Output::Names(names)) => {
                let dir = self.data_dir.snapshots(self.current_partition);
                let snapshot_names = names.iter().filter(|name| files::position_of(name).is_some());
                self.paths =
                    [dir.clone()].into_iter().chain(snapshot_names.map(|name| dir.join(name))).collect();
            }
            Err(error) if error.kind != IoErrorKind::NotFound => {
                tracing::warn!(partition = %self.current_partition, %error, "a snapshot of a deleted partition could not be removed");
            }
            _ => {}
        }
        Ok(())
    }

    /// Submits the next operation. The files of a partition that has a replica again are not removed.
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
            } else if let Some(id) = self.pending.iter().copied().find(|id| !is_busy(*id)) {
                self.pending.remove(&id);
                self.current_partition = id;
                Op::List { path: self.data_dir.snapshots(id) }
            } else {
                return;
            };
            if !has_replica(self.current_partition) {
                self.in_flight = Some(tags.submit(io, op));
            }
        }
    }
}
