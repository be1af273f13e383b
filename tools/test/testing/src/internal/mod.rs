//! The driver under [`TestCluster`](crate::TestCluster), for Tidelog's own tests and tools. It is not stable.
//!
//! Nothing here is generic, so the code is compiled once for all test programs. Nothing here draws a random number.

mod bare;
mod nodes;
mod process;

pub use bare::{BareClient, poll_transport};
pub use nodes::{NodeExit, SimNodes};
pub use process::{ShardIo, SimProcess, SimShard, net_options};
