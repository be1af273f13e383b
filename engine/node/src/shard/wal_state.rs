//! The state of a shard's WAL.
//!
//! ```text
//! Unopened --> Open --> Draining --> Closed --> Open
//!     |                                |         ^
//!     +------------> NoSpace <---------+         |
//!                       +------------------------+
//! ```
//!
//! Every state but `Open` is an [`OfflineWal`]. A WAL that fails is `Draining` until its I/O operations have completed.
//!
//! A graceful stop can begin in any of these states, and the WAL can fail during the stop. The progress of a stop is
//! therefore tracked separately ([`super::stop::StopState`]).

use super::open_wal::OpenWal;
use crate::model::error::Error;
use crate::snapshot::Snapshots;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoClass};
use tidelog_types::Monotonic;
use tidelog_wal::Wal;

/// The time after which opening the WAL is retried even if the file system still reports no space.
const FORCED_RETRY_AFTER: Duration = Duration::from_secs(30);

/// The state of a shard's WAL. Only `Open` has replicas.
#[allow(clippy::large_enum_variant)] // there is only one per shard, and a box would add an indirection to every access
pub(super) enum WalState {
    Open(OpenWal),
    Offline(OfflineWal),
}

impl WalState {
    pub(super) fn view(&self) -> WalView<'_> {
        match self {
            WalState::Open(open) => WalView::Open(open),
            WalState::Offline(offline) => WalView::Offline(offline),
        }
    }

    pub(super) fn as_open(&self) -> Option<&OpenWal> {
        self.view().as_open()
    }

    /// Takes the open WAL, if there is one, and changes the state to `Closed`.
    pub(super) fn take_open(&mut self) -> Option<OpenWal> {
        self.as_open()?;
        match std::mem::replace(self, WalState::Offline(OfflineWal::Closed)) {
            WalState::Open(open) => Some(open),
            WalState::Offline(_) => None,
        }
    }

    /// Whether no request, no message and no operation of a failed WAL is in progress.
    pub(super) fn is_drained(&self) -> bool {
        match self {
            WalState::Open(open) => open.is_idle(),
            WalState::Offline(offline) => !matches!(offline, OfflineWal::Draining(_)),
        }
    }
}

/// A borrowed [`WalState`], for the reports that describe a shard in any state.
#[derive(Clone, Copy)]
pub(super) enum WalView<'a> {
    Open(&'a OpenWal),
    Offline(&'a OfflineWal),
}

impl<'a> WalView<'a> {
    pub(super) fn as_open(self) -> Option<&'a OpenWal> {
        match self {
            WalView::Open(open) => Some(open),
            WalView::Offline(_) => None,
        }
    }

    /// The wait for disk space, if that is why the WAL is not open.
    pub(super) fn space_wait(self) -> Option<&'a SpaceWait> {
        match self {
            WalView::Open(_) => None,
            WalView::Offline(offline) => offline.space_wait(),
        }
    }

    /// If the WAL is closed for lack of space, returns the error message of the last attempt to open it.
    pub(super) fn out_of_space_reason(self) -> Option<&'a str> {
        self.space_wait().map(|wait| &*wait.reason)
    }

    /// The total bytes of the WAL's segments, including the spare segments, which are preallocated but not yet used.
    pub(super) fn wal_bytes(self) -> u64 {
        self.as_open().map_or(0, |open| open.wal.disk_bytes())
    }
}

/// The states of a WAL that is not open.
#[allow(clippy::large_enum_variant)] // there is only one per shard
pub(super) enum OfflineWal {
    /// The WAL was never opened, because the cluster is not bootstrapped or the node is just starting.
    Unopened,
    Draining(Draining),
    /// The WAL was open before, and is reopened unless the shard is stopping.
    Closed,
    NoSpace(SpaceWait),
}

impl OfflineWal {
    /// The wait for disk space, if that is why the WAL is not open.
    pub(super) fn space_wait(&self) -> Option<&SpaceWait> {
        match self {
            OfflineWal::NoSpace(wait) => Some(wait),
            _ => None,
        }
    }

    /// Takes the failed WAL, if there is one, and changes the state to `Closed`.
    pub(super) fn take_draining(&mut self) -> Option<Draining> {
        let OfflineWal::Draining(_) = self else { return None };
        match std::mem::replace(self, OfflineWal::Closed) {
            OfflineWal::Draining(draining) => Some(draining),
            _ => None,
        }
    }

    /// Whether it is time to open the WAL again.
    pub(super) fn should_reopen(&self) -> bool {
        matches!(self, OfflineWal::Closed | OfflineWal::NoSpace(SpaceWait { is_retry_due: true, .. }))
    }

    /// Records that an attempt to open the WAL ran out of space.
    pub(super) fn wait_for_space(&mut self, now: Monotonic, reason: String) {
        let since = self.space_wait().map_or(now, |wait| wait.since);
        let retry_at = now.after(FORCED_RETRY_AFTER);
        *self =
            OfflineWal::NoSpace(SpaceWait { reason, since, retry_at, has_space: false, is_retry_due: false });
    }

    /// Records that the file system has reported enough space to open the WAL.
    pub(super) fn on_space_available(&mut self) {
        if let OfflineWal::NoSpace(wait) = self {
            wait.has_space = true;
        }
    }

    /// Makes the next attempt to open the WAL due if there is enough space, or if the last attempt was long ago.
    pub(super) fn tick(&mut self, now: Monotonic) {
        if let OfflineWal::NoSpace(wait) = self {
            wait.is_retry_due |= wait.has_space || now >= wait.retry_at;
        }
    }

    /// The time at which this state may end, even if no I/O completes.
    pub(super) fn deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match self {
            // The drain waits for reads only until `abandon_reads_at`. After that time, only completions can end it.
            OfflineWal::Draining(draining) => {
                Some(Wal::abandon_reads_at(draining.since)).filter(|at| *at > now)
            }
            OfflineWal::NoSpace(wait) => Some(wait.retry_at),
            OfflineWal::Unopened | OfflineWal::Closed => None,
        }
    }
}

/// A failed WAL whose operations have not all completed yet.
pub(super) struct Draining {
    wal: Wal,
    snapshots: Snapshots,
    /// The time at which the WAL failed.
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
    /// The error message of the last attempt to open the WAL.
    pub(super) reason: String,
    /// The time of the first attempt to open the WAL that ran out of space.
    pub(super) since: Monotonic,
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
        let mut state = OfflineWal::Unopened;
        assert!(!state.should_reopen(), "the node decides when the WAL is first opened");
        state.wait_for_space(at(1), "full".into());
        state.tick(at(30));
        assert_eq!((state.should_reopen(), state.deadline(at(30))), (false, Some(at(31))));
        state.tick(at(31));
        assert!(state.should_reopen());

        state.wait_for_space(at(31), "still full".into());
        state.tick(at(32));
        assert!(!state.should_reopen());
        assert_eq!(state.space_wait().map(|wait| (&*wait.reason, wait.since)), Some(("still full", at(1))));
        state.on_space_available();
        state.tick(at(33));
        assert!(state.should_reopen());
    }

    #[test]
    fn taking_wal_that_is_not_open_leaves_state_unchanged() {
        let mut offline = OfflineWal::Unopened;
        offline.wait_for_space(at(1), "full".into());
        assert!(offline.take_draining().is_none());
        let mut state = WalState::Offline(offline);
        assert!(state.take_open().is_none());
        assert_eq!(state.view().out_of_space_reason(), Some("full"));
    }
}
