//! [`Group`] implements Kafka's classic rebalance protocol with static membership (KIP-345 and KIP-814), without any
//! I/O.
//!
//! A change that must be persisted adds a record to [`Group::unwritten`]. The caller makes these records durable before
//! it acknowledges a commit, and [undoes](Group::undo) them if they cannot be stored.
//!
//! A membership that cannot be stored stays in effect as *unsaved*. It is written before the group's next offset, so the
//! log never has a commit without the generation that made it. If the coordinator changes first, the members that the
//! next one does not know simply join again.
//!
//! The members that use the consumer group protocol are in [`Consumers`]. A group is never converted: while it has classic
//! members, they own all partitions. The others give theirs up, and the classic rebalance waits for that. A rolling
//! change of the protocol therefore completes in both directions.

use super::consumers::{Consumers, Heartbeat, JOIN_EPOCH, Progress, Surroundings, Topics};
use super::memory::{Room, Usage};
use super::records::{
    Commit, GroupRecord, Membership, StoredConsumer, StoredGroup, StoredMember, TopicPartition, Undo,
    commit_bytes,
};
use crate::millis;
use crate::wire::messages::{describe_groups, join_group, sync_group};
use crate::wire::{Code, Topic};
use bytes::Bytes;
use futures_channel::oneshot::{Receiver, Sender, channel};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::Monotonic;

/// The maximum total size of a group's members, so that they fit into one record.
const MEMBER_BYTES_MAX: usize = 1900 << 10;
/// The memory charged for a pending member, whose ID has been handed out but has not joined yet.
const PENDING_MEMBER_BYTES: usize = 512;
/// The memory charged for a group itself, including its name.
const GROUP_BYTES: usize = 1024;
/// The error for a request that exceeds the coordinator's memory. Clients retry after it, and eviction may make room.
pub(super) const NO_ROOM: Code = Code::COORDINATOR_NOT_AVAILABLE;
/// The end of a *provisional* member ID, which a static member gets while the log cannot be written.
const PROVISIONAL_SUFFIX: &str = "-provisional";
/// The protocol type of consumers, as opposed to Kafka Connect's workers, for example.
const CONSUMER: &str = "consumer";
/// The value of [`Membership::protocol`] in a group whose last members have used the consumer group protocol.
const CONSUMER_PROTOCOL: &str = "kip-848";

/// Whether a static member may use this ID although the log has another one for its instance.
pub(crate) fn is_provisional(member_id: &str) -> bool {
    member_id.ends_with(PROVISIONAL_SUFFIX)
}

/// The state of the coordinator during one operation on a group.
#[derive(Clone, Copy)]
pub(crate) struct Context {
    pub(super) now: Monotonic,
    /// The replicated time to store in records.
    pub(crate) time_ms: u64,
    pub(super) is_log_writable: bool,
    pub(super) room: Room,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// No rebalance is in progress. Without members, this is Kafka's `Empty` state.
    Stable,
    /// Waiting for the members to join. A new group waits for more members until `not_before`.
    PreparingRebalance { not_before: Monotonic, deadline: Monotonic },
    /// Waiting for the group leader's assignment.
    CompletingRebalance { deadline: Monotonic },
}

/// The sender for a member's pending JoinGroup or SyncGroup response, if there is one.
type Waiter<T> = Option<Sender<Result<T, Code>>>;
pub(crate) type ResponseReceiver<T> = Receiver<Result<T, Code>>;

/// Sends the response to the waiting request, if there is one.
fn resolve<T>(waiter: &mut Waiter<T>, response: Result<T, Code>) {
    if let Some(waiter) = waiter.take() {
        drop(waiter.send(response));
    }
}

/// Registers a new waiter. A request that was already waiting fails with `REBALANCE_IN_PROGRESS`.
fn register_waiter<T>(waiter: &mut Waiter<T>) -> ResponseReceiver<T> {
    resolve(waiter, Err(Code::REBALANCE_IN_PROGRESS));
    let (sender, receiver) = channel();
    *waiter = Some(sender);
    receiver
}

#[derive(Default)]
struct Member {
    info: StoredMember,
    last_heartbeat: Monotonic,
    /// Whether the member is known only from the log, and has not contacted this coordinator yet.
    is_unconfirmed: bool,
    /// Whether the current generation began without this static member. It may still know the generation's number,
    /// from a previous coordinator that could not save it.
    has_missed_generation: bool,
    join_waiter: Waiter<join_group::Response>,
    sync_waiter: Waiter<sync_group::Response>,
}

