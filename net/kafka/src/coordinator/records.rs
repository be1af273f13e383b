//! The records of the log `__consumer_offsets`. Each record replaces one piece of a group's state (its membership,
//! one member of the consumer group protocol, or one offset), so any suffix of the log that contains all live records is
//! enough to restore the groups.

use super::assignor::Assignor;
use super::partition_set::PartitionSet;
use crate::reads::read;
use crate::wire::{Decoder, Topic, Wire};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_node::errors::InvalidReason;
use tidelog_node::{ConsistencyLevel, Partition, RequestError};
use tidelog_protocol::Start;
use tidelog_types::{LogId, PrincipalId, RecoveryEpoch, ReplicatedMs};

/// The number of partitions of `__consumer_offsets`. Any additional partitions stay unused.
pub(crate) const PARTITIONS: u32 = 16;

/// Returns the index of the `__consumer_offsets` partition that stores a group.
pub fn partition_of_group(group: &str) -> u32 {
    tidelog_metadata::partition_of(group.as_bytes(), PARTITIONS)
}

/// A topic name and a partition index.
pub(crate) type TopicPartition = (String, i32);

/// A change to a group. The log stores it together with the group's name, encoded with postcard. Later versions may add
/// variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum GroupRecord {
    Membership(Membership),
    /// A committed offset, or its deletion if the commit is `None`.
    Offset(TopicPartition, Option<Commit>),
    /// The deletion of the group, with all its offsets.
    Deleted,
    /// A member of the consumer group protocol, or its departure if it is `None`.
    Consumer {
        id: String,
        member: Option<Box<StoredConsumer>>,
        /// The highest epoch that any member of the group has had.
        group_epoch: i32,
    },
}

impl GroupRecord {
    pub(super) fn encode(&self, group: &str) -> Vec<u8> {
        postcard::to_vec(&(group, self)).expect("group records contain only numbers, strings and lists")
    }

    /// Lowers the record's time to the timestamp of its log entry. The coordinator stores an estimate that is slightly
    /// ahead.
    fn cap_time(&mut self, appended_at: ReplicatedMs) {
        if let GroupRecord::Membership(Membership { time_ms, .. })
        | GroupRecord::Offset(_, Some(Commit { time_ms, .. })) = self
        {
            *time_ms = appended_at.0.min(*time_ms);
        }
    }
}

/// The information that is needed to take a record back if it cannot be stored.
pub(super) enum Undo {
    Membership {
        is_first: bool,
    },
    /// The previous commit of a partition.
    Offset(TopicPartition, Option<Commit>),
    /// The ID of a member whose record must be written again.
    Consumer(String),
    Deletion {
        group: Box<StoredGroup>,
        had_unsaved_membership: bool,
    },
}

/// A committed offset.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Commit {
    /// The topic's ID, so that a recreated topic with the same name does not inherit the offset.
    pub topic: u128,
    /// The ID of the log that stores the topic. Unlike the topic's ID, it changes in a restore from a backup.
    pub log: LogId,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch that the client sent. It is stored, but never returned.
    pub leader_epoch: i32,
    /// The consumer's free-form metadata.
    pub metadata: String,
    /// The replicated time of the commit, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl Commit {
    /// Returns the offset at which the group resumes in `log`. A restore may have ended the log below the committed
    /// offset. Records appended since then are all newer than the commit, so the offset is lowered to the first such
    /// record.
    pub fn resume_offset(&self, log: LogId, partition: &Partition) -> tidelog_node::Pending<i64> {
        let offset = self.offset;
        let from = Start::Time(ReplicatedMs(self.time_ms + 1));
        let first_newer = (log != self.log).then(|| read(partition, from, 1, ConsistencyLevel::Linearizable));
        tidelog_node::Pending::from_future(async move {
            let Some(first_newer) = first_newer else { return Ok(offset) };
            Ok(offset.min(first_newer.await?.offsets.start.0.cast_signed()))
        })
    }
}

