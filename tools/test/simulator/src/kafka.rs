//! The Kafka workload: simulated producers, consumers and consumer groups, which use the production gateway of every
//! node ([`Gateways`]).
//!
//! The clients follow the Java client. They find brokers through Metadata and FindCoordinator, time out, back off and
//! retry. All of them are tasks on one simulated host, and report what they send and receive to the checkers of topics
//! and of groups.

mod consumer;
mod gateways;
mod heartbeating_member;
mod member;
mod network;
mod producer;

pub(crate) use gateways::Gateways;

use crate::checkers::{CheckResult, Checkers, GroupChecker, TopicChecker, Violation, violated};
use crate::kafka_batch::PRODUCER_IDS;
use crate::profile::Profile;
use crate::switches::Switches;
use crate::tasks::Tasks;
use crate::testbed::Testbed;
use futures_util::future::select;
use network::{Connection, Network};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tidelog_api::backend::Clock;
use tidelog_io::{Io, Wait};
use tidelog_kafka::wire::Code;
use tidelog_kafka::wire::messages::{create_topics, metadata};
use tidelog_sim::{Random, SimIo};
use tidelog_types::{LogName, PartitionId};

/// The id of the clients' host in the simulated world.
pub(crate) const KAFKA_HOST: u64 = 191;
const PLAIN_TOPIC: &str = "events";
/// The name under which a single log of this workload is restored.
pub(crate) const RESTORED_TOPIC: &str = "restored-topic";
const COMPACTED_TOPIC: &str = "table";
/// The group that uses the classic protocol. The other one uses the consumer group protocol.
const CLASSIC_GROUP: &str = "billing";
/// The range of the pause before a retry.
const BACKOFF_MS: (u64, u64) = (10, 100);
/// The range of the time for which a client waits for a response, beyond the wait that it has asked for.
const REQUEST_TIMEOUT_MS: (u64, u64) = (300, 2_500);

/// The names of the workload's events in reports.
pub(crate) mod event {
    pub(super) const ACKNOWLEDGED: &str = "kafka: batches acknowledged";
    pub(super) const REJECTED: &str = "kafka: batches rejected";
    pub(super) const DEDUPLICATED: &str = "kafka: a stored batch is retried";
    pub(super) const NEW_EPOCH: &str = "kafka: a producer raises its epoch";
    pub(super) const FETCHED: &str = "kafka: fetches with records";
    pub(crate) const FOUND_BY_TIME: &str = "kafka: a lookup by time finds a record";
    pub(super) const REDIRECTED: &str = "kafka: a consumer is redirected";
    pub(super) const OUT_OF_RANGE: &str = "kafka: retention overtakes a consumer";
    pub(super) const BROKEN: &str = "kafka: a connection breaks at random";
    pub(super) const ASSIGNED: &str = "kafka groups: assignments";
    pub(super) const COMMITTED: &str = "kafka groups: offsets committed";
    pub(super) const OFFSET_FETCHED: &str = "kafka groups: committed offsets fetched";
    pub(super) const STALE_COMMIT: &str = "kafka groups: a stale commit is rejected";
    pub(super) const GRANTED: &str = "kafka groups: a heartbeat grants a partition";
    pub(super) const STALE_EPOCH: &str = "kafka groups: a commit for a released partition is rejected";
    pub(crate) const COMPACTED: &str = "kafka compaction: cycles";
    pub(crate) const SUPERSEDED: &str = "kafka compaction: a superseded record is skipped";
    pub(crate) const EXPIRED: &str = "kafka compaction: an expired tombstone is skipped";

    /// The events that every campaign must show. The other two need several rare choices in one seed.
    pub(super) const EXPECTED: [&str; 16] = [
        ACKNOWLEDGED,
        REJECTED,
        DEDUPLICATED,
        NEW_EPOCH,
        FETCHED,
        FOUND_BY_TIME,
        OUT_OF_RANGE,
        BROKEN,
        ASSIGNED,
        COMMITTED,
        OFFSET_FETCHED,
        STALE_COMMIT,
        GRANTED,
        STALE_EPOCH,
        COMPACTED,
        SUPERSEDED,
    ];
}

/// Whether a log belongs to this workload. It must have no state machine, or it would reject Kafka's records.
pub(crate) fn is_kafka_log(name: &str) -> bool {
    [PLAIN_TOPIC, COMPACTED_TOPIC, RESTORED_TOPIC, LogName::GROUPS].contains(&name)
}

