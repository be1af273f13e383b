//! [`Group`]: Kafka's classic rebalance protocol with static members (KIP-345), without I/O.
//!
//! A change that must last leaves a row in [`Group::unwritten`]. The caller makes the rows durable before it passes on an
//! assignment or confirms a commit.

use super::rows::{Membership, Row, StoredGroup, StoredMember};
use crate::millis;
use crate::wire::Code;
use crate::wire::messages::{describe_groups, join_group, sync_group};
use bytes::Bytes;
use futures_channel::oneshot::{Receiver, Sender, channel};
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::Monotonic;

/// The most bytes of all members, so that they fit one row.
const MEMBER_BYTES_MAX: usize = 1900 << 10;
/// The memory of an id that was handed out.
const INVITATION_BYTES: usize = 512;

/// The time, and the bytes by which a group may grow.
#[derive(Clone, Copy)]
pub(super) struct Context {
    pub(super) now: Monotonic,
    pub(super) wall_ms: u64,
    pub(super) room: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Without members, the group is empty.
    Stable,
    /// The members join. A new group waits for further ones until `not_before`.
    Joining { not_before: Monotonic, deadline: Monotonic },
    /// The leader assigns.
    Syncing { deadline: Monotonic },
}

type Waiter<T> = Option<Sender<Result<T, Code>>>;
pub(super) type Promise<T> = Receiver<Result<T, Code>>;

fn resolve<T>(waiter: &mut Waiter<T>, answer: Result<T, Code>) {
    if let Some(waiter) = waiter.take() {
        drop(waiter.send(answer));
    }
}

fn wait<T>(waiter: &mut Waiter<T>) -> Promise<T> {
    resolve(waiter, Err(Code::REBALANCE_IN_PROGRESS));
    let (sender, promise) = channel();
    *waiter = Some(sender);
    promise
}

#[derive(Default)]
struct Member {
    facts: StoredMember,
    heard: Monotonic,
    joining: Waiter<join_group::Response>,
    syncing: Waiter<sync_group::Response>,
}

/// A request to join.
pub(super) struct Candidate {
    /// The id that it has sent, or a new one.
    pub(super) id: String,
    pub(super) is_new: bool,
    /// Whether it learns its id first, so that a lost answer leaves no member behind (KIP-394).
    pub(super) takes_invitation: bool,
    pub(super) protocol_type: String,
    pub(super) facts: StoredMember,
}

pub(super) struct Group {
    pub(super) stored: StoredGroup,
    pub(super) unwritten: Vec<Row>,
    phase: Phase,
    /// The present generation, without its members.
    current: Membership,
    members: BTreeMap<String, Member>,
    /// The ids that were handed out and have not joined, with their expiry.
    invited: BTreeMap<String, Monotonic>,
}

