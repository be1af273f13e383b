//! Checks that committed timestamps never decrease and never jump ahead (invariant 37).
//!
//! The checker maintains a ceiling that no node's replicated time may exceed. The ceiling rises with true (simulator)
//! time. It steps up to a node's wall clock in only three cases: one of its shards starts with a wall clock within
//! `TIME_STEP_MAX` of the ceiling, a shard starts without any record of an earlier time, or an operator accepts that
//! node's clock.

use super::commit::Commits;
use super::violation::{CheckResult, ensure};
use crate::node::Node;
use crate::profile::TIME_STEP_MAX;
use std::collections::BTreeMap;
use tidelog_sim::World;

/// The allowance for rounding, in milliseconds.
const SLACK_MS: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct TimestampChecker {
    /// The ceiling at true time 0, in milliseconds.
    initial_ceiling_ms: u64,
    /// The index and timestamp of the last checked entry of each partition.
    last_checked: BTreeMap<u64, (u64, u64)>,
}

impl TimestampChecker {
    /// Returns how far the ceiling has risen since true time 0, in milliseconds. Simulated clocks run up to 50% fast,
    /// and slewing (the gradual correction of replicated time) adds another 5%, so the ceiling rises at 8/5 of the rate
    /// of true time.
    fn ceiling_rise_ms(world: &World) -> u64 {
        world.now() / 1_000_000 * 8 / 5
    }

    /// Raises the ceiling if a starting shard accepts the wall clock of its node.
    pub(crate) fn on_shard_start(&mut self, world: &World, node: &Node) {
        let time_file_name = |shard| if shard == 0 { "time".to_owned() } else { format!("time-{shard:04}") };
        let has_time_file =
            |shard| world.read_raw(node.id, format!("/data/node/{}", time_file_name(shard))).is_some();
        let step_ms = world
            .clock(node.id)
            .wall
            .0
            .saturating_sub(self.initial_ceiling_ms + Self::ceiling_rise_ms(world));
        if u128::from(step_ms) <= TIME_STEP_MAX.as_millis() || !(0..node.shards).all(has_time_file) {
            self.accept_clock(world, node.id);
        }
    }

    /// Raises the ceiling to a node's wall clock.
    pub(crate) fn accept_clock(&mut self, world: &World, node: u64) {
        self.initial_ceiling_ms = self
            .initial_ceiling_ms
            .max(world.clock(node).wall.0.saturating_sub(Self::ceiling_rise_ms(world)));
    }

    /// Checks the entries that were committed since the last call.
    pub(super) fn observe(&mut self, world: &World, partition: u64, commits: &Commits) -> CheckResult {
        let (last_index, last_timestamp) = self.last_checked.entry(partition).or_default();
        if *last_index > commits.len(partition) {
            (*last_index, *last_timestamp) = (0, 0); // A recovery has shortened the log.
        }
        while let Some(entry) = commits.get(partition, *last_index + 1) {
            let index = *last_index + 1;
            if commits.is_skipped(partition, *last_index) {
                let known_index = (1..index).rfind(|earlier| !commits.is_skipped(partition, *earlier));
                let known_entry = known_index.and_then(|known_index| commits.get(partition, known_index));
                *last_timestamp = known_entry.map_or(0, |known_entry| known_entry.timestamp);
            }
            let timestamp = entry.timestamp;
            let ceiling = self.initial_ceiling_ms + Self::ceiling_rise_ms(world) + SLACK_MS;
            ensure(37, (*last_timestamp..=ceiling).contains(&timestamp), || {
                format!(
                    "partition {partition}: entry {index} has the timestamp {timestamp}, after an entry with {last_timestamp}; no node's time may be above {ceiling}"
                )
            })?;
            (*last_index, *last_timestamp) = (index, timestamp);
        }
        Ok(())
    }
}