/// A member's request to join the group.
pub(crate) struct JoinRequest {
    /// The member ID from the request, or a newly generated one.
    pub(crate) id: String,
    pub(crate) is_new: bool,
    /// Whether a new member must first learn its ID and then join again, so that a lost response leaves no orphaned
    /// member (KIP-394).
    pub(crate) requires_member_id: bool,
    /// Whether the member can be told that it leads the group, but must not compute an assignment (KIP-814).
    pub(crate) can_skip_assignment: bool,
    pub(crate) protocol_type: String,
    pub(crate) info: StoredMember,
}

pub(crate) struct Group {
    /// The state that the log holds once all records are written. It lags behind `current` and `members` during a
    /// rebalance.
    pub(crate) stored: StoredGroup,
    /// The records that have been applied to `stored`, but not yet appended to the log.
    pub(super) unwritten: Vec<(GroupRecord, Undo)>,
    /// Whether the record for `stored.membership` could not be stored, and must be written again.
    has_unsaved_membership: bool,
    phase: Phase,
    /// The current generation. Its `members` field is unused, because the live members are in `Group::members`.
    current: Membership,
    members: BTreeMap<String, Member>,
    /// The member IDs that were handed out but have not joined yet, with their expiry times.
    pending_members: BTreeMap<String, Monotonic>,
    pub(crate) consumers: Consumers,
    rebalances: u64,
}

impl Group {
    pub(super) fn new(mut stored: StoredGroup, now: Monotonic) -> Group {
        let epoch = stored.consumer_epoch.max(stored.membership.generation);
        let consumers = Consumers::new(std::mem::take(&mut stored.consumers), epoch, now);
        let mut current = stored.membership.clone();
        let members = std::mem::take(&mut current.members).into_iter().map(|(id, info)| {
            (id, Member { info, last_heartbeat: now, is_unconfirmed: true, ..Default::default() })
        });
        Group {
            stored,
            unwritten: Vec::new(),
            has_unsaved_membership: false,
            phase: Phase::Stable,
            current,
            members: members.collect(),
            pending_members: BTreeMap::new(),
            consumers,
            rebalances: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty() && self.consumers.is_empty()
    }

    /// Whether the group's type is `consumer`, and not `classic`.
    pub(crate) fn uses_consumer_protocol(&self) -> bool {
        let had_consumers_last = || self.current.protocol == CONSUMER_PROTOCOL && !self.is_dead();
        self.members.is_empty() && (!self.consumers.is_empty() || had_consumers_last())
    }

    /// Whether the group has no members, and nobody is about to join it.
    pub(super) fn is_idle(&self) -> bool {
        self.is_empty() && self.pending_members.is_empty()
    }

    pub(super) fn has_unsaved_membership(&self) -> bool {
        self.has_unsaved_membership || self.consumers.has_unsaved()
    }

    /// Whether the group has no state worth retaining, which is Kafka's `Dead` state. A membership time of 0 means that
    /// no membership has been written.
    pub(crate) fn is_dead(&self) -> bool {
        self.is_idle() && self.stored.offsets.is_empty() && self.stored.membership.time_ms == 0
    }

    pub(crate) fn state(&self) -> &'static str {
        match self.phase {
            _ if self.is_dead() => "Dead",
            Phase::Stable if self.members.is_empty() => self.consumers.state(),
            Phase::Stable => "Stable",
            Phase::PreparingRebalance { .. } => "PreparingRebalance",
            Phase::CompletingRebalance { .. } => "CompletingRebalance",
        }
    }

    pub(crate) fn protocol_type(&self) -> &str {
        if self.consumers.is_empty() { &self.current.protocol_type } else { CONSUMER }
    }

    /// The number of rebalances since the coordinator has loaded or created the group.
    pub(crate) fn rebalances(&self) -> u64 {
        self.rebalances + self.consumers.rebalances()
    }

    /// The partitions that consumers hold, as of the last completed classic rebalance. A topic may occur several times.
    pub(crate) fn assigned_partitions(&self) -> impl Iterator<Item = Topic<i32>> {
        let Membership { members, protocol_type, .. } = &self.stored.membership;
        let classic = members.values().filter(move |_| protocol_type == CONSUMER);
        classic
            .flat_map(StoredMember::assigned)
            .chain(self.consumers.members().flat_map(StoredConsumer::assigned))
    }

