//! Checks the creation, settings and deletion of logs during a run (invariants 20, 45, 46).
//!
//! The first argument of `ensure` is the number of an invariant in `docs/internals/invariants.md`.
//!
//! The checker learns the partitions from the nodes' partition maps, and the requested deletions from the clients. The
//! disks show what was committed, and what remains of a deleted log.

use super::commit::Commits;
use super::retention::SNAPSHOT_DIR;
use super::{CheckResult, Checkers, DurableLog, ensure};
use crate::node::Node;
use crate::wal_reader::kind;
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
    /// The simulated time at which it first appeared in a partition map.
    seen_ns: u64,
    /// The lowest number of replicas that it ever had.
    replicas_min: usize,
    /// Whether the consistent core has removed it from the partition map.
    removed: bool,
    /// The core's commit index when the partition's creation or removal was seen.
    changed_by_index: u64,
    /// Whether the core may have lost that change.
    may_be_undone: bool,
}

/// Tracks the partitions of all logs, and the deletions that clients have requested.
#[derive(Debug, Default)]
pub(crate) struct CatalogChecker {
    /// The partitions in the newest map, without the core.
    live: Vec<u64>,
    created: BTreeMap<u64, CreatedPartition>,
    /// The versions of the map that were seen.
    seen_map_versions: BTreeSet<u64>,
    /// The desired settings in the consistent core, encoded as integers, by partition and settings version.
    desired_settings: BTreeMap<(u64, u64), [u64; 5]>,
    /// The log names with a deletion request in flight, once per request.
    pending_deletion_names: Vec<String>,
    /// The logs that a client may have deleted, and those of them that it may have deleted by force.
    deletion_requested: BTreeSet<LogId>,
    force_requested: BTreeSet<LogId>,
    /// Pairs of a node that has lost its data directory and a partition that was created before that loss.
    wiped: BTreeSet<(u64, u64)>,
    /// The pairs of partition and fencing token that writer acquisitions returned.
    tokens: BTreeSet<(u64, u64)>,
}

impl CatalogChecker {
    pub(super) fn new(initial_partitions: u64) -> CatalogChecker {
        CatalogChecker { live: (0..initial_partitions).collect(), ..CatalogChecker::default() }
    }

    /// The partitions that exist, without the core.
    pub(super) fn live(&self) -> &[u64] {
        &self.live
    }

    /// Whether a created partition has ever had fewer than three replicas.
    pub(crate) fn had_few_replicas(&self, partition: u64) -> bool {
        self.created.get(&partition).is_some_and(|created| created.replicas_min < 3)
    }

    /// Records that a client is about to delete a log by its name.
    pub(crate) fn record_deletion_by_name(&mut self, name: &str) {
        self.pending_deletion_names.push(name.to_owned());
        let named_partitions = self.created.values().filter(|created| created.name == name);
        self.deletion_requested.extend(named_partitions.map(|created| created.log));
    }

    /// Records that a client is about to delete a log by its id.
    pub(crate) fn record_deletion_by_id(&mut self, log: LogId, force: bool) {
        self.deletion_requested.insert(log);
        self.force_requested.extend(force.then_some(log));
    }

    /// Checks the response to a deletion that was requested at `requested_ns`. If it succeeded, every partition that
    /// belonged to a log of that name until then must have committed its deletion.
    pub(crate) fn check_deletion_response(
        &mut self,
        name: &str,
        requested_ns: u64,
        succeeded: bool,
        commits: &Commits,
    ) -> CheckResult {
        if let Some(position) = self.pending_deletion_names.iter().position(|other| other == name) {
            self.pending_deletion_names.swap_remove(position);
        }
        let named_partitions = self
            .created
            .iter()
            .filter(|(_, created)| succeeded && created.name == name && created.seen_ns < requested_ns);
        named_partitions
            .filter(|(_, created)| !created.removed)
            .try_for_each(|(id, _)| self.check_deleted(*id, commits, "its deletion succeeded"))
    }

    /// Checks that a client has requested the deletion of a partition's log. `evidence` describes what suggests that
    /// the log is deleted.
    pub(crate) fn check_deletion_requested(&self, partition: u64, evidence: &str) -> CheckResult {
        let requested = self
            .created
            .get(&partition)
            .is_some_and(|created| self.deletion_requested.contains(&created.log));
        ensure(45, requested, || {
            format!("partition {partition}: {evidence}, but no client requested the deletion of its log")
        })
    }

    /// Checks that a partition's deletion was requested, and that it either committed the deletion or was deleted by
    /// force.
    pub(super) fn check_deleted(&self, partition: u64, commits: &Commits, evidence: &str) -> CheckResult {
        self.check_deletion_requested(partition, evidence)?;
        let forced =
            self.created.get(&partition).is_some_and(|created| self.force_requested.contains(&created.log));
        ensure(45, forced || commits.has_evidence(partition, |(kind, ..)| kind == kind::DELETE), || {
            format!("partition {partition}: {evidence}, but it has not committed its deletion")
        })
    }

    /// Checks that no two writer acquisitions get the same fencing token.
    pub(crate) fn check_writer_acquired(&mut self, partition: u64, token: u64) -> CheckResult {
        ensure(44, self.tokens.insert((partition, token)), || {
            format!("partition {partition}: two writer acquisitions got the fencing token {token}")
        })
    }

