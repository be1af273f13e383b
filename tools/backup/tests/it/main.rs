//! Backups and restores of simulated clusters, with a store in memory.

mod files;
mod logs;
mod rig;
mod states;
