//! Queries of the core's state. Every node answers them from its own copy.

use crate::access::Account;
use crate::catalog::LogInfo;
use crate::command::ITEMS_MAX;
use crate::disks::Disk;
use crate::groups::Task;
use crate::healing::{ClusterSettings, HealingState};
use crate::history::{self, Change};
use crate::ids::PartitionLifecycle;
use crate::keys::{Keys, Value};
use crate::leases::{Claim, Lease, Leases};
use crate::machines::Machines;
use crate::map::{Members, PartitionMap};
use crate::order::{Order, Reason};
use crate::register::Site;
use serde::{Deserialize, Serialize};
use tidelog_types::limits::RESULT_BYTES_MAX;
use tidelog_types::{LogId, NodeId, PartitionId, PrincipalId, ResourceId};

/// Most bytes of an answer.
pub const ANSWER_BYTES_MAX: usize = RESULT_BYTES_MAX;
/// The most pending partitions that the description of a log names.
const PENDING_NAMED_MAX: usize = 64;

/// A query. The order of the variants is part of the format: new ones come last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Query {
    /// The partitions from this one on.
    Partitions(PartitionId),
    /// The nodes, from this node on.
    Nodes(NodeId),
    /// A key of the key space.
    Get(Vec<u8>),
    /// Keys that begin with these bytes.
    List {
        /// The first bytes of the keys.
        prefix: Vec<u8>,
        /// If set, only keys after this one are listed.
        behind: Option<Vec<u8>>,
    },
    /// The next changes of keys that begin with these bytes.
    Changes {
        /// The first bytes of the keys.
        prefix: Vec<u8>,
        /// The version of the first change.
        from: u64,
    },
    /// The leases after this one.
    Leases(u64),
    /// A resource or a task by its name.
    Resource(String),
    /// A resource or a task by its name. The answer waits until it is free.
    Free(String),
    /// A group. The answer waits until the group has changed since `seen`.
    Group {
        /// Its name.
        name: String,
        /// The last seen value of [`GroupView::changed`], or 0 if there is none.
        seen: u64,
    },
    /// Nodes whose disks are full.
    FullNodes,
    /// The progress of the orders that concern a node.
    Progress(NodeId),
    /// A log by its name.
    Log(String),
    /// A log by its id.
    LogById(LogId),
    /// A log by its id. The answer waits until none of its partitions is pending, or until it is gone.
    Settled(LogId),
    /// Logs in the order of their names.
    Logs {
        /// If set, only logs after this name are listed.
        behind: Option<String>,
    },
    /// The fates of these partitions, of at most [`ITEMS_MAX`].
    Fates(Vec<PartitionId>),
    /// The accounts of clients, from this id on.
    Accounts(PrincipalId),
    /// When partitions were last added to any log.
    Growth,
}

/// The answer to a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// Some partitions.
    Partitions {
        /// The version of the map.
        version: u64,
        /// The partitions, in ascending order.
        partitions: Vec<PartitionView>,
        /// The first partition of the next answer, or `None` if these are the last ones.
        next: Option<PartitionId>,
        /// Partitions move only off drained nodes.
        frozen: bool,
    },
    /// Some nodes.
    Nodes {
        /// The version of the map.
        version: u64,
        /// The nodes, in ascending order.
        nodes: Vec<NodeView>,
        /// The first node of the next answer.
        next: Option<NodeId>,
        /// The settings of the cluster.
        settings: ClusterSettings,
    },
    /// Some keys.
    Keys {
        /// The version of the last change of the key space.
        version: u64,
        /// The keys, in ascending order.
        keys: Vec<KeyView>,
        /// Whether more keys follow the last one.
        more: bool,
    },
    /// Some changes of keys.
    Changes {
        /// The changes in order. All changes of one version are in the same answer.
        changes: Vec<Change>,
        /// The version at which the next query should start.
        next: u64,
    },
    /// The changes that were asked for are not kept any more.
    Compacted {
        /// The first version that is still kept.
        first: u64,
    },
    /// Some leases.
    Leases {
        /// The leases, in ascending order.
        leases: Vec<LeaseView>,
        /// Whether more leases follow the last one.
        more: bool,
    },
    /// A resource.
    Resource {
        /// The resource's number in fences, or `None` if it was never held or was evicted.
        number: Option<ResourceId>,
        /// The current lease, or 0 if the resource is free.
        lease: u64,
    },
    /// A group, or `None` if there is no such group.
    Group(Option<GroupView>),
    /// Nodes whose disks are full, in ascending order.
    FullNodes(Vec<NodeId>),
    /// The progress of the orders that concern a node.
    Progress(NodeProgress),
    /// A log, or `None` if there is no such log.
    Log(Option<LogView>),
    /// Some logs.
    Logs {
        /// The logs, in the order of their names.
        logs: Vec<LogView>,
        /// Whether more logs follow the last one.
        more: bool,
    },
    /// The fates of partitions, in the order of the query.
    Fates(Vec<PartitionLifecycle>),
    /// Some accounts.
    Accounts {
        /// The accounts, in the order of their ids.
        accounts: Vec<Account>,
        /// The first id of the next answer.
        next: Option<PrincipalId>,
    },
    /// The version of the map that last added partitions to an existing log, or 0.
    Growth(u64),
}

