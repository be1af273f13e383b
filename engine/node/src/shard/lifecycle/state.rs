//! The state of a shard's WAL.
//!
//! ```text
//! Unopened --> Open --> Draining --> Closed --> Open
//!     |                                |         ^
//!     +------------> NoSpace <---------+         |
//!                       +------------------------+
//! ```
//!
//! A clean stop can begin in each of these states, and the WAL can fail during it. So its progress is a value of its
//! own ([`super::stop::Stop`]).

use super::open_wal::OpenWal;
use crate::model::error::Error;
use crate::replica::PartitionReplica;
use crate::snapshot::Snapshots;
use std::time::Duration;
use tidelog_io::{Completion, Io, IoClass};
use tidelog_types::{Monotonic, PartitionId};
use tidelog_wal::Wal;

/// The time after which an opening is retried even if the file system reports no space.
const RETRY_ANYWAY: Duration = Duration::from_secs(30);

/// The state of a shard's WAL. Only `Open` has replicas.
#[allow(clippy::large_enum_variant)] // a shard has one, and a box would be followed on every access
pub(in crate::shard) enum State {
    /// The WAL was never opened, because the cluster is not bootstrapped or the node is just starting.
    Unopened,
    Open(OpenWal),
    Draining(Draining),
    /// The WAL was open before. It is opened again unless the shard stops.
    Closed,
    NoSpace(SpaceWait),
}