    /// The size of the classic members.
    fn member_bytes(&self) -> usize {
        self.members.values().map(|member| member.info.bytes()).sum::<usize>()
            + PENDING_MEMBER_BYTES * self.pending_members.len()
    }

    /// An estimate of the size of the group's description.
    pub(crate) fn description_bytes(&self) -> usize {
        self.member_bytes() + self.consumers.bytes()
    }

    /// Returns the live records, from which the group can be rebuilt.
    pub(super) fn records(&self) -> impl Iterator<Item = GroupRecord> {
        self.stored.records().chain(self.consumers.records())
    }

    pub(super) fn record_count(&self) -> u64 {
        (1 + self.stored.offsets.len() + self.consumers.records().len()) as u64
    }

    pub(super) fn usage(&self) -> Usage {
        if self.is_dead() {
            return Usage::default();
        }
        let stored_bytes = self.stored.membership.members.values().map(StoredMember::bytes).sum();
        Usage {
            members: self.member_bytes().max(stored_bytes) + self.consumers.bytes(),
            offsets: GROUP_BYTES + self.stored.offset_bytes,
        }
    }

    /// Checks that the members may grow by `additional_bytes`.
    fn check_capacity(&self, cx: Context, additional_bytes: usize) -> Result<(), Code> {
        if self.member_bytes() + additional_bytes > MEMBER_BYTES_MAX {
            Err(Code::GROUP_MAX_SIZE_REACHED)
        } else if additional_bytes > cx.room.members || self.is_dead() && GROUP_BYTES > cx.room.live_offsets {
            Err(NO_ROOM)
        } else {
            Ok(())
        }
    }

    /// Applies a record to the stored state, and queues it for the log.
    pub(crate) fn write(&mut self, record: GroupRecord) {
        let undo = match &record {
            GroupRecord::Membership(membership) => {
                self.has_unsaved_membership = false;
                let previous = std::mem::replace(&mut self.stored.membership, membership.clone());
                Undo::Membership { is_first: previous.time_ms == 0 }
            }
            GroupRecord::Offset(key, commit) => {
                self.save_membership();
                Undo::Offset(key.clone(), self.stored.set_offset(key.clone(), commit.clone()))
            }
            GroupRecord::Consumer { id, .. } => Undo::Consumer(id.clone()),
            GroupRecord::Deleted => Undo::Deletion {
                group: Box::new(std::mem::take(&mut self.stored)),
                had_unsaved_membership: std::mem::take(&mut self.has_unsaved_membership),
            },
        };
        self.unwritten.push((record, undo));
    }

    /// Takes back the newest record that has not been taken back yet.
    pub(super) fn undo(&mut self, undo: Undo) {
        match undo {
            // The record has created a group that nobody uses, as a rejected commit does.
            Undo::Membership { is_first: true } if self.is_empty() => {
                (self.stored.membership.time_ms, self.has_unsaved_membership) = (0, false);
            }
            Undo::Membership { .. } => self.has_unsaved_membership = true,
            Undo::Consumer(id) => self.consumers.mark_unsaved(id),
            Undo::Offset(key, commit) => _ = self.stored.set_offset(key, commit),
            Undo::Deletion { group, had_unsaved_membership } => {
                // Members may have joined since the deletion. They stay, and find the old offsets.
                let newer_membership = std::mem::replace(&mut self.stored, *group).membership;
                if newer_membership.time_ms > 0 {
                    self.stored.membership = newer_membership;
                }
                self.has_unsaved_membership |= had_unsaved_membership;
                if self.members.is_empty() {
                    self.current = Membership { members: BTreeMap::new(), ..self.stored.membership.clone() };
                }
            }
        }
    }

    fn write_membership(&mut self, cx: Context) {
        let members = self.members.iter().map(|(id, member)| (id.clone(), member.info.clone())).collect();
        self.write(GroupRecord::Membership(Membership {
            members,
            time_ms: cx.time_ms,
            ..self.current.clone()
        }));
    }

    /// Writes the membership again if it is unsaved, and likewise the members of the consumer group protocol.
    pub(super) fn save_membership(&mut self) {
        if self.has_unsaved_membership {
            self.write(GroupRecord::Membership(self.stored.membership.clone()));
        }
        self.consumers.take_unsaved().into_iter().for_each(|record| self.write(record));
    }

