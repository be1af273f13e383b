//! The partition map, with the catalog of logs.
//!
//! A partition's log determines its *current* members. The map has a copy of them, as reported by the partition's
//! leader, and its [`Order`]s give the *desired* members. An order ends when a report shows that it was carried out, or
//! that something else has changed the members.
//!
//! Reports are ordered by the position of their configuration entry, so a late one changes nothing.

mod logs;
mod nodes;
mod recovered;

use crate::access::Access;
use crate::catalog::{Catalog, Goal, LogInfo, LogState};
use crate::command::{Command, Outcome};
use crate::disks::{DiskForecast, DiskMark};
use crate::forecast::Forecast;
use crate::healing::ClusterSettings;
use crate::ids::{IdSource, PartitionIds, PartitionLifecycle};
use crate::loads::ShardCounts;
use crate::machines::{MachineReport, Machines};
use crate::nodes::{NodeEntry, NodeTable};
use crate::order::{Order, Reason};
use crate::pages::PagedMap;
use crate::plan::PlannedChange;
use crate::query::{NodeView, PartitionView};
use crate::register::{DirectoryStatement, Register};
use crate::table::{PartitionEntry, PartitionTable};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::limits::{LEARNERS_MAX, PARTITIONS_MAX, VOTERS_MAX};
use tidelog_types::{Incarnation, LogId, LogName, NodeId, PartitionId, Position, PrincipalId};

/// The number of versions and of ids that are left out behind skipped entries.
const SKIPPED_GAP: u64 = 1 << 32;

/// The members of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// The configuration entry that set these members, or [`Position::ZERO`] for the initial members.
    pub at: Position,
    /// The voters, in ascending order.
    pub voters: Vec<NodeId>,
    /// The learners, in ascending order.
    pub learners: Vec<NodeId>,
    /// The members on data directories that were admitted after bootstrap, in ascending order. Each has the
    /// [`tag`](directory_tag) of its directory.
    pub directories: Vec<(NodeId, u32)>,
}

/// Returns a number that distinguishes the data directories of a node, or 0 for its directory at bootstrap. Clients see
/// the number, so it is not the whole incarnation.
pub fn directory_tag(directory: Option<Incarnation>) -> u32 {
    // The truncation is intended.
    directory.map_or(0, |directory| (directory.0 as u32).max(1))
}

impl Members {
    /// Members without a position, from lists in any order. `directory` gives the tag of each one's data directory.
    pub fn new(
        mut voters: Vec<NodeId>,
        mut learners: Vec<NodeId>,
        directory: impl Fn(NodeId) -> u32,
    ) -> Members {
        voters.sort_unstable();
        learners.sort_unstable();
        let tagged = voters.iter().chain(&learners).map(|node| (*node, directory(*node)));
        let mut directories: Vec<(NodeId, u32)> = tagged.filter(|(_, tag)| *tag != 0).collect();
        directories.sort_unstable();
        Members { at: Position::ZERO, voters, learners, directories }
    }

    /// The voters, and then the learners.
    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// The tag of a member's data directory.
    pub fn directory(&self, node: NodeId) -> u32 {
        self.directories.iter().find(|(of, _)| *of == node).map_or(0, |(_, tag)| *tag)
    }

    /// Whether these are the same members, whatever entry made them so.
    pub fn are_same(&self, other: &Members) -> bool {
        (&self.voters, &self.learners, &self.directories)
            == (&other.voters, &other.learners, &other.directories)
    }

    /// Whether the node is a voter or a learner.
    pub fn has(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// Whether these are valid members of a partition.
    fn are_possible(&self) -> bool {
        let sorted = |nodes: &[NodeId]| nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
        (1..=VOTERS_MAX).contains(&self.voters.len())
            && self.learners.len() <= LEARNERS_MAX
            && sorted(&self.voters)
            && sorted(&self.learners)
            && !self.learners.iter().any(|node| self.voters.contains(node))
            && self.directories.is_sorted_by(|a, b| a.0 < b.0)
            && self.directories.iter().all(|(node, tag)| self.has(*node) && *tag != 0)
    }
}

/// The partition map, with the catalog of logs, and the entries and the register of the nodes. A copy is cheap: it shares
/// the logs and the partitions with the original.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionMap {
    /// Rises with every change.
    version: u64,
    /// The number of replicas in [`Command::Bootstrap`], or 0 before that command.
    replication: u32,
    /// A snapshot has the partitions in parts of their own.
    #[serde(skip)]
    table: PartitionTable,
    catalog: Catalog,
    ids: IdSource,
    orders: BTreeMap<PartitionId, Order>,
    /// No entry is the default.
    nodes: NodeTable,
    register: Register,
    /// Nodes that were admitted, and are no members of the core yet.
    joining: BTreeSet<NodeId>,
    /// Nodes that have left the cluster.
    gone: BTreeSet<NodeId>,
    /// Partitions move only off nodes that are drained.
    frozen: bool,
    settings: ClusterSettings,
    access: Access,
    last_backup_ms: Option<u64>,
}

