//! The control plane: the decisions about the members and the leaders of partitions, and about the nodes of the
//! cluster. It works from the state of the consistent core. That state includes the partition map, which lists the
//! members of each partition, and the move requests, each of which names the members that a partition should have
//! instead (like a partition reassignment in Kafka).
//!
//! | Part | Decides |
//! |---|---|
//! | [`Controller`] | work for the core: plans, leases, steps of move requests, log changes and deletions, reports |
//! | `planner` | for the controller: the core's members, the nodes' registrations, and the next move requests |
//! | `lease_manager` | for the controller: what the core's leader does for leases and tasks |
//! | `moves` | for the controller: the next step of a move request, at the leader of its partition |
//! | `reconciler` | for the controller: the entries that replicate a log's settings and deletion in its partitions |
//! | `reports` | for the controller: the reports to the core, and their retries |
//! | `disk_usage` | for the controller: the reports of replica sizes and of disk usage |
//! | `absences` | for the planner: the nodes that were offline in each interval, which triggers re-replication |
//! | `failure_history` | for the planner: whether a node that keeps failing and returning counts as absent |
//! | `blockers` | for the controller: changes that cannot be planned, and move requests that nobody executes |
//! | [`LeaderBalancer`] | which leaderships are transferred to other nodes |
//! | [`LinkMonitor`] | for the planner and the balancer: whether a node is down, or only a link to it is cut |
//! | [`Admission`] | the admission of a node to the cluster |
//! | [`PeerDirectories`] | whether peers' reports of a replaced or rolled-back data directory exclude this node |
//! | [`FeatureUpgrade`] | whether the feature level may be raised |
//! | [`RouteCache`] | the routes that are returned to clients |
//!
//! Each part owns its state. It takes the time and a read-only view (`view`), and returns its decisions as data. No
//! part performs I/O, changes a replica or knows about the shard. The shard's `ControlHost` executes the decisions.

mod absences;
mod admission;
mod balancer;
mod blockers;
mod controller;
mod directories;
mod disk_usage;
mod failure_history;
mod feature_upgrade;
#[cfg(test)]
mod fixtures;
mod lease_manager;
mod links;
mod moves;
mod planner;
mod reconciler;
mod reports;
mod routes;
mod view;

pub(crate) use admission::{Admission, AdmissionAction, check_members};
pub(crate) use balancer::{BalancerView, LeaderBalancer};
pub(crate) use controller::Controller;
pub(crate) use directories::PeerDirectories;
pub(crate) use disk_usage::ReplicaSizes;
pub(crate) use feature_upgrade::FeatureUpgrade;
pub(crate) use links::{LinkMonitor, LinkReport};
pub(crate) use moves::MemberChange;
pub(crate) use planner::{CoreView, placement_nodes};
pub(crate) use routes::{RouteCache, RouteTarget};
pub(crate) use view::{ClusterNodes, ReplicaView, ReplicaViews};

use crate::model::options::Options;
use std::time::Duration;
use tidelog_metadata::Command;
use tidelog_types::{Monotonic, PartitionId};

/// The deadline when nothing needs a check until something changes.
const NEVER: Monotonic = Monotonic(u64::MAX);
/// The interval between two checks of the move requests in progress.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before a report is sent, so that it can include changes to other partitions, which often happen together.
const REPORT_DELAY: Duration = Duration::from_millis(20);
/// The time after which a command that did not reach the core is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The parts of one shard's control plane. They survive when the shard reopens its WAL.
pub(crate) struct ControlPlane {
    pub(crate) controller: Controller,
    pub(crate) balancer: LeaderBalancer,
    pub(crate) links: LinkMonitor,
    pub(crate) admission: Admission,
    pub(crate) directories: PeerDirectories,
    pub(crate) feature_upgrade: FeatureUpgrade,
    pub(crate) routes: RouteCache,
    /// Commands for the core's log. The shard sends them right after the call that produced them.
    pub(crate) commands: Vec<Command>,
}

impl ControlPlane {
    pub(crate) fn new(options: &Options) -> ControlPlane {
        ControlPlane {
            controller: Controller::new(options.node, options.owns_partition(PartitionId::CORE)),
            balancer: LeaderBalancer::new(options.node, options.replication.balance_after),
            links: LinkMonitor::default(),
            admission: Admission::default(),
            directories: PeerDirectories::default(),
            feature_upgrade: FeatureUpgrade::default(),
            routes: RouteCache::default(),
            commands: Vec::new(),
        }
    }
}

/// The decisions of one check. The shard proposes the changes first, and then sends the commands.
#[derive(Debug, Default)]
pub(crate) struct ControlActions {
    pub(crate) changes: Vec<MemberChange>,
    /// Commands for the core's log. Any of them may be lost in transit.
    pub(crate) commands: Vec<Command>,
    /// Partitions whose leaders should query the members about their copies of the state machine's state.
    pub(crate) copy_checks: Vec<PartitionId>,
}
