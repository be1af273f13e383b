//! The shared testbed, on which [`TestCluster`](crate::TestCluster), the cluster simulator and Tidelog's other tests of
//! simulated clusters stand. This API is not stable.
//!
//! - A [`Host`] is whatever runs on one simulated machine, such as a node ([`SimProcess`]) or a client.
//! - [`Hosts`] holds the hosts of one kind. It ticks them, and ends their processes.
//! - [`EventLoop`] lets time pass, and shows every event to the test, which may run its checks there.
//!
//! The testbed has no workload, no faults and no checkers of its own, and it consumes no random numbers.
//! `docs/internals/design/testbed.md` gives the reasons.

mod bare;
mod event_loop;
mod hosts;
mod nodes;
mod process;

pub use bare::{BareClient, poll_transport};
pub use event_loop::EventLoop;
pub use hosts::{Host, HostSet, Hosts};
pub use nodes::SimNodes;
pub use process::{NodeExit, ShardIo, SimProcess, SimShard, net_options};
