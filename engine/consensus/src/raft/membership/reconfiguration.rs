//! The content of an entry that changes a partition's membership, and the encoding of its payload.
//!
//! `docs/internals/formats/record.md` specifies the format.

use super::{Configuration, JoinedNode};
use crate::codec::{DecodeError, NumberReader, put_u64};
use tidelog_types::{Generation, Index, NodeId, Position};

const VERSION: u64 = 1;

/// The content of a configuration entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reconfiguration {
    /// The entry of the preceding configuration, or [`Position::ZERO`] for the initial configuration.
    pub replaces: Position,
    /// The members from this entry on.
    pub configuration: Configuration,
    /// Whether this entry recovers from a lost quorum: an operator made one member the only voter, without the others'
    /// consent. From this entry on, that member is a new replica of its node.
    pub is_forced_recovery: bool,
}

impl Reconfiguration {
    /// Returns the payload of the entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let Position { index, generation } = self.replaces;
        for number in [VERSION, u64::from(self.is_forced_recovery), index.0, generation.0] {
            put_u64(&mut out, number);
        }
        self.configuration.encode(&mut out);
        out
    }

    /// Whether [`Self::decode`] accepts the encoding. This matters because a node cannot start on a log with an entry
    /// that it cannot decode.
    pub(crate) fn round_trips(&self) -> bool {
        Reconfiguration::decode(&self.encode()).is_ok_and(|decoded| decoded == *self)
    }

    /// Decodes the payload of an entry.
    ///
    /// # Errors
    /// If the payload is not a valid configuration entry.
    pub fn decode(payload: &[u8]) -> Result<Reconfiguration, DecodeError> {
        let mut input = NumberReader::new(payload);
        let version = input.number()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let is_forced_recovery = input.flag("members")?;
        let replaces = Position::new(Index(input.number()?), Generation(input.number()?));
        let configuration = Configuration::decode(&mut input)?;
        if !input.is_empty() {
            return Err(DecodeError::Length);
        }
        if is_forced_recovery && !configuration.is_single_added_voter() {
            return Err(DecodeError::Contradiction("members"));
        }
        Ok(Reconfiguration { replaces, configuration, is_forced_recovery })
    }
}

/// A request to change the members of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembershipChange {
    /// The index of the configuration entry that the change must follow, or 0 for the initial configuration.
    pub expected_index: Index,
    /// The desired voters.
    pub voters: Vec<NodeId>,
    /// The desired learners.
    pub learners: Vec<NodeId>,
    /// The data directories of members on nodes that joined after bootstrap, as [`Configuration::with_joined_members`]
    /// needs them.
    pub joined_nodes: Vec<JoinedNode>,
    /// Whether to append a new configuration even if the members stay the same, so that no other change that expects
    /// the old configuration can succeed.
    pub always_append: bool,
}

/// The reason why a membership change was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeRejected {
    /// This replica is not the leader.
    #[error("not the leader{}", hint.map(|node| format!("; the leader is node {node}")).unwrap_or_default())]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// This leader has not committed an entry yet, so it does not know the configuration for certain. Retry later.
    #[error("the leader was just elected and has not committed an entry yet: retry shortly")]
    LeaderNotReady,
    /// Another change is still in progress. Retry later.
    #[error("another membership change (entry {index}) is in progress: retry when it has finished")]
    InProgress {
        /// The index of that change's entry.
        index: Index,
    },
    /// A leadership transfer is in progress. Retry later.
    #[error("the leadership is being transferred: retry shortly")]
    Transferring,
    /// The current configuration is not the one that the request expects.
    #[error("membership changed: expected version {expected}, found {current}; reload and retry")]
    ConfigurationMismatch {
        /// The index of the current configuration.
        current: Index,
        /// The index that the request expects.
        expected: Index,
    },
    /// The requested members are not a valid configuration.
    #[error("{0}")]
    Invalid(&'static str),
    /// A node can only become a voter once it is a learner that has nearly all of the log.
    #[error("node {node} cannot vote yet: {}", if *is_learner { "it has not caught up with the log; retry later" } else { "add it as a learner first" })]
    NotCaughtUp {
        /// The node.
        node: NodeId,
        /// Whether the node is already a learner.
        is_learner: bool,
    },
    /// Too few of the new voters are recently active and nearly caught up, so nothing could be committed.
    #[error(
        "no quorum: a majority of the new voters must be reachable and caught up, or nothing could be committed"
    )]
    NoMajority,
    /// The leader's log is corrupt, and a replica that leaves may have the only intact copy. Retry later.
    #[error("the leader's log is corrupt and is being repaired: retry later")]
    Corrupt,
    /// Too few of the new voters have a usable copy of the state machine's state. The shard checks this, not the
    /// replica.
    #[error("too few usable copies of the state would remain: {reason}")]
    TooFewStateCopies {
        /// Describes which replica has no usable copy, and why.
        reason: String,
        /// Whether that replica may still get a copy.
        is_retryable: bool,
    },
}

