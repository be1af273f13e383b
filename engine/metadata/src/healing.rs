//! Healing: the counters by which the cluster gives up a node that stays away, and the brakes that keep it from doing so.
//!
//! In each fifteenth of `heal-after`, the core's leader commits which nodes were away. Their counters rise, and all others
//! fall. While a counter is 15, the node counts as drained, so ordinary moves bring its copies back elsewhere. It then gets
//! no replicas until its counter is 0. The counters are in the core's state, so they outlast elections, and they catch a node
//! that fails in most intervals.
//!
//! A [`Brake`] holds a counter at 10. When the brake ends, the nodes that return last still have a third of `heal-after`.

use crate::map::PartitionMap;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_types::NodeId;

/// The number of intervals of `heal-after`.
const ABSENCES_MAX: u8 = 15;
/// The counter of an absent node under a brake.
const BRAKED_MAX: u8 = 10;
/// The interval in which times are counted while healing is off.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The time for which a node gets no state after its state machine has failed in a move.
pub(crate) const BARRED_FOR: Duration = Duration::from_secs(3600);

/// The settings of a cluster that the core stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The milliseconds of absence after which a node's replicas move to other nodes, or 0 if they never do.
    pub heal_after_ms: u64,
    /// The usage of a disk above which replicas leave it, in percent.
    pub disk_high_percent: u8,
}

impl Default for ClusterSettings {
    fn default() -> ClusterSettings {
        ClusterSettings { heal_after_ms: 15 * 60_000, disk_high_percent: 85 }
    }
}

impl ClusterSettings {
    /// Checks the bounds.
    ///
    /// # Errors
    /// Says which setting is out of its bounds.
    pub fn check(&self) -> Result<(), String> {
        if self.heal_after_ms != 0 && !(15_000..=7 * 86_400_000).contains(&self.heal_after_ms) {
            return Err("heal-after is 15s to 7d, or 0s for no healing".into());
        }
        (30..=100)
            .contains(&self.disk_high_percent)
            .then_some(())
            .ok_or("disk-high is 30 to 100 percent".into())
    }

    /// The time between two counts of the absences.
    pub fn interval(&self) -> Duration {
        match self.heal_after_ms {
            0 => IDLE_INTERVAL,
            ms => Duration::from_millis(ms / u64::from(ABSENCES_MAX)),
        }
    }
}

/// A reason why an absent node is not healed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Brake {
    /// An operator has announced the absence.
    Maintenance,
    /// Balancing is off.
    BalancingOff,
    /// The absent nodes are on several hosts, and make up a zone or over a quarter of the cluster. That is more likely a fault
    /// of the network or of the power, and copying would fill the other disks.
    Outage,
}

/// A node's absences, and the times that run for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HealingState {
    /// The counter, from 0 to 15.
    pub absences: u8,
    /// Whether the counter has reached 15, and has not fallen to 0 since.
    pub is_failed: bool,
    /// The brake that holds the counter now.
    pub brake: Option<Brake>,
    /// The remaining time of its maintenance, in milliseconds.
    pub maintenance_ms: u64,
    /// The remaining time in which it gets no partitions that feed a state machine, in milliseconds.
    pub barred_ms: u64,
}

impl HealingState {
    /// Whether the node's replicas are to move to other nodes.
    pub(crate) fn is_given_up(&self) -> bool {
        self.absences >= ABSENCES_MAX
    }

    /// Begins or ends a maintenance. The next count comes within `interval`, and must not shorten it.
    pub(crate) fn maintain(&mut self, ms: u64, interval: Duration) {
        self.maintenance_ms = if ms == 0 { 0 } else { ms.saturating_add(millis(interval)) };
        if ms > 0 {
            self.absences = self.absences.min(BRAKED_MAX);
        }
    }

    /// Forgets the absences, because an operator vouches for the node.
    pub(crate) fn pardon(&mut self) {
        *self = HealingState { maintenance_ms: self.maintenance_ms, ..HealingState::default() };
    }

