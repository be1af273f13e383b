//! Scenarios: tests that tell one story about a cluster, in simulated time.
//!
//! A scenario has the nodes and the checkers of every other run, and no load and no fault but its own. Its clients are
//! the production [`tidelog_net::Client`]. Time passes only inside the methods of [`Scenario`] that wait.
//!
//! A scenario arranges its situation, and must pass under every seed of the world. `TIDELOG_TEST_ROUNDS=50` tries 50.
//! A broken invariant, or a wait that exceeds its bound, is a panic. `tools/test/simulator/README.md` has an example.

mod client;

mod addresses;
mod behind;
mod copies;
mod core_failures;
mod corruption;
mod healing;
mod keys;
mod leases;
mod logs;
mod members;
mod producers;
mod quiet;
mod reads;
mod recovery;
mod removed;
mod slow;
mod snapshot_turns;
mod space;
mod symptoms;
mod time;
mod transfer;

use super::{Run, rounds};
use crate::checkers::{MapChecker, Verdict};
use crate::faults::Schedule;
use crate::profile::{CLIENTS_FROM, PORT, Profile};
use client::{Client, Load, Program};
use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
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
use tidelog_sim::{Random, SimEvent, World};
use tidelog_types::{Index, NodeId, PartitionId};

/// The first partition.
const P0: PartitionId = PartitionId(0);
/// The partition of the consistent core.
const CORE: PartitionId = PartitionId::CORE;
/// The default time limit of a wait.
const PATIENCE: Duration = secs(60);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Runs a story on three nodes with one partition and the consistent core. Both have a leader when it begins.
fn scenario(story: impl Fn(&Scenario)) {
    scenario_with(|_| {}, story);
}

/// Like `scenario`, on a cluster of another shape. `Profile::clients` adds the random load of the seeds.
fn scenario_with(shape: impl Fn(&mut Profile), story: impl Fn(&Scenario)) {
    for seed in 1..=rounds() {
        let mut profile = Profile::fixed();
        profile.certificates = seed % 2 == 0;
        shape(&mut profile);
        let scenario = Scenario::begin(seed, profile);
        story(&scenario);
        scenario.end();
    }
}

fn single_node(profile: &mut Profile) {
    (profile.nodes, profile.replication) = (vec![1], 1);
}

fn two_shards(profile: &mut Profile) {
    profile.use_shards(2);
}

fn of_nodes(count: u64) -> impl Fn(&mut Profile) {
    move |profile| profile.nodes = (1..=count).collect()
}

fn of_partitions(count: u64) -> impl Fn(&mut Profile) {
    move |profile| profile.partitions = count
}

/// A cluster and its clients. Both are named by their ids in the world: nodes from 1 on, clients by [`Client::id`].
struct Scenario {
    world: World,
    run: Rc<RefCell<Run>>,
    programs: RefCell<BTreeMap<u64, Program>>,
    last_client: Cell<u64>,
    paused: RefCell<BTreeSet<u64>>,
    isolated: RefCell<BTreeSet<u64>>,
}

impl Scenario {
    fn begin(seed: u64, profile: Profile) -> Scenario {
        let world = World::new(seed);
        let last_client = Cell::new(CLIENTS_FROM + profile.clients);
        let mut run = Run::new(world.clone(), profile, Schedule::none(), Random::new(seed));
        // No fault excuses a node that gives up, and no node starts again by itself.
        (run.calm, run.closing) = (true, true);
        run.workload.start();
        let (run, programs, paused, isolated) =
            (Rc::new(RefCell::new(run)), RefCell::default(), RefCell::default(), RefCell::default());
        let scenario = Scenario { world, run, programs, last_client, paused, isolated };
        scenario.start_all();
        for partition in scenario.partitions() {
            scenario.leader(partition);
        }
        scenario
    }

    /// The nodes that still run stop cleanly. Then the checkers judge the histories and the disks.
    fn end(&self) {
        self.programs.take();
        self.world.calm();
        self.checked(|run| {
            run.checkers.judge_histories()?;
            if !run.cluster.up().is_empty() {
                run.stop_all()?;
            }
            // A kill can tear a write, and the node may have stopped before it fetched these entries again.
            let mut torn = run.lost.clone();
            for ((node, _), disk) in run.checkers.disks() {
                for (partition, log) in disk.logs() {
                    torn.extend(log.lost().map(|index| (node, partition, index)));
                }
            }
            run.checkers.finish(&torn)
        });
    }

