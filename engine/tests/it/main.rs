//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod attach;
mod closing;
mod deadlines;
mod doors;
mod events;
mod golden;
mod hosted;
mod life_cycle;
mod logs;
mod marks;
mod metrics;
mod pins;
mod place;
mod reserve;
mod results;
mod shards;
mod slow_machines;
mod turned;
