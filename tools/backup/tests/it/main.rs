//! Backups and restores of simulated clusters, with a store in memory.

mod bucket;
mod checks;
mod files;
mod holds;
mod logs;
mod model;
mod pruning;
mod rig;
mod states;
mod times;
