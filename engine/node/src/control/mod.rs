//! The control plane: the decisions about the members and the leaders of partitions, and about the nodes of the cluster.
//!
//! | Part | Decides |
//! |---|---|
//! | [`Controller`] | the work for the consistent core: its plans and leases, the steps of its orders, the settings and deletions of logs, and the reports to it |
//! | `planner` | for the controller: the core's members, the records of nodes, and the next orders |
//! | `lease_keeper` | for the controller: the work of the core's leader for leases and tasks |
//! | `moves` | for the controller: the next step of an order, at the leader of its partition |
//! | `reports` | for the controller: the reports to the core, and their repetition |
//! | `space` | for the controller: the reports of sizes and of the disk |
//! | `absences` | for the planner: the nodes that were away in each interval of healing |
//! | `stalls` | for the controller: the changes that cannot be planned, and the orders that nobody carries out |
//! | [`LeaderBalancer`] | the leaderships that move to other nodes |
//! | [`Admission`] | the admission of a node to the cluster |
//! | [`PeerDirectories`] | whether the reports of peers exclude this node |
//! | [`LevelRaise`] | whether the feature level may be raised |
//! | [`RouteCache`] | the routes that clients are told |
//!
//! Each part owns its state. It takes the time and a read-only view (`view`), and returns its decisions as data. No
//! part does I/O, changes a replica or knows the shard. The shard's `ControlHost` carries the decisions out.

mod absences;
mod admission;
mod balancer;
mod controller;
mod directories;
#[cfg(test)]
mod fixtures;
mod goals;
mod lease_keeper;
mod level_raise;
mod moves;
mod planner;
mod reports;
mod routes;
mod space;
mod stalls;
mod view;

pub(crate) use admission::{Admission, AdmissionAction, check_members};
pub(crate) use balancer::{BalancerView, LeaderBalancer};
pub(crate) use controller::Controller;
pub(crate) use directories::PeerDirectories;
pub(crate) use level_raise::LevelRaise;
pub(crate) use moves::MemberChange;
pub(crate) use planner::{CoreView, sites};
pub(crate) use routes::{RouteCache, RouteTarget};
pub(crate) use space::ReplicaSizes;
pub(crate) use view::{ClusterNodes, ReplicaSet, ReplicaView};

use crate::model::options::Options;
use std::time::Duration;
use tidelog_metadata::Command;
use tidelog_types::{Monotonic, PartitionId};

/// The deadline when nothing needs a check until something changes.
const NEVER: Monotonic = Monotonic(u64::MAX);
/// The interval between two checks of the orders in progress.
const ORDERS_EVERY: Duration = Duration::from_millis(50);
/// The delay of a report, so that it can include changes of other partitions, which often come together.
const REPORT_AFTER: Duration = Duration::from_millis(20);
/// Time after which a command that did not reach the core is sent again.
const REPEAT_AFTER: Duration = Duration::from_millis(500);

/// The parts of one shard's control plane. They outlast the openings of its WAL.
pub(crate) struct ControlPlane {
    pub(crate) controller: Controller,
    pub(crate) balancer: LeaderBalancer,
    pub(crate) admission: Admission,
    pub(crate) directories: PeerDirectories,
    pub(crate) level_raise: LevelRaise,
    pub(crate) routes: RouteCache,
    /// Commands for the core's log. The shard sends them right after the call that has made them.
    pub(crate) commands: Vec<Command>,
}

impl ControlPlane {
    pub(crate) fn new(options: &Options) -> ControlPlane {
        ControlPlane {
            controller: Controller::new(options.node, options.is_here(PartitionId::CORE)),
            balancer: LeaderBalancer::new(options.node, options.replication.balance_after),
            admission: Admission::default(),
            directories: PeerDirectories::default(),
            level_raise: LevelRaise::default(),
            routes: RouteCache::default(),
            commands: Vec::new(),
        }
    }
}

/// The decisions of one check. The shard proposes the changes first, and then sends the commands.
#[derive(Debug, Default)]
pub(crate) struct ControlActions {
    pub(crate) changes: Vec<MemberChange>,
    /// Commands for the core's log. Each may be lost.
    pub(crate) commands: Vec<Command>,
    /// Partitions whose leaders are to ask the members about their copies of the state.
    pub(crate) to_ask: Vec<PartitionId>,
}
