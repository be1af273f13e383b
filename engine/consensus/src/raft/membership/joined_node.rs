//! Members on joined nodes, which are nodes that were not part of the cluster's bootstrap.

use crate::codec::{DecodeError, NumberReader, put_u64};
use tidelog_types::{Incarnation, NodeId};

/// The number of `u64` values in the encoding of one `JoinedNode`.
pub(super) const ENCODED_WORDS: usize = 2;

/// The data directory of a member on a joined node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JoinedNode {
    /// The node.
    pub node: NodeId,
    /// The incarnation of the node's data directory. A node that returns with a wiped directory is a different joined
    /// node.
    pub incarnation: Incarnation,
}

impl JoinedNode {
    /// Appends the encoding: node and incarnation.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.node.0);
        put_u64(out, self.incarnation.0);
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