/// A topic that the clients create.
struct TopicPlan {
    name: &'static str,
    partitions: i32,
    settings: Vec<(&'static str, String)>,
    /// The setting `delete.retention.ms`, if the topic is compacted.
    tombstone_retention_ms: Option<u64>,
}

impl TopicPlan {
    fn draw_plain(profile: &Profile, random: &mut Random) -> TopicPlan {
        let mut settings = vec![("retention.ms", "-1".into())];
        if profile.disk_bytes.is_some() || random.below(3) == 0 {
            settings.push(("retention.bytes", random.between((2 << 10, 32 << 10)).to_string()));
        }
        if profile.is_tiered {
            let limit = if random.coin() { "local.retention.bytes" } else { "local.retention.ms" };
            settings
                .extend([("remote.storage.enable", "true".into()), (limit, random.below(2_000).to_string())]);
        }
        let partitions = random.between((1, 2)) as i32;
        TopicPlan { name: PLAIN_TOPIC, partitions, settings, tombstone_retention_ms: None }
    }

    fn draw_compacted(random: &mut Random) -> TopicPlan {
        let tombstone_retention_ms = [0, 500, 2_000, 3_600_000][random.below(4) as usize];
        let settings = vec![
            ("cleanup.policy", "compact".into()),
            ("min.cleanable.dirty.ratio", "0".into()),
            ("segment.ms", random.between((0, 300)).to_string()),
            ("delete.retention.ms", tombstone_retention_ms.to_string()),
        ];
        let tombstone_retention_ms = Some(tombstone_retention_ms);
        TopicPlan { name: COMPACTED_TOPIC, partitions: 1, settings, tombstone_retention_ms }
    }
}

/// A partition of a topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct TopicPartition {
    topic: &'static str,
    index: i32,
}

/// What the tasks of all clients share.
struct Host {
    network: Rc<Network>,
    clock: Clock,
    random: RefCell<Random>,
    /// The bootstrap servers.
    brokers: Vec<u64>,
    plans: Vec<TopicPlan>,
    replicas: i16,
    partitions: Vec<TopicPartition>,
    /// While there are faults, one in this many messages breaks its connection.
    break_one_in: u64,
    has_faults: Cell<bool>,
    has_topics: Cell<bool>,
    /// The clients that have not succeeded since the faults ended.
    stalled_clients: RefCell<BTreeSet<String>>,
    topics: RefCell<TopicChecker>,
    groups: RefCell<GroupChecker>,
    /// The events and the first violation of the current tick.
    events: RefCell<Vec<&'static str>>,
    violation: RefCell<Option<Violation>>,
}

/// All Kafka clients of a run.
pub(crate) struct KafkaClients {
    io: SimIo,
    host: Rc<Host>,
    tasks: Tasks,
    activity: Activity,
    groups: Vec<&'static str>,
    /// The ids that no producer has had yet.
    producer_ids: Range<u64>,
}

/// What the tasks do.
#[derive(Clone, Copy)]
enum Activity {
    Load,
    ReadingEverything,
    None,
}

impl KafkaClients {
    /// If the seed has the Kafka workload, adds its clients to a testbed whose nodes have not started yet, and gives
    /// every node a gateway.
    pub(crate) fn add_to(testbed: &mut Testbed, switches: &Switches) {
        testbed.fault_counts.declare(event::EXPECTED);
        if !switches.is_on("kafka", 6) {
            return;
        }
        let Testbed { world, profile, .. } = &*testbed;
        let mut random = switches.random("kafka");
        let mut plans = vec![TopicPlan::draw_plain(profile, &mut random)];
        if switches.is_on("kafka-compaction", 60) {
            plans.push(TopicPlan::draw_compacted(&mut switches.random("kafka-compaction")));
        }
        let groups =
            if switches.is_on("kafka-groups", 60) { vec![CLASSIC_GROUP, "audit"] } else { Vec::new() };
        let io = world.boot(KAFKA_HOST);
        let network = Rc::new(Network::new(world));
        let partitions_of = |plan: &TopicPlan| {
            let topic = plan.name;
            (0..plan.partitions).map(move |index| TopicPartition { topic, index })
        };
        let host = Rc::new(Host {
            network: Rc::clone(&network),
            clock: Clock::manual(io.clock().now, 0),
            brokers: profile.nodes.clone(),
            partitions: plans.iter().flat_map(partitions_of).collect(),
            plans,
            replicas: profile.replication as i16,
            break_one_in: [30, 100, 1_000][random.below(3) as usize],
            has_faults: Cell::new(true),
            has_topics: Cell::new(false),
            stalled_clients: RefCell::default(),
            topics: RefCell::default(),
            groups: RefCell::default(),
            events: RefCell::default(),
            violation: RefCell::default(),
            random: RefCell::new(Random::new(random.bits())),
        });
        let tasks = Tasks::default();
        let mut clients =
            KafkaClients { io, host, tasks, activity: Activity::None, groups, producer_ids: PRODUCER_IDS };
        clients.start_load();
        world.wake(KAFKA_HOST);
        testbed.cluster.services.gateways = Some(Gateways::new(network, random));
        testbed.kafka = Some(clients);
    }

