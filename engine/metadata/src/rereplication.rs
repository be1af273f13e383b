//! Automatic re-replication: the counters that decide when the cluster gives up on a node that stays offline, and the
//! holds that prevent it from doing so.
//!
//! The cluster setting `--heal-after` is divided into 15 intervals. In each interval, the consistent core's leader
//! commits which nodes were offline. The absence counters of those nodes increase, and all others decrease. While a
//! node's counter is 15, the node counts as drained, so ordinary moves recreate its replicas elsewhere. It then gets no
//! replicas until its counter is back at 0. Because the counters are part of the core's state, they survive elections,
//! and they also catch a flapping node that is offline in most intervals.
//!
//! A [`RereplicationHold`] caps a counter at 10, so that when the hold ends, the last nodes to return still have a
//! third of `--heal-after`.

use crate::map::PartitionMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_types::NodeId;

/// The number of intervals in `--heal-after`, and so the maximum of an absence counter.
const ABSENCES_MAX: u8 = 15;
/// The maximum of an absence counter while a hold applies.
const ABSENCES_ON_HOLD_MAX: u8 = 10;
/// The interval at which maintenance and backoff timers count down while re-replication is off.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node gets no partitions that feed a state machine, after its state machine has failed during a move.
pub(crate) const STATE_MACHINE_BACKOFF: Duration = Duration::from_secs(3600);

/// The cluster-wide settings that the core stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// How long a node must be offline before its replicas are re-replicated to other nodes, in milliseconds, or 0 for
    /// never.
    pub heal_after_ms: u64,
    /// The disk usage above which replicas are moved off a disk, in percent.
    pub disk_high_percent: u8,
}

impl Default for ClusterSettings {
    fn default() -> ClusterSettings {
        ClusterSettings { heal_after_ms: 15 * 60_000, disk_high_percent: 85 }
    }
}

impl ClusterSettings {
    /// Checks that all settings are within their bounds.
    ///
    /// # Errors
    /// A message that names the setting that is out of bounds.
    pub fn check(&self) -> Result<(), String> {
        if self.heal_after_ms != 0 && !(15_000..=7 * 86_400_000).contains(&self.heal_after_ms) {
            return Err("heal-after is 15s to 7d, or 0s for no healing".into());
        }
        (30..=100)
            .contains(&self.disk_high_percent)
            .then_some(())
            .ok_or("disk-high is 30 to 100 percent".into())
    }

