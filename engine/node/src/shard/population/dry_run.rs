//! The part of a [dry run](crate::internal::directory::DryRun) that rebuilds a shard's replicas from its WAL and snapshots.

use super::origins::PartitionOrigin;
use super::starter::recall_snapshot;
use crate::model::data_dir::CorruptFile;
use crate::model::error::Error;
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::model::snapshot_format::SnapshotHeader;
use crate::replica::snapshot_files as files;
use crate::shard::lifecycle::recovery::{InitialPlacement, ReplayCollector, replica_config, wal_options};
use tidelog_consensus::Replica;
use tidelog_io::{Foreground, Io};
use tidelog_types::Index;

/// Replays the WAL and resumes its replicas as [`super::Population::start`] does, but changes nothing. Each snapshot is read to
/// its end, because a state machine may need it at any start. Snapshots that are not intact are added to `corrupt`.
///
/// # Errors
/// The reason why a start would fail.
pub(crate) fn resume_replicas(
    io: &mut dyn Io,
    options: &Options,
    identity: &Identity,
    corrupt: &mut Vec<CorruptFile>,
) -> Result<(), Error> {
    let Some(bootstrapped) = identity.bootstrapped.as_ref().filter(|_| identity.wal_epoch > 0) else {
        return Ok(());
    };
    let mut replayed = ReplayCollector::new(options.node);
    tidelog_wal::inspect::replay(io, &wal_options(options, identity, bootstrapped), &mut replayed)?;
    let (placement, mut origins) = (InitialPlacement::new(bootstrapped), replayed.take_origins());
    for id in Vec::from_iter(replayed.partitions()) {
        let restored = replayed.take(id)?;
        let covered = restored.snapshot();
        let origin = origins.remove(&id).or_else(|| PartitionOrigin::of_core(&placement, id));
        let Some(origin) = origin.filter(|_| !restored.is_removed() && covered.index > Index::ZERO) else {
            continue;
        };
        let mut replica =
            Replica::new(replica_config(options, id, origin.configuration(), 0), restored, io.clock());
        let header = SnapshotHeader { partition: id, covered, cluster: bootstrapped.cluster.tag() };
        let (mut fg, dir) = (Foreground::new(io), options.data_dir.snapshots(id));
        let base = files::read_base(&mut fg, &dir, header).map(Some);
        let fault = recall_snapshot(&mut replica, &dir, header, base)?;
        // A snapshot before the log's first entry no longer leads to that entry, so nothing reads it.
        let removed = replica.log().base().index;
        if covered.index >= removed
            && let Some(fault) = fault.or_else(|| files::verify(&mut fg, &dir, header).err())
        {
            corrupt.push(CorruptFile {
                path: dir.join(files::name(covered)),
                why: format!("the snapshot of partition {id} cannot be used: {fault}"),
                is_needed: removed > Index::ZERO,
            });
        }
        drop(fg.finish());
    }
    Ok(())
}
