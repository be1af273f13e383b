//! [`Assignor`] divides the partitions of a group's topics among its members. It is a pure function.

use super::partition_set::{PartitionSet, TopicKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The most passes in which `uniform` evens out the loads of members with different subscriptions.
const BALANCING_PASSES_MAX: usize = 16;

/// The assignors that a consumer may name in `group.remote.assignor`. They have the same goals as Kafka's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Assignor {
    /// Gives all members about as many partitions, and moves as few as it can.
    Uniform,
    /// Divides each topic into consecutive ranges, so that topics of the same size and with the same subscribers are
    /// divided alike. Joins need that.
    Range,
}

/// A topic with at least one subscriber.
pub(super) struct SubscribedTopic<'a> {
    pub(super) key: &'a TopicKey,
    pub(super) partition_count: usize,
    /// The positions of its subscribers among the members, in ascending order.
    pub(super) subscribers: Vec<usize>,
}

impl Assignor {
    pub(crate) fn named(name: &str) -> Option<Assignor> {
        [Assignor::Uniform, Assignor::Range].into_iter().find(|assignor| assignor.name() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
        }
    }

    /// Returns the partitions of each member. `previous` has those that each member was meant to have so far.
    pub(super) fn assign(
        self,
        topics: &[SubscribedTopic<'_>],
        previous: &[&PartitionSet],
    ) -> Vec<PartitionSet> {
        let owners = match self {
            Assignor::Uniform => uniform(topics, previous),
            Assignor::Range => topics.iter().map(range).collect(),
        };
        let mut targets = vec![PartitionSet::default(); previous.len()];
        for (topic, owners) in topics.iter().zip(owners) {
            (0..).zip(owners).for_each(|(index, owner)| targets[owner].add(topic.key, [index]));
        }
        targets
    }
}

/// Returns the owner of each partition.
fn range(topic: &SubscribedTopic<'_>) -> Vec<usize> {
    let share = topic.partition_count / topic.subscribers.len();
    let remainder = topic.partition_count % topic.subscribers.len();
    let ranges = topic.subscribers.iter().enumerate();
    ranges
        .flat_map(|(rank, member)| std::iter::repeat_n(*member, share + usize::from(rank < remainder)))
        .collect()
}

/// Returns the owner of each partition of each topic.
fn uniform(topics: &[SubscribedTopic<'_>], previous: &[&PartitionSet]) -> Vec<Vec<usize>> {
    let mut loads = vec![0; previous.len()];
    let mut owners = Vec::from_iter(topics.iter().map(|topic| {
        let mut owners = vec![None; topic.partition_count];
        for &member in &topic.subscribers {
            for index in previous[member].indexes_of(topic.key) {
                if let Some(owner @ None) = owners.get_mut(index as usize) {
                    *owner = Some(member);
                    loads[member] += 1;
                }
            }
        }
        owners
    }));
    let partition_count: usize = topics.iter().map(|topic| topic.partition_count).sum();
    let member_count = previous.len().max(1);
    let mut pass = |load_min| {
        let moves = topics.iter().zip(&mut owners);
        moves.map(|(topic, owners)| balance(topic, owners, &mut loads, load_min)).sum::<usize>()
    };
    // The free partitions come first, and then those of members above their share. In another order, a member could lose
    // one partition and then get another.
    for load_min in [usize::MAX, partition_count.div_ceil(member_count), partition_count / member_count] {
        pass(load_min);
    }
    _ = (0..BALANCING_PASSES_MAX).find(|_| pass(0) == 0);
    owners.into_iter().map(|owners| owners.into_iter().flatten().collect()).collect()
}

/// Gives the topic's subscriber with the lowest load each partition that is free, or whose owner has more than
/// `load_min` partitions and at least two more than that subscriber. Returns the number of these partitions.
fn balance(
    topic: &SubscribedTopic<'_>,
    owners: &mut [Option<usize>],
    loads: &mut [usize],
    load_min: usize,
) -> usize {
    let mut by_load = BTreeSet::from_iter(topic.subscribers.iter().map(|member| (loads[*member], *member)));
    let mut moves = 0;
    for owner in owners {
        let &(lowest_load, taker) = by_load.first().expect("the topic has a subscriber");
        if owner.is_some_and(|giver| loads[giver] <= load_min.max(lowest_load + 1)) {
            continue;
        }
        for (member, change) in owner.replace(taker).map(|giver| (giver, -1)).into_iter().chain([(taker, 1)])
        {
            by_load.remove(&(loads[member], member));
            loads[member] = loads[member].strict_add_signed(change);
            by_load.insert((loads[member], member));
        }
        moves += 1;
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Assigns topics that have these numbers of partitions, and a bit for each subscriber.
    fn assign(assignor: Assignor, topics: &[(usize, u8)], previous: &[PartitionSet]) -> Vec<PartitionSet> {
        let keys =
            Vec::from_iter((0..topics.len()).map(|id| TopicKey { id: id as u128, name: id.to_string() }));
        let topics = keys.iter().zip(topics).map(|(key, &(partition_count, bits))| SubscribedTopic {
            key,
            partition_count,
            subscribers: (0..previous.len()).filter(|member| bits >> member & 1 == 1).collect(),
        });
        let topics = Vec::from_iter(topics.filter(|topic| !topic.subscribers.is_empty()));
        assignor.assign(&topics, &Vec::from_iter(previous))
    }

    #[test]
    fn range_divides_equal_topics_alike() {
        let targets =
            assign(Assignor::Range, &[(3, 0b11), (3, 0b11)], &[Default::default(), Default::default()]);
        assert!(
            targets[0].ids().eq([(0, 0), (0, 1), (1, 0), (1, 1)]) && targets[1].ids().eq([(0, 2), (1, 2)])
        );
    }

    proptest! {
        #[test]
        fn each_partition_goes_to_one_subscriber(
            rounds in prop::collection::vec((prop::collection::vec((1..12usize, 1..32u8), 3), any::<bool>()), 1..4),
        ) {
            let mut targets = vec![PartitionSet::default(); 5];
            for (topics, is_range) in rounds {
                targets = assign(if is_range { Assignor::Range } else { Assignor::Uniform }, &topics, &targets);
                let mut all = Vec::from_iter(targets.iter().flat_map(PartitionSet::ids));
                all.sort_unstable();
                let expected = (0..).zip(&topics).flat_map(|(id, topic)| (0..topic.0 as i32).map(move |index| (id, index)));
                prop_assert_eq!(all, Vec::from_iter(expected));
                for (member, target) in targets.iter().enumerate() {
                    prop_assert!(target.ids().all(|(id, _)| topics[id as usize].1 >> member & 1 == 1));
                }
            }
        }

        /// Members with the same subscription join and leave one at a time.
        #[test]
        fn uniform_is_even_and_moves_only_what_it_must(
            sizes in prop::collection::vec(1..30usize, 1..4), changes in prop::collection::vec(0..16usize, 1..20),
        ) {
            let topics = Vec::from_iter(sizes.iter().map(|size| (*size, u8::MAX)));
            let mut previous = Vec::new();
            for change in changes {
                if previous.len() > 1 && change < previous.len() || previous.len() == 8 {
                    previous.remove(change % 8);
                } else {
                    previous.push(PartitionSet::default());
                }
                let targets = assign(Assignor::Uniform, &topics, &previous);
                let loads = || targets.iter().map(|target| target.ids().count());
                prop_assert!(loads().max() <= loads().min().map(|min| min + 1));
                for (old, new) in previous.iter().zip(&targets) {
                    let is_superset = |set: &PartitionSet, of: &PartitionSet| of.clone().without(set).is_empty();
                    prop_assert!(is_superset(old, new) || is_superset(new, old), "{old:?} becomes {new:?}");
                }
                previous = targets;
            }
        }
    }
}
