//! The records of the log `__consumer_offsets`. Each replaces one fact of a group, so any suffix that has all live facts is enough.

use crate::fetch::read;
use crate::wire::{Decoder, Topic, Wire};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidelog::errors::InvalidReason;
use tidelog::{Level, Partition, RequestError};
use tidelog_protocol::Start;
use tidelog_types::{LogId, PrincipalId, ReplicatedMs};

/// The partitions of the log. Further ones stay unused.
pub(super) const PARTITIONS: u32 = 16;

/// The number of the partition that has a group.
pub fn partition_of_group(group: &str) -> u32 {
    tidelog_metadata::partition_of(group.as_bytes(), PARTITIONS)
}

/// A topic's name and a partition's number.
pub(super) type TopicPartition = (String, i32);

/// A record is the name of its group and one of these, in postcard. A later version adds variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Row {
    Membership(Membership),
    Offset(TopicPartition, Option<Commit>),
    Deleted,
}

impl Row {
    pub(super) fn encode(&self, group: &str) -> Vec<u8> {
        postcard::to_allocvec(&(group, self)).expect("rows are numbers, texts and lists")
    }
}

/// A committed offset.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Commit {
    /// The topic's id. A later topic of its name does not get the offset.
    pub topic: u128,
    /// The log's id, which a restore changes.
    pub log: LogId,
    /// The next record to consume.
    pub offset: i64,
    /// The epoch that the client has given. It is only returned.
    pub leader_epoch: i32,
    /// The consumer's own text.
    pub metadata: String,
    /// The time of the commit, in ms since 1970.
    pub time_ms: u64,
}

impl Commit {
    /// Returns the offset at which the group goes on. A restore may have ended the log below the committed one, and the records
    /// that have come since are all younger than the commit.
    pub fn offset_in(&self, log: LogId, partition: &Partition) -> tidelog::Pending<i64> {
        let (offset, from) = (self.offset, Start::Time(ReplicatedMs(self.time_ms + 1)));
        let younger = (log != self.log).then(|| read(partition, from, 1, Level::Linearizable));
        tidelog::Pending::from_future(async move {
            let Some(younger) = younger else { return Ok(offset) };
            Ok(offset.min(younger.await?.offsets.start.0.cast_signed()))
        })
    }
}

/// A group after a rebalance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The client whose share of the coordinator's memory it takes.
    pub owner: PrincipalId,
    /// The number of the rebalance.
    pub generation: i32,
    /// Its time, in ms since 1970.
    pub time_ms: u64,
    /// The kind of the members, such as `consumer`.
    pub protocol_type: String,
    /// Their assignor.
    pub protocol: String,
    /// The member that has assigned.
    pub leader: String,
    /// The members by their ids.
    pub members: BTreeMap<String, StoredMember>,
}

/// A member of a group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoredMember {
    /// The name of a static member.
    pub instance: Option<String>,
    /// Its `client.id`.
    pub client_id: String,
    /// Its address.
    pub host: String,
    pub(super) session_ms: i32,
    pub(super) rebalance_ms: i32,
    /// Its assignors with their subscriptions, the preferred one first.
    pub(super) protocols: Vec<(String, Vec<u8>)>,
    pub(super) assignment: Vec<u8>,
}

impl StoredMember {
    /// The partitions of a consumer.
    pub fn assigned(&self) -> Vec<Topic<i32>> {
        after_version(&self.assignment).unwrap_or_default()
    }

    pub(super) fn metadata(&self, protocol: &str) -> Option<&[u8]> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, it)| &it[..])
    }

    pub(super) fn topics(&self) -> Option<Vec<String>> {
        after_version(&self.protocols.first()?.1)
    }

    /// An upper bound of its bytes in a row, with its id.
    pub(super) fn bytes(&self) -> usize {
        let protocols: usize =
            self.protocols.iter().map(|(name, metadata)| 48 + name.len() + metadata.len()).sum();
        128 + 2 * (self.instance.as_ref().map_or(0, String::len) + self.client_id.len())
            + protocols
            + self.assignment.len()
    }
}

/// The first field of a message of the consumers' own protocol.
fn after_version<T: Wire>(message: &[u8]) -> Option<T> {
    T::read(&mut Decoder::new(Bytes::copy_from_slice(message.get(2..)?)))
}

/// A group as its log has it.
#[derive(Clone, Debug, Default)]
pub struct StoredGroup {
    /// The result of its last rebalance.
    pub membership: Membership,
    /// Its offsets, by topic and partition.
    pub offsets: BTreeMap<(String, i32), Commit>,
    pub(super) offset_bytes: usize,
}

pub(super) fn commit_bytes(topic: &str, commit: &Commit) -> usize {
    128 + topic.len() + commit.metadata.len()
}

impl StoredGroup {
    pub(super) fn apply(&mut self, row: Row) {
        match row {
            Row::Membership(membership) => self.membership = membership,
            Row::Offset(key, commit) => {
                self.offset_bytes -= self.offsets.remove(&key).map_or(0, |it| commit_bytes(&key.0, &it));
                self.offset_bytes += commit.as_ref().map_or(0, |it| commit_bytes(&key.0, it));
                self.offsets.extend(commit.map(|commit| (key, commit)));
            }
            Row::Deleted => *self = StoredGroup::default(),
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        let offsets = self.offsets.iter().map(|(key, commit)| Row::Offset(key.clone(), Some(commit.clone())));
        offsets.chain([Row::Membership(self.membership.clone())])
    }
}

/// Reads the groups of one partition of the log.
///
/// # Errors
/// If the read fails, a coordinator trims the log meanwhile, or a record is no row.
pub fn read_groups(partition: &Partition) -> tidelog::Pending<BTreeMap<String, StoredGroup>> {
    let (mut groups, mut reader) = (BTreeMap::<String, StoredGroup>::new(), partition.read(..));
    tidelog::Pending::from_future(async move {
        while let Some(record) = reader.next().await.transpose()? {
            match postcard::from_bytes::<(String, Row)>(&record.payload) {
                Ok((group, Row::Deleted)) => drop(groups.remove(&group)),
                Ok((group, row)) => groups.entry(group).or_default().apply(row),
                Err(_) => {
                    let why = format!(
                        "the record at offset {} of the groups' log is not of this version: upgrade this program",
                        record.offset
                    );
                    return Err(RequestError::invalid(InvalidReason::Batch, why).into());
                }
            }
        }
        Ok(groups)
    })
}
