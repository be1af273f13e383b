//! A WAL segment that is missing or truncated when its node starts (invariants 8, 20, 23).
//!
//! The fault models an operator who removed a file, or a file system check that truncated it, while the node was down.
//! The node must either fail to start or report the corruption during WAL recovery. If the WAL opened as if nothing
//! were missing, the node could vote twice in one generation, and lose entries that it had acknowledged.
//!
//! The recovered WAL is checked before the node's first tick, so that no other node observes its state. Then the node's
//! original disk is restored. As at every start, the offline tools first predict the outcome of the recovery
//! ([`crate::open_prediction`]).
//!
//! The [fault atlas](crate::corruption) tracks injected faults, and allows only those that the cluster can repair.
//! Where it permits, an old file is also removed permanently. The node must then start, and its peers must repair it.
//!
//! The newest segment is never removed. As long as the next segment has not been prepared, a WAL cannot distinguish
//! that loss from a power loss before the file got its name (`docs/internals/formats/segment.md`).

use crate::checkers::{CheckResult, Violation, ensure, violated};
use crate::node::ProcessExit;
use crate::schedule::InjectedFault;
use crate::testbed::Testbed;
use crate::wal_reader;
use std::ops::Range;
use tidelog_types::{Index, PartitionId};

/// The node starts of a run that had a missing or truncated segment, counted by their outcome.
#[derive(Debug, Default)]
pub(crate) struct SegmentLoss {
    /// Starts that failed.
    start_failed: u64,
    /// WALs that opened with no live entry missing.
    nothing_lost: u64,
    /// WALs that opened with a live entry missing, and reported the corruption.
    corruption_reported: u64,
}

