//! The ways in which a leadership transfer can fail.
//!
//! The *target* is the voter that is to become leader. A voter is *steady* if it responds, its disk completes writes,
//! and it has not lost entries.

use tidelog_types::NodeId;

/// The reason why a leadership transfer was rejected or aborted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader.
    #[error("this node does not lead the partition")]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// Another transfer is in progress.
    #[error("it is being transferred to node {to}: wait for the end of that, at most two election time-outs")]
    InProgress {
        /// The target of that transfer.
        to: NodeId,
    },
    /// A membership change is in progress. It creates entries without which the target could not be elected.
    #[error("the members of the partition are being changed: try again when that is finished")]
    MembershipChanging,
    /// The target is not a voter of the partition.
    #[error("node {0} is no voter of the partition")]
    NotVoter(NodeId),
    /// The target is not steady: it has not responded within an election timeout, its disk is stalled, or it has lost
    /// entries.
    #[error(
        "node {0} is not steady: it has not answered within an election time-out, or its disk has stalled, or it lost entries"
    )]
    Unsteady(NodeId),
    /// No other voter is steady and up to date.
    #[error("no other voter is steady and up to date")]
    NoCandidate,
    /// The steady voters are not a majority, so the target could not be elected.
    #[error("the steady voters are no majority, so the target could not be elected")]
    NoQuorum,
    /// The target is missing too much of the log.
    #[error(
        "node {node} lacks {entries} entries, more than it could get in time: try again when it has caught up"
    )]
    Behind {
        /// The target.
        node: NodeId,
        /// The number of entries that the target has not acknowledged.
        entries: u64,
    },
    /// The target did not get close enough to the end of the log within an election timeout.
    #[error("node {0} does not keep up with the appends: try again under less load")]
    TooSlow(NodeId),
    /// The final stage of the transfer, in which appends are rejected, did not finish within an election timeout.
    #[error("node {0} did not take over within an election time-out")]
    TimedOut(NodeId),
    /// The target declined to campaign.
    #[error("node {0} refused: its disk has stalled, or entries of its log are damaged")]
    Rejected(NodeId),
    /// The connection to the target broke.
    #[error("the connection to node {0} broke")]
    Disconnected(NodeId),
}
