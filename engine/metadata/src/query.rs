//! Read-only queries of the consistent core's state. Every node serves them from its own replica of that state.
//!
//! Besides the partition map, the core stores a *key space* (a small key-value store) and leases. A lease is for a
//! resource, or for membership of a task group.

use crate::access::Account;
use crate::catalog::LogInfo;
use crate::claim::Claim;
use crate::command::ITEMS_MAX;
use crate::disks::Disk;
use crate::groups::Task;
use crate::history::{self, Change};
use crate::ids::PartitionLifecycle;
use crate::keys::{Keys, Value};
use crate::leases::{Lease, Leases};
use crate::log_view::LogView;
use crate::map::PartitionMap;
use crate::members::Members;
use crate::move_request::{MoveReason, MoveRequest};
use crate::registry::Topology;
use crate::rereplication::{ClusterSettings, RereplicationState};
use crate::state_machines::StateMachineInfo;
use crate::users::{User, UserView};
use serde::{Deserialize, Serialize};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{LogId, NodeId, PartitionId, PrincipalId, ResourceId};

/// The maximum size of an encoded response, in bytes.
pub const RESPONSE_BYTES_MAX: usize = RESULT_BYTES_MAX;

/// A query of the core's state. The order of the variants is part of the wire format, so new variants must be added at
/// the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Query {
    /// Lists the partitions, starting at this id.
    Partitions(PartitionId),
    /// Lists the nodes, starting at this id.
    Nodes(NodeId),
    /// Gets one key of the key space.
    Get(Vec<u8>),
    /// Lists the keys with a prefix.
    List {
        /// The prefix of the keys.
        prefix: Vec<u8>,
        /// If set, only keys after this one are listed.
        after: Option<Vec<u8>>,
    },
    /// Watches the keys with a prefix, and returns their next changes.
    Changes {
        /// The prefix of the keys.
        prefix: Vec<u8>,
        /// The version of the first change to return.
        from: u64,
    },
    /// Lists the leases with an id above this one.
    Leases(u64),
    /// Gets a resource or a task by name.
    Resource(String),
    /// Gets a resource or a task by name. The response is delayed until no lease holds the resource or task.
    WaitUntilFree(String),
    /// Gets a task group. The response is delayed until the group has changed since `seen_version`.
    Group {
        /// The name of the group.
        name: String,
        /// The last seen value of [`GroupView::version`], or 0 if there is none.
        seen_version: u64,
    },
    /// Lists the nodes whose disks are full.
    FullNodes,
    /// Gets the progress of the moves that involve a node.
    Progress(NodeId),
    /// Gets a log by name.
    Log(String),
    /// Gets a log by id.
    LogById(LogId),
    /// Gets a log by id. The response is delayed until all its partitions have committed its settings, or until the log
    /// is deleted.
    WaitUntilSettled(LogId),
    /// Lists the logs in the order of their names.
    Logs {
        /// If set, only logs after this name are listed.
        after: Option<String>,
    },
    /// Gets the lifecycle status of these partitions, up to [`ITEMS_MAX`] of them.
    Lifecycles(Vec<PartitionId>),
    /// Lists the accounts of clients, starting at this id.
    Accounts(PrincipalId),
    /// Gets the version of the partition map that last added partitions to an existing log.
    LastGrowthVersion,
    /// Lists the users, starting at this id.
    Users(PrincipalId),
    /// Lists the nodes that are leaving the cluster or have left it.
    RemovedNodes,
    /// Returns the bucket for archived records.
    Archive,
}

