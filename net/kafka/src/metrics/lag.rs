//! [`LagTracker`] derives the lag, the stalls and the rebalances of consumer groups from periodic samples. It does no
//! I/O and reads no clock.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidelog_protocol::{Bounds, GroupReport, GroupStall, GroupsReport, TopicLag};
use tidelog_types::{Monotonic, PartitionId, filled};

/// The number of groups, and of pairs of a group and a topic, that a report names. Its totals include the others.
const GROUPS_MAX: usize = 1000;
const TOPIC_LAGS_MAX: usize = 2000;

/// A group at one moment.
pub(super) struct GroupSample<'a> {
    pub(super) name: String,
    pub(super) state: &'static str,
    pub(super) rebalances: u64,
    /// The partitions that are assigned to a member, or for which the group has committed an offset.
    pub(super) positions: BTreeMap<PartitionId, Position<'a>>,
}

/// The position of a group in one partition.
pub(super) struct Position<'a> {
    pub(super) topic: &'a str,
    pub(super) index: i32,
    pub(super) committed: Option<u64>,
    pub(super) is_assigned: bool,
}

impl Position<'_> {
    /// Records before the start of the partition have been removed, so they do not count.
    fn lag(&self, bounds: &Bounds) -> u64 {
        bounds.end.get().saturating_sub(bounds.start.get().max(self.committed.unwrap_or(0)))
    }
}

/// The start of a [`GroupStall`], and the offset at which the group has stayed since.
#[derive(Clone, Copy)]
struct Stall {
    since: Monotonic,
    committed: Option<u64>,
}

/// The part of a group's previous sample that the next one is compared with.
#[derive(Default)]
struct History {
    rebalances: u64,
    stalls: BTreeMap<PartitionId, Stall>,
}

#[derive(Default)]
pub(super) struct LagTracker {
    groups: BTreeMap<String, History>,
    rebalances: u64,
}

