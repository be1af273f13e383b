//! Repeated starts on a WAL whose end was corrupted after a clean stop.
//!
//! The [fault atlas](crate::corruption) never corrupts the last batches of a WAL, because it requires all corruption to
//! be repaired. However, a recovery makes most of its decisions about exactly those batches. Some runs therefore end
//! by erasing or corrupting some of them on each stopped node, and starting the node three times. The first start may
//! fail. If it succeeds, it must know every entry and mistake none for a torn write (invariant 9), and the later starts
//! must succeed too (invariant 51).

use crate::checkers::{BatchLocation, CheckResult, Violation, ensure, violated};
use crate::corruption::{RecordPart, locate_entry_byte};
use crate::node::ProcessExit;
use crate::testbed::Testbed;
use crate::wal_reader::{self, kind};
use tidelog_types::{Index, PartitionId};

/// The corruption begins in one of this many last batches, or at the last batch that is needed. After a clean stop, a
/// WAL ends with a checkpoint's chunk, its end record and a sync marker, which records that the earlier batches were
/// fsynced.
const LAST_BATCHES: usize = 4;

/// The name of this fault in reports.
pub(super) const CORRUPT_END: &str = "restarts: after corruption of a last batch";

/// The kind of corruption in the first affected batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Corruption {
    /// A bit has flipped in the payload of the data entry with this partition and index.
    Payload((u64, u64)),
    Other,
}

/// Corrupts the end of each stopped node's WAL, and starts the node repeatedly. The nodes never run a tick.
pub(super) fn restart_on_corrupt_ends(testbed: &mut Testbed) -> CheckResult {
    for id in testbed.profile.nodes.clone() {
        let Some(corruption) = corrupt_end(testbed, id) else { continue };
        if start_and_kill(testbed, id, Some(corruption))?.is_some() {
            continue;
        }
        testbed.fault_counts.record(CORRUPT_END);
        for _ in 0..2 {
            if let Some(reason) = start_and_kill(testbed, id, None)? {
                return violated(51, format!("node {id} started once, but a later start failed: {reason}"));
            }
        }
    }
    Ok(())
}

/// Flips a bit in one of the last batches of the WAL of shard 0, or erases it. The batches after it may be erased too.
/// Returns `None` if nothing could be corrupted.
fn corrupt_end(testbed: &mut Testbed, id: u64) -> Option<Corruption> {
    let Testbed { checkers, world, random, .. } = testbed;
    let disk = checkers.disk((id, 0))?;
    let batches = Vec::from_iter(disk.batches().iter().filter(|batch| batch.epoch == disk.epoch()));
    let first = match random.coin() {
        true => batches.iter().rposition(|batch| batch.is_needed)?,
        false => batches.len().checked_sub(1 + random.below(LAST_BATCHES as u64) as usize)?,
    };
    let locate = |batch: &BatchLocation| {
        wal_reader::segment_file(world, (id, 0), batch.lsn).map(|(path, base)| (path, batch.lsn - base))
    };
    let erased = match random.below(3) {
        0 => &batches[first..],
        1 => &batches[first + 1..],
        _ => &[],
    };
    let lsn = batches[first].lsn;
    let is_data =
        |(partition, index): &(u64, u64)| checkers.committed_kind(*partition, *index) == Some(kind::DATA);
    let entry = disk.entries_in(&(lsn..lsn + 1)).find(is_data);
    let payload = entry
        .and_then(|entry| Some((entry, locate_entry_byte(world, (id, 0), lsn, entry, RecordPart::Payload)?)));
    let (corruption, (path, offset)) =
        match payload.filter(|_| erased.len() < batches.len() - first && random.coin()) {
            Some((entry, location)) => (Corruption::Payload(entry), location),
            None => {
                let (path, offset) = locate(batches[first])?;
                (Corruption::Other, (path, offset + random.below(batches[first].records_end)))
            }
        };
    world.flip_bit(id, path, offset).then_some(())?;
    erased.iter().try_for_each(|batch| {
        let (path, offset) = locate(batch)?;
        world.write_raw(id, path, offset, &vec![0; (batch.end - batch.lsn) as usize]).then_some(())
    })?;
    Some(corruption)
}

/// Starts a node, and kills it before its first tick. Returns the reason if the start was rejected.
fn start_and_kill(
    testbed: &mut Testbed,
    id: u64,
    new_corruption: Option<Corruption>,
) -> Result<Option<String>, Violation> {
    let exit = testbed.start_process(id, None);
    check_recovered_logs(testbed, id, new_corruption)?;
    testbed.cluster.reap_process(id);
    testbed.world.kill(id);
    match exit {
        Some(ProcessExit::Mispredicted(reason)) => {
            violated(23, format!("node {id}: {reason}")).map(|()| None)
        }
        exit => Ok(exit.map(|exit| format!("{exit:?}"))),
    }
}

/// Checks that a node that has started knows all entries that were on its disk. The first start must also know that they
/// were completely written, whereas a later one may find only the note that the first has left in their place.
fn check_recovered_logs(testbed: &Testbed, id: u64, new_corruption: Option<Corruption>) -> CheckResult {
    for (partition, log) in testbed.checkers.disk((id, 0)).into_iter().flat_map(|disk| disk.logs()) {
        let Some(replica) = testbed.cluster.replica(id, PartitionId(partition)) else { continue };
        let last = replica.watermarks().last.0;
        let suspect = replica.log().suspect_entries();
        ensure(
            9,
            last >= log.last()
                && (new_corruption.is_none()
                    || suspect <= log.live_entries().filter(|(_, entry)| entry.lost).count() as u64),
            || {
                format!(
                    "node {id} partition {partition}: it stopped cleanly with {} entries, and has recovered {last}, of which {suspect} may be torn",
                    log.last()
                )
            },
        )?;
        let unknown = match new_corruption {
            Some(Corruption::Payload((affected, index))) if affected == partition => {
                replica.log().unknown_from(Index(index)).filter(|unknown| unknown.0 == index)
            }
            _ => None,
        };
        ensure(18, unknown.is_none(), || {
            format!(
                "node {id} partition {partition}: the effect of entry {unknown:?} is unknown, although its header is intact"
            )
        })?;
    }
    Ok(())
}
