//! The integration tests of this crate. They are one program, because each program is compiled and linked anew.

mod bad_files;
mod cold;
mod common;
mod cycles;
mod damage;
mod evidence;
mod faults;
mod foreign_files;
mod forget;
mod golden;
mod kernel;
mod longlog;
mod many;
mod moves;
mod points;
mod reads;
mod reclaim;
mod restarts;
mod scrub;
mod seek;
mod sorting;
mod suspicions;
mod worked;
