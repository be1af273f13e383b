//! The integration tests of this crate. They form a single binary, because each test binary is compiled and linked
//! separately.

mod apply_threads;
mod data_dir_identity;
mod deadlines;
mod events;
mod fixtures;
mod golden;
mod hosted;
mod lifecycle;
mod logs;
mod metrics;
mod results;
mod retention_holds;
mod scrubbing;
mod shards;
mod shutdown;
mod sim_node;
mod slow_state_machines;
mod state_machines;
mod watermarks;