impl Group {
    pub(super) fn new(stored: StoredGroup, now: Monotonic) -> Group {
        let mut current = stored.membership.clone();
        let members = std::mem::take(&mut current.members)
            .into_iter()
            .map(|(id, facts)| (id, Member { facts, heard: now, ..Default::default() }));
        Group {
            stored,
            unwritten: Vec::new(),
            phase: Phase::Stable,
            current,
            members: members.collect(),
            invited: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether there is nothing to remember.
    pub(super) fn is_dead(&self) -> bool {
        self.is_empty()
            && self.invited.is_empty()
            && self.stored.offsets.is_empty()
            && self.stored.membership.time_ms == 0
    }

    pub(super) fn state(&self) -> &'static str {
        match self.phase {
            _ if self.is_dead() => "Dead",
            Phase::Stable if self.is_empty() => "Empty",
            Phase::Stable => "Stable",
            Phase::Joining { .. } => "PreparingRebalance",
            Phase::Syncing { .. } => "CompletingRebalance",
        }
    }

    pub(super) fn protocol_type(&self) -> &str {
        &self.current.protocol_type
    }

    fn member_bytes(&self) -> usize {
        self.members.values().map(|it| it.facts.bytes()).sum::<usize>()
            + INVITATION_BYTES * self.invited.len()
    }

    pub(super) fn bytes(&self) -> usize {
        let stored = self.stored.membership.members.values().map(StoredMember::bytes).sum();
        if self.is_dead() { 0 } else { 1024 + self.member_bytes().max(stored) + self.stored.offset_bytes }
    }

    fn check_room(&self, cx: Context, more: usize) -> Result<(), Code> {
        (more <= cx.room && self.member_bytes() + more <= MEMBER_BYTES_MAX)
            .then_some(())
            .ok_or(Code::GROUP_MAX_SIZE_REACHED)
    }

    pub(super) fn write(&mut self, row: Row) {
        self.unwritten.push(row.clone());
        self.stored.apply(row);
    }

    pub(super) fn write_membership(&mut self, cx: Context) {
        let members = self.members.iter().map(|(id, it)| (id.clone(), it.facts.clone())).collect();
        self.write(Row::Membership(Membership { members, time_ms: cx.wall_ms, ..self.current.clone() }));
    }

    /// Removes a group without members.
    pub(super) fn delete(&mut self) {
        self.invited.clear();
        self.write(Row::Deleted);
    }

    fn holder(&self, instance: Option<&str>) -> Option<&String> {
        instance?;
        self.members.iter().find(|(_, it)| it.facts.instance.as_deref() == instance).map(|(id, _)| id)
    }

    fn member(&mut self, id: &str, instance: Option<&str>) -> Result<&mut Member, Code> {
        if instance.is_some() && self.holder(instance).ok_or(Code::UNKNOWN_MEMBER_ID)? != id {
            return Err(Code::FENCED_INSTANCE_ID);
        }
        self.members.get_mut(id).ok_or(Code::UNKNOWN_MEMBER_ID)
    }

    /// Checks that a request is from a member of this generation, and renews its session.
    fn hear(&mut self, cx: Context, id: &str, instance: Option<&str>, generation: i32) -> Result<(), Code> {
        let is_current = generation == self.current.generation;
        let member = self.member(id, instance)?;
        is_current.then(|| member.heard = cx.now).ok_or(Code::ILLEGAL_GENERATION)
    }

    pub(super) fn heartbeat(
        &mut self,
        cx: Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), Code> {
        self.hear(cx, id, instance, generation)?;
        if let Phase::Joining { .. } = self.phase { Err(Code::REBALANCE_IN_PROGRESS) } else { Ok(()) }
    }

    pub(super) fn may_commit(
        &mut self,
        cx: Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), Code> {
        if generation < 0 && self.is_empty() {
            return Ok(());
        }
        self.hear(cx, id, instance, generation)?;
        if let Phase::Syncing { .. } = self.phase { Err(Code::REBALANCE_IN_PROGRESS) } else { Ok(()) }
    }

    /// A group that was empty waits for further members until none has come for `delay`.
    pub(super) fn join(
        &mut self,
        cx: Context,
        candidate: Candidate,
        delay: Duration,
    ) -> Result<Promise<join_group::Response>, Code> {
        let Candidate { id, is_new, takes_invitation, protocol_type, mut facts } = candidate;
        let known = if is_new || self.invited.contains_key(&id) {
            self.holder(facts.instance.as_deref()).cloned()
        } else {
            facts.instance = self.member(&id, facts.instance.as_deref())?.facts.instance.clone();
            Some(id.clone())
        };
        let others = || self.members.iter().filter(|(id, _)| known.as_ref() != Some(id));
        let is_common =
            facts.protocols.iter().any(|(name, _)| others().all(|(_, it)| it.facts.metadata(name).is_some()));
        if !is_common
            || protocol_type.is_empty()
            || !self.is_empty() && protocol_type != self.current.protocol_type
        {
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL);
        }
        if is_new && takes_invitation && facts.instance.is_none() {
            self.check_room(cx, INVITATION_BYTES)?;
            self.invited.insert(id, cx.now.after(millis(facts.session_ms)));
            return Err(Code::MEMBER_ID_REQUIRED);
        }
        self.invited.remove(&id);
        let before = known.as_ref().map(|id| &self.members[id].facts);
        facts.assignment = before.map(|it| it.assignment.clone()).unwrap_or_default();
        self.check_room(cx, facts.bytes().saturating_sub(before.map_or(0, StoredMember::bytes)))?;

        let (was_empty, is_successor) = (self.is_empty(), known.as_ref().is_some_and(|known| *known != id));
        let keeps_generation = before.is_some_and(|before| match self.phase {
            Phase::Stable if is_successor => {
                facts.metadata(&self.current.protocol).is_some() && facts.topics() == before.topics()
            }
            Phase::Stable => before.protocols == facts.protocols && id != self.current.leader,
            Phase::Syncing { .. } => before.protocols == facts.protocols && !is_successor,
            Phase::Joining { .. } => false,
        });
        known.iter().for_each(|known| {
            self.remove(
                known,
                if is_successor { Code::FENCED_INSTANCE_ID } else { Code::REBALANCE_IN_PROGRESS },
            )
        });
        let promise = wait(
            &mut self
                .members
                .entry(id.clone())
                .or_insert(Member { facts, heard: cx.now, ..Default::default() })
                .joining,
        );
        self.current.protocol_type = protocol_type;
        // The next coordinator would fence an id that it does not know.
        if let Some(old) = known.as_ref().filter(|_| is_successor && !keeps_generation) {
            let mut stored = self.stored.membership.clone();
            if let Some(facts) = stored.members.remove(old) {
                stored.members.insert(id.clone(), facts);
                self.write(Row::Membership(stored));
            }
        }
        if keeps_generation {
            // The leader's successor is told the old id as the leader's, so that it does not assign.
            self.answer_join(cx, &id);
            if known.as_ref() == Some(&self.current.leader) {
                self.current.leader = id;
            }
            if is_successor {
                self.write_membership(cx);
            }
            return Ok(promise);
        }
        self.rebalance(cx);
        if let Phase::Joining { not_before, .. } = &mut self.phase
            && (was_empty || known.is_none() && cx.now < *not_before)
        {
            *not_before = cx.now.after(delay);
        }
        self.end_joining(cx);
        Ok(promise)
    }

