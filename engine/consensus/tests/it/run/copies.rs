//! Tracking of the good copies of entries, so that injected damage never destroys the last one.

use super::*;

/// The nodes that are voters in every configuration that may yet be in force.
fn steady(world: &World) -> BTreeSet<NodeId> {
    let committed = world.checker.committed_index();
    let of = |node: &Node| node.replica.as_ref().map(|replica| replica.configuration().clone());
    let mut all: Vec<Configuration> = world.nodes.values().filter_map(of).collect();
    // No running replica may have it any more.
    all.push(world.checker.committed_configuration());
    for node in world.nodes.values() {
        let changes = node.disk.log().iter().chain(&node.disk.durable).filter_map(Stored::reconfiguration);
        // The last committed configuration, and all later ones.
        all.extend(
            changes.filter(|change| change.replaces.index >= committed).map(|change| change.configuration),
        );
    }
    let mut steady: BTreeSet<NodeId> = world.nodes.keys().map(|id| NodeId(*id)).collect();
    for one in all {
        steady.retain(|node| one.voters().contains(node));
    }
    steady
}

/// Whether a good copy of an entry is durable on a node other than `on` that stays.
pub(super) fn has_copy(world: &World, on: u64, entry: &Stored) -> bool {
    let index = entry.meta.position.index;
    let at = usize::try_from(index.0).unwrap() - 1;
    if let Some(sound) = world.sound {
        return on != sound && world.node(sound).disk.durable.get(at) == Some(entry);
    }
    let steady = steady(world);
    let mut others = world.nodes.iter().filter(|(id, _)| **id != on && steady.contains(&NodeId(**id)));
    others.any(|(_, n)| n.disk.durable.get(at) == Some(entry) && !n.disk.is_damaged(index))
}

/// Whether a node other than `on` has all committed entries, and knows the effects of removed ones. If two of three
/// nodes lost different entries and removed them, no node could tell the third.
pub(super) fn is_known_elsewhere(world: &World, on: u64) -> bool {
    let committed = world.checker.committed_index().0 as usize;
    world.nodes.iter().any(|(id, node)| {
        let knows = node.replica.as_ref().is_some_and(|replica| replica.base_wanted().is_none());
        *id != on && knows && !node.disk.lost_any() && node.disk.durable.len() >= committed
    })
}

/// Whether `voters` include a good copy of every entry that is damaged anywhere.
pub(super) fn keeps_copies(world: &World, voters: &[u64]) -> bool {
    world.nodes.values().all(|node| {
        let good = |index: Index, n: &Node| {
            let at = usize::try_from(index.0).unwrap() - 1;
            n.disk.durable.get(at) == node.disk.durable.get(at) && !n.disk.is_damaged(index)
        };
        node.disk.damaged().all(|index| voters.iter().any(|id| good(index, world.node(*id))))
    })
}

/// Whether `entries` may be damaged on node `on` and still be resolvable. Each needs a good copy elsewhere, or so many
/// nodes without it that no quorum can have had it.
pub(super) fn may_lose(world: &World, on: u64, entries: &[Stored]) -> bool {
    if world.sound == Some(on) {
        return false;
    }
    let voters = world.nodes.len();
    let changes = world.nodes.values().any(|node| !node.holds()) || world.joined > 0;
    if changes || entries.iter().any(|entry| entry.reconfiguration().is_some()) {
        return entries.iter().all(|entry| has_copy(world, on, entry));
    }
    entries.iter().all(|entry| {
        let lacks = |(id, n): &(&u64, &Node)| **id != on && !n.disk.durable.contains(entry);
        has_copy(world, on, entry) || quorum::blocked(world.nodes.iter().filter(lacks).count(), voters)
    })
}

/// Crashes the nodes that have a good copy of an entry, if they are a minority. The others must not conclude that it
/// was never committed.
pub(super) fn hide_copies(world: &mut World, of: u64, index: u64, totals: &mut Totals) {
    let at = usize::try_from(index).unwrap() - 1;
    let entry = world.node(of).disk.durable[at].clone();
    let holds = |(id, n): &(&u64, &Node)| {
        **id != of && n.disk.durable.get(at) == Some(&entry) && !n.disk.is_damaged(Index(index))
    };
    let holders: Vec<u64> = world.nodes.iter().filter(holds).map(|(id, _)| *id).collect();
    if holders.len() < quorum::majority(world.nodes.len()) {
        for id in holders.into_iter().filter(|id| world.is_up(*id)).collect::<Vec<_>>() {
            world.crash(id, 0);
            totals.crashes += 1;
        }
    }
}