/// A group's membership after a rebalance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The client whose share of the coordinator's memory the group counts against.
    pub owner: PrincipalId,
    /// The group's generation ID, which each rebalance increments.
    pub generation: i32,
    /// The replicated time when this membership was written, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The selected protocol, that is, the assignor.
    pub protocol: String,
    /// The ID of the member that computed the assignment.
    pub leader: String,
    /// The members, by member ID.
    pub members: BTreeMap<String, StoredMember>,
}

/// A member of a group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoredMember {
    /// The `group.instance.id` of a static member.
    pub instance: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The member's IP address.
    pub host: String,
    pub(crate) session_timeout_ms: i32,
    pub(crate) rebalance_timeout_ms: i32,
    /// The member's assignors with their subscriptions, in order of preference.
    pub(crate) protocols: Vec<(String, Vec<u8>)>,
    pub(crate) assignment: Vec<u8>,
}

impl StoredMember {
    /// Returns the partitions that are assigned to a consumer.
    pub fn assigned(&self) -> Vec<Topic<i32>> {
        decode_first_field(&self.assignment).unwrap_or_default()
    }

    /// Returns the member's subscription for an assignor, or `None` if the member does not support that assignor.
    pub(crate) fn metadata(&self, protocol: &str) -> Option<&[u8]> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| &metadata[..])
    }

    /// Returns the topics in the subscription of the member's preferred assignor.
    pub(crate) fn topics(&self) -> Option<Vec<String>> {
        decode_first_field(&self.protocols.first()?.1)
    }

    /// Returns an upper bound on the member's size in a record, including its ID.
    pub(crate) fn bytes(&self) -> usize {
        let protocols: usize =
            self.protocols.iter().map(|(name, metadata)| 48 + name.len() + metadata.len()).sum();
        // The instance ID and the client ID count twice, because the member ID starts with one of them.
        128 + 2 * (self.instance.as_ref().map_or(0, String::len) + self.client_id.len())
            + protocols
            + self.assignment.len()
    }
}

/// A member of a group that uses the consumer group protocol (KIP-848).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoredConsumer {
    /// The `group.instance.id` of a static member.
    pub(super) instance: Option<String>,
    /// The member's `client.id`.
    pub(super) client_id: String,
    /// The member's IP address.
    pub(super) host: String,
    pub(super) session_timeout_ms: i32,
    pub(super) rebalance_timeout_ms: i32,
    pub(super) subscription: Subscription,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    /// The epoch since which the member has released no partition.
    pub(super) commit_epoch_min: i32,
    /// Whether the member must join again before it consumes. A static member keeps its partitions meanwhile.
    pub(super) is_away: bool,
    /// The partitions that the member may consume.
    pub(super) assigned: PartitionSet,
    /// The partitions that the member has been told to give up, and may still be consuming.
    pub(super) revoking: PartitionSet,
}

impl StoredConsumer {
    /// Returns the partitions that the member may be consuming.
    pub(super) fn assigned(&self) -> Vec<Topic<i32>> {
        self.assigned.by_name().chain(self.revoking.by_name()).collect()
    }
}

/// What a member of the consumer group protocol asks for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Subscription {
    pub(super) names: BTreeSet<String>,
    /// A regular expression, or an empty string.
    pub(super) pattern: String,
    /// The topics that match it and that the member's client may read, as of its last heartbeat.
    pub(super) matches: BTreeSet<String>,
    pub(super) assignor: Option<Assignor>,
}

/// Decodes the first field after the version in a message of the consumer protocol (a subscription or an assignment).
fn decode_first_field<T: Wire>(message: &[u8]) -> Option<T> {
    T::read(&mut Decoder::new(Bytes::copy_from_slice(message.get(2..)?)))
}

