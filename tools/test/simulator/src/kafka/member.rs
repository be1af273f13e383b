//! A member of a consumer group, which subscribes to all topics. It joins, syncs, resumes at the committed offsets, and
//! then fetches, commits and sends heartbeats until the next rebalance.
//!
//! Under faults it also leaves, restarts without leaving, and commits for a generation that it has left, as a thread of
//! an application does that has not noticed the rebalance.

use super::consumer::Consumer;
use super::network::Connection;
use super::{BACKOFF_MS, Host, TopicPartition, event};
use crate::checkers::{GroupChecker, OffsetCommit};
use bytes::{BufMut, Bytes};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidelog_kafka::wire::messages::{
    find_coordinator, heartbeat, join_group, leave_group, offset_commit, offset_fetch, sync_group,
};
use tidelog_kafka::wire::{Code, Topic};

/// The shortest session timeout that a broker accepts.
const SESSION_TIMEOUT_MS: i32 = 6_000;
const REBALANCE_TIMEOUT_MS: i32 = 700;
const PAUSE_MS: (u64, u64) = (10, 150);

struct Member<'a> {
    host: &'a Host,
    group: &'static str,
    name: String,
    /// The `group.instance.id` of a static member.
    instance: Option<String>,
    /// The member id, which is empty until the coordinator has assigned one.
    id: String,
    /// The generation in which the member has an assignment, with a consumer for each of its partitions.
    assigned: Option<(i32, BTreeMap<TopicPartition, Consumer<'a>>)>,
    /// The generation of the member's previous assignment.
    previous_generation: Option<i32>,
}

/// Takes part in a group for ever.
pub(super) async fn run(host: Rc<Host>, group: &'static str, number: u64) {
    let host = &*host;
    let name = format!("{group}-{number}");
    host.expect_progress(&name);
    let instance = host.one_in(3).then(|| name.clone());
    let mut member =
        Member { host, group, name, instance, id: String::new(), assigned: None, previous_generation: None };
    loop {
        let mut coordinator = connect_to_coordinator(host, group).await;
        host.await_topics().await;
        while member.step(&mut coordinator).await.is_some() {}
    }
}

/// Fetches the offsets of a group, as a tool does that is not a member.
pub(super) async fn read_offsets(host: &Host, group: &'static str) {
    while fetch_offsets(host, group, &mut connect_to_coordinator(host, group).await).await.is_none() {}
}

pub(super) async fn connect_to_coordinator<'a>(host: &'a Host, group: &str) -> Connection<'a> {
    let request = find_coordinator::Request { keys: vec![group.into()], ..Default::default() };
    loop {
        host.sleep(BACKOFF_MS).await;
        let response = host.connect_to_any().call(&request).await;
        if let Some(broker @ 0..) = response.map(|response| response.coordinators[0].node) {
            return host.connect(broker);
        }
    }
}

/// Returns the committed offsets of a group.
pub(super) async fn fetch_offsets(
    host: &Host,
    group: &'static str,
    coordinator: &mut Connection<'_>,
) -> Option<BTreeMap<TopicPartition, u64>> {
    let topics = host.partitions.iter().map(|it| Topic { name: it.topic.into(), partitions: vec![it.index] });
    let request =
        offset_fetch::Request { group: group.into(), topics: Some(topics.collect()), require_stable: false };
    let sent_at = host.groups.borrow_mut().next_moment();
    let response = coordinator.call(&request).await.filter(|response| response.code == Code::NONE)?;
    let mut offsets = BTreeMap::new();
    for (&partition, topic) in host.partitions.iter().zip(&response.topics) {
        let offset_fetch::CommittedOffset { offset, metadata, .. } = &topic.partitions[0];
        let found = u64::try_from(*offset).ok().map(|offset| (offset, metadata.as_str()));
        host.checked(host.groups.borrow_mut().check_fetched(group, partition, sent_at, found))?;
        if let Some((offset, _)) = found {
            offsets.insert(partition, offset);
            host.count(event::OFFSET_FETCHED);
        }
    }
    Some(offsets)
}