    fn remove(&mut self, id: &str, code: Code) {
        if let Some(mut member) = self.members.remove(id) {
            resolve(&mut member.joining, Err(code));
            resolve(&mut member.syncing, Err(code));
        }
    }

    fn deadline(&self, cx: Context) -> Monotonic {
        cx.now.after(millis(self.members.values().map(|it| it.facts.rebalance_ms).max().unwrap_or(0)))
    }

    fn rebalance(&mut self, cx: Context) {
        if !matches!(self.phase, Phase::Joining { .. }) {
            self.phase = Phase::Joining { not_before: cx.now, deadline: self.deadline(cx) };
            for member in self.members.values_mut().filter(|it| it.syncing.is_some()) {
                resolve(&mut member.syncing, Err(Code::REBALANCE_IN_PROGRESS));
                member.heard = cx.now;
            }
        }
    }

    /// Begins the next generation if all have joined, or the time is up. A static member stays until its session ends.
    fn end_joining(&mut self, cx: Context) {
        let Phase::Joining { not_before, deadline } = self.phase else { return };
        let have_joined = self.invited.is_empty() && self.members.values().all(|it| it.joining.is_some());
        if !(have_joined && cx.now >= not_before || cx.now >= deadline || self.is_empty()) {
            return;
        }
        self.members.retain(|_, it| it.joining.is_some() || it.facts.instance.is_some());
        let joined = Vec::from_iter(
            self.members.iter().filter(|(_, it)| it.joining.is_some()).map(|(id, _)| id.clone()),
        );
        if joined.is_empty() && !self.is_empty() {
            return;
        }
        if !joined.contains(&self.current.leader) {
            self.current.leader = joined.first().cloned().unwrap_or_default();
        }
        (self.current.generation, self.current.protocol) =
            (self.current.generation.checked_add(1).unwrap_or(1), self.elect_protocol());
        self.phase = Phase::Syncing { deadline: self.deadline(cx) };
        self.members.values_mut().for_each(|it| it.facts.assignment = Vec::new());
        joined.iter().for_each(|id| self.answer_join(cx, id));
        if self.is_empty() {
            self.phase = Phase::Stable;
            self.write_membership(cx);
        }
    }

    /// Each member votes for its first assignor that all have.
    fn elect_protocol(&self) -> String {
        let members = || self.members.values().map(|it| &it.facts);
        let offered = members().take(1).flat_map(|it| &it.protocols).map(|(name, _)| name);
        let common = Vec::from_iter(offered.filter(|name| members().all(|it| it.metadata(name).is_some())));
        let votes =
            Vec::from_iter(members().filter_map(|it| {
                it.protocols.iter().map(|(name, _)| name).find(|name| common.contains(name))
            }));
        common
            .into_iter()
            .max_by_key(|name| votes.iter().filter(|vote| *vote == name).count())
            .cloned()
            .unwrap_or_default()
    }