/// A group's state as stored in the log.
#[derive(Clone, Debug, Default)]
pub struct StoredGroup {
    /// The result of the group's last rebalance.
    pub membership: Membership,
    /// The members that use the consumer group protocol, by member ID. A coordinator takes them out when it loads.
    pub(super) consumers: BTreeMap<String, StoredConsumer>,
    /// The highest epoch that any of them has had.
    pub(super) consumer_epoch: i32,
    /// The committed offsets, by topic and partition.
    pub offsets: BTreeMap<(String, i32), Commit>,
    /// The sum of `commit_bytes` over `offsets`.
    pub(crate) offset_bytes: usize,
    /// The recovery epoch of the last record that was read from the log.
    pub(super) recovery_epoch: RecoveryEpoch,
}

/// Estimates the memory for a committed offset, including a fixed overhead.
pub(super) fn commit_bytes(topic: &str, commit: &Commit) -> usize {
    128 + topic.len() + commit.metadata.len()
}

impl StoredGroup {
    /// Sets or removes the offset of a partition, and returns the previous one.
    pub(super) fn set_offset(&mut self, key: TopicPartition, commit: Option<Commit>) -> Option<Commit> {
        let previous = self.offsets.remove(&key);
        self.offset_bytes -= previous.as_ref().map_or(0, |previous| commit_bytes(&key.0, previous));
        self.offset_bytes += commit.as_ref().map_or(0, |commit| commit_bytes(&key.0, commit));
        self.offsets.extend(commit.map(|commit| (key, commit)));
        previous
    }

    /// The time of the last commit or change of the membership.
    pub(super) fn last_used_ms(&self) -> u64 {
        self.offsets.values().map(|commit| commit.time_ms).fold(self.membership.time_ms, u64::max)
    }

    /// Returns the live records, from which the membership and the offsets can be rebuilt.
    pub(super) fn records(&self) -> impl Iterator<Item = GroupRecord> {
        let offsets =
            self.offsets.iter().map(|(key, commit)| GroupRecord::Offset(key.clone(), Some(commit.clone())));
        offsets.chain([GroupRecord::Membership(self.membership.clone())])
    }
}

/// Applies a record of the log to `groups`. Returns `None` if it cannot be decoded.
pub(super) fn replay(
    groups: &mut BTreeMap<String, StoredGroup>,
    payload: &[u8],
    appended_at: ReplicatedMs,
    recovery_epoch: RecoveryEpoch,
) -> Option<()> {
    let (name, mut record) = postcard::from_bytes::<(String, GroupRecord)>(payload).ok()?;
    record.cap_time(appended_at);
    let mut group = groups.remove(&name).unwrap_or_default();
    match record {
        GroupRecord::Membership(membership) => group.membership = membership,
        GroupRecord::Offset(key, commit) => _ = group.set_offset(key, commit),
        GroupRecord::Deleted => return Some(()),
        GroupRecord::Consumer { id, member, group_epoch } => {
            group.consumers.remove(&id);
            group.consumers.extend(member.map(|member| (id, *member)));
            group.consumer_epoch = group_epoch;
        }
    }
    groups.insert(name, StoredGroup { recovery_epoch, ..group });
    Some(())
}

/// Reads the groups from one partition of `__consumer_offsets`.
///
/// # Errors
/// Fails if the read fails, a coordinator trims the log during the read, or a record cannot be decoded.
pub fn read_groups(partition: &Partition) -> tidelog_node::Pending<BTreeMap<String, StoredGroup>> {
    let mut groups = BTreeMap::<String, StoredGroup>::new();
    let mut reader = partition.read(..);
    tidelog_node::Pending::from_future(async move {
        while let Some(record) = reader.next().await.transpose()? {
            let recovery_epoch = record.generation.recovery_epoch();
            if replay(&mut groups, &record.payload, record.timestamp, recovery_epoch).is_none() {
                let reason = format!(
                    "the record at offset {} of the consumer groups log has an unknown format: upgrade Tidelog on this \
                     node",
                    record.offset
                );
                return Err(RequestError::invalid(InvalidReason::Batch, reason).into());
            }
        }
        Ok(groups)
    })
}
