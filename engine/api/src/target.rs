//! [`Target`]: the node that a request is sent to.

use tidelog_types::{Address, NodeId};

/// The node that a request is sent to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Target {
    /// The leader of the partition, whichever node that is. A node that is embedded in the application serves reads
    /// from its own replica instead, if it has one.
    #[default]
    Leader,
    /// The node with this id.
    Node(NodeId),
    /// The node that listens on this address.
    Address(Address),
}
