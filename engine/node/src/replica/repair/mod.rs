//! Repairs corrupt entries with intact copies from peers, and supplies such copies to peers.
//!
//! | File | Subject |
//! |---|---|
//! | `repairer` | the [`Repairer`], which holds the repair state and reports corruption |
//! | `peer_requests` | what peers have recently requested from this replica |
//! | `handler` | the [`RepairHandler`], which sends the requests and handles the messages of peers |
//!
//! - **Guarantees.** No corrupt entry is sent to anyone. Only the verified records of a peer's response are used.
//! - **Out of scope.** Repair works without a leader, so nothing here depends on leadership. The repaired entries are
//!   not written here, because the consensus protocol requests that write through its effects. Its
//!   [`tidelog_consensus::RepairPlanner`] decides which peer is asked for which entries, and when.

mod handler;
mod peer_requests;
mod repairer;

pub(crate) use handler::{RepairHandler, RepairOutcome, send_repair_range};
pub(crate) use repairer::Repairer;
