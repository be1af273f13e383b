//! The partition map, with the catalog of logs. Both are part of the state of the consistent core.
//!
//! A partition's own log determines its *current* members. The map holds a copy of them, as reported by the partition's
//! leader, and its move requests ([`MoveRequest`]) give the *desired* members. A move request ends when a report shows
//! that it was carried out, or that something else has changed the members.
//!
//! Reports are ordered by the log position of their configuration entry, so a stale report changes nothing.

pub(crate) mod absences;
mod logs;
mod nodes;
mod recovered;

use crate::access::Access;
use crate::catalog::{Catalog, DesiredState, LogInfo, LogState};
use crate::command::Command;
use crate::disks::DiskWatermark;
use crate::epoch::{epoch_floor, recovery_epoch_of};
use crate::ids::{IdAllocator, PartitionIds, PartitionLifecycle};
use crate::loads::ShardCounts;
use crate::members::{Members, directory_tag};
use crate::move_request::{MoveReason, MoveRequest, PlannedChange};
use crate::nodes::NodeTable;
use crate::outcome::Outcome;
use crate::pages::PagedMap;
use crate::registry::{DirectoryRegistration, NodeRegistry};
use crate::rereplication::ClusterSettings;
use crate::state_machines::{StateMachineInfo, StateMachineReport};
use crate::table::{PartitionEntry, PartitionTable};
use crate::tiering::ArchiveBucket;
use crate::users::Users;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{Incarnation, LogId, LogName, NodeId, PartitionId, PrincipalId};

/// The number of versions and partition ids that are left unused after a [`Command::Skip`] has skipped entries of the
/// core's log.
const SKIPPED_GAP: u64 = 1 << 32;

/// The cluster metadata: the partitions and their members, the catalog of logs, and the state and registry of the
/// nodes. Cloning is cheap, because a clone shares the logs and the partitions with the original.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionMap {
    /// Increases with every change.
    version: u64,
    /// The number of replicas in [`Command::Bootstrap`], or 0 before that command.
    replication: u32,
    /// Skipped by serde, because a snapshot stores the partitions in separate sections.
    #[serde(skip)]
    table: PartitionTable,
    catalog: Catalog,
    ids: IdAllocator,
    move_requests: BTreeMap<PartitionId, MoveRequest>,
    /// A node without an entry has the default state.
    nodes: NodeTable,
    /// The admitted data directory and the address of each node.
    registry: NodeRegistry,
    /// Nodes that were admitted, but are not yet members of the core.
    joining: BTreeSet<NodeId>,
    /// Nodes that have left the cluster.
    departed: BTreeSet<NodeId>,
    /// Whether balancing is off, so that partitions move only off drained nodes.
    frozen: bool,
    settings: ClusterSettings,
    access: Access,
    last_backup_ms: Option<u64>,
    archive: Option<ArchiveBucket>,
}

impl PartitionMap {
    /// See [`crate::Core::bootstrap`].
    pub(crate) fn bootstrap(
        placement: impl IntoIterator<Item = Vec<NodeId>>,
        replication: usize,
    ) -> PartitionMap {
        let mut table = PartitionTable::default();
        let mut catalog = Catalog::default();
        let mut partition_count = 0;
        for voters in placement {
            let initial_replicas = voters.into_iter().map(|node| (node, Incarnation(0))).collect();
            let replicas = u32::try_from(replication).unwrap_or(u32::MAX);
            let reported = replication == 1;
            let entry = PartitionEntry {
                replicas,
                reported,
                pending: false,
                ..PartitionEntry::new(LogId(0), partition_count, 0, initial_replicas)
            };
            table.insert(PartitionId(partition_count.into()), entry);
            partition_count += 1;
        }
        let replication = u32::try_from(replication).unwrap_or(u32::MAX);
        if partition_count > 0 {
            let mut partitions = PartitionIds::default();
            partitions.push(PartitionId(0), partition_count);
            let log = LogInfo::new(LogId(0), LogName::DEFAULT.into(), PrincipalId::NONE, 0, replication);
            catalog.put(LogInfo { state: LogState::Live, partitions, ..log });
        }
        let mut ids = IdAllocator::default();
        ids.allocate(partition_count);
        ids.raise_floor(PARTITIONS_MAX);
        PartitionMap { replication, table, catalog, ids, ..PartitionMap::default() }
    }

    /// The partitions and the logs, for a snapshot.
    pub(crate) fn pages(&self) -> (&PagedMap<PartitionEntry, PartitionId>, &PagedMap<LogInfo, LogId>) {
        (self.table.pages(), self.catalog.pages())
    }

    /// Replaces the partitions and the logs with those from a snapshot.
    pub(crate) fn restore(
        &mut self,
        partitions: PagedMap<PartitionEntry, PartitionId>,
        logs: PagedMap<LogInfo, LogId>,
    ) {
        self.rebuild_table(partitions);
        self.catalog.restore(logs);
    }

