//! Tracks a shard's progress through the catalog of logs, which determines the replicas that it starts and the
//! partitions that it drops. It reads the catalog from a [`PartitionMap`]. A partition's *initial replicas* are the
//! replicas that it was created with.
//!
//! After a restart, the node's copy of the consistent core is older than the state that the shard has acted on, so it
//! replays the creation of logs that were deleted long ago. The WAL therefore holds a [`CatalogMark`]: the catalog
//! version up to which all creations have been carried out.
//!
//! - An initial replica is started only if its partition was created after the mark.
//! - The mark is written after the replicas that it covers, and before the drops. The WAL preserves this order across a
//!   crash.
//! - A leader's message starts a replica of a partition that is not in the WAL only if the partition is listed in a
//!   catalog that is at least as new as the mark.
//! - A partition is dropped only if the catalog says that it was deleted. A partition that the catalog does not know is
//!   retained.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tidelog_metadata::{PartitionEntry, PartitionLifecycle, PartitionMap};
use tidelog_types::{Generation, Incarnation, Index, NodeId, PartitionId, Position};

/// The durable part of a shard's progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct CatalogMark {
    /// The version of the catalog.
    pub(super) version: u64,
}

impl From<Position> for CatalogMark {
    fn from(stored: Position) -> CatalogMark {
        CatalogMark { version: stored.index.get() }
    }
}

impl From<CatalogMark> for Position {
    fn from(mark: CatalogMark) -> Position {
        Position::new(Index(mark.version), Generation::ZERO)
    }
}

/// The next action that the shard must take to catch up with the catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatalogStep {
    /// Starts an initial replica.
    Start(PartitionId),
    /// Stores a partition's origin that the WAL has lost or that has changed, and starts the replica if it was waiting
    /// for the origin.
    UpdateOrigin(PartitionId),
    /// Writes the catalog mark to the WAL.
    WriteMark(CatalogMark),
    /// Drops a deleted partition.
    Drop(PartitionId),
}

/// What a shard holds of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Presence {
    /// The partition belongs to another shard of the node.
    OtherShard,
    /// The shard has no state for the partition.
    Absent,
    /// The WAL has state for the partition, but its origin is missing or differs from the catalog's.
    Dormant,
    /// The WAL has state for the partition, which belongs to a running replica or to a removed one.
    Present,
}

/// Tracks how far one open WAL has followed the catalog.
#[derive(Debug)]
pub(super) struct CatalogFollower {
    local_node: (NodeId, Incarnation),
    /// The newest mark that was appended to the WAL.
    mark: CatalogMark,
    /// The catalog from which `steps` were derived.
    map: Option<Arc<PartitionMap>>,
    steps: VecDeque<CatalogStep>,
    /// Partitions of this shard that `map` does not list. They are checked against every new catalog, because a
    /// partition that was created and deleted between two catalogs appears in neither of them.
    unlisted: BTreeSet<PartitionId>,
}

impl CatalogFollower {
    /// `local_node` is this node and the incarnation of its data directory. `found_partitions` holds the partitions for
    /// which the shard has any state.
    pub(super) fn new(
        local_node: (NodeId, Incarnation),
        mark: CatalogMark,
        found_partitions: BTreeSet<PartitionId>,
    ) -> CatalogFollower {
        CatalogFollower { local_node, mark, map: None, steps: VecDeque::new(), unlisted: found_partitions }
    }

    /// The catalog that the shard follows.
    pub(super) fn map(&self) -> Option<&PartitionMap> {
        self.map.as_deref()
    }

    /// Whether all steps for the node's newest catalog are done.
    pub(super) fn is_caught_up(&self, newest_map: Option<&Arc<PartitionMap>>) -> bool {
        self.steps.is_empty() && newest_map.map(Arc::as_ptr) == self.map.as_ref().map(Arc::as_ptr)
    }

    /// Returns the catalog if it is current enough to start, on a leader's message, a replica of a partition that is
    /// not in the WAL.
    pub(super) fn trusted_map(&self) -> Option<&PartitionMap> {
        self.map().filter(|map| self.steps.is_empty() && map.version() >= self.mark.version)
    }

