//! Scripted runs: every fault is written down here, for situations that must certainly occur. Code and
//! checkers are the same as in other runs.

use super::*;
use crate::platter::{self, Item, kind};
use std::num::NonZeroU64;
use tidelog::internal::feature_level::SPOKEN;
use tidelog::internal::transport::{PeerBody, SnapshotMessage};
use tidelog_consensus::RepairMessage;
use tidelog_metadata::{Command, LogSpec};
use tidelog_types::{Generation, Index, LogSettings, PartitionId};

mod disks;
mod leases;
mod results;
mod rolled_back;
mod shard_heartbeats;
mod sorting;
mod states;

const MILLI: u64 = 1_000_000;
const PARTITION: PartitionId = PartitionId(0);

/// A repair message, with its sender, its recipient and the turn in which it was sent.
#[derive(Clone, Debug)]
struct SentRepair {
    turn: u64,
    from: u64,
    to: u64,
    repair: RepairMessage,
}

struct ScriptedRun {
    run: Run,
    turns: u64,
    said: Vec<SentRepair>,
    /// Requests for pieces of snapshots, as (requesting node, bytes that it already had).
    fetches: Vec<(u64, u64)>,
}

impl ScriptedRun {
    /// Creates a cluster of three with its clients, and runs it for a while.
    fn new(seed: u64) -> ScriptedRun {
        ScriptedRun::with(seed, |_| {})
    }

    /// Like `new`, with a profile adjusted by `change`.
    fn with(seed: u64, change: impl FnOnce(&mut Profile)) -> ScriptedRun {
        let mut random = Random::new(seed);
        let mut profile = Profile::plain(&mut random);
        change(&mut profile);
        ScriptedRun::begin(Run::new(World::new(seed), profile, Schedule::none(), random))
    }

    fn begin(mut run: Run) -> ScriptedRun {
        for id in [1, 2, 3] {
            run.world.set_capacity(id, run.profile.disk_bytes);
            run.boot(id).unwrap();
        }
        run.workload.start();
        let mut stage = ScriptedRun { run, turns: 0, said: Vec::new(), fetches: Vec::new() };
        stage.run_for(4000);
        stage
    }

    /// Returns the first cluster among `seeds` whose clients happen to do what a script needs.
    fn such_that<T>(
        seeds: std::ops::Range<u64>,
        mut fits: impl FnMut(&mut ScriptedRun) -> Option<T>,
    ) -> (ScriptedRun, T) {
        let mut stages = seeds.map(ScriptedRun::new);
        let fit = stages.find_map(|mut stage| fits(&mut stage).map(|found| (stage, found)));
        fit.expect("one of these clusters does what the script needs")
    }

    fn leader(&self) -> u64 {
        let leads =
            |id: &u64| self.run.cluster.replica(*id, PARTITION).is_some_and(|replica| replica.is_leader());
        [1, 2, 3].into_iter().find(leads).expect("somebody leads")
    }

    fn replica(&self, id: u64) -> &tidelog_consensus::Replica {
        self.run.cluster.replica(id, PARTITION).expect("it is up")
    }

    /// Runs for `ms` milliseconds, or until `done`. Returns whether `done` ended it.
    fn until(&mut self, ms: u64, mut done: impl FnMut(&ScriptedRun) -> bool) -> bool {
        let limit = self.run.world.now() + ms * MILLI;
        while let Some(step) = self.run.world.step_until(limit) {
            if let SimEvent::Node(id) = step
                && !self.run.workload.is_client(id)
            {
                self.turns += 1;
                self.run.checkers.history.now = self.run.world.now();
                assert_eq!(self.run.cluster.turn(id), None, "nobody stops by itself");
                for (to, message) in self.run.cluster.nodes[&id].sent() {
                    match message.message {
                        PeerBody::Repair(repair) => {
                            self.said.push(SentRepair { turn: self.turns, from: id, to: to.0, repair });
                        }
                        PeerBody::Snapshot(SnapshotMessage::Fetch { at, .. }) => self.fetches.push((id, at)),
                        PeerBody::Snapshot(_)
                        | PeerBody::Raft(_)
                        | PeerBody::Command
                        | PeerBody::Deleted { .. }
                        | PeerBody::Copy { .. } => {}
                    }
                }
                self.run.check(id).unwrap();
            } else {
                self.run.step(step).unwrap();
            }
            if done(self) {
                return true;
            }
        }
        false
    }