/// Commits an offset, with the number of the commit as its metadata. Returns the error code of the response.
pub(super) async fn commit(
    host: &Host,
    coordinator: &mut Connection<'_>,
    commit: OffsetCommit,
    (member, instance, generation): (&str, Option<String>, i32),
) -> Option<Code> {
    let OffsetCommit { partition, offset, .. } = commit;
    let number = host.groups.borrow_mut().record_commit(commit);
    let partitions = vec![offset_commit::Partition {
        index: partition.index,
        offset: offset.cast_signed(),
        metadata: Some(number.to_string()),
        ..Default::default()
    }];
    let request = offset_commit::Request {
        group: commit.group.into(),
        generation,
        member: member.into(),
        instance,
        topics: vec![Topic { name: partition.topic.into(), partitions }],
        ..Default::default()
    };
    let code = coordinator.call(&request).await?.topics[0].partitions[0].code;
    match code {
        Code::NONE => {
            host.checked(host.groups.borrow_mut().check_stored(number))?;
            host.count(event::COMMITTED);
        }
        // After these errors, the commit may or may not be stored.
        Code::NOT_COORDINATOR | Code::COORDINATOR_NOT_AVAILABLE => {}
        _ => host.checked(host.groups.borrow_mut().check_rejected(number))?,
    }
    Some(code)
}

/// Encodes a subscription in version 0 of the consumer protocol.
fn subscription(partitions: &[TopicPartition]) -> Bytes {
    let topics = BTreeSet::from_iter(partitions.iter().map(|partition| partition.topic));
    let mut bytes = vec![0, 0];
    bytes.put_u32(topics.len() as u32);
    for topic in topics {
        bytes.put_u16(topic.len() as u16);
        bytes.put_slice(topic.as_bytes());
    }
    bytes.into()
}

impl<'a> Member<'a> {
    /// Takes one step. Returns `None` if the member must find its coordinator again.
    async fn step(&mut self, coordinator: &mut Connection<'_>) -> Option<()> {
        let host = self.host;
        host.sleep(PAUSE_MS).await;
        let Some((generation, consumers)) = &mut self.assigned else { return self.join(coordinator).await };
        let generation = *generation;
        let partition = host.pick(&host.partitions);
        match host.between((0, 59)) {
            0 if host.has_faults.get() => {
                self.forget_membership();
                None
            }
            1 if host.has_faults.get() => self.leave(coordinator).await,
            // The leader of a group thereby starts a rebalance.
            2 | 3 if host.has_faults.get() => {
                self.give_up_assignment();
                Some(())
            }
            4..10 if let Some(stale_generation) = self.previous_generation.filter(|it| *it < generation) => {
                let code = self.commit(coordinator, stale_generation, partition, 0).await?;
                (code == Code::ILLEGAL_GENERATION).then(|| host.count(event::STALE_COMMIT))
            }
            10..20 => fetch_offsets(host, self.group, coordinator).await.map(drop),
            20..50 if let Some(consumer) = consumers.get_mut(&partition) => {
                consumer.poll(0).await;
                let Some(offset) = consumer.position else { return Some(()) };
                let code = self.commit(coordinator, generation, partition, offset).await?;
                self.on_code(code)
            }
            _ => self.heartbeat(coordinator, generation).await,
        }
    }

    fn give_up_assignment(&mut self) {
        self.previous_generation = self.assigned.take().map(|(generation, _)| generation);
    }

    fn forget_membership(&mut self) {
        self.give_up_assignment();
        self.id.clear();
    }

    /// Reacts to the error code of a response. Returns `None` if the member must find its coordinator again.
    fn on_code(&mut self, code: Code) -> Option<()> {
        match code {
            Code::NONE | Code::COORDINATOR_LOADING | Code::MEMBER_ID_REQUIRED => {}
            Code::NOT_COORDINATOR | Code::COORDINATOR_NOT_AVAILABLE => return None,
            Code::REBALANCE_IN_PROGRESS | Code::ILLEGAL_GENERATION => self.give_up_assignment(),
            // A JoinGroup request that was delayed on an abandoned connection can fence its own sender.
            Code::UNKNOWN_MEMBER_ID | Code::FENCED_INSTANCE_ID => self.forget_membership(),
            _ => self.host.fatal(GroupChecker::GENERATIONS, format!("the member {}", self.name), code),
        }
        Some(())
    }