    /// Replaces the users with those from a snapshot.
    pub(crate) fn restore_users(&mut self, users: Users) {
        self.access.users = users;
    }

    /// Rebuilds the partition table and its per-shard counts, using the nodes' current numbers of shards.
    fn rebuild_table(&mut self, partitions: PagedMap<PartitionEntry, PartitionId>) {
        self.table = PartitionTable::new(
            partitions,
            self.nodes.iter().map(|(node, entry)| (node, entry.topology.shards)),
        );
    }

    /// Builds a map without a catalog or a registry. It is sufficient for planning moves in a dry run.
    pub(crate) fn for_planning(
        nodes: NodeTable,
        partitions: impl IntoIterator<Item = (PartitionId, PartitionEntry)>,
        move_requests: BTreeMap<PartitionId, MoveRequest>,
        settings: ClusterSettings,
        frozen: bool,
    ) -> PartitionMap {
        let mut map = PartitionMap { move_requests, nodes, frozen, settings, ..PartitionMap::default() };
        map.rebuild_table(PagedMap::default());
        for (partition, entry) in partitions {
            map.table.insert(partition, entry);
        }
        map
    }

    /// The map's version, which increases with every change. It is not an index of the core's log.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The core's recovery epoch at this version of the map. The epoch advances whenever the core may have lost the
    /// tail of its log.
    pub fn recovery_epoch(&self) -> tidelog_types::RecoveryEpoch {
        recovery_epoch_of(self.version)
    }

    /// Raises the version and the next partition id to `floor`, the lower bound of the current recovery epoch, because
    /// lower values may have been used in a lost part of the core's log.
    pub(crate) fn raise_floor(&mut self, floor: u64) {
        self.version = self.version.max(floor);
        self.ids.raise_floor(floor);
    }

    /// Whether a leader of this generation must append a [`Command::SeedPartitionIds`] before partitions can be placed.
    pub fn needs_random_start(&self, generation: tidelog_types::Generation) -> bool {
        self.ids.needs_random_start(epoch_floor(generation))
    }

    /// Jumps over the versions and partition ids that a node may have used by applying entries that were later skipped.
    pub(crate) fn advance_past_skipped(&mut self) {
        self.version = self.version.saturating_add(SKIPPED_GAP);
        self.ids.skip(SKIPPED_GAP);
    }

    /// The number of live partitions of all logs, not counting the core itself.
    pub fn partition_count(&self) -> usize {
        self.table.len()
    }

    /// Whether [`Command::Bootstrap`] was applied. Until then the map says nothing about any log.
    pub fn is_bootstrapped(&self) -> bool {
        self.replication > 0
    }

    /// The number of partitions that the first log was created with, whose ids start at 0. All other ids are at least
    /// [`PARTITIONS_MAX`].
    pub fn first_log_partition_count(&self) -> u64 {
        self.ids.first_log_count()
    }

    /// The number of replicas that the first log was created with. Each partition has [its own
    /// number](PartitionEntry::replicas).
    pub fn replication(&self) -> usize {
        self.replication as usize
    }

    /// Returns a partition's entry, or `None` if there is no such partition.
    pub fn entry(&self, partition: PartitionId) -> Option<&PartitionEntry> {
        self.table.pages().get(&partition)
    }

    /// All partitions, in the order of their ids.
    pub fn entries(&self) -> impl Iterator<Item = (PartitionId, &PartitionEntry)> {
        self.entries_from(PartitionId(0))
    }

    /// The partitions with an id of at least `first`, in the order of their ids.
    pub fn entries_from(&self, first: PartitionId) -> impl Iterator<Item = (PartitionId, &PartitionEntry)> {
        self.table.pages().starting_at(&first).map(|(partition, entry)| (*partition, entry))
    }

    /// Returns, in order, the partitions that were created or removed since an earlier copy of the map, or whose
    /// members or desired state may have changed. Without an earlier copy, returns all live partitions.
    pub fn changes_since(&self, earlier_map: Option<&PartitionMap>) -> Vec<PartitionId> {
        self.table
            .pages()
            .differences(earlier_map.map_or(&PagedMap::default(), |earlier_map| earlier_map.table.pages()))
    }

    /// Classifies a partition id as live, deleted, unknown or orphaned.
    pub fn lifecycle(&self, partition: PartitionId) -> PartitionLifecycle {
        match partition == PartitionId::CORE || self.entry(partition).is_some() {
            true => PartitionLifecycle::Live,
            false => self.ids.lifecycle_of_absent(partition),
        }
    }

    /// The lowest id that a partition can get from now on.
    pub fn next_partition_id(&self) -> PartitionId {
        self.ids.next()
    }

    /// Returns a log by its id.
    pub fn log(&self, id: LogId) -> Option<&LogInfo> {
        self.catalog.get(id)
    }