impl ChangeRejected {
    /// Whether the same request may succeed a little later.
    pub const fn is_retryable(&self) -> bool {
        match self {
            ChangeRejected::LeaderNotReady
            | ChangeRejected::InProgress { .. }
            | ChangeRejected::Transferring
            | ChangeRejected::NoMajority
            | ChangeRejected::Corrupt => true,
            ChangeRejected::NotCaughtUp { is_learner, .. } => *is_learner,
            ChangeRejected::TooFewStateCopies { is_retryable, .. } => *is_retryable,
            ChangeRejected::NotLeader { .. }
            | ChangeRejected::ConfigurationMismatch { .. }
            | ChangeRejected::Invalid(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Reconfiguration {
        let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>();
        let configuration = Configuration::new(nodes(&[1, 2, 3])).with_members(
            Position::new(Index(9), Generation(2)),
            &nodes(&[2, 3, 4]),
            &nodes(&[1, 5]),
        );
        let replaces = Position::new(Index(7), Generation(2));
        Reconfiguration { replaces, configuration, is_forced_recovery: false }
    }

    #[test]
    fn encoding_round_trips_and_rejects_truncation() {
        let bytes = sample().encode();
        assert_eq!(Reconfiguration::decode(&bytes), Ok(sample()));
        for len in 0..bytes.len() {
            assert!(Reconfiguration::decode(&bytes[..len]).is_err());
        }
    }

    #[test]
    fn joined_nodes_round_trip_and_bad_headers_are_rejected() {
        let joined_node = JoinedNode { node: NodeId(6), incarnation: tidelog_types::Incarnation(66) };
        let at = Position::new(Index(12), Generation(2));
        let Reconfiguration { configuration, .. } = sample();
        let voters = configuration.voters().to_vec();
        let learners = [NodeId(1), NodeId(5), NodeId(6)];
        let configuration =
            configuration.leave_joint().with_joined_members(at, &voters, &learners, &[joined_node]);
        let with_joined_node = Reconfiguration { configuration, ..sample() };
        let mut bytes = with_joined_node.encode();
        assert_eq!(Reconfiguration::decode(&bytes), Ok(with_joined_node));
        bytes[8] = 2; // the `is_forced_recovery` flag, which must be 0 or 1
        assert_eq!(Reconfiguration::decode(&bytes), Err(DecodeError::Contradiction("members")));
        bytes[0] = 4; // the format version
        assert_eq!(Reconfiguration::decode(&bytes), Err(DecodeError::Version(4)));
    }

    #[test]
    fn recovery_entry_has_single_new_voter() {
        let at = Position::new(Index(12), Generation(70_000));
        let configuration = sample().configuration.after_recovery(at, NodeId(3), &[]);
        let recovery = Reconfiguration { configuration, is_forced_recovery: true, ..sample() };
        assert_eq!(Reconfiguration::decode(&recovery.encode()), Ok(recovery.clone()));
        let member = recovery.configuration.member(NodeId(3)).unwrap();
        assert_eq!((recovery.configuration.members(), member.added_at), (vec![NodeId(3)], at));
        // Retained members become learners and keep their identity. Node 99 is not a member, so it is ignored.
        let old_configuration = sample().configuration;
        let configuration = old_configuration.after_recovery(
            at,
            NodeId(3),
            &[&old_configuration.members()[..], &[NodeId(99)]].concat(),
        );
        assert_eq!(
            (configuration.voters(), configuration.members()),
            (&[NodeId(3)][..], old_configuration.members())
        );
        assert!(
            configuration
                .learners()
                .iter()
                .all(|node| configuration.member(*node) == old_configuration.member(*node))
        );
        let with_learners = Reconfiguration { configuration, is_forced_recovery: true, ..sample() };
        assert_eq!(Reconfiguration::decode(&with_learners.encode()), Ok(with_learners));
        let many_voters = Reconfiguration { is_forced_recovery: true, ..sample() };
        assert_eq!(
            Reconfiguration::decode(&many_voters.encode()),
            Err(DecodeError::Contradiction("members"))
        );
    }

    proptest! {
        #[test]
        fn decode_never_panics_on_arbitrary_bytes(at in 0usize..200, byte: u8, random in proptest::collection::vec(any::<u8>(), 0..80)) {
            let mut bytes = sample().encode();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = Reconfiguration::decode(&bytes);
            let _ = Reconfiguration::decode(&random);
        }
    }
}