    async fn join(&mut self, coordinator: &mut Connection<'_>) -> Option<()> {
        let metadata = subscription(&self.host.partitions);
        let request = join_group::Request {
            group: self.group.into(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member: self.id.clone(),
            instance: self.instance.clone(),
            protocol_type: "consumer".into(),
            protocols: vec![join_group::Protocol { name: "random".into(), metadata }],
            reason: None,
        };
        let joined = coordinator.long_poll(&request, REBALANCE_TIMEOUT_MS).await?;
        self.id.clone_from(&joined.member);
        if joined.code == Code::NONE {
            self.sync(coordinator, &joined).await
        } else {
            self.on_code(joined.code)
        }
    }

    /// If this member leads the group, deals out the partitions at random. An assignment consists of the number of
    /// the deal, a slash, and a digit for each of the member's partitions.
    fn deal(&self, joined: &join_group::Response) -> Vec<sync_group::Assignment> {
        let host = self.host;
        if joined.members.is_empty() || joined.skip_assignment {
            return Vec::new();
        }
        let number = host.groups.borrow_mut().next_moment();
        let mut assignments = vec![format!("{number}/"); joined.members.len()];
        for position in 0..host.partitions.len() {
            assignments[host.between((0, joined.members.len() as u64 - 1)) as usize] += &position.to_string();
        }
        let deal =
            BTreeMap::from_iter(joined.members.iter().map(|member| member.id.clone()).zip(assignments));
        host.groups.borrow_mut().record_deal(self.group, joined.generation, deal.clone());
        deal.into_iter()
            .map(|(member, text)| sync_group::Assignment { member, assignment: text.into() })
            .collect()
    }

    async fn sync(&mut self, coordinator: &mut Connection<'_>, joined: &join_group::Response) -> Option<()> {
        let host = self.host;
        let generation = joined.generation;
        let request = sync_group::Request {
            group: self.group.into(),
            generation,
            member: self.id.clone(),
            instance: self.instance.clone(),
            assignments: self.deal(joined),
            ..Default::default()
        };
        let world = &host.network.world;
        let sent_at_ns = world.now();
        let synced = coordinator.long_poll(&request, REBALANCE_TIMEOUT_MS).await?;
        if synced.code != Code::NONE {
            return self.on_code(synced.code);
        }
        let assignment = String::from_utf8_lossy(&synced.assignment);
        let member = (self.group, self.id.as_str());
        host.checked(host.groups.borrow_mut().check_assignment(
            (world, &host.brokers),
            member,
            generation,
            &assignment,
            sent_at_ns,
        ))?;
        host.count(event::ASSIGNED);
        let offsets = fetch_offsets(host, self.group, coordinator).await?;
        let positions = assignment.split_once('/').map_or("", |(_, positions)| positions);
        let partitions = positions.bytes().map(|digit| host.partitions[usize::from(digit - b'0')]);
        let consumers = partitions.map(|it| (it, Consumer::new(host, it, offsets.get(&it).copied())));
        self.assigned = Some((generation, consumers.collect()));
        Some(())
    }

    async fn heartbeat(&mut self, coordinator: &mut Connection<'_>, generation: i32) -> Option<()> {
        let member = self.id.clone();
        let request = heartbeat::Request {
            group: self.group.into(),
            generation,
            member,
            instance: self.instance.clone(),
        };
        let code = coordinator.call(&request).await?.code;
        // A member without partitions has nothing to commit.
        if code == Code::NONE && self.assigned.as_ref().is_some_and(|(_, consumers)| consumers.is_empty()) {
            self.host.record_progress(&self.name);
        }
        self.on_code(code)
    }

    async fn commit(
        &mut self,
        coordinator: &mut Connection<'_>,
        generation: i32,
        partition: TopicPartition,
        offset: u64,
    ) -> Option<Code> {
        let host = self.host;
        let commit = OffsetCommit { group: self.group, partition, generation, is_epoch: false, offset };
        let code =
            self::commit(host, coordinator, commit, (&self.id, self.instance.clone(), generation)).await?;
        if code == Code::NONE {
            host.record_progress(&self.name);
        }
        Some(code)
    }

    async fn leave(&mut self, coordinator: &mut Connection<'_>) -> Option<()> {
        let members = vec![leave_group::Member { id: self.id.clone(), instance: self.instance.clone() }];
        self.forget_membership();
        let request = leave_group::Request { group: self.group.into(), members, ..Default::default() };
        let code = coordinator.call(&request).await?.code;
        self.on_code(code)
    }
}
