//! The ways in which a leadership transfer can fail.
//!
//! The *target* is the voter that is to become leader. A voter is *steady* if it responds, its disk completes writes,
//! and it has not lost entries.

use tidelog_types::NodeId;

/// The reason why a leadership transfer was rejected or aborted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader.
    #[error("this node is not the leader of the partition")]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// Another transfer is in progress.
    #[error(
        "a leadership transfer to node {to} is already in progress: it ends within two election timeouts"
    )]
    InProgress {
        /// The target of that transfer.
        to: NodeId,
    },
    /// A membership change is in progress. It creates entries without which the target could not be elected.
    #[error("a membership change is in progress: retry when it has finished")]
    MembershipChanging,
    /// The target is not a voter of the partition.
    #[error("node {0} is not a voter of the partition")]
    NotVoter(NodeId),
    /// The target is not steady: it has not responded within an election timeout, its disk is stalled, or it has lost
    /// entries.
    #[error(
        "node {0} is unhealthy: it has not responded within an election timeout, its disk has stalled, or it has lost \
         entries"
    )]
    Unsteady(NodeId),
    /// No other voter is steady and up to date.
    #[error("no other voter is healthy and up to date")]
    NoCandidate,
    /// The steady voters are not a majority, so the target could not be elected.
    #[error("a majority of the voters is not healthy, so the target could not be elected")]
    NoQuorum,
    /// The target is missing too much of the log.
    #[error(
        "node {node} is {entries} entries behind, too far to catch up in time: retry when it has caught up"
    )]
    Behind {
        /// The target.
        node: NodeId,
        /// The number of entries that the target has not acknowledged.
        entries: u64,
    },
    /// The target did not get close enough to the end of the log within an election timeout.
    #[error("node {0} cannot keep up with the appends: retry under less load")]
    TooSlow(NodeId),
    /// The final stage of the transfer, in which appends are rejected, did not finish within an election timeout.
    #[error("node {0} did not become the leader within an election timeout")]
    TimedOut(NodeId),
    /// The target declined to campaign.
    #[error("node {0} rejected the transfer: its disk has stalled, or its log has corrupt entries")]
    Rejected(NodeId),
    /// The connection to the target broke.
    #[error("the connection to node {0} was lost")]
    Disconnected(NodeId),
}
