//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod apply_threads;
mod closing;
mod deadlines;
mod events;
mod fixtures;
mod golden;
mod holds;
mod hosted;
mod life_cycle;
mod logs;
mod marks;
mod metrics;
mod place;
mod results;
mod shards;
mod slow_machines;
mod states;
mod turned;