/// The response to a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueryResponse {
    /// A page of partitions.
    Partitions {
        /// The version of the partition map.
        version: u64,
        /// The partitions, in ascending order.
        partitions: Vec<PartitionView>,
        /// The first partition of the next page, or `None` if this is the last page.
        next: Option<PartitionId>,
        /// Whether balancing is off, so that partitions move only off drained nodes.
        frozen: bool,
    },
    /// A page of nodes.
    Nodes {
        /// The version of the partition map.
        version: u64,
        /// The nodes, in ascending order.
        nodes: Vec<NodeView>,
        /// The first node of the next page, or `None` if this is the last page.
        next: Option<NodeId>,
        /// The settings of the cluster.
        settings: ClusterSettings,
    },
    /// A page of keys.
    Keys {
        /// The version of the last change of the key space.
        version: u64,
        /// The keys, in ascending order.
        keys: Vec<KeyView>,
        /// Whether more keys follow the last one.
        more: bool,
    },
    /// A batch of changes to keys.
    Changes {
        /// The changes, in order. All changes of one version are in the same response.
        changes: Vec<Change>,
        /// The version at which the next query should start.
        next: u64,
    },
    /// The requested changes are no longer retained.
    Compacted {
        /// The first version that is still retained.
        first: u64,
    },
    /// A page of leases.
    Leases {
        /// The leases, in ascending order.
        leases: Vec<LeaseView>,
        /// Whether more leases follow the last one.
        more: bool,
    },
    /// A resource.
    Resource {
        /// The id that accompanies the resource's fencing tokens in writes, or `None` if the resource was never held or
        /// was evicted from the core's table.
        id: Option<ResourceId>,
        /// The current lease, or 0 if the resource is free.
        lease: u64,
    },
    /// A task group, or `None` if there is no such group.
    Group(Option<GroupView>),
    /// Nodes whose disks are full, in ascending order.
    FullNodes(Vec<NodeId>),
    /// The progress of the moves that involve a node.
    Progress(NodeProgress),
    /// A log, or `None` if there is no such log.
    Log(Option<LogView>),
    /// A page of logs.
    Logs {
        /// The logs, in the order of their names.
        logs: Vec<LogView>,
        /// Whether more logs follow the last one.
        more: bool,
    },
    /// The lifecycle status of each partition, in the order of the query.
    Lifecycles(Vec<PartitionLifecycle>),
    /// A page of accounts.
    Accounts {
        /// The accounts, in the order of their ids.
        accounts: Vec<Account>,
        /// The first id of the next page, or `None` if this is the last page.
        next: Option<PrincipalId>,
    },
    /// The version of the partition map that last added partitions to an existing log, or 0.
    LastGrowthVersion(u64),
    /// A page of users.
    Users {
        /// The users, in the order of their ids.
        users: Vec<UserView>,
        /// The first id of the next page, or `None` if this is the last page.
        next: Option<PrincipalId>,
    },
    /// Nodes that are leaving the cluster or have left it.
    RemovedNodes(Vec<NodeId>),
    /// The bucket for archived records, if the cluster has one.
    Archive(Option<crate::ArchiveBucket>),
}

/// Counts of a node's replicas, for a caller that waits until the node is drained, removed or replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeProgress {
    /// The version of the partition map.
    pub version: u64,
    /// The number of partitions that have the node as a current or desired member.
    pub partitions: u64,
    /// The number of partitions that still have the node's lost data directory as a member, or whose replacement
    /// replica is not yet a voter.
    pub lost_partitions: u64,
    /// The total size of the partitions that `partitions` counts, in bytes.
    pub bytes: u64,
    /// The total size of the partitions that `lost_partitions` counts, in bytes.
    pub lost_bytes: u64,
}

impl NodeProgress {
    fn new(map: &PartitionMap, node: NodeId) -> NodeProgress {
        let mut progress = NodeProgress { version: map.version(), ..NodeProgress::default() };
        for (partition, entry) in map.entries() {
            let request = map.move_request(partition);
            if entry.members.contains(node) || request.is_some_and(|request| request.has_desired_member(node))
            {
                progress.partitions += 1;
                progress.bytes = progress.bytes.saturating_add(entry.bytes);
            }
            let is_being_replaced =
                request.is_some_and(|request| request.reason == MoveReason::Replaced(node));
            if is_being_replaced || map.is_lost(&entry.members, node) {
                progress.lost_partitions += 1;
                progress.lost_bytes = progress.lost_bytes.saturating_add(entry.bytes);
            }
        }
        progress
    }
}

