//! Coverage marks: counters on the rare branches of the protocol.
//!
//! A simulated run proves nothing about a branch that it never took. So each rare branch has one line that counts it,
//! and the simulator reports the branches that a campaign never reached. This module lists all of them.
//!
//! - **Guarantees.** A mark changes no behaviour: the product never reads a counter. It costs one addition in
//!   thread-local memory, and is placed only off the path of an ordinary append or read.
//! - **Not known here.** Nodes and partitions. A thread has one counter for each branch, and a seed runs on one thread.
//!
//! ```
//! use tidelog_types::Branch;
//! Branch::JointElection.mark();
//! Branch::JointElection.mark_if(false);
//! assert_eq!(Branch::JointElection.take(), 1);
//! assert_eq!(Branch::JointElection.take(), 0);
//! ```

use core::cell::Cell;

macro_rules! branches {
    ($($branch:ident: $name:literal,)*) => {
        /// A rare branch of the protocol. Each has at least one mark in the product; a test checks that.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Branch {
            $(#[doc = $name] $branch,)*
        }

        impl Branch {
            /// All branches.
            pub const ALL: &'static [Branch] = &[$(Branch::$branch,)*];

            /// Its name in reports.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Branch::$branch => $name,)*
                }
            }
        }
    };
}

branches! {
    JointElection: "election: won in a joint configuration",
    ElectedWithoutVote: "election: won by a replica that is losing its vote",
    CampaignAwaitsLeasePromise: "election: put off by a lease promise",
    QuorumUnheard: "leader: steps down without a quorum",
    StalledTransfer: "leader: transfers leadership from a stalled disk",
    TransferAborted: "transfer: aborted",
    TransferRefused: "transfer: refused by its target",
    JointInherited: "members: a later leader ends a joint configuration",
    ConfigurationTruncated: "members: a configuration is truncated",
    LeaderRetires: "members: a leader loses its vote",
    ReplicaDismissed: "members: a replica is told to leave",
    LogTruncated: "log: uncommitted entries are truncated",
    CandidateDecides: "damage: an elected candidate has to decide",
    TruncatedByDenials: "damage: a log is truncated by denials",
    EntriesRepaired: "damage: entries come back from a peer",
    AppendBehindDamage: "damage: an append is refused behind it",
    LeaderDamaged: "damage: a leader finds it in its log",
    BaseInstalled: "catching up: a log begins behind a base",
    SnapshotInstalled: "catching up: a log begins behind a snapshot",
    LogKeptBehindBase: "catching up: a log keeps its entries behind a base or snapshot",
    PeerLostEntries: "identity: a leader finds that a peer lost entries",
    ReplicaExcluded: "identity: a leader excludes a replica",
    GenerationJump: "identity: a jump of the generation is refused",
    MajorityRecovered: "recovery: a replica goes on without its majority",
    VersionsRise: "recovery: versions of keys rise above the lost ones",
    LeaseOver: "recovery: a lease from before it is not kept",
    SessionExpired: "session: expired",
    ExpiryProven: "session: an entry is made to prove the expiry",
    WaitingReadsRefused: "read: the leadership ends while it waits",
    LeaseExpired: "lease: expires",
    LateExpiry: "lease: kept after the leader decided to end it",
    LeaseTimesRenewed: "lease: is measured anew after an election or a pause of the leader",
    CoreStalled: "core: the state machine fails at an entry",
    LeaseEndsWithKeys: "lease: ends with several keys",
    AttachRefused: "lease: a key is refused after its end",
    TaskAskedBack: "task: asked back",
    LateAssignment: "task: a decision comes too late",
    TaskGivenBack: "task: given back",
    WatchAnswerFull: "watch: an answer has no room for all changes",
    WatchCompacted: "watch: its changes are gone",
    HistoryTrimmed: "watch: the oldest changes are dropped",
}

thread_local! {
    static COUNTS: [Cell<u64>; Branch::ALL.len()] = const { [const { Cell::new(0) }; Branch::ALL.len()] };
}

impl Branch {
    /// Counts that this thread has taken the branch.
    #[cold]
    pub fn mark(self) {
        COUNTS.with(|counts| counts[self as usize].update(|count| count.wrapping_add(1)));
    }

    /// Counts the branch if `taken` is true.
    #[inline]
    pub fn mark_if(self, taken: bool) {
        if taken {
            self.mark();
        }
    }

    /// How often this thread has taken the branch since the last call.
    pub fn take(self) -> u64 {
        COUNTS.with(|counts| counts[self as usize].take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// Adds the text of all Rust files in a folder, without their tests.
    fn read_sources(folder: &Path, text: &mut String) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                read_sources(&path, text);
            } else if path.extension().is_some_and(|end| end == "rs") && !path.ends_with("tests.rs") {
                let source = std::fs::read_to_string(&path).unwrap();
                text.extend(source.split("#[cfg(test)]\nmod tests {").next());
            }
        }
    }

    /// A branch without a mark would be reported as never reached, whatever the seeds do.
    #[test]
    fn every_branch_has_a_mark_in_the_product() {
        let (engine, mut text) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), String::new());
        for folder in ["node/src", "consensus/src", "metadata/src"] {
            read_sources(&engine.join(folder), &mut text);
        }
        let unmarked =
            Branch::ALL.iter().filter(|branch| !text.contains(&format!("Branch::{branch:?}.mark")));
        assert_eq!(unmarked.copied().collect::<Vec<Branch>>(), []);
    }
}
