//! Measures the consumer groups that this node coordinates. It copies their positions from the coordinators, reads the
//! bounds of their partitions, and passes both to the [`LagTracker`].

use super::lag::{GroupSample, LagTracker, Position};
use crate::catalog::Catalog;
use crate::coordinator::Coordinators;
use crate::coordinator::group::Group;
use crate::coordinator::records::PARTITIONS;
use crate::lock;
use crate::node::LocalNode;
use crate::reads::read;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;
use tidelog_node::{ConsistencyLevel, PartitionId};
use tidelog_protocol::{Bounds, GroupsReport, Start};

/// The pause between two measurements. It grows with their work, so that they never take much of a node's time.
const PAUSE: Duration = Duration::from_secs(5);
const PAUSE_PER_READ: Duration = Duration::from_millis(1);
const PAUSE_PER_POSITION: Duration = Duration::from_micros(20);
const CONCURRENT_READS_MAX: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of committed offsets and assigned partitions that a measurement looks at in one coordinator. An
/// assignment is chosen by a client, and takes far less memory in the coordinator than here.
const POSITIONS_MAX: usize = 1 << 17;

/// Keeps `report` up to date. Never returns.
pub(super) async fn measure(node: &LocalNode, coordinators: &Coordinators, report: &Mutex<GroupsReport>) {
    let mut tracker = LagTracker::default();
    let mut bounds = BTreeMap::new();
    let mut pause = PAUSE;
    loop {
        node.time.sleep(pause).await;
        let catalog = node.catalog();
        let mut samples = Vec::new();
        pause = PAUSE;
        for index in 0..PARTITIONS {
            let Ok(coordinator) = coordinators.for_partition(node, index) else { continue };
            let mut budget = POSITIONS_MAX;
            // This fails only if the node has just ceased to be the coordinator.
            _ = coordinator
                .for_each_group(|name, group| samples.push(sample(&catalog, name, group, &mut budget)));
            pause += PAUSE_PER_POSITION * (POSITIONS_MAX - budget) as u32;
            if budget < POSITIONS_MAX {
                node.time.sleep(Duration::ZERO).await;
            }
        }
        let partitions =
            BTreeSet::from_iter(samples.iter().flat_map(|group| group.positions.keys().copied()));
        pause += PAUSE_PER_READ * partitions.len() as u32;
        update_bounds(node, partitions, &mut bounds).await;
        let measured = tracker.update(node.now(), &samples, &bounds);
        *lock(report) = measured;
    }
}

/// Copies the positions of a group in the partitions that exist. Each one that it looks at is deducted from `budget`.
fn sample<'a>(catalog: &'a Catalog, name: &str, group: &Group, budget: &mut usize) -> GroupSample<'a> {
    let mut positions = BTreeMap::new();
    for ((topic, index), commit) in group.stored.offsets.iter().take(*budget) {
        *budget -= 1;
        // A topic that was created again does not inherit the offsets of its predecessor.
        if let Some((log, id)) =
            catalog.partition(topic, *index).filter(|(log, _)| log.topic_id() == commit.topic)
        {
            let committed = commit.offset.try_into().ok();
            positions.insert(id, Position { topic: &log.name, index: *index, committed, is_assigned: false });
        }
    }
    for topic in group.assigned_partitions() {
        if *budget == 0 {
            break;
        }
        for index in topic.partitions.into_iter().take(*budget) {
            *budget -= 1;
            if let Some((log, id)) = catalog.partition(&topic.name, index) {
                let uncommitted = Position { topic: &log.name, index, committed: None, is_assigned: true };
                positions.entry(id).or_insert(uncommitted).is_assigned = true;
            }
        }
    }
    GroupSample { name: name.into(), state: group.state(), rebalances: group.rebalances(), positions }
}

/// Reads the bounds of `partitions`, from the local replica where there is one. A partition that does not respond keeps
/// its previous bounds, so that an outage does not make the lag disappear.
async fn update_bounds(
    node: &LocalNode,
    partitions: BTreeSet<PartitionId>,
    bounds: &mut BTreeMap<PartitionId, Bounds>,
) {
    bounds.retain(|id, _| partitions.contains(id));
    let read_bounds = async |id| {
        let partition = node.cluster.partition_by_id(id).within(READ_TIMEOUT);
        let records = read(&partition, Start::End, 0, ConsistencyLevel::Local);
        Some((id, node.with_timeout(READ_TIMEOUT, records).await?.ok()?.bounds))
    };
    let mut responses = stream::iter(partitions).map(read_bounds).buffer_unordered(CONCURRENT_READS_MAX);
    while let Some(response) = responses.next().await {
        bounds.extend(response);
    }
}