impl SegmentLoss {
    /// Returns the counters by their report names.
    pub(crate) fn counts(&self) -> [(&'static str, u64); 3] {
        [
            ("segment lost or truncated: start rejected", self.start_failed),
            ("segment lost or truncated: it had no live data", self.nothing_lost),
            ("segment lost or truncated: corruption reported", self.corruption_reported),
        ]
    }

    /// Crashes a node, removes or truncates one of its segments, starts it, checks the result, and restores the disk.
    pub(crate) fn inject(&mut self, testbed: &mut Testbed, fault: InjectedFault, id: u64) -> CheckResult {
        if !crash_before_file_loss(testbed, id)? {
            return Ok(());
        }
        let original_disk = testbed.world.disk_image(id);
        let Some(lost_lsns) = remove_or_truncate_segment(testbed, fault, id) else { return Ok(()) };
        testbed.fault_counts.record(fault.name());
        let exit = testbed.start_process(id, None);
        let result = match exit {
            Some(ProcessExit::Mispredicted(reason)) => violated(23, reason),
            Some(_) => {
                self.start_failed += 1;
                Ok(())
            }
            None => self.check_recovered_wal(testbed, id, &lost_lsns),
        };
        testbed.cluster.reap_process(id);
        testbed.world.kill(id);
        // Discard the ranges that this WAL recovery made durable, because they do not belong to the original disk.
        drop(testbed.world.take_durable(id));
        testbed.world.restore_image(id, &original_disk);
        result
    }

    /// Checks a recovered WAL. Each replica must have its hard state. It must also have every committed entry that was
    /// on the disk, or else know that the entry is corrupt.
    fn check_recovered_wal(&mut self, testbed: &Testbed, id: u64, lost_lsns: &Range<u64>) -> CheckResult {
        let Some(disk) = testbed.checkers.disk((id, 0)) else { return Ok(()) };
        let shard = testbed.cluster.nodes.get(&id).and_then(|node| Some(node.process.as_ref()?.shard()));
        // On a disk without space for another segment, the WAL is opened later.
        let Some(shard) = shard.filter(|shard| shard.wal().is_some()) else { return Ok(()) };
        let reported_corruption = shard.recovery().is_some_and(|report| !report.findings.is_empty());
        let mut lost_live_entry = false;
        for (partition, log) in disk.logs() {
            let Some(replica) = shard.replica(PartitionId(partition)) else { continue };
            let context = || format!("node {id} partition {partition}, whose log is missing {lost_lsns:x?}");
            // A hard state is (generation, vote), with 0 for no vote. The generation must not go backwards, and a vote
            // must not change within its generation.
            let hard_state = (replica.generation().0, replica.status().vote.map_or(0, |node| node.0));
            let keeps_vote = log.hard_state.1 == 0 || hard_state.1 == log.hard_state.1;
            let hard_state_intact =
                hard_state.0 > log.hard_state.0 || (hard_state.0 == log.hard_state.0 && keeps_vote);
            ensure(20, hard_state_intact, || {
                format!(
                    "{}: the durable hard state was {:?}, but it recovered {hard_state:?}",
                    context(),
                    log.hard_state
                )
            })?;
            // The record that creates a newer replica of this partition was being written at the crash. That replica is
            // not required to have any earlier entry.
            let added_at = replica.member().added_at;
            let (index, generation) = log.replica.0;
            if (added_at.generation.0, added_at.index.0) > (generation, index) {
                continue;
            }
            let watermarks = replica.watermarks();
            for (index, entry) in log.live_entries().filter(|(index, _)| *index >= watermarks.low_water.0) {
                if testbed.checkers.committed_generation(partition, index) != Some(entry.generation) {
                    break; // A write in flight at the crash may have truncated this entry.
                }
                ensure(20, index <= watermarks.last.0, || {
                    format!(
                        "{}: it recovered entries up to {}, but had entry {index}",
                        context(),
                        watermarks.last
                    )
                })?;
                // An entry that a segment rewrite has copied to a sorted segment survives the loss of its original.
                let has_sorted_copy = disk.sorted.containing((partition, index, entry.hash)).next().is_some();
                let is_missing = lost_lsns.contains(&entry.batch) && !entry.lost && !has_sorted_copy;
                lost_live_entry |= is_missing;
                ensure(
                    8,
                    !is_missing
                        || reported_corruption
                        || replica.log().corrupt_from(Index(index)) == Some(Index(index)),
                    || format!("{}: entry {index} was in that range, but is treated as intact", context()),
                )?;
            }
        }
        if lost_live_entry {
            self.corruption_reported += 1;
        } else {
            self.nothing_lost += 1;
        }
        Ok(())
    }
}

/// Crashes a node, and permanently removes an old segment, a sorted segment or a summary file.
pub(crate) fn lose_file(testbed: &mut Testbed, id: u64) -> CheckResult {
    if crash_before_file_loss(testbed, id)? {
        let Testbed { atlas, world, checkers, random, profile, fault_counts, .. } = testbed;
        let shard = (id, random.below(profile.shards_of(id).into()) as u32);
        if let Some(name) = atlas.remove_file(world, checkers, random, shard) {
            for name in [name, InjectedFault::LoseFile.name()] {
                fault_counts.record(name);
            }
        }
    }
    Ok(())
}

/// Crashes a node, with or without a power loss, if it is running on its own, bootstrapped disk. Returns whether
/// the node was crashed.
fn crash_before_file_loss(testbed: &mut Testbed, id: u64) -> Result<bool, Violation> {
    if !testbed.is_running_member(id) {
        return Ok(false);
    }
    let power_lost = testbed.random.coin();
    testbed.terminate(id, power_lost);
    testbed.checkers.read_disk(id).map(|()| true)
}

/// Removes or truncates a segment file. Returns the range of LSNs that were lost.
fn remove_or_truncate_segment(testbed: &mut Testbed, fault: InjectedFault, id: u64) -> Option<Range<u64>> {
    let parse_segment = |(path, bytes): (String, u64)| Some((wal_reader::segment_base(&path)?, path, bytes));
    let mut files: Vec<_> =
        wal_reader::files_of(&testbed.world, id, 0).into_iter().filter_map(parse_segment).collect();
    files.sort_unstable();
    if fault == InjectedFault::LoseSegment {
        // The loss of the newest segment cannot be detected (see the module comment).
        files.pop();
    }
    // Half of the time, pick a segment with live entries.
    let disk = testbed.checkers.disk((id, 0))?;
    let has_live_entries = |base_lsn: u64, bytes: u64| {
        disk.logs().any(|(_, log)| {
            log.live_entries().any(|(_, entry)| (base_lsn..base_lsn + bytes).contains(&entry.batch))
        })
    };
    let live_files: Vec<_> =
        files.iter().filter(|(base_lsn, _, bytes)| has_live_entries(*base_lsn, *bytes)).cloned().collect();
    let candidates = if testbed.random.coin() && !live_files.is_empty() { &live_files } else { &files };
    let (base_lsn, path, bytes) = testbed.random.pick(candidates).cloned()?;
    if fault == InjectedFault::LoseSegment {
        testbed.world.remove(id, &path).then_some(base_lsn..base_lsn + bytes)
    } else {
        let remaining_bytes = testbed.random.below(bytes);
        testbed
            .world
            .truncate(id, &path, remaining_bytes)
            .then_some(base_lsn + remaining_bytes..base_lsn + bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    #[test]
    fn node_gets_its_disk_back_after_a_truncated_segment() {
        let mut testbed = Testbed::started(1);
        SegmentLoss::default().inject(&mut testbed, InjectedFault::TruncateSegment, 1).unwrap();
        assert_eq!(testbed.fault_counts.get(InjectedFault::TruncateSegment.name()), 1);
        testbed.run_for(4 * SECOND, |_, _| {});
        assert!(testbed.is_running_member(1));
        assert_eq!(testbed.cluster.corrupt_entries(), []);
    }
}