    /// Whether the shard has yet to learn of a partition, or to start its initial replica.
    pub(super) fn awaits_partition(&self, id: PartitionId) -> bool {
        self.map().is_none_or(|map| match map.entry(id) {
            Some(entry) => self.should_start(entry),
            None => map.lifecycle(id) == PartitionLifecycle::Unknown,
        })
    }

    /// Returns the lowest ID of a partition whose initial replica the shard may still start.
    pub(super) fn started_below(&self) -> PartitionId {
        let pending_start = self.steps.iter().find_map(|step| match step {
            CatalogStep::Start(id) => Some(*id),
            _ => None,
        });
        pending_start.unwrap_or_else(|| self.map().map_or(PartitionId(0), PartitionMap::next_partition_id))
    }

    fn should_start(&self, entry: &PartitionEntry) -> bool {
        entry.created_version > self.mark.version && entry.starts_on(self.local_node.0, self.local_node.1)
    }

    /// Derives the steps for a newer catalog, once all steps for the previous catalog are done.
    pub(super) fn follow(&mut self, map: &Arc<PartitionMap>, presence: impl Fn(PartitionId) -> Presence) {
        if !self.steps.is_empty() || self.is_caught_up(Some(map)) {
            return;
        }
        let mut ids = std::mem::take(&mut self.unlisted);
        ids.extend(map.changes_since(self.map()));
        let mut drops = Vec::new();
        for id in ids {
            match (presence(id), map.lifecycle(id)) {
                (Presence::Absent, _) if map.entry(id).is_some_and(|entry| self.should_start(entry)) => {
                    self.steps.push_back(CatalogStep::Start(id));
                }
                (Presence::OtherShard | Presence::Absent, _)
                | (Presence::Present, PartitionLifecycle::Live) => {}
                (Presence::Dormant, PartitionLifecycle::Live) if map.version() >= self.mark.version => {
                    self.steps.push_back(CatalogStep::UpdateOrigin(id));
                }
                (_, PartitionLifecycle::Deleted) => drops.push(CatalogStep::Drop(id)),
                // This catalog is too old to decide, so the partition is checked again with the next catalog.
                _ => _ = self.unlisted.insert(id),
            }
        }
        let mark = CatalogMark { version: map.version().max(self.mark.version) };
        if !self.steps.is_empty() || !drops.is_empty() {
            self.steps.push_back(CatalogStep::WriteMark(mark));
        }
        self.steps.extend(drops);
        self.map = Some(Arc::clone(map));
    }

    /// Records that a leader's message has started a replica of this partition on the shard.
    pub(super) fn record_joined(&mut self, id: PartitionId) {
        if self.map().is_none_or(|map| map.lifecycle(id) != PartitionLifecycle::Live) {
            self.unlisted.insert(id);
        }
    }

    /// The next step, which stays the same until [`Self::complete_step`] is called.
    pub(super) fn next_step(&self) -> Option<CatalogStep> {
        self.steps.front().copied()
    }

