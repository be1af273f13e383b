//! Checks invariant 23: the offline inspection tools (WAL verification and a dry run of the start) must reach the same
//! conclusion about a data directory as the node that starts on it next.

use crate::checkers::{snapshot_path, verify_snapshot};
use std::collections::BTreeMap;
use std::path::PathBuf;
use tidelog::EngineError;
use tidelog::embedded::RecoveryReason;
use tidelog::internal::directory::DryRun;
use tidelog::internal::{Node, Options};
use tidelog_io::Io;
use tidelog_sim::World;
use tidelog_types::{Index, PartitionId, ShardId};
use tidelog_wal::OpenError;
use tidelog_wal::inspect::{self, InspectOptions, PartitionEnd};

/// The inspection tools' prediction of what happens when a node opens its WAL.
pub(crate) enum OpenPrediction {
    /// The WAL opens, and its partition logs end at `ends`. If a required snapshot is missing or corrupt, the node may
    /// still exit when a state machine needs that snapshot.
    Opens { ends: BTreeMap<PartitionId, PartitionEnd>, is_snapshot_missing: bool },
    /// The WAL is rejected for this reason.
    Rejected(String),
    /// There is no WAL yet, or it could not be read.
    Unknown,
}

impl OpenPrediction {
    /// Inspects the WAL of shard 0. `epoch_min` is the WAL epoch that is recorded in the directory's identity file.
    pub(crate) fn predict(
        io: &mut dyn Io,
        options: &Options,
        epoch_min: u64,
        dry_run: DryRun,
    ) -> OpenPrediction {
        let dir = options.data_dir.wal(ShardId(0));
        let inspect_options = InspectOptions { epoch_min, ..InspectOptions::default() };
        match inspect::verify(io, &dir, inspect_options) {
            Ok(report) => match (report.open_error, dry_run.rejection) {
                (Some(reason), _) => OpenPrediction::Rejected(reason.to_string()),
                (
                    _,
                    Some(EngineError::Io(_) | EngineError::Recovery { reason: RecoveryReason::Disk, .. }),
                ) => OpenPrediction::Unknown,
                (_, Some(reason)) => OpenPrediction::Rejected(reason.to_string()),
                (None, None) => {
                    let is_snapshot_missing = dry_run.corrupt_files.iter().any(|file| file.is_required);
                    OpenPrediction::Opens { ends: report.partitions, is_snapshot_missing }
                }
            },
            Err(OpenError::Io(_)) => OpenPrediction::Unknown,
            Err(reason) => OpenPrediction::Rejected(reason.to_string()),
        }
    }

    /// Describes how the actual start differed from the prediction. Returns `None` if they agree, or if the start never
    /// reached the WAL.
    pub(crate) fn mismatch(&self, start_result: &Result<&Node, EngineError>) -> Option<String> {
        match (self, start_result) {
            (OpenPrediction::Rejected(message), Ok(node)) if node.shard().wal().is_some() => {
                Some(format!("the WAL was opened, but the inspection tools reject it: {message}"))
            }
            (
                OpenPrediction::Opens { is_snapshot_missing, .. },
                Err(EngineError::Recovery { reason, message }),
            ) if *reason != RecoveryReason::StateMachine
                && !(*reason == RecoveryReason::Snapshot && *is_snapshot_missing) =>
            {
                Some(format!("the inspection tools find no problem, but the WAL was rejected: {message}"))
            }
            (OpenPrediction::Opens { ends, .. }, Ok(node)) => {
                let wal = node.shard().wal()?;
                let differs = |(id, end): &(&PartitionId, &PartitionEnd)| wal.last(**id) != end.last;
                let (id, end) = ends.iter().find(differs)?;
                Some(format!(
                    "partition {id} ends at {:?}, but the inspection tools report {:?}",
                    wal.last(*id),
                    end.last
                ))
            }
            _ => None,
        }
    }
}

/// Describes a corrupt snapshot that a node which has just started may need, if the dry run has not reported its file.
pub(crate) fn unreported_snapshot(
    world: &World,
    id: u64,
    node: &Node,
    reported: &[PathBuf],
) -> Option<String> {
    let shard = node.shard();
    shard.partitions().find_map(|partition| {
        let log = shard.replica(partition)?.log();
        let covered = log.snapshot();
        let path = snapshot_path(partition.get(), covered);
        let is_needed = covered.index >= log.snapshot_point().index.max(Index(1));
        if !is_needed || reported.contains(&path) {
            return None;
        }
        let reason = verify_snapshot(world, id, partition.get(), covered).err()?;
        Some(format!("the inspection tools do not report {}: {reason}", path.display()))
    })
}
