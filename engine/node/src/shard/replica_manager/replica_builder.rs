//! Builds a replica from its partition's origin, its recovered state, its state machine and its snapshot.

use super::state_machines::StateMachines;
use crate::mailbox::replica_table::ReplicaTable;
use crate::model::error::{Error, RecoveryReason};
use crate::model::options::Options;
use crate::model::snapshot_format::SnapshotHeader;
use crate::replica::{Machine, PartitionReplica, snapshot_files as files};
use crate::shard::recovery::origins::PartitionOrigin;
use crate::shard::recovery::{describe_corruption, replica_config};
use std::path::Path;
use tidelog_consensus::{Observation, Replica, RestoredState, SnapshotMeta};
use tidelog_io::{Completion, Foreground, Io};
use tidelog_types::{Clock, Index, PartitionId};
use tidelog_wal::RecoveryReport;

/// Borrows the components of a shard that are needed to build its replicas.
pub(in crate::shard) struct ReplicaBuilder<'a> {
    pub(in crate::shard) options: &'a Options,
    pub(in crate::shard) state_machines: &'a mut StateMachines,
    pub(in crate::shard) replica_table: &'a ReplicaTable,
    pub(in crate::shard) recovery_report: Option<&'a RecoveryReport>,
    pub(in crate::shard) cluster_tag: u32,
    /// Whether the node's data directory is excluded from the cluster, for example because it was rolled back.
    pub(in crate::shard) is_excluded: bool,
    pub(in crate::shard) clock: Clock,
}

impl ReplicaBuilder<'_> {
    /// Builds a new replica with an empty log.
    pub(in crate::shard) fn create(
        &mut self,
        io: &mut dyn Io,
        id: PartitionId,
        origin: &PartitionOrigin,
        restored: RestoredState,
    ) -> PartitionReplica {
        let config = replica_config(self.options, id, origin.configuration(), io.random());
        let replica = Replica::new(config, restored, self.clock);
        let machine = self.state_machines.create(self.options, self.cluster_tag, &origin.name(id));
        self.assemble((id, origin), replica, machine)
    }

    /// Builds a replica from the state that was recovered from the WAL. Unrelated I/O completions that arrive meanwhile
    /// are added to `other_completions`.
    ///
    /// # Errors
    /// If the replica's snapshot does not match its log.
    pub(in crate::shard) fn recover(
        &mut self,
        io: &mut dyn Io,
        (id, origin): (PartitionId, &PartitionOrigin),
        restored: RestoredState,
        other_completions: &mut Vec<Completion>,
    ) -> Result<PartitionReplica, Error> {
        let config = replica_config(self.options, id, origin.configuration(), io.random());
        let header =
            SnapshotHeader { partition: id, covered: restored.snapshot(), cluster: self.cluster_tag };
        let mut replica = Replica::new(config, restored, self.clock);
        // Before the restart, the replica may have promised not to vote during a leader's lease.
        replica.observe(self.clock.now, Observation::EarlierLeasePromises);
        let machine = self.state_machines.take_or_create(self.options, self.cluster_tag, &origin.name(id));
        let mut foreground = Foreground::new(io);
        let dir = self.options.data_dir.snapshots(id);
        if let Some(fault) =
            apply_snapshot_meta(&mut replica, &dir, header, files::open(&mut foreground, &dir, header))?
        {
            let file = dir.join(files::file_name(header.covered));
            tracing::warn!(partition = %id, %fault, file = %file.display(), "a snapshot cannot be read");
        }
        other_completions.extend(foreground.finish());
        let mut partition = self.assemble((id, origin), replica, machine);
        partition.on_corruption_at_open(
            &self.recovery_report.map_or(String::new(), |report| describe_corruption(report, id)),
        );
        Ok(partition)
    }

    /// Combines a Raft replica with its state machine, and registers it so that other threads can read its watermarks.
    fn assemble(
        &self,
        (id, origin): (PartitionId, &PartitionOrigin),
        mut replica: Replica,
        machine: Option<Machine>,
    ) -> PartitionReplica {
        replica.set_expects_settings(id != PartitionId::CORE);
        let watermarks = self.replica_table.register(id);
        watermarks.set_cluster(self.cluster_tag);
        let mut partition =
            PartitionReplica::new(id, replica, machine, watermarks, self.options.retention, self.clock);
        partition.set_partition_has_state_machine(origin.has_state_machine);
        if self.is_excluded {
            partition.observe(self.clock.now, Observation::Excluded);
        }
        partition
    }
}

/// Gives the replica the metadata of the snapshot that the WAL has recorded as its newest.
///
/// The replica needs that metadata only if an entry that the snapshot covers is corrupt, and it has no peer that could
/// repair the entry. An unreadable snapshot is an error in that case. Otherwise the replica can start without it, and the
/// read failure is returned as `Ok(Some(_))`.
pub(super) fn apply_snapshot_meta(
    replica: &mut Replica,
    dir: &Path,
    header: SnapshotHeader,
    snapshot_meta: Result<Option<SnapshotMeta>, files::SnapshotFileError>,
) -> Result<Option<files::SnapshotFileError>, Error> {
    let SnapshotHeader { partition, covered, .. } = header;
    let corruption_error = |fault: files::SnapshotFileError| {
        let file = dir.join(files::file_name(covered));
        let reason = format!(
            "partition {partition} is corrupt: its snapshot {}, which replaces the log up to entry {}, cannot be \
             used: {fault}. Nothing was changed. Restore this file from a backup, or replace this node",
            file.display(),
            covered.index
        );
        Error::recovery(RecoveryReason::Snapshot, reason)
    };
    let first_lost_indexes = [replica.log().corrupt_from(Index(1)), replica.log().first_unusable()];
    let is_snapshot_needed =
        first_lost_indexes.into_iter().flatten().any(|first_lost_index| first_lost_index <= covered.index);
    let snapshot_meta = match snapshot_meta {
        Ok(snapshot_meta) => snapshot_meta,
        Err(fault) if is_snapshot_needed && replica.is_sole_member() => return Err(corruption_error(fault)),
        Err(fault) => return Ok(Some(fault)),
    };
    if let Some(snapshot_meta) = snapshot_meta
        && !replica.resolve_from_snapshot(&snapshot_meta)
    {
        let reason = format!(
            "the snapshot {} is inconsistent with the log of partition {partition}. Nothing was changed. Restore the \
             data directory from a backup, or replace this node",
            dir.join(files::file_name(covered)).display()
        );
        return Err(Error::recovery(RecoveryReason::Snapshot, reason));
    }
    Ok(None)
}