impl PartitionMap {
    /// See [`crate::Core::bootstrap`].
    pub(crate) fn bootstrap(
        placement: impl IntoIterator<Item = Vec<NodeId>>,
        replication: usize,
    ) -> PartitionMap {
        let (mut table, mut catalog) = (PartitionTable::default(), Catalog::default());
        let mut count = 0;
        for voters in placement {
            let initial = voters.into_iter().map(|node| (node, Incarnation(0))).collect();
            let (replicas, reported) = (u32::try_from(replication).unwrap_or(u32::MAX), replication == 1);
            let held = PartitionEntry {
                replicas,
                reported,
                pending: false,
                ..PartitionEntry::new(LogId(0), count, 0, initial)
            };
            table.insert(PartitionId(count.into()), held);
            count += 1;
        }
        let replication = u32::try_from(replication).unwrap_or(u32::MAX);
        if count > 0 {
            let mut partitions = PartitionIds::default();
            partitions.push(PartitionId(0), count);
            let log = LogInfo::new(LogId(0), LogName::DEFAULT.into(), PrincipalId::NONE, 0, replication);
            catalog.put(LogInfo { state: LogState::Live, partitions, ..log });
        }
        let mut ids = IdSource::default();
        ids.take(count);
        ids.rise_above(PARTITIONS_MAX);
        PartitionMap { replication, table, catalog, ids, ..PartitionMap::default() }
    }

    /// The partitions and the logs, for a snapshot.
    pub(crate) fn pages(&self) -> (&PagedMap<PartitionEntry, PartitionId>, &PagedMap<LogInfo, LogId>) {
        (self.table.pages(), self.catalog.pages())
    }

    /// Takes the partitions and the logs of a snapshot.
    pub(crate) fn restore(
        &mut self,
        partitions: PagedMap<PartitionEntry, PartitionId>,
        logs: PagedMap<LogInfo, LogId>,
    ) {
        self.count_by_shard(partitions);
        self.catalog.restore(logs);
    }

    /// Builds the table of these partitions for the shards that the nodes have now.
    fn count_by_shard(&mut self, partitions: PagedMap<PartitionEntry, PartitionId>) {
        self.table =
            PartitionTable::of(partitions, self.nodes.iter().map(|(node, entry)| (node, entry.site.shards)));
    }

    /// Rebuilds a map from the answers in `told`. In it, every node is on its first data directory.
    pub(crate) fn of(told: &Forecast) -> PartitionMap {
        let plain = |members: &Members| Members { directories: Vec::new(), ..members.clone() };
        let order = |order: &Order| Order { from: plain(&order.from), to: plain(&order.to), ..*order };
        let entry = |&NodeView { node, ref site, drained, leaves, standing, disk }: &NodeView| {
            (node, NodeEntry { site: site.clone(), drained, leaves, forced: false, standing, disk })
        };
        let views = || told.partitions.iter();
        let mut map = PartitionMap {
            orders: views().filter_map(|view| Some((view.partition, order(view.order.as_ref()?)))).collect(),
            nodes: told.nodes.iter().map(entry).collect(),
            frozen: told.frozen,
            settings: told.settings,
            ..PartitionMap::default()
        };
        map.count_by_shard(PagedMap::default());
        for view @ &PartitionView { partition, reported, replicas, preferred, bytes, .. } in views() {
            let (members, machines) = (plain(&view.members), view.machines.clone());
            let rest = PartitionEntry::default();
            map.table.insert(
                partition,
                PartitionEntry { members, reported, replicas, machines, preferred, bytes, ..rest },
            );
        }
        map
    }

    /// The map's version, which rises with every change. It is not an index of the core's log.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The era of the core in which this copy was made.
    pub fn era(&self) -> tidelog_types::Era {
        crate::leases::era_of(self.version)
    }