impl State {
    pub(in crate::shard) fn open(&self) -> Option<&OpenWal> {
        match self {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    pub(in crate::shard) fn open_mut(&mut self) -> Option<&mut OpenWal> {
        match self {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    /// The replica of the consistent core, if it is in this shard.
    pub(in crate::shard) fn core(&self) -> Option<&PartitionReplica> {
        self.open()?.replicas.partitions.get(PartitionId::CORE)
    }

    /// Returns the error of a failed state machine, which ends the node. The replicas and the WAL are not told. The
    /// effect is that of a killed process, and waiting requests get *unknown*.
    pub(in crate::shard) fn check_machines(&mut self) -> Result<(), Error> {
        let open = self.open_mut().filter(|open| open.outbox.has_news());
        open.and_then(|open| open.outbox.take_failure()).map_or(Ok(()), Err)
    }

    /// Wakes the callers whose answers are stored.
    pub(in crate::shard) fn wake_answered(&mut self) {
        if let Some(open) = self.open_mut() {
            open.returning.wake();
        }
    }

    /// Whether no request, no message and no operation of a failed WAL is under way.
    pub(in crate::shard) fn drained(&self) -> bool {
        !matches!(self, State::Draining(_)) && self.open().is_none_or(OpenWal::is_idle)
    }

    /// Bytes of the WAL's segments, including the prepared ones.
    pub(in crate::shard) fn log_bytes(&self) -> u64 {
        self.open().map_or(0, |open| open.wal.disk_bytes())
    }

    /// Takes the open WAL, if there is one, and leaves `Closed`.
    pub(in crate::shard) fn take_open(&mut self) -> Option<OpenWal> {
        self.open()?;
        match std::mem::replace(self, State::Closed) {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    /// Takes the failed WAL, if there is one, and leaves `Closed`.
    pub(in crate::shard) fn take_draining(&mut self) -> Option<Draining> {
        let State::Draining(_) = self else { return None };
        match std::mem::replace(self, State::Closed) {
            State::Draining(draining) => Some(draining),
            _ => None,
        }
    }

    /// Whether it is time to open the WAL again.
    pub(in crate::shard) fn wants_opening(&self) -> bool {
        matches!(self, State::Closed | State::NoSpace(SpaceWait { is_due: true, .. }))
    }

    /// The reason why the WAL is not open, if that is a lack of space.
    pub(in crate::shard) fn lacks_space(&self) -> Option<&str> {
        match self {
            State::NoSpace(wait) => Some(&wait.why),
            _ => None,
        }
    }

    /// The time of the first attempt to open the WAL that found no space, while the shard waits for some.
    pub(in crate::shard) fn lacks_space_since(&self) -> Option<Monotonic> {
        match self {
            State::NoSpace(wait) => Some(wait.since),
            _ => None,
        }
    }

    /// Records that an attempt to open the WAL found no space.
    pub(in crate::shard) fn wait_for_space(&mut self, now: Monotonic, why: String) {
        let (since, retry_at) = (self.lacks_space_since().unwrap_or(now), now.after(RETRY_ANYWAY));
        *self = State::NoSpace(SpaceWait { why, since, retry_at, has_space: false, is_due: false });
    }

    /// Records that the file system has reported enough space for an opening.
    pub(in crate::shard) fn found_space(&mut self) {
        if let State::NoSpace(wait) = self {
            wait.has_space = true;
        }
    }

    /// Makes the next attempt to open the WAL due if there is space for it, or if the last one was long ago.
    pub(in crate::shard) fn tick(&mut self, now: Monotonic) {
        if let State::NoSpace(wait) = self {
            wait.is_due |= wait.has_space || now >= wait.retry_at;
        }
    }

    /// The time at which a state without an open WAL may end even if nothing completes.
    pub(in crate::shard) fn deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match self {
            // After that time, only completions end the drain.
            State::Draining(draining) => Some(Wal::gives_up_reads_at(draining.since)).filter(|at| *at > now),
            State::NoSpace(wait) => Some(wait.retry_at),
            State::Unopened | State::Open(_) | State::Closed => None,
        }
    }
}

/// A failed WAL whose operations have not all completed yet.
pub(in crate::shard) struct Draining {
    wal: Wal,
    snapshots: Snapshots,
    since: Monotonic,
    /// The error with which the node ends after the drain, if any.
    fatal: Option<Error>,
}

impl Draining {
    pub(in crate::shard) fn new(
        wal: Wal,
        snapshots: Snapshots,
        since: Monotonic,
        fatal: Option<Error>,
    ) -> Draining {
        Draining { wal, snapshots, since, fatal }
    }

    /// Handles a completion of the failed WAL or of its snapshots.
    pub(in crate::shard) fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        match completion.tag.class {
            IoClass::Engine => self.snapshots.drained(completion),
            // The events are dropped, because all waiting requests were answered at the failure.
            _ => self.wal.complete(io, completion, &mut Vec::new()),
        }
    }

    /// Whether all operations have ended, so that the WAL may be closed and opened again.
    pub(in crate::shard) fn has_ended(&self, now: Monotonic) -> bool {
        self.wal.has_ended(self.since, now) && self.snapshots.is_drained()
    }

    pub(in crate::shard) fn wal_mut(&mut self) -> &mut Wal {
        &mut self.wal
    }

    /// Returns the error with which the node must end, if the WAL has failed too often.
    pub(in crate::shard) fn into_result(self) -> Result<(), Error> {
        self.fatal.map_or(Ok(()), Err)
    }
}

/// The wait of a WAL that could not be opened for lack of space.
pub(in crate::shard) struct SpaceWait {
    why: String,
    since: Monotonic,
    /// The time of the next attempt, whatever the file system reports.
    retry_at: Monotonic,
    /// Whether the file system has reported enough space since the last attempt.
    has_space: bool,
    is_due: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_secs(seconds))
    }

    #[test]
    fn an_opening_without_space_is_retried_when_there_is_some_or_after_a_while() {
        let mut state = State::Unopened;
        assert!(!state.wants_opening(), "the node decides on the first opening");
        state.wait_for_space(at(1), "full".into());
        state.tick(at(30));
        assert_eq!((state.wants_opening(), state.deadline(at(30))), (false, Some(at(31))));
        state.tick(at(31));
        assert!(state.wants_opening());

        state.wait_for_space(at(31), "still full".into());
        state.tick(at(32));
        assert!(!state.wants_opening());
        assert_eq!((state.lacks_space(), state.lacks_space_since()), (Some("still full"), Some(at(1))));
        state.found_space();
        state.tick(at(33));
        assert!(state.wants_opening());
    }

    #[test]
    fn closing_a_wal_that_is_not_open_leaves_the_state() {
        let mut state = State::Unopened;
        state.wait_for_space(at(1), "full".into());
        assert!(state.take_open().is_none() && state.take_draining().is_none());
        assert_eq!(state.lacks_space(), Some("full"));
    }
}
