//! Scripted runs, in which the test injects every fault explicitly, to cover situations that must be reached reliably.
//! They use the same code, client load and checkers as the randomised runs.
//!
//! Durations given as plain numbers are milliseconds. The nodes have one shard, so `(id, 0)` names the WAL of node
//! `id`, and `log(0)` is the log of partition 0 in it.

use super::*;
use crate::faults::lone_tail;
use crate::node::ProcessExit;
use crate::test_rounds;
use crate::wal_reader::{self, Item, kind};
use std::num::NonZeroU64;
use std::time::Duration;
use tidelog::internal::feature_level::SUPPORTED;
use tidelog::internal::transport::{PeerBody, SnapshotMessage};
use tidelog_consensus::{MissingReason, MissingReport, RepairMessage};
use tidelog_metadata::{Command, LogSpec};
use tidelog_sim::DiskFault;
use tidelog_types::{Generation, Index, LogSettings, PartitionId};

mod disks;
mod leases;
mod on_disk_states;
mod results;
mod rolled_back;
mod segment_rewrites;
mod shard_heartbeats;

/// One millisecond in nanoseconds, the unit of simulated time.
const MILLI: u64 = 1_000_000;
const PARTITION: PartitionId = PartitionId(0);

/// A repair message, with its sender, its recipient and the tick in which it was sent.
#[derive(Clone, Debug)]
struct SentRepair {
    tick: u64,
    from: u64,
    to: u64,
    repair: RepairMessage,
}

/// A three-node run that a test drives step by step. It records the repair and snapshot requests between the nodes.
struct ScriptedRun {
    run: Run,
    ticks: u64,
    repairs: Vec<SentRepair>,
    /// The requests for snapshot chunks, as (requesting node, bytes that it already had).
    snapshot_fetches: Vec<(u64, u64)>,
}

impl ScriptedRun {
    /// Creates a cluster of three with its clients, and runs it for a while.
    fn new(seed: u64) -> ScriptedRun {
        ScriptedRun::with_profile(seed, |_| {})
    }

    /// Like `new`, with a profile modified by `adjust`.
    fn with_profile(seed: u64, adjust: impl FnOnce(&mut Profile)) -> ScriptedRun {
        let mut random = Random::new(seed);
        let mut profile = Profile::basic(&mut random);
        adjust(&mut profile);
        ScriptedRun::start(Run::new(World::new(seed), profile, Schedule::none(), random))
    }

    fn start(mut run: Run) -> ScriptedRun {
        for id in [1, 2, 3] {
            run.testbed.world.set_capacity(id, run.testbed.profile.disk_bytes);
            run.testbed.boot(id).unwrap();
        }
        run.testbed.workload.start();
        let mut script = ScriptedRun { run, ticks: 0, repairs: Vec::new(), snapshot_fetches: Vec::new() };
        script.run_for(4000);
        script
    }

    /// Returns the first run among `seeds` for which `setup` returns a value, because its clients happen to do what the
    /// test needs.
    fn find_seed<T>(
        seeds: std::ops::Range<u64>,
        mut setup: impl FnMut(&mut ScriptedRun) -> Option<T>,
    ) -> (ScriptedRun, T) {
        let mut scripts = seeds.map(ScriptedRun::new);
        let first_match = scripts.find_map(|mut script| setup(&mut script).map(|found| (script, found)));
        first_match.expect("one of these clusters does what the script needs")
    }

    fn leader(&self) -> u64 {
        let is_leader = |id: &u64| {
            self.run.testbed.cluster.replica(*id, PARTITION).is_some_and(|replica| replica.is_leader())
        };
        [1, 2, 3].into_iter().find(is_leader).expect("the partition has a leader")
    }

    fn replica(&self, id: u64) -> &tidelog_consensus::Replica {
        self.run.testbed.cluster.replica(id, PARTITION).expect("the node is up")
    }