    /// Raises the version and the next id to `floor`, because lower ones may have been given out in maps that are lost.
    pub(crate) fn rise_above(&mut self, floor: u64) {
        self.version = self.version.max(floor);
        self.ids.rise_above(floor);
    }

    /// Whether a leader of this generation must append a [`Command::Draw`] before partitions can be placed.
    pub fn needs_random_start(&self, generation: tidelog_types::Generation) -> bool {
        self.ids.needs_random_start(crate::leases::floor(generation))
    }

    /// Leaves out the versions and the ids that a node may have given out by applying entries that were skipped.
    pub(crate) fn pass_skipped(&mut self) {
        self.version = self.version.saturating_add(SKIPPED_GAP);
        self.ids.skip(SKIPPED_GAP);
    }

    /// The number of live partitions of all logs. The core itself is not among them.
    pub fn partitions(&self) -> usize {
        self.table.len()
    }

    /// Whether [`Command::Bootstrap`] was applied. Until then the map says nothing about any log.
    pub fn is_bootstrapped(&self) -> bool {
        self.replication > 0
    }

    /// The number of partitions whose ids begin at 0. All other ids are at least [`PARTITIONS_MAX`].
    pub fn first_partitions(&self) -> u64 {
        self.ids.first_count()
    }

    /// The number of replicas with which the first log began. Each partition has [its own](PartitionEntry::replicas).
    pub fn replication(&self) -> usize {
        self.replication as usize
    }

    /// Returns a partition's entry, or `None` if there is no such partition.
    pub fn held(&self, partition: PartitionId) -> Option<&PartitionEntry> {
        self.table.pages().get(&partition)
    }

    /// All partitions, in order.
    pub fn all(&self) -> impl Iterator<Item = (PartitionId, &PartitionEntry)> {
        self.from(PartitionId(0))
    }

    /// The partitions from this id on, in order.
    pub fn from(&self, first: PartitionId) -> impl Iterator<Item = (PartitionId, &PartitionEntry)> {
        self.table.pages().starting_at(&first).map(|(partition, held)| (*partition, held))
    }

    /// Returns the partitions that were created or forgotten since an earlier copy of the map, or whose members or goal
    /// may have changed, in order. Without an earlier copy, these are all live partitions.
    pub fn changes_since(&self, before: Option<&PartitionMap>) -> Vec<PartitionId> {
        self.table.pages().differences(before.map_or(&PagedMap::default(), |before| before.table.pages()))
    }

    /// Judges a partition's id.
    pub fn lifecycle(&self, partition: PartitionId) -> PartitionLifecycle {
        match partition == PartitionId::CORE || self.held(partition).is_some() {
            true => PartitionLifecycle::Live,
            false => self.ids.lifecycle_of_absent(partition),
        }
    }

    /// Returns a log by its id.
    pub fn log(&self, id: LogId) -> Option<&LogInfo> {
        self.catalog.get(id)
    }

    /// Returns a log by its name.
    pub fn log_named(&self, name: &str) -> Option<&LogInfo> {
        self.catalog.named(name)
    }

    /// All logs, in the order of their names.
    pub fn logs(&self) -> impl Iterator<Item = &LogInfo> {
        self.logs_from("")
    }

    /// The logs from this name on, in the order of their names.
    pub(crate) fn logs_from<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a LogInfo> {
        self.catalog.from(name)
    }

    /// Returns the state that a partition's leader is to write into its log.
    pub fn goal(&self, partition: PartitionId) -> Option<Goal> {
        self.log(self.held(partition)?.log).map(LogInfo::goal)
    }

    /// The change of a partition's members that is under way.
    pub fn order(&self, partition: PartitionId) -> Option<&Order> {
        self.orders.get(&partition)
    }

    /// Returns the members that a partition's leader should propose next, given its committed members `now`. Returns
    /// `None` if there is no order, or if this map has another configuration of the partition.
    pub fn next_step(&self, partition: PartitionId, now: &Members) -> Option<Members> {
        let order = self.order(partition)?;
        (self.held(partition)?.members.at == now.at).then(|| now.step_towards(&order.to))
    }

    /// All changes that are under way.
    pub fn orders(&self) -> impl Iterator<Item = (PartitionId, &Order)> {
        self.orders.iter().map(|(partition, order)| (*partition, order))
    }

    /// The rights and quotas of clients.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Whether a member is on a data directory that another one has replaced.
    pub fn is_lost(&self, members: &Members, node: NodeId) -> bool {
        members.has(node) && members.directory(node) != directory_tag(self.directory(node))
    }

