//! Scenarios: tests that take a cluster through one specific sequence of events, in simulated time.
//!
//! A scenario uses the same [`Testbed`] as a randomised run, but it has no load and no faults except those that
//! it adds itself. Its clients are the production [`tidelog_net::Client`]. Time passes only inside the methods of
//! [`Scenario`] that wait.
//!
//! A scenario must set up its situation explicitly, because it has to pass with every seed of the simulated world.
//! `TIDELOG_TEST_ROUNDS=50` tries 50 seeds. A violated invariant, or a wait that exceeds its timeout, causes a panic.
//! `tools/test/simulator/README.md` has an example.

mod client;
mod probe;
mod random_load;

mod addresses;
mod alarms;
mod catch_up;
mod catch_up_after_restart;
mod core_failures;
mod corruption;
mod disk_space;
mod failed_writes;
mod failure_detection;
mod feature_levels;
mod fitness;
mod gray_disks;
mod gray_network;
mod idle_leaders;
mod keys;
mod lagging_followers;
mod leader_leases;
mod leases;
mod little_cpu;
mod logs;
mod members;
mod paused_nodes;
mod producers;
mod reads;
mod recovery;
mod removed_replicas;
mod repairs;
mod rereplication;
mod scrubbed_files;
mod shard_heartbeats;
mod slow_voters;
mod snapshot_fairness;
mod snapshot_policy;
mod state_copies;
mod time;
mod transfer;
mod undetected_rollback;
mod until_snapshotted;

use crate::checkers::{CheckResult, MapChecker, Violation};
use crate::profile::{FIRST_CLIENT_ID, PORT, Profile};
use crate::test_rounds;
use crate::testbed::{RestartPolicy, STOP_MAX, Testbed};
use client::{Client, ClientProcess, Load};
use probe::{Figures, Pace, Probe, ProbeOptions};
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_net::client::errors::TransferReason;
use tidelog_net::client::status::NodeStatus;
use tidelog_net::client::wire::{AdminReply, Reply};
use tidelog_net::client::{Appended, Offset, RequestError};
use tidelog_net::{ClientOptions, ClientRequest, Error};
use tidelog_sim::{Bandwidth, LinkShape, Random, SimEvent, World, WorldConfig};
use tidelog_testing::internal::{EventLoop, HostSet, Hosts};
use tidelog_types::{Index, NodeId, PartitionId};

/// The first partition.
const P0: PartitionId = PartitionId(0);
/// The partition of the consistent core.
const CORE: PartitionId = PartitionId::CORE;
/// The default timeout of a wait.
const WAIT_TIMEOUT: Duration = secs(60);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Runs `test` on three nodes with one partition and the consistent core. Both have a leader when it begins.
fn scenario(test: impl Fn(&Scenario)) {
    scenario_with(|_| {}, test);
}

/// Like `scenario`, with a profile modified by `adjust`.
fn scenario_with(adjust: impl Fn(&mut Profile), test: impl Fn(&Scenario)) {
    scenario_in(WorldConfig::default, adjust, test);
}

/// Like `scenario_with`, in a world with other latencies.
fn scenario_in(world: impl Fn() -> WorldConfig, adjust: impl Fn(&mut Profile), test: impl Fn(&Scenario)) {
    for_each_seed(world, adjust, |scenario| {
        test(scenario);
        scenario.finish();
    });
}

/// Like `scenario_with`, without the final checks, for a test that violates an invariant or destroys a node on purpose.
fn unfinished_scenario(adjust: impl Fn(&mut Profile), test: impl Fn(&Scenario)) {
    for_each_seed(WorldConfig::default, adjust, test);
}

fn for_each_seed(world: impl Fn() -> WorldConfig, adjust: impl Fn(&mut Profile), test: impl Fn(&Scenario)) {
    for seed in 1..=test_rounds() {
        let mut profile = Profile::fixed();
        profile.certificates = seed % 2 == 0;
        adjust(&mut profile);
        test(&Scenario::new(seed, world(), profile));
    }
}

/// Gives the nodes the product's default settings, which scenarios need if they assert a latency or a throughput.
fn default_settings(profile: &mut Profile) {
    profile.use_default_settings();
}

fn single_node(profile: &mut Profile) {
    (profile.nodes, profile.replication) = (vec![1], 1);
}

fn two_shards(profile: &mut Profile) {
    profile.use_shards(2);
}

