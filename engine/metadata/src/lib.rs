//! The state machine of the consistent core: the cluster-wide metadata that the nodes agree on, apart from their
//! partitions' logs.
//!
//! The core is one more replicated partition of the cluster. Its log holds [`Command`]s, and [`Core`] is its state
//! machine, so the same commands lead to the same state on every node.
//!
//! A disaster recovery can restart the core without the tail of its log. The core then enters a new recovery epoch, in
//! which it issues only fencing tokens, versions and partition ids above those that the lost entries may have used.
//!
//! The modules form three layers. A module uses only its own layer and the layers that are listed before it.
//!
//! **The vocabulary** consists of the values that commands, responses and the state are made of.
//!
//! | Module | Content |
//! |---|---|
//! | `command`, `outcome` | the commands in the core's log, and their results |
//! | `access`, `users`, `fair_share` | the permissions and quotas of clients, the verifiers of their passwords, and fair shares for clients without a quota |
//! | `catalog`, `log_view` | the logs: names, settings and partitions |
//! | `epoch`, `ids` | the recovery epoch in tokens and versions; the allocation of partition ids, and what it means if an id is absent |
//! | `members`, `move_request` | the members of a partition, and the steps by which its leader changes them |
//! | `nodes`, `registry` | the state of each node, its admitted data directory, and the address that it has registered |
//! | `disks`, `rereplication`, `state_machines` | the disk usage of nodes, how long they have been offline, and which of them run a partition's state machine |
//! | `claim`, `groups` | the names of leased resources, and task groups that are spread over application instances |
//! | `key_hash`, `ring` | the partition for a record's key, and the hash ring of virtual nodes. Every version computes the same results |
//! | `encoding` | the serialization of one part of the state |
//! | `pages` | the copy-on-write map that makes snapshots cheap |
//!
//! **The state** has three independent parts, each of which applies its own commands.
//!
//! | Module | Content |
//! |---|---|
//! | `map`, `table` | the partition map: the current and the desired members of each partition |
//! | `loads`, `disk_forecast` | the load on shards and the free disk space, by which the map and the planner place replicas |
//! | `keys`, `history` | the key-value store, and its recent changes |
//! | `leases` | leases on resources and tasks, with their fencing tokens |
//! | `snapshot` | the encoding of all three parts in a snapshot |
//!
//! **The readers** compute answers and decisions from the state, and never change it.
//!
//! | Module | Content |
//! |---|---|
//! | `query`, `watches` | the queries of the state, and the index of those that wait for a change |
//! | `authorization` | whether a client or a node may send a command |
//! | `plan`, `targets`, `leaders` | the placement planner, which considers hosts, departing nodes, missing replicas, zones, disks and load; the candidate nodes for a replica; preferred leaders |
//! | `blockers`, `stray_learners` | membership changes that wait for an operator, and learners left over from abandoned moves |
//! | `forecast` | the final placement of partitions after a command, for dry runs |
//! | `voters` | the membership of the core itself |
//!
//! - **Guarantees.** Applying a command never fails, whatever its bytes are. An invalid command changes nothing, and
//!   its outcome gives the reason. The work per command is bounded, however large the state is. Only the core's leader
//!   computes plans, and `apply` merely stores them, so nodes that run different versions still agree.
//! - **Out of scope.** This crate does not know which nodes are up, reads no clocks, and does not carry out move
//!   requests.
//!
//! `docs/internals/formats/core.md` describes the encoding.
//!
//! # Terminology
//! `docs/reference/glossary.md` defines the terms that all crates share. This crate owns the following ones.
//!
//! - *Consistent core*, or *the core*: the Raft group that stores the cluster's metadata.
//! - *Catalog*: the list of logs, with their settings and partitions.
//! - *Partition map*: the versioned record of which nodes hold the replicas of each partition.
//! - *Move*: the replacement of one replica of a partition by a replica on another node.
//! - *Drain*: to move a node's leaderships and replicas to other nodes.
//! - *Admit*: to record a node's data directory as a member of the cluster.
//! - *Registration*: the address and the topology that a node advertises.
//! - *Task group*: a fixed number of tasks, which the core distributes over the applications that have joined the
//!   group.
//! - *Forced recovery*: an operator's restart of a partition that has lost its quorum, which may lose the tail of its
//!   log.
#![expect(
    clippy::result_large_err,
    reason = "a rejection is an `Outcome`, and each command returns one anyway"
)]

mod access;
mod authorization;
mod blockers;
mod catalog;
mod claim;
mod command;
mod disk_forecast;
mod disks;
mod encoding;
mod epoch;
mod fair_share;
mod forecast;
mod groups;
mod history;
mod ids;
mod key_hash;
mod keys;
mod leaders;
mod leases;
mod loads;
mod log_view;
mod map;
mod members;
mod move_request;
mod nodes;
mod outcome;
mod pages;
mod plan;
mod query;
mod registry;
mod rereplication;
mod ring;
mod snapshot;
mod state_machines;
mod stray_learners;
mod table;
mod targets;
mod tiering;
mod users;
mod voters;
mod watches;

