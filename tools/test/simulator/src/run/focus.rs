//! The focus of a seed: a feature that its cluster is certain to have.
//!
//! Some branches of the protocol need five or six choices of the profile at once, so independent draws seldom reach them.
//! A seed first draws a focus, and then draws profiles until one suits it. All other choices stay random, so the feature
//! still meets the other features and all faults.

use super::ambush::AmbushTrigger;
use crate::faults::{InjectedFault, Schedule};
use crate::profile::Profile;
use crate::program::Programs;
use tidelog_sim::Random;

/// The feature that a seed is certain to exercise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Focus {
    /// Any cluster.
    None,
    /// Voters are replaced, and leaders fail meanwhile.
    Members,
    /// Two of three nodes lose their disks in the end.
    LostMajority,
    /// Leaderships are transferred, and nodes fail meanwhile.
    Transfers,
    /// Followers are left behind, and catch up by a base.
    LeftBehind,
    /// Disks are corrupted.
    Damage,
    /// A disk loses the end of a log that few nodes have.
    LoneTail,
    /// Programs write more than the history of the key space keeps.
    Flood,
    /// Logs are created, written and deleted, and nodes fail in each step.
    Logs,
}

impl Focus {
    pub(super) fn draw(random: &mut Random) -> Focus {
        match random.below(20) {
            0..=3 => Focus::Members,
            4 | 5 => Focus::LostMajority,
            6 => Focus::Transfers,
            7 | 8 => Focus::LeftBehind,
            9 | 10 => Focus::Damage,
            11..=13 => Focus::LoneTail,
            14 => Focus::Flood,
            15 | 16 => Focus::Logs,
            _ => Focus::None,
        }
    }

    /// Draws a profile that suits the focus.
    pub(super) fn profile(self, random: &mut Random) -> Profile {
        let mut profiles = std::iter::repeat_with(|| Profile::draw(random));
        let mut profile = profiles.find(|profile| self.suits(profile)).expect("the draws have no end");
        let certain = matches!(self, Focus::LostMajority | Focus::Flood);
        if profile.replication > 1 && (certain || random.coin()) {
            let (count, tasks) = (random.between((2, 3)), random.between((1, 8)) as u32);
            profile.programs = Programs { count, tasks, flood: self == Focus::Flood };
        }
        profile.draw_failing_core(&mut Random::new(random.clone().bits() ^ 0xC04E));
        profile.draw_states(&mut Random::new(random.clone().bits() ^ 0x57A7));
        profile.draw_tuning(&mut Random::new(random.clone().bits() ^ 0x7E5E));
        profile.draw_sorting(&mut Random::new(random.clone().bits() ^ 0x5027));
        profile.certificates = Random::new(random.clone().bits() ^ 0x715).below(3) == 0;
        if self == Focus::Logs || random.coin() {
            profile.add_owners();
        }
        profile
    }

    fn suits(self, profile: &Profile) -> bool {
        match self {
            Focus::None | Focus::Logs => true,
            Focus::Members => profile.moves && profile.nodes.len() >= 4,
            Focus::LostMajority => profile.can_lose_a_majority() && profile.joined_node.is_none(),
            Focus::Damage => profile.replication >= 3,
            Focus::LoneTail => {
                let one_shard = profile.nodes.iter().all(|node| profile.shards_of(*node) == 1);
                profile.replication >= 3 && one_shard && !profile.moves && !profile.transfers
            }
            Focus::Transfers => profile.transfers && profile.replication >= 3,
            Focus::LeftBehind => profile.leaves_behind() && profile.keeps_little() && !profile.machines,
            // Without state machines the core takes no snapshots, each of which would copy the whole history.
            Focus::Flood => profile.replication > 1 && !profile.machines && profile.disk_bytes.is_none(),
        }
    }

    /// Adds the faults that the run is certain to have.
    pub(super) fn arrange(self, schedule: &mut Schedule, seconds: u64, random: &mut Random) {
        match self {
            Focus::Damage => schedule.add_early(&[InjectedFault::Damage; 3], seconds, random),
            Focus::LoneTail => schedule.begin_with_tail(),
            _ => {}
        }
    }

    /// The state that an ambush is certain to wait for.
    pub(super) const fn prey(self) -> Option<AmbushTrigger> {
        match self {
            Focus::Members => Some(AmbushTrigger::Joint),
            Focus::Transfers => Some(AmbushTrigger::Transfer),
            Focus::Logs => Some(AmbushTrigger::Deletion),
            _ => None,
        }
    }
}
