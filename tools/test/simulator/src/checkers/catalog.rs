//! The logs that are created and deleted during a run (invariants 20, 45, 46).
//!
//! The checker learns the partitions from the nodes' maps, and the deletions that were asked for from the clients. The
//! disks show what was committed, and what is left of a deleted log.

use super::commit::Commits;
use super::kept::SNAPSHOTS;
use super::{Checkers, DurableLog, Verdict, ensure};
use crate::cluster::Node;
use crate::platter::kind;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_consensus::Replica;
use tidelog_metadata::PartitionMap;
use tidelog_types::{LogId, PartitionId, Position};

/// Whether a partition was created after the bootstrap.
pub(crate) const fn is_created(partition: u64) -> bool {
    partition >= tidelog_types::limits::PARTITIONS_MAX && partition != PartitionId::CORE.get()
}

/// A partition that was created after the bootstrap.
#[derive(Debug)]
struct CreatedPartition {
    log: LogId,
    name: String,
    /// The true time at which a map first had it.
    seen_ns: u64,
    /// The lowest number of replicas that it ever had.
    replicas_min: usize,
    /// Whether the consistent core has forgotten it.
    gone: bool,
}

/// The partitions of all logs.
#[derive(Debug, Default)]
pub(crate) struct CatalogChecker {
    /// The partitions in the newest map, without the core.
    live: Vec<u64>,
    created: BTreeMap<u64, CreatedPartition>,
    /// The versions of the map that were seen.
    versions: BTreeSet<u64>,
    /// The numbers of the settings that the core wants, by partition and version.
    goals: BTreeMap<(u64, u64), [u64; 5]>,
    /// The names of which a deletion has no answer yet, once for each.
    deleting: Vec<String>,
    /// The logs that a client may have deleted, and those of them that it may have deleted by force.
    doomed: BTreeSet<LogId>,
    forced: BTreeSet<LogId>,
    /// Pairs of a node that has lost its directory, and a partition that was created before.
    wiped: BTreeSet<(u64, u64)>,
    /// The pairs of partition and token that take-overs returned.
    tokens: BTreeSet<(u64, u64)>,
}

impl CatalogChecker {
    pub(super) fn new(seeded: u64) -> CatalogChecker {
        CatalogChecker { live: (0..seeded).collect(), ..CatalogChecker::default() }
    }

    /// The partitions that exist, without the core.
    pub(super) fn live(&self) -> &[u64] {
        &self.live
    }

    /// Whether a created partition has ever had fewer than three replicas.
    pub(crate) fn is_thin(&self, partition: u64) -> bool {
        self.created.get(&partition).is_some_and(|created| created.replicas_min < 3)
    }

    /// Records that a client is about to delete the log that has a name.
    pub(crate) fn deletes(&mut self, name: &str) {
        self.deleting.push(name.to_owned());
        let named = self.created.values().filter(|created| created.name == name);
        self.doomed.extend(named.map(|created| created.log));
    }

    /// Records that a client is about to delete a log by its id.
    pub(crate) fn note_deletion_request(&mut self, log: LogId, force: bool) {
        self.doomed.insert(log);
        self.forced.extend(force.then_some(log));
    }

    /// Checks the answer to a deletion that was asked for at `asked_ns`. After a success, every partition that had the
    /// name until then has committed its deletion.
    pub(crate) fn deleted(&mut self, name: &str, asked_ns: u64, done: bool, commits: &Commits) -> Verdict {
        if let Some(at) = self.deleting.iter().position(|other| other == name) {
            self.deleting.swap_remove(at);
        }
        let named = self.created.iter().filter(|(_, it)| done && it.name == name && it.seen_ns < asked_ns);
        named
            .filter(|(_, it)| !it.gone)
            .try_for_each(|(id, _)| self.has_ended(*id, commits, "its deletion succeeded"))
    }

    /// Checks that a client has asked for the deletion of a partition's log.
    pub(crate) fn check_deletion_requested(&self, partition: u64, sign: &str) -> Verdict {
        let doomed = self.created.get(&partition).is_some_and(|it| self.doomed.contains(&it.log));
        ensure(45, doomed, || format!("partition {partition}: {sign}, and nobody asked to delete its log"))
    }

    /// Checks that a partition has committed a deletion that was asked for, or that its log was deleted by force.
    pub(super) fn has_ended(&self, partition: u64, commits: &Commits, sign: &str) -> Verdict {
        self.check_deletion_requested(partition, sign)?;
        let forced = self.created.get(&partition).is_some_and(|it| self.forced.contains(&it.log));
        ensure(45, forced || commits.proves(partition, |(kind, ..)| kind == kind::DELETE), || {
            format!("partition {partition}: {sign}, and it has not committed its deletion")
        })
    }