    fn run_for(&mut self, ms: u64) {
        self.until(ms, |_| false);
    }

    /// A follower is cut off until the others have removed what it needs next. Returns the leader, that
    /// follower and the other one.
    fn leave_one_behind(&mut self) -> (u64, u64, u64) {
        let leader = self.leader();
        let (behind, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let links = [(behind, leader), (behind, other)];
        self.cut(&links);
        let last = self.replica(behind).marks().last;
        let gone = self.until(60_000, |stage| {
            [leader, other].iter().all(|id| stage.replica(*id).marks().low_water > last.next().next())
        });
        assert!(gone, "{:?}", self.run.cluster.describe());
        self.heal(&links);
        (leader, behind, other)
    }

    /// Cuts a node's power. It stays down until the script starts it.
    fn crash(&mut self, id: u64) {
        self.run.schedule.down_ns = (10_000 * SECOND, 10_000 * SECOND);
        self.run.end(id, true);
        self.run.checkers.read_disk(id).unwrap();
    }

    fn cut(&self, pairs: &[(u64, u64)]) {
        pairs.iter().for_each(|(one, other)| self.run.world.partition(*one, *other));
    }

    fn heal(&self, pairs: &[(u64, u64)]) {
        pairs.iter().for_each(|(one, other)| self.run.world.heal(*one, *other));
    }

    /// Crashes a node whose last batch holds entries, and corrupts that batch. Returns its last entry, or `None` if the
    /// clients do not append.
    fn lose_tail(&mut self, id: u64) -> Option<tidelog_types::Position> {
        if !self.until(100, |stage| stage.run.has_plain_tail(id)) {
            return None;
        }
        self.crash(id);
        let Run { atlas, world, checkers, random, .. } = &mut self.run;
        assert!(atlas.strike_tail(world, checkers, random, (id, 0)), "it may go bad");
        let log = self.run.checkers.disk((id, 0)).unwrap().log(0);
        let last = log.last();
        Some(tidelog_types::Position::new(Index(last), Generation(log.generation_at(last).unwrap())))
    }

    /// Whether a node's log ends with this entry, and is damaged. The corrupted byte may lie outside its entries.
    fn has_lost(&self, id: u64, last: tidelog_types::Position) -> bool {
        self.replica(id).log().last() == last && self.replica(id).log().damaged_entries() > 0
    }

    /// Whether a script may corrupt the batch of a node's entry: it is proven, and holds nothing but entries.
    fn is_plain(&self, id: u64, index: u64) -> bool {
        let disk = self.run.checkers.disk((id, 0)).unwrap();
        let batch = disk.log(0).entry(index).map(|entry| entry.batch);
        disk.places().iter().any(|place| Some(place.lsn) == batch && place.plain && disk.is_proven(place))
    }

    /// Corrupts one byte of a node's entry.
    fn strike(&mut self, id: u64, index: u64) {
        let disk = self.run.checkers.disk((id, 0)).unwrap();
        let batch = disk.log(0).entry(index).expect("it is there").batch;
        let place = *disk.places().iter().find(|place| place.lsn == batch).unwrap();
        assert!(place.plain && disk.is_proven(&place), "a tail would be another matter");
        let (path, base) = crate::rot::file(&self.run.world, (id, 0), batch).unwrap();
        let bytes = self.run.world.durable_contents(id, &path).unwrap();
        let items = platter::items_at(&bytes).into_iter();
        let records = items.filter_map(|(_, item)| match item {
            Item::Batch(found) if found.lsn == batch => Some(found.records),
            _ => None,
        });
        // Other records may precede the entry in its batch.
        let records = records.last().expect("it can be read");
        let is_entry = |record: &platter::Record| (record.kind, record.index) == (kind::DATA, index);
        assert!(records.iter().any(is_entry), "{records:?}");
        let before: u64 =
            records.iter().take_while(|record| !is_entry(record)).map(|record| record.bytes).sum();
        assert!(self.run.world.flip(id, path, batch - base + 128 + before + 64));
        self.run.atlas.note((id, 0), batch);
    }

    /// Runs the final checks of any other run.
    fn end(mut self) {
        self.run.settle_down().unwrap();
        assert!(!self.run.undecided);
        self.run.progress().unwrap();
        self.run.heal().unwrap();
        self.run.converge().unwrap();
        self.run.stop_all().unwrap();
        self.run.checkers.finish(&self.run.lost).unwrap();
    }
}

/// Two followers of `leader`.
fn followers(leader: u64) -> (u64, u64) {
    let mut others = [1, 2, 3].into_iter().filter(|id| *id != leader);
    (others.next().unwrap(), others.next().unwrap())
}

#[test]
fn a_tail_that_nobody_else_has_is_cut_when_all_others_deny_it() {
    let (mut stage, (timeout, before, old, one, other, lost)) = ScriptedRun::such_that(11..31, |stage| {
        let timeout = u64::try_from(stage.run.profile.election_timeout.as_millis()).unwrap();
        let old = stage.leader();
        let (one, other) = followers(old);
        let before = stage.replica(old).generation();
        stage.cut(&[(old, one), (old, other), (one, other)]);
        stage.run_for(timeout / 2);
        let lost = stage.lose_tail(old)?;
        assert_eq!(lost.generation, before);
        stage.crash(other);
        // Wait until the follower drops the channel. Otherwise the dead process's data would arrive when the link
        // heals.
        stage.run_for(20 * timeout);
        stage.run.boot(old).unwrap();
        // Skip seeds in which an interrupted write left another suspect batch, or in which another node has the lost
        // entry.
        let alone = [one, other]
            .iter()
            .all(|id| Index(stage.run.checkers.disk((*id, 0)).unwrap().log(0).last()) < lost.index);
        (alone && stage.has_lost(old, lost)).then_some((timeout, before, old, one, other, lost))
    });

    // The old leader reaches one follower, which elects it and denies the lost entry. One denial is not enough.
    stage.heal(&[(old, one)]);
    assert!(stage.until(8 * timeout, |stage| stage.replica(old).status().deciding), "it is elected");
    stage.run_for(8 * timeout);
    let alone = |said: &&SentRepair| {
        said.from == one
            && matches!(said.repair, RepairMessage::Missing { damaged: false, promised, .. } if promised > before)
    };
    assert!(stage.said.iter().any(|said| alone(&said)), "{:?}", stage.said);
    assert!(stage.replica(old).log().damaged_entries() > 0 && !stage.replica(old).is_leader());
    assert_eq!(stage.replica(old).log().last(), lost);
    assert_eq!(stage.run.checkers.decided(), (0, 0));

    // The second follower returns and reaches only the old leader, so no other node can be elected.
    stage.run.boot(other).unwrap();
    stage.heal(&[(old, other)]);
    assert!(stage.until(20 * timeout, |stage| stage.run.checkers.decided().0 > 0), "{:?}", stage.said);
    let generation = stage.replica(old).generation();
    assert!(stage.replica(old).is_leader(), "its log is whole with that");
    assert_eq!(stage.replica(old).log().damaged_entries(), 0);
    assert_ne!(stage.replica(old).log().generation_at(lost.index), Some(lost.generation));
    // Both followers were asked in one turn, and both denied in the generation of the election. The first may have done
    // so before the second returned.
    let asked: Vec<(u64, u64)> = stage
        .said
        .iter()
        .filter(|said| said.from == old && matches!(said.repair, RepairMessage::Fetch { .. }))
        .map(|said| (said.turn, said.to))
        .collect();
    let last = asked.last().expect("it has asked").0;
    let mut together: Vec<u64> = asked.iter().filter(|(turn, _)| *turn == last).map(|(_, to)| *to).collect();
    together.sort_unstable();
    assert_eq!(together, [one, other], "{asked:?}");
    let denies = |by: u64| {
        stage.said.iter().any(|said| {
            said.from == by && matches!(said.repair, RepairMessage::Missing { damaged: false, promised, .. } if promised == generation)
        })
    };
    assert!(denies(one) && denies(other), "{:?}", stage.said);
    stage.heal(&[(one, other)]);
    stage.end();
}

#[test]
fn a_committed_tail_waits_for_whoever_has_it() {
    let (mut stage, (timeout, old, with, without, lost)) = ScriptedRun::such_that(12..32, |stage| {
        let timeout = u64::try_from(stage.run.profile.election_timeout.as_millis()).unwrap();
        let old = stage.leader();
        let (without, with) = followers(old);
        stage.cut(&[(old, without), (with, without)]);
        stage.run_for(timeout / 2);
        let lost = stage.lose_tail(old)?;
        stage.run_for(20);
        stage.crash(with);
        let has = lost.index <= Index(stage.run.checkers.disk((with, 0)).unwrap().log(0).last());
        stage.run.boot(old).unwrap();
        // Use a seed in which the follower has the lost entry and no interrupted write left a trace.
        (has && stage.has_lost(old, lost)).then_some((timeout, old, with, without, lost))
    });

    // The old leader is elected and asks for the entry. The follower that it reaches keeps denying it.
    stage.heal(&[(old, without)]);
    assert!(stage.until(8 * timeout, |stage| stage.replica(old).status().deciding), "it is elected");
    stage.run_for(20 * timeout);
    assert!(
        stage.said.iter().any(|said| said.from == without
            && matches!(said.repair, RepairMessage::Missing { damaged: false, .. }))
    );
    assert_eq!((stage.replica(old).log().last(), stage.replica(old).is_leader()), (lost, false));

    stage.run.boot(with).unwrap();
    stage.heal(&[(old, with)]);
    let whole = |stage: &ScriptedRun| stage.replica(old).log().damaged_entries() == 0;
    assert!(stage.until(20 * timeout, whole), "{:?}", stage.said);
    assert_eq!(stage.replica(old).log().generation_at(lost.index), Some(lost.generation));
    assert_eq!(stage.run.checkers.decided().0, 0, "nothing was truncated");
    stage.heal(&[(with, without)]);
    stage.end();
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn what_nobody_keeps_holds_up_no_other_range() {
    // One entry is corrupted on every node, and two later ones on one node only.
    let (mut stage, (committed, gone)) = ScriptedRun::such_that(13..33, |stage| {
        let committed = stage.run.checkers.commits();
        let mut indexes = (committed / 4..committed / 2).filter(|_| committed > 300);
        let gone = indexes.find(|index| [1, 2, 3].iter().all(|id| stage.is_plain(*id, *index)));
        let gone =
            gone.filter(|_| [committed / 2, committed * 3 / 4].iter().all(|at| stage.is_plain(1, *at)));
        gone.map(|gone| (committed, gone))
    });
    for id in [1, 2, 3] {
        stage.strike(id, gone);
    }
    stage.strike(1, committed / 2);
    stage.strike(1, committed * 3 / 4);
    let lost = |stage: &ScriptedRun, index| {
        [1, 2, 3].iter().all(|id| stage.replica(*id).log().damaged_from(Index(index)) == Some(Index(index)))
    };
    let found = |stage: &ScriptedRun| lost(stage, gone);
    assert!(stage.until(60_000, found), "scrubbing finds it on every node");
    stage.run_for(60_000);
    let left = stage.run.cluster.every_damaged();
    assert!(
        left.iter().all(|(_, _, index)| lost(&stage, *index)),
        "{gone} is lost, and of {left:?} others have some"
    );
    assert!(
        stage.said.iter().any(|said| said.to == 1 && matches!(said.repair, RepairMessage::Fetched { .. }))
    );
    stage.end();
}

/// No client entry has a timestamp as late as the reported expiry, so the leader must append one. Otherwise the next
/// leader, whose clock may be behind, could accept the refused append.
#[test]
fn a_session_that_expires_while_nothing_is_appended_is_proven_expired() {
    let mut stage = ScriptedRun::with(14, |profile| {
        profile.session_expiry = std::time::Duration::from_millis(400);
        profile.rivals = false;
    });
    let counts =
        |stage: &ScriptedRun| (stage.run.workload.used_after_lulls(), stage.run.workload.refusals()[0]);
    let seen = stage.until(60_000, |stage| counts(stage).0 >= 5 && counts(stage).1 >= 5);
    assert!(seen, "sessions used first after a lull, told that they expired: {:?}", counts(&stage));
    stage.end();
}

/// A follower is cut off until the others have removed the entries that it lacks. It then restarts its log from their
/// base, and forms a quorum with the leader alone.
#[test]
fn a_replica_that_was_left_behind_catches_up() {
    let mut stage = ScriptedRun::with(7, Profile::leave_behind);
    let (_, _, other) = stage.leave_one_behind();
    assert_eq!(stage.run.checkers.based(), 0);
    stage.run.progress().unwrap();
    stage.run.catch_up().unwrap();
    assert!(stage.run.checkers.based() > 0);
    stage.crash(other);
    stage.run_for(2_000);
    let committed = stage.run.checkers.commits();
    stage.run_for(5_000);
    assert!(stage.run.checkers.commits() > committed, "{:?}", stage.run.cluster.describe());
    stage.end();
}

/// The nodes are updated one after the other, to a program with a level that only this test knows.
#[test]
#[ignore = "it takes long: `.ci/long` runs it"]
fn a_cluster_uses_what_is_new_when_all_nodes_are_updated() {
    let mut stage = ScriptedRun::new(7);
    let levels = |stage: &ScriptedRun| {
        [1, 2, 3].map(|id| stage.run.cluster.status(id).map(|status| status.feature_level))
    };
    for id in [1, 2, 3] {
        stage.crash(id);
        stage.run.cluster.updated.insert(id);
        stage.run.boot(id).unwrap();
        let opened = |stage: &ScriptedRun| stage.run.cluster.replica(id, PARTITION).is_some();
        assert!(stage.until(10_000, opened), "it opens its WAL");
        stage.run_for(2_000);
        if id < 3 {
            stage.run.workload.raise(id);
            stage.run_for(1_000);
        }
        assert_eq!(levels(&stage), [Some(SPOKEN); 3], "not all are updated, or nobody has said so");
    }
    // A full disk cannot store a new level, and the node continues with the old one.
    stage.run.world.set_capacity(3, Some(0));
    stage.run.workload.raise(3);
    stage.run_for(1_000);
    assert_eq!(levels(&stage), [Some(SPOKEN); 3]);
    stage.run.world.set_capacity(3, None);
    // The first request to node 3 gets the reason of that failure.
    for id in [1, 2, 3, 3] {
        stage.run.workload.raise(id);
        stage.run_for(1_000);
    }
    assert_eq!(levels(&stage), [Some(SPOKEN + 1); 3]);
    stage.run.progress().unwrap();
    // The earlier program is refused from now on.
    stage.crash(3);
    stage.run.cluster.updated.remove(&3);
    let end = stage.run.start_process(3, None);
    assert!(matches!(&end, Some(ProcessExit::Failed(why)) if why.contains("is too old")), "{end:?}");
    stage.crash(3);
    stage.run.cluster.updated.insert(3);
    stage.run.boot(3).unwrap();
    stage.end();
}

/// The power fails repeatedly while a follower installs a base. Afterwards it has either the old log or the new one.
#[test]
fn a_log_begins_behind_a_base_in_one_step() {
    let mut stage = ScriptedRun::with(7, Profile::leave_behind);
    let leader = stage.leader();
    let (behind, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let links = [(behind, leader), (behind, other)];
    let (mut old, mut new) = (0, 0);
    while (old < 2 || new < 2) && old + new < 30 {
        stage.cut(&links);
        let gone = stage.until(60_000, |stage| {
            let last = stage.replica(behind).marks().last;
            [leader, other].iter().all(|id| stage.replica(*id).marks().low_water > last.next().next())
        });
        assert!(gone, "{:?}", stage.run.cluster.describe());
        let last = stage.replica(behind).marks().last;
        stage.heal(&links);
        // This cluster takes no snapshots, so `is_marking` means that a base is being written.
        assert!(stage.until(30_000, |stage| stage.replica(behind).status().marking), "it gets a base");
        assert!(
            stage.replica(behind).marks().low_water <= last.next(),
            "the base does not hold before it is durable"
        );
        stage.run_for(stage.turns % 2);
        stage.crash(behind);
        stage.run.boot(behind).unwrap();
        let opened = |stage: &ScriptedRun| stage.run.cluster.replica(behind, PARTITION).is_some();
        assert!(stage.until(10_000, opened), "it opens its WAL");
        *(if stage.replica(behind).marks().low_water > last.next() { &mut new } else { &mut old }) += 1;
    }
    assert!(old > 1 && new > 1, "{old} {new}");
    stage.run.progress().unwrap();
    stage.run.catch_up().unwrap();
    stage.end();
}

/// A follower with a state machine is left behind. It fetches a snapshot, although it is killed and its leader loses
/// power meanwhile.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_state_machine_that_was_left_behind_gets_a_snapshot() {
    // A killed process resumes its download, so the snapshot must come in several pieces.
    let has_a_part =
        |stage: &ScriptedRun, behind: u64| stage.fetches.iter().any(|(id, at)| *id == behind && *at > 0);
    let left_behind = |seed| {
        let mut stage = ScriptedRun::with(seed, |profile| {
            profile.machines = true;
            profile.leave_behind();
        });
        let (leader, behind, other) = stage.leave_one_behind();
        if !stage.until(10_000, |stage| has_a_part(stage, behind)) {
            return None;
        }
        // It asks for the second piece while it writes the first, and a kill may cancel that write.
        stage.run.world.pause(behind, Duration::from_millis(200));
        stage.run_for(100);
        stage.run.schedule.down_ns = (10_000 * SECOND, 10_000 * SECOND);
        stage.run.end(behind, false);
        stage.fetches.clear();
        stage.run.boot(behind).unwrap();
        assert!(stage.until(60_000, |stage| !stage.fetches.is_empty()));
        assert!(has_a_part(&stage, behind), "{:?}", stage.fetches);
        stage.crash(leader);
        stage.run.boot(leader).unwrap();
        stage.run.progress().unwrap();
        stage.run.catch_up().unwrap();
        // The snapshot and the log behind it are there after a power loss, too.
        stage.crash(behind);
        stage.run.boot(behind).unwrap();
        stage.run.progress().unwrap();
        stage.run.catch_up().unwrap();
        // A new leader may still have the entries, and then sends those instead.
        (stage.run.checkers.installed() > 0).then_some((stage, other))
    };
    let (mut stage, other) =
        (7..27).find_map(left_behind).expect("one of these clusters installs a long snapshot");
    // The follower now forms a quorum with one other node.
    stage.crash(other);
    stage.run_for(2_000);
    let committed = stage.run.checkers.commits();
    stage.run_for(5_000);
    assert!(stage.run.checkers.commits() > committed, "{:?}", stage.run.cluster.describe());
    stage.end();
}

/// Nobody is behind, so nothing has to be kept for followers: a disk of the size that the configuration asks
/// for is enough for ever.
#[test]
fn entries_for_followers_give_way_on_a_small_disk() {
    let mut stage = ScriptedRun::with(7, Profile::use_small_disks);
    let disk = stage.run.profile.disk_bytes.unwrap();
    for _ in 0..6 {
        let written = [1, 2, 3].map(|id| stage.run.world.disk_written(id));
        let goes_on = stage.until(120_000, |stage| {
            (1..).zip(written).all(|(id, before)| stage.run.world.disk_written(id) > before + disk)
        });
        assert!(goes_on, "{:?}", stage.run.cluster.describe());
        stage.run.progress().unwrap();
    }
    stage.run.catch_up().unwrap();
    stage.end();
}

/// A follower's disk fills up while it is behind, and only then retention is set. The log start lies behind
/// more entries than one message carries.
#[test]
fn a_replica_that_filled_up_while_it_was_behind_receives_the_log_start() {
    let mut stage =
        ScriptedRun::with(7, |profile| (profile.payload_min, profile.log_bytes_target) = (16 << 10, 0));
    let leader = stage.leader();
    let full = leader % 3 + 1;
    let long = |stage: &ScriptedRun| stage.replica(full).log().bytes_from(Index(1)) > 8 << 20;
    assert!(stage.until(120_000, long), "its log grows");
    stage.run.world.set_capacity(full, Some(stage.run.world.disk_used(full)));
    let is_full = |stage: &ScriptedRun| {
        let process = stage.run.cluster.nodes[&full].process.as_ref();
        process.is_some_and(|process| process.node().status().disk_trouble.contains("full"))
    };
    let lag = |stage: &ScriptedRun| {
        stage.replica(leader).marks().high_water.0.saturating_sub(stage.replica(full).marks().last.0)
    };
    // When the clients rest, the gap stays as it is. At first, a pass may still find padding to free.
    let stays_full = (0..8).any(|_| {
        stage.run.workload.rest(false);
        assert!(stage.until(120_000, |stage| is_full(stage) && lag(stage) > 30), "it fills up");
        stage.run.workload.rest(true);
        stage.run_for(5_000);
        is_full(&stage) && lag(&stage) > 30
    });
    assert!(stays_full, "it stays full, and behind");
    let settings = LogSettings { retention_bytes: NonZeroU64::new(64 << 10), ..LogSettings::default() };
    let spec = LogSpec { partitions: 1, replicas: None, settings };
    let map = stage.run.cluster.nodes[&leader].process.as_ref().unwrap().node().shard().partition_map();
    let log = map.unwrap().held(PARTITION).unwrap().log;
    stage.run.workload.command_core(&Command::alter_log(log, None, spec));
    assert!(stage.until(5_000, |stage| stage.replica(leader).state().settings() == settings));
    for id in [1, 2, 3] {
        stage.crash(id);
    }
    for id in [1, 2, 3] {
        stage.run.boot(id).unwrap();
    }
    let caught_up = stage.until(60_000, |stage| {
        let marks = |id| stage.run.cluster.replica(id, PARTITION).map(tidelog_consensus::Replica::marks);
        let (Some(own), Some(leads)) = (marks(full), marks(leader)) else { return false };
        own.low_water > Index(1) && own.last == leads.last
    });
    assert!(caught_up, "{:?}", stage.run.cluster.describe());
    stage.run.workload.rest(false);
    stage.run.progress().unwrap();
    stage.end();
}

/// Whichever segment a node misses when it starts: the start is refused, or the damage is named.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_segment_that_is_gone_or_cut_short_is_missed() {
    let (mut stage, mut missed) = (ScriptedRun::new(9), 0);
    for (round, blow) in
        (0..8).flat_map(|round| [(round, InjectedFault::LoseSegment), (round, InjectedFault::CutSegment)])
    {
        let before = stage.run.segments.counts();
        stage.run.take_segment(blow, round % 3 + 1).unwrap();
        if blow == InjectedFault::LoseSegment {
            let now = stage.run.segments.counts();
            assert_ne!(now, before, "a segment was lost, and the start was judged");
            missed += u64::from(now[1] == before[1]);
        }
        stage.run_for(3_000);
    }
    let [_, _, named] = stage.run.segments.counts();
    assert!(missed > 4 && named.1 > 0, "{missed}: {:?}", stage.run.segments);
    stage.end();
}
