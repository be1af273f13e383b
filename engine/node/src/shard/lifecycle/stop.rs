//! The clean stop of a shard, which begins with the transfer of its leaderships.
//!
//! All transfers run at once, each to the best-placed voter, while the node serves its clients as before. The stop
//! continues when each partition has another leader that this node knows, or cannot be transferred, and at the latest
//! after two election time-outs. Before that, a node that has led stays for a heartbeat interval and redirects its
//! clients, because an append that meets a closed connection would end as unknown.

use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The maximum election time-outs for the transfers: one to catch up, one for the last part.
const TIMEOUTS_MAX: u32 = 2;
/// How long a stopping shard waits for what is in flight.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// The progress of a clean stop. Each step ends at `until` at the latest.
#[derive(Debug)]
pub(in crate::shard) enum Stop {
    NotAsked,
    /// `left` has the partitions without another leader yet. It is `None` before the first check.
    Transferring {
        until: Monotonic,
        left: Option<BTreeSet<PartitionId>>,
    },
    /// All leaderships are transferred, and clients are redirected.
    Redirecting {
        until: Monotonic,
    },
    /// New work is refused, and work in flight ends.
    Finishing {
        until: Monotonic,
    },
}

impl Stop {
    pub(in crate::shard) fn has_begun(&self) -> bool {
        !matches!(self, Stop::NotAsked)
    }

    pub(in crate::shard) fn refuses_work(&self) -> bool {
        matches!(self, Stop::Finishing { .. })
    }

    /// The time at which the stop continues even without any input.
    pub(in crate::shard) fn deadline(&self) -> Option<Monotonic> {
        match self {
            Stop::NotAsked => None,
            Stop::Transferring { until, .. } | Stop::Redirecting { until } | Stop::Finishing { until } => {
                Some(*until)
            }
        }
    }

    /// Begins the stop, unless it has begun.
    pub(in crate::shard) fn begin(&mut self, now: Monotonic, election_timeout: Duration) {
        if !self.has_begun() {
            *self = Stop::Transferring { until: now.after(election_timeout * TIMEOUTS_MAX), left: None };
        }
    }

    /// Takes the next step if it is due. `transfer` is given while the WAL is open. It gets its previous result, and
    /// returns the partitions that have no other leader yet.
    pub(in crate::shard) fn advance(
        &mut self,
        now: Monotonic,
        heartbeat: Duration,
        transfer: Option<impl FnOnce(Option<BTreeSet<PartitionId>>) -> BTreeSet<PartitionId>>,
    ) {
        match (&mut *self, transfer) {
            (Stop::Transferring { until, left }, Some(transfer)) if now < *until => {
                let has_led = left.is_some();
                let led = transfer(left.take());
                if !led.is_empty() {
                    *left = Some(led);
                    return;
                }
                if has_led {
                    *self = Stop::Redirecting { until: now.after(heartbeat) };
                    return;
                }
            }
            (Stop::Transferring { left: Some(late), .. }, _) => {
                tracing::warn!(
                    partitions = late.len(),
                    "stopping: some leaderships were not transferred in time"
                );
            }
            (Stop::Transferring { .. }, _) => {}
            (Stop::Redirecting { until }, _) if now >= *until => {}
            _ => return,
        }
        tracing::info!(
            "stopping: requests under way are answered for up to {} s, then the WAL is closed",
            DRAIN_MAX.as_secs()
        );
        *self = Stop::Finishing { until: now.after(DRAIN_MAX) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(10);

    fn at(ms: u64) -> Monotonic {
        Monotonic(0).after(Duration::from_millis(ms))
    }

    fn begun() -> Stop {
        let mut stop = Stop::NotAsked;
        stop.begin(at(0), Duration::from_millis(100));
        stop
    }

    /// Advances the stop of a shard that still leads `led` partitions. Returns whether it refuses work.
    fn advance(stop: &mut Stop, ms: u64, led: u64) -> bool {
        stop.advance(at(ms), HEARTBEAT, Some(|_| (0..led).map(PartitionId).collect()));
        stop.refuses_work()
    }

    #[test]
    fn only_a_shard_that_has_led_stays_to_redirect_its_clients() {
        assert!(advance(&mut begun(), 0, 0));
        let mut stop = begun();
        assert!(!advance(&mut stop, 0, 2) && !advance(&mut stop, 5, 0) && !advance(&mut stop, 14, 0));
        assert_eq!(stop.deadline(), Some(at(15)));
        assert!(advance(&mut stop, 15, 0));
    }

    #[test]
    fn transfers_get_two_election_timeouts_however_often_the_stop_is_asked_for() {
        let mut stop = begun();
        stop.begin(at(150), Duration::from_millis(100));
        assert!(!advance(&mut stop, 199, 1) && advance(&mut stop, 200, 1));
        assert!(advance(&mut stop, 300, 1));
        assert_eq!(stop.deadline(), Some(at(200).after(DRAIN_MAX)));
    }
}
