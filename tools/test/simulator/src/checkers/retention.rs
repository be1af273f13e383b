//! Checks that nodes retain the entries that they must (invariants 2, 10).
//!
//! The low-water mark never decreases, even across crashes, and a node removes only entries that a durable snapshot or
//! the log start covers. A replica's log start must be committed according to the disks, and a snapshot on which a node
//! relies must be intact on its disk.

use super::commit::Commits;
use super::violation::{CheckResult, ensure, violated};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tidelog::internal::snapshot::{CHUNK_BYTES, SnapshotVerifier, VerifiedPart};
use tidelog_consensus::Replica;
use tidelog_sim::World;
use tidelog_types::{Index, Position};

/// The snapshot directory of a simulated node.
pub(super) const SNAPSHOT_DIR: &str = "/data/node/snap";

/// Returns the path of the snapshot that covers a partition's entries up to `covered`.
pub(crate) fn snapshot_path(partition: u64, covered: Position) -> PathBuf {
    let name = format!("{}-{}.snap", covered.index, covered.generation);
    Path::new(SNAPSHOT_DIR).join(partition.to_string()).join(name)
}

#[derive(Clone, Copy, Debug, Default)]
struct ObservedRetention {
    /// The position of the entry that added the replica. A later replica starts from scratch.
    added_at: Position,
    low_water: u64,
    snapshot: Position,
    log_start: Index,
    high_water: Index,
    /// Whether the replica runs a state machine that its own snapshot and log can rebuild. That ends when an entry is
    /// corrupt, or when the replica accepts a snapshot point from a peer.
    has_state: bool,
}

/// Holds the last observed retention state of every replica.
#[derive(Debug, Default)]
pub(crate) struct RetentionChecker {
    /// The states, by node and partition.
    observed: BTreeMap<(u64, u64), ObservedRetention>,
    /// How often the committed log start of a replica advanced.
    pub(crate) log_start_advances: u64,
}

impl RetentionChecker {
    /// Checks a replica's state after a tick.
    pub(crate) fn observe(
        &mut self,
        world: &World,
        node: u64,
        partition: u64,
        replica: &Replica,
        commits: &Commits,
    ) -> CheckResult {
        let previous = self.observed.entry((node, partition)).or_default();
        let snapshot = replica.log().snapshot();
        // A disaster recovery gives a replica a new identity, but no new snapshot. A fault may have hit the old one.
        let has_new_snapshot = snapshot != previous.snapshot && snapshot.index > Index::ZERO;
        let added_at = replica.member().added_at;
        if previous.added_at != added_at {
            *previous = ObservedRetention { added_at, ..ObservedRetention::default() };
        }
        let watermarks = replica.watermarks();
        let low_water = watermarks.low_water;
        let context = || format!("node {node} partition {partition}");
        ensure(2, low_water.0 >= previous.low_water, || {
            format!("{}: low-water mark went from {} to {low_water}", context(), previous.low_water)
        })?;
        ensure(10, snapshot >= previous.snapshot, || {
            format!("{}: its snapshot went from {:?} to {snapshot:?}", context(), previous.snapshot)
        })?;
        let log_start = replica.durability().log_start();
        let local_start = commits.log_start(partition, watermarks.high_water.0);
        let newest_start = commits.log_start(partition, u64::MAX);
        let committed_start_max = log_start_max(
            local_start,
            newest_start,
            low_water.0.max(snapshot.index.0),
            replica.status().low_water_pending,
        );
        ensure(10, log_start.0 <= committed_start_max, || {
            format!(
                "{}: it believes that its log starts at {log_start}; according to the entries committed up to {} it starts at {committed_start_max}",
                context(),
                watermarks.high_water
            )
        })?;
        // A restarted replica has to learn again that its log start was committed.
        let first_uncovered_index = snapshot.index.next().max(Index(newest_start));
        ensure(10, low_water <= first_uncovered_index, || {
            format!(
                "{}: it retains entries from {low_water} on, but only those below {first_uncovered_index} are covered",
                context()
            )
        })?;
        ensure(
            42,
            low_water.0 <= newest_start || partition == tidelog_types::PartitionId::CORE.get(),
            || {
                let state = commits.state(partition);
                format!(
                    "{}: it retains entries from {low_water} on, and the log begins at {newest_start}: {state:?}",
                    context()
                )
            },
        )?;
        // After a restart, the state machine installs its snapshot, and applies all entries after it again.
        let has_state = replica.environment().has_state_machine
            && !replica.environment().missing_state
            && !replica.log().is_corrupt()
            && snapshot.index >= replica.log().snapshot_point().index;
        if previous.has_state && low_water.0 > previous.low_water {
            ensure(10, low_water <= snapshot.index.next(), || {
                format!(
                    "{}: it removes entries below {low_water}, which its snapshot of {snapshot:?} needs",
                    context()
                )
            })?;
        }
        if has_new_snapshot {
            verify_snapshot(world, node, partition, snapshot).or_else(|reason| {
                violated(10, format!("{}: its snapshot of {snapshot:?}: {reason}", context()))
            })?;
        }
        if watermarks.high_water != previous.high_water {
            commits.check_replica_state(node, partition, replica)?;
        }
        self.log_start_advances += u64::from(log_start > previous.log_start);
        let log_start = log_start.max(previous.log_start);
        *previous = ObservedRetention {
            added_at,
            low_water: low_water.0,
            snapshot,
            log_start,
            high_water: watermarks.high_water,
            has_state,
        };
        Ok(())
    }
}

