//! Random runs in which several writers propose commands through faults, a rolling upgrade and the addition of a node.
//! `TIDELOG_TEST_ROUNDS` multiplies the number of seeds.
//!
//! The writers have a short timeout, so that they often give up with an unknown outcome and open a new session.

use super::*;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tidelog::logs::LogChange;
use tidelog::typed::TypedLog;
use tidelog::writes::WriterOptions;
use tidelog::{Cluster, Pending};
use tidelog_testing::Random;

const SEEDS: u64 = 6;
const PARTITIONS: u32 = 3;
const FAULTS: usize = 10;

/// A command whose number is its index in the history.
struct Proposal {
    /// The index of the writer in [`Run::writers`].
    writer: usize,
    partition: u32,
    is_marked: bool,
    outcome: Option<Result<usize, Error>>,
}

struct Run {
    deployment: Deployment,
    random: Random,
    /// Each writer, with the node that it runs on. A writer outlives its node, and then gets only errors.
    writers: Vec<(Option<NodeId>, TypedLog<Journal2>)>,
    history: Vec<Proposal>,
    proposals_in_flight: Vec<(usize, Pending<usize>)>,
    /// Each read of a journal's length, with the length that was acknowledged before it began.
    reads_in_flight: Vec<(usize, Pending<usize>)>,
    acknowledged_lengths: [usize; PARTITIONS as usize],
    outdated_nodes: Vec<NodeId>,
    nodes: Vec<NodeId>,
    counts: BTreeMap<&'static str, u64>,
}

