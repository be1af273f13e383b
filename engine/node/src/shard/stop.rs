//! The graceful stop of a shard, which begins by transferring its leaderships.
//!
//! All transfers run concurrently, each to the most suitable voter, while the node keeps serving its clients. The stop
//! proceeds once each partition either has another leader that this node knows or cannot be transferred, and after two
//! election timeouts at the latest. A node that was a leader first stays for one more heartbeat interval and redirects
//! its clients, because an append that hit a closed connection would have an unknown outcome.

use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The number of election timeouts allowed for the transfers: one for the target to catch up, and one for the final
/// stage.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 2;
/// How long a stopping shard waits for in-flight work.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of a graceful stop. Each phase ends at its `deadline` at the latest.
#[derive(Debug)]
pub(super) enum StopState {
    NotRequested,
    /// Leaderships are being transferred. `remaining` holds the partitions that have no other leader yet, and is `None`
    /// before the first check.
    Transferring {
        deadline: Monotonic,
        remaining: Option<BTreeSet<PartitionId>>,
    },
    /// All leaderships are transferred, and clients are redirected.
    Redirecting {
        deadline: Monotonic,
    },
    /// New work is rejected, while in-flight work completes.
    Finishing {
        deadline: Monotonic,
    },
}

impl StopState {
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, StopState::NotRequested)
    }

    pub(super) fn rejects_work(&self) -> bool {
        matches!(self, StopState::Finishing { .. })
    }

    /// The time at which the stop proceeds even without any input.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        match self {
            StopState::NotRequested => None,
            StopState::Transferring { deadline, .. }
            | StopState::Redirecting { deadline }
            | StopState::Finishing { deadline } => Some(*deadline),
        }
    }

    /// Begins the stop, unless it has already begun.
    pub(super) fn begin(&mut self, now: Monotonic, election_timeout: Duration) {
        if !self.has_begun() {
            *self = StopState::Transferring {
                deadline: now.after(election_timeout * TRANSFER_ELECTION_TIMEOUTS),
                remaining: None,
            };
        }
    }

    /// Moves to the next phase if that is due. `transfer` is `Some` while the WAL is open. It is called with its
    /// previous result, and returns the partitions that have no other leader yet.
    pub(super) fn advance(
        &mut self,
        now: Monotonic,
        heartbeat: Duration,
        transfer: Option<impl FnOnce(Option<BTreeSet<PartitionId>>) -> BTreeSet<PartitionId>>,
    ) {
        match (&mut *self, transfer) {
            (StopState::Transferring { deadline, remaining }, Some(transfer)) if now < *deadline => {
                // `remaining` is only set if an earlier check found a partition that this shard led.
                let was_leader = remaining.is_some();
                let still_led = transfer(remaining.take());
                if !still_led.is_empty() {
                    *remaining = Some(still_led);
                    return;
                }
                if was_leader {
                    tidelog_types::Branch::StopTransferredLeadership.mark();
                    *self = StopState::Redirecting { deadline: now.after(heartbeat) };
                    return;
                }
            }
            (StopState::Transferring { remaining: Some(untransferred), .. }, _) => {
                tracing::warn!(
                    partitions = untransferred.len(),
                    "stopping: some leaderships were not transferred in time"
                );
            }
            (StopState::Transferring { .. }, _) => {}
            (StopState::Redirecting { deadline }, _) if now >= *deadline => {}
            _ => return,
        }
        tracing::info!(
            "stopping: in-flight requests may complete for up to {} s, then the WAL is closed",
            DRAIN_TIMEOUT.as_secs()
        );
        *self = StopState::Finishing { deadline: now.after(DRAIN_TIMEOUT) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(10);

    fn at(ms: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_millis(ms))
    }

    fn begun_stop() -> StopState {
        let mut stop = StopState::NotRequested;
        stop.begin(at(0), Duration::from_millis(100));
        stop
    }

    /// Advances the stop to the time `ms`, on a shard that still leads `led_count` partitions. Returns whether the
    /// shard now rejects work.
    fn advance(stop: &mut StopState, ms: u64, led_count: u64) -> bool {
        stop.advance(at(ms), HEARTBEAT, Some(|_| (0..led_count).map(PartitionId).collect()));
        stop.rejects_work()
    }

    #[test]
    fn only_former_leader_stays_to_redirect_clients() {
        // A shard that leads nothing rejects work at once.
        assert!(advance(&mut begun_stop(), 0, 0));
        // This shard has transferred its two leaderships at 5 ms, and then redirects for one heartbeat interval.
        let mut stop = begun_stop();
        assert!(!advance(&mut stop, 0, 2) && !advance(&mut stop, 5, 0) && !advance(&mut stop, 14, 0));
        assert_eq!(stop.deadline(), Some(at(15)));
        assert!(advance(&mut stop, 15, 0));
    }

    #[test]
    fn repeated_stop_request_does_not_extend_transfer_deadline() {
        let mut stop = begun_stop();
        // The deadline stays at 200 ms, which is two election timeouts after the first request.
        stop.begin(at(150), Duration::from_millis(100));
        assert!(!advance(&mut stop, 199, 1) && advance(&mut stop, 200, 1));
        assert!(advance(&mut stop, 300, 1));
        assert_eq!(stop.deadline(), Some(at(200).after(DRAIN_TIMEOUT)));
    }
}
