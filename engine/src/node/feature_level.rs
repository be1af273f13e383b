//! Feature levels: which records and messages a cluster may use.
//!
//! Nodes are updated one after the other, so programs of two versions run together for a while. A program
//! *speaks* every level up to its own. The cluster *uses* a level once an operator has raised it, and that is
//! refused while a member speaks less. From then on a program that does not speak it is refused.
//!
//! This version has one level. The first record or message that a later version adds comes with level 2. Tests set
//! [`Options::feature_level`](crate::internal::Options::feature_level) to a level that no program has yet.
//!
//! A cluster that is formed uses the highest level that all founders speak.

use super::formation::Hello;

/// The highest level that this program speaks.
pub const SPOKEN: u32 = 1;
/// The level of a directory before its cluster is formed.
pub(crate) const FIRST: u32 = 1;

/// The level that the founders of a cluster use: all of them speak it.
pub(crate) fn of_founders<'a>(own: u32, others: impl Iterator<Item = &'a Hello>) -> u32 {
    others.map(|hello| hello.feature_level).fold(own, u32::min).max(FIRST)
}
