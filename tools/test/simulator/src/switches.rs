//! The switches of a seed, which decide what it includes: each optional workload, fault and trial has one.
//!
//! A seed turns most switches off (swarm testing, after Groce et al., 2012). That keeps it cheap, and lets the remaining
//! features reach states that the others would prevent. Each switch has a name and a random stream of its own, so a new
//! switch does not change the draws of the others, and the command line can force any of them on or off.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_sim::Random;

/// The names of all switches, in alphabetical order. The command line accepts only these, and a campaign fails if one
/// of its seeds turns on another switch.
pub(crate) const NAMES: &[&str] = &[
    "backups",
    "bad-snapshots",
    "bare-majority",
    "certificates",
    "changed-configs",
    "copy-directory",
    "core-apps",
    "corrupt-snapshot",
    "corruption",
    "crash",
    "crash-all",
    "crash-at-operation",
    "crash-in-bootstrap",
    "crash-in-recovery",
    "crash-leader",
    "duplicate-directory",
    "embedded-apps",
    "extreme-drift",
    "failing-core",
    "frequent-heartbeats",
    "hang-disk",
    "hang-leader-disk",
    "hang-leader-disk-briefly",
    "heavy-load",
    "host-names",
    "hostile-member",
    "isolate-follower",
    "isolate-leader",
    "join",
    "kafka",
    "kafka-compaction",
    "kafka-groups",
    "key-flood",
    "kill",
    "kill-all",
    "lag-limit",
    "large-batches",
    "leader-leases",
    "little-cpu",
    "log-only-node",
    "log-owners",
    "lone-tail",
    "long",
    "lose-file",
    "lose-segment",
    "lost-majority",
    "lost-records",
    "many-partitions",
    "marked-faults",
    "medium-batches",
    "member-changes",
    "pause-leader",
    "replacement",
    "resized-segments",
    "restart-while-full",
    "retention-by-age",
    "retention-by-size",
    "retention-for-snapshots",
    "rollback",
    "shape-network",
    "shards",
    "shared-stalls",
    "slow-disk",
    "slow-flushes",
    "slow-state-machines",
    "small-disks",
    "small-result-cache",
    "stall-and-depose",
    "state-loss",
    "state-machines",
    "stop",
    "stop-while-hung",
    "tails",
    "tear-all",
    "tiering",
    "transfers",
    "trial-bucket-loss",
    "trial-busy-network",
    "trial-commit-notices",
    "trial-corrupt-ends",
    "trial-deleted-segment",
    "trial-disk-stall",
    "trial-every-copy",
    "trial-foreign-state",
    "trial-idle-corruption",
    "trial-idle-retention",
    "trial-little-cpu",
    "trial-long-idle",
    "trial-rejoin",
    "trial-shared-stall",
    "trial-slow-disk",
    "trial-slow-state-machines",
    "trial-unknown-effect",
    "trial-wal-space",
    "trigger-control-entry",
    "trigger-creation",
    "trigger-deletion",
    "trigger-joint-configuration",
    "trigger-new-leader",
    "trigger-transfer",
    "trigger-uncommitted-configuration",
    "truncate-segment",
    "tuning",
    "upgrade",
    "wipe-directory",
    "wipe-initial-member",
    "world-clock-drift",
    "world-clock-jumps",
    "world-crashes",
    "world-disk-errors",
    "world-disk-stalls",
    "world-full-disks",
    "world-kills",
    "world-network",
    "world-partitions",
    "world-pauses",
    "world-slow-disks",
];

/// The switches that a seed can have only together with another one, each with that other switch.
pub(crate) const PREREQUISITES: &[(&str, &str)] = &[
    ("kafka-compaction", "kafka"),
    ("kafka-groups", "kafka"),
    ("key-flood", "core-apps"),
    ("log-only-node", "state-machines"),
    ("lost-records", "lost-majority"),
    ("retention-for-snapshots", "state-machines"),
    ("small-disks", "retention-by-size"),
    ("small-result-cache", "state-machines"),
    ("state-loss", "state-machines"),
    ("trial-idle-retention", "retention-by-age"),
];

/// The switches that the command line forces on (`true`) or off, by name.
pub(crate) type Overrides = BTreeMap<String, bool>;

/// The switches of one seed.
#[derive(Debug)]
pub(crate) struct Switches {
    seed: u64,
    overrides: Overrides,
    turned_on: RefCell<BTreeSet<&'static str>>,
}

impl Switches {
    pub(crate) fn new(seed: u64, overrides: Overrides) -> Switches {
        Switches { seed, overrides, turned_on: RefCell::default() }
    }

    /// Whether the switch is on, as it is in `percent` of all seeds. Ask only if the cluster can have the feature.
    pub(crate) fn is_on(&self, name: &'static str, percent: u64) -> bool {
        let is_drawn = self.stream(name, 0).below(100) < percent;
        let is_on = self.overrides.get(name).copied().unwrap_or(is_drawn);
        if is_on {
            self.turned_on.borrow_mut().insert(name);
        }
        is_on
    }

    /// Returns the random stream for the choices of the feature with this name.
    pub(crate) fn random(&self, name: &'static str) -> Random {
        self.stream(name, 1)
    }

    /// Returns the names of the switches that were found to be on.
    pub(crate) fn turned_on(&self) -> Vec<&'static str> {
        self.turned_on.borrow().iter().copied().collect()
    }

    fn stream(&self, name: &str, purpose: u64) -> Random {
        let stream_id = u64::from(crc32c::crc32c(name.as_bytes())) << 1 | purpose;
        Random::new(Random::new(self.seed).bits() ^ stream_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_are_independent_and_have_their_probability() {
        let both_on = (0..4_000)
            .map(|seed| Switches::new(seed, Overrides::new()))
            .filter(|switches| switches.is_on("a", 50) && switches.is_on("b", 20))
            .count();
        assert!((330..470).contains(&both_on), "{both_on} instead of about 400");
    }

    #[test]
    fn override_wins_over_draw() {
        let switches = Switches::new(1, [("never".into(), true), ("always".into(), false)].into());
        assert!(switches.is_on("never", 0));
        assert!(!switches.is_on("always", 100));
        assert_eq!(switches.turned_on(), ["never"]);
    }
}
