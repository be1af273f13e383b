//! Tests of backup and restore, on simulated clusters with an in-memory store.

mod bucket;
mod checks;
mod compacted;
mod files;
mod harness;
mod holds;
mod logs;
mod point_in_time;
mod pruning;
mod states;
