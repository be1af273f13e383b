//! Invariant 23: the tools judge a directory in the same way as the following start of its node.

use std::collections::BTreeMap;
use tidelog::EngineError;
use tidelog::embedded::RecoveryReason;
use tidelog::internal::directory::DryRun;
use tidelog::internal::{Node, Options};
use tidelog_io::Io;
use tidelog_types::{PartitionId, ShardId};
use tidelog_wal::OpenError;
use tidelog_wal::inspect::{self, InspectOptions, PartitionEnd};

/// The tools' prediction for the opening of a node's WAL.
pub(crate) enum OpeningPrediction {
    /// The WAL opens with these partition logs. A node that lacks a snapshot may end when a state machine needs it.
    Opens { ends: BTreeMap<PartitionId, PartitionEnd>, lacks_snapshot: bool },
    /// The WAL is refused, for this reason.
    Refused(String),
    /// There is no WAL yet, or it could not be read.
    Nothing,
}

impl OpeningPrediction {
    /// `epoch_min` is the WAL epoch recorded in the directory's identity.
    pub(crate) fn of(io: &mut dyn Io, options: &Options, epoch_min: u64, start: DryRun) -> OpeningPrediction {
        let dir = options.data_dir.wal(ShardId(0));
        let eyes = InspectOptions { epoch_min, ..InspectOptions::default() };
        match inspect::verify(io, &dir, eyes) {
            Ok(report) => match (report.stopped, start.rejection) {
                (Some(why), _) => OpeningPrediction::Refused(why.to_string()),
                (
                    _,
                    Some(EngineError::Io(_) | EngineError::Recovery { reason: RecoveryReason::Disk, .. }),
                ) => OpeningPrediction::Nothing,
                (_, Some(why)) => OpeningPrediction::Refused(why.to_string()),
                (None, None) => {
                    let lacks_snapshot = start.corrupt_files.iter().any(|file| file.is_needed);
                    OpeningPrediction::Opens { ends: report.partitions, lacks_snapshot }
                }
            },
            Err(OpenError::Io(_)) => OpeningPrediction::Nothing,
            Err(why) => OpeningPrediction::Refused(why.to_string()),
        }
    }

    /// Describes how the opening differed from the prediction. Returns `None` if it did not, or never reached the WAL.
    pub(crate) fn disagrees(&self, opened: &Result<&Node, EngineError>) -> Option<String> {
        match (self, opened) {
            (OpeningPrediction::Refused(why), Ok(node)) if node.shard().wal().is_some() => {
                Some(format!("the WAL was opened, and the tools say: {why}"))
            }
            (OpeningPrediction::Opens { lacks_snapshot, .. }, Err(EngineError::Recovery { reason, why }))
                if *reason != RecoveryReason::StateMachine
                    && !(*reason == RecoveryReason::Snapshot && *lacks_snapshot) =>
            {
                Some(format!("the tools find nothing, and the WAL was refused: {why}"))
            }
            (OpeningPrediction::Opens { ends, .. }, Ok(node)) => {
                let wal = node.shard().wal()?;
                let differs = |(id, end): &(&PartitionId, &PartitionEnd)| wal.last(**id) != end.last;
                let (id, end) = ends.iter().find(differs)?;
                Some(format!("partition {id} ends at {:?}, and the tools say {:?}", wal.last(*id), end.last))
            }
            _ => None,
        }
    }
}
