//! [`Consumers`] implements the consumer group protocol (KIP-848) for the members of one group, without any I/O.
//!
//! The coordinator computes a *target* for each member, and moves the member towards it in the responses to its
//! heartbeats. The member first gives up the partitions that are not in its target. It gets a partition only when no other
//! member holds it (invariant 61).
//!
//! Each change of a member's partitions gives it a new *epoch*, and the next change waits for a heartbeat with that
//! epoch. A request that was delayed can therefore neither release a partition nor commit an offset for a released one.
//!
//! This type only lists the members that have changed. Its owner stores them, and holds back the response until they are
//! durable. The targets are not stored, because the next coordinator can compute them again.

use super::assignor::{Assignor, SubscribedTopic};
use super::partition_set::{PartitionSet, TOPIC_BYTES, TopicKey};
use super::records::{GroupRecord, StoredConsumer, Subscription};
use crate::millis;
use crate::wire::Code;
use crate::wire::messages::consumer_group_describe as describe;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::Monotonic;

/// The epochs with which a member joins, and leaves as a static member that will return. Any other leaves with -1.
pub(crate) const JOIN_EPOCH: i32 = 0;
pub(crate) const AWAY_EPOCH: i32 = -2;
/// The maximum size of a subscription. The member's record, which may name each topic three times, then fits an entry.
pub(crate) const SUBSCRIPTION_BYTES_MAX: usize = 512 << 10;
/// The memory that is charged for a member, apart from its names and partitions.
const MEMBER_BYTES: usize = 768;

/// The topics that exist.
pub(crate) trait Topics {
    /// A number that changes whenever a topic or a permission does.
    fn version(&self) -> u64;
    /// Returns the ID of a topic and its number of partitions.
    fn get(&self, name: &str) -> Option<(u128, usize)>;
}

/// A validated heartbeat. A field that is `None` has not changed since the member's previous heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heartbeat {
    pub(crate) id: String,
    pub(crate) epoch: i32,
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) session_timeout_ms: i32,
    pub(crate) rebalance_timeout_ms: Option<i32>,
    pub(crate) assignor: Option<Assignor>,
    pub(crate) names: Option<BTreeSet<String>>,
    /// The regular expression, which may be empty, and the topics that match it in the current version.
    pub(crate) pattern: Option<(String, BTreeSet<String>)>,
    /// The partitions that the member consumes, each as the ID of its topic and its index.
    pub(crate) owned: Option<BTreeSet<(u128, i32)>>,
}

/// The response to a heartbeat.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) epoch: i32,
    /// The partitions that the member may consume, unless it is known to have them.
    pub(crate) assignment: Option<PartitionSet>,
}

/// The state of the rest of the coordinator during a heartbeat.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    pub(super) now: Monotonic,
    pub(super) topics: &'a dyn Topics,
    /// The number of bytes by which the members may grow.
    pub(super) room: usize,
    /// Whether the group has members of the classic protocol, which then own all partitions.
    pub(super) has_classic_members: bool,
}

#[derive(Default)]
struct Member {
    stored: StoredConsumer,
    target: PartitionSet,
    /// The memory that is charged for all of this.
    bytes: usize,
    last_heartbeat: Monotonic,
    /// The time from which `stored.revoking` counts against the rebalance timeout.
    revoking_since: Monotonic,
    /// Whether the member has reported that it consumes none of `stored.revoking`.
    has_revoked: bool,
    /// Whether the member has contacted this coordinator. Otherwise it is known only from the log.
    is_confirmed: bool,
    /// The version of the topics for which the member's pattern was last matched.
    matched_version: Option<u64>,
}

impl Member {
    /// The target counts twice, so that its partitions can be assigned without another check for room.
    fn bytes_with(&self, id: &str, target: &PartitionSet) -> usize {
        let held = self.stored.assigned.bytes() + self.stored.revoking.bytes();
        self.stored.bytes_without_partitions(id) + target.bytes() + target.bytes().max(held)
    }
}

impl StoredConsumer {
    fn bytes_without_partitions(&self, id: &str) -> usize {
        let names = id.len() + self.instance.as_ref().map_or(0, String::len) + self.client_id.len();
        MEMBER_BYTES + names + self.subscription.bytes()
    }
}

impl Subscription {
    pub(super) fn topics(&self) -> impl Iterator<Item = &String> {
        self.names.union(&self.matches)
    }

