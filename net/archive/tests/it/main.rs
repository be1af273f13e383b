//! Tests of the archive in a simulated cluster, with a bucket that has faults, and in a real node with a directory.

mod bucket;
mod embedded;
mod faults;
mod harness;
mod reads;
mod retention;
mod state_machines;