    /// Runs for `ms` milliseconds, or until `is_done`. Returns whether `is_done` ended it.
    fn run_until(&mut self, ms: u64, mut is_done: impl FnMut(&ScriptedRun) -> bool) -> bool {
        let deadline = self.run.testbed.world.now() + ms * MILLI;
        while let Some(step) = self.run.testbed.next_event(deadline) {
            if let SimEvent::Tick(id) = step
                && !self.run.testbed.workload.is_client(id)
            {
                self.ticks += 1;
                assert_eq!(self.run.testbed.cluster.tick(id), None, "no node exits by itself");
                for (to, message) in self.run.testbed.cluster.nodes[&id].sent() {
                    match message.message {
                        PeerBody::Repair(repair) => {
                            self.repairs.push(SentRepair { tick: self.ticks, from: id, to: to.0, repair });
                        }
                        PeerBody::Snapshot(SnapshotMessage::Fetch { offset, .. }) => {
                            self.snapshot_fetches.push((id, offset))
                        }
                        PeerBody::Snapshot(_)
                        | PeerBody::Raft(_)
                        | PeerBody::Command
                        | PeerBody::Deleted { .. }
                        | PeerBody::Link { .. }
                        | PeerBody::Copy { .. } => {}
                    }
                }
                self.run.testbed.check_node(id).unwrap();
            } else {
                self.run.handle_event(step).unwrap();
            }
            if is_done(self) {
                return true;
            }
        }
        false
    }

