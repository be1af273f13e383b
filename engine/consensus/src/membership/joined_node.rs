//! Members on joined nodes: nodes that were not part of the bootstrap.

use crate::codec::{DecodeError, NumberReader, put};
use tidelog_types::{Incarnation, NodeId};

/// The count of numbers in the encoding of one `JoinedNode`.
pub(super) const NUMBERS: usize = 2;

/// The data directory of a member on a joined node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinedNode {
    /// The node.
    pub node: NodeId,
    /// The node's data directory. A node that returns with an emptied directory is another joined node.
    pub incarnation: Incarnation,
}

impl JoinedNode {
    /// Appends the encoding: node and incarnation.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.node.0);
        put(out, self.incarnation.0);
    }

    /// Decodes one value.
    ///
    /// # Errors
    /// If the bytes are too short, or the incarnation is 0.
    pub(super) fn decode(input: &mut NumberReader<'_>) -> Result<JoinedNode, DecodeError> {
        match (NodeId(input.number()?), input.number()?) {
            (_, 0) => Err(DecodeError::Contradiction("members")),
            (node, incarnation) => Ok(JoinedNode { node, incarnation: Incarnation(incarnation) }),
        }
    }
}