    /// Returns a log by its name.
    pub fn log_named(&self, name: &str) -> Option<&LogInfo> {
        self.catalog.get_by_name(name)
    }

    /// All logs, in the order of their names.
    pub fn logs(&self) -> impl Iterator<Item = &LogInfo> {
        self.logs_from("")
    }

    /// The logs whose names are at or after `name`, in the order of their names.
    pub(crate) fn logs_from<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a LogInfo> {
        self.catalog.iter_from(name)
    }

    /// Returns the state that a partition's leader must write into the partition's log.
    pub fn desired_state(&self, partition: PartitionId) -> Option<DesiredState> {
        self.log(self.entry(partition)?.log).map(LogInfo::desired_state)
    }

    /// Returns the partition's membership change that is in progress, if any.
    pub fn move_request(&self, partition: PartitionId) -> Option<&MoveRequest> {
        self.move_requests.get(&partition)
    }

    /// Returns the members that a partition's leader should propose next, given its committed members `current`.
    /// Returns `None` if there is no move request, or if this map records a different configuration of the partition.
    pub fn next_step(&self, partition: PartitionId, current: &Members) -> Option<Members> {
        let request = self.move_request(partition)?;
        (self.entry(partition)?.members.position == current.position)
            .then(|| current.step_towards(&request.to))
    }

    /// All membership changes that are in progress.
    pub fn move_requests(&self) -> impl Iterator<Item = (PartitionId, &MoveRequest)> {
        self.move_requests.iter().map(|(partition, request)| (*partition, request))
    }

    /// The permissions and quotas of clients.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Whether a member's replica is lost, because its data directory has been replaced by another one.
    pub fn is_lost(&self, members: &Members, node: NodeId) -> bool {
        members.contains(node) && members.directory(node) != directory_tag(self.directory(node))
    }

    /// Whether a partition feeds a state machine, and the node is known to run none for it.
    pub fn is_log_only(&self, partition: PartitionId, node: NodeId) -> bool {
        self.entry(partition).is_some_and(|entry| entry.state_machines.is_log_only(node))
    }

    /// The settings of the cluster.
    pub fn settings(&self) -> ClusterSettings {
        self.settings
    }

    /// The number of partitions, per shard, whose preferred leader is `node`.
    pub(crate) fn preferred_leader_counts(&self, node: NodeId) -> Option<&ShardCounts> {
        self.table.preferred_leader_counts(node)
    }

    /// Whether balancing is off, so that partitions move only off drained nodes.
    pub fn is_frozen(&self) -> bool {
        self.frozen
    }

    /// Whether the node is a current or desired member of any partition.
    pub fn has_replicas_on(&self, node: NodeId) -> bool {
        self.table.replica_counts(node).is_some()
            || self.move_requests.values().any(|request| request.has_desired_member(node))
    }

