//! The part of a [dry run](crate::internal::directory::DryRun) that rebuilds a shard's replicas from its WAL and
//! snapshots.

use super::replica_builder::apply_snapshot_meta;
use crate::model::data_dir::CorruptFile;
use crate::model::error::Error;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::snapshot_format::SnapshotHeader;
use crate::replica::snapshot_files as files;
use crate::shard::recovery::origins::{InitialPlacement, PartitionOrigin};
use crate::shard::recovery::{ReplayCollector, replica_config, wal_options};
use tidelog_consensus::Replica;
use tidelog_io::{Foreground, Io};
use tidelog_types::Index;

/// Replays the WAL and recovers its replicas as [`super::ReplicaManager::start`] does, but changes nothing. Each
/// snapshot is read in full, because a state machine may need it at any start. Snapshots that are not intact are added
/// to `corrupt_files`.
///
/// # Errors
/// Returns the error with which the node would fail to start.
pub(crate) fn check_replica_recovery(
    io: &mut dyn Io,
    options: &Options,
    identity: &Identity,
    corrupt_files: &mut Vec<CorruptFile>,
) -> Result<(), Error> {
    let Some(bootstrapped) = identity.bootstrapped.as_ref().filter(|_| identity.wal_epoch > 0) else {
        return Ok(()); // the WAL has never been opened
    };
    let mut replayed = ReplayCollector::new(options.node);
    tidelog_wal::inspect::replay(io, &wal_options(options, identity, bootstrapped), &mut replayed)?;
    let placement = InitialPlacement::new(bootstrapped);
    let mut origins = replayed.take_origins();
    for id in Vec::from_iter(replayed.partitions()) {
        let restored = replayed.take(id)?;
        // The position of the last entry that the snapshot covers. Its index is zero if there is no snapshot.
        let covered = restored.snapshot();
        let origin = origins.remove(&id).or_else(|| PartitionOrigin::for_core(&placement, id));
        let Some(origin) = origin.filter(|_| !restored.is_removed() && covered.index > Index::ZERO) else {
            continue;
        };
        let seed = 0; // the replica never runs, so its random timeouts do not matter
        let mut replica =
            Replica::new(replica_config(options, id, origin.configuration(), seed), restored, io.clock());
        let header = SnapshotHeader { partition: id, covered, cluster: bootstrapped.cluster.tag() };
        let mut foreground = Foreground::new(io);
        let dir = options.data_dir.snapshots(id);
        let snapshot_meta = files::read_meta(&mut foreground, &dir, header).map(Some);
        let fault = apply_snapshot_meta(&mut replica, &dir, header, snapshot_meta)?;
        // A snapshot that ends before the log's first entry leaves a gap to that entry, so nothing reads it.
        let last_trimmed_index = replica.log().snapshot_point().index;
        if covered.index >= last_trimmed_index
            && let Some(fault) = fault.or_else(|| files::verify(&mut foreground, &dir, header).err())
        {
            corrupt_files.push(CorruptFile {
                path: dir.join(files::file_name(covered)),
                reason: format!("the snapshot of partition {id} cannot be used: {fault}"),
                is_required: last_trimmed_index > Index::ZERO,
            });
        }
        drop(foreground.finish());
    }
    Ok(())
}
