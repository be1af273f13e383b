//! The focus of a seed: a feature that its cluster is guaranteed to exercise.
//!
//! Some branches of the protocol need five or six specific choices in the profile at once, so independent random
//! choices seldom reach them. A seed therefore first picks a focus, and then generates profiles until one is compatible
//! with it. All other choices stay random, so the feature still interacts with the other features and with all faults.
//!
//! *Core apps* are the simulated applications that use the leases and the key space of the consistent core, and *log
//! owners* are those that create, write, trim and delete logs.

use crate::faults::triggered::FaultTrigger;
use crate::profile::{CoreAppProfile, Profile};
use crate::schedule::{InjectedFault, Schedule};
use crate::switches::Switches;
use tidelog_sim::Random;

/// The feature that a seed is guaranteed to exercise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Focus {
    /// Any cluster.
    None,
    /// Voters are replaced while leaders fail.
    Members,
    /// Two of three nodes lose their disks at the end of the run.
    LostMajority,
    /// Leaderships are transferred while nodes fail.
    Transfers,
    /// Followers lag so far that they must catch up from a snapshot point: the last entry before the leader's retained
    /// log, together with the state at that entry.
    LaggingFollowers,
    /// Disks are corrupted.
    Corruption,
    /// A disk loses the tail of a log that few other nodes have.
    LoneTail,
    /// Core apps change keys so often that the key space drops old changes from the history that it keeps for watchers.
    KeyFlood,
    /// Logs are created, written and deleted, and nodes fail in each step.
    Logs,
}

impl Focus {
    pub(super) fn draw(random: &mut Random) -> Focus {
        match random.below(20) {
            0..=3 => Focus::Members,
            4 | 5 => Focus::LostMajority,
            6 => Focus::Transfers,
            7 | 8 => Focus::LaggingFollowers,
            9 | 10 => Focus::Corruption,
            11..=13 => Focus::LoneTail,
            14 => Focus::KeyFlood,
            15 | 16 => Focus::Logs,
            _ => Focus::None,
        }
    }

    /// Generates a random profile that is compatible with the focus.
    pub(super) fn profile(self, switches: &Switches, random: &mut Random) -> Profile {
        let mut profiles = std::iter::repeat_with(|| Profile::draw(random));
        let mut profile =
            profiles.find(|profile| self.is_compatible(profile)).expect("the iterator is infinite");
        let needs_core_apps = matches!(self, Focus::LostMajority | Focus::KeyFlood);
        if profile.replication > 1 && (needs_core_apps || random.coin()) {
            let count = random.between((2, 3));
            let tasks = random.between((1, 8)) as u32;
            profile.core_apps = CoreAppProfile { count, tasks, flood: self == Focus::KeyFlood };
        }
        profile.draw_failing_core(&mut switches.random("failing-core"));
        profile.draw_state_machine_profile(&mut switches.random("state-machines"));
        profile.draw_tuning(&mut switches.random("tuning"));
        profile.draw_wal_budget(&mut switches.random("wal-budget"));
        profile.certificates = switches.is_on("certificates", 33);
        if self == Focus::Logs || random.coin() {
            profile.add_log_owners();
        }
        profile
    }

    fn is_compatible(self, profile: &Profile) -> bool {
        match self {
            Focus::None | Focus::Logs => true,
            Focus::Members => profile.membership_changes && profile.nodes.len() >= 4,
            Focus::LostMajority => profile.can_lose_majority() && profile.joined_node.is_none(),
            Focus::Corruption => profile.replication >= 3,
            Focus::LoneTail => {
                let one_shard = profile.nodes.iter().all(|node| profile.shards_of(*node) == 1);
                profile.replication >= 3
                    && one_shard
                    && !profile.membership_changes
                    && !profile.leader_transfers
            }
            Focus::Transfers => profile.leader_transfers && profile.replication >= 3,
            Focus::LaggingFollowers => {
                profile.limits_follower_lag() && profile.has_small_retention() && !profile.state_machines
            }
            // Without state machines the core takes no snapshots, each of which would copy the entire history.
            Focus::KeyFlood => {
                profile.replication > 1 && !profile.state_machines && profile.disk_bytes.is_none()
            }
        }
    }

    /// Adds the faults that this focus requires to the schedule.
    pub(super) fn add_faults(self, schedule: &mut Schedule, seconds: u64, random: &mut Random) {
        match self {
            Focus::Corruption => schedule.add_early(&[InjectedFault::Corruption; 3], seconds, random),
            Focus::LoneTail => schedule.begin_with_lone_tail(),
            _ => {}
        }
    }

    /// Returns the fault trigger that this focus requires.
    pub(super) const fn required_trigger(self) -> Option<FaultTrigger> {
        match self {
            Focus::Members => Some(FaultTrigger::JointConfiguration),
            Focus::Transfers => Some(FaultTrigger::Transfer),
            Focus::Logs => Some(FaultTrigger::Deletion),
            _ => None,
        }
    }
}