    pub(super) fn complete_step(&mut self) {
        if let Some(CatalogStep::WriteMark(mark)) = self.steps.pop_front() {
            self.mark = mark;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::CatalogStep::{Drop, Start, UpdateOrigin};
    use super::*;
    use tidelog_metadata::{Command, Core, LogSpec, PlacementNode};
    use tidelog_types::LogId;

    const LOCAL_NODE: (NodeId, Incarnation) = (NodeId(1), Incarnation(0));

    /// Returns the id of a log's only partition, and the catalogs before its creation, while it exists, and after its
    /// deletion.
    pub(in crate::shard) fn history() -> (PartitionId, [Arc<PartitionMap>; 3]) {
        let mut core = Core::bootstrap([vec![LOCAL_NODE.0]], 1);
        let log = LogId(7);
        let mut create = Command::create_log(log, "orders", LogSpec::default());
        create.placement_nodes_mut().unwrap().insert(LOCAL_NODE.0, PlacementNode { is_up: true });
        let map_before_create = Arc::new(core.map().clone());
        let [map_with_log, map_after_delete] = [(1, create), (2, Command::DeleteLog { log, force: true })]
            .map(|(index, command)| {
                core.apply(Position::new(Index(index), Generation(1)), &command.encode());
                Arc::new(core.map().clone())
            });
        (
            map_with_log.log(log).unwrap().partitions.get(0).unwrap(),
            [map_before_create, map_with_log, map_after_delete],
        )
    }

    fn mark_of(map: &PartitionMap) -> CatalogMark {
        CatalogMark { version: map.version() }
    }

    /// Follows `map`, and completes and returns the resulting steps. Partition 0, which exists since the bootstrap, is
    /// always present, and every other partition has `presence`.
    fn run_steps(
        follower: &mut CatalogFollower,
        map: &Arc<PartitionMap>,
        presence: Presence,
    ) -> Vec<CatalogStep> {
        follower.follow(map, |id| if id == PartitionId(0) { Presence::Present } else { presence });
        std::iter::from_fn(|| follower.next_step().inspect(|_| follower.complete_step())).collect()
    }

    #[test]
    fn mark_is_written_after_start_and_before_drop() {
        let (id, [map_before_create, map_with_log, map_after_delete]) = history();
        let mut follower = CatalogFollower::new(LOCAL_NODE, CatalogMark::default(), BTreeSet::new());
        assert_eq!(run_steps(&mut follower, &map_before_create, Presence::Absent), []);
        assert!(follower.awaits_partition(id));
        assert_eq!(
            run_steps(&mut follower, &map_with_log, Presence::Absent),
            [Start(id), CatalogStep::WriteMark(mark_of(&map_with_log))]
        );
        assert_eq!(
            run_steps(&mut follower, &map_after_delete, Presence::Present),
            [CatalogStep::WriteMark(mark_of(&map_after_delete)), Drop(id)]
        );
        assert!(!follower.awaits_partition(id));
    }

    #[test]
    fn partition_counts_as_started_only_after_its_step() {
        let (id, [map_before_create, map_with_log, _]) = history();
        let mut follower = CatalogFollower::new(LOCAL_NODE, CatalogMark::default(), BTreeSet::new());
        assert_eq!(follower.started_below(), PartitionId(0));
        run_steps(&mut follower, &map_before_create, Presence::Absent);
        assert_eq!(follower.started_below(), id);
        follower.follow(&map_with_log, |_| Presence::Absent);
        assert_eq!(follower.started_below(), id);
        follower.complete_step();
        assert!(follower.started_below() > id);
    }

    #[test]
    fn replayed_create_starts_nothing_and_stale_catalog_is_untrusted() {
        let (id, [_, map_with_log, map_after_delete]) = history();
        for presence in [Presence::Absent, Presence::Dormant] {
            let mut follower = CatalogFollower::new(LOCAL_NODE, mark_of(&map_after_delete), [id].into());
            assert_eq!(run_steps(&mut follower, &map_with_log, presence), []);
            assert!(follower.trusted_map().is_none());
            run_steps(&mut follower, &map_after_delete, presence);
            assert!(follower.trusted_map().is_some());
        }
    }

    #[test]
    fn create_starts_no_replica_on_another_incarnation() {
        let (_, [_, map_with_log, _]) = history();
        let mut follower =
            CatalogFollower::new((LOCAL_NODE.0, Incarnation(9)), CatalogMark::default(), BTreeSet::new());
        assert_eq!(run_steps(&mut follower, &map_with_log, Presence::Absent), []);
    }

    #[test]
    fn partition_is_retained_until_catalog_reports_deletion() {
        let (id, [map_before_create, map_with_log, map_after_delete]) = history();
        let mut follower = CatalogFollower::new(LOCAL_NODE, mark_of(&map_with_log), [id].into());
        assert_eq!(run_steps(&mut follower, &map_before_create, Presence::Present), []);
        assert_eq!(
            run_steps(&mut follower, &map_after_delete, Presence::Present).last(),
            Some(&Drop(id)),
            "the partition is dropped although no catalog ever listed it"
        );
    }

    #[test]
    fn catalog_supplies_lost_origin() {
        let (id, [_, map_with_log, _]) = history();
        let mut follower = CatalogFollower::new(LOCAL_NODE, mark_of(&map_with_log), [id].into());
        assert_eq!(
            run_steps(&mut follower, &map_with_log, Presence::Dormant).first(),
            Some(&UpdateOrigin(id))
        );
    }
}