    #[track_caller]
    fn checked(&self, action: impl FnOnce(&mut Run) -> Verdict) {
        client::checked(&self.run, action);
    }

    // Time.

    /// The time since the world began.
    fn now(&self) -> Duration {
        Duration::from_nanos(self.world.now())
    }

    /// Lets time pass.
    #[track_caller]
    fn pass(&self, time: Duration) {
        self.advance(time, || false);
    }

    /// Runs until the condition holds, which must be within the bound. The condition is tested after each event.
    #[track_caller]
    fn until(&self, bound: Duration, what: &str, condition: impl FnMut() -> bool) {
        assert!(self.advance(bound, condition), "not within {bound:?}: {what}");
    }

    /// Lets time pass, while the condition must hold after each event.
    #[track_caller]
    fn throughout(&self, time: Duration, what: &str, mut condition: impl FnMut() -> bool) {
        assert!(!self.advance(time, || !condition()), "not throughout {time:?}: {what}");
    }

    /// Runs until a future of a client is ready, and returns its result.
    #[track_caller]
    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.wait_within(PATIENCE, future)
    }

    /// Like `wait`, with an explicit time limit.
    #[track_caller]
    fn wait_within<T>(&self, bound: Duration, future: impl Future<Output = T>) -> T {
        let (mut future, mut result) = (pin!(future), Poll::Pending);
        self.advance(bound, || {
            result = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            result.is_ready()
        });
        let Poll::Ready(result) = result else { panic!("no result within {bound:?}") };
        result
    }

    /// Runs until `operations` more operations of a load have succeeded.
    #[track_caller]
    fn progress<T, E>(&self, load: &Load<Result<T, E>>, operations: usize) {
        let goal = load.successes() + operations;
        self.until(PATIENCE, "the load makes progress", || load.successes() >= goal);
    }

    /// Runs for `time`, or until `done`. Returns whether `done` ended it.
    #[track_caller]
    fn advance(&self, time: Duration, mut done: impl FnMut() -> bool) -> bool {
        let limit = u64::try_from((self.now() + time).as_nanos()).expect("less than 500 years");
        while !done() {
            self.programs.borrow().values().for_each(Program::wake_if_asked);
            let step = self.world.step_until(limit);
            self.run.borrow_mut().checkers.history.now = self.world.now();
            let mut programs = self.programs.borrow_mut();
            programs.values().for_each(Program::set_time);
            match step {
                Some(SimEvent::Node(id)) if let Some(program) = programs.get_mut(&id) => program.turn(),
                Some(step) => self.checked(|run| run.step(step)),
                None => return false,
            }
        }
        true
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
        let (program, client) = Program::start(id, &self.run, options);
        self.programs.borrow_mut().insert(id, program);
        client
    }

    /// The default options of a client that knows these nodes, in this order.
    fn options(&self, nodes: &[u64]) -> ClientOptions {
        ClientOptions::new(nodes.iter().map(|node| self.address(*node)).collect())
    }

    /// Starts a client that appends one record after the other, and waits for the first of them.
    fn appending(&self, pause: Duration) -> Load<Result<Appended, Error>> {
        let load = self.client().repeat(pause, async |client| client.append(P0).await);
        self.progress(&load, 20);
        load
    }

    // Faults and operations.

    /// Starts the process of a node that is down.
    #[track_caller]
    fn start(&self, node: u64) {
        assert!(!self.world.is_up(node), "node {node} runs already");
        self.checked(|run| run.boot(node));
    }

    /// Starts every node that is down.
    #[track_caller]
    fn start_all(&self) {
        for node in self.nodes().into_iter().filter(|node| !self.world.is_up(*node)) {
            self.start(node);
        }
    }

    /// Stops a node cleanly, as SIGTERM does, and waits for its end.
    #[track_caller]
    fn stop(&self, node: u64) {
        self.run.borrow_mut().cluster.stop(node);
        self.until(PATIENCE, "the node stops", || !self.world.is_up(node));
    }

    /// Ends the process of a node or a client, as SIGKILL does.
    fn kill(&self, id: u64) {
        self.paused.borrow_mut().remove(&id);
        if self.programs.borrow_mut().remove(&id).is_none() {
            self.checked(|run| {
                run.end(id, false);
                run.checkers.read_disk(id)
            });
        }
    }

    /// Kills all nodes at one moment.
    fn kill_all(&self) {
        self.nodes().into_iter().for_each(|node| self.kill(node));
    }

    /// The machine of a node loses power. Writes that were not synced may be lost.
    fn crash(&self, node: u64) {
        self.paused.borrow_mut().remove(&node);
        self.checked(|run| {
            run.end(node, true);
            run.checkers.read_disk(node)
        });
    }

    /// A node loses its process and its disk. At its next start it asks to join the cluster.
    fn wipe(&self, node: u64) {
        self.paused.borrow_mut().remove(&node);
        self.checked(|run| run.take_disk(node));
    }

    /// Pauses a node or a client, as SIGSTOP does. Its kernel still accepts connections and bytes.
    fn pause(&self, id: u64) {
        self.paused.borrow_mut().insert(id);
        self.world.pause(id, Duration::MAX);
    }

    /// Ends a pause.
    fn resume(&self, id: u64) {
        self.paused.borrow_mut().remove(&id);
        self.world.resume(id);
    }

    /// Cuts a node off from the other nodes. Clients still reach it.
    fn isolate(&self, node: u64) {
        self.isolated.borrow_mut().insert(node);
        self.others(node).into_iter().for_each(|other| self.world.partition(node, other));
    }

    /// Restores every link.
    fn heal(&self) {
        self.isolated.take();
        self.world.heal_all();
    }

    /// Twice pauses the leader of a partition, and twice kills it. `progress` waits before and after each step.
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
        use TransferReason::{Behind, Changing, Overtaken, Unsteady};
        let operator = self.client();
        let request = ClientRequest::transfer_leadership(partition, Some(NodeId(node)));
        let generation = self.wait(async {
            loop {
                match operator.request(request.clone()).await {
                    Ok(Reply::Admin(AdminReply::Transferred { leader, generation })) if leader.0 == node => {
                        break generation.0;
                    }
                    Err(Error::Refused(RequestError::NotTransferred {
                        reason: Behind | Changing | Overtaken | Unsteady,
                        ..
                    })) => operator.sleep(ms(50)).await,
                    other => panic!("partition {partition} is not transferred to node {node}: {other:?}"),
                }
            }
        });
        self.kill(operator.id());
        generation
    }

    /// Starts one of `Profile::later_nodes` on an empty disk. It waits to be admitted.
    #[track_caller]
    fn start_joining(&self, node: u64) {
        let mut run = self.run.borrow_mut();
        run.cluster.joined.insert(node);
        run.profile.nodes.push(node);
        drop(run);
        self.start(node);
    }

    /// Admits a node that waits, as `tidelog member add` or `replace` does. Returns when it is a member of the core.
    #[track_caller]
    fn admit(&self, node: u64, replace: bool) -> Result<(), Error> {
        self.insist(ClientRequest::admit(NodeId(node), self.address(node), replace))
    }

    /// Removes a node from the cluster, and waits until it has left.
    #[track_caller]
    fn remove(&self, node: u64) {
        self.leader(CORE);
        self.wait(self.client().core().remove(NodeId(node))).unwrap();
        self.until(PATIENCE, "the node has left", || self.map(|map| map.is_gone(NodeId(node))));
    }

    /// Repeats a request about members until it is carried out, or refused for good.
    #[track_caller]
    fn insist(&self, request: ClientRequest) -> Result<(), Error> {
        use RequestError::{Invalid, MembersUnchanged};
        let operator = self.client();
        let result = self.wait(async {
            loop {
                match operator.request(request.clone()).await {
                    Ok(_) => break Ok(()),
                    Err(never @ Error::Refused(Invalid { .. } | MembersUnchanged { again: false, .. })) => {
                        break Err(never);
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
    fn rest(&self) {
        self.until(PATIENCE, "no partition moves", || self.map(|map| map.orders().next().is_none()));
    }

    /// Whether the core has a leader, and its map meets a condition.
    fn map(&self, condition: impl FnOnce(&PartitionMap) -> bool) -> bool {
        self.leading(CORE).is_some_and(|leader| self.map_of(leader, condition))
    }

    /// Whether a node has a copy of the map that meets a condition.
    fn map_of(&self, node: u64, condition: impl FnOnce(&PartitionMap) -> bool) -> bool {
        self.run.borrow().cluster.nodes.get(&node).and_then(MapChecker::of).is_some_and(condition)
    }

    /// Waits until all replicas are the same, on disk and in their marks. Every node must run.
    #[track_caller]
    fn converge(&self) {
        self.until(PATIENCE, "all replicas are the same", || {
            let run = self.run.borrow();
            run.checkers.converged(run.cluster.nodes.values()).is_ok()
        });
    }

    // The state of the cluster.

    fn nodes(&self) -> Vec<u64> {
        self.run.borrow().profile.nodes.clone()
    }

    /// All nodes but one.
    fn others(&self, node: u64) -> Vec<u64> {
        self.nodes().into_iter().filter(|other| *other != node).collect()
    }

    fn address(&self, node: u64) -> SocketAddr {
        self.world.address(node, PORT)
    }

    /// All partitions. The last one is [`CORE`].
    fn partitions(&self) -> Vec<PartitionId> {
        crate::profile::with_core(self.run.borrow().checkers.partitions()).map(PartitionId).collect()
    }

    /// The status of a node that runs.
    #[track_caller]
    fn status(&self, node: u64) -> NodeStatus {
        self.run.borrow().cluster.status(node).expect("the node runs")
    }

    /// Waits until a partition has a leader: see [`Self::leading`].
    #[track_caller]
    fn leader(&self, partition: PartitionId) -> u64 {
        self.until(PATIENCE, "the partition has a leader", || self.leading(partition).is_some());
        self.leading(partition).expect("no time has passed")
    }

    /// The leader of a partition, if it has committed in its generation and the members follow it. Nodes that are
    /// down, paused or isolated do not count.
    fn leading(&self, partition: PartitionId) -> Option<u64> {
        let run = self.run.borrow();
        let (paused, isolated) = (self.paused.borrow(), self.isolated.borrow());
        let present = run.cluster.nodes.keys().filter(|id| !paused.contains(id) && !isolated.contains(id));
        let replicas = present.filter_map(|id| Some((NodeId(*id), run.cluster.replica(*id, partition)?)));
        let (id, leader) = replicas.clone().find(|(_, replica)| replica.is_leader())?;
        let committed = leader.log().generation_at(leader.marks().high_water) == Some(leader.generation());
        let mut members = replicas.filter(|(node, _)| leader.configuration().member(*node).is_some());
        let followed = members.all(|(_, r)| (r.leader(), r.generation()) == (Some(id), leader.generation()));
        (committed && followed).then_some(id.0)
    }

    /// Waits until a partition has a leader, and returns its generation.
    #[track_caller]
    fn generation(&self, partition: PartitionId) -> u64 {
        self.replica(self.leader(partition), partition).expect("it leads").generation().0
    }

    /// The voters of a partition, once it has a leader.
    fn voters(&self, partition: PartitionId) -> Vec<u64> {
        let leader = self.leader(partition);
        self.run.borrow().cluster.voters(leader, partition.0)
    }

    /// The id of a partition's configuration, once it has a leader.
    fn configuration(&self, partition: PartitionId) -> Index {
        self.replica(self.leader(partition), partition).expect("it leads").log().configured_at().index
    }

    /// The replica of a node that runs. Drop it before time passes.
    fn replica(&self, node: u64, partition: PartitionId) -> Option<Ref<'_, tidelog_consensus::Replica>> {
        Ref::filter_map(self.run.borrow(), |run| run.cluster.replica(node, partition)).ok()
    }

    fn has_replica(&self, node: u64, partition: PartitionId) -> bool {
        self.replica(node, partition).is_some()
    }
}

impl Drop for Scenario {
    /// A scenario that fails prints its seed and the state of every replica.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.run.borrow().cluster.describe();
            eprintln!("seed {} at {:?}:\n{}", self.world.seed(), self.now(), state.join("\n"));
        }
    }
}
