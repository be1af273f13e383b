//! The state of a shard's WAL.
//!
//! ```text
//! Unopened --> Open --> Draining --> Closed --> Open
//!     |                                |         ^
//!     +------------> NoSpace <---------+         |
//!                       +------------------------+
//! ```
//!
//! A graceful stop can begin in any of these states, and the WAL can fail during the stop. The progress of a stop is
//! therefore tracked separately ([`super::stop::StopState`]).

use super::network::Network;
use super::open_wal::OpenWal;
use super::replicas::Replicas;
use crate::model::error::Error;
use crate::replica::{Context, PartitionReplica};
use crate::snapshot::Snapshots;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoClass};
use tidelog_types::{Clock, Monotonic, PartitionId};
use tidelog_wal::Wal;

/// The time after which opening the WAL is retried even if the file system still reports no space.
const FORCED_RETRY_AFTER: Duration = Duration::from_secs(30);

/// The state of a shard's WAL. Only `Open` has replicas.
#[allow(clippy::large_enum_variant)] // there is only one per shard, and a box would add an indirection to every access
pub(super) enum WalState {
    /// The WAL was never opened, because the cluster is not bootstrapped or the node is just starting.
    Unopened,
    Open(OpenWal),
    Draining(Draining),
    /// The WAL was open before, and is reopened unless the shard is stopping.
    Closed,
    NoSpace(SpaceWait),
}

impl WalState {
    pub(super) fn as_open(&self) -> Option<&OpenWal> {
        match self {
            WalState::Open(open) => Some(open),
            _ => None,
        }
    }

    pub(super) fn as_open_mut(&mut self) -> Option<&mut OpenWal> {
        match self {
            WalState::Open(open) => Some(open),
            _ => None,
        }
    }

    /// The consistent core's replica, if this shard hosts it.
    pub(super) fn core(&self) -> Option<&PartitionReplica> {
        self.as_open()?.replicas.partitions.get(PartitionId::CORE)
    }

    /// Returns the error of a failed state machine, which shuts the node down. The replicas and the WAL are not
    /// notified, so the effect is that of a killed process, and the outcome of waiting requests is *unknown*.
    pub(super) fn check_state_machines(&mut self) -> Result<(), Error> {
        let open = self.as_open_mut().filter(|open| open.outbox.has_pending_events());
        open.and_then(|open| open.outbox.take_failure()).map_or(Ok(()), Err)
    }

    /// Wakes the callers whose responses have been stored.
    pub(super) fn wake_responded_callers(&mut self) {
        if let Some(open) = self.as_open_mut() {
            open.batch_delay.wake();
        }
    }

    /// Whether no request, no message and no operation of a failed WAL is in progress.
    pub(super) fn is_drained(&self) -> bool {
        !matches!(self, WalState::Draining(_)) && self.as_open().is_none_or(OpenWal::is_idle)
    }

    /// The total bytes of the WAL's segments, including the spare segments.
    pub(super) fn wal_bytes(&self) -> u64 {
        self.as_open().map_or(0, |open| open.wal.disk_bytes())
    }

    /// Takes the open WAL, if there is one, and changes the state to `Closed`.
    pub(super) fn take_open(&mut self) -> Option<OpenWal> {
        self.as_open()?;
        match std::mem::replace(self, WalState::Closed) {
            WalState::Open(open) => Some(open),
            _ => None,
        }
    }

    /// Takes the failed WAL, if there is one, and changes the state to `Closed`.
    pub(super) fn take_draining(&mut self) -> Option<Draining> {
        let WalState::Draining(_) = self else { return None };
        match std::mem::replace(self, WalState::Closed) {
            WalState::Draining(draining) => Some(draining),
            _ => None,
        }
    }

    /// Whether it is time to open the WAL again.
    pub(super) fn should_reopen(&self) -> bool {
        matches!(self, WalState::Closed | WalState::NoSpace(SpaceWait { is_retry_due: true, .. }))
    }

    /// If the WAL is closed for lack of space, returns the error message of the last attempt to open it.
    pub(super) fn out_of_space_reason(&self) -> Option<&str> {
        match self {
            WalState::NoSpace(wait) => Some(&wait.reason),
            _ => None,
        }
    }

    /// While the shard is waiting for space, returns the time of the first attempt to open the WAL that ran out of
    /// space.
    pub(super) fn out_of_space_since(&self) -> Option<Monotonic> {
        match self {
            WalState::NoSpace(wait) => Some(wait.since),
            _ => None,
        }
    }

