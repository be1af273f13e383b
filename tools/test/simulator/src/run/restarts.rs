//! Repeated starts on a corrupt disk. Whatever one WAL recovery accepts, the next must accept too (invariant 51).
//!
//! The [fault atlas](crate::corruption) never corrupts the last batches of a WAL, because it requires all corruption to
//! be repaired. However, a recovery makes most of its decisions about exactly those batches. Some runs therefore end
//! by corrupting one of them on each stopped node, and starting the node three times. The first start may fail, but if
//! it succeeds, the later ones must succeed too.

use crate::checkers::{CheckResult, Violation, violated};
use crate::node::ProcessExit;
use crate::testbed::Testbed;
use crate::wal_reader;

/// One of this many batches at the end of a WAL is corrupted. After a clean stop, a WAL ends with a checkpoint's chunk,
/// its end record and a sync marker, which records that the earlier batches were fsynced.
const LAST_BATCHES: usize = 4;

/// The name of this fault in reports.
pub(super) const CORRUPT_END: &str = "restarts: after corruption of a last batch";

/// Corrupts the end of each stopped node's WAL, and starts the node repeatedly. The nodes never run a tick.
pub(super) fn restart_on_corrupt_ends(testbed: &mut Testbed) -> CheckResult {
    for id in testbed.profile.nodes.clone() {
        if corrupt_trailing_batch(testbed, id).is_none() || start_and_kill(testbed, id)?.is_some() {
            continue;
        }
        testbed.fault_counts.record(CORRUPT_END);
        for _ in 0..2 {
            if let Some(reason) = start_and_kill(testbed, id)? {
                return violated(51, format!("node {id} started once, but a later start failed: {reason}"));
            }
        }
    }
    Ok(())
}

/// Flips a bit in one of the last batches of the WAL of shard 0. Returns `None` if nothing could be corrupted.
fn corrupt_trailing_batch(testbed: &mut Testbed, id: u64) -> Option<()> {
    let batches = testbed.checkers.disk((id, 0))?.batches();
    let batch = *testbed.random.pick(&batches[batches.len().saturating_sub(LAST_BATCHES)..])?;
    let (path, base_lsn) = wal_reader::segment_file(&testbed.world, (id, 0), batch.lsn)?;
    testbed
        .world
        .flip_bit(id, path, batch.lsn - base_lsn + testbed.random.below(batch.records_end))
        .then_some(())
}

/// Starts a node, and kills it before its first tick. Returns the reason if the start was rejected.
fn start_and_kill(testbed: &mut Testbed, id: u64) -> Result<Option<String>, Violation> {
    let exit = testbed.start_process(id, None);
    testbed.cluster.reap_process(id);
    testbed.world.kill(id);
    match exit {
        Some(ProcessExit::Mispredicted(reason)) => {
            violated(23, format!("node {id}: {reason}")).map(|()| None)
        }
        exit => Ok(exit.map(|exit| format!("{exit:?}"))),
    }
}