    /// Restarts the retention period of the group and its offsets.
    pub(super) fn renew(&mut self, cx: Context) {
        self.write(GroupRecord::Membership(Membership {
            time_ms: cx.time_ms,
            ..self.stored.membership.clone()
        }));
    }

    /// Stores offsets for distinct partitions, or none of them if they do not fit into the coordinator's memory.
    pub(crate) fn commit(&mut self, cx: Context, commits: Vec<(TopicPartition, Commit)>) -> Result<(), Code> {
        if commits.is_empty() {
            return Ok(());
        }
        let mut added_bytes = if self.is_dead() { GROUP_BYTES } else { 0 };
        let mut room = if self.is_empty() { cx.room.offsets } else { cx.room.live_offsets };
        for (key, commit) in &commits {
            added_bytes += commit_bytes(&key.0, commit);
            room += self.stored.offsets.get(key).map_or(0, |replaced| commit_bytes(&key.0, replaced));
        }
        if added_bytes > room {
            return Err(NO_ROOM);
        }
        // This commit creates the group. The membership record stores the group's owner.
        if self.is_empty() && self.stored.membership.time_ms == 0 {
            self.write_membership(cx);
        }
        commits.into_iter().for_each(|(key, commit)| self.write(GroupRecord::Offset(key, Some(commit))));
        Ok(())
    }

    /// Removes a group without members.
    pub(crate) fn delete(&mut self) {
        self.pending_members.clear();
        self.consumers.take_unsaved().into_iter().for_each(|record| self.write(record));
        self.write(GroupRecord::Deleted);
    }

    /// Returns the member ID that currently holds a static instance ID.
    fn static_member_id(&self, instance: Option<&str>) -> Option<&String> {
        instance?;
        self.members.iter().find(|(_, member)| member.info.instance.as_deref() == instance).map(|(id, _)| id)
    }

    fn member(&mut self, id: &str, instance: Option<&str>) -> Result<&mut Member, Code> {
        if instance.is_some()
            && let holder = self.static_member_id(instance).ok_or(Code::UNKNOWN_MEMBER_ID)?
            && holder != id
        {
            // The previous coordinator may have replaced the holder with this member, without being able to save that.
            // Fencing would stop the consumer for good, whereas an unknown member joins again.
            let may_be_successor = is_provisional(id) && self.members[holder].is_unconfirmed;
            return Err(if may_be_successor { Code::UNKNOWN_MEMBER_ID } else { Code::FENCED_INSTANCE_ID });
        }
        self.members.get_mut(id).ok_or(Code::UNKNOWN_MEMBER_ID)
    }

    /// Checks that a request is from a member of this generation, and renews its session.
    fn renew_session(
        &mut self,
        cx: Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), Code> {
        let is_current = generation == self.current.generation;
        let member = self.member(id, instance)?;
        if !is_current || member.has_missed_generation {
            return Err(Code::ILLEGAL_GENERATION);
        }
        (member.last_heartbeat, member.is_unconfirmed) = (cx.now, false);
        Ok(())
    }

    pub(crate) fn heartbeat(
        &mut self,
        cx: Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), Code> {
        self.renew_session(cx, id, instance, generation)?;
        if let Phase::PreparingRebalance { .. } = self.phase {
            Err(Code::REBALANCE_IN_PROGRESS)
        } else {
            Ok(())
        }
    }

    pub(crate) fn validate_commit(
        &mut self,
        cx: Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), Code> {
        // A consumer that assigns its partitions manually commits without a generation, which only an empty group
        // accepts.
        if generation < 0 && self.is_empty() {
            return Ok(());
        } else if let Some(result) = self.consumers.validate_commit(id, generation) {
            return result;
        }
        self.renew_session(cx, id, instance, generation)?;
        if let Phase::CompletingRebalance { .. } = self.phase {
            Err(Code::REBALANCE_IN_PROGRESS)
        } else {
            Ok(())
        }
    }

