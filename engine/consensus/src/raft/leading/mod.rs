//! The work of a leader that changes nothing but the leader's own state.
//!
//! [`Leading`] borrows the [`Leader`] state mutably and the rest of the replica immutably, and exists only while the
//! replica leads. So its methods need not check the role, and cannot change the log, the hard state or the membership.
//! [`LeadingView`] is its read-only twin, which answers the queries.
//!
//! | File | Work |
//! |---|---|
//! | `state` | the [`Leader`] state, and the values that a quorum has reached |
//! | `admission` | the limits on uncommitted entries, and the timestamps of new entries |
//! | `sending` | appends, snapshot points and commit notices for the peers |
//! | `replies` | the peers' acknowledgements and rejections, and the entries that they commit |
//! | `rounds` | heartbeat rounds, check-quorum, linearizable reads and the lease |
//! | `transfers` | leadership transfers |
//!
//! This module does not know how a replica becomes leader or steps down. If an input requires more than the leader's
//! own state to change, such as a commit, the method returns that fact and `raft/leader.rs` acts on it.

mod admission;
mod replies;
mod rounds;
mod sending;
mod state;
#[cfg(test)]
mod tests;
mod transfers;

pub(super) use replies::ReplyOutcome;
pub use rounds::Lease;
pub(super) use state::Leader;

use crate::raft::durability::LogDurability;
use crate::raft::environment::Environment;
use crate::raft::log::RaftLog;
use crate::raft::membership::Membership;
use crate::raft::settings::Settings;
use tidelog_types::{Generation, PartitionId};

/// A replica while it leads, with the right to change only the leader's own state. See
/// [`Raft::leading`](crate::raft::Raft::leading).
#[derive(Debug)]
pub struct Leading<'a, S> {
    pub(super) leader: &'a mut Leader,
    pub(super) log: &'a RaftLog<S>,
    pub(super) durability: &'a LogDurability<S>,
    pub(super) membership: &'a Membership,
    pub(super) settings: &'a Settings,
    pub(super) environment: &'a Environment,
    pub(super) generation: Generation,
    pub(super) partition: PartitionId,
}

/// The read-only twin of [`Leading`]. See [`Raft::leading_view`](crate::raft::Raft::leading_view).
#[derive(Debug)]
pub struct LeadingView<'a, S> {
    pub(super) leader: &'a Leader,
    pub(super) log: &'a RaftLog<S>,
    pub(super) membership: &'a Membership,
    pub(super) settings: &'a Settings,
    pub(super) environment: &'a Environment,
    pub(super) partition: PartitionId,
}

impl<S> Leading<'_, S> {
    /// Returns the read-only twin.
    #[inline]
    pub(super) fn view(&self) -> LeadingView<'_, S> {
        let Leading { log, membership, settings, environment, partition, .. } = *self;
        LeadingView { leader: self.leader, log, membership, settings, environment, partition }
    }

    /// Returns a copy of the references, on which a hot path calls its rare steps. A call that is not inlined needs the
    /// struct in memory. With a copy, only the rare branch stores it there.
    #[inline]
    fn reborrow(&mut self) -> Leading<'_, S> {
        let Leading { log, durability, membership, settings, environment, generation, partition, .. } = *self;
        Leading {
            leader: self.leader,
            log,
            durability,
            membership,
            settings,
            environment,
            generation,
            partition,
        }
    }
}
