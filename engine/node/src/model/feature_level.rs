//! Feature levels: which records and messages a cluster may use.
//!
//! In a rolling upgrade, binaries of two versions run together for a while. A binary *supports* every level up to its
//! own. The cluster *uses* a level once an operator has raised it, and that request is rejected while any member
//! supports only a lower level. From then on, a binary that does not support the level is rejected.
//!
//! Level 1 is the only level so far, and allows everything. A feature that an earlier release could not handle gets a
//! constant here, which its code compares with the level in use.
//!
//! Tests set [`Options::feature_level`](crate::internal::Options::feature_level) to a level that no release has yet.
//!
//! A new cluster uses the highest level that all initial members support.

use super::bootstrap::Hello;

/// The highest level that this binary supports.
pub const SUPPORTED: u32 = 1;

/// The level of a directory before its cluster is bootstrapped.
pub(crate) const INITIAL_LEVEL: u32 = 1;

/// Returns the highest level that all initial members support.
pub(crate) fn common_level<'a>(local_level: u32, other_hellos: impl Iterator<Item = &'a Hello>) -> u32 {
    other_hellos.map(|hello| hello.feature_level).fold(local_level, u32::min).max(INITIAL_LEVEL)
}