    /// Whether a partition feeds a state machine, and the node is known to run none for it.
    pub fn is_plain(&self, partition: PartitionId, node: NodeId) -> bool {
        self.held(partition).is_some_and(|held| held.machines.is_plain(node))
    }

    /// The settings of the cluster.
    pub fn settings(&self) -> ClusterSettings {
        self.settings
    }

    /// The partitions that prefer a node as their leader.
    pub(crate) fn preferences(&self, node: NodeId) -> Option<&ShardCounts> {
        self.table.preferences(node)
    }

    /// Whether partitions move only off drained nodes.
    pub fn is_frozen(&self) -> bool {
        self.frozen
    }

    /// Whether the node is a current or desired member of any partition.
    pub fn holds(&self, node: NodeId) -> bool {
        self.table.replicas(node).is_some() || self.orders.values().any(|order| order.names(node))
    }

    /// Carries out a command.
    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        self.apply_as(PrincipalId::NONE, command)
    }

    /// Carries out the command of a client.
    pub(crate) fn apply_as(&mut self, by: PrincipalId, command: Command) -> Outcome {
        self.try_apply(by, command).unwrap_or_else(|refused| refused)
    }

    fn try_apply(&mut self, by: PrincipalId, command: Command) -> Result<Outcome, Outcome> {
        let changed = match command {
            Command::Report(reports) => {
                change_each(reports, |(partition, members)| self.report(partition, members))
            }
            Command::Draw(random) => self.ids.draw(random),
            Command::CreateLog { .. }
            | Command::CreateTopic { .. }
            | Command::AlterLog { .. }
            | Command::GrowLog { .. }
                if self.ids.needs_random_start(0) =>
            {
                return Err(Outcome::NotYet("the core's leader has yet to draw the ids of this era".into()));
            }
            Command::Plan(plans) => change_each(plans, |planned| self.start_change(planned)),
            Command::Bootstrap { log, spec, nodes } => self.create_first_log(log, spec, &nodes),
            Command::CreateLog { .. } | Command::CreateTopic { .. } if !self.is_bootstrapped() => {
                return Err(Outcome::NotYet("the cluster is still being bootstrapped".into()));
            }
            Command::CreateLog { name, .. } if name == tidelog_types::LogName::GROUPS => {
                let why = format!("the name {name} is reserved: the first consumer group creates that log");
                return Ok(self.outcome(Err(crate::catalog::LogRefusal::BadName(why))));
            }
            Command::CreateLog { log, name, spec, sites } => {
                let created = self.create_log(log, by, name, spec, &sites, BTreeMap::new());
                return Ok(self.outcome(created));
            }
            Command::AlterTopic { log, expected, settings, properties } => {
                let altered = self.alter_topic(log, expected, settings, properties);
                return Ok(self.outcome(altered));
            }
            Command::CreateTopic { log, name, spec, sites, properties } => {
                let created = self.create_log(log, by, name, spec, &sites, properties);
                return Ok(self.outcome(created));
            }
            Command::AlterLog { log, expected, spec, sites } => {
                let altered = self.alter_log(log, by, expected, spec, &sites, BTreeMap::new());
                return Ok(self.outcome(altered));
            }
            Command::GrowLog { log, expected, spec, sites, cursors } => {
                let altered = self.alter_log(log, by, expected, spec, &sites, cursors);
                return Ok(self.outcome(altered));
            }
            Command::DeleteLog { log, force } => {
                let deleted = self.delete_log(log, force);
                return Ok(self.outcome(deleted));
            }
            Command::SealLog { log } => {
                let sealed = self.seal_log(log);
                return Ok(self.outcome(sealed));
            }
            Command::NameOrphans { log, name, first, orphans } => {
                let named = self.name_orphans(log, name, first, &orphans);
                return Ok(self.outcome(named));
            }
            Command::Attained(reports) => {
                change_each(reports, |(partition, attained)| self.report_attained(partition, attained))
            }
            Command::Account { name, change } => match self.access.change(name, change, self.version + 1) {
                Ok(()) => true,
                Err(why) => return Err(Outcome::Refused(why)),
            },
            Command::ReportMachines { node, reports } => {
                change_each(reports, |(partition, report)| self.note_machine(partition, node, report))
            }
            Command::ForgetState(partition) => {
                let Some(fed) = self.held(partition).map(|held| held.machines.fed) else {
                    return Err(Outcome::Refused(format!("the cluster has no partition {partition}")));
                };
                self.table.change(partition, |held| held.machines = Machines::default());
                fed
            }
            Command::BackedUp { began_ms } => self.last_backup_ms.replace(began_ms) != Some(began_ms),
            Command::RestoreOwner { log, owner } => self.restore_owner(log, owner),
            Command::Left(node) => self.leave(node),
            Command::Joined(node) => self.joining.remove(&node),
            Command::Admit { stated, replaces } => self.admit(stated, replaces).map(|()| true)?,
            Command::Confirm(orders) => change_each(orders, |(partition, number)| {
                let order = self.orders.get_mut(&partition).filter(|order| order.number == number);
                order.is_some_and(|order| !std::mem::replace(&mut order.confirmed, true))
            }),
            Command::Record(all) => {
                let mut changed = false;
                for stated in all.into_iter().take(crate::command::ITEMS_MAX) {
                    if let Some(statement) = self.news(&stated) {
                        changed |= self.record(DirectoryStatement { statement, ..stated }).is_ok();
                    }
                }
                changed
            }
            Command::Drain { node, drained } => self.drain(node, drained)?,
            Command::Remove { node, force } => {
                let changed = self.mark(node, |entry| (entry.leaves, entry.forced) = (true, force))?;
                self.joining.remove(&node) || changed
            }
            Command::Maintain { nodes, time_ms } => self.maintain(&nodes, time_ms)?,
            Command::Absent(nodes) => self.count_absences(&nodes),
            Command::Set { heal_after_ms, disk_high_percent } => {
                self.set(heal_after_ms, disk_high_percent)?
            }
            Command::Refuse { partition, order, node } => self.refuse(partition, order, node)?,
            Command::Prefer(leaders) => change_each(leaders, |(partition, node)| {
                self.change_entry(partition, node, |held| &mut held.preferred)
            }),
            Command::ReportSizes(sizes) => change_each(sizes, |(partition, bytes)| {
                self.change_entry(partition, bytes, |held| &mut held.bytes)
            }),
            Command::Cancel(partition) => self.cancel(partition)?,
            Command::Move { partition, from, to } => self.move_replica(partition, from, to)?,
            Command::Freeze(frozen) => std::mem::replace(&mut self.frozen, frozen) != frozen,
            Command::ReportDisk { node, report } => self.report_disk(node, report),
            _ => false, // not a command for the map
        };
        if changed {
            self.version += 1;
        }
        Ok(Outcome::Done { version: self.version })
    }

    /// The time at which the last complete backup began, in ms since 1970.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.last_backup_ms
    }

    /// Sets one field of a partition's entry. Returns whether the map changed.
    fn change_entry<T: PartialEq + Copy>(
        &mut self,
        partition: PartitionId,
        value: T,
        field: fn(&mut PartitionEntry) -> &mut T,
    ) -> bool {
        let mut changed = false;
        self.table.change(partition, |held| changed = std::mem::replace(field(held), value) != value);
        changed
    }

    /// Applies a leader's report of its partition's members. Returns whether the map changed.
    fn report(&mut self, partition: PartitionId, members: Members) -> bool {
        let Some(held) = self.held(partition) else { return false };
        let newer = members.at > held.members.at || members.at == held.members.at && !held.reported;
        if !newer || !members.are_possible() {
            return false;
        }
        let (before, bytes) = (held.members.clone(), held.bytes);
        if self.orders.get(&partition).is_some_and(|order| order.ends(&before, &members)) {
            self.orders.remove(&partition);
        }
        self.nodes.count_moved(&before, &members, bytes);
        let moves = self.orders.contains_key(&partition);
        self.table.change(partition, |held| {
            (held.members, held.reported) = (members, true);
            held.shrinks &= moves || held.has_spare_voters();
        });
        true
    }

    /// Applies a node's report about its state machine. Returns whether the map changed.
    fn note_machine(&mut self, partition: PartitionId, node: NodeId, report: MachineReport) -> bool {
        let counts = self.held(partition).is_some_and(|held| held.takes(node, report));
        if counts {
            self.table.change(partition, |held| {
                held.machines.plain.retain(|node| !self.gone.contains(node));
                held.machines.note(node, report);
            });
        }
        counts
    }

    /// Starts a planned membership change, replacing any that is in progress. Returns whether the map changed.
    fn start_change(&mut self, planned: PlannedChange) -> bool {
        let PlannedChange { partition, after, replaces, voters, learners, reason } = planned;
        let Some(held) = self.held(partition) else { return false };
        let before = self.orders.get(&partition).map(|order| order.number);
        // The state that the plan was based on may have changed since.
        if !held.reported
            || held.members.at != after
            || before != replaces
            || self.nodes.new_host_mates(&held.members.voters, &voters).is_some()
        {
            return false;
        }
        let from = held.members.clone();
        Members { voters: voters.clone(), learners: learners.clone(), ..Members::default() }.are_possible()
            && {
                self.begin(partition, from, (voters, learners), reason);
                true
            }
    }

    /// Stores an order. New replicas and new voters are on the admitted data directories; the other members keep theirs.
    fn begin(
        &mut self,
        partition: PartitionId,
        from: Members,
        (voters, learners): (Vec<NodeId>, Vec<NodeId>),
        reason: Reason,
    ) {
        let keeps = |node| {
            let same_role = from.voters.contains(&node) || from.has(node) && learners.contains(&node);
            same_role && reason != Reason::Replaced(node)
        };
        let directory =
            |node| if keeps(node) { from.directory(node) } else { directory_tag(self.directory(node)) };
        let to = Members::new(voters, learners.clone(), directory);
        self.orders.insert(partition, Order { number: self.version + 1, from, to, reason, confirmed: false });
    }

    /// Cancels a partition's change, so that its members return to their earlier state. Returns false if no change is
    /// in progress, or if it is already cancelled.
    fn cancel(&mut self, partition: PartitionId) -> Result<bool, Outcome> {
        if self.held(partition).is_none() {
            return Err(Outcome::Refused(format!("the cluster has no partition {partition}")));
        }
        let Some(order) = self.orders.get(&partition).filter(|order| order.reason != Reason::Cancelled)
        else {
            return Ok(false);
        };
        if let Reason::Replaced(node) = order.reason {
            return Err(Outcome::Refused(format!(
                "partition {partition} gets its lost replica on node {node} back. To give the node up, use `tidelog member remove {node}`"
            )));
        }
        let (from, confirmed) =
            (self.held(partition).map(|held| held.members.clone()).unwrap_or_default(), order.confirmed);
        let learners = from.learners.iter().copied().filter(|node| order.from.has(*node)).collect();
        self.begin(partition, from.clone(), (from.voters, learners), Reason::Cancelled);
        // A step that was already confirmed may still be taken.
        self.orders.entry(partition).and_modify(|order| order.confirmed = confirmed);
        Ok(true)
    }

    /// Orders the move of a replica. Returns false if it is already ordered or done, so that the command can be retried
    /// safely.
    fn move_replica(&mut self, partition: PartitionId, from: NodeId, to: NodeId) -> Result<bool, Outcome> {
        let refused = |why| Err(Outcome::Refused(why));
        let Some(held) = self.held(partition).cloned() else {
            return refused(format!("the cluster has no partition {partition}"));
        };
        let order = self.orders.get(&partition);
        let is_there = |voters: &[NodeId]| voters.contains(&to) && !voters.contains(&from);
        if is_there(&order.map_or(&held.members, |order| &order.to).voters) {
            return Ok(false);
        }
        if order.is_some() {
            return refused(format!("partition {partition} moves already"));
        }
        if !held.reported {
            return Err(Outcome::NotYet(format!(
                "the leader of partition {partition} has yet to say who its members are"
            )));
        }
        if !held.members.voters.contains(&from) {
            return refused(format!("node {from} has no replica of partition {partition} that votes"));
        }
        if held.members.voters.contains(&to) {
            return refused(format!("node {to} has a replica of partition {partition} already"));
        }
        if self.is_drained(to) {
            return refused(format!("node {to} is drained, or has failed"));
        }
        if held.machines.is_loss(from, to) {
            return refused(format!(
                "partition {partition} feeds a state machine, and node {to} runs none for it: start the program that has it there, or choose another node"
            ));
        }
        if self.nodes.is_full(to) && !held.members.has(to) {
            return refused(format!("the disk of node {to} is full: free space there first"));
        }
        let lacks_room = self.nodes.disk(to).is_some()
            && DiskForecast::of(self).left(to, DiskMark::High) < Some(held.bytes);
        if lacks_room && !held.members.has(to) {
            return refused(format!(
                "partition {partition} would fill the disk of node {to} above {} %: free space there, or raise the mark with `tidelog cluster set --disk-high`",
                self.settings.disk_high_percent
            ));
        }
        let voters =
            Vec::from_iter(held.members.voters.iter().copied().filter(|node| *node != from).chain([to]));
        if let Some(mates) = self.nodes.new_host_mates(&held.members.voters, &voters) {
            return refused(format!("partition {partition} cannot have both: {mates}"));
        }
        let learners = held.members.learners.iter().copied().filter(|node| *node != to).collect();
        self.begin(partition, held.members, (voters, learners), Reason::Operator);
        Ok(true)
    }
}

