//! The balancing of leaderships over the nodes, and the draining of a node.
//!
//! **Drained nodes.** An operator drains a node that is to lead nothing. Its replicas report a disk that is *behind*,
//! so that others come first in elections and transfers, and the node transfers its leaderships to voters that are
//! steady. It remains the leader where there is none. A node whose disk is full does the same until there is room.
//!
//! **Balancing.** After a restart, the node that came first leads everything. When no leadership has changed
//! for `replication.balance_after`, each node counts who leads the partitions that have the same voters. All
//! of these voters hold all of these partitions, so they count the same and find the same moves ([`level`]).
//! Each makes the moves of its own leaderships. Counts over partitions with different voters would differ
//! from node to node, and leaderships could go to and fro for ever. The same holds for partitions that are in one
//! shard on this node and in several on another one. So partitions are counted together if each of their voters has
//! all of them in one shard. The consistent core is not counted: it carries little load, and a node that leads only the
//! core would be idle beside one that leads two partitions.
//!
//! **Moves.** A replica that is to move to another node gets no leadership, because it would only have to transfer it
//! again.
//!
//! **Failures.** A node that did not take a partition over is not asked again until all others were. Each check that
//! finds a failure doubles the wait for the next one, because clients wait during a transfer that fails.

use super::Shard;
use super::turn::{OpenWal, split};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_consensus::{Health, Replica};
use tidelog_io::Io;
use tidelog_metadata::Map;
use tidelog_types::{Clock, Monotonic, NodeId, PartitionId};

/// The maximum number of leaderships that move at once.
const AT_ONCE: usize = 64;
/// The interval between two checks by a drained node that still leads something.
const DRAIN_EVERY: Duration = Duration::from_millis(100);
/// The time for which a disk must be full before the node transfers its leaderships. Usually there is room again at
/// once.
const FULL_FOR: Duration = Duration::from_secs(1);
/// The time for which a disk must have room before the node gets new replicas. A WAL that was just opened does not know
/// yet that there is none.
const ROOM_FOR: Duration = Duration::from_secs(5);
/// The maximum number of doublings of the wait after failures.
const DOUBLINGS_MAX: u32 = 6;
/// The deadline when nothing is to be done until a leadership changes.
const NEVER: Monotonic = Monotonic(u64::MAX);

/// A partition, and the node that is to lead it.
type Move = (PartitionId, NodeId);

/// The part of a shard that decides which leaderships move.
#[derive(Debug, Default)]
pub(super) struct Spread {
    /// Whether the node is drained, so that it does not lead where others can.
    drained: bool,
    /// Whether the disk is full, and since when it has been in that state.
    space: Option<(bool, Monotonic)>,
    /// Whether the disk has been full for so long that other nodes should lead.
    is_full: bool,
    /// The time of the next check.
    look_at: Monotonic,
    /// Transfers that the last check began.
    begun: Vec<Move>,
    /// Failed transfers of partitions that this node still led at the last check.
    in_vain: BTreeSet<Move>,
    /// The number of consecutive checks that found a failed transfer.
    failures: u32,
}

impl Spread {
    /// Whether the node is drained.
    pub(super) const fn is_drained(&self) -> bool {
        self.drained
    }

    /// Whether other nodes are to lead, where they can.
    pub(super) const fn stands_back(&self) -> bool {
        self.drained || self.is_full
    }

    /// Records whether the disk is full. While it stays full, other nodes lead.
    pub(super) fn note_space(&mut self, now: Monotonic, is_full: bool) {
        self.space = self.space.filter(|(before, _)| *before == is_full).or(Some((is_full, now)));
        let full = self.lasting_space(now) == Some(true);
        if full != std::mem::replace(&mut self.is_full, full) && full {
            self.look_at = now;
        }
    }

    /// Whether the disk is full, or `None` if that has changed only recently.
    pub(super) fn lasting_space(&self, now: Monotonic) -> Option<bool> {
        let lasts =
            |(full, since): &(bool, Monotonic)| now.since(*since) >= if *full { FULL_FOR } else { ROOM_FOR };
        self.space.filter(lasts).map(|(full, _)| full)
    }

    /// Records that a partition's leader has changed.
    pub(super) fn note_change(&mut self, now: Monotonic, balance_after: Duration) {
        if !self.stands_back() {
            self.look_at = now.after(self.wait(balance_after));
        } else if self.look_at == NEVER {
            self.look_at = now;
        }
    }

