//! A shard's progress through the catalog of logs: which replicas it begins, and which partitions it drops.
//!
//! After a restart, the node's copy of the consistent core is older than what the shard has acted on, and replays creates
//! of logs that are long gone. So the WAL holds a [`Mark`], the version of the catalog up to which all creates are done.
//!
//! - An initial replica begins only if its partition was created after the mark.
//! - The mark is written after the replicas that it covers, and before the drops. The WAL keeps this order in a crash.
//! - A leader's message begins a replica of a partition that the WAL does not know only if a catalog that is at least as
//!   new as the mark lists it.
//! - A partition is dropped only if the catalog says that it was deleted. One that the catalog does not know stays.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tidelog_metadata::{PartitionEntry, PartitionLifecycle, PartitionMap};
use tidelog_types::{Generation, Incarnation, Index, NodeId, PartitionId, Position};

/// The durable part of a shard's progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct Mark {
    /// The version of the catalog.
    pub(in crate::shard) version: u64,
}

impl From<Position> for Mark {
    fn from(stored: Position) -> Mark {
        Mark { version: stored.index.get() }
    }
}

impl From<Mark> for Position {
    fn from(mark: Mark) -> Position {
        Position::new(Index(mark.version), Generation::ZERO)
    }
}

/// The next thing that the shard must do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard) enum CatalogStep {
    /// Begins an initial replica.
    Begin(PartitionId),
    /// Stores an origin that the WAL has lost or that has changed, and starts a replica that has waited for it.
    Wake(PartitionId),
    Mark(Mark),
    Drop(PartitionId),
}

/// The state that a shard has of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard) enum Presence {
    /// The partition belongs to another shard of the node.
    OtherShard,
    Absent,
    /// The WAL has state of the partition, but not the origin that the catalog has.
    Dormant,
    Present,
}

/// The progress of one open WAL through the catalog.
#[derive(Debug)]
pub(in crate::shard) struct CatalogFollower {
    own: (NodeId, Incarnation),
    /// The newest mark that the WAL has taken.
    mark: Mark,
    /// The catalog from which `steps` were made.
    map: Option<Arc<PartitionMap>>,
    steps: VecDeque<CatalogStep>,
    /// Partitions of this shard that `map` does not list. A later catalog may have deleted them without ever listing them.
    unlisted: BTreeSet<PartitionId>,
}

impl CatalogFollower {
    /// `own` is the node and its data directory. `found` has the partitions of which the shard has any state.
    pub(in crate::shard) fn new(
        own: (NodeId, Incarnation),
        mark: Mark,
        found: BTreeSet<PartitionId>,
    ) -> CatalogFollower {
        CatalogFollower { own, mark, map: None, steps: VecDeque::new(), unlisted: found }
    }

    /// The catalog that the shard follows.
    pub(in crate::shard) fn map(&self) -> Option<&PartitionMap> {
        self.map.as_deref()
    }

    /// Whether all steps for the node's catalog are done.
    pub(in crate::shard) fn has_followed(&self, newest: Option<&Arc<PartitionMap>>) -> bool {
        self.steps.is_empty() && newest.map(Arc::as_ptr) == self.map.as_ref().map(Arc::as_ptr)
    }

    /// The catalog in which a leader's message may find a partition that the WAL does not know.
    pub(in crate::shard) fn trusted(&self) -> Option<&PartitionMap> {
        self.map().filter(|map| self.steps.is_empty() && map.version() >= self.mark.version)
    }

    /// Whether the shard has yet to learn of a partition, or to begin its initial replica.
    pub(in crate::shard) fn awaits(&self, id: PartitionId) -> bool {
        self.map().is_none_or(|map| match map.held(id) {
            Some(held) => self.should_start(held),
            None => map.lifecycle(id) == PartitionLifecycle::Unknown,
        })
    }

    fn should_start(&self, held: &PartitionEntry) -> bool {
        held.since > self.mark.version && held.begins_on(self.own.0, self.own.1)
    }

    /// Makes the steps for a newer catalog, once those of the previous one are done.
    pub(in crate::shard) fn follow(
        &mut self,
        map: &Arc<PartitionMap>,
        presence: impl Fn(PartitionId) -> Presence,
    ) {
        if !self.steps.is_empty() || self.has_followed(Some(map)) {
            return;
        }
        let mut ids = std::mem::take(&mut self.unlisted);
        ids.extend(map.changes_since(self.map()));
        let mut drops = Vec::new();
        for id in ids {
            match (presence(id), map.lifecycle(id)) {
                (Presence::Absent, _) if map.held(id).is_some_and(|held| self.should_start(held)) => {
                    self.steps.push_back(CatalogStep::Begin(id));
                }
                (Presence::OtherShard | Presence::Absent, _)
                | (Presence::Present, PartitionLifecycle::Live) => {}
                (Presence::Dormant, PartitionLifecycle::Live) if map.version() >= self.mark.version => {
                    self.steps.push_back(CatalogStep::Wake(id));
                }
                (_, PartitionLifecycle::Deleted) => drops.push(CatalogStep::Drop(id)),
                _ => _ = self.unlisted.insert(id),
            }
        }
        let mark = Mark { version: map.version().max(self.mark.version) };
        if !self.steps.is_empty() || !drops.is_empty() {
            self.steps.push_back(CatalogStep::Mark(mark));
        }
        self.steps.extend(drops);
        self.map = Some(Arc::clone(map));
    }