    /// The standing after one more interval.
    fn after(self, interval: Duration, is_absent: bool, brake: Option<Brake>) -> HealingState {
        let [maintenance_ms, barred_ms] =
            [self.maintenance_ms, self.barred_ms].map(|ms| ms.saturating_sub(millis(interval)));
        let brake = (maintenance_ms > 0).then_some(Brake::Maintenance).or(brake);
        let absences = match is_absent {
            true => (self.absences + 1).min(if brake.is_some() { BRAKED_MAX } else { ABSENCES_MAX }),
            false => self.absences.saturating_sub(1),
        };
        HealingState {
            absences,
            is_failed: absences == ABSENCES_MAX || self.is_failed && absences > 0,
            brake: brake.filter(|_| is_absent && absences == BRAKED_MAX),
            maintenance_ms,
            barred_ms,
        }
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the standings that change by an interval in which these nodes were away.
pub fn standings_after(map: &PartitionMap, absent: &[NodeId]) -> Vec<(NodeId, HealingState)> {
    let heals = map.settings().heal_after_ms > 0;
    let absent: BTreeSet<NodeId> =
        absent.iter().copied().filter(|node| heals && !map.is_gone(*node)).collect();
    let registered = map.register().iter().filter(|(_, it)| !it.left).map(|(node, _)| node);
    let nodes: BTreeSet<NodeId> = registered.chain(absent.iter().copied()).collect();
    let is_missing = |node| absent.contains(&node) || map.nodes().standing(node).is_failed;
    let brake = match map.is_frozen() {
        true => Some(Brake::BalancingOff),
        false => is_outage(map, &nodes, is_missing).then_some(Brake::Outage),
    };
    let changed = |node: NodeId| {
        let before = map.nodes().standing(node);
        let after = before.after(map.settings().interval(), absent.contains(&node), brake);
        (after != before).then_some((node, after))
    };
    let marked = map.nodes().iter().map(|(node, _)| node).filter(|node| !nodes.contains(node));
    nodes.iter().copied().chain(marked).filter_map(changed).collect()
}

/// See [`Brake::Outage`].
fn is_outage(map: &PartitionMap, nodes: &BTreeSet<NodeId>, is_missing: impl Fn(NodeId) -> bool) -> bool {
    let missing = || nodes.iter().copied().filter(|node| is_missing(*node));
    let mut is_whole: BTreeMap<&str, bool> = BTreeMap::new();
    for (zone, node) in nodes.iter().filter_map(|node| Some((map.nodes().zone(*node)?, *node))) {
        *is_whole.entry(zone).or_insert(true) &= is_missing(node);
    }
    map.nodes().count_hosts(missing()) > 1
        && (4 * missing().count() > nodes.len() || is_whole.values().any(|it| *it))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::register::tests::set_site;
    use crate::{Command, Site};

    /// Twelve nodes, two on each host. Each zone has two hosts, but node 11 and node 12 are a zone of two hosts.
    fn map() -> PartitionMap {
        let mut map = PartitionMap::default();
        for node in 1..=12u64 {
            let (zone, host) = if node > 10 { (9, node) } else { ((node - 1) / 4, (node - 1) / 2) };
            set_site(
                &mut map,
                NodeId(node),
                Site { zone: zone.to_string(), host: host.to_string(), shards: 1 },
            );
        }
        map
    }

    /// Counts some intervals, and returns the nodes that are drained then.
    fn count(map: &mut PartitionMap, intervals: usize, absent: &[u64]) -> Vec<u64> {
        for _ in 0..intervals {
            map.apply(Command::Absent(absent.iter().copied().map(NodeId).collect()));
        }
        (1..=12).filter(|node| map.is_drained(NodeId(*node))).collect()
    }

    #[test]
    fn a_host_is_given_up_after_fifteen_intervals_and_trusted_after_fifteen_more() {
        let mut map = map();
        assert_eq!((count(&mut map, 14, &[1, 2]), count(&mut map, 1, &[1, 2])), (vec![], vec![1, 2]));
        let version = map.version();
        assert_eq!((count(&mut map, 9, &[1, 2]), map.version()), (vec![1, 2], version));
        assert!(count(&mut map, 14, &[]).is_empty() && !map.takes_replicas(NodeId(1)));
        assert!(count(&mut map, 1, &[]).is_empty() && map.takes_replicas(NodeId(1)));
    }

    #[test]
    fn a_node_that_fails_in_most_intervals_is_given_up() {
        let mut map = map();
        let is_given_up = |_: &u32| count(&mut map, 1, &[]).is_empty() && count(&mut map, 3, &[5]) == [5];
        assert_eq!((0..99).find(is_given_up), Some(6));
    }

    #[test]
    fn an_outage_is_not_healed_and_its_stragglers_get_time() {
        for absent in [&[11, 12][..], &[1, 3, 5, 7]] {
            let mut map = map();
            assert_eq!(count(&mut map, 99, absent), []);
            assert_eq!(map.nodes().standing(NodeId(absent[0])).brake, Some(Brake::Outage));
            assert_eq!(
                (count(&mut map, 4, &absent[..1]), count(&mut map, 1, &absent[..1])),
                (vec![], vec![absent[0]])
            );
        }
        assert_eq!(count(&mut map(), 15, &[1, 3, 5]), [1, 3, 5], "a quarter is no outage");
    }

    #[test]
    fn healed_nodes_count_for_an_outage_until_they_are_removed() {
        let mut map = map();
        assert_eq!(count(&mut map, 15, &[1, 3, 5]).len(), 3);
        assert_eq!(count(&mut map, 99, &[1, 3, 5, 7]), []);
        assert_eq!(count(&mut map, 9, &[7]), [], "they have returned, and are not trusted yet");
        assert_eq!(count(&mut map, 99, &[1, 3, 5, 7]), []);
        map.apply(Command::Remove { node: NodeId(1), force: false });
        map.apply(Command::Left(NodeId(1)));
        map.apply(Command::Remove { node: NodeId(3), force: false });
        map.apply(Command::Left(NodeId(3)));
        assert_eq!(count(&mut map, 5, &[5, 7]), [1, 3, 5, 7]);
    }

    #[test]
    fn a_maintenance_holds_healing_for_its_whole_time() {
        let mut map = map();
        assert_eq!(count(&mut map, 15, &[1]), [1]);
        map.apply(Command::Maintain { nodes: vec![NodeId(1)], time_ms: 120 * 60_000 });
        assert_eq!((count(&mut map, 0, &[]), count(&mut map, 124, &[1])), (vec![], vec![]));
        assert_eq!(count(&mut map, 1, &[1]), [1]);
    }

    #[test]
    fn nothing_is_healed_while_balancing_or_healing_is_off() {
        let off = Command::Set { heal_after_ms: Some(0), disk_high_percent: None };
        for command in [Command::Freeze(true), off] {
            let mut map = map();
            assert_eq!(count(&mut map, 15, &[1]), [1]);
            map.apply(command);
            assert_eq!((count(&mut map, 0, &[]), count(&mut map, 99, &[1])), (vec![], vec![]));
        }
        let mut map = map();
        map.apply(Command::Freeze(true));
        count(&mut map, 99, &[1]);
        map.apply(Command::Freeze(false));
        assert_eq!((count(&mut map, 4, &[1]), count(&mut map, 1, &[1])), (vec![], vec![1]), "it gets time");
    }
}
