//! Feature levels: which records and messages a cluster may use.
//!
//! Nodes are updated one after the other, so programs of two versions run together for a while. A program
//! *speaks* every level up to its own. The cluster *uses* a level once an operator has raised it, and that is
//! refused while a member speaks less. From then on a program that does not speak it is refused.
//!
//! | Level | Allows |
//! |---|---|
//! | 1 | everything that the first version had |
//! | 2 | members on data directories that the cluster was not formed with; logs that begin behind a base; snapshots from other replicas |
//! | 3 | beats between shards instead of heartbeats of each partition |
//! | 4 | fences; linearizable reads on replicas that do not lead: they ask the leader |
//! | 5 | the consistent core, and commands of nodes to it |
//!
//! A cluster that is formed now uses the highest level that all founders speak. Data directories from before
//! there were levels have level 1.

use super::formation::Hello;

/// The highest level that this program speaks.
pub const SPOKEN: u32 = 5;
/// The level of nodes and directories that say none.
pub(crate) const FIRST: u32 = 1;
/// The level from which on configurations name newcomers, and replicas fetch what the log has not any more.
pub(crate) const CATCHING_UP: u32 = 2;
/// The level from which on shards send beats.
pub(crate) const BEATS: u32 = 3;
/// The level from which on entries may have fences.
pub(crate) const FENCES: u32 = 4;
/// The level from which on replicas ask the leader how fresh a read must be.
pub(crate) const READS_ANYWHERE: u32 = 4;

/// The level that the founders of a cluster use: all of them speak it.
pub(crate) fn of_founders<'a>(own: u32, others: impl Iterator<Item = &'a Hello>) -> u32 {
    others.map(|hello| hello.feature_level).fold(own, u32::min).max(FIRST)
}