fn poll<T>(pending: &mut Pending<T>) -> Option<Result<T, Error>> {
    match Pin::new(pending).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => Some(outcome),
        Poll::Pending => None,
    }
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut run = Run {
            deployment: Deployment::with(seed, PARTITIONS, [VERSION_1; 3]),
            random: Random::new(seed),
            writers: Vec::new(),
            history: Vec::new(),
            proposals_in_flight: Vec::new(),
            reads_in_flight: Vec::new(),
            acknowledged_lengths: Default::default(),
            outdated_nodes: NODES.into(),
            nodes: NODES.into(),
            counts: BTreeMap::new(),
        };
        run.add_writer(None, run.deployment.cluster.client().cluster());
        NODES.into_iter().for_each(|node| run.add_writer_on(node));
        run
    }

    fn add_writer(&mut self, node: Option<NodeId>, cluster: Cluster) {
        let timeout = Duration::from_millis(20 << self.random.below(8));
        // A node that cannot reach a quorum gets no writer.
        if let Ok(log) = self.deployment.cluster.run(cluster.open_log(LOG)) {
            self.writers.push((node, log.writer_with(WriterOptions::shared().timeout(timeout)).typed()));
        }
    }

    fn add_writer_on(&mut self, node: NodeId) {
        let cluster = self.deployment.cluster.engine(node).cluster();
        self.add_writer(Some(node), cluster);
    }

    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    /// Proposes and reads for a random time of up to three seconds.
    fn run_load(&mut self) {
        for _ in 0..self.random.below(60) {
            let writer = self.random.below(self.writers.len() as u64) as usize;
            let partition = self.random.below(PARTITIONS.into()) as u32;
            let (node, log) = &self.writers[writer];
            let handle = log.partition(partition);
            for _ in 0..1 << self.random.below(6) {
                let number = self.history.len();
                let is_marked = self.random.below(8) == 0;
                let command = if is_marked { Command2::AddMarked } else { Command2::Add };
                self.proposals_in_flight.push((number, handle.propose(&command(number as u64))));
                self.history.push(Proposal { writer, partition, is_marked, outcome: None });
            }
            let cluster = &mut self.deployment.cluster;
            let read = match node.filter(|node| cluster.is_up(*node) && !self.outdated_nodes.contains(node)) {
                Some(node) if self.random.coin() => {
                    let replica = cluster.engine(node).replica(handle.untyped().id());
                    replica.read_state(Linearizable, |journal: &Journal2| journal.0.len())
                }
                _ => handle.query(&(), Linearizable),
            };
            self.reads_in_flight.push((self.acknowledged_lengths[partition as usize], read));
            cluster.run_for(Duration::from_micros(100 << self.random.below(12)));
            self.collect_outcomes();
        }
    }

    fn collect_outcomes(&mut self) {
        for (number, mut pending) in std::mem::take(&mut self.proposals_in_flight) {
            match poll(&mut pending) {
                Some(outcome) => self.record_outcome(number, outcome),
                None => self.proposals_in_flight.push((number, pending)),
            }
        }
        for (acknowledged_length, mut pending) in std::mem::take(&mut self.reads_in_flight) {
            match poll(&mut pending) {
                Some(Ok(length)) => {
                    assert!(length >= acknowledged_length, "a linearizable read is stale");
                    self.count("read");
                }
                Some(Err(_)) => {}
                None => self.reads_in_flight.push((acknowledged_length, pending)),
            }
        }
    }

    fn record_outcome(&mut self, number: usize, outcome: Result<usize, Error>) {
        let Proposal { partition, is_marked, .. } = self.history[number];
        match &outcome {
            Ok(length) => {
                let longest = &mut self.acknowledged_lengths[partition as usize];
                *longest = (*longest).max(*length);
                // A new node may have taken over the replicas of the outdated ones.
                let is_upgraded = self.outdated_nodes.is_empty() || self.nodes.len() > NODES.len();
                assert!(
                    !is_marked || is_upgraded,
                    "command {number} is too new for {:?}",
                    self.outdated_nodes
                );
                self.count(if is_marked { "new command applied" } else { "old command applied" });
            }
            Err(Error::Rejected(RequestError::Invalid { reason: InvalidReason::NewerVersion, .. })) => {
                self.count("new command rejected");
            }
            Err(Error::Unknown { .. }) => self.count("unknown outcome"),
            Err(_) => {}
        }
        self.history[number].outcome = Some(outcome);
    }

    /// Stops these nodes, and starts them again after a while. Most are upgraded meanwhile.
    fn restart(&mut self, nodes: &[NodeId]) {
        for &node in nodes {
            match self.random.coin() {
                true => self.deployment.cluster.kill(node),
                false => self.deployment.cluster.cut_power(node),
            }
        }
        self.run_load();
        for &node in nodes {
            if self.random.below(4) > 0 {
                self.upgrade(node);
            }
            self.deployment.cluster.start(node);
        }
        self.run_load();
        nodes.iter().for_each(|node| self.add_writer_on(*node));
    }

    fn upgrade(&mut self, node: NodeId) {
        self.deployment.builds.borrow_mut().insert(node, VERSION_2);
        self.outdated_nodes.retain(|other| *other != node);
    }

    fn inject_fault(&mut self) {
        let [node, other] = [(); 2].map(|()| *self.random.pick(&self.nodes).unwrap());
        match self.random.below(8) {
            0..=2 => self.restart(&[node]),
            3 if node != other => self.restart(&[node, other]),
            4 | 5 => {
                self.deployment.cluster.isolate(node);
                self.run_load();
                self.deployment.cluster.heal();
            }
            6 if self.nodes.len() == NODES.len() => {
                let new_node = NodeId(4);
                self.upgrade(new_node);
                self.nodes.push(new_node);
                self.deployment.cluster.add(new_node).unwrap();
                self.add_writer_on(new_node);
                self.count("node added");
            }
            _ => {
                let round_trip = Duration::from_millis(self.random.below(200));
                self.deployment.cluster.set_client_round_trip(round_trip);
            }
        }
        if self.random.coin() {
            let growth = LogChange::new().partitions(PARTITIONS + 1);
            let cluster = &mut self.deployment.cluster;
            assert!(cluster.run(cluster.client().cluster().alter_log(LOG, growth)).is_err());
        }
        for partition in self.deployment.log.partitions().filter(|_| self.random.coin()) {
            drop(self.deployment.cluster.replica(other, partition.id()).snapshot());
        }
        self.run_load();
    }

    /// Finishes the upgrade, and checks the journals against the outcomes.
    fn check(&mut self) {
        for node in self.outdated_nodes.clone() {
            self.upgrade(node);
            self.deployment.deploy(node, VERSION_2);
        }
        for (number, pending) in std::mem::take(&mut self.proposals_in_flight) {
            let outcome = self.deployment.cluster.run(pending);
            self.record_outcome(number, outcome);
        }
        // Let the replicas finish moving, and the last delayed requests arrive.
        self.deployment.cluster.run_for(Duration::from_secs(30));
        self.check_writer_recovers();
        for number in 0..PARTITIONS {
            let id = self.deployment.log.partition(number).id();
            let no_replica = Err(RequestError::NoSuchPartition(id).into());
            let states = self.nodes.clone().into_iter().map(|node| self.deployment.state(node, id));
            let states = Vec::from_iter(states.filter(|state| *state != no_replica).map(Result::unwrap));
            assert!(states.len() >= 3 && states.iter().all(|state| *state == states[0]), "the states differ");
            self.check_journal(number, &states[0]);
        }
    }

    /// Checks that the remote writer works again without faults, however often it has timed out.
    fn check_writer_recovers(&mut self) {
        self.deployment.cluster.set_client_round_trip(Duration::ZERO);
        for partition in 0..PARTITIONS {
            // The first attempt may find that its connection is broken, and exceed the writer's short timeout.
            let is_recovered = (0..3).any(|_| {
                let number = self.history.len();
                self.history.push(Proposal { writer: 0, partition, is_marked: true, outcome: None });
                let proposal =
                    self.writers[0].1.partition(partition).propose(&Command2::AddMarked(number as u64));
                let outcome = self.deployment.cluster.run(proposal);
                self.record_outcome(number, outcome.clone());
                self.deployment.cluster.run_for(Duration::from_secs(1));
                outcome.is_ok()
            });
            assert!(is_recovered, "{:?}", self.history.last().map(|proposal| &proposal.outcome));
        }
    }

    fn check_journal(&self, partition: u32, journal: &Journal2) {
        let mut last_of_writer = BTreeMap::new();
        let mut lengths = BTreeMap::new();
        for (index, &(number, is_marked)) in journal.0.iter().enumerate() {
            let proposal = &self.history[number as usize];
            assert_eq!((proposal.partition, proposal.is_marked), (partition, is_marked));
            let previous = last_of_writer.insert(proposal.writer, number);
            assert!(
                previous < Some(number),
                "command {number} was applied after {previous:?} of the same writer"
            );
            lengths.insert(number as usize, index + 1);
        }
        for (number, proposal) in self.history.iter().enumerate().filter(|(_, it)| it.partition == partition)
        {
            let length = lengths.get(&number);
            let is_truthful = match proposal.outcome.as_ref().unwrap() {
                Ok(reply) => length == Some(reply),
                Err(error) => match error.outcome() {
                    Outcome::Done => length.is_some(),
                    Outcome::NotDone => length.is_none(),
                    Outcome::Unknown => true,
                },
            };
            assert!(is_truthful, "command {number} got {:?}, but its place is {length:?}", proposal.outcome);
        }
    }
}

#[test]
fn typed_commands_are_applied_once_and_in_order_through_faults_and_upgrades() {
    let rounds = std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    let mut counts = BTreeMap::<_, u64>::new();
    for seed in 0..SEEDS * rounds {
        println!("seed {seed}");
        let mut run = Run::new(seed);
        run.run_load();
        (0..FAULTS).for_each(|_| run.inject_fault());
        run.check();
        run.counts.into_iter().for_each(|(event, count)| *counts.entry(event).or_default() += count);
    }
    println!("{counts:?}");
    let expected = [
        "new command applied",
        "new command rejected",
        "node added",
        "old command applied",
        "read",
        "unknown outcome",
    ];
    assert_eq!(Vec::from_iter(counts.into_keys()), expected);
}

/// Regression: a writer that opened its session with its first send noticed responses only when its timeout fired.
#[test]
fn first_command_of_a_handle_does_not_wait_for_a_timeout() {
    let Deployment { mut cluster, log, .. } = Deployment::new([VERSION_2; 3]);
    let mut proposal = log.typed::<Journal2>().partition(0).propose(&Command2::Add(1));
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(poll(&mut proposal), Some(Ok(1)));
}