impl LagTracker {
    /// Takes the samples of all groups that the node coordinates. A partition without `bounds` has no lag.
    pub(super) fn update(
        &mut self,
        now: Monotonic,
        samples: &[GroupSample<'_>],
        bounds: &BTreeMap<PartitionId, Bounds>,
    ) -> GroupsReport {
        let mut histories = std::mem::take(&mut self.groups);
        let mut groups = Vec::new();
        let mut topic_lags = BTreeMap::<(&str, &str), u64>::new();
        let mut longest_stall = None::<GroupStall>;
        for GroupSample { name, state, rebalances, positions } in samples {
            let previous = histories.remove(name).unwrap_or_default();
            // The group's own count restarts when its coordinator is loaded again.
            self.rebalances += rebalances.checked_sub(previous.rebalances).unwrap_or(*rebalances);
            let mut history = History { rebalances: *rebalances, stalls: BTreeMap::new() };
            let mut group =
                filled!(GroupReport { group: name.clone(), state: (*state).into(), rebalances: *rebalances });
            for (id, position @ &Position { topic, index, committed, is_assigned }) in positions {
                let lag_records = bounds.get(id).map_or(0, |bounds| position.lag(bounds));
                group.lag_records += lag_records;
                *topic_lags.entry((name, topic)).or_default() += lag_records;

                let continued = previous.stalls.get(id).copied().filter(|stall| stall.committed == committed);
                let stall = continued.or(is_assigned.then_some(Stall { since: now, committed }));
                let Some(stall) = stall.filter(|_| lag_records > 0) else { continue };
                history.stalls.insert(*id, stall);
                let stalled_ms = now.since(stall.since).as_millis() as u64;
                group.stalled_ms = group.stalled_ms.max(stalled_ms);
                if stalled_ms > longest_stall.as_ref().map_or(0, |longest| longest.stalled_ms) {
                    longest_stall = Some(filled!(GroupStall {
                        group: name.clone(),
                        topic: topic.into(),
                        partition: index,
                        lag_records,
                        stalled_ms,
                    }));
                }
            }
            self.groups.insert(name.clone(), history);
            groups.push(group);
        }
        groups.sort_by_key(|group| Reverse(group.lag_records));
        let mut topic_lags = Vec::from_iter(topic_lags);
        topic_lags.sort_by_key(|(_, lag_records)| Reverse(*lag_records));
        let topic_lags = topic_lags.into_iter().take(TOPIC_LAGS_MAX).map(|((group, topic), lag_records)| {
            filled!(TopicLag { group: group.into(), topic: topic.into(), lag_records })
        });
        filled!(GroupsReport {
            count: groups.len() as u64,
            rebalances: self.rebalances,
            lag_records: groups.iter().map(|group| group.lag_records).sum(),
            longest_stall,
            most_lagging: groups.into_iter().take(GROUPS_MAX).collect(),
            topic_lags: topic_lags.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Offset;

    const PARTITION: PartitionId = PartitionId(7);

    fn sample(name: &str, committed: Option<u64>, is_assigned: bool) -> GroupSample<'static> {
        let position = Position { topic: "orders", index: 0, committed, is_assigned };
        GroupSample {
            name: name.into(),
            state: "Stable",
            rebalances: 0,
            positions: [(PARTITION, position)].into(),
        }
    }

    /// Updates `tracker` at `second`, when the partition has the offsets from 10 to 5,000.
    fn update(tracker: &mut LagTracker, second: u64, samples: &[GroupSample<'_>]) -> GroupsReport {
        let bounds = Bounds {
            start: Offset(10),
            end: Offset(5000),
            recovery_epoch: Default::default(),
            sealed: false,
        };
        tracker.update(Monotonic(second * 1_000_000_000), samples, &[(PARTITION, bounds)].into())
    }

    #[test]
    fn lag_counts_only_records_that_exist() {
        let lag =
            |committed| update(&mut LagTracker::default(), 0, &[sample("a", committed, true)]).lag_records;
        assert_eq!([None, Some(3), Some(4000), Some(9000)].map(lag), [4990, 4990, 1000, 0]);
    }

    #[test]
    fn stall_begins_with_member_and_lasts_until_commit() {
        let mut tracker = LagTracker::default();
        // The committed offset, whether the partition is assigned, and the expected seconds of the stall.
        let steps = [
            (20, false, 0),
            (20, false, 0),
            (20, true, 0),
            (20, true, 1),
            (20, false, 2),
            (30, true, 0),
            (30, true, 1),
            (5000, true, 0),
            (5000, true, 0),
        ];
        for (second, (committed, is_assigned, expected)) in (0..).zip(steps) {
            let report = update(&mut tracker, second, &[sample("a", Some(committed), is_assigned)]);
            assert_eq!(report.most_lagging[0].stalled_ms, expected * 1000, "at second {second}");
            assert_eq!(report.longest_stall.map_or(0, |stall| stall.stalled_ms), expected * 1000);
        }
    }

    #[test]
    fn total_of_rebalances_survives_reload_and_deletion_of_group() {
        let mut tracker = LagTracker::default();
        let totals = [Some(2), Some(3), Some(1), None].map(|rebalances| {
            let group = rebalances.map(|rebalances| GroupSample { rebalances, ..sample("a", None, true) });
            update(&mut tracker, 0, group.as_slice()).rebalances
        });
        assert_eq!(totals, [2, 3, 4, 4]);
        assert!(tracker.groups.is_empty());
    }

    #[test]
    fn report_names_only_highest_lags_but_sums_all() {
        let samples = Vec::from_iter((1..=3000).map(|lag| sample(&lag.to_string(), Some(5000 - lag), true)));
        let report = update(&mut LagTracker::default(), 0, &samples);
        assert_eq!((report.count, report.lag_records), (3000, 3000 * 3001 / 2));
        assert_eq!((report.most_lagging.len(), report.topic_lags.len()), (GROUPS_MAX, TOPIC_LAGS_MAX));
        assert_eq!([&report.most_lagging[0].group, &report.topic_lags[0].group], ["3000"; 2]);
    }
}