/// A task group in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupView {
    /// A number that increases with each change of the group.
    pub version: u64,
    /// The tasks, in order of their numbers.
    pub tasks: Vec<Task>,
}

/// A lease in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseView {
    /// The lease's id, which is also its fencing token.
    pub lease: u64,
    /// The resource or group that the lease is for.
    pub claim: Claim,
    /// The name of the application that holds the lease.
    pub holder: String,
    /// The lease's time to live, in milliseconds.
    pub ttl_ms: u32,
    /// The number of attached keys.
    pub keys: u64,
}

/// A key in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyView {
    /// The key.
    pub key: Vec<u8>,
    /// The key's value.
    pub value: Vec<u8>,
    /// The version of the change that set the value.
    pub version: u64,
}

/// A partition in a response.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionView {
    /// The partition.
    pub partition: PartitionId,
    /// The log that the partition belongs to.
    pub log: LogId,
    /// The partition's number in that log.
    pub number: u32,
    /// The desired number of voters.
    pub replicas: u32,
    /// The current members.
    pub members: Members,
    /// Whether the partition's leader has reported the members.
    pub reported: bool,
    /// The membership change that is in progress, if any.
    pub move_request: Option<MoveRequest>,
    /// Which nodes run a state machine for the partition.
    pub state_machines: StateMachineInfo,
    /// The voter that should lead the partition.
    pub preferred_leader: NodeId,
    /// The size of the partition's log in bytes, accurate to an eighth of the size or to 1 MiB, whichever is larger. In
    /// a single-node cluster, leaders do not report sizes.
    pub bytes: u64,
}

/// A node in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// The node.
    pub node: NodeId,
    /// The node's zone, host and number of shards.
    pub topology: Topology,
    /// Whether an operator has drained the node.
    pub drained: bool,
    /// Whether the node is leaving the cluster.
    pub leaving: bool,
    /// The node's absence counter and maintenance timer.
    pub rereplication: RereplicationState,
    /// The node's disk, once the node has reported it.
    pub disk: Option<Disk>,
}

impl Query {
    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a query always serializes")
    }

    /// Decodes a query. Returns `None` if the bytes are not a query that this version knows.
    pub fn decode(bytes: &[u8]) -> Option<Query> {
        postcard::take_from_bytes(bytes)
            .ok()
            .filter(|(_, trailing)| trailing.is_empty())
            .map(|(query, _)| query)
    }
}

impl QueryResponse {
    /// Returns the encoding, of at most [`RESPONSE_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a response always serializes")
    }

    /// Decodes a response. Returns `None` if the bytes are not a valid response.
    pub fn decode(bytes: &[u8]) -> Option<QueryResponse> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Returns as many of the views as fit into one response, and the first view that does not fit.
fn fill_page<T: Serialize>(views: impl Iterator<Item = T>) -> (Vec<T>, Option<T>) {
    /// The bytes that are reserved for the response's other fields.
    const OVERHEAD_BYTES: usize = 64;
    let mut page = Vec::new();
    let mut bytes = OVERHEAD_BYTES;
    for view in views {
        bytes += postcard::serialized_size(&view).unwrap_or(RESPONSE_BYTES_MAX);
        if bytes > RESPONSE_BYTES_MAX {
            return (page, Some(view));
        }
        page.push(view);
    }
    (page, None)
}