    fn answer_join(&mut self, cx: Context, id: &str) {
        let Membership { generation, protocol_type, protocol, leader, .. } = self.current.clone();
        let members = self.members.iter().take_while(|_| id == leader).map(|(id, Member { facts, .. })| {
            join_group::Member {
                id: id.clone(),
                instance: facts.instance.clone(),
                metadata: Bytes::copy_from_slice(facts.metadata(&protocol).unwrap_or_default()),
            }
        });
        let answer = join_group::Response {
            members: members.collect(),
            generation,
            protocol_type: Some(protocol_type),
            protocol,
            leader,
            member: id.into(),
            ..Default::default()
        };
        if let Some(member) = self.members.get_mut(id) {
            resolve(&mut member.joining, Ok(answer));
            member.heard = cx.now;
        }
    }

    pub(super) fn sync(
        &mut self,
        cx: Context,
        request: &sync_group::Request,
    ) -> Result<Promise<sync_group::Response>, Code> {
        self.heartbeat(cx, &request.member, request.instance.as_deref(), request.generation)?;
        let (protocol_type, protocol) =
            (Some(self.current.protocol_type.clone()), Some(self.current.protocol.clone()));
        if request.protocol_type.is_some() && request.protocol_type != protocol_type
            || request.protocol.is_some() && request.protocol != protocol
        {
            return Err(Code::INCONSISTENT_GROUP_PROTOCOL);
        }
        if self.phase != Phase::Stable && request.member == self.current.leader {
            self.check_room(cx, request.assignments.iter().map(|it| it.assignment.len()).sum())?;
            for given in &request.assignments {
                self.members
                    .get_mut(&given.member)
                    .into_iter()
                    .for_each(|it| it.facts.assignment = given.assignment.to_vec());
            }
            self.phase = Phase::Stable;
            self.write_membership(cx);
        }
        let (promise, answer) = (
            wait(&mut self.member(&request.member, None)?.syncing),
            sync_group::Response { protocol_type, protocol, ..Default::default() },
        );
        for member in
            self.members.values_mut().filter(|it| self.phase == Phase::Stable && it.syncing.is_some())
        {
            resolve(
                &mut member.syncing,
                Ok(sync_group::Response {
                    assignment: member.facts.assignment.clone().into(),
                    ..answer.clone()
                }),
            );
            member.heard = cx.now;
        }
        Ok(promise)
    }

    /// An operator may name a static member without its id.
    pub(super) fn leave(&mut self, cx: Context, id: &str, instance: Option<&str>) -> Result<(), Code> {
        let id = self.holder(instance).filter(|_| id.is_empty()).map_or(id.into(), String::clone);
        if self.invited.remove(&id).is_none() {
            self.member(&id, instance)?;
            self.remove(&id, Code::UNKNOWN_MEMBER_ID);
            self.rebalance(cx);
        }
        self.end_joining(cx);
        Ok(())
    }

    /// Ends the sessions and the phases whose time is up. A member that waits for an answer cannot send heartbeats.
    pub(super) fn tick(&mut self, cx: Context) {
        let (before, is_late) =
            (self.members.len(), matches!(self.phase, Phase::Syncing { deadline } if cx.now >= deadline));
        self.invited.retain(|_, until| cx.now < *until);
        self.members.retain(|_, it| {
            it.joining.is_some()
                || it.syncing.is_some()
                || !is_late && cx.now.since(it.heard) < millis(it.facts.session_ms)
        });
        if self.members.len() < before {
            self.rebalance(cx);
        }
        self.end_joining(cx);
    }

    /// The topics of the members, or `None` if they are no consumers.
    pub(super) fn subscriptions(&self) -> Option<Vec<String>> {
        let each =
            self.members.values().map(|it| it.facts.topics().filter(|_| self.protocol_type() == "consumer"));
        Some(each.collect::<Option<Vec<_>>>()?.concat())
    }

    pub(super) fn describe(&self) -> describe_groups::Answer {
        let if_stable =
            |bytes: &[u8]| Bytes::copy_from_slice(if self.phase == Phase::Stable { bytes } else { &[] });
        let protocol =
            if self.phase == Phase::Stable { self.current.protocol.clone() } else { String::new() };
        let members = self.members.iter().map(|(id, Member { facts, .. })| describe_groups::Member {
            id: id.clone(),
            instance: facts.instance.clone(),
            client_id: facts.client_id.clone(),
            host: format!("/{}", facts.host),
            metadata: if_stable(facts.metadata(&protocol).unwrap_or_default()),
            assignment: if_stable(&facts.assignment),
        });
        describe_groups::Answer {
            state: self.state().into(),
            protocol_type: self.protocol_type().into(),
            members: members.collect(),
            protocol,
            ..Default::default()
        }
    }
}
