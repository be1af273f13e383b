//! Feature levels: which records and messages a cluster may use.
//!
//! In a rolling upgrade, binaries of two versions run together for a while. A binary *supports* every level up to its
//! own. The cluster *uses* a level once an operator has raised it, and that request is rejected while any member
//! supports only a lower level. From then on, a binary that does not support the level is rejected.
//!
//! | Level | Version | What it allows |
//! |---|---|---|
//! | 1 | 0.2 | the formats of that version |
//! | 2 | 0.3 | logs that retain their records until they are snapshotted; reports of missing channels; fragmented peer frames; pipelined snapshot transfers; compaction by key; users; Kafka fetches from followers |
//!
//! Tests set [`Options::feature_level`](crate::internal::Options::feature_level) to a level that no release has yet.
//!
//! A new cluster uses the highest level that all initial members support.

use super::bootstrap::Hello;

/// The highest level that this binary supports.
pub const SUPPORTED: u32 = 2;
/// The level that a log with `LogSettings::until_snapshotted` needs. A leader of an earlier version would not remove its
/// records.
pub(crate) const UNTIL_SNAPSHOTTED: u32 = 2;
/// The level that reports of missing channels (`PeerBody::Link`) need.
pub(crate) const LINK_REPORTS: u32 = 2;
/// The level from which a node may split a large frame to a peer into fragments.
pub const FRAGMENTS: u32 = 2;
/// The level from which a node may send chunks of a snapshot before the peer has requested them. An earlier version
/// would drop them.
pub(crate) const PIPELINED_SNAPSHOTS: u32 = 2;
/// The level from which logs may be compacted. An earlier version cannot read carried entries.
pub const COMPACTION: u32 = 2;
/// The level from which Kafka consumers are sent to followers. An earlier version would not serve them there.
pub const FOLLOWER_FETCH: u32 = 2;
/// The level that users (`Command::User`) need.
pub(crate) const USERS: u32 = tidelog_metadata::UserChange::FEATURE_LEVEL;

/// The level of a directory before its cluster is bootstrapped.
pub(crate) const INITIAL_LEVEL: u32 = 1;

/// Returns the highest level that all initial members support.
pub(crate) fn common_level<'a>(local_level: u32, other_hellos: impl Iterator<Item = &'a Hello>) -> u32 {
    other_hellos.map(|hello| hello.feature_level).fold(local_level, u32::min).max(INITIAL_LEVEL)
}