    /// Applies a command that has no client as its author.
    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        self.apply_as(PrincipalId::NONE, command)
    }

    /// Applies a command on behalf of the client `author`.
    pub(crate) fn apply_as(&mut self, author: PrincipalId, command: Command) -> Outcome {
        self.try_apply(author, command).unwrap_or_else(|rejected| rejected)
    }

    /// Applies a command. A rejection is returned as `Err` only so that `?` can be used; the caller treats both sides
    /// of the result alike.
    fn try_apply(&mut self, author: PrincipalId, command: Command) -> Result<Outcome, Outcome> {
        let changed = match command {
            Command::ReportMembers(reports) => {
                apply_each(reports, |(partition, members)| self.report_members(partition, members))
            }
            Command::SeedPartitionIds(random) => self.ids.seed(random),
            Command::Plan(plans) => apply_each(plans, |planned| self.start_change(planned)),
            Command::Bootstrap { log, spec, nodes } => self.create_first_log(log, spec, &nodes),
            Command::ReportCommittedState(reports) => apply_each(reports, |(partition, committed)| {
                self.report_committed_state(partition, committed)
            }),
            Command::Account { name, change } => {
                match self.access.apply_change(name, change, self.version + 1) {
                    Ok(()) => true,
                    Err(reason) => return Err(Outcome::Rejected(reason)),
                }
            }
            Command::User { name, change } => self
                .access
                .change_user(name, change, self.version + 1)
                .map(|()| true)
                .map_err(Outcome::Rejected)?,
            Command::ReportStateMachines { node, reports } => {
                apply_each(reports, |(partition, report)| self.report_state_machine(partition, node, report))
            }
            Command::ForgetStateMachine(partition) => {
                let Some(had_state_machine) =
                    self.entry(partition).map(|entry| entry.state_machines.has_state_machine)
                else {
                    return Err(Outcome::Rejected(format!("the cluster has no partition {partition}")));
                };
                self.table.update(partition, |entry| entry.state_machines = StateMachineInfo::default());
                had_state_machine
            }
            Command::RecordBackup { began_ms } => self.last_backup_ms.replace(began_ms) != Some(began_ms),
            Command::SetArchive(url) => {
                url.iter()
                    .try_for_each(|url| ArchiveBucket::check_url(url))
                    .map_err(|reason| Outcome::Rejected(reason.into()))?;
                let id = self.archive.as_ref().and_then(|bucket| bucket.id);
                std::mem::replace(&mut self.archive, url.map(|url| ArchiveBucket { url, id })) != self.archive
            }
            Command::IdentifyArchive { url, id } => {
                let bucket = self.archive.as_mut().filter(|bucket| bucket.url == url && bucket.id.is_none());
                bucket.map(|bucket| bucket.id = Some(id)).is_some()
            }
            Command::RestoreOwner { log, owner } => self.restore_owner(log, owner),
            Command::NodeLeft(node) => self.mark_left(node),
            Command::NodeJoined(node) => self.joining.remove(&node),
            Command::Admit { registration, replaces } => self.admit(registration, replaces).map(|()| true)?,
            Command::ConfirmMoves(requests) => apply_each(requests, |(partition, number)| {
                let request =
                    self.move_requests.get_mut(&partition).filter(|request| request.number == number);
                request.is_some_and(|request| !std::mem::replace(&mut request.confirmed, true))
            }),
            Command::RegisterNodes(registrations) => {
                let mut changed = false;
                for registration in registrations.into_iter().take(crate::command::ITEMS_MAX) {
                    if let Some(update) = self.registration_update(&registration) {
                        changed |= self
                            .register_node(DirectoryRegistration { registration: update, ..registration })
                            .is_ok();
                    }
                }
                changed
            }
            Command::Drain { node, drained } => self.drain(node, drained)?,
            Command::Remove { node, force } => {
                let changed =
                    self.update_node(node, |entry| (entry.leaving, entry.forced) = (true, force))?;
                self.joining.remove(&node) || changed
            }
            Command::SetMaintenance { nodes, duration_ms } => self.set_maintenance(&nodes, duration_ms)?,
            Command::CountAbsences(nodes) => self.count_absences(&nodes),
            Command::SetClusterSettings { rereplicate_after_ms, disk_high_percent } => {
                self.set_cluster_settings(rereplicate_after_ms, disk_high_percent)?
            }
            Command::RejectMove { partition, request_number, node } => {
                self.reject_move(partition, request_number, node)?
            }
            Command::SetPreferredLeaders(leaders) => apply_each(leaders, |(partition, node)| {
                self.set_entry_field(partition, node, |entry| &mut entry.preferred_leader)
            }),
            Command::ReportSizes(sizes) => apply_each(sizes, |(partition, bytes)| {
                self.set_entry_field(partition, bytes, |entry| &mut entry.bytes)
            }),
            Command::CancelMove(partition) => self.cancel_move(partition)?,
            Command::Move { partition, from, to } => self.move_replica(partition, from, to)?,
            Command::Freeze(frozen) => std::mem::replace(&mut self.frozen, frozen) != frozen,
            Command::ReportDisk { node, report } => self.report_disk(node, report),
            other => return Ok(self.apply_to_logs(author, other)),
        };
        if changed {
            self.version += 1;
        }
        Ok(Outcome::Done { version: self.version })
    }

    /// Applies a command that creates, alters or deletes a log. Any other command changes nothing.
    fn apply_to_logs(&mut self, author: PrincipalId, command: Command) -> Outcome {
        let result = match command {
            Command::CreateLog { .. }
            | Command::CreateTopic { .. }
            | Command::AlterLog { .. }
            | Command::GrowLog { .. }
                if self.ids.needs_random_start(0) =>
            {
                let reason = "the leader of the consistent core has not yet chosen the id range for this recovery epoch";
                return Outcome::NotYet(reason.into());
            }
            Command::CreateLog { .. } | Command::CreateTopic { .. } if !self.is_bootstrapped() => {
                return Outcome::NotYet("the cluster is still being bootstrapped".into());
            }
            Command::CreateLog { name, .. } if name == tidelog_types::LogName::GROUPS => {
                let reason =
                    format!("the name {name} is reserved: the first consumer group creates that log");
                Err(crate::catalog::LogRejection::BadName(reason))
            }
            Command::CreateLog { log, name, spec, placement_nodes } => {
                self.create_log(log, author, name, spec, &placement_nodes, BTreeMap::new())
            }
            Command::AlterTopic { log, expected, settings, properties } => {
                self.alter_topic(log, expected, settings, properties)
            }
            Command::CreateTopic { log, name, spec, placement_nodes, properties } => {
                self.create_log(log, author, name, spec, &placement_nodes, properties)
            }
            Command::AlterLog { log, spec, .. } | Command::GrowLog { log, spec, force: false, .. }
                if let Some(rejection) = self.stranded_state_rejection(log, spec) =>
            {
                return Outcome::LogRejected(rejection);
            }
            Command::AlterLog { log, expected, spec, placement_nodes } => {
                self.alter_log(log, author, expected, spec, &placement_nodes, BTreeMap::new())
            }
            Command::GrowLog { log, expected, spec, placement_nodes, cursors, .. } => {
                self.alter_log(log, author, expected, spec, &placement_nodes, cursors)
            }
            Command::DeleteLog { log, force } => self.delete_log(log, force),
            Command::SealLog { log } => self.seal_log(log),
            Command::NameOrphans { log, name, first, orphans } => {
                self.name_orphans(log, name, first, &orphans)
            }
            _ => return Outcome::Done { version: self.version },
        };
        self.log_outcome(result)
    }

    /// The bucket for archived records, if the cluster has one.
    pub fn archive(&self) -> Option<&ArchiveBucket> {
        self.archive.as_ref()
    }

    /// The time at which the last complete backup began, in milliseconds since the Unix epoch.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.last_backup_ms
    }

    /// Sets one field of a partition's entry. Returns whether the map changed.
    fn set_entry_field<T: PartialEq + Copy>(
        &mut self,
        partition: PartitionId,
        value: T,
        field: fn(&mut PartitionEntry) -> &mut T,
    ) -> bool {
        let mut changed = false;
        self.table.update(partition, |entry| changed = std::mem::replace(field(entry), value) != value);
        changed
    }

    /// Applies a leader's report of its partition's members. Returns whether the map changed.
    fn report_members(&mut self, partition: PartitionId, members: Members) -> bool {
        let Some(entry) = self.entry(partition) else { return false };
        let is_newer = members.position > entry.members.position
            || members.position == entry.members.position && !entry.reported;
        if !is_newer || !members.is_valid() {
            return false;
        }
        let old_members = entry.members.clone();
        let bytes = entry.bytes;
        if self.move_requests.get(&partition).is_some_and(|request| {
            request.is_ended_by(&old_members, &members)
                || self.is_unreachable(request, &old_members, &members)
        }) {
            self.move_requests.remove(&partition);
        }
        self.nodes.record_moved_bytes(&old_members, &members, bytes);
        let is_moving = self.move_requests.contains_key(&partition);
        self.table.update(partition, |entry| {
            (entry.members, entry.reported) = (members, true);
            entry.is_shrinking &= is_moving || entry.has_surplus_voters();
        });
        true
    }

    /// Whether the change of members from `previous` to `current` has dropped a lost replica that the request keeps. No
    /// step can bring that replica back, because a node only joins a partition with its current data directory.
    fn is_unreachable(&self, request: &MoveRequest, previous: &Members, current: &Members) -> bool {
        let is_dropped = |node| self.is_lost(previous, node) && !self.is_lost(current, node);
        request.to.all().any(|node| self.is_lost(&request.to, node) && is_dropped(node))
    }

    /// Applies a node's report about its state machine. Returns whether the map changed.
    fn report_state_machine(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        report: StateMachineReport,
    ) -> bool {
        let changed = self.entry(partition).is_some_and(|entry| entry.accepts_report(node, report));
        if changed {
            self.table.update(partition, |entry| {
                entry.state_machines.log_only_nodes.retain(|node| !self.departed.contains(node));
                entry.state_machines.record(node, report, &entry.members);
            });
        }
        changed
    }

    /// Starts a planned membership change, replacing any that is in progress. Returns whether the map changed.
    fn start_change(&mut self, planned: PlannedChange) -> bool {
        let PlannedChange { partition, based_on, replaces, voters, learners, reason } = planned;
        let Some(entry) = self.entry(partition) else { return false };
        let current_request_number = self.move_requests.get(&partition).map(|request| request.number);
        // The state that the plan was based on may have changed since.
        if !entry.reported
            || entry.members.position != based_on
            || current_request_number != replaces
            || self.nodes.new_host_conflict(&entry.members.voters, &voters).is_some()
        {
            return false;
        }
        let from = entry.members.clone();
        Members { voters: voters.clone(), learners: learners.clone(), ..Members::default() }.is_valid() && {
            self.insert_move_request(partition, from, (voters, learners), reason);
            true
        }
    }

    /// Stores a move request. New replicas and new voters use their node's currently admitted data directory; the other
    /// members keep theirs.
    fn insert_move_request(
        &mut self,
        partition: PartitionId,
        from: Members,
        (voters, learners): (Vec<NodeId>, Vec<NodeId>),
        reason: MoveReason,
    ) {
        let keeps_directory = |node| {
            let same_role = from.voters.contains(&node) || from.contains(node) && learners.contains(&node);
            same_role && reason != MoveReason::Replaced(node)
        };
        let directory = |node| {
            if keeps_directory(node) { from.directory(node) } else { directory_tag(self.directory(node)) }
        };
        let to = Members::new(voters, learners.clone(), directory);
        self.move_requests
            .insert(partition, MoveRequest { number: self.version + 1, from, to, reason, confirmed: false });
    }

    /// Cancels a partition's move, so that its members return to their earlier state. Returns false if no move is in
    /// progress, or if it is already cancelled.
    fn cancel_move(&mut self, partition: PartitionId) -> Result<bool, Outcome> {
        if self.entry(partition).is_none() {
            return Err(Outcome::Rejected(format!("the cluster has no partition {partition}")));
        }
        let Some(request) =
            self.move_requests.get(&partition).filter(|request| request.reason != MoveReason::Cancelled)
        else {
            return Ok(false);
        };
        if let MoveReason::Replaced(node) = request.reason {
            return Err(Outcome::Rejected(format!(
                "the move cannot be cancelled, because it rebuilds the lost replica of partition {partition} on node \
                 {node}. To remove the node for good, use `tidelog node remove {node}`"
            )));
        }
        let from = self.entry(partition).map(|entry| entry.members.clone()).unwrap_or_default();
        let confirmed = request.confirmed;
        // Keep the current voters, and drop the learners that the move has added.
        let learners = from.learners.iter().copied().filter(|node| request.from.contains(*node)).collect();
        self.insert_move_request(partition, from.clone(), (from.voters, learners), MoveReason::Cancelled);
        // A step that was already confirmed may still be taken.
        self.move_requests.entry(partition).and_modify(|request| request.confirmed = confirmed);
        Ok(true)
    }

    /// Requests the move of a replica. Returns false if the move is already requested or done, so that the command can
    /// be retried safely.
    fn move_replica(&mut self, partition: PartitionId, from: NodeId, to: NodeId) -> Result<bool, Outcome> {
        let rejected = |reason| Err(Outcome::Rejected(reason));
        let Some(entry) = self.entry(partition).cloned() else {
            return rejected(format!("the cluster has no partition {partition}"));
        };
        let request = self.move_requests.get(&partition);
        let is_moved = |voters: &[NodeId]| voters.contains(&to) && !voters.contains(&from);
        if is_moved(&request.map_or(&entry.members, |request| &request.to).voters) {
            return Ok(false);
        }
        if request.is_some() {
            return rejected(format!("partition {partition} is already being moved"));
        }
        if !entry.reported {
            return Err(Outcome::NotYet(format!(
                "the leader of partition {partition} has not reported its members yet"
            )));
        }
        if !entry.members.voters.contains(&from) {
            return rejected(format!("node {from} has no voting replica of partition {partition}"));
        }
        if entry.members.voters.contains(&to) {
            return rejected(format!("node {to} already has a replica of partition {partition}"));
        }
        if self.is_drained(to) {
            return rejected(format!("node {to} is drained, or has failed"));
        }
        if entry.state_machines.loses_state_copy(from, to) {
            return rejected(format!(
                "partition {partition} has a state machine that node {to} does not run: start the application on that \
                 node, or choose another node"
            ));
        }
        if self.nodes.is_full(to) && !entry.members.contains(to) {
            return rejected(format!("the disk of node {to} is full: free space there first"));
        }
        let is_short_of_space = self.nodes.disk(to).is_some()
            && self.disk_forecast().available_bytes(to, DiskWatermark::High) < Some(entry.bytes);
        if is_short_of_space && !entry.members.contains(to) {
            return rejected(format!(
                "partition {partition} would fill the disk of node {to} above {} %: free space there, or raise the \
                 watermark with `tidelog cluster set --disk-high`",
                self.settings.disk_high_percent
            ));
        }
        let voters =
            Vec::from_iter(entry.members.voters.iter().copied().filter(|node| *node != from).chain([to]));
        if let Some(conflict) = self.nodes.new_host_conflict(&entry.members.voters, &voters) {
            return rejected(format!(
                "partition {partition} cannot have two replicas on one host: {conflict}"
            ));
        }
        let learners = entry.members.learners.iter().copied().filter(|node| *node != to).collect();
        self.insert_move_request(partition, entry.members, (voters, learners), MoveReason::Operator);
        Ok(true)
    }
}

