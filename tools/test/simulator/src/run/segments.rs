//! A WAL segment that is missing or truncated when its node starts (invariants 8, 20, 23).
//!
//! A person removed a file, or a file system check truncated it, while the node was down. The start must be refused, or
//! the recovery must report the damage. If the WAL opened as if nothing were missing, the node could vote twice in one
//! generation, and lose entries that it had acknowledged.
//!
//! The opened WAL is checked before the node's first turn, so that no other node hears of it. Then the node gets its
//! own disk back. The tools are asked before the opening, as at every start ([`crate::foretold`]).
//!
//! Where the [fault atlas](crate::rot) permits, an old file is also lost for good. The node must start, and its peers must
//! repair it.
//!
//! The loss of the newest file is not drawn. A WAL cannot tell it from a power loss before the file had its name, as
//! long as the next segment has not been prepared (`docs/formats/segment.md`).

use super::Run;
use super::identity::identity;
use crate::checkers::{Verdict, Violation, broken, ensure};
use crate::cluster::ProcessExit;
use crate::faults::InjectedFault;
use crate::platter;
use std::ops::Range;
use tidelog_types::{Index, PartitionId};

/// The outcomes of the starts on such disks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Segments {
    /// Starts that were refused.
    refused: u64,
    /// WALs that opened with no live entry missing.
    unharmed: u64,
    /// WALs that opened and reported the damage.
    named: u64,
}

impl Segments {
    /// Returns the counters by their report names.
    pub(super) fn counts(self) -> [(&'static str, u64); 3] {
        [
            ("segment lost or cut: start refused", self.refused),
            ("segment lost or cut: nothing wanted was in it", self.unharmed),
            ("segment lost or cut: damage named", self.named),
        ]
    }
}

impl Run {
    /// Ends a node, removes or truncates one of its segments, starts it, checks the result, and restores the disk.
    pub(super) fn take_segment(&mut self, blow: InjectedFault, id: u64) -> Verdict {
        if !self.end_for_loss(id)? {
            return Ok(());
        }
        let own = self.world.disk_image(id);
        let Some(missing) = self.spoil_segment(blow, id) else { return Ok(()) };
        *self.dealt.entry(blow.name()).or_insert(0) += 1;
        let end = self.start_process(id, None);
        let verdict = match end {
            Some(ProcessExit::Misjudged(why)) => broken(23, why),
            Some(_) => {
                self.segments.refused += 1;
                Ok(())
            }
            None => self.judge_opened(id, &missing),
        };
        self.cluster.reap_process(id);
        self.world.kill(id);
        // Discard the ranges that this opening made durable. They do not belong to the node's own disk.
        drop(self.world.take_durable(id));
        self.world.put_back(id, &own);
        verdict
    }

    /// Ends a node, and removes an old segment, a sorted file or a summary for good.
    pub(super) fn lose_file(&mut self, id: u64) -> Verdict {
        if self.end_for_loss(id)? {
            let Run { atlas, world, checkers, random, profile, dealt, .. } = self;
            let shard = (id, random.below(profile.shards_of(id).into()) as u32);
            if let Some(name) = atlas.remove_file(world, checkers, random, shard) {
                for name in [name, InjectedFault::LoseFile.name()] {
                    *dealt.entry(name).or_insert(0) += 1;
                }
            }
        }
        Ok(())
    }

    /// Ends a node if it runs on its own, bootstrapped disk. Returns whether it did.
    fn end_for_loss(&mut self, id: u64) -> Result<bool, Violation> {
        let settled = identity(self, id).is_some_and(|identity| identity.bootstrapped.is_some());
        let runs = self.cluster.nodes.get(&id).is_some_and(|node| node.process.is_some());
        if !settled || !runs || self.impostors.contains_key(&id) {
            return Ok(false);
        }
        let power_lost = self.random.coin();
        self.end(id, power_lost);
        self.checkers.read_disk(id).map(|()| true)
    }