    /// Records that a node has lost its data directory.
    pub(super) fn record_wipe(&mut self, node: u64) {
        self.wiped.extend(self.created.keys().map(|partition| (node, *partition)));
    }

    /// Records that a recovery has just removed entries of a partition, or of the core, from `commits`.
    pub(super) fn record_loss(&mut self, partition: u64, commits: &Commits) {
        let writer = commits.state(partition).and_then(|state| state.writer);
        self.tokens.retain(|(other, token)| *other != partition || Some(*token) <= writer);
        for created in self.created.values_mut().filter(|_| partition == PartitionId::CORE.get()) {
            created.may_be_undone |= created.changed_by_index > commits.len(partition);
        }
    }

    /// Records the partitions of a partition map. Checks that no partition id moves to another log or reappears, and
    /// that none disappears without a deletion.
    ///
    /// The map reflects no entry of the core after `core_index`.
    pub(super) fn observe_map(
        &mut self,
        map: &PartitionMap,
        core_index: u64,
        now: u64,
        commits: &mut Commits,
    ) -> CheckResult {
        let is_newest = self.seen_map_versions.last() < Some(&map.version());
        if !map.is_bootstrapped() || !self.seen_map_versions.insert(map.version()) {
            return Ok(());
        }
        for (id, entry) in map.entries() {
            self.desired_settings.extend(
                map.desired_state(id).map(|desired| ((id.0, desired.version), desired.settings.to_words())),
            );
            if !is_created(id.0) {
                continue;
            }
            let created = self.created.entry(id.0).or_insert_with(|| {
                let name = map.log(entry.log).map(|log| log.name.to_string()).unwrap_or_default();
                self.deletion_requested
                    .extend(self.pending_deletion_names.contains(&name).then_some(entry.log));
                commits.contents().record_created(id.0, entry.initial_replicas.len());
                CreatedPartition {
                    log: entry.log,
                    name,
                    seen_ns: now,
                    replicas_min: entry.initial_replicas.len(),
                    removed: !is_newest,
                    changed_by_index: core_index,
                    may_be_undone: false,
                }
            });
            if is_newest && created.may_be_undone {
                // The deletion was lost, or the creation was, and `tidelog recover name` has created a new log.
                (created.removed, created.log) = (false, entry.log);
            }
            created.replicas_min = created.replicas_min.min(entry.replicas as usize);
            ensure(45, created.log == entry.log && !(created.removed && is_newest), || {
                format!(
                    "partition {id} was {created:?}, and version {} of the map has {entry:?}",
                    map.version()
                )
            })?;
        }
        if !is_newest {
            return Ok(());
        }
        for id in std::mem::replace(&mut self.live, map.entries().map(|(id, _)| id.0).collect()) {
            let is_undone = |created: &CreatedPartition| {
                created.may_be_undone && self.check_deleted(id, commits, "").is_err()
            };
            if map.entry(PartitionId(id)).is_none() && !self.created.get(&id).is_some_and(is_undone) {
                self.check_deleted(id, commits, "the consistent core has removed it")?;
                self.created.entry(id).and_modify(|created| {
                    (created.removed, created.changed_by_index, created.may_be_undone) =
                        (true, core_index, false);
                });
            }
        }
        Ok(())
    }

    /// Checks a replica after a tick. `log` is the partition's log on that node's disk.
    pub(super) fn observe(
        &self,
        node: u64,
        partition: u64,
        replica: &Replica,
        log: &DurableLog,
        commits: &Commits,
    ) -> CheckResult {
        let context = || format!("node {node} partition {partition}");
        ensure(45, !log.dropped, || {
            format!("{}: it has dropped the deleted partition, but has a replica again", context())
        })?;
        // `((0, 0), true)` means that the disk had an initial replica, which has left its partition.
        let had_initial_replica = log.replica == ((0, 0), true) || self.wiped.contains(&(node, partition));
        ensure(20, !had_initial_replica || replica.member().added_at != Position::ZERO, || {
            format!("{}: it creates an initial replica for the second time", context())
        })?;
        let Some(state) = commits.state(partition) else { return Ok(()) };
        if let Some((version, settings)) = state.settings {
            let desired = self.desired_settings.get(&(partition, version));
            ensure(46, desired.is_none_or(|desired| *desired == settings), || {
                format!(
                    "partition {partition} has the settings {settings:?} of version {version}, but the consistent core has {desired:?}"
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
    /// Checks that no node retains anything of a deleted log: a replica, state in its WAL, or a snapshot.
    pub(crate) fn check_deleted_logs_purged<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node>,
    ) -> Result<(), String> {
        for (node, process) in nodes.filter_map(|node| Some((node.id, node.process.as_ref()?))) {
            let files = self.world.files(node);
            for (&id, _) in self.catalog.created.iter().filter(|(_, created)| created.removed) {
                let partition = PartitionId(id);
                let snapshots = format!("{SNAPSHOT_DIR}/{id}/");
                let wal = process.shard_at(process.shard_of(partition)).wal();
                let leftovers = [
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
                if let Some((_, description)) = leftovers.iter().find(|(exists, _)| *exists) {
                    return Err(format!(
                        "partition {id} is deleted, but node {node} still has {description}"
                    ));
                }
            }
        }
        Ok(())
    }
}
