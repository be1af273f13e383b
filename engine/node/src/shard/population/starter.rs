//! The assembly of a replica from its origin, its recovered state, its state machine and its snapshot.

use super::machines::Machines;
use super::origins::PartitionOrigin;
use crate::mailbox::replica_table::ReplicaTable;
use crate::model::error::{Error, RecoveryReason};
use crate::model::options::Options;
use crate::model::snapshot_format::SnapshotHeader;
use crate::replica::{Machine, PartitionReplica, snapshot_files as files};
use crate::shard::lifecycle::recovery::{is_suspect, place, replica_config};
use std::path::Path;
use tidelog_consensus::{Observation, Replica, RestoredState, SnapshotMeta};
use tidelog_io::{Completion, Foreground, Io};
use tidelog_types::{Clock, Index, PartitionId};
use tidelog_wal::RecoveryReport;

/// The parts of a shard from which its replicas are made.
pub(in crate::shard) struct Starter<'a> {
    pub(in crate::shard) options: &'a Options,
    pub(in crate::shard) machines: &'a mut Machines,
    pub(in crate::shard) table: &'a ReplicaTable,
    pub(in crate::shard) report: Option<&'a RecoveryReport>,
    pub(in crate::shard) cluster: u32,
    /// Whether the node is excluded.
    pub(in crate::shard) excluded: bool,
    pub(in crate::shard) clock: Clock,
}

impl Starter<'_> {
    /// Makes a replica that begins now, with an empty log.
    pub(in crate::shard) fn begin(
        &mut self,
        io: &mut dyn Io,
        id: PartitionId,
        origin: &PartitionOrigin,
        restored: RestoredState,
    ) -> PartitionReplica {
        let config = replica_config(self.options, id, origin.configuration(), io.random());
        let replica = Replica::new(config, restored, self.clock);
        let machine = self.machines.make(self.options, self.cluster, &origin.name(id));
        self.assemble((id, origin), replica, machine)
    }

    /// Makes a replica from the state that the WAL had. `others` receives the completions that arrive meanwhile.
    ///
    /// # Errors
    /// If its snapshot does not fit its log.
    pub(in crate::shard) fn resume(
        &mut self,
        io: &mut dyn Io,
        (id, origin): (PartitionId, &PartitionOrigin),
        mut restored: RestoredState,
        others: &mut Vec<Completion>,
    ) -> Result<PartitionReplica, Error> {
        if let Some(report) = self.report {
            restored.interrupted(|index| is_suspect(report, id, index));
        }
        let config = replica_config(self.options, id, origin.configuration(), io.random());
        let header = SnapshotHeader { partition: id, covered: restored.snapshot(), cluster: self.cluster };
        let mut replica = Replica::new(config, restored, self.clock);
        replica.observe(self.clock.now, Observation::EarlierLeasePromises);
        let machine = self.machines.take_or_make(self.options, self.cluster, &origin.name(id));
        let mut fg = Foreground::new(io);
        let dir = self.options.data_dir.snapshots(id);
        if let Some(fault) = recall_snapshot(&mut replica, &dir, header, files::open(&mut fg, &dir, header))?
        {
            let file = dir.join(files::name(header.covered));
            tracing::warn!(partition = %id, %fault, file = %file.display(), "a snapshot cannot be read");
        }
        others.extend(fg.finish());
        let mut partition = self.assemble((id, origin), replica, machine);
        partition
            .damage_at_opening(self.clock, &self.report.map_or(String::new(), |report| place(report, id)));
        Ok(partition)
    }

    fn assemble(
        &self,
        (id, origin): (PartitionId, &PartitionOrigin),
        mut replica: Replica,
        machine: Option<Machine>,
    ) -> PartitionReplica {
        replica.environment_mut().expects_settings = id != PartitionId::CORE;
        let marks = self.table.hold(id);
        marks.note_cluster(self.cluster);
        let mut partition = PartitionReplica::new(id, replica, machine, marks, self.options.keep, self.clock);
        partition.set_fed(origin.fed);
        if self.excluded {
            partition.observe(self.clock.now, Observation::Excluded);
        }
        partition
    }
}

/// Gives the replica the `base` of the snapshot that the WAL's mark names. A log without corruption can do without it, and
/// the fault of an unreadable snapshot is then returned.
pub(super) fn recall_snapshot(
    replica: &mut Replica,
    dir: &Path,
    header: SnapshotHeader,
    base: Result<Option<SnapshotMeta>, files::SnapshotFault>,
) -> Result<Option<files::SnapshotFault>, Error> {
    let SnapshotHeader { partition, covered, .. } = header;
    let damaged = |fault: files::SnapshotFault| {
        let file = dir.join(files::name(covered));
        let why = format!(
            "partition {partition} is damaged: its snapshot {}, which replaces the log up to entry {}, cannot be used: {fault}. Nothing was changed. Restore this file from a backup, or replace this node",
            file.display(),
            covered.index
        );
        Error::recovery(RecoveryReason::Snapshot, why)
    };
    let lost = [replica.log().damaged_from(Index(1)), replica.log().first_unusable()];
    let is_needed = lost.into_iter().flatten().any(|first| first <= covered.index);
    let base = match base {
        Ok(base) => base,
        Err(fault) if is_needed => return Err(damaged(fault)),
        Err(fault) => return Ok(Some(fault)),
    };
    if let Some(base) = base
        && !replica.recall(&base)
    {
        let why = format!(
            "the snapshot {} contradicts the log of partition {partition}. Nothing was changed. Restore the data directory from a backup, or replace this node",
            dir.join(files::name(covered)).display()
        );
        return Err(Error::recovery(RecoveryReason::Snapshot, why));
    }
    Ok(None)
}
