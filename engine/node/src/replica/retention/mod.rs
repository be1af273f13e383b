//! Decides when the state is snapshotted, and when old entries are removed from the log.
//!
//! | File | Subject |
//! |---|---|
//! | `retainer` | the [`Retainer`]: every reason to retain old entries |
//! | `follower_margin` | removable entries that are retained for peers whose progress is unknown |
//! | `snapshot_policy` | when a snapshot is due, and which one comes first |
//! | `snapshotter` | the [`Snapshotter`], which begins, offers and installs snapshots |
//! | `view` | the [`RetentionView`] of the log, the state machine and the repairs, on which all decisions are based |
//!
//! Nothing here performs I/O. The decisions are returned to the caller, or become effects of the protocol.

mod follower_margin;
mod retainer;
mod snapshot_policy;
mod snapshotter;
mod view;

pub(crate) use retainer::{IDLE_CHECK_INTERVAL, Retainer};
pub(crate) use snapshot_policy::{DiskRoom, SnapshotFacts};
pub(crate) use snapshotter::{SnapshotInput, SnapshotOffer, SnapshotStart, Snapshotter};
pub(crate) use view::RetentionView;