/// Returns as many of the next changes as fit into one response, or `None` if there is nothing to report yet.
fn changes(key_space: &Keys, prefix: &[u8], from: u64) -> Option<QueryResponse> {
    /// A watch without matches is sent a progress update after this many versions, long before they are dropped from
    /// the history. It is also the number of changes that one response scans.
    const PROGRESS_INTERVAL: u64 = 1024;
    let first = key_space.history.first_version();
    if !key_space.history.is_complete(prefix, from) {
        tidelog_types::Branch::WatchCompacted.mark();
        return Some(QueryResponse::Compacted { first });
    }
    // One response scans a bounded part of the history, but always at least one complete version.
    let oldest_version = key_space.history.iter_from(from).next().map_or(0, |change| change.version);
    let scan_end = key_space
        .history
        .version_after(from, PROGRESS_INTERVAL as usize)
        .map(|version| version.max(oldest_version + 1));
    let mut next = scan_end.unwrap_or(key_space.version + 1);
    let scanned_changes = key_space.history.iter_from(from).take_while(|change| change.version < next);
    let (mut changes, first_omitted) =
        fill_page(scanned_changes.filter(|change| change.key.starts_with(prefix)).cloned());
    tidelog_types::Branch::WatchResponseFull.mark_if(first_omitted.is_some());
    if let Some(first_omitted) = first_omitted {
        // The changes of one version are never split, so the whole version is left for the next response.
        changes.retain(|change| change.version < first_omitted.version);
        next = first_omitted.version;
    }
    // Without matches, respond only if the watch needs to advance: the scan stopped early, or the watch is so many
    // versions or bytes behind that its start could soon be dropped from the history.
    let unread_bytes = || key_space.history.iter_from(from).map(history::size).sum::<usize>();
    (!changes.is_empty()
        || scan_end.is_some()
        || next.saturating_sub(from) >= PROGRESS_INTERVAL
        || unread_bytes() >= history::BYTES_MAX / 16)
        .then_some(QueryResponse::Changes { changes, next })
}

/// Returns the response to a query, or `None` if the query must wait until the state changes.
pub(crate) fn evaluate(
    map: &PartitionMap,
    key_space: &Keys,
    leases: &Leases,
    query: &Query,
) -> Option<QueryResponse> {
    let view = |(key, value): (&[u8], &Value)| KeyView {
        key: key.to_vec(),
        value: value.bytes.clone(),
        version: value.version,
    };
    let resource = |name: &str| {
        let (id, lease) = leases.resource(name).unzip();
        QueryResponse::Resource { id, lease: lease.unwrap_or(0) }
    };
    let describe = |log: Option<&LogInfo>| QueryResponse::Log(log.map(|log| map.log_view(log)));
    Some(match query {
        Query::Changes { prefix, from } => return changes(key_space, prefix, *from),
        &Query::Leases(after) => {
            let view = |(id, lease): (u64, &Lease)| LeaseView {
                lease: id,
                claim: lease.claim.clone(),
                holder: lease.holder.clone(),
                ttl_ms: lease.ttl_ms,
                keys: lease.keys.len() as u64,
            };
            let (leases, first_omitted) = fill_page(leases.iter_after(after).map(view));
            QueryResponse::Leases { leases, more: first_omitted.is_some() }
        }
        Query::Resource(name) => resource(name),
        Query::WaitUntilFree(name) => match resource(name) {
            QueryResponse::Resource { lease: 1.., .. } => return None,
            free => free,
        },
        Query::Group { name, seen_version } => match leases.groups.get(name.as_bytes()) {
            Some(group) if group.version <= *seen_version => return None,
            group => QueryResponse::Group(
                group.map(|group| GroupView { version: group.version, tasks: group.tasks.clone() }),
            ),
        },
        Query::Get(key) => {
            let keys = key_space.values.get(key).map(|value| view((key, value))).into_iter().collect();
            QueryResponse::Keys { version: key_space.version, keys, more: false }
        }
        Query::List { prefix, after } => {
            let first = after.as_ref().unwrap_or(prefix).max(prefix);
            let candidates =
                key_space.values.iter_from(first).skip_while(|(key, _)| after.as_deref() == Some(*key));
            let (keys, next) = fill_page(candidates.take_while(|(key, _)| key.starts_with(prefix)).map(view));
            QueryResponse::Keys { version: key_space.version, keys, more: next.is_some() }
        }
        &Query::Progress(node) => QueryResponse::Progress(NodeProgress::new(map, node)),
        Query::Log(_) | Query::Logs { .. } if !map.is_bootstrapped() => return None,
        Query::Log(name) => describe(map.log_named(name)),
        &Query::LogById(id) => describe(map.log(id)),
        &Query::WaitUntilSettled(id) => match map.log(id) {
            Some(log) if log.pending > 0 => return None,
            settled => describe(settled),
        },
        Query::Logs { after } => {
            let after = after.as_deref().unwrap_or_default();
            let (logs, first_omitted) =
                fill_page(map.logs_from(after).filter(|log| log.name != after).map(LogView::new));
            QueryResponse::Logs { logs, more: first_omitted.is_some() }
        }
        Query::Lifecycles(ids) => {
            QueryResponse::Lifecycles(ids.iter().take(ITEMS_MAX).map(|id| map.lifecycle(*id)).collect())
        }
        &Query::Accounts(first) => {
            let (accounts, next) = fill_page(map.access().accounts_from(first).cloned());
            QueryResponse::Accounts { accounts, next: next.map(|account| PrincipalId::of(&account.name)) }
        }
        &Query::Users(first) => {
            let (users, next) = fill_page(map.access().users().iter_from(first).map(User::view));
            QueryResponse::Users { users, next: next.map(|user| PrincipalId::of(&user.name)) }
        }
        Query::LastGrowthVersion => QueryResponse::LastGrowthVersion(map.last_growth_version()),
        Query::FullNodes => QueryResponse::FullNodes(map.nodes().full_nodes().collect()),
        Query::Archive => QueryResponse::Archive(map.archive().cloned()),
        Query::RemovedNodes => QueryResponse::RemovedNodes(map.removed_nodes().collect()),
        &Query::Partitions(first) => partitions_page(map, first),
        &Query::Nodes(first) => nodes_page(map, first),
    })
}

