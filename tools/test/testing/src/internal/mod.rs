//! The simulation driver behind [`TestCluster`](crate::TestCluster), exposed for Tidelog's own tests and tools. This
//! API is not stable.
//!
//! Nothing here is generic, so the code is compiled once for all test binaries. Nothing here consumes random numbers.

mod bare;
mod nodes;
mod process;

pub use bare::{BareClient, poll_transport};
pub use nodes::{NodeExit, SimNodes};
pub use process::{ShardIo, SimProcess, SimShard, net_options};