    fn start_load(&mut self) {
        (self.tasks, self.activity) = (Tasks::default(), Activity::Load);
        let host = &self.host;
        host.stalled_clients.borrow_mut().clear();
        host.groups.borrow_mut().release_all();
        if !host.has_topics.get() {
            self.tasks.spawn(create_topics(Rc::clone(host)));
        }
        for &partition in &host.partitions {
            for (is_idempotent, id) in [true, host.one_in(3)].into_iter().zip(&mut self.producer_ids) {
                self.tasks.spawn(producer::run(Rc::clone(host), id, partition, is_idempotent));
            }
            self.tasks.spawn(consumer::run(Rc::clone(host), partition));
        }
        for &group in &self.groups {
            for number in 0..host.between((2, 3)) {
                match group {
                    CLASSIC_GROUP => self.tasks.spawn(member::run(Rc::clone(host), group, number)),
                    _ => self.tasks.spawn(heartbeating_member::run(Rc::clone(host), group, number)),
                }
            }
        }
    }

    /// Runs one tick of the clients of a testbed.
    pub(crate) fn tick(testbed: &mut Testbed) -> CheckResult {
        let has_faults = !testbed.is_fault_free();
        let Testbed { kafka: Some(clients), world, checkers, fault_counts, .. } = testbed else {
            return Ok(());
        };
        let host = Rc::clone(&clients.host);
        clients.io.poll(Wait::No, &mut Vec::new());
        host.has_faults.set(has_faults);
        host.clock.advance(clients.io.clock().now);
        // A hostile member can commit anything. The clients have stopped by then.
        if !checkers.checks_client_responses() {
            return Ok(());
        }
        // A recovery of the core may have lost the topics themselves.
        if checkers.commits_mut().losses(PartitionId::CORE.get()) > 0 {
            testbed.kafka = None;
            return Ok(());
        }
        clients.restart_after_losses(checkers);
        host.topics.borrow_mut().read_commits(checkers.commits_mut())?;
        if !clients.groups.is_empty() {
            let partition_of = |group: &str| host.network.partition_of_group(group);
            host.groups.borrow_mut().observe(world.now(), checkers.commits_mut(), partition_of);
        }
        clients.tasks.run();
        world.sleep_until(KAFKA_HOST, host.clock.next_timer());
        let events = host.events.take().into_iter().chain(host.topics.borrow_mut().take_events());
        events.for_each(|event| fault_counts.record(event));
        host.topics.borrow_mut().check_claims(checkers.commits_mut())?;
        host.violation.take().map_or(Ok(()), Err)
    }

    /// Restarts the clients that are running if a recovery has lost entries of a topic or of a group.
    fn restart_after_losses(&mut self, checkers: &mut Checkers) {
        let topics_have_lost = self.host.topics.borrow_mut().rewind_after_losses(checkers.commits_mut());
        let groups_have_lost = self.host.groups.borrow_mut().rewind_after_losses(checkers.commits_mut());
        match self.activity {
            _ if !topics_have_lost && !groups_have_lost => {}
            Activity::Load => self.start_load(),
            Activity::ReadingEverything => self.read_everything(),
            Activity::None => {}
        }
    }

    /// Checks that every producer and every group member has succeeded since the faults ended. The error names the
    /// others.
    pub(crate) fn check_progress(&self) -> Result<(), String> {
        let stalled_clients = self.host.stalled_clients.borrow();
        match self.host.has_topics.get() && !self.host.has_faults.get() {
            true if stalled_clients.is_empty() => Ok(()),
            true => Err(format!("{stalled_clients:?} make no progress")),
            false => Err("the topics are not created".into()),
        }
    }

    /// Stops all clients, which closes their connections.
    pub(crate) fn stop(&mut self) {
        (self.tasks, self.activity) = (Tasks::default(), Activity::None);
    }