/// A log in an answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogView {
    /// Its entry in the catalog.
    pub info: LogInfo,
    /// The numbers of its first 64 pending partitions. A list of logs leaves them out.
    pub pending_numbers: Vec<u32>,
}

impl LogView {
    fn of(log: &LogInfo) -> LogView {
        LogView { info: log.clone(), pending_numbers: Vec::new() }
    }

    pub(crate) fn with_pending(map: &PartitionMap, log: &LogInfo) -> LogView {
        let pending = log.partitions.iter().filter_map(|id| map.held(id)).filter(|held| held.pending);
        let named = pending.take(PENDING_NAMED_MAX.min(log.pending as usize)).map(|held| held.number);
        LogView { info: log.clone(), pending_numbers: named.collect() }
    }
}

/// Counts of a node's replicas, for a caller that waits until the node is drained, removed or replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeProgress {
    /// The version of the map.
    pub version: u64,
    /// The number of partitions that have the node as a current or desired member.
    pub holds: u64,
    /// The number of partitions that still have its lost data directory as a member, or whose new replica has no vote
    /// yet.
    pub lost: u64,
    /// Bytes of the partitions that `holds` counts.
    pub holds_bytes: u64,
    /// Bytes of the partitions that `lost` counts.
    pub lost_bytes: u64,
}

impl NodeProgress {
    fn of(map: &PartitionMap, node: NodeId) -> NodeProgress {
        let mut progress = NodeProgress { version: map.version(), ..NodeProgress::default() };
        for (partition, held) in map.all() {
            let order = map.order(partition);
            if held.members.has(node) || order.is_some_and(|order| order.names(node)) {
                progress.holds += 1;
                progress.holds_bytes = progress.holds_bytes.saturating_add(held.bytes);
            }
            let renews = order.is_some_and(|order| order.reason == Reason::Replaced(node));
            if renews || map.is_lost(&held.members, node) {
                progress.lost += 1;
                progress.lost_bytes = progress.lost_bytes.saturating_add(held.bytes);
            }
        }
        progress
    }
}

/// A group in an answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupView {
    /// A number that rises with each change.
    pub changed: u64,
    /// The tasks, in order of their numbers.
    pub tasks: Vec<Task>,
}

/// A lease in an answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseView {
    /// Its id, which is its token.
    pub lease: u64,
    /// The resource or group that the lease is for.
    pub claim: Claim,
    /// The name of the program that holds it.
    pub holder: String,
    /// The lease's duration in milliseconds.
    pub time_ms: u32,
    /// The number of attached keys.
    pub keys: u64,
}

/// A key in an answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyView {
    /// The key.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
    /// The version of the change that set it.
    pub version: u64,
}

/// A partition in an answer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PartitionView {
    /// The partition.
    pub partition: PartitionId,
    /// Its log.
    pub log: LogId,
    /// Its number in that log.
    pub number: u32,
    /// The wanted number of voters.
    pub replicas: u32,
    /// Its members.
    pub members: Members,
    /// Whether its leader has reported them.
    pub reported: bool,
    /// The change that is under way.
    pub order: Option<Order>,
    /// Its state machines.
    pub machines: Machines,
    /// The voter that should lead it.
    pub preferred: NodeId,
    /// Bytes of its log, to an eighth or to 1 MiB. The leaders of a single node do not report them.
    pub bytes: u64,
}

