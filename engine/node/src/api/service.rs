//! [`Service`]: something that other crates run beside the shards, for as long as the node runs.

use crate::api::engine::Engine;
use crate::model::error::Error;
use crate::runtime::OpenedNode;

/// A part of a node outside its shards, such as the admin port. [`Opening::attach`](crate::embedded::Opening::attach)
/// ties its lifetime to that of the node.
pub trait Service: Send + Sync {
    /// Adds the service's address to the description of the node.
    fn describe(&self, opened: &mut OpenedNode) {
        let _ = opened;
    }

    /// Called once when the node is open, before the application gets its engine. The node may already have stopped.
    /// `engine` does not keep the node open.
    ///
    /// # Errors
    /// If the service cannot run. The node then stops, and the application gets this error.
    fn start(&self, engine: Engine) -> Result<(), Error>;

    /// Called once when all shards have exited, before the node counts as ended, even if it never opened. The service's
    /// port must be free when the call returns. The call must not wait for the node, or for a client.
    fn stop(&self) {}
}