    /// Replaces the clients with one that reads every partition to its end, and then fetches the offsets of every group.
    pub(crate) fn read_everything(&mut self) {
        (self.tasks, self.activity) = (Tasks::default(), Activity::ReadingEverything);
        let host = Rc::clone(&self.host);
        let groups = self.groups.clone();
        self.tasks.spawn(async move {
            host.await_topics().await;
            for &partition in &host.partitions {
                consumer::read_to_end(&host, partition).await;
            }
            for group in groups {
                member::read_offsets(&host, group).await;
            }
        });
        self.io.world().wake(KAFKA_HOST);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns the partitions that store the topics and the groups, as far as they exist.
    pub(crate) fn stored_partitions(&self) -> Vec<u64> {
        let network = &self.host.network;
        let of_topics = self.host.partitions.iter().map(|partition| network.partition_id(*partition));
        of_topics.chain(self.groups.iter().map(|group| network.partition_of_group(group))).flatten().collect()
    }

    /// Returns the partitions of compacted topics.
    pub(crate) fn compacted_partitions(&self) -> Vec<u64> {
        self.host.topics.borrow().compacted_partitions()
    }

    /// See [`TopicChecker::may_skip`].
    pub(crate) fn may_skip(&self, partition: u64, offsets: Range<u64>) -> Option<bool> {
        self.host.topics.borrow().may_skip(partition, offsets)
    }
}

/// Creates the topics, and introduces their partitions to the checker.
async fn create_topics(host: Rc<Host>) {
    let plans = &host.plans;
    let topics = plans.iter().map(|plan| {
        let settings = plan.settings.iter().cloned();
        let configs =
            settings.map(|(name, value)| create_topics::Setting { name: name.into(), value: Some(value) });
        create_topics::CreatableTopic {
            name: plan.name.into(),
            partitions: plan.partitions,
            replicas: host.replicas,
            configs: configs.collect(),
            ..Default::default()
        }
    });
    let request =
        create_topics::Request { topics: topics.collect(), timeout_ms: 1_000, validate_only: false };
    while host.partitions.iter().any(|partition| host.network.partition_id(*partition).is_none()) {
        host.sleep(BACKOFF_MS).await;
        host.connect_to_any().call(&request).await;
    }
    // No time has passed since the last test, so every partition has an id.
    for (partition, id) in host.partitions.iter().filter_map(|it| Some((it, host.network.partition_id(*it)?)))
    {
        let plan = plans.iter().find(|plan| plan.name == partition.topic);
        host.topics.borrow_mut().add(*partition, id, plan.and_then(|plan| plan.tombstone_retention_ms));
    }
    host.has_topics.set(true);
}

impl Host {
    fn between(&self, range: (u64, u64)) -> u64 {
        self.random.borrow_mut().between(range)
    }

    fn one_in(&self, odds: u64) -> bool {
        self.random.borrow_mut().below(odds) == 0
    }

    fn pick<T: Copy>(&self, items: &[T]) -> T {
        *self.random.borrow_mut().pick(items).expect("there is something to pick")
    }

    fn count(&self, event: &'static str) {
        self.events.borrow_mut().push(event);
    }

    /// Returns the value of a check, or makes its violation the result of the tick.
    fn checked<T>(&self, result: Result<T, Violation>) -> Option<T> {
        result.map_err(|violation| _ = self.violation.borrow_mut().get_or_insert(violation)).ok()
    }

    /// Reports an error code that would end an application, although the client has done nothing wrong.
    fn fatal(&self, invariant: u8, context: String, code: Code) {
        self.checked::<()>(violated(invariant, format!("{context} got the fatal error {}", code.0)));
    }

    async fn sleep(&self, range_ms: (u64, u64)) {
        self.clock.sleep(Duration::from_millis(self.between(range_ms))).await;
    }

    /// Returns `None` if `future` takes longer than `timeout`.
    async fn within<T>(&self, timeout: Duration, future: impl Future<Output = Option<T>>) -> Option<T> {
        let expiry = async {
            self.clock.sleep(timeout).await;
            None
        };
        select(pin!(future), pin!(expiry)).await.factor_first().0
    }

    async fn await_topics(&self) {
        while !self.has_topics.get() {
            self.sleep(BACKOFF_MS).await;
        }
    }

    /// Registers a client that must succeed after the faults have ended.
    fn expect_progress(&self, client: &str) {
        self.stalled_clients.borrow_mut().insert(client.into());
    }

    fn record_progress(&self, client: &str) {
        if !self.has_faults.get() {
            self.stalled_clients.borrow_mut().remove(client);
        }
    }

    fn connect(&self, broker: i32) -> Connection<'_> {
        Connection::open(self, broker)
    }

    fn connect_to_any(&self) -> Connection<'_> {
        self.connect(self.pick(&self.brokers) as i32)
    }

    /// Backs off, and asks random brokers for metadata until one names the leader of a partition.
    async fn find_leader(&self, partition: TopicPartition) -> i32 {
        let topics = Some(vec![metadata::TopicRequest { id: 0, name: Some(partition.topic.into()) }]);
        let request = metadata::Request { topics, allow_auto_topic_creation: false, ..Default::default() };
        loop {
            self.sleep(BACKOFF_MS).await;
            let Some(response) = self.connect_to_any().call(&request).await else { continue };
            let topic = &response.topics[0];
            if topic.code == Code::UNKNOWN_TOPIC_OR_PARTITION {
                self.fatal(
                    TopicChecker::FETCHES,
                    format!("a request for the metadata of {partition:?}"),
                    topic.code,
                );
            }
            let described = topic.partitions.iter().find(|described| described.index == partition.index);
            if let Some(leader @ 0..) = described.map(|described| described.leader) {
                return leader;
            }
        }
    }
}
