//! Feature levels: which records and messages a cluster may use.
//!
//! Nodes are updated one after the other, so programs of two versions run together for a while. A program *supports*
//! every level up to its own. The cluster *uses* a level once an operator has raised it, which is refused while a
//! member supports only a lower one. From then on a program that does not support the level is refused.
//!
//! This version has one level. The first record or message that a later version adds comes with level 2. Tests set
//! [`Options::feature_level`](crate::internal::Options::feature_level) to a level that no program has yet.
//!
//! A new cluster uses the highest level that all initial members support.

use super::bootstrap::Hello;

/// The highest level that this program supports.
pub const SPOKEN: u32 = 1;
/// The level of a directory before its cluster is bootstrapped.
pub(crate) const FIRST: u32 = 1;

/// Returns the highest level that all initial members support.
pub(crate) fn of_initial_members<'a>(own: u32, others: impl Iterator<Item = &'a Hello>) -> u32 {
    others.map(|hello| hello.feature_level).fold(own, u32::min).max(FIRST)
}