/// A node in an answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// The node.
    pub node: NodeId,
    /// Its zone, its host and its shards.
    pub site: Site,
    /// Whether an operator has drained it.
    pub drained: bool,
    /// Whether the node is leaving the cluster.
    pub leaves: bool,
    /// Its absences and its maintenance.
    pub standing: HealingState,
    /// Its disk, once it has reported that.
    pub disk: Option<Disk>,
}

impl Query {
    /// Returns the encoding.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("questions are made of numbers")
    }

    /// Decodes a query. Returns `None` if the bytes are not a query that this version knows.
    pub fn decode(bytes: &[u8]) -> Option<Query> {
        postcard::take_from_bytes(bytes).ok().filter(|(_, rest)| rest.is_empty()).map(|(query, _)| query)
    }
}

impl Answer {
    /// Returns the encoding, of at most [`ANSWER_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        encode_with_tail(
            self,
            match self {
                Answer::Log(log) => log.as_slice(),
                Answer::Logs { logs, .. } => logs,
                _ => &[],
            },
        )
    }

    /// Decodes an answer. Returns `None` if the bytes are not an answer.
    pub fn decode(bytes: &[u8]) -> Option<Answer> {
        let (mut answer, tail) = postcard::take_from_bytes(bytes).ok()?;
        match &mut answer {
            Answer::Log(log) => take_tail(tail, log.as_mut_slice()),
            Answer::Logs { logs, .. } => take_tail(tail, logs),
            _ => {}
        }
        Some(answer)
    }
}

/// Encodes a message, and behind it the properties of its logs.
pub(crate) fn encode_with_tail(message: &impl Serialize, logs: &[LogView]) -> Vec<u8> {
    let tail = Vec::from_iter(logs.iter().map(|log| &log.info.properties));
    let bytes = if logs.is_empty() {
        postcard::to_allocvec(message)
    } else {
        postcard::to_allocvec(&(message, tail))
    };
    bytes.expect("answers and outcomes are made of numbers, texts and lists")
}

pub(crate) fn take_tail(tail: &[u8], logs: &mut [LogView]) {
    for (log, properties) in logs.iter_mut().zip(postcard::from_bytes::<Vec<_>>(tail).unwrap_or_default()) {
        log.info.properties = properties;
    }
}

/// As many of the views as fit an answer, and the first one that does not.
fn fitting<T: Serialize>(views: impl Iterator<Item = T>) -> (Vec<T>, Option<T>) {
    let (mut taken, mut bytes) = (Vec::new(), 64);
    for view in views {
        bytes += postcard::experimental::serialized_size(&view).unwrap_or(ANSWER_BYTES_MAX);
        if bytes > ANSWER_BYTES_MAX {
            return (taken, Some(view));
        }
        taken.push(view);
    }
    (taken, None)
}

/// Returns as many of the next changes as fit an answer, or `None` if there is nothing to report yet.
fn changes(space: &Keys, prefix: &[u8], from: u64) -> Option<Answer> {
    /// A watch without matches is advanced after this many versions, long before they are dropped.
    const SAID_AFTER: u64 = 1024;
    let first = space.history.first();
    if !space.history.has(prefix, from) {
        tidelog_types::Branch::WatchCompacted.mark();
        return Some(Answer::Compacted { first });
    }
    // An answer searches a bounded part of the history, and at least one whole version.
    let oldest = space.history.from(from).next().map_or(0, |change| change.version);
    let beyond =
        space.history.version_after(from, SAID_AFTER as usize).map(|version| version.max(oldest + 1));
    let mut next = beyond.unwrap_or(space.version + 1);
    let searched = space.history.from(from).take_while(|change| change.version < next);
    let (mut changes, rest) = fitting(searched.filter(|change| change.key.starts_with(prefix)).cloned());
    tidelog_types::Branch::WatchAnswerFull.mark_if(rest.is_some());
    if let Some(rest) = rest {
        changes.retain(|change| change.version < rest.version);
        next = rest.version;
    }
    let bytes = || space.history.from(from).map(history::size).sum::<usize>();
    (!changes.is_empty()
        || beyond.is_some()
        || next.saturating_sub(from) >= SAID_AFTER
        || bytes() >= history::BYTES_MAX / 16)
        .then_some(Answer::Changes { changes, next })
}