/// Calls `change` for every item. Returns whether any call has changed something.
fn change_each<T>(items: Vec<T>, mut change: impl FnMut(T) -> bool) -> bool {
    items.into_iter().fold(false, |changed, item| changed | change(item))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{Generation, Index};

    const P: PartitionId = PartitionId(1);

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn members(index: u64, voters: &[u64], learners: &[u64]) -> Members {
        let at = Position::new(Index(index), Generation(2));
        Members { at, voters: nodes(voters), learners: nodes(learners), directories: vec![] }
    }

    #[test]
    fn removals_of_unknown_ids_do_not_fill_the_map() {
        let mut map = map();
        crate::register::tests::set_zone(&mut map, NodeId(4), "a");
        for node in (4..3 * crate::nodes::NODES_MAX as u64).map(NodeId) {
            map.apply(Command::Remove { node, force: false });
            map.apply(Command::Left(node));
            assert!(map.is_gone(node) && map.is_gone(NodeId(4)) && map.gone.len() <= crate::nodes::NODES_MAX);
        }
    }

    fn map() -> PartitionMap {
        PartitionMap::bootstrap(vec![nodes(&[3, 1, 2]); 3], 3)
    }

    fn report(map: &mut PartitionMap, members: Members) {
        map.apply(Command::Report(vec![(P, members)]));
    }

    fn start_change(map: &mut PartitionMap, index: u64, voters: &[u64]) -> bool {
        let after = Position::new(Index(index), Generation(2));
        let replaces = map.order(P).map(|order| order.number);
        let planned = PlannedChange {
            partition: P,
            after,
            replaces,
            voters: nodes(voters),
            learners: vec![],
            reason: Reason::Load,
        };
        let before = map.version();
        map.apply(Command::Plan(vec![planned]));
        map.version() > before
    }

    #[test]
    fn an_operator_moves_a_replica() {
        let mut map = map();
        let order = |from, to| Command::Move { partition: P, from: NodeId(from), to: NodeId(to) };
        let refused = |map: &mut PartitionMap, from, to, expected: &str| match map.apply(order(from, to)) {
            Outcome::Refused(why) => assert!(why.contains(expected), "{why}"),
            done => panic!("{done:?}"),
        };
        assert!(matches!(map.apply(order(1, 4)), Outcome::NotYet(_)), "its leader has told nothing");
        report(&mut map, members(5, &[1, 2, 3], &[4]));
        refused(&mut map, 5, 4, "node 5 has no replica");
        refused(&mut map, 1, 3, "node 3 has a replica of partition 1 already");
        let done = map.apply(order(1, 4));
        assert_eq!(map.apply(order(1, 4)), done, "given again, it changes nothing");
        refused(&mut map, 2, 5, "moves already");
        let moves = map.order(P).unwrap();
        assert_eq!((&moves.to.voters, moves.to.learners.len()), (&nodes(&[2, 3, 4]), 0));
        report(&mut map, members(7, &[2, 3, 4], &[]));
        assert!(map.order(P).is_none());
        map.apply(Command::Drain { node: NodeId(1), drained: true });
        refused(&mut map, 2, 1, "node 1 is drained");
        let unknown = Command::Move { partition: PartitionId(99), from: NodeId(1), to: NodeId(4) };
        assert_eq!(map.apply(unknown), Outcome::Refused("the cluster has no partition 99".into()));
    }

    #[test]
    fn a_late_report_changes_nothing() {
        let mut map = map();
        assert_eq!(map.held(P).unwrap().members.voters, nodes(&[1, 2, 3]));
        report(&mut map, members(7, &[1, 2, 4], &[]));
        let version = map.version();
        report(&mut map, members(5, &[1, 2, 3], &[4]));
        report(&mut map, members(7, &[1, 2, 3], &[4]));
        report(&mut map, members(9, &[], &[4]));
        assert_eq!(
            (map.held(P).unwrap().members.clone(), map.version()),
            (members(7, &[1, 2, 4], &[]), version)
        );
    }

    #[test]
    fn an_order_ends_with_the_report_that_shows_it() {
        let mut map = map();
        assert!(!start_change(&mut map, 0, &[1, 2, 4]), "nobody has reported the members yet");
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(!start_change(&mut map, 4, &[1, 2, 4]), "the members are others than those of the plan");
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        report(&mut map, members(6, &[1, 2, 3], &[4]));
        assert!(map.order(P).is_some(), "a step towards it");
        report(&mut map, members(8, &[1, 2, 4], &[]));
        assert!(map.order(P).is_none() && map.holds(NodeId(4)));
    }

    #[test]
    fn a_cancelled_move_goes_back() {
        let mut map = map();
        report(&mut map, members(5, &[1, 2, 3], &[]));
        let (none, rests) = (Command::Cancel(PartitionId(99)), Outcome::Done { version: map.version() });
        assert_eq!(map.apply(none), Outcome::Refused("the cluster has no partition 99".into()));
        assert_eq!(map.apply(Command::Cancel(P)), rests, "it does not move, and nothing changes");
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        report(&mut map, members(6, &[1, 2, 3], &[4]));
        let cancelled = map.apply(Command::Cancel(P));
        assert_eq!(cancelled, Outcome::Done { version: map.version() });
        assert_eq!(map.apply(Command::Cancel(P)), cancelled, "given again, it changes nothing");
        let order = map.order(P).unwrap();
        assert_eq!((&order.to.voters, &order.to.learners), (&nodes(&[1, 2, 3]), &vec![]));
        report(&mut map, members(7, &[1, 2, 3], &[]));
        assert!(map.order(P).is_none());
    }

    /// Regression: the voters equalled the order's initial ones, so a leader with an old map began the order again.
    #[test]
    fn a_leader_with_an_old_map_does_nothing() {
        let mut map = map();
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        assert!(map.next_step(P, &members(5, &[1, 2, 3], &[])).is_some());
        for later in [members(6, &[1, 2, 3], &[4]), members(7, &[1, 2, 3], &[]), members(9, &[1, 2, 5], &[])]
        {
            assert_eq!(map.next_step(P, &later), None, "{later:?}");
        }
    }

    #[test]
    fn a_cancelled_move_gets_no_consent() {
        for cancels in [false, true] {
            let mut map = map();
            report(&mut map, members(5, &[1, 2, 3], &[]));
            assert!(start_change(&mut map, 5, &[1, 2, 4]));
            let number = map.order(P).unwrap().number;
            if cancels {
                map.apply(Command::Cancel(P));
            }
            map.apply(Command::Confirm(vec![(P, number)]));
            assert_eq!(map.order(P).unwrap().confirmed, !cancels);
        }
    }

    /// A stale leader must not find the configuration that an abandoned order was given for.
    #[test]
    fn a_cancelled_move_ends_only_with_a_new_configuration() {
        let mut map = map();
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(start_change(&mut map, 5, &[1, 2, 4]));
        map.apply(Command::Cancel(P));
        report(&mut map, members(5, &[1, 2, 3], &[]));
        assert!(map.order(P).is_some());
        report(&mut map, members(6, &[1, 2, 3], &[]));
        assert!(map.order(P).is_none());
    }

    #[test]
    fn a_node_leaves_when_it_holds_nothing() {
        let mut map = map();
        assert!(matches!(map.apply(Command::Left(NodeId(9))), Outcome::Done { version: 0 }));
        map.apply(Command::Remove { node: NodeId(3), force: false });
        assert!(map.is_drained(NodeId(3)));
        map.apply(Command::Left(NodeId(3)));
        assert!(!map.is_gone(NodeId(3)), "it has replicas");
        for partition in (0..3).map(PartitionId) {
            map.apply(Command::Report(vec![(partition, members(9, &[1, 2, 4], &[]))]));
        }
        map.apply(Command::Left(NodeId(3)));
        assert!(map.is_gone(NodeId(3)) && map.nodes().get(NodeId(3)).is_none());
        map.apply(crate::register::tests::admission(&map, NodeId(3), None));
        assert!(!map.is_gone(NodeId(3)) && map.joining().eq([NodeId(3)]));
    }

    #[test]
    fn who_works_again_does_not_leave() {
        let mut map = map();
        map.apply(Command::Remove { node: NodeId(3), force: false });
        map.apply(Command::Drain { node: NodeId(3), drained: false });
        assert!(map.nodes().get(NodeId(3)).is_none(), "nothing is said of it any more");
        assert!(matches!(map.apply(Command::Remove { node: NodeId(0), force: false }), Outcome::Refused(_)));
    }
}