    /// The time of the next check, or `None` if the node neither yields nor balances its leaderships.
    pub(super) fn deadline(&self, balance_after: Duration) -> Option<Monotonic> {
        (self.stands_back() || !balance_after.is_zero()).then_some(self.look_at)
    }

    fn wait(&self, balance_after: Duration) -> Duration {
        let wait = if self.stands_back() { DRAIN_EVERY } else { balance_after };
        wait.saturating_mul(1 << self.failures.min(DOUBLINGS_MAX))
    }

    /// Finds out which of the started transfers have failed. `leads` says whether this node leads a partition, and
    /// `transfers` whether a transfer is in progress.
    fn judge(&mut self, leads: impl Fn(PartitionId) -> bool, transfers: impl Fn(PartitionId) -> bool) {
        self.in_vain.retain(|(id, _)| leads(*id));
        let (under_way, ended): (Vec<Move>, Vec<Move>) =
            self.begun.drain(..).partition(|(id, _)| leads(*id) && transfers(*id));
        self.begun = under_way;
        if ended.is_empty() {
            return;
        }
        let before = self.in_vain.len();
        self.in_vain.extend(ended.into_iter().filter(|(id, _)| leads(*id)));
        self.failures = if self.in_vain.len() > before { self.failures + 1 } else { 0 };
    }

    /// Whether `to` could take a partition over now, keeps its replica, and has not failed a transfer of it.
    fn is_open(&self, life: &OpenWal, clock: Clock, map: Option<&Map>, (id, to): Move) -> bool {
        let replica = life.replicas.partitions.get(id).map(|p| p.replica());
        !self.in_vain.contains(&(id, to))
            && keeps_vote(map, (id, to))
            && replica.is_some_and(|replica| replica.heir(clock, &|node| node == to).is_some())
    }

    /// Returns the moves of a drained node: every partition that another voter can lead.
    fn moves_of_drained(&mut self, life: &OpenWal, clock: Clock, map: Option<&Map>) -> Vec<Move> {
        let mut moves = Vec::new();
        for (id, partition) in life.replicas.partitions.iter() {
            let replica = partition.replica();
            if moves.len() >= AT_ONCE || !replica.is_leader() || replica.transferring_to().is_some() {
                continue;
            }
            let open = |node: NodeId| !self.in_vain.contains(&(id, node));
            let stays = replica.heir(clock, &|node| open(node) && keeps_vote(map, (id, node)));
            match stays.or_else(|| replica.heir(clock, &open)) {
                Some(to) => moves.push((id, to)),
                // All voters have failed, so the next check starts over.
                None => self.in_vain.retain(|(failed, _)| *failed != id),
            }
        }
        moves
    }

    /// Returns the moves of this node's leaderships that balance the partitions of each set of voters. Partitions whose
    /// numbers differ by a multiple of `step` share a shard on each of these nodes.
    fn moves_to_level(
        &mut self,
        life: &OpenWal,
        clock: Clock,
        map: Option<&Map>,
        own: NodeId,
        step: impl Fn(&[NodeId]) -> u64,
    ) -> Vec<Move> {
        let mut groups: BTreeMap<(&[NodeId], u64), Group> = BTreeMap::new();
        let mut steps: BTreeMap<&[NodeId], u64> = BTreeMap::new();
        for (id, partition) in life.replicas.partitions.iter().filter(|(id, _)| *id != PartitionId::CORE) {
            let replica = partition.replica();
            let voters = replica.voters();
            let step = *steps.entry(voters).or_insert_with(|| step(voters));
            let group = groups.entry((voters, id.get() % step)).or_default();
            if let Some(leader) = replica.leader() {
                *group.leads.entry(leader).or_default() += 1;
            }
            if replica.is_leader() && replica.transferring_to().is_none() {
                group.led.push(id);
            }
        }
        let prefers = |id: PartitionId| life.founding.replicas(id)?.first().copied();
        let one_group = groups.len() == 1 && steps.values().all(|step| *step == 1);
        let mut moves = Vec::new();
        for ((voters, _), Group { mut leads, mut led }) in groups {
            let able = |node: &NodeId| {
                *node == own || led.iter().any(|id| self.is_open(life, clock, map, (*id, *node)))
            };
            let able: Vec<NodeId> = voters.iter().copied().filter(able).collect();
            let own_moves = level(&mut leads, &able).into_iter().filter(|(from, _)| *from == own);
            for (_, to) in own_moves.take(AT_ONCE) {
                let open = |id: &PartitionId| self.is_open(life, clock, map, (*id, to));
                let first = led.iter().position(|id| prefers(*id) == Some(to) && open(id));
                if let Some(at) = first.or_else(|| led.iter().position(open)) {
                    moves.push((led.swap_remove(at), to));
                }
            }
            // If few partitions have the same voters, it matters which node leads one more than the others. The
            // placement's preferred leaders are balanced over all nodes. Only the first node with one more gives it
            // away, because otherwise several could give to the same node.
            let most = leads.values().copied().max().unwrap_or(0);
            let first = leads.iter().find(|(_, leads)| **leads == most).map(|(node, _)| *node);
            if one_group || first != Some(own) {
                continue;
            }
            moves.extend(led.iter().find_map(|id| {
                let to = prefers(*id).filter(|to| *to != own && able.contains(to))?;
                let has_fewer = leads.get(&to).copied().unwrap_or(0) < most;
                (has_fewer && self.is_open(life, clock, map, (*id, to))).then_some((*id, to))
            }));
        }
        if moves.is_empty() {
            self.in_vain.clear(); // the next check may try the failed nodes again
        }
        moves.truncate(AT_ONCE);
        moves
    }
}

