//! Why a leadership is not transferred.

use tidelog_types::NodeId;

/// The reason why a leadership transfer was refused or aborted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoTransfer {
    /// Only a leader transfers.
    #[error("this node does not lead the partition")]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// Another transfer is under way.
    #[error("it is being transferred to node {to}: wait for the end of that, at most two election time-outs")]
    Running {
        /// Its target.
        to: NodeId,
    },
    /// A membership change is in progress. It creates entries that the target would need to be elected.
    #[error("the members of the partition are being changed: try again when that is finished")]
    Changing,
    /// The target has no vote in the partition.
    #[error("node {0} is no voter of the partition")]
    NoVoter(NodeId),
    /// The target has not answered within an election time-out, or its disk does not take writes.
    #[error(
        "node {0} is not steady: it has not answered within an election time-out, or its disk has stalled, or it lost entries"
    )]
    Unsteady(NodeId),
    /// No other voter could lead.
    #[error("no other voter is steady and up to date")]
    Nobody,
    /// Without a majority of steady voters the target could not be elected.
    #[error("the steady voters are no majority, so the target could not be elected")]
    NoQuorum,
    /// The target lacks too much of the log.
    #[error(
        "node {node} lacks {entries} entries, more than it could get in time: try again when it has caught up"
    )]
    Behind {
        /// The target.
        node: NodeId,
        /// The entries that it has not confirmed.
        entries: u64,
    },
    /// The target did not come close enough to the end of the log within an election time-out.
    #[error("node {0} does not keep up with the appends: try again under less load")]
    TooSlow(NodeId),
    /// The final phase of the transfer did not finish within an election time-out.
    #[error("node {0} did not take over within an election time-out")]
    TimedOut(NodeId),
    /// The target does not stand for election.
    #[error("node {0} refused: its disk has stalled, or entries of its log are damaged")]
    Refused(NodeId),
    /// The channel to the target broke.
    #[error("the connection to node {0} broke")]
    Lost(NodeId),
}