    fn run_for(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Isolates a follower until the other nodes have removed the entries that it needs next. Returns the leader, the
    /// lagging follower and the other follower.
    fn make_follower_lag(&mut self) -> (u64, u64, u64) {
        let leader = self.leader();
        let lagging = leader % 3 + 1;
        let other = (leader + 1) % 3 + 1;
        let links = [(lagging, leader), (lagging, other)];
        self.partition_links(&links);
        let last = self.replica(lagging).watermarks().last;
        let are_entries_removed = self.run_until(60_000, |script| {
            [leader, other].iter().all(|id| script.replica(*id).watermarks().low_water > last.next().next())
        });
        assert!(are_entries_removed, "{:?}", self.run.testbed.cluster.describe());
        self.heal_links(&links);
        (leader, lagging, other)
    }

    /// Cuts a node's power. It stays down until the script starts it.
    fn crash(&mut self, id: u64) {
        self.run.testbed.restart_policy.set_downtime(10_000 * SECOND);
        self.run.testbed.terminate(id, true);
        self.run.testbed.checkers.read_disk(id).unwrap();
    }

    fn partition_links(&self, pairs: &[(u64, u64)]) {
        pairs.iter().for_each(|(node, other)| self.run.testbed.world.partition(*node, *other));
    }

    fn heal_links(&self, pairs: &[(u64, u64)]) {
        pairs.iter().for_each(|(node, other)| self.run.testbed.world.heal(*node, *other));
    }

    /// Crashes a node whose last batch holds entries, and corrupts that batch. Returns its last entry, or `None` if the
    /// clients do not append.
    fn lose_tail(&mut self, id: u64) -> Option<tidelog_types::Position> {
        if !self.run_until(100, |script| lone_tail::last_batch_has_only_entries(&script.run.testbed, id)) {
            return None;
        }
        self.crash(id);
        let Testbed { atlas, world, checkers, random, .. } = &mut self.run.testbed;
        assert!(atlas.corrupt_tail(world, checkers, random, (id, 0)), "the last batch can be corrupted");
        let log = self.run.testbed.checkers.disk((id, 0)).unwrap().log(0);
        let last = log.last();
        Some(tidelog_types::Position::new(Index(last), Generation(log.generation_at(last).unwrap())))
    }

    /// Returns whether a node's log ends with the entry `last` and has corrupt entries. This needs checking because the
    /// corrupted byte may be outside the entries.
    fn has_lost(&self, id: u64, last: tidelog_types::Position) -> bool {
        self.replica(id).log().last() == last && self.replica(id).log().corrupt_entries() > 0
    }

    /// Returns whether a test may corrupt the batch that holds a node's entry: the batch must be known durable and hold
    /// only entries.
    fn is_corruptible(&self, id: u64, index: u64) -> bool {
        let disk = self.run.testbed.checkers.disk((id, 0)).unwrap();
        let batch = disk.log(0).entry(index).map(|entry| entry.batch);
        disk.batches().iter().any(|location| {
            Some(location.lsn) == batch && location.only_entries && disk.is_known_durable(location)
        })
    }

    /// Corrupts one byte of a node's entry.
    fn corrupt_entry(&mut self, id: u64, index: u64) {
        let disk = self.run.testbed.checkers.disk((id, 0)).unwrap();
        let batch = disk.log(0).entry(index).expect("the entry exists").batch;
        let location = *disk.batches().iter().find(|location| location.lsn == batch).unwrap();
        assert!(
            location.only_entries && disk.is_known_durable(&location),
            "the batch must hold only entries and be known durable"
        );
        let (path, base_lsn) = wal_reader::segment_file(&self.run.testbed.world, (id, 0), batch).unwrap();
        let bytes = self.run.testbed.world.durable_contents(id, &path).unwrap();
        let items = wal_reader::items_at(&bytes).into_iter();
        let records = items.filter_map(|(_, item)| match item {
            Item::Batch(found) if found.lsn == batch => Some(found.records),
            _ => None,
        });
        // Other records may precede the entry in its batch.
        let records = records.last().expect("the batch is readable");
        let is_entry = |record: &wal_reader::Record| (record.kind, record.index) == (kind::DATA, index);
        assert!(records.iter().any(is_entry), "{records:?}");
        let preceding_bytes: u64 =
            records.iter().take_while(|record| !is_entry(record)).map(|record| record.bytes).sum();
        let record_offset = batch - base_lsn + wal_reader::BATCH_HEADER_BYTES as u64 + preceding_bytes;
        assert!(self.run.testbed.world.flip_bit(
            id,
            path,
            record_offset + wal_reader::RECORD_HEADER_BYTES as u64
        ));
        self.run.testbed.atlas.record_corrupt_batch((id, 0), batch);
    }

    /// Runs the same final checks as a randomised run.
    fn finish(mut self) {
        fault_free::begin_fault_free_phase(&mut self.run).unwrap();
        assert!(!self.run.testbed.undecided);
        fault_free::wait_for_progress(&mut self.run).unwrap();
        fault_free::wait_for_repairs(&mut self.run).unwrap();
        fault_free::wait_for_convergence(&mut self.run).unwrap();
        fault_free::stop_all(&mut self.run).unwrap();
        self.run.testbed.checkers.finish(&self.run.testbed.lost_entries).unwrap();
    }
}

/// Returns the two followers of `leader`.
fn followers(leader: u64) -> (u64, u64) {
    let mut others = [1, 2, 3].into_iter().filter(|id| *id != leader);
    (others.next().unwrap(), others.next().unwrap())
}

/// An isolated leader writes entries that reach no follower, crashes, and finds them corrupt. It cannot know whether
/// they were committed, so it may truncate them only after both followers have denied having them.
#[test]
fn lost_tail_is_truncated_when_no_follower_has_it() {
    let (
        mut script,
        (election_timeout_ms, old_generation, old_leader, first_follower, second_follower, lost_entry),
    ) = ScriptedRun::find_seed(11..31, |script| {
        let election_timeout_ms =
            u64::try_from(script.run.testbed.profile.election_timeout.as_millis()).unwrap();
        let old_leader = script.leader();
        let (first_follower, second_follower) = followers(old_leader);
        let old_generation = script.replica(old_leader).generation();
        script.partition_links(&[
            (old_leader, first_follower),
            (old_leader, second_follower),
            (first_follower, second_follower),
        ]);
        script.run_for(election_timeout_ms / 2);
        let lost_entry = script.lose_tail(old_leader)?;
        assert_eq!(lost_entry.generation, old_generation);
        script.crash(second_follower);
        // Wait until the follower drops the channel. Otherwise the dead process's data would arrive when the link
        // heals.
        script.run_for(20 * election_timeout_ms);
        script.run.testbed.boot(old_leader).unwrap();
        // Skip seeds in which an interrupted write left another suspect batch, or in which another node has the lost
        // entry. Suspect data is unreadable, and may be either a torn write or durable data that was corrupted later.
        let only_on_leader = [first_follower, second_follower].iter().all(|id| {
            Index(script.run.testbed.checkers.disk((*id, 0)).unwrap().log(0).last()) < lost_entry.index
        });
        (only_on_leader && script.has_lost(old_leader, lost_entry)).then_some((
            election_timeout_ms,
            old_generation,
            old_leader,
            first_follower,
            second_follower,
            lost_entry,
        ))
    });

    // The old leader reaches one follower, which elects it and responds that it does not have the lost entry. One such
    // denial is not enough.
    script.heal_links(&[(old_leader, first_follower)]);
    assert!(
        script.run_until(8 * election_timeout_ms, |script| script
            .replica(old_leader)
            .status()
            .resolving_corruption),
        "the old leader is elected"
    );
    script.run_for(8 * election_timeout_ms);
    // A denial counts only if the follower's durable generation is later than that of the lost entry.
    let is_denial_by_first = |sent: &&SentRepair| {
        sent.from == first_follower
            && matches!(sent.repair, RepairMessage::Missing(MissingReport { reason: MissingReason::Absent, durable_generation: durable, .. }) if durable > old_generation)
    };
    assert!(script.repairs.iter().any(|sent| is_denial_by_first(&sent)), "{:?}", script.repairs);
    assert!(
        script.replica(old_leader).log().corrupt_entries() > 0 && !script.replica(old_leader).is_leader()
    );
    assert_eq!(script.replica(old_leader).log().last(), lost_entry);
    // The counts are (truncations, repairs), and neither has happened yet.
    assert_eq!(script.run.testbed.checkers.corruption_resolutions(), (0, 0));

    // The second follower returns and reaches only the old leader, so no other node can be elected.
    script.run.testbed.boot(second_follower).unwrap();
    script.heal_links(&[(old_leader, second_follower)]);
    assert!(
        script.run_until(20 * election_timeout_ms, |script| script
            .run
            .testbed
            .checkers
            .corruption_resolutions()
            .0
            > 0),
        "{:?}",
        script.repairs
    );
    let generation = script.replica(old_leader).generation();
    assert!(script.replica(old_leader).is_leader(), "the truncation makes its log intact");
    assert_eq!(script.replica(old_leader).log().corrupt_entries(), 0);
    assert_ne!(script.replica(old_leader).log().generation_at(lost_entry.index), Some(lost_entry.generation));
    // The entry was requested from both followers in one tick, and both denied having it in the generation of the
    // election. The first may have done so before the second came back.
    let fetches: Vec<(u64, u64)> = script
        .repairs
        .iter()
        .filter(|sent| sent.from == old_leader && matches!(sent.repair, RepairMessage::Fetch { .. }))
        .map(|sent| (sent.tick, sent.to))
        .collect();
    let last_fetch_tick = fetches.last().expect("the old leader has sent a fetch").0;
    let mut recipients: Vec<u64> =
        fetches.iter().filter(|(tick, _)| *tick == last_fetch_tick).map(|(_, to)| *to).collect();
    recipients.sort_unstable();
    assert_eq!(recipients, [first_follower, second_follower], "{fetches:?}");
    let denies = |follower: u64| {
        script.repairs.iter().any(|sent| {
            sent.from == follower && matches!(sent.repair, RepairMessage::Missing(MissingReport { reason: MissingReason::Absent, durable_generation: durable, .. }) if durable == generation)
        })
    };
    assert!(denies(first_follower) && denies(second_follower), "{:?}", script.repairs);
    script.heal_links(&[(first_follower, second_follower)]);
    script.finish();
}

/// The leader's last entries are corrupt, and the only follower that has them is down. They may be committed, so the
/// leader must wait for that follower and repair them, however often the other follower denies having them.
#[test]
fn lost_committed_tail_waits_for_replica_that_has_it() {
    let (
        mut script,
        (election_timeout_ms, old_leader, follower_with_tail, follower_without_tail, lost_entry),
    ) = ScriptedRun::find_seed(12..32, |script| {
        let election_timeout_ms =
            u64::try_from(script.run.testbed.profile.election_timeout.as_millis()).unwrap();
        let old_leader = script.leader();
        let (follower_without_tail, follower_with_tail) = followers(old_leader);
        script.partition_links(&[
            (old_leader, follower_without_tail),
            (follower_with_tail, follower_without_tail),
        ]);
        script.run_for(election_timeout_ms / 2);
        let lost_entry = script.lose_tail(old_leader)?;
        script.run_for(20);
        script.crash(follower_with_tail);
        let is_replicated = lost_entry.index
            <= Index(script.run.testbed.checkers.disk((follower_with_tail, 0)).unwrap().log(0).last());
        script.run.testbed.boot(old_leader).unwrap();
        // Use a seed in which the follower has the lost entry and no interrupted write left a trace.
        (is_replicated && script.has_lost(old_leader, lost_entry)).then_some((
            election_timeout_ms,
            old_leader,
            follower_with_tail,
            follower_without_tail,
            lost_entry,
        ))
    });

    // The old leader is elected and requests the entry. The follower that it can reach keeps responding that it does
    // not have it.
    script.heal_links(&[(old_leader, follower_without_tail)]);
    assert!(
        script.run_until(8 * election_timeout_ms, |script| script
            .replica(old_leader)
            .status()
            .resolving_corruption),
        "the old leader is elected"
    );
    script.run_for(20 * election_timeout_ms);
    assert!(script.repairs.iter().any(|sent| sent.from == follower_without_tail
        && matches!(
            sent.repair,
            RepairMessage::Missing(MissingReport { reason: MissingReason::Absent, .. })
        )));
    assert_eq!(
        (script.replica(old_leader).log().last(), script.replica(old_leader).is_leader()),
        (lost_entry, false)
    );

    script.run.testbed.boot(follower_with_tail).unwrap();
    script.heal_links(&[(old_leader, follower_with_tail)]);
    let is_repaired = |script: &ScriptedRun| script.replica(old_leader).log().corrupt_entries() == 0;
    assert!(script.run_until(20 * election_timeout_ms, is_repaired), "{:?}", script.repairs);
    assert_eq!(script.replica(old_leader).log().generation_at(lost_entry.index), Some(lost_entry.generation));
    assert_eq!(script.run.testbed.checkers.corruption_resolutions().0, 0, "nothing was truncated");
    script.heal_links(&[(follower_with_tail, follower_without_tail)]);
    script.finish();
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn unrepairable_entry_does_not_block_other_repairs() {
    // One entry is corrupted on every node, and two later ones on one node only.
    let (mut script, (committed_entries, unrepairable_index)) = ScriptedRun::find_seed(13..33, |script| {
        let committed_entries = script.run.testbed.checkers.commits();
        let mut indexes = (committed_entries / 4..committed_entries / 2).filter(|_| committed_entries > 300);
        let unrepairable_index =
            indexes.find(|index| [1, 2, 3].iter().all(|id| script.is_corruptible(*id, *index)));
        let unrepairable_index = unrepairable_index.filter(|_| {
            [committed_entries / 2, committed_entries * 3 / 4]
                .iter()
                .all(|candidate| script.is_corruptible(1, *candidate))
        });
        unrepairable_index.map(|unrepairable_index| (committed_entries, unrepairable_index))
    });
    for id in [1, 2, 3] {
        script.corrupt_entry(id, unrepairable_index);
    }
    script.corrupt_entry(1, committed_entries / 2);
    script.corrupt_entry(1, committed_entries * 3 / 4);
    let is_corrupt_everywhere = |script: &ScriptedRun, index| {
        [1, 2, 3].iter().all(|id| script.replica(*id).log().corrupt_from(Index(index)) == Some(Index(index)))
    };
    let is_found_everywhere = |script: &ScriptedRun| is_corrupt_everywhere(script, unrepairable_index);
    assert!(script.run_until(60_000, is_found_everywhere), "scrubbing finds the corrupt entry on every node");
    script.run_for(60_000);
    let still_corrupt = script.run.testbed.cluster.corrupt_entries();
    assert!(
        still_corrupt.iter().all(|(_, _, index)| is_corrupt_everywhere(&script, *index)),
        "{unrepairable_index} is lost, but some of {still_corrupt:?} could have been repaired"
    );
    assert!(
        script
            .repairs
            .iter()
            .any(|sent| sent.to == 1 && matches!(sent.repair, RepairMessage::Fetched { .. }))
    );
    script.finish();
}

/// No client entry has a timestamp as late as the reported expiry, so the leader must append an entry that does.
/// Otherwise the next leader, whose clock may be behind, could accept the rejected append.
#[test]
fn idle_session_expiry_is_backed_by_an_entry() {
    let mut script = ScriptedRun::with_profile(14, |profile| {
        profile.session_expiry = std::time::Duration::from_millis(400);
        profile.shared_sessions = false;
    });
    // Returns (first uses of a session after an idle period, rejections because of an expired session).
    let counts = |script: &ScriptedRun| {
        (script.run.testbed.workload.first_uses_after_idle(), script.run.testbed.workload.rejections()[0])
    };
    let saw_enough = script.run_until(60_000, |script| counts(script).0 >= 5 && counts(script).1 >= 5);
    assert!(
        saw_enough,
        "first uses of a session after an idle period, and expiry rejections: {:?}",
        counts(&script)
    );
    script.finish();
}

/// A follower is isolated until the other nodes have removed the entries that it is missing. It then resets its log to
/// their snapshot point, and forms a quorum with the leader alone.
#[test]
fn lagging_replica_catches_up_from_snapshot_point() {
    let mut script = ScriptedRun::with_profile(7, Profile::limit_follower_lag);
    let (_, _, other) = script.make_follower_lag();
    assert_eq!(script.run.testbed.checkers.snapshot_point_restarts(), 0);
    fault_free::wait_for_progress(&mut script.run).unwrap();
    fault_free::wait_for_catch_up(&mut script.run).unwrap();
    assert!(script.run.testbed.checkers.snapshot_point_restarts() > 0);
    script.crash(other);
    script.run_for(2_000);
    let committed_entries = script.run.testbed.checkers.commits();
    script.run_for(5_000);
    assert!(
        script.run.testbed.checkers.commits() > committed_entries,
        "{:?}",
        script.run.testbed.cluster.describe()
    );
    script.finish();
}

/// A rolling upgrade to a binary with a feature level that only this test knows.
#[test]
#[ignore = "it takes long: `.ci/long` runs it"]
fn feature_level_rises_only_after_all_nodes_are_upgraded() {
    let mut script = ScriptedRun::new(7);
    let levels = |script: &ScriptedRun| {
        [1, 2, 3].map(|id| script.run.testbed.cluster.status(id).map(|status| status.feature_level))
    };
    for id in [1, 2, 3] {
        script.crash(id);
        script.run.testbed.cluster.upgraded.insert(id);
        script.run.testbed.boot(id).unwrap();
        let has_opened_wal =
            |script: &ScriptedRun| script.run.testbed.cluster.replica(id, PARTITION).is_some();
        assert!(script.run_until(10_000, has_opened_wal), "it opens its WAL");
        script.run_for(2_000);
        if id < 3 {
            script.run.testbed.workload.raise_feature_level(id);
            script.run_for(1_000);
        }
        assert_eq!(
            levels(&script),
            [Some(SUPPORTED); 3],
            "not all nodes are upgraded, or no raise was requested"
        );
    }
    // A full disk cannot store a new level, and the node continues with the old one.
    script.run.testbed.world.set_capacity(3, Some(0));
    script.run.testbed.workload.raise_feature_level(3);
    script.run_for(1_000);
    assert_eq!(levels(&script), [Some(SUPPORTED); 3]);
    script.run.testbed.world.set_capacity(3, None);
    // The first request to node 3 returns the reason for that failure, so node 3 gets two.
    for id in [1, 2, 3, 3] {
        script.run.testbed.workload.raise_feature_level(id);
        script.run_for(1_000);
    }
    assert_eq!(levels(&script), [Some(SUPPORTED + 1); 3]);
    fault_free::wait_for_progress(&mut script.run).unwrap();
    // From now on, the older binary refuses to start.
    script.crash(3);
    script.run.testbed.cluster.upgraded.remove(&3);
    let exit = script.run.testbed.start_process(3, None);
    assert!(matches!(&exit, Some(ProcessExit::Failed(reason)) if reason.contains("is too old")), "{exit:?}");
    script.crash(3);
    script.run.testbed.cluster.upgraded.insert(3);
    script.run.testbed.boot(3).unwrap();
    script.finish();
}

/// The power fails repeatedly while a follower installs a snapshot point. Afterwards, the follower has either the old
/// log or the new one.
#[test]
fn snapshot_point_is_installed_atomically() {
    let mut script = ScriptedRun::with_profile(7, Profile::limit_follower_lag);
    let leader = script.leader();
    let lagging = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    let links = [(lagging, leader), (lagging, other)];
    let mut old_logs = 0;
    let mut new_logs = 0;
    while (old_logs < 2 || new_logs < 2) && old_logs + new_logs < 30 {
        script.partition_links(&links);
        let are_entries_removed = script.run_until(60_000, |script| {
            let last = script.replica(lagging).watermarks().last;
            [leader, other].iter().all(|id| script.replica(*id).watermarks().low_water > last.next().next())
        });
        assert!(are_entries_removed, "{:?}", script.run.testbed.cluster.describe());
        let last = script.replica(lagging).watermarks().last;
        script.heal_links(&links);
        // This cluster takes no snapshots, so `snapshot_mark_pending` means that a snapshot point is being written.
        assert!(
            script.run_until(30_000, |script| script.replica(lagging).status().snapshot_mark_pending),
            "the follower gets a snapshot point"
        );
        assert!(
            script.replica(lagging).watermarks().low_water <= last.next(),
            "the snapshot point must not take effect before it is durable"
        );
        // Crash either at once or a millisecond later, so that the write is sometimes durable and sometimes not.
        script.run_for(script.ticks % 2);
        script.crash(lagging);
        script.run.testbed.boot(lagging).unwrap();
        let has_opened_wal =
            |script: &ScriptedRun| script.run.testbed.cluster.replica(lagging, PARTITION).is_some();
        assert!(script.run_until(10_000, has_opened_wal), "it opens its WAL");
        *(if script.replica(lagging).watermarks().low_water > last.next() {
            &mut new_logs
        } else {
            &mut old_logs
        }) += 1;
    }
    assert!(
        old_logs > 1 && new_logs > 1,
        "the old log survived {old_logs} times, and the new log {new_logs} times"
    );
    fault_free::wait_for_progress(&mut script.run).unwrap();
    fault_free::wait_for_catch_up(&mut script.run).unwrap();
    script.finish();
}

/// A follower with a state machine lags too far to catch up from the log. It fetches a snapshot, although it is killed
/// and its leader loses power during the transfer.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn lagging_state_machine_installs_snapshot_despite_crashes() {
    // To test that a killed process resumes its download, the snapshot must have several chunks.
    let has_partial_download = |script: &ScriptedRun, lagging: u64| {
        script.snapshot_fetches.iter().any(|(id, offset)| *id == lagging && *offset > 0)
    };
    let try_seed = |seed| {
        let mut script = ScriptedRun::with_profile(seed, |profile| {
            profile.state_machines = true;
            profile.limit_follower_lag();
        });
        let (leader, lagging, other) = script.make_follower_lag();
        if !script.run_until(10_000, |script| has_partial_download(script, lagging)) {
            return None;
        }
        // The follower requests the second chunk while it writes the first, and a kill may cancel that write.
        script.run.testbed.world.pause(lagging, Duration::from_millis(200));
        script.run_for(100);
        script.run.testbed.restart_policy.set_downtime(10_000 * SECOND);
        script.run.testbed.terminate(lagging, false);
        script.snapshot_fetches.clear();
        script.run.testbed.boot(lagging).unwrap();
        assert!(script.run_until(60_000, |script| !script.snapshot_fetches.is_empty()));
        assert!(has_partial_download(&script, lagging), "{:?}", script.snapshot_fetches);
        script.crash(leader);
        script.run.testbed.boot(leader).unwrap();
        fault_free::wait_for_progress(&mut script.run).unwrap();
        fault_free::wait_for_catch_up(&mut script.run).unwrap();
        // The snapshot and the log after it also survive a power loss.
        script.crash(lagging);
        script.run.testbed.boot(lagging).unwrap();
        fault_free::wait_for_progress(&mut script.run).unwrap();
        fault_free::wait_for_catch_up(&mut script.run).unwrap();
        // A new leader may still have the entries, and then sends those instead.
        (script.run.testbed.checkers.snapshot_installs() > 0).then_some((script, other))
    };
    let (mut script, other) =
        (7..27).find_map(try_seed).expect("one of these clusters installs a long snapshot");
    // The follower now forms a quorum with one other node.
    script.crash(other);
    script.run_for(2_000);
    let committed_entries = script.run.testbed.checkers.commits();
    script.run_for(5_000);
    assert!(
        script.run.testbed.checkers.commits() > committed_entries,
        "{:?}",
        script.run.testbed.cluster.describe()
    );
    script.finish();
}

/// No replica is lagging, so no entries have to be retained for followers. A disk of the size that the configuration
/// requires is therefore sufficient indefinitely.
#[test]
fn small_disk_suffices_when_no_follower_lags() {
    let mut script = ScriptedRun::with_profile(7, Profile::use_small_disks);
    let disk_bytes = script.run.testbed.profile.disk_bytes.unwrap();
    for _ in 0..6 {
        let written = [1, 2, 3].map(|id| script.run.testbed.world.disk_written(id));
        let keeps_writing = script.run_until(120_000, |script| {
            (1..).zip(written).all(|(id, bytes_before)| {
                script.run.testbed.world.disk_written(id) > bytes_before + disk_bytes
            })
        });
        assert!(keeps_writing, "{:?}", script.run.testbed.cluster.describe());
        fault_free::wait_for_progress(&mut script.run).unwrap();
    }
    fault_free::wait_for_catch_up(&mut script.run).unwrap();
    script.finish();
}

/// A follower's disk fills up while it is lagging, and only then is retention configured. The entry that advances the
/// log start comes after more entries than one message can carry.
#[test]
fn lagging_replica_with_full_disk_receives_log_start() {
    let mut script = ScriptedRun::with_profile(7, |profile| {
        (profile.payload_min, profile.wal_budget_bytes) = (16 << 10, 0)
    });
    let leader = script.leader();
    let full_node = leader % 3 + 1;
    let is_long = |script: &ScriptedRun| script.replica(full_node).log().bytes_from(Index(1)) > 8 << 20;
    assert!(script.run_until(120_000, is_long), "the follower's log grows to 8 MiB");
    script.run.testbed.world.set_capacity(full_node, Some(script.run.testbed.world.disk_used(full_node)));
    let is_full = |script: &ScriptedRun| {
        let process = script.run.testbed.cluster.nodes[&full_node].process.as_ref();
        process.is_some_and(|process| process.node().status().disk_shortfall.contains("full"))
    };
    let lag = |script: &ScriptedRun| {
        script
            .replica(leader)
            .watermarks()
            .high_water
            .0
            .saturating_sub(script.replica(full_node).watermarks().last.0)
    };
    // While the clients are paused, the lag does not change. At first, a segment rewrite may still find padding to
    // free.
    let stays_full = (0..8).any(|_| {
        script.run.testbed.workload.set_paused(false);
        assert!(
            script.run_until(120_000, |script| is_full(script) && lag(script) > 30),
            "the follower's disk fills up"
        );
        script.run.testbed.workload.set_paused(true);
        script.run_for(5_000);
        is_full(&script) && lag(&script) > 30
    });
    assert!(stays_full, "the follower stays full and lagging");
    let settings = LogSettings { retention_bytes: NonZeroU64::new(64 << 10), ..LogSettings::default() };
    let spec = LogSpec { partitions: 1, replicas: None, settings };
    let map =
        script.run.testbed.cluster.nodes[&leader].process.as_ref().unwrap().node().shard().partition_map();
    let log = map.unwrap().entry(PARTITION).unwrap().log;
    script.run.testbed.workload.send_core_command(&Command::alter_log(log, None, spec));
    assert!(script.run_until(5_000, |script| script.replica(leader).state().settings() == settings));
    for id in [1, 2, 3] {
        script.crash(id);
    }
    for id in [1, 2, 3] {
        script.run.testbed.boot(id).unwrap();
    }
    let caught_up = script.run_until(60_000, |script| {
        let watermarks =
            |id| script.run.testbed.cluster.replica(id, PARTITION).map(|replica| replica.watermarks());
        let (Some(follower_marks), Some(leader_marks)) = (watermarks(full_node), watermarks(leader)) else {
            return false;
        };
        follower_marks.low_water > Index(1) && follower_marks.last == leader_marks.last
    });
    assert!(caught_up, "{:?}", script.run.testbed.cluster.describe());
    script.run.testbed.workload.set_paused(false);
    fault_free::wait_for_progress(&mut script.run).unwrap();
    script.finish();
}

/// Whichever segment is missing when a node starts, either the start fails or the corruption is reported.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn missing_or_truncated_segment_is_detected() {
    let mut script = ScriptedRun::new(9);
    let mut detected_losses = 0;
    for (round, fault) in (0..8)
        .flat_map(|round| [(round, InjectedFault::LoseSegment), (round, InjectedFault::TruncateSegment)])
    {
        let counts_before = script.run.segment_loss.counts();
        script.run.segment_loss.inject(&mut script.run.testbed, fault, round % 3 + 1).unwrap();
        if fault == InjectedFault::LoseSegment {
            let counts_after = script.run.segment_loss.counts();
            assert_ne!(counts_after, counts_before, "a segment was lost, and the start was checked");
            // Counter 1 counts the starts that were missing nothing. Any other outcome means that the loss was
            // detected.
            detected_losses += u64::from(counts_after[1] == counts_before[1]);
        }
        script.run_for(3_000);
    }
    let [_, _, corruption_reported] = script.run.segment_loss.counts();
    assert!(
        detected_losses > 4 && corruption_reported.1 > 0,
        "{detected_losses}: {:?}",
        script.run.segment_loss
    );
    script.finish();
}