    /// Records a partition that a leader's message has brought to the shard.
    pub(in crate::shard) fn note_joined(&mut self, id: PartitionId) {
        if self.map().is_none_or(|map| map.lifecycle(id) != PartitionLifecycle::Live) {
            self.unlisted.insert(id);
        }
    }

    /// The next step. It stays until [`Self::done`].
    pub(in crate::shard) fn next(&self) -> Option<CatalogStep> {
        self.steps.front().copied()
    }

    pub(in crate::shard) fn done(&mut self) {
        if let Some(CatalogStep::Mark(mark)) = self.steps.pop_front() {
            self.mark = mark;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::CatalogStep::{Begin, Drop, Wake};
    use super::*;
    use tidelog_metadata::{Command, Core, LogSpec, PlacementNode};
    use tidelog_types::LogId;

    const OWN: (NodeId, Incarnation) = (NodeId(1), Incarnation(0));

    /// Returns the id of a log's only partition, and the catalogs before its creation, during its life, and after it.
    pub(in crate::shard) fn history() -> (PartitionId, [Arc<PartitionMap>; 3]) {
        let (mut core, log) = (Core::bootstrap([vec![OWN.0]], 1), LogId(7));
        let mut create = Command::create_log(log, "orders", LogSpec::default());
        create.sites_mut().unwrap().insert(OWN.0, PlacementNode { is_up: true });
        let before = Arc::new(core.map().clone());
        let [live, after] =
            [(1, create), (2, Command::DeleteLog { log, force: true })].map(|(index, command)| {
                core.apply(Position::new(Index(index), Generation(1)), &command.encode());
                Arc::new(core.map().clone())
            });
        (live.log(log).unwrap().partitions.get(0).unwrap(), [before, live, after])
    }

    fn mark_of(map: &PartitionMap) -> Mark {
        Mark { version: map.version() }
    }

    fn steps(
        follower: &mut CatalogFollower,
        map: &Arc<PartitionMap>,
        presence: Presence,
    ) -> Vec<CatalogStep> {
        follower.follow(map, |id| if id == PartitionId(0) { Presence::Present } else { presence });
        std::iter::from_fn(|| follower.next().inspect(|_| follower.done())).collect()
    }

    #[test]
    fn the_mark_follows_a_beginning_and_precedes_a_drop() {
        let (id, [before, live, after]) = history();
        let mut follower = CatalogFollower::new(OWN, Mark::default(), BTreeSet::new());
        assert_eq!(steps(&mut follower, &before, Presence::Absent), []);
        assert!(follower.awaits(id));
        assert_eq!(
            steps(&mut follower, &live, Presence::Absent),
            [Begin(id), CatalogStep::Mark(mark_of(&live))]
        );
        assert_eq!(
            steps(&mut follower, &after, Presence::Present),
            [CatalogStep::Mark(mark_of(&after)), Drop(id)]
        );
        assert!(!follower.awaits(id));
    }

    #[test]
    fn a_replayed_create_begins_nothing_and_an_old_catalog_admits_nothing() {
        let (id, [_, live, after]) = history();
        for presence in [Presence::Absent, Presence::Dormant] {
            let mut follower = CatalogFollower::new(OWN, mark_of(&after), [id].into());
            assert_eq!(steps(&mut follower, &live, presence), []);
            assert!(follower.trusted().is_none());
            steps(&mut follower, &after, presence);
            assert!(follower.trusted().is_some());
        }
    }

    #[test]
    fn a_create_begins_nothing_on_another_directory_of_the_node() {
        let (_, [_, live, _]) = history();
        let mut follower = CatalogFollower::new((OWN.0, Incarnation(9)), Mark::default(), BTreeSet::new());
        assert_eq!(steps(&mut follower, &live, Presence::Absent), []);
    }

    #[test]
    fn a_partition_stays_until_a_catalog_says_that_it_was_deleted() {
        let (id, [before, live, after]) = history();
        let mut follower = CatalogFollower::new(OWN, mark_of(&live), [id].into());
        assert_eq!(steps(&mut follower, &before, Presence::Present), []);
        assert_eq!(
            steps(&mut follower, &after, Presence::Present).last(),
            Some(&Drop(id)),
            "it was never listed"
        );
    }

    #[test]
    fn the_catalog_supplies_a_lost_origin() {
        let (id, [_, live, _]) = history();
        let mut follower = CatalogFollower::new(OWN, mark_of(&live), [id].into());
        assert_eq!(steps(&mut follower, &live, Presence::Dormant).first(), Some(&Wake(id)));
    }
}
