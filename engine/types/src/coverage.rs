//! Coverage marks: counters on the rarely taken branches of the protocol, the WAL and the node.
//!
//! A simulation proves nothing about a branch that it never took. Each rare branch therefore has one line that counts
//! it, and the simulator reports the branches that a campaign (a series of seeds) never reached. This module lists all
//! of them.
//!
//! - **Guarantees.** A mark does not change behaviour, because production code never reads a counter. It costs one
//!   thread-local increment, and is never placed on the path of an ordinary append or read.
//! - **Out of scope.** Counts per node or partition. Each thread has one counter per branch, and a seed runs on one
//!   thread.
//!
//! ```
//! use tidelog_types::Branch;
//! Branch::JointElection.mark();
//! Branch::JointElection.mark_if(false);
//! assert_eq!(Branch::JointElection.count(), 1);
//! assert_eq!(Branch::JointElection.take(), 1);
//! assert_eq!(Branch::JointElection.take(), 0);
//! ```

use core::cell::Cell;

/// Declares the enum `Branch` from a list of variants and their names.
macro_rules! branches {
    ($($branch:ident: $name:literal,)*) => {
        /// A rarely taken branch. A test checks that production code marks each branch at least once.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Branch {
            $(#[doc = $name] $branch,)*
        }

        impl Branch {
            /// All branches.
            pub const ALL: &'static [Branch] = &[$(Branch::$branch,)*];

            /// The branch's name in simulator reports.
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
    CampaignAwaitsLeasePromise: "election: postponed by a lease promise",
    QuorumUnreachable: "leader: steps down without a quorum",
    StalledTransfer: "leader: transfers leadership from a stalled disk",
    TransferAborted: "transfer: aborted",
    TransferRejected: "transfer: rejected by its target",
    JointInherited: "members: a later leader completes a joint configuration",
    ConfigurationTruncated: "members: a configuration is truncated",
    LeaderRetires: "members: a leader loses its vote",
    ReplicaRemoved: "members: a replica is notified of its removal",
    LogTruncated: "log: uncommitted entries are truncated",
    CandidateDecides: "corruption: an elected candidate must decide whether to keep a corrupt entry",
    TruncatedByDenials: "corruption: a log is truncated because voters deny having the entry",
    TornTailGivenUp: "corruption: a candidate gives up a tail that no member has intact",
    EntriesRepaired: "corruption: entries are repaired from a peer",
    AppendAfterCorruption: "corruption: an append after a corrupt entry is rejected",
    LeaderLogCorrupt: "corruption: a leader finds a corrupt entry in its log",
    SnapshotPointInstalled: "catch-up: a log restarts after a snapshot point",
    SnapshotInstalled: "catch-up: a log restarts after a snapshot",
    LogRetainedAfterSnapshotPoint: "catch-up: a log retains its entries after a snapshot point or snapshot",
    PeerLostEntries: "identity: a leader finds that a peer lost entries",
    ReplicaExcluded: "identity: a leader excludes a replica",
    GenerationJump: "identity: a generation jump is rejected",
    MajorityRecovered: "recovery: a replica continues without its majority",
    KeyVersionsRaised: "recovery: key versions are raised above the lost ones",
    LeaseInvalidated: "recovery: a lease from before the recovery is not renewed",
    SessionExpired: "session: expired",
    ExpiryRecorded: "session: an entry is appended to record the expiry",
    WaitingReadsRejected: "read: the leadership ends while it waits",
    LeaseExpired: "lease: expires",
    LateExpiry: "lease: renewed after the leader decided to end it",
    LeaseTimersRestarted: "lease: its timer restarts after an election or a pause of the leader",
    CoreHalted: "core: the state machine fails at an entry",
    LeaseEndsWithKeys: "lease: ends with several keys",
    AttachRejected: "lease: attaching a key to an ended lease is rejected",
    TaskRevocationRequested: "task: revocation requested",
    LateAssignment: "task: a decision comes too late",
    TaskReleased: "task: released",
    WatchResponseFull: "watch: a response has no room for all changes",
    WatchCompacted: "watch: the requested changes were compacted",
    HistoryTrimmed: "watch: the oldest changes are dropped",
    CheckpointSkipped: "WAL recovery: a corrupt checkpoint is skipped",
    TornBatchTruncated: "WAL recovery: a torn batch is truncated",
    SuspectBatchFound: "WAL recovery: a batch may be torn or corrupt",
    CorruptBatchFound: "WAL recovery: a durable batch is corrupt",
    StateSalvaged: "WAL recovery: a partition's state is salvaged from an invalid batch",
    SparesMissing: "WAL recovery: the disk has no space for all spare segments",
    AbortedEpochRemoved: "WAL recovery: segments of an interrupted recovery are removed",
    UnfinishedFileRemoved: "WAL recovery: an unfinished file is removed",
    WriteOverdue: "WAL: entries are sent ahead of an overdue write",
    WriteOvertaken: "WAL: a write completes before that of an earlier batch",
    CheckpointBegun: "WAL checkpoint: begun",
    CheckpointAbandoned: "WAL checkpoint: abandoned",
    ShutdownCheckpoint: "WAL checkpoint: written at a shutdown",
    RewriteFinished: "WAL rewrite: finished",
    RewriteAbandoned: "WAL rewrite: abandoned",
    FileReclaimed: "WAL space: a file is reclaimed",
    DiskFull: "WAL space: a full disk rejects entries",
    SpaceAvailable: "WAL space: a full disk accepts entries again",
    SegmentsResized: "WAL: changes the length of new segments",
    SpareReleased: "WAL space: a surplus spare is deleted",
    FileEvacuated: "WAL: moves the last entries of a file into the active segment, on a full disk",
    ScrubFoundCorruption: "WAL scrubber: finds a corrupt range",
    ScrubMovedEntries: "WAL scrubber: moves intact entries out of a corrupt range",
    SegmentHeaderRepaired: "WAL scrubber: repairs a segment header",
    SnapshotTaken: "snapshot: taken",
    SnapshotFailed: "snapshot: cannot be taken",
    SnapshotStreamed: "snapshot: a stream to a peer begins",
    SnapshotAwaited: "snapshot: a fetch waits for a peer that is still producing it",
    SnapshotFetched: "snapshot: a fetch from a peer completes",
    StateInstalled: "state machine: installs a snapshot",
    RebuildRequested: "state machine: requests a rebuild",
    PackedResultsCached: "state machine: a retry of several records gets their results from the cache",
    ResultsEvicted: "state machine: the results of a retry are no longer cached",
    LogIntactAgain: "corruption: a log is intact again",
    CorruptEntriesSkipped: "recovery: a Skip entry gives up corrupt entries",
    ReplicaDormant: "replica: dormant, because its origin is lost",
    ReplicaAdded: "replica: added to a node",
    RemovedLogDeleted: "replica: its log is deleted after its removal",
    CycleOutOfSpace: "compaction: the disks have no room for an entry of a cycle",
    PartitionDropped: "replica: dropped with its deleted log",
    StopTransferredLeadership: "shutdown: all leaderships are transferred",
    StopAsLeader: "shutdown: a node stops while it is still a leader",
    StopAbandonsRequests: "shutdown: requests do not complete in time",
}

thread_local! {
    static COUNTS: [Cell<u64>; Branch::ALL.len()] = const { [const { Cell::new(0) }; Branch::ALL.len()] };
}

impl Branch {
    /// Records that this thread has taken the branch.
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

    /// Returns how often this thread has taken the branch since the last call of [`Branch::take`].
    pub fn count(self) -> u64 {
        COUNTS.with(|counts| counts[self as usize].get())
    }

    /// Returns how often this thread has taken the branch since the last call, and resets the counter.
    pub fn take(self) -> u64 {
        COUNTS.with(|counts| counts[self as usize].take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// Appends the source of all Rust files under `folder` to `sources`, without their tests.
    fn read_sources(folder: &Path, sources: &mut String) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                read_sources(&path, sources);
            } else if path.extension().is_some_and(|extension| extension == "rs")
                && !path.ends_with("tests.rs")
            {
                let source = std::fs::read_to_string(&path).unwrap();
                sources.extend(source.split("#[cfg(test)]\nmod tests {").next());
            }
        }
    }

    /// A branch without a mark would always be reported as never reached, whichever seeds are run.
    #[test]
    fn every_branch_is_marked_in_production_code() {
        let engine_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut sources = String::new();
        for folder in ["node/src", "consensus/src", "metadata/src", "wal/src"] {
            read_sources(&engine_dir.join(folder), &mut sources);
        }
        let unmarked =
            Branch::ALL.iter().filter(|branch| !sources.contains(&format!("Branch::{branch:?}.mark")));
        assert_eq!(unmarked.copied().collect::<Vec<Branch>>(), []);
    }
}
