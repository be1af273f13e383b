//! Machine-readable reasons for rejected requests, which applications can match on. The error's message is for humans.

/// The reason why a node is busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum BusyReason {
    /// The limit on requests in flight has been reached, or a later version sent a reason that this version does not
    /// know.
    #[default]
    Load,
    /// A leadership transfer is in progress. The new leader will accept appends shortly.
    Transferring,
    /// The disk has no space for another WAL segment. Until it has, the node writes only its Raft hard state.
    DiskFull,
    /// As far as this node knows, the consistent core has not granted the append's fencing token.
    NotGranted,
    /// The client has used up its share of the slots for long polls: reads that wait at the end of a log, and watches.
    Waits,
    /// The client has used up its share, for this second, of the requests that are written to the audit log.
    Audit,
}

impl core::fmt::Display for BusyReason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            BusyReason::Load => "too many requests or bytes are in flight",
            BusyReason::Transferring => "a leadership transfer is in progress",
            BusyReason::DiskFull => "the disk is full",
            BusyReason::Waits => "this client has reached its limit of concurrent tail reads and watches",
            BusyReason::Audit => "this client has reached its limit of audited requests per second",
            BusyReason::NotGranted => "this node has not seen the consistent core grant this fencing token",
        })
    }
}

/// The reason why a node cannot serve a request now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum UnavailableReason {
    /// Any other reason, including one sent by a different version that this version does not know.
    #[default]
    Other,
    /// The cluster is not bootstrapped yet. All its initial members must run and be connected.
    NotBootstrapped,
    /// The node is recovering its WAL, after a failure or after running out of space.
    Recovering,
    /// The node is stopping or has stopped. Another node may be able to serve the request.
    Stopped,
    /// The entry is corrupt on this node, or could not be read from the disk.
    Unreadable,
    /// No snapshot could be taken.
    NoSnapshot,
    /// The caller's timeout has expired.
    TimedOut,
}

/// The reason why a request is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum InvalidReason {
    /// Any other reason, including one sent by a different version that this version does not know.
    #[default]
    Other,
    /// The partition has no state machine on this node.
    NoStateMachine,
    /// The cluster has no node with this id, or does not know its address.
    UnknownNode,
    /// The state of the cluster does not permit the operator's request.
    NotPermitted,
    /// The read token belongs to a different cluster or partition, or to a record that the log does not have.
    Token,
    /// The batch is empty, has too many records, or does not match its declared format and count.
    Batch,
    /// The sender and a typed state machine differ in their types or their codec.
    Schema,
    /// The typed command needs a version of its schema that some replica does not run yet. Retry after the upgrade.
    NewerVersion,
}

/// The reason why leadership was not transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum TransferReason {
    /// Any other reason, including one sent by a different version that this version does not know.
    #[default]
    Other,
    /// The target is not a voter of the partition.
    NotVoter,
    /// Another transfer or a membership change is in progress. Retry when it has finished.
    ChangeInProgress,
    /// The target or a majority of the voters is unreachable or has a stalled disk.
    Unhealthy,
    /// The target lags too far behind the leader. Retry when it has caught up, or under less load.
    Behind,
    /// The target did not become the leader in time.
    TimedOut,
    /// A different node was elected in the meantime.
    OtherLeaderElected,
}
