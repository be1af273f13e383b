//! The integration tests of this crate. They are a single binary, because each test binary is compiled and linked
//! separately.

mod bad_files;
mod cold;
mod common;
mod corruption;
mod crash_cycles;
mod crash_points;
mod false_corruption;
mod faults;
mod foreign_files;
mod forget;
mod golden;
mod kernel;
mod long_running;
mod lost_end;
mod many_partitions;
mod missing_segments;
mod moves;
mod reads;
mod reclaim;
mod restarts;
mod rewrite;
mod scrub;
mod seek;
mod torn_writes;
mod worked;