/// Returns the highest log start that a replica may know. `local_start` is the log start committed up to the replica's
/// own high-water mark, and `newest_start` is the newest one committed on any replica.
///
/// A replica that accepted a snapshot point learns the log start before it receives the entry that set it. Its
/// low-water mark reflects the snapshot point only once that is durable; until then, `low_water_pending` is set. A
/// snapshot also contains the log start that was committed when it was taken, up to its own entry, and a restart may
/// forget that commit. `covered_index` is the higher of the low-water mark and the snapshot's index.
fn log_start_max(local_start: u64, newest_start: u64, covered_index: u64, low_water_pending: bool) -> u64 {
    if low_water_pending { newest_start } else { local_start.max(covered_index.min(newest_start)) }
}

/// Checks that a snapshot file's name and bytes are durable, and that it verifies from its first to its last byte.
pub(crate) fn verify_snapshot(
    world: &World,
    node: u64,
    partition: u64,
    covered: Position,
) -> Result<(), String> {
    let path = snapshot_path(partition, covered);
    let bytes =
        world.durable_contents(node, &path).ok_or_else(|| format!("{} is not durable", path.display()))?;
    let mut verifier = SnapshotVerifier::default();
    loop {
        let from = usize::try_from(verifier.offset()).map_or(bytes.len(), |offset| offset.min(bytes.len()));
        let to = (from + CHUNK_BYTES).min(bytes.len());
        match verifier
            .verify_next(bytes.get(from..to).unwrap_or_default())
            .map_err(|error| error.to_string())?
        {
            VerifiedPart::Header(header) if header.covered != covered || header.partition.0 != partition => {
                return Err(format!("it has the wrong header {header:?}"));
            }
            VerifiedPart::End(_) => return Ok(()),
            VerifiedPart::Header(_) | VerifiedPart::Chunk(..) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a replica with a corrupt entry accepted a snapshot point from a peer and retained its log. The
    /// checker wrongly expected the low-water mark to advance in the same tick.
    #[test]
    fn pending_snapshot_point_reveals_committed_log_start() {
        // The replica's own committed entries give the log start 1, and other replicas have committed the start 191.
        assert_eq!(log_start_max(1, 191, 1, false), 1, "no snapshot point");
        assert_eq!(log_start_max(1, 191, 1, true), 191);
        assert_eq!(log_start_max(1, 191, 191, false), 191);
        assert_eq!(log_start_max(1, 191, 250, false), 191, "never an uncommitted log start");
    }
}