fn with_nodes(count: u64) -> impl Fn(&mut Profile) {
    move |profile| profile.nodes = (1..=count).collect()
}

fn with_partitions(count: u64) -> impl Fn(&mut Profile) {
    move |profile| profile.partitions = count
}

/// A cluster and its clients. Both are identified by their IDs in the simulated world: nodes are numbered from 1, and
/// clients by [`Client::id`].
struct Scenario {
    world: World,
    testbed: Rc<RefCell<Testbed>>,
    clients: RefCell<Hosts<ClientProcess>>,
    /// The highest client ID that is in use.
    last_client: Cell<u64>,
    /// The nodes and clients that are paused.
    paused: RefCell<BTreeSet<u64>>,
    /// The nodes that are partitioned from all other nodes.
    isolated: RefCell<BTreeSet<u64>>,
}

impl Scenario {
    fn new(seed: u64, world: WorldConfig, profile: Profile) -> Scenario {
        let world = World::with_config(seed, world);
        let last_client = Cell::new(FIRST_CLIENT_ID + profile.clients);
        // The policy never applies, because the fault-free phase lasts from the start.
        let restart_policy = RestartPolicy::new((0, 0), false);
        let mut testbed = Testbed::new(world.clone(), profile, restart_policy, Random::new(seed));
        // It is a violation if a node fails by itself, and only the scenario starts nodes.
        testbed.set_fault_free();
        testbed.disable_restarts_after_exit();
        testbed.workload.start();
        let testbed = Rc::new(RefCell::new(testbed));
        let clients = RefCell::new(Hosts::new(&world));
        let paused = RefCell::default();
        let isolated = RefCell::default();
        let scenario = Scenario { world, testbed, clients, last_client, paused, isolated };
        scenario.start_all();
        for partition in scenario.partitions() {
            scenario.leader(partition);
        }
        scenario
    }

    /// Stops the remaining nodes cleanly, and then checks the client histories and the disks.
    fn finish(&self) {
        self.clients.borrow_mut().clear();
        self.world.clear_faults();
        self.world.clear_shapes();
        self.run_checked(|testbed| {
            testbed.checkers.check_linearizable()?;
            testbed.begin_shutdown();
            Ok(())
        });
        self.wait_until(STOP_MAX, "all nodes stop", || {
            self.testbed.borrow().cluster.running_nodes().is_empty()
        });
        self.run_checked(|testbed| {
            // A power loss can tear a write, and the node may have stopped before it fetched these entries again.
            let mut torn_entries = testbed.lost_entries.clone();
            for ((node, _), disk) in testbed.checkers.disks() {
                for (partition, log) in disk.logs() {
                    torn_entries.extend(log.lost_indexes().map(|index| (node, partition, index)));
                }
            }
            testbed.checkers.finish(&torn_entries)
        });
    }

    /// Runs `action` on the testbed, and panics if it reports a violation.
    #[track_caller]
    fn run_checked(&self, action: impl FnOnce(&mut Testbed) -> CheckResult) {
        client::checked(&self.testbed, action);
    }

    // Time.

    /// Returns the simulated time since the start.
    fn now(&self) -> Duration {
        Duration::from_nanos(self.world.now())
    }

    /// Runs the simulation for `time`.
    #[track_caller]
    fn run_for(&self, time: Duration) {
        self.advance(time, || false);
    }

    /// Runs until `condition` holds, and panics if that takes longer than `timeout`. The condition is tested after each
    /// event.
    #[track_caller]
    fn wait_until(&self, timeout: Duration, description: &str, condition: impl FnMut() -> bool) {
        assert!(self.advance(timeout, condition), "not within {timeout:?}: {description}");
    }

    /// Runs for `time`, and panics unless `condition` holds after each event.
    #[track_caller]
    fn assert_throughout(&self, time: Duration, description: &str, mut condition: impl FnMut() -> bool) {
        assert!(!self.advance(time, || !condition()), "not throughout {time:?}: {description}");
    }

    /// Runs for `time` regardless of violations, and returns the numbers of the violated invariants.
    fn violations_during(&self, time: Duration) -> BTreeSet<u8> {
        let end = self.now() + time;
        let next_violation = || self.try_advance(end - self.now(), || false).err();
        std::iter::from_fn(next_violation).map(|violation| violation.invariant).collect()
    }