/// Whether a voter of a partition is to stay one, as far as the partition map says.
fn keeps_vote(map: Option<&Map>, (id, node): Move) -> bool {
    map.and_then(|map| map.order(id)).is_none_or(|order| order.to.voters.contains(&node))
}

/// Partitions that have the same voters.
#[derive(Default)]
struct Group {
    /// The number of these partitions that each node leads.
    leads: BTreeMap<NodeId, usize>,
    /// The partitions that this node leads.
    led: Vec<PartitionId>,
}

/// The moves, from node to node, after which no node leads two partitions more than one that is able to lead.
/// `leads` is changed accordingly. Equal counts give equal moves on every node.
fn level(leads: &mut BTreeMap<NodeId, usize>, able: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    let mut moves = Vec::new();
    loop {
        let most = leads.iter().map(|(node, leads)| (*leads, *node)).max();
        let least = able.iter().map(|node| (leads.get(node).copied().unwrap_or(0), *node)).min();
        let (Some((most, from)), Some((least, to))) = (most, least) else { return moves };
        if most < least + 2 {
            return moves;
        }
        leads.insert(from, most - 1);
        leads.insert(to, least + 1);
        moves.push((from, to));
    }
}

impl Shard {
    /// Drains or undrains this node. Returns how many partitions it leads now.
    pub(super) fn set_drained(&mut self, drained: bool) -> u64 {
        if self.spread.drained != drained {
            tracing::info!(drained, "an operator decided whether this node may lead partitions");
            let (space, is_full) = (self.spread.space, self.spread.is_full);
            self.spread = Spread { drained, space, is_full, ..Spread::default() };
            self.spread.look_at = match drained {
                true => self.clock.now,
                false => self.clock.now.after(self.options.balance_after),
            };
        }
        let partitions = self.state.open().into_iter().flat_map(|life| life.replicas.partitions.iter());
        partitions.filter(|(_, p)| p.replica().is_leader()).count() as u64
    }