    /// Handles JoinGroup. A group that was empty delays its rebalance until no new member has joined for `delay`.
    pub(crate) fn join(
        &mut self,
        cx: Context,
        request: JoinRequest,
        delay: Duration,
    ) -> Result<ResponseReceiver<join_group::Response>, Code> {
        let JoinRequest { mut id, is_new, requires_member_id, can_skip_assignment, protocol_type, mut info } =
            request;
        if is_new && info.instance.is_some() && !cx.is_log_writable {
            id += PROVISIONAL_SUFFIX;
        }
        // The member that this request replaces: the same member if it is rejoining, or the previous holder of its
        // static instance ID.
        let existing_id = if is_new || self.pending_members.contains_key(&id) {
            self.static_member_id(info.instance.as_deref()).cloned()
        } else {
            info.instance = self.member(&id, info.instance.as_deref())?.info.instance.clone();
            Some(id.clone())
        };
        let other_members = || self.members.iter().filter(|(id, _)| existing_id.as_ref() != Some(id));
        let has_common_protocol = info
            .protocols
            .iter()
            .any(|(name, _)| other_members().all(|(_, member)| member.info.metadata(name).is_some()));
        let has_other_type = !self.is_empty() && protocol_type != self.protocol_type();
        if !has_common_protocol || protocol_type.is_empty() || has_other_type {
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL);
        }
        if is_new && requires_member_id && info.instance.is_none() {
            self.check_capacity(cx, PENDING_MEMBER_BYTES)?;
            self.pending_members.insert(id, cx.now.after(millis(info.session_timeout_ms)));
            return Err(Code::MEMBER_ID_REQUIRED);
        }
        self.pending_members.remove(&id);
        let previous = existing_id.as_ref().map(|id| &self.members[id].info);
        info.assignment = previous.map(|previous| previous.assignment.clone()).unwrap_or_default();
        self.check_capacity(cx, info.bytes().saturating_sub(previous.map_or(0, StoredMember::bytes)))?;