pub use access::{Access, Account, AccountChange, EVERY_CLIENT, GRANTS_MAX, Grant, PermissionKind, Quota};
pub use blockers::{Blocker, blockers};
pub use catalog::{
    DesiredState, InitialCursors, LogInfo, LogRejection, LogSpec, LogState, OrphanPartition, Properties,
    check_log_name,
};
pub use claim::{Claim, NAME_BYTES_MAX, check_name, resource_id, task_id};
pub use command::{Command, ITEMS_MAX};
pub use disks::{Disk, DiskPressure, DiskReport, DiskUsage, DiskWatermark, MovedBytes, should_report_size};
pub use fair_share::FairShare;
pub use forecast::{Forecast, Relocation};
pub use groups::{Assignment, TASKS_MAX, Task};
pub use history::Change;
pub use ids::{PartitionIds, PartitionLifecycle};
pub use key_hash::{KEY_HASH_VERSION, key_hash, partition_of, partition_of_hash};
pub use keys::{KEY_BYTES_MAX, KEY_SPACE_BYTES_MAX, VALUE_BYTES_MAX};
pub use leaders::plan_leaders;
pub use leases::{
    ATTACHED_BYTES_MAX, ATTACHED_KEYS_MAX, GrantedTokens, LEASE_TTL_MS, LEASES_MAX, RESOURCES_MAX,
};
pub use loads::channels_per_shard;
pub use log_view::LogView;
pub use map::PartitionMap;
pub use map::absences::rereplication_states_after;
pub use members::{Members, directory_tag};
pub use move_request::{MoveReason, MoveRequest, PlannedChange};
pub use nodes::{NodeEntry, NodeTable, PlacementNode};
pub use outcome::Outcome;
pub use plan::{MOVES_PER_NODE, plan};
pub use query::{
    GroupView, KeyView, LeaseView, NodeProgress, NodeView, PartitionView, Query, QueryResponse,
    RESPONSE_BYTES_MAX,
};
pub use registry::{DirectoryRegistration, NodeRegistry, RegisteredNode, Registration, Topology};
pub use rereplication::{ClusterSettings, RereplicationHold, RereplicationState};
pub use ring::HashRing;
pub use state_machines::{StateMachineInfo, StateMachineReport};
pub use stray_learners::LearnerTracker;
pub use table::{PartitionEntry, RecoveryEpochs};
pub use tiering::{ArchiveBucket, LocalRetention};
pub use users::{DecoyKey, ScramMechanism, User, UserChange, UserView, Users, Verifier};
pub use voters::{CoreMembers, Presence, initial_voters, next_core_members, voter_count_for};
pub use watches::{ClaimHistory, WatchIndex, WatchProgress};

use keys::Keys;
use leases::Leases;
use tidelog_types::{Generation, Index, NodeId, Position, PrincipalId};

/// The state of the core. The default is the state before the first command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Core {
    map: PartitionMap,
    keys: Keys,
    leases: Leases,
    /// The index of the first entry that the last [`Command::Skip`] skipped, or 0 if there was none.
    first_skipped: Index,
}

impl Core {
    /// For tests: returns a state with one log, whose partitions have these voters.
    #[doc(hidden)]
    pub fn bootstrap(placement: impl IntoIterator<Item = Vec<NodeId>>, replication: usize) -> Core {
        Core { map: PartitionMap::bootstrap(placement, replication), ..Core::default() }
    }

    /// The partition map.
    pub fn map(&self) -> &PartitionMap {
        &self.map
    }

    /// The keys that are not attached to a lease, with their values and owners, in key order.
    pub fn unleased_keys(&self) -> impl Iterator<Item = (&[u8], &[u8], PrincipalId)> {
        self.keys
            .values
            .iter_from(&[][..])
            .filter(|(_, value)| value.lease == 0)
            .map(|(key, value)| (key, &value.bytes[..], value.owner))
    }

    /// The fencing tokens that have been granted.
    pub fn granted_tokens(&self) -> &GrantedTokens {
        &self.leases.granted
    }