    /// The time between two updates of the absence counters.
    pub fn interval(&self) -> Duration {
        match self.heal_after_ms {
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
    /// Whether the counter has reached 15, and has not fallen to 0 since.
    pub is_failed: bool,
    /// The hold that currently keeps the counter from increasing.
    pub hold: Option<RereplicationHold>,
    /// The remaining time of the node's maintenance, in milliseconds.
    pub maintenance_ms: u64,
    /// The remaining time during which the node gets no partitions that feed a state machine, in milliseconds.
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

    /// Returns the state after one more interval.
    fn after_interval(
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
            hold: hold.filter(|_| is_absent && absences == ABSENCES_ON_HOLD_MAX),
            maintenance_ms,
            state_machine_backoff_ms,
        }
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the new state of each node whose state changes in an interval during which the `absent` nodes are offline.
pub fn rereplication_states_after(
    map: &PartitionMap,
    absent: &[NodeId],
) -> Vec<(NodeId, RereplicationState)> {
    let is_enabled = map.settings().heal_after_ms > 0;
    let absent: BTreeSet<NodeId> =
        absent.iter().copied().filter(|node| is_enabled && !map.has_left(*node)).collect();
    let registered = map.registry().iter().filter(|(_, it)| !it.has_left).map(|(node, _)| node);
    let nodes: BTreeSet<NodeId> = registered.chain(absent.iter().copied()).collect();
    let is_missing = |node| absent.contains(&node) || map.nodes().rereplication(node).is_failed;
    let hold = match map.is_frozen() {
        true => Some(RereplicationHold::BalancingOff),
        false => is_outage(map, &nodes, is_missing).then_some(RereplicationHold::Outage),
    };
    let changed = |node: NodeId| {
        let before = map.nodes().rereplication(node);
        let after = before.after_interval(map.settings().interval(), absent.contains(&node), hold);
        (after != before).then_some((node, after))
    };
    let other_nodes = map.nodes().iter().map(|(node, _)| node).filter(|node| !nodes.contains(node));
    nodes.iter().copied().chain(other_nodes).filter_map(changed).collect()
}

/// Whether the missing nodes look like a network or power failure. See [`RereplicationHold::Outage`].
fn is_outage(map: &PartitionMap, nodes: &BTreeSet<NodeId>, is_missing: impl Fn(NodeId) -> bool) -> bool {
    let missing = || nodes.iter().copied().filter(|node| is_missing(*node));
    let mut is_zone_down: BTreeMap<&str, bool> = BTreeMap::new();
    for (zone, node) in nodes.iter().filter_map(|node| Some((map.nodes().zone(*node)?, *node))) {
        *is_zone_down.entry(zone).or_insert(true) &= is_missing(node);
    }
    map.nodes().count_hosts(missing()) > 1
        && (4 * missing().count() > nodes.len() || is_zone_down.values().any(|it| *it))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::set_topology;
    use crate::{Command, Topology};

    /// Returns a map of twelve nodes. Nodes 1 to 10 are two per host, with two hosts per zone. Nodes 11 and 12 each
    /// have their own host, and together form a zone.
    fn map() -> PartitionMap {
        let mut map = PartitionMap::default();
        for node in 1..=12u64 {
            let (zone, host) = if node > 10 { (9, node) } else { ((node - 1) / 4, (node - 1) / 2) };
            set_topology(
                &mut map,
                NodeId(node),
                Topology { zone: zone.to_string(), host: host.to_string(), shards: 1 },
            );
        }
        map
    }

    /// Lets `intervals` pass with the `absent` nodes offline, and returns the nodes that count as drained afterwards.
    fn advance(map: &mut PartitionMap, intervals: usize, absent: &[u64]) -> Vec<u64> {
        for _ in 0..intervals {
            map.apply(Command::CountAbsences(absent.iter().copied().map(NodeId).collect()));
        }
        (1..=12).filter(|node| map.is_drained(NodeId(*node))).collect()
    }

    #[test]
    fn host_fails_after_fifteen_intervals_and_recovers_after_fifteen() {
        let mut map = map();
        assert_eq!((advance(&mut map, 14, &[1, 2]), advance(&mut map, 1, &[1, 2])), (vec![], vec![1, 2]));
        let version = map.version();
        assert_eq!((advance(&mut map, 9, &[1, 2]), map.version()), (vec![1, 2], version));
        assert!(advance(&mut map, 14, &[]).is_empty() && !map.accepts_replicas(NodeId(1)));
        assert!(advance(&mut map, 1, &[]).is_empty() && map.accepts_replicas(NodeId(1)));
    }

    #[test]
    fn flapping_node_is_rereplicated() {
        let mut map = map();
        let is_drained_after_round =
            |_: &u32| advance(&mut map, 1, &[]).is_empty() && advance(&mut map, 3, &[5]) == [5];
        assert_eq!((0..99).find(is_drained_after_round), Some(6));
    }

    #[test]
    fn outage_holds_rereplication_and_stragglers_get_grace_period() {
        for absent in [&[11, 12][..], &[1, 3, 5, 7]] {
            let mut map = map();
            assert_eq!(advance(&mut map, 99, absent), []);
            assert_eq!(map.nodes().rereplication(NodeId(absent[0])).hold, Some(RereplicationHold::Outage));
            assert_eq!(
                (advance(&mut map, 4, &absent[..1]), advance(&mut map, 1, &absent[..1])),
                (vec![], vec![absent[0]])
            );
        }
        assert_eq!(advance(&mut map(), 15, &[1, 3, 5]), [1, 3, 5], "a quarter of the nodes is not an outage");
    }

    #[test]
    fn failed_nodes_count_towards_outage_until_removed() {
        let mut map = map();
        assert_eq!(advance(&mut map, 15, &[1, 3, 5]).len(), 3);
        assert_eq!(advance(&mut map, 99, &[1, 3, 5, 7]), []);
        assert_eq!(
            advance(&mut map, 9, &[7]),
            [],
            "the other three have returned, but still count as failed"
        );
        assert_eq!(advance(&mut map, 99, &[1, 3, 5, 7]), []);
        map.apply(Command::Remove { node: NodeId(1), force: false });
        map.apply(Command::NodeLeft(NodeId(1)));
        map.apply(Command::Remove { node: NodeId(3), force: false });
        map.apply(Command::NodeLeft(NodeId(3)));
        assert_eq!(advance(&mut map, 5, &[5, 7]), [1, 3, 5, 7]);
    }

    #[test]
    fn maintenance_holds_rereplication_for_its_full_duration() {
        let mut map = map();
        assert_eq!(advance(&mut map, 15, &[1]), [1]);
        map.apply(Command::SetMaintenance { nodes: vec![NodeId(1)], duration_ms: 120 * 60_000 });
        assert_eq!((advance(&mut map, 0, &[]), advance(&mut map, 124, &[1])), (vec![], vec![]));
        assert_eq!(advance(&mut map, 1, &[1]), [1]);
    }

    #[test]
    fn nothing_is_rereplicated_while_balancing_or_rereplication_is_off() {
        let off = Command::SetClusterSettings { heal_after_ms: Some(0), disk_high_percent: None };
        for command in [Command::Freeze(true), off] {
            let mut map = map();
            assert_eq!(advance(&mut map, 15, &[1]), [1]);
            map.apply(command);
            assert_eq!((advance(&mut map, 0, &[]), advance(&mut map, 99, &[1])), (vec![], vec![]));
        }
        let mut map = map();
        map.apply(Command::Freeze(true));
        advance(&mut map, 99, &[1]);
        map.apply(Command::Freeze(false));
        assert_eq!(
            (advance(&mut map, 4, &[1]), advance(&mut map, 1, &[1])),
            (vec![], vec![1]),
            "the node gets a grace period"
        );
    }
}
