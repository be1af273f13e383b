//! Invariant 37: committed timestamps never fall, and never leap.
//!
//! The checker keeps a ceiling that no node's time may be above. The ceiling rises with true time. It steps to a wall
//! clock only when a node starts within the bound of it, when a node starts that knows no earlier time, and when an
//! operator accepts that clock.

use super::commit::Commits;
use super::violation::{Verdict, ensure};
use crate::cluster::Node;
use crate::profile::TIME_STEP_MAX;
use std::collections::BTreeMap;
use tidelog_sim::World;

/// The allowance for rounding, in milliseconds.
const SLACK_MS: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct TimestampChecker {
    /// The ceiling at true time 0, in milliseconds.
    base: u64,
    /// The last entry that was judged in each partition, and its timestamp.
    judged: BTreeMap<u64, (u64, u64)>,
}

impl TimestampChecker {
    /// The rise of the ceiling since true time 0. The world's clocks run up to half too fast, and the slew adds a twentieth.
    fn risen(world: &World) -> u64 {
        world.now() / 1_000_000 * 8 / 5
    }

    /// Raises the ceiling if a starting node will accept its wall clock.
    pub(crate) fn starts(&mut self, world: &World, node: &Node) {
        let name = |shard| if shard == 0 { "time".to_owned() } else { format!("time-{shard:04}") };
        let has_file = |shard| world.read_raw(node.id, format!("/data/node/{}", name(shard))).is_some();
        let step = world.clock(node.id).wall.0.saturating_sub(self.base + Self::risen(world));
        if u128::from(step) <= TIME_STEP_MAX.as_millis() || !(0..node.shards).all(has_file) {
            self.accepts(world, node.id);
        }
    }

    /// Raises the ceiling to a node's wall clock.
    pub(crate) fn accepts(&mut self, world: &World, node: u64) {
        self.base = self.base.max(world.clock(node).wall.0.saturating_sub(Self::risen(world)));
    }

    /// Judges the entries that were committed since the last call.
    pub(super) fn observe(&mut self, world: &World, partition: u64, commits: &Commits) -> Verdict {
        let (last, before) = self.judged.entry(partition).or_default();
        if *last > commits.len(partition) {
            (*last, *before) = (0, 0); // a recovery has shortened the log
        }
        while let Some(entry) = commits.get(partition, *last + 1) {
            let (index, timestamp, ceiling) =
                (*last + 1, entry.timestamp, self.base + Self::risen(world) + SLACK_MS);
            ensure(37, (*before..=ceiling).contains(&timestamp), || {
                format!(
                    "partition {partition}: entry {index} has the timestamp {timestamp}, behind one with {before}; no node's time may be above {ceiling}"
                )
            })?;
            (*last, *before) = (index, timestamp);
        }
        Ok(())
    }
}