    fn bytes(&self) -> usize {
        self.pattern.len()
            + self.names.iter().chain(&self.matches).map(|name| TOPIC_BYTES + name.len()).sum::<usize>()
    }
}

#[derive(Default)]
pub(crate) struct Consumers {
    members: BTreeMap<String, Member>,
    /// The highest epoch that any member has had.
    epoch: i32,
    /// The topics that the targets divide, each with its number of partitions. It is `None` if the members or their
    /// subscriptions have changed since, and empty while classic members own the partitions.
    layout: Option<BTreeMap<TopicKey, usize>>,
    /// The version of the topics for which `layout` was checked, and whether there were classic members.
    checked_for: (u64, bool),
    /// The members whose records must be written. Some of them may have left.
    unsaved: BTreeSet<String>,
    /// How often the targets have changed.
    rebalances: u64,
}

impl Consumers {
    pub(super) fn new(stored: BTreeMap<String, StoredConsumer>, epoch: i32, now: Monotonic) -> Consumers {
        let members = stored.into_iter().map(|(id, stored)| {
            let target = stored.assigned.clone();
            let mut member =
                Member { stored, target, last_heartbeat: now, revoking_since: now, ..Member::default() };
            member.bytes = member.bytes_with(&id, &member.target);
            (id, member)
        });
        Consumers { members: members.collect(), epoch, ..Consumers::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn epoch(&self) -> i32 {
        self.epoch
    }

    pub(super) fn rebalances(&self) -> u64 {
        self.rebalances
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &StoredConsumer> {
        self.members.values().map(|member| &member.stored)
    }

    /// Whether any member may be consuming a partition.
    pub(super) fn hold_partitions(&self) -> bool {
        self.members()
            .any(|member| !member.is_away && (!member.assigned.is_empty() || !member.revoking.is_empty()))
    }

    pub(super) fn bytes(&self) -> usize {
        let departed = self.unsaved.iter().filter(|id| !self.members.contains_key(*id));
        self.members
            .values()
            .map(|member| member.bytes)
            .chain(departed.map(|id| TOPIC_BYTES + id.len()))
            .sum()
    }

    // Storage.

    pub(super) fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Returns the records of the members that have changed.
    pub(super) fn take_unsaved(&mut self) -> Vec<GroupRecord> {
        std::mem::take(&mut self.unsaved).into_iter().map(|id| self.record_of(id)).collect()
    }

    /// Notes that the record of a member could not be stored.
    pub(super) fn mark_unsaved(&mut self, id: String) {
        self.unsaved.insert(id);
    }

    /// Returns the records from which the members can be restored.
    pub(super) fn records(&self) -> impl ExactSizeIterator<Item = GroupRecord> {
        self.members.keys().map(|id| self.record_of(id.clone()))
    }

    fn record_of(&self, id: String) -> GroupRecord {
        let member = self.members.get(&id).map(|member| Box::new(member.stored.clone()));
        GroupRecord::Consumer { id, member, group_epoch: self.epoch }
    }

    /// Changes what is stored of a member.
    fn change(&mut self, id: &str, change: impl FnOnce(&mut Member)) {
        let member = self.members.get_mut(id).expect("only a member of the group is changed");
        change(member);
        member.bytes = member.bytes_with(id, &member.target);
        self.unsaved.insert(id.into());
    }

    fn next_epoch(&mut self) -> i32 {
        self.epoch = self.epoch.saturating_add(1);
        self.epoch
    }

    fn remove(&mut self, id: &str) -> Option<Member> {
        let member = self.members.remove(id)?;
        self.unsaved.insert(id.into());
        self.layout = None;
        Some(member)
    }

    // Requests.

    /// Returns a member's regular expression, unless it has been matched against this version of the topics.
    pub(crate) fn outdated_pattern(&self, id: &str, version: u64) -> Option<String> {
        let member = self.members.get(id).filter(|member| member.matched_version != Some(version))?;
        Some(member.stored.subscription.pattern.clone())
    }

    /// Checks the epoch of a commit, or returns `None` if there is no such member. An older epoch is valid as long as
    /// the member has released no partition since, so that a commit does not fail because it crosses a heartbeat.
    pub(super) fn validate_commit(&self, id: &str, epoch: i32) -> Option<Result<(), Code>> {
        let member = &self.members.get(id)?.stored;
        let is_valid = !member.is_away && (member.commit_epoch_min..=member.epoch).contains(&epoch);
        Some(is_valid.then_some(()).ok_or(Code::STALE_MEMBER_EPOCH))
    }

    pub(super) fn heartbeat(
        &mut self,
        around: Surroundings<'_>,
        request: Heartbeat,
    ) -> Result<Progress, Code> {
        let id = &request.id.clone();
        let epoch = request.epoch;
        let predecessor = self.identify(&request)?;
        if epoch < JOIN_EPOCH {
            self.leave(id, epoch, around.now);
            return Ok(Progress { epoch, assignment: None });
        }
        let bytes_max = self.bytes() + around.room;
        let is_full_request = request.rebalance_timeout_ms.is_some() && request.owned.is_some();
        self.adopt(around, predecessor, request)?;
        // Without room for new targets the old ones stay in force. Only a member that has nothing to lose is told.
        if !self.update_targets(around, bytes_max) && self.members[id].target.is_empty() {
            return Err(super::group::NO_ROOM);
        }
        if epoch == JOIN_EPOCH {
            self.begin_membership(id, around.now);
        } else if epoch == self.members[id].stored.epoch {
            self.advance(id, around.now);
        }
        let member = &self.members[id];
        let is_known = epoch == member.stored.epoch && !is_full_request;
        Ok(Progress {
            epoch: member.stored.epoch,
            assignment: (!is_known).then(|| member.stored.assigned.clone()),
        })
    }

    /// Checks the IDs and the epoch of a heartbeat. Returns the ID of the static member that it replaces, if any.
    fn identify(&self, request: &Heartbeat) -> Result<Option<String>, Code> {
        let is_holder =
            |member: &Member| request.instance.is_some() && member.stored.instance == request.instance;
        let is_joining = request.epoch == JOIN_EPOCH;
        if let Some((id, holder)) =
            self.members.iter().find(|(id, member)| **id != request.id && is_holder(member))
        {
            // The last two errors end the application. They are not certain while the holder is known only from the
            // log, because the previous coordinator may have been unable to store that it has left.
            return match (is_joining, holder.stored.is_away, holder.is_confirmed) {
                (true, true, _) if !self.members.contains_key(&request.id) => Ok(Some(id.clone())),
                (true, _, false) => Err(Code::COORDINATOR_LOADING),
                (false, true, _) | (false, _, false) => Err(Code::UNKNOWN_MEMBER_ID),
                (true, ..) => Err(Code::UNRELEASED_INSTANCE_ID),
                (false, ..) => Err(Code::FENCED_INSTANCE_ID),
            };
        }
        match self.members.get(&request.id).map(|member| &member.stored) {
            _ if is_joining => Ok(None),
            None => Err(Code::UNKNOWN_MEMBER_ID),
            Some(_) if request.epoch < JOIN_EPOCH => Ok(None),
            // The response with the current epoch may have been lost.
            Some(member)
                if !member.is_away && [member.epoch, member.previous_epoch].contains(&request.epoch) =>
            {
                Ok(None)
            }
            Some(_) => Err(Code::FENCED_MEMBER_EPOCH),
        }
    }

    /// Removes the member that an operator has named by its ID, its instance ID or both. Returns whether there was one.
    pub(super) fn evict(&mut self, id: &str, instance: Option<&str>) -> bool {
        let is_named = |(other, member): &(&String, &Member)| match instance {
            Some(_) => member.stored.instance.as_deref() == instance && (id.is_empty() || id == *other),
            None => id == *other,
        };
        let id = self.members.iter().find(is_named).map(|(id, _)| id.clone());
        id.is_some_and(|id| self.remove(&id).is_some())
    }

    /// Removes a member. A static member that will return keeps its partitions until its session expires.
    fn leave(&mut self, id: &str, epoch: i32, now: Monotonic) {
        if epoch == AWAY_EPOCH && self.members[id].stored.instance.is_some() {
            self.change(id, |member| {
                member.stored.is_away = true;
                member.stored.revoking = PartitionSet::default();
                member.last_heartbeat = now;
            });
        } else {
            self.remove(id);
        }
    }

    /// Records what a heartbeat says about its member, and adds the member if it is new.
    fn adopt(
        &mut self,
        around: Surroundings<'_>,
        predecessor: Option<String>,
        request: Heartbeat,
    ) -> Result<(), Code> {
        let Heartbeat { id, epoch, instance, client_id, host, session_timeout_ms, .. } = request;
        let old_id = predecessor.unwrap_or_else(|| id.clone());
        let mut has_matched = request.pattern.is_some();
        let update = |old: Subscription| {
            let (pattern, matches) = request.pattern.unwrap_or((old.pattern, old.matches));
            let names = request.names.unwrap_or(old.names);
            let new = Subscription { names, pattern, matches, assignor: request.assignor.or(old.assignor) };
            (new.bytes() <= SUBSCRIPTION_BYTES_MAX).then_some(new).ok_or(Code::GROUP_MAX_SIZE_REACHED)
        };
        let old = self.members.get(&old_id).map(|member| &member.stored);
        if let Some(old) = old.filter(|_| epoch != JOIN_EPOCH).map(|old| &old.subscription) {
            let new = update(old.clone())?;
            if new.bytes() <= old.bytes() + around.room {
                if new != *old {
                    self.change(&id, |member| member.stored.subscription = new);
                    self.layout = None;
                }
            } else if (&new.names, &new.pattern) == (&old.names, &old.pattern) {
                // The member has not asked for more. It does without the new topics, and keeps its session.
                has_matched = false;
            } else {
                return Err(super::group::NO_ROOM);
            }
        } else {
            let subscription = update(Subscription::default())?;
            // The member counts as away until it gets its epoch, so that no earlier epoch is valid meanwhile.
            let is_away = true;
            let new = StoredConsumer {
                instance,
                client_id,
                host,
                session_timeout_ms,
                subscription,
                is_away,
                ..Default::default()
            };
            let old_bytes = old.map_or(0, |old| old.bytes_without_partitions(&old_id));
            if new.bytes_without_partitions(&id) > old_bytes + around.room {
                return Err(super::group::NO_ROOM);
            }
            let mut member = self.remove(&old_id).unwrap_or_default();
            let StoredConsumer { assigned, revoking, .. } = member.stored;
            member.stored = StoredConsumer { assigned, revoking, ..new };
            self.members.insert(id.clone(), member);
            self.change(&id, |_| {});
            self.layout = None;
        }
        if let Some(timeout_ms) = request.rebalance_timeout_ms
            && timeout_ms != self.members[&id].stored.rebalance_timeout_ms
        {
            self.change(&id, |member| member.stored.rebalance_timeout_ms = timeout_ms);
        }
        let member = self.members.get_mut(&id).expect("the member was identified or added");
        member.last_heartbeat = around.now;
        member.is_confirmed = true;
        if has_matched {
            member.matched_version = Some(around.topics.version());
        }
        if let Some(owned) = request.owned.filter(|_| epoch == member.stored.epoch) {
            member.has_revoked = !member.stored.revoking.ids().any(|partition| owned.contains(&partition));
        }
        Ok(())
    }

    /// Gives a member that has joined its first epoch and partitions. It may have some from an earlier membership, or
    /// from its predecessor. If the request was only delayed, it still consumes those, and its next heartbeat is fenced.
    fn begin_membership(&mut self, id: &str, now: Monotonic) {
        let Member { stored, target, .. } = &self.members[id];
        let surplus = stored.assigned.clone().without(target);
        // The log names two holders if a coordinator has failed while it was catching up after a full disk.
        let others = self.members.iter().filter(|(other, _)| *other != id);
        let kept = others.fold(stored.assigned.clone().without(&surplus), |kept, (_, other)| {
            kept.without(&other.stored.assigned)
        });
        let epoch = self.next_epoch();
        self.change(id, |member| {
            member.stored.assigned = kept;
            member.stored.is_away = false;
            (member.stored.epoch, member.stored.commit_epoch_min) = (epoch, epoch);
            member.stored.revoking.add_all(&surplus);
            member.revoking_since = now;
            member.has_revoked = true;
        });
        self.grant(id);
    }

    /// Takes one step towards the target of a member that knows its current epoch.
    fn advance(&mut self, id: &str, now: Monotonic) {
        let Member { stored, target, has_revoked, .. } = &self.members[id];
        let releases = !stored.revoking.is_empty();
        let is_still_revoking = releases && !has_revoked;
        let is_at_target = || !releases && stored.assigned == *target;
        if is_still_revoking || is_at_target() {
            return;
        }
        let surplus = stored.assigned.clone().without(target);
        if releases || !surplus.is_empty() {
            self.change(id, |member| {
                member.stored.assigned = std::mem::take(&mut member.stored.assigned).without(&surplus);
                member.stored.revoking = surplus;
                member.revoking_since = now;
                member.has_revoked = false;
            });
        }
        if self.grant(id) || releases || !self.members[id].stored.revoking.is_empty() {
            let epoch = self.next_epoch();
            self.change(id, |member| {
                member.stored.previous_epoch = std::mem::replace(&mut member.stored.epoch, epoch);
                if releases {
                    member.stored.commit_epoch_min = epoch;
                }
            });
        }
    }

    /// Gives a member the partitions of its target that nobody holds, unless it still has to give up others. Returns
    /// whether there were any.
    fn grant(&mut self, id: &str) -> bool {
        let member = &self.members[id];
        let free = self.members().fold(member.target.clone(), |free, holder| {
            free.without(&holder.assigned).without(&holder.revoking)
        });
        let grants = !free.is_empty() && member.stored.revoking.is_empty();
        if grants {
            self.change(id, |member| member.stored.assigned.add_all(&free));
        }
        grants
    }

    /// Removes the members whose sessions have expired, or which have not given up partitions in time.
    pub(super) fn tick(&mut self, now: Monotonic) {
        let is_expired = |Member { stored, last_heartbeat, revoking_since, .. }: &Member| {
            let is_revocation_overdue = || {
                !stored.revoking.is_empty()
                    && now.since(*revoking_since) >= millis(stored.rebalance_timeout_ms)
            };
            now.since(*last_heartbeat) >= millis(stored.session_timeout_ms) || is_revocation_overdue()
        };
        let expired = self.members.iter().filter(|(_, member)| is_expired(member)).map(|(id, _)| id.clone());
        Vec::from_iter(expired).iter().for_each(|id| _ = self.remove(id));
    }

    // Targets.

    /// The assignor that most members name. It is `uniform` in a tie.
    fn assignor(&self) -> Assignor {
        let votes =
            |assignor| self.members().filter(|member| member.subscription.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    /// Computes the targets again if the members or the topics have changed. Returns `false`, and leaves them as they
    /// are, if the members would then grow beyond `bytes_max`.
    fn update_targets(&mut self, around: Surroundings<'_>, bytes_max: usize) -> bool {
        let checks_for = (around.topics.version(), around.has_classic_members);
        if self.layout.is_some() && self.checked_for == checks_for {
            return true;
        }
        // A static member keeps its place, and so its range, when it restarts with another ID.
        let mut members = Vec::from_iter(&self.members);
        members.sort_by_key(|(id, member)| member.stored.instance.as_ref().unwrap_or(id));
        let mut subscribers = BTreeMap::<&str, Vec<usize>>::new();
        for (position, (_, member)) in members.iter().enumerate().filter(|_| !around.has_classic_members) {
            member
                .stored
                .subscription
                .topics()
                .for_each(|name| subscribers.entry(name).or_default().push(position));
        }
        let topics = subscribers.keys().filter_map(|name| {
            around.topics.get(name).map(|(id, count)| (TopicKey { id, name: (*name).into() }, count))
        });
        let layout = BTreeMap::from_iter(topics);
        if self.layout.as_ref() != Some(&layout) {
            let topics = Vec::from_iter(layout.iter().map(|(key, &partition_count)| SubscribedTopic {
                key,
                partition_count,
                subscribers: subscribers.remove(&*key.name).unwrap_or_default(),
            }));
            let previous = Vec::from_iter(members.iter().map(|(_, member)| &member.target));
            let targets = members.iter().zip(self.assignor().assign(&topics, &previous));
            let targets = Vec::from_iter(
                targets.map(|((id, member), new)| ((*id).clone(), member.bytes_with(id, &new), new)),
            );
            if targets.iter().map(|(_, bytes, _)| bytes).sum::<usize>() > bytes_max {
                return false;
            }
            self.rebalances +=
                u64::from(targets.iter().any(|(id, _, target)| self.members[id].target != *target));
            for (id, bytes, target) in targets {
                self.members.entry(id).and_modify(|member| (member.bytes, member.target) = (bytes, target));
            }
        }
        (self.layout, self.checked_for) = (Some(layout), checks_for);
        true
    }

    // Descriptions.

    pub(super) fn state(&self) -> &'static str {
        let is_stable =
            |member: &Member| member.stored.revoking.is_empty() && member.stored.assigned == member.target;
        match self.layout {
            _ if self.is_empty() => "Empty",
            None => "Assigning",
            Some(_) if self.members.values().all(is_stable) => "Stable",
            Some(_) => "Reconciling",
        }
    }

    pub(crate) fn describe(&self) -> describe::DescribedGroup {
        let to_wire = |set: &PartitionSet| {
            let topics = set.topics().map(|(topic, indexes)| describe::TopicPartitions {
                id: topic.id,
                name: topic.name.clone(),
                partitions: indexes.iter().copied().collect(),
            });
            describe::Assignment { topics: topics.collect() }
        };
        let members = self.members.iter().map(|(id, Member { stored, target, .. })| describe::Member {
            id: id.clone(),
            instance: stored.instance.clone(),
            epoch: if stored.is_away { AWAY_EPOCH } else { stored.epoch },
            client_id: stored.client_id.clone(),
            host: format!("/{}", stored.host),
            topics: stored.subscription.names.iter().cloned().collect(),
            pattern: Some(stored.subscription.pattern.clone()).filter(|pattern| !pattern.is_empty()),
            assignment: to_wire(&stored.assigned),
            target: to_wire(target),
            ..Default::default()
        });
        describe::DescribedGroup {
            state: self.state().into(),
            epoch: self.epoch,
            assignment_epoch: self.epoch,
            assignor: self.assignor().name().into(),
            members: members.collect(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::group::NO_ROOM;

    /// The topics `0`, `1` and so on, below this number, each with two partitions.
    struct Numbered(u64);

    impl Topics for Numbered {
        fn version(&self) -> u64 {
            self.0
        }
        fn get(&self, name: &str) -> Option<(u128, usize)> {
            name.parse().ok().filter(|number| *number < self.0).map(|number: u64| (number.into(), 2))
        }
    }

    fn names(numbers: std::ops::Range<u64>) -> BTreeSet<String> {
        numbers.map(|number| number.to_string()).collect()
    }

    fn join(id: &str, topics: std::ops::Range<u64>) -> Heartbeat {
        let rebalance_timeout_ms = Some(1000);
        Heartbeat {
            id: id.into(),
            session_timeout_ms: 1000,
            rebalance_timeout_ms,
            names: Some(names(topics)),
            ..Heartbeat::default()
        }
    }

    fn send(group: &mut Consumers, room: usize, request: Heartbeat) -> Result<Progress, Code> {
        group.heartbeat(
            Surroundings { now: Monotonic(0), topics: &Numbered(100), room, has_classic_members: false },
            request,
        )
    }

    #[test]
    fn member_cannot_grow_beyond_its_room_by_joining_again() {
        let group = &mut Consumers::default();
        send(group, 10_000, join("a", 0..1)).unwrap();
        let bytes = group.bytes();
        let result = send(group, 10_000, Heartbeat { client_id: "x".repeat(30_000), ..join("a", 0..1) });
        assert_eq!((result.err(), group.bytes()), (Some(NO_ROOM), bytes));
        for topic in 1..10 {
            let assignment = send(group, 10_000, join("a", topic..topic + 1)).unwrap().assignment.unwrap();
            assert_eq!(
                (assignment.is_empty(), group.bytes()),
                (true, bytes),
                "it must release the first topic"
            );
        }
    }

    #[test]
    fn member_keeps_its_session_if_there_is_no_room_for_new_matches() {
        let group = &mut Consumers::default();
        let matching = |count| Heartbeat { pattern: Some((".*".into(), names(0..count))), ..join("a", 0..0) };
        let epoch = send(group, 10_000, matching(1)).unwrap().epoch;
        assert_eq!(send(group, 0, Heartbeat { epoch, ..matching(2) }).unwrap().epoch, epoch);
        let assignment = send(group, 10_000, Heartbeat { epoch, ..matching(2) }).unwrap().assignment;
        assert_eq!(assignment.unwrap().ids().count(), 4);
    }

    #[test]
    fn member_does_not_get_back_a_partition_that_the_log_also_gives_to_another() {
        let group = &mut Consumers::default();
        send(group, 10_000, join("a", 0..1)).unwrap();
        let stored = ["a", "b"].map(|id| (id.to_owned(), group.members["a"].stored.clone()));
        let group = &mut Consumers::new(stored.into(), 1, Monotonic(0));
        assert!(send(group, 10_000, join("a", 0..1)).unwrap().assignment.unwrap().is_empty());
    }
}
