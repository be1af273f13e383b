//! Members on nodes that the cluster was not formed with.

use crate::codec::{DecodeError, Input, put};
use tidelog_types::{Incarnation, NodeId};

/// Numbers that one takes in a configuration.
pub(super) const NUMBERS: usize = 2;

/// The data directory that holds the replica of a member, if the cluster was not formed with that directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Newcomer {
    /// The node.
    pub node: NodeId,
    /// Its data directory. A node that comes back with an emptied one is another newcomer.
    pub incarnation: Incarnation,
}

impl Newcomer {
    /// Appends its bytes: node and incarnation.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.node.0);
        put(out, self.incarnation.0);
    }

    /// Reads it back.
    ///
    /// # Errors
    /// If the bytes are none.
    pub(super) fn decode(input: &mut Input<'_>) -> Result<Newcomer, DecodeError> {
        match (NodeId(input.number()?), input.number()?) {
            (_, 0) => Err(DecodeError::Contradiction("members")),
            (node, incarnation) => Ok(Newcomer { node, incarnation: Incarnation(incarnation) }),
        }
    }
}
