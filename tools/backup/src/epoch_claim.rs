//! [`EpochClaim`]: the recovery epoch in which a restored cluster continues.
//!
//! The epoch must be above those of the original cluster, and above that of every cluster that an earlier restore has
//! put in its place. The destination is all that these restores have in common, so each of them leaves an empty file
//! there, whose name records its epoch. `docs/internals/design/backup.md` has the reasoning.

use crate::manifest::RECOVERY_EPOCHS_SKIPPED;
use crate::plan::Plan;
use crate::{Error, Result, Store};
use bytes::Bytes;
use tidelog_types::{Import, RecoveryEpoch};

const CLAIMS_DIR: &str = "restores";

/// The recovery epoch of one restore.
pub(crate) struct EpochClaim {
    pub(crate) epoch: RecoveryEpoch,
    /// Set if the claims could not be read or written, so that another restore may get the same epoch.
    pub(crate) warning: Option<String>,
}

impl EpochClaim {
    /// Returns the lowest epoch that any restore of this plan gets.
    pub(crate) fn lowest(plan: &Plan) -> EpochClaim {
        let core_epoch = plan.core.as_ref().map(|_| plan.recovery_epoch);
        let saved_epoch = plan.partitions().map(|it| it.recovery_epoch()).chain(core_epoch).max();
        EpochClaim { epoch: epoch_after(saved_epoch.unwrap_or_default()), warning: None }
    }

    /// Chooses an epoch above those of the earlier restores, and records it durably. A destination that cannot be
    /// written only causes a warning, because it must not prevent a restore.
    ///
    /// # Errors
    /// If earlier restores have used up the epochs.
    pub(crate) async fn make(store: &Store, plan: &Plan) -> Result<EpochClaim> {
        let listing = store.list(CLAIMS_DIR).await;
        let claims = listing.iter().flatten().filter_map(|file| parse_name(file.location.filename()?));
        // A backup that finished after a restore shows that this restore has not replaced the original cluster.
        let earlier_epochs =
            claims.filter(|(next_number, _)| plan.backup < *next_number).map(|(_, epoch)| epoch);
        let epoch = earlier_epochs.map(epoch_after).fold(EpochClaim::lowest(plan).epoch, RecoveryEpoch::max);
        if epoch > Import::RECOVERY_EPOCH_MAX {
            return Err(Error::Rejected(format!(
                "earlier restores of backup {} have used up the recovery epochs. Nothing was changed. If no client of \
                 those clusters remains, delete {}/{CLAIMS_DIR}",
                plan.backup,
                store.destination()
            )));
        }
        let path = format!("{CLAIMS_DIR}/{}-{}", plan.next_number, epoch.0);
        let written = store.create_if_absent(&path, Bytes::new()).await;
        let warning = written.err().or(listing.err()).map(|error| {
            format!(
                "cannot record this restore in {error}. Another restore from there may repeat this one's fencing \
                 tokens and positions, so stop all clients before you restore again"
            )
        });
        Ok(EpochClaim { epoch, warning })
    }
}

/// Returns an epoch well past `epoch`, because the cluster that was in `epoch` may have used further epochs since.
fn epoch_after(epoch: RecoveryEpoch) -> RecoveryEpoch {
    RecoveryEpoch(epoch.0.saturating_add(RECOVERY_EPOCHS_SKIPPED))
}

/// Parses the name of a claim into the number that the next backup would have got, and the claimed epoch.
fn parse_name(name: &str) -> Option<(u64, RecoveryEpoch)> {
    let (next_number, epoch) = name.split_once('-')?;
    Some((next_number.parse().ok()?, RecoveryEpoch(epoch.parse().ok()?)))
}