    /// Removes or truncates a segment's file. Returns the LSNs that are gone.
    fn spoil_segment(&mut self, blow: InjectedFault, id: u64) -> Option<Range<u64>> {
        let of = |(path, bytes): (String, u64)| Some((platter::segment_base(&path)?, path, bytes));
        let mut files: Vec<_> = platter::files_of(&self.world, id, 0).into_iter().filter_map(of).collect();
        files.sort_unstable();
        if blow == InjectedFault::LoseSegment {
            files.pop();
        }
        // Half of the time, pick a segment with live entries.
        let disk = self.checkers.disk((id, 0))?;
        let holds = |base: u64, bytes: u64| {
            disk.logs().any(|(_, log)| log.live().any(|(_, e)| (base..base + bytes).contains(&e.batch)))
        };
        let full: Vec<_> = files.iter().filter(|(base, _, bytes)| holds(*base, *bytes)).cloned().collect();
        let from = if self.random.coin() && !full.is_empty() { &full } else { &files };
        let (base, path, bytes) = self.random.pick(from).cloned()?;
        if blow == InjectedFault::LoseSegment {
            self.world.remove(id, &path).then_some(base..base + bytes)
        } else {
            let left = self.random.below(bytes);
            self.world.truncate(id, &path, left).then_some(base + left..base + bytes)
        }
    }

    /// Checks an opened WAL. Its replicas must know their hard states, and every committed entry that the disk had or
    /// that it is damaged.
    fn judge_opened(&mut self, id: u64, missing: &Range<u64>) -> Verdict {
        let Some(disk) = self.checkers.disk((id, 0)) else { return Ok(()) };
        let shard = self.cluster.nodes.get(&id).and_then(|node| Some(node.process.as_ref()?.shard()));
        // On a disk without space for another segment, the WAL is opened later.
        let Some(shard) = shard.filter(|shard| shard.wal().is_some()) else { return Ok(()) };
        let named = shard.recovery().is_some_and(|report| !report.findings.is_empty());
        let mut wanted = false;
        for (partition, log) in disk.logs() {
            let Some(replica) = shard.replica(PartitionId(partition)) else { continue };
            let here = || format!("node {id} partition {partition}, whose log lacks {missing:x?}");
            let hard_state = (replica.generation().0, replica.status().vote.map_or(0, |node| node.0));
            let kept = hard_state.0 > log.hard_state.0
                || hard_state.0 == log.hard_state.0
                    && (log.hard_state.1 == 0 || hard_state.1 == log.hard_state.1);
            ensure(20, kept, || {
                format!("{}: it promised {:?}, and is opened with {hard_state:?}", here(), log.hard_state)
            })?;
            // The record that begins a later replica was on its way to the disk. That replica owes no earlier entry.
            let (added, (index, generation)) = (replica.member().added, log.replica.0);
            if (added.generation.0, added.index.0) > (generation, index) {
                continue;
            }
            let marks = replica.marks();
            for (index, entry) in log.live().filter(|(index, _)| *index >= marks.low_water.0) {
                if self.checkers.committed_generation(partition, index) != Some(entry.generation) {
                    break; // A write in flight at the crash may have truncated this entry.
                }
                ensure(20, index <= marks.last.0, || {
                    format!("{}: it is opened up to {}, and had entry {index}", here(), marks.last)
                })?;
                let is_sorted = disk.sorted.holding((partition, index, entry.hash)).next().is_some();
                let gone = missing.contains(&entry.batch) && !entry.lost && !is_sorted;
                wanted |= gone;
                ensure(
                    8,
                    !gone || named || replica.log().damaged_from(Index(index)) == Some(Index(index)),
                    || format!("{}: entry {index} lay there, and is taken for whole", here()),
                )?;
            }
        }
        *(if wanted { &mut self.segments.named } else { &mut self.segments.unharmed }) += 1;
        Ok(())
    }
}
