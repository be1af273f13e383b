//! The reasons of refusals: the cases that a program can tell apart. The error's text is for people.

/// The reason why a node is busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum BusyReason {
    /// The limit of requests in flight is reached, or a later version has given a reason that this one does not know.
    #[default]
    Load,
    /// A leadership transfer is in progress. The new leader will accept appends shortly.
    Transferring,
    /// There is no space for another segment. Until there is, the node writes only votes and hard state.
    DiskFull,
    /// The consistent core has not granted the token of the append, as far as this node knows.
    NotGranted,
    /// The client has its share of the shard's places for tails and watches.
    Waits,
    /// The client has written its share of the audit in this second.
    Audit,
}

impl core::fmt::Display for BusyReason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            BusyReason::Load => "too much is in flight",
            BusyReason::Transferring => "the leadership is being transferred",
            BusyReason::DiskFull => "the disk is full",
            BusyReason::Waits => "this client has its share of the places for tails and watches",
            BusyReason::Audit => "this client has had its share of audited requests in this second",
            BusyReason::NotGranted => {
                "the consistent core has not granted the token, as far as this node knows"
            }
        })
    }
}

/// The reason why a node cannot serve a request now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum UnavailableReason {
    /// None of the others. Nodes of other versions may have reasons that this one does not know.
    #[default]
    Other,
    /// The cluster is not bootstrapped yet. All its initial members must run and be connected.
    NotBootstrapped,
    /// The node is opening its WAL, after a failure or for lack of space.
    Opening,
    /// The node is stopping, or has ended. Another node may serve the request.
    Stopped,
    /// The entry is damaged on this node, or the disk did not return it.
    Unreadable,
    /// No snapshot could be taken.
    NoSnapshot,
    /// The caller's time-out has passed.
    Late,
}

/// The reason why a request is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum InvalidReason {
    /// None of the others. Nodes of other versions may have reasons that this one does not know.
    #[default]
    Other,
    /// The partition has no state machine on this node.
    NoStateMachine,
    /// The cluster has no node of this id, or does not know its address.
    UnknownNode,
    /// The state of the cluster does not permit the operator's request.
    NotPermitted,
    /// The token is of another cluster or partition, or of a record that the log does not have.
    Token,
    /// The batch is empty, has too many records, or is not encoded as its head says.
    Batch,
}

/// The reason why leadership was not transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum TransferReason {
    /// None of the others. Nodes of other versions may have reasons that this one does not know.
    #[default]
    Other,
    /// The target has no vote in the partition.
    NoVoter,
    /// Another transfer or a change of the members is under way. Try again when it has ended.
    Changing,
    /// The target, or a majority, does not answer or has a stalled disk.
    Unsteady,
    /// The target lacks too much of the log. Try again when it has caught up, or under less load.
    Behind,
    /// The target did not take over in time.
    Late,
    /// Another node was elected meanwhile.
    Overtaken,
}