/// Calls `apply` for every item. Returns whether any call changed something.
fn apply_each<T>(items: Vec<T>, mut apply: impl FnMut(T) -> bool) -> bool {
    items.into_iter().fold(false, |changed, item| changed | apply(item))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index, Position};

    const PARTITION: PartitionId = PartitionId(1);

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    /// Returns the members that the configuration entry at `index` sets.
    fn members(index: u64, voters: &[u64], learners: &[u64]) -> Members {
        let position = Position::new(Index(index), Generation(2));
        Members { position, voters: nodes(voters), learners: nodes(learners), directories: vec![] }
    }

    #[test]
    fn removing_unknown_nodes_does_not_fill_map() {
        let mut map = map();
        crate::registry::tests::set_zone(&mut map, NodeId(4), "a");
        for node in (4..3 * crate::nodes::NODES_MAX as u64).map(NodeId) {
            map.apply(Command::Remove { node, force: false });
            map.apply(Command::NodeLeft(node));
            assert!(
                map.has_left(node)
                    && map.has_left(NodeId(4))
                    && map.departed.len() <= crate::nodes::NODES_MAX
            );
        }
    }

    /// Returns a map with three partitions on nodes 1 to 3, whose leaders have not reported their members yet.
    fn map() -> PartitionMap {
        PartitionMap::bootstrap(vec![nodes(&[3, 1, 2]); 3], 3)
    }

    fn report(map: &mut PartitionMap, members: Members) {
        map.apply(Command::ReportMembers(vec![(PARTITION, members)]));
    }

    /// Plans a change to `voters`, based on the configuration entry at `index`. Returns whether the map accepted it.
    fn start_change(map: &mut PartitionMap, index: u64, voters: &[u64]) -> bool {
        let based_on = Position::new(Index(index), Generation(2));
        let replaces = map.move_request(PARTITION).map(|request| request.number);
        let planned = PlannedChange {
            partition: PARTITION,
            based_on,
            replaces,
            voters: nodes(voters),
            learners: vec![],
            reason: MoveReason::Load,
        };
        let version_before = map.version();
        map.apply(Command::Plan(vec![planned]));
        map.version() > version_before
    }

    #[test]
    fn operator_move_is_validated_and_idempotent() {
        let mut map = map();
        let move_command =
            |from, to| Command::Move { partition: PARTITION, from: NodeId(from), to: NodeId(to) };
        let assert_rejected =
            |map: &mut PartitionMap, from, to, expected: &str| match map.apply(move_command(from, to)) {
                Outcome::Rejected(reason) => assert!(reason.contains(expected), "{reason}"),
                other => panic!("expected a rejection, got {other:?}"),
            };
        assert!(
            matches!(map.apply(move_command(1, 4)), Outcome::NotYet(_)),
            "the partition's leader has not reported yet"
        );
        report(&mut map, members(5, &[1, 2, 3], &[4]));
        assert_rejected(&mut map, 5, 4, "node 5 has no voting replica");
        assert_rejected(&mut map, 1, 3, "node 3 already has a replica of partition 1");
        let first_outcome = map.apply(move_command(1, 4));
        assert_eq!(map.apply(move_command(1, 4)), first_outcome, "a retry changes nothing");
        assert_rejected(&mut map, 2, 5, "is already being moved");
        let request = map.move_request(PARTITION).unwrap();
        assert_eq!((&request.to.voters, request.to.learners.len()), (&nodes(&[2, 3, 4]), 0));
        report(&mut map, members(7, &[2, 3, 4], &[]));
        assert!(map.move_request(PARTITION).is_none());
        map.apply(Command::Drain { node: NodeId(1), drained: true });
        assert_rejected(&mut map, 2, 1, "node 1 is drained");
        let unknown = Command::Move { partition: PartitionId(99), from: NodeId(1), to: NodeId(4) };
        assert_eq!(map.apply(unknown), Outcome::Rejected("the cluster has no partition 99".into()));
    }

    #[test]
    fn stale_report_changes_nothing() {
        let mut map = map();
        assert_eq!(map.entry(PARTITION).unwrap().members.voters, nodes(&[1, 2, 3]));
        report(&mut map, members(7, &[1, 2, 4], &[]));
        let version = map.version();
        report(&mut map, members(5, &[1, 2, 3], &[4]));
        report(&mut map, members(7, &[1, 2, 3], &[4]));
        report(&mut map, members(9, &[], &[4]));
        assert_eq!(
            (map.entry(PARTITION).unwrap().members.clone(), map.version()),
            (members(7, &[1, 2, 4], &[]), version)
        );
    }

    #[test]
    fn move_request_ends_when_report_shows_target_members() {
        let mut map = map();
        assert!(!start_change(&mut map, 0, &[1, 2, 4]), "nobody has reported the members yet");
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(!start_change(&mut map, 4, &[1, 2, 4]), "the plan is based on a different configuration");
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        report(&mut map, members(6, &[1, 2, 3], &[4]));
        assert!(map.move_request(PARTITION).is_some(), "this is only an intermediate step");
        report(&mut map, members(8, &[1, 2, 4], &[]));
        assert!(map.move_request(PARTITION).is_none() && map.has_replicas_on(NodeId(4)));
    }

    #[test]
    fn cancelled_move_restores_original_members() {
        let mut map = map();
        report(&mut map, members(5, &[1, 2, 3], &[]));
        let cancel_unknown = Command::CancelMove(PartitionId(99));
        let unchanged = Outcome::Done { version: map.version() };
        assert_eq!(map.apply(cancel_unknown), Outcome::Rejected("the cluster has no partition 99".into()));
        assert_eq!(
            map.apply(Command::CancelMove(PARTITION)),
            unchanged,
            "the partition is not moving, so nothing changes"
        );
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        report(&mut map, members(6, &[1, 2, 3], &[4]));
        let cancelled = map.apply(Command::CancelMove(PARTITION));
        assert_eq!(cancelled, Outcome::Done { version: map.version() });
        assert_eq!(map.apply(Command::CancelMove(PARTITION)), cancelled, "a retry changes nothing");
        let request = map.move_request(PARTITION).unwrap();
        assert_eq!((&request.to.voters, &request.to.learners), (&nodes(&[1, 2, 3]), &vec![]));
        report(&mut map, members(7, &[1, 2, 3], &[]));
        assert!(map.move_request(PARTITION).is_none());
    }

    /// Regression: the voters equalled the move request's initial ones, so a leader with a stale map restarted the
    /// move.
    #[test]
    fn leader_with_stale_map_takes_no_step() {
        let mut map = map();
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        assert!(map.next_step(PARTITION, &members(5, &[1, 2, 3], &[])).is_some());
        for later in [members(6, &[1, 2, 3], &[4]), members(7, &[1, 2, 3], &[]), members(9, &[1, 2, 5], &[])]
        {
            assert_eq!(map.next_step(PARTITION, &later), None, "{later:?}");
        }
    }

    #[test]
    fn cancelled_move_is_not_confirmed() {
        for cancels in [false, true] {
            let mut map = map();
            report(&mut map, members(5, &[1, 2, 3], &[]));
            assert!(start_change(&mut map, 5, &[1, 2, 4]));
            let number = map.move_request(PARTITION).unwrap().number;
            if cancels {
                map.apply(Command::CancelMove(PARTITION));
            }
            map.apply(Command::ConfirmMoves(vec![(PARTITION, number)]));
            assert_eq!(map.move_request(PARTITION).unwrap().confirmed, !cancels);
        }
    }

    /// A leader with a stale map must not find the configuration that a cancelled move request was based on, or it
    /// would resume the move.
    #[test]
    fn cancelled_move_ends_only_with_new_configuration() {
        let mut map = map();
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        map.apply(Command::CancelMove(PARTITION));
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(map.move_request(PARTITION).is_some());
        report(&mut map, members(6, &[1, 2, 3], &[]));
        assert!(map.move_request(PARTITION).is_none());
    }

    /// Regression: the leader added the learner again with its new directory, and then repeated that step forever.
    #[test]
    fn move_ends_when_lost_learner_that_it_keeps_is_removed() {
        let mut map = map();
        map.apply(crate::registry::tests::admission(&map, NodeId(3), None));
        map.apply(crate::registry::tests::admission(&map, NodeId(3), Some(33)));
        report(&mut map, members(5, &[1, 2], &[3]));
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        map.apply(Command::CancelMove(PARTITION));
        assert!(map.is_lost(&map.move_request(PARTITION).unwrap().to, NodeId(3)));
        report(&mut map, members(6, &[1, 2], &[3, 4]));
        assert!(map.move_request(PARTITION).is_some(), "the lost learner is still a member");
        report(&mut map, members(7, &[1, 2], &[4]));
        assert!(map.move_request(PARTITION).is_none());
    }

    #[test]
    fn removed_node_leaves_once_it_has_no_replicas() {
        let mut map = map();
        assert!(matches!(map.apply(Command::NodeLeft(NodeId(9))), Outcome::Done { version: 0 }));
        map.apply(Command::Remove { node: NodeId(3), force: false });
        assert!(map.is_drained(NodeId(3)));
        map.apply(Command::NodeLeft(NodeId(3)));
        assert!(!map.has_left(NodeId(3)), "the node still has replicas");
        for partition in (0..3).map(PartitionId) {
            map.apply(Command::ReportMembers(vec![(partition, members(9, &[1, 2, 4], &[]))]));
        }
        map.apply(Command::NodeLeft(NodeId(3)));
        assert!(map.has_left(NodeId(3)) && map.nodes().get(NodeId(3)).is_none());
        map.apply(crate::registry::tests::admission(&map, NodeId(3), None));
        assert!(!map.has_left(NodeId(3)) && map.joining().eq([NodeId(3)]));
    }

    #[test]
    fn ending_drain_cancels_removal() {
        let mut map = map();
        map.apply(Command::Remove { node: NodeId(3), force: false });
        map.apply(Command::Drain { node: NodeId(3), drained: false });
        assert!(map.nodes().get(NodeId(3)).is_none(), "the node's entry is empty, so it is dropped");
        assert!(matches!(map.apply(Command::Remove { node: NodeId(0), force: false }), Outcome::Rejected(_)));
    }
}
