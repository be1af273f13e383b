//! [`PartitionSet`] is the assignment of a member in the consumer group protocol.

use crate::wire::Topic;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The memory that is charged for a topic in a subscription or an assignment, in addition to its name.
pub(crate) const TOPIC_BYTES: usize = 64;
const PARTITION_BYTES: usize = 16;

/// Identifies a topic. A topic that is deleted and created again has another ID, and so other partitions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct TopicKey {
    pub(crate) id: u128,
    pub(crate) name: String,
}

/// A set of partitions. It lists no topic without a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PartitionSet(BTreeMap<TopicKey, BTreeSet<i32>>);

impl PartitionSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn topics(&self) -> impl Iterator<Item = (&TopicKey, &BTreeSet<i32>)> {
        self.0.iter()
    }

    /// Iterates over the partitions, each as the ID of its topic and its index.
    pub(super) fn ids(&self) -> impl Iterator<Item = (u128, i32)> {
        self.topics().flat_map(|(topic, indexes)| indexes.iter().map(|index| (topic.id, *index)))
    }

    pub(super) fn by_name(&self) -> impl Iterator<Item = Topic<i32>> {
        self.topics().map(|(topic, indexes)| Topic {
            name: topic.name.clone(),
            partitions: indexes.iter().copied().collect(),
        })
    }

    pub(super) fn indexes_of(&self, topic: &TopicKey) -> impl Iterator<Item = i32> {
        self.0.get(topic).into_iter().flatten().copied()
    }

    pub(super) fn add(&mut self, topic: &TopicKey, indexes: impl IntoIterator<Item = i32>) {
        let mut indexes = indexes.into_iter().peekable();
        if indexes.peek().is_some() {
            self.0.entry(topic.clone()).or_default().extend(indexes);
        }
    }

    pub(super) fn add_all(&mut self, other: &PartitionSet) {
        other.topics().for_each(|(topic, indexes)| self.add(topic, indexes.iter().copied()));
    }

    #[must_use]
    pub(super) fn without(mut self, other: &PartitionSet) -> PartitionSet {
        self.0.retain(|topic, indexes| {
            other.indexes_of(topic).for_each(|index| _ = indexes.remove(&index));
            !indexes.is_empty()
        });
        self
    }

    /// Estimates the set's memory, which exceeds its size in a record.
    pub(crate) fn bytes(&self) -> usize {
        self.topics()
            .map(|(topic, indexes)| TOPIC_BYTES + topic.name.len() + PARTITION_BYTES * indexes.len())
            .sum()
    }
}