    /// Returns every lease's id, renewal count and duration in milliseconds.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64, u32)> {
        self.leases.iter_after(0).map(|(id, lease)| (id, lease.renewals, lease.ttl_ms))
    }

    /// Returns the leases that have expired according to the seconds counted in the log, with their renewal counts.
    /// Each item is a lease id and a count. `generation` is that of the calling leader.
    pub fn overdue(&self, generation: Generation) -> impl Iterator<Item = (u64, u64)> {
        self.leases.overdue(generation)
    }

    /// Returns the task assignments that the core's leader should propose next.
    pub fn assignments(&self) -> Vec<Assignment> {
        self.leases.assignments()
    }

    /// The index of the first entry that the last [`Command::Skip`] skipped, or 0 if there was none.
    pub fn first_skipped(&self) -> Index {
        self.first_skipped
    }

    /// Records that the entries from `first` up to the next applied entry are skipped.
    pub fn skip(&mut self, first: Index) {
        self.first_skipped = first;
    }

    /// Applies the command of the entry at `position` in the core's log, and returns its outcome.
    pub fn apply(&mut self, position: Position, command: &[u8]) -> Outcome {
        // The first entry of a new recovery epoch raises all counters above the values that lost entries may have used.
        let epoch_floor = epoch::epoch_floor(position.generation);
        self.map.raise_floor(epoch_floor);
        self.keys.raise_floor(epoch_floor);
        self.leases.raise_floor(epoch_floor);
        let Some((command, principal)) = Command::decode_with_author(command) else {
            return Outcome::Rejected("this version of Tidelog does not support the command".into());
        };
        if let Err(reason) = authorization::check(&self.map, &self.keys, &self.leases, principal, &command) {
            return Outcome::Denied(reason);
        }
        match command.truncated() {
            Command::Put { key, value, expected, lease } => self.put(key, value, expected, lease, principal),
            // The key must not exist (expected version 0), and is attached to no lease (lease 0).
            Command::RestoreKey { key, value, owner } => self.put(key, value, Some(0), 0, owner),
            Command::Delete { key, expected } => {
                let old_lease = self.keys.lease_of(&key);
                let outcome = self.keys.delete(&key, expected);
                if matches!(outcome, Outcome::Done { .. }) {
                    self.leases.detach(old_lease, &key);
                }
                outcome
            }
            Command::Grant { resource, holder, ttl_ms } => {
                self.end_invalidated(position, &Claim::Resource(resource.clone()), &holder);
                self.leases.grant(position, resource, (holder, principal), ttl_ms)
            }
            Command::Join { group, tasks, holder, ttl_ms } => {
                self.end_invalidated(position, &Claim::Group(group.clone()), &holder);
                self.leases.join(position, group, tasks, (holder, principal), ttl_ms)
            }
            Command::Renew(ids) => {
                self.leases.renew(&ids, |lease| self.map.access().may_hold(lease.owner, &lease.claim))
            }
            Command::Revoke(id) => {
                self.end_lease(position, id, None);
                Outcome::Done { version: self.keys.version }
            }
            Command::ReleaseTask { group, task, token } => {
                self.leases.release_task(position, &group, task, token)
            }
            Command::Expire(expired) => {
                self.expire(position, &expired);
                Outcome::Done { version: self.keys.version }
            }
            Command::Skip(_) => {
                self.map.advance_past_skipped();
                Outcome::Done { version: self.keys.version }
            }
            Command::Tick => {
                self.leases.clock.tick(position);
                Outcome::Done { version: self.keys.version }
            }
            Command::Assign(assignments) => {
                self.leases.assign(position, &assignments);
                Outcome::Done { version: self.keys.version }
            }
            command => self.map.apply_as(principal, command),
        }
    }

    /// Sets a key, and moves it from its old lease to `lease`, where 0 means no lease. The key is attached first,
    /// because attaching can be rejected, and the attachment is undone if the write itself is rejected.
    fn put(
        &mut self,
        key: Vec<u8>,
        value: Vec<u8>,
        expected: Option<u64>,
        lease: u64,
        principal: PrincipalId,
    ) -> Outcome {
        let old_lease = self.keys.lease_of(&key);
        let reattached_key = if lease == old_lease { Vec::new() } else { key.clone() };
        if lease != old_lease
            && lease != 0
            && let Err(rejected) = self.leases.attach(lease, &reattached_key)
        {
            return rejected;
        }
        let outcome = self.keys.put(key, value, expected, lease, principal);
        if lease != old_lease {
            let lease_to_detach = if matches!(outcome, Outcome::Done { .. }) { old_lease } else { lease };
            self.leases.detach(lease_to_detach, &reattached_key);
        }
        outcome
    }

    /// Ends the holder's lease on `claim` if a recovery of the core has invalidated it, so that a repeated request gets
    /// a new fencing token.
    fn end_invalidated(&mut self, position: Position, claim: &Claim, holder: &str) {
        if let Some(id) = self.leases.invalidated_lease(claim, holder) {
            self.end_lease(position, id, None);
        }
    }

    /// Ends the `expired` leases, stopping before their attached keys would exceed the limit for a single lease, which
    /// bounds the work. The leader proposes the remaining leases again.
    fn expire(&mut self, position: Position, expired: &[(u64, u64)]) {
        let mut key_count = 0;
        for (id, renewals) in expired {
            key_count += self.leases.leases.get(&leases::lease_key(*id)).map_or(0, |lease| lease.keys.len());
            if key_count > ATTACHED_KEYS_MAX {
                break;
            }
            self.end_lease(position, *id, Some(*renewals));
        }
    }

    /// Ends a lease, and deletes its keys. If `expected_renewals` is given and differs from the lease's renewal count,
    /// nothing changes.
    fn end_lease(&mut self, position: Position, id: u64, expected_renewals: Option<u64>) {
        if let Some(lease) = self.leases.end(position, id, expected_renewals) {
            self.keys.delete_all(&lease.keys);
        }
    }

    /// Evaluates a query against the state. Returns `None` if there is nothing to report yet.
    pub fn query(&self, query: &Query) -> Option<QueryResponse> {
        query::evaluate(&self.map, &self.keys, &self.leases, query)
    }
}

#[cfg(test)]
mod tests;
