//! Changes to the membership and the leadership of a partition.
//!
//! | File | Subject |
//! |---|---|
//! | `changes` | requests to change the membership, and whom a replica asks whether it was removed |
//! | `state_copies` | the [`StateCopies`]: which members have a usable copy of the state machine's state |
//! | `fitness` | the [`FitnessReports`]: how a follower lets its leader know that it should not be the next leader |
//! | `transfer` | the [`Transfers`]: leadership transfers, and the requests that wait for them |
//! | `recovery` | the [`RecoveryHandler`]: an operator's requests after a lost quorum |
//!
//! The Raft protocol performs all of these changes. This module checks the rules that the protocol does not know, and
//! builds the responses. It has no access to the WAL.

mod changes;
mod fitness;
mod recovery;
mod state_copies;
mod transfer;

pub(crate) use changes::{change_error, nodes_to_ask_about_removal, requested_change};
pub(crate) use fitness::FitnessReports;
pub(crate) use recovery::{RecoveryHandler, has_skipped_entries};
pub(crate) use state_copies::{StateCopies, is_last_copy, local_copy};
pub(crate) use transfer::{TRANSFERS_WAITING_MAX, Transfers, client_reason};
