//! The entries that nodes keep (invariants 2, 10).
//!
//! The low-water mark never goes back, also over crashes. It is at or below the entries that a durable
//! snapshot or the log start covers. The log start is a committed one, according to the disks. A snapshot on
//! which a node relies is whole on its disk.

use super::commit::Commits;
use super::violation::{Verdict, broken, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use tidelog::internal::snapshot::{CHUNK_BYTES, SnapshotVerifier, VerifiedPiece};
use tidelog_consensus::Replica;
use tidelog_sim::World;
use tidelog_types::{Index, Position};

/// The snapshot directory of a simulated node.
pub(super) const SNAPSHOTS: &str = "/data/node/snap";

#[derive(Clone, Copy, Debug, Default)]
struct ObservedRetention {
    /// The position of the entry that added the replica. A later replica starts from scratch.
    added: Position,
    low_water: u64,
    snapshot: Position,
    log_start: Index,
    high_water: Index,
}

/// The last observed state of every replica.
#[derive(Debug, Default)]
pub(crate) struct RetentionChecker {
    seen: BTreeMap<(u64, u64), ObservedRetention>,
    /// How often the committed log start of a replica rose.
    pub(crate) later_starts: u64,
}

impl RetentionChecker {
    /// Checks a replica's state after a turn.
    pub(crate) fn observe(
        &mut self,
        world: &World,
        node: u64,
        partition: u64,
        replica: &Replica,
        commits: &Commits,
    ) -> Verdict {
        let seen = self.seen.entry((node, partition)).or_default();
        let added = replica.member().added;
        if seen.added != added {
            *seen = ObservedRetention { added, ..ObservedRetention::default() };
        }
        let (marks, snapshot) = (replica.marks(), replica.log().snapshot());
        let low = marks.low_water;
        let here = || format!("node {node} partition {partition}");
        ensure(2, low.0 >= seen.low_water, || {
            format!("{}: low-water mark went from {} to {low}", here(), seen.low_water)
        })?;
        ensure(10, snapshot >= seen.snapshot, || {
            format!("{}: its snapshot went from {:?} to {snapshot:?}", here(), seen.snapshot)
        })?;
        let log_start = replica.status().log_start;
        let (own, newest) =
            (commits.log_start(partition, marks.high_water.0), commits.log_start(partition, u64::MAX));
        let committed = log_start_max(own, newest, low.0.max(snapshot.index.0), replica.status().raising);
        ensure(10, log_start.0 <= committed, || {
            format!(
                "{}: it takes its log to begin at {log_start}; by what is committed up to {} it begins at {committed}",
                here(),
                marks.high_water
            )
        })?;
        // A restarted replica has to learn again that its log start was committed.
        let covered = snapshot.index.next().max(Index(newest));
        ensure(10, low <= covered, || {
            format!("{}: it keeps entries from {low} on, {covered} is covered", here())
        })?;
        ensure(42, low.0 <= newest || partition == tidelog_types::PartitionId::CORE.get(), || {
            let state = commits.state(partition);
            format!("{}: it keeps entries from {low} on, and the log begins at {newest}: {state:?}", here())
        })?;
        if snapshot > seen.snapshot {
            whole(world, node, partition, snapshot)
                .or_else(|why| broken(10, format!("{}: its snapshot of {snapshot:?}: {why}", here())))?;
        }
        if marks.high_water != seen.high_water {
            commits.agrees(node, partition, replica)?;
        }
        self.later_starts += u64::from(log_start > seen.log_start);
        let log_start = log_start.max(seen.log_start);
        *seen =
            ObservedRetention { added, low_water: low.0, snapshot, log_start, high_water: marks.high_water };
        Ok(())
    }
}

/// The latest log start that a replica may know. `own` is committed below its commit index, and `newest` anywhere.
///
/// A replica that accepted a base knows the log start, and gets its entry later. Its low-water mark shows the base only
/// when that is durable; until then it is `raising`. A snapshot also has the start that was committed when it was taken,
/// up to its own entry, and a restart may forget that commit. `covered` is the higher one of the two marks.
fn log_start_max(own: u64, newest: u64, covered: u64, raising: bool) -> u64 {
    if raising { newest } else { own.max(covered.min(newest)) }
}

/// Checks that a snapshot file's name and bytes are durable, and that it verifies from its first to its last byte.
pub(super) fn whole(world: &World, node: u64, partition: u64, covered: Position) -> Result<(), String> {
    let name = format!("{}-{}.snap", covered.index, covered.generation);
    let path = Path::new(SNAPSHOTS).join(partition.to_string()).join(name);
    let bytes =
        world.durable_contents(node, &path).ok_or_else(|| format!("{} is not durable", path.display()))?;
    let mut walk = SnapshotVerifier::default();
    loop {
        let from = usize::try_from(walk.at()).map_or(bytes.len(), |at| at.min(bytes.len()));
        let to = (from + CHUNK_BYTES).min(bytes.len());
        match walk.take(bytes.get(from..to).unwrap_or_default()).map_err(|error| error.to_string())? {
            VerifiedPiece::Header(header) if header.covered != covered || header.partition.0 != partition => {
                return Err(format!("it is of {header:?}"));
            }
            VerifiedPiece::End(_) => return Ok(()),
            VerifiedPiece::Header(_) | VerifiedPiece::Chunk(..) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica with a damaged entry took a base from a peer and kept its log. The checker expected the low-water mark to
    /// rise in the same turn.
    #[test]
    fn a_base_tells_a_committed_log_start_before_it_is_durable() {
        assert_eq!(log_start_max(1, 191, 1, false), 1, "no base");
        assert_eq!(log_start_max(1, 191, 1, true), 191);
        assert_eq!(log_start_max(1, 191, 191, false), 191);
        assert_eq!(log_start_max(1, 191, 250, false), 191, "never one that is not committed");
    }
}
