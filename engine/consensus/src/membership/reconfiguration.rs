//! The content of an entry that changes the members of its partition, and the bytes of its payload.
//!
//! `docs/formats/record.md` has the table.

use super::{Configuration, Newcomer};
use crate::codec::{DecodeError, Input, put};
use tidelog_types::{Generation, Index, NodeId, Position};

const VERSION: u64 = 1;

/// The content of a configuration entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reconfiguration {
    /// The entry of the configuration that this one follows; [`Position::ZERO`] for the one that the
    /// partition was formed with.
    pub replaces: Position,
    /// The members from this entry on.
    pub configuration: Configuration,
    /// The majority before is lost: an operator had the only voter go on alone, without the
    /// others' consent. That member is another replica of its node from this entry on.
    pub recovers: bool,
}

impl Reconfiguration {
    /// Its bytes: the payload of its entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let Position { index, generation } = self.replaces;
        for number in [VERSION, u64::from(self.recovers), index.0, generation.0] {
            put(&mut out, number);
        }
        self.configuration.encode(&mut out);
        out
    }

    /// Whether [`Self::decode`] takes its bytes. A node cannot start on a log with an entry that it cannot read.
    pub(crate) fn is_readable(&self) -> bool {
        Reconfiguration::decode(&self.encode()).is_ok_and(|read| read == *self)
    }

    /// From the payload of an entry.
    ///
    /// # Errors
    /// In which way the bytes are not such.
    pub fn decode(payload: &[u8]) -> Result<Reconfiguration, DecodeError> {
        let mut input = Input::new(payload);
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
        if recovers && !configuration.is_of_one() {
            return Err(DecodeError::Contradiction("members"));
        }
        Ok(Reconfiguration { replaces, configuration, recovers })
    }
}

/// A request to change the members of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The index of the entry whose configuration it is to follow; 0 for the one of formation.
    pub expect: Index,
    /// The voters that there are to be.
    pub voters: Vec<NodeId>,
    /// The learners that there are to be.
    pub learners: Vec<NodeId>,
    /// Members on nodes that the cluster was not formed with, as [`Configuration::changed`] needs them.
    pub newcomers: Vec<Newcomer>,
    /// A new configuration is made even if the members stay the same, so that nobody goes on from the old one.
    pub renews: bool,
}

/// Why the members were not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeRefused {
    /// Ask the leader.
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
        /// Its entry.
        index: Index,
    },
    /// The leadership is being handed over. Ask again.
    #[error("the leadership is being handed over: ask again")]
    HandingOver,
    /// The configuration is another one than the request expects.
    #[error("the configuration is {current}, not {expected}: look at it, and name it")]
    Other {
        /// The one in force.
        current: Index,
        /// The one expected.
        expected: Index,
    },
    /// No partition has such members.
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
    /// So few of the new voters were heard a moment ago and have nearly all of the log that nothing could be
    /// committed.
    #[error("no majority of the new voters has caught up and answers: nothing could be committed with them")]
    NoMajority,
    /// The leader's log is damaged: a replica that leaves may have the only good copy. Ask again.
    #[error("the log of the leader is damaged, and is being repaired: ask again")]
    Damaged,
}

impl ChangeRefused {
    /// Whether the same request may succeed a little later.
    pub const fn may_pass(&self) -> bool {
        match self {
            ChangeRefused::TooEarly
            | ChangeRefused::Underway { .. }
            | ChangeRefused::HandingOver
            | ChangeRefused::NoMajority
            | ChangeRefused::Damaged => true,
            ChangeRefused::Behind { learns, .. } => *learns,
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
        let newcomer = Newcomer { node: NodeId(6), incarnation: tidelog_types::Incarnation(66) };
        let at = Position::new(Index(12), Generation(2));
        let Reconfiguration { configuration, .. } = sample();
        let (voters, learners) = (configuration.voters().to_vec(), [NodeId(1), NodeId(5), NodeId(6)]);
        let configuration = configuration.left().changed_with(at, &voters, &learners, &[newcomer]);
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
