//! Automatic re-replication: the counters that decide when the cluster gives up on a node that stays offline, and the
//! holds that prevent it from doing so.
//!
//! The cluster setting `--rereplicate-after` is divided into 15 intervals. In each interval, the consistent core's leader
//! commits which nodes were offline. The absence counters of those nodes increase, and all others decrease. While a
//! node's counter is 15, the node counts as drained, so ordinary moves recreate its replicas elsewhere. It then gets no
//! replicas until its counter is back at 0. Because the counters are part of the core's state, they survive elections,
//! and they also catch a flapping node that is offline in most intervals.
//!
//! A [`RereplicationHold`] caps a counter at 10, so that when the hold ends, the last nodes to return still have a
//! third of `--rereplicate-after`.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The number of intervals in `--rereplicate-after`, and so the maximum of an absence counter.
const ABSENCES_MAX: u8 = 15;
/// The maximum of an absence counter while a hold applies.
const ABSENCES_ON_HOLD_MAX: u8 = 10;
/// The interval at which maintenance and backoff timers count down while re-replication is off.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node is given no partitions that have a state machine, after its own state machine has failed during a
/// move.
pub(crate) const STATE_MACHINE_BACKOFF: Duration = Duration::from_secs(3600);

/// The cluster-wide settings that the core stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// How long a node must be offline before its replicas are re-replicated to other nodes, in milliseconds, or 0 for
    /// never.
    pub rereplicate_after_ms: u64,
    /// The disk usage above which replicas are moved off a disk, in percent.
    pub disk_high_percent: u8,
}

impl Default for ClusterSettings {
    fn default() -> ClusterSettings {
        ClusterSettings { rereplicate_after_ms: 15 * 60_000, disk_high_percent: 85 }
    }
}

impl ClusterSettings {
    /// Checks that all settings are within their bounds.
    ///
    /// # Errors
    /// A message that names the setting that is out of bounds.
    pub fn check(&self) -> Result<(), String> {
        if self.rereplicate_after_ms != 0 && !(15_000..=7 * 86_400_000).contains(&self.rereplicate_after_ms) {
            return Err("rereplicate-after must be from 15s to 7d, or 0s to disable re-replication".into());
        }
        (30..=100)
            .contains(&self.disk_high_percent)
            .then_some(())
            .ok_or("disk-high must be from 30 to 100 percent".into())
    }

    /// The time between two updates of the absence counters.
    pub fn interval(&self) -> Duration {
        match self.rereplicate_after_ms {
            0 => IDLE_INTERVAL,
            ms => Duration::from_millis(ms / u64::from(ABSENCES_MAX)),
        }
    }
}

/// A reason why an offline node's replicas are not re-replicated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum RereplicationHold {
    /// An operator has announced that the node will be offline.
    Maintenance,
    /// Balancing is off.
    BalancingOff,
    /// The offline nodes are on several hosts, and make up a whole zone or over a quarter of the cluster. A network or
    /// power failure is then more likely than failed drives, and copying their data would fill the other disks.
    Outage,
}

/// A node's absence counter, and its maintenance and backoff timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RereplicationState {
    /// The absence counter, from 0 to 15.
    pub absences: u8,
    /// Whether the counter has reached 15, and has not fallen to 0 since. A failed node gets no new replicas.
    pub is_failed: bool,
    /// The hold that currently keeps the counter from increasing.
    pub hold: Option<RereplicationHold>,
    /// The remaining time of the node's maintenance, in milliseconds.
    pub maintenance_ms: u64,
    /// The remaining time during which the node is given no partitions that have a state machine, in milliseconds.
    pub state_machine_backoff_ms: u64,
}

impl RereplicationState {
    /// Whether the node has been offline for so long that its replicas should move to other nodes.
    pub(crate) fn is_timed_out(&self) -> bool {
        self.absences >= ABSENCES_MAX
    }

    /// Starts a maintenance of `duration_ms`, or ends it if that is 0. One `interval` is added, because the next
    /// countdown step can come at any time within an interval, and must not shorten the maintenance.
    pub(crate) fn set_maintenance(&mut self, duration_ms: u64, interval: Duration) {
        self.maintenance_ms = if duration_ms == 0 { 0 } else { duration_ms.saturating_add(millis(interval)) };
        if duration_ms > 0 {
            self.absences = self.absences.min(ABSENCES_ON_HOLD_MAX);
        }
    }

    /// Resets everything but the maintenance timer, because an operator has declared the node healthy.
    pub(crate) fn reset(&mut self) {
        *self = RereplicationState { maintenance_ms: self.maintenance_ms, ..RereplicationState::default() };
    }

    /// Returns the state after one more interval. `is_absent` says whether the node was offline in that interval.
    /// `hold` is the cluster-wide hold, if any; the node's own maintenance takes precedence over it.
    pub(crate) fn after_interval(
        self,
        interval: Duration,
        is_absent: bool,
        hold: Option<RereplicationHold>,
    ) -> RereplicationState {
        let [maintenance_ms, state_machine_backoff_ms] = [self.maintenance_ms, self.state_machine_backoff_ms]
            .map(|ms| ms.saturating_sub(millis(interval)));
        let hold = (maintenance_ms > 0).then_some(RereplicationHold::Maintenance).or(hold);
        let absences = match is_absent {
            true => (self.absences + 1).min(if hold.is_some() { ABSENCES_ON_HOLD_MAX } else { ABSENCES_MAX }),
            false => self.absences.saturating_sub(1),
        };
        RereplicationState {
            absences,
            is_failed: absences == ABSENCES_MAX || self.is_failed && absences > 0,
            // A hold is recorded only once it keeps the counter from increasing.
            hold: hold.filter(|_| is_absent && absences == ABSENCES_ON_HOLD_MAX),
            maintenance_ms,
            state_machine_backoff_ms,
        }
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
