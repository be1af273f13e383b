//! A member of a group that uses the consumer group protocol (KIP-848). It sends heartbeats, gives up and takes
//! partitions as the responses say, and fetches and commits in between.
//!
//! Under faults it also leaves, restarts without leaving, changes its subscription, and commits for a partition that it
//! has released.

use super::consumer::Consumer;
use super::member::{self, connect_to_coordinator, fetch_offsets};
use super::network::Connection;
use super::{Host, TopicPartition, event};
use crate::checkers::{GroupChecker, OffsetCommit};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tidelog_kafka::wire::Code;
use tidelog_kafka::wire::messages::{consumer_group_heartbeat as heartbeat, metadata};

/// The session timeout of the brokers, which is also the members' rebalance timeout.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(6);
const PAUSE_MS: (u64, u64) = (10, 150);

/// A partition that the member consumes.
struct Owned<'a> {
    /// The epoch with which the member got it.
    since_epoch: i32,
    /// `None` until the committed offset has been fetched.
    consumer: Option<Consumer<'a>>,
}

struct Member<'a> {
    host: &'a Host,
    group: &'static str,
    name: String,
    instance: Option<String>,
    topic_ids: BTreeMap<&'static str, u128>,
    id: String,
    epoch: i32,
    /// The fields of the request that the coordinator has not confirmed, apart from the IDs and the epoch.
    unconfirmed: heartbeat::Request,
    /// All these fields, which are sent again after an error.
    subscription: heartbeat::Request,
    assigned: BTreeSet<TopicPartition>,
    owned: BTreeMap<TopicPartition, Owned<'a>>,
    /// A commit that was valid for a partition before the member gave it up, with its epoch.
    outdated_commit: Option<(OffsetCommit, i32)>,
}

/// Takes part in a group for ever.
pub(super) async fn run(host: Rc<Host>, group: &'static str, number: u64) {
    let host = &*host;
    let name = format!("{group}-{number}");
    host.expect_progress(&name);
    host.await_topics().await;
    let mut member = Member {
        host,
        group,
        instance: host.one_in(3).then(|| name.clone()),
        name,
        topic_ids: look_up_topic_ids(host).await,
        id: String::new(),
        epoch: 0,
        unconfirmed: Default::default(),
        subscription: Default::default(),
        assigned: BTreeSet::new(),
        owned: BTreeMap::new(),
        outdated_commit: None,
    };
    member.restart();
    loop {
        let mut coordinator = connect_to_coordinator(host, group).await;
        member.send_everything();
        while member.step(&mut coordinator).await.is_some() {}
    }
}

async fn look_up_topic_ids(host: &Host) -> BTreeMap<&'static str, u128> {
    loop {
        host.sleep(PAUSE_MS).await;
        let Some(response) = host.connect_to_any().call(&metadata::Request::default()).await else {
            continue;
        };
        let id_of =
            |name| response.topics.iter().find(|topic| topic.name.as_deref() == Some(name) && topic.id != 0);
        if let Some(ids) = host.partitions.iter().map(|it| Some((it.topic, id_of(it.topic)?.id))).collect() {
            return ids;
        }
    }
}

impl<'a> Member<'a> {
    /// Takes one step. Returns `None` if the member must find its coordinator again.
    async fn step(&mut self, coordinator: &mut Connection<'_>) -> Option<()> {
        let host = self.host;
        host.sleep(PAUSE_MS).await;
        let partition = host.pick(&host.partitions);
        match host.between((0, 119)) {
            _ if self.epoch == 0 => self.heartbeat(coordinator).await,
            0 if host.has_faults.get() => {
                self.restart();
                None
            }
            1 | 2 if host.has_faults.get() => self.leave(coordinator).await,
            3..6 if host.has_faults.get() => {
                self.subscribe();
                Some(())
            }
            6..16 if let Some((commit, epoch)) = self.outdated_commit => {
                let code = member::commit(host, coordinator, commit, (&self.id, None, epoch)).await?;
                (code == Code::STALE_MEMBER_EPOCH).then(|| host.count(event::STALE_EPOCH))
            }
            16..40 if self.owned.keys().any(|partition| !self.assigned.contains(partition)) => {
                self.release_unassigned();
                Some(())
            }
            40..90 if self.owned.contains_key(&partition) => self.consume(coordinator, partition).await,
            _ => self.heartbeat(coordinator).await,
        }
    }

    /// Becomes a new process, which has a new ID.
    fn restart(&mut self) {
        self.lose_partitions();
        self.id = format!("{}-{}", self.name, self.host.groups.borrow_mut().next_moment());
        self.subscribe();
    }

    fn lose_partitions(&mut self) {
        self.assigned.clear();
        self.release_unassigned();
        self.epoch = 0;
        self.send_everything();
    }

