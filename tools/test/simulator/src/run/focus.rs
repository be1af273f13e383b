//! The focus of a seed: a situation that it is set up to exercise.
//!
//! Some branches of the protocol need five or six specific choices at once, so independent random choices seldom reach
//! them. A seed therefore first picks a focus, which restricts the size of the cluster and sets a few
//! [switches](crate::switches). All other choices stay random, so the situation still meets the other features and all
//! faults. The command line overrides the switches of a focus like any others.

use crate::profile::Profile;
use crate::schedule::Schedule;
use crate::switches::Overrides;
use tidelog_sim::Random;

/// The situation that a seed is set up to exercise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Focus {
    /// Any cluster.
    None,
    /// Voters are replaced while leaders fail.
    Members,
    /// At least half of the nodes lose their disks, while applications use the consistent core.
    LostMajority,
    /// Leaderships are transferred while nodes fail.
    Transfers,
    /// Followers lag so far that they must catch up from a snapshot point or a snapshot.
    LaggingFollowers,
    /// Disks are corrupted.
    Corruption,
    /// A disk loses the tail of a log that few other nodes have.
    LoneTail,
    /// Applications change keys so often that the key space drops old changes from the history that it keeps for
    /// watchers.
    KeyFlood,
    /// Logs are created, written and deleted, and nodes fail in each step.
    Logs,
    /// State machines lose their states or run ahead of slow disks, while their logs are trimmed after snapshots.
    States,
}

impl Focus {
    pub(super) fn draw(random: &mut Random) -> Focus {
        match random.below(100) {
            0..12 => Focus::Members,
            12..17 => Focus::LostMajority,
            17..22 => Focus::Transfers,
            22..32 => Focus::LaggingFollowers,
            32..42 => Focus::Corruption,
            42..52 => Focus::LoneTail,
            52 => Focus::KeyFlood,
            53..62 => Focus::Logs,
            62..72 => Focus::States,
            _ => Focus::None,
        }
    }

    /// Returns the switches that this focus turns on or off.
    pub(super) fn switches(self) -> Overrides {
        let (on, off): (&[&str], &[&str]) = match self {
            Focus::None => (&[], &[]),
            Focus::Members => (&["member-changes", "trigger-joint-configuration"], &["hostile-member"]),
            Focus::LostMajority => (&["lost-majority", "core-apps"], &["hostile-member"]),
            Focus::Transfers => (&["transfers", "trigger-transfer"], &[]),
            Focus::LaggingFollowers => (&["lag-limit", "retention-by-size", "isolate-follower"], &[]),
            Focus::Corruption => (&["corruption"], &[]),
            Focus::LoneTail => (&["lone-tail"], &["shards", "member-changes", "transfers"]),
            Focus::KeyFlood => (
                &["core-apps", "key-flood", "medium-batches"],
                &["state-machines", "small-disks", "certificates"],
            ),
            Focus::Logs => (&["log-owners", "trigger-deletion"], &[]),
            Focus::States => (
                &["state-machines", "log-owners", "hang-leader-disk-briefly", "isolate-follower"],
                &["hostile-member", "small-disks"],
            ),
        };
        let on = on.iter().map(|name| ((*name).to_owned(), true));
        on.chain(off.iter().map(|name| ((*name).to_owned(), false))).collect()
    }

    /// Draws a cluster whose size suits the focus.
    pub(super) fn draw_cluster(self, random: &mut Random) -> Profile {
        let is_suitable = |profile: &Profile| match self {
            Focus::None | Focus::Logs => true,
            Focus::Members => profile.nodes.len() >= 4,
            Focus::LostMajority | Focus::States => profile.replication >= 3,
            Focus::KeyFlood => matches!(profile.nodes.len(), 2 | 3),
            Focus::Transfers | Focus::LaggingFollowers | Focus::Corruption | Focus::LoneTail => {
                profile.replication >= 3
            }
        };
        std::iter::repeat_with(|| Profile::draw(random)).find(is_suitable).expect("the iterator is infinite")
    }

    /// Arranges the faults as this focus requires.
    pub(super) fn arrange_faults(self, schedule: &mut Schedule) {
        if self == Focus::LoneTail {
            schedule.begin_with_lone_tail();
        }
    }
}
