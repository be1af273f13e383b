//! The content of the alarm `possible_loss`, which is part of a partition's replicated state.

use crate::{Offset, PartitionId, RecoveryEpoch};
use serde::{Deserialize, Serialize};

/// The records that a partition may have given up without an operator's consent, for example when it truncated a torn
/// write after a power loss. It covers one or more recovery epochs, and is reported until an operator clears it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PossibleLoss {
    /// The lowest offset at which one of these recovery epochs began. Later records may have replaced lost ones from
    /// this offset on.
    pub first_offset: Offset,
    /// The newest of these recovery epochs.
    pub recovery_epoch: RecoveryEpoch,
}

impl PossibleLoss {
    /// Returns the loss that covers both this one and `other`.
    #[must_use]
    pub fn merge(self, other: PossibleLoss) -> PossibleLoss {
        PossibleLoss {
            first_offset: self.first_offset.min(other.first_offset),
            recovery_epoch: self.recovery_epoch.max(other.recovery_epoch),
        }
    }

    /// Describes the loss for an operator. `partition` has the given `number` in the log named `log`, unless it is the
    /// consistent core.
    pub fn describe(self, partition: PartitionId, log: &str, number: u32) -> String {
        if partition == PartitionId::CORE {
            "the consistent core may have given up its newest metadata changes, and its leases have ended"
                .into()
        } else {
            format!(
                "partition {number} of log {log} may have given up records from offset {} on",
                self.first_offset
            )
        }
    }
}