    /// Subscribes to all topics or to one, by name or with a regular expression.
    fn subscribe(&mut self) {
        let host = self.host;
        let mut names = Vec::from_iter(self.topic_ids.keys().map(|name| name.to_string()));
        if host.one_in(4) {
            names = vec![host.pick(&host.partitions).topic.into()];
        }
        let pattern = if host.one_in(3) { std::mem::take(&mut names).join("|") } else { String::new() };
        self.subscription = heartbeat::Request {
            rebalance_timeout_ms: SESSION_TIMEOUT.as_millis() as i32,
            topics: Some(names),
            pattern: Some(pattern),
            assignor: host.pick(&[None, Some("uniform"), Some("range")]).map(String::from),
            ..Default::default()
        };
        self.send_everything();
    }

    fn send_everything(&mut self) {
        self.unconfirmed = self.subscription.clone();
        self.report_owned();
    }

    fn report_owned(&mut self) {
        let topics = self.owned.keys().map(|it| heartbeat::TopicPartitions {
            id: self.topic_ids[it.topic],
            partitions: vec![it.index],
        });
        self.unconfirmed.owned = Some(topics.collect());
    }

    fn release_unassigned(&mut self) {
        for (partition, owned) in self.owned.extract_if(.., |partition, _| !self.assigned.contains(partition))
        {
            self.host.groups.borrow_mut().record_release(self.group, partition, &self.name);
            let commit = OffsetCommit {
                group: self.group,
                partition,
                generation: owned.since_epoch,
                is_epoch: true,
                offset: 0,
            };
            self.outdated_commit = Some((commit, self.epoch));
        }
        self.report_owned();
    }

    async fn heartbeat(&mut self, coordinator: &mut Connection<'_>) -> Option<()> {
        let host = self.host;
        let sent_at_ns = host.network.world.now();
        let response = coordinator.call(&self.request(self.epoch)).await?;
        if response.code != Code::NONE {
            return self.on_error(response.code);
        }
        (self.epoch, self.unconfirmed) = (response.epoch, Default::default());
        if let Some(assignment) = response.assignment {
            let is_assigned = |it: &&TopicPartition| {
                assignment
                    .topics
                    .iter()
                    .any(|topic| topic.id == self.topic_ids[it.topic] && topic.partitions.contains(&it.index))
            };
            self.assigned = host.partitions.iter().filter(is_assigned).copied().collect();
            for partition in &self.assigned {
                self.owned.entry(*partition).or_insert_with(|| {
                    host.count(event::GRANTED);
                    Owned { since_epoch: response.epoch, consumer: None }
                });
            }
            self.report_owned();
        }
        for partition in &self.assigned {
            let world = (&host.network.world, &host.brokers[..]);
            host.checked(host.groups.borrow_mut().check_owner(
                world,
                (self.group, &self.name),
                *partition,
                sent_at_ns,
            ))?;
        }
        // A member without partitions has nothing to commit.
        if self.owned.is_empty() {
            host.record_progress(&self.name);
        }
        Some(())
    }

    fn request(&self, epoch: i32) -> heartbeat::Request {
        let (group, member, instance) = (self.group.into(), self.id.clone(), self.instance.clone());
        heartbeat::Request { group, member, instance, epoch, ..self.unconfirmed.clone() }
    }

    /// Reacts to the error code of a heartbeat. Returns `None` if the member must find its coordinator again.
    fn on_error(&mut self, code: Code) -> Option<()> {
        match code {
            Code::COORDINATOR_LOADING => self.send_everything(),
            Code::NOT_COORDINATOR | Code::COORDINATOR_NOT_AVAILABLE => return None,
            Code::UNKNOWN_MEMBER_ID | Code::FENCED_MEMBER_EPOCH => self.lose_partitions(),
            // An earlier process of this member has not left, or its request to join was delayed.
            Code::UNRELEASED_INSTANCE_ID | Code::FENCED_INSTANCE_ID if self.instance.is_some() => {
                self.restart()
            }
            _ => self.host.fatal(GroupChecker::GENERATIONS, format!("the member {}", self.name), code),
        }
        Some(())
    }

    /// Resumes a partition at its committed offset, or fetches from it and commits.
    async fn consume(&mut self, coordinator: &mut Connection<'_>, partition: TopicPartition) -> Option<()> {
        let host = self.host;
        let owned = self.owned.get_mut(&partition)?;
        let Some(consumer) = &mut owned.consumer else {
            let offsets = fetch_offsets(host, self.group, coordinator).await?;
            owned.consumer = Some(Consumer::new(host, partition, offsets.get(&partition).copied()));
            return Some(());
        };
        consumer.poll(0).await;
        let Some(offset) = consumer.position else { return Some(()) };
        let commit = OffsetCommit {
            group: self.group,
            partition,
            generation: owned.since_epoch,
            is_epoch: true,
            offset,
        };
        match member::commit(host, coordinator, commit, (&self.id, None, self.epoch)).await? {
            Code::NONE => host.record_progress(&self.name),
            // The next heartbeat tells the member what has happened.
            Code::STALE_MEMBER_EPOCH | Code::UNKNOWN_MEMBER_ID => {}
            code => return self.on_error(code),
        }
        Some(())
    }

    async fn leave(&mut self, coordinator: &mut Connection<'_>) -> Option<()> {
        let request = self.request(if self.instance.is_some() { -2 } else { -1 });
        self.restart();
        coordinator.call(&request).await.map(drop)
    }
}