    /// Checks that no two take-overs get the same token.
    pub(crate) fn took_over(&mut self, partition: u64, token: u64) -> Verdict {
        ensure(44, self.tokens.insert((partition, token)), || {
            format!("partition {partition}: two take-overs got the token {token}")
        })
    }

    /// Records that a node has lost its directory.
    pub(super) fn wipe(&mut self, node: u64) {
        self.wiped.extend(self.created.keys().map(|partition| (node, *partition)));
    }

    /// Learns the partitions of a map. No id passes to another log or comes back, and none goes without a deletion.
    pub(super) fn learn(&mut self, map: &PartitionMap, now: u64, commits: &mut Commits) -> Verdict {
        let is_newest = self.versions.last() < Some(&map.version());
        if !map.is_bootstrapped() || !self.versions.insert(map.version()) {
            return Ok(());
        }
        for (id, held) in map.all() {
            self.goals.extend(map.goal(id).map(|goal| ((id.0, goal.version), goal.settings.to_numbers())));
            if !is_created(id.0) {
                continue;
            }
            let created = self.created.entry(id.0).or_insert_with(|| {
                let name = map.log(held.log).map(|log| log.name.to_string()).unwrap_or_default();
                self.doomed.extend(self.deleting.contains(&name).then_some(held.log));
                commits.contents().created(id.0, held.initial.len());
                CreatedPartition {
                    log: held.log,
                    name,
                    seen_ns: now,
                    replicas_min: held.initial.len(),
                    gone: !is_newest,
                }
            });
            created.replicas_min = created.replicas_min.min(held.replicas as usize);
            ensure(45, created.log == held.log && !(created.gone && is_newest), || {
                format!(
                    "partition {id} was {created:?}, and version {} of the map has {held:?}",
                    map.version()
                )
            })?;
        }
        if !is_newest {
            return Ok(());
        }
        for id in std::mem::replace(&mut self.live, map.all().map(|(id, _)| id.0).collect()) {
            if map.held(PartitionId(id)).is_none() {
                self.has_ended(id, commits, "the core has forgotten it")?;
                self.created.entry(id).and_modify(|created| created.gone = true);
            }
        }
        Ok(())
    }

    /// Checks a replica after a turn. `log` is the partition on its disk.
    pub(super) fn observe(
        &self,
        node: u64,
        partition: u64,
        replica: &Replica,
        log: &DurableLog,
        commits: &Commits,
    ) -> Verdict {
        let here = || format!("node {node} partition {partition}");
        ensure(45, !log.forgotten, || {
            format!("{}: it has dropped the deleted partition, and has a replica again", here())
        })?;
        let had_one = log.replica == ((0, 0), true) || self.wiped.contains(&(node, partition));
        ensure(20, !had_one || replica.member().added != Position::ZERO, || {
            format!("{}: it begins an initial replica for the second time", here())
        })?;
        let Some(state) = commits.state(partition) else { return Ok(()) };
        if let Some((version, numbers)) = state.settings {
            let goal = self.goals.get(&(partition, version));
            ensure(46, goal.is_none_or(|goal| *goal == numbers), || {
                format!(
                    "partition {partition} has the settings {numbers:?} of version {version}, the core {goal:?}"
                )
            })?;
        }
        if state.deleted {
            self.check_deletion_requested(partition, "it has committed its deletion")
        } else {
            Ok(())
        }
    }
}

impl Checkers {
    /// Checks that no node has anything of a deleted log: a replica, state in its WAL, or a snapshot.
    pub(crate) fn nothing_is_left<'a>(&self, nodes: impl Iterator<Item = &'a Node>) -> Result<(), String> {
        for (node, process) in nodes.filter_map(|node| Some((node.id, node.process.as_ref()?))) {
            let files = self.world.files(node);
            for (&id, _) in self.catalog.created.iter().filter(|(_, created)| created.gone) {
                let (partition, snapshots) = (PartitionId(id), format!("{SNAPSHOTS}/{id}/"));
                let wal = process.at(process.holder(partition)).wal();
                let left = [
                    (process.replica(partition).is_some(), "a replica"),
                    (
                        wal.is_some_and(|wal| wal.partitions().any(|other| other == partition)),
                        "state in its WAL",
                    ),
                    (
                        self.log(node, id).is_some_and(|log| log.hard_state != (0, 0)),
                        "a hard state on its disk",
                    ),
                    (files.iter().any(|(path, _)| path.starts_with(&snapshots)), "a snapshot"),
                ];
                if let Some((_, what)) = left.iter().find(|(is_left, _)| *is_left) {
                    return Err(format!("partition {id} is deleted, and node {node} still has {what}"));
                }
            }
        }
        Ok(())
    }
}