pub(crate) fn answer(map: &PartitionMap, space: &Keys, leases: &Leases, query: &Query) -> Option<Answer> {
    let version = map.version();
    let view = |(key, value): (&[u8], &Value)| KeyView {
        key: key.to_vec(),
        value: value.bytes.clone(),
        version: value.version,
    };
    let resource = |name: &str| {
        let (number, lease) = leases.resource(name).unzip();
        Answer::Resource { number, lease: lease.unwrap_or(0) }
    };
    let described = |log: Option<&LogInfo>| Answer::Log(log.map(|log| LogView::with_pending(map, log)));
    Some(match query {
        Query::Changes { prefix, from } => return changes(space, prefix, *from),
        &Query::Leases(behind) => {
            let view = |(id, lease): (u64, &Lease)| LeaseView {
                lease: id,
                claim: lease.claim.clone(),
                holder: lease.holder.clone(),
                time_ms: lease.time_ms,
                keys: lease.keys.len() as u64,
            };
            let (leases, rest) = fitting(leases.behind(behind).map(view));
            Answer::Leases { leases, more: rest.is_some() }
        }
        Query::Resource(name) => resource(name),
        Query::Free(name) => match resource(name) {
            Answer::Resource { lease: 1.., .. } => return None,
            free => free,
        },
        Query::Group { name, seen } => match leases.groups.get(name.as_bytes()) {
            Some(group) if group.changed <= *seen => return None,
            group => Answer::Group(
                group.map(|group| GroupView { changed: group.changed, tasks: group.tasks.clone() }),
            ),
        },
        Query::Get(key) => {
            let keys = space.values.get(key).map(|value| view((key, value))).into_iter().collect();
            Answer::Keys { version: space.version, keys, more: false }
        }
        Query::List { prefix, behind } => {
            let first = behind.as_ref().unwrap_or(prefix).max(prefix);
            let found = space.values.from(first).skip_while(|(key, _)| behind.as_deref() == Some(*key));
            let (keys, next) = fitting(found.take_while(|(key, _)| key.starts_with(prefix)).map(view));
            Answer::Keys { version: space.version, keys, more: next.is_some() }
        }
        &Query::Progress(node) => Answer::Progress(NodeProgress::of(map, node)),
        Query::Log(_) | Query::Logs { .. } if !map.is_bootstrapped() => return None,
        Query::Log(name) => described(map.log_named(name)),
        &Query::LogById(id) => described(map.log(id)),
        &Query::Settled(id) => match map.log(id) {
            Some(log) if log.pending > 0 => return None,
            settled => described(settled),
        },
        Query::Logs { behind } => {
            let behind = behind.as_deref().unwrap_or_default();
            let (logs, rest) = fitting(
                map.logs_from(behind)
                    .filter(|log| log.name != behind)
                    .map(|log| (LogView::of(log), &log.properties)),
            );
            Answer::Logs { logs: logs.into_iter().map(|(log, _)| log).collect(), more: rest.is_some() }
        }
        Query::Fates(ids) => Answer::Fates(ids.iter().take(ITEMS_MAX).map(|id| map.lifecycle(*id)).collect()),
        &Query::Accounts(first) => {
            let (accounts, next) = fitting(map.access().from(first).cloned());
            Answer::Accounts { accounts, next: next.map(|account| PrincipalId::of(&account.name)) }
        }
        Query::Growth => Answer::Growth(map.grown()),
        Query::FullNodes => Answer::FullNodes(map.nodes().full().collect()),
        &Query::Partitions(first) => {
            let views = map.from(first).map(|(partition, held)| PartitionView {
                partition,
                log: held.log,
                number: held.number,
                replicas: held.replicas,
                members: held.members.clone(),
                reported: held.reported,
                order: map.order(partition).cloned(),
                machines: held.machines.clone(),
                preferred: held.preferred,
                bytes: held.bytes,
            });
            let (partitions, next) = fitting(views);
            let next = next.map(|view| view.partition);
            Answer::Partitions { version, partitions, next, frozen: map.is_frozen() }
        }
        &Query::Nodes(first) => {
            let views = map.nodes().iter().filter(|(node, _)| *node >= first).map(|(node, entry)| NodeView {
                node,
                site: entry.site.clone(),
                drained: entry.drained,
                leaves: entry.leaves,
                standing: entry.standing,
                disk: entry.disk,
            });
            let (nodes, next) = fitting(views);
            Answer::Nodes { version, nodes, next: next.map(|view| view.node), settings: map.settings() }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// See `docs/formats/envelope.md`.
    #[test]
    fn a_log_can_grow_in_answers_and_outcomes() {
        let log = LogView::of(&LogInfo::new(LogId(7), "a".into(), PrincipalId(8), 9, 3));
        let released = [7, 1, b'a', 0, 9, 0, 0, 0, 0x80, 0x80, 0x80, 1, 0, 0, 3, 0, 0, 8, 0];
        assert_eq!(postcard::to_allocvec(&log.info).unwrap(), released, "a new field belongs in the tail");
        let answer = Answer::Logs { logs: vec![log.clone(); 2], more: true };
        let grown = postcard::to_allocvec(&(&answer, vec![5u32, 6])).unwrap();
        assert_eq!(Answer::decode(&grown), Some(answer));
        let outcome = crate::Outcome::Log(log);
        let grown = postcard::to_allocvec(&(&outcome, 5u32)).unwrap();
        assert_eq!(crate::Outcome::decode(&grown), Some(outcome));
    }

    #[test]
    fn keys_are_listed_by_their_first_bytes() {
        let mut space = Keys::default();
        for number in 0..40u8 {
            space.put(vec![b'a' + number / 20, number], vec![number; 6000], None, 0, Default::default());
        }
        let ask = |query| answer(&PartitionMap::bootstrap([], 3), &space, &Leases::default(), &query);
        let (mut behind, mut seen, mut answers) = (None, Vec::new(), 0);
        loop {
            let query = Query::List { prefix: b"b".to_vec(), behind: behind.take() };
            let bytes = ask(query).unwrap().encode();
            assert!(bytes.len() <= ANSWER_BYTES_MAX);
            let Some(Answer::Keys { version: 40, keys, more }) = Answer::decode(&bytes) else { panic!() };
            seen.extend(keys.iter().map(|view| view.key[1]));
            answers += 1;
            if !more {
                break;
            }
            behind = keys.last().map(|view| view.key.clone());
        }
        assert!(answers > 1 && seen.iter().copied().eq(20..40), "{seen:?}");
        let get = |key: &[u8]| match ask(Query::Get(key.to_vec())) {
            Some(Answer::Keys { keys, .. }) => keys.first().map(|view| (view.value.len(), view.version)),
            _ => None,
        };
        assert_eq!((get(&[b'a', 3]), get(b"a")), (Some((6000, 4)), None));
    }

    #[test]
    fn an_old_watch_searches_a_bounded_part_of_the_history_and_misses_nothing() {
        let mut space = Keys::default();
        for n in 1..=3000 {
            space.put(vec![if n % 1025 == 0 { b'a' } else { b'b' }], vec![], None, 0, Default::default());
        }
        let ask = |from| match changes(&space, b"a", from) {
            Some(Answer::Changes { changes, next }) => {
                (Vec::from_iter(changes.iter().map(|it| it.version)), next)
            }
            other => panic!("{other:?}"),
        };
        assert_eq!([1, 1025, 2049].map(ask), [(vec![], 1025), (vec![1025], 2049), (vec![2050], 3001)]);
    }

    #[test]
    fn a_long_map_comes_in_several_answers() {
        let map = PartitionMap::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 9000], 3);
        let (mut first, mut seen, mut answers) = (Some(PartitionId(0)), Vec::new(), 0);
        while let Some(from) = first {
            let query = Query::decode(&Query::Partitions(from).encode()).unwrap();
            let bytes = answer(&map, &Keys::default(), &Leases::default(), &query).unwrap().encode();
            assert!(bytes.len() <= ANSWER_BYTES_MAX);
            let Some(Answer::Partitions { partitions, next, .. }) = Answer::decode(&bytes) else { panic!() };
            seen.extend(partitions.iter().map(|view| view.partition));
            (first, answers) = (next, answers + 1);
        }
        assert!(answers > 1 && seen.iter().copied().eq((0..9000).map(PartitionId)));
    }
}