    /// Runs until a future of a client is ready, and returns its result.
    #[track_caller]
    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.wait_within(WAIT_TIMEOUT, future)
    }

    /// Like `wait`, with an explicit time limit.
    #[track_caller]
    fn wait_within<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut result = Poll::Pending;
        self.advance(timeout, || {
            result = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            result.is_ready()
        });
        let Poll::Ready(result) = result else { panic!("no result within {timeout:?}") };
        result
    }

    /// Runs until `operations` more operations of a load have succeeded.
    #[track_caller]
    fn wait_for_progress<T, E>(&self, load: &Load<Result<T, E>>, operations: usize) {
        let target = load.successes() + operations;
        self.wait_until(WAIT_TIMEOUT, "the load makes progress", || load.successes() >= target);
    }

    /// Runs for `time`, or until `is_done` returns true. Returns whether `is_done` ended it.
    #[track_caller]
    fn advance(&self, time: Duration, is_done: impl FnMut() -> bool) -> bool {
        match self.try_advance(time, is_done) {
            Ok(is_done) => is_done,
            Err(violation) => panic!("{violation}"),
        }
    }

    /// Like `advance`, but returns a violation instead of panicking.
    fn try_advance(
        mut self: &Self,
        time: Duration,
        mut is_done: impl FnMut() -> bool,
    ) -> Result<bool, Violation> {
        let deadline_ns = self.world.now() + crate::time::nanos(time);
        EventLoop::wait_for(&mut self, deadline_ns, |_| is_done())
    }

    // Clients.

    /// Starts a client that knows the addresses of all nodes.
    fn client(&self) -> Client {
        self.client_of(&self.nodes())
    }

    /// Starts a client that knows these nodes, in this order.
    fn client_of(&self, nodes: &[u64]) -> Client {
        self.client_with(self.options(nodes))
    }

    /// Starts a client with these options.
    fn client_with(&self, options: ClientOptions) -> Client {
        let id = self.last_client.get() + 1;
        self.last_client.set(id);
        let (process, client) = ClientProcess::start(id, &self.testbed, options);
        self.clients.borrow_mut().insert(id, process);
        client
    }

    /// The default options of a client that knows these nodes, in this order.
    fn options(&self, nodes: &[u64]) -> ClientOptions {
        ClientOptions::new(nodes.iter().map(|node| self.address(*node)).collect())
    }

    /// Starts a client that appends one record after another, and waits until 20 appends have succeeded.
    fn start_appending(&self, pause: Duration) -> Load<Result<Appended, Error>> {
        let load = self.client().repeat(pause, async |client| client.append(P0).await);
        self.wait_for_progress(&load, 20);
        load
    }

    /// Starts a client that sends a small non-idempotent append every `interval`, and waits for its first response.
    #[track_caller]
    fn probe(&self, partition: PartitionId, interval: Duration) -> Probe {
        self.probe_with(&self.client(), ProbeOptions::small(partition, interval))
    }

    /// Like `probe`, with the given client and load.
    #[track_caller]
    fn probe_with(&self, client: &Client, options: ProbeOptions) -> Probe {
        let probe = Probe::start(client, &self.world, options);
        self.wait_until(WAIT_TIMEOUT, "the probe gets a response", || probe.has_response());
        probe
    }

    /// Runs for `time`, and returns the figures of the appends that the probe sent meanwhile, once they have all ended.
    #[track_caller]
    fn measure(&self, probe: &Probe, time: Duration) -> Figures {
        let start = self.now();
        self.run_for(time);
        self.figures(probe, start..self.now())
    }

    /// Waits until the appends that the probe sent within `period` have ended, and returns their figures.
    #[track_caller]
    fn figures(&self, probe: &Probe, period: Range<Duration>) -> Figures {
        self.wait_until(WAIT_TIMEOUT, "the probe's appends end", || probe.has_ended_before(period.end));
        probe.figures(period)
    }

    // Faults and operations.

    /// Shapes the links among all nodes. The links of clients stay as they are; see [`World::shape_link`].
    fn shape_links(&self, shape: LinkShape) {
        for node in self.nodes() {
            self.others(node).into_iter().for_each(|other| self.world.shape_link(node, other, shape));
        }
    }

    /// Hangs a node's disk until [`World::resume_disk`] is called. See [`World::slow_flushes`] for a slow disk.
    fn hang_disk(&self, node: u64) {
        self.world.hang_disk(node, Duration::MAX);
    }

    /// Starts the process of a node that is down.
    #[track_caller]
    fn start(&self, node: u64) {
        assert!(!self.world.is_up(node), "node {node} is already running");
        self.run_checked(|testbed| testbed.boot(node));
    }

    /// Starts every node that is down.
    #[track_caller]
    fn start_all(&self) {
        for node in self.nodes().into_iter().filter(|node| !self.world.is_up(*node)) {
            self.start(node);
        }
    }

    /// Stops a node cleanly, as SIGTERM does, and waits until it has exited.
    #[track_caller]
    fn stop(&self, node: u64) {
        self.testbed.borrow_mut().cluster.stop(node);
        self.wait_until(WAIT_TIMEOUT, "the node stops", || !self.world.is_up(node));
    }

    /// Kills the process of a node or a client, as SIGKILL does.
    fn kill(&self, id: u64) {
        self.paused.borrow_mut().remove(&id);
        if self.clients.borrow_mut().remove(&id).is_none() {
            self.run_checked(|testbed| {
                let power_lost = false;
                testbed.terminate(id, power_lost);
                testbed.checkers.read_disk(id)
            });
        }
    }

    /// Kills all nodes at the same instant.
    fn kill_all(&self) {
        self.nodes().into_iter().for_each(|node| self.kill(node));
    }

    /// Simulates a power loss on a node's machine. Writes that were not fsynced may be lost.
    fn crash(&self, node: u64) {
        self.paused.borrow_mut().remove(&node);
        self.run_checked(|testbed| {
            let power_lost = true;
            testbed.terminate(node, power_lost);
            testbed.checkers.read_disk(node)
        });
    }

    /// Crashes a node and wipes its disk. At its next start, it requests to join the cluster.
    fn wipe(&self, node: u64) {
        self.paused.borrow_mut().remove(&node);
        self.run_checked(|testbed| testbed.crash_and_wipe(node));
    }

    /// Pauses a node or a client, as SIGSTOP does. Its kernel still accepts connections and bytes.
    fn pause(&self, id: u64) {
        self.paused.borrow_mut().insert(id);
        self.world.pause(id, Duration::MAX);
    }

    /// Resumes a paused node or client.
    fn resume(&self, id: u64) {
        self.paused.borrow_mut().remove(&id);
        self.world.resume(id);
    }

    /// Partitions a node from the other nodes. Clients can still reach it.
    fn isolate(&self, node: u64) {
        self.isolated.borrow_mut().insert(node);
        self.others(node).into_iter().for_each(|other| self.world.partition(node, other));
    }

    /// Like `isolate`, and the data in transit is lost. Otherwise it may still arrive when the links heal.
    fn disconnect(&self, node: u64) {
        self.isolate(node);
        self.others(node).into_iter().for_each(|other| self.world.break_connections(node, other));
    }

    /// Heals all network partitions.
    fn heal(&self) {
        self.isolated.take();
        self.world.heal_all();
    }

    /// Pauses and then kills the leader of a partition, in two rounds. `progress` is called between the steps, to wait
    /// for the load to make progress.
    #[track_caller]
    fn pause_and_kill_leaders(&self, partition: PartitionId, progress: impl Fn()) {
        progress();
        for _ in 0..2 {
            let leader = self.leader(partition);
            self.pause(leader);
            progress();
            self.resume(leader);
            progress();
            let leader = self.leader(partition);
            self.kill(leader);
            progress();
            self.start(leader);
        }
    }

    /// Transfers leadership to a node, and returns the new generation. Retries while the leader cannot transfer yet.
    #[track_caller]
    fn make_leader(&self, node: u64, partition: PartitionId) -> u64 {
        use TransferReason::{Behind, ChangeInProgress, OtherLeaderElected, Unhealthy};
        let operator = self.client();
        let request = ClientRequest::transfer_leadership(partition, Some(NodeId(node)));
        let generation = self.wait(async {
            loop {
                match operator.request(request.clone()).await {
                    Ok(Reply::Admin(AdminReply::Transferred { leader, generation })) if leader.0 == node => {
                        break generation.0;
                    }
                    Err(Error::Rejected(RequestError::NotTransferred {
                        reason: Behind | ChangeInProgress | OtherLeaderElected | Unhealthy,
                        ..
                    })) => operator.sleep(ms(50)).await,
                    other => panic!("partition {partition} is not transferred to node {node}: {other:?}"),
                }
            }
        });
        self.kill(operator.id());
        generation
    }

    /// Starts one of `Profile::later_nodes` on an empty disk. The node then waits to be admitted.
    #[track_caller]
    fn start_joining(&self, node: u64) {
        let mut testbed = self.testbed.borrow_mut();
        testbed.cluster.joined.insert(node);
        testbed.profile.nodes.push(node);
        drop(testbed);
        self.start(node);
    }

    /// Admits a waiting node, as `tidelog node add` or `replace` does. Returns when the node is a member of the core.
    #[track_caller]
    fn admit(&self, node: u64, replace: bool) -> Result<(), Error> {
        self.retry_request(ClientRequest::admit(NodeId(node), self.address(node), replace))
    }

    /// Removes a node from the cluster, and waits until it has left.
    #[track_caller]
    fn remove(&self, node: u64) {
        self.leader(CORE);
        self.wait(self.client().core().remove(NodeId(node))).unwrap();
        self.wait_until(WAIT_TIMEOUT, "the node has left", || {
            self.map_satisfies(|map| map.has_left(NodeId(node)))
        });
    }

    /// Retries a membership request until it succeeds or is rejected permanently.
    #[track_caller]
    fn retry_request(&self, request: ClientRequest) -> Result<(), Error> {
        use RequestError::{Invalid, MembersUnchanged};
        let operator = self.client();
        let result = self.wait(async {
            loop {
                match operator.request(request.clone()).await {
                    Ok(_) => break Ok(()),
                    Err(
                        error @ Error::Rejected(Invalid { .. } | MembersUnchanged { retryable: false, .. }),
                    ) => {
                        break Err(error);
                    }
                    Err(_) => operator.sleep(ms(100)).await,
                }
            }
        });
        self.kill(operator.id());
        result
    }

    /// Waits until no partition has a pending move.
    #[track_caller]
    fn wait_for_moves(&self) {
        self.wait_until(WAIT_TIMEOUT, "no partition moves", || {
            self.map_satisfies(|map| map.move_requests().next().is_none())
        });
    }

    /// Returns whether the core has a leader and the leader's partition map satisfies `condition`.
    fn map_satisfies(&self, condition: impl FnOnce(&PartitionMap) -> bool) -> bool {
        self.current_leader(CORE).is_some_and(|leader| self.node_map_satisfies(leader, condition))
    }

    /// Returns whether a node has a copy of the partition map that satisfies `condition`.
    fn node_map_satisfies(&self, node: u64, condition: impl FnOnce(&PartitionMap) -> bool) -> bool {
        self.testbed.borrow().cluster.nodes.get(&node).and_then(MapChecker::map_of).is_some_and(condition)
    }

    /// Waits until all replicas are identical, both on disk and in their watermarks. Every node must be running.
    #[track_caller]
    fn wait_for_convergence(&self) {
        self.wait_until(WAIT_TIMEOUT, "all replicas are the same", || {
            let testbed = self.testbed.borrow();
            testbed.check_converged().is_ok()
        });
    }

    // The state of the cluster.

    fn nodes(&self) -> Vec<u64> {
        self.testbed.borrow().profile.nodes.clone()
    }

    /// Returns all nodes except `node`.
    fn others(&self, node: u64) -> Vec<u64> {
        self.nodes().into_iter().filter(|other| *other != node).collect()
    }

    /// Returns the two other nodes of a cluster of three.
    #[track_caller]
    fn followers_of(&self, leader: u64) -> [u64; 2] {
        self.others(leader).try_into().expect("the cluster has three nodes")
    }

    /// Makes every node record the messages that it sends from now on. See `Node::recorded_messages`.
    fn record_messages(&self) {
        self.testbed.borrow_mut().cluster.nodes.values_mut().for_each(|node| node.record_messages());
    }

    fn address(&self, node: u64) -> SocketAddr {
        self.world.address(node, PORT)
    }

    /// All partitions. The last one is [`CORE`].
    fn partitions(&self) -> Vec<PartitionId> {
        crate::profile::with_core(self.testbed.borrow().checkers.partitions()).map(PartitionId).collect()
    }

    /// Returns the status of a running node.
    #[track_caller]
    fn status(&self, node: u64) -> NodeStatus {
        self.testbed.borrow().cluster.status(node).expect("the node is running")
    }

    /// Waits until a partition has a leader, as [`Self::current_leader`] defines it, and returns that node.
    #[track_caller]
    fn leader(&self, partition: PartitionId) -> u64 {
        self.wait_until(WAIT_TIMEOUT, "the partition has a leader", || {
            self.current_leader(partition).is_some()
        });
        self.current_leader(partition).expect("the leader cannot change while no simulated time passes")
    }

    /// The leader of a partition, if it has committed in its generation and the members follow it. Nodes that are
    /// down, paused or isolated do not count.
    fn current_leader(&self, partition: PartitionId) -> Option<u64> {
        let testbed = self.testbed.borrow();
        let paused = self.paused.borrow();
        let isolated = self.isolated.borrow();
        let reachable =
            testbed.cluster.nodes.keys().filter(|id| !paused.contains(id) && !isolated.contains(id));
        let replicas =
            reachable.filter_map(|id| Some((NodeId(*id), testbed.cluster.replica(*id, partition)?)));
        let (id, leader) = replicas.clone().find(|(_, replica)| replica.is_leader())?;
        let has_committed =
            leader.log().generation_at(leader.watermarks().high_water) == Some(leader.generation());
        let mut members = replicas.filter(|(node, _)| leader.configuration().member(*node).is_some());
        let is_followed = members
            .all(|(_, replica)| (replica.leader(), replica.generation()) == (Some(id), leader.generation()));
        (has_committed && is_followed).then_some(id.0)
    }

    /// Waits until a partition has a leader, and returns its generation.
    #[track_caller]
    fn generation(&self, partition: PartitionId) -> u64 {
        self.replica(self.leader(partition), partition).expect("the leader has a replica").generation().0
    }

    /// Returns the number of elections that have begun so far, whether or not they were won. This is the sum of the
    /// highest generations of all partitions, so planned transfers count too.
    fn elections(&self) -> u64 {
        let generations = |partition| {
            self.nodes()
                .into_iter()
                .filter_map(move |node| Some(self.replica(node, partition)?.generation().0))
        };
        self.partitions().into_iter().filter_map(|partition| generations(partition).max()).sum()
    }

    /// Waits until a partition has a leader, and returns its voters.
    fn voters(&self, partition: PartitionId) -> Vec<u64> {
        let leader = self.leader(partition);
        self.testbed.borrow().cluster.voters(leader, partition.0)
    }

    /// Waits until a partition has a leader, and returns the index of the entry with its current configuration.
    fn configuration(&self, partition: PartitionId) -> Index {
        self.replica(self.leader(partition), partition)
            .expect("the leader has a replica")
            .log()
            .configured_at()
            .index
    }

    /// Returns the replica on a running node. It borrows the testbed, so drop it before simulated time passes.
    fn replica(&self, node: u64, partition: PartitionId) -> Option<Ref<'_, tidelog_consensus::Replica>> {
        Ref::filter_map(self.testbed.borrow(), |testbed| testbed.cluster.replica(node, partition)).ok()
    }

    /// Waits until a node that has just started has opened its WAL.
    #[track_caller]
    fn wait_for_replica(&self, node: u64, partition: PartitionId) {
        self.wait_until(secs(10), "the node opens its WAL", || self.has_replica(node, partition));
    }

    fn has_replica(&self, node: u64, partition: PartitionId) -> bool {
        self.replica(node, partition).is_some()
    }
}

/// The methods of a scenario take a shared reference, so that the conditions of its waits can inspect it.
impl EventLoop for &Scenario {
    type Error = Violation;

    fn world(&self) -> &World {
        &self.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        visit(&*self.clients.borrow());
        self.testbed.borrow().visit_hosts(visit);
    }

    fn on_event(&mut self, event: SimEvent) -> CheckResult {
        if matches!(event, SimEvent::Tick(id) if self.clients.borrow().contains_key(&id)) {
            self.clients.borrow_mut().handle_event(event);
            return Ok(());
        }
        self.testbed.borrow_mut().on_event(event)
    }

    fn on_time(&mut self) {
        self.testbed.borrow_mut().on_time();
    }
}

impl Drop for Scenario {
    /// Prints the seed and the state of every replica if the scenario has failed.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.testbed.borrow().cluster.describe();
            eprintln!("seed {} at {:?}:\n{}", self.world.seed(), self.now(), state.join("\n"));
        }
    }
}