    /// Records that an attempt to open the WAL ran out of space.
    pub(super) fn wait_for_space(&mut self, now: Monotonic, reason: String) {
        let (since, retry_at) = (self.out_of_space_since().unwrap_or(now), now.after(FORCED_RETRY_AFTER));
        *self =
            WalState::NoSpace(SpaceWait { reason, since, retry_at, has_space: false, is_retry_due: false });
    }

    /// Records that the file system has reported enough space to open the WAL.
    pub(super) fn on_space_available(&mut self) {
        if let WalState::NoSpace(wait) = self {
            wait.has_space = true;
        }
    }

    /// Makes the next attempt to open the WAL due if there is enough space, or if the last attempt was long ago.
    pub(super) fn tick(&mut self, now: Monotonic) {
        if let WalState::NoSpace(wait) = self {
            wait.is_retry_due |= wait.has_space || now >= wait.retry_at;
        }
    }

    /// The time at which a state without an open WAL may end, even if no I/O completes.
    pub(super) fn deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match self {
            // After that time, only completions end the drain.
            WalState::Draining(draining) => {
                Some(Wal::abandon_reads_at(draining.since)).filter(|at| *at > now)
            }
            WalState::NoSpace(wait) => Some(wait.retry_at),
            WalState::Unopened | WalState::Open(_) | WalState::Closed => None,
        }
    }
}

/// Splits an open WAL's state into the replicas and the context for a call into one of them.
#[inline]
pub(super) fn split<'a>(
    state: &'a mut WalState,
    io: &'a mut dyn Io,
    network: &'a mut Network,
    clock: Clock,
) -> Option<(&'a mut Replicas, Context<'a>)> {
    let (replicas, _, cx) = state.as_open_mut()?.split(io, network, clock);
    Some((replicas, cx))
}

/// A failed WAL whose operations have not all completed yet.
pub(super) struct Draining {
    wal: Wal,
    snapshots: Snapshots,
    since: Monotonic,
    /// The error with which the node shuts down after the drain, if any.
    fatal_error: Option<Error>,
}

impl Draining {
    pub(super) fn new(
        wal: Wal,
        snapshots: Snapshots,
        since: Monotonic,
        fatal_error: Option<Error>,
    ) -> Draining {
        Draining { wal, snapshots, since, fatal_error }
    }

    /// Handles a completion of the failed WAL or of its snapshots.
    pub(super) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match completion.tag.class {
            IoClass::Engine => self.snapshots.drain_completion(completion),
            // The events are dropped, because all waiting requests already got their responses when the WAL failed.
            _ => self.wal.complete(io, completion, &mut Vec::new()),
        }
    }

    /// Whether all operations have completed, so that the WAL may be closed and reopened.
    pub(super) fn is_drained(&self, now: Monotonic) -> bool {
        self.wal.is_ready_to_close(self.since, now) && self.snapshots.is_drained()
    }

    pub(super) fn wal_mut(&mut self) -> &mut Wal {
        &mut self.wal
    }

    /// Returns the error with which the node must shut down, if the WAL has failed too often.
    pub(super) fn into_result(self) -> Result<(), Error> {
        self.fatal_error.map_or(Ok(()), Err)
    }
}

/// The state of a WAL that could not be opened and is waiting for disk space.
pub(super) struct SpaceWait {
    reason: String,
    since: Monotonic,
    /// The time of the next attempt, whatever the file system reports.
    retry_at: Monotonic,
    /// Whether the file system has reported enough space since the last attempt.
    has_space: bool,
    is_retry_due: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_secs(seconds))
    }

    #[test]
    fn wal_open_is_retried_when_space_frees_or_after_timeout() {
        let mut state = WalState::Unopened;
        assert!(!state.should_reopen(), "the node decides when the WAL is first opened");
        state.wait_for_space(at(1), "full".into());
        state.tick(at(30));
        assert_eq!((state.should_reopen(), state.deadline(at(30))), (false, Some(at(31))));
        state.tick(at(31));
        assert!(state.should_reopen());

        state.wait_for_space(at(31), "still full".into());
        state.tick(at(32));
        assert!(!state.should_reopen());
        assert_eq!(
            (state.out_of_space_reason(), state.out_of_space_since()),
            (Some("still full"), Some(at(1)))
        );
        state.on_space_available();
        state.tick(at(33));
        assert!(state.should_reopen());
    }

    #[test]
    fn taking_wal_that_is_not_open_leaves_state_unchanged() {
        let mut state = WalState::Unopened;
        state.wait_for_space(at(1), "full".into());
        assert!(state.take_open().is_none() && state.take_draining().is_none());
        assert_eq!(state.out_of_space_reason(), Some("full"));
    }
}