/// Returns one page of the partitions, from `first` on.
fn partitions_page(map: &PartitionMap, first: PartitionId) -> QueryResponse {
    let views = map.entries_from(first).map(|(partition, entry)| PartitionView {
        partition,
        log: entry.log,
        number: entry.number,
        replicas: entry.replicas,
        members: entry.members.clone(),
        reported: entry.reported,
        move_request: map.move_request(partition).cloned(),
        state_machines: entry.state_machines.clone(),
        preferred_leader: entry.preferred_leader,
        bytes: entry.bytes,
    });
    let (partitions, next) = fill_page(views);
    let next = next.map(|view| view.partition);
    QueryResponse::Partitions { version: map.version(), partitions, next, frozen: map.is_frozen() }
}

/// Returns one page of the nodes, from `first` on.
fn nodes_page(map: &PartitionMap, first: NodeId) -> QueryResponse {
    let views = map.nodes().iter().filter(|(node, _)| *node >= first).map(|(node, entry)| NodeView {
        node,
        topology: entry.topology.clone(),
        drained: entry.drained,
        leaving: entry.leaving,
        rereplication: entry.rereplication,
        disk: entry.disk,
    });
    let (nodes, next) = fill_page(views);
    QueryResponse::Nodes {
        version: map.version(),
        nodes,
        next: next.map(|view| view.node),
        settings: map.settings(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A newer version may append fields after a message, in its *extension tail*, and this version must ignore them.
    /// See `docs/internals/formats/envelope.md`.
    #[test]
    fn responses_and_outcomes_tolerate_extension_tail() {
        let log = LogView::new(&LogInfo::new(LogId(7), "a".into(), PrincipalId(8), 9, 3));
        let documented_encoding = [7, 1, b'a', 0, 9, 0, 0, 0, 0x80, 0x80, 0x80, 1, 0, 0, 0, 3, 0, 0, 8, 0, 0];
        assert_eq!(postcard::to_vec(&log.info).unwrap(), documented_encoding);
        let response = QueryResponse::Logs { logs: vec![log.clone(); 2], more: true };
        let extended = postcard::to_vec(&(&response, vec![5u32, 6])).unwrap();
        assert_eq!(QueryResponse::decode(&extended), Some(response));
        let outcome = crate::Outcome::Log(log);
        let extended = postcard::to_vec(&(&outcome, 5u32)).unwrap();
        assert_eq!(crate::Outcome::decode(&extended), Some(outcome));
    }

    #[test]
    fn keys_are_listed_by_prefix_in_pages() {
        let mut key_space = Keys::default();
        // Twenty keys start with `a` and twenty with `b`. The values are too large for one page.
        for number in 0..40u8 {
            key_space.put(vec![b'a' + number / 20, number], vec![number; 6000], None, 0, Default::default());
        }
        let run_query =
            |query| evaluate(&PartitionMap::bootstrap([], 3), &key_space, &Leases::default(), &query);
        let mut after = None;
        let mut seen = Vec::new();
        let mut response_count = 0;
        loop {
            let query = Query::List { prefix: b"b".to_vec(), after: after.take() };
            let bytes = run_query(query).unwrap().encode();
            assert!(bytes.len() <= RESPONSE_BYTES_MAX);
            let Some(QueryResponse::Keys { version: 40, keys, more }) = QueryResponse::decode(&bytes) else {
                panic!("expected a page of keys at version 40")
            };
            seen.extend(keys.iter().map(|view| view.key[1]));
            response_count += 1;
            if !more {
                break;
            }
            after = keys.last().map(|view| view.key.clone());
        }
        assert!(response_count > 1 && seen.iter().copied().eq(20..40), "{seen:?}");
        let get = |key: &[u8]| match run_query(Query::Get(key.to_vec())) {
            Some(QueryResponse::Keys { keys, .. }) => {
                keys.first().map(|view| (view.value.len(), view.version))
            }
            _ => None,
        };
        assert_eq!((get(&[b'a', 3]), get(b"a")), (Some((6000, 4)), None));
    }

    #[test]
    fn lagging_watch_scans_bounded_history_and_misses_nothing() {
        let mut key_space = Keys::default();
        // Only versions 1025 and 2050 match the watch, and each poll scans at most 1024 changes.
        for n in 1..=3000 {
            key_space.put(vec![if n % 1025 == 0 { b'a' } else { b'b' }], vec![], None, 0, Default::default());
        }
        let poll = |from| match changes(&key_space, b"a", from) {
            Some(QueryResponse::Changes { changes, next }) => {
                (Vec::from_iter(changes.iter().map(|change| change.version)), next)
            }
            other => panic!("{other:?}"),
        };
        assert_eq!([1, 1025, 2049].map(poll), [(vec![], 1025), (vec![1025], 2049), (vec![2050], 3001)]);
    }

    #[test]
    fn large_partition_map_is_paginated() {
        let map = PartitionMap::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 9000], 3);
        let mut first = Some(PartitionId(0));
        let mut seen = Vec::new();
        let mut response_count = 0;
        while let Some(from) = first {
            let query = Query::decode(&Query::Partitions(from).encode()).unwrap();
            let bytes = evaluate(&map, &Keys::default(), &Leases::default(), &query).unwrap().encode();
            assert!(bytes.len() <= RESPONSE_BYTES_MAX);
            let Some(QueryResponse::Partitions { partitions, next, .. }) = QueryResponse::decode(&bytes)
            else {
                panic!("expected a page of partitions")
            };
            seen.extend(partitions.iter().map(|view| view.partition));
            (first, response_count) = (next, response_count + 1);
        }
        assert!(response_count > 1 && seen.iter().copied().eq((0..9000).map(PartitionId)));
    }
}