    /// Transfers the leaderships that other nodes should have.
    pub(super) fn spread(&mut self, io: &mut dyn Io) {
        let (clock, spread) = (self.clock, &mut self.spread);
        let due = spread.deadline(self.options.balance_after).is_some_and(|at| clock.now >= at);
        if let Some(life) = self.state.open_mut().filter(|_| due) {
            life.replicas.partitions.iter_mut().for_each(|p| p.hear_beats(&life.beats, clock));
        }
        let Some(life) = self.state.open().filter(|_| due && !self.stop.has_begun()) else {
            return;
        };
        let replica = |id: PartitionId| life.replicas.partitions.get(id).map(|p| p.replica());
        spread.judge(
            |id| replica(id).is_some_and(Replica::is_leader),
            |id| replica(id).is_some_and(|replica| replica.transferring_to().is_some()),
        );
        let all_succeeded = spread.in_vain.is_empty();
        let map = self.node.map.as_deref();
        let moves = match spread.stands_back() {
            true => spread.moves_of_drained(life, clock, map),
            false if life.disk.health == Health::Steady => {
                let (own, book) = ((self.options.node, self.options.shards), &self.addresses);
                spread.moves_to_level(life, clock, map, own.0, |voters| book.step(own, voters))
            }
            false => Vec::new(), // leaderships go to other nodes for another reason
        };
        if moves.is_empty() && spread.begun.is_empty() && all_succeeded {
            spread.failures = 0;
        }
        let leads = life.replicas.partitions.iter().any(|(_, p)| p.replica().is_leader());
        spread.look_at = match spread.stands_back() && !leads {
            true => NEVER,
            false => clock.now.after(spread.wait(self.options.balance_after)),
        };
        let Some((replicas, mut cx)) =
            split(&mut self.state, io, &mut *self.transport, clock, &self.addresses)
        else {
            return;
        };
        for (id, to) in moves {
            let Some(partition) = replicas.partitions.get_mut(id) else { continue };
            replicas.touched.insert(id);
            if partition.begin_transfer(&mut cx, Some(to)).is_ok() {
                self.spread.begun.push((id, to));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn nodes(leads: &[usize]) -> BTreeMap<NodeId, usize> {
        (1..).map(NodeId).zip(leads.iter().copied()).collect()
    }

    #[test]
    fn one_node_that_leads_everything_shares_it() {
        let mut leads = nodes(&[16, 0, 0]);
        let moves = level(&mut leads, &[1, 2, 3].map(NodeId));
        assert_eq!((leads, moves.len()), (nodes(&[6, 5, 5]), 10));
    }

    #[test]
    fn a_node_that_cannot_lead_gets_nothing() {
        let mut leads = nodes(&[9, 0, 0]);
        level(&mut leads, &[1, 3].map(NodeId));
        assert_eq!(leads, nodes(&[5, 0, 4]));
    }

    #[test]
    fn a_node_whose_disk_stays_full_stands_back_until_there_is_room() {
        let at = |ms| Monotonic(0).after(Duration::from_millis(ms));
        let mut spread = Spread { look_at: NEVER, ..Spread::default() };
        spread.note_space(at(100), true);
        spread.note_space(at(900), false);
        spread.note_space(at(1000), true);
        assert!(!spread.stands_back(), "there was room meanwhile");
        spread.note_space(at(2000), true);
        assert!(spread.stands_back() && spread.look_at == at(2000) && !spread.is_drained());
        spread.note_space(at(2100), false);
        assert!(!spread.stands_back());
        assert_eq!((spread.lasting_space(at(7000)), spread.lasting_space(at(7100))), (None, Some(false)));
    }

    /// A voter that refuses is not asked again at once, and clients do not wait for it every 100 ms.
    #[test]
    fn a_transfer_that_failed_is_not_repeated_at_once() {
        let (partition, refuses) = (PartitionId(3), NodeId(2));
        let begun = vec![(partition, refuses)];
        let mut spread = Spread { drained: true, begun, ..Spread::default() };
        spread.judge(|_| true, |_| true);
        assert_eq!((spread.begun.len(), spread.failures), (1, 0), "it is under way");
        spread.judge(|_| true, |_| false);
        assert_eq!(spread.in_vain, [(partition, refuses)].into());
        assert_eq!(spread.wait(Duration::ZERO), DRAIN_EVERY * 2);
        spread.begun.push((partition, NodeId(3)));
        spread.judge(|_| false, |_| false);
        assert_eq!(
            (spread.in_vain.len(), spread.wait(Duration::ZERO)),
            (0, DRAIN_EVERY),
            "node 3 has taken over"
        );
    }

    proptest! {
        /// There are only as many moves as necessary, and none if the counts are level, so leaderships come to rest.
        #[test]
        fn leaderships_are_level_after_the_moves(counts in prop::collection::vec(0usize..40, 1..8)) {
            let before = nodes(&counts);
            let able: Vec<NodeId> = before.keys().copied().collect();
            let mut after = before.clone();
            let moves = level(&mut after, &able);
            let (most, least) = (after.values().max().unwrap(), after.values().min().unwrap());
            prop_assert!(most - least < 2);
            prop_assert_eq!(after.values().sum::<usize>(), counts.iter().sum::<usize>());
            let gained: usize = after.iter().map(|(node, leads)| leads.saturating_sub(before[node])).sum();
            prop_assert_eq!(moves.len(), gained, "no leadership moves twice");
            prop_assert_eq!(level(&mut after, &able), []);
        }
    }
}
