//! The content of an entry that changes the members of its partition, and the bytes of its payload.
//!
//! `docs/formats/record.md` has the table.

use super::{Configuration, JoinedNode};
use crate::codec::{DecodeError, NumberReader, put};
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
    pub recovers: bool,
}

impl Reconfiguration {
    /// Returns the payload of the entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let Position { index, generation } = self.replaces;
        for number in [VERSION, u64::from(self.recovers), index.0, generation.0] {
            put(&mut out, number);
        }
        self.configuration.encode(&mut out);
        out
    }

    /// Whether [`Self::decode`] accepts the encoding. A node cannot start on a log with an entry that it cannot read.
    pub(crate) fn is_readable(&self) -> bool {
        Reconfiguration::decode(&self.encode()).is_ok_and(|read| read == *self)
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
        let recovers = input.flag("members")?;
        let replaces = Position::new(Index(input.number()?), Generation(input.number()?));
        let configuration = Configuration::decode(&mut input)?;
        if !input.is_empty() {
            return Err(DecodeError::Length);
        }
        if recovers && !configuration.is_single_added_voter() {
            return Err(DecodeError::Contradiction("members"));
        }
        Ok(Reconfiguration { replaces, configuration, recovers })
    }
}

/// A request to change the members of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The index of the configuration entry that the change must follow, or 0 for the initial configuration.
    pub expect: Index,
    /// The desired voters.
    pub voters: Vec<NodeId>,
    /// The desired learners.
    pub learners: Vec<NodeId>,
    /// The members on joined nodes, as [`Configuration::changed`] needs them.
    pub joined_nodes: Vec<JoinedNode>,
    /// Whether to create a new configuration even if the members stay the same, so that no other change can follow the
    /// old one.
    pub renews: bool,
}

/// Why the members were not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeRefused {
    /// This replica is not the leader.
    #[error("not the leader{}", hint.map(|node| format!("; node {node} is")).unwrap_or_default())]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// This leader has committed nothing yet: it does not know the configuration for certain. Ask again.
    #[error("the leader was just elected, and has committed nothing yet: ask again")]
    TooEarly,
    /// Another change is not finished. Ask again.
    #[error("the change of entry {index} is not finished: ask again")]
    Underway {
        /// The index of that change's entry.
        index: Index,
    },
    /// A leadership transfer is in progress. Ask again.
    #[error("the leadership is being transferred: ask again")]
    Transferring,
    /// The current configuration is not the one that the request expects.
    #[error("the configuration is {current}, not {expected}: look at it, and name it")]
    Other {
        /// The index of the current configuration.
        current: Index,
        /// The index that the request expects.
        expected: Index,
    },
    /// The requested members are not a valid configuration.
    #[error("{0}")]
    Invalid(&'static str),
    /// A node cannot become a voter before it is a learner that has nearly all of the log.
    #[error("node {node} cannot vote yet: {}", if *learns { "it has not caught up with the log; ask again" } else { "add it as a learner first" })]
    Behind {
        /// The node.
        node: NodeId,
        /// Whether it is a learner already.
        learns: bool,
    },
    /// Too few of the new voters are recently active and nearly caught up, so nothing could be committed.
    #[error("no majority of the new voters has caught up and answers: nothing could be committed with them")]
    NoMajority,
    /// The leader's log is damaged: a replica that leaves may have the only good copy. Ask again.
    #[error("the log of the leader is damaged, and is being repaired: ask again")]
    Damaged,
    /// Too few of the new voters have a usable copy of the state machine's state. The shard judges this.
    #[error("too few usable copies of the state would remain: {why}")]
    Copies {
        /// The replica that has none, and the reason.
        why: String,
        /// Whether it may get one.
        is_retryable: bool,
    },
}

impl ChangeRefused {
    /// Whether the same request may succeed a little later.
    pub const fn is_retryable(&self) -> bool {
        match self {
            ChangeRefused::TooEarly
            | ChangeRefused::Underway { .. }
            | ChangeRefused::Transferring
            | ChangeRefused::NoMajority
            | ChangeRefused::Damaged => true,
            ChangeRefused::Behind { learns, .. } => *learns,
            ChangeRefused::Copies { is_retryable, .. } => *is_retryable,
            ChangeRefused::NotLeader { .. } | ChangeRefused::Other { .. } | ChangeRefused::Invalid(_) => {
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Reconfiguration {
        let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>();
        let configuration = Configuration::new(nodes(&[1, 2, 3])).changed(
            Position::new(Index(9), Generation(2)),
            &nodes(&[2, 3, 4]),
            &nodes(&[1, 5]),
        );
        let replaces = Position::new(Index(7), Generation(2));
        Reconfiguration { replaces, configuration, recovers: false }
    }

    #[test]
    fn what_is_encoded_comes_back() {
        let bytes = sample().encode();
        assert_eq!(Reconfiguration::decode(&bytes), Ok(sample()));
        for len in 0..bytes.len() {
            assert!(Reconfiguration::decode(&bytes[..len]).is_err());
        }
    }

    #[test]
    fn newcomers_come_back_and_unknown_numbers_are_refused() {
        let joined_node = JoinedNode { node: NodeId(6), incarnation: tidelog_types::Incarnation(66) };
        let at = Position::new(Index(12), Generation(2));
        let Reconfiguration { configuration, .. } = sample();
        let (voters, learners) = (configuration.voters().to_vec(), [NodeId(1), NodeId(5), NodeId(6)]);
        let configuration = configuration.left().changed_with(at, &voters, &learners, &[joined_node]);
        let with = Reconfiguration { configuration, ..sample() };
        let mut bytes = with.encode();
        assert_eq!(Reconfiguration::decode(&bytes), Ok(with));
        bytes[8] = 2;
        assert_eq!(Reconfiguration::decode(&bytes), Err(DecodeError::Contradiction("members")));
        bytes[0] = 4;
        assert_eq!(Reconfiguration::decode(&bytes), Err(DecodeError::Version(4)));
    }

    #[test]
    fn a_recovery_leaves_one_new_member() {
        let at = Position::new(Index(12), Generation(70_000));
        let configuration = sample().configuration.recovered(at, NodeId(3), &[]);
        let recovery = Reconfiguration { configuration, recovers: true, ..sample() };
        assert_eq!(Reconfiguration::decode(&recovery.encode()), Ok(recovery.clone()));
        let member = recovery.configuration.member(NodeId(3)).unwrap();
        assert_eq!((recovery.configuration.members(), member.added), (vec![NodeId(3)], at));
        let before = sample().configuration;
        let configuration = before.recovered(at, NodeId(3), &[&before.members()[..], &[NodeId(99)]].concat());
        assert_eq!((configuration.voters(), configuration.members()), (&[NodeId(3)][..], before.members()));
        assert!(
            configuration.learners().iter().all(|node| configuration.member(*node) == before.member(*node))
        );
        let with_learners = Reconfiguration { configuration, recovers: true, ..sample() };
        assert_eq!(Reconfiguration::decode(&with_learners.encode()), Ok(with_learners));
        let many = Reconfiguration { recovers: true, ..sample() };
        assert_eq!(Reconfiguration::decode(&many.encode()), Err(DecodeError::Contradiction("members")));
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_verdict(at in 0usize..200, byte: u8, random in proptest::collection::vec(any::<u8>(), 0..80)) {
            let mut bytes = sample().encode();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = Reconfiguration::decode(&bytes);
            let _ = Reconfiguration::decode(&random);
        }
    }
}