        let was_empty = self.members.is_empty();
        let replaces_static_member = existing_id.as_ref().is_some_and(|existing_id| *existing_id != id);
        // A known member rejoins without a rebalance if its subscription is unchanged. The exceptions are the leader of
        // a stable group, which rejoins to request a new assignment, and a static member whose old ID may be in the
        // assignment that the leader is computing.
        let keeps_generation = previous.is_some_and(|previous| match self.phase {
            Phase::Stable if replaces_static_member => {
                info.metadata(&self.current.protocol).is_some() && info.topics() == previous.topics()
            }
            Phase::Stable => previous.protocols == info.protocols && id != self.current.leader,
            Phase::CompletingRebalance { .. } => {
                previous.protocols == info.protocols && !replaces_static_member
            }
            Phase::PreparingRebalance { .. } => false,
        });
        existing_id.iter().for_each(|existing_id| {
            self.remove(
                existing_id,
                if replaces_static_member { Code::FENCED_INSTANCE_ID } else { Code::REBALANCE_IN_PROGRESS },
            )
        });
        let receiver = register_waiter(
            &mut self
                .members
                .entry(id.clone())
                .or_insert(Member { info, last_heartbeat: cx.now, ..Default::default() })
                .join_waiter,
        );
        self.current.protocol_type = protocol_type;
        if keeps_generation {
            // A leader watches the metadata of all subscribed topics, and starts a rebalance when they get new
            // partitions. So a member that replaces the leader must learn that it leads. An older client would then
            // compute an assignment that nobody receives, so it is told the old ID as the leader's ID instead.
            let replaces_leader =
                replaces_static_member && existing_id.as_ref() == Some(&self.current.leader);
            let skip_assignment = replaces_leader && can_skip_assignment;
            if skip_assignment {
                self.current.leader.clone_from(&id);
            }
            self.respond_to_join(cx, &id, skip_assignment);
            if replaces_leader {
                self.current.leader = id;
            }
            if replaces_static_member {
                self.write_membership(cx);
            }
            return Ok(receiver);
        }
        self.write_static_member_id(&id);
        self.start_rebalance(cx);
        if let Phase::PreparingRebalance { not_before, .. } = &mut self.phase
            && (was_empty || existing_id.is_none() && cx.now < *not_before)
        {
            *not_before = cx.now.after(delay);
        }
        self.try_complete_join(cx);
        Ok(receiver)
    }

    /// Persists the ID of a static member before the rebalance ends, if the log has another ID for its instance. The
    /// next coordinator would otherwise fence the member.
    fn write_static_member_id(&mut self, id: &str) {
        let instance = &self.members[id].info.instance;
        let mut stored_members = self.stored.membership.members.iter();
        let holder = stored_members.find(|(_, info)| instance.is_some() && info.instance == *instance);
        let Some((old_id, info)) = holder.filter(|(old_id, _)| *old_id != id) else { return };
        let mut membership = self.stored.membership.clone();
        membership.members.remove(old_id);
        membership.members.insert(id.into(), info.clone());
        if membership.leader == *old_id {
            membership.leader = id.into();
        }
        self.write(GroupRecord::Membership(membership));
    }

    fn remove(&mut self, id: &str, code: Code) {
        if let Some(mut member) = self.members.remove(id) {
            resolve(&mut member.join_waiter, Err(code));
            resolve(&mut member.sync_waiter, Err(code));
        }
    }

    fn rebalance_deadline(&self, cx: Context) -> Monotonic {
        cx.now.after(millis(
            self.members.values().map(|member| member.info.rebalance_timeout_ms).max().unwrap_or(0),
        ))
    }

    fn start_rebalance(&mut self, cx: Context) {
        if !matches!(self.phase, Phase::PreparingRebalance { .. }) {
            self.phase =
                Phase::PreparingRebalance { not_before: cx.now, deadline: self.rebalance_deadline(cx) };
            for member in self.members.values_mut().filter(|member| member.sync_waiter.is_some()) {
                resolve(&mut member.sync_waiter, Err(Code::REBALANCE_IN_PROGRESS));
                member.last_heartbeat = cx.now;
            }
        }
    }

    /// Starts the next generation if all members have joined or the deadline has passed. A static member that has not
    /// joined remains until its session expires.
    fn try_complete_join(&mut self, cx: Context) {
        let Phase::PreparingRebalance { not_before, deadline } = self.phase else { return };
        let all_joined = self.pending_members.is_empty()
            && self.members.values().all(|member| member.join_waiter.is_some());
        let may_complete_early = all_joined && cx.now >= not_before;
        let is_due = may_complete_early || cx.now >= deadline || self.members.is_empty();
        let waits_for_consumers = || !self.members.is_empty() && self.consumers.hold_partitions();
        if !is_due || waits_for_consumers() {
            return;
        }
        self.members.retain(|_, member| member.join_waiter.is_some() || member.info.instance.is_some());
        let joined_ids = Vec::from_iter(
            self.members.iter().filter(|(_, member)| member.join_waiter.is_some()).map(|(id, _)| id.clone()),
        );
        // Only static members remain, and none has joined, so there is no member that could be the leader yet.
        if joined_ids.is_empty() && !self.members.is_empty() {
            return;
        }
        if !joined_ids.contains(&self.current.leader) {
            self.current.leader = joined_ids.first().cloned().unwrap_or_default();
        }
        (self.current.generation, self.current.protocol) =
            (self.current.generation.checked_add(1).unwrap_or(1), self.elect_protocol());
        self.rebalances += 1;
        self.phase = Phase::CompletingRebalance { deadline: self.rebalance_deadline(cx) };
        for member in self.members.values_mut() {
            (member.info.assignment, member.has_missed_generation) =
                (Vec::new(), member.join_waiter.is_none());
        }
        let skip_assignment = false;
        joined_ids.iter().for_each(|id| self.respond_to_join(cx, id, skip_assignment));
        if self.members.is_empty() {
            self.phase = Phase::Stable;
            self.write_membership(cx);
        }
    }

    /// Selects the group's protocol (assignor). Each member votes for its most preferred protocol among those that all
    /// members support.
    fn elect_protocol(&self) -> String {
        let members = || self.members.values().map(|member| &member.info);
        let offered_protocols = members().take(1).flat_map(|info| &info.protocols).map(|(name, _)| name);
        let common_protocols = Vec::from_iter(
            offered_protocols.filter(|name| members().all(|info| info.metadata(name).is_some())),
        );
        let votes = Vec::from_iter(members().filter_map(|info| {
            info.protocols.iter().map(|(name, _)| name).find(|name| common_protocols.contains(name))
        }));
        common_protocols
            .into_iter()
            .max_by_key(|name| votes.iter().filter(|vote| *vote == name).count())
            .cloned()
            .unwrap_or_default()
    }

    fn respond_to_join(&mut self, cx: Context, id: &str, skip_assignment: bool) {
        let Membership { generation, protocol_type, protocol, leader, .. } = self.current.clone();
        let response = join_group::Response {
            // Only the leader receives the list of members.
            members: if id == leader { self.member_list() } else { Vec::new() },
            generation,
            protocol_type: Some(protocol_type),
            protocol,
            leader,
            skip_assignment,
            member: id.into(),
            ..Default::default()
        };
        if let Some(member) = self.members.get_mut(id) {
            resolve(&mut member.join_waiter, Ok(response));
            member.last_heartbeat = cx.now;
        }
    }

    fn member_list(&self) -> Vec<join_group::Member> {
        let members = self.members.iter().map(|(id, Member { info, .. })| join_group::Member {
            id: id.clone(),
            instance: info.instance.clone(),
            metadata: Bytes::copy_from_slice(info.metadata(&self.current.protocol).unwrap_or_default()),
        });
        members.collect()
    }

    /// Returns the members in the leader's JoinGroup response again, unless another rebalance has begun since.
    pub(crate) fn member_list_in(&self, generation: i32) -> Result<Vec<join_group::Member>, Code> {
        let is_current =
            self.current.generation == generation && !matches!(self.phase, Phase::PreparingRebalance { .. });
        is_current.then(|| self.member_list()).ok_or(Code::REBALANCE_IN_PROGRESS)
    }

    /// Returns the assignment in a member's SyncGroup response again, unless another rebalance has begun since.
    pub(crate) fn assignment_in(&self, generation: i32, id: &str) -> Result<Bytes, Code> {
        let is_current = self.current.generation == generation && self.phase == Phase::Stable;
        let member = self.members.get(id).filter(|_| is_current).ok_or(Code::REBALANCE_IN_PROGRESS)?;
        Ok(Bytes::copy_from_slice(&member.info.assignment))
    }

    /// Handles SyncGroup. The leader's request carries the assignment, and all members get their responses once it has
    /// arrived.
    pub(crate) fn sync(
        &mut self,
        cx: Context,
        request: &sync_group::Request,
    ) -> Result<ResponseReceiver<sync_group::Response>, Code> {
        self.heartbeat(cx, &request.member, request.instance.as_deref(), request.generation)?;
        let protocol_type = Some(self.current.protocol_type.clone());
        let protocol = Some(self.current.protocol.clone());
        let has_other_type = request.protocol_type.is_some() && request.protocol_type != protocol_type;
        let has_other_protocol = request.protocol.is_some() && request.protocol != protocol;
        if has_other_type || has_other_protocol {
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL);
        }
        if self.phase != Phase::Stable && request.member == self.current.leader {
            self.check_capacity(cx, request.assignments.iter().map(|entry| entry.assignment.len()).sum())?;
            for entry in &request.assignments {
                self.members
                    .get_mut(&entry.member)
                    .into_iter()
                    .for_each(|member| member.info.assignment = entry.assignment.to_vec());
            }
            self.phase = Phase::Stable;
            self.write_membership(cx);
        }
        let receiver = register_waiter(&mut self.member(&request.member, None)?.sync_waiter);
        let response = sync_group::Response { protocol_type, protocol, ..Default::default() };
        for member in self
            .members
            .values_mut()
            .filter(|member| self.phase == Phase::Stable && member.sync_waiter.is_some())
        {
            resolve(
                &mut member.sync_waiter,
                Ok(sync_group::Response {
                    assignment: member.info.assignment.clone().into(),
                    ..response.clone()
                }),
            );
            member.last_heartbeat = cx.now;
        }
        Ok(receiver)
    }

    /// Removes a member. An operator may identify a static member by its instance ID alone.
    pub(crate) fn leave(&mut self, cx: Context, id: &str, instance: Option<&str>) -> Result<(), Code> {
        if self.static_member_id(instance).is_none()
            && self.update_consumers(cx, |consumers| consumers.evict(id, instance))
        {
            return Ok(());
        }
        let id = self.static_member_id(instance).filter(|_| id.is_empty()).map_or(id.into(), String::clone);
        if self.pending_members.remove(&id).is_none() {
            self.member(&id, instance)?;
            self.remove(&id, Code::UNKNOWN_MEMBER_ID);
            self.start_rebalance(cx);
        }
        self.try_complete_join(cx);
        Ok(())
    }

    /// Expires sessions and rebalance phases whose deadlines have passed. A member that is waiting for a response does
    /// not expire, because it cannot send heartbeats.
    pub(crate) fn tick(&mut self, cx: Context) {
        self.update_consumers(cx, |consumers| consumers.tick(cx.now));
        let member_count_before = self.members.len();
        let sync_timed_out =
            matches!(self.phase, Phase::CompletingRebalance { deadline } if cx.now >= deadline);
        self.pending_members.retain(|_, expires_at| cx.now < *expires_at);
        self.members.retain(|_, member| {
            let is_waiting = member.join_waiter.is_some() || member.sync_waiter.is_some();
            let is_alive = || cx.now.since(member.last_heartbeat) < millis(member.info.session_timeout_ms);
            is_waiting || (!sync_timed_out && is_alive())
        });
        if self.members.len() < member_count_before {
            self.start_rebalance(cx);
        }
        self.try_complete_join(cx);
    }

    /// Handles ConsumerGroupHeartbeat.
    pub(crate) fn consumer_heartbeat(
        &mut self,
        cx: Context,
        topics: &dyn Topics,
        request: Heartbeat,
    ) -> Result<Progress, Code> {
        if !self.members.is_empty() && self.protocol_type() != CONSUMER {
            return Err(Code::GROUP_ID_NOT_FOUND);
        } else if self.is_dead() && GROUP_BYTES > cx.room.live_offsets {
            return Err(NO_ROOM);
        }
        // A static member of the classic protocol does not leave when it stops, so its successor must replace it.
        if request.epoch == JOIN_EPOCH && self.static_member_id(request.instance.as_deref()).is_some() {
            self.leave(cx, "", request.instance.as_deref())?;
        }
        let has_classic_members = !self.members.is_empty();
        let around = Surroundings { now: cx.now, topics, room: cx.room.members, has_classic_members };
        self.update_consumers(cx, |consumers| consumers.heartbeat(around, request))
    }

    /// Calls `update`, and writes what it has changed. When the first of these members joins, the membership record
    /// stores the group's owner and type. When the last one leaves, it begins the retention of the offsets.
    fn update_consumers<T>(&mut self, cx: Context, update: impl FnOnce(&mut Consumers) -> T) -> T {
        let was_empty = self.consumers.is_empty();
        let result = update(&mut self.consumers);
        if was_empty != self.consumers.is_empty() && self.members.is_empty() {
            let current = &mut self.current;
            (current.protocol_type, current.protocol) = (CONSUMER.into(), CONSUMER_PROTOCOL.into());
            if !was_empty {
                // No member's record is left to store the epoch, which later members must not use again.
                current.generation = current.generation.max(self.consumers.epoch()).saturating_add(1);
            }
            self.write_membership(cx);
        } else if was_empty != self.consumers.is_empty() {
            self.renew(cx);
        }
        // Otherwise the table's tick tries again.
        if cx.is_log_writable && self.consumers.has_unsaved() {
            self.save_membership();
        }
        result
    }

    /// Returns the topics that the members subscribe to, or `None` if the members are not consumers.
    pub(crate) fn subscriptions(&self) -> Option<Vec<String>> {
        let per_member = self
            .members
            .values()
            .map(|member| member.info.topics().filter(|_| self.protocol_type() == CONSUMER));
        let mut topics = per_member.collect::<Option<Vec<_>>>()?.concat();
        topics.extend(self.consumers.members().flat_map(|member| member.subscription.topics()).cloned());
        Some(topics)
    }

    pub(crate) fn describe(&self) -> describe_groups::DescribedGroup {
        let if_stable =
            |bytes: &[u8]| Bytes::copy_from_slice(if self.phase == Phase::Stable { bytes } else { &[] });
        let protocol =
            if self.phase == Phase::Stable { self.current.protocol.clone() } else { String::new() };
        let members = self.members.iter().map(|(id, Member { info, .. })| describe_groups::Member {
            id: id.clone(),
            instance: info.instance.clone(),
            client_id: info.client_id.clone(),
            host: format!("/{}", info.host),
            metadata: if_stable(info.metadata(&protocol).unwrap_or_default()),
            assignment: if_stable(&info.assignment),
        });
        describe_groups::DescribedGroup {
            state: self.state().into(),
            protocol_type: self.protocol_type().into(),
            members: members.collect(),
            protocol,
            ..Default::default()
        }
    }
}
